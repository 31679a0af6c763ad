//! A metadata server with a password in the simulated world, and nodes that join it with tokens.

use crate::control::{MdsControl, MdsPeer};
use crate::{MdsConfig, MdsNode};
use shards::sim::{HostId, World};
use shards::{Buf, Channel, ConnId, Event, Io, Node};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;
use wire::auth::{Authority, Credentials, Foundation, PasswordDigest, PasswordSalt, public_key};
use wire::cs_api::{CsCommand, CsReply, CsRequest, Permit, Space};
use wire::hello::{Initiator, Peer, Step};
use wire::join::{Joiner, ask_salt};
use wire::mds_api::*;
use wire::rights::{Rights, Roles};
use wire::token::Token;
use wire::*;

const MDS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)), 2510);
const NOBODY: ClientId = ClientId(0);

/// One encrypted connection, whose frames the test sends and reads.
#[derive(Default)]
struct Line {
    conn: Option<ConnId>,
    channel: Option<Channel>,
    got: Vec<Frame>,
}

impl Node for Line {
    type Message = Frame;

    fn handle(&mut self, event: Event<Frame>, io: &mut dyn Io) {
        match event {
            Event::Start => {
                io.encrypt(true);
                self.conn = Some(io.connect(MDS));
            }
            Event::Message(frame) => self.conn.into_iter().for_each(|conn| io.send(conn, frame.encode())),
            Event::Frame { conn, frame } => {
                self.channel = Some(io.channel(conn));
                self.got.push(Frame::decode(frame).expect("a frame"));
            }
            Event::Closed { .. } => self.conn = None,
            _ => {}
        }
    }
}

struct Bench {
    world: World,
    count: u32,
    admin: HostId,
}

/// A connection with a session.
#[derive(Clone, Copy)]
struct Client {
    line: HostId,
    id: ClientId,
}

fn password() -> PasswordDigest {
    PasswordDigest::from_parts(PasswordSalt::with_salt([3; 16]), [4; 32])
}

fn status(reply: &MdsReply) -> Status {
    if let MdsReply::Failed { status, .. } = reply { *status } else { Status::Ok }
}

fn client_of(root: FileId, read_only: bool) -> Rights {
    Rights { roles: Roles::CLIENT, root, read_only }
}

fn create(client: ClientId, parent: FileId, name: &str, kind: FileKind) -> MdsRequest {
    let (name, symlink_target, open) = (name.into(), String::new(), client != NOBODY);
    MdsRequest::Create {
        client,
        parent,
        name,
        kind,
        mode: 0,
        uid: 0,
        gid: 0,
        symlink_target,
        exclusive: true,
        open,
    }
}

fn rename(
    client: ClientId,
    (from_parent, from): (FileId, &str),
    (to_parent, to): (FileId, &str),
) -> MdsRequest {
    let (from_name, to_name) = (from.into(), to.into());
    MdsRequest::Rename {
        client,
        from_parent,
        from_name,
        to_parent,
        to_name,
        no_replace: false,
        exchange: false,
    }
}

fn open(client: ClientId, file: FileId, mode: LeaseMode) -> MdsRequest {
    MdsRequest::Open { client, file, mode, reclaim: LeaseId(0) }
}

impl Bench {
    fn new() -> Bench {
        Bench::founded_by(1)
    }

    fn founded_by(node: u32) -> Bench {
        let (mut world, key) = (World::new(1), Credentials::for_test(1, node));
        let (host, peer) = (world.add_host("mds", MDS.ip()), MdsPeer::at(MdsId(1), MDS).unwrap());
        let mut control = MdsControl::first_quorum("pcs1", "00".repeat(16), peer.id, &[peer]);
        control.journal_bytes = 4 << 20;
        let mut config = MdsConfig::new(control.with_cluster_info(Bench::cluster_info()), key.clone());
        let (authority, founder) = (Authority::new([1; 32]), key.certificate().unwrap().clone());
        config.foundation =
            Some(Box::new(Foundation { cluster: "pcs1".into(), authority, password: password(), founder }));
        world.start(host, MdsNode::new(config));
        world.run_for(Duration::from_secs(8));
        let mut bench = Bench { world, count: 0, admin: host };
        bench.admin = bench.connect(&key, Peer::Tool).unwrap();
        bench
    }

    fn cluster_info() -> ClusterInfo {
        ClusterInfo::of_new_cluster([2; 16])
    }

    fn next(&mut self) -> u32 {
        self.count += 1;
        self.count
    }

    fn dial(&mut self) -> HostId {
        let ip = Ipv4Addr::from(0x0a01_0000 + self.next());
        let line = self.world.add_host("node", ip.into());
        self.world.start(line, Line::default());
        line
    }

    fn line(&self, line: HostId) -> &Line {
        self.world.node(line).expect("it runs")
    }

    /// The answer, or `None` if the connection ends.
    fn send(&mut self, line: HostId, frame: Frame) -> Option<Frame> {
        let before = self.line(line).got.len();
        self.world.message::<Line>(line, frame);
        for _ in 0..2000 {
            self.world.run_for(Duration::from_millis(2));
            let Line { conn, got, .. } = self.line(line);
            let answer = got[before..].iter().find(|frame| !frame.head.has(flags::ONE_WAY));
            if answer.is_some() || conn.is_none() {
                return answer.cloned();
            }
        }
        panic!("no answer");
    }

