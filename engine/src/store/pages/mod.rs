//! Pages of the metadata files `index`, `maps`, `checksums`, `units`, `shares`, `bases`, `links`, `pairs` and `remap`:
//! 4 KiB each, with two places.
//!
//! Every page contains the number of the checkpoint that wrote it (writeback/). A checkpoint writes each page to the
//! place that does not hold the last committed version, and becomes valid as a whole when the root (root.rs) names it.
//!
//! The other place holds an intact older version, so damage of the newest one must not silently bring the old one back.
//! For a map page, the index or the pool says which place is valid and what CRC it has. For the other files, the
//! newest committed version is used, and the root contains a sum over the checkpoints of all these pages
//! ([`mark`]) which proves that no newer version was missed. docs/formats.md describes the layouts.

pub mod cache;
pub mod checksums;
pub mod copy;
pub mod copy_fill;
pub mod deltas;
pub mod map;

pub mod pool;
pub mod root;
pub mod scrub;
pub mod set;

use super::chunks::merged_to;
use super::{ChunkInfo, MAX_PAGES};
use checksums::{MAX_PARTS, PageCrc, PartCrcs};
pub(crate) use map::LOST;
pub use map::{Base, ExtentCounts, MapPage, Place};
pub use set::{PageSet, WordTable};
use shards::fields::{crc_without, u32_at, u64_at};
use shards::{Buf, BufMut};
use wire::{BLOCK_BYTES, ChunkId, Epoch, LeaseId, Sequence, TailEntry};

/// The file that a page belongs to, which determines its magic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum PageKind {
    Index,
    Map,
    Units,
    Shares,
    Checksums,
    /// Its blocks have the header of a page, and places of their own (deltas/).
    Deltas,
    Bases,
    Links,
    Pairs,
    Remap,
}

impl PageKind {
    pub const ALL: [PageKind; 10] = [
        PageKind::Index,
        PageKind::Map,
        PageKind::Units,
        PageKind::Shares,
        PageKind::Checksums,
        PageKind::Deltas,
        PageKind::Bases,
        PageKind::Links,
        PageKind::Pairs,
        PageKind::Remap,
    ];
    /// The files that a [`PageSet`] describes, in the order in which a start loads them.
    pub const TABLES: [PageKind; 7] = [
        PageKind::Index,
        PageKind::Units,
        PageKind::Shares,
        PageKind::Bases,
        PageKind::Pairs,
        PageKind::Links,
        PageKind::Remap,
    ];

    fn magic(self) -> &'static [u8; 8] {
        match self {
            PageKind::Index => b"PSINDEX3",
            PageKind::Map => b"PSCMAP_2",
            PageKind::Units => b"PSUNITS2",
            PageKind::Shares => b"PSSHARE1",
            PageKind::Checksums => b"PSCKSUM1",
            PageKind::Deltas => b"PSDELTA1",
            PageKind::Bases => b"PSBASES1",
            PageKind::Links => b"PSLINKS1",
            PageKind::Pairs => b"PSPAIRS1",
            PageKind::Remap => b"PSREMAP1",
        }
    }

    pub fn file(self) -> &'static str {
        match self {
            PageKind::Index => "index",
            PageKind::Map => "maps",
            PageKind::Units => "units",
            PageKind::Shares => "shares",
            PageKind::Checksums => "checksums",
            PageKind::Deltas => "deltas",
            PageKind::Bases => "bases",
            PageKind::Links => "links",
            PageKind::Pairs => "pairs",
            PageKind::Remap => "remap",
        }
    }
}

/// Number of a checkpoint. It only grows. 0: none yet.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct CheckpointId(pub u64);

pub const BODY_AT: usize = 64;
/// The body of a page in words of 32 bits.
pub const BODY_WORDS: usize = (BLOCK_BYTES - BODY_AT) / 4;
pub const CRC_AT: usize = 8;
const OWNER_AT: usize = 32;
/// In an index page: the CRCs of its pages of `checksums`.
const PARTS_AT: usize = 40;
const _: () = assert!(PARTS_AT + 4 * MAX_PARTS <= BODY_AT);
/// Size of the two places of a page.
pub const PAIR_BYTES: usize = 2 * BLOCK_BYTES;

/// Pages to read at once from the files that are read as a whole.
pub const PAIRS_AT_ONCE: u64 = checksums::GROUP;

