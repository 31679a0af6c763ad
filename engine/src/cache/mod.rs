//! The read cache of one shard: a file on an SSD with blocks of `data` that are read repeatedly. Sans-io: the store
//! asks it before it reads `data` (store/read.rs), and reports all changes to it.
//!
//! The file (docs/formats.md, "Read cache") has table pages, followed by slots of 64 KiB. Each slot holds a unit of
//! `data`, or a part of it.
//!
//! Why it never returns stale data:
//! - A slot records the *version* of its contents: the chunk, and the write-back round of the map page that describes
//!   the unit (store/writeback/). Any change of the page, of a block's content or of the unit's owner is written by a
//!   later round, and round numbers are never reused. So if the slot's version is that of the present page, and the
//!   page has not changed since its round, then the slot's contents are current. All other slots are dropped when they
//!   are found. Thus nothing need be written to the cache when data changes, and this holds across crashes.
//! - When *other* units of the same page change, the page gets a new round, and the slots used since the start move to
//!   it. (Slots from before the start that have not been used yet do not, because what happened to them meanwhile is
//!   unknown.)
//! - Changes since the start are reported immediately: [`Cache::forget_block`] when the content of a block changes,
//!   [`Cache::forget_unit`] when no map page names a unit any more. So a slot that was filled or found since the start
//!   holds the present contents of its unit, whichever chunk asks for it: clones share units but have versions of their
//!   own. The table stays correct as well: nobody writes to a unit while another chunk shares it, and a chunk that no
//!   longer uses it has a page of a later round, or a record in the journal that leads to one.
//! - A slot is reused only after a table without its old contents is on stable storage, and listed in the table only
//!   after its new data is. So what the table says about a slot is true, or the version shows that it is outdated.
//! - In addition, the store checks every block against its checksum, so that damage of the cache device only causes a
//!   miss.
//!
//! The cache can be lost without harm: any error turns it off until the next start, with one message, and all reads go
//! to `data`. Only a few writes to the cache run at once, and further ones are skipped, so they never delay a request.
//!
//! Memory per slot: 24 bytes, about 20 in the map from units to slots, and 8 to 16 for recent reads (admission.rs).
//! That is less than 64 bytes for 64 KiB, a thousandth of the cache's size.

mod admission;
mod places;
mod table;

#[cfg(test)]
mod tests;

use admission::Admission;
use places::{Places, SlotIndex};
use shards::{Buf, Durability, FileHandle, Io, OpId, OpenHow};
use std::collections::HashMap;
use std::io;
use std::ops::Range;
use table::PAGE_SLOTS;
use wire::cache_file::{self, CacheOwner};
use wire::{BLOCK_BYTES, ChunkId};

/// Size of a slot, which holds a unit of `data`.
pub const SLOT_BYTES: u64 = crate::store::EXTENT_BYTES;
const SLOT_BLOCKS: u32 = crate::store::EXTENT_BLOCKS;
const _: () = assert!(SLOT_BLOCKS == 16, "a bit for each block in 16 bits");
/// A smaller cache would be useless.
pub const SMALLEST_CACHE_BYTES: u64 = 4 << 20;

const NAMESPACE: u64 = 0x05 << 56;
/// Maximum number of data writes in flight; further ones are skipped.
const MOST_FILLS: usize = 16;
/// Maximum number of table pages to read or write at once.
const PAGES_AT_ONCE: u64 = 256;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CacheConfig {
    /// The file, created by make-cs or configure-cs. If it were created at the start, a cache whose SSD is not mounted
    /// would end up on the system's disk.
    pub path: String,
    pub bytes: u64,
    /// A file with another id counts as empty.
    pub id: [u8; 16],
}

/// Identifies the contents of a map page: its chunk, and the round that wrote it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Version {
    pub chunk: ChunkId,
    pub round: u64,
}

/// Consecutive blocks of a unit of `data`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Piece {
    pub unit: u32,
    /// Numbers of the blocks within the unit.
    pub blocks: Range<u32>,
}

