//! Broken paths to the master's own host. The master alone can't tell them from servers that are down, so it goes by what
//! its followers hear, and by the sessions that they relay.

use crate::net::LINE_ANSWERS_WITHIN;
use crate::server::Context;
use shards::Timestamp;
use shards::sabotage::{Sabotage, on};
use shards::sorted::SortedMap;
use std::net::IpAddr;
use std::time::Duration;
use wire::MdsId;
use wire::hello::Peer;
use wire::master_route::PeerHeard;

/// Followers ping and report every second.
const HEARING_LASTS: Duration = Duration::from_secs(3);
/// A session that has taken a relay in vain is back on the direct path sooner.
const BROKEN_AFTER: Duration = Duration::from_secs(3);

#[derive(Default)]
pub struct MasterPaths {
    /// When each metadata server last answered any follower.
    heard_at: SortedMap<MdsId, Timestamp>,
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

    /// Metadata servers that have answered a follower well after they last answered the master.
    pub fn cut_mds(&self, cx: &Context<'_>) -> Vec<MdsId> {
        let is_cut = |mds: MdsId, at: Timestamp| {
            cx.now().since(at) < HEARING_LASTS
                && at.since(cx.net.heard_at(mds)) > LINE_ANSWERS_WITHIN
                && !cx.hears(mds)
                && !on(Sabotage::IgnorePeersHeard)
        };
        self.heard_at.iter().filter(|(mds, at)| is_cut(**mds, **at)).map(|(mds, _)| *mds).collect()
    }

    /// The addresses and names of the hosts whose sessions are relayed. Commands don't count: they never probe the path.
    pub fn relayed_hosts(&self, cx: &Context<'_>) -> Vec<(IpAddr, String)> {
        let mut hosts = SortedMap::new();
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
