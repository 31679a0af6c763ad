//! Direct writes: what reaches the disk, the space that they leave, sorting, and crashes.

use super::*;
use crate::store::remap::home_of;
use shards::sim::Rng;

const DEPTH: usize = 32;
const CHUNK_BLOCKS: u32 = 4 * PAGE_BLOCKS;
const DATA_PATH: &str = "shard-000/data";

pub(super) fn on_flash(config: StoreConfig) -> StoreConfig {
    StoreConfig { is_flash: Some(true), map_cache_bytes: 1 << 20, ..config }
}

/// A store on flash, and the byte that fills each block of its chunks.
struct Guest {
    b: Bench,
    chunks: Vec<Vec<u8>>,
    random: Rng,
    sequence: u64,
}

impl Guest {
    /// So many chunks of 8 MiB are full, in a capacity of 64 MiB.
    fn new(chunks: usize) -> Guest {
        Guest::on(
            Bench::open(TestIo::new(1), &on_flash(StoreConfig { overlay_bytes: 4 << 20, ..config() })),
            chunks,
        )
    }

    fn on(mut b: Bench, chunks: usize) -> Guest {
        b.allow_direct_writes();
        let mut guest = Guest { b, chunks: Vec::new(), random: Rng::new(1), sequence: 0 };
        (0..chunks).for_each(|_| guest.add_chunk(CHUNK_BLOCKS).unwrap());
        guest.b.apply();
        guest
    }

    fn add_chunk(&mut self, blocks: u32) -> Result<(), StoreError> {
        self.chunks.push(vec![0; CHUNK_BLOCKS as usize]);
        (0..blocks).step_by(64).try_for_each(|first| self.put(self.chunks.len() - 1, first, 64))
    }

    fn start(&mut self, chunk: usize, first: u32, count: usize) -> (u64, u8) {
        let value = 1 + self.random.below(255) as u8;
        self.sequence += 1;
        (self.b.write(chunk as u64, first, &vec![value; count], self.sequence), value)
    }

    fn put(&mut self, chunk: usize, first: u32, count: usize) -> Result<(), StoreError> {
        let (_, value) = self.start(chunk, first, count);
        self.b.settle();
        self.b.finished.pop().expect("the write has ended").1?;
        self.chunks[chunk][first as usize..][..count].fill(value);
        Ok(())
    }

    /// Starts so many writes of single blocks in one loop iteration.
    fn start_batch(&mut self, depth: usize) -> Vec<u64> {
        self.b.is_iteration_open = true;
        let tickets = (0..depth).map(|_| {
            let chunk = self.random.below(self.chunks.len() as u64) as usize;
            let block = self.random.below(CHUNK_BLOCKS.into()) as u32;
            let (ticket, value) = self.start(chunk, block, 1);
            self.chunks[chunk][block as usize] = value;
            ticket
        });
        let tickets = tickets.collect();
        self.b.is_iteration_open = false;
        self.b.gather();
        tickets
    }

    /// Returns the requests to `data` and the journal, with all later work.
    fn overwrite(&mut self, blocks: usize, depth: usize) -> u64 {
        let before = self.b.store.disk_sample(Timestamp(0));
        for _ in 0..blocks / depth {
            self.start_batch(depth).into_iter().for_each(|ticket| self.b.ok(ticket));
            self.b.pass(Duration::from_micros(500));
        }
        self.b.rest(3);
        let after = self.b.store.disk_sample(Timestamp(0));
        after.completed - before.completed + after.batches - before.batches
    }

    fn verify(&mut self) {
        for (chunk, values) in self.chunks.iter().enumerate() {
            assert!(self.b.read(chunk as u64, 0, CHUNK_BLOCKS).unwrap() == *values, "chunk {chunk}");
        }
    }

    fn verify_also_after_a_crash(mut self) -> Guest {
        self.verify();
        let mut guest = Guest { b: self.b.crash(7), ..self };
        assert_eq!(guest.b.broken, None);
        guest.b.allow_direct_writes();
        guest.b.check_extents(0);
        guest.verify();
        guest
    }

    fn direct_blocks(&self) -> u64 {
        self.b.store.direct_stat().written_blocks
    }

