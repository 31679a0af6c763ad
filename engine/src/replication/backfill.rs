//! Backfill of learners. A returned replica gets what was written since it left, and the current contents of what it had
//! not committed. Any other learner gets everything. docs/internals/catch-up.md explains why that is enough.
//!
//! Invariant, from feature level 2 on: a block of a learner is only ever replaced by what the primary has there. Until then it may be the last good
//! copy, which block repair can fetch.

use super::flights::Peers;
use super::reconcile::{COPIES_AT_ONCE, tail_blocks};
use super::{Action, Replication};
use crate::ranges::{count, merged, overlaps, pieces, split_held};
use crate::store::{MOST_CHUNK_BYTES, PAGE_BLOCKS, Store};
use shards::Io;
use shards::sabotage::{Sabotage, on};
use shards::sorted::{SortedMap as BTreeMap, SortedSet as BTreeSet};
use std::net::SocketAddr;
use std::ops::Range;
use wire::cs_api::CsRequest;
use wire::{BLOCK_BYTES, ChunkId, CsId, Epoch, FeatureLevel, Prepared, Sequence};

/// How a learner is filled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum BackfillKind {
    /// It has everything up to the epoch at which it left.
    CatchUp,
    /// It has all that was ever acknowledged: what it lacks was never more than a tail.
    Reinstate,
    /// It may hold anything: all of it is overwritten.
    Overwrite,
    /// It holds nothing, or the feature level is 1. A discard of the whole chunk comes first: in its tail, that shows an incomplete backfill.
    Full,
}

/// A piece that a learner lacks.
pub(super) struct Fill {
    pub blocks: Range<u32>,
    pub to: SocketAddr,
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
pub(super) const EVERYTHING: Range<u32> = 0..(MOST_CHUNK_BYTES / BLOCK_BYTES as u64) as u32;

/// A learner that was emptied and not completely backfilled since has a tail that covers the whole chunk.
pub(super) fn was_emptied(learner: &Prepared) -> bool {
    tail_blocks(&learner.tail).iter().any(|t| t.start == 0 && t.end >= EVERYTHING.end)
}

impl Plan {
    fn emptied(allocated: &[Range<u32>]) -> Plan {
        Plan { kind: BackfillKind::Full, clear: vec![EVERYTHING], copy: allocated.to_vec() }
    }

