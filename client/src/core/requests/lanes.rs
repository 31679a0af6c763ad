//! The control node's dealings with lanes: it carries out what they forward, retries what they could not finish, and
//! delegates them files.

use super::Payload;
use super::change::{Change, Emptied};
use super::{Answer, limits, metadata, read, release, seek, serve, sync, write};
use super::{Ended, Kind, Step, Task, Value, done, spawn, waits};
use crate::call::Handle;
use crate::core::context::Context;
use crate::core::file::Need;
use crate::core::namespace::PRIVILEGES;
use crate::core::transfers;
use crate::data::attempt::{End, Loss, Report};
use crate::data::cached_lease::{CachedLease, Terms, Writer};
use crate::data::request::{BEYOND_END, Op, Ticket, ToControl, ToLane};
use crate::data::{Outcome, Request as LaneRequest};
use crate::error::Result;
use shards::{Buf, Timestamp};
use std::ops::Range;
use strum::IntoStaticStr;
use wire::FileId;
use wire::mds_api::{DelayCause, LeaseMode, MdsRequest};

/// A cached lease brings the known maps among this many chunks around the one that a lane has missed.
const MAPS_AT_ONCE: u32 = 16;

/// Handles the next report or message of lane 0. False: there is none.
pub fn take_from_own_lane(cx: &mut Context) -> bool {
    let own = cx.lanes.own();
    own.take_reports(cx.io);
    if let Some(report) = own.part_reports.pop_front() {
        cx.lanes.note_writes(cx.files);
        transfers::attempted(cx, report);
    } else if let Some(message) = own.outbox.pop_front() {
        cx.lanes.note_writes(cx.files);
        on_message(cx, message);
    } else {
        return false;
    }
    true
}

pub fn on_message(cx: &mut Context, message: ToControl) {
    let Some(message) = super::handover::admit_message(cx, message) else { return };
    let now = cx.io.now();
    match message {
        ToControl::NewLane { done } => done(cx.lanes.new_lane(cx.config)),
        ToControl::Started { post } => cx.lanes.lane_started(post),
        ToControl::Perform { op, done } => serve(cx, Perform::new(op, None), done),
        ToControl::Forward { ticket, op, wants_cached_lease } => {
            // A cached lease would not have helped a write that extends the file, and won't help the next one.
            let is_within = |bytes: &Range<u64>| bytes.end <= cx.files.size_of(op.handle.file);
            let cached_lease_at = op
                .request
                .bytes()
                .filter(|bytes| wants_cached_lease && is_within(bytes))
                .map(|bytes| bytes.start);
            spawn(cx, Perform { cached_lease_at, ..Perform::new(op, Some(ticket)) });
        }
        ToControl::Resume { ticket, handle, offset, began, report } => {
            spawn(
                cx,
                Retry {
                    file: handle.file,
                    losses: handle.losses,
                    ticket,
                    offset,
                    began,
                    report: Some(report),
                },
            );
        }
        ToControl::Released { file } => {
            if let Some(f) = cx.files.get_mut(file) {
                cx.requests.wake_all(f.changes.lane_released(), Ok(()));
                release::when_unused(cx, file);
            }
        }
        ToControl::Withdraw { lane, tickets, min_age } => {
            super::withdraw::withdraw(cx, lane, &tickets, min_age)
        }
        ToControl::Unreachable { cs } => cx.lanes.note_unreachable(cs, now),
        ToControl::Overdue { requests, slow } => {
            if let Some(client) = cx.session.client() {
                cx.session.tell(cx.io, &MdsRequest::Overdue { client, requests, slow });
            }
        }
        ToControl::Waiting { file, since, reason } => {
            cx.wait_report.note(file, since, reason, now);
            // A lane keeps only the requests that wait for a chunk server.
            super::limits::account_wait(cx, file, since, DelayCause::ChunkServer(Default::default()));
        }
        ToControl::Counted { waiter, stats, loads, volumes } => {
            cx.volumes.add(volumes);
            super::estimate::add_loads_of_lane(cx, loads);
            cx.counters.add_lane(&stats);
            cx.requests.wake_all(waiter, Ok(()));
        }
        ToControl::Listed { waiter, requests } => cx.requests.wake(waiter, Ok(requests)),
    }
}

