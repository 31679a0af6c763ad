//! What is remembered of the replicas that a chunk has lost, until it has enough again (docs/internals/catch-up.md).

use super::record::ChunkRecord;
use crate::state::format::{Block, Order, ROWS, Sections, of_map, of_set};
use crate::state::table::Table;
use crate::state::verify::{ROW_HAS_CHUNK, Report, require};
use base::cow::{CowMap, CowSet};
use wire::{ChunkId, CsId, Epoch, Role};

#[derive(Clone, Default)]
pub struct SyncHistory {
    /// For replicas that left the in-sync set and may return: the last epoch at which they were in sync.
    in_sync_until: CowMap<(ChunkId, CsId), Epoch>,
    /// For chunks that have lost replicas and have fewer in sync than their minimum: the epoch since which that is so
    /// and no replica has joined.
    below_minimum_since: CowMap<ChunkId, Epoch>,
    /// For chunks that have lost replicas, until as many are in sync again or as their policy wants: how many were.
    had_in_sync: CowMap<ChunkId, u8>,
    /// The chunks that have lost a failure domain, and whose writes wait although their replicas may be enough.
    lacking_domains: CowSet<ChunkId>,
}

impl SyncHistory {
    pub(in crate::state) fn in_sync_until(&self, chunk: ChunkId) -> Vec<(CsId, Epoch)> {
        let from = self.in_sync_until.range((chunk, CsId(0))..);
        from.take_while(|((of, _), _)| *of == chunk).map(|((_, cs), epoch)| (*cs, *epoch)).collect()
    }

    /// How many replicas a chunk has had in sync, if it has lost some and not enough have come since; else 0.
    pub(in crate::state) fn had_in_sync(&self, chunk: ChunkId) -> u8 {
        self.had_in_sync.get(&chunk).copied().unwrap_or(0)
    }

    /// The epoch since which a chunk has had fewer in-sync replicas than its minimum and none has joined: nothing was
    /// acknowledged at it or later.
    pub fn below_minimum_since(&self, chunk: ChunkId) -> Option<Epoch> {
        self.below_minimum_since.get(&chunk).copied()
    }

    /// Whether a replica that is not in sync has everything that was ever acknowledged, as far as is known: no write
    /// was acknowledged after it left (docs/internals/catch-up.md, "Nothing was missed").
    pub fn missed_nothing(&self, chunk: ChunkId, cs: CsId) -> bool {
        let until = self.in_sync_until.get(&(chunk, cs));
        until.zip(self.below_minimum_since(chunk)).is_some_and(|(until, since)| until.0 + 1 >= since.0)
    }

    pub(in crate::state) fn lacks_domains(&self, chunk: ChunkId) -> bool {
        self.lacking_domains.contains(&chunk)
    }

    /// The chunks that have lost replicas, and have not got enough new ones.
    pub(in crate::state) fn degraded(&self) -> impl ExactSizeIterator<Item = ChunkId> {
        self.had_in_sync.keys().copied()
    }

    pub(in crate::state) fn is_degraded(&self, chunk: ChunkId) -> bool {
        self.had_in_sync.contains_key(&chunk)
    }

    /// A replica was in sync up to this epoch.
    pub(in crate::state) fn note_left(&mut self, chunk: ChunkId, cs: CsId, epoch: Epoch) {
        self.in_sync_until.insert((chunk, cs), epoch);
    }

    /// From now on the replica may hold anything, or is in sync, or is gone.
    pub(in crate::state) fn forget_in_sync_until(&mut self, chunk: ChunkId, cs: CsId) {
        self.in_sync_until.remove(&(chunk, cs));
    }

    pub(in crate::state) fn set_below_minimum(&mut self, chunk: ChunkId, since: Option<Epoch>) {
        match since {
            Some(epoch) => self.below_minimum_since.insert(chunk, epoch),
            None => self.below_minimum_since.remove(&chunk),
        };
    }

    pub(in crate::state) fn set_had_in_sync(&mut self, chunk: ChunkId, replicas: Option<u8>) {
        match replicas {
            Some(count) => self.had_in_sync.insert(chunk, count),
            None => self.had_in_sync.remove(&chunk),
        };
    }

    pub(in crate::state) fn set_lacks_domains(&mut self, chunk: ChunkId, lacks: bool) {
        if lacks {
            self.lacking_domains.insert(chunk);
        } else {
            self.lacking_domains.remove(&chunk);
        }
    }

    pub(super) fn remove(&mut self, chunk: ChunkId) {
        for (cs, _) in self.in_sync_until(chunk) {
            self.forget_in_sync_until(chunk, cs);
        }
        self.below_minimum_since.remove(&chunk);
        self.had_in_sync.remove(&chunk);
        self.lacking_domains.remove(&chunk);
    }

    /// After a recovery, nothing follows from the epochs that the copy has recorded.
    pub(super) fn forget_epochs(&mut self) {
        self.in_sync_until.clear();
        self.below_minimum_since.clear();
    }

    pub(super) fn write(&self, sections: &mut Sections) {
        let SyncHistory { in_sync_until, below_minimum_since, had_in_sync, lacking_domains } = self.clone();
        sections.add(Order::LackingDomains, of_set(lacking_domains, Block::LackingDomains));
        sections.add(
            Order::InSyncUntil,
            of_map(in_sync_until, ROWS, |(chunk, cs), epoch| (*chunk, *cs, *epoch), Block::InSyncUntil),
        );
        sections.add(
            Order::BelowMinimumSince,
            of_map(below_minimum_since, ROWS, |chunk, epoch| (*chunk, *epoch), Block::BelowMinimumSince),
        );
        sections.add(
            Order::HadInSync,
            of_map(had_in_sync, ROWS, |chunk, count| (*chunk, *count), Block::HadInSync),
        );
    }

    pub(super) fn verify(&self, records: &Table<ChunkId, ChunkRecord>, report: &mut Report) {
        for (&(chunk, cs), until) in &self.in_sync_until {
            let has_left = records.get(chunk).is_some_and(|record| {
                *until < record.epoch
                    && record.replicas.iter().any(|(on, role)| on == cs && role != Role::InSync)
            });
            require!(
                report,
                has_left,
                "a replica that has left the in-sync set is stale or a learner",
                "chunk {chunk} on CS#{cs}"
            );
        }
        for (chunk, since) in &self.below_minimum_since {
            let is_past = records.get(*chunk).is_some_and(|record| *since <= record.epoch);
            require!(
                report,
                is_past,
                "a chunk fell below its minimum at an epoch that it has had",
                "chunk {chunk}"
            );
        }
        for chunk in self.degraded().chain(self.lacking_domains.iter().copied()) {
            require!(
                report,
                records.contains(chunk),
                ROW_HAS_CHUNK,
                "chunk {chunk} in those that have lost replicas"
            );
        }
    }
}
