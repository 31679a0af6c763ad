//! What a checkpoint writes to `data`: the blocks of its scope, sorted by their offsets there. The blocks of direct
//! writes are there already, and it *adopts* them: the remap table gets their physical blocks.
//!
//! Invariant: data of acknowledged writes is overwritten in place only while the journal holds the new data.

use super::moves::{self, Moves};
use super::scope::Scope;
use super::slice::Slice;
use crate::handle::ChunkHandle;
use crate::store::chunks::overlay::Held;
use crate::store::chunks::{Chunk, Chunks, blocks_of};
use crate::store::defrag::Job;
use crate::store::pages::Place;
use crate::store::remap::Remap;
use crate::store::space::Space;
use crate::store::{
    EXTENT_BLOCKS, EXTENT_BYTES, MAX_BLOCKS, PAGE_BLOCKS, PAGE_EXTENTS, Parts, StoreError, bits,
    offset_in_data, sharing,
};
use shards::PushInPlace;
use shards::mutant::{Mutant, on};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use wire::{BLOCK_BYTES, ChunkId};

const MAX_RUN_BLOCKS: usize = 256;
/// Copies of extents are neighbours, so their runs would all be of full length. Each flush of the journal would then wait
/// for megabytes.
const MAX_COPYING_RUN_BLOCKS: usize = 2 * EXTENT_BLOCKS as usize;

/// Where the data of a block comes from.
pub enum Source {
    Overlay(Held),
    /// From this offset in `data`.
    Copied(u64),
    /// The same, into a partial extent that others may read. Its run has only blocks of that extent.
    Filled(u64),
}

/// A block that goes to an offset in `data`. It is small, because the plan sorts these.
#[derive(Clone, Copy)]
struct Target {
    offset: u64,
    /// In `Plan::sources`, and for a block of the overlay also in `Plan::blocks`.
    index: usize,
}

/// Neighbours among the targets, which one request writes.
pub type Run = Range<usize>;

/// A version of a block of the overlay.
struct Block {
    chunk: ChunkHandle,
    number: u32,
    generation: u64,
    /// False in a copy-on-write, and for the first block of a new extent, whose write makes `data` reach that extent.
    is_in_place: bool,
}

impl Block {
    /// Whether the overlay has a later version, whose record is durable and behind the cut.
    fn is_superseded(&self, chunks: &Chunks) -> bool {
        if !chunks.backlog.removed.may_contain(self.generation) {
            return false;
        }
        let waiting = chunks.get(self.chunk).and_then(|chunk| chunk.overlay.get(self.number));
        waiting.is_some_and(|waiting| waiting.generation != self.generation)
    }
}

/// New extents of `data`, by chunk and the number of the extent within it.
pub type Reserved = BTreeMap<(ChunkId, u32), u32>;

/// Takes the extents for the due blocks of pending clones, whose plan comes later. By then an extent may be free because
/// of a record that the checkpoint does not trim.
pub fn reserve(
    Parts { chunks, space, disk, .. }: &mut Parts,
    clones: &[ChunkId],
    scope: &Scope,
) -> Result<Reserved, StoreError> {
    let mut reserved = Reserved::new();
    for &id in clones {
        for (block, _) in chunks[id].overlay.due(scope.due_before(id)) {
            if let Entry::Vacant(entry) = reserved.entry((id, block / EXTENT_BLOCKS)) {
                entry.insert(take(space, &mut disk.remap)?);
            }
        }
    }
    Ok(reserved)
}

/// Frees the reserved extents of a clone that has just got its map pages, if their blocks were all discarded meanwhile, or
/// came too late for the checkpoint to load their page.
pub fn release_unneeded(chunks: &Chunks, space: &mut Space, id: ChunkId, reserved: &Reserved) {
    let chunk = &chunks[id];
    for (&(_, nth), &extent) in reserved.range((id, 0)..=(id, u32::MAX)) {
        if !chunk.overlay.has_any(blocks_of(nth)) || chunk.is_on_disk_only(nth / PAGE_EXTENTS) {
            space.extents.release(extent);
        }
    }
}

/// Collects the blocks and moves of a [`Plan`].
pub struct Planner {
    plan: Plan,
}

#[derive(Default)]
pub struct Plan {
    /// Sorted by their offsets. The first `started` of them were started or skipped.
    targets: Vec<Target>,
    started: usize,
    /// Those of `blocks`, then those of `moves`. `None` once started or skipped, and for a direct block.
    sources: Vec<Option<Source>>,
    /// Those of a chunk are together, and in order. The first `applied` of them have taken effect.
    blocks: Vec<Block>,
    applied: usize,
    pub moves: Moves,
    /// New extents that have no space in the file system yet.
    sparse: Vec<u32>,
}

impl Planner {
    pub fn new(chunks: &mut Chunks) -> Planner {
        chunks.backlog.removed = Default::default();
        let waiting = chunks.backlog.blocks;
        let plan = Plan {
            targets: Vec::with_capacity(waiting),
            sources: Vec::with_capacity(waiting),
            blocks: Vec::with_capacity(waiting),
            ..Plan::default()
        };
        Planner { plan }
    }

