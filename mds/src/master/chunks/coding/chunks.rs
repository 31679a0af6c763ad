//! Makes chunks follow their `encoding`: seals those that are idle, and thaws those that writes have taken over.
//!
//! A slow scan asks the primaries for the last sequences of the chunks that are coded or are to be. A chunk is idle while
//! its sequence stays the same, and an overlay is measured when it has changed.
//!
//! Invariant: only the master that has proposed a base orders its fragments to be written, and only once. A second try
//! could mix other contents into them.

use super::jobs::{Jobs, Task};
use super::{World, lack_of_domains, placed, places};
use crate::master::chunks::placement::{CsView, Deviation};
use crate::master::chunks::scheduler::{Priority, Scheduler};
use crate::master::servers::Servers;
use crate::master::servers::registry::CsRegistry;
use crate::server::Context;
use crate::state::{
    BaseRecord, ChunkStep, ChunkView, CodingOp, Link, NO_SERVER, Refusal, Stage, State, Usage, Wish, config,
    queries,
};
use shards::numbers::ByNumber;
use shards::sorted::{SortedMap, SortedSet};
use shards::{BLOCK_BYTES, ConnId, Timestamp};
use std::time::Duration;
use wire::coding::{
    CodingCommand, Conversion, EXTENT_BLOCKS, Encoding, JobEnd, MAX_CODED_CHUNK_BYTES, Progress,
};
use wire::cs_api::CsCommand;
use wire::mds_api::Severity;
use wire::property::ENCODING;
use wire::{ChunkId, CsId, Epoch, FileId, Role, Sequence};

const SCAN_PER_TICK: usize = 500;
const LOOKS_PER_TICK: usize = 128;
/// The scan adds no chunks to a longer list: it meets them again.
const MAX_TODO: usize = 10_000;
/// The pause between scans is a quarter of `mds.encode.after`, within these limits.
const MIN_SCAN_PAUSE: Duration = Duration::from_secs(1);
const MAX_SCAN_PAUSE: Duration = Duration::from_secs(10);
/// Jobs of one shard that move no data.
const MEASURES_PER_SHARD: usize = 16;
/// Relatives on each side of a chunk whose base it may share.
const REACH: usize = 16;
/// The idle time of a chunk doubles at most this often.
const MAX_DOUBLINGS: u8 = 6;
/// The event log tells of a chunk when so many of its jobs have failed in a row.
const TELL_AT_FAILURES: u32 = 6;

/// `encode --wait` gives up on a chunk after so many. They take 16 s, which is enough for a chunk server to restart.
const GIVE_UP_AT_FAILURES: u32 = 7;

pub(super) struct ConvertTask {
    link: Link,
    epoch: Epoch,
}

impl ConvertTask {
    pub fn only_measures(&self) -> bool {
        matches!(self.link.stage, Stage::Coded | Stage::Unconfirmed)
    }
}

/// What the surveys have told of a chunk.
#[derive(Default)]
struct Seen {
    sequence: Option<Sequence>,
    since: Timestamp,
    /// At this sequence it was measured, or found too small.
    is_settled: bool,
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
    todo: SortedSet<ChunkId>,
    /// Chunks that `pstorage encode` has asked for.
    hurried: SortedSet<ChunkId>,
    /// Chunks whose base this master has proposed and not yet ordered, with the shard that is to write it.
    proposed: SortedMap<ChunkId, ConnId>,
    /// The last chunk that was looked at, and that the scan has read.
    looked_at: ChunkId,
    scanned: ChunkId,
    scan_at: Timestamp,
    round: u64,
    /// The newest chunk at this master's first scan.
    newest_inherited: Option<ChunkId>,
}

fn min_blocks(state: &State) -> u32 {
    (state.cluster().config_number(config::ENCODE_MIN_SIZE_MB) << 20).div_ceil(BLOCK_BYTES as u64) as u32
}

