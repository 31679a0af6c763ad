//! The store over a virtual disk: round trips, random work with crashes, corruption, space.

mod backlog;
mod budget;
mod clones;
mod cuts;
mod deltas;
mod direct;
mod flips;
mod legacy;
mod map_copy;
mod moves;
mod pace;
mod passes;
mod pending;
mod related_clones;
mod sharing;
mod slices;
mod stale;

use super::chunks::overlay;
use super::pages::cache::Stored;
use super::pages::{MapPage, checksums};
use super::*;
use crate::cache::CacheConfig;
use shards::Durability;
use shards::sim::{CrashKind, FaultEffect, FaultOn, FaultRule, TestIo, VirtualDisk};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use wire::BlockCrc;
use wire::data::block_crcs;

fn config() -> StoreConfig {
    StoreConfig {
        dir: "shard-000".into(),
        journal_path: "shard-000/journal".into(),
        journal_bytes: 4 << 20,
        capacity_bytes: 64 << 20,
        data_segments: shards::Segments::ONE,
        sharers: 1,
        map_cache_bytes: 4 * MAP_PAGE_MEMORY,
        map_copy_path: None,
        overlay_bytes: 256 << 10,
        is_flash: Some(false),
        cache: None,
    }
}

/// Number of the file `data` on the virtual disk. It is opened first.
const DATA: usize = 0;
const CACHE: &str = "ssd/shard-000.cache";

fn config_with_cache() -> StoreConfig {
    let cache = CacheConfig { path: CACHE.into(), bytes: 4 << 20, id: [1; 16] };
    StoreConfig { cache: Some(cache), ..config() }
}

struct Bench {
    io: TestIo,
    config: StoreConfig,
    cache_lost: Vec<String>,
    repaired: Vec<String>,
    /// How often the store said that the file system is full.
    told_full: u32,
    /// Chunks with damage that no request has met.
    damaged: Vec<ChunkId>,
    store: Store,
    finished: Vec<(u64, Result<Done, StoreError>)>,
    broken: Option<String>,
    next: u64,
    /// The watermark that writes carry.
    committed: Sequence,
    /// It calls [`Store::event_ends`] as a node does, unless further requests follow in this loop iteration.
    ends_events: bool,
    is_iteration_open: bool,
}

impl Bench {
    fn new() -> Bench {
        Bench::open(TestIo::new(1), &config())
    }

    /// Makes a record durable that no request has caused.
    fn forge(&mut self, record: record::Record) {
        let (check, urgency) = (shards::journal::PayloadCheck::Journal, shards::journal::Urgency::Usual);
        self.store
            .disk
            .journal
            .append(&mut self.io, &record.encode(), Buf::empty(), check, 0, urgency)
            .unwrap();
        self.io.complete_next().unwrap().1.unwrap();
    }

    fn with_cache() -> Bench {
        let mut io = TestIo::new(1);
        io.disk().touch(CACHE);
        Bench::open(io, &config_with_cache())
    }

    fn open(io: TestIo, config: &StoreConfig) -> Bench {
        let mut bench = Bench::start(io, config);
        while !bench.store.is_ready() && bench.broken.is_none() && bench.step(false) {}
        bench
    }

    /// A store that is about to read its files.
    fn start(mut io: TestIo, config: &StoreConfig) -> Bench {
        let store = Store::open(&mut io, config).unwrap();
        Bench {
            io,
            config: config.clone(),
            cache_lost: Vec::new(),
            repaired: Vec::new(),
            told_full: 0,
            damaged: Vec::new(),
            store,
            finished: Vec::new(),
            broken: None,
            next: 1,
            committed: Sequence(0),
            ends_events: false,
            is_iteration_open: false,
        }
    }

    fn gather(&mut self) {
        if self.ends_events && !self.is_iteration_open {
            self.store.event_ends(&mut self.io);
        }
        for outcome in self.store.outcomes() {
            match outcome {
                Outcome::Ready => {}
                Outcome::CacheLost(why) => self.cache_lost.push(why),
                Outcome::DiskFull => self.told_full += 1,
                Outcome::Repaired(file) => self.repaired.push(file),
                Outcome::Damaged { chunk, .. } => self.damaged.push(chunk),
                Outcome::Broken(error) => self.broken = Some(error.to_string()),
                Outcome::Finished { ticket, result } => self.finished.push((ticket.0, result)),
            }
        }
    }

    /// Runs the next slice of a checkpoint, if one is due.
    fn next_slice(&mut self) -> bool {
        let is_due = self.store.writeback.is_between_slices() && self.broken.is_none();
        if is_due {
            self.store.on_timer(&mut self.io, SLICE_TIMER);
            self.gather();
        }
        is_due
    }

    /// Completes one operation: the oldest, or a random one. Without any, runs a slice.
    fn step(&mut self, any: bool) -> bool {
        let done = if any { self.io.complete_any() } else { self.io.complete_next() };
        let Some((op, result)) = done else { return self.next_slice() };
        assert!(self.store.on_disk(&mut self.io, op, result));
        self.gather();
        true
    }

    fn settle(&mut self) {
        self.gather();
        while self.step(false) {}
    }

    /// Completes the journal's operations only, so that checkpoints do not advance.
    fn settle_journal(&mut self) {
        let of_journal = |op: &OpId| op.0 >> 56 != NAMESPACE >> 56;
        while let Some(op) = self.io.pending().into_iter().find(of_journal) {
            let result = self.io.complete(op).expect("pending");
            assert!(self.store.on_disk(&mut self.io, op, result));
            self.gather();
        }
    }

    fn pass(&mut self, time: Duration) {
        for timer in self.io.advance(time) {
            self.store.on_timer(&mut self.io, timer);
        }
    }

    /// Runs the periodic write-back to its end.
    fn apply(&mut self) {
        self.settle();
        self.pass(CHECKPOINT_AFTER * 2);
        self.settle();
    }

    /// Reads back the data that is otherwise only read at a start; returns the files that were damaged.
    fn read_back(&mut self) -> Vec<String> {
        self.store.start_reading_back();
        while self.store.read_back(&mut self.io) {
            self.settle();
        }
        std::mem::take(&mut self.repaired)
    }

    fn space(&mut self) -> (u64, u64) {
        self.store.space(&mut self.io)
    }

    fn crash(self, seed: u64) -> Bench {
        let disk = self.io.crash(CrashKind::Power, seed);
        Bench::open(TestIo::with_disk(disk, seed), &self.config)
    }

    fn write(&mut self, chunk: u64, first: u32, values: &[u8], sequence: u64) -> u64 {
        self.write_marked(chunk, first, values, sequence, false)
    }

    /// Zeros are marked as holes, as in a copy from another replica.
    fn write_with_holes(&mut self, chunk: u64, first: u32, values: &[u8], sequence: u64) -> u64 {
        self.write_marked(chunk, first, values, sequence, true)
    }

    fn write_marked(&mut self, chunk: u64, first: u32, values: &[u8], sequence: u64, holes: bool) -> u64 {
        let bytes = values.iter().map(|&v| [v; BLOCK_BYTES]).collect::<Vec<_>>().concat();
        let mark = |(crc, &value)| if holes && value == 0 { BlockCrc::HOLE } else { crc };
        let op = WriteOp {
            chunk: ChunkId(chunk).into(),
            version: WriteVersion {
                is_partial: false,
                epoch: Epoch(1),
                sequence: Sequence(sequence),
                committed: self.committed,
                ..WriteVersion::default()
            },
            offset_bytes: first * BLOCK_BYTES as u32,
            crcs: block_crcs(&bytes).zip(values).map(mark).collect(),
            payload: Buf::from_slice(&bytes),
            is_owed: false,
            is_last: true,
        };
        self.next += 1;
        self.store.write(&mut self.io, Ticket(self.next), op);
        self.gather();
        self.next
    }

    /// Writes, and waits for the end.
    fn put(&mut self, chunk: u64, first: u32, values: &[u8], sequence: u64) {
        let ticket = self.write(chunk, first, values, sequence);
        self.ok(ticket);
    }

    fn discard(&mut self, chunk: u64, first: u32, count: u32, sequence: u64) -> u64 {
        let op = DiscardOp {
            chunk: ChunkId(chunk),
            version: WriteVersion {
                epoch: Epoch(1),
                sequence: Sequence(sequence),
                ..WriteVersion::default()
            },
            offset_bytes: first * BLOCK_BYTES as u32,
            length_bytes: count * BLOCK_BYTES as u32,
        };
        self.next += 1;
        self.store.discard(&mut self.io, Ticket(self.next), op);
        self.gather();
        self.next
    }

    /// First byte of each block; panics if a block is not uniform.
    fn read(&mut self, chunk: u64, first: u32, count: u32) -> Result<Vec<u8>, StoreError> {
        self.next += 1;
        let ticket = self.next;
        let block = BLOCK_BYTES as u32;
        self.store.read(&mut self.io, Ticket(ticket), ChunkId(chunk), first * block, count * block);
        self.result_of(ticket)
    }

    /// The result of a read, in the form of [`Bench::read`].
    fn result_of(&mut self, ticket: u64) -> Result<Vec<u8>, StoreError> {
        self.settle();
        self.result_so_far(ticket)
    }

    fn result_so_far(&mut self, ticket: u64) -> Result<Vec<u8>, StoreError> {
        let at = self.finished.iter().position(|f| f.0 == ticket).expect("the read ended");
        match self.finished.remove(at).1? {
            Done::Read { data, crcs } => {
                assert!(wire::data::first_mismatch(&data, &crcs).is_none());
                Ok(data
                    .chunks(BLOCK_BYTES)
                    .map(|b| {
                        assert!(b[1..] == b[..BLOCK_BYTES - 1], "a torn block");
                        b[0]
                    })
                    .collect())
            }
            other => panic!("{other:?}"),
        }
    }

    /// Creates the chunk `to` as a clone of the chunk `from`.
    fn clone_chunk(&mut self, from: u64, to: u64) -> u64 {
        self.next += 1;
        self.store.clone_chunk(&mut self.io, Ticket(self.next), ChunkId(from), ChunkId(to), Epoch(0), false);
        self.gather();
        self.next
    }

