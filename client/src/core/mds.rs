//! The session with the metadata service: one connection to the master, found among the known addresses.
//!
//! A connection goes Handshake → Probing → Ready. The probe (OpenSession or KeepAlive) tells whether the other
//! side is the master and the session alive; only then are requests sent.
//!
//! Invariants:
//! - a request keeps its id when it is repeated, so a mutation that was executed but not answered gets its first
//!   answer, while the session lives and has not made hundreds of other requests since;
//! - in the next session, nothing is repeated that would undo what others have done meanwhile: it fails;
//! - a request is answered, refused for good, or ended at its deadline; which server holds the session is
//!   invisible above this file;
//! - the MDS is told what was done already (a file closed, names made), and asked for leases, however long that takes:
//!   only callers that wait for it fail at their deadline;
//! - after a session was lost, its leases are requested again before requests of the new session are sent.

use super::file::lease::ASK_AGAIN;
use super::namespace::delegations::First;
use super::namespace::recent::Known;
use super::{ClientCore, Then};
use crate::config::KEEP_ALIVE;
use crate::error::ClientError;
use shards::sabotage::{Sabotage, on};
use shards::sorted::SortedMap;
use shards::{ConnId, Io, Timestamp};
use std::net::SocketAddr;
use std::time::Duration;
use wire::auth::Certificate;
use wire::dialer::{Callee, Caller, Dialed, Dialer};
use wire::hello::Peer;
use wire::mds_api::{
    ClientCounts, ClientNote, LockRequest, MdsReply, MdsRequest, NO_XATTRS, NameChange, ReleasedLease,
    mds_to_try,
};
use wire::rights::Subtree;
use wire::{ClientId, ClusterId, ClusterStamp, FileId, Frame, Head, Kind, Status, encode};

/// Pause after all servers were tried in vain.
const ROUND_PAUSE: Duration = Duration::from_millis(100);
/// How long making a connection may take before the next server is tried.
const CONNECT_WITHIN: Duration = Duration::from_millis(1500);
/// Counts of what the client has done are reported no more often: rates over a shorter time say little.
const COUNTS_PAUSE: Duration = Duration::from_secs(1);
/// A session is trusted for its timeout less this part of it: two clocks may differ by 3 %.
const DRIFT_PART: u32 = 32;
/// If the wall clock gains more than this between two ticks, the host has slept, or the clock was set.
const SLEPT_MS: u64 = 1000;

#[derive(Default)]
pub(super) struct Mds {
    addrs: Vec<SocketAddr>,
    /// Why each server could not be used when last tried.
    failures: SortedMap<SocketAddr, Failure>,
    next: usize,
    /// The server that was left because of its silence, and when.
    silent: Option<(SocketAddr, Timestamp)>,
    /// Where the last asked server said the master is.
    hint: Option<SocketAddr>,
    /// Servers tried since one could be used.
    tried_in_vain: usize,
    link: Option<Link>,
    /// The protocol version of `link`, and the stamp that its server has shown.
    version: u16,
    offered: ClusterStamp,
    /// The identity of the cluster that has given this client a session. Servers of any other are refused.
    cluster_id: Option<ClusterId>,
    client: Option<ClientId>,
    had_session: bool,
    /// Since when there has been no session after the last one, or when callers that wait for one were last told so.
    lost_at: Option<Timestamp>,
    nonce: u64,
    generation: u64,
    last_request: u64,
    probe: u64,
    pending: SortedMap<u64, Pending>,
    waiting_ready: Vec<(Timestamp, Then<ClientId>)>,
    last_alive: Timestamp,
    /// The session's leases end when the service has not heard from it for this long.
    lease_timeout: Duration,
    /// When the newest probe that was answered was sent.
    confirmed: Timestamp,
    /// The host may have slept since `confirmed`.
    has_slept: bool,
    /// How far the wall clock was ahead of the monotonic one at the last tick.
    wall_ahead_ms: Option<u64>,
    /// When to retry storing this node's renewed certificate.
    renew_at: Timestamp,
    /// When this client last reported what it has done, and the longest time that a read or write has taken since.
    counts_sent_at: Timestamp,
    pub longest_us: u64,
    /// The directory that this client shows as the root. Only the messages themselves have its real id.
    pub subtree: Option<Subtree>,
}

struct Failure {
    why: String,
    /// Trying again is useless: wrong key, wrong cluster, no common version.
    fatal: Option<Status>,
}

/// The connection to a metadata server.
struct Link {
    dialer: Dialer,
    addr: SocketAddr,
    phase: Phase,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Both sides prove who they are.
    Handshake { since: Timestamp },
    /// It is not known yet whether this is the master and the session alive.
    Probing,
    /// Requests are sent.
    Ready,
}

pub(super) struct Pending {
    pub request: MdsRequest,
    pub began: Timestamp,
    pub sent: Option<Timestamp>,
    /// It was sent over a connection that has ended: it may have been executed.
    may_be_done: bool,
    /// The refusal of this request cast doubt on the session, which was then found alive: the refusal is final.
    doubted: bool,
    /// Its caller has given up. Only the leases in the answer still matter.
    is_abandoned: bool,
    /// The ledger has it ([`super::adoption`]).
    is_kept: bool,
    then: Then<MdsReply>,
}

