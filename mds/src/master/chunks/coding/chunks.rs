//! Makes chunks follow their `encoding`: seals those that are old enough, and rebases or thaws those that writes have made dear.
//!
//! The shards' [`reports`] tell which chunks are due. As a safety net, a slow scan asks the primaries for the last sequences of
//! the chunks that are coded or are to be. A chunk is idle while its sequence stays the same, and an overlay is measured when
//! it has changed.
//!
//! Invariant: only the master that has proposed a base orders its fragments to be written, and only once. A second try
//! could mix other contents into them.

mod reports;

use super::allowance::Allowances;
use super::backlog::Backlog;
use super::cost::{self, Verdict, min_blocks};
use super::hindrance::Hindrance;
use super::jobs::{Jobs, Task};
use super::room::{self, Room};
use super::spread::takers;
use super::turns::{self, Recoding, Turn, Turns};
use super::{World, is_whole, lack_of_domains, placed, places};
use crate::master::chunks::placement::CsView;
use crate::master::chunks::scan_budget::{ScanBudget, take_with_bases};
use crate::master::chunks::scheduler::{MAX_CONVERSIONS, Priority, Scheduler};
use crate::master::servers::Servers;
use crate::master::servers::registry::CsRegistry;
use crate::server::Context;
use crate::state::{
    BaseRecord, ChunkStep, ChunkView, CodingOp, Link, Liveness, NO_SERVER, Rebase, Refusal, Stage, State,
    Usage, Wish, config, queries,
};
use shards::numbers::ByNumber;
use shards::{BLOCK_BYTES, ConnId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::coding::{
    Base, BaseChange, BlockSet, CodingCommand, Conversion, Encoding, JobEnd, MAX_CODED_CHUNK_BYTES,
    Measurement, Obstacle, Progress, SealOrder, SharedThaw,
};
use wire::cs_api::CsCommand;
use wire::extents::EXTENT_BYTES;
use wire::mds_api::Severity;
use wire::{ChunkId, CsId, Epoch, Feature, FileId, Sequence};

/// The scan reads no more chunks, whatever its budget, because it asks their primaries.
const SCAN_PER_TICK: usize = 500;
/// While many chunks wait, the scan finds new ones no faster than the jobs end. It can't stop, as they may all wait for one shard.
const SLOW_SCAN_PER_TICK: usize = SCAN_PER_TICK / 8;
const CHECKS_PER_TICK: usize = 128;
/// The scan adds no chunks to a longer list: it meets them again.
const MAX_TODO: usize = 10_000;
/// The pause between scans is a quarter of `mds.encode.after`, within these limits.
const MIN_SCAN_PAUSE: Duration = Duration::from_secs(1);
const MAX_SCAN_PAUSE: Duration = Duration::from_secs(10);
/// Jobs of one shard that move no data.
const MEASURES_PER_SHARD: usize = 16;
/// Related clones on each side of a chunk whose base it may share.
const REACH: usize = 16;
/// The ages of chunks are known to this part of `mds.encode.after`, or to a second.
const BIRTHS_PER_AGE: u64 = 16;
/// Those of a new base that are looked at: its line, and the forks that were made since.
const MAX_USERS: usize = 1024;
/// The most chunks that one question of a client is answered for.
const MAX_AT_REST: u32 = 1024;
/// The wait for a chunk's next seal doubles at most this often.
const MAX_DOUBLINGS: u8 = 6;
/// The event log tells of a chunk when so many of its jobs have failed in a row.
const TELL_AT_FAILURES: u32 = 6;

const OTHER_BASE: &str = "its header names another base than the master";

/// `encode --wait` gives up on a chunk after so many. They take 16 s, which is enough for a chunk server to restart.
const GIVE_UP_AT_FAILURES: u32 = 7;

/// What a primary is to do next for a chunk with a base.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Order {
    /// The first base, or that of a rebase.
    Seal(ChunkId),
    Attach,
    Measure,
    Rebase(ChunkId),
    /// A measurement that tells which base the header names, after a rebase to this one was given up.
    EndRebase(ChunkId),
    /// A measurement that ends a rebase if the header names this base already. The old one can't be read.
    CheckRebase(ChunkId),
    Thaw,
    /// A measurement that ends a thaw for which there is no room.
    EndThaw,
    Confirm,
}

impl Order {
    fn of(chunk: ChunkId, link: Link, state: &State) -> Order {
        let coded = state.chunks().coded();
        match (link.stage, coded.rebase_of(chunk)) {
            (_, Some(Rebase { to, .. })) if coded.next_base(chunk).is_none() => Order::Seal(to),
            (_, Some(Rebase { to, is_given_up: false })) => Order::Rebase(to),
            (_, Some(Rebase { to, is_given_up: true })) => Order::EndRebase(to),
            (Stage::Sealing, None) => Order::Seal(link.base),
            (Stage::Attaching, None) => Order::Attach,
            (Stage::Coded, None) => Order::Measure,
            (Stage::Thawing, None) => Order::Thaw,
            (Stage::Unconfirmed, None) => Order::Confirm,
        }
    }

    fn only_measures(self) -> bool {
        matches!(
            self,
            Order::Measure | Order::EndRebase(_) | Order::CheckRebase(_) | Order::EndThaw | Order::Confirm
        )
    }
}

pub struct ConvertTask {
    order: Order,
    link: Link,
    epoch: Epoch,
}

impl ConvertTask {
    pub fn only_measures(&self) -> bool {
        self.order.only_measures()
    }
}

#[cfg(test)]
impl Task {
    pub fn sample(only_measures: bool) -> Task {
        let order = if only_measures { Order::Measure } else { Order::Thaw };
        let link = Link { base: ChunkId(1), stage: Stage::Coded, usage: Usage::default() };
        Task::Convert(ConvertTask { order, link, epoch: Epoch(1) })
    }
}

/// Chunks that are looked at in turn.
#[derive(Default)]
struct ChunkQueue {
    chunks: BTreeSet<ChunkId>,
    last: ChunkId,
}

impl ChunkQueue {
    fn next(&mut self, state: &State) -> Vec<ChunkId> {
        let later = self.chunks.range(self.last..).filter(|chunk| **chunk != self.last);
        let earlier = self.chunks.iter().take_while(|chunk| **chunk <= self.last);
        let next = state.chunks().within_budget(later.chain(earlier).copied(), CHECKS_PER_TICK);
        self.last = next.last().copied().unwrap_or_default();
        next
    }
}

/// What the surveys have told of a chunk.
#[derive(Default)]
struct Seen {
    sequence: Option<Sequence>,
    since: Timestamp,
    /// At this sequence it was measured, or found too small.
    is_settled: bool,
    /// Its last seal has found too little data. A survey that shows an earlier write does not change that.
    was_too_small: bool,
    /// The epoch of a measurement that has begun after the last report of a change.
    measured_at: Option<Epoch>,
    round: u64,
}

#[derive(PartialEq)]
enum Outlook {
    /// Nothing is to be done, or the scan is soon enough.
    Done,
    Again,
}

