//! What the master does when a command has been applied: it answers those who wait, and carries out the effects.

use crate::master::Waiter;
use crate::master::sets::{Group, leave_out};
use crate::server::Server;
use crate::state::{ChunkView, Command, Effect, Internal, Outcome, Reply, SetOutcome, config};
use shards::service::REMOVED;
use shards::sorted::SortedMap as BTreeMap;
use shards::{Buf, ConnId, Io};
use wire::cs_api::{CsCommand, CsReply, MOST_REVOKED};
use wire::mds_api::{ClientNote, MdsReply, Severity};
use wire::{ChunkId, ClientId, CsId, Frame, Kind, LeaseId, Status};

/// Most chunks in one command to a CS.
pub(crate) const CHUNKS_PER_COMMAND: usize = 4096;

impl Server {
    /// Proposes queued changes of sets, and asks the quorum to confirm the reads that wait.
    pub(crate) fn launch(&mut self, io: &mut dyn Io) {
        let Some(master) = self.master.as_mut().filter(|m| m.ready) else { return };
        if let Some(number) = master.reads.launch(io.now()) {
            self.consensus.read_index(number);
        }
        if let Some(changes) = master.sets.launch() {
            let command = Command::change_sets(io.wall_ms(), changes);
            if self.propose(&command, Waiter::Sets).is_err() {
                self.sets_refused(io);
            }
        }
    }

    /// The quorum can't take more: the askers try again.
    fn sets_refused(&mut self, io: &mut dyn Io) {
        let Some(master) = &mut self.master else { return };
        master.repair.changes_lost(&self.state);
        for group in master.sets.drain() {
            let detail = "the metadata servers are overloaded: try again".into();
            self.refuse(group.conn, group.head, Status::NotReady, detail, io);
        }
    }

    /// A command of the log was applied. Only the master has anything to do then.
    pub(crate) fn master_applied(&mut self, index: u64, term: u64, outcome: Outcome, io: &mut dyn Io) {
        let Some(master) = &mut self.master else { return };
        master.delegating.remove(&index);
        let waiter = master.proposals.remove(&index).filter(|(t, _)| *t == term).map(|(_, w)| w);
        if let Reply::Wire(MdsReply::Session { client, .. }) = &outcome.reply {
            let conn = match &waiter {
                Some(Waiter::Client { conn, .. }) => Some(*conn),
                _ => None,
            };
            master.sessions.opened(*client, conn, io.now());
            if let Some(conn) = conn {
                self.net.serves_session(conn, *client);
            }
        }
        self.answer(waiter.unwrap_or(Waiter::Nobody), outcome.reply, io);
        // In one go: when a network fails, the sessions of many clients end at once.
        let revoked = outcome.effects.iter().filter_map(|effect| match effect {
            Effect::RevokeLeases { leases } => Some(leases),
            _ => None,
        });
        self.revoke(&revoked.flatten().copied().collect::<Vec<_>>(), io);
        // In one go too: a client may have removed many files.
        let mut deleted: BTreeMap<CsId, Vec<ChunkId>> = BTreeMap::new();
        for effect in outcome.effects {
            match effect {
                Effect::DeleteChunks { cs, chunks } => deleted.entry(cs).or_default().extend(chunks),
                other => self.carry_out_effect(other, io),
            }
        }
        for (cs, chunks) in deleted {
            self.delete_chunks(cs, chunks, io);
        }
    }

    fn answer(&mut self, waiter: Waiter, reply: Reply, io: &mut dyn Io) {
        match waiter {
            Waiter::Nobody => {}
            Waiter::Client { conn, head } => {
                let Some(master) = &self.master else { return };
                let mut reply = reply.into_wire(&|cs, chunk| master.addr_of(cs, chunk));
                self.add_first_chunk(&mut reply, io);
                self.add_chunks_of_delegated(&mut reply);
                self.reply(conn, head, &reply, io);
            }
            Waiter::Cs { conn, head, registration } => match (reply, registration) {
                (Reply::Wire(MdsReply::Failed { status, detail, .. }), _) => {
                    self.refuse(conn, head, status, detail, io);
                }
                (_, Some(registration)) => self.finish_register(conn, head, &registration, io),
                _ => self.reply_cs(conn, head, &CsReply::Done, io),
            },
            Waiter::Sets => {
                if let Reply::Sets(outcomes) = reply {
                    self.sets_applied(&outcomes, io);
                }
            }
        }
    }