impl Pending {
    fn new(request: MdsRequest, began: Timestamp, then: Then<MdsReply>) -> Pending {
        let (may_be_done, doubted, is_abandoned, is_kept) = (false, false, false, false);
        Pending { request, began, sent: None, may_be_done, doubted, is_abandoned, is_kept, then }
    }
}

impl Mds {
    /// Whether the leases of the session are certainly valid. After a pause of this process (or of the network) they
    /// may end before it hears of that. The clocks of client and master may run at different speeds.
    pub fn session_is_sure(&self, now: Timestamp) -> bool {
        now < self.valid_until()
    }

    /// The time from which the session is not sure any more.
    pub fn valid_until(&self) -> Timestamp {
        match self.client.is_some() && !self.has_slept {
            _ if on(Sabotage::TrustOldLeases) => Timestamp(u64::MAX),
            true => self.confirmed.after(self.lease_timeout - self.lease_timeout / DRIFT_PART),
            false => Timestamp(0),
        }
    }

    /// How long a session lives without being heard from.
    pub fn lease_timeout(&self) -> Duration {
        self.lease_timeout
    }

    pub fn set_lease_timeout(&mut self, timeout: Duration) {
        self.lease_timeout = timeout;
    }

    fn keep_alive_every(&self) -> Duration {
        KEEP_ALIVE.min(self.lease_timeout / 4)
    }

    pub fn new(addrs: &[SocketAddr]) -> Self {
        Mds { addrs: addrs.to_vec(), ..Mds::default() }
    }

    /// Goes on in the session of a predecessor, whose ids and generations were all below these. The first address is
    /// that of its master.
    pub fn resume(&mut self, client: ClientId, stamp: ClusterStamp, first_request: u64, generation: u64) {
        (self.client, self.cluster_id, self.had_session) = (Some(client), stamp.id, true);
        (self.last_request, self.generation, self.hint) =
            (first_request, generation, self.addrs.first().copied());
    }

    /// Queues a request of the predecessor under its own id, before the first connection.
    pub fn repeat(&mut self, id: u64, request: MdsRequest, now: Timestamp, then: Then<MdsReply>) {
        self.pending
            .insert(id, Pending { may_be_done: true, is_kept: true, ..Pending::new(request, now, then) });
    }

    /// The known servers, the master first.
    pub fn servers(&self) -> Vec<SocketAddr> {
        mds_to_try(self.master().as_slice(), &self.addrs)
    }

    pub fn conn(&self) -> Option<ConnId> {
        self.link.as_ref().map(|link| link.dialer.conn())
    }

    fn addr(&self) -> Option<SocketAddr> {
        self.link.as_ref().map(|link| link.addr)
    }

    fn phase(&self) -> Option<Phase> {
        self.link.as_ref().map(|link| link.phase)
    }

    /// The connection, if requests may be sent on it.
    fn ready_conn(&self) -> Option<ConnId> {
        self.conn().filter(|_| self.phase() == Some(Phase::Ready))
    }

    /// Moves the link to the phase `to` if it is in `from`. Returns its address then.
    fn change_phase(&mut self, from: Phase, to: Phase) -> Option<SocketAddr> {
        let link = self.link.as_mut().filter(|link| link.phase == from)?;
        link.phase = to;
        Some(link.addr)
    }

    pub fn client(&self) -> Option<ClientId> {
        self.client
    }

    /// Each known server and why it could not be used, for messages.
    pub fn tried(&self) -> String {
        let one = |addr: &SocketAddr| match self.failures.get(addr) {
            Some(f) => format!("{addr}: {}", f.why),
            None => format!("{addr}: no answer"),
        };
        self.addrs.iter().map(one).collect::<Vec<_>>().join("; ")
    }

    /// Why trying again is useless: most servers refuse this node, or none can talk to it.
    fn refused_for_good(&self) -> Option<Status> {
        let refusals = self.addrs.iter().filter_map(|addr| self.failures.get(addr)?.fatal);
        let (shut_out, others): (Vec<Status>, Vec<Status>) =
            refusals.partition(|status| matches!(status, Status::WrongPassword | Status::TakenOut));
        let all = self.addrs.len();
        let is_hopeless = 2 * shut_out.len() > all || shut_out.len() + others.len() == all;
        shut_out.first().or(others.first()).copied().filter(|_| is_hopeless)
    }

    /// The next server in turn, except one that has just fallen silent: a vain attempt to connect takes longer than the
    /// others need to elect a master.
    fn next_addr(&mut self, now: Timestamp) -> SocketAddr {
        let silent = self.silent.filter(|(_, at)| now.since(*at) < CONNECT_WITHIN).map(|(addr, _)| addr);
        let all = self.addrs.len();
        let next = (1..=all).map(|n| (self.next + n) % all).find(|n| Some(self.addrs[*n]) != silent);
        self.next = next.unwrap_or(0);
        self.addrs[self.next]
    }

    /// For how long the server has owed an answer and sent nothing.
    fn silence(&self, now: Timestamp) -> Duration {
        let probe = (self.probe != 0).then_some(self.last_alive);
        let oldest = self.pending.values().filter_map(|p| p.sent).chain(probe).min();
        let silence = |(sent, link): (Timestamp, &Link)| now.since(sent).min(link.dialer.silent_for(now));
        oldest.zip(self.link.as_ref()).map_or(Duration::ZERO, silence)
    }