#[derive(Default)]
pub(super) struct Converter {
    seen: ByNumber<ChunkId, Seen>,
    todo: ChunkQueue,
    /// Chunks whose conversion has begun, or that of a related clone. They go first: they hold two copies of their data, and
    /// comparisons wait for them.
    begun: ChunkQueue,
    /// For the new base of each rebase: the blocks that a job has found equal in the old one.
    equal: BTreeMap<ChunkId, BlockSet>,
    allowances: Allowances,
    backlog: Backlog,
    room: Room,
    turns: Turns,
    /// The bytes of jobs that have ended, which the next tick charges to the allowances.
    written: Vec<(CsId, u64)>,
    /// Chunks that `pstorage encode` has asked for.
    hurried: BTreeSet<ChunkId>,
    /// Chunks of templates that have waited for the index of base policies, each with the log entry that it has to have read.
    awaits_index: BTreeMap<ChunkId, u64>,
    resumed: reports::Resumed,
    /// The last chunk that the scan has read.
    scanned: ChunkId,
    scan_at: Timestamp,
    round: u64,
    /// The newest chunk at this master's first scan.
    newest_inherited: Option<ChunkId>,
}

fn encode_after(state: &State) -> Duration {
    Duration::from_secs(state.cluster().config_number(config::ENCODE_AFTER_S))
}

/// Has the time logged by which the newest chunks and bases were made, so that the next master knows their age too.
pub(super) fn note_births(jobs: &mut Jobs<'_>, cx: &mut Context<'_>) {
    const NO_CHUNK: ChunkId = ChunkId(0);
    let (state, after_ms) = (cx.state, encode_after(cx.state).as_millis() as u64);
    let (last, last_ms) = state.chunks().coded().last_birth().unwrap_or_default();
    let is_due = state.chunks().newest() > last
        && cx.wall_ms().abs_diff(last_ms) >= (after_ms / BIRTHS_PER_AGE).max(1000);
    if is_due && after_ms > 0 && queries::uses_coding(state) && !jobs.is_busy(NO_CHUNK) {
        jobs.propose(NO_CHUNK, CodingOp::Birth, cx);
    }
}

/// Of something that is known to have existed at this Unix time.
fn age(born_by_ms: Option<u64>, cx: &Context<'_>) -> Duration {
    Duration::from_millis(born_by_ms.map_or(0, |at_ms| cx.wall_ms().saturating_sub(at_ms)))
}

fn daily_bytes(server: &CsView, state: &State) -> u64 {
    let percent = state.cluster().config_number(config::ENCODE_DAILY_WRITES_PERCENT);
    server.total_bytes / 100 * percent
}

/// Whether the size of its file rules a base out. The chunk may hold still less.
fn is_unfit(view: &ChunkView, state: &State) -> bool {
    state.attr(view.file).ok().is_none_or(|attr| attr.chunk_bytes > MAX_CODED_CHUNK_BYTES)
        || cost::blocks_in_file(view, state) < min_blocks(state).max(1)
}

impl Converter {
    fn add(&mut self, chunk: ChunkId) {
        if self.todo.chunks.len() < MAX_TODO + self.hurried.len() {
            self.todo.chunks.insert(chunk);
        }
    }

    fn add_begun(&mut self, chunk: ChunkId) {
        match self.begun.chunks.len() < MAX_TODO {
            true => _ = self.begun.chunks.insert(chunk),
            false => self.add(chunk),
        }
    }

    fn verdict(&self, view: &ChunkView, link: Link, wish: Wish, cx: &Context<'_>) -> Verdict {
        let is_young = age(cx.state.chunks().coded().born_by_ms(link.base), cx) < encode_after(cx.state)
            && !self.hurried.contains(&view.chunk)
            && !self.room.is_short_for(view);
        cost::verdict(view, link, wish, is_young, cx.state)
    }

    pub fn scan(&mut self, registry: &CsRegistry, budget: &mut ScanBudget, cx: &mut Context<'_>) {
        let (state, now) = (cx.state, cx.now());
        if now < self.scan_at {
            return;
        }
        self.newest_inherited.get_or_insert(state.chunks().newest());
        let is_used = self.scanned > ChunkId(0) || queries::uses_coding(state);
        let most = match is_used {
            true if self.todo.chunks.len() > MAX_TODO / 2 + self.hurried.len() => SLOW_SCAN_PER_TICK,
            true => SCAN_PER_TICK,
            false => 0,
        };
        let next = state.chunks().ids_after(self.scanned).take(most);
        let chunks = budget.spend(|budget| take_with_bases(next, budget, state));
        let mut surveys: BTreeMap<ConnId, Vec<ChunkId>> = BTreeMap::new();
        let mut base_policies = queries::BasePolicies::new(state);
        for &chunk in &chunks {
            let link = state.chunks().coded().base_link(chunk);
            if link.is_some_and(|link| Order::of(chunk, link, state) != Order::Measure) {
                self.add(chunk);
                continue;
            }
            let wish = base_policies.wish(chunk);
            if (link.is_some() || matches!(wish, Wish::Coded(_)))
                && let Some(view) = state.chunk(chunk).filter(|view| link.is_some() || !is_unfit(view, state))
            {
                if link.is_some_and(|link| self.verdict(&view, link, wish, cx) != Verdict::Keep) {
                    self.add(chunk);
                }
                let conn = view.primary().and_then(|cs| registry.conn_for(cs, chunk));
                conn.into_iter().for_each(|conn| surveys.entry(conn).or_default().push(chunk));
            }
        }
        for (conn, chunks) in surveys {
            cx.command_cs(conn, &CsCommand::Coding(Box::new(CodingCommand::Survey(chunks))));
        }
        let has_next = |last: &ChunkId| state.chunks().ids_after(*last).next().is_some();
        self.scanned = chunks.last().copied().filter(has_next).unwrap_or_default();
        if self.scanned == ChunkId(0) {
            self.scan_at = now.after(if is_used {
                (encode_after(state) / 4).clamp(MIN_SCAN_PAUSE, MAX_SCAN_PAUSE)
            } else {
                MIN_SCAN_PAUSE
            });
            self.round += 1;
            self.turns.forget_unused(state);
            self.equal.retain(|base, _| waiting_for(*base, state).next().is_some());
            self.backlog.retain(|chunk| self.todo.chunks.contains(&chunk), |base| is_goal(base, state));
            self.seen.retain(|chunk, seen| {
                seen.round + 2 >= self.round || state.chunks().coded().base_link(*chunk).is_some()
            });
        }
    }

    pub fn surveyed(&mut self, sequences: &[(ChunkId, Sequence)], state: &State, now: Timestamp) {
        for &(chunk, sequence) in sequences {
            // A new master does not activate all overlays to measure them. A later fork may have been written already.
            let is_settled = Some(chunk) <= self.newest_inherited
                && state.chunks().coded().base_link(chunk).is_some_and(|link| link.stage == Stage::Coded);
            let new = || Seen { sequence: Some(sequence), since: now, is_settled, ..Seen::default() };
            let seen = self.seen.entry(chunk).or_insert_with(new);
            if seen.sequence.replace(sequence) != Some(sequence) {
                (seen.since, seen.is_settled) = (now, false);
            }
            seen.round = self.round;
            if !seen.is_settled {
                self.add(chunk);
            }
        }
    }

