//! A lane: a state machine that takes requests from front ends and sends them to shards.
//!
//! With a [`CachedLease`] for the file, a read or write of whole blocks within one chunk takes one attempt, and allocates
//! nothing. Any other request is *forwarded* to the control node, which sends a cached lease with the result. If an attempt
//! fails, the control node *resumes* the request: it alone repeats, refreshes maps and gives up.
//!
//! The way out is [`Lane::submit`], [`CachedLeases::admit`], [`Router::start`] and [`Links::send`]. The way back is
//! [`Links::on_frame`], [`Router::review`] and [`Lane::ended`]. They pass the id of the request's [`Flight`].
//!
//! Invariants:
//! - every request completes exactly once;
//! - a read completes only if its cached lease, its map and the session's leases are still valid when the data has arrived;
//! - a write holds its claim from before it is sent until it completes.

use super::admission::{Admitted, CachedLeases, Unfit};
use super::attempt::{Attempt, End, Job, Owner, Report, Route};
use super::cached_lease::Shared;
use super::chunks::ChunkSlot;
use super::flight::{Begun, Flight};
use super::links::{Identity, Links};
use super::overdue::OverdueWatch;
use super::ports::{Caller, Port, Ports};
use super::request::{Op, Outcome, Request, Ticket, ToControl, ToLane};
use super::route::Router;
use super::slots::Slots;
use super::volume_meter::{Submitted, VolumeCounts, VolumeMeter};
use crate::call::{Handle, PendingRequest, Stats};
use crate::config::{ClientConfig, TICK};
use crate::core::traces::{TELL_EVERY, WAITS_LONG};
use crate::error::{ClientError, Result, STOPPED};
use shards::{Buf, ConnId, Io, RawFrame, TimerId, Timestamp};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use wire::mds_api::{DelayCause, WaitReason};
use wire::progress::overdue_after;
use wire::trace::SlowLog;
use wire::usage::FileCounts;
use wire::{FileId, Frame, Kind, Status, TraceId};

/// With more requests in flight, a lane hardly sleeps, and the latency of one request matters little. It then gives way
/// to other threads, such as the lane of a client with a short queue.
const DEEP_QUEUE: usize = 64;

/// Timers of lanes carry this in their top byte.
const TIMER_SPACE: u64 = 0x08 << 56;
const HEDGE_TIMER: u32 = 1;

fn timer(lane: usize, number: u32) -> TimerId {
    TimerId(TIMER_SPACE | (lane as u64) << 32 | u64::from(number))
}

/// A request that the control node has.
enum Handed {
    /// With the data of a disk's write, so that its buffer returns to the pool of this thread.
    Forwarded(Caller, Option<Submitted>, Option<Buf>),
    /// With the reason for which its attempt has failed.
    Resumed(Begun, DelayCause),
}

impl Handed {
    fn caller(&self) -> Caller {
        let (Handed::Forwarded(caller, ..) | Handed::Resumed(Begun { caller, .. }, _)) = self;
        *caller
    }
}

/// The answers of one batch share a reading of the monotonic clock, and so they do one of the wall clock.
#[derive(Default)]
struct WallClock(Option<(Timestamp, u64)>);

impl WallClock {
    #[inline]
    fn ms_at(&mut self, io: &dyn Io, now: Timestamp) -> u64 {
        match self.0 {
            Some((read_at, ms)) if read_at == now => ms,
            _ => self.0.insert((now, io.wall_ms())).1,
        }
    }
}

