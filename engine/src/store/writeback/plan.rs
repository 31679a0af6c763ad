//! What a checkpoint writes to `data`: the blocks of its scope, sorted by their offsets there.
//!
//! Shared extents are never overwritten. The checkpoint copies the other blocks of such an extent to a new one,
//! together with the waiting ones, and the map page then names the copy.
//!
//! Invariant: data of acknowledged writes is overwritten in place only while the journal holds the new data.

use crate::store::chunks::overlay::Held;
use crate::store::chunks::{Chunks, blocks_of};
use crate::store::space::Space;
use crate::store::{
    EXTENT_BLOCKS, EXTENT_BYTES, PAGE_BLOCKS, PAGE_EXTENTS, Parts, StoreError, offset_in_data,
};
use shards::journal::Position;
use shards::sabotage::{Sabotage, on};
use shards::sorted::Entry;
use shards::sorted::SortedMap;
use smallvec::{SmallVec, smallvec};
use std::collections::VecDeque;
use wire::{BLOCK_BYTES, BlockCrc, ChunkId};

const MAX_RUN_BLOCKS: usize = 256;
/// Copies of extents are neighbours, so their runs would all be of full length. Each flush of the journal would then wait
/// for megabytes.
const MAX_COPYING_RUN_BLOCKS: usize = 2 * EXTENT_BLOCKS as usize;

/// Where the data of a block comes from.
pub enum Source {
    /// With its index among the plan's blocks.
    Overlay(Held, usize),
    /// From this offset in `data`.
    Copied(u64),
}

/// A write to `data`: its offset and contiguous blocks.
pub type Run = (u64, SmallVec<[Source; 1]>);

/// A version of a block of the overlay.
struct Block {
    chunk: ChunkId,
    number: u32,
    crc: BlockCrc,
    generation: u64,
    /// False in a copy-on-write, and for the first block of a new extent, whose write makes `data` reach that extent.
    is_in_place: bool,
}

impl Block {
    /// Whether the overlay has a later version, whose record is durable and behind the cut.
    fn is_superseded(&self, chunks: &Chunks) -> bool {
        let waiting = chunks.get(self.chunk).and_then(|chunk| chunk.overlay.get(self.number));
        waiting.is_some_and(|waiting| waiting.generation != self.generation)
    }
}

struct CopyOnWrite {
    from: u32,
    to: u32,
}

/// New extents of `data`, by chunk and the number of the extent within it.
pub type Reserved = SortedMap<(ChunkId, u32), u32>;

/// Takes the extents for the due blocks of pending clones, whose plan comes later. By then an extent may be free because
/// of a record that the checkpoint does not trim.
pub fn reserve(
    chunks: &Chunks,
    space: &mut Space,
    clones: &[ChunkId],
    due_before: Position,
) -> Result<Reserved, StoreError> {
    let mut reserved = Reserved::new();
    for &id in clones {
        for (block, _) in chunks[id].overlay.due(due_before) {
            if let Entry::Vacant(entry) = reserved.entry((id, block / EXTENT_BLOCKS)) {
                entry.insert(take(space)?);
            }
        }
    }
    Ok(reserved)
}

#[derive(Default)]
pub struct Plan {
    /// Those that were not started yet.
    runs: VecDeque<Run>,
    /// In the order of chunks and blocks.
    blocks: Vec<Block>,
    /// By chunk, and the number of the extent within it.
    copies: SortedMap<(ChunkId, u32), CopyOnWrite>,
}

impl Plan {
    /// Plans for the due blocks of the chunks `ids`, and allocates missing extents unless they are `reserved`. Blocks that were added since the
    /// checkpoint began and lack their map page or reserved extent are left for the next one: their records are behind the
    /// cut.
    pub fn new(
        chunks: &mut Chunks,
        space: &mut Space,
        ids: &[ChunkId],
        due_before: Position,
        reserved: Option<&Reserved>,
    ) -> Result<Plan, StoreError> {
        let mut plan = Plan { blocks: Vec::with_capacity(chunks.backlog.blocks), ..Plan::default() };
        let mut placed = Vec::with_capacity(chunks.backlog.blocks);
        for &id in ids {
            let chunk = chunks.held(id);
            // Taken out meanwhile, as new extents change the chunk.
            let overlay = std::mem::take(&mut chunk.overlay);
            let added = overlay.due(due_before).try_for_each(|(number, newer)| -> Result<(), StoreError> {
                let nth = number / EXTENT_BLOCKS;
                let own = reserved.and_then(|reserved| reserved.get(&(id, nth)).copied());
                if chunk.is_on_disk_only(number / PAGE_BLOCKS) || reserved.is_some() && own.is_none() {
                    return Ok(());
                }
                let take = |space: &mut Space| own.map_or_else(|| take(space), Ok);
                let current = chunk.extent(nth);
                let extent = match current {
                    Some(from) if space.is_shared(from) && !on(Sabotage::KeepSharedUnits) => {
                        match plan.copies.entry((id, nth)) {
                            Entry::Occupied(copy) => copy.get().to,
                            Entry::Vacant(copy) => copy.insert(CopyOnWrite { from, to: take(space)? }).to,
                        }
                    }
                    Some(extent) => extent,
                    None => {
                        let extent = take(space)?;
                        space.extents.refer(extent);
                        chunk.page(nth).set_extent(nth % PAGE_EXTENTS, Some(extent));
                        extent
                    }
                };
                let source = Source::Overlay(newer.held.clone(), plan.blocks.len());
                placed.push((offset_in_data(extent, number), source));
                plan.blocks.push(Block {
                    chunk: id,
                    number,
                    crc: newer.crc,
                    generation: newer.generation,
                    is_in_place: current == Some(extent),
                });
                Ok(())
            });
            chunk.overlay = overlay;
            added?;
        }
        for (&(id, nth), &CopyOnWrite { from, to }) in &plan.copies {
            let chunk = &chunks[id];
            let rest =
                blocks_of(nth).filter(|b| chunk.overlay.get(*b).is_none() && chunk.crc(*b) != BlockCrc::HOLE);
            placed.extend(rest.map(|b| (offset_in_data(to, b), Source::Copied(offset_in_data(from, b)))));
        }
        placed.sort_unstable_by_key(|(offset, _)| *offset);
        for (offset, source) in placed {
            let max =
                if matches!(source, Source::Copied(_)) { MAX_COPYING_RUN_BLOCKS } else { MAX_RUN_BLOCKS };
            match plan.runs.back_mut() {
                Some((start, run))
                    if *start + (run.len() * BLOCK_BYTES) as u64 == offset && run.len() < max =>
                {
                    run.push(source);
                }
                _ => plan.runs.push_back((offset, smallvec![source])),
            }
        }
        Ok(plan)
    }

