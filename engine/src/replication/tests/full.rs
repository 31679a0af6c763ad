//! Writes that a member refuses for lack of space, while others store them.

use super::*;

/// The first block that is a hole.
const NEW: u32 = UNITS * EXTENT_BLOCKS;
/// Sizes of a file system that takes no new data: with its reserve, and without.
const FULL: u64 = DISK_RESERVE_BYTES;
const WITHOUT_RESERVE: u64 = DISK_RESERVE_BYTES / 2;

impl Bench {
    fn fill(&mut self, n: usize, capacity: u64) {
        self.sides[n].io.disk().set_capacity(capacity);
        self.sides[n].io.advance(CHECK_DISK_EVERY);
    }

    fn pass(&mut self, time: Duration) {
        self.sides.iter_mut().for_each(|side| _ = side.io.advance(time));
        self.tick();
    }

    /// All replicas share all extents with a clone.
    fn with_clone(replicas: usize) -> Bench {
        let mut b = Bench::new(replicas);
        (0..replicas).for_each(|n| assert!(b.fork(n, ChunkId(8))));
        // The clone gets its map pages.
        b.write(NEW - 1..NEW, 1);
        b.tick();
        b
    }

    /// The MDS answers the primary's complaint with the same set.
    fn member_stays(&mut self) {
        let sets = vec![self.set_now()];
        let Side { replication, store, io } = &mut self.sides[0];
        replication.suspicion_answered(&sets);
        replication.on_sets(sets, &[CHUNK], false, store, io);
        self.run();
    }

    fn assert_at_rest(&mut self) {
        self.tick();
        self.assert_equal();
        assert!(self.sides.iter().all(|side| side.store.chunk(CHUNK).unwrap().is_reconciled()));
    }
}

#[test]
fn a_refused_write_is_undone_without_the_reserve_or_the_master() {
    for capacity in [FULL, WITHOUT_RESERVE] {
        for full in [&[1][..], &[2], &[1, 2]] {
            // Holes, shared extents, and parts of both beside an extent that is not shared.
            for blocks in [NEW..NEW + 80, 16..96, 3..5, NEW - 20..NEW + 3] {
                let mut b = Bench::with_clone(3);
                let before = b.sides[0].contents();
                full.iter().for_each(|n| b.fill(*n, capacity));
                let used = b.sides[full[0]].store.used_bytes();
                assert!(!b.change(blocks.clone(), Some(2)), "refused");
                assert_eq!(b.suspected, [], "{capacity}, {full:?}, {blocks:?}");
                assert!(b.read(blocks.start).is_ok());
                b.assert_at_rest();
                let needs_space = |block: &u32| !(NEW - EXTENT_BLOCKS..NEW).contains(block);
                let after = b.sides[0].contents();
                assert!(blocks.filter(needs_space).all(|n| after[n as usize] == before[n as usize]));
                assert!(b.sides[full[0]].store.used_bytes() <= used + EXTENT_BYTES, "an overwrite at most");
                assert!(b.change(0..NEW, None), "a discard goes on");
            }
        }
    }
}

#[test]
fn each_of_two_full_members_has_a_write_that_the_other_lacks() {
    for first in [NEW, 0] {
        let mut b = Bench::with_clone(3);
        let before = b.sides[0].contents();
        for (n, blocks) in [(1, first..first + 16), (2, first + 16..first + 32)] {
            b.store_alone(0, blocks.clone(), 2);
            b.store_alone(n, blocks, 2);
            b.fill(n, WITHOUT_RESERVE);
        }
        b.set(&[(0, InSync), (1, InSync), (2, InSync)]);
        assert_eq!(b.try_read(first), None, "the master may do without the full ones");
        assert_eq!((b.suspected.len(), &b.reason[..]), (1, Status::NoSpace.text()));
        b.member_stays();
        b.tick();
        b.assert_at_rest();
        assert_eq!(b.sides[0].contents(), before);
    }
}

/// The secondary's disk may have lost the write after it was acknowledged.
#[test]
fn a_write_of_unknown_fate_is_completed_in_the_reserve() {
    let mut b = Bench::new(2);
    b.store_alone(0, NEW..NEW + 16, 2);
    b.fill(1, FULL);
    b.set(&[(0, InSync), (1, InSync)]);
    assert_eq!(b.read(NEW), Ok(2));
    b.assert_at_rest();
}

#[test]
fn a_write_of_unknown_fate_is_undone_only_when_the_master_has_kept_the_full_member() {
    let mut b = Bench::new(2);
    b.store_alone(0, NEW..NEW + 16, 2);
    let stored = b.sides[0].contents();
    b.fill(1, WITHOUT_RESERVE);
    b.set(&[(0, InSync), (1, InSync)]);
    assert_eq!(b.try_read(NEW), None);
    // This set is the answer to another question.
    b.answer_for_set(0);
    b.tick();
    assert_eq!(b.sides[0].contents(), stored);
    b.member_stays();
    b.tick();
    b.assert_at_rest();
    assert_ne!(b.sides[0].contents(), stored);
}

#[test]
fn replicas_that_can_not_be_made_equal_are_tried_once_a_second() {
    let mut b = Bench::with_clone(2);
    b.store_alone(0, 32..64, 2);
    b.fill(1, WITHOUT_RESERVE);
    // The primary can't store the member's contents either.
    let fault = FaultRule::next(FaultOn::Write, "shard-000/data", FaultEffect::NoSpace).times(1000);
    b.sides[0].io.fault(fault);
    b.set(&[(0, InSync), (1, InSync)]);
    assert_eq!(b.try_read(32), None);
    b.member_stays();
    b.tick();
    let sent = b.sent[0];
    (0..45).for_each(|_| b.pass(Duration::from_millis(20)));
    assert_eq!(b.sent[0], sent, "it pauses");
    b.pass(Duration::from_millis(200));
    assert!(b.sent[0] > sent, "it tries again");
}

#[test]
fn an_undone_overwrite_that_is_retried_does_not_restart_a_backfill() {
    let mut b = Bench::with_clone(3);
    b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
    b.sides[2] = Side::open(2, TestIo::new(9));
    b.sides[0].replication.set_copy_rate(1);
    b.set(&[(0, InSync), (1, InSync), (2, Learner)]);
    let blocks = NEW - 64..NEW - 48;
    b.fill(1, FULL);
    // The first refusal tells the primary that the member is full. It has its own extent there from now on.
    assert!(!b.change(blocks.clone(), Some(2)), "refused");
    let copies = b.sides[0].replication.stats.full_copies;
    assert!(!b.change(blocks, Some(2)), "refused");
    assert_eq!(b.sides[0].replication.stats.full_copies, copies);
}
