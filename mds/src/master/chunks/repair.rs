//! Repair: which chunk gets its missing replicas next, and which replicas move. Run by the master; volatile, rebuilt
//! from the state.
//!
//! Chunks are looked at when something about them changed (their set, one of their servers), and by a slow scan of all
//! chunks, which finds what no event reported. A new master begins with those whose sets are unusual. A change of a server may concern millions of chunks: these are read a
//! part at a time ([`round`]). The state says what a chunk needs ([`RepairStep`]), [`crate::master::chunks::placement`] where; this
//! module decides when, keeps that in the [`WorkTable`], and asks the [`Scheduler`] for slots. Data that is
//! in no danger moves when the [`rebalancer`] says so, and [`primary_roles`] brings primaries to the hosts of their writers.
//! In a rebuild, [`senders`] moves the primary role to replicas that have nothing to copy.
//!
//! Invariants:
//! - of the chunks that a shard leads, one that a request waits for is copied first ([`priority_chunks`]), then that with
//!   the fewest in-sync replicas, and those in no danger last;
//! - copies in progress, from a shard and to a server, count in the scheduler, unless damage or a full replica holds them up;
//! - no chunk waits for a copy of a lower priority, neither for its slot nor as a related clone;
//! - a slot is taken only while a change that adds a learner is in flight and while a learner is being filled;
//! - a primary is told again to fill a learner when it, its connection or the epoch changed, and every [`REMIND`].

mod balance;
mod convergence;
mod departures;
mod families;
mod family_scan;
mod full_targets;
mod heat;
mod incomplete;
mod levels;
mod moves;
mod planner;
mod primary_roles;
mod priority_chunks;
mod progress;
mod rebalancer;
mod round;
mod senders;
mod space;
mod spread;
mod targets;
mod world;

pub use super::work::Stage;
pub use departures::Departures;
pub use levels::{FAR_ABOVE, Level, lowers_imbalance};
use world::Version;
pub use world::World;

use crate::master::chunks::placement::Claim;
use crate::master::chunks::scan_budget::ScanBudget;
use crate::master::chunks::scheduler::{Priority, Scheduler, Source};
use crate::master::chunks::work::{Fill, Reason, Slots, Urgency, WorkTable};
use crate::master::cluster::copy_rates::{Copied, Piece};
use crate::master::servers::Servers;
use crate::master::servers::registry::CsRegistry;
use crate::state::{
    ChunkView, Liveness, RepairStep, SetAction, SetChange, SetOutcome, State, chunks_behind, queries,
};
use families::{Busy, QueuePositions};
use full_targets::FullTargets;
use moves::{Launcher, Orders};
use primary_roles::PrimaryRoles;
use priority_chunks::PriorityChunks;
use progress::Progress;
use rebalancer::Rebalancer;
use roaring::RoaringTreemap;
use round::Round;
use senders::Senders;
use shards::{ConnId, Timestamp};
use space::FreeSpace;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use targets::{copy_to, exchange, move_closer, new_place};
use wire::data::MAX_REPLICAS;
use wire::{ChunkId, ClientId, CsId, Epoch, FileId, Role};

/// Chunks looked at in one step.
const CHECKS_PER_STEP: usize = 256;
/// After a change of attributes all chunks may need something, and a queue of them all would take gigabytes. One that
/// can wait is not queued behind this many.
const MOST_QUEUED: usize = 100_000;
/// Chunks without a place that are tried again in one step.
const UNPLACEABLE_PER_STEP: usize = 128;
/// Pause between the end of a scan and the next one.
const SCAN_PAUSE: Duration = Duration::from_secs(10);
/// The pause if no chunk or server has changed since the last scan began, and nothing is to be copied or moved.
const CALM_SCAN_PAUSE: Duration = Duration::from_secs(120);
/// A primary is reminded of an unfinished fill after this time.
const REMIND: Duration = Duration::from_secs(10);
/// Chunks tried for one shard in one step: the servers they would be copied to may be busy.
const TRIES_PER_SOURCE: usize = 16;
/// The same for all shards together.
const TRIES_PER_STEP: usize = 256;

/// After so many failed fills another server takes the replica instead, if one can.
const MOST_TRIES_TO_FILL: u8 = 3;
const TRY_AGAIN_AFTER: Duration = Duration::from_secs(600);
/// If none can, there is a pause before each further try, at first this long. It doubles up to 32 times.
const FIRST_PAUSE: Duration = Duration::from_secs(15);

/// A replica whose host is away is kept for so long if the others have to share a host meanwhile. Balance waits.
const KEEP: Duration = Duration::from_secs(3600);

/// Removes a replica. A primary leaves in two steps, as if it had failed: first another replica leads, then the copy is
/// deleted.
fn dismiss(view: &ChunkView, cs: CsId) -> Plan {
    let action = if view.primary() == Some(cs) {
        SetAction::Drop { cs: vec![cs], force: false }
    } else {
        SetAction::Remove { cs, force: false }
    };
    Plan::Change(SetChange { chunk: view.chunk, epoch: view.epoch, action })
}

fn has_surplus(view: &ChunkView) -> bool {
    view.in_sync().count() > view.wanted_replicas()
}

#[derive(Debug, PartialEq)]
pub enum Action {
    Propose(SetChange),
    /// Tell the primary at this connection to fill the learners of the set.
    Fill {
        conn: ConnId,
        view: ChunkView,
    },
}

