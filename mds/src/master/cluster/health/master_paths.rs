//! Broken paths to the master's own host. The master alone can't tell them from servers that are down, so it goes by what
//! its followers hear, by the sessions that they relay, and by what chunk servers find when they probe the missing ones.

use crate::master::servers::{Servers, members};
use crate::net::LINE_ANSWERS_WITHIN;
use crate::server::Context;
use shards::mutant::{Mutant, on};
use shards::{ConnId, Timestamp};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use wire::cs_api::CsCommand;
use wire::hello::Peer;
use wire::master_route::PeerHeard;
use wire::progress::{PathState, Probe, ProbeReport};
use wire::{CsId, MdsId, ShardIndex};

/// Followers ping and report every second.
const HEARING_LASTS: Duration = Duration::from_secs(3);
/// A session that has taken a relay in vain is back on the direct path sooner.
const BROKEN_AFTER: Duration = Duration::from_secs(3);
/// Also the time for which a chunk server must have been away before it is probed.
const PROBE_EVERY: Duration = Duration::from_secs(2);
/// Each probe is made by another server, which may be cut from the missing one too.
const REACHING_LASTS: Duration = Duration::from_secs(7);
/// Hosts in one probe: more than a room has.
const MAX_TARGETS: usize = 64;

#[derive(Default)]
pub struct MasterPaths {
    /// When each metadata server last answered any follower.
    heard_at: BTreeMap<MdsId, Timestamp>,
    /// When a chunk server last reached one of the missing servers at each address.
    reached_at: BTreeMap<IpAddr, Timestamp>,
    /// The last probe: who makes it, its id, and its targets.
    probe: Option<(ConnId, u64, Vec<IpAddr>)>,
    probe_at: Timestamp,
}

/// The chunk servers that have been away for a while, each with the address of a shard that has no session.
fn missing<'a>(servers: Servers<'a>) -> impl Iterator<Item = (CsId, SocketAddr)> + 'a {
    let registry = servers.registry;
    members(servers.state).filter_map(move |(cs, record)| {
        registry.away(cs, servers.now).filter(|time| *time >= PROBE_EVERY)?;
        let shard =
            (0..record.shards).map(ShardIndex).find(|shard| registry.shard_conn(cs, *shard).is_none())?;
        Some((cs, registry.shard_addr(cs, shard)?))
    })
}

impl MasterPaths {
    pub fn note_heard(&mut self, heard: &[PeerHeard], cx: &Context<'_>) {
        for (mds, _) in cx.state.cluster().mds_list() {
            let Some(heard) = heard.iter().find(|heard| heard.mds == mds) else { continue };
            let at = Timestamp(cx.now().0.saturating_sub(u64::from(heard.ago_ms) * 1_000_000));
            let latest = self.heard_at.entry(mds).or_insert(at);
            *latest = at.max(*latest);
        }
    }

    /// Has a chunk server probe one missing server of each host that has lost all of them.
    pub fn probe_missing(&mut self, servers: Servers<'_>, cx: &mut Context<'_>) {
        if servers.now < self.probe_at {
            return;
        }
        self.probe_at = servers.now.after(PROBE_EVERY);
        let registry = servers.registry;
        let mut targets: BTreeMap<IpAddr, SocketAddr> =
            missing(servers).map(|(_, addr)| (addr.ip(), addr)).collect();
        let mut witnesses = Vec::new();
        for (cs, _) in members(servers.state).filter(|(cs, _)| servers.fitness(*cs).answers_master()) {
            let first = ShardIndex(0);
            let Some((conn, addr)) = registry.shard_conn(cs, first).zip(registry.shard_addr(cs, first))
            else {
                continue;
            };
            targets.remove(&addr.ip());
            witnesses.push(conn);
        }
        self.reached_at.retain(|ip, _| targets.contains_key(ip));
        if targets.is_empty() || witnesses.is_empty() {
            return;
        }
        let witness = witnesses[cx.io.random() as usize % witnesses.len()];
        let targets: Vec<SocketAddr> = targets.into_values().take(MAX_TARGETS).collect();
        let id = cx.io.random();
        self.probe = Some((witness, id, targets.iter().map(SocketAddr::ip).collect()));
        cx.command_cs(witness, &CsCommand::Probe(Box::new(Probe { id, targets, writes: false })));
    }

    pub fn probed(&mut self, conn: ConnId, report: &ProbeReport, now: Timestamp) {
        if let Some((_, _, targets)) = self.probe.take_if(|(by, id, _)| (*by, *id) == (conn, report.id)) {
            let paths = targets.into_iter().zip(&report.paths);
            let working = paths.filter(|(_, path)| matches!(path, PathState::Works { .. }));
            self.reached_at.extend(working.map(|(ip, _)| (ip, now)));
        }
    }

    fn is_reached(&self, ip: IpAddr, now: Timestamp) -> bool {
        self.reached_at.get(&ip).is_some_and(|at| now.since(*at) < REACHING_LASTS)
            && !on(Mutant::IgnoreReachedServers)
    }

    /// Chunk servers without a session, on hosts that other chunk servers reach, and their addresses.
    pub fn cut_cs(&self, servers: Servers<'_>) -> Vec<(CsId, IpAddr)> {
        let addrs = missing(servers).map(|(cs, addr)| (cs, addr.ip()));
        addrs.filter(|(_, ip)| self.is_reached(*ip, servers.now)).collect()
    }

    /// Metadata servers that have answered a follower well after they last answered the master, and those on hosts that
    /// only chunk servers reach.
    pub fn cut_mds(&self, cx: &Context<'_>) -> Vec<MdsId> {
        let is_heard = |mds: MdsId| {
            self.heard_at.get(&mds).is_some_and(|at| {
                cx.now().since(*at) < HEARING_LASTS
                    && at.since(cx.net.heard_at(mds)) > LINE_ANSWERS_WITHIN
                    && !on(Mutant::IgnorePeersHeard)
            })
        };
        let silent = cx.state.cluster().mds_list().filter(|(mds, _)| !cx.hears(*mds));
        let cut =
            silent.filter(|(mds, record)| is_heard(*mds) || self.is_reached(record.addr.ip(), cx.now()));
        cut.map(|(mds, _)| mds).collect()
    }

    /// The addresses and names of the hosts whose sessions are relayed. Commands don't count: they never probe the path.
    pub fn relayed_hosts(&self, cx: &Context<'_>) -> Vec<(IpAddr, String)> {
        let mut hosts = BTreeMap::new();
        for (peer, addr, _) in cx.net.relayed_peers().filter(|(_, _, at)| cx.now().since(*at) >= BROKEN_AFTER)
        {
            let name = match peer {
                Peer::CsShard { cs, .. } => cx.state.cluster().cs(cs).map(|record| record.host.as_str()),
                Peer::Client { client, .. } => cx.state.leases().host_of(client),
                Peer::Mds { .. } | Peer::Tool => None,
            };
            hosts.extend(name.map(|name| (addr.ip(), name)));
        }
        hosts.into_iter().map(|(ip, name)| (ip, name.into())).collect()
    }
}