/// Entries in one page of `index`, and the size of each.
pub const INDEX_ENTRIES: u32 = 31;
const ENTRY_BYTES: usize = 128;
const PLACES_AT: usize = 56 + 16 * STORED_TAIL;
/// Bits in the byte that has the length of an entry's tail.
const HAS_PARTIAL_EXTENTS: u8 = 0x80;
const IS_COUNTED: u8 = 0x40;
const TORN_AT: usize = PLACES_AT + 16;
/// Maximum number of tail entries of a chunk to store on disk. Further ones are merged into larger ranges.
pub const STORED_TAIL: usize = 3;
/// Extents in one page of `units`, with a bit for each.
pub const EXTENTS_PER_PAGE: u32 = ((BLOCK_BYTES - BODY_AT) * 8) as u32;

const _: () = assert!(BODY_AT + ENTRY_BYTES * INDEX_ENTRIES as usize <= BLOCK_BYTES);
const _: () = assert!(EXTENTS_PER_PAGE % 64 == 0);
const _: () = assert!(TORN_AT + 8 <= ENTRY_BYTES);

/// The slot and the page within its chunk of a [`map_number`].
pub fn slot_and_page(number: u64) -> (u32, u32) {
    ((number / u64::from(MAX_PAGES)) as u32, (number % u64::from(MAX_PAGES)) as u32)
}

/// Offset of one of a page's two places (0 or 1) in its file.
pub fn offset(number: u64, place: u8) -> u64 {
    number * PAIR_BYTES as u64 + u64::from(place) * BLOCK_BYTES as u64
}

/// Number in `maps` of the map page `page` of the chunk in `slot`.
pub fn map_number(slot: u32, page: u32) -> u64 {
    u64::from(slot) * u64::from(MAX_PAGES) + u64::from(page)
}

/// The current place of a page, and the checkpoint that wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Written {
    pub place: u8,
    pub checkpoint: CheckpointId,
}

impl Written {
    /// For a page that is only in memory.
    pub const NEVER: Written = Written { place: 1, checkpoint: CheckpointId(0) };

    /// The place and checkpoint for the next write of the page.
    pub fn next(self, checkpoint: CheckpointId) -> Written {
        Written { place: 1 - self.place, checkpoint }
    }
}

/// Why a place does not contain a committed version of the page: never written, or damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bad {
    Zeros,
    Damaged,
}

impl Bad {
    pub fn text(self) -> &'static str {
        match self {
            Bad::Zeros => "zeros",
            Bad::Damaged => "no intact committed page",
        }
    }
}

/// The chunk that the header of a map page names.
pub fn owner_of(b: &[u8]) -> ChunkId {
    ChunkId(u64_at(b, OWNER_AT))
}

/// Checks one place of a page, and returns the checkpoint of the committed version there.
pub fn check(
    b: &[u8],
    kind: PageKind,
    number: u64,
    owner: ChunkId,
    committed: CheckpointId,
) -> Result<CheckpointId, Bad> {
    let checkpoint = CheckpointId(u64_at(b, 16));
    let ours = is_whole(b, kind.magic())
        && u64_at(b, 24) == number
        && u64_at(b, OWNER_AT) == owner.0
        && checkpoint <= committed;
    match ours {
        true => Ok(checkpoint),
        false if shards::is_zero(b) => Err(Bad::Zeros),
        false => Err(Bad::Damaged),
    }
}

/// Finds the newest committed version of a page in its two places. Not for `maps`.
pub fn find(pair: &[u8], kind: PageKind, number: u64, committed: CheckpointId) -> Result<Written, Bad> {
    let look = |place| check(body(pair, place), kind, number, ChunkId(0), committed);
    match (look(0), look(1)) {
        (Ok(first), Ok(second)) if second > first => Ok(Written { place: 1, checkpoint: second }),
        (Ok(checkpoint), _) => Ok(Written { place: 0, checkpoint }),
        (_, Ok(checkpoint)) => Ok(Written { place: 1, checkpoint }),
        (Err(Bad::Zeros), Err(Bad::Zeros)) => Err(Bad::Zeros),
        _ => Err(Bad::Damaged),
    }
}

