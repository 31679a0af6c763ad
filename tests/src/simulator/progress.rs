//! Servers that are half dead, under the default timeouts: no request fails, each one's wait is bounded, `health` names
//! the cause, and no server that is well is blamed. The seed chooses the cluster, the server and the guest's load.

use super::Options;
use super::cluster::{CLUSTER, Cluster};
use super::lanes::LanedClient;
use super::plan::{DiskKind, NetKind, Place, Plan};
use super::steady::open_alone;
use super::workload::CHUNK_BYTES;
use client::{Call, ClientConfig, ClientCore, WriteHow};
use mds::control::MdsPeer;
use shards::sim::{CrashKind, Rng, Weather};
use shards::{Buf, Timestamp};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;
use tracing_subscriber::filter::LevelFilter;
use wire::mds_api::{ChunkMap, HostRequest, LeaseMode, MdsReply, MdsRequest};
use wire::{BLOCK_BYTES, FileId, ROOT};

const SECOND: Duration = Duration::from_secs(1);
/// No request waits longer for a single fault.
const MAX_WAIT: Duration = Duration::from_secs(5);
/// Nor longer than this, if it begins when the fault has lasted for [`SETTLED_AFTER`].
const MAX_LATER_WAIT: Duration = Duration::from_millis(500);
const SETTLED_AFTER: Duration = Duration::from_secs(10);
const FAULT_LASTS: Duration = Duration::from_secs(14);
const REQUEST_EVERY: Duration = Duration::from_millis(50);
const CHUNKS: usize = 12;
const MTU: usize = 1500;

/// The first block of a chunk, which has one request at a time.
#[derive(Default)]
struct Block {
    byte: u8,
    /// When it began, and whether it has returned the right data.
    request: Option<(Timestamp, Receiver<client::Result<bool>>)>,
}

struct Guest {
    cluster: Cluster,
    rng: Rng,
    file: FileId,
    blocks: [Block; CHUNKS],
    /// The primary of the first chunk.
    victim: usize,
    only_reads: bool,
    /// Until then only half of the chunks are used, so that the others meet the fault late, with old maps.
    settled_at: Timestamp,
    max_wait: Duration,
    max_later_wait: Duration,
}

impl Guest {
    fn new(seed: u64, disks: DiskKind) -> Result<Guest, String> {
        Guest::with_servers(seed, disks, 3..6)
    }

    fn with_servers(seed: u64, disks: DiskKind, servers: Range<u64>) -> Result<Guest, String> {
        let mut rng = Rng::new(seed);
        let options = Options { trace: LevelFilter::current() != LevelFilter::OFF, ..Options::default() };
        let mut shape = Plan::of_seed(1, options.chaos).shape;
        shape.mds = 3;
        shape.cs = (servers.start + rng.below(servers.end - servers.start)) as usize;
        shape.shards = 1 + rng.below(2) as u16;
        shape.files = 1;
        shape.disks = disks;
        shape.net = NetKind::Fast;
        shape.bad_disk = None;
        let mut cluster = Cluster::new(seed, &shape, &options);
        cluster.upgrade.stamp.level = wire::FeatureLevel::NEWEST;
        cluster.slow_after = 10 * SECOND;
        open_alone(&mut cluster)?;
        cluster.configure("net.silence.timeout", wire::SILENCE_TIMEOUT.as_millis() as u64)?;
        cluster.configure("mds.lease.timeout", 10_000)?;
        cluster.configure("mds.wd.slow_tout", 60_000)?;
        cluster.configure("mds.wd.offline_tout", 300_000)?;
        cluster.crash(Place::Client(0), CrashKind::Process);
        let mds = cluster.peers.iter().map(|peer| peer.addr).collect();
        let core = ClientCore::new(ClientConfig::new(CLUSTER, cluster.client_key(0), mds));
        let host = cluster.clients[0];
        cluster.world.start(host, LanedClient::new(core, 1 + rng.below(2) as usize));
        let name = "disk".into();
        let create = |done| Call::Create {
            parent: ROOT,
            name,
            mode: 0o600,
            uid: 0,
            gid: 0,
            exclusive: true,
            may_wait: false,
            done,
        };
        let file = cluster.client_does(host, "create", create)?.handle.file;
        cluster.client_does(host, "open", |done| Call::Open { file, mode: LeaseMode::Write, done })?;
        let mut guest = Guest {
            cluster,
            rng,
            file,
            blocks: Default::default(),
            victim: 0,
            only_reads: false,
            settled_at: Timestamp(u64::MAX),
            max_wait: MAX_WAIT,
            max_later_wait: MAX_LATER_WAIT,
        };
        (0..CHUNKS).rev().for_each(|chunk| guest.begin(chunk, true));
        guest.works_for(2 * SECOND)?;
        let primary = guest.maps()?[0].grant.replicas[0].cs;
        guest.victim = guest.cluster.cs.iter().position(|cs| cs.id == primary).ok_or("no primary")?;
        guest.settled_at = guest.cluster.world.now().after(SETTLED_AFTER);
        Ok(guest)
    }