    pub fn hurry(&mut self, file: FileId, jobs: &mut Jobs<'_>, state: &State) {
        let own = state.chunks_of(file, 0).map(|view| view.chunk);
        for chunk in own.flat_map(|chunk| oldest_on_base(chunk, state).into_iter().chain([chunk])) {
            self.todo.chunks.insert(chunk);
            if self.hurried.insert(chunk) {
                self.awaits_index.remove(&chunk);
            }
            if state.chunks().coded().base_link(chunk).is_some() {
                self.seen.entry(chunk).or_default().is_settled = false;
            }
            // The administrator may have removed the cause.
            if jobs.failures(chunk) >= GIVE_UP_AT_FAILURES {
                jobs.forget_failures(chunk);
            }
        }
    }

    /// The head of a chunk's line, while `pstorage encode` waits for both. Its rebase would take the chunk along.
    fn hurried_head(&self, chunk: ChunkId, state: &State) -> Option<ChunkId> {
        self.hurried.get(&chunk)?;
        oldest_on_base(chunk, state).filter(|head| self.hurried.contains(head))
    }

    /// Why `pstorage encode` no longer waits for a chunk.
    fn cause_of_failure(&self, chunk: ChunkId, jobs: &Jobs<'_>, state: &State) -> Option<String> {
        if !self.hurried.contains(&chunk) {
            let is_lost = has_lost_blocks(chunk, state)
                && state.chunks().coded().base_link(chunk).is_none()
                && matches!(queries::wish_of_chunk(state, chunk), Wish::Coded(_));
            return is_lost.then(|| Hindrance::LostBlocks.to_string());
        }
        let cause = |chunk| jobs.cause_after(chunk, GIVE_UP_AT_FAILURES);
        cause(chunk).or_else(|| cause(self.hurried_head(chunk, state)?)).map(String::from)
    }

    /// See [`wire::coding::CodingReply::Failures`].
    pub fn failures(&self, file: FileId, jobs: &Jobs<'_>, state: &State) -> u64 {
        let mut failures = 0;
        for (_, chunk) in queries::chunk_ids_of(state, file, 0) {
            match self.cause_of_failure(chunk, jobs, state) {
                Some(_) => failures += 1,
                None if self.hurried.contains(&chunk) => return 0,
                None => {}
            }
        }
        failures
    }

    pub fn progress(&self, file: FileId, jobs: &Jobs<'_>, servers: Servers<'_>) -> Result<Progress, Refusal> {
        let (state, mut progress) = (servers.state, Progress::default());
        let policy = state.namespace().policy(file)?;
        if let Wish::Coded(encoding) = queries::wish_of_file(state, file) {
            progress.encoding = Some(encoding);
            progress.obstacle = lack_of_domains(encoding, &policy, &takers(servers));
        }
        if state.recovery().is_some() {
            progress.obstacle = Some(Obstacle::Recovery.to_string());
        }
        let views = std::cell::LazyCell::new(|| servers.views());
        let mut base_policies = queries::BasePolicies::new(state);
        for view in state.chunks_of(file, 0) {
            let (chunk, link) = (view.chunk, state.chunks().coded().base_link(view.chunk));
            let wish = link.map(|_| base_policies.wish(chunk));
            let is_unwanted = link.zip(wish).is_some_and(|(link, wish)| cost::is_unwanted(link, wish, state));
            let to_thaw = link.zip(wish).filter(|(link, wish)| {
                link.stage == Stage::Thawing
                    || is_unwanted
                        && matches!(cost::verdict(&view, *link, *wish, false, state), Verdict::Thaw { .. })
            });
            let bytes = to_thaw.map(|(link, _)| room::thaw_bytes(chunk, link, state));
            if let Some(full) = bytes.and_then(|bytes| room::too_full(&view, bytes, |cs| views.get(&cs))) {
                progress.obstacle = Some(Obstacle::NoRoomToThaw(full).to_string());
            }
            // The `encode` of release 0.9 would take the cause for a lack of servers, and not begin.
            if progress.obstacle.is_none() && state.level().has(Feature::ThriftyCoding) {
                let cause = self.cause_of_failure(chunk, jobs, state);
                progress.obstacle = cause.map(|why| Obstacle::Failed(&why).to_string());
            }
            let is_small =
                || is_unfit(&view, state) || self.seen.get(&chunk).is_some_and(|seen| seen.was_too_small);
            progress.chunks += 1;
            progress.requested += u64::from(self.hurried.contains(&chunk));
            match link {
                Some(link) if link.stage != Stage::Coded || is_unwanted => progress.pending += 1,
                Some(_) if base_policies.lags_behind(chunk, Some(file)) => progress.pending += 1,
                Some(_) => progress.coded += 1,
                None if self.hurried.contains(&chunk) => progress.pending += 1,
                None => progress.small += u64::from(is_small()),
            }
        }
        Ok(progress)
    }

    /// See [`wire::coding::CodingReply::AtRest`]. Nobody is made to wait for a base that lacks a fragment.
    pub fn at_rest(&mut self, file: FileId, first: u32, count: u32, servers: Servers<'_>) -> Option<u64> {
        let (state, end) = (servers.state, first.saturating_add(count.min(MAX_AT_REST)));
        let coded = state.chunks().coded();
        let (mut epochs, mut moves) = (0, false);
        for view in state.chunks_of(file, first).take_while(|view| view.index < end) {
            let chunk = view.chunk;
            let goal = match coded.base_link(chunk) {
                Some(link) if matches!(link.stage, Stage::Attaching | Stage::Thawing) => Some(link.base),
                Some(_) => coded.next_base(chunk),
                None if self.begun.chunks.contains(&chunk) => base_of_related_clones(chunk, servers),
                None => None,
            };
            if let Some(base) = goal
                && coded.base(base).is_some_and(|record| is_whole(record, servers))
            {
                moves = true;
                self.backlog.note_awaited(base);
                self.add_begun(chunk);
            }
            epochs += u64::from(view.epoch.0);
        }
        (!moves).then_some(epochs)
    }

    /// Looks at the next chunks of both lists.
    pub fn work(
        &mut self,
        world: &World<'_>,
        jobs: &mut Jobs<'_>,
        scheduler: &mut Scheduler,
        cx: &mut Context<'_>,
    ) {
        for (cs, bytes) in self.written.drain(..) {
            if let Some(server) = world.view(cs) {
                self.allowances.charge(cs, daily_bytes(server, cx.state), bytes, cx.now());
            }
        }
        self.room.review(world, jobs, |base| is_goal(base, cx.state));
        for chunk in [self.begun.next(cx.state), self.todo.next(cx.state)].concat() {
            if !jobs.is_busy(chunk)
                && self.knows_base_policies(chunk, cx.state)
                && self.look(chunk, world, jobs, scheduler, cx) == Outlook::Done
            {
                self.awaits_index.remove(&chunk);
                self.todo.chunks.remove(&chunk);
                self.begun.chunks.remove(&chunk);
                self.hurried.remove(&chunk);
            }
        }
    }

