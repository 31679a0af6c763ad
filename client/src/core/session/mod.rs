//! The session with the metadata service: one connection to the master, found among the known addresses. A follower
//! relays it while the direct path is broken ([`MasterRoute`]).
//!
//! | file | subject |
//! |---|---|
//! | [`state`] | connecting, valid, in doubt, lost |
//! | [`servers`] | which server to try |
//! | [`calls`], [`semantics`] | requests without an answer; which of them may be repeated |
//! | [`window`] | how far changes may run ahead of the oldest unanswered one |
//! | [`record`] | what a successor of this process needs |
//!
//! A connection goes Handshake → Probing → Ready. The probe (OpenSession or KeepAlive) tells whether the other side is
//! the master and the session alive; only then are requests sent. The session calls nobody: its owner takes
//! [`SessionEvent`]s.
//!
//! Invariants:
//! - a request is answered, refused for good, or ended at its deadline; which server holds the session is invisible
//!   outside this module;
//! - after a session was lost, its leases are requested again before older requests are sent in the new session;
//! - on a fenced host, a request fails as soon as a later probe is refused, or there is no server to probe.

mod calls;
mod record;
mod semantics;
mod servers;
mod state;
mod window;

pub use calls::{MdsCall, Requester};
pub use record::SessionRecord;
pub(crate) use record::known_servers;
pub use semantics::may_undo;

use self::calls::{Clearance, MdsCalls, Overdue, answer_forgotten, outcome_unknown};
use self::record::StoredSession;
use self::servers::{CONNECT_WITHIN, Failure, Servers};
use self::state::SessionState;
use super::actions::{Action, Timers};
use super::counters::Counters;
use super::requests::RequestId;
use crate::config::{ClientConfig, KEEP_ALIVE};
use crate::error::{ClientError, Result};
use shards::mutant::{Mutant, on};
use shards::{Buf, ConnId, Io, Timestamp};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;
use wire::dialer::{Caller, Dialed, Dialer};
use wire::hello::{Peer, Rules};
use wire::level::Leveled;
use wire::master_route::MasterRoute;
use wire::mds_api::{AuditCaller, AuditRequest, ClientNote, MdsReply, MdsRequest, fenced_text, mds_to_try};
use wire::rights::Subtree;
use wire::{ClientId, ClusterInfo, FeatureLevel, FileId, Frame, Head, Kind, LeaseId, Status, encode};

/// Pause after all servers were tried in vain.
const ROUND_PAUSE: Duration = Duration::from_millis(100);
/// The same in a long search, while no request waits.
const IDLE_ROUND_PAUSE: Duration = Duration::from_secs(1);
/// If the wall clock gains more than this between two ticks, the host has slept, or the clock was set.
const SLEPT_MS: u64 = 1000;
/// How often an idle client of a fenced host asks for a session.
const PROBE_FENCE_EVERY: Duration = Duration::from_millis(500);
/// A caller that would wait longer for a session, as a mount at boot does, also waits for the end of a fence.
const OUTWAITS_FENCE: Duration = Duration::from_secs(30);

/// What the session borrows to handle an event.
pub struct SessionEnv<'a> {
    pub io: &'a mut dyn Io,
    pub config: &'a mut ClientConfig,
    pub timers: &'a mut Timers,
    pub counters: &'a mut Counters,
}

pub enum SessionEvent {
    /// The master has answered a probe. [`Session::send_unsent`] must follow.
    Confirmed {
        /// This is a new session, after one that was lost.
        is_renewal: bool,
        revoked: Vec<LeaseId>,
    },
    Lost,
    /// The host is fenced. If there was a session, `Lost` has come before.
    Fenced,
    Note(ClientNote),
    Answered {
        number: u64,
        call: MdsCall,
        result: Result<MdsReply>,
    },
    /// A wait has ended without an answer of the MDS.
    Wake(RequestId, Result<()>),
    /// No server has answered for too long. Those who wait on these files and directories fail; with `None`, on all.
    Stalled {
        files: Option<Vec<FileId>>,
        why: ClientError,
    },
}