pub struct Lane {
    number: usize,
    io_timeout: Duration,
    slow_request_ns: u64,
    shared: Arc<Shared>,
    pub(crate) links: Links,
    router: Router,
    overdue: OverdueWatch,
    cached_leases: CachedLeases,
    /// How many maps the control node has, if this lane makes its attempts.
    pub(crate) chunks_of_control: usize,
    /// By their tickets.
    handed: Slots<Handed>,
    pub(super) ports: Ports,
    /// Counts the requests that the lane has begun, for their traces.
    last_trace: u64,
    /// Messages for the control node. Whoever runs the lane delivers them.
    pub(crate) outbox: VecDeque<ToControl>,
    /// Reports of the control node's own attempts.
    pub(crate) part_reports: VecDeque<Report>,
    meter: VolumeMeter,
    wall_clock: WallClock,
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
            slow_request_ns: config.slow_request.as_nanos().try_into().unwrap_or(u64::MAX),
            links: Links::new(number as u8, Identity::of(config), shared.clone()),
            shared,
            router: Router::new(timer(number, HEDGE_TIMER)),
            overdue: OverdueWatch::default(),
            cached_leases: CachedLeases::new(number),
            chunks_of_control: 0,
            handed: Slots::default(),
            ports: Ports::default(),
            last_trace: 0,
            outbox: VecDeque::new(),
            part_reports: VecDeque::new(),
            meter: VolumeMeter::default(),
            wall_clock: WallClock::default(),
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

    pub fn open_port(&mut self) -> Port {
        self.ports.open()
    }

    /// The port's requests go on, and their completions are dropped.
    pub(crate) fn close_port(&mut self, port: Port) {
        self.ports.close(port);
    }

    pub(super) fn is_known_to_reach(&self, handle: Handle, end: u64) -> bool {
        self.cached_leases.size(handle).is_some_and(|size| end <= size)
    }

    /// Whether something waits to be delivered to the control node.
    #[inline]
    pub(crate) fn needs_control(&self) -> bool {
        !self.outbox.is_empty() || !self.part_reports.is_empty()
    }

    // The way of a request.

    pub(super) fn submit(&mut self, io: &mut dyn Io, port: Port, tag: u64, op: Op) {
        let caller = self.ports.enter(port, tag);
        let now = io.now();
        let Admitted { terms, chunk, offset, index, offset_in_chunk, len, claim, replaced_seen } =
            match self.cached_leases.admit(&op, now) {
                Ok(admitted) => admitted,
                Err(unfit) => return self.forward(caller, op, unfit, now),
            };
        let job = match (op.request, &terms.cipher) {
            (Request::Write { data, .. }, Some(cipher)) => Job::Write(cipher.encrypt(offset, &data)),
            (Request::Write { data, .. }, None) => Job::Write(data),
            _ => Job::Read,
        };
        self.last_trace += 1;
        let id = self.links.flights.insert(|| {
            let attempt = Attempt {
                owner: Owner::Request,
                job,
                map: chunk.map.clone(),
                written: chunk.written.clone(),
                lease: terms.lease,
                offset: offset_in_chunk,
                len,
                trace: TraceId::new(self.links.identity.client, self.last_trace),
                is_traced: false,
                is_read_only: terms.claims.is_none(),
                route: Route::default(),
            };
            let begun = Begun {
                caller,
                terms: terms.clone(),
                offset,
                index,
                replaced_seen,
                len,
                claim,
                submitted_at: now,
                began: now,
            };
            Flight::new(attempt, chunk.slot, Some(begun))
        });
        self.router.start(io, &mut self.links, id, now);
        chunk.slot = self.links.flights[id].slot;
        self.take_reports(io);
    }

    /// Sends an attempt of the control node. Returns the id that its report will have.
    pub(crate) fn start(&mut self, io: &mut dyn Io, attempt: Attempt) -> u64 {
        let id = self.links.flights.insert(|| Flight::new(attempt, ChunkSlot::default(), None));
        let now = io.now();
        self.router.start(io, &mut self.links, id, now);
        id
    }

