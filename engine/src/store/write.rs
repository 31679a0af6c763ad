//! Writes, discards, epochs and deletes, from the request to its outcome.
//!
//! A write is split into whole units (large path: they go to new units of `data`, with one extent record per 1 MiB) and
//! the rest (small path: journal records with the payload). All parts are written at the same time. The operation is
//! done when all records are durable in the journal and, for units, the data file is synced.

use super::clone::is_shared;
use super::overlay::{Held, OverlayBlock, OverlayTotals};
use super::record::{Kind, Places, Record};
use super::room::Room;
use super::{
    Chunk, DiscardOp, Done, PAGE_BLOCKS, PAGE_UNITS, Request, Stamp, Store, StoreError, Ticket, UNIT_BLOCKS,
    UNIT_BYTES, Waiting, WriteOp, bits, pages_of,
};
use shards::journal::{Full, PayloadCheck, Position, Urgency};
use shards::{Buf, Durability, Io};
use smallvec::{SmallVec, smallvec};
use std::io;
use std::ops::Range;
use wire::{BLOCK_BYTES, BlockCrc, BlockCrcs, ChunkId};

/// Maximum number of blocks of one extent record.
const MOST_EXTENT_BLOCKS: u32 = 256;
const UNIT_LEN: usize = UNIT_BLOCKS as usize * BLOCK_BYTES;

/// Records with their payloads, in order.
type Records = SmallVec<[(Record, Buf); 1]>;

/// Large writes whose data was written but must still be synced.
#[derive(Default)]
pub(super) struct LargeSync {
    /// Writes that need the next sync.
    next: Vec<u64>,
    /// Writes that the running sync covers.
    now: Option<Vec<u64>>,
}

/// A mutation in progress.
pub(super) struct Write {
    ticket: Ticket,
    chunk: ChunkId,
    stamp: Stamp,
    blocks: Range<u32>,
    /// Records that were not passed to the journal yet.
    to_append: Records,
    /// Records that are not durable yet, plus one for the data until it is written and synced.
    parts_left: u32,
    data_writes_left: u32,
    /// Position of the first record. The journal must not be trimmed beyond it before the mutation is done.
    pub first_position: Option<Position>,
    /// Offsets of the durable payloads in the journal's file.
    payloads_at: SmallVec<[u64; 2]>,
    change: Change,
    /// Some of its data found no room.
    failed: bool,
}

/// How to change memory once the mutation is durable.
enum Change {
    Data {
        small: SmallVec<[SmallBlock; 1]>,
        /// Units that the small blocks may need when they are written back.
        small_units: u64,
        units: Units,
        crcs: BlockCrcs,
    },
    Discard,
    Epoch,
    Delete,
    /// A write whose data found no room.
    Failed {
        units: Units,
    },
}

/// Units of a chunk, and the place of each in `data`.
type Units = SmallVec<[(u32, u32); 16]>;

/// A block on the small path, and its position in the records of the write.
struct SmallBlock {
    block: u32,
    data: Buf,
    crc: BlockCrc,
    record: usize,
    number: usize,
}

impl Write {
    fn small_units(&self) -> u64 {
        if let Change::Data { small_units, .. } = &self.change { *small_units } else { 0 }
    }
}