    /// A conversion can't be taken back, so that of a template's chunk waits for all that was set before its first turn.
    fn knows_base_policies(&mut self, chunk: ChunkId, state: &State) -> bool {
        if queries::knows_base_policies(state, chunk, state.applied()) {
            return true;
        }
        let awaited = *self.awaits_index.entry(chunk).or_insert(state.applied());
        queries::knows_base_policies(state, chunk, awaited)
            && !queries::BasePolicies::new(state).lags_behind(chunk, None)
    }

    fn look(
        &mut self,
        chunk: ChunkId,
        world: &World<'_>,
        jobs: &mut Jobs<'_>,
        scheduler: &mut Scheduler,
        cx: &mut Context<'_>,
    ) -> Outlook {
        let (state, registry) = (cx.state, world.servers.registry);
        let writer = jobs.take_sealer(chunk);
        let Some(view) = state.chunk(chunk) else { return Outlook::Done };
        let shard = view.primary().and_then(|cs| Some((cs, registry.conn_for(cs, chunk)?)));
        let task = state.chunks().coded().base_link(chunk).map(|link| ConvertTask {
            order: Order::of(chunk, link, state),
            link,
            epoch: view.epoch,
        });
        if let Some(ConvertTask { order: Order::Seal(base), .. }) = task
            && (writer.is_none() || shard.is_none())
        {
            jobs.propose(chunk, CodingOp::Sealed { chunk, base, sealed: None }, cx);
            return Outlook::Again;
        }
        if jobs.is_paused(chunk, cx.now()) {
            return self.later(chunk, state);
        }
        let Some(shard) = shard else {
            return self.cannot_begin(&view, Hindrance::NoPrimary, world, jobs, cx);
        };
        let Some(task) = task else {
            return self.look_at_replicated(&view, shard.1, world, jobs, scheduler, cx);
        };
        let ConvertTask { order, link, .. } = task;
        let wish = queries::wish_of_chunk(state, chunk);
        let is_measured = self.seen.get(&chunk).is_none_or(|seen| seen.is_settled);
        let verdict = match order {
            // The replicas may still have all data. A thaw then needs no fragment, and frees the chunk of the base.
            Order::Attach if is_lost(link.base, world) => Verdict::Thaw { is_outgrown: false },
            Order::Attach | Order::Measure => self.verdict(&view, link, wish, cx),
            _ => Verdict::Keep,
        };
        let is_too_full =
            || room::too_full(&view, room::thaw_bytes(chunk, link, state), |cs| world.view(cs)).is_some();
        let verdict = match verdict {
            Verdict::Thaw { is_outgrown: true } if is_too_full() => cost::gain_percent(&view, link, state)
                .map_or(verdict, |gain_percent| Verdict::Rebase { gain_percent }),
            verdict => verdict,
        };
        let step = match (order, verdict) {
            // Nothing measures or rebases a chunk that is being thawed, so it would keep its space for good.
            (Order::Thaw, _) if is_too_full() && state.level().has(Feature::ThriftyCoding) => {
                let task = ConvertTask { order: Order::EndThaw, ..task };
                return self.start(&view, task, shard, world, jobs, scheduler, cx);
            }
            // A trim may have made room since the last measurement.
            (Order::Measure, Verdict::Thaw { .. }) if is_too_full() && !is_measured => {
                return self.start(&view, task, shard, world, jobs, scheduler, cx);
            }
            (_, Verdict::Thaw { is_outgrown }) => {
                match self.begin_thaw(&view, link, shard.1, world, jobs, scheduler, cx) {
                    Ok(_) => thaw_step(is_outgrown, state),
                    Err(outlook) => return outlook,
                }
            }
            (_, Verdict::Recode(encoding)) if is_measured => {
                match self.recode(&view, link, encoding, shard.1, world, jobs, scheduler, cx) {
                    Ok(step) => step,
                    Err(outlook) => return outlook,
                }
            }
            (_, Verdict::Rebase { gain_percent }) if is_measured => {
                let waits = |chunk| self.todo.chunks.contains(&chunk);
                if !self.hurried.contains(&chunk) && self.backlog.is_outranked(shard.1, gain_percent, waits) {
                    return Outlook::Done;
                }
                if !may_convert(shard.1, world, scheduler) {
                    self.backlog.note_waiting(shard.1, chunk, gain_percent, waits);
                    return Outlook::Again;
                }
                self.backlog.end_wait(shard.1, chunk);
                let encoding =
                    state.chunks().coded().base(link.base).expect("a link keeps its base").encoding();
                match self.reseal(&view, link, encoding, Some(gain_percent), world, jobs, cx) {
                    Ok(step) => step,
                    // A base of which the chunk reads nothing is freed without a write.
                    Err(Hindrance::NoRoom) if link.usage.base_blocks == 0 => thaw_step(true, state),
                    Err(why) => return self.cannot_begin(&view, why, world, jobs, cx),
                }
            }
            (Order::Measure, _) if is_measured && self.hurried_head(chunk, state).is_some() => {
                return Outlook::Again;
            }
            (Order::Measure, _) if is_measured => return Outlook::Done,
            (Order::Rebase(to), _) if cost::is_goal_unwanted(chunk, to, state) || is_lost(to, world) => {
                ChunkStep::GiveUpRebase
            }
            (Order::Rebase(to), _) if is_check_due(chunk, link.base, to, world, jobs) => {
                let task = ConvertTask { order: Order::CheckRebase(to), ..task };
                return self.start(&view, task, shard, world, jobs, scheduler, cx);
            }
            _ => return self.start(&view, task, shard, world, jobs, scheduler, cx),
        };
        self.propose(&view, step, shard.1, world, jobs, scheduler, cx);
        Outlook::Again
    }

    /// Reserves the space of a thaw whose turn it is, and returns its source.
    fn begin_thaw(
        &mut self,
        view: &ChunkView,
        link: Link,
        conn: ConnId,
        world: &World<'_>,
        jobs: &mut Jobs<'_>,
        scheduler: &Scheduler,
        cx: &mut Context<'_>,
    ) -> Result<Option<ChunkId>, Outlook> {
        let (state, chunk) = (world.servers.state, view.chunk);
        let turn = self.turns.of_thaw(view, link, world, jobs);
        let source = self.await_turn(view, turn, world, jobs, cx)?;
        let bytes = room::thaw_bytes(chunk, link, state);
        let no_room = (!room::replicas_fit(view, bytes, world, jobs)).then_some(Hindrance::NoRoom);
        if let Some(why) = Hindrance::of_thaw(view, link, source.is_some(), world).or(no_room) {
            return Err(self.cannot_begin(view, why, world, jobs, cx));
        }
        // Until a thaw has begun, the administrator can take it back.
        if !may_convert(conn, world, scheduler) {
            return Err(Outlook::Again);
        }
        room::reserve_on_replicas(view, bytes, jobs);
        if source.is_none() {
            self.turns.note_thaw(chunk, link.base, state);
        }
        Ok(source)
    }

