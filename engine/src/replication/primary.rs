//! A chunk that is led here: its phases, the order of its requests, and their acknowledgement.
//!
//! ```text
//! Idle ──▶ Preparing ──▶ Reconciling ──▶ Active      any phase ──▶ Idle: a member is lost, or the next activation begins
//!   └──────────── a new chunk ─────────────▲
//! ```
//!
//! Invariants:
//! - requests start, and the watermark rises, only in `Active`, which begins with nothing in flight;
//! - a client's write is acknowledged only when the local store and every member have it, and starts only while the set
//!   has its minimum;
//! - writes in flight never overlap, and no read overlaps a client's write in flight.

use super::backfill::Backfill;
use super::commit_notes::CommitNotes;
use super::context::{Context, partial_flag};
use super::flights::{Cargo, ClientWrite, CopyReason, Flight, Flights, Peers};
use super::outbox::{PrimaryStep, Purpose};
use super::prepare::{self, Preparation};
use super::reconcile::Reconciliation;
use super::request::{Body, ClientRequest, done_kind, writes_header};
use super::set::ReplicaSet;
use super::sharing::Taking;
use super::slow::Times;
use super::undo::{Shortage, Undo};
use super::version::{LossPolicy, SyncState, Verdict, version_of};
use super::{BLOCK, acknowledged, copy, sharing, status_of};
use crate::ranges::{overlaps, runs_of_extents};
use crate::store::{DiscardOp, Done, StoreError, WriteOp, WriteVersion};
use shards::mutant::{Mutant, on};
use shards::{Buf, ConnId, Timestamp};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;
use wire::cs_api::{BEHIND, CsRequest};
use wire::data::CommitNote;
use wire::mds_api::Severity;
use wire::{
    BlockCrc, BlockCrcs, ChunkId, CsId, DataMeta, Epoch, Frame, Head, Kind, LeaseId, Sequence, Status, flags,
};

/// A request that waits for longer is answered with Busy, so that the client can tell its user why it waits.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
/// For this long after a secondary ran out of space, it is not asked to store new data.
const FULL_FOR: Duration = Duration::from_secs(3);
/// For this long after a secondary ran out of space, new data is stored locally only after all secondaries have it.
/// While learners are being backfilled, such writes are refused instead.
const WAS_FULL_FOR: Duration = Duration::from_secs(600);

enum Phase {
    /// No Prepare was sent since the set or a connection has changed.
    Idle,
    Preparing(Box<Preparation>),
    Reconciling(Box<Reconciliation>),
    Active,
}

impl Phase {
    fn name(&self) -> &'static str {
        match self {
            Phase::Idle => "Idle",
            Phase::Preparing(_) => "Preparing",
            Phase::Reconciling(_) => "Reconciling",
            Phase::Active => "Active",
        }
    }
}

/// A chunk that looks new skips the activation, although a secondary may know better.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Origin {
    /// The first write carries EXPECT_EMPTY.
    Unwritten,
    /// Not all members have stored a write yet.
    Unproven,
    Proven,
}

pub(super) struct Primary {
    pub set: ReplicaSet,
    pub sync_state: SyncState,
    /// Chunks that the learner has, and that may share extents with this one.
    pub related_clones: Vec<ChunkId>,
    /// Learners that were reported as complete. They are treated like members in sync.
    joined: Vec<CsId>,
    largest_lease: LeaseId,
    /// A complaint about a member awaits its answer.
    is_suspecting: bool,
    /// Boxed, because most chunks never meet a full server.
    shortage: Option<Box<Shortage>>,
    /// The chunk is in `Agenda::watermarks`.
    owes_watermark: bool,
    /// Requests that have not started, in the order of arrival.
    queue: VecDeque<ClientRequest>,
    // The rest belongs to one activation.
    phase: Phase,
    origin: Origin,
    flights: Flights,
    backfill: Backfill,
    /// A copy for another replica failed because of damage here.
    copy_failed: bool,
    /// The parts of tails that the reconciliation could not read, and has sent to nobody.
    unsent_tails: Vec<Range<u32>>,
}

impl Primary {
    /// [`Primary::activate`] must follow.
    pub fn new(
        set: ReplicaSet,
        sync_state: SyncState,
        requests: Vec<ClientRequest>,
        follows_refusal: bool,
    ) -> Primary {
        let mut primary = Primary {
            set,
            sync_state,
            related_clones: Vec::new(),
            joined: Vec::new(),
            largest_lease: LeaseId(0),
            is_suspecting: false,
            shortage: None,
            owes_watermark: false,
            queue: requests.into(),
            phase: Phase::Idle,
            origin: Origin::Proven,
            flights: Flights::new(0, Timestamp(0)),
            backfill: Backfill::default(),
            copy_failed: false,
            unsent_tails: Vec::new(),
        };
        if follows_refusal {
            primary.shortage.get_or_insert_default().follows_refusal = true;
        }
        primary
    }

    /// Returns the unanswered requests in order, those in flight first.
    pub fn resign(self) -> Vec<ClientRequest> {
        self.flights.into_requests().chain(self.queue).collect()
    }

    fn enter(&mut self, next: Phase) {
        use Phase::*;
        let is_legal = matches!(
            (&self.phase, &next),
            (_, Idle)
                | (Idle, Preparing(_) | Active)
                | (Preparing(_), Reconciling(_))
                | (Reconciling(_), Active)
        );
        assert!(is_legal, "a primary goes from {} to {}", self.phase.name(), next.name());
        assert!(matches!(next, Idle) || self.flights.is_empty(), "a phase begins with writes in flight");
        self.phase = next;
    }

    // ---- looking ----

    pub fn activation(&self) -> u64 {
        self.flights.activation
    }

    pub fn flights(&self) -> &Flights {
        &self.flights
    }

    pub fn learners(&self) -> impl Iterator<Item = SocketAddr> {
        self.backfill.learners()
    }

    pub fn is_active(&self) -> bool {
        matches!(self.phase, Phase::Active)
    }

    /// Whether writes wait until one more replica is in sync.
    pub fn awaits_learner(&self) -> bool {
        self.set.lacks_minimum() && !self.queue.is_empty()
    }

    pub fn is_preparing(&self) -> bool {
        matches!(self.phase, Phase::Preparing(_))
    }

    pub fn is_reconciling(&self) -> bool {
        matches!(self.phase, Phase::Reconciling(_))
    }

    /// Whether the activation under way undoes a write that was refused for lack of space.
    pub fn follows_refusal(&self) -> bool {
        self.shortage.as_ref().is_some_and(|shortage| shortage.follows_refusal)
    }

