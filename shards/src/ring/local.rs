//! Connections within a host use a Unix socket beside each TCP port. A message over it costs both sides about 40 % less
//! CPU time than over TCP's loopback (docs/decisions/012-unix-sockets-within-a-host.md).
//!
//! A server that listens on IP:PORT also listens on the abstract Unix address `pstorage/IP:PORT`, which belongs to the
//! same network namespace. A client uses it only if the port and the Unix address belong to the same user: otherwise
//! another user could impersonate a server. The IP must also be one of this host, because any user may listen on an
//! address of another host (IP_FREEBIND). In all other cases the connection uses TCP.
//!
//! On a second address, `pstorage/IP:PORT/shared`, the server begins with an *offer*: one byte, and with it the file of
//! [`SharedFrames`] if it could create one. A client that wants no shared memory uses the first address.

use super::{is_off, netlink};
use crate::shared_frames::SharedFrames;
use host::descriptors;
use nix::sys::socket::{self, AddressFamily, Backlog, SockFlag, SockType, UnixAddr, sockopt};
use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, IntoRawFd, OwnedFd, RawFd};

/// Socket buffer for a peer that reads slowly: room for the largest requests and answers, if the kernel allows it.
const BUFFER_BYTES: usize = 2 << 20;

/// The byte of an offer: the version of the shared memory's layout. A client leaves any other memory unused.
const OFFER: u8 = 1;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Flavor {
    Plain,
    /// The server offers shared memory.
    Shared,
}

fn name(at: SocketAddr, flavor: Flavor) -> nix::Result<UnixAddr> {
    let suffix = if flavor == Flavor::Shared { "/shared" } else { "" };
    UnixAddr::new_abstract(format!("pstorage/{at}{suffix}").as_bytes())
}

fn socket(flags: SockFlag) -> nix::Result<OwnedFd> {
    socket::socket(AddressFamily::Unix, SockType::Stream, flags | SockFlag::SOCK_CLOEXEC, None)
}

/// Listens beside a TCP port that is already bound. If this fails, clients use the other flavor, or TCP.
pub(super) fn listen(beside: SocketAddr, flavor: Flavor) -> nix::Result<RawFd> {
    let listener = socket(SockFlag::empty())?;
    socket::bind(listener.as_raw_fd(), &name(beside, flavor)?)?;
    socket::listen(&listener, Backlog::new(1024)?)?;
    Ok(listener.into_raw_fd())
}

/// Connects to a server on this host, which succeeds immediately; `None`: use TCP.
pub(super) fn connect(to: SocketAddr, may_share: bool) -> Option<(RawFd, Flavor)> {
    if is_off("PSTORAGE_LOCAL_SOCKETS") {
        return None;
    }
    let connect = |flavor| connect_to_owner(to, flavor).map(|fd| (fd, flavor));
    let shared = (may_share && !is_off("PSTORAGE_SHARED_MEMORY")).then(|| connect(Flavor::Shared));
    shared.flatten().or_else(|| connect(Flavor::Plain))
}

fn connect_to_owner(to: SocketAddr, flavor: Flavor) -> Option<RawFd> {
    // The connect must not wait if the server does not accept connections.
    let stream = socket(SockFlag::SOCK_NONBLOCK).ok()?;
    socket::connect(stream.as_raw_fd(), &name(to, flavor).ok()?).ok()?;
    // Only now, so that a server that is down or on another host costs no more than the failed call.
    let owner = is_of_this_host(to.ip()).then(|| owner(to)).flatten()?;
    let listener = socket::getsockopt(&stream, sockopt::PeerCredentials).ok()?;
    if listener.uid() != owner {
        tracing::warn!(%to, owner, listener = listener.uid(), "local_socket_of_another_user: not using it");
        return None;
    }
    tune(stream.as_raw_fd());
    // io_uring waits for a socket only if it is blocking.
    nix::fcntl::fcntl(&stream, nix::fcntl::FcntlArg::F_SETFL(nix::fcntl::OFlag::empty())).ok()?;
    Some(stream.into_raw_fd())
}

/// Sends the offer on a new connection, whose buffer is empty. Without memory, all frames go through the socket.
pub(super) fn offer_memory(fd: RawFd) -> Option<SharedFrames> {
    let created = SharedFrames::create().inspect_err(|error| tracing::debug!(%error, "no_shared_memory"));
    if let Ok((shared, file)) = created
        && descriptors::send(&fd, &[OFFER], &[file.as_raw_fd()]).is_ok()
    {
        return Some(shared);
    }
    if descriptors::send(&fd, &[OFFER], &[]).is_err() {
        super::net::shutdown(fd); // The client would take the first byte of a frame for the offer.
    }
    None
}

/// Receives the offer from a socket that is readable. If the connection has ended, the next receive says so.
pub(super) fn accept_memory(fd: RawFd) -> Option<SharedFrames> {
    let (mut offer, mut files) = ([0], Vec::new());
    let received = descriptors::try_receive(&fd, &mut offer, &mut files);
    if received.is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
        super::net::shutdown(fd); // A late offer would be taken for the first byte of a frame.
    }
    let joined = SharedFrames::join(files.first().filter(|_| offer == [OFFER])?);
    joined.inspect_err(|error| tracing::debug!(%error, "no_shared_memory")).ok()
}

/// Gives a socket room for large messages.
pub(super) fn tune(fd: RawFd) {
    super::net::set_option(fd, libc::SOL_SOCKET, libc::SO_SNDBUF, BUFFER_BYTES as i32);
    // Exceeds the system's limit, which only root may do.
    super::net::set_option(fd, libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, BUFFER_BYTES as i32);
}

pub(super) fn is_of_this_host(ip: IpAddr) -> bool {
    ip.is_loopback() || netlink::is_routed_here(ip)
}

/// The user who listens on exactly this TCP address and port of this host.
fn owner(at: SocketAddr) -> Option<u32> {
    netlink::listening_user(at).or_else(|| owner_in_table(at))
}

/// For a kernel without `tcp_diag`. It may visit all sockets of the host.
fn owner_in_table(at: SocketAddr) -> Option<u32> {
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
pub(super) fn hex(octets: &[u8]) -> String {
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
            let user = Some(nix::unistd::geteuid().as_raw());
            assert_eq!([owner(bound), owner_in_table(bound)], [user; 2], "{bound}");
            let other = SocketAddr::from(([127, 0, 0, 2], bound.port()));
            assert_eq!(owner(other), None);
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
        let local = listen(at, Flavor::Plain).unwrap();
        assert!(owner(at).is_some());
        assert_eq!(connect(at, true), None);
        super::super::net::close(local);
    }

    #[test]
    fn only_who_has_the_port_is_connected_to() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap();
        assert_eq!(connect(at, true), None, "nobody listens beside it");
        let local = listen(at, Flavor::Plain).unwrap();
        let (connected, flavor) = connect(at, true).expect("a server of this host");
        assert_eq!(flavor, Flavor::Plain, "nobody listens on the second address");
        drop(listener);
        assert_eq!(connect(at, true), None, "the port is nobody's");
        super::super::net::close(connected);
        super::super::net::close(local);
    }
}