    /// The entry that begins a rebase to another encoding.
    fn recode(
        &mut self,
        view: &ChunkView,
        link: Link,
        encoding: Encoding,
        conn: ConnId,
        world: &World<'_>,
        jobs: &mut Jobs<'_>,
        scheduler: &Scheduler,
        cx: &mut Context<'_>,
    ) -> Result<ChunkStep, Outlook> {
        let turn = self.turns.of_recoding(view, link, encoding, world, jobs);
        let recoding = self.await_turn(view, turn, world, jobs, cx)?;
        if !may_convert(conn, world, scheduler) {
            return Err(Outlook::Again);
        }
        if let Some(why) = Hindrance::of_seal(view, Some(link), world) {
            return Err(self.cannot_begin(view, why, world, jobs, cx));
        }
        let step = match recoding {
            Recoding::Follow { base, bytes, members }
                if room::replicas_fit(view, bytes * members, world, jobs) =>
            {
                room::reserve_on_replicas(view, bytes * members, jobs);
                Ok(ChunkStep::Follow { base })
            }
            Recoding::Follow { .. } => Err(Hindrance::NoRoom),
            Recoding::Seal => {
                let old = cx.state.chunks().coded().base(link.base).expect("a link keeps its base");
                // More parity is not put off to spare the flash. Any other change ranks as a first seal.
                let gain_percent = (encoding.parity <= old.parity).then_some(100);
                let step = self.reseal(view, link, encoding, gain_percent, world, jobs, cx);
                step.inspect(|_| self.turns.note_recoding(view.chunk, link.base))
            }
        };
        step.map_err(|why| self.cannot_begin(view, why, world, jobs, cx))
    }

    fn await_turn<T>(
        &mut self,
        view: &ChunkView,
        turn: Turn<T>,
        world: &World<'_>,
        jobs: &mut Jobs<'_>,
        cx: &mut Context<'_>,
    ) -> Result<T, Outlook> {
        match turn {
            Turn::Now(how) => Ok(how),
            Turn::After(first) => Err(self.wait_for(first, view.chunk, cx.state)),
            Turn::Later => Err(self.later(view.chunk, cx.state)),
            Turn::Hindered(why) => Err(self.cannot_begin(view, why, world, jobs, cx)),
        }
    }

    /// The chunk that goes first is looked at soon, and as urgently as this one.
    fn wait_for(&mut self, first: ChunkId, chunk: ChunkId, state: &State) -> Outlook {
        if self.hurried.contains(&chunk) {
            self.hurried.insert(first);
        }
        self.add(first);
        self.later(chunk, state)
    }

    /// `encode --wait` must hear of a job that is due and can't begin, unless that only waits for other work.
    fn cannot_begin(
        &mut self,
        view: &ChunkView,
        why: Hindrance,
        world: &World<'_>,
        jobs: &mut Jobs<'_>,
        cx: &mut Context<'_>,
    ) -> Outlook {
        let awaits_reserve = why == Hindrance::NoRoom && self.room.is_reserve_taken(view);
        if self.hurried.contains(&view.chunk) && !awaits_reserve && !why.is_passing(view, world, jobs) {
            self.failed(view.chunk, &why.to_string(), jobs, cx);
        }
        self.later(view.chunk, cx.state)
    }

    /// A seal takes its slot at once, and a thaw takes one for this tick.
    fn propose(
        &mut self,
        view: &ChunkView,
        step: ChunkStep,
        conn: ConnId,
        world: &World<'_>,
        jobs: &mut Jobs<'_>,
        scheduler: &mut Scheduler,
        cx: &mut Context<'_>,
    ) {
        let (chunk, seals) = (view.chunk, matches!(step, ChunkStep::Seal { .. } | ChunkStep::Reseal { .. }));
        let needs_slot =
            seals || matches!(step, ChunkStep::Thaw { .. } | ChunkStep::ThawLine | ChunkStep::Follow { .. });
        let op = CodingOp::Chunk { chunk, epoch: view.epoch, step };
        if jobs.propose_for(chunk, op, seals.then_some(conn), cx) && needs_slot {
            self.add_begun(chunk);
            scheduler.take(Priority::Coding, world.servers.registry.shard_at(conn), &[]);
        }
    }

    /// Gives the primary its job, if it has a slot for it.
    fn start(
        &mut self,
        view: &ChunkView,
        task: ConvertTask,
        shard: (CsId, ConnId),
        world: &World<'_>,
        jobs: &mut Jobs<'_>,
        scheduler: &mut Scheduler,
        cx: &mut Context<'_>,
    ) -> Outlook {
        let (state, registry, chunk) = (cx.state, world.servers.registry, view.chunk);
        let (coded, ConvertTask { order, link, .. }) = (state.chunks().coded(), task);
        let placed = |base| placed(base, state, registry).expect("only a complete base is attached");
        let is_whole = |base| coded.base(base).is_some_and(|record| world.is_whole(record));
        let conversion = match order {
            Order::Seal(base) => {
                let record = coded.base(base).expect("a link keeps its base");
                let (encoding, places) = (record.encoding(), places(base, record, registry));
                let wish = queries::wish_of_chunk(state, chunk);
                if let Verdict::Rebase { gain_percent } = cost::verdict(view, link, wish, false, state) {
                    self.backlog.note_gain(base, gain_percent);
                }
                // The cost has decided about a rebase.
                let min_blocks = if base == link.base { min_blocks(state) } else { 0 };
                let compression = queries::compression_of_chunk(state, chunk);
                // Only a try tells what compression saves.
                let is_known =
                    base == link.base && (compression.is_none() || coded.outgrown(chunk).times > 0);
                let must_beat_replicas = cost::replicas_to_beat(view, encoding, state).filter(|_| is_known);
                let uses_reserve = self.room.uses_reserve(chunk);
                SealOrder {
                    base,
                    encoding,
                    places,
                    min_blocks,
                    compression,
                    must_beat_replicas,
                    uses_reserve,
                    followers: cost::followers(view, state).unwrap_or(u16::MAX),
                }
                .at_level(state.level())
            }
            _ if order.only_measures() && !may_measure(shard.1, jobs) => return Outlook::Again,
            _ if !order.only_measures() && !may_convert(shard.1, world, scheduler) => return Outlook::Again,
            Order::Measure
            | Order::EndRebase(_)
            | Order::CheckRebase(_)
            | Order::EndThaw
            | Order::Confirm => Conversion::Measure,
            // The replicas give their blocks up only to a base that has all its redundancy.
            Order::Attach if !is_whole(link.base) => {
                return self.cannot_begin(view, Hindrance::LacksFragment(link.base), world, jobs, cx);
            }
            Order::Rebase(to) if !is_whole(to) => {
                return self.cannot_begin(view, Hindrance::LacksFragment(to), world, jobs, cx);
            }
            Order::Attach => {
                let unlinked = related_clones(chunk, state).filter(|other| coded.base_link(*other).is_none());
                unlinked.for_each(|related_clone| self.add_begun(related_clone));
                Conversion::Attach(placed(link.base))
            }
            Order::Rebase(to) => {
                let line = || waiting_for(to, state);
                // One member reads both bases, and the others rely on its comparison.
                let equal = match self.equal.get(&to) {
                    Some(equal) => equal.clone(),
                    None if line().any(|member| jobs.is_running(member)) => return Outlook::Again,
                    None => {
                        line().for_each(|member| self.add_begun(member));
                        BlockSet::default()
                    }
                };
                if let Some((.., extents)) = coded.successors_of(link.base).find(|(base, ..)| *base == to) {
                    room::reserve_on_replicas(view, u64::from(extents) * EXTENT_BYTES, jobs);
                }
                Conversion::Rebase(Box::new(BaseChange { from: placed(link.base), to: placed(to), equal }))
            }
            Order::Thaw => match self.begin_thaw(view, link, shard.1, world, jobs, scheduler, cx) {
                Ok(Some(source)) => {
                    Conversion::ThawShared(Box::new(SharedThaw { placed: placed(link.base), source }))
                }
                Ok(None) => Conversion::Thaw(placed(link.base)),
                Err(outlook) => return outlook,
            },
        };
        if let Some(seen) = self.seen.get_mut(&chunk) {
            seen.is_settled = matches!(order, Order::Measure | Order::Rebase(_));
        }
        // A seal has had its slot since it was proposed.
        if !order.only_measures() && !matches!(order, Order::Seal(_)) {
            scheduler.take(Priority::Coding, registry.shard_at(shard.1), &[]);
        }
        let set = registry.chunk_set(view, state);
        let task = Task::Convert(ConvertTask { order, link, epoch: view.epoch });
        jobs.start(chunk, shard, task, |job| CodingCommand::Convert { job, set, conversion }, cx);
        match order {
            Order::Seal(base) | Order::Rebase(base) => self.tell_share(chunk, base, shard.1, cx),
            Order::Attach | Order::Thaw => self.tell_share(chunk, link.base, shard.1, cx),
            _ => {}
        }
        Outlook::Again
    }

