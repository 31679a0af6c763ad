//! Requests and reports of chunk servers' shards.

use crate::master::registry::{Registration, SlowVerdict};
use crate::master::sets::{leave_out, leave_outdated};
use crate::master::{Patience, Request, Waiter};
use crate::server::Server;
use crate::state::config;
use crate::state::{ChunkView, Command, Internal, Liveness, SetAction, SetChange};
use shards::sabotage::{Sabotage, on};
use shards::service::REMOVED;
use shards::{ConnId, Io, plural};
use std::cell::LazyCell;
use std::time::Duration;
use wire::cs_api::{BEHIND, ChunkReport, CsCommand, CsReply, CsRequest, EMPTY};
use wire::mds_api::Severity;
use wire::{ChunkId, CsId, Frame, Head, Role, ShardIndex, Status};

/// Longest text of a CS in the event log, bytes.
const MAX_EVENT_BYTES: usize = 1024;
/// Reported chunks processed in one tick: takes some ms.
const REPORTED_PER_TICK: usize = 10_000;
/// A server whose writes take so long on average counts as one whose disk hangs.
const HANGS_US: u64 = 5_000_000;
/// Within this time a registered shard has begun to report its chunks, the newest first.
const REPORTS_WITHIN: Duration = Duration::from_secs(1);

impl Server {
    /// `cs` and `shard` identify the sender, according to the handshake.
    pub(crate) fn on_cs_frame(
        &mut self,
        conn: ConnId,
        cs: CsId,
        shard: ShardIndex,
        frame: Frame,
        io: &mut dyn Io,
    ) -> Result<(), String> {
        let request = wire::decode!(CsRequest, &frame.meta)?;
        if let CsRequest::Register { cs: named, shard: at, shards, .. } = &request {
            if (*named, *at) != (cs, shard) {
                return Err(format!("registration of shard {at} of CS#{named} by shard {shard} of CS#{cs}"));
            }
            if at.0 >= *shards {
                return Err(format!("shard {at} of a chunk server with {shards} shards"));
            }
        }
        self.request(conn, frame.head, Request::Cs(request), io);
        Ok(())
    }

