//! Multicast DNS service discovery, compatible with avahi-daemon: metadata servers publish themselves, others browse.
//!
//! Each server is an instance of `_pstorage._tcp.local` with TXT `cluster=NAME` and `mds=NUMBER`, which are what
//! counts; the instance's name is for people. Each server uses a host name of its own: the machine's name may be
//! published by avahi-daemon with other addresses, and such a conflict would make one of them rename itself.

use crate::SERVICE;
use mdns_sd::{IfKind, IfPredicate, ResolvedService, ServiceDaemon, ServiceEvent, ServiceInfo};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

/// Where administrators say which networks multicast DNS may use, even if avahi-daemon is not installed.
const AVAHI_CONF: &str = "/etc/avahi/avahi-daemon.conf";

/// How long to wait for answers. Responders delay theirs by up to half a second to avoid collisions.
pub const WITHIN: Duration = Duration::from_secs(2);
/// How long to wait for more servers after the first one of the wanted cluster has answered.
const OTHERS_WITHIN: Duration = Duration::from_millis(500);
/// How long to wait for the library's thread to answer or end.
const ANSWER: Duration = Duration::from_millis(500);
/// Maximum number of records of other hosts to cache. No network has as many servers.
const MOST_CACHED: i64 = 5000;
/// Longest name of an instance, bytes.
const INSTANCE_BYTES: usize = 63;

/// A metadata server found in the network.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Server {
    pub cluster: String,
    pub addr: SocketAddr,
}

/// What a metadata server publishes about itself.
#[derive(Clone, Debug)]
pub struct Card<'a> {
    pub cluster: &'a str,
    pub mds: u64,
    /// Hexadecimal id of the server, which makes its host name unique.
    pub uuid: &'a str,
    pub addr: SocketAddr,
}

/// A server that is published until this is dropped.
pub struct Published {
    daemon: ServiceDaemon,
    service: ServiceInfo,
}

impl Published {
    /// Publishes a server only on the network that its address belongs to.
    pub fn new(card: &Card) -> Result<Published, String> {
        let id: String = card.uuid.chars().filter(char::is_ascii_hexdigit).take(16).collect();
        let suffix = format!(" MDS#{}", card.mds);
        let room = INSTANCE_BYTES - suffix.len();
        let instance = format!("{}{suffix}", &card.cluster[..card.cluster.len().min(room)]);
        let properties = [("cluster", card.cluster.to_string()), ("mds", card.mds.to_string())];
        let host = format!("pstorage-{id}.local.");
        let service = ServiceInfo::new(
            &service_type(),
            &instance,
            &host,
            card.addr.ip(),
            card.addr.port(),
            &properties[..],
        )
        .map_err(explain)?;
        Ok(Published { daemon: publish(&service).map_err(explain)?, service })
    }

    /// Call this about once a minute; it takes a second at most. The library caches what others publish, without a
    /// limit. If that has become too much, or the library has failed, this restarts it.
    pub fn look_after(&mut self) -> Result<(), String> {
        let asked = self.daemon.get_metrics();
        let has_ended = matches!(asked, Err(mdns_sd::Error::DaemonShutdown));
        let counts = asked.ok().and_then(|counts| counts.recv_timeout(ANSWER).ok()).unwrap_or_default();
        let cached = counts.iter().filter(|(name, _)| name.starts_with("cached-")).map(|(_, count)| count);
        if has_ended || cached.sum::<i64>() > MOST_CACHED {
            end(&self.daemon);
            self.daemon = publish(&self.service).map_err(explain)?;
        }
        Ok(())
    }
}

/// Keeps off the network interfaces that avahi-daemon may not use either.
fn obey_avahi_conf(daemon: &ServiceDaemon) -> mdns_sd::Result<()> {
    let conf = shards::text::read_if_there(Path::new(AVAHI_CONF)).map_err(mdns_sd::Error::Msg)?;
    let conf = conf.unwrap_or_default();
    let is_forbidden = IfPredicate::new(move |interface| !allows(&conf, &interface.name));
    daemon.disable_interface(IfKind::Predicate(is_forbidden))
}

