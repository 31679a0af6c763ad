//! Three metadata servers in the simulated world, and scripted peers of both protocol versions.

use crate::control::{MdsControl, MdsPeer};
use crate::raft::snapshot_store::FILES;
use crate::{MdsConfig, MdsNode};
use shards::sim::{CrashKind, HostId, World};
use shards::{Buf, ConnId, Event, Io, Node};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use wire::auth::Credentials;
use wire::cs_api::{CsReply, CsRequest, Space};
use wire::hello::{Initiator, Peer, Step};
use wire::mds_api::{MdsReply, MdsRequest};
use wire::{ClusterInfo, CsId, FeatureLevel, Frame, Head, Kind, MdsId, ShardIndex, Status, decode, encode};

use wire::frame::VERSION;

const L2: FeatureLevel = FeatureLevel::L2;
const SHARD: Peer = Peer::CsShard { cs: CsId(1), shard: ShardIndex(0), generation: 1 };

/// One connection to a metadata server. Messages are frames to send.
struct Caller {
    to: SocketAddr,
    greeting: Initiator,
    hello: Frame,
    conn: Option<ConnId>,
    is_welcome: bool,
    refused: Option<(Status, String)>,
    got: Vec<Frame>,
}

impl Node for Caller {
    type Message = (Kind, Vec<u8>);

    fn handle(&mut self, event: Event<Self::Message>, io: &mut dyn Io) {
        match event {
            Event::Start => {
                let conn = *self.conn.insert(io.connect(self.to));
                io.send(conn, self.hello.encode());
            }
            Event::Message((kind, meta)) => {
                let frame = Frame::new(Head::new(kind, 1), &meta, Buf::empty());
                io.send(self.conn.expect("connected"), frame.into_raw());
            }
            Event::Frame { conn, frame } => {
                let is_old = self.greeting.may_send() && self.greeting.version() == 2;
                assert!(!is_old || frame.head[4] == 2, "release 0.1 would close the connection");
                let frame = Frame::decode(frame).expect("a frame");
                if self.is_welcome {
                    return self.got.push(frame);
                }
                match self.greeting.on_frame(&frame, io.channel(conn)) {
                    Ok(Step::Send(proof)) => io.send(conn, proof.into_raw()),
                    Ok(Step::Finished { .. }) => self.is_welcome = true,
                    Err(failed) => self.refused = Some((failed.status, failed.reason)),
                }
            }
            Event::Closed { .. } => self.conn = None,
            _ => {}
        }
    }
}

struct Quorum {
    world: World,
    peers: [MdsPeer; 3],
    hosts: [HostId; 3],
    callers: u8,
}

impl Quorum {
    fn new(cluster_info: ClusterInfo) -> Quorum {
        let mut world = World::new(1);
        let addr = |n: u8| SocketAddr::from(([10, 0, 0, n], 2510));
        let peers = [1, 2, 3].map(|n: u8| MdsPeer::at(MdsId(n.into()), addr(n)).expect("a good port"));
        let hosts = peers.map(|peer| world.add_host("mds", peer.addr.ip()));
        let mut quorum = Quorum { world, peers, hosts, callers: 0 };
        (0..3).for_each(|n| quorum.start(n, cluster_info));
        quorum.world.run_for(Duration::from_secs(10));
        quorum
    }

    fn start(&mut self, n: usize, cluster_info: ClusterInfo) {
        let mut control = MdsControl::first_quorum("c", "00".repeat(16), self.peers[n].id, &self.peers);
        control.journal_bytes = 1 << 20;
        let mut config = MdsConfig::new(control.with_cluster_info(cluster_info), Credentials::Open);
        (config.snapshot_entries, config.keep_entries) = (1, 0);
        self.world.start(self.hosts[n], MdsNode::new(config));
    }

    fn master(&self) -> usize {
        let is_master = |host: &HostId| self.world.node::<MdsNode>(*host).is_some_and(MdsNode::is_master);
        self.hosts.iter().position(is_master).expect("a master")
    }

    fn connect(&mut self, me: Peer, protocol: u16, cluster_info: ClusterInfo) -> HostId {
        self.callers += 1;
        let host = self.world.add_host("caller", IpAddr::from([10, 0, 1, self.callers]));
        let (greeting, hello) = Initiator::up_to(protocol, Credentials::Open, "c", me, [1; 32]);
        let (to, greeting) = (self.peers[self.master()].addr, greeting.with_cluster_info(cluster_info));
        let caller =
            Caller { to, greeting, hello, conn: None, is_welcome: false, refused: None, got: Vec::new() };
        self.world.start(host, caller);
        self.world.run_for(Duration::from_millis(100));
        host
    }

    fn tool(&mut self, protocol: u16) -> HostId {
        self.connect(Peer::Tool, protocol, ClusterInfo::default())
    }

    fn caller(&self, host: HostId) -> &Caller {
        self.world.node(host).expect("it runs")
    }

    fn last(&self, host: HostId, kind: Kind) -> Option<Buf> {
        self.caller(host).got.iter().rfind(|frame| frame.head.kind == kind).map(|frame| frame.meta.clone())
    }

