//! Allocates the extents of the data file: a bitmap, and cursors that keep large writes contiguous.
//!
//! Free extents below the *frontier*, the end of all extents ever taken, are reused before the frontier moves. This
//! keeps the file as small as its content, and overwriting existing space needs no new file system metadata. Single
//! extents and runs have separate cursors, so that small writes do not fragment the space for large ones.
//!
//! There are two bitmaps: *taken* extents must not be allocated; *referenced* extents are named by a map page. An
//! extent is taken before it is referenced (while its data is written), and stays taken for a while afterwards (a
//! write-back may still be in flight). Only references are stored on disk, so all other taken extents are free after a
//! restart.
//!
//! Two more are for `punch.rs`: *rested* extents stayed free since the last check, *holes* occupy no space in the
//! file.
//!
//! The hosts of free blocks (blocks.rs) and the stock of direct writes are taken too, but their space counts as free.
//!
//! Nothing writes to a bitmap beyond the frontier, so capacity that was never used takes no resident memory.

use super::blocks::FreeBlocks;
use crate::store::pages::{EXTENTS_PER_PAGE, PageKind, PageSet, WordTable, Written};
use crate::store::{EXTENT_BLOCKS, EXTENT_BYTES};
use std::collections::VecDeque;

pub struct Extents {
    taken: Vec<u64>,
    referenced: Vec<u64>,
    total: u32,
    free: u32,
    /// Number of referenced extents.
    named: u32,
    /// No extent from here on was ever taken.
    frontier: u32,
    run_cursor: u32,
    single_cursor: u32,
    pub pages: PageSet,
    /// Referenced extents that a leak scan has not seen yet (leak_scan.rs); empty if none is running.
    suspects: Vec<u64>,
    /// Extents that have been free and not holes since the last check, and where to look for the next of them.
    rested: Vec<u64>,
    rested_cursor: u32,
    /// Extents that are only taken while holes are punched.
    under_punch: u32,
    /// Extents were freed since the last check.
    released: bool,
    /// Extents without a reference that occupy no space in the file, as far as is known.
    holes: Vec<u64>,
    pub blocks: FreeBlocks,
    pub stock: VecDeque<u32>,
    /// For retired.rs: the remapped extents that were released, which are still taken, and whether another was.
    pub(super) retiring: Vec<u32>,
    pub(super) has_released: bool,
}

const WORDS_PER_PAGE: usize = EXTENTS_PER_PAGE as usize / 64;
/// Maximum number of runs of free extents to examine for one that is long enough, before the file grows instead.
const MAX_STRETCHES: usize = 64;

impl Extents {
    /// All extents are free, and all pages must be written.
    pub fn new(total: u32) -> Extents {
        let mut pages = PageSet::default();
        (0..total.div_ceil(EXTENTS_PER_PAGE)).for_each(|page| pages.touch(page));
        let words = total.div_ceil(64) as usize;
        Extents {
            taken: vec![0; words],
            referenced: vec![0; words],
            total,
            free: total,
            named: 0,
            frontier: 0,
            run_cursor: 0,
            single_cursor: 0,
            pages,
            suspects: Vec::new(),
            rested: Vec::new(),
            rested_cursor: 0,
            under_punch: 0,
            released: true,
            holes: vec![0; words],
            blocks: FreeBlocks::default(),
            stock: VecDeque::new(),
            retiring: Vec::new(),
            // The journal may name any extent.
            has_released: true,
        }
    }

    /// Adds free extents at the end.
    pub fn grow(&mut self, total: u32) {
        assert!(total >= self.total, "a store shrinks");
        for page in self.total.div_ceil(EXTENTS_PER_PAGE)..total.div_ceil(EXTENTS_PER_PAGE) {
            self.pages.touch(page);
        }
        let used = self.frontier.div_ceil(64) as usize;
        for bitmap in [&mut self.taken, &mut self.referenced, &mut self.holes] {
            let mut larger = vec![0; total.div_ceil(64) as usize];
            larger[..used].copy_from_slice(&bitmap[..used]);
            *bitmap = larger;
        }
        self.free += total - self.total;
        self.total = total;
    }

    pub fn total(&self) -> u32 {
        self.total
    }

    /// The extents that a checkpoint can take, whole or as free blocks.
    #[inline]
    pub fn free(&self) -> u32 {
        self.free_whole() + (self.blocks.count() / u64::from(EXTENT_BLOCKS)) as u32
    }