    /// Checks that map pages name exactly the taken extents, as often as `shares` says. Nothing is in flight, except
    /// the write-back of a replayed journal.
    fn check_extents(&mut self, seed: u64) {
        if self.store.writeback.is_behind() {
            self.apply();
        }
        for _ in 0..3 {
            if self.store.space.has_retired() || self.store.waiting_blocks() > 0 {
                self.apply();
            }
        }
        self.pass(Duration::from_nanos(1));
        let (mut named, mut bases): (BTreeMap<u32, u16>, BTreeMap<u32, u16>) = Default::default();
        let mut pairs = BTreeSet::new();
        let mut shared_extents = 0;
        let chunks = self.store.chunks.iter();
        for id in chunks.flat_map(|(id, c)| bits(c.exists).map(move |n| (id, n))).collect::<Vec<_>>() {
            let (stored, page) = self.stored_page(id);
            let may_be_partial = has_bit(self.store.chunks[id.0].partial, id.1);
            assert!(may_be_partial || !page.has_partial_extents(), "seed {seed}: no scan would find it");
            if !pairs.insert(stored.pair) {
                shared_extents += page.extents().count() as u64;
                continue;
            }
            page.places()
                .filter_map(|(_, place)| place.base)
                .for_each(|base| *bases.entry(base.extent).or_default() += 1);
            for extent in page.extents() {
                *named.entry(extent).or_default() += 1;
                assert!(
                    self.store.space.extents.is_referenced(extent),
                    "seed {seed}: extent {extent} counts as free"
                );
            }
        }
        assert_eq!(self.store.chunks.pool.shared_extents(), shared_extents, "seed {seed}");
        self.check_pairs(seed);
        for (extent, names) in &named {
            let counted = self.store.space.bases.counts.of(*extent);
            assert_eq!(
                counted,
                bases.get(extent).copied().unwrap_or(0),
                "seed {seed}: extent {extent} as a base"
            );
            assert_eq!(
                *names,
                1 + self.store.space.shares.of(*extent),
                "seed {seed}: shares of extent {extent}"
            );
        }
        let taken = self.store.space.extents.total() - self.store.space.extents.free();
        assert_eq!(taken, named.len() as u32, "seed {seed}: extents leak");
        self.check_blocks(named.into_keys(), seed);
    }

    /// A map page as the disk and the delta log have it.
    fn stored_page(&mut self, id: PageId) -> (Stored, MapPage) {
        let stored = Stored::of(&self.store.chunks, id);
        let mut page = stored.offset.map_or_else(MapPage::default, |at| {
            let bytes = self.io.disk().peek("shard-000/maps", at, BLOCK_BYTES).expect("the file is there");
            assert_eq!(checksums::PageCrc::of(&bytes), stored.crc, "{id:?}");
            MapPage::decode(&bytes)
        });
        let pooled = self.store.chunks.pool.find(pages::map_number(self.store.chunks[id.0].slot, id.1));
        page.written = pooled.map_or(page.written, |(_, entry)| pages::CheckpointId(entry.version.into()));
        self.store.chunks.deltas.apply(stored.pair, &mut page);
        (stored, page)
    }

    /// Checks that exactly those pairs of `maps` are in use that a page has, or has its source in.
    fn check_pairs(&self, seed: u64) {
        let chunks = &self.store.chunks;
        let pages =
            chunks.iter().flat_map(|(id, c)| bits(c.exists).map(move |n| Stored::of(chunks, (id, n))));
        let of_page =
            |page: Stored| page.offset.map(|at| at / pages::PAIR_BYTES as u64).into_iter().chain([page.pair]);
        let needed: BTreeSet<u64> = pages.flat_map(of_page).collect();
        let taken = std::iter::successors(chunks.pool.next_taken(0), |pair| chunks.pool.next_taken(pair + 1));
        assert_eq!(taken.collect::<BTreeSet<_>>(), needed, "seed {seed}: pairs of `maps`");
    }

    /// The pair of `maps` that has the block of a chunk's first map page.
    fn pair_of(&self, chunk: u64) -> u64 {
        let offset = Stored::of(&self.store.chunks, (ChunkId(chunk), 0)).offset;
        offset.expect("the page was written whole") / pages::PAIR_BYTES as u64
    }

    /// Like [`Bench::apply`], and writes the first page of each table whole, as the compaction of the delta log does in time.
    fn write_tables(&mut self) {
        self.settle();
        let Store { disk, chunks, space, pages, .. } = &mut self.store;
        let mut parts = Parts { io: &mut self.io, disk, chunks, space, pages };
        PageKind::TABLES.into_iter().for_each(|kind| parts.rewrite(kind, 0));
        self.store.writeback.mark_dirty(&mut self.io);
        self.apply();
    }

    /// Writes all map pages of a chunk whole, as the compaction of the delta log does in time.
    fn compact(&mut self, chunk: u64) {
        for number in bits(self.store.chunks[ChunkId(chunk)].exists) {
            self.store.disk.config.map_cache_bytes = 1 << 20;
            self.read(chunk, number * PAGE_BLOCKS, 1).unwrap();
            self.store.chunks.change(ChunkId(chunk)).0.rewrite_page(number);
            self.store.disk.config.map_cache_bytes = self.config.map_cache_bytes;
        }
        self.store.writeback.mark_dirty(&mut self.io);
        self.apply();
    }

    fn ok(&mut self, ticket: u64) {
        self.settle();
        self.ok_now(ticket);
    }

    /// Empties the chunk's overlay. Returns the size, in blocks, of each buffer that only the overlay kept alive.
    fn take_waiting_buffers(&mut self, chunk: u64) -> Vec<usize> {
        let chunk = self.store.chunks.get_mut(ChunkId(chunk)).expect("it was written");
        let blocks = std::mem::take(&mut chunk.overlay).into_blocks().map(|block| match block.held {
            overlay::Held::Memory(bytes) => bytes,
            _ => panic!("there is room in memory"),
        });
        let mut views: Vec<Buf> = blocks.collect();
        // The view of a buffer's first block must be the last one left.
        views.sort_by_key(|view| std::cmp::Reverse(view.as_ptr()));
        let buffers = views.into_iter().filter_map(|view| view.try_into_mut().ok());
        buffers.map(|buffer| buffer.capacity() / BLOCK_BYTES).collect()
    }

    fn ok_now(&mut self, ticket: u64) {
        let at = self
            .finished
            .iter()
            .position(|f| f.0 == ticket)
            .unwrap_or_else(|| panic!("{ticket} did not end"));
        self.finished.remove(at).1.unwrap();
    }
}

/// The results of `work` for all numbers below `count`, in any order.
fn on_all_cores<T: Send>(count: u64, work: impl Fn(u64) -> T + Sync) -> Vec<T> {
    let next = AtomicU64::new(0);

    let some = || {
        let numbers = std::iter::from_fn(|| Some(next.fetch_add(1, Relaxed)).filter(|&n| n < count));
        numbers.map(&work).collect::<Vec<T>>()
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        let running: Vec<_> = (0..threads).map(|_| scope.spawn(some)).collect();
        running.into_iter().flat_map(|thread| thread.join().expect("no run fails")).collect()
    })
}

#[test]
fn small_large_and_mixed_writes_read_back_before_and_after_apply_and_crash() {
    let mut b = Bench::new();
    b.put(7, 3, &[1, 2, 3], 1);
    let large: Vec<u8> = (0..300).map(|i| (i % 200) as u8 + 1).collect();
    b.put(7, 10, &large, 2);
    b.put(7, 40, &[250], 3);
    let mut expected = vec![0u8; 400];
    expected[3..6].copy_from_slice(&[1, 2, 3]);
    expected[10..310].copy_from_slice(&large);
    expected[40] = 250;
    assert_eq!(b.read(7, 0, 400).unwrap(), expected);
    b.apply();
    assert_eq!(b.read(7, 0, 400).unwrap(), expected);
    assert_eq!(b.store.journal_fill().0, 0, "everything is applied");
    b.put(7, 41, &[251], 4);
    expected[41] = 251;
    let mut b = b.crash(5);
    assert_eq!(b.broken, None);
    assert_eq!(b.read(7, 0, 400).unwrap(), expected);
    let info = b.store.chunk(ChunkId(7)).unwrap();
    assert_eq!((info.epoch, info.last_sequence), (Epoch(1), Sequence(4)));
    assert!(info.tail.iter().any(|t| t.sequence == Sequence(4) && t.first_block == 41));
}

#[test]
fn room_of_extents_that_stay_free_goes_back_to_the_file_system() {
    let mut b = Bench::new();
    let rest = |b: &mut Bench| b.rest(40);
    let (gone, kept) = (b.write(1, 0, &[1; 1024], 1), b.write(2, 0, &[2; 32], 1));
    b.ok(gone);
    b.ok(kept);
    rest(&mut b);
    let (before, free_before) = (b.io.disk().allocated(DATA), b.space().1);
    let discarded = b.discard(1, 0, 1024, 2);
    b.ok(discarded);
    b.pass(Duration::from_secs(6));
    // Space that is reused at once is not returned.
    b.put(3, 0, &[3; 64], 1);
    rest(&mut b);
    let given_back = before - b.io.disk().allocated(DATA);
    assert_eq!(given_back, 960 * BLOCK_BYTES as u64);
    assert_eq!(b.space().1 - free_before, 960 * BLOCK_BYTES as u64, "all of it is free, none is lost");
    // The space can be used again, and old contents never reappear.
    let (small, large) = (b.write(4, 7, &[4], 1), b.write(4, 16, &[5; 896], 2));
    b.ok(small);
    b.ok(large);
    let expected = |b: &mut Bench| {
        assert_eq!(b.read(2, 0, 32).unwrap(), [2; 32]);
        assert_eq!(b.read(3, 0, 64).unwrap(), [3; 64]);
        assert_eq!(b.read(4, 6, 3).unwrap(), [0, 4, 0]);
        assert_eq!(b.read(4, 16, 896).unwrap(), [5; 896]);
        assert_eq!(b.read(1, 0, 1024).unwrap(), [0; 1024]);
    };
    expected(&mut b);
    rest(&mut b);
    let disk = b.io.crash_copy(CrashKind::Process, 9);
    let mut again = Bench::open(TestIo::with_disk(disk, 9), &config());
    assert_eq!(again.store.space.extents.take_rested(64), None, "a start knows that they are holes");
    let mut b = b.crash(9);
    assert_eq!(b.broken, None);
    expected(&mut b);
}

#[test]
fn room_freed_before_a_crash_goes_back_after_it() {
    let mut b = Bench::new();
    // These extents are named but hold one block each, so the file occupies less than its extents could.
    for chunk in 10..30 {
        b.put(chunk, 0, &[1], 1);
    }
    b.put(1, 0, &[1; 256], 1);
    b.apply();
    let ticket = b.discard(1, 0, 256, 2);
    b.ok(ticket);
    let mut b = b.crash(3);
    let before = b.io.disk().allocated(DATA);
    for _ in 0..40 {
        b.pass(Duration::from_secs(1));
        b.settle();
    }
    assert_eq!(before - b.io.disk().allocated(DATA), 256 * BLOCK_BYTES as u64);
}

