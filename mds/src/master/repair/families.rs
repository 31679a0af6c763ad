//! Keeps the chunks of a family together, so that they go on sharing extents (docs/internals/clones.md, "Repair").
//!
//! - A copy goes to a server that holds a relative, if that is as good a place as any.
//! - A family is copied one chunk at a time, the oldest first: each takes its extents from the one before. The newest may
//!   be written all the time, and could lend none.
//! - A replica that has moved stays on its old server while that leads a neighbour which is to move too, because only a
//!   primary that has both chunks knows what they share.
//!
//! Invariant: no copy waits for ever. A relative holds it up only for [`MAX_COPY`], and goes first only [`MAX_YIELDS`] times.

use super::queue::{Queue, Source, Urgency};
use super::{World, placement};
use crate::master::placement::CsView;
use crate::state::{ChunkView, Liveness, State};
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
    state.relatives(chunk).into_iter().flat_map(|side| side.take(2))
}

/// A candidate that holds a relative and is as good a place as `chosen`, or else `chosen`.
pub fn place(
    view: &ChunkView,
    chosen: CsId,
    candidates: &[&CsView],
    beside: &[&CsView],
    state: &State,
) -> CsId {
    let candidate = |cs: CsId| candidates.iter().find(|candidate| candidate.cs == cs);
    let is_as_good = |home: &CsId| {
        let both = candidate(*home).zip(candidate(chosen));
        both.is_some_and(|(home, chosen)| placement::is_as_good(home, chosen, &view.policy, beside))
    };
    let mut homes = state.homes_of_relatives(view.chunk).filter(|home| view.role_of(*home).is_none());
    homes.find(is_as_good).unwrap_or(chosen)
}

/// Whether a fork lacks only replicas on servers that were down when it was made, and that its original waits for.
pub fn awaits_servers(view: &ChunkView, world: &World<'_>) -> bool {
    let [mut before, _] = world.state.relatives(view.chunk);
    let Some(original) = before.next().and_then(|chunk| world.state.chunk(chunk)) else { return false };
    let absent = original.replicas.iter().map(|replica| replica.0).filter(|cs| view.role_of(*cs).is_none());
    let awaited = absent.filter(|cs| world.live(*cs) == Liveness::Inactive).count();
    let in_sync = view.in_sync().count();
    in_sync >= usize::from(view.policy.minimum) && in_sync + awaited >= usize::from(view.policy.normal)
}

/// The families of which a chunk is being copied, and whether writes wait for that copy, so that it is not paced.
#[derive(Default)]
pub struct Busy(Vec<(ChunkId, bool)>);

fn writes_wait(chunk: ChunkId, state: &State) -> bool {
    state.below_minimum_since(chunk).is_some()
}

impl Busy {
    pub fn add(&mut self, chunk: ChunkId, state: &State) {
        self.0.extend(state.family(chunk).map(|family| (family, writes_wait(chunk, state))));
    }

    pub fn holds_up(&self, chunk: ChunkId, state: &State) -> bool {
        state.family(chunk).is_some_and(|family| {
            self.0
                .iter()
                .any(|&(busy, is_urgent)| busy == family && (is_urgent || !writes_wait(chunk, state)))
        })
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
        let [before, _] = state.relatives(chunk);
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
