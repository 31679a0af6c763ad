//! Periodic checkpoints beside new writes.

use super::*;

const BLOCKS: u32 = 480;
const AMPLE: u64 = 64 << 20;
const MILLISECOND: Duration = Duration::from_millis(1);

/// A store that has just started a periodic checkpoint of scattered blocks.
fn checkpointing(capacity_bytes: u64) -> Bench {
    let config = StoreConfig { capacity_bytes, journal_bytes: 16 << 20, overlay_bytes: 4 << 20, ..config() };
    let mut b = Bench::open(TestIo::new(1), &config);
    (0..BLOCKS).for_each(|n| b.put(1, 2 * n, &[1], u64::from(n) + 1));
    writeback::with_budget(2 * u64::from(BLOCKS), || b.pass(CHECKPOINT_AFTER));
    assert!(b.store.writeback.is_running());
    b
}

/// The same with a new write of block 0, at the first pause.
fn paused(capacity_bytes: u64) -> Bench {
    let mut b = checkpointing(capacity_bytes);
    b.put(1, 0, &[2], 1000);
    assert!(b.store.writeback.is_running() && b.io.pending().is_empty());
    b
}

fn assert_all_survives_a_crash(b: &Bench, seed: u64) {
    let mut b = Bench::open(TestIo::with_disk(b.io.crash_copy(CrashKind::Power, seed), seed), &b.config);
    let mut expected = [1, 0].repeat(BLOCKS as usize);
    expected[0] = 2;
    let read: Vec<_> = (0..2 * BLOCKS).step_by(64).flat_map(|first| b.read(1, first, 64).unwrap()).collect();
    assert_eq!(read, expected);
}

#[test]
fn a_checkpoint_beside_writes_goes_in_small_batches() {
    let (mut b, mut batches) = (paused(AMPLE), Vec::new());
    for ms in 0..200 {
        b.pass(MILLISECOND);
        if !b.io.pending().is_empty() {
            batches.push(b.io.pending().len());
            assert_all_survives_a_crash(&b, ms);
        }
        b.put(1, 0, &[2], 1001 + ms);
    }
    assert!(!b.store.writeback.is_running());
    assert!(batches.len() == 19 && batches.iter().max() == Some(&24), "{batches:?}");
    assert_all_survives_a_crash(&b, 0);
}

#[test]
fn a_checkpoint_does_not_pause_in_an_idle_store_or_behind_its_schedule() {
    let (idle, mut late) = (checkpointing(AMPLE), paused(AMPLE));
    late.pass(500 * MILLISECOND);
    for mut b in [idle, late] {
        b.settle();
        assert!(!b.store.writeback.is_running());
    }
}

#[test]
fn the_pauses_end_when_writes_stop_or_space_is_tight() {
    let pauses = [AMPLE, 123 * EXTENT_BYTES].map(|capacity_bytes| {
        let mut b = paused(capacity_bytes);
        (1..100).find(|_| {
            b.pass(10 * MILLISECOND);
            b.settle();
            !b.store.writeback.is_running()
        })
    });
    assert_eq!(pauses, [Some(11), Some(1)]);
}

#[test]
fn a_shutdown_a_clone_or_a_lack_of_memory_ends_the_pauses() {
    let needs: [fn(&mut Bench); 3] = [
        |b| assert!(!b.store.flush(&mut b.io)),
        |b| _ = b.clone_chunk(1, 2),
        |b| (0..BLOCKS / 2).for_each(|n| b.put(2, n, &[3], u64::from(n) + 1)),
    ];
    for need in needs {
        let mut b = paused(AMPLE);
        need(&mut b);
        b.settle();
        assert!(!b.store.writeback.is_running());
        // The timer of the pause still fires.
        b.pass(10 * MILLISECOND);
        assert_all_survives_a_crash(&b, 1);
    }
}

#[test]
fn a_checkpoint_skips_blocks_that_are_overwritten_meanwhile() {
    // Five writes of two blocks each, at the end of the checkpoint.
    let first = 2 * BLOCKS;
    let operations = |overwritten: &[u32]| {
        let mut b = checkpointing(AMPLE);
        b.settle();
        (0..BLOCKS).for_each(|n| b.put(1, 2 * n, &[1], 1000 + u64::from(n)));
        (0..5).for_each(|n| b.put(1, first + 3 * n, &[1, 1], 2000 + u64::from(n)));
        b.pass(CHECKPOINT_AFTER);
        b.put(1, 0, &[2], 3000);
        let mut expected = [1, 1, 0].repeat(5);
        for &block in overwritten {
            b.put(1, first + block, &[3], 3001 + u64::from(block));
            expected[block as usize] = 3;
        }
        b.pass(500 * MILLISECOND);
        let operations = std::iter::from_fn(|| b.step(false).then_some(())).count();
        assert!(!b.store.writeback.is_running());
        assert_eq!(b.read(1, first, 15).unwrap(), expected);
        assert_eq!(b.crash(1).read(1, first, 15).unwrap(), expected);
        operations
    };
    let all = operations(&[]);
    assert_eq!(operations(&[3, 4, 6, 7]), all - 2);
    assert_eq!(operations(&[3, 7]), all, "each write still has a current block");
    assert_eq!(operations(&[0, 1]), all, "the first write to a new extent");
    assert_eq!(operations(&[12, 13]), all, "the last write");
}
