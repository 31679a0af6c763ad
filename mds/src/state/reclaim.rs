//! Deletes the chunks of a large file in steps, after the file itself is gone for all who ask. A truncation goes in
//! steps of the same size ([`crate::master`]).
//!
//! Invariant: such an inode has no name and no lease, and stays only because its chunks name it.

use super::State;
use super::answer::Effect;
use super::data::{Body, Inode};
use wire::{ChunkId, ClientId, Feature, FileId};

/// Chunks that one entry deletes: a few ms of work. Never change it: it decides what an entry does.
const STEP: u64 = 4096;

impl State {
    pub(super) fn is_being_reclaimed(&self, file: FileId) -> bool {
        self.data.reclaiming.contains(&file)
    }

    pub(super) fn has_files_to_reclaim(&self) -> bool {
        !self.data.reclaiming.is_empty()
    }

    /// Deleting a chunk takes as long as deleting so many that are not coded.
    pub(super) fn deletion_weight(&self, chunk: ChunkId) -> usize {
        let base = self.base_link(chunk).and_then(|link| self.base(link.base));
        1 + base.map_or(0, |base| base.fragments.len())
    }

    /// The place from which one entry deletes the chunks of a file; `None` if it can delete all.
    fn start_of_step(&self, file: FileId) -> Option<u32> {
        let chunks = self.runs_of(file)?;
        let last: Vec<(u32, ChunkId)> = chunks.range(chunks.start_of_last(STEP), u32::MAX).collect();
        let mut work = 0;
        let fits = |(_, chunk): &&(u32, ChunkId)| {
            work += self.deletion_weight(*chunk) as u64;
            work <= STEP
        };
        let (count, (first, _)) = (1..).zip(last.iter().rev().take_while(fits)).last()?;
        (count < chunks.len()).then_some(*first)
    }

    /// A file is no longer used. Returns whether its chunks are left to [`State::reclaim_step`].
    pub(super) fn reclaims_later(&mut self, file: FileId) -> bool {
        let is_large = self.level().has(Feature::SteppedDeletions) && self.start_of_step(file).is_some();
        match is_large {
            true => self.data.reclaiming.insert(file),
            false => self.data.reclaiming.remove(&file),
        };
        is_large
    }

    pub fn may_truncate(&self, client: ClientId, file: FileId) -> bool {
        self.writes(client, file) && !self.is_immutable(file)
    }

    /// The size to cut a file to first, if a truncation drops more chunks than one entry should.
    pub fn truncation_step(&self, file: FileId, target_bytes: u64) -> Option<u64> {
        let inode = self.inode(file).ok()?;
        let step_bytes = u64::from(self.start_of_step(file)?) * u64::from(inode.chunk_bytes);
        // The file must not grow over what its writer has allocated ahead.
        Some(step_bytes.min(self.footprint(file).size_bytes)).filter(|bytes| *bytes > target_bytes)
    }

    pub(super) fn reclaim_step(&mut self, effects: &mut Vec<Effect>) {
        let Some(&file) = self.data.reclaiming.get_min() else { return };
        let first = self.start_of_step(file).unwrap_or(0);
        if let Some(Inode { body: Body::File { chunks, .. }, .. }) = self.data.inodes.get_mut(file) {
            let last = chunks.split_off(first);
            self.give_up_chunks(file, &last, effects);
        }
        self.data.reclaiming.remove(&file);
        self.drop_if_unused(file, effects);
    }
}
