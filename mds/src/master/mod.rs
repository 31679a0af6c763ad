//! What only the master knows and does.
//!
//! A [`Master`] exists while this server leads a raft term and is built anew for each term, so nothing volatile outlives
//! it. It is *ready* once its state holds everything that earlier masters committed, and it has found no newer
//! archive ([`cluster::log_check`]); until then requests wait. Its [`Phase`] says what else it may do.
//!
//! The master routes: [`requests`] and [`queries`] of clients, [`cs_requests`], the [`outcomes`] of applied commands, and
//! periodic [`jobs`]. Each of its parts owns one concern's state, and gets the rest as arguments.
//!
//! The parts are in five folders: [`servers`], [`chunks`], [`clients`], [`files`] and [`cluster`].
//!
//! Path of a mutation: frame → `admission` → `requests` → proposal → raft → journals of a majority → the server applies it
//! to the state → `outcomes` replies. Path of a read: frame → `admission` → `reads` → the quorum confirms the master →
//! `queries` replies.
//!
//! When the server stops being master, everybody who waits is sent to the next one. Their proposals may still be
//! committed: a client repeats its request under the same id and gets the first answer.

mod admission;
pub mod chunks;
pub mod clients;
pub mod cluster;
mod cs_requests;
pub mod files;
mod jobs;
mod outcomes;
pub mod phase;
mod queries;
pub mod reads;
mod requests;
pub mod servers;
pub mod sites;
mod waiting;

pub use waiting::Request;

use crate::report::Report;
use crate::report::counting::Counting;
use crate::server::{Context, Requester};
use chunks::inventory::Inventory;
use chunks::maintenance::Evacuations;
use chunks::repair::Repair;
use chunks::sets::SetQueue;
use clients::delegations::Delegations;
use clients::leases::Leases;
use clients::sessions::Sessions;
use cluster::events::Events;
use cluster::health::HealthWatch;
use cluster::license::LicenseWatch;
use cluster::log_check::LogCheck;
use cluster::quorum::Quorum;
use phase::Phase;
use reads::Reads;
use servers::changes::Change;
use servers::registry::{CsRegistry, GRACE_PER_SHARD};
use shards::{ConnId, Timestamp};
use std::net::SocketAddr;
use std::time::Duration;
use waiting::{Deadline, Read, Waiting};
use wire::hello::Peer;
use wire::mds_api::Severity;
use wire::{MdsId, Status};

/// Pause between entries of the event log about wrong passwords.
const WARN_AGAIN: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Master {
    term: u64,
    since: Timestamp,
    ready: bool,
    /// When the jobs of that period are due next.
    half_second_at: Timestamp,
    reads: Reads<Read>,
    waiting: Waiting,
    sessions: Sessions,
    leases: Leases,
    writer_queue: clients::writer_queue::WriterQueue,
    truncations: files::truncations::Truncations,
    delegations: Delegations,
    forks: chunks::forks::Forks,
    stretches: chunks::stretches::BegunStretches,
    announcements: chunks::new_chunks::Announcements,
    lossy: chunks::lossy::LossyChunks,
    damaged: chunks::salvage::DamagedChunks,
    freezes: files::freezes::Freezes,
    schedules: files::schedules::Schedules,
    registry: CsRegistry,
    progress: servers::progress::ProgressWatch,
    topology: servers::topology::Topology,
    position_keeper: servers::position_keeper::PositionKeeper,
    replica_writes: servers::replica_writes::ReplicaWrites,
    targets: cluster::targets::Targets,
    inventory: Inventory,
    sets: SetQueue,
    scan_budget: chunks::scan_budget::ScanBudget,
    repair: Repair,
    copy_rates: cluster::copy_rates::CopyRates,
    early_expiry: files::trash::EarlyExpiry,
    quota_expiry: files::kept_volumes::QuotaExpiry,
    kept_snapshots: files::kept_snapshots::KeptSnapshots,
    coding: chunks::coding::Coding,
    evacuations: Evacuations,
    stop_grants: clients::hosts::StopGrants,
    fencing: clients::hosts::Fencing,
    expiries: clients::hosts::Expiries,
    fence_requests: clients::hosts::FenceRequests,
    removals: chunks::removal::Removals,
    quorum: Quorum,
    leadership: cluster::leadership::Leadership,
    split: servers::split::SplitWatch,
    license: LicenseWatch,
    limits: files::limits::LimitWatch,
    space: files::space::SpaceWatch,
    usage: files::usage::UsageWatch,
    volumes: clients::volumes::Volumes,
    counting: Counting,
    volume_scan: crate::report::volumes::VolumeScan,
    events: Events,
    health: HealthWatch,
    recovery: cluster::recovery::Recovery,
    archive: cluster::archive::Archiving,
    log_check: LogCheck,
}

impl Master {
    /// `served_at`: when this server last knew a master that served.
    pub fn new(term: u64, served_at: Option<Timestamp>, now: Timestamp) -> Master {
        let log_check = LogCheck::new(served_at, now);
        Master { term, since: now, registry: CsRegistry::new(now), log_check, ..Master::default() }
    }

