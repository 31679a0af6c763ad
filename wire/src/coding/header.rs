//! The two blocks with which an overlay names its base. They lie behind the chunk's data, and are replicated, forked and
//! repaired like it.
//!
//! | block | contents |
//! |---|---|
//! | [`HEADER_BLOCK`] | a hole if the chunk has no base, or else the fields below |
//! | [`VISIBLE_BLOCK`] | a [`BlockSet`]: the holes of the overlay that read as the base's block. Other holes read as zeros |
//!
//! | bytes | little-endian field of the header |
//! |---|---|
//! | 0..8 | `PSBASE`, and the version in two bytes: 1, or 2 for a compressed base |
//! | 8..16 | [`Base::id`] |
//! | 16..44 | seven words: data fragments, parity fragments, blocks of a cell, blocks, data blocks, data extents, stored extents |
//! | 27 | in version 2, this top byte of the third word is the compression: 1 for LZ4 |
//! | 44.. | a word for each of [`Base::digests`]; then zeros |

use super::{Base, EXTENT_BLOCKS, Encoding, Geometry, MAX_CODED_BLOCKS};
use crate::{BLOCK_BYTES, ChunkId};
use base::fields::{u32_at, u64_at};
use base::{Buf, BufMut};
use rkyv::{Archive, Deserialize, Serialize};
use std::ops::Range;

pub const HEADER_BLOCK: u32 = MAX_CODED_BLOCKS;
pub const VISIBLE_BLOCK: u32 = HEADER_BLOCK + 1;
const MAGIC: [u8; 8] = *b"PSBASE\x01\x00";
const MAGIC_OF_COMPRESSED: [u8; 8] = *b"PSBASE\x02\x00";
const DIGESTS_AT: usize = 44;
const _: () = assert!(MAX_CODED_BLOCKS as usize == 8 * BLOCK_BYTES && EXTENT_BLOCKS == 16);

impl Base {
    pub fn to_header(&self) -> Buf {
        assert!(self.is_valid(), "{self:?}");
        let Geometry { encoding: Encoding { data, parity }, cell_blocks, blocks } = self.geometry;
        let sizes = [self.data_blocks, self.data_extents, self.stored_extents];
        let words = [data.into(), parity.into(), cell_blocks, blocks].into_iter().chain(sizes);
        let words = words.chain(self.digests.iter().copied()).flat_map(u32::to_le_bytes);
        let mut block = BufMut::zeroed(BLOCK_BYTES);
        let magic = if self.geometry.compression().is_some() { MAGIC_OF_COMPRESSED } else { MAGIC };
        let bytes = magic.into_iter().chain(self.id.0.to_le_bytes()).chain(words);
        block.iter_mut().zip(bytes).for_each(|(to, byte)| *to = byte);
        block.freeze()
    }

    pub fn from_header(block: &[u8]) -> Result<Base, String> {
        if block.len() != BLOCK_BYTES
            || !(block.starts_with(&MAGIC) || block.starts_with(&MAGIC_OF_COMPRESSED))
        {
            return Err("the header of the overlay is not of version 1 or 2".into());
        }
        let [data, parity, cell_blocks, blocks, data_blocks, data_extents, stored_extents] =
            std::array::from_fn(|nth| u32_at(block, 16 + 4 * nth));
        let encoding = Encoding { data: data as u8, parity: parity as u8 };
        let base = Base {
            id: ChunkId(u64_at(block, 8)),
            geometry: Geometry { encoding, cell_blocks, blocks },
            data_blocks,
            data_extents,
            stored_extents,
            digests: (0..encoding.fragments()).map(|nth| u32_at(block, DIGESTS_AT + 4 * nth)).collect(),
        };
        match base.is_valid() && base.to_header()[..] == *block {
            true => Ok(base),
            false => Err("the header of the overlay is malformed".into()),
        }
    }
}

/// Blocks of a chunk: bit `n % 8` of byte `n / 8` stands for block `n`. Missing bytes are zeros.
#[derive(Clone, Default, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct BlockSet(pub Vec<u8>);

