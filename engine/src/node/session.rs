//! The session with the master MDS: finding it, the times of registration and heartbeats, requests that are repeated until
//! answered, and reports of chunks. The node dials, and carries out what a [`SessionEvent`] asks for.

use super::RETRY_EVERY;
use super::heartbeats::Rounds;
use crate::store::Store;
use shards::mutant::{Mutant, on};
use shards::{ConnId, Io, Timestamp};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;
use wire::cs_api::{ChunkReport, CsReply, CsRequest, ShardHeartbeat};
use wire::dialer::{Caller, Dialed, Dialer};
use wire::hello::{HandshakeFailed, Rules};
use wire::identity::{CLOCK_EVERY, clock_report};
use wire::master_route::MasterRoute;
use wire::{ChunkId, ClusterInfo, Frame, Head, Kind, Status, decode, encode};

/// Longest time between heartbeats: their answers bring the settings of the cluster.
const HEARTBEAT_EVERY: Duration = Duration::from_millis(500);
/// Heartbeats within the time after which a silent shard counts as gone.
const HEARTBEATS_IN_SILENCE: u32 = 3;
/// After this long without an answer the next metadata server is tried: several heartbeats are unanswered by then. A
/// new master is elected within about a second, and its grace period (mds/src/master/servers/registry.rs) ends two seconds later. A
/// chunk server that has not found it by then counts as gone, and its replicas leave their sets.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(2);
/// The same while we look for the master: shorter, as one silent server may be tried before it.
const FIND_TIMEOUT: Duration = Duration::from_millis(1500);
/// A server that knows of no new master is asked so often again before others are tried: for most of an election.
const ASK_AGAIN: u32 = 4;
/// The same after a long search. Asking costs far less than dialling, and is as quick to find a new master.
const ASK_AGAIN_IN_LONG_SEARCH: u32 = 25;
/// The longest pause between dials in a long search: about as long as an election, which follows any restart.
const LONGEST_PAUSE: Duration = Duration::from_millis(700);
/// One server of any majority is dialled within this time, so a new master hears of this shard in its grace period.
const MAJORITY_WITHIN: Duration = Duration::from_millis(1400);
/// Ids of requests that are repeated. The ids of others count from 1.
pub(super) const JOURNAL_REQUEST: u64 = u64::MAX;
const REPORT_REQUEST: u64 = u64::MAX - 1;
pub(super) const COMPARE_REQUEST: u64 = u64::MAX - 2;
/// Chunks in one report. Small, as every shard reports all its chunks to a new master at once.
const REPORT_PAGE: usize = 1000;
/// Chunks in one report of deletions.
const DELETED_PAGE: usize = 10_000;
/// How often new chunks are reported. A late message from a primary may recreate a chunk that this shard was ordered to
/// delete.
const REPORT_NEW_EVERY: Duration = Duration::from_secs(10);
/// Deletions are reported together, as each report is an entry in the metadata servers' log.
const REPORT_DELETED_EVERY: Duration = Duration::from_secs(2);

/// What the node has to do for the session.
pub(super) enum SessionEvent {
    /// Call [`Session::dial`].
    Dial(SocketAddr),
    /// The handshake has ended, and the metadata server has shown this cluster info.
    Opened(ClusterInfo),
    /// The handshake has failed. `foreign`: the address of the server, if it belongs to another cluster.
    Refused {
        failed: HandshakeFailed,
        foreign: Option<SocketAddr>,
    },
    RegisterAgain,
    /// A tick has found the shard registered.
    Alive,
    /// The answer to the request with this id.
    Reply(u64, CsReply),
    /// Any other frame of the metadata server.
    Frame(ConnId, Frame),
    Lost,
}

