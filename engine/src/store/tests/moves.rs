//! Partial extents, their merges, and the order of extents in `data`.

use super::*;
use pages::Place;
use shards::sim::Rng;

impl Bench {
    fn place(&mut self, chunk: u64, nth: u32) -> Place {
        self.store.disk.config.map_cache_bytes = 1 << 20;
        self.read(chunk, nth * EXTENT_BLOCKS, 1).unwrap();
        self.store.chunks[ChunkId(chunk)].place(nth).expect("it has data")
    }

    pub(super) fn rest(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.pass(Duration::from_secs(1));
            self.settle();
        }
    }

    pub(super) fn snapshot(&mut self, from: u64, to: u64) {
        let ticket = self.clone_chunk(from, to);
        self.ok(ticket);
        self.apply();
    }

    pub(super) fn delete(&mut self, chunk: u64) {
        self.store.delete(&mut self.io, Ticket(0), ChunkId(chunk));
        self.ok(0);
    }

    fn used_extents(&self) -> u64 {
        self.store.used_bytes() / EXTENT_BYTES
    }

    /// The requests for reading the first map page of a chunk.
    pub(super) fn requests_to_read(&mut self, chunk: u64) -> usize {
        self.read(chunk, 0, 1).unwrap();
        let (ticket, reads) = self.begin_read(chunk, 0, PAGE_BLOCKS);
        self.result_of(ticket).unwrap();
        reads.len()
    }
}

/// Chunk 1 has an extent in each of ten map pages, and has changed block 5 of each since its snapshot, chunk 2.
fn with_partial_extents() -> Bench {
    let mut b = Bench::new();
    (0..10).for_each(|page| b.put(1, page * PAGE_BLOCKS, &[1; 16], 1));
    b.snapshot(1, 2);
    (0..10).for_each(|page| b.put(1, page * PAGE_BLOCKS + 5, &[2], 2));
    b.apply();
    b
}

fn assert_changed(b: &mut Bench) {
    (0..10).for_each(|page| assert_eq!(b.read(1, page * PAGE_BLOCKS + 4, 3).unwrap(), [1, 2, 1]));
}

#[test]
fn a_write_after_a_snapshot_stores_one_block_and_the_extent_stays_shared() {
    let mut b = with_partial_extents();
    b.rest(20);
    assert_eq!(b.io.disk().allocated(DATA), 10 * (16 + 1) * BLOCK_BYTES as u64);
    let mut b = b.crash(1);
    assert_changed(&mut b);
    assert_eq!(b.read(2, 0, 16).unwrap(), [1; 16]);
    b.check_extents(0);
}

#[test]
fn writes_between_many_snapshots_copy_few_blocks_and_each_snapshot_keeps_its_own() {
    let mut b = Bench::new();
    b.put(1, 0, &[100; 16], 1);
    let (mut contents, mut history) = (vec![100; 16], Vec::new());
    for day in 0..42 {
        b.snapshot(1, 10 + day);
        history.push(contents.clone());
        let block = (day * 7 % 16) as usize;
        contents[block] = day as u8 + 1;
        b.put(1, block as u32, &contents[block..=block], 2 + day);
    }
    b.apply();
    let blocks = b.io.disk().allocated(DATA) / BLOCK_BYTES as u64 - 16;
    assert_eq!(blocks, 7 * (1 + 2 + 3 + 4 + 5 + 16));
    let mut b = b.crash(1);
    (10..).zip(history).for_each(|(chunk, kept)| assert_eq!(b.read(chunk, 0, 16).unwrap(), kept));
    assert_eq!(b.read(1, 0, 16).unwrap(), contents);
    b.check_extents(0);
}

#[test]
fn an_extent_that_has_all_its_blocks_leaves_its_base() {
    let mut b = with_partial_extents();
    let ticket = b.discard(1, 0, 5, 3);
    b.ok(ticket);
    b.put(1, 6, &[3; 10], 4);
    b.apply();
    assert_eq!(b.place(1, 0).base, None);
    b.check_extents(0);
}

#[test]
fn the_space_of_a_deleted_snapshot_returns_also_on_a_busy_store_and_across_restarts() {
    for restart_after in 0..5 {
        let mut b = with_partial_extents().crash(1);
        let base = b.place(1, 0).base.expect("it is partial").extent;
        b.delete(2);
        for second in 0..30 {
            if second == restart_after {
                b = b.crash(2);
            }
            (0..50).for_each(|_| _ = b.read(1, 100, 1));
            b.rest(1);
        }
        assert_eq!(
            (b.used_extents(), b.place(1, 0)),
            (10, Place::whole(base)),
            "restart after {restart_after} s"
        );
        assert_changed(&mut b);
        b.check_extents(0);
    }
}

