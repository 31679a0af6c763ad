//! Keeps the chunks of a family together, so that they go on sharing extents (docs/internals/clones.md, "Repair").
//!
//! - A copy goes to a server that holds a relative, if that is as good a place as any.
//! - A family is copied one chunk at a time, the oldest first: each takes its extents from the one before. The newest may
//!   be written all the time, and could lend none.
//! - A replica that has moved stays on its old server while that leads a relative which is to move too and needs it,
//!   because only a primary that has both chunks knows what they share. The chunk's other replicas move meanwhile, so two
//!   relatives with different primaries never wait for each other.
//!
//! Invariant: no copy waits for ever. A relative holds it up only for [`MAX_COPY`] and with at least
//! its priority, and goes first only [`MAX_YIELDS`] times.

use super::World;
use super::queue::{Queue, Urgency};
use crate::master::chunks::placement::{self, CsView};
use crate::master::chunks::scheduler::{Priority, Source};
use crate::state::{ChunkView, Liveness, State, queries};
use shards::sorted::SortedMap;
use std::time::Duration;
use wire::{ChunkId, CsId};

/// A copy that takes longer holds up no relative.
pub const MAX_COPY: Duration = Duration::from_secs(300);
const MAX_YIELDS: u8 = 200;
/// Relatives that are looked at to find the oldest one that waits.
const REACH: usize = 1024;

/// The nearest relatives of a chunk.
pub fn neighbours(chunk: ChunkId, state: &State) -> impl Iterator<Item = ChunkId> + '_ {
    state.chunks().families().relatives(chunk).into_iter().flat_map(|side| side.take(queries::NEIGHBOURS))
}

/// Divides members of a family, in its order, into *branches*: each writable chunk with the snapshots before it, which have
/// most in common with it.
pub fn branches(members: impl Iterator<Item = ChunkId>, state: &State) -> Vec<Vec<ChunkId>> {
    let members: Vec<ChunkId> = members.collect();
    members.split_inclusive(|chunk| queries::is_writable(state, *chunk)).map(<[ChunkId]>::to_vec).collect()
}

/// A server that holds a relative and is as good a place as `chosen`, or else `chosen`.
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
    let homes = view
        .primary()
        .into_iter()
        .flat_map(|primary| queries::homes_of_relatives(world.state, view.chunk, primary));
    let mut homes =
        homes.filter(|home| view.role_of(*home).is_none()).filter_map(|home| world.servers.get(&home));
    homes.find(|home| is_as_good(home)).map_or(chosen, |home| home.cs)
}

/// Whether a fork lacks only replicas on servers that were down when it was made, and that its original waits for.
pub fn awaits_servers(view: &ChunkView, world: &World<'_>) -> bool {
    let [mut before, _] = world.state.chunks().families().relatives(view.chunk);
    let Some(original) = before.next().and_then(|chunk| world.state.chunk(chunk)) else { return false };
    let absent = original.replicas.iter().map(|replica| replica.0).filter(|cs| view.role_of(*cs).is_none());
    let awaited = absent.filter(|cs| world.fitness(*cs).for_repair() == Liveness::Inactive).count();
    let in_sync = view.in_sync().count();
    in_sync >= usize::from(view.policy.minimum) && in_sync + awaited >= usize::from(view.policy.normal)
}

/// The families of which a chunk is being copied, with the highest rank of such a copy.
#[derive(Default)]
pub struct Busy(SortedMap<ChunkId, Rank>);

/// The priority of a copy, and whether it is paced: it is not if writes wait for it.
type Rank = (Priority, bool);

fn writes_wait(chunk: ChunkId, state: &State) -> bool {
    state.chunks().history().below_minimum_since(chunk).is_some()
}

impl Busy {
    pub fn add(&mut self, chunk: ChunkId, priority: Priority, state: &State) {
        let Some(family) = state.chunks().families().of(chunk) else { return };
        let rank = (priority, !writes_wait(chunk, state));
        self.0.entry(family).and_modify(|known| *known = rank.min(*known)).or_insert(rank);
    }

    pub fn holds_up(&self, chunk: ChunkId, priority: Priority, state: &State) -> bool {
        let busy = state.chunks().families().of(chunk).and_then(|family| self.0.get(&family));
        busy.is_some_and(|busy| *busy <= (priority, !writes_wait(chunk, state)))
    }
}

/// How often each waiting chunk has left its turn to an older relative.
#[derive(Default)]
pub struct Turns(SortedMap<ChunkId, u8>);

impl Turns {
    /// The chunk to copy when it is the turn of this one: its oldest relative that waits likewise. `None`: an older one is
    /// about to wait too. `is_changing`: whether a change of a chunk's set is in flight.
    pub fn take(
        &mut self,
        chunk: ChunkId,
        waits: (Source, Urgency),
        queue: &Queue,
        is_changing: &dyn Fn(ChunkId) -> bool,
        state: &State,
    ) -> Option<ChunkId> {
        if writes_wait(chunk, state) || self.0.get(&chunk) == Some(&MAX_YIELDS) {
            return Some(chunk);
        }
        let [before, _] = state.chunks().families().relatives(chunk);
        let mut oldest = Some(chunk);
        for relative in before.take(REACH) {
            if queue.waits_for(relative) != Some(waits) {
                let is_undecided =
                    is_changing(relative) || queue.contains(relative) && !queue.is_waiting(relative);
                oldest = oldest.filter(|_| !is_undecided);
                break;
            }
            oldest = Some(relative);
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