    pub fn term(&self) -> u64 {
        self.term
    }

    fn phase(&self, cx: &Context<'_>) -> Phase {
        if self.serves() { self.registry.phase(cx) } else { Phase::STARTING }
    }

    /// [`Phase::serves`], for a caller without a context.
    pub fn serves(&self) -> bool {
        self.ready && !self.log_check.holds()
    }

    /// Whether the state holds all that earlier masters committed.
    pub fn is_caught_up(&self) -> bool {
        self.ready || self.log_check.is_searching()
    }

    /// Whether the pool of placement agrees with one that is computed anew.
    pub fn has_right_pool(&self, state: &crate::state::State) -> bool {
        self.topology.is_right(state, &self.registry)
    }

    /// What the master has heard of the other metadata servers.
    pub fn quorum(&mut self) -> &mut Quorum {
        &mut self.quorum
    }

    /// The entries behind this one must stay in memory for the archive.
    pub fn needs_log_behind(&self, now: Timestamp) -> Option<u64> {
        self.archive.needs_log_behind(now)
    }

    /// The queries of usage records for which the server has to read its file.
    pub fn take_usage_reads(
        &mut self,
    ) -> Vec<(Requester, crate::state::usage::Part, files::usage::Selection)> {
        self.usage.take_reads()
    }

    /// The cluster as administrators see it.
    pub fn report<'a, 'c>(&'a self, cx: &'a Context<'c>) -> Report<'a, 'c> {
        Report {
            cx,
            since: self.since,
            servers: self.registry.servers(cx),
            sessions: &self.sessions,
            inventory: &self.inventory,
            repair: &self.repair,
            quorum: &self.quorum,
            license: &self.license,
            counting: &self.counting,
            watch: &self.health,
            volumes: &self.volumes,
            schedules: &self.schedules,
            archive: &self.archive,
            log_check: &self.log_check,
        }
    }

    /// The programs that serve metrics. `None` while a new master may not have heard from all of them.
    pub fn targets(&self, cx: &Context<'_>) -> Option<Vec<::metrics::Target>> {
        let is_complete =
            self.phase(cx).serves() && self.registry.age(cx.now()) >= cluster::targets::ALL_REPORTED_AFTER;
        is_complete.then(|| self.targets.list(&self.sessions, cx.state))
    }

    /// Begins to serve, once the state holds all that earlier masters committed.
    pub fn become_ready(&mut self, cx: &mut Context<'_>) {
        if self.is_caught_up() || !cx.consensus.caught_up() || cluster::upgrade::awaits_first_level(cx) {
            return;
        }
        if cluster::leadership::witness_must_yield(cx) {
            return;
        }
        assert!(!cx.state.is_below_oldest_level(), "a master serves at feature level {}", cx.state.level());
        self.expect_peers(cx);
        // Before the search: if this server has moved, the chunk servers find it only by its recorded address.
        cluster::quorum::complete_first_quorum(cx);
        self.log_check.begin(cx);
        if self.log_check.is_searching() { self.dispatch_early(cx) } else { self.take_office(cx) }
    }

    /// Starts the times within which clients and chunk servers have to come.
    fn expect_peers(&mut self, cx: &Context<'_>) {
        let now = cx.now();
        let clients = cx.state.leases().clients().into_iter().map(|c| c.client);
        self.sessions = Sessions::new(clients, now, cx.state.cluster().believed_timeout());
        self.fencing = clients::hosts::Fencing::new(cx.state, now);
        self.expiries = clients::hosts::Expiries::new(&mut self.fencing, cx.state, now);
        self.registry = CsRegistry::new(now);
        self.topology.invalidate();
        let shards =
            cx.state.cluster().cs_list().filter(|(_, r)| !r.dropped).map(|(_, r)| u32::from(r.shards));
        self.registry.grace += GRACE_PER_SHARD * shards.sum::<u32>();
    }

    fn take_office(&mut self, cx: &mut Context<'_>) {
        self.ready = true;
        tracing::info!(mds = cx.me.0, term = self.term, "mds_is_master");
        cluster::nodes::complete_foundation(cx);
        cluster::encryption::propose_default(cx.state.level(), cx);
        let message = format!("MDS#{} at {} became master", cx.me, cx.config.control.addr);
        cx.log_event("JRN", Severity::Info, message);
        self.dispatch_early(cx);
    }

    /// Sends everybody who waits to the next master.
    pub fn step_down(mut self, cx: &mut Context<'_>) {
        tracing::info!(mds = cx.me.0, term = self.term, "mds_is_master_no_more");
        cx.net.withhold(None, cx.io);
        for waiter in cx.proposals.drain() {
            cx.refuse_waiter(waiter);
        }
        for group in self.sets.drain() {
            cx.not_master(group.requester);
        }
        for read in self.reads.drain() {
            cx.not_master(read.requester);
        }
        self.forks.redirect(cx);
        self.freezes.redirect(cx);
        self.space.redirect(cx);
        self.waiting.redirect(cx);
    }

    /// This process was suspended: messages that arrived during the pause have not been read yet.
    pub fn stood_still(&mut self, pause: Duration, now: Timestamp) {
        self.sessions.stood_still(pause, now);
        self.registry.stood_still(pause, now);
    }