impl Store {
    pub(super) fn start_write(&mut self, io: &mut dyn Io, ticket: Ticket, op: WriteOp) {
        let first = op.offset_bytes / BLOCK_BYTES as u32;
        let blocks = first..first + op.crcs.len() as u32;
        let whole = whole_units(&blocks);
        self.look_at_disk(io);
        let chunk = self.chunks.get(&op.chunk).expect("submit made it");
        let needs = self.needs(chunk, &blocks);
        match self.room_for(&needs, needs.is_new && !op.is_owed) {
            Room::Enough => self.disk_free_bytes = self.disk_free_bytes.saturating_sub(needs.bytes),
            Room::Soon => {
                let id = self.put_aside(Request::Write(ticket, op), 0);
                self.short_of_units.push(id);
                let a_round_frees_some =
                    self.overlay_totals.units > 0 || !self.vacated.is_empty() || !self.unowned.is_empty();
                return if a_round_frees_some {
                    self.start_apply(io)
                };
            }
            Room::TooLittle => return self.fail_early(io, ticket, op.chunk, StoreError::NoSpace),
        }
        let part = |range: &Range<u32>| {
            let from = (range.start - first) as usize;
            let to = (range.end - first) as usize;
            (
                op.payload.slice(from * BLOCK_BYTES..to * BLOCK_BYTES),
                BlockCrcs::from_slice(&op.crcs[from..to]),
            )
        };
        let mut records = Records::new();
        let mut small = SmallVec::new();
        for range in pieces(&blocks, &whole) {
            let (payload, crcs) = part(&range);
            for (number, crc) in crcs.iter().enumerate() {
                let block = range.start + number as u32;
                let data = payload.slice(number * BLOCK_BYTES..(number + 1) * BLOCK_BYTES);
                small.push(SmallBlock { block, data, crc: *crc, record: records.len(), number });
            }
            let kind = Kind::Write { crcs };
            records.push((Record { chunk: op.chunk, stamp: op.stamp, blocks: range, kind }, payload));
        }
        let mut units = Units::new();
        let mut data: SmallVec<[(u32, Buf); 2]> = SmallVec::new();
        // Where the file was written before, flushing the device is sufficient and cheap. Where it grows, the file
        // system must commit metadata as well, so one sync for several writes is better.
        let written_before = self.units.frontier();
        for range in split(&whole, MOST_EXTENT_BLOCKS) {
            let (payload, crcs) = part(&range);
            let mut places = Places::new();
            for (first, count) in self.take_runs((range.end - range.start) / UNIT_BLOCKS) {
                let from = places.len() * UNIT_LEN;
                data.push((first, payload.slice(from..from + count as usize * UNIT_LEN)));
                places.extend(first..first + count);
            }
            units.extend((range.start / UNIT_BLOCKS..).zip(places.iter().copied()));
            let kind = Kind::Extent { crcs, places };
            records.push((Record { chunk: op.chunk, stamp: op.stamp, blocks: range, kind }, Buf::empty()));
        }
        let in_place = units.iter().all(|(_, place)| *place < written_before && !self.units.is_hole(*place));
        let change = Change::Data { small, small_units: needs.small_units, units, crcs: op.crcs };
        let durability = if in_place { Durability::Durable } else { Durability::Buffered };
        let id = self.begin(io, ticket, op.chunk, op.stamp, blocks, records, change, data.len() as u32);
        for (place, payload) in data {
            let wait = self.expect(Waiting::LargeData { id, durability });
            let mut parts = io.parts();
            parts.push(payload);
            io.write(self.data, u64::from(place) * UNIT_BYTES, parts, durability, wait);
        }
    }

    /// Retries writes that wait for units, after a write, a hole or a round has ended.
    pub(super) fn retry_short_of_units(&mut self, io: &mut dyn Io) {
        for id in std::mem::take(&mut self.short_of_units) {
            self.go_on(io, id);
        }
    }

    /// Takes `count` units, which must be free, in as few runs as possible.
    fn take_runs(&mut self, count: u32) -> SmallVec<[(u32, u32); 2]> {
        let mut runs: SmallVec<[(u32, u32); 2]> = SmallVec::new();
        let mut left = count;
        while left > 0 {
            let (first, count) = self.units.take_run(left).expect("free units were counted");
            match runs.last_mut() {
                // Where space is cut up, single units come one after the other.
                Some((start, length)) if *start + *length == first => *length += count,
                _ => runs.push((first, count)),
            }
            left -= count;
        }
        runs
    }

    pub(super) fn start_discard(&mut self, io: &mut dyn Io, ticket: Ticket, op: DiscardOp) {
        let first = op.offset_bytes / BLOCK_BYTES as u32;
        let blocks = first..first + op.length_bytes / BLOCK_BYTES as u32;
        let record = Record { chunk: op.chunk, stamp: op.stamp, blocks: blocks.clone(), kind: Kind::Discard };
        self.begin(
            io,
            ticket,
            op.chunk,
            op.stamp,
            blocks,
            smallvec![(record, Buf::empty())],
            Change::Discard,
            0,
        );
    }

    pub(super) fn start_set_epoch(&mut self, io: &mut dyn Io, ticket: Ticket, chunk: ChunkId, stamp: Stamp) {
        let known = &self.chunks[&chunk];
        if known.born && known.info.epoch >= stamp.epoch && known.info.last_sequence >= stamp.sequence {
            // It is durable, as after a restart. (A clone may not be yet, but the first epoch it is used at is higher.)
            return self.finish(ticket, Ok(Done::Stored));
        }
        let record = Record { chunk, stamp, blocks: 0..0, kind: Kind::Epoch };
        self.begin(io, ticket, chunk, stamp, 0..1, smallvec![(record, Buf::empty())], Change::Epoch, 0);
    }

