//! Requests and reports of chunk servers' shards.

use super::Master;
use super::chunks::complaints::Complaints;
use super::chunks::forks::Report;
use super::servers::changes::Change;
use super::servers::heartbeats;
use super::servers::registry::{NotAdmitted, Registration};
use super::waiting::{Deadline, Request};
use crate::server::{Context, Requester, Waiter};
use crate::state::{Command, Internal, SetChange, config};
use shards::plural;
use shards::service::REMOVED;
use std::time::Duration;
use wire::cs_api::{ChunkReport, CsCommand, CsReply, CsRequest};
use wire::{ChunkId, Status};

/// Longest text of a CS in the event log, bytes.
const MAX_EVENT_BYTES: usize = 1024;

impl Master {
    pub(super) fn on_cs_request(&mut self, requester: Requester, request: CsRequest, cx: &mut Context<'_>) {
        if matches!(request, CsRequest::Register { .. }) {
            return self.register(requester, request, cx);
        }
        let Some((cs, shard)) = self.registry.shard_at(requester.conn) else {
            let detail = "this shard is not registered here: register first".to_string();
            return cx.refuse(requester, Status::StaleHandle, detail);
        };
        match request {
            CsRequest::Register { .. } => {}
            CsRequest::Inventory(page) => self.recovery.take_page(requester.conn, *page, &self.registry, cx),
            CsRequest::Archive(reply) => {
                self.archive.on_reply((cs, requester.conn), *reply, self.topology.pool(), &self.registry, cx)
            }
            CsRequest::DataEnd { chunk, end_bytes } => self.recovery.take_data_end(cs, chunk, end_bytes, cx),
            CsRequest::Heartbeat { space, load, generation } => {
                heartbeats::of_shard(requester, space, load, generation, &mut self.registry, cx)
            }
            CsRequest::ServerHeartbeat { round, shards } => {
                heartbeats::of_server(requester, round, &shards, &mut self.registry, cx)
            }
            CsRequest::Journal { batches, accepts_loss } => {
                self.journal_at(requester, batches, accepts_loss, cx)
            }
            CsRequest::Report { chunks, .. } => {
                self.coding.on_inventory(cs, &chunks, cx.state);
                self.inventory.on_report(requester, cs, chunks, &mut self.registry, cx);
            }
            CsRequest::Overdue { own_disk, requests } => {
                if !requests.is_empty() {
                    self.split.watch(self.registry.servers(cx));
                }
                self.progress.shard_reports((cs, shard), own_disk, &requests, self.registry.servers(cx))
            }
            CsRequest::Counts(report) => {
                self.space.on_report(requester, cs, *report, &mut self.coding, &self.registry, cx)
            }
            CsRequest::Changes(report) => {
                self.space.on_report(requester, cs, *report, &mut self.coding, &self.registry, cx)
            }
            CsRequest::Probed(report) => {
                self.split.probed(requester.conn, &report);
                self.registry.links.probed(requester.conn, &report);
                self.health.master_paths.probed(requester.conn, &report, cx.now());
                self.progress.probed(requester.conn, *report)
            }
            CsRequest::Losses(peers) => {
                if let Some(addr) = self.registry.shard_addr(cs, shard) {
                    self.health.losses.report(addr.ip(), &peers, cx.now());
                }
            }
            CsRequest::Slow { chunks, cs: slow, .. }
                if self.progress.distrusts(cs, &[slow], self.registry.servers(cx)) =>
            {
                self.change_or_answer(requester, ids(&chunks), Vec::new(), cx)
            }
            CsRequest::Suspect { chunks, cs: suspects, reason } => {
                let changes = self.complaints().suspect(cs, &chunks, &suspects, &reason, cx);
                self.change_or_answer(requester, ids(&chunks), changes, cx);
            }
            CsRequest::Slow { chunks, cs: slow, takes_us, others_us } => {
                let changes = self.complaints().slow(cs, &chunks, slow, takes_us, others_us, cx);
                self.announce_exclusions(cx);
                self.change_or_answer(requester, ids(&chunks), changes, cx);
            }
            // Until chunk servers have had time to register, those that are gone for good count as up: a damaged copy
            // would be given up though it is the last one.
            CsRequest::Damaged { .. } if self.registry.phase(cx).awaits_servers() => {
                self.waiting.keep_early(requester, Request::Cs(request));
            }
            CsRequest::Damaged { chunks, reason } => {
                let changes = self.complaints().damaged(cs, &chunks, &reason, cx);
                for report in
                    chunks.iter().filter(|report| changes.iter().all(|change| change.chunk != report.chunk))
                {
                    self.damaged.note(report.chunk);
                    super::chunks::ancestors::offer_as_donors(
                        report.chunk,
                        requester.conn,
                        &self.registry,
                        cx,
                    );
                }
                self.change_or_answer(requester, ids(&chunks), changes, cx);
            }
            CsRequest::Joined { chunk, epoch, cs: learner } => {
                let change =
                    super::chunks::complaints::joined(cs, ChunkReport { chunk, epoch }, learner, cx.state);
                self.change_or_answer(requester, vec![chunk], change.into_iter().collect(), cx);
            }
            CsRequest::AskSet { chunk } => {
                // Below the minimum, a primary asks whenever a request has waited for too long.
                if let Some(view) = cx.state.chunk(chunk).filter(|view| view.primary() == Some(cs)) {
                    self.repair.request_waits(&view, cx.now());
                }
                self.change_or_answer(requester, vec![chunk], Vec::new(), cx)
            }
            CsRequest::MayGiveUp { .. } | CsRequest::Permits { .. } => {
                self.read(requester, Request::Cs(request), Deadline::Fresh, cx)
            }
            CsRequest::Coding(report) => {
                self.coding.on_report(requester, *report, &mut self.repair.work, &self.registry, cx)
            }
            CsRequest::Deleted { chunks } => cx.propose_for_cs(requester, Internal::Deleted { cs, chunks }),
            CsRequest::Forked { to, sequence } => {
                self.fork_reported(to, Report { requester, wants_answer: true, cs, sequence }, cx)
            }
            CsRequest::ForksMade(forks) => {
                for (to, sequence) in forks {
                    self.fork_reported(to, Report { requester, wants_answer: false, cs, sequence }, cx);
                }
            }
            CsRequest::Gone { chunk, first_block, blocks } => {
                tracing::error!(cs = cs.0, chunk = chunk.0, first_block, blocks, "blocks_gone");
                cx.propose_for_cs(requester, Internal::BlocksGone { cs, chunk, first_block, blocks });
            }
            CsRequest::StillLost { chunk, epoch, lost } => {
                match cx.state.chunk(chunk).is_some_and(|view| view.primary() == Some(cs)) {
                    true => cx.propose_for_cs(requester, Internal::StillLost { chunk, epoch, lost }),
                    false => cx.reply_cs(requester, &CsReply::Done),
                }
            }
            CsRequest::MetricsPort(port) => self.targets.server_reports(cs, port, &self.registry, cx.state),
            CsRequest::ReplicaWrites { bytes } => self.replica_writes.report((cs, shard), bytes, cx.now()),
            CsRequest::FenceKnown { fence } if fence >= super::clients::hosts::FIRST_EXPIRY => {
                self.expiries.confirm(requester.conn, fence)
            }
            CsRequest::FenceKnown { fence } => self.fencing.confirm(requester.conn, fence),
            CsRequest::Drives(report) => super::servers::drives::on_report(requester, cs, *report, cx),
            CsRequest::ScrubOverdue { age_s } => {
                self.health.scrub_is_late(cs, Duration::from_secs(age_s), cx.now());
                cx.reply_cs(requester, &CsReply::Done);
            }
            CsRequest::Event { severity, message } => {
                let mut message = format!("CS#{cs} {message}");
                let end =
                    (0..=message.len().min(MAX_EVENT_BYTES)).rev().find(|i| message.is_char_boundary(*i));
                message.truncate(end.unwrap_or(0));
                cx.propose_for_cs(requester, Internal::Event { system: "CS".into(), severity, message });
            }
        }
    }

