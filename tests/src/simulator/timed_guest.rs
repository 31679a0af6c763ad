//! A guest in a cluster with the default timeouts. It fails the run if a request fails, is wrong or waits too long.

use super::Options;
use super::cluster::{CLUSTER, Cluster};
use super::lanes::LanedClient;
use super::plan::{DiskKind, NetKind, Place, Plan};
use super::steady::open_alone;
use super::workload::CHUNK_BYTES;
use client::{Call, ClientConfig, ClientCore, WriteHow};
use shards::sim::{CrashKind, Rng};
use shards::{Buf, Timestamp};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;
use tracing_subscriber::filter::LevelFilter;
use wire::mds_api::{ChunkMap, LeaseMode, MdsReply, MdsRequest};
use wire::{BLOCK_BYTES, FileId, ROOT};

pub const SECOND: Duration = Duration::from_secs(1);
/// No request waits longer for a single fault.
pub const MAX_WAIT: Duration = Duration::from_secs(5);
/// Nor longer than this, if it begins when the fault has lasted for [`SETTLED_AFTER`].
const MAX_LATER_WAIT: Duration = Duration::from_millis(500);
const SETTLED_AFTER: Duration = Duration::from_secs(10);
pub const REQUEST_EVERY: Duration = Duration::from_millis(50);
pub const CHUNKS: usize = 12;
const MTU: usize = 1500;

/// The first block of a chunk, which has one request at a time.
#[derive(Default)]
struct Block {
    byte: u8,
    /// When it began, and whether it has returned the right data.
    request: Option<(Timestamp, Receiver<client::Result<bool>>)>,
}

pub struct Guest {
    pub cluster: Cluster,
    pub rng: Rng,
    file: FileId,
    blocks: [Block; CHUNKS],
    /// The primary of the first chunk.
    pub victim: usize,
    pub only_reads: bool,
    pub uses_one_chunk: bool,
    /// Until then only half of the chunks are used, so that the others meet the fault late, with old maps.
    pub settled_at: Timestamp,
    pub max_wait: Duration,
    pub max_later_wait: Duration,
}

fn replace_client(cluster: &mut Cluster, rng: &mut Rng) {
    cluster.crash(Place::Client(0), CrashKind::Process);
    let mds = cluster.peers.iter().map(|peer| peer.addr).collect();
    let core = ClientCore::new(ClientConfig::new(CLUSTER, cluster.client_key(0), mds));
    cluster.world.start(cluster.clients[0], LanedClient::new(core, 1 + rng.below(2) as usize));
}

impl Guest {
    pub fn new(seed: u64, disks: DiskKind) -> Result<Guest, String> {
        Guest::with_servers(seed, disks, 3..6)
    }

    pub fn with_servers(seed: u64, disks: DiskKind, servers: Range<u64>) -> Result<Guest, String> {
        Guest::in_rooms(seed, disks, servers, 1)
    }

