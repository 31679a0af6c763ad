//! Keeps the fragments of all bases complete and where their policy wants them: rebuilds lost and damaged ones, moves
//! those of servers that leave or are full, and has each verified once in a period of the scrub.
//!
//! Invariants:
//! - the bases that can spare the fewest fragments come first;
//! - a fragment moves for any other reason only while its base is whole, and one at a time.

use super::balance::Balance;
use super::jobs::{Jobs, Task};
use super::{World, is_up, placed};
use crate::master::placement::{self, CsView, Deviation};
use crate::master::servers::Servers;
use crate::server::Context;
use crate::state::{BaseRecord, CodingOp, Fragment, FragmentStep, Liveness, NO_SERVER, State, config};
use shards::sorted::{SortedMap, SortedSet};
use shards::{Timestamp, plural};
use std::time::Duration;
use wire::coding::{CodingCommand, JobEnd};
use wire::mds_api::{ReplicaPolicy, Severity};
use wire::{ChunkId, CsId};

const SCAN_PER_TICK: usize = 1000;
const SCAN_PAUSE: Duration = Duration::from_secs(2);
const LOOKS_PER_TICK: usize = 128;
/// Of each urgency. The scan meets the others again.
const MAX_TODO: usize = 10_000;
/// A move is given up after so many failures in a row, so that another server is tried.
const MAX_TRIES: u32 = 2;
/// A base follows the widest failure domain among so many of its chunks.
const MAX_USERS: usize = 32;

pub(super) struct RebuildTask {
    on: CsId,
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
    policy: ReplicaPolicy,
    /// How many more fragments it can lose.
    spare: i32,
}

