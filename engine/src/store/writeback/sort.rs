//! *Sorting*: a checkpoint copies displaced blocks (remap.rs) back to their homes, where these are free. It does so before
//! its plan, so nothing else writes to their addresses meanwhile.
//!
//! Invariant: a block moves only if it was read intact.

use super::CheckpointOp;
use crate::store::chunks::{Chunk, blocks_of};
use crate::store::disk::{File, Op};
use crate::store::pages::cache::PageId;
use crate::store::remap::home_of;
use crate::store::{EXTENT_BLOCKS, PAGE_EXTENTS, Parts, StoreError};
use shards::{BLOCK_BYTES, Buf, Durability};
use std::io;
use wire::BlockCrc;

/// A block whose home is taken for it.
#[derive(Clone, Copy)]
pub struct Homing {
    address: u64,
    crc: BlockCrc,
    is_read: bool,
}

/// Takes the free homes of a map page's blocks, until `homings` has `most`. Returns whether it has seen all.
pub fn reserve(parts: &mut Parts, (id, number): PageId, homings: &mut Vec<Homing>, most: usize) -> bool {
    let Some(chunk) = parts.chunks.get(id) else { return true };
    for nth in number * PAGE_EXTENTS..(number + 1) * PAGE_EXTENTS {
        let Some(place) = chunk.place(nth).filter(|_| has_free_home(parts, chunk, nth)) else { continue };
        for block in blocks_of(nth).filter(|block| chunk.waiting(*block).is_none()) {
            let (extent, crc) = (place.holder(block), chunk.stored_crc(block));
            let address = home_of(extent).start + u64::from(block % EXTENT_BLOCKS);
            // Another chunk may have data where this one has a hole.
            if crc == BlockCrc::HOLE && parts.space.is_shared(extent) {
                continue;
            }
            if homings.len() == most {
                return false;
            }
            if parts.space.extents.blocks.take(address) {
                homings.push(Homing { address, crc, is_read: false });
            }
        }
    }
    true
}

/// Whether a block of a chunk's `nth` extent is displaced, and could return.
pub fn has_free_home(parts: &Parts, chunk: &Chunk, nth: u32) -> bool {
    chunk
        .place(nth)
        .is_some_and(|place| place.extents().any(|extent| parts.space.extents.blocks.of(extent) != 0))
}

impl Homing {
    /// Returns whether it has started a disk operation.
    pub fn start(self, parts: &mut Parts) -> bool {
        if self.crc == BlockCrc::HOLE {
            self.take_effect(parts);
            return false;
        }
        parts.disk.read(
            parts.io,
            File::Data,
            self.offset(),
            BLOCK_BYTES,
            Op::Checkpoint(CheckpointOp::Sort(self)),
        );
        true
    }

    /// Returns whether a further disk operation follows.
    pub fn on_disk(self, parts: &mut Parts, result: io::Result<Buf>) -> Result<bool, StoreError> {
        match result {
            Ok(_) if self.is_read => self.take_effect(parts),
            Ok(bytes) if self.crc.matches(&bytes) => {
                let op = Op::Checkpoint(CheckpointOp::Sort(Homing { is_read: true, ..self }));
                parts.disk.write(
                    parts.io,
                    File::Physical,
                    self.offset(),
                    vec![bytes],
                    Durability::Buffered,
                    op,
                );
                return Ok(true);
            }
            Err(source) if self.is_read && source.kind() != io::ErrorKind::StorageFull => {
                return Err(parts.disk.io_error(File::Data, source));
            }
            // Reads and the scrub report damage.
            _ => parts.space.free_block(self.address),
        }
        Ok(false)
    }

    fn offset(self) -> u64 {
        self.address * BLOCK_BYTES as u64
    }

    fn take_effect(self, parts: &mut Parts) {
        let left = parts.disk.remap.set(self.address, self.address);
        parts.space.retire_block(left, parts.disk.fresh_id());
    }
}