    pub fn has_failed_copy(&self) -> bool {
        self.copy_failed
    }

    /// Blocks for which the version of any member will do: the members differ there only by writes that nobody has
    /// acknowledged, and all get the local version before a client reads it.
    pub fn unsent_tails(&self) -> &[Range<u32>] {
        if self.is_reconciling() { &self.unsent_tails } else { &[] }
    }

    /// Whether the time to plan the backfill has passed, which needs the set from the metadata service.
    pub fn has_unplanned_learners(&self) -> bool {
        !self.backfill.is_done() && (self.is_reconciling() || self.is_active())
    }

    pub fn load(&self) -> usize {
        self.flights.len() + self.queue.len() + usize::from(!self.backfill.is_done())
    }

    pub fn clients_wait(&self) -> bool {
        !self.queue.is_empty() || self.flights.values().any(|flight| flight.client().is_some())
    }

    /// Whether something is waiting or in progress.
    pub fn is_busy(&self) -> bool {
        self.load() > 0 || self.is_preparing() || self.is_reconciling()
    }

    fn unprepared(&self) -> &[SocketAddr] {
        if let Phase::Preparing(preparation) = &self.phase { preparation.awaited() } else { &[] }
    }

    /// Peers whose answer is awaited, possibly with duplicates.
    pub fn awaited_peers(&self) -> impl Iterator<Item = SocketAddr> {
        self.unprepared().iter().chain(self.flights.values().flat_map(|flight| &flight.waiting)).copied()
    }

    /// Work in progress needs every member in the end, including those whose answer is not awaited now. An answer to a
    /// Prepare holds only as long as its connection, because the member may return with an older disk.
    pub fn needs(&self, me: CsId, peer: SocketAddr) -> bool {
        self.awaited_peers().any(|awaited| awaited == peer) || self.is_busy() && self.set.has_peer(me, peer)
    }

    /// Peers that owe an answer to a Prepare or a copy, if there was no progress for this long.
    pub fn late_peers(&self, timeout: Duration, now: Timestamp) -> Peers {
        if matches!(self.phase, Phase::Idle) || now.since(self.flights.progressed_at) < timeout {
            return Peers::new();
        }
        let copies = self.flights.values().filter(|flight| flight.client().is_none());
        self.unprepared().iter().chain(copies.flat_map(|flight| &flight.waiting)).copied().collect()
    }

    pub fn explain(&self) -> String {
        let flights: Vec<_> = self.flights.iter().map(|(n, f)| (n, f.awaits_store, &f.waiting)).collect();
        format!(
            "primary {} {:?} suspecting {} awaits {:?} flights {flights:?} queued {} {}",
            self.phase.name(),
            self.sync_state,
            self.is_suspecting,
            self.unprepared(),
            self.queue.len(),
            self.backfill.explain(),
        )
    }

    // ---- the agenda ----

    fn mark_busy(&self, cx: &mut Context) {
        cx.agenda.busy.insert(self.set.handle.row);
    }

    /// Has the activation looked at after this event, unless it still waits for an answer.
    pub fn mark_if_prepared(&self, cx: &mut Context) {
        if matches!(&self.phase, Phase::Preparing(preparation) if !preparation.waits()) {
            cx.agenda.prepared.insert(self.set.chunk);
        }
    }

    /// Otherwise frees the memory that only work needs: a server leads many chunks, most of them quiet.
    pub fn stays_busy(&mut self) -> bool {
        let is_busy = self.is_busy();
        if !is_busy {
            self.flights.shrink_to_fit();
            self.queue.shrink_to_fit();
        }
        is_busy
    }

    /// Answers requests that have waited too long, and activates the chunk again if it has work and nobody is down.
    pub fn on_tick(&mut self, cx: &mut Context, now: Timestamp) {
        self.mark_if_prepared(cx); // What is known of its learners may have changed.
        let overdue =
            self.queue.iter().take_while(|request| now.since(request.since) > QUEUE_TIMEOUT).count();
        if overdue > 0 && self.set.lacks_minimum() {
            cx.out.ask_set(self.set.chunk); // The minimum may have been lowered.
        }
        for _ in 0..overdue {
            let request = self.queue.pop_front().expect("it was counted");
            // The set can't do without the full replica, or it would have changed. The master knows whether space will come.
            let lacks_space = matches!(request.body, Body::Write { .. })
                && self
                    .shortage
                    .as_ref()
                    .is_some_and(|shortage| shortage.has_failed_within(QUEUE_TIMEOUT, now));
            let status = if lacks_space { Status::NoSpace } else { Status::Busy };
            cx.traces.note(&request.head, status, request.since, None, cx.io);
            request.answer(cx.out, status);
        }
        if self.is_held_up() && !self.awaits_space(now) && self.down_secondary(cx).is_none() {
            self.activate(cx);
        }
    }

    /// Complains again about a secondary for which requests wait. The master may have declined only for a moment, and the
    /// next attempt to reach a silent peer takes a whole timeout to fail.
    pub fn repeat_complaint(&mut self, cx: &mut Context) {
        if self.is_held_up()
            && let Some(cs) = self.down_secondary(cx)
        {
            self.suspect(cx, cs, "still not reachable");
        }
    }

    /// Whether requests wait, and neither an activation nor a complaint is under way.
    fn is_held_up(&self) -> bool {
        matches!(self.phase, Phase::Idle) && !self.is_suspecting && self.load() > 0
    }

    fn down_secondary(&self, cx: &Context) -> Option<CsId> {
        self.set.secondaries(cx.rules.me).find(|r| cx.peers.down.contains(&r.addr)).map(|r| r.cs)
    }

    /// Answers that arrived during a pause of this process have not been read yet.
    pub fn was_paused(&mut self, pause: Duration, now: Timestamp) {
        self.flights.progressed_at = self.flights.progressed_at.after(pause).min(now);
    }

    // ---- activation ----

    /// Begins the next activation. Requests in flight run again.
    pub fn activate(&mut self, cx: &mut Context) {
        self.mark_busy(cx);
        let next = Flights::new(cx.out.next_activation(), cx.io.now());
        let in_flight = std::mem::replace(&mut self.flights, next).into_requests();
        self.queue = in_flight.chain(std::mem::take(&mut self.queue)).collect();
        self.enter(Phase::Idle);
        self.unsent_tails.clear();
        (self.origin, self.backfill, self.copy_failed) =
            (Origin::Proven, Backfill::new(&self.set, &self.joined), false);
        // If the local replica may have been deleted, those of the others probably may too: they would refuse a write
        // that comes before a Prepare (`Chunks::must_ask`).
        let ReplicaSet { chunk, epoch, .. } = self.set;
        let is_new =
            epoch == Epoch(1) && cx.store.chunk(chunk).is_none() && !cx.store.may_have_been_deleted(chunk);
        if is_new && self.backfill.is_done() {
            if self.set.secondaries(cx.rules.me).next().is_some() {
                self.origin = Origin::Unwritten;
            }
            self.enter(Phase::Active);
            return self.pump(cx);
        }
        self.enter(Phase::Preparing(Box::new(Preparation::start(cx, &self.set, &self.flights))));
    }

