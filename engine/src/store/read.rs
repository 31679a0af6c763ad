//! Reads: from the overlay first, then the read cache, then the data file. Holes are returned as zeros.
//!
//! Invariants:
//! - every block that is returned matches its checksum;
//! - a read holds its lock, and so its map pages, until its last disk operation has completed.

use super::chunks::overlay::Held;
use super::chunks::{Chunk, Chunks};
use super::disk::{Disk, File, Op};
use super::payload::{self, Payload, Pieces};
use super::request::{Ended, Lock};
use super::space::Space;
use super::verified::{Pass, Verified};
use super::{CACHE_TIMEOUT_TIMER, Done, EXTENT_BLOCKS, EXTENT_BYTES, PAGE_BLOCKS, Parts, StoreError, Ticket};
use crate::cache::{Cache, Hit, Piece, Version};
use crate::handle::ChunkHandle;
use crate::records::Records;
use shards::mutant::{Mutant, on};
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
    fn is_followed_by(&self, next: Run) -> bool {
        self.file == next.file
            && self.first + self.count == next.first
            && self.offset + u64::from(self.count) * BLOCK_BYTES as u64 == next.offset
    }

    fn blocks(self) -> impl Iterator<Item = Run> {
        let offset = move |n: u32| self.offset + u64::from(n) * BLOCK_BYTES as u64;
        (0..self.count).map(move |n| Run { first: self.first + n, count: 1, offset: offset(n), ..self })
    }
}

type Runs = SmallVec<[Run; 4]>;

/// Where a block of a chunk is.
enum Location<'a> {
    Hole,
    Memory(&'a Buf),
    Disk(Run),
    /// It has a checksum but no extent: its map page was lost.
    Lost,
}

/// The place of a read in the table of those in progress.
type ReadKey = usize;

/// A disk operation of a read.
pub(super) enum ReadOp {
    Blocks(ReadKey, Run),
    /// Shows whether the disk of an unreadable run can read anything.
    Probe(ReadKey, Run),
    /// From the cache, with the run in `data` in case that fails. Without a key after [`CACHE_TIMEOUT`].
    Cache(Option<ReadKey>, Run, Hit),
}

/// A read in progress. It stays in its place until it ends.
struct Read {
    key: ReadKey,
    /// Of its lock. Later reads have higher ones.
    id: u64,
    ticket: Ticket,
    chunk: ChunkHandle,
    first_block: u32,
    /// Of all blocks. The read's lock keeps them from changing.
    crcs: BlockCrcs,
    want: Want,
    /// Blocks read from `data` may be added to the cache.
    cacheable: bool,
    runs_left: u32,
    /// What was read: first block and data. Blocks in memory are added at the start, because a checkpoint may write
    /// them back before the rest is read.
    parts: Pieces,
    trouble: Option<Box<Trouble>>,
    /// Set if the read is one of a pending clone. `chunk` is its original then.
    clone: Option<Box<OfClone>>,
}

/// What has gone wrong with a read.
#[derive(Default)]
struct Trouble {
    /// Blocks that could not be read, for `Want::Rescue`.
    given_up: Vec<u32>,
    /// Runs that could not be read at first.
    unconfirmed: Vec<Run>,
    failed: Option<StoreError>,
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
        if overlay().count() == blocks.len() || on(Mutant::CloneIgnoresOriginal) {
            return None;
        }
        let newer = overlay().map(|(block, newer)| match &newer.held {
            Held::Memory(bytes) => (block, bytes.clone(), newer.crc),
            _ => unreachable!("such a read waits for the clone's checkpoint"),
        });
        Some(Box::new(OfClone { id, newer: newer.collect() }))
    }

    fn replaces(&self, block: u32) -> bool {
        self.newer.binary_search_by_key(&block, |(number, ..)| *number).is_ok()
    }

    /// Leaves out the blocks that the clone has replaced: their damage is none of the clone's.
    fn needed_of(&self, runs: Runs) -> Runs {
        let mut needed = Runs::new();
        for block in runs.into_iter().flat_map(Run::blocks) {
            if !self.replaces(block.first) {
                join(&mut needed, block);
            }
        }
        needed
    }
}

