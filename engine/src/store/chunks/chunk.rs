//! One chunk in memory: its metadata, those of its map pages that are loaded, and its small writes that wait.
//!
//! Extents of a chunk are counted from its start, and called `number` or `nth`; the map pages translate them to extents
//! of `data`.

use super::loaded::LoadedPages;
use super::locks::Locks;
use super::overlay::{Backlog, NewBlock, Overlay, OverlayBlock};
use crate::handle::ChunkHandle;
use crate::ranges::merged;
use crate::store::pages::checksums::MapCrcs;
use crate::store::pages::{self, CheckpointId, MapPage, Place};
use crate::store::{
    ChunkInfo, EXTENT_BLOCKS, MAX_BLOCKS, PAGE_BLOCKS, PAGE_EXTENTS, Tail, WriteVersion, bits, has_bit,
    pages_of,
};
use shards::journal::Position;
use std::ops::Range;
use wire::{BlockCrc, BlockCrcs, ChunkId, Sequence, TailEntry};

/// Maximum number of entries in the tail of a chunk; more are merged into larger ranges.
const MAX_TAIL: usize = 100;

/// With scattered requests a chunk is rarely in the processor's cache, so fields that are used together share a line of it.
#[derive(Default)]
#[repr(C, align(64))]
pub struct Chunk {
    pub id: ChunkId,
    /// Position of the chunk in `index` and `maps`.
    pub slot: u32,
    /// False until its first write or epoch is stored.
    pub born: bool,
    /// Its state has changed since the last checkpoint.
    pub index_dirty: bool,
    /// A page of `index` was written with it, so the delta log can describe its changes.
    pub is_indexed: bool,
    /// So many entries at the start of the tail may have been merged, and name blocks that no write has touched.
    pub merged_entries: u8,
    pub pages: LoadedPages,
    /// Bit mask: map pages of the blocks in `overlay`, and of those that left it since the last checkpoint.
    pub awaited: u128,

    pub info: ChunkInfo,
    pub locks: Locks,
    /// The records of all writes and discards that have taken effect are before this position of the journal.
    pub written_before: Position,
    /// How many pages of `awaited` were not in memory when the last block came.
    pub cold_pages: u32,
    /// The block behind the last small write, where a stream would go on.
    pub next_block: u16,
    /// A fork has got its pages since the start.
    pub was_forked: bool,
    /// The master has a count of its extents, none of them has got another place since, and no work is left for it.
    pub is_counted: bool,

    pub overlay: Overlay,
    /// Of the pages in `in_slot`.
    pub map_crcs: MapCrcs,

    /// Bit masks: map pages that exist, and those that differ from disk (which are all in memory).
    pub exists: u128,
    pub dirty: u128,
    /// Bit mask: map pages that the running checkpoint keeps in memory, to compact or defragment them.
    pub pinned: u128,
    /// Bit mask: map pages that may have partial extents.
    pub partial: u128,

    /// Bit masks: map pages that are stored in its slot and not in the pool (legacy/), and the valid place of each.
    pub in_slot: u128,
    pub places: u128,
}

// A server may have a million chunks.
const _: () = assert!(size_of::<Chunk>() == 384);

/// What a discard does with an extent that has no data left, but small writes waiting for it.
#[derive(Clone, Copy, PartialEq)]
pub enum Awaited {
    /// A checkpoint may be writing them there.
    Kept,
    /// For a replay. The discard may have ended before a write that is ahead of it in the journal; then it has freed
    /// the extent, and a later record may name that.
    Freed,
}

/// The blocks of a chunk's `nth` extent.
pub fn blocks_of(nth: u32) -> Range<u32> {
    nth * EXTENT_BLOCKS..(nth + 1) * EXTENT_BLOCKS
}

impl Chunk {
    // ---- looking up ----

    #[inline]
    pub fn handle(&self) -> ChunkHandle {
        ChunkHandle { slot: self.slot, ..self.id.into() }
    }

    /// The small write of a block that is not in `data` yet.
    #[inline]
    pub fn waiting(&self, block: u32) -> Option<&OverlayBlock> {
        let may_wait = self.awaited != 0 && has_bit(self.awaited, block / PAGE_BLOCKS);
        shards::slow_assert!(may_wait || self.overlay.get(block).is_none(), "block {block} is not awaited");
        may_wait.then(|| self.overlay.get(block)).flatten()
    }

