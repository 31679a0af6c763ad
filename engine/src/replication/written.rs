//! Records what was written to chunks while a replica is missing, so that a returning replica is sent only that
//! (docs/internals/catch-up.md, "Catch-up").
//!
//! Every in-sync replica of such a chunk has its own record, because each may have to lead next. A record has a bitmap
//! of extents for each epoch. It is only in memory, so it notes from which epoch on it is complete; a primary whose
//! record starts too late makes a full copy.
//!
//! Invariants:
//! - a record contains every extent that this replica was asked to change at an epoch of `complete_since` or later;
//! - it may contain more: merging epochs moves extents to the later one of two;
//! - memory is bounded: by epochs per chunk, and by chunks with recorded extents.

use crate::ranges::merged;
use crate::store::EXTENT_BLOCKS;
use shards::numbers::ByNumber;
use std::ops::Range;
use wire::{ChunkId, CsId, Epoch, Grant, Role, Sequence};

/// Maximum number of epochs per chunk. Older ones are merged, which may only add extents to what a replica is sent.
const MAX_EPOCHS: usize = 4;
/// Maximum number of chunks with recorded extents. A chunk of the default size needs 128 bytes per epoch. Quiet chunks do
/// not count: their records take less than 100 bytes, and without one a returning replica is copied whole.
const MAX_CHUNKS: usize = 32 << 10;

/// A set of extents of a chunk, with a bit for each.
#[derive(Default)]
struct Extents(Vec<u64>);

impl Extents {
    fn add(&mut self, blocks: &Range<u32>) {
        let extents = blocks.start / EXTENT_BLOCKS..blocks.end.div_ceil(EXTENT_BLOCKS);
        let words = extents.end.div_ceil(64) as usize;
        if self.0.len() < words {
            self.0.resize(words, 0);
        }
        for extent in extents {
            self.0[extent as usize / 64] |= 1 << (extent % 64);
        }
    }

    fn add_all(&mut self, other: &Extents) {
        if self.0.len() < other.0.len() {
            self.0.resize(other.0.len(), 0);
        }
        self.0.iter_mut().zip(&other.0).for_each(|(mine, theirs)| *mine |= theirs);
    }

    /// The extents as sorted, disjoint ranges of blocks.
    fn blocks(&self) -> Vec<Range<u32>> {
        let held = |extent: &u32| self.0[*extent as usize / 64] >> (extent % 64) & 1 == 1;
        let extents = (0..self.0.len() as u32 * 64).filter(held);
        merged(extents.map(|extent| extent * EXTENT_BLOCKS..(extent + 1) * EXTENT_BLOCKS).collect())
    }
}

struct Record {
    complete_since: Epoch,
    /// Oldest first.
    by_epoch: Vec<(Epoch, Extents)>,
    /// For each missing replica, the watermark here when it left. Later writes are in the record; the replica must have
    /// the earlier ones.
    floors: Vec<(CsId, Sequence)>,
}

impl Record {
    fn add(&mut self, epoch: Epoch, blocks: &Range<u32>) {
        if self.by_epoch.last().is_none_or(|(last, _)| *last < epoch) {
            self.by_epoch.push((epoch, Extents::default()));
        }
        if self.by_epoch.len() > MAX_EPOCHS {
            let (_, oldest) = self.by_epoch.remove(0);
            self.by_epoch[0].1.add_all(&oldest);
        }
        // An older epoch than the last one is recorded too late, which is safe.
        let (_, extents) = self.by_epoch.last_mut().expect("just pushed");
        extents.add(blocks);
    }
}

/// The records of a shard.
#[derive(Default)]
pub(super) struct Written {
    records: ByNumber<ChunkId, Record>,
    /// How many of them have extents.
    with_extents: usize,
}

