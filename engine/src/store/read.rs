//! Reads: from the overlay first, then the read cache, then the data file. Holes are returned as zeros.
//!
//! Invariants:
//! - every block that is returned matches its checksum;
//! - a read holds its lock, and so its map pages, until its last disk operation has completed.

use super::chunks::overlay::Held;
use super::chunks::{Chunk, Chunks};
use super::disk::{Disk, File, Op};
use super::request::{Ended, Lock};
use super::space::Space;
use super::verified::{Pass, Verified};
use super::{CACHE_TIMEOUT_TIMER, Done, EXTENT_BLOCKS, EXTENT_BYTES, PAGE_BLOCKS, StoreError, Ticket};
use crate::cache::{Cache, Hit, Piece, Version};
use shards::numbers::ByNumber;
use shards::sabotage::{Sabotage, on};
use shards::{Buf, BufMut, Io, OpId, Timestamp};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::time::Duration;
use wire::{BLOCK_BYTES, BlockCrc, BlockCrcs, ChunkId};

/// Time limit for a read from the cache. After that, the disk is asked instead.
const CACHE_TIMEOUT: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Want {
    /// For a client: blocks that are gone are an error.
    Data,
    /// For another replica: blocks that are gone are returned as such.
    Copy,
    /// Like `Copy`, but unreadable blocks are returned as gone too.
    Rescue,
    /// Only the checksums, after the blocks were verified on the disk. A pass verifies a shared block once.
    Sums(Option<Pass>),
}

/// Blocks of a chunk that are contiguous in `data` or in the journal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Run {
    first: u32,
    count: u32,
    file: File,
    offset: u64,
}

impl Run {
    fn blocks(self) -> impl Iterator<Item = Run> {
        let offset = move |n: u32| self.offset + u64::from(n) * BLOCK_BYTES as u64;
        (0..self.count).map(move |n| Run { first: self.first + n, count: 1, offset: offset(n), ..self })
    }
}

type Runs = SmallVec<[Run; 1]>;

/// A disk operation of the read with this id.
pub(super) enum ReadOp {
    Blocks(u64, Run),
    /// Shows whether the disk of an unreadable run can read anything.
    Probe(u64, Run),
    /// From the cache, with the run in `data` in case that fails. Without an id after [`CACHE_TIMEOUT`].
    Cache(Option<u64>, Run, Hit),
}

struct Read {
    id: u64,
    ticket: Ticket,
    chunk: ChunkId,
    first_block: u32,
    /// Of all blocks. The read's lock keeps them from changing.
    crcs: BlockCrcs,
    want: Want,
    /// Blocks read from `data` may be added to the cache.
    cacheable: bool,
    runs_left: u32,
    /// What was read: first block and data. Blocks in memory are added at the start, because a checkpoint may write
    /// them back before the rest is read.
    parts: SmallVec<[(u32, Buf); 1]>,
    /// Blocks that could not be read, for `Want::Rescue`.
    given_up: Vec<u32>,
    /// Runs that could not be read at first.
    doubtful: Vec<Run>,
    failed: Option<StoreError>,
    /// Set if the read is one of a pending clone. `chunk` is its original then.
    clone: Option<Box<OfClone>>,
}

struct OfClone {
    id: ChunkId,
    /// The blocks of its overlay, which replace those of the original.
    newer: Vec<(u32, Buf, BlockCrc)>,
}

impl OfClone {
    /// `None` if the original has nothing to add.
    #[cold]
    fn new(chunks: &Chunks, id: ChunkId, blocks: &Range<u32>) -> Option<Box<OfClone>> {
        let overlay = || chunks[id].overlay.range(blocks.clone());
        if overlay().count() == blocks.len() || on(Sabotage::CloneIgnoresOriginal) {
            return None;
        }
        let newer = overlay().map(|(block, newer)| match &newer.held {
            Held::Memory(bytes) => (block, bytes.clone(), newer.crc),
            Held::Journal(_) => unreachable!("such a read waits for the clone's checkpoint"),
        });
        Some(Box::new(OfClone { id, newer: newer.collect() }))
    }

    /// Leaves out the blocks that the clone has replaced: their damage is none of the clone's.
    fn needed_of(&self, runs: Runs) -> Runs {
        let mut needed = Runs::new();
        for block in runs.into_iter().flat_map(Run::blocks) {
            if self.newer.binary_search_by_key(&block.first, |(number, ..)| *number).is_err() {
                join(&mut needed, block);
            }
        }
        needed
    }
}