#[test]
fn orphans_are_merged_after_a_crash_at_any_step_of_the_checkpoint_that_records_them() {
    for steps in 0.. {
        let mut b = with_partial_extents();
        b.rest(5);
        b.delete(2);
        b.pass(CHECKPOINT_AFTER);
        let is_cut_short = (0..steps).all(|_| b.step(false));
        for seed in 1..=3 {
            let disk = b.io.crash_copy(CrashKind::Power, seed);
            let mut restarted = Bench::open(TestIo::with_disk(disk, seed), &config());
            restarted.rest(20);
            assert_eq!(restarted.used_extents(), 10, "after {steps} steps, seed {seed}");
        }
        if !is_cut_short {
            break;
        }
    }
}

/// Chunks 1, 3 and 4 share the partial extents, and the snapshot that had their bases is gone.
fn with_shared_partial_extents() -> Bench {
    let mut b = with_partial_extents();
    [3, 4].into_iter().for_each(|snapshot| b.snapshot(1, snapshot));
    assert_eq!(b.list(2, 9).exclusive_bytes(), 10 * EXTENT_BYTES, "deleting it frees that much");
    b.delete(2);
    b
}

#[test]
fn the_space_of_the_oldest_snapshot_returns_although_later_ones_share_the_partial_extents() {
    let mut b = with_shared_partial_extents();
    b.rest(20);
    assert_eq!(b.used_extents(), 10);
    let mut b = b.crash(1);
    assert_eq!([3, 4].map(|chunk| b.place(chunk, 0)), [b.place(1, 0); 2]);
    assert_changed(&mut b);
    b.check_extents(0);
}

#[test]
fn a_damaged_base_does_not_spoil_the_copy_that_another_chunk_reads() {
    let mut b = with_shared_partial_extents();
    let before = b.place(4, 0);
    while b.place(1, 0) == before {
        b.rest(1);
    }
    let mut b = b.crash(1);
    assert_eq!(b.place(4, 0), before);
    b.io.disk().flip_bit("shard-000/data", before.offset(7), 1);
    b.rest(20);
    assert_eq!((b.read(1, 7, 1).unwrap(), b.read(4, 7, 1).is_err()), (vec![1], true));
}

/// Chunk 1 is a map page of ones whose extents were written in random order.
fn aged() -> Bench {
    let (mut b, mut random) =
        (Bench::open(TestIo::new(1), &StoreConfig { capacity_bytes: 1 << 30, ..config() }), Rng::new(1));
    let mut left: Vec<u32> = (0..PAGE_EXTENTS).collect();
    while !left.is_empty() {
        let nth = left.swap_remove(random.below(left.len() as u64) as usize);
        b.put(1, nth * EXTENT_BLOCKS, &[1; 16], 1);
    }
    b
}

#[test]
fn an_old_image_is_put_in_order_when_the_store_is_idle() {
    let mut b = aged();
    for _ in 0..20 {
        (0..50).for_each(|_| _ = b.read(1, 100, 1));
        b.rest(1);
    }
    assert!(b.requests_to_read(1) > 25);
    b.rest(10);
    assert_eq!((b.requests_to_read(1), b.used_extents()), (1, 32));
    assert!(!b.io.timers().iter().any(|(_, timer)| *timer == DEFRAG_TIMER), "nothing is left to do");
}

#[test]
fn an_image_that_aged_before_the_start_is_found_when_it_is_read() {
    let mut b = aged();
    b.apply();
    let mut b = b.crash(1);
    assert!(b.requests_to_read(1) > 25);
    b.rest(10);
    assert_eq!(b.requests_to_read(1), 1);
}

#[test]
fn an_image_is_sorted_only_on_a_disk_that_seeks() {
    for (is_flash, request_ms, is_sorted) in [(Some(true), 8, false), (None, 0, false), (None, 8, true)] {
        let mut b = aged().crash(1);
        b.store.disk.config.is_flash = is_flash;
        // Their checkpoint measures the disk.
        (0..100).for_each(|nth| _ = b.write(2, nth * EXTENT_BLOCKS, &[1], 1));
        for _ in 0..15 {
            while b.step(false) {
                b.pass(Duration::from_millis(request_ms));
            }
            b.pass(Duration::from_secs(1));
        }
        assert_eq!(b.requests_to_read(1) == 1, is_sorted, "{is_flash:?}, {request_ms} ms");
    }
}

