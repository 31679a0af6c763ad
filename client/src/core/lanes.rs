//! The control node's dealings with lanes: it carries out what they forward, resumes what they could not finish, lends
//! them files, and keeps their identity current. Lane 0 is its own, and is called directly.

use super::file::{File, LANE_WRITES, Pages};
use super::namespace::PRIVILEGES;
use super::unreachable::Unreachable;
use super::{ClientCore, Then};
use crate::call::{Done, Handle, Stats};
use crate::config::ClientConfig;
use crate::data::attempt::{End, Loss, Report};
use crate::data::permit::{Permit, Shared, Terms, Writer};
use crate::data::request::{BEYOND_END, Op, Ticket, ToControl, ToLane};
use crate::data::{Identity, Lane, LaneHost, LaneMessage, MAX_LANES, Outcome, Post, Request};
use crate::error::{ClientError, Result};
use shards::{Buf, Io, Timestamp};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use wire::mds_api::{ChunkMap, LeaseMode, MdsRequest};
use wire::{FeatureLevel, FileId};

/// A permit brings the known maps among this many chunks around the one that a lane has missed.
const MAPS_AT_ONCE: u32 = 16;
/// How often the counters of other lanes are collected when nobody asks.
const COUNT_EVERY: Duration = Duration::from_secs(1);
/// No change has this id.
const NO_CHANGE: u64 = u64::MAX;

pub(super) struct Lanes {
    pub own: Lane,
    /// Lane 1 comes first.
    others: Vec<Post<LaneMessage>>,
    shared: Arc<Shared>,
    /// Files whose gate has been open since the last tick.
    lent: Vec<FileId>,
    unreachable: Unreachable,
    counted_at: Timestamp,
    last_round: u64,
    /// Callers of `Stats`: the round, and how many lanes have not answered it.
    counting: Vec<(u64, usize, Done<Stats>)>,
}

impl Lanes {
    pub fn new(config: &ClientConfig) -> Lanes {
        let shared = Arc::<Shared>::default();
        Lanes {
            own: Lane::new(0, config, shared.clone()),
            others: Vec::new(),
            shared,
            lent: Vec::new(),
            unreachable: Unreachable::default(),
            counted_at: Timestamp(0),
            last_round: 0,
            counting: Vec::new(),
        }
    }

    /// Connections to shards get larger generations than this.
    pub fn begin_generations_at(&self, generation: u64) {
        self.shared.skip_generations(generation);
    }

    fn send(&mut self, io: &mut dyn Io, lane: usize, message: ToLane) {
        match lane.checked_sub(1) {
            None => self.own.on_message(io, message),
            Some(other) => self.others[other](LaneMessage(message)),
        }
    }

    fn ask_for_counts(&mut self, now: Timestamp) -> u64 {
        (self.last_round, self.counted_at) = (self.last_round + 1, now);
        let round = self.last_round;
        self.others.iter_mut().for_each(|post| post(LaneMessage(ToLane::Count { round })));
        round
    }
}

impl LaneHost for ClientCore {
    fn lane(&mut self) -> &mut Lane {
        &mut self.lanes.own
    }

    fn deliver(&mut self, io: &mut dyn Io) {
        loop {
            self.lanes.own.take_reports(io);
            if let Some(report) = self.lanes.own.part_reports.pop_front() {
                self.note_lane_writes(io);
                self.part_attempted(io, report);
            } else if let Some(message) = self.lanes.own.outbox.pop_front() {
                self.note_lane_writes(io);
                self.on_lane(io, message);
            } else {
                return;
            }
        }
    }
}

impl File {
    /// Whether lanes may use the file without the control node. Whatever ends one of these conditions recalls them.
    fn may_be_lent(&self) -> bool {
        let has_lease = self.lease.is_some() && !self.is_looking() && self.lost.is_none();
        let is_durable = self.gathered.is_none() && self.behind == 0 && self.enters.is_none();
        has_lease && is_durable && self.is_open() && !self.locks.reach_end()
    }
}

