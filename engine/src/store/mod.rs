//! The chunk store of one shard: chunks on a data file, behind a journal. Sans-io; a node drives it.
//!
//! Files in the shard's directory (docs/formats.md, "Chunk store"): `journal`, `data` (in units of 64 KiB), and
//! metadata in pages with two places each: `index` (the chunks), `maps` (the places of their units, and checksums),
//! `units` (which are used), `shares` (which are used by several chunks). The index, the unit bitmap and the shares are
//! in memory; map pages are loaded on demand, within a memory budget.
//!
//! Blocks of `data` that are read repeatedly may also be in a cache on SSD (`crate::cache`).
//!
//! Invariants:
//! - an operation is reported as done only when it is durable: its journal records, and for large writes also the units
//!   they describe;
//! - memory (pages, overlay, chunk info) reflects exactly the operations that were reported as done;
//! - data of acknowledged writes is overwritten in place only while the journal holds the new data;
//! - metadata on disk changes in rounds, each of which is valid as a whole or not at all (apply.rs); the atomic write
//!   that makes a round valid also trims the journal;
//! - every block that is returned matches its checksum, and every page the checksum or number that its parent has;
//! - operations on overlapping blocks of a chunk take effect in the order of submission.
//!
//! | file | subject |
//! |---|---|
//! | `api` | what callers give the store and get from it |
//! | `chunk` | a chunk in memory |
//! | `write` | writes, discards, epochs, deletes |
//! | `room` | whether there is room for a write |
//! | `read` | reads |
//! | `load` | map pages, read on demand |
//! | `overlay` | small writes that are not in `data` yet |
//! | `apply` | rounds of write-back |
//! | `replay` | opening after a stop or a crash |
//! | `record`, `page` | formats in the journal and in the metadata files |
//! | `checksums`, `map_crcs` | how the index vouches for map pages |
//! | `alloc`, `shares` | which units are used, and which are shared |
//! | `clone` | clones of chunks |
//! | `census` | finds units without an owner |
//! | `give_back` | punches holes into `data` where units stay free |
//! | `read_back` | checks metadata on disk while the store runs |
//!
//! Reading order: [`Store::write`] → `start_write` → journal → `record_durable` → `take_effect` → later `apply.rs`.

mod alloc;
mod api;
mod apply;
mod census;
mod checksums;
mod chunk;
mod clone;
mod give_back;
mod load;
mod map_crcs;
mod overlay;
mod page;
#[cfg(feature = "plant")]
mod plant;
mod read;
mod read_back;
mod record;
mod replay;
mod room;
mod shares;
mod write;

#[cfg(test)]
mod tests;

use crate::cache::{Cache, CacheStat};
use crate::ranges::merged;
use alloc::Units;
pub use api::*;
use apply::Apply;
use chunk::Chunk;
use clone::{Cloning, Vacated};
use load::Paging;
use overlay::OverlayTotals;
pub(crate) use page::LOST;
use page::{PageKind, PageSet, Round};
use read_back::ReadBack;
use replay::Opening;
#[cfg(test)]
pub(crate) use room::{DISK_RESERVE_BYTES, LOOK_AT_DISK_EVERY};
use shards::journal::{Attempt, Checkpoint, Journal, Outcome as JournalOutcome, Position};
use shards::numbers::ByNumber;
use shards::{Buf, Durability, FileHandle, Io, OpId, OpenHow, TimerId, Timestamp};
use shares::Shares;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::time::Duration;
use wire::{BLOCK_BYTES, ChunkId, Epoch, Sequence};
use write::LargeSync;

/// Unit of space allocation, in bytes and in blocks.
pub const UNIT_BYTES: u64 = 64 << 10;
pub const UNIT_BLOCKS: u32 = (UNIT_BYTES / BLOCK_BYTES as u64) as u32;
/// A map page describes this many units of a chunk (2 MiB).
pub const PAGE_UNITS: u32 = 32;
pub const PAGE_BLOCKS: u32 = PAGE_UNITS * UNIT_BLOCKS;
/// Maximum number of map pages of a chunk (256 MiB).
pub const MOST_PAGES: u32 = 128;
pub const MOST_CHUNK_BYTES: u64 = MOST_PAGES as u64 * PAGE_BLOCKS as u64 * BLOCK_BYTES as u64;

const NAMESPACE: u64 = 0x02 << 56;
const APPLY_TIMER: TimerId = TimerId(NAMESPACE | 1);
/// Retries write-back that found the file system full.
const ROOM_TIMER: TimerId = TimerId(NAMESPACE | 2);
const CACHE_TIMER: TimerId = TimerId(NAMESPACE | 3);
/// How often to write the table of the read cache.
const SAVE_CACHE_EVERY: Duration = Duration::from_secs(10);
/// Changes are written back after this time at the latest.
const APPLY_AFTER: Duration = Duration::from_secs(2);