    fn remapped_extents(&self) -> u32 {
        self.b.store.direct_stat().remapped_extents
    }

    /// The address and the physical block of a displaced block of the first chunk, and its number there.
    fn a_displaced_block(&self) -> (u64, u64, u32) {
        let Store { chunks, disk, .. } = &self.b.store;
        let find = |nth: u32| {
            let (address, physical) = disk.remap.displaced(chunks[ChunkId(0)].extent(nth)?).next()?;
            Some((address, physical, nth * EXTENT_BLOCKS + address as u32 % EXTENT_BLOCKS))
        };
        (0..PAGE_EXTENTS).find_map(find).expect("a block is displaced")
    }
}

impl Bench {
    pub(super) fn allow_direct_writes(&mut self) {
        self.store.allow_direct_writes();
        self.ends_events = true;
    }

    /// Checks that no physical block has two users, and that none is lost. Nothing is in flight or retired.
    pub(super) fn check_blocks(&self, extents: impl Iterator<Item = u32>, seed: u64) {
        let Store { space, disk, .. } = &self.store;
        if disk.remap.is_empty() {
            return;
        }
        let mut used = BTreeSet::new();
        assert!(
            disk.remap.extents().all(|extent| space.extents.is_referenced(extent)),
            "seed {seed}: a stale row"
        );
        for block in extents.flat_map(home_of).map(|address| disk.remap.get(address)) {
            assert!(used.insert(block) && !space.extents.blocks.is_free(block), "seed {seed}: block {block}");
        }
        let free = u64::from(space.extents.free_whole() * EXTENT_BLOCKS) + space.extents.blocks.count();
        assert_eq!(
            used.len() as u64 + free,
            home_of(space.extents.total()).start,
            "seed {seed}: blocks leak"
        );
    }
}

#[test]
fn a_busy_store_that_is_three_quarters_full_writes_each_block_once_and_in_runs() {
    let mut guest = Guest::new(6);
    guest.overwrite(12_288, DEPTH);
    let (direct, journal) = (guest.direct_blocks(), guest.b.store.disk.journal.end().0);
    let requests = guest.overwrite(4096, DEPTH);
    let journaled = (guest.b.store.disk.journal.end().0 - journal) / BLOCK_BYTES as u64;
    assert!(guest.direct_blocks() - direct > 4000 && journaled < 400, "{journaled} blocks of the journal");
    assert!(requests < 3300, "{requests} requests");
    guest.verify_also_after_a_crash();
}

#[test]
fn lone_writes_streams_hard_disks_and_old_levels_keep_the_journal() {
    let mut guest = Guest::new(1);
    guest.overwrite(600, 1);
    for first in (0..CHUNK_BLOCKS).step_by(DEPTH) {
        let tickets: Vec<_> = (first..).take(DEPTH).map(|block| guest.start(0, block, 1).0).collect();
        tickets.into_iter().for_each(|ticket| guest.b.ok(ticket));
    }
    guest.b.store.disk.config.is_flash = Some(false);
    guest.overwrite(640, DEPTH);
    guest.b.store.disk.config.is_flash = Some(true);
    guest.b.store.direct.is_allowed = false;
    guest.overwrite(640, DEPTH);
    assert_eq!((guest.direct_blocks(), guest.b.io.disk().len_of("shard-000/remap")), (0, Some(0)));
    guest.b.allow_direct_writes();
    guest.overwrite(640, DEPTH);
    assert!(guest.direct_blocks() > 320, "{}", guest.direct_blocks());
}

