//! Counts how many map pages name each extent of `data`. This is how clones share data instead of copying it
//! (clone.rs).
//!
//! Invariant: no record that a replay applies names a shared extent, unless a later one replaces it. So a replay can't assign such an extent to a map page
//! that has stopped using it (clone.rs explains why).

use crate::store::pages::{self, BODY_AT, CheckpointId, PageKind, PageSet, Written};
use shards::Buf;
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

    /// Whether any extent is shared.
    pub fn any(&self) -> bool {
        self.total > 0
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

    /// Another map page names the extent.
    pub fn add(&mut self, extent: u32) {
        let count = self.count(extent);
        *count = count.checked_add(1).expect("looked at before");
        self.total += 1;
    }

    /// A map page no longer names the extent. Returns false if it was the last one.
    pub fn remove(&mut self, extent: u32) -> bool {
        if self.of(extent) == 0 {
            return false;
        }
        *self.count(extent) -= 1;
        self.total -= 1;
        true
    }

    /// Resets the count of an extent that no map page names.
    pub fn forget(&mut self, extent: u32) {
        while self.remove(extent) {}
    }

    fn count(&mut self, extent: u32) -> &mut u16 {
        let page = extent / PER_PAGE;
        self.pages.touch(page);
        self.counts.resize(self.pages.written.len(), None);
        let counts = self.counts[page as usize].get_or_insert_with(|| Box::new([0; PER_PAGE as usize]));
        &mut counts[(extent % PER_PAGE) as usize]
    }

    /// Loads a page from disk.
    pub fn load(&mut self, page: u32, written: Written, body: &[u8]) {
        self.pages.loaded(self.kind, page, written);
        self.counts.resize(self.pages.written.len(), None);
        let mut counts = Box::new([0; PER_PAGE as usize]);
        for (count, bytes) in counts.iter_mut().zip(body[BODY_AT..].chunks_exact(2)) {
            *count = u16::from_le_bytes([bytes[0], bytes[1]]);
        }
        self.total += counts.iter().map(|&count| u64::from(count)).sum::<u64>();
        self.counts[page as usize] = Some(counts);
    }

    /// The changed pages for write-back: number, place to write to, contents.
    pub fn changed_pages(&mut self, checkpoint: CheckpointId) -> Vec<(u64, u8, Buf)> {
        let encode = |(number, place): (u64, u8)| {
            let counts = self.counts.get(number as usize).and_then(Option::as_ref);
            let counts = counts.map(|counts| &counts[..]).unwrap_or_default();
            (number, place, pages::encode_counts(self.kind, number, checkpoint, counts))
        };
        self.pages.take_changed(self.kind, checkpoint).into_iter().map(encode).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_survive_on_their_pages() {
        let mut shares = Shares::new(PageKind::Shares);
        let far = 3 * PER_PAGE + 5;
        shares.add(7);
        shares.add(7);
        shares.add(far);
        assert_eq!((shares.of(7), shares.of(8), shares.of(far), shares.of(u32::MAX)), (2, 0, 1, 0));
        let pages = shares.changed_pages(CheckpointId(4));
        assert_eq!(pages.iter().map(|p| (p.0, p.1)).collect::<Vec<_>>(), [(0, 0), (3, 0)]);
        assert_eq!(&pages[0].2[..8], b"PSSHARE1");
        assert_eq!(pages[0].2[64 + 14..][..2], [2, 0]);
        let mut back = Shares::new(PageKind::Shares);
        for (number, place, bytes) in pages {
            back.load(number as u32, Written { place, checkpoint: CheckpointId(4) }, &bytes);
        }
        assert_eq!((back.pages.sum, back.total()), (shares.pages.sum, 3));
        assert!(back.remove(far) && !back.remove(far));
        assert!(back.remove(7) && back.remove(7) && !back.remove(7) && !back.any());
        assert_eq!(
            back.changed_pages(CheckpointId(5)).iter().map(|p| (p.0, p.1)).collect::<Vec<_>>(),
            [(0, 1), (3, 1)]
        );
    }
}
