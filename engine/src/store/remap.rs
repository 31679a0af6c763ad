//! The *remap table*: where the blocks of an extent are in `data`, if not in the extent's own 64 KiB, their *home*
//! (docs/internals/direct-writes.md). Map pages, reference counts and the read cache name extents, and know nothing of it.
//!
//! An *address* is the number of a block as its extent gives it, and a *physical block* the number of a block of the file.
//! Each extent with a *displaced* block has a row in the file `remap`, which is all in memory.
//!
//! Invariant: a stored row counts only if the same checkpoint has a reference to its extent.

use super::pages::{BODY_WORDS, PageKind, PageSet, WordTable, Written};
use super::sparse::Sparse;
use super::{EXTENT_BLOCKS, StoreConfig};
use std::ops::Range;
use wire::BLOCK_BYTES;

const BLOCKS: usize = EXTENT_BLOCKS as usize;
/// A row has its extent + 1, and for each block 0 or its physical block + 1: first their low 32 bits, then four more.
const LOW: usize = 1;
const HIGH: usize = LOW + BLOCKS;
const ROW_WORDS: usize = HIGH + BLOCKS / 8;
const ROWS_PER_PAGE: u32 = (BODY_WORDS / ROW_WORDS) as u32;
/// The table takes at most this part of the memory for map pages. A start reads all of it, hence the second limit.
const MEMORY_SHARE: u64 = 4;
const MAX_BYTES: u64 = 128 << 20;

type Row = [u32; ROW_WORDS];

/// The addresses of an extent, which are also the physical blocks of its home.
pub fn home_of(extent: u32) -> Range<u64> {
    let first = u64::from(extent) * BLOCKS as u64;
    first..first + BLOCKS as u64
}

/// The extent that has an address, or whose home has a physical block.
pub fn extent_of(block: u64) -> u32 {
    (block / BLOCKS as u64) as u32
}

#[derive(Default)]
pub struct Remap {
    #[allow(clippy::vec_box)] // The list must not copy all rows when it grows.
    rows: Vec<Box<[Row; ROWS_PER_PAGE as usize]>>,
    unused: Vec<u32>,
    /// For each extent, its row + 1.
    row_of: Sparse<u32>,
    used: u32,
    pub pages: PageSet,
}

