//! Which physical blocks (remap.rs) are free within taken extents, and where they lie closest together.
//!
//! Such a block is in the home of an extent whose block there is displaced, or in a *host*: an extent that is taken only
//! because blocks of others are in its home. Nothing of this is stored, since it follows from the remap table.
//!
//! A *lone* free block would take a request of its own. So it waits for a neighbour, as long as there are others.
//!
//! Invariant: each other taken extent has 16 physical blocks. So with 16 free blocks there is a host.

use crate::store::EXTENT_BLOCKS;
use crate::store::remap::{extent_of, home_of};
use crate::store::sparse::Sparse;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;

/// Blocks are given out a *region* at a time.
const REGION_EXTENTS: u32 = 16;
pub const REGION_BLOCKS: u32 = REGION_EXTENTS * EXTENT_BLOCKS;
/// Regions are sorted by their free blocks that are not lone, in steps of so many, so that most changes leave the order alone.
const CLASS_BLOCKS: u16 = 8;

#[derive(Clone, Copy, Default, PartialEq)]
struct Region {
    count: u16,
    /// Those of them that are not lone.
    in_runs: u16,
    /// A bit for each of its extents.
    hosts: u16,
    remapped: u16,
    /// For each of its extents, a bit for each block.
    free: [u16; REGION_EXTENTS as usize],
}

impl Region {
    /// `None` without free blocks, and 0 if all are lone.
    fn class(&self) -> Option<u16> {
        (self.count > 0).then(|| self.in_runs.div_ceil(CLASS_BLOCKS))
    }

    /// Which blocks are free and have a free neighbour: the last of the extent before, the 16 of this one, and the first of
    /// the next.
    #[inline]
    fn in_runs_around(&self, nth: usize) -> u32 {
        let free_of = |nth: usize| u64::from(self.free.get(nth).copied().unwrap_or(0));
        let free = free_of(nth.wrapping_sub(1))
            | free_of(nth) << EXTENT_BLOCKS
            | free_of(nth + 1) << (2 * EXTENT_BLOCKS);
        let in_runs = free & (free << 1 | free >> 1);
        (in_runs >> (EXTENT_BLOCKS - 1)) as u32 % (1 << (EXTENT_BLOCKS + 2))
    }
}

#[derive(Default)]
pub struct FreeBlocks {
    regions: Sparse<Region>,
    by_class: BTreeSet<(u16, Reverse<u32>)>,
    with_hosts: BTreeSet<u32>,
    count: u64,
    /// [`FreeBlocks::take_next`] goes through these.
    cursor: Range<u64>,
    skips_lone: bool,
    /// The block behind the last one that it has given out. That ends a run, also if it is lone by now.
    next_of_run: u64,
}

impl FreeBlocks {
    #[inline]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// A bit for each free block in the home of an extent.
    #[inline]
    pub fn of(&self, extent: u32) -> u16 {
        self.region(extent).free[(extent % REGION_EXTENTS) as usize]
    }

    pub fn is_free(&self, block: u64) -> bool {
        self.of(extent_of(block)) & bit_of(block) != 0
    }

    pub fn is_host(&self, extent: u32) -> bool {
        self.region(extent).hosts >> (extent % REGION_EXTENTS) & 1 == 1
    }

    /// Whether the extent has had a displaced block since it was taken.
    #[inline]
    pub fn is_remapped(&self, extent: u32) -> bool {
        self.region(extent).remapped >> (extent % REGION_EXTENTS) & 1 == 1
    }

    pub fn any_host(&self) -> Option<u32> {
        let first = self.with_hosts.first()? * REGION_EXTENTS;
        Some(first + self.region(first).hosts.trailing_zeros())
    }

    #[inline]
    fn region(&self, extent: u32) -> Region {
        self.regions.get((extent / REGION_EXTENTS).into())
    }

    /// A host does not count as remapped.
    pub fn set_host(&mut self, extent: u32, is_host: bool) {
        let (number, bit) = (extent / REGION_EXTENTS, 1 << (extent % REGION_EXTENTS));
        self.regions.update(number.into(), |region| {
            region.hosts = if is_host { region.hosts | bit } else { region.hosts & !bit };
            region.remapped &= !bit;
        });
        match self.region(extent).hosts {
            0 => self.with_hosts.remove(&number),
            _ => self.with_hosts.insert(number),
        };
    }