    fn sets_applied(&mut self, outcomes: &[SetOutcome], io: &mut dyn Io) {
        let Some(master) = &mut self.master else { return };
        let (groups, own) = master.sets.applied(outcomes);
        for (chunk, outcome) in own {
            tracing::debug!(chunk = chunk.0, ?outcome, "repair_change");
            master.repair.change_done(chunk, &self.state);
        }
        for group in groups {
            self.answer_group(&group, io);
        }
    }

    /// Answers with the current sets of all chunks that were asked about.
    pub(crate) fn answer_group(&mut self, group: &Group, io: &mut dyn Io) {
        if group.head.kind == Kind::CsRequest {
            return self.reply_sets(group.conn, group.head, &group.chunks, io);
        }
        let Some(master) = &self.master else { return };
        let views = group.chunks.iter().filter_map(|c| self.state.chunk(*c)).collect();
        let reply = Reply::Maps(views).into_wire(&|cs, chunk| master.addr_of(cs, chunk));
        self.reply(group.conn, group.head, &reply, io);
    }

    fn carry_out_effect(&mut self, effect: Effect, io: &mut dyn Io) {
        match effect {
            Effect::TellClient { client, note } => self.tell_client(client, &note, io),
            Effect::SetChanged { view } => self.set_changed(&view, io),
            Effect::ForkBegun { to } => self.ask_for_fork(to, io),
            Effect::SessionEnded { client } => {
                if let Some(master) = &mut self.master {
                    master.sessions.ended(client);
                }
                self.retry_parked(io);
            }
            Effect::GivenBack { file } => self.retry_parked_for(file, io),
            Effect::CsDropped { cs } => {
                if let Some(master) = &mut self.master {
                    master.dropped_at.insert(cs, io.now());
                    master.repair.forget_server(cs);
                }
                self.expel(cs, &format!("the chunk server {REMOVED}"), io);
            }
            Effect::PolicyChanged => {
                if let Some(master) = &mut self.master {
                    master.repair.scan_anew(&self.state);
                    master.registry.candidates = None; // A server may be about to leave.
                }
            }
            Effect::Logged { event } => {
                if let Some(event) = self.state.event(event) {
                    tracing::info!(system = event.system, severity = ?event.severity, event.message, "event");
                }
            }
            Effect::ConfigChanged { key } if key == config::LEASE_TIMEOUT_MS => self.tell_lease_timeout(io),
            Effect::RevokeLeases { .. }
            | Effect::DeleteChunks { .. }
            | Effect::ConfigChanged { .. }
            | Effect::MdsChanged { .. } => {}
        }
    }

    /// Tells the primary that its set changed: it does not have to find out by being refused, and fills a learner at
    /// once.
    fn set_changed(&mut self, view: &ChunkView, io: &mut dyn Io) {
        let Some(master) = &mut self.master else { return };
        master.repair.look_at(view.chunk, &self.state);
        let conn = view.primary().and_then(|p| master.registry.conn_for(p, view.chunk));
        if let Some(conn) = conn {
            master.repair.told(view, &self.state, &master.registry, conn, io.now());
            let command = CsCommand::Repair { set: master.chunk_set(view, &self.state) };
            self.command_cs(conn, &command, io);
        }
    }

    fn revoke(&mut self, leases: &[(LeaseId, ClientId)], io: &mut dyn Io) {
        if leases.is_empty() {
            return;
        }
        // Chunk servers remember no more than these, and clients whose sessions ended learn of it anyway.
        let leases = &leases[leases.len().saturating_sub(MOST_REVOKED)..];
        self.command_all(&CsCommand::Revoke { leases: leases.iter().map(|(lease, _)| *lease).collect() }, io);
        let mut by_client: BTreeMap<ClientId, Vec<LeaseId>> = BTreeMap::new();
        // One whose session has ended asks for its leases again, and keeps the files that nobody else has written to.
        for (lease, client) in leases.iter().filter(|(_, client)| self.state.session_exists(*client)) {
            by_client.entry(*client).or_default().push(*lease);
        }
        for (client, leases) in by_client {
            self.tell_client(client, &ClientNote::Revoked { leases }, io);
        }
    }

    /// Tells clients the new timeout: going by the old one they could lose their sessions, and their open files.
    fn tell_lease_timeout(&mut self, io: &mut dyn Io) {
        let Some(master) = &mut self.master else { return };
        let clients = master.sessions.begin_anew(io.now(), self.state.believed_timeout());
        let timeout_ms = self.state.config_number(config::LEASE_TIMEOUT_MS) as u32;
        for client in clients {
            self.tell_client(client, &ClientNote::LeaseTimeout { timeout_ms }, io);
        }
    }