    pub(super) fn start_delete(&mut self, io: &mut dyn Io, ticket: Ticket, chunk: ChunkId) {
        let record = Record { chunk, stamp: Stamp::default(), blocks: 0..0, kind: Kind::Delete };
        let records = smallvec![(record, Buf::empty())];
        self.begin(io, ticket, chunk, Stamp::default(), 0..u32::MAX, records, Change::Delete, 0);
    }

    pub(super) fn fail_early(&mut self, io: &mut dyn Io, ticket: Ticket, chunk: ChunkId, error: StoreError) {
        self.finish(ticket, Err(error));
        self.end_hold(io, chunk, 0);
    }

    /// Unlocks the blocks of an operation. Removes the chunk if it was created for this operation and never written.
    fn end_hold(&mut self, io: &mut dyn Io, chunk: ChunkId, id: u64) {
        self.release(io, chunk, id);
        let unused = |c: &Chunk| !c.born && c.active.is_empty() && c.queued.is_empty();
        if self.chunks.get(&chunk).is_some_and(unused) {
            let gone = self.chunks.remove(&chunk).expect("just seen");
            self.dirty_chunks.remove(&chunk);
            self.index.owners[gone.slot as usize] = None;
            self.index.free.push(gone.slot);
        }
    }

    fn begin(
        &mut self,
        io: &mut dyn Io,
        ticket: Ticket,
        chunk: ChunkId,
        stamp: Stamp,
        blocks: Range<u32>,
        to_append: Records,
        change: Change,
        data_writes: u32,
    ) -> u64 {
        let id = self.fresh_id();
        let active = self.chunks.get_mut(&chunk).expect("submit made it");
        active.active.push((id, blocks.clone(), true));
        // Operations that free space do not wait behind writes that need some.
        let waits = matches!(change, Change::Data { .. }) && !self.stalled.is_empty();
        let write = Write {
            ticket,
            chunk,
            stamp,
            blocks,
            parts_left: to_append.len() as u32 + u32::from(data_writes > 0),
            data_writes_left: data_writes,
            to_append,
            first_position: None,
            payloads_at: SmallVec::new(),
            change,
            failed: false,
        };
        self.small_units_under_way += write.small_units();
        self.writes.insert(id, write);
        if waits || self.append(io, id).is_err() {
            self.stalled.push_back(id);
        }
        id
    }

    /// Passes the records of a write to the journal. `Full`: the remaining ones must wait.
    fn append(&mut self, io: &mut dyn Io, id: u64) -> Result<(), Full> {
        let overlay_is_full = self.overlay_is_full();
        let Some(write) = self.writes.get_mut(&id) else { return Ok(()) };
        while let Some((record, payload)) = write.to_append.first() {
            let urgency = match record.kind {
                // Only small writes need memory until a round. When they must wait for it, the journal still accepts
                // other records.
                Kind::Write { .. } if overlay_is_full => return Err(Full),
                Kind::Write { .. } => Urgency::Usual,
                // The earlier records of this write hold back the trimming.
                Kind::Failed => Urgency::Unblocks,
                _ => Urgency::Urgent,
            };
            let meta = record.encode();
            self.journal.append(io, &meta, payload.clone(), PayloadCheck::Caller, id, urgency)?;
            write.to_append.remove(0);
        }
        Ok(())
    }

    pub(super) fn retry_stalled(&mut self, io: &mut dyn Io) {
        while let Some(&id) = self.stalled.front() {
            if self.append(io, id).is_err() {
                return;
            }
            self.stalled.pop_front();
        }
    }

    pub(super) fn record_durable(&mut self, io: &mut dyn Io, id: u64, position: Position, payload_at: u64) {
        if let Some(write) = self.writes.get_mut(&id) {
            write.first_position.get_or_insert(position);
            write.payloads_at.push(payload_at);
        }
        self.part_done(io, id);
    }

    pub(super) fn large_data_done(
        &mut self,
        io: &mut dyn Io,
        id: u64,
        durability: Durability,
        result: io::Result<Buf>,
    ) {
        let Some(write) = self.writes.get_mut(&id) else { return };
        write.data_writes_left -= 1;
        if let Err(source) = result {
            if source.kind() != io::ErrorKind::StorageFull {
                // The disk may be away: an error would count as damage of each chunk that is written.
                return self.break_down(StoreError::Io { file: self.file_of_blocks(false), source });
            }
            write.failed = true;
        }
        if write.data_writes_left > 0 {
            return;
        }
        match durability {
            Durability::Durable => self.part_done(io, id),
            Durability::Buffered => {
                self.large_sync.next.push(id);
                self.start_large_sync(io);
            }
        }
    }