/// Memory of a map page, including the entries that refer to it.
const MAP_PAGE_MEMORY: u64 = 2400;

/// An operation that may have to wait.
enum Request {
    Write(Ticket, WriteOp),
    Discard(Ticket, DiscardOp),
    Read(Ticket, ChunkId, Range<u32>, read::Want),
    Sums(Ticket, ChunkId, Range<u32>, bool),
    SetEpoch(Ticket, ChunkId, Stamp),
    Delete(Ticket, ChunkId),
    /// Creates the second chunk as a clone of the first, which is damaged and the last copy if this is true.
    Clone(Ticket, ChunkId, ChunkId, bool),
}

impl Request {
    fn shape(&self) -> (ChunkId, Range<u32>, bool) {
        let all = 0..u32::MAX;
        match self {
            Request::Write(_, op) => {
                let first = op.offset_bytes / BLOCK_BYTES as u32;
                (op.chunk, first..first + op.crcs.len() as u32, true)
            }
            Request::Discard(_, op) => {
                let first = op.offset_bytes / BLOCK_BYTES as u32;
                (op.chunk, first..first + op.length_bytes / BLOCK_BYTES as u32, true)
            }
            Request::Read(_, chunk, blocks, _) | Request::Sums(_, chunk, blocks, _) => {
                (*chunk, blocks.clone(), false)
            }
            Request::SetEpoch(_, chunk, _) => (*chunk, 0..1, true),
            Request::Delete(_, chunk) => (*chunk, all, true),
            Request::Clone(_, from, ..) => (*from, all, false),
        }
    }

    fn ticket(&self) -> Ticket {
        match self {
            Request::Write(ticket, _)
            | Request::Discard(ticket, _)
            | Request::Read(ticket, ..)
            | Request::Sums(ticket, ..)
            | Request::SetEpoch(ticket, ..)
            | Request::Delete(ticket, _)
            | Request::Clone(ticket, ..) => *ticket,
        }
    }
}

/// The purpose of a disk operation in flight.
enum Waiting {
    ReadRun {
        id: u64,
        run: read::Run,
    },
    CacheRun {
        id: u64,
        run: read::CacheRun,
    },
    /// A cache read that took too long, so that the disk was asked instead.
    OverdueCacheRun(read::CacheRun),
    LargeData {
        id: u64,
        durability: Durability,
    },
    LargeSync,
    /// Reads blocks whose data is only in the journal.
    JournalRun {
        id: u64,
        run: read::Run,
    },
    /// Shows whether the disk of an unreadable block can read anything.
    Elsewhere {
        id: u64,
        run: read::Run,
        in_journal: bool,
    },
    /// Reads blocks that the current round will write elsewhere.
    Gather(apply::Gather),
    MapPage {
        chunk: ChunkId,
        page: u32,
        attempt: Attempt,
    },
    /// Punches a hole into free units of `data`.
    GiveBack {
        first: u32,
        count: u32,
    },
    /// A step of the current round: a write, or a sync.
    Apply(Option<apply::WriteBack>),
    /// The last step of a round. An error does no harm.
    Witness,
    ReadBack,
    Open(replay::Reading),
}

/// The pages of `index` and the owners of the slots (positions in `index` and `maps`).
#[derive(Default)]
struct IndexSlots {
    /// The chunk in each slot.
    owners: Vec<Option<ChunkId>>,
    free: Vec<u32>,
    /// Slots of deleted chunks. A round must clear them before they are reused.
    dead: Vec<u32>,
    pages: PageSet,
    /// For each page, the number of pages of `checksums` that were written with it.
    parts: Vec<u8>,
}

