//! The session with the master MDS: finding it, registration and heartbeats, requests that are repeated until answered,
//! and reports of chunks.

use super::{CsShard, RETRY_EVERY, load, space};
use crate::store::Store;
use shards::{ConnId, Io};
use std::time::Duration;
use wire::coding::CodingReport;
use wire::cs_api::{ChunkReport, ChunkSet, CsCommand, CsReply, CsRequest, ShardHeartbeat};
use wire::dialer::{Callee, Dialed};
use wire::hello::Rules;
use wire::identity::{CLOCK_EVERY, clock_report};
use wire::mds_api::mds_to_try;
use wire::{ChunkId, Feature, Frame, Head, Kind, Status, decode, encode};

/// Longest time between heartbeats: their answers bring the settings of the cluster.
const HEARTBEAT_EVERY: Duration = Duration::from_millis(500);
/// Heartbeats within the time after which a silent shard counts as gone.
const HEARTBEATS_IN_SILENCE: u32 = 3;
/// After this long without an answer the next metadata server is tried: several heartbeats are unanswered by then. A
/// new master is elected within about a second, and its grace period (mds/src/master/registry.rs) ends two seconds later. A
/// chunk server that has not found it by then counts as gone, and its replicas leave their sets.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(2);
/// The same while we look for the master: shorter, as one silent server may be tried before it.
const FIND_TIMEOUT: Duration = Duration::from_millis(1500);
/// A server that knows of no new master is asked so often again before others are tried: for most of an election.
const ASK_AGAIN: u32 = 4;
/// Ids of requests that are repeated. The ids of others count from 1.
const JOURNAL_REQUEST: u64 = u64::MAX;
const REPORT_REQUEST: u64 = u64::MAX - 1;
const COMPARE_REQUEST: u64 = u64::MAX - 2;
/// Chunks in one report. Small, as every shard reports all its chunks to a new master at once.
const REPORT_PAGE: usize = 1000;
/// Chunks in one report of deletions.
pub(super) const DELETED_PAGE: usize = 10_000;
/// How often new chunks are reported. A late message from a primary may recreate a chunk that this shard was ordered to
/// delete.
const REPORT_NEW_EVERY: Duration = Duration::from_secs(10);
/// Deletions are reported together, as each report is an entry in the metadata servers' log.
const REPORT_DELETED_EVERY: Duration = Duration::from_secs(2);

impl CsShard {
    pub(super) fn watch_session(&mut self, io: &mut dyn Io) {
        let now = io.now();
        if self.session.registered && self.level.has(Feature::ServerHeartbeats) {
            self.share_heartbeat(io);
        }
        if let Some(dialer) = &self.session.dialer {
            let timeout = if self.session.registered { REGISTER_TIMEOUT } else { FIND_TIMEOUT };
            if dialer.silent_for(now) > timeout {
                io.close(dialer.conn());
                self.session_lost(io, "no answer");
                self.session.retry_at = now; // No further wait.
            } else if self.session.registered {
                if now >= self.session.heartbeat_at {
                    self.heartbeat(io);
                }
                self.report_clock(io);
                if self.level.has(Feature::DriveNames)
                    && let Some(drives) = self.drives.take_due()
                {
                    self.send_mds(io, 0, &CsRequest::Drives(drives));
                }
            } else if dialer.is_open() && self.session.asked_at.is_empty() && now >= self.session.retry_at {
                self.register(io);
            }
        } else if now >= self.session.retry_at && self.addr.is_some() && self.stopping_since.is_none() {
            let told = &self.session.servers;
            let known = if told.is_empty() { &self.config.mds } else { told };
            if known.is_empty() {
                return;
            }
            let to = self.session.redirect.take().unwrap_or(known[self.session.next % known.len()]);
            // If it falls silent, the others are tried before it is tried again.
            self.session.next = known.iter().position(|addr| *addr == to).unwrap_or(self.session.next);
            (self.session.dialer, self.session.addr) = (Some(self.dial(io, to, Callee::Mds)), Some(to));
            self.session.generation = self.generation;
        }
    }

    fn heartbeat_every(&self) -> Duration {
        HEARTBEAT_EVERY.min(self.silence_timeout / HEARTBEATS_IN_SILENCE)
    }