    /// One sync serves all writes whose data was written during the previous one.
    fn start_large_sync(&mut self, io: &mut dyn Io) {
        if self.large_sync.now.is_none() && !self.large_sync.next.is_empty() {
            self.large_sync.now = Some(std::mem::take(&mut self.large_sync.next));
            let wait = self.expect(Waiting::LargeSync);
            io.sync(self.data, wait);
        }
    }

    pub(super) fn large_sync_done(&mut self, io: &mut dyn Io, result: io::Result<Buf>) {
        if let Err(source) = result {
            // After a failed sync, the contents of the disk are unknown, so the server must stop.
            return self.break_down(StoreError::Io { file: self.file_of_blocks(false), source });
        }
        for id in self.large_sync.now.take().unwrap_or_default() {
            self.part_done(io, id);
        }
        self.start_large_sync(io);
    }

    fn part_done(&mut self, io: &mut dyn Io, id: u64) {
        let Some(write) = self.writes.get_mut(&id) else { return };
        write.parts_left -= 1;
        if write.parts_left > 0 {
            return;
        }
        if std::mem::take(&mut write.failed) {
            return self.take_back(io, id);
        }
        let write = self.writes.remove(&id).expect("just seen");
        self.small_units_under_way -= write.small_units();
        let (ticket, chunk) = (write.ticket, write.chunk);
        let result = self.take_effect(write);
        self.mark_dirty(io);
        self.finish(ticket, result);
        self.end_hold(io, chunk, id);
        self.units_came = true;
    }

    /// The records of a write are durable, but its data found no room. Another record notes that: without it, a replay
    /// would treat the blocks as damaged instead of restoring their previous contents.
    fn take_back(&mut self, io: &mut dyn Io, id: u64) {
        let write = self.writes.get_mut(&id).expect("the caller has it");
        self.small_units_under_way -= write.small_units();
        let Change::Data { units, .. } = std::mem::replace(&mut write.change, Change::Epoch) else {
            unreachable!("nothing else writes data")
        };
        write.change = Change::Failed { units };
        let (chunk, stamp, blocks) = (write.chunk, write.stamp, write.blocks.clone());
        write.to_append.push((Record { chunk, stamp, blocks, kind: Kind::Failed }, Buf::empty()));
        write.parts_left = 1;
        if self.append(io, id).is_err() {
            // First: others may wait for room that the journal gets only when this write has ended.
            self.stalled.push_front(id);
        }
    }

    /// The mutation is durable: applies it to memory.
    fn take_effect(&mut self, write: Write) -> Result<Done, StoreError> {
        let mut freed = Vec::new();
        let chunk = self.chunks.get_mut(&write.chunk).expect("its operation held it");
        if !matches!(write.change, Change::Failed { .. }) {
            chunk.stamp(&write.stamp);
            self.dirty_chunks.insert(write.chunk);
        }
        match write.change {
            Change::Data { small, units, crcs, .. } => {
                chunk.add_to_tail(write.stamp.sequence, &write.blocks);
                let is_rest = !units.is_empty();
                for (unit, place) in units {
                    let first = unit * UNIT_BLOCKS;
                    self.overlay_totals -= chunk.forget_overlay(&(first..first + UNIT_BLOCKS));
                    let page = chunk.page(unit);
                    freed.extend(page.set_unit(unit % PAGE_UNITS, Some(place)));
                    self.units.refer(place);
                    for block in first..first + UNIT_BLOCKS {
                        page.set_crc(block % PAGE_BLOCKS, crcs[(block - write.blocks.start) as usize]);
                    }
                }
                let awaited = chunk.awaited.count_ones();
                for small in small {
                    self.generation += 1;
                    let held = if self.overlay_totals.in_memory < self.config.most_blocks_in_memory() {
                        // Copy it: a slice would keep the whole large write in memory.
                        Held::Memory(if is_rest { Buf::from_slice(&small.data) } else { small.data })
                    } else {
                        Held::Journal(write.payloads_at[small.record]).block(small.number)
                    };
                    let needs_unit = chunk
                        .unit(small.block / UNIT_BLOCKS)
                        .is_none_or(|unit| is_shared(unit, &self.shares, &self.vacated));
                    let (crc, generation) = (small.crc, self.generation);
                    let newer = OverlayBlock { held, crc, generation, needs_unit };
                    self.overlay_totals += OverlayTotals::of(&newer);
                    self.overlay_totals -= chunk.put_overlay(small.block, newer);
                }
                self.awaited_pages += chunk.awaited.count_ones() - awaited;
            }
            Change::Discard => {
                chunk.add_to_tail(write.stamp.sequence, &write.blocks);
                self.overlay_totals -= discard(chunk, &write.blocks, Awaited::Kept, &mut freed);
            }
            Change::Epoch => {}
            Change::Failed { units } => {
                units.iter().for_each(|(_, place)| self.units.release(*place));
                return Err(StoreError::NoSpace);
            }
            Change::Delete => {
                self.highest_deleted = self.highest_deleted.max(write.chunk);
                let mut chunk = self.chunks.remove(&write.chunk).expect("just seen");
                self.dirty_chunks.remove(&write.chunk);
                self.overlay_totals -= OverlayTotals::sum(chunk.overlay.values());
                self.awaited_pages -= chunk.awaited.count_ones();
                freed.extend(chunk.pages.values().flat_map(|p| p.units().collect::<Vec<_>>()));
                self.index.dead.push(chunk.slot);
                // Requests that were queued behind the delete start again on a new chunk.
                if !chunk.queued.is_empty() {
                    let queued = std::mem::take(&mut chunk.queued);
                    self.add_chunk(write.chunk);
                    self.chunks.get_mut(&write.chunk).expect("just made").queued = queued;
                }
            }
        }
        freed.into_iter().for_each(|unit| self.drop_unit(unit));
        Ok(Done::Stored)
    }
}

