//! Servers that are half dead, under the default timeouts: no request fails, each one's wait is bounded, `health` names
//! the cause, and no server that is well is blamed. The seed chooses the cluster, the server and the guest's load. Each fault
//! also meets a coded file and `may-stop`.

mod coded_file;
pub mod links;

use super::plan::{DiskKind, Place};
use super::timed_guest::{CHUNKS, Guest, MAX_WAIT, SECOND};
use coded_file::CodedFile;
use shards::sim::Weather;
use std::time::Duration;

const FAULT_LASTS: Duration = Duration::from_secs(14);

pub fn disk_hangs(seed: u64) -> Result<(), String> {
    let mut guest = Guest::new(seed, DiskKind::Ssd)?;
    let coded = CodedFile::new(&mut guest)?;
    if seed % 3 == 2 {
        guest.becomes_reader()?;
    }
    let is_for_good = seed % 3 == 0 && guest.cluster.cs.len() > 3;
    guest.hang_disk(guest.victim, if is_for_good { 3600 * SECOND } else { FAULT_LASTS });
    guest.works_for(FAULT_LASTS)?;
    guest.expect_excluded("its disk hangs")?;
    coded.expect_rebuilding(&guest)?;
    coded.check(&mut guest)?;
    if !is_for_good {
        return guest.recovers();
    }
    guest.cluster.configure("mds.wd.offline_tout", 6000)?;
    guest.works_for(FAULT_LASTS)?;
    if coded.is_on_victim(&guest)? {
        return Err("the fragments on the hung disk are not rebuilt".into());
    }
    let is_rebuilt = guest.maps()?.iter().all(|map| map.grant.in_sync().count() == 3);
    if is_rebuilt { Ok(()) } else { Err("the replicas on the hung disk are not replaced".into()) }
}

/// The disks of two hosts hang at once. Both are named, and every chunk can be written again.
pub fn two_disks_hang(seed: u64) -> Result<(), String> {
    let mut guest = Guest::with_servers(seed, DiskKind::Ssd, 4..7)?;
    let coded = CodedFile::new(&mut guest)?;
    let victims = Vec::from_iter(guest.maps()?[0].grant.replicas[..2].iter().map(|replica| replica.cs));
    for server in 0..guest.cluster.cs.len() {
        if victims.contains(&guest.cluster.cs[server].id) {
            guest.hang_disk(server, 3600 * SECOND);
        }
    }
    // A chunk that had replicas on both waits for a copy.
    guest.max_wait = 4 * MAX_WAIT;
    guest.max_later_wait = 4 * MAX_WAIT;
    guest.works_for(2 * FAULT_LASTS)?;
    let mut verdicts = guest.cluster.events()?;
    verdicts.retain(|event| event.contains("makes no progress: its disk hangs"));
    coded.check(&mut guest)?;
    // A base with fragments on both can't be read, so a rebuild that the first verdict has begun waits for the disks.
    let has_both = |base: &Vec<mds::state::Fragment>| {
        victims.iter().all(|cs| base.iter().any(|fragment| fragment.cs == *cs))
    };
    if coded.bases(&guest)?.iter().any(has_both) {
        guest.cluster.leave_broken();
    }
    let is_named = |cs| verdicts.iter().any(|event| event.starts_with(&format!("CS#{cs} ")));
    if verdicts.len() == 2 && victims.iter().all(is_named) {
        Ok(())
    } else {
        Err(format!("the victims are {victims:?}, and the verdicts {verdicts:?}"))
    }
}

/// A disk is a hundred times slower, under writes or under reads alone; or a port is slow.
pub fn server_is_slow(seed: u64) -> Result<(), String> {
    let is_port = seed % 3 == 0;
    let mut guest = Guest::new(seed, if is_port { DiskKind::Ssd } else { DiskKind::Hard })?;
    let coded = CodedFile::new(&mut guest)?;
    if seed % 3 == 2 || seed % 6 == 0 {
        guest.becomes_reader()?;
        // Clients prefer the server on their own host.
        let near = guest.cluster.cs[0].id;
        if guest.maps()?[..CHUNKS / 2].iter().any(|map| map.grant.in_sync().any(|replica| replica.cs == near))
        {
            guest.victim = 0;
        }
    }
    if is_port {
        guest
            .cluster
            .world
            .set_weather(guest.victim_ip(), Weather { delay: SECOND / 20, ..Weather::default() });
    } else {
        guest.cluster.slow_down(Place::Cs(guest.victim), 100);
    }
    // Slowness must last for several seconds of use, and reads go elsewhere meanwhile.
    let found_within = if guest.only_reads { 25 * SECOND } else { 15 * SECOND };
    guest.settled_at = guest.cluster.world.now().after(found_within);
    guest.works_for(found_within + 3 * SECOND)?;
    if is_port {
        guest.expect_excluded("a ping to its network port takes")?;
    } else {
        // Such a disk can take three seconds for one batch of the journal, which is what a hang means.
        guest.expect_excluded("much slower").or_else(|_| guest.expect_excluded("its disk hangs"))?;
    }
    coded.check(&mut guest)
}