    /// Like [`Primary::activate`], and never takes the chunk for new: it creates an empty replica first.
    #[cold]
    fn activate_with_prepare(&mut self, cx: &mut Context) {
        if cx.store.chunk(self.set.chunk).is_none() {
            let ticket = cx.out.ticket(Purpose::Preliminary);
            cx.store.set_epoch(cx.io, ticket, self.set.chunk, self.set.epoch);
        }
        self.activate(cx);
    }

    /// The connection to a member broke, so it may lack data: the next request must activate the chunk again.
    pub fn recheck_if_idle(&mut self) {
        if self.is_active() && self.flights.is_empty() {
            self.enter(Phase::Idle);
        }
    }

    /// Makes sure that the secondaries learn the final watermark, which a fork waits for.
    pub fn quiesce(&mut self, cx: &mut Context) {
        if self.origin != Origin::Proven {
            self.activate_with_prepare(cx); // The others may have stored a write that is not known here.
        } else if self.is_active() {
            self.send_watermark(cx);
        } else if !self.is_busy() {
            self.activate(cx);
        }
    }

    /// Takes the answer to a Prepare, or to a Fetch of this activation.
    pub fn on_activation_answer(&mut self, cx: &mut Context, from: SocketAddr, frame: Frame) {
        if self.is_reconciling() && frame.head.kind == Kind::Fetched {
            return self.compare_refused_copy(cx, from, frame);
        }
        let Phase::Preparing(preparation) = &mut self.phase else {
            return; // Another member was lost meanwhile.
        };
        let taken = match frame.head.kind {
            Kind::Prepared => preparation.prepared(from, &frame),
            _ => preparation.fetched(cx, &self.set, &self.flights, from, frame),
        };
        match taken {
            Ok(()) => self.mark_if_prepared(cx),
            Err(Status::OldEpoch) => cx.out.ask_set(self.set.chunk),
            Err(status) => self.lost_member(cx, from, status.text()),
        }
    }

    /// Goes from `Preparing` to `Reconciling` if everything is known, and the local replica may lead.
    pub fn try_to_reconcile(&mut self, cx: &mut Context) {
        let Phase::Preparing(preparation) = &mut self.phase else { unreachable!("the caller has looked") };
        let (set, chunk) = (&self.set, self.set.chunk);
        if preparation.waits() || !cx.store.is_quiet(chunk) {
            return self.mark_if_prepared(cx);
        }
        if !preparation.knows_learners(cx, set, &self.backfill) {
            return;
        }
        let verdict = preparation.judge(cx, set, self.sync_state, &self.joined);
        if !matches!(verdict, Verdict::Lead | Verdict::LeadUnconfirmed(_)) {
            return self.step_back(cx, verdict);
        }
        if self.sync_state == SyncState::Unchecked
            && preparation.fetch_next(cx, set, &mut self.flights, &self.backfill)
        {
            return;
        }
        if let Verdict::LeadUnconfirmed(cs) = verdict {
            let message = format!(
                "has the only replica in sync of chunk {chunk}, with a lower version than CS#{cs}. Unless release 0.1 \
                 wrote that one, this server has lost writes: verify the file"
            );
            cx.out.log_event(Severity::Warn, message);
        }
        self.sync_state.advance(SyncState::Current);
        preparation.resume_sequences(cx, set, &mut self.flights, &self.backfill);
        let (tails, allocated) =
            (preparation.tails(cx, set, &self.backfill), cx.store.allocated_ranges(chunk));
        // Replicas that are missing now will lack these ranges.
        tails.iter().for_each(|blocks| cx.written.note(chunk, set.epoch, blocks));
        let excuse = self.shortage.as_ref().and_then(|shortage| shortage.excuse(self.is_suspecting));
        let undo = Undo::new(excuse, preparation.intact_members(&self.backfill));
        let mut reconciliation =
            Reconciliation::new(&set.peers(cx.rules.me), &self.backfill, &tails, &allocated, undo);
        self.backfill.plan(cx, set, preparation, &tails, &allocated, &mut reconciliation);
        self.backfill.plan_offer(&self.related_clones, preparation);
        self.enter(Phase::Reconciling(Box::new(reconciliation)));
        self.pump(cx);
    }

    /// A member that has no space for a copy of the reconciliation has sent its own contents.
    #[cold]
    fn compare_refused_copy(&mut self, cx: &mut Context, from: SocketAddr, answer: Frame) {
        let Phase::Reconciling(reconciliation) = &mut self.phase else {
            unreachable!("the caller has looked")
        };
        if answer.head.epoch > self.set.epoch {
            return cx.out.ask_set(self.set.chunk);
        }
        let is_asked = |(_, flight): &(u64, &Flight)| {
            flight.blocks.start * BLOCK == answer.head.offset_bytes && flight.waiting.contains(&from)
        };
        let Some((sequence, _)) = self.flights.iter().find(is_asked) else {
            return self.lost_member(cx, from, Status::BadRequest.text());
        };
        match reconciliation.undo.compare(sequence, from, answer) {
            Ok(again) => {
                again.into_iter().for_each(|blocks| reconciliation.copy(blocks));
                self.flights.get_mut(sequence).has_stored(from);
                self.try_to_finish(cx, sequence);
            }
            // The set must do without it for now, if it can.
            Err(status) => {
                self.pause_for_space(cx.io.now());
                self.lost_member(cx, from, status.text())
            }
        }
    }

    /// The replicas can't be made equal now, because one of them has no space.
    fn pause_for_space(&mut self, now: Timestamp) {
        self.interrupt();
        self.shortage.get_or_insert_default().activation_failed(self.is_suspecting, now);
    }

    /// Whether the next activation is left to a later tick.
    fn awaits_space(&self, now: Timestamp) -> bool {
        self.shortage.as_ref().is_some_and(|shortage| shortage.delays_activation(now))
    }

    /// The metadata service has answered a complaint about a member with the same set.
    pub fn note_kept_set(&mut self) {
        self.shortage.iter_mut().for_each(|shortage| shortage.note_kept_set());
    }

