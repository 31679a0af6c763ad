//! Real metadata servers in the simulated world, with scripted chunk servers: each condition is raised by its fault,
//! and cleared by its remedy.

mod copies;
mod overload;

use crate::control::{MdsControl, MdsPeer};
use crate::{MdsConfig, MdsNode};
use health::Code::{self, *};
use shards::sim::{CrashKind, FaultEffect, FaultOn, FaultRule, HostId, World};
use shards::{Buf, ConnId, Event, Io, Node, TimerId};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use wire::archive::{ArchiveCommand, ArchiveReply, SLOTS, SlotContents};
use wire::auth::Credentials;
use wire::cs_api::{ChunkReport, CsCommand, CsRequest, Load, Space};
use wire::hello::{Initiator, Peer, Step};
use wire::mds_api::{
    ChunkMap, FileKind, Health, HostReply, HostRequest, MaintenanceRequest, MdsReply, MdsRequest,
    STOP_GRANT_S,
};
use wire::progress::{PathState, ProbeReport};
use wire::{
    ChunkId, ClientId, ClusterInfo, CsId, Epoch, FileId, Frame, Head, Kind, LeaseId, MdsId, ROOT, Role,
    ShardIndex, decode, encode,
};

const GB: u64 = 1 << 30;
const CLIENT: ClientId = ClientId(1);

thread_local! {
    /// The ports of the chunk servers that are stopped, which fail their probes.
    static CLOSED_PORTS: std::cell::RefCell<Vec<u16>> = Default::default();
}

/// A tool, or the only shard of a chunk server that does its backfills at once.
struct Script {
    to: SocketAddr,
    greeting: Initiator,
    hello: Frame,
    conn: ConnId,
    is_welcome: bool,
    requests: u64,
    reply: Option<MdsReply>,
    /// Of a shard.
    registration: Option<CsRequest>,
    space: Space,
    /// A server that it fails to reach, and one whose disk fails its backfills.
    cut_from: Option<CsId>,
    refused_by: Option<CsId>,
    /// The longest operation of its disk, as its heartbeats tell.
    longest_io_us: u32,
    /// `None`: its disk refuses the archive.
    archive: Option<[SlotContents; SLOTS]>,
}

enum Order {
    Ask(MdsRequest),
    Tell(CsRequest),
    Free(u64),
    CutFrom(Option<CsId>),
    RefusedBy(Option<CsId>),
    DiskTakes(u32),
    TakesArchive(bool),
}

impl Script {
    fn send(&mut self, kind: Kind, meta: &[u8], io: &mut dyn Io) {
        self.requests += 1;
        io.send(self.conn, Frame::new(Head::new(kind, self.requests), meta, Buf::empty()).into_raw());
    }

    fn tell(&mut self, request: &CsRequest, io: &mut dyn Io) {
        self.send(Kind::CsRequest, &encode!(request), io);
    }

    fn on_frame(&mut self, frame: &Frame, io: &mut dyn Io) {
        if frame.head.kind == Kind::MdsReply {
            self.reply = Some(decode!(MdsReply, &frame.meta).unwrap());
        } else if frame.head.kind == Kind::CsCommand
            && let Ok(CsCommand::Archive(command)) = decode!(CsCommand, &frame.meta)
        {
            match (command.unpacked(), &mut self.archive) {
                (ArchiveCommand::Write { slot, head: Some(head), .. }, Some(slots)) => {
                    slots[usize::from(slot)] = SlotContents::Complete(head)
                }
                (ArchiveCommand::Clear { slot }, Some(slots)) => {
                    slots[usize::from(slot)] = SlotContents::Empty
                }
                _ => {}
            }
            let reply = match self.archive {
                Some(slots) => ArchiveReply::of_slots(slots.into(), None),
                None => ArchiveReply::Failed { status: wire::Status::IoError, detail: String::new() },
            };
            self.tell(&CsRequest::Archive(Box::new(reply)), io);
        } else if frame.head.kind == Kind::CsCommand
            && let Ok(CsCommand::Probe(probe)) = decode!(CsCommand, &frame.meta)
        {
            let path = |to: &SocketAddr| match self.cut_from {
                Some(cs) if to.port() == 20_000 + cs.0 as u16 => PathState::Unreachable,
                _ if CLOSED_PORTS.with_borrow(|ports| ports.contains(&to.port())) => PathState::Unreachable,
                _ => PathState::Works { round_trip_us: 100 },
            };
            let paths = probe.targets.iter().map(path).collect();
            self.tell(
                &CsRequest::Probed(Box::new(ProbeReport { id: probe.id, paths, ..Default::default() })),
                io,
            );
        } else if frame.head.kind == Kind::CsCommand
            && let Ok(CsCommand::Repair { set }) = decode!(CsCommand, &frame.meta)
            && let Some(learner) = set.grant.replicas.iter().find(|replica| replica.role == Role::Learner)
        {
            let (chunk, epoch, cs) = (set.chunk, set.epoch, learner.cs);
            let request = match self.cut_from == Some(cs) {
                true => suspect(ChunkReport { chunk, epoch }, cs, "connecting: timed out"),
                false if self.refused_by == Some(cs) => {
                    suspect(ChunkReport { chunk, epoch }, cs, wire::Status::IoError.text())
                }
                false => CsRequest::Joined { chunk, epoch, cs },
            };
            self.tell(&request, io);
        }
    }
}

