//! Writes, discards, stamps, deletes and records of clones, from their start until they have taken effect in memory.
//!
//! A write is split into whole extents (large path: they go to new extents of `data`, with one record per 1 MiB) and
//! the rest (small path: journal records with the payload). All parts are written at the same time. The write is done
//! when all records are durable in the journal and, for extents, the data file is synced.
//!
//! Invariants:
//! - memory changes only when a write is durable, all at once;
//! - the journal is not trimmed beyond the first record of a write that has not taken effect.

use super::chunks::overlay::{Held, NewBlock, max_blocks_in_memory};
use super::chunks::{Awaited, Chunks};
use super::disk::{Disk, File, Op};
use super::order::Order;
use super::pages::Place;
use super::record::{Kind, Places, Record};
use super::request::{Ended, Lock};
use super::space::Extents;
use super::space::admission::Admission;
use super::{Done, EXTENT_BLOCKS, EXTENT_BYTES, Parts, Stamp, StoreError, Ticket, WriteOp};
use shards::journal::{Full, PayloadCheck, Position, Urgency};
use shards::numbers::ByNumber;
use shards::{Buf, Durability, Io};
use smallvec::{SmallVec, smallvec};
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use wire::{BLOCK_BYTES, BlockCrc, BlockCrcs, ChunkId, Sequence};

/// Maximum number of blocks in one record of a large write.
const MAX_RECORD_BLOCKS: u32 = 256;
/// The same for a small write. No range without a whole extent is longer.
const MAX_SMALL_BLOCKS: u32 = 2 * (EXTENT_BLOCKS - 1);

/// Records with their payloads, in order.
type Records = SmallVec<[(Record, Buf); 1]>;
/// Extents of a chunk, and where each is in `data`.
type Placed = SmallVec<[(u32, u32); 16]>;

/// An operation on `data` for large writes.
pub(super) enum DataOp {
    Write {
        id: u64,
        durability: Durability,
    },
    /// One sync serves all writes whose data was written during the previous one.
    Sync(Vec<u64>),
}

/// A mutation in progress.
struct Write {
    ticket: Ticket,
    chunk: ChunkId,
    stamp: Stamp,
    /// What its last record completes.
    complete: Sequence,
    blocks: Range<u32>,
    /// Records that were not passed to the journal yet.
    to_append: Records,
    /// Records that are not durable yet, plus one for the data until it is written and synced.
    parts_left: u32,
    data_writes_left: u32,
    /// Position of the first record.
    first_position: Option<Position>,
    /// Offsets of the durable payloads in the journal's file.
    payloads_at: SmallVec<[u64; 2]>,
    change: Change,
}

/// How to change memory once the mutation is durable.
enum Change {
    Data(Data),
    Discard,
    Stamp,
    Clone,
    Delete,
    /// A write whose data found no space, and the extents that it had taken.
    Failed(Placed),
}

struct Data {
    small: SmallVec<[SmallBlock; 1]>,
    /// Extents that the small blocks may need when they are written back.
    small_extents: u64,
    placed: Placed,
    crcs: BlockCrcs,
    /// A write to `data` found the file system full.
    found_no_space: bool,
}

/// A block on the small path, and its position in the records of the write.
struct SmallBlock {
    block: u32,
    data: Buf,
    crc: BlockCrc,
    record: usize,
    number: usize,
}

#[derive(Default)]
pub(super) struct Writes {
    running: ByNumber<u64, Write>,
    pub order: Order,
    /// Writes whose records did not fit into the journal, in order.
    stalled: VecDeque<u64>,
    /// Large writes that need the next sync, and whether one is running.
    to_sync: Vec<u64>,
    is_syncing: bool,
    /// All batches of the journal that begin before this are durable.
    durable_before: Position,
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

    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    // ---- starting ----