#[derive(Default)]
pub(super) struct Reads {
    running: ByNumber<u64, Read>,
    /// Deadlines of reads from the cache, including some that have ended.
    cache_deadlines: VecDeque<(Timestamp, OpId)>,
    pub verified: Verified,
}

impl Reads {
    /// The lowest id of the reads in progress.
    pub fn oldest(&self) -> u64 {
        self.running.keys().min().copied().unwrap_or(u64::MAX)
    }

    /// Starts a read whose map pages are in memory. Returns its result if it needs no disk.
    pub fn start(
        &mut self,
        io: &mut dyn Io,
        disk: &mut Disk,
        chunks: &mut Chunks,
        space: &Space,
        ticket: Ticket,
        chunk_id: ChunkId,
        blocks: Range<u32>,
        want: Want,
    ) -> Option<Result<Done, StoreError>> {
        let (asked, source) = (chunk_id, chunks.pending.source_of(chunk_id));
        let clone = source.and_then(|_| OfClone::new(chunks, asked, &blocks));
        let chunk_id = source.filter(|_| clone.is_some()).unwrap_or(asked);
        let (chunk, backlog) = chunks.with_backlog(chunk_id);
        let needed = |runs| if let Some(clone) = &clone { clone.needed_of(runs) } else { runs };
        let crcs: BlockCrcs = blocks.clone().map(|block| chunk.crc(block)).collect();
        let (mut runs, given_up) = match data_runs(chunk_id, chunk, blocks.start, &crcs, want) {
            Ok((runs, lost)) => (needed(runs), lost),
            Err(error) => return Some(Err(error)),
        };
        let mut cached: SmallVec<[(Run, Hit); 1]> = SmallVec::new();
        let mut cacheable = false;
        // The others must verify the disk, so they bypass the cache.
        if let (Some(cache), Want::Data | Want::Copy) = (&mut disk.cache, want) {
            for (piece, run) in std::mem::take(&mut runs).into_iter().flat_map(pieces_of) {
                match cache.find(&piece, version(chunk_id, chunk, run.first)) {
                    Some(hit) => cached.push((run, hit)),
                    None => join(&mut runs, run),
                }
            }
            cacheable = !cache.is_stream(chunk_id, &blocks);
        }
        let id = disk.fresh_id();
        if let Want::Sums(Some(pass)) = want {
            runs = self.due_in_pass(id, pass, io.now(), runs, space);
        }
        if backlog.blocks > backlog.in_memory {
            runs.extend(needed(journal_runs(chunk, &blocks)));
        }
        let mut read = Read {
            id,
            ticket,
            chunk: chunk_id,
            first_block: blocks.start,
            crcs,
            want,
            cacheable,
            runs_left: (runs.len() + cached.len()) as u32,
            parts: SmallVec::new(),
            given_up,
            doubtful: Vec::new(),
            failed: None,
            clone,
        };
        if !matches!(want, Want::Sums(_)) && backlog.in_memory > 0 {
            for (block, newer) in chunk.overlay.range(blocks.clone()) {
                if let Held::Memory(bytes) = &newer.held {
                    read.parts.push((block, bytes.clone()));
                }
            }
        }
        if read.runs_left == 0 {
            return Some(read.assemble());
        }
        let lock = Lock { blocks, writes: false };
        chunk.locks.hold(id, lock.clone());
        if asked != chunk_id {
            chunks.held(asked).locks.hold(id, lock);
        }
        self.running.insert(id, read);
        for (run, hit) in cached {
            let (file, offset) = (hit.file, hit.offset_bytes);
            let op = disk.expect(Op::Read(ReadOp::Cache(Some(id), run, hit)));
            let deadline = io.now().after(CACHE_TIMEOUT);
            if self.cache_deadlines.is_empty() {
                io.set_timer(deadline, CACHE_TIMEOUT_TIMER);
            }
            self.cache_deadlines.push_back((deadline, op));
            io.read(file, offset, run.count as usize * BLOCK_BYTES, op);
        }
        runs.into_iter().for_each(|run| read_run(io, disk, id, run));
        None
    }