/// The session with the master.
#[derive(Default)]
pub(super) struct Session {
    dialer: Option<Dialer>,
    /// Where `dialer` leads.
    addr: Option<SocketAddr>,
    registered: bool,
    /// Metadata servers as the master last named them; empty before it did.
    servers: Vec<SocketAddr>,
    mds_list: discovery::mds_list::Writer,
    /// Which of the known servers to try next.
    next: usize,
    redirect: Option<SocketAddr>,
    /// The last redirect since this shard was registered, and how often the present server has refused to register it.
    followed: Option<SocketAddr>,
    refusals: u32,
    /// So many more servers are asked only once. A silence lasts longer than an election, so a server that knows no master
    /// after one is probably cut from it too.
    hurried: usize,
    retry_at: Timestamp,
    /// When the last connection ended.
    lost_at: Timestamp,
    route: MasterRoute,
    /// The generation with which `dialer` has begun.
    generation: u64,
    /// When this shard sends its own heartbeat, unless the master vouches for it by then.
    heartbeat_at: Timestamp,
    heartbeats_sent: u64,
    /// When shard 0 reports the host's clock next.
    clock_at: Timestamp,
    /// The request id of the last command, and the CRC of the last settings.
    last_command: u64,
    settings_crc: u32,
    /// Reports of the journal position without an answer.
    journals_unanswered: u32,
    next_request: u64,
    /// Unanswered, by request id.
    pending: BTreeMap<u64, CsRequest>,
    /// When the registrations and heartbeats without an answer were sent.
    asked_at: VecDeque<Timestamp>,
    /// Chunks that are yet to be reported, and whether the last report has no answer yet.
    unreported: Vec<ChunkId>,
    is_reporting: bool,
    /// When new chunks are reported next.
    report_at: Timestamp,
    /// Chunks whose deletion is yet to be reported, and when that is due.
    deleted: Vec<ChunkId>,
    report_deleted_at: Timestamp,
    /// The last journal position that was sent to this metadata server.
    told_batches: Option<u64>,
    /// The connection on which a recovered master waits for the inventory.
    inventory_for: Option<ConnId>,
    rounds: Option<Rounds>,
}

impl Session {
    pub fn new(rounds: Option<Rounds>) -> Session {
        Session { rounds, ..Session::default() }
    }

    pub fn keep_list(&mut self, writer: discovery::mds_list::Writer) {
        self.mds_list = writer;
    }

    #[inline]
    pub fn conn(&self) -> Option<ConnId> {
        self.dialer.as_ref().map(Dialer::conn)
    }

    pub fn is_registered(&self) -> bool {
        self.registered
    }

    pub fn heartbeats_sent(&self) -> u64 {
        self.heartbeats_sent
    }

    /// The number of requests that are unanswered or yet to be sent.
    pub fn backlog(&self) -> usize {
        self.pending.len() + self.deleted.len().div_ceil(DELETED_PAGE)
    }

    /// The metadata servers to try: the `configured` ones until the master has named others.
    pub fn known<'a>(&'a self, configured: &'a [SocketAddr]) -> &'a [SocketAddr] {
        if self.servers.is_empty() { configured } else { &self.servers }
    }

    pub fn set_servers(&mut self, named: &[SocketAddr], configured: &[SocketAddr]) {
        self.servers = wire::mds_api::mds_to_try(named, configured);
        self.mds_list.update(named);
    }

    pub fn watch(
        &mut self,
        io: &mut dyn Io,
        configured: &[SocketAddr],
        may_dial: bool,
    ) -> Option<SessionEvent> {
        let now = io.now();
        let Some(dialer) = &self.dialer else {
            let is_due = may_dial && now >= self.retry_at && !self.rests(configured, now);
            return if is_due { self.choose_server(configured, now).map(SessionEvent::Dial) } else { None };
        };
        let timeout = if self.registered { REGISTER_TIMEOUT } else { FIND_TIMEOUT };
        if dialer.silent_for(now) > timeout {
            io.close(dialer.conn());
            let lost = self.end_connection("no answer", true, now);
            self.hurried = if self.route.is_long_search(now) { 0 } else { self.known(configured).len() - 1 };
            self.retry_at = now; // No further wait.
            Some(lost)
        } else if self.registered {
            Some(SessionEvent::Alive)
        } else {
            (dialer.is_open() && self.asked_at.is_empty() && now >= self.retry_at)
                .then_some(SessionEvent::RegisterAgain)
        }
    }

    /// Whether a long search pauses between two dials.
    fn rests(&self, configured: &[SocketAddr], now: Timestamp) -> bool {
        let majority = self.known(configured).len() as u32 / 2 + 1;
        self.redirect.is_none()
            && self.route.is_long_search(now)
            && now.since(self.lost_at) < LONGEST_PAUSE.min(MAJORITY_WITHIN / majority)
    }