fn suspect(chunk: ChunkReport, cs: CsId, reason: &str) -> CsRequest {
    CsRequest::Suspect { chunks: vec![chunk], cs: vec![cs], reason: reason.into() }
}

impl Node for Script {
    type Message = Order;

    fn handle(&mut self, event: Event<Order>, io: &mut dyn Io) {
        let heartbeat_at = io.now().after(Duration::from_millis(500));
        match event {
            Event::Start => {
                self.conn = io.connect(self.to);
                io.send(self.conn, self.hello.encode());
            }
            Event::Frame { frame, .. } if self.is_welcome => {
                self.on_frame(&Frame::decode(frame).unwrap(), io)
            }
            Event::Frame { conn, frame } => {
                match self.greeting.on_frame(&Frame::decode(frame).unwrap(), io.channel(conn)) {
                    Ok(Step::Send(proof)) => io.send(conn, proof.into_raw()),
                    Ok(Step::Finished { .. }) => {
                        self.is_welcome = true;
                        if let Some(registration) = self.registration.take() {
                            self.tell(&registration, io);
                            io.set_timer(heartbeat_at, TimerId(1));
                        }
                    }
                    Err(failed) => panic!("{}", failed.reason),
                }
            }
            Event::Timer { id } => {
                let mut load = Load::default();
                load.io_latency.max_us = self.longest_io_us;
                self.tell(&CsRequest::Heartbeat { space: self.space, load, generation: 0 }, io);
                io.set_timer(heartbeat_at, id);
            }
            Event::Message(Order::Ask(request)) => {
                self.reply = None;
                self.send(Kind::MdsRequest, &encode!(&request), io);
            }
            Event::Message(Order::Tell(request)) => self.tell(&request, io),
            Event::Message(Order::Free(bytes)) => self.space.free_bytes = bytes,
            Event::Message(Order::TakesArchive(takes)) => self.archive = takes.then(Default::default),
            Event::Message(Order::DiskTakes(us)) => self.longest_io_us = us,
            Event::Message(Order::CutFrom(cs)) => self.cut_from = cs,
            Event::Message(Order::RefusedBy(cs)) => self.refused_by = cs,
            _ => {}
        }
    }
}

/// What a chunk server says when it registers.
#[derive(Clone, Copy)]
struct Place {
    /// The number in its host's name and address.
    host: u8,
    host_id: u8,
    tier: u8,
}

fn on_host(host: u8) -> Place {
    Place { host, host_id: host, tier: 0 }
}

struct Cluster {
    world: World,
    cluster_info: ClusterInfo,
    peers: Vec<MdsPeer>,
    mds: Vec<HostId>,
    tool: HostId,
    /// By their numbers, from 1.
    cs: Vec<HostId>,
    starts: u64,
}

impl Cluster {
    fn new(mds: u8, cs: u8) -> Cluster {
        Cluster::at(ClusterInfo::of_new_cluster([1; 16]), mds, cs)
    }

    /// A healthy cluster with replicas 3:2, the session [`CLIENT`], and a file of one chunk.
    fn at(cluster_info: ClusterInfo, mds: u8, cs: u8) -> Cluster {
        let mut c = Cluster::at_first(cluster_info, mds);
        (1..=cs).for_each(|n| c.add_cs(on_host(n)));
        c.create("file", FileKind::File, "");
        c.expect(&[]);
        c
    }