#[test]
fn a_file_system_that_takes_no_holes_is_asked_once_and_one_that_fails_again() {
    let freed = 512 * BLOCK_BYTES as u64;
    for (effect, given_back) in [(FaultEffect::Unsupported, 0), (FaultEffect::Eio, freed)] {
        let mut b = Bench::new();
        b.put(1, 0, &[1; 512], 1);
        let ticket = b.discard(1, 0, 512, 2);
        b.ok(ticket);
        b.apply();
        b.io.fault(FaultRule::next(FaultOn::Write, "shard-000/data", effect));
        let before = b.io.disk().allocated(DATA);
        for _ in 0..30 {
            b.pass(Duration::from_secs(1));
            b.settle();
        }
        assert_eq!((b.broken.as_ref(), before - b.io.disk().allocated(DATA)), (None, given_back));
        b.put(2, 0, &[2; 512], 1);
        assert_eq!(b.read(2, 0, 512).unwrap(), [2; 512]);
    }
}

#[test]
fn a_prefetch_outside_a_chunk_is_harmless() {
    let mut b = Bench::new();
    b.write(1, 0, &[1], 1);
    b.apply();
    for (chunk, offset_bytes) in [(1, 0), (1, MAX_CHUNK_BYTES as u32), (1, u32::MAX), (2, 0)] {
        b.store.prefetch(ChunkId(chunk).into(), offset_bytes);
    }
    assert_eq!(b.read(1, 0, 1).unwrap(), [1]);
}

#[test]
fn overlapping_operations_take_effect_in_order() {
    let mut b = Bench::new();
    let tickets = [
        b.write(1, 0, &[1; 20], 1),
        b.write(1, 10, &[2; 20], 2),
        b.discard(1, 15, 2, 3),
        b.write(1, 16, &[4], 4),
    ];
    while b.step(true) {}
    for ticket in tickets {
        b.ok(ticket);
    }
    let got = b.read(1, 0, 32).unwrap();
    let expected: Vec<u8> = (0..32)
        .map(|i| match i {
            16 => 4,
            15 => 0,
            0..10 => 1,
            10..30 => 2,
            _ => 0,
        })
        .collect();
    assert_eq!(got, expected);
}

impl Bench {
    /// Reads while a checkpoint starts and ends.
    fn read_across_a_checkpoint(
        &mut self,
        chunk: u64,
        first: u32,
        count: u32,
    ) -> Result<Vec<u8>, StoreError> {
        let (ticket, reads) = self.begin_read(chunk, first, count);
        self.apply_without(&reads);
        self.result_of(ticket)
    }

    /// Starts a read; returns the disk operations that it waits for.
    fn begin_read(&mut self, chunk: u64, first: u32, count: u32) -> (u64, Vec<OpId>) {
        let block = BLOCK_BYTES as u32;
        self.next += 1;
        let before = self.io.pending();
        self.store.read(&mut self.io, Ticket(self.next), ChunkId(chunk), first * block, count * block);
        let reads: Vec<OpId> = self.io.pending().into_iter().filter(|op| !before.contains(op)).collect();
        assert!(!reads.is_empty());
        (self.next, reads)
    }

    /// Runs checkpoints until the journal is empty, without completing the operations in `held`.
    fn apply_without(&mut self, held: &[OpId]) {
        while self.store.journal_fill().0 > 0 {
            self.pass(CHECKPOINT_AFTER * 2);
            self.settle_without(held);
        }
    }

    fn settle_without(&mut self, held: &[OpId]) {
        loop {
            match self.io.pending().into_iter().find(|op| !held.contains(op)) {
                Some(op) => {
                    let result = self.io.complete(op).expect("pending");
                    assert!(self.store.on_disk(&mut self.io, op, result));
                    self.gather();
                }
                None if self.next_slice() => {}
                None => return,
            }
        }
    }
}

#[test]
fn a_read_that_began_before_a_checkpoint_and_ends_behind_it_is_whole() {
    let mut b = Bench::new();
    b.put(1, 0, &[1, 2, 3], 1);
    b.apply();
    b.put(1, 1, &[9], 2);
    assert_eq!(b.read_across_a_checkpoint(1, 0, 3).unwrap(), [1, 9, 3]);
}

/// Writes more small blocks than fit in memory, in rows of 8; returns the first byte of each block.
fn fill_the_overlay(b: &mut Bench, chunk: u64) -> Vec<u8> {
    let rows = 2 * overlay::max_blocks_in_memory(&b.config) as u32 / 8;
    let mut expected = Vec::new();
    for row in 0..rows {
        let values = [row as u8 + 1; 8];
        let t = b.write(chunk, row * 8, &values, u64::from(row) + 1);
        b.settle_journal();
        b.ok_now(t);
        expected.extend(values);
    }
    assert!(b.store.chunks.backlog.in_memory <= overlay::max_blocks_in_memory(&b.config));
    assert_eq!(b.store.chunks.backlog.blocks, expected.len(), "nothing was written back");
    expected
}

#[test]
fn small_writes_beyond_memory_wait_in_the_journal_alone_and_are_read_from_there() {
    let mut b = Bench::new();
    let expected = fill_the_overlay(&mut b, 1);
    let all = expected.len() as u32;
    assert_eq!(b.read(1, 0, all).unwrap(), expected);
    let copy = b.io.crash_copy(CrashKind::Power, 1);
    let mut crashed = Bench::open(TestIo::with_disk(copy, 1), &config());
    assert_eq!(crashed.read(1, 0, all).unwrap(), expected, "replayed");
    b.apply();
    assert_eq!(b.read(1, 0, all).unwrap(), expected, "written back");
    assert_eq!(
        b.store.chunks.backlog.blocks + b.store.chunks.backlog.in_memory + b.store.chunks.backlog.extents,
        0
    );
    b.check_extents(0);
}

#[test]
fn a_read_from_the_journal_finds_blocks_that_were_written_back_meanwhile() {
    let mut b = Bench::new();
    let expected = fill_the_overlay(&mut b, 1);
    let last = expected.len() as u32 - 4;
    assert_eq!(b.read_across_a_checkpoint(1, last, 4).unwrap(), expected[last as usize..]);
}

#[test]
fn a_read_from_the_journal_ends_if_only_holes_were_written_back_meanwhile() {
    let mut b = Bench::new();
    let end = fill_the_overlay(&mut b, 1).len() as u32;
    b.write_with_holes(1, end, &[0], 1000);
    b.settle_journal();
    assert_eq!(b.read_across_a_checkpoint(1, end, 1).unwrap(), [0]);
}

#[test]
fn a_block_damaged_in_the_journal_is_never_returned() {
    let mut b = Bench::new();
    let expected = fill_the_overlay(&mut b, 1);
    let last = expected.len() as u32 - 1;
    let overlay::Held::Journal(at) = b.store.chunks[ChunkId(1)].overlay.get(last).unwrap().held else {
        panic!("it is in memory")
    };
    b.io.disk().flip_bit("shard-000/journal", at + 100, 2);
    assert!(matches!(b.read(1, last, 1), Err(StoreError::Checksum { block, .. }) if block == last));
    b.apply();
    assert!(matches!(b.read(1, last, 1), Err(StoreError::Checksum { block, .. }) if block == last));
    assert_eq!(b.read(1, 0, last).unwrap(), expected[..last as usize]);
}

#[test]
fn a_block_that_the_disk_of_the_journal_does_not_read_costs_itself_alone() {
    for times in [1, u32::MAX] {
        let mut b = Bench::new();
        let expected = fill_the_overlay(&mut b, 1);
        let last = expected.len() as u32 - 1;
        let overlay::Held::Journal(at) = b.store.chunks[ChunkId(1)].overlay.get(last).unwrap().held else {
            panic!("it is in memory")
        };
        let bad = FaultRule::next(FaultOn::Read, "shard-000/journal", FaultEffect::Eio).times(times);
        b.io.fault(bad.at(at..at + BLOCK_BYTES as u64));
        b.apply();
        assert_eq!((b.broken.clone(), b.store.journal_fill().0), (None, 0));
        assert_eq!(b.damaged, vec![ChunkId(1); usize::from(times > 1)]);
        match b.read(1, last, 1) {
            Ok(value) => assert_eq!((times, value[0]), (1, expected[last as usize])),
            Err(error) => assert!(times > 1 && error.is_damage(), "{error}"),
        }
        assert_eq!(b.read(1, 0, last).unwrap(), expected[..last as usize]);
    }
}

#[test]
fn a_journal_whose_disk_is_away_while_a_checkpoint_reads_from_it_loses_nothing() {
    let mut b = Bench::new();
    let expected = fill_the_overlay(&mut b, 1);
    b.io.fault(FaultRule::next(FaultOn::Read, "shard-000/journal", FaultEffect::Eio).times(u32::MAX));
    b.apply();
    assert!(b.broken.expect("the store says so").contains("shard-000/journal"));
    let mut disk = b.io.crash(CrashKind::Power, 1);
    disk.clear_faults();
    let mut b = Bench::open(TestIo::with_disk(disk, 1), &config());
    assert_eq!(b.read(1, 0, expected.len() as u32).unwrap(), expected);
}

#[test]
fn writes_beyond_what_may_wait_are_done_when_a_checkpoint_has_ended() {
    let config = StoreConfig { overlay_bytes: 64 << 10, ..config() };
    let mut b = Bench::open(TestIo::new(1), &config);
    let most = overlay::max_waiting_blocks(&config) as u32;
    let tickets: Vec<u64> = (0..2 * most).map(|n| b.write(1, n, &[n as u8 | 1], u64::from(n) + 1)).collect();
    tickets.into_iter().for_each(|t| b.ok(t));
    let expected: Vec<u8> = (0..2 * most).map(|n| n as u8 | 1).collect();
    assert_eq!(b.read(1, 0, 2 * most).unwrap(), expected);
}

#[test]
fn scattered_writes_wait_when_a_checkpoint_would_need_too_many_map_pages() {
    let config = StoreConfig { overlay_bytes: 64 << 10, ..config() };
    let mut b = Bench::open(TestIo::new(1), &config);
    let most = overlay::max_awaited_pages(&config);
    for n in 0..most + 3 {
        b.write(1, n * PAGE_BLOCKS, &[1], u64::from(n) + 1);
        b.settle_journal();
    }
    assert_eq!((b.store.chunks.backlog.map_pages, b.store.writes.stalled()), (most, 3));
    b.apply();
    assert_eq!((b.store.chunks.backlog.map_pages, b.finished.len() as u32), (0, most + 3));
}