    /// Starts a write that was admitted with `small_extents` promised to it.
    pub fn start_write(&mut self, parts: &mut Parts, ticket: Ticket, op: WriteOp, small_extents: u64) {
        let first = op.offset_bytes / BLOCK_BYTES as u32;
        let blocks = first..first + op.crcs.len() as u32;
        // A pending clone has no map pages that could name new extents.
        let whole =
            if parts.chunks.pending.contains(op.chunk) { first..first } else { whole_extents(&blocks) };
        let slice = |range: &Range<u32>| {
            let (from, to) = ((range.start - first) as usize, (range.end - first) as usize);
            (
                op.payload.slice(from * BLOCK_BYTES..to * BLOCK_BYTES),
                BlockCrcs::from_slice(&op.crcs[from..to]),
            )
        };
        let record = |blocks, kind| Record::new(op.chunk, op.stamp, blocks, kind);
        let mut records = Records::new();
        let mut small = SmallVec::new();
        for range in pieces(&blocks, &whole).flat_map(|piece| split(&piece, MAX_SMALL_BLOCKS)) {
            let (payload, crcs) = slice(&range);
            for (number, crc) in crcs.iter().enumerate() {
                let block = range.start + number as u32;
                let data = payload.slice(number * BLOCK_BYTES..(number + 1) * BLOCK_BYTES);
                small.push(SmallBlock { block, data, crc: *crc, record: records.len(), number });
            }
            records.push((record(range, Kind::Write { crcs }), payload));
        }
        let extents = &mut parts.space.extents;
        let mut placed = Placed::new();
        let mut runs: SmallVec<[(u32, Buf); 2]> = SmallVec::new();
        for range in split(&whole, MAX_RECORD_BLOCKS) {
            let (nth, wanted) = (range.start / EXTENT_BLOCKS, range.len() as u32 / EXTENT_BLOCKS);
            let goal =
                placed.last().map(|(_, last)| last + 1).or_else(|| parts.chunks[op.chunk].goal(nth, wanted));
            let (payload, crcs) = slice(&range);
            let mut places = Places::new();
            for (first, count) in take_runs(extents, goal, wanted) {
                let from = places.len() * EXTENT_BYTES as usize;
                runs.push((first, payload.slice(from..from + count as usize * EXTENT_BYTES as usize)));
                places.extend(first..first + count);
            }
            placed.extend((nth..).zip(places.iter().copied()));
            records.push((record(range, Kind::LargeWrite { crcs, places }), Buf::empty()));
        }
        // Where the file was written before, flushing the device is sufficient and cheap. Where it grows, the file
        // system must commit metadata as well, so one sync for several writes is better.
        let in_place = placed.iter().all(|(_, extent)| !extents.is_hole(*extent));
        let durability = if in_place { Durability::Durable } else { Durability::Buffered };
        let change =
            Change::Data(Data { small, small_extents, placed, crcs: op.crcs, found_no_space: false });
        let id = self.begin(parts, ticket, op.chunk, op.stamp, blocks, records, change, runs.len() as u32);
        for (extent, payload) in runs {
            let mut buffers = parts.io.parts();
            buffers.push(payload);
            let (offset, op) =
                (u64::from(extent) * EXTENT_BYTES, Op::Write(DataOp::Write { id, durability }));
            parts.disk.write(parts.io, File::Data, offset, buffers, durability, op);
        }
    }

    pub fn start_discard(
        &mut self,
        parts: &mut Parts,
        ticket: Ticket,
        chunk: ChunkId,
        stamp: Stamp,
        blocks: Range<u32>,
    ) {
        let records = only(Record::new(chunk, stamp, blocks.clone(), Kind::Discard));
        self.begin(parts, ticket, chunk, stamp, blocks, records, Change::Discard, 0);
    }

    pub fn start_stamp(&mut self, parts: &mut Parts, ticket: Ticket, chunk: ChunkId, stamp: Stamp) {
        let records = only(Record::new(chunk, stamp, 0..0, Kind::Epoch));
        self.begin(parts, ticket, chunk, stamp, 0..1, records, Change::Stamp, 0);
    }

    /// Creates the pending clone `to`. No write of `from` is in progress.
    pub fn start_clone(
        &mut self,
        parts: &mut Parts,
        ticket: Ticket,
        from: ChunkId,
        to: ChunkId,
        stamp: Stamp,
    ) {
        parts.chunks.create(to);
        parts.chunks.pending.add(from, to);
        let records = only(Record::new(to, stamp, 0..0, Kind::Clone { from }));
        self.begin(parts, ticket, to, stamp, 0..super::MAX_BLOCKS, records, Change::Clone, 0);
    }

    pub fn start_delete(&mut self, parts: &mut Parts, ticket: Ticket, chunk: ChunkId) {
        let stamp = Stamp::default();
        let records = only(Record::new(chunk, stamp, 0..0, Kind::Delete));
        self.begin(parts, ticket, chunk, stamp, Lock::ALL_BLOCKS, records, Change::Delete, 0);
    }

