//! Keeps the chunks of a family together, so that they go on sharing extents (docs/internals/clones.md, "Repair").
//!
//! - A copy goes to a server that holds a related clone, if that is as good a place as any.
//! - A chunk is copied after its original, from which it takes its extents. The newest may be written all the time, and
//!   could share none. Chunks that do not stem from one another go side by side, once their target has an extent source.
//! - A replica that has moved stays on its old server while that leads a related clone which is to move too and needs it,
//!   because only a primary that has both chunks knows what they share. The chunk's other replicas move meanwhile, so two
//!   related clones with different primaries never wait for each other.
//!
//! Invariant: no copy waits for ever. A related clone holds it up only for [`MAX_COPY`] and with at least
//! its priority, and goes first only [`MAX_YIELDS`] times.

use super::World;
use crate::master::chunks::placement::{self, CsView};
use crate::master::chunks::scheduler::{Priority, Source};
use crate::master::chunks::stretches;
use crate::master::chunks::work::{Urgency, WorkTable};
use crate::state::{ChunkView, Liveness, State, queries};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::{ChunkId, CsId, Role};

/// A copy that takes longer holds up no related clone.
pub const MAX_COPY: Duration = Duration::from_secs(300);
const MAX_YIELDS: u8 = 200;
/// Related clones that are looked at to find the oldest one that waits.
const REACH: usize = 1024;
/// The same to find those that a chunk stems from, or that stem from it.
const ANCESTRY_REACH: usize = 256;

/// The nearest related clones of a chunk.
pub fn neighbours(chunk: ChunkId, state: &State) -> impl Iterator<Item = ChunkId> + '_ {
    state
        .chunks()
        .families()
        .related_clones(chunk)
        .into_iter()
        .flat_map(|side| side.take(queries::NEIGHBOURS))
}

/// The chunks that this one stems from, its original first. Between a fork and its original there are only younger chunks.
pub fn ancestors(chunk: ChunkId, state: &State) -> impl Iterator<Item = ChunkId> + '_ {
    let families = state.chunks().families();
    let [before, _] = families.related_clones(chunk);
    let first = families.of(chunk).filter(|first| state.chunks().contains(*first));
    let mut oldest = chunk;
    before.take(ANCESTRY_REACH).chain(first).filter(move |related_clone| {
        let is_older = *related_clone < oldest;
        oldest = oldest.min(*related_clone);
        is_older
    })
}

/// The chunks that stem from this one.
pub fn descendants(chunk: ChunkId, state: &State) -> impl Iterator<Item = ChunkId> + '_ {
    let [_, after] = state.chunks().families().related_clones(chunk);
    after.take_while(move |related_clone| *related_clone > chunk)
}

/// Whether a copy to `target` can take all its extents now, and gains nothing by waiting for the related clones that are being
/// copied.
pub fn may_go_beside(
    chunk: ChunkId,
    target: CsId,
    is_copied: &dyn Fn(&ChunkId) -> bool,
    state: &State,
) -> bool {
    let mut line = ancestors(chunk, state).chain(descendants(chunk, state).take(ANCESTRY_REACH));
    if line.any(|related_clone| is_copied(&related_clone)) {
        return false;
    }
    let Some(primary) = state.chunk(chunk).and_then(|view| view.primary()) else { return false };
    let stays = |extent_source: ChunkView| {
        // A replica that has led its chunk is stale for a moment before it is deleted.
        let is_replaced = |cs| {
            extent_source.role_of(cs) != Some(Role::InSync)
                && extent_source.in_sync().count() >= extent_source.policy.normal.into()
        };
        // A moved replica may stay on the primary for its neighbours only.
        let is_kept = !super::has_surplus(&extent_source)
            || neighbours(chunk, state).any(|other| other == extent_source.chunk);
        is_kept && !is_replaced(primary) && !is_replaced(target)
    };
    queries::extent_sources(state, chunk, primary, target)
        .into_iter()
        .filter_map(|extent_source| state.chunk(extent_source))
        .any(stays)
}

/// The chunk to try beside the `copied` related clones when it is the turn of this one: the foremost that waits likewise, and
/// not for its original. It is next to those that have been copied, and so has extent sources.
pub fn next_branch(
    chunk: ChunkId,
    waits: (Source, Urgency),
    copied: &[ChunkId],
    work: &WorkTable,
    state: &State,
) -> Option<ChunkId> {
    let [before, _] = state.chunks().families().related_clones(chunk);
    let mut head = None;
    let mut member = chunk;
    for related_clone in before.take(REACH) {
        let is_in_run = work.waits_for(related_clone) == Some(waits);
        if related_clone > member || !is_in_run && !copied.contains(&related_clone) {
            head = Some(member);
        }
        if !is_in_run {
            break;
        }
        member = related_clone;
    }
    let follows_original = |head: ChunkId| {
        !writes_wait(head, state)
            && ancestors(head, state).next().is_some_and(|original| work.is_queued(original))
    };
    head.filter(|head| !follows_original(*head))
}

/// Divides members of a family, in its order, into *branches*: each writable chunk with the snapshots before it, which have
/// most in common with it.
pub fn branches(members: impl Iterator<Item = ChunkId>, state: &State) -> Vec<Vec<ChunkId>> {
    let members: Vec<ChunkId> = members.collect();
    members.split_inclusive(|chunk| queries::is_writable(state, *chunk)).map(<[ChunkId]>::to_vec).collect()
}