    /// From now on it only reads, under a new lease, so that its first read of each chunk goes to the primary.
    fn becomes_reader(&mut self) -> Result<(), String> {
        self.only_reads = true;
        let host = self.cluster.clients[0];
        let file = self.file;
        self.cluster.run_for(SECOND / 5)?;
        for _ in ["create", "open"] {
            self.cluster.client_does(host, "close", |done| Call::Close {
                file,
                mode: LeaseMode::Write,
                done,
            })?;
        }
        // Write-back must not be what finds the fault.
        self.cluster.run_for(7 * SECOND)?;
        self.settled_at = self.cluster.world.now().after(SETTLED_AFTER);
        self.cluster
            .client_does(host, "open", |done| Call::Open { file, mode: LeaseMode::Read, done })
            .map(drop)
    }

    /// Writes all blocks behind the first one of each chunk, and of more chunks than a shard copies at a time.
    fn fill_chunks(&mut self) -> Result<(), String> {
        let data = Buf::from_slice(&vec![7; CHUNK_BYTES as usize - BLOCK_BYTES]);
        (0..3 * CHUNKS as u64).try_for_each(|chunk| {
            let offset = chunk * CHUNK_BYTES + BLOCK_BYTES as u64;
            let write = |done| Call::Write {
                file: self.file,
                offset,
                data: data.clone(),
                how: WriteHow::default(),
                done,
            };
            self.cluster.client_does(self.cluster.clients[0], "write", write)
        })
    }

    fn maps(&mut self) -> Result<Vec<ChunkMap>, String> {
        match self.cluster.ask(MdsRequest::Map { file: self.file, first: 0, count: CHUNKS as u32 })? {
            MdsReply::Maps { chunks } => Ok(chunks),
            other => Err(format!("{other:?} in place of maps")),
        }
    }

    fn begin(&mut self, chunk: usize, writes: bool) {
        let block = &mut self.blocks[chunk];
        block.byte = block.byte.wrapping_add(writes.into());
        let data = Buf::from_slice(&[block.byte; BLOCK_BYTES]);
        let offset = chunk as u64 * CHUNK_BYTES;
        let (tell, result) = channel();
        block.request = Some((self.cluster.world.now(), result));
        let call = if writes {
            let done = Box::new(move |ended: client::Result<()>| _ = tell.send(ended.map(|()| true)));
            Call::Write { file: self.file, offset, data, how: WriteHow::default(), done }
        } else {
            let done =
                Box::new(move |read: client::Result<Buf>| _ = tell.send(read.map(|read| read == data)));
            Call::Read { file: self.file, offset, len: BLOCK_BYTES, done }
        };
        self.cluster.world.message::<ClientCore>(self.cluster.clients[0], call);
    }

    fn works_for(&mut self, time: Duration) -> Result<(), String> {
        for _ in 0..time.as_millis() / REQUEST_EVERY.as_millis() {
            self.cluster.run_for(REQUEST_EVERY)?;
            let now = self.cluster.world.now();
            for (chunk, block) in self.blocks.iter_mut().enumerate() {
                let Some((began, result)) = &block.request else { continue };
                let bound = if *began < self.settled_at { self.max_wait } else { self.max_later_wait };
                match result.try_recv() {
                    Ok(Ok(true)) => block.request = None,
                    Ok(Ok(false)) => return Err(format!("a read of chunk {chunk} is wrong")),
                    Ok(Err(why)) => return Err(format!("a request to chunk {chunk} fails: {why}")),
                    Err(_) if now.since(*began) < bound => {}
                    Err(_) => {
                        return Err(format!(
                            "a request to chunk {chunk} has waited for {bound:?} at {now:?}"
                        ));
                    }
                }
            }
            let used = if now < self.settled_at { CHUNKS / 2 } else { CHUNKS };
            let chunk = self.rng.below(used as u64) as usize;
            let writes = !self.only_reads && self.rng.one_in(2);
            if self.blocks[chunk].request.is_none() {
                self.begin(chunk, writes);
            }
        }
        Ok(())
    }

