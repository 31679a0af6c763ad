//! The table of chunks.
//!
//! Invariants:
//! - every chunk has a slot of its own in the index;
//! - a chunk with changes for the next checkpoint is marked as dirty;
//! - a chunk on which a request holds a lock is removed only by that request;
//! - `backlog` is the sum over the overlays of all chunks.

mod changes;
mod chunk;
mod index;
mod loaded;
mod locks;
pub mod overlay;
mod pending;
mod table;
mod watches;

use crate::handle::ChunkHandle;
use changes::Changes;
pub use chunk::{Awaited, Chunk, blocks_of, merged_to};
use index::Index;
use overlay::Backlog;
use pending::PendingClones;
use table::Table;
pub use watches::Watch;
use watches::Watches;

use super::api::{ChunkInfo, Tail};
use super::has_bit;
use super::pages::cache::PageId;
use super::pages::deltas::DeltaLog;
use super::pages::pool::Pool;
use super::pages::{IndexEntry, STORED_TAIL, slot_and_page};
use std::collections::BTreeSet;
use std::ops::Range;
use wire::data::Holdings;
use wire::{BlockCrcs, ChunkId, Sequence, TailEntry};

#[derive(Default)]
pub struct Chunks {
    table: Table,
    /// Chunks that were created since the last [`Chunks::take_appeared`].
    appeared: BTreeSet<ChunkId>,
    /// Large and direct writes that recovery has found incomplete. Those that are committed by now were written again.
    torn: Vec<(ChunkId, TailEntry)>,
    pub pending: PendingClones,
    pub watches: Watches,
    pub index: Index,
    pub deltas: DeltaLog,
    pub pool: Pool,
    pub backlog: Backlog,
    pub changes: Changes,
    /// The highest id of all chunks deleted here.
    pub highest_deleted: ChunkId,
}

impl<H: Into<ChunkHandle>> std::ops::Index<H> for Chunks {
    type Output = Chunk;

    #[inline]
    fn index(&self, chunk: H) -> &Chunk {
        let handle = chunk.into();
        self.table.get(handle).unwrap_or_else(|| gone(handle.id))
    }
}

#[cold]
fn gone(id: ChunkId) -> ! {
    panic!("chunk {id} is gone while it is in use")
}

impl Chunks {
    pub fn count(&self) -> usize {
        self.table.len()
    }

    #[inline]
    pub fn get(&self, chunk: impl Into<ChunkHandle>) -> Option<&Chunk> {
        self.table.get(chunk.into())
    }

    #[inline]
    pub fn get_mut(&mut self, chunk: impl Into<ChunkHandle>) -> Option<&mut Chunk> {
        self.table.get_mut(chunk.into())
    }

    /// A chunk that must exist, because a lock or the set of dirty chunks says so.
    #[inline]
    pub fn held(&mut self, chunk: impl Into<ChunkHandle>) -> &mut Chunk {
        self.with_backlog(chunk).0
    }

    /// Like [`Chunks::held`], for changes of the overlay.
    #[inline]
    pub fn with_backlog(&mut self, chunk: impl Into<ChunkHandle>) -> (&mut Chunk, &mut Backlog) {
        let handle = chunk.into();
        (self.table.get_mut(handle).unwrap_or_else(|| gone(handle.id)), &mut self.backlog)
    }

    /// Like [`Chunks::held`], for changes of how its map pages are stored.
    #[inline]
    pub fn with_storage(&mut self, chunk: ChunkHandle) -> (&mut Chunk, &mut DeltaLog, &mut Pool) {
        (self.table.get_mut(chunk).unwrap_or_else(|| gone(chunk.id)), &mut self.deltas, &mut self.pool)
    }

    pub fn at_slot(&mut self, slot: u32) -> Option<&mut Chunk> {
        self.table.at_mut(slot)
    }

    /// Keeps a map page in memory, once it is loaded, until the running checkpoint has encoded its pages.
    pub fn pin(&mut self, id: ChunkId, number: u32) {
        if self.get(id).is_some_and(|chunk| has_bit(chunk.exists, number)) {
            self.change(id).0.pinned |= 1 << number;
        }
    }