/// Whether the size of its file rules a base out. The chunk may hold still less.
fn is_unfit(view: &ChunkView, state: &State) -> bool {
    state.attr(view.file).ok().is_none_or(|attr| {
        let chunk_bytes = u64::from(attr.chunk_bytes);
        let bytes = attr.size_bytes.saturating_sub(u64::from(view.index) * chunk_bytes).min(chunk_bytes);
        attr.chunk_bytes > MAX_CODED_CHUNK_BYTES
            || bytes.div_ceil(BLOCK_BYTES as u64) < min_blocks(state).max(1).into()
    })
}

/// Whether a chunk is to leave its base, and if so whether writes are the reason.
fn reason_to_thaw(chunk: ChunkId, link: Link, state: &State) -> Option<bool> {
    let is_complete = matches!(link.stage, Stage::Attaching | Stage::Coded);
    let record = state.chunks().coded().base(link.base).filter(|_| is_complete)?;
    if ![Wish::Unset, Wish::Coded(record.encoding())].contains(&queries::wish_of_chunk(state, chunk)) {
        return Some(false);
    }
    let (sealed, Usage { extents, base_blocks }) = (record.sealed.as_ref()?, link.usage);
    // A base that others keep costs this chunk nothing, so leaving it pays much later.
    let is_outgrown = match state.chunks().coded().users_of(link.base).nth(1) {
        None => 4 * extents >= sealed.data_extents || 2 * base_blocks < sealed.data_blocks,
        Some(_) => 4 * extents >= 3 * sealed.data_extents || base_blocks == 0,
    };
    (link.stage == Stage::Coded && is_outgrown).then_some(true)
}

impl Converter {
    pub fn occupy(&self, scheduler: &mut Scheduler, registry: &CsRegistry) {
        self.proposed
            .values()
            .for_each(|conn| scheduler.take(Priority::Coding, registry.shard_at(*conn), &[]));
    }

    fn add(&mut self, chunk: ChunkId) {
        if self.todo.len() < MAX_TODO + self.hurried.len() {
            self.todo.insert(chunk);
        }
    }

