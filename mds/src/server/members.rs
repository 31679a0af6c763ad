//! The members of the quorum: the state lists who belongs to the cluster, and raft's configuration follows.
//!
//! An added server is a learner first, and a voter once it has caught up: before it runs it can't cost the cluster its
//! quorum. A removed server leaves raft's configuration once the others can go on without it; if it is the master it
//! hands over first. Changes are made one at a time and derived from the state, so a new master continues where the old
//! one stopped.
//!
//! Until raft's configuration lets a removed server go, its vote may be needed (always, if one of two is removed): it
//! goes on, and the others keep their connections to it. Raft need not tell it of its own removal; it notices that the
//! servers it can reach have stopped sending to it.

use crate::raft::ConfChangeType;
use crate::server::Server;
use crate::state::{Internal, no_such_mds};
use shards::sabotage::{Sabotage, on};
use shards::sorted::{SortedMap as BTreeMap, SortedSet as BTreeSet};
use shards::{ConnId, Io, Timestamp};
use std::net::SocketAddr;
use std::time::Duration;
use wire::{Head, MdsId, Status};

/// A learner this close to the end of the log may vote.
const CAUGHT_UP_ENTRIES: u64 = 200;
/// Silence after which a removed server leaves: several elections long.
const NOT_NEEDED_AFTER: Duration = Duration::from_secs(5);

impl Server {
    /// Updates where the other servers are: as the state says, and before it says anything, as in this server's control
    /// file.
    pub(crate) fn update_members(&mut self, io: &mut dyn Io) {
        let mut members: BTreeMap<MdsId, SocketAddr> =
            self.config.control.peers.iter().map(|p| (p.id, p.raft_addr)).collect();
        members.extend(self.state.mds_list().map(|(id, record)| (id, record.raft_addr)));
        members.retain(|id, _| !self.removed.contains(id));
        let leaving: BTreeSet<MdsId> = self.removed.iter().copied().filter(|id| self.votes(*id)).collect();
        self.net.set_members(&members, &leaving, io);
    }

    /// Whether a server has a vote as far as this one knows.
    pub(crate) fn votes(&self, id: MdsId) -> bool {
        self.consensus.conf().voters.contains(&id.0)
    }

