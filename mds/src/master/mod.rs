//! What only the master knows and does: pending proposals, reads, sessions, chunk servers, repair.
//!
//! It exists while this server leads a raft term and is built anew for each term, so nothing volatile outlives it. The
//! master is *ready* once its state holds everything that earlier masters committed; until then requests wait.
//!
//! When the server stops being master, everybody who waits is sent to the next one. Their proposals may still be
//! committed: a client repeats its request under the same id and gets the first answer.

mod cs_requests;
mod delegations;
mod duties;
mod license;
mod outcomes;
pub mod placement;
pub mod reads;
pub mod registry;
mod removal;
pub mod repair;
mod requests;
pub mod sessions;
pub mod sets;

use crate::master::reads::Reads;
use crate::master::registry::{CsRegistry, GRACE_PER_SHARD, Registration};
use crate::master::repair::Repair;
use crate::master::sessions::Sessions;
use crate::master::sets::SetQueue;
use crate::report::space::Filling;
use crate::report::stat::Counting;
use crate::server::Server;
use crate::state::{ChunkView, State};
use roaring::RoaringTreemap;
use shards::sorted::{SortedMap as BTreeMap, SortedSet as BTreeSet};
use shards::{Buf, ConnId, Io, Timestamp};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;
use wire::cs_api::{ChunkReport, ChunkSet, CsCommand, CsReply, CsRequest};
use wire::frame::MAX_META_BYTES;
use wire::license::{LicenseStatus, SignedLicense};
use wire::mds_api::{MdsLoad, MdsReply, MdsRequest, Severity};
use wire::{ChunkId, ClientId, CsId, FileId, Frame, Head, Kind, LeaseId, MdsId, Status};

/// How many requests may wait for a new master to be ready; more are refused.
const MAX_EARLY: usize = 10_000;
/// A client that does not give a directory back is asked again after this time.
const RECALL_AGAIN: Duration = Duration::from_secs(1);

/// Who is answered when a proposal has been applied.
pub enum Waiter {
    Nobody,
    Client {
        conn: ConnId,
        head: Head,
    },
    /// A chunk server gets `Done`, or is registered.
    Cs {
        conn: ConnId,
        head: Head,
        registration: Option<Box<Registration>>,
    },
    /// The batch of [`SetQueue`] that is in flight.
    Sets,
}

/// A decoded request, kept until it can be answered.
#[derive(Clone)]
pub enum Request {
    Mds(MdsRequest),
    Cs(CsRequest),
    /// Answers a chunk server whose message changed no set with the current sets of these chunks.
    Sets(Vec<ChunkId>),
}

/// A read that waits for the quorum to confirm the master.
pub struct Read {
    pub conn: ConnId,
    pub head: Head,
    pub request: Request,
    pub patience: Patience,
}

/// How long a request may wait for chunk servers or other clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Patience {
    /// It has not waited yet.
    Fresh,
    /// It has waited, and is answered at this time at the latest.
    Until(Timestamp),
}

impl Patience {
    /// Whether it must be answered now, even if something is missing.
    pub fn is_over(self, now: Timestamp) -> bool {
        matches!(self, Patience::Until(end) if end <= now)
    }
}

/// A request that waits for chunk servers, or until other clients have given back a file or directory.
pub struct Parked {
    pub until: Timestamp,
    pub conn: ConnId,
    pub head: Head,
    pub request: MdsRequest,
    /// The file or directory that it waits for.
    pub awaits: Option<FileId>,
}

#[derive(Default)]
pub struct Master {
    pub term: u64,
    pub since: Timestamp,
    pub ready: bool,
    pub proposals: BTreeMap<u64, (u64, Waiter)>,
    pub reads: Reads<Read>,
    pub sessions: Sessions,
    pub registry: CsRegistry,
    pub sets: SetQueue,
    pub repair: Repair,
    /// Chunks of which a server has reported data.
    pub reported: RoaringTreemap,
    pub reports_due: crate::report::chunk_state::ReportsDue,
    /// Reports of chunk servers that have not been processed yet.
    pub reports: VecDeque<(ConnId, Head, Vec<ChunkReport>)>,
    /// Servers that hold chunks newer than this state: the state is an old copy (`is_old_copy`).
    pub ahead: BTreeSet<CsId>,
    pub counting: Counting,
    pub license: LicenseStatus,
    /// The last licence seen valid, and when that was.
    pub license_held: (Option<SignedLicense>, Timestamp),
    /// Servers that were dropped since this mastership began.
    pub dropped_at: BTreeMap<CsId, Timestamp>,
    pub parked: Vec<Parked>,
    /// Delegations of directories that are proposed but not applied yet, by log index.
    pub delegating: BTreeMap<u64, (FileId, ClientId)>,
    /// When clients were last asked to give directories back, by lease.
    recalled: BTreeMap<LeaseId, Timestamp>,
    /// When this master first saw each revoked lease.
    pub revoking_since: BTreeMap<LeaseId, Timestamp>,
    /// What waits until this master is ready. Reports of damage wait until it also knows which chunk servers are up.
    pub early: Vec<(ConnId, Head, Request)>,
    pub slow_at: Timestamp,
    /// When to record the journal positions of chunk servers next.
    pub journals_at: Timestamp,
    pub deletes_at: Timestamp,
    pub told_health: Option<String>,
    pub filling: Filling,
    /// Since when servers lag behind; `None` once the event log says so.
    pub lagging: BTreeMap<MdsId, Option<Timestamp>>,
    /// What the other metadata servers use.
    pub loads: BTreeMap<MdsId, MdsLoad>,
    /// Whether the journals of metadata servers fill up, as snapshots that would shorten them can't be written.
    pub stuck: BTreeMap<MdsId, bool>,
    pub replicating: bool,
    /// When entries that would come again and again were last written to the event log, by what they are about.
    logged: BTreeMap<&'static str, Timestamp>,
}