    pub fn scan(&mut self, registry: &CsRegistry, cx: &mut Context<'_>) {
        let (state, now) = (cx.state, cx.now());
        if now < self.scan_at {
            return;
        }
        self.newest_inherited.get_or_insert(state.chunks().newest());
        let is_used = self.scanned > ChunkId(0)
            || state.chunks().coded().has_links()
            || state.namespace().properties().files_with(ENCODING).next().is_some();
        let chunks = state
            .chunks()
            .within_budget(state.chunks().ids_after(self.scanned), if is_used { SCAN_PER_TICK } else { 0 });
        let mut surveys: SortedMap<ConnId, Vec<ChunkId>> = SortedMap::new();
        for &chunk in &chunks {
            let link = state.chunks().coded().base_link(chunk);
            if link.is_some_and(|link| {
                link.stage != Stage::Coded || reason_to_thaw(chunk, link, state).is_some()
            }) {
                self.add(chunk);
            } else if link.is_some() || matches!(queries::wish_of_chunk(state, chunk), Wish::Coded(_)) {
                let view = state.chunk(chunk).filter(|view| link.is_some() || !is_unfit(view, state));
                let conn = view.and_then(|view| registry.conn_for(view.primary()?, chunk));
                conn.into_iter().for_each(|conn| surveys.entry(conn).or_default().push(chunk));
            }
        }
        for (conn, chunks) in surveys {
            cx.command_cs(conn, &CsCommand::Coding(Box::new(CodingCommand::Survey(chunks))));
        }
        let has_next = |last: &ChunkId| state.chunks().ids_after(*last).next().is_some();
        self.scanned = chunks.last().copied().filter(has_next).unwrap_or_default();
        if self.scanned == ChunkId(0) {
            let idle = Duration::from_secs(state.cluster().config_number(config::ENCODE_AFTER_S));
            self.scan_at = now.after(if is_used {
                (idle / 4).clamp(MIN_SCAN_PAUSE, MAX_SCAN_PAUSE)
            } else {
                MIN_SCAN_PAUSE
            });
            self.round += 1;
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
            let new = || Seen { sequence: Some(sequence), since: now, is_settled, round: self.round };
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

    pub fn hurry(&mut self, file: FileId, jobs: &mut Jobs, state: &State) {
        let chunks = state.chunks_of(file, 0).map(|view| view.chunk);
        for chunk in chunks {
            self.todo.insert(chunk);
            self.hurried.insert(chunk);
            // The administrator may have removed the cause.
            if jobs.failures(chunk) >= GIVE_UP_AT_FAILURES {
                jobs.forget_failures(chunk);
            }
        }
    }

    /// See [`wire::coding::CodingReply::Failures`].
    pub fn failures(&self, file: FileId, jobs: &Jobs, state: &State) -> u64 {
        let mut failures = 0;
        for (_, chunk) in queries::chunk_ids_of(state, file, 0) {
            if self.hurried.contains(&chunk) {
                if jobs.failures(chunk) < GIVE_UP_AT_FAILURES {
                    return 0;
                }
                failures += 1;
            } else if state.chunks().losses().of(chunk).next().is_some()
                && state.chunks().coded().base_link(chunk).is_none()
                && matches!(queries::wish_of_chunk(state, chunk), Wish::Coded(_))
            {
                failures += 1;
            }
        }
        failures
    }

    pub fn progress(&self, file: FileId, servers: Servers<'_>) -> Result<Progress, Refusal> {
        let (state, mut progress) = (servers.state, Progress::default());
        let domain = state.namespace().policy(file)?.domain;
        if let Wish::Coded(encoding) = queries::wish_of_file(state, file) {
            progress.encoding = Some(encoding);
            progress.obstacle = lack_of_domains(encoding, domain, &servers.candidates());
        }
        if state.recovery().is_some() {
            progress.obstacle = Some("nothing is sealed until the recovery is finished".into());
        }
        for view in state.chunks_of(file, 0) {
            let (chunk, link) = (view.chunk, state.chunks().coded().base_link(view.chunk));
            let changes =
                |link: Link| link.stage != Stage::Coded || reason_to_thaw(chunk, link, state) == Some(false);
            let is_small =
                || is_unfit(&view, state) || self.seen.get(&chunk).is_some_and(|seen| seen.is_settled);
            progress.chunks += 1;
            progress.requested += u64::from(self.hurried.contains(&chunk));
            match link {
                _ if link.is_some_and(changes) => progress.pending += 1,
                Some(_) => progress.coded += 1,
                None if self.hurried.contains(&chunk) => progress.pending += 1,
                None => progress.small += u64::from(is_small()),
            }
        }
        Ok(progress)
    }

    /// Looks at the next chunks of the list, which take turns.
    pub fn work(
        &mut self,
        world: &World<'_>,
        jobs: &mut Jobs,
        scheduler: &mut Scheduler,
        cx: &mut Context<'_>,
    ) {
        let later = self.todo.range(self.looked_at..).filter(|chunk| **chunk != self.looked_at);
        let earlier = self.todo.iter().take_while(|chunk| **chunk <= self.looked_at);
        for chunk in cx.state.chunks().within_budget(later.chain(earlier).copied(), LOOKS_PER_TICK) {
            self.looked_at = chunk;
            if !jobs.is_busy(chunk) && self.look(chunk, world, jobs, scheduler, cx) == Outlook::Done {
                self.todo.remove(&chunk);
                self.hurried.remove(&chunk);
            }
        }
    }

    fn look(
        &mut self,
        chunk: ChunkId,
        world: &World<'_>,
        jobs: &mut Jobs,
        scheduler: &mut Scheduler,
        cx: &mut Context<'_>,
    ) -> Outlook {
        let (state, registry) = (cx.state, world.servers.registry);
        let writer = self.proposed.remove(&chunk);
        let Some(view) = state.chunk(chunk) else { return Outlook::Done };
        let shard = view.primary().and_then(|cs| Some((cs, registry.conn_for(cs, chunk)?)));
        let link = state.chunks().coded().base_link(chunk);
        if let Some(link) =
            link.filter(|link| link.stage == Stage::Sealing && (writer.is_none() || shard.is_none()))
        {
            jobs.propose(chunk, CodingOp::Sealed { chunk, base: link.base, sealed: None }, cx);
            return Outlook::Again;
        }
        let Some(shard) = shard.filter(|_| !jobs.is_paused(chunk, cx.now())) else {
            return self.later(chunk);
        };
        let Some(link) = link else {
            return self.look_at_replicated(&view, shard.1, world, jobs, scheduler, cx);
        };
        if let Some(is_outgrown) = reason_to_thaw(chunk, link, state) {
            if !has_room_to_thaw(&view, link, world) {
                return self.later(chunk);
            }
            jobs.propose(
                chunk,
                CodingOp::Chunk { chunk, epoch: view.epoch, step: ChunkStep::Thaw { is_outgrown } },
                cx,
            );
            return Outlook::Again;
        }
        let task = ConvertTask { link, epoch: view.epoch };
        let placed = || placed(link.base, state, registry).expect("only a complete base is attached");
        let conversion = match link.stage {
            Stage::Sealing => {
                let record = state.chunks().coded().base(link.base).expect("a link keeps its base");
                let (encoding, places) = (record.encoding(), places(link.base, record, registry));
                Conversion::Seal { base: link.base, encoding, places, min_blocks: min_blocks(state) }
            }
            Stage::Coded if self.seen.get(&chunk).is_none_or(|seen| seen.is_settled) => return Outlook::Done,
            _ if task.only_measures() && !may_measure(shard.1, jobs) => return Outlook::Again,
            _ if !task.only_measures() && !may_convert(shard.1, world, scheduler) => return Outlook::Again,
            Stage::Coded | Stage::Unconfirmed => Conversion::Measure,
            // The replicas give their blocks up only to a base that has all its redundancy.
            Stage::Attaching
                if state.chunks().coded().base(link.base).is_some_and(|record| world.is_whole(record)) =>
            {
                Conversion::Attach(placed())
            }
            Stage::Attaching => return self.later(chunk),
            Stage::Thawing => Conversion::Thaw(placed()),
        };
        if let Some(seen) = self.seen.get_mut(&chunk) {
            seen.is_settled = link.stage == Stage::Coded;
        }
        // A seal has had its slot since it was proposed.
        if !task.only_measures() && link.stage != Stage::Sealing {
            scheduler.take(Priority::Coding, registry.shard_at(shard.1), &[]);
        }
        let set = registry.chunk_set(&view, state);
        jobs.start(
            chunk,
            shard,
            Task::Convert(task),
            |job| CodingCommand::Convert { job, set, conversion },
            cx,
        );
        Outlook::Again
    }

    /// The chunk can't go on now. The scan does not know that somebody waits for it.
    fn later(&self, chunk: ChunkId) -> Outlook {
        if self.hurried.contains(&chunk) { Outlook::Again } else { Outlook::Done }
    }

    fn look_at_replicated(
        &mut self,
        view: &ChunkView,
        conn: ConnId,
        world: &World<'_>,
        jobs: &mut Jobs,
        scheduler: &mut Scheduler,
        cx: &mut Context<'_>,
    ) -> Outlook {
        let (state, chunk) = (cx.state, view.chunk);
        let is_small = || {
            is_unfit(view, state)
                || self.seen.get(&chunk).is_some_and(|seen| seen.is_settled) && !self.hurried.contains(&chunk)
        };
        let (Wish::Coded(encoding), false) = (queries::wish_of_chunk(state, chunk), is_small()) else {
            return Outlook::Done;
        };
        if state.chunks().losses().of(chunk).next().is_some() {
            return Outlook::Done; // Each try would write fragments up to the lost block.
        }
        let is_healthy = view.replicas.len() >= view.policy.minimum.into()
            && view.replicas.iter().all(|(cs, role)| *role == Role::InSync && world.fitness(*cs).serves());
        if !is_healthy || state.recovery().is_some() {
            return self.later(chunk);
        }
        let relatives =
            || state.chunks().families().relatives(chunk).into_iter().flat_map(|side| side.take(REACH));
        let shared = relatives().filter_map(|relative| base_to_share(chunk, relative, encoding, state));
        let mut shared = shared.filter_map(|base| Some((base, state.chunks().coded().base(base)?)));
        let step = match shared
            .find(|(_, record)| record.spare(|f| world.fitness(f.cs).serves() && !f.is_damaged) >= 0)
        {
            Some((base, record)) if world.is_whole(record) => ChunkStep::Share { base },
            Some(_) => return self.later(chunk),
            None if !self.is_idle(view, cx) => return Outlook::Done,
            // A base of its own would store again what the two have in common.
            None if relatives()
                .any(|relative| jobs.is_busy(relative) || self.proposed.contains_key(&relative)) =>
            {
                return Outlook::Again;
            }
            None if !may_convert(conn, world, scheduler) => return Outlook::Again,
            None => match place(view, encoding, world, cx) {
                Some(servers) => ChunkStep::Seal { parity: encoding.parity, servers },
                None => return self.later(chunk),
            },
        };
        let seals = matches!(step, ChunkStep::Seal { .. });
        if jobs.propose(chunk, CodingOp::Chunk { chunk, epoch: view.epoch, step }, cx) && seals {
            self.proposed.insert(chunk, conn);
            scheduler.take(Priority::Coding, world.servers.registry.shard_at(conn), &[]);
        }
        Outlook::Again
    }

    fn is_idle(&self, view: &ChunkView, cx: &Context<'_>) -> bool {
        let (state, thaws) = (cx.state, cx.state.chunks().coded().outgrown(view.chunk).times);
        let needed = Duration::from_secs(
            state.cluster().config_number(config::ENCODE_AFTER_S) << thaws.min(MAX_DOUBLINGS),
        );
        let is_unchanged = |attr: wire::mds_api::FileAttr| {
            let changed_ms = attr.mtime_ns.max(attr.ctime_ns).max(0) as u64 / 1_000_000;
            !queries::is_written(state.namespace(), view.file)
                && Duration::from_millis(cx.wall_ms().saturating_sub(changed_ms)) >= needed
        };
        self.hurried.contains(&view.chunk)
            || thaws == 0 && (view.is_shared || state.snapshots().is_frozen(view.file))
            || self.seen.get(&view.chunk).is_some_and(|seen| cx.now().since(seen.since) >= needed)
            || state.attr(view.file).is_ok_and(is_unchanged)
    }

    pub fn ended(
        &mut self,
        chunk: ChunkId,
        ConvertTask { link, epoch }: ConvertTask,
        end: JobEnd,
        jobs: &mut Jobs,
        found: &SortedMap<ChunkId, CsId>,
        cx: &mut Context<'_>,
    ) {
        let (state, now) = (cx.state, cx.now());
        let sealed = |sealed| Some(CodingOp::Sealed { chunk, base: link.base, sealed });
        let step = |step| Some(CodingOp::Chunk { chunk, epoch, step });
        let is_linked = |base: &wire::coding::Base| base.id == link.base && base.is_valid();
        let op = match (link.stage, end) {
            (Stage::Sealing, JobEnd::Sealed(base)) if is_linked(&base) => sealed(Some((&base).into())),
            (Stage::Sealing, JobEnd::TooSmall) => {
                self.hurried.remove(&chunk);
                // The last survey has come before the job, so any write since shows in the next one.
                let sequence = self.seen.get(&chunk).and_then(|seen| seen.sequence);
                self.seen.insert(chunk, Seen { sequence, since: now, is_settled: true, round: self.round });
                sealed(None)
            }
            (Stage::Attaching, JobEnd::Measured { base: Some(base), usage }) if is_linked(&base) => {
                self.hurried.remove(&chunk);
                self.seen.insert(chunk, Seen::default());
                step(ChunkStep::Measured(usage.into()))
            }
            (Stage::Coded, JobEnd::Measured { base: Some(base), usage }) if is_linked(&base) => {
                let measured = Link { usage: usage.into(), ..link };
                // Small changes are not worth an entry in the log.
                let is_news = usage.extents.abs_diff(link.usage.extents) > base.data_extents / 32
                    || usage.base_blocks.abs_diff(link.usage.base_blocks) > base.data_blocks / 32
                    || reason_to_thaw(chunk, measured, state) != reason_to_thaw(chunk, link, state);
                step(ChunkStep::Measured(measured.usage)).filter(|_| is_news)
            }
            (Stage::Thawing, JobEnd::Measured { base: None, .. }) => {
                self.seen.remove(&chunk);
                step(ChunkStep::Thawed)
            }
            (Stage::Unconfirmed, JobEnd::Measured { base, usage })
                if base.iter().all(|base| base.is_valid()) =>
            {
                step(ChunkStep::Confirm(base.map(|base| {
                    let server = |nth| found.get(&base.fragment(nth)).copied().unwrap_or(NO_SERVER);
                    let servers: Vec<CsId> = (0..base.digests.len()).map(server).collect();
                    let record =
                        BaseRecord::new(base.geometry.encoding.parity, &servers, Some((&base).into()));
                    (base.id, record, usage.into())
                })))
            }
            (stage, end) => return self.failed(chunk, stage, &end, jobs, cx),
        };
        jobs.forget_failures(chunk);
        op.into_iter().for_each(|op| _ = jobs.propose(chunk, op, cx));
    }

    fn failed(&mut self, chunk: ChunkId, stage: Stage, end: &JobEnd, jobs: &mut Jobs, cx: &mut Context<'_>) {
        let why =
            if let JobEnd::Failed(why) = end { why } else { "its header names another base than the master" };
        tracing::info!(chunk = chunk.0, ?stage, why, "conversion_failed");
        self.seen.get_mut(&chunk).into_iter().for_each(|seen| seen.is_settled = false);
        if let (TELL_AT_FAILURES, Some(view)) = (jobs.has_failed(chunk, cx.now()), cx.state.chunk(chunk)) {
            let (path, verb) =
                (cx.state.path_of(view.file), if stage == Stage::Thawing { "thawed" } else { "coded" });
            let message = format!("Chunk {chunk} of {path} can't be {verb}, and is tried again: {why:.200}");
            cx.log_event("MDS", Severity::Warn, message);
        }
    }
}

fn may_measure(conn: ConnId, jobs: &Jobs) -> bool {
    let measures = |task: &&Task| matches!(task, Task::Convert(task) if task.only_measures());
    jobs.at(conn).filter(measures).count() < MEASURES_PER_SHARD
}

fn may_convert(conn: ConnId, world: &World<'_>, scheduler: &Scheduler) -> bool {
    world.servers.registry.shard_at(conn).is_some_and(|source| scheduler.may_send(source, Priority::Coding))
}

/// The base of a relative, if the chunk has not outgrown it or a later one.
fn base_to_share(chunk: ChunkId, relative: ChunkId, encoding: Encoding, state: &State) -> Option<ChunkId> {
    let coded = state.chunks().coded();
    let link =
        coded.base_link(relative).filter(|link| matches!(link.stage, Stage::Attaching | Stage::Coded))?;
    (state.chunks().coded().base(link.base)?.encoding() == encoding
        && link.base > state.chunks().coded().outgrown(chunk).base)
        .then_some(link.base)
}

fn has_room_to_thaw(view: &ChunkView, link: Link, world: &World<'_>) -> bool {
    let bytes = u64::from(link.usage.base_blocks.next_multiple_of(EXTENT_BLOCKS)) * BLOCK_BYTES as u64;
    view.in_sync().all(|cs| world.view(cs).is_some_and(|server| server.room_bytes() >= bytes))
}

/// A server for each fragment, each in a failure domain of its own.
fn place(view: &ChunkView, encoding: Encoding, world: &World<'_>, cx: &mut Context<'_>) -> Option<Vec<CsId>> {
    let (pool, count) = (world.pool, encoding.fragments());
    let is_open = |view: &CsView| pool.is_open(view);
    let mut chosen = pool.place(&view.policy, (count, count), &[], &is_open, &mut || cx.io.random())?;
    let set = pool.views(&chosen);
    // The emptiest servers are chosen first, and would get all the reads.
    chosen.rotate_left(cx.io.random() as usize % count);
    (Deviation::of(&set, &view.policy).shared == 0).then_some(chosen)
}