    /// This process was paused: the server was not silent meanwhile, and no caller has waited.
    pub fn paused(&mut self, pause: Duration, now: Timestamp) {
        for time in self.pending.values_mut().map(|pending| &mut pending.began).chain(&mut self.lost_at) {
            *time = time.after(pause).min(now);
        }
        if let Some(link) = &mut self.link {
            link.dialer.paused(pause, now);
        }
    }

    /// The request that has waited longest.
    pub fn oldest(&self) -> Option<&Pending> {
        self.pending.values().min_by_key(|pending| pending.began)
    }

    /// The master, if requests can be sent to it.
    pub fn master(&self) -> Option<SocketAddr> {
        self.addr().filter(|_| self.phase() == Some(Phase::Ready))
    }

    fn next_request(&mut self) -> u64 {
        self.last_request += 1;
        self.last_request
    }

    /// The numbers of the requests for which this holds, the oldest first.
    fn requests(&self, holds: impl Fn(&Pending) -> bool) -> Vec<u64> {
        self.pending.iter().filter(|(_, p)| holds(p)).map(|(id, _)| *id).collect()
    }
}

impl ClientCore {
    pub(super) fn mds_start(&mut self, io: &mut dyn Io) {
        self.mds.nonce = io.random();
        self.mds.next =
            if self.mds.addrs.is_empty() { 0 } else { io.random() as usize % self.mds.addrs.len() };
        self.mds_connect(io);
    }

    /// Completes when there is a session.
    pub(super) fn when_ready(&mut self, io: &mut dyn Io, then: Then<ClientId>) {
        match (self.mds.phase(), self.mds.client) {
            (Some(Phase::Ready), Some(client)) => then(self, io, Ok(client)),
            _ => {
                let deadline = io.now().after(self.config.start_timeout);
                self.mds.waiting_ready.push((deadline, then));
            }
        }
    }

    /// Answers a request from what is known here, if possible. Otherwise enters the names it depends on, sends it when
    /// there is a session, and repeats it until it is answered or its time is over.
    pub(super) fn mds_call(&mut self, io: &mut dyn Io, request: MdsRequest, then: Then<MdsReply>) {
        if let Some((id, answer)) = self.first_answer(&request) {
            then(self, io, answer);
            return self.request_ended(id);
        }
        if let Some(answer) = self.answer_here(&request) {
            return then(self, io, answer);
        }
        match self.first_enter(&request) {
            Some(First::Enter(directory)) => {
                // A name was removed here: that it is gone is known before the MDS is told.
                if let Some(Known::Answer(answer)) = self.known(&request, io.now()) {
                    return then(self, io, answer);
                }
                let entered: Then<()> = Box::new(move |core, io, entered| match entered {
                    Err(why) if ends_with(&request, &why) => then(core, io, Err(why)),
                    _ => core.mds_call_entered(io, request, then),
                });
                self.when_entered(io, directory, entered);
            }
            Some(first @ (First::GiveBack(directory) | First::GiveBackAll(directory))) => {
                if matches!(first, First::GiveBackAll(_)) {
                    self.give_way(io, &request);
                }
                let given_back: Then<()> = Box::new(move |core, io, entered| match entered {
                    Err(why) if ends_with(&request, &why) => then(core, io, Err(why)),
                    _ => core.mds_call(io, request, then),
                });
                self.recall(io, directory, given_back);
            }
            None => self.mds_call_entered(io, request, then),
        }
    }

    /// What recent answers say. After a long silence no directory is certainly delegated to this client.
    fn known(&self, request: &MdsRequest, now: Timestamp) -> Option<Known> {
        let known = self.recent.answer(request, now).filter(|_| self.mds.session_is_sure(now))?;
        Some(match request {
            // Another host may have created the name a moment ago, and an `open` must find it.
            MdsRequest::Lookup { parent, .. }
                if self.recent.delegated(*parent).is_none() && !on(Sabotage::TrustAbsentNames) =>
            {
                Known::IfUnchanged(*parent)
            }
            _ => known,
        })
    }

    fn mds_call_entered(&mut self, io: &mut dyn Io, request: MdsRequest, then: Then<MdsReply>) {
        match self.known(&request, io.now()) {
            Some(Known::Answer(answer)) => then(self, io, answer),
            Some(Known::IfUnchanged(directory)) => self.mds_ask(
                io,
                MdsRequest::GetAttr { file: directory },
                Box::new(move |core, io, _| match core.recent.answer(&request, io.now()) {
                    Some(Known::Answer(answer)) => then(core, io, answer),
                    _ => core.mds_ask(io, request, then),
                }),
            ),
            None => self.mds_ask(io, request, then),
        }
    }

    pub(super) fn mds_ask(&mut self, io: &mut dyn Io, request: MdsRequest, then: Then<MdsReply>) {
        let id = self.mds.next_request();
        self.stats.mds_requests += 1;
        self.mds.pending.insert(id, Pending::new(request, io.now(), then));
        self.mds_send(io, id);
    }

