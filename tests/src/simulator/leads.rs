//! Scenarios in which a guest moves between three hosts with a chunk server each, and the lead of its disk follows
//! (docs/internals/placement.md).

use super::cluster::Cluster;
use super::lanes::LanedClient;
use super::placement::{cluster_of, create};
use super::plan::Place;
use client::{Call, ClientCore, Done, WriteHow};
use engine::CsShard;
use mds::MdsNode;
use shards::Buf;
use shards::sim::{CrashKind, HostId, Rng};
use std::net::IpAddr;
use std::sync::mpsc::channel;
use std::time::Duration;
use wire::mds_api::{ChunkMap, LeaseMode, MdsReply, MdsRequest};
use wire::{BLOCK_BYTES, ClientId, FileId, ROOT};

const HOSTS: usize = 3;
/// The number of a fourth host, which has no chunk server.
const DISKLESS: usize = HOSTS;
const CHUNKS: usize = 16;
const CHUNK_BYTES: usize = 1 << 20;
/// Writes in flight at once, each to another chunk.
const DEPTH: usize = 4;
const LIGHT: Duration = Duration::from_millis(400);
const BUSY: Duration = Duration::from_millis(2);

struct Guest {
    cluster: Cluster,
    /// One on each host.
    clients: Vec<HostId>,
    host: usize,
    file: FileId,
    /// The byte that fills the first block of each chunk.
    contents: [u8; CHUNKS],
    rng: Rng,
}

impl Guest {
    /// The guest has written all its chunks on the first host.
    fn new(seed: u64) -> Result<Guest, String> {
        let mut cluster = cluster_of(seed, HOSTS, 1 << 30)?;
        cluster.configure("mds.lease.timeout", 10_000)?;
        let file = create(&mut cluster, "disk")?;
        cluster.admin("close", |done| Call::Close { file, mode: LeaseMode::Write, done })?;
        cluster.shape.lanes = Some(3);
        let mut clients = Vec::new();
        for n in 1..=DISKLESS as u8 + 1 {
            let client = cluster.world.add_host(&format!("guest{n}"), IpAddr::from([10, 0, 9, n]));
            let core = cluster.client(&format!("host{n}"), cluster.admin_key());
            cluster.world.start(client, LanedClient::new(core, 3));
            cluster.client_does(client, "first contact", |done| Call::Ready { done })?;
            clients.push(client);
        }
        cluster.client_does(clients[0], "open", |done| Call::Open { file, mode: LeaseMode::Write, done })?;
        let rng = cluster.world.rng().fork();
        let mut guest = Guest { cluster, clients, host: 0, file, contents: [0; CHUNKS], rng };
        (0..CHUNKS).rev().try_for_each(|index| guest.write(&[index]))?;
        Ok(guest)
    }

    fn call<T: Send + 'static>(
        &mut self,
        what: &str,
        call: impl FnOnce(Done<T>) -> Call,
    ) -> Result<T, String> {
        self.cluster.client_does(self.clients[self.host], what, call)
    }

    fn move_to(&mut self, host: usize) -> Result<(), String> {
        let file = self.file;
        self.call("close", |done| Call::Close { file, mode: LeaseMode::Write, done })?;
        self.host = host;
        self.call("open", |done| Call::Open { file, mode: LeaseMode::Write, done }).map(drop)
    }

    /// Writes to these chunks at once, and reads them back.
    fn write(&mut self, indexes: &[usize]) -> Result<(), String> {
        let (tell, hear) = channel();
        for &index in indexes {
            self.contents[index] = self.contents[index].wrapping_add(1);
            let tell = tell.clone();
            let write = Call::Write {
                file: self.file,
                offset: (index * CHUNK_BYTES) as u64,
                data: Buf::from_slice(&[self.contents[index]; BLOCK_BYTES]),
                how: WriteHow::default(),
                done: Box::new(move |result| drop(tell.send(result))),
            };
            self.cluster.world.message::<ClientCore>(self.clients[self.host], write);
        }
        let mut results = Vec::new();
        while results.len() < indexes.len() {
            self.cluster.step()?;
            results.extend(hear.try_iter());
        }
        results.into_iter().collect::<client::Result<()>>().map_err(|why| format!("write: {why}"))?;
        indexes.iter().try_for_each(|index| self.verify(*index))
    }

    fn verify(&mut self, index: usize) -> Result<(), String> {
        let file = self.file;
        let offset = (index * CHUNK_BYTES) as u64;
        let read = self.call("read", |done| Call::Read { file, offset, len: BLOCK_BYTES, done })?;
        let byte = self.contents[index];
        if read[..] != [byte; BLOCK_BYTES] {
            return Err(format!("chunk {index} holds {:?} in the place of {byte}", read.first()));
        }
        Ok(())
    }

    fn work(&mut self, ms: u64, pause: Duration) -> Result<(), String> {
        let until = self.cluster.world.now().after(Duration::from_millis(ms));
        while self.cluster.world.now() < until {
            let first = self.rng.below(CHUNKS as u64) as usize;
            self.write(&(first..first + DEPTH).map(|n| n % CHUNKS).collect::<Vec<_>>())?;
            self.cluster.run_for(pause)?;
        }
        Ok(())
    }

    fn maps(&mut self) -> Result<Vec<ChunkMap>, String> {
        match self.cluster.ask(MdsRequest::Map { file: self.file, first: 0, count: CHUNKS as u32 })? {
            MdsReply::Maps { chunks } => Ok(chunks),
            other => Err(format!("map: {other:?}")),
        }
    }

    /// Works until the guest's host leads this many chunks, for at most a minute.
    fn work_until_it_leads(&mut self, chunks: usize) -> Result<(), String> {
        let local = self.cluster.cs[self.host].id;
        let is_local = |map: &&ChunkMap| map.grant.primary().is_some_and(|primary| primary.cs == local);
        let until = self.cluster.world.now().after(Duration::from_secs(60));
        while self.maps()?.iter().filter(is_local).count() < chunks {
            if self.cluster.world.now() > until {
                return Err(format!("the lead does not follow to CS#{local}: {:?}", self.maps()?));
            }
            self.work(1, LIGHT)?;
        }
        Ok(())
    }

    /// The writes that the servers of other hosts have taken as primaries.
    fn remote_writes(&self) -> u64 {
        let others = (0..HOSTS).filter(|n| *n != self.host).map(|n| self.cluster.cs[n].hosts[0]);
        others
            .filter_map(|host| self.cluster.world.node::<CsShard>(host))
            .map(|shard| shard.stats().writes)
            .sum()
    }

    fn active_here(&self) -> usize {
        let shard = self.cluster.world.node::<CsShard>(self.cluster.cs[self.host].hosts[0]);
        shard.map_or(0, |shard| shard.active_chunks().count())
    }

    fn finish(mut self) -> Result<(), String> {
        self.cluster.become_whole()?;
        (0..CHUNKS).try_for_each(|index| self.verify(index))?;
        self.cluster.replicas_are_equal()?;
        self.cluster.nobody_is_outdated_in_vain()
    }
}