    #[inline(always)]
    pub(crate) fn on_frame(&mut self, io: &mut dyn Io, conn: ConnId, raw: RawFrame) {
        let now = io.now();
        let handled = Frame::decode(raw).and_then(|mut frame| match frame.head.kind {
            Kind::Batch => {
                Ok(wire::batch::messages(&frame)?.for_each(|mut one| self.on_answer(io, conn, &mut one, now)))
            }
            _ => Ok(self.on_answer(io, conn, &mut frame, now)),
        });
        if let Err(error) = handled {
            self.links.on_bad_frame(io, conn, error.to_string());
        }
        self.take_reports(io);
    }

    #[inline(always)]
    fn on_answer(&mut self, io: &mut dyn Io, conn: ConnId, answer: &mut Frame, now: Timestamp) {
        if let Some((id, end)) = self.links.on_frame(io, conn, answer, now) {
            self.ended(io, id, end, now);
        }
    }

    /// A flight has its answer, or will get none.
    #[inline(always)]
    fn ended(&mut self, io: &mut dyn Io, id: u64, mut end: End, now: Timestamp) {
        let Some(id) = self.router.review(io, &mut self.links, id, &mut end, now) else { return };
        let flight = &self.links.flights[id];
        let Some(begun) = &flight.request else { return self.report(id, end) };
        let End::Done(data) = end else { return self.report(id, end) };
        // The data of such a read may come from a deposed primary, or from a chunk that has left the file.
        if begun.claim.is_none() && !(begun.has_cached_lease() && self.shared.leases_are_valid(now)) {
            return self.report(id, End::Again);
        }
        if now.0.saturating_sub(begun.began.0) > self.slow_request_ns
            && let Some(left_out) = self.slow_log.admit(now)
        {
            flight.trace(begun.began, now).log_slow(begun.terms.handle.file, flight.cs(), left_out);
        }
        self.meter.served(io, begun.submitted(), now, DelayCause::ChunkServer(flight.cs()), true);
        let outcome = begun.succeed(&self.shared, data, || self.wall_clock.ms_at(io, now));
        self.ports.complete(begun.caller, Ok(outcome));
        begun.release(&mut self.outbox);
        self.links.flights.remove(id);
    }

    // Where requests leave that way.

    /// Fails a request that its volume does not allow.
    #[cold]
    pub(super) fn refuse(&mut self, port: Port, tag: u64, why: ClientError) {
        let caller = self.ports.enter(port, tag);
        self.ports.complete(caller, Err(why));
    }

    /// Takes every request that the lane does not send.
    #[inline(never)]
    fn forward(&mut self, caller: Caller, op: Op, unfit: Unfit, now: Timestamp) {
        // Completed writes are durable, and under a cached lease no write of this client has completed that is not.
        if matches!(op.request, Request::Flush) && self.cached_leases.size(op.handle).is_some() {
            self.meter.flushed();
            return self.ports.complete(caller, Ok(Outcome::Done));
        }
        if unfit == Unfit::Released {
            self.outbox.push_back(ToControl::Released { file: op.handle.file });
        }
        let data = match &op.request {
            Request::Write { data, .. } if op.is_device && self.number != 0 => Some(data.clone()),
            _ => None,
        };
        let ticket = self.ticket_for(Handed::Forwarded(caller, Submitted::of(&op, now), data));
        self.outbox.push_back(ToControl::Forward {
            ticket,
            op,
            wants_cached_lease: unfit == Unfit::NoCachedLease,
        });
    }

    /// Takes every flight that does not complete a request: the control node's own, and those that it must resume.
    #[inline(never)]
    fn report(&mut self, id: u64, end: End) {
        // The control node gives data to its caches, and to programs that may keep it.
        let end = if let End::Done(data) = end { End::Done(data.detached()) } else { end };
        let mut flight = self.links.flights.take(id).expect("it has just ended");
        let Some(begun) = flight.request.take() else {
            return self.part_reports.push_back(flight.report(id, end));
        };
        let cause = match (&end, flight.server) {
            (End::Refused(Status::NoSpace), _) => DelayCause::NoSpace,
            (End::Again, _) | (_, None) => DelayCause::Metadata,
            (_, Some(server)) => DelayCause::Retry(server.cs),
        };
        let Begun { offset, began, .. } = begun;
        let handle = begun.terms.handle;
        let ticket = self.ticket_for(Handed::Resumed(begun, cause));
        let report = Box::new(flight.report(id, end));
        self.outbox.push_back(ToControl::Resume { ticket, handle, offset, began, report });
    }

