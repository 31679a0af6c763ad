//! Replication of the chunks of one shard, following docs/internals/replication.md. Sans-io: events in,
//! [`Action`]s out; the [`Store`] (also sans-io) is the local storage.
//!
//! | file | subject |
//! |---|---|
//! | `primary` | a chunk led here: order of requests, acknowledgement |
//! | `reconcile`, `version` | how a chunk led here becomes active, and which replicas are outdated |
//! | `secondary` | a chunk led elsewhere |
//! | `near` | reads at secondaries |
//! | `flights` | writes in progress |
//! | `chain` | large writes, passed from one secondary to the next |
//! | `backfill`, `pace` | copies to learners, and their speed |
//! | `written` | what a missing replica lacks |
//! | `forks` | clones |
//! | `heal`, `repair`, `damage` | damage here: blocks from other replicas, or else a report |
//! | `gone` | unreadable blocks of a last copy |
//! | `slow` | slow replicas |
//! | `traces` | slow requests |
//!
//! Invariants:
//! - a client's write is acknowledged only when the local store and every in-sync secondary of the set at that epoch
//!   have it on stable storage, and the set has at least `min_replicas` of them;
//! - writes in flight in one chunk never overlap, so the uncommitted tail holds at most one version of each block;
//! - a read never returns bytes of a write that is not committed;
//! - a chunk is served only after every in-sync replica has adopted the epoch and all tails are reconciled;
//! - a replica that is behind another one's watermark neither leads nor stays in sync;
//! - messages of an epoch older than the known one are refused, and the known epoch never decreases.

mod backfill;
mod chain;
mod damage;
mod flights;
mod forks;
mod gone;
mod heal;
mod near;
mod newest;
mod pace;
mod primary;
mod reconcile;
mod repair;
mod secondary;
mod slow;
#[cfg(test)]
mod tests;
mod traces;
mod version;
mod written;

use crate::latency::Latency;
use crate::scrub::{Piece, Scrubbed, Verified};
use crate::store::{Done, Outcome, Store, StoreError, Ticket};
use ::metrics::Histogram;
use backfill::BackfillKind;
use chain::Chains;
use damage::{Damaged, Loss};
use forks::Fork;
pub(crate) use heal::version_of;
use near::Vouching;
use pace::Pace;
use primary::{BLOCK, Phase, Primary};
use repair::Repairs;
use shards::numbers::ByNumber;
use shards::sorted::{SortedMap as BTreeMap, SortedSet as BTreeSet};
use shards::{Buf, ConnId, Io, Timestamp};
use slow::SlowWatch;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;
use traces::Traces;
pub use version::Doubt;
use version::{Standing, proven_watermark};
use wire::cs_api::{ChunkReport, ChunkSet, CsCommand, CsRequest, MOST_REVOKED};
use wire::mds_api::Severity;
use wire::{
    ChunkId, CsId, DataMeta, Epoch, FeatureLevel, Frame, Grant, Head, Kind, LeaseId, Role, Sequence, Status,
};
use written::Written;

/// Messages that the node must send for the state machine.
#[derive(Debug)]
pub enum Action {
    /// To the sender of the request on this connection.
    Reply(ConnId, Frame),
    /// To another chunk server's shard.
    ToPeer(SocketAddr, Frame),
    /// To the metadata service, repeated until it is answered.
    ToMds(CsRequest),
}

/// Why a local store operation was started.
enum Purpose {
    /// The local part of a write, given by its activation and sequence.
    Flight {
        chunk: ChunkId,
        activation: u64,
        sequence: u64,
    },
    /// A client's read.
    Read {
        conn: ConnId,
        head: Head,
        /// For the client's reads at secondaries.
        watermark: Sequence,
        /// When the request arrived, and when the store was asked.
        since: Timestamp,
        began: Timestamp,
    },
    /// As secondary: a client's read, with the watermark that the client knows.
    SecondaryRead {
        conn: ConnId,
        head: Head,
        watermark: Sequence,
        began: Timestamp,
    },
    /// Reading local data that will be sent to other replicas as a new write.
    Copy {
        chunk: ChunkId,
        activation: u64,
        sequence: u64,
        /// Replace unreadable blocks with [`wire::BlockCrc::GONE`].
        give_up: bool,
    },
    /// Adopting an epoch as primary.
    Adopt {
        chunk: ChunkId,
        activation: u64,
    },
    /// Storing blocks that were newer on another replica.
    Newer {
        chunk: ChunkId,
        activation: u64,
    },
    /// As secondary: a forwarded write.
    Forwarded {
        conn: ConnId,
        head: Head,
        began: Timestamp,
    },
    /// As secondary: adopting an epoch for Prepare.
    Prepare {
        conn: ConnId,
        head: Head,
    },
    Sums {
        conn: ConnId,
        head: Head,
    },
    Delete {
        chunk: ChunkId,
    },
    Fork {
        to: ChunkId,
    },
    Scrub {
        piece: Piece,
    },
    /// An operation of a block repair here.
    Repair {
        chunk: ChunkId,
        request: u64,
    },
    /// A read whose result does not matter, before a discard of a backfill.
    DropUnreadablePage,
    /// Reading blocks for the repair of another replica.
    Donate {
        conn: ConnId,
        head: Head,
    },
}

