//! A chunk server as primary: orders requests, sends writes to the replicas and acknowledges them. `reconcile.rs`
//! makes a chunk active; `backfill.rs` backfills learners.

use super::backfill::{BackfillKind, Fill};
use super::flights::{Flight, Flights, Peers};
use super::newest::Newer;
use super::slow::Times;
use super::version::Standing;
use super::{Action, Known, Purpose, Queue, Replication, done_kind, secondaries, status_of};
use crate::ranges::overlaps;
use crate::store::{DiscardOp, Done, Stamp, Store, StoreError, WriteOp};
use shards::sabotage::{Sabotage, on};
use shards::sorted::{SortedMap as BTreeMap, SortedSet as BTreeSet};
use shards::{Buf, ConnId, Io, Timestamp};
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;
use wire::cs_api::{ChunkReport, CsRequest};
use wire::data::{Prepared4, first_mismatch};
use wire::{
    BLOCK_BYTES, BlockCrc, BlockCrcs, ChunkId, DataMeta, Epoch, FeatureLevel, Frame, Head, Kind, LeaseId,
    Sequence, Status, flags,
};

/// A request that waits for longer is answered with Busy, so that the client can tell its user why it waits.
const PATIENCE: Duration = Duration::from_secs(2);
/// For this long after a secondary ran out of space, it is not asked to store new data.
const FULL_FOR: Duration = Duration::from_secs(3);
/// For this long after a secondary ran out of space, new data is stored locally only after all secondaries have it.
/// While learners are being filled, such writes are refused instead.
const WAS_FULL_FOR: Duration = Duration::from_secs(600);
/// Maximum number of chunks in one complaint about a replica. The others follow in the next one.
pub(super) const MOST_REPORTED: usize = 1000;
pub(super) const BLOCK: u32 = BLOCK_BYTES as u32;

/// A client's request that waits or is in progress.
pub(super) struct ClientRequest {
    conn: ConnId,
    head: Head,
    blocks: Range<u32>,
    lease: LeaseId,
    body: Body,
    since: Timestamp,
}

#[derive(Clone)]
enum Body {
    Read,
    Discard,
    Write { payload: Buf, crcs: BlockCrcs },
}

impl ClientRequest {
    pub fn origin(&self) -> (ConnId, Head) {
        (self.conn, self.head)
    }

    fn writes(&self) -> bool {
        !matches!(self.body, Body::Read)
    }

    /// The part of a forwarded write that is the same for all secondaries. The caller adds the watermark and the grant.
    fn forward(&self, forward: u64, chunk: ChunkId, epoch: Epoch, sequence: u64) -> (Head, DataMeta, Buf) {
        let (kind, payload, crcs) = match &self.body {
            Body::Write { payload, crcs } => (Kind::Forward, payload.clone(), crcs.clone()),
            _ => (Kind::ForwardDiscard, Buf::empty(), BlockCrcs::new()),
        };
        let mut head = Head::new(kind, forward);
        (head.chunk, head.epoch, head.trace) = (chunk, epoch, self.head.trace);
        head.offset_bytes = self.blocks.start * BLOCK;
        head.length_bytes = (self.blocks.end - self.blocks.start) * BLOCK;
        head.flags = self.head.flags & flags::TRACE;
        let meta = DataMeta { lease: self.lease, sequence: Sequence(sequence), crcs, ..DataMeta::default() };
        (head, meta, payload)
    }
}

#[derive(PartialEq, Eq, Clone, Copy, Debug, Default)]
pub(super) enum Phase {
    /// No Prepare was sent since the set or a connection has changed.
    #[default]
    Idle,
    /// Waiting for `Prepared` from other replicas, and for the local epoch to become durable.
    Preparing,
    /// Sending the blocks of the tails again.
    Reconciling,
    Active,
}

impl Phase {
    /// The legal transitions. Every activation begins with a new [`Primary`], which is `Idle`.
    fn may_become(self, next: Phase) -> bool {
        use Phase::*;
        matches!(
            (self, next),
            (_, Idle) | (Idle, Preparing | Active) | (Preparing, Reconciling) | (Reconciling, Active)
        )
    }
}