    /// Without chunk servers and files.
    fn at_first(cluster_info: ClusterInfo, mds: u8) -> Cluster {
        let mut world = World::new(1);
        let peer = |n: u8| MdsPeer::at(MdsId(n.into()), SocketAddr::from(([10, 0, 0, n], 2510))).unwrap();
        let peers: Vec<MdsPeer> = (1..=mds).map(peer).collect();
        let mds = peers.iter().map(|peer| world.add_host("mds", peer.addr.ip())).collect();
        let tool = world.add_host("tool", IpAddr::from([10, 0, 2, 1]));
        let mut c = Cluster { world, cluster_info, peers, mds, tool, cs: Vec::new(), starts: 0 };
        (0..c.mds.len()).for_each(|n| c.start_mds(n));
        c.run(5);
        c.start_script(tool, Peer::Tool, None);
        c.expect(&[NoChunkServers]);
        c.set("mds.lease.timeout", 600_000);
        c.set_attr(ROOT, "replicas", "3:2");
        c.ask(MdsRequest::OpenSession { host: "vm".into(), mount_point: "/m".into(), nonce: 1 });
        c
    }

    fn run(&mut self, seconds: u64) {
        self.world.run_for(Duration::from_secs(seconds));
    }

    fn start_mds(&mut self, n: usize) {
        let mut control = MdsControl::first_quorum("c", "00".repeat(16), self.peers[n].id, &self.peers);
        control.journal_bytes = 8 << 20;
        self.world.start(
            self.mds[n],
            MdsNode::new(MdsConfig::new(control.with_cluster_info(self.cluster_info), Credentials::Open)),
        );
    }

    fn master(&self) -> usize {
        let is_master = |host: &HostId| self.world.node::<MdsNode>(*host).is_some_and(MdsNode::is_master);
        self.mds.iter().position(is_master).expect("a master")
    }

    fn start_script(&mut self, host: HostId, me: Peer, registration: Option<CsRequest>) {
        let (greeting, hello) = Initiator::new(Credentials::Open, "c", me, [1; 32]);
        let script = Script {
            to: self.peers[self.master()].addr,
            greeting: greeting.with_cluster_info(self.cluster_info),
            hello,
            conn: ConnId(0),
            is_welcome: false,
            requests: 0,
            reply: None,
            registration,
            space: Space { total_bytes: 100 * GB, free_bytes: 100 * GB, ..Space::default() },
            cut_from: None,
            refused_by: None,
            longest_io_us: 0,
            archive: Some(Default::default()),
        };
        self.world.start(host, script);
        self.world.run_for(Duration::from_millis(100));
    }

    fn add_cs(&mut self, place: Place) {
        self.cs.push(self.tool);
        self.ask(MdsRequest::NewCs { host: "new".into(), nonce: [self.cs.len() as u8; 16] });
        self.start_cs(CsId(self.cs.len() as u32), place);
    }

    fn start_cs(&mut self, cs: CsId, place: Place) {
        self.starts += 1;
        CLOSED_PORTS.with_borrow_mut(|ports| ports.retain(|port| *port != 20_000 + cs.0 as u16));
        let (ip, shard) = (IpAddr::from([10, 0, 1, place.host]), ShardIndex(0));
        let registration = CsRequest::Register {
            cs,
            shard,
            shards: 1,
            addr: (ip, 20_000 + cs.0 as u16).into(),
            incarnation: self.starts,
            host_id: [place.host_id; 16],
            host: format!("host{}", place.host),
            location: String::new(),
            tier: place.tier,
            space: Space { total_bytes: 100 * GB, free_bytes: 100 * GB, ..Space::default() },
            flags: String::new(),
        };
        let host = self.world.add_host("cs", ip);
        self.cs[cs.0 as usize - 1] = host;
        let me = Peer::CsShard { cs, shard, generation: self.starts };
        self.start_script(host, me, Some(registration));
    }

    fn stop_cs(&mut self, cs: CsId) {
        CLOSED_PORTS.with_borrow_mut(|ports| ports.push(20_000 + cs.0 as u16));
        self.world.crash(self.cs[cs.0 as usize - 1], CrashKind::Process);
    }

    fn restart_cs(&mut self, cs: CsId, place: Place) {
        self.stop_cs(cs);
        self.start_cs(cs, place);
    }

    fn order(&mut self, cs: CsId, order: Order) {
        self.world.message::<Script>(self.cs[cs.0 as usize - 1], order);
    }

    fn ask(&mut self, request: MdsRequest) -> MdsReply {
        self.world.message::<Script>(self.tool, Order::Ask(request));
        for _ in 0..1000 {
            self.world.run_for(Duration::from_millis(5));
            if let Some(reply) = &self.world.node::<Script>(self.tool).unwrap().reply {
                assert!(!matches!(reply, MdsReply::Failed { .. }), "{reply:?}");
                return reply.clone();
            }
        }
        panic!("no answer")
    }