impl ClientCore {
    /// The next lane, for a thread with this node's clock. [`ClientCore::lane_started`] must follow before it is used.
    pub fn new_lane(&self) -> Result<Lane> {
        match self.lanes.others.len() + 1 {
            MAX_LANES => Err(ClientError::Invalid("a client has at most 16 lanes")),
            number => Ok(Lane::new(number, &self.config, self.lanes.shared.clone())),
        }
    }

    /// `post` sends messages to the [`crate::data::LaneNode`] of the last new lane.
    pub fn lane_started(&mut self, mut post: Post<LaneMessage>) {
        post(LaneMessage(ToLane::Identity(Box::new(self.lanes.own.links.identity.clone()))));
        self.lanes.others.push(post);
    }

    pub(super) fn on_lane(&mut self, io: &mut dyn Io, message: ToControl) {
        match message {
            ToControl::NewLane { done } => done(self.new_lane()),
            ToControl::Started { post } => self.lane_started(post),
            ToControl::Perform { op, done } => self.perform(io, op, super::pass(done)),
            ToControl::Forward { ticket, op, wants_permit } => self.forwarded(io, ticket, op, wants_permit),
            ToControl::Resume { ticket, handle, offset, began, report } => {
                self.resume(io, ticket, handle, offset, began, *report);
            }
            ToControl::Released { file } => {
                if self.files.get_mut(&file).is_some_and(|f| f.lending.has_drained()) {
                    self.op_end(io, file, LANE_WRITES);
                }
                self.unlock(io, file, NO_CHANGE);
            }
            ToControl::Unreachable { cs } => self.lanes.unreachable.note(cs, io.now()),
            ToControl::Waiting { file, since, reason } => {
                self.wait_report.note(file, since, reason, io.now())
            }
            ToControl::Counted { round, stats, loads } => {
                self.throttles.loads.add(loads);
                self.counted(round, &stats);
            }
        }
    }

    fn perform(&mut self, io: &mut dyn Io, Op { handle, request, how, is_device }: Op, then: Then<Outcome>) {
        let may = match self.stopping {
            Some(_) => Err(ClientError::Closed("the client is stopping")),
            None => self.check_handle(handle),
        };
        if let Err(why) = may {
            return then(self, io, Err(why));
        }
        let file = handle.file;
        let done = |then: Then<Outcome>| -> Then<()> {
            Box::new(move |core, io, result| then(core, io, result.map(|()| Outcome::Done)))
        };
        match request {
            Request::Read { offset, len } => {
                let whole = move |data: Buf| match is_device && data.len() != len {
                    true => Err(BEYOND_END),
                    false => Ok(Outcome::Data(data)),
                };
                self.read_in_turn(
                    io,
                    file,
                    offset,
                    len,
                    Box::new(move |core, io, read| then(core, io, read.and_then(whole))),
                );
            }
            Request::Write { offset, data } => {
                let then = self.answer_in_turn(file, data.len(), done(then));
                self.write_as(io, file, offset, data, how, then);
            }
            Request::Flush => {
                self.stats.fsyncs += 1;
                self.sync(io, file, done(then));
            }
            // With this a gateway asks whether it still has the file, which is no load.
            Request::Zero { offset, len: 0 } => self.zero(io, file, offset, 0, true, done(then)),
            Request::Zero { offset, len } => {
                let then = self.answer_in_turn(file, 0, done(then));
                self.zero(io, file, offset, len, true, then);
            }
            Request::Seek { within, what } => {
                let found: Then<Option<u64>> =
                    Box::new(move |core, io, found| then(core, io, found.map(Outcome::Found)));
                self.seek(io, file, within, what, found);
            }
        }
    }

