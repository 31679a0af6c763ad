//! Writes, discards, no-op writes, deletes and records of clones, from their start until they have taken effect in memory.
//!
//! A write is split into whole extents (large path: they go to new extents of `data`, with one record per 1 MiB) and
//! the rest (small path: journal records with the payload). All parts are written at the same time. The write is done
//! when all records are durable in the journal and, for extents, the data file is synced. On a busy shard the small
//! path is direct (direct/): its blocks go to free blocks of `data`, and its records name these.
//!
//! Invariants:
//! - memory changes only when a write is durable, all at once;
//! - the journal is not trimmed beyond the first record of a write that has not taken effect.

use super::chunks::overlay::{Backlog, Held, NewBlock, max_blocks_in_memory};
use super::chunks::{Awaited, Chunk, Chunks};
use super::direct::{BatchKey, Batches};
use super::disk::{Disk, File, Op};
use super::order::Order;
use super::pages::Place;
use super::record::{BorrowedKind, Kind, PhysicalBlocks, Record};
use super::request::Lock;
use super::space::admission::{Admission, Needs};
use super::space::{Extents, Space};
use super::{
    EXTENT_BLOCKS, EXTENT_BYTES, Parts, StoreError, Ticket, WriteOp, WriteVersion, pages_of, sharing,
};
use crate::handle::ChunkHandle;
use crate::records::Records;
use shards::journal::{Full, PayloadCheck, Position, Urgency};
use shards::{Buf, Durability, Io};
use smallvec::{SmallVec, smallvec};
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use wire::{BLOCK_BYTES, BlockCrcs, ChunkId, Sequence};

/// Maximum number of blocks in one record of a large write.
const MAX_RECORD_BLOCKS: u32 = 256;
/// The same for a small write. No range without a whole extent is longer.
const MAX_SMALL_BLOCKS: u32 = 2 * (EXTENT_BLOCKS - 1);

/// All records of a write must fit into the journal together, so it may fill at most this part of it.
const JOURNAL_PARTS: u64 = 8;

/// The place of a mutation in the table of those in progress. It is also the token of its records in the journal.
pub(super) type WriteKey = usize;

/// An operation on `data` for large and direct writes.
pub(super) enum DataOp {
    Write(WriteKey),
    Direct(BatchKey),
    /// One sync serves all writes whose data was written during the previous one.
    Sync(Vec<WriteKey>),
}

/// A mutation in progress. It stays in its place until it ends, and its records are encoded from there.
struct Write {
    /// Of its lock.
    id: u64,
    ticket: Ticket,
    chunk: ChunkHandle,
    version: WriteVersion,
    /// What its last record completes.
    complete: Sequence,
    blocks: Range<u32>,
    /// The journal has taken all its records.
    is_appended: bool,
    /// Records that the journal has taken and that are not durable yet, plus one for the data until it is written and
    /// synced.
    parts_left: u32,
    /// Position of the first record.
    first_position: Option<Position>,
    change: Change,
}

/// How to change memory once the mutation is durable.
enum Change {
    Data(Data),
    Discard,
    NoOp,
    Clone {
        from: ChunkId,
    },
    Delete,
    /// A write whose data found no space, and the extents and blocks that it had taken.
    Failed(Placed, PhysicalBlocks),
}

/// Where the whole extents of a write are in `data`, in order.
type Placed = SmallVec<[u32; 4]>;

struct Data {
    payload: Buf,
    crcs: BlockCrcs,
    /// The blocks on the large path.
    whole: Range<u32>,
    placed: Placed,
    /// What the journal has not taken yet.
    unrecorded: Pieces,
    /// Offsets of the durable payloads in the journal's file, or the physical block of each small one if it `is_direct`.
    small_at: PhysicalBlocks,
    is_direct: bool,
    /// Its extents are durable only after a sync.
    needs_sync: bool,
    /// Extents that the small blocks may need when they are written back.
    small_extents: u64,
    data_writes_left: u32,
    /// A write to `data` found the file system full.
    found_no_space: bool,
}

