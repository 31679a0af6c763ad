//! Feature levels: what all programs of a cluster understand, and so what may be sent and stored in it.
//!
//! A cluster's level is part of the replicated state of its metadata servers, and only rises (`pstorage upgrade
//! --finalize`). A sender checks the level before it uses a feature. A receiver never checks it: the sender may have
//! learned of the new level first.

use rkyv::{Archive, Deserialize, Serialize};

#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Debug,
    Archive,
    Serialize,
    Deserialize,
    serde::Serialize,
    serde::Deserialize,
)]
#[serde(transparent)]
pub struct FeatureLevel(pub u16);

impl FeatureLevel {
    /// Release 0.1, protocol 2.
    pub const L1: FeatureLevel = FeatureLevel(1);
    /// Protocol 3.
    pub const L2: FeatureLevel = FeatureLevel(2);
    /// The highest level that this program supports. New clusters begin at it.
    pub const NEWEST: FeatureLevel = FeatureLevel::L2;

    /// The oldest protocol version that a peer may speak in a cluster at this level.
    pub const fn protocol(self) -> u16 {
        self.0.saturating_add(1)
    }
}

impl Default for FeatureLevel {
    /// What is safe to assume of a cluster that has not told its level.
    fn default() -> FeatureLevel {
        FeatureLevel::L1
    }
}

impl std::fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}
