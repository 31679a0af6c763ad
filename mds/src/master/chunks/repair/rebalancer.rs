//! Moves data that is in no danger. Its rules plan in this order, and [`Moves`] carries their plans out:
//!
//! | rule | moves | priority |
//! |---|---|---|
//! | [`Rebalancer::make_room`] | a chunk that a full server can't write to | drain |
//! | [`Balance::shed`] | replicas off servers that have less than their margin free | drain |
//! | [`Spread`] | the forks of a template apart | rebalance |
//! | [`Convergence`] | chunks onto copysets | rebalance |
//! | [`Balance::balance`] | replicas from full servers to empty ones | rebalance |
//!
//! The last two plan only while all servers are in order and nothing is to be repaired or drained. Spreading pauses only
//! for repairs: a maintenance or a removal takes hours, in which all new clones would write to the same servers.

use super::World;
use super::balance::Balance;
use super::convergence::Convergence;
use super::levels::Levels;
use super::moves::{Launcher, Moves, is_movable, keeps_policy};
use super::planner::{Planner, has_set};
use super::spread::Spread;
use crate::master::chunks::placement::{Availability, CsView, Random};
use crate::master::chunks::scheduler::Priority;
use crate::master::files::trash;
use crate::state::{ChunkView, Liveness, State};
use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::data::MAX_REPLICAS;
use wire::{ChunkId, CsId};

/// Chunks that each rule looks at for one tick.
const CHECKS_PER_TICK: usize = 256;
/// Planning reads all servers, so it takes place once in as many ticks as there are times this many.
const SERVERS_PER_TICK: usize = 256;
/// Writers repeat their requests.
const MAX_BLOCKED: usize = 1024;
/// Within this time the pool shows what a server holds.
const REPORT_DELAY: Duration = Duration::from_secs(4);
/// Repair and convergence change the levels, and fill new servers by themselves. So balancing waits until they have had no
/// work for so long.
const BALANCE_DELAY: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct Rebalancer {
    moves: Moves,
    balance: Balance,
    spread: Spread,
    convergence: Convergence,
    /// Chunks whose writes wait for space.
    blocked: BTreeSet<ChunkId>,
    /// Since when writes to a server are refused although its reports show room.
    unexplained: BTreeMap<CsId, Timestamp>,
    ticks_since_plan: usize,
    balance_at: Timestamp,
}

impl Rebalancer {
    pub fn moves(&self) -> &Moves {
        &self.moves
    }

    pub fn outside_copysets(&self) -> u64 {
        self.convergence.outside()
    }

    /// Something happened to a chunk.
    pub fn review(&mut self, chunk: ChunkId, world: &World<'_>) {
        let view = world.state.chunk(chunk);
        self.moves.review(chunk, view.as_ref(), world.now);
        view.inspect(|view| self.convergence.note(view, world));
    }

    /// The scan has met a chunk.
    pub fn note(&mut self, view: &ChunkView, world: &World<'_>) {
        self.convergence.note(view, world);
        self.spread.note(view.chunk, world);
    }

    pub fn forked(&mut self, fork: ChunkId, max_forks: usize, state: &State, now: Timestamp) {
        // The forks of a widely used template are meant to part from it.
        if !self.spread.forked(fork, max_forks, state) {
            self.moves.follow(fork, state, now);
        }
    }

    /// The chunk does not exist any more.
    pub fn forget(&mut self, chunk: ChunkId) {
        self.moves.forget(chunk);
        self.convergence.forget(chunk);
    }

    /// A server has no space for a write to this chunk. Returns whether moves will change that.
    pub fn make_room(&mut self, view: &ChunkView, world: &World<'_>, random: Random) -> bool {
        let Some(full) = fullest(view, world).filter(|_| world.balance_margin > 0.0 && world.may_place)
        else {
            return false;
        };
        if on(Mutant::NeverMakeRoom) {
            return false;
        }
        self.moves.promote(view.chunk, Priority::Drain);
        if self.moves.contains(view.chunk) {
            return true;
        }
        let bytes = world.sizes_on(full.cs).expected().all_taken(&[view.chunk], None);
        // One that can't move now will when its set is complete again.
        if view.policy.minimum < MAX_REPLICAS as u8
            && refuge(view, full, bytes, &|_| true, world, random).is_some()
        {
            if self.blocked.len() < MAX_BLOCKED {
                self.blocked.insert(view.chunk);
            }
            return true;
        }
        self.moves.frees(full.cs)
            || awaits_refuge(view, full, bytes, world)
            || self.awaits_reports(view, full, world)
    }

    /// Whether the server that has refused a write may not have reported yet that it is full, and room can be made.
    fn awaits_reports(&mut self, view: &ChunkView, fullest: &CsView, world: &World<'_>) -> bool {
        let others_have_room = world.pool.candidates().any(|other| view.role_of(other.cs).is_none());
        if !(others_have_room || trash::may_yield(world.state)) || fullest.room_bytes() == 0 {
            return false;
        }
        self.unexplained.retain(|_, since| world.now.since(*since) < 10 * REPORT_DELAY);
        world.now.since(*self.unexplained.entry(fullest.cs).or_insert(world.now)) < REPORT_DELAY
    }

