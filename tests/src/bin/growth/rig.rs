//! The cluster in which rows are measured: a real master in the simulated world, with stand-ins for all else.
//!
//! Only the number of guests differs between two runs. A failed request is a defect of a row or of the master, and panics.

use crate::daemon::{self, Daemon, Order};
use crate::fleet::{self, Answer, CLUSTER, Fleet};
use crate::meter::{Events, Meter, Metered};
use crate::rows::Row;
use crate::verdict::{Cost, Growth};
use client::{Call, ClientConfig, ClientCore};
use mds::control::{MdsControl, MdsPeer};
use mds::{MdsConfig, MdsNode};
use shards::sim::{CrashKind, HostId, World};
use std::cell::RefCell;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;
use wire::auth::Credentials;
use wire::coding::{CodingReply, CodingRequest, CodingStage};
use wire::mds_api::*;
use wire::property::{ENCODING, IOPS_LIMIT, PropertyRequest, QUOTA};
use wire::schedule::SNAPSHOT_SCHEDULE;
use wire::{ChunkId, ClientId, ClusterInfo, DEFAULT_CHUNK_BYTES, FileId, LeaseId, MdsId, ROOT};

const MASTER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)), 2510);
/// With three replicas, the loss of one touches every chunk, and no repair ends that state.
const SERVERS: u8 = 3;
const DAEMONS: usize = 5;
/// One of so many guests runs. A daemon then has 1,000 disks at most.
const RUNNING_ONE_IN: usize = 4;
/// The template has so many chunks, and as many holes behind them.
pub const CHUNKS: u32 = 8;
/// The master's grace time ends, and the space of what has changed is counted.
const SETTLE: Duration = Duration::from_secs(30);
/// Periodic work comes round within this time.
pub const IDLE: Duration = Duration::from_secs(10);
/// What a reply leaves to do, such as the deletion of chunks, is done after this time.
const AFTERMATH: Duration = Duration::from_millis(10);
/// The jobs for one chunk and its snapshots end within this time.
const CONVERSION: Duration = Duration::from_millis(1800);
const TIMEOUT: Duration = Duration::from_secs(3600);
const DAY_MS: i64 = 86_400_000;
/// The master deletes nothing by a clock that was set forward. So its clock is first set back, to the beginning of a day.
const SET_BACK_MS: i64 = 10 * DAY_MS + 80_000_000;

/// An index into the sessions. The daemons follow the tool.
pub type Requester = usize;
pub const TOOL: Requester = 0;

#[derive(Clone)]
pub struct Guest {
    pub name: String,
    pub directory: FileId,
    pub disk: FileId,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Template {
    Replicated,
    /// Each guest then has the attribute `encoding` too, as the drivers set it.
    Coded,
    /// There are no clones and no snapshots. Each guest has a disk of one chunk, with a base of its own.
    OwnBases,
}

struct Session {
    host: HostId,
    client: ClientId,
    replies: Receiver<MdsReply>,
}

pub struct Rig {
    world: World,
    pub meter: Meter,
    master: HostId,
    configure: fn(&mut MdsConfig),
    servers: Vec<(HostId, Receiver<Answer>)>,
    sessions: Vec<Session>,
    template: FileId,
    /// The directory of all guests.
    pub top: FileId,
    pub guests: Vec<Guest>,
    /// Those of the guests that run, each with its daemon.
    pub running: Vec<(Requester, Guest)>,
    /// For names and ids.
    serial: u64,
    skipped_days: i64,
    counted: (Events, Growth),
    samples: Vec<(Cost, PathBuf)>,
}

fn receive<T>(world: &mut World, from: &Receiver<T>) -> T {
    let until = world.now().after(TIMEOUT);
    loop {
        if let Ok(answer) = from.try_recv() {
            return answer;
        }
        assert!(world.step() && world.now() < until, "there is no answer");
        if let Some(&host) = world.take_stops().first() {
            panic!("{} has stopped: {:?}", world.name(host), world.stopped(host));
        }
    }
}

fn new_master(configure: fn(&mut MdsConfig)) -> MdsNode {
    let peer = MdsPeer::at(MdsId(1), MASTER).expect("the next port exists");
    let control = MdsControl::first_quorum(CLUSTER, "00".repeat(16), peer.id, &[peer]);
    let mut config =
        MdsConfig::new(control.with_cluster_info(ClusterInfo::of_new_cluster([1; 16])), Credentials::Open);
    configure(&mut config);
    MdsNode::new(config)
}

/// The set-up.
impl Rig {
    /// A cluster with a template, and without guests.
    pub fn new(configure: fn(&mut MdsConfig)) -> Rig {
        let mut world = World::new(1);
        let (master, meter) = (world.add_host("mds", MASTER.ip()), Meter::default());
        world.start(master, Metered::new(new_master(configure), &meter, false));
        world.run_for(SETTLE);
        world.set_wall_offset_ms(master, -SET_BACK_MS);
        let mut rig = Rig {
            world,
            meter,
            master,
            configure,
            servers: Vec::new(),
            sessions: Vec::new(),
            template: ROOT,
            top: ROOT,
            guests: Vec::new(),
            running: Vec::new(),
            serial: 0,
            skipped_days: 0,
            counted: (Events::Requests, Growth::Flat),
            samples: Vec::new(),
        };
        (0..=DAEMONS).for_each(|_| rig.start_session());
        // The stand-ins store nothing.
        rig.ask(MdsRequest::SetConfig { key: "mds.archive.copies".into(), value: "0".into() });
        (0..SERVERS).for_each(|number| rig.start_server(number));
        rig.wait(SETTLE);
        rig.set_replicas(ROOT, "3:2");
        rig.make_template();
        rig
    }

