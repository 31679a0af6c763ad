//! Deletes the chunks of a large file in steps, after the file itself is gone for all who ask.
//!
//! Invariant: such an inode has no name and no lease, and stays only because its chunks name it.

use super::State;
use super::answer::Effect;
use super::data::{Body, Inode};
use wire::{Feature, FileId};

/// Chunks that one entry deletes: a few ms of work. Never change it: it decides what an entry does.
const STEP: u64 = 4096;

impl State {
    pub(super) fn is_being_reclaimed(&self, file: FileId) -> bool {
        self.data.reclaiming.contains(&file)
    }

    pub(super) fn has_files_to_reclaim(&self) -> bool {
        !self.data.reclaiming.is_empty()
    }

    /// A file is no longer used. Returns whether its chunks are left to [`State::reclaim_step`].
    pub(super) fn reclaims_later(&mut self, file: FileId) -> bool {
        let is_large = self.chunk_count_of(file) > STEP && self.level().has(Feature::SteppedDeletions);
        match is_large {
            true => self.data.reclaiming.insert(file),
            false => self.data.reclaiming.remove(&file),
        };
        is_large
    }

    pub(super) fn reclaim_step(&mut self, effects: &mut Vec<Effect>) {
        let Some(&file) = self.data.reclaiming.get_min() else { return };
        if let Some(Inode { body: Body::File { chunks, .. }, .. }) = self.data.inodes.get_mut(file) {
            let first = chunks.start_of_last(STEP);
            let last = chunks.split_off(first);
            self.give_up_chunks(file, &last, effects);
        }
        self.data.reclaiming.remove(&file);
        self.drop_if_unused(file, effects);
    }
}