#[derive(Default)]
pub struct Repair {
    /// Erasure coding keeps its jobs there too.
    pub work: WorkTable,
    /// Goes through the chunks without a place when they are to be tried again.
    unplaceable_round: Round,
    /// Chunks with surplus replicas for which a server has refused a write. They don't stay as extent sources.
    out_of_space: BTreeSet<ChunkId>,
    /// Changed servers, and how far their chunks have been read.
    news: VecDeque<(CsId, Round)>,
    /// The chunks with unusual sets that an earlier master has left, and that are not read yet. `None` until the first step.
    inherited: Option<Vec<RoaringTreemap>>,
    /// The last shard that was considered for copies: the next step begins after it.
    last_source: Option<Source>,
    progress: Progress,
    rebalancer: Rebalancer,
    primary_roles: PrimaryRoles,
    primaries_moved: u64,
    priority_chunks: PriorityChunks,
    senders: Senders,
    space: FreeSpace,
    full_targets: FullTargets,
    queue_positions: QueuePositions,
    /// All chunks have been looked at since this mastership began.
    scanned: bool,
    scan_round: Round,
    /// When the next scan begins, if none is under way.
    scan_at: Timestamp,
    /// The world when the last scan began, if nothing has had to be done since.
    calm_at: Option<Version>,
    /// How often in a row the first server failed to fill the second, and when last: that one is unreachable, or full.
    unfilled: BTreeMap<(CsId, CsId), (u8, Timestamp)>,
    /// Chunks with a replica that can be filled once its server is no longer suspected.
    on_suspects: BTreeMap<CsId, BTreeSet<ChunkId>>,
}

enum Plan {
    Nothing,
    /// There is no (better) place. The scan, or a new server, brings the chunk back.
    Unplaceable,
    /// Needs no slot.
    Change(SetChange),
    /// A new learner, for which the source and the target need a slot.
    Copy {
        view: ChunkView,
        source: Source,
        target: CsId,
        urgency: Urgency,
        /// `None` if it takes little space: a stale replica returns, or it is an overlay.
        claim: Option<Claim>,
    },
    Fill(ChunkView),
}

impl Repair {
    /// Queues a chunk to be looked at.
    pub fn look_at(&mut self, chunk: ChunkId, state: &State) {
        match state.chunk(chunk) {
            Some(view) => self.work.look(chunk, self.first_guess(&view, |_| true)),
            None => self.forget(chunk),
        }
    }

    /// A request can't go on with a chunk. If that is for lack of replicas, it is copied before all others.
    pub fn request_waits(&mut self, view: &ChunkView, now: Timestamp) {
        if self.priority_chunks.note(view, now) {
            self.work.look(view.chunk, Urgency::Awaited);
        }
    }

    /// An estimate of the urgency, before it is known what the chunk needs.
    fn first_guess(&self, view: &ChunkView, is_there: impl Fn(&CsId) -> bool) -> Urgency {
        match view.in_sync().filter(is_there).count() as u8 {
            _ if self.priority_chunks.includes(view) => Urgency::Awaited,
            in_sync if usize::from(in_sync) < view.wanted_replicas() => Urgency::Missing { in_sync },
            _ => Urgency::OtherTier,
        }
    }

    /// A server changed: looks at its chunks soon, and queues those that need something.
    pub fn look_at_server(&mut self, cs: CsId, state: &State) {
        let at = self.news.iter().position(|(known, _)| *known == cs).unwrap_or_else(|| {
            self.news.push_back((cs, Round::default()));
            self.news.len() - 1
        });
        self.news[at].1.begin(state.chunks().replica_count(cs) as usize);
    }

    /// Looks at all chunks again, beginning now. Chunks without a place, and those on servers that are to leave, don't
    /// wait for the scan to reach them.
    pub fn scan_anew(&mut self, state: &State) {
        self.scan_round.begin(state.chunks().count() as usize);
        self.unplaceable_round.begin(self.work.unplaceable().len() as usize);
        for (cs, _) in state.cluster().cs_list().filter(|(_, record)| record.draining) {
            self.look_at_server(cs, state);
        }
    }

    /// A primary complains about a learner that it is to fill, though the learner's server is up.
    pub fn could_not_fill(&mut self, primary: CsId, cs: CsId, now: Timestamp) {
        let (times, last) = self.unfilled.entry((primary, cs)).or_insert((0, now));
        (*times, *last) = (times.saturating_add(1), now);
    }

    /// A learner has no space for its copy.
    pub fn lacks_space(&mut self, view: &ChunkView, learner: CsId, now: Timestamp) {
        self.full_targets.note(view, learner, now);
    }

    /// A replica that the set needs has no space for a write that the others hold. No learner is filled until that is undone.
    pub fn member_lacks_space(&mut self, chunk: ChunkId, epoch: Epoch, now: Timestamp) {
        if self.work.fill(chunk).is_some_and(|fill| fill.epoch == epoch) {
            self.work.note_lack_of_space(chunk, now);
        }
    }

    /// If the primary has failed too often in a row to fill this replica: how often, and how long ago the last time.
    fn failures(&self, view: &ChunkView, cs: CsId, now: Timestamp) -> Option<(u8, Duration)> {
        let (times, last) = self.unfilled.get(&(view.primary()?, cs))?;
        (*times >= MOST_TRIES_TO_FILL).then(|| (*times, now.since(*last)))
    }

    /// A server is no longer suspected.
    pub fn suspicion_ended(&mut self, cs: CsId, state: &State) {
        for chunk in self.on_suspects.remove(&cs).unwrap_or_default() {
            self.look_at(chunk, state);
        }
    }

    /// A server has left the cluster.
    pub fn forget_server(&mut self, cs: CsId) {
        self.unfilled.retain(|(primary, other), _| *primary != cs && *other != cs);
        self.on_suspects.remove(&cs);
    }

    /// A primary that can't read some blocks was told whether it may go on without them.
    pub fn may_give_up(&mut self, chunk: ChunkId, epoch: Epoch, may: bool, state: &State) {
        if self.work.fill(chunk).is_some_and(|fill| fill.epoch == epoch) {
            self.work.set_held_up(chunk, !may);
            if !may {
                self.look_at(chunk, state);
            }
        }
    }

