//! The running server: handles events, carries out raft's batches, applies committed commands to the state.
//!
//! After every event [`Server::pump`] runs until raft has nothing more to do. A mutation is answered when its entry is
//! applied; by then the entry is durable on a majority.

mod authors;
mod batch;
mod clocks;
mod context;
pub mod fence;
mod keys;
mod members;
mod metrics;
mod pace;
mod proposals;
mod requests;
pub mod site_reports;
mod times;
mod upgrade;
mod usage;
mod usage_file;

pub use clocks::MAX_SKEW_MS;
pub use context::{Context, Requester};
pub use pace::Pace;
pub use proposals::Waiter;

use self::clocks::Clocks;
use self::proposals::Proposals;
use self::times::Times;
use self::upgrade::{CONTROL_OP, Recorder};
use self::usage::Usage;
use crate::archive::LogHashes;
use crate::master::Master;
use crate::net::{Net, NetEvent, Roll};
use crate::node::{HAND_OVER, MdsConfig};
use crate::raft::consensus::{Batch, Consensus, HUNG_TICKS, TICK};
use crate::raft::log_file::{LogEvent, LogFile};
use crate::raft::snapshot::SnapshotMeta;
use crate::raft::transfer::{self, Inbox, Outbox, TRANSFER_OP};
use crate::raft::{Entry, EntryType, Message, MessageType, Snapshot, codec};

use crate::state::{Author, Command, Effect, Internal, Op, Outcome, RightsOp, State};
use health::ClockOwner;
use shards::mutant::{Mutant, on};
use shards::service::REMOVED;
use shards::{Buf, ConnId, Event, Io, TimerId, Timestamp};
use std::collections::BTreeSet;
use std::time::Duration;
use wire::hello::{Peer, Rules};
use wire::master_route::PeerHeard;
use wire::mds_api::{KeyStep, MdsLoad};
use wire::{Frame, Head, Kind, MdsId, Status};

const TICK_TIMER: TimerId = TimerId(0x04 << 56 | 1);
/// Only wakes the server, so that the master proposes its batch.
const BATCH_TIMER: TimerId = TimerId(0x04 << 56 | 2);

/// Snapshots are spaced by at least one log entry per this many files and chunks: a large state takes long to write.
const ROWS_PER_ENTRY: u64 = 4;
/// One more entry is kept after a snapshot per this many files and chunks: receiving a large one takes longer.
const ROWS_PER_KEPT_ENTRY: u64 = 256;
/// A tick this late means that the process or its machine was suspended.
const STOOD_STILL: Duration = Duration::from_secs(1);
/// Pause after a snapshot file could not be written.
const SNAPSHOT_RETRY: Duration = Duration::from_secs(5);
/// The status of the raft frames of a master that does not serve yet. Its successor has to check the log too.
const UNCHECKED_STATUS: Status = Status::NotReady;

pub struct Server {
    config: MdsConfig,
    me: MdsId,
    consensus: Consensus,
    state: State,
    hashes: LogHashes,
    /// Index of the last applied log entry, including raft's own entries, which the state does not see.
    applied: u64,
    /// Servers removed from the cluster. Replicated like the state.
    removed: BTreeSet<MdsId>,
    net: Net,
    master: Option<Master>,
    proposals: Proposals,
    times: Times,
    usage: Usage,
    usage_file: usage_file::UsageFile,
    started_at: Timestamp,
    /// When another metadata server last sent a raft message or a ping.
    peer_heard: Timestamp,
    /// When this server last followed a master that served, or was that master and had a follower.
    served_at: Option<Timestamp>,
    ticked_at: Timestamp,
    pace: Pace,
    /// What was committed at the last tick; in how many ticks this server, as the master, had not applied that, less those
    /// in which it had.
    held_up: (u64, u32),
    log: LogFile,
    outbox: Outbox,
    inbox: Inbox,
    /// Raft asked for a newer snapshot than the newest one, or the newest one is damaged.
    wants_newer: bool,
    /// The last entry that has raised the feature level. Once a snapshot covers it, this server never again applies an
    /// entry of the level before.
    level_raised_at: u64,
    stopping: Option<Timestamp>,
    /// Not 0: the last snapshot could not be written.
    snapshot_not_before: Timestamp,
    /// When to retry storing this node's renewed certificate.
    renew_at: Timestamp,
    recorder: Recorder,
    report_peers_at: Timestamp,
    clocks: Clocks,
    report_clock_at: Timestamp,
    fence: fence::Fence,
    site_reports: site_reports::SiteReports,
}