    /// Leaves out the blocks of `data` that the pass has verified for another chunk.
    #[cold]
    fn due_in_pass(&mut self, id: u64, pass: Pass, now: Timestamp, runs: Runs, space: &Space) -> Runs {
        let mut blocks: Vec<Run> = runs.into_iter().flat_map(Run::blocks).collect();
        let is_shared = |extent| space.shares.of(extent) > 0;
        self.verified.retain_due(id, pass, now, &mut blocks, |block| block.offset, is_shared);
        let mut due = Runs::new();
        blocks.into_iter().for_each(|block| join(&mut due, block));
        due
    }

    /// Returns the read if this was its last operation. Fails if the disk reads nothing: an error for the read would
    /// count as damage of each chunk that is read.
    pub fn on_disk(
        &mut self,
        io: &mut dyn Io,
        disk: &mut Disk,
        chunks: &Chunks,
        op: ReadOp,
        result: io::Result<Buf>,
    ) -> Result<Option<Ended>, StoreError> {
        let id = match op {
            ReadOp::Blocks(id, _) | ReadOp::Probe(id, _) | ReadOp::Cache(Some(id), ..) => id,
            ReadOp::Cache(None, _, hit) => {
                cache_of(disk).overdue_done(hit, result.map(|_| ()));
                return Ok(None);
            }
        };
        let read = self.running.get_mut(&id).expect("a read runs until all its operations are done");
        match op {
            ReadOp::Blocks(_, run) if run.file == File::Journal => {
                read.journal_run_done(io, disk, chunks, run, result)
            }
            ReadOp::Blocks(_, run) => read.run_done(io, disk, chunks, run, result),
            ReadOp::Probe(_, run) => {
                result.map_err(|source| disk.io_error(run.file, source))?;
                read_run(io, disk, id, run);
            }
            ReadOp::Cache(_, run, hit) => {
                let intact =
                    result.map(|data| Some(data).filter(|data| read.bad_blocks(run, data).is_empty()));
                match &intact {
                    Ok(Some(data)) => read.add_part(run, data.clone()),
                    _ => read_run(io, disk, id, run),
                }
                cache_of(disk).read_done(hit, intact.map(|data| data.is_some()));
            }
        }
        if read.runs_left > 0 {
            return Ok(None);
        }
        let read = self.running.remove(&id).expect("just seen");
        if let Want::Sums(Some(_)) = read.want {
            self.verified.read_ended(id, read.failed.is_none());
        }
        let clone = read.clone.as_ref().map(|clone| clone.id);
        Ok(Some(Ended { ticket: read.ticket, chunk: read.chunk, clone, id, result: read.assemble() }))
    }

    /// Reads from `data` what the cache has not returned in time, so that a stalling SSD does not delay reads.
    pub fn time_out_cache_reads(&mut self, io: &mut dyn Io, disk: &mut Disk) {
        while let Some(&(deadline, op)) = self.cache_deadlines.front() {
            if deadline > io.now() {
                return io.set_timer(deadline, CACHE_TIMEOUT_TIMER);
            }
            self.cache_deadlines.pop_front();
            // Most have completed in time.
            if let Some(op) = disk.in_flight(op) {
                let Op::Read(ReadOp::Cache(id, run, _)) = op else {
                    unreachable!("only these have a deadline")
                };
                let (id, run) = (id.take().expect("a read times out once"), *run);
                cache_of(disk).read_is_overdue();
                read_run(io, disk, id, run);
            }
        }
    }
}

impl Read {
    fn crcs_of(&self, run: Run) -> &[BlockCrc] {
        &self.crcs[(run.first - self.first_block) as usize..][..run.count as usize]
    }

    fn add_part(&mut self, run: Run, data: Buf) {
        self.runs_left -= 1;
        self.parts.push((run.first, data));
    }

    /// Reads `runs` in place of one that is in progress.
    fn replace_run(&mut self, io: &mut dyn Io, disk: &mut Disk, runs: impl Iterator<Item = Run>) {
        self.runs_left -= 1;
        for run in runs {
            self.runs_left += 1;
            read_run(io, disk, self.id, run);
        }
    }