/// What a discard does with a unit that has no data left, but small writes waiting for it.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Awaited {
    /// A round may be writing them there.
    Kept,
    /// For a replay. The discard may have ended before a write that is ahead of it in the journal; then it has freed the
    /// unit, and a later record may name that.
    Freed,
}

/// Turns blocks into holes and frees units without data. Returns the small writes that were dropped. The map pages of
/// the range must be in memory.
pub(super) fn discard(
    chunk: &mut Chunk,
    blocks: &Range<u32>,
    awaited: Awaited,
    freed: &mut Vec<u32>,
) -> OverlayTotals {
    let gone = chunk.forget_overlay(blocks);
    for page in bits(chunk.exists & pages_of(blocks)) {
        let units = page * PAGE_UNITS..(page + 1) * PAGE_UNITS;
        let first = units.start.max(blocks.start / UNIT_BLOCKS);
        for unit in first..units.end.min(blocks.end.div_ceil(UNIT_BLOCKS)) {
            discard_in_unit(chunk, unit, blocks, awaited, freed);
        }
    }
    gone
}

fn discard_in_unit(
    chunk: &mut Chunk,
    unit: u32,
    blocks: &Range<u32>,
    awaited: Awaited,
    freed: &mut Vec<u32>,
) {
    if chunk.pages.get(&(unit / PAGE_UNITS)).is_none_or(|page| page.is_hole(unit % PAGE_UNITS)) {
        return;
    }
    let first = unit * UNIT_BLOCKS;
    let is_kept =
        awaited == Awaited::Kept && chunk.overlay.range(first..first + UNIT_BLOCKS).next().is_some();
    let page = chunk.page(unit);
    for block in first.max(blocks.start)..(first + UNIT_BLOCKS).min(blocks.end) {
        page.set_crc(block % PAGE_BLOCKS, BlockCrc::HOLE);
    }
    let empty = (first..first + UNIT_BLOCKS).all(|b| page.crc(b % PAGE_BLOCKS) == BlockCrc::HOLE);
    if empty && !is_kept {
        freed.extend(page.set_unit(unit % PAGE_UNITS, None));
    }
}

/// The whole units within a range of blocks, as blocks; empty if there are none.
pub(super) fn whole_units(blocks: &Range<u32>) -> Range<u32> {
    let start = blocks.start.next_multiple_of(UNIT_BLOCKS);
    let end = blocks.end / UNIT_BLOCKS * UNIT_BLOCKS;
    if start < end { start..end } else { blocks.start..blocks.start }
}

/// The parts before and after the whole units.
pub(super) fn pieces(blocks: &Range<u32>, whole: &Range<u32>) -> impl Iterator<Item = Range<u32>> {
    [blocks.start..whole.start, whole.end..blocks.end].into_iter().filter(|r| r.start < r.end)
}

fn split(range: &Range<u32>, most: u32) -> impl Iterator<Item = Range<u32>> + use<> {
    let end = range.end;
    (range.start..end).step_by(most as usize).map(move |start| start..(start + most).min(end))
}