    /// With several rooms, these are the failure domains.
    pub fn in_rooms(seed: u64, disks: DiskKind, servers: Range<u64>, rooms: usize) -> Result<Guest, String> {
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
        cluster.slow_after = 10 * SECOND;
        cluster.rooms = rooms;
        open_alone(&mut cluster)?;
        if rooms > 1 {
            let (name, value) = ("failure-domain".into(), "room".into());
            cluster.ask(MdsRequest::SetPolicy { file: ROOT, name, value, recursive: false })?;
        }
        cluster.configure("net.silence.timeout", wire::SILENCE_TIMEOUT.as_millis() as u64)?;
        cluster.configure("mds.lease.timeout", 10_000)?;
        cluster.configure("mds.wd.slow_tout", 60_000)?;
        cluster.configure("mds.wd.offline_tout", 300_000)?;
        replace_client(&mut cluster, &mut rng);
        let host = cluster.clients[0];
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
            uses_one_chunk: false,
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
    pub fn becomes_reader(&mut self) -> Result<(), String> {
        self.only_reads = true;
        self.rests()?;
        self.opens(LeaseMode::Read)
    }

    /// It starts again with a new client, which has no connection to any chunk server.
    pub fn restarts(&mut self) -> Result<(), String> {
        self.rests()?;
        replace_client(&mut self.cluster, &mut self.rng);
        self.opens(LeaseMode::Write)
    }

    /// It starts again at this address, whose last byte says which servers are on its host.
    pub fn moves_to(&mut self, ip: IpAddr) -> Result<(), String> {
        self.rests()?;
        self.cluster.crash(Place::Client(0), CrashKind::Process);
        self.cluster.clients[0] = self.cluster.world.add_host("guest", ip);
        replace_client(&mut self.cluster, &mut self.rng);
        // Twice, as after its creation: `rests` closes both.
        (0..2).try_for_each(|_| self.opens(LeaseMode::Write))?;
        self.works_for(SECOND)
    }

    /// Closes the file, and lets the servers become idle.
    fn rests(&mut self) -> Result<(), String> {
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
        Ok(())
    }

    fn opens(&mut self, mode: LeaseMode) -> Result<(), String> {
        let open = |done| Call::Open { file: self.file, mode, done };
        self.cluster.client_does(self.cluster.clients[0], "open", open).map(drop)
    }

    /// Writes all blocks behind the first one of each chunk, and of more chunks than a shard copies at a time.
    pub fn fill_chunks(&mut self) -> Result<(), String> {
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

    pub fn maps(&mut self) -> Result<Vec<ChunkMap>, String> {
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

    pub fn works_for(&mut self, time: Duration) -> Result<(), String> {
        for _ in 0..time.as_millis() / REQUEST_EVERY.as_millis() {
            self.cluster.run_for(REQUEST_EVERY)?;
            self.check_requests()?;
            let used = if self.cluster.world.now() < self.settled_at { CHUNKS / 2 } else { CHUNKS };
            let chunk = if self.uses_one_chunk { 0 } else { self.rng.below(used as u64) as usize };
            let writes = !self.only_reads && self.rng.one_in(2);
            if self.blocks[chunk].request.is_none() {
                self.begin(chunk, writes);
            }
        }
        Ok(())
    }

    /// Keeps a read of each chunk in flight.
    pub fn floods_for(&mut self, time: Duration) -> Result<(), String> {
        for _ in 0..time.as_millis() {
            self.cluster.run_for(Duration::from_millis(1))?;
            self.check_requests()?;
            for chunk in 0..CHUNKS {
                if self.blocks[chunk].request.is_none() {
                    self.begin(chunk, false);
                }
            }
        }
        Ok(())
    }

    fn check_requests(&mut self) -> Result<(), String> {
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
                    return Err(format!("a request to chunk {chunk} has waited for {bound:?} at {now:?}"));
                }
            }
        }
        Ok(())
    }

    pub fn victim_ip(&self) -> IpAddr {
        self.cluster.ip(Place::Cs(self.victim))
    }

    pub fn other_ips(&self, is_chosen: impl Fn(&Place) -> bool) -> Vec<IpAddr> {
        let others = self.cluster.places().into_iter().filter(|place| *place != Place::Cs(self.victim));
        others.filter(is_chosen).map(|place| self.cluster.ip(place)).collect()
    }

    /// Spoils the links of the victim to these addresses, in the same direction for all.
    pub fn spoil_links(&mut self, others: &[IpAddr], only_large_packets: bool) {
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

    pub fn hang_disk(&mut self, server: usize, time: Duration) {
        self.cluster.cs[server].hosts.iter().for_each(|host| self.cluster.world.hang_disk(*host, time));
    }

    /// The victim is in no set, all other replicas are in theirs, and `health` has this text.
    pub fn expect_excluded(&mut self, cause: &str) -> Result<(), String> {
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

    pub fn expect_verdicts(&mut self, count: std::ops::RangeInclusive<usize>) -> Result<(), String> {
        let mut events = self.cluster.events()?;
        events.retain(|event| event.contains("Where possible, it is not used"));
        let victim = format!("CS#{} ", self.cluster.cs[self.victim].id);
        let is_right = count.contains(&events.len()) && events.iter().all(|event| event.starts_with(&victim));
        if is_right { Ok(()) } else { Err(format!("the victim is {victim}and the verdicts are {events:?}")) }
    }

    /// When the fault has ended, the server returns by itself.
    pub fn recovers(&mut self) -> Result<(), String> {
        self.cluster.world.heal_all();
        self.cluster.become_whole()?;
        self.max_later_wait = MAX_WAIT;
        self.works_for(SECOND)
    }
}
