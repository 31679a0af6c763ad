//! Replication of the chunks of one shard, following docs/internals/replication.md. Sans-io: events in,
//! [`Action`]s out; the [`Store`] (also sans-io) is the local storage.
//!
//! [`Replication`] routes events to its parts. Each part owns its state and gets what it needs as arguments: the record
//! of a chunk gets a [`Context`]. An event that finds nothing to apply to is late, and the place that drops it says why;
//! what can only be a bug is asserted. Nothing that a peer or a disk says is asserted.
//!
//! | part | owns |
//! |---|---|
//! | `chunk`, `set` | one record for each chunk: its replica set, and whether this server leads it |
//! | `primary` | a chunk led here: its phase, and the order of its requests (`request`) and writes (`flights`, `copy`) |
//! | `prepare`, `reconcile` | the two phases of an activation; `version` and `newest` decide for the first |
//! | `undo` | in the second phase, writes for which a member has no space |
//! | `backfill`, `written`, `pace` | copies to learners, what a missing replica lacks, and the speed of copies |
//! | `secondary`, `chain`, `near` | messages of other primaries, large writes passed along, and reads at secondaries |
//! | `verify`, `repair`, `damage` | the scrub's reads, block repair, and damage that was reported |
//! | `forks`, `sharing` | clones, and their shared extents in a backfill |
//! | `fragments` | nothing: reads and writes of the fragments of coded chunks |
//! | `data_end` | nothing: where the data of a replica ends, for a recovery of the metadata |
//! | `lost_blocks` | a scan for the blocks of a chunk that are still lost |
//! | `commit_notes`, `rows` | the watermarks of one tick, by peer; the set of chunks that have work |
//! | `outbox`, `leases` | messages and store operations in progress; revoked leases |
//! | `slow`, `traces`, `stats` | slow replicas, slow requests, metrics |
//!
//! The way of a write: `on_client` → `Primary::on_request` → `start_write` → on each secondary `Follower::on_forward` →
//! `Primary::on_stored` → `try_to_finish`.
//!
//! Invariants:
//! - a client's write is acknowledged only when the local store and every in-sync secondary of the set at that epoch
//!   have it on stable storage, and the set has at least `min_replicas` of them;
//! - writes in flight in one chunk never overlap, so the uncommitted tail holds at most one version of each block;
//! - a read never returns bytes of a write that is not committed;
//! - a chunk is served only after every in-sync replica has adopted the epoch and all tails are reconciled;
//! - a replica that is behind another one's watermark neither leads nor stays in sync;
//! - messages of an epoch older than the known one are refused, and the known epoch never decreases.

pub mod acknowledged;
mod backfill;
mod chain;
mod chunk;
mod commit_notes;
mod context;
mod copy;
mod damage;
mod data_end;
mod flights;
mod forks;
mod fragments;
mod leases;
mod lost_blocks;
mod near;
mod newest;
mod outbox;
mod pace;
mod prepare;
mod primary;
mod reconcile;
mod repair;
mod request;
mod rows;
mod secondary;
mod set;
mod sharing;
mod slow;
mod stats;
#[cfg(test)]
mod tests;
mod traces;
mod undo;
mod verify;
mod version;
mod written;

pub(crate) use fragments::is_fragment;
pub use outbox::Action;
pub use request::done_kind;
pub use stats::{Latencies, Stats};
pub use version::LossPolicy;
pub(crate) use version::version_of;

use crate::disk_time::{DiskTime, Share};
use crate::scrub::{Piece, Scrubbed};
use crate::store::{Done, Outcome, Pass, Store, StoreError};
use chain::Chains;
use chunk::{Chunk, Chunks};
use commit_notes::CommitNotes;
use context::{Agenda, Context, PeerHealth, Rules};
use flights::SpareFlights;
use forks::Forks;
use leases::Leases;
use outbox::{Outbox, Purpose};
use pace::Pace;
use prepare::OF_ACTIVATION;
use primary::Primary;
use secondary::Follower;
use shards::{ConnId, Io, Timestamp};
use slow::SlowWatch;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;
use traces::Traces;
use verify::{Retry, Verify};
use wire::cs_api::{ChunkReport, ChunkSet, CsCommand, CsRequest};
use wire::progress::{MAX_OVERDUE, OverdueRequest};
use wire::{
    ChunkId, CsId, DataMeta, Epoch, Frame, Head, Kind, LeaseId, RequestTrace, Role, Status, TraceId, flags,
};
use written::Written;

const BLOCK: u32 = wire::BLOCK_BYTES as u32;

