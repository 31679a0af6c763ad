//! What a checkpoint writes to `data`: the blocks of its scope, sorted by their offsets there.
//!
//! Invariant: data of acknowledged writes is overwritten in place only while the journal holds the new data.

use super::moves::{self, Moves};
use super::scope::Scope;
use crate::store::chunks::overlay::Held;
use crate::store::chunks::{Chunk, Chunks};
use crate::store::defrag::Job;
use crate::store::pages::Place;
use crate::store::pages::cache::PageId;
use crate::store::space::Space;
use crate::store::{
    EXTENT_BLOCKS, EXTENT_BYTES, PAGE_BLOCKS, PAGE_EXTENTS, Parts, StoreError, offset_in_data,
};
use shards::sabotage::{Sabotage, on};
use shards::sorted::Entry;
use shards::sorted::SortedMap;
use smallvec::{SmallVec, smallvec};
use std::collections::VecDeque;
use std::ops::Range;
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
    /// The same, into a partial extent that others may read. Its run has only blocks of that extent.
    Filled(u64),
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

/// New extents of `data`, by chunk and the number of the extent within it.
pub type Reserved = SortedMap<(ChunkId, u32), u32>;

/// Takes the extents for the due blocks of pending clones, whose plan comes later. By then an extent may be free because
/// of a record that the checkpoint does not trim.
pub fn reserve(
    chunks: &Chunks,
    space: &mut Space,
    clones: &[ChunkId],
    scope: &Scope,
) -> Result<Reserved, StoreError> {
    let mut reserved = Reserved::new();
    for &id in clones {
        for (block, _) in chunks[id].overlay.due(scope.due_before(id)) {
            if let Entry::Vacant(entry) = reserved.entry((id, block / EXTENT_BLOCKS)) {
                entry.insert(take(space)?);
            }
        }
    }
    Ok(reserved)
}

/// Collects the blocks and moves of a [`Plan`].
pub struct Planner<'a> {
    chunks: &'a mut Chunks,
    space: &'a mut Space,
    /// Copies on write may leave partial extents.
    may_split: bool,
    plan: Plan,
    /// With their offsets in `data`.
    placed: Vec<(u64, Source)>,
}

#[derive(Default)]
pub struct Plan {
    /// Those that were not started yet.
    runs: VecDeque<Run>,
    /// In the order of chunks and blocks.
    blocks: Vec<Block>,
    pub moves: Moves,
    /// New extents that have no space in the file system yet.
    sparse: Vec<u32>,
}

impl<'a> Planner<'a> {
    pub fn new(chunks: &'a mut Chunks, space: &'a mut Space, may_split: bool) -> Planner<'a> {
        let plan = Plan { blocks: Vec::with_capacity(chunks.backlog.blocks), ..Plan::default() };
        Planner { placed: Vec::with_capacity(chunks.backlog.blocks), chunks, space, may_split, plan }
    }

    /// Adds the due blocks of a chunk, and allocates missing extents unless they are `reserved`. Blocks that were added
    /// since the checkpoint began and lack their map page or reserved extent are left for the next one: their records
    /// are behind the cut.
    pub fn add_chunk(
        &mut self,
        id: ChunkId,
        scope: &Scope,
        reserved: Option<&Reserved>,
    ) -> Result<(), StoreError> {
        let Planner { chunks, space, plan, placed, .. } = self;
        let chunk = chunks.held(id);
        let (mut copies, mut last) = (Vec::new(), None);
        // The overlay is borrowed while new extents change the chunk.
        let overlay = std::mem::take(&mut chunk.overlay);
        let added =
            overlay.due(scope.due_before(id)).try_for_each(|(number, newer)| -> Result<(), StoreError> {
                let nth = number / EXTENT_BLOCKS;
                let own = reserved.and_then(|reserved| reserved.get(&(id, nth)).copied());
                if chunk.is_on_disk_only(number / PAGE_BLOCKS) || reserved.is_some() && own.is_none() {
                    return Ok(());
                }
                let current = chunk.place(nth);
                let extent = match (last, current) {
                    (Some((of, extent)), _) if of == nth => extent,
                    (_, Some(from)) if space.is_shared(from.extent) && !on(Sabotage::KeepSharedUnits) => {
                        let to = own.map_or_else(|| take(space), Ok)?;
                        copies.push((nth, from, to));
                        to
                    }
                    (_, Some(place)) => place.extent,
                    (_, None) => plan.allocate(chunk, space, nth, own)?,
                };
                last = Some((nth, extent));
                placed.push((
                    offset_in_data(extent, number),
                    Source::Overlay(newer.held.clone(), plan.blocks.len()),
                ));
                let is_in_place = current.is_some_and(|place| place.extent == extent);
                plan.blocks.push(Block {
                    chunk: id,
                    number,
                    crc: newer.crc,
                    generation: newer.generation,
                    is_in_place,
                });
                Ok(())
            });
        chunk.overlay = overlay;
        for (nth, from, to) in copies {
            plan.moves.copy_on_write((id, nth), chunk, from, to, self.may_split);
        }
        added
    }

    pub fn add_job(&mut self, job: &Job, scope: &Scope) {
        self.plan.moves.add_job(self.chunks, self.space, job, scope.cut);
    }

    pub fn finish(self) -> Plan {
        let Planner { mut plan, mut placed, space, .. } = self;
        placed.extend(plan.moves.copies());
        plan.sparse.extend(plan.moves.new_extents().filter(|extent| space.extents.is_hole(*extent)));
        placed.sort_unstable_by_key(|(offset, _)| *offset);
        for (offset, source) in placed {
            let max =
                if matches!(source, Source::Copied(_)) { MAX_COPYING_RUN_BLOCKS } else { MAX_RUN_BLOCKS };
            let is_filled = |source: &Source| matches!(source, Source::Filled(_));
            let may_join =
                |first: &Source| offset % EXTENT_BYTES != 0 || !is_filled(first) && !is_filled(&source);
            match plan.runs.back_mut() {
                Some((start, run))
                    if *start + (run.len() * BLOCK_BYTES) as u64 == offset
                        && run.len() < max
                        && may_join(&run[0]) =>
                {
                    run.push(source);
                }
                _ => plan.runs.push_back((offset, smallvec![source])),
            }
        }
        plan
    }
}

