//! Places for new chunks, and what a client is told when there are none.

use super::placement::{self, CsView, Pool};
use super::stretches::{BegunStretches, Choice, Stretch};
use crate::master::clients::sessions::Sessions;
use crate::master::cluster::events::{COMPLAIN_AGAIN, Events};
use crate::master::servers::registry::CsRegistry;
use crate::master::servers::topology::Topology;
use crate::server::{Context, Requester, Waiter};
use crate::state::{Command, Liveness, Op, Placement, config, queries, room_of};
use wire::attribute::Policy;
use wire::mds_api::Severity;
use wire::{ChunkId, ClientId, CsId, FileId, LeaseId, Status};

/// The places of new chunks.
#[derive(Default)]
pub struct Places {
    pub placements: Vec<Placement>,
    /// As in [`Op::AllocateBeside`].
    beside: Vec<(u32, ChunkId)>,
}

impl Places {
    pub fn into_op(self, file: FileId, lease: LeaseId, first: u32, count: u32) -> Op {
        let Places { placements, beside } = self;
        match beside.is_empty() {
            true => Op::Allocate { file, lease, first, count, placements },
            false => Op::AllocateBeside { file, lease, first, count, placements, beside },
        }
    }
}

/// Chooses servers for each of the chunks. `None` if too few are available. For the first chunks of new files, `file` is
/// their directory.
pub fn place(
    topology: &mut Topology,
    registry: &mut CsRegistry,
    begun: &mut BegunStretches,
    sessions: &Sessions,
    (writer, file): (ClientId, FileId),
    missing: &[u32],
    cx: &mut Context<'_>,
) -> Option<Places> {
    let state = cx.state;
    let policy = state.namespace().policy(file).unwrap_or_else(|_| state.namespace().root_policy());
    let counts = (usize::from(policy.normal), usize::from(policy.minimum));
    topology.catch_up(registry.servers(cx));
    let host = state.leases().host_of(writer);
    let mut places = Places::default();
    let mut last_home = None;
    for &index in missing {
        let (pool, near) = (topology.pool(), topology.on_host(host));
        let placed = pool.place(&policy, counts, near, &|_| true, &mut || cx.io.random());
        let placed = placed.or_else(|| place_on_last_resorts(pool, registry, &policy, cx))?;
        let mut replicas = complete_domains(placed, pool, registry, &policy, cx)?;
        if let Some(stretch) = Stretch::at(file, index, &replicas, &policy, pool, state) {
            let choice = Choice { stretch, usual: &replicas, policy: &policy, near, pool, registry, state };
            let home = choice.make(last_home.take(), begun, &mut || cx.io.random());
            places.beside.extend(home.beside.map(|other| (index, other)));
            replicas.clone_from(&home.servers);
            last_home = Some(home);
        }
        placement::claims::trim_duplicates(&mut replicas, &policy, pool);
        let room = topology.room_of(sessions.named_room(writer), host);
        if room.is_some() || policy.is_capped() {
            order_by_room(&mut replicas, room, pool);
        }
        for cs in &replicas {
            topology.add_load(*cs);
            registry.given(*cs);
        }
        places.placements.push(Placement { index, replicas });
    }
    Some(places)
}

/// Lets the writer's room lead, or else the primary's. The other rooms follow one by one, so that a chain enters each once.
fn order_by_room(replicas: &mut [CsId], of_writer: Option<&str>, pool: &Pool) {
    let room = |cs: &CsId| room_of(&pool.servers()[cs].location);
    let is_last_resort = |cs: &CsId| !pool.availability(*cs).takes_new_chunks();
    let of_primary = room(&replicas[0]);
    replicas.sort_by_key(|cs| {
        (is_last_resort(cs), Some(room(cs)) != of_writer, room(cs) != of_primary, room(cs))
    });
}

/// The minimum of replicas, if only [`last_resorts`] can complete it. They come last, so that they do not lead.
fn place_on_last_resorts(
    pool: &Pool,
    registry: &CsRegistry,
    policy: &Policy,
    cx: &mut Context<'_>,
) -> Option<Vec<CsId>> {
    let minimum = usize::from(policy.minimum);
    if !policy.is_capped() && pool.candidate_count() >= minimum || !registry.phase(cx).may_move_data() {
        return None;
    }
    let spare = registry.servers(cx).last_resorts(pool);
    let mut open: Vec<&CsView> = Vec::new();
    for view in pool.candidates() {
        if !placement::is_forbidden(view, &open, policy) {
            open.push(view);
        }
    }
    let lacking = minimum.checked_sub(open.len())?;
    let added = placement::choose(&spare, policy, lacking, lacking, &open, &mut || cx.io.random())?;
    Some(open.iter().map(|view| view.cs).chain(added).collect())
}

/// Adds last resorts to a set that is in too few failure domains. `None` if they are not enough.
fn complete_domains(
    mut set: Vec<CsId>,
    pool: &Pool,
    registry: &CsRegistry,
    policy: &Policy,
    cx: &mut Context<'_>,
) -> Option<Vec<CsId>> {
    let apart = &Policy { per_domain: 0, ..*policy };
    while registry.servers(cx).lack_domains(policy, &set) {
        let taken = pool.views(&set);
        let mut spare = registry.servers(cx).last_resorts(pool);
        spare.retain(|view| !placement::is_domain_full(view, &taken, apart));
        let added = placement::choose(&spare, policy, 1, 1, &taken, &mut || cx.io.random())?;
        if set.len() >= usize::from(policy.normal) {
            let duplicate = taken.iter().rposition(|view| placement::is_domain_full(view, &taken, apart));
            set.remove(duplicate.expect("the set shares a failure domain"));
        }
        set.extend(added);
    }
    Some(set)
}

