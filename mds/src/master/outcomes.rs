//! What the master does when a command has been applied: it answers those who wait, and carries out the effects.

use super::Master;
use super::chunks::sets::Group;
use super::chunks::{allocation, forks};
use super::clients::{delegations, leases};
use super::servers::changes::Change;
use crate::server::{Context, Requester, Waiter};
use crate::state::{ChunkView, Command, Effect, Outcome, Reply, SetOutcome, config};
use shards::service::REMOVED;
use std::collections::BTreeMap;
use wire::cs_api::{CsCommand, CsReply};
use wire::mds_api::Severity;
use wire::mds_api::{ChunkMap, ClientNote, MdsReply};
use wire::{ChunkId, ClientId, CsId, FileId, Kind, Status};

impl Master {
    /// Announces new chunks, proposes the commands that are queued, and asks the quorum to confirm the reads that wait.
    pub fn launch(&mut self, cx: &mut Context<'_>) {
        self.announcements.send(&self.registry, cx);
        if !self.is_caught_up() {
            return;
        }
        cx.launch_batch(|| self.forks.awaits_reports());
        if let Some(number) = self.reads.launch(cx.now()) {
            cx.consensus.read_index(number);
        }
        if let Some(changes) = self.sets.launch() {
            let command = Command::change_sets(cx.wall_ms(), changes);
            if cx.propose(&command, Waiter::Sets).is_err() {
                self.sets_refused(cx);
            }
        }
    }

    /// Sends the log to the archive at once if answers wait for that, and lets those go that it has reached.
    pub fn hurry_archive(&mut self, cx: &mut Context<'_>) {
        if self.archive.guards_answers() && self.phase(cx).may_change_chunks() {
            self.archive.hurry(cx);
        }
    }

    /// The quorum can't take more: the requesters try again.
    fn sets_refused(&mut self, cx: &mut Context<'_>) {
        self.repair.changes_lost(cx.state);
        for group in self.sets.drain() {
            let detail = "the metadata servers are overloaded: try again".into();
            cx.refuse(group.requester, Status::NotReady, detail);
        }
    }

    /// A command of the log was applied.
    pub fn applied(&mut self, index: u64, term: u64, outcome: Outcome, cx: &mut Context<'_>) {
        self.delegations.applied(index);
        let waiter = cx.proposals.take(index, term);
        if cx.state.is_below_oldest_level() {
            return; // Nobody waits yet, and the master reads the whole state when it is ready.
        }
        self.archive.withhold_answers(cx);
        let waiter = self.freezes.waiter_for(waiter, &outcome, cx);
        if let Reply::Wire(MdsReply::Session { client, .. }) = &outcome.reply {
            let conn = match &waiter {
                Waiter::Client(requester) => Some(requester.conn),
                _ => None,
            };
            self.sessions.opened(*client, conn, cx.now());
            if let Some(conn) = conn {
                cx.net.serves_session(conn, *client);
            }
        }
        let requester = if let Waiter::Client(requester) = &waiter { Some(*requester) } else { None };
        self.limits.applied(index, requester, &outcome, &self.sessions, cx);
        self.space.applied(&outcome.changes, &mut self.coding, &self.registry, cx);
        self.usage.applied(&outcome.changes, cx.state);
        self.schedules.note_changes(&outcome.changes.schedules);
        match (waiter, outcome.reply, &outcome.effects[..]) {
            (Waiter::Client(writer), Reply::Maps(mut views), [Effect::ForkBegun { to }])
                if views.len() == 1 =>
            {
                self.forks.hold_answer(*to, writer, views.remove(0), cx.now())
            }
            // A refused clone. Programs that use the library repeat theirs on `FileBusy`, so they keep getting that.
            (
                Waiter::Client(requester),
                Reply::Wire(MdsReply::Failed { status: Status::FileBusy, .. }),
                [Effect::TellClient { client, note: ClientNote::Settle { .. } }],
            ) if cx.net.is_tool(requester.conn) && self.sessions.is_unheard(*client, cx.now()) => {
                cx.reply(requester, &super::files::freezes::writer_is_away(*client, cx.state).into())
            }
            (waiter, reply, _) => self.answer(waiter, reply, cx),
        }
        // In one go: when a network fails, the sessions of many clients end at once.
        let revoked = outcome.effects.iter().filter_map(|effect| match effect {
            Effect::RevokeLeases { leases } => Some(leases),
            _ => None,
        });
        let revoked: Vec<_> = revoked.flatten().copied().collect();
        leases::revoke(&revoked, &self.sessions, &self.registry, cx);
        let expired = revoked.iter().filter(|(_, client)| self.sessions.is_ending(*client));
        self.expiries.begin(
            expired.map(|(lease, _)| *lease).collect(),
            &mut self.fencing,
            &self.registry,
            cx,
        );
        // In one go too: a client may have removed many files.
        let mut deleted: BTreeMap<CsId, Vec<ChunkId>> = BTreeMap::new();
        for effect in outcome.effects {
            match effect {
                Effect::DeleteChunks { cs, chunks } => deleted.entry(cs).or_default().extend(chunks),
                other => self.carry_out_effect(other, cx),
            }
        }
        for (cs, chunks) in deleted {
            chunks.iter().for_each(|cancelled| self.forks.release(*cancelled, &self.registry, cx));
            self.archive.delete(cs, chunks, &self.registry, cx);
        }
        for file in self.truncations.applied(index) {
            let parked = self.waiting.take_parked_for(file);
            self.retry(parked, cx);
        }
        let repetitions = self.waiting.take_parked_for_entry(index);
        self.retry(repetitions, cx);
        self.advance_freezes(super::files::freezes::Occasion::Entry, cx);
        self.follow_schedules(cx);
    }