/// A request on an open file: from a lane that has not begun it, or from a thread that runs no lane.
pub struct Perform {
    pub file: FileId,
    losses: u32,
    /// Until it starts.
    op: Option<Op>,
    is_write: bool,
    pub(super) ticket: Option<Ticket>,
    /// The lane could have served it with a cached lease for the chunk at this offset.
    cached_lease_at: Option<u64>,
}

#[derive(Clone, Copy, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Wait {
    /// A device's read has this length, or fails.
    Read {
        exact_len: Option<usize>,
    },
    Seek,
    Change,
}

impl Perform {
    fn new(op: Op, ticket: Option<Ticket>) -> Perform {
        let (Handle { file, losses }, is_write) =
            (op.handle, matches!(op.request, LaneRequest::Write { .. }));
        Perform { file, losses, op: Some(op), is_write, ticket, cached_lease_at: None }
    }
}

impl Kind for Perform {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let (file, Op { handle, request, how, is_device, keeps_chunks }) =
            (self.file, self.op.take().expect("it starts once"));
        if self.ticket.is_some() {
            cx.volumes.forwarded(task.id());
        }
        cx.check_running()?;
        cx.files.check_handle(handle)?;
        match request {
            LaneRequest::Read { offset, len } => task.call(
                cx,
                read::Read::new(file, offset, len),
                Wait::Read { exact_len: is_device.then_some(len) },
            ),
            LaneRequest::Write { offset, data } => {
                task.call(cx, write::Write::new(file, offset, data, how), Wait::Change)
            }
            LaneRequest::Flush => {
                cx.counters.stats.fsyncs += 1;
                task.call(cx, sync::Sync::new(file), Wait::Change)
            }
            // With this a gateway asks whether it still has the file, which is no load.
            LaneRequest::Zero { offset, len: 0 } => {
                task.call(cx, Change::zero(file, offset, 0, true, Emptied::Kept), Wait::Change)
            }
            LaneRequest::Zero { offset, len } => {
                let chunks = if keeps_chunks { Emptied::Kept } else { Emptied::Dropped };
                task.call(cx, write::Discard { file, offset, len, keep_size: true, chunks }, Wait::Change)
            }
            LaneRequest::Seek { within, what } => {
                task.call(cx, seek::Seek { file, within, what }, Wait::Seek)
            }
        }
    }

    fn resume(&mut self, _: &mut Context, _: &mut Task, wait: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        done(match wait {
            Wait::Read { exact_len } => match ended.result::<Buf>()? {
                data if exact_len.is_some_and(|len| len != data.len()) => return Err(BEYOND_END),
                data => Outcome::Data(data),
            },
            Wait::Seek => Outcome::Found(ended.result()?),
            Wait::Change => ended.status().map(|()| Outcome::Done)?,
        })
    }

    fn end(&mut self, cx: &mut Context, task: &mut Task, result: &mut Result<Value>) {
        let Some(ticket) = self.ticket else { return };
        if let Some(offset) = self.cached_lease_at.filter(|_| result.is_ok())
            && let Some(cached_lease) = delegate(
                cx,
                ticket.lane,
                Handle { file: self.file, losses: self.losses },
                offset,
                self.is_write,
            )
        {
            cx.lanes.send(cx.io, ticket.lane, ToLane::CachedLease(Box::new(cached_lease)));
        }
        let cause = cx.volumes.ended(task.id(), cx.io.now().since(task.began()));
        answer(cx, ticket, result, cause);
    }
}

/// Hands a request's result to its lane.
fn answer(cx: &mut Context, ticket: Ticket, result: &mut Result<Value>, cause: Option<DelayCause>) {
    let result = Ended::from(std::mem::replace(result, Ok(().into_value()))).result();
    cx.lanes.send(cx.io, ticket.lane, ToLane::Done { request: ticket.request, result, cause });
}

