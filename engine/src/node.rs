//! One shard of a chunk server as a node: connections, the session with the metadata service, and the wiring between
//! them, [`Replication`] and [`Store`].
//!
//! | file | subject |
//! |---|---|
//! | `session`, `peers`, `accepted` | three parts with private state, whose events this file routes: the session with the master MDS, the links to other shards, and the accepted connections |
//! | `batches` | the messages that come in one frame |
//! | `master` | what the master's commands and answers do |
//! | `heartbeats` | the heartbeat that the shards of a server share |
//! | `progress`, `disk_watch`, `probes` | what is overdue here, and the probes that the master asks for |
//! | `losses` | the reports of lost packets |
//! | `relay` | requests of clients that can't reach another shard |
//! | `access`, `permits` | the rights of peers, and the chunks that confined clients may use |
//! | `fairness` | the shares of files and clients that compete |
//! | `coding` | the way through the layer of erasure coding |
//! | `counts`, `reminders` | the reports of the space that chunks take, and the work that the master has left for them |
//! | `drives` | the report of the server's drives |
//! | `scrubbing` | the scrub, and its comparison of replicas |
//! | `cluster_info` | the feature level and identity of the cluster |
//!
//! Invariants:
//! - nothing of a connection is handled before its handshake, and nothing of an older connection of a peer after a
//!   newer one was accepted;
//! - a request to the metadata service that must not be lost (Suspect, Joined, Deleted …) is repeated to every new
//!   master until it is answered.

mod accepted;
mod access;
mod batches;
mod cluster_info;
mod coding;
mod counts;
mod disk_watch;
mod drives;
mod fairness;
mod heartbeats;
mod recovery_records;

mod losses;
mod master;
mod peers;
mod permits;
mod probes;
mod progress;
mod relay;
mod reminders;
mod scrubbing;
mod session;

use crate::archive::{ARCHIVE_OP, ArchiveFiles};
use crate::budget::Budget;
use crate::coding::{Coding, OWN};
use crate::latency::IoWait;
use crate::memory::Caches;
use crate::metrics::ShardFigures;
use crate::ports::{self, Ports};
use crate::replication::{Action, Latencies, Replication, Settings, Stats, done_kind};
use crate::scrub::{Comparison, Scrub};
use crate::store::{Outcome, Store, StoreConfig, StoreError};
use accepted::{Connections, Sender};
pub use heartbeats::HeartbeatBoard;
use peers::{LinkEvent, Links};
use session::{Session, SessionEvent};
use shards::{ConnId, Event, Io, Node, OpId, TimerId, Timestamp};
use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use wire::auth::{Certificate, Credentials, Member};
use wire::cs_api::{CsRequest, Load, Space};
use wire::dialer::{Callee, Caller, Dialed, Dialer};
use wire::hello::{Peer, Rules};
use wire::mds_api::Severity;
use wire::{ChunkId, ClientId, CsId, FeatureLevel, Frame, Kind, ShardIndex, Status, encode};

const TICK: TimerId = TimerId(0x04 << 56);
const TICK_EVERY: Duration = Duration::from_millis(20);
const PORT_OP: OpId = OpId(0x04 << 56 | 1);
const SCRUB_OP: OpId = OpId(0x04 << 56 | 2);
/// For a shard without [`Ports`].
const RANDOM_PORTS: std::ops::Range<u16> = 20_000..32_000;
const PORT_TRIES: u32 = 50;
/// Between attempts to reach a peer or a metadata server.
const RETRY_EVERY: Duration = Duration::from_millis(200);
/// At a shutdown, requests of clients get this long to end: some may wait for servers that are gone.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// After that, the read cache gets this long to save its table.
const SAVE_CACHE_WITHIN: Duration = Duration::from_secs(3);
/// Connections in the handshake: fewer than a metadata server has room for, as a host has many shards.
const MAX_GREETING: usize = 512;
/// Largest first frame kept from a peer that connects before this shard may serve.
const MOST_EARLY_BYTES: usize = 64 << 10;

/// Called with the figures of the shard; dropped while the store is not open.
pub type FiguresRequest = Box<dyn FnOnce(ShardFigures) + Send>;

/// What other threads send to a shard.
pub enum ShardMessage {
    Figures(FiguresRequest),
    /// For the master.
    Drives(Box<wire::drive::ServerDrives>),
    /// The new capacities, after the file system has grown.
    Grow {
        shard_bytes: u64,
        server_bytes: u64,
    },
    /// This shard's new limits, after its server's share of the host's memory has changed.
    LimitCaches(Caches),
}

/// Settings of a shard.
#[derive(Clone, Debug)]
pub struct CsShardConfig {
    pub cluster: String,
    /// The feature level and identity that the server's directory records.
    pub level: FeatureLevel,
    pub cluster_id: Option<wire::ClusterId>,
    pub credentials: Credentials,
    pub cs: CsId,
    pub shard: ShardIndex,
    pub shards: u16,
    /// Address to listen on; the port is chosen at the first start and kept.
    pub ip: IpAddr,
    /// Without it, as in the simulator, the port is a random one.
    pub ports: Option<Ports>,
    pub mds: Vec<SocketAddr>,
    /// Grows with every start of the process.
    pub incarnation: u64,
    pub host_id: [u8; 16],
    pub host: String,
    /// room.row.rack, or empty.
    pub location: String,
    pub tier: u8,
    /// Shown in stat.
    pub flags: String,
    /// Serve although the metadata service knows that more was stored here than there is now.
    pub accepts_loss: bool,
    pub store: StoreConfig,
    /// The server's capacity, if its shards draw on it together.
    pub budget: Option<Budget>,
    /// Without it, each shard sends its own heartbeats.
    pub heartbeats: Option<HeartbeatBoard>,
    /// A replica that is much slower than the others for this long leaves its sets for a while.
    pub slow_after: Duration,
    /// A request that takes longer is logged.
    pub slow_request: Duration,
    /// Writes of this size and more go along a chain (replication/chain.rs).
    pub chain_from_bytes: usize,
}

