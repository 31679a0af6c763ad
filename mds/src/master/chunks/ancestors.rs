//! Offers the replicas of a fork's ancestors to salvage and to block repair, and keeps those that may be its last data
//! (docs/internals/clones.md, "Ancestors").

use crate::master::servers::registry::CsRegistry;
use crate::server::Context;
use crate::state::{AncestorView, State, queries};
use shards::ConnId;
use shards::mutant::{Mutant, on};
use wire::cs_api::CsCommand;
use wire::mds_api::Ancestor;
use wire::{ChunkId, CsId};

/// Each costs a request for every piece with a block that no nearer one has.
const MOST_OFFERED: usize = 16;

/// The nearest of these ancestors that have a replica up.
pub fn reachable(views: impl Iterator<Item = AncestorView>, registry: &CsRegistry) -> Vec<Ancestor> {
    let with_addresses = |AncestorView { chunk, epoch, last_sequence, servers }| {
        let up = servers.into_iter().filter(|cs| registry.conn_for(*cs, chunk).is_some());
        let replicas = up.map(|cs| (cs, registry.addr_of(cs, chunk))).collect();
        Ancestor { chunk, epoch, last_sequence, replicas }
    };
    views.map(with_addresses).filter(|ancestor| !ancestor.replicas.is_empty()).take(MOST_OFFERED).collect()
}

/// The shard at `conn` has damaged blocks that no other replica of the chunk has supplied.
pub fn offer_as_donors(chunk: ChunkId, conn: ConnId, registry: &CsRegistry, cx: &mut Context<'_>) {
    let ancestors = reachable(queries::ancestors_elsewhere(cx.state, chunk), registry);
    if !ancestors.is_empty() && !on(Mutant::RepairIgnoresAncestors) {
        cx.command_cs(conn, &CsCommand::Ancestors { chunk, ancestors });
    }
}

/// Whether a server must not delete its replica of a deleted chunk yet, because a descendant of that is offline.
pub fn is_needed(cs: CsId, chunk: ChunkId, registry: &CsRegistry, state: &State) -> bool {
    let ancestry = state.chunks().ancestry();
    let is_offline = |fork: ChunkId| {
        state.chunk(fork).is_some_and(|view| view.in_sync().all(|cs| registry.conn_for(cs, fork).is_none()))
    };
    ancestry.is_retired_on(cs, chunk) && ancestry.descendants_of(chunk).any(is_offline)
}
