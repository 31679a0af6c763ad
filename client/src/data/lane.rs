//! A lane: a state machine that takes requests from front ends and sends them to shards.
//!
//! With a [`Permit`] for the file, a read or write of whole blocks within one chunk takes one attempt, and allocates
//! nothing. Any other request is *forwarded* to the control node, which sends a permit with the result. If an attempt
//! fails, the control node *resumes* the request: it alone repeats, refreshes maps and gives up.
//!
//! Invariants:
//! - every request completes exactly once;
//! - a read completes only if its permit and the session's leases are still valid when the data has arrived;
//! - a write holds its claim from before it is sent until it completes.

use super::attempt::{Attempt, End, Job, Owner, Report, Route};
use super::bases::Written;
use super::links::{Identity, Links};
use super::permit::{Claim, Permit, Shared, Terms, Writer};
use super::request::{Completion, Op, Outcome, Request, Ticket, ToControl, ToLane};
use super::route::Router;
use super::volume_meter::{VolumeCounts, VolumeMeter};
use crate::call::{Handle, PendingRequest, Stats};
use crate::config::{ClientConfig, TICK};
use crate::core::traces::{PartTrace, TELL_EVERY, WAITS_LONG};
use crate::error::{ClientError, Result};
use shards::numbers::ByNumber;
use shards::sorted::SortedMap;
use shards::{BLOCK_BYTES, Buf, ConnId, Io, RawFrame, TimerId, Timestamp};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use wire::mds_api::{ChunkMap, DelayCause, WaitReason};
use wire::trace::SlowLog;
use wire::{CsId, FileId, MAX_IO_BYTES, Status, TraceId};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// With more requests in flight, a lane hardly sleeps, and the latency of one request matters little. It then gives way
/// to other threads, such as the lane of a client with a short queue.
const DEEP_QUEUE: usize = 64;

/// Timers of lanes carry this in their top byte.
const TIMER_SPACE: u64 = 0x08 << 56;
const HEDGE_TIMER: u32 = 1;

fn timer(lane: usize, number: u32) -> TimerId {
    TimerId(TIMER_SPACE | (lane as u64) << 32 | u64::from(number))
}

/// Where one front end takes its completions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Port(u64);

#[derive(Default)]
struct Completions {
    ready: VecDeque<Completion>,
    /// Requests that were submitted, and whose completions were not taken yet.
    pending: usize,
    submitted: u64,
}

/// The lane's copy of a file's permit. Only this lane touches the reference counts.
struct Lent {
    terms: Arc<Terms>,
    size: u64,
    is_recorded: bool,
    maps: ByNumber<u32, LentMap>,
}

type LentMap = (Arc<ChunkMap>, Option<Arc<Written>>);

/// A request in the table.
struct Pending {
    port: Port,
    tag: u64,
    state: State,
}

enum State {
    /// The control node does all of it.
    Forwarded,
    /// With the id of its attempt.
    Sent(Begun, u64),
    Resumed(Begun),
}

/// A read or write that this lane has begun.
struct Begun {
    terms: Arc<Terms>,
    offset: u64,
    len: u32,
    /// Of a write.
    claim: Option<Claim>,
    began: Timestamp,
}

impl Begun {
    fn unanswered_by(&self, cs: CsId) -> String {
        let (file, index) = (self.terms.handle.file, self.offset / self.terms.chunk_bytes);
        format!("data of file {file} in its chunk {index}: chunk server {cs} has not answered")
    }
}

/// Why a lane does not begin a request.
enum Unfit {
    /// A permit, or a better one, would help.
    NoPermit,
    Otherwise,
}

pub struct Lane {
    number: usize,
    io_timeout: Duration,
    slow_request: Duration,
    shared: Arc<Shared>,
    pub(crate) links: Links,
    router: Router,
    permits: ByNumber<FileId, Lent>,
    requests: ByNumber<u64, Pending>,
    ports: SortedMap<Port, Completions>,
    last_id: u64,
    /// Messages for the control node. Whoever runs the lane delivers them.
    pub(crate) outbox: VecDeque<ToControl>,
    /// Reports of the control node's own attempts.
    pub(crate) part_reports: VecDeque<Report>,
    /// Since the control node last took them. Forwarded requests are counted there.
    stats: Stats,
    pub(crate) loads: super::meter::Loads,
    volume_meter: Option<Box<VolumeMeter>>,
    ticked_at: Timestamp,
    slow_log: SlowLog,
    /// When the log may next tell of a request that waits long.
    tell_at: Timestamp,
}

