//! Blocks of small writes that are not in `data` yet. Up to a limit their data is in memory; beyond it, the data is
//! only in the journal, from which reads and checkpoints read it back. So the journal may be larger than memory. The
//! block of a direct write is in `data`, but waits here too, until a checkpoint gives it its address.
//!
//! Invariant: the journal is not trimmed beyond a block that an entry refers to, because a checkpoint only trims what
//! it has removed from the overlay. A read that began before its block left the overlay may therefore find other data
//! there, and then repeats.

use super::blocks_of;
use crate::store::pages::deltas::CHANGES_PER_PAGE;
use crate::store::{EXTENT_BLOCKS, MAP_PAGE_MEMORY, MAX_BLOCKS, StoreConfig};
use shards::Buf;
use shards::journal::Position;
use slab::Slab;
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
    /// A physical block of `data`, which no record from this position on names. It is retired when it leaves the overlay.
    Direct {
        block: u64,
        named_before: Position,
    },
}

impl Held {
    /// The block with this number in a sequence of blocks.
    pub fn block(&self, number: usize) -> Held {
        let at = number * BLOCK_BYTES;
        match self {
            Held::Memory(bytes) => Held::Memory(bytes.slice(at..at + BLOCK_BYTES)),
            Held::Journal(offset) => Held::Journal(offset + at as u64),
            Held::Direct { .. } => unreachable!("a direct write has no payload"),
        }
    }

    #[inline]
    pub fn is_direct(&self) -> bool {
        matches!(self, Held::Direct { .. })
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
    /// It needs one, and came before the other waiting blocks of that extent.
    leads_extent: bool,
    /// No neighbour was waiting when it came, so it needs a disk request of its own.
    is_apart: bool,
}

/// The waiting blocks of one chunk: usually a few, and thousands for a hot one. They stay in place, and a sorted list of
/// four bytes for each keeps their order.
#[derive(Default)]
pub struct Overlay {
    order: Vec<Listed>,
    blocks: Slab<OverlayBlock>,
}

#[derive(Clone, Copy)]
struct Listed {
    number: u16,
    /// In `Overlay::blocks`.
    key: u16,
}

const _: () = assert!(MAX_BLOCKS <= 1 << u16::BITS);
/// Lists of this capacity are kept while the chunk is in use, so that a slow writer does not allocate.
const KEPT_CAPACITY: usize = 64;

impl Overlay {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.order.len()
    }

    /// The number of waiting blocks below this one.
    #[inline]
    fn rank(&self, block: u32) -> usize {
        self.order.partition_point(|listed| u32::from(listed.number) < block)
    }

    /// The part of `order` that has these blocks.
    #[inline]
    fn ranks(&self, blocks: Range<u32>) -> Range<usize> {
        match blocks == (0..MAX_BLOCKS) {
            true => 0..self.order.len(),
            false => self.rank(blocks.start)..self.rank(blocks.end.max(blocks.start)),
        }
    }

    /// The key of a block, if it has this rank.
    #[inline]
    fn key_at(&self, rank: usize, block: u32) -> Option<usize> {
        self.order
            .get(rank)
            .filter(|listed| u32::from(listed.number) == block)
            .map(|listed| listed.key.into())
    }

    #[inline]
    pub fn get(&self, block: u32) -> Option<&OverlayBlock> {
        self.key_at(self.rank(block), block).map(|key| &self.blocks[key])
    }

    /// Returns the older version, which still counts in the backlog.
    #[inline]
    pub fn insert(&mut self, block: u32, newer: NewBlock, backlog: &mut Backlog) -> Option<OverlayBlock> {
        let number = u16::try_from(block).expect("the block lies within its chunk");
        let rank = self.rank(block);
        let older = self.key_at(rank, block);
        let has_neighbour = rank > 0 && self.key_at(rank - 1, block - 1).is_some()
            || self.key_at(rank + usize::from(older.is_some()), block + 1).is_some();
        let is_first = || match older {
            Some(key) => self.blocks[key].leads_extent,
            None => {
                let mut nearest = self.order[rank.saturating_sub(1)..].iter().take(2);
                nearest.all(|listed| u32::from(listed.number) / EXTENT_BLOCKS != block / EXTENT_BLOCKS)
            }
        };
        let leads_extent = newer.needs_extent && is_first();
        let mut newer = backlog.add(newer, !has_neighbour, leads_extent);
        if let Some(key) = older {
            // A replay may find a direct write torn, and then needs the older record. So the checkpoint that trims that one
            // takes this block in its place, which needs no request.
            if newer.held.is_direct() {
                (newer.position, newer.generation) = (self.blocks[key].position, self.blocks[key].generation);
            }
            return Some(std::mem::replace(&mut self.blocks[key], newer));
        }
        self.order.insert(rank, Listed { number, key: self.blocks.insert(newer) as u16 });
        None
    }

    /// Offers the waiting blocks of a range in order, and removes those for which `goes` returns true.
    #[inline]
    pub fn remove_if(
        &mut self,
        blocks: Range<u32>,
        backlog: &mut Backlog,
        mut goes: impl FnMut(u32, &mut OverlayBlock) -> bool,
    ) {
        let ranks = self.ranks(blocks);
        let mut kept = ranks.start;
        for rank in ranks.clone() {
            let listed = self.order[rank];
            if goes(listed.number.into(), &mut self.blocks[listed.key.into()]) {
                backlog.remove(self.blocks.remove(listed.key.into()));
            } else {
                self.order[kept] = listed;
                kept += 1;
            }
        }
        self.order.drain(kept..ranks.end);
        // The limit of waiting blocks bounds the memory only if the lists shrink.
        if self.blocks.capacity() > KEPT_CAPACITY.max(8 * self.blocks.len()) {
            self.shrink();
        }
    }

