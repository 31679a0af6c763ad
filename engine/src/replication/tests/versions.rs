//! Replicas whose disks were put back to an earlier time.

use super::*;
use wire::cs_api::{BEHIND, EMPTY};

impl Bench {
    fn snapshot(&mut self, n: usize) -> VirtualDisk {
        self.sides[n].io.disk().clone()
    }

    /// The process exits and starts on another disk. Its connections break.
    fn roll_back(&mut self, n: usize, disk: VirtualDisk) {
        *self.sides[n].io.disk() = disk;
        self.restart(n);
        for Side { replication, store, io } in &mut self.sides {
            replication.peer_reconnects(addr(n), store, io);
        }
    }

    /// The last complaint of the primary.
    fn complaint(&self) -> (CsId, &str) {
        (*self.suspected.last().expect("a complaint"), &self.reason)
    }

    /// The metadata service takes a replica out, and forgets what it had.
    fn expel(&mut self, n: usize, roles: &[(usize, Role)]) {
        self.grant.replicas.retain(|r| r.cs != cs(n));
        self.until.retain(|(of, _)| *of != cs(n));
        self.set(roles);
    }
}

/// Three replicas, of which one has lost the last two writes.
fn with_old_copy(n: usize) -> Bench {
    let mut b = Bench::new(3);
    let old = b.snapshot(n);
    b.write(16..32, 2);
    b.write(100..101, 2);
    b.tick();
    b.roll_back(n, old);
    b
}

#[test]
fn a_primary_that_is_behind_answers_no_read_and_is_backfilled() {
    let mut b = with_old_copy(0);
    assert_eq!((b.try_read(16), b.complaint()), (None, (cs(0), BEHIND)));
    b.expel(0, &[(1, InSync), (2, InSync), (0, Stale)]);
    copied_whole(b.bring_back(0, &[(1, InSync), (2, InSync), (0, Learner)]));
    b.set(&[(0, InSync), (1, InSync), (2, InSync)]);
    assert_eq!((b.read(16), b.read(100), b.suspected.len()), (Ok(2), Ok(2), 1));
    b.assert_equal();
}

#[test]
fn a_primary_that_is_behind_does_not_lead_when_the_others_are_lost() {
    let mut b = with_old_copy(0);
    assert_eq!(b.try_read(16), None);
    b.set(&[(0, InSync), (1, Stale), (2, Stale)]);
    assert_eq!(b.try_read(16), None);
}

#[test]
fn a_primary_that_is_behind_is_no_source_of_a_backfill() {
    let mut b = with_old_copy(0);
    b.sides.push(Side::open(3, TestIo::new(9)));
    b.sent = vec![0; 4];
    b.set(&[(0, InSync), (1, InSync), (2, InSync), (3, Learner)]);
    assert_eq!((b.complaint(), b.sent[0], b.joined.len()), ((cs(0), BEHIND), 0, 0));
}

#[test]
fn a_secondary_that_is_behind_leaves_before_a_write_hides_that() {
    let mut b = with_old_copy(2);
    assert!(!b.change(200..201, Some(3)), "it waits for another set");
    assert_eq!((b.sides[2].contents()[200], b.complaint()), (1, (cs(2), BEHIND)));
}

#[test]
fn an_empty_primary_does_not_take_its_chunk_for_new() {
    // The others know that all have the write, or they don't.
    for (ticks, reason) in [(1, BEHIND), (0, EMPTY)] {
        let mut b = Bench::unwritten(3);
        let empty = b.snapshot(0);
        b.write(5..6, 2);
        (0..ticks).for_each(|_| b.tick());
        b.roll_back(0, empty);
        // It stores more writes than the others have before it hears from them.
        b.late_line = Some((1, 0));
        b.away.insert(2);
        assert!((0..3).all(|block| !b.change(block..block + 1, Some(3))));
        assert_eq!(b.sides[1].contents()[..6], [0, 0, 0, 0, 0, 2], "all three are refused");
        b.away.clear();
        b.arrive_late();
        assert_eq!((b.try_read(5), b.complaint()), (None, (cs(0), reason)));
    }
}

/// No watermark has passed the write, so it looks like one that was never acknowledged.
#[test]
fn the_last_acknowledged_write_survives_a_primary_that_has_lost_it() {
    let mut b = Bench::new(3);
    let old = b.snapshot(0);
    b.write(100..101, 2);
    b.roll_back(0, old);
    assert_eq!((b.try_read(100), b.complaint()), (None, (cs(0), "another replica has later writes")));
    b.set(&[(1, InSync), (2, InSync), (0, InSync)]);
    assert_eq!(b.read(100), Ok(2));
    b.assert_equal();
}