    pub(crate) fn on_cs_request(&mut self, conn: ConnId, head: Head, request: CsRequest, io: &mut dyn Io) {
        if matches!(request, CsRequest::Register { .. }) {
            return self.register(conn, head, request, io);
        }
        let Some((cs, _)) = self.master.as_ref().and_then(|m| m.registry.shard_at(conn)) else {
            let detail = "this shard is not registered here: register first".to_string();
            return self.refuse(conn, head, Status::StaleHandle, detail, io);
        };
        match request {
            CsRequest::Register { .. } => {}
            CsRequest::Heartbeat { space, load, generation } => {
                self.net.shows(conn, generation);
                if let Some(master) = &mut self.master {
                    master.registry.heartbeat(conn, space, load, io.now());
                }
                let scrub_period_s = self.state.config_number(config::SCRUB_PERIOD_HOURS) * 3600;
                let copy_bytes_per_s = self.state.config_number(config::COPY_RATE_MB) << 20;
                let settings = CsReply::Settings {
                    scrub_period_s,
                    copy_bytes_per_s,
                    encrypt: self.encrypts(),
                    taken_out: self.state.taken_out().into_iter().collect(),
                    certificate: self.newer_certificate(conn),
                    mds: self.mds_addrs(),
                    lease_timeout_ms: self.state.config_number(config::LEASE_TIMEOUT_MS) as u32,
                };
                self.reply_cs(conn, head, &settings, io);
            }
            CsRequest::Journal { batches, accepts_loss } => {
                self.journal_at(conn, head, batches, accepts_loss, io)
            }
            CsRequest::Report { chunks, .. } => {
                self.look_for_newer(cs, &chunks, io);
                if let Some(master) = &mut self.master {
                    master.reports.push_back((conn, head, chunks));
                }
            }
            CsRequest::Suspect { chunks, cs: suspects, reason } => {
                self.suspect(conn, head, cs, &chunks, &suspects, &reason, io);
            }
            CsRequest::Slow { chunks, cs: slow, takes_us, others_us } => {
                let text = format!("its writes took {takes_us} us, those of others {others_us} us");
                let hangs = others_us == 0 || takes_us >= HANGS_US;
                self.slow(conn, head, cs, &chunks, slow, hangs, &text, io);
            }
            // Until chunk servers have had time to register, those that are gone for good count as up: a damaged copy
            // would be given up though it is the last one.
            CsRequest::Damaged { .. } if self.in_grace(io) => {
                if let Some(master) = &mut self.master {
                    master.early.push((conn, head, Request::Cs(request)));
                }
            }
            CsRequest::Damaged { chunks, reason } => self.damaged(conn, head, cs, &chunks, &reason, io),
            CsRequest::Joined { chunk, epoch, cs: learner } => {
                self.joined(conn, head, cs, ChunkReport { chunk, epoch }, learner, io);
            }
            CsRequest::AskSet { chunk } => self.change_or_answer(conn, head, vec![chunk], Vec::new(), io),
            CsRequest::MayGiveUp { .. } => self.read(conn, head, Request::Cs(request), Patience::Fresh, io),
            CsRequest::Deleted { chunks } => self.tell_log(conn, head, Internal::Deleted { cs, chunks }, io),
            CsRequest::Forked { to, sequence } => {
                self.tell_log(conn, head, Internal::Forked { cs, to, sequence }, io);
            }
            CsRequest::Gone { chunk, first_block, blocks } => {
                tracing::error!(cs = cs.0, chunk = chunk.0, first_block, blocks, "blocks_gone");
                self.tell_log(conn, head, Internal::BlocksGone { cs, chunk, first_block, blocks }, io);
            }
            CsRequest::Event { severity, message } => {
                let mut message = format!("CS#{cs} {message}");
                let end =
                    (0..=message.len().min(MAX_EVENT_BYTES)).rev().find(|i| message.is_char_boundary(*i));
                message.truncate(end.unwrap_or(0));
                self.tell_log(conn, head, Internal::Event { system: "CS".into(), severity, message }, io);
            }
        }
    }

    fn tell_log(&mut self, conn: ConnId, head: Head, op: Internal, io: &mut dyn Io) {
        let command = Command::internal(io.wall_ms(), op);
        if let Err(waiter) = self.propose(&command, Waiter::Cs { conn, head, registration: None }) {
            self.refuse_waiter(waiter, io);
        }
    }

    fn register(&mut self, conn: ConnId, head: Head, request: CsRequest, io: &mut dyn Io) {
        let CsRequest::Register {
            cs,
            shard,
            shards,
            addr,
            incarnation,
            host_id,
            host,
            location,
            tier,
            space,
            flags,
        } = request
        else {
            return;
        };
        let Some(record) = self.state.cs(cs) else {
            let why = format!("CS#{cs} is not known to this cluster: create a new server with make-cs");
            return self.refuse(conn, head, Status::NotFound, why, io);
        };
        if record.dropped {
            let why = format!("CS#{cs} {REMOVED}: create a new server with make-cs");
            return self.turn_away(conn, head, Status::NotFound, why, io);
        }
        if let Some(why) = self.why_foreign(conn, cs) {
            return self.turn_away(conn, head, Status::WrongCluster, why, io);
        }
        if record.shards != 0 && record.shards != shards {
            let why = format!(
                "CS#{cs} has {} and not {shards}: the number is fixed at make-cs",
                plural(record.shards, "shard")
            );
            return self.refuse(conn, head, Status::InvalidArgument, why, io);
        }
        let same = record.host_id == host_id
            && record.host == host
            && record.location == location
            && record.tier == tier
            && record.shards == shards;
        let registration = Registration { cs, shard, shards, addr, incarnation, space, flags };
        if same {
            return self.finish_register(conn, head, &registration, io);
        }
        let op = Internal::RegisterCs { cs, host_id, host, location, tier, shards };
        let command = Command::internal(io.wall_ms(), op);
        let waiter = Waiter::Cs { conn, head, registration: Some(Box::new(registration)) };
        if let Err(waiter) = self.propose(&command, waiter) {
            self.refuse_waiter(waiter, io);
        }
    }