/// Contribution of a page to the checkpoint's sum (by xor); 0 if it was never written.
pub fn mark(kind: PageKind, number: u64, checkpoint: CheckpointId) -> u64 {
    if checkpoint == CheckpointId(0) {
        return 0;
    }
    let mixed = [kind as u64, number, checkpoint.0].into_iter().fold(0u64, |sum, word| {
        let x = (sum ^ word).wrapping_add(0x9e37_79b9_7f4a_7c15);
        let x = (x ^ x >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x ^ x >> 31
    });
    mixed.wrapping_mul(0x94d0_49bb_1331_11eb)
}

/// The contents of one place of a page.
pub fn body(pair: &[u8], place: u8) -> &[u8] {
    &pair[usize::from(place) * BLOCK_BYTES..][..BLOCK_BYTES]
}

pub fn seal(mut b: BufMut, kind: PageKind, checkpoint: CheckpointId, number: u64, owner: ChunkId) -> Buf {
    b[0..8].copy_from_slice(kind.magic());
    b[16..24].copy_from_slice(&checkpoint.0.to_le_bytes());
    b[24..32].copy_from_slice(&number.to_le_bytes());
    b[OWNER_AT..OWNER_AT + 8].copy_from_slice(&owner.0.to_le_bytes());
    let crc = wire::crc(&b);
    b[CRC_AT..CRC_AT + 4].copy_from_slice(&crc.to_le_bytes());
    b.freeze()
}

fn is_whole(b: &[u8], magic: &[u8; 8]) -> bool {
    b[..8] == magic[..] && u32_at(b, CRC_AT) == crc_without(b, CRC_AT)
}

/// A chunk's entry in `index`.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct IndexEntry {
    pub chunk: ChunkId,
    pub info: ChunkInfo,
    /// Bit masks: map pages that are in its slot, and which of its two places is valid for each.
    pub pages: u128,
    pub places: u128,
    /// False only if none of its map pages has a partial extent.
    pub has_partial_extents: bool,
    /// The master has the count of its extents (count_scan.rs).
    pub is_counted: bool,
}

/// Encodes page `number` of `index`. Entries are `None` for slots without a chunk.
pub fn encode_index(
    number: u64,
    checkpoint: CheckpointId,
    entries: &[Option<IndexEntry>],
    parts: &[PageCrc],
) -> Buf {
    assert!(entries.len() <= INDEX_ENTRIES as usize && parts.len() <= MAX_PARTS);
    let mut b = BufMut::zeroed(BLOCK_BYTES);
    for (i, crc) in parts.iter().enumerate() {
        b[PARTS_AT + 4 * i..][..4].copy_from_slice(&crc.0.to_le_bytes());
    }
    for (i, entry) in entries.iter().enumerate() {
        if let Some(entry) = entry {
            put_entry(&mut b[BODY_AT + ENTRY_BYTES * i..][..ENTRY_BYTES], entry);
        }
    }
    seal(b, PageKind::Index, checkpoint, number, ChunkId(0))
}

/// The CRCs of the pages of `checksums` that belong to an index page.
pub fn parts_of_index(b: &[u8]) -> PartCrcs {
    let crcs = (0..MAX_PARTS).map(|i| PageCrc(u32_at(b, PARTS_AT + 4 * i)));
    crcs.take_while(|crc| *crc != PageCrc::UNKNOWN).collect()
}

#[inline(always)]
fn put_entry(b: &mut [u8], entry: &IndexEntry) {
    let info = &entry.info;
    let tail: &[TailEntry] = if info.tail.is_empty() { &[] } else { &merged_to(&info.tail, STORED_TAIL) };
    b[0..8].copy_from_slice(&entry.chunk.0.to_le_bytes());
    b[8..12].copy_from_slice(&info.epoch.0.to_le_bytes());
    b[12] = 1;
    b[13] = tail.len() as u8
        | if entry.has_partial_extents { HAS_PARTIAL_EXTENTS } else { 0 }
        | if entry.is_counted { IS_COUNTED } else { 0 };
    if info.version() < info.last_sequence {
        let above_watermark = u16::try_from(info.version().0 - info.committed.0 + 1).unwrap_or(u16::MAX);
        b[14..16].copy_from_slice(&above_watermark.to_le_bytes());
    }
    b[16..24].copy_from_slice(&info.last_sequence.0.to_le_bytes());
    b[24..32].copy_from_slice(&info.committed.0.to_le_bytes());
    b[32..40].copy_from_slice(&info.largest_lease.0.to_le_bytes());
    b[40..56].copy_from_slice(&entry.pages.to_le_bytes());
    b[PLACES_AT..PLACES_AT + 16].copy_from_slice(&entry.places.to_le_bytes());
    b[TORN_AT..TORN_AT + 8].copy_from_slice(&info.torn.0.to_le_bytes());
    for (i, t) in tail.iter().enumerate() {
        let at = 56 + 16 * i;
        b[at..at + 8].copy_from_slice(&t.sequence.0.to_le_bytes());
        b[at + 8..at + 12].copy_from_slice(&t.first_block.to_le_bytes());
        b[at + 12..at + 16].copy_from_slice(&t.block_count.to_le_bytes());
    }
}