impl Piece {
    fn mask(&self) -> u16 {
        let below = |n: u32| ((1u32 << n) - 1) as u16;
        below(self.blocks.end) & !below(self.blocks.start)
    }
}

/// The place of a cached piece.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Hit {
    slot: SlotIndex,
    pub file: FileHandle,
    pub offset_bytes: u64,
}

/// Counters since the start.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CacheStat {
    /// Reads of a unit, or of a part of one, that the cache answered, and those that it did not.
    pub hits: u64,
    pub misses: u64,
    /// Hits whose data did not match its checksums. If this is not 0, the cache's device is damaged.
    pub damaged: u64,
    pub cached_bytes: u64,
    pub total_bytes: u64,
}

/// What a disk operation in flight is for.
enum Pending {
    LoadTable { first_page: u64 },
    Fill { slot: SlotIndex, mask: u16 },
    SyncData,
    WritePage,
    SyncTable,
}

enum State {
    Loading,
    On,
    Off,
}

/// A write of the table: the pages as they were when it began, and the slots that become empty.
struct Flush {
    pages: Vec<(u64, Buf)>,
    emptied: Vec<SlotIndex>,
    left: usize,
}

pub(crate) struct Cache {
    path: String,
    id: [u8; 16],
    file: FileHandle,
    state: State,
    places: Places,
    admission: Admission,
    pending: HashMap<u64, Pending>,
    next_op: u64,
    fills: usize,
    flush: Option<Flush>,
    hits: u64,
    misses: u64,
    damaged: u64,
    /// Reads from the cache that take too long, so that the disk answered. Until they end, all reads are misses.
    overdue: usize,
    lost: Option<String>,
}

impl Cache {
    /// Opens the file and starts to read its table. Until that is complete, every read is a miss.
    pub fn open(io: &mut dyn Io, config: &CacheConfig) -> Result<Cache, String> {
        let how = OpenHow { create: false, direct: true, read_only: false };
        let file = io.open(&config.path, how).map_err(|e| message(&config.path, &e))?;
        let slots = table::slots_in(config.bytes);
        let mut cache = Cache {
            path: config.path.clone(),
            id: config.id,

            file,
            state: State::Loading,
            places: Places::new(slots),
            admission: Admission::new(slots),
            pending: HashMap::new(),
            next_op: 0,
            fills: 0,
            flush: None,
            hits: 0,
            misses: 0,
            damaged: 0,
            overdue: 0,
            lost: None,
        };
        cache.load_from(io, 0);
        Ok(cache)
    }

    pub fn stat(&self) -> CacheStat {
        CacheStat {
            hits: self.hits,
            misses: self.misses,
            damaged: self.damaged,
            cached_bytes: self.places.blocks() * BLOCK_BYTES as u64,
            total_bytes: self.places.len() as u64 * SLOT_BYTES,
        }
    }

    /// Why the cache was turned off. Returned only once.
    pub fn take_lost(&mut self) -> Option<String> {
        self.lost.take()
    }

    fn is_on(&self) -> bool {
        matches!(self.state, State::On)
    }

    /// Whether the cache answers reads at present.
    fn serves(&self) -> bool {
        self.is_on() && self.overdue == 0
    }

    /// Looks for a piece that is described by the map page of `version` (`None`: the page has changed since its round).
    /// The caller must end each hit with [`Cache::read_done`].
    pub fn find(&mut self, piece: &Piece, version: Option<Version>) -> Option<Hit> {
        let version = version.filter(|_| self.serves());
        match version.and_then(|version| self.places.find(piece.unit, version, piece.mask())) {
            None => {
                self.misses += 1;
                None
            }
            Some(slot) => {
                self.hits += 1;
                self.places.hold(slot);
                let offset_bytes = self.offset(slot, piece.blocks.start);
                Some(Hit { slot, file: self.file, offset_bytes })
            }
        }
    }