    pub fn with_guests(guests: usize, template: Template) -> Rig {
        let mut rig = Rig::new(|_| ());
        if template == Template::OwnBases {
            rig.add_coded_guests(guests);
            return rig;
        }
        if template == Template::Coded {
            rig.set(rig.template, ENCODING, "2+1");
            (0..CHUNKS).for_each(|_| rig.encode(rig.template));
        }
        for number in 0..guests {
            let guest = rig.new_directory();
            if template == Template::Coded {
                rig.set(guest.directory, ENCODING, "2+1");
            }
            let guest = rig.add_disk(guest);
            rig.set(guest.directory, SNAPSHOT_SCHEDULE, "1d:1");
            rig.guests.push(guest);
            if number % RUNNING_ONE_IN == 0 {
                rig.run_guest(1 + rig.running.len() % DAEMONS, number);
            }
        }
        rig.await_scheduled(0);
        rig.wait(SETTLE);
        rig
    }

    fn add_coded_guests(&mut self, guests: usize) {
        self.guests = (0..guests).map(|_| self.guest_with_own_chunk()).collect();
        for number in 0..guests {
            let file = self.guests[number].disk;
            self.set(file, ENCODING, "2+1");
            self.ask(MdsRequest::Coding(Box::new(CodingRequest::Encode { file })));
        }
        let until = self.world.now().after(TIMEOUT);
        while self.coded_chunks() < guests {
            assert!(self.world.now() < until, "the disks are not coded");
            self.wait(IDLE);
        }
        self.wait(2 * SETTLE);
    }

    fn start_session(&mut self) {
        let (name, (sender, replies)) = (host_name(self.sessions.len()), channel());
        let address = [10, 0, 1, self.world.hosts().count() as u8];
        let host = self.world.add_host(&name, address.into());
        self.world.start(host, Daemon::new(MASTER, name, sender));
        let MdsReply::Session { client, .. } = receive(&mut self.world, &replies) else {
            panic!("no session")
        };
        self.sessions.push(Session { host, client, replies });
    }

    fn start_server(&mut self, number: u8) {
        let (sender, answers) = channel();
        let host = self.world.add_host("chunk server", [10, 0, 2, number].into());
        self.world.start(host, Fleet::new(MASTER, 1, 1, sender));
        assert!(matches!(receive(&mut self.world, &answers), Answer::Connected));
        let request = MdsRequest::NewCs { host: "new".into(), nonce: [number + 1; 16] };
        self.world.message::<Fleet>(host, fleet::Order::Ask(Box::new(request)));
        let Answer::Reply(reply) = receive(&mut self.world, &answers) else { panic!("no reply") };
        let MdsReply::NewCs { cs } = *reply else { panic!("no server: {reply:?}") };
        self.world.message::<Fleet>(host, fleet::Order::Start(cs));
        self.servers.push((host, answers));
    }