    /// Sends a request once, if there is a connection, and ignores the answer.
    pub(super) fn mds_tell(&mut self, io: &mut dyn Io, request: &MdsRequest) {
        if let Some(conn) = self.mds.ready_conn() {
            let head = Head::new(Kind::MdsRequest, self.mds.next_request());
            io.send(conn, Frame::new(head, &encode!(request), shards::Buf::empty()).into_raw());
        }
    }

    fn mds_send(&mut self, io: &mut dyn Io, id: u64) {
        let (Some(conn), Some(client)) = (self.mds.ready_conn(), self.mds.client) else { return };
        let Some(pending) = self.mds.pending.get_mut(&id) else { return };
        if self.level.protocol() < pending.request.protocol()
            && let Some(refusal) = pending.request.refusal_by(self.mds.version)
        {
            return self.mds_reply(io, id, refusal);
        }
        set_client(&mut pending.request, client);
        pending.sent = Some(io.now());
        if !pending.is_kept && !pending.is_abandoned {
            pending.is_kept = self.adoption.keep_request(id, &pending.request);
        }
        let meta = match self.mds.subtree {
            None => encode!(&pending.request),
            Some(subtree) => {
                let mut request = pending.request.clone();
                subtree.translate_request(&mut request);
                encode!(&request)
            }
        };
        io.send(conn, Frame::new(Head::new(Kind::MdsRequest, id), &meta, shards::Buf::empty()).into_raw());
    }

    /// Shows this directory as the root. Call it before the first request ([`crate::Cluster::connect_with`]).
    pub fn with_root(mut self, directory: wire::FileId) -> ClientCore {
        self.mds.subtree = Subtree::at(directory);
        self
    }

    fn mds_connect(&mut self, io: &mut dyn Io) {
        if self.mds.conn().is_some() || self.stop_said || self.mds.addrs.is_empty() {
            return;
        }
        let addr = self.mds.hint.take().unwrap_or_else(|| self.mds.next_addr(io.now()));
        self.mds.generation += 1;
        let me = match self.mds.client {
            Some(client) => Peer::Client { client, generation: self.mds.generation },
            None => Peer::Tool,
        };
        let (credentials, cluster) = (&self.config.credentials, &self.config.cluster);
        let dialer = Dialer::dial(
            io,
            addr,
            Caller { credentials, cluster, stamp: self.stamp(), peer: me },
            Callee::Mds,
        );
        self.stats.mds_connects += 1;
        self.mds.link = Some(Link { dialer, addr, phase: Phase::Handshake { since: io.now() } });
    }

    /// The connection is useless: goes on to the server named as master, or to the next, or pauses.
    fn mds_next(&mut self, io: &mut dyn Io, why: String, fatal: Option<Status>, hint: Option<SocketAddr>) {
        if let Some(addr) = self.mds.addr() {
            // All servers are tried ten times a second, perhaps for days.
            if self.mds.failures.get(&addr).is_none_or(|last| last.why != why) {
                tracing::info!(%addr, why, "mds_unusable");
            }
            self.mds.failures.insert(addr, Failure { why, fatal });
            if hint.is_none_or(|h| h == addr) {
                self.mds.hint = None;
            } else {
                self.mds.hint = hint;
            }
        }
        if let Some(hint) = self.mds.hint
            && !self.mds.addrs.contains(&hint)
        {
            self.mds.addrs.push(hint);
        }
        if let Some(conn) = self.mds.conn() {
            io.close(conn);
        }
        self.mds.link = None;
        for pending in self.mds.pending.values_mut() {
            pending.may_be_done |= pending.sent.take().is_some();
        }
        self.mds_give_up_if_hopeless(io);
        self.mds.tried_in_vain += 1;
        if self.mds.tried_in_vain.is_multiple_of(self.mds.addrs.len().max(1)) {
            self.after(io, ROUND_PAUSE, Box::new(|core, io| core.mds_connect(io)));
        } else {
            self.mds_connect(io);
        }
    }

    fn mds_give_up_if_hopeless(&mut self, io: &mut dyn Io) {
        let refused = self.mds.refused_for_good().filter(|_| !self.mds.had_session);
        let Some(status) = refused else { return };
        let why = ClientError::refused(status, self.mds.tried());
        for (_, then) in std::mem::take(&mut self.mds.waiting_ready) {
            then(self, io, Err(why.clone()));
        }
    }

    pub(super) fn mds_lost(&mut self, io: &mut dyn Io, why: String) {
        self.mds_next(io, why, None, None);
    }