/// What this shard knows of a chunk besides the stored data.
struct Known {
    epoch: Epoch,
    grant: Grant,
    /// The last epoch at which each missing replica was in sync, according to the metadata service.
    in_sync_until: Vec<(CsId, Epoch)>,
    /// No write was acknowledged at or after this epoch, according to the metadata service.
    below_minimum_since: Option<Epoch>,
    /// Learners that were reported as complete. They are treated like members in sync.
    joined: Vec<CsId>,
    primary: Option<Primary>,
    standing: Standing,
    vouching: Vouching,
    /// The set came from the metadata service, not from a client or another primary.
    told: bool,
    /// The chunk is in `Replication::busy`.
    listed: bool,
}

impl Known {
    /// Fewer replicas than the minimum are in sync, so writes wait.
    fn lacks_minimum(&self) -> bool {
        self.grant.in_sync().count() < usize::from(self.grant.min_replicas)
    }

    /// Whether this is a member without which the minimum remains.
    fn can_spare(&self, cs: CsId) -> bool {
        let left = self.grant.in_sync().filter(|r| r.cs != cs).count();
        let has = self.grant.replicas.iter().any(|r| r.cs == cs && r.role != Role::Stale);
        has && left >= usize::from(self.grant.min_replicas.max(1))
    }

    /// The last epoch at which a missing replica was in sync; `None` if it may hold anything.
    fn left_at(&self, cs: CsId) -> Option<Epoch> {
        self.in_sync_until
            .iter()
            .find(|(of, until)| *of == cs && *until < self.epoch)
            .map(|(_, until)| *until)
    }

    /// Whether a replica that was in sync until this epoch has all acknowledged writes.
    fn missed_nothing(&self, in_sync_until: Epoch) -> bool {
        let since = self.below_minimum_since.filter(|_| self.lacks_minimum());
        since.is_some_and(|since| in_sync_until.0 + 1 >= since.0)
    }
}

pub struct Replication {
    me: CsId,
    level: FeatureLevel,
    doubt: Doubt,
    chunks: BTreeMap<ChunkId, Known>,
    /// Chunks led here that have work, and some whose work has just ended. Periodic checks only look at these, so that
    /// their cost does not grow with the number of chunks.
    busy: BTreeSet<ChunkId>,
    purposes: ByNumber<u64, Purpose>,
    next_ticket: u64,
    next_activation: u64,
    /// Request id of the last Forward.
    last_forward: u64,
    chains: Chains,
    /// Prepares whose epoch is durable, and which wait until nothing is in flight on the chunk.
    prepared: Vec<(ConnId, Head)>,
    /// Prepares that wait for the metadata service to tell the set (`must_ask`), and since when.
    unsure: Vec<(Timestamp, ConnId, Frame)>,
    /// Chunks that a primary took for new although they are not. Its writes are refused until it sends a Prepare.
    mistaken_for_new: BTreeSet<ChunkId>,
    written: Written,
    slow: SlowWatch,
    traces: Traces,
    revoked: BTreeSet<LeaseId>,
    revoked_in_order: VecDeque<LeaseId>,
    /// A client that is silent for longer loses its leases; 0: not known yet.
    lease_timeout: Duration,
    /// All leases revoked before this time are known here.
    leases_known_at: Timestamp,
    /// Chunks whose new watermark was not sent to the secondaries yet.
    uncommitted_notes: BTreeSet<ChunkId>,
    /// Chunks that are becoming active.
    preparing: BTreeSet<ChunkId>,
    repairs: Repairs,
    damaged: Damaged,
    /// Requested forks, by their future ids.
    forks: BTreeMap<ChunkId, Fork>,
    scrubbed: Vec<(Piece, Scrubbed)>,
    /// Peers that can't be reached now.
    down: BTreeSet<SocketAddr>,
    /// Peers that refused new data for lack of space, and when they last did.
    full: BTreeMap<SocketAddr, Timestamp>,
    pace: Pace,
    /// Chunks whose copying waits for the pace.
    held_back: BTreeSet<ChunkId>,
    pub stats: Stats,
    pub latency: Latencies,
    actions: Vec<Action>,
}

/// See `wire::cs_api::Load`.
#[derive(Default)]
pub struct Latencies {
    pub io: Latency,
    pub requests: Latency,
    /// Since the start of the process: times as in `io`, and those of `requests` by kind.
    pub io_times: Histogram,
    pub read_times: Histogram,
    pub write_times: Histogram,
}

impl Latencies {
    /// Records the time of a read or write of the store.
    fn io_took(&mut self, time: Duration, now: Timestamp) {
        self.io.took(time, now);
        self.io_times.took(time);
    }

    fn read_took(&mut self, time: Duration, now: Timestamp) {
        self.requests.took(time, now);
        self.read_times.took(time);
    }