/// Where the tail is in the bytes of an entry.
fn tail_of_entry(b: &[u8]) -> std::ops::Range<usize> {
    56..56 + 16 * usize::from(b[13] & !(HAS_PARTIAL_EXTENTS | IS_COUNTED)).min(STORED_TAIL)
}

/// `None` if the slot is not in use.
fn get_entry(b: &[u8]) -> Option<IndexEntry> {
    let tail = tail_of_entry(b).step_by(16).map(|at| TailEntry {
        sequence: Sequence(u64_at(b, at)),
        first_block: u32_at(b, at + 8),
        block_count: u32_at(b, at + 12),
    });
    let complete = match u16::from_le_bytes([b[14], b[15]]) {
        0 => u64_at(b, 16),
        above_watermark => u64_at(b, 24).saturating_add(u64::from(above_watermark) - 1),
    };
    (b[12] == 1).then(|| IndexEntry {
        chunk: ChunkId(u64_at(b, 0)),
        info: ChunkInfo {
            epoch: Epoch(u32_at(b, 8)),
            last_sequence: Sequence(u64_at(b, 16)),
            complete: Sequence(complete),
            committed: Sequence(u64_at(b, 24)),
            tail: tail.collect(),
            largest_lease: LeaseId(u64_at(b, 32)),
            torn: Sequence(u64_at(b, TORN_AT)),
        },
        pages: u128_at(b, 40),
        places: u128_at(b, PLACES_AT),
        has_partial_extents: b[13] & HAS_PARTIAL_EXTENTS != 0,
        is_counted: b[13] & IS_COUNTED != 0,
    })
}

/// The entries of an index page that [`find`] has returned, with their positions in the page.
pub fn decode_index(b: &[u8]) -> impl Iterator<Item = (u32, IndexEntry)> + '_ {
    (0..INDEX_ENTRIES)
        .filter_map(|i| Some((i, get_entry(&b[BODY_AT + ENTRY_BYTES * i as usize..][..ENTRY_BYTES])?)))
}

/// Encodes a page of a [`WordTable`].
pub fn encode_words(
    kind: PageKind,
    number: u64,
    checkpoint: CheckpointId,
    words: impl Iterator<Item = u32>,
) -> Buf {
    let mut b = BufMut::zeroed(BLOCK_BYTES);
    b[BODY_AT..].as_chunks_mut().0.iter_mut().zip(words).for_each(|(to, word)| *to = word.to_le_bytes());
    seal(b, kind, checkpoint, number, ChunkId(0))
}

/// The body of such a page that [`find`] has returned.
pub fn decode_words(b: &[u8]) -> [u32; BODY_WORDS] {
    std::array::from_fn(|at| u32_at(b, BODY_AT + 4 * at))
}

