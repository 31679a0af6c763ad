//! Keeps the fragments of all bases complete and where their policy wants them: rebuilds lost and damaged ones, moves
//! those of servers that leave, are full or are no copyset,
//! and has each verified once in a period of the scrub.
//!
//! Invariants:
//! - bases come in the order of their priorities, and those that can spare the fewest fragments first;
//! - a fragment moves for any other reason only while nothing of its base can be rebuilt, and one at a time.

use super::balance::Balance;
use super::base_scan::BaseScan;
use super::jobs::{Jobs, Task};
use super::{World, placed, room};
use crate::master::chunks::placement::{self, BasePolicy, Claim, CsView, Deviation, Missing};
use crate::master::chunks::risk::{self, Risk};
use crate::master::chunks::scan_budget::ScanBudget;
use crate::master::chunks::scheduler::{Priority, Scheduler};
use crate::master::chunks::sizes::fragment_bytes;
use crate::master::cluster::copy_rates::{Copied, Piece};
use crate::master::servers::Servers;
use crate::server::Context;
use crate::state::{
    BaseRecord, CodingOp, Fragment, FragmentStep, Liveness, NO_SERVER, State, config, queries,
};
use shards::{Timestamp, plural};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::coding::{CodingCommand, JobEnd};
use wire::mds_api::Severity;
use wire::{ChunkId, CsId};

const CHECKS_PER_TICK: usize = 128;
/// Of each urgency. The scan meets the others again.
const MAX_TODO: usize = 10_000;
/// A move is given up after so many failures in a row, so that another server is tried.
const MAX_TRIES: u32 = 2;
/// A base follows the widest failure domain, and there the lowest `per-domain`, among so many of its chunks.
pub(super) const MAX_USERS: usize = 32;

pub struct RebuildTask {
    on: CsId,
    priority: Priority,
    /// Since when the fragment is being made on a new server. `None` if it is verified or repaired where it is.
    moves_since: Option<Timestamp>,
}

impl RebuildTask {
    pub fn priority(&self) -> Priority {
        self.priority
    }

