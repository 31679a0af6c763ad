//! The in-memory state of a chunk: its metadata, map pages, and the order of overlapping operations.

use super::checksums::MapCrcs;
use super::overlay::OverlayBlock;
use super::page::MapPage;
use super::{ChunkInfo, PAGE_BLOCKS, PAGE_UNITS, Request, Stamp};
use crate::ranges::overlaps;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use wire::{BlockCrc, Sequence, TailEntry};

/// Maximum number of entries in the tail of a chunk; more are merged into larger ranges.
const MOST_TAIL: usize = 100;

pub(super) struct Chunk {
    pub info: ChunkInfo,
    /// Index of the chunk in `index` and `maps`.
    pub slot: u32,
    /// False until its first write or epoch is stored.
    pub born: bool,
    /// Bit masks: map pages that exist, and those that differ from disk (which are all in memory).
    pub exists: u128,
    pub dirty: u128,
    /// Bit mask: the place to which each map page was last written.
    pub places: u128,
    pub map_crcs: MapCrcs,
    pub pages: BTreeMap<u32, MapPage>,
    pub overlay: BTreeMap<u32, OverlayBlock>,
    /// Bit mask: map pages of the blocks in `overlay`, and of those that left it since the last round.
    pub awaited: u128,
    pub index_dirty: bool,
    /// Operations in progress: id, blocks, and whether they write.
    pub active: Vec<(u64, Range<u32>, bool)>,
    /// Operations that wait for overlapping ones, in order.
    pub queued: VecDeque<(Range<u32>, bool, Request)>,
}

impl Chunk {
    pub fn new(slot: u32) -> Chunk {
        Chunk {
            info: ChunkInfo::default(),
            slot,
            born: false,
            exists: 0,
            dirty: 0,
            places: 0,
            map_crcs: MapCrcs::default(),
            pages: BTreeMap::new(),
            overlay: BTreeMap::new(),
            awaited: 0,
            index_dirty: false,
            active: Vec::new(),
            queued: VecDeque::new(),
        }
    }

    pub fn conflicts(&self, blocks: &Range<u32>, writes: bool) -> bool {
        let held = self.active.iter().map(|(_, b, w)| (b, *w));
        let queued = self.queued.iter().map(|(b, w, _)| (b, *w));
        held.chain(queued).any(|(b, w)| (writes || w) && overlaps(b, blocks))
    }

    /// Takes the first queued request that conflicts with nothing in progress or ahead of it.
    pub fn next_startable(&mut self) -> Option<Request> {
        let at = (0..self.queued.len()).find(|&at| {
            let (blocks, writes, _) = &self.queued[at];
            let held = self.active.iter().map(|(_, b, w)| (b, *w));
            let ahead = self.queued.range(..at).map(|(b, w, _)| (b, *w));
            !held.chain(ahead).any(|(b, w)| (*writes || w) && overlaps(b, blocks))
        })?;
        self.queued.remove(at).map(|(_, _, request)| request)
    }

    /// Checksum of a block, including small writes that are not in `data` yet.
    pub fn crc(&self, block: u32) -> BlockCrc {
        match self.overlay.get(&block) {
            Some(newer) => newer.crc,
            None => {
                self.pages.get(&(block / PAGE_BLOCKS)).map_or(BlockCrc::HOLE, |p| p.crc(block % PAGE_BLOCKS))
            }
        }
    }

    /// Whether a block is known to be a hole. (Its map page may not be in memory.)
    pub fn is_hole(&self, block: u32) -> bool {
        let number = block / PAGE_BLOCKS;
        let known = self.exists >> number & 1 == 0 || self.pages.contains_key(&number);
        known && self.crc(block) == BlockCrc::HOLE
    }

    pub fn unit(&self, unit: u32) -> Option<u32> {
        self.pages.get(&(unit / PAGE_UNITS))?.unit(unit % PAGE_UNITS)
    }

    /// The map page of a unit for a change; created if it does not exist.
    pub fn page(&mut self, unit: u32) -> &mut MapPage {
        let number = unit / PAGE_UNITS;
        let bit = 1 << number;
        assert!(
            self.exists & bit == 0 || self.pages.contains_key(&number),
            "map page {number} is not loaded"
        );
        self.exists |= bit;
        self.dirty |= bit;
        self.pages.entry(number).or_default()
    }

    /// Drops a map page from memory. With the last one goes what empty lists occupy, which is more than the rest of a
    /// chunk: a server has many, most of them quiet.
    pub fn drop_page(&mut self, number: u32) {
        self.pages.remove(&number);
        if !self.pages.is_empty() {
            return;
        }
        self.pages = BTreeMap::new();
        if self.overlay.is_empty() {
            self.overlay = BTreeMap::new();
        }
        self.active.shrink_to_fit();
        self.queued.shrink_to_fit();
        self.info.tail.shrink_to_fit();
    }

    /// Applies the epoch, sequence and lease of an operation.
    pub fn stamp(&mut self, stamp: &Stamp) {
        let info = &mut self.info;
        info.epoch = info.epoch.max(stamp.epoch);
        info.last_sequence = info.last_sequence.max(stamp.sequence);
        info.committed = info.committed.max(stamp.committed);
        info.largest_lease = info.largest_lease.max(stamp.lease);
        let committed = info.committed;
        info.tail.retain(|t| t.sequence > committed);
        self.born = true;
        self.index_dirty = true;
    }

    pub fn add_to_tail(&mut self, sequence: Sequence, blocks: &Range<u32>) {
        if sequence <= self.info.committed {
            return;
        }
        let entry = TailEntry { sequence, first_block: blocks.start, block_count: blocks.end - blocks.start };
        self.info.tail.push(entry);
        if self.info.tail.len() > MOST_TAIL {
            self.info.tail = merged_to(&self.info.tail, MOST_TAIL / 2);
        }
    }
}

/// Reduces a tail to at most `most` entries that cover the same blocks: neighbours are merged into larger ranges with
/// the higher of their sequences.
pub(super) fn merged_to(tail: &[TailEntry], most: usize) -> Vec<TailEntry> {
    let mut sorted = tail.to_vec();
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
