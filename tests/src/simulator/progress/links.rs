//! Links that fail between hosts that the master hears, under the default timeouts: each request's wait is bounded, no data
//! moves, nobody is excluded, and `health` names the link or the port for as long as the fault lasts.

use super::coded_file::CodedFile;
use crate::simulator::plan::{DiskKind, Place};
use crate::simulator::timed_guest::{Guest, MAX_WAIT, SECOND};
use shards::sim::CrashKind;
use std::collections::BTreeSet;
use std::net::IpAddr;
use wire::mds_api::{ChunkMap, MdsRequest};
use wire::{CsId, ROOT};

const ROOMS: usize = 3;

/// The servers of each chunk, in any role.
fn places(guest: &mut Guest) -> Result<Vec<BTreeSet<CsId>>, String> {
    let servers = |map: &ChunkMap| map.grant.replicas.iter().map(|replica| replica.cs).collect();
    Ok(guest.maps()?.iter().map(servers).collect())
}

/// The servers of the first chunk, the primary first.
fn first_set(guest: &mut Guest) -> Result<[Place; 3], String> {
    let map = guest.maps()?.swap_remove(0);
    let place = |cs| guest.cluster.cs.iter().position(|server| server.id == cs).map(Place::Cs);
    let set = Vec::from_iter(map.grant.replicas.iter().filter_map(|replica| place(replica.cs)));
    set.try_into().map_err(|set| format!("the first chunk is on {set:?}"))
}

fn cause(guest: &mut Guest, code: &str) -> Result<Option<String>, String> {
    let conditions = guest.cluster.health()?.conditions;
    Ok(conditions.into_iter().find(|condition| condition.code == code).map(|condition| condition.cause))
}

/// The simulated hosts have clocks that disagree, and the master's counts of chunks lag behind the maps.
fn expect_healthy(guest: &mut Guest) -> Result<(), String> {
    let mut conditions = guest.cluster.health()?.conditions;
    let is_whole = guest.maps()?.iter().all(|map| map.grant.in_sync().count() == 3);
    conditions
        .retain(|raised| raised.code != "CLOCK_SKEW" && !(is_whole && raised.code == "CHUNKS_DEGRADED"));
    if conditions.is_empty() { Ok(()) } else { Err(format!("the fault has ended: {conditions:?}")) }
}

/// The link between the guest's room and one of two others fails, in one direction or in both.
fn cut_rooms(guest: &mut Guest, seed: u64) {
    let cluster = &mut guest.cluster;
    let room = |n: usize| Vec::from_iter([n, n + ROOMS].map(|server| cluster.ip(Place::Cs(server))));
    let near = [room(0), vec![cluster.ip(Place::Client(0)), cluster.admin_ip()]].concat();
    for far in room(1) {
        for &near in &near {
            match seed % 3 {
                0 => cluster.world.cut(near, far),
                1 => cluster.world.cut_one_way(near, far),
                _ => cluster.world.cut_one_way(far, near),
            }
        }
    }
    // Each pair of lanes or shards finds out by itself. A write can meet the timeouts of its lane, of relays in its own
    // room, and of its primary.
    guest.max_wait = 8 * SECOND;
    guest.max_later_wait = guest.max_wait;
}

/// A short cut between two of three rooms moves no replica and no fragment.
pub fn rooms_are_cut(seed: u64) -> Result<(), String> {
    let mut guest = Guest::in_rooms(seed, DiskKind::Ssd, 6..7, ROOMS)?;
    let coded = CodedFile::new(&mut guest)?;
    let before = (places(&mut guest)?, coded.bases(&guest)?);
    cut_rooms(&mut guest, seed);
    guest.works_for(22 * SECOND)?;
    cause(&mut guest, "CS_PATH_BROKEN")?.ok_or("health does not name the link")?;
    coded.check(&mut guest)?;
    let during = (places(&mut guest)?, coded.bases(&guest)?);
    guest.cluster.world.heal_all();
    guest.works_for(10 * SECOND)?;
    if let Some(moved) =
        [during, (places(&mut guest)?, coded.bases(&guest)?)].iter().find(|now| **now != before)
    {
        return Err(format!("a short cut has moved data from {before:?} to {moved:?}"));
    }
    guest.expect_verdicts(0..=0)?;
    expect_healthy(&mut guest)
}