pub struct Session {
    state: SessionState,
    servers: Servers,
    route: MasterRoute,
    /// The end of a pause in a long search.
    rests_until: Option<Timestamp>,
    mds_list: discovery::mds_list::Writer,
    exporter: ::metrics::Exporter,
    link: Option<Link>,
    calls: MdsCalls,
    record: SessionRecord,
    /// The level and identity of the cluster that has given this client a session. Servers of any other are refused.
    cluster_info: ClusterInfo,
    /// Which nodes were revoked.
    rules: Rules,
    /// The cluster requires encryption.
    encrypts: bool,
    /// The directory that this client shows as the root. Only the messages themselves have its real id.
    subtree: Option<Subtree>,
    /// The session's leases end when the service has not heard from it for this long.
    lease_timeout: Duration,
    nonce: u64,
    generation: u64,
    /// Requests that wait for a session, with their deadlines.
    waiting: Vec<(Timestamp, RequestId)>,
    /// How far the wall clock was ahead of the monotonic one at the last tick.
    wall_ahead_ms: Option<u64>,
    was_sure: bool,
    /// When to retry storing this node's renewed certificate.
    renew_at: Timestamp,
    is_closed: bool,
    /// The error of all requests, from the refusal of this host until the next session.
    fence: Option<ClientError>,
    events: VecDeque<SessionEvent>,
    /// Of this host, or empty; and the connection and session in which the master was last told it.
    room: String,
    room_told_in: Option<(ConnId, ClientId)>,
    /// Who makes the requests, for the audit log; and the connection on which the master was last told it.
    caller: Option<AuditCaller>,
    caller_told_on: Option<ConnId>,
}

/// The connection to a metadata server.
struct Link {
    dialer: Dialer,
    addr: SocketAddr,
    phase: Phase,
    /// The protocol version, and the cluster info that the server has shown.
    version: u16,
    offered: ClusterInfo,
    /// The number of the probe that has no answer yet, and when the last probe was sent.
    probe: Option<u64>,
    probed_at: Timestamp,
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

impl Link {
    fn new(dialer: Dialer, addr: SocketAddr, phase: Phase) -> Link {
        Link {
            dialer,
            addr,
            phase,
            version: 0,
            offered: ClusterInfo::default(),
            probe: None,
            probed_at: Timestamp(0),
        }
    }

    fn send(&self, io: &mut dyn Io, number: u64, request: &MdsRequest) {
        let frame = Frame::new(Head::new(Kind::MdsRequest, number), &encode!(request), Buf::empty());
        io.send(self.dialer.conn(), frame.into_raw());
    }
}

impl Session {
    pub fn new(addrs: &[SocketAddr]) -> Session {
        let mut servers = Servers::default();
        servers.set_addrs(addrs.to_vec());
        Session {
            state: SessionState::Connecting,
            servers,
            route: MasterRoute::default(),
            rests_until: None,
            mds_list: Default::default(),
            exporter: Default::default(),
            link: None,
            calls: MdsCalls::default(),
            record: SessionRecord::default(),
            cluster_info: ClusterInfo { level: FeatureLevel::OLDEST, id: None },
            rules: Rules::default(),
            encrypts: false,
            subtree: None,
            lease_timeout: Duration::ZERO,
            nonce: 0,
            generation: 0,
            waiting: Vec::new(),
            wall_ahead_ms: None,
            was_sure: false,
            renew_at: Timestamp(0),
            is_closed: false,
            fence: None,
            events: VecDeque::new(),
            room: String::new(),
            room_told_in: None,
            caller: None,
            caller_told_on: None,
        }
    }

    pub fn set_mds_list(&mut self, writer: discovery::mds_list::Writer) {
        self.mds_list = writer;
    }

    pub fn set_exporter(&mut self, exporter: ::metrics::Exporter) {
        self.exporter = exporter;
    }

    /// Follows [`ClientNote::ServeMetrics`], and tells the master the port.
    pub fn serve_metrics(&mut self, io: &mut dyn Io, first: Option<SocketAddr>) {
        let Some(client) = self.client() else { return };
        if let Some(port) = self.exporter.listen(::metrics::Program::Client(client.0), first)
            && let Some(link) = &self.link
        {
            // The note precedes the answer to a KeepAlive, so the connection may still be probing.
            let report = wire::mds_api::HostRequest::MetricsPort { client, port };
            link.send(io, self.calls.next_number(), &report.into());
        }
    }

    pub fn set_room(&mut self, room: &str) {
        self.room = room.into();
    }

    /// Tells a master that does not know the room of this host yet.
    pub fn tell_room(&mut self, io: &mut dyn Io) {
        let Some((link, client)) = self.ready_link().zip(self.client()) else { return };
        let present = Some((link.dialer.conn(), client));
        if !self.room.is_empty() && self.room_told_in != present {
            self.room_told_in = present;
            self.tell(io, &MdsRequest::InRoom { client, room: self.room.clone() });
        }
    }