    /// Whether a replica that the primary has failed to fill is left alone for now: the chunk's requests wait during
    /// each try.
    fn pauses(&self, view: &ChunkView, cs: CsId, now: Timestamp) -> bool {
        let pause = |times: u8| FIRST_PAUSE * (1u32 << (times - MOST_TRIES_TO_FILL).min(5));
        self.failures(view, cs, now).is_some_and(|(times, ago)| ago < pause(times))
    }

    /// The replica that a chunk which is held up waits for ([`queries::may_give_up`]), if it is up. It has to become the
    /// learner even if it is slow or leaving, as its catch-up may not need the damaged blocks.
    fn awaited(&self, view: &ChunkView, world: &World<'_>) -> Option<CsId> {
        let is_up = |cs: CsId| world.fitness(cs).serves_repair();
        if !self.work.is_held_up(view.chunk) || view.in_sync().count() > 1 || !is_up(view.primary()?) {
            return None;
        }
        let is_ready = |cs| {
            is_up(cs)
                && world.is_reachable(view, cs)
                && !world.is_excused(view, cs)
                && !self.pauses(view, cs, world.now)
        };
        let ready = view.ahead_of_learners().filter(|(cs, _)| is_ready(*cs));
        ready.max_by_key(|(_, until)| *until).map(|(cs, _)| cs)
    }

    fn forget(&mut self, chunk: ChunkId) {
        self.work.forget(chunk);
        self.rebalancer.forget(chunk);
        self.queue_positions.forget(chunk);
    }

    /// A file has got a chunk, which may be a fork.
    pub fn forked(&mut self, chunk: ChunkId, state: &State, now: Timestamp) {
        self.rebalancer.forked(chunk, world::max_forks(state), state, now);
    }

    /// A server has no space for a write to this chunk. Returns whether moves will change that.
    pub fn make_room(
        &mut self,
        view: &ChunkView,
        world: &World<'_>,
        random: &mut dyn FnMut() -> u64,
    ) -> bool {
        if has_surplus(view) && !self.is_move(view.chunk) {
            self.out_of_space.insert(view.chunk);
            self.look_at(view.chunk, world.state);
            return true;
        }
        self.rebalancer.make_room(view, world, random)
    }

    /// Whether a server that is short of space gets some by dropping duplicates.
    pub fn frees(&self, cs: CsId) -> bool {
        self.space.frees(cs)
    }

    pub fn copies_to(&self, cs: CsId) -> usize {
        self.work.copies_to(cs)
    }

    /// Replicated chunks that are known to be on other servers than those of a copyset.
    pub fn outside_copysets(&self) -> u64 {
        self.rebalancer.outside_copysets()
    }

    pub fn primary_roles(&mut self) -> &mut PrimaryRoles {
        &mut self.primary_roles
    }

    /// How many leads have followed a writer under this master.
    pub fn primaries_moved(&self) -> u64 {
        self.primaries_moved
    }

    fn is_move(&self, chunk: ChunkId) -> bool {
        self.rebalancer.moves().priority(chunk).is_some()
    }

    /// Returns who needs the new map of a chunk, if the change in flight has made the primary role follow its writer.
    pub fn follows_writer(&mut self, chunk: ChunkId, outcome: SetOutcome) -> Option<(ClientId, FileId)> {
        let (Some(Reason::Writer(client, file)), SetOutcome::Changed) = (self.work.proposal(chunk), outcome)
        else {
            return None;
        };
        self.primaries_moved += 1;
        Some((client, file))
    }

    /// A change proposed from here was applied or refused.
    pub fn change_done(&mut self, chunk: ChunkId, state: &State) {
        self.work.end_proposal(chunk);
        self.look_at(chunk, state);
    }

    /// Changes proposed from here will not be applied.
    pub fn changes_lost(&mut self, state: &State) {
        let lost: Vec<ChunkId> = self.work.proposals().map(|(chunk, ..)| chunk).collect();
        lost.into_iter().for_each(|chunk| self.change_done(chunk, state));
    }

    /// How far the repair of a chunk is.
    pub fn stage(&self, chunk: ChunkId) -> Stage {
        self.work.stage(chunk)
    }

    /// Chunks that wait for a copy or are being copied, without those that only move for balance.
    pub fn repairing(&self) -> usize {
        self.work.queue().waiting() + self.being_copied().count()
    }

    pub fn is_mending(&self) -> bool {
        self.being_copied().next().is_some()
    }

    /// Many a copy ends before the next step, so those that are about to begin count too.
    fn being_copied(&self) -> impl Iterator<Item = ChunkId> {
        let begin = self.work.proposals().filter_map(|(chunk, _, slots)| slots.map(|_| chunk));
        self.work.fills().map(|(chunk, _)| chunk).chain(begin).filter(|chunk| !self.is_move(*chunk))
    }

    /// Whether nothing is known that still has to be looked at or decided.
    pub fn has_settled(&self) -> bool {
        let is_all_read = self.news.is_empty() && self.work.queue().is_empty();
        is_all_read && self.work.proposals().all(|(chunk, ..)| self.is_move(chunk))
    }

    fn is_idle(&self) -> bool {
        self.work.is_idle()
    }

    /// Replicas on a server for which there is no other place.
    pub fn without_place(&self, cs: CsId, state: &State) -> u64 {
        state.chunks().count_on(cs, self.work.unplaceable())
    }

