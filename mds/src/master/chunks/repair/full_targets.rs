//! The copies that a server has refused for lack of space. Their stale replicas count as lost until the server has more, as
//! each further try would fail too, and hold up the chunk's requests.
//!
//! The first try is always made: nobody knows how much a catch-up needs, and overwrites need nothing.

use crate::master::chunks::placement::{Claim, CsView};
use crate::master::chunks::work::REPORTED_WITHIN;
use crate::state::ChunkView;
use roaring::RoaringTreemap;
use shards::Timestamp;
use std::collections::BTreeMap;
use wire::{ChunkId, CsId};

/// A copy goes in pieces of this size, so a server that has refused one may still have less free.
const PIECE_BYTES: u64 = 1 << 20;

#[derive(Default)]
struct Refusals {
    chunks: RoaringTreemap,
    last_at: Timestamp,
    /// The least that the server has had free since the last refusal.
    free_bytes: u64,
}

/// By server, and whether the copies were moves of complete sets.
#[derive(Default)]
pub struct FullTargets(BTreeMap<(CsId, bool), Refusals>);

impl FullTargets {
    pub fn note(&mut self, view: &ChunkView, cs: CsId, now: Timestamp) {
        let is_move = view.in_sync().count() >= view.wanted_replicas();
        let refusals = self.0.entry((cs, is_move)).or_default();
        refusals.chunks.insert(view.chunk.0);
        (refusals.last_at, refusals.free_bytes) = (now, u64::MAX);
    }

    pub fn has_refused(&self, chunk: ChunkId, cs: CsId) -> bool {
        let of = |is_move| self.0.get(&(cs, is_move));
        of(false).into_iter().chain(of(true)).any(|refusals| refusals.chunks.contains(chunk.0))
    }

    /// Forgets the refusals of the servers that are worth another try, and returns those.
    pub fn take_relieved(&mut self, servers: &BTreeMap<CsId, CsView>, now: Timestamp) -> Vec<CsId> {
        let mut relieved = Vec::new();
        self.0.retain(|(cs, is_move), refusals| {
            let Some(server) = servers.get(cs) else { return false };
            let ago = now.since(refusals.last_at);
            refusals.free_bytes = refusals.free_bytes.min(server.free_bytes);
            if ago < REPORTED_WITHIN {
                return true;
            }
            let room_bytes = server.room_for(Claim::Repair);
            let has_space = match *is_move {
                // The failed copy was deleted, so more free space proves nothing.
                true => room_bytes > health::MAX_REPLICA_BYTES,
                false => server.free_bytes > refusals.free_bytes || room_bytes > PIECE_BYTES,
            };
            let is_due = has_space || ago >= super::TRY_AGAIN_AFTER;
            relieved.extend(is_due.then_some(*cs));
            !is_due
        });
        relieved
    }
}
