//! Backfill of learners. A returned replica gets what was written since it left, and the current contents of what it had
//! not committed. Any other learner gets everything. docs/internals/catch-up.md explains why that is enough.
//!
//! Invariants:
//! - a block of a learner is only ever replaced by what the primary has there. Until then it may
//!   be the last good copy, which block repair can fetch;
//! - a learner's version rises only with the no-op write that follows the last piece.

use super::context::Context;
use super::copy::{self, COPIES_AT_ONCE};
use super::flights::{Cargo, CopyReason, Flight, Flights};
use super::prepare::Preparation;
use super::reconcile::Reconciliation;
use super::set::ReplicaSet;
use super::sharing::Offer;
use crate::disk_time::{Share, TimeSlices};
use crate::ranges::{count, merged, overlaps, pieces, split_held};
use crate::store::{MAX_CHUNK_BYTES, PAGE_BLOCKS};
use shards::Timestamp;
use shards::mutant::{Mutant, on};
use smallvec::smallvec;
use std::net::SocketAddr;
use std::ops::Range;
use wire::time_slice::TimeSlice;
use wire::{BLOCK_BYTES, ChunkId, CsId, Head, Prepared, Role, Sequence, TailEntry};

/// How a learner is backfilled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum BackfillKind {
    /// It has everything up to the epoch at which it left.
    CatchUp,
    /// It has all that was ever acknowledged: what it lacks was never more than a tail.
    Reinstate,
    /// It may hold anything: all of it is overwritten.
    Overwrite,
    /// It holds nothing. A discard of the whole chunk comes first: in its tail, that shows an incomplete backfill.
    Full,
}

/// A piece that a learner lacks.
struct Piece {
    blocks: Range<u32>,
    to: SocketAddr,
}

/// What a learner must be sent.
#[derive(PartialEq, Eq, Debug)]
struct Plan {
    kind: BackfillKind,
    /// Blocks to clear before anything is copied.
    clear: Vec<Range<u32>>,
    copy: Vec<Range<u32>>,
}

/// All blocks of the largest chunk.
pub(super) const EVERYTHING: Range<u32> = 0..(MAX_CHUNK_BYTES / BLOCK_BYTES as u64) as u32;

/// A learner that was emptied and not completely backfilled since has a tail that covers the whole chunk.
pub(super) fn was_emptied(learner: &Prepared) -> bool {
    learner.tail.iter().map(TailEntry::blocks).any(|t| t.start == 0 && t.end >= EVERYTHING.end)
}

/// Below the minimum, writes wait until one more replica is in sync.
pub(super) fn share_of(set: &ReplicaSet) -> Share {
    if set.lacks_minimum() { Share::ALL } else { set.share }
}

impl Plan {
    fn emptied(allocated: &[Range<u32>]) -> Plan {
        Plan { kind: BackfillKind::Full, clear: vec![EVERYTHING], copy: allocated.to_vec() }
    }

    /// Replaces everything that the learner holds.
    fn whole(learner: &Prepared, allocated: &[Range<u32>]) -> Plan {
        if learner.last_sequence == Sequence(0) || on(Mutant::EmptyBeforeBackfill) {
            return Plan::emptied(allocated);
        }
        // Requests wait until the large holes are cleared. Those within a map page are found by the copies.
        let pages = |r: &Range<u32>| r.start / PAGE_BLOCKS * PAGE_BLOCKS..r.end.next_multiple_of(PAGE_BLOCKS);
        let (copy, clear) = split_held(&[EVERYTHING], &merged(allocated.iter().map(pages).collect()));
        Plan { kind: BackfillKind::Overwrite, clear, copy }
    }

    /// `written`: what may have changed since the learner left, if known. `allocated`: what this replica holds.
    fn new(
        written: Option<Vec<Range<u32>>>,
        missed_nothing: bool,
        learner: &Prepared,
        allocated: &[Range<u32>],
    ) -> Plan {
        let full = Plan::whole(learner, allocated);
        // A copy that never stored anything is new, and may replace a lost one.
        let Some(mut lacks) = written.filter(|_| learner.last_sequence > Sequence(0) && !learner.damaged)
        else {
            return full;
        };
        if on(Mutant::CatchUpForgetsUnit) {
            lacks.pop();
        }
        if !on(Mutant::CatchUpIgnoresTail) {
            lacks.extend(learner.tail.iter().map(TailEntry::blocks));
        }
        let (copy, clear) = split_held(&merged(lacks), allocated);
        if missed_nothing && !was_emptied(learner) {
            return Plan { kind: BackfillKind::Reinstate, clear, copy };
        }
        if count(&copy) == count(allocated) && !copy.is_empty() {
            return full;
        }
        Plan { kind: BackfillKind::CatchUp, clear, copy }
    }
}

