//! Maintenance of hosts (docs/internals/failures.md): whether it is safe, moving the master away, and its progress and
//! expiry. Repair takes the replicas out of their sets ([`evacuation`]), and brings them back afterwards.
//!
//! Invariants:
//! - all that must outlive a master is in the state; [`Evacuations`] only follows it;
//! - a host is reported ready only after each of its replicas has left its set or was found to be needed, and after
//!   the clients were told.

use super::coding::needs::Needs;
use super::dependence::{Chunks, DependenceScans};
use super::repair::{Repair, evacuation};
use crate::master::clients::sessions::Sessions;
use crate::master::servers::changes::Change;
use crate::master::servers::{Servers, members};
use crate::server::{Context, Pace, Requester};
use crate::state::{Internal, Maintenance, Refusal, State, no_such_mds, room_of};
use shards::{Timestamp, plural};
use std::net::IpAddr;
use std::time::Duration;
use wire::mds_api::{ClientNote, HostMaintenance, MAX_MAINTENANCE_S, MaintenanceRequest, MdsReply};
use wire::{ChunkId, CsId, MdsId, Status};

const FRAGMENTS_PER_TICK: usize = 8192;
/// Pause between attempts to hand the mastership over, during each of which nothing is committed, and between proposals
/// of an expiry.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// How far the replicas of one chunk server are known to have left their sets.
struct Evacuation {
    cs: CsId,
    /// Of the maintenance. If that is prolonged, the replicas are checked again.
    until_ms: u64,
    /// The last chunk that was checked; `None` after the last of all.
    after: Option<ChunkId>,
    /// The last fragment that was checked. They come after the replicas.
    fragments_after: ChunkId,
    left: u64,
    /// Chunks that can't do without the replica.
    needed: u64,
}

#[derive(Default)]
pub struct Evacuations {
    servers: Vec<Evacuation>,
    retry_at: Timestamp,
    scans: DependenceScans,
}

impl Evacuations {
    /// Returns the servers whose maintenance has begun or ended.
    pub fn tick(
        &mut self,
        budget: usize,
        servers: Servers<'_>,
        repair: &mut Repair,
        sessions: &Sessions,
        cx: &mut Context<'_>,
    ) -> Vec<(CsId, Change)> {
        let state = servers.state;
        let hosts = state.cluster().maintenance();
        let ended = self.servers.extract_if(.., |server| !hosts.iter().any(|host| server.is_of(host)));
        let mut changes = Vec::from_iter(ended.map(|server| (server.cs, Change::MaintenanceEnded)));
        if hosts.is_empty() {
            return changes;
        }
        if servers.now >= self.retry_at {
            let now_ms = cx.wall_ms();
            let expired = hosts.iter().find(|host| host.until_ms <= now_ms);
            if let Some(Maintenance { host, until_ms, .. }) = expired {
                cx.propose_own(Internal::EndMaintenance { host: host.clone(), until_ms: *until_ms });
                self.retry_at = servers.now.after(RETRY_AFTER);
            } else if state.cluster().mds_in_maintenance(cx.me)
                && cx.consensus.hand_over(|id| {
                    !state.cluster().mds_in_maintenance(id) && !state.cluster().is_witness(id)
                })
            {
                // The replicas are left to the next master: clients need one when their sets change.
                self.retry_at = servers.now.after(RETRY_AFTER);
                return changes;
            }
        }
        if servers.phase().awaits_servers() {
            return changes;
        }
        for (cs, until_ms) in hosts.iter().flat_map(|host| host.cs.iter().map(|cs| (*cs, host.until_ms))) {
            if self.servers.iter().all(|server| server.cs != cs) {
                let left = replicas_on(cs, state);
                let first = ChunkId(0);
                let after = Some(first);
                self.servers.push(Evacuation {
                    cs,
                    until_ms,
                    after,
                    fragments_after: first,
                    left,
                    needed: 0,
                });
                changes.push((cs, Change::MaintenanceBegan));
            }
        }
        if let Some(server) = self.servers.iter_mut().find(|server| server.after.is_some())
            && server.check_more(budget, servers, repair, cx.pace)
        {
            let note = ClientNote::Evacuated { cs: server.cs };
            state.leases().clients().iter().for_each(|client| sessions.tell(client.client, &note, cx));
        }
        changes
    }