#[test]
fn a_returned_replica_that_has_less_than_when_it_left_is_not_caught_up() {
    let mut b = with_old_copy(2);
    b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
    b.write(200..201, 3);
    b.set(&[(0, InSync), (1, InSync), (2, Learner)]);
    assert_eq!((b.joined.len(), b.complaint()), (0, (cs(2), BEHIND)));
    b.expel(2, &[(0, InSync), (1, InSync), (2, Stale)]);
    copied_whole(b.bring_back(2, &[(0, InSync), (1, InSync), (2, Learner)]));
    b.assert_equal();
}

#[test]
fn a_last_replica_that_is_behind_hands_over_to_one_that_missed_nothing() {
    let mut b = Bench::new(2);
    b.min_replicas = 2;
    let old = b.snapshot(0);
    b.write(16..32, 2);
    b.tick();
    b.roll_back(0, old);
    b.set(&[(0, InSync), (1, Stale)]);
    b.set(&[(0, InSync), (1, Learner)]);
    assert_eq!((b.try_read(16), b.joined.last()), (None, Some(&cs(1))));
    b.set(&[(0, InSync), (1, InSync)]);
    assert_eq!(b.complaint(), (cs(0), BEHIND));
    b.expel(0, &[(1, InSync), (0, Stale)]);
    assert_eq!(b.read(16), Ok(2));
}

/// Reconciliation and backfill take sequences that the primary does not store, and others are not sent.
#[test]
fn a_replica_that_only_restarts_is_never_behind() {
    for (restarts, level) in (0..3).flat_map(|n| [(n, FeatureLevel::L1), (n, FeatureLevel::L2)]) {
        let mut b = Bench::new(3);
        b.set_level(level);
        b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
        b.write(16..200, 2);
        b.bring_back(2, &[(0, InSync), (1, InSync), (2, Learner)]);
        b.tick();
        b.restart(restarts);
        b.set(&[(0, InSync), (1, InSync), (2, InSync)]);
        b.store_alone(1, 300..301, 66);
        b.set(&[(0, InSync), (1, InSync), (2, InSync)]);
        b.tick();
        b.restart(restarts);
        b.set(&[(0, InSync), (1, InSync), (2, InSync)]);
        assert_eq!((b.read(16), b.suspected.len()), (Ok(2), 0), "replica {restarts} restarts at {level}");
    }
}

impl Bench {
    /// As release 0.1 leaves a replica that it has backfilled: with sequences that the others have not recorded.
    fn inflate(&mut self, n: usize) {
        self.store_alone(n, 0..1, 1);
        self.sides[n].store.note_committed(CHUNK, Sequence(500));
    }
}

#[test]
fn at_level_1_no_replica_is_expelled_but_an_old_primary_yields() {
    let mut b = Bench::new(3);
    b.set_level(FeatureLevel::L1);
    b.inflate(1);
    b.set(&[(0, InSync), (1, InSync), (2, InSync)]);
    assert_eq!((b.try_read(0), b.suspected.len()), (Some(Ok(1)), 0));
    b.tick();
    b.set_level(FeatureLevel::L2);
    b.set(&[(0, InSync), (1, InSync), (2, InSync)]);
    assert_eq!(
        (b.try_read(0), b.suspected.len()),
        (Some(Ok(1)), 0),
        "the activation has evened the versions out"
    );

    let mut b = with_old_copy(0);
    b.set_level(FeatureLevel::L1);
    assert_eq!((b.try_read(16), b.complaint()), (None, (cs(0), "another replica has later writes")));
}

#[test]
fn a_learner_that_release_0_1_has_backfilled_does_not_halt_its_chunk() {
    for level in [FeatureLevel::L1, FeatureLevel::L2] {
        let mut b = Bench::new(2);
        b.set_level(level);
        b.inflate(1);
        b.set(&[(0, InSync), (1, Stale)]);
        b.write(16..17, 2);
        b.bring_back(1, &[(0, InSync), (1, Learner)]);
        assert_eq!(b.read(16), Ok(2));
        b.assert_equal();
    }
}

#[test]
fn a_watermark_that_release_0_1_has_raised_expels_no_learner() {
    for level in [FeatureLevel::L1, FeatureLevel::L2] {
        let mut b = Bench::new(2);
        b.set_level(level);
        b.min_replicas = 2;
        b.sides[0].store.note_committed(CHUNK, Sequence(266));
        b.set(&[(0, InSync), (1, Stale)]);
        caught_up(b.bring_back(1, &[(0, InSync), (1, Learner)]));
    }
}