    fn victim_ip(&self) -> IpAddr {
        self.cluster.ip(Place::Cs(self.victim))
    }

    fn other_ips(&self, is_chosen: impl Fn(&Place) -> bool) -> Vec<IpAddr> {
        let others = self.cluster.places().into_iter().filter(|place| *place != Place::Cs(self.victim));
        others.filter(is_chosen).map(|place| self.cluster.ip(place)).collect()
    }

    /// Spoils the links of the victim to these addresses, in the same direction for all.
    fn spoil_links(&mut self, others: &[IpAddr], only_large_packets: bool) {
        let victim = self.victim_ip();
        let directions = [0..1, 1..2, 0..2][self.rng.below(3) as usize].clone();
        for &other in others {
            for &(from, to) in &[(victim, other), (other, victim)][directions.clone()] {
                if only_large_packets {
                    self.cluster.world.set_mtu(from, to, MTU);
                } else {
                    self.cluster.world.cut_one_way(from, to);
                }
            }
        }
    }

    fn hang_disk(&mut self, server: usize, time: Duration) {
        self.cluster.cs[server].hosts.iter().for_each(|host| self.cluster.world.hang_disk(*host, time));
    }

    /// The victim is in no set, all other replicas are in theirs, and `health` has this text.
    fn expect_excluded(&mut self, cause: &str) -> Result<(), String> {
        let health = format!("{:?}", self.cluster.ask(MdsRequest::Health)?);
        if !health.contains(cause) {
            return Err(format!("health does not say '{cause}': {health}"));
        }
        let victim = self.cluster.cs[self.victim].id;
        let is_right = |map: &ChunkMap| {
            map.grant.replicas.iter().all(|r| (r.cs == victim) == (r.role == wire::Role::Stale))
        };
        match self.maps()?.into_iter().find(|map| !is_right(map)) {
            Some(map) => Err(format!("CS#{victim} alone should be stale: {map:?}")),
            None => self.expect_verdicts(1..=2),
        }
    }

    fn expect_verdicts(&mut self, count: std::ops::RangeInclusive<usize>) -> Result<(), String> {
        let mut events = self.cluster.events()?;
        events.retain(|event| event.contains("Where possible, it is not used"));
        let victim = format!("CS#{} ", self.cluster.cs[self.victim].id);
        let is_right = count.contains(&events.len()) && events.iter().all(|event| event.starts_with(&victim));
        if is_right { Ok(()) } else { Err(format!("the victim is {victim}and the verdicts are {events:?}")) }
    }

    /// When the fault has ended, the server returns by itself.
    fn recovers(mut self) -> Result<(), String> {
        self.cluster.world.heal_all();
        self.cluster.become_whole()?;
        self.max_later_wait = MAX_WAIT;
        self.works_for(SECOND)
    }
}

pub fn disk_hangs(seed: u64) -> Result<(), String> {
    let mut guest = Guest::new(seed, DiskKind::Ssd)?;
    if seed % 3 == 2 {
        guest.becomes_reader()?;
    }
    let is_for_good = seed % 3 == 0 && guest.cluster.cs.len() > 3;
    guest.hang_disk(guest.victim, if is_for_good { 3600 * SECOND } else { FAULT_LASTS });
    guest.works_for(FAULT_LASTS)?;
    guest.expect_excluded("its disk hangs")?;
    if !is_for_good {
        return guest.recovers();
    }
    guest.cluster.configure("mds.wd.offline_tout", 6000)?;
    guest.works_for(FAULT_LASTS)?;
    let is_rebuilt = guest.maps()?.iter().all(|map| map.grant.in_sync().count() == 3);
    if is_rebuilt { Ok(()) } else { Err("the replicas on the hung disk are not replaced".into()) }
}