    fn forwarded(&mut self, io: &mut dyn Io, ticket: Ticket, op: Op, wants_permit: bool) {
        let (handle, to_write) = (op.handle, matches!(op.request, Request::Write { .. }));
        // A permit would not have helped a write that extends the file, and won't help the next one.
        let is_within =
            |bytes: &Range<u64>| self.files.get(&handle.file).is_some_and(|f| bytes.end <= f.size);
        let wanted = op.request.bytes().filter(|bytes| wants_permit && is_within(bytes));
        let answer: Then<Outcome> = Box::new(move |core, io, result| {
            if let Some(bytes) = wanted.filter(|_| result.is_ok())
                && let Some(permit) = core.lend(ticket.lane, handle, bytes.start, to_write)
            {
                core.lanes.send(io, ticket.lane, ToLane::Permit(Box::new(permit)));
            }
            core.lanes.send(io, ticket.lane, ToLane::Done { request: ticket.request, result });
        });
        self.perform(io, op, answer);
    }

    /// A permit with the map of the chunk at `offset`, if the lane may have one.
    fn lend(&mut self, lane: usize, handle: Handle, offset: u64, to_write: bool) -> Option<Permit> {
        // The read cache and the tracer must see every request. An older shard takes one connection of each client.
        let may =
            self.cached.is_none() && !self.is_tracing() && (lane == 0 || self.level >= FeatureLevel::L3);
        let may = may && self.stopping.is_none() && !self.has_orphans(handle.file);
        let f = self.files.get_mut(&handle.file).filter(|f| may && f.losses == handle.losses)?;
        let (lease, mode) =
            f.lease.filter(|_| f.may_be_lent() && f.write_failed.is_none() && !f.may_be_cut)?;
        let index = (offset / f.chunk_bytes()) as u32;
        let first = index / MAPS_AT_ONCE * MAPS_AT_ONCE;
        let slots = f.slots.range(first..=first + (MAPS_AT_ONCE - 1));
        let usable = slots.filter(|(index, slot)| !slot.busy && !f.lending.is_doubtful(**index));
        let maps = usable.filter_map(|(index, slot)| Some((*index, slot.map.as_deref()?)));
        if !maps.clone().any(|(known, _)| known == index) {
            return None;
        }
        let with_written = |(index, map): (u32, &ChunkMap)| (index, map.clone(), f.written.of(map));
        let maps = maps.map(with_written).collect();
        if !f.lending.is_in_demand() {
            return None;
        }
        let may_write = mode == LeaseMode::Write && f.writers > 0;
        let (gate, version) = f.lending.open(to_write && may_write, &f.locks)?;
        let claims = f.lending.claims().filter(|_| may_write).cloned();
        if let Some(claims) = &claims {
            claims.admit(Writer::lane(lane));
            f.edge = None;
        }
        if !self.lanes.lent.contains(&handle.file) {
            self.lanes.lent.push(handle.file);
        }
        let (chunk_bytes, has_privileges) = (f.chunk_bytes(), f.attr.mode & PRIVILEGES != 0);
        let meter = self.throttles.meter(handle.file).cloned();
        let terms = Terms { handle, gate, version, lease, chunk_bytes, claims, has_privileges, meter };
        Some(Permit { terms, size: f.committed_size(), is_recorded: !f.unrecorded(), maps })
    }

    /// Goes on with a request as if the failed attempt had been the control node's. It takes no lock: the lane's claim
    /// keeps other changes of these blocks away.
    fn resume(
        &mut self,
        io: &mut dyn Io,
        ticket: Ticket,
        handle: Handle,
        offset: u64,
        began: Timestamp,
        mut report: Report,
    ) {
        if let Some(server) = report.server.filter(|_| ticket.lane != 0) {
            let links = &mut self.lanes.own.links;
            let is_answered = matches!(report.end, End::Refused(_));
            if let Some(sent) = report.sent.filter(|_| !is_answered && !report.attempt.job.is_read()) {
                links.fence(io, server.addr, sent);
            }
            match &mut report.end {
                End::Lost { link: Loss::Silent, .. } => links.suspect(server.addr),
                // A fence may have ended the lane's connection: the control node finds out by itself.
                End::Lost { link, .. } => *link = Loss::Dropped,
                End::Down(_) => report.end = End::Again,
                _ => {}
            }
        }
        let (file, Ticket { lane, request }) = (handle.file, ticket);
        let op = match self.check_handle(handle).and_then(|()| self.op_begin(file, false)) {
            Ok(op) => op,
            Err(why) => {
                if let Some(f) = self.files.get_mut(&file).filter(|_| !report.attempt.job.is_read()) {
                    f.write_in_doubt((offset / f.chunk_bytes()) as u32, io.now());
                    f.pages = Pages::PassedBy;
                }
                return self.lanes.send(io, lane, ToLane::Done { request, result: Err(why) });
            }
        };
        let answer: Then<Buf> = Box::new(move |core, io, result| {
            core.lanes.send(io, lane, ToLane::Done { request, result: result.map(Outcome::Data) });
            core.op_end(io, file, op);
        });
        self.adopt(io, file, offset, began, report, answer);
    }