#[derive(Default)]
pub(super) struct Reads {
    running: Records<Read>,
    /// Deadlines of reads from the cache, including some that have ended.
    cache_deadlines: VecDeque<(Timestamp, OpId)>,
    pub verified: Verified,
}

impl Reads {
    /// The lowest id of the reads in progress.
    pub fn oldest(&self) -> u64 {
        self.running.values().map(|read| read.id).min().unwrap_or(u64::MAX)
    }

    /// Starts a read whose map pages are in memory. Returns its result if it needs no disk.
    #[inline]
    pub fn start(
        &mut self,
        parts: &mut Parts,
        ticket: Ticket,
        asked: ChunkHandle,
        blocks: Range<u32>,
        want: Want,
    ) -> Option<Result<Done, StoreError>> {
        let Parts { io, disk, chunks, space, .. } = parts;
        let source = chunks.pending.source_of(asked.id);
        let clone = source.and_then(|_| OfClone::new(chunks, asked.id, &blocks));
        let is_of_clone = clone.is_some();
        let chunk = chunks.held(source.filter(|_| is_of_clone).map_or(asked, ChunkHandle::from));
        let id = disk.fresh_id();
        let (key, read) = self.running.insert_with(|key| Read {
            key,
            id,
            ticket,
            chunk: chunk.handle(),
            first_block: blocks.start,
            crcs: BlockCrcs::new(),
            want,
            cacheable: false,
            runs_left: 0,
            parts: SmallVec::new(),
            trouble: None,
            clone,
        });
        let mut runs = Runs::new();
        read.locate(chunk, blocks.clone(), &mut runs);
        let is_plain = want == Want::Data && !is_of_clone && disk.cache.is_none();
        match runs[..] {
            [run] if is_plain && run.count as usize == blocks.len() => {
                read.runs_left = 1;
                read_run(*io, disk, key, run);
            }
            _ => self.start_runs(*io, disk, chunk, space, key, runs),
        }
        if self.running[key].runs_left == 0 {
            return Some(self.running.take(key).take_result());
        }
        let lock = Lock { blocks, writes: false };
        chunk.locks.hold(id, lock.clone());
        if is_of_clone {
            chunks.held(asked).locks.hold(id, lock);
        }
        None
    }

    /// Starts a read that has several sources or none: holes, memory, the cache, or scattered extents.
    #[inline(never)]
    fn start_runs(
        &mut self,
        io: &mut dyn Io,
        disk: &mut Disk,
        chunk: &Chunk,
        space: &Space,
        key: ReadKey,
        mut runs: Runs,
    ) {
        let Read { id, want, ref clone, .. } = self.running[key];
        if let Some(clone) = clone {
            runs = clone.needed_of(runs);
        }
        if let Want::Sums(Some(pass)) = want {
            runs = self.due_in_pass(id, pass, io.now(), runs, chunk, space);
        }
        let read = &mut self.running[key];
        let blocks = read.first_block..read.first_block + read.crcs.len() as u32;
        let sources = match (&mut disk.cache, want) {
            (Some(cache), Want::Data | Want::Copy) if !read.has_failed() => {
                let sources = find_in_cache(cache, chunk, runs);
                read.cacheable = !cache.is_stream(chunk.id, &blocks);
                sources
            }
            // The others must verify the disk, so they bypass the cache.
            _ => runs.into_iter().map(|run| (run, None)).collect(),
        };
        read.runs_left = sources.len() as u32;
        let is_payload = !sources.is_empty() && read.clone.is_none() && !matches!(want, Want::Sums(_));
        let mut payload = is_payload.then(|| Payload::new(blocks.clone(), std::mem::take(&mut read.parts)));
        for (run, hit) in sources {
            let buffer = match &mut payload {
                Some(payload) => payload.window(run.first..run.first + run.count, &mut read.parts),
                None => BufMut::for_disk(run.count as usize * BLOCK_BYTES),
            };
            let Some(hit) = hit else {
                disk.read_into(io, run.file, run.offset, buffer, Op::Read(ReadOp::Blocks(key, run)));
                continue;
            };
            let Hit { file, offset_bytes, .. } = hit;
            let op = disk.expect(Op::Read(ReadOp::Cache(Some(key), run, hit)));
            let deadline = io.now().after(CACHE_TIMEOUT);
            if self.cache_deadlines.is_empty() {
                io.set_timer(deadline, CACHE_TIMEOUT_TIMER);
            }
            self.cache_deadlines.push_back((deadline, op));
            io.read_into(file, offset_bytes, buffer, op);
        }
        if let Some(mut payload) = payload {
            payload.fill_up_to(blocks.end, &mut read.parts);
        }
    }