    /// Takes part in the server's heartbeat (`heartbeats.rs`).
    fn share_heartbeat(&mut self, io: &mut dyn Io) {
        let (now, interval, session) = (io.now(), self.heartbeat_every(), &mut self.session);
        let (Some(rounds), Some(store)) = (&mut self.rounds, &mut self.store) else { return };
        let vouched = rounds.take_vouched();
        rounds.open_if_due(now, interval);
        // Only its own heartbeats show whether a missing answer is the connection's fault. And the master takes a journal
        // position for a loss if a higher one has overtaken it.
        let owes_answers = !session.asked_at.is_empty()
            || !session.pending.is_empty()
            || session.is_reporting
            || session.journals_unanswered > 0;
        if !owes_answers && self.early.is_none() {
            rounds.post(now, || ShardHeartbeat {
                shard: self.config.shard,
                session: session.generation,
                last_command: session.last_command,
                settings_crc: session.settings_crc,
                generation: self.config.credentials.generation(),
                journal_batches: store.journal_batches(),
                space: space(store, io),
                load: load(&self.replication, &self.scrub, store, &mut self.disk_waits, now),
            });
        }
        if let Some((round, shards)) = rounds.gather(now).filter(|(_, shards)| !shards.is_empty()) {
            self.session.heartbeats_sent += 1;
            self.send_mds(io, 0, &CsRequest::ServerHeartbeat { round, shards });
        }
        if let Some(posted_at) = vouched {
            self.replication.leases_known_at(posted_at);
            // The next round needs some ticks to gather the shards and to answer them.
            self.session.heartbeat_at = self.session.heartbeat_at.max(posted_at.after(interval * 4 / 3));
            self.session.dialer.iter_mut().for_each(|dialer| dialer.restart_silence(now));
            self.follow_stamp(io);
        }
    }

    fn heartbeat(&mut self, io: &mut dyn Io) {
        self.session.heartbeat_at = io.now().after(self.heartbeat_every());
        let Some(store) = self.store.as_mut() else { return };
        self.session.heartbeats_sent += 1;
        self.session.asked_at.push_back(io.now());
        let space = space(store, io);
        let load = load(&self.replication, &self.scrub, store, &mut self.disk_waits, io.now());
        let generation = self.config.credentials.generation();
        let request = CsRequest::Heartbeat { space, load, generation };
        self.send_mds(io, 0, &request);
        self.tell_journal(io);
    }

    fn report_clock(&mut self, io: &mut dyn Io) {
        let is_due = self.config.shard.0 == 0 && io.now() >= self.session.clock_at;
        if let Some(conn) = self.session.conn().filter(|_| is_due && self.level.has(Feature::ClockReports)) {
            self.session.clock_at = io.now().after(CLOCK_EVERY);
            io.send(conn, clock_report(io.wall_ms()).into_raw());
        }
    }

    /// Tells the metadata server the journal position, if it has changed.
    fn tell_journal(&mut self, io: &mut dyn Io) {
        let Some(batches) = self.store.as_ref().map(Store::journal_batches) else { return };
        if self.session.told_batches != Some(batches) {
            self.session.told_batches = Some(batches);
            self.session.journals_unanswered += 1;
            let accepts_loss = self.config.accepts_loss;
            self.send_mds(io, JOURNAL_REQUEST, &CsRequest::Journal { batches, accepts_loss });
        }
    }

    /// The MDS confirmed that our journal is not behind what it knows: start serving, first the frames in `early`.
    fn start_serving(&mut self, io: &mut dyn Io) {
        for (conn, frame) in self.early.take().unwrap_or_default() {
            match self.session.conn() == Some(conn) {
                true => self.master_frame(io, conn, frame),
                false => self.on_frame(io, conn, frame),
            }
        }
    }

    pub(super) fn send_mds(&mut self, io: &mut dyn Io, id: u64, request: &CsRequest) {
        if let Some(conn) = self.session.conn() {
            let frame = Frame::new(Head::new(Kind::CsRequest, id), &encode!(request), shards::Buf::empty());
            io.send(conn, frame.into_raw());
        }
    }

    pub(super) fn send_archive_replies(&mut self, io: &mut dyn Io) {
        for (conn, reply) in self.archive.take_replies() {
            if self.session.conn() == Some(conn) {
                self.send_mds(io, 0, &CsRequest::Archive(Box::new(reply)));
            }
        }
    }

