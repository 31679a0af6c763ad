//! The failures of two sites. The waits of the guest in one room are bounded, and no acknowledged write is lost.

use super::guests::Rooms;
use super::{Split, TO_WITNESS, WITNESS};
use crate::simulator::plan::Place::{self, Client, Cs, Mds};
use crate::simulator::timed_guest::{MAX_WAIT, SECOND};
use mds::state::{Site, State};
use shards::sim::CrashKind;
use wire::MdsId;
use wire::mds_api::{HostRequest, MdsRequest, PREFERRED_SITE, SiteState};

const VERDICT: &str = "has failed. ";
const ELECTION: &str = "became master";

fn prefer(rooms: &mut Rooms, room: usize) -> Result<(), String> {
    rooms
        .cluster
        .ask(MdsRequest::SetConfig { key: PREFERRED_SITE.into(), value: format!("room{room}") })
        .map(drop)
}

fn cut(rooms: &mut Rooms, these: &[Place], those: &[Place]) {
    for (a, b) in these.iter().flat_map(|a| those.iter().map(move |b| (*a, *b))) {
        rooms.cluster.world.cut(rooms.cluster.ip(a), rooms.cluster.ip(b));
    }
}

fn require(is_so: bool, otherwise: &str) -> Result<(), String> {
    if is_so { Ok(()) } else { Err(otherwise.into()) }
}

fn missing_in(room: usize, state: &State) -> u64 {
    state.missing_in_sites().map_or(0, |missing| missing[room])
}

/// The link between the rooms fails: for the data alone, in one direction or both, or for all.
pub fn rooms_split(seed: u64) -> Result<(), String> {
    let mut rooms = Rooms::new(seed)?;
    let spares_mds = seed % 3 != 0;
    let mut winner = rooms.master()?;
    if seed % 3 == 2 {
        winner = 1 - winner;
        prefer(&mut rooms, winner)?;
    }
    rooms.expects_both = spares_mds;
    rooms.cluster.split_rooms(Split { spares_mds, from: (seed % 4 >= 2).then_some(seed as usize / 4 % 2) });
    rooms.work_for(10 * SECOND)?;
    rooms.expect_waits(&[winner], MAX_WAIT)?;
    rooms.expect_winner(winner)?;
    require(rooms.master()? == winner, "the master stays in the room that has lost")?;
    if spares_mds {
        rooms.cluster.crash(Mds(winner), CrashKind::Process);
        rooms.work_for(4 * SECOND)?;
        rooms.expect_waits(&[winner], MAX_WAIT)?;
        rooms.expect_winner(winner)?;
        require(rooms.count_events(VERDICT)? == 1, "the verdict has not outlasted an election")?;
    }
    rooms.finish(1 - winner)
}

/// The chunk servers of the master's room are down for a while. Returns that room.
fn first_outage(rooms: &mut Rooms) -> Result<usize, String> {
    let behind = rooms.master()?;
    prefer(rooms, behind)?;
    rooms.crash_chunk_servers(behind);
    rooms.work_for(4 * SECOND)?;
    rooms.expect_waits(&[0, 1], MAX_WAIT)?;
    Ok(behind)
}

/// The rooms split while one catches up. The other one wins, although it has neither the master nor the preference.
pub fn rooms_split_again(seed: u64) -> Result<(), String> {
    let mut rooms = Rooms::new(seed)?;
    let behind = first_outage(&mut rooms)?;
    let missing = missing_in(behind, rooms.state());
    rooms.cluster.configure("mds.repl.max_fills", 1)?;
    rooms.start_chunk_servers(behind);
    rooms.work_until("the catch-up", |state| missing_in(behind, state) < missing)?;
    require(missing_in(behind, rooms.state()) > 0, "the catch-up was too fast for this scenario")?;
    rooms.cluster.split_rooms(Split { spares_mds: seed % 4 < 2, from: None });
    rooms.work_for(10 * SECOND)?;
    rooms.expect_winner(1 - behind)?;
    // The lead may have to cross to the other room by way of the witness.
    rooms.expect_waits(&[1 - behind], MAX_WAIT + SECOND)?;
    rooms.cluster.configure("mds.repl.max_fills", 8)?;
    rooms.finish(behind)
}

/// The only room that has all chunks fails as the other one returns. The chunks wait for it.
pub fn survivor_is_lost(seed: u64) -> Result<(), String> {
    let mut rooms = Rooms::new(seed)?;
    let behind = first_outage(&mut rooms)?;
    rooms.take_disks()?;
    rooms.crash_chunk_servers(1 - behind);
    rooms.start_chunk_servers(behind);
    rooms.work_for(3 * SECOND)?;
    rooms.verify(Some(SECOND / 5))?;
    rooms
        .expect_states([0, 1].map(|room| if room == behind { SiteState::Behind } else { SiteState::Lost }))?;
    rooms.finish(behind)
}