/// A cached lease with the map of the chunk at `offset`, if the lane may have one.
fn delegate(
    cx: &mut Context,
    lane: usize,
    handle: Handle,
    offset: u64,
    to_write: bool,
) -> Option<CachedLease> {
    // The read cache and the tracer must see every request.
    let may = !cx.cache.exists() && !cx.traces.is_on();
    let f = cx
        .files
        .get_mut(handle.file)
        .filter(|f| may && !cx.is_stopping && f.lease().losses() == handle.losses)?;
    let is_in_doubt = f.changes.has_orphans() || f.writeback.failure().is_some() || f.size.may_be_cut();
    let grant = f.lease().grant().filter(|_| f.may_be_delegated() && !is_in_doubt)?;
    let index = f.chunk_at(offset);
    let first = index / MAPS_AT_ONCE * MAPS_AT_ONCE;
    let maps: Vec<_> =
        (first..=first + (MAPS_AT_ONCE - 1)).filter_map(|index| f.map_for_lane(index)).collect();
    maps.iter().find(|delegated| delegated.index == index)?;
    let cipher = f.cipher().ok()?.cloned();
    let may_write =
        grant.mode == LeaseMode::Write && f.users.has_writers() && f.handover.allows(Need::Change);
    let (gate, version) = f.changes.delegate(to_write && may_write)?;
    let claims = f.changes.delegation().claims().filter(|_| may_write).cloned();
    if let Some(claims) = &claims {
        claims.admit(Writer::lane(lane));
    }
    cx.lanes.note_delegated(handle.file);
    let (chunk_bytes, has_privileges) = (f.chunk_bytes(), f.attr.mode & PRIVILEGES != 0);
    let meter = cx.throttles.meter(handle.file).cloned();
    let replaced_seen = gate.replaced.count();
    let terms =
        Terms { handle, gate, version, lease: grant.id, chunk_bytes, claims, has_privileges, cipher, meter };
    Some(CachedLease {
        terms,
        size: f.size.committed(),
        is_recorded: !f.size.is_dirty(),
        maps,
        replaced_seen,
    })
}

/// Goes on with a lane's request as if its failed attempt had been the control node's. It takes no lock: the lane's claim
/// keeps other changes of these blocks away.
pub struct Retry {
    pub file: FileId,
    losses: u32,
    pub(super) ticket: Ticket,
    offset: u64,
    began: Timestamp,
    /// Until it starts.
    report: Option<Box<Report>>,
}

impl Kind for Retry {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let (file, mut report) = (self.file, *self.report.take().expect("it starts once"));
        let is_write = !report.attempt.job.is_read();
        if let Some(server) = report.server.filter(|_| self.ticket.lane != 0) {
            let links = &mut cx.lanes.own().links;
            if let Some(sent) = report.sent.filter(|_| is_write && !matches!(report.end, End::Refused(_))) {
                links.fence(cx.io, server.addr, sent);
            }
            match &mut report.end {
                End::Lost { link: Loss::Silent, .. } => links.suspect(server.addr),
                // A fence may have ended the lane's connection: the control node finds out by itself.
                End::Lost { link, .. } => *link = Loss::Dropped,
                End::Down(_) => report.end = End::Again,
                _ => {}
            }
        }
        if let Err(why) =
            cx.files.check_handle(Handle { file, losses: self.losses }).and_then(|()| task.hold(cx, file))
        {
            if let Some(f) = cx.files.get_mut(file).filter(|_| is_write) {
                f.changes.write_in_doubt(f.chunk_at(self.offset), cx.io.now());
                cx.files.bypass_pages(file);
            }
            return Err(why);
        }
        transfers::adopt(cx, task.id(), file, self.offset, self.began, report);
        waits(Answer)
    }

    fn resume(&mut self, _: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        done(Outcome::Data(ended.result()?))
    }

    fn end(&mut self, cx: &mut Context, _: &mut Task, result: &mut Result<Value>) {
        answer(cx, self.ticket, result, None);
    }
}

pub fn tick(cx: &mut Context) {
    let now = cx.io.now();
    cx.lanes.follow_session(cx.io, cx.session, cx.config);
    cx.lanes.own().tick(cx.io);
    if let Some(client) = cx.session.client()
        && let Some(servers) = cx.lanes.unreachable_due(now)
    {
        spawn(cx, metadata::Metadata::new(MdsRequest::Unreachable { client, servers }));
    }
    cx.counters.add_lane(&cx.lanes.own().take_stats());
    if cx.lanes.is_count_due(now) {
        limits::report_loads(cx);
        cx.lanes.own().chunks_of_control = cx.files.map_count();
        cx.lanes.ask_for_counts(None, now);
    }
}