    /// Activates the chunk for a member's new connection, before which that member may have restarted.
    pub fn reconnect(&mut self, cx: &mut Context) {
        self.shortage.iter_mut().for_each(|shortage| shortage.follows_refusal = false);
        self.activate(cx);
    }

    /// Ends the activation. A member may restart before the next one.
    fn interrupt(&mut self) {
        self.enter(Phase::Idle);
        self.shortage.iter_mut().for_each(|shortage| shortage.follows_refusal = false);
    }

    /// The chunk can't be served with this set: asks for another one.
    fn step_back(&mut self, cx: &mut Context, verdict: Verdict) {
        let me = cx.rules.me;
        match verdict {
            Verdict::Yield(why) => self.suspect(cx, me, why),
            Verdict::Expel(cs, why) => {
                if (cs, why) == (me, BEHIND) {
                    self.sync_state.advance(SyncState::Behind);
                }
                self.suspect(cx, cs, why)
            }
            Verdict::Promote(successor) => self.halt(cx, Some(successor)),
            Verdict::Halt => self.halt(cx, None),
            Verdict::Lead | Verdict::LeadUnconfirmed(_) => unreachable!("it leads"),
        }
    }

    /// The only replica in sync is outdated: it serves nothing, and sends nothing to learners.
    fn halt(&mut self, cx: &mut Context, successor: Option<CsId>) {
        let ReplicaSet { chunk, epoch, .. } = self.set;
        self.sync_state.advance(SyncState::Behind);
        self.joined.extend(successor.filter(|cs| !self.joined.contains(cs)));
        self.interrupt();
        // Only a client's request or another set begins the next activation.
        let is_new = !std::mem::replace(&mut self.is_suspecting, true);
        match successor {
            Some(cs) => cx.out.tell_mds(CsRequest::Joined { chunk, epoch, cs }),
            None if is_new => {
                tracing::error!(chunk = chunk.0, "last_replica_outdated");
                let message = format!(
                    "has the only replica in sync of chunk {chunk}, but another replica or a client knows of later \
                     writes: the chunk is not served. Start the other servers of the chunk; or, to accept the loss, restart this one with \
                     --accept-loss"
                );
                cx.out.log_event(Severity::Err, message);
            }
            None => {}
        }
    }

    /// A member of the set can't be reached, or has failed for this chunk.
    #[cold]
    pub fn lost_member(&mut self, cx: &mut Context, peer: SocketAddr, why: &str) {
        // An answer may come from the former address of a member.
        if let Some(cs) = self.set.at(peer).map(|replica| replica.cs) {
            self.suspect(cx, cs, why);
        }
    }

    fn suspect(&mut self, cx: &mut Context, cs: CsId, why: &str) {
        // The writes stay in flight: a new set takes over their requests, and the same set restarts them when the peer
        // is back.
        self.interrupt();
        if !std::mem::replace(&mut self.is_suspecting, true) {
            tracing::info!(chunk = self.set.chunk.0, cs = cs.0, why, "suspecting a replica");
            cx.out.suspect(self.set.report(), cs, why);
        }
    }

    /// The metadata service has answered, and has not changed the set: the suspects are needed, and are tried again.
    pub fn complaint_answered(&mut self) {
        self.is_suspecting = false;
    }

    /// Reports complete learners again, because the MDS does not know yet that they are complete.
    pub fn repeat_joined(&self, cx: &mut Context) {
        let ReplicaSet { chunk, epoch, .. } = self.set;
        self.joined.iter().for_each(|&cs| cx.out.tell_mds(CsRequest::Joined { chunk, epoch, cs }));
    }

    // ---- requests ----

    pub fn on_request(&mut self, cx: &mut Context, conn: ConnId, head: Head, meta: DataMeta, payload: Buf) {
        if head.kind != Kind::Read {
            let stored = cx.store.chunk(self.set.handle).map_or(LeaseId(0), |info| info.largest_lease);
            self.largest_lease = self.largest_lease.max(stored);
        }
        if meta.sequence.0 > self.flights.last_sequence() {
            self.check_acknowledged(cx, meta.sequence);
        }
        let request = match ClientRequest::admit(cx, conn, head, meta, payload, self.largest_lease) {
            Ok(request) => request,
            Err(status) => return cx.out.reply(conn, &head, done_kind(head.kind), status),
        };
        if request.writes() {
            self.largest_lease = self.largest_lease.max(request.lease);
        }
        match self.is_active() && self.queue.is_empty() && self.backfill.is_done() && self.can_start(&request)
        {
            true => self.start(cx, request),
            false => self.enqueue(cx, request),
        }
    }

    #[inline]
    fn start(&mut self, cx: &mut Context, request: ClientRequest) {
        match request.body {
            Body::Read | Body::List(_) => self.start_read(cx, request),
            Body::Discard | Body::Write { .. } => self.start_write(cx, request),
            Body::Share(_) => self.start_share(cx, request),
        }
    }

    /// A learner may lack the related clone only because that is copied next, so the thaw waits for the backfill.
    #[cold]
    fn start_share(&mut self, cx: &mut Context, request: ClientRequest) {
        if !self.backfill.is_done() {
            return request.answer(cx.out, Status::Busy);
        }
        self.mark_busy(cx);
        Taking::start(cx, &self.set, &mut self.flights, request);
    }

    /// Ends the taking of extents, if there is one, when every replica has them or their copies.
    #[cold]
    fn advance_share(&mut self, cx: &mut Context) {
        if self.is_active()
            && let Some(request) = Taking::advance(cx, &self.set, &mut self.flights)
        {
            request.answer(cx.out, Status::Ok);
            copy::start_no_op(cx, &self.set, &mut self.flights, &self.backfill);
            self.pump(cx);
        }
    }

    /// A request may have to wait for an activation, an overlapping write or a backfill. [`Primary::pump`] starts it.
    #[cold]
    fn enqueue(&mut self, cx: &mut Context, request: ClientRequest) {
        self.mark_busy(cx);
        self.queue.push_back(request);
        if matches!(self.phase, Phase::Idle) && !self.awaits_space(cx.io.now()) {
            self.activate(cx);
        }
        self.pump(cx);
    }

    /// A client has had this write acknowledged. The last replica in sync has nobody else to compare itself with.
    #[cold]
    fn check_acknowledged(&mut self, cx: &mut Context, sequence: Sequence) {
        let is_lost = version_of(self.set.chunk, cx.store).sequence() < sequence;
        let is_new = is_lost && self.sync_state != SyncState::Behind;
        if is_new && self.set.grant.in_sync().count() == 1 && cx.rules.loss_policy != LossPolicy::Leads {
            self.sync_state.advance(SyncState::Behind);
            self.activate_with_prepare(cx);
        }
    }

