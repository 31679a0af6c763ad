//! Has another host connect to the ports that a server will use, before that server is made.

use super::Setup;
use super::membership::Membership;
use super::refusal::Refusal;
use crate::Outcome;
use crate::commands::make;
use engine::ports::PORTS;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;
use system::wait_for;
use wire::ask::{self, Request};
use wire::mds_api::MdsReply;
use wire::{Frame, Head, Kind};

/// A lost SYN is sent again after 1 s and 3 s.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);

#[derive(clap::Args, Clone, Copy, Default)]
pub struct NetworkCheck {
    /// Do not have another host connect to the ports of this one first.
    #[arg(long)]
    no_network_check: bool,
}

impl NetworkCheck {
    /// A shard may take any port of the range, so both ends are tested.
    pub fn for_chunk_servers(self, setup: &Setup, membership: &Membership, ip: IpAddr) -> Outcome {
        let listen = |port| TcpListener::bind((ip, port)).ok();
        let ends = [{ PORTS }.find_map(listen), PORTS.rev().find_map(listen)];
        self.connect_back(setup, membership, ends, &format!("{} to {}", PORTS.start, PORTS.end - 1))
    }

    pub fn for_metadata_server(self, setup: &Setup, membership: &Membership, addr: SocketAddr) -> Outcome {
        let ports = |addr: SocketAddr| format!("{} and {}", addr.port(), addr.port() + 1);
        let own = [addr, mds::control::raft_addr_of(addr)?].map(|addr| TcpListener::bind(addr).ok());
        self.connect_back(setup, membership, own, &ports(addr))?;
        // Nobody could test the second port of the first host when that was set up.
        for other in self.witnesses(membership) {
            let to = mds::control::raft_addr_of(other)?;
            let is_open = |addr| TcpStream::connect_timeout(addr, CONNECT_WITHIN).is_ok();
            if !is_open(&to) && is_open(&other) {
                return Err(Refusal::Blocked { from: "this host".into(), to, ports: ports(other) }.into());
            }
        }
        Ok(())
    }

    /// The running metadata servers of other hosts.
    fn witnesses(self, membership: &Membership) -> impl Iterator<Item = SocketAddr> {
        let running = membership.stat.mds.iter().filter(move |mds| mds.available && !self.no_network_check);
        running.map(|mds| mds.addr).filter(|addr| make::check_ip(addr.ip()).is_err())
    }

    fn connect_back(
        self,
        setup: &Setup,
        membership: &Membership,
        listeners: [Option<TcpListener>; 2],
        ports: &str,
    ) -> Outcome {
        let mut link = setup.context.link()?;
        for listener in listeners.into_iter().flatten() {
            let to = listener.set_nonblocking(true).and_then(|()| listener.local_addr());
            let to = to.map_err(|error| shards::text::cause(&error))?;
            let request = ask::ConnectBack { to: Box::new(to) }.into_message();
            let frame =
                Frame::new(Head::new(Kind::MdsRequest, 1), &wire::encode!(&request), shards::Buf::empty());
            let agrees = |witness: &SocketAddr| {
                let reply = link.ask_shard(*witness, &frame).ok();
                reply.is_some_and(|reply| matches!(wire::decode!(MdsReply, &reply.meta), Ok(MdsReply::Done)))
            };
            let Some(witness) = self.witnesses(membership).find(agrees) else { return Ok(()) };
            let blocked = |_| Refusal::Blocked { from: witness.ip().to_string(), to, ports: ports.into() };
            wait_for(CONNECT_WITHIN, || listener.accept().map_err(blocked))?;
        }
        Ok(())
    }
}