    fn tell_share(&self, chunk: ChunkId, base: ChunkId, conn: ConnId, cx: &mut Context<'_>) {
        let most_percent = cx.state.cluster().config_number(config::COPY_SHARE_PERCENT);
        if let Some(percent) = self.backlog.share_percent(base, most_percent) {
            let command = CodingCommand::Share { chunk, percent, conversions: MAX_CONVERSIONS as u16 };
            cx.command_cs(conn, &CsCommand::Coding(Box::new(command)));
        }
    }

    /// The servers of a new base, with its space reserved. They must have the writes left for today that a job of this gain may
    /// take. A job without a gain, or of `pstorage encode`, asks no one.
    fn place(
        &mut self,
        view: &ChunkView,
        encoding: Encoding,
        gain_percent: Option<u64>,
        world: &World<'_>,
        jobs: &mut Jobs<'_>,
        cx: &mut Context<'_>,
    ) -> Option<Vec<CsId>> {
        let (gain_percent, Servers { state, now, .. }) =
            (gain_percent.filter(|_| !self.hurried.contains(&view.chunk)), world.servers);
        let may_write = |server: &CsView| {
            gain_percent
                .is_none_or(|gain| self.allowances.admits(server.cs, daily_bytes(server, state), gain, now))
        };
        self.room.place(view, encoding, &may_write, world, jobs, cx)
    }

    /// The entry that begins a rebase, or why it can't begin now.
    fn reseal(
        &mut self,
        view: &ChunkView,
        link: Link,
        encoding: Encoding,
        gain_percent: Option<u64>,
        world: &World<'_>,
        jobs: &mut Jobs<'_>,
        cx: &mut Context<'_>,
    ) -> Result<ChunkStep, Hindrance> {
        if let Some(why) = Hindrance::of_seal(view, Some(link), world) {
            return Err(why);
        }
        let servers = self.place(view, encoding, gain_percent, world, jobs, cx).ok_or(Hindrance::NoRoom)?;
        Ok(ChunkStep::Reseal { parity: encoding.parity, servers })
    }

    /// The chunk can't go on now. The scan does not know that somebody waits for it, and `health` judges a chunk with two bases
    /// by the old one.
    fn later(&self, chunk: ChunkId, state: &State) -> Outlook {
        let is_pressing = self.hurried.contains(&chunk) || state.chunks().coded().next_base(chunk).is_some();
        if is_pressing { Outlook::Again } else { Outlook::Done }
    }

    fn look_at_replicated(
        &mut self,
        view: &ChunkView,
        conn: ConnId,
        world: &World<'_>,
        jobs: &mut Jobs<'_>,
        scheduler: &mut Scheduler,
        cx: &mut Context<'_>,
    ) -> Outlook {
        let (state, chunk) = (cx.state, view.chunk);
        // Each try would write fragments up to a lost block.
        let is_ruled_out = is_unfit(view, state) || has_lost_blocks(chunk, state);
        let (Wish::Coded(encoding), false) = (queries::wish_of_chunk(state, chunk), is_ruled_out) else {
            return Outlook::Done;
        };
        let (shared, is_hurried) =
            (base_of_related_clones(chunk, world.servers), self.hurried.contains(&chunk));
        if shared.is_none() && (self.is_settled(chunk) && !is_hurried || !self.is_due(view, cx)) {
            return Outlook::Done;
        }
        if cost::replicas_to_beat(view, encoding, state).is_some() && cost::followers(view, state).is_none() {
            self.note_too_small(chunk, true, cx.now());
            return Outlook::Done;
        }
        self.seen.entry(chunk).and_modify(|seen| seen.is_settled = false); // The scan is to bring it back.
        if let Some(why) = Hindrance::of_seal(view, None, world) {
            return self.cannot_begin(view, why, world, jobs, cx);
        }
        let is_sealed_soon = |original: &ChunkView| {
            !is_unfit(original, state)
                && self.seen.get(&original.chunk).is_none_or(|seen| !seen.is_settled && !seen.was_too_small)
                && (is_hurried || self.is_due(original, cx))
        };
        let first = turns::sealed_before(view, encoding, world, jobs).filter(is_sealed_soon);
        let is_whole = |base| state.chunks().coded().base(base).is_some_and(|record| world.is_whole(record));
        let step = match (shared, first) {
            (Some(base), _) if is_whole(base) => ChunkStep::Share { base },
            (Some(base), _) => {
                return self.cannot_begin(view, Hindrance::LacksFragment(base), world, jobs, cx);
            }
            (None, Some(first)) => return self.wait_for(first.chunk, chunk, state),
            // A base of its own would store again what the two have in common.
            _ if related_clones(chunk, state).any(|related_clone| jobs.has_begun(related_clone)) => {
                return Outlook::Again;
            }
            _ if !may_convert(conn, world, scheduler) => return Outlook::Again,
            // A first seal frees about as much as it writes.
            _ => match self.place(view, encoding, Some(100), world, jobs, cx) {
                Some(servers) => ChunkStep::Seal { parity: encoding.parity, servers },
                None => return self.cannot_begin(view, Hindrance::NoRoom, world, jobs, cx),
            },
        };
        self.propose(view, step, conn, world, jobs, scheduler, cx);
        Outlook::Again
    }

