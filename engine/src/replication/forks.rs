//! Forks: new chunks that start as copies of existing ones, because a file is about to write to a chunk that it shares
//! with clones (docs/internals/clones.md).
//!
//! Invariant: a chunk is forked only when all its writes are known to be on all replicas. So its forks are the same on
//! all servers, even if they are made at different times. (Sequences may differ between replicas, because reconciliation
//! writes are sent only to those that need them.)

use super::{Action, Purpose, Replication};
use crate::store::{ChunkInfo, Done, Store, StoreError};
use shards::Io;
use wire::cs_api::CsRequest;
use wire::{ChunkId, Epoch, Sequence};

/// A fork that was requested but does not exist yet.
pub(super) struct Fork {
    from: ChunkId,
    /// Of the original, when the fork was last asked for.
    epoch: Epoch,
    /// The store is making it.
    is_begun: bool,
    /// It is to be deleted as soon as it is made.
    is_dropped: bool,
}

impl Replication {
    /// Creates the chunk `to` from the chunk `from`. The metadata service repeats the request until this is confirmed.
    pub(super) fn fork(
        &mut self,
        from: ChunkId,
        epoch: Epoch,
        to: ChunkId,
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        match store.chunk(to).filter(|_| !self.forks.contains_key(&to)) {
            Some(info) => self.tell_forked(to, is_reconciled(info).then_some(info.committed)),
            None => {
                let new = Fork { from, epoch, is_begun: false, is_dropped: false };
                self.forks.entry(to).or_insert(new).epoch = epoch;
            }
        }
        // The other replicas wait for the watermark, which the primary only knows while the chunk is active.
        match self.chunks.get(&from).and_then(|known| known.primary.as_ref()) {
            // It is only taken for new: the others may have stored a write that we know nothing of.
            Some(primary) if primary.unproven => self.reprepare(from, store, io),
            Some(primary) if primary.is_active() => {
                self.uncommitted_notes.insert(from);
            }
            Some(primary) if !primary.is_busy() => self.activate(from, store, io),
            _ => {}
        }
    }

    /// Starts the forks whose originals have no writes that may be missing on other replicas.
    pub(super) fn begin_forks(&mut self, store: &mut Store, io: &mut dyn Io) {
        if self.forks.values().all(|fork| fork.is_begun) {
            return;
        }
        let can_begin = |(_, fork): &(&ChunkId, &Fork)| {
            !fork.is_begun && store.chunk(fork.from).is_none_or(is_reconciled)
        };
        let ready: Vec<(ChunkId, ChunkId, Epoch)> =
            self.forks.iter().filter(can_begin).map(|(to, fork)| (*to, fork.from, fork.epoch)).collect();
        for (to, from, epoch) in ready {
            if self.epoch_of(from, store) > epoch {
                // The fork may have been completed, and the original been written since. If not, it is asked for again.
                self.forks.remove(&to);
                continue;
            }
            if store.chunk(from).is_none() {
                // The original was never written, so the fork is empty.
                self.forks.remove(&to);
                self.tell_forked(to, Some(Sequence(0)));
                continue;
            }
            self.forks.get_mut(&to).expect("just seen").is_begun = true;
            let ticket = self.ticket(Purpose::Fork { to });
            store.clone_chunk(io, ticket, from, to, self.has_damaged_last_copy(from));
        }
    }

    pub(super) fn fork_made(
        &mut self,
        to: ChunkId,
        result: Result<Done, StoreError>,
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        let Some(fork) = self.forks.remove(&to) else { return };
        if let Err(error) = &result {
            tracing::error!(chunk = to.0, from = fork.from.0, %error, "fork_failed");
            if error.is_damage() {
                self.report_damaged_copy(fork.from, error, store); // Or all forks would wait for this replica.
            }
        }
        if fork.is_dropped {
            return self.delete(&[to], store, io);
        }
        // A write may have arrived after the fork was started.
        let made = store.chunk(to).filter(|info| result.is_ok() && is_reconciled(info));
        // Only the metadata service knows whether what is there may be deleted: it may be in use by now.
        self.tell_forked(to, made.map(|info| info.committed));
    }

    /// Drops forks that are among these chunks or would be made from them. Returns the chunks that can be deleted now.
    pub(super) fn drop_forks(&mut self, chunks: &[ChunkId]) -> Vec<ChunkId> {
        self.forks.retain(|to, fork| {
            let gone = chunks.contains(to) || chunks.contains(&fork.from);
            fork.is_dropped |= chunks.contains(to);
            !gone || fork.is_begun
        });
        chunks.iter().copied().filter(|chunk| !self.forks.contains_key(chunk)).collect()
    }

    fn tell_forked(&mut self, to: ChunkId, sequence: Option<Sequence>) {
        self.actions.push(Action::ToMds(CsRequest::Forked { to, sequence }));
    }
}

/// Whether all writes are known to be on all replicas.
fn is_reconciled(info: &ChunkInfo) -> bool {
    info.tail.is_empty() && info.committed >= info.last_sequence
}