fn u128_at(b: &[u8], at: usize) -> u128 {
    u128::from_le_bytes(b[at..at + 16].try_into().expect("16 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_round_trip_and_are_pinned() {
        let tail = smallvec::smallvec![TailEntry { sequence: Sequence(5), first_block: 1, block_count: 2 }];
        let info = ChunkInfo {
            epoch: Epoch(2),
            tail,
            last_sequence: Sequence(5),
            complete: Sequence(5),
            committed: Sequence(4),
            largest_lease: LeaseId(8),
            torn: Sequence(3),
        };
        let entry = IndexEntry {
            chunk: ChunkId(1),
            info,
            pages: 1 << 127 | 1,
            places: 1 << 126,
            has_partial_extents: false,
            is_counted: false,
        };
        let bytes = encode_index(0, CheckpointId(1), &[None, Some(entry.clone())], &[]);
        assert_eq!(&bytes[..8], b"PSINDEX3");
        let at = 64 + 128;
        assert_eq!((bytes[at], bytes[at + 8], bytes[at + 12], bytes[at + 13]), (1, 2, 1, 1));
        assert_eq!((bytes[at + 16], bytes[at + 24], bytes[at + 32]), (5, 4, 8));
        assert_eq!((bytes[at + 40], bytes[at + 55]), (1, 0x80));
        assert_eq!(bytes[at + 56..at + 72], [5, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0]);
        assert_eq!((bytes[at + 104], bytes[at + 119], bytes[at + 120]), (0, 0x40, 3));
        assert_eq!(bytes[at + 14..at + 16], [0, 0]);
        assert_eq!(decode_index(&bytes).collect::<Vec<_>>(), [(1, entry.clone())]);
        let with_gap = IndexEntry { info: ChunkInfo { last_sequence: Sequence(9), ..entry.info }, ..entry };
        let bytes = encode_index(0, CheckpointId(1), &[None, Some(with_gap.clone())], &[]);
        assert_eq!(bytes[at + 14..at + 16], [2, 0]);
        assert_eq!(decode_index(&bytes).collect::<Vec<_>>(), [(1, with_gap)]);

        let words = [1, 0, u32::MAX, u32::MAX];
        let bytes = encode_words(PageKind::Units, 2, CheckpointId(1), words.into_iter());
        assert_eq!((&bytes[..8], bytes[64], bytes[72], bytes[79]), (&b"PSUNITS2"[..], 1, 0xff, 0xff));
        assert_eq!(decode_words(&bytes)[..5], [1, 0, u32::MAX, u32::MAX, 0]);
    }

    #[test]
    fn only_committed_whole_pages_of_the_right_place_are_found() {
        let page = |checkpoint| encode_words(PageKind::Units, 3, CheckpointId(checkpoint), [7].into_iter());
        let look = |pair: &[u8], committed| find(pair, PageKind::Units, 3, CheckpointId(committed));
        let both = [&page(4)[..], &page(5)[..]].concat();
        assert_eq!(look(&both, 5), Ok(Written { place: 1, checkpoint: CheckpointId(5) }));
        assert_eq!(
            look(&both, 4),
            Ok(Written { place: 0, checkpoint: CheckpointId(4) }),
            "checkpoint 5 was not committed"
        );
        assert_eq!(look(&both, 3), Err(Bad::Damaged));
        let mut torn = both.clone();
        torn[4096 + 300] ^= 1;
        assert_eq!(
            look(&torn, 5),
            Ok(Written { place: 0, checkpoint: CheckpointId(4) }),
            "the sum has to tell"
        );
        assert_eq!(find(&both, PageKind::Units, 2, CheckpointId(5)), Err(Bad::Damaged), "misdirected");
        assert_eq!(find(&both, PageKind::Index, 3, CheckpointId(5)), Err(Bad::Damaged));
        assert_eq!(look(&[0; PAIR_BYTES], 5), Err(Bad::Zeros));
        let map = MapPage::default().encode(ChunkId(9), 3, CheckpointId(4));
        let owned = |owner| check(&map, PageKind::Map, 3, ChunkId(owner), CheckpointId(4));
        assert_eq!((owned(9), owned(8)), (Ok(CheckpointId(4)), Err(Bad::Damaged)), "another chunk's");
    }

    #[test]
    fn the_sum_tells_an_older_version_from_the_newest() {
        let of = |checkpoints: [u64; 3]| {
            (0..)
                .zip(checkpoints)
                .fold(0, |sum, (n, checkpoint)| sum ^ mark(PageKind::Index, n, CheckpointId(checkpoint)))
        };
        assert_ne!(of([4, 5, 6]), of([4, 5, 5]));
        assert_ne!(of([4, 5, 6]), of([5, 4, 6]), "two pages that changed their checkpoints");
        assert_ne!(mark(PageKind::Index, 1, CheckpointId(1)), mark(PageKind::Units, 1, CheckpointId(1)));
        assert_eq!(
            (mark(PageKind::Index, 9, CheckpointId(0)), of([1, 0, 0])),
            (0, 2_454_314_395_245_205_331)
        );
    }
}