/// Lends the shared parts for one event, while `chunks`, `follower` and `forks` stay usable.
macro_rules! context {
    ($this:ident, $store:ident, $io:ident) => {
        &mut Context {
            rules: $this.rules,
            store: &mut *$store,
            io: &mut *$io,
            out: &mut $this.out,
            agenda: &mut $this.agenda,
            spare_flights: &mut $this.spare_flights,
            peers: &mut $this.peers,
            leases: &$this.leases,
            verify: &mut $this.verify,
            written: &mut $this.written,
            chains: &mut $this.chains,
            pace: &mut $this.pace,
            slow: &mut $this.slow,
            traces: &mut $this.traces,
            stats: &mut $this.stats,
            latency: &mut $this.latency,
        }
    };
}

/// Settings of [`Replication`].
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub me: CsId,
    /// Grows with every start of the process.
    pub incarnation: u64,
    /// A replica that is much slower than the others for this long is reported.
    pub slow_after: Duration,
    /// Requests that take longer are logged.
    pub slow_request: Duration,
    /// Writes of this size and more go along a chain (chain.rs).
    pub chain_from_bytes: usize,
}

const REPEAT_COMPLAINTS_EVERY: Duration = Duration::from_millis(400);

pub struct Replication {
    rules: Rules,
    chunks: Chunks,
    follower: Follower,
    forks: Forks,
    /// The related clones for the set of the next `Repair`.
    early_related_clones: Option<(ChunkId, Epoch, Vec<ChunkId>)>,
    out: Outbox,
    agenda: Agenda,
    spare_flights: SpareFlights,
    commit_notes: CommitNotes,
    repeat_complaints_at: Timestamp,
    peers: PeerHealth,
    leases: Leases,
    verify: Verify,
    written: Written,
    chains: Chains,
    pace: Pace,
    slow: SlowWatch,
    traces: Traces,
    pub stats: Stats,
    pub latency: Latencies,
}

impl Replication {
    pub fn new(settings: Settings) -> Self {
        let Settings { me, incarnation, slow_after, slow_request, chain_from_bytes } = settings;
        Replication {
            rules: Rules { me, loss_policy: LossPolicy::default() },
            chunks: Chunks::default(),
            follower: Follower::default(),
            forks: Forks::default(),
            early_related_clones: None,
            out: Outbox::new(incarnation << 40),
            agenda: Agenda::default(),
            spare_flights: SpareFlights::default(),
            commit_notes: CommitNotes::default(),
            repeat_complaints_at: Timestamp(0),
            peers: PeerHealth::default(),
            leases: Leases::default(),
            verify: Verify::new(incarnation << 40),
            written: Written::default(),
            chains: Chains::new(chain_from_bytes, slow_after),
            pace: Pace::default(),
            slow: SlowWatch::new(slow_after),
            traces: Traces::new(me, slow_request),
            stats: Stats::default(),
            latency: Latencies::default(),
        }
    }

    // ---- settings ----

    pub fn set_loss_policy(&mut self, loss_policy: LossPolicy) {
        self.rules.loss_policy = loss_policy;
    }

    pub fn share_disk(&mut self, disk: DiskTime) {
        self.pace.disk = disk;
    }

    /// Limits the rate of copies to learners; 0: no limit.
    pub fn set_copy_rate(&mut self, bytes_per_s: u64) {
        self.pace.set(bytes_per_s);
    }

    pub fn revoke(&mut self, leases: &[LeaseId]) {
        self.leases.revoke(leases);
    }

    pub fn revoke_fenced(&mut self, leases: &[LeaseId]) {
        self.leases.revoke_fenced(leases);
    }

    pub fn revoke_below(&mut self, first: LeaseId) {
        self.leases.revoke_below(first);
    }

    /// A replica here, for the inventory of a recovered master.
    pub fn describe(&self, chunk: ChunkId, store: &Store) -> Option<wire::recovery::HeldReplica> {
        let info = store.chunk(chunk).filter(|_| !store.may_have_been_deleted(chunk))?;
        let epoch = self.chunks.epoch(chunk, store);
        let set = self.chunks.set(chunk).filter(|set| set.epoch == epoch);
        let covers_all =
            |t: &wire::TailEntry| t.first_block == 0 && t.block_count >= backfill::EVERYTHING.end;
        Some(wire::recovery::HeldReplica {
            chunk,
            epoch,
            set: set.iter().flat_map(|set| &set.grant.replicas).map(|r| (r.cs, r.role)).collect(),
            last_sequence: info.last_sequence,
            version: info.version(),
            watermark: version::proven_watermark(version_of(chunk, store)),
            largest_lease: info.largest_lease,
            is_emptied: info.tail.iter().any(covers_all),
        })
    }

    pub fn set_lease_timeout(&mut self, timeout: Duration) {
        self.leases.set_timeout(timeout);
    }

    /// All leases that were revoked before this time are known here.
    pub fn leases_known_at(&mut self, at: Timestamp) {
        self.leases.were_known_at(at);
    }

    // ---- looking ----