    fn fork_reported(&mut self, to: ChunkId, report: Report, cx: &mut Context<'_>) {
        if report.sequence.is_none()
            && self.topology.pool().servers().get(&report.cs).is_some_and(|view| view.room_bytes() == 0)
            && let Some(original) =
                cx.state.chunks().forks().progress(to).and_then(|(from, _)| cx.state.chunk(from))
        {
            self.make_room(&original, cx);
        }
        self.forks.reported(to, report, cx);
    }

    fn complaints(&mut self) -> Complaints<'_> {
        let Master { registry, repair, progress, split, .. } = self;
        Complaints { registry, repair, progress, split }
    }

    fn register(&mut self, requester: Requester, request: CsRequest, cx: &mut Context<'_>) {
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
        let Some(record) = cx.state.cluster().cs(cs) else {
            self.recovery.meet_unknown(cs, cx);
            // It may have joined after an old copy was made, and hold the archive.
            self.log_check.ask(requester.conn, cs, shard, cx);
            let why = format!("CS#{cs} is not known to this cluster: create a new server with make-cs");
            return cx.refuse(requester, Status::NotFound, why);
        };
        if record.dropped {
            let why = format!("CS#{cs} {REMOVED}: create a new server with make-cs");
            return turn_away(requester, Status::NotFound, why, cx);
        }
        if let Err(refusal) = cx.net.sender(requester.conn).may_run(cx.state, cs) {
            return turn_away(requester, refusal.status, refusal.detail, cx);
        }
        if record.shards != 0 && record.shards != shards {
            let why = format!(
                "CS#{cs} has {} and not {shards}: the number is fixed at make-cs",
                plural(record.shards, "shard")
            );
            return cx.refuse(requester, Status::InvalidArgument, why);
        }
        let same = record.host_id == host_id
            && record.host == host
            && record.location == location
            && record.tier == tier
            && record.shards == shards;
        let registration = Registration { cs, shard, shards, addr, incarnation, space, flags };
        if let Err(why) = self.registry.admit(&registration, cx.now()) {
            return not_admitted(requester, why, cx);
        }
        if same {
            return self.finish_register(requester, &registration, cx);
        }
        let op = Internal::RegisterCs { cs, host_id, host, location, tier, shards };
        let command = Command::internal(cx.wall_ms(), op);
        let waiter = Waiter::Cs { requester, registration: Some(Box::new(registration)) };
        cx.propose_for(&command, waiter);
    }

    pub(super) fn finish_register(&mut self, requester: Requester, r: &Registration, cx: &mut Context<'_>) {
        if cx.net.addr_of(requester.conn).is_none() {
            return; // it went away while the log was written
        }
        let now = cx.now();
        let replaced = match self.registry.register(requester.conn, r, now) {
            Ok(replaced) => replaced,
            Err(why) => return not_admitted(requester, why, cx),
        };
        cx.net.serves_shard(requester.conn);
        self.inventory.expect_reports(now);
        self.archive.registered(r, requester.conn, &self.registry, cx);
        self.announce(r.cs, Change::Session, cx);
        match self.registry.phase(cx).awaits_servers() {
            true => self.coding.meet_server(r.cs),
            false => self.coding.unconfirm_server(r.cs, false),
        }
        // The old one may come back: the new one could be an old copy, which its journal tells only later.
        if let Some(old) = replaced {
            self.drop_shard(old, "replaced by a newer session", cx);
        }
        tracing::info!(cs = r.cs.0, shard = r.shard.0, addr = %r.addr, "cs_shard_registered");
        super::clients::hosts::send_fences(&[requester.conn], cx);
        let revoked = cx.state.leases().revoked();
        let silence_timeout_ms = cx.state.cluster().config_number(config::SILENCE_TIMEOUT_MS) as u32;
        cx.reply_cs(requester, &CsReply::Registered { silence_timeout_ms, revoked });
        self.expiries.ask(&mut std::iter::once(requester.conn), cx);
        self.targets.tell_server(r.cs, r.shard, &self.registry, cx);
        self.recovery.tell_membership(Some(requester.conn), &self.registry, cx);
        super::chunks::salvage::fence(requester.conn, r.cs, &self.registry, cx);
        self.retry_for_peers(cx);
    }

    /// A shard reports its journal position. If it was further before, this is an old copy and must not serve.
    fn journal_at(&mut self, requester: Requester, batches: u64, accepts_loss: bool, cx: &mut Context<'_>) {
        let Some((cs, shard)) = self.registry.shard_at(requester.conn) else { return };
        let noted = cx.state.cluster().journal_batches(cs, shard);
        if let Err(why) = self.registry.journal_at(requester.conn, batches, noted, accepts_loss, cx.now()) {
            return turn_away(requester, Status::Exists, why, cx);
        }
        if batches < noted {
            // Records the accepted loss, so that the next start needs no flag.
            self.inventory.note_journals_soon(cx.now());
            self.coding.unconfirm_server(cs, true);
        }
        cx.reply_cs(requester, &CsReply::Done);
    }

    /// Changes sets for a CS, unless this state is an old copy. Without changes it gets the current sets.
    fn change_or_answer(
        &mut self,
        requester: Requester,
        chunks: Vec<ChunkId>,
        changes: Vec<SetChange>,
        cx: &mut Context<'_>,
    ) {
        if !changes.is_empty() && self.phase(cx).may_change_chunks() {
            return self.sets.ask(requester, chunks, changes);
        }
        // Only the confirmed master may say that a chunk is gone.
        self.read(requester, Request::Sets(chunks), Deadline::Fresh, cx);
    }
}

/// Refuses a server for good: it must not serve, and stops.
fn turn_away(requester: Requester, status: Status, why: String, cx: &mut Context<'_>) {
    cx.command_cs(requester.conn, &CsCommand::Expelled { why: why.clone() });
    cx.refuse(requester, status, why);
}

fn not_admitted(requester: Requester, why: NotAdmitted, cx: &mut Context<'_>) {
    match why {
        NotAdmitted::Copy(why) => turn_away(requester, Status::Exists, why, cx),
        NotAdmitted::Contested(why) => cx.refuse(requester, Status::Exists, why),
    }
}

fn ids(chunks: &[ChunkReport]) -> Vec<ChunkId> {
    chunks.iter().map(|report| report.chunk).collect()
}