impl Server {
    pub fn new(
        config: MdsConfig,
        consensus: Consensus,
        log: LogFile,
        state: State,
        applied: u64,
        removed: Vec<MdsId>,
        generation: u64,
        io: &mut dyn Io,
    ) -> Result<Server, String> {
        let me = config.control.id;
        let net = Net::new(&config.control.cluster, config.credentials.clone(), me, generation);
        let times = Times::new(config.slow_request);
        let mut server = Server {
            clocks: Clocks::new(config.control.addr.ip(), io.wall_ms(), io.now()),
            report_clock_at: Timestamp(0),
            fence: fence::Fence::default(),
            site_reports: Default::default(),
            recorder: Recorder::new(config.control.cluster_info()),
            config,
            me,
            consensus,
            hashes: LogHashes::new(&state),
            state,
            applied,
            removed: removed.into_iter().collect(),
            net,
            master: None,
            proposals: Proposals::default(),
            times,
            usage: Usage::default(),
            usage_file: usage_file::UsageFile::open(io),
            started_at: io.now(),
            peer_heard: io.now(),
            served_at: None,
            ticked_at: io.now(),
            pace: Pace::FULL,
            held_up: (applied, 0),
            log,
            outbox: Outbox::default(),
            inbox: Inbox::default(),
            wants_newer: false,
            level_raised_at: 0,
            stopping: None,
            snapshot_not_before: Timestamp(0),
            renew_at: Timestamp(0),
            report_peers_at: Timestamp(0),
        };
        server.update_members(io);
        io.set_timer(io.now().after(TICK), TICK_TIMER);
        // The journal may say who was taken out: known before anybody connects.
        server.pump(io)?;
        server.watch_rules(io);
        Ok(server)
    }

    pub fn is_ready_master(&self) -> bool {
        self.master.as_ref().is_some_and(|m| m.is_caught_up())
    }

    pub fn has_right_pool(&self) -> bool {
        self.master.as_ref().is_none_or(|master| master.has_right_pool(&self.state))
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    /// The master, if this server is it, and what the master works with.
    fn with_context<'a>(&'a mut self, io: &'a mut dyn Io) -> (&'a mut Option<Master>, Context<'a>) {
        let cx = Context {
            me: self.me,
            config: &self.config,
            state: &self.state,
            hashes: &self.hashes,
            removed: &self.removed,
            load: self.usage.load,
            pace: self.pace,
            clocks: &self.clocks,
            consensus: &mut self.consensus,
            proposals: &mut self.proposals,
            net: &mut self.net,
            times: &mut self.times,
            io,
        };
        (&mut self.master, cx)
    }

    /// Reacts to a change of this server's role in raft.
    fn check_role(&mut self, io: &mut dyn Io) {
        let (leads, term) = (self.consensus.is_leader(), self.consensus.term());
        if let Some(master) = self.master.take_if(|m| !leads || m.term() != term) {
            master.step_down(&mut self.with_context(io).1);
            // Chunk servers look for the new master when their connection ends.
            for conn in self.net.cs_conns() {
                let events = self.net.drop_conn(conn, "not the master any more", io);
                self.on_net(events, io);
            }
        }
        if leads && self.master.is_none() {
            tracing::info!(mds = self.me.0, term, "mds_leads");
            self.master = Some(Master::new(term, self.served_at, io.now()));
        }
        if let (Some(master), mut cx) = self.with_context(io) {
            master.become_ready(&mut cx);
        }
    }

    pub fn has_relayed_shard(&self) -> bool {
        self.net.relayed_peers().any(|(peer, ..)| matches!(peer, Peer::CsShard { .. }))
    }

    pub fn is_recovering(&self) -> bool {
        self.state.recovery().is_some()
    }

    pub fn applied_digest(&self) -> (u64, u64) {
        (self.applied, self.state.digest())
    }

    /// Whether more than half of the journal is used, and snapshots that would shorten it can't be written.
    fn is_stuck(&self) -> bool {
        let (used, size) = self.log.fill();
        self.snapshot_not_before > Timestamp(0) && used > size / 2
    }

    pub fn log_range(&self) -> (u64, u64) {
        (self.consensus.first_index(), self.log.snapshot_index())
    }