    /// Returns the list of actions and leaves `empty` in its place, so that its memory is reused.
    pub fn take_actions(&mut self, empty: Vec<Action>) -> Vec<Action> {
        self.out.take_actions(empty)
    }

    pub fn has_actions(&self) -> bool {
        self.out.has_actions()
    }

    pub fn revoked(&self) -> BTreeSet<LeaseId> {
        self.leases.revoked()
    }

    /// Chunks that are active here, with their epochs.
    pub fn active_chunks(&self) -> impl Iterator<Item = (ChunkId, Epoch)> {
        self.chunks.primaries().filter(|p| p.is_active()).map(|p| (p.set.chunk, p.set.epoch))
    }

    pub fn active_primaries(&self) -> usize {
        self.active_chunks().count()
    }

    /// Numbers of the last write to a chunk led here that all members have, and of the last one begun. `None` if there
    /// are learners: their copies are numbered like writes, and need no other member.
    pub fn progress(&self, chunk: ChunkId) -> Option<(u64, u64)> {
        let primary = self
            .chunks
            .primary(chunk)
            .filter(|p| p.set.grant.replicas.iter().all(|r| r.role != Role::Learner))?;
        Some((primary.flights().committed().0, primary.flights().last_sequence()))
    }

    /// Replicas that are being backfilled from here.
    pub fn learners(&self) -> impl Iterator<Item = SocketAddr> {
        self.chunks.primaries().filter(|p| p.is_active()).flat_map(Primary::learners)
    }

    /// Number of client requests in progress or waiting.
    pub fn queue_depth(&self) -> usize {
        self.chunks.busy(&self.agenda).map(Primary::load).sum()
    }

    /// Whether client requests are in progress or waiting. Copies to learners do not count.
    pub fn clients_wait(&self) -> bool {
        self.chunks.busy(&self.agenda).any(Primary::clients_wait)
    }

    /// Whether a client has used this shard a moment ago.
    pub fn clients_work(&self, now: Timestamp) -> bool {
        self.pace.clients_work_here(now)
    }

    /// Peers whose answer is awaited, possibly with duplicates. They are monitored more closely.
    pub fn awaited_peers(&self) -> impl Iterator<Item = SocketAddr> {
        self.chunks.busy(&self.agenda).flat_map(Primary::awaited_peers)
    }

    /// One request for each of these peers, of those that wait for it.
    pub fn requests_to(&self, peers: &[SocketAddr]) -> Vec<OverdueRequest> {
        let request = |peer: &SocketAddr| {
            let set = &self.chunks.busy(&self.agenda).find(|p| p.awaited_peers().any(|at| at == *peer))?.set;
            Some(OverdueRequest { cs: set.at(*peer)?.cs, chunk: set.chunk, epoch: set.epoch })
        };
        peers.iter().take(MAX_OVERDUE).filter_map(request).collect()
    }

    /// Peers to which waiting requests need a connection.
    pub fn wanted_peers(&self) -> BTreeSet<SocketAddr> {
        self.chunks
            .busy(&self.agenda)
            .filter(|p| p.load() > 0)
            .flat_map(|p| p.set.peers(self.rules.me))
            .collect()
    }

    /// Number of entries kept besides the requests themselves.
    pub fn remembered(&self) -> usize {
        self.out.len() + self.verify.len() + self.follower.len() + self.chains.remembered()
    }

    /// The traces of one request; with trace 0, all traces.
    pub fn traces(&self, trace: TraceId) -> Vec<RequestTrace> {
        self.traces.of(trace)
    }

    pub fn explain(&self, chunk: ChunkId) -> String {
        match self.chunks.get(chunk) {
            None => "unknown".into(),
            Some(Chunk::Primary(p)) => {
                format!("epoch {} {} down {:?} {:?}", p.set.epoch, p.explain(), self.peers.down, p.set.grant)
            }
            Some(Chunk::Secondary(s)) => format!("epoch {} secondary {:?}", s.set.epoch, s.set.grant),
        }
    }

    // ---- messages of clients and other shards ----