    fn journal_run_done(
        &mut self,
        io: &mut dyn Io,
        disk: &mut Disk,
        chunks: &Chunks,
        run: Run,
        result: io::Result<Buf>,
    ) {
        // Meanwhile, a checkpoint may have written these blocks to `data`, and the journal may have reused their space.
        let chunk = &chunks[self.chunk];
        let in_journal = journal_runs(chunk, &(run.first..run.first + run.count));
        if in_journal[..] == [run] {
            return self.run_done(io, disk, chunks, run, result);
        }
        let written = data_runs(self.chunk, chunk, run.first, self.crcs_of(run), Want::Copy);
        let (in_data, _) = written.expect("a block that was in the journal has an extent");
        self.replace_run(io, disk, in_data.into_iter().chain(in_journal));
    }

    /// Verifies blocks that were read from `data` or from the journal.
    fn run_done(
        &mut self,
        io: &mut dyn Io,
        disk: &mut Disk,
        chunks: &Chunks,
        run: Run,
        result: io::Result<Buf>,
    ) {
        let data = match result {
            Ok(data) => data,
            Err(source) => return self.run_failed(io, disk, run, source),
        };
        assert_eq!(data.len(), run.count as usize * BLOCK_BYTES, "the driver returns reads in full length");
        let bad = self.bad_blocks(run, &data);
        if bad.is_empty() {
            if self.cacheable && run.file == File::Data {
                offer_to_cache(io, cache_of(disk), self.chunk, &chunks[self.chunk], run, &data);
            }
            self.add_part(run, data);
        } else if self.want == Want::Rescue {
            let mut rest = BufMut::from_slice(&data);
            for block in &bad {
                rest[(block - run.first) as usize * BLOCK_BYTES..][..BLOCK_BYTES].fill(0);
            }
            self.given_up.extend(bad);
            self.add_part(run, rest.freeze());
        } else {
            self.failed = Some(StoreError::Checksum { chunk: self.chunk, block: bad[0] });
            self.runs_left -= 1;
        }
    }

    /// Blocks of a run whose data does not match their checksums.
    fn bad_blocks(&self, run: Run, data: &Buf) -> Vec<u32> {
        let mut bad = Vec::new();
        for ((block, crc), bytes) in (run.first..).zip(self.crcs_of(run)).zip(data.chunks_exact(BLOCK_BYTES))
        {
            if !crc.matches(bytes) && !on(Sabotage::TrustDisk) {
                bad.push(block);
            }
        }
        bad
    }

    fn run_failed(&mut self, io: &mut dyn Io, disk: &mut Disk, run: Run, source: io::Error) {
        if self.want == Want::Rescue && run.count > 1 {
            // At least one of the blocks is unreadable: read each separately.
            self.replace_run(io, disk, run.blocks());
        } else if !self.doubtful.contains(&run) {
            self.doubtful.push(run);
            disk.probe(io, run.file, Op::Read(ReadOp::Probe(self.id, run)));
        } else if self.want == Want::Rescue {
            self.given_up.push(run.first);
            self.runs_left -= 1;
        } else {
            self.failed = Some(disk.io_error(run.file, source));
            self.runs_left -= 1;
        }
    }

    fn assemble(mut self) -> Result<Done, StoreError> {
        if let Some(error) = self.failed {
            return Err(error);
        }
        let (start, mut crcs) = (self.first_block, self.crcs);
        if on(Sabotage::TrustDisk) {
            for (first, part) in &self.parts {
                let new = part.chunks(BLOCK_BYTES).map(BlockCrc::of);
                crcs.iter_mut().skip((first - start) as usize).zip(new).for_each(|(crc, new)| *crc = new);
            }
        }
        if matches!(self.want, Want::Sums(_)) {
            return Ok(Done::Sums { crcs });
        }
        for block in &self.given_up {
            crcs[(block - start) as usize] = BlockCrc::GONE;
        }
        if let Some(clone) = self.clone {
            for (block, bytes, crc) in clone.newer {
                crcs[(block - start) as usize] = crc;
                self.parts.push((block, bytes));
            }
        }
        let len = crcs.len() * BLOCK_BYTES;
        if self.parts.len() == 1 && self.parts[0].1.len() == len {
            let (_, data) = self.parts.pop().expect("one part");
            return Ok(Done::Read { data, crcs });
        }
        // Only what the parts leave out is zeroed, as far as they come in order. All before `filled` is set.
        let (mut data, mut filled) = (BufMut::scratch(len), 0);
        for (first, part) in &self.parts {
            let at = (first - start) as usize * BLOCK_BYTES;
            data[filled.min(at)..at].fill(0);
            data[at..][..part.len()].copy_from_slice(part);
            filled = filled.max(at + part.len());
        }
        data[filled..].fill(0);
        Ok(Done::Read { data: data.freeze(), crcs })
    }
}

