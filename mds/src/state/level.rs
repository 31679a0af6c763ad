//! The cluster's feature level and identity.
//!
//! Invariants:
//! - the level only rises, and the identity is set once, when the level leaves 1;
//! - at level 1 nothing of this is in a log entry or a snapshot, so that release 0.1 can read both.

use super::State;
use super::answer::Effect;
use shards::sorted::SortedSet;
use wire::mds_api::Severity;
use wire::{ClusterId, ClusterStamp, CsId, FeatureLevel};

#[derive(Clone, Default, PartialEq, Debug)]
pub(super) struct Level {
    pub stamp: ClusterStamp,
    /// Chunk servers from before the cluster had an identity that have not recorded it yet. Any other chunk server
    /// without the identity is of another cluster.
    pub unstamped: SortedSet<CsId>,
}

impl State {
    /// The cluster's feature level: decides which commands may be proposed.
    pub fn level(&self) -> FeatureLevel {
        self.stamp().level
    }

    pub fn stamp(&self) -> ClusterStamp {
        self.data.level.stamp
    }

    /// Chunk servers that may register without showing the cluster's identity.
    pub fn unstamped(&self) -> &SortedSet<CsId> {
        &self.data.level.unstamped
    }

    pub(super) fn raise_level(
        &mut self,
        now: u64,
        level: FeatureLevel,
        id: ClusterId,
        effects: &mut Vec<Effect>,
    ) {
        if level <= self.level() {
            return;
        }
        if self.stamp().id.is_none() {
            let unstamped = self.cs_list().filter(|(_, record)| !record.dropped).map(|(cs, _)| cs).collect();
            self.data.level.unstamped = unstamped;
            self.data.level.stamp.id = Some(id);
        }
        if self.level() < FeatureLevel::L4 && level >= FeatureLevel::L4 && self.data.counters.next_chunk > 1 {
            self.data.families.listed_from = wire::ChunkId(self.data.counters.next_chunk);
        }
        self.data.level.stamp.level = level;
        // A new cluster has no servers yet, and its first level is no event.
        if !self.data.small.mds.is_empty() {
            self.log(now, "MDS", Severity::Info, format!("The feature level was raised to {level}"), effects);
        }
    }
}
