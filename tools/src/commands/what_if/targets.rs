//! What `--lose` and `--add` name.

use crate::{Outcome, parse_id};
use shards::input;
use std::collections::BTreeSet;
use std::net::IpAddr;
use wire::mds_api::{AddedServer, ClusterStat, CsInfo, CsStatus, MAX_ADDED_SERVERS, MdsSite};
use wire::{CsId, MdsId};

#[derive(Default, PartialEq, Debug)]
pub struct Loss {
    pub cs: BTreeSet<CsId>,
    pub mds: BTreeSet<MdsId>,
}

fn addresses(cs: &CsInfo) -> impl Iterator<Item = IpAddr> {
    cs.shard_addrs.iter().map(|addr| addr.ip())
}

/// A host by name or address, a room, row or rack, or else a chunk server.
pub fn lost(names: &[String], stat: &ClusterStat, places: &[MdsSite]) -> Outcome<Loss> {
    let all: Vec<&CsInfo> = stat.cs.iter().filter(|cs| cs.status != CsStatus::Dropped).collect();
    let those = |is_meant: &dyn Fn(&CsInfo) -> bool| {
        Some(all.iter().copied().filter(|cs| is_meant(cs)).collect::<Vec<_>>())
            .filter(|found| !found.is_empty())
    };
    let (mut loss, mut on_lost_hosts) = (Loss::default(), Vec::<&CsInfo>::new());
    for name in names.iter().map(|name| input::trim(name)) {
        let ip: Option<IpAddr> = name.parse().ok();
        let at_address = stat.mds.iter().filter(|mds| Some(mds.addr.ip()) == ip).map(|mds| mds.mds);
        let is_there = |place: &&MdsSite| {
            !name.is_empty() && (place.host.eq_ignore_ascii_case(name) || place.room == name)
        };
        let mds: Vec<MdsId> =
            at_address.chain(places.iter().filter(is_there).map(|place| place.mds)).collect();
        let whole =
            those(&|cs| cs.host.eq_ignore_ascii_case(name) || addresses(cs).any(|own| Some(own) == ip))
                .or_else(|| {
                    those(&|cs| {
                        !name.is_empty() && format!("{}.", cs.location).starts_with(&format!("{name}."))
                    })
                });
        let by_number = || those(&|cs| parse_id("CS", name) == Ok(cs.cs.0));
        let by_rack = || those(&|cs| !name.is_empty() && cs.location.split('.').nth(2) == Some(name));
        match (whole, by_number(), by_rack()) {
            (Some(servers), ..) => on_lost_hosts.extend(servers),
            (None, Some(server), _) => _ = loss.cs.insert(server[0].cs),
            (None, None, Some(servers)) if servers.iter().all(|cs| cs.location == servers[0].location) => {
                on_lost_hosts.extend(servers)
            }
            (None, None, Some(servers)) => {
                return Err(format!(
                    "several racks are called {name}: name one in full, as in {}",
                    servers[0].location
                ));
            }
            (None, None, None) if !mds.is_empty() => {}
            (None, None, None) => {
                let name = input::excerpt(name);
                return Err(format!(
                    "'{name}' is no host, location or chunk server of the cluster: 'pstorage stat' lists them"
                ));
            }
        }
        loss.mds.extend(mds);
    }
    loss.cs.extend(on_lost_hosts.iter().map(|cs| cs.cs));
    // A metadata server is on the host whose chunk servers have its address or name, unless another host's have that too.
    let is_gone = |place: &&MdsSite| {
        let is_called = |cs: &&CsInfo| cs.host.eq_ignore_ascii_case(&place.host);
        on_lost_hosts.iter().any(is_called)
            && all.iter().copied().filter(is_called).all(|cs| loss.cs.contains(&cs.cs))
    };
    let on_gone_hosts = Vec::from_iter(places.iter().filter(is_gone).map(|place| place.mds));
    loss.mds.extend(on_gone_hosts);
    let kept: BTreeSet<IpAddr> =
        all.iter().filter(|cs| !loss.cs.contains(&cs.cs)).flat_map(|cs| addresses(cs)).collect();
    let gone: BTreeSet<IpAddr> =
        on_lost_hosts.into_iter().flat_map(addresses).filter(|ip| !kept.contains(ip)).collect();
    loss.mds.extend(stat.mds.iter().filter(|mds| gone.contains(&mds.addr.ip())).map(|mds| mds.mds));
    Ok(loss)
}