    pub(crate) fn finish_register(&mut self, conn: ConnId, head: Head, r: &Registration, io: &mut dyn Io) {
        if self.net.addr_of(conn).is_none() {
            return; // it went away while the log was written
        }
        let now = io.now();
        let Some(master) = &mut self.master else { return };
        let replaced = match master.registry.register(conn, r, now) {
            Ok(replaced) => replaced,
            Err(why) => return self.turn_away(conn, head, Status::Exists, why, io),
        };
        // Deletions wait a moment: what the shard reports may show that this state is an old copy.
        master.deletes_at = now.after(REPORTS_WITHIN);
        // The old one may come back: the new one could be an old copy, which its journal tells only later.
        if let Some(old) = replaced {
            let events = self.net.drop_conn(old, "replaced by a newer session", io);
            self.on_net(events, io);
        }
        tracing::info!(cs = r.cs.0, shard = r.shard.0, addr = %r.addr, "cs_shard_registered");
        let revoked = self.state.revoked();
        let silence_timeout_ms = self.state.config_number(config::SILENCE_TIMEOUT_MS) as u32;
        self.reply_cs(conn, head, &CsReply::Registered { silence_timeout_ms, revoked }, io);
        // In the grace time all servers register: the scan after it is enough.
        if self.liveness(r.cs, now) == Liveness::Active
            && let Some(master) = self.master.as_mut().filter(|m| !m.registry.in_grace(now))
        {
            master.repair.forget_server(r.cs); // What kept it from being filled may be mended.
            master.repair.look_at_server(r.cs, &self.state);
        }
        self.retry_parked(io);
    }

    /// Refuses a server for good: it must not serve, and stops.
    fn turn_away(&mut self, conn: ConnId, head: Head, status: Status, why: String, io: &mut dyn Io) {
        self.command_cs(conn, &CsCommand::Expelled { why: why.clone() }, io);
        self.refuse(conn, head, status, why, io);
    }

    /// A shard reports its journal position. If it was further before, this is an old copy and must not serve.
    fn journal_at(&mut self, conn: ConnId, head: Head, batches: u64, accepts_loss: bool, io: &mut dyn Io) {
        let Some(master) = &mut self.master else { return };
        let Some((cs, shard)) = master.registry.shard_at(conn) else { return };
        let noted = self.state.journal_batches(cs, shard);
        if let Err(why) = master.registry.journal_at(conn, batches, noted, accepts_loss, io.now()) {
            return self.turn_away(conn, head, Status::Exists, why, io);
        }
        if batches < noted {
            master.journals_at = io.now(); // Records the accepted loss, so that the next start needs no flag.
        }
        self.reply_cs(conn, head, &CsReply::Done, io);
    }

    /// A shard's connection is gone: its CS is inactive from this moment.
    pub(crate) fn cs_disconnected(&mut self, conn: ConnId, io: &mut dyn Io) {
        let Some(master) = &mut self.master else { return };
        if master.registry.disconnected(conn, io.now()).is_some() {
            master.journals_at = io.now(); // A later master has to know its position when it returns.
            self.retry_parked(io);
        }
    }