#[test]
fn a_store_that_was_90_percent_full_for_ten_times_its_size_in_small_writes_keeps_all_its_space() {
    let small = on_flash(StoreConfig { capacity_bytes: 9 << 20, ..config() });
    let mut guest = Guest::on(Bench::open(TestIo::new(1), &small), 1);
    let free = guest.b.space().1;
    guest.overwrite(10 * 2304, DEPTH);
    assert!(guest.direct_blocks() > 10 * 1152, "{}", guest.direct_blocks());
    guest.b.rest(15);
    assert_eq!(guest.b.space().1, free);
    assert!(
        guest.b.store.space.extents.free_whole() >= 9 * 16 / 64,
        "some extents stay whole for large writes"
    );
    // These use up the whole extents, and go on in free blocks.
    (0..CHUNK_BLOCKS).step_by(32).for_each(|first| guest.put(0, first, 32).unwrap());
    guest.chunks.push(vec![0; CHUNK_BLOCKS as usize]);
    let added = (0..).take_while(|nth| guest.put(1, nth * EXTENT_BLOCKS, 1).is_ok()).count() as u64;
    assert_eq!(added * EXTENT_BYTES, free);
    let mut guest = guest.verify_also_after_a_crash();
    (0..2).for_each(|chunk| guest.b.delete(chunk));
    guest.b.rest(30);
    let allocated = guest.b.io.disk().allocated(DATA);
    assert_eq!((guest.remapped_extents(), guest.b.store.used_bytes(), allocated), (0, 0, 0));
}

#[test]
fn large_writes_fill_the_free_blocks_when_no_extent_is_whole() {
    let mut guest = Guest::new(6);
    guest.overwrite(12_288, DEPTH);
    guest.b.rest(15);
    assert!(guest.b.store.space.extents.free_whole() < 64);
    guest.add_chunk(CHUNK_BLOCKS).unwrap();
    guest.add_chunk(6 * 256).unwrap();
    guest.verify_also_after_a_crash();
}

#[test]
fn new_data_that_waits_in_free_blocks_lowers_the_reported_space_by_its_size() {
    let mut guest = Guest::new(6);
    guest.overwrite(12_288, DEPTH);
    guest.b.rest(15);
    guest.chunks.push(vec![0; CHUNK_BLOCKS as usize]);
    let (free, mut most_waiting) = (guest.b.space().1, 0);
    for first in (0..CHUNK_BLOCKS).step_by(64) {
        guest.put(6, first, 64).unwrap();
        most_waiting = most_waiting.max(guest.b.store.chunks.backlog.direct);
        let (written, left) = (u64::from(first + 64) * BLOCK_BYTES as u64, guest.b.space().1);
        assert!((left + written).abs_diff(free) <= 1 << 20, "{written} bytes have left {left} of {free}");
    }
    assert!(most_waiting >= 64, "no write has gone to free blocks");
}

#[test]
fn free_blocks_serve_new_data_when_another_program_has_taken_the_file_systems_space() {
    let mut guest = Guest::new(4);
    guest.overwrite(12_288, DEPTH);
    guest.b.snapshot(0, 9);
    guest.b.rest(30);
    let (used, blocks) = (guest.b.io.disk().used_bytes(), guest.b.store.space.free_blocks());
    assert!(blocks > 3000, "{blocks}");
    guest.b.io.disk().set_capacity(used + DISK_RESERVE_BYTES + (4 << 20));
    guest.b.pass(CHECK_DISK_EVERY);
    assert!(guest.b.space().1 >= blocks * BLOCK_BYTES as u64);
    assert!(!guest.b.store.is_full_for(&mut guest.b.io, ChunkId(4), &(0..CHUNK_BLOCKS)));
    guest.add_chunk(CHUNK_BLOCKS).unwrap();
    guest.verify();
}

#[test]
fn new_data_in_free_blocks_leaves_the_file_system_its_reserve() {
    let mut guest = Guest::new(2);
    guest.overwrite(12_288, DEPTH);
    guest.b.rest(30);
    let most = guest.b.io.disk().used_bytes() + (1 << 20);
    guest.b.io.disk().set_capacity(most + DISK_RESERVE_BYTES);
    guest.b.pass(CHECK_DISK_EVERY);
    let (free, before) = (guest.b.space().1, guest.b.store.mapped_bytes());
    while guest.add_chunk(CHUNK_BLOCKS).is_ok() {}
    guest.b.rest(30);
    let (used, added) = (guest.b.io.disk().used_bytes(), guest.b.store.mapped_bytes() - before);
    assert!(used <= most, "{used} bytes of at most {most}");
    assert!(free > 8 << 20 && added + (2 << 20) >= free, "{added} of {free} free bytes were written");
    guest.verify();
}

