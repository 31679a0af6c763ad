//! The last write that each chunk has acknowledged to this lane. Every request names it, so that a last replica whose
//! disk has lost that write does not serve older data (docs/internals/replication.md, "Versions").

use wire::{ChunkId, LeaseId, Sequence};

/// Chunks that share a slot replace each other: to forget a write only loses this protection.
const SLOTS: usize = 1024;

/// A write counts only under its lease, so that opening the file again ends the refusal after an accepted loss.
pub(super) struct Acknowledged(Box<[(ChunkId, LeaseId, Sequence)]>);

impl Default for Acknowledged {
    fn default() -> Acknowledged {
        Acknowledged(vec![Default::default(); SLOTS].into())
    }
}

impl Acknowledged {
    /// 0 if none is known.
    pub fn last(&self, chunk: ChunkId, lease: LeaseId) -> Sequence {
        let (of, under, sequence) = self.0[chunk.0 as usize % SLOTS];
        if (of, under) == (chunk, lease) { sequence } else { Sequence(0) }
    }

    pub fn note(&mut self, chunk: ChunkId, lease: LeaseId, sequence: Sequence) {
        self.0[chunk.0 as usize % SLOTS] = (chunk, lease, sequence.max(self.last(chunk, lease)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_is_named_only_for_its_own_chunk_and_lease() {
        let (mut table, chunk, lease) = (Acknowledged::default(), ChunkId(7), LeaseId(3));
        [9, 8, 0].into_iter().for_each(|sequence| table.note(chunk, lease, Sequence(sequence)));
        let neighbour = ChunkId(chunk.0 + SLOTS as u64);
        let named =
            [(chunk, lease), (chunk, LeaseId(4)), (neighbour, lease)].map(|(c, l)| table.last(c, l).0);
        assert_eq!(named, [9, 0, 0]);
    }
}