    /// Chunks newer than this state show that it is an old copy, e.g. from a backup. Checked as soon as a report arrives,
    /// because until then their ids could be given to new chunks.
    fn look_for_newer(&mut self, cs: CsId, chunks: &[ChunkReport], io: &mut dyn Io) {
        if let Some(newer) = chunks.iter().find(|r| self.state.is_behind(r))
            && let Some(master) = &mut self.master
            && master.ahead.insert(cs)
        {
            master.registry.candidates = None;
            let message = format!(
                "CS#{cs} has chunk {} at epoch {}, which is newer than the master's record: the metadata is older \
                 than the data. The cluster deletes nothing and allocates no chunks. Stop the metadata servers, \
                 and start \
                 those with the newest state",
                newer.chunk, newer.epoch
            );
            self.log_event("MDS", Severity::Err, message, io);
        }
    }

    /// Processes some waiting reports: a new master gets those of all shards at once. An answered shard sends more.
    pub(crate) fn read_reports(&mut self, io: &mut dyn Io) {
        let mut chunks_read = 0;
        while chunks_read < REPORTED_PER_TICK
            && let Some(master) = &mut self.master
            && let Some((conn, head, chunks)) = master.reports.pop_front()
        {
            chunks_read += chunks.len();
            if let Some((cs, _)) = master.registry.shard_at(conn) {
                self.report(conn, head, cs, &chunks, io);
            }
        }
    }

    /// The chunks that a shard holds. Those it should not hold are deleted.
    fn report(&mut self, conn: ConnId, head: Head, cs: CsId, chunks: &[ChunkReport], io: &mut dyn Io) {
        if let Some(master) = &mut self.master {
            let known = |r: &&ChunkReport| self.state.has_chunk(r.chunk);
            master.reported.extend(chunks.iter().filter(known).map(|r| r.chunk.0));
        }
        let strays = self.state.strays(cs, chunks);
        if strays.is_empty() || self.is_old_copy() {
            return self.reply_cs(conn, head, &CsReply::Done, io);
        }
        tracing::info!(cs = cs.0, chunks = strays.len(), "cs_has_strays");
        self.tell_log(conn, head, Internal::DeleteStrays { cs, chunks: strays }, io);
    }

    /// A primary can't reach some of its replicas, or should not lead itself.
    fn suspect(
        &mut self,
        conn: ConnId,
        head: Head,
        primary: CsId,
        chunks: &[ChunkReport],
        suspects: &[CsId],
        reason: &str,
        io: &mut dyn Io,
    ) {
        tracing::warn!(by = primary.0, ?suspects, chunks = chunks.len(), reason, "replicas_suspected");
        let asked = chunks.iter().map(|r| r.chunk).collect();
        if let (&[outdated], BEHIND | EMPTY) = (suspects, reason) {
            let changes = self.drop_outdated(primary, outdated, chunks, reason, io);
            return self.change_or_answer(conn, head, asked, changes, io);
        }
        if suspects == [primary] {
            let change = |r: &ChunkReport| {
                let action = SetAction::Yield { cs: primary };
                SetChange { chunk: r.chunk, epoch: r.epoch, action }
            };
            return self.change_or_answer(conn, head, asked, chunks.iter().map(change).collect(), io);
        }
        let (Some(master), now) = (&self.master, io.now()) else { return };
        // Computed only if a needed suspect is gone: primaries repeat their complaints several times a second.
        let candidates = LazyCell::new(|| self.candidates(now));
        let mut changes = Vec::new();
        for report in chunks {
            let Some(view) = self.state.chunk(report.chunk) else { continue };
            let cs: Vec<CsId> =
                suspects.iter().copied().filter(|cs| *cs != primary && view.role_of(*cs).is_some()).collect();
            // Only the current primary may change the set; others are answered with the current one.
            if view.epoch == report.epoch && view.primary() == Some(primary) {
                changes.extend(leave_out(&view, cs, &master.registry, || &candidates, now));
            }
        }
        drop(candidates);
        // A suspect that must stay is reported again and again: marked each time, it would never get repairs again.
        if !changes.is_empty()
            && let Some(master) = &mut self.master
        {
            for cs in suspects {
                let is_learner = |report: &&ChunkReport| {
                    let view = self.state.chunk(report.chunk);
                    view.is_some_and(|view| view.role_of(*cs) == Some(Role::Learner))
                };
                // Counted once for all chunks that fail together.
                if !master.registry.rests(*cs, now)
                    && let Some(report) = chunks.iter().find(is_learner)
                    && !master.registry.is_gone(*cs, report.chunk, now)
                {
                    master.repair.could_not_fill(primary, *cs, now);
                }
            }
            suspects.iter().for_each(|cs| master.registry.suspect(*cs, now));
        }
        self.change_or_answer(conn, head, asked, changes, io);
    }

