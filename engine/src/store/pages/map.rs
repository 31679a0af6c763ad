//! Map pages: where 2 MiB of a chunk are in `data`, and the checksums of their blocks.
//!
//! The body of a page is an array of 32-bit *words*, which the delta log (deltas/) changes one at a time.

use super::{BODY_AT, CheckpointId, PageKind, seal};
use crate::store::{EXTENT_BLOCKS, PAGE_BLOCKS, PAGE_EXTENTS, offset_in_data};
use shards::fields::{u32_at, u64_at};
use shards::mutant::{Mutant, on};
use shards::{Buf, BufMut};
use wire::{BLOCK_BYTES, BlockCrc, ChunkId};

/// Replaces the checksum of a block whose real one is lost, in an extent without a place. Data only matches it by
/// chance.
pub(crate) const LOST: BlockCrc = BlockCrc(u32::MAX);

const EXTENTS: usize = PAGE_EXTENTS as usize;
/// The first word of each part of the body. The extents begin at 0.
const CRCS: usize = EXTENTS;
const BASES: usize = CRCS + PAGE_BLOCKS as usize;
const MASKS: usize = BASES + EXTENTS;
pub const WORDS: usize = MASKS + EXTENTS;
const _: () = assert!(BODY_AT + 4 * WORDS <= BLOCK_BYTES && EXTENT_BLOCKS == u16::BITS);

/// Where the blocks of one extent of a chunk are in `data`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Place {
    /// Writes go here.
    pub extent: u32,
    /// Set if the extent is *partial*: it was copied on write, and only the written blocks have moved.
    pub base: Option<Base>,
}

/// The extent that holds the other blocks of a partial one. A base has no base of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Base {
    pub extent: u32,
    /// A bit for each block that is read from it.
    pub blocks: u16,
}

impl Place {
    pub fn whole(extent: u32) -> Place {
        Place { extent, base: None }
    }

    /// The extent of `data` that holds this block of the chunk.
    #[inline]
    pub fn holder(self, block: u32) -> u32 {
        match self.base {
            Some(base) if base.blocks >> (block % EXTENT_BLOCKS) & 1 == 1 => base.extent,
            _ => self.extent,
        }
    }

    /// The offset in `data` of this block of the chunk.
    #[inline]
    pub fn offset(self, block: u32) -> u64 {
        offset_in_data(self.holder(block), block)
    }

    /// The extents of `data` that it names. Each counts as a reference.
    pub fn extents(self) -> impl Iterator<Item = u32> {
        std::iter::once(self.extent).chain(self.base.map(|base| base.extent))
    }

    /// Those of its extents that the other place does not name.
    pub fn extents_beyond(self, other: Place) -> impl Iterator<Item = u32> {
        self.extents().filter(move |extent| other.extents().all(|theirs| theirs != *extent))
    }
}

/// What is known of a pooled page without reading it.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub struct ExtentCounts {
    /// The number of [`MapPage::extents`].
    pub references: u16,
    /// The extents of the chunk that have a place.
    pub placed: u16,
}

/// The fields are in this order so that those which each request needs are neighbours.
#[derive(Clone)]
#[repr(C, align(64))]
pub struct MapPage {
    /// A bit for each word that has changed since `checkpoint`.
    changed: [u64; WORDS.div_ceil(64)],
    /// The checkpoint that last wrote this page to `maps`, or the version of a pooled page. 0: the page is new, or must
    /// be written whole.
    pub written: CheckpointId,
    /// The checkpoint that last wrote this page, or deltas of it.
    pub checkpoint: CheckpointId,
    /// The words of the bases (as in `extents`), then of their masks. Most pages have none.
    bases: Option<Box<[u32; 2 * EXTENTS]>>,
    /// The number of bits in `changed`.
    change_count: u16,
    /// The number of extents that have a place.
    placed: u8,
    /// `used`: accessed since the last sweep of the page cache. `listed`: known to that cache.
    pub used: bool,
    pub listed: bool,