    fn connect(&mut self, key: &Credentials, me: Peer) -> Result<HostId, Status> {
        let (greeting, mut frame) = Initiator::new(key.clone(), "pcs1", me, [1; 32]);
        let (line, mut greeting) = (self.dial(), greeting.with_cluster_info(Bench::cluster_info()));
        loop {
            let answer = self.send(line, frame).expect("an answer");
            match greeting
                .on_frame(&answer, self.line(line).channel.unwrap())
                .map_err(|failed| failed.status)?
            {
                Step::Send(next) => frame = next,
                Step::Finished { .. } => return Ok(line),
            }
        }
    }

    fn try_ask(&mut self, line: HostId, request: &MdsRequest) -> Option<MdsReply> {
        let frame =
            Frame::new(Head::new(Kind::MdsRequest, self.next().into()), &encode!(request), Buf::empty());
        self.send(line, frame).map(|answer| decode!(MdsReply, &answer.meta).unwrap())
    }

    fn ask(&mut self, line: HostId, request: MdsRequest) -> MdsReply {
        self.try_ask(line, &request).expect("the connection stays")
    }

    fn status(&mut self, line: HostId, request: MdsRequest) -> Status {
        status(&self.ask(line, request))
    }

    fn file(&mut self, line: HostId, request: MdsRequest) -> FileId {
        match self.ask(line, request) {
            MdsReply::Attr(attr) | MdsReply::Created { attr, .. } | MdsReply::Opened { attr, .. } => {
                attr.file
            }
            other => panic!("{other:?}"),
        }
    }

    fn mkdir(&mut self, parent: FileId, name: &str) -> FileId {
        self.file(self.admin, create(NOBODY, parent, name, FileKind::Directory))
    }

    fn change(&mut self, change: RightsChange) -> Status {
        self.status(self.admin, MdsRequest::Rights(Box::new(RightsRequest::Change(change))))
    }

    fn set_node(&mut self, key: &Credentials, rights: Rights) -> Status {
        self.change(RightsChange::SetNode {
            node: key.node_id().unwrap(),
            rights,
            cs: Vec::new(),
            mds: Vec::new(),
        })
    }

    fn token(&mut self, rights: Rights, max_nodes: u32) -> Token {
        let token = Token::new(self.next().to_le_bytes(), [9; 16]);
        let (id, digest) = (token.id, token.digest());
        assert_eq!(
            self.change(RightsChange::MakeToken { id, digest, rights, lifetime_s: 60, max_nodes }),
            Status::Ok
        );
        token
    }

    fn join_as(
        &mut self,
        token: Option<&Token>,
        name: &str,
        secret: [u8; 32],
    ) -> Result<Credentials, Status> {
        let line = self.dial();
        self.send(line, ask_salt("pcs1"));
        let channel = self.line(line).channel.unwrap();
        let joining = match token {
            Some(token) => Joiner::with_token(token, "pcs1", channel, &mut || 5),
            None => Joiner::new(&password(), "pcs1", channel, &mut || 5),
        };
        let (mut joiner, first) = joining.unwrap();
        let mut next = Some(first);
        while let Some(frame) = next {
            next = joiner.on_frame(&self.send(line, frame).unwrap()).map_err(|failed| failed.status)?;
        }
        let new = NewNode { name: name.into(), public_key: public_key(&secret) };
        match self.ask(line, MdsRequest::AddNode(Box::new(new))) {
            MdsReply::Admitted(certificate) => Ok(Credentials::node("pcs1", *certificate, secret)),
            other => Err(status(&other)),
        }
    }

    fn join(&mut self, token: Option<&Token>) -> Result<Credentials, Status> {
        let mut secret = [7; 32];
        secret[..4].copy_from_slice(&self.next().to_le_bytes());
        self.join_as(token, "host", secret)
    }

    fn node(&mut self, rights: Rights) -> Credentials {
        let token = self.token(rights, 0);
        self.join(Some(&token)).unwrap()
    }

    fn client(&mut self, key: &Credentials) -> Client {
        let (line, nonce) = (self.connect(key, Peer::Tool).unwrap(), self.next().into());
        match self.ask(line, MdsRequest::OpenSession { host: "h".into(), mount_point: String::new(), nonce })
        {
            MdsReply::Session { client, .. } => Client { line, id: client },
            other => panic!("{other:?}"),
        }
    }

    fn keep_alive(&mut self, line: HostId, client: ClientId) -> MdsReply {
        self.ask(line, MdsRequest::KeepAlive { client, generation: 1, counts: None })
    }

    fn ask_as_cs(&mut self, line: HostId, request: CsRequest) -> CsReply {
        let frame = Frame::new(Head::new(Kind::CsRequest, 1), &encode!(&request), Buf::empty());
        decode!(CsReply, &self.send(line, frame).expect("an answer").meta).unwrap()
    }

    fn new_cs(&mut self, key: &Credentials) -> CsId {
        let (line, nonce) = (self.connect(key, Peer::Tool).unwrap(), [self.next() as u8; 16]);
        let MdsReply::NewCs { cs } = self.ask(line, MdsRequest::NewCs { host: "h".into(), nonce }) else {
            panic!()
        };
        cs
    }