    /// Whether a replicated chunk is old enough for a seal.
    fn is_due(&self, view: &ChunkView, cx: &Context<'_>) -> bool {
        let (state, coded) = (cx.state, cx.state.chunks().coded());
        let thaws = coded.outgrown(view.chunk).times;
        let needed = encode_after(state) * (1 << thaws.min(MAX_DOUBLINGS));
        let since_ms = coded.thawed_ms(view.chunk).or_else(|| coded.born_by_ms(view.chunk));
        let is_unchanged = |attr: wire::mds_api::FileAttr| {
            let changed_ms = attr.mtime_ns.max(attr.ctime_ns).max(0) as u64 / 1_000_000;
            !queries::is_written(state.namespace(), view.file)
                && Duration::from_millis(cx.wall_ms().saturating_sub(changed_ms)) >= needed
        };
        self.hurried.contains(&view.chunk)
            || age(since_ms, cx) >= needed
            || thaws == 0 && (view.is_shared || state.snapshots().is_frozen(view.file))
            || self.seen.get(&view.chunk).is_some_and(|seen| cx.now().since(seen.since) >= needed)
            || state.attr(view.file).is_ok_and(is_unchanged)
    }

    /// The chunk is not worth a base, or with `is_first` false another base.
    fn note_too_small(&mut self, chunk: ChunkId, is_first: bool, now: Timestamp) {
        self.hurried.remove(&chunk);
        // The last survey has come before, so any write since shows in the next one.
        let sequence = self.seen.get(&chunk).and_then(|seen| seen.sequence);
        let (is_settled, was_too_small, round) = (is_first, is_first, self.round);
        self.seen.insert(
            chunk,
            Seen { sequence, since: now, is_settled, was_too_small, round, measured_at: None },
        );
    }

    pub fn ended(
        &mut self,
        chunk: ChunkId,
        task: ConvertTask,
        end: JobEnd,
        jobs: &mut Jobs<'_>,
        found: &BTreeMap<ChunkId, CsId>,
        cx: &mut Context<'_>,
    ) {
        let outcome = match (task.order, end) {
            (Order::Seal(id), JobEnd::Sealed(base)) if base.id == id && base.is_valid() => {
                let fragments =
                    cx.state.chunks().coded().base(id).map_or(&[][..], |record| &record.fragments);
                let bytes = u64::from(base.stored_extents) * EXTENT_BYTES / base.digests.len() as u64;
                self.written.extend(fragments.iter().map(|fragment| (fragment.cs, bytes)));
                Ok(Some(CodingOp::Sealed { chunk, base: id, sealed: Some((&base).into()) }))
            }
            (Order::Seal(base), JobEnd::TooSmall) => {
                self.note_too_small(chunk, base == task.link.base, cx.now());
                Ok(Some(CodingOp::Sealed { chunk, base, sealed: None }))
            }
            (_, JobEnd::Measured { base, usage }) => {
                let measurement = Measurement { base, usage, data_extents: 0, equal: BlockSet::default() };
                self.measured(chunk, &task, measurement, false, found, cx.state)
            }
            (_, JobEnd::Counted(measurement)) => {
                self.measured(chunk, &task, *measurement, true, found, cx.state)
            }
            (_, JobEnd::Failed(why)) => Err(why),
            (_, _) => Err(OTHER_BASE.into()),
        };
        match outcome {
            Ok(op) => {
                // A measurement comes between two tries of a rebase, whose pauses must grow.
                if task.order != Order::Measure {
                    jobs.forget_failures(chunk);
                }
                op.into_iter().for_each(|op| _ = jobs.propose(chunk, op, cx));
            }
            Err(why) => self.failed(chunk, &why, jobs, cx),
        }
    }

    /// The entry for the result of a job, if it needs one. `is_counted`: the extents of data are known.
    fn measured(
        &mut self,
        chunk: ChunkId,
        &ConvertTask { order, link, epoch }: &ConvertTask,
        Measurement { base, usage, data_extents, equal }: Measurement,
        is_counted: bool,
        found: &BTreeMap<ChunkId, CsId>,
        state: &State,
    ) -> Result<Option<CodingOp>, String> {
        if base.as_ref().is_some_and(|base| !base.is_valid()) || !equal.is_valid() {
            return Err(OTHER_BASE.into());
        }
        if let Some(seen) = self.seen.get_mut(&chunk).filter(|seen| seen.is_settled) {
            seen.measured_at = Some(epoch);
        }
        let usage = usage.into();
        let measured =
            if is_counted { ChunkStep::Counted { usage, data_extents } } else { ChunkStep::Measured(usage) };
        let step = match (order, base) {
            (Order::Attach, Some(base)) if base.id == link.base => {
                self.hurried.remove(&chunk);
                self.seen.insert(chunk, Seen::default());
                measured
            }
            (Order::Measure, Some(base)) if base.id == link.base => {
                if !is_change(chunk, link, usage, is_counted.then_some(data_extents), &base, state) {
                    return Ok(None);
                }
                measured
            }
            (Order::Rebase(to), Some(base)) if base.id == to && is_counted => {
                self.hurried.remove(&chunk);
                match waiting_for(to, state).any(|member| member != chunk) {
                    true => self.equal.entry(to).or_default().add(&equal),
                    false => {
                        self.equal.remove(&to);
                        self.backlog.end_rebase(to);
                    }
                }
                ChunkStep::Rebased { base: to, usage, data_extents }
            }
            (Order::EndRebase(to), Some(base)) if [link.base, to].contains(&base.id) && is_counted => {
                ChunkStep::Rebased { base: base.id, usage, data_extents }
            }
            (Order::CheckRebase(to), Some(base)) if base.id == to && is_counted => {
                ChunkStep::Rebased { base: to, usage, data_extents }
            }
            // The chunk keeps the new base too, which may have what the old one has lost.
            (Order::CheckRebase(_), Some(base)) if base.id == link.base => {
                return Err(Hindrance::BaseUnreadable.to_string());
            }
            (Order::EndThaw, Some(base)) if base.id == link.base && is_counted => {
                ChunkStep::GiveUpThaw { usage, data_extents }
            }
            (Order::Thaw | Order::EndThaw, None) => {
                related_clones(chunk, state).for_each(|related_clone| self.add_begun(related_clone));
                // Beside a replicated clone, a thaw copies only the extents that the chunk has written to.
                let has_source = related_clones(chunk, state)
                    .any(|other| state.chunks().coded().base_link(other).is_none());
                let most_bytes =
                    if has_source { u64::from(link.usage.extents) * EXTENT_BYTES } else { u64::MAX };
                let bytes = most_bytes.min(u64::from(link.usage.base_blocks) * BLOCK_BYTES as u64);
                self.written.extend(state.chunks().in_sync(chunk).map(|cs| (cs, bytes)));
                self.seen.remove(&chunk);
                ChunkStep::Thawed
            }
            (Order::Confirm, base) => ChunkStep::Confirm(base.map(|base| {
                let server = |nth| found.get(&base.fragment(nth)).copied().unwrap_or(NO_SERVER);
                let servers: Vec<CsId> = (0..base.digests.len()).map(server).collect();
                let record = BaseRecord::new(base.geometry.encoding.parity, &servers, Some((&base).into()));
                (base.id, record, usage)
            })),
            _ => return Err(OTHER_BASE.into()),
        };
        Ok(Some(CodingOp::Chunk { chunk, epoch, step }))
    }

