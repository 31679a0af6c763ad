//! Compares what the scrub has verified with the next replica of the set, by block checksums and versions. Each replica
//! does so, which closes the ring. Sans-io, and it changes nothing by itself: an outdated replica is left to the chunk's
//! primary, and other differences are reported.
//!
//! Invariant: a difference is reported only if it has outlasted every write that either replica had when it was first
//! seen. Until all writes are committed, replicas may differ.

use super::Piece;
use shards::Timestamp;
use std::net::SocketAddr;
use std::time::Duration;
use wire::compare::Version;
use wire::cs_api::ChunkSet;
use wire::mds_api::ChunkMap;
use wire::{
    BLOCK_BYTES, BlockCrc, BlockCrcs, ChunkId, CsId, DataMeta, FileId, Frame, Head, Kind, Replica, Sequence,
    Status,
};

/// Without the set by then, the rest of the chunk is not compared in this pass. A silent replica is passed over.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for writes in progress to end before a piece is compared again.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Comparisons of one piece. Blocks that are written all the time may differ in each.
const MAX_TRIES: u32 = 4;

/// The checksums and the version of a piece of the local replica, which its data matches.
#[derive(Clone, Debug)]
pub struct Verified {
    pub crcs: BlockCrcs,
    pub version: Version,
}

#[derive(Debug)]
pub enum Step {
    /// Answered by [`Comparison::set_told`].
    AskSet(ChunkId),
    /// To another shard; SumsDone goes to [`Comparison::answered`].
    Send(SocketAddr, Frame),
    /// Answered by [`Comparison::verified`].
    Verify(Piece),
    /// Two replicas differ although their versions say that they have the same writes.
    Diverged { chunk: ChunkId, other: CsId, block: u32 },
}

enum Stage {
    AskingSet(Verified),
    AskingPeer(Verified, CsId),
    Pausing,
    Verifying,
}

struct Work {
    piece: Piece,
    stage: Stage,
    since: Timestamp,
    tries: u32,
    /// Of the last try: the blocks that differed with both checksums, and the highest sequence of both replicas.
    differed: (Vec<(u32, BlockCrc, BlockCrc)>, Sequence),
}

pub struct Comparison {
    me: CsId,
    /// The set of the chunk that is being scrubbed.
    set: Option<ChunkSet>,
    /// The rest of this chunk is left to the next pass.
    skipped: Option<ChunkId>,
    /// Replicas of the chunk that have not answered. The next one in the ring takes the place of each.
    silent: Vec<CsId>,
    work: Option<Work>,
    last_request: u64,
    steps: Vec<Step>,
}

impl Comparison {
    pub fn new(me: CsId) -> Comparison {
        Comparison {
            me,
            set: None,
            skipped: None,
            silent: Vec::new(),
            work: None,
            last_request: 0,
            steps: Vec::new(),
        }
    }

    pub fn take_steps(&mut self) -> Vec<Step> {
        std::mem::take(&mut self.steps)
    }

    /// The scrub waits meanwhile.
    pub fn is_busy(&self) -> bool {
        self.work.is_some()
    }

    /// A pass has ended: the next one asks anew.
    pub fn forget_chunk(&mut self) {
        assert!(!self.is_busy(), "a pass ends before its last comparison");
        (self.set, self.skipped) = (None, None);
        self.silent.clear();
    }

    /// A piece was read: by the scrub, or for [`Step::Verify`]. `None`: it is damaged or deleted.
    pub fn verified(&mut self, piece: Piece, own: Option<Verified>, now: Timestamp) {
        let (tries, differed) = self.work.take().map(|work| (work.tries, work.differed)).unwrap_or_default();
        let Some(own) = own.filter(|_| self.skipped != Some(piece.chunk)) else { return };
        self.work =
            Some(Work { piece, stage: Stage::AskingSet(own), since: now, tries: tries + 1, differed });
        if self.set.as_ref().is_none_or(|set| set.chunk != piece.chunk) {
            self.silent.clear();
        }
        // A difference counts only between replicas that are still in sync.
        match self.set.take().filter(|set| set.chunk == piece.chunk && tries == 0) {
            Some(set) => self.set_told(vec![set], now),
            None => self.steps.push(Step::AskSet(piece.chunk)),
        }
    }

    /// The metadata service has answered; without a set if the chunk is deleted.
    pub fn set_told(&mut self, sets: Vec<ChunkSet>, now: Timestamp) {
        let Some(Work { piece, stage: Stage::AskingSet(own), .. }) = &self.work else { return };
        let (piece, own) = (*piece, own.clone());
        let Some(set) = sets.into_iter().next() else { return self.skip() };
        if set.chunk != piece.chunk {
            return; // The answer about an earlier chunk, which has timed out.
        }
        let ring = set.grant.in_sync().chain(set.grant.in_sync());
        let others = ring.skip_while(|r| r.cs != self.me).skip(1).take_while(|r| r.cs != self.me);
        let is_reachable = |r: &Replica| r.addr.port() != 0 && !self.silent.contains(&r.cs);
        let Some(next) = others.copied().find(is_reachable) else { return self.skip() };
        self.last_request += 1;
        let mut head = Head::new(Kind::Sums, self.last_request);
        (head.chunk, head.epoch) = (piece.chunk, set.epoch);
        head.offset_bytes = piece.first_block * BLOCK_BYTES as u32;
        head.length_bytes = piece.blocks * BLOCK_BYTES as u32;
        self.steps.push(Step::Send(next.addr, Frame::bare(head)));
        self.set = Some(set);
        self.enter(Stage::AskingPeer(own, next.cs), now);
    }

