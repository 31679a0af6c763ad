//! Counts how many map pages name each extent of `data`. This is how clones share data instead of copying it
//! (clone.rs). A page that several chunks share counts once (sharing.rs).
//!
//! Invariant: no record that a replay applies names a shared extent, unless a later one replaces it. So a replay can't assign such an extent to a map page
//! that has stopped using it (clone.rs explains why).

use crate::store::pages::{BODY_AT, PageKind, PageSet, WordTable, Written};
use wire::BLOCK_BYTES;

/// Extents in one page of `shares`.
const PER_PAGE: u32 = ((BLOCK_BYTES - BODY_AT) / 2) as u32;

/// Also the type of the counts in `bases` (bases.rs).
pub struct Shares {
    kind: PageKind,
    /// For each extent, the number of map pages that name it, beyond the first; `None` for pages without shared
    /// extents.
    counts: Vec<Option<Box<[u16; PER_PAGE as usize]>>>,
    /// Sum over all extents.
    total: u64,
    pub pages: PageSet,
}

impl Shares {
    pub fn new(kind: PageKind) -> Shares {
        Shares { kind, counts: Vec::new(), total: 0, pages: PageSet::default() }
    }

    /// Sum of [`Shares::of`] over all extents.
    pub fn total(&self) -> u64 {
        self.total
    }

    /// The number of map pages that name an extent, beyond the first.
    pub fn of(&self, extent: u32) -> u16 {
        let counts = self.counts.get((extent / PER_PAGE) as usize);
        counts.and_then(Option::as_ref).map_or(0, |counts| counts[(extent % PER_PAGE) as usize])
    }

    /// The extents whose count is not zero.
    pub fn extents(&self) -> impl Iterator<Item = u32> {
        let pages = (0..).zip(&self.counts).filter_map(|(page, counts)| Some((page, counts.as_ref()?)));
        pages.flat_map(|(page, counts)| {
            (0..PER_PAGE).filter(|nth| counts[*nth as usize] > 0).map(move |nth| page * PER_PAGE + nth)
        })
    }

    /// Whether another map page may name the extent.
    pub fn can_add(&self, extent: u32) -> bool {
        self.of(extent) < u16::MAX
    }

    /// Another map page names the extent. A count that has reached its limit stays there, so its extent is never reused.
    pub fn add(&mut self, extent: u32) {
        if self.can_add(extent) {
            *self.count(extent) += 1;
            self.total += 1;
        }
    }

    /// A map page no longer names the extent. Returns false if it was the last one.
    pub fn remove(&mut self, extent: u32) -> bool {
        let count = self.of(extent);
        if count != 0 && count != u16::MAX {
            *self.count(extent) -= 1;
            self.total -= 1;
        }
        count != 0
    }

    /// Resets the count of an extent that no map page names.
    pub fn forget(&mut self, extent: u32) {
        if self.of(extent) != 0 {
            self.total -= u64::from(std::mem::take(self.count(extent)));
        }
    }

    fn count(&mut self, extent: u32) -> &mut u16 {
        let page = extent / PER_PAGE;
        self.pages.touch_word(page, (extent % PER_PAGE / 2) as usize);
        self.counts.resize(self.pages.written.len(), None);
        let counts = self.counts[page as usize].get_or_insert_with(|| Box::new([0; PER_PAGE as usize]));
        &mut counts[(extent % PER_PAGE) as usize]
    }

    /// Loads a page from disk.
    pub fn load(&mut self, page: u32, written: Written, words: &[u32]) {
        self.pages.loaded(self.kind, page, written);
        self.counts.resize(self.pages.written.len(), None);
        let mut counts = Box::new([0; PER_PAGE as usize]);
        for (both, word) in counts.as_chunks_mut().0.iter_mut().zip(words) {
            *both = [*word as u16, (word >> 16) as u16];
        }
        self.total += counts.iter().map(|&count| u64::from(count)).sum::<u64>();
        self.counts[page as usize] = Some(counts);
    }
}

impl WordTable for Shares {
    fn kind(&self) -> PageKind {
        self.kind
    }

    fn pages(&mut self) -> &mut PageSet {
        &mut self.pages
    }

    fn word(&self, page: u32, at: usize) -> u32 {
        let counts = self.counts.get(page as usize).and_then(Option::as_ref);
        counts.map_or(0, |counts| u32::from(counts[2 * at]) | u32::from(counts[2 * at + 1]) << 16)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::pages::set::save_whole;
    use crate::store::pages::{CheckpointId, decode_words};

    #[test]
    fn a_count_that_has_reached_its_limit_keeps_its_extent() {
        let mut shares = Shares::new(PageKind::Shares);
        (0..70_000).for_each(|_| shares.add(7));
        assert!((0..70_001).all(|_| shares.remove(7)));
        shares.forget(7);
        assert_eq!(shares.total(), 0);
    }

    #[test]
    fn counts_survive_on_their_pages() {
        let mut shares = Shares::new(PageKind::Shares);
        let far = 3 * PER_PAGE + 5;
        shares.add(7);
        shares.add(7);
        shares.add(far);
        assert_eq!((shares.of(7), shares.of(8), shares.of(far), shares.of(u32::MAX)), (2, 0, 1, 0));
        let pages = save_whole(&mut shares, CheckpointId(4));
        assert_eq!(pages.iter().map(|p| (p.0, p.1)).collect::<Vec<_>>(), [(0, 0), (3, 0)]);
        assert_eq!(&pages[0].2[..8], b"PSSHARE1");
        assert_eq!(pages[0].2[64 + 14..][..2], [2, 0]);
        let mut back = Shares::new(PageKind::Shares);
        for (number, place, bytes) in pages {
            back.load(number as u32, Written { place, checkpoint: CheckpointId(4) }, &decode_words(&bytes));
        }
        assert_eq!((back.pages.sum, back.total()), (shares.pages.sum, 3));
        assert!(back.remove(far) && !back.remove(far));
        assert!(back.remove(7) && back.remove(7) && !back.remove(7) && back.total() == 0);
        assert_eq!(
            save_whole(&mut back, CheckpointId(5)).iter().map(|p| (p.0, p.1)).collect::<Vec<_>>(),
            [(0, 1), (3, 1)]
        );
    }
}
