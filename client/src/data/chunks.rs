//! What a lane has learnt of each chunk under a lease. It outlasts cached leases, and serves the control node's attempts too.
//!
//! An entry counts only under its lease, so that opening the file again ends the refusal after an accepted loss. To forget
//! an entry is safe: the primary tells its watermark again, and only the check of [`Chunk::acknowledged`] is lost.

use shards::numbers::ByNumber;
use shards::{ConnId, Timestamp};
use wire::mds_api::ChunkMap;
use wire::{ChunkId, Epoch, LeaseId, Sequence};

/// The entries that a lane has room for in any case. Once the room is used up, each further chunk replaces the oldest.
const MIN_ROOM: usize = 1 << 16;
/// The index has so many parts, because a hash table holds the lane up while it grows.
const PARTS: usize = 32;

#[derive(Default)]
pub(super) struct Chunk {
    key: (ChunkId, LeaseId),
    /// The last write that the chunk has acknowledged. Every request names it, so that a last replica whose disk has lost
    /// that write does not serve older data (docs/internals/replication.md, "Versions").
    pub acknowledged: Sequence,
    /// As the primary has told it at `watermark_epoch`.
    watermark: Sequence,
    watermark_epoch: Epoch,
    /// A secondary has refused a read, so the primary is preferred until then.
    pub refused_until: Timestamp,
    /// The connection on which the replica set was last sent, and that set's epoch.
    pub granted: Option<(ConnId, Epoch)>,
}

impl Chunk {
    /// `None`: only the primary may be read.
    pub fn watermark(&self, epoch: Epoch) -> Option<Sequence> {
        (self.watermark_epoch == epoch && self.watermark > Sequence(0)).then_some(self.watermark)
    }

    /// The primary has answered a request with this watermark, which is 0 if secondaries must not be read yet.
    #[inline]
    pub fn note_watermark(&mut self, map: &ChunkMap, watermark: Sequence) {
        if let Some(known) = self.watermark(map.epoch) {
            self.watermark = known.max(watermark);
        } else if watermark > Sequence(0) && map.grant.in_sync().count() > 1 {
            self.watermark = watermark;
            self.watermark_epoch = map.epoch;
            self.refused_until = Timestamp(0);
        }
    }
}

/// Where a chunk's entry was last found. Cached leases and flights keep it, so a request needs no search.
#[derive(Clone, Copy, Default)]
pub(super) struct ChunkSlot(u32);

#[derive(Default)]
pub(super) struct Chunks {
    entries: Vec<Chunk>,
    slots: [ByNumber<(ChunkId, LeaseId), ChunkSlot>; PARTS],
    /// The entry that is replaced next.
    oldest: usize,
    room: usize,
}

fn part_of((chunk, _): (ChunkId, LeaseId)) -> usize {
    chunk.0 as usize % PARTS
}

impl Chunks {
    /// The lane has the maps of so many chunks. A snapshot gives each a second entry: that of its fork.
    pub fn make_room_for(&mut self, chunks: usize) {
        self.room = 2 * chunks;
    }

    /// Corrects `slot` if the entry is not there.
    #[inline]
    pub fn at(&mut self, slot: &mut ChunkSlot, chunk: ChunkId, lease: LeaseId) -> &mut Chunk {
        let index = slot.0 as usize;
        if index < self.entries.len() && self.entries[index].key == (chunk, lease) {
            return &mut self.entries[index];
        }
        *slot = self.find_or_add((chunk, lease));
        &mut self.entries[slot.0 as usize]
    }

    #[cold]
    fn find_or_add(&mut self, key: (ChunkId, LeaseId)) -> ChunkSlot {
        if let Some(slot) = self.slots[part_of(key)].get(&key) {
            return *slot;
        }
        let entry = Chunk { key, ..Chunk::default() };
        let index = if self.entries.len() < self.room.max(MIN_ROOM) {
            self.entries.push(entry);
            self.entries.len() - 1
        } else {
            let index = self.oldest;
            let replaced = std::mem::replace(&mut self.entries[index], entry).key;
            self.slots[part_of(replaced)].remove(&replaced);
            self.oldest = (index + 1) % self.entries.len();
            index
        };
        let slot = ChunkSlot(index as u32);
        self.slots[part_of(key)].insert(key, slot);
        slot
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_found_only_for_its_own_chunk_and_lease_until_it_is_replaced() {
        let mut chunks = Chunks::default();
        let mut slot = ChunkSlot::default();
        chunks.at(&mut slot, ChunkId(7), LeaseId(3)).acknowledged = Sequence(9);
        let mut named = |chunk, lease| chunks.at(&mut slot, ChunkId(chunk), LeaseId(lease)).acknowledged.0;
        assert_eq!([named(7, 4), named(8, 3), named(7, 3)], [0, 0, 9]);
        assert!((0..MIN_ROOM as u64).all(|n| named(100 + n, 3) == 0));
        assert_eq!(named(7, 3), 0);
        assert_eq!([chunks.entries.len(), chunks.slots.iter().map(ByNumber::len).sum()], [MIN_ROOM; 2]);
    }

    #[test]
    fn the_chunks_of_a_host_fit_and_nightly_leases_take_no_further_memory() {
        const CHUNKS: u64 = 50 * 640 + 2 * 65_536;
        let mut chunks = Chunks::default();
        chunks.make_room_for(CHUNKS as usize);
        for lease in (1..=3).map(LeaseId) {
            let mut was_known = |chunk| {
                let entry = chunks.at(&mut ChunkSlot::default(), ChunkId(chunk), lease);
                std::mem::replace(&mut entry.acknowledged, Sequence(1)) == Sequence(1)
            };
            assert_eq!([(); 2].map(|()| (0..CHUNKS).filter(|n| was_known(*n)).count() as u64), [0, CHUNKS]);
        }
        assert_eq!(chunks.entries.len() as u64, 2 * CHUNKS);
    }
}