pub struct Store {
    config: StoreConfig,
    data: FileHandle,
    index_file: FileHandle,
    maps: FileHandle,
    units_file: FileHandle,
    shares_file: FileHandle,
    checksums_file: FileHandle,
    journal: Journal,
    cache: Option<Cache>,
    opening: Option<Opening>,
    /// The journal was replayed, and the result is being written.
    finishing_open: bool,
    /// Damaged map pages that journal records were replayed onto. The units they named still count as taken.
    lost_at_start: BTreeSet<(ChunkId, u32)>,
    /// Chunks found damaged during the start, with a block of each.
    damaged_at_start: Vec<(ChunkId, u32)>,
    /// A damaged file that the start has rebuilt.
    mended_at_start: Option<String>,
    /// The witness says that a census was not complete when the store stopped.
    leaks_at_start: bool,
    /// Map pages from here on may lack a CRC, and the number of those that are being read for it.
    adopt_from: Option<(ChunkId, u32)>,
    adopting: usize,
    /// The round that [`Store::flush`] waits for.
    flush_round: Option<Round>,
    broken: bool,
    chunks: BTreeMap<ChunkId, Chunk>,
    units: Units,
    shares: Shares,
    /// Clones that wait for a round, and old places of shared units that were moved.
    clones: Vec<Cloning>,
    vacated: Vacated,
    index: IndexSlots,
    /// Chunks with changes for the next round: blocks in memory, pages, or info.
    dirty_chunks: BTreeSet<ChunkId>,
    /// The last round that is valid on disk, and the last one started.
    committed_round: Round,
    last_round: Round,
    paging: Paging,
    /// Sums over the overlays of all chunks.
    overlay_totals: OverlayTotals,
    /// Number of map pages in the `awaited` masks of all chunks.
    awaited_pages: u32,
    generation: u64,
    next_id: u64,
    writes: ByNumber<u64, write::Write>,
    /// Upper bound for the units that the small blocks of `writes` will need when they are written back.
    small_units_under_way: u64,
    reads: ByNumber<u64, read::Reading>,
    waiting: ByNumber<u64, Waiting>,
    /// Deadlines of reads from the cache, including some that have ended.
    cache_limits: VecDeque<(Timestamp, OpId)>,
    /// Writes whose records did not fit into the journal.
    stalled: VecDeque<u64>,
    large_sync: LargeSync,
    /// All batches of the journal that begin before this are durable.
    behind_durable: Position,
    apply: Option<Apply>,
    /// Free bytes of the file system at the last check, without the parts of other shards, minus what was used since.
    disk_free_bytes: u64,
    disk_looked_at: Option<Timestamp>,
    dirty: bool,
    timer_set: bool,
    /// Units to free when the current round has ended.
    free_later: Vec<u32>,
    /// Writes that were put aside (load.rs) until more units are free.
    short_of_units: Vec<u64>,
    /// Whether some came free during the present event.
    units_came: bool,
    /// Units without an owner, found by a census. They are freed once a round is valid that began after the given one.
    unowned: Vec<(Round, u32)>,
    /// The highest id of all chunks deleted here.
    highest_deleted: ChunkId,
    outcomes: Vec<Outcome>,
    /// The running search for units without an owner.
    census: Option<census::Census>,
    reading_back: ReadBack,
    /// Chunks that appeared since the last [`Store::take_appeared`].
    appeared: BTreeSet<ChunkId>,
    /// Empty; kept to reuse its memory.
    journal_outcomes: Vec<JournalOutcome>,
    /// Whether to start a round once all journal outcomes were handled. Before that, it could trim records still
    /// needed.
    round_asked: Option<bool>,
}

impl Store {
    /// Opens the store below `config.dir`, creating it if needed. `Ready` or `Broken` follows.
    pub fn open(io: &mut dyn Io, config: &StoreConfig) -> Result<Store, StoreError> {
        let mark = replay::mark_path(config);
        let made = io.get_blob(&mark).map_err(|source| StoreError::Io { file: mark.clone(), source })?;
        if let Some(bytes) = &made {
            replay::check_mark(&mark, bytes)?;
        }
        // Files of an existing store are never created again: an empty file in place of a lost one would read as holes.
        let how = OpenHow { create: made.is_none(), direct: true, read_only: false };
        let data = open_file(io, config, "data", how)?;
        let [index_file, maps, units_file, shares_file] =
            [PageKind::Index, PageKind::Map, PageKind::Units, PageKind::Shares]
                .map(|kind| open_file(io, config, kind.file(), how));
        let (index_file, maps, units_file, shares_file) = (index_file?, maps?, units_file?, shares_file?);
        // A store of release 0.1 has none. If it is lost, its contents are rebuilt.
        let checksums_file =
            open_file(io, config, PageKind::Checksums.file(), OpenHow { create: true, ..how })?;
        let journal = if made.is_some() {
            Journal::open(io, &config.journal_path, record::verify)?
        } else {
            for file in [data, index_file, maps, units_file, shares_file, checksums_file] {
                if io.file_len(file).map_err(|source| StoreError::Io { file: mark.clone(), source })? > 0 {
                    return Err(StoreError::Missing { file: mark });
                }
            }
            Journal::create(io, &config.journal_path, config.journal_bytes)?
        };
        let mut outcomes = Vec::new();
        let cache = config.cache.as_ref().and_then(|cache| match Cache::open(io, cache) {
            Ok(cache) => Some(cache),
            Err(why) => {
                outcomes.push(Outcome::CacheLost(why));
                None
            }
        });
        if cache.is_some() {
            io.set_timer(io.now().after(SAVE_CACHE_EVERY), CACHE_TIMER);
        }
        let total_units = (config.capacity_bytes / UNIT_BYTES).clamp(1, u64::from(u32::MAX) - 1) as u32;
        Ok(Store {
            config: config.clone(),
            data,
            index_file,
            maps,
            units_file,
            shares_file,
            checksums_file,
            journal,
            cache,
            opening: Some(Opening::new()),
            finishing_open: false,
            lost_at_start: BTreeSet::new(),
            damaged_at_start: Vec::new(),
            mended_at_start: None,
            leaks_at_start: false,
            adopt_from: Some((ChunkId(0), 0)),
            adopting: 0,
            flush_round: None,
            broken: false,
            chunks: BTreeMap::new(),
            units: Units::new(total_units),
            shares: Shares::default(),
            clones: Vec::new(),
            vacated: Vacated::default(),
            index: IndexSlots::default(),
            dirty_chunks: BTreeSet::new(),
            committed_round: Round(0),
            last_round: Round(0),
            paging: Paging::default(),
            overlay_totals: OverlayTotals::default(),
            awaited_pages: 0,
            generation: 0,
            next_id: 1,
            writes: ByNumber::default(),
            small_units_under_way: 0,
            reads: ByNumber::default(),
            waiting: ByNumber::default(),
            cache_limits: VecDeque::new(),
            stalled: VecDeque::new(),
            large_sync: LargeSync::default(),
            behind_durable: Position(0),
            apply: None,
            disk_free_bytes: u64::MAX,
            disk_looked_at: None,
            dirty: false,
            timer_set: false,
            free_later: Vec::new(),
            short_of_units: Vec::new(),
            units_came: false,
            unowned: Vec::new(),
            highest_deleted: ChunkId(0),
            outcomes,
            census: None,
            reading_back: ReadBack::default(),
            appeared: BTreeSet::new(),
            journal_outcomes: Vec::new(),
            round_asked: None,
        })
    }