impl CsShardConfig {
    /// For tests: a server of one shard in the cluster "test", which has no metadata servers.
    pub fn for_test() -> Self {
        CsShardConfig {
            cluster: "test".into(),
            level: FeatureLevel::NEWEST,
            cluster_id: Some(wire::ClusterId::of_new_cluster([1; 16])),
            credentials: Credentials::Open,
            cs: CsId(1),
            shard: ShardIndex(0),
            shards: 1,
            ip: IpAddr::from([127, 0, 0, 1]),
            ports: None,
            mds: Vec::new(),
            incarnation: 1,
            host_id: [0; 16],
            host: "here".into(),
            location: String::new(),
            tier: 0,
            flags: String::new(),
            accepts_loss: false,
            store: StoreConfig {
                dir: "shard-000".into(),
                journal_path: "shard-000/journal".into(),
                journal_bytes: 64 << 20,
                capacity_bytes: 1 << 30,
                data_segments: shards::Segments::ONE,
                sharers: 1,
                map_cache_bytes: 64 << 20,
                map_copy_path: None,
                overlay_bytes: 64 << 20,
                is_flash: None,
                cache: None,
            },
            budget: None,
            heartbeats: None,
            slow_after: Duration::from_secs(10),
            slow_request: Duration::from_secs(1),
            chain_from_bytes: 256 << 10,
        }
    }
}

/// What a shard holds in memory for unfinished work.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Backlog {
    /// Requests of clients in progress or waiting, and fills.
    pub requests: usize,
    /// Operations of the store, frames for peers that are not connected, requests to the metadata service.
    pub remembered: usize,
}

pub struct CsShard {
    config: CsShardConfig,

    info_record: cluster_info::InfoRecord,
    recovery_records: recovery_records::RecoveryRecords,
    archive: ArchiveFiles,
    drives: drives::DriveReport,
    count_reports: counts::CountReports,
    store: Option<Store>,
    replication: Replication,
    coding: Coding,
    accepted: Connections,
    /// Frames received before the MDS confirmed that our data is not an old copy. `None` afterwards.
    early: Option<Vec<(ConnId, Frame)>>,
    /// With the cluster's feature level, which decides what may be sent and stored.
    rules: Rules,
    access: access::Access,
    fairness: fairness::Fairness,
    links: Links,
    relays: relay::Relays,
    progress: progress::Progress,
    losses: losses::LossWatch,
    exporter: ::metrics::Exporter,
    session: Session,
    /// When to try again to save a renewed certificate.
    renew_at: Timestamp,
    /// A peer with outstanding work that is silent for longer has failed.
    silence_timeout: Duration,
    ticked_at: Timestamp,
    addr: Option<SocketAddr>,
    scrub: Scrub,
    comparison: Comparison,
    scrub_saved: (Timestamp, Vec<u8>),
    /// Grows with each handshake: of two connections a peer keeps the one with the higher number.
    generation: u64,
    stopping_since: Option<Timestamp>,
    /// Empty; kept to reuse their memory.
    spare_actions: Vec<Action>,
    spare_outcomes: Vec<Outcome>,
    disk_waits: IoWait,
}

impl CsShard {
    pub fn new(config: CsShardConfig) -> CsShard {
        let replication = Replication::new(Settings {
            me: config.cs,
            incarnation: config.incarnation,
            slow_after: config.slow_after,
            slow_request: config.slow_request,
            chain_from_bytes: config.chain_from_bytes,
        });
        // Connections of a later process must win over those of an earlier one.
        let generation = config.incarnation << 24;
        CsShard {
            comparison: Comparison::new(config.cs),
            // Without metadata servers there is nobody to wait for: serve at once.
            early: (!config.mds.is_empty()).then(Vec::new),

            info_record: cluster_info::InfoRecord::default(),
            recovery_records: recovery_records::RecoveryRecords::default(),
            archive: ArchiveFiles::new(&config.store.dir),
            drives: drives::DriveReport::default(),
            count_reports: counts::CountReports::default(),
            session: Session::new(
                config.heartbeats.as_ref().map(|board| heartbeats::Rounds::new(board, config.shard)),
            ),
            progress: progress::Progress::new(&config),
            losses: losses::LossWatch::default(),
            exporter: Default::default(),
            config,
            store: None,
            replication,
            coding: Coding::default(),
            accepted: Connections::default(),
            rules: Rules::default(),
            access: access::Access::default(),
            fairness: fairness::Fairness::default(),
            links: Links::default(),
            relays: relay::Relays::default(),
            renew_at: Timestamp(0),
            silence_timeout: wire::SILENCE_TIMEOUT,
            ticked_at: Timestamp(0),
            addr: None,
            // Off until the metadata service has sent the period.
            scrub: Scrub::new(Duration::ZERO, None),
            scrub_saved: (Timestamp(0), Vec::new()),
            generation,
            stopping_since: None,
            spare_actions: Vec::new(),
            spare_outcomes: Vec::new(),
            disk_waits: IoWait::default(),
        }
    }

    /// Makes this shard divide the share of copies with the others on its disk, which must have the same clock.
    pub fn sharing(mut self, disk: crate::disk_time::DiskTime) -> CsShard {
        self.replication.share_disk(disk);
        self
    }

    /// Keeps this host's list of metadata servers current.
    pub fn with_mds_list(mut self, writer: discovery::mds_list::Writer) -> CsShard {
        self.session.keep_list(writer);
        self
    }

    /// Serves the server's metrics when the master says so.
    pub fn with_exporter(mut self, exporter: ::metrics::Exporter) -> CsShard {
        self.exporter = exporter;
        self
    }

    /// The store, for checkers in tests.
    pub fn store(&self) -> Option<&Store> {
        self.store.as_ref()
    }