    /// Checksum of a block, including small writes that are not in `data` yet.
    #[inline]
    pub fn crc(&self, block: u32) -> BlockCrc {
        self.waiting(block).map_or_else(|| self.stored_crc(block), |newer| newer.crc)
    }

    /// Checksum of a block in `data`.
    #[inline]
    pub fn stored_crc(&self, block: u32) -> BlockCrc {
        let page = self.pages.get(block / PAGE_BLOCKS);
        shards::slow_assert!(page.is_some() || !self.is_on_disk_only(block / PAGE_BLOCKS));
        page.map_or(BlockCrc::HOLE, |page| page.crc(block % PAGE_BLOCKS))
    }

    /// Like [`Chunk::stored_crc`] for a range, a map page at a time.
    pub fn stored_crcs(&self, blocks: Range<u32>) -> BlockCrcs {
        let mut crcs = BlockCrcs::from_elem(BlockCrc::HOLE, blocks.len());
        for number in bits(self.exists & pages_of(&blocks)) {
            let page = self.pages.get(number).expect("the request has loaded its map pages");
            let first = blocks.start.max(number * PAGE_BLOCKS);
            let count = (blocks.end.min((number + 1) * PAGE_BLOCKS) - first) as usize;
            crcs[(first - blocks.start) as usize..][..count]
                .copy_from_slice(&page.crcs()[(first % PAGE_BLOCKS) as usize..][..count]);
        }
        crcs
    }

    /// Where in `data` to put the `count` extents from the `nth` on, so that they adjoin a neighbour.
    pub fn goal(&self, nth: u32, count: u32) -> Option<u32> {
        let behind_previous = nth.checked_sub(1).and_then(|previous| self.extent(previous)).map(|at| at + 1);
        behind_previous.or_else(|| self.extent(nth + count)?.checked_sub(count))
    }

    /// Whether a map page exists and is not in memory.
    #[inline]
    pub fn is_on_disk_only(&self, number: u32) -> bool {
        self.pages.get(number).is_none() && has_bit(self.exists, number)
    }

    /// Whether a block is known to be a hole. (Its map page may not be in memory.)
    #[inline]
    pub fn is_hole(&self, block: u32) -> bool {
        !self.is_on_disk_only(block / PAGE_BLOCKS) && self.crc(block) == BlockCrc::HOLE
    }

    /// The extent of `data` that takes writes to the chunk's `nth`, if it has one and its map page is in memory.
    #[inline]
    pub fn extent(&self, nth: u32) -> Option<u32> {
        self.pages.get(nth / PAGE_EXTENTS)?.extent(nth % PAGE_EXTENTS)
    }

    /// Like [`Chunk::extent`], unless other chunks share the map page.
    #[inline]
    pub fn own_extent(&self, nth: u32) -> Option<u32> {
        self.pages.get(nth / PAGE_EXTENTS).filter(|page| !page.is_shared)?.extent(nth % PAGE_EXTENTS)
    }

    /// Like [`Chunk::extent`], with the base of a partial extent.
    #[inline]
    pub fn place(&self, nth: u32) -> Option<Place> {
        self.pages.get(nth / PAGE_EXTENTS)?.place(nth % PAGE_EXTENTS)
    }

    /// Whether the map page of the `nth` extent is in memory, and other chunks share it.
    #[inline]
    pub fn shares_page_of(&self, nth: u32) -> bool {
        self.pages.get(nth / PAGE_EXTENTS).is_some_and(|page| page.is_shared)
    }

    /// A bit for each block of the `nth` extent that has data in `data`, and no small write waiting.
    pub fn stored_blocks(&self, nth: u32) -> u16 {
        let filled =
            self.pages.get(nth / PAGE_EXTENTS).map_or(0, |page| page.filled_blocks(nth % PAGE_EXTENTS));
        self.overlay
            .numbers(blocks_of(nth))
            .fold(filled, |mask, block| mask & !(1 << (block % EXTENT_BLOCKS)))
    }

