//! The clients of each host, and whether each export has its program.

use crate::master::clients::sessions::Sessions;
use crate::master::servers::{Servers, members};
use crate::server::Context;
use crate::state::{Maintenance, State, queries};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use wire::mds_api::{ClientInfo, Export, HostService};
use wire::{ChunkId, FileId};

pub struct Services<'a> {
    sessions: &'a Sessions,
    state: &'a State,
    /// The clients that still run, by host and program. One that a new master has not heard yet counts until it expires.
    running: BTreeMap<String, Vec<ClientInfo>>,
}

impl<'a> Services<'a> {
    pub fn new(sessions: &'a Sessions, state: &'a State) -> Services<'a> {
        let mut running = BTreeMap::<String, Vec<ClientInfo>>::new();
        for client in state.leases().clients().into_iter().filter(|info| !sessions.has_left(info.client)) {
            running.entry(client.host.clone()).or_default().push(client);
        }
        Services { sessions, state, running }
    }

    /// The sessions of a program that runs.
    pub fn sessions_of(&self, host: &str, program: &str) -> impl Iterator<Item = wire::ClientId> {
        let all = self.running.get(host).into_iter().flatten();
        all.filter(move |info| info.mount_point == program).map(|info| info.client)
    }

    pub fn is_served(&self, file: FileId, export: &Export) -> bool {
        let runs = self
            .running
            .get(&export.host)
            .is_some_and(|all| all.iter().any(|c| c.mount_point == export.program));
        let mut leases = self.state.namespace().leases_of_file(file).iter();
        runs && (!export.has_failover || leases.any(|lease| !self.sessions.has_left(lease.client)))
    }

    /// The clients on a host, with the paths of their first files if `finds_paths`.
    pub fn on(
        &self,
        host: &Maintenance,
        finds_paths: bool,
        servers: Servers<'_>,
        cx: &Context<'_>,
    ) -> Vec<HostService> {
        let state = self.state;
        let mut addresses: Vec<IpAddr> = host.host.parse().into_iter().collect();
        addresses.extend(
            host.cs.iter().filter_map(|cs| servers.registry.addr_for(*cs, ChunkId(0))).map(|a| a.ip()),
        );
        addresses.extend(
            state.cluster().mds_list().filter(|(id, _)| host.mds.contains(id)).map(|(_, mds)| mds.addr.ip()),
        );
        // A name that other hosts have too says nothing.
        let is_own_name = |name: &str| {
            let same = members(state).filter(|(_, cs)| cs.host.eq_ignore_ascii_case(name));
            let are_here: Vec<bool> = same.map(|(cs, _)| host.cs.contains(&cs)).collect();
            name.eq_ignore_ascii_case(&host.host) || !are_here.is_empty() && !are_here.contains(&false)
        };
        let has_own_address = |client: &ClientInfo| {
            let source = self.sessions.conn_of(client.client).and_then(|conn| cx.net.addr_of(conn));
            source.is_some_and(|source| addresses.contains(&source.ip()))
        };
        let mut here = Vec::new();
        for (name, clients) in &self.running {
            let is_named = is_own_name(name);
            here.extend(clients.iter().filter(|client| is_named || has_own_address(client)));
        }
        let exports: Vec<(FileId, Export)> = queries::exports(state).collect();
        let describe = |client: &&ClientInfo| {
            let is_its = |export: &Export| export.host == client.host && export.program == client.mount_point;
            let exported: Vec<&(FileId, Export)> =
                exports.iter().filter(|(_, export)| is_its(export)).collect();
            let in_use: BTreeSet<FileId> = if exported.iter().any(|(_, export)| export.has_failover) {
                let files = exported.iter().map(|(file, _)| *file);
                files.filter(|file| !self.has_other_host(*file, &client.host, servers)).collect()
            } else {
                queries::open_files(state, client.client).collect()
            };
            let named = in_use.iter().take(if finds_paths { health::MAX_NAMED } else { 0 });
            HostService {
                program: client.mount_point.clone(),
                files_in_use: in_use.len() as u64,
                paths: named.map(|file| state.path_of(*file)).collect(),
                other_exports: exported.iter().filter(|(file, _)| !in_use.contains(file)).count() as u64,
            }
        };
        here.iter().map(describe).collect()
    }

    /// Whether a host that stays serves the file too.
    fn has_other_host(&self, file: FileId, host: &str, servers: Servers<'_>) -> bool {
        let is_in_maintenance = |name: &str| {
            let cluster = servers.state.cluster();
            let mut all = cluster.maintenance().iter().flat_map(|host| &host.cs);
            all.any(|cs| cluster.cs(*cs).is_some_and(|record| record.host == name))
        };
        let mut exports = queries::exports_of(self.state, file);
        exports.any(|other| {
            other.host != host && self.is_served(file, &other) && !is_in_maintenance(&other.host)
        })
    }
}