#[derive(Default)]
pub(super) struct Primary {
    pub(super) activation: u64,
    phase: Phase,
    pub(super) own_epoch_durable: bool,
    pub(super) prepared: BTreeMap<SocketAddr, Prepared4>,
    /// Blocks that are newer elsewhere, once that is known. The last piece is fetched next.
    pub(super) to_fetch: Option<Vec<Newer>>,
    /// Writes of fetched blocks in progress.
    pub(super) storing: usize,
    pub(super) awaited: BTreeSet<SocketAddr>,
    /// When the activation or, if that was later, the last copy began.
    pub(super) went_on_at: Timestamp,
    pub(super) next_sequence: u64,
    pub(super) committed: u64,
    /// The highest sequence that every replica in sync has recorded. The watermark never passes it (`version.rs`).
    pub(super) recorded_by_all: u64,
    /// The stamp that follows the last piece of the backfill.
    pub(super) backfill_stamp: Option<u64>,
    /// This activation has asked the metadata service for the set.
    pub(super) has_asked: bool,
    pub(super) flights: Flights,
    /// Requests that have not started, in the order of arrival.
    queue: Queue<ClientRequest>,
    /// Ranges to send again before becoming active.
    pub(super) to_reconcile: Vec<Range<u32>>,
    /// Ranges where this replica has holes but these peers may hold data: cleared before the chunk becomes active.
    pub(super) to_clear: Vec<(Range<u32>, Peers)>,
    /// What learners lack. The last piece is sent next.
    pub(super) to_backfill: Vec<Fill>,
    /// The next piece waits for overlapping writes in flight. New ones wait for it, as it might otherwise never start.
    pub(super) backfill_waits: bool,
    /// Learners that are not complete. They get no watermark, because if the fill is interrupted, their tail must still
    /// cover everything they may hold.
    pub(super) learners: BTreeMap<SocketAddr, BackfillKind>,
    /// Secondaries whose first write must carry EXPECT_EMPTY.
    pub(super) expect_empty: BTreeSet<SocketAddr>,
    /// The chunk is assumed to be new until all members have stored a write, because a secondary may know better.
    pub(super) unproven: bool,
    pub suspected: bool,
    /// A copy for another replica failed because of damage here.
    pub(super) copy_failed: bool,
    pub(super) largest_lease: LeaseId,
}

impl Primary {
    pub fn new(activation: u64, requests: Vec<ClientRequest>) -> Self {
        Primary { activation, next_sequence: 1, queue: requests.into(), ..Primary::default() }
    }

    /// The watermark to send to a peer: none for learners (docs/internals/replication.md, invariant 6).
    pub fn watermark_for(&self, peer: &SocketAddr, committed: Sequence) -> Sequence {
        if self.learners.contains_key(peer) { Sequence(0) } else { committed }
    }

    /// Whether a peer lacks data that is older than the writes which it is sent now.
    pub fn is_incomplete(&self, peer: &SocketAddr) -> bool {
        self.learners.contains_key(peer) && self.backfill_stamp.is_none()
    }

    /// The last sequence that was assigned.
    pub fn last_sequence(&self) -> u64 {
        self.next_sequence - 1
    }

    pub fn phase(&self) -> Phase {
        self.phase
    }

    pub fn enter(&mut self, next: Phase) {
        assert!(self.phase.may_become(next), "a primary goes from {:?} to {next:?}", self.phase);
        assert!(
            next != Phase::Active || self.flights.is_empty(),
            "a chunk is active before it is reconciled"
        );
        self.phase = next;
    }

    /// Assigns the next sequence.
    pub fn take_sequence(&mut self) -> u64 {
        self.next_sequence += 1;
        self.next_sequence - 1
    }

    /// Raises the watermark as far as all replicas in sync have all writes, and returns it.
    pub fn raise_watermark(&mut self) -> Sequence {
        assert!(self.is_active(), "the watermark rises while replicas may differ");
        let oldest = self.flights.oldest().unwrap_or(self.next_sequence);
        self.committed = self.committed.max(self.recorded_by_all.min(oldest - 1));
        Sequence(self.committed)
    }