    fn set(&mut self, key: &str, value: u64) {
        self.ask(MdsRequest::SetConfig { key: key.into(), value: value.to_string() });
    }

    fn set_attr(&mut self, file: FileId, name: &str, value: &str) {
        self.ask(MdsRequest::SetPolicy { file, name: name.into(), value: value.into(), recursive: true });
    }

    fn create(&mut self, name: &str, kind: FileKind, target: &str) -> FileId {
        self.create_in(ROOT, name, kind, target).0
    }

    /// A file comes with its write lease.
    fn create_in(
        &mut self,
        parent: FileId,
        name: &str,
        kind: FileKind,
        target: &str,
    ) -> (FileId, Option<LeaseId>) {
        let request = MdsRequest::Create {
            client: CLIENT,
            parent,
            name: name.into(),
            kind,
            mode: 0o755,
            uid: 0,
            gid: 0,
            symlink_target: target.into(),
            exclusive: true,
            open: kind == FileKind::File,
        };
        let MdsReply::Created { attr, lease, .. } = self.ask(request) else { panic!("not created") };
        (attr.file, lease)
    }

    /// The only chunk, and its servers with the primary first.
    fn chunk(&mut self) -> (ChunkReport, Vec<CsId>) {
        let MdsReply::Maps { chunks } = self.ask(MdsRequest::ListChunks { after: ChunkId(0), limit: 9 })
        else {
            panic!("no chunks")
        };
        let [ChunkMap { chunk, epoch, grant, .. }] = &chunks[..] else { panic!("{chunks:?}") };
        (ChunkReport { chunk: *chunk, epoch: *epoch }, grant.in_sync().map(|replica| replica.cs).collect())
    }

    fn health(&mut self) -> Health {
        let MdsReply::Health(health) = self.ask(MdsRequest::Health) else { panic!("no health") };
        *health
    }

    /// Waits until exactly these conditions are raised, and checks that `stat` agrees.
    #[track_caller]
    fn expect(&mut self, codes: &[Code]) -> Health {
        for _ in 0..400 {
            let health = self.health();
            if health.conditions.iter().map(|c| &*c.code).eq(codes.iter().map(|code| code.name())) {
                let MdsReply::Stat(stat) = self.ask(MdsRequest::ClusterStat) else { panic!("no stat") };
                assert_eq!((&stat.status, stat.status == "healthy"), (&health.status, codes.is_empty()));
                return health;
            }
            self.world.run_for(Duration::from_millis(200));
        }
        panic!("expected {codes:?}: {:#?}", self.health())
    }

    fn events(&mut self) -> Vec<String> {
        let MdsReply::Events { events, .. } = self.ask(MdsRequest::Events { after: 0, limit: 1000 }) else {
            panic!("no events")
        };
        events.into_iter().map(|event| event.message).collect()
    }

    fn fault(&mut self, mds: usize, path: &str, effect: FaultEffect) {
        let rule = FaultRule::next(FaultOn::Write, path, effect).times(u32::MAX);
        self.world.disk(self.mds[mds]).fault(rule);
    }
}

#[test]
fn an_archive_that_lacks_a_copy_or_lags() {
    let mut c = Cluster::new(1, 3);
    let fail = |c: &mut Cluster, cs| {
        c.order(CsId(cs), Order::TakesArchive(false));
        c.create(&format!("after{cs}"), FileKind::Directory, "");
    };
    fail(&mut c, 1);
    let cause = c.expect(&[ArchiveLagging]).conditions.remove(0).cause;
    assert_eq!(cause, "the metadata archive has 2 of 3 copies, and can't be stored on CS#1 (host1)");
    (2..=3).for_each(|cs| fail(&mut c, cs));
    c.run(8);
    let cause = c.expect(&[ArchiveLagging]).conditions.remove(0).cause;
    assert!(
        cause.starts_with("the metadata archive lags by 7 seconds") || cause.contains("lags by 8 seconds"),
        "{cause}"
    );
    (1..=3).for_each(|cs| c.order(CsId(cs), Order::TakesArchive(true)));
    c.expect(&[]);
}

