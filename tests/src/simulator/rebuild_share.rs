//! The time of hard disks that a rebuild takes beside a guest.

use super::plan::{DiskKind, Place};
use super::timed_guest::{Guest, MAX_WAIT, REQUEST_EVERY, SECOND};
use shards::sim::{CrashKind, HardDisk};
use std::time::Duration;

/// Longer than any rebuild here takes with a quarter of the disks.
const LONG_ENOUGH: Duration = Duration::from_secs(30);

/// How a guest reads beside a rebuild.
#[derive(Clone, Copy, Debug)]
enum Load {
    None,
    /// Five times a second.
    Light,
    Flood,
}

impl Load {
    /// Lets [`REQUEST_EVERY`] pass.
    fn step(self, guest: &mut Guest, number: u32) -> Result<(), String> {
        match self {
            Load::Flood => guest.floods_for(REQUEST_EVERY),
            Load::Light if number.is_multiple_of(4) => guest.works_for(REQUEST_EVERY),
            Load::Light | Load::None => guest.cluster.run_for(REQUEST_EVERY),
        }
    }
}

/// How long the rebuild of a lost server takes. `None`: longer than `limit`.
fn rebuild_time(seed: u64, percent: u64, load: Load, limit: Duration) -> Result<Option<Duration>, String> {
    // A flood must also keep the servers busy that answer it from their read cache.
    let other_disks = if matches!(load, Load::Flood) { DiskKind::Hard } else { DiskKind::Ssd };
    let mut guest = Guest::with_servers(seed, other_disks, 4..5)?;
    guest.settled_at = guest.cluster.world.now();
    guest.max_later_wait = MAX_WAIT;
    guest.only_reads = true;
    guest.fill_chunks()?;
    guest.cluster.run_for(5 * SECOND)?; // Write-back ends.
    let is_on_ssd = |path: &str| path.starts_with("ssd/") || path.ends_with("journal");
    for host in guest.cluster.cs.iter().flat_map(|cs| &cs.hosts) {
        guest.cluster.world.set_hard_disk(*host, HardDisk::new(Duration::from_millis(8), 150, is_on_ssd));
    }
    guest.cluster.configure("mds.repl.share", percent)?;
    guest.cluster.configure("mds.wd.offline_tout", 3000)?;
    guest.cluster.crash(Place::Cs(guest.victim), CrashKind::Process);
    let lost = guest.cluster.cs[guest.victim].id;
    let mut copying = Duration::ZERO;
    for number in 0..2000 {
        load.step(&mut guest, number)?;
        let maps = guest.cluster.maps()?;
        if maps.iter().all(|map| map.grant.in_sync().filter(|replica| replica.cs != lost).count() == 3) {
            return Ok(Some(copying));
        }
        if maps.iter().flat_map(|map| &map.grant.replicas).any(|replica| replica.role == wire::Role::Learner)
        {
            copying += REQUEST_EVERY;
        }
        if copying > limit {
            return Ok(None);
        }
    }
    Err(format!("nothing is copied with a share of {percent} % and the load {load:?}"))
}

fn ended_rebuild_time(seed: u64, percent: u64, load: Load) -> Result<Duration, String> {
    rebuild_time(seed, percent, load, LONG_ENOUGH)?
        .ok_or_else(|| format!("a rebuild with a share of {percent} % and the load {load:?} does not end"))
}

/// A guest that never rests leaves a rebuild its share, and no more.
pub fn rebuild_keeps_its_share(seed: u64) -> Result<(), String> {
    ended_rebuild_time(seed, 25, Load::Flood)?;
    let unpaced = ended_rebuild_time(seed, 100, Load::Flood)?;
    match rebuild_time(seed, 1, Load::Flood, 2 * unpaced)? {
        None => Ok(()),
        Some(paced) => {
            Err(format!("a rebuild takes {paced:?} with a share of 1 %, and {unpaced:?} with 100 %"))
        }
    }
}

/// Beside a nearly idle guest a rebuild is at least half as fast as alone, however small its share is.
pub fn rebuild_takes_idle_time(seed: u64) -> Result<(), String> {
    let alone = ended_rebuild_time(seed, 1, Load::None)?;
    // A time may be measured one step too short.
    match rebuild_time(seed, 1, Load::Light, 2 * (alone + REQUEST_EVERY))? {
        Some(_) => Ok(()),
        None => {
            Err(format!("a rebuild takes {alone:?} alone, and over twice that beside a nearly idle guest"))
        }
    }
}