    /// Like [`Chunks::with_backlog`], and makes the next checkpoint look at the chunk.
    #[inline]
    pub fn change(&mut self, chunk: impl Into<ChunkHandle>) -> (&mut Chunk, &mut Backlog) {
        let handle = self[chunk].handle();
        self.table.mark_dirty(handle.slot);
        self.with_backlog(handle)
    }

    /// The chunks with this id or a higher one, in order.
    pub fn starting_at(&self, from: ChunkId) -> impl Iterator<Item = (ChunkId, &Chunk)> {
        self.table.starting_at(from).map(|chunk| (chunk.id, chunk))
    }

    pub fn iter(&self) -> impl Iterator<Item = (ChunkId, &Chunk)> {
        self.starting_at(ChunkId(0))
    }

    pub fn dirty(&self) -> impl Iterator<Item = ChunkHandle> {
        let handle =
            |slot| ChunkHandle { slot, ..self.index.owner(slot).expect("a dirty chunk exists").into() };
        self.table.dirty_slots().map(handle)
    }

    pub fn dirty_count(&self) -> usize {
        self.table.dirty_count()
    }

    /// The running checkpoint has encoded the changes of a chunk.
    pub fn mark_clean(&mut self, slot: u32) {
        self.table.mark_clean(slot);
    }

    /// Chunks that were created since the last call and still exist.
    pub fn take_appeared(&mut self) -> Vec<ChunkId> {
        std::mem::take(&mut self.appeared).into_iter().filter(|id| self.get(*id).is_some()).collect()
    }

    /// Creates an empty chunk in a free slot.
    pub fn create(&mut self, id: ChunkId) -> &mut Chunk {
        self.appeared.insert(id);
        self.table.insert(Chunk { id, slot: self.index.take_slot(id), ..Chunk::default() })
    }

    /// During recovery: adds a chunk from the index. If it is there already, returns its other slot.
    pub fn load(&mut self, slot: u32, entry: IndexEntry) -> Result<(), u32> {
        let IndexEntry { chunk: id, info, pages: exists, places, has_partial_extents, is_counted } = entry;
        if let Some(other) = self.get(id) {
            return Err(other.slot);
        }
        self.index.set_owner(slot, id);
        let merged_entries = if info.tail.len() < STORED_TAIL { 0 } else { STORED_TAIL as u8 };
        if info.is_torn() {
            // The index has only the last torn write. A merged entry has the highest of its sequences.
            let is_exact = merged_entries == 0;
            let may_be_torn = info.tail.iter().filter(|t| t.sequence <= info.torn || !is_exact);
            // An earlier write may be torn or whole. Its blocks claim its own sequence: that replaces the write on no
            // replica that has it, and still supplies it to one that lacks it.
            let first_lacked = |t: &TailEntry| info.torn.min(Sequence(t.sequence.0.saturating_add(1)));
            self.torn.extend(may_be_torn.map(|t| (id, TailEntry { sequence: first_lacked(t), ..*t })));
        }
        // Its pooled pages are not known yet.
        let partial = if has_partial_extents { u128::MAX } else { 0 };
        self.pool.reserve_in_slot(slot, exists);
        let chunk = Chunk {
            id,
            slot,
            born: true,
            is_indexed: true,
            is_counted,
            info,
            merged_entries,
            exists,
            in_slot: exists,
            places,
            partial,
            ..Chunk::default()
        };
        if chunk.may_be_trimmed() {
            self.changes.note_trimmed(id);
        }
        self.table.insert(chunk);
        Ok(())
    }

    /// During recovery: all chunks have their map pages.
    pub fn all_loaded(&mut self) {
        self.table.iter_mut().for_each(|chunk| chunk.partial &= chunk.exists);
    }

    /// During recovery: these blocks of a large or direct write have their previous contents.
    pub fn note_torn(&mut self, id: ChunkId, write: TailEntry) {
        let info = &mut self.held(id).info;
        info.torn = info.torn.max(write.sequence);
        self.torn.push((id, write));
    }

