//! Checkpoints: copy small writes from the overlay to `data`, write the changed metadata pages, then trim the journal.
//! Only one checkpoint runs at a time; requests continue meanwhile. It takes the oldest records, as many as the disk
//! writes in a few seconds (scope.rs, meter.rs).
//!
//! Each [`Step`] starts when the previous one is complete. The journal's superblock trims the journal and commits the
//! checkpoint's pages in one atomic write. After a crash before that, the previous checkpoint is still valid, and the
//! journal is replayed on top of it. Pages that the interrupted checkpoint has left are ignored (`pages::find`).

mod gather;
mod metadata;
mod meter;
mod moves;
mod pace;
mod plan;
mod scope;

use super::chunks::Chunks;
use super::chunks::overlay::max_blocks_in_memory;
use super::clone::{self, Cloning, Work};
use super::defrag::Job;
use super::disk::{Disk, File, Op};
use super::pages::cache::{PageId, Waiter};
use super::pages::checksums::Witness;
use super::pages::root::Root;
use super::pages::{CheckpointId, PAIR_BYTES, PageKind};
use super::{
    CHECKPOINT_AFTER, CHECKPOINT_TIMER, CLONE_TIMER, DISK_FULL_TIMER, EXTENT_BYTES, MAP_CLONES_AFTER, Parts,
    StoreError, bits,
};
use gather::{Gather, Gatherer};
use metadata::Encoder;
#[cfg(test)]
pub(super) use meter::with_budget;
pub(super) use meter::{CHECKPOINT_TIME, Meter};
use pace::{BATCH_BLOCKS, Pace};
use plan::{Plan, Planner, Reserved};
use scope::Flushes;
pub(super) use scope::Scope;
use shards::journal::Position;
use shards::sabotage::{Sabotage, on};
use shards::sorted::SortedSet;
use shards::{BLOCK_BYTES, Buf, Durability, Io, Timestamp};
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use wire::ChunkId;

/// Maximum number of writes (of data or pages) and reads of map pages in flight, unless space is running out or a
/// [`Pace`] starts a batch. The limit is low so that journal writes don't queue behind them, and so that each flush of
/// the journal has little else to make durable. Also, many of these writes fill holes in files (new extents, the first
/// pages of new chunks). The kernel hands such a write to a separate thread, which spins on the file's lock; hundreds
/// of them take half of a server's CPU time when small files are created.
const CALM_IN_FLIGHT: u32 = 4;
const URGENT_IN_FLIGHT: u32 = 64;
/// Both slots of all map pages of a chunk of the default size.
const MAX_JOINED_PAGES: usize = 64;

/// A write of a checkpoint, kept until it succeeds.
pub(super) struct FileWrite {
    file: File,
    offset: u64,
    buffers: Vec<Buf>,
}

/// A disk operation of the running checkpoint.
pub(super) enum CheckpointOp {
    Preallocate,
    Gather(Gather),
    Write(FileWrite),
    Sync(File),
    Witness,
}

/// What a checkpoint may do and must do, as the store finds it at its start.
#[derive(Default)]
pub(super) struct Options {
    /// It trims all records that have taken effect, however long that takes.
    pub takes_all: bool,
    /// It flushes these chunks (scope.rs). Needs `logs_deltas`.
    pub must_flush: Vec<ChunkId>,
    pub logs_deltas: bool,
    /// Copies on write may leave partial extents.
    pub may_split: bool,
    /// The file system can spare the space of whole extents.
    pub preallocates: bool,
    pub job: Job,
}

/// What the store must do after an operation of a checkpoint.
pub(super) enum Progress {
    Running,
    /// Report damage at this block.
    LostBlock(ChunkId, u32),
    /// The checkpoint waits for space in the file system. `is_first`: it has not done so before.
    DiskFull {
        is_first: bool,
    },
    /// The checkpoint is over, and these clones are durable or have failed. `is_periodic`: nothing has hurried it.
    Committed {
        clones: Vec<Cloning>,
        is_periodic: bool,
        /// Map pages that may have work for a later job.
        pages: Vec<PageId>,
    },
}

