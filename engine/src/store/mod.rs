//! The chunk store of one shard: chunks on a data file, behind a journal. Sans-io; a node drives it.
//!
//! Files in the shard's directory (docs/formats.md, "Chunk store"): `journal`, `data` (in extents of 64 KiB), and
//! metadata in pages with two places each: `index` (the chunks), `maps` (their extents, and the checksums of their
//! blocks), `checksums` (of the map pages), `units` (which extents are used), `shares` (which are used by several
//! chunks), `bases` (which are bases of partial extents). `links` and `pairs` say where the map pages are, `remap`
//! where the displaced blocks of extents are, and `deltas` logs small changes of all of them. Map pages are loaded on
//! demand, within a memory budget; the other metadata is in memory. Blocks of `data` that are read repeatedly may also
//! be in a cache on SSD (`crate::cache`).
//!
//! Invariants:
//! - a request is reported as done only when it is durable: its journal records, and for large and direct writes also
//!   the blocks that they describe;
//! - memory (pages, overlay, chunk info) reflects exactly the requests that were reported as done;
//! - data of acknowledged writes is overwritten in place only while the journal holds the new data;
//! - metadata on disk changes in checkpoints, each of which is valid as a whole or not at all; the atomic write that
//!   commits a checkpoint also trims the journal;
//! - every block that is returned matches its checksum, and every page is the version that its parent names;
//! - requests on overlapping blocks of a chunk take effect in the order of submission;
//! - after a failure, nothing more is reported as done.
//!
//! [`Store`] routes requests and events to its parts. Each part owns its state and gets the others as arguments; none
//! calls back. An `Err` from a part's event handler is a failure of the whole store.
//!
//! | part | owns |
//! |---|---|
//! | `disk` | files, journal, read cache, operations in flight; the table `remap`, by which `split` reads and writes |
//! | `chunks` | the chunks in memory: info, map pages, overlay of small writes, range locks; slots of the index |
//! | `space` | free and shared extents; admission of writes, hole punching, the leak scan |
//! | `pages` | formats of the metadata; loading of map pages, their pool, delta log and copy, the metadata scrub |
//! | `legacy` | the pass that moves the map pages of old releases to the pool |
//! | `request` | requests that wait for map pages or free extents |
//! | `read`, `write`, `clone` | requests in progress; `payload` puts the parts of a read together |
//! | `direct` | whether the shard is busy, the batch of direct writes, and the growth of their stock |
//! | `verified` | the shared blocks that the scrub and `check` have read in their present pass |
//! | `related_clones` | nothing: it compares chunks, and shares extents among them |
//! | `sharing` | nothing: it lets chunks share map pages, and copies one before it changes |
//! | `pending` | nothing: it decides what waits for the checkpoint of a clone |
//! | `order` | writes that later ones may overtake on their way to the journal |
//! | `writeback` | checkpoints, and the measured speed of the disk |
//! | `defrag` | the map pages whose extents are to be merged or put in order |
//! | `count_scan` | the counts of extents that the master has asked for |
//! | `throttle` | small writes that wait while write-back is behind |
//! | `recovery` | opening after a stop or a crash |
//!
//! Reading order: [`Store::write`] → `admit` → `write.rs` → later `writeback/`. A request that may have to wait leaves that
//! way at `submit`, and `dispatch` brings it back.

mod api;
mod chunks;
mod clone;
mod count_scan;
mod defrag;
mod direct;
mod disk;
mod legacy;
mod order;
mod pages;
mod parts;
mod payload;
mod pending;
#[cfg(feature = "plant")]
mod plant;
mod read;
mod record;
mod recovery;
mod related_clones;
mod remap;
mod request;
mod sharing;
mod space;
mod sparse;
mod split;
mod throttle;
mod verified;
mod write;
mod writeback;

#[cfg(test)]
mod tests;

use crate::cache::{Cache, CacheStat};
use crate::handle::ChunkHandle;
pub use api::*;
use chunks::overlay::max_blocks_in_memory;
use chunks::{Chunk, Chunks};
use clone::{Cloning, Work};
use defrag::{Defrag, Job, Room};
use direct::Direct;
pub use disk::DiskSample;
use disk::{Disk, Op};
use legacy::Migration;
pub(crate) use pages::LOST;
use pages::PageKind;
use pages::cache::{Loaded, PageCache, PageId, PageRead, Waiter};
use pages::copy_fill::CopyFill;
pub(crate) use pages::copy_fill::FILLED_MARK;
use pages::scrub::MetadataScrub;
use parts::Parts;
use read::{Reads, Want};
use recovery::{Findings, Recovery};
use request::{Ended, Lock, Request, Suspended};
use shards::journal::{Checkpoint, Outcome as JournalOutcome};
use shards::mutant::{Mutant, on};
use shards::{Buf, Io, OpId, PushInPlace, TimerId, Timestamp};
#[cfg(test)]
pub(crate) use space::admission::CHECK_DISK_EVERY;
pub(crate) use space::admission::DISK_RESERVE_BYTES;
use space::admission::{Admission, Needs, Verdict};
use space::leak_scan::LeakScan;
use space::{Space, punch};
use std::io;
use std::ops::Range;
use std::time::Duration;
use throttle::{Pressure, Throttle};
pub use verified::Pass;
use wire::data::Holdings;
use wire::extents::{Listing, Version};
use wire::{BLOCK_BYTES, ChunkId, Epoch, Sequence};
use write::{WriteEnded, WriteKey, Writes};
use writeback::{CHECKPOINT_TIME, Options, Progress, Writeback};

/// The unit of space allocation, in bytes and in blocks.
pub const EXTENT_BYTES: u64 = 64 << 10;
pub const EXTENT_BLOCKS: u32 = (EXTENT_BYTES / BLOCK_BYTES as u64) as u32;
/// A map page describes this many extents of a chunk (2 MiB).
pub(crate) const PAGE_EXTENTS: u32 = 32;
pub(crate) const PAGE_BLOCKS: u32 = PAGE_EXTENTS * EXTENT_BLOCKS;
/// Maximum number of map pages of a chunk (256 MiB).
pub(crate) const MAX_PAGES: u32 = 128;
const MAX_BLOCKS: u32 = MAX_PAGES * PAGE_BLOCKS;
pub(crate) const MAX_CHUNK_BYTES: u64 = MAX_BLOCKS as u64 * BLOCK_BYTES as u64;

/// Top byte of the ids of the store's operations and timers.
const NAMESPACE: u64 = 0x02 << 56;
const CHECKPOINT_TIMER: TimerId = TimerId(NAMESPACE | 1);
/// Retries write-back that found the file system full.
const DISK_FULL_TIMER: TimerId = TimerId(NAMESPACE | 2);
const SAVE_CACHE_TIMER: TimerId = TimerId(NAMESPACE | 3);
const PUNCH_TIMER: TimerId = TimerId(NAMESPACE | 4);
const CACHE_TIMEOUT_TIMER: TimerId = TimerId(NAMESPACE | 5);
const MIGRATION_TIMER: TimerId = TimerId(NAMESPACE | 6);
const CLONE_TIMER: TimerId = TimerId(NAMESPACE | 7);
const PACE_TIMER: TimerId = TimerId(NAMESPACE | 8);
const THROTTLE_TIMER: TimerId = TimerId(NAMESPACE | 9);
const DEFRAG_TIMER: TimerId = TimerId(NAMESPACE | 10);
const COPY_FILL_TIMER: TimerId = TimerId(NAMESPACE | 11);
const SLICE_TIMER: TimerId = TimerId(NAMESPACE | 12);
const STOCK_TIMER: TimerId = TimerId(NAMESPACE | 13);
/// Frees the next slice of retired space.
const RETIRED_TIMER: TimerId = TimerId(NAMESPACE | 14);
/// A read of so many blocks asks for their sorting.
const LARGE_READ_BLOCKS: usize = 2 * EXTENT_BLOCKS as usize;
/// The checkpoint of a pending clone begins this late, so that it serves several, and does not delay their first writes.
const MAP_CLONES_AFTER: Duration = Duration::from_millis(200);
/// How often to write the table of the read cache.
const SAVE_CACHE_EVERY: Duration = Duration::from_secs(10);
/// The write-back of a change begins after this time, unless a checkpoint is running then.
const CHECKPOINT_AFTER: Duration = Duration::from_secs(2);

/// Memory of a map page, including the entries that refer to it.
pub(crate) const MAP_PAGE_MEMORY: u64 = 2400;

/// Lends the store's parts for one call, while its other fields stay usable.
macro_rules! parts {
    ($store:ident, $io:ident) => {
        &mut Parts {
            io: &mut *$io,
            disk: &mut $store.disk,
            chunks: &mut $store.chunks,
            space: &mut $store.space,
            pages: &mut $store.pages,
        }
    };
}

/// A store goes through these in order, or from any of them to `Broken`.
enum Phase {
    Recovering(Box<Recovery>),
    /// The journal was replayed, and the oldest part of the result is being written.
    FirstCheckpoint(Findings),
    Ready,
    Broken,
}

/// Whether a checkpoint may start. One that started between two outcomes of the journal could trim records of a batch
/// that were not handled yet.
#[derive(PartialEq)]
enum Gate {
    Open,
    Closed,
    /// Closed, and a checkpoint starts when it opens.
    Asked,
}