    fn begin(
        &mut self,
        parts: &mut Parts,
        ticket: Ticket,
        chunk: ChunkId,
        stamp: Stamp,
        blocks: Range<u32>,
        to_append: Records,
        change: Change,
        data_writes: u32,
    ) -> u64 {
        let id = parts.disk.fresh_id();
        parts.chunks.held(chunk).locks.hold(id, Lock { blocks: blocks.clone(), writes: true });
        // Requests that free space do not wait behind writes that need some.
        let waits = matches!(change, Change::Data(_)) && !self.stalled.is_empty();
        let write = Write {
            ticket,
            chunk,
            stamp,
            complete: Sequence(0),
            blocks,
            parts_left: to_append.len() as u32 + u32::from(data_writes > 0),
            data_writes_left: data_writes,
            to_append,
            first_position: None,
            payloads_at: SmallVec::new(),
            change,
        };
        self.running.insert(id, write);
        if waits || self.append(parts.io, parts.disk, parts.chunks, id).is_err() {
            self.stalled.push_back(id);
        }
        id
    }

    fn get(&mut self, id: u64) -> &mut Write {
        self.running.get_mut(&id).expect("a write runs until all its parts are done")
    }

    /// Passes the records of a write to the journal. `Full`: the remaining ones must wait.
    fn append(&mut self, io: &mut dyn Io, disk: &mut Disk, chunks: &Chunks, id: u64) -> Result<(), Full> {
        let write = self.running.get_mut(&id).expect("a write runs until all its parts are done");
        while let [(record, payload), later @ ..] = &mut write.to_append[..] {
            if later.is_empty() {
                write.complete = self.order.complete_after(write.chunk, write.ticket);
                record.complete = write.complete;
            }
            let urgency = match record.kind {
                // Only small writes need memory until a checkpoint. When they must wait for it, the journal still
                // accepts other records.
                Kind::Write { .. } if chunks.backlog.is_full(&disk.config) => return Err(Full),
                Kind::Write { .. } => Urgency::Usual,
                // The earlier records of this write hold back the trimming.
                Kind::Failed => Urgency::Unblocks,
                _ => Urgency::Urgent,
            };
            disk.journal.append(io, &record.encode(), payload.clone(), PayloadCheck::Caller, id, urgency)?;
            write.to_append.remove(0);
        }
        self.order.remove(write.ticket);
        Ok(())
    }

    pub fn retry_stalled(&mut self, io: &mut dyn Io, disk: &mut Disk, chunks: &Chunks) {
        while let Some(&id) = self.stalled.front()
            && self.append(io, disk, chunks, id).is_ok()
        {
            self.stalled.pop_front();
        }
    }

    // ---- completing ----

    /// One record of a write is durable. [`Writes::part_done`] must follow.
    pub fn record_durable(&mut self, id: u64, position: Position, payload_at: u64) {
        self.durable_before = Position(position.0 + 1);
        let write = self.get(id);
        write.first_position.get_or_insert(position);
        write.payloads_at.push(payload_at);
    }

    /// Returns the writes whose data is durable. [`Writes::part_done`] must follow for each, then
    /// [`Writes::sync_data`].
    pub fn on_data(
        &mut self,
        disk: &Disk,
        op: DataOp,
        result: io::Result<Buf>,
    ) -> Result<SmallVec<[u64; 1]>, StoreError> {
        let found_no_space = match result {
            Ok(_) => false,
            Err(source)
                if source.kind() == io::ErrorKind::StorageFull && matches!(op, DataOp::Write { .. }) =>
            {
                true
            }
            // The disk may be absent: an error for the write would count as damage of each chunk that is written. And
            // after a failed sync, the contents of the disk are unknown.
            Err(source) => return Err(disk.io_error(File::Data, source)),
        };
        let (id, durability) = match op {
            DataOp::Write { id, durability } => (id, durability),
            DataOp::Sync(ids) => {
                self.is_syncing = false;
                return Ok(ids.into());
            }
        };
        let write = self.get(id);
        let Change::Data(data) = &mut write.change else { unreachable!("nothing else writes data") };
        data.found_no_space |= found_no_space;
        write.data_writes_left -= 1;
        match (write.data_writes_left, durability) {
            (0, Durability::Durable) => return Ok(smallvec![id]),
            (0, Durability::Buffered) => self.to_sync.push(id),
            _ => {}
        }
        Ok(SmallVec::new())
    }

    /// Starts a sync of `data` if writes wait for one and none is running.
    pub fn sync_data(&mut self, io: &mut dyn Io, disk: &mut Disk) {
        if !self.is_syncing && !self.to_sync.is_empty() {
            self.is_syncing = true;
            disk.sync(io, File::Data, Op::Write(DataOp::Sync(std::mem::take(&mut self.to_sync))));
        }
    }

