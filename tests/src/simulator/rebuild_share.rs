//! The share of the disks that a rebuild takes beside a guest.

use super::plan::{DiskKind, Place};
use super::timed_guest::{Guest, MAX_WAIT, REQUEST_EVERY};
use shards::sim::CrashKind;
use std::time::Duration;

/// How long the rebuild of a lost server takes beside the guest.
fn rebuild_time(seed: u64, share_percent: u64) -> Result<Duration, String> {
    let mut guest = Guest::with_servers(seed, DiskKind::Hard, 4..5)?;
    guest.settled_at = guest.cluster.world.now();
    guest.max_later_wait = MAX_WAIT;
    guest.fill_chunks()?;
    guest.cluster.configure("mds.repl.share", share_percent)?;
    guest.cluster.configure("mds.wd.offline_tout", 1000)?;
    guest.cluster.crash(Place::Cs(guest.victim), CrashKind::Process);
    let lost = guest.cluster.cs[guest.victim].id;
    let mut copying = Duration::ZERO;
    for _ in 0..6000 {
        guest.works_for(REQUEST_EVERY)?;
        let maps = guest.cluster.maps()?;
        if maps.iter().all(|map| map.grant.in_sync().filter(|replica| replica.cs != lost).count() == 3) {
            return Ok(copying);
        }
        if maps.iter().flat_map(|map| &map.grant.replicas).any(|replica| replica.role == wire::Role::Learner)
        {
            copying += REQUEST_EVERY;
        }
    }
    Err(format!("a rebuild with a share of {share_percent} % does not end"))
}

/// A rebuild ends with any share of the disks, and takes longer with a small one.
pub fn rebuild_keeps_its_share(seed: u64) -> Result<(), String> {
    let unpaced = rebuild_time(seed, 100)?;
    let paced = rebuild_time(seed, 5)?;
    if paced >= 2 * unpaced {
        Ok(())
    } else {
        Err(format!("a rebuild takes {paced:?} with a share of 5 %, and {unpaced:?} with 100 %"))
    }
}
