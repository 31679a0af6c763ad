//! Reads at secondaries.

use super::*;

const REFUSED: Result<u8, Status> = Err(Status::NotPrimary);

impl Bench {
    /// A marked request for one block, to any replica. `None`: it waits.
    pub(super) fn ask_near(
        &mut self,
        n: usize,
        block: u32,
        value: Option<u8>,
        watermark: Sequence,
    ) -> Option<Frame> {
        let mut head = Head::new(if value.is_some() { Kind::Write } else { Kind::Read }, 1);
        (head.chunk, head.epoch, head.flags) = (CHUNK, self.epoch, flags::GRANT | flags::NEAR);
        (head.offset_bytes, head.length_bytes) = (block * BLOCK, BLOCK);
        let data = value.map_or_else(Vec::new, |value| vec![value; BLOCK_BYTES]);
        let (grant, crcs) = (Some(self.grant.clone()), block_crcs(&data).collect());
        let meta = DataMeta { lease: self.lease, committed: watermark, grant, crcs, ..DataMeta::default() };
        let Side { replication, store, io } = &mut self.sides[n];
        replication.on_request(CLIENT, Frame::data(head, &meta, Buf::from_slice(&data)), store, io);
        self.run();
        self.replies.pop()
    }

    /// The watermark in the primary's answer to a read or write of a block.
    fn watermark_after(&mut self, block: u32, value: Option<u8>) -> Sequence {
        let reply = self.ask_near(self.primary(), block, value, Sequence(0)).expect("an answer");
        DataMeta::decode(&reply.meta).expect("metadata").committed
    }

    fn read_at(&mut self, n: usize, block: u32, watermark: Sequence) -> Result<u8, Status> {
        let reply = self.ask_near(n, block, None, watermark).expect("a secondary answers at once");
        if reply.head.status == Status::Ok { Ok(reply.payload[0]) } else { Err(reply.head.status) }
    }
}

#[test]
fn a_secondary_returns_an_acknowledged_write_without_asking_anybody() {
    let mut b = Bench::new(3);
    let watermark = b.watermark_after(5, Some(2));
    b.away.insert(0);
    assert_eq!([1, 2].map(|n| b.read_at(n, 5, watermark)), [Ok(2), Ok(2)]);
    assert_eq!(b.read_at(1, 5, Sequence(0)), REFUSED, "the client has not asked the primary");
    let write = b.ask_near(1, 5, Some(3), watermark).expect("an answer");
    assert_eq!(write.head.status, Status::NotPrimary);
}

#[test]
fn a_secondary_does_not_return_a_write_that_another_replica_lacks() {
    let mut b = Bench::new(3);
    let watermark = b.watermark_after(0, None);
    b.late_line = Some((0, 2));
    assert!(!b.change(5..6, Some(2)));
    assert_eq!([1, 2].map(|n| b.read_at(n, 5, watermark)), [REFUSED, Ok(1)]);
    assert_eq!(b.read_at(1, 6, watermark), Ok(1), "other blocks are served");
    b.arrive_late();
    b.tick();
    assert_eq!([1, 2].map(|n| b.read_at(n, 5, watermark)), [Ok(2), Ok(2)]);
}

#[test]
fn a_read_behind_an_unfinished_write_is_refused_when_it_ends() {
    let mut b = Bench::new(3);
    let watermark = b.watermark_after(0, None);
    b.late_line = Some((0, 1));
    b.away.insert(2);
    assert!(!b.change(5..6, Some(2)));
    let forward = b.on_the_way.pop().expect("the write is on its way");
    b.arrive(forward);
    assert_eq!(b.read_at(1, 5, watermark), REFUSED);
}

#[test]
fn a_new_holder_gets_no_watermark_while_a_write_of_the_last_one_is_unfinished() {
    let mut b = Bench::new(3);
    b.late_line = Some((0, 2));
    assert!(!b.change(5..6, Some(2)));
    assert!(b.watermark_after(0, None) > Sequence(0));
    b.lease = LeaseId(2);
    assert_eq!(b.watermark_after(0, None), Sequence(0));
    b.arrive_late();
    assert!(b.watermark_after(0, None) > Sequence(0));
}

#[test]
fn a_restarted_secondary_answers_only_after_it_was_found_current() {
    for is_old_copy in [false, true] {
        let mut b = Bench::new(3);
        let watermark = b.watermark_after(0, None);
        let old = b.sides[1].io.disk().clone();
        b.write(5..6, 2);
        b.tick();
        if is_old_copy {
            *b.sides[1].io.disk() = old;
        }
        b.restart(1);
        assert_eq!(b.read_at(1, 5, watermark), REFUSED);
        let Side { replication, store, io } = &mut b.sides[0];
        replication.peer_reconnects(addr(1), store, io);
        b.try_read(0);
        b.tick();
        assert_eq!(b.read_at(1, 5, watermark), if is_old_copy { REFUSED } else { Ok(2) });
    }
}

#[test]
fn a_learner_answers_no_read() {
    let mut b = Bench::new(3);
    b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
    b.set(&[(0, InSync), (1, InSync), (2, Learner)]);
    b.tick();
    let watermark = b.watermark_after(0, None);
    assert_eq!([1, 2].map(|n| b.read_at(n, 5, watermark)), [Ok(1), REFUSED]);
}

#[test]
fn a_marked_write_is_not_acknowledged_without_a_replica_of_its_epoch() {
    let mut b = Bench::new(3);
    b.away.insert(2);
    assert_eq!(b.ask_near(0, 5, Some(2), Sequence(0)), None);
    b.set(&[(0, InSync), (1, InSync), (2, Stale)]);
    assert_eq!(b.replies.pop().map(|reply| reply.head.status), Some(Status::OldEpoch));
}