    #[inline]
    pub fn free_whole(&self) -> u32 {
        self.free + self.stock.len() as u32
    }

    /// Extents that no map page names: free ones, and those being written or freed.
    pub fn unnamed(&self) -> u32 {
        self.total - self.named
    }

    /// Extents that contain data or are about to.
    pub fn in_use(&self) -> u32 {
        self.total - self.free() - self.under_punch
    }

    /// Loads a page from disk. Extents beyond the capacity must not be referenced.
    pub fn load(&mut self, page: u32, written: Written, words: &[u32]) -> Result<(), String> {
        let at = page as usize * WORDS_PER_PAGE;
        let words = words.as_chunks().0.iter().map(|&[low, high]| u64::from(low) | u64::from(high) << 32);
        for (i, word) in words.enumerate().filter(|(_, word)| *word != 0) {
            let first = (at + i) as u64 * 64;
            let valid = match u64::from(self.total).saturating_sub(first) {
                0 => 0,
                left if left >= 64 => u64::MAX,
                left => (1 << left) - 1,
            };
            if word & !valid != 0 {
                return Err(format!("an extent beyond the {} of the capacity", self.total));
            }
            self.referenced[at + i] = word;
            self.taken[at + i] = word;
            self.free -= word.count_ones();
            self.named += word.count_ones();
            self.frontier = self.frontier.max(first as u32 + 64 - word.leading_zeros());
        }
        self.pages.loaded(PageKind::Units, page, written);
        Ok(())
    }

    fn is_taken(&self, extent: u32) -> bool {
        self.taken[extent as usize / 64] & (1 << (extent % 64)) != 0
    }

    /// False for an extent beyond the capacity, which only a damaged file names.
    pub fn is_referenced(&self, extent: u32) -> bool {
        extent < self.total && self.referenced[extent as usize / 64] & (1 << (extent % 64)) != 0
    }

    #[cfg(test)]
    pub fn frontier(&self) -> u32 {
        self.frontier
    }

    /// Takes a whole free extent.
    pub fn take(&mut self) -> Option<u32> {
        self.take_unstocked().or_else(|| self.stock.pop_front())
    }

    pub fn take_unstocked(&mut self) -> Option<u32> {
        let cursor = self.single_cursor;
        let again = self.free_below_frontier() > 0;
        let first = again
            .then(|| {
                self.next_free(cursor, self.frontier).or_else(|| self.next_free(0, cursor.min(self.frontier)))
            })
            .flatten()
            .or_else(|| (self.frontier < self.total).then_some(self.frontier))?;
        self.single_cursor = first + 1;
        self.mark(first, 1);
        Some(first)
    }

    /// Takes `count` extents from `goal` on, if they are free. The frontier does not move for a goal: an overwrite in order
    /// would never reuse what it frees.
    pub fn take_at(&mut self, goal: Option<u32>, count: u32) -> Option<u32> {
        let (first, end) = (goal?, goal?.checked_add(count)?);
        (end <= self.frontier && self.next_taken(first, end) == end).then(|| {
            self.mark(first, count);
            first
        })
    }

    /// Takes `wanted` contiguous free extents, or fewer if the space is fragmented. Returns the first and their number.
    pub fn take_run(&mut self, wanted: u32) -> Option<(u32, u32)> {
        let mut found = None;
        if self.free_below_frontier() >= wanted {
            let cursor = self.run_cursor;
            found = self.find_run(self.frontier, wanted);
            if found.is_none() && self.run_cursor == self.frontier {
                self.run_cursor = 0;
                found = self.find_run(cursor, wanted);
            }
        }
        if found.is_none() && self.frontier < self.total {
            found = Some((self.frontier, wanted.min(self.total - self.frontier)));
        }
        let Some((first, count)) = found else { return self.take().map(|extent| (extent, 1)) };
        self.mark(first, count);
        Some((first, count))
    }

    fn free_below_frontier(&self) -> u32 {
        self.frontier - (self.total - self.free)
    }

    fn mark(&mut self, first: u32, count: u32) {
        for extent in first..first + count {
            self.taken[extent as usize / 64] |= 1 << (extent % 64);
            self.holes[extent as usize / 64] |= u64::from(extent >= self.frontier) << (extent % 64);
            clear_bit(&mut self.rested, extent);
        }
        self.free -= count;
        self.frontier = self.frontier.max(first + count);
    }