#[test]
fn discard_and_delete_give_space_back() {
    let mut b = Bench::new();
    let before = b.space().1;
    b.put(1, 0, &[9; 256], 1);
    assert_eq!(before - b.space().1, 1 << 20);
    let t = b.discard(1, 0, 128, 2);
    b.ok(t);
    b.apply();
    assert_eq!(before - b.space().1, 1 << 19);
    assert!(!b.store.may_have_been_deleted(ChunkId(1)));
    b.store.delete(&mut b.io, Ticket(5000), ChunkId(1));
    assert!(b.store.may_have_been_deleted(ChunkId(1)), "it is under way");
    b.ok(5000);
    b.apply();
    assert_eq!(b.space().1, before);
    assert!(matches!(b.read(1, 0, 1), Err(StoreError::UnknownChunk(_))));
    let b = b.crash(1);
    assert_eq!((b.broken, b.store.chunk_count(), b.store.space.extents.free()), (None, 0, 1024));
}

#[test]
fn an_epoch_is_written_once() {
    let mut b = Bench::new();
    let before = b.store.journal_batches();
    let set_epoch = |b: &mut Bench, ticket, epoch| {
        b.store.set_epoch(&mut b.io, Ticket(ticket), ChunkId(1), Epoch(epoch));
        b.gather();
        b.finished.len()
    };
    assert_eq!((set_epoch(&mut b, 900, 3), set_epoch(&mut b, 901, 3)), (0, 0), "it is not durable yet");
    b.settle();
    assert_eq!((b.finished.len(), set_epoch(&mut b, 902, 2)), (2, 3));
    assert_eq!((b.store.journal_batches(), b.io.pending().len()), (before + 1, 0));
    let b = b.crash(1);
    assert_eq!(b.store.chunk(ChunkId(1)).map(|info| info.epoch), Some(Epoch(3)));
}

#[test]
fn many_deletes_read_a_few_map_pages_at_a_time() {
    let mut b = Bench::new();
    for chunk in 1..=100 {
        b.write(chunk, 0, &[1], 1);
    }
    b.apply();
    let mut b = b.crash(1);
    b.settle();
    for chunk in 1..=100 {
        b.store.delete(&mut b.io, Ticket(chunk), ChunkId(chunk));
    }
    assert!((1..100).contains(&b.io.pending().len()));
    (1..=100).for_each(|ticket| b.ok(ticket));
    assert_eq!(b.store.chunk_count(), 0);
}

#[test]
fn no_space_is_refused_before_anything_changes() {
    let mut b = Bench::new();
    let mut sequence = 0;
    loop {
        sequence += 1;
        let t = b.write(sequence, 0, &[1; 256], 1);
        b.settle();
        let at = b.finished.iter().position(|f| f.0 == t).unwrap();
        match b.finished.remove(at).1 {
            Ok(_) => assert!(sequence <= 63),
            Err(StoreError::NoSpace) => break,
            Err(other) => panic!("{other}"),
        }
    }
    assert_eq!(sequence, 64, "a part is left");
    assert!(b.store.chunk(ChunkId(64)).is_none());
    b.put(63, 0, &[2; 256], 65);
    assert_eq!(b.read(63, 0, 256).unwrap(), [2; 256]);
    b.apply();
    let mut b = b.crash(3);
    assert_eq!(b.broken, None);
    assert_eq!(b.read(63, 0, 256).unwrap(), [2; 256]);
}

#[test]
fn small_writes_get_all_extents_and_are_refused_when_these_are_taken() {
    let mut b = Bench::open(TestIo::new(1), &StoreConfig { capacity_bytes: 16 * EXTENT_BYTES, ..config() });
    // Any of them might need an extent of its own.
    let tickets: Vec<u64> = (0..150).map(|n| b.write(1, n, &[1], u64::from(n) + 1)).collect();
    tickets.into_iter().for_each(|ticket| b.ok(ticket));
    (150..330).for_each(|n| {
        b.write(1, n, &[1], u64::from(n) + 1);
    });
    b.settle();
    let refused = b.finished.iter().filter(|f| matches!(f.1, Err(StoreError::NoSpace))).count();
    assert!(b.finished.len() == 180 && (330 - 256..100).contains(&refused), "{refused} refused");
}

#[test]
fn a_write_of_several_blocks_gets_the_last_extent() {
    let mut b = Bench::open(TestIo::new(1), &StoreConfig { capacity_bytes: 16 * EXTENT_BYTES, ..config() });
    b.put(1, 0, &[1; 15 * 16], 1);
    b.put(2, 1, &[1; 6], 1);
    b.apply();
    assert_eq!(b.store.used_bytes(), 16 * EXTENT_BYTES);
}

#[test]
fn a_write_that_may_use_the_reserve_fills_a_hole_of_its_extent_although_none_is_free() {
    let mut b = Bench::open(TestIo::new(1), &StoreConfig { capacity_bytes: 16 * EXTENT_BYTES, ..config() });
    b.put(1, 0, &[1; 15 * 16], 1);
    b.put(2, 1, &[1], 1);
    b.apply();
    let data = [2; BLOCK_BYTES];
    let op = WriteOp {
        chunk: ChunkId(2).into(),
        version: WriteVersion { epoch: Epoch(1), sequence: Sequence(2), ..WriteVersion::default() },
        offset_bytes: 0,
        payload: Buf::from_slice(&data),
        crcs: wire::data::block_crcs(&data).collect(),
        is_owed: true,
        is_last: false,
    };
    b.next += 1;
    let written = b.next;
    b.store.write(&mut b.io, Ticket(written), op);
    // It must not free the extent under the write.
    let discarded = b.discard(2, 1, 1, 3);
    assert!(b.store.chunks[ChunkId(2)].locks.has_queue());
    [written, discarded].into_iter().for_each(|ticket| b.ok(ticket));
    b.apply();
    assert_eq!(b.crash(1).read(2, 0, 2).unwrap(), [2, 0]);
}

#[test]
fn neighbouring_extents_are_written_at_once_where_space_is_cut_up() {
    let mut b = Bench::open(TestIo::new(1), &StoreConfig { capacity_bytes: 64 * EXTENT_BYTES, ..config() });
    b.settle();
    while b.store.space.extents.take().is_some() {}
    (8..16).chain(20..30).for_each(|extent| b.store.space.extents.release(extent));
    let ticket = b.write(1, 0, &[1; 256], 1);
    assert_eq!(b.io.pending().len(), 1 + 2, "a record, and two rows of extents");
    b.ok(ticket);
    assert_eq!(b.read(1, 0, 256).unwrap(), [1; 256]);
}

/// Writes chunks of 1 MiB until one is refused; returns its number.
fn fill_up(b: &mut Bench, first_chunk: u64) -> u64 {
    let refused = |chunk: &u64| {
        let ticket = b.write(*chunk, 0, &[1; 256], 1);
        b.settle();
        let at = b.finished.iter().position(|f| f.0 == ticket).expect("it ended");
        b.finished.remove(at).1.is_err()
    };
    (first_chunk..).find(refused).expect("there is an end")
}

#[test]
fn a_full_server_takes_every_overwrite() {
    let mut b = Bench::new();
    let chunks = 1..fill_up(&mut b, 1);
    // All at once: each large write needs the space that is left, and there are more small writes than free extents.
    let large: Vec<u64> = chunks.clone().map(|chunk| b.write(chunk, 0, &[2; 256], 2)).collect();
    let small: Vec<u64> = chunks.clone().map(|chunk| b.write(chunk, 3, &[3; 5], 3)).collect();
    large.into_iter().chain(small).for_each(|ticket| b.ok(ticket));
    b.apply();
    for chunk in chunks {
        assert_eq!(b.read(chunk, 2, 7).unwrap(), [2, 3, 3, 3, 3, 3, 2]);
    }
    b.check_extents(0);
}

#[test]
fn overwrites_that_wait_for_extents_of_each_other_begin_no_checkpoints() {
    let mut b = Bench::new();
    let chunks = 1..fill_up(&mut b, 1);
    b.apply();
    let checkpoint = b.store.writeback.last();
    let over: Vec<u64> = chunks.map(|chunk| b.write(chunk, 0, &[2; 256], 2)).collect();
    over.into_iter().for_each(|ticket| b.ok(ticket));
    assert_eq!(b.store.writeback.last(), checkpoint);
}

#[test]
fn flipped_bits_are_reported_and_never_returned() {
    let mut b = Bench::new();
    b.put(1, 0, &[7; 16], 1);
    b.apply();
    b.io.disk().flip_bit("shard-000/data", 5 * 4096 + 100, 2);
    assert!(matches!(b.read(1, 0, 16), Err(StoreError::Checksum { block: 5, .. })));
    assert_eq!(b.read(1, 6, 10).unwrap(), [7; 10]);
    b.apply();
    // Both places of the page are damaged, so the chunk can't be treated as if it never existed.
    let mut disk = b.io.crash(CrashKind::Power, 1);
    disk.flip_bit("shard-000/index", 300, 1);
    disk.flip_bit("shard-000/index", 4096 + 300, 1);
    let b = Bench::open(TestIo::with_disk(disk, 1), &config());
    assert!(b.broken.unwrap().contains("index is corrupt at offset 0: expected page 0"));
}

#[test]
fn extents_of_a_map_page_that_was_given_up_are_found_and_freed() {
    let mut b = Bench::new();
    for chunk in 1..=6 {
        b.put(chunk, 0, &[chunk as u8; 160], 1);
        b.put(chunk, PAGE_BLOCKS, &[chunk as u8; 32], 2);
    }
    b.apply();
    let mut b = b.crash(1);
    let free = b.store.space.extents.free();
    let pair = b.pair_of(2);
    damage_map(b.io.disk(), pair);
    assert!(b.read(2, 0, 1).unwrap_err().is_damage());
    let emptied = b.discard(2, 0, PAGE_BLOCKS, 3);
    // Other chunks change meanwhile.
    b.write(3, 16, &[9; 48], 3);
    b.write(7, 0, &[7; 16], 1);
    b.ok(emptied);
    b.apply();
    b.apply();
    b.check_extents(0);
    assert_eq!(b.store.space.extents.free(), free + 10 - 1);
    let mut b = b.crash(2);
    assert_eq!((b.broken.clone(), b.read(2, 0, 1).unwrap()), (None, vec![0]));
    assert_eq!(b.read(3, 0, 160).unwrap()[16..65], [[9; 48].as_slice(), &[3]].concat());
    assert_eq!((b.read(6, 0, 160).unwrap(), b.read(7, 0, 16).unwrap()), (vec![6; 160], vec![7; 16]));
    b.check_extents(0);
}