    /// Chunks served here as primary, and at which epoch; for checkers in tests.
    pub fn active_chunks(&self) -> impl Iterator<Item = (ChunkId, wire::Epoch)> {
        self.replication.active_chunks()
    }

    /// Numbers of the last write that all members have, and of the last one begun; for checkers in tests.
    pub fn progress(&self, chunk: ChunkId) -> Option<(u64, u64)> {
        self.replication.progress(chunk)
    }

    /// Leases under which no more writes are taken; for checkers in tests.
    pub fn revoked(&self) -> BTreeSet<wire::LeaseId> {
        self.replication.revoked()
    }

    /// Replicas that are being filled from here, for tests that choose the moment.
    pub fn learners(&self) -> impl Iterator<Item = SocketAddr> {
        self.replication.learners()
    }

    /// Its own and those for its whole server; for checkers in tests.
    pub fn heartbeats_sent(&self) -> u64 {
        self.session.heartbeats_sent()
    }

    /// Counters, for checkers in tests.
    pub fn stats(&self) -> Stats {
        self.replication.stats
    }

    /// For checkers in tests: stays bounded, and is zero when all is quiet.
    pub fn backlog(&self) -> Backlog {
        Backlog {
            requests: self.replication.queue_depth() + self.fairness.waiting(),
            remembered: self.replication.remembered()
                + self.coding.remembered()
                + self.links.waiting_frames()
                + self.session.backlog(),
        }
    }

    /// What this shard knows of a chunk, for messages of failed tests.
    pub fn explain(&self, chunk: ChunkId) -> String {
        let stored = self.store.as_ref().and_then(|s| s.chunk(chunk));
        format!("{} stored {stored:?}", self.replication.explain(chunk))
    }

    fn port_path(&self) -> String {
        format!("{}/{}", self.config.store.dir, ports::FILE)
    }

    #[cold]
    fn start(&mut self, io: &mut dyn Io) {
        if let Err(why) = self.load_cluster_info(io) {
            return io.stop(Err(why));
        }
        self.recovery_records = recovery_records::RecoveryRecords::load(&self.config.store.dir, io);
        match Store::open(io, &self.config.store) {
            Ok(mut store) => {
                self.config.budget.iter().for_each(|budget| store.draw_on(budget.clone()));

                self.store = Some(store);
                self.allow_new_formats();
            }
            Err(error) => return io.stop(Err(self.last_words(&error))),
        }
        if self.config.shard == ShardIndex(0)
            && let Err(error) = self.archive.open(io)
        {
            tracing::warn!(%error, "archive_not_opened");
        }
        io.set_timer(io.now().after(TICK_EVERY), TICK);
    }

    /// Why this server ends, and how to replace it if its files are lost.
    fn last_words(&self, error: &StoreError) -> String {
        if !error.is_loss() {
            return error.to_string();
        }
        let CsShardConfig { cluster, cs, .. } = &self.config;
        format!(
            "{error}. If this persists, replace this server: 'pstorage replace-disk {cs} DEVICE', or 'pstorage \
             replace-ssd {cs} DEVICE' if its journal's SSD has failed. By hand: 'pstorage -c {cluster} rm-cs -f {cs}', \
             then 'pstorage -c {cluster} make-cs' with an empty directory"
        )
    }

    /// The store is open: listen, then register.
    #[cold]
    fn listen(&mut self, io: &mut dyn Io) {
        let saved = io.get_blob(&self.scrub_path()).ok().flatten();
        self.scrub = Scrub::new(Duration::ZERO, saved.as_deref());
        let kept = io.get_blob(&self.port_path()).ok().flatten().and_then(|bytes| ports::parse(&bytes));
        let may_move = || self.config.ports.as_ref().is_some_and(|ports| !ports.has_twin());
        let bound = match kept.map(|port| io.listen(SocketAddr::new(self.config.ip, port))) {
            Some(Err(error)) if error.kind() == ErrorKind::AddrInUse && may_move() => {
                tracing::warn!(%error, "port_taken: the shard moves to another port");
                self.listen_anywhere(io)
            }
            Some(bound) => bound,
            None => self.listen_anywhere(io),
        };
        match bound {
            Ok(addr) => {
                self.addr = Some(addr);
                self.coding.set_address(addr);
                if kept != Some(addr.port()) {
                    let path = self.port_path();
                    io.put_blob(&path, addr.port().to_string().into_bytes(), PORT_OP);
                }
            }
            Err(error) if error.kind() == ErrorKind::AddrNotAvailable => io.stop(Err(format!(
                "{error}. Restore this address of the host, or give its servers another one: 'pstorage host set-address \
                 IP', or for this one alone 'pstorage configure-cs -r DIR -a IP'"
            ))),
            Err(error) if error.kind() == ErrorKind::AddrInUse => io.stop(Err(format!(
                "{error}. CS#{} already runs on this host ('ss -ltnp' shows its process): one of the two directories is \
                 a copy, which must not be started",
                self.config.cs
            ))),
            Err(error) => io.stop(Err(format!(
                "{error}. Delete {} to have another port chosen",
                self.port_path()
            ))),
        }
    }

    /// Takes a free port of the servers' range, or else any.
    fn listen_anywhere(&self, io: &mut dyn Io) -> std::io::Result<SocketAddr> {
        for _ in 0..PORT_TRIES {
            let port = match &self.config.ports {
                Some(ports) => ports.choose(self.config.shard.0),
                None => Some(RANDOM_PORTS.start + (io.random() % RANDOM_PORTS.len() as u64) as u16),
            };
            let Some(port) = port else { break };
            if let Ok(addr) = io.listen(SocketAddr::new(self.config.ip, port)) {
                return Ok(addr);
            }
        }
        tracing::warn!(range = ?ports::PORTS, "no_port_in_range: the kernel chooses one");
        io.listen(SocketAddr::new(self.config.ip, 0))
    }

    fn me(&mut self) -> Peer {
        self.generation += 1;
        Peer::CsShard { cs: self.config.cs, shard: self.config.shard, generation: self.generation }
    }