    fn write_took(&mut self, time: Duration, now: Timestamp) {
        self.requests.took(time, now);
        self.write_times.took(time);
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    pub reads: u64,
    pub writes: u64,
    pub read_bytes: u64,
    pub write_bytes: u64,
    /// As primary: learners that were sent only what they lacked, those that were copied whole, and the bytes of each.
    pub catch_ups: u64,
    pub catch_up_bytes: u64,
    pub full_copies: u64,
    pub full_copy_bytes: u64,
}

impl Stats {
    fn count_filled(&mut self, kind: BackfillKind, bytes: u64) {
        match kind {
            BackfillKind::CatchUp | BackfillKind::Reinstate => self.catch_up_bytes += bytes,
            BackfillKind::Overwrite | BackfillKind::Full => self.full_copy_bytes += bytes,
        }
    }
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

impl Replication {
    pub fn new(settings: Settings) -> Self {
        let Settings { me, incarnation, slow_after, slow_request, chain_from_bytes } = settings;
        Replication {
            me,
            level: FeatureLevel::default(),
            doubt: Doubt::default(),
            mistaken_for_new: BTreeSet::new(),
            chunks: BTreeMap::new(),
            busy: BTreeSet::new(),
            purposes: ByNumber::default(),
            next_ticket: 1,
            next_activation: 1,
            last_forward: incarnation << 40,
            chains: Chains::new(chain_from_bytes, slow_after),
            prepared: Vec::new(),
            unsure: Vec::new(),
            written: Written::default(),
            slow: SlowWatch::new(slow_after),
            traces: Traces::new(slow_request),
            revoked: BTreeSet::new(),
            revoked_in_order: VecDeque::new(),
            lease_timeout: Duration::ZERO,
            leases_known_at: Timestamp(0),
            uncommitted_notes: BTreeSet::new(),
            pace: Pace::default(),
            held_back: BTreeSet::new(),
            preparing: BTreeSet::new(),
            repairs: Repairs::new(incarnation << 40),
            damaged: Damaged::default(),
            forks: BTreeMap::new(),
            scrubbed: Vec::new(),
            down: BTreeSet::new(),
            full: BTreeMap::new(),
            stats: Stats::default(),
            latency: Latencies::default(),
            actions: Vec::new(),
        }
    }

    /// Version stamps on other replicas and block repair need feature level 2.
    pub fn set_level(&mut self, level: FeatureLevel) {
        self.level = level;
    }

    pub fn set_doubt(&mut self, doubt: Doubt) {
        self.doubt = doubt;
    }

    /// Returns the list of actions and leaves `empty` in its place, so that its memory is reused.
    pub fn take_actions(&mut self, empty: Vec<Action>) -> Vec<Action> {
        debug_assert!(empty.is_empty());
        std::mem::replace(&mut self.actions, empty)
    }

    /// Chunks that are active here, with their epochs.
    pub fn active_chunks(&self) -> impl Iterator<Item = (ChunkId, Epoch)> {
        let active = |k: &Known| k.primary.as_ref().is_some_and(Primary::is_active);
        self.chunks.iter().filter(move |(_, k)| active(k)).map(|(c, k)| (*c, k.epoch))
    }

    /// Numbers of the last write to a chunk led here that all members have, and of the last one begun. `None` if there
    /// are learners: their copies are numbered like writes, and need no other member.
    pub fn progress(&self, chunk: ChunkId) -> Option<(u64, u64)> {
        let Known { grant, primary, .. } = self.chunks.get(&chunk)?;
        let is_filled = grant.replicas.iter().all(|r| r.role != Role::Learner);
        primary.as_ref().filter(|_| is_filled).map(|p| (p.committed, p.last_sequence()))
    }

    /// Replicas that are being filled from here.
    pub fn learners(&self) -> impl Iterator<Item = SocketAddr> {
        let primaries = self.chunks.values().filter_map(|known| known.primary.as_ref());
        primaries.filter(|p| p.is_active()).flat_map(|p| p.learners.keys().copied())
    }

    pub fn active_primaries(&self) -> usize {
        self.active_chunks().count()
    }

    /// Number of client requests in progress or waiting.
    pub fn queue_depth(&self) -> usize {
        self.busy_primaries().map(|(_, _, p)| p.load()).sum()
    }

    /// Whether client requests are in progress or waiting. Copies to learners do not count.
    pub fn clients_wait(&self) -> bool {
        self.busy_primaries().any(|(_, _, p)| p.clients_wait())
    }

    /// Number of entries kept besides the requests themselves.
    pub fn remembered(&self) -> usize {
        let waiting = self.prepared.len() + self.unsure.len() + self.chains.remembered();
        self.purposes.len() + self.scrubbed.len() + self.actions.len() + self.repairs.len() + waiting
    }

    fn primary(&self, chunk: ChunkId) -> Option<&Primary> {
        self.chunks.get(&chunk)?.primary.as_ref()
    }

    fn primary_mut(&mut self, chunk: ChunkId) -> Option<&mut Primary> {
        self.chunks.get_mut(&chunk)?.primary.as_mut()
    }

    fn advance_standing(&mut self, chunk: ChunkId, next: Standing) {
        if let Some(known) = self.chunks.get_mut(&chunk) {
            known.standing.advance(next);
        }
    }

    /// These blocks are about to be written here at this epoch.
    fn note_write(&mut self, chunk: ChunkId, epoch: Epoch, blocks: &Range<u32>) {
        self.written.note(chunk, epoch, blocks);
        self.repairs.overwritten(chunk, blocks);
    }

    /// For the cluster's event log, which puts the server's name in front.
    fn tell_event(&mut self, severity: Severity, message: String) {
        self.actions.push(Action::ToMds(CsRequest::Event { severity, message }));
    }