impl Written {
    /// A replica set was adopted. `known` is the highest epoch known here before; nothing was stored here at a higher
    /// one.
    pub fn set_adopted(&mut self, chunk: ChunkId, known: Epoch, grant: &Grant, me: CsId) {
        let in_sync = grant.in_sync().any(|r| r.cs == me);
        let some_missing = grant.replicas.iter().any(|r| r.role != Role::InSync);
        if !in_sync || !some_missing {
            self.forget(chunk);
        } else {
            let begun =
                || Record { complete_since: Epoch(known.0 + 1), by_epoch: Vec::new(), floors: Vec::new() };
            self.records.entry(chunk).or_insert_with(begun);
        }
    }

    /// Follows [`Written::set_adopted`]: `committed` is the floor of the replicas that have just left.
    pub fn note_floors(&mut self, chunk: ChunkId, grant: &Grant, committed: Sequence) {
        let Some(record) = self.records.get_mut(&chunk) else { return };
        let floor = |cs: CsId| {
            record.floors.iter().find(|(known, _)| *known == cs).map_or(committed, |known| known.1)
        };
        let missing = grant.replicas.iter().filter(|r| r.role != Role::InSync);
        record.floors = missing.map(|r| (r.cs, floor(r.cs))).collect();
    }

    /// The version that a replica which was in sync until `epoch` must have; `None` if unknown.
    pub fn floor(&self, chunk: ChunkId, cs: CsId, epoch: Epoch) -> Option<Sequence> {
        let record = self.complete_after(chunk, epoch)?;
        record.floors.iter().find(|(known, _)| *known == cs).map(|(_, floor)| *floor)
    }

    /// Whether the record may serve for a catch-up at this epoch.
    pub fn is_usable_at(&self, chunk: ChunkId, epoch: Epoch) -> bool {
        self.records.get(&chunk).is_some_and(|record| record.complete_since <= epoch)
    }

    fn complete_after(&self, chunk: ChunkId, epoch: Epoch) -> Option<&Record> {
        self.records.get(&chunk).filter(|r| r.complete_since.0 <= epoch.0 + 1)
    }

    /// These blocks are about to change here, or may have been changed by a write with unknown outcome.
    pub fn note(&mut self, chunk: ChunkId, epoch: Epoch, blocks: &Range<u32>) {
        if !self.records.is_empty()
            && let Some(record) = self.records.get_mut(&chunk)
        {
            let is_first = record.by_epoch.is_empty();
            if is_first && self.with_extents == MAX_CHUNKS {
                self.records.remove(&chunk);
                return;
            }
            self.with_extents += usize::from(is_first);
            record.add(epoch, blocks);
        }
    }

    pub fn forget(&mut self, chunk: ChunkId) {
        let had_extents = self.records.remove(&chunk).is_some_and(|record| !record.by_epoch.is_empty());
        self.with_extents -= usize::from(had_extents);
    }

    /// The blocks, in whole extents, that may have changed at an epoch above `epoch`; `None` if unknown.
    pub fn after(&self, chunk: ChunkId, epoch: Epoch) -> Option<Vec<Range<u32>>> {
        let record = self.complete_after(chunk, epoch)?;
        let mut all = Extents::default();
        record.by_epoch.iter().filter(|(at, _)| *at > epoch).for_each(|(_, extents)| all.add_all(extents));
        Some(all.blocks())
    }
}

#[cfg(test)]
#[allow(clippy::single_range_in_vec_init)] // These are really lists of ranges.
mod tests {
    use super::*;
    use wire::Replica;

    const CHUNK: ChunkId = ChunkId(9);

    fn grant(roles: [Role; 3]) -> Grant {
        let replica = |(n, role): (usize, Role)| Replica {
            cs: CsId(n as u32 + 1),
            addr: ([127, 0, 0, 1], n as u16 + 1).into(),
            role,
        };
        Grant { replicas: roles.into_iter().enumerate().map(replica).collect(), min_replicas: 2 }
    }

    fn one_missing() -> Grant {
        grant([Role::InSync, Role::InSync, Role::Stale])
    }

