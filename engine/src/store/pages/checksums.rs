//! The file `checksums`, through which an index page vouches for the map pages that are in its slots (legacy/).
//!
//! An intact map page proves nothing by itself: after a lost or misdirected write, or in an old copy of `maps`, its
//! place holds an intact older version. So every page is vouched for by what points to it:
//!
//! | what | vouches for | by |
//! |---|---|---|
//! | the journal's superblock | pages of `index`, `units` and `shares`, and the delta log | a sum over their checkpoints' numbers |
//! | an index page | its pages of `checksums` | their CRCs |
//! | a page of `checksums` | map pages | their CRCs |
//! | a map page | blocks of `data` | their CRCs |
//!
//! Nothing points to the superblock. The [`Witness`] in page 0 of `checksums` shows if it is older than the other
//! files.
//!
//! The pages of `checksums` that belong to an index page are written whenever it is, to the same one of the two places.
//! Release 0.1 ignores the file, and leaves zeros where an index page has the CRCs. It can't change a map page without
//! writing the index page, so exactly those map pages that it may have changed are without a CRC afterwards. Such a
//! page is trusted until it is in the pool.

use crate::store::MAX_PAGES;
use crate::store::pages::{self, BODY_AT, CheckpointId, INDEX_ENTRIES, PageKind};
use shards::fields::u32_at;
use shards::{Buf, BufMut};
use smallvec::SmallVec;
use wire::{BLOCK_BYTES, ChunkId};

/// CRCs of map pages in one page of `checksums`.
pub const CRCS_PER_PAGE: usize = (BLOCK_BYTES - BODY_AT) / 4;
/// Maximum number of pages of `checksums` for one index page. Each is called a *part*.
pub const MAX_PARTS: usize = 4;
const _: () = assert!((INDEX_ENTRIES * MAX_PAGES) as usize <= MAX_PARTS * CRCS_PER_PAGE);
/// The parts with the same number of so many index pages are neighbours in the file, so that a start reads them at once
/// and skips parts that no index page has.
pub const GROUP: u64 = 128;

/// The CRC in the header of a page, as its parent stores it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PageCrc(pub u32);

impl PageCrc {
    /// Of a map page that release 0.1 may have written.
    pub const UNKNOWN: PageCrc = PageCrc(0);

    pub fn of(page: &[u8]) -> PageCrc {
        PageCrc(u32_at(page, pages::CRC_AT).max(1))
    }
}

/// The CRCs of the parts of one index page.
pub type PartCrcs = SmallVec<[PageCrc; MAX_PARTS]>;

/// The CRCs of a chunk's map pages as they were last written, by page number: 4 bytes for 2 MiB.
#[derive(Default)]
pub struct MapCrcs(SmallVec<[PageCrc; 4]>);

impl MapCrcs {
    pub fn get(&self, page: u32) -> PageCrc {
        self.0.get(page as usize).copied().unwrap_or(PageCrc::UNKNOWN)
    }

    pub fn set(&mut self, page: u32, crc: PageCrc) {
        if page as usize >= self.0.len() {
            self.0.resize(page as usize + 1, PageCrc::UNKNOWN);
        }
        self.0[page as usize] = crc;
    }
}

/// A page of `checksums`, by what it belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Part {
    pub index_page: u64,
    pub part: usize,
}

impl Part {
    /// Number of the page in the file.
    pub fn number(self) -> u64 {
        let group = self.index_page / GROUP * MAX_PARTS as u64 + self.part as u64;
        1 + group * GROUP + self.index_page % GROUP
    }

    pub fn encode(self, checkpoint: CheckpointId, crcs: &[PageCrc]) -> Buf {
        let mut b = BufMut::zeroed(BLOCK_BYTES);
        for (i, crc) in crcs.iter().enumerate() {
            b[BODY_AT + 4 * i..][..4].copy_from_slice(&crc.0.to_le_bytes());
        }
        pages::seal(b, PageKind::Checksums, checkpoint, self.number(), ChunkId(0))
    }