/// The learners of one activation that are not complete, and what they lack.
#[derive(Default)]
pub(super) struct Backfill {
    learners: Vec<(SocketAddr, BackfillKind)>,
    /// It comes before the pieces.
    offer: Option<Box<Offer>>,
    /// The last piece is sent next.
    pieces: Vec<Piece>,
    /// The next piece waits for overlapping writes in flight. New ones wait for it, as it might otherwise never start.
    is_blocked: bool,
    /// The sequence of the no-op write that follows the last piece.
    no_op: Option<u64>,
    /// Boxed, because most chunks have no learner.
    slices: Option<Box<TimeSlices>>,
}

impl Backfill {
    /// `joined`: the learners that are complete.
    pub fn new(set: &ReplicaSet, joined: &[CsId]) -> Backfill {
        let learners =
            set.grant.replicas.iter().filter(|r| r.role == Role::Learner && !joined.contains(&r.cs));
        Backfill { learners: learners.map(|r| (r.addr, BackfillKind::Full)).collect(), ..Backfill::default() }
    }

    pub fn is_done(&self) -> bool {
        self.learners.is_empty()
    }

    pub fn learners(&self) -> impl Iterator<Item = SocketAddr> {
        self.learners.iter().map(|(addr, _)| *addr)
    }

    pub fn kind_of(&self, peer: SocketAddr) -> Option<BackfillKind> {
        self.learners.iter().find(|(addr, _)| *addr == peer).map(|(_, kind)| *kind)
    }

    pub fn has_learner(&self, peer: SocketAddr) -> bool {
        self.kind_of(peer).is_some()
    }

    /// Whether a peer lacks data that is older than the writes which it is sent now.
    pub fn is_incomplete(&self, peer: SocketAddr) -> bool {
        self.has_learner(peer) && self.no_op.is_none()
    }

    /// A learner gets no watermark: if the backfill is interrupted, its tail must still cover everything that it may hold.
    pub fn watermark_for(&self, peer: SocketAddr, committed: Sequence) -> Sequence {
        if self.has_learner(peer) { Sequence(0) } else { committed }
    }

    /// Whether a write to these blocks must wait for the next piece.
    pub fn goes_first(&self, blocks: &Range<u32>) -> bool {
        self.is_blocked
            && (self.offer.is_some() || self.pieces.last().is_some_and(|next| overlaps(&next.blocks, blocks)))
    }

    pub fn explain(&self) -> String {
        format!("learners {:?} to backfill {}", self.learners, self.pieces.len())
    }

    /// Decides what to send to each learner. What it must not hold is cleared with the reconciliation, so that no
    /// client's write comes first. `tails`: of all replicas in sync.
    pub fn plan(
        &mut self,
        cx: &mut Context,
        set: &ReplicaSet,
        answers: &Preparation,
        tails: &[Range<u32>],
        allocated: &[Range<u32>],
        reconciliation: &mut Reconciliation,
    ) {
        if !set.is_from_mds {
            return; // Only the metadata service knows what a learner has. Its answer begins another activation.
        }
        for (to, planned) in &mut self.learners {
            let (to, cs) = (
                *to,
                set.secondaries(cx.rules.me).find(|r| r.addr == *to).expect("a learner is a member").cs,
            );
            let missed_nothing = set.missed_nothing(cs);
            let written = set.left_at(cs).and_then(|until| cx.written.after(set.chunk, until));
            let written = written.or_else(|| missed_nothing.then(|| tails.to_vec()));
            let Plan { kind, clear, copy } =
                Plan::new(written, missed_nothing, &answers.answer_of(to).state, allocated);
            tracing::debug!(
                chunk = set.chunk.0,
                cs = cs.0,
                ?kind,
                blocks = count(&copy),
                "backfilling a learner"
            );
            clear.into_iter().for_each(|blocks| reconciliation.clear(blocks, smallvec![to]));
            if !on(Mutant::JoinUnfilled) {
                let pieces = pieces(copy, cx.pace.piece_blocks(cx.store.is_flash()));
                self.pieces.extend(pieces.into_iter().map(|blocks| Piece { blocks, to }));
            }
            *planned = kind;
            match kind {
                BackfillKind::CatchUp | BackfillKind::Reinstate => cx.stats.catch_ups += 1,
                BackfillKind::Overwrite | BackfillKind::Full => cx.stats.full_copies += 1,
            }
        }
        self.pieces.reverse();
    }