    fn ticket_for(&mut self, request: Handed) -> Ticket {
        Ticket { lane: self.number, request: self.handed.insert(|| request) }
    }

    /// The control node has ended a request.
    fn done(&mut self, io: &mut dyn Io, id: u64, result: Result<Outcome>, cause: Option<DelayCause>) {
        match self.handed.take(id).expect("a ticket is answered once") {
            Handed::Forwarded(caller, submitted, _data) => {
                if let Some(submitted) = submitted {
                    self.meter.forwarded(
                        io,
                        submitted,
                        cause.unwrap_or(DelayCause::OtherRequests),
                        result.is_ok(),
                    );
                }
                self.ports.complete(caller, result);
            }
            Handed::Resumed(begun, failure) => {
                self.meter.served(io, begun.submitted(), io.now(), cause.unwrap_or(failure), result.is_ok());
                let data =
                    result.map(|outcome| if let Outcome::Data(data) = outcome { data } else { Buf::empty() });
                self.ports.complete(
                    begun.caller,
                    data.map(|data| begun.succeed(&self.shared, data, || io.wall_ms())),
                );
                begun.release(&mut self.outbox);
            }
        }
    }

    /// Hands the flights that have ended without an answer to their owners.
    #[inline]
    pub(crate) fn take_reports(&mut self, io: &mut dyn Io) {
        if !self.links.unanswered.is_empty() {
            self.end_unanswered(io);
        }
    }

    #[cold]
    fn end_unanswered(&mut self, io: &mut dyn Io) {
        while let Some((id, end)) = self.links.unanswered.pop_front() {
            // The flight may have been cancelled since.
            if self.links.flights.get(id).is_some() {
                let now = io.now();
                self.ended(io, id, end, now);
            }
        }
    }

    // Counters, each since the control node last took it.

    pub(crate) fn take_volume_counts(&mut self) -> Vec<(FileId, VolumeCounts)> {
        self.meter.take_volumes()
    }

    pub(crate) fn take_loads(&mut self) -> Vec<(FileId, FileCounts)> {
        self.meter.take_loads()
    }

    pub(crate) fn take_stats(&mut self) -> Stats {
        Stats { connects: std::mem::take(&mut self.links.connects), ..self.meter.take_stats() }
    }

    // Other events.