    /// The master is told before the next request, and again on each new connection.
    pub fn set_caller(&mut self, caller: AuditCaller) {
        self.caller = Some(caller);
        self.caller_told_on = None;
    }

    fn tell_caller(&mut self, io: &mut dyn Io) {
        let Some(caller) = &self.caller else { return };
        let conn = self.ready_link().map(|link| link.dialer.conn());
        if on(Mutant::UserIsDeclaredOnce) && self.caller_told_on.is_some() {
            return;
        }
        if conn != self.caller_told_on {
            let request = AuditRequest::Declare(caller.clone()).into();
            self.caller_told_on = conn;
            self.tell(io, &request);
        }
    }

    pub fn confine_to(&mut self, directory: FileId) {
        self.subtree = Subtree::at(directory);
    }

    /// Keeps the session in this record. True: it has that of a predecessor, which goes on. The predecessor's request
    /// numbers and generations were all below these.
    pub fn keep_in(&mut self, record: SessionRecord, first_number: u64, generation: u64) -> bool {
        self.record = record;
        let Some(StoredSession { client, cluster_info, lease_timeout }) = self.record.load() else {
            return false;
        };
        self.state.enter(SessionState::InDoubt { client });
        (self.cluster_info, self.lease_timeout, self.generation) = (cluster_info, lease_timeout, generation);
        self.calls.skip_numbers_to(first_number);
        self.servers.expect_master_first();
        true
    }

    pub fn client(&self) -> Option<ClientId> {
        self.state.client()
    }

    pub fn fence(&self) -> Option<&ClientError> {
        self.fence.as_ref()
    }

    /// Its level decides what may be sent, and only rises.
    pub fn cluster_info(&self) -> ClusterInfo {
        self.cluster_info
    }

    pub fn rules(&self) -> &Rules {
        &self.rules
    }

    pub fn encrypts(&self) -> bool {
        self.encrypts
    }

    pub fn lease_timeout(&self) -> Duration {
        self.lease_timeout
    }

    /// Whether the leases are certainly valid. After a pause of this process or of the network, they may end before it
    /// hears of that.
    pub fn is_sure(&self, now: Timestamp) -> bool {
        now < self.valid_until()
    }

    pub fn valid_until(&self) -> Timestamp {
        if on(Mutant::TrustOldLeases) {
            Timestamp(u64::MAX)
        } else {
            self.state.valid_until(self.lease_timeout)
        }
    }

    /// True once each time that the session has stopped being sure.
    pub fn has_become_unsure(&mut self, now: Timestamp) -> bool {
        let is_sure = self.is_sure(now);
        std::mem::replace(&mut self.was_sure, is_sure) && !is_sure
    }

    pub fn conn(&self) -> Option<ConnId> {
        self.link.as_ref().map(|link| link.dialer.conn())
    }

    fn ready_link(&self) -> Option<&Link> {
        self.link.as_ref().filter(|link| link.phase == Phase::Ready)
    }

    /// The master, if requests can be sent to it.
    pub fn master(&self) -> Option<SocketAddr> {
        self.ready_link().map(|link| link.addr)
    }

    pub fn unreachable(&self) -> ClientError {
        self.fence.clone().unwrap_or_else(|| ClientError::MdsUnreachable { detail: self.tried() })
    }

    /// Each known server and why it could not be used, for messages.
    pub fn tried(&self) -> String {
        self.servers.tried()
    }

    /// The requests without an answer, the oldest first.
    pub fn calls(&self) -> impl Iterator<Item = &MdsCall> {
        self.calls.iter()
    }

    pub fn record(&mut self) -> &mut SessionRecord {
        &mut self.record
    }

    pub fn next_event(&mut self) -> Option<SessionEvent> {
        self.events.pop_front()
    }

    /// Repeats the requests that a predecessor had sent: if they were carried out, the MDS gives the first answers.
    pub fn start(&mut self, env: &mut SessionEnv) {
        for (number, request) in self.record.inherited_requests() {
            self.calls.inherit(number, request, env.io.now());
        }
        self.nonce = env.io.random();
        self.servers.begin_after(env.io.random());
        self.connect(env);
    }

