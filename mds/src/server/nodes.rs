//! Nodes of a cluster with a password: how they join and leave, their certificates, what administrators see.

use crate::master::Request;
use crate::server::Server;
use crate::state::{Internal, KEYLESS};
use shards::{ConnId, Io};
use std::net::SocketAddr;
use std::time::Duration;
use wire::auth::{Certificate, Voucher};
use wire::mds_api::{MdsReply, MdsRequest, NodeInfo, Severity};
use wire::{Frame, Head, Kind, NodeId, Status};

/// Most nodes named in a refusal.
const NAMED_NODES: usize = 10;
/// Pause between entries of the event log about wrong passwords.
const WARN_AGAIN: Duration = Duration::from_secs(1);

impl Server {
    /// A frame of a node that has proved to know the password: it may ask for its certificate and for nothing else.
    pub(crate) fn on_newcomer(&mut self, conn: ConnId, frame: Frame, io: &mut dyn Io) {
        let request = match frame.head.kind {
            Kind::MdsRequest => wire::decode!(MdsRequest, &frame.meta),
            kind => Err(format!("{kind:?}")),
        };
        match request {
            Ok(request @ MdsRequest::AddNode(_)) => {
                self.request(conn, frame.head, Request::Mds(request), io);
            }
            other => {
                tracing::warn!(from = ?self.net.addr_of(conn), ?other, "bad_request");
                let events =
                    self.net.drop_conn(conn, "an unauthenticated peer sent an unexpected request", io);
                self.on_net(events, io);
            }
        }
    }

    /// Writes to the event log if this server is the master; one entry a second is enough.
    pub(crate) fn wrong_password(&mut self, from: SocketAddr, last: bool, io: &mut dyn Io) {
        let ip = from.ip();
        tracing::warn!(%ip, last, "wrong_password");
        let now = io.now();
        if self.master.as_mut().is_some_and(|m| m.ready && (last || m.may_log("passwords", WARN_AGAIN, now)))
        {
            let more = if last { "; further attempts from there are refused for a minute" } else { "" };
            self.log_event("MDS", Severity::Warn, format!("Wrong password from {ip} (auth-node){more}"), io);
        }
    }

    /// The first master of a cluster with a password writes its keys and password to the state.
    pub(crate) fn complete_foundation(&mut self, io: &mut dyn Io) {
        if let Some(foundation) = self.config.foundation.clone()
            && self.state.password().is_none()
        {
            self.propose_own(Internal::Found(foundation), io);
        }
    }

    fn nodes(&self) -> impl Iterator<Item = NodeInfo> {
        let (taken_out, mut connections) = (self.state.taken_out(), self.net.connections());
        let newest = self.state.key_generation();
        if let Some(mine) = self.config.credentials.certificate() {
            let (count, generation) = connections.entry(mine.node).or_insert((0, mine.generation));
            (*count, *generation) = (*count + 1, mine.generation.min(*generation));
        }
        self.state.nodes().map(move |(node, record)| {
            let (connections, generation) = connections.get(&node).copied().unwrap_or((0, newest));
            NodeInfo {
                node,
                name: record.name.clone(),
                added_ms: record.added_ms,
                taken_out: taken_out.contains(&node),
                renewed: self.state.is_renewed(node) && generation == newest,
                connections,
            }
        })
    }

    pub(crate) fn list_nodes(&self) -> MdsReply {
        MdsReply::Nodes { nodes: self.nodes().collect() }
    }

    /// Renews this server's own certificate if the cluster's keys are newer.
    pub(crate) fn renew_own(&mut self, io: &mut dyn Io) {
        if self.state.key_generation() <= self.config.credentials.generation() {
            return;
        }
        let Some(mine) = self.config.credentials.certificate().filter(|c| c.node != KEYLESS) else {
            return self.make_own_key(io);
        };
        let Some(next) = self.state.certificate_of(mine.node, &mine.public_key) else { return };
        let is_known = |new: &Voucher| mine.vouchers.iter().any(|v| v.authority == new.authority);
        if !next.vouchers.iter().any(is_known) {
            // Nobody believes a file from before the last change of keys. Another program may have renewed it meanwhile.
            return match self.config.credentials.reload() {
                true => self.certificate_renewed(io),
                false => self.make_own_key(io),
            };
        }
        match self.config.credentials.try_renew(&next, io.now(), &mut self.renew_at) {
            Ok(true) => self.certificate_renewed(io),
            Ok(false) => {}
            Err(why) => tracing::error!(why, "certificate_not_renewed"),
        }
    }

