//! Encodings, and the place of each block of a chunk in the fragments of its base.
//!
//! The chunk is cut into cells, which are dealt round-robin to the data fragments. Block `n` of each parity fragment is
//! the Reed-Solomon parity of the blocks `n` of the data fragments, where a hole counts as zeros. The table follows in
//! every fragment: the CRCs of all those blocks, fragment by fragment, as little-endian words; then the
//! [`Packing`](super::Packing) of a compressed base; then zeros.

use super::{BlockSet, Compression, GROUP_BLOCKS};
use crate::{BLOCK_BYTES, BlockCrc, ChunkId};
use rkyv::{Archive, Deserialize, Serialize};
use std::fmt;
use std::ops::Range;

/// Larger chunks leave no room for the header of an overlay.
pub const MAX_CODED_CHUNK_BYTES: u32 = 128 << 20;
pub const MAX_CODED_BLOCKS: u32 = MAX_CODED_CHUNK_BYTES / BLOCK_BYTES as u32;
/// Blocks of an extent, the unit in which chunk servers allocate space.
pub const EXTENT_BLOCKS: u32 = (crate::extents::EXTENT_BYTES / BLOCK_BYTES as u64) as u32;
/// The largest request, if it is aligned, lies in one cell.
const MAX_CELL_BLOCKS: u32 = (crate::MAX_IO_BYTES / BLOCK_BYTES) as u32;
/// See [`Geometry::cell_blocks`].
const COMPRESSION_SHIFT: u32 = 24;

/// So many fragments of data and of parity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Archive, Serialize, Deserialize)]
pub struct Encoding {
    pub data: u8,
    pub parity: u8,
}

impl Encoding {
    pub fn fragments(self) -> usize {
        usize::from(self.data) + usize::from(self.parity)
    }

    /// Reads `K+M`.
    pub fn parse(text: &str) -> Result<Encoding, String> {
        let typed = host::input::keyword(text);
        let numbers = typed.split_once('+').map(|(data, parity)| [data, parity].map(host::input::number));
        let is_typed = |encoding: &Encoding| {
            numbers == Some([encoding.data, encoding.parity].map(|count| Ok(u64::from(count))))
        };
        Encoding::ALL.into_iter().find(is_typed).ok_or_else(|| {
            let supported = Encoding::ALL.map(|encoding| encoding.to_string()).join(", ");
            format!("'{}' is not one of {supported} and none", host::input::excerpt(text))
        })
    }
}

impl fmt::Display for Encoding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Geometry {
    pub encoding: Encoding,
    /// Read it by [`Geometry::cell`]: its top byte is the [`Geometry::compression`]. Released messages and
    /// log entries have no room for another field.
    pub cell_blocks: u32,
    /// The base has no data from this block of the chunk on.
    pub blocks: u32,
}

/// Consecutive blocks of one fragment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Span {
    pub fragment: usize,
    pub blocks: Range<u32>,
}

impl Geometry {
    /// A short chunk gets smaller cells, so that it fills all data fragments.
    pub fn new(encoding: Encoding, blocks: u32) -> Geometry {
        let cell_blocks = match blocks.div_ceil(encoding.data.into()) {
            share @ ..EXTENT_BLOCKS => share,
            share => share.next_multiple_of(EXTENT_BLOCKS).min(MAX_CELL_BLOCKS),
        };
        Geometry { encoding, cell_blocks, blocks }
    }

    /// A compressed base has cells of whole groups.
    pub fn with_compression(self, compression: Option<Compression>) -> Geometry {
        let cell_blocks = compression.map_or(self.cell(), |compression| {
            self.cell().next_multiple_of(GROUP_BLOCKS) | compression.number() << COMPRESSION_SHIFT
        });
        Geometry { cell_blocks, ..self }
    }

    /// The blocks of a cell.
    pub fn cell(&self) -> u32 {
        self.cell_blocks % (1 << COMPRESSION_SHIFT)
    }

    pub fn compression(&self) -> Option<Compression> {
        Compression::of_number(self.cell_blocks >> COMPRESSION_SHIFT)
    }

    /// The length of the [`Packing`](super::Packing); 0 without compression.
    pub fn packing_bytes(&self) -> usize {
        self.compression().map_or(0, |_| 2 * self.blocks.div_ceil(GROUP_BLOCKS) as usize)
    }

    pub fn is_valid(&self) -> bool {
        Encoding::ALL.contains(&self.encoding)
            && (1..=MAX_CELL_BLOCKS).contains(&self.cell())
            && (1..=MAX_CODED_BLOCKS).contains(&self.blocks)
            && self.with_compression(self.compression()) == *self
    }

    fn row_blocks(&self) -> u32 {
        self.cell() * u32::from(self.encoding.data)
    }

    /// The blocks of each fragment that hold data or parity.
    pub fn coded_blocks(&self) -> u32 {
        self.blocks.div_ceil(self.row_blocks()) * self.cell()
    }

    /// The blocks of each fragment that hold the table.
    pub fn table(&self) -> Range<u32> {
        let (first, words) = (self.coded_blocks(), self.encoding.fragments() as u32 * self.coded_blocks());
        first..first + (words * 4 + self.packing_bytes() as u32).div_ceil(BLOCK_BYTES as u32)
    }

