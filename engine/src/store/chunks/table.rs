//! Where the chunks are in memory: by slot for a request that has a handle, by id, and in the order of ids for scans.
//!
//! Invariant: `slots` and `in_order` list exactly the chunks of `by_slot`, and `dirty` marks only their slots.

use super::Chunk;
use crate::handle::ChunkHandle;
use crate::store::bits;
use shards::numbers::ByNumber;
use std::collections::BTreeSet;
use wire::ChunkId;

/// Slots that are allocated together. By itself, a chunk would lose a sixth of its memory to its alignment.
const GROUP: usize = 32;

#[derive(Default)]
pub struct Table {
    by_slot: Vec<Option<Box<[Option<Chunk>; GROUP]>>>,
    slots: ByNumber<ChunkId, u32>,
    in_order: BTreeSet<ChunkId>,
    /// A bit for each slot whose chunk the next checkpoint must look at.
    dirty: Vec<u64>,
}

impl Table {
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    #[inline(always)]
    pub fn at(&self, slot: u32) -> Option<&Chunk> {
        self.by_slot.get(slot as usize / GROUP)?.as_ref()?[slot as usize % GROUP].as_ref()
    }

    #[inline(always)]
    pub fn at_mut(&mut self, slot: u32) -> Option<&mut Chunk> {
        self.by_slot.get_mut(slot as usize / GROUP)?.as_mut()?[slot as usize % GROUP].as_mut()
    }

    #[inline(always)]
    fn hinted(&self, handle: ChunkHandle) -> Option<&Chunk> {
        self.at(handle.slot).filter(|chunk| chunk.id == handle.id)
    }

    #[inline(always)]
    pub fn get(&self, handle: ChunkHandle) -> Option<&Chunk> {
        self.hinted(handle).or_else(|| self.search(handle.id))
    }

    #[inline(always)]
    pub fn get_mut(&mut self, handle: ChunkHandle) -> Option<&mut Chunk> {
        match self.hinted(handle) {
            Some(_) => self.at_mut(handle.slot),
            None => self.search_mut(handle.id),
        }
    }

    #[cold]
    fn search(&self, id: ChunkId) -> Option<&Chunk> {
        self.at(*self.slots.get(&id)?)
    }

    #[cold]
    fn search_mut(&mut self, id: ChunkId) -> Option<&mut Chunk> {
        self.at_mut(*self.slots.get(&id)?)
    }

    /// The chunks with this id or a higher one, in order.
    pub fn starting_at(&self, from: ChunkId) -> impl Iterator<Item = &Chunk> {
        self.in_order.range(from..).map(|id| self.search(*id).expect("a listed chunk exists"))
    }

    pub fn insert(&mut self, chunk: Chunk) -> &mut Chunk {
        let slot = chunk.slot as usize;
        assert!(self.slots.insert(chunk.id, chunk.slot).is_none(), "chunk {} is created twice", chunk.id);
        self.in_order.insert(chunk.id);
        if self.by_slot.len() <= slot / GROUP {
            self.by_slot.resize_with(slot / GROUP + 1, || None);
            self.dirty.resize((self.by_slot.len() * GROUP).div_ceil(64), 0);
        }
        let place = &mut self.by_slot[slot / GROUP].get_or_insert_default()[slot % GROUP];
        assert!(place.is_none(), "slot {slot} has two chunks");
        place.insert(chunk)
    }

    pub fn remove(&mut self, id: ChunkId) -> Option<Chunk> {
        let slot = self.slots.remove(&id)? as usize;
        self.in_order.remove(&id);
        self.mark_clean(slot as u32);
        let group = &mut self.by_slot[slot / GROUP];
        let chunk = group.as_mut()?[slot % GROUP].take();
        group.take_if(|group| group.iter().all(Option::is_none));
        chunk
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Chunk> {
        self.by_slot.iter_mut().flatten().flat_map(|group| group.iter_mut().flatten())
    }

    #[inline]
    pub fn mark_dirty(&mut self, slot: u32) {
        debug_assert!(self.at(slot).is_some(), "slot {slot} has no chunk");
        self.dirty[slot as usize / 64] |= 1 << (slot % 64);
    }

    /// In order, which is that of their map pages on disk.
    pub fn dirty_slots(&self) -> impl Iterator<Item = u32> {
        (0..).zip(&self.dirty).flat_map(|(n, word)| bits((*word).into()).map(move |bit| n * 64 + bit))
    }

    pub fn dirty_count(&self) -> usize {
        self.dirty.iter().map(|word| word.count_ones() as usize).sum()
    }

    pub fn mark_clean(&mut self, slot: u32) {
        self.dirty[slot as usize / 64] &= !(1 << (slot % 64));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outdated_handle_finds_its_own_chunk_or_none() {
        let mut table = Table::default();
        let chunk = |id, slot| Chunk { id: ChunkId(id), slot, ..Chunk::default() };
        let handle = table.insert(chunk(7, 70)).handle();
        table.mark_dirty(70);
        table.remove(handle.id);
        table.insert(chunk(8, 70));
        assert!(table.get(handle).is_none() && table.get_mut(handle).is_none());
        assert_eq!(table.dirty_slots().count(), 0, "the mark has gone with its chunk");
        table.insert(chunk(7, 3));
        assert_eq!(table.get_mut(handle).map(|found| found.slot), Some(3));
    }
}