/// A room vanishes, with the master or without.
pub fn room_is_lost(seed: u64) -> Result<(), String> {
    let mut rooms = Rooms::new(seed)?;
    let lost = (rooms.master()? + usize::from(seed % 3 == 0)) % 2;
    let places = rooms.cluster.in_room(lost);
    let mut others = rooms.cluster.in_room(1 - lost);
    others.push(Mds(WITNESS));
    rooms.expects_both = false;
    cut(&mut rooms, &places, &others);
    if seed / 6 % 2 == 1 {
        rooms.crash_chunk_servers(lost);
        rooms.cluster.crash(Mds(lost), CrashKind::Power);
    }
    rooms.work_for(8 * SECOND)?;
    rooms.expect_waits(&[1 - lost], MAX_WAIT)?;
    rooms.expect_winner(1 - lost)?;
    require(rooms.master()? != lost, "the master is in the room that is lost")?;
    rooms.finish(lost)
}

/// The witness fails, or its link to one room. Nobody notices.
pub fn witness_is_lost(seed: u64) -> Result<(), String> {
    let mut rooms = Rooms::new(seed)?;
    let master = rooms.master()?;
    let elections = rooms.count_events(ELECTION)?;
    for room in [&[master][..], &[1 - master], &[0, 1]][seed as usize % 3] {
        let places = rooms.cluster.in_room(*room);
        cut(&mut rooms, &[Mds(WITNESS)], &places);
    }
    rooms.work_for(6 * SECOND)?;
    rooms.expect_waits(&[0, 1], SECOND)?;
    rooms.expect_states([SiteState::Up; 2])?;
    require(rooms.count_events(ELECTION)? == elections, "there was an election")?;
    rooms.finish(master)
}

/// One link between two of four hosts fails. Both guests go on, also where a chunk has its only two replicas at its ends.
pub fn one_link_between_rooms(seed: u64) -> Result<(), String> {
    let has_four_replicas = seed % 3 != 0;
    let mut rooms = Rooms::with(seed, 4, if has_four_replicas { "4:2" } else { "2:1" })?;
    rooms.expects_both = has_four_replicas;
    match seed % 3 {
        2 => cut(&mut rooms, &[Cs(0), Client(0), Mds(0)], &[Cs(1), Client(1), Mds(1)]),
        _ => cut(&mut rooms, &[Cs(0), Client(0)], &[Cs(1), Client(1)]),
    }
    rooms.work_for(12 * SECOND)?;
    // A request may meet the link on its ways to the master, to the primary and to a replica, one after another.
    rooms.expect_waits(&[0, 1], 2 * MAX_WAIT)?;
    require(rooms.count_events(VERDICT)? == 0, "one link has made a room lose")?;
    rooms.finish(seed as usize % 2)
}

/// Without a fault, the distances hold nobody up. A witness that wins an election hands over, and the lead returns to the
/// preferred room once, after a calm.
pub fn lead_stays_in_a_room(seed: u64) -> Result<(), String> {
    let mut rooms = Rooms::new(seed)?;
    let first = rooms.master()?;
    let mut fastest = SECOND;
    for _ in 0..3 {
        let began = rooms.cluster.world.now();
        prefer(&mut rooms, first)?;
        fastest = fastest.min(rooms.cluster.world.now().since(began));
    }
    require(fastest < TO_WITNESS, "a commit waits for the witness")?;
    rooms.work_for(13 * SECOND)?;
    rooms.expect_waits(&[0, 1], SECOND)?;
    rooms.expects_both = false;

    // The witness alone has the newest entry.
    rooms.cluster.crash(Mds(1 - first), CrashKind::Process);
    rooms.cluster.configure("mds.wd.slow_tout", 1000)?;
    rooms.cluster.crash(Mds(first), CrashKind::Process);
    rooms.cluster.start(Mds(1 - first));
    rooms.work_for(5 * SECOND)?;
    require(rooms.master()? == 1 - first, "the lead is not in the other room")?;
    let elections = rooms.count_events(ELECTION)?;
    rooms.cluster.start(Mds(first));
    rooms.work_for(8 * SECOND)?;
    require(rooms.master()? == 1 - first, "the lead returns before the calm has lasted")?;
    rooms.work_for(6 * SECOND)?;
    rooms.expect_no_blame()?;
    require(
        rooms.master()? == first && rooms.count_events(ELECTION)? == elections + 1,
        "the lead has not returned once",
    )?;

    // The master becomes a witness.
    let mds = MdsId(first as u64 + 1);
    rooms.cluster.ask(HostRequest::SetWitness { mds, is_witness: true }.into())?;
    rooms.work_for(2 * SECOND)?;
    require(rooms.master()? == 1 - first, "a new witness stays the master")?;
    rooms.cluster.ask(HostRequest::SetWitness { mds, is_witness: false }.into())?;
    let sites = rooms.state().cluster().two_sites();
    require(
        sites.and_then(|sites| sites.of_mds(mds)) == Some(Site::BOTH[first]),
        "the server is still a witness",
    )?;
    rooms.finish(first)
}