    pub(super) fn mds_frame(&mut self, io: &mut dyn Io, frame: Frame) {
        let Some(link) = &mut self.mds.link else { return };
        let frame = match link.dialer.on_frame(io, frame, &self.rules) {
            Dialed::Frame(frame) => frame,
            Dialed::Nothing | Dialed::Proved => return,
            Dialed::Open(_) => {
                let agreed = link.dialer.agreed().expect("the handshake has finished");
                (self.mds.version, self.mds.offered, link.phase) =
                    (agreed.version, agreed.stamp, Phase::Probing);
                return self.mds_probe(io);
            }
            Dialed::Failed(failed) if link.dialer.is_open() => return self.mds_lost(io, failed.reason),
            Dialed::Failed(failed) => {
                self.encrypts |= failed.status == Status::NotEncrypted;
                if failed.status == Status::WrongPassword && self.config.credentials.reload() {
                    self.certificate_renewed(io);
                    return self.mds_lost(io, failed.reason);
                }
                let fatal = matches!(
                    failed.status,
                    Status::WrongPassword | Status::TakenOut | Status::WrongCluster | Status::Version
                );
                return self.mds_next(io, failed.reason, fatal.then_some(failed.status), None);
            }
        };
        match frame.head.kind {
            Kind::MdsReply => match wire::decode!(MdsReply, &frame.meta) {
                Ok(reply) if frame.head.request == self.mds.probe => self.mds_probed(io, reply),
                Ok(mut reply) => {
                    self.mds.subtree.inspect(|subtree| subtree.translate_reply(&mut reply));
                    self.mds_reply(io, frame.head.request, reply);
                }
                Err(why) => self.mds_next(io, format!("sent a malformed reply: {why}"), None, None),
            },
            Kind::ClientNote => match wire::decode!(ClientNote, &frame.meta) {
                Ok(ClientNote::Revoked { leases }) => self.leases_revoked(io, &leases),
                Ok(ClientNote::Settle { file }) => self.settle(io, file),
                Ok(ClientNote::GoOn { file }) => self.go_on(io, file),
                Ok(ClientNote::Recall { directory, lease }) => {
                    self.recalled(
                        io,
                        self.mds.subtree.map_or(directory, |subtree| subtree.shown(directory)),
                        lease,
                    );
                }
                Ok(ClientNote::LookAgain { file }) => self.may_be_rolled_back(io, file),
                Ok(ClientNote::Wanted { file }) => self.make_way(io, file),
                Ok(ClientNote::RecallLocks { file }) => self.locks_recalled(io, file),
                Ok(ClientNote::Limits(told)) => self.limits_told(io, told),
                Ok(ClientNote::Evacuated { cs }) => self.forget_maps_naming(cs),
                Ok(ClientNote::LeaseTimeout { timeout_ms }) => {
                    self.mds.set_lease_timeout(Duration::from_millis(timeout_ms.into()));
                    self.keep_session();
                }
                // Perhaps of a later version: another server would send the same.
                Err(why) => tracing::warn!(why, "note_not_understood"),
            },
            Kind::ClusterStamp => match wire::decode!(ClusterStamp, &frame.meta) {
                Ok(stamp) => {
                    self.mds.offered = stamp;
                    self.follow_stamp(io);
                    self.update_lanes(io);
                    self.keep_session();
                }
                Err(why) => self.mds_next(io, format!("sent a malformed stamp: {why}"), None, None),
            },
            other => self.mds_next(io, format!("sent an unexpected {other:?}"), None, None),
        }
    }

    /// Asks whether this server is the master and the session alive; opens a session when there is none.
    fn mds_probe(&mut self, io: &mut dyn Io) {
        let Some(conn) = self.mds.conn() else { return };
        self.mds.probe = self.mds.next_request();
        let request = match self.mds.client {
            Some(client) => {
                let generation = self.config.credentials.generation();
                MdsRequest::KeepAlive { client, generation, counts: self.counts(io.now()) }
            }
            None => MdsRequest::OpenSession {
                host: self.config.host.clone(),
                mount_point: self.config.mount_point.clone(),
                nonce: self.mds.nonce,
            },
        };
        self.mds.last_alive = io.now();
        let head = Head::new(Kind::MdsRequest, self.mds.probe);
        io.send(conn, Frame::new(head, &encode!(&request), shards::Buf::empty()).encode());
    }

    /// What this client has done, if it is time to report that.
    fn counts(&mut self, now: Timestamp) -> Option<Box<ClientCounts>> {
        if now.since(self.mds.counts_sent_at) < COUNTS_PAUSE {
            return None;
        }
        self.mds.counts_sent_at = now;
        let s = &self.stats;
        Some(Box::new(ClientCounts {
            reads: s.reads,
            writes: s.writes,
            read_bytes: s.read_bytes,
            write_bytes: s.write_bytes,
            fsyncs: s.fsyncs,
            ended: s.read_times.count() + s.write_times.count(),
            took_us: s.read_times.sum_us().saturating_add(s.write_times.sum_us()),
            longest_us: std::mem::take(&mut self.mds.longest_us),
        }))
    }