    /// True: there is no session, and `waiter` is woken when there is one, or at the deadline.
    pub fn await_session(&mut self, waiter: RequestId, deadline: Timestamp) -> bool {
        let waits = self.ready_link().is_none();
        self.waiting.extend(waits.then_some((deadline, waiter)));
        waits
    }

    /// Sends a request when there is a session, and repeats it until it is answered or its time is over.
    pub fn ask(&mut self, io: &mut dyn Io, request: MdsRequest, requester: Requester) {
        let number = self.calls.add(request, requester, io.now());
        self.send(io, number);
    }

    /// Sends a request once, if there is a connection, and ignores the answer.
    pub fn tell(&mut self, io: &mut dyn Io, request: &MdsRequest) {
        if let Some(link) = self.link.as_ref().filter(|link| link.phase == Phase::Ready) {
            link.send(io, self.calls.next_number(), request);
        }
    }

    pub fn send_unsent(&mut self, io: &mut dyn Io) {
        for number in self.calls.numbers(|call| call.sent().is_none()) {
            self.send(io, number);
        }
    }

    fn send_admitted(&mut self, io: &mut dyn Io) {
        while self.ready_link().is_some()
            && let Some(number) = self.calls.take_admitted()
        {
            self.send(io, number);
        }
    }

    /// Ends the session of a stopping client, so that its leases are free at once.
    pub fn close(&mut self, io: &mut dyn Io) {
        self.is_closed = true;
        if let Some(client) = self.client() {
            self.tell(io, &MdsRequest::CloseSession { client });
        }
    }

    fn send(&mut self, io: &mut dyn Io, number: u64) {
        self.tell_caller(io);
        let Some(link) = self.link.as_ref().filter(|link| link.phase == Phase::Ready) else { return };
        let client = self.state.client().expect("a link is ready only in a session");
        match self.calls.clear_to_send(number) {
            Clearance::Send => {}
            Clearance::Wait => return,
            Clearance::Fail => return self.finish(number, Err(answer_forgotten())),
        }
        let call = self.calls.get_mut(number).expect("it was cleared");
        if self.cluster_info.level < call.request().min_level()
            && let Some(refusal) = call.request().refusal_by(link.version)
        {
            return self.finish(number, into_result(refusal));
        }
        call.send(client, io.now(), |request| self.record.add_request(number, request));
        match self.subtree {
            None => link.send(io, number, call.request()),
            Some(subtree) => {
                let mut request = call.request().clone();
                subtree.translate_request(&mut request);
                link.send(io, number, &request);
            }
        }
    }

    pub fn connect(&mut self, env: &mut SessionEnv) {
        if self.link.is_some() || self.is_closed {
            return;
        }
        let Some(addr) = self.route.planned_relay().or_else(|| self.servers.next(env.io.now())) else {
            return;
        };
        self.rests_until = None;
        self.generation += 1;
        let peer =
            self.client().map_or(Peer::Tool, |client| Peer::Client { client, generation: self.generation });
        let (credentials, cluster) = (&env.config.credentials, &env.config.cluster);
        let dialer = self.route.dial(
            env.io,
            addr,
            Caller { credentials, cluster, cluster_info: self.cluster_info, peer },
        );
        env.counters.stats.mds_connects += 1;
        self.link = Some(Link::new(dialer, addr, Phase::Handshake { since: env.io.now() }));
    }

    /// Ends the pause of a long search when it is over, or when a request waits.
    pub fn search_on(&mut self, env: &mut SessionEnv, is_awaited: bool) {
        if self.rests_until.is_some_and(|until| is_awaited || env.io.now() >= until) {
            self.connect(env);
        }
    }

    /// Whether this connection probes the direct path to the master.
    #[inline]
    pub fn is_path_probe(&self, conn: ConnId) -> bool {
        self.route.is_probe(conn)
    }

    pub fn on_path_probe_frame(&mut self, env: &mut SessionEnv, frame: Frame) {
        // A client that has closed its session could not open the direct connection.
        if !self.is_closed
            && let Some(master) = self.route.on_probe_frame(env.io, frame, &self.rules)
        {
            self.link = None;
            self.calls.connection_ended();
            self.servers.expect_master_at(master);
            self.connect(env);
        }
    }

    pub fn on_closed(&mut self, env: &mut SessionEnv, why: String) {
        self.leave_server(env, why.into());
    }

