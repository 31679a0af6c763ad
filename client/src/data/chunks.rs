//! What a lane has learnt of each chunk under a lease. It outlasts permits, and serves the control node's attempts too.
//!
//! An entry counts only under its lease, so that opening the file again ends the refusal after an accepted loss. To forget
//! an entry is safe: the primary tells its watermark again, and only the check of [`Chunk::acknowledged`] is lost.

use shards::numbers::ByNumber;
use shards::{ConnId, Timestamp};
use wire::mds_api::ChunkMap;
use wire::{ChunkId, Epoch, LeaseId, Sequence};

/// Each further chunk replaces the oldest.
const MAX_CHUNKS: usize = 1 << 16;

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

/// Where a chunk's entry was last found. Permits and flights keep it, so a request needs no search.
#[derive(Clone, Copy, Default)]
pub(super) struct ChunkSlot(u32);

#[derive(Default)]
pub(super) struct Chunks {
    entries: Vec<Chunk>,
    slots: ByNumber<(ChunkId, LeaseId), ChunkSlot>,
    added: usize,
}

impl Chunks {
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
        if let Some(slot) = self.slots.get(&key) {
            return *slot;
        }
        let slot = ChunkSlot((self.added % MAX_CHUNKS) as u32);
        self.added += 1;
        let entry = Chunk { key, ..Chunk::default() };
        if let Some(oldest) = self.entries.get_mut(slot.0 as usize) {
            self.slots.remove(&oldest.key);
            *oldest = entry;
        } else {
            self.entries.push(entry);
        }
        self.slots.insert(key, slot);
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
        assert!((0..MAX_CHUNKS as u64).all(|n| named(100 + n, 3) == 0));
        assert_eq!(named(7, 3), 0);
        assert_eq!([chunks.entries.len(), chunks.slots.len()], [MAX_CHUNKS; 2]);
    }
}