    fn dial(&mut self, io: &mut dyn Io, addr: SocketAddr) -> Dialer {
        let peer = self.me();
        let CsShardConfig { credentials, cluster, .. } = &self.config;
        Dialer::dial(
            io,
            addr,
            Caller { credentials, cluster, cluster_info: self.rules.cluster_info, peer },
            Callee::AnyServer,
        )
    }

    /// Applies new rules, to open connections too.
    fn set_rules(&mut self, io: &mut dyn Io, rules: Rules) {
        if self.rules == rules {
            return;
        }
        if self.rules.encrypts != rules.encrypts {
            tracing::info!(on = rules.encrypts, "encryption");
            io.encrypt(rules.encrypts);
        }
        let plain_ends = rules.encrypts && !self.rules.encrypts;
        self.rules = rules;
        self.close_unadmitted(io, plain_ends);
    }

    /// Saves this node's certificate, signed with newer keys of the cluster.
    fn renew(&mut self, io: &mut dyn Io, certificate: &Certificate) {
        match self.config.credentials.try_renew(certificate, io.now(), &mut self.renew_at) {
            Ok(true) => self.certificate_renewed(io),
            Ok(false) => {}
            Err(why) => tracing::error!(why, "certificate_not_renewed"),
        }
    }

    fn certificate_renewed(&mut self, io: &mut dyn Io) {
        tracing::info!(generation = self.config.credentials.generation(), "certificate_renewed");
        self.close_unadmitted(io, false);
    }

    /// Closes connections that the rules now forbid. Peers that are still admitted get new ones.
    fn close_unadmitted(&mut self, io: &mut dyn Io, plain_ends: bool) {
        let is_admitted =
            |member: Option<&Member>| is_admitted(&self.rules, &self.config.credentials, member);
        self.accepted.close_unadmitted(io, is_admitted, plain_ends);
        for addr in self.links.unadmitted(is_admitted) {
            let event = self.links.expel(io, addr, &self.rules);
            self.on_link_event(io, addr, event);
        }
    }

    // ---- the session with the master ----

    fn watch_session(&mut self, io: &mut dyn Io) {
        if self.session.is_registered() {
            self.share_heartbeat(io);
        }
        if !self.session.is_registered() && self.has_waiting_peers(io.now()) {
            self.session.hurry();
        }
        let CsShardConfig { credentials, cluster, .. } = &self.config;
        self.session.watch_route(
            io,
            Caller { credentials, cluster, cluster_info: self.rules.cluster_info, peer: Peer::Tool },
        );
        let may_dial = self.addr.is_some() && self.stopping_since.is_none();
        let event = self.session.watch(io, &self.config.mds, may_dial);
        self.on_session_event(io, event);
    }

    fn has_waiting_peers(&self, now: Timestamp) -> bool {
        self.replication.clients_work(now)
            || self.replication.clients_wait()
            || self.early.as_ref().is_some_and(|early| !early.is_empty())
    }

    #[cold]
    fn master_probe_frame(&mut self, io: &mut dyn Io, frame: Frame) {
        let event = self.session.on_probe_frame(io, frame, &self.rules);
        self.on_session_event(io, event);
    }

    #[cold]
    fn session_frame(&mut self, io: &mut dyn Io, frame: Frame) {
        let event = self.session.on_frame(io, frame, &self.rules);
        self.on_session_event(io, event);
    }

    fn on_session_event(&mut self, io: &mut dyn Io, event: Option<SessionEvent>) {
        let Some(event) = event else { return };
        match event {
            SessionEvent::Dial(addr) => {
                let peer = self.me();
                let CsShardConfig { credentials, cluster, .. } = &self.config;
                let caller = Caller { credentials, cluster, cluster_info: self.rules.cluster_info, peer };
                self.session.dial(io, addr, caller, self.generation);
            }
            SessionEvent::Opened(cluster_info) => {
                self.info_record.offered = cluster_info;
                self.register(io);
            }
            SessionEvent::Refused { failed, foreign } => {
                foreign.into_iter().for_each(|addr| self.met_foreign(io, addr, &failed.reason));
                if failed.status == Status::WrongPassword && self.config.credentials.reload() {
                    self.certificate_renewed(io);
                }
            }
            SessionEvent::RegisterAgain => self.register(io),
            SessionEvent::Alive => self.keep_session(io),
            SessionEvent::Reply(id, reply) => self.mds_reply(io, id, reply),
            SessionEvent::Frame(conn, frame) => self.master_frame(io, conn, frame),
            SessionEvent::Lost => {
                self.coding.session_lost();
                self.access.offered = Default::default();
            }
        }
    }

    // ---- links to other shards ----

    #[inline]
    fn send_peer(&mut self, io: &mut dyn Io, addr: SocketAddr, frame: Frame) {
        match self.links.open(addr) {
            Some(dialer) => wire::batch::send(io, dialer.conn(), frame, dialer.takes_batches()),
            None => self.send_when_connected(io, addr, frame),
        }
    }

    #[cold]
    fn send_when_connected(&mut self, io: &mut dyn Io, addr: SocketAddr, frame: Frame) {
        let event = self.links.queue(addr, frame, io.now());
        self.on_link_event(io, addr, event);
    }

    fn link_frame(&mut self, io: &mut dyn Io, addr: SocketAddr, frame: Frame) {
        match self.links.on_frame(io, addr, frame, &self.rules) {
            Dialed::Frame(frame) => self.peer_answer(io, addr, frame),
            other => return self.link_handshake(io, addr, other),
        }
        self.act(io);
    }

    /// [`CsShard::act`] must follow.
    #[inline]
    fn peer_answer(&mut self, io: &mut dyn Io, addr: SocketAddr, frame: Frame) {
        let Some(frame) = self.coding.on_answer(Some(addr), frame, io.now()) else { return };
        match (frame.head.kind, self.store.as_mut()) {
            (Kind::SumsDone, _) => self.checksums_told(io, &frame),
            // The scrub reads only to have a chunk reconciled.
            (Kind::ReadDone, _) | (_, None) => {}
            (_, Some(store)) => self.replication.on_peer(addr, frame, store, io),
        }
    }