    /// Takes over the times of the writes that lanes have completed. Called before anything else is handled, so that
    /// whoever has seen such a write complete finds the file changed.
    pub(super) fn note_lane_writes(&mut self, io: &mut dyn Io) {
        if !self.lanes.shared.take_written() {
            return;
        }
        for file in &self.lanes.lent {
            if let Some(f) = self.files.get_mut(file)
                && let Some(wall_ms) = f.lending.claims().and_then(|claims| claims.take_written())
            {
                f.pages = Pages::PassedBy;
                if f.lost.is_none() {
                    f.grown_to(0, io.now(), wall_ms);
                }
            }
        }
    }

    /// Tells lanes what has changed about the session.
    pub(super) fn update_lanes(&mut self, io: &mut dyn Io) {
        self.lanes.shared.set_valid_until(self.mds.valid_until());
        let told = &self.lanes.own.links.identity;
        let client = self.mds.client().unwrap_or(told.client);
        let (stamp, silence, credentials) = (self.stamp(), self.config.silence, &self.config.credentials);
        if (client, stamp, silence, self.encrypts) == (told.client, told.stamp, told.silence, told.encrypts)
            && credentials.generation() == told.credentials.generation()
            && self.rules.taken_out.len() == told.rules.taken_out.len()
        {
            return;
        }
        let (rules, encrypts) = (self.rules.clone(), self.encrypts);
        let identity = Identity { client, stamp, rules, encrypts, ..Identity::of(&self.config) };
        for lane in 0..=self.lanes.others.len() {
            self.lanes.send(io, lane, ToLane::Identity(Box::new(identity.clone())));
        }
    }

    pub(super) fn lanes_tick(&mut self, io: &mut dyn Io) {
        self.update_lanes(io);
        self.lanes.own.tick(io);
        if let Some(client) = self.mds.client()
            && let Some(servers) = self.lanes.unreachable.due(io.now())
        {
            self.mds_call(io, MdsRequest::Unreachable { client, servers }, Box::new(|_, _, _| {}));
        }
        let files = &self.files;
        self.lanes.lent.retain(|file| {
            let Some(f) = files.get(file) else { return false };
            assert!(!f.lending.is_open() || f.may_be_lent(), "lanes were not recalled from file {file}");
            f.lending.is_open() || f.lending.claims().is_some()
        });
        self.count_own_lane();
        if io.now().since(self.lanes.counted_at) >= COUNT_EVERY {
            self.report_loads(io);
            self.lanes.ask_for_counts(io.now());
        }
    }

    // Counters.

    pub(super) fn count_own_lane(&mut self) {
        let stats = self.lanes.own.take_stats();
        self.counted(0, &stats);
    }

    /// Answers when every lane has reported its counters.
    pub(super) fn stats(&mut self, io: &mut dyn Io, done: Done<Stats>) {
        let round = self.lanes.ask_for_counts(io.now());
        self.lanes.counting.push((round, self.lanes.others.len(), done));
        self.count_own_lane();
    }

    fn counted(&mut self, round: u64, stats: &Stats) {
        self.stats.add_lane(stats);
        self.mds.longest_us = self.mds.longest_us.max(stats.longest_us);
        let all = Stats { cache: self.cache_stats(), ..self.stats };
        let complete = self.lanes.counting.extract_if(.., |(asked, left, _)| {
            *left -= usize::from(*asked == round);
            *left == 0
        });
        complete.for_each(|(.., done)| done(Ok(all)));
    }
}
