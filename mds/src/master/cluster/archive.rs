//! Connects [`crate::archive`] to the chunk servers, and holds deletions back until the entries that ask for them are
//! archived: a recovery from the archive must find every chunk that its metadata names.

use crate::archive::{Archiver, Source};
use crate::master::chunks::inventory;
use crate::master::chunks::placement::Pool;
use crate::master::servers::registry::{CsRegistry, Registration};
use crate::server::Context;
use crate::state::{State, config};
use shards::mutant::{Mutant, on};
use shards::{Buf, ConnId, Io, Timestamp};
use std::collections::VecDeque;
use wire::archive::{ArchiveCommand, ArchiveReply, ArchiveStat};
use wire::cs_api::CsCommand;
use wire::{ChunkId, CsId, Frame, Head, Kind, ShardIndex};

#[derive(Default)]
pub struct Archiving {
    archiver: Archiver,
    /// Deletions, each behind the entry that must be archived first.
    held: VecDeque<(u64, CsId, Vec<ChunkId>)>,
    /// The entry that the last repetition of deletions waits for.
    repeated_at: u64,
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
    pub fn registered(&mut self, shard: &Registration, conn: ConnId, now: Timestamp) {
        if shard.shard == ShardIndex(0) {
            self.archiver.registered(shard.cs, conn, shard.addr.ip(), now);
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
