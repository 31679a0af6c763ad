//! The steps of one checkpoint. Each [`Step`] starts when the previous one is complete.

use super::gather::{Gather, Gatherer};
use super::metadata::Encoder;
use super::pace::Pace;
use super::plan::{self, Plan, Planner, Reserved};
use super::slice::Slice;
use super::sort::Homing;
use super::{CheckpointOp, FileWrite, Options, Progress, Scope};
use crate::handle::ChunkHandle;
use crate::store::chunks::overlay::max_blocks_in_memory;
use crate::store::clone::{self, Cloning};
use crate::store::disk::{File, Op};
use crate::store::pages::cache::{PageId, Waiter};
use crate::store::pages::root::Root;
use crate::store::pages::{self, CheckpointId, PageKind};
use crate::store::{EXTENT_BYTES, Parts, SLICE_TIMER, StoreError};
use shards::{Buf, Io};
use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::time::Duration;
use wire::ChunkId;

/// Maximum number of writes (of data or pages) and reads of map pages in flight, unless space is running out or a
/// [`Pace`] starts a batch. The limit is low so that journal writes don't queue behind them, and so that each flush of
/// the journal has little else to make durable. Also, many of these writes fill holes in files (new extents, the first
/// pages of new chunks). The kernel hands such a write to a separate thread, which spins on the file's lock; hundreds
/// of them take half of a server's CPU time when small files are created.
pub const CALM_IN_FLIGHT: u32 = 4;
const URGENT_IN_FLIGHT: u32 = 64;

pub enum Step {
    /// Reads the map pages of the waiting blocks.
    Load(VecDeque<PageId>),
    /// Returns these displaced blocks to their homes.
    Sort(std::vec::IntoIter<Homing>),
    /// Finds the places in `data` for the blocks of these chunks.
    Plan(std::vec::IntoIter<ChunkHandle>, Planner),
    /// Gives these new extents their space in the file system.
    Preallocate(VecDeque<Range<u32>>, Plan),
    /// Writes these blocks to `data`. Those of pending clones follow in a second such step.
    Data(Plan, Gatherer),
    /// Puts the checksums of the written blocks into the map pages.
    Apply(Plan),
    /// Gives the pending clones their map pages, from this one on, and finds the places for their blocks.
    Map(usize, Reserved, Planner),
    /// Encodes the changed map pages of these chunks, and then in one loop iteration all that has changed since.
    Encode(std::vec::IntoIter<ChunkHandle>),
    /// Writes the changed pages while `data` is synced. With the files that they are in, and the root that names them.
    Pages(VecDeque<FileWrite>, Vec<File>, Root),
    /// Syncs these files.
    Sync(Root),
    /// Writes the journal's superblock.
    Commit,
    /// Notes outside the journal that the checkpoint is committed.
    Witness,
}

pub struct Checkpoint {
    pub id: CheckpointId,
    pub step: Step,
    /// Operations of the step in progress, including `no_space`.
    pub in_flight: u32,
    /// The step goes on at [`SLICE_TIMER`].
    pub is_between_slices: bool,
    pub scope: Scope,
    pub options: Options,
    /// The map pages that it writes whole, to shorten the delta log, until the encoder has them.
    pub compacted: BTreeSet<PageId>,
    pub encoder: Option<Encoder>,
    /// For [`Progress::Committed`], unless an optional move has failed there.
    pub to_check: BTreeSet<PageId>,
    pub failed: BTreeSet<PageId>,
    /// The most requests that the disk should have of it at once.
    pub depth: u32,
    pub clones: Vec<Cloning>,
    /// The pending clones whose records are before their cuts.
    pub pending: Vec<ChunkId>,
    /// For their blocks, from the first plan until they get their map pages.
    pub reserved: Option<Reserved>,
    pub wrote_data: bool,
    /// Writes that found the file system full. They are repeated when there may be space.
    pub no_space: Vec<FileWrite>,
    pub was_full: bool,
    /// Only the timer has asked for this checkpoint.
    pub is_periodic: bool,
    /// Set while a periodic checkpoint has blocks to start, and new writes have arrived since it began.
    pub pace: Option<Pace>,
}

