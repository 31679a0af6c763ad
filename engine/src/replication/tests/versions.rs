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

/// No request waits, the third replica has answered the Prepare, and the answer of the second is on its way.
fn begin_activation(b: &mut Bench) {
    b.late_line = Some((1, 0));
    b.set(&[(0, InSync), (1, InSync), (2, InSync)]);
    assert_eq!(b.sides[0].replication.awaited_peers().collect::<Vec<_>>(), [addr(1)]);
}

#[test]
fn a_secondary_that_is_put_back_after_it_has_answered_the_prepare_is_asked_again() {
    let mut b = Bench::new(3);
    let old = b.snapshot(2);
    b.write(16..32, 2);
    b.tick();
    begin_activation(&mut b);
    b.roll_back(2, old);
    b.arrive_late();
    assert_eq!(b.try_read(16), None, "it waits for another set");
    assert_eq!(b.complaint(), (cs(2), BEHIND));
}

#[test]
fn a_secondary_that_is_lost_after_it_has_answered_the_prepare_ends_the_activation() {
    let mut b = Bench::new(3);
    begin_activation(&mut b);
    let Side { replication, store, io } = &mut b.sides[0];
    replication.peer_down(addr(2), "not reachable", store, io);
    b.arrive_late();
    assert_eq!(b.sides[0].replication.active_primaries(), 0);
    assert_eq!(b.complaint(), (cs(2), "not reachable"));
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
    for restarts in 0..3 {
        let mut b = Bench::new(3);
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
        assert_eq!((b.read(16), b.suspected.len()), (Ok(2), 0), "replica {restarts}  restarts");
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
fn a_learner_that_release_0_1_has_backfilled_does_not_halt_its_chunk() {
    let mut b = Bench::new(2);
    b.inflate(1);
    b.set(&[(0, InSync), (1, Stale)]);
    b.write(16..17, 2);
    b.bring_back(1, &[(0, InSync), (1, Learner)]);
    assert_eq!(b.read(16), Ok(2));
    b.assert_equal();
}

#[test]
fn a_watermark_that_release_0_1_has_raised_expels_no_learner() {
    let mut b = Bench::new(2);
    b.min_replicas = 2;
    b.sides[0].store.note_committed(CHUNK, Sequence(266));
    b.set(&[(0, InSync), (1, Stale)]);
    caught_up(b.bring_back(1, &[(0, InSync), (1, Learner)]));
}

impl Bench {
    /// The next write to the replica's journal, after `skipped` others, does not reach its disk.
    fn lose_batch(&mut self, n: usize, skipped: u32) {
        let lost = FaultRule::next(FaultOn::Write, "shard-000/journal", FaultEffect::Lost);
        self.sides[n].io.fault(lost.skipping(skipped));
    }

    /// The process is killed and starts again.
    fn crash(&mut self, n: usize) {
        let disk = self.snapshot(n);
        self.roll_back(n, disk);
    }

    /// Replica 2 stores a small write before a large one with a lower sequence, whose payload is late in its chain. Both
    /// are acknowledged. Then it crashes, and has only the small one.
    fn with_gap(is_watermark_sent: bool) -> Bench {
        let mut b = Bench::new(3);
        b.late_line = Some((1, 2));
        assert!(!b.change(64..128, Some(2)));
        b.write(5..6, 3);
        b.lose_batch(2, 0);
        b.arrive_late();
        assert_eq!(b.replies.pop().map(|reply| reply.head.status), Some(Status::Ok));
        if is_watermark_sent {
            b.tick();
        }
        b.crash(2);
        assert_eq!((b.sides[2].contents()[5], b.sides[2].contents()[64]), (3, 1));
        b
    }
}

#[test]
fn a_replica_that_has_lost_a_write_and_kept_a_later_one_is_behind() {
    for (restarts, roles) in [(0, [0, 1, 2]), (0, [2, 0, 1]), (1, [2, 0, 1])] {
        let mut b = Bench::with_gap(true);
        (0..restarts).for_each(|_| b.crash(2));
        b.set(&roles.map(|n| (n, InSync)));
        assert_eq!(b.try_read(64), None);
        assert_eq!(b.complaint(), (cs(2), BEHIND));
    }
}

#[test]
fn a_replica_with_a_gap_does_not_lead_although_no_watermark_shows_it() {
    let mut b = Bench::with_gap(false);
    (0..2).for_each(|n| b.crash(n));
    assert_eq!(b.read_from_any(&[2, 0, 1], 64), 2);
    b.assert_equal();
}

#[test]
fn a_last_replica_that_is_behind_any_learner_serves_nothing_unless_the_loss_is_accepted() {
    let mut b = Bench::new(2);
    let old = b.snapshot(0);
    b.write(16..32, 2);
    b.tick();
    b.set(&[(0, InSync), (1, Stale)]);
    b.write(0..1, 2);
    b.roll_back(0, old);
    b.sides[0].replication.set_loss_policy(LossPolicy::Halts);
    b.set(&[(0, InSync), (1, Learner)]);
    assert_eq!((b.try_read(16), b.sides[1].contents()[16]), (None, 2));
    b.restart(0);
    b.tell();
    assert_eq!(b.read(16), Ok(1));
}

#[test]
fn a_returned_replica_with_a_gap_is_not_caught_up() {
    let mut b = Bench::with_gap(true);
    b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
    b.set(&[(0, InSync), (1, InSync), (2, Learner)]);
    assert_eq!(b.joined, []);
    assert_eq!(b.complaint(), (cs(2), BEHIND));
}

#[test]
fn a_replica_that_has_lost_the_last_record_of_a_write_is_behind() {
    let mut b = Bench::new(2);
    b.lose_batch(0, 1);
    b.write(15..32, 2); // One record for a block, and one for an extent.
    b.tick();
    b.crash(0);
    assert_eq!((b.sides[0].contents()[15], b.sides[0].contents()[16]), (2, 1));
    assert_eq!(b.try_read(16), None);
    assert_eq!(b.complaint(), (cs(0), BEHIND));
}

#[test]
fn a_reconciliation_that_breaks_off_does_not_hide_a_lost_write() {
    // Every frame is the last one once.
    for frames in 0..12 {
        let mut b = Bench::new(2);
        b.lose_batch(1, 0);
        b.write(100..101, 2);
        b.crash(1);
        b.store_alone(0, 300..301, 9);
        b.crash(0); // Its watermark was only in memory.
        b.frames_left = frames;
        b.try_read(100);
        b.frames_left = usize::MAX;
        (0..2).for_each(|n| b.crash(n));
        assert_eq!(b.read_from_any(&[1, 0], 100), 2, "after {frames} frames");
    }
}

#[test]
fn a_replica_that_has_lost_the_end_of_its_backfill_is_behind() {
    let mut b = Bench::new(2);
    b.set(&[(0, InSync), (1, Stale)]);
    b.write(16..400, 2);
    b.write(0..1, 2);
    b.frames_left = 5; // The learner gets some pieces.
    b.set(&[(0, InSync), (1, Learner)]);
    let half_way = b.snapshot(1);
    b.frames_left = usize::MAX;
    b.bring_back(1, &[(0, InSync), (1, Learner)]);
    b.crash(0);
    b.roll_back(1, half_way);
    b.set(&[(1, InSync), (0, InSync)]);
    assert_eq!(b.try_read(399), None);
    assert_eq!(b.complaint(), (cs(1), BEHIND));
}

#[test]
fn a_lost_write_survives_although_every_replica_has_a_torn_one() {
    for (order, restarts) in [([0, 1], 1), ([1, 0], 1), ([0, 1], 2)] {
        let mut b = Bench::new(2);
        b.write(656..672, 77);
        b.damage(0, 77, 1);
        (0..2).for_each(|n| b.store_alone(n, 704..720, 78));
        b.damage(1, 78, 1);
        (0..2 * restarts).for_each(|n| b.crash(n % 2));
        assert_eq!(b.read_from_any(&order, 656), 77);
        b.assert_equal();
    }
}

#[test]
fn a_lost_write_survives_although_the_others_have_it_only_beyond_a_gap() {
    let mut b = Bench::new(3);
    b.late_line = Some((1, 2));
    assert!(!b.change(64..128, Some(2)));
    b.lose_batch(0, 0);
    b.write(5..6, 3);
    b.late_line = None;
    [0, 2].into_iter().for_each(|n| b.crash(n));
    assert_eq!(b.read_from_any(&[0, 2], 5), 3);
    b.assert_equal();
}

impl Bench {
    /// Reads from the first of these replicas that does not yield the lead.
    fn read_from_any(&mut self, order: &[usize], block: u32) -> u8 {
        let mut roles: Vec<(usize, Role)> = order.iter().map(|n| (*n, InSync)).collect();
        for _ in order {
            self.set(&roles);
            self.replies.clear();
            match self.try_read(block) {
                Some(read) => return read.unwrap(),
                None => roles.rotate_left(1),
            }
        }
        panic!("no replica leads: {}", self.reason)
    }
}

#[test]
fn a_last_replica_that_lacks_what_a_client_had_acknowledged_serves_nothing() {
    for (is_lost, is_new) in [(false, false), (true, false), (true, true)] {
        let mut b = if is_new { Bench::unwritten(1) } else { Bench::new(1) };
        let old = b.snapshot(0);
        let reply = b.ask_near(0, 5, Some(2), Sequence(0)).expect("acknowledged");
        b.acknowledged = DataMeta::decode(&reply.meta).unwrap().sequence;
        if is_lost {
            b.roll_back(0, old)
        } else {
            b.crash(0)
        }
        b.sides[0].replication.set_loss_policy(LossPolicy::HaltsForClients);
        b.tell();
        assert_eq!(b.try_read(5), (!is_lost).then_some(Ok(2)));
        b.restart(0); // With --accept-loss.
        assert_eq!(b.read(5) == Ok(2), !is_lost);
    }
}

#[test]
fn a_last_replica_that_a_client_exposes_hands_over_to_one_that_missed_nothing() {
    let mut b = Bench::new(2);
    b.min_replicas = 2;
    let old = b.snapshot(0);
    let reply = b.ask_near(0, 5, Some(2), Sequence(0)).expect("acknowledged");
    b.acknowledged = DataMeta::decode(&reply.meta).unwrap().sequence;
    b.roll_back(0, old);
    b.sides[0].replication.set_loss_policy(LossPolicy::Halts);
    b.set(&[(0, InSync), (1, Stale)]);
    assert_eq!(b.try_read(5), None);
    b.set(&[(0, InSync), (1, Learner)]);
    b.set(&[(0, InSync), (1, InSync)]);
    assert_eq!((&b.joined[..], b.complaint()), (&[cs(1)][..], (cs(0), BEHIND)));
    b.expel(0, &[(1, InSync), (0, Stale)]);
    assert_eq!(b.read(5), Ok(2));
}