    /// The other replica has answered. `version` is that of the local one by now.
    pub fn answered(&mut self, answer: &Frame, version: Version, now: Timestamp) {
        let is_awaited = |_: &&mut Work| answer.head.request == self.last_request;
        let Some(work) = self.work.as_mut().filter(is_awaited) else { return };
        let Stage::AskingPeer(own, other) = &work.stage else { return };
        let set = self.set.as_ref().expect("the other replica is of this set");
        let blocks = work.piece.blocks as usize;
        let theirs =
            wire::compare::checksums(answer, blocks).ok().flatten().filter(|sums| sums.len() == blocks);
        let Some(theirs) = theirs.filter(|_| answer.head.epoch <= set.epoch) else { return self.skip() };
        let meta = DataMeta::decode(&answer.meta).ok().filter(|_| answer.head.status == Status::Ok);
        let there = meta.as_ref().map(Version::told_by).unwrap_or_default();
        if there.sequence() < own.version.committed || version.sequence() < there.committed {
            self.have_reconciled();
            return self.skip();
        }
        let pairs = (work.piece.first_block..).zip(own.crcs.iter().zip(theirs));
        let pairs = pairs.map(|(block, (mine, theirs))| (block, wire::compare::as_read(*mine), theirs));
        // A lost checksum is damage, which the other replica finds by itself.
        let differing: Vec<_> =
            pairs.filter(|(_, mine, theirs)| mine != theirs && *theirs != crate::store::LOST).collect();
        let (before, last_before) = &work.differed;
        let has_outlasted = own.version.committed.min(there.committed) >= *last_before;
        // The two are not read at the same moment, and a client may write two values in turn. So while the chunk is being
        // written, a difference must be there in every try.
        let differing: Vec<_> = match work.tries {
            1 => differing,
            _ => differing.into_iter().filter(|block| before.contains(block)).collect(),
        };
        let is_at_rest =
            own.version.committed.min(there.committed) >= own.version.sequence().max(there.sequence());
        let is_certain = work.tries > 1 && has_outlasted && (is_at_rest || work.tries == MAX_TRIES);
        if let Some(&(block, ..)) = differing.first().filter(|_| is_certain) {
            self.steps.push(Step::Diverged { chunk: work.piece.chunk, other: *other, block });
            return self.skip();
        }
        if differing.is_empty() || work.tries == MAX_TRIES {
            self.work = None;
            return;
        }
        work.differed = (differing, own.version.sequence().max(there.sequence()));
        self.have_reconciled();
        self.enter(Stage::Pausing, now);
    }

    pub fn on_tick(&mut self, now: Timestamp) {
        let Some(Work { piece, stage, since, .. }) = &self.work else { return };
        match stage {
            Stage::Pausing if now.since(*since) >= RETRY_AFTER => {
                self.steps.push(Step::Verify(*piece));
                self.enter(Stage::Verifying, now);
            }
            Stage::AskingSet(_) if now.since(*since) >= ANSWER_TIMEOUT => self.skip(),
            Stage::AskingPeer(_, other) if now.since(*since) >= ANSWER_TIMEOUT => {
                self.silent.push(*other);
                self.steps.push(Step::Verify(*piece));
                let work = self.work.as_mut().expect("just seen");
                (work.tries, work.differed) = Default::default();
                self.enter(Stage::Verifying, now);
            }
            _ => {}
        }
    }

    fn enter(&mut self, stage: Stage, now: Timestamp) {
        let work = self.work.as_mut().expect("a piece is being compared");
        (work.stage, work.since) = (stage, now);
    }

    fn skip(&mut self) {
        self.skipped = self.work.take().map(|work| work.piece.chunk);
    }

