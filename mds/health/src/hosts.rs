//! Groups servers and clients by their hosts. Host names are compared without case, as `host fence` does.

use crate::Facts;
use crate::policy::domain_of;
use std::collections::{BTreeMap, BTreeSet};
use wire::mds_api::{ClusterStat, CsInfo, CsStatus, FailureDomain, HostStat, MdsInfo};

pub(crate) fn hosts(stat: &ClusterStat, facts: &Facts) -> Vec<HostStat> {
    let mut hosts = BTreeMap::new();
    for cs in stat.cs.iter().filter(|cs| cs.status != CsStatus::Dropped) {
        let host = entry(&mut hosts, &cs.host);
        host.cs.push(cs.cs);
        host.cs_down
            .extend((cs.status != CsStatus::Active && facts.cut_at(cs.cs).is_none()).then_some(cs.cs));
        host.is_in_maintenance |= facts.cs_in_maintenance.contains(&cs.cs);
    }
    for mds in &stat.mds {
        let host = entry(&mut hosts, &host_of(mds, stat, facts));
        host.mds.push(mds.mds);
        host.mds_down.extend(facts.is_down(mds).then_some(mds.mds));
        host.is_in_maintenance |= facts.mds_in_maintenance.contains(&mds.mds);
    }
    let mut heard = BTreeSet::new();
    for client in &stat.clients {
        let host = entry(&mut hosts, &client.host);
        if !facts.unheard_clients.contains(&client.client) {
            heard.insert(host.name.clone());
        }
    }
    for name in &facts.fenced_hosts {
        entry(&mut hosts, name).is_fenced = true;
    }
    for host in hosts.values_mut() {
        host.is_down = host.cs_down == host.cs && host.mds_down == host.mds && !heard.contains(&host.name);
    }
    hosts.into_values().collect()
}

fn entry<'a>(hosts: &'a mut BTreeMap<String, HostStat>, name: &str) -> &'a mut HostStat {
    hosts
        .entry(name.to_ascii_lowercase())
        .or_insert_with(|| HostStat { name: name.into(), ..HostStat::default() })
}

/// A chunk server on the host of a metadata server: at its address, or else with its host's name. `None` if several hosts fit.
pub(crate) fn chunk_server_beside<'a>(
    mds: &MdsInfo,
    stat: &'a ClusterStat,
    facts: &Facts,
) -> Option<&'a CsInfo> {
    let on_one_host = |fits: &dyn Fn(&CsInfo) -> bool| {
        let mut found = stat.cs.iter().filter(|cs| cs.status != CsStatus::Dropped && fits(cs));
        let host = |cs| domain_of(cs, FailureDomain::Host, facts);
        found.next().filter(|first| found.all(|other| host(other) == host(first)))
    };
    let name = facts.place_of(mds.mds).map(|place| &place.host);
    on_one_host(&|cs| cs.shard_addrs.iter().any(|addr| addr.ip() == mds.addr.ip()))
        .or_else(|| on_one_host(&|cs| name.is_some_and(|name| cs.host.eq_ignore_ascii_case(name))))
}

/// The name that the chunk servers at its address have comes first, so that a host is listed once.
pub(crate) fn host_of(mds: &MdsInfo, stat: &ClusterStat, facts: &Facts) -> String {
    let ip = mds.addr.ip();
    let present = stat.cs.iter().filter(|cs| cs.status != CsStatus::Dropped);
    let mut names = present.filter(|cs| cs.shard_addrs.iter().any(|addr| addr.ip() == ip)).map(|cs| &cs.host);
    let by_address = names.next().filter(|first| names.all(|other| other == *first));
    let by_node = facts.mds_nodes.iter().find(|(id, _)| *id == mds.mds).map(|(_, name)| name);
    let own = facts.place_of(mds.mds).map(|place| &place.host).filter(|name| !name.is_empty());
    by_address.or(own).or(by_node).cloned().unwrap_or_else(|| ip.to_string())
}
