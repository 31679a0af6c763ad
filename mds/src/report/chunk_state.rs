//! The state of a chunk. What each state means to an administrator: docs/admin-guide/chunk-states.md.
//!
//! Invariants:
//! - every chunk is in exactly one [`ChunkState`], so their counts add up to the total;
//! - a replica counts only if it is in sync and its server is up.

use super::base_state::{BaseCondition, worse};
use crate::master::chunks::placement::{CsView, Deviation, without_surplus};
use crate::master::chunks::repair::Stage;
use crate::state::{BaseRecord, ChunkView, Liveness};
use shards::Timestamp;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::mds_api::{ChunkCounts, ChunkState};
use wire::{ChunkId, CsId, Role};

/// What the master knows of the servers and of repair.
pub struct Surroundings<'a> {
    /// All servers that were not dropped, connected or not.
    pub servers: &'a BTreeMap<CsId, CsView>,
    /// As [`crate::master::chunks::placement::tiers`] tells.
    pub tiers: BTreeSet<u8>,
    pub live: &'a dyn Fn(CsId) -> Liveness,
    pub stage: &'a dyn Fn(ChunkId) -> Stage,
    /// Whether a server has reported data of the chunk, or the report is not due yet.
    pub was_reported: &'a dyn Fn(ChunkId) -> bool,
    /// Whether blocks of the chunk were missing on all replicas.
    pub has_gone: &'a dyn Fn(ChunkId) -> bool,
    /// The base that a coded chunk is read from. `Some(None)`: a recovery has not found it yet.
    pub base: &'a dyn Fn(ChunkId) -> Option<Option<BaseRecord>>,
    /// The `parity-tier` of a coded chunk's base.
    pub parity_tier: &'a dyn Fn(ChunkId) -> Option<u8>,
}

/// Chunk servers report new chunks every ten seconds.
const REPORTED_WITHIN: Duration = Duration::from_secs(12);

/// Separates the chunks whose servers have had time to report data from newer ones, which must not count as void.
#[derive(Default)]
pub struct ReportsDue {
    up_to: ChunkId,
    /// The newest chunk at the last advance, and when its report is due.
    next: (ChunkId, Timestamp),
}

impl ReportsDue {
    pub fn advance(&mut self, newest: ChunkId, now: Timestamp) {
        if now >= self.next.1 {
            (self.up_to, self.next) = (self.next.0, (newest, now.after(REPORTED_WITHIN)));
        }
    }

    pub fn includes(&self, chunk: ChunkId) -> bool {
        chunk <= self.up_to
    }
}

/// A chunk's state, and what else is counted about it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Condition {
    pub state: ChunkState,
    /// In-sync replicas whose servers are up.
    pub usable: usize,
    pub deviation: Deviation,
    pub pending: bool,
    pub replicating: bool,
    pub overcommitted: bool,
    pub void: bool,
    pub unique: bool,
    pub lossy: bool,
    pub misplaced: bool,
    /// Its base has too few fragments to be decoded.
    pub lacks_fragments: bool,
}

impl Condition {
    pub fn of(view: &ChunkView, around: &Surroundings<'_>) -> Condition {
        let own = Condition::of_replicas(view, around);
        match (around.base)(view.chunk).map(|record| Some(BaseCondition::of(&record?, view, around))) {
            None => own,
            Some(None) => Condition { state: ChunkState::Offline, ..own },
            Some(Some(base)) => Condition {
                state: worse(own.state, base.state),
                deviation: own.deviation.max(base.deviation),
                replicating: own.replicating || base.is_rebuilding,
                lossy: own.lossy || base.is_lossy,
                misplaced: own.misplaced || base.deviation.breaks_policy(),
                lacks_fragments: base.is_short,
                ..own
            },
        }
    }

