//! Damaged blocks are replaced one by one, from any replica that has them.

use super::*;

/// Replica `n` has damaged the first block of unit `2 + n`, whose blocks have the value `70 + n`.
fn each_damaged_elsewhere() -> Bench {
    let mut b = Bench::new(3);
    for n in 0..3 {
        b.write(first_damaged(n)..first_damaged(n) + EXTENT_BLOCKS, 70 + n as u8);
    }
    b.write(0..1, 1);
    b.tick();
    (0..3).for_each(|n| b.damage(n, 70 + n as u8, 1));
    b
}

fn first_damaged(n: usize) -> u32 {
    (2 + n as u32) * EXTENT_BLOCKS
}

impl Bench {
    /// As the scrub does it.
    fn verify(&mut self, n: usize, first_block: u32) {
        let Side { replication, store, io } = &mut self.sides[n];
        replication.scrub(Piece { chunk: CHUNK, first_block, blocks: 128 }, store, io);
        self.run();
    }

    /// A replica restarts with both places of its first map page damaged.
    fn lose_first_map_page(&mut self, n: usize) {
        self.restart(n);
        self.restart(n);
        let disk = self.sides[n].io.disk();
        for place in 0..2 {
            assert!(disk.flip_bit("shard-000/maps", place * BLOCK_BYTES as u64 + 100, 3));
        }
    }
}

#[test]
fn replicas_that_are_damaged_in_different_blocks_repair_each_other_and_stay_in_sync() {
    let mut b = each_damaged_elsewhere();
    b.sent = vec![0; 3];
    assert_eq!(b.read(first_damaged(0)), Err(Status::Busy), "the client asks again");
    assert_eq!(b.read(first_damaged(0)), Ok(70));
    b.verify(1, 0);
    b.verify(2, 0);
    b.assert_equal();
    assert_eq!((b.damaged, b.sent.iter().sum()), (0, 3 * BLOCK_BYTES), "only these blocks are sent");
}

#[test]
fn a_block_that_only_a_damaged_stale_replica_has_is_not_given_up() {
    let mut b = each_damaged_elsewhere();
    b.away.insert(2);
    // Both others have left because of their damage.
    b.set(&[(0, InSync), (1, Stale), (2, Stale)]);
    b.until.clear();
    b.set(&[(0, InSync), (1, Learner), (2, Stale)]);
    assert_eq!((&b.joined[..], b.damaged, b.gone.len()), (&[cs(1)][..], 0, 0));
    b.assert_equal();
}

#[test]
fn a_donor_that_is_back_is_asked_before_blocks_are_given_up() {
    let mut b = each_damaged_elsewhere();
    b.sides.push(Side::open(3, TestIo::new(9)));
    b.away.extend([1, 2]);
    b.set(&[(0, InSync), (3, Learner), (1, Stale), (2, Stale)]);
    b.nobody_else_can_lead();
    b.away.remove(&2);
    b.allow_loss();
    assert_eq!((b.read(first_damaged(0)), &b.joined[..], b.gone.len()), (Ok(70), &[cs(3)][..], 0));
}

#[test]
fn an_older_block_of_a_stale_replica_repairs_nothing() {
    let mut b = Bench::new(2);
    b.set(&[(0, InSync), (1, Stale)]);
    b.write(32..48, 77);
    b.damage(0, 77, 1);
    assert_eq!((b.read(32), b.read(32), b.damaged), (Err(Status::Busy), Err(Status::Busy), 1));
}

#[test]
fn a_repair_does_not_undo_a_write_that_overtakes_it() {
    let mut b = Bench::new(3);
    b.write(32..48, 77);
    b.damage(1, 77, 2);
    b.late_line = Some((0, 1));
    b.verify(1, 0);
    b.late_line = None;
    b.write(32..33, 78);
    b.arrive_late();
    assert_eq!(b.sides[1].contents()[32..34], [78, 77]);
}

#[test]
fn blocks_whose_checksums_are_lost_come_from_a_replica_of_the_same_version_only() {
    for is_outdated in [false, true] {
        let mut b = Bench::new(2);
        assert!(b.change(16..40, None), "holes are restored as holes");
        if is_outdated {
            b.tick();
            b.set(&[(0, InSync), (1, Stale)]);
        }
        b.write(3..4, 2);
        b.write(600..601, 2);
        b.tick();
        b.lose_first_map_page(0);
        b.tell();
        assert_eq!(b.read(3), Err(Status::Busy));
        if is_outdated {
            assert_eq!((b.read(3), b.damaged), (Err(Status::Busy), 1));
        } else {
            assert_eq!((b.read(3), b.read(20), b.damaged), (Ok(2), Ok(0), 0));
            b.assert_equal();
        }
    }
}

#[test]
fn a_backfill_that_breaks_off_has_destroyed_nothing() {
    for frames in 0..20 {
        let mut b = each_damaged_elsewhere();
        b.set(&[(0, InSync), (1, Stale), (2, Stale)]);
        b.until.clear();
        b.frames_left = frames;
        b.set(&[(0, InSync), (1, Learner), (2, Stale)]);
        b.frames_left = usize::MAX;
        b.set(&[(1, InSync), (0, Stale), (2, Stale)]);
        assert_eq!((b.read(first_damaged(0)), b.read(600)), (Ok(70), Ok(1)), "after {frames} frames");
    }
}

#[test]
fn a_donor_refuses_requests_that_are_no_pieces() {
    let mut b = Bench::new(1);
    for (offset_bytes, length_bytes) in
        [(0, 0), (1, 4096), (0, 2 << 20), (256 << 20, 4096), (0xffff_f000, 8192)]
    {
        let head = Head { chunk: CHUNK, offset_bytes, length_bytes, ..Head::new(Kind::Fetch, 1) };
        let Side { replication, store, io } = &mut b.sides[0];
        replication.on_request(CLIENT, Frame::bare(head), store, io);
        b.run();
        assert_eq!(b.replies.pop().expect("an answer").head.status, Status::BadRequest);
    }
}

#[test]
fn an_idle_server_scrubs_once_in_each_period() {
    let mut b = Bench::new(1);
    let (store, period) = (&b.sides.remove(0).store, Duration::from_secs(3600));
    let mut scrub = crate::scrub::Scrub::new(Duration::ZERO, None);
    scrub.set_period(period);
    for second in 0..3 * period.as_secs() {
        let pauses = scrub.pauses(second * 1000);
        if let Some(piece) = scrub.next(Timestamp(0).after(Duration::from_secs(second)), store, pauses) {
            scrub.done(piece, false);
        }
        if second % 1000 == 999 {
            scrub = crate::scrub::Scrub::new(Duration::ZERO, Some(&scrub.save())); // It restarts.
            scrub.set_period(period);
        }
    }
    assert_eq!(scrub.progress().passes, 3);
}

#[test]
fn a_learner_with_an_unreadable_map_page_is_backfilled_although_the_page_begins_with_holes() {
    let mut b = Bench::new(2);

    assert!(b.change(0..496, None));
    b.tick();
    b.restart(1);
    b.restart(1); // Now no map page is in memory.
    b.sides[1].io.fault(FaultRule::next(FaultOn::Read, "shard-000/maps", FaultEffect::Eio).times(u32::MAX));
    for _ in 0..2 {
        b.set(&[(0, InSync), (1, Stale)]);
        b.until.clear();
        b.set(&[(0, InSync), (1, Learner)]);
    }
    assert_eq!(b.joined.last(), Some(&cs(1)));
    b.assert_equal();
}
