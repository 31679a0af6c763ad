//! What is derived from the replica sets: the chunks on each server and with each size of set, and how many chunks wait after a recovery.

use super::coverage::Coverage;
use super::record::{ChunkRecord, Replicas};
use crate::state::cluster::SiteOfServers;
use crate::state::table::Table;
use crate::state::verify::Report;
use roaring::RoaringTreemap;
use std::collections::BTreeMap;
use wire::{ChunkId, CsId, Role};

/// Replicas that are entered at once while a snapshot is read.
const BATCH: usize = 200_000;

#[derive(Clone, Default)]
pub(super) struct ReplicaIndex {
    on_cs: BTreeMap<CsId, RoaringTreemap>,
    /// By [`size_class`].
    by_size: BTreeMap<usize, RoaringTreemap>,
    waiting: u64,
    /// In a cluster with two sites.
    coverage: Option<Coverage>,
    /// Replicas that were read, and are not in `on_cs` yet. They are entered in large batches, sorted by server: one by
    /// one, each would miss the CPU's cache.
    batch: Vec<(CsId, ChunkId)>,
}

/// The number of replicas if all are in sync, and otherwise 0.
fn size_class(replicas: &Replicas) -> usize {
    if replicas.iter().all(|(_, role)| role == Role::InSync) { replicas.iter().count() } else { 0 }
}

impl ReplicaIndex {
    pub fn unusual_sets(&self) -> impl Iterator<Item = &RoaringTreemap> {
        let usual = self.by_size.range(1..).max_by_key(|(_, chunks)| chunks.len()).map(|(size, _)| *size);
        self.by_size.iter().filter(move |(size, _)| Some(**size) != usual).map(|(_, chunks)| chunks)
    }

    pub fn of_server(&self, cs: CsId) -> Option<&RoaringTreemap> {
        self.on_cs.get(&cs)
    }

    pub fn waiting(&self) -> u64 {
        self.waiting
    }

    pub fn missing_in_sites(&self, sites: &SiteOfServers) -> Option<[u64; 2]> {
        self.coverage.as_ref()?.missing(sites)
    }

    pub fn count_by_site(&mut self, sites: Option<&SiteOfServers>, records: &Table<ChunkId, ChunkRecord>) {
        let Some(sites) = sites else {
            self.coverage = None;
            return;
        };
        let has_replicas = |cs: CsId| self.on_cs.get(&cs).is_some_and(|chunks| !chunks.is_empty());
        self.coverage.get_or_insert_with(|| Coverage::new(sites)).advance(sites, has_replicas, records);
    }

    /// A chunk has come, has gone, or has another set.
    pub fn update(&mut self, chunk: ChunkId, old: Option<&Replicas>, new: Option<&Replicas>) {
        for (cs, _) in old.into_iter().flat_map(Replicas::iter) {
            if !new.is_some_and(|new| new.iter().any(|(stays, _)| stays == cs)) {
                self.on_cs.entry(cs).or_default().remove(chunk.0);
            }
        }
        for (cs, _) in new.into_iter().flat_map(Replicas::iter) {
            self.on_cs.entry(cs).or_default().insert(chunk.0);
        }
        if let Some(old) = old {
            self.by_size.entry(size_class(old)).or_default().remove(chunk.0);
        }
        if let Some(new) = new {
            self.by_size.entry(size_class(new)).or_default().insert(chunk.0);
        }
        self.coverage.iter_mut().for_each(|coverage| coverage.update(chunk, old, new));
        self.waiting += u64::from(new.is_some_and(Replicas::is_waiting));
        self.waiting -= u64::from(old.is_some_and(Replicas::is_waiting));
    }

    /// Adds one of many chunks. [`ReplicaIndex::flush`] follows the last.
    pub fn load(&mut self, chunk: ChunkId, replicas: &Replicas) {
        self.waiting += u64::from(replicas.is_waiting());
        self.by_size.entry(size_class(replicas)).or_default().insert(chunk.0);
        self.batch.extend(replicas.iter().map(|(cs, _)| (cs, chunk)));
        if self.batch.len() >= BATCH {
            self.flush();
        }
    }

    pub fn flush(&mut self) {
        let mut batch = std::mem::take(&mut self.batch);
        batch.sort_unstable();
        for of_one in batch.chunk_by(|a, b| a.0 == b.0) {
            self.on_cs.entry(of_one[0].0).or_default().extend(of_one.iter().map(|(_, chunk)| chunk.0));
        }
    }

    fn replicas(&self) -> impl Iterator<Item = (CsId, ChunkId)> {
        self.on_cs.iter().flat_map(|(cs, ids)| ids.iter().map(|id| (*cs, ChunkId(id))))
    }

    fn sizes(&self) -> impl Iterator<Item = (usize, ChunkId)> {
        self.by_size.iter().flat_map(|(size, ids)| ids.iter().map(|id| (*size, ChunkId(id))))
    }

    pub fn verify(&self, records: &Table<ChunkId, ChunkRecord>, report: &mut Report) {
        self.coverage.iter().for_each(|coverage| coverage.verify(records, report));
        let mut rebuilt = ReplicaIndex::default();
        records.iter().for_each(|(chunk, record)| rebuilt.load(chunk, &record.replicas));
        rebuilt.flush();
        report.compare(
            "the index by server follows from the replica sets",
            self.replicas(),
            rebuilt.replicas(),
        );
        report.compare("the index by size follows from the replica sets", self.sizes(), rebuilt.sizes());
        report.compare(
            "the number of waiting chunks follows from the replica sets",
            [self.waiting],
            [rebuilt.waiting],
        );
    }
}