    /// Chunk servers were cut off and will connect again: they get the grace time of a new master.
    pub fn expect_chunk_servers(&mut self, now: Timestamp) {
        self.registry.stood_still(Duration::ZERO, now);
    }

    /// A request of an authenticated peer: refused, kept for later, or carried out.
    pub fn request(&mut self, requester: Requester, request: Request, cx: &mut Context<'_>) {
        if let Request::Mds(request) = &request {
            cx.times.begins(requester.conn, &requester.head, request, cx.io.now());
        }
        if self.is_caught_up() && !cluster::leadership::witness_must_yield(cx) {
            self.dispatch(requester, request, cx);
        } else {
            self.keep_early(requester, request, cx);
        }
    }

    fn keep_early(&mut self, requester: Requester, request: Request, cx: &mut Context<'_>) {
        if self.waiting.takes_early() {
            self.waiting.keep_early(requester, request);
        } else {
            cx.refuse(requester, Status::NotReady, "the new master is not ready yet: try again".into());
        }
    }

    fn dispatch_early(&mut self, cx: &mut Context<'_>) {
        for (requester, request) in self.waiting.take_early() {
            self.dispatch(requester, request, cx);
        }
    }

    fn dispatch(&mut self, requester: Requester, request: Request, cx: &mut Context<'_>) {
        self.reads.notice_pause(cx.now());
        let Some(request) = self.screen(requester, request, cx) else { return };
        match request {
            // An answer lets a shard accept writes, although another master may have revoked their leases.
            Request::Cs(_) if self.reads.is_unconfirmed() => self.waiting.keep_early(requester, request),
            Request::Mds(request) => {
                cx.times.of_clients += 1;
                self.on_mds_request(requester, request, Deadline::Fresh, cx);
            }
            Request::Cs(request) => {
                cx.times.of_cs += 1;
                self.on_cs_request(requester, request, cx);
            }
            Request::Sets(_) => self.read(requester, request, Deadline::Fresh, cx),
        }
    }

    /// A connection is gone. If it was a shard's, its chunk server is inactive from this moment.
    pub fn disconnected(&mut self, conn: ConnId, peer: Peer, cx: &mut Context<'_>) {
        self.sessions.disconnected(conn);
        self.waiting.disconnected(conn);
        if let Peer::Client { client, .. } = peer {
            self.waiting.expect_repetitions(client, cx.proposals.requests_from(conn));
        }
        self.log_check.disconnected(conn);
        if self.log_check.is_searching() {
            self.waiting.drop_early(conn);
        }
        self.forks.disconnected(conn);
        self.freezes.disconnected(conn);
        self.space.disconnected(conn);
        self.fence_requests.disconnected(conn);
        if let Peer::CsShard { cs, .. } = peer {
            self.archive.disconnected(cs, conn, cx.now());
            self.fencing.shard_left(conn, &self.registry, cx.state, cx.now());
            self.expiries.shard_left(conn);
        }
        if matches!(peer, Peer::CsShard { .. })
            && let Some(cs) = self.registry.disconnected(conn, cx.now())
        {
            self.announce(cs, Change::Session, cx);
            // A later master has to know the position of its journal when it returns.
            self.inventory.note_journals_soon(cx.now());
            self.retry_for_peers(cx);
        }
    }

    /// A metadata server reports all others to which it has no connection.
    pub fn peers_down(&mut self, from: MdsId, down: Vec<MdsId>, cx: &Context<'_>) {
        self.health.paths.mds_report(from, down, cx);
    }

    /// A metadata server reports the others that answer it.
    pub fn peers_heard(&mut self, heard: &[wire::master_route::PeerHeard], cx: &Context<'_>) {
        self.health.master_paths.note_heard(heard, cx);
    }

    /// Brings what [`Report::health`] reads up to date, as far as a few milliseconds of work can.
    fn survey(&mut self, is_asked_for: bool, cx: &Context<'_>) {
        self.health.policies.advance(cx.state);
        if let Some(part) = self.report(cx).recount(is_asked_for) {
            self.counting.add(part, cx.now());
        }
    }

    /// Closes the connection of a chunk server's shard.
    fn drop_shard(&mut self, conn: ConnId, why: &str, cx: &mut Context<'_>) {
        for event in cx.net.drop_conn(conn, why, cx.io) {
            if let crate::net::NetEvent::Gone { conn, peer, why } = event {
                crate::server::log_disconnection(peer, &why);
                self.disconnected(conn, peer, cx);
            }
        }
    }

    /// `last`: further attempts from there are refused for a while. Of the others one entry a second is enough.
    pub fn wrong_password(&mut self, from: SocketAddr, last: bool, cx: &mut Context<'_>) {
        if self.phase(cx).serves() && (last || self.events.may_log("passwords", WARN_AGAIN, cx.now())) {
            let more = if last { "; further attempts from there are refused for a minute" } else { "" };
            cx.log_event(
                "MDS",
                Severity::Warn,
                format!("Wrong password from {} (auth-node){more}", from.ip()),
            );
        }
    }
}