    /// Adds the due blocks of a chunk, and allocates missing extents unless they are `reserved`. Blocks that were added
    /// since the checkpoint began and lack their map page or reserved extent are left for the next one: their records
    /// are behind the cut.
    pub fn add_chunk(
        &mut self,
        Parts { chunks, space, disk, .. }: &mut Parts,
        handle: ChunkHandle,
        scope: &Scope,
        reserved: Option<&Reserved>,
    ) -> Result<(), StoreError> {
        let plan = &mut self.plan;
        let id = handle.id;
        let chunk = &chunks[handle];
        let shared = bits(chunk.awaited).filter(|number| chunk.shares_page_of(number * PAGE_EXTENTS));
        let shared = shared.fold(0, |mask, number| mask | 1 << number);
        if shared != 0 {
            let due = chunk.with_due_blocks(shared, scope.due_before(id));
            sharing::own(chunks, space, handle, due);
        }
        let chunk = chunks.held(handle);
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
                    (_, Some(from)) if space.is_shared(from.extent) && !on(Mutant::KeepSharedUnits) => {
                        let to = own.map_or_else(|| take(space, &mut disk.remap), Ok)?;
                        copies.push((nth, from, to));
                        to
                    }
                    (_, Some(place)) => place.extent,
                    (_, None) => {
                        // The first extent of a chunk is often all of a small file. But a home that a block leaves must
                        // have its space in the file system.
                        let preallocates =
                            nth > 0 || overlay.range(blocks_of(nth)).any(|(_, block)| block.held.is_direct());
                        plan.allocate(chunk, space, &mut disk.remap, (nth, own), preallocates)?
                    }
                };
                last = Some((nth, extent));
                match &newer.held {
                    Held::Direct { .. } => plan.sources.push_in_place(None),
                    held => plan.add_target(offset_in_data(extent, number), Source::Overlay(held.clone())),
                }
                let is_in_place = current.is_some_and(|place| place.extent == extent);
                plan.blocks.push(Block { chunk: handle, number, generation: newer.generation, is_in_place });
                Ok(())
            });
        chunk.overlay = overlay;
        for (nth, from, to) in copies {
            plan.moves.copy_on_write((id, nth), chunk, from, to);
        }
        added
    }

    /// After all chunks.
    pub fn add_job(&mut self, parts: &mut Parts, job: &Job, scope: &Scope) {
        self.plan.moves.add_job(parts.chunks, parts.space, job, scope.cut);
    }

    pub fn finish(self, space: &Space) -> Plan {
        let mut plan = self.plan;
        let moves = std::mem::take(&mut plan.moves);
        moves.copies().for_each(|(offset, source)| plan.add_target(offset, source));
        plan.sparse.extend(moves.new_extents().filter(|extent| space.extents.is_hole(*extent)));
        plan.targets.sort_unstable_by_key(|target| target.offset);
        Plan { moves, ..plan }
    }
}

impl Plan {
    #[inline]
    fn add_target(&mut self, offset: u64, source: Source) {
        self.targets.push(Target { offset, index: self.sources.len() });
        self.sources.push_in_place(Some(source));
    }

    /// Gives the `nth` extent of a chunk its first place.
    fn allocate(
        &mut self,
        chunk: &mut Chunk,
        space: &mut Space,
        remap: &mut Remap,
        (nth, own): (u32, Option<u32>),
        preallocates: bool,
    ) -> Result<u32, StoreError> {
        let goal = chunk.goal(nth, 1).filter(|_| !space.must_not_grow);
        let extent = own.or_else(|| space.extents.take_at(goal, 1)).map_or_else(|| take(space, remap), Ok)?;
        self.sparse.extend((preallocates && space.extents.is_hole(extent)).then_some(extent));
        space.extents.refer(extent);
        chunk.page(nth).set_place(nth % PAGE_EXTENTS, Some(Place::whole(extent)));
        Ok(extent)
    }

    /// The runs of new extents to preallocate. A file system would put their blocks wherever it has space at the time of
    /// each write.
    pub fn sparse_runs(&self) -> VecDeque<Range<u32>> {
        crate::ranges::merged(self.sparse.iter().map(|extent| *extent..extent + 1).collect()).into()
    }

    /// The extents that the runs write to or copy from.
    pub fn extents(&self) -> Vec<u32> {
        self.targets
            .iter()
            .map(|target| (target.offset / EXTENT_BYTES) as u32)
            .chain(self.moves.extents())
            .collect()
    }

    pub fn is_empty(&self) -> bool {
        self.blocks.is_empty() && self.moves.is_empty()
    }

    pub fn has_runs(&self) -> bool {
        self.unstarted_blocks() > 0
    }

    pub fn unstarted_blocks(&self) -> usize {
        self.targets.len() - self.started
    }

