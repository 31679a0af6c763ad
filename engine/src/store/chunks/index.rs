//! The slots of `index` and `maps`: which chunk has which, and which pages of `index` must be written.
//!
//! Invariant: the slot of a deleted chunk is reused only after a checkpoint has cleared it. Until then, a replay may
//! read the chunk's map pages.

use crate::store::pages::{INDEX_ENTRIES, PageKind, PageSet, Written};
use std::collections::BTreeSet;
use wire::ChunkId;

#[derive(Default)]
pub struct Index {
    /// The chunk in each slot.
    owners: Vec<Option<ChunkId>>,
    free: Vec<u32>,
    /// Slots of deleted chunks, and those that the running checkpoint clears.
    dead: Vec<u32>,
    clearing: Vec<u32>,
    pub pages: PageSet,
    /// For each page, the number of pages of `checksums` that were written with it.
    pub checksum_pages: Vec<u8>,
    /// Pages that have map pages in their slots but no pages of `checksums` (legacy/). Only recovery adds to these, so a
    /// page that vouches never stops doing so.
    pub without_checksums: BTreeSet<u64>,
}

impl Index {
    /// The owners of the slots of a page.
    pub fn owners(&self, page: u64) -> &[Option<ChunkId>] {
        let first = page as usize * INDEX_ENTRIES as usize;
        &self.owners[first..self.owners.len().min(first + INDEX_ENTRIES as usize)]
    }

    pub(super) fn owner(&self, slot: u32) -> Option<ChunkId> {
        *self.owners.get(slot as usize)?
    }

    pub(super) fn take_slot(&mut self, owner: ChunkId) -> u32 {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.owners.push(None);
            let slot = self.owners.len() as u32 - 1;
            self.pages.touch(slot / INDEX_ENTRIES);
            slot
        });
        self.set_owner(slot, owner);
        slot
    }

    pub(super) fn set_owner(&mut self, slot: u32, owner: ChunkId) {
        let before = self.owners[slot as usize].replace(owner);
        assert_eq!(before, None, "slot {slot} is given out twice");
    }

    /// For a chunk that was never stored.
    pub(super) fn free_slot(&mut self, slot: u32) {
        self.owners[slot as usize] = None;
        self.free.push(slot);
    }

    /// For a deleted chunk.
    pub(super) fn retire_slot(&mut self, slot: u32) {
        self.dead.push(slot);
    }

    /// A checkpoint is about to write the index: it clears the slots of deleted chunks.
    pub fn clear_dead_slots(&mut self) {
        assert!(self.clearing.is_empty(), "two checkpoints run at once");
        self.clearing = std::mem::take(&mut self.dead);
        for &slot in &self.clearing {
            self.owners[slot as usize] = None;
            self.pages.touch(slot / INDEX_ENTRIES);
        }
    }

    pub fn checkpoint_committed(&mut self) {
        self.free.append(&mut self.clearing);
    }

    /// During recovery: adds the next page, with empty slots.
    pub fn load_page(&mut self, number: u32, written: Written, checksum_pages: usize) {
        assert_eq!(self.owners.len(), (number * INDEX_ENTRIES) as usize, "pages are loaded in order");
        self.pages.loaded(PageKind::Index, number, written);
        self.owners.resize(self.owners.len() + INDEX_ENTRIES as usize, None);
        self.checksum_pages.push(checksum_pages as u8);
    }

    /// During recovery: all pages are loaded.
    pub fn find_free_slots(&mut self) {
        self.free =
            (0..self.owners.len() as u32).rev().filter(|&s| self.owners[s as usize].is_none()).collect();
    }
}