    #[cold]
    fn link_handshake(&mut self, io: &mut dyn Io, addr: SocketAddr, dialed: Dialed) {
        let is_admitted =
            |member: Option<&Member>| is_admitted(&self.rules, &self.config.credentials, member);
        let event = self.links.on_handshake(io, addr, dialed, is_admitted);
        self.on_link_event(io, addr, event);
    }

    fn on_link_event(&mut self, io: &mut dyn Io, addr: SocketAddr, event: Option<LinkEvent>) {
        let Some(event) = event else { return };
        match event {
            LinkEvent::Dial => return self.dial_peer(io, addr),
            LinkEvent::Reconnect => {
                self.dial_peer(io, addr);
                self.coding.peer_down(addr, io.now());
                self.store.iter_mut().for_each(|store| self.replication.peer_reconnects(addr, store, io));
            }
            LinkEvent::Up => {
                self.store.iter_mut().for_each(|store| self.replication.peer_up(addr, store, io))
            }
            LinkEvent::Down(why) => {
                self.coding.peer_down(addr, io.now());
                self.store.iter_mut().for_each(|store| self.replication.peer_down(addr, &why, store, io));
            }
        }
        self.act(io);
    }

    fn dial_peer(&mut self, io: &mut dyn Io, addr: SocketAddr) {
        let dialer = self.dial(io, addr);
        self.links.attach(io, addr, dialer);
    }

    fn watch_links(&mut self, io: &mut dyn Io) {
        let now = io.now();
        let awaited = self.replication.awaited_peers().chain(self.coding.awaited_peers());
        let silent =
            self.links.watch(io, self.silence_timeout, awaited, |addr| self.progress.peer_is_overdue(addr));
        for (addr, conn) in silent {
            io.close(conn);
            let event = self.links.lose(addr, "silent for too long", now);
            self.on_link_event(io, addr, event);
        }
        let wanted = LazyCell::new(|| self.replication.wanted_peers());
        let due = self.links.due(now, |addr| wanted.contains(&addr));
        due.into_iter().for_each(|addr| self.dial_peer(io, addr));
    }

    // ---- accepted connections ----

    #[cold]
    fn accept(&mut self, io: &mut dyn Io, conn: ConnId) {
        let me = self.me();
        self.accepted.accept(io, conn, &self.config.credentials, &self.config.cluster, me);
    }

    /// Finds what a frame's connection is for.
    fn on_frame(&mut self, io: &mut dyn Io, conn: ConnId, frame: Frame) {
        match self.accepted.sender(conn) {
            Some(Sender::Limited(node, rights)) => self.limited_request(io, conn, node, rights, frame),
            Some(Sender::Trusted(client)) => {
                self.request_of(io, client, conn, frame);
                self.act(io);
            }
            Some(Sender::Stranger) => self.greeting_frame(io, conn, frame),
            None => match self.links.addr_of(conn) {
                Some(addr) => self.link_frame(io, addr, frame),
                None if self.session.conn() == Some(conn) => self.session_frame(io, frame),
                None if self.relays.leads_to_target(conn) => {
                    self.relays.on_target_frame(conn, frame, &self.rules, io)
                }
                None if self.session.is_probe(conn) => self.master_probe_frame(io, frame),
                // Unless it is that of a probe, the connection is being closed.
                None => self.progress.probes.on_frame(io, conn, frame, &self.rules),
            },
        }
    }

    /// A frame of an accepted connection whose handshake has not ended.
    #[cold]
    fn greeting_frame(&mut self, io: &mut dyn Io, conn: ConnId, frame: Frame) {
        if let Some(early) = &mut self.early {
            // A peer sends one frame and waits for the answer, so this holds one frame per connection.
            let bytes = frame.meta.len() + frame.payload.len();
            match early.len() < MAX_GREETING && bytes <= MOST_EARLY_BYTES {
                true => early.push((conn, frame)),
                false => io.close(conn),
            }
            return;
        }
        self.accepted.greet(
            io,
            conn,
            &frame,
            &self.rules,
            &self.config.credentials,
            &self.access.rights_table,
        );
    }

    fn request(&mut self, io: &mut dyn Io, conn: ConnId, frame: Frame) {
        self.request_of(io, self.accepted.client(conn), conn, frame);
        self.act(io);
    }

    /// A frame that its sender has the right to send. [`CsShard::act`] must follow.
    #[inline(always)]
    fn request_of(&mut self, io: &mut dyn Io, client: Option<ClientId>, conn: ConnId, frame: Frame) {
        let Some(store) = self.store.as_mut().filter(|store| store.is_ready() && !self.relays.serves(conn))
        else {
            return self.node_request(io, conn, frame);
        };
        match frame.head.kind {
            Kind::Write | Kind::Read | Kind::Discard if self.stopping_since.is_none() => {
                let now = io.now();
                match client.and_then(|client| self.fairness.arrive(client, conn, &frame, now)) {
                    None => self.serve(io, conn, frame),
                    Some(wait) => self.fairness.hold(wait, conn, frame, now),
                }
            }
            Kind::Write
            | Kind::Read
            | Kind::Discard
            | Kind::Identify
            | Kind::Relay
            | Kind::Ping
            | Kind::Traces => self.node_request(io, conn, frame),
            _ => self.replication.on_request(conn, frame, store, io),
        }
    }

