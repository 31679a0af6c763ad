//! The words for broken links to the master's host.

use crate::Facts;
use crate::hosts::host_of;
use crate::rules::listed;
use std::collections::BTreeMap;
use std::net::IpAddr;
use wire::mds_api::ClusterStat;

/// The cause of `MASTER_PATH_BROKEN`, if it holds.
pub(crate) fn cause(stat: &ClusterStat, facts: &Facts) -> Option<String> {
    let cut = stat.mds.iter().filter(|mds| facts.cut_mds.contains(&mds.mds));
    let mut hosts: BTreeMap<IpAddr, String> =
        cut.map(|mds| (mds.addr.ip(), host_of(mds, stat, facts))).collect();
    hosts.extend(facts.relayed_hosts.iter().cloned());
    let stranded: BTreeMap<IpAddr, String> =
        stat.cs.iter().filter_map(|cs| Some((facts.cut_at(cs.cs)?, cs.host.clone()))).collect();
    hosts.extend(stranded.clone());
    let master = stat.mds.iter().find(|mds| mds.master && !hosts.is_empty())?;
    let mut cause = format!(
        "the link is broken between the master on {} and {}",
        place(master.addr.ip(), host_of(master, stat, facts)),
        listed(hosts.into_iter().map(|(ip, name)| place(ip, name)).collect())
    );
    if !stranded.is_empty() {
        cause += &format!(
            "; no other metadata server relays for {}: guests there wait, and the replicas there are replaced after \
             mds.wd.offline_tout",
            listed(stranded.into_values().collect())
        );
    }
    Some(cause)
}

fn place(ip: IpAddr, name: String) -> String {
    if name == ip.to_string() { name } else { format!("{name} ({ip})") }
}