    /// The connection is useless: goes on to the server named as master, or to the next, or pauses.
    fn leave_server(&mut self, env: &mut SessionEnv, failure: Failure) {
        self.leave(env, failure, false);
    }

    fn leave(&mut self, env: &mut SessionEnv, mut failure: Failure, is_silent: bool) {
        let Some(link) = self.link.take() else { return };
        let now = env.io.now();
        env.io.close(link.dialer.conn());
        if failure.master.is_some() && self.route.plan_relay(&link.dialer, link.addr, failure.master, now) {
            failure.master = None;
        }
        self.route.ended(&link.dialer, link.addr, is_silent, now);
        if is_silent {
            self.servers.fell_silent(link.addr, now);
        }
        let has_tried_all = self.servers.failed(link.addr, failure);
        self.calls.connection_ended();
        if let Some(status) =
            self.servers.refused_for_good().filter(|_| self.state == SessionState::Connecting)
        {
            let why = match status {
                Status::Version => {
                    format!("{}. {}", self.tried(), wire::legacy::version_advice(&env.config.cluster))
                }
                _ => self.tried(),
            };
            self.wake_waiting(Timestamp(u64::MAX), Err(ClientError::refused(status, why)));
        }
        match has_tried_all {
            true if self.route.is_long_search(now) => {
                // A new master waits for a session only as long as its leases last.
                let bound = self.client().map_or(IDLE_ROUND_PAUSE, |_| self.lease_timeout / 8);
                self.rests_until = Some(now.after(IDLE_ROUND_PAUSE.min(bound)));
            }
            true => env.timers.set(env.io, ROUND_PAUSE, Action::ConnectToMds),
            false => self.connect(env),
        }
    }

    fn wake_waiting(&mut self, due_by: Timestamp, result: Result<()>) {
        let woken = self.waiting.extract_if(.., |(deadline, _)| *deadline <= due_by);
        self.events.extend(woken.map(|(_, waiter)| SessionEvent::Wake(waiter, result.clone())));
    }

    pub fn on_frame(&mut self, env: &mut SessionEnv, frame: Frame) {
        let Some(link) = &mut self.link else { return };
        match link.dialer.on_frame(env.io, frame, &self.rules) {
            Dialed::Frame(frame) => self.on_message(env, frame),
            Dialed::Nothing | Dialed::Proved => {}
            Dialed::Open(_) => {
                let agreed = link.dialer.agreed().expect("the handshake has finished");
                (link.version, link.offered, link.phase) =
                    (agreed.version, agreed.cluster_info, Phase::Probing);
                self.probe(env);
            }
            Dialed::Failed(failed) if link.dialer.is_open() => self.leave_server(env, failed.reason.into()),
            Dialed::Failed(failed) => {
                self.encrypts |= failed.status == Status::NotEncrypted;
                let has_new_key = failed.status == Status::WrongPassword && env.config.credentials.reload();
                if has_new_key {
                    log_renewal(env.config);
                }
                let is_fatal = matches!(
                    failed.status,
                    Status::WrongPassword | Status::TakenOut | Status::WrongCluster | Status::Version
                );
                let fatal = (is_fatal && !has_new_key).then_some(failed.status);
                self.leave_server(env, Failure { why: failed.reason, fatal, master: None });
            }
        }
    }

    fn on_message(&mut self, env: &mut SessionEnv, frame: Frame) {
        let link = self.link.as_mut().expect("the frame came over it");
        match frame.head.kind {
            Kind::MdsReply => match wire::decode!(MdsReply, &frame.meta) {
                Ok(reply) if link.probe == Some(frame.head.request) => self.on_probe_answered(env, reply),
                Ok(mut reply) => {
                    self.subtree.inspect(|subtree| subtree.translate_reply(&mut reply));
                    self.on_reply(env, frame.head.request, reply);
                }
                Err(why) => self.leave_server(env, format!("sent a malformed reply: {why}").into()),
            },
            Kind::ClientNote => match wire::decode!(ClientNote, &frame.meta) {
                Ok(ClientNote::LeaseTimeout { timeout_ms }) => {
                    self.lease_timeout = Duration::from_millis(timeout_ms.into());
                    self.store();
                }
                Ok(ClientNote::HostFenced) => self.enter_fence(env),
                Ok(mut note) => {
                    if let (ClientNote::Recall { directory, .. }, Some(subtree)) = (&mut note, self.subtree) {
                        *directory = subtree.shown(*directory);
                    }
                    self.events.push_back(SessionEvent::Note(note));
                }
                // Perhaps of a later version: another server would send the same.
                Err(why) => tracing::warn!(why, "note_not_understood"),
            },
            Kind::ClusterInfo => match wire::decode!(ClusterInfo, &frame.meta) {
                Ok(cluster_info) => {
                    link.offered = cluster_info;
                    self.follow_cluster_info();
                    self.store();
                }
                Err(why) => self.leave_server(env, format!("sent a malformed cluster info: {why}").into()),
            },
            other => self.leave_server(env, format!("sent an unexpected {other:?}").into()),
        }
    }

