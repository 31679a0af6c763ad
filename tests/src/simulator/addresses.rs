//! Servers that change their addresses under a running guest.

use super::plan::{DiskKind, Place};
use super::timed_guest::{Guest, MAX_WAIT, SECOND};
use mds::control::MdsPeer;
use shards::sim::CrashKind;
use std::net::SocketAddr;
use wire::mds_api::{HostRequest, MdsRequest};

/// Each metadata server restarts at a new address, as by `host set-address`. Nothing else is restarted or told.
pub fn mds_change_addresses(seed: u64) -> Result<(), String> {
    let mut guest = Guest::new(seed, DiskKind::Ssd)?;
    guest.max_later_wait = MAX_WAIT;
    for turn in 0..3 {
        let nth = (seed + turn) as usize % 3;
        let cluster = &mut guest.cluster;
        cluster
            .crash(Place::Mds(nth), if guest.rng.one_in(2) { CrashKind::Process } else { CrashKind::Power });
        let addr = SocketAddr::from(([10, 9, 9, nth as u8 + 1], 2510));
        let host = cluster.world.add_host(&format!("moved{}", nth + 1), addr.ip());
        *cluster.world.disk(host) = cluster.world.disk(cluster.mds[nth]).clone();
        let mds = cluster.peers[nth].id;
        cluster.mds[nth] = host;
        cluster.peers[nth] = MdsPeer::at(mds, addr)?;
        cluster.start(Place::Mds(nth));
        guest.works_for(3 * SECOND)?;
        guest.cluster.ask(HostRequest::SetMdsAddress { mds, addr: Box::new(addr) }.into())?;
        guest.works_for(3 * SECOND)?;
    }
    // This is longer than a lease, which only a master renews.
    guest.works_for(14 * SECOND)?;
    // A majority serves the guest even if some servers still call old addresses.
    let health = format!("{:?}", guest.cluster.ask(MdsRequest::Health)?);
    if health.contains("MDS_") {
        return Err(format!("not all metadata servers reach each other: {health}"));
    }
    guest.recovers()
}