impl BlockSet {
    pub fn from_block(block: &[u8]) -> BlockSet {
        BlockSet(block[..block.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)].to_vec())
    }

    pub fn to_block(&self) -> Buf {
        let mut block = BufMut::zeroed(BLOCK_BYTES);
        block[..self.0.len()].copy_from_slice(&self.0);
        block.freeze()
    }

    pub fn contains(&self, block: u32) -> bool {
        self.0.get(block as usize / 8).is_some_and(|byte| byte >> (block % 8) & 1 == 1)
    }

    /// The part of a range that has bytes here.
    fn clipped(&self, blocks: &Range<u32>) -> Range<u32> {
        blocks.start..blocks.end.min(8 * self.0.len() as u32)
    }

    pub fn intersects(&self, blocks: &Range<u32>) -> bool {
        self.clipped(blocks).any(|block| self.contains(block))
    }

    pub fn insert(&mut self, blocks: &Range<u32>) {
        assert!(blocks.end <= MAX_CODED_BLOCKS, "block {} of a coded chunk", blocks.end);
        self.0.resize(self.0.len().max(blocks.end.div_ceil(8) as usize), 0);
        blocks.clone().for_each(|block| self.0[block as usize / 8] |= 1 << (block % 8));
    }

    pub fn remove(&mut self, blocks: &Range<u32>) {
        self.clipped(blocks).for_each(|block| self.0[block as usize / 8] &= !(1 << (block % 8)));
    }

    pub fn subtract(&mut self, other: &BlockSet) {
        self.0.iter_mut().zip(&other.0).for_each(|(byte, other)| *byte &= !other);
    }

    pub fn add(&mut self, other: &BlockSet) {
        self.0.resize(self.0.len().max(other.0.len()), 0);
        self.0.iter_mut().zip(&other.0).for_each(|(byte, other)| *byte |= other);
    }

    pub fn keep_only(&mut self, other: &BlockSet) {
        self.0.truncate(other.0.len());
        self.0.iter_mut().zip(&other.0).for_each(|(byte, other)| *byte &= other);
    }

    /// Whether all its blocks lie before the header.
    pub fn is_valid(&self) -> bool {
        self.0.len() <= BLOCK_BYTES
    }

    pub fn count(&self) -> u32 {
        self.0.iter().map(|byte| byte.count_ones()).sum()
    }

    /// From the blocks of each extent, as in [`crate::extents::Extent::blocks`].
    pub fn from_extents(extents: impl Iterator<Item = u16>) -> BlockSet {
        BlockSet(extents.take(BLOCK_BYTES / 2).flat_map(u16::to_le_bytes).collect())
    }

    pub fn extents(&self) -> impl Iterator<Item = u16> + '_ {
        self.0.chunks(2).map(|bytes| u16::from_le_bytes([bytes[0], bytes.get(1).copied().unwrap_or(0)]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coding::Compression;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    fn sample() -> Base {
        let geometry = Geometry::new(Encoding { data: 2, parity: 1 }, 700);
        let digests = vec![0x11, 0x22, 0x33];
        Base { id: ChunkId(0x0102), geometry, data_blocks: 5, data_extents: 6, stored_extents: 7, digests }
    }

    #[test]
    fn the_header_is_pinned() {
        let header = sample().to_header();
        assert_eq!(
            host::text::hex(&header[..60]),
            "50534241534501000201000000000000020000000100000000010000bc020000050000000600000007000000\
             11000000220000003300000000000000"
        );
        assert_eq!(Base::from_header(&header), Ok(sample()));
    }

    fn compressed() -> Base {
        Base { geometry: sample().geometry.with_compression(Some(Compression::Lz4)), ..sample() }
    }

    #[test]
    fn the_header_of_a_compressed_base_is_pinned() {
        let header = compressed().to_header();
        assert_eq!(
            host::text::hex(&header[..60]),
            "50534241534502000201000000000000020000000100000000010001bc020000050000000600000007000000\
             11000000220000003300000000000000"
        );
        assert_eq!(Base::from_header(&header), Ok(compressed()));
        // The other version, no compression, an unknown one, and a cell that ends within a group.
        for (at, bytes) in [(6, &[1][..]), (27, &[0]), (27, &[2]), (24, &[6, 0])] {
            let mut block = header.to_vec();
            block[at..][..bytes.len()].copy_from_slice(bytes);
            assert!(Base::from_header(&block).is_err(), "{bytes:?} at {at}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn whatever_is_read_as_a_header_is_one(
            base in prop::sample::select(vec![sample(), compressed()]),
            changes in prop::collection::vec((0..64usize, any::<u8>()), 0..3),
        ) {
            let mut block = base.to_header().to_vec();
            changes.into_iter().for_each(|(at, byte)| block[at] = byte);
            if let Ok(base) = Base::from_header(&block) {
                prop_assert!(base.geometry.table().end < HEADER_BLOCK);
                prop_assert_eq!(&base.to_header()[..], &block[..]);
            }
        }

        #[test]
        fn a_block_set_is_a_set(changes in prop::collection::vec((any::<bool>(), 0..200u32, 0..40u32), 0..8)) {
            let (mut set, mut model) = (BlockSet::default(), [false; 256]);
            for (inserts, first, count) in changes {
                let (blocks, in_model) = (first..first + count, first as usize..(first + count) as usize);
                prop_assert_eq!(set.intersects(&blocks), model[in_model.clone()].contains(&true));
                if inserts { set.insert(&blocks) } else { set.remove(&blocks) }
                model[in_model].fill(inserts);
            }
            for copy in [BlockSet::from_block(&set.to_block()), BlockSet::from_extents(set.extents())] {
                prop_assert_eq!(std::array::from_fn(|block| copy.contains(block as u32)), model);
            }
        }
    }
}