    /// Asks whether this server is the master and the session alive; opens a session when there is none.
    fn probe(&mut self, env: &mut SessionEnv) {
        let link = self.link.as_mut().expect("only a connection is probed");
        let (number, now, config) = (self.calls.next_number(), env.io.now(), &*env.config);
        let request = match self.state.client() {
            Some(client) => {
                let generation = config.credentials.generation();
                MdsRequest::KeepAlive { client, generation, counts: env.counters.report(now) }
            }
            None => {
                let (host, mount_point) = (config.host.clone(), config.mount_point.clone());
                MdsRequest::OpenSession { host, mount_point, nonce: self.nonce }
            }
        };
        (link.probe, link.probed_at) = (Some(number), now);
        link.send(env.io, number, &request);
    }

    fn on_probe_answered(&mut self, env: &mut SessionEnv, reply: MdsReply) {
        let link = self.link.as_mut().expect("the answer came over it");
        let probe = link.probe.take().expect("this is its answer");
        match (reply, self.state.client()) {
            (MdsReply::Failed { status: Status::HostFenced, .. }, _) => {
                self.enter_fence(env);
                self.fail_fenced_calls(env.io, probe);
            }
            (MdsReply::Session { client, lease_timeout_ms, taken_out }, None) => {
                tracing::info!(%client, "session_open");
                self.lease_timeout = Duration::from_millis(lease_timeout_ms.into());
                self.rules.taken_out.extend(taken_out);
                self.confirm(env.io, client, Vec::new());
            }
            (MdsReply::Alive { revoked, mds, certificate, silence_timeout_ms, taken_out }, Some(client)) => {
                self.rules.taken_out.extend(taken_out);
                if let Some(certificate) = certificate {
                    match env.config.credentials.try_renew(&certificate, env.io.now(), &mut self.renew_at) {
                        Ok(true) => log_renewal(env.config),
                        Ok(false) => {}
                        Err(why) => tracing::error!(why, "certificate_not_renewed"),
                    }
                }
                env.config.silence = Duration::from_millis(silence_timeout_ms.into());
                self.servers.set_addrs(mds_to_try(&mds, &env.config.mds));
                self.mds_list.update(&mds);
                self.confirm(env.io, client, revoked);
            }
            (MdsReply::Failed { status: Status::StaleHandle, detail, .. }, Some(client)) => {
                tracing::warn!(%client, detail, "session_lost");
                link.phase = Phase::Probing;
                self.lose(env.io);
                self.probe(env);
            }
            (MdsReply::Failed { status, detail, master }, _) => {
                let why = if detail.is_empty() { status.text().to_string() } else { detail };
                let fatal = Some(status).filter(|status| *status == Status::Denied);
                self.leave_server(env, Failure { why, fatal, master });
            }
            (other, _) => self.leave_server(env, format!("answered a session request with {other:?}").into()),
        }
        self.store();
    }

    /// The master has said that this host is fenced. Nothing that began before goes on in a later session.
    fn enter_fence(&mut self, env: &mut SessionEnv) {
        if self.fence.is_some() {
            return;
        }
        let detail = fenced_text(&env.config.host);
        tracing::error!(detail, "host_fenced");
        self.fence = Some(ClientError::refused(Status::HostFenced, detail));
        let link = self.link.as_mut().expect("the news came over it");
        link.phase = Phase::Probing;
        link.probe = None;
        if self.client().is_some() {
            self.lose(env.io);
        }
        self.events.push_back(SessionEvent::Fenced);
        self.fail_fenced_calls(env.io, u64::MAX);
    }

    /// If the host is fenced, fails the requests with numbers below this one.
    fn fail_fenced_calls(&mut self, io: &mut dyn Io, below: u64) {
        let Some(why) = self.fence.clone() else { return };
        for number in self.calls.numbers(|_| true).into_iter().filter(|number| *number < below) {
            self.finish(number, Err(why.clone()));
        }
        self.wake_waiting(io.now().after(OUTWAITS_FENCE), Err(why));
    }