    /// Follows [`Backfill::plan`]: a learner that is sent everything may find extents in these related clones.
    pub fn plan_offer(&mut self, related_clones: &[ChunkId], answers: &Preparation) {
        if let [(to, BackfillKind::Full | BackfillKind::Overwrite)] = self.learners[..]
            && !related_clones.is_empty()
            && !self.pieces.is_empty()
            && !answers.answer_of(to).state.damaged
        {
            self.offer = Some(Box::new(Offer { to, related_clones: related_clones.to_vec() }));
        }
    }

    /// A learner has taken these blocks from its related clones.
    pub fn skip(&mut self, learner: SocketAddr, taken: &[Range<u32>]) {
        for Piece { blocks, to } in std::mem::take(&mut self.pieces) {
            let (_, left) = split_held(&[blocks], if to == learner { taken } else { &[] });
            self.pieces.extend(left.into_iter().rev().map(|blocks| Piece { blocks, to }));
        }
    }

    /// Starts the offer, the next pieces, and then the no-op write. Returns whether the learners are complete.
    pub fn advance(&mut self, cx: &mut Context, set: &ReplicaSet, flights: &mut Flights) -> bool {
        if self.offer.is_some() {
            self.is_blocked = !flights.is_empty();
            self.offer
                .take_if(|_| flights.is_empty())
                .into_iter()
                .for_each(|offer| offer.start(cx, set, flights));
            return false;
        }
        let mut in_flight = flights.values().filter(|flight| flight.is_backfill()).count();
        while let Some(next) = self.pieces.last().filter(|_| in_flight < COPIES_AT_ONCE) {
            let now = cx.io.now();
            let share = share_of(set);
            let slices = self.slices.get_or_insert_default();
            let slice = slices.next(share, in_flight, now);
            let load = cx.disk_load();
            if !self.is_blocked && !cx.pace.may_read(share, slice, load, cx.io) {
                cx.agenda.paced.insert(set.chunk);
                return false;
            }
            self.is_blocked = flights.overlap(&next.blocks) && !on(Mutant::FillWithoutLock);
            if self.is_blocked {
                return false;
            }
            assert!(self.no_op.is_none(), "a piece follows the no-op write of its backfill");
            let Piece { blocks, to } = self.pieces.pop().expect("just seen");
            slices.begin(now);
            cx.pace.read_begins(blocks.len() as u64 * BLOCK_BYTES as u64, now);
            copy::start(cx, set, flights, blocks, smallvec![to], CopyReason::Backfill);
            in_flight += 1;
        }
        match self.no_op {
            _ if in_flight > 0 => false,
            Some(no_op) => !flights.contains(no_op),
            // The pieces have sequences that only the learners know, and a learner may have needed none.
            None => {
                self.no_op = Some(flights.last_sequence() + 1);
                copy::start_no_op(cx, set, flights, self);
                false
            }
        }
    }

    /// A learner has stored a piece.
    #[cold]
    pub fn answered(&mut self, answer: &Head, now: Timestamp) {
        let Some(slice) = TimeSlice::of(answer) else { return };
        self.slices.iter_mut().for_each(|slices| slices.answered(slice, COPIES_AT_ONCE, now));
    }