    /// Returns false if the request has to be tried again.
    pub fn on_request(
        &mut self,
        requester: Requester,
        request: &MaintenanceRequest,
        servers: Servers<'_>,
        cx: &mut Context<'_>,
    ) -> bool {
        self.carry_out(requester, request, servers, cx).unwrap_or_else(|Refusal { status, detail }| {
            cx.refuse(requester, status, detail);
            true
        })
    }

    fn carry_out(
        &mut self,
        requester: Requester,
        request: &MaintenanceRequest,
        servers: Servers<'_>,
        cx: &mut Context<'_>,
    ) -> Result<bool, Refusal> {
        match request {
            MaintenanceRequest::List => {
                let hosts = servers.state.cluster().maintenance().iter().map(|host| self.progress(host, cx));
                cx.reply(requester, &MdsReply::Maintenance(hosts.collect()));
            }
            MaintenanceRequest::Check { host, mds } => {
                let host = find_host(host, mds, servers)?;
                let Some(risks) = risks(&mut self.scans, &host, true, servers, cx) else { return Ok(false) };
                let checked = HostMaintenance { risks, ..self.progress(&host, cx) };
                cx.reply(requester, &MdsReply::Maintenance(vec![checked]));
            }
            MaintenanceRequest::Start { host, mds, duration_s, force } => {
                if !(1..=MAX_MAINTENANCE_S).contains(duration_s) {
                    return invalid(format!("maintenance lasts from 1 to {MAX_MAINTENANCE_S} seconds"));
                }
                let host = find_host(host, mds, servers)?;
                check_not_in_room(&host, servers.state)?;
                let risks =
                    if *force { Some(Vec::new()) } else { risks(&mut self.scans, &host, true, servers, cx) };
                let Some(risks) = risks else { return Ok(false) };
                if !risks.is_empty() {
                    let risks = risks.join("; ");
                    return invalid(format!("it is not safe to take {} down: {risks}", host.host));
                }
                let until_ms = cx.wall_ms() + duration_s * 1000;
                let host = Box::new(Maintenance { until_ms, ..host });
                cx.propose_for_admin(requester, Internal::StartMaintenance(host));
            }
            MaintenanceRequest::Stop { host, force } => {
                let Maintenance { host, cs, until_ms, .. } = find_in_maintenance(host, servers)?;
                let is_expected = |cs: CsId| servers.state.cluster().is_member(cs);
                let down = cs.iter().find(|cs| is_expected(**cs) && !servers.fitness(**cs).serves());
                if let Some(cs) = down.filter(|_| !force) {
                    return invalid(format!(
                        "CS#{cs} on {host} is still down, so its replicas may be rebuilt at once. Start it first, or \
                         give it up with --force"
                    ));
                }
                cx.propose_for_admin(
                    requester,
                    Internal::EndMaintenance { host: host.clone(), until_ms: *until_ms },
                );
            }
        }
        Ok(true)
    }

    fn progress(&self, host: &Maintenance, cx: &Context<'_>) -> HostMaintenance {
        let of = |cs: &CsId| self.servers.iter().find(|server| server.cs == *cs && server.is_of(host));
        let needed: u64 = host.cs.iter().filter_map(of).map(|server| server.needed).sum();
        let stays_master = host.mds.contains(&cx.me);
        let mut risks = Vec::new();
        risks.extend((needed > 0).then(|| format!("{} can't do without it", plural(needed, "chunk"))));
        risks.extend((host.until_ms > 0).then(|| quorum_risk(host, cx)).flatten());
        let may_follow =
            |id: MdsId| !cx.state.cluster().mds_in_maintenance(id) && cx.votes(id) && cx.hears(id);
        let hands_over = stays_master && cx.state.cluster().mds_list().any(|(id, _)| may_follow(id));
        let is_done = |cs| of(cs).is_some_and(|server| server.after.is_none());
        HostMaintenance {
            host: host.host.clone(),
            cs: host.cs.clone(),
            mds: host.mds.clone(),
            seconds_left: host.until_ms.saturating_sub(cx.wall_ms()).div_ceil(1000),
            is_ready: host.until_ms > 0 && !hands_over && host.cs.iter().all(is_done),
            replicas_left: host
                .cs
                .iter()
                .map(|cs| of(cs).map_or_else(|| replicas_on(*cs, cx.state), |s| s.left))
                .sum(),
            risks,
        }
    }
}

