//! Plans in which the disk of one metadata server may do anything. It must catch up, or exit with the reason and the
//! remedy, and nothing that was acknowledged may be lost.
//!
//! The other metadata servers are spared. A server that has forgotten an entry and one that never had it are a majority
//! of three, and raft can't tell them from a sound one.

use super::bad_replicas::{ReplicaFault, lie};
use super::cluster::Cluster;
use super::plan::{Place, What};
use shards::sim::{HostId, Rng};
use std::time::Duration;
use wire::mds_api::MdsRequest;

const JOURNAL: &str = "raft-journal";
/// The third snapshot file is used only while another one is being sent.
const FILES: [&str; 4] = [JOURNAL, JOURNAL, "snapshot-0", "snapshot-1"];

pub(super) fn fault(rng: &mut Rng) -> ReplicaFault {
    let file = *rng.pick(&FILES);
    match rng.below(10) {
        0..=2 => ReplicaFault::RollBack { file: None, blackout: false },
        3..=4 => ReplicaFault::RollBack { file: Some(file), blackout: false },
        5..=6 => lie(file, false, rng),
        7 => ReplicaFault::Rot(file),
        8 => ReplicaFault::Zeroed(file),
        _ => ReplicaFault::Truncated(file),
    }
}

impl What {
    /// Keeps the fault from making a metadata server other than `bad` lag behind. False if nothing is left of it.
    pub(super) fn spare_other_mds(&mut self, bad: usize) -> bool {
        let is_mds = |place: &Place| matches!(place, Place::Mds(_));
        match self {
            What::Kill(p) | What::PowerLoss(p) | What::Pause(p) | What::SlowDisk(p, _) if is_mds(p) => {
                *p = Place::Mds(bad);
            }
            What::Isolation(p) | What::Loss(p, _) | What::Far(p, _) | What::Narrow(p, _) => {
                return !is_mds(p);
            }
            What::Cut(a, b) | What::OneWay(a, b) | What::Resets(a, b) => return !(is_mds(a) && is_mds(b)),
            What::Island(places) => places.retain(|place| !is_mds(place)),
            What::Blackout | What::AddMds | What::RemoveMds(_) => return false,
            // Servers connect anew, one after the other.
            What::Configure("net.encrypt", _) => return false,
            _ => {}
        }
        true
    }
}

impl Cluster {
    /// Whether this is the untrusted metadata server, and its last words tell the administrator to replace it.
    pub(super) fn is_bad_mds_that_explains(&self, host: HostId, why: &str) -> bool {
        let has_remedy =
            ["add-mds", "add a new one", "replace the server"].iter().any(|remedy| why.contains(remedy));
        self.shape.bad_mds.is_some_and(|n| self.mds[n] == host) && has_remedy
    }

    /// Removes the untrusted metadata server from the quorum if it has exited.
    pub(super) fn remove_bad_mds(&mut self) -> Result<(), String> {
        let Some(n) = self.shape.bad_mds.filter(|n| !self.world.is_up(self.mds[*n])) else { return Ok(()) };
        let id = self.peers[n].id;
        self.ask(MdsRequest::RemoveMds { id })?;
        self.until("a metadata server to leave", Duration::from_secs(30), |stat| {
            stat.mds.iter().all(|member| member.mds != id)
        })
    }
}