    fn busy_primaries(&self) -> impl Iterator<Item = (ChunkId, &Known, &Primary)> {
        self.busy.iter().filter_map(|c| {
            let known = self.chunks.get(c)?;
            Some((*c, known, known.primary.as_ref()?))
        })
    }

    /// Adds a chunk that has, or may have, work to `busy`.
    fn mark_busy(&mut self, chunk: ChunkId) {
        if let Some(known) = self.chunks.get_mut(&chunk)
            && !std::mem::replace(&mut known.listed, true)
        {
            self.busy.insert(chunk);
        }
    }

    fn forget_idle(&mut self) {
        let overlooked = |(c, k): (&ChunkId, &Known)| {
            k.primary.as_ref().is_some_and(Primary::is_busy) && !self.busy.contains(c)
        };
        debug_assert!(!self.chunks.iter().any(overlooked), "a chunk with work is not listed as busy");
        let chunks = &mut self.chunks;
        self.busy.retain(|chunk| {
            let Some(known) = chunks.get_mut(chunk) else { return false };
            known.listed = known.primary.as_ref().is_some_and(Primary::is_busy);
            if let Some(primary) = known.primary.as_mut().filter(|_| !known.listed) {
                primary.rest();
            }
            known.listed
        });
    }

    pub fn explain(&self, chunk: ChunkId) -> String {
        match self.chunks.get(&chunk) {
            None => "unknown".into(),
            Some(k) => match &k.primary {
                Some(p) => format!("epoch {} {} down {:?} {:?}", k.epoch, p.explain(), self.down, k.grant),
                None => format!("epoch {} secondary {:?}", k.epoch, k.grant),
            },
        }
    }

    /// Peers whose answer is awaited. They are monitored more closely.
    pub fn awaited_peers(&self) -> BTreeSet<SocketAddr> {
        self.busy_primaries().flat_map(|(_, _, p)| p.awaited_peers()).collect()
    }

    /// Limits the rate of copies to learners; 0: no limit.
    pub fn set_copy_rate(&mut self, bytes_per_s: u64) {
        self.pace.set(bytes_per_s);
    }

    pub fn revoke(&mut self, leases: &[LeaseId]) {
        for lease in leases {
            if self.revoked.insert(*lease) {
                self.revoked_in_order.push_back(*lease);
            }
        }
        // Forget the lease that was revoked first, not the smallest id: long-running VMs have old ids.
        while self.revoked.len() > MOST_REVOKED {
            self.revoked_in_order.pop_front().map(|lease| self.revoked.remove(&lease));
        }
    }

    pub fn revoked(&self) -> &BTreeSet<LeaseId> {
        &self.revoked
    }

    pub fn set_lease_timeout(&mut self, timeout: Duration) {
        self.lease_timeout = timeout;
    }

    pub fn leases_known_at(&mut self, at: Timestamp) {
        self.leases_known_at = self.leases_known_at.max(at);
    }

    /// Whether a lease may have been revoked without this server knowing. A late write of its former holder could then
    /// arrive while others use the file.
    fn leases_are_unsure(&self, now: Timestamp) -> bool {
        self.lease_timeout > Duration::ZERO && now.since(self.leases_known_at) > self.lease_timeout / 2
    }

    fn ticket(&mut self, purpose: Purpose) -> Ticket {
        self.next_ticket += 1;
        self.purposes.insert(self.next_ticket, purpose);
        Ticket(self.next_ticket)
    }

    fn reply(&mut self, conn: ConnId, head: &Head, kind: Kind, status: Status) {
        self.actions.push(Action::Reply(conn, Frame::bare(head.reply(kind, status))));
    }

    /// A request of the data path, from a client or a primary.
    pub fn on_request(&mut self, conn: ConnId, frame: Frame, store: &mut Store, io: &mut dyn Io) {
        let head = frame.head;
        match head.kind {
            Kind::Write | Kind::Read | Kind::Discard => self.on_client(conn, frame, store, io),
            Kind::Forward | Kind::ForwardDiscard | Kind::Stamp => self.on_forward(conn, frame, store, io),
            Kind::Fetch => self.on_fetch(conn, head, store, io),
            Kind::Repair => self.on_repair_request(conn, head, store),
            Kind::Pass => self.on_pass(frame, store, io),
            Kind::Prepare => self.on_prepare(conn, frame, store, io),
            Kind::CommitNote => {
                if let Ok(meta) = DataMeta::decode(&frame.meta)
                    && head.epoch == self.epoch_of(head.chunk, store)
                {
                    store.note_committed(head.chunk, meta.committed);
                    self.watermark_came(&head, meta.committed);
                    self.advance_standing(head.chunk, Standing::Current);
                }
            }
            Kind::Sums => {
                let ticket = self.ticket(Purpose::Sums { conn, head });
                let block = wire::BLOCK_BYTES as u32;
                let deep = head.has(wire::flags::DEEP);
                store.sums(
                    io,
                    ticket,
                    head.chunk,
                    head.offset_bytes / block,
                    head.length_bytes / block,
                    deep,
                );
            }
            other => tracing::warn!(?other, "unexpected request"),
        }
        self.after(store, io);
    }