#[test]
fn metadata_servers_that_are_down_or_cut_from_each_other() {
    let mut c = Cluster::new(3, 3);
    let [one, other] = [1, 2].map(|n| (c.master() + n) % 3);
    c.run(3);
    let before = c.events().len();
    c.world.crash(c.mds[one], CrashKind::Process);
    assert_eq!(c.expect(&[QuorumAtRisk, MdsDown]).status, "degraded");
    c.run(6);
    assert_eq!(c.health().conditions.len(), 2, "a server that is down is no broken path");
    c.start_mds(one);
    for _ in 0..500 {
        c.world.run_for(Duration::from_millis(10));
        let conditions = c.health().conditions;
        assert!(conditions.iter().all(|raised| raised.code != MdsPathBroken.name()), "{conditions:?}");
    }
    c.expect(&[]);
    c.run(6);
    let events = c.events().split_off(before);
    let expected = [
        "Health check QUORUM_AT_RISK raised: ",
        "Health check MDS_DOWN raised: 2 of 3 ",
        "The cluster is degraded with 3 active, 0 inactive, 0 offline CS",
        "Health check QUORUM_AT_RISK cleared",
        "Health check MDS_DOWN cleared",
        "The cluster is healthy with 3 active CS",
    ];
    assert!(events.len() == 6 && events.iter().zip(expected).all(|(e, s)| e.starts_with(s)), "{events:#?}");

    c.world.cut(c.peers[one].addr.ip(), c.peers[other].addr.ip());
    c.expect(&[MdsPathBroken]);
    c.world.heal_all();
    c.expect(&[]);
}

#[test]
fn a_metadata_server_whose_disk_hangs_is_not_called_down() {
    for behind_master in [1, 0] {
        let mut c = Cluster::new(3, 3);
        let victim = (c.master() + behind_master) % 3;
        c.fault(victim, "journal", FaultEffect::Stall(Duration::from_secs(40)));
        let request = MdsRequest::SetConfig { key: "mds.repl.max_rate".into(), value: "1".into() };
        c.world.message::<Script>(c.tool, Order::Ask(request));
        c.world.run_for(Duration::from_secs(20));
        assert_ne!(c.master(), victim);
        if behind_master == 0 {
            // Scripts do not look for a new master.
            c.world.crash(c.tool, CrashKind::Process);
            c.start_script(c.tool, Peer::Tool, None);
            (1..=3).for_each(|n| c.restart_cs(CsId(n.into()), on_host(n)));
            c.run(5);
        }
        let MdsReply::Overview(overview) = c.ask(MdsRequest::Overview) else { panic!("no overview") };
        assert_eq!(overview.outage, None);
        assert!(overview.hosts.iter().all(|host| host.mds_down.is_empty()), "{overview:?}");
        let stalled = c.expect(&[QuorumAtRisk, MdsStalled]).conditions.remove(1);
        assert!(stalled.cause.contains(&format!("hangs: MDS#{} ", victim + 1)), "{stalled:?}");
        assert!(c.events().iter().any(|event| event.ends_with("runs, but its disk hangs")));
        c.world.disk(c.mds[victim]).clear_faults();
        c.expect(&[]);
    }
}

#[test]
fn metadata_servers_with_slow_or_full_disks() {
    let mut c = Cluster::new(3, 3);
    let follower = (c.master() + 1) % 3;
    c.fault(follower, "journal", FaultEffect::Stall(Duration::from_secs(30)));
    for n in 0..1100 {
        let request = MdsRequest::SetConfig { key: "mds.repl.max_rate".into(), value: n.to_string() };
        c.world.message::<Script>(c.tool, Order::Ask(request));
    }
    c.run(1);
    c.expect(&[MdsLagging]);
    c.world.disk(c.mds[follower]).clear_faults();
    c.expect(&[]);

    let mut c = Cluster::new(1, 3);
    c.fault(0, "snapshot", FaultEffect::NoSpace);
    for n in 0.. {
        c.create(&format!("link{n}"), FileKind::Symlink, &"x".repeat(4000));
        c.world.run_for(Duration::from_millis(100));
        if !c.health().conditions.is_empty() {
            break;
        }
    }
    c.expect(&[MetadataFull, MdsDiskFull]);
    c.world.disk(c.mds[0]).clear_faults();
    c.expect(&[]);
}

#[test]
fn chunk_servers_that_go_one_after_the_other() {
    let mut c = Cluster::new(1, 3);
    c.stop_cs(CsId(1));
    c.expect(&[CsInactive, ChunksDegraded]);
    c.stop_cs(CsId(2));
    c.expect(&[ChunksBlocked, NewDataRefused, CsInactive]);
    c.stop_cs(CsId(3));
    c.expect(&[ChunksOffline, NewDataRefused, CsInactive]);
    c.set("mds.wd.offline_tout", 1000);
    assert_eq!(c.expect(&[CsOffline, RebuildPaused, ChunksOffline, NewDataRefused]).status, "failure");
    (1..=3).for_each(|n| c.start_cs(CsId(n.into()), on_host(n)));
    c.expect(&[]);
}