    /// Sends a request, and again to every new master until it is answered.
    pub(super) fn ask_mds(&mut self, io: &mut dyn Io, request: CsRequest) {
        let same = self.session.pending.values().any(|p| match (p, &request) {
            (CsRequest::Slow { cs: told, .. }, CsRequest::Slow { cs, .. }) => told == cs,
            _ => *p == request,
        });
        if same {
            return;
        }
        self.session.next_request += 1;
        let id = self.session.next_request;
        if self.session.registered {
            self.send_mds(io, id, &request);
        }
        self.session.pending.insert(id, request);
    }

    /// Asks for a set that is not adopted: the scrub must not make every chunk active.
    pub(super) fn ask_set_to_compare(&mut self, io: &mut dyn Io, chunk: ChunkId) {
        self.send_mds(io, COMPARE_REQUEST, &CsRequest::AskSet { chunk });
    }

    pub(super) fn session_lost(&mut self, io: &mut dyn Io, why: &str) {
        if self.session.registered {
            tracing::info!(why, "lost the metadata server");
        }
        self.coding.session_lost();
        self.session.dialer = None;
        self.session.registered = false;
        self.access.offered = Default::default();
        self.session.asked_at.clear();
        self.session.told_batches = None;
        (self.session.last_command, self.session.settings_crc, self.session.journals_unanswered) = (0, 0, 0);
        if let Some(rounds) = &mut self.rounds {
            rounds.session_lost();
        }
        self.session.refusals = 0;
        self.session.next += 1;
        let wait = if self.session.redirect.is_some() { Duration::ZERO } else { RETRY_EVERY };
        self.session.retry_at = io.now().after(wait);
    }

    #[cold]
    pub(super) fn session_frame(&mut self, io: &mut dyn Io, conn: ConnId, frame: Frame) {
        let Some(dialer) = &mut self.session.dialer else { return };
        match dialer.on_frame(io, frame, &self.rules) {
            Dialed::Frame(frame) => self.master_frame(io, conn, frame),
            Dialed::Nothing | Dialed::Proved => {}
            Dialed::Open(_) => {
                self.stamping.offered = dialer.agreed().expect("the handshake has finished").stamp;
                self.register(io);
            }
            Dialed::Failed(failed) if dialer.is_open() || failed.status == Status::NotEncrypted => {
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
                if let Some(addr) = self.session.addr.filter(|_| dialer.met_foreign()) {
                    self.met_foreign(io, addr, &failed.reason);
                }
                if failed.status == Status::WrongPassword && self.config.credentials.reload() {
                    self.certificate_renewed(io);
                }
            }
        }
    }

    fn master_frame(&mut self, io: &mut dyn Io, conn: ConnId, frame: Frame) {
        if frame.head.kind == Kind::CsCommand {
            self.session.last_command = self.session.last_command.max(frame.head.request);
        }
        match frame.head.kind {
            Kind::CsReply => match decode!(CsReply, &frame.meta) {
                Ok(reply) => {
                    if matches!(reply, CsReply::Settings { .. }) {
                        self.session.settings_crc = wire::crc(&frame.meta);
                    }
                    self.mds_reply(io, conn, frame.head.request, reply)
                }
                Err(why) => tracing::error!(%why, "unreadable answer of the metadata server"),
            },
            Kind::CsCommand => match decode!(CsCommand, &frame.meta) {
                Ok(CsCommand::Expelled { why }) => {
                    tracing::error!(%why, "expelled by the metadata service");
                    io.stop(Err(format!("the cluster no longer knows this chunk server: {why}")));
                }
                Ok(CsCommand::SilenceTimeout { timeout_ms }) => {
                    self.silence_timeout = Duration::from_millis(timeout_ms.into());
                }
                Ok(CsCommand::Archive(command)) => {
                    self.archive.on_command(conn, *command, self.ledger.roster(), io);
                    self.send_archive_replies(io);
                }
                Ok(CsCommand::Probe(probe)) => self.probe(io, &probe),
                Ok(CsCommand::ReportAll) => self.report_anew(),
                Ok(CsCommand::ReportCounts) => self.count_reports.note_wanted(),
                Ok(CsCommand::Roster(roster)) => self.ledger.add_roster(&roster),
                Ok(CsCommand::Bindings(bindings)) => self.ledger.add_bindings(&bindings),
                Ok(CsCommand::TakeInventory { first_lease }) => {
                    self.replication.revoke_below(first_lease);
                    self.session.inventory_for = Some(conn);
                }
                Ok(CsCommand::RevokeFenced { leases, fence }) => {
                    self.replication.revoke_fenced(&leases);
                    self.send_mds(io, 0, &CsRequest::FenceKnown { fence });
                }
                Ok(CsCommand::Rights(roster)) => {
                    self.access.offered = roster;
                    self.follow_roster(io);
                }
                Ok(command) => match &mut self.early {
                    // Until our data is known to be current, it must not reach other replicas.
                    Some(early) if !matches!(command, CsCommand::Revoke { .. } | CsCommand::Fence(_)) => {
                        early.push((conn, frame))
                    }
                    _ => {
                        self.obey(io, command);
                        self.act(io);
                    }
                },
                Err(why) => tracing::error!(%why, "unreadable command of the metadata server"),
            },
            Kind::ClusterStamp => match decode!(wire::ClusterStamp, &frame.meta) {
                Ok(stamp) => {
                    self.stamping.offered = stamp;
                    self.follow_stamp(io);
                }
                Err(why) => tracing::error!(%why, "unreadable stamp of the metadata server"),
            },
            _ => {}
        }
    }