/// Cuts the blocks of a write into those of its records: first the small pieces before and after its whole extents, then
/// these.
#[derive(Clone)]
struct Pieces {
    before: Range<u32>,
    after: Range<u32>,
    whole: Range<u32>,
}

impl Pieces {
    fn new(blocks: &Range<u32>, whole: &Range<u32>) -> Pieces {
        Pieces { before: blocks.start..whole.start, after: whole.end..blocks.end, whole: whole.clone() }
    }

    #[inline]
    fn next_small(&mut self) -> Option<Range<u32>> {
        cut_off(&mut self.before, MAX_SMALL_BLOCKS).or_else(|| cut_off(&mut self.after, MAX_SMALL_BLOCKS))
    }

    fn next_large(&mut self) -> Option<Range<u32>> {
        cut_off(&mut self.whole, MAX_RECORD_BLOCKS)
    }

    fn is_empty(&self) -> bool {
        self.before.is_empty() && self.after.is_empty() && self.whole.is_empty()
    }
}

/// A mutation that has taken effect or failed, and the lock that it still holds.
pub(super) struct WriteEnded {
    pub ticket: Ticket,
    pub chunk: ChunkHandle,
    pub id: u64,
    pub found_no_space: bool,
}

#[derive(Default)]
pub(super) struct Writes {
    running: Records<Write>,
    pub order: Order,
    /// Writes whose records did not fit into the journal, in order.
    stalled: VecDeque<WriteKey>,
    /// Large writes that need the next sync, and whether one is running.
    to_sync: Vec<WriteKey>,
    is_syncing: bool,
    pub batches: Batches,
    /// All batches of the journal that begin before this are durable.
    durable_before: Position,
    /// The last record; kept to reuse its memory.
    encoded: Vec<u8>,
}

impl Writes {
    /// After recovery, with the end of the journal.
    pub fn new(durable_before: Position) -> Writes {
        Writes { durable_before, ..Writes::default() }
    }

    pub fn durable_before(&self) -> Position {
        self.durable_before
    }

    /// All records before this position have taken effect in memory.
    pub fn applied_before(&self) -> Position {
        self.running.values().filter_map(|w| w.first_position).fold(self.durable_before, Position::min)
    }

    /// Number of writes that wait for space in the journal.
    pub fn stalled(&self) -> usize {
        self.stalled.len()
    }

    #[inline]
    pub fn in_progress(&self) -> usize {
        self.running.len()
    }

    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    // ---- starting ----

    /// Starts a write that was admitted with these needs.
    #[inline]
    pub fn start_write(&mut self, parts: &mut Parts, ticket: Ticket, op: WriteOp, needs: &Needs) {
        let WriteOp { chunk, version, payload, crcs, .. } = op;
        let first = op.offset_bytes / BLOCK_BYTES as u32;
        let blocks = first..first + crcs.len() as u32;
        let mut whole = if needs.is_all_small { first..first } else { whole_extents(&blocks) };
        whole.end -= needs.diverted_extents * EXTENT_BLOCKS;
        let is_large = !whole.is_empty();
        let unrecorded = Pieces::new(&blocks, &whole);
        let data = || Data {
            payload,
            crcs,
            unrecorded,
            whole,
            placed: Placed::new(),
            small_at: SmallVec::new(),
            is_direct: needs.is_direct,
            needs_sync: false,
            small_extents: needs.small_extents,
            data_writes_left: 0,
            found_no_space: false,
        };
        let key = self.add(parts, ticket, chunk, version, blocks, || Change::Data(data()));
        if is_large {
            self.running[key].write_extents(parts, key);
        }
        if needs.is_direct {
            self.running[key].write_blocks(parts.space, &mut self.batches, key);
        }
        if !self.stalled.is_empty() || self.append(parts.io, parts.disk, parts.chunks, key).is_err() {
            self.stalled.push_back(key);
        }
    }