enum Step {
    /// Reads the map pages of the waiting blocks.
    Load(VecDeque<PageId>),
    /// Gives these new extents their space in the file system.
    Preallocate(VecDeque<Range<u32>>, Plan),
    /// Writes these blocks to `data`. Those of pending clones follow in a second such step.
    Data(Plan, Gatherer),
    /// Writes the changed pages while `data` is synced. With the files that they are in, and the root that names them.
    Pages(VecDeque<FileWrite>, Vec<File>, Root),
    /// Syncs these files.
    Sync(Root),
    /// Writes the journal's superblock.
    Commit,
    /// Notes outside the journal that the checkpoint is committed.
    Witness,
}

struct Checkpoint {
    id: CheckpointId,
    step: Step,
    /// Operations of the step in progress, including `no_space`.
    in_flight: u32,
    scope: Scope,
    options: Options,
    /// The map pages that it writes whole, to shorten the delta log.
    compacted: SortedSet<PageId>,
    /// For [`Progress::Committed`], unless an optional move has failed there.
    to_look_at: SortedSet<PageId>,
    failed: SortedSet<PageId>,
    /// The most requests that the disk should have of it at once.
    depth: u32,
    clones: Vec<Cloning>,
    /// The pending clones whose records are before their cuts.
    pending: Vec<ChunkId>,
    /// For their blocks, from the first plan until they get their map pages.
    reserved: Option<Reserved>,
    wrote_data: bool,
    /// Writes that found the file system full. They are repeated when there may be space.
    no_space: Vec<FileWrite>,
    was_full: bool,
    /// Only the timer has asked for this checkpoint.
    is_periodic: bool,
    /// Set while a periodic checkpoint has blocks to start, and new writes have arrived since it began.
    pace: Option<Pace>,
}

#[derive(Default)]
pub(super) struct Writeback {
    /// The last checkpoint that is valid on disk, and the last one started.
    committed: CheckpointId,
    last: CheckpointId,
    running: Option<Checkpoint>,
    /// Something has changed since the last checkpoint began.
    is_dirty: bool,
    is_timer_set: bool,
    is_clone_timer_set: bool,
    /// Clones that wait for a checkpoint.
    clones: Vec<Cloning>,
    /// The cut of the committed checkpoint, and whether that has left older records for the next one.
    trimmed: Position,
    is_behind: bool,
    /// A shutdown waits for this checkpoint, and until the journal is trimmed up to this position.
    flush_target: Option<(CheckpointId, Position)>,
    /// Forks come in rounds, of which each begins when the last has ended. Further ones are expected until then.
    flushes_until: Timestamp,
    meter: Meter,
}

impl Writeback {
    /// Continues from what recovery has found. The id of a checkpoint that may have been interrupted is skipped.
    pub fn new(root: Root) -> Writeback {
        Writeback { committed: root.committed, last: root.begun, ..Writeback::default() }
    }

    pub fn committed(&self) -> CheckpointId {
        self.committed
    }

    pub fn last(&self) -> CheckpointId {
        self.last
    }

    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Whether the next checkpoint must follow at once.
    pub fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Whether a checkpoint runs, or will start by itself.
    pub fn is_active(&self) -> bool {
        self.is_running() || self.is_dirty
    }

    /// How many requests the next checkpoint may have.
    pub fn budget(&self, disk: &Disk) -> u64 {
        self.meter.budget(disk.journal.total_bytes() / BLOCK_BYTES as u64)
    }

    pub fn meter(&self) -> &Meter {
        &self.meter
    }

    /// The running checkpoint waits because the file system is full.
    pub fn lacks_space(&self) -> bool {
        self.running.as_ref().is_some_and(|checkpoint| !checkpoint.no_space.is_empty())
    }

    /// Everything is written except the superblock that commits the checkpoint.
    #[cfg(test)]
    pub fn is_committing(&self) -> bool {
        self.running.as_ref().is_some_and(|checkpoint| matches!(checkpoint.step, Step::Commit))
    }