    /// Leaves out the blocks of `data` that the pass has verified for another chunk.
    #[cold]
    fn due_in_pass(
        &mut self,
        id: u64,
        pass: Pass,
        now: Timestamp,
        runs: Runs,
        chunk: &Chunk,
        space: &Space,
    ) -> Runs {
        let (mut blocks, in_journal): (Vec<Run>, Vec<Run>) =
            runs.into_iter().flat_map(Run::blocks).partition(|block| block.file == File::Data);
        let shares_pages = blocks.iter().any(|block| chunk.shares_page_of(block.first / EXTENT_BLOCKS));
        let is_shared = |extent| shares_pages || space.shares.of(extent) > 0;
        self.verified.retain_due(id, pass, now, &mut blocks, |block| block.offset, is_shared);
        let mut due = Runs::new();
        blocks.into_iter().chain(in_journal).for_each(|block| join(&mut due, block));
        due
    }

    /// Returns the read if this was its last operation. Fails if the disk reads nothing: an error for the read would
    /// count as damage of each chunk that is read.
    #[inline]
    pub fn on_disk(
        &mut self,
        io: &mut dyn Io,
        disk: &mut Disk,
        chunks: &Chunks,
        op: ReadOp,
        result: io::Result<Buf>,
    ) -> Result<Option<Ended>, StoreError> {
        let key = match op {
            ReadOp::Blocks(key, _) | ReadOp::Probe(key, _) | ReadOp::Cache(Some(key), ..) => key,
            ReadOp::Cache(None, _, hit) => {
                cache_of(disk).overdue_done(hit, result.map(|_| ()));
                return Ok(None);
            }
        };
        let read = &mut self.running[key];
        match op {
            ReadOp::Blocks(_, run) if run.file == File::Journal => {
                read.journal_run_done(io, disk, chunks, run, result)
            }
            ReadOp::Blocks(_, run) => read.run_done(io, disk, chunks, run, result),
            ReadOp::Probe(_, run) => {
                result.map_err(|source| disk.io_error(run.file, source))?;
                read_run(io, disk, key, run);
            }
            ReadOp::Cache(_, run, hit) => {
                let intact =
                    result.map(|data| Some(data).filter(|data| read.bad_blocks(run, data).next().is_none()));
                match &intact {
                    Ok(Some(data)) => read.add_part(run, data.clone()),
                    _ => read_run(io, disk, key, run),
                }
                cache_of(disk).read_done(hit, intact.map(|data| data.is_some()));
            }
        }
        if read.runs_left > 0 {
            return Ok(None);
        }
        if let Want::Sums(Some(_)) = read.want {
            self.verified.read_ended(read.id, !read.has_failed());
        }
        let clone = read.clone.as_ref().map(|clone| clone.id);
        let ended =
            Ended { ticket: read.ticket, chunk: read.chunk, clone, id: read.id, result: read.take_result() };
        self.running.remove(key);
        Ok(Some(ended))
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
                let Op::Read(ReadOp::Cache(key, run, _)) = op else {
                    unreachable!("only these have a deadline")
                };
                let key = key.take().expect("a read times out once");
                let run = *run;
                cache_of(disk).read_is_overdue();
                read_run(io, disk, key, run);
            }
        }
    }
}

impl Read {
    /// Notes the checksum of each block, takes those that are in memory, and lists what the disks must return, with
    /// neighbours joined. It lists nothing if the read fails.
    #[inline]
    fn locate(&mut self, chunk: &Chunk, blocks: Range<u32>, runs: &mut Runs) {
        if blocks.len() > self.crcs.inline_size() {
            self.crcs.grow(blocks.len());
        }
        for block in blocks {
            let (crc, location) = location_of(chunk, block);
            self.crcs.push(crc);
            match location {
                _ if crc == BlockCrc::GONE && self.want == Want::Data => {
                    self.trouble().failed = Some(StoreError::Gone { chunk: chunk.id, block });
                    return runs.clear();
                }
                Location::Disk(run) => join(runs, run),
                Location::Memory(bytes) => self.parts.push((block, bytes.clone())),
                Location::Hole => {}
                Location::Lost if self.want == Want::Rescue => self.trouble().given_up.push(block),
                Location::Lost => {
                    self.trouble().failed = Some(StoreError::Checksum { chunk: chunk.id, block });
                    return runs.clear();
                }
            }
        }
    }