/// Turns `mds.alloc.strict_domains` on after an upgrade, unless a policy in use has space in too few failure domains.
pub fn offer_strict_domains(
    policies: impl IntoIterator<Item = Policy>,
    registry: &CsRegistry,
    cx: &mut Context<'_>,
) {
    let (cluster, views) = (cx.state.cluster(), registry.servers(cx).views());
    let with_room: Vec<CsId> =
        views.values().filter(|view| Room::of(view) == Room::Free).map(|view| view.cs).collect();
    let has_room = |policy: Policy| {
        queries::spread(cluster, &policy, &with_room) >= queries::required_spread(cluster, &policy, &|_| true)
    };
    if policies.into_iter().chain([cx.state.namespace().root_policy()]).all(has_room) {
        let op = Op::SetConfig { key: config::STRICT_DOMAINS.into(), value: "1".into() };
        let command = Command::Client { client: ClientId(0), request: 0, time_ms: cx.wall_ms(), op };
        cx.propose_for(&command, Waiter::Nobody);
    }
}

pub fn refuse(
    topology: &Topology,
    registry: &CsRegistry,
    events: &mut Events,
    requester: Requester,
    file: FileId,
    cx: &mut Context<'_>,
) {
    let now = cx.now();
    let policy = cx.state.namespace().policy(file).unwrap_or_else(|_| cx.state.namespace().root_policy());
    let (servers, views) = (registry.servers(cx), topology.pool().servers());
    let registered = views.len();
    let (wanted, available) = (policy.normal, topology.pool().candidate_count());
    let from = cx.net.addr_of(requester.conn).map_or_else(|| "?".into(), |a| a.ip().to_string());
    let may_complain = events.may_log("allocations", COMPLAIN_AGAIN, now);
    // Finding the path takes long in large directories.
    let path = may_complain.then(|| cx.state.path_of(file));
    let candidates: Vec<CsId> = topology.pool().candidates().map(|view| view.cs).collect();
    let domains = match servers.lack_domains(&policy, &candidates) {
        true => format!(", in too few failure domains ({})", policy.domain),
        false => String::new(),
    };
    let message = |path: &str| {
        format!(
            "Failed to allocate {wanted} replicas for {path} by request from {from}: {available} out of {registered} \
             chunk servers are available{domains}"
        )
    };
    let states: Vec<_> =
        views.values().map(|view| (view.cs, servers.fitness(view.cs).shown(), Room::of(view))).collect();
    let status = refusal_status(&states, &|set| servers.suffice(&policy, set));
    if let Some(path) = &path {
        cx.log_event("MDS", Severity::Warn, message(path));
    }
    // The path begins above the root of a node with a subtree.
    let path = path.filter(|_| cx.net.sender(requester.conn).subtree().is_none());
    cx.refuse(requester, status, message(&path.unwrap_or_else(|| format!("file {file}"))));
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Room {
    /// Also if the server has not told this master its space yet.
    Free,
    Full,
    Leaving,
}

impl Room {
    fn of(view: &CsView) -> Room {
        match view {
            _ if view.leaving => Room::Leaving,
            _ if view.total_bytes > 0 && view.room_bytes() == 0 => Room::Full,
            _ => Room::Free,
        }
    }
}

/// Whether servers are full or missing: a client fails a write for the first, and waits for the second. So it is no lack
/// of space if the servers that are restarting, slow or in maintenance would do.
fn refusal_status(servers: &[(CsId, Liveness, Room)], suffice: &dyn Fn(&[CsId]) -> bool) -> Status {
    let those = |is_so: fn(Liveness, Room) -> bool| -> Vec<CsId> {
        servers.iter().filter(|(_, liveness, room)| is_so(*liveness, *room)).map(|(cs, ..)| *cs).collect()
    };
    let active = those(|liveness, _| liveness == Liveness::Active);
    let usable = those(|liveness, room| liveness != Liveness::Offline && room == Room::Free);
    match suffice(&active) && !suffice(&usable) && servers.iter().any(|(.., room)| *room == Room::Full) {
        true => Status::NoSpace,
        false => Status::TooFewServers,
    }
}

#[cfg(test)]
mod tests {
    use super::Room::*;
    use super::*;
    use Liveness::*;

    #[test]
    fn space_lacks_only_if_servers_are_full_and_no_absent_one_would_help() {
        for (servers, status) in [
            ([(Active, Free), (Inactive, Free), (Offline, Free)], Status::TooFewServers),
            ([(Active, Free), (Active, Full), (Inactive, Free)], Status::TooFewServers),
            ([(Active, Free), (Active, Leaving), (Offline, Free)], Status::TooFewServers),
            // Slow, or in maintenance.
            ([(Active, Free), (Active, Free), (Active, Full)], Status::TooFewServers),
            ([(Active, Free), (Active, Full), (Active, Full)], Status::NoSpace),
            ([(Active, Full), (Active, Full), (Inactive, Free)], Status::NoSpace),
            ([(Active, Free), (Active, Full), (Offline, Free)], Status::NoSpace),
        ] {
            let servers = servers.map(|(liveness, room)| (CsId(1), liveness, room));
            assert_eq!(refusal_status(&servers, &|set| set.len() >= 2), status, "{servers:?}");
        }
    }
}