pub struct Store {
    phase: Phase,
    disk: Disk,
    chunks: Chunks,
    space: Space,
    admission: Admission,
    pages: PageCache,
    suspended: Suspended,
    reads: Reads,
    writes: Writes,
    direct: Direct,
    writeback: Writeback,
    throttle: Throttle,
    defrag: Defrag,
    gate: Gate,
    leak_scan: LeakScan,
    count_scan: count_scan::CountScan,
    scrub: MetadataScrub,
    migration: Migration,
    copy_fill: CopyFill,

    /// During the present event, something has happened that may decide the writes that wait for free extents.
    space_changed: bool,
    outcomes: Vec<Outcome>,
    /// Empty; kept to reuse their memory.
    journal_outcomes: Vec<JournalOutcome>,
    written: Vec<WriteKey>,
}

impl Store {
    /// Opens the store below `config.dir`, creating it if needed. `Ready` or `Broken` follows.
    pub fn open(io: &mut dyn Io, config: &StoreConfig) -> Result<Store, StoreError> {
        let mut disk = Disk::open(io, config)?;
        let mut outcomes = Vec::new();
        match config.cache.as_ref().map(|cache| Cache::open(io, cache)) {
            Some(Ok(cache)) => {
                disk.cache = Some(cache);
                io.set_timer(io.now().after(SAVE_CACHE_EVERY), SAVE_CACHE_TIMER);
            }
            Some(Err(why)) => outcomes.push(Outcome::CacheLost(why)),
            None => {}
        }
        Ok(Store {
            phase: Phase::Recovering(Box::default()),
            disk,
            chunks: Chunks::default(),
            space: Space::new(extents_in(config.capacity_bytes)),
            admission: Admission::new(config.sharers),
            pages: PageCache::default(),
            suspended: Suspended::default(),
            reads: Reads::default(),
            writes: Writes::default(),
            direct: Direct::default(),
            writeback: Writeback::default(),
            throttle: Throttle::default(),
            defrag: Defrag::default(),
            gate: Gate::Open,
            leak_scan: LeakScan::default(),
            count_scan: count_scan::CountScan::new(),
            scrub: MetadataScrub::default(),
            migration: Migration::default(),
            copy_fill: CopyFill::default(),

            space_changed: false,
            outcomes,
            journal_outcomes: Vec::new(),
            written: Vec::new(),
        })
    }

    /// Right after [`Store::open`]: the store becomes ready only when its journal is empty.
    pub(crate) fn drain_journal_first(&mut self) {
        self.phase.recovery().findings.must_drain = true;
    }

    /// From now on the store may use the formats of direct writes. [`Store::event_ends`] must follow each event.
    pub fn allow_direct_writes(&mut self) {
        self.direct.is_allowed = true;
    }

    pub fn direct_stat(&self) -> DirectStat {
        DirectStat { written_blocks: self.direct.written_blocks, remapped_extents: self.disk.remap.len() }
    }

    pub fn is_ready(&self) -> bool {
        matches!(self.phase, Phase::Ready)
    }

    fn is_broken(&self) -> bool {
        matches!(self.phase, Phase::Broken)
    }

