//! The pool of map pages (docs/internals/chunk-store.md, "The pool of map pages"). A new page
//! takes any free *pair* of blocks in `maps`, and its chunk *links* to that. A fork links to the pairs of its original.
//!
//! A pooled page is a *source*, which is one block of `maps` or nothing, with the page's deltas on top. So a new page and
//! the copy of a shared one need no write until the delta log is compacted.
//!
//! The pool keeps the pair of a page that is still *in its slot* (legacy/) free of others.
//!
//! Pages are named by their [`map_number`] here. sharing.rs keeps the chunks and the counts of extents in step.
//!
//! Invariants:
//! - a page with several sharers does not change, and counts as one reference to each of its extents;
//! - each page that a chunk links to is saved before a checkpoint encodes `links` and `pairs`.

pub mod links;
pub mod pairs;
mod places;

use super::checksums::PageCrc;
use super::{CheckpointId, ExtentCounts, map_number};
use links::Links;
use pairs::{Entry, Pairs};
use places::Places;
use shards::Buf;
use std::collections::BTreeMap;
use std::ops::Range;

/// The number of a pair of blocks in `maps`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pair(pub u32);

/// The number of a block in `maps`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Block(pub u32);

impl Pair {
    /// `maps` then has 16 TiB, which is the largest file of ext4.
    const LIMIT: u64 = (1 << 31) - 1;

    fn new(number: u64) -> Pair {
        assert!(number < Pair::LIMIT, "the file of the map pages is too large");
        Pair(number as u32)
    }

    pub fn block(self, place: u8) -> Block {
        Block(2 * self.0 + u32::from(place))
    }
}

impl Block {
    pub fn pair(self) -> Pair {
        Pair(self.0 / 2)
    }

    pub fn place(self) -> usize {
        self.0 as usize % 2
    }
}

/// Where a checkpoint writes a page whole.
pub struct Target {
    pub block: Block,
    /// The other block of the pair is unused too.
    pub has_whole_pair: bool,
}

#[derive(Default)]
pub struct Pool {
    pub links: Links,
    pub pairs: Pairs,
    places: Places,
    /// By their offsets: the pages that the running checkpoint writes. A sharer may need one before the disk has it.
    being_written: BTreeMap<u64, Buf>,
    shared_extents: u64,
    moved_links: usize,
}

impl Pool {
    /// The references to extents that shared pages would add if each sharer had a copy.
    pub fn shared_extents(&self) -> u64 {
        self.shared_extents
    }

    /// `None` if the page is in its slot, or new.
    #[inline]
    pub fn find(&self, number: u64) -> Option<(Pair, Entry)> {
        self.links.pair_of(number).map(|pair| (pair, self.pairs.get(pair)))
    }

    pub fn is_shared(&self, number: u64) -> bool {
        self.links.next_sharer(number).is_some()
    }

    /// One of the pages that link to the pair with this number.
    pub fn holder(&self, pair: u64) -> Option<u64> {
        self.places.holder(Pair(pair.try_into().ok()?))
    }

    /// The number of the first pair from this one on that is in use, by the pool or in a slot.
    pub fn next_taken(&self, from: u64) -> Option<u64> {
        self.places.next_taken(from)
    }

    // ---- pages in their slots ----

    /// These pages of a slot are in `maps`.
    pub fn reserve_in_slot(&mut self, slot: u32, pages: u128) {
        if pages != 0 {
            self.places.mark_slot(slot, pages);
        }
    }

    /// A page that was in its slot is gone.
    pub fn release_in_slot(&mut self, number: u64) {
        if number < Pair::LIMIT {
            self.places.give_back(Pair::new(number));
        }
    }

    /// Takes over a page that is at this place of its own pair, with its deltas.
    pub fn adopt(&mut self, number: u64, place: u8, crc: PageCrc, version: u32, extents: ExtentCounts) {
        let pair = Pair::new(number);

        self.link(number, pair, Entry { source: Some(pair.block(place)), crc, version, extents });
    }

    // ---- links ----

    /// Gives a new page a pair.
    pub fn create(&mut self, number: u64) -> Pair {
        let pair = self.places.take();
        self.link(number, pair, Entry::default());
        pair
    }

    fn link(&mut self, number: u64, pair: Pair, entry: Entry) {
        self.links.add(number, pair, None);
        self.occupy(pair, number, entry);
    }

    fn occupy(&mut self, pair: Pair, holder: u64, entry: Entry) {
        self.places.set_holder(pair, holder);
        entry.source.into_iter().for_each(|source| self.places.add_use(source));
        self.pairs.set(pair, entry);
    }

    fn vacate(&mut self, pair: Pair) {
        self.pairs.get(pair).source.into_iter().for_each(|source| self.places.release(source));
        self.pairs.set(pair, Entry::default());
        self.places.give_back(pair);
    }