#[test]
fn a_server_of_several_shards_does_not_report_free_blocks_on_a_full_file_system() {
    let config = on_flash(StoreConfig { overlay_bytes: 4 << 20, sharers: 2, ..config() });
    let mut guest = Guest::on(Bench::open(TestIo::new(1), &config), 2);
    guest.overwrite(12_288, DEPTH);
    guest.b.rest(30);
    assert!(guest.b.store.space.free_blocks() > 3000);
    let used = guest.b.io.disk().used_bytes();
    guest.b.io.disk().set_capacity(used + DISK_RESERVE_BYTES + (2 << 20));
    guest.b.pass(CHECK_DISK_EVERY);
    assert_eq!(guest.b.space().1, 1 << 20);
}

#[test]
fn the_data_file_stays_within_twice_its_contents_and_the_shards_part_of_the_capacity() {
    // The blocks that wait for a checkpoint and the stock come on top of twice the contents.
    for (others_mib, most_mib) in [(0, 2 * 8 + 4 + 2), (46, 8 + 5)] {
        let budget = crate::budget::Budget::new(64 << 20, 2);
        let mut other = crate::budget::Account::new(budget.clone());
        other.publish(others_mib * 16);
        let mut guest = Guest::new(1);
        guest.b.store.draw_on(budget);
        guest.overwrite(16_384, DEPTH);
        guest.b.rest(30);
        let allocated = guest.b.io.disk().allocated(DATA);
        assert!(guest.direct_blocks() > 0 && allocated <= most_mib << 20, "{allocated} bytes");
    }
}

#[test]
fn large_reads_need_a_request_for_each_displaced_block_until_these_are_sorted() {
    let mut guest = Guest::new(4);
    guest.overwrite(800, DEPTH);
    let displaced = |extent| guest.b.store.disk.remap.displaced(extent).count();
    let displaced: usize = (0..PAGE_EXTENTS).map(displaced).sum();
    assert!(displaced > 20, "{displaced}");
    assert_eq!(guest.b.requests_to_read(0), 1 + displaced);
    guest.verify();
    guest.b.rest(30);
    assert_eq!((guest.b.requests_to_read(0), guest.remapped_extents()), (1, 0));
    assert_eq!(guest.b.io.disk().allocated(DATA), 32 << 20);
    guest.verify_also_after_a_crash();
}

#[test]
fn passes_of_the_scrub_sort_blocks_whose_homes_others_had_and_those_that_were_discarded() {
    let mut guest = Guest::new(6);
    guest.overwrite(8192, DEPTH);
    for first in (0..CHUNK_BLOCKS).step_by(16) {
        let ticket = guest.b.discard(0, first, 8, 1 << 20);
        guest.b.ok(ticket);
        guest.chunks[0][first as usize..][..8].fill(0);
    }
    let before = guest.remapped_extents();
    for _ in 0..20 {
        (0..6).for_each(|chunk| {
            guest.b.store.sums(&mut guest.b.io, Ticket(0), ChunkId(chunk), 0, CHUNK_BLOCKS, true)
        });
        guest.b.rest(8);
    }
    assert!(guest.remapped_extents() < before / 10, "{} of {before}", guest.remapped_extents());
    guest.verify_also_after_a_crash();
}

#[test]
fn sorting_copies_no_block_that_it_has_read_wrong() {
    let mut guest = Guest::new(1);
    guest.overwrite(320, DEPTH);
    let (address, physical, _) = guest.a_displaced_block();
    guest.verify();
    let at = physical * BLOCK_BYTES as u64;
    guest.b.io.fault(FaultRule::next(FaultOn::Read, DATA_PATH, FaultEffect::ReadFlip).at(at..at + 1));
    guest.b.rest(10);
    assert_eq!((guest.b.store.disk.remap.get(address), guest.remapped_extents()), (physical, 1));
    guest.verify_also_after_a_crash();
}