    /// Starts whatever can start: reconciliation, then client requests in order, then the backfill.
    pub fn pump(&mut self, cx: &mut Context) {
        if let Phase::Reconciling(reconciliation) = &mut self.phase
            && reconciliation.advance(cx, &self.set, &mut self.flights)
        {
            self.shortage.iter_mut().for_each(|shortage| shortage.reconciled(&reconciliation.undo));
            self.reconciled(cx);
        }
        while let Some(request) = self.next_request() {
            self.start(cx, request);
        }
        let may_backfill =
            !self.backfill.is_done() && self.is_active() && self.set.is_from_mds && !self.copy_failed;
        if may_backfill && self.backfill.advance(cx, &self.set, &mut self.flights) {
            self.backfilled(cx);
        }
    }

    fn reconciled(&mut self, cx: &mut Context) {
        if self.set.lacks_minimum() {
            return self.enter(Phase::Active); // docs/internals/replication.md, invariant 8
        }
        // What a client reads from now on must not depend on a copy that a disk could lose unnoticed.
        let no_op_first = self.flights.needs_no_op() && !on(Mutant::IgnoreGaps);
        if !no_op_first {
            self.enter(Phase::Active);
            self.raise_watermark(cx);
        }
        if self.flights.needs_no_op() {
            copy::start_no_op(cx, &self.set, &mut self.flights, &self.backfill);
        }
    }

    /// The learners are complete: their tails need not cover everything any more, and the MDS may put them in sync.
    fn backfilled(&mut self, cx: &mut Context) {
        // Below the minimum the watermark does not rise, but the learners have everything.
        let committed = match self.set.lacks_minimum() {
            true => Sequence(self.flights.last_sequence()),
            false => self.flights.committed(),
        };
        let (done, ReplicaSet { chunk, epoch, .. }) = (std::mem::take(&mut self.backfill), &self.set);
        for learner in self.set.grant.replicas.iter().filter(|r| done.has_learner(r.addr)) {
            self.joined.push(learner.cs);
            copy::send_watermark(cx.out, &self.set, committed, learner.addr);
            cx.out.tell_mds(CsRequest::Joined { chunk: *chunk, epoch: *epoch, cs: learner.cs });
        }
        // The backfill of a related clone may follow at once, and be led by another member.
        if !self.related_clones.is_empty() || cx.store.shared_bytes() > 0 {
            self.send_watermark(cx);
        }
    }

    /// The first queued request that no earlier one and no write in flight blocks.
    fn next_request(&mut self) -> Option<ClientRequest> {
        if self.queue.is_empty() || !self.is_active() {
            return None;
        }
        let can_start = |&at: &usize| {
            let request = &self.queue[at];
            let conflicts = |earlier: &ClientRequest| {
                (earlier.writes() || request.writes()) && overlaps(&earlier.blocks, &request.blocks)
            };
            self.can_start(request) && !self.queue.range(..at).any(conflicts)
        };
        let at = (0..self.queue.len()).find(can_start)?;
        self.queue.remove(at)
    }

    /// Whether the set and the writes in flight allow a request of an active chunk.
    #[inline]
    fn can_start(&self, request: &ClientRequest) -> bool {
        let is_allowed = match request.writes() {
            true => !self.set.lacks_minimum() && !self.backfill.goes_first(&request.blocks),
            // A secondary may refuse the first write because the chunk is not new. Until then, no zeros are returned.
            false => self.origin == Origin::Proven || self.flights.is_empty(),
        };
        let locks_it = |flight: &Flight| {
            // A copy only reads local data, so reads may overtake it.
            !(flight.is_backfill() && on(Mutant::FillWithoutLock))
                && (request.writes() || flight.client().is_some() && !on(Mutant::DirtyReads))
                && overlaps(&flight.blocks, &request.blocks)
        };
        is_allowed && !self.flights.values().any(locks_it)
    }

    /// The watermark for a client's reads at secondaries (`near.rs`), or 0. A write of an earlier holder of the file that
    /// is still in progress may not have reached them: a block would change after the new holder has read it.
    fn watermark_for_reads(&self, request: &ClientRequest) -> Sequence {
        let is_safe = request.head.has(flags::NEAR) && self.is_active() && self.origin == Origin::Proven && {
            let in_flight = self.flights.values().filter_map(Flight::client).map(|write| &write.request);
            in_flight.chain(&self.queue).all(|other| !other.writes() || other.lease == request.lease)
        };
        if is_safe { self.flights.committed() } else { Sequence(0) }
    }

    fn start_read(&mut self, cx: &mut Context, request: ClientRequest) {
        assert!(self.is_active(), "a chunk is read before it is reconciled");
        let chunk = self.set.chunk;
        if cx.store.chunk(self.set.handle).is_none() || self.origin != Origin::Proven {
            // The chunk was never written, or it was moved away and deleted here and the client has an old map. The
            // other replicas know which is true.
            self.queue.push_front(request);
            return self.activate_with_prepare(cx);
        }
        let watermark = self.watermark_for_reads(&request);
        let ClientRequest { conn, head, blocks, since, body, .. } = request;
        let ticket = cx.out.ticket(Purpose::Read { conn, head, watermark, since, began: cx.io.now() });
        // The store runs overlapping operations in the order of submission, so a later write waits for this read.
        let count = blocks.end - blocks.start;
        match body {
            Body::List(related_clones) => cx.store.list_extents(cx.io, ticket, chunk, related_clones),
            // A job of erasure coding decides by the holes what the chunk reads from its base.
            _ if head.has(flags::NO_DATA)
                && conn == crate::coding::OWN
                && !on(Mutant::JobsTrustLostPages) =>
            {
                cx.store.sums_with_holes(cx.io, ticket, chunk, blocks)
            }
            _ if head.has(flags::NO_DATA) => cx.store.sums(cx.io, ticket, chunk, blocks.start, count, false),
            _ => cx.store.read(cx.io, ticket, self.set.handle, blocks.start * BLOCK, count * BLOCK),
        }
    }