    /// A client may be waiting for this shard to find the master.
    pub fn hurry(&mut self) {
        self.route.restart_search();
    }

    fn choose_server(&mut self, configured: &[SocketAddr], now: Timestamp) -> Option<SocketAddr> {
        let known = self.known(configured);
        let first = self.next.checked_rem(known.len())?;
        let mut in_turn = known[first..].iter().chain(&known[..first]).copied();
        let in_turn = in_turn.find(|addr| !self.route.was_unreached(*addr, FIND_TIMEOUT, now));
        let to = self.redirect.or(in_turn).unwrap_or(known[first]);
        // If it falls silent, the others are tried before it is tried again.
        self.next = known.iter().position(|addr| *addr == to).unwrap_or(self.next);
        self.redirect = None;
        Some(to)
    }

    pub fn dial(&mut self, io: &mut dyn Io, addr: SocketAddr, caller: Caller<'_>, generation: u64) {
        let dialer = self.route.dial(io, addr, caller);
        self.attach(dialer, addr, generation);
    }

    pub fn watch_route(&mut self, io: &mut dyn Io, caller: Caller<'_>) {
        self.route.tick(io, caller);
    }

    /// Whether this connection probes the direct path to the master.
    pub fn is_probe(&self, conn: ConnId) -> bool {
        self.route.is_probe(conn)
    }

    pub fn on_probe_frame(&mut self, io: &mut dyn Io, frame: Frame, rules: &Rules) -> Option<SessionEvent> {
        self.redirect = Some(self.route.on_probe_frame(io, frame, rules)?);
        Some(self.lose("the direct path works again", io.now()))
    }

    fn attach(&mut self, dialer: Dialer, addr: SocketAddr, generation: u64) {
        (self.dialer, self.addr, self.generation) = (Some(dialer), Some(addr), generation);
    }

    pub fn connected(&mut self, conn: ConnId, now: Timestamp) {
        self.dialer
            .iter_mut()
            .filter(|dialer| dialer.conn() == conn)
            .for_each(|dialer| dialer.restart_silence(now));
    }

    pub fn paused(&mut self, pause: Duration, now: Timestamp) {
        self.dialer.iter_mut().for_each(|dialer| dialer.paused(pause, now));
    }

    pub fn lose(&mut self, why: &str, now: Timestamp) -> SessionEvent {
        self.end_connection(why, false, now)
    }

    fn end_connection(&mut self, why: &str, is_silent: bool, now: Timestamp) -> SessionEvent {
        if let Some((dialer, addr)) = self.dialer.as_ref().zip(self.addr) {
            self.route.ended(dialer, addr, is_silent, now);
        }
        // The wait for a silent server was pause enough.
        self.lost_at = if is_silent { Timestamp(0) } else { now };
        if self.registered {
            tracing::info!(why, "lost the metadata server");
        }
        (self.dialer, self.registered, self.told_batches) = (None, false, None);
        (self.last_command, self.settings_crc, self.journals_unanswered, self.refusals) = (0, 0, 0, 0);
        self.asked_at.clear();
        self.rounds.iter_mut().for_each(Rounds::session_lost);
        self.next += 1;
        self.retry_at = if self.redirect.is_some() { now } else { now.after(RETRY_EVERY) };
        SessionEvent::Lost
    }

