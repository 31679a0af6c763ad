//! Keeps the master's [`Pool`] up to date without reading all servers at each tick.
//!
//! Invariant: the pool shows at once which servers are up, slow, leaving or in maintenance. Only space and load are late,
//! by one tick for each budget of servers.

use super::Servers;
use super::registry::CsRegistry;
use crate::master::chunks::placement::Pool;
use crate::state::{State, config, room_of};
use shards::Timestamp;
use std::collections::BTreeMap;
use std::ops::Bound;
use wire::CsId;

#[derive(Default)]
pub struct Topology {
    pool: Pool,
    by_host: BTreeMap<String, Vec<CsId>>,
    /// Empty unless the servers are in several rooms. The number changes with it.
    by_room: BTreeMap<String, Vec<CsId>>,
    rooms_version: u64,
    /// What all servers were last read at: the registry's version, and the servers in maintenance.
    read_at: Option<(u64, Vec<CsId>)>,
    /// The last server that a tick has refreshed.
    refreshed: CsId,
    /// The time of the last tick, or of a later reading of all servers.
    caught_up_at: Timestamp,
}

fn cluster_info(servers: Servers<'_>) -> (u64, Vec<CsId>) {
    let hosts = servers.state.cluster().maintenance();
    (servers.registry.version(), hosts.iter().flat_map(|host| &host.cs).copied().collect())
}

impl Topology {
    /// The record of a server or a setting has changed.
    pub fn invalidate(&mut self) {
        self.read_at = None;
    }

    pub fn tick(&mut self, budget: usize, servers: Servers<'_>) {
        let last = std::mem::replace(&mut self.caught_up_at, servers.now);
        let all = self.pool.servers();
        let later = all.range((Bound::Excluded(self.refreshed), Bound::Unbounded));
        let due: Vec<CsId> =
            later.chain(all.range(..=self.refreshed)).take(budget).map(|(cs, _)| *cs).collect();
        self.refreshed = due.last().copied().unwrap_or_default();
        for (view, availability) in servers.entries(due.into_iter()) {
            self.pool.update(view, availability);
        }
        self.catch_up(servers);
        // Registrations don't count as changes in the grace time, when all servers come. The last of them may
        // have come after its last tick.
        if servers.registry.phase_at(servers.state, last).awaits_servers() {
            self.invalidate();
        }
    }

    /// Reads all servers if one has changed.
    pub fn catch_up(&mut self, servers: Servers<'_>) {
        let state = servers.state;
        let now = Some(cluster_info(servers));
        if self.read_at == now {
            return;
        }
        self.read_at = now;
        self.caught_up_at = servers.now;
        self.pool.set_max_partners(servers.max_partners());
        self.pool.set_ring_positions(super::position_keeper::of_pool(servers));
        self.by_host.clear();
        for (cs, record) in state.cluster().cs_list() {
            match record.dropped {
                true => self.pool.remove(cs),
                false => self.by_host.entry(record.host.clone()).or_default().push(cs),
            }
        }
        let mut by_room = BTreeMap::<String, Vec<CsId>>::new();
        for (cs, record) in super::members(state).filter(|(_, record)| !record.location.is_empty()) {
            by_room.entry(room_of(&record.location).into()).or_default().push(cs);
        }
        if by_room.len() < 2 {
            by_room.clear();
        }
        self.rooms_version += u64::from(by_room != self.by_room);
        self.by_room = by_room;
        for (view, availability) in servers.entries(state.cluster().cs_list().map(|(cs, _)| cs)) {
            self.pool.update(view, availability);
        }
    }

    /// For the simulator: the invariant holds, unless the pool knows that it has to catch up.
    pub fn is_right(&self, state: &State, registry: &CsRegistry) -> bool {
        let servers = Servers::new(state, registry, self.caught_up_at);
        let is_due = self.read_at != Some(cluster_info(servers)) || servers.phase().awaits_servers();
        is_due || self.pool.agrees_with(&servers.pool())
    }

    pub fn pool(&self) -> &Pool {
        &self.pool
    }

    pub fn on_host(&self, host: Option<&str>) -> &[CsId] {
        host.and_then(|host| self.by_host.get(host)).map_or(&[], Vec::as_slice)
    }

    /// The room that a client has named, or else that of the servers on its host. `None` unless it is one of several.
    pub fn room_of(&self, named: Option<&str>, host: Option<&str>) -> Option<&str> {
        let of_host = || Some(room_of(&self.pool.servers().get(self.on_host(host).first()?)?.location));
        let room = named.or_else(of_host)?;
        self.by_room.keys().map(String::as_str).find(|known| *known == room)
    }

    pub fn in_room(&self, room: Option<&str>) -> &[CsId] {
        room.and_then(|room| self.by_room.get(room)).map_or(&[], Vec::as_slice)
    }

    /// 0 until the servers are in several rooms.
    pub fn rooms_version(&self) -> u64 {
        self.rooms_version
    }

    pub fn add_load(&mut self, cs: CsId) {
        self.pool.add_load(cs);
    }

    /// As [`Servers::may_place`], which has to count only if many servers are not up.
    pub fn may_place(&self, servers: Servers<'_>) -> bool {
        self.pool.restricted().len() as u64
            <= servers.state.cluster().config_number(config::MAX_OFFLINE_CS_HOSTS)
            || servers.may_place()
    }
}