    #[test]
    fn units_written_since_an_epoch_are_found_again() {
        let mut written = Written::default();
        written.set_adopted(CHUNK, Epoch(3), &one_missing(), CsId(1));
        assert_eq!(written.after(CHUNK, Epoch(3)), Some(vec![]));
        written.note(CHUNK, Epoch(4), &(5..17));
        written.note(CHUNK, Epoch(5), &(1600..1601));
        assert_eq!(written.after(CHUNK, Epoch(3)), Some(vec![0..32, 1600..1616]));
        assert_eq!(written.after(CHUNK, Epoch(4)), Some(vec![1600..1616]));
        assert_eq!(written.after(CHUNK, Epoch(5)), Some(vec![]));
        assert_eq!(written.after(CHUNK, Epoch(2)), None, "it began at epoch 4");
        assert_eq!(written.after(ChunkId(10), Epoch(3)), None);
    }

    #[test]
    fn merged_epochs_hold_more_and_never_less() {
        let mut written = Written::default();
        written.set_adopted(CHUNK, Epoch(0), &one_missing(), CsId(1));
        for epoch in 1..=20 {
            written.note(CHUNK, Epoch(epoch), &((epoch - 1) * EXTENT_BLOCKS..epoch * EXTENT_BLOCKS));
        }
        assert_eq!(written.records[&CHUNK].by_epoch.len(), MAX_EPOCHS);
        for since in 0..20 {
            let found = written.after(CHUNK, Epoch(since)).unwrap();
            let first = found[0].start / EXTENT_BLOCKS;
            assert_eq!((found.len(), found[0].end), (1, 20 * EXTENT_BLOCKS));
            assert!(first <= since, "after epoch {since}: extents from {first} on");
        }
        assert_eq!(written.after(CHUNK, Epoch(18)).unwrap(), vec![18 * EXTENT_BLOCKS..20 * EXTENT_BLOCKS]);
    }

    #[test]
    fn a_record_lives_while_a_replica_is_missing_and_this_one_is_in_sync() {
        let mut written = Written::default();
        let adopt = |written: &mut Written, known, roles| {
            written.set_adopted(CHUNK, Epoch(known), &grant(roles), CsId(1));
            written.after(CHUNK, Epoch(known)).is_some()
        };
        use Role::{InSync, Learner, Stale};
        assert!(!adopt(&mut written, 1, [InSync, InSync, InSync]));
        assert!(adopt(&mut written, 2, [InSync, InSync, Stale]));
        written.note(CHUNK, Epoch(3), &(0..1));
        assert!(adopt(&mut written, 3, [InSync, InSync, Learner]));
        assert_eq!(written.after(CHUNK, Epoch(2)), Some(vec![0..16]), "the same record goes on");
        assert!(!adopt(&mut written, 4, [InSync, InSync, InSync]));
        assert!(!adopt(&mut written, 5, [Stale, InSync, InSync]));
        assert!(
            !adopt(&mut written, 6, [Learner, InSync, InSync]),
            "filled by others, it does not know by what"
        );
    }

    #[test]
    fn quiet_chunks_take_no_record_from_those_that_are_written() {
        let mut written = Written::default();
        let last = ChunkId(MAX_CHUNKS as u64);
        let adopt =
            |written: &mut Written, chunk| written.set_adopted(chunk, Epoch(1), &one_missing(), CsId(1));
        (0..=last.0).for_each(|chunk| adopt(&mut written, ChunkId(chunk)));
        assert_eq!(written.after(last, Epoch(1)), Some(vec![]));
        (0..=last.0).for_each(|chunk| written.note(ChunkId(chunk), Epoch(2), &(0..1)));
        assert_eq!(written.after(ChunkId(0), Epoch(1)), Some(vec![0..16]));
        assert_eq!(written.after(last, Epoch(1)), None, "too many were written");
        written.forget(ChunkId(0));
        adopt(&mut written, last);
        written.note(last, Epoch(2), &(0..1));
        assert_eq!(written.after(last, Epoch(1)), Some(vec![0..16]), "there is room again");
    }
}
