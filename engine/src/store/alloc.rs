//! Allocates the units of the data file: a bitmap, and cursors that keep large writes contiguous.
//!
//! Free units below the *frontier*, the end of all units ever taken, are reused before the frontier moves. This keeps
//! the file as small as its content, and overwriting existing space needs no new file system metadata. Single units and
//! runs have separate cursors, so that small writes do not fragment the space for large ones.
//!
//! There are two bitmaps: *taken* units must not be allocated; *referenced* units are named by a map page. A unit is
//! taken before it is referenced (while its data is written), and stays taken for a while afterwards (a write-back may
//! still be in flight). Only references are stored on disk, so all other taken units are free after a restart.
//!
//! Two more are for `give_back.rs`: *rested* units stayed free since the last check, *holes* occupy no space in the
//! file.

use super::UNIT_BYTES;
use super::page::{PageKind, PageSet, Round, UNITS_PER_PAGE, Written, encode_units};
use shards::Buf;

pub(super) struct Units {
    taken: Vec<u64>,
    referenced: Vec<u64>,
    total: u32,
    free: u32,
    /// Number of referenced units.
    named: u32,
    /// No unit from here on was ever taken.
    frontier: u32,
    run_cursor: u32,
    single_cursor: u32,
    pub pages: PageSet,
    /// Referenced units that a census has not seen yet (census.rs); empty if none is running.
    suspects: Vec<u64>,
    /// Units that have been free and not holes since the last check, and where to look for the next of them.
    rested: Vec<u64>,
    rested_cursor: u32,
    /// Units that are only taken while holes are punched.
    under_punch: u32,
    /// Units were freed since the last check.
    released: bool,
    /// Free units that occupy no space in the file, as far as is known.
    holes: Vec<u64>,
}

const WORDS_PER_PAGE: usize = UNITS_PER_PAGE as usize / 64;
/// Maximum number of runs of free units to examine for one that is long enough, before the file grows instead.
const MOST_STRETCHES: usize = 64;

impl Units {
    /// All units are free, and all pages must be written.
    pub fn new(total: u32) -> Units {
        let mut pages = PageSet::default();
        (0..total.div_ceil(UNITS_PER_PAGE)).for_each(|page| pages.touch(page));
        let words = total.div_ceil(64) as usize;
        Units {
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
        }
    }

    pub fn total(&self) -> u32 {
        self.total
    }

    pub fn free(&self) -> u32 {
        self.free
    }

    /// Units that no map page names: free ones, and those being written or freed.
    pub fn unnamed(&self) -> u32 {
        self.total - self.named
    }

    /// Units that contain data or are about to.
    pub fn in_use(&self) -> u32 {
        self.total - self.free - self.under_punch
    }

    /// Loads a page from disk. Units beyond the capacity must not be referenced.
    pub fn load(
        &mut self,
        page: u32,
        written: Written,
        words: impl Iterator<Item = u64>,
    ) -> Result<(), String> {
        let at = page as usize * WORDS_PER_PAGE;
        for (i, word) in words.enumerate() {
            let first = (at + i) as u64 * 64;
            let valid = match u64::from(self.total).saturating_sub(first) {
                0 => 0,
                left if left >= 64 => u64::MAX,
                left => (1 << left) - 1,
            };
            if word & !valid != 0 {
                return Err(format!("a unit beyond the {} of the capacity", self.total));
            }
            if let Some(referenced) = self.referenced.get_mut(at + i) {
                *referenced = word;
                self.taken[at + i] = word;
                self.free -= word.count_ones();
                self.named += word.count_ones();
                if word != 0 {
                    self.frontier = self.frontier.max(first as u32 + 64 - word.leading_zeros());
                }
            }
        }
        self.pages.loaded(PageKind::Units, page, written);
        Ok(())
    }

    fn is_taken(&self, unit: u32) -> bool {
        self.taken[unit as usize / 64] & (1 << (unit % 64)) != 0
    }

    /// False for a unit beyond the capacity, which only a damaged file names.
    pub fn is_referenced(&self, unit: u32) -> bool {
        unit < self.total && self.referenced[unit as usize / 64] & (1 << (unit % 64)) != 0
    }

    pub fn frontier(&self) -> u32 {
        self.frontier
    }

    /// Takes a free unit.
    pub fn take(&mut self) -> Option<u32> {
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

    /// Takes `wanted` contiguous free units, or fewer if the space is fragmented. Returns the first and their number.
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
        let Some((first, count)) = found else { return self.take().map(|unit| (unit, 1)) };
        self.mark(first, count);
        Some((first, count))
    }

    fn free_below_frontier(&self) -> u32 {
        self.frontier - (self.total - self.free)
    }

    fn mark(&mut self, first: u32, count: u32) {
        for unit in first..first + count {
            self.taken[unit as usize / 64] |= 1 << (unit % 64);
            clear_bit(&mut self.rested, unit);
        }
        self.free -= count;
        self.frontier = self.frontier.max(first + count);
    }