    /// A record or the data of a write is durable. After the last part, the write takes effect and ends.
    pub fn part_done(
        &mut self,
        parts: &mut Parts,
        admission: &mut Admission,
        id: u64,
    ) -> Result<Option<Ended>, StoreError> {
        let write = self.get(id);
        write.parts_left -= 1;
        if write.parts_left > 0 {
            return Ok(None);
        }
        assert!(
            write.to_append.is_empty() && write.data_writes_left == 0,
            "a write ends before it is durable"
        );
        if let Change::Data(data) = &mut write.change {
            admission.write_ended(data.small_extents);
            if data.found_no_space {
                write.change = Change::Failed(std::mem::take(&mut data.placed));
                self.cancel(parts, id);
                return Ok(None);
            }
        }
        let write = self.running.remove(&id).expect("just seen");
        let (ticket, chunk) = (write.ticket, write.chunk);
        let result = if matches!(write.change, Change::Failed(_)) {
            Err(StoreError::NoSpace)
        } else {
            Ok(Done::Stored)
        };
        for place in write.take_effect(parts, self.durable_before) {
            parts.space.drop_place(parts.disk, place)?;
        }
        Ok(Some(Ended { ticket, chunk, clone: None, id, result }))
    }

    /// The records of a write are durable, but its data found no space. Another record notes that: without it, a replay
    /// would treat the blocks as damaged instead of restoring their previous contents.
    fn cancel(&mut self, parts: &mut Parts, id: u64) {
        let write = self.get(id);
        let (chunk, stamp, blocks) = (write.chunk, write.stamp, write.blocks.clone());
        write.to_append = only(Record::new(chunk, stamp, blocks, Kind::Failed));
        write.parts_left = 1;
        if self.append(parts.io, parts.disk, parts.chunks, id).is_err() {
            // First: others may wait for space that the journal gets only when this write has ended.
            self.stalled.push_front(id);
        }
    }
}

impl Write {
    /// Applies the durable mutation to memory. Returns the places that the chunk no longer names.
    fn take_effect(self, parts: &mut Parts, durable_before: Position) -> Vec<Place> {
        let Parts { chunks, space, disk, .. } = parts;
        match &self.change {
            Change::Failed(placed) => {
                placed.iter().for_each(|(_, extent)| space.extents.release(*extent));
                return Vec::new();
            }
            Change::Delete => {
                let mut gone = chunks.delete(self.chunk).expect("the delete has locked it");
                // Requests that were queued behind the delete start on a new chunk.
                if gone.locks.has_queue() {
                    chunks.create(self.chunk).locks = std::mem::take(&mut gone.locks);
                }
                return gone.named_places().collect();
            }
            Change::Clone => chunks.pending.recorded(self.chunk, self.first_position.expect("it is durable")),
            _ => {}
        }
        let (chunk, backlog) = chunks.change(self.chunk);
        chunk.stamp(&self.stamp, self.complete);
        if matches!(self.change, Change::Stamp | Change::Clone) {
            return Vec::new();
        }
        chunk.written_before = durable_before;
        chunk.add_to_tail(self.stamp.sequence, &self.blocks);
        let Change::Data(Data { small, placed, crcs, .. }) = self.change else {
            return chunk.discard(&self.blocks, Awaited::Kept, backlog);
        };
        let mut replaced = Vec::new();
        for &(nth, extent) in &placed {
            let crcs = &crcs[(nth * EXTENT_BLOCKS - self.blocks.start) as usize..];
            replaced.extend(chunk.replace_extent(nth, Place::whole(extent), crcs, backlog));
            space.extents.refer(extent);
        }
        let position = self.first_position.expect("it is durable");
        for small in small {
            let held = if backlog.in_memory >= max_blocks_in_memory(&disk.config) {
                Held::Journal(self.payloads_at[small.record]).block(small.number)
            } else if placed.is_empty() {
                Held::Memory(small.data)
            } else {
                // Copy it: a slice would keep the whole large write in memory.
                Held::Memory(Buf::from_slice(&small.data))
            };
            let needs_extent = chunk.extent(small.block / EXTENT_BLOCKS).is_none_or(|e| space.is_shared(e));
            chunk.put_overlay(
                small.block,
                NewBlock { held, crc: small.crc, position, needs_extent },
                backlog,
            );
        }
        replaced
    }
}

/// A single record without a payload.
fn only(record: Record) -> Records {
    smallvec![(record, Buf::empty())]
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

fn split(range: &Range<u32>, max: u32) -> impl Iterator<Item = Range<u32>> + use<> {
    let end = range.end;
    (range.start..end).step_by(max as usize).map(move |start| start..(start + max).min(end))
}
