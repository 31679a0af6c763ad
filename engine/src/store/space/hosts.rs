//! Turns free extents into free blocks and back, so that all free space serves every kind of write.

use super::Space;
use super::blocks::REGION_BLOCKS;
use crate::store::EXTENT_BLOCKS;
use crate::store::remap::{Remap, extent_of, home_of};

/// A region with so many free blocks takes a batch in few requests, and is used before the stock.
pub const GOOD_REGION_BLOCKS: u32 = REGION_BLOCKS / 4 * 3;

impl Space {
    /// The physical blocks that [`Space::take_block`] can give out.
    #[inline]
    pub fn free_blocks(&self) -> u64 {
        self.extents.blocks.count() + self.extents.stock.len() as u64 * u64::from(EXTENT_BLOCKS)
    }

    #[inline]
    pub fn take_block(&mut self) -> u64 {
        loop {
            if let Some(block) = self.extents.blocks.take_next() {
                return block;
            }
            let is_good = self.extents.blocks.most_in_a_region() >= GOOD_REGION_BLOCKS;
            match if is_good { None } else { self.extents.stock.pop_front() } {
                Some(extent) => {
                    self.add_host(extent);
                    self.extents.blocks.open(extent);
                }
                None => self.extents.blocks.open_emptiest(),
            }
        }
    }

    /// All blocks of a taken extent become free.
    pub fn add_host(&mut self, extent: u32) {
        self.extents.note_written(extent);
        self.extents.blocks.set_host(extent, true);
        self.extents.blocks.set(extent, u16::MAX);
    }

    /// Nothing depends on the contents of a physical block any more.
    pub fn free_block(&mut self, block: u64) {
        self.extents.blocks.add(block);
        self.release_if_empty(extent_of(block));
    }

    /// Like [`Space::free_block`], for all blocks of a remapped extent.
    pub(super) fn free_remapped(&mut self, remap: &mut Remap, extent: u32) {
        self.extents.blocks.set_host(extent, true);
        home_of(extent).for_each(|address| self.free_block(remap.get(address)));
        remap.remove(extent);
        self.release_if_empty(extent);
    }

    fn release_if_empty(&mut self, extent: u32) {
        let blocks = &mut self.extents.blocks;
        if blocks.of(extent) == u16::MAX && blocks.is_host(extent) {
            blocks.set(extent, 0);
            blocks.set_host(extent, false);
            self.extents.put_back(extent);
        }
    }

    /// Gives an address another physical block, which the caller has taken. Returns the one that it had.
    #[inline]
    pub fn displace(&mut self, remap: &mut Remap, address: u64, physical: u64) -> u64 {
        self.extents.blocks.note_remapped(extent_of(address));
        remap.set(address, physical)
    }

    /// Takes an extent for a checkpoint. If no whole one is free, that is a host, which gets free blocks elsewhere for those
    /// that others have in its home.
    pub fn take_extent(&mut self, remap: &mut Remap) -> Option<u32> {
        let has_blocks = self.extents.blocks.count() >= EXTENT_BLOCKS.into();
        if !has_blocks || !self.must_not_grow && self.extents.free_whole() > 0 {
            return self.extents.take().or_else(|| self.take_replayed());
        }
        let blocks = &mut self.extents.blocks;
        let extent = blocks.any_host().expect("free blocks are those of hosts");
        let free = blocks.of(extent);
        blocks.set(extent, 0);
        blocks.set_host(extent, false);
        blocks.note_remapped(extent);
        for (_, address) in (0..).zip(home_of(extent)).filter(|(nth, _)| free >> nth & 1 == 0) {
            if blocks.peek().is_none() {
                blocks.open_emptiest();
            }
            remap.set(address, blocks.take_next().expect("the region has a free block"));
        }
        Some(extent)
    }

    /// During a start: takes a physical block that the remap table or the journal names. False if it is not free.
    pub fn claim_block(&mut self, block: u64) -> bool {
        if block >= home_of(self.extents.total()).start {
            return false;
        }
        if self.extents.take_exactly(extent_of(block)) {
            self.add_host(extent_of(block));
        }
        self.extents.blocks.take(block)
    }

    /// During a start, with the tables of the committed checkpoint: finds the hosts and free blocks. The error is a block
    /// that has two users, or lies beyond the capacity.
    pub fn find_free_blocks(&mut self, remap: &mut Remap) -> Result<(), u64> {
        let unreferenced: Vec<u32> =
            remap.extents().filter(|extent| !self.extents.is_referenced(*extent)).collect();
        unreferenced.into_iter().for_each(|extent| remap.remove(extent));
        for extent in remap.extents() {
            let first = home_of(extent).start;
            let left = remap.displaced(extent).fold(0, |mask, (address, _)| mask | 1 << (address - first));
            self.extents.blocks.note_remapped(extent);
            self.extents.blocks.set(extent, left);
        }
        let mut used = remap.extents().flat_map(|extent| remap.displaced(extent)).map(|(_, block)| block);
        used.find(|block| !self.claim_block(*block)).map_or(Ok(()), Err)
    }
}
