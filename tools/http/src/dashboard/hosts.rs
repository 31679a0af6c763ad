//! The rows of the page of hosts: the state of each host, and the sums of its servers and clients.

use admin::display::Mood;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use wire::CsId;
use wire::drive::ServerDrives;
use wire::mds_api::{ClusterStat, CsInfo, HostStat};

pub fn rows(hosts: &[HostStat], stat: &ClusterStat, drives: &BTreeMap<CsId, ServerDrives>) -> Vec<Value> {
    let by_id: BTreeMap<CsId, &CsInfo> = stat.cs.iter().map(|cs| (cs.cs, cs)).collect();
    let row = |host: &HostStat| {
        let servers = || host.cs.iter().filter_map(|cs| by_id.get(cs).copied());
        let sum = |of: fn(&CsInfo) -> u64| (!host.cs.is_empty()).then(|| servers().map(of).sum::<u64>());
        let mds = || stat.mds.iter().filter(|mds| host.mds.contains(&mds.mds));
        let clients = || stat.clients.iter().filter(|client| client.host.eq_ignore_ascii_case(&host.name));
        let sockets = servers().flat_map(|cs| &cs.shard_addrs).chain(mds().map(|mds| &mds.addr));
        let addresses: BTreeSet<IpAddr> = sockets.map(|addr| addr.ip()).collect();
        let mds_names: Vec<String> = mds()
            .map(|mds| match (mds.available, mds.master) {
                (false, _) => format!("MDS#{} (down)", mds.mds),
                (true, true) => format!("MDS#{} (master)", mds.mds),
                (true, false) => format!("MDS#{}", mds.mds),
            })
            .collect();
        let mut own_drives = host.cs.iter().filter_map(|cs| drives.get(cs)).flat_map(ServerDrives::all);
        let (state, mood) = state(host, own_drives.any(|drive| !drive.warnings().is_empty()));
        json!({
            "host": host.name, "state": state, "mood": mood, "addresses": addresses,
            "location": servers().next().map(|cs| &cs.location), "mds": mds_names,
            "cs": host.cs.len(), "cs_down": host.cs_down.len(), "replicas": sum(|cs| cs.replicas),
            "total_bytes": sum(|cs| cs.total_bytes), "free_bytes": sum(|cs| cs.free_bytes),
            "read_bytes_per_s": sum(|cs| cs.read_bytes_per_s), "write_bytes_per_s": sum(|cs| cs.write_bytes_per_s),
            "clients": clients().count(), "open_files": clients().map(|client| u64::from(client.leases)).sum::<u64>(),
        })
    };
    hosts.iter().map(row).collect()
}

fn state(host: &HostStat, has_failing_drive: bool) -> (String, Mood) {
    let (word, mood) = if host.is_down {
        ("down", if host.is_in_maintenance { Mood::Warn } else { Mood::Bad })
    } else if host.cs_down.is_empty() && host.mds_down.is_empty() {
        ("up", Mood::Plain)
    } else {
        ("partly down", Mood::Warn)
    };
    let notes = [
        (host.is_in_maintenance, ", in maintenance"),
        (host.is_fenced, ", fenced"),
        (has_failing_drive, ", drive failing"),
    ];
    let notes: String = notes.iter().filter(|(holds, _)| *holds).map(|(_, note)| *note).collect();
    (format!("{word}{notes}"), if notes.is_empty() { mood } else { mood.max(Mood::Warn) })
}
