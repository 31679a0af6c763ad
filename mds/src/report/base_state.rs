//! The state of a coded chunk's base, in the words of [`ChunkState`]. The chunk counts with the worse of its overlay's
//! state and this one.

use super::chunk_state::Surroundings;
use crate::master::chunks::placement::{BasePolicy, Deviation};
use crate::state::{BaseRecord, ChunkView, Fragment, Liveness, NO_SERVER};
use wire::mds_api::ChunkState;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BaseCondition {
    pub state: ChunkState,
    pub deviation: Deviation,
    /// A fragment is being rebuilt on another server.
    pub is_rebuilding: bool,
    /// Enough fragments are there, but too few of them are undamaged.
    pub is_lossy: bool,
    /// More fragments are down, lost or damaged than the base has parity.
    pub is_short: bool,
}

/// Where the base of this chunk belongs.
pub fn policy_of(record: &BaseRecord, view: &ChunkView, around: &Surroundings<'_>) -> BasePolicy {
    BasePolicy::new(&view.policy, record.encoding(), (around.parity_tier)(view.chunk), &around.tiers)
}

impl BaseCondition {
    pub fn of(record: &BaseRecord, view: &ChunkView, around: &Surroundings<'_>) -> BaseCondition {
        let live = |fragment: &Fragment| {
            if fragment.cs == NO_SERVER { Liveness::Offline } else { (around.live)(fragment.cs) }
        };
        let up = record.spare(|fragment| live(fragment) == Liveness::Active);
        let good = record.spare(|fragment| live(fragment) == Liveness::Active && !fragment.is_damaged);
        let awaited = record.spare(|fragment| live(fragment) != Liveness::Offline && !fragment.is_damaged);
        let deviation = policy_of(record, view, around).deviation(&record.holders(), around.servers);
        let all = i32::from(record.parity);
        let state = match () {
            () if up < 0 => ChunkState::Offline,
            () if good <= 0 => ChunkState::Urgent,
            () if good == all && deviation.shared == 0 => ChunkState::Healthy,
            () if good < all && awaited == all => ChunkState::Standby,
            () => ChunkState::Degraded,
        };
        // A base that can't be read keeps the targets that it has, but nothing is rebuilt on them.
        let is_rebuilding = up >= 0 && record.fragments.iter().any(|fragment| fragment.next.is_some());
        BaseCondition { state, deviation, is_rebuilding, is_lossy: up >= 0 && good < 0, is_short: good < 0 }
    }
}

pub fn worse(one: ChunkState, other: ChunkState) -> ChunkState {
    use ChunkState::*;
    let from_the_worst = [Offline, Blocked, Urgent, Degraded, Standby];
    from_the_worst.into_iter().find(|state| [one, other].contains(state)).unwrap_or(Healthy)
}