    /// A request of the data path, from a client or another shard.
    pub fn on_request(&mut self, conn: ConnId, frame: Frame, store: &mut Store, io: &mut dyn Io) {
        let (cx, chunks, head) = (context!(self, store, io), &mut self.chunks, frame.head);
        match head.kind {
            Kind::PutFragment => fragments::on_request(cx, conn, frame),
            _ if head.epoch == Epoch::OF_FRAGMENTS && !matches!(head.kind, Kind::Sums | Kind::Repair) => {
                fragments::on_request(cx, conn, frame)
            }
            Kind::Write | Kind::Read | Kind::Discard => on_client(cx, chunks, conn, frame),
            Kind::Share if conn == crate::coding::OWN => on_client(cx, chunks, conn, frame),
            Kind::Forward | Kind::ForwardDiscard | Kind::NoOp | Kind::Share => {
                self.follower.on_forward(cx, chunks, conn, frame)
            }
            Kind::Pass => {
                if let Some(whole) = cx.chains.passed(frame, cx.io.now()) {
                    secondary::store_chained(cx, chunks, whole);
                }
            }
            Kind::Prepare => self.follower.on_prepare(cx, chunks, conn, frame),
            Kind::CommitNote | Kind::CommitNotes => secondary::on_commit_notes(cx, chunks, &frame),
            Kind::Fetch => verify::on_fetch(cx.out, conn, head, cx.store, cx.io),
            Kind::Repair => cx.verify.on_repair_request(cx.out, chunks.set(head.chunk), conn, head, cx.store),
            Kind::Sums => {
                let (first, count) = (head.offset_bytes / BLOCK, head.length_bytes / BLOCK);
                let ticket = cx.out.ticket(Purpose::Sums { conn, head });
                match wire::compare::run_of(&head) {
                    Some(run) => cx.store.verify(cx.io, ticket, head.chunk, first, count, Pass::Check(run)),
                    None => cx.store.sums(cx.io, ticket, head.chunk, first, count, head.has(flags::DEEP)),
                }
            }
            other => tracing::warn!(?other, "unexpected request"),
        }
        self.follow_up(store, io);
    }

    /// Adopts the replica set that a client's request may carry, and tells whether its chunk is led here at its epoch.
    pub fn leads(&mut self, request: &Frame, store: &mut Store, io: &mut dyn Io) -> bool {
        let Head { chunk, epoch, .. } = request.head;
        if let Ok(DataMeta { grant: Some(grant), .. }) = DataMeta::decode(&request.meta)
            && !self.chunks.must_ask(chunk.into(), store)
        {
            self.chunks.adopt(context!(self, store, io), chunk, epoch, &grant);
        }
        self.chunks.primary(chunk).is_some_and(|primary| primary.set.epoch == epoch)
    }

    /// The answer of another shard. It is late if the chunk has another epoch or activation by now.
    pub fn on_peer(&mut self, from: SocketAddr, frame: Frame, store: &mut Store, io: &mut dyn Io) {
        let (cx, chunks, head) = (context!(self, store, io), &mut self.chunks, frame.head);
        match head.kind {
            Kind::Stored => {
                if let Some(primary) = chunks.primary_mut(head.chunk).filter(|p| p.set.epoch == head.epoch) {
                    primary.on_stored(cx, from, &head);
                }
            }
            Kind::Shared => {
                if let Some(primary) = chunks.primary_mut(head.chunk).filter(|p| p.set.epoch == head.epoch) {
                    primary.on_shared(cx, from, &frame);
                }
            }
            Kind::Fetched if head.request & OF_ACTIVATION == 0 => {
                let unsent = chunks.primary(head.chunk).map_or(&[][..], Primary::unsent_tails);
                cx.verify.on_fetched(chunks.set(head.chunk), unsent, from, frame, cx.store, cx.io.now());
                carry_out_repairs(cx, chunks);
            }
            Kind::Prepared | Kind::Fetched => {
                if let Some(primary) = chunks.activation(head.chunk, head.request & !OF_ACTIVATION) {
                    primary.on_activation_answer(cx, from, frame);
                }
            }
            other => tracing::warn!(?other, %from, "unexpected answer of a chunk server"),
        }
        self.follow_up(store, io);
    }

    // ---- connections to other shards ----

    /// The connection to a peer is lost, or the peer was silent for too long.
    pub fn peer_down(&mut self, peer: SocketAddr, why: &str, store: &mut Store, io: &mut dyn Io) {
        // If this failure is not reported, the MDS may continue to count on the lost member.
        self.chunks.for_each_busy(context!(self, store, io), &mut |primary, cx| {
            if primary.needs(cx.rules.me, peer) {
                primary.lost_member(cx, peer, why);
            }
        });
        self.verify.peer_down(peer, io.now());
        // Of several failed attempts to connect, only the first matters.
        if self.peers.down.insert(peer) {
            self.recheck_idle_chunks(peer);
        }
        self.follow_up(store, io);
    }

    /// A peer that has not failed gets a new connection, and what was sent on the old one may be lost: its chunks are
    /// reconciled, and their sets stay as they are.
    pub fn peer_reconnects(&mut self, peer: SocketAddr, store: &mut Store, io: &mut dyn Io) {
        self.recheck_idle_chunks(peer);
        self.chunks.for_each_busy(context!(self, store, io), &mut |primary, cx| {
            if primary.needs(cx.rules.me, peer) {
                primary.reconnect(cx);
            }
        });
        self.follow_up(store, io);
    }