    /// The places that the map pages in memory name.
    pub fn named_places(&self) -> impl Iterator<Item = Place> + '_ {
        self.pages.iter().flat_map(|(_, page)| page.places().map(|(_, place)| place))
    }

    /// The extents of `data` that the map pages in memory name.
    pub fn extents(&self) -> impl Iterator<Item = u32> + '_ {
        self.pages.iter().flat_map(|(_, page)| page.extents())
    }

    /// Offset in `maps` of the valid version of a page that is in its slot.
    pub fn offset_in_slot(&self, number: u32) -> u64 {
        pages::offset(pages::map_number(self.slot, number), (self.places >> number & 1) as u8)
    }

    /// Whether a request needs the page in memory, or its latest version is not on disk yet.
    pub fn needs_page(&self, number: u32) -> bool {
        let blocks = number * PAGE_BLOCKS..(number + 1) * PAGE_BLOCKS;
        has_bit(self.dirty | self.pinned, number) || !self.locks.is_idle() || self.overlay.has_any(blocks)
    }

    /// Those of the map pages in a bit mask that have blocks which are due ([`Overlay::due`]).
    #[inline]
    pub fn with_due_blocks(&self, pages: u128, due_before: Position) -> u128 {
        match self.awaited & pages {
            0 => 0,
            awaited => {
                let due = self.overlay.due(due_before);
                awaited & due.fold(0, |mask, (block, _)| mask | 1 << (block / PAGE_BLOCKS))
            }
        }
    }

    /// A bit mask of the map pages that exist and are not in memory.
    pub fn unloaded_pages(&self) -> u128 {
        self.exists & !self.pages.mask()
    }

    /// See [`crate::store::Store::allocated_ranges`].
    pub fn allocated_ranges(&self) -> Vec<Range<u32>> {
        let mut ranges: Vec<_> =
            self.overlay.numbers(0..MAX_BLOCKS).map(|b| blocks_of(b / EXTENT_BLOCKS)).collect();
        for number in bits(self.exists) {
            let page = self.pages.get(number);
            let may_hold = |&nth: &u32| page.is_none_or(|p| p.may_hold(nth));
            ranges
                .extend((0..PAGE_EXTENTS).filter(may_hold).map(|nth| blocks_of(number * PAGE_EXTENTS + nth)));
        }
        merged(ranges)
    }

    /// The first range of blocks at or after `from` that may contain data, within one map page.
    pub fn allocated_from(&self, from: u32) -> Option<Range<u32>> {
        for number in bits(self.exists & pages_of(&(from..MAX_BLOCKS))) {
            let blocks = (number * PAGE_BLOCKS).max(from)..(number + 1) * PAGE_BLOCKS;
            let Some(page) = self.pages.get(number) else { return Some(blocks) };
            let held = |b: &u32| page.may_hold(b / EXTENT_BLOCKS % PAGE_EXTENTS);
            if let Some(start) = blocks.clone().find(held) {
                let end = (start..blocks.end).find(|b| !held(b)).unwrap_or(blocks.end);
                return Some(start..end);
            }
        }
        None
    }

    // ---- map pages ----

    /// A bit mask of the map pages of these blocks that must be read. The others count as recently used.
    #[inline]
    pub fn missing_pages(&mut self, blocks: &Range<u32>) -> u128 {
        if blocks.is_empty() {
            return 0;
        }
        let mut missing = 0;
        for number in blocks.start / PAGE_BLOCKS..blocks.end.min(MAX_BLOCKS).div_ceil(PAGE_BLOCKS) {
            match self.pages.get_mut(number) {
                Some(page) => page.used = true,
                None => missing |= self.exists & 1 << number,
            }
        }
        missing
    }

    /// The map page of the `nth` extent for a change; created if it does not exist.
    pub fn page(&mut self, nth: u32) -> &mut MapPage {
        let number = nth / PAGE_EXTENTS;
        assert!(!self.is_on_disk_only(number), "map page {number} is not loaded");
        self.exists |= 1 << number;
        self.dirty |= 1 << number;
        self.pages.get_or_default(number)
    }

    /// Makes the next checkpoint write a page that is in memory to `maps`, as if it were new.
    pub fn rewrite_page(&mut self, number: u32) {
        self.page(number * PAGE_EXTENTS).written = CheckpointId(0);
    }

    /// Updates `partial` for a page that is in memory or does not exist.
    pub fn note_partial_extents(&mut self, number: u32) {
        let has_any = self.pages.get(number).is_some_and(MapPage::has_partial_extents);
        self.partial = self.partial & !(1 << number) | u128::from(has_any) << number;
    }

    /// Drops a map page from memory. With the last one goes what empty lists occupy, which is more than the rest of a
    /// chunk: a server has many, most of them quiet.
    pub fn drop_page(&mut self, number: u32) -> Box<MapPage> {
        assert_eq!(self.dirty >> number & 1, 0, "map page {number} is dropped with changes");
        let page = self.pages.remove(number).expect("the page is in memory");
        if self.pages.is_empty() {
            self.pages = LoadedPages::default();
            if self.overlay.is_empty() {
                self.overlay = Overlay::default();
            }
            self.shrink_lists();
        }
        page
    }

    /// Moves lists that a burst of requests has grown back into the chunk itself.
    pub fn shrink_lists(&mut self) {
        self.locks.shrink_to_fit();
        self.info.tail.shrink_to_fit();
    }

    // ---- changes that the journal has ----

    /// Applies the epoch, sequence and lease of a request.
    #[inline]
    pub fn note_version(&mut self, version: &WriteVersion, complete: Sequence) {
        let info = &mut self.info;
        info.complete = info.complete.max(complete);
        info.epoch = info.epoch.max(version.epoch);
        info.last_sequence = info.last_sequence.max(version.sequence);
        info.largest_lease = info.largest_lease.max(version.lease);
        self.commit(version.committed);
        self.born = true;
        self.index_dirty = true;
    }

    /// Raises the watermark, which shortens the tail.
    #[inline]
    pub fn commit(&mut self, sequence: Sequence) {
        let committed = self.info.committed.max(sequence);
        self.info.committed = committed;
        if self.info.tail.iter().all(|t| t.sequence <= committed) {
            self.merged_entries = 0;
            return self.info.tail.clear();
        }
        let merged = &self.info.tail[..usize::from(self.merged_entries)];
        self.merged_entries = merged.iter().filter(|t| t.sequence > committed).count() as u8;
        self.info.tail.retain(|t| t.sequence > committed);
    }

    #[inline]
    pub fn add_to_tail(&mut self, sequence: Sequence, blocks: &Range<u32>) {
        if sequence <= self.info.committed {
            return;
        }
        self.info.tail.push(TailEntry::new(sequence, blocks));
        if self.info.tail.len() > MAX_TAIL {
            self.info.tail = merged_to(&self.info.tail, MAX_TAIL / 2);
            self.merged_entries = self.info.tail.len() as u8;
        }
    }

    /// All blocks of the `nth` extent are at this place, as after a large write. Returns the place that they had.
    pub fn replace_extent(
        &mut self,
        nth: u32,
        place: Place,
        crcs: &[BlockCrc],
        backlog: &mut Backlog,
    ) -> Option<Place> {
        self.forget_overlay(&blocks_of(nth), backlog);
        let page = self.page(nth);
        blocks_of(nth)
            .zip(&crcs[..EXTENT_BLOCKS as usize])
            .for_each(|(b, crc)| page.set_crc(b % PAGE_BLOCKS, *crc));
        page.set_place(nth % PAGE_EXTENTS, Some(place))
    }

    /// Adds the block of a small write.
    pub fn put_overlay(&mut self, block: u32, newer: NewBlock, backlog: &mut Backlog) {
        let page = 1 << (block / PAGE_BLOCKS);
        backlog.map_pages += u32::from(self.awaited & page == 0);
        self.awaited |= page;
        self.count_cold_pages(backlog);
        if let Some(older) = self.overlay.insert(block, newer, backlog) {
            backlog.remove(older);
        }
    }

    pub fn set_awaited(&mut self, awaited: u128, backlog: &mut Backlog) {
        // Few pages change at a time, and the baseline of x86-64 has no instruction that counts bits.
        backlog.map_pages += bits(awaited & !self.awaited).count() as u32;
        backlog.map_pages -= bits(self.awaited & !awaited).count() as u32;
        self.awaited = awaited;
        self.count_cold_pages(backlog);
    }

    #[inline]
    fn count_cold_pages(&mut self, backlog: &mut Backlog) {
        let cold = self.awaited & !self.pages.mask();
        if cold != 0 || self.cold_pages != 0 {
            backlog.cold_pages = backlog.cold_pages + cold.count_ones() - self.cold_pages;
            self.cold_pages = cold.count_ones();
        }
    }

    /// Drops the waiting blocks of a range.
    pub fn forget_overlay(&mut self, blocks: &Range<u32>, backlog: &mut Backlog) {
        self.overlay.remove_if(blocks.clone(), backlog, |_, _| true);
    }

    /// Whether the master may not know of a discard that has hidden blocks of a base.
    pub fn may_be_trimmed(&self) -> bool {
        !self.is_counted && self.info.epoch.may_have_base()
    }

    /// A bit mask of the map pages that a discard of these blocks changes.
    pub fn pages_to_discard(&self, blocks: &Range<u32>) -> u128 {
        let extents = blocks.start / EXTENT_BLOCKS..blocks.end.div_ceil(EXTENT_BLOCKS);
        let has_data =
            |nth: &u32| self.pages.get(nth / PAGE_EXTENTS).is_some_and(|p| !p.is_hole(nth % PAGE_EXTENTS));
        extents.filter(has_data).fold(0, |mask, nth| mask | 1 << (nth / PAGE_EXTENTS))
    }

    /// Turns blocks into holes, and returns the places that have no data left. The map pages must be in memory.
    pub fn discard(&mut self, blocks: &Range<u32>, awaited: Awaited, backlog: &mut Backlog) -> Vec<Place> {
        self.forget_overlay(blocks, backlog);
        let mut freed = Vec::new();
        for number in bits(self.exists & pages_of(blocks)) {
            let first = (number * PAGE_EXTENTS).max(blocks.start / EXTENT_BLOCKS);
            for nth in first..((number + 1) * PAGE_EXTENTS).min(blocks.end.div_ceil(EXTENT_BLOCKS)) {
                freed.extend(self.discard_in_extent(nth, blocks, awaited));
            }
        }
        freed
    }

    fn discard_in_extent(&mut self, nth: u32, blocks: &Range<u32>, awaited: Awaited) -> Option<Place> {
        let page = self.pages.get(nth / PAGE_EXTENTS).expect("a discard has loaded its map pages");
        if page.is_hole(nth % PAGE_EXTENTS) {
            return None;
        }
        let all = blocks_of(nth);
        let is_kept = awaited == Awaited::Kept && self.overlay.has_any(all.clone());
        let page = self.page(nth);
        for block in all.start.max(blocks.start)..all.end.min(blocks.end) {
            page.set_crc(block % PAGE_BLOCKS, BlockCrc::HOLE);
        }
        // A partial extent keeps both its extents until it is empty, so that a replay frees exactly the same.
        let is_empty = page.filled_blocks(nth % PAGE_EXTENTS) == 0;
        if is_empty && !is_kept { page.set_place(nth % PAGE_EXTENTS, None) } else { None }
    }
}

/// Reduces a tail to at most `most` entries that cover the same blocks: neighbours are merged into larger ranges with
/// the higher of their sequences.
pub fn merged_to(tail: &[TailEntry], most: usize) -> Tail {
    let mut sorted = Tail::from_slice(tail);
    sorted.sort_by_key(|t| t.first_block);
    while sorted.len() > most {
        let gap = |at: &usize| {
            sorted[at + 1].first_block.saturating_sub(sorted[*at].first_block + sorted[*at].block_count)
        };
        let at = (0..sorted.len() - 1).min_by_key(gap).expect("two or more");
        let next = sorted.remove(at + 1);
        let end = (sorted[at].first_block + sorted[at].block_count).max(next.first_block + next.block_count);
        sorted[at].block_count = end - sorted[at].first_block;
        sorted[at].sequence = sorted[at].sequence.max(next.sequence);
    }
    sorted
}