    pub fn is_active(&self) -> bool {
        self.phase == Phase::Active
    }

    pub fn explain(&self) -> String {
        let waiting: Vec<_> = self.flights.iter().map(|(n, f)| (n, f.local, &f.waiting)).collect();
        format!(
            "primary {:?} suspected {} awaits {:?} flights {waiting:?} queued {} learners {:?} to backfill {}",
            self.phase,
            self.suspected,
            self.awaited,
            self.queue.len(),
            self.learners,
            self.to_backfill.len()
        )
    }

    pub fn load(&self) -> usize {
        self.flights.len() + self.queue.len() + usize::from(!self.learners.is_empty())
    }

    /// Whether a read can start immediately because nothing else is waiting or in progress.
    fn has_nothing_else(&self) -> bool {
        self.is_active() && self.load() == 0
    }

    /// The lease of each client's write that waits or is in progress.
    pub fn writing_leases(&self) -> impl Iterator<Item = LeaseId> {
        let requests = self.flights.values().filter_map(|f| f.request.as_ref()).chain(&self.queue);
        requests.filter(|request| request.writes()).map(|request| request.lease)
    }

    pub fn clients_wait(&self) -> bool {
        !self.queue.is_empty() || self.flights.values().any(|f| f.request.is_some())
    }

    /// Whether something is waiting or in progress.
    pub fn is_busy(&self) -> bool {
        self.load() > 0 || matches!(self.phase, Phase::Preparing | Phase::Reconciling)
    }

    /// Peers whose answer is awaited, possibly with duplicates.
    pub fn awaited_peers(&self) -> impl Iterator<Item = SocketAddr> {
        self.awaited.iter().chain(self.flights.values().flat_map(|f| &f.waiting)).copied()
    }

    pub fn waits_for(&self, peer: SocketAddr) -> bool {
        self.awaited_peers().any(|awaited| awaited == peer)
    }

    /// Peers that owe an answer to a Prepare or a copy, if nothing has gone on for this long.
    pub fn late_peers(&self, patience: Duration, now: Timestamp) -> Peers {
        if self.phase == Phase::Idle || now.since(self.went_on_at) < patience {
            return Peers::new();
        }
        let copies = self.flights.values().filter(|f| f.request.is_none());
        self.awaited.iter().chain(copies.flat_map(|f| &f.waiting)).copied().collect()
    }

    pub fn is_preparing(&self) -> bool {
        self.phase == Phase::Preparing
    }

    pub fn waits_for_quiet(&self) -> bool {
        self.phase == Phase::Preparing
            && self.own_epoch_durable
            && self.awaited.is_empty()
            && self.storing == 0
    }

    /// Frees the memory that only work needs, also that of empty lists: a server leads many chunks, most of them quiet.
    pub fn rest(&mut self) {
        (self.flights, self.queue) = (Flights::default(), Queue::new());
        (self.prepared, self.awaited, self.to_fetch) = (BTreeMap::new(), BTreeSet::new(), None);
        if self.expect_empty.is_empty() {
            self.expect_empty = BTreeSet::new();
        }
    }

    /// Unanswered client requests in order, those in flight first.
    pub fn unanswered(self) -> Vec<ClientRequest> {
        self.flights.into_values().filter_map(|f| f.request).chain(self.queue).collect()
    }

    /// The connection to a member broke, so it may lack data: the next request must activate the chunk again.
    pub fn needs_activation(&mut self) {
        if self.phase == Phase::Active && self.flights.is_empty() {
            self.enter(Phase::Idle);
        }
    }
}

