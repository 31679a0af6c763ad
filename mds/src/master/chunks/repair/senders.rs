//! Lets all in-sync replicas send in a rebuild (docs/internals/placement.md, "Who sends").
//!
//! Only a primary copies a chunk. So a shard with a backlog hands the primary role of waiting chunks to replicas that are
//! about to run out of work. Few are handed over ahead of time, and a fast disk therefore ends up sending more than a slow one.
//!
//! Invariants:
//! - a step looks at [`CHECKS_PER_STEP`] chunks at most;
//! - the receiver's backlog stays below what the giver's was, so leads come to rest while no copy can begin;
//! - a chunk goes together with its waiting descendants, and to a server that has the same neighbours to share extents;
//! - with several replicas in each room, the primary role goes to the room that lacks one, and not back before the copy.

use super::{World, families};
use crate::master::chunks::placement::domain_of;
use crate::master::chunks::scheduler::Source;
use crate::master::chunks::work::{Reason, Urgency, WorkTable};
use crate::state::{ChunkView, SetAction, SetChange};
use std::collections::BTreeMap;
use wire::mds_api::FailureDomain;
use wire::{ChunkId, CsId, Role};

const CHECKS_PER_STEP: usize = 128;
const CHECKS_PER_SOURCE: usize = 16;
/// A shard for which this many chunks wait is given no more.
const ENOUGH: usize = 16;
/// A chunk with more descendants is copied by its present primary. They can be handed over after it.
const MOST_DESCENDANTS: usize = 128;

/// Says whether a server has recently failed to fill another one.
pub type HasFailed<'a> = &'a dyn Fn(CsId) -> bool;

#[derive(Default)]
pub struct Senders {
    /// Chunks that were handed over and do not wait for their new shard yet.
    in_transit: BTreeMap<ChunkId, Source>,
    /// The next step begins after this shard.
    last_source: Option<Source>,
}

impl Senders {
    /// Proposes the next handovers.
    pub fn step(&mut self, work: &mut WorkTable, has_failed: HasFailed<'_>, world: &World<'_>) {
        let mut coming = BTreeMap::<Source, usize>::new();
        self.in_transit.retain(|chunk, _| work.is_undecided(*chunk) || work.is_changing(*chunk));
        self.in_transit.values().for_each(|source| *coming.entry(*source).or_default() += 1);
        let mut checks = CHECKS_PER_STEP;
        for from in work.queue().sources_after(self.last_source) {
            if checks == 0 {
                break;
            }
            self.last_source = Some(from);
            for (urgency, chunk) in work.queue_mut().next_offers(from, CHECKS_PER_SOURCE.min(checks)) {
                checks = checks.saturating_sub(world.looks_for(chunk));
                let backlog =
                    |source| work.queue().backlog(source) + coming.get(&source).copied().unwrap_or(0);
                let Some((to, views)) = hand_over(chunk, (from, urgency), &backlog, work, has_failed, world)
                else {
                    continue;
                };
                checks = checks.saturating_sub(views.len());
                *coming.entry(to).or_default() += views.len();
                views.iter().for_each(|view| self.pass_on(view, to, work));
            }
        }
    }

    /// Hands a chunk to a shard in the room of its copy, unless enough wait there: a guest's writes go the long way meanwhile.
    pub fn send_over(&mut self, view: &ChunkView, to: Source, work: &mut WorkTable) -> bool {
        let coming = self.in_transit.values().filter(|source| **source == to).count();
        let has_room = work.queue().backlog(to) + coming < ENOUGH;
        if has_room {
            self.pass_on(view, to, work);
        }
        has_room
    }

    fn pass_on(&mut self, view: &ChunkView, to: Source, work: &mut WorkTable) {
        self.in_transit.insert(view.chunk, to);
        let change = SetChange { chunk: view.chunk, epoch: view.epoch, action: SetAction::Lead { cs: to.0 } };
        work.propose(change, Reason::Sender, None);
    }
}

/// Whether `per-domain` sends the next copy out of this server's room, row or rack.
fn sends_far(cs: CsId, view: &ChunkView, world: &World<'_>) -> bool {
    let Some(server) = world.servers.get(&cs) else { return false };
    let others = world.views(view.in_sync());
    let neighbours = others
        .iter()
        .filter(|other| domain_of(other, view.policy.domain) == domain_of(server, view.policy.domain));
    view.policy.most_per_domain() > 1
        && view.policy.domain > FailureDomain::Host
        && neighbours.count() >= view.policy.most_per_domain()
}