/// A server that is as good a place as `chosen`, and holds a related clone or else a part of the chunk's stretch. Otherwise
/// `chosen`.
pub fn place(
    view: &ChunkView,
    chosen: CsId,
    beside: &[&CsView],
    accepts: &dyn Fn(&CsView) -> bool,
    world: &World<'_>,
) -> CsId {
    let is_outside = |added: CsId| {
        let set: Vec<CsId> = beside.iter().map(|other| other.cs).chain([added]).collect();
        set.len() == usize::from(view.policy.normal) && world.pool.is_outside_copysets(&view.policy, &set)
    };
    let is_as_good = |home: &CsView| {
        world.pool.is_open(home)
            && accepts(home)
            && placement::is_as_good(home, &world.servers[&chosen], &view.policy, beside)
            && is_outside(home.cs) <= is_outside(chosen)
    };
    let chunks = world.state.chunks();
    // A template lends to all its clones, however far from it they are listed.
    let homes_of_first = |primary| {
        let first = chunks.families().of(view.chunk).filter(|first| chunks.is_on(primary, *first));
        first
            .into_iter()
            .filter_map(|first| world.state.chunk(first))
            .flat_map(|first| first.replicas)
            .map(|(cs, _)| cs)
    };
    let homes = view.primary().into_iter().flat_map(|primary| {
        queries::homes_of_related_clones(world.state, view.chunk, primary).chain(homes_of_first(primary))
    });
    let rest: Vec<CsId> = beside.iter().map(|server| server.cs).collect();
    let homes = homes.chain(stretches::completions(view, &rest, world.pool, world.state));
    let mut homes =
        homes.filter(|home| view.role_of(*home).is_none()).filter_map(|home| world.servers.get(&home));
    homes.find(|home| is_as_good(home)).map_or(chosen, |home| home.cs)
}

/// Whether a fork lacks only replicas on servers that were down when it was made, and that its original waits for.
pub fn awaits_servers(view: &ChunkView, world: &World<'_>) -> bool {
    let [mut before, _] = world.state.chunks().families().related_clones(view.chunk);
    let Some(original) = before.next().and_then(|chunk| world.state.chunk(chunk)) else { return false };
    let absent = original.replicas.iter().map(|replica| replica.0).filter(|cs| view.role_of(*cs).is_none());
    let awaited = absent.filter(|cs| world.fitness(*cs).for_repair() == Liveness::Inactive).count();
    let in_sync = view.in_sync().count();
    !view.lacks_minimum() && in_sync + awaited >= usize::from(view.policy.normal)
}

/// The chunks of each family that are being copied.
#[derive(Default)]
pub struct Busy(BTreeMap<ChunkId, Vec<(ChunkId, Rank)>>);

/// The priority of a copy, and whether it is paced: it is not if writes wait for it.
type Rank = (Priority, bool);

fn writes_wait(chunk: ChunkId, state: &State) -> bool {
    state.chunks().history().below_minimum_since(chunk).is_some()
}

impl Busy {
    pub fn add(&mut self, chunk: ChunkId, priority: Priority, state: &State) {
        let Some(family) = state.chunks().families().of(chunk) else { return };
        let rank = (priority, !writes_wait(chunk, state));
        self.0.entry(family).or_default().push((chunk, rank));
    }

    /// The related clones whose copies this one may have to wait for. One that its primary lacks could share nothing with it.
    pub fn ahead_of(&self, chunk: ChunkId, primary: CsId, priority: Priority, state: &State) -> Vec<ChunkId> {
        let busy = state.chunks().families().of(chunk).and_then(|family| self.0.get(&family));
        let own = (priority, !writes_wait(chunk, state));
        let ahead = busy
            .into_iter()
            .flatten()
            .filter(|(_, rank)| *rank <= own)
            .map(|(related_clone, _)| *related_clone);
        ahead.filter(|related_clone| state.chunks().is_on(primary, *related_clone)).collect()
    }
}

/// How often each waiting chunk has left its turn to an older related clone.
#[derive(Default)]
pub struct QueuePositions(BTreeMap<ChunkId, u8>);

impl QueuePositions {
    /// The chunk to copy when it is the turn of this one: its oldest related clone that waits likewise. `None`: an older one is
    /// about to wait too.
    pub fn take(
        &mut self,
        chunk: ChunkId,
        waits: (Source, Urgency),
        work: &WorkTable,
        state: &State,
    ) -> Option<ChunkId> {
        if writes_wait(chunk, state) || self.0.get(&chunk) == Some(&MAX_YIELDS) {
            return Some(chunk);
        }
        let [before, _] = state.chunks().families().related_clones(chunk);
        let mut oldest = Some(chunk);
        for related_clone in before.take(REACH) {
            if work.waits_for(related_clone) != Some(waits) {
                oldest = oldest.filter(|_| !work.is_undecided(related_clone));
                break;
            }
            oldest = Some(related_clone);
        }
        if oldest != Some(chunk) {
            *self.0.entry(chunk).or_default() += 1;
        }
        oldest
    }

    pub fn forget(&mut self, chunk: ChunkId) {
        self.0.remove(&chunk);
    }
}