    /// Asks whether the host is still fenced if a request waits, so that the first one after `host unfence` succeeds.
    pub fn probe_fence(&mut self, env: &mut SessionEnv) {
        let Some(link) = self.link.as_ref().filter(|_| self.fence.is_some()) else { return };
        let is_due = self.calls().next().is_some() || env.io.now().since(link.probed_at) >= PROBE_FENCE_EVERY;
        if is_due && link.phase == Phase::Probing && link.probe.is_none() {
            self.probe(env);
        }
    }

    fn lose(&mut self, io: &mut dyn Io) {
        self.state.enter(SessionState::Lost { since: io.now() });
        self.nonce = io.random();
        self.events.push_back(SessionEvent::Lost);
    }

    fn confirm(&mut self, io: &mut dyn Io, client: ClientId, revoked: Vec<LeaseId>) {
        let link = self.link.as_mut().expect("the answer came over it");
        let addr = link.addr;
        if std::mem::replace(&mut link.phase, Phase::Ready) != Phase::Ready {
            tracing::info!(%addr, "mds_ready");
        }
        if self.fence.take().is_some() {
            tracing::info!("host_unfenced");
        }
        let is_renewal = matches!(self.state, SessionState::Lost { .. });
        self.state.enter(SessionState::Valid { client, confirmed: link.probed_at });
        self.follow_cluster_info();
        self.servers.found_master();
        if let Some(master) = self.route.found_master(io.now()) {
            tracing::warn!(%master, follower = %addr, "master_relayed");
        }
        self.events.push_back(SessionEvent::Confirmed { is_renewal, revoked });
        if is_renewal {
            self.calls
                .session_renewed()
                .into_iter()
                .for_each(|number| self.finish(number, Err(outcome_unknown())));
        }
        self.wake_waiting(Timestamp(u64::MAX), Ok(()));
    }

    /// Takes level and identity from the master that holds the session. Any other server may be left over from an
    /// earlier cluster of the same name.
    fn follow_cluster_info(&mut self) {
        if let Some(merged) = self.ready_link().and_then(|link| self.cluster_info.merge(link.offered)) {
            self.cluster_info = merged;
        }
    }

    fn store(&self) {
        if let Some(client) = self.client() {
            let session =
                StoredSession { client, cluster_info: self.cluster_info, lease_timeout: self.lease_timeout };
            self.record.store(session, &mds_to_try(self.master().as_slice(), self.servers.addrs()));
        }
    }

    fn on_reply(&mut self, env: &mut SessionEnv, number: u64, reply: MdsReply) {
        // Nobody waits for the answer to what was only told, or given up.
        let Some(call) = self.calls.get_mut(number) else { return };
        let is_stale = matches!(reply, MdsReply::Failed { status: Status::StaleHandle, .. });
        if is_stale && call.doubts_session() {
            if let Some(link) = self.link.as_mut().filter(|link| link.phase == Phase::Ready) {
                link.phase = Phase::Probing;
                self.probe(env);
            }
            return;
        }
        match reply {
            MdsReply::Failed {
                status: Status::NotMaster | Status::NotReady | Status::ShuttingDown,
                detail,
                master,
            } => {
                let why = if detail.is_empty() { "not the master".into() } else { detail };
                self.leave_server(env, Failure { why, fatal: None, master });
            }
            // The refusal of a fence is about the host that the request names as its requester.
            MdsReply::Failed { status: Status::HostFenced, .. }
                if !matches!(call.request(), MdsRequest::Fences(_)) =>
            {
                self.enter_fence(env)
            }
            reply => {
                self.finish(number, into_result(reply));
                self.send_admitted(env.io);
            }
        }
    }

    fn finish(&mut self, number: u64, result: Result<MdsReply>) {
        let call = self.calls.remove(number, result.is_ok()).expect("a request ends once");
        self.events.push_back(SessionEvent::Answered { number, call, result });
    }

    /// This process has stood still: the server was not silent meanwhile, and no caller has waited.
    pub fn paused(&mut self, pause: Duration, now: Timestamp) {
        self.calls.paused(pause, now);
        if let SessionState::Lost { since } = self.state {
            self.state.enter(SessionState::Lost { since: since.after(pause).min(now) });
        }
        if let Some(link) = &mut self.link {
            link.dialer.paused(pause, now);
        }
    }