    /// Whether this server was removed and nobody needs its vote any more.
    pub(crate) fn may_leave(&self, now: Timestamp) -> bool {
        if !self.removed.contains(&self.me) || self.consensus.is_leader() {
            return false;
        }
        if on(Sabotage::LeaveAtOnce) {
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

    /// The address of a server for clients.
    pub(crate) fn client_addr_of(&self, id: MdsId) -> Option<SocketAddr> {
        let known = self.state.mds_list().find(|(known, _)| *known == id).map(|(_, record)| record.addr);
        known.or_else(|| self.config.control.peers.iter().find(|p| p.id == id).map(|p| p.addr))
    }

    /// Enters the servers of the first quorum into the state, and this server's address if it has changed.
    pub(crate) fn complete_first_quorum(&mut self, io: &mut dyn Io) {
        let control = self.config.control.clone();
        let known: BTreeMap<MdsId, (SocketAddr, SocketAddr)> =
            self.state.mds_list().map(|(id, r)| (id, (r.addr, r.raft_addr))).collect();
        let mine = (control.addr, control.raft_addr);
        let mut missing: BTreeMap<MdsId, (SocketAddr, SocketAddr)> = control
            .peers
            .iter()
            .filter(|p| control.bootstrap && !known.contains_key(&p.id) && !self.removed.contains(&p.id))
            .map(|p| (p.id, (p.addr, p.raft_addr)))
            .collect();
        if known.get(&self.me).is_none_or(|at| *at != mine) && !self.removed.contains(&self.me) {
            missing.insert(self.me, mine);
        }
        for (id, (addr, raft_addr)) in missing {
            self.propose_own(Internal::SetMds { id, addr, raft_addr }, io);
        }
    }

    /// Takes one step towards the members that the state lists.
    pub(crate) fn reconcile_members(&mut self) {
        if self.removed.contains(&self.me) && self.consensus.hand_over(|id| !self.removed.contains(&id)) {
            return;
        }
        let members = self.consensus.members();
        let commit = self.consensus.commit();
        let may_go = |id: MdsId| id != self.me && self.removed.contains(&id) && self.can_spare(id);
        if let Some((gone, _)) = members.iter().find(|(id, _)| may_go(*id)) {
            self.consensus.propose_member(*gone, ConfChangeType::RemoveNode);
            return;
        }
        let new = self.state.mds_list().map(|(id, _)| id).find(|id| !members.iter().any(|(m, _)| m == id));
        if let Some(id) = new.filter(|id| !self.removed.contains(id)) {
            self.consensus.propose_member(id, ConfChangeType::AddLearnerNode);
            return;
        }
        let caught_up = members.iter().find(|(id, p)| {
            let is_new = !p.voter && !self.removed.contains(id);
            is_new && p.just_heard && p.matched > 0 && p.matched + CAUGHT_UP_ENTRIES >= commit
        });
        if let Some((id, _)) = caught_up {
            self.consensus.propose_member(*id, ConfChangeType::AddNode);
        }
    }

    /// Whether a majority of the other voters is there. Some may have failed, or been removed, since a removal was
    /// allowed.
    fn can_spare(&self, id: MdsId) -> bool {
        let mut others = self.consensus.members();
        others.retain(|(other, p)| *other != id && p.voter);
        others.iter().filter(|(other, p)| p.just_heard && self.hears(*other)).count() > others.len() / 2
    }

    /// Addresses of all servers. Clients and chunk servers learn them from the master, as those they were started with
    /// may have been removed.
    pub(crate) fn mds_addrs(&self) -> Vec<SocketAddr> {
        self.state.mds_list().map(|(_, record)| record.addr).collect()
    }

    /// Whether the master hears from a server.
    pub(crate) fn hears(&self, id: MdsId) -> bool {
        let members = self.consensus.members();
        let heard = members.iter().any(|(member, p)| *member == id && p.recently_heard);
        id == self.me || heard && self.net.way_to(id).is_some()
    }

    /// Refuses to remove a server if the remaining ones can't go on without it.
    pub(crate) fn refuse_mds_removal(
        &mut self,
        conn: ConnId,
        head: Head,
        id: MdsId,
        io: &mut dyn Io,
    ) -> bool {
        let Some(detail) = self.why_not_remove(id) else { return false };
        self.refuse(conn, head, Status::InvalidArgument, detail, io);
        true
    }

    pub(crate) fn why_not_remove(&self, id: MdsId) -> Option<String> {
        let others: Vec<MdsId> = self.state.mds_list().map(|(other, _)| other).filter(|o| *o != id).collect();
        let known = self.state.mds_list().any(|(known, _)| known == id);
        if !known {
            return Some(no_such_mds(id));
        }
        if others.is_empty() {
            return Some(format!(
                "MDS#{id} is the last metadata server of the cluster: it can't be removed. Add another one first"
            ));
        }
        let voters: Vec<MdsId> = others.into_iter().filter(|o| self.votes(*o)).collect();
        let away: Vec<MdsId> = voters.iter().copied().filter(|o| !self.hears(*o)).collect();
        let majority = voters.len() / 2 + 1;
        if voters.len() - away.len() >= majority {
            return None;
        }
        let why = match away.first() {
            None => {
                "the others have not joined yet. Start them, and wait until 'stat' shows them as avail".into()
            }
            Some(first) => {
                let names: Vec<String> = away.iter().map(|id| format!("MDS#{id}")).collect();
                format!(
                    "a quorum of the {} that would remain needs {majority}, and {} does not answer. Start it, or if \
                     it is lost remove it first (rm-mds {first})",
                    voters.len(),
                    names.join(", "),
                )
            }
        };
        Some(format!("removing MDS#{id} would stop the cluster: {why}"))
    }
}
