//! The address of this host, at which all others reach it.

use super::member::LocalMds;
use super::membership::Membership;
use super::refusal::Refusal;
use super::{Setup, chunk_server};
use crate::Outcome;
use crate::commands::make;
use nix::net::if_::InterfaceFlags;
use std::net::IpAddr;

/// Bridges to the guests and containers of this host, which other hosts can't reach.
const PRIVATE_BRIDGES: [&str; 6] = ["virbr", "docker", "lxcbr", "lxdbr", "podman", "cni"];

/// In the cluster's directory: what `join -a` or `host set-address` was given, for a host that has no server yet.
const FILE: &str = "address";

/// For new servers: the one asked for, that of the others, the remembered one, or the one that leads to the cluster.
pub fn for_servers(setup: &Setup, membership: &Membership, asked: Option<IpAddr>) -> Outcome<IpAddr> {
    if let Some(ip) = asked {
        return make::check_ip(ip).map(|()| ip);
    }
    let of_cs = chunk_server::of_host(setup)?.into_iter().map(|(_, control)| control.ip);
    let of_mds = LocalMds::find(setup).ok().flatten().map(|mds| mds.control.addr.ip());
    let file = shards::input::TextFile::read_or_empty(&setup.context.cluster_dir()?.join(FILE))?;
    let remembered = file.value(shards::input::own_ip)?;
    let members: Vec<_> = membership.stat.mds.iter().map(|mds| mds.addr).collect();
    let mut known = of_cs.chain(of_mds).chain(remembered).chain(client::setup::own_address(&members));
    Ok(known.find(|ip| make::check_ip(*ip).is_ok()).ok_or(Refusal::NoRoute)?)
}

pub fn remember(setup: &Setup, ip: IpAddr) -> Outcome {
    if setup.steps.is_dry_run() {
        return Ok(());
    }
    let file = setup.context.cluster_dir()?.join(FILE);
    shards::ring::replace_file(&file, format!("{ip}\n").as_bytes()).map_err(shards::text::at(&file))
}

/// For the first host.
pub fn of_host() -> Outcome<IpAddr> {
    let all = nix::ifaddrs::getifaddrs().map_err(|e| format!("the interfaces can't be listed: {e}"))?;
    let up = all.filter(|entry| entry.flags.contains(InterfaceFlags::IFF_UP)).filter_map(|entry| {
        let address = entry.address?;
        let v4 = address.as_sockaddr_in().map(|a| IpAddr::V4(a.ip()));
        Some((entry.interface_name, v4.or_else(|| address.as_sockaddr_in6().map(|a| IpAddr::V6(a.ip())))?))
    });
    choose(up.collect())
}

/// Never guesses between networks: the one with the default route is usually the public one.
fn choose(mut all: Vec<(String, IpAddr)>) -> Outcome<IpAddr> {
    all.retain(|(name, ip)| {
        let is_link_local = match ip {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        !ip.is_loopback() && !is_link_local && !PRIVATE_BRIDGES.iter().any(|bridge| name.starts_with(bridge))
    });
    let with_v4: Vec<String> =
        all.iter().filter(|(_, ip)| ip.is_ipv4()).map(|(name, _)| name.clone()).collect();
    all.retain(|(name, ip)| ip.is_ipv4() || !with_v4.contains(name));
    match &all[..] {
        [(_, only)] => Ok(*only),
        [] => {
            Err("this host has no address that others can reach: configure one, or specify -a 127.0.0.1"
                .into())
        }
        _ => {
            let listed: Vec<String> = all.iter().map(|(name, ip)| format!("{ip} on {name}")).collect();
            Err(format!(
                "this host has several addresses ({}): specify the one in the cluster's network with -a",
                listed.join(", ")
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_obvious_address_is_chosen() {
        let choice = |list: &str| {
            let pair = |text: &str| text.split_once('=').map(|(name, ip)| (name.into(), ip.parse().unwrap()));
            choose(list.split(' ').filter_map(pair).collect()).map(|ip| ip.to_string())
        };
        let usual = "lo=127.0.0.1 lo=::1 eth0=fe80::1 virbr0=192.168.122.1 idrac=169.254.1.2";
        assert!(choice(usual).unwrap_err().contains("no address"));
        assert_eq!(choice(&format!("{usual} eth0=fd00::1")).unwrap(), "fd00::1");
        assert_eq!(choice(&format!("{usual} eth0=fd00::1 eth0=10.0.0.1")).unwrap(), "10.0.0.1");
        let why = choice("eth0=192.0.2.1 eth1=fd00::1").unwrap_err();
        assert!(why.contains("192.0.2.1 on eth0, fd00::1 on eth1"), "{why}");
    }
}
