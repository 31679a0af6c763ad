//! A backlog that takes several checkpoints.

use super::*;
use crate::store::writeback::with_budget;

const BLOCKS: u32 = 600;

fn roomy() -> StoreConfig {
    StoreConfig { capacity_bytes: 1 << 30, journal_bytes: 16 << 20, overlay_bytes: 8 << 20, ..config() }
}

/// One block in each extent of chunk 1 waits. The oldest is the last one of the chunk.
fn with_backlog(mut b: Bench) -> Bench {
    for n in 0..BLOCKS {
        let ticket = b.write(1, (BLOCKS - 1 - n) * EXTENT_BLOCKS, &[1], u64::from(n) + 1);
        b.settle_journal();
        b.ok_now(ticket);
    }
    b
}

fn fresh() -> Bench {
    with_backlog(Bench::open(TestIo::new(1), &roomy()))
}

/// Returns the number of its disk operations.
fn run_checkpoint(b: &mut Bench) -> usize {
    let committed = b.store.writeback.committed();
    b.store.start_checkpoint(&mut b.io);
    std::iter::from_fn(|| (b.store.writeback.committed() == committed).then(|| assert!(b.step(false))))
        .count()
}

fn assert_whole(b: &mut Bench) {
    assert_eq!(b.broken, None);
    (0..BLOCKS).for_each(|n| assert_eq!(b.read(1, n * EXTENT_BLOCKS, 2).unwrap(), [1, 0], "extent {n}"));
}

#[test]
fn each_checkpoint_takes_the_oldest_blocks_within_its_budget_and_trims_the_journal() {
    with_budget(100, || {
        let (mut b, mut checkpoints) = (fresh(), 0);
        while b.store.chunks.backlog.blocks > 0 {
            let used = b.store.journal_fill().0;
            let requests = run_checkpoint(&mut b);
            assert!(requests <= 120, "{requests}");
            assert!(b.store.journal_fill().0 < used);
            let waiting: Vec<_> = b.store.chunks[ChunkId(1)].overlay.numbers(0..MAX_BLOCKS).collect();
            assert!(waiting.iter().zip(0..).all(|(block, n)| *block == n * EXTENT_BLOCKS), "{waiting:?}");
            let disk = b.io.crash_copy(CrashKind::Power, checkpoints);
            assert_whole(&mut Bench::open(TestIo::with_disk(disk, 1), &roomy()));
            checkpoints += 1;
        }
        assert_eq!(checkpoints, 7);
    });
}

#[test]
fn a_store_serves_from_its_replayed_journal_and_then_writes_it_back() {
    let mut b = fresh().crash(1);
    assert!(b.store.is_ready() && b.store.chunks.backlog.blocks > BLOCKS as usize / 2);
    let ticket = b.write(2, 0, &[2], 1);
    b.settle_journal();
    b.ok_now(ticket);
    let mut b = b.crash(2);
    assert_whole(&mut b);
    assert_eq!((b.read(2, 0, 1).unwrap(), b.store.journal_fill().0), (vec![2], 0));
    b.check_extents(0);
}

#[test]
fn a_shutdown_and_a_move_of_the_journal_wait_for_all_of_the_backlog() {
    with_budget(100, || {
        let mut b = fresh();
        let mut moved = Bench::start(TestIo::with_disk(b.io.crash_copy(CrashKind::Power, 1), 1), &roomy());
        moved.store.drain_journal_first();
        while !moved.store.is_ready() {
            assert!(moved.step(false));
        }
        while !b.store.flush(&mut b.io) {
            assert!(b.step(false));
        }
        assert_eq!([moved, b].map(|b| b.store.journal_fill().0), [0, 0]);
    });
}

