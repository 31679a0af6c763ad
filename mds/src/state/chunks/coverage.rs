//! Counts the chunks that have no in-sync replica in each of two sites.
//!
//! Every metadata server keeps the counts, so a new master has them at once. Each counts at its own pace after a change of
//! the sites, so no log entry may depend on them.

use super::record::{ChunkRecord, Replicas};
use crate::state::cluster::{Site, SiteOfServers};
use crate::state::table::Table;
use crate::state::verify::Report;
use std::sync::Arc;
use wire::{ChunkId, CsId, Role};

const CHUNKS_PER_TICK: usize = 16_384;

#[derive(Clone)]
pub(super) struct Coverage {
    sites: SiteOfServers,
    /// The chunks from this one on are not counted yet.
    uncounted_from: Option<ChunkId>,
    missing: [u64; 2],
}

impl Coverage {
    pub fn new(sites: &SiteOfServers) -> Coverage {
        Coverage { sites: sites.clone(), uncounted_from: Some(ChunkId(0)), missing: [0; 2] }
    }

    pub fn missing(&self, sites: &SiteOfServers) -> Option<[u64; 2]> {
        (self.uncounted_from.is_none() && Arc::ptr_eq(sites, &self.sites)).then_some(self.missing)
    }

    fn is_missing(&self, replicas: &Replicas, site: Site) -> bool {
        !replicas.iter().any(|(cs, role)| role == Role::InSync && self.sites.get(&cs) == Some(&site))
    }

    pub fn update(&mut self, chunk: ChunkId, old: Option<&Replicas>, new: Option<&Replicas>) {
        if self.uncounted_from.is_some_and(|from| chunk >= from) {
            return;
        }
        for site in Site::BOTH {
            let [was, is] =
                [old, new].map(|set| u64::from(set.is_some_and(|set| self.is_missing(set, site))));
            self.missing[site.index()] = self.missing[site.index()] + is - was;
        }
    }

    /// Counts some more chunks. It begins anew only if a server with replicas has changed its site.
    pub fn advance(
        &mut self,
        sites: &SiteOfServers,
        has_replicas: impl Fn(CsId) -> bool,
        records: &Table<ChunkId, ChunkRecord>,
    ) {
        if !Arc::ptr_eq(sites, &self.sites) {
            let has_moved = |cs: &CsId| sites.get(cs) != self.sites.get(cs) && has_replicas(*cs);
            if sites.keys().chain(self.sites.keys()).any(has_moved) {
                *self = Coverage::new(sites);
            }
            self.sites = sites.clone();
        }
        let Some(from) = self.uncounted_from.take() else { return };
        let mut rest = records.range(from);
        for (chunk, record) in rest.by_ref().take(CHUNKS_PER_TICK) {
            self.update(chunk, None, Some(&record.replicas));
        }
        self.uncounted_from = rest.next().map(|(chunk, _)| chunk);
    }

    pub fn verify(&self, records: &Table<ChunkId, ChunkRecord>, report: &mut Report) {
        let count = |site| {
            let counted =
                records.iter().take_while(|(chunk, _)| self.uncounted_from.is_none_or(|from| *chunk < from));
            counted.filter(|(_, record)| self.is_missing(&record.replicas, site)).count() as u64
        };
        report.compare(
            "the chunks that a site lacks follow from the replica sets",
            self.missing,
            Site::BOTH.map(count),
        );
    }
}