    /// See [`super::Store::holdings`].
    pub fn holdings(&self, id: ChunkId) -> Holdings {
        let Some(Chunk { info, merged_entries, .. }) = self.get(id) else { return Holdings::default() };
        let complete = info.version();
        let early = info.tail[usize::from(*merged_entries)..].iter().filter(|t| t.sequence > complete);
        let torn = self.torn.iter().filter(|(of, write)| *of == id && write.sequence > info.committed);
        Holdings { complete, early: early.copied().collect(), torn: torn.map(|(_, write)| *write).collect() }
    }

    /// The checksums of blocks whose map pages are in memory.
    pub fn crcs(&self, id: ChunkId, blocks: Range<u32>) -> BlockCrcs {
        let source = self.pending.source_of(id);
        let mut crcs = self[source.unwrap_or(id)].stored_crcs(blocks.clone());
        for layer in source.into_iter().chain([id]) {
            for (block, newer) in self[layer].overlay.range(blocks.clone()) {
                crcs[(block - blocks.start) as usize] = newer.crc;
            }
        }
        crcs
    }

    /// See [`super::Store::allocated_ranges`].
    pub fn allocated_ranges(&self, id: ChunkId) -> Vec<Range<u32>> {
        let mut ranges = self.get(id).map_or_else(Vec::new, Chunk::allocated_ranges);
        let Some(source) = self.pending.source_of(id) else { return ranges };
        ranges.append(&mut self[source].allocated_ranges());
        crate::ranges::merged(ranges)
    }

    /// The chunk and its page that have this [`super::pages::map_number`], if both exist.
    pub fn page_at(&self, number: u64) -> Option<PageId> {
        let (slot, page) = slot_and_page(number);
        self.table.at(slot).filter(|chunk| has_bit(chunk.exists, page)).map(|chunk| (chunk.id, page))
    }

    /// Like [`Chunks::page_at`], if the page is stored in its slot.
    pub fn page_in_slot(&self, number: u64) -> Option<PageId> {
        let (slot, page) = slot_and_page(number);
        self.table.at(slot).filter(|chunk| has_bit(chunk.in_slot, page)).map(|chunk| (chunk.id, page))
    }

    /// A page that has the pair of `maps` with this number.
    pub fn holder_of(&self, pair: u64) -> Option<PageId> {
        self.pool.holder(pair).map_or_else(|| self.page_in_slot(pair), |holder| self.page_at(holder))
    }

    /// What the index says about the chunk in a slot.
    pub fn entry(&self, owner: Option<impl Into<ChunkHandle>>) -> Option<IndexEntry> {
        let chunk =
            self.get(owner?).filter(|chunk| chunk.born && self.pending.source_of(chunk.id).is_none())?;
        // Most tails are empty, and `SmallVec::clone` is slow even then.
        let tail = if chunk.info.tail.is_empty() { Tail::new() } else { chunk.info.tail.clone() };
        let mut info = ChunkInfo { tail, ..chunk.info };
        // Only its full length tells `load` that a tail has merged entries.
        if chunk.merged_entries > 0 && info.tail.len() < STORED_TAIL {
            info.tail.resize(STORED_TAIL, info.tail[0]);
        }
        let has_partial_extents = chunk.partial != 0;
        Some(IndexEntry {
            chunk: chunk.id,
            info,
            pages: chunk.in_slot,
            places: chunk.places,
            has_partial_extents,
            is_counted: chunk.is_counted,
        })
    }

    /// Removes a chunk whose pages are stored nowhere any more. Returns it without its overlay.
    pub fn delete(&mut self, id: ChunkId) -> Chunk {
        self.highest_deleted = self.highest_deleted.max(id);
        self.torn.retain(|(of, _)| *of != id);
        self.changes.forget(id);
        let mut chunk = self.table.remove(id).unwrap_or_else(|| gone(id));
        std::mem::take(&mut chunk.overlay).into_blocks().for_each(|block| self.backlog.remove(block));
        chunk.set_awaited(0, &mut self.backlog);
        self.index.retire_slot(chunk.slot);
        chunk
    }

    /// Removes a chunk that was created for requests which have all ended without storing anything.
    #[inline]
    pub fn remove_if_unused(&mut self, handle: ChunkHandle) {
        if self.get(handle).is_some_and(|chunk| !chunk.born && chunk.locks.is_idle()) {
            let gone = self.table.remove(handle.id).expect("just seen");
            self.index.free_slot(gone.slot);
        }
    }