    /// Makes a checkpoint start within [`CHECKPOINT_AFTER`], counted from the end of one that still runs then.
    pub fn mark_dirty(&mut self, io: &mut dyn Io) {
        self.is_dirty = true;
        if let Some(Checkpoint { pace: Some(pace), .. }) = &mut self.running {
            pace.note_new_write();
        }
        if !std::mem::replace(&mut self.is_timer_set, true) {
            io.set_timer(io.now().after(CHECKPOINT_AFTER), CHECKPOINT_TIMER);
        }
    }

    /// Returns whether a checkpoint is due.
    pub fn on_timer(&mut self) -> bool {
        self.is_timer_set = false;
        self.is_dirty
    }

    /// Makes the checkpoint of the pending clones start within [`MAP_CLONES_AFTER`].
    pub fn set_clone_timer(&mut self, io: &mut dyn Io) {
        if !std::mem::replace(&mut self.is_clone_timer_set, true) {
            io.set_timer(io.now().after(MAP_CLONES_AFTER), CLONE_TIMER);
        }
    }

    pub fn on_clone_timer(&mut self) {
        self.is_clone_timer_set = false;
    }

    /// Whether the committed checkpoint contains everything that had changed at the first call.
    pub fn is_flushed(&mut self, applied_before: Position) -> bool {
        let next = CheckpointId(self.last.0 + u64::from(self.is_dirty));
        let (checkpoint, position) = *self.flush_target.get_or_insert((next, applied_before));
        self.committed >= checkpoint && self.trimmed >= position
    }

    pub fn add_clone(&mut self, io: &mut dyn Io, clone: Cloning) {
        self.clones.push(clone);
        self.mark_dirty(io);
    }

    /// Whether the running checkpoint creates this chunk, which may be in memory before it is durable.
    pub fn is_cloning_to(&self, id: ChunkId) -> bool {
        let mut clones = self.running.iter().flat_map(|checkpoint| &checkpoint.clones);
        clones.any(|clone| matches!(clone.work, Work::Clone(to, _) if to == id))
    }

    pub fn clones_wait(&self) -> bool {
        !self.clones.is_empty()
    }

    /// Whether clones wait for the running checkpoint or a later one.
    pub fn has_clones(&self) -> bool {
        self.clones_wait() || self.running.as_ref().is_some_and(|checkpoint| !checkpoint.clones.is_empty())
    }

    /// Starts a checkpoint that trims the journal up to `applied_before` at most.
    /// `is_urgent`, here and below: requests wait for it.
    pub fn start(
        &mut self,
        parts: &mut Parts,
        applied_before: Position,
        options: Options,
        is_urgent: bool,
    ) -> Result<(), StoreError> {
        assert!(self.running.is_none(), "two checkpoints run at once");
        parts.chunks.backlog.logs_deltas = options.logs_deltas;
        let scope = self.choose_scope(parts, applied_before, &options);
        assert!(scope.cut >= self.trimmed, "a waiting block or a running write has lost its record");
        let is_covered = |clone: &mut Cloning| {
            let needed =
                if matches!(clone.work, Work::Clone(..)) { clone.chunks() } else { vec![clone.chunk] };
            needed.into_iter().all(|id| clone.behind <= scope.cut_of(id))
        };
        let clones = self.clones.extract_if(.., is_covered).collect();
        let compacted = if options.logs_deltas { self.pages_to_compact(parts) } else { SortedSet::new() };
        compacted.iter().chain(&options.job.pages).for_each(|(id, number)| parts.chunks.pin(*id, *number));
        let step = Step::Load(pages_to_load(
            parts.chunks,
            &scope,
            !compacted.is_empty() || !options.job.pages.is_empty(),
        ));
        parts.space.pin_all();
        self.is_dirty = false;
        self.meter.resume(parts.io.now());
        self.last = CheckpointId(self.last.0 + 1);
        self.running = Some(Checkpoint {
            id: self.last,
            step,
            in_flight: 0,
            pending: parts.chunks.pending.before(|id| scope.cut_of(id)),
            scope,
            to_look_at: options.job.pages.iter().copied().collect(),
            options,
            compacted,
            failed: SortedSet::new(),
            depth: 0,
            clones,
            reserved: None,
            wrote_data: false,
            no_space: Vec::new(),
            was_full: false,
            is_periodic: false,
            pace: None,
        });
        self.advance(parts, is_urgent)
    }