/// The shard in the room of `target` that should make a whole copy instead of the primary.
pub fn in_room_of(
    target: CsId,
    chunk: ChunkId,
    has_failed: HasFailed<'_>,
    world: &World<'_>,
) -> Option<Source> {
    let view =
        world.state.chunk(chunk).filter(|view| view.policy.is_capped() && view.role_of(target).is_none())?;
    let from = view.primary().filter(|cs| sends_far(*cs, &view, world))?;
    let room = |cs: CsId| world.servers.get(&cs).map(|server| domain_of(server, view.policy.domain));
    let suits = |cs: &CsId| {
        room(*cs) == room(target)
            && !sends_far(*cs, &view, world)
            && may_lead(*cs, &view, world)
            && !has_failed(*cs)
            && keeps_extent_sources(chunk, (from, *cs), world)
    };
    let to = view.in_sync().find(suits)?;
    Some((to, world.registry.shard_for(to, chunk)?))
}

fn keeps_extent_sources(chunk: ChunkId, (from, to): (CsId, CsId), world: &World<'_>) -> bool {
    let is_on = |cs, related_clone| world.state.chunks().is_on(cs, related_clone);
    families::neighbours(chunk, world.state)
        .all(|related_clone| is_on(to, related_clone) || !is_on(from, related_clone))
}

/// The shard that should copy a waiting chunk instead, and the chunks that it gets.
fn hand_over(
    chunk: ChunkId,
    waits: (Source, Urgency),
    backlog: &dyn Fn(Source) -> usize,
    work: &WorkTable,
    has_failed: HasFailed<'_>,
    world: &World<'_>,
) -> Option<(Source, Vec<ChunkView>)> {
    let state = world.state;
    let (from, urgency) = waits;
    let waits_likewise = |chunk: &ChunkId| work.waits_for(*chunk) == Some(waits);
    // The extent sources of a chunk that only moves have stayed on its present primary.
    let is_rebuild = matches!(urgency, Urgency::Missing { in_sync: 2.. } | Urgency::Duplicate);
    if !is_rebuild || work.queue().backlog(from) < 2 || !waits_likewise(&chunk) {
        return None;
    }
    let view = state.chunk(chunk)?;
    let shards = view.in_sync().filter_map(|cs| Some((cs, world.registry.shard_for(cs, chunk)?)));
    let able = shards.filter(|to| *to != from && may_lead(to.0, &view, world) && !has_failed(to.0));
    let able = able.filter(|to| !sends_far(to.0, &view, world) || sends_far(from.0, &view, world));
    let to = able.min_by_key(|to| backlog(*to)).filter(|to| backlog(*to) < ENOUGH)?;
    let descendants: Vec<ChunkId> = families::descendants(chunk, state).take(MOST_DESCENDANTS + 1).collect();
    if descendants.len() > MOST_DESCENDANTS {
        return None;
    }
    let group: Vec<ChunkId> =
        [chunk].into_iter().chain(descendants.into_iter().filter(waits_likewise)).collect();
    let is_pending = |original| work.is_queued(original) || work.is_changing(original);
    if backlog(to) + group.len() >= work.queue().backlog(from)
        || !group.iter().all(|chunk| keeps_extent_sources(*chunk, (from.0, to.0), world))
        || families::ancestors(chunk, state).next().is_some_and(is_pending)
    {
        return None;
    }
    let suits = |chunk| state.chunk(chunk).filter(|view| may_lead(to.0, view, world));
    Some((to, group.into_iter().map(suits).collect::<Option<_>>()?))
}

/// Whether a server can take the primary role, and the chunk needs a whole copy: a catch-up is not worth a change of the
/// primary role.
fn may_lead(cs: CsId, view: &ChunkView, world: &World<'_>) -> bool {
    let tier = |cs| world.servers.get(&cs).map(|server| server.tier);
    view.role_of(cs) == Some(Role::InSync)
        && world.fitness(cs).is_sound()
        && world.reaches_all(cs, view)
        && [Some(view.policy.tier), view.primary().and_then(tier)].contains(&tier(cs))
        && view.replicas.iter().all(|&(cs, role)| {
            world.fitness(cs).serves() == (role == Role::InSync) || world.is_crowded_out(view, cs)
        })
}