/// A host without disks changes nothing. On one with a replica all writes become local, and the guest need not ask for
/// the new maps. The chunks that it shares with a clone keep their primary.
pub fn lead_follows_writer(seed: u64) -> Result<(), String> {
    let mut guest = Guest::new(seed)?;
    let before = guest.maps()?;
    guest.move_to(DISKLESS)?;
    guest.work(20_000, LIGHT)?;
    if guest.maps()? != before {
        return Err("a writer without disks has changed replica sets".into());
    }

    guest.move_to(1)?;
    guest.work_until_it_leads(CHUNKS)?;
    if guest.active_here() > 2 * DEPTH {
        return Err("the new primary has activated chunks that nobody has asked for".into());
    }
    let remote = guest.remote_writes();
    guest.work(5000, LIGHT)?;
    let refreshes = guest.call("stats", |done| Call::Stats { done })?.refreshes;
    if guest.remote_writes() > remote || refreshes > DEPTH as u64 {
        return Err(format!("{} remote writes, and {refreshes} refreshes", guest.remote_writes() - remote));
    }

    guest.move_to(2)?;
    let clone = MdsRequest::Clone {
        client: ClientId::default(),
        file: guest.file,
        parent: ROOT,
        name: "clone".into(),
    };
    while guest.cluster.ask(clone.clone()).is_err() {
        guest.cluster.run_for(Duration::from_millis(50))?;
    }
    let shared = guest.maps()?;
    // The guest keeps to two chunks, so that no others are forked ahead.
    for _ in 0..35 {
        guest.write(&[0, 1])?;
        guest.cluster.run_for(Duration::from_secs(1))?;
    }
    let maps = guest.maps()?;
    let local = Some(guest.cluster.cs[2].id);
    if maps[2..] != shared[2..] || maps[..2].iter().any(|map| map.grant.primary().map(|r| r.cs) != local) {
        return Err(format!("the forks alone should have followed: {maps:?}"));
    }
    guest.finish()
}

/// The leads move under a busy guest, while the master, the old primary or the new one loses its power.
pub fn lead_moves_amid_faults(seed: u64) -> Result<(), String> {
    let mut guest = Guest::new(seed)?;
    guest.cluster.configure("mds.lead.max_rate", 8)?;
    guest.move_to(1)?;
    guest.work_until_it_leads(2)?;
    let ms = guest.rng.between(300, 900);
    guest.work(ms, BUSY)?;
    let cluster = &mut guest.cluster;
    let is_master =
        |n: &usize| cluster.world.node::<MdsNode>(cluster.mds[*n]).is_some_and(MdsNode::is_master);
    let master = (0..3).find(is_master).ok_or("there is no master")?;
    let victim = [Place::Mds(master), Place::Cs(0), Place::Cs(1)][seed as usize % 3];
    cluster.crash(victim, CrashKind::Power);
    guest.work(3000, LIGHT)?;
    guest.cluster.start(victim);
    guest.work_until_it_leads(CHUNKS)?;
    guest.finish()
}

/// Two hosts write in turns that are long enough for the lead to follow once, and then no more.
pub fn lead_rests_between_writers(seed: u64) -> Result<(), String> {
    let mut guest = Guest::new(seed)?;
    guest.move_to(1)?;
    guest.work_until_it_leads(CHUNKS)?;
    let before = guest.maps()?;
    for host in [2, 1, 2] {
        guest.move_to(host)?;
        guest.work(18_000, LIGHT)?;
    }
    if guest.maps()? != before {
        return Err("the lead goes back and forth".into());
    }
    guest.work_until_it_leads(CHUNKS)?;
    guest.finish()
}
