//! Where the programs of the cluster serve their metrics (docs/internals/metadata-server.md, "Metrics").
//!
//! The port of a metadata server follows from the state. The master tells each other program where to look for a free port,
//! and remembers the one that it reports. It takes the IP address from the connection, so nobody can point Prometheus at
//! another host. A new master asks again.

use crate::master::clients::sessions::Sessions;
use crate::master::servers::members;
use crate::master::servers::registry::CsRegistry;
use crate::server::Context;
use crate::state::State;
use ::metrics::{MDS_PORTS, PORTS, Program, Target};
use shards::{ConnId, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use wire::cs_api::CsCommand;
use wire::mds_api::ClientNote;
use wire::{ClientId, CsId, MdsId, ShardIndex};

/// By then, the programs that run have reported to a new master.
pub const ALL_REPORTED_AFTER: Duration = Duration::from_secs(5);
/// A client whose session has expired is listed for so long, so that Prometheus misses it.
const LOST_LISTED_FOR: Duration = Duration::from_secs(3600);
/// The shard that speaks for its server.
const FIRST: ShardIndex = ShardIndex(0);

#[derive(Default)]
pub struct Targets {
    /// The setting, as the chunk servers were told it.
    port: Option<u16>,
    /// A server that is down stays here, so that Prometheus misses it.
    servers: BTreeMap<CsId, SocketAddr>,
    /// The clients whose sessions have expired, and when. One leaves this list when a successor takes its `instance`.
    lost: Vec<(Target, Timestamp)>,
}

impl Targets {
    pub fn tick(&mut self, registry: &CsRegistry, cx: &mut Context<'_>) {
        let port = cx.state.cluster().metrics_port();
        if std::mem::replace(&mut self.port, port) != port {
            self.servers = BTreeMap::default();
            self.lost.clear();
            members(cx.state).for_each(|(cs, _)| self.tell_server(cs, FIRST, registry, cx));
        }
        let too_old = self.lost.partition_point(|(_, at)| cx.now().since(*at) > LOST_LISTED_FOR);
        self.lost.drain(..too_old);
    }

    /// The end of these sessions was proposed, and is not applied yet.
    pub fn sessions_expire(&mut self, expired: &[ClientId], sessions: &Sessions, cx: &Context<'_>) {
        if expired.iter().any(|client| sessions.metrics_address(*client).is_some()) {
            let ending = clients(sessions, cx.state).filter(|(client, _)| expired.contains(client));
            self.lost.extend(ending.map(|(_, target)| (target, cx.now())));
            self.forget_replaced(sessions, cx.state);
        }
    }

    pub fn client_reports(
        &mut self,
        client: ClientId,
        conn: ConnId,
        port: u16,
        sessions: &mut Sessions,
        cx: &Context<'_>,
    ) {
        if let Some(ip) = ip_of_client(conn, cx).filter(|_| is_in_range(port, cx.state)) {
            sessions.set_metrics_address(client, SocketAddr::new(ip, port));
            self.forget_replaced(sessions, cx.state);
        }
    }

    fn forget_replaced(&mut self, sessions: &Sessions, state: &State) {
        if !self.lost.is_empty() {
            let live = clients(sessions, state).filter(|(client, _)| !sessions.is_ending(*client));
            let live: BTreeSet<String> = live.map(|(_, target)| target.instance).collect();
            self.lost.retain(|(target, _)| !live.contains(&target.instance));
        }
    }

    pub fn tell_server(&self, cs: CsId, shard: ShardIndex, registry: &CsRegistry, cx: &mut Context<'_>) {
        let Some(port) = self.port.filter(|_| shard == FIRST) else { return };
        let Some((conn, addr)) = registry.shard_conn(cs, shard).zip(registry.shard_addr(cs, shard)) else {
            return;
        };
        cx.command_cs(conn, &CsCommand::ServeMetrics(first_address(addr.ip(), port)));
    }

    pub fn server_reports(&mut self, cs: CsId, port: u16, registry: &CsRegistry, state: &State) {
        if let Some(addr) = registry.shard_addr(cs, FIRST).filter(|_| is_in_range(port, state)) {
            self.servers.insert(cs, SocketAddr::new(addr.ip(), port));
        }
    }

    pub fn list(&self, sessions: &Sessions, state: &State) -> Vec<Target> {
        let cluster = state.cluster();
        let of_mds = cluster.mds_list().filter_map(|(mds, _)| {
            let addr = address_of_mds(mds, state)?;
            let program = Program::Mds(mds.0);
            Some(target(program, addr, &addr.ip().to_string(), &program.to_string()))
        });
        let of_cs = members(state).filter_map(|(cs, record)| {
            let program = Program::Cs(cs.0);
            Some(target(program, *self.servers.get(&cs)?, &record.host, &program.to_string()))
        });
        let live = clients(sessions, state).filter(|(client, _)| !sessions.is_ending(*client));
        let lost = self.lost.iter().map(|(target, _)| target.clone());
        of_mds.chain(of_cs).chain(live.map(|(_, target)| target)).chain(lost).collect()
    }
}

fn target(program: Program, addr: SocketAddr, host: &str, name: &str) -> Target {
    Target { program, addr, instance: format!("{host}/{}", name.trim_start_matches('/')) }
}

fn clients(sessions: &Sessions, state: &State) -> impl Iterator<Item = (ClientId, Target)> {
    state.leases().clients().into_iter().filter_map(|info| {
        let addr = sessions.metrics_address(info.client)?;
        Some((info.client, target(Program::Client(info.client.0), addr, &info.host, &info.mount_point)))
    })
}

/// `None` while the metrics are off. Metadata servers with one IP address take their ports in the order of their numbers.
pub fn address_of_mds(mds: MdsId, state: &State) -> Option<SocketAddr> {
    let cluster = state.cluster();
    let port = cluster.metrics_port().filter(|port| *port != 0)?;
    let ip = cluster.mds_list().find(|(id, _)| *id == mds)?.1.addr.ip();
    let before = cluster.mds_list().filter(|(id, record)| *id < mds && record.addr.ip() == ip).count();
    Some(SocketAddr::new(ip, port + before as u16))
}

/// Tells a client the setting, unless it knows it. It is called for each KeepAlive, which spreads the change.
pub fn tell_client(client: ClientId, conn: ConnId, sessions: &mut Sessions, cx: &mut Context<'_>) {
    let Some(port) = cx.state.cluster().metrics_port() else { return };
    if let Some(ip) = ip_of_client(conn, cx)
        && sessions.must_hear_metrics_port(client, conn, port)
    {
        sessions.tell(client, &ClientNote::ServeMetrics(first_address(ip, port)), cx);
    }
}

/// `None` for a node that is confined to a directory: its paths are not the cluster's, and a tenant could forge any metric.
fn ip_of_client(conn: ConnId, cx: &Context<'_>) -> Option<IpAddr> {
    let addr = cx.net.addr_of(conn).filter(|_| cx.net.sender(conn).subtree().is_none())?;
    Some(addr.ip().to_canonical())
}

fn first_address(ip: IpAddr, port: u16) -> Option<Box<SocketAddr>> {
    (port != 0).then(|| Box::new(SocketAddr::new(ip, port + MDS_PORTS)))
}

/// A report may also answer an earlier value of the setting.
fn is_in_range(reported: u16, state: &State) -> bool {
    let port = state.cluster().metrics_port().filter(|port| *port != 0);
    port.is_some_and(|port| (port + MDS_PORTS..port + PORTS).contains(&reported))
}