    pub fn is_ready(&self) -> bool {
        self.opening.is_none() && !self.finishing_open && !self.broken
    }

    pub fn write(&mut self, io: &mut dyn Io, ticket: Ticket, op: WriteOp) {
        let end = u64::from(op.offset_bytes) + op.payload.len() as u64;
        let aligned =
            op.offset_bytes as usize % BLOCK_BYTES == 0 && op.payload.len() == op.crcs.len() * BLOCK_BYTES;
        if !aligned || op.payload.is_empty() || end > MOST_CHUNK_BYTES {
            return self
                .refuse(ticket, format!("write of {} bytes at {}", op.payload.len(), op.offset_bytes));
        }
        self.submit(io, Request::Write(ticket, op));
    }

    pub fn discard(&mut self, io: &mut dyn Io, ticket: Ticket, op: DiscardOp) {
        let end = u64::from(op.offset_bytes) + u64::from(op.length_bytes);
        let aligned = (op.offset_bytes | op.length_bytes) as usize % BLOCK_BYTES == 0;
        if !aligned || op.length_bytes == 0 || end > MOST_CHUNK_BYTES {
            return self
                .refuse(ticket, format!("discard of {} bytes at {}", op.length_bytes, op.offset_bytes));
        }
        self.submit(io, Request::Discard(ticket, op));
    }

    /// Reads whole blocks. The outcome is `Done::Read` with one contiguous buffer and its checksums.
    pub fn read(
        &mut self,
        io: &mut dyn Io,
        ticket: Ticket,
        chunk: ChunkId,
        offset_bytes: u32,
        length_bytes: u32,
    ) {
        let end = u64::from(offset_bytes) + u64::from(length_bytes);
        let aligned = (offset_bytes | length_bytes) as usize % BLOCK_BYTES == 0;
        if !aligned || length_bytes == 0 || length_bytes > 16 << 20 || end > MOST_CHUNK_BYTES {
            return self.refuse(ticket, format!("read of {length_bytes} bytes at {offset_bytes}"));
        }
        let first = offset_bytes / BLOCK_BYTES as u32;
        let blocks = first..first + length_bytes / BLOCK_BYTES as u32;
        self.submit(io, Request::Read(ticket, chunk, blocks, read::Want::Data));
    }

    /// Reads blocks for another replica. Blocks that are gone are returned as zeros with [`wire::BlockCrc::GONE`]. With
    /// `give_up`, unreadable and damaged blocks are returned like that too.
    pub fn copy(
        &mut self,
        io: &mut dyn Io,
        ticket: Ticket,
        chunk: ChunkId,
        blocks: Range<u32>,
        give_up: bool,
    ) {
        let want = if give_up { read::Want::Rescue } else { read::Want::Copy };
        self.submit(io, Request::Read(ticket, chunk, blocks, want));
    }

    /// Checksums of at most 4,096 blocks. With `deep`, the data is read and verified.
    pub fn sums(
        &mut self,
        io: &mut dyn Io,
        ticket: Ticket,
        chunk: ChunkId,
        first_block: u32,
        count: u32,
        deep: bool,
    ) {
        if count == 0
            || count > 4096
            || u64::from(first_block) + u64::from(count) > MOST_CHUNK_BYTES / BLOCK_BYTES as u64
        {
            return self.refuse(ticket, format!("sums of {count} blocks at {first_block}"));
        }
        self.submit(io, Request::Sums(ticket, chunk, first_block..first_block + count, deep));
    }

    /// Records a chunk's epoch durably, creating an empty chunk if needed. Never lowers the epoch.
    pub fn set_epoch(&mut self, io: &mut dyn Io, ticket: Ticket, chunk: ChunkId, epoch: Epoch) {
        self.stamp(io, ticket, chunk, Stamp { epoch, ..Stamp::default() });
    }