    /// Carries out a command that is about chunks.
    fn obey(&mut self, io: &mut dyn Io, command: CsCommand) {
        if let CsCommand::NewChunks(mut new) = command {
            self.ledger.add_bindings(&std::mem::take(&mut new.bindings));
            return new.into_commands().for_each(|command| self.obey(io, command));
        }
        if let CsCommand::Repair { set } = &command {
            self.expect_learners(io, set);
        }
        if let Some((command, store)) = self.command_coding(io, command).zip(self.store.as_mut()) {
            self.replication.on_command(command, store, io);
        }
    }

    fn register(&mut self, io: &mut dyn Io) {
        let (Some(store), Some(addr)) = (self.store.as_mut(), self.addr) else { return };
        self.session.asked_at.push_back(io.now());
        let c = &self.config;
        let request = CsRequest::Register {
            cs: c.cs,
            shard: c.shard,
            shards: c.shards,
            addr,
            incarnation: c.incarnation,
            host_id: c.host_id,
            host: c.host.clone(),
            location: c.location.clone(),
            tier: c.tier,
            space: space(store, io),
            flags: c.flags.clone(),
        };
        self.send_mds(io, 0, &request);
    }

    fn mds_reply(&mut self, io: &mut dyn Io, conn: ConnId, id: u64, reply: CsReply) {
        if id == REPORT_REQUEST {
            self.session.is_reporting = false;
        } else if id == JOURNAL_REQUEST {
            self.session.journals_unanswered = self.session.journals_unanswered.saturating_sub(1);
        }
        match reply {
            CsReply::Registered { silence_timeout_ms, revoked } => {
                self.session.registered = true;
                self.session.followed = None;
                self.follow_roster(io);
                self.follow_stamp(io);
                self.silence_timeout = Duration::from_millis(silence_timeout_ms.into());
                self.replication.revoke(&revoked);
                self.leases_known();
                // The settings are answered first: this shard knows whom to refuse before it serves.
                self.heartbeat(io);
                self.report_anew();
                self.drives.repeat();
                for (id, request) in self.session.pending.clone() {
                    self.send_mds(io, id, &request);
                }
            }
            CsReply::Failed { status: Status::NotMaster | Status::NotReady, master, .. } => {
                let session = &mut self.session;
                // After the loss of a master all shards look for the next one, whose time their handshakes could take.
                // Until it is elected, the others name the lost one, or none.
                let is_news = master.is_some() && master != session.followed;
                if !session.registered && !is_news && session.refusals < ASK_AGAIN {
                    session.refusals += 1;
                    session.asked_at.clear();
                    session.retry_at = io.now().after(RETRY_EVERY);
                    return;
                }
                (session.redirect, session.followed) = (master, master);
                io.close(conn);
                self.session_lost(io, "not the master");
            }
            CsReply::Failed { status, detail, .. } => {
                tracing::warn!(%status, %detail, "the metadata server refused a request");
                if !self.session.registered {
                    self.session.retry_at = io.now().after(RETRY_EVERY * 5);
                    io.close(conn);
                    return;
                }
                match self.session.pending.remove(&id) {
                    // The sets stay as they are; what is still wrong is reported again.
                    Some(CsRequest::Suspect { chunks, .. } | CsRequest::Damaged { chunks, .. }) => {
                        self.replication.complaint_refused(&chunks);
                    }
                    Some(CsRequest::Counts(report)) => self.count_reports.refused(report, io.now()),
                    Some(request) => tracing::debug!(?request, "refused"),
                    None => {}
                }
            }
            CsReply::Done if id == JOURNAL_REQUEST => self.start_serving(io),
            CsReply::Done => {
                if let Some(CsRequest::MayGiveUp { chunk, epoch }) = self.session.pending.remove(&id)
                    && let Some(store) = self.store.as_mut()
                {
                    self.replication.loss_allowed(chunk, epoch, store, io);
                    self.act(io);
                }
            }
            CsReply::Settings {
                scrub_period_s,
                copy_bytes_per_s,
                encrypt,
                mds,
                lease_timeout_ms,
                taken_out,
                certificate,
            } => {
                if let Some(certificate) = certificate {
                    self.renew(io, &certificate);
                }
                self.follow_stamp(io);
                let taken_out = taken_out.into_iter().collect();
                self.set_rules(io, Rules { encrypts: encrypt, taken_out, stamp: self.rules.stamp });
                self.replication.set_lease_timeout(Duration::from_millis(lease_timeout_ms.into()));
                self.leases_known();
                self.session.servers = mds_to_try(&mds, &self.config.mds);
                self.session.mds_list.update(&mds);
                let share = copy_bytes_per_s.div_ceil(u64::from(self.config.shards));
                self.replication.set_copy_rate(share);
                self.coding.set_copy_rate(share);
                self.scrub.set_period(Duration::from_secs(scrub_period_s));
            }
            CsReply::Sets { sets } | CsReply::PartialSets { sets, .. } if id == COMPARE_REQUEST => {
                self.comparison.set_told(sets, io.now());
                self.compare_on(io);
            }
            CsReply::Base(placed) => {
                if let Some(CsRequest::Coding(report)) = self.session.pending.remove(&id)
                    && let CodingReport::Locate { chunk } = *report
                {
                    self.coding.located(chunk, placed.map(|placed| *placed), io.now());
                    self.act(io);
                }
            }
            CsReply::Vouched { round, shards } => {
                self.rounds.iter().for_each(|rounds| rounds.answered(round, &shards))
            }
            CsReply::Count(order) => {
                if self.session.pending.remove(&id).is_some() {
                    self.counts_stored(*order, io.now());
                }
            }
            CsReply::Permits { permits } => self.permits_told(io, id, permits),
            CsReply::Sets { sets } => self.sets_told(io, id, sets, &[]),
            CsReply::PartialSets { sets, withheld } => self.sets_told(io, id, sets, &withheld),
        }
    }