    /// The page `to` of a fork becomes a sharer of the page `from`, which has no unsaved changes.
    pub fn share(&mut self, from: u64, to: u64) {
        let (pair, entry) = self.find(from).expect("a page is pooled before it is shared");
        assert_ne!(entry.version, 0, "map page {from} is shared before it is saved");
        self.links.add(to, pair, Some(from));
        self.shared_extents += u64::from(entry.extents.references);
    }

    /// Removes the link of a page. Returns another sharer, unless it was the last.
    pub fn unlink(&mut self, number: u64) -> Option<u64> {
        let (pair, entry) = self.find(number).expect("the page is pooled");
        let remaining = self.links.remove(number);
        match remaining {
            Some(sharer) => {
                self.places.set_holder(pair, sharer);
                self.shared_extents -= u64::from(entry.extents.references);
            }
            None => self.vacate(pair),
        }
        remaining
    }

    /// Gives a shared page a pair of its own with the same source, but without the deltas. Returns another sharer.
    pub fn copy(&mut self, number: u64) -> u64 {
        let (_, entry) = self.find(number).expect("the page is pooled");
        let remaining = self.unlink(number).expect("the page is shared");
        let pair = self.places.take();
        self.link(number, pair, Entry { version: 0, ..entry });
        remaining
    }

    // ---- a checkpoint ----

    /// Chooses the block to which a checkpoint writes a page whole. All sharers get another pair if the page's own can't
    /// take it. [`Pool::written`] must follow.
    pub fn target(&mut self, number: u64, checkpoint: CheckpointId) -> Target {
        let (mut pair, entry) = self.find(number).expect("the page is pooled");
        let is_full = [0, 1].into_iter().all(|place| self.places.is_used(pair.block(place)));
        // Deltas that this checkpoint has logged already would name the new version too.
        if is_full || entry.version == checkpoint.0 as u32 {
            let old = std::mem::replace(&mut pair, self.places.take());
            self.moved_links += self.links.move_ring(number, pair);
            self.occupy(pair, number, entry);
            self.vacate(old);
        }
        // The second block of an even pair and the first one of the next are neighbours, so one request writes both.
        let preferred = (1 - pair.0 % 2) as u8;
        let [first, second] = [preferred, 1 - preferred].map(|place| pair.block(place));
        match self.places.is_used(first) {
            true => Target { block: second, has_whole_pair: false },
            false => Target { block: first, has_whole_pair: !self.places.is_used(second) },
        }
    }

    /// How many links [`Pool::target`] has changed since the last call: thousands for one page of a template.
    pub fn take_moved_links(&mut self) -> usize {
        std::mem::take(&mut self.moved_links)
    }

    /// A page is written whole to this block of its pair.
    pub fn written(&mut self, block: Block, crc: PageCrc, checkpoint: CheckpointId, extents: ExtentCounts) {
        self.pairs.get(block.pair()).source.into_iter().for_each(|source| self.places.release(source));
        self.places.add_use(block);
        self.pairs
            .set(block.pair(), Entry { source: Some(block), crc, version: checkpoint.0 as u32, extents });
    }

    /// The running checkpoint writes these bytes to this offset in `maps`.
    pub fn note_write(&mut self, offset: u64, bytes: &Buf) {
        self.being_written.insert(offset, bytes.clone());
    }

    pub fn being_written(&self, offset: u64) -> Option<&Buf> {
        self.being_written.get(&offset)
    }

    /// The running checkpoint has encoded all pages. Returns the pairs that need space in the file system, so that their
    /// pages can be written when that is full. [`Pool::preallocated`] follows if they get it.
    pub fn checkpoint_encoded(&mut self) -> Range<u32> {
        self.places.checkpoint_encoded()
    }

    pub fn preallocated(&mut self, pairs: Range<u32>) {
        self.places.preallocated(pairs);
    }

    pub fn checkpoint_committed(&mut self) {
        self.being_written.clear();
        self.places.checkpoint_committed();
    }

    // ---- recovery ----

    /// Adds a link from disk, after all of `pairs`. The error says what was found.
    pub fn load_link(&mut self, slot: u32, page: u32, pair: Pair) -> Result<(), String> {
        let entry = self.pairs.get(pair);
        let sharer = self.places.holder(pair);
        let is_same_page = sharer.is_none_or(|sharer| super::slot_and_page(sharer).1 == page);
        let highest = entry.source.map_or(0, |source| source.pair().0).max(pair.0);
        if entry.version == 0 || !is_same_page || u64::from(highest) >= Pair::LIMIT {
            return Err(format!("pair {}, which does not have that page", pair.0));
        }

        self.links.load(map_number(slot, page), pair, sharer);
        match sharer {
            Some(_) => self.shared_extents += u64::from(entry.extents.references),
            None => self.occupy(pair, map_number(slot, page), entry),
        }
        Ok(())
    }
}