    pub fn start_discard(
        &mut self,
        parts: &mut Parts,
        ticket: Ticket,
        chunk: ChunkId,
        version: WriteVersion,
        blocks: Range<u32>,
    ) {
        self.start_bare(parts, ticket, chunk, version, blocks, Change::Discard);
    }

    pub fn start_no_op(&mut self, parts: &mut Parts, ticket: Ticket, chunk: ChunkId, version: WriteVersion) {
        parts.chunks.held(chunk).locks.has_no_op = true;
        self.start_bare(parts, ticket, chunk, version, 0..1, Change::NoOp);
    }

    /// Creates the pending clone `to`. No write of `from` is in progress.
    pub fn start_clone(
        &mut self,
        parts: &mut Parts,
        ticket: Ticket,
        from: ChunkId,
        to: ChunkId,
        version: WriteVersion,
    ) {
        parts.chunks.create(to);
        parts.chunks.pending.add(from, to);
        self.start_bare(parts, ticket, to, version, 0..super::MAX_BLOCKS, Change::Clone { from });
    }

    pub fn start_delete(&mut self, parts: &mut Parts, ticket: Ticket, chunk: ChunkId) {
        self.start_bare(parts, ticket, chunk, WriteVersion::default(), Lock::ALL_BLOCKS, Change::Delete);
    }

    /// Starts a mutation without data. It may free space, so it does not wait behind the writes that need some.
    fn start_bare(
        &mut self,
        parts: &mut Parts,
        ticket: Ticket,
        chunk: ChunkId,
        version: WriteVersion,
        blocks: Range<u32>,
        change: Change,
    ) {
        let key = self.add(parts, ticket, chunk.into(), version, blocks, || change);
        if self.append(parts.io, parts.disk, parts.chunks, key).is_err() {
            self.stalled.push_back(key);
        }
    }

    /// Takes the lock of a mutation, and its place in the table. The change is large, so it is built in that place.
    #[inline(always)]
    fn add(
        &mut self,
        parts: &mut Parts,
        ticket: Ticket,
        chunk: ChunkHandle,
        version: WriteVersion,
        blocks: Range<u32>,
        change: impl FnOnce() -> Change,
    ) -> WriteKey {
        let id = parts.disk.fresh_id();
        let chunk = parts.chunks.held(chunk);
        chunk.locks.hold(id, Lock { blocks: blocks.clone(), writes: true });
        let (key, _) = self.running.insert_with(|_| Write {
            id,
            ticket,
            chunk: chunk.handle(),
            version,
            complete: Sequence(0),
            blocks,
            is_appended: false,
            parts_left: 0,
            first_position: None,
            change: change(),
        });
        key
    }

    /// Passes the records of a write to the journal. `Full`: the remaining ones must wait.
    fn append(
        &mut self,
        io: &mut dyn Io,
        disk: &mut Disk,
        chunks: &Chunks,
        key: WriteKey,
    ) -> Result<(), Full> {
        let write = &mut self.running[key];
        while !write.is_appended {
            let mut rest = Pieces::new(&(0..0), &(0..0));
            let (blocks, kind, payload) = match &write.change {
                Change::Data(data) => {
                    rest = data.unrecorded.clone();
                    data.next_record(write.blocks.start, &mut rest)
                }
                Change::Discard => (write.blocks.clone(), Kind::Discard, Buf::empty()),
                Change::Failed(..) => (write.blocks.clone(), Kind::Failed, Buf::empty()),
                Change::NoOp => (0..0, Kind::Epoch, Buf::empty()),
                Change::Clone { from } => (0..0, Kind::Clone { from: *from }, Buf::empty()),
                Change::Delete => (0..0, Kind::Delete, Buf::empty()),
            };
            let urgency = match kind {
                // Only small writes need memory until a checkpoint. When they must wait for it, the journal still
                // accepts other records.
                Kind::Write { .. } | Kind::Direct { .. } if chunks.backlog.is_full(&disk.config) => {
                    return Err(Full);
                }
                Kind::Write { .. } | Kind::Direct { .. } => Urgency::Usual,
                // The earlier records of this write hold back the trimming.
                Kind::Failed => Urgency::Unblocks,
                _ => Urgency::Urgent,
            };
            let mut record = Record::new(write.chunk.id, write.version, blocks, kind);
            if rest.is_empty() {
                write.complete = self.order.complete_after(write.chunk.id, write.ticket);
                record.complete = write.complete;
            }
            record.encode_into(&mut self.encoded);
            disk.journal.append(io, &self.encoded, payload, PayloadCheck::Caller, key as u64, urgency)?;
            write.parts_left += 1;
            write.is_appended = rest.is_empty();
            if let Change::Data(data) = &mut write.change {
                data.unrecorded = rest;
            }
        }
        self.order.remove(write.ticket);
        Ok(())
    }