    fn send(&mut self, host: HostId, kind: Kind, meta: &[u8]) {
        self.world.message::<Caller>(host, (kind, meta.to_vec()));
        self.world.run_for(Duration::from_millis(200));
    }

    fn ask(&mut self, host: HostId, request: &MdsRequest) -> MdsReply {
        self.send(host, Kind::MdsRequest, &encode!(request));
        decode!(MdsReply, &self.last(host, Kind::MdsReply).expect("an answer")).unwrap()
    }

    fn open_session(&mut self, protocol: u16) -> HostId {
        let (host, nonce) = (self.tool(protocol), self.callers.into());
        let open =
            MdsRequest::OpenSession { host: format!("speaks{protocol}"), mount_point: "/m".into(), nonce };
        assert!(matches!(self.ask(host, &open), MdsReply::Session { .. }));
        host
    }

    /// Connects as the only shard of CS#1.
    fn register(&mut self, protocol: u16, cluster_info: ClusterInfo) -> (HostId, CsReply) {
        let host = self.connect(SHARD, protocol, cluster_info);
        let request = CsRequest::Register {
            cs: CsId(1),
            shard: ShardIndex(0),
            shards: 1,
            addr: SocketAddr::from(([10, 0, 2, 1], 20_000)),
            incarnation: self.callers.into(),
            host_id: [1; 16],
            host: "h".into(),
            location: String::new(),
            tier: 0,
            space: Space::default(),
            flags: String::new(),
        };
        self.send(host, Kind::CsRequest, &encode!(&request));
        (host, decode!(CsReply, &self.last(host, Kind::CsReply).expect("an answer")).unwrap())
    }

    /// The reason, if it is refused.
    fn finalize(&mut self) -> Result<(), String> {
        let tool = self.tool(VERSION);
        match self.ask(tool, &MdsRequest::Finalize { level: L2 }) {
            MdsReply::Done => Ok(()),
            MdsReply::Failed { detail, .. } => Err(detail),
            other => panic!("{other:?}"),
        }
    }

    fn cluster_info(&mut self) -> ClusterInfo {
        let tool = self.tool(VERSION);
        let MdsReply::Versions(versions) = self.ask(tool, &MdsRequest::Versions) else { panic!("refused") };
        versions.cluster_info
    }

    /// The newest version among a server's snapshot files, and whether it has replaced its control file.
    fn on_disk(&mut self, n: usize) -> (u8, bool) {
        let disk = self.world.disk(self.hosts[n]);
        let versions =
            FILES.map(|file| disk.peek(file, 8, 1).and_then(|bytes| bytes.first().copied()).unwrap_or(0));
        (versions.into_iter().max().unwrap_or(0), disk.paths().iter().any(|path| path == "control.json"))
    }
}

#[test]
fn the_level_rises_only_when_all_can_follow_and_then_keeps_old_programs_out() {
    let mut q = Quorum::new(ClusterInfo::default());
    let (old_tool, old_client, new_client) = (q.tool(2), q.open_session(2), q.open_session(3));
    q.ask(old_tool, &MdsRequest::NewCs { host: "h".into(), nonce: [1; 16] });
    let down = (q.master() + 1) % 3;
    q.world.crash(q.hosts[down], CrashKind::Process);
    q.world.run_for(Duration::from_millis(200));
    let why = q.finalize().unwrap_err();
    let mds = format!("MDS#{} ({}) is not connected", down + 1, q.peers[down].addr);
    for named in [&mds, "CS#1 (h) is not connected", "client 1 (speaks2:/m) runs 0.1"] {
        assert!(why.contains(named), "{why}");
    }
    assert!(!why.contains("speaks3"), "{why}");

    q.start(down, ClusterInfo::default());
    q.ask(old_client, &MdsRequest::CloseSession { client: wire::ClientId(1) });
    q.world.run_for(Duration::from_secs(3));
    q.register(2, ClusterInfo::default());
    let why = q.finalize().unwrap_err();
    assert!(why.contains(": CS#1 (h) runs 0.1. "), "{why}");
    assert_eq!([0, 1, 2].map(|n| q.on_disk(n)), [(8, false); 3], "release 0.1 reads all files");

    let (shard, _) = q.register(3, ClusterInfo::default());
    assert_eq!(q.finalize(), Ok(()));
    let cluster_info = q.cluster_info();
    assert!(
        cluster_info.level == L2 && cluster_info.id.is_some_and(|id| id.is_upgraded()),
        "{cluster_info:?}"
    );
    for host in [new_client, shard] {
        assert_eq!(
            q.last(host, Kind::ClusterInfo).map(|meta| decode!(ClusterInfo, &meta)),
            Some(Ok(cluster_info))
        );
    }
    assert!(q.caller(old_tool).conn.is_none(), "its connection is closed");
    let again = q.tool(2);
    let (status, why) = q.caller(again).refused.clone().expect("refused");
    assert!(status == Status::Version && why.contains("feature level 2"), "{why}");
    q.world.run_for(Duration::from_secs(1));
    assert_eq!([0, 1, 2].map(|n| q.on_disk(n)), [(9, true); 3]);

    // Level and identity are in the state: they stay even if no control file has them, and if it is repeated.
    q.hosts.into_iter().for_each(|host| q.world.crash(host, CrashKind::Power));
    (0..3).for_each(|n| q.start(n, ClusterInfo::default()));
    q.world.run_for(Duration::from_secs(10));
    assert_eq!((q.finalize(), q.cluster_info()), (Ok(()), cluster_info));
}