    fn register(&mut self, key: &Credentials, cs: CsId) -> Result<HostId, Status> {
        let (shard, incarnation) = (ShardIndex(0), self.next().into());
        let line = self.connect(key, Peer::CsShard { cs, shard, generation: incarnation })?;
        let space = Space { total_bytes: 1 << 40, free_bytes: 1 << 39, ..Space::default() };
        let (addr, host, location, flags) =
            (([10, 0, 2, 1], 20_000).into(), "h".into(), String::new(), String::new());
        let request = CsRequest::Register {
            cs,
            shard,
            shards: 1,
            addr,
            incarnation,
            host_id: [1; 16],
            host,
            location,
            tier: 0,
            space,
            flags,
        };
        if let CsReply::Failed { status, .. } = self.ask_as_cs(line, request) {
            return Err(status);
        }
        self.ask_as_cs(line, CsRequest::Journal { batches: 0, accepts_loss: false });
        Ok(line)
    }
}

/// The requests of each role besides the administrator. All others are denied to them.
const OF_READER: &str = "properties usage open_session keep_alive close_session lookup get_attr read_dir read_link get_xattr list_xattr \
    release map refresh make_room stat_fs resolve resolve_from file_chunks revoke_stat share renew unreachable waiting writing overdue \
    in_room audit locks trash mirror snapshot adopt list_volumes volumes hosts";
const OF_WRITER: &str = "keys set_attr create unlink rename set_xattr remove_xattr open extend allocate return_chunks set_policy revoke \
    clone settle end_away delegate enter set_policy_below posix coding owner marks change_mirror change_snapshot";
const OF_SERVER: &str = "cluster_stat list_services get_config get_license versions archive_stat removal_stat \
    may_remove_mds renew health overview drives fences";

/// The golden files have a sample of every request.
fn all_requests() -> Vec<MdsRequest> {
    let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../wire/tests")).unwrap();
    let paths: std::collections::BTreeSet<_> = files.map(|file| file.unwrap().path()).collect();
    let text: String = paths.iter().filter_map(|path| std::fs::read_to_string(path).ok()).collect();
    let samples = text.lines().filter_map(|line| line.strip_prefix("MdsRequest::")?.split_once(": "));
    samples
        .map(|(_, digits)| decode!(MdsRequest, &shards::text::unhex::<Vec<u8>>(digits).unwrap()).unwrap())
        .collect()
}

#[test]
fn every_request_is_tried_with_every_role() {
    let mut requests = all_requests();
    assert!(requests.len() > 60, "{} samples", requests.len());
    for request in &mut requests {
        if let MdsRequest::Open { mode, .. } = request {
            *mode = LeaseMode::Write;
        }
    }
    // These end the other requests' connections or quorum.
    requests.sort_by_key(|request| {
        matches!(request, MdsRequest::ChangeKey(_) | MdsRequest::NewAuthority | MdsRequest::AddMds { .. })
    });
    let (reader, writer) = (client_of(ROOT, true), client_of(FileId(2), false));
    for (rights, allowed) in [
        (reader, vec![OF_READER]),
        (writer, vec![OF_READER, OF_WRITER]),
        (Rights::of(Roles::CLIENT), vec![OF_READER, OF_WRITER]),
        (Rights::of(Roles::CS), vec![OF_SERVER, "new_cs"]),
        (Rights::of(Roles::MDS), vec![OF_SERVER, "add_mds"]),
        (Rights::of(Roles::CS.with(Roles::CLIENT)), vec![OF_READER, OF_WRITER, OF_SERVER, "new_cs"]),
        (Rights::of(Roles::FENCE), vec!["renew fences"]),
        (Rights::ALL, Vec::new()),
    ] {
        let mut b = Bench::new();
        assert_eq!(b.mkdir(ROOT, "tenant"), writer.root);
        let key = b.node(rights);
        let mut line = b.connect(&key, Peer::Tool).unwrap();
        for request in &requests {
            let name = match request {
                MdsRequest::Mirror(asked)
                    if !matches!(**asked, wire::mds_api::MirrorRequest::List { .. }) =>
                {
                    "change_mirror"
                }
                MdsRequest::Snapshot(asked)
                    if matches!(**asked, wire::mds_api::SnapshotRequest::Trash { .. }) =>
                {
                    "change_snapshot"
                }
                _ => <&str>::from(request),
            };
            let is_in = |names: &str| names.split_whitespace().any(|known| known == name);
            let expected = match name {
                "add_node" => None,
                _ if rights.is_admin() || allowed.iter().any(|names| is_in(names)) => Some(Status::Ok),
                _ if rights.read_only && is_in(OF_WRITER) => Some(Status::ReadOnly),
                _ => Some(Status::Denied),
            };
            // The samples name nothing that exists, so most that are allowed fail too.
            let found = b.try_ask(line, request).map(|reply| match status(&reply) {
                refused @ (Status::Denied | Status::ReadOnly) => refused,
                _ => Status::Ok,
            });
            assert_eq!(found, expected, "{name} with {}", rights.to_text());
            if b.line(line).conn.is_none() {
                line = b.connect(&key, Peer::Tool).unwrap();
            }
        }
    }
}