impl Replication {
    pub(super) fn on_client(&mut self, conn: ConnId, frame: Frame, store: &mut Store, io: &mut dyn Io) {
        let head = frame.head;
        self.pace.client_works_here(io.now());
        let done = done_kind(head.kind);
        let meta = match DataMeta::decode(&frame.meta) {
            Ok(meta) => meta,
            Err(why) => {
                tracing::warn!(%why, "malformed request");
                return self.reply(conn, &head, done, Status::BadRequest);
            }
        };
        if self.must_ask(head.chunk, store) {
            // The client's map may be older than our removal from the set: if we led the chunk, our holes would replace
            // the data of the others.
            self.actions.push(Action::ToMds(CsRequest::AskSet { chunk: head.chunk }));
            return self.reply(conn, &head, done, Status::Busy);
        }
        if let Some(grant) = &meta.grant {
            self.adopt(head.chunk, head.epoch, grant, store, io);
        }
        if head.epoch < self.epoch_of(head.chunk, store) {
            return self.reply(conn, &head, done, Status::OldEpoch);
        }
        let leases_are_unsure = self.leases_are_unsure(io.now());
        let Some(known) = self.chunks.get_mut(&head.chunk).filter(|k| k.epoch == head.epoch) else {
            return self.reply(conn, &head, done, Status::UnknownChunk);
        };
        let Some(primary) = &mut known.primary else {
            return self.on_client_at_secondary(conn, head, meta.committed, store, io);
        };
        if head.kind != Kind::Read && leases_are_unsure {
            return self.reply(conn, &head, done, Status::Busy);
        }
        let length = if head.kind == Kind::Write { frame.payload.len() as u32 } else { head.length_bytes };
        if length == 0
            || (head.offset_bytes | length) % BLOCK != 0
            || u64::from(head.offset_bytes) + u64::from(length) > crate::store::MOST_CHUNK_BYTES
        {
            return self.reply(conn, &head, done, Status::BadRequest);
        }
        if head.kind != Kind::Read {
            let stored_lease = store.chunk(head.chunk).map_or(LeaseId(0), |c| c.largest_lease);
            primary.largest_lease = primary.largest_lease.max(stored_lease);
            let is_over = meta.lease < primary.largest_lease || self.revoked.contains(&meta.lease);
            if is_over && !on(Sabotage::IgnoreRevocation) {
                return self.reply(conn, &head, done, Status::LeaseLost);
            }
        }
        let body = match head.kind {
            Kind::Read => Body::Read,
            Kind::Discard => Body::Discard,
            _ if meta.crcs.contains(&BlockCrc::GONE) => {
                return self.reply(conn, &head, done, Status::BadRequest);
            }
            _ if first_mismatch(&frame.payload, &meta.crcs).is_some() => {
                return self.reply(conn, &head, done, Status::Checksum);
            }
            _ => Body::Write { payload: frame.payload, crcs: meta.crcs },
        };
        if head.kind != Kind::Read {
            primary.largest_lease = primary.largest_lease.max(meta.lease);
        }
        let first = head.offset_bytes / BLOCK;
        let blocks = first..first + length / BLOCK;
        let request = ClientRequest { conn, head, blocks, lease: meta.lease, body, since: io.now() };
        if !request.writes() && primary.has_nothing_else() {
            // A shortcut: `pump` would do the same.
            self.mark_busy(head.chunk);
            return self.start_read(head.chunk, request, store, io);
        }
        primary.queue.push_back(request);
        let idle = primary.phase == Phase::Idle;
        self.mark_busy(head.chunk);
        if idle {
            self.activate(head.chunk, store, io);
        }
        self.pump(head.chunk, store, io);
    }

    /// Starts whatever can start: reconciliation, then client requests in order, then filling.
    pub(super) fn pump(&mut self, chunk: ChunkId, store: &mut Store, io: &mut dyn Io) {
        self.reconcile_more(chunk, store, io);
        while let Some(request) = self.next_request(chunk) {
            match request.body {
                Body::Read => self.start_read(chunk, request, store, io),
                _ => self.start_write(chunk, request, store, io),
            }
        }
        self.backfill_more(chunk, store, io);
    }