impl Checkpoint {
    /// Starts further operations of the step, and the next step when it is complete.
    pub fn advance(&mut self, parts: &mut Parts, is_urgent: bool) -> Result<(), StoreError> {
        let mut slice = None;
        loop {
            let max = if is_urgent { URGENT_IN_FLIGHT } else { max_in_flight(parts) };
            self.start_operations(parts, max);
            if self.in_flight > 0 || self.pace.is_some() {
                return Ok(());
            }
            let slice = slice.get_or_insert_with(|| Slice::new(parts));
            if slice.has_ended() {
                self.is_between_slices = true;
                // A timer for the present moment would fire in this loop iteration.
                parts.io.set_timer(parts.io.now().after(Duration::from_nanos(1)), SLICE_TIMER);
                return Ok(());
            }
            self.step = match std::mem::replace(&mut self.step, Step::Commit) {
                Step::Load(_) => {
                    self.wrote_data |= !self.options.homings.is_empty();
                    Step::Sort(std::mem::take(&mut self.options.homings).into_iter())
                }
                Step::Sort(_) => Step::Plan(dirty_chunks(parts), Planner::new(parts.chunks)),
                Step::Plan(chunks, planner) => self.plan(parts, slice, chunks, planner)?,
                Step::Preallocate(_, plan) => Step::Data(plan, Gatherer::default()),
                Step::Data(plan, _) => {
                    self.wrote_data |= !plan.is_empty();
                    Step::Apply(plan)
                }
                Step::Apply(plan) => self.apply(parts, slice, plan)?,
                Step::Map(next, reserved, planner) => {
                    self.map_clones(parts, slice, next, reserved, planner)?
                }
                Step::Encode(chunks) => self.encode(parts, slice, chunks)?,
                Step::Pages(_, files, root) => {
                    files.into_iter().for_each(|file| self.sync(parts, file));
                    Step::Sync(root)
                }
                Step::Sync(root) => {
                    parts.disk.journal.trim_with(parts.io, self.scope.cut, root.encode());
                    return Ok(());
                }
                Step::Commit | Step::Witness => unreachable!("the journal ends these steps"),
            };
        }
    }

    pub fn begin_pace(&mut self, io: &mut dyn Io) {
        if let Step::Data(plan, _) = &self.step
            && self.is_periodic
            && plan.has_runs()
        {
            self.pace.get_or_insert_with(|| Pace::new(plan.unstarted_blocks(), io.now()));
        }
    }

    pub fn start_operations(&mut self, parts: &mut Parts, max_in_flight: u32) {
        while self.in_flight < max_in_flight.min(self.depth)
            && !self.pace.as_mut().is_some_and(|pace| pace.pauses(parts.io))
            && self.start_operation(parts)
        {
            self.in_flight += 1;
        }
    }

    /// Returns false if the step has nothing more to start.
    fn start_operation(&mut self, parts: &mut Parts) -> bool {
        match &mut self.step {
            Step::Load(pages) => {
                // A page may have been read meanwhile, or its chunk deleted.
                let is_missing =
                    |(id, n): &PageId| parts.chunks.get(*id).is_some_and(|c| c.is_on_disk_only(*n));
                let next = std::iter::from_fn(|| pages.pop_front()).find(is_missing);
                next.map(|(id, number)| parts.read_page(id, number, Waiter::Checkpoint)).is_some()
            }
            Step::Sort(homings) => homings.any(|homing| homing.start(parts)),
            Step::Preallocate(runs, _) => runs.pop_front().is_some_and(|extents| {
                let bytes = u64::from(extents.start) * EXTENT_BYTES..u64::from(extents.end) * EXTENT_BYTES;
                parts.disk.preallocate(parts.io, File::Data, bytes, Op::Checkpoint(CheckpointOp::Preallocate))
            }),
            Step::Data(plan, gatherer) => {
                let Some(run) = plan.next_run(parts.chunks) else { return false };
                match &mut self.pace {
                    Some(pace) if plan.has_runs() => pace.started(run.len()),
                    pace => *pace = None,
                }
                let (offset, sources) = plan.take_sources(run);
                gatherer.start(parts, offset, sources);
                true
            }
            Step::Pages(writes, ..) => {
                let Some(write) = writes.pop_front() else { return false };
                if write.file == PageKind::Map.into() {
                    write.pages().for_each(|(number, page)| parts.disk.copy_map_page(parts.io, number, page));
                }
                write.start(parts);
                true
            }
            Step::Plan(..) | Step::Apply(_) | Step::Map(..) | Step::Encode(_) => false,
            Step::Sync(_) | Step::Commit | Step::Witness => false,
        }
    }