#[test]
fn only_administrators_learn_where_fragments_are() {
    use wire::coding::CodingRequest::*;
    let requests = [
        Progress { file: ROOT },
        Unshared { root: ROOT, from: (ROOT, 0) },
        Stat,
        Chunks(vec![ChunkId(1)]),
        Verify { fragment: ChunkId(1) },
        Failures { file: ROOT },
        Encodings,
    ];
    for (rights, allowed) in [
        (client_of(ROOT, true), [true, true, false, false, false, true, false]),
        (Rights::of(Roles::CS), [false, false, true, false, false, false, true]),
        (Rights::ALL, [true; 7]),
    ] {
        let mut b = Bench::new();
        let key = b.node(rights);
        let line = b.connect(&key, Peer::Tool).unwrap();
        let is_allowed = |request| b.status(line, MdsRequest::Coding(Box::new(request))) != Status::Denied;
        assert_eq!(requests.clone().map(is_allowed), allowed, "{}", rights.to_text());
    }
}

#[test]
fn a_confined_node_is_told_of_any_other_file_that_it_is_gone() {
    let mut b = Bench::new();
    let [own, other] = ["own", "other"].map(|name| b.mkdir(ROOT, name));
    let key = b.node(client_of(own, false));
    let tenant = b.client(&key);
    let mut tried = 0;
    for mut request in all_requests() {
        // Each place for a file in turn has one from outside.
        let places = request.permission().files.len();
        for outside in 0..places {
            let files = request.permission().files.into_iter().enumerate();
            files.for_each(|(at, file)| *file = if at == outside { other } else { ROOT });
            let mut bytes = encode!(&request).into_vec();
            if let Some(client) = request.permission().session {
                let at = bytes.windows(8).position(|found| found == client.0.to_le_bytes()).unwrap();
                bytes[at..at + 8].copy_from_slice(&tenant.id.0.to_le_bytes());
            }
            let expected = b.ask(b.admin, MdsRequest::GetAttr { file: FileId(999) });
            let expected = format!("{expected:?}").replace("999", &other.to_string());
            let found = b.ask(tenant.line, decode!(MdsRequest, &bytes).unwrap());
            assert_eq!(format!("{found:?}"), expected, "{request:?}");
            tried += 1;
        }
    }
    assert!(tried > 28, "{tried} requests name files");
}

#[test]
fn a_subtree_is_the_root_and_no_path_leads_out_of_it() {
    let mut b = Bench::new();
    let [own, _] = ["own", "other"].map(|name| b.mkdir(ROOT, name));
    let key = b.node(client_of(own, false));
    let Client { line, id } = b.client(&key);
    let below = b.file(line, create(NOBODY, ROOT, "below", FileKind::Directory));
    assert_eq!(b.file(b.admin, MdsRequest::Resolve { path: "/own/below".into() }), below);
    for parent in [ROOT, own, below] {
        assert_eq!(b.file(line, MdsRequest::Lookup { parent, name: "..".into() }), ROOT);
        assert_eq!(
            b.file(line, MdsRequest::ResolveFrom { directory: parent, path: "../..".into() }) == below,
            parent == below
        );
    }
    assert_eq!(b.file(line, MdsRequest::Resolve { path: "/../below/../../below".into() }), below);
    assert_eq!(b.status(line, MdsRequest::Resolve { path: "/../other".into() }), Status::NotFound);
    assert_eq!(b.status(line, rename(id, (ROOT, "below"), (ROOT, "../stolen"))), Status::InvalidArgument);
    let MdsReply::Entries { entries, .. } =
        b.ask(line, MdsRequest::ReadDir { directory: ROOT, after: String::new(), limit: 9 })
    else {
        panic!()
    };
    assert_eq!(entries.iter().map(|entry| &*entry.name).collect::<Vec<_>>(), ["below"]);
    assert!(matches!(b.ask(line, MdsRequest::StatFs), MdsReply::Fs(FsStat { files: 0, .. })));

    // A delegation of its root is recalled under the id that it knows.
    let MdsReply::Delegated(delegated) =
        b.ask(line, MdsRequest::Delegate { client: id, directory: ROOT, files: 0 })
    else {
        panic!()
    };
    let lookup = encode!(&MdsRequest::Resolve { path: "/own/below".into() });
    b.world.message::<Line>(b.admin, Frame::new(Head::new(Kind::MdsRequest, 1), &lookup, Buf::empty()));
    b.world.run_for(Duration::from_millis(50));
    let note = decode!(ClientNote, &b.line(line).got.last().unwrap().meta);
    assert_eq!(
        (delegated.directory.file, note),
        (ROOT, Ok(ClientNote::Recall { directory: ROOT, lease: delegated.lease }))
    );
    b.ask(
        line,
        MdsRequest::Release { client: id, leases: vec![ReleasedLease::unchanged(ROOT, delegated.lease)] },
    );
    b.world.run_for(Duration::from_millis(50));

    // The subtree is a directory, not a path.
    assert_eq!(b.status(b.admin, rename(NOBODY, (ROOT, "own"), (ROOT, "renamed"))), Status::Ok);
    b.mkdir(ROOT, "own");
    assert_eq!(b.file(line, MdsRequest::Resolve { path: "below".into() }), below);
}