    pub fn on_frame(&mut self, io: &mut dyn Io, frame: Frame, rules: &Rules) -> Option<SessionEvent> {
        let dialer = self.dialer.as_mut()?;
        let conn = dialer.conn();
        match dialer.on_frame(io, frame, rules) {
            Dialed::Frame(frame) if frame.head.kind == Kind::CsReply => match decode!(CsReply, &frame.meta) {
                Ok(reply) => {
                    if matches!(reply, CsReply::Settings { .. }) {
                        self.settings_crc = wire::crc(&frame.meta);
                    }
                    return self.on_reply(io, conn, frame.head.request, reply);
                }
                Err(why) => tracing::error!(%why, "unreadable answer of the metadata server"),
            },
            Dialed::Frame(frame) => {
                if frame.head.kind == Kind::CsCommand {
                    self.last_command = self.last_command.max(frame.head.request);
                }
                return Some(SessionEvent::Frame(conn, frame));
            }
            Dialed::Nothing | Dialed::Proved => {}
            Dialed::Open(_) => {
                return Some(SessionEvent::Opened(
                    dialer.agreed().expect("the handshake has finished").cluster_info,
                ));
            }
            Dialed::Failed(failed)
                if dialer.is_open() || matches!(failed.status, Status::NotEncrypted | Status::NotMaster) =>
            {
                io.close(conn)
            }
            // The server has proved to belong to the cluster, and it is the server that refuses: it gets no reply.
            Dialed::Failed(failed)
                if failed.status == Status::TakenOut
                    && dialer.agreed().is_some()
                    && failed.reply.is_none() =>
            {
                io.stop(Err(failed.reason));
            }
            Dialed::Failed(failed) => {
                tracing::error!(reason = %failed.reason, "the metadata server refused us");
                io.close(conn);
                return Some(SessionEvent::Refused {
                    failed,
                    foreign: self.addr.filter(|_| dialer.met_foreign()),
                });
            }
        }
        None
    }

    fn on_reply(&mut self, io: &mut dyn Io, conn: ConnId, id: u64, reply: CsReply) -> Option<SessionEvent> {
        if id == REPORT_REQUEST {
            self.is_reporting = false;
        } else if id == JOURNAL_REQUEST {
            self.journals_unanswered = self.journals_unanswered.saturating_sub(1);
        }
        match &reply {
            CsReply::Registered { .. } => {
                (self.registered, self.followed, self.hurried) = (true, None, 0);
                if let Some(master) = self.route.found_master(io.now()) {
                    tracing::warn!(%master, follower = %self.addr?, "master_relayed");
                }
            }
            CsReply::Vouched { round, shards } => {
                self.rounds.iter().for_each(|rounds| rounds.answered(*round, shards))
            }
            &CsReply::Failed { status: Status::NotMaster | Status::NotReady, master, .. } => {
                // After the loss of a master all shards look for the next one, whose time their handshakes could take.
                // Until it is elected, the others name the lost one, or none.
                let is_new = master.is_some() && master != self.followed;
                let is_long = self.route.is_long_search(io.now()) && master.is_none();
                let allowed = if is_long { ASK_AGAIN_IN_LONG_SEARCH } else { ASK_AGAIN };
                if !self.registered && !is_new && self.hurried == 0 && self.refusals < allowed {
                    self.refusals += 1;
                    self.asked_at.clear();
                    self.retry_at = io.now().after(RETRY_EVERY);
                    return None;
                }
                let relays = self.route.plan_relay(self.dialer.as_ref()?, self.addr?, master, io.now());
                self.redirect = if relays { self.addr } else { master };
                self.followed = master;
                self.hurried = self.hurried.saturating_sub(1);
                io.close(conn);
                return Some(self.lose("not the master", io.now()));
            }
            CsReply::Failed { status, detail, .. } => {
                tracing::warn!(%status, %detail, "the metadata server refused a request");
                if !self.registered {
                    self.retry_at = io.now().after(RETRY_EVERY * 5);
                    io.close(conn);
                    return None;
                }
            }
            _ => {}
        }
        Some(SessionEvent::Reply(id, reply))
    }

    pub fn send(&self, io: &mut dyn Io, id: u64, request: &CsRequest) {
        if let Some(conn) = self.conn() {
            let frame = Frame::new(Head::new(Kind::CsRequest, id), &encode!(request), shards::Buf::empty());
            io.send(conn, frame.into_raw());
        }
    }

    /// Sends a request, and again to every new master until it is answered.
    pub fn ask(&mut self, io: &mut dyn Io, request: CsRequest) {
        let same = self.pending.values().any(|p| match (p, &request) {
            (CsRequest::Slow { cs: told, .. }, CsRequest::Slow { cs, .. }) => told == cs,
            _ => *p == request,
        });
        if same {
            return;
        }
        self.next_request += 1;
        let id = self.next_request;
        if self.registered {
            self.send(io, id, &request);
        }
        self.pending.insert(id, request);
    }

