//! Keeps repair within its claims on free space although reports are late, and drops duplicates from servers that are
//! short of it ([`Claim`]).
//!
//! Invariant: a chunk loses a duplicate only while all its in-sync replicas are up. It stays in as many failure domains,
//! and keeps its minimum of replicas and at least two.

use super::World;
use crate::master::chunks::placement::claims::{is_duplicate, kept_replicas};
use crate::master::chunks::placement::{Claim, CsView};
use crate::master::chunks::work::{Reason, Reservations, WorkTable};
use crate::state::{ChunkView, SetAction, SetChange};
use roaring::RoaringTreemap;
use shards::mutant::{Mutant, on};
use std::collections::BTreeMap;
use wire::{ChunkId, CsId, Role};

const DROPS_PER_STEP: usize = 64;

/// What a copy of a chunk from one server adds to another, or to one without its related clones.
pub fn copy_bytes(chunk: ChunkId, from: CsId, to: Option<CsId>, world: &World<'_>) -> u64 {
    world.sizes_on(from).expected().all_taken(&[chunk], to)
}

#[derive(Default)]
pub struct FreeSpace {
    /// Deletions that the reports of their servers may not show yet.
    freed: Reservations,
    /// The chunks that had a duplicate on each server, and no better place for it, when they were last looked at.
    duplicates: BTreeMap<CsId, RoaringTreemap>,
}

impl FreeSpace {
    /// A chunk has no better place than its present one.
    pub fn note_unplaceable(&mut self, view: &ChunkView, world: &World<'_>) {
        for cs in view.in_sync().filter(|cs| can_spare(view, *cs, world)) {
            self.duplicates.entry(cs).or_default().insert(view.chunk.0);
        }
    }

    /// Forgets the chunks that have moved or are gone.
    pub fn retain(&mut self, unplaceable: &RoaringTreemap) {
        self.duplicates.values_mut().for_each(|chunks| *chunks &= unplaceable);
    }

    /// Whether a server has duplicates to drop, or is deleting some.
    pub fn frees(&self, cs: CsId) -> bool {
        self.duplicates.contains_key(&cs) || self.freed.has_any(cs)
    }

    /// Returns the changes that drop duplicates.
    pub fn step(&mut self, world: &World<'_>, work: &WorkTable) -> Vec<SetChange> {
        let chunks = world.state.chunks();
        self.freed.expire(world.now, |cs, chunk, _| {
            chunks.deletions().contains(cs, chunk) || work.is_changing(chunk) && chunks.is_on(cs, chunk)
        });
        self.duplicates.retain(|cs, chunks| !chunks.is_empty() && world.servers.contains_key(cs));
        let mut changes = BTreeMap::new();
        let mut checks = DROPS_PER_STEP;
        for (&cs, duplicates) in &mut self.duplicates {
            let server = &world.servers[&cs];
            let mut free_bytes = server.free_bytes + self.freed.bytes_on(cs);
            while free_bytes <= server.floor_bytes(Claim::Rebalance)
                && let Some(chunk) = duplicates.min().map(ChunkId)
                && checks > 0
            {
                checks = checks.saturating_sub(1 + world.pool.visits().take_weight() / 4);
                duplicates.remove(chunk.0);
                let is_free = work.admits(chunk, Reason::Duplicate) && !changes.contains_key(&chunk);
                let view = world.state.chunk(chunk).filter(|view| is_free && can_spare(view, cs, world));
                let Some(view) = view else { continue };
                let bytes = world.sizes_on(cs).expected().freed(&[chunk]);
                free_bytes += bytes;
                // A primary passes the primary role on first. The chunk is looked at again then.
                let action = if view.primary() == Some(cs) {
                    SetAction::Yield { cs }
                } else {
                    self.freed.add(cs, chunk, false, bytes);
                    SetAction::Remove { cs, force: false }
                };
                changes.insert(chunk, SetChange { chunk, epoch: view.epoch, action });
            }
        }
        changes.into_values().collect()
    }
}

fn can_spare(view: &ChunkView, cs: CsId, world: &World<'_>) -> bool {
    let set = world.views(view.in_sync());
    let shares_host =
        |server: &CsView| set.iter().filter(|other| other.host_id == server.host_id).count() > 1;
    set.len() > kept_replicas(&view.policy)
        // Repair would move one of those that share a host back here.
        && (set.iter().any(|server| server.cs == cs && shares_host(server)) || !set.iter().any(|server| shares_host(server)))
        // The duplicate may be the new replica of a move, and would be copied again.
        && !super::has_surplus(view)
        && set.iter().any(|server| server.cs == cs && is_duplicate(server, &set, &view.policy, world.pool))
        && set.iter().all(|server| world.fitness(server.cs).is_sound())
        && view.with_role(Role::Learner).next().is_none()
        // An overlay frees next to nothing, and guards a whole base.
        && world.state.chunks().coded().base_link(view.chunk).is_none()
        && !on(Mutant::KeepDuplicates)
        && !on(Mutant::RepairFillsCluster)
}