    /// The read of a hit has ended: correctly, with data that does not match the checksums, or with an error.
    pub fn read_done(&mut self, hit: Hit, outcome: io::Result<bool>) {
        if !self.is_on() {
            return;
        }
        self.places.let_go(hit.slot);
        match outcome {
            Ok(true) => {}
            Ok(false) => {
                self.damaged += 1;
                // A bad SSD has thousands of damaged blocks, which would flood the log.
                if self.damaged.is_power_of_two() {
                    tracing::warn!(
                        file = self.path,
                        count = self.damaged,
                        "cache_block_damaged: read from the disk instead"
                    );
                }
                self.places.drop_slot(hit.slot);
            }
            Err(error) => self.turn_off(&error),
        }
    }

    /// The read of a hit takes too long. [`Cache::overdue_done`] follows when it ends.
    pub fn read_is_overdue(&mut self) {
        if self.overdue == 0 && self.is_on() {
            tracing::warn!(file = self.path, "cache_stalls: reading from the disk until the SSD answers");
        }
        self.overdue += 1;
    }

    /// An overdue read has ended. Its result is no longer needed.
    pub fn overdue_done(&mut self, hit: Hit, outcome: io::Result<()>) {
        self.overdue -= 1;
        self.read_done(hit, outcome.map(|()| true));
    }

    /// Whether a read belongs to a long stream, which bypasses the cache.
    pub fn is_stream(&mut self, chunk: ChunkId, blocks: &Range<u32>) -> bool {
        self.admission.is_stream(chunk, blocks)
    }

    /// Stores a verified piece of `data` if it was read repeatedly and the cache has capacity.
    pub fn offer(&mut self, io: &mut dyn Io, piece: &Piece, version: Version, data: Buf) {
        if !self.serves() || !self.admission.admits(piece.unit) || self.fills == MOST_FILLS {
            return;
        }
        let Some(slot) = self.places.place_for(piece.unit, version) else {
            return self.flush(io); // This empties the slots that were given up.
        };
        self.places.hold(slot);
        self.fills += 1;
        let offset = self.offset(slot, piece.blocks.start);
        let op = self.expect(Pending::Fill { slot, mask: piece.mask() });
        io.write(self.file, offset, vec![data], Durability::Buffered, op);
    }

    /// The content of a block has changed.
    pub fn forget_block(&mut self, unit: u32, block: u32) {
        self.places.forget(unit, 1 << block);
    }

    /// The unit was freed or its contents have changed.
    pub fn forget_unit(&mut self, unit: u32) {
        self.places.forget(unit, u16::MAX);
    }

    /// The map page that names the unit was written by a new round, but its entry for this unit has not changed.
    pub fn page_written(&mut self, unit: u32, before: Version, round: u64) {
        self.places.move_along(unit, before, round);
    }

    /// Writes changed parts of the table, unless a write is in flight. True when nothing remains to be written.
    pub fn save(&mut self, io: &mut dyn Io) -> bool {
        self.flush(io);
        !self.is_on() || self.flush.is_none()
    }

    /// Whether a completion belongs to the cache.
    pub fn owns(op: OpId) -> bool {
        op.0 >> 56 == NAMESPACE >> 56
    }

    pub fn on_disk(&mut self, io: &mut dyn Io, op: OpId, result: io::Result<Buf>) {
        let Some(pending) = self.pending.remove(&op.0) else { return };
        match result {
            Err(error) => self.turn_off(&error),
            Ok(data) => self.completed(io, pending, &data),
        }
    }

    fn completed(&mut self, io: &mut dyn Io, pending: Pending, data: &Buf) {
        match pending {
            Pending::LoadTable { first_page } => self.loaded(io, first_page, data),
            Pending::Fill { slot, mask } => {
                self.fills -= 1;
                self.places.filled(slot, mask);
            }
            Pending::SyncData => self.write_pages(io),
            Pending::WritePage => self.page_done(io),
            Pending::SyncTable => self.flushed(),
        }
    }

