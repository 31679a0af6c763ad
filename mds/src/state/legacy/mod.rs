//! What the logs, snapshots, archives and backups of old feature levels need. They are replayed at the level that they were
//! written at, so that every server comes to the same state. A master serves only from [`FeatureLevel::OLDEST`] on.

mod levels;
mod rules;

pub(super) use levels::{StoredLevel, level_of_setting};
pub(super) use rules::EntryRules;

use super::State;
use wire::attribute::PER_DOMAIN;
use wire::{ClusterInfo, FeatureLevel};

/// Of an empty state, and of a snapshot without a `Level` record. The log of a new cluster begins by raising it.
pub(super) const FIRST: ClusterInfo = ClusterInfo { level: FeatureLevel::L1, id: None };

impl State {
    /// Whether the entry that raises a new or migrated cluster to a level that this program serves is still to come.
    pub(crate) fn is_below_oldest_level(&self) -> bool {
        self.level() < FeatureLevel::OLDEST
    }
}

/// The level to which a recovery's step `Resolve` raises an older state when it finds a coded chunk.
pub(super) const LEVEL_OF_CODED_CHUNKS: FeatureLevel = FeatureLevel::L5;

/// Why `SetPolicy` has refused an attribute that its level lacked. Sessions remember this text.
pub(super) fn why_unknown_attribute(rules: EntryRules, name: &str, value: &str) -> Option<String> {
    (name == PER_DOMAIN && !rules.knows_per_domain())
        .then(|| format!("{name}={value}: attributes are replicas, tier, failure-domain and chunk-size"))
}