    /// The MDS has answered request `id` with replica sets.
    fn sets_told(&mut self, io: &mut dyn Io, id: u64, sets: Vec<ChunkSet>, withheld: &[ChunkId]) {
        let request = self.session.pending.remove(&id);
        let of_damage = matches!(request, Some(CsRequest::Damaged { .. }));
        let mut asked: Vec<ChunkId> = match request {
            Some(
                CsRequest::Suspect { chunks, .. }
                | CsRequest::Damaged { chunks, .. }
                | CsRequest::Slow { chunks, .. },
            ) => {
                let refused: Vec<_> =
                    chunks.iter().filter(|c| withheld.contains(&c.chunk)).cloned().collect();
                self.replication.complaint_refused(&refused);
                chunks.iter().map(|c| c.chunk).collect()
            }
            Some(CsRequest::Joined { chunk, .. } | CsRequest::AskSet { chunk }) => vec![chunk],
            _ => Vec::new(),
        };
        asked.retain(|chunk| !withheld.contains(chunk));
        if let Some(store) = self.store.as_mut() {
            self.replication.on_sets(sets, &asked, of_damage, store, io);
        }
        self.act(io);
    }

    /// The answer to a registration or heartbeat: all leases revoked before it was sent are known here.
    fn leases_known(&mut self) {
        if let Some(asked) = self.session.asked_at.pop_front() {
            self.replication.leases_known_at(asked);
        }
    }