    /// The changes that have outdated replicas backfilled whole, as the primary of their chunks has found them.
    fn drop_outdated(
        &mut self,
        primary: CsId,
        outdated: CsId,
        chunks: &[ChunkReport],
        reason: &str,
        io: &mut dyn Io,
    ) -> Vec<SetChange> {
        let change = |report: &ChunkReport| {
            leave_outdated(&self.state.chunk(report.chunk)?, report.epoch, primary, outdated)
        };
        let changes: Vec<SetChange> = chunks.iter().filter_map(change).collect();
        if let Some(first) = changes.first().filter(|_| !self.is_old_copy()) {
            let more =
                if changes.len() > 1 { format!(" and {} more", changes.len() - 1) } else { String::new() };
            let message = format!(
                "CS#{outdated} has an outdated replica of chunk {}{more}: {reason}. It is backfilled from the others",
                first.chunk
            );
            self.log_event("MDS", Severity::Warn, message, io);
        }
        changes
    }

    /// A primary finds a replica, or itself, much slower than the others. Sets that can spare it drop it for a while.
    fn slow(
        &mut self,
        conn: ConnId,
        head: Head,
        primary: CsId,
        chunks: &[ChunkReport],
        slow: CsId,
        hangs: bool,
        text: &str,
        io: &mut dyn Io,
    ) {
        let now = io.now();
        let is_there = |cs, chunk| self.master.as_ref().is_some_and(|m| m.registry.is_there(cs, chunk, now));
        let change = |report: &ChunkReport| {
            let view = self.state.chunk(report.chunk)?;
            let left = view.in_sync().filter(|cs| *cs != slow && is_there(*cs, report.chunk)).count();
            let spared = left >= usize::from(view.policy.minimum.max(1)) && view.role_of(slow).is_some();
            let told = view.epoch == report.epoch && view.primary() == Some(primary);
            let action = SetAction::Drop { cs: vec![slow], force: false };
            (spared && told).then_some(SetChange { chunk: report.chunk, epoch: report.epoch, action })
        };
        let mut changes: Vec<SetChange> = chunks.iter().filter_map(change).collect();
        let rest = Duration::from_millis(self.state.config_number(config::SLOW_TIMEOUT_MS));
        if !changes.is_empty()
            && let Some(master) = &mut self.master
        {
            match master.registry.found_slow(slow, rest, now) {
                SlowVerdict::RestsAlready => {}
                // It is dropped nevertheless, as all requests would wait for it.
                SlowVerdict::Needed if hangs => master.registry.suspect(slow, io.now()),
                SlowVerdict::Needed => changes.clear(),
                SlowVerdict::Rests(rest) => {
                    // The chunks it leads are slow too, but no primary reports that.
                    master.repair.look_at_server(slow, &self.state);
                    let message = format!(
                        "CS#{slow} is slow: {text} (measured by CS#{primary}). Where possible, it is not used for {} sec",
                        rest.as_secs()
                    );
                    self.log_event("MDS", Severity::Warn, message, io);
                }
            }
        }
        let asked = chunks.iter().map(|r| r.chunk).collect();
        self.change_or_answer(conn, head, asked, changes, io);
    }

