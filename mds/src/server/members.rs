//! The other metadata servers as each server sees them. The master changes the quorum ([`crate::master::cluster::quorum`]).
//!
//! Until raft's configuration lets a removed server go, its vote may be needed (always, if one of two is removed): it
//! goes on, and the others keep their connections to it. Raft need not tell it of its own removal; it notices that the
//! servers it can reach have stopped sending to it.

use super::Server;
use super::usage_file::Output;
use crate::node::MdsConfig;
use crate::raft::consensus::Consensus;
use crate::state::State;
use shards::mutant::{Mutant, on};
use shards::{Buf, Io, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;
use wire::{Frame, Head, Kind, MdsId};

/// Silence after which a removed server leaves: several elections long.
const NOT_NEEDED_AFTER: Duration = Duration::from_secs(5);
const REPORT_PEERS_EVERY: Duration = Duration::from_secs(1);

pub fn votes(consensus: &Consensus, id: MdsId) -> bool {
    consensus.conf().voters.contains(&id.0)
}

pub fn client_addr_of(id: MdsId, state: &State, config: &MdsConfig) -> Option<SocketAddr> {
    let known = state.cluster().mds_list().find(|(known, _)| *known == id).map(|(_, record)| record.addr);
    known.or_else(|| config.control.peers.iter().find(|p| p.id == id).map(|p| p.addr))
}

impl Server {
    /// Updates where the other servers are: as the state says, and before it says anything, as in this server's control
    /// file.
    pub(super) fn update_members(&mut self, io: &mut dyn Io) {
        let mut members: BTreeMap<MdsId, SocketAddr> =
            self.config.control.peers.iter().map(|p| (p.id, p.raft_addr)).collect();
        members.extend(self.state.cluster().mds_list().map(|(id, record)| (id, record.raft_addr)));
        if on(Mutant::KeepPeerAddress) {
            members.extend(self.config.control.peers.iter().map(|peer| (peer.id, peer.raft_addr)));
        }
        members.retain(|id, _| !self.removed.contains(id));
        members.extend(super::fence::to_call(&self.state, io.wall_ms()));
        let leaving: BTreeSet<MdsId> =
            self.removed.iter().copied().filter(|id| votes(&self.consensus, *id)).collect();
        self.net.set_members(&members, &leaving, io);
    }

    /// A server that replays its log or has no master may know less than the other programs of its host.
    pub(super) fn update_mds_list(&mut self) {
        if self.consensus.leader().is_some()
            && self.consensus.term_of(self.applied) == Some(self.consensus.term())
        {
            let members: Vec<SocketAddr> =
                self.state.cluster().mds_list().map(|(_, record)| record.addr).collect();
            self.config.mds_list.update(&members);
        }
    }

    /// The master, if this server may relay connections to it.
    pub(super) fn master_to_relay_to(&self) -> Option<(MdsId, SocketAddr)> {
        let master = self.consensus.leader().filter(|id| *id != self.me)?;
        let may_relay = !self.removed.contains(&self.me) && self.state.cluster().may_relay(self.me, master);
        Some((master, client_addr_of(master, &self.state, &self.config).filter(|_| may_relay)?))
    }

    /// Tells the master to which other servers this one has no connection, and which ones it hears: the master can't see
    /// that.
    pub(super) fn report_peers_down(&mut self, io: &mut dyn Io) {
        if io.now() < self.report_peers_at {
            return;
        }
        self.report_peers_at = io.now().after(REPORT_PEERS_EVERY);
        let Some(master) = self.consensus.leader().filter(|id| *id != self.me) else { return };
        let others = self.state.cluster().mds_list().map(|(id, _)| id).filter(|id| *id != self.me);
        let down: Vec<MdsId> = others.filter(|id| self.net.line(*id).is_none()).collect();
        // Only on its own connection: on one that the master has opened, the master expects raft's messages alone.
        if let Some(conn) = self.net.line(master).filter(|_| !down.is_empty()) {
            let frame = Frame::new(Head::new(Kind::PeersDown, 0), &wire::encode!(&down), Buf::empty());
            self.net.send(conn, &frame, io);
        }
        if let Some(conn) = self.net.line(master) {
            let heard = wire::encode!(&self.net.peers_heard(io.now()));
            self.net.send(conn, &Frame::new(Head::new(Kind::PeersHeard, 0), &heard, Buf::empty()), io);
        }
    }

    /// Tells all other metadata servers, so that the next master knows this clock when it begins.
    pub(super) fn report_clock(&mut self, io: &mut dyn Io) {
        if io.now() < self.report_clock_at {
            return;
        }
        self.report_clock_at = io.now().after(wire::identity::CLOCK_EVERY);
        let report = wire::identity::clock_report(io.wall_ms());
        for conn in self.state.cluster().mds_list().filter_map(|(id, _)| self.net.line(id)) {
            self.net.send(conn, &report, io);
        }
    }

    /// Whether this server was removed and nobody needs its vote any more.
    pub(super) fn may_leave(&self, now: Timestamp) -> bool {
        if !self.removed.contains(&self.me) || self.consensus.is_leader() {
            return false;
        }
        if on(Mutant::LeaveAtOnce) {
            return true;
        }
        // While others count on its vote, they send: raft's messages, and pings even if their disks hold those back. That
        // raft has let it go here proves nothing: they may not know of it, or not have stored it.
        let voters = self.consensus.conf().voters;
        let others: Vec<u64> = voters.iter().copied().filter(|id| *id != self.me.0).collect();
        let reached = others.iter().filter(|id| self.net.line(MdsId(**id)).is_some()).count();
        let majority = (voters.len() / 2 + 1).min(others.len());
        reached >= majority && now.since(self.peer_heard.max(self.net.line_lost_at())) > NOT_NEEDED_AFTER
    }

    pub(super) fn send_usage(&mut self, output: Option<Output>, io: &mut dyn Io) {
        match output {
            None => {}
            Some(Output::Reply(requester, reply)) => self.with_context(io).1.reply(requester, &reply),
            Some(Output::ToPeer(to, offset, bytes)) => {
                let frame = Frame::new(Head::new(Kind::UsagePart, 0), &wire::encode!(&offset), bytes);
                let others = self.state.cluster().mds_list().map(|(id, _)| id).filter(|id| *id != self.me);
                for id in others.filter(|id| to.is_none_or(|to| to == *id)) {
                    self.net.line(id).into_iter().for_each(|conn| self.net.send(conn, &frame, io));
                }
            }
        }
    }
}
