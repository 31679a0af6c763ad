//! The rules of a mirror's roles. No I/O.
//!
//! Invariant: a side is replaced only if it is read-only, and only by contents that have been through at least as many
//! promotions of the same pair. So a forgotten `mirror run` from the old primary, or one from a rebuilt and empty
//! cluster, changes nothing.

use wire::mds_api::{Mirror, MirrorConflict, MirrorRole};

const DISCARD: &str = "'mirror demote --discard' there allows its contents to be replaced";

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RoleError {
    #[error("{path} is not mirrored")]
    NotMirrored { path: String },
    #[error("{path} has not received a complete snapshot yet; 'mirror forget' makes it writable as it is")]
    NeverSynced { path: String },
    #[error("{from} is not the primary: promote it, or mirror in the other direction")]
    NotPrimary { from: String },
    #[error("{from} is mirrored to {peer}: 'mirror forget' ends that")]
    MirroredElsewhere { from: String, peer: String },
    #[error("{to} is in use: 'mirror demote' there allows its contents to be replaced")]
    InUse { to: String },
    #[error("{to} is a primary too: demote the side whose changes may be replaced")]
    BothPrimary { to: String },
    #[error("{to} was promoted after {from}: mirror in the other direction, or {DISCARD}")]
    PromotedLater { from: String, to: String },
    #[error("{to} belongs to another mirror, with {peer}: {DISCARD}")]
    OtherPair { to: String, peer: String },
}

/// One side, as a round finds it.
pub struct Found<'a> {
    /// `CLUSTER:PATH`.
    pub place: &'a str,
    pub mirror: Option<&'a Mirror>,
}

/// Whether `source` may be sent to `target`. `is_unused`: the target has neither entries nor snapshots.
pub fn check(source: &Found, target: &Found, is_unused: bool) -> Result<(), RoleError> {
    let from = source.place.to_string();
    let to = target.place.to_string();
    match source.mirror {
        Some(source) if source.role == MirrorRole::Copy || source.epoch == 0 => {
            return Err(RoleError::NotPrimary { from });
        }
        Some(source) if source.peer != to && !source.peer.is_empty() => {
            return Err(RoleError::MirroredElsewhere { from, peer: source.peer.clone() });
        }
        _ => {}
    }
    let Some(target) = target.mirror else {
        return if is_unused { Ok(()) } else { Err(RoleError::InUse { to }) };
    };
    let epoch = source.mirror.filter(|source| source.pair == target.pair).map(|source| source.epoch);
    let is_newer =
        epoch.map(|epoch| epoch > target.epoch || epoch == target.epoch && target.role == MirrorRole::Copy);
    match (target.role, is_newer) {
        (MirrorRole::Primary, _) => Err(RoleError::BothPrimary { to }),
        _ if target.epoch == 0 => Ok(()),
        (_, Some(true)) => Ok(()),
        (_, Some(false)) => Err(RoleError::PromotedLater { from, to }),
        (_, None) => Err(RoleError::OtherPair { to, peer: target.peer.clone() }),
    }
}

/// What this side has to note, if both sides of one pair are primaries.
pub fn conflict(this: &Mirror, other: &Mirror) -> Option<MirrorConflict> {
    let are_primaries = [this.role, other.role] == [MirrorRole::Primary; 2] && this.pair == other.pair;
    are_primaries.then_some(if this.epoch < other.epoch {
        MirrorConflict::Older
    } else {
        MirrorConflict::Newer
    })
}

/// The newest snapshot that a copy has received.
#[derive(Clone, Copy)]
pub struct Newest {
    pub created_ms: u64,
    /// The source has it too.
    pub is_at_source: bool,
    /// The source's metadata was recovered since it was sent.
    pub is_source_recovered: bool,
}

/// Whether the source is older than its copy. One that lacks the copy's newest snapshot must remember that it has sent it,
/// or a later one: then the snapshot was deleted, or it is the copy that went back. After a recovery, times prove nothing.
pub fn went_back(source: &Mirror, newest: Newest) -> bool {
    let remembers = source.synced_ms == newest.created_ms
        || source.synced_ms > newest.created_ms && !newest.is_source_recovered;
    !(newest.is_at_source || source.has_synced && remembers)
}

pub fn promoted(path: &str, was: Option<&Mirror>) -> Result<Mirror, RoleError> {
    let was = was.ok_or_else(|| RoleError::NotMirrored { path: path.into() })?;
    if was.role == MirrorRole::Copy && !was.has_synced {
        return Err(RoleError::NeverSynced { path: path.into() });
    }
    // A demoted side that is promoted again has received nothing meanwhile.
    let epoch = (was.epoch + u64::from(was.role == MirrorRole::Copy)).max(1);
    Ok(Mirror { role: MirrorRole::Primary, epoch, ..was.clone() })
}

