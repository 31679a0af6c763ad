//! What the rules of the rebalancer plan their moves with, for one step.

use super::World;
use super::families::branches;
use super::levels::Levels;
use super::moves::{BatchHop, Hop, Launcher, Moves, is_movable};
use crate::master::chunks::placement::Random;
use crate::master::chunks::scheduler::{Flow, Priority};
use crate::master::chunks::sizes::Sizes;
use crate::master::chunks::work::Reason;
use crate::state::ChunkView;
use wire::{ChunkId, CsId};

/// Related clones on each side of a chunk that may move with it.
const MAX_RELATED_CLONES: usize = 2048;
/// A family with more branches on a server may be in several batches at once. A smaller one would be torn apart for nothing.
pub const FEW_BRANCHES: usize = 16;

pub struct Planner<'a, 'l> {
    pub world: &'a World<'a>,
    pub levels: Levels,
    pub moves: &'a mut Moves,
    pub launcher: &'a mut Launcher<'l>,
    pub random: Random<'a>,
    /// How many more chunks the current rule may look at.
    pub checks: usize,
}

/// The part of a family that is on one server.
pub struct RelatedClones {
    /// In the order of the family. Empty if they have to wait for the moves of others.
    pub branches: Vec<Vec<ChunkId>>,
    /// How many are on the server, with those that stay.
    pub count: usize,
    /// Those on all servers.
    pub family: Vec<ChunkId>,
}

impl<'a> Planner<'a, '_> {
    /// Uses up one look, and pays for the searches of the last one. `None` if none is left.
    pub fn look(&mut self) -> Option<()> {
        self.checks = self.checks.checked_sub(1)?.saturating_sub(self.world.pool.visits().take_weight());
        Some(())
    }

    /// Whether a move of a chunk may be planned. One that is not urgent begins when a conversion has ended.
    pub fn is_free(&self, chunk: ChunkId) -> bool {
        !self.moves.contains(chunk) && self.launcher.work.admits(chunk, Reason::Move(Priority::Drain))
    }

    /// The chunks of a server, beginning with a random one.
    pub fn chunks_on(&mut self, cs: CsId) -> impl Iterator<Item = ChunkId> + use<'a> {
        let state = self.world.state;
        let start = ChunkId((self.random)() % state.chunks().newest().0.max(1));
        let before = state.chunks().on_server(cs, ChunkId(0)).take_while(move |c| *c <= start);
        state.chunks().on_server(cs, start).chain(before)
    }

    /// A chunk and its related clones on a server, as far as they can move and pass the filter.
    pub fn related_clones_on(
        &mut self,
        chunk: ChunkId,
        cs: CsId,
        filter: impl Fn(&ChunkView) -> bool,
    ) -> RelatedClones {
        let state = self.world.state;
        let sides = state.chunks().families().related_clones(chunk);
        let [mut chunks, after] = sides.map(|side| side.take(MAX_RELATED_CLONES).collect::<Vec<_>>());
        chunks.reverse();
        chunks.extend([chunk].into_iter().chain(after));
        self.checks = self.checks.saturating_sub(chunks.len() / 8);
        let family = chunks.clone();
        chunks.retain(|chunk| state.chunks().is_on(cs, *chunk));
        let mut branches = branches(chunks.iter().copied(), state);
        let all = branches.len();
        branches.retain(|branch| branch.iter().all(|chunk| self.is_free(*chunk)));
        if branches.len() < all && all <= FEW_BRANCHES {
            branches.clear();
        }
        let follows = |chunk: &ChunkId| {
            state.chunk(*chunk).is_some_and(|view| is_movable(&view, self.world) && filter(&view))
        };
        branches.iter_mut().for_each(|branch| branch.retain(follows));
        branches.retain(|branch| !branch.is_empty());
        RelatedClones { branches, count: chunks.len(), family }
    }

    /// Plans that the chunks make these steps. `sizes` gives those that the moves were judged by.
    #[track_caller]
    pub fn add(
        &mut self,
        chunks: Vec<ChunkId>,
        steps: &[(CsId, CsId)],
        sizes: Sizes<'_>,
        priority: Priority,
    ) {
        let freed_bytes = sizes.freed(&chunks);
        let hop = |&(from, to): &(CsId, CsId)| {
            let taken_bytes = sizes.taken(&chunks, Some(to));
            let flow = Flow { freed_bytes, taken_bytes: taken_bytes.iter().sum() };
            BatchHop { rest: Hop { from, to, flow }, taken_bytes }
        };
        let hops: Vec<BatchHop> = steps.iter().map(hop).collect();
        for Hop { from, to, flow } in hops.iter().map(|hop| hop.rest) {
            let (rule, levels) =
                (std::panic::Location::caller(), || [from, to].map(|cs| self.levels.get(cs)));
            tracing::debug!(%rule, ?chunks, from = from.0, to = to.0, ?flow, levels = ?levels(), "move_planned");
            self.levels.shift(&Hop { from, to, flow });
        }
        self.moves.add(chunks, hops, priority, self.launcher);
    }
}

pub fn has_set(view: &ChunkView, set: &[CsId]) -> bool {
    view.replicas.len() == set.len() && set.iter().all(|cs| view.role_of(*cs).is_some())
}
