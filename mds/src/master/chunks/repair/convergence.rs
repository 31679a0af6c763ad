//! Moves chunks onto copysets: those that are older than the copysets, and those whose copyset has changed with the servers.
//!
//! Invariant: a server is filled to about one margin above the mean, and never [`FAR_ABOVE`] it, so balancing has no reason to undo a move.

use super::World;
use super::levels::FAR_ABOVE;
use super::moves::is_movable;
use super::planner::{Planner, has_set};
use super::round::Round;
use crate::master::chunks::placement::CsView;
use crate::master::chunks::scheduler::Priority;
use crate::state::{ChunkView, chunks_behind};
use roaring::RoaringTreemap;
use wire::{ChunkId, CsId};

#[derive(Default)]
pub struct Convergence {
    /// Chunks that were outside copysets when they were last looked at.
    outside: RoaringTreemap,
    /// Those of them that are to be tried. One that has no place waits for the next scan.
    due: RoaringTreemap,
    round: Round,
}

fn is_outside(view: &ChunkView, world: &World<'_>) -> bool {
    let set: Vec<CsId> = view.in_sync().collect();
    set.len() == usize::from(view.policy.normal) && world.pool.is_outside_copysets(&view.policy, &set)
}

impl Convergence {
    pub fn outside(&self) -> u64 {
        self.outside.len()
    }

    pub fn note(&mut self, view: &ChunkView, world: &World<'_>) {
        if world.pool.max_partners() > 0 && is_outside(view, world) {
            self.outside.insert(view.chunk.0);
            self.due.insert(view.chunk.0);
        } else {
            self.forget(view.chunk);
        }
    }

    pub fn forget(&mut self, chunk: ChunkId) {
        self.outside.remove(chunk.0);
        self.due.remove(chunk.0);
    }

    /// Tries the next chunks, and returns whether one has a place. Those that were deleted are forgotten here.
    pub fn plan(&mut self, planner: &mut Planner<'_, '_>) -> bool {
        let world = planner.world;
        let mut has_work = false;
        if self.round.is_over() {
            self.round.begin(self.outside.len() as usize);
        }
        for chunk in self.round.go_on(planner.checks, |after| chunks_behind(&self.outside, after)) {
            match world.state.chunk(chunk).filter(|view| is_outside(view, world)) {
                None => self.forget(chunk),
                Some(_) if !self.due.contains(chunk.0) || !planner.is_free(chunk) => {}
                Some(_) if planner.look().is_none() || !planner.moves.takes_more(Priority::Rebalance) => {}
                Some(view) if !is_movable(&view, world) || !converge(&view, planner) => {
                    _ = self.due.remove(chunk.0)
                }
                Some(_) => has_work = true,
            }
        }
        has_work
    }
}

/// Plans the moves of a chunk, and of the related clones on the same servers, if there is a slot. False: there is no place.
fn converge(view: &ChunkView, planner: &mut Planner<'_, '_>) -> bool {
    let (world, set) = (planner.world, view.in_sync().collect::<Vec<CsId>>());
    let related_clones =
        planner.related_clones_on(view.chunk, set[0], |related_clone| has_set(related_clone, &set));
    let chunks = related_clones.branches.concat();
    if chunks.is_empty() {
        return true;
    }
    let sizes = world.sizes_on(set[0]);
    let taken = sizes.all_taken(&chunks, None) as f64;
    let levels = &planner.levels;
    let has_room = |to: &CsView| {
        levels.get(to.cs).is_some_and(|level| {
            let ceiling =
                |margins: f64| (levels.mean(level.tier) + margins * world.balance_margin) * level.total;
            level.fits_rebalancing(taken)
                && level.most + taken / 2.0 <= ceiling(1.0)
                && level.most + taken <= ceiling(FAR_ABOVE)
        })
    };
    // Until its reports include its moves, such a server may look full. Chunks wait for it.
    let is_being_fed = |cs: CsId| {
        levels.get(cs).is_some_and(|level| {
            !level.is_certain()
                && level.least_share() < levels.underfull_below(level.tier, world.balance_margin)
        })
    };
    let accepts = |to: &CsView| has_room(to) || is_being_fed(to.cs);
    let excess = |server: &CsView| {
        levels.get(server.cs).map_or(0.0, |level| {
            let share = if set.contains(&server.cs) || is_being_fed(server.cs) {
                level.least_share()
            } else {
                level.most_share()
            };
            (share - levels.fair_share(level.tier)) / world.balance_margin
        })
    };
    let Some(target) = world.pool.nearest_copyset(&view.policy, &set, &accepts, &excess) else {
        return false;
    };
    let steps = world.pool.steps(&view.policy, &set, &target);
    let fits = steps.iter().all(|(_, to)| has_room(&world.servers[to]));
    if fits && planner.launcher.has_slots(view, steps[0].1, Priority::Rebalance) {
        planner.add(chunks, &steps, sizes, Priority::Rebalance);
    }
    true
}
