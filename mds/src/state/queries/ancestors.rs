//! The ancestors of a fork, and the servers that hold them (docs/internals/clones.md, "Ancestors").

use crate::state::State;
use crate::state::chunks::Retired;
use wire::{ChunkId, CsId, Epoch, Sequence};

/// As [`wire::mds_api::Ancestor`], without addresses.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AncestorView {
    pub chunk: ChunkId,
    pub epoch: Epoch,
    pub last_sequence: Option<Sequence>,
    /// Those with a replica that is or was in sync, the newest first.
    pub servers: Vec<CsId>,
}

/// The nearest first.
pub fn ancestors(state: &State, chunk: ChunkId) -> impl Iterator<Item = AncestorView> {
    let chunks = state.chunks();
    chunks.ancestry().ancestors_of(state.namespace(), chunk).filter_map(|(chunk, last_sequence)| {
        let Retired { epoch, servers } = match chunks.get(chunk) {
            Some(record) => Retired { epoch: record.epoch, servers: chunks.whole_replicas(chunk) },
            None => chunks.ancestry().retired(chunk)?.clone(),
        };
        Some(AncestorView { chunk, epoch, last_sequence, servers })
    })
}

/// The same, with each server only for the nearest chunk of which it has a whole replica, the chunk itself included. Its
/// older ones have the unchanged blocks in the same place on its disk.
pub fn ancestors_elsewhere(state: &State, chunk: ChunkId) -> impl Iterator<Item = AncestorView> {
    let mut seen = state.chunks().whole_replicas(chunk);
    ancestors(state, chunk).map(move |mut ancestor| {
        ancestor.servers.retain(|cs| !seen.contains(cs));
        seen.extend(&ancestor.servers);
        ancestor
    })
}