impl Evacuation {
    fn is_of(&self, host: &Maintenance) -> bool {
        self.until_ms == host.until_ms && host.cs.contains(&self.cs)
    }

    /// Passes over replicas that have left their sets or can't, up to the first that is about to. True at the end.
    fn check_more(&mut self, budget: usize, servers: Servers<'_>, repair: &mut Repair, pace: Pace) -> bool {
        let state = servers.state;
        let is_up = |cs| servers.fitness(cs).serves();
        let chunks = state.chunks().on_server(self.cs, self.after.expect("it is not finished"));
        let chunks = state.chunks().within_budget(chunks, budget);
        for view in chunks.into_iter().filter_map(|chunk| state.chunk(chunk)) {
            if evacuation(&view, servers, &is_up).is_some() {
                repair.look_at(view.chunk, state);
                return false;
            }
            self.needed += u64::from(view.in_sync().any(|cs| cs == self.cs));
            (self.after, self.left) = (Some(view.chunk), self.left.saturating_sub(1));
        }
        let has_more =
            self.after.is_some_and(|after| state.chunks().on_server(self.cs, after).next().is_some());
        if has_more || !self.check_fragments(servers, pace) {
            return false;
        }
        (self.after, self.left) = (None, 0);
        true
    }

    /// Fragments stay where they are, and are only counted. True at the end.
    fn check_fragments(&mut self, servers: Servers<'_>, pace: Pace) -> bool {
        let (state, needs) = (servers.state, Needs::new(servers));
        let mut fragments = state.chunks().coded().fragments_behind(self.cs, self.fragments_after);
        for fragment in fragments.by_ref().take(pace.scale(FRAGMENTS_PER_TICK)) {
            for host in state.cluster().maintenance().iter().filter(|host| host.cs.contains(&self.cs)) {
                self.needed += needs.unreadable_without(self.cs, fragment, &host.cs).count() as u64;
            }
            self.fragments_after = fragment;
        }
        fragments.next().is_none()
    }
}

/// What would stop working without this host and the others in maintenance. `None`: not all is checked yet.
pub fn risks(
    scans: &mut DependenceScans,
    host: &Maintenance,
    shows_paths: bool,
    servers: Servers<'_>,
    cx: &Context<'_>,
) -> Option<Vec<String>> {
    let state = servers.state;
    let dependence = scans.advance(&host.cs, servers, cx.pace)?;
    let describe = |(chunks, fate): (Chunks, &str)| {
        let file = chunks.example?;
        let name = if shows_paths { state.path_of(file) } else { format!("file {file}") };
        Some(format!("{} {fate} (one is in {name})", plural(chunks.count, "chunk")))
    };
    let fates = [
        (dependence.unreadable, "would have no replica in sync"),
        (dependence.unwritable, "would have too few replicas in sync for writes"),
        (dependence.undecodable, "would have too few fragments to be read"),
    ];
    Some(fates.into_iter().filter_map(describe).chain(quorum_risk(host, cx)).collect())
}

/// Without fragments.
fn replicas_on(cs: CsId, state: &State) -> u64 {
    state.chunks().replica_count(cs) - state.chunks().coded().fragment_count(cs)
}

fn invalid<T>(detail: String) -> Result<T, Refusal> {
    Err(Refusal { status: Status::InvalidArgument, detail })
}

