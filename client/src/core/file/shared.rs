//! Chunks that a file shares with clones and snapshots: lists their extents, and forks them ahead of the writer.
//!
//! After a writer has paused for a clone, its first write to each chunk would wait for a fork. So the chunks that it has
//! written since its previous pause are forked in the background. The others stay shared: a fork costs map pages, and
//! makes the chunk differ from that of the snapshot.
//!
//! The writes that the pause has held up go first. Their forks would otherwise share log entries and checkpoints with
//! those that nobody waits for.

use super::File;
use crate::core::parts::Job;
use crate::core::{ClientCore, Then};
use crate::error::ClientError;
use shards::sorted::SortedSet;
use shards::{BLOCK_BYTES, Buf, Io};
use wire::extents::Listing;
use wire::level::needs_level;
use wire::mds_api::LeaseMode;
use wire::{BlockCrc, ChunkId, FeatureLevel, FileId, Status};

/// Forks at once. Those of one shard share a checkpoint.
const MAX_RUNNING: u8 = 16;

#[derive(Default)]
pub(in crate::core) struct ForkAhead {
    /// Chunks that the control node has written since the last pause, by their indexes.
    written: SortedSet<u32>,
    /// Chunks whose fork has not begun.
    waiting: SortedSet<u32>,
    running: u8,
    /// No write has been done since the last pause, and some may still wait for their forks.
    is_resuming: bool,
}

impl ForkAhead {
    /// Returns whether [`ClientCore::fork_ahead`] has yielded to this write.
    pub fn note_written(&mut self, index: u32) -> bool {
        self.written.insert(index);
        std::mem::take(&mut self.is_resuming)
    }
}

impl File {
    /// A pause ends, and the maps from before it are still known.
    pub(super) fn plan_forks(&mut self) {
        let ForkAhead { written, waiting, is_resuming, .. } = &mut self.fork_ahead;
        *is_resuming = true;
        waiting.extend(std::mem::take(written));
        if let Some(claims) = self.lending.claims() {
            waiting.extend(self.slots.keys().copied().filter(|index| claims.has_written_chunk(*index)));
            claims.forget_chunks();
        }
    }
}

impl ClientCore {
    pub(in crate::core) fn fork_ahead(&mut self, io: &mut dyn Io, file: FileId) {
        if let Some(f) = self.files.get_mut(&file).filter(|f| f.fork_ahead.is_resuming) {
            let is_write = |id: &u64| self.parts.get(id).is_some_and(|part| !part.job.is_read());
            if f.slots.values().flat_map(|slot| &slot.waiting).any(is_write) {
                return;
            }
            f.fork_ahead.is_resuming = false;
        }
        while let Some(f) = self.files.get_mut(&file).filter(|f| f.fork_ahead.running < MAX_RUNNING) {
            if f.writers == 0 || f.lost.is_some() {
                f.fork_ahead.waiting = SortedSet::new();
            }
            let may_begin = !f.is_settling() && matches!(f.lease, Some((_, LeaseMode::Write)));
            let Some(index) = may_begin.then(|| f.fork_ahead.waiting.pop_first()).flatten() else { return };
            let offset = u64::from(index) * f.chunk_bytes();
            // Only then can the transfer end at once, and the calls would nest for each chunk.
            if f.slots.get(&index).is_some_and(|slot| slot.known && slot.map.is_none()) {
                continue;
            }
            f.fork_ahead.running += 1;
            // After a failure, the first write asks for the fork.
            let ended: Then<Buf> = Box::new(move |core, io, _| {
                core.files.get_mut(&file).into_iter().for_each(|f| f.fork_ahead.running -= 1);
                core.fork_ahead(io, file);
            });
            let ended = self.keep_open_until(io, file, ended).expect("the file is open, and not lost");
            self.transfer(io, file, offset, BLOCK_BYTES as u64, Job::Fork, ended);
        }
    }

    pub(in crate::core) fn list_extents(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        index: u32,
        relative: Option<ChunkId>,
        then: Then<Listing>,
    ) {
        if self.level < FeatureLevel::L4 {
            let why = needs_level("listing the extents of a file", FeatureLevel::L4, self.level);
            return then(self, io, Err(ClientError::refused(Status::NotSupported, why)));
        }
        let listed: Then<Buf> = Box::new(move |core, io, answer| {
            let listing = answer.and_then(|meta| decode(&meta).map_err(|detail| ClientError::Io { detail }));
            then(core, io, listing);
        });
        let Some(listed) = self.keep_open_until(io, file, listed) else { return };
        // The answer covers the whole chunk. The length is what the request costs in a shard's fair queue.
        let offset = u64::from(index) * self.files[&file].chunk_bytes();
        self.transfer(io, file, offset, wire::extents::EXTENT_BYTES, Job::Extents(relative), listed);
    }
}

/// The answer is empty if the file has no chunk there.
fn decode(meta: &[u8]) -> Result<Listing, String> {
    if meta.is_empty() {
        return Ok(Listing::default());
    }
    Listing::decode(&wire::data::crcs_in(meta)?.collect::<Vec<BlockCrc>>())
}