    pub fn peer_up(&mut self, peer: SocketAddr, store: &mut Store, io: &mut dyn Io) {
        // Messages sent before the connection broke may be lost, even if that caused no new complaint.
        if self.peers.down.remove(&peer) {
            self.chunks.for_each_busy(context!(self, store, io), &mut |primary, cx| {
                let is_awaited = primary.awaited_peers().any(|awaited| awaited == peer);
                if primary.set.has_peer(cx.rules.me, peer)
                    && (is_awaited || primary.load() > 0 && !primary.is_active())
                {
                    primary.activate(cx);
                }
            });
        }
        self.follow_up(store, io);
    }

    /// Idle chunks must not assume that the peer has everything that was sent to it. Stale replicas are sent nothing.
    fn recheck_idle_chunks(&mut self, peer: SocketAddr) {
        let me = self.rules.me;
        self.chunks.primaries_mut().filter(|p| p.set.has_peer(me, peer)).for_each(Primary::recheck_if_idle);
    }

    // ---- messages of the metadata service ----

    /// The MDS has answered a Suspect with these sets. [`Replication::on_sets`] follows.
    pub fn suspicion_answered(&mut self, sets: &[ChunkSet]) {
        for set in sets {
            let primary = self.chunks.primary_mut(set.chunk).filter(|primary| primary.set.epoch == set.epoch);
            primary.into_iter().for_each(Primary::note_kept_set);
        }
    }

    /// Handles sets from the MDS: answers to Suspect, Joined, AskSet and, with `of_damage`, to Damaged. Chunks in
    /// `asked` that have no set no longer exist.
    pub fn on_sets(
        &mut self,
        sets: Vec<ChunkSet>,
        asked: &[ChunkId],
        of_damage: bool,
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        let (cx, chunks) = (context!(self, store, io), &mut self.chunks);
        for set in &sets {
            let before = chunks.epoch(set.chunk, cx.store);
            chunks.adopt_from_mds(cx, set);
            // The set is unchanged, so no other replica can take over.
            let stays_damaged = of_damage && set.epoch == before && cx.verify.is_damaged(set.chunk);
            if let Some(primary) = chunks.primary_mut(set.chunk) {
                if stays_damaged {
                    let is_new = cx.verify.keep(set.chunk);
                    primary.ask_to_give_up(cx);
                    if is_new && primary.load() > 0 {
                        primary.activate(cx); // Retries the requests that failed here, and answers them.
                    }
                }
                primary.complaint_answered();
            } else if stays_damaged && set.grant.in_sync().any(|r| r.cs == cx.rules.me) {
                cx.verify.report_refused(set.chunk);
            }
        }
        let told: BTreeSet<ChunkId> = sets.iter().map(|set| set.chunk).collect();
        let gone: Vec<ChunkId> = asked.iter().copied().filter(|chunk| !told.contains(chunk)).collect();
        self.delete(&gone, store, io);
        self.follower.sets_told(context!(self, store, io), &mut self.chunks, asked, &gone);
        self.follow_up(store, io);
    }

    /// The MDS has refused a complaint about these chunks.
    pub fn complaint_refused(&mut self, chunks: &[ChunkReport]) {
        for ChunkReport { chunk, .. } in chunks {
            self.verify.report_refused(*chunk);
            if let Some(primary) = self.chunks.primary_mut(*chunk) {
                primary.complaint_answered();
            }
        }
    }

    /// The MDS allows the loss of unreadable blocks: repeats the failed copies without those that no replica has.
    pub fn loss_allowed(&mut self, chunk: ChunkId, epoch: Epoch, store: &mut Store, io: &mut dyn Io) {
        let cx = context!(self, store, io);
        if let Some(primary) = self.chunks.primary_mut(chunk).filter(|p| p.set.epoch == epoch)
            && cx.verify.loss_allowed(cx.out, cx.rules, &primary.set)
        {
            primary.activate(cx);
        }
        self.follow_up(store, io);
    }