    /// Gives a repeated change its first answer.
    pub(super) fn answer_again(
        &mut self,
        requester: Requester,
        client: ClientId,
        reply: MdsReply,
        cx: &mut Context<'_>,
    ) {
        self.sessions.heard(client, requester.conn, cx.now());
        if let MdsReply::Opened { attr, .. } | MdsReply::Created { attr, lease: Some(_), .. } = &reply {
            self.limits.tell((client, requester.conn), &[attr.file], cx);
        }
        self.answer(Waiter::Client(requester), Reply::Wire(reply), cx);
    }

    fn answer(&mut self, waiter: Waiter, reply: Reply, cx: &mut Context<'_>) {
        match waiter {
            Waiter::Nobody => {}
            Waiter::Client(requester) => {
                let mut reply = reply.into_wire(&|cs, chunk| self.registry.addr_of(cs, chunk));
                self.add_first_chunk(&mut reply, cx);
                delegations::add_chunks_of_delegated(&mut reply, &self.registry, cx.state);
                cx.reply(requester, &reply);
            }
            Waiter::Cs { requester, registration } => match (reply, registration) {
                (Reply::Wire(MdsReply::Failed { status, detail, .. }), _) => {
                    cx.refuse(requester, status, detail);
                }
                (_, Some(registration)) => {
                    self.topology.invalidate(); // Its record has changed, even if it is not admitted.
                    self.finish_register(requester, &registration, cx);
                }
                _ => cx.reply_cs(requester, &CsReply::Done),
            },
            Waiter::Sets => {
                if let Reply::Sets(outcomes) = reply {
                    self.sets_applied(&outcomes, cx);
                }
            }
        }
    }

    /// Adds where the first chunk lies to the answer for a client that opened a file.
    fn add_first_chunk(&self, reply: &mut MdsReply, cx: &Context<'_>) {
        let (MdsReply::Created { attr, lease: Some(_), first, .. } | MdsReply::Opened { attr, first, .. }) =
            reply
        else {
            return;
        };
        let views = cx.state.map(attr.file, 0, 1).unwrap_or_default();
        if let [view] = &views[..]
            && !self.awaits_addresses(&views, cx)
        {
            *first = Some(Box::new(view.to_map(&|cs, chunk| self.registry.addr_of(cs, chunk))));
        }
    }

    fn sets_applied(&mut self, outcomes: &[SetOutcome], cx: &mut Context<'_>) {
        let (groups, own) = self.sets.applied(outcomes);
        self.tell_moved_primaries(&own, cx);
        for (chunk, outcome) in own {
            tracing::debug!(chunk = chunk.0, ?outcome, "repair_change");
            self.health.loops.change_done(chunk, outcome, cx.state, cx.now());
            self.repair.change_done(chunk, cx.state);
        }
        for group in groups {
            self.answer_group(&group, cx);
        }
    }

    /// Sends writers their new maps, which they pass on to the chunk servers.
    fn tell_moved_primaries(&mut self, outcomes: &[(ChunkId, SetOutcome)], cx: &mut Context<'_>) {
        let mut moved: BTreeMap<(ClientId, FileId), Vec<ChunkMap>> = BTreeMap::new();
        for &(chunk, outcome) in outcomes {
            if let Some(writer) = self.repair.follows_writer(chunk, outcome)
                && let Some(view) = cx.state.chunk(chunk)
            {
                moved
                    .entry(writer)
                    .or_default()
                    .push(view.to_map(&|cs, chunk| self.registry.addr_of(cs, chunk)));
            }
        }
        for ((client, file), maps) in moved {
            self.sessions.tell(client, &ClientNote::LeadsMoved { file, maps }, cx);
        }
    }

