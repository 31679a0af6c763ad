//! Blocks of small writes that are not in `data` yet. Up to a limit their data is in memory; beyond it, the data is
//! only in the journal, from which reads and checkpoints read it back. So the journal may be larger than memory.
//!
//! Invariant: the journal is not trimmed beyond a block that an entry refers to, because a checkpoint only trims what
//! it has removed from the overlay. A read that began before its block left the overlay may therefore find other data
//! there, and then repeats.

use super::blocks_of;
use crate::store::pages::deltas::CHANGES_PER_PAGE;
use crate::store::{EXTENT_BLOCKS, MAP_PAGE_MEMORY, MAX_BLOCKS, StoreConfig, bits};
use shards::Buf;
use shards::journal::Position;
use shards::numbers::ByNumber;
use shards::sorted::SortedMap;
use std::ops::Range;
use wire::{BLOCK_BYTES, BlockCrc};

/// Memory per waiting block besides its data: its entry, and its share of the lists of a checkpoint.
const ENTRY_MEMORY: u64 = 160;
/// Adjacent blocks cost a disk request for each so many of them: their extents may be neighbours or not.
pub const BLOCKS_PER_REQUEST: u32 = 2 * EXTENT_BLOCKS;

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

/// A block of a small write whose record is durable.
pub struct NewBlock {
    pub held: Held,
    pub crc: BlockCrc,
    pub position: Position,
    pub needs_extent: bool,
}

pub struct OverlayBlock {
    pub held: Held,
    pub crc: BlockCrc,
    /// Of the first record of its write.
    pub position: Position,
    /// Tells this version of the block from later ones.
    pub generation: u64,
    /// The block may need a new extent when it is written back.
    needs_extent: bool,
    /// No neighbour was waiting when it came, so it needs a disk request of its own.
    is_apart: bool,
}

/// The waiting blocks of one chunk. Each small write looks one up and adds one, which in a sorted map of thousands takes a
/// dozen cache misses. So they are hashed, and bit masks keep their order.
#[derive(Default)]
pub struct Overlay {
    blocks: ByNumber<u32, OverlayBlock>,
    /// Which blocks wait, for each group of [`GROUP_BLOCKS`] that has any.
    groups: SortedMap<u32, u128>,
}

const GROUP_BLOCKS: u32 = u128::BITS;
/// A table of this capacity is kept while the chunk is in use, so that a slow writer does not allocate.
const KEPT_CAPACITY: usize = 64;

impl Overlay {
    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    #[inline]
    pub fn get(&self, block: u32) -> Option<&OverlayBlock> {
        self.blocks.get(&block)
    }

    /// Returns the older version, which still counts in the backlog.
    pub fn insert(&mut self, block: u32, newer: NewBlock, backlog: &mut Backlog) -> Option<OverlayBlock> {
        let (mask, bit) = (self.groups.entry(block / GROUP_BLOCKS).or_default(), 1 << (block % GROUP_BLOCKS));
        *mask |= bit;
        let is_apart = *mask & (bit << 1 | bit >> 1) == 0;
        self.blocks.insert(block, backlog.add(newer, is_apart))
    }

    pub fn remove(&mut self, block: u32) -> Option<OverlayBlock> {
        let removed = self.blocks.remove(&block)?;
        let mask = self.groups.get_mut(&(block / GROUP_BLOCKS)).expect("each block has its bit");
        *mask &= !(1 << (block % GROUP_BLOCKS));
        if *mask == 0 {
            self.groups.remove(&(block / GROUP_BLOCKS));
        }
        // The limit of waiting blocks bounds the memory only if tables shrink.
        if self.blocks.capacity() > KEPT_CAPACITY.max(8 * self.blocks.len()) {
            self.blocks.shrink_to(2 * self.blocks.len());
        }
        Some(removed)
    }

