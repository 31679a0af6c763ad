//! Three metadata servers in the simulated world, and scripted peers of this release and the last.

use crate::control::{MdsControl, MdsPeer};
use crate::raft::snapshot::{self, SnapshotHead, SnapshotMeta};
use crate::raft::snapshot_store::FILES;
use crate::state::{Command, Internal, Op, Rebirth, State};
use crate::{MdsConfig, MdsNode};
use shards::sim::{CrashKind, HostId, World};
use shards::{Buf, ConnId, Event, Io, Node};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use wire::auth::Credentials;
use wire::cs_api::{CsReply, CsRequest, Space};
use wire::hello::{Initiator, Peer, Step};
use wire::mds_api::{MdsReply, MdsRequest};
use wire::recovery::InventoryPage;
use wire::{
    ClusterId, ClusterInfo, CsId, FeatureLevel, Frame, Head, Kind, MdsId, ShardIndex, Status, decode, encode,
};

use wire::frame::VERSION;

/// A cluster that the last release has made, or that was migrated.
const RELEASED: ClusterInfo = ClusterInfo { level: FeatureLevel::OLDEST, id: Some(ClusterId([5; 16])) };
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
        let mut quorum = Quorum::stopped();
        (0..3).for_each(|n| quorum.start(n, cluster_info));
        quorum.world.run_for(Duration::from_secs(10));
        quorum
    }

    fn stopped() -> Quorum {
        let mut world = World::new(1);
        let addr = |n: u8| SocketAddr::from(([10, 0, 0, n], 2510));
        let peers = [1, 2, 3].map(|n: u8| MdsPeer::at(MdsId(n.into()), addr(n)).expect("a good port"));
        let hosts = peers.map(|peer| world.add_host("mds", peer.addr.ip()));
        Quorum { world, peers, hosts, callers: 0 }
    }

    fn put_snapshot(&mut self, n: usize, state: &State, voters: Vec<u64>) {
        let meta = SnapshotMeta {
            index: state.applied(),
            level: state.level(),
            ..SnapshotMeta::first_quorum(voters)
        };
        let disk = self.world.disk(self.hosts[n]);
        disk.touch(FILES[0]);
        disk.poke(FILES[0], 0, &snapshot::whole_file(&meta, state.snapshot()));
    }

    fn state(&self, n: usize) -> &State {
        self.world.node::<MdsNode>(self.hosts[n]).and_then(MdsNode::state).expect("it runs")
    }

    fn start(&mut self, n: usize, cluster_info: ClusterInfo) {
        let mut control = MdsControl::first_quorum("c", "00".repeat(16), self.peers[n].id, &self.peers);
        control.journal_bytes = 1 << 20;
        let config = MdsConfig::new(control.with_cluster_info(cluster_info), Credentials::Open);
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
        match self.ask(tool, &MdsRequest::Finalize { level: FeatureLevel::NEWEST }) {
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

    /// The level of a server's newest snapshot, if it has one, and whether it has replaced its control file.
    fn on_disk(&mut self, n: usize) -> (Option<FeatureLevel>, bool) {
        let disk = self.world.disk(self.hosts[n]);
        let head = |file| SnapshotHead::decode(&disk.peek(file, 0, snapshot::HEAD_BYTES)?).unwrap();
        let newest = FILES.into_iter().filter_map(head).max_by_key(|head| head.index);
        (newest.map(|head| head.level), disk.paths().iter().any(|path| path == "control.json"))
    }
}

/// What a quorum of three and a chunk server have left at an old level.
fn old_state(level: u16, peers: &[MdsPeer]) -> State {
    let raise = Internal::RaiseLevel { level, id: RELEASED.id.unwrap().0 };
    let servers =
        peers.iter().map(|&MdsPeer { id, addr, raft_addr }| Internal::SetMds { id, addr, raft_addr });
    let op = Op::NewCs { nonce: [1; 16], host: "h".into() };
    let new_cs = Command::Client { client: wire::ClientId(0), request: 0, time_ms: 1, op };
    let mut state = State::new();
    for (index, command) in
        (2..).zip(servers.chain([raise]).map(|op| Command::internal(1, op)).chain([new_cs]))
    {
        state.apply(index, &command);
    }
    assert_eq!(state.level().0, level);
    state
}

#[test]
fn the_level_rises_only_when_all_can_follow_and_every_server_then_takes_a_snapshot() {
    let mut q = Quorum::new(RELEASED);
    let (old_tool, client) = (q.tool(RELEASED.level.protocol()), q.open_session(VERSION));
    q.ask(old_tool, &MdsRequest::NewCs { host: "h".into(), nonce: [1; 16] });
    assert_eq!(q.ask(old_tool, &MdsRequest::Finalize { level: RELEASED.level }), MdsReply::Done);
    let down = (q.master() + 1) % 3;
    q.world.crash(q.hosts[down], CrashKind::Process);
    q.world.run_for(Duration::from_millis(200));
    let why = q.finalize().unwrap_err();
    let mds = format!("MDS#{} ({}) is not connected", down + 1, q.peers[down].addr);
    assert!(
        why.contains(&mds) && why.contains("CS#1 (h) is not connected") && !why.contains("speaks"),
        "{why}"
    );
    assert_eq!([0, 1, 2].map(|n| q.on_disk(n)), [(None, false); 3]);

    q.start(down, RELEASED);
    q.world.run_for(Duration::from_secs(3));
    let (shard, _) = q.register(VERSION, RELEASED);
    assert_eq!(q.finalize(), Ok(()));
    let raised = ClusterInfo { level: FeatureLevel::NEWEST, ..RELEASED };
    assert_eq!(q.cluster_info(), raised);
    for host in [client, shard] {
        assert_eq!(q.last(host, Kind::ClusterInfo).map(|meta| decode!(ClusterInfo, &meta)), Some(Ok(raised)));
    }
    assert!(q.caller(old_tool).conn.is_none(), "its connection is closed");
    let again = q.tool(RELEASED.level.protocol());
    assert_eq!(q.caller(again).refused.as_ref().map(|(status, _)| *status), Some(Status::Version));
    q.world.run_for(Duration::from_secs(1));
    assert_eq!([0, 1, 2].map(|n| q.on_disk(n)), [(Some(raised.level), true); 3]);

    // The chunk server does not come again, so the next master must not wait for an archive.
    let tool = q.tool(VERSION);
    let off = MdsRequest::SetConfig { key: "mds.archive.copies".into(), value: "0".into() };
    assert!(!matches!(q.ask(tool, &off), MdsReply::Failed { .. }));

    // The level is in the state: it stays even if no control file has it, and if it is repeated.
    q.hosts.into_iter().for_each(|host| q.world.crash(host, CrashKind::Power));
    (0..3).for_each(|n| q.start(n, RELEASED));
    q.world.run_for(Duration::from_secs(10));
    assert_eq!((q.finalize(), q.cluster_info()), (Ok(()), raised));
}

#[test]
fn a_migrated_quorum_raises_its_state_from_any_level_with_a_follower_that_needs_the_old_snapshot() {
    for level in 1..RELEASED.level.0 {
        let mut q = Quorum::stopped();
        q.put_snapshot(0, &old_state(level, &q.peers), vec![1, 2, 3]);
        q.start(0, RELEASED);
        q.world.run_for(Duration::from_secs(2));
        assert_eq!(q.state(0).level().0, level);
        // Nothing is committed until the second server has the snapshot.
        for n in [1, 2] {
            q.start(n, RELEASED);
            q.world.run_for(Duration::from_secs(5));
            assert_eq!((q.cluster_info(), q.state(n).cluster_info()), (RELEASED, RELEASED), "from {level}");
        }
        assert_eq!([0, 1, 2].map(|n| q.on_disk(n).0), [Some(RELEASED.level); 3]);
        assert!((0..3).all(|n| q.state(n).verify().is_empty() && q.state(n).digest() == q.state(0).digest()));
        assert!(matches!(q.register(VERSION, RELEASED).1, CsReply::Registered { .. }));
        q.open_session(VERSION);
    }
}

#[test]
fn a_recovery_that_was_open_at_a_migration_goes_on() {
    let mut q = Quorum::stopped();
    let (mut state, MdsPeer { id, addr, raft_addr }) = (old_state(3, &q.peers), q.peers[0]);
    let (least_level, cluster_id) = (state.level(), RELEASED.id.unwrap());
    let rebirth = Rebirth {
        id: Some(id),
        addr,
        raft_addr,
        now_ms: 1_800_000_000_000,
        copy_time_ms: 1,
        least_level,
        cluster_id,
        knows_deletions: false,
    };
    state.recover(state.applied() + 1, &rebirth, &state.clone());
    let migrated = ClusterInfo { level: RELEASED.level, ..state.cluster_info() };
    q.put_snapshot(0, &state, vec![1]);
    q.start(0, migrated);
    q.world.run_for(Duration::from_secs(5));
    assert_eq!(q.cluster_info(), migrated);
    let (shard, reply) = q.register(VERSION, RELEASED);
    assert!(matches!(reply, CsReply::Registered { .. }), "{reply:?}");
    let page = InventoryPage {
        replicas: Vec::new(),
        records: Some(Default::default()),
        highest_deleted: wire::ChunkId(0),
    };
    q.send(shard, Kind::CsRequest, &encode!(&CsRequest::Inventory(Box::new(page))));
    q.world.run_for(Duration::from_secs(20));
    assert!(q.state(0).recovery().is_some_and(|open| open.is_serving));
    assert_eq!(q.state(0).verify(), []);
    q.open_session(VERSION);
}

#[test]
fn a_new_cluster_begins_at_the_newest_level_and_a_foreign_server_stays_outside_its_quorum() {
    let cluster_info = ClusterInfo::of_new_cluster([2; 16]);
    let mut q = Quorum::new(cluster_info);
    assert_eq!(q.cluster_info(), cluster_info);
    let other = (q.master() + 1) % 3;
    q.world.crash(q.hosts[other], CrashKind::Process);
    q.hosts[other] = q.world.add_host("foreign", q.peers[other].addr.ip());
    q.start(other, ClusterInfo::of_new_cluster([4; 16]));
    q.world.run_for(Duration::from_secs(5));
    let applied = q.world.node::<MdsNode>(q.hosts[other]).and_then(MdsNode::applied_digest);
    assert_eq!(applied.map(|(index, _)| index), Some(1), "it has got nothing of the log");
    assert_eq!(q.cluster_info(), cluster_info);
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