impl<'a> Subject<'a> {
    /// `None` unless the base is complete.
    fn of(id: ChunkId, servers: Servers<'a>) -> Option<Subject<'a>> {
        let state = servers.state;
        let record = state.base(id).filter(|record| record.sealed.is_some())?;
        let users = state.users_of(id).take(MAX_USERS).filter_map(|chunk| state.chunk(chunk));
        let policy = users.map(|view| view.policy).min_by_key(|policy| std::cmp::Reverse(policy.domain))?;
        Some(Subject { id, record, policy, spare: record.spare(|f| is_up(servers, f.cs) && !f.is_damaged) })
    }

    fn is_whole(&self) -> bool {
        self.spare == i32::from(self.record.parity)
    }

    fn fragments(&self) -> impl Iterator<Item = (ChunkId, &'a Fragment)> + use<'a> {
        (self.id.0..).map(ChunkId).zip(&self.record.fragments)
    }

    fn bytes_of_fragment(&self) -> u64 {
        let extents = self.record.sealed.as_ref().map_or(0, |sealed| sealed.stored_extents);
        u64::from(extents).div_ceil(self.record.fragments.len() as u64) * wire::extents::EXTENT_BYTES
    }

    fn uses(&self, cs: CsId) -> bool {
        self.record.fragments.iter().any(|fragment| fragment.cs == cs || fragment.next == Some(cs))
    }
}

#[derive(Default)]
pub(super) struct Rebuilder {
    /// Bases to look at, by how many fragments they can spare.
    todo: SortedMap<i32, SortedSet<ChunkId>>,
    changed: SortedSet<ChunkId>,
    /// Fragments to verify, and whether their data is to be read.
    doubted: SortedMap<ChunkId, bool>,
    /// So many of each server's newest fragments are to be verified once all its shards are up.
    doubted_servers: SortedMap<CsId, usize>,
    /// Bases that a recovery has found, and whose fragments were verified since.
    recovered: SortedSet<ChunkId>,
    balance: Balance,
    /// The last base that the scan has read, and that was verified for the scrub.
    scanned: ChunkId,
    scan_at: Timestamp,
    scrubbed: Option<ChunkId>,
    scrub_at: Timestamp,
}

impl Rebuilder {
    pub fn has_work(&self) -> bool {
        !self.todo.is_empty() || !self.doubted.is_empty()
    }

    pub fn look_at(&mut self, base: ChunkId) {
        if self.changed.len() < MAX_TODO {
            self.changed.insert(base);
        }
    }

    pub fn scan_anew(&mut self) {
        self.scan_at = Timestamp(0);
    }

    pub fn suspect(&mut self, fragment: ChunkId, jobs: &Jobs, state: &State) {
        // A rebuild meets the damage that it is there to repair, and that of others which is known.
        let is_news =
            state.base_with(fragment).is_some_and(|(_, record, nth)| !record.fragments[nth].is_damaged);
        if is_news && !jobs.is_running(fragment) {
            self.doubted.insert(fragment, true);
        }
    }

    pub fn doubt_server(&mut self, cs: CsId, newest: usize) {
        let count = self.doubted_servers.entry(cs).or_default();
        *count = newest.max(*count);
    }

    /// Adds the fragments of servers that have come back, and of bases that a recovery has found: a server that reports a
    /// fragment may have only a part of it.
    fn add_doubts(&mut self, changed: &[ChunkId], servers: Servers<'_>) {
        let (state, mut fragments) = (servers.state, Vec::new());
        self.doubted_servers.retain(|&cs, &mut count| {
            fragments.extend(state.fragments_on(cs).rev().take(if is_up(servers, cs) { count } else { 0 }));
            !is_up(servers, cs) && state.fragment_count(cs) > 0
        });
        if state.recovery().is_none() {
            self.recovered.clear();
        }
        for (id, record) in changed.iter().filter_map(|id| Some((*id, state.base(*id)?))) {
            if state.is_kept(id) && self.recovered.insert(id) {
                fragments.extend((id.0..).map(ChunkId).take(record.fragments.len()));
            }
        }
        fragments.into_iter().for_each(|id| _ = self.doubted.entry(id).or_insert(false));
    }

    pub fn scan(&mut self, servers: Servers<'_>, is_calm: bool, cx: &mut Context<'_>) {
        let (state, now) = (servers.state, servers.now);
        let mut bases: Vec<ChunkId> = std::mem::take(&mut self.changed).into_iter().collect();
        self.add_doubts(&bases, servers);
        if state.coded_totals().bases == 0 {
            return;
        }
        self.scrub(cx);
        if now >= self.scan_at {
            let before = bases.len();
            bases.extend(state.bases(self.scanned).take(SCAN_PER_TICK).map(|(id, _)| id));
            self.scanned = bases.get(before + SCAN_PER_TICK - 1).copied().unwrap_or_default();
            self.scan_at = if self.scanned == ChunkId(0) { now.after(SCAN_PAUSE) } else { now };
        }
        if bases.is_empty() {
            return;
        }
        let views = servers.views();
        let tiers = placement::tiers(&views);
        self.balance.measure(&views, is_calm && views.values().all(|view| !view.leaving), servers);
        for subject in bases.into_iter().filter_map(|id| Subject::of(id, servers)) {
            let fragments = &subject.record.fragments;
            let set: Vec<&CsView> = fragments.iter().filter_map(|fragment| views.get(&fragment.cs)).collect();
            let needs_work = !subject.is_whole()
                || fragments
                    .iter()
                    .any(|fragment| fragment.next.is_some() || self.balance.is_too_full(fragment.cs))
                || Deviation::of(&set, &subject.policy).within(&tiers, &subject.policy)
                    != Deviation::default();
            if needs_work && self.todo.get(&subject.spare).is_none_or(|todo| todo.len() < MAX_TODO) {
                self.todo.entry(subject.spare).or_default().insert(subject.id);
            }
        }
    }

    /// The scrub of a server finds damaged blocks, but not missing ones.
    fn scrub(&mut self, cx: &mut Context<'_>) {
        let (state, period_h) = (cx.state, cx.state.config_number(config::SCRUB_PERIOD_HOURS));
        if period_h == 0 || cx.now() < self.scrub_at || self.doubted.len() >= MAX_TODO {
            return;
        }
        self.scrub_at =
            cx.now().after(Duration::from_secs(period_h * 3600).div_f64(state.coded_totals().bases as f64));
        let Some(after) = self.scrubbed else {
            // Masters that change often would never get beyond the first bases.
            self.scrubbed = Some(ChunkId(cx.io.random() % state.newest_chunk().0));
            return;
        };
        if let Some((id, record)) = state.bases(after).next().or_else(|| state.bases(ChunkId(0)).next()) {
            self.scrubbed = Some(id);
            (id.0..)
                .take(record.fragments.len())
                .for_each(|id| _ = self.doubted.entry(ChunkId(id)).or_insert(false));
        }
    }

    pub fn work(
        &mut self,
        world: &World<'_>,
        jobs: &mut Jobs,
        found: &SortedMap<ChunkId, CsId>,
        cx: &mut Context<'_>,
    ) {
        let all = self.todo.iter().flat_map(|(spare, bases)| bases.iter().map(|base| (*spare, *base)));
        for (spare, base) in all.take(LOOKS_PER_TICK).collect::<Vec<_>>() {
            let subject = Subject::of(base, world.servers);
            if subject.is_none_or(|subject| self.look(&subject, world, jobs, found, cx) == Outlook::Done) {
                self.todo.entry(spare).or_default().remove(&base);
            }
        }
        self.todo.retain(|_, bases| !bases.is_empty());
        for (id, is_deep) in
            self.doubted.iter().map(|(id, is_deep)| (*id, *is_deep)).take(LOOKS_PER_TICK).collect::<Vec<_>>()
        {
            let place = cx.state.base_with(id).and_then(|(base, record, nth)| {
                Some((Subject::of(base, world.servers)?, record.fragments[nth].cs))
            });
            let place = place.filter(|(_, cs)| world.is_up(*cs));
            if place.is_none_or(|(subject, cs)| {
                !jobs.is_busy(id) && start(&subject, id, cs, is_deep, world, jobs, cx)
            }) {
                self.doubted.remove(&id);
            }
        }
    }

    /// `Again`: something waits for a slot. A job or an entry that ends brings the base back by itself.
    fn look(
        &mut self,
        subject: &Subject<'_>,
        world: &World<'_>,
        jobs: &mut Jobs,
        found: &SortedMap<ChunkId, CsId>,
        cx: &mut Context<'_>,
    ) -> Outlook {
        let (mut waits, is_readable) =
            (false, subject.record.spare(|fragment| world.is_up(fragment.cs)) >= 0);
        // Each choice of a server must know the one before.
        let mut is_changing = subject.fragments().any(|(id, _)| jobs.is_busy(id) && !jobs.is_running(id));
        for (id, fragment) in subject.fragments().filter(|(id, _)| !jobs.is_busy(*id)).collect::<Vec<_>>() {
            let holder = found.get(&id).filter(|cs| fragment.cs == NO_SERVER && fragment.next != Some(**cs));
            let step = match (
                fragment.next,
                holder.filter(|cs| world.is_up(**cs) && !cx.state.is_to_delete(**cs, id)),
            ) {
                (_, Some(&on)) => {
                    self.doubted.entry(id).or_insert(false);
                    Some(FragmentStep::Found { on })
                }
                (Some(next), _) if !world.is_up(next) => Some(FragmentStep::Move { to: None }),
                _ if !is_readable || jobs.is_paused(id, cx.now()) => None,
                (Some(next), _) => {
                    waits |= !start(subject, id, next, true, world, jobs, cx);
                    None
                }
                (None, _) if fragment.is_damaged && world.is_up(fragment.cs) => {
                    // Its server may be full or failing, so other ones are tried now and then.
                    let is_leaving = world.views.get(&fragment.cs).is_some_and(|view| view.leaving);
                    let tries_another =
                        !is_changing && (is_leaving || jobs.failures(id) % (2 * MAX_TRIES) == MAX_TRIES);
                    let to = tries_another.then(|| new_place(subject, id, world, jobs, cx).ok()).flatten();
                    waits |= to.is_none() && !start(subject, id, fragment.cs, true, world, jobs, cx);
                    to.map(|to| FragmentStep::Move { to: Some(to) })
                }
                (None, _) if !is_changing && is_lost(subject, fragment.cs, world.servers) => {
                    let to = new_place(subject, id, world, jobs, cx);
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
        if subject.is_whole() && is_quiet && world.servers.may_place() {
            waits |= self.move_closer(subject, world, jobs, cx) == Outlook::Again;
        }
        if waits { Outlook::Again } else { Outlook::Done }
    }

    fn move_closer(
        &mut self,
        subject: &Subject<'_>,
        world: &World<'_>,
        jobs: &mut Jobs,
        cx: &mut Context<'_>,
    ) -> Outlook {
        let set: Vec<&CsView> =
            subject.record.fragments.iter().filter_map(|f| world.views.get(&f.cs)).collect();
        let elsewhere: Vec<&CsView> = world.candidates.iter().filter(|view| !subject.uses(view.cs)).collect();
        let free: Vec<&CsView> =
            elsewhere.iter().copied().filter(|view| has_slot(subject, view.cs, world, jobs)).collect();
        if free.is_empty() && !elsewhere.is_empty() {
            return Outlook::Again;
        }
        let better = placement::improve(&set, &free, &subject.policy, &mut || cx.io.random());
        let bytes = subject.bytes_of_fragment();
        if let Some((from, to)) =
            better.or_else(|| self.balance.next_move(&set, &free, &subject.policy, bytes, cx.now()))
        {
            let (fragment, _) =
                subject.fragments().find(|(_, fragment)| fragment.cs == from).expect("it is of the set");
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
        RebuildTask { on }: RebuildTask,
        end: JobEnd,
        jobs: &mut Jobs,
        cx: &mut Context<'_>,
    ) {
        let Some((base, record, nth)) = cx.state.base_with(id) else { return }; // It was deleted.
        let (fragment, moves) = (record.fragments[nth], record.fragments[nth].next == Some(on));
        self.look_at(base);
        let step = match end {
            JobEnd::Rebuilt { blocks } => {
                jobs.has_succeeded(id);
                if blocks > 0 && !moves {
                    let message = format!(
                        "CS#{on} has repaired {} of fragment {id} from the others",
                        plural(blocks, "block")
                    );
                    cx.log_event("CS", Severity::Info, message);
                }
                self.balance.move_ended(on, cx.now());
                (moves || fragment.is_damaged).then_some(FragmentStep::Rebuilt { on, is_damaged: false })
            }
            JobEnd::Incomplete if !moves || fragment.cs == NO_SERVER => {
                jobs.has_failed(id, cx.now());
                if !record.fragments.iter().any(|fragment| fragment.is_damaged) {
                    cx.log_event("CS", Severity::Err, loss_text(base, cx.state));
                }
                (moves || !fragment.is_damaged).then_some(FragmentStep::Rebuilt { on, is_damaged: true })
            }
            end => {
                tracing::info!(fragment = id.0, cs = on.0, ?end, "rebuild_failed");
                let failures = jobs.has_failed(id, cx.now());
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
    let view = state.users_of(base).next().and_then(|chunk| state.chunk(chunk)).expect("a base has a chunk");
    format!(
        "Blocks of chunk {} ({}) are gone: too many of its fragments are damaged or lost. Reading them fails until they \
         are written anew; restore them from a backup",
        view.chunk,
        state.path_of(view.file)
    )
}

/// Whether a fragment is not waited for. A base without redundancy waits only for hosts in maintenance.
fn is_lost(subject: &Subject<'_>, cs: CsId, servers: Servers<'_>) -> bool {
    let is_leaving = servers.state.cs(cs).is_none_or(|record| record.draining);
    servers.may_place()
        && !is_up(servers, cs)
        && (is_leaving
            || servers.liveness(cs) == Liveness::Offline
            || subject.spare <= 0 && !servers.state.in_maintenance(cs))
}

fn has_slot(subject: &Subject<'_>, cs: CsId, world: &World<'_>, jobs: &Jobs) -> bool {
    let key = if subject.is_whole() { config::MOVES } else { config::COPIES_TO_SERVER };
    let conns = world.servers.registry.conns_of(cs);
    let running =
        conns.into_iter().flat_map(|conn| jobs.at(conn)).filter(|task| matches!(task, Task::Rebuild(_)));
    (running.count() as u64) < world.servers.state.config_number(key)
}

/// A server for a lost fragment. Unlike new data, it may use the margin of free space: a full cluster still rebuilds.
fn new_place(
    subject: &Subject<'_>,
    id: ChunkId,
    world: &World<'_>,
    jobs: &Jobs,
    cx: &mut Context<'_>,
) -> Result<CsId, Outlook> {
    let others = subject.fragments().filter(|(other, _)| *other != id);
    let servers = others.map(|(_, fragment)| fragment.next.unwrap_or(fragment.cs));
    let beside: Vec<&CsView> = servers
        .filter(|cs| !is_lost(subject, *cs, world.servers))
        .filter_map(|cs| world.views.get(&cs))
        .collect();
    let is_free = |view: &&CsView| !subject.uses(view.cs) && !cx.state.is_to_delete(view.cs, id);
    let mut candidates: Vec<&CsView> = world.candidates.iter().filter(is_free).collect();
    if candidates.is_empty() {
        let has_space = |view: &&CsView| view.free_bytes > 2 * subject.bytes_of_fragment() && !view.leaving;
        candidates.extend(
            world.views.values().filter(is_free).filter(has_space).filter(|view| world.is_up(view.cs)),
        );
    }
    let chosen = placement::choose(&candidates, &subject.policy, 1, 1, &beside, &mut || cx.io.random())
        .ok_or(Outlook::Done)?;
    if has_slot(subject, chosen[0], world, jobs) { Ok(chosen[0]) } else { Err(Outlook::Again) }
}

/// Returns false if the server has no slot.
fn start(
    subject: &Subject<'_>,
    id: ChunkId,
    on: CsId,
    is_deep: bool,
    world: &World<'_>,
    jobs: &mut Jobs,
    cx: &mut Context<'_>,
) -> bool {
    let registry = world.servers.registry;
    let Some(conn) = registry.conn_for(on, id).filter(|_| has_slot(subject, on, world, jobs)) else {
        return false;
    };
    let placed = placed(subject.id, cx.state, registry).expect("the base is complete");
    let (fragment, is_urgent) = ((id.0 - subject.id.0) as u8, subject.spare <= 0);
    let command = |job| CodingCommand::Rebuild { job, placed, fragment, is_deep, is_urgent };
    jobs.start(id, (on, conn), Task::Rebuild(RebuildTask { on }), command, cx);
    true
}