    /// What to do now.
    pub fn step(
        &mut self,
        world: &World<'_>,
        scheduler: &mut Scheduler,
        budget: &mut ScanBudget,
        random: &mut dyn FnMut() -> u64,
    ) -> Vec<Action> {
        if !self.is_idle() || !self.news.is_empty() || !self.work.unplaceable().is_empty() {
            self.calm_at = None;
        }
        world.pool.visits().take_weight(); // Those of others, since the last step.
        self.priority_chunks.expire(world.now);
        self.work.release_reported(world.now);
        for cs in self.full_targets.take_relieved(world.servers, world.now) {
            self.look_at_server(cs, world.state);
        }
        budget.spend(|budget| {
            self.read_pending_changes(world, budget);
            self.read_inherited(world, budget);
        });
        budget.spend(|budget| self.scan(world, budget));
        self.try_unplaceable(world);
        self.review_fills(world);
        self.out_of_space.retain(|chunk| world.state.chunk(*chunk).is_some_and(|view| has_surplus(&view)));
        let mut actions = Vec::new();
        let mut checks = CHECKS_PER_STEP;
        while checks > 0
            && let Some(chunk) = self.work.next_check()
        {
            checks = checks.saturating_sub(world.looks_for(chunk));
            if !self.work.admits(chunk, Reason::Repair) {
                continue; // looked at again when the change is done
            }
            self.rebalancer.review(chunk, world);
            let plan = self.plan(chunk, world, random);
            actions.extend(self.begin(chunk, plan, world));
        }
        for change in self.space.step(world, &self.work) {
            self.work.propose(change, Reason::Duplicate, None);
        }
        self.occupy(scheduler, world.now);
        self.hand_out_slots(world, scheduler, random);
        self.senders.step(&mut self.work, &|cs| has_failed(&self.unfilled, cs, world.now), world);
        self.rebalance(world, scheduler, random);
        self.move_primaries(world);
        self.progress.set_busy(!self.is_idle(), world.now);
        actions.extend(self.work.take_unsent().into_iter().map(Action::Propose));
        actions
    }

    /// Adds a learner, whose slots the scheduler has counted.
    fn propose_copy(&mut self, view: &ChunkView, slots: Slots, reason: Reason, world: &World<'_>) {
        let action = SetAction::AddLearner { cs: slots.target };
        self.work.propose(SetChange { chunk: view.chunk, epoch: view.epoch, action }, reason, Some(slots));
        self.reserve(view, slots.target, reason, world);
    }

    fn reserve(&mut self, view: &ChunkView, target: CsId, reason: Reason, world: &World<'_>) {
        let bytes =
            view.primary().map_or(0, |primary| space::copy_bytes(view.chunk, primary, Some(target), world));
        self.work.reserve(view.chunk, target, bytes, reason);
    }

    fn rebalance(&mut self, world: &World<'_>, scheduler: &mut Scheduler, random: &mut dyn FnMut() -> u64) {
        let is_calm = self.scanned
            && self.repairing() == 0
            && self.has_settled()
            && !scheduler.is_repairing()
            && !world.registry.links.is_any_broken();
        let mut launcher = Launcher { world, scheduler, work: &self.work, orders: Orders::default() };
        self.rebalancer.step(&mut launcher, is_calm, random);
        let Orders { copies, yields, skipped } = launcher.orders;
        let view_of = |chunk| world.state.chunk(chunk).expect("the rebalancer has just seen it");
        for (chunk, target) in copies {
            let view = view_of(chunk);
            if self.full_targets.has_refused(chunk, target) {
                self.look_at(chunk, world.state); // That ends the move.
                continue;
            }
            if view.replicas.len() >= MAX_REPLICAS {
                self.work
                    .set_exchange(chunk, self.rebalancer.moves().leaver(chunk).map(|from| (from, target)));
                self.look_at(chunk, world.state);
                continue;
            }
            let slots = source_of(&view, world.registry).zip(self.rebalancer.moves().priority(chunk));
            let (source, priority) = slots.expect("the move has taken its slots");
            self.propose_copy(&view, Slots { source, target, priority }, Reason::Move(priority), world);
        }
        for (chunk, next) in yields {
            let view = view_of(chunk);
            if let Some(cs) = view.primary().filter(|_| self.work.admits(chunk, Reason::Spread)) {
                // Only a yield is told to the servers at once, and it can name no replica.
                let is_next = view.in_sync().nth(1) == Some(next);
                let action = if is_next { SetAction::Yield { cs } } else { SetAction::Lead { cs: next } };
                self.work.propose(SetChange { chunk, epoch: view.epoch, action }, Reason::Spread, None);
            }
        }
        for neighbour in skipped.into_iter().flat_map(|chunk| families::neighbours(chunk, world.state)) {
            self.look_at(neighbour, world.state);
        }
    }

    fn move_primaries(&mut self, world: &World<'_>) {
        let moves = self.rebalancer.moves();
        let consent = |view: &ChunkView, primary: CsId| {
            // The new primary would drop a replica that it can't reach.
            let is_cut_off = |cs| {
                self.unfilled
                    .get(&(primary, cs))
                    .is_some_and(|(_, at)| world.now.since(*at) < TRY_AGAIN_AFTER)
            };
            !moves.has_turn(view.chunk) && !view.in_sync().any(is_cut_off) && world.reaches_all(primary, view)
        };
        self.primary_roles.step(&mut self.work, world, &consent);
    }

    /// Tells the scheduler of the copies that run or are about to.
    fn occupy(&self, scheduler: &mut Scheduler, now: Timestamp) {
        for (_, fill) in self.work.fills().filter(|(_, fill)| !fill.stands_still(now)) {
            scheduler.take(fill.priority, Some(fill.source), &fill.learners);
        }
        for slots in self.work.proposals().filter_map(|(.., slots)| slots) {
            scheduler.take(slots.priority, Some(slots.source), &[slots.target]);
        }
    }

    fn busy_families(&self, world: &World<'_>) -> Busy {
        let mut busy = Busy::default();
        for (chunk, fill) in self.work.fills() {
            if !fill.stands_still(world.now) && world.now.since(fill.began) < families::MAX_COPY {
                busy.add(chunk, fill.priority, world.state);
            }
        }
        for (chunk, _, slots) in self.work.proposals() {
            slots.inspect(|slots| busy.add(chunk, slots.priority, world.state));
        }
        busy
    }