    /// Other chunks link to it, so it must not change (sharing.rs).
    pub is_shared: bool,
    /// For each extent: 0 if it has no place, else its place in `data` + 1.
    extents: [u32; EXTENTS],
    crcs: [BlockCrc; PAGE_BLOCKS as usize],
}

impl Default for MapPage {
    fn default() -> Self {
        MapPage {
            extents: [0; EXTENTS],
            crcs: [BlockCrc::HOLE; PAGE_BLOCKS as usize],
            change_count: 0,
            placed: 0,
            bases: None,
            changed: Default::default(),
            written: CheckpointId(0),
            checkpoint: CheckpointId(0),
            used: true,
            listed: false,

            is_shared: false,
        }
    }
}

impl MapPage {
    /// Replaces a damaged page. Its blocks can't be found, so reading one is an error until it is written again.
    pub fn lost() -> MapPage {
        let mut page = MapPage::default();
        (0..PAGE_BLOCKS).for_each(|block| page.set_crc(block, LOST));
        page
    }

    /// The extent of `data` that writes to the `nth` go to.
    #[inline]
    pub fn extent(&self, nth: u32) -> Option<u32> {
        self.extents[nth as usize].checked_sub(1)
    }

    #[inline]
    pub fn place(&self, nth: u32) -> Option<Place> {
        let base = self.bases.as_ref().and_then(|words| {
            let extent = words[nth as usize].checked_sub(1)?;
            Some(Base { extent, blocks: words[EXTENTS + nth as usize] as u16 })
        });
        Some(Place { extent: self.extent(nth)?, base })
    }

    /// Sets the place of an extent, and returns the previous one.
    pub fn set_place(&mut self, nth: u32, place: Option<Place>) -> Option<Place> {
        let (before, at, base) = (self.place(nth), nth as usize, place.and_then(|place| place.base));
        self.change(at, place.map_or(0, |place| place.extent + 1));
        self.change(BASES + at, base.map_or(0, |base| base.extent + 1));
        self.change(MASKS + at, base.map_or(0, |base| base.blocks.into()));
        before
    }

    /// Marks the blocks of an extent as lost.
    pub fn lose_extent(&mut self, nth: u32) {
        self.set_place(nth, None);
        (0..EXTENT_BLOCKS).for_each(|block| self.set_crc(nth * EXTENT_BLOCKS + block, LOST));
    }

