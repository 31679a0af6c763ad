//! Space that direct writes (direct/) may get, once no replay could meet its former user.
//!
//! Invariant: a physical block is free only if the committed checkpoint does not use it, and no record of the journal names
//! it. So a torn batch destroys nothing, and a replay finds each block with one user.

use super::Space;
use crate::store::EXTENT_BLOCKS;
use crate::store::remap::Remap;
use shards::journal::Position;

/// So many blocks are freed in one loop iteration.
const SLICE_BLOCKS: u32 = 2048;

#[derive(Clone, Copy)]
pub enum Retired {
    Block(u64),
    /// A remapped extent that no map page names, with its physical blocks.
    Extent(u32),
    /// A free extent on its way into the stock. A large write may have left it a moment ago.
    Stock(u32),
}

#[derive(Default)]
pub struct Retirement {
    /// For the next checkpoint that begins.
    unstamped: Vec<Retired>,
    /// Until the journal is trimmed up to a position, and the reads below an id have ended.
    waiting: Vec<(Position, u64, Retired)>,
    ready: Vec<Retired>,
    /// The end of the journal when the last checkpoint began.
    stamp: Position,
    /// The records before this position may name extents that are free by now.
    released_before: Option<Position>,
    /// The number of [`Retired::Stock`] in all lists.
    stock: usize,
    /// False until the first checkpoint after a start is committed.
    has_expired: bool,
}

impl Space {
    /// Whether all free extents may go straight into the stock.
    pub fn are_free_extents_settled(&self) -> bool {
        !self.extents.has_released && self.retirement.released_before.is_none()
    }

    pub fn retire_into_stock(&mut self, extent: u32) {
        self.retirement.unstamped.push(Retired::Stock(extent));
        self.retirement.stock += 1;
    }

    pub fn retired_stock(&self) -> usize {
        self.retirement.stock
    }

    /// The running checkpoint has moved a block from here, where the reads below this id may still look for it.
    pub fn retire_block(&mut self, block: u64, reads_until: u64) {
        self.retirement.waiting.push((self.retirement.stamp, reads_until, Retired::Block(block)));
    }

    /// For the first checkpoint: a remapped extent that the replay has released, with its physical blocks. A replayed
    /// discard also releases one that had stayed for a waiting write, to which no other was promised.
    pub(super) fn take_replayed(&mut self) -> Option<u32> {
        let Retirement { waiting, has_expired: false, .. } = &mut self.retirement else { return None };
        let at = waiting.iter().rposition(|(.., retired)| matches!(retired, Retired::Extent(_)))?;
        let (.., Retired::Extent(extent)) = waiting.swap_remove(at) else { unreachable!("just found") };
        Some(extent)
    }

    /// Whether a further checkpoint would let some go.
    pub fn has_retired(&self) -> bool {
        let Retirement { unstamped, waiting, .. } = &self.retirement;
        !unstamped.is_empty() || !waiting.is_empty() || !self.extents.retiring.is_empty()
    }

    /// A checkpoint begins. All durable records are before this position.
    pub fn stamp_retired(&mut self, durable_before: Position) {
        let Retirement { unstamped, waiting, stamp, released_before, .. } = &mut self.retirement;
        let extents = self.extents.retiring.drain(..).map(Retired::Extent);
        waiting.extend(unstamped.drain(..).chain(extents).map(|retired| (durable_before, 0, retired)));
        *stamp = durable_before;
        if std::mem::take(&mut self.extents.has_released) {
            *released_before = Some(durable_before);
        }
    }

    /// A checkpoint has trimmed the journal up to `cut`. `of_overlays`: the blocks that have left the overlays.
    pub fn expire_retired(
        &mut self,
        of_overlays: &mut Vec<(Position, u64)>,
        cut: Position,
        oldest_read: u64,
    ) {
        let Retirement { waiting, ready, released_before, has_expired, .. } = &mut self.retirement;
        *has_expired = true;
        released_before.take_if(|before| *before <= cut);
        let expired = waiting.extract_if(.., |(behind, until, _)| *behind <= cut && *until <= oldest_read);
        ready.extend(expired.map(|(.., retired)| retired));
        ready.extend(
            of_overlays.extract_if(.., |(behind, _)| *behind <= cut).map(|(_, at)| Retired::Block(at)),
        );
    }

    /// Frees a slice of what has expired. Returns whether more is left.
    pub fn free_expired(&mut self, remap: &mut Remap) -> bool {
        let mut blocks = 0;
        while blocks < SLICE_BLOCKS
            && let Some(retired) = self.retirement.ready.pop()
        {
            match retired {
                Retired::Block(block) => self.free_block(block),
                Retired::Extent(extent) => self.free_remapped(remap, extent),
                Retired::Stock(extent) => {
                    self.retirement.stock -= 1;
                    let at = self.extents.stock.partition_point(|earlier| *earlier < extent);
                    self.extents.stock.insert(at, extent);
                }
            }
            blocks += if matches!(retired, Retired::Block(_)) { 1 } else { EXTENT_BLOCKS };
        }
        !self.retirement.ready.is_empty()
    }
}