#[test]
fn an_unreadable_home_that_its_block_has_left_is_no_damage() {
    let mut guest = Guest::new(1);
    guest.overwrite(320, DEPTH);
    let (address, physical, block) = guest.a_displaced_block();
    let unreadable = |block: u64| {
        let at = block * BLOCK_BYTES as u64;
        FaultRule::next(FaultOn::Read, DATA_PATH, FaultEffect::Eio).at(at..at + 1).times(100)
    };
    guest.b.io.fault(unreadable(address));
    guest.verify();
    guest.b.io.fault(unreadable(physical));
    assert!(guest.b.read(0, block / 16 * 16, 16).is_err_and(|error| error.is_damage()));
}

#[test]
fn a_torn_batch_leaves_the_old_blocks_and_says_so() {
    let mut guest = Guest::new(1);
    guest.overwrite(640, DEPTH);
    let (before, direct) = (guest.chunks.clone(), guest.direct_blocks());
    guest.b.io.fault(FaultRule::next(FaultOn::Write, DATA_PATH, FaultEffect::Lost).times(100));
    guest.start_batch(4);
    guest.b.settle_journal();
    assert_eq!((guest.direct_blocks() - direct, guest.b.finished.len()), (4, 0));
    let mut disk = guest.b.io.crash(CrashKind::Power, 1);
    disk.clear_faults();
    let b = Bench::open(TestIo::with_disk(disk, 1), &guest.b.config);
    assert_eq!(b.store.holdings(ChunkId(0)).torn.len(), 4);
    Guest { b, chunks: before, random: guest.random, sequence: guest.sequence }.verify_also_after_a_crash();
}

#[test]
fn a_replay_frees_an_extent_whose_last_displaced_block_a_write_has_brought_home() {
    let mut guest = Guest::new(1);
    guest.overwrite(128, DEPTH);
    let remap = &guest.b.store.disk.remap;
    let extent = remap.extents().find(|extent| remap.displaced(*extent).count() == 1).expect("there is one");
    let (address, _) = remap.displaced(extent).next().expect("just counted");
    // This write stays in flight, so the checkpoint does not trim the records behind its own.
    guest.b.write(5, 0, &[1; 16], 1);
    guest.b.settle_journal();
    let held = guest.b.io.pending();
    guest.b.store.space.extents.blocks.open(extent);
    guest.start(0, address as u32, 1);
    guest.b.settle_without(&held);
    guest.b.pass(CHECKPOINT_AFTER * 2);
    guest.b.settle_without(&held);
    assert!(!guest.b.store.disk.remap.contains(extent) && guest.b.store.journal_fill().0 > 0);
    guest.b.discard(0, extent * EXTENT_BLOCKS, EXTENT_BLOCKS, 1 << 20);
    guest.b.settle_journal();
    guest.chunks[0][(extent * EXTENT_BLOCKS) as usize..][..16].fill(0);
    let mut guest = Guest { b: guest.b.crash(1), ..guest };
    guest.b.check_extents(0);
    guest.add_chunk(CHUNK_BLOCKS).unwrap();
    guest.verify_also_after_a_crash();
}

#[test]
fn a_nearly_full_store_starts_although_its_replay_frees_remapped_extents_that_writes_wait_for() {
    let small = on_flash(StoreConfig { capacity_bytes: 9 << 20, ..config() });
    let mut guest = Guest::on(Bench::open(TestIo::new(1), &small), 1);
    guest.overwrite(2304, DEPTH);
    let discard = |guest: &mut Guest, blocks: Range<u32>| {
        let ticket = guest.b.discard(0, blocks.start, blocks.len() as u32, 1 << 20);
        guest.b.ok(ticket);
        guest.chunks[0][blocks.start as usize..blocks.end as usize].fill(0);
    };
    let firsts = || (0..24).map(|nth| nth * EXTENT_BLOCKS);
    firsts().for_each(|first| discard(&mut guest, first + 1..first + EXTENT_BLOCKS));
    guest.b.rest(15);
    guest.b.store.direct.is_allowed = false;
    for first in firsts() {
        guest.put(0, first + 5, 1).unwrap();
        discard(&mut guest, first..first + 1);
    }
    assert!(guest.b.store.chunks.backlog.blocks > guest.b.store.space.extents.free() as usize);
    let mut guest = Guest { b: guest.b.crash(1), ..guest };
    assert_eq!(guest.b.broken, None);
    guest.b.allow_direct_writes();
    guest.verify_also_after_a_crash();
}