#[test]
fn a_lost_large_write_costs_its_blocks_only_if_a_checkpoint_gave_its_former_place_away() {
    with_budget(8, || {
        let mut b = Bench::open(TestIo::new(1), &roomy());
        b.put(1, 0, &[1], 1);
        (0..8).for_each(|n| b.put(3, n * EXTENT_BLOCKS, &[3], u64::from(n) + 1));
        // Both records stay in the journal. The first counts as complete, and its extent is free again.
        b.put(2, 0, &[1; 16], 1);
        let former = b.store.chunks[ChunkId(2)].extent(0);
        b.committed = Sequence(1);
        b.put(2, 0, &[2; 16], 2);
        let place = b.store.chunks[ChunkId(2)].extent(0).expect("it was written");
        run_checkpoint(&mut b);
        assert_eq!(b.store.chunks[ChunkId(1)].extent(0), former);
        let mut disk = b.io.crash(CrashKind::Power, 1);
        disk.flip_bit("shard-000/data", u64::from(place) * EXTENT_BYTES, 1);
        let mut b = Bench::open(TestIo::with_disk(disk, 1), &roomy());
        assert_eq!((b.broken.clone(), b.store.journal_fill().0), (None, 0));
        assert_eq!(b.read(1, 0, 2).unwrap(), [1, 0]);
        assert!(b.read(2, 0, 1).unwrap_err().is_damage());
        b.check_extents(0);
    });
}

#[test]
fn write_back_on_a_slow_disk_keeps_one_request_in_flight_beside_reads() {
    let mut b = Bench::open(TestIo::new(1), &roomy());
    b.put(2, 0, &[2; 16], 1);
    let mut b = with_backlog(b);
    b.store.start_checkpoint(&mut b.io);
    while b.next_slice() {}
    let in_flight_after_steps = |b: &mut Bench, read: Option<OpId>| {
        for _ in 0..30 {
            b.io.advance(Duration::from_millis(10));
            let op = b.io.pending().into_iter().find(|op| Some(*op) != read).expect("a checkpoint runs");
            let result = b.io.complete(op).expect("pending");
            b.store.on_disk(&mut b.io, op, result);
        }
        b.io.pending().len()
    };
    assert_eq!(in_flight_after_steps(&mut b, None), 4);
    b.store.read(&mut b.io, Ticket(0), ChunkId(2), 0, BLOCK_BYTES as u32);
    let read = b.io.pending().last().copied();
    assert_eq!(in_flight_after_steps(&mut b, read), 2);
}

#[test]
fn a_fork_and_what_waits_for_it_do_not_wait_for_the_backlog_of_another_chunk() {
    for is_pending in [true, false] {
        with_budget(40, || {
            let mut b = fresh();
            b.write(2, 0, &[2; 19], 1);
            while b.finished.is_empty() {
                assert!(b.step(false));
            }
            b.store.note_committed(ChunkId(2), Sequence(is_pending.into()));
            let tickets = [b.clone_chunk(2, 3), b.write(2, 1, &[4], 2), b.discard(2, 16, 16, 3)];
            while !tickets.iter().all(|ticket| b.finished.iter().any(|(done, _)| done == ticket)) {
                assert!(b.step(false));
            }
            assert!(b.store.chunks.backlog.blocks > BLOCKS as usize / 2, "{:?}", b.store.chunks.backlog);
            // The journal still has the records of both chunks, also after further checkpoints.
            for seed in 0..3 {
                b = b.crash(seed);
                let mut checked =
                    Bench::open(TestIo::with_disk(b.io.crash_copy(CrashKind::Power, 1), 1), &roomy());
                assert_eq!(checked.read(2, 0, 19).unwrap(), [&[2, 4][..], &[2; 14], &[0; 3]].concat());
                assert_eq!(checked.read(3, 0, 19).unwrap(), [2; 19]);
                assert_whole(&mut checked);
                checked.check_extents(seed);
            }
        });
    }
}

#[test]
fn a_start_after_a_torn_large_write_flushes_only_its_chunk() {
    with_budget(40, || {
        let mut b = Bench::open(TestIo::new(1), &roomy());
        b.put(2, 0, &[1; 16], 1);
        b.apply();
        let mut b = with_backlog(b);
        b.io.fault(FaultRule::next(FaultOn::Write, "shard-000/data", FaultEffect::Lost));
        b.write(2, 0, &[2; 16], 2);
        b.settle_journal();
        let mut b = b.crash(1);
        assert!(b.store.is_ready() && b.store.chunks.backlog.blocks > BLOCKS as usize / 2);
        // From here on the write would be accepted unread.
        b.store.write_no_op(
            &mut b.io,
            Ticket(0),
            ChunkId(2),
            WriteVersion { epoch: Epoch(2), committed: Sequence(2), ..WriteVersion::default() },
        );
        b.settle_journal();
        let mut b = b.crash(2);
        assert_eq!(b.read(2, 0, 16).unwrap(), [1; 16]);
        assert_whole(&mut b);
    });
}