    /// Answers with the current sets of all chunks that were asked about.
    fn answer_group(&mut self, group: &Group, cx: &mut Context<'_>) {
        if group.requester.head.kind == Kind::CsRequest {
            return self.reply_sets(group.requester, &group.chunks, cx);
        }
        let views = group.chunks.iter().filter_map(|c| cx.state.chunk(*c)).collect();
        let reply = Reply::Maps(views).into_wire(&|cs, chunk| self.registry.addr_of(cs, chunk));
        cx.reply(group.requester, &reply);
    }

    fn carry_out_effect(&mut self, effect: Effect, cx: &mut Context<'_>) {
        match effect {
            Effect::TellClient { client, note } => self.sessions.tell(client, &note, cx),
            Effect::SetChanged { view } => self.set_changed(&view, cx),
            Effect::BaseChanged { base } => {
                self.coding.base_changed(base);
                self.counting.chunk_changed();
            }
            Effect::ForkBegun { to } => self.announcements.ask_for_fork(to),
            Effect::ChunkBound { chunk } => {
                self.announcements.bound(chunk);
                self.forks.release(chunk, &self.registry, cx);
                self.repair.forked(chunk, cx.state, cx.now());
            }
            Effect::RecoveryFinished => cx.command_all(&mut self.registry.conns(), &CsCommand::ReportAll),
            Effect::SessionEnded { client } => {
                self.sessions.ended(client);
                self.retry_for_peers(cx);
            }
            Effect::GivenBack { file } => {
                let parked = self.waiting.take_parked_for(file);
                self.retry(parked, cx);
            }
            Effect::CsDropped { cs } => {
                self.registry.dropped(cs, cx.now());
                self.announce(cs, Change::Dropped, cx);
                self.expel(cs, &format!("the chunk server {REMOVED}"), cx);
                self.recovery.tell_membership(None, &self.registry, cx);
            }
            Effect::PolicyChanged => {
                self.counting.upheaval();
                self.health.policies.changed();
                self.coding.servers_changed();
                self.repair.scan_anew(cx.state);
                self.topology.invalidate(); // A server may be about to leave.
                self.position_keeper.check_soon();
            }
            Effect::Logged { event } => {
                self.counting.chunk_changed(); // It may be about lost blocks, or a server that has gone offline.
                if let Some(event) = cx.state.cluster().events().get(event) {
                    let (system, severity) = (&event.system, event.severity);
                    match severity {
                        Severity::Info => tracing::info!(system, ?severity, event.message, "event"),
                        Severity::Warn => tracing::warn!(system, ?severity, event.message, "event"),
                        Severity::Err => tracing::error!(system, ?severity, event.message, "event"),
                    }
                }
            }
            Effect::ConfigChanged { key } if key == config::LEASE_TIMEOUT_MS => {
                leases::tell_lease_timeout(&mut self.sessions, cx)
            }
            Effect::StrictDomainsOffered => {
                let policies =
                    self.health.policies.in_use(cx.state, false).into_iter().map(|(policy, _)| policy);
                allocation::offer_strict_domains(policies, &self.registry, cx)
            }
            Effect::ConfigChanged { key } if key == config::STRICT_DOMAINS => self.repair.scan_anew(cx.state),
            Effect::ConfigChanged { .. } => self.topology.invalidate(),
            Effect::RevokeLeases { .. }
            | Effect::LimitsChanged { .. }
            | Effect::RollbackBegun
            | Effect::RollbackEnded { .. }
            | Effect::DeleteChunks { .. }
            | Effect::MdsChanged { .. } => {}
        }
    }

    /// Tells the primary that its set changed: it does not have to find out by being refused, and fills a learner at
    /// once.
    fn set_changed(&mut self, view: &ChunkView, cx: &mut Context<'_>) {
        self.repair.look_at(view.chunk, cx.state);
        self.counting.chunk_changed();
        let conn = view.primary().and_then(|p| self.registry.conn_for(p, view.chunk));
        if let Some(conn) = conn {
            self.repair.told(view, cx.state, &self.registry, conn, cx.now());
            if self.announcements.take_set(view) {
                return;
            }
            forks::send_repair(view, &self.registry, &self.repair, conn, cx);
        }
    }

    fn expel(&mut self, cs: CsId, why: &str, cx: &mut Context<'_>) {
        let conns = self.registry.conns_of(cs);
        self.registry.forget(cs);
        for conn in conns {
            cx.command_cs(conn, &CsCommand::Expelled { why: why.to_string() });
            self.drop_shard(conn, why, cx);
        }
    }
}