    fn sync(&mut self, parts: &mut Parts, file: File) {
        self.in_flight += 1;
        parts.disk.sync(parts.io, file, Op::Checkpoint(CheckpointOp::Sync(file)));
    }

    #[inline(never)]
    pub fn gathered(
        &mut self,
        parts: &mut Parts,
        read: Gather,
        result: io::Result<Buf>,
    ) -> Result<Progress, StoreError> {
        let Step::Data(plan, gatherer) = &mut self.step else {
            unreachable!("only this step gathers blocks")
        };
        if let (Some(offset), Ok(bytes)) = (read.copies_to(), &result) {
            plan.moves.verify(offset, Some(bytes));
        }
        let lost = gatherer.on_read(parts, read, result)?;
        lost.into_iter().for_each(|offset| plan.moves.verify(offset, None));
        match gatherer.take_complete(read) {
            Some(write) if plan.moves.is_spoiled_fill(write.offset) => self.in_flight -= 1,
            Some(write) => write.start(parts),
            None => {}
        }
        let lost = lost.and_then(|offset| plan.owner_of(parts.chunks, offset));
        Ok(lost.map_or(Progress::Running, |(chunk, block)| Progress::LostBlock(chunk, block)))
    }

    #[cold]
    fn plan(
        &mut self,
        parts: &mut Parts,
        slice: &mut Slice,
        mut chunks: std::vec::IntoIter<ChunkHandle>,
        mut planner: Planner,
    ) -> Result<Step, StoreError> {
        while let Some(handle) = chunks.next() {
            // The chunk may have been deleted since an earlier slice.
            if let Some(chunk) =
                parts.chunks.get(handle).filter(|_| !parts.chunks.pending.contains(handle.id))
            {
                slice.spend(1 + chunk.overlay.len());
                planner.add_chunk(parts, handle, &self.scope, None)?;
            }
            if slice.has_ended() {
                return Ok(Step::Plan(chunks, planner));
            }
        }
        planner.add_job(parts, &self.options.job, &self.scope);
        let plan = planner.finish(parts.space);
        if !self.pending.is_empty() {
            self.reserved = Some(plan::reserve(parts, &self.pending, &self.scope)?);
        }
        // The extents that pending clones share with their originals need no pin: no request can free them.
        let mut pinned = plan.extents();
        pinned.extend(self.reserved.iter().flat_map(Reserved::values));
        parts.space.pin_only(pinned);
        Ok(self.first_step_of(plan))
    }

    fn first_step_of(&self, plan: Plan) -> Step {
        Step::Preallocate(if self.options.preallocates { plan.sparse_runs() } else { VecDeque::new() }, plan)
    }

    fn encoder(&mut self, parts: &Parts) -> &mut Encoder {
        self.encoder.get_or_insert_with(|| {
            let logs_deltas = self.options.logs_deltas && parts.chunks.deltas.has_room(&parts.disk.config);
            Encoder::new(
                self.id,
                logs_deltas,
                std::mem::take(&mut self.compacted),
                parts.chunks.dirty_count(),
            )
        })
    }

    #[cold]
    fn apply(&mut self, parts: &mut Parts, slice: &mut Slice, mut plan: Plan) -> Result<Step, StoreError> {
        // A chunk is encoded while its pages are in the processor's cache.
        let encoder = self.encoder(parts);
        let is_done = plan.take_effect(parts, slice, |parts, chunk| encoder.encode_chunk(parts, chunk))?;
        if !is_done {
            return Ok(Step::Apply(plan));
        }
        self.failed.extend(plan.moves.into_failed());
        Ok(match self.reserved.take() {
            Some(reserved) => Step::Map(0, reserved, Planner::new(parts.chunks)),
            None => Step::Encode(dirty_chunks(parts)),
        })
    }