#[test]
fn space_and_policies() {
    let mut c = Cluster::new(1, 3);
    (1..=3).for_each(|n| c.order(CsId(n), Order::Free(4 * GB)));
    c.expect(&[NoSpace, NewDataRefused]);
    c.order(CsId(2), Order::Free(0));
    c.expect(&[CsFull, NoSpace, NewDataRefused]);
    (1..=3).for_each(|n| c.order(CsId(n), Order::Free(50 * GB)));
    c.expect(&[]);

    // An empty directory, which no chunk shows.
    let directory = c.create("dir", FileKind::Directory, "");
    c.set_attr(directory, "replicas", "4:2");
    let cause = &c.health().conditions[0].cause;
    assert_eq!(cause, "/dir has replicas=4:2 failure-domain=host, but the cluster has 3 chunk servers");
    c.set_attr(directory, "replicas", "4:4");
    c.expect(&[NewDataRefused, PolicyUnsatisfiable]);
    c.ask(MdsRequest::Unlink { client: CLIENT, parent: ROOT, name: "dir".into(), directory: true });
    c.expect(&[]);

    c.restart_cs(CsId(3), Place { tier: 1, ..on_host(3) });
    c.expect(&[ChunksMisplaced, PolicyUnsatisfiable]);
    c.add_cs(on_host(4));
    c.expect(&[]);
}

#[test]
fn a_moved_disk_and_a_cloned_host() {
    let mut c = Cluster::new(1, 3);
    c.restart_cs(CsId(2), on_host(1));
    c.expect(&[FailureDomainShared, ChunksDegraded, PolicyUnsatisfiable]);
    c.add_cs(on_host(4));
    c.expect(&[]);
    c.run(2);
    let (_, servers) = c.chunk();
    assert!(servers.len() == 3 && servers.contains(&CsId(3)) && servers.contains(&CsId(4)), "{servers:?}");

    c.add_cs(Place { host_id: 3, ..on_host(5) });
    c.expect(&[HostIdShared]);
    c.restart_cs(CsId(5), on_host(5));
    c.expect(&[]);
}

#[test]
fn a_replica_behind_a_broken_link_is_waited_for_until_the_offline_timeout() {
    let mut c = Cluster::new(1, 4);
    for is_for_good in [false, true] {
        let (chunk, servers) = c.chunk();
        let (primary, other) = (servers[0], servers[2]);
        c.order(primary, Order::CutFrom(Some(other)));
        c.order(primary, Order::Tell(suspect(chunk, other, "timed out")));
        c.run(290);
        c.expect(&[CsPathBroken, ChunksDegraded]);
        assert_eq!(c.chunk().1, servers[..2]);
        c.run(if is_for_good { 15 } else { 0 });
        c.order(primary, Order::CutFrom(None));
        c.run(4);
        assert_eq!(c.health().conditions, []);
        assert_eq!(c.chunk().1.contains(&other), !is_for_good);
    }
}

#[test]
fn a_repair_that_keeps_failing() {
    let mut c = Cluster::new(1, 3);
    let (chunk, servers) = c.chunk();
    c.order(servers[0], Order::RefusedBy(Some(servers[2])));
    c.order(servers[0], Order::Tell(suspect(chunk, servers[2], wire::Status::IoError.text())));
    c.expect(&[ChunksDegraded, RepairLoop]);
    c.order(servers[0], Order::RefusedBy(None));
    c.expect(&[RepairLoop]);
    c.expect(&[]);
}

#[test]
fn broken_paths() {
    let mut c = Cluster::new(1, 3);
    // One reset connection is no broken path, and neither is a replica that answers with errors.
    let (chunk, servers) = c.chunk();
    c.order(servers[0], Order::Tell(suspect(chunk.clone(), servers[1], "connection reset")));
    for _ in 0..5 {
        c.order(servers[0], Order::Tell(suspect(chunk.clone(), servers[2], wire::Status::NoSpace.text())));
        c.run(1);
    }
    assert_eq!(c.health().conditions, []);

    let (chunk, servers) = c.chunk();
    let (primary, other) = (servers[0], servers[2]);
    c.order(primary, Order::CutFrom(Some(other)));
    c.order(primary, Order::Tell(suspect(chunk, other, "timed out")));
    let health = c.expect(&[CsPathBroken, ChunksDegraded]);
    assert_eq!(
        health.conditions[0].cause,
        format!("CS#{primary} (host{primary}) can't reach CS#{other} (host{other})")
    );
    c.order(primary, Order::CutFrom(None));
    c.expect(&[]);

    c.ask(MdsRequest::Unreachable { client: CLIENT, servers: vec![CsId(2), CsId(99)] });
    assert_eq!(
        c.expect(&[ClientPathBroken]).conditions[0].cause,
        "client 1 (vm:/m) can't reach CS#2 (host2)"
    );
    c.ask(MdsRequest::Unreachable { client: CLIENT, servers: Vec::new() });
    assert_eq!(c.health().conditions, []);
    c.ask(MdsRequest::Unreachable { client: CLIENT, servers: vec![CsId(2)] });
    c.expect(&[ClientPathBroken]);
    c.expect(&[]);
}

