//! Finds the clusters of a network, and the addresses of a cluster's metadata servers.
//!
//! - [`find`]: which [`Method`] is asked when, and the message if none succeeds. No I/O: it uses [`Sources`];
//! - [`names`]: parses TXT and SRV records about clusters. No I/O;
//! - [`bs_list`]: the file that an administrator writes;
//! - [`mds_list`]: the file in which programs remember what the cluster reports;
//! - [`dns`]: queries the servers of /etc/resolv.conf, with [`message`] to parse their answers;
//! - [`mdns`]: multicast DNS, compatible with avahi-daemon: publishing and browsing.
//!
//! All functions block, for seconds at most ([`dns::WITHIN`], [`mdns::WITHIN`]), so call them before a shard starts.
//! The result is only an address: the handshake proves, by the cluster's key, that a server of the cluster is there.

pub mod bs_list;
pub mod dns;
pub mod find;
pub mod mdns;
pub mod mds_list;
pub mod message;
pub mod names;
mod system;

pub use find::{Found, Method, NotFound, Outcome, Sources};
pub use system::System;

use std::net::SocketAddr;
use std::path::Path;

/// Default port of a metadata server.
pub const DEFAULT_MDS_PORT: u16 = 2510;
/// Service name in SRV records and in multicast DNS.
pub const SERVICE: &str = "_pstorage._tcp";

/// Addresses of the metadata servers of `cluster`, best first: from bs.list and mds.list below `etc`; if none of
/// their servers answers, from DNS; if that knows none, by multicast DNS.
pub fn mds_of(etc: &Path, cluster: &str) -> Result<Vec<SocketAddr>, NotFound> {
    find::mds_of(&mut System::new(etc), cluster).map(|found| found.addrs)
}