/// Damages both blocks of a pair of `maps`.
fn damage_map(disk: &mut VirtualDisk, pair: u64) {
    for place in [0, 1] {
        disk.poke("shard-000/maps", pages::offset(pair, place) + 300, b"damage");
    }
}

#[test]
fn what_a_leak_scan_found_is_not_given_away_before_a_checkpoint_has_recorded_it() {
    let mut b = Bench::new();
    for chunk in 1..=2 {
        b.put(chunk, 0, &[chunk as u8; 160], 1);
    }
    b.apply();
    let mut b = b.crash(1);
    let (free, pair) = (b.store.space.extents.free(), b.pair_of(1));
    damage_map(b.io.disk(), pair);
    assert!(b.read(1, 0, 1).unwrap_err().is_damage());
    b.settle();
    assert!(!b.store.leak_scan.is_running());
    b.put(3, 0, &[3; 160], 1);
    let mut b = b.crash(2);
    assert_eq!(b.broken, None);
    assert_eq!((b.read(2, 0, 160).unwrap(), b.read(3, 0, 160).unwrap()), (vec![2; 160], vec![3; 160]));
    assert!(b.read(1, 0, 1).unwrap_err().is_damage());
    b.apply();
    b.apply();
    b.check_extents(0);
    assert_eq!(b.store.space.extents.free(), free, "ten were lost, and ten are taken");
}

#[test]
fn what_a_lost_map_page_named_may_be_named_by_another_since() {
    let mut b = Bench::new();
    b.put(1, 0, &[1; 160], 1);
    b.apply();
    let pair = b.pair_of(1);
    // The extents of the first write are freed when the second one is durable, and the third one gets them.
    for (chunk, value, sequence) in [(1, 2, 2), (2, 3, 1)] {
        b.put(chunk, 0, &[value; 160], sequence);
    }
    let mut disk = b.io.crash(CrashKind::Power, 1);
    damage_map(&mut disk, pair);
    let mut b = Bench::open(TestIo::with_disk(disk, 1), &config());
    assert_eq!(b.broken, None);
    assert_eq!((b.read(1, 0, 160).unwrap(), b.read(2, 0, 160).unwrap()), (vec![2; 160], vec![3; 160]));
    b.apply();
    b.apply();
    b.check_extents(0);
}

#[test]
fn an_extent_that_a_discard_freed_ahead_of_an_earlier_write_is_free_after_a_crash_too() {
    let mut b = Bench::new();
    b.put(1, 0, &[1; 8], 1);
    b.apply();
    let place = b.store.chunks[ChunkId(1)].extent(0);
    // The write is first in the journal, but ends last: it also has a whole extent.
    let (written, discarded) = (b.write(1, 8, &[2; 24], 2), b.discard(1, 0, 8, 3));
    b.settle_journal();
    b.ok_now(discarded);
    b.ok(written);
    b.put(2, 0, &[3; 16], 1);
    assert_eq!(b.store.chunks[ChunkId(2)].extent(0), place);
    let mut b = b.crash(1);
    assert_eq!(b.broken, None);
    assert_eq!(b.read(1, 0, 32).unwrap(), [&[0; 8][..], &[2; 24]].concat());
    assert_eq!(b.read(2, 0, 16).unwrap(), [3; 16]);
    b.apply();
    b.check_extents(0);
}

#[test]
fn a_large_write_that_a_start_has_accepted_outlasts_a_loss_of_power() {
    let mut b = Bench::new();
    b.put(1, 0, &[1; 16], 1);
    b.apply();
    // The start writes this one to the extent that the large write replaces.
    b.put(2, 0, &[3], 1);
    b.write(1, 0, &[2; 16], 2);
    b.settle_journal();
    b.step(false); // Its data is written, and not synced.
    let mut b = Bench::start(TestIo::with_disk(b.io.crash(CrashKind::Process, 1), 1), &config());
    while b.step(false) {
        for seed in 0..8 {
            let disk = b.io.crash_copy(CrashKind::Power, seed);
            let read = Bench::open(TestIo::with_disk(disk, seed), &config()).read(1, 0, 16).unwrap();
            assert!(read == [1; 16] || read == [2; 16], "seed {seed}: {read:?}");
        }
    }
}

#[test]
fn an_extent_that_written_holes_and_a_discard_have_emptied_is_free_after_a_crash_too() {
    let mut b = Bench::new();
    // While this is in progress, checkpoints trim nothing.
    b.write(9, 0, &[9; 16], 1);
    b.settle_journal();
    let slow = b.io.pending();
    b.write(1, 0, &[1; 16], 1);
    b.settle_without(&slow);
    let place = b.store.chunks[ChunkId(1)].extent(0);
    b.write_with_holes(1, 8, &[0; 8], 2);
    b.settle_without(&slow);
    b.pass(CHECKPOINT_AFTER * 2);
    b.settle_without(&slow);
    let discarded = b.discard(1, 0, 8, 3);
    b.ok(discarded);
    b.put(2, 0, &[3; 16], 1);
    assert_eq!(b.store.chunks[ChunkId(2)].extent(0), place);
    let mut b = b.crash(1);
    assert_eq!(b.broken, None);
    assert_eq!((b.read(1, 0, 16).unwrap(), b.read(2, 0, 16).unwrap()), (vec![0; 16], vec![3; 16]));
}

#[test]
fn a_large_write_with_holes_is_not_taken_for_incomplete_when_its_extent_went_to_another() {
    let mut b = Bench::new();
    b.put(1, 0, &[1; 16], 1);
    b.apply();
    let written = b.write_with_holes(1, 0, &[[2; 8], [0; 8]].concat(), 2);
    b.ok(written);
    let discarded = b.discard(1, 0, 8, 3);
    b.ok(discarded);
    b.put(2, 0, &[3; 32], 1);
    let mut b = b.crash(1);
    assert_eq!((b.read(1, 0, 16).unwrap(), b.damaged), (vec![0; 16], Vec::new()));
}

#[test]
fn a_large_write_that_finds_no_room_ends_though_the_journal_has_filled_meanwhile() {
    let mut b = Bench::open(TestIo::new(1), &StoreConfig { journal_bytes: 1 << 20, ..config() });
    b.io.fault(FaultRule::next(FaultOn::Write, "shard-000/data", FaultEffect::NoSpace));
    let written = b.write(1, 0, &[1; 16], 1);
    for sequence in 1..300 {
        b.discard(2, 0, 1, sequence);
        b.settle_journal();
    }
    assert!(b.store.writes.stalled() > 0);
    (0..10_000).for_each(|_| _ = b.step(false));
    assert!(matches!(b.result_so_far(written), Err(StoreError::NoSpace)));
    assert!(b.store.writes.is_empty());
}

#[test]
fn a_large_write_that_was_lost_after_its_former_place_went_to_another_costs_its_blocks_only() {
    let mut b = Bench::new();
    b.put(1, 0, &[1; 160], 1);
    b.apply();
    let free = b.store.space.extents.free();
    let former = b.store.chunks[ChunkId(1)].extent(0);
    // The small write is older than the large one, and must not replace it.
    for (chunk, value, count, sequence) in [(1, 5, 3, 2), (1, 2, 160, 3), (2, 3, 160, 1), (1, 4, 1, 4)] {
        b.put(chunk, 0, &vec![value; count], sequence);
    }
    assert_eq!(b.store.chunks[ChunkId(2)].extent(0), former);
    let place = b.store.chunks[ChunkId(1)].extent(0).expect("it was written");
    let mut disk = b.io.crash(CrashKind::Power, 1);
    for block in 0..160 {
        disk.flip_bit("shard-000/data", u64::from(place) * EXTENT_BYTES + block * BLOCK_BYTES as u64, 1);
    }
    let mut b = Bench::open(TestIo::with_disk(disk, 1), &config());
    for _ in 0..2 {
        assert_eq!(b.broken, None);
        assert_eq!((b.read(1, 0, 1).unwrap(), b.read(2, 0, 160).unwrap()), (vec![4], vec![3; 160]));
        for lost in [1, 2, 3, 15, 16, 159] {
            assert!(b.read(1, lost, 1).unwrap_err().is_damage(), "block {lost}");
        }
        b.apply();
        b.check_extents(0);
        b = b.crash(2);
    }
    b.put(1, 0, &[6; 160], 5);
    b.apply();
    b.check_extents(0);
    assert_eq!((b.read(1, 0, 160).unwrap(), b.store.space.extents.free()), (vec![6; 160], free - 10));
}

#[test]
fn a_map_page_that_the_disk_does_not_read_costs_its_blocks_unless_the_disk_reads_nothing() {
    let eio = |file: &str| FaultRule::next(FaultOn::Read, file, FaultEffect::Eio).times(u32::MAX);
    let mut b = Bench::new();
    for chunk in 1..=2 {
        b.put(chunk, 0, &[chunk as u8; 160], 1);
    }
    b.apply();
    b.put(2, 3, &[20], 2);
    let [bad_in_checkpoint, bad_at_start] = [1, 2].map(|chunk| {
        let at = pages::offset(b.pair_of(chunk), 0);
        eio("shard-000/maps").at(at..at + pages::PAIR_BYTES as u64)
    });
    let mut disk = b.io.crash(CrashKind::Power, 1);
    // The start reads `units` once before it reads map pages.
    disk.fault(eio("shard-000/maps"));
    disk.fault(eio("shard-000/units").skipping(1));
    let closed = Bench::open(TestIo::with_disk(disk, 1), &config());
    assert!(closed.broken.is_some());
    let mut disk = closed.io.crash(CrashKind::Power, 1);
    disk.clear_faults();
    let mut b = Bench::open(TestIo::with_disk(disk.clone(), 1), &config());
    assert_eq!(b.read(2, 2, 3).unwrap(), [2, 20, 2], "nothing was given up");

    disk.fault(bad_at_start);
    let mut b = Bench::open(TestIo::with_disk(disk, 1), &config());
    assert_eq!((b.broken.clone(), &b.damaged[..]), (None, &[ChunkId(2)][..]));
    assert_eq!(b.read(2, 3, 1).unwrap(), [20]);
    assert!(b.read(2, 2, 1).unwrap_err().is_damage());
    b.apply(); // Ends the leak scan, which would load all map pages after the restart.
    b = b.crash(2);
    b.io.disk().clear_faults();
    b.io.fault(bad_in_checkpoint);
    // A small write needs no map page before its checkpoint.
    b.put(1, 3, &[10], 2);
    assert!(b.store.chunks[ChunkId(1)].pages.is_empty());
    b.apply();
    assert_eq!((b.broken.clone(), &b.damaged[..]), (None, &[ChunkId(1)][..]));
    assert_eq!(b.read(1, 3, 1).unwrap(), [10]);
    assert!(b.read(1, 2, 1).unwrap_err().is_damage());
}

