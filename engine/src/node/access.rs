//! The rights of accepted connections ([`wire::rights`]): which frames a peer may send. An administrator's node, and every
//! peer in a cluster without a password, passes none of this.

use super::CsShard;
use super::permits::{Permits, Verdict};
use crate::replication::done_kind;
use shards::{ConnId, Io};
use wire::cs_api::Permit;
use wire::hello::refusal;
use wire::relay::Relay;
use wire::rights::{Rights, RightsUpdate};
use wire::{Frame, Kind, NodeId, Status, decode};

#[derive(Default)]
pub(super) struct Access {
    pub rights_table: RightsUpdate,
    /// The rights table of the metadata server at the other end of the session, which may not be the master.
    pub offered: RightsUpdate,
    permits: Permits,
}

impl CsShard {
    /// A frame of a node that is no administrator.
    pub(super) fn limited_request(
        &mut self,
        io: &mut dyn Io,
        conn: ConnId,
        node: NodeId,
        rights: Rights,
        frame: Frame,
    ) {
        let kind = frame.head.kind;
        if !rights.has(kind.senders()) {
            let why =
                format!("permission denied: node {node} has the role '{}', and sent {kind:?}", rights.roles);
            return self.shut_out(io, conn, why);
        }
        match kind {
            Kind::Relay
                if !decode!(Relay, &frame.meta)
                    .is_ok_and(|relay| self.access.rights_table.is_session_of(node, &relay.client)) =>
            {
                self.shut_out(
                    io,
                    conn,
                    format!("permission denied: this is no known session of node {node}"),
                );
            }
            Kind::Read | Kind::Write | Kind::Discard | Kind::Relay
                if rights.is_confined() || kind == Kind::Relay =>
            {
                match self.access.permits.check(node, rights, conn, frame, io.now()) {
                    Some(verdict) => self.carry_out(io, verdict),
                    None => self.ask_for_permits(io, node),
                }
            }
            _ => self.request(io, conn, frame),
        }
    }

    fn shut_out(&mut self, io: &mut dyn Io, conn: ConnId, why: String) {
        tracing::warn!(why, "access_denied");
        io.send(conn, refusal(Status::Denied, why).into_raw());
        self.accepted.close(io, conn);
    }

    fn carry_out(&mut self, io: &mut dyn Io, verdict: Verdict) {
        match verdict {
            // While the request waited, a newer connection of its client may have replaced this one.
            Verdict::Pass(conn, _) if !self.accepted.has(conn) => {}
            Verdict::Pass(conn, frame) => self.request(io, conn, frame),
            // As for a target that can't be reached: the client tries another relay.
            Verdict::Refuse(conn, head, status) if head.kind == Kind::Relay => {
                tracing::warn!(%status, chunk = head.chunk.0, "relay_without_permit");
                self.accepted.forget(conn);
                self.relays.closed(conn, io);
                io.close(conn);
            }
            Verdict::Refuse(conn, head, status) => {
                io.send(conn, Frame::bare(head.reply(done_kind(head.kind), status)).into_raw());
            }
        }
    }

    /// Without a master the question is lost, and times out.
    fn ask_for_permits(&mut self, io: &mut dyn Io, node: NodeId) {
        if let Some((id, question)) = self.access.permits.next_question(node, io.now())
            && self.session.is_registered()
        {
            self.session.send(io, id, &question);
        }
    }

    pub(super) fn permits_told(&mut self, io: &mut dyn Io, id: u64, permits: Vec<Permit>) {
        let mut verdicts = Vec::new();
        let Some(node) = self.access.permits.answered(id, permits, io.now(), &mut verdicts) else { return };
        verdicts.into_iter().for_each(|verdict| self.carry_out(io, verdict));
        self.ask_for_permits(io, node);
    }

    pub(super) fn watch_permits(&mut self, io: &mut dyn Io) {
        let mut verdicts = Vec::new();
        for node in self.access.permits.tick(io.now(), &mut verdicts) {
            self.ask_for_permits(io, node);
        }
        verdicts.into_iter().for_each(|verdict| self.carry_out(io, verdict));
    }