    /// Handles the answers of secondaries.
    pub fn on_peer(&mut self, from: SocketAddr, frame: Frame, store: &mut Store, io: &mut dyn Io) {
        match frame.head.kind {
            Kind::Stored => self.on_stored(from, &frame.head, store, io),
            Kind::Prepared => self.on_prepared(from, &frame, store, io),
            Kind::Fetched if frame.head.request & reconcile::OF_ACTIVATION != 0 => {
                self.on_newer(from, frame, store, io)
            }
            Kind::Fetched => self.on_fetched(from, frame, store, io),
            other => tracing::warn!(?other, %from, "unexpected answer of a chunk server"),
        }
        self.after(store, io);
    }

    /// The highest known epoch of a chunk.
    fn epoch_of(&self, chunk: ChunkId, store: &Store) -> Epoch {
        let stored = store.chunk(chunk).map_or(Epoch(0), |c| c.epoch);
        self.chunks.get(&chunk).map_or(stored, |k| k.epoch.max(stored))
    }

    /// Whether our copy may have been deleted and the metadata service has not told the set since. Clients and
    /// primaries may know only sets from before: on their word we neither lead the chunk nor make another copy. So a
    /// new copy has a higher epoch than any set that relied on the deleted one.
    fn must_ask(&self, chunk: ChunkId, store: &Store) -> bool {
        store.may_have_been_deleted(chunk) && !self.chunks.get(&chunk).is_some_and(|k| k.told)
    }

    /// Adopts a replica set if it is newer than the known one.
    fn adopt(&mut self, chunk: ChunkId, epoch: Epoch, grant: &Grant, store: &mut Store, io: &mut dyn Io) {
        let known = self.epoch_of(chunk, store);
        let have_set = self.chunks.contains_key(&chunk);
        if epoch == known && have_set {
            return self.learn_addresses(chunk, grant, false, store, io);
        }
        if epoch < known {
            return;
        }
        let me = self.me;
        let in_sync = |grant: &Grant| grant.in_sync().any(|r| r.cs == me);
        // The set of before a restart says nothing new of damage that the start has found.
        if epoch > known && in_sync(grant) {
            let was_in_sync = self.chunks.get(&chunk).is_none_or(|k| in_sync(&k.grant));
            if was_in_sync && self.damaged.is_leaving(chunk) {
                // The copy was not made anew, and the MDS ignores reports of older epochs.
                let chunks = vec![ChunkReport { chunk, epoch }];
                let reason = "found before the set changed".into();
                self.actions.push(Action::ToMds(CsRequest::Damaged { chunks, reason }));
            } else {
                self.damaged.forget(chunk);
            }
        }
        self.damaged.set_loss(chunk, Loss::NotAsked);
        self.repairs.wake(chunk);
        self.written.set_adopted(chunk, known, grant, self.me);
        self.written.note_floors(chunk, grant, proven_watermark(version_of(chunk, store)));
        let leads = grant.primary().is_some_and(|p| p.cs == self.me);
        let old = self.chunks.remove(&chunk);
        // A replica that has left the set is compared anew, or backfilled.
        let standing = old.as_ref().filter(|_| in_sync(grant)).map(|k| k.standing).unwrap_or_default();
        let carried = old.and_then(|k| k.primary).map(Primary::unanswered).unwrap_or_default();
        let carried = self.refuse_marked(carried);
        let mut next = Known {
            epoch,
            grant: grant.clone(),
            in_sync_until: Vec::new(),
            below_minimum_since: None,
            joined: Vec::new(),
            primary: None,
            standing,
            vouching: Vouching::Unchecked,
            told: false,
            listed: false,
        };
        if leads {
            self.next_activation += 1;
            next.primary = Some(Primary::new(self.next_activation, carried));
            self.chunks.insert(chunk, next);
            self.activate(chunk, store, io);
        } else {
            self.chunks.insert(chunk, next);
            for request in carried {
                let (conn, head) = request.origin();
                self.reply(conn, &head, done_kind(head.kind), Status::OldEpoch);
            }
        }
    }

    /// Learns addresses from a set that is already known: a new master may send sets before all chunk servers have
    /// registered their addresses. Sets from others than the MDS may have outdated addresses, so they only fill gaps.
    fn learn_addresses(
        &mut self,
        chunk: ChunkId,
        grant: &Grant,
        from_mds: bool,
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        let me = self.me;
        let Some(known) = self.chunks.get_mut(&chunk) else { return };
        let mut members_moved = false;
        for replica in &mut known.grant.replicas {
            let Some(told) = grant.replicas.iter().find(|r| r.cs == replica.cs).map(|r| r.addr) else {
                continue;
            };
            if told != replica.addr && told.port() != 0 && (from_mds || replica.addr.port() == 0) {
                replica.addr = told;
                members_moved |= replica.cs != me && replica.role != Role::Stale;
            }
        }
        if members_moved {
            self.activate(chunk, store, io);
        }
    }