    fn mds_probed(&mut self, io: &mut dyn Io, reply: MdsReply) {
        self.mds.probe = 0;
        match reply {
            MdsReply::Session { client, lease_timeout_ms, taken_out } => {
                self.mds.lease_timeout = Duration::from_millis(lease_timeout_ms.into());
                tracing::info!(%client, "session_open");
                (self.mds.client, self.mds.lost_at) = (Some(client), None);
                self.rules.taken_out.extend(taken_out);
                let renewed = self.mds.had_session;
                self.mds.had_session = true;
                self.mds_ready(io);
                if renewed {
                    self.leases_recover(io);
                    self.mds_end_late(io);
                }
                self.mds_send_unsent(io);
            }
            MdsReply::Alive { revoked, mds, certificate, silence_timeout_ms, taken_out } => {
                self.rules.taken_out.extend(taken_out);
                if let Some(certificate) = certificate {
                    self.renew(io, &certificate);
                }
                self.config.silence = Duration::from_millis(silence_timeout_ms.into());
                self.mds.addrs = mds_to_try(&mds, &self.config.mds);
                self.mds_ready(io);
                self.leases_revoked(io, &revoked);
                self.mds_send_unsent(io);
            }
            MdsReply::Failed { status: Status::StaleHandle, detail, .. } if self.mds.client.is_some() => {
                tracing::warn!(client = ?self.mds.client, detail, "session_lost");
                (self.mds.client, self.mds.lost_at) = (None, Some(io.now()));
                self.mds.nonce = io.random();
                self.leases_lost_with_session();
                self.mds.change_phase(Phase::Ready, Phase::Probing);
                self.mds_probe(io);
            }
            MdsReply::Failed { status, detail, master } => {
                let why = if detail.is_empty() { status.text().to_string() } else { detail };
                self.mds_next(io, why, Some(status).filter(|status| *status == Status::Denied), master);
            }
            other => self.mds_next(io, format!("answered a session request with {other:?}"), None, None),
        }
        self.keep_session();
    }

    /// Stores this node's certificate by newer keys.
    fn renew(&mut self, io: &mut dyn Io, certificate: &Certificate) {
        match self.config.credentials.try_renew(certificate, io.now(), &mut self.mds.renew_at) {
            Ok(true) => self.certificate_renewed(io),
            Ok(false) => {}
            Err(why) => tracing::error!(why, "certificate_not_renewed"),
        }
    }

    fn certificate_renewed(&mut self, io: &mut dyn Io) {
        tracing::info!(generation = self.config.credentials.generation(), "certificate_renewed");
        self.update_lanes(io);
    }

    /// What this client knows of its cluster, for handshakes.
    pub(super) fn stamp(&self) -> ClusterStamp {
        ClusterStamp { level: self.level, id: self.mds.cluster_id }
    }

    /// Takes level and identity from the master that holds the session. Any other server may be left over from an
    /// earlier cluster of the same name.
    fn follow_stamp(&mut self, io: &mut dyn Io) {
        if let Some(stamp) = self.stamp().merge(self.mds.offered).filter(|_| self.mds.master().is_some()) {
            (self.level, self.mds.cluster_id) = (stamp.level, stamp.id);
            if let Some(conn) = self.mds.conn().filter(|_| stamp.awaits_confirmation()) {
                io.send(conn, stamp.frame().into_raw());
            }
        }
    }

    fn mds_ready(&mut self, io: &mut dyn Io) {
        if let Some(addr) = self.mds.change_phase(Phase::Probing, Phase::Ready) {
            tracing::info!(%addr, "mds_ready");
        }
        self.follow_stamp(io);
        self.mds.tried_in_vain = 0;
        self.mds.failures.clear();
        (self.mds.confirmed, self.mds.has_slept) = (self.mds.last_alive, false);
        self.update_lanes(io);
        for part in std::mem::take(&mut self.unsure_parts) {
            self.part_run(io, part);
        }
        if let Some(client) = self.mds.client {
            for (_, then) in std::mem::take(&mut self.mds.waiting_ready) {
                then(self, io, Ok(client));
            }
        }
    }

    /// Ends what was begun in the last session and must not be done in this one.
    fn mds_end_late(&mut self, io: &mut dyn Io) {
        // These were reported to have failed, or to be lost.
        self.mds.pending.retain(|_, p| !p.is_abandoned && !matches!(p.request, MdsRequest::Enter { .. }));
        let unknown = || ClientError::Io {
            detail: "the session ended before the answer came: this may have been done".into(),
        };
        for id in self.mds.requests(|p| p.may_be_done && may_undo(&p.request)) {
            self.mds_finish(io, id, Err(unknown()));
        }
        // A name that is made again may be in its own way: the caller must not take it for that of another program.
        for id in self.mds.requests(|p| p.may_be_done && matches!(p.request, MdsRequest::Create { .. })) {
            let Some(pending) = self.mds.pending.remove(&id) else { continue };
            let doubt =
                move |why: ClientError| if why.status() == Some(Status::Exists) { unknown() } else { why };
            let then: Then<MdsReply> =
                Box::new(move |core, io, reply| (pending.then)(core, io, reply.map_err(doubt)));
            self.mds.pending.insert(id, Pending { then, ..pending });
        }
    }

    fn mds_send_unsent(&mut self, io: &mut dyn Io) {
        for id in self.mds.requests(|p| p.sent.is_none()) {
            self.mds_send(io, id);
        }
    }

    fn mds_reply(&mut self, io: &mut dyn Io, id: u64, reply: MdsReply) {
        if !self.mds.pending.contains_key(&id) {
            return; // The answer to a request that was given up.
        }
        match reply {
            MdsReply::Failed {
                status: Status::NotMaster | Status::NotReady | Status::ShuttingDown,
                detail,
                master,
            } => {
                self.mds_next(
                    io,
                    if detail.is_empty() { "not the master".into() } else { detail },
                    None,
                    master,
                );
            }
            MdsReply::Failed { status: Status::StaleHandle, detail, .. } => {
                let pending = self.mds.pending.get_mut(&id).expect("looked up above");
                if pending.doubted || !names_client(&pending.request) {
                    return self.mds_finish(io, id, Err(ClientError::refused(Status::StaleHandle, detail)));
                }
                // The session may be gone: ask, then repeat the request.
                pending.doubted = true;
                pending.sent = None;
                if self.mds.change_phase(Phase::Ready, Phase::Probing).is_some() {
                    self.mds_probe(io);
                }
            }
            MdsReply::Failed { status, detail, .. } => {
                self.mds_finish(io, id, Err(ClientError::refused(status, detail)));
            }
            reply => self.mds_finish(io, id, Ok(reply)),
        }
    }