    fn failed(&mut self, chunk: ChunkId, why: &str, jobs: &mut Jobs<'_>, cx: &mut Context<'_>) {
        let stage = cx.state.chunks().coded().base_link(chunk).map(|link| link.stage);
        tracing::info!(chunk = chunk.0, ?stage, why, "conversion_failed");
        self.seen.get_mut(&chunk).into_iter().for_each(|seen| seen.is_settled = false);
        if let (TELL_AT_FAILURES, Some(view)) = (jobs.has_failed(chunk, why, cx.now()), cx.state.chunk(chunk))
        {
            let path = cx.state.path_of(view.file);
            let verb = if stage == Some(Stage::Thawing) { "thawed" } else { "coded" };
            let message = format!("Chunk {chunk} of {path} can't be {verb}, and is tried again: {why:.200}");
            cx.log_event("MDS", Severity::Warn, message);
        }
    }
}

/// The cost is that of a whole line, so all its members go.
fn thaw_step(is_outgrown: bool, state: &State) -> ChunkStep {
    match is_outgrown && state.level().has(Feature::ThriftyCoding) {
        true => ChunkStep::ThawLine,
        false => ChunkStep::Thaw { is_outgrown },
    }
}

fn may_measure(conn: ConnId, jobs: &Jobs<'_>) -> bool {
    let measures = |task: &&Task| matches!(task, Task::Convert(task) if task.only_measures());
    jobs.at(conn).filter(measures).count() < MEASURES_PER_SHARD
}

fn may_convert(conn: ConnId, world: &World<'_>, scheduler: &Scheduler) -> bool {
    world.servers.registry.shard_at(conn).is_some_and(|source| scheduler.may_send(source, Priority::Coding))
}

/// Whether a measurement is worth an entry in the log. Small changes are not, unless they are the last ones.
fn is_change(
    chunk: ChunkId,
    link: Link,
    usage: Usage,
    data_extents: Option<u32>,
    base: &Base,
    state: &State,
) -> bool {
    let Some(view) = state.chunk(chunk) else { return false };
    let is_final = view.is_shared || state.snapshots().is_frozen(view.file);
    let differs =
        |new: u32, old: u32, tolerated: u32| new.abs_diff(old) > if is_final { 0 } else { tolerated };
    let known = state.chunks().coded().data_extents_of(chunk);
    let wish = queries::wish_of_chunk(state, chunk);
    let verdict = |usage| cost::verdict(&view, Link { usage, ..link }, wish, false, state) == Verdict::Keep;
    // Salvage trusts a base of which the last measurement has found no block hidden.
    let begins_to_hide = link.usage.base_blocks == base.data_blocks && usage.base_blocks < base.data_blocks;
    begins_to_hide
        || differs(usage.extents, link.usage.extents, base.data_extents / 64)
        || differs(usage.base_blocks, link.usage.base_blocks, base.data_blocks / 32)
        || data_extents.is_some_and(|new| known.is_none_or(|old| differs(new, old, base.data_extents / 256)))
        || verdict(usage) != verdict(link.usage)
}

pub(super) fn has_lost_blocks(chunk: ChunkId, state: &State) -> bool {
    state.chunks().losses().of(chunk).next().is_some()
}

pub(super) fn is_readable(record: &BaseRecord, servers: Servers<'_>) -> bool {
    record.spare(|fragment| servers.fitness(fragment.cs).serves() && !fragment.is_damaged) >= 0
}

/// Whether too few fragments are on servers that are still waited for.
fn is_lost(base: ChunkId, world: &World<'_>) -> bool {
    let is_awaited = |cs| cs != NO_SERVER && world.fitness(cs).of_data() != Liveness::Offline;
    let record = world.servers.state.chunks().coded().base(base);
    record.is_none_or(|record| record.spare(|fragment| is_awaited(fragment.cs) && !fragment.is_damaged) < 0)
}

/// Whether a rebase should ask for the header, because the chunk may have left a base that can't be read. Such checks take
/// turns with the job, which can end without the old base if a related chunk has compared the two.
fn is_check_due(chunk: ChunkId, old: ChunkId, new: ChunkId, world: &World<'_>, jobs: &Jobs<'_>) -> bool {
    let (servers, coded) = (world.servers, world.servers.state.chunks().coded());
    let may_run = coded.base(new).is_some_and(|record| world.is_whole(record));
    !servers.phase().awaits_servers()
        && coded.base(old).is_some_and(|record| !is_readable(record, servers))
        && (!may_run || jobs.failures(chunk).is_multiple_of(2))
}

/// The chunks that are being rebased to a complete base.
fn waiting_for(base: ChunkId, state: &State) -> impl Iterator<Item = ChunkId> {
    let coded = state.chunks().coded();
    coded.users_of(base).take(MAX_USERS).filter(move |user| coded.next_base(*user) == Some(base))
}

/// Whether a base is being sealed, or chunks are on their way to it.
fn is_goal(base: ChunkId, state: &State) -> bool {
    let coded = state.chunks().coded();
    let is_on_way = |user| {
        coded.rebase_of(user).is_some_and(|rebase| rebase.to == base)
            || coded.base_link(user).is_some_and(|link| link.stage == Stage::Attaching)
    };
    coded.users_of(base).take(MAX_USERS).any(is_on_way)
}

/// The oldest snapshot of a chunk that has the same base. A rebase begins there.
fn oldest_on_base(chunk: ChunkId, state: &State) -> Option<ChunkId> {
    let chunks = state.chunks();
    let base_of = |chunk| chunks.coded().base_link(chunk).map(|link| link.base);
    let base = base_of(chunk)?;
    let is_frozen =
        |chunk| chunks.each_file_of(chunk).next().is_some_and(|file| state.snapshots().is_frozen(file));
    let original = |chunk: &ChunkId| chunks.ancestry().original_of(*chunk);
    let originals = std::iter::successors(original(&chunk), original).take(REACH);
    originals.take_while(|older| base_of(*older) == Some(base) && is_frozen(*older)).last()
}

pub(super) fn related_clones(chunk: ChunkId, state: &State) -> impl Iterator<Item = ChunkId> {
    state.chunks().families().related_clones(chunk).into_iter().flat_map(|side| side.take(REACH))
}

/// The base of the original, or else of the nearest related clone, that a replicated chunk wants and can read, if it has not outgrown that or a later one.
fn base_of_related_clones(chunk: ChunkId, servers: Servers<'_>) -> Option<ChunkId> {
    let (state, coded) = (servers.state, servers.state.chunks().coded());
    let Wish::Coded(encoding) = queries::wish_of_chunk(state, chunk) else { return None };
    let base_of = |related_clone| {
        let link = coded
            .base_link(related_clone)
            .filter(|link| matches!(link.stage, Stage::Attaching | Stage::Coded))?;
        Some(coded.next_base(related_clone).unwrap_or(link.base))
    };
    let suits = |record: &BaseRecord| record.encoding() == encoding && is_readable(record, servers);
    let original = state.chunks().ancestry().original_of(chunk);
    original
        .into_iter()
        .chain(related_clones(chunk, state))
        .filter_map(base_of)
        .find(|base| *base > coded.outgrown(chunk).base && coded.base(*base).is_some_and(suits))
}
