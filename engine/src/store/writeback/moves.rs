//! The extents of chunks to which a checkpoint gives another place.
//!
//! | move | when | what is copied |
//! |---|---|---|
//! | copy on write | a small write meets a shared extent, which is never overwritten | nothing, if the extent can become partial |
//! | merge | the base of a partial extent is an orphan | its own blocks into the base, if both are unshared; else those of the base into it |
//! | relocation | the unshared extents of a map page are scattered | all their blocks, into one run |
//!
//! Invariants:
//! - a copy goes only to blocks that the committed checkpoint does not read, or that have its verified contents already;
//! - merges and relocations are optional: they take effect only if all their blocks were intact;
//! - no journal record that outlives the checkpoint names an extent that is relocated.

use super::plan::Source;
use super::slice::Slice;
use crate::store::chunks::{Chunk, Chunks, blocks_of};
use crate::store::defrag::{self, Job, Room};
use crate::store::pages::cache::PageId;
use crate::store::pages::{Base, MapPage, Place};
use crate::store::space::Space;
use crate::store::{EXTENT_BLOCKS, PAGE_EXTENTS, Parts, StoreError, bits, sharing};
use shards::journal::Position;
use shards::mutant::{Mutant, on};
use std::collections::{BTreeMap, BTreeSet};
use wire::{BLOCK_BYTES, BlockCrc, ChunkId};

/// A base must save the copy of so many blocks.
const MIN_BASE_BLOCKS: u32 = 3;
/// A partial extent that is shared again copies the blocks of one of its two extents. With more, it copies all: that
/// is cheapest for an extent that is written once between snapshots.
const MAX_COPIED_BLOCKS: u32 = 4;

/// A chunk, and the number of an extent within it.
type ExtentId = (ChunkId, u32);

struct Move {
    from: Place,
    to: Place,
    /// A bit for each block that is copied.
    copied: u16,
    is_cancelled: bool,
}

#[derive(Default)]
pub struct Moves {
    moves: BTreeMap<ExtentId, Move>,
    /// By their new offsets in `data`: the blocks of optional moves.
    expected: BTreeMap<u64, (ExtentId, BlockCrc)>,
    /// Partial extents that get the blocks of their bases.
    filled: BTreeSet<u32>,
    /// Pages whose optional moves would fail again.
    failed: Vec<PageId>,
}

impl Moves {
    pub fn is_empty(&self) -> bool {
        self.moves.is_empty()
    }

    /// The waiting blocks of a shared extent go to the new extent `to`. Most others stay where they are.
    pub fn copy_on_write(&mut self, (id, nth): ExtentId, chunk: &Chunk, from: Place, to: u32) {
        let stored = chunk.stored_blocks(nth);
        let held_by = |extent| Base { extent, blocks: select(stored, |block| from.holder(block) == extent) };
        let base = from.extents().map(held_by).max_by_key(|base| base.blocks.count_ones()).filter(|base| {
            base.blocks.count_ones() >= MIN_BASE_BLOCKS
                && (stored & !base.blocks).count_ones() <= MAX_COPIED_BLOCKS
        });
        self.add((id, nth), from, Place { extent: to, base }, stored);
    }

    fn add(&mut self, id: ExtentId, from: Place, to: Place, stored: u16) -> u16 {
        let copied = select(stored, |block| from.holder(block) != to.holder(block));
        let earlier = self.moves.insert(id, Move { from, to, copied, is_cancelled: false });
        assert!(earlier.is_none(), "extent {id:?} moves twice");
        copied
    }

