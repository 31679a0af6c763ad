//! Checkpoints: copy small writes from the overlay to `data`, write the changed metadata pages, then trim the journal.
//! Only one checkpoint runs at a time; requests continue meanwhile. It takes the oldest records, as many as the disk
//! writes in a few seconds (scope.rs, meter.rs).
//!
//! checkpoint.rs has the steps. In the last but one, the journal's superblock trims the journal and commits the
//! checkpoint's pages in one atomic write. After a crash before that, the previous checkpoint is still valid, and the
//! journal is replayed on top of it. Pages that the interrupted checkpoint has left are ignored (`pages::find`).

mod checkpoint;
mod gather;
mod metadata;
mod meter;
mod moves;
mod pace;
mod plan;
mod scope;
mod slice;
pub(super) mod sort;

use super::chunks::Chunks;
use super::clone::{Cloning, Work};
use super::defrag::Job;
use super::disk::{Disk, File, Op};
use super::pages::cache::PageId;
use super::pages::checksums::Witness;
use super::pages::root::Root;
use super::pages::{CheckpointId, PAIR_BYTES, PageKind};
use super::{
    CHECKPOINT_AFTER, CHECKPOINT_TIMER, CLONE_TIMER, DISK_FULL_TIMER, MAP_CLONES_AFTER, Parts, StoreError,
    bits,
};
use checkpoint::{CALM_IN_FLIGHT, Checkpoint, Step};
use gather::Gather;
#[cfg(test)]
pub(super) use meter::with_budget;
pub(super) use meter::{CHECKPOINT_TIME, Meter};
use pace::BATCH_BLOCKS;
use scope::Flushes;
pub(super) use scope::Scope;
use shards::journal::Position;
use shards::mutant::{Mutant, on};
use shards::{BLOCK_BYTES, Buf, Durability, Io, Timestamp};
use sort::Homing;
use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use wire::ChunkId;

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
    /// Of these pairs of `maps`.
    PreallocatePairs(Range<u32>),
    Gather(Gather),
    Sort(Homing),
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

    /// The file system can spare the space of whole extents.
    pub preallocates: bool,
    pub job: Job,
    pub homings: Vec<Homing>,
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

    /// The cut of the committed checkpoint.
    pub fn trimmed(&self) -> Position {
        self.trimmed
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

    #[cfg(test)]
    pub fn forget_speed(&mut self) {
        self.meter = Meter::default();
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
        let compacted = if options.logs_deltas { self.pages_to_compact(parts) } else { BTreeSet::new() };
        compacted.iter().chain(&options.job.pages).for_each(|(id, number)| parts.chunks.pin(*id, *number));
        let pending = parts.chunks.pending.before(|id| scope.cut_of(id));
        let mut to_load =
            pages_to_load(parts.chunks, &scope, !compacted.is_empty() || !options.job.pages.is_empty());
        to_load.extend(pending.iter().flat_map(|id| pages_of_original(parts.chunks, &scope, *id)));
        parts.space.pin_all();
        self.is_dirty = false;
        self.meter.resume(parts.io.now());
        self.last = CheckpointId(self.last.0 + 1);
        self.running = Some(Checkpoint {
            id: self.last,
            step: Step::Load(to_load),
            in_flight: 0,
            is_between_slices: false,
            pending,
            scope,
            to_check: options.job.pages.iter().copied().collect(),
            options,
            compacted,
            encoder: None,
            failed: BTreeSet::new(),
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
        if options.takes_all || on(Mutant::UnboundedCheckpoints) {
            return Scope::all(applied_before);
        }
        let mut flushes = Flushes {
            needed: options.must_flush.clone(),
            wanted: Vec::new(),
            are_expected: parts.io.now() < self.flushes_until,
        };
        if options.logs_deltas && !on(Mutant::ForksWaitForBacklog) {
            let (pending, is_ready) =
                (&parts.chunks.pending, |clone: &&Cloning| clone.behind <= applied_before);
            let with_original = |id| pending.source_of(id).into_iter().chain([id]).collect();
            flushes.wanted.extend(pending.before(|_| applied_before).into_iter().map(with_original));
            flushes.wanted.extend(self.clones.iter().filter(is_ready).map(Cloning::chunks));
        }
        Scope::bounded(parts.chunks, applied_before, self.budget(parts.disk), flushes)
    }

    /// Returns the map pages. The others need only be marked.
    fn pages_to_compact(&self, parts: &mut Parts) -> BTreeSet<PageId> {
        let (maps, tables) = parts.chunks.deltas.due_pages(&parts.disk.config, self.budget(parts.disk));
        tables.into_iter().for_each(|(kind, page)| parts.page_set(kind).touch(page));
        maps.into_iter()
            .map(|pair| parts.chunks.holder_of(pair).expect("only pages that exist have deltas"))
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

    pub fn on_slice_timer(&mut self, parts: &mut Parts, is_urgent: bool) -> Result<(), StoreError> {
        if !self.is_between_slices() {
            return Ok(());
        }
        self.checkpoint().is_between_slices = false;
        self.meter.resume(parts.io.now());
        self.advance(parts, is_urgent)
    }

    /// Whether the running checkpoint waits for [`super::SLICE_TIMER`].
    pub fn is_between_slices(&self) -> bool {
        self.running.as_ref().is_some_and(|checkpoint| checkpoint.is_between_slices)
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
            (CheckpointOp::Sort(homing), result) => {
                checkpoint.in_flight -= u32::from(!homing.on_disk(parts, result)?)
            }
            // The writes find their space as they would without it.
            (CheckpointOp::Preallocate, _) => {
                checkpoint.in_flight -= 1;
                self.meter.resume(parts.io.now());
                return self.advance(parts, is_urgent).map(|()| Progress::Running);
            }
            // The next checkpoint asks again.
            (CheckpointOp::PreallocatePairs(pairs), result) => {
                checkpoint.in_flight -= 1;
                if result.is_ok() {
                    parts.chunks.pool.preallocated(pairs);
                }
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
        parts.chunks.pool.checkpoint_committed();
        checkpoint.pending.iter().for_each(|id| parts.chunks.pending.committed(*id));
        if self.is_dirty {
            self.mark_dirty(parts.io);
        }
        let Checkpoint { clones, is_periodic, to_check, failed, .. } = checkpoint;
        Progress::Committed { clones, is_periodic, pages: to_check.difference(&failed).copied().collect() }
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
        let unloaded = chunks[chunk].unloaded_pages();
        let needed =
            chunks[chunk].with_due_blocks(unloaded, scope.due_before(chunk.id)) | chunks[chunk].pinned;
        bits(needed).map(move |number| (chunk.id, number))
    });
    // A page that was in memory when its block came stays there.
    if chunks.backlog.cold_pages == 0 && !has_pins {
        shards::slow_assert!(pages.next().is_none(), "a waiting block has lost its map page");
        return VecDeque::new();
    }
    pages.collect()
}

/// The map pages of its original that a checkpoint must read for the blocks of a pending clone.
fn pages_of_original(chunks: &Chunks, scope: &Scope, clone: ChunkId) -> impl Iterator<Item = PageId> {
    let original = chunks.pending.source_of(clone).expect("no checkpoint has mapped the clone");
    let needed = chunks[clone].with_due_blocks(chunks[original].unloaded_pages(), scope.due_before(clone));
    bits(needed).map(move |number| (original, number))
}
