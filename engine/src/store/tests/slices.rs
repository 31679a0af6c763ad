//! Checkpoints that take many loop iterations. The stores of the random tests have slices of a few blocks.

use super::*;

const CHUNKS: u64 = 3000;

#[test]
fn no_loop_iteration_of_a_checkpoint_handles_more_than_a_slice() {
    let config =
        StoreConfig { capacity_bytes: 1 << 30, journal_bytes: 64 << 20, overlay_bytes: 64 << 20, ..config() };
    writeback::with_budget(100_000, || {
        let mut b = Bench::open(TestIo::new(1), &config);
        (0..CHUNKS).for_each(|chunk| _ = b.write(chunk, 0, &[1], 1));
        b.settle_journal();
        let progress = |b: &Bench| [b.store.space.extents.in_use() as usize, b.store.chunks.backlog.blocks];
        let mut before = progress(&b);
        while b.store.journal_fill().0 > 0 {
            let after = progress(&b);
            assert!(after[0] - before[0] <= 256 && before[1] - after[1] <= 256, "{before:?}, then {after:?}");
            before = after;
            if !b.step(false) {
                b.store.start_checkpoint(&mut b.io);
            }
        }
        assert_eq!(before, [CHUNKS as usize, 0]);
    });
}

#[test]
fn a_page_that_changes_between_two_slices_is_saved_again_wherever_the_checkpoint_is_cut() {
    // The first write is logged or written whole, and so is each of the later ones.
    for (first, later) in [(1, 64), (64, 16), (64, 64)] {
        let mut b = Bench::new();
        b.put(1, 0, &vec![2; first], 2);
        (2..30).for_each(|chunk| b.put(chunk, 0, &[1; 16], 1));
        let mut expected = b.read(1, 0, 64).unwrap();
        b.store.start_checkpoint(&mut b.io);
        let mut slices = 0;
        for seed in 0.. {
            if b.store.writeback.is_between_slices() {
                slices += 1;
                expected[..later].fill(2 + slices);
                let ticket = b.write(1, 0, &expected[..later], 2 + u64::from(slices));
                while b.finished.iter().all(|(done, _)| *done != ticket) {
                    assert!(b.step(false));
                }
                b.next_slice();
            }
            let disk = b.io.crash_copy(CrashKind::Power, seed);
            let mut started = Bench::open(TestIo::with_disk(disk, seed), &b.config);
            assert_eq!(started.read(1, 0, 64).unwrap(), expected, " {first}, {later}, step {seed}");
            started.check_extents(seed);
            if !b.store.writeback.is_between_slices() && !b.step(false) {
                break;
            }
        }
        assert!(slices > 6, "{slices} slices");
    }
}
