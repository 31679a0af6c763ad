//! What the chunk servers write as secondaries. `stat` counts a write only at its primary.

use crate::mds_link::MdsLink;
use std::collections::BTreeMap;
use wire::CsId;
use wire::ask;
use wire::mds_api::ClusterStat;

/// Bytes per second. The default is none.
#[derive(Default)]
pub struct ReplicaWrites(BTreeMap<CsId, u64>);

impl ReplicaWrites {
    /// None without a master, and in the first seconds in which the master is asked.
    pub fn ask(link: &mut MdsLink) -> ReplicaWrites {
        ReplicaWrites(link.ask(ask::ReplicaWrites).unwrap_or_default().into_iter().collect())
    }

    /// Makes `write_bytes_per_s` of each server all that clients write to its disk.
    pub fn add_to(&self, stat: &mut ClusterStat) {
        for cs in &mut stat.cs {
            cs.write_bytes_per_s =
                cs.write_bytes_per_s.saturating_add(self.0.get(&cs.cs).copied().unwrap_or(0));
        }
    }
}
