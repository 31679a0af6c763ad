//! Connects [`crate::archive`] to the chunk servers, and holds deletions back until the entries that ask for them are
//! archived: a recovery from the archive must find every chunk that its metadata names. The only metadata server of a cluster
//! also holds its answers back, until another host has the entries before them.

use crate::archive::{Archiver, Source};
use crate::master::chunks::inventory;
use crate::master::chunks::placement::Pool;
use crate::master::servers::registry::{CsRegistry, Registration};
use crate::server::Context;
use crate::state::{State, config};
use shards::mutant::{Mutant, on};
use shards::{Buf, ConnId, Io, Timestamp};
use std::collections::VecDeque;
use std::time::Duration;
use wire::archive::{ArchiveCommand, ArchiveReply, ArchiveStat};
use wire::cs_api::CsCommand;
use wire::{ChunkId, CsId, Frame, Head, Kind, ShardIndex};

/// Answers wait no longer for a holder on another host.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct Archiving {
    archiver: Archiver,
    /// Deletions, each behind the entry that must be archived first.
    held: VecDeque<(u64, CsId, Vec<ChunkId>)>,
    /// The entry that the last repetition of deletions waits for.
    repeated_at: u64,
    /// No other metadata server has the log, and a chunk server on another host can take it.
    guards_answers: bool,
    /// After a wait in vain, answers don't wait until another host has this entry.
    given_up_at: u64,
}

pub(super) fn is_on(state: &State) -> bool {
    state.cluster().config_number(config::ARCHIVE_COPIES) > 0
}

/// What the master archives, and the I/O beside it.
pub(super) fn source<'a>(cx: &'a mut Context<'_>) -> (Source<'a>, &'a mut dyn Io) {
    let history = cx.state.cluster_info().id.expect("a master's state has an identity");
    let (state, hashes, removed) = (cx.state, cx.hashes, cx.removed);
    let io: &mut dyn Io = &mut *cx.io;
    (Source { state, log: cx.consensus.store(), hashes, removed, history }, io)
}

impl Archiving {
    pub fn registered(
        &mut self,
        shard: &Registration,
        conn: ConnId,
        registry: &CsRegistry,
        cx: &mut Context<'_>,
    ) {
        if shard.shard == ShardIndex(0) {
            // A server that listens at another address of this host still calls from the master's own.
            let addrs = cx.net.addr_of(conn).into_iter().chain([shard.addr]);
            let is_remote = addrs.map(|addr| addr.ip()).all(|ip| ip != cx.config.control.addr.ip());
            self.archiver.registered(shard.cs, conn, shard.addr.ip(), is_remote, cx.now());
            if is_remote && !self.guards_answers {
                self.decide_on_answers(registry, cx);
            }
        }
    }

    fn decide_on_answers(&mut self, registry: &CsRegistry, cx: &mut Context<'_>) {
        self.guards_answers = self.archiver.stored_remotely(cx.now()).is_some()
            && cx.consensus.conf().voters.len() == 1
            && is_on(cx.state)
            && registry.phase(cx).may_change_chunks()
            && !on(Mutant::AnswerBeforeArchived);
        if !self.guards_answers {
            cx.net.withhold(None, cx.io);
        }
    }

    pub fn guards_answers(&self) -> bool {
        self.guards_answers
    }

    /// Lets clients hear only of entries that would survive this host. To be called before an entry is answered.
    pub fn withhold_answers(&mut self, cx: &mut Context<'_>) {
        if !self.guards_answers {
            return;
        }
        let (now, applied) = (cx.now(), cx.state.applied());
        // The answers that keep sessions alive wait too.
        let timeout = || ANSWER_WITHIN.min(cx.state.cluster().believed_timeout() / 4);
        if cx.net.withheld_since().is_some_and(|since| now.since(since) > timeout()) {
            tracing::warn!("archive_too_slow: changes are answered before another host has them");
            self.given_up_at = applied;
        }
        let stored = self.archiver.stored_remotely(now).filter(|stored| *stored >= self.given_up_at);
        cx.net.withhold(stored.map(|stored| stored + 1..applied + 1), cx.io);
    }

    /// To be called after every event while [`Archiving::guards_answers`] holds.
    pub fn hurry(&mut self, cx: &mut Context<'_>) {
        self.withhold_answers(cx);
        if cx.net.withheld_since().is_some() {
            let (source, io) = source(cx);
            let commands = self.archiver.hurry(source, io);
            send(commands, cx);
        }
    }