    fn choose_scope(&self, parts: &Parts, applied_before: Position, options: &Options) -> Scope {
        if options.takes_all || on(Sabotage::UnboundedCheckpoints) {
            return Scope::all(applied_before);
        }
        let mut flushes = Flushes {
            needed: options.must_flush.clone(),
            wanted: Vec::new(),
            are_expected: parts.io.now() < self.flushes_until,
        };
        if options.logs_deltas && !on(Sabotage::ForksWaitForBacklog) {
            let (pending, is_ready) =
                (&parts.chunks.pending, |clone: &&Cloning| clone.behind <= applied_before);
            let with_original = |id| pending.source_of(id).into_iter().chain([id]).collect();
            flushes.wanted.extend(pending.before(|_| applied_before).into_iter().map(with_original));
            flushes.wanted.extend(self.clones.iter().filter(is_ready).map(Cloning::chunks));
        }
        Scope::bounded(parts.chunks, applied_before, self.budget(parts.disk), flushes)
    }

    /// Returns the map pages. Those of `index` need only be marked.
    fn pages_to_compact(&self, parts: &mut Parts) -> SortedSet<PageId> {
        let (maps, index) = parts.chunks.deltas.due_pages(&parts.disk.config, self.budget(parts.disk));
        index.into_iter().for_each(|page| parts.chunks.index.pages.touch(page));
        maps.into_iter()
            .map(|number| parts.chunks.page_at(number).expect("only pages that exist have deltas"))
            .collect()
    }

    /// Lets the checkpoint that has just started take its time.
    pub fn mark_periodic(&mut self) {
        self.running.iter_mut().for_each(|checkpoint| checkpoint.is_periodic = checkpoint.pending.is_empty());
    }

    /// Something needs the running checkpoint or the next one, so it continues without pauses.
    pub fn hurry(&mut self, parts: &mut Parts) {
        let Some(checkpoint) = &mut self.running else { return };
        checkpoint.is_periodic = false;
        if checkpoint.pace.take().is_some() {
            self.end_pause(parts, CALM_IN_FLIGHT);
        }
    }

    pub fn on_pace_timer(&mut self, parts: &mut Parts) {
        let Some(checkpoint) = &mut self.running else { return };
        let Some(pace) = &mut checkpoint.pace else { return };
        let now = parts.io.now();
        if pace.is_idle(now) {
            self.hurry(parts);
        } else if pace.on_timer(now) {
            let keeps_up = checkpoint.in_flight == 0;
            self.end_pause(parts, if keeps_up { BATCH_BLOCKS } else { CALM_IN_FLIGHT });
        }
    }

    fn end_pause(&mut self, parts: &mut Parts, max_in_flight: u32) {
        if self.checkpoint().in_flight == 0 {
            self.meter.resume(parts.io.now());
        }
        self.checkpoint().start_operations(parts, max_in_flight);
    }

    fn checkpoint(&mut self) -> &mut Checkpoint {
        self.running.as_mut().expect("a checkpoint runs until all its operations are done")
    }

    fn advance(&mut self, parts: &mut Parts, is_urgent: bool) -> Result<(), StoreError> {
        // Writes to chunks that are being cloned wait, too.
        let is_urgent = is_urgent || self.has_clones();
        if is_urgent {
            self.hurry(parts);
        } else if self.is_dirty {
            self.checkpoint().begin_pace(parts.io);
        }
        // Reads go first. One request stays in flight, so that reads can't stop write-back.
        let yields = self.meter.is_slow() && parts.disk.has_reads();
        self.checkpoint().depth = if yields { 1 } else { self.meter.depth() };
        self.checkpoint().advance(parts, is_urgent)
    }

