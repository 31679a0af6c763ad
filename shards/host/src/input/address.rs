//! Addresses: `IP`, `IP:PORT`, `[IPv6]`, `[IPv6]:PORT`, `NAME`, `NAME:PORT`.
//!
//! Only names go to the resolver. It would read `010.030.100.101` as octal, `10.30.100` as 10.30.0.100 and `2510` as
//! 0.0.9.206.

use super::{bare, excerpt};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6, ToSocketAddrs, UdpSocket};

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Host {
    Ip(IpAddr),
    /// A link-local IPv6 address with the name or number of its interface: `fe80::1%eth0`.
    Scoped(Ipv6Addr, String),
    Name(String),
}

/// An address as it was typed; a name is not resolved yet.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Address {
    pub host: Host,
    pub port: Option<u16>,
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

impl Host {
    fn ipv6(text: &str) -> Option<Host> {
        match text.split_once('%') {
            None => Some(Host::Ip(text.parse::<Ipv6Addr>().ok()?.into())),
            Some((_, zone)) if zone.is_empty() || zone.contains([':', ']']) => None,
            Some((ip, zone)) => Some(Host::Scoped(ip.parse().ok()?, zone.into())),
        }
    }

    fn parse(text: &str) -> Result<Host, &'static str> {
        if text.contains([':', '[', ']']) {
            let inner = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
            return Host::ipv6(inner).ok_or("an IPv6 address is written as fd00::1 or [fd00::1]:PORT");
        }
        let labels: Vec<&str> = text.strip_suffix('.').unwrap_or(text).split('.').collect();
        let is_hex = |label: &str| {
            let digits = label.strip_prefix("0x").or(label.strip_prefix("0X"));
            digits.is_some_and(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()))
        };
        if labels.iter().all(|label| is_digits(label) || is_hex(label)) {
            let octet = |label: &&str| label.parse::<u8>().ok().filter(|_| label.len() <= 3);
            let octets = labels.iter().map(octet).collect::<Option<Vec<u8>>>();
            let octets = octets.and_then(|octets| <[u8; 4]>::try_from(octets).ok());
            return octets
                .map(|ip| Host::Ip(ip.into()))
                .ok_or("an IPv4 address has four numbers from 0 to 255");
        }
        let is_label = |label: &&str| {
            (1..=63).contains(&label.len())
                && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
        };
        if text.len() > 254 || !labels.iter().all(is_label) {
            return Err("a host name has letters, digits and dashes, with dots between its parts");
        }
        Ok(Host::Name(text.into()))
    }
}

impl Address {
    /// Checks the form; asks no resolver.
    pub fn parse(text: &str) -> Result<Address, String> {
        let wrong = |why| format!("'{}' is not IP or IP:PORT (or a host name): {why}", excerpt(text));
        let text = bare(text);
        if let Some(host) = Host::ipv6(text) {
            return Ok(Address { host, port: None });
        }
        let Some((host, port)) = text.rsplit_once(':').filter(|_| !text.ends_with(']')) else {
            return Ok(Address { host: Host::parse(text).map_err(wrong)?, port: None });
        };
        // "0:PORT" is the customary short form of "listen on all addresses".
        let host = if host == "0" {
            Host::Ip(Ipv4Addr::UNSPECIFIED.into())
        } else {
            Host::parse(host).map_err(wrong)?
        };
        let port = port.parse().ok().filter(|_| is_digits(port));
        Ok(Address { host, port: Some(port.ok_or_else(|| wrong("a port is a number up to 65535"))?) })
    }

    /// All its addresses, at least one. IPv4 comes first, because servers listen there by default. Blocks while a name
    /// is resolved.
    pub fn resolve(&self, default_port: u16) -> Result<Vec<SocketAddr>, String> {
        let port = self.port.unwrap_or(default_port);
        let name = match &self.host {
            Host::Ip(ip) => return Ok(vec![SocketAddr::new(*ip, port)]),
            Host::Scoped(ip, zone) => {
                let index = zone.parse().or_else(|_| nix::net::if_::if_nametoindex(zone.as_str()));
                let index = index.map_err(|_| format!("this host has no interface '{}'", excerpt(zone)))?;
                return Ok(vec![SocketAddrV6::new(*ip, port, 0, index).into()]);
            }
            Host::Name(name) => name,
        };
        let unknown =
            |why: String| format!("'{name}' is not IP or IP:PORT, and not the name of a known host: {why}");
        let found = (name.as_str(), port).to_socket_addrs().map_err(|error| unknown(error.to_string()))?;
        let mut found: Vec<SocketAddr> = found.collect();
        found.sort_by_key(|addr| !addr.is_ipv4());
        if found.is_empty() { Err(unknown("it has no address".into())) } else { Ok(found) }
    }
}

/// All addresses of `HOST[:PORT]`.
pub fn addresses(text: &str, default_port: u16) -> Result<Vec<SocketAddr>, String> {
    Address::parse(text)?.resolve(default_port)
}

/// The first address of `HOST[:PORT]`.
pub fn address(text: &str, default_port: u16) -> Result<SocketAddr, String> {
    Ok(addresses(text, default_port)?[0])
}

/// The first address of `HOST:PORT`, for a service without a default port.
pub fn address_with_port(text: &str) -> Result<SocketAddr, String> {
    match Address::parse(text)? {
        Address { port: None, .. } => {
            Err(format!("'{}' has no port: expected IP:PORT or HOST:PORT", excerpt(text)))
        }
        address => Ok(address.resolve(0)?[0]),
    }
}

/// The address of `HOST[:PORT]` at which other hosts are to reach a server of this host.
pub fn own_address(text: &str, default_port: u16) -> Result<SocketAddr, String> {
    let address = Address::parse(text)?;
    let found = address.resolve(default_port)?;
    match &address.host {
        Host::Name(name) => choose_own(name, found, |ip| UdpSocket::bind((ip, 0)).is_ok()),
        _ => Ok(found[0]),
    }
}

/// The same for a server that chooses its ports itself.
pub fn own_ip(text: &str) -> Result<IpAddr, String> {
    match Address::parse(text)?.port {
        Some(_) => Err(format!("'{}' has a port, but this server chooses its ports itself", excerpt(text))),
        None => own_address(text, 0).map(|addr| addr.ip()),
    }
}

/// Of the addresses of a name, prefers one that this host has. Debian resolves the host's own name to 127.0.1.1, where
/// no other host could reach the server, so a loopback address counts only for `localhost`.
pub(super) fn choose_own(
    name: &str,
    found: Vec<SocketAddr>,
    is_here: impl Fn(IpAddr) -> bool,
) -> Result<SocketAddr, String> {
    let means_loopback = name.to_ascii_lowercase().contains("localhost");
    let usable = found.iter().filter(|addr| means_loopback || !addr.ip().is_loopback());
    usable.min_by_key(|addr| !is_here(addr.ip())).copied().ok_or_else(|| {
        format!(
            "'{name}' resolves to the loopback address {} here (see /etc/hosts), which other hosts can't reach: give \
             the IP address",
            found[0].ip()
        )
    })
}