    pub fn moves(&self) -> bool {
        self.moves_since.is_some()
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Outlook {
    Done,
    Again,
}

/// One base, while it is looked at.
struct Subject<'a> {
    id: ChunkId,
    record: &'a BaseRecord,
    policy: BasePolicy,
    /// How many more fragments it can lose.
    spare: i32,
}

impl<'a> Subject<'a> {
    /// `None` unless the base is complete.
    fn of(id: ChunkId, world: &World<'a>) -> Option<Subject<'a>> {
        let servers = world.servers;
        let state = servers.state;
        let record = state.chunks().coded().base(id).filter(|record| record.sealed.is_some())?;
        let users =
            state.chunks().coded().users_of(id).take(MAX_USERS).filter_map(|chunk| state.chunk(chunk));
        let policy = users
            .map(|view| view.policy)
            .min_by_key(|policy| (std::cmp::Reverse(policy.domain), policy.most_per_domain()))?;
        let parity_tier = queries::parity_tier_of_base(state, id);
        Some(Subject {
            id,
            record,
            policy: BasePolicy::new(&policy, record.encoding(), parity_tier, &world.pool.tiers()),
            spare: record.spare(|f| servers.fitness(f.cs).serves() && !f.is_damaged),
        })
    }

    fn is_whole(&self) -> bool {
        self.spare == i32::from(self.record.parity)
    }

    fn priority(&self, world: &World<'_>) -> Priority {
        let deviation = self.policy.deviation(&self.record.holders(), world.pool.servers());
        match () {
            () if !self.is_whole() => Priority::Repair,
            () if deviation != Deviation::default() => Priority::Drain,
            () => Priority::Rebalance,
        }
    }

    fn fragments(&self) -> impl Iterator<Item = (ChunkId, &'a Fragment)> + use<'a> {
        (self.id.0..).map(ChunkId).zip(&self.record.fragments)
    }

    fn bytes_of_fragment(&self) -> u64 {
        fragment_bytes(self.record)
    }

    fn uses(&self, cs: CsId) -> bool {
        self.record.fragments.iter().any(|fragment| fragment.cs == cs || fragment.next == Some(cs))
    }
}

#[derive(Default)]
pub(super) struct Rebuilder {
    /// Bases to look at, by their priorities and by how many fragments they can spare.
    todo: BTreeMap<(Priority, i32), BTreeSet<ChunkId>>,
    changed: BTreeSet<ChunkId>,
    /// Fragments to verify, and whether their data is to be read.
    unconfirmed: BTreeMap<ChunkId, bool>,
    /// Fragments that were reported as damaged, and whether a job has ended for them since.
    suspects: BTreeMap<ChunkId, bool>,
    /// So many of each server's newest fragments are to be verified once all its shards are up.
    unconfirmed_servers: BTreeMap<CsId, usize>,
    /// Bases that a recovery has found, and whose fragments were verified since.
    recovered: BTreeSet<ChunkId>,
    pub balance: Balance,
    scan: BaseScan,
    /// The last base that was verified for the scrub.
    scrubbed: Option<ChunkId>,
    scrub_at: Timestamp,
    /// Fragments that are on new servers, until the statistics take them.
    pub rebuilt: Vec<Copied>,
}

impl Rebuilder {
    pub fn look_at(&mut self, base: ChunkId) {
        if self.changed.len() < MAX_TODO {
            self.changed.insert(base);
        }
    }

    pub fn scan_anew(&mut self) {
        self.scan.end_pause();
    }

    pub fn suspect(&mut self, fragment: ChunkId, jobs: &Jobs<'_>, state: &State) {
        // A rebuild meets the damage that it is there to repair, and that of others which is known.
        let base = state.chunks().coded().base_with(fragment);
        let is_change = base.is_some_and(|(_, record, nth)| !record.fragments[nth].is_damaged);
        if is_change && !jobs.is_running(fragment) {
            self.unconfirmed.insert(fragment, true);
        }
        self.note_suspect(fragment);
    }

    fn note_suspect(&mut self, fragment: ChunkId) {
        if self.suspects.len() >= MAX_TODO {
            self.suspects.retain(|_, is_verified| !*is_verified);
        }
        self.suspects.insert(fragment, false);
    }

    /// A shard reminds of a fragment that it has reported, perhaps to another master. Returns whether it is yet to be
    /// verified or rebuilt.
    pub fn awaits_repair(&mut self, fragment: ChunkId, state: &State) -> bool {
        let Some((base, record, nth)) = state.chunks().coded().base_with(fragment) else {
            self.suspects.remove(&fragment);
            return false;
        };
        if record.fragments[nth].is_damaged {
            self.look_at(base);
            return true;
        }
        let is_verified = self.suspects.get(&fragment) == Some(&true);
        if !is_verified {
            self.unconfirmed.insert(fragment, true);
            self.note_suspect(fragment);
        }
        !is_verified
    }

    pub fn unconfirm_server(&mut self, cs: CsId, newest: usize) {
        let count = self.unconfirmed_servers.entry(cs).or_default();
        *count = newest.max(*count);
    }

    /// Adds the fragments of servers that have come back, and of bases that a recovery has found: a server that reports a
    /// fragment may have only a part of it.
    fn add_unconfirmed(&mut self, changed: &[ChunkId], servers: Servers<'_>) {
        let (state, mut fragments) = (servers.state, Vec::new());
        self.unconfirmed_servers.retain(|&cs, &mut count| {
            let serves = servers.fitness(cs).serves();
            fragments.extend(state.chunks().coded().fragments_on(cs).rev().take(if serves {
                count
            } else {
                0
            }));
            !serves && state.chunks().coded().fragment_count(cs) > 0
        });
        if state.recovery().is_none() {
            self.recovered.clear();
        }
        for (id, record) in changed.iter().filter_map(|id| Some((*id, state.chunks().coded().base(*id)?))) {
            if state.chunks().is_kept(id) && self.recovered.insert(id) {
                fragments.extend((id.0..).map(ChunkId).take(record.fragments.len()));
            }
        }
        fragments.into_iter().for_each(|id| _ = self.unconfirmed.entry(id).or_insert(false));
    }

    pub fn scan(&mut self, world: &World<'_>, is_calm: bool, budget: &mut ScanBudget, cx: &mut Context<'_>) {
        let servers = world.servers;
        let (state, now) = (servers.state, servers.now);
        let mut bases: Vec<ChunkId> = std::mem::take(&mut self.changed).into_iter().collect();
        self.add_unconfirmed(&bases, servers);
        if state.chunks().coded().totals().bases == 0 {
            return;
        }
        self.scrub(cx);
        let down_or_leaving = || {
            let all = world.pool.servers().values();
            all.filter(|view| view.leaving || !world.fitness(view.cs).serves()).map(|view| view.cs).collect()
        };
        bases.extend(self.scan.next(down_or_leaving, budget, state, now));
        if bases.is_empty() {
            return;
        }
        self.balance.measure(world, is_calm);
        let mut hosts_of_tiers = BTreeMap::new();
        for subject in bases.into_iter().filter_map(|id| Subject::of(id, world)) {
            let policy = &subject.policy;
            let holders = subject.record.holders();
            let count_hosts = || world.pool.hosts_with_room(&policy.data);
            let hosts = || *hosts_of_tiers.entry(policy.data.tier).or_insert_with(count_hosts);
            let key = (subject.priority(world), subject.spare);
            let moves =
                |fragment: &Fragment| fragment.next.is_some() || self.balance.is_too_full(fragment.cs);
            let needs_work = key.0 < Priority::Rebalance
                || subject.record.fragments.iter().any(moves)
                || policy.stacked(&world.pool.views(&holders), hosts) > 0
                || self.balance.is_on()
                    && policy.uses_copysets()
                    && world.pool.is_outside_copysets(&policy.data, &holders);
            if needs_work && self.todo.get(&key).is_none_or(|todo| todo.len() < MAX_TODO) {
                self.todo.entry(key).or_default().insert(subject.id);
            }
        }
    }

    /// The scrub of a server finds damaged blocks, but not missing ones.
    fn scrub(&mut self, cx: &mut Context<'_>) {
        let (state, period_h) = (cx.state, cx.state.cluster().config_number(config::SCRUB_PERIOD_HOURS));
        if period_h == 0 || cx.now() < self.scrub_at || self.unconfirmed.len() >= MAX_TODO {
            return;
        }
        self.scrub_at = cx.now().after(
            Duration::from_secs(period_h * 3600).div_f64(state.chunks().coded().totals().bases as f64),
        );
        let Some(after) = self.scrubbed else {
            // Masters that change often would never get beyond the first bases.
            self.scrubbed = Some(ChunkId(cx.io.random() % state.chunks().newest().0));
            return;
        };
        let coded = state.chunks().coded();
        if let Some((id, record)) = coded.bases(after).next().or_else(|| coded.bases(ChunkId(0)).next()) {
            self.scrubbed = Some(id);
            (id.0..)
                .take(record.fragments.len())
                .for_each(|id| _ = self.unconfirmed.entry(ChunkId(id)).or_insert(false));
        }
    }

    pub fn work(
        &mut self,
        world: &World<'_>,
        jobs: &mut Jobs<'_>,
        scheduler: &mut Scheduler,
        found: &BTreeMap<ChunkId, CsId>,
        cx: &mut Context<'_>,
    ) {
        let all = self.todo.iter().flat_map(|(key, bases)| bases.iter().map(|base| (*key, *base)));
        for (key, base) in all.take(CHECKS_PER_TICK).collect::<Vec<_>>() {
            let subject = Subject::of(base, world);
            if subject
                .is_none_or(|subject| self.look(&subject, world, jobs, scheduler, found, cx) == Outlook::Done)
            {
                self.todo.entry(key).or_default().remove(&base);
            }
        }
        self.todo.retain(|_, bases| !bases.is_empty());
        for (id, is_deep) in self
            .unconfirmed
            .iter()
            .map(|(id, is_deep)| (*id, *is_deep))
            .take(CHECKS_PER_TICK)
            .collect::<Vec<_>>()
        {
            let place =
                cx.state.chunks().coded().base_with(id).and_then(|(base, record, nth)| {
                    Some((Subject::of(base, world)?, record.fragments[nth].cs))
                });
            let place = place.filter(|(_, cs)| world.fitness(*cs).serves());
            if place.is_none_or(|(subject, cs)| {
                !jobs.is_busy(id) && start(&subject, id, cs, is_deep, world, jobs, scheduler, cx)
            }) {
                self.unconfirmed.remove(&id);
            }
        }
    }

    /// `Again`: something waits for a slot. A job or an entry that ends brings the base back by itself.
    fn look(
        &mut self,
        subject: &Subject<'_>,
        world: &World<'_>,
        jobs: &mut Jobs<'_>,
        scheduler: &mut Scheduler,
        found: &BTreeMap<ChunkId, CsId>,
        cx: &mut Context<'_>,
    ) -> Outlook {
        let (mut waits, is_readable) =
            (false, subject.record.spare(|fragment| world.fitness(fragment.cs).serves()) >= 0);
        // Each choice of a server must know the one before.
        let mut is_changing = subject.fragments().any(|(id, _)| jobs.is_busy(id) && !jobs.is_running(id));
        for (id, fragment) in subject.fragments().filter(|(id, _)| !jobs.is_busy(*id)).collect::<Vec<_>>() {
            let holder = found.get(&id).filter(|cs| fragment.cs == NO_SERVER && fragment.next != Some(**cs));
            let step = match (
                fragment.next,
                holder.filter(|cs| {
                    world.fitness(**cs).serves() && !cx.state.chunks().deletions().contains(**cs, id)
                }),
            ) {
                (_, Some(&on)) => {
                    self.unconfirmed.entry(id).or_insert(false);
                    Some(FragmentStep::Found { on })
                }
                (Some(next), _) if !world.fitness(next).serves() => Some(FragmentStep::Move { to: None }),
                _ if !is_readable || jobs.is_paused(id, cx.now()) => None,
                (Some(next), _) => {
                    waits |= !start(subject, id, next, true, world, jobs, scheduler, cx);
                    None
                }
                (None, _) if fragment.is_damaged && world.fitness(fragment.cs).serves() => {
                    // Its server may be full or failing, so other ones are tried now and then.
                    let is_leaving = world.view(fragment.cs).is_some_and(|view| view.leaving);
                    let tries_another =
                        !is_changing && (is_leaving || jobs.failures(id) % (2 * MAX_TRIES) == MAX_TRIES);
                    let to = tries_another
                        .then(|| new_place(subject, id, world, jobs, scheduler, cx).ok())
                        .flatten();
                    waits |=
                        to.is_none() && !start(subject, id, fragment.cs, true, world, jobs, scheduler, cx);
                    to.map(|to| FragmentStep::Move { to: Some(to) })
                }
                (None, _) if !is_changing && is_lost(subject, fragment.cs, world) => {
                    let to = new_place(subject, id, world, jobs, scheduler, cx);
                    waits |= to == Err(Outlook::Again);
                    to.ok().map(|to| FragmentStep::Move { to: Some(to) })
                }
                (None, _) => None,
            };
            is_changing |=
                step.is_some_and(|step| jobs.propose(id, CodingOp::Fragment { fragment: id, step }, cx));
        }
        let is_quiet = subject
            .fragments()
            .all(|(id, f)| f.next.is_none() && !jobs.is_busy(id) && !jobs.is_paused(id, cx.now()));
        // What is missing has no place, for example because its room is down.
        let is_at_its_best = !waits
            && is_readable
            && subject
                .fragments()
                .all(|(_, f)| !f.is_damaged && world.fitness(f.cs).of_data() != Liveness::Inactive);
        if (subject.is_whole() || is_at_its_best) && is_quiet && world.may_place {
            waits |= self.move_closer(subject, world, jobs, scheduler, cx) == Outlook::Again;
        }
        if waits { Outlook::Again } else { Outlook::Done }
    }

    fn move_closer(
        &mut self,
        subject: &Subject<'_>,
        world: &World<'_>,
        jobs: &mut Jobs<'_>,
        scheduler: &mut Scheduler,
        cx: &mut Context<'_>,
    ) -> Outlook {
        let (set, policy, priority) = (subject.record.holders(), &subject.policy, subject.priority(world));
        let (bytes, random) = (subject.bytes_of_fragment(), &mut || cx.io.random());
        let absent: Vec<CsId> = set.iter().copied().filter(|cs| !world.fitness(*cs).serves()).collect();
        let has_room = |server: &CsView| room::can_spare(server, bytes, 0);
        let better = policy.improve(&set, &absent, world.pool, &has_room, random);
        if better.is_none() && !absent.is_empty() {
            return Outlook::Done;
        }
        let step =
            better.or_else(|| self.balance.next_move(subject.id, &set, policy, bytes, world, scheduler));
        if let Some((from, to)) = step {
            let priority = if better.is_some() { priority } else { Priority::Rebalance };
            let fits = |server: &CsView| room::can_spare(server, bytes, jobs.reserved(to));
            if !scheduler.may_receive(to, priority) || better.is_some() && !world.view(to).is_some_and(fits) {
                return Outlook::Again;
            }
            scheduler.take(priority, None, &[to]);
            self.balance.move_begins(from, to, bytes, cx.now());
            if better.is_none() {
                self.balance.departures.add(&[subject.id], from, cx.now());
            }
            tracing::debug!(
                base = subject.id.0,
                from = from.0,
                to = to.0,
                bytes,
                ?priority,
                "fragment_move_planned"
            );
            let (fragment, _) =
                subject.fragments().find(|(_, fragment)| fragment.cs == from).expect("it is of the set");
            if better.is_some() {
                jobs.reserve(fragment, to, bytes);
            }
            jobs.propose(
                fragment,
                CodingOp::Fragment { fragment, step: FragmentStep::Move { to: Some(to) } },
                cx,
            );
        }
        Outlook::Done
    }

    pub fn ended(
        &mut self,
        id: ChunkId,
        RebuildTask { on, moves_since, .. }: RebuildTask,
        end: JobEnd,
        jobs: &mut Jobs<'_>,
        cx: &mut Context<'_>,
    ) {
        let Some((base, record, nth)) = cx.state.chunks().coded().base_with(id) else { return }; // It was deleted.
        let (fragment, moves) = (record.fragments[nth], record.fragments[nth].next == Some(on));
        self.look_at(base);
        self.suspects.entry(id).and_modify(|is_verified| *is_verified = true);
        let step = match end {
            JobEnd::Rebuilt { blocks } => {
                jobs.forget_failures(id);
                if blocks > 0 && !moves {
                    let message = format!(
                        "CS#{on} has repaired {} of fragment {id} from the others",
                        plural(blocks, "block")
                    );
                    cx.log_event("CS", Severity::Info, message);
                }
                if moves {
                    self.balance.move_ended(on, cx.now());
                }
                if let Some(began) = moves_since {
                    let others =
                        record.fragments.iter().map(|other| other.cs).filter(|cs| *cs != fragment.cs);
                    let from = others.take(record.encoding().data.into()).collect();
                    let piece = Piece::Fragment { from, bytes: fragment_bytes(record) };
                    self.rebuilt.push(Copied { piece, to: on, began, ended: cx.now() });
                }
                (moves || fragment.is_damaged).then_some(FragmentStep::Rebuilt { on, is_damaged: false })
            }
            JobEnd::Incomplete if !moves || fragment.cs == NO_SERVER => {
                jobs.has_failed(id, "its rebuild has failed", cx.now());
                if !record.fragments.iter().any(|fragment| fragment.is_damaged) {
                    cx.log_event("CS", Severity::Err, loss_text(base, cx.state));
                }
                (moves || !fragment.is_damaged).then_some(FragmentStep::Rebuilt { on, is_damaged: true })
            }
            end => {
                tracing::info!(fragment = id.0, cs = on.0, ?end, "rebuild_failed");
                let failures = jobs.has_failed(id, "its rebuild has failed", cx.now());
                match moves {
                    true => (failures % MAX_TRIES == 0).then_some(FragmentStep::Move { to: None }),
                    // It stays in doubt, under this master and the next, until a rebuild succeeds.
                    false => (!fragment.is_damaged).then_some(FragmentStep::Rebuilt { on, is_damaged: true }),
                }
            }
        };
        step.into_iter().for_each(|step| _ = jobs.propose(id, CodingOp::Fragment { fragment: id, step }, cx));
    }
}

fn loss_text(base: ChunkId, state: &State) -> String {
    let user = state.chunks().coded().users_of(base).next();
    let view = user.and_then(|chunk| state.chunk(chunk)).expect("a base has a chunk");
    format!(
        "Blocks of chunk {} ({}) are gone: too many of its fragments are damaged or lost. Reading them fails until they \
         are written anew; restore them from a backup",
        view.chunk,
        state.path_of(view.file)
    )
}

/// Whether a fragment is not waited for. A base without redundancy waits only for hosts in maintenance, and gets
/// one fragment even while rebuilds are paused.
fn is_lost(subject: &Subject<'_>, cs: CsId, world: &World<'_>) -> bool {
    let fitness = world.fitness(cs);
    let is_urgent = subject.spare <= 0 && !world.servers.state.cluster().in_maintenance(cs);
    let is_unaided = || subject.record.fragments.iter().all(|fragment| fragment.next.is_none());
    let may_place = world.may_place || is_urgent && is_unaided();
    may_place && !fitness.serves() && (is_urgent || fitness.for_repair() == Liveness::Offline)
}

/// A server for a lost fragment. If its base can lose no other, it may use the margin of free space.
fn new_place(
    subject: &Subject<'_>,
    id: ChunkId,
    world: &World<'_>,
    jobs: &mut Jobs<'_>,
    scheduler: &Scheduler,
    cx: &mut Context<'_>,
) -> Result<CsId, Outlook> {
    let others = subject.fragments().filter(|(other, _)| *other != id);
    let servers = others.map(|(_, fragment)| fragment.next.unwrap_or(fragment.cs));
    let beside: Vec<&CsView> =
        servers.filter(|cs| !is_lost(subject, *cs, world)).filter_map(|cs| world.view(cs)).collect();
    let policy = &subject.policy.of_fragment((id.0 - subject.id.0) as usize);
    let (state, random) = (cx.state, &mut || cx.io.random());
    let is_free = |view: &CsView| !subject.uses(view.cs) && !state.chunks().deletions().contains(view.cs, id);
    let missing = Missing {
        policy,
        width: subject.policy.copyset_width(),
        beside: &beside,
        is_below_minimum: subject.spare <= 0,
        bytes: 2 * subject.bytes_of_fragment(),
    };
    let chosen = missing.place(world.pool, &is_free, random);
    let on_restricted = || {
        let has_space = |view: &CsView| missing.fits_on(view, world.pool) && !view.leaving;
        let all = world.pool.servers().values();
        let candidates: Vec<&CsView> =
            all.filter(|view| is_free(view) && has_space(view) && world.fitness(view.cs).serves()).collect();
        placement::choose(&candidates, policy, 1, 1, &beside, random)?.pop()
    };
    let chosen = chosen.or_else(on_restricted).ok_or(Outlook::Done)?;
    let claim = if missing.is_below_minimum { Claim::BelowMinimum } else { Claim::Repair };
    let fits =
        world.view(chosen).is_some_and(|view| jobs.leave_room(view, claim, subject.bytes_of_fragment()));
    if !fits || !scheduler.may_receive(chosen, Priority::Repair) {
        return Err(Outlook::Again);
    }
    jobs.reserve(id, chosen, subject.bytes_of_fragment());
    Ok(chosen)
}

/// Returns false if the server has no slot.
fn start(
    subject: &Subject<'_>,
    id: ChunkId,
    on: CsId,
    is_deep: bool,
    world: &World<'_>,
    jobs: &mut Jobs<'_>,
    scheduler: &mut Scheduler,
    cx: &mut Context<'_>,
) -> bool {
    let registry = world.servers.registry;
    // A fragment that a reader suspects may be damaged, so it does not wait for the rebalancer.
    let is_suspect = is_deep && subject.record.holders().contains(&on);
    let priority =
        subject.priority(world).min(if is_suspect { Priority::Drain } else { Priority::Rebalance });
    let Some(conn) = registry.conn_for(on, id).filter(|_| scheduler.may_receive(on, priority)) else {
        return false;
    };
    scheduler.take(priority, None, &[on]);
    let placed = placed(subject.id, cx.state, registry).expect("the base is complete");
    let (fragment, is_urgent) = ((id.0 - subject.id.0) as u8, subject.spare <= 0);
    let command = |job| CodingCommand::Rebuild { job, placed, fragment, is_deep, is_urgent };
    let moves_since = (!subject.record.holders().contains(&on)).then(|| cx.now());
    if moves_since.is_some() {
        jobs.reserve(id, on, subject.bytes_of_fragment());
    }
    jobs.start(id, (on, conn), Task::Rebuild(RebuildTask { on, priority, moves_since }), command, cx);
    if priority == Priority::Repair && !is_urgent {
        // The receiver runs all rebuilds to its disk, so it divides their share itself.
        risk::tell_share(id, Risk::Degraded, 1, conn, cx);
    }
    true
}
