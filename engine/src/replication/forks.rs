//! Forks: new chunks that start as copies of existing ones, because a file is about to write to a chunk that it shares
//! with clones (docs/internals/clones.md).
//!
//! Invariant: a chunk is forked only when all its writes are known to be on all replicas. So its forks are the same on
//! all servers, even if they are made at different times. (Sequences may differ between replicas, because reconciliation
//! writes are sent only to those that need them.)

use super::chunk::Chunks;
use super::context::Context;
use super::outbox::Purpose;
use crate::store::{ChunkInfo, StoreError};
use std::collections::BTreeMap;
use wire::{ChunkId, Epoch, Sequence};

/// A fork that was requested but does not exist yet.
struct Fork {
    from: ChunkId,
    /// Of the original, when the fork was last asked for.
    epoch: Epoch,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// For the original's writes to be committed.
    Waiting,
    /// The store is creating it.
    Creating,
    /// The same, and it is to be deleted afterwards.
    Cancelled,
}

/// By their future ids.
#[derive(Default)]
pub(super) struct Forks(BTreeMap<ChunkId, Fork>);

impl Forks {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Creates the chunk `to` from the chunk `from`. The metadata service repeats the request until this is confirmed.
    pub fn request(&mut self, cx: &mut Context, from: ChunkId, epoch: Epoch, to: ChunkId) {
        match cx.store.chunk(to).is_some() && !self.0.contains_key(&to) {
            true => report(cx, to, true),
            false => self.0.entry(to).or_insert(Fork { from, epoch, stage: Stage::Waiting }).epoch = epoch,
        }
    }

    /// Starts the forks whose originals have no writes that may be missing on other replicas.
    pub fn start(&mut self, cx: &mut Context, chunks: &Chunks) {
        self.0.retain(|&to, fork| {
            if fork.stage != Stage::Waiting {
                return true;
            }
            let original = cx.store.chunk(fork.from);
            if !original.is_none_or(ChunkInfo::is_reconciled) {
                return true;
            }
            if chunks.epoch(fork.from, cx.store) > fork.epoch {
                // The fork may have been completed, and the original been written since. If not, it is asked for again.
                return false;
            }
            if original.is_none() {
                // The original was never written, so the fork is empty.
                cx.out.report_fork(to, Some(Sequence(0)));
                return false;
            }
            fork.stage = Stage::Creating;
            let is_last = chunks.set(fork.from).is_some_and(|set| cx.verify.is_last_and_damaged(set));
            // The fork's first set has at least this epoch. With that recorded, its activation waits for no disk.
            let (ticket, first_epoch) = (cx.out.ticket(Purpose::Fork { to }), Epoch(fork.epoch.0 + 1));
            cx.store.clone_chunk(cx.io, ticket, fork.from, to, first_epoch, is_last);
            true
        });
    }

    /// The store has created a fork, or has failed to. Returns whether the fork is still wanted.
    pub fn created(
        &mut self,
        cx: &mut Context,
        chunks: &Chunks,
        to: ChunkId,
        error: Option<StoreError>,
    ) -> bool {
        let fork = self.0.remove(&to).expect("a fork is listed while the store creates it");
        if let Some(error) = &error {
            tracing::error!(chunk = to.0, from = fork.from.0, %error, "fork_failed");
            if error.is_damage() {
                cx.report_damaged(fork.from, chunks.set(fork.from), error); // Or all forks would wait for this replica.
            }
        }
        match fork.stage {
            Stage::Creating => report(cx, to, error.is_none()),
            Stage::Cancelled => {}
            Stage::Waiting => unreachable!("fork {to} ends before it has begun"),
        }
        fork.stage == Stage::Creating
    }

    /// Cancels forks that are among these chunks or would be made from them. Returns the chunks that can be deleted now.
    pub fn cancel(&mut self, chunks: &[ChunkId]) -> Vec<ChunkId> {
        self.0.retain(|to, fork| {
            if fork.stage == Stage::Creating && chunks.contains(to) {
                fork.stage = Stage::Cancelled;
            }
            fork.stage != Stage::Waiting || !(chunks.contains(to) || chunks.contains(&fork.from))
        });
        chunks.iter().copied().filter(|chunk| !self.0.contains_key(chunk)).collect()
    }
}

/// A write may have arrived since the fork was started. Only the metadata service knows whether what is there may be
/// deleted: it may be in use by now.
fn report(cx: &mut Context, to: ChunkId, is_created: bool) {
    let created = cx.store.chunk(to).filter(|info| is_created && info.is_reconciled());
    let sequence = created.map(|info| info.committed);
    cx.out.report_fork(to, sequence);
}