    /// Searches from the cursor and leaves it where it stops, so that the next search continues there.
    fn find_run(&mut self, to: u32, wanted: u32) -> Option<(u32, u32)> {
        for _ in 0..MAX_STRETCHES {
            let Some(first) = self.next_free(self.run_cursor, to) else {
                self.run_cursor = to;
                break;
            };
            self.run_cursor = self.next_taken(first, to.min(first + wanted));
            if self.run_cursor - first == wanted {
                return Some((first, wanted));
            }
        }
        None
    }

    fn next_free(&self, from: u32, to: u32) -> Option<u32> {
        next_bit(from, to, |word| !self.taken[word])
    }

    fn next_taken(&self, from: u32, to: u32) -> u32 {
        next_bit(from, to, |word| self.taken[word]).unwrap_or(to)
    }

    /// A map page now names the extent.
    pub fn refer(&mut self, extent: u32) {
        assert!(self.is_taken(extent), "a free extent {extent} is named by a map");
        self.named += u32::from(!self.is_referenced(extent));
        self.referenced[extent as usize / 64] |= 1 << (extent % 64);
        self.note_written(extent);
        self.clear(extent);
        self.touch(extent);
    }

    /// No map page names the extent any more. It stays taken until [`Extents::release`].
    pub fn unrefer(&mut self, extent: u32) {
        self.named -= u32::from(self.is_referenced(extent));
        self.referenced[extent as usize / 64] &= !(1 << (extent % 64));
        self.clear(extent);
        self.touch(extent);
    }

    fn touch(&mut self, extent: u32) {
        self.pages.touch_word(extent / EXTENTS_PER_PAGE, (extent % EXTENTS_PER_PAGE / u32::BITS) as usize);
    }

    pub fn release(&mut self, extent: u32) {
        if self.blocks.is_remapped(extent) {
            return self.retiring.push(extent);
        }
        self.has_released = true;
        self.put_back(extent);
    }

    /// Like [`Extents::release`], for an extent that was not taken for a map page.
    pub fn put_back(&mut self, extent: u32) {
        assert!(self.is_taken(extent), "extent {extent} freed twice");
        assert!(!self.is_referenced(extent), "extent {extent} freed while a map names it");
        self.taken[extent as usize / 64] &= !(1 << (extent % 64));
        // A failed write may have allocated space for it.
        clear_bit(&mut self.holes, extent);
        self.free += 1;
        self.released = true;
    }

    pub fn note_written(&mut self, extent: u32) {
        clear_bit(&mut self.holes, extent);
    }

    /// Whether the extent occupies no space in the file, so that writing to it needs space in the file system.
    pub fn is_hole(&self, extent: u32) -> bool {
        self.holes[extent as usize / 64] & (1 << (extent % 64)) != 0
    }

    /// At the end of a start: free extents without data in the file are holes. If they were all punched again, that
    /// would take hours for terabytes. `next_data` gives the offset of the first data at or behind one.
    pub fn find_holes(&mut self, file_bytes: u64, mut next_data: impl FnMut(u64) -> u64) {
        // Extents behind the last referenced one may have been freed, and not punched, before the store stopped.
        self.frontier = self.frontier.max(file_bytes.div_ceil(EXTENT_BYTES).min(self.total.into()) as u32);
        let mut at = 0;
        while let Some(first) = self.next_free(at, self.frontier) {
            at = self.next_taken(first, self.frontier);
            let data = next_data(u64::from(first) * EXTENT_BYTES) / EXTENT_BYTES;
            for extent in first..at.min(data.try_into().unwrap_or(u32::MAX)) {
                self.holes[extent as usize / 64] |= 1 << (extent % 64);
            }
        }
    }

    /// Starts a new check: remembers the free extents that may occupy space in the file. Does little if none were
    /// freed.
    pub fn look_for_rest(&mut self) {
        self.rested_cursor = 0;
        if !std::mem::take(&mut self.released) {
            return;
        }
        let words = self.frontier.div_ceil(64) as usize;
        self.rested.clear();
        self.rested.extend((0..words).map(|at| !self.taken[at] & !self.holes[at]));
    }