    /// A request that the node answers itself, or relays.
    #[inline(never)]
    fn node_request(&mut self, io: &mut dyn Io, conn: ConnId, frame: Frame) {
        if frame.head.kind == Kind::Identify {
            return io.send(conn, wire::identity::answer(&frame, io.wall_ms()).encode());
        }
        if !self.store.as_ref().is_some_and(Store::is_ready) {
            return;
        }
        match frame.head.kind {
            _ if self.relays.serves(conn) => self.relays.on_client_frame(conn, frame, io),
            Kind::Relay => {
                if let Some(member) = self.accepted.member(conn) {
                    self.relays.open(conn, member, &frame, &self.config, &self.rules, io);
                }
            }
            // A large ping also tests the way back.
            Kind::Ping => {
                let pong = Frame::bare(frame.head.reply(Kind::Pong, Status::Ok));
                io.send(conn, Frame { meta: frame.meta, ..pong }.into_raw());
            }
            Kind::Traces => {
                let traces = self.replication.traces(frame.head.trace);
                let head = frame.head.reply(Kind::TracesDone, Status::Ok);
                io.send(conn, Frame::new(head, &encode!(&traces), shards::Buf::empty()).encode());
            }
            // The client asks again, and by then another server leads.
            Kind::Write | Kind::Read | Kind::Discard if self.stopping_since.is_some() => {
                let busy = frame.head.reply(done_kind(frame.head.kind), Status::Busy);
                io.send(conn, Frame::bare(busy).encode());
            }
            other => unreachable!("{other:?} is for replication"),
        }
    }

    /// Tells nothing until the store is open.
    #[cold]
    fn tell_figures(&mut self, request: FiguresRequest, io: &mut dyn Io) {
        let Some(store) = self.store.as_mut().filter(|s| s.is_ready()) else { return };
        let Latencies { io_times, read_times, write_times, .. } = self.replication.latency;
        request(ShardFigures {
            shard: self.config.shard,
            load: load(&self.replication, &self.scrub, store, &mut self.disk_waits, io.now()),
            replica_write_bytes: self.replication.stats.replica_write_bytes,
            active_primaries: self.replication.active_primaries() as u64,
            space: space(store, io),
            maps: store.map_stat(),
            direct: store.direct_stat(),
            coding: *self.coding.stats(),
            io_times,
            read_times,
            write_times,
        });
    }

    // ---- wiring ----

    /// Carries out the actions of replication until there are none left.
    #[inline]
    fn act(&mut self, io: &mut dyn Io) {
        loop {
            if !self.coding.is_idle() || self.fairness.has_next() {
                self.act_for_coding(io);
                self.serve_in_turn(io);
            }
            if !self.replication.has_actions() {
                return;
            }
            self.send_for_replication(io);
        }
    }

    #[inline(never)]
    fn send_for_replication(&mut self, io: &mut dyn Io) {
        let mut actions = self.replication.take_actions(std::mem::take(&mut self.spare_actions));
        for action in actions.drain(..) {
            match action {
                Action::Reply(OWN, frame) => _ = self.coding.on_answer(None, frame, io.now()),
                Action::Reply(conn, frame) => self.reply(io, conn, frame),
                Action::ToPeer(addr, frame) => self.send_peer(io, addr, frame),
                Action::ToMds(request) => self.pass_to_mds(io, *request),
            }
        }
        self.spare_actions = actions;
    }

    #[cold]
    fn pass_to_mds(&mut self, io: &mut dyn Io, request: CsRequest) {
        match request {
            CsRequest::Deleted { chunks } => self.session.note_deleted(chunks),
            // The next master asks again, or can't read it.
            CsRequest::DataEnd { .. } => self.session.send(io, 0, &request),
            CsRequest::ForksMade(_) if self.session.is_registered() => self.session.send(io, 0, &request),
            CsRequest::ForksMade(_) => {} // The master asks again.
            _ => self.session.ask(io, request),
        }
    }

    #[inline]
    fn reply(&mut self, io: &mut dyn Io, conn: ConnId, frame: Frame) {
        self.fairness.ended(conn, &frame.head, io.now());
        wire::batch::send(io, conn, frame, self.accepted.takes_batches(conn));
    }

    /// Begins the requests that have waited for their client's share.
    #[inline(never)]
    fn serve_in_turn(&mut self, io: &mut dyn Io) {
        while let Some((conn, frame)) = self.fairness.next(io.now()) {
            match self.accepted.has(conn) {
                true => self.serve(io, conn, frame),
                // A newer connection has fenced this one meanwhile.
                false => self.fairness.ended(conn, &frame.head, io.now()),
            }
            self.act_for_coding(io); // Its replies may admit further requests.
        }
    }

    #[inline]
    fn take_outcomes(&mut self, io: &mut dyn Io) {
        if self.store.as_ref().is_some_and(Store::has_outcomes) {
            self.handle_outcomes(io);
        }
    }

    #[inline(never)]
    fn handle_outcomes(&mut self, io: &mut dyn Io) {
        let store = self.store.as_mut().expect("it has outcomes");
        let mut outcomes = std::mem::take(&mut self.spare_outcomes);
        store.swap_outcomes(&mut outcomes);
        let mut ready = false;
        for outcome in &outcomes {
            match outcome {
                Outcome::Broken(error) => {
                    tracing::error!(%error, "chunk store broken");
                    // Tell the master why: queued frames are still sent before the node ends.
                    let message = format!("has failed and stops: {error}");
                    self.session.ask(io, CsRequest::Event { severity: Severity::Err, message });
                    return io.stop(Err(self.last_words(error)));
                }
                Outcome::Ready => ready = true,
                Outcome::CacheLost(why) => {
                    tracing::warn!(why, "cache_lost");
                    let message = format!("shard {}: {why}", self.config.shard);
                    self.session.ask(io, CsRequest::Event { severity: Severity::Warn, message });
                }
                Outcome::DiskFull => {
                    tracing::warn!(
                        dir = self.config.store.dir,
                        "file_system_full: write-back waits for space"
                    );
                    let message =
                        "has a full file system: free some space there, as writes wait for it".into();
                    self.session.ask(io, CsRequest::Event { severity: Severity::Err, message });
                }
                Outcome::Repaired(file) => {
                    tracing::error!(file, "damage_mended");
                    self.scrub.count_damage();
                    let message = format!("has found damage in {file}: it is rewritten, nothing is lost");
                    self.session.ask(io, CsRequest::Event { severity: Severity::Warn, message });
                }
                Outcome::Damaged { .. } | Outcome::Finished { .. } => {}
            }
        }
        if ready {
            self.listen(io);
        }
        let Some(store) = self.store.as_mut() else { return };
        self.replication.on_store(&mut outcomes, store, io);
        self.spare_outcomes = outcomes;
        self.act(io);
        // New operations may have ended at once.
        self.take_outcomes(io);
    }