    fn mds_finish(&mut self, io: &mut dyn Io, id: u64, mut result: crate::Result<MdsReply>) {
        if let Some(pending) = self.mds.pending.remove(&id) {
            let now = io.now();
            self.recent.learn(&pending.request, &result, pending.sent.unwrap_or(now), now);
            // Programs would take it for a part of the mode, and could set it.
            if let Ok(MdsReply::Entries { entries, .. }) = &mut result {
                entries.iter_mut().for_each(|entry| entry.attr.mode &= !NO_XATTRS);
            }
            self.ahead.forget(&pending.request, &result, now);
            self.note_metadata(id, &pending, io);
            (pending.then)(self, io, result);
            if pending.is_kept {
                self.request_ended(id);
            }
        }
    }

    /// The monotonic clock stands still while the host sleeps, but the session may end.
    fn mds_notice_sleep(&mut self, io: &mut dyn Io) {
        let ahead_ms = io.wall_ms().saturating_sub(io.now().0 / 1_000_000);
        let before = self.mds.wall_ahead_ms.replace(ahead_ms);
        if before.is_some_and(|before| ahead_ms > before + SLEPT_MS) {
            self.mds.has_slept = true;
            if matches!(self.mds.phase(), Some(Phase::Probing | Phase::Ready)) {
                self.mds_probe(io); // An answer to an older probe may be from before.
            }
        }
    }

    pub(super) fn mds_tick(&mut self, io: &mut dyn Io) {
        self.mds_notice_sleep(io);
        let now = io.now();
        match self.mds.phase().zip(self.mds.addr()) {
            Some((Phase::Handshake { since }, _)) if now.since(since) > CONNECT_WITHIN => {
                self.mds_next(io, format!("no answer within {} ms", CONNECT_WITHIN.as_millis()), None, None);
            }
            Some((Phase::Probing | Phase::Ready, addr)) => {
                let (silence, limit) = (self.mds.silence(now), self.config.silence);
                if silence > limit {
                    self.mds.silent = Some((addr, now));
                    self.mds_next(io, format!("silent for {} ms", silence.as_millis()), None, None);
                } else if self.mds.probe == 0 && now.since(self.mds.last_alive) >= self.mds.keep_alive_every()
                {
                    self.mds_probe(io);
                } else if let Some(link) = self.mds.link.as_mut().filter(|_| silence >= limit / 3) {
                    // It may be busy, or delay a request on purpose: then it answers this at once.
                    link.dialer.ping_if_silent(io, limit / 6);
                }
            }
            _ => {}
        }
        self.mds_expire(io, now);
    }

    fn mds_expire(&mut self, io: &mut dyn Io, now: Timestamp) {
        let why = ClientError::MdsUnreachable { detail: self.mds.tried() };
        let waiting = std::mem::take(&mut self.mds.waiting_ready);
        let (late, early) = waiting.into_iter().partition(|(deadline, _)| *deadline <= now);
        self.mds.waiting_ready = early;
        let late: Vec<(Timestamp, Then<ClientId>)> = late;
        for (_, then) in late {
            then(self, io, Err(why.clone()));
        }
        let expired = self.mds.requests(|p| p.began.after(self.config.io_timeout) <= now);
        let mut in_vain = Vec::new();
        // Between two sessions some callers wait that have no request which could time out.
        if self.mds.lost_at.is_some_and(|at| at.after(self.config.io_timeout) <= now) {
            self.mds.lost_at = Some(now);
            in_vain.extend(self.files.keys().chain(self.delegations.directories()).copied());
        }
        for id in expired {
            tracing::warn!(request = id, tried = self.mds.tried(), "mds_request_timed_out");
            let Some(pending) = self.mds.pending.get_mut(&id) else { continue };
            match must_arrive(&pending.request) {
                Some(files) => {
                    pending.began = now;
                    in_vain.extend(files);
                    self.mds_send(io, id);
                }
                None if grants_leases(&pending.request)
                    && (pending.may_be_done || pending.sent.is_some()) =>
                {
                    (pending.began, pending.is_abandoned) = (now, true);
                    let then = std::mem::replace(&mut pending.then, Box::new(Self::give_back_late));
                    self.mds_send(io, id);
                    then(self, io, Err(why.clone()));
                    self.request_ended(id);
                }
                None => self.mds_finish(io, id, Err(why.clone())),
            }
        }
        for file in in_vain {
            self.waited_in_vain(io, file, &why);
        }
    }