    /// Adds the optional moves of the job's pages, as far as its requests go. The checkpoint trims up to `cut`.
    pub fn add_job(&mut self, chunks: &mut Chunks, space: &mut Space, job: &Job, cut: Position) {
        let mut requests = 0;
        for &(id, number) in &job.pages {
            let is_usable = !chunks.pending.contains(id) && !chunks.pending.is_original(id);
            let page = chunks.get(id).and_then(|chunk| chunk.pages.get(number));
            let Some(page) = page.filter(|_| is_usable && requests < job.requests) else { continue };
            if defrag::has_merge(page, space) {
                sharing::own(chunks, space, id.into(), 1 << number);
            }
            let chunk = &chunks[id];
            let page = chunk.pages.get(number).expect("just seen");
            if job.relocates && chunk.written_before <= cut && !page.is_shared {
                requests += self.relocate(chunks, space, (id, number), page);
            }
            for (nth, from) in page.places().map(|(nth, place)| (number * PAGE_EXTENTS + nth, place)) {
                let is_free = !chunk.overlay.has_any(blocks_of(nth)) && !self.moves.contains_key(&(id, nth));
                if is_free && space.has_orphan_base(from) {
                    requests += self.merge((id, nth), chunk, space, from);
                }
            }
        }
    }

    /// Returns about how many disk requests that takes, like [`Moves::merge`].
    fn relocate(&mut self, chunks: &Chunks, space: &mut Space, (id, number): PageId, page: &MapPage) -> u64 {
        let (chunk, first) = (&chunks[id], number * PAGE_EXTENTS);
        let is_still = |(nth, place): &(u32, Place)| {
            !chunk.overlay.has_any(blocks_of(first + nth)) && !place.extents().any(|at| space.is_shared(at))
        };
        let still: Vec<_> = page.places().filter(is_still).collect();
        if !defrag::is_scattered(page, &still) {
            return 0;
        }
        let Some(run) = take_whole_run(chunks, space, still.len() as u32) else {
            self.failed.push((id, number));
            return 0;
        };
        let add = |((nth, from), to)| self.add_optional((id, first + nth), chunk, from, Place::whole(to), 0);
        still.into_iter().zip(run..).map(add).sum()
    }

    fn merge(&mut self, id: ExtentId, chunk: &Chunk, space: &Space, from: Place) -> u64 {
        let base = from.base.expect("it is partial");
        if !from.extents().any(|extent| space.is_shared(extent)) {
            return self.add_optional(id, chunk, from, Place::whole(base.extent), 0);
        }
        // Of the chunks that share a partial extent, one copies the blocks. The others follow in a later checkpoint.
        let there = space.bases.copied(from);
        let is_complete = chunk.stored_blocks(id.1) & base.blocks & !there == 0;
        match is_complete || self.filled.insert(from.extent) {
            true => self.add_optional(id, chunk, from, Place::whole(from.extent), there),
            false => 0,
        }
    }

    /// The blocks in `there` are at their new place already.
    fn add_optional(&mut self, id: ExtentId, chunk: &Chunk, from: Place, to: Place, there: u16) -> u64 {
        let copied = self.add(id, from, to, chunk.stored_blocks(id.1) & !there);
        for block in blocks_in(id.1, copied) {
            self.expected.insert(to.offset(block), (id, chunk.crc(block)));
        }
        2 * u64::from((copied & !(copied << 1)).count_ones())
    }