pub fn demoted(was: Option<&Mirror>, discards: bool, now_ms: u64) -> Mirror {
    match was.cloned() {
        None => Mirror { role: MirrorRole::Demoted, epoch: 0, ..first_primary("", now_ms) },
        // What it holds may have gone to the other side, or come from there, under this pair: no more.
        Some(was) if discards => Mirror { role: MirrorRole::Demoted, epoch: 0, pair: new_pair(), ..was },
        Some(was) if was.role == MirrorRole::Copy => was,
        Some(was) => Mirror { role: MirrorRole::Demoted, ..was },
    }
}

fn new_pair() -> u64 {
    u64::from_le_bytes(shards::host::random_bytes())
}

pub fn first_primary(peer: &str, now_ms: u64) -> Mirror {
    let (role, pair, peer) = (MirrorRole::Primary, new_pair(), peer.into());
    Mirror { role, pair, epoch: 1, has_synced: false, synced_ms: now_ms, max_lag_s: 0, peer }
}

/// The state of the side that `source` is sent to.
pub fn copy_of(source: &Mirror, peer: &str) -> Mirror {
    Mirror { role: MirrorRole::Copy, peer: peer.into(), ..source.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a may be sent to b, and b to a.
    fn allowed(a: &Mirror, b: &Mirror) -> (bool, bool) {
        let (a, b) = (Found { place: "a", mirror: Some(a) }, Found { place: "b", mirror: Some(b) });
        (check(&a, &b, false).is_ok(), check(&b, &a, false).is_ok())
    }

    fn pair() -> (Mirror, Mirror) {
        let a = Mirror { has_synced: true, ..first_primary("b", 0) };
        let b = copy_of(&a, "a");
        (a, b)
    }

    #[test]
    fn through_a_disaster_and_back_only_the_newer_side_is_ever_sent() {
        let (mut a, mut b) = pair();
        assert_eq!(allowed(&a, &b), (true, false));
        b = promoted("/vms", Some(&b)).unwrap();
        assert_eq!(allowed(&a, &b), (false, false));
        a = demoted(Some(&a), false, 0);
        assert_eq!(allowed(&a, &b), (false, true));
        b = demoted(Some(&b), false, 0);
        assert_eq!(allowed(&a, &b), (false, true));
        a = copy_of(&b, "b");
        assert_eq!(allowed(&a, &b), (false, true));
        a = promoted("/vms", Some(&a)).unwrap();
        assert_eq!(allowed(&a, &b), (true, false));
        assert_eq!(Mirror::from_text(&a.to_text()), Some(a));
    }

    #[test]
    fn a_source_must_have_or_remember_the_newest_snapshot_of_its_copy() {
        let source = Mirror { synced_ms: 5, ..pair().0 };
        let refuses = |created_ms, is_at_source, is_source_recovered| {
            went_back(&source, Newest { created_ms, is_at_source, is_source_recovered })
        };
        assert!(refuses(6, false, false) && refuses(6, false, true));
        assert!(refuses(4, false, true), "its clock may have been set back");
        assert!(!refuses(6, true, true), "the round was killed before the source heard of its end");
        assert!(!refuses(5, false, true) && !refuses(4, false, false));
    }

    #[test]
    fn a_drill_or_a_stranger_needs_a_word_from_the_administrator() {
        let (a, b) = pair();
        let drilled = promoted("/vms", Some(&b)).unwrap();
        assert_eq!(allowed(&a, &demoted(Some(&drilled), false, 0)), (false, false));
        assert_eq!(allowed(&a, &demoted(Some(&drilled), true, 0)), (true, false));
        assert_eq!(allowed(&first_primary("b", 0), &b), (false, false));
        let found = |place, mirror| Found { place, mirror };
        assert!(
            check(&found("a", None), &found("b", Some(&b)), false)
                .unwrap_err()
                .to_string()
                .contains("another mirror")
        );
        assert!(
            check(&found("a", Some(&a)), &found("c", None), true)
                .unwrap_err()
                .to_string()
                .contains("mirrored to b")
        );
        assert!(
            check(&found("a", None), &found("b", None), false).unwrap_err().to_string().contains("in use")
        );
        assert!(promoted("/vms", Some(&Mirror { has_synced: false, ..b })).is_err());
    }
}
