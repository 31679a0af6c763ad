//! What the stored data of releases before the last one needs. No program speaks to those releases.

use crate::level::OLDEST_RELEASE;
use crate::{ClusterId, FeatureLevel};
use sha2::{Digest, Sha256};

/// The levels that old directories, logs and archives name. Levels 2 to 5 are steps between 0.1 and 0.6.
impl FeatureLevel {
    /// Release 0.1, whose `control.json` names no level. An empty metadata state begins here too.
    pub const L1: FeatureLevel = FeatureLevel(1);
    pub const L2: FeatureLevel = FeatureLevel(2);
    pub const L3: FeatureLevel = FeatureLevel(3);
    pub const L4: FeatureLevel = FeatureLevel(4);
    pub const L5: FeatureLevel = FeatureLevel(5);
    /// Release 0.6.
    pub const L6: FeatureLevel = FeatureLevel(6);
    /// Release 0.7.
    pub const L7: FeatureLevel = FeatureLevel(7);
    /// Release 0.8.
    pub const L8: FeatureLevel = FeatureLevel(8);
}

/// Why a server's directory at this level is refused, with the ways to [`FeatureLevel::OLDEST`].
pub fn too_old(level: FeatureLevel, cluster: &str) -> String {
    format!(
        "this directory is at feature level {level}, and this program needs {}. If only this server has missed the upgrade, \
         run 'pstorage -c {cluster} upgrade --offline' here. If the whole cluster is that old, {}",
        FeatureLevel::OLDEST,
        both_ways(cluster)
    )
}

/// What to do if the metadata servers and this program refuse each other's versions.
pub fn version_advice(cluster: &str) -> String {
    format!(
        "Install the same release of pstorage on both sides. If the cluster is below feature level {}, {}.",
        FeatureLevel::OLDEST,
        both_ways(cluster)
    )
}

fn both_ways(cluster: &str) -> String {
    format!(
        "either upgrade all hosts to release {OLDEST_RELEASE} and run its 'pstorage -c {cluster} upgrade --finalize', which \
         needs no downtime, or stop the cluster and run 'pstorage -c {cluster} upgrade --offline' on each host"
    )
}

impl ClusterId {
    /// The identity that a migration gives to a cluster of release 0.1, which has none. It follows from the name, because
    /// the hosts of a stopped cluster can't agree on a random one.
    pub fn of_first_release(cluster: &str) -> ClusterId {
        let digest = Sha256::digest(format!("pstorage cluster of 0.1 {cluster}"));
        let mut id: [u8; 16] = digest[..16].try_into().expect("a digest has 32 bytes");
        id[15] |= 1;
        ClusterId(id)
    }

    /// Whether the cluster has run release 0.1, whose stores prove less about their replicas.
    pub fn is_upgraded(self) -> bool {
        self.0[15] & 1 == 1
    }
}