    fn make_template(&mut self) {
        self.top = self.create(ROOT, "guests", FileKind::Directory);
        self.template = self.create(ROOT, "template.raw", FileKind::File);
        let (client, file) = (self.client(TOOL), self.template);
        let lease = self.open(TOOL, file);
        let size_bytes = Some(u64::from(2 * CHUNKS * DEFAULT_CHUNK_BYTES));
        self.ask(MdsRequest::SetAttr {
            client,
            file,
            change: AttrChange { size_bytes, ..Default::default() },
        });
        (0..CHUNKS).for_each(|index| _ = self.allocate(TOOL, file, lease, index));
        self.release(file, lease);
    }

    /// Waits for the guest's first snapshot, so that a chunk of its own is one that it has written since.
    fn run_guest(&mut self, daemon: Requester, number: usize) {
        let guest = self.guests[number].clone();
        while self.snapshots_of(guest.directory).is_empty() {
            self.wait(AFTERMATH);
        }
        let lease = self.open(daemon, guest.disk);
        self.world.message::<Daemon>(self.sessions[daemon].host, Order::Serve(guest.disk, lease));
        self.change_attachment(daemon, guest.disk, AttachmentChange::Put);
        self.allocate(daemon, guest.disk, lease, 0);
        self.running.push((daemon, guest));
    }

    /// Frees all else.
    pub fn into_master(self) -> Rc<RefCell<MdsNode>> {
        self.world.node::<Metered<MdsNode>>(self.master).expect("it runs").node.clone()
    }
}

/// Measuring.
impl Rig {
    /// The median of the row's runs, so that a table that happens to double does not decide. Its profile goes to `profile`.
    pub fn measure(&mut self, row: &Row, profile: &Path) -> Cost {
        self.counted = (row.events, row.growth);
        (0..row.runs).for_each(|_| (row.run)(self));
        let mut samples = std::mem::take(&mut self.samples);
        samples.sort_by_key(|(cost, _)| cost.total);
        let (cost, path) = samples.swap_remove(samples.len() / 2);
        std::fs::rename(path, profile).expect("a profile can be renamed");
        samples.iter().for_each(|(_, path)| std::fs::remove_file(path).expect("a profile can be removed"));
        cost
    }

    /// The part of a row that counts.
    pub fn count<T>(&mut self, operation: impl FnOnce(&mut Rig) -> T) -> T {
        self.wait(AFTERMATH);
        self.meter.start(self.counted.0, self.counted.1 == Growth::Sliced);
        let result = operation(self);
        self.wait(AFTERMATH);
        self.samples.push(self.meter.stop());
        result
    }

    pub fn count_request(&mut self, request: MdsRequest) -> MdsReply {
        self.count(|rig| rig.ask(request))
    }

    /// What was counted last was a page, which the smaller cluster does not fill: its cost is that of an entry.
    pub fn divide_by(&mut self, entries: usize) {
        assert!(entries > 0, "the page is empty");
        self.samples.last_mut().expect("something was counted").0.total /= entries as u64;
    }
}

/// What rows do.
impl Rig {
    pub fn wait(&mut self, time: Duration) {
        self.world.run_for(time);
    }

    pub fn client(&self, requester: Requester) -> ClientId {
        self.sessions[requester].client
    }

    pub fn serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    fn order(&mut self, requester: Requester, order: Order) -> MdsReply {
        self.world.message::<Daemon>(self.sessions[requester].host, order);
        match receive(&mut self.world, &self.sessions[requester].replies) {
            MdsReply::Failed { status, detail, .. } => panic!("a request has failed ({status:?}): {detail}"),
            reply => reply,
        }
    }

    pub fn ask_as(&mut self, requester: Requester, request: MdsRequest) -> MdsReply {
        self.order(requester, Order::Ask(Box::new(request)))
    }

    pub fn ask(&mut self, request: MdsRequest) -> MdsReply {
        self.ask_as(TOOL, request)
    }