#[test]
fn a_disk_that_reads_nothing_stops_the_store_and_one_error_is_no_damage() {
    let mut b = Bench::new();
    b.put(1, 0, &[1; 32], 1);
    b.apply();
    b.io.fault(FaultRule::next(FaultOn::Read, "shard-000/data", FaultEffect::Eio));
    assert_eq!(b.read(1, 0, 32).unwrap(), [1; 32]);
    // This one has no map pages in memory.
    let disk = b.io.crash_copy(CrashKind::Power, 1);
    let mut started = Bench::open(TestIo::with_disk(disk, 1), &config());
    for b in [&mut b, &mut started] {
        b.io.fault(FaultRule::next(FaultOn::Read, "shard-000", FaultEffect::Eio).times(u32::MAX));
        b.begin_read(1, 0, 32);
        b.settle();
        assert!(b.broken.is_some() && b.finished.is_empty());
    }
}

#[test]
fn a_large_write_that_the_disk_refuses_stops_the_store_and_is_no_damage() {
    let mut b = Bench::new();
    b.io.fault(FaultRule::next(FaultOn::Write, "shard-000/data", FaultEffect::Eio));
    b.write(1, 0, &[1; 16], 1);
    b.settle();
    assert!(b.broken.is_some() && b.finished.is_empty());
}

#[test]
fn a_large_write_goes_on_without_a_map_page_that_the_disk_does_not_read() {
    let mut b = Bench::new();
    b.put(1, 0, &[1; 160], 1);
    b.apply();
    let mut b = b.crash(1);
    b.io.fault(FaultRule::next(FaultOn::Read, "shard-000/maps", FaultEffect::Eio).times(u32::MAX));
    assert!(b.read(1, 16, 1).unwrap_err().is_damage());
    b.put(1, 16, &[2; 16], 2);
    assert_eq!(b.read(1, 16, 16).unwrap(), [2; 16]);
    assert!(b.read(1, 15, 1).unwrap_err().is_damage());
}

#[test]
fn a_large_write_that_the_disk_does_not_read_is_damage_and_not_what_was_there_before() {
    let mut b = Bench::new();
    for (value, sequence) in [(1, 1), (2, 2)] {
        b.put(1, 0, &[value; 32], sequence);
    }
    let at = u64::from(b.store.chunks[ChunkId(1)].extent(0).expect("it was written")) * EXTENT_BYTES;
    let mut disk = b.io.crash(CrashKind::Power, 1);
    let bad = FaultRule::next(FaultOn::Read, "shard-000/data", FaultEffect::Eio).times(u32::MAX);
    disk.fault(bad.at(at..at + EXTENT_BYTES));
    let mut b = Bench::open(TestIo::with_disk(disk, 1), &config());
    assert_eq!((b.broken.clone(), &b.damaged[..]), (None, &[ChunkId(1)][..]));
    assert_eq!(b.read(1, 16, 16).unwrap(), [2; 16]);
    assert!(b.read(1, 0, 1).unwrap_err().is_damage());
    b.put(1, 0, &[3; 16], 3);
    assert_eq!(b.read(1, 15, 2).unwrap(), [3, 2]);
    b.apply();
    b.check_extents(0);
}

#[test]
fn what_waits_behind_a_request_that_ends_with_its_map_page_goes_on() {
    let mut b = Bench::new();
    b.put(1, 0, &[1], 1);
    b.apply();
    let mut b = b.crash(1);
    assert!(b.store.chunks[ChunkId(1)].pages.is_empty(), "its map page is on the disk only");
    b.next += 1;
    let sums = b.next;
    b.store.sums(&mut b.io, Ticket(sums), ChunkId(1), 0, 1, false);
    let behind = b.write(1, 0, &[2], 2);
    b.ok(sums);
    b.ok(behind);
    assert_eq!(b.read(1, 0, 1).unwrap(), [2]);
}

#[test]
fn records_are_replayed_over_a_damaged_map_page_whose_other_blocks_are_lost() {
    let mut b = Bench::new();
    for chunk in 1..=3 {
        b.put(chunk, 0, &[chunk as u8; 160], 1);
    }
    b.apply();
    // Only in the journal, for the page that will be damaged: a small write, rewritten whole extents, and a discard.
    for (sequence, first, values) in [(2, 3, &[20; 2][..]), (3, 32, &[21; 32]), (4, 66, &[22; 1])] {
        b.put(2, first, values, sequence);
    }
    let t = b.discard(2, 80, 4, 5);
    b.ok(t);
    let pair = b.pair_of(2);
    let mut disk = b.io.crash(CrashKind::Power, 1);
    damage_map(&mut disk, pair);
    let mut b = Bench::open(TestIo::with_disk(disk, 1), &config());
    assert_eq!(b.broken, None);
    for _ in 0..2 {
        b.apply();
        assert_eq!((b.read(1, 0, 160).unwrap(), b.read(3, 0, 160).unwrap()), (vec![1; 160], vec![3; 160]));
        assert_eq!((b.read(2, 3, 2).unwrap(), b.read(2, 32, 32).unwrap()), (vec![20; 2], vec![21; 32]));
        assert_eq!((b.read(2, 66, 1).unwrap(), b.read(2, 80, 4).unwrap()), (vec![22], vec![0; 4]));
        for lost in [0, 2, 5, 31, 64, 65, 67, 79, 84, 159, 300, PAGE_BLOCKS - 1] {
            assert!(b.read(2, lost, 1).unwrap_err().is_damage(), "block {lost}");
        }
        assert!(b.read(2, 0, 160).unwrap_err().is_damage());
        assert_eq!(b.store.allocated_ranges(ChunkId(2)), vec![0..PAGE_BLOCKS], "lost blocks are no holes");
        assert_eq!(b.store.allocated_from(ChunkId(2), 300), Some(300..PAGE_BLOCKS));
        b.check_extents(0);
        b = b.crash(2);
        assert_eq!(b.broken, None);
    }
    // Nobody can tell which blocks of the page are holes, except those that were written since.
    for (ticket, blocks, is_known) in [(900, 300..316, false), (901, 0..16, false), (902, 32..64, true)] {
        b.store.sums_with_holes(&mut b.io, Ticket(ticket), ChunkId(2), blocks);
        b.settle();
        let sums = b.finished.iter().find(|f| f.0 == ticket).expect("it ended");
        assert_eq!(sums.1.is_ok(), is_known, "ticket {ticket}");
    }
    // Data from another replica repairs it, and former holes become holes again.
    b.put(2, 0, &[9; 160], 6);
    let t = b.discard(2, 160, PAGE_BLOCKS - 160, 7);
    b.ok(t);
    b.apply();
    let mut b = b.crash(3);
    assert_eq!((b.read(2, 0, 160).unwrap(), b.read(2, 300, 1).unwrap()), (vec![9; 160], vec![0]));
    b.check_extents(0);
}

fn full(on: FaultOn, file: &str) -> FaultRule {
    FaultRule::next(on, file, FaultEffect::NoSpace).times(u32::MAX)
}

#[test]
fn a_full_file_system_loses_nothing_and_new_data_is_refused_in_time() {
    // The file system fills up unexpectedly, when `data` or one of the page files is written.
    for file in ["data", "index", "deltas"] {
        let mut b = Bench::new();
        b.write(1, 0, &[1; 40], 1);
        b.settle();
        b.io.fault(full(FaultOn::Write, &format!("shard-000/{file}")));
        b.write(1, 3, &[2; 5], 2);
        b.apply();
        b.apply();
        assert_eq!((b.broken.as_ref(), b.told_full), (None, 1), "{file}");
        assert_eq!(b.read(1, 0, 40).unwrap()[..9], [1, 1, 1, 2, 2, 2, 2, 2, 1]);
        assert_eq!(b.space().1, 0, "{file}: others must not count on room here");
        let refused = b.write(1, 100, &[3], 3);
        b.settle();
        assert!(matches!(b.finished.iter().find(|f| f.0 == refused), Some((_, Err(StoreError::NoSpace)))));
        // A crash in this state loses nothing, but the store only opens once there is space.
        let disk = b.io.crash_copy(CrashKind::Power, 3);
        let closed = Bench::open(TestIo::with_disk(disk.clone(), 3), &config()).broken.expect(file);
        assert!(closed.contains("no space left") && closed.contains("Nothing is lost"), "{closed}");
        let mut disk = disk;
        disk.clear_faults();
        b.io.disk().clear_faults();
        b.apply();
        assert!(b.space().1 > 0, "{file}");
        for mut b in [Bench::open(TestIo::with_disk(disk, 3), &config()), b] {
            assert_eq!(b.broken, None, "{file}");
            b.put(1, 20, &[4; 2], 4);
            b.apply();
            let mut b = b.crash(5);
            assert_eq!(b.read(1, 0, 40).unwrap()[..4], [1, 1, 1, 2]);
            assert_eq!(b.read(1, 19, 4).unwrap(), [1, 4, 4, 1]);
        }
    }
}

#[test]
fn a_delete_gives_room_to_a_full_file_system_while_writes_wait_for_it() {
    let config = StoreConfig { overlay_bytes: 64 << 10, ..config() };
    let mut b = Bench::open(TestIo::new(1), &config);
    for chunk in 1..=2 {
        b.put(chunk, 0, &[1; 256], 1);
    }
    b.apply();
    b.io.fault(full(FaultOn::Write, "shard-000/maps"));
    for n in 0..1000 {
        b.write(2, n % 256, &[2], u64::from(n) + 2);
        b.settle();
    }
    assert!(b.store.writes.stalled() > 0);
    let before = b.io.disk().allocated(DATA);
    b.store.delete(&mut b.io, Ticket(5000), ChunkId(1));
    b.ok(5000);
    for _ in 0..20 {
        b.pass(Duration::from_secs(1));
        b.settle();
    }
    assert_eq!(before - b.io.disk().allocated(DATA), 1 << 20);
    b.io.disk().clear_faults();
    b.apply();
    assert_eq!((b.store.writes.stalled(), b.read(2, 0, 256).unwrap()), (0, vec![2; 256]));
}