    /// What a chunk with surplus replicas does next. One that stays as an extent source is looked at again when its related
    /// clone has been copied. `move_on` plans its own next copy.
    fn plan_surplus(&self, view: &ChunkView, world: &World<'_>, move_on: impl FnOnce() -> Plan) -> Plan {
        let wished = self.rebalancer.moves().leaver(view.chunk);
        let Some(spare) = world.spare_replica(view, wished) else { return Plan::Nothing };
        if self.out_of_space.contains(&view.chunk) || !self.is_extent_source_on(spare, view, world) {
            return dismiss(view, spare);
        }
        if self.is_move(view.chunk) {
            return Plan::Nothing;
        }
        let staying = world.without_surplus(view);
        let is_replaced = |cs: &CsId| world.is_leaving(*cs) && staying.iter().all(|server| server.cs != *cs);
        let drained =
            view.in_sync().filter(is_replaced).find(|cs| !self.is_extent_source_on(*cs, view, world));
        drained.map_or_else(move_on, |cs| dismiss(view, cs))
    }

    /// Whether a server is yet to copy a related clone with the help of its replica of this chunk.
    fn is_extent_source_on(&self, leaver: CsId, extent_source: &ChunkView, world: &World<'_>) -> bool {
        // A removal waits neither for the rebalancer nor for a change of tier.
        let is_drained = world.is_leaving(leaver);
        let needs_copy = |view: &ChunkView| {
            let reason =
                world.reason_to_move(view).filter(|_| !self.work.unplaceable().contains(view.chunk.0));
            reason.is_some_and(|reason| !is_drained || reason != Urgency::OtherTier)
        };
        let moves = self.rebalancer.moves();
        let will_move = |view: &ChunkView| {
            let is_copied = self.work.is_copied(view.chunk);
            match moves.has_turn(view.chunk) {
                true => !is_drained && (is_copied || moves.is_next(view.chunk)),
                false => is_copied || needs_copy(view),
            }
        };
        let extent_sharers = match self.is_move(extent_source.chunk) {
            // A batch moves in its family's order, and a write may wait for the space that it frees.
            true => families::neighbours(extent_source.chunk, world.state).collect(),
            false => queries::extent_sharers(world.state, extent_source, leaver, needs_copy(extent_source)),
        };
        let mut extent_sharers = extent_sharers.into_iter().filter_map(|chunk| world.state.chunk(chunk));
        extent_sharers.any(|view| view.primary() == Some(leaver) && will_move(&view))
    }

    /// Begins what needs no slot; a copy waits for one.
    fn begin(&mut self, chunk: ChunkId, plan: Plan, world: &World<'_>) -> Option<Action> {
        if !matches!(plan, Plan::Fill(_)) {
            self.end_fill(chunk, world.state, world.now);
        }
        if !matches!(plan, Plan::Change(_) | Plan::Copy { .. }) {
            self.work.set_exchange(chunk, None);
        }
        self.work.set_unplaceable(chunk, matches!(plan, Plan::Unplaceable));
        match plan {
            Plan::Nothing => {
                let view = world.state.chunk(chunk)?;
                for cs in world.suspects_in_the_way(&view) {
                    self.on_suspects.entry(cs).or_default().insert(chunk);
                }
                None
            }
            Plan::Unplaceable => {
                self.space.note_unplaceable(&world.state.chunk(chunk)?, world);
                None
            }
            Plan::Change(change) => {
                self.work.propose(change, Reason::Repair, None);
                None
            }
            Plan::Copy { source, urgency, .. } => {
                self.work.wait(chunk, source, urgency);
                None
            }
            Plan::Fill(view) => self.tell(view, world),
        }
    }

    /// A chunk has no learner any more, or needs something else: its slots are free.
    fn end_fill(&mut self, chunk: ChunkId, state: &State, now: Timestamp) {
        let Some(fill) = self.work.end_fill(chunk) else { return };
        for related_clone in
            families::neighbours(chunk, state).chain(queries::kept_extent_sources(state, chunk))
        {
            self.look_at(related_clone, state);
        }
        let joined = |cs: &CsId| state.chunk(chunk).is_some_and(|v| v.role_of(*cs) == Some(Role::InSync));
        for cs in fill.learners.iter().filter(|cs| joined(cs)) {
            let from = fill.source.0;
            let piece = if fill.catches_up { Piece::Changes { from } } else { Piece::Replica { from } };
            self.progress.copied(Copied { piece, to: *cs, began: fill.began, ended: now });
            self.work.set_held_up(chunk, false);
            self.unfilled.remove(&(fill.source.0, *cs));
        }
    }