    /// Skips runs whose blocks were all overwritten since the plan, as no map page will get their checksums. The last
    /// run is never skipped: its completion ends the step.
    pub fn next_run(&mut self, chunks: &Chunks) -> Option<Run> {
        loop {
            let run = self.cut_run()?;
            let is_needless = |target: &Target| {
                self.blocks
                    .get(target.index)
                    .is_some_and(|block| block.is_in_place && block.is_superseded(chunks))
            };
            if !self.has_runs() || !self.targets[run.clone()].iter().all(is_needless) {
                return Some(run);
            }
            self.take_sources(run).1.for_each(drop);
        }
    }

    fn cut_run(&mut self) -> Option<Run> {
        let (first, later) = self.targets[self.started..].split_first()?;
        let is_filled = |target: &Target| matches!(self.sources[target.index], Some(Source::Filled(_)));
        let longest_with = |target: &Target| match self.sources[target.index] {
            Some(Source::Copied(_)) => MAX_COPYING_RUN_BLOCKS,
            _ => MAX_RUN_BLOCKS,
        };
        let joins = |&(len, next): &(usize, &Target)| {
            first.offset + (len * BLOCK_BYTES) as u64 == next.offset
                && len < longest_with(next)
                && (next.offset % EXTENT_BYTES != 0 || !is_filled(first) && !is_filled(next))
        };
        let run = self.started..self.started + 1 + (1..).zip(later).take_while(joins).count();
        self.started = run.end;
        Some(run)
    }

    /// The offset of a run in `data`, and its blocks.
    pub fn take_sources(&mut self, run: Run) -> (u64, impl Iterator<Item = Source>) {
        let targets = &self.targets[run];
        (
            targets[0].offset,
            targets.iter().map(|target| self.sources[target.index].take().expect("a block is written once")),
        )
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
        self.blocks.iter().find(goes_there).map(|block| (block.chunk.id, block.number))
    }

    /// All runs are written: moves the blocks from the overlay to the map pages, until the slice ends. Returns whether all
    /// have taken effect. `chunk_done` is called as soon as all blocks of a chunk are moved.
    pub fn take_effect(
        &mut self,
        parts: &mut Parts,
        slice: &mut Slice,
        mut chunk_done: impl FnMut(&mut Parts, ChunkHandle),
    ) -> Result<bool, StoreError> {
        assert!(!self.has_runs(), "blocks leave the overlay before they are written");
        self.moves.take_effect(parts, slice)?;
        // The partial extents of one chunk, each with the blocks that were written to it.
        let mut partial: Vec<(u32, u16)> = Vec::new();
        for blocks in self.blocks[self.applied..].chunk_by(|a, b| a.chunk.id == b.chunk.id) {
            if slice.has_ended() {
                return Ok(false);
            }
            slice.spend(1 + blocks.len());
            self.applied += blocks.len();
            if parts.chunks.get(blocks[0].chunk).is_none() {
                continue; // It was deleted meanwhile.
            }
            let (chunk, backlog) = parts.chunks.with_backlog(blocks[0].chunk);
            let mut written = blocks;
            chunk.overlay.remove_if(0..MAX_BLOCKS, backlog, |number, waiting| {
                while written.first().is_some_and(|block| block.number < number) {
                    written = &written[1..];
                }
                // If the block was replaced or dropped meanwhile, the newer version has its own record or checkpoint.
                if written.first().is_none_or(|block| block.generation != waiting.generation) {
                    return false;
                }
                let page = chunk.pages.get_mut(number / PAGE_BLOCKS).expect("a written block has a map page");
                let nth = number / EXTENT_BLOCKS;
                let Place { extent, base } =
                    page.place(nth % PAGE_EXTENTS).expect("a written block has an extent");
                if base.is_some() {
                    let earlier = partial.pop_if(|(last, _)| *last == nth).map_or(0, |(_, blocks)| blocks);
                    partial.push((nth, earlier | 1 << (number % EXTENT_BLOCKS)));
                }
                // The former block of the address is retired in place of the adopted one.
                if let Held::Direct { block, .. } = &mut waiting.held {
                    let address = offset_in_data(extent, number) / BLOCK_BYTES as u64;
                    *block = parts.space.displace(&mut parts.disk.remap, address, *block);
                }
                page.set_crc(number % PAGE_BLOCKS, waiting.crc);
                chunk.dirty |= 1 << (number / PAGE_BLOCKS);
                if let Some(cache) = &mut parts.disk.cache {
                    cache.forget_block(extent, number % EXTENT_BLOCKS);
                }
                true
            });
            let handle = chunk.handle();
            for (nth, written) in partial.drain(..) {
                moves::leave_base(parts, (handle.id, nth), written)?;
            }
            chunk_done(parts, handle);
        }
        Ok(self.moves.is_empty())
    }
}

/// Admission has promised the extent, unless a lost map page has made more of them necessary.
fn take(space: &mut Space, remap: &mut Remap) -> Result<u32, StoreError> {
    space.take_extent(remap).ok_or(StoreError::NoSpace)
}