    #[cold]
    fn closed(&mut self, io: &mut dyn Io, conn: ConnId, why: &str) {
        self.accepted.forget(conn);
        self.relays.closed(conn, io);
        self.progress.probes.closed(conn);
        self.early.iter_mut().for_each(|early| early.retain(|(from, _)| *from != conn));
        if self.session.conn() == Some(conn) {
            let event = self.session.lose(why, io.now());
            self.on_session_event(io, Some(event));
        } else if let Some(addr) = self.links.addr_of(conn) {
            let event = self.links.closed(addr, why, io.now());
            self.on_link_event(io, addr, event);
        }
    }

    #[inline(never)]
    fn tick(&mut self, io: &mut dyn Io) {
        let now = io.now();
        io.set_timer(now.after(TICK_EVERY), TICK);
        let pause = now.since(std::mem::replace(&mut self.ticked_at, now).after(TICK_EVERY));
        if pause > self.silence_timeout / 4 {
            // What arrived while this shard stood still has not been read yet, so nobody was silent.
            self.links.paused(pause, now);
            self.session.paused(pause, now);
            self.replication.stood_still(pause, now);
            self.progress.paused(io);
        }
        if let Some(store) = self.store.as_mut().filter(|s| s.is_ready()) {
            self.fairness.tick(now, self.stopping_since.is_some());
            io.set_cooperative(self.fairness.is_shared());
            self.replication.on_tick(io.now(), store, io);
            self.coding.on_tick(self.replication.clients_work(now), now);
            self.act(io);
            self.watch_links(io);
            self.watch_session(io);
            self.report_progress(io);
            self.report_losses(io);
            self.scrub_on(io);
            self.store.iter_mut().for_each(|store| self.session.report(io, store));
            self.store.iter().for_each(|store| self.session.report_deleted(io, store));
            self.report_counts(io);
            self.send_inventory(io);
            self.recovery_records.tick(io);
        }
        self.accepted.watch(io);
        self.watch_permits(io);
        self.relays.watch(|member| is_admitted(&self.rules, &self.config.credentials, member), io);
        self.stop_when_quiet(io);
    }

    fn report_progress(&mut self, io: &mut dyn Io) {
        let Some(store) = &self.store else { return };
        let messages = self.progress.tick(io, store, &self.replication, self.silence_timeout);
        if self.session.is_registered() {
            messages.iter().for_each(|message| self.session.send(io, 0, message));
        }
    }

    fn report_losses(&mut self, io: &mut dyn Io) {
        let conns = || self.links.conns().chain(self.accepted.conns()).collect();
        if let Some(peers) = self.losses.tick(io, self.config.ip, conns)
            && self.session.is_registered()
        {
            self.session.send(io, 0, &CsRequest::Losses(peers));
        }
    }

    fn probe(&mut self, io: &mut dyn Io, probe: &wire::progress::Probe) {
        // Under this shard's name, the connections would replace those that carry its requests.
        let CsShardConfig { credentials, cluster, store, .. } = &self.config;
        let caller = Caller { credentials, cluster, cluster_info: self.rules.cluster_info, peer: Peer::Tool };
        self.progress.probes.begin(io, probe, caller, &store.dir);
    }

    /// Does not wait for copies to learners: they may take hours, and another server continues them.
    fn stop_when_quiet(&mut self, io: &mut dyn Io) {
        let Some(since) = self.stopping_since else { return };
        let stopping = io.now().since(since);
        if self.replication.clients_wait() && stopping < ANSWER_WITHIN {
            return;
        }
        let saved = self.store.as_mut().is_none_or(|s| s.flush(io) & s.save_cache(io));
        if saved || stopping > ANSWER_WITHIN + SAVE_CACHE_WITHIN {
            io.stop(Ok(()));
        }
    }
}

impl Node for CsShard {
    type Message = ShardMessage;