#[test]
fn permits_and_leases_end_when_a_file_leaves_the_subtree() {
    let mut b = Bench::new();
    let [own, other] = ["own", "other"].map(|name| b.mkdir(ROOT, name));
    let (key, server) = (b.node(client_of(own, false)), b.node(Rights::of(Roles::CS)));
    let (Client { line, id }, cs) = (b.client(&key), b.new_cs(&server));
    let shard = b.register(&server, cs).unwrap();
    let folder = b.mkdir(own, "folder");
    let [moved, below, removed, cloned] =
        [(ROOT, "moved"), (folder, "below"), (ROOT, "removed"), (ROOT, "cloned")].map(
            |(parent, name)| match b.ask(line, create(id, parent, name, FileKind::File)) {
                MdsReply::Created { attr, lease: Some(lease), first: Some(map), .. } => {
                    (attr.file, lease, map.chunk)
                }
                other => panic!("{other:?}"),
            },
        );
    let permits = |b: &mut Bench, rights| {
        let chunks = vec![moved.2, below.2, removed.2, cloned.2];
        let request = CsRequest::Permits { node: key.node_id().unwrap(), rights, chunks };
        let CsReply::Permits { permits } = b.ask_as_cs(shard, request) else { panic!("refused") };
        permits.into_iter().map(|Permit { chunk, write_lease, .. }| (chunk, write_lease)).collect::<Vec<_>>()
    };
    assert_eq!(
        permits(&mut b, key.rights()),
        [moved, below, removed, cloned].map(|(_, lease, chunk)| (chunk, Some(lease)))
    );
    assert_eq!(permits(&mut b, client_of(folder, true)), [(below.2, None)]);
    assert_eq!(permits(&mut b, client_of(other, false)), []);

    let lease = ReleasedLease { size_bytes: Some(1), ..ReleasedLease::unchanged(cloned.0, cloned.1) };
    b.ask(line, MdsRequest::Settle { client: id, lease });
    for request in [
        rename(NOBODY, (own, "moved"), (other, "moved")),
        MdsRequest::Unlink { client: NOBODY, parent: other, name: "moved".into(), directory: false },
        rename(NOBODY, (own, "folder"), (other, "folder")),
        MdsRequest::Unlink { client: NOBODY, parent: own, name: "removed".into(), directory: false },
        MdsRequest::Clone { client: NOBODY, file: cloned.0, parent: other, name: "copy".into() },
    ] {
        assert_eq!(b.status(b.admin, request), Status::Ok);
    }
    assert_eq!(permits(&mut b, key.rights()), [(removed.2, Some(removed.1)), (cloned.2, None)]);
    assert!(
        matches!(b.keep_alive(line, id), MdsReply::Alive { revoked, .. } if revoked == [moved.1, below.1])
    );
    for ((file, _, chunk), is_seen) in [(moved, false), (below, false), (removed, true), (cloned, true)] {
        let refresh = MdsRequest::Refresh { chunk, epoch: Epoch(0), unreachable: Vec::new() };
        let found = [b.status(line, MdsRequest::GetAttr { file }), b.status(line, refresh)];
        assert_eq!(found, if is_seen { [Status::Ok; 2] } else { [Status::NotFound, Status::UnknownChunk] });
    }
}

#[test]
fn a_node_keeps_a_removed_file_without_a_lease_unless_it_has_left_the_subtree() {
    let mut b = Bench::new();
    let [own, other] = ["own", "other"].map(|name| b.mkdir(ROOT, name));
    let key = b.node(client_of(own, true));
    let Client { line, id: client } = b.client(&key);
    for (name, parent, expected) in [("stays", own, Status::Ok), ("moves", other, Status::NotFound)] {
        let mut make = create(NOBODY, own, name, FileKind::File);
        if let MdsRequest::Create { open, .. } = &mut make {
            *open = false;
        }
        let file = b.file(b.admin, make);
        let set = |holding| MdsRequest::Locks(Box::new(LockRequest::Set { client, file, holding }));
        assert_eq!(b.status(line, set(Holding::Delegation(LockKind::Exclusive))), Status::ReadOnly);
        assert_eq!(b.status(line, set(Holding::Locks(Vec::new()))), Status::Ok);
        let unlink = MdsRequest::Unlink { client: NOBODY, parent, name: name.into(), directory: false };
        for request in [rename(NOBODY, (own, name), (parent, name)), unlink] {
            assert_eq!(b.status(b.admin, request), Status::Ok);
        }
        assert_eq!(b.status(line, MdsRequest::GetAttr { file }), expected, "{name}");
    }
}

#[test]
fn a_confined_node_changes_no_limit_or_quota() {
    let mut b = Bench::new();
    let own = b.mkdir(ROOT, "own");
    let key = b.node(client_of(own, false));
    let tenant = b.client(&key);
    for (name, expected) in [("iops-limit", Status::Denied), ("quota", Status::Denied), ("trash", Status::Ok)]
    {
        for value in [Some("8192".to_string()), None] {
            let set = wire::property::PropertyRequest::Set {
                file: ROOT,
                name: name.into(),
                value,
                recursive: false,
            };
            assert_eq!(b.status(tenant.line, MdsRequest::Properties(Box::new(set))), expected, "{name}");
        }
    }
}