/// The servers of the host with this name or address. A metadata server counts if it shares an address with them, or has
/// told the name of that host.
/// Any other name may be that of a room.
pub fn find_host(named: &str, more_mds: &[MdsId], servers: Servers<'_>) -> Result<Maintenance, Refusal> {
    let state = servers.state;
    let ip: Option<IpAddr> = named.parse().ok();
    let ip_of = |cs| servers.registry.addr_for(cs, ChunkId(0)).map(|addr| addr.ip());
    let all = || members(state);
    let is_named = |cs, name: &str| name.eq_ignore_ascii_case(named) || ip.is_some() && ip_of(cs) == ip;
    let mut identities =
        all().filter(|(cs, record)| is_named(*cs, &record.host)).map(|(_, record)| record.host_id);
    let identity = identities.next();
    let is_ambiguous = identities.any(|other| Some(other) != identity);
    if is_ambiguous && ip.is_none() {
        return invalid(format!("several hosts are called {named}: name the address of one"));
    }
    let is_there = |cs, host_id| Some(host_id) == identity || ip.is_some() && ip_of(cs) == ip;
    let is_in_room = |location: &str| identity.is_none() && !named.is_empty() && room_of(location) == named;
    let here = all().filter(|(cs, record)| is_there(*cs, record.host_id) || is_in_room(&record.location));
    let cs: Vec<CsId> = here.map(|(cs, _)| cs).collect();
    if let Some(unknown) =
        more_mds.iter().find(|id| state.cluster().mds_list().all(|(known, _)| known != **id))
    {
        return invalid(no_such_mds(*unknown));
    }
    let has_ip = |other: IpAddr| Some(other) == ip || cs.iter().any(|cs| ip_of(*cs) == Some(other));
    // Hosts that were cloned from one image share their name.
    let is_here = |name: &str| {
        let called = Vec::from_iter(all().filter(|(_, record)| record.host.eq_ignore_ascii_case(name)));
        match &called[..] {
            [] => !name.is_empty() && name.eq_ignore_ascii_case(named),
            _ => called.iter().all(|(other, _)| cs.contains(other)),
        }
    };
    let stands_there = |id| {
        state.cluster().place_of(id).is_some_and(|place| is_in_room(&place.room) || is_here(&place.host))
    };
    let mds = state.cluster().mds_list();
    let mds =
        mds.filter(|(id, record)| more_mds.contains(id) || has_ip(record.addr.ip()) || stands_there(*id));
    let mut host = Maintenance { host: named.into(), mds: mds.map(|(id, _)| id).collect(), cs, until_ms: 0 };
    // While the host is down, a new master does not know its addresses.
    if let Some(earlier) =
        state.cluster().maintenance().iter().find(|m| m.host == named || m.shares_a_server_with(&host))
    {
        host.cs.extend(earlier.cs.iter().filter(|cs| !host.cs.contains(cs)).collect::<Vec<_>>());
        host.mds.extend(earlier.mds.iter().filter(|id| !host.mds.contains(id)).collect::<Vec<_>>());
    }
    if host.cs.is_empty() && host.mds.is_empty() {
        let detail =
            "no server runs on a host of this name or address, or in such a room: 'pstorage stat' lists them"
                .into();
        return Err(Refusal { status: Status::NotFound, detail });
    }
    Ok(host)
}

fn find_in_maintenance<'a>(named: &str, servers: Servers<'a>) -> Result<&'a Maintenance, Refusal> {
    let all = servers.state.cluster().maintenance();
    if let Some(host) = all.iter().find(|host| host.host == named) {
        return Ok(host);
    }
    let found = find_host(named, &[], servers)?;
    check_not_in_room(&found, servers.state)?;
    let host = all.iter().find(|host| host.shares_a_server_with(&found));
    host.map_or_else(|| invalid(format!("{named} is not in maintenance")), Ok)
}

/// A room is in maintenance as a whole, so the name of one of its hosts must not prolong or end that.
fn check_not_in_room(host: &Maintenance, state: &State) -> Result<(), Refusal> {
    let is_room = |other: &&Maintenance| {
        let records = || other.cs.iter().filter_map(|cs| state.cluster().cs(*cs));
        records().any(|record| room_of(&record.location) == other.host)
            && records().all(|record| record.host != other.host)
    };
    let mut others =
        state.cluster().maintenance().iter().filter(|other| other.host != host.host).filter(is_room);
    match others.find(|room| room.shares_a_server_with(host)) {
        Some(room) => invalid(format!(
            "{} is in maintenance with all of room {1}: name {1} instead",
            host.host, room.host
        )),
        None => Ok(()),
    }
}

fn quorum_risk(host: &Maintenance, cx: &Context<'_>) -> Option<String> {
    let voters = || cx.state.cluster().mds_list().map(|(id, _)| id).filter(|id| cx.votes(*id));
    let remains =
        |id: &MdsId| !host.mds.contains(id) && !cx.state.cluster().mds_in_maintenance(*id) && cx.hears(*id);
    let (all, left) = (voters().count(), voters().filter(remains).count());
    (2 * left <= all).then(|| format!("the metadata servers would have no quorum ({left} of {all} remain)"))
}
