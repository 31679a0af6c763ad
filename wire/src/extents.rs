//! The list of a chunk's extents, and which of them it shares with related chunks (docs/internals/clones.md).
//!
//! A [`Listing`] travels in the place of the block CRCs of a [`crate::DataMeta`], as words of 32 bits:
//!
//! | words | field |
//! |---|---|
//! | 0..4 | chunk and sequence, each with its low word first |
//! | 4 | number of related clones |
//! | 4 for each relative | its chunk and sequence |
//! | 2 for each extent | bits 0..16: [`Extent::blocks`], 16..24: [`Extent::same_as`], 24: [`Extent::is_shared`]; then the digest |

use crate::{BLOCK_BYTES, BlockCrc, BlockCrcs, ChunkId, Sequence};

/// The unit in which chunks share data, bytes.
pub const EXTENT_BYTES: u64 = 64 << 10;
/// Maximum number of related clones in a listing: [`Extent::same_as`] has a bit for each.
pub const MAX_RELATED_CLONES: usize = 8;
/// Extents of the largest chunk.
pub const MAX_EXTENTS: usize = 4096;

/// The extents of a shard's capacity that take no new data, and that it does not report. They are for writes that other
/// replicas have already, and for the new base of a rebase, of which a large disk can hold the largest fragment.
#[inline]
pub fn reserved_extents(capacity_extents: u64) -> u64 {
    let most = (capacity_extents / 1024).clamp((32 << 20) / EXTENT_BYTES, (128 << 20) / EXTENT_BYTES);
    most.min(capacity_extents / 64)
}

/// A chunk with all writes up to a sequence.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Version {
    pub chunk: ChunkId,
    pub sequence: Sequence,
}