#[test]
fn what_chunk_servers_report_of_their_disks() {
    let mut c = Cluster::new(1, 3);
    c.set("mds.wd.slow_tout", 3000);
    let (chunk, servers) = c.chunk();
    let slow =
        CsRequest::Slow { chunks: vec![chunk.clone()], cs: servers[1], takes_us: 900_000, others_us: 100 };
    c.order(servers[0], Order::Tell(slow.clone()));
    c.order(servers[1], Order::DiskTakes(900_000));
    c.run(2);
    assert_eq!(c.health().conditions, [], "nobody is excluded on one server's word");
    c.order(servers[0], Order::Tell(slow));
    c.expect(&[CsSlow, ChunksDegraded]);
    c.expect(&[]);

    c.order(CsId(2), Order::Tell(CsRequest::ScrubOverdue { age_s: 400 * 3600 }));
    assert!(c.expect(&[ScrubOverdue]).conditions[0].cause.ends_with("CS#2 (host2) 400 hours ago"));
    c.expect(&[]);

    c.order(servers[0], Order::Tell(CsRequest::Gone { chunk: chunk.chunk, first_block: 0, blocks: 1 }));
    c.expect(&[ChunksLossy]);
    c.ask(MdsRequest::Unlink { client: CLIENT, parent: ROOT, name: "file".into(), directory: false });
    c.ask(MdsRequest::CloseSession { client: CLIENT });
    c.expect(&[]);

    let newer = vec![ChunkReport { chunk: ChunkId(99), epoch: Epoch(1) }];
    c.order(CsId(1), Order::Tell(CsRequest::Report { chunks: newer, last: true }));
    c.expect(&[MetadataOutdated, NewDataRefused]);
    // Only another master forgets it. That one knows nothing until the chunk servers have found it.
    c.world.crash(c.mds[0], CrashKind::Process);
    c.world.crash(c.tool, CrashKind::Process);
    c.start_mds(0);
    while !c.world.node::<MdsNode>(c.mds[0]).unwrap().is_master() {
        c.world.step();
    }
    c.start_script(c.tool, Peer::Tool, None);
    assert_eq!(c.expect(&[HealthUnknown]).status, "unknown");
    (1..=3).for_each(|n| c.restart_cs(CsId(n.into()), on_host(n)));
    c.expect(&[]);
}

#[test]
fn after_a_cold_start_without_chunk_servers_only_the_administrator_ends_the_wait() {
    let mut c = Cluster::new(1, 3);
    c.world.crash(c.mds[0], CrashKind::Process);
    c.world.crash(c.tool, CrashKind::Process);
    (1..=3).for_each(|cs| c.stop_cs(CsId(cs)));
    c.start_mds(0);
    c.run(60);
    c.start_script(c.tool, Peer::Tool, None);
    let is_raised =
        |c: &mut Cluster| c.health().conditions.iter().any(|raised| raised.code == MetadataUnchecked.name());
    assert!(is_raised(&mut c));
    let resolve = MdsRequest::Resolve { path: "/file".into() };
    c.world.message::<Script>(c.tool, Order::Ask(resolve.clone()));
    c.run(1);
    let reply = &c.world.node::<Script>(c.tool).unwrap().reply;
    assert!(
        matches!(reply, Some(MdsReply::Failed { status: wire::Status::NotReady, detail, .. }) if detail.contains("0 of 3")),
        "{reply:?}"
    );
    c.set("mds.archive.copies", 0);
    c.run(1);
    c.ask(resolve);
    assert!(!is_raised(&mut c));
}