    /// Starts copies within the limits, the most urgent of each source first. The sources take turns.
    fn hand_out_slots(
        &mut self,
        world: &World<'_>,
        scheduler: &mut Scheduler,
        random: &mut dyn FnMut() -> u64,
    ) {
        let mut busy = self.busy_families(world);
        let mut tries = TRIES_PER_STEP;
        for source in self.work.queue().sources_after(self.last_source) {
            if tries == 0 {
                break;
            }
            self.last_source = Some(source);
            // The search for a branch that can go may read a thousand related clones, so it fails only once for each family.
            let mut searched = BTreeSet::new();
            for (urgency, next) in self.work.queue().next_waiting(source, TRIES_PER_SOURCE.min(tries)) {
                let priority = urgency.priority();
                if tries == 0 || !scheduler.may_send(source, priority) {
                    break; // and none that is less urgent
                }
                tries = tries.saturating_sub(world.looks_for(next));
                let waits = (source, urgency);
                let ahead = busy.ahead_of(next, source.0, priority, world.state);
                let turn = match ahead.first() {
                    _ if self.work.waits_for(next).is_none() => None,
                    None => self.queue_positions.take(next, waits, &self.work, world.state),
                    Some(_) if !searched.insert(world.state.chunks().families().of(next)) => None,
                    Some(_) => families::next_branch(next, waits, &ahead, &self.work, world.state),
                };
                let Some(chunk) = turn else {
                    self.work.queue_mut().pass_over(source, next);
                    continue;
                };
                match self.plan(chunk, world, random) {
                    Plan::Copy { view, source: from, target, urgency: now, claim }
                        if (from, now) == (source, urgency) =>
                    {
                        let has_failed = &|cs| has_failed(&self.unfilled, cs, world.now);
                        if matches!(urgency, Urgency::Missing { .. })
                            && let Some(to) = senders::in_room_of(target, chunk, has_failed, world)
                        {
                            match self.senders.send_over(&view, to, &mut self.work) {
                                true => self.queue_positions.forget(chunk),
                                false => self.work.queue_mut().pass_over(source, next),
                            }
                            continue;
                        }
                        let bytes = || space::copy_bytes(chunk, source.0, Some(target), world);
                        let has_room = |claim| self.work.leaves_room(&world.servers[&target], claim, bytes);
                        let is_ahead = |related_clone: &ChunkId| ahead.contains(related_clone);
                        if scheduler.may_receive(target, priority)
                            && claim.is_none_or(has_room)
                            && (ahead.is_empty()
                                || families::may_go_beside(chunk, target, &is_ahead, world.state))
                        {
                            searched.remove(&world.state.chunks().families().of(chunk));
                            scheduler.take(priority, Some(source), &[target]);
                            busy.add(chunk, priority, world.state);
                            self.queue_positions.forget(chunk);
                            self.propose_copy(
                                &view,
                                Slots { source, target, priority },
                                Reason::Repair,
                                world,
                            );
                        } else {
                            self.work.queue_mut().pass_over(source, next);
                        }
                    }
                    _ => self.look_at(chunk, world.state), // it has changed
                }
            }
        }
    }

    /// Reads the next chunks and queues those that need something.
    fn scan(&mut self, world: &World<'_>, budget: &mut usize) {
        if self.scan_round.is_over() {
            let is_calm = self.calm_at == Some(world.version());
            let pause = if is_calm { CALM_SCAN_PAUSE - SCAN_PAUSE } else { Duration::ZERO };
            if world.now < self.scan_at.after(pause) {
                return;
            }
            self.calm_at = Some(world.version());
            self.scan_round.begin(world.state.chunks().count() as usize);
        }
        let mut round = std::mem::take(&mut self.scan_round);
        let behind = |after| world.state.chunks().ids_after(after);
        round.visit(budget, behind, |chunk| {
            let Some(view) = world.state.chunk(chunk) else { return 1 };
            self.rebalancer.note(&view, world);
            let is_known = self.work.is_undecided(chunk)
                || matches!(self.stage(chunk), Stage::Waiting | Stage::WithoutPlace);
            if is_known || self.look_if_wanting(Some(view), world) {
                self.calm_at = None;
            }
            world.weight_of(chunk)
        });
        self.scan_round = round;
        if self.scan_round.is_over() {
            self.scan_at = world.now.after(SCAN_PAUSE);
            self.scanned = true;
            self.space.retain(self.work.unplaceable());
            self.unplaceable_round.begin(self.work.unplaceable().len() as usize);
        }
    }

    /// Reads the next chunks of changed servers, of those that are away first, and queues the ones that need something.
    fn read_pending_changes(&mut self, world: &World<'_>, budget: &mut usize) {
        while *budget > 0 {
            let is_away = |(cs, _): &(CsId, Round)| !world.fitness(*cs).serves_repair();
            let next = self.news.iter().position(is_away).unwrap_or(0);
            let Some((cs, mut round)) = self.news.remove(next) else { return };
            let behind = |after| world.state.chunks().on_server(cs, after);
            round.visit(budget, behind, |chunk| {
                self.look_if_wanting(world.state.chunk(chunk), world);
                world.weight_of(chunk)
            });
            if !round.is_over() {
                self.news.push_back((cs, round));
            }
        }
    }

    /// Queues the next chunks that were left unfinished before this mastership. The scan may take hours to reach them.
    fn read_inherited(&mut self, world: &World<'_>, budget: &mut usize) {
        let chunks = world.state.chunks();
        let mut inherited = self.inherited.take().unwrap_or_else(|| chunks.unusual_sets().cloned().collect());
        for unread in &mut inherited {
            while *budget > 0
                && let Some(chunk) = unread.min().map(ChunkId)
            {
                unread.remove(chunk.0);
                self.look_if_wanting(world.state.chunk(chunk).filter(|_| !self.work.is_queued(chunk)), world);
                *budget = budget.saturating_sub(world.weight_of(chunk));
            }
        }
        self.inherited = Some(inherited);
    }

    /// Retries chunks without a place: there may be one now, or none is needed any more.
    fn try_unplaceable(&mut self, world: &World<'_>) {
        let mut checks = UNPLACEABLE_PER_STEP;
        while checks > 0
            && let Some(chunk) =
                self.unplaceable_round.go_on(1, |after| chunks_behind(self.work.unplaceable(), after)).pop()
        {
            match world.state.chunk(chunk) {
                Some(view) => self.look(&view, world),
                None => self.forget(chunk),
            }
            checks = checks.saturating_sub(world.looks_for(chunk));
        }
    }

    /// Returns whether the chunk needs something.
    fn look_if_wanting(&mut self, view: Option<ChunkView>, world: &World<'_>) -> bool {
        view.filter(|view| world.wants(view)).map(|view| self.look(&view, world)).is_some()
    }