    /// Without a valid key file this server makes itself a key, as its state has what signs certificates: auth-node needs a
    /// master, and if most servers have lost their files, they would elect none.
    fn make_own_key(&mut self, io: &mut dyn Io) {
        if let Some(own) = self.state.keyless(io.nonce()) {
            tracing::warn!("no_valid_key_file: run auth-node on this host, then restart this server");
            self.config.credentials = own;
            self.certificate_renewed(io);
        }
    }

    /// Uses the certificate that another program of this host has stored, if it is newer.
    pub(crate) fn reload_own(&mut self, io: &mut dyn Io) {
        if self.config.credentials.reload() {
            self.certificate_renewed(io);
        }
    }

    fn certificate_renewed(&mut self, io: &mut dyn Io) {
        let credentials = self.config.credentials.clone();
        tracing::info!(generation = credentials.generation(), "certificate_renewed");
        let events = self.net.set_credentials(credentials, io);
        self.on_new_terms(events, io);
    }

    /// The current certificate of the node at the other end of a connection, if it has an older one.
    pub(crate) fn newer_certificate(&self, conn: ConnId) -> Option<Box<Certificate>> {
        let member = self.net.member_of(conn).filter(|m| m.generation < self.state.key_generation())?;
        self.state.certificate_of(member.node, &member.public_key).map(Box::new)
    }

    pub(crate) fn renew(&self, conn: ConnId) -> MdsReply {
        let member = self.net.member_of(conn);
        match member.and_then(|m| self.state.certificate_of(m.node, &m.public_key)) {
            Some(certificate) => MdsReply::Admitted(Box::new(certificate)),
            None => MdsReply::Failed {
                status: Status::NotFound,
                detail: "this node is not in the list of the cluster's nodes".into(),
                master: None,
            },
        }
    }

    /// Records in the state which nodes have shown that they have their newest certificate.
    pub(crate) fn note_renewals(&mut self, io: &mut dyn Io) {
        let generation = self.state.key_generation();
        let mine = self.config.credentials.certificate().map(|c| (c.node, c.public_key, c.generation));
        let shown = self.net.take_shown().into_iter().map(|m| (m.node, m.public_key, m.generation));
        let is_new = |(node, public_key, theirs): &(NodeId, [u8; 32], u32)| {
            // Who shows a later generation than there is got it from a false server, and adopts no certificate of ours.
            *theirs == generation
                && !self.state.is_renewed(*node)
                && self.state.nodes().any(|(n, record)| n == *node && record.public_key == *public_key)
        };
        let nodes: Vec<NodeId> = shown.chain(mine).filter(is_new).map(|(node, ..)| node).collect();
        if !nodes.is_empty() {
            self.propose_own(Internal::Renewed { generation, nodes }, io);
        }
    }

    /// Refuses to give up the old key while nodes without a certificate by the new one would be shut out.
    pub(crate) fn refuse_early_finish(&mut self, conn: ConnId, head: Head, io: &mut dyn Io) -> bool {
        if !self.state.key_changes() {
            return false; // The command itself refuses: no change of keys is under way.
        }
        let left: Vec<NodeInfo> = self.nodes().filter(|n| !n.taken_out && !n.renewed).collect();
        if left.is_empty() {
            return false;
        }
        let name = |n: &NodeInfo| format!("node {} ({})", n.node, n.name);
        let named: Vec<String> = left.iter().take(NAMED_NODES).map(name).collect();
        let more = left.len() - named.len();
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        let detail = format!(
            "{}{more} would be locked out: they have no certificate signed with the new key yet. Running services \
             and mounts renew theirs within seconds; on other hosts, 'pstorage list-nodes' fetches it. With \
             --force these nodes must be authenticated again (auth-node)",
            named.join(", ")
        );
        self.refuse(conn, head, Status::Busy, detail, io);
        true
    }

