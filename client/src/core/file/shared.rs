//! Chunks that a file shares with clones and snapshots: lists their extents, and forks them ahead of the writer.
//!
//! After a writer has paused for a clone, its first write to each chunk would wait for a fork. So the chunks that it has
//! written since its previous pause are forked in the background. So is the rest of a group of chunks in which several
//! writes have waited. The others stay shared: a fork costs map pages, and makes the chunk differ from that of the
//! snapshot.
//!
//! The writes that the pause has held up go first. Their forks would otherwise share log entries and checkpoints with
//! those that nobody waits for.

use super::File;
use crate::core::parts::Job;
use crate::core::{ClientCore, Then};
use crate::error::ClientError;
use shards::sorted::SortedSet;
use shards::{BLOCK_BYTES, Buf, Io};
use std::ops::RangeInclusive;
use wire::extents::Listing;
use wire::level::needs_level;
use wire::mds_api::LeaseMode;
use wire::{BlockCrc, ChunkId, Epoch, FeatureLevel, FileId, Status};

/// Forks at once. Those of one shard share a checkpoint.
const MAX_RUNNING: u8 = 16;
/// Chunks are grouped by their indexes. After this many misses in a group, the writer will probably reach the rest.
const GROUP_CHUNKS: u32 = 16;
const GROUP_MISSES: usize = 3;

#[derive(Default)]
pub(in crate::core) struct ForkAhead {
    /// Chunks that the control node has written since the last pause, by their indexes.
    written: SortedSet<u32>,
    /// Chunks that were chosen at the last pause, so that a write to them is no miss.
    expected: SortedSet<u32>,
    /// Other chunks that were written since, and that may have been shared.
    missed: SortedSet<u32>,
    /// Chunks whose fork has not begun.
    waiting: SortedSet<u32>,
    running: u8,
    /// No write has been done since the last pause, and some may still wait for their forks.
    is_resuming: bool,
}

/// The forks that a write of the control node sets off.
pub(in crate::core) struct AfterWrite {
    /// [`ClientCore::fork_ahead`] has yielded to this write.
    has_resumed: bool,
    group: Option<RangeInclusive<u32>>,
}

impl ForkAhead {
    pub fn note_written(&mut self, index: u32, epoch: Epoch) -> AfterWrite {
        let is_miss = self.written.insert(index) && !self.expected.contains(&index);
        // A fork has a higher epoch than its original, so a file that only grows asks for no maps.
        let group = (is_miss && epoch > Epoch(1)).then(|| self.note_miss(index)).flatten();
        AfterWrite { has_resumed: std::mem::take(&mut self.is_resuming), group }
    }

    /// Returns the chunk's group if it is to be forked now.
    fn note_miss(&mut self, index: u32) -> Option<RangeInclusive<u32>> {
        self.missed.insert(index);
        let first = index - index % GROUP_CHUNKS;
        let group = first..=(first + (GROUP_CHUNKS - 1)).min(u32::MAX - 1);
        (self.missed.range(group.clone()).count() == GROUP_MISSES).then_some(group)
    }
}

impl File {
    /// A pause ends, and the maps from before it are still known.
    pub(super) fn plan_forks(&mut self) {
        let ForkAhead { written, expected, missed, waiting, is_resuming, .. } = &mut self.fork_ahead;
        *is_resuming = true;
        waiting.extend(std::mem::take(written));
        if let Some(claims) = self.lending.claims() {
            waiting.extend(self.slots.keys().copied().filter(|index| claims.has_written_chunk(*index)));
            claims.forget_chunks();
        }
        (*expected, *missed) = (waiting.clone(), SortedSet::new());
    }
}

impl ClientCore {
    pub(in crate::core) fn fork_after_write(&mut self, io: &mut dyn Io, file: FileId, next: AfterWrite) {
        if let Some(group) = next.group {
            self.fork_group(io, file, group);
        }
        if next.has_resumed {
            self.fork_ahead(io, file);
        }
    }

    fn fork_group(&mut self, io: &mut dyn Io, file: FileId, group: RangeInclusive<u32>) {
        let (first, last) = (*group.start(), *group.end());
        // After a failure, the maps that are missing count as not shared.
        let known: Then<()> = Box::new(move |core, io, _| {
            let Some(f) = core.files.get_mut(&file) else { return };
            let maps = f.slots.range(group).filter_map(|(_, slot)| slot.map.as_ref());
            f.fork_ahead.waiting.extend(maps.filter(|map| !map.belongs_to(file)).map(|map| map.index));
            core.fork_ahead(io, file);
        });
        if let Some(known) = self.keep_open_until(io, file, known) {
            self.know_maps(io, file, first, last, known);
        }
    }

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