    #[cold]
    fn shrink(&mut self) {
        let mut blocks = Slab::with_capacity(2 * self.order.len());
        for listed in &mut self.order {
            listed.key = blocks.insert(self.blocks.remove(listed.key.into())) as u16;
        }
        self.order.shrink_to(blocks.capacity());
        self.blocks = blocks;
    }

    /// The waiting blocks of a range, in order.
    #[inline]
    pub fn numbers(&self, blocks: Range<u32>) -> impl Iterator<Item = u32> + '_ {
        self.order[self.ranks(blocks)].iter().map(|listed| listed.number.into())
    }

    pub fn has_any(&self, blocks: Range<u32>) -> bool {
        !self.ranks(blocks).is_empty()
    }

    /// Like [`Overlay::numbers`], with the blocks.
    #[inline]
    pub fn range(&self, blocks: Range<u32>) -> impl Iterator<Item = (u32, &OverlayBlock)> {
        self.order[self.ranks(blocks)]
            .iter()
            .map(|listed| (listed.number.into(), &self.blocks[listed.key.into()]))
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
        self.blocks.into_iter().map(|(_, block)| block)
    }
}

/// Sums over the overlays of all chunks. A block counts from [`Backlog::add`] to [`Backlog::remove`].
#[derive(Default, Debug)]
pub struct Backlog {
    pub blocks: usize,
    pub in_memory: usize,
    pub direct: usize,
    /// Physical blocks that have left the overlays, each until the journal is trimmed up to a position (space/retired.rs).
    pub retired: Vec<(Position, u64)>,
    /// Blocks that need a disk request of their own.
    apart: usize,
    /// Upper bound for the extents that these blocks need.
    pub extents: usize,
    /// The same with each extent counted once. That is for reports: it is too low after some discards.
    pub likely_extents: usize,
    /// Number of map pages in the `awaited` masks of all chunks.
    pub map_pages: u32,
    /// How many of them were not in memory.
    pub cold_pages: u32,
    /// Checkpoints log the changes of map pages, instead of writing these.
    pub logs_deltas: bool,
    /// Of the newest block.
    pub generation: u64,
    pub removed: Removed,
}

/// A filter of the generations that have left the overlays since a checkpoint made its plan. It spares the checkpoint a
/// look at the chunk of each block that it writes.
#[derive(Debug)]
pub struct Removed([u64; Removed::WORDS]);

impl Default for Removed {
    fn default() -> Removed {
        Removed([0; _])
    }
}

impl Removed {
    const WORDS: usize = 512;

    fn add(&mut self, generation: u64) {
        self.0[(generation / 64) as usize % Removed::WORDS] |= 1 << (generation % 64);
    }

    pub fn may_contain(&self, generation: u64) -> bool {
        self.0[(generation / 64) as usize % Removed::WORDS] >> (generation % 64) & 1 == 1
    }
}

impl Backlog {
    fn add(
        &mut self,
        NewBlock { held, crc, position, needs_extent }: NewBlock,
        is_apart: bool,
        leads_extent: bool,
    ) -> OverlayBlock {
        let is_apart = is_apart && !held.is_direct();
        self.blocks += 1;
        self.direct += usize::from(held.is_direct());
        self.apart += usize::from(is_apart);
        self.in_memory += usize::from(matches!(held, Held::Memory(_)));
        self.extents += usize::from(needs_extent);
        self.likely_extents += usize::from(leads_extent);
        self.generation += 1;
        OverlayBlock {
            held,
            crc,
            position,
            generation: self.generation,
            needs_extent,
            leads_extent,
            is_apart,
        }
    }

    pub fn remove(&mut self, block: OverlayBlock) {
        self.removed.add(block.generation);
        self.blocks -= 1;
        if let Held::Direct { block, named_before } = block.held {
            self.direct -= 1;
            self.retired.push((named_before, block));
        }
        self.apart -= usize::from(block.is_apart);
        self.in_memory -= usize::from(matches!(block.held, Held::Memory(_)));
        self.extents -= usize::from(block.needs_extent);
        self.likely_extents -= usize::from(block.leads_extent);
    }

    /// About how many disk requests the write-back of all blocks takes.
    #[inline]
    pub fn requests(&self) -> u64 {
        let pages = match self.logs_deltas {
            true => self.cold_pages + self.map_pages / CHANGES_PER_PAGE,
            false => self.map_pages,
        };
        (self.apart + (self.blocks - self.direct) / BLOCKS_PER_REQUEST as usize) as u64 + u64::from(pages)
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
        let mut block = || rng.below(640) as u32;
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
                (model.insert(number, backlog.generation), older.map(|older| older.generation))
            } else {
                let mut removed = None;
                overlay.remove_if(0..number + 9, &mut backlog, |offered, block| {
                    offered == number && removed.replace(block.generation).is_none()
                });
                (model.remove(&number), removed)
            };
            assert_eq!(older.0, older.1);
            let range = block()..block();
            let expected =
                model.iter().filter(|(n, _)| range.contains(n)).map(|(n, generation)| (*n, *generation));
            assert!(
                overlay.range(range.clone()).map(|(n, found)| (n, found.generation)).eq(expected),
                "{range:?}"
            );
        }
        overlay.remove_if(0..MAX_BLOCKS, &mut backlog, |number, _| model.contains_key(&number));
        assert!(
            overlay.is_empty() && overlay.blocks.is_empty() && overlay.blocks.capacity() <= KEPT_CAPACITY
        );
    }
}