impl Lane {
    pub(crate) fn new(number: usize, config: &ClientConfig, shared: Arc<Shared>) -> Lane {
        assert!(number < super::MAX_LANES, "lane {number}");
        Lane {
            number,
            io_timeout: config.io_timeout,
            slow_request: config.slow_request,
            links: Links::new(number as u8, Identity::of(config), shared.clone()),
            shared,
            router: Router::new(timer(number, HEDGE_TIMER)),
            permits: ByNumber::default(),
            requests: ByNumber::default(),
            ports: SortedMap::default(),
            last_id: 0,
            outbox: VecDeque::new(),
            part_reports: VecDeque::new(),
            stats: Stats::default(),
            loads: Default::default(),
            volume_meter: None,
            ticked_at: Timestamp(0),
            slow_log: SlowLog::default(),
            tell_at: Timestamp(0),
        }
    }

    pub fn number(&self) -> usize {
        self.number
    }

    pub fn owns(&self, conn: ConnId) -> bool {
        self.links.owns(conn)
    }

    /// The timer with this number, among those of all lanes. The control node's tick serves for lane 0.
    pub(super) fn timer(&self, number: u32) -> TimerId {
        timer(self.number, number)
    }

    pub fn owns_timer(&self, id: TimerId) -> bool {
        id.0 >> 32 == self.timer(0).0 >> 32
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(crate) fn count_volumes(&mut self) {
        self.volume_meter = Some(Box::default());
    }

    pub(crate) fn counts_volumes(&self) -> bool {
        self.volume_meter.is_some()
    }

    pub(crate) fn take_volume_counts(&mut self) -> Vec<(FileId, VolumeCounts)> {
        self.volume_meter.as_mut().map_or_else(Vec::new, |meter| meter.take())
    }

    // Front ends.

    pub fn open_port(&mut self) -> Port {
        let port = Port(self.next_id());
        self.ports.insert(port, Completions::default());
        port
    }

    /// The port's requests go on, and their completions are dropped.
    pub fn close_port(&mut self, port: Port) {
        self.ports.remove(&port);
    }

    pub(super) fn completion(&mut self, port: Port) -> Option<Completion> {
        let completions = self.ports.get_mut(&port)?;
        let completion = completions.ready.pop_front()?;
        completions.pending -= 1;
        Some(completion)
    }

    #[inline]
    pub(super) fn has_completions(&self, port: Port) -> bool {
        self.ports.get(&port).is_some_and(|completions| !completions.ready.is_empty())
    }

    pub(super) fn pending(&self, port: Port) -> usize {
        self.ports.get(&port).map_or(0, |completions| completions.pending)
    }

    pub(super) fn submitted(&self, port: Port) -> u64 {
        self.ports.get(&port).map_or(0, |completions| completions.submitted)
    }

    /// `op`: the request, or why the front end refuses it.
    pub(super) fn submit(&mut self, io: &mut dyn Io, port: Port, tag: u64, op: Result<Op>) {
        let completions = self.ports.get_mut(&port).expect("a queue's port is open");
        completions.pending += 1;
        completions.submitted += 1;
        let op = match op {
            Ok(op) => op,
            Err(why) => return self.complete(port, tag, Err(why)),
        };
        // Completed writes are durable, and under a permit no write of this client has completed that is not.
        if matches!(op.request, Request::Flush) && self.permit(op.handle).is_some() {
            self.stats.fsyncs += 1;
            return self.complete(port, tag, Ok(Outcome::Done));
        }
        let id = self.next_id();
        if let Some(meter) = &mut self.volume_meter {
            meter.submitted(id, &op, io.now());
        }
        let state = match self.admit(&op, io.now()) {
            Ok((begun, (map, written))) => {
                let job = match (op.request, &begun.terms.cipher) {
                    (Request::Write { offset, data }, Some(cipher)) => {
                        Job::Write(cipher.encrypt(offset, &data))
                    }
                    (Request::Write { data, .. }, None) => Job::Write(data),
                    _ => Job::Read,
                };
                let attempt = Attempt {
                    owner: Owner::Request(id),
                    job,
                    map,
                    written,
                    lease: begun.terms.lease,
                    offset: (begun.offset % begun.terms.chunk_bytes) as u32,
                    len: begun.len,
                    trace: TraceId::new(self.links.identity.client, id),
                    is_traced: false,
                    is_read_only: begun.terms.claims.is_none(),
                    route: Route::default(),
                };
                State::Sent(begun, self.start(io, attempt))
            }
            Err(unfit) => {
                let (ticket, wants_permit) = (self.ticket(id), matches!(unfit, Unfit::NoPermit));
                self.outbox.push_back(ToControl::Forward { ticket, op, wants_permit });
                State::Forwarded
            }
        };
        self.requests.insert(id, Pending { port, tag, state });
        self.take_reports(io);
    }

    fn ticket(&self, request: u64) -> Ticket {
        Ticket { lane: self.number, request }
    }

    #[inline]
    fn permit(&self, handle: Handle) -> Option<&Lent> {
        self.permits.get(&handle.file).filter(|lent| lent.terms.handle == handle && lent.terms.hold())
    }

    pub(super) fn is_known_to_reach(&self, handle: Handle, end: u64) -> bool {
        self.permit(handle).is_some_and(|lent| end <= lent.size)
    }

    /// Decides whether this lane begins a request, and claims the blocks of a write.
    fn admit(&mut self, op: &Op, now: Timestamp) -> std::result::Result<(Begun, LentMap), Unfit> {
        let is_write = match op.request {
            Request::Read { .. } => false,
            Request::Write { .. } if !op.how.may_wait => true,
            _ => return Err(Unfit::Otherwise),
        };
        let bytes = op.request.bytes().ok_or(Unfit::Otherwise)?;
        let (offset, len) = (bytes.start, bytes.end - bytes.start);
        if len == 0 || len > MAX_IO_BYTES as u64 || !(offset | len).is_multiple_of(BLOCK) {
            return Err(Unfit::Otherwise);
        }
        let lent = self.permit(op.handle).ok_or(Unfit::NoPermit)?;
        let index = offset / lent.terms.chunk_bytes;
        if (bytes.end - 1) / lent.terms.chunk_bytes != index
            || op.how.drops_privileges && lent.terms.has_privileges
        {
            return Err(Unfit::Otherwise);
        }
        if bytes.end > lent.size || op.how.sync && !lent.is_recorded {
            return Err(Unfit::NoPermit);
        }
        let map =
            lent.maps.get(&(index as u32)).filter(|(map, _)| !is_write || map.belongs_to(op.handle.file));
        let (map, terms) = (map.ok_or(Unfit::NoPermit)?.clone(), lent.terms.clone());
        let mut begun = Begun { terms, offset, len: len as u32, claim: None, began: now };
        if is_write {
            let blocks = offset / BLOCK..bytes.end / BLOCK;
            let claims = begun.terms.claims.as_ref().ok_or(Unfit::NoPermit)?;
            let claim = claims.publish(Writer::lane(self.number), &blocks).ok_or(Unfit::Otherwise)?;
            begun.claim = Some(claim);
            // The gate comes last: the control node withdraws its own claims after it has closed the gate.
            if claims.is_contested(claim, &blocks) || !begun.terms.hold() {
                self.release(&begun);
                return Err(Unfit::Otherwise);
            }
        }
        if begun.terms.meter.as_ref().is_some_and(|meter| !meter.take_if_first(now, len)) {
            self.release(&begun);
            return Err(Unfit::Otherwise);
        }
        self.loads.count(op.handle.file, is_write, len);
        Ok((begun, map))
    }

    fn release(&mut self, begun: &Begun) {
        if let (Some(claims), Some(claim)) = (&begun.terms.claims, begun.claim)
            && claims.release(claim)
        {
            self.outbox.push_back(ToControl::Released { file: begun.terms.handle.file });
        }
    }

    fn complete(&mut self, port: Port, tag: u64, result: Result<Outcome>) {
        if let Some(completions) = self.ports.get_mut(&port) {
            completions.ready.push_back(Completion { tag, result });
        }
    }

    // Attempts.

    /// Sends an attempt, of a request or of the control node. Returns the id that its report will have.
    pub(crate) fn start(&mut self, io: &mut dyn Io, attempt: Attempt) -> u64 {
        self.router.start(io, &mut self.links, attempt)
    }

    /// Hands the reports of attempts to their owners.
    pub(crate) fn take_reports(&mut self, io: &mut dyn Io) {
        while let Some(report) = self.router.next_report(io, &mut self.links) {
            match report.attempt.owner {
                Owner::Part(_) => self.part_reports.push_back(report),
                Owner::Request(id) => self.attempted(io, id, report),
            }
        }
    }

    fn attempted(&mut self, io: &mut dyn Io, id: u64, mut report: Report) {
        let Some(Pending { port, tag, state: State::Sent(begun, _) }) = self.requests.remove(&id) else {
            unreachable!("a request waits for the report of its attempt");
        };
        let now = io.now();
        if let End::Done(data) = &mut report.end {
            // Otherwise the data may come from a deposed primary, or from a chunk that has left the file.
            if begun.claim.is_some() || begun.terms.hold() && self.shared.leases_are_valid(now) {
                let data = std::mem::take(data);
                self.log_if_slow(&begun, &report, now);
                if let Some(meter) = &mut self.volume_meter {
                    meter.ended(io, id, report.server.map(|server| DelayCause::ChunkServer(server.cs)), true);
                }
                let result = self.finish(io, &begun, Ok(data));
                return self.complete(port, tag, result);
            }
            report.end = End::Again;
        }
        if let Some(meter) = &mut self.volume_meter {
            let cause = match (&report.end, report.server) {
                (End::Refused(Status::NoSpace), _) => DelayCause::NoSpace,
                (End::Again, _) | (_, None) => DelayCause::Metadata,
                (_, Some(server)) => DelayCause::Retry(server.cs),
            };
            meter.delayed(id, cause);
        }
        let (ticket, Begun { offset, began, .. }) = (self.ticket(id), &begun);
        let (handle, report) = (begun.terms.handle, Box::new(report));
        self.outbox.push_back(ToControl::Resume { ticket, handle, offset: *offset, began: *began, report });
        self.requests.insert(id, Pending { port, tag, state: State::Resumed(begun) });
    }

    /// Counts a request that this lane began, and releases its claim.
    fn finish(&mut self, io: &mut dyn Io, begun: &Begun, result: Result<Buf>) -> Result<Outcome> {
        let (stats, took) = (&mut self.stats, io.now().since(begun.began));
        stats.longest_us = stats.longest_us.max(took.as_micros() as u64);
        let (Some(claims), Some(claim)) = (&begun.terms.claims, begun.claim) else {
            stats.reads += 1;
            stats.read_bytes += u64::from(begun.len);
            stats.read_times.took(took);
            return result.map(|stored| match &begun.terms.cipher {
                Some(cipher) => Outcome::Data(cipher.decrypt(begun.offset, &stored)),
                None => Outcome::Data(stored),
            });
        };
        stats.writes += 1;
        stats.write_bytes += u64::from(begun.len);
        stats.write_times.took(took);
        if result.is_ok() {
            claims.note_written(claim, io.wall_ms(), &self.shared);
            claims.note_chunk((begun.offset / begun.terms.chunk_bytes) as u32);
        }
        self.release(begun);
        result.map(|_| Outcome::Done)
    }

    fn log_if_slow(&mut self, begun: &Begun, report: &Report, now: Timestamp) {
        if now.since(begun.began) > self.slow_request
            && let (Some(sent), Some(server)) = (report.sent, report.server)
            && let Some(left_out) = self.slow_log.admit(now)
        {
            let attempt = &report.attempt;
            let trace = PartTrace {
                trace: attempt.trace,
                work: attempt.job.work(),
                chunk: attempt.map.chunk,
                offset_bytes: attempt.offset,
                length_bytes: attempt.len,
                grant: attempt.map.grant.clone(),
                waited: sent.at.since(begun.began),
                answered: now.since(sent.at),
                tries: 1,
                last_error: String::new(),
            };
            trace.log_slow(begun.terms.handle.file, server.cs, left_out);
        }
    }

    // Events.

    /// Returns whether the timer was that for hedged reads.
    pub(crate) fn on_hedge_timer(&mut self, io: &mut dyn Io, id: TimerId) -> bool {
        let is_own = id == self.timer(HEDGE_TIMER);
        if is_own {
            self.router.on_timer(io, &mut self.links);
            self.take_reports(io);
        }
        is_own
    }

    pub(crate) fn on_frame(&mut self, io: &mut dyn Io, conn: ConnId, frame: RawFrame) {
        self.links.on_frame(io, conn, frame);
        self.take_reports(io);
    }

    pub(crate) fn on_closed(&mut self, io: &mut dyn Io, conn: ConnId, why: String) {
        self.links.on_closed(io, conn, why);
        self.take_reports(io);
    }

    pub(crate) fn on_message(&mut self, io: &mut dyn Io, message: ToLane) {
        match message {
            ToLane::Identity(identity) => {
                self.links.set_identity(io, *identity);
                self.take_reports(io);
            }
            ToLane::Permit(permit) => self.take_permit(*permit),
            ToLane::Done { request, result, cause } => {
                if let Some(meter) = &mut self.volume_meter {
                    meter.ended(io, request, cause, result.is_ok());
                }
                self.done(io, request, result);
            }
            ToLane::Count { waiter } => {
                let stats = Box::new(self.take_stats());
                let (loads, volumes) = (self.loads.take(), self.take_volume_counts());
                self.outbox.push_back(ToControl::Counted { waiter, stats, loads, volumes });
            }
            ToLane::List { waiter } => {
                let requests =
                    self.requests.values().filter_map(|pending| self.describe(pending, io.now())).collect();
                self.outbox.push_back(ToControl::Listed { waiter, requests });
            }
        }
    }

    /// `None` for a request that the control node has, and lists itself.
    fn describe(&self, pending: &Pending, now: Timestamp) -> Option<PendingRequest> {
        let State::Sent(begun, attempt) = &pending.state else { return None };
        let kind = if begun.claim.is_some() { "write" } else { "read" };
        let waits_for = begun.unanswered_by(self.links.flight(*attempt)?.server.cs);
        Some(PendingRequest {
            kind,
            file: Some(begun.terms.handle.file),
            age: now.since(begun.began),
            waits_for,
        })
    }

    pub(crate) fn take_stats(&mut self) -> Stats {
        Stats { connects: std::mem::take(&mut self.links.connects), ..std::mem::take(&mut self.stats) }
    }

    fn take_permit(&mut self, Permit { terms, size, is_recorded, maps }: Permit) {
        let file = terms.handle.file;
        let known = self.permits.remove(&file).filter(|lent| lent.terms.are(&terms));
        let mut known = known.map(|lent| lent.maps).unwrap_or_default();
        known.extend(maps.into_iter().map(|(index, map, written)| (index, (Arc::new(map), written))));
        self.permits.insert(file, Lent { terms: Arc::new(terms), size, is_recorded, maps: known });
    }

    /// The control node has ended a request.
    fn done(&mut self, io: &mut dyn Io, id: u64, result: Result<Outcome>) {
        let Pending { port, tag, state } = self.requests.remove(&id).expect("a ticket is answered once");
        let result = match (state, result) {
            (State::Forwarded, result) => result,
            (State::Resumed(begun), Ok(Outcome::Data(data))) => self.finish(io, &begun, Ok(data)),
            (State::Resumed(begun), result) => self.finish(io, &begun, result.map(|_| Buf::empty())),
            (State::Sent(..), _) => unreachable!("a request that is sent has no ticket"),
        };
        self.complete(port, tag, result);
    }

    /// Called every [`TICK`].
    pub(crate) fn tick(&mut self, io: &mut dyn Io) {
        let now = io.now();
        let pause = now.since(std::mem::replace(&mut self.ticked_at, now).after(TICK));
        let pause = if pause > self.links.identity.silence / 4 { pause } else { Duration::ZERO };
        self.links.paused(pause, now);
        self.links.tick(io);
        io.set_cooperative(self.links.in_flight() > DEEP_QUEUE);
        self.outbox.extend(self.links.unreachable.drain(..).map(|cs| ToControl::Unreachable { cs }));
        self.permits.retain(|_, lent| lent.terms.hold());
        let (mut late, mut waiting) = (Vec::new(), Vec::new());
        for pending in self.requests.values_mut() {
            let State::Sent(begun, attempt) = &mut pending.state else { continue };
            begun.began = begun.began.after(pause).min(now);
            let waited = now.since(begun.began);
            if waited >= self.io_timeout {
                late.push(*attempt);
            } else if waited >= WAITS_LONG
                && let Some(flight) = self.links.flight(*attempt)
            {
                waiting.push((
                    begun.terms.handle.file,
                    begun.began,
                    WaitReason::Replicas(flight.attempt.map.chunk),
                ));
                if now < self.tell_at {
                    continue;
                }
                self.tell_at = now.after(TELL_EVERY);
                let what = begun.unanswered_by(flight.server.cs);
                tracing::warn!(waited_s = waited.as_secs(), what, "still_waiting");
            }
        }
        waiting.sort_unstable();
        waiting.dedup_by_key(|(file, ..)| *file);
        self.outbox.extend(waiting.into_iter().map(|(file, since, reason)| ToControl::Waiting {
            file,
            since,
            reason,
        }));
        late.sort_unstable();
        for id in late {
            let report = self.links.cancel(id).map(|flight| flight.report(id, End::Late));
            self.links.reports.extend(report);
        }
        self.take_reports(io);
    }

    /// The client has stopped: fails the requests that are left.
    pub(crate) fn stop(&mut self) {
        for (_, pending) in std::mem::take(&mut self.requests) {
            self.complete(pending.port, pending.tag, Err(ClientError::Closed("the client has stopped")));
        }
    }
}
