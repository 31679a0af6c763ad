//! Versions of replicas, and what a primary concludes from them before it serves a chunk (docs/internals/replication.md,
//! "Versions"). `primary.rs` acts on the verdict.
//!
//! Invariants:
//! - a watermark never passes a sequence that a replica in sync has not recorded durably. So a replica whose version is
//!   below any watermark has lost what it had confirmed;
//! - of the replicas in sync, the one with the highest version leads after a restart. Its tail may hold acknowledged
//!   writes that no watermark covers yet.

use super::context::Rules;
use crate::store::{ChunkInfo, Store};
use shards::mutant::{Mutant, on};
use wire::compare::Version;
use wire::cs_api::{BEHIND, EMPTY};
use wire::{ChunkId, CsId, Sequence};

/// What this process knows about its own replica of a chunk, beyond what its disk says.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum SyncState {
    /// It was not compared with the others since the process started.
    #[default]
    Unchecked,
    /// It took the chunk for new and has begun to write. Its version says nothing about earlier writes.
    PresumedNew,
    /// It took the chunk for new, and another replica holds it already.
    Refuted,
    /// It was found to be behind, and does not lead until it has left the replica set.
    Behind,
    /// It was compared, and has taken part in every write since.
    Current,
}

impl SyncState {
    /// Moves to `next` if that is a legal transition. Other events are late, or say less than is known.
    pub fn advance(&mut self, next: SyncState) {
        use SyncState::*;
        let is_legal = match (*self, next) {
            (Behind, _) => false,
            (_, Behind | Current) => true,
            (Unchecked, PresumedNew) | (PresumedNew, Refuted) => true,
            // Another primary compares the versions.
            (PresumedNew | Refuted, Unchecked) => true,
            _ => false,
        };
        if is_legal {
            *self = next;
        }
    }
}