    /// Handles a set from the MDS.
    fn on_set(&mut self, set: &ChunkSet, store: &mut Store, io: &mut dyn Io) {
        self.adopt(set.chunk, set.epoch, &set.grant, store, io);
        if self.epoch_of(set.chunk, store) == set.epoch {
            let mut begins_anew = false;
            if let Some(known) = self.chunks.get_mut(&set.chunk) {
                let was_told = std::mem::replace(&mut known.told, true);
                known.in_sync_until.clone_from(&set.in_sync_until);
                known.below_minimum_since = set.below_minimum_since;
                // Learners waited for this (`plan_backfills`).
                let waited = |p: &Primary| {
                    !p.learners.is_empty() && matches!(p.phase(), Phase::Reconciling | Phase::Active)
                };
                // The minimum may have changed without a new epoch.
                let minimum = set.grant.min_replicas;
                begins_anew = std::mem::replace(&mut known.grant.min_replicas, minimum) != minimum
                    || !was_told && known.primary.as_ref().is_some_and(waited);
            }
            self.learn_addresses(set.chunk, &set.grant, true, store, io);
            if begins_anew {
                self.activate(set.chunk, store, io);
            }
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
        let told: BTreeSet<ChunkId> = sets.iter().map(|s| s.chunk).collect();
        for set in sets {
            let before = self.epoch_of(set.chunk, store);
            self.on_set(&set, store, io);
            // The set is unchanged, so no other replica can lead.
            if of_damage && set.epoch == before && self.damaged.contains(set.chunk) {
                if set.grant.primary().is_some_and(|p| p.cs == self.me) {
                    let is_news = self.damaged.keep(set.chunk);
                    self.ask_to_give_up(set.chunk, io.now());
                    if is_news && self.primary(set.chunk).is_some_and(|p| p.load() > 0) {
                        self.activate(set.chunk, store, io); // Retries the requests that failed here, and answers them.
                    }
                } else if set.grant.in_sync().any(|r| r.cs == self.me) {
                    self.damaged.forget(set.chunk); // Reported again if the damage is found again.
                }
            }
            // Suspects that remain in the set are needed, so keep trying to reach them.
            if let Some(primary) = self.primary_mut(set.chunk) {
                primary.suspected = false;
            }
        }
        let gone: Vec<ChunkId> = asked.iter().copied().filter(|c| !told.contains(c)).collect();
        self.delete(&gone, store, io);
        self.go_on_preparing(asked, &gone, store, io);
        self.after(store, io);
    }

    /// The MDS has refused a complaint about these chunks.
    pub fn complaint_refused(&mut self, chunks: &[ChunkReport]) {
        for ChunkReport { chunk, .. } in chunks {
            self.damaged.forget(*chunk);
            if let Some(primary) = self.primary_mut(*chunk) {
                primary.suspected = false;
            }
        }
    }

    pub fn on_command(&mut self, command: CsCommand, store: &mut Store, io: &mut dyn Io) {
        match command {
            CsCommand::Repair { set } => {
                self.on_set(&set, store, io);
                self.repeat_joined(set.chunk);
            }
            CsCommand::Delete { chunks } => self.delete(&chunks, store, io),
            CsCommand::Revoke { leases } => self.revoke(&leases),
            CsCommand::Fork { set, to } => {
                self.on_set(&set, store, io);
                self.fork(set.chunk, set.epoch, to, store, io);
            }
            CsCommand::Expelled { .. } | CsCommand::SilenceTimeout { .. } => {}
        }
        self.after(store, io);
    }

    fn delete(&mut self, chunks: &[ChunkId], store: &mut Store, io: &mut dyn Io) {
        for chunk in self.drop_forks(chunks) {
            self.written.forget(chunk);
            self.chains.forget(chunk);
            self.damaged.forget(chunk);
            self.repairs.forget(chunk);
            self.mistaken_for_new.remove(&chunk);
            if let Some(primary) = self.chunks.remove(&chunk).and_then(|k| k.primary) {
                for request in primary.unanswered() {
                    let (conn, head) = request.origin();
                    self.reply(conn, &head, done_kind(head.kind), Status::OldEpoch);
                }
            }
            let ticket = self.ticket(Purpose::Delete { chunk });
            store.delete(io, ticket, chunk);
        }
    }

    pub fn on_store(&mut self, outcomes: &mut Vec<Outcome>, store: &mut Store, io: &mut dyn Io) {
        for outcome in outcomes.drain(..) {
            match outcome {
                Outcome::Finished { ticket, result } => {
                    if let Some(purpose) = self.purposes.remove(&ticket.0) {
                        self.store_done(purpose, result, store, io);
                    }
                }
                Outcome::Damaged { chunk, block } => {
                    self.met_damage(chunk, block..block + 1, &StoreError::Checksum { chunk, block }, store);
                }
                _ => {}
            }
        }
        self.after(store, io);
    }

    fn store_done(
        &mut self,
        purpose: Purpose,
        result: Result<Done, StoreError>,
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        match purpose {
            Purpose::Flight { chunk, activation, sequence } => {
                self.local_done(chunk, activation, sequence, result, store, io)
            }
            Purpose::Copy { chunk, activation, sequence, give_up } => {
                self.copy_read(chunk, activation, sequence, give_up, result, store, io)
            }
            Purpose::Adopt { chunk, activation } => self.adopted(chunk, activation, result, store, io),
            Purpose::Newer { chunk, activation } => self.newer_stored(chunk, activation, result, store),
            Purpose::Read { conn, head, watermark, since, began } => {
                self.time_read(&head, &result, since, began, io);
                self.read_done(conn, head, watermark, result, store);
            }
            Purpose::SecondaryRead { conn, head, watermark, began } => {
                self.time_read(&head, &result, began, began, io);
                self.secondary_read_done(conn, head, watermark, result, store);
            }
            Purpose::Forwarded { conn, head, began } => {
                let now = io.now();
                self.latency.io_took(now.since(began), now);
                if let Err(error) = &result
                    && error.is_damage()
                {
                    self.report_damaged_copy(head.chunk, error, store);
                }
                let status = result.map_or_else(|e| status_of(&e), |_| Status::Ok);
                self.note_trace(&head, status, began, Some((began, &[(self.me, now.since(began))])), io);
                let mut reply = head.reply(Kind::Stored, status);
                if head.has(wire::flags::FILL) && self.pace.clients_work_here(io.now()) {
                    reply.flags |= wire::flags::CLIENTS_WORK;
                }
                self.actions.push(Action::Reply(conn, Frame::bare(reply)));
            }
            Purpose::Prepare { conn, head } => match result {
                Ok(_) => self.prepared.push((conn, head)),
                Err(e) => self.reply(conn, &head, Kind::Prepared, status_of(&e)),
            },
            Purpose::Sums { conn, head } => match result {
                Ok(Done::Sums { crcs }) => {
                    let meta = version_of(head.chunk, store).tell(crcs);
                    let mut reply = head.reply(Kind::SumsDone, Status::Ok);
                    reply.epoch = self.epoch_of(head.chunk, store);
                    self.actions.push(Action::Reply(conn, Frame::data(reply, &meta, Buf::empty())));
                }
                Ok(_) => self.reply(conn, &head, Kind::SumsDone, Status::BadRequest),
                Err(e) => self.reply(conn, &head, Kind::SumsDone, status_of(&e)),
            },
            Purpose::Scrub { piece } => self.scrub_done(piece, result, store),
            Purpose::Delete { chunk } => {
                self.actions.push(Action::ToMds(CsRequest::Deleted { chunks: vec![chunk] }));
            }
            Purpose::Repair { chunk, request } => self.repair_step_done(chunk, request, result, store, io),
            Purpose::DropUnreadablePage => {}
            Purpose::Donate { conn, head } => self.donate(conn, head, result, store),
            Purpose::Fork { to } => self.fork_made(to, result, store, io),
        }
    }

    fn time_read(
        &mut self,
        head: &Head,
        result: &Result<Done, StoreError>,
        since: Timestamp,
        began: Timestamp,
        io: &mut dyn Io,
    ) {
        let now = io.now();
        self.latency.io_took(now.since(began), now);
        self.latency.read_took(now.since(since), now);
        let status = result.as_ref().map_or_else(status_of, |_| Status::Ok);
        self.note_trace(head, status, since, Some((began, &[(self.me, now.since(began))])), io);
    }

    fn read_done(
        &mut self,
        conn: ConnId,
        head: Head,
        watermark: Sequence,
        result: Result<Done, StoreError>,
        store: &Store,
    ) {
        let chunk = head.chunk;
        match result {
            Ok(Done::Read { data, crcs }) => {
                self.stats.reads += 1;
                self.stats.read_bytes += data.len() as u64;
                let mut reply = head.reply(Kind::ReadDone, Status::Ok);
                reply.length_bytes = data.len() as u32;
                let meta = DataMeta { crcs, committed: watermark, ..DataMeta::default() };
                self.actions.push(Action::Reply(conn, Frame::data(reply, &meta, data)));
            }
            Ok(Done::Sums { crcs }) => {
                let meta = DataMeta { crcs, ..DataMeta::default() };
                let reply = head.reply(Kind::ReadDone, Status::Ok);
                self.actions.push(Action::Reply(conn, Frame::data(reply, &meta, Buf::empty())));
            }
            Ok(_) => self.reply(conn, &head, Kind::ReadDone, Status::BadRequest),
            Err(error) if error.is_damage() => {
                let helpless = self.has_damaged_last_copy(chunk);
                let first = head.offset_bytes / BLOCK;
                self.met_damage(chunk, first..first + head.length_bytes / BLOCK, &error, store);
                let status = if helpless { Status::Damaged } else { Status::Busy };
                self.reply(conn, &head, Kind::ReadDone, status);
            }
            Err(error) => self.reply(conn, &head, Kind::ReadDone, status_of(&error)),
        }
    }

    /// Verifies a piece in the background; [`Replication::take_scrubbed`] returns the result.
    pub fn scrub(&mut self, piece: Piece, store: &mut Store, io: &mut dyn Io) {
        let ticket = self.ticket(Purpose::Scrub { piece });
        store.sums(io, ticket, piece.chunk, piece.first_block, piece.blocks, true);
    }

    pub fn take_scrubbed(&mut self) -> Vec<(Piece, Scrubbed)> {
        std::mem::take(&mut self.scrubbed)
    }

    fn scrub_done(&mut self, piece: Piece, result: Result<Done, StoreError>, store: &Store) {
        let scrubbed = match result {
            Ok(Done::Sums { crcs }) => {
                Scrubbed::Intact(Verified { crcs, version: version_of(piece.chunk, store) })
            }
            Err(error) if error.is_damage() => {
                self.met_damage(
                    piece.chunk,
                    piece.first_block..piece.first_block + piece.blocks,
                    &error,
                    store,
                );
                Scrubbed::Damaged
            }
            _ => Scrubbed::Deleted,
        };
        self.scrubbed.push((piece, scrubbed));
    }

    /// The connection to a peer is lost, or the peer was silent for too long.
    pub fn peer_down(&mut self, peer: SocketAddr, why: &str, store: &mut Store, io: &mut dyn Io) {
        // If this failure is not reported, the MDS may continue to count on the lost member.
        for chunk in self.chunks_needing(peer) {
            self.lost_member(chunk, peer, why);
        }
        self.repairs.skip_silent(Some(peer), io.now());
        // Of several failed attempts to connect, only the first matters.
        if self.down.insert(peer) {
            self.doubt_idle_chunks(peer);
        }
        self.after(store, io);
    }

    /// A peer that has not failed gets a new connection, and what was sent on the old one may be lost: its chunks are
    /// reconciled, and their sets stay as they are.
    pub fn peer_reconnects(&mut self, peer: SocketAddr, store: &mut Store, io: &mut dyn Io) {
        self.doubt_idle_chunks(peer);
        for chunk in self.chunks_needing(peer) {
            self.activate(chunk, store, io);
        }
        self.after(store, io);
    }

    /// Requests in progress need every member in the end, including those whose answer is not awaited now (a copy may
    /// be held back).
    fn chunks_needing(&self, peer: SocketAddr) -> Vec<ChunkId> {
        let is_member = |k: &Known| secondaries(&k.grant, self.me).any(|r| r.addr == peer);
        let needs_it =
            |(_, k, p): &(ChunkId, &Known, &Primary)| p.waits_for(peer) || (p.load() > 0 && is_member(k));
        self.busy_primaries().filter(needs_it).map(|(c, ..)| c).collect()
    }

    /// Idle chunks must not assume that the peer has everything that was sent to it. Stale replicas are sent nothing.
    fn doubt_idle_chunks(&mut self, peer: SocketAddr) {
        for known in self.chunks.values_mut() {
            let member = secondaries(&known.grant, self.me).any(|r| r.addr == peer);
            if let Some(primary) = known.primary.as_mut().filter(|_| member) {
                primary.needs_activation();
            }
        }
    }

    pub fn peer_up(&mut self, peer: SocketAddr, store: &mut Store, io: &mut dyn Io) {
        // Messages sent before the connection broke may be lost, even if that caused no new complaint.
        let was_down = self.down.remove(&peer);
        let again: Vec<ChunkId> = self
            .busy_primaries()
            .filter(|(_, k, _)| secondaries(&k.grant, self.me).any(|r| r.addr == peer))
            .filter(|(_, _, p)| was_down && (p.waits_for(peer) || p.load() > 0 && !p.is_active()))
            .map(|(c, ..)| c)
            .collect();
        for chunk in again {
            self.activate(chunk, store, io);
        }
        self.after(store, io);
    }

    /// Peers to which waiting requests need a connection.
    pub fn wanted_peers(&self) -> BTreeSet<SocketAddr> {
        let working = self.busy_primaries().filter(|(_, _, p)| p.load() > 0);
        working.flat_map(|(_, k, _)| secondaries(&k.grant, self.me)).map(|r| r.addr).collect()
    }

    /// Called about every 20 ms. Sends watermarks to secondaries and retries stuck chunks.
    pub fn on_tick(&mut self, now: Timestamp, store: &mut Store, io: &mut dyn Io) {
        self.pace.fill(now);
        self.send_commit_notes();
        self.refuse_unsure(now);
        self.review_stuck(now, store, io);
        self.review_chains(now, store, io);
        self.watch_slow(now);
        self.ask_again_to_give_up(now);
        self.repairs.skip_silent(None, now);
        if self.damaged.next_period(now) {
            self.ask_for_donors();
            self.try_copies_again(store, io);
        }
        self.forget_idle();
        self.after(store, io);
    }

    /// Called after every event: starts whatever it has made possible.
    fn after(&mut self, store: &mut Store, io: &mut dyn Io) {
        self.answer_prepares(store);
        self.begin_forks(store, io);
        while !self.held_back.is_empty() && self.pace.may_copy(false, io.now()) {
            let chunk = self.held_back.pop_first().expect("just seen");
            self.pump(chunk, store, io);
        }
        for chunk in self.preparing.iter().copied().collect::<Vec<_>>() {
            if self.primary(chunk).is_some_and(Primary::is_preparing) {
                self.maybe_reconcile(chunk, store, io);
            } else {
                self.preparing.remove(&chunk);
            }
        }
        self.drive_repairs(store, io);
    }
}

/// The kind of the reply to a client's request.
pub fn done_kind(kind: Kind) -> Kind {
    match kind {
        Kind::Write => Kind::WriteDone,
        Kind::Read => Kind::ReadDone,
        _ => Kind::DiscardDone,
    }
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

/// The other replicas of a set that must get every write: those in sync, and learners.
fn secondaries(grant: &Grant, me: CsId) -> impl Iterator<Item = &wire::Replica> {
    grant.replicas.iter().filter(move |r| r.cs != me && r.role != Role::Stale)
}

type Queue<T> = VecDeque<T>;