    #[cold]
    fn trouble(&mut self) -> &mut Trouble {
        self.trouble.get_or_insert_default()
    }

    fn has_failed(&self) -> bool {
        self.trouble.as_ref().is_some_and(|trouble| trouble.failed.is_some())
    }

    fn crcs_of(&self, run: Run) -> &[BlockCrc] {
        &self.crcs[(run.first - self.first_block) as usize..][..run.count as usize]
    }

    #[inline]
    fn add_part(&mut self, run: Run, data: Buf) {
        self.runs_left -= 1;
        self.parts.push((run.first, data));
    }

    /// Reads `runs` in place of one that is in progress.
    fn replace_run(&mut self, io: &mut dyn Io, disk: &mut Disk, runs: impl Iterator<Item = Run>) {
        self.runs_left -= 1;
        for run in runs {
            self.runs_left += 1;
            read_run(io, disk, self.key, run);
        }
    }

    #[inline(never)]
    fn journal_run_done(
        &mut self,
        io: &mut dyn Io,
        disk: &mut Disk,
        chunks: &Chunks,
        run: Run,
        result: io::Result<Buf>,
    ) {
        // Meanwhile, a checkpoint may have written these blocks to `data`, and the journal may have reused their space.
        let mut runs = Runs::new();
        for block in run.first..run.first + run.count {
            match location_of(&chunks[self.chunk], block).1 {
                Location::Disk(run) => join(&mut runs, run),
                Location::Hole => {}
                Location::Memory(_) | Location::Lost => {
                    unreachable!("a block that was in the journal has an extent")
                }
            }
        }
        match runs[..] == [run] {
            true => self.run_done(io, disk, chunks, run, result),
            false => self.replace_run(io, disk, runs.into_iter()),
        }
    }

    /// Verifies blocks that were read from `data` or from the journal.
    #[inline(always)]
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
        if self.bad_blocks(run, &data).next().is_some() {
            return self.run_damaged(run, &data);
        }
        if self.cacheable && run.file == File::Data {
            offer_to_cache(io, cache_of(disk), self.chunk.id, &chunks[self.chunk], run, &data);
        }
        self.add_part(run, data);
    }

    #[cold]
    fn run_damaged(&mut self, run: Run, data: &Buf) {
        let bad: Vec<u32> = self.bad_blocks(run, data).collect();
        if self.want == Want::Rescue {
            let mut rest = BufMut::from_slice(data);
            for block in &bad {
                rest[(block - run.first) as usize * BLOCK_BYTES..][..BLOCK_BYTES].fill(0);
            }
            self.trouble().given_up.extend(bad);
            self.add_part(run, rest.freeze());
        } else {
            self.trouble().failed = Some(StoreError::Checksum { chunk: self.chunk.id, block: bad[0] });
            self.runs_left -= 1;
        }
    }

    /// Blocks of a run whose data does not match their checksums.
    #[inline]
    fn bad_blocks(&self, run: Run, data: &Buf) -> impl Iterator<Item = u32> {
        let blocks = self.crcs_of(run).iter().zip(data.as_chunks::<BLOCK_BYTES>().0).enumerate();
        blocks
            .filter(|(_, (crc, bytes))| !crc.matches(*bytes) && !on(Mutant::TrustDisk))
            .map(move |(n, _)| run.first + n as u32)
    }

    #[cold]
    fn run_failed(&mut self, io: &mut dyn Io, disk: &mut Disk, run: Run, source: io::Error) {
        if self.want == Want::Rescue && run.count > 1 {
            // At least one of the blocks is unreadable: read each separately.
            self.replace_run(io, disk, run.blocks());
        } else if !self.trouble().unconfirmed.contains(&run) {
            self.trouble().unconfirmed.push(run);
            disk.probe(io, run.file, Op::Read(ReadOp::Probe(self.key, run)));
        } else if self.want == Want::Rescue {
            self.trouble().given_up.push(run.first);
            self.runs_left -= 1;
        } else {
            self.trouble().failed = Some(disk.io_error(run.file, source));
            self.runs_left -= 1;
        }
    }

    #[inline(always)]
    fn take_result(&mut self) -> Result<Done, StoreError> {
        if self.trouble.is_some() || self.clone.is_some() || on(Mutant::TrustDisk) {
            self.amend()?;
        }
        let crcs = std::mem::take(&mut self.crcs);
        Ok(match self.want {
            Want::Sums(_) => Done::Sums { crcs },
            _ => Done::Read { data: payload::join(&mut self.parts, self.first_block, crcs.len()), crcs },
        })
    }

    /// Fails the read, or puts in the blocks that were given up and those of a pending clone.
    #[cold]
    fn amend(&mut self) -> Result<(), StoreError> {
        let trouble = self.trouble.take().unwrap_or_default();
        if let Some(error) = trouble.failed {
            return Err(error);
        }
        let start = self.first_block;
        if on(Mutant::TrustDisk) {
            for (first, part) in &self.parts {
                let new = part.chunks(BLOCK_BYTES).map(BlockCrc::of);
                self.crcs
                    .iter_mut()
                    .skip((first - start) as usize)
                    .zip(new)
                    .for_each(|(crc, new)| *crc = new);
            }
        }
        for block in trouble.given_up {
            self.crcs[(block - start) as usize] = BlockCrc::GONE;
        }
        if let Some(clone) = self.clone.take() {
            // The original's blocks in memory are the only parts that the clone's can overlap.
            self.parts.retain(|(first, _)| !clone.replaces(*first));
            for (block, bytes, crc) in clone.newer {
                self.crcs[(block - start) as usize] = crc;
                self.parts.push((block, bytes));
            }
        }
        Ok(())
    }
}

