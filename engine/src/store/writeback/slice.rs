//! A checkpoint plans, applies and encodes its blocks in *slices*, one in each loop iteration. So requests wait for a
//! fraction of a millisecond, however large the checkpoint is.

use crate::store::Parts;
use crate::store::chunks::overlay::max_blocks_in_memory;

/// A slice ends after so many blocks, moves, chunks and map pages. It ends only between two chunks.
const MAX_WORK: usize = 512;
/// A store with little memory has small checkpoints. They are cut into at least so many slices.
const MIN_SLICES: usize = 8;

/// The work that is left of one slice.
pub struct Slice(usize);

impl Slice {
    pub fn new(parts: &Parts) -> Slice {
        Slice((max_blocks_in_memory(&parts.disk.config) / MIN_SLICES).clamp(1, MAX_WORK))
    }

    #[inline]
    pub fn spend(&mut self, work: usize) {
        self.0 = self.0.saturating_sub(work);
    }

    #[inline]
    pub fn has_ended(&self) -> bool {
        self.0 == 0
    }
}