    /// Reads from the primary as a client would. Before it answers, it compares versions and reconciles the tails.
    fn have_reconciled(&mut self) {
        let ChunkSet { chunk, epoch, grant, .. } =
            self.set.clone().expect("replicas of this set were compared");
        let Some(primary) = grant.primary().map(|r| r.addr).filter(|addr| addr.port() != 0) else { return };
        let map = ChunkMap { index: 0, chunk, epoch, grant, file: FileId(0), is_shared: false };
        self.steps.push(Step::Send(primary, map.deciding_read()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shards::Buf;
    use wire::{Epoch, Grant, Role};

    const PIECE: Piece = Piece { chunk: ChunkId(7), first_block: 16, blocks: 2 };

    fn version((last, committed): (u64, u64)) -> Version {
        Version { last_sequence: Sequence(last), committed: Sequence(committed) }
    }

    fn set() -> ChunkSet {
        let replica =
            |n: u16| Replica { cs: CsId(n.into()), addr: ([127, 0, 0, 1], n).into(), role: Role::InSync };
        let grant = Grant { replicas: (1..=3).map(replica).collect(), min_replicas: 2 };
        ChunkSet {
            chunk: PIECE.chunk,
            epoch: Epoch(1),
            grant,
            in_sync_until: Vec::new(),
            below_minimum_since: None,
        }
    }

    /// The last of three replicas, whose second block has the checksum 2, compares it with that of the first. Returns the
    /// steps that follow.
    fn compare(c: &mut Comparison, own: (u64, u64), theirs: (u64, u64), crc: u32) -> Vec<Step> {
        let now = Timestamp(0);
        let crcs = |second| [BlockCrc(1), BlockCrc(second)].into_iter().collect();
        c.verified(PIECE, Some(Verified { crcs: crcs(2), version: version(own) }), now);
        c.set_told(vec![set()], now);
        let Some(Step::Send(to, asked)) = c.take_steps().pop() else { panic!("nothing is asked") };
        assert_eq!((to.port(), asked.head.kind), (1, Kind::Sums));
        let head = asked.head.reply(Kind::SumsDone, Status::Ok);
        c.answered(&Frame::data(head, &version(theirs).tell(crcs(crc)), Buf::empty()), version(own), now);
        c.on_tick(now.after(RETRY_AFTER));
        c.take_steps()
    }

    fn tries_again(steps: &[Step]) -> bool {
        matches!(steps, [Step::Send(_, read), Step::Verify(PIECE)] if read.head.kind == Kind::Read)
    }

    #[test]
    fn equal_replicas_need_nothing() {
        let mut c = Comparison::new(CsId(3));
        assert!(compare(&mut c, (5, 5), (6, 5), 2).is_empty() && !c.is_busy());
    }

    #[test]
    fn a_difference_that_outlasts_all_writes_is_reported() {
        let mut c = Comparison::new(CsId(3));
        assert!(tries_again(&compare(&mut c, (5, 5), (6, 5), 9)));
        assert!(tries_again(&compare(&mut c, (5, 5), (6, 5), 9)), "the write may be on its way");
        let steps = compare(&mut c, (6, 6), (6, 6), 9);
        assert!(matches!(steps[..], [Step::Diverged { other: CsId(1), block: 17, .. }]), "{steps:?}");
        assert!(!c.is_busy());
    }

    #[test]
    fn a_block_that_is_written_all_the_time_is_not_reported() {
        let mut c = Comparison::new(CsId(3));
        assert!(tries_again(&compare(&mut c, (1, 1), (2, 1), 10)));
        assert!(compare(&mut c, (9, 9), (10, 9), 30).is_empty() && !c.is_busy());
    }

    #[test]
    fn a_block_that_is_written_with_two_values_in_turn_is_not_reported() {
        let mut c = Comparison::new(CsId(3));
        assert!(tries_again(&compare(&mut c, (1, 1), (2, 1), 9)));
        assert!(tries_again(&compare(&mut c, (5, 5), (6, 5), 9)));
        assert!(compare(&mut c, (9, 9), (9, 9), 2).is_empty() && !c.is_busy());
    }

    #[test]
    fn a_difference_in_a_chunk_that_never_rests_is_reported() {
        let mut c = Comparison::new(CsId(3));
        for n in 1..u64::from(MAX_TRIES) {
            assert!(tries_again(&compare(&mut c, (n, n), (n + 1, n), 9)));
        }
        assert!(matches!(compare(&mut c, (9, 9), (10, 9), 9)[..], [Step::Diverged { block: 17, .. }]));
    }

    #[test]
    fn a_silent_replica_is_passed_over_and_a_late_set_is_ignored() {
        let (mut c, now) = (Comparison::new(CsId(3)), Timestamp(0));
        let own = || Some(Verified { crcs: BlockCrcs::new(), version: Version::default() });
        c.verified(PIECE, own(), now);
        c.set_told(vec![ChunkSet { chunk: ChunkId(6), ..set() }], now);
        c.set_told(vec![set()], now);
        for port in [1, 2] {
            assert!(matches!(c.take_steps().pop(), Some(Step::Send(to, _)) if to.port() == port));
            c.on_tick(now.after(ANSWER_TIMEOUT));
            assert!(matches!(c.take_steps()[..], [Step::Verify(PIECE)]));
            c.verified(PIECE, own(), now);
        }
        assert!(c.take_steps().is_empty() && !c.is_busy());
    }

    #[test]
    fn an_outdated_replica_is_left_to_the_primary_even_where_it_is_equal() {
        for (own, theirs) in [((5, 5), (4, 4)), ((4, 4), (5, 5))] {
            let steps = compare(&mut Comparison::new(CsId(3)), own, theirs, 2);
            assert!(matches!(&steps[..], [Step::Send(_, read)] if read.head.kind == Kind::Read), "{steps:?}");
        }
    }
}