    /// Reports all chunks again, to a new master.
    fn report_anew(&mut self) {
        let Some(store) = self.store.as_mut() else { return };
        store.take_appeared();
        self.session.unreported = store.chunks().collect();
        self.session.is_reporting = false;
    }

    /// Sends the next page of the report when the last one was answered.
    pub(super) fn report(&mut self, io: &mut dyn Io) {
        let (Some(store), session) = (self.store.as_mut(), &mut self.session) else { return };
        if !session.registered || session.is_reporting {
            return;
        }
        if session.unreported.is_empty() && io.now() >= session.report_at {
            session.report_at = io.now().after(REPORT_NEW_EVERY);
            session.unreported = store.take_appeared();
        }
        if session.unreported.is_empty() {
            return;
        }
        let left = session.unreported.len().saturating_sub(REPORT_PAGE);
        let report = |chunk| Some(ChunkReport { chunk, epoch: store.chunk(chunk)?.epoch });
        let chunks = session.unreported.split_off(left).into_iter().filter_map(report).collect();
        session.is_reporting = true;
        self.send_mds(io, REPORT_REQUEST, &CsRequest::Report { chunks, last: left == 0 });
    }

    /// Sends the inventory once this shard is known to be no old copy, and would refuse the lost master after a restart too.
    pub(super) fn send_inventory(&mut self, io: &mut dyn Io) {
        if self.session.inventory_for.is_none() || self.early.is_some() || !self.has_recorded_stamp() {
            return;
        }
        let is_asked = self.session.inventory_for.take() == self.session.conn();
        let Some(store) = self.store.as_ref().filter(|_| is_asked) else { return };
        for page in self.ledger.inventory(&self.replication, store) {
            self.send_mds(io, 0, &CsRequest::Inventory(Box::new(page)));
        }
    }

    pub(super) fn report_deleted(&mut self, io: &mut dyn Io) {
        if self.session.deleted.is_empty() || io.now() < self.session.report_deleted_at {
            return;
        }
        self.session.report_deleted_at = io.now().after(REPORT_DELETED_EVERY);
        for chunks in std::mem::take(&mut self.session.deleted).chunks(DELETED_PAGE) {
            self.ask_mds(io, CsRequest::Deleted { chunks: chunks.to_vec() });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CsShardConfig;
    use shards::sim::{NetAsk, TestIo};
    use shards::{Event, Node};
    use std::net::SocketAddr;

    #[test]
    fn one_that_only_knows_the_lost_master_is_asked_again_on_the_same_connection() {
        let [lost, other] = [1, 2].map(|n| SocketAddr::from(([10, 0, 0, n], 2510)));
        let config = CsShardConfig { mds: vec![lost, other], ..CsShardConfig::for_test() };
        let (mut io, mut shard) = (TestIo::new(1), CsShard::new(config));
        shard.handle(Event::Start, &mut io);
        while let Some((op, result)) = io.complete_next() {
            shard.handle(Event::Disk { op, result }, &mut io);
        }
        let mut reached = Vec::new();
        for _ in 0..10 {
            io.advance(RETRY_EVERY);
            shard.watch_session(&mut io);
            reached.extend(io.net.drain(..).filter_map(|ask| match ask {
                NetAsk::Connect(_, to) => Some(to),
                _ => None,
            }));
            if reached.last() == Some(&lost) {
                shard.session_lost(&mut io, "refused");
                continue;
            }
            if shard.session.dialer.as_ref().is_some_and(|dialer| !dialer.is_open()) {
                shard.session.dialer = Some(wire::dialer::Dialer::open_for_test(&mut io, other));
                io.net.clear();
                shard.register(&mut io);
            }
            assert!(!shard.session.asked_at.is_empty(), "it waits for an answer");
            let conn = shard.session.conn().expect("connected");
            let (status, detail) = (Status::NotMaster, String::new());
            shard.mds_reply(&mut io, conn, 0, CsReply::Failed { status, detail, master: Some(lost) });
        }
        assert_eq!(reached, [lost, other, lost, other, lost, other]);
    }
}