    /// The extents that the runs write to or copy from. No run has been started.
    pub fn extents(&self) -> Vec<u32> {
        let mut extents: Vec<u32> = self.copies.values().map(|copy| copy.from).collect();
        for (offset, blocks) in &self.runs {
            let end = offset + (blocks.len() * BLOCK_BYTES) as u64;
            extents.extend((offset / EXTENT_BYTES) as u32..end.div_ceil(EXTENT_BYTES) as u32);
        }
        extents
    }

    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    pub fn has_runs(&self) -> bool {
        !self.runs.is_empty()
    }

    pub fn unstarted_blocks(&self) -> usize {
        self.runs.iter().map(|(_, blocks)| blocks.len()).sum()
    }

    /// Skips runs whose blocks were all overwritten since the plan, as no map page will get their checksums. The last
    /// run is never skipped: its completion ends the step.
    pub fn next_run(&mut self, chunks: &Chunks) -> Option<Run> {
        let is_needless = |source: &Source| match *source {
            Source::Overlay(_, at) => self.blocks[at].is_in_place && self.blocks[at].is_superseded(chunks),
            Source::Copied(_) => false,
        };
        while self.runs.len() > 1 && self.runs[0].1.iter().all(is_needless) {
            self.runs.pop_front();
        }
        self.runs.pop_front()
    }

    /// The chunk that is written to the extent at this offset, and a block there. `None` if it was deleted meanwhile.
    pub fn owner_of(&self, chunks: &Chunks, offset: u64) -> Option<(ChunkId, u32)> {
        let goes_there = |block: &&Block| {
            let nth = block.number / EXTENT_BLOCKS;
            let copy = self.copies.get(&(block.chunk, nth)).map(|copy| copy.to);
            copy.or_else(|| chunks.get(block.chunk)?.extent(nth)) == Some((offset / EXTENT_BYTES) as u32)
        };
        self.blocks.iter().find(goes_there).map(|block| (block.chunk, block.number))
    }

    /// All runs are written: moves the blocks from the overlay to the map pages.
    pub fn take_effect(self, parts: &mut Parts) -> Result<(), StoreError> {
        assert!(self.runs.is_empty(), "blocks leave the overlay before they are written");
        for ((id, nth), CopyOnWrite { from, to }) in self.copies {
            // The extent may have been replaced or dropped meanwhile.
            match parts.chunks.get_mut(id).filter(|chunk| chunk.extent(nth) == Some(from)) {
                Some(chunk) => {
                    chunk.page(nth).set_extent(nth % PAGE_EXTENTS, Some(to));
                    parts.space.copied(parts.disk, from, to)?;
                }
                None => parts.space.extents.release(to),
            }
        }
        let page_of = |block: &Block| (block.chunk, block.number / PAGE_BLOCKS);
        for blocks in self.blocks.chunk_by(|a, b| page_of(a) == page_of(b)) {
            let (id, number) = page_of(&blocks[0]);
            if parts.chunks.get(id).is_none() {
                continue; // It was deleted meanwhile.
            }
            let (chunk, backlog) = parts.chunks.with_backlog(id);
            // It is missing only if all these blocks were dropped.
            let mut page = chunk.pages.get_mut(number);
            for block in blocks {
                // If the block was replaced or dropped meanwhile, the newer version has its own record or checkpoint.
                if chunk
                    .overlay
                    .get(block.number)
                    .is_some_and(|waiting| waiting.generation == block.generation)
                {
                    let page = page.as_mut().expect("a written block has a map page");
                    let extent = page.extent(block.number / EXTENT_BLOCKS % PAGE_EXTENTS);
                    let extent = extent.expect("a written block has an extent");
                    backlog.remove(chunk.overlay.remove(block.number).expect("just seen"));
                    page.set_crc(block.number % PAGE_BLOCKS, block.crc);
                    chunk.dirty |= 1 << number;
                    if let Some(cache) = &mut parts.disk.cache {
                        cache.forget_block(extent, block.number % EXTENT_BLOCKS);
                    }
                }
            }
        }
        Ok(())
    }
}

/// Admission has promised the extent, unless a lost map page has made more of them necessary.
fn take(space: &mut Space) -> Result<u32, StoreError> {
    space.extents.take().ok_or(StoreError::NoSpace)
}