    /// Reports of slow replicas are dropped: this shard may have been the one that was cut off.
    pub fn repeat_pending(&mut self, io: &mut dyn Io) {
        self.pending
            .retain(|_, request| !matches!(request, CsRequest::Slow { .. }) || on(Mutant::TrustOwnOutage));
        self.pending.iter().for_each(|(id, request)| self.send(io, *id, request));
    }

    /// Ends the repetition of a request, and returns it.
    pub fn answered(&mut self, id: u64) -> Option<CsRequest> {
        self.pending.remove(&id)
    }

    /// Sends a registration or a heartbeat.
    pub fn announce(&mut self, io: &mut dyn Io, request: &CsRequest) {
        self.asked_at.push_back(io.now());
        self.send(io, 0, request);
    }

    /// When the oldest unanswered registration or heartbeat was sent. It counts as answered from now on.
    pub fn take_announced_at(&mut self) -> Option<Timestamp> {
        self.asked_at.pop_front()
    }

    pub fn is_heartbeat_due(&self, now: Timestamp) -> bool {
        now >= self.heartbeat_at
    }

    pub fn heartbeat(&mut self, io: &mut dyn Io, silence_timeout: Duration, request: &CsRequest) {
        self.heartbeat_at = io.now().after(heartbeat_every(silence_timeout));
        self.heartbeats_sent += 1;
        self.announce(io, request);
    }

    /// Takes part in the server's heartbeat (`heartbeats.rs`). `figures` gives all of it that is not about the
    /// session. Returns when the shard posted the figures for which the master has just vouched.
    pub fn share_heartbeat(
        &mut self,
        io: &mut dyn Io,
        silence_timeout: Duration,
        may_post: bool,
        figures: impl FnOnce(&mut dyn Io) -> ShardHeartbeat,
    ) -> Option<Timestamp> {
        let now = io.now();
        let interval = heartbeat_every(silence_timeout);
        let rounds = self.rounds.as_mut()?;
        let vouched = rounds.take_vouched();
        rounds.open_if_due(now, interval);
        // Only its own heartbeats show whether a missing answer is the connection's fault. And the master takes a journal
        // position for a loss if a higher one has overtaken it.
        let owes_answers = !self.asked_at.is_empty()
            || !self.pending.is_empty()
            || self.is_reporting
            || self.journals_unanswered > 0;
        if !owes_answers && may_post {
            rounds.post(now, || ShardHeartbeat {
                session: self.generation,
                last_command: self.last_command,
                settings_crc: self.settings_crc,
                ..figures(io)
            });
        }
        if let Some((round, shards)) = rounds.gather(now).filter(|(_, shards)| !shards.is_empty()) {
            self.heartbeats_sent += 1;
            self.send(io, 0, &CsRequest::ServerHeartbeat { round, shards });
        }
        // The next round needs some ticks to gather the shards and to answer them.
        self.heartbeat_at = self.heartbeat_at.max(vouched?.after(interval * 4 / 3));
        self.dialer.iter_mut().for_each(|dialer| dialer.restart_silence(now));
        vouched
    }

    pub fn report_clock(&mut self, io: &mut dyn Io) {
        if let Some(conn) = self.conn().filter(|_| io.now() >= self.clock_at) {
            self.clock_at = io.now().after(CLOCK_EVERY);
            io.send(conn, clock_report(io.wall_ms()).into_raw());
        }
    }

    /// Tells the metadata server the journal position, if it has changed.
    pub fn tell_journal(&mut self, io: &mut dyn Io, batches: u64, accepts_loss: bool) {
        if self.told_batches.replace(batches) != Some(batches) {
            self.journals_unanswered += 1;
            self.send(io, JOURNAL_REQUEST, &CsRequest::Journal { batches, accepts_loss });
        }
    }

    pub fn want_inventory(&mut self) {
        self.inventory_for = self.conn();
    }

    /// True once, if the present master has asked for the inventory.
    pub fn take_inventory_wish(&mut self) -> bool {
        self.inventory_for.take().is_some_and(|conn| self.conn() == Some(conn))
    }