    /// Without regard to the base of a coded chunk.
    pub(super) fn of_replicas(view: &ChunkView, around: &Surroundings<'_>) -> Condition {
        let is_there = |cs: &CsId| (around.live)(*cs) == Liveness::Active;
        let (normal, minimum) = (usize::from(view.policy.normal), view.write_minimum());
        let in_sync = view.in_sync().count();
        let usable = view.in_sync().filter(is_there).count();
        let stale = view.with_role(Role::Stale).count();
        let awaited = view.in_sync().all(|cs| (around.live)(cs) != Liveness::Offline);
        let set: Vec<&CsView> = view.in_sync().filter_map(|cs| around.servers.get(&cs)).collect();
        let mut deviation = Deviation::of(&set, &view.policy).within(&around.tiers, &view.policy);
        if usable == in_sync && in_sync > normal {
            // A replica that moves within its host is there twice for a while, and no less safe.
            deviation.shared = Deviation::of(&without_surplus(set, &view.policy), &view.policy).shared;
        }
        let state = match () {
            () if usable == 0 => ChunkState::Offline,
            () if usable < minimum => ChunkState::Blocked,
            // Replicas that share a failure domain may be lost together.
            () if usable >= normal && deviation.shared > 0 => ChunkState::Degraded,
            () if usable >= normal => ChunkState::Healthy,
            () if in_sync >= normal && awaited => ChunkState::Standby,
            () if stale > 0 => ChunkState::Urgent,
            () => ChunkState::Degraded,
        };
        let is_being_repaired = || matches!((around.stage)(view.chunk), Stage::Waiting | Stage::Copying);
        Condition {
            state,
            usable,
            deviation,
            pending: state == ChunkState::Blocked && is_being_repaired(),
            replicating: view.with_role(Role::Learner).next().is_some(),
            overcommitted: in_sync > normal,
            // A server that is away may hold data and can't report it.
            void: usable == in_sync && !(around.was_reported)(view.chunk),
            unique: in_sync == 1,
            lossy: (around.has_gone)(view.chunk),
            misplaced: deviation.breaks_policy(),
            lacks_fragments: false,
        }
    }

    pub fn count_in(&self, counts: &mut ChunkCounts) {
        counts.total += 1;
        *match self.state {
            ChunkState::Healthy => &mut counts.healthy,
            ChunkState::Standby => &mut counts.standby,
            ChunkState::Degraded => &mut counts.degraded,
            ChunkState::Urgent => &mut counts.urgent,
            ChunkState::Blocked => &mut counts.blocked,
            ChunkState::Offline => &mut counts.offline,
        } += 1;
        for (is_so, count) in [
            (self.pending, &mut counts.pending),
            (self.replicating, &mut counts.replicating),
            (self.overcommitted, &mut counts.overcommitted),
            (self.void, &mut counts.void),
            (self.unique, &mut counts.unique),
            (self.lossy, &mut counts.lossy),
            (self.misplaced, &mut counts.misplaced),
        ] {
            *count += u64::from(is_so);
        }
    }