#[test]
fn the_scrub_is_charged_for_what_there_is() {
    let mut b = Bench::new();
    for chunk in 1..=40 {
        b.put(chunk, 0, &[1; 16], 1);
    }
    b.apply();
    let mut b = b.crash(1);
    let mut scrub = crate::scrub::Scrub::new(Duration::from_secs(1), None);
    // In its first second it may verify a limited backlog.
    while let Some(piece) = scrub.next(b.io.now(), &b.store, false) {
        b.store.sums(&mut b.io, Ticket(900), piece.chunk, piece.first_block, piece.blocks, true);
        b.settle();
        scrub.done(piece, false);
    }
    assert!(scrub.progress().done_bytes > 20 * EXTENT_BYTES, "{:?}", scrub.progress());
}

#[test]
fn the_scrub_of_many_small_chunks_ends_in_its_period() {
    let mut b = Bench::new();
    for chunk in 1..=200 {
        b.put(chunk, 0, &[1; 16], 1);
    }
    b.apply();
    let mut scrub = crate::scrub::Scrub::new(Duration::from_secs(100), None);
    for _ in 0..110 * 10 {
        b.io.advance(Duration::from_millis(100));
        if let Some(piece) = scrub.next(b.io.now(), &b.store, false) {
            b.store.sums(&mut b.io, Ticket(900), piece.chunk, piece.first_block, piece.blocks, true);
            b.settle();
            scrub.done(piece, false);
        }
    }
    assert_eq!(scrub.progress().passes, 1);
}

#[test]
fn a_late_scrub_goes_on_at_its_own_rate_though_clients_always_wait() {
    let mut b = Bench::new();
    b.put(1, 0, &[1; 256], 1);
    let mut scrub = crate::scrub::Scrub::new(Duration::from_secs(3600), None);
    let mut pieces = 0;
    for _ in 0..60 {
        b.io.advance(Duration::from_secs(1));
        let busy = scrub.gives_way(true);
        if let Some(piece) = scrub.next(b.io.now(), &b.store, busy) {
            scrub.done(piece, false);
            pieces += 1;
        }
    }
    assert!((10..20).contains(&pieces), "{pieces} pieces in a minute");
}

#[test]
fn what_is_left_of_a_large_write_keeps_only_itself_in_memory() {
    let mut b = Bench::new();
    b.put(1, 4, &[1; 40], 1);
    assert_eq!(b.store.chunks.backlog.in_memory, 12 + 12, "on both sides of a whole extent");
    let kept = b.take_waiting_buffers(1);
    assert!(kept.len() == 2 && kept.iter().all(|blocks| *blocks <= EXTENT_BLOCKS as usize), "{kept:?}");
}

#[test]
fn a_large_write_that_found_no_room_never_comes_back() {
    let mut b = Bench::new();
    b.put(1, 0, &[1; 40], 1);
    b.apply();
    b.io.fault(FaultRule::next(FaultOn::Write, "shard-000/data", FaultEffect::NoSpace));
    let refused = b.write(1, 3, &[2; 40], 2);
    b.settle();
    assert!(matches!(b.finished.iter().find(|f| f.0 == refused), Some((_, Err(StoreError::NoSpace)))));
    // The next write takes its place, and a later record says that everything up to it is committed.
    b.put(2, 0, &[3; 16], 1);
    b.committed = Sequence(2);
    b.put(1, 60, &[4], 3);
    for seed in 0..2 {
        b = b.crash(seed);
        assert_eq!(b.read(1, 0, 41).unwrap(), [vec![1; 40], vec![0]].concat());
        assert_eq!((b.read(1, 60, 1).unwrap(), b.read(2, 0, 16).unwrap()), (vec![4], vec![3; 16]));
        b.apply();
        b.check_extents(seed);
    }
}

#[test]
fn a_file_system_that_is_nearly_full_takes_no_new_data_but_overwrites() {
    let mut b = Bench::new();
    b.write(1, 0, &[1; 3], 1);
    b.apply();

    b.io.disk().set_capacity(DISK_RESERVE_BYTES);
    b.io.advance(CHECK_DISK_EVERY);
    let (over, new) = (b.write(1, 1, &[2], 2), b.write(1, 3, &[2], 3));
    b.settle();
    let result = |ticket| &b.finished.iter().find(|f| f.0 == ticket).expect("it ended").1;
    assert!(matches!(result(over), Ok(Done::Stored)));
    assert!(matches!(result(new), Err(StoreError::NoSpace)));
}

#[test]
fn a_file_system_that_another_program_has_filled_takes_overwrites_of_whole_extents() {
    let mut b = Bench::new();
    b.put(1, 0, &[1; 64], 1);
    b.apply();
    let allocated = b.io.disk().allocated(DATA);
    b.io.disk().set_capacity(DISK_RESERVE_BYTES / 2);
    b.io.advance(CHECK_DISK_EVERY);
    // Several times as much as the journal holds.
    for byte in 2..=200 {
        b.write(1, 15, &[byte; 18], byte.into());
        b.pass(Duration::from_millis(100));
        b.settle();
    }
    b.apply();
    assert!(b.finished.drain(..).all(|(_, result)| result.is_ok()));
    b.put(1, 16, &[201; 16], 201);
    let new = b.write(1, 56, &[9; 24], 202);
    b.settle();
    assert!(matches!(b.finished.iter().find(|f| f.0 == new), Some((_, Err(StoreError::NoSpace)))));
    let mut b = b.crash(1);
    b.apply();
    assert_eq!(b.read(1, 14, 20).unwrap(), [&[1, 200][..], &[201; 16], &[200, 1]].concat());
    assert_eq!(b.io.disk().allocated(DATA), allocated);
}

#[test]
fn the_first_write_to_a_file_system_that_has_filled_up_reads_its_map_page_and_is_refused() {
    let mut b = Bench::new();
    b.write(1, 0, &[1; 3], 1);
    b.apply();
    let mut b = b.crash(1);
    assert!(b.space().1 > 0 && b.store.chunks[ChunkId(1)].is_on_disk_only(0));
    b.io.disk().set_capacity(DISK_RESERVE_BYTES);
    b.io.advance(CHECK_DISK_EVERY);
    let new = b.write(1, 3, &[2], 2);
    b.settle();
    assert!(
        matches!(b.finished[..], [(ticket, Err(StoreError::NoSpace))] if ticket == new),
        "{:?}",
        b.finished
    );
}

#[test]
fn a_shard_counts_on_its_part_of_the_file_system_alone() {
    for (sharers, blocks, fits) in [(1, 2, true), (2, 2, false), (2, 1, true)] {
        let mut b = Bench::open(TestIo::new(1), &StoreConfig { sharers, ..config() });
        let used = b.io.disk().used_bytes();
        b.io.disk().set_capacity(used + DISK_RESERVE_BYTES + 2 * BLOCK_BYTES as u64);
        b.io.advance(CHECK_DISK_EVERY);
        let ticket = b.write(1, 0, &[1; 2][..blocks], 1);
        b.settle();
        let (_, result) = b.finished.iter().find(|f| f.0 == ticket).expect("it ended");
        assert_eq!(result.is_ok(), fits);
    }
}

#[test]
fn a_large_overwrite_needs_no_room_for_small_ones_that_wait() {
    let mut b = Bench::new();
    b.put(1, 0, &[1; 256], 1);
    b.apply();
    let waiting = fill_the_overlay(&mut b, 1).len() as u32;
    assert!(waiting > 4 * EXTENT_BLOCKS, "more than the room that is left");
    let used = b.io.disk().used_bytes();
    b.io.disk().set_capacity(used + DISK_RESERVE_BYTES / 2 + 4 * EXTENT_BYTES);
    b.io.advance(CHECK_DISK_EVERY);
    for n in 0..2 {
        b.put(1, waiting + n * 32, &[2; 32], 100 + u64::from(n));
    }
}

#[test]
fn a_store_whose_files_are_gone_does_not_open_as_an_empty_one() {
    for file in ["data", "index", "maps", "units", "journal", "store"] {
        let mut b = Bench::new();
        b.write(1, 0, &[1; 3], 1);
        b.apply();
        let mut io = TestIo::with_disk(b.io.crash(CrashKind::Power, 1), 2);
        io.disk().remove(&format!("shard-000/{file}"));
        let error = Store::open(&mut io, &config()).err().expect(file).to_string();
        assert!(error.contains(&format!("shard-000/{file} is missing")), "{file}: {error}");
    }
}

#[test]
fn another_format_is_not_called_corrupt() {
    let mut b = Bench::new();
    b.settle();
    let mut io = TestIo::with_disk(b.io.crash(CrashKind::Power, 1), 2);
    io.put_blob("shard-000/store", b"pstorage chunk store 1\n".to_vec(), OpId(1));
    io.complete_next();
    let error = Store::open(&mut io, &config()).err().expect("refused").to_string();
    assert!(error.contains("says 'pstorage chunk store 1'") && !error.contains("corrupt"), "{error}");
}

/// A store with a cache that contains 32 extents of its data.
fn with_cached_data() -> Bench {
    let mut b = Bench::with_cache();
    b.write(1, 0, &[5; 512], 1);
    b.apply();
    for _ in 0..3 {
        for extent in (0..32).rev() {
            assert_eq!(b.read(1, extent * EXTENT_BLOCKS, EXTENT_BLOCKS).unwrap(), [5; 16]);
        }
    }
    assert_eq!(b.store.cache_stat().cached_bytes, 2 << 20);
    b
}

#[test]
fn what_is_read_again_comes_from_the_cache_also_after_a_restart() {
    let mut b = with_cached_data();
    assert_eq!((b.store.cache_stat().hits, b.store.cache_stat().misses), (32, 64));
    // Only the cache can answer.
    b.io.fault(FaultRule::next(FaultOn::Read, "shard-000/data", FaultEffect::Eio).times(u32::MAX));
    assert_eq!(b.read(1, 100, 20).unwrap(), [5; 20]);
    while !b.store.save_cache(&mut b.io) {
        b.settle();
    }
    let mut b = b.crash(4);
    assert_eq!(b.read(1, 40, 3).unwrap(), [5; 3]);
    assert_eq!(b.store.cache_stat().hits, 1);
}