    /// Like [`Store::set_epoch`], and records the stamp's sequence too, as a write of no blocks would.
    pub fn stamp(&mut self, io: &mut dyn Io, ticket: Ticket, chunk: ChunkId, stamp: Stamp) {
        self.submit(io, Request::SetEpoch(ticket, chunk, stamp));
    }

    /// Forgets a chunk, and remembers that it was deleted.
    pub fn delete(&mut self, io: &mut dyn Io, ticket: Ticket, chunk: ChunkId) {
        self.submit(io, Request::Delete(ticket, chunk));
    }

    /// Creates a copy of a chunk that shares its data. Writes to the original wait meanwhile. Fails if `to` exists or
    /// `from` does not. If that `is_last`, map pages that can't be read are lost in both.
    pub fn clone_chunk(
        &mut self,
        io: &mut dyn Io,
        ticket: Ticket,
        from: ChunkId,
        to: ChunkId,
        is_last: bool,
    ) {
        self.submit(io, Request::Clone(ticket, from, to, is_last));
    }

    /// All sequences up to `sequence` are on all replicas. Stored in memory, and written with the next round.
    pub fn note_committed(&mut self, id: ChunkId, sequence: Sequence) {
        if let Some(chunk) = self.chunks.get_mut(&id)
            && sequence > chunk.info.committed
        {
            chunk.info.committed = sequence;
            chunk.info.tail.retain(|t| t.sequence > sequence);
            if !std::mem::replace(&mut chunk.index_dirty, true) {
                self.dirty_chunks.insert(id);
            }
        }
    }

    pub fn chunk(&self, chunk: ChunkId) -> Option<&ChunkInfo> {
        self.chunks.get(&chunk).map(|c| &c.info)
    }

    /// Whether nothing is in flight on the chunk, so that its tail is complete.
    pub fn is_quiet(&self, chunk: ChunkId) -> bool {
        self.chunks.get(&chunk).is_none_or(|c| c.active.is_empty() && c.queued.is_empty())
    }