    /// What else is true of it, beside its state.
    pub fn also(&self) -> Vec<String> {
        let words = [
            (self.pending, "pending"),
            (self.replicating, "replicating"),
            (self.overcommitted, "overcommitted"),
            (self.void, "void"),
            (self.unique, "unique"),
            (self.lossy, "lossy"),
            (self.misplaced, "misplaced"),
        ];
        words.iter().filter(|(is_so, _)| *is_so).map(|(_, word)| word.to_string()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::attribute::Policy;
    use wire::mds_api::FailureDomain;
    use wire::{Epoch, FileId};

    const POLICY: Policy =
        Policy { normal: 3, minimum: 2, tier: 0, domain: FailureDomain::Disk, per_domain: 0 };

    /// A letter for each replica, on CS 1, 2, …: capital in sync, `l` learner, `s` stale; then its server: `+` there,
    /// `-` inactive, `!` offline.
    fn condition(replicas: &str, policy: Policy, stage: Stage) -> Condition {
        let letters: Vec<char> = replicas.chars().collect();
        let set: Vec<(CsId, Role, Liveness)> = letters
            .chunks(2)
            .zip(1..)
            .map(|(pair, id)| {
                let role = match pair[0] {
                    'l' => Role::Learner,
                    's' => Role::Stale,
                    _ => Role::InSync,
                };
                let live = match pair[1] {
                    '+' => Liveness::Active,
                    '-' => Liveness::Inactive,
                    _ => Liveness::Offline,
                };
                (CsId(id), role, live)
            })
            .collect();
        let view = ChunkView {
            chunk: ChunkId(1),
            file: FileId(2),
            index: 0,
            epoch: Epoch(1),
            replicas: set.iter().map(|r| (r.0, r.1)).collect(),
            in_sync_until: Vec::new(),
            policy,
            is_shared: false,
            lacks_domains: false,
        };
        let server = |cs: CsId| CsView { cs, host_id: [cs.0 as u8 % 2; 16], ..CsView::default() };
        let servers: BTreeMap<CsId, CsView> = set.iter().map(|r| (r.0, server(r.0))).collect();
        let around = Surroundings {
            servers: &servers,
            tiers: crate::master::chunks::placement::tiers(&servers),
            live: &|cs| set.iter().find(|r| r.0 == cs).expect("one of the set").2,
            stage: &|_| stage,
            was_reported: &|_| true,
            has_gone: &|_| false,
            base: &|_| None,
            parity_tier: &|_| None,
        };
        Condition::of(&view, &around)
    }

    #[test]
    fn a_new_chunk_is_not_void_before_its_report_is_due() {
        let mut due = ReportsDue::default();
        for second in 100..160 {
            // One chunk is allocated every second.
            due.advance(ChunkId(second), Timestamp(second * 1_000_000_000));
            assert!(second < 110 || !due.includes(ChunkId(second - 10)), "{second}");
            assert!(second < 124 || due.includes(ChunkId(second - 24)), "{second}");
        }
    }

    #[test]
    fn every_chunk_is_in_one_state() {
        use ChunkState::*;
        for (replicas, state) in [
            ("I+I+I+", Healthy),
            ("I+I+I+I+", Healthy),
            ("I+I+I+s-", Healthy),
            ("I+I+I-", Standby),
            ("I+I+I!", Degraded),
            ("I+I+", Degraded),
            ("I+I+l+", Degraded),
            ("I+I+s-", Urgent),
            ("I+I+l+s!", Urgent),
            ("I+I-I-", Blocked),
            ("I+", Blocked),
            ("I+s+s+", Blocked),
            ("I-I-I-", Offline),
            ("I!s+s+", Offline),
        ] {
            assert_eq!(condition(replicas, POLICY, Stage::Idle).state, state, "{replicas}");
        }
        let hosts = Policy { domain: FailureDomain::Host, ..POLICY };
        let shared = condition("I+I+I+", hosts, Stage::Idle);
        assert_eq!((shared.state, shared.misplaced), (Degraded, true), "two on one host");
        let two = Policy { normal: 2, ..hosts };
        assert_eq!(condition("I+I+I+", two, Stage::Idle).state, Healthy, "only the surplus shares a host");
        assert_eq!(condition("I+I-I+", two, Stage::Idle).state, Degraded, "the other host is down");
        let elsewhere = Policy { tier: 1, ..POLICY };
        assert!(!condition("I+I+I+", elsewhere, Stage::Idle).misplaced, "no server is on tier 1");
    }

    #[test]
    fn what_is_counted_beside_the_state() {
        let mut counts = ChunkCounts::default();
        for (replicas, stage, also) in [
            ("I+I+I+", Stage::Idle, &[][..]),
            ("I+", Stage::Waiting, &["pending", "unique"]),
            ("I+", Stage::WithoutPlace, &["unique"]),
            ("I+l+", Stage::Copying, &["pending", "replicating", "unique"]),
            ("I+I+I+I+", Stage::Idle, &["overcommitted"]),
            ("I+I+", Stage::Waiting, &[]),
        ] {
            let condition = condition(replicas, POLICY, stage);
            assert_eq!(condition.also(), also, "{replicas}");
            condition.count_in(&mut counts);
        }
        assert_eq!((counts.total, counts.healthy, counts.blocked, counts.degraded), (6, 2, 3, 1));
        assert_eq!((counts.pending, counts.unique, counts.overcommitted, counts.replicating), (2, 3, 1, 1));
    }
}