#[test]
fn a_chunk_server_may_lack_the_identity_only_until_it_has_recorded_it() {
    let mut q = Quorum::new(ClusterInfo::default());
    let tool = q.tool(3);
    q.ask(tool, &MdsRequest::NewCs { host: "h".into(), nonce: [1; 16] });
    q.register(3, ClusterInfo::default());
    assert_eq!(q.finalize(), Ok(()));
    let cluster_info = q.cluster_info();
    // It has crashed before the cluster info was on its disk.
    let (shard, reply) = q.register(3, ClusterInfo::default());
    assert!(matches!(reply, CsReply::Registered { .. }), "{reply:?}");
    q.send(shard, Kind::ClusterInfo, &encode!(&cluster_info));
    q.world.run_for(Duration::from_millis(700));
    let (_, reply) = q.register(3, ClusterInfo::default());
    assert!(matches!(reply, CsReply::Failed { status: Status::WrongCluster, .. }), "{reply:?}");
    assert!(q.caller(shard).conn.is_some(), "the real one is not expelled");
    assert!(matches!(q.register(3, cluster_info).1, CsReply::Registered { .. }));
}

#[test]
fn a_new_cluster_begins_at_the_newest_level_and_a_foreign_server_stays_outside_its_quorum() {
    let cluster_info = ClusterInfo::of_new_cluster([2; 16]);
    let mut q = Quorum::new(cluster_info);
    assert_eq!(q.cluster_info(), cluster_info);
    let other = (q.master() + 1) % 3;
    for foreign in [ClusterInfo::of_new_cluster([4; 16]), ClusterInfo::default()] {
        q.world.crash(q.hosts[other], CrashKind::Process);
        q.hosts[other] = q.world.add_host("foreign", q.peers[other].addr.ip());
        q.start(other, foreign);
        q.world.run_for(Duration::from_secs(5));
        let applied = q.world.node::<MdsNode>(q.hosts[other]).and_then(MdsNode::applied_digest);
        assert_eq!(applied.map(|(index, _)| index), Some(1), "it has got nothing of the log");
        assert_eq!(q.cluster_info(), cluster_info);
    }
}

#[test]
fn an_upgraded_cluster_reaches_level_3_when_all_have_its_identity_and_then_keeps_foreign_ones_out() {
    let mut q = Quorum::new(ClusterInfo::default());
    let (client, tool) = (q.open_session(VERSION), q.tool(VERSION));
    q.send(tool, Kind::MdsRequest, &encode!(&MdsRequest::Finalize { level: FeatureLevel::L3 }));
    q.world.run_for(Duration::from_secs(2));
    let cluster_info = q.cluster_info();
    assert_eq!(
        (cluster_info.level, q.last(tool, Kind::MdsReply)),
        (L2, None),
        "the client would be locked out"
    );
    q.send(client, Kind::ClusterInfo, &encode!(&cluster_info));
    q.world.run_for(Duration::from_secs(2));
    assert_eq!(q.last(tool, Kind::MdsReply).map(|meta| decode!(MdsReply, &meta)), Some(Ok(MdsReply::Done)));
    assert_eq!(q.cluster_info(), ClusterInfo { level: FeatureLevel::L3, ..cluster_info });

    let mount =
        q.connect(Peer::Client { client: wire::ClientId(1), generation: 9 }, VERSION, ClusterInfo::default());
    assert_eq!(q.caller(mount).refused.as_ref().map(|(status, _)| *status), Some(Status::WrongCluster));
    let other = (q.master() + 1) % 3;
    q.world.crash(q.hosts[other], CrashKind::Process);
    q.hosts[other] = q.world.add_host("foreign", q.peers[other].addr.ip());
    q.start(other, ClusterInfo::default());
    q.world.run_for(Duration::from_secs(5));
    let applied = q.world.node::<MdsNode>(q.hosts[other]).and_then(MdsNode::applied_digest);
    assert_eq!(applied.map(|(index, _)| index), Some(1), "it has got nothing of the log");
}

#[test]
fn a_directory_with_the_state_of_another_cluster_is_refused() {
    let mut q = Quorum::new(ClusterInfo::of_new_cluster([2; 16]));
    q.world.crash(q.hosts[0], CrashKind::Process);
    q.start(0, ClusterInfo::of_new_cluster([4; 16]));
    q.world.run_for(Duration::from_secs(5));
    let why = q.world.stopped(q.hosts[0]).cloned().expect("it has exited").unwrap_err();
    assert!(why.contains("the files of two servers were mixed"), "{why}");
}