    /// Whether `b` is this part, intact, as the checkpoint `checkpoint` wrote it.
    pub fn is_in(self, b: &[u8], checkpoint: CheckpointId) -> bool {
        pages::check(b, PageKind::Checksums, self.number(), ChunkId(0), checkpoint) == Ok(checkpoint)
    }
}

/// The CRCs in a part: one for each map page of the index page's chunks, in the order of slots and pages, then zeros.
pub fn decode(b: &[u8]) -> impl Iterator<Item = PageCrc> + '_ {
    (0..CRCS_PER_PAGE).map(|i| PageCrc(u32_at(b, BODY_AT + 4 * i)))
}

/// Written after each checkpoint has become valid. It may be older than the superblock, but never newer. A damaged
/// witness says nothing, and does no harm.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Witness {
    pub committed: CheckpointId,
    /// A lost map page has left extents without an owner, which the next start must look for.
    pub may_leak: bool,
    /// Partial extents may wait for a merge, which the next start must look for.
    pub may_merge: bool,
}

impl Witness {
    pub fn encode(self) -> Buf {
        let mut b = BufMut::zeroed(BLOCK_BYTES);
        (b[BODY_AT], b[BODY_AT + 1]) = (self.may_leak.into(), self.may_merge.into());
        pages::seal(b, PageKind::Checksums, self.committed, 0, ChunkId(0))
    }

    pub fn decode(b: &[u8]) -> Option<Witness> {
        let committed = pages::check(b, PageKind::Checksums, 0, ChunkId(0), CheckpointId(u64::MAX)).ok()?;
        Some(Witness { committed, may_leak: b[BODY_AT] == 1, may_merge: b[BODY_AT + 1] == 1 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_checksums_round_trip_and_are_pinned() {
        let part = Part { index_page: 130, part: 1 };
        let bytes = part.encode(CheckpointId(7), &[PageCrc(0xdead_beef), PageCrc::UNKNOWN, PageCrc(5)]);
        assert_eq!((&bytes[..8], bytes[16], &bytes[24..26]), (&b"PSCKSUM1"[..], 7, &[0x83, 2][..]));
        assert_eq!(bytes[64..76], [0xef, 0xbe, 0xad, 0xde, 0, 0, 0, 0, 5, 0, 0, 0]);
        assert_eq!(decode(&bytes).take(4).map(|crc| crc.0).collect::<Vec<_>>(), [0xdead_beef, 0, 5, 0]);
        assert!(part.is_in(&bytes, CheckpointId(7)) && !part.is_in(&bytes, CheckpointId(8)));
        assert!(
            !Part { part: 0, ..part }.is_in(&bytes, CheckpointId(7)) && Witness::decode(&bytes).is_none()
        );

        let witness = Witness { committed: CheckpointId(9), may_leak: true, may_merge: true };
        let bytes = witness.encode();
        assert_eq!(
            (&bytes[..8], bytes[16], bytes[24], &bytes[64..66]),
            (&b"PSCKSUM1"[..], 9, 0, &[1, 1][..])
        );
        assert_eq!((Witness::decode(&bytes), Witness::decode(&[0; BLOCK_BYTES])), (Some(witness), None));

        let bytes = pages::encode_index(0, CheckpointId(1), &[], &[PageCrc(0x0102), PageCrc(3)]);
        assert_eq!(bytes[40..56], [2, 1, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(pages::parts_of_index(&bytes)[..], [PageCrc(0x0102), PageCrc(3)]);
    }

    #[test]
    fn no_two_parts_share_a_page() {
        let parts = (0..300).flat_map(|index_page| (0..MAX_PARTS).map(move |part| Part { index_page, part }));
        let numbers: std::collections::BTreeSet<u64> = parts.map(Part::number).collect();
        assert_eq!((numbers.len(), numbers.first()), (300 * MAX_PARTS, Some(&1)));
    }
}
