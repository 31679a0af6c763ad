//! Which replicas of a waiting chunk have all acknowledged writes. A pure function; docs/internals/recovery.md has the
//! reasoning.

use shards::mutant::{Mutant, on};
use wire::recovery::HeldReplica;
use wire::{CsId, Epoch, Role, Sequence};

/// What a chunk server says about a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Testimony {
    Holds,
    NeverHeld,
    /// It holds no replica, and may have deleted one. Or it was removed before the disaster.
    Lacks,
    /// It has not sent its inventory.
    Missing,
    /// The administrator has removed it since the disaster.
    Lost,
}

pub(super) struct Evidence<'a> {
    /// The epoch and the set in the copy of the metadata. The set is empty if the copy did not have the chunk.
    pub epoch: Epoch,
    pub set: &'a [(CsId, Role)],
    pub holders: &'a [(CsId, &'a HeldReplica)],
    pub testimony: &'a dyn Fn(CsId) -> Testimony,
    /// So many replicas have every acknowledged write.
    pub minimum: usize,
    /// How many servers of the whole cluster are missing, and how many are lost.
    pub missing: usize,
    pub lost: usize,
    /// Servers that were removed before the disaster, perhaps by force and so with replicas that counted.
    pub retired: usize,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Verdict {
    /// The highest that is known.
    pub epoch: Epoch,
    /// The primary first. Empty: the chunk was deleted, or never written.
    pub current: Vec<CsId>,
    /// The other holders, and the members that are missing.
    pub stale: Vec<CsId>,
    /// All members are accounted for, and none has deleted its replica.
    pub is_proven: bool,
    /// A newer replica may exist, or may have existed.
    pub is_uncertain: bool,
}

/// Whether a write can have been acknowledged by a missing server, and otherwise only by removed ones.
pub(super) fn missing_may_matter(missing: usize, removed: usize, minimum: usize) -> bool {
    missing > 0 && missing + removed >= minimum
}

/// `None` while a server that has not answered may hold newer data.
pub(super) fn judge(evidence: &Evidence<'_>) -> Option<Verdict> {
    let Evidence { holders, testimony, minimum, missing, lost, retired, .. } = *evidence;
    let epoch = holders.iter().map(|(_, held)| held.epoch).fold(evidence.epoch, Epoch::max);
    let remembered = holders.iter().find(|(_, held)| held.epoch == epoch && !held.set.is_empty());
    let copied = if epoch == evidence.epoch { evidence.set } else { &[] };
    let set = remembered.map_or(copied, |(_, held)| &held.set);
    let in_sync = || set.iter().filter(|(_, role)| *role == Role::InSync).map(|(cs, _)| *cs);

    // No later set has acknowledged a write unless one of these has adopted its epoch. A learner may have joined.
    let is_witness = |cs| matches!(testimony(cs), Testimony::Holds | Testimony::NeverHeld);
    let is_proven = !set.is_empty() && set.iter().all(|(cs, role)| *role == Role::Stale || is_witness(*cs));
    if !is_proven && missing_may_matter(missing, lost + retired, minimum) {
        return None;
    }
    let mut is_uncertain = !is_proven && lost >= minimum;
    let mut current: Vec<CsId> = in_sync().filter(|cs| testimony(*cs) == Testimony::Holds).collect();
    let watermark = holders.iter().map(|(_, held)| held.watermark).max().unwrap_or_default();
    let reaches_watermark =
        |(cs, held): &(CsId, &HeldReplica)| current.contains(cs) && held.last_sequence >= watermark;
    let is_outdated = !current.is_empty() && !holders.iter().any(reaches_watermark);
    if set.is_empty() || is_outdated {
        let (newest, is_contested) = newest_by_version(holders);
        (current, is_uncertain) = (newest, is_uncertain || is_contested);
    }
    if on(Mutant::TrustRestoredSets)
        && let Some((primary, _)) = evidence.set.first().filter(|(cs, _)| testimony(*cs) == Testimony::Holds)
    {
        current = vec![*primary];
    }
    if current.is_empty() {
        // Reads must fail, and not return zeros, if the only servers that could have the data can't tell.
        let has_told = |cs| !matches!(testimony(cs), Testimony::Missing | Testimony::Lost);
        if if set.is_empty() { is_uncertain } else { !in_sync().any(has_told) } {
            return None;
        }
    }
    let absent = set.iter().map(|(cs, _)| *cs).filter(|cs| testimony(*cs) == Testimony::Missing);
    let stale = holders.iter().map(|(cs, _)| *cs).filter(|cs| !current.contains(cs)).chain(absent).collect();
    Some(Verdict { epoch, current, stale, is_proven, is_uncertain })
}

/// For a chunk whose last set nobody remembers. Epoch and last sequence prove nothing, as a learner has the highest of
/// both; but it gets no watermark until it is complete. Replicas with the same watermark differ only in their tails,
/// which activation reconciles. Also returns whether a replica that was left out looks newer in every other way.
pub(super) fn newest_by_version(holders: &[(CsId, &HeldReplica)]) -> (Vec<CsId>, bool) {
    let rank =
        |held: &HeldReplica| (!held.is_emptied, held.watermark, held.last_sequence > Sequence(0), held.epoch);
    let Some(&(first, best)) =
        holders.iter().max_by_key(|(_, held)| (rank(held), held.version, held.last_sequence))
    else {
        return (Vec::new(), false);
    };
    let is_equal =
        |(cs, held): &&(CsId, &HeldReplica)| *cs != first && !held.is_emptied && rank(held) == rank(best);
    let newest = [first].into_iter().chain(holders.iter().filter(is_equal).map(|(cs, _)| *cs)).collect();
    let looks_newer = |held: &HeldReplica| held.epoch > best.epoch && held.last_sequence > best.last_sequence;
    (newest, best.is_emptied || holders.iter().any(|(_, held)| looks_newer(held)))
}