    pub fn chunks(&self) -> impl Iterator<Item = ChunkId> + '_ {
        self.chunks.keys().copied()
    }

    /// Chunks that were created since the last call and still exist.
    pub fn take_appeared(&mut self) -> Vec<ChunkId> {
        let appeared = std::mem::take(&mut self.appeared);
        appeared.into_iter().filter(|id| self.chunks.contains_key(id)).collect()
    }

    /// Whether a chunk that is not here may have been deleted here. Ids grow and are never used again, so an id above
    /// all deleted ones is new. Survives restarts. Chunks that are being deleted count as not here.
    pub fn may_have_been_deleted(&self, id: ChunkId) -> bool {
        let Some(chunk) = self.chunks.get(&id) else { return id <= self.highest_deleted };
        // Only a delete locks all blocks for writing.
        let deletes = |blocks: &Range<u32>, writes: bool| writes && blocks.end == u32::MAX;
        chunk.active.iter().any(|(_, blocks, writes)| deletes(blocks, *writes))
            || chunk.queued.iter().any(|(blocks, writes, _)| deletes(blocks, *writes))
    }

    pub fn chunk_count(&self) -> usize {
        self.chunks.len()
    }

    /// Block ranges that may contain data and belong in a copy of the chunk: in units if the map page is in memory,
    /// otherwise whole map pages. Lost blocks are included, so that the copy fails because of the damage instead of
    /// treating them as holes.
    pub fn allocated_ranges(&self, chunk: ChunkId) -> Vec<Range<u32>> {
        let Some(chunk) = self.chunks.get(&chunk) else { return Vec::new() };
        let blocks_of = |unit: u32| unit * UNIT_BLOCKS..(unit + 1) * UNIT_BLOCKS;
        let mut ranges: Vec<_> = chunk.overlay.keys().map(|b| blocks_of(b / UNIT_BLOCKS)).collect();
        for number in bits(chunk.exists) {
            let first = number * PAGE_UNITS;
            let page = chunk.pages.get(&number);
            let may_hold = |&u: &u32| page.is_none_or(|p| p.may_hold(u));
            ranges.extend((0..PAGE_UNITS).filter(may_hold).map(|u| blocks_of(first + u)));
        }
        merged(ranges)
    }

    /// The first chunk with this id or a higher one.
    pub fn chunk_from(&self, from: ChunkId) -> Option<ChunkId> {
        self.chunks.range(from..).next().map(|(id, _)| *id)
    }

    /// The first range of blocks at or after `from` that may contain data, within one map page.
    pub fn allocated_from(&self, chunk: ChunkId, from: u32) -> Option<Range<u32>> {
        let chunk = self.chunks.get(&chunk)?;
        let ahead = chunk.exists & pages_of(&(from..MOST_PAGES * PAGE_BLOCKS));
        for number in bits(ahead) {
            let blocks = (number * PAGE_BLOCKS).max(from)..(number + 1) * PAGE_BLOCKS;
            let Some(page) = chunk.pages.get(&number) else { return Some(blocks) };
            let held = |b: &u32| page.may_hold(b / UNIT_BLOCKS % PAGE_UNITS);
            if let Some(start) = blocks.clone().find(held) {
                let end = (start..blocks.end).find(|b| !held(b)).unwrap_or(blocks.end);
                return Some(start..end);
            }
        }
        None
    }

    /// Used and total bytes of the journal.
    pub fn journal_fill(&self) -> (u64, u64) {
        (self.journal.used_bytes(), self.journal.total_bytes())
    }

    /// Number of batches that this store's journals have made durable. Of two copies of a store, the one with more is
    /// newer.
    pub fn journal_batches(&self) -> u64 {
        self.journal.durable_batches()
    }

    /// Counters of the read cache; all zeros without one.
    pub fn cache_stat(&self) -> CacheStat {
        self.cache.as_ref().map_or_else(CacheStat::default, Cache::stat)
    }

    /// The checkpoint in the journal on stable storage. A journal that replaces this one must start with it.
    pub fn durable_checkpoint(&self) -> Checkpoint {
        self.journal.durable_checkpoint()
    }

    /// Saves the table of the read cache before a shutdown. True when nothing is left to write.
    pub fn save_cache(&mut self, io: &mut dyn Io) -> bool {
        self.cache.as_mut().is_none_or(|cache| cache.save(io))
    }

    /// Before a shutdown: writes back what was acknowledged before the first call, and returns whether that is complete.
    /// A start can't tell a write that the disk has lost from one that a crash has cut off, unless a round has followed.
    pub fn flush(&mut self, io: &mut dyn Io) -> bool {
        if !self.is_ready() {
            return true;
        }
        let round = *self.flush_round.get_or_insert(Round(self.last_round.0 + u64::from(self.dirty)));
        if self.last_round < round {
            self.start_apply(io);
        }
        self.committed_round >= round || self.apply.as_ref().is_some_and(Apply::lacks_room)
    }

    fn cache_done(&mut self, io: &mut dyn Io, op: OpId, result: io::Result<Buf>) {
        if let Some(cache) = &mut self.cache {
            cache.on_disk(io, op, result);
        }
        self.tell_lost_cache();
    }

    fn tell_lost_cache(&mut self) {
        let lost = self.cache.as_mut().and_then(Cache::take_lost);
        self.outcomes.extend(lost.map(Outcome::CacheLost));
    }

    /// Handles the end of a disk operation; false if it is not one of the store.
    pub fn on_disk(&mut self, io: &mut dyn Io, op: OpId, result: io::Result<Buf>) -> bool {
        if op.0 >> 56 == NAMESPACE >> 56 {
            if let Some(waiting) = self.waiting.remove(&op.0)
                && !self.broken
            {
                self.completed(io, waiting, result);
            }
        } else if Cache::owns(op) {
            self.cache_done(io, op, result);
            return true;
        } else if !self.journal.on_disk(io, op, result) {
            return false;
        }
        self.after_journal(io);
        true
    }

    pub fn on_timer(&mut self, io: &mut dyn Io, timer: TimerId) {
        match timer {
            APPLY_TIMER => {
                self.timer_set = false;
                if self.is_ready() && self.dirty {
                    self.start_apply(io);
                }
            }
            ROOM_TIMER => self.retry_for_room(io),
            CACHE_TIMER => {
                self.save_cache(io);
                io.set_timer(io.now().after(SAVE_CACHE_EVERY), CACHE_TIMER);
            }
            map_crcs::ADOPT_TIMER => self.adopt_pages(io),
            give_back::GIVE_BACK_TIMER => self.give_back(io),
            read::CACHE_LIMIT_TIMER => self.give_up_cache_reads(io),
            _ => {}
        }
    }

    /// To be called after every event, or after none ([`Journal::event_ends`]).
    pub fn event_ends(&mut self, io: &mut dyn Io) {
        self.journal.event_ends(io);
    }

    /// Whether a disk operation is in flight.
    pub fn waits_for_disk(&self) -> bool {
        !self.waiting.is_empty() || !self.journal.is_quiet()
    }

    pub fn outcomes(&mut self) -> std::vec::Drain<'_, Outcome> {
        self.outcomes.drain(..)
    }

    fn refuse(&mut self, ticket: Ticket, why: String) {
        self.finish(ticket, Err(StoreError::BadRequest(why)));
    }

    fn finish(&mut self, ticket: Ticket, result: Result<Done, StoreError>) {
        self.outcomes.push(Outcome::Finished { ticket, result });
    }

    /// Reports damage that no request meets. During a start that waits for its end, as epochs are not known before.
    fn found_damage(&mut self, chunk: ChunkId, block: u32) {
        if self.is_ready() {
            self.outcomes.push(Outcome::Damaged { chunk, block });
        } else {
            self.damaged_at_start.push((chunk, block));
        }
    }

    fn break_down(&mut self, error: StoreError) {
        if !self.broken {
            self.broken = true;
            self.outcomes.push(Outcome::Broken(error));
        }
    }

    /// Registers the purpose of the next disk operation, and returns its id.
    fn expect(&mut self, waiting: Waiting) -> OpId {
        let id = NAMESPACE | self.next_id;
        self.next_id += 1;
        self.waiting.insert(id, waiting);
        OpId(id)
    }

    fn fresh_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    fn completed(&mut self, io: &mut dyn Io, waiting: Waiting, result: io::Result<Buf>) {
        match waiting {
            Waiting::ReadRun { id, run } => self.read_run_done(io, id, run, result),
            Waiting::CacheRun { id, run } => self.cache_run_done(io, id, run, result),
            Waiting::OverdueCacheRun(run) => self.overdue_run_done(run, result),
            Waiting::LargeData { id, durability } => self.large_data_done(io, id, durability, result),
            Waiting::LargeSync => self.large_sync_done(io, result),
            Waiting::JournalRun { id, run } => self.journal_run_done(io, id, run, result),
            Waiting::Elsewhere { id, run, in_journal } => {
                self.elsewhere_read(io, id, run, in_journal, result)
            }
            Waiting::Gather(read) => self.gathered(io, read, result),
            Waiting::MapPage { chunk, page, attempt } => self.page_read(io, chunk, page, attempt, result),
            Waiting::Open(reading) => self.open_step(io, reading, result),
            Waiting::GiveBack { first, count } => self.gave_back(io, first, count, result),
            Waiting::Apply(write) => self.apply_step(io, write, result),
            Waiting::Witness => self.committed(io),
            Waiting::ReadBack => self.was_read_back(io, result),
        }
    }

    fn after_journal(&mut self, io: &mut dyn Io) {
        let mut outcomes = std::mem::take(&mut self.journal_outcomes);
        outcomes.extend(self.journal.outcomes());
        self.round_asked = Some(false);
        for outcome in outcomes.drain(..) {
            match outcome {
                JournalOutcome::Durable { token, position, payload_at } => {
                    self.behind_durable = Position(position.0 + 1);
                    self.record_durable(io, token, position, payload_at);
                }
                JournalOutcome::Ready => self.journal_ready(io),
                JournalOutcome::Trimmed => self.trimmed(io),
                JournalOutcome::Replayed { meta, payload, payload_at, .. } => {
                    self.replayed(&meta, payload, payload_at)
                }
                JournalOutcome::Broken(error) => self.break_down(error.into()),
            }
        }
        self.journal_outcomes = outcomes;
        if self.round_asked.take() == Some(true) {
            self.start_apply(io);
        }
        if self.finishing_open && !self.broken && self.apply.is_none() && self.journal.used_bytes() == 0 {
            self.finishing_open = false;
            self.outcomes.push(Outcome::Ready);
            let damaged = std::mem::take(&mut self.damaged_at_start).into_iter();
            let damaged = damaged.filter(|(chunk, _)| self.chunks.contains_key(chunk));
            self.outcomes.extend(damaged.map(|(chunk, block)| Outcome::Damaged { chunk, block }));
            self.outcomes.extend(self.mended_at_start.take().map(Outcome::Mended));
            self.units.find_holes(io.file_len(self.data).unwrap_or(0), |from| {
                io.next_data(self.data, from).unwrap_or(from)
            });
            self.start_giving_back(io);
            self.adopt_pages(io);
            if !std::mem::take(&mut self.lost_at_start).is_empty() | std::mem::take(&mut self.leaks_at_start)
            {
                self.start_census(io);
            }
        }
        if std::mem::take(&mut self.units_came) {
            self.retry_short_of_units(io);
        }
        self.retry_stalled(io);
        self.consider_apply(io);
        self.shrink_page_cache();
    }

    /// The journal's superblock was written: continues the start or the current round.
    fn trimmed(&mut self, io: &mut dyn Io) {
        if self.opening.is_some() {
            self.announced(io);
        } else {
            self.write_witness(io);
        }
    }

    /// The checkpoint for a round whose pages are written (docs/formats.md): the round, the last round that may have
    /// started, the number of pages in `index` and `units`, and a sum over the rounds of these pages and those of
    /// `shares`.
    fn checkpoint(&self, round: Round) -> Checkpoint {
        let (index, units) = (&self.index.pages, &self.units.pages);
        let pages = index.written.len() as u64 | (units.written.len() as u64) << 32;
        let sum = index.sum ^ units.sum ^ self.shares.pages.sum;
        Checkpoint([round.0, round.0 + 1, pages, sum, self.highest_deleted.0])
    }

    /// Starts a request, or queues it behind overlapping ones of its chunk.
    fn submit(&mut self, io: &mut dyn Io, request: Request) {
        if self.broken {
            return; // This was reported already, and the node is about to stop.
        }
        assert!(self.is_ready(), "the store is not open yet");
        let (id, blocks, writes) = request.shape();
        if let Some(chunk) = self.chunks.get_mut(&id) {
            if chunk.conflicts(&blocks, writes) {
                return chunk.queued.push_back((blocks, writes, request));
            }
        } else {
            match &request {
                Request::Read(ticket, ..) | Request::Sums(ticket, ..) | Request::Clone(ticket, ..) => {
                    return self.finish(*ticket, Err(StoreError::UnknownChunk(id)));
                }
                Request::Delete(ticket, _) if id <= self.highest_deleted => {
                    return self.finish(*ticket, Ok(Done::Stored));
                }
                _ => self.add_chunk(id),
            }
        }
        self.start(io, request);
    }

    /// Starts a request once the map pages it needs are in memory.
    fn start(&mut self, io: &mut dyn Io, request: Request) {
        let missing = self.missing_pages(&request);
        if missing == 0 { self.dispatch(io, request) } else { self.load_then(io, request, missing) }
    }

    fn dispatch(&mut self, io: &mut dyn Io, request: Request) {
        match request {
            Request::Write(ticket, op) => self.start_write(io, ticket, op),
            Request::Discard(ticket, op) => self.start_discard(io, ticket, op),
            Request::Read(ticket, chunk, blocks, want) => self.start_read(io, ticket, chunk, blocks, want),
            Request::Sums(ticket, chunk, blocks, true) => {
                self.start_read(io, ticket, chunk, blocks, read::Want::Sums)
            }
            Request::Sums(ticket, chunk, blocks, false) => {
                let crcs = blocks.map(|b| self.chunks[&chunk].crc(b)).collect();
                self.finish(ticket, Ok(Done::Sums { crcs }));
            }
            Request::SetEpoch(ticket, chunk, stamp) => self.start_set_epoch(io, ticket, chunk, stamp),
            Request::Delete(ticket, chunk) => self.start_delete(io, ticket, chunk),
            Request::Clone(ticket, from, to, _) => self.start_clone(io, ticket, from, to),
        }
    }

    /// Unlocks the blocks of an operation, and starts the requests that waited for them, in order.
    fn release(&mut self, io: &mut dyn Io, chunk_id: ChunkId, id: u64) {
        let Some(chunk) = self.chunks.get_mut(&chunk_id) else { return };
        chunk.active.retain(|(active, ..)| *active != id);
        if chunk.queued.is_empty() {
            return;
        }
        // A request may end immediately and change the queue, so check the queue again each time.
        while let Some(request) = self.chunks.get_mut(&chunk_id).and_then(Chunk::next_startable) {
            self.start(io, request);
        }
    }

    /// Creates an empty chunk in a free slot.
    fn add_chunk(&mut self, id: ChunkId) {
        let slot = self.index.free.pop().unwrap_or_else(|| {
            self.index.owners.push(None);
            let slot = self.index.owners.len() as u32 - 1;
            self.index.pages.touch(slot / page::INDEX_ENTRIES);
            slot
        });
        self.index.owners[slot as usize] = Some(id);
        self.chunks.insert(id, Chunk::new(slot));
        self.appeared.insert(id);
    }

    fn free_unit(&mut self, unit: u32) {
        if self.apply.as_ref().is_some_and(|apply| apply.needs(unit)) {
            self.free_later.push(unit);
        } else {
            self.units.release(unit);
        }
    }

    fn mark_dirty(&mut self, io: &mut dyn Io) {
        self.dirty = true;
        if !self.timer_set {
            self.timer_set = true;
            io.set_timer(io.now().after(APPLY_AFTER), APPLY_TIMER);
        }
    }
}

/// The numbers of the set bits.
fn bits(mut mask: u128) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        let bit = (mask != 0).then(|| mask.trailing_zeros())?;
        mask &= mask - 1;
        Some(bit)
    })
}

/// A bit mask of the map pages of a range of blocks.
fn pages_of(blocks: &Range<u32>) -> u128 {
    let first = blocks.start / PAGE_BLOCKS;
    let end = blocks.end.div_ceil(PAGE_BLOCKS).min(MOST_PAGES);
    let below = |n: u32| if n >= 128 { u128::MAX } else { (1 << n) - 1 };
    if blocks.is_empty() || first >= end { 0 } else { below(end) & !below(first) }
}

fn open_file(
    io: &mut dyn Io,
    config: &StoreConfig,
    name: &str,
    how: OpenHow,
) -> Result<FileHandle, StoreError> {
    let file = format!("{}/{name}", config.dir);
    io.open(&file, how).map_err(|source| match source.kind() {
        io::ErrorKind::NotFound if !how.create => StoreError::Missing { file },
        _ => StoreError::Io { file, source },
    })
}