    #[inline]
    pub fn retry_stalled(&mut self, io: &mut dyn Io, disk: &mut Disk, chunks: &Chunks) {
        while let Some(&key) = self.stalled.front()
            && self.append(io, disk, chunks, key).is_ok()
        {
            self.stalled.pop_front();
        }
    }

    // ---- completing ----

    /// One record of a write is durable. [`Writes::part_done`] must follow.
    pub fn record_durable(&mut self, key: WriteKey, position: Position, payload_at: u64) {
        assert!(position.0 + 1 >= self.durable_before.0, "batches become durable out of order");
        self.durable_before = Position(position.0 + 1);
        let write = &mut self.running[key];
        write.first_position.get_or_insert(position);
        if let Change::Data(data) = &mut write.change
            && !data.is_direct
        {
            data.small_at.push(payload_at);
        }
    }

    /// Adds the writes whose data is durable to `done`. [`Writes::part_done`] must follow for each, then
    /// [`Writes::sync_data`].
    pub fn on_data(
        &mut self,
        disk: &Disk,
        op: DataOp,
        result: io::Result<Buf>,
        done: &mut Vec<WriteKey>,
    ) -> Result<(), StoreError> {
        let found_no_space = match result {
            Ok(_) => false,
            Err(source) if source.kind() == io::ErrorKind::StorageFull && !matches!(op, DataOp::Sync(_)) => {
                true
            }
            // The disk may be absent: an error for the write would count as damage of each chunk that is written. And
            // after a failed sync, the contents of the disk are unknown.
            Err(source) => return Err(disk.io_error(File::Data, source)),
        };
        match op {
            DataOp::Write(key) => self.data_written(key, found_no_space, done),
            DataOp::Direct(batch) => {
                if let Some(batch) = self.batches.run_done(batch, found_no_space) {
                    batch.writes.iter().for_each(|key| self.data_written(*key, batch.found_no_space, done));
                    self.batches.recycle(batch);
                }
            }
            DataOp::Sync(keys) => {
                self.is_syncing = false;
                done.extend(keys);
            }
        }
        Ok(())
    }

    #[inline]
    fn data_written(&mut self, key: WriteKey, found_no_space: bool, done: &mut Vec<WriteKey>) {
        let Change::Data(data) = &mut self.running[key].change else {
            unreachable!("nothing else writes data")
        };
        data.found_no_space |= found_no_space;
        data.data_writes_left -= 1;
        match (data.data_writes_left, data.needs_sync) {
            (0, false) => done.push(key),
            (0, true) => self.to_sync.push(key),
            _ => {}
        }
    }

    /// Starts a sync of `data` if writes wait for one and none is running.
    pub fn sync_data(&mut self, io: &mut dyn Io, disk: &mut Disk) {
        if !self.is_syncing && !self.to_sync.is_empty() {
            self.is_syncing = true;
            disk.sync(io, File::Data, Op::Write(DataOp::Sync(std::mem::take(&mut self.to_sync))));
        }
    }