    pub fn note_remapped(&mut self, extent: u32) {
        if !self.is_remapped(extent) {
            let bit = 1 << (extent % REGION_EXTENTS);
            self.regions.update((extent / REGION_EXTENTS).into(), |region| region.remapped |= bit);
        }
    }

    /// Makes exactly these blocks of an extent's home free.
    pub fn set(&mut self, extent: u32, free: u16) {
        let (number, mut region) = (extent / REGION_EXTENTS, self.region(extent));
        let (before, from) = (region.count, region.class());
        let nth = (extent % REGION_EXTENTS) as usize;
        region.in_runs -= region.in_runs_around(nth).count_ones() as u16;
        let replaced = std::mem::replace(&mut region.free[nth], free);
        region.count = before + free.count_ones() as u16 - replaced.count_ones() as u16;
        region.in_runs += region.in_runs_around(nth).count_ones() as u16;
        self.regions.set(number.into(), region);
        self.count = self.count + u64::from(region.count) - u64::from(before);
        if from != region.class() {
            from.inspect(|from| _ = self.by_class.remove(&(*from, Reverse(number))));
            self.by_class.extend(region.class().map(|to| (to, Reverse(number))));
        }
    }

    pub fn add(&mut self, block: u64) {
        let free = self.of(extent_of(block));
        assert!(free & bit_of(block) == 0, "block {block} is freed twice");
        self.set(extent_of(block), free | bit_of(block));
    }

    /// False if the block is not free.
    pub fn take(&mut self, block: u64) -> bool {
        let free = self.of(extent_of(block));
        self.set(extent_of(block), free & !bit_of(block));
        free & bit_of(block) != 0
    }

    /// The free blocks of the emptiest region that are not lone, rounded up to a class.
    pub fn most_in_a_region(&self) -> u32 {
        self.by_class.last().map_or(0, |(class, _)| u32::from(class * CLASS_BLOCKS))
    }

    /// Puts the cursor on the emptiest region.
    pub fn open_emptiest(&mut self) {
        let (class, Reverse(number)) = self.by_class.last().expect("the caller has counted the free blocks");
        let first = u64::from(*number) * u64::from(REGION_BLOCKS);
        (self.cursor, self.skips_lone) = (first..first + u64::from(REGION_BLOCKS), *class > 0);
    }

    /// Puts the cursor on the home of an extent.
    pub fn open(&mut self, extent: u32) {
        (self.cursor, self.skips_lone) = (home_of(extent), false);
    }

    /// Moves the cursor to its next free block, if it has one.
    #[inline]
    pub fn peek(&mut self) -> Option<u64> {
        while !self.cursor.is_empty() {
            let (extent, nth) = (extent_of(self.cursor.start), self.cursor.start % u64::from(EXTENT_BLOCKS));
            let (region, in_region) = (self.region(extent), (extent % REGION_EXTENTS) as usize);
            let (free, in_runs) = (region.free[in_region], || (region.in_runs_around(in_region) >> 1) as u16);
            let ends_run = if extent_of(self.next_of_run) == extent { bit_of(self.next_of_run) } else { 0 };
            let wanted = if self.skips_lone { in_runs() | free & ends_run } else { free };
            match wanted >> nth {
                0 => self.cursor.start = home_of(extent).end,
                free => {
                    self.cursor.start += u64::from(free.trailing_zeros());
                    return Some(self.cursor.start);
                }
            }
        }
        None
    }

    #[inline]
    pub fn take_next(&mut self) -> Option<u64> {
        let block = self.peek()?;
        self.take(block);
        self.next_of_run = block + 1;
        Some(block)
    }
}

fn bit_of(block: u64) -> u16 {
    1 << (block % u64::from(EXTENT_BLOCKS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_emptiest_region_is_given_out_in_order_and_lone_blocks_last() {
        let mut blocks = FreeBlocks::default();
        [3, 9, 31, 32].into_iter().chain(300..310).chain([511, 512]).for_each(|block| blocks.add(block));
        assert_eq!((blocks.count(), blocks.most_in_a_region()), (16, 16));
        let mut drain = || {
            blocks.open_emptiest();
            std::iter::from_fn(|| blocks.take_next()).collect::<Vec<_>>()
        };
        assert_eq!(
            [(); 5].map(|()| drain()),
            [(300..310).collect(), vec![31, 32], vec![3, 9], vec![511], vec![512]]
        );
        assert_eq!((blocks.count(), blocks.most_in_a_region(), blocks.take(3)), (0, 0, false));
    }
}