#[test]
fn a_refusal_names_nothing_above_the_subtree() {
    let mut b = Bench::new();
    let own = b.mkdir(ROOT, "secret");
    let key = b.node(client_of(own, false));
    let Client { line, id } = b.client(&key);
    let MdsReply::Created { attr, lease: Some(lease), .. } =
        b.ask(line, create(id, ROOT, "f", FileKind::File))
    else {
        panic!()
    };
    let list = MdsRequest::ReadDir { directory: attr.file, after: String::new(), limit: 9 };
    let allocate = MdsRequest::Allocate { client: id, file: attr.file, lease, first: 0, count: 1 };
    let refusals = [(line, allocate), (line, list.clone()), (b.admin, list)].map(|(line, request)| {
        let MdsReply::Failed { status, detail, .. } = b.ask(line, request) else { panic!("not refused") };
        (status, detail.contains("secret"))
    });
    assert_eq!(
        refusals,
        [(Status::TooFewServers, false), (Status::NotDirectory, false), (Status::NotDirectory, true)]
    );
}

/// The numbers below the founder's are skipped, like those of nodes that are newer than a restored backup.
#[test]
fn a_limited_node_that_is_not_listed_is_told_to_join_again() {
    let mut b = Bench::founded_by(100);
    let open = MdsRequest::OpenSession { host: "h".into(), mount_point: String::new(), nonce: 1 };
    let unlisted = |rights| Credentials::for_test_with(1, 77, rights);
    let rights = client_of(ROOT, true);
    let line = b.connect(&unlisted(rights), Peer::Tool).unwrap();
    let reply = b.ask(line, open.clone());
    assert!(
        matches!(&reply, MdsReply::Failed { status: Status::Denied, detail, .. } if detail.contains("auth-node")),
        "{reply:?}"
    );
    let token = b.token(rights, 0);
    let key = b.join_as(Some(&token), "host", [8; 32]).unwrap();
    b.client(&key);
    // The state is right about an administrator, who may be the only one left.
    let line = b.connect(&unlisted(Rights::ALL), Peer::Tool).unwrap();
    assert_eq!(b.status(line, open), Status::Ok);
}

#[test]
fn a_read_only_node_changes_no_size_by_closing_a_file() {
    let mut b = Bench::new();
    let (file, key) =
        (b.file(b.admin, create(NOBODY, ROOT, "a", FileKind::File)), b.node(client_of(ROOT, true)));
    let Client { line, id } = b.client(&key);
    let MdsReply::Opened { attr, lease, .. } = b.ask(line, open(id, file, LeaseMode::Read)) else { panic!() };
    let leases = vec![ReleasedLease { file, lease, size_bytes: Some(9), mtime_ns: Some(9) }];
    assert_eq!(b.status(line, MdsRequest::Release { client: id, leases }), Status::Ok);
    assert_eq!(b.ask(b.admin, MdsRequest::GetAttr { file }), MdsReply::Attr(attr));
}

#[test]
fn a_node_acts_as_no_session_or_server_but_its_own() {
    let mut b = Bench::new();
    let own = b.mkdir(ROOT, "own");
    let (first, second) = (b.node(Rights::of(Roles::ANY)), b.node(Rights::of(Roles::ANY)));
    let (victim, cs, tenant) = (b.client(&first), b.new_cs(&first), b.node(client_of(own, false)));
    let shard = b.register(&first, cs).unwrap();
    let line = b.connect(&second, Peer::Client { client: victim.id, generation: u64::MAX }).unwrap();
    assert_eq!(status(&b.keep_alive(line, victim.id)), Status::StaleHandle);
    assert_eq!(b.status(line, MdsRequest::CloseSession { client: victim.id }), Status::StaleHandle);
    assert_eq!(b.register(&second, cs), Err(Status::Denied));
    assert_eq!(b.register(&tenant, cs), Err(Status::Denied));
    assert_eq!(status(&b.keep_alive(victim.line, victim.id)), Status::Ok);
    assert!(matches!(b.ask_as_cs(shard, CsRequest::AskSet { chunk: ChunkId(0) }), CsReply::Sets { .. }));
    assert_eq!(b.connect(&second, Peer::Mds { mds: MdsId(1), generation: 9 }), Err(Status::Denied));
    assert_eq!(b.connect(&tenant, Peer::Mds { mds: MdsId(7), generation: 9 }), Err(Status::Denied));

    // The end of a session would close its files outside the subtree too.
    let file = b.file(victim.line, create(victim.id, own, "shared", FileKind::File));
    b.world.crash(victim.line, shards::sim::CrashKind::Process);
    let neighbour = b.client(&tenant);
    assert_eq!(b.status(neighbour.line, MdsRequest::EndAway { file }), Status::FileBusy);
    assert_eq!(b.status(b.admin, MdsRequest::EndAway { file }), Status::Ok);

    let (node, rights) = (second.node_id().unwrap(), second.rights());
    assert_eq!(b.change(RightsChange::SetNode { node, rights, cs: vec![cs], mds: Vec::new() }), Status::Ok);
    b.world.crash(shard, shards::sim::CrashKind::Process);
    assert!(b.register(&second, cs).is_ok());
}