    pub fn on_command(&mut self, command: CsCommand, store: &mut Store, io: &mut dyn Io) {
        match command {
            CsCommand::Repair { set } => {
                let cx = context!(self, store, io);
                self.chunks.adopt_from_mds(cx, &set);
                if let Some(primary) = self.chunks.primary_mut(set.chunk) {
                    if let Some((chunk, epoch, related_clones)) = self.early_related_clones.take()
                        && chunk == set.chunk
                        && epoch == primary.set.epoch
                    {
                        primary.related_clones = related_clones;
                    }
                    primary.repeat_joined(cx);
                }
            }
            CsCommand::Fork { set, to } => {
                let cx = context!(self, store, io);
                self.chunks.adopt_from_mds(cx, &set);
                self.forks.request(cx, set.chunk, set.epoch, to);
                if let Some(primary) = self.chunks.primary_mut(set.chunk) {
                    primary.quiesce(cx);
                }
            }
            CsCommand::RelatedClones { chunk, epoch, related_clones } => {
                if let Some(primary) = self.chunks.primary_mut(chunk).filter(|p| p.set.epoch == epoch) {
                    primary.related_clones = related_clones;
                } else {
                    self.early_related_clones = Some((chunk, epoch, related_clones));
                }
            }
            CsCommand::CopyShare { chunk, percent, copies } => {
                if let Some(primary) = self.chunks.primary_mut(chunk) {
                    primary.set.share = Share { percent, copies };
                }
            }
            CsCommand::Ancestors { chunk, ancestors } => self.verify.offer_ancestors(chunk, ancestors),
            CsCommand::FindDataEnds(chunks) => {
                chunks.into_iter().for_each(|chunk| data_end::begin(context!(self, store, io), chunk))
            }
            CsCommand::Fence(chunks) => {
                for ChunkReport { chunk, epoch } in chunks {
                    self.chunks.adopt(context!(self, store, io), chunk, epoch, &wire::Grant::default());
                }
            }
            CsCommand::ListLost { chunk, epoch, known } => {
                lost_blocks::LostBlockScan::new(chunk, epoch, known).read(&mut self.out, store, io)
            }
            CsCommand::Delete { chunks } => self.delete(&chunks, store, io),
            CsCommand::Revoke { leases } => self.revoke(&leases),
            _ => {} // The others concern the session.
        }
        self.follow_up(store, io);
    }

    fn delete(&mut self, chunks: &[ChunkId], store: &mut Store, io: &mut dyn Io) {
        let cx = context!(self, store, io);
        for chunk in self.forks.cancel(chunks) {
            cx.written.forget(chunk);
            cx.chains.forget(chunk);
            cx.verify.forget(chunk);
            self.follower.forget(chunk);
            self.chunks.remove(cx, chunk);
            cx.store.delete(cx.io, cx.out.ticket(Purpose::Delete { chunk }), chunk);
        }
    }

    // ---- the store ----

    /// Verifies a piece in the background; [`Replication::take_scrubbed`] returns the result.
    pub fn scrub(&mut self, piece: Piece, store: &mut Store, io: &mut dyn Io) {
        store.verify(
            io,
            self.out.ticket(Purpose::Scrub { piece }),
            piece.chunk,
            piece.first_block,
            piece.blocks,
            Pass::Scrub,
        );
    }

    pub fn take_scrubbed(&mut self) -> Vec<(Piece, Scrubbed)> {
        self.verify.take_scrubbed()
    }

    pub fn on_store(&mut self, outcomes: &mut Vec<Outcome>, store: &mut Store, io: &mut dyn Io) {
        for outcome in outcomes.drain(..) {
            match outcome {
                Outcome::Finished { ticket, result } => {
                    if let Some(purpose) = self.out.redeem(ticket) {
                        self.store_done(purpose, result, store, io);
                    }
                }
                Outcome::Damaged { chunk, block } => {
                    let error = StoreError::Checksum { chunk, block };
                    context!(self, store, io).met_damage(
                        chunk,
                        self.chunks.set(chunk),
                        block..block + 1,
                        &error,
                    );
                }
                _ => {} // The others concern the node.
            }
        }
        self.follow_up(store, io);
    }

    #[inline(always)]
    fn store_done(
        &mut self,
        purpose: Purpose,
        result: Result<Done, StoreError>,
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        let (cx, chunks) = (context!(self, store, io), &mut self.chunks);
        match purpose {
            // If it is late, the next activation repeats it, and meets the same error.
            Purpose::OfPrimary { chunk, activation, step } => {
                if let Some(primary) = chunks.activation(chunk, activation) {
                    primary.on_store(cx, step, result);
                }
            }
            Purpose::Read { conn, head, watermark, since, began } => {
                time_read(cx, &head, &result, since, began);
                let set = result.is_err().then(|| chunks.set(head.chunk)).flatten();
                request::answer_read(cx, set, conn, head, watermark, result);
            }
            Purpose::SecondaryRead { chunk, conn, head, watermark, began } => {
                time_read(cx, &head, &result, began, began);
                near::read_done(cx, chunks.get(chunk), conn, head, watermark, result);
            }
            Purpose::Forwarded { conn, head, began } => {
                secondary::stored(cx, chunks, conn, head, began, result.err())
            }
            Purpose::Prepare { conn, head } => match result {
                Ok(_) => self.follower.epoch_recorded(conn, head),
                Err(error) => cx.out.reply(conn, &head, Kind::Prepared, status_of(&error)),
            },
            Purpose::Sums { conn, head } => verify::tell_sums(cx.out, chunks, conn, head, result, cx.store),
            Purpose::Donate { conn, head } => verify::donate(cx.out, chunks, conn, head, result, cx.store),
            Purpose::Scrub { piece } => {
                cx.verify.scrubbed(cx.out, cx.rules, chunks.set(piece.chunk), piece, result, cx.store)
            }
            Purpose::Repair { chunk, request } => {
                cx.verify.repair_step_done(chunk, request, result, cx.io.now());
                carry_out_repairs(cx, chunks);
            }
            Purpose::Delete { chunk } => cx.out.tell_mds(CsRequest::Deleted { chunks: vec![chunk] }),
            Purpose::Fork { to } => {
                if !self.forks.created(cx, chunks, to, result.err()) {
                    self.delete(&[to], store, io);
                }
            }
            Purpose::Share { conn, head } => sharing::answer(cx, conn, head, result),
            Purpose::Fragment { conn, head, began } => fragments::done(cx, conn, head, began, result),
            Purpose::DataEnd { chunk, search } => data_end::read_done(cx, chunk, search, result),
            Purpose::LostBlockScan(scan) => scan.was_read(result, cx.out, cx.store, cx.io),
            Purpose::Preliminary => {}
        }
    }