    /// The first queued request that no earlier one and no write in flight blocks.
    fn next_request(&mut self, chunk: ChunkId) -> Option<ClientRequest> {
        let known = self.chunks.get_mut(&chunk)?;
        let enough = !known.lacks_minimum();
        let primary = known.primary.as_mut().filter(|p| p.is_active())?;
        // A secondary may refuse the first write because the chunk is not new. Until then, don't return zeros.
        let may_read = !primary.unproven || primary.flights.is_empty();
        let next_fill = primary.to_backfill.last().filter(|_| primary.backfill_waits);
        let at = (0..primary.queue.len()).find(|&at| {
            let request = &primary.queue[at];
            let held = primary.flights.values().any(|f| {
                // A copy only reads local data, so reads may overtake it.
                !(f.fill.is_some() && on(Sabotage::FillWithoutLock))
                    && (request.writes() || (f.request.is_some() && !on(Sabotage::DirtyReads)))
                    && overlaps(&f.blocks, &request.blocks)
            });
            let ahead = primary
                .queue
                .range(..at)
                .any(|q| (q.writes() || request.writes()) && overlaps(&q.blocks, &request.blocks));
            let fill_first = next_fill.is_some_and(|fill| overlaps(&fill.blocks, &request.blocks));
            !held && !ahead && if request.writes() { enough && !fill_first } else { may_read }
        })?;
        primary.queue.remove(at)
    }

    fn start_read(&mut self, chunk: ChunkId, request: ClientRequest, store: &mut Store, io: &mut dyn Io) {
        let primary = self.primary(chunk).expect("it leads");
        if store.chunk(chunk).is_none() || primary.unproven {
            // The chunk was never written, or it was moved away and deleted here and the client has an old map. The
            // other replicas know which is true.
            if let Some(primary) = self.primary_mut(chunk) {
                primary.queue.push_front(request);
            }
            return self.reprepare(chunk, store, io);
        }
        let ClientRequest { conn, head, blocks, lease, since, .. } = request;
        let watermark = primary.watermark_for_reads(&head, lease);
        let ticket = self.ticket(Purpose::Read { conn, head, watermark, since, began: io.now() });
        // The store runs overlapping operations in the order of submission, so a later write waits for this read.
        let count = blocks.end - blocks.start;
        if head.has(flags::NO_DATA) {
            store.sums(io, ticket, chunk, blocks.start, count, false);
        } else {
            store.read(io, ticket, chunk, blocks.start * BLOCK, count * BLOCK);
        }
    }