#[test]
fn a_token_admits_hosts_until_it_expires_is_used_up_or_is_revoked() {
    let mut b = Bench::new();
    let rights = Rights::of(Roles::CLIENT);
    let [once, revoked, shared, late] = [1, 0, 0, 0].map(|max_nodes| b.token(rights, max_nodes));
    let node = b.join_as(Some(&once), "a", [8; 32]).unwrap();
    assert_eq!(node.rights(), rights);
    assert_eq!(
        b.join_as(Some(&once), "a", [8; 32]).unwrap().certificate(),
        node.certificate(),
        "a repetition"
    );
    assert_eq!(b.join(Some(&once)).err(), Some(Status::Denied));
    b.change(RightsChange::RevokeToken { id: revoked.id });
    assert_eq!(b.join(Some(&revoked)).err(), Some(Status::WrongPassword));

    // Neither another node's key nor a name that spells rights gets a token's host more.
    let admin = b.join_as(None, "b", [9; 32]).unwrap();
    assert_eq!(b.join_as(Some(&shared), "b", [9; 32]).err(), Some(Status::Denied));
    assert_eq!(b.join_as(Some(&shared), "c\u{1f}admin 1 rw", [10; 32]).err(), Some(Status::InvalidArgument));
    assert!(admin.rights().is_admin());
    let node = b.join(Some(&shared)).unwrap().node_id().unwrap();
    assert_eq!(b.status(b.admin, MdsRequest::TakeOut { node }), Status::Ok);
    assert_eq!(b.join(Some(&shared)).err(), Some(Status::WrongPassword), "a revoked node comes back");

    b.world.run_for(Duration::from_secs(60));
    assert_eq!(b.join(Some(&late)).err(), Some(Status::WrongPassword));
    b.change(RightsChange::SetPassword { rights });
    assert_eq!(b.join(None).unwrap().rights(), rights);
}

#[test]
fn only_the_token_of_init_leaves_a_host_without_a_metadata_server_with_fewer_rights() {
    use wire::mds_api::TokenPurpose;
    let mut b = Bench::new();
    let least = Rights::of(Roles::CS.with(Roles::CLIENT));
    for (purpose, left) in
        [(TokenPurpose::Hosts { uses: 2 }, Rights::ALL), (TokenPurpose::Init { uses: 2 }, least)]
    {
        let token = Token::new(b.next().to_le_bytes(), [9; 16]);
        let (id, digest) = (token.id, token.digest());
        b.change(RightsChange::IssueToken { id, digest, rights: Rights::ALL, lifetime_s: 60, purpose });
        for _ in 0..2 {
            let key = b.join(Some(&token)).unwrap();
            let line = b.connect(&key, Peer::Tool).unwrap();
            let finish = RightsChange::FinishJoin { node: key.node_id().unwrap() };
            assert_eq!(
                b.status(line, MdsRequest::Rights(Box::new(RightsRequest::Change(finish)))),
                Status::Ok
            );
            let MdsReply::Rights(own) = b.ask(line, MdsRequest::Rights(Box::new(RightsRequest::Own))) else {
                panic!()
            };
            assert_eq!(own.nodes[0].1.rights, left);
        }
        assert_eq!(b.join(Some(&token)).err(), Some(Status::Denied));
    }
}

#[test]
fn health_names_a_token_without_a_purpose_that_lasts() {
    let mut b = Bench::new();
    let named = |b: &mut Bench| {
        let MdsReply::Health(health) = b.ask(b.admin, MdsRequest::Health) else { panic!() };
        health
            .conditions
            .iter()
            .find(|found| found.code == "TOKEN_UNRESTRICTED")
            .map(|found| found.cause.clone())
    };
    b.token(Rights::ALL, 0);
    assert_eq!(named(&mut b), None);
    let token = Token::new([7; 4], [9; 16]);
    let (id, digest) = (token.id, token.digest());
    b.change(RightsChange::MakeToken {
        id,
        digest,
        rights: Rights::ALL,
        lifetime_s: 2 * 86_400,
        max_nodes: 0,
    });
    assert!(named(&mut b).is_some_and(|cause| cause.contains("07070707")));
    b.change(RightsChange::RevokeToken { id });
    assert_eq!(named(&mut b), None);
}

#[test]
fn a_connection_that_uses_a_token_has_its_rights_until_it_is_revoked() {
    let mut b = Bench::new();
    let [own, other] = ["own", "other"].map(|name| b.mkdir(ROOT, name));
    let [token, once] = [0, 1].map(|max_nodes| b.token(client_of(own, false), max_nodes));
    let use_token = |token: &Token| MdsRequest::UseToken { id: token.id, proof: token.digest().proof() };
    let line = b.connect(&Credentials::for_test(1, 1), Peer::Tool).unwrap();
    b.join(Some(&once)).unwrap();
    let digest_itself = MdsRequest::UseToken { id: token.id, proof: token.digest().0 };
    for wrong in [use_token(&once), use_token(&Token::new(token.id.0.to_be_bytes(), [1; 16])), digest_itself]
    {
        assert_eq!(b.status(line, wrong), Status::WrongPassword);
    }
    assert_eq!(b.status(line, use_token(&token)), Status::Ok);
    assert_eq!(b.status(line, MdsRequest::GetAttr { file: other }), Status::NotFound);
    assert_eq!(b.status(line, MdsRequest::ClusterStat), Status::Denied);
    let made = b.file(line, create(NOBODY, ROOT, "made", FileKind::Directory));
    assert_eq!(b.file(b.admin, MdsRequest::Resolve { path: "/own/made".into() }), made);
    b.change(RightsChange::RevokeToken { id: token.id });
    assert_eq!(b.status(line, MdsRequest::GetAttr { file: made }), Status::Denied);
}