    /// Reports all chunks again, to a new master.
    pub fn report_anew(&mut self, store: &mut Store) {
        store.take_appeared();
        (self.unreported, self.is_reporting) = (store.chunks().collect(), false);
    }

    /// Sends the next page of the report when the last one was answered.
    pub fn report(&mut self, io: &mut dyn Io, store: &mut Store) {
        if !self.registered || self.is_reporting {
            return;
        }
        if self.unreported.is_empty() && io.now() >= self.report_at {
            self.report_at = io.now().after(REPORT_NEW_EVERY);
            self.unreported = store.take_appeared();
        }
        if self.unreported.is_empty() {
            return;
        }
        let left = self.unreported.len().saturating_sub(REPORT_PAGE);
        let report = |chunk| Some(ChunkReport { chunk, epoch: store.chunk(chunk)?.epoch });
        let chunks = self.unreported.split_off(left).into_iter().filter_map(report).collect();
        self.is_reporting = true;
        self.send(io, REPORT_REQUEST, &CsRequest::Report { chunks, last: left == 0 });
    }

    pub fn note_deleted(&mut self, chunks: Vec<ChunkId>) {
        self.deleted.extend(chunks);
    }

    pub fn report_deleted(&mut self, io: &mut dyn Io, store: &Store) {
        if self.deleted.is_empty() || io.now() < self.report_deleted_at {
            return;
        }
        self.report_deleted_at = io.now().after(REPORT_DELETED_EVERY);
        // A late write may have brought a chunk back. Confirming its deletion would cancel the master's next order.
        self.deleted.retain(|chunk| store.chunk(*chunk).is_none());
        for chunks in std::mem::take(&mut self.deleted).chunks(DELETED_PAGE) {
            self.ask(io, CsRequest::Deleted { chunks: chunks.to_vec() });
        }
    }
}

fn heartbeat_every(silence_timeout: Duration) -> Duration {
    HEARTBEAT_EVERY.min(silence_timeout / HEARTBEATS_IN_SILENCE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use shards::sim::TestIo;

    #[test]
    fn one_that_only_knows_the_lost_master_is_asked_again_on_the_same_connection() {
        let [lost, other] = [1, 2].map(|n| SocketAddr::from(([10, 0, 0, n], 2510)));
        let (mut io, mut session) = (TestIo::new(1), Session::default());
        let mut reached = Vec::new();
        for _ in 0..10 {
            io.advance(RETRY_EVERY);
            match session.watch(&mut io, &[lost, other], true) {
                Some(SessionEvent::Dial(to)) => {
                    reached.push(to);
                    session.attach(Dialer::open_for_test(&mut io, to), to, 1);
                }
                event => assert!(matches!(event, Some(SessionEvent::RegisterAgain))),
            }
            if reached.last() == Some(&lost) {
                session.lose("refused", io.now());
                continue;
            }
            session.asked_at.push_back(io.now());
            let conn = session.conn().expect("connected");
            let (status, detail) = (Status::NotMaster, String::new());
            session.on_reply(&mut io, conn, 0, CsReply::Failed { status, detail, master: Some(lost) });
        }
        assert_eq!(reached, [lost, other, lost, other, lost, other]);
    }

    #[test]
    fn a_long_search_dials_less_often_unless_a_client_waits() {
        let servers = [1, 2, 3].map(|n| SocketAddr::from(([10, 0, 0, n], 2510)));
        let (mut io, mut session) = (TestIo::new(1), Session::default());
        let (credentials, peer) = (&wire::auth::Credentials::Open, wire::hello::Peer::Tool);
        let caller = Caller { credentials, cluster: "c", cluster_info: ClusterInfo::default(), peer };
        let dials_in_7_s = [false, false, false, true].map(|is_awaited| {
            let mut dials = 0;
            for _ in 0..70 {
                io.advance(RETRY_EVERY / 2);
                if is_awaited {
                    session.hurry();
                }
                if let Some(SessionEvent::Dial(to)) = session.watch(&mut io, &servers, true) {
                    session.dial(&mut io, to, caller, 1);
                    session.lose("refused", io.now());
                    dials += 1;
                }
            }
            dials
        });
        assert!(matches!(dials_in_7_s, [35, _, 10, 35]), "{dials_in_7_s:?}");
    }
}