    /// The blocks to copy, with their new offsets in `data`.
    pub fn copies(&self) -> impl Iterator<Item = (u64, Source)> + '_ {
        self.moves.iter().flat_map(|(&(_, nth), Move { from, to, copied, .. })| {
            let source = if to.extent == from.extent { Source::Filled } else { Source::Copied };
            blocks_in(nth, *copied).map(move |block| (to.offset(block), source(from.offset(block))))
        })
    }

    /// Whether the block at this offset belongs to a partial extent that is being filled, and must not be written.
    pub fn is_spoiled_fill(&self, offset: u64) -> bool {
        let is_spoiled =
            |Move { from, to, is_cancelled, .. }: &Move| *is_cancelled && from.extent == to.extent;
        self.expected.get(&offset).is_some_and(|(id, _)| is_spoiled(&self.moves[id]))
    }

    /// The extents of `data` that the moves use.
    pub fn extents(&self) -> impl Iterator<Item = u32> + '_ {
        self.moves.values().flat_map(|Move { from, to, .. }| from.extents().chain(to.extents()))
    }

    /// The extents of `data` that were taken for them.
    pub fn new_extents(&self) -> impl Iterator<Item = u32> + '_ {
        self.moves.values().flat_map(|Move { from, to, .. }| to.extents_beyond(*from))
    }

    /// The extent of a chunk that moves to this one of `data`.
    pub fn owner_of(&self, extent: u32) -> Option<ExtentId> {
        self.moves.iter().find(|(_, moving)| moving.to.extent == extent).map(|(id, _)| *id)
    }

    /// These blocks were read for a copy to this offset; `None`: one block is unreadable.
    pub fn verify(&mut self, offset: u64, blocks: Option<&[u8]>) {
        for (&at, &(id, crc)) in self.expected.range(offset..offset + blocks.map_or(1, <[u8]>::len) as u64) {
            let is_intact = |bytes: &[u8]| {
                crc == BlockCrc::GONE || crc.matches(&bytes[(at - offset) as usize..][..BLOCK_BYTES])
            };
            if !blocks.is_some_and(is_intact) {
                self.moves.get_mut(&id).expect("its blocks are expected").is_cancelled = true;
                self.failed.push((id.0, id.1 / PAGE_EXTENTS));
            }
        }
    }

    /// All blocks are written: changes the map pages, until the slice ends or no move is left.
    pub fn take_effect(&mut self, parts: &mut Parts, slice: &mut Slice) -> Result<(), StoreError> {
        while !slice.has_ended()
            && let Some(((id, nth), Move { from, to, copied, is_cancelled })) = self.moves.pop_first()
        {
            slice.spend(1);
            // The extent may have been replaced or dropped meanwhile.
            if is_cancelled || parts.chunks.get(id).and_then(|chunk| chunk.place(nth)) != Some(from) {
                to.extents_beyond(from).for_each(|extent| parts.space.extents.release(extent));
                continue;
            }
            parts.chunks.change(id).0.page(nth).set_place(nth % PAGE_EXTENTS, Some(to));
            if to.extent == from.extent {
                parts.space.bases.set_copied(from, parts.space.bases.copied(from) | copied);
            }
            parts.space.moved(parts.disk, from, to)?;
            if let Some(cache) = &mut parts.disk.cache {
                bits(copied.into()).for_each(|block| cache.forget_block(to.extent, block));
            }
        }
        Ok(())
    }

    /// The pages whose optional moves have failed.
    pub fn into_failed(self) -> Vec<PageId> {
        self.failed
    }
}

/// These blocks of a chunk's `nth` extent were written to its own place. A partial extent stops reading them from its base,
/// and leaves a base that it does not need any more.
pub fn leave_base(parts: &mut Parts, (id, nth): ExtentId, written: u16) -> Result<(), StoreError> {
    let Some(from @ Place { extent, base: Some(base) }) = parts.chunks[id].place(nth) else { return Ok(()) };
    let page = parts.chunks.held(id).page(nth);
    let written = if on(Mutant::KeepBaseBlocks) { 0 } else { written };
    let blocks = base.blocks & !written & page.filled_blocks(nth % PAGE_EXTENTS);
    let to = Place { extent, base: (blocks != 0).then_some(Base { blocks, ..base }) };
    page.set_place(nth % PAGE_EXTENTS, Some(to));
    parts.space.moved(parts.disk, from, to)
}

/// Takes so many contiguous extents, or none.
fn take_whole_run(chunks: &Chunks, space: &mut Space, wanted: u32) -> Option<u32> {
    // Writes were admitted while the job's pages were loaded, and their extents are promised.
    if u64::from(space.extents.free_whole()) < chunks.backlog.extents as u64 + Room::EXTENTS {
        return None;
    }
    let (first, count) = space.extents.take_run(wanted)?;
    if count < wanted {
        (first..first + count).for_each(|extent| space.extents.release(extent));
    }
    (count == wanted).then_some(first)
}

/// Those bits of a mask of blocks that meet the condition.
fn select(blocks: u16, condition: impl Fn(u32) -> bool) -> u16 {
    bits(blocks.into()).filter(|block| condition(*block)).fold(0, |mask, block| mask | 1 << block)
}

/// The numbers within the chunk of these blocks of its `nth` extent.
fn blocks_in(nth: u32, blocks: u16) -> impl Iterator<Item = u32> {
    bits(blocks.into()).map(move |block| nth * EXTENT_BLOCKS + block)
}