    fn expect(&mut self, pending: Pending) -> OpId {
        self.next_op += 1;
        let id = NAMESPACE | self.next_op;
        self.pending.insert(id, pending);
        OpId(id)
    }

    fn offset(&self, slot: SlotIndex, block: u32) -> u64 {
        let table_bytes = self.pages() * BLOCK_BYTES as u64;
        table_bytes + u64::from(slot.0) * SLOT_BYTES + u64::from(block) * BLOCK_BYTES as u64
    }

    fn pages(&self) -> u64 {
        (self.places.len() as u64).div_ceil(PAGE_SLOTS)
    }

    fn turn_off(&mut self, error: &io::Error) {
        if matches!(self.state, State::Off) {
            return;
        }
        self.state = State::Off;
        self.pending.clear();
        self.flush = None;
        self.places = Places::new(0);
        self.lost = Some(message(&self.path, error));
    }

    // ---- the table ----

    fn load_from(&mut self, io: &mut dyn Io, first_page: u64) {
        let count = PAGES_AT_ONCE.min(self.pages().saturating_sub(first_page));
        if count == 0 {
            self.places.loaded();
            self.state = State::On;
            return;
        }
        let op = self.expect(Pending::LoadTable { first_page });
        let block = BLOCK_BYTES as u64;
        io.read(self.file, first_page * block, (count * block) as usize, op);
    }

    fn loaded(&mut self, io: &mut dyn Io, first_page: u64, data: &Buf) {
        if first_page == 0 && cache_file::owner(data) == Some(CacheOwner::Mount) {
            return self.turn_off(&io::Error::other("the file is the read cache of a mount"));
        }
        for (page, bytes) in (first_page..).zip(data.chunks_exact(BLOCK_BYTES)) {
            let entries = table::decode(bytes, &self.id, page, self.places.len() as u64);
            self.places.load(page, entries.into_iter().flatten());
        }
        self.load_from(io, first_page + PAGES_AT_ONCE);
    }

    /// Writes changed pages: first syncs the data, so that the table lists only data that exists; then writes the
    /// pages; then syncs again, after which the slots that they no longer list can be reused.
    fn flush(&mut self, io: &mut dyn Io) {
        if !self.is_on() || self.flush.is_some() {
            return;
        }
        let numbers = self.places.take_dirty(PAGES_AT_ONCE as usize);
        if numbers.is_empty() {
            return;
        }
        let slots = self.places.len() as u64;
        let emptied = self.places.given_up(&numbers);
        let encode = |&page: &u64| (page, table::encode(&self.id, page, slots, self.places.entries(page)));
        let pages: Vec<(u64, Buf)> = numbers.iter().map(encode).collect();
        self.flush = Some(Flush { left: pages.len(), pages, emptied });
        let op = self.expect(Pending::SyncData);
        io.sync(self.file, op);
    }

    fn write_pages(&mut self, io: &mut dyn Io) {
        let Some(flush) = &mut self.flush else { return };
        for (page, bytes) in std::mem::take(&mut flush.pages) {
            let op = self.expect(Pending::WritePage);
            io.write(self.file, page * BLOCK_BYTES as u64, vec![bytes], Durability::Buffered, op);
        }
    }

    fn page_done(&mut self, io: &mut dyn Io) {
        let Some(flush) = &mut self.flush else { return };
        flush.left -= 1;
        if flush.left == 0 {
            let op = self.expect(Pending::SyncTable);
            io.sync(self.file, op);
        }
    }

    fn flushed(&mut self) {
        if let Some(flush) = self.flush.take() {
            self.places.emptied(&flush.emptied);
        }
    }
}

fn message(path: &str, error: &io::Error) -> String {
    format!(
        "read cache {path}: {error}. The cache is off until the next start; nothing is lost. Check its SSD; \
         'pstorage configure-cs --no-cache' removes it, '--cache DIR' recreates it"
    )
}