    /// Searches from the cursor and leaves it where it stops, so that the next search continues there.
    fn find_run(&mut self, to: u32, wanted: u32) -> Option<(u32, u32)> {
        for _ in 0..MOST_STRETCHES {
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

    /// A map page now names the unit.
    pub fn refer(&mut self, unit: u32) {
        debug_assert!(self.is_taken(unit), "a free unit {unit} is named by a map");
        self.named += u32::from(!self.is_referenced(unit));
        self.referenced[unit as usize / 64] |= 1 << (unit % 64);
        clear_bit(&mut self.holes, unit);
        self.clear(unit);
        self.pages.touch(unit / UNITS_PER_PAGE);
    }

    /// No map page names the unit any more. It stays taken until [`Units::release`].
    pub fn unrefer(&mut self, unit: u32) {
        self.named -= u32::from(self.is_referenced(unit));
        self.referenced[unit as usize / 64] &= !(1 << (unit % 64));
        self.clear(unit);
        self.pages.touch(unit / UNITS_PER_PAGE);
    }

    pub fn release(&mut self, unit: u32) {
        assert!(self.is_taken(unit), "unit {unit} freed twice");
        assert!(!self.is_referenced(unit), "unit {unit} freed while a map names it");
        self.taken[unit as usize / 64] &= !(1 << (unit % 64));
        // A failed write may have allocated space for it.
        clear_bit(&mut self.holes, unit);
        self.free += 1;
        self.released = true;
    }

    /// Whether the unit occupies no space in the file, so that writing to it needs space in the file system.
    pub fn is_hole(&self, unit: u32) -> bool {
        self.holes[unit as usize / 64] & (1 << (unit % 64)) != 0
    }

    /// At the end of a start: free units without data in the file are holes. If they were all punched again, that would
    /// take hours for terabytes. `next_data` gives the offset of the first data at or behind one.
    pub fn find_holes(&mut self, file_bytes: u64, mut next_data: impl FnMut(u64) -> u64) {
        // Units behind the last referenced one may have been freed, and not punched, before the store stopped.
        self.frontier = self.frontier.max(file_bytes.div_ceil(UNIT_BYTES).min(self.total.into()) as u32);
        let mut at = 0;
        while let Some(first) = self.next_free(at, self.frontier) {
            at = self.next_taken(first, self.frontier);
            let data = next_data(u64::from(first) * UNIT_BYTES) / UNIT_BYTES;
            for unit in first..at.min(data.try_into().unwrap_or(u32::MAX)) {
                self.holes[unit as usize / 64] |= 1 << (unit % 64);
            }
        }
    }

    /// Starts a new check: remembers the free units that may occupy space in the file. Does little if none were freed.
    pub fn look_for_rest(&mut self) {
        self.rested_cursor = 0;
        if !std::mem::take(&mut self.released) {
            return;
        }
        let words = self.frontier.div_ceil(64) as usize;
        self.rested.clear();
        self.rested.extend((0..words).map(|at| !self.taken[at] & !self.holes[at]));
    }

    /// Takes up to `most` contiguous units that stayed free since the last check. [`Units::punched`] releases them.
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

    /// Releases the units from [`Units::take_rested`]. `ok`: they are holes now.
    pub fn punched(&mut self, first: u32, count: u32, ok: bool) {
        self.under_punch -= count;
        for unit in first..first + count {
            self.release(unit);
            if ok {
                self.holes[unit as usize / 64] |= 1 << (unit % 64);
            }
        }
    }

    /// During a start: the journal names a unit that is free in the bitmap. False if it is taken or out of range.
    pub fn claim(&mut self, unit: u32) -> bool {
        if unit >= self.total || self.is_taken(unit) {
            return false;
        }
        self.mark(unit, 1);
        self.refer(unit);
        true
    }

    /// Starts a census: marks every referenced unit as a suspect that may have no owner.
    pub fn suspect_all(&mut self) {
        self.suspects = self.referenced.clone();
    }

    /// The unit has an owner, or has changed since the census began.
    pub fn clear(&mut self, unit: u32) {
        clear_bit(&mut self.suspects, unit);
    }

    /// Ends the census; returns the units without an owner.
    pub fn clear_all(&mut self) -> Vec<u32> {
        let suspects = std::mem::take(&mut self.suspects);
        let left = |(at, &word): (usize, &u64)| {
            (0..64).filter(move |bit| word >> bit & 1 == 1).map(move |bit| at as u32 * 64 + bit)
        };
        suspects.iter().enumerate().flat_map(left).collect()
    }

    /// The changed pages for write-back: number, place to write to, contents.
    pub fn changed_pages(&mut self, round: Round) -> Vec<(u64, u8, Buf)> {
        let encode = |(number, place): (u64, u8)| {
            let at = number as usize * WORDS_PER_PAGE;
            let words = &self.referenced[at..(at + WORDS_PER_PAGE).min(self.referenced.len())];
            (number, place, encode_units(number, round, words))
        };
        self.pages.take_changed(PageKind::Units, round).into_iter().map(encode).collect()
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
    use crate::store::page::decode_units;

    #[test]
    fn units_are_given_once_until_all_are_taken() {
        let mut units = Units::new(130);
        let mut taken: Vec<u32> = std::iter::from_fn(|| units.take()).collect();
        assert_eq!(taken, (0..130).collect::<Vec<_>>());
        assert_eq!(units.free(), 0);
        for unit in [129, 3, 64] {
            units.release(unit);
        }
        taken = std::iter::from_fn(|| units.take()).collect();
        assert_eq!(taken, [3, 64, 129]);
        assert!(!units.claim(5) && !units.claim(500));
    }

    #[test]
    fn runs_reuse_what_is_free_before_the_file_grows() {
        let mut units = Units::new(300);
        assert_eq!((units.take_run(16), units.take_run(100)), (Some((0, 16)), Some((16, 100))));
        (40..60).chain([5]).for_each(|unit| units.release(unit));
        assert_eq!(units.take_run(16), Some((40, 16)), "room in the middle");
        assert_eq!(units.take_run(16), Some((116, 16)), "what is left is too short: the end grows");
        assert_eq!(units.take(), Some(5));
        assert_eq!((units.take(), units.frontier()), (Some(56), 132));
        assert_eq!(units.take_run(200), Some((132, 168)), "all that is left in a row");
        assert_eq!((units.take_run(16), units.take_run(16)), (Some((57, 1)), Some((58, 1))), "cut up");
        assert_eq!((units.take_run(2), units.take_run(1), units.free()), (Some((59, 1)), None, 0));
    }

    #[test]
    fn a_long_run_behind_many_short_ones_is_found_in_a_few_calls() {
        let mut units = Units::new(2000);
        assert_eq!(units.take_run(1000), Some((0, 1000)));
        (0..400).step_by(2).chain(900..950).for_each(|unit| units.release(unit));
        let found: Vec<_> = (0..4).filter_map(|_| units.take_run(16)).collect();
        assert_eq!(found, [(1000, 16), (1016, 16), (1032, 16), (900, 16)]);
    }

    #[test]
    fn units_that_stay_free_are_given_back_and_those_taken_meanwhile_are_not() {
        let mut units = Units::new(200);
        units.take_run(150);
        (20..100).for_each(|unit| units.release(unit));
        units.look_for_rest();
        assert_eq!(units.take_run(10), Some((20, 10)), "no rest for these");
        units.release(120);
        assert_eq!(units.take_rested(0), None);
        let used = units.in_use();
        assert_eq!((units.take_rested(64), units.free(), units.in_use()), (Some((30, 64)), 57, used));
        assert_eq!((units.take_rested(64), units.take_rested(64)), (Some((94, 6)), None));
        assert_eq!(units.take_run(50), Some((150, 50)), "what is being given back is nobody's");
        units.punched(30, 64, true);
        units.punched(94, 6, false);
        assert_eq!((units.is_hole(30), units.is_hole(94)), (true, false));
        assert_eq!((units.free(), units.in_use()), (71, used + 50));
        units.look_for_rest();
        assert_eq!((units.take_rested(64), units.take_rested(64)), (Some((94, 6)), Some((120, 1))));
        assert_eq!(units.take_run(64), Some((30, 64)));
        units.refer(30);
        assert!(!units.is_hole(30) && units.is_hole(31));
        units.release(31);
        assert!(!units.is_hole(31), "who knows what was tried");
    }

    #[test]
    fn the_frontier_lies_behind_what_a_start_finds() {
        let mut units = Units::new(UNITS_PER_PAGE);
        units.load(0, Written::NEVER, [0, 0b1000].into_iter()).unwrap();
        assert_eq!(
            (units.frontier(), units.take_run(64), units.take_run(64)),
            (68, Some((0, 64)), Some((68, 64)))
        );
    }

    #[test]
    fn only_references_reach_the_disk() {
        let mut units = Units::new(UNITS_PER_PAGE + 10);
        let (first, second) = (units.take().unwrap(), units.take().unwrap());
        units.refer(second);
        let pages = units.changed_pages(Round(1));
        assert_eq!(pages.iter().map(|p| (p.0, p.1)).collect::<Vec<_>>(), [(0, 0), (1, 0)]);
        assert!(units.changed_pages(Round(2)).is_empty());
        let mut back = Units::new(UNITS_PER_PAGE + 10);
        for (number, place, bytes) in pages {
            back.load(number as u32, Written { place, round: Round(1) }, decode_units(&bytes)).unwrap();
        }
        assert_eq!(back.free(), UNITS_PER_PAGE + 9);
        assert!(back.claim(first) && !back.claim(second));
        assert_eq!(back.changed_pages(Round(3)).iter().map(|p| (p.0, p.1)).collect::<Vec<_>>(), [(0, 1)]);
        let mut small = Units::new(1);
        assert!(small.load(0, Written::NEVER, [2].into_iter()).is_err());
    }
}