#[test]
fn a_cluster_that_is_being_set_up_logs_no_warning() {
    let mut c = Cluster::at_first(ClusterInfo::of_new_cluster([1; 16]), 3);
    let warnings = |c: &mut Cluster| {
        c.run(10);
        let MdsReply::Events { events, .. } = c.ask(MdsRequest::Events { after: 0, limit: 999 }) else {
            panic!("no events")
        };
        events
            .into_iter()
            .filter(|e| e.severity > wire::mds_api::Severity::Info)
            .map(|e| e.message)
            .collect::<Vec<_>>()
    };
    for n in 1..=3 {
        c.add_cs(on_host(n));
        assert_eq!(warnings(&mut c), [""; 0]);
    }
    c.ask(MdsRequest::NewCs { host: "not started yet".into(), nonce: [9; 16] });
    assert_eq!(warnings(&mut c), [""; 0]);
    c.expect(&[CsInactive]);
    c.stop_cs(CsId(1));
    assert_ne!(warnings(&mut c), [""; 0]);
}

#[test]
fn of_two_hosts_that_ask_at_once_only_one_may_stop() {
    let mut c = Cluster::new(3, 3);
    fn risks(c: &mut Cluster, host: &str, cs: &[u32], mds: &[u64]) -> String {
        let (cs, mds) = (cs.iter().copied().map(CsId).collect(), mds.iter().copied().map(MdsId).collect());
        let MdsReply::Hosts(reply) = c.ask(HostRequest::MayStop { host: host.into(), cs, mds }.into()) else {
            panic!("no verdict")
        };
        let HostReply::Risks(risks) = *reply else { panic!("no risks") };
        risks.join("; ")
    }
    assert_eq!(risks(&mut c, "host1", &[1], &[1]), "");
    assert!(risks(&mut c, "host2", &[2], &[]).contains("too few replicas in sync for writes"));
    assert!(
        risks(&mut c, "host2", &[], &[2]).ends_with("(1 of 3 remain); servers of host1 are stopping too")
    );
    // Its next grant replaces the first.
    assert_eq!(risks(&mut c, "host1", &[1], &[]), "");
    assert_eq!(risks(&mut c, "host2", &[], &[2]), "");
    assert_ne!(risks(&mut c, "host3", &[3], &[]), "");
    c.run(STOP_GRANT_S);
    assert_eq!(risks(&mut c, "host3", &[3], &[3]), "");
}

#[test]
fn maintenance_backups_and_versions() {
    const HOUR_MS: i64 = 3_600_000;
    let mut c = Cluster::new(1, 3);
    c.add_cs(on_host(4));
    let start =
        MaintenanceRequest::Start { host: "host4".into(), mds: Vec::new(), duration_s: 5, force: true };
    c.ask(MdsRequest::Maintenance(Box::new(start)));
    assert_eq!(c.expect(&[HostInMaintenance]).conditions[0].cause, "in maintenance: host4");
    c.expect(&[]);

    c.world.set_wall_offset_ms(c.mds[0], 23 * HOUR_MS);
    c.expect(&[]);
    c.world.set_wall_offset_ms(c.mds[0], 25 * HOUR_MS);
    c.expect(&[BackupOverdue]);
    c.set("mds.backup.max_age", 0);
    c.expect(&[]);
}

#[test]
fn the_time_until_the_rebuild_counts_down() {
    let mut c = Cluster::new(1, 4);
    let cs = c.chunk().1[0];
    c.stop_cs(cs);
    for (seconds, left) in [(10, "4 minutes"), (120, "2 minutes")] {
        c.run(seconds);
        let MdsReply::Overview(overview) = c.ask(MdsRequest::Overview) else { panic!("no overview") };
        let expected = format!("host{cs} is down; all data is readable; the rebuild starts in {left}");
        assert_eq!(overview.outage.unwrap().summary, expected);
    }
}

#[test]
fn a_scheduled_snapshot_that_fails_until_its_writer_has_gone() {
    let mut c = Cluster::new(1, 3);
    // The script holds the file's write lease, and never pauses.
    let file = c.create("disk", FileKind::File, "");
    let schedule = |value: Option<&str>| {
        let name = wire::schedule::SNAPSHOT_SCHEDULE.into();
        let set = wire::property::PropertyRequest::Set {
            file,
            name,
            value: value.map(String::from),
            recursive: false,
        };
        MdsRequest::Properties(Box::new(set))
    };
    for end in [schedule(None), MdsRequest::CloseSession { client: CLIENT }] {
        c.ask(schedule(Some("1d:2")));
        let cause = c.expect(&[SnapshotFailed]).conditions.remove(0).cause;
        assert!(cause.contains("/disk (") && cause.contains("did not pause"), "{cause}");
        c.run(61);
        assert_eq!(c.health().conditions.len(), 1, "it stays during the next attempt");
        c.ask(end);
        c.expect(&[]);
    }
}