    /// Takes up to `most` contiguous extents that stayed free since the last check. [`Extents::punched`] releases them.
    pub fn take_rested(&mut self, most: u32) -> Option<(u32, u32)> {
        let end = self.frontier.min(self.rested.len() as u32 * 64);
        let first = next_bit(self.rested_cursor, end, |word| self.rested[word])?;
        let to = end.min(first.saturating_add(most));
        let behind = next_bit(first, to, |word| !self.rested[word]).unwrap_or(to);
        if behind == first {
            return None;
        }
        self.rested_cursor = behind;
        self.mark(first, behind - first);
        self.under_punch += behind - first;
        Some((first, behind - first))
    }

    /// Releases the extents from [`Extents::take_rested`]. `ok`: they are holes now.
    pub fn punched(&mut self, first: u32, count: u32, ok: bool) {
        self.under_punch -= count;
        for extent in first..first + count {
            self.put_back(extent);
            if ok {
                self.holes[extent as usize / 64] |= 1 << (extent % 64);
            }
        }
    }

    /// During a start: the journal names an extent that is free in the bitmap. False if it is taken or out of range.
    pub fn claim(&mut self, extent: u32) -> bool {
        let is_free = self.take_exactly(extent);
        if is_free {
            self.refer(extent);
        }
        is_free
    }

    pub(super) fn take_exactly(&mut self, extent: u32) -> bool {
        let is_free = extent < self.total && !self.is_taken(extent);
        if is_free {
            self.mark(extent, 1);
        }
        is_free
    }

    /// Starts a leak scan: marks every referenced extent as a suspect that may have no owner.
    pub fn suspect_all(&mut self) {
        self.suspects = self.referenced.clone();
    }

    /// The extent has an owner, or has changed since the leak scan began.
    pub fn clear(&mut self, extent: u32) {
        clear_bit(&mut self.suspects, extent);
    }

    /// Ends the leak scan; returns the extents without an owner.
    pub fn clear_all(&mut self) -> Vec<u32> {
        let suspects = std::mem::take(&mut self.suspects);
        let left = |(at, &word): (usize, &u64)| {
            (0..64).filter(move |bit| word >> bit & 1 == 1).map(move |bit| at as u32 * 64 + bit)
        };
        suspects.iter().enumerate().flat_map(left).collect()
    }
}

impl WordTable for Extents {
    fn kind(&self) -> PageKind {
        PageKind::Units
    }

    fn pages(&mut self) -> &mut PageSet {
        &mut self.pages
    }

    fn word(&self, page: u32, at: usize) -> u32 {
        let both = self.referenced.get(page as usize * WORDS_PER_PAGE + at / 2).copied().unwrap_or(0);
        (both >> (at % 2 * 32)) as u32
    }
}

/// Clears a bit. Bits beyond the end of the list are always clear.
fn clear_bit(words: &mut [u64], bit: u32) {
    if let Some(word) = words.get_mut(bit as usize / 64) {
        *word &= !(1 << (bit % 64));
    }
}