#[test]
fn pages_of_any_size_list_each_volume_of_the_subtree_once() {
    let mut b = Bench::new();
    let own = b.mkdir(ROOT, "own");
    let (inner, key) = (b.mkdir(own, "b"), b.node(client_of(own, false)));
    b.mkdir(own, "empty");
    let (admin, tenant) = (b.client(&Credentials::for_test(1, 1)), b.client(&key));
    let mut make = |parent, name, size| {
        let file = b.file(admin.line, create(admin.id, parent, name, FileKind::File));
        let change = AttrChange { size_bytes: Some(size), ..AttrChange::default() };
        b.file(admin.line, MdsRequest::SetAttr { client: admin.id, file, change })
    };
    let linked = make(ROOT, "outside", 1 << 30);
    for (parent, name) in [(own, "a"), (inner, "x"), (inner, "y"), (own, "b.raw")] {
        make(parent, name, 1 << 20);
    }
    make(own, "small", 4096);
    make(own, "odd", (1 << 20) + 1);
    b.file(b.admin, PosixChange::Link { file: linked, parent: own, name: "link".into() }.request());
    for limit in [1, 2, 5, 100] {
        let (mut found, mut next) = (Vec::new(), Some(String::new()));
        while let Some(after) = next {
            let reply = b.ask(tenant.line, MdsRequest::ListVolumes { top: ROOT, after, limit });
            let MdsReply::VolumePage(page) = reply else { panic!("{reply:?}") };
            assert!((1..=limit as usize).contains(&page.volumes.len()), "{page:?}");
            found.extend(page.volumes.into_iter().map(|volume| (volume.path, volume.is_linked_outside)));
            next = page.next;
        }
        let expected = ["a", "b/x", "b/y", "b.raw", "link"].map(|path| (path.to_string(), path == "link"));
        assert_eq!(found, expected, "{limit}");
    }
    let after = "b/x/gone/../..".into();
    let reply = b.ask(tenant.line, MdsRequest::ListVolumes { top: ROOT, after, limit: 1 });
    assert!(matches!(&reply, MdsReply::VolumePage(page) if page.volumes[0].path == "b/y"), "{reply:?}");
}

#[test]
fn a_node_is_restricted_while_it_runs_and_stays_so_with_new_keys() {
    let mut b = Bench::new();
    let (own, key, server) = (b.mkdir(ROOT, "own"), b.join(None).unwrap(), b.join(None).unwrap());
    let (Client { line, id }, cs) = (b.client(&key), b.new_cs(&server));
    let shard = b.register(&server, cs).unwrap();
    let [inside, outside] =
        [own, ROOT].map(|parent| match b.ask(line, create(id, parent, "a", FileKind::File)) {
            MdsReply::Created { lease: Some(lease), .. } => lease,
            other => panic!("{other:?}"),
        });
    let rights = client_of(own, false);

    assert_eq!(b.set_node(&key, rights), Status::Ok);
    let MdsReply::Alive { revoked, certificate, .. } = b.keep_alive(line, id) else {
        panic!("its session is lost")
    };
    assert_eq!((revoked, certificate.unwrap().rights()), (vec![outside], rights), "{inside} stays");
    let told = b.line(shard).got.iter().rev().find_map(|frame| match decode!(CsCommand, &frame.meta) {
        Ok(CsCommand::Rights(rights_update)) if frame.head.kind == Kind::CsCommand => Some(rights_update),
        _ => None,
    });
    assert_eq!(told.unwrap().reassigned, [(key.node_id().unwrap(), rights)]);
    // Its old certificate names all rights.
    let again = b.connect(&key, Peer::Tool).unwrap();
    assert_eq!([line, again].map(|line| b.status(line, MdsRequest::ListNodes)), [Status::Denied; 2]);

    assert_eq!(b.set_node(&server, rights), Status::InvalidArgument, "it runs a chunk server");
    assert_eq!(
        b.set_node(&Credentials::for_test(1, 1), Rights::of(Roles::ANY)),
        Status::InvalidArgument,
        "it asks"
    );
    assert_eq!(b.set_node(&server, Rights { roles: Roles::CS, ..rights }), Status::InvalidArgument);
    assert_eq!(b.set_node(&server, Rights::of(Roles::CS)), Status::Ok);
    assert!(b.register(&server, cs).is_ok());

    b.ask(b.admin, MdsRequest::NewAuthority);
    let MdsReply::Admitted(renewed) = b.ask(again, MdsRequest::Renew) else { panic!("refused") };
    assert_eq!((renewed.generation, renewed.rights()), (2, rights));
}