#[test]
fn shared_extents_stay_where_they_are() {
    let mut b = aged();
    b.snapshot(1, 2);
    b.rest(20);
    assert_eq!(b.used_extents(), 32);
}

/// All have optional moves ahead.
fn with_optional_moves() -> [Bench; 3] {
    let mut merging = with_partial_extents();
    merging.delete(2);
    [aged(), merging, with_shared_partial_extents()]
}

#[test]
fn an_optional_move_survives_a_crash_at_each_step_and_writes_beside_it() {
    for (mut b, mut random) in with_optional_moves().into_iter().zip([1, 2, 3].map(Rng::new)) {
        let (mut expected, before) = (b.read(1, 0, PAGE_BLOCKS).unwrap(), b.place(1, 0));
        for seed in 0..400 {
            if !b.step(true) {
                b.pass(Duration::from_secs(1));
            } else if seed > 30 && random.one_in(12) {
                let (first, count) = (random.below(6) as usize * 16 + 16, *random.pick(&[1, 16]));
                expected[first..][..count].fill(seed as u8 | 1);
                let ticket = b.write(1, first as u32, &expected[first..][..count], 3);
                while b.finished.iter().all(|(done, _)| *done != ticket) {
                    assert!(b.step(true));
                }
            }
            if b.io.disk().take_changed() {
                let disk = b.io.crash_copy(CrashKind::Power, seed);
                let mut started = Bench::open(TestIo::with_disk(disk, seed), &b.config);
                assert_eq!(started.read(1, 0, PAGE_BLOCKS).unwrap(), expected, "step {seed}");
                started.check_extents(seed);
            }
        }
        assert_ne!(b.place(1, 0), before);
    }
}

#[test]
fn an_optional_move_does_not_replace_a_block_that_it_could_not_read_intact() {
    for is_unreadable in [false, true] {
        for mut b in with_optional_moves() {
            let (expected, before) = (b.read(1, 0, 16).unwrap(), b.place(1, 0));
            // A block that the move copies.
            let at = before.offset(if b.store.chunks[ChunkId(1)].shares_page_of(0) { 6 } else { 5 });
            let spoil =
                |b: &mut Bench| assert!(is_unreadable || b.io.disk().flip_bit("shard-000/data", at, 1));
            if is_unreadable {
                let rule = FaultRule::next(FaultOn::Read, "shard-000/data", FaultEffect::Eio).times(u32::MAX);
                b.io.fault(rule.at(at..at + 1));
            }
            spoil(&mut b);
            b.rest(20);
            let checkpoint = b.store.writeback.last();
            b.rest(20);
            assert_eq!(b.store.writeback.last(), checkpoint, "it is not tried again and again");
            // The disk recovers.
            spoil(&mut b);
            b.io.disk().clear_faults();
            assert_eq!((b.place(1, 0), b.read(1, 0, 16).unwrap()), (before, expected));
            b.check_extents(0);
        }
    }
}

#[test]
fn an_extent_goes_beside_its_neighbour_if_that_place_is_free() {
    let mut b = Bench::new();
    b.put(1, 0, &[1; PAGE_BLOCKS as usize], 1);
    for nth in [3, 9, 20] {
        let ticket = b.discard(1, nth * EXTENT_BLOCKS, EXTENT_BLOCKS, 2);
        b.ok(ticket);
    }
    b.put(1, 20 * EXTENT_BLOCKS, &[2; 16], 3);
    b.put(1, 9 * EXTENT_BLOCKS, &[2], 4);
    b.apply();
    assert_eq!([9, 20].map(|nth| b.place(1, nth).extent), [9, 20]);
}

#[test]
fn new_extents_are_preallocated_together_unless_the_file_system_is_nearly_full() {
    let mut b = Bench::new();
    b.put(2, 0, &[1], 1);
    b.io.preallocated = Some(Vec::new());
    b.apply();
    // So far, `maps` has got its space.
    b.io.preallocated = Some(Vec::new());
    (0..5).for_each(|nth| b.put(1, nth * EXTENT_BLOCKS + 3, &[1], 1));
    b.apply();
    b.put(1, 20, &[1], 2);
    b.apply();
    let used = b.io.disk().used_bytes();
    b.io.disk().set_capacity(used + 2 * DISK_RESERVE_BYTES);
    b.put(1, 100, &[1], 3);
    b.apply();
    assert_eq!(b.io.preallocated, Some(vec![(2 * EXTENT_BYTES, 4 * EXTENT_BYTES)]));
}