    /// Returns whether the timer was that for hedged reads.
    pub(crate) fn on_hedge_timer(&mut self, io: &mut dyn Io, id: TimerId) -> bool {
        let is_own = id == self.timer(HEDGE_TIMER);
        if is_own {
            self.router.on_timer(io, &mut self.links);
            self.take_reports(io);
        }
        is_own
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
            ToLane::Outdated { cs } => {
                self.links.give_up_overdue(io, cs);
                self.take_reports(io);
            }
            ToLane::Neighbours(servers) => self.router.set_neighbours(servers),
            ToLane::CachedLease(cached_lease) => self.cached_leases.add(*cached_lease),
            ToLane::Done { request, result, cause } => self.done(io, request, result, cause),
            ToLane::Count { waiter } => {
                let stats = Box::new(self.take_stats());
                let loads = self.take_loads();
                let volumes = self.take_volume_counts();
                self.outbox.push_back(ToControl::Counted { waiter, stats, loads, volumes });
            }
            ToLane::List { waiter } => {
                let requests =
                    self.links.flights.iter().filter_map(|(_, flight)| describe(flight, io.now())).collect();
                self.outbox.push_back(ToControl::Listed { waiter, requests });
            }
        }
    }

    /// Called every [`TICK`].
    pub(crate) fn tick(&mut self, io: &mut dyn Io) {
        let now = io.now();
        let pause = now.since(std::mem::replace(&mut self.ticked_at, now).after(TICK));
        let pause = if pause > self.links.identity.silence / 4 { pause } else { Duration::ZERO };
        self.links.paused(pause, now);
        self.links.tick(io);
        if pause.is_zero() {
            self.report_overdue(io, now);
        }
        io.set_cooperative(self.links.flights.len() > DEEP_QUEUE);
        self.outbox.extend(self.links.unreachable.drain(..).map(|cs| ToControl::Unreachable { cs }));
        let chunks = self.cached_leases.drop_outdated().max(self.chunks_of_control);
        self.links.chunks.make_room_for(chunks);
        self.router.bases.make_room_for(chunks);
        self.handed.shrink();
        self.withdraw_handed();
        let mut late = Vec::new();
        let mut waiting = Vec::new();
        for (id, flight) in self.links.flights.iter_mut() {
            let Some(begun) = &mut flight.request else { continue };
            begun.began = begun.began.after(pause).min(now);
            let Some(server) = flight.conn.and(flight.server) else { continue };
            let waited = now.since(begun.began);
            if waited >= self.io_timeout {
                late.push(id);
            } else if waited >= WAITS_LONG {
                let reason = WaitReason::Replicas(flight.attempt.map.chunk);
                waiting.push((begun.terms.handle.file, begun.began, reason));
                if now >= self.tell_at {
                    self.tell_at = now.after(TELL_EVERY);
                    let what = begun.unanswered_by(server.cs);
                    tracing::warn!(waited_s = waited.as_secs(), what, "still_waiting");
                }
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
            self.links.end(id, End::Late);
        }
        self.take_reports(io);
    }

    /// Names the withdrawn requests to the control node. A request that this lane has sent gets there if its attempt fails.
    fn withdraw_handed(&mut self) {
        let mut by_age: BTreeMap<Duration, BTreeSet<u64>> = BTreeMap::new();
        for (ticket, request) in self.handed.iter() {
            if let Some(min_age) = self.ports.withdraws_at(request.caller()) {
                by_age.entry(min_age).or_default().insert(ticket);
            }
        }
        for (min_age, tickets) in by_age {
            self.outbox.push_back(ToControl::Withdraw { lane: self.number, tickets, min_age });
        }
    }

    fn report_overdue(&mut self, io: &mut dyn Io, now: Timestamp) {
        let requests =
            self.overdue.overdue(io, &self.links.flights, overdue_after(self.links.identity.silence));
        self.links.take_prompt().for_each(|cs| self.overdue.was_prompt(cs));
        let slow = self.overdue.slow(&self.links.flights, self.router.long_avoided(now), now);
        if !requests.is_empty() {
            self.router.hedge_overdue(io, &mut self.links, now);
        }
        if !requests.is_empty() || !slow.is_empty() {
            self.outbox.push_back(ToControl::Overdue { requests, slow });
        }
    }

    /// The client has stopped: fails the requests that are left.
    pub(crate) fn stop(&mut self) {
        let stopped = || Err(STOPPED);
        for id in self.links.flights.ids(|flight| flight.request.is_some()) {
            let begun = self.links.cancel(id).and_then(|flight| flight.request).expect("just listed");
            self.ports.complete(begun.caller, stopped());
        }
        for (_, request) in std::mem::take(&mut self.handed).iter() {
            self.ports.complete(request.caller(), stopped());
        }
    }
}

/// `None` for an attempt of the control node, which lists its requests itself.
fn describe(flight: &Flight, now: Timestamp) -> Option<PendingRequest> {
    let begun = flight.request.as_ref()?;
    Some(PendingRequest {
        kind: if begun.claim.is_some() { "write" } else { "read" },
        file: Some(begun.terms.handle.file),
        age: now.since(begun.began),
        waits_for: begun.unanswered_by(flight.server?.cs),
    })
}