    pub fn outcomes(&mut self) -> std::vec::Drain<'_, Outcome> {
        self.outcomes.drain(..)
    }

    /// Like [`Store::outcomes`] without moving them: the caller gives an empty list in exchange.
    pub fn swap_outcomes(&mut self, empty: &mut Vec<Outcome>) {
        assert!(empty.is_empty());
        std::mem::swap(&mut self.outcomes, empty);
    }

    pub fn has_outcomes(&self) -> bool {
        !self.outcomes.is_empty()
    }

    // ---- requests ----

    pub fn write(&mut self, io: &mut dyn Io, ticket: Ticket, op: WriteOp) {
        let bytes = op.payload.len();
        let Some(blocks) =
            blocks_at(op.offset_bytes, bytes as u64).filter(|blocks| blocks.len() == op.crcs.len())
        else {
            return self.refuse(ticket, format!("write of {bytes} bytes at {}", op.offset_bytes));
        };
        self.defrag.note_request(blocks.len());
        self.writes.order.submit(op.chunk.id, &op.version, ticket);
        self.admission.refresh(io);
        let lock = Lock { blocks, writes: true };
        let mapped = self.blocks_to_map(&lock.blocks);
        match self.pressure().is_none() && self.can_start(op.chunk, &lock, &mapped) {
            true => self.admit(io, ticket, op, &lock.blocks),
            false => self.submit(io, Request::Write(ticket, op)),
        }
    }

    pub fn discard(&mut self, io: &mut dyn Io, ticket: Ticket, op: DiscardOp) {
        match blocks_at(op.offset_bytes, op.length_bytes.into()) {
            Some(_) => {
                self.writes.order.submit(op.chunk, &op.version, ticket);
                self.submit(io, Request::Discard(ticket, op))
            }
            None => {
                self.refuse(ticket, format!("discard of {} bytes at {}", op.length_bytes, op.offset_bytes))
            }
        }
    }

    /// The write with this sequence will be submitted later, perhaps after some with higher ones. Until then the chunk is
    /// not complete beyond it. [`Store::set_epoch`] and [`Store::delete`] withdraw the announcement.
    pub fn announce(&mut self, chunk: ChunkId, sequence: Sequence) {
        self.writes.order.announce(chunk, sequence);
    }

    /// Makes a handle point to its chunk here, if there is one.
    #[inline]
    pub fn locate(&self, handle: &mut ChunkHandle) {
        if let Some(chunk) = self.chunks.get(*handle) {
            handle.slot = chunk.slot;
        }
    }

    /// A request for this place will follow. Map pages are rarely in the processor's cache, and can load while the
    /// request is checked. So the offset may be any number.
    #[inline]
    pub fn prefetch(&self, chunk: ChunkHandle, offset_bytes: u32) {
        let block = offset_bytes / BLOCK_BYTES as u32;
        if let Some(page) = self.chunks.get(chunk).and_then(|chunk| chunk.pages.get(block / PAGE_BLOCKS)) {
            page.prefetch(block % PAGE_BLOCKS);
        }
    }

    /// Reads whole blocks. The outcome is `Done::Read` with one contiguous buffer and its checksums.
    pub fn read(
        &mut self,
        io: &mut dyn Io,
        ticket: Ticket,
        chunk: impl Into<ChunkHandle>,
        offset_bytes: u32,
        length_bytes: u32,
    ) {
        self.defrag.note_request(0);
        let Some(blocks) = blocks_at(offset_bytes, length_bytes.into()).filter(|_| length_bytes <= 16 << 20)
        else {
            return self.refuse(ticket, format!("read of {length_bytes} bytes at {offset_bytes}"));
        };
        let chunk = chunk.into();
        match self.can_start(chunk, &Lock { blocks: blocks.clone(), writes: false }, &blocks) {
            true => self.start_read(io, ticket, chunk, blocks, Want::Data),
            false => self.submit(io, Request::Read(ticket, chunk.id, blocks, Want::Data)),
        }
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
        self.defrag.note_request(0);
        let want = if give_up { Want::Rescue } else { Want::Copy };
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
        self.submit_sums(io, ticket, chunk, first_block, count, deep.then_some(Want::Sums(None)));
    }

    /// Like a shallow [`Store::sums`], for a caller that must know which blocks are holes. It fails as a read does while a map
    /// page is lost, whose blocks all seem to hold data.
    pub(crate) fn sums_with_holes(
        &mut self,
        io: &mut dyn Io,
        ticket: Ticket,
        chunk: ChunkId,
        blocks: Range<u32>,
    ) {
        if let Some(blocks) = self.blocks_to_sum(ticket, blocks.start, blocks.len() as u32) {
            self.submit(io, Request::Sums(ticket, chunk, blocks, true));
        }
    }

    /// Like a deep [`Store::sums`], but shared blocks that this pass has found intact are not read again.
    pub fn verify(
        &mut self,
        io: &mut dyn Io,
        ticket: Ticket,
        chunk: ChunkId,
        first_block: u32,
        count: u32,
        pass: Pass,
    ) {
        self.submit_sums(io, ticket, chunk, first_block, count, Some(Want::Sums(Some(pass))));
    }

    /// The next [`Store::verify`] of this pass begins a new one.
    pub(crate) fn end_pass(&mut self, pass: Pass) {
        self.reads.verified.end(pass);
    }

    pub(crate) fn forget_idle_checks(&mut self, now: Timestamp) {
        self.reads.verified.forget_idle_checks(now);
    }

    /// Bytes that the scrub has met again in another chunk, since the store was opened.
    pub(crate) fn scrub_skipped_bytes(&self) -> u64 {
        self.reads.verified.skipped_bytes()
    }

    /// `None` if the request is refused.
    fn blocks_to_sum(&mut self, ticket: Ticket, first_block: u32, count: u32) -> Option<Range<u32>> {
        if count == 0 || count > 4096 || first_block.saturating_add(count) > MAX_BLOCKS {
            self.refuse(ticket, format!("sums of {count} blocks at {first_block}"));
            return None;
        }
        Some(first_block..first_block + count)
    }

    fn submit_sums(
        &mut self,
        io: &mut dyn Io,
        ticket: Ticket,
        chunk: ChunkId,
        first_block: u32,
        count: u32,
        want: Option<Want>,
    ) {
        let Some(blocks) = self.blocks_to_sum(ticket, first_block, count) else { return };
        match want {
            Some(want) => self.submit(io, Request::Read(ticket, chunk, blocks, want)),
            None => self.submit(io, Request::Sums(ticket, chunk, blocks, false)),
        }
    }

    /// Records a chunk's epoch durably, creating an empty chunk if needed. Never lowers the epoch.
    pub(crate) fn set_epoch(&mut self, io: &mut dyn Io, ticket: Ticket, chunk: ChunkId, epoch: Epoch) {
        self.writes.order.withdraw(chunk);
        // This server may lead the chunk from now on, and the last primary may not have reported all its changes.
        if self.chunks.get(chunk).is_some_and(|chunk| !chunk.is_counted) {
            self.chunks.changes.note_chunk(chunk);
        }
        self.write_no_op(io, ticket, chunk, WriteVersion { epoch, ..WriteVersion::default() });
    }

    /// Like [`Store::set_epoch`], and records the version's sequence too: a write of no blocks.
    pub fn write_no_op(&mut self, io: &mut dyn Io, ticket: Ticket, chunk: ChunkId, version: WriteVersion) {
        self.writes.order.submit(chunk, &version, ticket);
        self.submit(io, Request::NoOp(ticket, chunk, version));
    }

    /// Forgets a chunk, and remembers that it was deleted.
    pub fn delete(&mut self, io: &mut dyn Io, ticket: Ticket, chunk: ChunkId) {
        self.writes.order.withdraw(chunk);
        self.submit(io, Request::Delete(ticket, chunk));
    }

    /// Creates a copy of a chunk that shares its data. Writes to the original wait meanwhile. Fails if `to` exists or
    /// `from` does not. If that `is_last`, map pages that can't be read are lost in both. The copy records `epoch`
    /// as [`Store::set_epoch`] would.
    pub(crate) fn clone_chunk(
        &mut self,
        io: &mut dyn Io,
        ticket: Ticket,
        from: ChunkId,
        to: ChunkId,
        epoch: Epoch,
        is_last: bool,
    ) {
        self.submit(io, Request::Clone { ticket, from, to, epoch, is_last });
    }

    /// Lists a chunk's extents, and which of them it shares with these chunks. The outcome is `Done::Extents`.
    pub(crate) fn list_extents(
        &mut self,
        io: &mut dyn Io,
        ticket: Ticket,
        chunk: ChunkId,
        related_clones: Vec<Version>,
    ) {
        self.submit(io, Request::List(ticket, chunk, related_clones));
    }

    /// Gives a chunk the extents that another server's listing marks as shared, where the related clone here has the same
    /// watermark as there. Requests of the chunk wait meanwhile. `Done::Extents` marks those that it has got.
    pub fn share(
        &mut self,
        io: &mut dyn Io,
        ticket: Ticket,
        chunk: ChunkId,
        version: WriteVersion,
        offer: Listing,
    ) {
        self.submit(io, Request::Share(ticket, chunk, version, Box::new(offer)));
    }

    /// All sequences up to `sequence` are on all replicas. Stored in memory, and written with the next checkpoint.
    pub fn note_committed(&mut self, chunk: impl Into<ChunkHandle>, sequence: Sequence) {
        self.chunks.note_committed(chunk, sequence);
    }

    // ---- chunks ----

    #[inline]
    pub fn chunk(&self, chunk: impl Into<ChunkHandle>) -> Option<&ChunkInfo> {
        self.chunks.get(chunk).map(|c| &c.info)
    }

    /// Which writes of a chunk are stored here.
    pub fn holdings(&self, chunk: ChunkId) -> Holdings {
        self.chunks.holdings(chunk)
    }

    /// Whether nothing is in flight on the chunk, so that its tail is complete.
    pub fn is_quiet(&self, chunk: ChunkId) -> bool {
        self.chunks.get(chunk).is_none_or(|c| c.locks.is_idle())
    }

    pub fn chunks(&self) -> impl Iterator<Item = ChunkId> + '_ {
        self.chunks.iter().map(|(id, _)| id)
    }

    pub fn chunk_count(&self) -> usize {
        self.chunks.count()
    }

    /// The first chunk with this id or a higher one.
    pub(crate) fn chunk_from(&self, from: ChunkId) -> Option<ChunkId> {
        self.chunks.starting_at(from).next().map(|(id, _)| id)
    }

    /// Chunks that were created since the last call and still exist.
    pub(crate) fn take_appeared(&mut self) -> Vec<ChunkId> {
        self.chunks.take_appeared()
    }

    /// Whether a chunk that is not here may have been deleted here. Ids grow and are never used again, so an id above
    /// all deleted ones is new. Survives restarts. Chunks that are being deleted count as not here.
    #[inline]
    pub(crate) fn may_have_been_deleted(&self, chunk: impl Into<ChunkHandle>) -> bool {
        self.chunks.may_have_been_deleted(chunk.into())
    }

    /// The highest id of a chunk that was ever deleted here, or is being deleted.
    pub fn highest_deleted(&self) -> ChunkId {
        let deleting = self.chunks().filter(|id| self.may_have_been_deleted(*id));
        deleting.fold(self.chunks.highest_deleted, ChunkId::max)
    }

    /// Block ranges that may contain data and belong in a copy of the chunk: in extents if the map page is in memory,
    /// otherwise whole map pages. Lost blocks are included, so that the copy fails because of the damage instead of
    /// treating them as holes.
    pub(crate) fn allocated_ranges(&self, chunk: ChunkId) -> Vec<Range<u32>> {
        self.chunks.allocated_ranges(chunk)
    }

    /// The first range of blocks at or after `from` that may contain data, within one map page.
    pub(crate) fn allocated_from(&self, chunk: ChunkId, from: u32) -> Option<Range<u32>> {
        self.chunks.get(self.chunks.pending.source_of(chunk).unwrap_or(chunk))?.allocated_from(from)
    }

    // ---- space ----

    /// Bytes in use.
    pub fn used_bytes(&self) -> u64 {
        u64::from(self.space.extents.in_use()) * EXTENT_BYTES
    }

    /// Those that map pages name. The others are being written or freed, or serve direct writes in place of the journal.
    pub fn mapped_bytes(&self) -> u64 {
        u64::from(self.space.extents.total() - self.space.extents.unnamed()) * EXTENT_BYTES
    }

    /// Bytes that clones save by sharing extents.
    pub fn shared_bytes(&self) -> u64 {
        sharing::shared_extents(&self.chunks, &self.space) * EXTENT_BYTES
    }

    /// Bytes of all chunks. Extents shared by clones count once for each of them.
    #[cfg(test)]
    fn bytes_of_all_chunks(&self) -> u64 {
        self.used_bytes() + self.shared_bytes()
    }

    /// Total and free bytes for new data: those of the capacity, limited to this shard's part of the file system's free
    /// space.
    pub fn space(&mut self, io: &mut dyn Io) -> (u64, u64) {
        self.admission.refresh(io);
        self.admission.total_and_free(&self.space, &self.chunks)
    }

    /// Right after [`Store::open`]: new data must also fit into this capacity, which other shards draw on too.
    pub(crate) fn draw_on(&mut self, budget: crate::budget::Budget) {
        self.admission.draw_on(budget);
    }

    /// Raises the capacity of this store, and that of its server. The next start must have at least these.
    pub fn grow(&mut self, io: &mut dyn Io, capacity_bytes: u64, server_bytes: u64) {
        self.space.extents.grow(extents_in(capacity_bytes));
        self.admission.grow_budget(server_bytes);
        if self.is_ready() {
            self.writeback.mark_dirty(io);
        }
    }

    /// New limits for this shard. The caches shrink as requests come.
    pub(crate) fn limit_caches(&mut self, caches: crate::memory::Caches) {
        self.disk.config.map_cache_bytes = caches.map_bytes;
        self.disk.config.overlay_bytes = caches.overlay_bytes;
    }

    /// Whether a write there needs additional space, as far as is known.
    pub fn needs_room(&self, chunk: ChunkId, blocks: &Range<u32>) -> bool {
        self.chunks.get(chunk).is_none_or(|chunk| Needs::of(chunk, blocks, &self.space).is_new)
    }

    /// Whether a write there would be new data for which there is no space now, as far as is known.
    pub fn is_full_for(&mut self, io: &mut dyn Io, chunk: ChunkId, blocks: &Range<u32>) -> bool {
        self.admission.refresh(io);
        let (space, chunks) = (&self.space, &self.chunks);
        self.admission.is_tight(space, chunks) && {
            let mut needs = Needs::of(self.chunks.get(chunk).unwrap_or(&Chunk::default()), blocks, space);
            self.admission.divert(&mut needs, blocks, space, chunks);
            needs.is_new && self.admission.judge(&needs, false, space, chunks) == Verdict::NoSpace
        }
    }

    /// Goes on with the counts that the master has asked for. Returns whether there is something to report, and whether
    /// all is counted.
    pub(crate) fn count_extents(&mut self, io: &mut dyn Io) -> (bool, bool) {
        let may_read = self.is_flash() || !self.disk.has_reads() && !self.is_pressed();
        self.count_scan.step(parts!(self, io), may_read);
        (self.count_scan.has_pending_changes(&self.chunks), self.count_scan.is_idle())
    }

    /// `None` until [`Store::counts_stored`] has followed the last report.
    pub(crate) fn take_count_report(
        &mut self,
        take_reminders: impl FnOnce() -> Vec<wire::space::Reminder>,
    ) -> Option<wire::space::ChangeReport> {
        self.count_scan.take_report(&mut self.chunks, take_reminders)
    }

    /// The master has answered the last report, and asks for these counts.
    pub(crate) fn counts_stored(
        &mut self,
        queries: Vec<wire::space::CountQuery>,
        has_reminder: impl Fn(ChunkId) -> bool,
    ) {
        self.count_scan.answered(&mut self.chunks, queries, has_reminder);
    }

    // ---- the journal, the cache and the metadata scrub ----

    /// Used and total bytes of the journal.
    pub(crate) fn journal_fill(&self) -> (u64, u64) {
        (self.disk.journal.used_bytes(), self.disk.journal.total_bytes())
    }

    /// Number of batches that this store's journals have made durable. Of two copies of a store, the one with more is
    /// newer.
    pub fn journal_batches(&self) -> u64 {
        self.disk.journal.durable_batches()
    }

    /// The checkpoint in the journal on stable storage. A journal that replaces this one must start with it.
    pub fn durable_checkpoint(&self) -> Checkpoint {
        self.disk.journal.durable_checkpoint()
    }

    /// Whether a disk operation is in flight.
    pub(crate) fn waits_for_disk(&self) -> bool {
        self.disk.is_busy()
    }

    pub(crate) fn disk_sample(&self, now: Timestamp) -> DiskSample {
        self.disk.sample(self.is_throttling(now))
    }

    /// Whether requests wait for a checkpoint on a hard disk.
    pub(crate) fn waits_for_slow_checkpoint(&self) -> bool {
        let waits = self.requests_wait() || self.writeback.has_clones();
        waits && self.writeback.meter().is_slow() && !self.writeback.lacks_space()
    }

    /// Whether writes are held back to the rate of write-back. They are slow then, but the disk has no fault.
    #[inline]
    pub(crate) fn is_throttling(&self, now: Timestamp) -> bool {
        self.throttle.is_throttling(now)
    }

    /// Counters of the read cache; all zeros without one.
    pub fn cache_stat(&self) -> CacheStat {
        self.disk.cache.as_ref().map_or_else(CacheStat::default, Cache::stat)
    }

    pub(crate) fn map_stat(&self) -> MapStat {
        self.pages.stat(&self.disk)
    }

    /// Saves the table of the read cache before a shutdown. True when nothing is left to write.
    pub(crate) fn save_cache(&mut self, io: &mut dyn Io) -> bool {
        self.disk.cache.as_mut().is_none_or(|cache| cache.save(io))
    }

    /// Before a shutdown: writes back what was acknowledged before the first call, and returns whether that is
    /// complete. Recovery can't tell a write that the disk has lost from one that a crash has cut off, unless a
    /// checkpoint has followed.
    pub fn flush(&mut self, io: &mut dyn Io) -> bool {
        if !self.is_ready() {
            return true;
        }
        if self.writeback.is_flushed(self.writes.applied_before()) {
            return true;
        }
        self.start_checkpoint(io);
        self.writeback.lacks_space()
    }

    /// Starts a pass of the metadata scrub. Each [`Store::read_back`] reads a part.
    pub(crate) fn start_reading_back(&mut self) {
        let counts = [
            (PageKind::Index, &self.chunks.index.pages),
            (PageKind::Units, &self.space.extents.pages),
            (PageKind::Shares, &self.space.shares.pages),
            (PageKind::Bases, &self.space.bases.counts.pages),
            (PageKind::Links, &self.chunks.pool.links.pages),
            (PageKind::Pairs, &self.chunks.pool.pairs.pages),
            (PageKind::Remap, &self.disk.remap.pages),
        ];
        let counts = counts.map(|(kind, pages)| (kind, pages.written.len()));
        self.scrub.start(&self.chunks.index.checksum_pages, counts, self.chunks.deltas.shape());
    }

    /// Continues the metadata scrub. Returns whether a read is in flight.
    pub fn read_back(&mut self, io: &mut dyn Io) -> bool {
        self.is_ready() && self.scrub.step(parts!(self, io), &self.writeback)
    }

    /// Adds a chunk of `map_pages` × 2 MiB. With `whole`, each map page has one extent of zeros; without it, reading
    /// the chunk is an error.
    #[cfg(feature = "plant")]
    pub fn plant(&mut self, id: ChunkId, map_pages: u32, whole: bool) {
        assert!(self.is_ready(), "the store is not open yet");
        plant::plant(&mut self.chunks, &mut self.space.extents, id, map_pages, whole);
    }

    /// Writes planted chunks to disk in a checkpoint. [`Store::is_planted`] tells when that is complete.
    #[cfg(feature = "plant")]
    pub fn write_planted(&mut self, io: &mut dyn Io) {
        self.start_checkpoint(io);
    }

    #[cfg(feature = "plant")]
    pub fn is_planted(&self) -> bool {
        !self.writeback.is_running() && self.chunks.dirty().next().is_none()
    }

    // ---- events ----

    /// Handles the end of a disk operation; false if it is not one of the store.
    pub fn on_disk(&mut self, io: &mut dyn Io, op: OpId, result: io::Result<Buf>) -> bool {
        if op.0 >> 56 == NAMESPACE >> 56 {
            let (op, result) = match self.disk.completed(op) {
                Op::Part(part) => match self.disk.part_done(io, part, result) {
                    Some(whole) => whole,
                    None => return true,
                },
                op => (op, result),
            };
            if !self.is_broken() {
                let handled = self.completed(io, op, result);
                self.check(handled);
            }
        } else if Cache::owns(op) {
            if let Some(cache) = &mut self.disk.cache {
                cache.on_disk(io, op, result);
            }
            self.report_lost_cache();
            return true;
        } else if !self.disk.journal.on_disk(io, op, result) {
            return false;
        }
        if self.disk.journal.has_outcomes() {
            self.take_journal_outcomes(io);
        }
        self.follow_up(io);
        true
    }

    pub fn on_timer(&mut self, io: &mut dyn Io, timer: TimerId) {
        match timer {
            _ if self.is_broken() => {}
            CHECKPOINT_TIMER => {
                let is_due = self.writeback.on_timer();
                // The first checkpoint needs no timer, and sets one if something is left.
                if is_due && self.is_ready() && !self.writeback.is_running() {
                    self.start_checkpoint(io);
                    self.writeback.mark_periodic();
                }
            }
            // Until the checkpoint has written all its blocks, admission counts those that it has written twice.
            PACE_TIMER if self.admission.is_tight(&self.space, &self.chunks) => {
                self.writeback.hurry(parts!(self, io))
            }
            PACE_TIMER => self.writeback.on_pace_timer(parts!(self, io)),
            SLICE_TIMER => {
                let is_urgent = self.requests_wait();
                let continued = self.writeback.on_slice_timer(parts!(self, io), is_urgent);
                self.check(continued);
            }
            THROTTLE_TIMER => {
                self.throttle.on_timer();
                self.release_throttled(io);
            }
            DISK_FULL_TIMER => self.writeback.retry_writes(parts!(self, io)),
            SAVE_CACHE_TIMER => {
                self.save_cache(io);
                io.set_timer(io.now().after(SAVE_CACHE_EVERY), SAVE_CACHE_TIMER);
            }
            // A checkpoint that waits for space in the file system depends on the holes.
            PUNCH_TIMER if self.is_pressed() && !self.writeback.lacks_space() => punch::back_off(io),
            PUNCH_TIMER => {
                let spare = self.admission.spare_extents(&self.space, &self.chunks);
                punch::punch_next(io, &mut self.disk, &mut self.space.extents, spare);
            }
            CACHE_TIMEOUT_TIMER => self.reads.time_out_cache_reads(io, &mut self.disk),
            CLONE_TIMER => {
                self.writeback.on_clone_timer();
                if !self.chunks.pending.is_empty() {
                    self.start_checkpoint(io);
                }
            }
            STOCK_TIMER => self.direct.stock.on_timer(parts!(self, io)),
            RETIRED_TIMER => {
                self.free_expired(io);
                self.follow_up(io);
            }
            MIGRATION_TIMER => self.migrate(io),
            COPY_FILL_TIMER => self.copy_fill.step(parts!(self, io)),
            DEFRAG_TIMER => {
                self.defrag.on_timer(parts!(self, io));
                let has_job = self.room_for_job(io).is_some_and(|room| self.defrag.has_job(room));
                // Otherwise the next checkpoint takes a job along.
                if has_job && !self.writeback.is_active() {
                    self.start_checkpoint(io);
                }
            }
            _ => {} // Not a timer of the store.
        }
    }

    /// To be called after every event, or after none (`Journal::event_ends`).
    pub fn event_ends(&mut self, io: &mut dyn Io) {
        if self.writes.batches.has_next() && !io.more_follows() {
            self.writes.batches.start_next(io, &mut self.disk);
        }
        self.disk.journal.event_ends(io);
    }

    #[inline(always)]
    fn completed(&mut self, io: &mut dyn Io, op: Op, result: io::Result<Buf>) -> Result<(), StoreError> {
        match op {
            Op::Read(op) => {
                let ended = self.reads.on_disk(io, &mut self.disk, &self.chunks, op, result)?;
                self.report_lost_cache();
                if let Some(ended) = ended {
                    self.end(io, ended);
                }
            }
            Op::Write(op) => {
                let mut written = std::mem::take(&mut self.written);
                self.writes.on_data(&self.disk, op, result, &mut written)?;
                written.drain(..).try_for_each(|key| self.write_part_done(io, key))?;
                self.written = written;
                self.writes.sync_data(io, &mut self.disk);
            }
            Op::Part(_) => unreachable!("only the whole of a split operation ends"),
            Op::Stock(run) => {
                self.direct.stock.on_filled(parts!(self, io), run, result)?;
                self.writeback.mark_dirty(io);
                self.space_changed = true;
            }
            Op::MapPage(read) => self.page_read(io, read, result)?,
            Op::MapCopy => self.disk.map_copy.as_mut().expect("a store keeps its copy").write_done(),
            Op::CopyFill => {
                self.copy_fill.on_read(parts!(self, io), result, self.writeback.meter().request_time())
            }
            Op::CopyFilled => {} // Without the marker, the next start fills it again.
            Op::Punch { first, count } => {
                punch::punched(io, &self.disk, &mut self.space.extents, first, count, result);
                self.space_changed = true;
            }
            Op::Checkpoint(op) => {
                let is_urgent = self.requests_wait();
                let progress = self.writeback.on_disk(parts!(self, io), op, result, is_urgent)?;
                self.checkpoint_progress(io, progress)?;
            }
            Op::Scrub => {
                let repaired = self.scrub.on_read(parts!(self, io), &mut self.writeback, result);
                self.outcomes.extend(repaired.map(Outcome::Repaired));
            }
            Op::Recovery(op) => {
                if self.phase.recovery().on_disk(parts!(self, io), op, result)? {
                    self.recovered(io);
                }
            }
        }
        Ok(())
    }

    #[inline(never)]
    fn take_journal_outcomes(&mut self, io: &mut dyn Io) {
        let mut outcomes = std::mem::take(&mut self.journal_outcomes);
        self.disk.journal.swap_outcomes(&mut outcomes);
        self.gate = Gate::Closed;
        for outcome in outcomes.drain(..) {
            let handled = self.journal_outcome(io, outcome);
            self.check(handled);
        }
        self.journal_outcomes = outcomes;
        if std::mem::replace(&mut self.gate, Gate::Open) == Gate::Asked {
            self.start_checkpoint(io);
        }
    }

    fn journal_outcome(&mut self, io: &mut dyn Io, outcome: JournalOutcome) -> Result<(), StoreError> {
        match (outcome, &mut self.phase) {
            (_, Phase::Broken) => {}
            (JournalOutcome::Broken(error), _) => return Err(error.into()),
            (JournalOutcome::Durable { token, position, payload_at }, _) => {
                self.writes.record_durable(token as WriteKey, position, payload_at);
                self.write_part_done(io, token as WriteKey)?;
            }
            (JournalOutcome::Replayed { position, meta, payload, payload_at }, phase) => {
                phase.recovery().add_record(&self.disk, position, &meta, payload, payload_at)?;
            }
            (JournalOutcome::Ready, phase) => {
                self.writeback = Writeback::new(phase.recovery().journal_ready(io, &mut self.disk)?);
                self.writes = Writes::new(self.disk.journal.end());
            }
            (JournalOutcome::Trimmed, Phase::Recovering(recovery)) => {
                recovery.superblock_written(io, &mut self.disk)
            }
            (JournalOutcome::Trimmed, phase) => {
                let is_due = phase.findings().is_some_and(|findings| findings.needs_leak_scan());
                let may_merge = phase.findings().is_some_and(|found| found.may_merge)
                    || self.defrag.may_merge(&self.space);
                self.writeback.superblock_written(
                    parts!(self, io),
                    is_due || self.leak_scan.is_running(),
                    may_merge,
                );
            }
        }
        Ok(())
    }

    /// Does what any disk operation may have made possible or necessary.
    fn follow_up(&mut self, io: &mut dyn Io) {
        if matches!(self.phase, Phase::FirstCheckpoint(_)) && !self.writeback.is_running() {
            self.become_ready(io);
        }
        // Recovery has no requests, and needs every map page that it has loaded.
        if !self.is_ready() {
            return;
        }
        if std::mem::take(&mut self.space_changed) {
            self.admission.publish_use(&self.space);
            self.suspended.take_short_of_space().into_iter().for_each(|id| self.prepare_again(io, id));
        }
        self.writes.retry_stalled(io, &mut self.disk, &self.chunks);
        if self.is_pressed() {
            self.start_checkpoint(io);
        }
        self.pages.shrink(&self.disk, &mut self.chunks, self.writeback.committed());
    }

    /// Stops the store if a part has failed.
    #[inline]
    fn check(&mut self, handled: Result<(), StoreError>) {
        if let Err(error) = handled
            && !self.is_broken()
        {
            self.phase = Phase::Broken;
            self.outcomes.push(Outcome::Broken(error));
        }
    }

    #[inline]
    fn report_lost_cache(&mut self) {
        if let Some(why) = self.disk.cache.as_mut().and_then(Cache::take_lost) {
            self.outcomes.push(Outcome::CacheLost(why));
        }
    }

    /// Reports damage that no request meets.
    fn report_damage(&mut self, chunk: ChunkId, block: u32) {
        match self.phase.findings() {
            Some(findings) => findings.damaged.push((chunk, block)),
            None => self.outcomes.push(Outcome::Damaged { chunk, block }),
        }
    }

    // ---- opening ----

    #[cold]
    fn recovered(&mut self, io: &mut dyn Io) {
        self.phase = Phase::FirstCheckpoint(std::mem::take(&mut self.phase.recovery().findings));
        self.start_checkpoint(io);
    }

    #[cold]
    fn become_ready(&mut self, io: &mut dyn Io) {
        let Phase::FirstCheckpoint(findings) = std::mem::replace(&mut self.phase, Phase::Ready) else {
            unreachable!("a store becomes ready once")
        };
        let is_behind = self.writeback.is_behind();
        assert!(is_behind || self.disk.journal.used_bytes() == 0, "a checkpoint has left records");
        assert!(!is_behind || !findings.must_drain, "the journal is not drained");
        self.outcomes.push(Outcome::Ready);
        let damaged = findings.damaged.iter().filter(|(chunk, _)| self.chunks.get(*chunk).is_some());
        self.outcomes.extend(damaged.map(|&(chunk, block)| Outcome::Damaged { chunk, block }));
        if findings.rebuilt_checksums {
            self.outcomes.push(Outcome::Repaired(self.disk.path(PageKind::Checksums)));
        }
        if findings.damaged_deltas {
            self.outcomes.push(Outcome::Repaired(self.disk.path(PageKind::Deltas)));
        }
        // The witness is written after the commit, so after a kill it may be that of the checkpoint before.
        if findings.may_merge || self.space.has_any_orphan() {
            self.defrag.start_scan(parts!(self, io));
        }
        punch::start(io, &self.disk, &mut self.space.extents);
        self.migration.start(parts!(self, io));
        self.copy_fill.start(parts!(self, io));
        if findings.needs_leak_scan() {
            self.leak_scan.start(parts!(self, io), &mut self.writeback);
        }
        if is_behind {
            self.start_checkpoint(io);
        }
    }

    fn migrate(&mut self, io: &mut dyn Io) {
        self.admission.refresh(io);
        let has_space = !self.admission.is_disk_tight(&self.space, &self.chunks);
        let is_busy = self.is_pressed() || !self.is_flash() && self.disk.has_reads();
        if self.migration.step(parts!(self, io), has_space, is_busy) {
            self.writeback.mark_dirty(io);
        }
    }

    // ---- the way of a request ----

    /// Whether a read or write has nothing to wait for: no pending clone, no lock, and no map page of the blocks `mapped`.
    #[inline(always)]
    fn can_start(&mut self, chunk: ChunkHandle, lock: &Lock, mapped: &Range<u32>) -> bool {
        self.is_ready()
            && self.chunks.pending.is_empty()
            && self
                .chunks
                .get_mut(chunk)
                .is_some_and(|chunk| !chunk.locks.must_wait(lock) && chunk.missing_pages(mapped) == 0)
    }

    /// The blocks of a write whose map pages it needs. Small writes only go to memory. But when space is short, the map
    /// pages tell whether a write is new data.
    #[inline]
    fn blocks_to_map(&self, blocks: &Range<u32>) -> Range<u32> {
        match self.admission.is_tight(&self.space, &self.chunks) {
            true => blocks.clone(),
            false => write::whole_extents(blocks),
        }
    }

    /// Starts a request, or queues it behind overlapping ones of its chunk.
    #[inline(never)]
    fn submit(&mut self, io: &mut dyn Io, request: Request) {
        if self.is_broken() {
            return; // This was reported already, and the node is about to stop.
        }
        assert!(self.is_ready(), "the store is not open yet");
        let ((id, lock), highest_deleted) = (request.lock(), self.chunks.highest_deleted);
        match (self.chunks.get_mut(id), &request) {
            (Some(chunk), _) if chunk.locks.must_wait(&lock) => return chunk.locks.enqueue(lock, request),
            (Some(_), _) => {}
            (None, _) if !lock.writes => {
                return self.finish(request.ticket(), Err(StoreError::UnknownChunk(id)));
            }
            (None, Request::Delete(ticket, _)) if id <= highest_deleted => {
                return self.finish(*ticket, Ok(Done::Stored));
            }
            (None, _) => _ = self.chunks.create(id),
        }
        self.start(io, request);
    }

    /// Starts a request, or holds it back if it is a write of a file that has had its share of the write-back.
    fn start(&mut self, io: &mut dyn Io, request: Request) {
        if let Request::Write(_, op) = &request
            && let Some(pressure) = self.pressure()
        {
            let (id, Lock { blocks, .. }) = request.lock();
            let is_all_small = self.chunks.pending.contains(id) || !self.admission.has_room_for_overwrites();
            let cost = pressure.cost(&self.chunks[id], is_all_small, &blocks);
            if let Some(position) = self.throttle.charge(io.now(), pressure, op.version.lease, cost) {
                let id = self.suspended.wait_for_throttle(parts!(self, io), request);
                return self.throttle.hold(io, position, id);
            }
        }
        self.prepare(io, request);
    }

    #[inline]
    fn pressure(&self) -> Option<Pressure> {
        Pressure::of(&self.disk, &self.chunks.backlog, self.writeback.meter())
    }

    fn release_throttled(&mut self, io: &mut dyn Io) {
        let pressure = self.pressure();
        while let Some(id) = self.throttle.release(io, pressure) {
            self.prepare_again(io, id);
        }
        self.throttle.prune(pressure);
    }

    /// Continues a suspended request from the start, or ends it if a map page could not be read.
    fn prepare_again(&mut self, io: &mut dyn Io, id: u64) {
        self.resume(io, id, Store::prepare);
    }

    /// Dispatches a request once the map pages it needs are in memory.
    fn prepare(&mut self, io: &mut dyn Io, request: Request) {
        // The free space decides whether a write waits for a clone, and which map pages it needs.
        if matches!(request, Request::Write(..)) {
            self.admission.refresh(io);
        }
        if !self.chunks.pending.is_empty() {
            let missing = pending::missing_pages(&mut self.chunks, &request);
            if !missing.is_empty() {
                return self.suspended.wait_for_original(parts!(self, io), request, &missing);
            }
            if pending::holds_up(&*parts!(self, io), &self.admission, &request) {
                self.suspended.wait_for_clones(parts!(self, io), request);
                return self.start_checkpoint(io);
            }
        }
        let (id, Lock { blocks, .. }) = request.lock();
        if let Some(others) = request.related_clones() {
            return match &related_clones::missing_pages(&mut self.chunks, id, others)[..] {
                [] => self.dispatch(io, request),
                missing => _ = self.suspended.wait_for_related_clones(parts!(self, io), request, missing),
            };
        }
        let missing = match request {
            Request::Write(..) => {
                let needed = self.blocks_to_map(&blocks);
                self.chunks.held(id).missing_pages(&needed)
            }
            Request::NoOp(..) => 0,
            // The clone shares pooled pages unread.
            Request::Clone { .. } => self.chunks[id].unloaded_pages() & self.chunks[id].in_slot,
            _ => self.chunks.held(id).missing_pages(&blocks),
        };
        match missing {
            0 => self.dispatch(io, request),
            missing => self.suspended.wait_for_pages(parts!(self, io), request, missing),
        }
    }

    /// Continues a suspended request with `next`, or ends it if a map page could not be read.
    fn resume(&mut self, io: &mut dyn Io, id: u64, next: fn(&mut Store, &mut dyn Io, Request)) {
        let (request, failed) = self.suspended.resume(&mut self.chunks, id);
        let (chunk, _) = request.lock();
        match failed {
            None => next(self, io, request),
            Some(error) => self.finish(request.ticket(), Err(error)),
        }
        // The request may have ended at once, through the error or because everything it needed was in memory.
        self.start_queued(io, chunk);
    }

    /// Hands a request to its part, which takes its lock, or ends it at once.
    fn dispatch(&mut self, io: &mut dyn Io, request: Request) {
        let (id, Lock { blocks, .. }) = request.lock();
        match request {
            Request::Write(ticket, op) => {
                self.admission.refresh(io);
                self.admit(io, ticket, op, &blocks)
            }
            Request::Discard(ticket, op) => {
                self.writes.start_discard(parts!(self, io), ticket, id, op.version, blocks)
            }
            Request::Read(ticket, _, _, want) => self.start_read(io, ticket, id.into(), blocks, want),
            Request::Sums(ticket, _, _, must_know_holes) => {
                let crcs = self.chunks.crcs(id, blocks.clone());
                // Data can have that checksum too, so only a read tells.
                match must_know_holes && crcs.contains(&LOST) {
                    true => self.prepare(io, Request::Read(ticket, id, blocks, Want::Sums(None))),
                    false => self.finish(ticket, Ok(Done::Sums { crcs })),
                }
            }
            Request::NoOp(ticket, _, version) => {
                let Chunk { born, info, .. } = &self.chunks[id];
                let is_recorded = *born && info.epoch >= version.epoch && version.sequence == Sequence(0);
                if is_recorded && !self.writeback.is_cloning_to(id) {
                    // It is durable, as after a restart.
                    return self.finish(ticket, Ok(Done::Stored));
                }
                // A new replica's tail names all its blocks until its watermark is durable. After a crash they would all
                // be reconciled, and no longer be shared on any secondary.
                let committed = if self.shared_bytes() > 0 { info.committed } else { Sequence(0) };
                let version = WriteVersion { committed: committed.max(version.committed), ..version };
                self.writes.start_no_op(parts!(self, io), ticket, id, version);
            }
            Request::Delete(ticket, _) => self.writes.start_delete(parts!(self, io), ticket, id),
            Request::Clone { ticket, from, to, epoch, .. } => self.start_clone(io, ticket, from, to, epoch),
            Request::List(ticket, _, others) => {
                let listing = related_clones::list(&*parts!(self, io), id, others);
                self.finish(ticket, Ok(Done::Extents(Box::new(listing))));
            }
            Request::Share(ticket, _, version, offer) => {
                related_clones::watch(&mut self.chunks, id, &offer);
                self.await_checkpoint(
                    io,
                    ticket,
                    id,
                    Lock { blocks, writes: true },
                    Work::Share(version, offer),
                )
            }
        }
    }

    fn start_read(
        &mut self,
        io: &mut dyn Io,
        ticket: Ticket,
        chunk: ChunkHandle,
        blocks: Range<u32>,
        want: Want,
    ) {
        if !self.disk.remap.is_empty()
            && (blocks.len() >= LARGE_READ_BLOCKS && want == Want::Data || matches!(want, Want::Sums(_)))
        {
            self.defrag.note_large_read(parts!(self, io), chunk.id, &blocks);
        }
        if let Some(result) = self.reads.start(parts!(self, io), ticket, chunk, blocks, want) {
            self.finish(ticket, result);
        }
    }

    /// Starts a write if there is space for it.
    fn admit(&mut self, io: &mut dyn Io, ticket: Ticket, op: WriteOp, blocks: &Range<u32>) {
        let mut needs = match self.chunks.pending.contains(op.chunk.id) {
            true => Needs::of_pending(blocks),
            false => Needs::of(&self.chunks[op.chunk], blocks, &self.space),
        };
        self.admission.divert(&mut needs, blocks, &self.space, &self.chunks);
        let mut verdict = self.admission.judge(&needs, op.is_owed, &self.space, &self.chunks);
        // Another program has taken the reserve for overwrites, so there are no new extents to replace the old ones.
        // Or the remap table has no room for the blocks that would replace them.
        let lacks_rows = needs.is_direct && !self.disk.remap.has_room(&self.disk.config);
        if (verdict == Verdict::NoSpace || lacks_rows)
            && !needs.is_new
            && write::fits_journal(&op, &self.disk)
        {
            needs = Needs::in_place(&self.chunks[op.chunk], blocks, &self.space);
            verdict = self.admission.judge(&needs, op.is_owed, &self.space, &self.chunks);
        }
        match verdict {
            Verdict::Fits => {
                needs.is_direct |= self.goes_direct(io, &op, blocks, &needs);
                self.admission.admit(&needs);
                self.writes.start_write(parts!(self, io), ticket, op, &needs);
            }
            Verdict::Later => self.wait_for_space(io, ticket, op),
            Verdict::NoSpace => self.admit_to_own_extent(io, ticket, op, blocks),
        }
    }

    #[inline]
    fn goes_direct(&mut self, io: &mut dyn Io, op: &WriteOp, blocks: &Range<u32>, needs: &Needs) -> bool {
        let is_direct = self.direct.is_allowed
            && needs.is_small()
            && self.is_flash()
            && !self.writeback.meter().has_proved_slow()
            && self.direct.is_wanted(self.chunks.held(op.chunk), op, blocks, self.writes.in_progress())
            && self.direct.finds_blocks(parts!(self, io), &self.admission, (op, blocks), needs);
        self.direct.written_blocks += if is_direct { blocks.len() as u64 } else { 0 };
        is_direct
    }

    /// The last resort of a write that may use the reserve, such as that of a discard to the header of an overlay. In an
    /// extent that the chunk owns it needs no other, provided that no discard frees that one first. So it locks all of it.
    #[cold]
    fn admit_to_own_extent(&mut self, io: &mut dyn Io, ticket: Ticket, op: WriteOp, blocks: &Range<u32>) {
        let (handle, nth) = (op.chunk, blocks.start / EXTENT_BLOCKS);
        let (chunk, extent) = (&self.chunks[handle], chunks::blocks_of(nth));
        let is_own = chunk.own_extent(nth).is_some_and(|own| !self.space.is_shared(own));
        if !op.is_owed || !is_own || blocks.end > extent.end || chunk.locks.has_write(&extent) {
            return self.fail(io, ticket, handle.id, StoreError::NoSpace);
        }
        let mut needs = Needs::in_place(chunk, blocks, &self.space);
        needs.small_extents = 0;
        match self.admission.judge(&needs, true, &self.space, &self.chunks) {
            Verdict::Fits => {
                self.admission.admit(&needs);
                self.writes.start_write(parts!(self, io), ticket, op, &needs);
                self.chunks.held(handle).locks.widen_last(extent);
            }
            Verdict::Later => self.wait_for_space(io, ticket, op),
            Verdict::NoSpace => self.fail(io, ticket, handle.id, StoreError::NoSpace),
        }
    }

    #[cold]
    fn wait_for_space(&mut self, io: &mut dyn Io, ticket: Ticket, op: WriteOp) {
        self.suspended.wait_for_space(parts!(self, io), Request::Write(ticket, op));
        let frees_space =
            self.chunks.backlog.extents > 0 || self.waiting_blocks() > 0 || self.space.waits_for_checkpoint();
        if frees_space || self.writeback.is_running() {
            self.start_checkpoint(io);
        }
    }

    fn start_clone(&mut self, io: &mut dyn Io, ticket: Ticket, from: ChunkId, to: ChunkId, epoch: Epoch) {
        if let Err(error) = clone::check_target(&self.chunks, to) {
            return self.finish(ticket, Err(error));
        }
        self.admission.refresh(io);
        if !self.writeback.is_cloning_to(from)
            && let Some(version) = pending::version_of_clone(&*parts!(self, io), &self.admission, from, epoch)
        {
            if self.chunks.pending.is_empty() {
                self.writeback.set_clone_timer(io);
            }
            self.writes.start_clone(parts!(self, io), ticket, from, to, version);

            return;
        }
        self.await_checkpoint(
            io,
            ticket,
            from,
            Lock { blocks: Lock::ALL_BLOCKS, writes: false },
            Work::Clone(to, epoch),
        );
    }

    /// Locks a chunk until a checkpoint has done the work.
    fn await_checkpoint(&mut self, io: &mut dyn Io, ticket: Ticket, chunk: ChunkId, lock: Lock, work: Work) {
        let id = self.disk.fresh_id();
        if !self.chunks[chunk].born {
            return self.fail(io, ticket, chunk, StoreError::UnknownChunk(chunk));
        }
        self.chunks.held(chunk).locks.hold(id, lock);
        let behind = self.writes.durable_before();
        self.writeback.add_clone(io, Cloning { ticket, chunk, id, behind, work });
        self.start_checkpoint(io);
    }

    fn write_part_done(&mut self, io: &mut dyn Io, key: WriteKey) -> Result<(), StoreError> {
        let ended = self.writes.part_done(parts!(self, io), &mut self.admission, key)?;
        if let Some(WriteEnded { ticket, chunk, id, found_no_space }) = ended {
            self.writeback.mark_dirty(io);
            self.finish(ticket, if found_no_space { Err(StoreError::NoSpace) } else { Ok(Done::Stored) });
            self.unlock(io, chunk, id);
            self.chunks.remove_if_unused(chunk);
            self.space_changed = true;
            if on(Mutant::ReuseBlocksEarly) {
                self.chunks.backlog.retired.drain(..).for_each(|(_, block)| self.space.free_block(block));
            }
        }
        Ok(())
    }

    /// Ends a request that holds a lock.
    #[inline]
    fn end(&mut self, io: &mut dyn Io, Ended { ticket, chunk, clone, id, result }: Ended) {
        self.finish(ticket, result);
        self.unlock(io, chunk, id);
        if let Some(clone) = clone {
            self.unlock(io, clone.into(), id);
        }
    }

    #[inline]
    fn unlock(&mut self, io: &mut dyn Io, handle: ChunkHandle, id: u64) {
        // A delete leaves no chunk, unless requests were queued behind it.
        if let Some(chunk) = self.chunks.get_mut(handle) {
            chunk.locks.release(id);
            if chunk.locks.has_queue() {
                self.start_queued(io, handle.id);
            }
        }
    }

    /// Ends a request that has not taken its lock, and may have been the reason to create its chunk.
    fn fail(&mut self, io: &mut dyn Io, ticket: Ticket, chunk: ChunkId, error: StoreError) {
        self.finish(ticket, Err(error));
        self.start_queued(io, chunk);
        self.chunks.remove_if_unused(chunk.into());
    }

    /// Starts the requests of a chunk that no longer have to wait, in order.
    fn start_queued(&mut self, io: &mut dyn Io, chunk: ChunkId) {
        // A request may end at once and change the queue, or remove the chunk.
        while let Some(request) = self.chunks.get_mut(chunk).and_then(|chunk| chunk.locks.next_startable()) {
            self.start(io, request);
        }
    }

    #[cold]
    fn refuse(&mut self, ticket: Ticket, why: String) {
        self.finish(ticket, Err(StoreError::BadRequest(why)));
    }

    #[inline(always)]
    fn finish(&mut self, ticket: Ticket, result: Result<Done, StoreError>) {
        if result.is_err() {
            self.writes.order.remove(ticket);
        }
        if !self.is_broken() {
            self.outcomes.push_in_place(Outcome::Finished { ticket, result });
        }
    }

    // ---- map pages ----

    #[cold]
    fn page_read(
        &mut self,
        io: &mut dyn Io,
        read: PageRead,
        result: io::Result<Buf>,
    ) -> Result<(), StoreError> {
        let (page, committed) = (read.page, self.writeback.committed());
        let mut unreadable = None;
        match self.pages.on_read(
            io,
            &mut self.disk,
            &mut self.chunks,
            &self.space,
            committed,
            read,
            result,
        )? {
            None => return Ok(()),
            Some(Loaded::Done) => {}
            Some(Loaded::Changed) => self.writeback.mark_dirty(io),
            Some(Loaded::Lost(error)) => self.give_up_page(io, page, &error),
            Some(Loaded::Unreadable(error)) => unreadable = Some(error),
        }
        for waiter in self.pages.take_waiters(page) {
            let failed = unreadable.as_ref().map(|error| self.disk.io_error(PageKind::Map, copy_of(error)));
            match waiter {
                Waiter::Request { id, .. } => {
                    self.defrag.check_page(parts!(self, io), page);
                    let done = self.suspended.page_done(id, page.1, failed);
                    if let Some(error) = done.give_up {
                        self.give_up_page(io, page, &error);
                    }
                    if done.can_resume {
                        self.resume(
                            io,
                            id,
                            if done.is_for_original { Store::prepare } else { Store::dispatch },
                        );
                    }
                    if done.is_delete {
                        self.suspended.delete_read_done(parts!(self, io));
                    }
                }
                Waiter::Checkpoint => {
                    let is_urgent = self.requests_wait();
                    self.writeback.page_done(parts!(self, io), is_urgent)?;
                }
                Waiter::Recovery => {
                    if self.phase.recovery().page_done(parts!(self, io))? {
                        self.recovered(io);
                    }
                }
                Waiter::LeakScan => self.leak_scan.page_done(parts!(self, io), &mut self.writeback, failed),
                Waiter::Migration => {
                    if self.migration.page_done(parts!(self, io), page) {
                        self.writeback.mark_dirty(io);
                    }
                }
                Waiter::CountScan => {
                    self.count_scan.page_done(parts!(self, io), failed.is_some());
                    // A hard disk gets one such read for each tick of the node.
                    if self.is_flash() {
                        self.count_scan.step(parts!(self, io), true);
                    }
                }
            }
        }
        Ok(())
    }

    /// The data that a map page described is lost here, and the extents that it named must be found.
    fn give_up_page(&mut self, io: &mut dyn Io, page: PageId, error: &StoreError) {
        for chunk in self.pages.give_up(&mut self.chunks, page, error) {
            self.report_damage(chunk, page.1 * PAGE_BLOCKS);
        }
        if let Some(findings) = self.phase.findings() {
            findings.lost_pages = true;
            return;
        }
        self.leak_scan.start(parts!(self, io), &mut self.writeback);
        self.writeback.mark_dirty(io);
    }

    // ---- checkpoints ----

    /// Whether the journal or the overlay is filling up, or the backlog is long enough for a checkpoint.
    fn is_pressed(&self) -> bool {
        let (used, total) = self.journal_fill();
        used > total / 2
            || self.chunks.backlog.in_memory > max_blocks_in_memory(&self.disk.config) / 2
            || self.writes.stalled() > 0
            || self.writeback.meter().takes_longer(&self.chunks.backlog, CHECKPOINT_TIME)
            || direct::is_checkpoint_due(self.waiting_blocks(), &self.space)
    }

    /// The physical blocks that are taken twice until a checkpoint: one for each direct write since the last.
    #[inline]
    fn waiting_blocks(&self) -> usize {
        self.chunks.backlog.direct + self.chunks.backlog.retired.len()
    }

    pub fn is_flash(&self) -> bool {
        self.disk.config.is_flash.unwrap_or_else(|| !self.writeback.meter().is_slow())
    }

    /// Whether requests wait for the end of a checkpoint.
    fn requests_wait(&self) -> bool {
        !self.is_ready() || self.writes.stalled() > 0 || self.suspended.any_wait_for_checkpoint()
    }

    /// Starts a checkpoint, or hurries the one that is running.
    fn start_checkpoint(&mut self, io: &mut dyn Io) {
        if self.is_broken() {
            return;
        }
        if self.gate != Gate::Open {
            self.gate = Gate::Asked;
        } else if self.writeback.is_running() {
            self.writeback.hurry(parts!(self, io));
        } else {
            let (applied_before, is_urgent) = (self.writes.applied_before(), self.requests_wait());
            let options = self.checkpoint_options(io);
            self.space.stamp_retired(self.writes.durable_before());
            self.space.must_not_grow = self.admission.must_not_grow(&self.space, &self.chunks);
            let started = self.writeback.start(parts!(self, io), applied_before, options, is_urgent);
            self.check(started);
        }
    }

    fn checkpoint_options(&mut self, io: &mut dyn Io) -> Options {
        let room = self.room_for_job(io);
        let job = room.map_or_else(Job::default, |room| self.defrag.take_job(&self.chunks, room));
        let homings = self.defrag.take_homings(parts!(self, io), room.map_or(0, |room| room.spare_blocks));
        let (space, chunks) = (&self.space, &self.chunks);
        // The log makes its file grow, whereas a map page has the space for its next version.
        let logs_deltas = !self.admission.is_disk_tight(space, chunks);
        let torn = self.phase.findings().map_or_else(Vec::new, |findings| findings.torn.clone());
        Options {
            takes_all: self.needs_all_trimmed() || !logs_deltas && !torn.is_empty(),
            must_flush: torn,
            logs_deltas,

            preallocates: self.admission.has_plenty(
                self.chunks.backlog.extents as u64,
                &self.space,
                &self.chunks,
            ),
            job,
            homings,
        }
    }

    /// `None` if the next checkpoint should do nothing optional.
    fn room_for_job(&mut self, io: &mut dyn Io) -> Option<Room> {
        self.admission.refresh(io);
        self.defrag.set_flash(self.is_flash());
        let (space, chunks) = (&self.space, &self.chunks);
        let clones_wait = self.writeback.clones_wait() || !chunks.pending.is_empty();
        (self.is_ready() && !self.needs_all_trimmed() && self.admission.has_room_for_overwrites()).then(
            || Room {
                budget: self.writeback.budget(&self.disk),
                is_space_tight: self.admission.is_tight(space, chunks),
                may_relocate: !clones_wait && self.admission.has_plenty(Room::EXTENTS, space, chunks),
                spare_blocks: match !clones_wait && self.admission.has_plenty(0, space, chunks) {
                    true => {
                        (self.admission.spare_extents(space, chunks) / 2 * u64::from(EXTENT_BLOCKS)) as usize
                    }
                    false => 0,
                },
            },
        )
    }

    /// Whether the next checkpoint must trim all records, however long that takes.
    fn needs_all_trimmed(&self) -> bool {
        match &self.phase {
            // A replay can't tell which blocks have extents already, so free space may look scarcer than it is.
            Phase::FirstCheckpoint(findings) => {
                findings.needs_empty_journal() || self.admission.is_tight(&self.space, &self.chunks)
            }
            // A record that stayed could name an extent of a lost map page again, after the scan has freed it.
            _ => self.leak_scan.is_running() || self.space.has_leaks(),
        }
    }

    fn checkpoint_progress(&mut self, io: &mut dyn Io, progress: Progress) -> Result<(), StoreError> {
        match progress {
            Progress::Running => {}
            Progress::LostBlock(chunk, block) => self.report_damage(chunk, block),
            Progress::DiskFull { .. } if !self.is_ready() => {
                return Err(StoreError::DiskFull { dir: self.disk.config.dir.clone() });
            }
            Progress::DiskFull { is_first } => {
                self.admission.disk_is_full(io.now());
                self.outcomes.extend(is_first.then_some(Outcome::DiskFull));
                // New data that waits for this checkpoint is refused now.
                self.space_changed = true;
            }
            Progress::Committed { clones, is_periodic, pages } => {
                self.space.checkpoint_committed(self.writeback.committed(), self.reads.oldest());
                let (retired, cut) = (&mut self.chunks.backlog.retired, self.writeback.trimmed());
                self.space.expire_retired(retired, cut, self.reads.oldest());
                self.free_expired(io);
                if self.space.has_vacated()
                    || self.space.has_retired()
                    || !self.chunks.backlog.retired.is_empty()
                {
                    self.writeback.mark_dirty(io);
                }
                self.scrub.checkpoint_committed(parts!(self, io), &mut self.writeback);
                self.defrag.set_flash(self.is_flash());
                self.defrag.checkpoint_committed(parts!(self, io), pages);
                clones.into_iter().for_each(|clone| self.end(io, clone.end()));
                self.space_changed = true;
                self.suspended.take_held_up().into_iter().for_each(|id| self.prepare_again(io, id));
                self.release_throttled(io);
                self.continue_writeback(io, is_periodic);
            }
        }
        Ok(())
    }

    fn free_expired(&mut self, io: &mut dyn Io) {
        self.space_changed = true;
        if self.space.free_expired(&mut self.disk.remap) {
            // A timer for the present moment would fire in this loop iteration.
            io.set_timer(io.now().after(Duration::from_nanos(1)), RETIRED_TIMER);
        }
    }

    /// After a checkpoint: starts the next one if that must not wait for the timer.
    fn continue_writeback(&mut self, io: &mut dyn Io, was_periodic: bool) {
        if !self.is_ready() {
            return;
        }
        if !self.chunks.pending.is_empty() {
            self.writeback.set_clone_timer(io);
        }
        if self.writeback.clones_wait() {
            self.start_checkpoint(io);
        } else if self.writeback.is_behind() && !self.writeback.is_running() {
            self.start_checkpoint(io);
            if was_periodic {
                self.writeback.mark_periodic();
            }
        }
    }
}