    // ---- time ----

    /// This process has not run for a while.
    pub fn stood_still(&mut self, pause: Duration, now: Timestamp) {
        for row in self.agenda.busy.members() {
            if let Some(primary) = self.chunks.primary_in(*row) {
                primary.was_paused(pause, now);
            }
        }
    }

    /// Called about every 20 ms. Sends watermarks to secondaries and retries stuck chunks.
    pub fn on_tick(&mut self, now: Timestamp, store: &mut Store, io: &mut dyn Io) {
        let (cx, chunks) = (context!(self, store, io), &mut self.chunks);
        cx.pace.on_tick(cx.out.clients_wait(), now);
        slow::review(cx, chunks, now);
        let mut risen = std::mem::take(&mut cx.agenda.watermarks);
        let notes = &mut self.commit_notes;
        risen.retain(|chunk| {
            chunks.primary_mut(*chunk).is_some_and(|primary| primary.announce_watermark(cx, notes))
        });
        notes.send(cx.out);
        assert!(cx.agenda.watermarks.is_empty(), "sending a watermark has raised one");
        cx.agenda.watermarks = risen;
        self.follower.on_tick(cx, now);
        cx.chains.expire(now);
        let repeats_complaints = now >= self.repeat_complaints_at;
        if repeats_complaints {
            self.repeat_complaints_at = now.after(REPEAT_COMPLAINTS_EVERY);
        }
        chunks.for_each_busy(cx, &mut |primary, cx| {
            primary.on_tick(cx, now);
            if repeats_complaints {
                primary.repeat_complaint(cx);
            }
            if primary.is_active() && cx.chains.give_up_if_late(primary.flights(), now) {
                tracing::info!(chunk = %primary.set.chunk, "a chain is late: sending again to each secondary");
                primary.activate(cx);
            }
        });
        for chunk in cx.verify.refused_losses(now) {
            chunks.primary(chunk).into_iter().for_each(|primary| primary.ask_to_give_up(cx));
        }
        if cx.verify.on_tick(cx.out, chunks, now) {
            chunks.for_each_busy(cx, &mut |primary, cx| {
                if primary.has_failed_copy() && cx.verify.may_copy_again(&primary.set) {
                    primary.activate(cx);
                }
            });
        }
        chunks.forget_idle(cx.agenda);
        self.follow_up(store, io);
    }

    /// [`crate::disk_time::TIME_SLICE_TIMER`] has fired.
    pub fn on_time_slice(&mut self, store: &mut Store, io: &mut dyn Io) {
        self.follow_up(store, io);
    }

    /// Called after every event: starts whatever it has made possible. Prepares, forks, backfills, activations and
    /// repairs wait for other events. Most requests meet none of them.
    #[inline]
    fn follow_up(&mut self, store: &mut Store, io: &mut dyn Io) {
        let Agenda { paced, prepared, .. } = &self.agenda;
        let waiting = self.follower.len() + paced.len() + prepared.len();
        if waiting > 0 || !self.forks.is_empty() || self.verify.is_repairing() {
            self.resume_waiting(store, io);
        }
    }

    #[cold]
    fn resume_waiting(&mut self, store: &mut Store, io: &mut dyn Io) {
        let (cx, chunks) = (context!(self, store, io), &mut self.chunks);
        if self.follower.len() > 0 {
            self.follower.answer_prepares(cx, chunks);
        }
        if !self.forks.is_empty() {
            self.forks.start(cx, chunks);
        }
        if !cx.agenda.paced.is_empty() && cx.pace.take_retry(|| cx.out.clients_wait(), cx.io.now()) {
            resume_backfills(cx, chunks);
        }
        resume_activations(cx, chunks);
        // New pieces begin only here, so that a chunk is quiet between two of them and can be activated.
        while cx.verify.is_repairing() {
            cx.verify.start_pieces(cx.rules.me, chunks, cx.store);
            if !carry_out_repairs(cx, chunks) {
                break;
            }
        }
    }
}

