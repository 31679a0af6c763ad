//! Who is at the other end of a TCP connection within this host: what `SO_PEERCRED` tells of a Unix socket.

use super::local::hex;
use super::netlink;
use host::process::Process;
use nix::unistd::Pid;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::Path;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SocketOwner {
    pub user: u32,
    pub(super) inode: u32,
}

impl SocketOwner {
    /// `None` if the peer is not in this network namespace, or has closed its socket.
    pub fn of_peer(stream: &TcpStream) -> Option<SocketOwner> {
        let (at, peer) = (stream.peer_addr().ok()?, stream.local_addr().ok()?);
        // A closed socket has no inode, and the kernel may show it as root's.
        netlink::connected_owner(at, peer).or_else(|| in_tables(at, peer)).filter(|owner| owner.inode != 0)
    }

    /// A process that has the socket, if this one may see its descriptors. It reads the descriptors of all processes, so no event
    /// loop may call it.
    pub fn process(self) -> Option<Process> {
        let socket = format!("socket:[{}]", self.inode);
        let has_socket = |pid: &i32| {
            let mut descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
            descriptors.any(|fd| fs::read_link(fd.path()).is_ok_and(|file| file == Path::new(&socket)))
        };
        let mut pids = fs::read_dir("/proc")
            .ok()?
            .flatten()
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        Process::running(Pid::from_raw(pids.find(has_socket)?))
    }
}

/// For a kernel without `tcp_diag`. It may visit all sockets of the host.
fn in_tables(at: SocketAddr, peer: SocketAddr) -> Option<SocketOwner> {
    let v4 = |ip: IpAddr| if let IpAddr::V4(ip) = ip { hex(&ip.octets()) } else { String::new() };
    // An IPv6 socket can connect to an IPv4 address.
    let v6 = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => hex(&ip.to_ipv6_mapped().octets()),
        IpAddr::V6(ip) => hex(&ip.octets()),
    };
    let find = |table: &str, address: fn(IpAddr) -> String| {
        let ends = [at, peer].map(|end| format!("{}:{:04X}", address(end.ip()), end.port()));
        BufReader::new(File::open(table).ok()?).lines().map_while(Result::ok).find_map(|line| {
            let words: Vec<&str> = line.split_ascii_whitespace().collect();
            let owner = SocketOwner { user: words.get(7)?.parse().ok()?, inode: words.get(9)?.parse().ok()? };
            (words[1..3] == ends).then_some(owner)
        })
    };
    find("/proc/net/tcp", v4).or_else(|| find("/proc/net/tcp6", v6))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn the_peer_is_known_until_it_has_closed_its_socket() {
        for (listens, connects) in
            [("127.0.0.1", "127.0.0.1"), ("::1", "::1"), ("127.0.0.1", "::ffff:127.0.0.1")]
        {
            if connects.contains(':') && TcpListener::bind("[::1]:0").is_err() {
                continue;
            }
            let listener = TcpListener::bind((listens, 0)).unwrap();
            let client = TcpStream::connect((connects, listener.local_addr().unwrap().port())).unwrap();
            let (served, from) = listener.accept().unwrap();
            let owner = SocketOwner::of_peer(&served).expect(connects);
            assert_eq!(owner.user, nix::unistd::geteuid().as_raw());
            assert_eq!(in_tables(from, served.local_addr().unwrap()), Some(owner));
            assert!(owner.process().is_some_and(|process| process.pid == Pid::this()));
            drop(client);
            // The child of another test may have the socket until its exec.
            let is_unknown = |_| {
                std::thread::sleep(std::time::Duration::from_millis(10));
                SocketOwner::of_peer(&served).is_none()
            };
            assert!((0..1000).any(is_unknown), "{connects}");
        }
    }
}