impl Master {
    /// Whether the event log gets another entry about this now.
    pub fn may_log(&mut self, what: &'static str, pause: Duration, now: Timestamp) -> bool {
        let may = self.logged.get(what).is_none_or(|at| now.since(*at) >= pause);
        if may {
            self.logged.insert(what, now);
        }
        may
    }

    /// Whether to recall this lease on a directory now. One recall serves all requests that wait.
    pub fn may_recall(&mut self, lease: LeaseId, now: Timestamp) -> bool {
        let is_late = |at: &Timestamp| now.since(*at) >= RECALL_AGAIN;
        let may = self.recalled.get(&lease).is_none_or(is_late);
        if may {
            self.recalled.retain(|_, at| !is_late(at));
            self.recalled.insert(lease, now);
        }
        may
    }

    /// The address of the shard that owns the chunk, as far as it is known.
    pub fn addr_of(&self, cs: CsId, chunk: ChunkId) -> SocketAddr {
        self.registry.addr_for(cs, chunk).unwrap_or(crate::master::registry::UNKNOWN_ADDR)
    }

    pub fn chunk_set(&self, view: &ChunkView, state: &State) -> ChunkSet {
        ChunkSet {
            chunk: view.chunk,
            epoch: view.epoch,
            grant: view.to_grant(&|cs, chunk| self.addr_of(cs, chunk)),
            in_sync_until: view.in_sync_until.clone(),
            below_minimum_since: state.below_minimum_since(view.chunk),
        }
    }
}

// Becoming and ceasing to be the master.
impl Server {
    /// Reacts to a change of this server's role in raft.
    pub(crate) fn check_role(&mut self, io: &mut dyn Io) {
        let (leads, term) = (self.consensus.is_leader(), self.consensus.term());
        if self.master.as_ref().is_some_and(|m| !leads || m.term != term) {
            self.step_down(io);
        }
        if leads && self.master.is_none() {
            tracing::info!(mds = self.me.0, term, "mds_leads");
            let now = io.now();
            self.master =
                Some(Master { term, since: now, registry: CsRegistry::new(now), ..Master::default() });
        }
        if self.master.as_ref().is_some_and(|m| !m.ready)
            && self.consensus.caught_up()
            && !self.awaits_first_level(io)
        {
            self.become_ready(io);
        }
    }

    fn become_ready(&mut self, io: &mut dyn Io) {
        let now = io.now();
        let clients: Vec<ClientId> = self.state.clients().iter().map(|c| c.client).collect();
        let Some(master) = &mut self.master else { return };
        master.ready = true;
        master.sessions = Sessions::new(clients.into_iter(), now, self.state.believed_timeout());
        master.registry = CsRegistry::new(now);
        let shards = self.state.cs_list().filter(|(_, r)| !r.dropped).map(|(_, r)| u32::from(r.shards));
        master.registry.grace += GRACE_PER_SHARD * shards.sum::<u32>();
        tracing::info!(mds = self.me.0, term = self.consensus.term(), "mds_is_master");
        self.complete_first_quorum(io);
        self.complete_foundation(io);
        let message = format!("MDS#{} at {} became master", self.me, self.config.control.addr);
        self.log_event("JRN", Severity::Info, message, io);
        self.dispatch_early(io);
    }

    pub(crate) fn dispatch_early(&mut self, io: &mut dyn Io) {
        let Some(master) = &mut self.master else { return };
        for (conn, head, request) in std::mem::take(&mut master.early) {
            self.dispatch(conn, head, request, io);
        }
    }

    fn step_down(&mut self, io: &mut dyn Io) {
        let Some(mut master) = self.master.take() else { return };
        tracing::info!(mds = self.me.0, term = master.term, "mds_is_master_no_more");
        for (_, waiter) in std::mem::take(&mut master.proposals).into_values() {
            self.refuse_waiter(waiter, io);
        }
        for group in master.sets.drain() {
            self.not_master(group.conn, group.head, io);
        }
        for read in master.reads.drain() {
            self.not_master(read.conn, read.head, io);
        }
        for parked in master.parked {
            self.not_master(parked.conn, parked.head, io);
        }
        for (conn, head, _) in master.early {
            self.not_master(conn, head, io);
        }
        // Chunk servers look for the new master when their connection ends.
        for conn in self.net.cs_conns() {
            let events = self.net.drop_conn(conn, "not the master any more", io);
            self.on_net(events, io);
        }
    }