/// A port loses large packets, or all but those of the master, in one direction or in both.
pub fn port_loses_packets(seed: u64) -> Result<(), String> {
    let mut guest = Guest::new(seed, DiskKind::Ssd)?;
    let coded = CodedFile::new(&mut guest)?;
    let is_mtu = seed % 3 != 0;
    let others = guest.other_ips(|place| is_mtu || !matches!(place, Place::Mds(_)));
    guest.spoil_links(&others, is_mtu);
    guest.works_for(FAULT_LASTS)?;
    guest.expect_excluded(if is_mtu {
        "1400 bytes pass, and 1600 do not"
    } else {
        "reach its network port"
    })?;
    coded.expect_rebuilding(&guest)?;
    coded.check(&mut guest)?;
    guest.recovers()
}

/// A new client needs one primary, which only the master reaches. Nothing is sent to it, so nothing becomes overdue.
pub fn port_is_closed(seed: u64) -> Result<(), String> {
    let mut guest = Guest::new(seed, DiskKind::Ssd)?;
    let coded = CodedFile::new(&mut guest)?;
    guest.restarts()?;
    guest.uses_one_chunk = true;
    let others = guest.other_ips(|place| !matches!(place, Place::Mds(_)));
    guest.spoil_links(&others, false);
    guest.works_for(FAULT_LASTS)?;
    guest.expect_excluded("reach its network port")?;
    coded.expect_rebuilding(&guest)?;
    coded.check(&mut guest)?;
    guest.recovers()
}

pub fn port_flaps(seed: u64) -> Result<(), String> {
    let mut guest = Guest::new(seed, DiskKind::Ssd)?;
    let coded = CodedFile::new(&mut guest)?;
    let down = Duration::from_millis(guest.rng.between(1500, 3000));
    let up = Duration::from_millis(guest.rng.between(2000, 4000));
    guest.settled_at = guest.cluster.world.now().after((down + up) * 3);
    for _ in 0..5 {
        for other in guest.other_ips(|_| true) {
            guest.cluster.world.cut(guest.victim_ip(), other);
        }
        guest.works_for(down)?;
        guest.cluster.world.heal_all();
        guest.works_for(up)?;
    }
    guest.expect_excluded("goes down again and again")?;
    // While the port flaps, the server's data counts at one moment and not at the next.
    guest.recovers()?;
    coded.check(&mut guest)
}

/// The link between the victim and the client, or one other server, loses large packets or works in one direction.
pub fn one_link_is_bad(seed: u64) -> Result<(), String> {
    let mut guest = Guest::new(seed, DiskKind::Ssd)?;
    let coded = CodedFile::new(&mut guest)?;
    let before = guest.maps()?;
    let is_of_client = seed % 3 != 0;
    let other =
        if is_of_client { guest.cluster.ip(Place::Client(0)) } else { before[0].grant.replicas[1].addr.ip() };
    // Each pair of lanes or shards finds out by itself.
    guest.max_later_wait = MAX_WAIT;
    guest.spoil_links(&[other], seed % 2 == 1);
    guest.works_for(FAULT_LASTS)?;
    if is_of_client && guest.maps()?.iter().any(|map| map.grant.in_sync().count() < 3) {
        return Err("one client has degraded a chunk".into());
    }
    guest.expect_verdicts(0..=0)?;
    coded.check(&mut guest)
}

/// All disks stall, a server is paused again and again, or all ports are slow: nobody is excluded.
pub fn all_stall_alike(seed: u64) -> Result<(), String> {
    let mut guest = Guest::new(seed, DiskKind::Ssd)?;
    let coded = CodedFile::new(&mut guest)?;
    guest.max_wait = 2 * MAX_WAIT;
    guest.max_later_wait = 2 * MAX_WAIT;
    for _ in 0..2 {
        for server in 0..guest.cluster.cs.len() {
            let jitter = Duration::from_millis(guest.rng.below(500));
            let ip = guest.cluster.ip(Place::Cs(server));
            match seed % 3 {
                0 => {
                    guest.cluster.world.set_weather(ip, Weather { delay: SECOND / 20, ..Weather::default() })
                }
                1 => guest.hang_disk(server, 5 * SECOND + jitter),
                _ if server == guest.victim => guest.cluster.pause(Place::Cs(server), SECOND + 3 * jitter),
                _ => {}
            }
        }
        guest.works_for(8 * SECOND)?;
    }
    guest.expect_verdicts(0..=0)?;
    coded.check(&mut guest)
}