    /// Queues a chunk, the earlier the fewer of its replicas are up. One that can wait is left to a later scan while very
    /// many are queued that are as urgent.
    fn look(&mut self, view: &ChunkView, world: &World<'_>) {
        let is_up = |cs: &CsId| world.fitness(*cs).serves_repair();
        let urgency = match self.first_guess(view, is_up) {
            Urgency::OtherTier => world.reason_to_move(view).unwrap_or(Urgency::OtherTier),
            missing => missing,
        };
        let stays = |(cs, role): &(CsId, Role)| *role == Role::InSync && is_up(cs) && !world.is_leaving(*cs);
        let can_wait = view.replicas.iter().all(stays)
            && !view.lacks_minimum()
            && world.slow_member(view).is_none()
            && world.evacuation(view).is_none();
        if !can_wait || self.work.queue().ahead_of(urgency) < MOST_QUEUED {
            self.work.look(view.chunk, urgency);
        }
    }

    /// Looks again at fills whose primary has another connection or needs a reminder.
    fn review_fills(&mut self, world: &World<'_>) {
        let stale = |(chunk, fill): (ChunkId, &Fill)| {
            let conn = world.registry.conn_for(fill.source.0, chunk);
            (conn != Some(fill.conn) || world.now.since(fill.told_at) >= REMIND).then_some(chunk)
        };
        let again: Vec<ChunkId> = self.work.fills().filter_map(stale).collect();
        for chunk in again {
            if !self.work.is_queued(chunk) {
                self.look_at(chunk, world.state);
            }
        }
    }

    fn plan(&self, chunk: ChunkId, world: &World<'_>, random: &mut dyn FnMut() -> u64) -> Plan {
        let Some(view) = world.state.chunk(chunk) else { return Plan::Nothing };
        let is_awaited = self.priority_chunks.includes(&view);
        let mut plan = self.next_step(view, world, random);
        if is_awaited && let Plan::Copy { urgency, .. } = &mut plan {
            *urgency = Urgency::Awaited;
        }
        plan
    }

    fn next_step(&self, view: ChunkView, world: &World<'_>, random: &mut dyn FnMut() -> u64) -> Plan {
        let chunk = view.chunk;
        let change = |action| Plan::Change(SetChange { chunk, epoch: view.epoch, action });
        if world.at_present().awaits_domain_in_vain(&view) {
            return change(SetAction::AcceptDomains);
        }
        let mut lost = lost_learners(&view, world);
        if self.is_move(chunk) && view.in_sync().count() >= usize::from(view.policy.normal) {
            // The removal of its server would wait for the copy, and then for another one.
            lost.extend(view.with_role(Role::Learner).filter(|cs| world.is_leaving(*cs)));
        }
        if !lost.is_empty() {
            return change(SetAction::Drop { cs: lost, force: false });
        }
        if let Some(action) = world.evacuation(&view) {
            return change(action);
        }
        if let Some(cs) = self.awaited(&view, world) {
            let learner = view.with_role(Role::Learner).next();
            return match learner {
                Some(learner) => change(SetAction::Drop { cs: vec![learner], force: true }),
                None => copy_to(cs, &view, missing(&view), world),
            };
        }
        let failures = |cs| self.failures(&view, cs, world.now);
        let is_full = |cs| self.full_targets.has_refused(chunk, cs);
        let is_unfillable = |cs| {
            failures(cs).is_some_and(|(_, ago)| ago < TRY_AGAIN_AFTER)
                || !world.is_reachable(&view, cs)
                || is_full(cs)
        };
        if let Some(action) =
            world.needless_learner(&view, is_unfillable).or_else(|| world.slow_member(&view))
        {
            return change(action);
        }
        if let Some(plan) = self.work.exchange(chunk).and_then(|servers| exchange(&view, servers, world)) {
            return plan;
        }
        // One that stays as an extent source must not make the set look complete.
        let may_stay = |cs: &CsId| {
            view.role_of(*cs) == Some(Role::InSync)
                && view.in_sync().count() < view.wanted_replicas()
                && self.is_extent_source_on(*cs, &view, world)
        };
        if let Some(cs) = incomplete::replaced(&view, world).filter(|cs| !may_stay(cs)) {
            return incomplete::remove(&view, cs);
        }
        // A stale replica that can't be filled now must not hold up another one that can.
        let is_stale = |cs: CsId| view.role_of(cs) == Some(Role::Stale);
        let is_ready = |cs: CsId| world.can_be_filled(&view, cs, is_unfillable);
        let one_is_ready = view.with_role(Role::Stale).any(is_ready);
        let live = |cs| match world.fitness(cs).for_repair() {
            _ if is_stale(cs) && is_full(cs) => Liveness::Offline,
            Liveness::Active if one_is_ready && is_stale(cs) && !is_ready(cs) => Liveness::Inactive,
            live => live,
        };
        match world.step(&view, &live) {
            None => move_closer(&view, world, is_unfillable, random),
            Some(RepairStep::Filling) => Plan::Fill(view),
            Some(RepairStep::Surplus) => {
                self.plan_surplus(&view, world, || move_closer(&view, world, is_unfillable, random))
            }
            Some(RepairStep::Change(SetChange { action: SetAction::AddLearner { cs }, .. })) => {
                let is_needed = world.state.chunks().history().missed_nothing(chunk, cs);
                let is_slow = world.fitness(cs).is_excluded() && !world.is_leaving(cs);
                let writes_wait = view.lacks_minimum();
                if is_slow && !is_needed && !writes_wait {
                    return Plan::Nothing; // Looked at again when its exclusion ends.
                }
                // On a server that is to leave, or crashes again and again, it would only have to leave again.
                let better_elsewhere = world.is_leaving(cs) || !is_ready(cs);
                let elsewhere = (better_elsewhere && world.may_add_replica(&view) && !is_needed)
                    .then(|| new_place(&view, world, random))
                    .flatten();
                if elsewhere.is_none() && !is_needed && !writes_wait && self.pauses(&view, cs, world.now) {
                    return Plan::Nothing; // The scan brings it back.
                }
                copy_to(elsewhere.unwrap_or(cs), &view, missing(&view), world)
            }
            Some(RepairStep::Change(SetChange { action: SetAction::Remove { cs, .. }, .. }))
                if !is_unfillable(cs) && world.should_return(&view, cs) =>
            {
                if is_ready(cs) {
                    copy_to(cs, &view, Urgency::Shared, world)
                } else {
                    move_closer(&view, world, is_unfillable, random)
                }
            }
            Some(RepairStep::Change(c)) => Plan::Change(c),
            Some(RepairStep::Place) if families::awaits_servers(&view, world) => {
                move_closer(&view, world, is_unfillable, random)
            }
            Some(RepairStep::Place) => match new_place(&view, world, random) {
                Some(cs) => copy_to(cs, &view, missing(&view), world),
                None => match incomplete::better_place(&view, world, &is_unfillable, random) {
                    Some((cs, urgency)) => copy_to(cs, &view, urgency, world),
                    None => Plan::Unplaceable,
                },
            },
        }
    }