/// A chunk that holds up requests goes first, and then the largest share. Among equals the same chunk always does, so that a
/// hard disk reads on where it is.
fn resume_backfills(cx: &mut Context, chunks: &mut Chunks) {
    let ranked = |chunk| {
        let primary = chunks.primary(chunk)?;
        Some((Reverse((primary.awaits_learner(), backfill::share_of(&primary.set).percent)), chunk))
    };
    let mut paced: Vec<_> = std::mem::take(&mut cx.agenda.paced).into_iter().filter_map(ranked).collect();
    paced.sort_unstable();
    for (_, chunk) in paced {
        if let Some(primary) = chunks.primary_mut(chunk) {
            primary.pump(cx);
        }
    }
}

fn resume_activations(cx: &mut Context, chunks: &mut Chunks) {
    for chunk in std::mem::take(&mut cx.agenda.prepared) {
        if let Some(primary) = chunks.primary_mut(chunk).filter(|primary| primary.is_preparing()) {
            primary.try_to_reconcile(cx);
        }
    }
}

/// Finds the record that a client's request belongs to.
fn on_client(cx: &mut Context, chunks: &mut Chunks, conn: ConnId, Frame { head, meta, payload }: Frame) {
    let chunk = chunks.find(head.chunk, cx.store);
    cx.store.prefetch(chunk, head.offset_bytes);
    if !request::is_of_job(conn, &meta) {
        cx.pace.client_works_here(cx.io.now());
    }
    let refuse = |cx: &mut Context, status| cx.out.reply(conn, &head, done_kind(head.kind), status);
    let meta = match DataMeta::decode(&meta) {
        Ok(meta) => meta,
        Err(why) => {
            tracing::warn!(%why, "malformed request");
            return refuse(cx, Status::BadRequest);
        }
    };
    if chunks.must_ask(chunk, cx.store) {
        // The client's map may be older than this server's removal from the set: if it led the chunk, its holes would
        // replace the data of the others.
        cx.out.ask_set(head.chunk);
        return refuse(cx, Status::Busy);
    }
    if let Some(grant) = &meta.grant {
        chunks.adopt(cx, head.chunk, head.epoch, grant);
    }
    let record = chunks.get_mut(chunk);
    if head.epoch < chunk::known_epoch(chunk, record.as_deref().map(Chunk::set), cx.store) {
        return refuse(cx, Status::OldEpoch);
    }
    match record.filter(|record| record.set().epoch == head.epoch) {
        Some(Chunk::Primary(primary)) => primary.on_request(cx, conn, head, meta, payload),
        Some(Chunk::Secondary(secondary)) => near::on_client(cx, secondary, conn, head, meta.committed),
        None => refuse(cx, Status::UnknownChunk),
    }
}

#[inline(always)]
fn time_read(
    cx: &mut Context,
    head: &Head,
    result: &Result<Done, StoreError>,
    since: Timestamp,
    began: Timestamp,
) {
    let now = cx.io.now();
    cx.latency.io_took(began, now);
    cx.latency.read_took(since, now);
    if cx.traces.wants(head, since, now) {
        let status = result.as_ref().map_or_else(status_of, |_| Status::Ok);
        cx.traces.note(head, status, since, Some((began, &[(cx.rules.me, now.since(began))])), cx.io);
    }
}

/// Carries out the steps that block repairs have decided on. Returns whether there were any.
fn carry_out_repairs(cx: &mut Context, chunks: &mut Chunks) -> bool {
    let steps = cx.verify.take_steps();
    let has_steps = !steps.is_empty();
    for (chunk, step) in steps {
        // A backfill would begin anew with each piece, so it waits for the end of the repair.
        if let Some(retry) = cx.verify.carry_out(cx.out, (chunk, chunks.set(chunk)), step, cx.store, cx.io)
            && let Some(primary) = chunks.primary_mut(chunk).filter(|primary| primary.has_failed_copy())
            && (retry == Retry::RepairEnded || primary.is_reconciling())
        {
            primary.activate(cx);
        }
    }
    has_steps
}

fn status_of(error: &StoreError) -> Status {
    match error {
        StoreError::NoSpace | StoreError::DiskFull { .. } => Status::NoSpace,
        StoreError::Checksum { .. } => Status::Checksum,
        StoreError::UnknownChunk(_) => Status::UnknownChunk,
        StoreError::Gone { .. } => Status::Damaged,
        StoreError::BadRequest(_) => Status::BadRequest,
        StoreError::Io { .. }
        | StoreError::Missing { .. }
        | StoreError::Corrupt { .. }
        | StoreError::Format { .. }
        | StoreError::Journal(_) => Status::IoError,
    }
}