    /// Redirects a client or chunk server to the master.
    pub(crate) fn not_master(&mut self, conn: ConnId, head: Head, io: &mut dyn Io) {
        let leader = self.consensus.leader().filter(|id| *id != self.me);
        let master = leader.and_then(|id| self.client_addr_of(id));
        let detail = match (leader, master) {
            (Some(id), Some(addr)) => format!("the master is MDS#{id} at {addr}"),
            _ => "no master is elected: the metadata servers have no quorum, or an election is in progress"
                .to_string(),
        };
        self.fail(conn, head, Status::NotMaster, detail, master, io);
    }

    /// Raft did not take a proposal: another server is the master, or too many proposals are in flight.
    pub(crate) fn refuse_waiter(&mut self, waiter: Waiter, io: &mut dyn Io) {
        let (Waiter::Client { conn, head } | Waiter::Cs { conn, head, .. }) = waiter else { return };
        if self.consensus.is_leader() {
            let detail =
                "the metadata servers are overloaded or are electing a master: try again".to_string();
            self.refuse(conn, head, Status::NotReady, detail, io);
        } else {
            self.not_master(conn, head, io);
        }
    }

    pub(crate) fn refuse(
        &mut self,
        conn: ConnId,
        head: Head,
        status: Status,
        detail: String,
        io: &mut dyn Io,
    ) {
        self.fail(conn, head, status, detail, None, io);
    }

    fn fail(
        &mut self,
        conn: ConnId,
        head: Head,
        status: Status,
        detail: String,
        master: Option<SocketAddr>,
        io: &mut dyn Io,
    ) {
        if head.kind == Kind::CsRequest {
            self.reply_cs(conn, head, &CsReply::Failed { status, detail, master }, io);
        } else {
            self.reply(conn, head, &MdsReply::Failed { status, detail, master }, io);
        }
    }

    pub(crate) fn reply(&mut self, conn: ConnId, head: Head, reply: &MdsReply, io: &mut dyn Io) {
        let status = match reply {
            MdsReply::Failed { status, .. } => *status,
            _ => Status::Ok,
        };
        self.send_reply(conn, head, head.reply(Kind::MdsReply, status), &wire::encode!(reply), io);
    }

    pub(crate) fn reply_cs(&mut self, conn: ConnId, head: Head, reply: &CsReply, io: &mut dyn Io) {
        let status = match reply {
            CsReply::Failed { status, .. } => *status,
            _ => Status::Ok,
        };
        self.send_reply(conn, head, head.reply(Kind::CsReply, status), &wire::encode!(reply), io);
    }

    fn send_reply(&mut self, conn: ConnId, asked: Head, reply: Head, meta: &[u8], io: &mut dyn Io) {
        if meta.len() > MAX_META_BYTES {
            let detail = format!("the answer of {} bytes is too long: request less at a time", meta.len());
            return self.refuse(conn, asked, Status::InvalidArgument, detail, io);
        }
        self.times.ended(conn, &asked, reply.status, io.now());
        self.net.send(conn, &Frame::new(reply, meta, Buf::empty()), io);
    }

    pub(crate) fn command_cs(&mut self, conn: ConnId, command: &CsCommand, io: &mut dyn Io) {
        let head = self.net.unasked(Kind::CsCommand);
        self.net.send(conn, &Frame::new(head, &wire::encode!(command), Buf::empty()), io);
    }

    /// The same for all shards. Made once: its copies for thousands of them share the memory.
    pub(crate) fn command_all(&mut self, command: &CsCommand, io: &mut dyn Io) {
        let Some(master) = &self.master else { return };
        let head = self.net.unasked(Kind::CsCommand);
        let frame = Frame::new(head, &wire::encode!(command), Buf::empty());
        master.registry.conns().for_each(|conn| self.net.send(conn, &frame, io));
    }

    /// A request of an authenticated peer: refused, kept for later, or carried out.
    pub(crate) fn request(&mut self, conn: ConnId, head: Head, request: Request, io: &mut dyn Io) {
        if let (Request::Mds(request), Some(_)) = (&request, &self.master) {
            self.times.begins(conn, &head, request, io.now());
        }
        match &mut self.master {
            None => self.not_master(conn, head, io),
            Some(master) if master.ready => self.dispatch(conn, head, request, io),
            Some(master) if master.early.len() < MAX_EARLY => master.early.push((conn, head, request)),
            Some(_) => {
                let detail = "the new master is not ready yet: try again".to_string();
                self.refuse(conn, head, Status::NotReady, detail, io);
            }
        }
    }

    fn dispatch(&mut self, conn: ConnId, head: Head, request: Request, io: &mut dyn Io) {
        match request {
            Request::Mds(request) => {
                self.requests.of_clients += 1;
                self.on_mds_request(conn, head, request, Patience::Fresh, io);
            }
            Request::Cs(request) => {
                self.requests.of_cs += 1;
                self.on_cs_request(conn, head, request, io);
            }
            Request::Sets(_) => self.read(conn, head, request, Patience::Fresh, io),
        }
    }
}