    /// The extents that have a place, with their numbers.
    pub fn places(&self) -> impl Iterator<Item = (u32, Place)> + '_ {
        (0..PAGE_EXTENTS).filter_map(|nth| Some((nth, self.place(nth)?)))
    }

    /// The extents of `data` that the page names.
    pub fn extents(&self) -> impl Iterator<Item = u32> + '_ {
        self.places().flat_map(|(_, place)| place.extents())
    }

    #[inline]
    pub fn extent_counts(&self) -> ExtentCounts {
        let bases =
            |words: &[u32; 2 * EXTENTS]| words[..EXTENTS].iter().map(|word| u16::from(*word != 0)).sum();
        let placed = u16::from(self.placed);
        ExtentCounts { references: placed + self.bases.as_deref().map_or(0, bases), placed }
    }

    pub fn has_partial_extents(&self) -> bool {
        self.bases.as_ref().is_some_and(|words| words[..EXTENTS].iter().any(|word| *word != 0))
    }

    pub fn is_empty(&self) -> bool {
        self.placed == 0 && self.crcs.iter().all(|crc| *crc == BlockCrc::HOLE)
    }

    fn crcs_of(&self, nth: u32) -> &[BlockCrc; EXTENT_BLOCKS as usize] {
        &self.crcs.as_chunks().0[nth as usize]
    }

    /// Whether an extent has no place, and no lost blocks.
    pub fn is_hole(&self, nth: u32) -> bool {
        // Without an early exit, the compiler compares several checksums at once.
        self.extents[nth as usize] == 0
            && self.crcs_of(nth).iter().fold(true, |all, crc| all & (*crc == BlockCrc::HOLE))
    }

    /// A bit for each block of an extent that is no hole.
    pub fn filled_blocks(&self, nth: u32) -> u16 {
        self.crcs_of(nth).iter().rev().fold(0, |mask, crc| mask << 1 | u16::from(*crc != BlockCrc::HOLE))
    }

    /// Whether an extent may contain data. Lost extents count, because other replicas may have their data.
    pub fn may_hold(&self, nth: u32) -> bool {
        let lost = || !self.is_hole(nth) && !on(Mutant::LostBlocksAreHoles);
        self.extents[nth as usize] != 0 || lost()
    }

    pub fn crc(&self, block: u32) -> BlockCrc {
        self.crcs[block as usize]
    }

    pub fn crcs(&self) -> &[BlockCrc] {
        &self.crcs
    }

    pub fn prefetch(&self, block: u32) {
        shards::prefetch(&self.bases);
        shards::prefetch(&self.extents[(block / EXTENT_BLOCKS) as usize]);
        shards::prefetch(&self.crcs[block as usize]);
    }

    #[inline]
    pub fn set_crc(&mut self, block: u32, crc: BlockCrc) {
        self.change(CRCS + block as usize, crc.0);
    }

    // ---- words ----

    #[inline]
    fn word(&self, at: usize) -> u32 {
        match at {
            ..CRCS => self.extents[at],
            CRCS..BASES => self.crcs[at - CRCS].0,
            _ => self.bases.as_ref().map_or(0, |words| words[at - BASES]),
        }
    }

    /// Sets a word as it is stored, so that it does not count as changed.
    #[inline]
    pub fn load_word(&mut self, at: usize, value: u32) {
        match at {
            ..CRCS => {
                self.placed = self.placed + u8::from(value != 0) - u8::from(self.extents[at] != 0);
                self.extents[at] = value;
            }
            CRCS..BASES => self.crcs[at - CRCS] = BlockCrc(value),
            _ if value == 0 && self.bases.is_none() => {}
            _ => self.bases.get_or_insert_with(|| Box::new([0; 2 * EXTENTS]))[at - BASES] = value,
        }
    }

    #[inline]
    fn change(&mut self, at: usize, value: u32) {
        if self.word(at) != value {
            shards::slow_assert!(!self.is_shared, "a shared map page changes");
            self.load_word(at, value);
            self.mark_changed(at);
        }
    }

    /// Makes the next checkpoint save a word.
    #[inline]
    pub fn mark_changed(&mut self, at: usize) {
        self.change_count += u16::from(self.changed[at / 64] >> (at % 64) & 1 == 0);
        self.changed[at / 64] |= 1 << (at % 64);
    }

    /// Makes the next checkpoint save all words in which the page differs from an empty one.
    pub fn mark_all_changed(&mut self) {
        let empty = MapPage::default();
        for at in 0..WORDS {
            if self.word(at) != empty.word(at) {
                self.mark_changed(at);
            }
        }
    }

    /// The number of words that have changed since the page's checkpoint.
    pub fn change_count(&self) -> usize {
        self.change_count.into()
    }

    /// These words with their values, in order.
    pub fn changes(&self) -> impl Iterator<Item = (u16, u32)> + '_ {
        let mut group = 0;
        let mut left = self.changed[0];
        (0..self.change_count).map(move |_| {
            while left == 0 {
                group += 1;
                left = self.changed[group];
            }
            let at = group * 64 + left.trailing_zeros() as usize;
            left &= left - 1;
            (at as u16, self.word(at))
        })
    }

    /// Whether an extent has got another place since the page's checkpoint.
    pub fn is_remapped(&self) -> bool {
        self.changed[0] as u32 != 0
    }

    /// This checkpoint has all changes.
    pub fn saved_by(&mut self, checkpoint: CheckpointId) {
        (self.checkpoint, self.changed) = (checkpoint, Default::default());
        self.change_count = 0;
    }

    pub fn encode(&self, chunk: ChunkId, number: u64, checkpoint: CheckpointId) -> Buf {
        let mut b = BufMut::zeroed(BLOCK_BYTES);
        let body = b[BODY_AT..].as_chunks_mut().0;
        let bases = self.bases.as_ref().map_or(&[][..], |words| &words[..]);
        body.iter_mut().zip(self.extents).for_each(|(to, word)| *to = word.to_le_bytes());
        body[CRCS..].iter_mut().zip(&self.crcs).for_each(|(to, crc)| *to = crc.0.to_le_bytes());
        body[BASES..].iter_mut().zip(bases).for_each(|(to, word)| *to = word.to_le_bytes());
        seal(b, PageKind::Map, checkpoint, number, chunk)
    }

    /// Decodes a page that has passed [`super::check`].
    pub fn decode(b: &[u8]) -> MapPage {
        let written = CheckpointId(u64_at(b, 16));
        let mut page = MapPage { written, checkpoint: written, listed: true, ..MapPage::default() };
        let word = |at: usize| u32_at(b, BODY_AT + 4 * at);
        (0..CRCS).for_each(|at| page.load_word(at, word(at)));
        page.crcs.iter_mut().zip(CRCS..).for_each(|(crc, at)| *crc = BlockCrc(word(at)));
        (BASES..WORDS).for_each(|at| page.load_word(at, word(at)));
        page
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_round_trips_and_is_pinned() {
        let mut page = MapPage::default();
        page.set_place(31, Some(Place::whole(5)));
        page.set_crc(511, BlockCrc(0xdead_beef));
        let bytes = page.encode(ChunkId(9), 3, CheckpointId(7));
        assert_eq!(&bytes[..8], b"PSCMAP_2");
        assert_eq!((bytes[16], bytes[24], bytes[32]), (7, 3, 9));
        assert_eq!(bytes[64 + 4 * 31..][..4], [6, 0, 0, 0]);
        assert_eq!(bytes[192 + 4 * 511..][..4], [0xef, 0xbe, 0xad, 0xde]);
        assert!(shards::is_zero(&bytes[2240..]), "it has no partial extents");
        let back = MapPage::decode(&bytes);
        assert_eq!((back.place(31), back.crc(511)), (Some(Place::whole(5)), BlockCrc(0xdead_beef)));

        let partial = Place { extent: 8, base: Some(Base { extent: 2, blocks: 0x8001 }) };
        page.set_place(1, Some(partial));
        let bytes = page.encode(ChunkId(9), 3, CheckpointId(7));
        assert_eq!((&bytes[2244..2248], &bytes[2372..2376]), (&[3, 0, 0, 0][..], &[1, 0x80, 0, 0][..]));
        assert_eq!(MapPage::decode(&bytes).extents().collect::<Vec<_>>(), [8, 2, 5]);
        assert_eq!([16, 17, 31].map(|block| partial.holder(block)), [2, 8, 2]);
    }

    #[test]
    fn only_words_with_new_values_count_as_changed() {
        let mut page = MapPage::default();
        page.set_place(0, Some(Place::whole(5)));
        page.saved_by(CheckpointId(1));
        page.set_place(0, Some(Place::whole(5)));
        page.set_crc(100, BlockCrc(7));
        assert_eq!((page.changes().collect::<Vec<_>>(), page.is_remapped()), (vec![(132, 7)], false));
        page.set_place(0, Some(Place { extent: 6, base: Some(Base { extent: 5, blocks: 2 }) }));
        assert_eq!(page.changes().collect::<Vec<_>>(), [(0, 7), (132, 7), (544, 6), (576, 2)]);
    }
}