    /// Whether the local write must wait for the secondaries, because one of them may refuse it, and it would
    /// have to be undone. `Err`: there is no space for it.
    fn must_defer(&self, cx: &mut Context, request: &ClientRequest, peers: &Peers) -> Result<bool, Status> {
        if !matches!(request.body, Body::Write { .. }) || writes_header(&request.head) {
            return Ok(false);
        }
        let now = cx.io.now();
        let was_full = |within: Duration| {
            let has_refused = |peer| cx.peers.full.get(peer).is_some_and(|at| now.since(*at) < within);
            peers.iter().any(|peer| has_refused(peer) && !self.backfill.has_learner(*peer))
        };
        let may_be_refused = !cx.peers.full.is_empty()
            && was_full(WAS_FULL_FOR)
            && (cx.store.needs_room(self.set.chunk, &request.blocks)
                || self.shortage.as_ref().is_some_and(|shortage| shortage.was_undone(&request.blocks)));
        let is_refused =
            may_be_refused && was_full(if self.backfill.is_done() { FULL_FOR } else { WAS_FULL_FOR });
        // A write that only the local store refuses would leave the replicas different.
        match cx.store.is_full_for(cx.io, self.set.chunk, &request.blocks) || is_refused {
            true => Err(Status::NoSpace),
            false => Ok(may_be_refused),
        }
    }

    fn start_write(&mut self, cx: &mut Context, request: ClientRequest) {
        assert!(self.is_active() && !self.set.lacks_minimum(), "a chunk is written that must not be");
        let ReplicaSet { chunk, handle, epoch, .. } = self.set;
        let peers = self.set.peers(cx.rules.me);
        let now = cx.io.now();
        let is_deferred = match self.must_defer(cx, &request, &peers) {
            Ok(is_deferred) => is_deferred,
            Err(status) => return request.answer(cx.out, status),
        };
        let sequence = Sequence(self.flights.last_sequence() + 1);
        let committed = if on(Mutant::EarlyWatermark) { sequence } else { self.flights.committed() };
        let (head, mut meta, payload) = request.forward(cx.out.next_forward(), &self.set, sequence);
        meta.committed = committed;
        // No chain is used during a backfill: a late one restarts the activation, and with it the backfill.
        let chain = cx.chains.takes(payload.len(), &peers, now).filter(|_| self.backfill.is_done());
        if self.origin == Origin::Proven && self.backfill.is_done() && chain.is_none() {
            let encoded = meta.encode();
            for &peer in &peers {
                cx.out.send(peer, Frame { head, meta: encoded.clone(), payload: payload.clone() });
            }
        } else {
            self.forward_to_each(cx, head, &mut meta, &payload, chain);
        }
        cx.note_write(chunk, epoch, &request.blocks);
        let version = WriteVersion { epoch, sequence, committed, lease: request.lease, is_partial: false };
        let Head { offset_bytes, length_bytes, .. } = head;
        let is_last = cx.verify.is_last_and_damaged(&self.set);
        let is_owed = writes_header(&head);
        let own =
            WriteOp { chunk: handle, version, offset_bytes, payload, crcs: meta.crcs, is_owed, is_last };
        let mut deferred = None;
        if is_deferred {
            cx.store.announce(chunk, sequence);
            deferred = Some(Box::new(own));
        } else {
            let ticket = self.flights.ticket(cx.out, handle, PrimaryStep::Store { sequence: sequence.0 });
            match head.kind {
                Kind::Forward => cx.store.write(cx.io, ticket, own),
                _ => {
                    cx.store.discard(cx.io, ticket, DiscardOp { chunk, version, offset_bytes, length_bytes })
                }
            }
        }
        let flight = cx.spare_flights.fill(Flight {
            forward: head.request,
            blocks: request.blocks.clone(),
            cargo: Cargo::Client(ClientWrite { request, times: Some((now, Times::new())), chain, deferred }),
            awaits_store: !is_deferred,
            waiting: peers,
            failed: None,
        });
        assert_eq!(self.flights.start(flight), sequence.0);
        self.mark_busy(cx);
    }

    /// Forwards a write that needs the grant, or another message for each secondary: one to a new chunk, beside a
    /// backfill, or along the `chain` that begins at this peer.
    #[inline(never)]
    fn forward_to_each(
        &mut self,
        cx: &mut Context,
        mut head: Head,
        meta: &mut DataMeta,
        payload: &Buf,
        chain: Option<SocketAddr>,
    ) {
        if self.origin != Origin::Proven {
            self.sync_state.advance(SyncState::PresumedNew);
            if std::mem::replace(&mut self.origin, Origin::Unproven) == Origin::Unwritten {
                head.flags |= flags::EXPECT_EMPTY | flags::GRANT;
            }
        }
        if chain.is_some() {
            head.flags |= flags::CHAIN | flags::GRANT;
        }
        meta.grant = head.has(flags::GRANT).then(|| self.set.grant.clone());
        let committed = meta.committed;
        for peer in self.set.peers(cx.rules.me) {
            let partial = if self.backfill.is_incomplete(peer) { partial_flag() } else { 0 };
            meta.committed = self.backfill.watermark_for(peer, committed);
            let payload =
                if chain.is_some_and(|first| first != peer) { Buf::empty() } else { payload.clone() };
            cx.out.send(peer, Frame::data(Head { flags: head.flags | partial, ..head }, meta, payload));
        }
    }

    // ---- completions ----

    /// The store has finished an operation of this activation.
    pub fn on_store(&mut self, cx: &mut Context, step: PrimaryStep, result: Result<Done, StoreError>) {
        match (step, result) {
            (PrimaryStep::Store { sequence }, result) => self.stored_here(cx, sequence, result.err()),
            (PrimaryStep::ReadCopy { sequence, give_up, began }, Ok(Done::Read { data, crcs })) => {
                cx.pace.read_ended(began, cx.io.now());
                self.copy_read(cx, sequence, give_up, data, crcs)
            }
            (PrimaryStep::ReadCopy { .. }, Ok(other)) => unreachable!("a copy ends with {other:?}"),
            (PrimaryStep::ReadCopy { sequence, began, .. }, Err(error)) => {
                cx.pace.read_ended(began, cx.io.now());
                self.copy_met_damage(cx, sequence, &error)
            }
            // A member was lost meanwhile, so the next activation lists them again.
            (PrimaryStep::ListExtents { .. } | PrimaryStep::TakeExtents { .. }, _) if !self.is_active() => {}
            (PrimaryStep::TakeExtents { sequence }, taken) => {
                Taking::offer(cx, &self.set, &mut self.flights, sequence, taken);
                self.advance_share(cx);
            }
            (PrimaryStep::ListExtents { sequence }, listed) => {
                sharing::send(cx, &self.set, &mut self.flights, sequence, listed);
                self.pump(cx);
            }
            (PrimaryStep::RecordEpoch | PrimaryStep::StoreNewer, Ok(_)) => {
                // In any other phase, a member was lost meanwhile.
                if let Phase::Preparing(preparation) = &mut self.phase {
                    preparation.stored();
                }
                self.mark_if_prepared(cx);
            }
            (PrimaryStep::StoreNewer, Err(StoreError::NoSpace)) => {
                self.suspect(cx, cx.rules.me, "it has no space for the later writes of another replica")
            }
            (PrimaryStep::RecordEpoch | PrimaryStep::StoreNewer, Err(error)) => {
                cx.report_damaged(self.set.chunk, Some(&self.set), &error)
            }
        }
    }