    /// Where these blocks of the chunk are, up to the end of the first one's cell. In a compressed base it is where they
    /// would be without compression.
    pub fn locate(&self, blocks: &Range<u32>) -> Span {
        let (row, in_row) = (blocks.start / self.row_blocks(), blocks.start % self.row_blocks());
        let (fragment, in_cell) = (in_row / self.cell(), in_row % self.cell());
        let first = row * self.cell() + in_cell;
        let count = (blocks.end - blocks.start).min(self.cell() - in_cell);
        Span { fragment: fragment as usize, blocks: first..first + count }
    }

    /// The extents of all fragments for a chunk that holds these blocks, without compression. Parity is as long as the
    /// longest data beside it, so scattered data costs up to one copy more than the code has parity.
    pub fn stored_extents(&self, held: &BlockSet) -> u32 {
        let (table, parity) = (self.table(), usize::from(self.encoding.data)..self.encoding.fragments());
        let of_parity = parity.fold(0, |mask, fragment| mask | 1 << fragment);
        // For each extent of the fragments, a bit for each fragment that has it.
        let mut rows = vec![0u32; table.end.div_ceil(EXTENT_BLOCKS) as usize];
        for block in (0..self.blocks).filter(|block| held.contains(*block)) {
            let Span { fragment, blocks } = self.locate(&(block..block + 1));
            rows[(blocks.start / EXTENT_BLOCKS) as usize] |= 1 << fragment | of_parity;
        }
        rows[(table.start / EXTENT_BLOCKS) as usize..].fill((1 << self.encoding.fragments()) - 1);
        rows.iter().map(|fragments| fragments.count_ones()).sum()
    }

    /// The block of the chunk that this block of a data fragment holds.
    pub fn block_at(&self, fragment: usize, block: u32) -> u32 {
        let (row, in_cell) = (block / self.cell(), block % self.cell());
        row * self.row_blocks() + fragment as u32 * self.cell() + in_cell
    }

    /// The blocks from `first` to the end of its cell, of the chunk and of fragments alike. Jobs work in such pieces: a
    /// cell that is written at once is contiguous on its disk, whatever other jobs write there.
    pub fn piece(&self, first: u32) -> Range<u32> {
        first..first + self.cell() - first % self.cell()
    }
}

/// A complete base.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Base {
    /// That of its first fragment. The others follow.
    pub id: ChunkId,
    pub geometry: Geometry,
    /// The blocks of the chunk that hold data, and their extents.
    pub data_blocks: u32,
    pub data_extents: u32,
    /// The extents of all fragments. Unlike the two above, they count after compression.
    pub stored_extents: u32,
    /// The [`digest`] of each fragment, up to the end of its table.
    pub digests: Vec<u32>,
}

impl Base {
    pub fn is_valid(&self) -> bool {
        self.geometry.is_valid()
            && self.digests.len() == self.geometry.encoding.fragments()
            && (1..u64::MAX - self.digests.len() as u64).contains(&self.id.0)
    }

    pub fn fragment(&self, nth: usize) -> ChunkId {
        ChunkId(self.id.0 + nth as u64)
    }
}

/// The CRC of the CRCs of a fragment's blocks.
pub fn digest(crcs: &[BlockCrc]) -> u32 {
    crate::crc(&crcs.iter().flat_map(|crc| crc.0.to_le_bytes()).collect::<Vec<u8>>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_encoding_is_read_as_people_type_it() {
        for typed in ["4+2", " 4 + 2 ", "'4+2'", "04+2\r\n"] {
            assert_eq!(Encoding::parse(typed), Ok(Encoding { data: 4, parity: 2 }), "{typed:?}");
        }
        for typed in ["", "4", "4+", "+2", "4+3", "4+2+1", "4:2", "260+2", "-4+2"] {
            assert!(Encoding::parse(typed).unwrap_err().contains("is not one of 2+1, "), "{typed:?}");
        }
    }

    #[test]
    fn cells_are_dealt_round_robin() {
        let geometry = Geometry::new(Encoding { data: 4, parity: 2 }, 16384);
        assert_eq!((geometry.cell_blocks, geometry.table()), (256, 4096..4120));
        assert_eq!(geometry.locate(&(1290..1600)), Span { fragment: 1, blocks: 266..512 });
    }

    #[test]
    fn thin_data_gets_as_much_parity_as_full_rows() {
        let geometry = Geometry::new(Encoding { data: 4, parity: 2 }, 16384);
        let stored = |blocks: Range<u32>| {
            let mut held = BlockSet::default();
            held.insert(&blocks);
            geometry.stored_extents(&held)
        };
        assert_eq!([0..16384, 0..1024, 256..512].map(stored), [1536 + 12, 96 + 12, 48 + 12]);
    }

    #[test]
    fn every_block_has_a_place_of_its_own() {
        for encoding in Encoding::ALL {
            for blocks in [1, 7, 33, 64, 700, 2049, MAX_CODED_BLOCKS] {
                let geometry = Geometry::new(encoding, blocks);
                assert!(geometry.is_valid());
                for block in 0..blocks {
                    let Span { fragment, blocks } = geometry.locate(&(block..block + 1));
                    assert!(fragment < encoding.data.into() && blocks.end <= geometry.coded_blocks());
                    assert_eq!(geometry.block_at(fragment, blocks.start), block);
                }
            }
        }
    }
}