    /// The waiting blocks of a range, in order.
    pub fn numbers(&self, blocks: Range<u32>) -> impl Iterator<Item = u32> + '_ {
        let end = blocks.end.max(blocks.start);
        let groups = self.groups.range(blocks.start / GROUP_BLOCKS..end.div_ceil(GROUP_BLOCKS));
        groups.flat_map(move |(group, mask)| {
            let first = group * GROUP_BLOCKS;
            let from = |block: u32| u128::MAX.unbounded_shl(block.saturating_sub(first));
            bits(mask & from(blocks.start) & !from(blocks.end)).map(move |bit| first + bit)
        })
    }

    pub fn has_any(&self, blocks: Range<u32>) -> bool {
        self.numbers(blocks).next().is_some()
    }

    /// Like [`Overlay::numbers`], with the blocks.
    pub fn range(&self, blocks: Range<u32>) -> impl Iterator<Item = (u32, &OverlayBlock)> {
        self.numbers(blocks).map(|number| (number, &self.blocks[&number]))
    }

    /// The blocks of those extents that have one from a record before this position, in order. The later ones of such
    /// an extent need no seek of their own, and a copy of the extent must not lack them.
    pub fn due(&self, before: Position) -> impl Iterator<Item = (u32, &OverlayBlock)> {
        let mut known: Option<(u32, bool)> = None;
        self.range(0..MAX_BLOCKS).filter(move |(number, block)| {
            let nth = number / EXTENT_BLOCKS;
            let is_due = match known {
                _ if block.position < before => true,
                Some((of, is_due)) if of == nth => is_due,
                _ => self.range(blocks_of(nth)).any(|(_, other)| other.position < before),
            };
            known = Some((nth, is_due));
            is_due
        })
    }

    /// In no particular order.
    pub fn into_blocks(self) -> impl Iterator<Item = OverlayBlock> {
        self.blocks.into_values()
    }
}

/// Sums over the overlays of all chunks. A block counts from [`Backlog::add`] to [`Backlog::remove`].
#[derive(Default, Debug)]
pub struct Backlog {
    pub blocks: usize,
    pub in_memory: usize,
    /// Blocks that need a disk request of their own.
    apart: usize,
    /// Upper bound for the extents that these blocks need.
    pub extents: usize,
    /// Number of map pages in the `awaited` masks of all chunks.
    pub map_pages: u32,
    /// The same for the `cold` masks.
    pub cold_pages: u32,
    /// Checkpoints log the changes of map pages, instead of writing these.
    pub logs_deltas: bool,
    /// Of the newest block.
    pub generation: u64,
}

impl Backlog {
    fn add(
        &mut self,
        NewBlock { held, crc, position, needs_extent }: NewBlock,
        is_apart: bool,
    ) -> OverlayBlock {
        self.blocks += 1;
        self.apart += usize::from(is_apart);
        self.in_memory += usize::from(matches!(held, Held::Memory(_)));
        self.extents += usize::from(needs_extent);
        self.generation += 1;
        OverlayBlock { held, crc, position, generation: self.generation, needs_extent, is_apart }
    }

    pub fn remove(&mut self, block: OverlayBlock) {
        self.blocks -= 1;
        self.apart -= usize::from(block.is_apart);
        self.in_memory -= usize::from(matches!(block.held, Held::Memory(_)));
        self.extents -= usize::from(block.needs_extent);
    }

    /// About how many disk requests the write-back of all blocks takes.
    #[inline]
    pub fn requests(&self) -> u64 {
        let pages = match self.logs_deltas {
            true => self.cold_pages + self.map_pages / CHANGES_PER_PAGE,
            false => self.map_pages,
        };
        (self.apart + self.blocks / BLOCKS_PER_REQUEST as usize) as u64 + u64::from(pages)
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn an_overlay_agrees_with_a_sorted_map_and_gives_its_memory_back() {
        let (mut overlay, mut backlog, mut model) = (Overlay::default(), Backlog::default(), BTreeMap::new());
        let mut rng = shards::sim::Rng::new(1);
        let mut block = || rng.below(5 * u64::from(GROUP_BLOCKS)) as u32;
        for step in 0..20_000 {
            let number = block();
            // It fills and drains in turns.
            let older = if step / 2_500 % 2 == 0 {
                let (held, crc, position) = (Held::Journal(0), BlockCrc(1), Position(step));
                let older = overlay.insert(
                    number,
                    NewBlock { held, crc, position, needs_extent: false },
                    &mut backlog,
                );
                (model.insert(number, backlog.generation), older)
            } else {
                (model.remove(&number), overlay.remove(number))
            };
            assert_eq!(older.0, older.1.map(|older| older.generation));
            let range = block()..block();
            let expected =
                model.iter().filter(|(n, _)| range.contains(n)).map(|(n, generation)| (*n, *generation));
            assert!(
                overlay.range(range.clone()).map(|(n, found)| (n, found.generation)).eq(expected),
                "{range:?}"
            );
        }
        model.keys().for_each(|number| assert!(overlay.remove(*number).is_some()));
        assert!(
            overlay.is_empty() && overlay.groups.is_empty() && overlay.blocks.capacity() <= KEPT_CAPACITY
        );
    }
}