    fn create(&mut self, parent: FileId, name: &str, kind: FileKind) -> FileId {
        let request = MdsRequest::Create {
            client: self.client(TOOL),
            parent,
            name: name.into(),
            kind,
            mode: 0o700,
            uid: 0,
            gid: 0,
            symlink_target: String::new(),
            exclusive: true,
            open: false,
        };
        let MdsReply::Created { attr, .. } = self.ask(request) else { panic!("no file") };
        attr.file
    }

    pub fn set(&mut self, file: FileId, name: &str, value: &str) {
        let request =
            PropertyRequest::Set { file, name: name.into(), value: Some(value.into()), recursive: false };
        self.ask(MdsRequest::Properties(Box::new(request)));
    }

    pub fn set_replicas(&mut self, file: FileId, value: &str) {
        self.ask(MdsRequest::SetPolicy {
            file,
            name: "replicas".into(),
            value: value.into(),
            recursive: false,
        });
    }

    /// A guest that has no disk yet.
    pub fn new_directory(&mut self) -> Guest {
        let name = format!("vm{:06}", self.serial());
        let directory = self.create(self.top, &name, FileKind::Directory);
        self.set(directory, QUOTA, "100G");
        self.set(directory, IOPS_LIMIT, "1000");
        Guest { name, directory, disk: FileId(0) }
    }

    pub fn add_disk(&mut self, guest: Guest) -> Guest {
        let (client, file, parent) = (self.client(TOOL), self.template, guest.directory);
        let request = MdsRequest::Clone { client, file, parent, name: "disk.raw".into() };
        let MdsReply::Attr(attr) = self.ask(request) else { panic!("no clone") };
        Guest { disk: attr.file, ..guest }
    }

    /// It has no schedule, and is not among `guests`.
    pub fn new_guest(&mut self) -> Guest {
        let guest = self.new_directory();
        self.add_disk(guest)
    }

    pub fn delete_guest(&mut self, guest: Guest) {
        for snapshot in self.snapshots_of(guest.directory) {
            self.delete_snapshot(guest.directory, snapshot.id);
        }
        let client = self.client(TOOL);
        self.ask(MdsRequest::Unlink {
            client,
            parent: guest.directory,
            name: "disk.raw".into(),
            directory: false,
        });
        self.ask(MdsRequest::Unlink { client, parent: self.top, name: guest.name, directory: true });
    }

    pub fn open(&mut self, requester: Requester, file: FileId) -> LeaseId {
        let reply = self.ask_as(requester, daemon::open(self.client(requester), file));
        let MdsReply::Opened { lease, .. } = reply else { panic!("no lease") };
        lease
    }

    pub fn release(&mut self, file: FileId, lease: LeaseId) {
        let leases = vec![ReleasedLease::unchanged(file, lease)];
        self.ask(MdsRequest::Release { client: self.client(TOOL), leases });
    }

    /// Fills a hole, or forks a shared chunk.
    pub fn allocate(&mut self, requester: Requester, file: FileId, lease: LeaseId, first: u32) -> ChunkId {
        let request = MdsRequest::Allocate { client: self.client(requester), file, lease, first, count: 1 };
        // As a client does, it asks again while the fork waits for a server that is down.
        let until = self.world.now().after(SETTLE);
        loop {
            let MdsReply::Maps { chunks } = self.ask_as(requester, request.clone()) else {
                panic!("no maps")
            };
            if chunks[0].belongs_to(file) {
                return chunks[0].chunk;
            }
            assert!(self.world.now() < until, "the chunk is still shared");
            self.wait(Duration::from_millis(100));
        }
    }

    /// A guest that has written to a chunk, and has stopped.
    pub fn used_guest(&mut self) -> Guest {
        let guest = self.new_guest();
        self.write(&guest);
        guest
    }

    pub fn write(&mut self, guest: &Guest) {
        let lease = self.open(TOOL, guest.disk);
        self.allocate(TOOL, guest.disk, lease, 0);
        self.release(guest.disk, lease);
    }

    /// A guest whose disk is no clone, and has one chunk and an encoding.
    pub fn disk_to_encode(&mut self) -> Guest {
        let guest = self.guest_with_own_chunk();
        self.set(guest.disk, ENCODING, "2+1");
        self.wait(IDLE / 5); // The space is counted, and a first scan ends.
        guest
    }