    /// A map page that the checkpoint waits for is in memory.
    pub fn page_done(&mut self, parts: &mut Parts, is_urgent: bool) -> Result<(), StoreError> {
        self.checkpoint().in_flight -= 1;
        self.meter.request_done(parts.io.now());
        self.advance(parts, is_urgent)
    }

    pub fn on_disk(
        &mut self,
        parts: &mut Parts,
        op: CheckpointOp,
        result: io::Result<Buf>,
        is_urgent: bool,
    ) -> Result<Progress, StoreError> {
        let checkpoint = self.checkpoint();
        match (op, result) {
            (CheckpointOp::Gather(read), result) => {
                let in_flight = checkpoint.in_flight;
                let progress = checkpoint.gathered(parts, read, result)?;
                let is_dropped = checkpoint.in_flight < in_flight;
                if read.copies_to().is_some() {
                    self.meter.request_done(parts.io.now());
                }
                if is_dropped {
                    self.advance(parts, is_urgent)?;
                }
                return Ok(progress);
            }
            // The writes find their space as they would without it.
            (CheckpointOp::Preallocate, _) => {
                checkpoint.in_flight -= 1;
                self.meter.resume(parts.io.now());
                return self.advance(parts, is_urgent).map(|()| Progress::Running);
            }
            // Without the witness, an old copy of the journal may go unnoticed here. Nothing else depends on it.
            (CheckpointOp::Witness, _) => return Ok(self.finish(parts)),
            // Nothing is lost, because the journal has its space already and holds everything in this checkpoint.
            (CheckpointOp::Write(write), Err(error)) if error.kind() == io::ErrorKind::StorageFull => {
                checkpoint.no_space.push(write);
                if checkpoint.no_space.len() == 1 {
                    parts.io.set_timer(parts.io.now().after(CHECKPOINT_AFTER), DISK_FULL_TIMER);
                }
                return Ok(Progress::DiskFull {
                    is_first: !std::mem::replace(&mut checkpoint.was_full, true),
                });
            }
            // After a failed sync, the contents of the disk are unknown.
            (CheckpointOp::Write(FileWrite { file, .. }) | CheckpointOp::Sync(file), Err(source)) => {
                return Err(parts.disk.io_error(file, source));
            }
            (CheckpointOp::Write(write), Ok(_)) => {
                checkpoint.in_flight -= 1;
                if let Step::Data(_, gatherer) = &mut checkpoint.step {
                    gatherer.recycle(write);
                }
            }
            (CheckpointOp::Sync(_), Ok(_)) => checkpoint.in_flight -= 1,
        }
        self.meter.request_done(parts.io.now());
        self.advance(parts, is_urgent).map(|()| Progress::Running)
    }

    /// Repeats the writes that found the file system full.
    pub fn retry_writes(&mut self, parts: &mut Parts) {
        self.meter.resume(parts.io.now());
        for write in std::mem::take(&mut self.checkpoint().no_space) {
            write.start(parts);
        }
    }

    /// The journal has written a superblock. `is_scanning`: a leak scan is running or due.
    pub fn superblock_written(&mut self, parts: &mut Parts, is_scanning: bool, may_merge: bool) {
        // The journal also reports a superblock that the metadata scrub has repaired.
        let Some(checkpoint) = self.running.as_mut().filter(|c| matches!(c.step, Step::Commit)) else {
            return;
        };
        checkpoint.step = Step::Witness;
        let may_leak = is_scanning || parts.space.has_leaks_after(checkpoint.id);
        let buffers = vec![Witness { committed: checkpoint.id, may_leak, may_merge }.encode()];
        let op = Op::Checkpoint(CheckpointOp::Witness);
        parts.disk.write(parts.io, PageKind::Checksums.into(), 0, buffers, Durability::Durable, op);
    }