impl Plan {
    /// Gives the `nth` extent of a chunk its first place.
    fn allocate(
        &mut self,
        chunk: &mut Chunk,
        space: &mut Space,
        nth: u32,
        own: Option<u32>,
    ) -> Result<u32, StoreError> {
        let extent =
            own.or_else(|| space.extents.take_at(chunk.goal(nth, 1), 1)).map_or_else(|| take(space), Ok)?;
        // The first extent of a chunk is often all of a small file.
        self.sparse.extend((nth > 0 && space.extents.is_hole(extent)).then_some(extent));
        space.extents.refer(extent);
        chunk.page(nth).set_place(nth % PAGE_EXTENTS, Some(Place::whole(extent)));
        Ok(extent)
    }

    /// The runs of new extents to preallocate. A file system would put their blocks wherever it has space at the time of
    /// each write.
    pub fn sparse_runs(&self) -> VecDeque<Range<u32>> {
        crate::ranges::merged(self.sparse.iter().map(|extent| *extent..extent + 1).collect()).into()
    }

    /// The extents that the runs write to or copy from. No run has been started.
    pub fn extents(&self) -> Vec<u32> {
        let mut extents: Vec<u32> = self.moves.extents().collect();
        for (offset, blocks) in &self.runs {
            let end = offset + (blocks.len() * BLOCK_BYTES) as u64;
            extents.extend((offset / EXTENT_BYTES) as u32..end.div_ceil(EXTENT_BYTES) as u32);
        }
        extents
    }

    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty() && self.moves.is_empty()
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
            Source::Copied(_) | Source::Filled(_) => false,
        };
        while self.runs.len() > 1 && self.runs[0].1.iter().all(is_needless) {
            self.runs.pop_front();
        }
        self.runs.pop_front()
    }

    /// The chunk that is written to the extent at this offset, and a block there. `None` if it was deleted meanwhile.
    pub fn owner_of(&self, chunks: &Chunks, offset: u64) -> Option<(ChunkId, u32)> {
        let extent = (offset / EXTENT_BYTES) as u32;
        if let Some((id, nth)) = self.moves.owner_of(extent) {
            return chunks.get(id).map(|_| (id, nth * EXTENT_BLOCKS));
        }
        let goes_there = |block: &&Block| {
            chunks.get(block.chunk).and_then(|of| of.extent(block.number / EXTENT_BLOCKS)) == Some(extent)
        };
        self.blocks.iter().find(goes_there).map(|block| (block.chunk, block.number))
    }

    /// All runs are written: moves the blocks from the overlay to the map pages. Returns the pages whose optional moves
    /// have failed.
    pub fn take_effect(self, parts: &mut Parts) -> Result<Vec<PageId>, StoreError> {
        assert!(self.runs.is_empty(), "blocks leave the overlay before they are written");
        let failed = self.moves.take_effect(parts)?;
        let mut partial: SortedMap<(ChunkId, u32), u16> = SortedMap::new();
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
                    let nth = block.number / EXTENT_BLOCKS;
                    let Place { extent, base } =
                        page.place(nth % PAGE_EXTENTS).expect("a written block has an extent");
                    if base.is_some() {
                        *partial.entry((id, nth)).or_default() |= 1 << (block.number % EXTENT_BLOCKS);
                    }
                    backlog.remove(chunk.overlay.remove(block.number).expect("just seen"));
                    page.set_crc(block.number % PAGE_BLOCKS, block.crc);
                    chunk.dirty |= 1 << number;
                    if let Some(cache) = &mut parts.disk.cache {
                        cache.forget_block(extent, block.number % EXTENT_BLOCKS);
                    }
                }
            }
        }
        partial.into_iter().try_for_each(|(extent, written)| moves::leave_base(parts, extent, written))?;
        Ok(failed)
    }
}

/// Admission has promised the extent, unless a lost map page has made more of them necessary.
fn take(space: &mut Space) -> Result<u32, StoreError> {
    space.extents.take().ok_or(StoreError::NoSpace)
}