    /// An answer has come after its caller had given up. Its leases would keep other hosts away as long as the session
    /// lives.
    fn give_back_late(&mut self, io: &mut dyn Io, reply: crate::Result<MdsReply>) {
        let creates = |p: &Pending| matches!(p.request, MdsRequest::Create { open: true, .. });
        match reply {
            // The program may have tried again, which brings the same lease.
            Ok(MdsReply::Created { .. }) if self.mds.pending.values().any(creates) => {
                self.after(io, ASK_AGAIN, Box::new(|core, io| core.give_back_late(io, reply)));
            }
            // If a program has opened the file since, it gets the same lease.
            Ok(MdsReply::Created { attr, lease: Some(lease), .. })
                if !self.files.contains_key(&attr.file) =>
            {
                self.end_leases(io, vec![ReleasedLease::unchanged(attr.file, lease)]);
            }
            Ok(MdsReply::Delegated(delegated)) => {
                let spare = delegated.spare().map(|(file, lease)| ReleasedLease::unchanged(file, lease));
                self.end_leases(io, spare.collect());
                self.recalled(io, delegated.directory.file, delegated.lease);
            }
            _ => {}
        }
    }

    /// Ends the session of a stopping client, so that its leases are free at once.
    pub(super) fn mds_bye(&mut self, io: &mut dyn Io) {
        if let (Some(conn), Some(client)) = (self.mds.ready_conn(), self.mds.client) {
            let id = self.mds.last_request + 1;
            let frame = Frame::new(
                Head::new(Kind::MdsRequest, id),
                &encode!(&MdsRequest::CloseSession { client }),
                shards::Buf::empty(),
            );
            io.send(conn, frame.encode());
        }
    }
}

/// For a request that reports what was already done, or asks for a lease, which an open file needs: the files and the
/// directory that it is about.
fn must_arrive(request: &MdsRequest) -> Option<Vec<FileId>> {
    let made = |change: &NameChange| match change {
        NameChange::Add(new) => Some(new.lease.file),
        NameChange::Remove { .. } => None,
    };
    match request {
        MdsRequest::Open { file, .. } => Some(vec![*file]),
        MdsRequest::Locks(request) => match **request {
            LockRequest::Set { file, .. } | LockRequest::Drop { file, .. } => Some(vec![file]),
            LockRequest::Test { .. } => None,
        },
        MdsRequest::Release { leases, .. } => Some(leases.iter().map(|lease| lease.file).collect()),
        MdsRequest::Enter { directory, changes, .. } => {
            Some(changes.iter().filter_map(made).chain([*directory]).collect())
        }
        _ => None,
    }
}

/// Whether its answer may bring leases of files that the client knows nothing of before.
fn grants_leases(request: &MdsRequest) -> bool {
    matches!(request, MdsRequest::Create { open: true, .. } | MdsRequest::Delegate { .. })
        || matches!(request, MdsRequest::Posix(posix) if matches!(posix.change, wire::mds_api::PosixChange::CreateUnnamed { .. }))
}

/// Whether the request, done late or again, could undo what others have done since.
fn may_undo(request: &MdsRequest) -> bool {
    use MdsRequest as R;
    match request {
        R::Unlink { .. } | R::Rename { .. } | R::SetXattr { .. } | R::RemoveXattr { .. } => true,
        R::Snapshot(request) => matches!(**request, wire::mds_api::SnapshotRequest::Rollback { .. }),
        R::Posix(posix) => posix.change.is_about_names(),
        R::SetAttr { change, .. } => change.mode.is_some() || change.uid.is_some() || change.gid.is_some(),
        _ => false,
    }
}

/// Whether a request that waited for other changes ends because they were not entered: no server has answered, or the
/// session has ended.
fn ends_with(request: &MdsRequest, why: &ClientError) -> bool {
    matches!(why, ClientError::MdsUnreachable { .. }) || may_undo(request)
}

/// Writes the session into a request that names its client.
pub(super) fn set_client(request: &mut MdsRequest, to: ClientId) {
    if let Some(client) = client_field(request) {
        *client = to;
    }
}

fn names_client(request: &MdsRequest) -> bool {
    client_field(&mut request.clone()).is_some()
}

fn client_field(request: &mut MdsRequest) -> Option<&mut ClientId> {
    use MdsRequest as R;
    match request {
        R::Posix(posix) => Some(&mut posix.client),
        R::KeepAlive { client, .. }
        | R::CloseSession { client }
        | R::Adopt { client, .. }
        | R::SetAttr { client, .. }
        | R::Create { client, .. }
        | R::Clone { client, .. }
        | R::Unlink { client, .. }
        | R::Rename { client, .. }
        | R::SetXattr { client, .. }
        | R::RemoveXattr { client, .. }
        | R::Open { client, .. }
        | R::Release { client, .. }
        | R::Delegate { client, .. }
        | R::Enter { client, .. }
        | R::Extend { client, .. }
        | R::Settle { client, .. }
        | R::Share { client, .. }
        | R::Allocate { client, .. } => Some(client),
        R::Snapshot(request) => request.client_mut(),
        R::Locks(request) => Some(request.client()),
        R::Mirror(request) => request.client_mut(),
        _ => None,
    }
}

pub(super) fn unexpected(reply: &MdsReply) -> ClientError {
    ClientError::Io { detail: format!("the metadata server sent an unexpected answer: {reply:?}") }
}

#[cfg(test)]
mod tests;