impl Remap {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.used == 0
    }

    /// The number of extents with a displaced block.
    pub fn len(&self) -> u32 {
        self.used
    }

    pub fn memory_bytes(&self) -> u64 {
        (self.rows.len() * BLOCK_BYTES) as u64 + self.index_bytes()
    }

    /// The table of free blocks (space/blocks.rs) covers about the same extents as `row_of`, and is smaller.
    #[inline]
    fn index_bytes(&self) -> u64 {
        2 * self.row_of.memory_bytes()
    }

    /// Whether writes that have a choice may add rows.
    #[inline]
    pub fn has_room(&self, config: &StoreConfig) -> bool {
        u64::from(self.used) * size_of::<Row>() as u64 + self.index_bytes()
            < (config.map_cache_bytes / MEMORY_SHARE).min(MAX_BYTES)
    }

    #[inline]
    pub fn contains(&self, extent: u32) -> bool {
        self.row_of.get(extent.into()) != 0
    }

    /// The physical block of an address.
    #[inline]
    pub fn get(&self, address: u64) -> u64 {
        let Some(row) = self.row_of.get(extent_of(address).into()).checked_sub(1) else { return address };
        let (row, nth) = (self.row(row), address as usize % BLOCKS);
        let high = row[HIGH + nth / 8] >> (nth % 8 * 4) & 0xf;
        (u64::from(high) << 32 | u64::from(row[LOW + nth])).checked_sub(1).unwrap_or(address)
    }

    /// Gives an address another physical block, and returns the one that it had.
    pub fn set(&mut self, address: u64, physical: u64) -> u64 {
        let (before, extent, nth) = (self.get(address), extent_of(address), address as usize % BLOCKS);
        assert_ne!(before, physical, "block {physical} is given out twice");
        let row = self.row_of.get(extent.into()).checked_sub(1).unwrap_or_else(|| self.add_row(extent));
        let entry = if physical == address { 0 } else { physical + 1 };
        let (at, shift) = (HIGH + nth / 8, nth % 8 * 4);
        self.change(row, LOW + nth, entry as u32);
        self.change(row, at, self.row(row)[at] & !(0xf << shift) | ((entry >> 32) as u32) << shift);
        if entry == 0 && self.row(row)[LOW..].iter().all(|word| *word == 0) {
            self.remove(extent);
        }
        before
    }

    /// Forgets where the blocks of an extent are.
    pub fn remove(&mut self, extent: u32) {
        if let Some(row) = self.row_of.get(extent.into()).checked_sub(1) {
            (0..ROW_WORDS).for_each(|at| self.change(row, at, 0));
            self.row_of.set(extent.into(), 0);
            self.unused.push(row);
            self.used -= 1;
        }
    }

    /// The extents with a displaced block, in no order.
    pub fn extents(&self) -> impl Iterator<Item = u32> {
        self.rows.iter().flat_map(|page| page.iter()).filter_map(|row| row[0].checked_sub(1))
    }

    /// The displaced addresses of an extent, with their physical blocks.
    pub fn displaced(&self, extent: u32) -> impl Iterator<Item = (u64, u64)> {
        home_of(extent).map(|address| (address, self.get(address))).filter(|(address, at)| address != at)
    }

    /// Cuts addresses into those that are neighbours in the file, and gives the first physical block of each.
    pub fn runs(&self, mut rest: Range<u64>) -> impl Iterator<Item = (Range<u64>, u64)> {
        std::iter::from_fn(move || {
            let first = rest.next()?;
            let physical = self.get(first);
            while !rest.is_empty() && self.get(rest.start) == physical + (rest.start - first) {
                rest.start += 1;
            }
            Some((first..rest.start, physical))
        })
    }

    #[inline]
    fn row(&self, row: u32) -> &Row {
        &self.rows[(row / ROWS_PER_PAGE) as usize][(row % ROWS_PER_PAGE) as usize]
    }

    fn add_row(&mut self, extent: u32) -> u32 {
        if self.unused.is_empty() {
            self.add_page();
        }
        let row = self.unused.pop().expect("a page has rows");
        self.row_of.set(extent.into(), row + 1);
        self.used += 1;
        self.change(row, 0, extent + 1);
        row
    }

    fn add_page(&mut self) {
        let first = self.rows.len() as u32 * ROWS_PER_PAGE;
        self.unused.extend((first..first + ROWS_PER_PAGE).rev());
        self.rows.push(Box::new([[0; ROW_WORDS]; ROWS_PER_PAGE as usize]));
    }

    #[inline]
    fn change(&mut self, row: u32, at: usize, value: u32) {
        let (page, nth) = (row / ROWS_PER_PAGE, (row % ROWS_PER_PAGE) as usize);
        if std::mem::replace(&mut self.rows[page as usize][nth][at], value) != value {
            self.pages.touch_word(page, nth * ROW_WORDS + at);
        }
    }

    /// Loads a page from disk. They come in order. The error says what was found.
    pub fn load(&mut self, page: u32, written: Written, words: &[u32]) -> Result<(), String> {
        self.pages.loaded(PageKind::Remap, page, written);
        while self.rows.len() < page as usize {
            self.add_page();
        }
        let rows: [Row; ROWS_PER_PAGE as usize] = std::array::from_fn(|nth| words.as_chunks().0[nth]);
        for (number, row) in (page * ROWS_PER_PAGE..).zip(&rows) {
            match row[0].checked_sub(1) {
                None if row.iter().all(|word| *word == 0) => self.unused.push(number),
                Some(extent) if !self.contains(extent) => {
                    self.row_of.set(extent.into(), number + 1);
                    self.used += 1;
                }
                _ => return Err(format!("row {number} without an extent of its own")),
            }
        }
        self.rows.push(Box::new(rows));
        Ok(())
    }
}

impl WordTable for Remap {
    fn kind(&self) -> PageKind {
        PageKind::Remap
    }

    fn pages(&mut self) -> &mut PageSet {
        &mut self.pages
    }

    fn word(&self, page: u32, at: usize) -> u32 {
        self.rows.get(page as usize).and_then(|rows| rows.as_flattened().get(at)).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::pages::set::save_whole;
    use crate::store::pages::{CheckpointId, decode_words};

    #[test]
    fn rows_survive_on_their_pages_and_are_pinned() {
        let mut remap = Remap::default();
        let far = (9 << 32) + 4;
        assert_eq!([remap.set(35, 7), remap.set(41, far), remap.set(35, 8)], [35, 41, 7]);
        let [(_, place, bytes)] = &save_whole(&mut remap, CheckpointId(4))[..] else { panic!("one page") };
        let words = decode_words(bytes);
        assert_eq!(&bytes[..8], b"PSREMAP1");
        assert_eq!(words[..20], [3, 0, 0, 0, 9, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 0x90, 0]);
        let mut back = Remap::default();
        back.load(0, Written { place: *place, checkpoint: CheckpointId(4) }, &words).unwrap();
        assert_eq!(back.displaced(2).collect::<Vec<_>>(), [(35, 8), (41, far)]);
        assert!(back.load(1, Written::NEVER, &words).is_err(), "two rows for one extent");
    }

    #[test]
    fn a_row_goes_when_all_its_blocks_are_home() {
        let mut remap = Remap::default();
        (0..2).for_each(|nth| _ = remap.set(17 + nth, 100 + nth));
        assert_eq!(remap.runs(10..40).collect::<Vec<_>>(), [(10..17, 10), (17..19, 100), (19..40, 19)]);
        assert_eq!((remap.set(17, 17), remap.len()), (100, 1));
        assert_eq!((remap.set(18, 18), remap.len()), (101, 0));
        assert_eq!(remap.extents().count(), 0);
    }
}