    fn stored_here(&mut self, cx: &mut Context, sequence: u64, error: Option<StoreError>) {
        let (flight, now) = (self.flights.get_mut(sequence), cx.io.now());
        assert!(std::mem::take(&mut flight.awaits_store), "write {sequence} is stored twice");
        if let Cargo::Client(ClientWrite { times: Some((began, times)), .. }) = &mut flight.cargo {
            times.push((cx.rules.me, now.since(*began)));
            cx.latency.io_took(*began, now);
            if cx.store.is_throttling(now) {
                cx.slow.note_throttling(cx.rules.me);
            }
        }
        if let Some(error) = error {
            flight.failed = Some(status_of(&error));
            if !matches!(error, StoreError::NoSpace | StoreError::BadRequest(_)) {
                cx.report_damaged(self.set.chunk, Some(&self.set), &error);
                // Another replica takes over the requests in progress. If none can, the client gets the error.
                if !cx.verify.is_kept(self.set.chunk) {
                    return;
                }
            }
        }
        self.try_to_finish(cx, sequence);
    }

    /// A secondary has answered a Forward.
    pub fn on_stored(&mut self, cx: &mut Context, from: SocketAddr, head: &Head) {
        let Some((sequence, flight)) = self.flights.of_forward(head.request) else {
            return; // It is of an earlier activation.
        };
        match head.status {
            Status::Ok => {
                flight.has_stored(from);
                if let Cargo::Client(ClientWrite { times: Some((began, times)), .. }) = &mut flight.cargo
                    && let Some(replica) = self.set.at(from)
                {
                    times.push((replica.cs, cx.io.now().since(*began)));
                    if head.has(flags::THROTTLES) {
                        cx.slow.note_throttling(replica.cs);
                    }
                } else if let Cargo::Copy { reason: CopyReason::Backfill, .. } = flight.cargo {
                    self.backfill.answered(head, cx.io.now());
                }
                self.try_to_finish(cx, sequence);
            }
            Status::OldEpoch => cx.out.ask_set(head.chunk),
            // It holds unexpected data, or has lost its data: reconcile, then send the write again.
            Status::NotEmpty => {
                self.sync_state.advance(SyncState::Refuted);
                self.activate_with_prepare(cx)
            }
            Status::UnknownChunk => self.activate_with_prepare(cx),
            Status::NoSpace if !self.backfill.has_learner(from) => self.member_refused(cx, from, sequence),
            status => self.lost_member(cx, from, status.text()),
        }
    }

    /// A member has no space for a write or a copy.
    #[cold]
    fn member_refused(&mut self, cx: &mut Context, from: SocketAddr, sequence: u64) {
        cx.peers.full.insert(from, cx.io.now());
        let flight = self.flights.get_mut(sequence);
        match (&flight.cargo, &self.phase) {
            (Cargo::Client(_), _) => {
                flight.has_stored(from);
                flight.failed = Some(Status::NoSpace);
                self.try_to_finish(cx, sequence);
            }
            (Cargo::Copy { .. }, Phase::Reconciling(_)) => {
                let blocks = flight.blocks.clone();
                prepare::fetch(cx, &self.set, &mut self.flights, from, &blocks);
            }
            (_, Phase::Idle) => {} // The next activation meets it again.
            _ => {
                self.pause_for_space(cx.io.now());
                self.lost_member(cx, from, Status::NoSpace.text())
            }
        }
    }

    /// A peer has answered an offer of shared extents.
    pub fn on_shared(&mut self, cx: &mut Context, from: SocketAddr, answer: &Frame) {
        let Some((sequence, flight)) = self.flights.of_forward(answer.head.request) else { return };
        if matches!(flight.cargo, Cargo::Share(_)) {
            Taking::answered(cx, &self.set, sequence, flight, from, answer);
            self.flights.progressed_at = cx.io.now();
            return self.advance_share(cx);
        }
        self.backfill.skip(from, &sharing::taken(answer));
        self.on_stored(cx, from, &answer.head);
    }

    /// Completes a write if all members have stored it.
    fn try_to_finish(&mut self, cx: &mut Context, sequence: u64) {
        let (flight, chunk) = (self.flights.get_mut(sequence), self.set.chunk);
        if flight.awaits_store || !flight.waiting.is_empty() && !on(Mutant::AckBeforeSecondaries) {
            return;
        }
        if let Cargo::Client(write) = &mut flight.cargo
            && let Some(own) = write.deferred.take().filter(|_| flight.failed.is_none())
        {
            // All others had space. The time that the local write takes is not comparable with theirs.
            (flight.awaits_store, write.times) = (true, None);
            cx.verify.overwritten(chunk, &flight.blocks);
            let ticket = self.flights.ticket(cx.out, chunk, PrimaryStep::Store { sequence });
            return cx.store.write(cx.io, ticket, *own);
        }
        self.finish(cx, sequence);
    }

    #[inline(never)]
    fn finish(&mut self, cx: &mut Context, sequence: u64) {
        let flight = self.flights.remove(sequence);
        let Flight { ref cargo, failed, .. } = *flight;
        // A failed write may exist on some replicas only, so it must stay in the tail until it is reconciled.
        if failed.is_none() && !matches!(self.phase, Phase::Idle) {
            if !matches!(cargo, Cargo::Copy { .. }) {
                self.flights.note_recorded(sequence);
            }
            if self.is_active() {
                self.origin = Origin::Proven;
                self.sync_state.advance(SyncState::Current);
                self.raise_watermark(cx);
            }
        }
        match cargo {
            Cargo::Client(write) => {
                // The end of a job raises the epoch, which voids a watermark that waits for the tick. Without it the
                // secondaries would share nothing of this chunk with a related clone that is thawed next.
                if write.request.conn == crate::coding::OWN && self.flights.is_empty() {
                    self.send_watermark(cx);
                }
                self.acknowledge(cx, Sequence(sequence), write, failed.unwrap_or(Status::Ok))
            }
            Cargo::Copy { .. } => self.advance_share(cx),
            Cargo::Share(_) => unreachable!("a taking of extents ends by its own rules"),
            Cargo::NoOp => {}
        }
        cx.spare_flights.keep(flight);
        match failed {
            Some(status) => self.write_failed(cx, status),
            None if self.is_busy() => self.pump(cx),
            None => cx.agenda.busy.remove(self.set.handle.row),
        }
    }