/// The first set bit in `from..to`.
fn next_bit(from: u32, to: u32, words: impl Fn(usize) -> u64) -> Option<u32> {
    let mut at = from;
    while at < to {
        let word = words(at as usize / 64) >> (at % 64);
        if word != 0 {
            return Some(at + word.trailing_zeros()).filter(|&bit| bit < to);
        }
        at = (at / 64 + 1) * 64;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::pages::set::save_whole;
    use crate::store::pages::{CheckpointId, decode_words};

    #[test]
    fn extents_are_given_once_until_all_are_taken() {
        let mut extents = Extents::new(130);
        let mut taken: Vec<u32> = std::iter::from_fn(|| extents.take()).collect();
        assert_eq!(taken, (0..130).collect::<Vec<_>>());
        assert_eq!(extents.free(), 0);
        for extent in [129, 3, 64] {
            extents.release(extent);
        }
        taken = std::iter::from_fn(|| extents.take()).collect();
        assert_eq!(taken, [3, 64, 129]);
        assert!(!extents.claim(5) && !extents.claim(500));
    }

    #[test]
    fn runs_reuse_what_is_free_before_the_file_grows() {
        let mut extents = Extents::new(300);
        assert_eq!((extents.take_run(16), extents.take_run(100)), (Some((0, 16)), Some((16, 100))));
        (40..60).chain([5]).for_each(|extent| extents.release(extent));
        assert_eq!(extents.take_run(16), Some((40, 16)), "room in the middle");
        assert_eq!(extents.take_run(16), Some((116, 16)), "what is left is too short: the end grows");
        assert_eq!(extents.take(), Some(5));
        assert_eq!((extents.take(), extents.frontier()), (Some(56), 132));
        assert_eq!(extents.take_run(200), Some((132, 168)), "all that is left in a row");
        assert_eq!((extents.take_run(16), extents.take_run(16)), (Some((57, 1)), Some((58, 1))), "cut up");
        assert_eq!((extents.take_run(2), extents.take_run(1), extents.free()), (Some((59, 1)), None, 0));
    }

    #[test]
    fn a_long_run_behind_many_short_ones_is_found_in_a_few_calls() {
        let mut extents = Extents::new(2000);
        assert_eq!(extents.take_run(1000), Some((0, 1000)));
        (0..400).step_by(2).chain(900..950).for_each(|extent| extents.release(extent));
        let found: Vec<_> = (0..4).filter_map(|_| extents.take_run(16)).collect();
        assert_eq!(found, [(1000, 16), (1016, 16), (1032, 16), (900, 16)]);
    }

    #[test]
    fn extents_that_stay_free_are_given_back_and_those_taken_meanwhile_are_not() {
        let mut extents = Extents::new(200);
        extents.take_run(150);
        (20..100).for_each(|extent| extents.release(extent));
        extents.look_for_rest();
        assert_eq!(extents.take_run(10), Some((20, 10)), "no rest for these");
        extents.release(120);
        assert_eq!(extents.take_rested(0), None);
        let used = extents.in_use();
        assert_eq!((extents.take_rested(64), extents.free(), extents.in_use()), (Some((30, 64)), 57, used));
        assert_eq!((extents.take_rested(64), extents.take_rested(64)), (Some((94, 6)), None));
        assert_eq!(extents.take_run(50), Some((150, 50)), "what is being given back is nobody's");
        extents.punched(30, 64, true);
        extents.punched(94, 6, false);
        assert_eq!((extents.is_hole(30), extents.is_hole(94)), (true, false));
        assert_eq!((extents.free(), extents.in_use()), (71, used + 50));
        extents.look_for_rest();
        assert_eq!((extents.take_rested(64), extents.take_rested(64)), (Some((94, 6)), Some((120, 1))));
        assert_eq!(extents.take_run(64), Some((30, 64)));
        extents.refer(30);
        assert!(!extents.is_hole(30) && extents.is_hole(31));
        extents.release(31);
        assert!(!extents.is_hole(31), "who knows what was tried");
    }

    #[test]
    fn the_frontier_lies_behind_what_a_start_finds() {
        let mut extents = Extents::new(EXTENTS_PER_PAGE);
        extents.load(0, Written::NEVER, &[0, 0, 0b1000, 0]).unwrap();
        assert_eq!(
            (extents.frontier(), extents.take_run(64), extents.take_run(64)),
            (68, Some((0, 64)), Some((68, 64)))
        );
    }

    #[test]
    fn only_references_reach_the_disk() {
        let mut extents = Extents::new(EXTENTS_PER_PAGE + 10);
        let (first, second) = (extents.take().unwrap(), extents.take().unwrap());
        extents.refer(second);
        let pages = save_whole(&mut extents, CheckpointId(1));
        assert_eq!(pages.iter().map(|p| (p.0, p.1)).collect::<Vec<_>>(), [(0, 0), (1, 0)]);
        assert!(save_whole(&mut extents, CheckpointId(2)).is_empty());
        let mut back = Extents::new(EXTENTS_PER_PAGE + 10);
        for (number, place, bytes) in pages {
            back.load(number as u32, Written { place, checkpoint: CheckpointId(1) }, &decode_words(&bytes))
                .unwrap();
        }
        assert_eq!(back.free(), EXTENTS_PER_PAGE + 9);
        assert!(back.claim(first) && !back.claim(second));
        assert_eq!(
            save_whole(&mut back, CheckpointId(3)).iter().map(|p| (p.0, p.1)).collect::<Vec<_>>(),
            [(0, 1)]
        );
        let mut small = Extents::new(1);
        assert!(small.load(0, Written::NEVER, &[2, 0]).is_err());
    }
}