    #[cold]
    fn finish(&mut self, parts: &mut Parts) -> Progress {
        let checkpoint = self.running.take().expect("its witness was written");
        assert!(checkpoint.id > self.committed && checkpoint.in_flight == 0);
        self.committed = checkpoint.id;
        (self.trimmed, self.is_behind) = (checkpoint.scope.cut, checkpoint.scope.is_partial());
        shards::slow_assert!(
            parts.chunks.dirty().all(|chunk| parts.chunks[chunk]
                .overlay
                .due(checkpoint.scope.cut_of(chunk.id))
                .next()
                .is_none()),
            "the record of a waiting block was trimmed"
        );
        if !checkpoint.scope.flushed.is_empty() {
            self.flushes_until = parts.io.now().after(CHECKPOINT_TIME);
        }
        self.meter.checkpoint_done();
        parts.chunks.index.checkpoint_committed();
        checkpoint.pending.iter().for_each(|id| parts.chunks.pending.committed(*id));
        if self.is_dirty {
            self.mark_dirty(parts.io);
        }
        let Checkpoint { clones, is_periodic, to_look_at, failed, .. } = checkpoint;
        Progress::Committed { clones, is_periodic, pages: to_look_at.difference(&failed).copied().collect() }
    }
}

impl Checkpoint {
    /// Starts further operations of the step, and the next step when it is complete.
    fn advance(&mut self, parts: &mut Parts, is_urgent: bool) -> Result<(), StoreError> {
        loop {
            let max = if is_urgent { URGENT_IN_FLIGHT } else { max_in_flight(parts) };
            self.start_operations(parts, max);
            if self.in_flight > 0 || self.pace.is_some() {
                return Ok(());
            }
            self.step = match std::mem::replace(&mut self.step, Step::Commit) {
                Step::Load(_) => self.plan(parts)?,
                Step::Preallocate(_, plan) => Step::Data(plan, Gatherer::default()),
                Step::Data(plan, _) => self.data_written(parts, plan)?,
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

    fn begin_pace(&mut self, io: &mut dyn Io) {
        if let Step::Data(plan, _) = &self.step
            && self.is_periodic
            && plan.has_runs()
        {
            self.pace.get_or_insert_with(|| Pace::new(plan.unstarted_blocks(), io.now()));
        }
    }

    fn start_operations(&mut self, parts: &mut Parts, max_in_flight: u32) {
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
            Step::Preallocate(runs, _) => runs.pop_front().is_some_and(|extents| {
                let bytes = u64::from(extents.start) * EXTENT_BYTES..u64::from(extents.end) * EXTENT_BYTES;
                parts.disk.preallocate(parts.io, bytes, Op::Checkpoint(CheckpointOp::Preallocate))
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
            Step::Sync(_) | Step::Commit | Step::Witness => false,
        }
    }

    fn sync(&mut self, parts: &mut Parts, file: File) {
        self.in_flight += 1;
        parts.disk.sync(parts.io, file, Op::Checkpoint(CheckpointOp::Sync(file)));
    }

    #[inline(never)]
    fn gathered(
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
    fn plan(&mut self, parts: &mut Parts) -> Result<Step, StoreError> {
        let mut chunks = Vec::with_capacity(parts.chunks.dirty_count());
        parts
            .chunks
            .dirty()
            .filter(|chunk| !parts.chunks.pending.contains(chunk.id))
            .for_each(|chunk| chunks.push(chunk));
        let mut planner = Planner::new(parts.chunks, parts.space, self.options.may_split);
        chunks.into_iter().try_for_each(|chunk| planner.add_chunk(chunk, &self.scope, None))?;
        planner.add_job(&self.options.job, &self.scope);
        let plan = planner.finish();
        if !self.pending.is_empty() {
            self.reserved = Some(plan::reserve(parts.chunks, parts.space, &self.pending, &self.scope)?);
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

    /// Puts the checksums of the written blocks into the map pages.
    #[cold]
    fn data_written(&mut self, parts: &mut Parts, plan: Plan) -> Result<Step, StoreError> {
        self.wrote_data |= !plan.is_empty();
        let Some(reserved) = self.reserved.take() else { return self.encode_pages(parts, plan) };
        self.failed.extend(plan.take_effect(parts, |_, _| {})?);
        self.pending.iter().try_for_each(|id| clone::map_pending(parts, *id))?;
        plan::release_unneeded(parts.chunks, parts.space, &reserved);
        let (mut planner, all) =
            (Planner::new(parts.chunks, parts.space, self.options.may_split), Scope::all(self.scope.cut));
        self.pending.iter().try_for_each(|id| planner.add_chunk((*id).into(), &all, Some(&reserved)))?;
        Ok(self.first_step_of(planner.finish()))
    }

    /// Lets the last plan take effect, and encodes all changed pages. What changes from here on belongs to the next
    /// checkpoint.
    fn encode_pages(&mut self, parts: &mut Parts, plan: Plan) -> Result<Step, StoreError> {
        let logs_deltas = self.options.logs_deltas && parts.chunks.deltas.has_room(&parts.disk.config);
        let mut encoder = Encoder::new(self.id, logs_deltas, parts.chunks.dirty_count());
        // A chunk is encoded while its pages are in the processor's cache, unless a clone may change it yet.
        let failed = plan.take_effect(parts, |parts, chunk| {
            if self.clones.is_empty() {
                encoder.encode_chunk(parts, chunk, &self.compacted);
            }
        })?;
        self.failed.extend(failed);
        self.clones.iter_mut().try_for_each(|clone| clone.take_effect(parts, &self.scope))?;
        let root = encoder.encode(parts, &self.scope, &self.compacted);
        let Encoder { writes, remapped, .. } = encoder;
        self.to_look_at.extend(remapped);
        let files = PageKind::ALL.into_iter().map(File::from);
        let files = files.filter(|file| writes.iter().any(|write| write.file == *file)).collect();
        if self.wrote_data {
            self.sync(parts, File::Data);
        }
        Ok(Step::Pages(writes.into(), files, root))
    }
}

impl FileWrite {
    /// Appends `next` if that begins where this write of pages ends. Else returns it.
    fn join(&mut self, next: FileWrite) -> Option<FileWrite> {
        let end = self.offset + (self.buffers.len() * BLOCK_BYTES) as u64;
        if (self.file, end) != (next.file, next.offset) || self.buffers.len() >= MAX_JOINED_PAGES {
            return Some(next);
        }
        self.buffers.extend(next.buffers);
        None
    }

    /// The pages in a write of pages with their numbers, once each.
    fn pages(&self) -> impl Iterator<Item = (u64, Buf)> {
        let offsets = (self.offset..).step_by(BLOCK_BYTES).zip(&self.buffers);
        offsets
            .filter(|(offset, _)| *offset == self.offset || offset % PAIR_BYTES as u64 == 0)
            .map(|(offset, page)| (offset / PAIR_BYTES as u64, page.clone()))
    }

    fn start(self, parts: &mut Parts) {
        let (file, offset, mut buffers) = (self.file, self.offset, parts.io.parts());
        buffers.extend_from_slice(&self.buffers);
        let op = Op::Checkpoint(CheckpointOp::Write(self));
        parts.disk.write(parts.io, file, offset, buffers, Durability::Buffered, op);
    }
}

/// The map pages that a checkpoint may have to read. `has_pins`: it has pinned some.
fn pages_to_load(chunks: &Chunks, scope: &Scope, has_pins: bool) -> VecDeque<PageId> {
    let mut pages = chunks.dirty().flat_map(|chunk| {
        let needed = chunks[chunk].unloaded_pages(scope.due_before(chunk.id)) | chunks[chunk].pinned;
        bits(needed).map(move |number| (chunk.id, number))
    });
    // A page that was in memory when its block came stays there.
    if chunks.backlog.cold_pages == 0 && !has_pins {
        shards::slow_assert!(pages.next().is_none(), "a waiting block has lost its map page");
        return VecDeque::new();
    }
    pages.collect()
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