    fn handle(&mut self, event: Event<ShardMessage>, io: &mut dyn Io) {
        // Completions in a row pass the store together, and then replication together, which keeps the code of each in the
        // processor's cache. Any other event finds replication up to date with the store.
        let is_completion = matches!(event, Event::Disk { .. });
        if !is_completion {
            self.take_outcomes(io);
        }
        match event {
            Event::Start => self.start(io),
            Event::Accepted { conn, .. } => self.accept(io, conn),
            Event::Connected { conn } => {
                self.progress.probes.connected(conn, io.now());
                self.session.connected(conn, io.now());
            }
            Event::Message(ShardMessage::Figures(request)) => self.tell_figures(request, io),
            Event::Message(ShardMessage::Drives(drives)) => self.drives.update(drives),
            Event::Message(ShardMessage::Grow { shard_bytes, server_bytes }) => {
                if let Some(store) = &mut self.store {
                    store.grow(io, shard_bytes, server_bytes);
                }
            }
            Event::Message(ShardMessage::LimitCaches(caches)) => {
                self.store.iter_mut().for_each(|store| store.limit_caches(caches));
            }
            Event::Frame { conn, frame } => {
                let handled = Frame::decode(frame).and_then(|frame| match frame.head.kind {
                    Kind::Batch => self.on_batch(io, conn, &frame),
                    _ => Ok(self.on_frame(io, conn, frame)),
                });
                if let Err(error) = handled {
                    if !matches!(self.accepted.sender(conn), Some(Sender::Stranger)) {
                        tracing::warn!(conn = conn.0, %error, "closing connection: bad frame");
                    }
                    io.close(conn);
                }
            }
            Event::Closed { conn, why } => self.closed(io, conn, &why),
            Event::Disk { op, result } if op == PORT_OP => {
                if let Err(error) = result {
                    io.stop(Err(format!("{}: {error}", self.port_path())));
                }
            }
            Event::Disk { op: probes::PROBE_OP, .. } => self.progress.probes.written(io.now()),
            Event::Disk { op: recovery_records::RECORDS_OP, result } => {
                self.recovery_records.written(result.map(drop))
            }
            Event::Disk { op: ARCHIVE_OP, result } => {
                self.archive.on_disk(result, self.recovery_records.membership(), io);
                self.send_archive_replies(io);
            }
            Event::Disk { op: cluster_info::CLUSTER_INFO_OP, result } => {
                self.cluster_info_written(result.map(drop))
            }
            Event::Disk { op, result } if op == SCRUB_OP => {
                if let Err(error) = result {
                    tracing::warn!(%error, "scrub_place_not_saved");
                }
            }
            Event::Disk { op, result } => {
                if let Some(store) = self.store.as_mut() {
                    store.on_disk(io, op, result);
                }
            }
            Event::Timer { id } if id == TICK => self.tick(io),
            Event::Timer { id: crate::disk_time::TIME_SLICE_TIMER } => {
                if let Some(store) = self.store.as_mut() {
                    self.replication.on_time_slice(store, io);
                    self.act(io);
                }
            }
            Event::Timer { id } => {
                if let Some(store) = self.store.as_mut() {
                    store.on_timer(io, id);
                }
            }
            Event::Shutdown => self.stopping_since = Some(io.now()),
        }
        if is_completion && io.more_follows() {
            return;
        }
        self.take_outcomes(io);
        if let Some(store) = &mut self.store {
            store.event_ends(io);
            let waits = store.waits_for_disk();
            if waits != self.disk_waits.waits() {
                self.disk_waits.set(waits, io.now());
            }
        }
    }
}

fn is_admitted(rules: &Rules, credentials: &Credentials, member: Option<&Member>) -> bool {
    rules.admit(member).is_ok() && member.is_none_or(|m| credentials.trusts(m))
}

fn space(store: &mut Store, io: &mut dyn Io) -> Space {
    let (total_bytes, free_bytes) = store.space(io);
    Space { total_bytes, free_bytes, shared_bytes: store.shared_bytes(), chunks: store.chunk_count() as u64 }
}

fn load(
    replication: &Replication,
    scrub: &Scrub,
    store: &Store,
    disk_waits: &mut IoWait,
    now: Timestamp,
) -> Load {
    let progress = scrub.progress();
    let stats = replication.stats;
    let (journal_used_bytes, journal_total_bytes) = store.journal_fill();
    let cache = store.cache_stat();
    Load {
        reads: stats.reads,
        writes: stats.writes,
        read_bytes: stats.read_bytes,
        write_bytes: stats.write_bytes,
        io_latency: replication.latency.io.of_late(now),
        request_latency: replication.latency.requests.of_late(now),
        io_wait_percent: disk_waits.percent(now),
        queue_depth: replication.queue_depth() as u32,
        journal_used_bytes,
        journal_total_bytes,
        cpu_us: 0,
        scrubbed_bytes: progress.done_bytes,
        scrub_total_bytes: progress.total_bytes,
        scrub_passes: progress.passes,
        scrub_damaged: progress.damaged,
        cache_hits: cache.hits,
        cache_misses: cache.misses,
        cached_bytes: cache.cached_bytes,
        cache_total_bytes: cache.total_bytes,
        catch_ups: stats.catch_ups,
        catch_up_bytes: stats.catch_up_bytes,
        full_copies: stats.full_copies,
        full_copy_bytes: stats.full_copy_bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shards::Channel;
    use shards::sim::{NetAsk, TestIo};
    use wire::hello::Step;

    fn shard() -> CsShard {
        CsShard::new(CsShardConfig { credentials: Credentials::for_test(1, 1), ..CsShardConfig::for_test() })
    }

    /// A new connection of `peer`, and the proof that would end its handshake.
    fn greeting(shard: &mut CsShard, io: &mut TestIo, peer: Peer) -> (ConnId, Frame) {
        let conn = io.new_conn();
        shard.accept(io, conn);
        let (mut caller, hello) =
            wire::hello::Initiator::new(Credentials::for_test(1, 2), "test", peer, io.nonce());
        shard.on_frame(io, conn, hello);
        let Some(NetAsk::Send(_, challenge)) = io.net.pop() else { panic!("no challenge") };
        let challenge = Frame::decode(challenge).expect("a frame");
        let Ok(Step::Send(proof)) = caller.on_frame(&challenge, Channel::Plain) else { panic!("no proof") };
        (conn, proof)
    }

    #[test]
    fn who_was_accepted_before_the_keys_changed_does_not_get_in_by_the_old_one() {
        let (mut io, mut shard) = (TestIo::new(1), shard());
        let (conn, proof) = greeting(&mut shard, &mut io, Peer::Tool);
        shard.config.credentials = Credentials::for_test(2, 1);
        shard.on_frame(&mut io, conn, proof);
        assert!(!shard.accepted.has(conn));
    }

    /// Old writes follow its proof.
    #[test]
    fn a_connection_that_its_client_has_replaced_does_not_get_in_late() {
        let (mut io, mut shard) = (TestIo::new(1), shard());
        let client = |generation| Peer::Client { client: wire::ClientId(1), generation };
        let [old, new] = [1, 2].map(|generation| greeting(&mut shard, &mut io, client(generation)));
        shard.on_frame(&mut io, new.0, new.1);
        shard.on_frame(&mut io, old.0, old.1);
        assert_eq!([old.0, new.0].map(|conn| shard.accepted.has(conn)), [false, true]);
    }
}