#[test]
fn a_cache_that_stalls_is_by_passed_until_it_answers() {
    let mut b = with_cached_data();
    let start = |b: &mut Bench| {
        b.next += 1;
        b.store.read(&mut b.io, Ticket(b.next), ChunkId(1), 40 * BLOCK_BYTES as u32, 3 * BLOCK_BYTES as u32);
        b.next
    };
    let ticket = start(&mut b);
    let stuck = b.io.pending();
    assert_eq!((stuck.len(), b.store.cache_stat().hits), (1, 33), "it is read from the cache");
    b.pass(Duration::from_millis(40));
    assert_eq!(b.io.pending(), stuck, "it has its time");
    b.pass(Duration::from_millis(20));
    let answer = |b: &mut Bench| {
        let op = *b.io.pending().iter().find(|op| !stuck.contains(op)).expect("the disk is asked");
        let result = b.io.complete(op).unwrap();
        b.store.on_disk(&mut b.io, op, result);
        b.gather();
    };
    answer(&mut b);
    assert!(b.finished.iter().any(|f| f.0 == ticket), "the disk has answered for it");
    assert_eq!(b.result_so_far(ticket).unwrap(), [5; 3]);
    // The next reads do not even try the cache.
    let ticket = start(&mut b);
    answer(&mut b);
    assert_eq!(b.result_so_far(ticket).unwrap(), [5; 3]);
    assert_eq!(b.store.cache_stat().hits, 33);
    b.settle();
    assert_eq!(b.read(1, 40, 3).unwrap(), [5; 3]);
    assert_eq!((b.store.cache_stat().hits, b.cache_lost.len()), (34, 0), "it serves again");
}

#[test]
fn an_extent_that_gets_another_place_takes_nothing_along() {
    let mut io = TestIo::new(1);
    io.disk().touch(CACHE);
    let mut b = Bench::open(io, &StoreConfig { capacity_bytes: 4 * EXTENT_BYTES, ..config_with_cache() });
    for extent in 0..4u8 {
        b.write(1, u32::from(extent) * EXTENT_BLOCKS, &[extent + 1; 16], u64::from(extent) + 1);
        b.settle();
    }
    b.apply();
    (0..3).for_each(|_| assert_eq!(b.read(1, 0, 16).unwrap(), [1; 16]));
    assert_eq!(b.store.cache_stat().hits, 1);
    // The only free extent is the cached one. The same map page now uses it for other blocks.
    b.discard(1, 0, 16, 5);
    b.settle();
    b.write(1, 7 * EXTENT_BLOCKS, &[9; 16], 6);
    b.apply();
    (0..3).for_each(|_| assert_eq!(b.read(1, 7 * EXTENT_BLOCKS, 16).unwrap(), [9; 16]));
    assert_eq!((b.store.cache_stat().hits, b.store.cache_stat().damaged), (3, 0));
}

#[test]
fn streams_and_who_verifies_the_disk_do_not_use_it() {
    let mut b = Bench::with_cache();
    b.write(1, 0, &[5; 1024], 1);
    b.apply();
    for _ in 0..3 {
        for at in (0..1024).step_by(256) {
            b.read(1, at, 256).unwrap();
        }
    }
    assert_eq!(b.store.cache_stat().cached_bytes, 0);
    let mut b = with_cached_data();
    b.io.disk().flip_bit("shard-000/data", 5 * 4096, 1);
    assert_eq!(b.read(1, 5, 1).unwrap(), [5], "the cache has it whole");
    b.store.sums(&mut b.io, Ticket(900), ChunkId(1), 0, 16, true);
    b.settle();
    let sums = b.finished.iter().find(|f| f.0 == 900).expect("it ended");
    assert!(matches!(sums.1, Err(StoreError::Checksum { block: 5, .. })), "the scrub looks at the disk");
}

#[test]
fn a_damaged_or_lost_cache_costs_nothing_but_its_hits() {
    // All cached blocks are damaged.
    let mut b = with_cached_data();
    for block in 0..1024 {
        b.io.disk().flip_bit(CACHE, block * 4096 + 77, 3);
    }
    for extent in 0..32 {
        assert_eq!(b.read(1, extent * EXTENT_BLOCKS, EXTENT_BLOCKS).unwrap(), [5; 16]);
    }
    assert_eq!((b.store.cache_stat().damaged, b.cache_lost.len()), (32, 0));
    // The file is damaged during a restart, including its table.
    let mut disk = with_cached_data().io.crash(CrashKind::Power, 1);
    disk.poke(CACHE, 0, &[0x5a; 1 << 20]);
    let mut b = Bench::open(TestIo::with_disk(disk, 2), &config_with_cache());
    assert_eq!(b.read(1, 0, 512).unwrap(), [5; 512]);
    // The cache's device fails when it is read, written or synced.
    for on in [FaultOn::Read, FaultOn::Write, FaultOn::Sync] {
        let mut b = with_cached_data();
        b.io.fault(FaultRule::next(on, CACHE, FaultEffect::Eio).times(u32::MAX));
        for _ in 0..2 {
            for extent in (0..32).rev() {
                b.write(1, extent * EXTENT_BLOCKS + 1, &[7], 2);
                assert_eq!(b.read(1, extent * EXTENT_BLOCKS, 3).unwrap(), [5, 7, 5]);
            }
            b.apply();
            b.pass(SAVE_CACHE_EVERY);
            b.settle();
        }
        assert_eq!((b.cache_lost.len(), b.broken), (1, None), "{on:?}");
    }
    // The file is missing.
    let mut io = TestIo::with_disk(with_cached_data().io.crash(CrashKind::Power, 1), 2);
    io.disk().remove(CACHE);
    let mut b = Bench::open(io, &config_with_cache());
    assert_eq!(b.read(1, 0, 512).unwrap(), [5; 512]);
    assert!(b.cache_lost[0].contains(CACHE));
}

#[test]
fn a_journal_whose_device_fails_ends_the_store_and_acknowledges_nothing() {
    for effect in [FaultEffect::Eio, FaultEffect::NoSpace] {
        let mut b = Bench::new();
        b.write(1, 0, &[1; 3], 1);
        b.settle();
        b.finished.clear();
        b.io.fault(FaultRule::next(FaultOn::Write, "shard-000/journal", effect));
        b.write(1, 0, &[2; 3], 2);
        b.settle();
        assert!(b.finished.is_empty(), "what is not durable was acknowledged");
        assert!(b.broken.expect("the store says so").contains("shard-000/journal"));
    }
}

/// Moves the journal completely, or until operation number `cut`; returns whether it was complete.
fn move_journal(io: &mut TestIo, cut: usize) -> bool {
    let mut node = crate::journal_move::JournalMove::new(config(), NEW_JOURNAL.into(), 1 << 20);
    shards::Node::handle(&mut node, shards::Event::Start, io);
    for _ in 0..cut {
        let events = match io.complete_any() {
            Some((op, result)) => vec![shards::Event::Disk { op, result }],
            None => io
                .advance(Duration::from_nanos(1))
                .into_iter()
                .map(|id| shards::Event::Timer { id })
                .collect(),
        };
        events.into_iter().for_each(|event| shards::Node::handle(&mut node, event, io));
    }
    assert!(!matches!(io.stopped, Some(Err(_))), "{:?}", io.stopped);
    io.stopped.is_some()
}

const NEW_JOURNAL: &str = "ssd/journal-2";

#[test]
fn a_journal_is_moved_without_loss_wherever_the_move_is_cut() {
    let mut b = Bench::new();
    b.write(1, 0, &[1; 100], 1);
    b.apply();
    b.write(1, 5, &[2; 30], 2);
    b.write(2, 0, &[3; 3], 1);
    b.settle();
    let disk = b.io.crash(CrashKind::Process, 1);
    let whole = |b: &mut Bench, cut: usize| {
        assert_eq!(b.broken, None, "cut at {cut}");
        assert_eq!(b.read(1, 0, 40).unwrap(), [&[1; 5][..], &[2; 30], &[1; 5]].concat(), "cut at {cut}");
        assert_eq!(b.read(2, 0, 4).unwrap(), [3, 3, 3, 0], "cut at {cut}");
    };
    let moved = StoreConfig { journal_path: NEW_JOURNAL.into(), journal_bytes: 1 << 20, ..config() };
    let mut ends = 0;
    for cut in 0..200 {
        let mut io = TestIo::with_disk(disk.clone(), cut as u64);
        let ended = move_journal(&mut io, cut);
        let disk = io.crash(CrashKind::Power, cut as u64);
        // The old journal is valid until the control file names the new one.
        whole(&mut Bench::open(TestIo::with_disk(disk.clone(), 1), &config()), cut);
        if !ended {
            continue;
        }
        ends += 1;
        let mut b = Bench::open(TestIo::with_disk(disk, 1), &moved);
        whole(&mut b, cut);
        assert_eq!(b.store.journal_fill().1 + 8192, 1 << 20);
        // A checkpoint that begins before the first record must not trim that away.
        b.clone_chunk(1, 3);
        b.put(2, 3, &[4], 2);
        let mut b = b.crash(9);
        assert_eq!(b.read(2, 0, 4).unwrap(), [3, 3, 3, 4]);
    }
    assert!(ends > 20, "the move ended {ends} times");
}

#[test]
fn pages_that_a_checkpoint_left_behind_in_a_crash_are_not_taken_for_valid_ones_later() {
    let config = StoreConfig { capacity_bytes: 8 << 30, ..config() };
    let mut b = Bench::open(TestIo::new(1), &config);
    b.put(1, 0, &[1], 1);
    b.apply();
    // Makes the next small write use an extent on another page of `units` than the first small write after a start.
    let (first, count) = b.store.space.extents.take_run(70_000).unwrap();
    (first..first + count).for_each(|extent| b.store.space.extents.release(extent));
    let singles: Vec<u32> = (0..40_000).map(|_| b.store.space.extents.take().unwrap()).collect();
    singles.into_iter().for_each(|extent| b.store.space.extents.release(extent));
    b.put(1, 100, &[2], 2);
    b.pass(CHECKPOINT_AFTER * 2);
    // All pages of the checkpoint are on disk, but the checkpoint is not valid yet.
    while b.store.writeback.is_running() && !b.store.writeback.is_committing() {
        assert!(b.step(false));
    }
    for seed in 0..3 {
        b = b.crash(seed);
        assert_eq!(b.broken, None, "start {seed}");
        assert_eq!(b.read(1, 100, 1).unwrap(), [2]);
        b.check_extents(seed);
    }
}