    /// Some replicas may have the write, and others not.
    #[cold]
    fn write_failed(&mut self, cx: &mut Context, status: Status) {
        match (status, &self.phase) {
            (Status::NoSpace, Phase::Reconciling(_)) => return self.pause_for_space(cx.io.now()),
            (Status::NoSpace, Phase::Idle) if self.awaits_space(cx.io.now()) => return,
            (Status::NoSpace, Phase::Active) => self.shortage.get_or_insert_default().follows_refusal = true,
            _ => {}
        }
        self.activate_with_prepare(cx);
    }

    fn acknowledge(
        &self,
        cx: &mut Context,
        sequence: Sequence,
        ClientWrite { request, times, .. }: &ClientWrite,
        status: Status,
    ) {
        let now = cx.io.now();
        if let (Some((_, times)), Status::Ok) = (times, status) {
            cx.slow.took(times);
        }
        cx.latency.write_took(request.since, now);
        let times = times.as_ref().map(|(began, times)| (*began, &times[..]));
        cx.traces.note(&request.head, status, request.since, times, cx.io);
        cx.stats.writes += 1;
        if request.head.kind == Kind::Write && status == Status::Ok {
            cx.stats.write_bytes += request.blocks.len() as u64 * u64::from(BLOCK);
            acknowledged::note(&self.set);
        }
        request.acknowledge(cx.out, status, sequence, self.watermark_for_reads(request));
    }

    fn raise_watermark(&mut self, cx: &mut Context) {
        assert!(self.is_active(), "the watermark rises while replicas may differ");
        if !self.set.lacks_minimum() {
            cx.store.note_committed(self.set.handle, self.flights.raise_watermark());
            if !std::mem::replace(&mut self.owes_watermark, true) {
                cx.agenda.watermarks.push(self.set.handle);
            }
        }
    }

    /// The peers that may be told the watermark: none unless the chunk is active, and no learners.
    fn watermark_peers(&self, me: CsId) -> impl Iterator<Item = SocketAddr> {
        self.set
            .secondaries(me)
            .map(|r| r.addr)
            .filter(|peer| self.is_active() && !self.backfill.has_learner(*peer))
    }

    fn send_watermark(&self, cx: &mut Context) {
        for peer in self.watermark_peers(cx.rules.me) {
            copy::send_watermark(cx.out, &self.set, self.flights.committed(), peer);
        }
    }

    /// At a tick, tells the secondaries that the watermark has risen. Returns true if that is left for a later tick.
    pub fn announce_watermark(&mut self, cx: &mut Context, notes: &mut CommitNotes) -> bool {
        // The watermark will rise again, and writes carry it meanwhile.
        if self.stays_busy() && self.is_active() && !self.flights.is_empty() {
            return true;
        }
        self.owes_watermark = false;

        let note =
            CommitNote { chunk: self.set.chunk, epoch: self.set.epoch, committed: self.flights.committed() };
        self.watermark_peers(cx.rules.me).for_each(|peer| notes.add(peer, note));
        false
    }

    // ---- copies ----

    #[cold]
    fn copy_read(&mut self, cx: &mut Context, sequence: u64, give_up: bool, data: Buf, crcs: BlockCrcs) {
        let committed = match self.phase {
            Phase::Active => self.flights.committed(),
            Phase::Reconciling(_) => Sequence(0),
            Phase::Idle => return, // A member was lost meanwhile, so the next activation copies this again.
            Phase::Preparing(_) => unreachable!("a copy is older than its activation"),
        };
        let flight = self.flights.get_mut(sequence);
        // A range planned without its map page may contain holes: the others need no space for them.
        let runs = runs_of_extents(&flight.blocks, &crcs);
        if !matches!(runs[..], [(_, false)]) {
            let Cargo::Copy { to, reason } = self.flights.remove(sequence).cargo else {
                unreachable!("it is a copy")
            };
            match &mut self.phase {
                Phase::Reconciling(reconciliation) => {
                    runs.into_iter().for_each(|(blocks, is_hole)| match is_hole {
                        true => reconciliation.clear(blocks, to.clone()),
                        false => reconciliation.copy(blocks),
                    })
                }
                _ => self.backfill.split(cx, &self.set, &mut self.flights, runs, to[0], reason),
            }
            return self.pump(cx);
        }
        let flags = match &mut self.phase {
            Phase::Reconciling(reconciliation) => {
                reconciliation.undo.copy_is_sent(&mut self.flights, sequence, &data, &crcs)
            }
            _ => 0,
        };
        let flight = self.flights.get_mut(sequence);
        let has_gone = give_up && crcs.contains(&BlockCrc::GONE);
        let mut meta = DataMeta { sequence: Sequence(sequence), committed, crcs, ..DataMeta::default() };
        copy::send(cx, &self.set, &self.backfill, flight, &mut meta, &data, flags);
        flight.awaits_store = has_gone;
        let first = flight.blocks.start;
        self.flights.progressed_at = cx.io.now();
        if has_gone {
            copy::store_as_gone(cx, &self.set, &self.flights, first, meta, data);
        }
    }

    /// Local data for a copy can't be read.
    #[cold]
    fn copy_met_damage(&mut self, cx: &mut Context, sequence: u64, error: &StoreError) {
        let (flight, chunk) = (self.flights.get_mut(sequence), self.set.chunk);
        // Repair can't help if not even the rescue of the readable blocks succeeds.
        match error.is_damage() && !cx.verify.may_give_up(chunk) {
            true => cx.met_damage(chunk, Some(&self.set), flight.blocks.clone(), error),
            false => cx.report_damaged(chunk, Some(&self.set), error),
        }
        if matches!(flight.cargo, Cargo::Copy { reason: CopyReason::Reconcile, .. }) {
            self.unsent_tails.push(flight.blocks.clone());
        }
        // A backfill is planned again later, and must not delay writes until then. Reconciliation, in contrast, must be
        // complete before any write.
        let is_left_to_learner =
            flight.is_backfill() && self.backfill.piece_failed(*self.flights.remove(sequence));
        if !is_left_to_learner {
            self.copy_failed = true;
            self.ask_to_give_up(cx);
        }
        self.pump(cx);
    }

    /// Asks whether blocks may be given up, if a copy needs that and no other replica can lead.
    pub fn ask_to_give_up(&self, cx: &mut Context) {
        if self.copy_failed {
            cx.verify.ask_to_give_up(cx.out, &self.set, cx.io.now());
        }
    }
}