/// Each metadata server restarts at a new address, as by `host set-address`. Nothing else is restarted or told.
pub fn mds_change_addresses(seed: u64) -> Result<(), String> {
    let mut guest = Guest::new(seed, DiskKind::Ssd)?;
    guest.max_later_wait = MAX_WAIT;
    for turn in 0..3 {
        let nth = (seed + turn) as usize % 3;
        let cluster = &mut guest.cluster;
        cluster
            .crash(Place::Mds(nth), if guest.rng.one_in(2) { CrashKind::Process } else { CrashKind::Power });
        let addr = SocketAddr::from(([10, 9, 9, nth as u8 + 1], 2510));
        let host = cluster.world.add_host(&format!("moved{}", nth + 1), addr.ip());
        *cluster.world.disk(host) = cluster.world.disk(cluster.mds[nth]).clone();
        let mds = cluster.peers[nth].id;
        cluster.mds[nth] = host;
        cluster.peers[nth] = MdsPeer::at(mds, addr)?;
        cluster.start(Place::Mds(nth));
        guest.works_for(3 * SECOND)?;
        guest.cluster.ask(HostRequest::SetMdsAddress { mds, addr: Box::new(addr) }.into())?;
        guest.works_for(3 * SECOND)?;
    }
    // This is longer than a lease, which only a master renews.
    guest.works_for(FAULT_LASTS)?;
    guest.recovers()
}

/// The disks of two hosts hang at once. Both are named, and every chunk can be written again.
pub fn two_disks_hang(seed: u64) -> Result<(), String> {
    let mut guest = Guest::with_servers(seed, DiskKind::Ssd, 4..7)?;
    let victims = Vec::from_iter(guest.maps()?[0].grant.replicas[..2].iter().map(|replica| replica.cs));
    for server in 0..guest.cluster.cs.len() {
        if victims.contains(&guest.cluster.cs[server].id) {
            guest.hang_disk(server, 3600 * SECOND);
        }
    }
    // A chunk that had replicas on both waits for a copy.
    guest.max_wait = 4 * MAX_WAIT;
    guest.max_later_wait = 4 * MAX_WAIT;
    guest.works_for(2 * FAULT_LASTS)?;
    let mut verdicts = guest.cluster.events()?;
    verdicts.retain(|event| event.contains("makes no progress: its disk hangs"));
    let is_named = |cs| verdicts.iter().any(|event| event.starts_with(&format!("CS#{cs} ")));
    if verdicts.len() == 2 && victims.iter().all(is_named) {
        Ok(())
    } else {
        Err(format!("the victims are {victims:?}, and the verdicts {verdicts:?}"))
    }
}

/// How long the rebuild of a lost server takes beside the guest.
fn rebuild_time(seed: u64, share_percent: u64) -> Result<Duration, String> {
    let mut guest = Guest::with_servers(seed, DiskKind::Hard, 4..5)?;
    guest.settled_at = guest.cluster.world.now();
    guest.max_later_wait = MAX_WAIT;
    guest.fill_chunks()?;
    guest.cluster.configure("mds.repl.share", share_percent)?;
    guest.cluster.configure("mds.wd.offline_tout", 1000)?;
    guest.cluster.crash(Place::Cs(guest.victim), CrashKind::Process);
    let lost = guest.cluster.cs[guest.victim].id;
    let mut copying = Duration::ZERO;
    for _ in 0..6000 {
        guest.works_for(REQUEST_EVERY)?;
        let maps = guest.cluster.maps()?;
        if maps.iter().all(|map| map.grant.in_sync().filter(|replica| replica.cs != lost).count() == 3) {
            return Ok(copying);
        }
        if maps.iter().flat_map(|map| &map.grant.replicas).any(|replica| replica.role == wire::Role::Learner)
        {
            copying += REQUEST_EVERY;
        }
    }
    Err(format!("a rebuild with a share of {share_percent} % does not end"))
}

/// A rebuild ends with any share of the disks, and takes longer with a small one.
pub fn rebuild_keeps_its_share(seed: u64) -> Result<(), String> {
    let unpaced = rebuild_time(seed, 100)?;
    let paced = rebuild_time(seed, 5)?;
    if paced >= 2 * unpaced {
        Ok(())
    } else {
        Err(format!("a rebuild takes {paced:?} with a share of 5 %, and {unpaced:?} with 100 %"))
    }
}