    fn start_write(&mut self, chunk: ChunkId, request: ClientRequest, store: &mut Store, io: &mut dyn Io) {
        let me = self.me;
        let (is_last, partial) = (self.has_damaged_last_copy(chunk), self.partial_flag());
        let Some(known) = self.chunks.get_mut(&chunk) else { return };
        let epoch = known.epoch;
        let members: Peers = secondaries(&known.grant, me).map(|r| r.addr).collect();
        let Some(primary) = known.primary.as_mut() else { return };
        let now = io.now();
        let was_full = |within: Duration| {
            let refused = |addr: &SocketAddr| self.full.get(addr).is_some_and(|at| now.since(*at) < within);
            members.iter().any(|addr| refused(addr) && !primary.learners.contains_key(addr))
        };
        let has_data = matches!(request.body, Body::Write { .. });
        let may_be_refused = has_data && was_full(WAS_FULL_FOR) && store.needs_room(chunk, &request.blocks);
        let not_asked_for = if primary.learners.is_empty() { FULL_FOR } else { WAS_FULL_FOR };
        // If the local store is full, refuse the write before forwarding it; otherwise the replicas would differ.
        let is_full_here = has_data && store.is_full_for(io, chunk, &request.blocks);
        if is_full_here || may_be_refused && was_full(not_asked_for) {
            let (conn, head) = request.origin();
            return self.reply(conn, &head, done_kind(head.kind), Status::NoSpace);
        }
        let sequence = primary.take_sequence();
        if primary.unproven {
            known.standing.advance(Standing::PresumedNew);
        }
        let stamp = Stamp {
            epoch,
            sequence: Sequence(sequence),
            committed: Sequence(if on(Sabotage::EarlyWatermark) { sequence } else { primary.committed }),
            lease: request.lease,
            is_partial: false,
        };
        self.written.note(chunk, epoch, &request.blocks);
        self.repairs.overwritten(chunk, &request.blocks);
        let activation = primary.activation;
        self.last_forward += 1;
        let forward = self.last_forward;
        let (head, mut meta, payload) = request.forward(forward, chunk, epoch, sequence);
        // Don't use a chain while learners are filled: a late chain restarts the activation, and with it the fill.
        let chain =
            self.chains.takes(payload.len(), &members, io.now()).filter(|_| primary.learners.is_empty());
        let flight = Flight {
            forward,
            blocks: request.blocks.clone(),
            request: Some(request),
            waiting: members.clone(),
            times: Some((io.now(), Times::new())),
            chain,
            ..Flight::default()
        };
        primary.flights.insert(sequence, flight);
        for addr in members {
            let mut head = head;
            meta.committed = primary.watermark_for(&addr, stamp.committed);
            if primary.is_incomplete(&addr) {
                head.flags |= partial;
            }
            if primary.expect_empty.remove(&addr) {
                head.flags |= flags::EXPECT_EMPTY | flags::GRANT;
            }
            if chain.is_some() {
                head.flags |= flags::CHAIN | flags::GRANT;
            }
            meta.grant = head.has(flags::GRANT).then(|| known.grant.clone());
            let comes_later = chain.is_some_and(|first| first != addr);
            let payload = if comes_later { Buf::empty() } else { payload.clone() };
            self.actions.push(Action::ToPeer(addr, Frame::data(head, &meta, payload)));
        }
        let offset_bytes = head.offset_bytes;
        let own = WriteOp { chunk, stamp, offset_bytes, payload, crcs: meta.crcs, is_owed: false, is_last };
        if may_be_refused && let Some(flight) = primary.flights.get_mut(sequence) {
            // Store locally last: if a secondary refused the write later, reconciling would use reserved space.
            (flight.local, flight.last) = (true, Some(Box::new(own)));
            return store.announce(chunk, stamp.sequence);
        }
        let ticket = self.ticket(Purpose::Flight { chunk, activation, sequence });
        if head.kind == Kind::ForwardDiscard {
            store.discard(
                io,
                ticket,
                DiscardOp { chunk, stamp, offset_bytes, length_bytes: head.length_bytes },
            );
        } else {
            store.write(io, ticket, own);
        }
    }

    pub(super) fn local_done(
        &mut self,
        chunk: ChunkId,
        activation: u64,
        sequence: u64,
        result: Result<Done, StoreError>,
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        let me = self.me;
        let Some(primary) = self.current(chunk, activation) else { return };
        let Some(flight) = primary.flights.get_mut(sequence) else { return };
        flight.local = true;
        let took = flight.times.as_mut().map(|(began, times)| {
            let took = io.now().since(*began);
            times.push((me, took));
            took
        });
        if let Err(error) = result {
            flight.failed = Some(status_of(&error));
            if !matches!(error, StoreError::NoSpace | StoreError::BadRequest(_)) {
                self.report_damaged_copy(chunk, &error, store);
                // Another replica takes over the requests in progress. If none can, the client gets the error.
                if !self.damaged.is_kept(chunk) {
                    return;
                }
            }
        }
        if let Some(took) = took {
            self.latency.io_took(took, io.now());
        }
        self.finish_flight(chunk, sequence, store, io);
    }

    pub(super) fn on_stored(&mut self, from: SocketAddr, head: &Head, store: &mut Store, io: &mut dyn Io) {
        if head.has(flags::CLIENTS_WORK) {
            self.pace.client_works_there(io.now());
        }
        let known = self.chunks.get_mut(&head.chunk).filter(|k| k.epoch == head.epoch);
        let Some(Known { grant, primary: Some(primary), standing, .. }) = known else { return };
        let Some((sequence, flight)) = primary.flights.of_forward(head.request) else { return };
        match head.status {
            Status::Ok => {
                flight.has_stored(from);
                if let Some((began, times)) = &mut flight.times
                    && let Some(replica) = grant.replicas.iter().find(|r| r.addr == from)
                {
                    times.push((replica.cs, io.now().since(*began)));
                }
                self.finish_flight(head.chunk, sequence, store, io);
            }
            Status::OldEpoch => self.actions.push(Action::ToMds(CsRequest::AskSet { chunk: head.chunk })),
            // It holds unexpected data, or has lost its data: reconcile, then send the write again.
            Status::NotEmpty => {
                standing.advance(Standing::Refuted);
                self.reprepare(head.chunk, store, io)
            }
            Status::UnknownChunk => self.reprepare(head.chunk, store, io),
            // It has no room for data that the others hold, so the set must do without it for now.
            Status::NoSpace if flight.request.is_none() || primary.learners.contains_key(&from) => {
                self.lost_member(head.chunk, from, head.status.text())
            }
            Status::NoSpace => {
                self.full.insert(from, io.now());
                flight.has_stored(from);
                flight.failed = Some(Status::NoSpace);
                self.finish_flight(head.chunk, sequence, store, io);
            }
            status => self.lost_member(head.chunk, from, status.text()),
        }
    }