    pub fn disconnected(&mut self, cs: CsId, conn: ConnId, now: Timestamp) {
        self.archiver.disconnected(cs, conn, now);
    }

    pub fn needs_log_behind(&self, now: Timestamp) -> Option<u64> {
        self.archiver.needs_log_behind(now)
    }

    pub fn tick(&mut self, pool: &Pool, registry: &CsRegistry, cx: &mut Context<'_>) {
        // A state that is an old copy must not replace the archive of a newer one. Its heads will stop this master.
        if !registry.phase(cx).may_change_chunks() {
            send(self.archiver.list(cx.now()), cx);
        } else {
            let in_grace = registry.phase(cx).awaits_servers();
            let (source, io) = source(cx);
            let commands = self.archiver.tick(pool.servers(), in_grace, source, io);
            send(commands, cx);
        }
        self.decide_on_answers(registry, cx);
        self.release(registry, cx);
    }

    pub fn on_reply(
        &mut self,
        from: (CsId, ConnId),
        reply: ArchiveReply,
        pool: &Pool,
        registry: &CsRegistry,
        cx: &mut Context<'_>,
    ) {
        if let ArchiveReply::Failed { detail, .. } = &reply {
            tracing::warn!(cs = from.0.0, detail, "archive_not_stored");
        }
        if registry.phase(cx).may_change_chunks() {
            let (source, io) = source(cx);
            let commands = self.archiver.on_reply(from, reply, pool.servers(), source, io);
            send(commands, cx);
        }
        self.release(registry, cx);
    }

    fn allows_deletions_of(&self, index: u64, state: &State) -> bool {
        !is_on(state) || self.archiver.allows_deletions_of(index) || on(Mutant::DeleteBeforeArchived)
    }

    /// Has a server delete replicas that the state lists for that, once the state is archived.
    pub fn delete(&mut self, cs: CsId, chunks: Vec<ChunkId>, registry: &CsRegistry, cx: &mut Context<'_>) {
        if !chunks.is_empty() {
            self.held.push_back((cx.state.applied(), cs, chunks));
            self.release(registry, cx);
        }
    }

    /// The same for deletions that were not confirmed, or that an earlier master has ordered.
    pub fn repeat_deletion(
        &mut self,
        cs: CsId,
        chunks: Vec<ChunkId>,
        registry: &CsRegistry,
        cx: &mut Context<'_>,
    ) {
        self.repeated_at = cx.state.applied();
        self.delete(cs, chunks, registry, cx);
    }

    /// Another repetition would only pile up behind the last one.
    pub fn holds_repetition(&self) -> bool {
        self.held.front().is_some_and(|(oldest, ..)| *oldest <= self.repeated_at)
    }

    /// Whether the server must not learn yet that this chunk is gone: it would delete its replica.
    pub fn withholds(&self, cs: CsId, chunk: ChunkId, state: &State) -> bool {
        !state.chunks().contains(chunk)
            && state.chunks().deletions().contains(cs, chunk)
            && !self.allows_deletions_of(state.applied(), state)
    }

    fn release(&mut self, registry: &CsRegistry, cx: &mut Context<'_>) {
        while self.held.front().is_some_and(|(index, ..)| self.allows_deletions_of(*index, cx.state)) {
            let (_, cs, mut chunks) = self.held.pop_front().expect("it has a front");
            // The server may have confirmed an earlier order meanwhile, and have got a new replica.
            chunks.retain(|chunk| cx.state.chunks().deletions().contains(cs, *chunk));
            inventory::delete_chunks(cs, chunks, registry, cx);
        }
    }

    pub fn has_had_servers(&self, now: Timestamp) -> bool {
        self.archiver.has_had_servers(now)
    }

    pub fn stat(&self, state: &State, now: Timestamp) -> ArchiveStat {
        let held_deletions = if self.held.is_empty() { 0 } else { state.chunks().deletions().count() };
        let wanted =
            if is_on(state) { state.cluster().config_number(config::ARCHIVE_COPIES) as u32 } else { 0 };
        ArchiveStat { held_deletions, ..self.archiver.stat(wanted, now) }
    }
}

/// The commands have no request id, so a shard's heartbeat need not account for them.
pub(super) fn send(commands: Vec<(ConnId, ArchiveCommand)>, cx: &mut Context<'_>) {
    for (conn, command) in commands {
        let meta = wire::encode!(&CsCommand::Archive(Box::new(command.packed())));
        cx.net.send(conn, &Frame::new(Head::new(Kind::CsCommand, 0), &meta, Buf::empty()), cx.io);
    }
}