    /// An error means that the server can't go on.
    pub fn handle(&mut self, event: Event<crate::MetricsRequest>, io: &mut dyn Io) -> Result<(), String> {
        match event {
            Event::Accepted { conn, peer } => self.net.accepted(conn, peer, io),
            Event::Frame { conn, frame } => {
                let events = self.net.on_frame(conn, frame, io);
                self.on_net(events, io);
            }
            Event::Closed { conn, why } => {
                self.net.end_relay(conn, io);
                let events = self.net.on_closed(conn, &why, io.now());
                self.on_net(events, io);
            }
            Event::Disk { op: fence::MARK_OP, .. } => return Err(self.fence.take_last_words()),
            Event::Disk { op: CONTROL_OP, result } => self.recorder.ended(result.map(drop), io.now()),
            Event::Disk { op, result } if op.0 >> 56 == usage_file::USAGE_OP >> 56 => {
                let output = self.usage_file.on_disk(op, result, &self.state);
                self.send_usage(output, io);
            }
            Event::Disk { op, result } if op.0 >> 56 == TRANSFER_OP >> 56 => {
                if let Some(broken) = self.outbox.on_disk(op, result, io) {
                    self.wants_newer = true; // This one can't be read.
                    self.consensus.snapshot_failed(broken);
                }
            }
            Event::Disk { op, result } => {
                let events = self.log.on_disk(op, result, io);
                self.inbox.tell(&self.log.snapshots, io);
                self.on_log(events, io)?;
            }
            Event::Timer { id: TICK_TIMER } => {
                if self.may_leave(io.now()) {
                    let me = self.me;
                    return Err(format!("MDS#{me} {REMOVED}: delete its directory"));
                }
                self.tick(io);
            }
            Event::Shutdown => self.shutdown(io),
            Event::Start | Event::Connected { .. } | Event::Timer { .. } => {}
            Event::Message(request) => self.answer_prometheus(request, io),
        }
        self.pump(io)
    }