    /// Completes a write when all members have stored it.
    pub(super) fn finish_flight(
        &mut self,
        chunk: ChunkId,
        sequence: u64,
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        let Some(known) = self.chunks.get_mut(&chunk) else { return };
        let lacks_minimum = known.lacks_minimum();
        let Some(primary) = known.primary.as_mut() else { return };
        let all_have = |f: &Flight| f.waiting.is_empty() || on(Sabotage::AckBeforeSecondaries);
        let done = primary.flights.get(sequence).is_some_and(|f| f.local && all_have(f));
        if !done {
            return;
        }
        if let Some(flight) = primary.flights.get_mut(sequence)
            && let Some(own) = flight.last.take().filter(|_| flight.failed.is_none())
        {
            // All others had room, so store it here now. The time it takes is not comparable with theirs.
            (flight.local, flight.times) = (false, None);
            self.repairs.overwritten(chunk, &flight.blocks);
            let activation = primary.activation;
            let ticket = self.ticket(Purpose::Flight { chunk, activation, sequence });
            return store.write(io, ticket, *own);
        }
        let flight = primary.flights.remove(sequence).expect("just seen");
        if let (Some((_, times)), None) = (&flight.times, flight.failed) {
            self.slow.took(times);
        }
        if let Some(began) = flight.fill {
            self.pace.took(io.now().since(began));
        }
        // A failed write may exist on some replicas only, so it must stay in the tail until it is reconciled.
        if flight.failed.is_none() && primary.phase == Phase::Active {
            primary.unproven = false;
            known.standing.advance(Standing::Current);
            if flight.request.is_some() || flight.is_stamp {
                primary.recorded_by_all = primary.recorded_by_all.max(sequence);
            }
            if !lacks_minimum {
                store.note_committed(chunk, primary.raise_watermark());
                self.uncommitted_notes.insert(chunk);
            }
        }
        let watermark = flight.request.as_ref().map(|r| primary.watermark_for_reads(&r.head, r.lease));
        if flight.failed.is_none() && flight.is_stamp && primary.phase == Phase::Reconciling {
            primary.recorded_by_all = sequence;
        }
        if flight.is_stamp && self.level < FeatureLevel::L2 {
            // The others may not have been sent the stamp, and the next Prepare would find them behind.
            self.send_watermark(chunk);
        }
        if let Some((request, watermark)) = flight.request.zip(watermark) {
            let (conn, head) = request.origin();
            let now = io.now();
            self.latency.write_took(now.since(request.since), now);
            let status = flight.failed.unwrap_or(Status::Ok);
            let times = flight.times.as_ref().map(|(began, times)| (*began, &times[..]));
            self.note_trace(&head, status, request.since, times, io);
            self.stats.writes += 1;
            if head.kind == Kind::Write && status == Status::Ok {
                let blocks = request.blocks.end - request.blocks.start;
                self.stats.write_bytes += u64::from(blocks) * u64::from(BLOCK);
            }
            self.acknowledge(conn, &head, status, watermark);
        }
        if flight.failed.is_some() {
            // The write may exist on some replicas only: reconcile.
            return self.reprepare(chunk, store, io);
        }
        self.pump(chunk, store, io);
    }