    pub fn coded_chunks(&mut self) -> usize {
        let request = MdsRequest::Coding(Box::new(CodingRequest::Stat));
        let MdsReply::Coding(reply) = self.order(TOOL, Order::Look(Box::new(request))) else {
            panic!("no coding")
        };
        let CodingReply::Stat(stat) = *reply else { panic!("no figures: {reply:?}") };
        stat.coded as usize
    }

    /// Restarts the master, and returns when it has read its log. All sessions are lost.
    pub fn restart_master(&mut self) {
        std::mem::take(&mut self.sessions)
            .into_iter()
            .for_each(|session| self.world.crash(session.host, CrashKind::Process));
        self.order_servers(|| fleet::Order::Leave);
        self.wait(AFTERMATH);
        self.world.crash(self.master, CrashKind::Process);
        self.world.start(self.master, Metered::new(new_master(self.configure), &self.meter, false));
        let is_master = |world: &World, host| {
            world.node::<Metered<MdsNode>>(host).is_some_and(|mds| mds.node.borrow().is_master())
        };
        while !is_master(&self.world, self.master) {
            self.wait(AFTERMATH);
        }
    }

    /// After [`Rig::restart_master`]: the servers that are up find the master, and so does the tool.
    pub fn meet_master(&mut self) {
        self.wait(IDLE / 10);
        self.order_servers(|| fleet::Order::Return);
        self.wait(IDLE);
        self.start_session();
    }

    fn order_servers(&mut self, order: fn() -> fleet::Order) {
        for (host, _) in &self.servers {
            if self.world.is_up(*host) {
                self.world.message::<Fleet>(*host, order());
            }
        }
    }

    fn guest_with_own_chunk(&mut self) -> Guest {
        let guest = self.new_directory();
        let (client, file) = (self.client(TOOL), self.create(guest.directory, "disk.raw", FileKind::File));
        let lease = self.open(TOOL, file);
        let change = AttrChange { size_bytes: Some(DEFAULT_CHUNK_BYTES.into()), ..Default::default() };
        self.ask(MdsRequest::SetAttr { client, file, change });
        self.allocate(TOOL, file, lease, 0);
        self.release(file, lease);
        Guest { disk: file, ..guest }
    }

    pub fn encode(&mut self, file: FileId) {
        self.ask(MdsRequest::Coding(Box::new(CodingRequest::Encode { file })));
        self.wait(CONVERSION);
    }

    /// Of the file's first chunk, which must be coded and at rest.
    pub fn base_of(&mut self, file: FileId) -> ChunkId {
        let lease = self.open(TOOL, file);
        let chunks = vec![self.allocate(TOOL, file, lease, 0)];
        self.release(file, lease);
        let reply = self.ask(MdsRequest::Coding(Box::new(CodingRequest::Chunks(chunks))));
        let MdsReply::Coding(reply) = reply else { panic!("no chunks: {reply:?}") };
        let CodingReply::Chunks(mut coded) = *reply else { panic!("no chunks: {reply:?}") };
        let base = coded.pop().filter(|coded| coded.stage == CodingStage::Coded).and_then(|coded| coded.base);
        base.expect("the jobs have ended").id
    }

    /// The whole life of a guest.
    pub fn cycle(&mut self) {
        let guest = self.used_guest();
        self.snapshot(guest.directory);
        self.delete_guest(guest);
    }

    pub fn change_attachment(
        &mut self,
        daemon: Requester,
        file: FileId,
        how: fn(AttachmentRecord) -> AttachmentChange,
    ) {
        let record = AttachmentRecord {
            host: host_name(daemon),
            daemon: "volumed".into(),
            frontend: VolumeFrontend::VhostUser,
            socket: format!("/run/{}.sock", file.0),
            is_read_only: false,
            socket_owner: None,
            queues: None,
            is_shared: false,
            allows_resize: false,
            state: AttachmentState::Owned,
        };
        let change =
            VolumeRequest::Change { client: self.client(daemon), file, change: Box::new(how(record)) };
        self.ask_as(daemon, change.into());
    }