/// A replica's answer to Prepare, or the primary's own state.
#[derive(Clone, Copy, Debug)]
pub(super) struct Member {
    pub cs: CsId,
    pub version: Version,
    /// It has all writes up to this one, though some may be torn.
    pub complete: Sequence,
    /// A large or direct write is incomplete there.
    pub is_torn: bool,
    pub part: Part,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Part {
    InSync,
    /// A learner that was reported as complete.
    Joined,
    Learner {
        /// The version that it must have if it is to be sent only what it missed.
        floor: Option<Sequence>,
        /// It was in sync when the last write was acknowledged, and was not emptied since.
        missed_nothing: bool,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    Lead,
    /// The primary is alone in sync, and below the watermark of this learner, which may have missed writes. Either the
    /// primary is outdated, or release 0.1 has backfilled the learner. The chunk is served, and that is logged.
    LeadUnconfirmed(CsId),
    /// Another replica in sync must lead, for this reason.
    Yield(&'static str),
    /// This replica, which may be the primary's own, must leave the set and be backfilled whole.
    Expel(CsId, &'static str),
    /// The primary is behind and alone in sync. This learner has every acknowledged write, and must take over.
    Promote(CsId),
    /// The primary was found behind, is alone in sync by now, and no learner is known to be complete: the chunk is not served.
    Halt,
}

/// The version of the local replica; zero if there is none.
pub(crate) fn version_of(chunk: ChunkId, store: &Store) -> Version {
    let version = |info: &ChunkInfo| Version { last_sequence: info.last_sequence, committed: info.committed };
    store.chunk(chunk).map(version).unwrap_or_default()
}

/// The watermark that a replica vouches for. One above its last sequence stems from release 0.1, which raises watermarks
/// over the sequences of a backfill in memory only: a complete replica may be below it.
pub(super) fn proven_watermark(version: Version) -> Sequence {
    version.committed.min(version.last_sequence)
}

/// What the last replica in sync does if others know of later writes, and no complete learner can take over.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LossPolicy {
    /// The administrator accepts the loss.
    #[default]
    Leads,
    /// It ignores a learner's version, which release 0.1 may have raised, but not a client's acknowledged write.
    HaltsForClients,
    Halts,
}

/// Decides whether the primary `own` may reconcile the chunk from its data.
pub(super) fn judge(own: &Member, sync_state: SyncState, others: &[Member], rules: Rules) -> Verdict {
    let in_sync = || others.iter().filter(|m| m.part == Part::InSync);
    if !on(Mutant::IgnoreVersions)
        && let Some(verdict) = find_outdated(own, sync_state, others, rules.loss_policy)
    {
        return verdict;
    }
    if own.is_torn && in_sync().any(|m| !m.is_torn) {
        // The write may have been acknowledged. Our older data would replace it on the others.
        return Verdict::Yield("a write is incomplete there");
    }
    let is_unchecked =
        matches!(sync_state, SyncState::Unchecked | SyncState::Refuted) && !on(Mutant::OldestTailWins);
    let own_rank = (!own.is_torn, sequence_of(own, sync_state));
    if is_unchecked && in_sync().any(|m| (!m.is_torn, m.complete) > own_rank) {
        return Verdict::Yield("another replica has later writes");
    }
    Verdict::Lead
}

/// The primary's version, without its writes to a chunk that it took for new.
fn sequence_of(own: &Member, sync_state: SyncState) -> Sequence {
    match sync_state {
        SyncState::PresumedNew | SyncState::Refuted => Sequence(0),
        _ => own.complete,
    }
}

fn find_outdated(
    own: &Member,
    sync_state: SyncState,
    others: &[Member],
    loss_policy: LossPolicy,
) -> Option<Verdict> {
    let in_sync = || others.iter().filter(|m| m.part == Part::InSync);
    let has = sequence_of(own, sync_state);
    let is_ahead = |m: &Member| proven_watermark(m.version) > has;
    if in_sync().next().is_none() {
        let complete =
            |m: &&Member| matches!(m.part, Part::Joined | Part::Learner { missed_nothing: true, .. });
        let has_more = |m: &&Member| is_ahead(m) || sync_state == SyncState::Behind && m.complete > has;
        if let Some(successor) = others.iter().filter(complete).find(has_more) {
            return Some(Verdict::Promote(successor.cs));
        } else if sync_state == SyncState::Behind {
            return Some(Verdict::Halt);
        } else if let Some(learner) = others.iter().find(|m| is_ahead(m)) {
            return Some(if loss_policy == LossPolicy::Halts {
                Verdict::Halt
            } else {
                Verdict::LeadUnconfirmed(learner.cs)
            });
        }
    } else if sync_state == SyncState::Behind || in_sync().any(is_ahead) {
        return Some(Verdict::Expel(own.cs, BEHIND));
    } else if sync_state == SyncState::Refuted && in_sync().any(|m| m.version.sequence() > has) {
        return Some(Verdict::Expel(own.cs, EMPTY));
    }
    let watermark =
        in_sync().map(|m| proven_watermark(m.version)).fold(proven_watermark(own.version), Sequence::max);
    let lacks_writes = |m: &&Member| match m.part {
        Part::InSync | Part::Joined => m.complete < watermark,
        // An empty learner is backfilled whole in any case.
        Part::Learner { floor, .. } => {
            m.version.last_sequence > Sequence(0) && floor.is_some_and(|floor| m.complete < floor)
        }
    };
    others.iter().find(lacks_writes).map(|m| Verdict::Expel(m.cs, BEHIND))
}

#[cfg(test)]
mod tests {
    use super::*;
    use SyncState::*;

    fn judge(own: &Member, sync_state: SyncState, others: &[Member]) -> Verdict {
        super::judge(own, sync_state, others, Rules { me: own.cs, loss_policy: LossPolicy::Leads })
    }

    fn member(cs: u32, last: u64, committed: u64) -> Member {
        let version = Version { last_sequence: Sequence(last), committed: Sequence(committed) };
        Member { cs: CsId(cs), version, complete: version.sequence(), is_torn: false, part: Part::InSync }
    }

    fn learner(last: u64, floor: Option<u64>, missed_nothing: bool) -> Member {
        Member { part: Part::Learner { floor: floor.map(Sequence), missed_nothing }, ..member(3, last, last) }
    }

    #[test]
    fn a_replica_below_any_watermark_is_expelled() {
        for sync_state in [Unchecked, Current] {
            assert_eq!(
                judge(&member(1, 5, 5), sync_state, &[member(2, 9, 6)]),
                Verdict::Expel(CsId(1), BEHIND)
            );
            let others = [member(2, 9, 9), member(3, 8, 8)];
            assert_eq!(judge(&member(1, 9, 7), sync_state, &others), Verdict::Expel(CsId(3), BEHIND));
            assert_eq!(judge(&member(1, 9, 2), sync_state, &[member(2, 9, 9)]), Verdict::Lead);
        }
        assert_eq!(judge(&member(1, 9, 9), Behind, &[member(2, 9, 9)]), Verdict::Expel(CsId(1), BEHIND));
    }

    #[test]
    fn writes_to_a_chunk_that_was_taken_for_new_do_not_count() {
        let own = member(1, 8, 0);
        assert_eq!(judge(&own, PresumedNew, &[member(2, 3, 3)]), Verdict::Expel(CsId(1), BEHIND));
        assert_eq!(judge(&own, Refuted, &[member(2, 1, 0)]), Verdict::Expel(CsId(1), EMPTY));
        assert_eq!(judge(&own, PresumedNew, &[member(2, 9, 0)]), Verdict::Lead, "its own writes");
    }

    #[test]
    fn of_any_replicas_exactly_those_with_the_best_rank_lead_after_a_restart() {
        let all: Vec<Member> =
            (0..6).map(|n| Member { is_torn: n % 2 == 1, ..member(n, 5 + u64::from(n / 2), 5) }).collect();
        for chosen in 1..1u32 << all.len() {
            let set: Vec<Member> = all.iter().copied().filter(|m| chosen >> m.cs.0 & 1 == 1).collect();
            let leads = |own: &&Member| {
                let others: Vec<Member> = set.iter().copied().filter(|m| m.cs != own.cs).collect();
                judge(own, Unchecked, &others) == Verdict::Lead
            };
            let leaders: Vec<CsId> = set.iter().filter(leads).map(|m| m.cs).collect();
            let best = set.iter().max_by_key(|m| (!m.is_torn, m.version.sequence())).unwrap();
            assert_eq!(leaders, [best.cs], "{set:?}");
        }
        assert_eq!(judge(&member(1, 5, 5), Current, &[member(2, 6, 5)]), Verdict::Lead, "never acknowledged");
    }

    #[test]
    fn a_learner_must_have_what_it_had_when_it_left() {
        let judged = |learner| judge(&member(1, 9, 9), Current, &[learner]);
        assert_eq!(judged(learner(4, Some(5), false)), Verdict::Expel(CsId(3), BEHIND));
        for fine in [learner(5, Some(5), false), learner(4, None, false), learner(0, Some(5), false)] {
            assert_eq!(judged(fine), Verdict::Lead);
        }
    }

    #[test]
    fn a_last_replica_hands_over_only_to_a_learner_that_is_ahead_and_complete() {
        let judged = |learner| judge(&member(1, 3, 3), Unchecked, &[learner]);
        assert_eq!(judged(learner(9, None, true)), Verdict::Promote(CsId(3)));
        assert_eq!(judged(learner(9, None, false)), Verdict::LeadUnconfirmed(CsId(3)));
        assert_eq!(judge(&member(1, 3, 3), Behind, &[]), Verdict::Halt, "the learner has gone away again");
    }

    #[test]
    fn a_replica_that_is_behind_stays_so() {
        for next in [Unchecked, PresumedNew, Refuted, Current] {
            let mut sync_state = Behind;
            sync_state.advance(next);
            assert_eq!(sync_state, Behind);
        }
    }
}
