//! *Direct* writes: on flash, a busy shard puts small writes into free blocks of `data`, and only their places into the
//! journal (docs/internals/direct-writes.md). This file decides which writes go that way.

mod batches;
mod stock;

use super::chunks::Chunk;
use super::space::admission::{Admission, Needs};
use super::space::{GOOD_REGION_BLOCKS, Space};
use super::{EXTENT_BLOCKS, Parts, WriteOp};
pub use batches::{BatchKey, Batches};
use std::ops::Range;
pub use stock::Stock;

/// A shard is busy if its recent small writes have each met so many others in progress. With fewer, the second disk request
/// of a batch costs more than the write-back that it saves.
const BUSY_WRITES: u32 = 4;
/// That mean follows about so many writes.
const RECENT_WRITES: u32 = 8;
/// A longer write is not cut up among scattered free blocks.
const MAX_SCATTERED_BLOCKS: usize = 2;
/// A checkpoint begins when so many blocks wait for it, since each keeps another from being freed.
const MAX_WAITING_BLOCKS: u32 = 16_384;
const MIN_WAITING_BLOCKS: u32 = 64;

#[derive(Default)]
pub struct Direct {
    /// The cluster's feature level has the formats.
    pub is_allowed: bool,
    /// The mean number of writes in progress, times [`RECENT_WRITES`].
    load: u32,
    pub stock: Stock,
    /// Since the start.
    pub written_blocks: u64,
}

impl Direct {
    /// Whether a small write would gain by going direct.
    #[inline]
    pub fn is_wanted(
        &mut self,
        chunk: &mut Chunk,
        op: &WriteOp,
        blocks: &Range<u32>,
        in_progress: usize,
    ) -> bool {
        self.load = self.load - self.load / RECENT_WRITES + (in_progress as u32).min(2 * BUSY_WRITES);
        // Write-back joins the writes of a stream into large requests, and keeps them in order.
        let is_stream = std::mem::replace(&mut chunk.next_block, blocks.end as u16) == blocks.start as u16;
        // A replay does not verify a write that counts as committed, as a repair does from the start.
        let is_verified = op.version.sequence > chunk.info.committed && !op.version.is_partial;
        self.load >= BUSY_WRITES * RECENT_WRITES && !is_stream && is_verified
    }

    /// Whether there are blocks for such a write. Lets the stock grow for later ones.
    #[inline]
    pub fn finds_blocks(
        &mut self,
        parts: &mut Parts,
        admission: &Admission,
        (op, blocks): (&WriteOp, &Range<u32>),
        needs: &Needs,
    ) -> bool {
        let remap = &parts.disk.remap;
        let has_row = || {
            parts.chunks[op.chunk].own_extent(blocks.start / EXTENT_BLOCKS).is_some_and(|e| remap.contains(e))
        };
        let extents = needs.small_extents + u64::from((blocks.len() as u32).div_ceil(EXTENT_BLOCKS));
        if !(remap.has_room(&parts.disk.config) || has_row())
            || !admission.has_plenty(extents, parts.space, parts.chunks)
        {
            return false;
        }
        // A checkpoint would have to write a page of the table for each block.
        if !parts.chunks.deltas.has_room(&parts.disk.config) {
            return false;
        }
        self.stock.note_demand(parts, admission, blocks.len() as u32);
        if parts.space.free_blocks() < blocks.len() as u64 {
            return false;
        }
        let (extents, is_short) = (&mut parts.space.extents, blocks.len() <= MAX_SCATTERED_BLOCKS);
        // While the stock can grow, sparse free blocks stay free: they are the homes to which sorting returns blocks.
        is_short && extents.blocks.peek().is_some()
            || !extents.stock.is_empty()
            || extents.blocks.most_in_a_region() >= GOOD_REGION_BLOCKS
            || is_short && !stock::may_grow(parts, admission)
    }
}

/// Whether the blocks that wait for a checkpoint are a sixteenth of the free space, within limits.
#[inline]
pub fn is_checkpoint_due(waiting_blocks: usize, space: &Space) -> bool {
    waiting_blocks >= MIN_WAITING_BLOCKS as usize
        && waiting_blocks >= space.extents.free().min(MAX_WAITING_BLOCKS) as usize
}