    /// A record or the data of a write is durable. After the last part, the write takes effect and ends.
    #[inline]
    pub fn part_done(
        &mut self,
        parts: &mut Parts,
        admission: &mut Admission,
        key: WriteKey,
    ) -> Result<Option<WriteEnded>, StoreError> {
        let write = &mut self.running[key];
        write.parts_left -= 1;
        if write.parts_left > 0 || !write.is_appended {
            return Ok(None);
        }
        if let Change::Data(data) = &mut write.change {
            assert!(data.data_writes_left == 0, "a write ends before it is durable");
            admission.write_ended(data.small_extents);
            if data.found_no_space {
                let blocks =
                    if data.is_direct { std::mem::take(&mut data.small_at) } else { SmallVec::new() };
                write.change = Change::Failed(std::mem::take(&mut data.placed), blocks);
                self.cancel(parts, key);
                return Ok(None);
            }
        }
        let found_no_space = matches!(write.change, Change::Failed(..));
        let ended = WriteEnded { ticket: write.ticket, chunk: write.chunk, id: write.id, found_no_space };
        for place in write.take_effect(parts, self.durable_before) {
            parts.space.drop_place(parts.disk, place)?;
        }
        self.running.remove(key);
        Ok(Some(ended))
    }

    /// The records of a write are durable, but its data found no space. Another record notes that: without it, a replay
    /// would treat the blocks as damaged instead of restoring their previous contents.
    #[cold]
    fn cancel(&mut self, parts: &mut Parts, key: WriteKey) {
        self.running[key].is_appended = false;
        if self.append(parts.io, parts.disk, parts.chunks, key).is_err() {
            // First: others may wait for space that the journal gets only when this write has ended.
            self.stalled.push_front(key);
        }
    }
}

impl Write {
    /// Takes new extents of `data` for the whole ones of a write, and starts to write them.
    #[inline(never)]
    fn write_extents(&mut self, parts: &mut Parts, key: WriteKey) {
        let Change::Data(data) = &mut self.change else { unreachable!("nothing else writes data") };
        let extents = &mut parts.space.extents;
        let mut runs: SmallVec<[(u32, u32); 2]> = SmallVec::new();
        let mut pieces = data.unrecorded.clone();
        while let Some(piece) = pieces.next_large() {
            let wanted = piece.len() as u32 / EXTENT_BLOCKS;
            let behind_last = data.placed.last().map(|last| last + 1);
            let goal =
                behind_last.or_else(|| parts.chunks[self.chunk].goal(piece.start / EXTENT_BLOCKS, wanted));
            for (first, count) in take_runs(extents, goal, wanted) {
                runs.push((first, count));
                data.placed.extend(first..first + count);
            }
        }
        // Where the file was written before, flushing the device is sufficient and cheap. Where it grows, the file
        // system must commit metadata as well, so one sync for several writes is better.
        let in_place = data.placed.iter().all(|extent| !extents.is_hole(*extent));
        let durability = if in_place { Durability::Durable } else { Durability::Buffered };
        self.parts_left += 1;
        (data.data_writes_left, data.needs_sync) = (runs.len() as u32, !in_place);
        let mut next = data.whole.start - self.blocks.start;
        for (extent, count) in runs {
            let mut buffers = parts.io.parts();
            buffers.push(data.bytes_of(next..next + count * EXTENT_BLOCKS));
            next += count * EXTENT_BLOCKS;
            let op = Op::Write(DataOp::Write(key));
            parts.disk.write(
                parts.io,
                File::Physical,
                u64::from(extent) * EXTENT_BYTES,
                buffers,
                durability,
                op,
            );
        }
    }

    /// Takes free blocks for the small ones of a direct write, and adds them to the next batch.
    #[inline]
    fn write_blocks(&mut self, space: &mut Space, batches: &mut Batches, key: WriteKey) {
        let Change::Data(data) = &mut self.change else { unreachable!("nothing else writes data") };
        self.parts_left += u32::from(data.data_writes_left == 0);
        data.data_writes_left += 1;
        for block in pieces(&self.blocks, &data.whole).flatten() {
            let (physical, nth) = (space.take_block(), block - self.blocks.start);
            data.small_at.push(physical);
            batches.add_block(physical, data.bytes_of(nth..nth + 1));
        }
        batches.add_write(key);
    }