fn read_run(io: &mut dyn Io, disk: &mut Disk, key: ReadKey, run: Run) {
    disk.read(io, run.file, run.offset, run.count as usize * BLOCK_BYTES, Op::Read(ReadOp::Blocks(key, run)));
}

/// The checksum of a block whose map page is in memory, and where its data is.
#[inline(always)]
fn location_of(chunk: &Chunk, block: u32) -> (BlockCrc, Location<'_>) {
    let on_disk = |file, offset| Location::Disk(Run { first: block, count: 1, file, offset });
    if let Some(newer) = chunk.waiting(block) {
        return match &newer.held {
            Held::Memory(bytes) => (newer.crc, Location::Memory(bytes)),
            Held::Journal(offset) => (newer.crc, on_disk(File::Journal, *offset)),
            Held::Direct { block, .. } => (newer.crc, on_disk(File::Physical, block * BLOCK_BYTES as u64)),
        };
    }
    match (chunk.stored_crc(block), chunk.place(block / EXTENT_BLOCKS)) {
        (BlockCrc::HOLE, _) => (BlockCrc::HOLE, Location::Hole),
        (crc, Some(place)) => (crc, on_disk(File::Data, place.offset(block))),
        (crc, None) => (crc, Location::Lost),
    }
}

/// Splits runs into those that the cache has and the rest, in order.
fn find_in_cache(cache: &mut Cache, chunk: &Chunk, runs: Runs) -> SmallVec<[(Run, Option<Hit>); 4]> {
    let mut sources: SmallVec<[(Run, Option<Hit>); 4]> = SmallVec::new();
    for (piece, run) in runs.into_iter().flat_map(pieces_of) {
        let hit = (run.file == File::Data)
            .then(|| cache.find(&piece, version(chunk.id, chunk, run.first)))
            .flatten();
        match sources.last_mut() {
            Some((last, None)) if hit.is_none() && last.is_followed_by(run) => last.count += run.count,
            _ => sources.push((run, hit)),
        }
    }
    sources
}

fn cache_of(disk: &mut Disk) -> &mut Cache {
    disk.cache.as_mut().expect("a store keeps its cache, even if that has turned itself off")
}

#[inline(never)]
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

/// Adds a run, merging it with the last one if they are contiguous.
#[inline]
fn join(runs: &mut Runs, run: Run) {
    match runs.last_mut() {
        Some(last) if last.is_followed_by(run) => last.count += run.count,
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