    pub(crate) fn tell_client(&mut self, client: ClientId, note: &ClientNote, io: &mut dyn Io) {
        if let Some(conn) = self.master.as_ref().and_then(|master| master.sessions.conn_of(client)) {
            let head = self.net.unasked(Kind::ClientNote);
            self.net.send(conn, &Frame::new(head, &wire::encode!(note), Buf::empty()), io);
        }
    }

    /// Sends deletions to the shards that own the chunks. Shards that are not connected get them when they are back
    /// (`repeat_deletes`).
    pub(crate) fn delete_chunks(&mut self, cs: CsId, chunks: Vec<ChunkId>, io: &mut dyn Io) {
        let Some(master) = self.master.as_ref().filter(|_| !self.is_old_copy()) else { return };
        let mut by_conn: BTreeMap<ConnId, Vec<ChunkId>> = BTreeMap::new();
        for chunk in chunks {
            if let Some(conn) = master.registry.conn_for(cs, chunk) {
                by_conn.entry(conn).or_default().push(chunk);
            }
        }
        for (conn, chunks) in by_conn {
            for part in chunks.chunks(CHUNKS_PER_COMMAND) {
                self.command_cs(conn, &CsCommand::Delete { chunks: part.to_vec() }, io);
            }
        }
    }

    /// Sends a fork to the servers that have not made it yet, and to the primary of the original, which they wait for.
    pub(crate) fn ask_for_fork(&mut self, to: ChunkId, io: &mut dyn Io) {
        let Some(master) = self.master.as_ref().filter(|_| !self.is_old_copy()) else { return };
        let Some((from, missing)) = self.state.fork(to) else { return };
        let Some(view) = self.state.chunk(from) else { return };
        let command = CsCommand::Fork { set: master.chunk_set(&view, &self.state), to };
        let asked = missing.iter().copied().chain(view.primary().filter(|cs| !missing.contains(cs)));
        let conns: Vec<ConnId> = asked.filter_map(|cs| master.registry.conn_for(cs, from)).collect();
        conns.into_iter().for_each(|conn| self.command_cs(conn, &command, io));
        self.leave_out_who_is_gone(&view, &missing, io);
    }

    /// Neither a fork nor a write waits for a server that is gone: the server is dropped from the set of the original
    /// if the set can spare it. In the grace time it may be on its way back, also if this master has closed its session.
    fn leave_out_who_is_gone(&mut self, view: &ChunkView, awaited: &[CsId], io: &mut dyn Io) {
        let now = io.now();
        let Some(master) = self.master.as_ref().filter(|m| !m.registry.in_grace(now)) else { return };
        let is_dead = |cs: &CsId| master.registry.is_gone(*cs, view.chunk, now);
        // One that was found slow may hang, if others have made the fork. (Repair relieves slow primaries.)
        let is_late =
            view.in_sync().any(|cs| !awaited.contains(&cs)) && !view.in_sync().any(|cs| is_dead(&cs));
        let hangs = |cs: &CsId| is_late && view.primary() != Some(*cs) && master.registry.is_slow(*cs, now);
        let is_gone = |cs: &CsId| is_dead(cs) || hangs(cs);
        // Others also wait for the watermark of the primary, even if that has made the fork.
        let is_awaited = |cs: &CsId| awaited.contains(cs) || view.primary() == Some(*cs);
        let cs: Vec<CsId> = view.in_sync().filter(|cs| is_awaited(cs) && is_gone(cs)).collect();
        if cs.is_empty() {
            return;
        }
        let candidates = self.candidates(now);
        let Some(change) = leave_out(view, cs, &master.registry, || &candidates, now) else { return };
        self.propose_own(Internal::ChangeSets { changes: vec![change] }, io);
    }

    pub(crate) fn expel(&mut self, cs: CsId, why: &str, io: &mut dyn Io) {
        let Some(master) = &mut self.master else { return };
        let conns = master.registry.conns_of(cs);
        master.registry.forget(cs);
        for conn in conns {
            self.command_cs(conn, &CsCommand::Expelled { why: why.to_string() }, io);
            let events = self.net.drop_conn(conn, why, io);
            self.on_net(events, io);
        }
    }

    /// Proposes an entry of the event log.
    pub(crate) fn log_event(&mut self, system: &str, severity: Severity, message: String, io: &mut dyn Io) {
        let event = Internal::Event { system: system.into(), severity, message };
        self.propose_own(event, io);
    }

    /// Proposes a command nobody waits for. If it is lost, the next periodic check proposes it again.
    pub(crate) fn propose_own(&mut self, op: Internal, io: &mut dyn Io) {
        let _ = self.propose(&Command::internal(io.wall_ms(), op), Waiter::Nobody);
    }
}