    /// Adopts the rights table of the master, also for connections that are open.
    pub(super) fn follow_rights(&mut self, io: &mut dyn Io) {
        if !self.session.is_registered() || self.access.rights_table == self.access.offered {
            return;
        }
        let Access { rights_table, offered, permits } = &mut self.access;
        rights_table.clone_from(offered);
        let mut verdicts = Vec::new();
        for (node, rights) in &rights_table.reassigned {
            permits.reassign(*node, *rights, &mut verdicts);
        }
        self.accepted.set_rights(rights_table);
        verdicts.into_iter().for_each(|verdict| self.carry_out(io, verdict));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CsShardConfig;
    use shards::Channel;
    use shards::sim::{NetAsk, TestIo};
    use wire::auth::Credentials;
    use wire::hello::{Initiator, Peer, Step};
    use wire::rights::Roles;
    use wire::{ClientId, CsId, FileId, Head};

    const TENANT: Rights = Rights { roles: Roles::CLIENT, root: FileId(5), read_only: false };

    fn shard() -> (CsShard, TestIo) {
        let config = CsShardConfig { credentials: Credentials::for_test(1, 1), ..CsShardConfig::for_test() };
        let mut shard = CsShard::new(config);
        shard.access.rights_table.sessions = vec![(ClientId(1), NodeId(2))];
        (shard, TestIo::new(1))
    }

    fn session(generation: u64) -> Peer {
        Peer::Client { client: ClientId(1), generation }
    }

    /// A new connection, and the proof that would end its handshake.
    fn greet(shard: &mut CsShard, io: &mut TestIo, node: u32, rights: Rights, peer: Peer) -> (ConnId, Frame) {
        let conn = io.new_conn();
        shard.accept(io, conn);
        let (mut caller, hello) =
            Initiator::new(Credentials::for_test_with(1, node, rights), "test", peer, [1; 32]);
        shard.on_frame(io, conn, hello);
        let Some(NetAsk::Send(_, challenge)) = io.net.pop() else { panic!("no challenge") };
        let step = caller.on_frame(&Frame::decode(challenge).expect("a frame"), Channel::Plain);
        let Ok(Step::Send(proof)) = step else { panic!("no proof") };
        (conn, proof)
    }

    fn connect(shard: &mut CsShard, io: &mut TestIo, node: u32, rights: Rights, peer: Peer) -> ConnId {
        let (conn, proof) = greet(shard, io, node, rights, peer);
        shard.on_frame(io, conn, proof);
        conn
    }

    #[test]
    fn every_kind_of_frame_is_tried_with_every_role() {
        use Kind::*;
        let of_all = [Ping, Pong, Identify, Refused, MdsRequest, RelayToMaster];
        let of_client = [Read, Write, Discard];
        let of_mds =
            [Raft, RaftSnapshot, RaftSnapshotDone, RaftSnapshotTaken, PeersDown, Clock, UsagePart, Site];
        let of_mds = [&of_mds[..], &[RelayedFrom, PeersHeard]].concat();
        let of_peer = [
            Sums,
            Forward,
            ForwardDiscard,
            Prepare,
            CommitNote,
            CommitNotes,
            Pass,
            NoOp,
            Fetch,
            Share,
            PutFragment,
        ];
        let of_cs = [&of_client[..], &of_peer, &[CsRequest, ClusterInfo, Clock]].concat();
        // Relay is in no list: this one names no session.
        for (rights, allowed) in [
            (TENANT, &of_client[..]),
            (Rights::of(Roles::CLIENT), &of_client),
            (Rights::of(Roles::MDS), &of_mds),
            (Rights::of(Roles::CS), &of_cs),
        ] {
            let (mut shard, mut io) = shard();
            for kind in (0..=u16::MAX).filter_map(Kind::from_repr) {
                let conn = connect(&mut shard, &mut io, 2, rights, Peer::Tool);
                shard.on_frame(&mut io, conn, Frame::bare(Head::new(kind, 1)));
                let expected = of_all.contains(&kind) || allowed.contains(&kind);
                assert_eq!(shard.accepted.has(conn), expected, "{kind:?} from {}", rights.roles);
                shard.accepted.forget(conn);
            }
        }
    }

    #[test]
    fn a_relay_leads_only_to_a_replica_that_the_master_names() {
        let [replica, elsewhere] =
            [20_000, 20_001].map(|port| std::net::SocketAddr::from(([127, 0, 0, 1], port)));
        let replicas = vec![wire::Replica { cs: CsId(2), addr: replica, role: wire::Role::InSync }];
        let grant = wire::Grant { replicas, min_replicas: 1 };
        let permit = Permit { chunk: wire::ChunkId(8), epoch: wire::Epoch(3), grant, write_lease: None };
        for rights in [TENANT, Rights { read_only: true, ..TENANT }, Rights::of(Roles::CLIENT)] {
            for (cs, addr, chunk, is_allowed) in [
                (2, elsewhere, 8, false),
                (3, replica, 8, false),
                (2, replica, 9, false),
                (2, replica, 8, true),
            ] {
                let (mut shard, mut io) = shard();
                let conn = connect(&mut shard, &mut io, 2, rights, Peer::Tool);
                let frame = Relay { cs: CsId(cs), addr, client: session(10) }.frame(wire::ChunkId(chunk));
                shard.on_frame(&mut io, conn, frame);
                shard.permits_told(&mut io, 1 << 62, vec![permit.clone()]);
                assert_eq!(shard.accepted.has(conn), is_allowed, "CS#{cs} at {addr}, chunk {chunk}");
            }
        }
    }

    #[test]
    fn only_a_node_with_that_role_is_let_in_as_a_chunk_server() {
        let (mut shard, mut io) = shard();
        let server = Peer::CsShard { cs: CsId(2), shard: wire::ShardIndex(0), generation: 1 };
        for roles in [Roles::CLIENT, Roles::MDS, Roles::CS] {
            let conn = connect(&mut shard, &mut io, 2, Rights::of(roles), server);
            assert_eq!(shard.accepted.has(conn), roles == Roles::CS);
        }
    }

    #[test]
    fn a_node_that_claims_the_session_of_another_one_ends_none_of_its_connections() {
        let (mut shard, mut io) = shard();
        let open = connect(&mut shard, &mut io, 2, TENANT, session(1));
        let (greeting, proof) = greet(&mut shard, &mut io, 2, TENANT, session(2));
        let (own_old, own_proof) = greet(&mut shard, &mut io, 3, TENANT, session(3));
        connect(&mut shard, &mut io, 3, TENANT, session(9));
        assert!(shard.accepted.has(open));
        shard.on_frame(&mut io, greeting, proof);
        shard.on_frame(&mut io, own_old, own_proof);
        assert_eq!([open, greeting, own_old].map(|conn| shard.accepted.has(conn)), [false, true, false]);

        // Nor through a relay. The session's own node replaces a relayed connection, and is replaced by one.
        for (node, may_relay) in [(3, false), (2, true)] {
            let conn = connect(&mut shard, &mut io, node, TENANT, Peer::Tool);
            let relay = Relay { cs: CsId(2), addr: ([127, 0, 0, 1], 20_000).into(), client: session(10) };
            shard.on_frame(&mut io, conn, relay.frame(wire::ChunkId(8)));
            assert_eq!(shard.accepted.has(conn), may_relay);
        }
        let relayed = connect(&mut shard, &mut io, 4, Rights::of(Roles::CS), session(10));
        assert!(!shard.accepted.has(greeting));
        connect(&mut shard, &mut io, 2, TENANT, session(11));
        assert!(!shard.accepted.has(relayed));
    }
}