    /// Tells the primary to fill the learners, unless it knows already.
    fn tell(&mut self, view: ChunkView, world: &World<'_>) -> Option<Action> {
        let chunk = view.chunk;
        let source = source_of(&view, world.registry)?;
        let conn = world.registry.conn_for(source.0, chunk)?;
        let knows = |f: &Fill| {
            f.conn == conn
                && f.epoch == view.epoch
                && world.now.since(f.told_at) < REMIND
                && f.source == source
        };
        if self.work.fill(chunk).is_some_and(knows) {
            return None;
        }
        self.told(&view, world.state, world.registry, conn, world.now);
        // An earlier master may have begun the copy.
        view.with_role(Role::Learner).for_each(|cs| self.reserve(&view, cs, Reason::Repair, world));
        Some(Action::Fill { conn, view })
    }

    /// The primary was told the set of a chunk: if there are learners, it fills them.
    pub fn told(
        &mut self,
        view: &ChunkView,
        state: &State,
        registry: &CsRegistry,
        conn: ConnId,
        now: Timestamp,
    ) {
        let learners: Vec<CsId> = view.with_role(Role::Learner).collect();
        if learners.is_empty() {
            // Others need its slots, perhaps long before it is looked at.
            self.end_fill(view.chunk, state, now);
        } else if let Some(source) = source_of(view, registry) {
            let (chunk, epoch) = (view.chunk, view.epoch);
            let is_held_up = self.work.fill(chunk).is_some_and(|f| f.epoch == epoch && f.is_held_up);
            let began = self.work.fill(chunk).map_or(now, |fill| fill.began);
            let catches_up = view.in_sync_until.iter().any(|(cs, _)| learners.contains(cs));
            let is_drained = |cs: CsId| state.cluster().cs(cs).is_some_and(|record| record.draining);
            let priority = match self.rebalancer.moves().priority(chunk) {
                _ if self.priority_chunks.includes(view) => Priority::Awaited,
                _ if view.in_sync().count() < view.wanted_replicas() => Priority::Repair,
                Some(priority) if !view.in_sync().any(is_drained) => priority,
                _ if queries::gains_spread(state.cluster(), view, &learners) => Priority::Repair,
                _ => Priority::Drain,
            };
            self.work.begin_fill(
                chunk,
                Fill {
                    source,
                    learners,
                    priority,
                    epoch,
                    conn,
                    began,
                    told_at: now,
                    is_held_up,
                    lacked_space_at: None,
                    catches_up,
                },
            );
        }
    }
}

/// Whether a server has recently failed to fill another one.
fn has_failed(unfilled: &BTreeMap<(CsId, CsId), (u8, Timestamp)>, cs: CsId, now: Timestamp) -> bool {
    let mut failures = unfilled.range((cs, CsId(0))..).take_while(|((by, _), _)| *by == cs);
    failures.any(|(_, (_, at))| now.since(*at) < TRY_AGAIN_AFTER)
}

/// The shard that leads the chunk.
fn source_of(view: &ChunkView, registry: &CsRegistry) -> Option<Source> {
    let primary = view.primary()?;
    Some((primary, registry.shard_for(primary, view.chunk)?))
}

fn missing(view: &ChunkView) -> Urgency {
    Urgency::Missing { in_sync: view.in_sync().count() as u8 }
}

/// The next change that frees a chunk from servers in maintenance. Their replicas become stale at once if the minimum
/// remains: no request then waits for a host that is switched off, and the others record what is written meanwhile, for a
/// catch-up. Otherwise they only give up the primary role.
pub fn evacuation(view: &ChunkView, servers: Servers<'_>, is_up: &dyn Fn(CsId) -> bool) -> Option<SetAction> {
    let is_leaving = |cs: &CsId| servers.state.cluster().in_maintenance(*cs);
    let leaving: Vec<CsId> = view.in_sync().chain(view.with_role(Role::Learner)).filter(is_leaving).collect();
    if leaving.is_empty() {
        return None;
    }
    let others: Vec<CsId> = view.in_sync().filter(|cs| !is_leaving(cs) && is_up(*cs)).collect();
    if servers.keep_minimum(view, &others) {
        return Some(SetAction::Drop { cs: leaving, force: false });
    }
    let primary =
        view.primary().filter(|cs| is_leaving(cs) && !others.is_empty() && view.in_sync().all(is_up))?;
    Some(SetAction::Yield { cs: primary })
}

/// Learners whose server went away. A complaint is not enough: it ends the copies of the primary that complained.
fn lost_learners(view: &ChunkView, world: &World<'_>) -> Vec<CsId> {
    view.with_role(Role::Learner).filter(|cs| !world.fitness(*cs).serves()).collect()
}

#[cfg(test)]
pub mod tests;