/// A cut between two of three rooms outlasts `mds.wd.offline_tout`, and no chunk gets two in-sync replicas in one room.
pub fn rooms_stay_cut(seed: u64) -> Result<(), String> {
    let mut guest = Guest::in_rooms(seed, DiskKind::Ssd, 6..7, ROOMS)?;
    guest.cluster.configure("mds.wd.offline_tout", 8000)?;
    cut_rooms(&mut guest, seed);
    for _ in 0..10 {
        guest.works_for(4 * SECOND)?;
        for map in guest.maps()? {
            let number = |cs| guest.cluster.cs.iter().position(|server| server.id == cs);
            let set = Vec::from_iter(map.grant.in_sync().filter_map(|replica| number(replica.cs)));
            if BTreeSet::from_iter(set.iter().map(|server| server % ROOMS)).len() < set.len() {
                return Err(format!("the cut has put two replicas into one room: {set:?}"));
            }
        }
    }
    guest.cluster.world.heal_all();
    guest.works_for(15 * SECOND)?;
    guest.expect_verdicts(0..=0)?;
    expect_healthy(&mut guest)
}

/// The link to a replica fails that its set can't spare, because the minimum is three or another replica is down.
pub fn needed_link_is_cut(seed: u64) -> Result<(), String> {
    let needs_all = seed.is_multiple_of(2);
    let mut guest = Guest::with_servers(seed, DiskKind::Ssd, if needs_all { 3..5 } else { 4..6 })?;
    guest.uses_one_chunk = true;
    let [primary, secondary, third] = first_set(&mut guest)?;
    if needs_all {
        let (name, value) = ("replicas".into(), "3:3".into());
        guest.cluster.ask(MdsRequest::SetPolicy { file: ROOT, name, value, recursive: true })?;
    } else {
        guest.cluster.crash(third, CrashKind::Process);
    }
    guest.works_for(2 * SECOND)?;
    let [one, other] = [primary, secondary].map(|place| guest.cluster.ip(place));
    guest.cluster.world.cut(one, other);
    guest.works_for(12 * SECOND)?;
    guest.expect_verdicts(0..=0)
}

/// A rack with the guest and two of its replicas is cut off, while a write waits for the third. That one is not blamed.
pub fn rack_returns(seed: u64) -> Result<(), String> {
    let mut guest = Guest::new(seed, DiskKind::Ssd)?;
    guest.cluster.configure("mds.lease.timeout", 60_000)?;
    guest.uses_one_chunk = true;
    guest.works_for(3 * SECOND)?;
    let [primary, secondary, _] = first_set(&mut guest)?;
    let rack = [primary, secondary, Place::Client(0)];
    for outside in guest.cluster.places().into_iter().filter(|place| !rack.contains(place)) {
        for inside in rack {
            guest.cluster.world.cut(guest.cluster.ip(inside), guest.cluster.ip(outside));
        }
    }
    let outage = 15 * SECOND;
    guest.max_wait = outage + 2 * MAX_WAIT;
    guest.max_later_wait = guest.max_wait;
    guest.works_for(outage)?;
    guest.cluster.world.heal_all();
    guest.works_for(2 * MAX_WAIT)?;
    guest.expect_verdicts(0..=0)?;
    expect_healthy(&mut guest)
}

/// A port or one link loses a packet in 15, and is named. A burst of losses and a peer that vanishes are not.
pub fn packets_are_lost(seed: u64) -> Result<(), String> {
    let mut guest = Guest::with_servers(seed, DiskKind::Ssd, 3..4)?;
    guest.uses_one_chunk = true;
    guest.max_later_wait = MAX_WAIT;
    let [primary, secondary, _] = first_set(&mut guest)?.map(|place| guest.cluster.ip(place));
    let is_link = seed % 3 == 2;
    let others: Vec<IpAddr> =
        if is_link { vec![secondary] } else { guest.other_ips(|place| !matches!(place, Place::Mds(_))) };
    guest.works_for(5 * SECOND)?;
    for other in others {
        guest.cluster.world.set_loss(primary, other, 15);
        guest.cluster.world.set_loss(other, primary, 15);
    }
    if seed.is_multiple_of(3) {
        guest.works_for(10 * SECOND)?;
        guest.cluster.world.heal_all();
        guest.cluster.world.cut(primary, secondary);
        guest.works_for(6 * SECOND)?;
        return cause(&mut guest, "PACKETS_LOST")?
            .map_or(Ok(()), |cause| Err(format!("after a burst: {cause}")));
    }
    guest.works_for(50 * SECOND)?;
    let named = cause(&mut guest, "PACKETS_LOST")?.unwrap_or_default();
    let names = |ip: IpAddr| named.contains(&format!("({ip})"));
    let lead = if is_link { "the link between" } else { "the network port of" };
    if !named.starts_with(lead) || !names(primary) || names(secondary) != is_link {
        return Err(format!("{primary} loses packets, and health says '{named}'"));
    }
    guest.cluster.world.heal_all();
    guest.cluster.run_for(35 * SECOND)?;
    guest.expect_verdicts(0..=0)?;
    expect_healthy(&mut guest)
}