#[test]
fn a_damaged_remap_table_is_rewritten_from_memory_or_refused_at_a_start() {
    let mut guest = Guest::new(1);
    guest.overwrite(320, DEPTH);
    guest.b.write_tables();
    let damage = |disk: &mut VirtualDisk| {
        (0..2).for_each(|place| _ = disk.flip_bit("shard-000/remap", place * 4096 + 70, 0))
    };
    let mut disk = guest.b.io.crash_copy(CrashKind::Process, 1);
    damage(&mut disk);
    let refused = Bench::open(TestIo::with_disk(disk, 1), &guest.b.config).broken;
    assert!(refused.is_some_and(|why| why.contains("shard-000/remap is corrupt")));
    damage(guest.b.io.disk());
    assert_eq!(guest.b.read_back(), ["shard-000/remap"]);
    guest.b.rest(10);
    guest.verify_also_after_a_crash();
}

#[test]
fn an_old_zeroed_or_empty_remap_table_is_refused() {
    let mut guest = Guest::new(1);
    let [old, new] = [0, 1].map(|_| {
        guest.overwrite(320, DEPTH);
        guest.b.write_tables();
        guest.b.io.crash_copy(CrashKind::Power, 1)
    });
    let old = stale::contents(&old, "remap");
    for bytes in [&old[..], &vec![0; old.len()], &[]] {
        let disk = stale::replace(&new, "remap", bytes);
        let refused = Bench::open(TestIo::with_disk(disk, 1), &guest.b.config).broken;
        assert!(refused.as_ref().is_some_and(|why| why.contains("corrupt")), "{refused:?}");
    }
}

#[test]
fn a_block_that_waits_in_memory_does_not_keep_the_buffer_of_its_batch() {
    let mut b = Bench::open(TestIo::new(1), &config());
    let batch = Buf::from_slice(&[7; 32 * BLOCK_BYTES]);
    let payload = batch.slice(BLOCK_BYTES..3 * BLOCK_BYTES);
    let version = WriteVersion { epoch: Epoch(1), sequence: Sequence(1), ..WriteVersion::default() };
    let (chunk, crcs) = (ChunkId(1).into(), wire::data::block_crcs(&payload).collect());
    let op = WriteOp { chunk, version, offset_bytes: 0, payload, crcs, is_owed: false, is_last: false };
    b.store.write(&mut b.io, Ticket(0), op);
    b.ok(0);
    assert_eq!(b.store.chunks.backlog.in_memory, 2);
    assert_eq!(b.read(1, 0, 2).unwrap(), [7, 7]);
    let kept = b.take_waiting_buffers(1);
    assert!(matches!(kept[..], [2..=4]), "{kept:?}");
}

#[test]
fn a_snapshot_keeps_its_blocks_and_frees_them_with_itself() {
    let mut guest = Guest::new(1);
    guest.overwrite(1024, DEPTH);
    guest.b.snapshot(0, 9);
    let (snapshot, direct) = (guest.chunks[0].clone(), guest.direct_blocks());
    guest.overwrite(1024, DEPTH);
    assert!(guest.direct_blocks() - direct > 512, "{}", guest.direct_blocks() - direct);
    let mut guest = guest.verify_also_after_a_crash();
    assert!(guest.b.read(9, 0, CHUNK_BLOCKS).unwrap() == snapshot);
    guest.b.delete(9);
    guest.b.rest(60);
    assert_eq!(guest.b.store.used_bytes(), 8 << 20);
    guest.verify_also_after_a_crash();
}

#[test]
fn the_remap_table_stays_within_its_memory() {
    let config = StoreConfig { map_cache_bytes: 32 << 10, ..on_flash(config()) };
    let mut guest = Guest::on(Bench::open(TestIo::new(1), &config), 4);
    (0..16).for_each(|_| _ = guest.overwrite(128, DEPTH));
    // The index takes half of the 8 KiB, and 54 rows the rest. Those of one checkpoint come on top.
    assert!((54..54 + 128).contains(&guest.remapped_extents()), "{}", guest.remapped_extents());
    guest.verify_also_after_a_crash();
}