    /// Applies the durable mutation to memory. Returns the places that the chunk no longer names.
    #[inline]
    fn take_effect(&self, parts: &mut Parts, durable_before: Position) -> Vec<Place> {
        let Parts { chunks, space, disk, .. } = parts;
        let position = self.first_position.expect("it is durable");
        match &self.change {
            Change::Failed(placed, blocks) => {
                chunks.backlog.retired.extend(blocks.iter().map(|block| (durable_before, *block)));
                placed.iter().for_each(|extent| space.extents.release(*extent));
                return Vec::new();
            }
            Change::Delete => return delete(chunks, space, self.chunk.id),
            Change::Clone { .. } => chunks.pending.recorded(self.chunk.id, position),
            Change::Discard => {
                sharing::own(chunks, space, self.chunk, chunks[self.chunk].pages_to_discard(&self.blocks))
            }
            Change::Data(data) if !data.whole.is_empty() => {
                sharing::own(chunks, space, self.chunk, pages_of(&data.whole))
            }
            _ => {}
        }
        if matches!(self.change, Change::NoOp | Change::Clone { .. }) {
            let (chunk, _) = chunks.change(self.chunk);
            chunk.note_version(&self.version, self.complete);
            chunk.locks.has_no_op = false;
            return Vec::new();
        }
        chunks.watches.note(self.chunk.id, &self.blocks);
        let (chunk, backlog) = chunks.change(self.chunk);
        chunk.note_version(&self.version, self.complete);
        chunk.written_before = durable_before;
        chunk.add_to_tail(self.version.sequence, &self.blocks);
        let Change::Data(data) = &self.change else {
            return chunk.discard(&self.blocks, Awaited::Kept, backlog);
        };
        let is_large = !data.whole.is_empty();
        let replaced = if is_large {
            data.replace_extents(self.blocks.start, chunk, backlog, space)
        } else {
            Vec::new()
        };
        let (mut pieces, mut small_at) =
            (Pieces::new(&self.blocks, &data.whole), data.small_at.iter().copied());
        let mut next_at = || small_at.next().expect("a durable write has its places");
        while let Some(piece) = pieces.next_small() {
            let payload_at = if data.is_direct { 0 } else { next_at() };
            let within = piece.start - self.blocks.start..piece.end - self.blocks.start;
            let mut in_memory = None;
            for block in piece.clone() {
                let nth = block - self.blocks.start;
                let held = if data.is_direct {
                    Held::Direct { block: next_at(), named_before: durable_before }
                } else if backlog.in_memory >= max_blocks_in_memory(&disk.config) {
                    Held::Journal(payload_at).block((block - piece.start) as usize)
                } else {
                    let held = || Held::Memory(data.bytes_of(within.clone()).detached());
                    in_memory.get_or_insert_with(held).block((block - piece.start) as usize)
                };
                let needs_extent = chunk.own_extent(block / EXTENT_BLOCKS).is_none_or(|e| space.is_shared(e));
                let crc = data.crcs[nth as usize];
                chunk.put_overlay(block, NewBlock { held, crc, position, needs_extent }, backlog);
            }
        }
        replaced
    }
}

impl Data {
    /// A part of the payload, in blocks from its start.
    #[inline]
    fn bytes_of(&self, blocks: Range<u32>) -> Buf {
        self.payload.slice(blocks.start as usize * BLOCK_BYTES..blocks.end as usize * BLOCK_BYTES)
    }