    /// A member of the set can't be reached, or has failed for this chunk.
    pub(super) fn lost_member(&mut self, chunk: ChunkId, peer: SocketAddr, why: &str) {
        let Some(known) = self.chunks.get_mut(&chunk) else { return };
        let Some(primary) = known.primary.as_mut() else { return };
        let Some(replica) = known.grant.replicas.iter().find(|r| r.addr == peer) else { return };
        if std::mem::replace(&mut primary.suspected, true) {
            return;
        }
        // Keep the writes in flight: a new set takes over their requests, and the same set restarts them when the peer
        // is back.
        primary.enter(Phase::Idle);
        tracing::info!(chunk = chunk.0, cs = replica.cs.0, why, "suspecting a replica");
        let report = ChunkReport { chunk, epoch: known.epoch };
        match self.actions.last_mut() {
            // Add the chunk to the previous Suspect, so that a broken connection causes a single report.
            Some(Action::ToMds(CsRequest::Suspect { chunks, cs, reason }))
                if *cs == [replica.cs] && *reason == *why && chunks.len() < MOST_REPORTED =>
            {
                chunks.push(report)
            }
            _ => self.actions.push(Action::ToMds(CsRequest::Suspect {
                chunks: vec![report],
                cs: vec![replica.cs],
                reason: why.to_string(),
            })),
        }
    }

    pub(super) fn send_commit_notes(&mut self) {
        for chunk in std::mem::take(&mut self.uncommitted_notes) {
            if self.primary(chunk).is_some_and(|p| p.is_active() && !p.flights.is_empty()) {
                self.uncommitted_notes.insert(chunk);
            } else {
                self.send_watermark(chunk);
            }
        }
    }

    fn send_watermark(&mut self, chunk: ChunkId) {
        let Some(known) = self.chunks.get(&chunk) else { return };
        let Some(primary) = known.primary.as_ref().filter(|p| p.is_active()) else { return };
        let (epoch, committed) = (known.epoch, primary.committed);
        let informed = |r: &&wire::Replica| !primary.learners.contains_key(&r.addr);
        let peers: Peers = secondaries(&known.grant, self.me).filter(informed).map(|r| r.addr).collect();
        peers.into_iter().for_each(|peer| self.send_commit_note(chunk, epoch, committed, peer));
    }

    pub(super) fn send_commit_note(&mut self, chunk: ChunkId, epoch: Epoch, committed: u64, to: SocketAddr) {
        let mut head = Head::new(Kind::CommitNote, 0);
        (head.chunk, head.epoch, head.flags) = (chunk, epoch, flags::ONE_WAY);
        let meta = DataMeta { committed: Sequence(committed), ..DataMeta::default() }.encode();
        self.actions.push(Action::ToPeer(to, Frame::new(head, &meta, Buf::empty())));
    }

    /// Retries chunks whose requests make no progress, and answers clients after a while.
    pub(super) fn review_stuck(&mut self, now: Timestamp, store: &mut Store, io: &mut dyn Io) {
        let mut again = Vec::new();
        let mut busy = Vec::new();
        for &chunk in &self.busy {
            let Some(known) = self.chunks.get_mut(&chunk) else { continue };
            let lacks_minimum = known.lacks_minimum();
            let Some(primary) = known.primary.as_mut() else { continue };
            let before = busy.len();
            while primary.queue.front().is_some_and(|q| now.since(q.since) > PATIENCE) {
                busy.extend(primary.queue.pop_front());
            }
            if lacks_minimum && busy.len() > before {
                // The minimum may have been lowered.
                self.actions.push(Action::ToMds(CsRequest::AskSet { chunk }));
            }
            let reachable = secondaries(&known.grant, self.me).all(|r| !self.down.contains(&r.addr));
            if primary.phase == Phase::Idle && !primary.suspected && primary.load() > 0 && reachable {
                again.push(chunk);
            }
        }
        for request in busy {
            let (conn, head) = request.origin();
            self.note_trace(&head, Status::Busy, request.since, None, io);
            self.reply(conn, &head, done_kind(head.kind), Status::Busy);
        }
        for chunk in again {
            self.activate(chunk, store, io);
        }
    }
}