    /// `is_calm`: no replica or fragment waits for repair or has to leave its server.
    pub fn step(&mut self, launcher: &mut Launcher<'_>, is_calm: bool, random: Random) {
        self.moves.advance(launcher);
        self.plan(launcher, is_calm, random);
        launcher.scheduler.replica_moves = self.moves.flows();
    }

    fn plan(&mut self, launcher: &mut Launcher<'_>, is_calm: bool, random: Random) {
        let world = launcher.world;
        if launcher.scheduler.is_repairing() {
            self.balance_at = world.now.after(BALANCE_DELAY);
        }
        self.ticks_since_plan += 1;
        let ticks = world.servers.len().div_ceil(SERVERS_PER_TICK);
        if self.ticks_since_plan < ticks || !world.may_place {
            return;
        }
        self.ticks_since_plan = 0;
        if world.balance_margin <= 0.0 {
            return self.blocked.clear();
        }
        let levels = Levels::new(&self.moves, launcher);
        let checks = CHECKS_PER_TICK * ticks;
        let planner = &mut Planner { world, levels, moves: &mut self.moves, launcher, random, checks };
        while let Some(chunk) = planner.look().and_then(|()| self.blocked.pop_first()) {
            unblock(chunk, planner);
        }
        planner.checks = checks;
        self.balance.shed(planner);
        if !planner.launcher.scheduler.is_repairing() {
            planner.checks = checks;
            self.spread.watch(planner);
            self.spread.plan(planner);
        }
        if !is_calm || !world.servers.values().all(|view| is_in_order(view, world)) {
            return;
        }
        planner.checks = checks;
        if self.convergence.plan(planner) {
            self.balance_at = world.now.after(BALANCE_DELAY);
        }
        if world.now >= self.balance_at {
            planner.checks = checks;
            self.balance.balance(planner);
        }
    }
}

fn is_in_order(view: &CsView, world: &World<'_>) -> bool {
    let fitness = world.fitness(view.cs);
    // The replicas of an offline server were replaced elsewhere.
    fitness.is_settled()
        || fitness.for_repair() == Liveness::Offline && world.state.chunks().replica_count(view.cs) == 0
}

fn fullest<'a>(view: &ChunkView, world: &'a World<'_>) -> Option<&'a CsView> {
    world.views(view.in_sync()).into_iter().min_by_key(|server| server.free_bytes)
}

/// A server in the place of the full one that has more space even after the move. So a chunk does not move for ever.
fn refuge(
    view: &ChunkView,
    full: &CsView,
    bytes: u64,
    accepts: &dyn Fn(CsId) -> bool,
    world: &World<'_>,
    random: Random,
) -> Option<CsId> {
    let rest = world.views(view.in_sync().filter(|cs| *cs != full.cs));
    let fits =
        |to: &CsView| is_roomier(to, full, bytes) && accepts(to.cs) && keeps_policy(view, full.cs, to, world);
    world.pool.replacement(&view.policy, view.policy.normal.into(), &rest, &fits, random)
}

fn is_roomier(to: &CsView, full: &CsView, bytes: u64) -> bool {
    to.room_bytes() > bytes && to.free_bytes > full.free_bytes + 2 * bytes
}

/// Whether a server that is restarting, slow or in maintenance could take the chunk afterwards.
fn awaits_refuge(view: &ChunkView, full: &CsView, bytes: u64, world: &World<'_>) -> bool {
    let absent = world.pool.restricted().filter(|cs| world.pool.availability(*cs) != Availability::Gone);
    world.views(absent).into_iter().any(|to| {
        // A new master does not know the space of a server that is down.
        let has_room = to.total_bytes == 0 || is_roomier(to, full, bytes);
        has_room && !to.leaving && keeps_policy(view, full.cs, to, world)
    })
}

/// Moves a chunk off its fullest server, with its snapshots if there is room for them.
fn unblock(chunk: ChunkId, planner: &mut Planner<'_, '_>) {
    let world = planner.world;
    let view = world.state.chunk(chunk).filter(|view| planner.is_free(chunk) && is_movable(view, world));
    let Some(view) = view.filter(|_| planner.moves.takes_more(Priority::Drain)) else { return };
    let Some(full) = fullest(&view, world) else { return };
    let set: Vec<CsId> = view.in_sync().collect();
    let related_clones =
        planner.related_clones_on(chunk, full.cs, |related_clone| has_set(related_clone, &set));
    let mut branch =
        related_clones.branches.into_iter().find(|branch| branch.contains(&chunk)).unwrap_or_default();
    let sizes = world.sizes_on(full.cs).expected();
    // The writer waits, so its chunk goes first.
    branch.reverse();
    for chunks in [branch, vec![chunk]].into_iter().filter(|chunks| !chunks.is_empty()) {
        let (bytes, levels) = (sizes.all_taken(&chunks, None), &planner.levels);
        let fits = |to: CsId| levels.get(to).is_some_and(|level| level.fits(bytes as f64, 1.0));
        if let Some(to) = refuge(&view, full, bytes, &fits, world, planner.random) {
            return planner.add(chunks, &[(full.cs, to)], sizes, Priority::Drain);
        }
    }
}
