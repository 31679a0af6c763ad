//! What the delta log says beyond the pages on disk, in memory.
//!
//! Invariant: `old` counts the pages of both tables whose first delta is not in the current half of the log.

use super::format::Words;
use crate::store::pages::{CheckpointId, MapPage};
use shards::sabotage::{Sabotage, on};
use shards::sorted::{Entry, SortedMap};
use std::ops::Range;

/// Memory of a map page's entry, and of each of its words.
const PAGE_MEMORY: u64 = 96;
const WORD_MEMORY: u64 = 12;

struct PageDeltas {
    /// The low bits of the checkpoint that wrote the version to which they apply.
    version: u32,
    /// The checkpoint of the newest, and the half of the log that has the oldest.
    checkpoint: CheckpointId,
    half: u8,
    words: Words,
}

impl PageDeltas {
    fn memory(&self) -> u64 {
        PAGE_MEMORY + self.words.len() as u64 * WORD_MEMORY
    }
}

#[derive(Default)]
pub struct Table {
    /// By their numbers in `maps`.
    maps: SortedMap<u64, PageDeltas>,
    /// Pages of `index` with logged entries, and the half of the log that has the oldest of these.
    index: SortedMap<u32, u8>,
    /// The half of the current generation.
    half: u8,
    old: usize,
    memory: u64,
    /// The search for old map pages goes on here.
    cursor: u64,
}

impl Table {
    pub fn new(half: u8) -> Table {
        Table { half, ..Table::default() }
    }

    pub fn half(&self) -> u8 {
        self.half
    }

    pub fn memory(&self) -> u64 {
        self.memory
    }

    /// The number of pages that need the old generation.
    pub fn old_pages(&self) -> usize {
        self.old
    }

    /// The current generation becomes the old one.
    pub fn rotate(&mut self) {
        assert_eq!(self.old, 0, "a generation is reused while pages need it");
        (self.half, self.old, self.cursor) = (1 - self.half, self.maps.len() + self.index.len(), 0);
    }

    /// `None` if the page has no deltas.
    pub fn word_count(&self, page: u64) -> Option<usize> {
        self.maps.get(&page).map(|deltas| deltas.words.len())
    }

    /// Adds words that a checkpoint has logged in this half. Those for another version of the page are obsolete.
    pub fn add_words(&mut self, page: u64, version: u32, words: &Words, checkpoint: CheckpointId, half: u8) {
        if self.maps.get(&page).is_some_and(|deltas| deltas.version != version) {
            self.forget_map_page(page);
        }
        let deltas = self.maps.entry(page).or_insert_with(|| {
            self.old += usize::from(half != self.half);
            self.memory += PAGE_MEMORY;
            PageDeltas { version, checkpoint, half, words: Words::new() }
        });
        deltas.checkpoint = checkpoint;
        for &(word, value) in words {
            match deltas.words.binary_search_by_key(&word, |(known, _)| *known) {
                Ok(at) => deltas.words[at].1 = value,
                Err(at) => {
                    deltas.words.insert(at, (word, value));
                    self.memory += WORD_MEMORY;
                }
            }
        }
    }

    pub fn add_index_page(&mut self, page: u32, half: u8) {
        if let Entry::Vacant(entry) = self.index.entry(page) {
            self.old += usize::from(*entry.insert(half) != self.half);
        }
    }

    /// Brings a page up to date that was read from disk.
    pub fn apply(&mut self, number: u64, page: &mut MapPage) {
        match self.maps.get(&number) {
            Some(deltas) if deltas.version == page.written.0 as u32 && !on(Sabotage::IgnoreDeltas) => {
                deltas.words.iter().for_each(|(word, value)| page.load_word((*word).into(), *value));
                page.saved_by(deltas.checkpoint);
            }
            // A start can't tell that the page was written after these.
            Some(_) => self.forget_map_page(number),
            None => {}
        }
    }

    /// The page is being written whole, or is gone.
    pub fn forget_map_page(&mut self, page: u64) {
        if let Some(deltas) = self.maps.remove(&page) {
            self.old -= usize::from(deltas.half != self.half);
            self.memory -= deltas.memory();
        }
    }

    /// The map pages in this range that have deltas.
    pub fn map_pages(&self, numbers: Range<u64>) -> Vec<u64> {
        self.maps.range(numbers).map(|(number, _)| *number).collect()
    }

    pub fn forget_index_page(&mut self, page: u32) {
        if let Some(half) = self.index.remove(&page) {
            self.old -= usize::from(half != self.half);
        }
    }

    /// So many of the pages that need the old generation: of `maps` in the order of the file, then of `index`, most of
    /// which are written with their map pages.
    pub fn next_old(&mut self, count: usize) -> (Vec<u64>, Vec<u32>) {
        let count = count.min(self.old);
        let old = self.maps.range(self.cursor..).filter(|(_, deltas)| deltas.half != self.half);
        let maps: Vec<u64> = old.map(|(number, _)| *number).take(count).collect();
        self.cursor = maps.first().copied().unwrap_or(self.cursor);
        let index = self.index.iter().filter(|(_, half)| **half != self.half).map(|(page, _)| *page);
        let index = index.take(count - maps.len()).collect();
        (maps, index)
    }
}