    /// A chunk server has found its own copy of these chunks damaged.
    fn damaged(
        &mut self,
        conn: ConnId,
        head: Head,
        cs: CsId,
        chunks: &[ChunkReport],
        reason: &str,
        io: &mut dyn Io,
    ) {
        tracing::warn!(cs = cs.0, chunks = chunks.len(), reason, "replicas_damaged");
        let now = io.now();
        let is_there = |cs, chunk| self.master.as_ref().is_some_and(|m| m.registry.is_there(cs, chunk, now));
        // A stale copy is damaged whatever the epoch; any other may have been filled since the report.
        let change = |report: &ChunkReport| {
            let view = self.state.chunk(report.chunk)?;
            // If no other in-sync replica is up, a copy with a damaged block is better than none.
            let spared = view.in_sync().any(|other| other != cs && is_there(other, report.chunk));
            let concerned = match view.role_of(cs) {
                Some(Role::Stale) => true,
                Some(Role::InSync) => view.epoch == report.epoch && spared,
                _ => view.epoch == report.epoch,
            };
            let change = SetChange {
                chunk: report.chunk,
                epoch: view.epoch,
                action: SetAction::Damaged { cs, force: true },
            };
            (concerned && view.role_of(cs).is_some()).then_some(change)
        };
        let changes: Vec<SetChange> = chunks.iter().filter_map(change).collect();
        let asked = chunks.iter().map(|r| r.chunk).collect();
        self.change_or_answer(conn, head, asked, changes, io);
    }

    fn joined(
        &mut self,
        conn: ConnId,
        head: Head,
        primary: CsId,
        report: ChunkReport,
        learner: CsId,
        io: &mut dyn Io,
    ) {
        let ChunkReport { chunk, epoch } = report;
        let is_of_now = |v: &ChunkView| v.epoch == epoch && v.primary() == Some(primary);
        let view = self.state.chunk(chunk).filter(|v| is_of_now(v) || on(Sabotage::StaleSetChanges));
        let change = view.map(|_| SetChange { chunk, epoch, action: SetAction::Joined { cs: learner } });
        self.change_or_answer(conn, head, vec![chunk], change.into_iter().collect(), io);
    }

    /// Changes sets for a CS, unless this state is an old copy. Without changes it gets the current sets.
    fn change_or_answer(
        &mut self,
        conn: ConnId,
        head: Head,
        chunks: Vec<ChunkId>,
        changes: Vec<SetChange>,
        io: &mut dyn Io,
    ) {
        if !changes.is_empty() && !self.is_old_copy() {
            return self.change_sets(conn, head, chunks, changes);
        }
        // Only the confirmed master may say that a chunk is gone.
        self.read(conn, head, Request::Sets(chunks), Patience::Fresh, io);
    }

    /// The current sets. The server deletes chunks that are missing in the answer, and makes empty copies of those that
    /// it lacks. So the request is refused if this state is an old copy: the chunks may have moved since.
    pub(crate) fn reply_sets(&mut self, conn: ConnId, head: Head, chunks: &[ChunkId], io: &mut dyn Io) {
        let newest = self.state.newest_chunk();
        if self.is_old_copy() || chunks.iter().any(|chunk| *chunk > newest) {
            let why = "the metadata is older than the data".to_string();
            return self.refuse(conn, head, Status::NotFound, why, io);
        }
        if let Some(fork) = chunks.iter().find(|chunk| self.state.fork(**chunk).is_some()) {
            // It has no set yet, but this server will be in it.
            return self.refuse(conn, head, Status::NotFound, format!("fork {fork} is not complete"), io);
        }
        let Some(master) = &self.master else { return };
        let views = chunks.iter().filter_map(|chunk| self.state.chunk(*chunk));
        let sets = views.map(|view| master.chunk_set(&view, &self.state)).collect();
        self.reply_cs(conn, head, &CsReply::Sets { sets }, io);
    }
}
