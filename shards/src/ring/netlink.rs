//! Asks the kernel about one address or one socket. Each question is a lookup, so its cost does not grow with the host's
//! interfaces or connections, and the answer is never out of date.

use super::tcp_peer::SocketOwner;
use nix::sys::socket::{self, AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;

/// `struct nlmsghdr`.
const HEADER_BYTES: usize = 16;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const TCP_LISTEN: u8 = 10;

/// Whether packets to this address stay on this host.
pub(super) fn is_routed_here(ip: IpAddr) -> bool {
    let (family, octets) = family_and_octets(ip);
    // `struct rtmsg`, and the attribute with the destination.
    let mut question = vec![family, octets.len() as u8 * 8];
    question.resize(12, 0);
    question.extend((4 + octets.len() as u16).to_ne_bytes());
    question.extend(libc::RTA_DST.to_ne_bytes());
    question.extend(octets);
    let route = ask(SockProtocol::NetlinkRoute, libc::RTM_GETROUTE, &question, libc::RTM_NEWROUTE);
    // The kernel routes 0.0.0.0 to loopback.
    !ip.is_unspecified() && route.is_some_and(|route| route.get(7) == Some(&libc::RTN_LOCAL))
}

/// The user who listens on exactly this TCP address and port. `None` also if the kernel lacks the module `tcp_diag`.
pub(super) fn listening_user(at: SocketAddr) -> Option<u32> {
    // The kernel also finds a socket that listens on all addresses.
    let (found, owner) = find_socket(at, None)?;
    let family = family_and_octets(at.ip()).0;
    (found[..2] == [family, TCP_LISTEN] && found[8..24] == padded(at.ip())).then_some(owner.user)
}

/// The owner of the TCP socket at `at` that is connected to `peer`. `None` also if the kernel lacks the module `tcp_diag`.
pub(super) fn connected_owner(at: SocketAddr, peer: SocketAddr) -> Option<SocketOwner> {
    // Without such a socket, the kernel finds one that listens there.
    find_socket(at, Some(peer)).filter(|(found, _)| found[1] != TCP_LISTEN).map(|(_, owner)| owner)
}

/// A socket's `struct inet_diag_msg`, and the owner that it names.
fn find_socket(at: SocketAddr, peer: Option<SocketAddr>) -> Option<(Vec<u8>, SocketOwner)> {
    // `struct inet_diag_req_v2`, with all states, no interface and no cookie.
    let mut question = vec![family_and_octets(at.ip()).0, libc::IPPROTO_TCP as u8, 0, 0];
    question.extend([0xff; 4]);
    question.extend(at.port().to_be_bytes());
    question.extend(peer.map_or(0, |peer| peer.port()).to_be_bytes());
    question.extend(padded(at.ip()));
    question.extend(peer.map_or([0; 16], |peer| padded(peer.ip())));
    question.extend([0; 4]);
    question.extend([0xff; 8]);
    let found = ask(SockProtocol::NetlinkSockDiag, SOCK_DIAG_BY_FAMILY, &question, SOCK_DIAG_BY_FAMILY)?;
    let word = |at: usize| Some(u32::from_ne_bytes(*found.get(at..)?.first_chunk()?));
    let owner = SocketOwner { user: word(64)?, inode: word(68)? };
    Some((found, owner))
}

fn padded(ip: IpAddr) -> [u8; 16] {
    let (octets, mut padded) = (family_and_octets(ip).1, [0; 16]);
    padded[..octets.len()].copy_from_slice(&octets);
    padded
}

fn family_and_octets(ip: IpAddr) -> (u8, Vec<u8>) {
    match ip {
        IpAddr::V4(ip) => (libc::AF_INET as u8, ip.octets().into()),
        IpAddr::V6(ip) => (libc::AF_INET6 as u8, ip.octets().into()),
    }
}

/// The body of the answer, if that is of the `expected` kind. The kernel has answered when `send` returns.
fn ask(protocol: SockProtocol, kind: u16, body: &[u8], expected: u16) -> Option<Vec<u8>> {
    let link =
        socket::socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol).ok()?;
    // A connected socket takes no message of another process.
    socket::connect(link.as_raw_fd(), &NetlinkAddr::new(0, 0)).ok()?;
    let mut question = Vec::from(((HEADER_BYTES + body.len()) as u32).to_ne_bytes());
    question.extend(kind.to_ne_bytes());
    question.extend((libc::NLM_F_REQUEST as u16).to_ne_bytes());
    question.resize(HEADER_BYTES, 0);
    question.extend(body);
    socket::send(link.as_raw_fd(), &question, MsgFlags::empty()).ok()?;
    // The attributes that are cut off are not needed.
    let mut answer = [0; 128];
    let bytes = socket::recv(link.as_raw_fd(), &mut answer, MsgFlags::MSG_DONTWAIT).ok()?;
    let body = answer.get(HEADER_BYTES..bytes)?;
    (answer[4..6] == expected.to_ne_bytes()).then(|| body.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::ifaddrs::{InterfaceAddress, getifaddrs};
    use nix::net::if_::InterfaceFlags;

    #[test]
    fn the_addresses_of_this_host_are_routed_here_and_no_others() {
        let v4 = |interface: InterfaceAddress| Some(interface.address?.as_sockaddr_in()?.ip());
        let up = getifaddrs().unwrap().filter(|interface| interface.flags.contains(InterfaceFlags::IFF_UP));
        for ip in up.filter_map(v4) {
            assert!(is_routed_here(ip.into()), "{ip}");
        }
        assert_eq!(is_routed_here("::1".parse().unwrap()), std::net::UdpSocket::bind("[::1]:0").is_ok());
        for other in ["203.0.113.77", "2001:db8::77", "0.0.0.0", "::", "224.0.0.251"] {
            assert!(!is_routed_here(other.parse().unwrap()), "{other}");
        }
    }
}
