//! The table of a base: the checksum of every block of every fragment. Each fragment ends with a copy, and the digests in
//! the [`Base`] vouch for it. So a block that a server has lost or never got is not taken for a hole. The table of
//! a compressed base also says where the blocks of the chunk lie.

use super::calls::Blocks;
use shards::{BLOCK_BYTES, Buf, BufMut};
use std::ops::Range;
use wire::BlockCrc;
use wire::coding::{Base, BlockSet, EXTENT_BLOCKS, Geometry, Packing, digest};

pub struct Table {
    geometry: Geometry,
    /// By fragment, up to the end of its copy of the table.
    crcs: Vec<Vec<BlockCrc>>,
    packing: Option<Packing>,
}

impl Table {
    /// `crcs`: of the data and parity of each fragment.
    pub fn new(geometry: Geometry, crcs: Vec<Vec<BlockCrc>>, packing: Option<Packing>) -> Table {
        assert!(packing.is_some() == geometry.compression().is_some());
        assert!(crcs.len() == geometry.encoding.fragments());
        assert!(crcs.iter().all(|crcs| crcs.len() == geometry.coded_blocks() as usize));
        let mut table = Table { geometry, crcs, packing };
        let own = table.to_blocks().crcs;
        table.crcs.iter_mut().for_each(|crcs| crcs.extend_from_slice(&own));
        table
    }

    /// `None` unless this is the table of the base.
    pub fn parse(base: &Base, stored: &Buf) -> Option<Table> {
        let geometry = base.geometry;
        if stored.len() != geometry.table().len() * BLOCK_BYTES {
            return None;
        }
        let mut words = stored.as_chunks().0.iter().map(|word| BlockCrc(u32::from_le_bytes(*word)));
        let of_fragment = |_| words.by_ref().take(geometry.coded_blocks() as usize).collect();
        let crcs = (0..geometry.encoding.fragments()).map(of_fragment).collect();
        let packing = match geometry.compression() {
            Some(_) => Some(Packing::parse(geometry, &stored[packing_at(geometry)..])?),
            None => None,
        };
        let table = Table::new(geometry, crcs, packing);
        (table.digests() == base.digests).then_some(table)
    }

    /// As each fragment stores it.
    pub(super) fn to_blocks(&self) -> Blocks {
        let mut stored = BufMut::zeroed(self.geometry.table().len() * BLOCK_BYTES);
        let crcs = self.crcs.iter().flat_map(|crcs| &crcs[..self.geometry.coded_blocks() as usize]);
        stored.as_chunks_mut().0.iter_mut().zip(crcs).for_each(|(word, crc)| *word = crc.0.to_le_bytes());
        let packing = self.packing.iter().flat_map(Packing::bytes);
        stored[packing_at(self.geometry)..].iter_mut().zip(packing).for_each(|(to, byte)| *to = byte);
        Blocks::of_data(stored.freeze())
    }

    /// `None` unless the base is compressed.
    pub fn packing(&self) -> Option<&Packing> {
        self.packing.as_ref()
    }

    /// The checksums of blocks as a fragment stores them, which is perhaps compressed.
    pub fn of(&self, fragment: usize, blocks: &Range<u32>) -> &[BlockCrc] {
        &self.crcs[fragment][blocks.start as usize..blocks.end as usize]
    }

    /// For each of these blocks of a fragment, whether `found` has it.
    pub(super) fn matches(&self, fragment: usize, blocks: &Range<u32>, found: &Blocks) -> Vec<bool> {
        let expected = self.of(fragment, blocks).iter().enumerate();
        expected.map(|(nth, crc)| found.crcs[nth] == *crc && crc.matches(found.block(nth))).collect()
    }

    pub fn digests(&self) -> Vec<u32> {
        self.crcs.iter().map(|crcs| digest(crcs)).collect()
    }

    /// The blocks of the chunk for which the base has data.
    pub fn data_blocks(&self) -> BlockSet {
        let mut set = BlockSet::default();
        for block in 0..self.geometry.blocks {
            let span = self.geometry.locate(&(block..block + 1));
            let is_stored = || self.of(span.fragment, &span.blocks) != [BlockCrc::HOLE];
            if self.packing().map_or_else(is_stored, |packing| packing.has(block)) {
                set.insert(&(block..block + 1));
            }
        }
        set
    }

    pub fn stored_extents(&self) -> u32 {
        let extents = self.crcs.iter().flat_map(|crcs| crcs.chunks(EXTENT_BLOCKS as usize));
        extents.filter(|crcs| crcs.iter().any(|crc| *crc != BlockCrc::HOLE)).count() as u32
    }
}

/// The packing follows the checksums.
fn packing_at(geometry: Geometry) -> usize {
    4 * geometry.encoding.fragments() * geometry.coded_blocks() as usize
}
