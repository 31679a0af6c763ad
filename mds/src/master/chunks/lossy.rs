//! Finds out which lost blocks were written again. Writes don't pass the master, so it asks the primaries of the lossy
//! chunks, a few at a time.
//!
//! Invariant: an answer counts only at the epoch of its question, and that set has no learner. Blocks are given up only
//! in a copy to a learner, so an answer can't hide a loss that is newer.

use crate::master::servers::registry::CsRegistry;
use crate::server::Context;
use shards::Timestamp;
use std::time::Duration;
use wire::cs_api::CsCommand;
use wire::{ChunkId, Role};

/// The pause after all lossy chunks were asked about.
const PAUSE: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct LossyChunks {
    next: ChunkId,
    due: Timestamp,
}

impl LossyChunks {
    pub fn tick(&mut self, budget: usize, registry: &CsRegistry, cx: &mut Context<'_>) {
        let state = cx.state;
        if cx.now() < self.due {
            return;
        }
        for _ in 0..budget {
            let Some(chunk) = state.chunks().losses().lossy_chunk_from(self.next) else {
                return *self = LossyChunks { next: ChunkId(0), due: cx.now().after(PAUSE) };
            };
            self.next = ChunkId(chunk.0 + 1);
            if let Some(view) = state.chunk(chunk)
                && view.with_role(Role::Learner).next().is_none()
                && let Some(conn) = view.primary().and_then(|cs| registry.conn_for(cs, chunk))
            {
                let known = state.chunks().losses().of(chunk).collect();
                cx.command_cs(conn, &CsCommand::ListLost { chunk, epoch: view.epoch, known });
            }
        }
    }
}