    pub fn doing_since(&self, since: Timestamp) -> Option<&'static str> {
        self.times.last.filter(|(_, at)| *at >= since).map(|(request, _)| request)
    }

    fn tick(&mut self, io: &mut dyn Io) {
        let now = io.now();
        io.set_timer(now.after(TICK), TICK_TIMER);
        let pause = now.since(std::mem::replace(&mut self.ticked_at, now).after(TICK));
        if let Some(master) = self.master.as_mut().filter(|_| pause > STOOD_STILL) {
            master.stood_still(pause, now);
        }
        if let Some(since) = self.stopping
            && (!self.consensus.is_leader() || now.since(since) > HAND_OVER)
        {
            io.stop(Ok(()));
        }
        self.state.advance_backlogs();
        self.clocks.tick(io.wall_ms(), now);
        self.clocks.follow(self.state.cluster().running_time(), now);
        // Before raft's tick, which may forget the servers it heard from: votes and hand-over depend on them.
        if let (Some(master), mut cx) = self.with_context(io) {
            master.tick(&mut cx);
        }
        let delay = pause.max(io.now().since(now));
        self.pace = self.pace.after(delay);
        self.leave_if_disk_is_slow();
        self.consensus.set_witness(self.state.cluster().is_witness(self.me));
        self.consensus.tick();
        // Raft counts ticks between heartbeats, and the followers' ticks are on time.
        if delay > TICK {
            self.consensus.send_heartbeats();
        }
        self.watch_rules(io);
        self.usage.measure(&self.config, &self.log, self.started_at, now);
        let is_stuck = self.is_stuck();
        if let Some(master) = &mut self.master {
            master.quorum().heard(self.me, self.usage.load, is_stuck);
        }
        let events = self.net.tick(&self.usage.load, is_stuck, io);
        self.on_net(events, io);
        let consensus = &self.consensus;
        for late in self.outbox.sweep(io.now(), &|id| consensus.awaits_snapshot(id)) {
            self.consensus.snapshot_failed(late);
        }
        self.inbox.sweep(io.now());
        self.net.set_relay_target(self.master_to_relay_to(), io);
        self.report_peers_down(io);
        let output = self.usage_file.tick(&self.state, io);
        self.send_usage(output, io);
        self.update_mds_list();
        self.follow_metrics_port();
        self.report_clock(io);
        self.report_site(io);
    }

    fn report_site(&mut self, io: &mut dyn Io) {
        let mut reports = std::mem::take(&mut self.site_reports);
        let (master, mut cx) = self.with_context(io);
        if let (Some(report), Some(master)) = (reports.tick(&mut cx), master) {
            master.site_reported(cx.me, report, &mut cx);
        }
        self.site_reports = reports;
    }

    /// The others commit without this server, but it applies only what it has written: while it is the master, everybody
    /// waits for its disk. One that hangs reports no error. If all disks are equally slow, a majority is rarely faster.
    fn leave_if_disk_is_slow(&mut self) {
        let (committed, ticks) = self.held_up;
        let is_late = self.consensus.is_leader() && self.applied < committed;
        let ticks = if is_late { ticks + 1 } else { ticks.saturating_sub(1) };
        self.held_up = (self.consensus.commit(), ticks);
        let may_lead = |id| id != self.me && !self.state.cluster().is_witness(id);
        if ticks >= HUNG_TICKS && self.consensus.hand_over(may_lead) {
            self.held_up.1 = 0;
            tracing::error!(
                "disk_slow: writes to the journal hang, or take far longer than on others; another server takes over"
            );
        }
    }

    /// Applies changes of encryption, password, rights, level and removed nodes in the state to the network layer.
    fn watch_rules(&mut self, io: &mut dyn Io) {
        let master =
            self.consensus.leader().and_then(|id| members::client_addr_of(id, &self.state, &self.config));
        // Until the first master has written the password to the state, the one this server was made with applies.
        let foundation = self.config.foundation.as_ref().map(|f| &f.password);
        self.net.set_gate(
            self.state.cluster().nodes().password().or(foundation),
            master,
            self.consensus.is_leader(),
            io,
        );
        let encrypts = crate::master::cluster::encryption::is_on(&self.state, &self.config);
        let rules = Rules {
            encrypts,
            taken_out: self.state.cluster().nodes().taken_out(),
            cluster_info: self.cluster_info(),
        };
        let mut events = self.net.set_rules(rules, io);
        let tokens = self.state.cluster().rights().token_digests(io.wall_ms());
        let roll = Roll {
            rights_update: self.state.cluster().rights().rights_update(),
            tokens,
            mds: self.state.cluster().nodes_of_mds(),
        };
        events.extend(self.net.set_roll(roll, io));
        self.on_new_terms(events, io);
        self.renew_own(io);
    }

    /// Connections were closed as encryption, keys or removed nodes have changed. Most chunk servers come back at once: they
    /// get the grace time of a new master for that.
    fn on_new_terms(&mut self, events: Vec<NetEvent>, io: &mut dyn Io) {
        let is_cs = |event: &NetEvent| matches!(event, NetEvent::Gone { peer: Peer::CsShard { .. }, .. });
        if let Some(master) = self.master.as_mut().filter(|_| events.iter().any(is_cs)) {
            master.expect_chunk_servers(io.now());
        }
        self.on_net(events, io);
    }

    fn shutdown(&mut self, io: &mut dyn Io) {
        let me = self.me;
        let handing_over =
            self.consensus.is_leader() && self.with_context(io).1.hand_over_to_any(|id| id != me);
        tracing::info!(mds = self.me.0, handing_over, "mds_stopping");
        if handing_over {
            self.stopping = Some(io.now());
        } else {
            io.stop(Ok(()));
        }
    }

    /// Works until raft has nothing more to do.
    fn pump(&mut self, io: &mut dyn Io) -> Result<(), String> {
        if let Some(entry) = self.consensus.lost_entry() {
            let (me, last, cluster) = (self.me, self.consensus.last_index(), &self.config.control.cluster);
            return Err(format!(
                "raft-journal ends at entry {last}, but MDS#{me} has acknowledged entry {entry}: the file is an old \
                 copy, or the disk has lost writes. Replace this server: 'pstorage -c {cluster} rm-mds {me}', then \
                 'pstorage -c {cluster} add-mds' with an empty directory"
            ));
        }
        loop {
            self.check_role(io);
            if let (Some(master), mut cx) = self.with_context(io) {
                master.launch(&mut cx);
                for (requester, part, selection) in master.take_usage_reads() {
                    let output = self.usage_file.query(requester, part, selection, &self.state, io);
                    self.send_usage(output, io);
                }
            }
            let Some(batch) = self.consensus.next_batch() else { break };
            self.carry_out(batch, io)?;
        }
        let applied = self.applied;
        if let (Some(master), mut cx) = self.with_context(io) {
            master.serve_reads(applied, &mut cx);
            master.hurry_archive(&mut cx);
            if let Some(reason) = master.take_outdated() {
                self.stop_as_outdated(&reason, io);
            }
        }
        // By now raft has installed the snapshot that arrived, or does not need it.
        self.inbox.settle(&mut self.log.snapshots, io);
        self.snapshots(io);
        self.watch_cluster_info(io)
    }

    /// The followers stop too. They have the same log, and the next master would take it for checked.
    fn stop_as_outdated(&mut self, reason: &str, io: &mut dyn Io) {
        let notice = Frame::bare(Head { status: fence::OUTDATED_STATUS, ..Head::new(Kind::Raft, 0) });
        for (mds, _) in self.consensus.members() {
            self.net.send_to(mds, &notice, io);
        }
        self.fence.mark_outdated(reason, &self.config.control, io);
    }

    /// A server that has no entry of the master's term may be the one with the newest log.
    fn master_is_outdated(&mut self, mds: MdsId, io: &mut dyn Io) {
        let last_term = self.consensus.term_of(self.consensus.last_index());
        if self.consensus.leader() == Some(mds) && last_term == Some(self.consensus.term()) {
            let reason = format!("MDS#{mds} has found that as the master, and this server has the same log");
            self.fence.mark_outdated(&reason, &self.config.control, io);
        }
    }

    fn carry_out(&mut self, batch: Batch, io: &mut dyn Io) -> Result<(), String> {
        self.send_raft(batch.messages, io);
        if let Some(snapshot) = batch.snapshot {
            self.install(&snapshot, io)?;
        }
        if let Some(persist) = batch.persist {
            self.log.append(persist, io);
        }
        if let Some(last) = batch.committed.last().map(|e| e.index) {
            for entry in batch.committed {
                self.apply(entry, io)?;
            }
            self.consensus.applied(last);
        }
        if let Some(master) = &mut self.master {
            for (number, index) in batch.reads {
                master.confirmed(number, index);
            }
        }
        Ok(())
    }

    fn on_log(&mut self, events: Vec<LogEvent>, io: &mut dyn Io) -> Result<(), String> {
        for event in events {
            match event {
                LogEvent::Durable(number) => {
                    let messages = self.consensus.durable(number);
                    self.send_raft(messages, io);
                }
                LogEvent::SnapshotStored { installed } => {
                    let index = self.log.snapshot_index();
                    tracing::info!(index, installed, "snapshot_stored");
                    self.offer();
                    self.wants_newer = false;
                    self.snapshot_not_before = Timestamp(0);
                    if installed {
                        let messages = self.consensus.installed();
                        self.send_raft(messages, io);
                    }
                    let needed = self.outbox.oldest_index().map_or(index, |oldest| oldest.min(index));
                    let unarchived =
                        self.master.as_ref().and_then(|master| master.needs_log_behind(io.now()));
                    let needed = unarchived.map_or(needed, |unarchived| unarchived.min(needed));
                    let kept = self.config.keep_entries.max(self.rows() / ROWS_PER_KEPT_ENTRY);
                    self.consensus.compact(needed.saturating_sub(kept), needed);
                    self.hashes.forget_before(self.consensus.first_index() - 1);
                }
                // Without a journal the server could only pile up entries in memory.
                LogEvent::SnapshotFailed(why) if self.log.is_full() => {
                    return Err(format!(
                        "{why}, and the journal is full: this server can't record changes. Free some space in its \
                         directory and restart it; the other metadata servers continue while they have a quorum"
                    ));
                }
                LogEvent::SnapshotFailed(why) => {
                    tracing::error!(why, "snapshot_failed: free some space: the raft log can't be compacted");
                    if let Some(conn) = self.inbox.give_up() {
                        let events = self.net.drop_conn(conn, &why, io);
                        self.on_net(events, io);
                    }
                    self.snapshot_not_before = io.now().after(SNAPSHOT_RETRY);
                }
                LogEvent::Broken(why) => return Err(why),
            }
        }
        Ok(())
    }

    /// Whether this server is the master, and has checked its log or had no need to.
    fn serves(&self) -> bool {
        self.master.as_ref().is_some_and(|master| master.term() == self.consensus.term() && master.serves())
    }

    fn send_raft(&mut self, messages: Vec<Message>, io: &mut dyn Io) {
        let status = if self.consensus.is_leader() && !self.serves() { UNCHECKED_STATUS } else { Status::Ok };
        let head = Head { status, ..Head::new(Kind::Raft, 0) };
        for message in messages {
            let to = MdsId(message.to);
            let sent = if message.get_msg_type() == MessageType::MsgSnapshot {
                self.send_snapshot(to, message, io)
            } else {
                let meta = codec::encode_message(&message);
                self.net.send_to(to, &Frame::new(head, &meta, Buf::empty()), io)
            };
            if !sent {
                self.consensus.report_unreachable(to);
            }
        }
    }

    fn send_snapshot(&mut self, to: MdsId, message: Message, io: &mut dyn Io) -> bool {
        let index = message.get_snapshot().get_metadata().index;
        match (self.log.snapshots.newest(), self.net.line(to)) {
            (Some(newest), Some(conn)) if newest.meta.index == index => {
                self.outbox.begin(to, conn, newest, self.log.snapshots.file(newest.slot), message, io);
                true
            }
            _ => {
                self.consensus.snapshot_failed(to);
                false
            }
        }
    }

    /// Takes a snapshot if the journal or the log has grown enough, the level has risen, or a lagging server needs a
    /// newer one.
    fn snapshots(&mut self, io: &mut dyn Io) {
        let is_leader = self.consensus.is_leader();
        if self.consensus.wants_snapshot() && is_leader {
            self.wants_newer = !self.offer();
        }
        if !is_leader {
            self.outbox.clear();
            self.consensus.offer_snapshot(None);
        }
        let since = self.applied.saturating_sub(self.log.snapshot_index());
        let due = self.log.wants_snapshot()
            || since >= self.snapshot_entries()
            || self.wants_newer
            || self.level_raised_at > self.log.snapshot_index();
        let store = &self.log.snapshots;
        if !due || since == 0 || store.is_writing() || io.now() < self.snapshot_not_before {
            return;
        }
        let Some(slot) = store.free_slot(&|slot| self.outbox.uses(slot)) else {
            // All free files are being sent. Transfers are aborted only if the journal is full.
            if self.log.is_full() {
                for cut_off in self.outbox.clear() {
                    self.consensus.snapshot_failed(cut_off);
                }
            }
            return;
        };
        self.wants_newer = false;
        let meta = self.snapshot_meta();
        tracing::info!(index = meta.index, "snapshot_begun");
        self.log.snapshots.begin(slot, meta, self.state.snapshot(), io);
    }

    /// The larger the state, the more changes a new snapshot must be worth.
    fn snapshot_entries(&self) -> u64 {
        self.config.snapshot_entries.max(self.rows() / ROWS_PER_ENTRY)
    }

    fn rows(&self) -> u64 {
        self.state.namespace().file_count() + self.state.chunks().count()
    }

    /// Lets raft send the newest snapshot. False if raft already had it.
    fn offer(&mut self) -> bool {
        let newest = self.log.snapshots.newest().filter(|_| self.consensus.is_leader());
        let Some(meta) = newest.map(|newest| newest.meta.for_raft()) else { return false };
        self.consensus.offer_snapshot(Some(meta))
    }

    fn snapshot_meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            index: self.applied,
            term: self.consensus.term_of(self.applied).expect("the term of an applied entry is kept"),
            conf: self.consensus.conf(),
            removed: self.removed.iter().copied().collect(),
            level: self.state.level(),
        }
    }

    /// Replaces the state with the master's.
    fn install(&mut self, snapshot: &Snapshot, io: &mut dyn Io) -> Result<(), String> {
        let index = snapshot.get_metadata().index;
        let arrived = self.inbox.accept(index).ok_or_else(|| format!("no snapshot {index} has arrived"))?;
        let (meta, state) = arrived;
        self.hashes = LogHashes::new(&state);
        self.state = state;
        tracing::info!(mds = self.me.0, index, "snapshot_installed");
        self.applied = index;
        self.removed = meta.removed.iter().copied().collect();
        self.log.snapshots.seal(meta, io);
        self.update_members(io);
        Ok(())
    }

    fn apply(&mut self, entry: Entry, io: &mut dyn Io) -> Result<(), String> {
        assert!(entry.index > self.applied, "entry {} applied after {}", entry.index, self.applied);
        self.applied = entry.index;
        if entry.get_entry_type() != EntryType::EntryNormal {
            self.consensus.apply_conf_change(&entry);
            self.update_members(io);
            return Ok(());
        }
        if entry.get_data().is_empty() {
            return Ok(()); // raft's own: the first entry of a term
        }
        let (author, mut commands) = crate::entry::decode(entry.get_data())
            .map_err(|why| format!("log entry {}: {why}", entry.index))?;
        if on(Mutant::FollowersCutBatches) && self.master.is_none() {
            commands.truncate(1);
        }
        let author = author.filter(|_| !on(Mutant::FollowersDropAuthors) || self.master.is_some());
        for command in &commands {
            self.apply_command(&entry, command, author.as_ref(), io);
        }
        self.hashes.applied(entry.get_data(), &mut self.state);
        Ok(())
    }

    fn apply_command(&mut self, entry: &Entry, command: &Command, author: Option<&Author>, io: &mut dyn Io) {
        let level = self.state.level();
        let outcome = self.state.apply_by(entry.index, command, author);
        self.note_members(command, &outcome, io);
        // A new cluster has no servers yet, and no entries before its first level.
        if self.state.level() > level && self.state.cluster().mds_list().next().is_some() {
            self.level_raised_at = entry.index;
        }
        if matches!(
            command,
            Command::Client { op: Op::TakeOut { .. } | Op::ChangeKey(KeyStep::Begin(_)), .. }
                | Command::Internal { op: Internal::RaiseLevel { .. }, .. }
        ) || matches!(command, Command::Client { op: Op::Rights(op), .. } if matches!(**op, RightsOp::Change(_)))
        {
            self.watch_rules(io); // Now, not with the next tick.
        }
        if let (Some(master), mut cx) = self.with_context(io) {
            master.applied(entry.index, entry.term, outcome, &mut cx);
        }
    }

    /// Handles the effects that concern every server, not only the master.
    fn note_members(&mut self, command: &Command, outcome: &Outcome, io: &mut dyn Io) {
        // `SetMds` may change an address, and has no effect that says so.
        let mut changed = match command {
            Command::Internal { op, .. } => matches!(op, Internal::SetMds { .. }),
            Command::Client { op: Op::Admin(op), .. } => matches!(**op, Internal::SetMds { .. }),
            Command::Client { .. } => false,
        };
        for effect in &outcome.effects {
            match effect {
                Effect::MdsChanged { id, removed: true } => changed |= self.removed.insert(*id),
                Effect::MdsChanged { .. } => changed = true,
                _ => {}
            }
        }
        if changed {
            self.update_members(io);
        }
    }

    fn on_net(&mut self, events: Vec<NetEvent>, io: &mut dyn Io) {
        for event in events {
            match event {
                NetEvent::LineDown { mds } => {
                    self.consensus.report_unreachable(mds);
                    if self.outbox.line_down(mds) {
                        self.consensus.snapshot_failed(mds);
                    }
                }
                NetEvent::Superseded => self.fence.supersede(self.me, io),
                NetEvent::Distrust => self.reload_own(io),
                NetEvent::Newcomer { conn, frame } => self.on_newcomer(conn, frame, io),
                NetEvent::WrongPassword { from, last } => {
                    tracing::warn!(ip = %from.ip(), last, "wrong_password");
                    if let (Some(master), mut cx) = self.with_context(io) {
                        master.wrong_password(from, last, &mut cx);
                    }
                }
                NetEvent::Gone { conn, peer, why } => self.gone(conn, peer, &why, io),
                NetEvent::Frame { conn, peer, frame } => self.on_frame(conn, peer, frame, io),
            }
        }
    }

    fn gone(&mut self, conn: ConnId, peer: Peer, why: &str, io: &mut dyn Io) {
        self.inbox.forget(conn);
        self.times.gone(conn);
        log_disconnection(peer, why);
        if let (Some(master), mut cx) = self.with_context(io) {
            master.disconnected(conn, peer, &mut cx);
        }
    }

    fn on_frame(&mut self, conn: ConnId, peer: Peer, frame: Frame, io: &mut dyn Io) {
        let outcome = match (frame.head.kind, peer) {
            (Kind::Raft, Peer::Mds { mds, .. }) => self.on_raft(mds, &frame, io),
            (Kind::Ping, Peer::Mds { mds, .. }) => wire::decode!(MdsLoad, &frame.meta).map(|load| {
                self.peer_heard = io.now();
                if let (Some(master), cx) = self.with_context(io) {
                    master.quorum().pinged(mds, load, frame.head.status == Status::NoSpace, &cx);
                }
            }),
            (Kind::PeersDown, Peer::Mds { mds, .. }) => wire::decode!(Vec<MdsId>, &frame.meta).map(|down| {
                if let (Some(master), cx) = self.with_context(io) {
                    master.peers_down(mds, down, &cx);
                }
            }),
            (Kind::Site, Peer::Mds { mds, .. }) => {
                wire::decode!(wire::mds_api::SiteReport, &frame.meta).map(|report| {
                    self.site_reports.heard(mds, io.now());
                    if let (Some(master), mut cx) = self.with_context(io) {
                        master.site_reported(mds, report, &mut cx);
                    }
                })
            }
            (Kind::PeersHeard, Peer::Mds { .. }) => wire::decode!(Vec<PeerHeard>, &frame.meta).map(|heard| {
                if let (Some(master), cx) = self.with_context(io) {
                    master.peers_heard(&heard, &cx);
                }
            }),
            (Kind::UsagePart, Peer::Mds { mds, .. }) => wire::decode!(u64, &frame.meta)
                .map(|offset| self.usage_file.on_peer(mds, offset, frame.payload.clone(), &self.state, io)),
            (Kind::Clock, Peer::Mds { mds, .. }) => Ok(self.on_clock(conn, ClockOwner::Mds(mds), &frame, io)),
            (Kind::Clock, Peer::CsShard { cs, .. }) => {
                Ok(self.on_clock(conn, ClockOwner::Cs(cs), &frame, io))
            }
            // The last one could not be stored, or raft has it and waits until it is. The master, who hears nothing, tries
            // again after half a minute.
            (Kind::RaftSnapshot | Kind::RaftSnapshotDone, Peer::Mds { .. })
                if io.now() < self.snapshot_not_before || self.log.snapshots.is_installing() =>
            {
                Ok(())
            }
            (Kind::RaftSnapshot, Peer::Mds { .. }) => {
                self.peer_heard = io.now();
                let taken = self.inbox.piece(conn, &frame, &mut self.log.snapshots, io);
                taken.inspect_err(|_| transfer::refuse(conn, &frame, io))
            }
            (Kind::RaftSnapshotTaken, Peer::Mds { mds, .. }) => {
                let is_newest = frame.head.request == self.log.snapshot_index();
                if is_newest && frame.head.status != Status::Ok {
                    self.wants_newer = true;
                    if let (Some(_), mut cx) = self.with_context(io) {
                        cx.propose_own(Internal::Noop); // A newer snapshot needs a newer entry.
                    }
                }
                self.outbox.taken(mds, &frame, io);
                Ok(())
            }
            (Kind::RaftSnapshotDone, Peer::Mds { mds, .. }) => {
                let message = self.inbox.done(conn, &frame);
                message.inspect_err(|_| transfer::refuse(conn, &frame, io)).map(|m| self.step(mds, m))
            }
            (Kind::MdsRequest, Peer::Client { .. } | Peer::Tool) => self.on_mds_frame(conn, frame, io),
            (Kind::CsRequest, Peer::CsShard { cs, shard, .. }) => {
                self.on_cs_frame(conn, cs, shard, frame, io)
            }
            (kind, _) => Err(format!("{kind:?} from {peer:?}")),
        };
        if let Err(why) = outcome {
            tracing::warn!(?peer, why, "bad_request");
            let events = self.net.drop_conn(conn, &why, io);
            self.on_net(events, io);
        }
    }

    fn on_clock(&mut self, conn: ConnId, owner: ClockOwner, frame: &Frame, io: &mut dyn Io) {
        if let Some(addr) = self.net.addr_of(conn) {
            self.clocks.heard(owner, addr.ip(), frame.head.request, io.now());
        }
    }

    fn on_raft(&mut self, from: MdsId, frame: &Frame, io: &mut dyn Io) -> Result<(), String> {
        if frame.head.status == fence::OUTDATED_STATUS {
            self.master_is_outdated(from, io);
            return Ok(());
        }
        let message = codec::decode_message(&frame.meta).map_err(|e| format!("raft message: {e}"))?;
        self.peer_heard = io.now();
        let term = message.term;
        self.step(from, message);
        let is_served = match self.consensus.is_leader() {
            true => self.serves(),
            false => self.consensus.leader() == Some(from) && frame.head.status != UNCHECKED_STATUS,
        };
        // A follower's log counts as checked once it has a command of that master.
        if is_served
            && term == self.consensus.term()
            && self.consensus.term_of(self.state.applied()) == Some(term)
        {
            self.served_at = Some(io.now());
        }
        Ok(())
    }

    fn step(&mut self, from: MdsId, message: Message) {
        // Messages of servers that have left the quorum are ignored.
        let gone = self.removed.contains(&from) && !members::votes(&self.consensus, from);
        if message.from == from.0 && message.to == self.me.0 && !gone {
            self.consensus.step(message);
        }
    }
}

pub fn log_disconnection(peer: Peer, why: &str) {
    if let Peer::CsShard { cs, shard, .. } = peer {
        tracing::info!(cs = cs.0, shard = shard.0, why, "cs_shard_disconnected");
    }
}