/// A disk is a hundred times slower, under writes or under reads alone; or a port is slow.
pub fn server_is_slow(seed: u64) -> Result<(), String> {
    let is_port = seed % 3 == 0;
    let mut guest = Guest::new(seed, if is_port { DiskKind::Ssd } else { DiskKind::Hard })?;
    if seed % 3 == 2 || seed % 6 == 0 {
        guest.becomes_reader()?;
        // Clients prefer the server on their own host.
        let near = guest.cluster.cs[0].id;
        if guest.maps()?[..CHUNKS / 2].iter().any(|map| map.grant.in_sync().any(|replica| replica.cs == near))
        {
            guest.victim = 0;
        }
    }
    if is_port {
        guest
            .cluster
            .world
            .set_weather(guest.victim_ip(), Weather { delay: SECOND / 20, ..Weather::default() });
    } else {
        guest.cluster.slow_down(Place::Cs(guest.victim), 100);
    }
    // Slowness must last for several seconds of use, and reads go elsewhere meanwhile.
    let found_within = if guest.only_reads { 25 * SECOND } else { 15 * SECOND };
    guest.settled_at = guest.cluster.world.now().after(found_within);
    guest.works_for(found_within + 3 * SECOND)?;
    if is_port {
        return guest.expect_excluded("a ping to its network port takes");
    }
    // Such a disk can take three seconds for one batch of the journal, which is what a hang means.
    guest.expect_excluded("much slower").or_else(|_| guest.expect_excluded("its disk hangs"))
}

/// A port loses large packets, or all but those of the master, in one direction or in both.
pub fn port_loses_packets(seed: u64) -> Result<(), String> {
    let mut guest = Guest::new(seed, DiskKind::Ssd)?;
    let is_mtu = seed % 3 != 0;
    let others = guest.other_ips(|place| is_mtu || !matches!(place, Place::Mds(_)));
    guest.spoil_links(&others, is_mtu);
    guest.works_for(FAULT_LASTS)?;
    guest.expect_excluded(if is_mtu {
        "1400 bytes pass, and 1600 do not"
    } else {
        "reach its network port"
    })?;
    guest.recovers()
}

pub fn port_flaps(seed: u64) -> Result<(), String> {
    let mut guest = Guest::new(seed, DiskKind::Ssd)?;
    let down = Duration::from_millis(guest.rng.between(1500, 3000));
    let up = Duration::from_millis(guest.rng.between(2000, 4000));
    guest.settled_at = guest.cluster.world.now().after((down + up) * 3);
    for _ in 0..5 {
        for other in guest.other_ips(|_| true) {
            guest.cluster.world.cut(guest.victim_ip(), other);
        }
        guest.works_for(down)?;
        guest.cluster.world.heal_all();
        guest.works_for(up)?;
    }
    guest.expect_excluded("goes down again and again")?;
    guest.recovers()
}

/// The link between the victim and the client, or one other server, loses large packets or works in one direction.
pub fn one_link_is_bad(seed: u64) -> Result<(), String> {
    let mut guest = Guest::new(seed, DiskKind::Ssd)?;
    let before = guest.maps()?;
    let is_of_client = seed % 3 != 0;
    let other =
        if is_of_client { guest.cluster.ip(Place::Client(0)) } else { before[0].grant.replicas[1].addr.ip() };
    // Each pair of lanes or shards finds out by itself.
    guest.max_later_wait = MAX_WAIT;
    guest.spoil_links(&[other], seed % 2 == 1);
    guest.works_for(FAULT_LASTS)?;
    if is_of_client && guest.maps()?.iter().any(|map| map.grant.in_sync().count() < 3) {
        return Err("one client has degraded a chunk".into());
    }
    guest.expect_verdicts(0..=0)
}

/// All disks stall, a server is paused again and again, or all ports are slow: nobody is excluded.
pub fn all_stall_alike(seed: u64) -> Result<(), String> {
    let mut guest = Guest::new(seed, DiskKind::Ssd)?;
    guest.max_wait = 2 * MAX_WAIT;
    guest.max_later_wait = 2 * MAX_WAIT;
    for _ in 0..2 {
        for server in 0..guest.cluster.cs.len() {
            let jitter = Duration::from_millis(guest.rng.below(500));
            let ip = guest.cluster.ip(Place::Cs(server));
            match seed % 3 {
                0 => {
                    guest.cluster.world.set_weather(ip, Weather { delay: SECOND / 20, ..Weather::default() })
                }
                1 => guest.hang_disk(server, 5 * SECOND + jitter),
                _ if server == guest.victim => guest.cluster.pause(Place::Cs(server), SECOND + 3 * jitter),
                _ => {}
            }
        }
        guest.works_for(8 * SECOND)?;
    }
    guest.expect_verdicts(0..=0)
}