    /// See [`super::Store::note_committed`].
    pub fn note_committed(&mut self, chunk: impl Into<ChunkHandle>, sequence: Sequence) {
        if let Some(chunk) = self.get_mut(chunk)
            && sequence > chunk.info.committed
        {
            chunk.commit(sequence);
            if !std::mem::replace(&mut chunk.index_dirty, true) {
                let slot = chunk.slot;
                self.table.mark_dirty(slot);
            }
        }
    }

    /// Whether the master has confirmed a chunk. The index says so from the next checkpoint on, which this does not cause.
    pub fn set_counted(&mut self, id: ChunkId, is_counted: bool) {
        if self.get(id).is_some_and(|chunk| chunk.is_counted != is_counted) {
            let (chunk, _) = self.change(id);
            (chunk.is_counted, chunk.index_dirty) = (is_counted, true);
        }
    }

    /// See [`super::Store::may_have_been_deleted`].
    #[inline]
    pub fn may_have_been_deleted(&self, handle: ChunkHandle) -> bool {
        self.get(handle).map_or(handle.id <= self.highest_deleted, |chunk| chunk.locks.has_delete())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::ChunkInfo;

    const ID: ChunkId = ChunkId(7);

    fn write(sequence: u64, blocks: Range<u32>) -> TailEntry {
        TailEntry::new(Sequence(sequence), &blocks)
    }

    fn with_writes(complete: u64, writes: &[TailEntry]) -> Chunks {
        let mut chunks = Chunks::default();
        let chunk = chunks.create(ID);
        (chunk.born, chunk.info) = (true, ChunkInfo { complete: Sequence(complete), ..ChunkInfo::default() });
        writes.iter().for_each(|write| chunk.add_to_tail(write.sequence, &write.blocks()));
        chunks
    }

    /// After a checkpoint and a crash.
    fn restarted(chunks: &Chunks) -> Chunks {
        let mut entry = chunks.entry(Some(ID)).unwrap();
        entry.info.tail = merged_to(&entry.info.tail, STORED_TAIL);
        let mut loaded = Chunks::default();
        let slot = loaded.index.take_slot(ID);
        loaded.index.free_slot(slot);
        loaded.load(slot, entry).unwrap();
        loaded
    }

    #[test]
    fn a_merged_entry_never_counts_as_one_write() {
        let writes = [write(3, 100..101), write(4, 200..201), write(5, 0..1), write(9, 8..9)];
        for (committed, left) in [(3, vec![write(9, 0..9), write(4, 200..201)]), (4, vec![write(9, 0..9)])] {
            let mut chunks = restarted(&with_writes(1, &writes));
            chunks.note_committed(ID, Sequence(committed));
            for _ in 0..2 {
                chunks = restarted(&chunks);
                assert_eq!(chunks.holdings(ID).early, [], "blocks 1 to 7 are not of write 9");
                let mut tail = chunks[ID].info.tail.to_vec();
                tail.dedup();
                assert_eq!(tail, left);
            }
            chunks.note_committed(ID, Sequence(9));
            assert_eq!(restarted(&chunks)[ID].info.tail[..], []);
        }
    }

    #[test]
    fn a_short_tail_stays_exact() {
        let writes = [write(5, 0..1), write(9, 8..9)];
        assert_eq!(restarted(&restarted(&with_writes(1, &writes))).holdings(ID).early, writes);
    }

    #[test]
    fn the_blocks_of_a_write_that_may_be_torn_claim_no_later_version() {
        let writes = [write(6, 0..16), write(9, 32..48)];
        let mut chunks = with_writes(9, &writes);
        writes.iter().for_each(|write| chunks.note_torn(ID, *write));
        // Blocks have at most the version before their torn write.
        assert_eq!(restarted(&chunks).holdings(ID).torn, [write(7, 0..16), write(9, 32..48)]);
    }

    #[test]
    fn a_write_after_the_last_torn_one_is_intact() {
        let mut chunks = with_writes(9, &[write(6, 0..16), write(9, 32..48)]);
        chunks.note_torn(ID, write(6, 0..16));
        assert_eq!(restarted(&chunks).holdings(ID).torn, [write(6, 0..16)]);
    }
}