impl Phase {
    fn recovery(&mut self) -> &mut Recovery {
        let Phase::Recovering(recovery) = self else { panic!("an event of recovery comes after its end") };
        recovery
    }

    /// Until the store is ready.
    fn findings(&mut self) -> Option<&mut Findings> {
        match self {
            Phase::Recovering(recovery) => Some(&mut recovery.findings),
            Phase::FirstCheckpoint(findings) => Some(findings),
            Phase::Ready | Phase::Broken => None,
        }
    }
}

/// For the fuzzer: decodes a block of the delta log, and a record of the journal.
#[cfg(feature = "fuzz")]
pub fn decode_for_fuzzer(bytes: &[u8]) {
    let mut block = [&[0; pages::BODY_AT], bytes].concat();
    block.resize(BLOCK_BYTES, 0);
    let _ = (pages::deltas::format::decode(&block), record::Record::decode(bytes));
}

fn extents_in(capacity_bytes: u64) -> u32 {
    (capacity_bytes / EXTENT_BYTES).clamp(1, u64::from(u32::MAX) - 1) as u32
}

fn copy_of(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

/// The blocks of a range of bytes, if it consists of one or more whole blocks of a chunk.
fn blocks_at(offset_bytes: u32, length_bytes: u64) -> Option<Range<u32>> {
    let (start, block) = (u64::from(offset_bytes), BLOCK_BYTES as u64);
    let is_valid =
        (start | length_bytes) % block == 0 && length_bytes > 0 && start + length_bytes <= MAX_CHUNK_BYTES;
    is_valid.then(|| (start / block) as u32..((start + length_bytes) / block) as u32)
}

/// The offset in `data` of a chunk's block that is stored in this extent.
fn offset_in_data(extent: u32, block: u32) -> u64 {
    u64::from(extent) * EXTENT_BYTES + u64::from(block % EXTENT_BLOCKS) * BLOCK_BYTES as u64
}

/// The numbers of the set bits.
fn bits(mut mask: u128) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        let bit = (mask != 0).then(|| mask.trailing_zeros())?;
        mask &= mask - 1;
        Some(bit)
    })
}

fn has_bit(mask: u128, bit: u32) -> bool {
    bit < u128::BITS && mask >> bit & 1 == 1
}

/// A bit mask of the map pages of a range of blocks.
fn pages_of(blocks: &Range<u32>) -> u128 {
    let first = blocks.start / PAGE_BLOCKS;
    let end = blocks.end.div_ceil(PAGE_BLOCKS).min(MAX_PAGES);
    let below = |n: u32| if n >= 128 { u128::MAX } else { (1 << n) - 1 };
    if blocks.is_empty() || first >= end { 0 } else { below(end) & !below(first) }
}