    /// A piece has turned out to contain holes. `runs`: its parts, and whether each is a hole.
    pub fn split(
        &mut self,
        cx: &mut Context,
        set: &ReplicaSet,
        flights: &mut Flights,
        runs: Vec<(Range<u32>, bool)>,
        to: SocketAddr,
        reason: CopyReason,
    ) {
        match &runs[..] {
            [_] if self.kind_of(to) == Some(BackfillKind::Full) => {} // The learner was emptied before.
            [(hole, _)] => copy::send_holes(cx, set, flights, hole.clone(), smallvec![to], reason),
            _ => self.pieces.extend(runs.into_iter().rev().map(|(blocks, _)| Piece { blocks, to })),
        }
    }

    /// A piece can't be read here. Returns whether the backfill goes on: for a learner that missed nothing, the piece is
    /// repeated in smaller ones, down to single blocks. The learner keeps its own version of those, because nothing newer
    /// was acknowledged.
    pub fn piece_failed(&mut self, piece: Flight) -> bool {
        let Cargo::Copy { to, .. } = &piece.cargo else { unreachable!("a piece is a copy") };
        let (to, Range { start, end }) = (to[0], piece.blocks);
        if self.kind_of(to) != Some(BackfillKind::Reinstate) {
            self.is_blocked = false;
            return false;
        }
        let middle = start.midpoint(end);
        if middle > start {
            self.pieces.extend([start..middle, middle..end].map(|blocks| Piece { blocks, to }));
        }
        true
    }
}

#[cfg(test)]
#[allow(clippy::single_range_in_vec_init)] // These are really lists of ranges.
mod tests {
    use super::*;

    fn learner(tail: &[Range<u32>]) -> Prepared {
        let entry = |r: &Range<u32>| TailEntry {
            sequence: Sequence(9),
            first_block: r.start,
            block_count: r.end - r.start,
        };
        Prepared { last_sequence: Sequence(9), tail: tail.iter().map(entry).collect(), ..Prepared::default() }
    }

    #[test]
    fn a_returned_replica_gets_what_it_lacks() {
        let plan = |written: Option<Vec<_>>, tail: &[_]| {
            Plan::new(written, false, &learner(tail), &[0..64, 128..160])
        };
        let caught_up = plan(Some(vec![16..32, 64..80]), &[30..40, 200..201]);
        assert_eq!(caught_up.kind, BackfillKind::CatchUp);
        assert_eq!(caught_up.copy, [16..40]);
        assert_eq!(caught_up.clear, [64..80, 200..201], "holes here");
        let nothing = plan(Some(vec![]), &[]);
        assert!(nothing.kind == BackfillKind::CatchUp && nothing.copy.is_empty() && nothing.clear.is_empty());
    }

    #[test]
    fn what_can_not_be_proven_is_copied_whole() {
        let allocated = [0..64, 128..160];
        let full = |written: Option<Vec<_>>, learner: &Prepared| {
            let plan = Plan::new(written, false, learner, &allocated);
            match learner.last_sequence {
                Sequence(0) => {
                    plan.kind == BackfillKind::Full && plan.copy == allocated && plan.clear == [0..65536]
                }
                _ => {
                    plan.kind == BackfillKind::Overwrite
                        && plan.copy == [0..512]
                        && plan.clear == [512..65536]
                }
            }
        };
        assert!(full(None, &learner(&[])), "nobody knows what was written");
        assert!(full(Some(vec![]), &Prepared::default()), "it held nothing");
        assert!(full(Some(vec![]), &Prepared { damaged: true, ..learner(&[]) }));
        assert!(full(Some(vec![0..64]), &learner(&[100..200])), "all of it anyway");
    }

    #[test]
    fn one_that_missed_nothing_is_not_emptied() {
        let plan = |learner: &Prepared| Plan::new(Some(vec![0..64]), true, learner, &[0..64, 128..160]);
        let whole = plan(&learner(&[100..200]));
        assert_eq!((whole.kind, &whole.copy[..]), (BackfillKind::Reinstate, &[0..64, 128..160][..]));
        assert_eq!(whole.clear, [100..128, 160..200]);
        assert_eq!(plan(&Prepared::default()).kind, BackfillKind::Full, "its copy was lost");
        assert_eq!(plan(&learner(&[0..65536])).kind, BackfillKind::Overwrite, "it was emptied before");
        assert_eq!(plan(&Prepared { damaged: true, ..learner(&[]) }).kind, BackfillKind::Overwrite);
    }
}
