//! What the delta log says beyond the pages on disk, in memory.
//!
//! Invariant: `old` counts the pages of both tables whose first delta is not in the current half of the log.

use super::format::Words;
use crate::store::pages::{CheckpointId, MapPage, PageKind, map_number, slot_and_page};
use crate::store::{bits, has_bit};
use shards::mutant::{Mutant, on};
use shards::numbers::ByNumber;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// Memory of a map page's entry, and of each of its words.
const PAGE_MEMORY: u64 = 96;
const WORD_MEMORY: u64 = 12;

/// A page of one of [`PageKind::TABLES`].
pub type TablePage = (PageKind, u32);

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

/// The map pages that have deltas among the pairs of one slot. In the pool, these may belong to any chunks.
struct OfChunk {
    /// A bit for each, and their deltas in the same order.
    numbers: u128,
    pages: Vec<PageDeltas>,
}

impl OfChunk {
    /// The place of a page in `pages`, or where it belongs.
    fn place(&self, page: u32) -> Result<usize, usize> {
        let below = (self.numbers & ((1 << page) - 1)).count_ones() as usize;
        if has_bit(self.numbers, page) { Ok(below) } else { Err(below) }
    }
}

#[derive(Default)]
pub struct Table {
    /// By the slots of their pairs. None is empty.
    maps: ByNumber<u32, OfChunk>,
    /// The keys of `maps` in order, for compaction.
    slots: BTreeSet<u32>,
    /// The number of pages in `maps`.
    map_pages: usize,
    /// Pages of the other files that have deltas, and the half of the log that has the oldest of these.
    tables: BTreeMap<TablePage, u8>,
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
        (self.half, self.old, self.cursor) = (1 - self.half, self.map_pages + self.tables.len(), 0);
    }

    fn get(&self, number: u64) -> Option<&PageDeltas> {
        let (slot, page) = slot_and_page(number);
        let chunk = self.maps.get(&slot)?;
        Some(&chunk.pages[chunk.place(page).ok()?])
    }

    /// The pages from this number in `maps` on, in order.
    fn starting_at(&self, first: u64) -> impl Iterator<Item = (u64, &PageDeltas)> {
        let of_slot = |&slot: &u32| {
            let chunk = &self.maps[&slot];
            bits(chunk.numbers).map(move |page| map_number(slot, page)).zip(&chunk.pages)
        };
        self.slots
            .range(slot_and_page(first).0..)
            .flat_map(of_slot)
            .skip_while(move |(number, _)| *number < first)
    }

    pub fn contains(&self, page: u64) -> bool {
        self.get(page).is_some()
    }

    /// The words of a map page that have deltas.
    pub fn words(&self, page: u64) -> impl Iterator<Item = u16> {
        self.get(page).into_iter().flat_map(|deltas| deltas.words.iter().map(|(word, _)| *word))
    }

    /// Adds words that a checkpoint has logged in this half. Those for another version of the page are obsolete.
    /// Returns how many words the page had without the new ones.
    pub fn add_words(
        &mut self,
        number: u64,
        version: u32,
        words: &Words,
        checkpoint: CheckpointId,
        half: u8,
    ) -> usize {
        let (slot, page) = slot_and_page(number);
        let chunk = self.maps.entry(slot).or_insert_with(|| {
            self.slots.insert(slot);
            OfChunk { numbers: 0, pages: Vec::with_capacity(1) }
        });
        let at = chunk.place(page).unwrap_or_else(|at| {
            self.old += usize::from(half != self.half);
            self.memory += PAGE_MEMORY;
            self.map_pages += 1;
            chunk.numbers |= 1 << page;
            chunk.pages.insert(at, PageDeltas { version, checkpoint, half, words: Words::new() });
            at
        });
        let deltas = &mut chunk.pages[at];
        if deltas.version != version {
            self.forget_map_page(number);
            return self.add_words(number, version, words, checkpoint, half);
        }
        deltas.checkpoint = checkpoint;
        let known = deltas.words.len();
        for &(word, value) in words {
            match deltas.words.binary_search_by_key(&word, |(known, _)| *known) {
                Ok(at) => deltas.words[at].1 = value,
                Err(at) => {
                    deltas.words.insert(at, (word, value));
                    self.memory += WORD_MEMORY;
                }
            }
        }
        known
    }

    pub fn add_table_page(&mut self, page: TablePage, half: u8) {
        if let Entry::Vacant(entry) = self.tables.entry(page) {
            self.old += usize::from(*entry.insert(half) != self.half);
        }
    }

    /// Brings a page up to date that was read from disk.
    pub fn apply(&mut self, number: u64, page: &mut MapPage) {
        match self.get(number) {
            Some(deltas) if deltas.version == page.written.0 as u32 && !on(Mutant::IgnoreDeltas) => {
                deltas.words.iter().for_each(|(word, value)| page.load_word((*word).into(), *value));
                page.saved_by(deltas.checkpoint);
            }
            // A start can't tell that the page was written after these.
            Some(_) => self.forget_map_page(number),
            None => {}
        }
    }

    /// The page is being written whole, or is gone.
    pub fn forget_map_page(&mut self, number: u64) {
        let (slot, page) = slot_and_page(number);
        let Some(chunk) = self.maps.get_mut(&slot) else { return };
        let Ok(at) = chunk.place(page) else { return };
        let OfChunk { numbers, pages } = chunk;
        *numbers &= !(1 << page);
        let deltas = pages.remove(at);
        self.old -= usize::from(deltas.half != self.half);
        self.memory -= deltas.memory();
        self.map_pages -= 1;
        if pages.is_empty() {
            self.maps.remove(&slot);
            self.slots.remove(&slot);
        } else if pages.capacity() >= 4 * pages.len() {
            pages.shrink_to_fit();
        }
    }

    /// The map pages that have deltas.
    pub fn map_pages(&self) -> Vec<u64> {
        self.starting_at(0).map(|(number, _)| number).collect()
    }

    pub fn forget_table_page(&mut self, page: TablePage) {
        if let Some(half) = self.tables.remove(&page) {
            self.old -= usize::from(half != self.half);
        }
    }

    /// So many of the pages that need the old generation: of `maps` in the order of the file, then of the other
    /// files, many of which are written with their map pages.
    pub fn next_old(&mut self, count: usize) -> (Vec<u64>, Vec<TablePage>) {
        let count = count.min(self.old);
        let old = self.starting_at(self.cursor).filter(|(_, deltas)| deltas.half != self.half);
        let maps: Vec<u64> = old.map(|(number, _)| number).take(count).collect();
        self.cursor = maps.first().copied().unwrap_or(self.cursor);
        let tables = self.tables.iter().filter(|(_, half)| **half != self.half).map(|(page, _)| *page);
        let tables = tables.take(count - maps.len()).collect();
        (maps, tables)
    }
}