    /// Takes the next record from `rest`: its blocks, kind and payload. The write begins at block `first`.
    #[inline]
    fn next_record(&self, first: u32, rest: &mut Pieces) -> (Range<u32>, BorrowedKind<'_>, Buf) {
        let small = rest.next_small();
        let blocks = small.clone().or_else(|| rest.next_large()).expect("a record is left");
        let within = blocks.start - first..blocks.end - first;
        let crcs = &self.crcs[within.start as usize..within.end as usize];
        if small.is_some() && self.is_direct {
            let skipped = if blocks.start < self.whole.start { 0 } else { self.whole.len() };
            let physical = &self.small_at[within.start as usize - skipped..][..blocks.len()];
            return (blocks, Kind::Direct { crcs, physical }, Buf::empty());
        }
        if small.is_some() {
            return (blocks, Kind::Write { crcs }, self.bytes_of(within));
        }
        let nth = |block: u32| ((block - self.whole.start) / EXTENT_BLOCKS) as usize;
        let places = &self.placed[nth(blocks.start)..nth(blocks.end)];
        (blocks, Kind::LargeWrite { crcs, places }, Buf::empty())
    }

    /// Puts the new extents into the map pages, and returns the places that they replace.
    #[inline(never)]
    fn replace_extents(
        &self,
        first: u32,
        chunk: &mut Chunk,
        backlog: &mut Backlog,
        space: &mut Space,
    ) -> Vec<Place> {
        let mut replaced = Vec::with_capacity(self.placed.len());
        for (nth, &extent) in (self.whole.start / EXTENT_BLOCKS..).zip(&self.placed) {
            let crcs = &self.crcs[(nth * EXTENT_BLOCKS - first) as usize..];
            replaced.extend(chunk.replace_extent(nth, Place::whole(extent), crcs, backlog));
            space.extents.refer(extent);
        }
        replaced
    }
}

/// Removes a chunk, and returns the places that no page names for it any more.
#[cold]
fn delete(chunks: &mut Chunks, space: &mut Space, id: ChunkId) -> Vec<Place> {
    chunks.watches.note(id, &Lock::ALL_BLOCKS);
    let (mut gone, dropped) = sharing::delete(chunks, space, id).expect("the delete has locked it");
    // Requests that were queued behind the delete start on a new chunk.
    if gone.locks.has_queue() {
        chunks.create(id).locks = std::mem::take(&mut gone.locks);
    }
    dropped
}

/// Takes `count` extents, which must be free, at their `goal` or in as few runs as possible.
fn take_runs(extents: &mut Extents, goal: Option<u32>, count: u32) -> SmallVec<[(u32, u32); 2]> {
    if let Some(first) = extents.take_at(goal, count) {
        return smallvec![(first, count)];
    }
    let mut runs: SmallVec<[(u32, u32); 2]> = SmallVec::new();
    let mut left = count;
    while left > 0 {
        let (first, count) = extents.take_run(left).expect("admission has counted the free extents");
        match runs.last_mut() {
            // Where space is fragmented, single extents come one after the other.
            Some((start, length)) if *start + *length == first => *length += count,
            _ => runs.push((first, count)),
        }
        left -= count;
    }
    runs
}

/// Whether all of a write may go through the journal.
pub(super) fn fits_journal(op: &WriteOp, disk: &Disk) -> bool {
    op.payload.len() as u64 <= disk.journal.total_bytes() / JOURNAL_PARTS
}

/// The whole extents within a range of blocks, as blocks; empty if there are none.
pub(super) fn whole_extents(blocks: &Range<u32>) -> Range<u32> {
    let start = blocks.start.next_multiple_of(EXTENT_BLOCKS);
    let end = blocks.end / EXTENT_BLOCKS * EXTENT_BLOCKS;
    if start < end { start..end } else { blocks.start..blocks.start }
}

/// The parts before and after the whole extents.
pub(super) fn pieces(blocks: &Range<u32>, whole: &Range<u32>) -> impl Iterator<Item = Range<u32>> {
    [blocks.start..whole.start, whole.end..blocks.end].into_iter().filter(|r| r.start < r.end)
}

/// Takes up to `max` blocks from the start of `rest`.
#[inline]
fn cut_off(rest: &mut Range<u32>, max: u32) -> Option<Range<u32>> {
    let piece = rest.start..rest.end.min(rest.start + max);
    rest.start = piece.end;
    (!piece.is_empty()).then_some(piece)
}