    pub fn snapshot(&mut self, file: FileId) -> SnapshotInfo {
        let serial = self.serial();
        let (name, id) = (format!("s{serial}"), SnapshotId(u128::from(serial).to_be_bytes()));
        let request = SnapshotRequest::Create { file, source: file, name, id, created_ms: None };
        listed(self.ask(MdsRequest::Snapshot(Box::new(request)))).remove(0)
    }

    pub fn delete_snapshot(&mut self, file: FileId, id: SnapshotId) {
        self.ask(MdsRequest::Snapshot(Box::new(SnapshotRequest::Delete {
            client: self.client(TOOL),
            file,
            id,
        })));
    }

    /// It is not counted.
    pub fn snapshots_of(&mut self, file: FileId) -> Vec<SnapshotInfo> {
        let request = MdsRequest::Snapshot(Box::new(SnapshotRequest::List { file }));
        listed(self.order(TOOL, Order::Look(Box::new(request))))
    }

    /// Waits until each guest has just one snapshot of its schedule, which is newer than this time.
    pub fn await_scheduled(&mut self, after_ms: u64) {
        let until = self.world.now().after(TIMEOUT);
        for number in 0..self.guests.len() {
            loop {
                let mut taken = self.snapshots_of(self.guests[number].directory);
                taken.retain(|snapshot| snapshot.every_s != 0);
                if matches!(&taken[..], [only] if only.created_ms > after_ms) {
                    break;
                }
                assert!(self.world.now() < until, "guest {number} has these snapshots: {taken:?}");
                self.wait(Duration::from_millis(100));
            }
        }
    }

    pub fn skip_day(&mut self) {
        self.skipped_days += 1;
        self.world.set_wall_offset_ms(self.master, self.skipped_days * DAY_MS - SET_BACK_MS);
    }

    pub fn scrape(&mut self) {
        let (sender, scraped) = std::sync::mpsc::sync_channel(1);
        self.world.message::<Metered<MdsNode>>(self.master, mds::MetricsRequest::Figures(sender));
        receive(&mut self.world, &scraped);
    }

    /// Does nothing if a server is down already.
    pub fn lose_server(&mut self) {
        let (host, _) = self.servers[0];
        if self.world.is_up(host) {
            self.world.crash(host, CrashKind::Process);
            self.wait(IDLE);
            let reply = self.order(TOOL, Order::Look(Box::new(MdsRequest::ListServices)));
            let is_noticed = |stat: &ClusterStat| stat.cs.iter().any(|cs| cs.status != CsStatus::Active);
            assert!(matches!(reply, MdsReply::Stat(stat) if is_noticed(&stat)), "all servers are active");
        }
    }

    /// Runs `meanwhile` beside a real client that has the disks of all stopped guests open.
    pub fn with_real_client(&mut self, meanwhile: impl FnOnce(&mut Rig)) {
        let host = self.world.add_host("client", [10, 0, 3, 1].into());
        let node = ClientCore::new(ClientConfig::new(CLUSTER, Credentials::Open, vec![MASTER]));
        self.world.start(host, Metered::new(node, &self.meter, true));
        let (sender, opened) = channel();
        for (_, guest) in self.guests.iter().enumerate().filter(|(number, _)| number % RUNNING_ONE_IN != 0) {
            let sender = sender.clone();
            let done = Box::new(move |result: client::Result<_>| _ = sender.send(result.map(drop)));
            let call = Call::Open { file: guest.disk, mode: LeaseMode::Write, done };
            self.world.message::<Metered<ClientCore>>(host, call);
            receive(&mut self.world, &opened).expect("the disk is free");
        }
        self.wait(Duration::from_secs(2));
        meanwhile(self);
        self.world.shutdown(host);
        while self.world.take_stops().is_empty() {
            self.world.step();
        }
    }
}

fn host_name(requester: Requester) -> String {
    format!("host{requester}")
}

fn listed(reply: MdsReply) -> Vec<SnapshotInfo> {
    let MdsReply::Snapshot(reply) = reply else { panic!("no snapshots: {reply:?}") };
    let SnapshotReply::List(list) = *reply else { panic!("no list: {reply:?}") };
    list
}
