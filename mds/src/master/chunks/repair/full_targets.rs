//! The copies that a server has refused for lack of space. Their stale replicas count as lost until the server has more, as
//! each further try would fail too, and hold up the chunk's requests.
//!
//! The first try is always made: nobody knows how much a catch-up needs, and overwrites need nothing.

use crate::master::chunks::placement::{Claim, CsView};
use roaring::RoaringTreemap;
use shards::Timestamp;
use std::collections::BTreeMap;
use wire::{ChunkId, CsId};

#[derive(Default)]
struct Refusals {
    chunks: RoaringTreemap,
    last_at: Timestamp,
    /// The least that the server has had free since the last refusal.
    free_bytes: u64,
}

#[derive(Default)]
pub struct FullTargets(BTreeMap<CsId, Refusals>);

impl FullTargets {
    pub fn note(&mut self, chunk: ChunkId, cs: CsId, now: Timestamp) {
        let refusals = self.0.entry(cs).or_default();
        refusals.chunks.insert(chunk.0);
        (refusals.last_at, refusals.free_bytes) = (now, u64::MAX);
    }

    pub fn has_refused(&self, chunk: ChunkId, cs: CsId) -> bool {
        self.0.get(&cs).is_some_and(|refusals| refusals.chunks.contains(chunk.0))
    }

    /// Forgets the refusals of the servers that are worth another try, and returns those.
    pub fn take_relieved(&mut self, servers: &BTreeMap<CsId, CsView>, now: Timestamp) -> Vec<CsId> {
        let mut relieved = Vec::new();
        self.0.retain(|cs, refusals| {
            let Some(server) = servers.get(cs) else { return false };
            let ago = now.since(refusals.last_at);
            refusals.free_bytes = refusals.free_bytes.min(server.free_bytes);
            if ago < super::space::REPORTED_WITHIN {
                return true;
            }
            let has_space = server.free_bytes > refusals.free_bytes || server.room_for(Claim::Repair) > 0;
            let is_due = has_space || ago >= super::TRY_AGAIN_AFTER;
            relieved.extend(is_due.then_some(*cs));
            !is_due
        });
        relieved
    }
}
