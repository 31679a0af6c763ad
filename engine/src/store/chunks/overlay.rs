//! Blocks of small writes that are not in `data` yet. Up to a limit their data is in memory; beyond it, the data is
//! only in the journal, from which reads and checkpoints read it back. So the journal may be larger than memory.
//!
//! Invariant: the journal is not trimmed beyond a block that an entry refers to, because a checkpoint only trims what
//! it has removed from the overlay. A read that began before its block left the overlay may therefore find other data
//! there, and then repeats.

use crate::store::{MAP_PAGE_MEMORY, StoreConfig};
use shards::Buf;
use wire::{BLOCK_BYTES, BlockCrc};

/// Memory per waiting block besides its data: its entry, and its share of the lists of a checkpoint.
const ENTRY_MEMORY: u64 = 150;

/// Where the data of a waiting block is.
#[derive(Clone)]
pub enum Held {
    Memory(Buf),
    /// Offset in the journal's file.
    Journal(u64),
}

impl Held {
    /// The block with this number in a sequence of blocks.
    pub fn block(&self, number: usize) -> Held {
        let at = number * BLOCK_BYTES;
        match self {
            Held::Memory(bytes) => Held::Memory(bytes.slice(at..at + BLOCK_BYTES)),
            Held::Journal(offset) => Held::Journal(offset + at as u64),
        }
    }
}

pub struct OverlayBlock {
    pub held: Held,
    pub crc: BlockCrc,
    /// Tells this version of the block from later ones.
    pub generation: u64,
    /// The block may need a new extent when it is written back.
    needs_extent: bool,
}

/// Sums over the overlays of all chunks. A block counts from [`Backlog::add`] to [`Backlog::remove`].
#[derive(Default, Debug)]
pub struct Backlog {
    pub blocks: usize,
    pub in_memory: usize,
    /// Upper bound for the extents that these blocks need.
    pub extents: usize,
    /// Number of map pages in the `awaited` masks of all chunks.
    pub map_pages: u32,
    /// Of the newest block.
    pub generation: u64,
}

impl Backlog {
    pub(super) fn add(&mut self, held: Held, crc: BlockCrc, needs_extent: bool) -> OverlayBlock {
        self.blocks += 1;
        self.in_memory += usize::from(matches!(held, Held::Memory(_)));
        self.extents += usize::from(needs_extent);
        self.generation += 1;
        OverlayBlock { held, crc, generation: self.generation, needs_extent }
    }

    pub fn remove(&mut self, block: OverlayBlock) {
        self.blocks -= 1;
        self.in_memory -= usize::from(matches!(block.held, Held::Memory(_)));
        self.extents -= usize::from(block.needs_extent);
    }

    /// Whether small writes must wait for a checkpoint.
    pub fn is_full(&self, config: &StoreConfig) -> bool {
        self.blocks >= max_waiting_blocks(config) || self.map_pages >= max_awaited_pages(config)
    }
}

/// Maximum number of blocks whose data may be in memory.
pub fn max_blocks_in_memory(config: &StoreConfig) -> usize {
    config.overlay_bytes as usize / BLOCK_BYTES
}

/// Maximum number of waiting blocks, in memory or not. Their entries add at most a third of `overlay_bytes`.
pub fn max_waiting_blocks(config: &StoreConfig) -> usize {
    (config.overlay_bytes / 3 / ENTRY_MEMORY) as usize
}

/// Maximum number of map pages that a checkpoint may need for waiting blocks. It has all of them in memory, and a copy
/// of each for writing.
pub fn max_awaited_pages(config: &StoreConfig) -> u32 {
    (2 * config.overlay_bytes / (MAP_PAGE_MEMORY + BLOCK_BYTES as u64)) as u32
}