/// Whether `allow-interfaces` and `deny-interfaces` in avahi-daemon.conf allow a network interface.
fn allows(conf: &str, interface: &str) -> bool {
    // Whether the setting names the interface; `None` if it names none at all.
    let names = |setting: &str| {
        let mut settings = conf.lines().filter_map(|line| line.split_once('='));
        let (_, list) = settings.find(|(name, _)| name.trim() == setting)?;
        (!list.trim().is_empty()).then(|| list.split(',').any(|name| name.trim() == interface))
    };
    names("deny-interfaces") != Some(true) && names("allow-interfaces") != Some(false)
}

/// Publishes a service on the network of its address.
fn publish(service: &ServiceInfo) -> mdns_sd::Result<ServiceDaemon> {
    let daemon = ServiceDaemon::new()?;
    daemon.disable_interface(IfKind::All)?;
    for ip in service.get_addresses() {
        daemon.enable_interface(IfKind::Addr(*ip))?;
    }
    obey_avahi_conf(&daemon)?;
    daemon.register(service.clone())?;
    Ok(daemon)
}

impl Drop for Published {
    /// Withdraws the server, so that others forget it at once instead of after minutes.
    fn drop(&mut self) {
        if let Ok(done) = self.daemon.unregister(self.service.get_fullname()) {
            let _ = done.recv_timeout(ANSWER);
        }
        end(&self.daemon);
    }
}

/// Finds the servers of all clusters, or of one, on all networks of this machine that avahi-daemon may use.
pub fn browse(cluster: Option<&str>) -> Result<Vec<Server>, String> {
    let daemon = ServiceDaemon::new().map_err(explain)?;
    obey_avahi_conf(&daemon).map_err(explain)?;
    let events = daemon.browse(&service_type()).map_err(explain)?;
    let mut until = Instant::now() + WITHIN;
    let mut found = Vec::new();
    while let Ok(event) = events.recv_timeout(until.saturating_duration_since(Instant::now())) {
        let ServiceEvent::ServiceResolved(service) = event else { continue };
        let servers = servers_of(&service);
        if cluster.is_some() && servers.iter().any(|s| Some(&*s.cluster) == cluster) {
            until = until.min(Instant::now() + OTHERS_WITHIN);
        }
        found.extend(servers.into_iter().filter(|s| cluster.is_none_or(|name| s.cluster == name)));
    }
    end(&daemon);
    found.sort();
    found.dedup();
    Ok(found)
}

fn servers_of(service: &ResolvedService) -> Vec<Server> {
    let cluster = service.txt_properties.get_property_val_str("cluster").unwrap_or_default();
    if wire::check_cluster_name(cluster).is_err() || service.port == 0 {
        return Vec::new();
    }
    let ips = service.addresses.iter().map(|ip| ip.to_ip_addr()).filter(is_usable);
    ips.map(|ip| Server { cluster: cluster.into(), addr: SocketAddr::new(ip, service.port) }).collect()
}

/// Link-local IPv6 addresses are useless without the number of the link, which is not stored.
fn is_usable(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => !ip.is_unspecified() && !ip.is_multicast(),
        IpAddr::V6(ip) => !ip.is_unspecified() && !ip.is_multicast() && !ip.is_unicast_link_local(),
    }
}

fn explain(error: mdns_sd::Error) -> String {
    format!("multicast DNS: {error}")
}

fn service_type() -> String {
    format!("{SERVICE}.local.")
}

fn end(daemon: &ServiceDaemon) {
    if let Ok(done) = daemon.shutdown() {
        let _ = done.recv_timeout(ANSWER);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_interfaces_that_avahi_may_use_are_used() {
        let allowed = |conf: &str| ["eth0", "eth1", "eth2"].map(|interface| allows(conf, interface));
        assert_eq!(allowed("[server]\n#allow-interfaces=eth0\nallow-interfaces=\n"), [true; 3]);
        assert_eq!(allowed("[server]\nallow-interfaces = eth1, eth2\n"), [false, true, true]);
        assert_eq!(allowed("deny-interfaces=eth0"), [false, true, true]);
        assert_eq!(allowed("allow-interfaces=eth0,eth1\ndeny-interfaces=eth0"), [false, true, false]);
    }
}