    /// Replaces everything that the learner holds.
    fn whole(learner: &Prepared, allocated: &[Range<u32>]) -> Plan {
        if learner.last_sequence == Sequence(0) || on(Sabotage::EmptyBeforeBackfill) {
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
        if on(Sabotage::CatchUpForgetsUnit) {
            lacks.pop();
        }
        if !on(Sabotage::CatchUpIgnoresTail) {
            lacks.extend(tail_blocks(&learner.tail));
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

impl Replication {
    /// Decides what to send to each learner, after all have answered Prepare. What it must not hold is cleared before
    /// the chunk becomes active, so that no client's write comes first. `tails`: of all replicas in sync.
    pub(super) fn plan_backfills(&mut self, chunk: ChunkId, tails: &[Range<u32>], allocated: &[Range<u32>]) {
        let Some(known) = self.chunks.get_mut(&chunk) else { return };
        let missed_nothing = |until: Epoch| known.missed_nothing(until);
        let missed: BTreeSet<CsId> = known
            .in_sync_until
            .iter()
            .filter(|(_, until)| missed_nothing(*until))
            .map(|(cs, _)| *cs)
            .collect();
        let Some(primary) = known.primary.as_mut() else { return };
        if !known.told && !primary.learners.is_empty() {
            return; // Only the metadata service knows what a learner has. It was asked (`knows_its_learners`).
        }
        let (mut to_backfill, mut learners) = (Vec::new(), BTreeMap::new());
        for replica in known.grant.replicas.iter().filter(|r| primary.learners.contains_key(&r.addr)) {
            let answer = &primary.prepared[&replica.addr].state;
            let left =
                known.in_sync_until.iter().find(|(cs, until)| *cs == replica.cs && *until < known.epoch);
            let missed_nothing = left.is_some() && missed.contains(&replica.cs);
            let written = left.and_then(|(_, until)| self.written.after(chunk, *until));
            let written = written.or_else(|| missed_nothing.then(|| tails.to_vec()));
            let Plan { kind, clear, copy } = match Plan::new(written, missed_nothing, answer, allocated) {
                // A server of release 0.1 gets rid of an unreadable map page only by a discard of all its blocks.
                Plan { kind: BackfillKind::Overwrite, .. } if self.level < FeatureLevel::L2 => {
                    Plan::emptied(allocated)
                }
                plan => plan,
            };
            tracing::debug!(
                chunk = chunk.0,
                cs = replica.cs.0,
                ?kind,
                blocks = count(&copy),
                "backfilling a learner"
            );
            let targets: Peers = std::iter::once(replica.addr).collect();
            primary.to_clear.extend(clear.into_iter().map(|blocks| (blocks, targets.clone())));
            if !on(Sabotage::JoinUnfilled) {
                to_backfill.extend(pieces(copy).into_iter().map(|blocks| Fill { blocks, to: replica.addr }));
            }
            learners.insert(replica.addr, kind);
            match kind {
                BackfillKind::CatchUp | BackfillKind::Reinstate => self.stats.catch_ups += 1,
                BackfillKind::Overwrite | BackfillKind::Full => self.stats.full_copies += 1,
            }
        }
        to_backfill.reverse();
        (primary.to_backfill, primary.learners) = (to_backfill, learners);
    }

    pub(super) fn backfill_more(&mut self, chunk: ChunkId, store: &mut Store, io: &mut dyn Io) {
        loop {
            let Some(known) = self.chunks.get_mut(&chunk) else { return };
            // Writes wait until one more replica is in sync.
            let urgent = known.lacks_minimum();
            let Some(primary) = known.primary.as_mut() else { return };
            let can_fill = primary.is_active() && known.told && !primary.copy_failed;
            if !can_fill || primary.learners.is_empty() {
                return;
            }
            let filling = primary.flights.values().filter(|f| f.fill.is_some()).count();
            let Some(next) = primary.to_backfill.last() else {
                return match primary.backfill_stamp {
                    _ if filling > 0 => {}
                    // The pieces have sequences that only the learners know, and a learner may have needed none.
                    None => {
                        primary.backfill_stamp = Some(primary.next_sequence);
                        self.start_stamp(chunk, store, io);
                    }
                    Some(stamp) if primary.flights.get(stamp).is_none() => self.backfilled(chunk),
                    Some(_) => {}
                };
            };
            if filling >= COPIES_AT_ONCE {
                return;
            }
            if !primary.backfill_waits && !self.pace.may_copy(urgent, io.now()) {
                self.held_back.insert(chunk);
                return;
            }
            let blocked = primary.flights.values().any(|f| overlaps(&f.blocks, &next.blocks));
            primary.backfill_waits = blocked && !on(Sabotage::FillWithoutLock);
            if primary.backfill_waits {
                return;
            }
            self.pace.copied(next.blocks.len() as u64 * BLOCK_BYTES as u64, io.now());
            let Fill { blocks, to } = primary.to_backfill.pop().expect("just seen");
            self.start_copy(chunk, blocks, std::iter::once(to).collect(), true, store, io);
        }
    }

    /// The learners are complete: their tails need not cover everything any more, and the MDS may put them in sync.
    fn backfilled(&mut self, chunk: ChunkId) {
        let Some(known) = self.chunks.get_mut(&chunk) else { return };
        let lacks_minimum = known.lacks_minimum();
        let Some(primary) = known.primary.as_mut() else { return };
        // Below the minimum our watermark does not advance, but the learners have everything.
        let committed = if lacks_minimum { primary.last_sequence() } else { primary.committed };
        let epoch = known.epoch;
        let learners = std::mem::take(&mut primary.learners);
        let done = known.grant.replicas.iter().filter(|r| learners.contains_key(&r.addr));
        let done: Vec<(CsId, SocketAddr)> = done.map(|r| (r.cs, r.addr)).collect();
        known.joined.extend(done.iter().map(|(cs, _)| *cs));
        for (cs, addr) in done {
            self.send_commit_note(chunk, epoch, committed, addr);
            self.actions.push(Action::ToMds(CsRequest::Joined { chunk, epoch, cs }));
        }
    }

    /// Reports complete learners again, because the MDS does not know yet that they are complete.
    pub(super) fn repeat_joined(&mut self, chunk: ChunkId) {
        let Some(known) = self.chunks.get(&chunk) else { return };
        let joined = known.joined.iter().map(|&cs| CsRequest::Joined { chunk, epoch: known.epoch, cs });
        self.actions.extend(joined.map(Action::ToMds));
    }
}

#[cfg(test)]
#[allow(clippy::single_range_in_vec_init)] // These are really lists of ranges.
mod tests {
    use super::*;
    use wire::TailEntry;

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