/// Each of `[COUNTx]SIZE[,host=NAME][,location=ROOM.ROW.RACK][,tier=N]` is the disks of one host.
pub fn added(specs: &[String]) -> Outcome<Vec<AddedServer>> {
    let mut all = Vec::new();
    for (nth, spec) in specs.iter().enumerate() {
        let (count, server) =
            parse_added(spec, nth).map_err(|why| format!("--add {}: {why}", input::excerpt(spec)))?;
        if count == 0 || count > (MAX_ADDED_SERVERS - all.len()) as u64 {
            return Err(format!("--add takes from 1 to {MAX_ADDED_SERVERS} disks"));
        }
        all.extend(std::iter::repeat_n(server, count as usize));
    }
    Ok(all)
}

fn parse_added(spec: &str, nth: usize) -> Outcome<(u64, AddedServer)> {
    let mut parts = spec.split(',').map(input::trim);
    let disks = parts.next().unwrap_or_default();
    let (count, size) = disks.split_once(['x', 'X']).unwrap_or(("1", disks));
    let total_bytes = input::size(size, 1)?;
    if !(1 << 20..=1 << 50).contains(&total_bytes) {
        return Err("a disk has from 1M to 1P: give a unit, as in 4x8T".into());
    }
    // No real host has a space in its name.
    let mut server =
        AddedServer { host: format!("new host {}", nth + 1), location: String::new(), tier: 0, total_bytes };
    for part in parts {
        match part.split_once('=') {
            Some(("host", host)) if !host.is_empty() => server.host = host.into(),
            Some(("location", place)) if place.split('.').filter(|name| !name.is_empty()).count() == 3 => {
                server.location = place.into()
            }
            Some(("tier", tier @ ("0" | "1" | "2" | "3"))) => server.tier = input::number(tier)? as u8,
            _ => return Err("after the size come host=NAME, location=ROOM.ROW.RACK and tier=0 to 3".into()),
        }
    }
    Ok((input::number(count)?, server))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_locations_and_servers_are_found_with_their_metadata_servers() {
        let mut stat = crate::sample::cluster(9);
        stat.cs[1].shard_addrs = vec!["10.0.0.2:20000".parse().unwrap()];
        stat.cs[8].location = "r2.1.2".into();
        stat.cs[3].location = "r2.1.left".into();
        let place = |mds, host: &str, room: &str| MdsSite {
            mds: MdsId(mds),
            host: host.into(),
            room: room.into(),
            witness: false,
        };
        let places = [place(3, "witness", "far"), place(1, "host5", "")];
        let found = |name: &str| {
            let loss = lost(&[name.into()], &stat, &places)?;
            Ok::<_, String>((
                loss.cs.iter().map(|cs| cs.0).collect(),
                loss.mds.iter().map(|mds| mds.0).collect(),
            ))
        };
        for (name, cs, mds) in [
            ("HOST2", vec![2], vec![2]),
            ("10.0.0.2", vec![2], vec![2]),
            ("10.0.0.3", vec![], vec![3]),
            ("Witness", vec![], vec![3]),
            ("far", vec![], vec![3]),
            ("host5", vec![5], vec![1]),
            ("CS#2", vec![2], vec![]),
            ("2", vec![2], vec![]),
            ("r1.1.1", vec![1, 8], vec![]),
            ("r2", vec![4, 9], vec![]),
            ("left", vec![4], vec![]),
        ] {
            assert_eq!(found(name), Ok((cs, mds)), "{name}");
        }
        for wrong in ["", "host", "r", "CS#10", "r1.1.1.1"] {
            assert!(found(wrong).unwrap_err().contains("is no host"), "{wrong}");
        }
    }

    #[test]
    fn added_disks_are_read_or_explained() {
        let all = added(&["2x8T,location=a.b.c,tier=1".into(), "500G, host=node1".into()]).unwrap();
        let facts: Vec<_> = all.iter().map(|s| (&*s.host, &*s.location, s.tier, s.total_bytes)).collect();
        let new = ("new host 1", "a.b.c", 1, 8 << 40);
        assert_eq!(facts, [new, new, ("node1", "", 0, 500 << 30)]);
        for wrong in ["", "8", "0x1T", "x1T", "99999x1T", "1T,tier=4", "1T,location=a", "1T,host=", "1T,"] {
            assert!(added(&[wrong.into()]).unwrap_err().starts_with("--add"), "{wrong}");
        }
    }
}
