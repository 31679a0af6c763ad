//! Connections within a host use a Unix socket beside each TCP port. A message over it costs both sides about 40 % less
//! CPU time than over TCP's loopback (docs/decisions/012-unix-sockets-within-a-host.md).
//!
//! A server that listens on IP:PORT also listens on the abstract Unix address `pstorage/IP:PORT`, which belongs to the
//! same network namespace. A client uses it only if the port and the Unix address belong to the same user: otherwise
//! another user could impersonate a server. The IP must also be one of this host, because any user may listen on an
//! address of another host (IP_FREEBIND). In all other cases the connection uses TCP.

use super::is_off;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::sys::socket::{self, AddressFamily, Backlog, SockFlag, SockType, UnixAddr, sockopt};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, IntoRawFd, OwnedFd, RawFd};

/// Socket buffer for a peer that reads slowly: room for the largest requests and answers, if the kernel allows it.
const BUFFER_BYTES: usize = 2 << 20;

fn name(at: SocketAddr) -> nix::Result<UnixAddr> {
    UnixAddr::new_abstract(format!("pstorage/{at}").as_bytes())
}

fn socket(flags: SockFlag) -> nix::Result<OwnedFd> {
    socket::socket(AddressFamily::Unix, SockType::Stream, flags | SockFlag::SOCK_CLOEXEC, None)
}

/// Listens beside a TCP port that is already bound. If this fails, all connections use TCP.
pub(super) fn listen(beside: SocketAddr) -> nix::Result<RawFd> {
    let listener = socket(SockFlag::empty())?;
    socket::bind(listener.as_raw_fd(), &name(beside)?)?;
    socket::listen(&listener, Backlog::new(1024)?)?;
    Ok(listener.into_raw_fd())
}

/// Connects to a server on this host, which succeeds immediately; `None`: use TCP.
pub(super) fn connect(to: SocketAddr) -> Option<RawFd> {
    if is_off("PSTORAGE_LOCAL_SOCKETS") {
        return None;
    }
    let owner = is_of_this_host(to.ip()).then(|| owner(to)).flatten()?;
    // The connect must not wait if the server does not accept connections.
    let stream = socket(SockFlag::SOCK_NONBLOCK).ok()?;
    socket::connect(stream.as_raw_fd(), &name(to).ok()?).ok()?;
    let listener = socket::getsockopt(&stream, sockopt::PeerCredentials).ok()?;
    if listener.uid() != owner {
        tracing::warn!(%to, owner, listener = listener.uid(), "local_socket_of_another_user: using TCP");
        return None;
    }
    tune(stream.as_raw_fd());
    // io_uring waits for a socket only if it is blocking.
    nix::fcntl::fcntl(&stream, nix::fcntl::FcntlArg::F_SETFL(nix::fcntl::OFlag::empty())).ok()?;
    Some(stream.into_raw_fd())
}

/// Gives a socket room for large messages.
pub(super) fn tune(fd: RawFd) {
    super::net::set_option(fd, libc::SOL_SOCKET, libc::SO_SNDBUF, BUFFER_BYTES as i32);
    // Exceeds the system's limit, which only root may do.
    super::net::set_option(fd, libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, BUFFER_BYTES as i32);
}

pub(super) fn is_of_this_host(ip: IpAddr) -> bool {
    let has = |interface: InterfaceAddress| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|at| IpAddr::from(at.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|at| at.ip().into()))
    };
    ip.is_loopback() || getifaddrs().is_ok_and(|mut all| all.any(|interface| has(interface) == Some(ip)))
}

/// The user who listens on exactly this TCP address and port of this host.
fn owner(at: SocketAddr) -> Option<u32> {
    const LISTENS: &str = "0A";
    let (table, address) = match at.ip() {
        IpAddr::V4(ip) => ("/proc/net/tcp", hex(&ip.octets())),
        IpAddr::V6(ip) => ("/proc/net/tcp6", hex(&ip.octets())),
    };
    let wanted = format!("{address}:{:04X}", at.port());
    for line in BufReader::new(File::open(table).ok()?).lines().skip(1) {
        let line = line.ok()?;
        let mut words = line.split_ascii_whitespace().skip(1);
        let (local, _remote, state) = (words.next()?, words.next()?, words.next()?);
        // Listening sockets come first in the table.
        if state != LISTENS {
            return None;
        }
        if local == wanted {
            return words.nth(3)?.parse().ok();
        }
    }
    None
}

/// An address in the format of /proc/net: 32-bit words in native byte order.
fn hex(octets: &[u8]) -> String {
    let words = octets.as_chunks::<4>().0.iter();
    words.map(|word| format!("{:08X}", u32::from_ne_bytes(*word))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn the_owner_of_a_port_is_found() {
        for at in ["127.0.0.1:0", "[::1]:0"] {
            let Ok(listener) = TcpListener::bind(at) else { continue };
            let bound = listener.local_addr().unwrap();
            assert_eq!(owner(bound), Some(nix::unistd::geteuid().as_raw()), "{bound}");
            drop(listener);
            assert_eq!(owner(bound), None);
        }
    }

    /// Any user can listen on another host's address, and on the Unix address beside it.
    #[test]
    fn who_has_the_address_of_another_host_is_not_connected_to() {
        let at: SocketAddr = "192.0.2.1:2510".parse().unwrap();
        let listener =
            socket::socket(AddressFamily::Inet, SockType::Stream, SockFlag::SOCK_CLOEXEC, None).unwrap();
        super::super::net::set_option(listener.as_raw_fd(), libc::IPPROTO_IP, libc::IP_FREEBIND, 1);
        socket::bind(listener.as_raw_fd(), &socket::SockaddrStorage::from(at)).unwrap();
        socket::listen(&listener, Backlog::new(1).unwrap()).unwrap();
        let local = listen(at).unwrap();
        assert!(owner(at).is_some());
        assert_eq!(connect(at), None);
        super::super::net::close(local);
    }

    #[test]
    fn only_who_has_the_port_is_connected_to() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap();
        assert_eq!(connect(at), None, "nobody listens beside it");
        let local = listen(at).unwrap();
        let connected = connect(at).expect("a server of this host");
        drop(listener);
        assert_eq!(connect(at), None, "the port is nobody's");
        super::super::net::close(connected);
        super::super::net::close(local);
    }
}