    pub fn tick(&mut self, env: &mut SessionEnv) {
        self.notice_sleep(env);
        self.watch_link(env);
        let (credentials, cluster) = (&env.config.credentials, &env.config.cluster);
        self.route
            .tick(env.io, Caller { credentials, cluster, cluster_info: self.cluster_info, peer: Peer::Tool });
        if self.link.as_ref().is_none_or(|link| link.phase != Phase::Probing) {
            self.fail_fenced_calls(env.io, u64::MAX);
        }
        self.expire(env.io, env.config.io_timeout);
        self.send_admitted(env.io);
    }

    /// The monotonic clock stands still while the host sleeps, but the session may end.
    fn notice_sleep(&mut self, env: &mut SessionEnv) {
        let ahead_ms = env.io.wall_ms().saturating_sub(env.io.now().0 / 1_000_000);
        if self.wall_ahead_ms.replace(ahead_ms).is_none_or(|before| ahead_ms <= before + SLEPT_MS) {
            return;
        }
        if let Some(client) = self.client() {
            self.state.enter(SessionState::InDoubt { client });
        }
        if self.link.as_ref().is_some_and(|link| matches!(link.phase, Phase::Probing | Phase::Ready)) {
            self.probe(env); // An answer to an older probe may be from before.
        }
    }

    fn watch_link(&mut self, env: &mut SessionEnv) {
        let Some(link) = &mut self.link else { return };
        let (now, limit) = (env.io.now(), env.config.silence);
        if let Phase::Handshake { since } = link.phase {
            if now.since(since) > CONNECT_WITHIN {
                self.leave(env, format!("no answer within {} ms", CONNECT_WITHIN.as_millis()).into(), true);
            }
            return;
        }
        // For how long the server has owed an answer and sent nothing.
        let owed_since =
            self.calls.iter().filter_map(MdsCall::sent).chain(link.probe.map(|_| link.probed_at)).min();
        let silence =
            owed_since.map_or(Duration::ZERO, |sent| now.since(sent).min(link.dialer.silent_for(now)));
        if silence > limit {
            self.leave(env, format!("silent for {} ms", silence.as_millis()).into(), true);
        } else if link.probe.is_none()
            && self.fence.is_none()
            && now.since(link.probed_at) >= KEEP_ALIVE.min(self.lease_timeout / 4)
        {
            self.probe(env);
        } else if silence >= limit / 3 {
            // It may be busy, or delay a request on purpose: then it answers this at once.
            link.dialer.ping_if_silent(env.io, limit / 6);
        }
    }

    fn expire(&mut self, io: &mut dyn Io, timeout: Duration) {
        let (now, why) = (io.now(), self.unreachable());
        self.wake_waiting(now, Err(why.clone()));
        let mut stalled = Vec::new();
        for number in self.calls.numbers(|call| call.began().after(timeout) <= now) {
            tracing::warn!(request = number, tried = self.tried(), "mds_request_timed_out");
            match self.calls.get_mut(number).expect("just listed").overdue(now) {
                Overdue::Continues(files) => stalled.extend(files),
                Overdue::Abandoned(Requester::Request(waiter)) => {
                    self.events.push_back(SessionEvent::Wake(waiter, Err(why.clone())));
                    self.record.forget_request(number);
                }
                Overdue::Abandoned(_) => self.record.forget_request(number),
                Overdue::Fails => self.finish(number, Err(why.clone())),
            }
            self.send(io, number);
        }
        // Between two sessions some callers wait that have no request which could time out.
        if matches!(self.state, SessionState::Lost { since } if since.after(timeout) <= now) {
            self.state.enter(SessionState::Lost { since: now });
            self.events.push_back(SessionEvent::Stalled { files: None, why: why.clone() });
        }
        if !stalled.is_empty() {
            self.events.push_back(SessionEvent::Stalled { files: Some(stalled), why });
        }
    }
}

fn into_result(reply: MdsReply) -> Result<MdsReply> {
    match reply {
        MdsReply::Failed { status, detail, .. } => Err(ClientError::refused(status, detail)),
        reply => Ok(reply),
    }
}

fn log_renewal(config: &ClientConfig) {
    tracing::info!(generation = config.credentials.generation(), "certificate_renewed");
}

#[cfg(test)]
mod testing;
