//! What the chunk servers write as secondaries. `stat` counts a write only at its primary.

use crate::mds_link::MdsLink;
use std::collections::BTreeMap;
use wire::mds_api::{ClusterStat, HostReply, HostRequest, MdsReply};
use wire::{CsId, Feature};

/// Bytes per second. The default is none.
#[derive(Default)]
pub struct ReplicaWrites(BTreeMap<CsId, u64>);

impl ReplicaWrites {
    /// None below feature level 9, without a master, and in the first seconds in which the master is asked.
    pub fn ask(link: &mut MdsLink) -> ReplicaWrites {
        if !link.has_answered_below(Feature::ReplicaWrites.level())
            && let Ok(MdsReply::Hosts(reply)) = link.ask(&HostRequest::ReplicaWrites.into())
            && let HostReply::ReplicaWrites(rates) = *reply
        {
            return ReplicaWrites(rates.into_iter().collect());
        }
        ReplicaWrites::default()
    }

    /// Makes `write_bytes_per_s` of each server all that clients write to its disk.
    pub fn add_to(&self, stat: &mut ClusterStat) {
        for cs in &mut stat.cs {
            cs.write_bytes_per_s =
                cs.write_bytes_per_s.saturating_add(self.0.get(&cs.cs).copied().unwrap_or(0));
        }
    }
}