fn read_run(io: &mut dyn Io, disk: &mut Disk, id: u64, run: Run) {
    disk.read(io, run.file, run.offset, run.count as usize * BLOCK_BYTES, Op::Read(ReadOp::Blocks(id, run)));
}

/// What must be read from `data`, with neighbours joined, and for `Want::Rescue` the blocks that are lost. Otherwise it
/// fails if one of the blocks is unavailable.
fn data_runs(
    id: ChunkId,
    chunk: &Chunk,
    first_block: u32,
    crcs: &[BlockCrc],
    want: Want,
) -> Result<(Runs, Vec<u32>), StoreError> {
    let (mut runs, mut lost) = (Runs::new(), Vec::new());
    for (block, &crc) in (first_block..).zip(crcs) {
        if crc == BlockCrc::GONE && want == Want::Data {
            return Err(StoreError::Gone { chunk: id, block });
        }
        if crc == BlockCrc::HOLE || chunk.waiting(block).is_some() {
            continue;
        }
        match chunk.place(block / EXTENT_BLOCKS) {
            Some(place) => {
                join(&mut runs, Run { first: block, count: 1, file: File::Data, offset: place.offset(block) })
            }
            // It has a checksum but no extent: its map page was lost.
            None if want == Want::Rescue => lost.push(block),
            None => return Err(StoreError::Checksum { chunk: id, block }),
        }
    }
    Ok((runs, lost))
}

/// What must be read from the journal.
fn journal_runs(chunk: &Chunk, blocks: &Range<u32>) -> Runs {
    let mut runs = Runs::new();
    for (first, newer) in chunk.overlay.range(blocks.clone()) {
        if let Held::Journal(offset) = newer.held {
            join(&mut runs, Run { first, count: 1, file: File::Journal, offset });
        }
    }
    runs
}

fn cache_of(disk: &mut Disk) -> &mut Cache {
    disk.cache.as_mut().expect("a store keeps its cache, even if that has turned itself off")
}

fn offer_to_cache(io: &mut dyn Io, cache: &mut Cache, id: ChunkId, chunk: &Chunk, run: Run, data: &Buf) {
    for (Piece { blocks, .. }, Run { first, count, .. }) in pieces_of(run) {
        // Look up each extent again: a checkpoint may have copied some of them since the read began.
        if let (Some(place), Some(version)) = (chunk.place(first / EXTENT_BLOCKS), version(id, chunk, first))
        {
            let at = (first - run.first) as usize * BLOCK_BYTES;
            cache.offer(
                io,
                &Piece { unit: place.holder(first), blocks },
                version,
                data.slice(at..at + count as usize * BLOCK_BYTES),
            );
        }
    }
}

/// The version of a block's map page; `None` if the page has changed since a checkpoint wrote it.
fn version(id: ChunkId, chunk: &Chunk, block: u32) -> Option<Version> {
    let number = block / PAGE_BLOCKS;
    let page = chunk.pages.get(number).filter(|_| chunk.dirty >> number & 1 == 0)?;
    Some(Version { chunk: id, round: page.checkpoint.0 })
}

/// Adds a run of the same file, merging it with the last one if they are contiguous.
fn join(runs: &mut Runs, run: Run) {
    match runs.last_mut() {
        Some(last)
            if last.first + last.count == run.first
                && last.offset + u64::from(last.count) * BLOCK_BYTES as u64 == run.offset =>
        {
            last.count += run.count;
        }
        _ => runs.push(run),
    }
}

/// Splits a run by extents of `data`.
fn pieces_of(mut rest: Run) -> impl Iterator<Item = (Piece, Run)> {
    std::iter::from_fn(move || {
        let within = (rest.offset % EXTENT_BYTES / BLOCK_BYTES as u64) as u32;
        let count = rest.count.min(EXTENT_BLOCKS - within);
        let piece = Piece { unit: (rest.offset / EXTENT_BYTES) as u32, blocks: within..within + count };
        let run = Run { count, ..rest };
        (rest.first, rest.count) = (rest.first + count, rest.count - count);
        rest.offset += u64::from(count) * BLOCK_BYTES as u64;
        (count > 0).then_some((piece, run))
    })
}