    /// Refuses to take out the node that asks, and nodes that run a metadata server, which would be shut out, or may do so.
    pub(crate) fn refuse_taking_out(
        &mut self,
        conn: ConnId,
        head: Head,
        node: NodeId,
        io: &mut dyn Io,
    ) -> bool {
        if self.state.nodes().all(|(known, _)| known != node) {
            return false; // The command itself refuses.
        }
        let detail = if self.net.member_of(conn).is_some_and(|m| m.node == node) {
            format!("node {node} is this node: run the command on another node")
        } else {
            let known = self.net.mds_nodes().map(|(mds, at)| (mds, at.filter(|at| *at != KEYLESS)));
            let may_run_there = known.filter(|(_, at)| at.is_none_or(|at| at == node));
            match may_run_there.max_by_key(|(_, at)| at.is_some()) {
                Some((mds, Some(_))) => format!(
                    "MDS#{mds} runs on node {node}: remove it from the quorum first (rm-mds {mds}), or restart it, if its host was \
                     authenticated again"
                ),
                Some((mds, None)) => format!(
                    "MDS#{mds} may run on node {node}: start it, or run 'auth-node' on its host and restart it, or remove it (rm-mds {mds})"
                ),
                None => return false,
            }
        };
        self.refuse(conn, head, Status::InvalidArgument, detail, io);
        true
    }
}

#[cfg(test)]
mod tests {
    use crate::control::{MdsControl, MdsPeer};
    use crate::{MdsConfig, MdsNode};
    use shards::sim::{CrashKind, World};
    use std::net::SocketAddr;
    use std::time::Duration;
    use wire::auth::{Authority, Credentials, Foundation, PasswordDigest, PasswordSalt, certify, public_key};
    use wire::{MdsId, NodeId};

    #[test]
    fn servers_that_have_all_lost_their_key_files_or_have_old_ones_elect_a_master() {
        let mut world = World::new(1);
        let peers = [1, 2, 3].map(|n: u8| {
            MdsPeer::at(MdsId(n.into()), SocketAddr::from(([10, 0, 0, n], 2510))).expect("a good port")
        });
        let hosts = peers.map(|peer| world.add_host("mds", peer.addr.ip()));
        let key = |authority: u8, generation| {
            let by = [Authority::new([authority; 32])];
            let certificate = certify(&by, generation, "pcs1", NodeId(1), "host", public_key(&[5; 32]));
            Credentials::node("pcs1", certificate, [5; 32])
        };
        let salt = PasswordSalt { salt: [3; 16], memory_kib: 8 << 10, passes: 1, lanes: 1 };
        let foundation = Foundation {
            cluster: "pcs1".into(),
            authority: Authority::new([1; 32]),
            password: PasswordDigest::new("secret", salt).unwrap(),
            founder: key(1, 1).certificate().unwrap().clone(),
        };
        let (good, lost) = ([1; 3].map(|authority| key(authority, 1)), Default::default());
        for keys in [good, lost, [2, 3, 4].map(|authority| key(authority, 0))] {
            for ((peer, host), credentials) in peers.iter().zip(hosts).zip(&keys) {
                world.crash(host, CrashKind::Process);
                let mut control = MdsControl::first_quorum("pcs1", "00".repeat(16), peer.id, &peers);
                control.journal_bytes = 1 << 20;
                let mut config = MdsConfig::new(control, credentials.clone());
                config.foundation = Some(Box::new(foundation.clone()));
                config.snapshot_entries = 1; // So that nothing of the state is lost with the process.
                world.start(host, MdsNode::new(config));
            }
            world.run_for(Duration::from_secs(10));
            let is_master = |host| world.node::<MdsNode>(host).is_some_and(MdsNode::is_master);
            assert!(hosts.into_iter().any(is_master), "{keys:?}");
        }
    }
}