impl Version {
    /// A [base](crate::coding) as the last relative. The extents that are the same there have nothing in the overlay.
    pub fn of_base(base: ChunkId) -> Version {
        Version { chunk: base, sequence: Sequence(u64::MAX) }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Extent {
    /// A bit for each block that may hold data.
    pub blocks: u16,
    /// A bit for each relative that has the same contents here, because it names the same place on the disk.
    pub same_as: u8,
    /// Some other chunk names the same place.
    pub is_shared: bool,
    /// The CRC of the CRCs of its blocks. Different digests disprove equal contents; equal ones prove nothing.
    pub digest: u32,
}

impl Extent {
    /// One whose blocks have these checksums, and that shares nothing.
    pub fn of(crcs: &[BlockCrc]) -> Extent {
        let crcs: &[BlockCrc; EXTENT_BYTES as usize / BLOCK_BYTES] = crcs.try_into().expect("a whole extent");
        let blocks = crcs.iter().rev().fold(0, |mask, crc| mask << 1 | u16::from(*crc != BlockCrc::HOLE));
        let digest = crate::crc(crcs.map(|crc| crc.0.to_le_bytes()).as_flattened());
        Extent { blocks, digest, ..Extent::default() }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Listing {
    /// With the last sequence that the replica has stored.
    pub version: Version,
    /// With their watermarks on the same server. That of a relative which shares nothing is 0.
    pub related_clones: Vec<Version>,
    /// From the start of the chunk. Those behind the last one are holes.
    pub extents: Vec<Extent>,
}

impl Listing {
    /// What a client sends: it names only the chunk to compare with.
    pub fn question(relative: Option<ChunkId>) -> Listing {
        let related_clones = relative.map(|chunk| Version { chunk, sequence: Sequence(0) });
        Listing { related_clones: related_clones.into_iter().collect(), ..Listing::default() }
    }

    /// Bytes of the blocks that hold data.
    pub fn data_bytes(&self) -> u64 {
        self.extents.iter().map(|extent| u64::from(extent.blocks.count_ones()) * BLOCK_BYTES as u64).sum()
    }

    /// Bytes of the extents that no other chunk shares.
    pub fn exclusive_bytes(&self) -> u64 {
        self.extents.iter().filter(|extent| extent.blocks != 0 && !extent.is_shared).count() as u64
            * EXTENT_BYTES
    }

    /// The base of a coded chunk, and its bit in [`Extent::same_as`].
    pub fn base(&self) -> Option<(ChunkId, u8)> {
        let last = self.related_clones.last().filter(|last| **last == Version::of_base(last.chunk))?;
        Some((last.chunk, 1 << (self.related_clones.len() - 1)))
    }

    /// Whether some extent is in the same place as that of a related chunk.
    pub fn shares_any(&self) -> bool {
        let of_base = self.base().map_or(0, |(_, bit)| bit);
        self.extents.iter().any(|extent| extent.same_as & !of_base != 0)
    }

    pub fn encode(&self) -> BlockCrcs {
        assert!(self.related_clones.len() <= MAX_RELATED_CLONES && self.extents.len() <= MAX_EXTENTS);
        let of_version = |Version { chunk, sequence }: &Version| {
            [chunk.0 as u32, (chunk.0 >> 32) as u32, sequence.0 as u32, (sequence.0 >> 32) as u32]
        };
        let mut words = of_version(&self.version).to_vec();
        words.push(self.related_clones.len() as u32);
        words.extend(self.related_clones.iter().flat_map(of_version));
        for extent in &self.extents {
            words.push(
                u32::from(extent.blocks)
                    | u32::from(extent.same_as) << 16
                    | u32::from(extent.is_shared) << 24,
            );
            words.push(extent.digest);
        }
        words.into_iter().map(BlockCrc).collect()
    }

    pub fn decode(words: &[BlockCrc]) -> Result<Listing, String> {
        let malformed = || format!("a list of extents of {} words", words.len());
        let number = |words: &[BlockCrc]| u64::from(words[0].0) | u64::from(words[1].0) << 32;
        let version =
            |w: &[BlockCrc]| Version { chunk: ChunkId(number(w)), sequence: Sequence(number(&w[2..])) };
        let count = words.get(4).map(|word| word.0 as usize).filter(|count| *count <= MAX_RELATED_CLONES);
        let count = count.ok_or_else(malformed)?;
        let (related_clones, extents) = words[5..].split_at_checked(4 * count).ok_or_else(malformed)?;
        let has_spare_bits = |w: &[BlockCrc]| w[0].0 >> 25 != 0 || (w[0].0 >> 16 & 0xff) >> count != 0;
        if extents.len() % 2 != 0 || extents.len() > 2 * MAX_EXTENTS || extents.chunks(2).any(has_spare_bits)
        {
            return Err(malformed());
        }
        let extent = |w: &[BlockCrc]| Extent {
            blocks: w[0].0 as u16,
            same_as: (w[0].0 >> 16) as u8,
            is_shared: w[0].0 >> 24 == 1,
            digest: w[1].0,
        };
        Ok(Listing {
            version: version(words),
            related_clones: related_clones.chunks(4).map(version).collect(),
            extents: extents.chunks(2).map(extent).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Listing {
        let version = |chunk, sequence| Version { chunk: ChunkId(chunk), sequence: Sequence(sequence) };
        let shared = Extent { blocks: 0x8001, same_as: 1, is_shared: true, digest: 9 };
        let own = Extent { blocks: 7, digest: 10, ..Extent::default() };
        let extents = vec![shared, Extent::default(), own];
        Listing { version: version(2 << 32 | 1, 3), related_clones: vec![version(4, 6 << 32 | 5)], extents }
    }

    #[test]
    fn a_listing_is_pinned() {
        let words = [1, 2, 3, 0, 1, 4, 0, 5, 6, 0x0101_8001, 9, 0, 0, 7, 10].map(BlockCrc);
        assert_eq!((&sample().encode()[..], Listing::decode(&words)), (&words[..], Ok(sample())));
        assert_eq!((sample().data_bytes(), sample().exclusive_bytes()), (5 * 4096, EXTENT_BYTES));
    }

    #[test]
    fn whatever_decodes_encodes_to_the_same_words() {
        let (whole, mut refused) = (sample().encode(), 0);
        for length in 0..=whole.len() {
            for bit in 0..32 * length {
                let mut words = whole[..length].to_vec();
                words[bit / 32].0 ^= 1 << (bit % 32);
                match Listing::decode(&words) {
                    Ok(listing) => assert_eq!(listing.encode()[..], words[..]),
                    Err(_) => refused += 1,
                }
            }
        }
        assert!(refused > 0 && Listing::decode(&[]).is_err());
    }
}