    #[cold]
    fn map_clones(
        &mut self,
        parts: &mut Parts,
        slice: &mut Slice,
        first: usize,
        reserved: Reserved,
        mut planner: Planner,
    ) -> Result<Step, StoreError> {
        let all = Scope::all(self.scope.cut);
        for next in first..self.pending.len() {
            if slice.has_ended() {
                return Ok(Step::Map(next, reserved, planner));
            }
            let id = self.pending[next];
            self.save_original(parts, parts.chunks.pending.source_of(id).expect("a clone is mapped once"));
            clone::map_pending(parts, id);
            plan::release_unneeded(parts.chunks, parts.space, id, &reserved);
            planner.add_chunk(parts, id.into(), &all, Some(&reserved))?;
            let clone = &parts.chunks[id];
            slice.spend(1 + clone.exists.count_ones() as usize + clone.overlay.len());
        }
        Ok(self.first_step_of(planner.finish(parts.space)))
    }

    /// Only a map page without unsaved changes can be shared.
    fn save_original(&mut self, parts: &mut Parts, id: ChunkId) {
        let handle = parts.chunks[id].handle();
        self.encoder(parts).encode_chunk(parts, handle);
    }

    #[cold]
    fn encode(
        &mut self,
        parts: &mut Parts,
        slice: &mut Slice,
        mut chunks: std::vec::IntoIter<ChunkHandle>,
    ) -> Result<Step, StoreError> {
        while let Some(handle) = chunks.next() {
            if let Some(chunk) = parts.chunks.get(handle) {
                slice.spend(1 + (chunk.dirty | chunk.pinned).count_ones() as usize + chunk.overlay.len());
                self.encoder(parts).encode_chunk(parts, handle);
                slice.spend(parts.chunks.pool.take_moved_links());
            }
            if slice.has_ended() {
                return Ok(Step::Encode(chunks));
            }
        }
        self.encode_rest(parts)
    }

    /// Encodes all pages that are left. What changes from here on belongs to the next checkpoint.
    fn encode_rest(&mut self, parts: &mut Parts) -> Result<Step, StoreError> {
        for nth in 0..self.clones.len() {
            self.save_original(parts, self.clones[nth].chunk);
            self.clones[nth].take_effect(parts, &self.scope)?;
        }
        let mut encoder = self.encoder.take().expect("a plan was applied");
        let root = encoder.finish(parts, &self.scope);
        let Encoder { writes, remapped, .. } = encoder;
        self.to_check.extend(remapped);
        let files = PageKind::ALL.into_iter().map(File::from);
        let files = files.filter(|file| writes.iter().any(|write| write.file == *file)).collect();
        self.preallocate_pairs(parts);
        if self.wrote_data {
            self.sync(parts, File::Data);
        }
        Ok(Step::Pages(writes.into(), files, root))
    }

    fn preallocate_pairs(&mut self, parts: &mut Parts) {
        let pairs = parts.chunks.pool.checkpoint_encoded();
        if !pairs.is_empty() {
            let bytes = pages::offset(pairs.start.into(), 0)..pages::offset(pairs.end.into(), 0);
            let op = Op::Checkpoint(CheckpointOp::PreallocatePairs(pairs));
            self.in_flight += u32::from(parts.disk.preallocate(parts.io, PageKind::Map.into(), bytes, op));
        }
    }
}

fn dirty_chunks(parts: &Parts) -> std::vec::IntoIter<ChunkHandle> {
    let mut chunks = Vec::with_capacity(parts.chunks.dirty_count());
    chunks.extend(parts.chunks.dirty());
    chunks.into_iter()
}

/// The limit grows once the journal, or the memory for waiting blocks, is more than half full. It grows slowly at
/// first, because a fuller journal gives the next checkpoint more neighbours to join and more overwritten blocks.
fn max_in_flight(parts: &Parts) -> u32 {
    let urgency = |used: u64, total: u64| {
        let Some(excess) = used.checked_sub(total / 2) else { return 0 };
        let linear = excess * u64::from(URGENT_IN_FLIGHT) / (total / 2).max(1);
        linear * linear / u64::from(URGENT_IN_FLIGHT)
    };
    let journal = urgency(parts.disk.journal.used_bytes(), parts.disk.journal.total_bytes());
    let memory =
        urgency(parts.chunks.backlog.in_memory as u64, max_blocks_in_memory(&parts.disk.config) as u64);
    (journal.max(memory) as u32).clamp(CALM_IN_FLIGHT, URGENT_IN_FLIGHT)
}
