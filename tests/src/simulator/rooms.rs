//! Two rooms with two replicas in each (docs/internals/sites.md). Server `n` is in room `n % 2`.

use super::Options;
use super::cluster::Cluster;
use super::full_cluster::{QUIET, require, restart_master};
use super::lanes::LanedClient;
use super::placement::create;
use super::plan::{DiskKind, NetKind, Place, Plan};
use client::{Call, WriteHow};
use engine::CsShard;
use shards::Buf;
use shards::sim::{CrashKind, HostId, Weather};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;
use wire::mds_api::{ChunkMap, LeaseMode, MdsReply, MdsRequest};
use wire::{BLOCK_BYTES, CsId, FileId, ROOT};

const SERVERS: usize = 6;
const CHUNKS: usize = 8;
const CHUNK_BYTES: usize = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);

struct Guest {
    cluster: Cluster,
    /// One in each room, on hosts without servers.
    clients: [HostId; 2],
    room: usize,
    file: FileId,
    /// The byte that fills the first block of each chunk.
    contents: Vec<u8>,
}

impl Guest {
    /// It has written its chunks in this room.
    fn new(seed: u64, room: usize) -> Result<Guest, String> {
        Guest::on_hosts(seed, room, &Vec::from_iter(0..SERVERS))
    }

    /// `hosts`: that of each server.
    fn on_hosts(seed: u64, room: usize, hosts: &[usize]) -> Result<Guest, String> {
        let options = Options::default();
        let mut shape = Plan::of_seed(1, options.chaos).shape;
        (shape.mds, shape.cs, shape.shards, shape.bad_disk, shape.drift_ppm) = (3, hosts.len(), 1, None, 0);
        (shape.disks, shape.net, shape.lanes) = (DiskKind::Ssd, NetKind::Fast, Some(2));
        let mut cluster = Cluster::new(seed, &shape, &options);
        (cluster.rooms, cluster.domains.hosts) = (2, hosts.to_vec());
        cluster.set_up_servers()?;
        cluster.configure("mds.lease.timeout", 10_000)?;
        for (name, value) in [("replicas", "4:2"), ("failure-domain", "room"), ("per-domain", "2")] {
            cluster.ask(MdsRequest::SetPolicy {
                file: ROOT,
                name: name.into(),
                value: value.into(),
                recursive: false,
            })?;
        }
        let file = create(&mut cluster, "disk")?;
        cluster.admin("close", |done| Call::Close { file, mode: LeaseMode::Write, done })?;
        let clients = [0, 1].map(|n| {
            let client = cluster.world.add_host(&format!("guest{n}"), IpAddr::from([10, 0, 9, n + 1]));
            let core = cluster.client(&format!("guest{n}"), cluster.admin_key()).in_room(&format!("room{n}"));
            cluster.world.start(client, LanedClient::new(core, 2));
            client
        });
        cluster.run_for(SECOND)?;
        cluster.client_does(clients[room], "open", |done| Call::Open {
            file,
            mode: LeaseMode::Write,
            done,
        })?;
        let mut guest = Guest { cluster, clients, room, file, contents: Vec::new() };
        guest.grow()?;
        Ok(guest)
    }

    fn grow(&mut self) -> Result<(), String> {
        let first = self.contents.len();
        self.contents.resize(first + CHUNKS, 0);
        (first..first + CHUNKS).rev().try_for_each(|index| self.write(index))
    }

    fn write(&mut self, index: usize) -> Result<(), String> {
        self.contents[index] = self.contents[index].wrapping_add(1);
        let (file, offset) = (self.file, (index * CHUNK_BYTES) as u64);
        let data = Buf::from_slice(&[self.contents[index]; BLOCK_BYTES]);
        let write = |done| Call::Write { file, offset, data, how: WriteHow::default(), done };
        self.cluster.client_does(self.clients[self.room], "write", write)
    }

    fn read_all(&mut self) -> Result<(), String> {
        for (index, byte) in self.contents.iter().enumerate() {
            let (file, offset) = (self.file, (index * CHUNK_BYTES) as u64);
            let read = |done| Call::Read { file, offset, len: BLOCK_BYTES, done };
            if self.cluster.client_does(self.clients[self.room], "read", read)?[..] != [*byte; BLOCK_BYTES] {
                return Err(format!("chunk {index} has other data than was written"));
            }
        }
        Ok(())
    }

    fn maps(&mut self) -> Result<Vec<ChunkMap>, String> {
        match self.cluster.ask(MdsRequest::Map {
            file: self.file,
            first: 0,
            count: self.contents.len() as u32,
        })? {
            MdsReply::Maps { chunks } => Ok(chunks),
            other => Err(format!("map: {other:?}")),
        }
    }

    fn server(&self, cs: CsId) -> usize {
        self.cluster
            .cs
            .iter()
            .position(|server| server.id == cs)
            .expect("maps name the servers of the cluster")
    }

    /// Whether its room leads all chunks but the first, which the administrator has allocated.
    fn leads(&mut self) -> Result<bool, String> {
        Ok(self.maps()?[1..].iter().all(|map| self.server(map.grant.replicas[0].cs) % 2 == self.room))
    }

    fn expect_in_sync(&mut self, wanted: [usize; 2]) -> Result<(), String> {
        for map in self.maps()? {
            let found =
                [0, 1].map(|room| map.grant.in_sync().filter(|r| self.server(r.cs) % 2 == room).count());
            if found != wanted {
                return Err(format!("the rooms have {found:?} replicas, not {wanted:?}: {map:?}"));
            }
        }
        Ok(())
    }

    /// The chunks that are in sync on one host only.
    fn on_one_host(&mut self) -> Result<usize, String> {
        let maps = self.maps()?;
        let hosts = |map: &ChunkMap| {
            BTreeSet::from_iter(map.grant.in_sync().map(|r| self.cluster.domains.host_of(self.server(r.cs))))
        };
        Ok(maps.iter().filter(|map| hosts(map).len() == 1).count())
    }

    /// Reads all chunks so many times. At most `most` reads go to the other room, or are sent twice.
    fn expect_reads(&mut self, rounds: usize, most: u64) -> Result<(), String> {
        let rooms = [self.room, 1 - self.room];
        let before = [0, 1].map(|room| self.reads_in(room));
        for _ in 0..rounds {
            self.read_all()?;
            self.cluster.run_for(SECOND / 20)?;
        }
        let [near, far] = rooms.map(|room| self.reads_in(room) - before[room]);
        let reads = (rounds * self.contents.len()) as u64;
        if far > most || near + far > reads + most {
            return Err(format!("of {reads} reads, {near} were sent to this room and {far} to the other"));
        }
        Ok(())
    }

    fn reads_in(&self, room: usize) -> u64 {
        let shards = self.cluster.cs.iter().skip(room).step_by(2).flat_map(|server| &server.hosts);
        shards
            .filter_map(|host| self.cluster.world.node::<CsShard>(*host))
            .map(|shard| shard.stats().reads)
            .sum()
    }
}

/// A guest moves to a room that is 5 to 10 ms away from its primaries. Only its first reads of each chunk cross the link,
/// the lead follows it, and no server is called slow.
pub fn guest_stays_in_its_room(seed: u64) -> Result<(), String> {
    let mut guest = Guest::new(seed, 1)?;
    if !guest.leads()? {
        return Err("new chunks are led from the other room".into());
    }
    let (file, mode) = (guest.file, LeaseMode::Write);
    guest.cluster.client_does(guest.clients[1], "close", |done| Call::Close { file, mode, done })?;
    guest.cluster.client_does(guest.clients[0], "open", |done| Call::Open { file, mode, done })?;
    guest.room = 0;
    // Each lane first asks the primary, and again while the secondaries await a watermark. Without a delay no hedged read
    // helps a client that ignores the rooms.
    guest.expect_reads(25, 8 * CHUNKS as u64)?;
    let delay = Duration::from_micros(2500 + seed % 2 * 2500);
    for n in (1..SERVERS).step_by(2) {
        guest
            .cluster
            .world
            .set_weather(guest.cluster.ip(Place::Cs(n)), Weather { delay, ..Weather::default() });
    }
    guest.expect_reads(50, 2 * CHUNKS as u64)?;
    for nth in 0..80 {
        guest.write(nth % CHUNKS)?;
        guest.cluster.run_for(SECOND / 4)?;
    }
    if !guest.leads()? || guest.cluster.slow_rests()? > 0 {
        return Err(format!("the lead is not in the room, or a server counts as slow: {:?}", guest.maps()?));
    }
    guest.expect_in_sync([2, 2])?;
    guest.read_all()
}

/// While a room is down, old and new chunks have two replicas, also after a disk of the other room has died.
pub fn room_is_not_filled(seed: u64) -> Result<(), String> {
    let mut guest = Guest::new(seed, 0)?;
    guest.cluster.configure("mds.wd.max_offline_cs_hosts", 9)?;
    let lost = || (1..SERVERS).step_by(2).map(Place::Cs);
    lost().for_each(|server| _ = guest.cluster.crash(server, CrashKind::Power));
    guest.cluster.run_for(12 * SECOND)?;
    guest.grow()?;
    guest.expect_in_sync([2, 0])?;
    let disk = Place::Cs(2 * (seed as usize % 3));
    guest.cluster.crash(disk, CrashKind::Power);
    (0..2 * CHUNKS).try_for_each(|index| guest.write(index))?;
    guest.cluster.start(disk);
    guest.cluster.run_for(3 * SECOND)?;
    guest.expect_in_sync([2, 0])?;
    lost().for_each(|server| guest.cluster.start(server));
    let is_whole = |stat: &wire::mds_api::ClusterStat| {
        stat.chunks.healthy == 2 * CHUNKS as u64 && stat.chunks.overcommitted == 0
    };
    guest.cluster.until("both rooms to have all chunks", 60 * SECOND, is_whole)?;
    guest.expect_in_sync([2, 2])?;
    guest.read_all()
}

/// While a room is down, one of the two hosts of the other one restarts. The chunks get both hosts back and come to rest,
/// and in the end they have both rooms again.
pub fn last_room_is_repaired(seed: u64) -> Result<(), String> {
    let mut guest = Guest::on_hosts(seed, 0, &[0, 2, 0, 2, 1, 3, 1, 3])?;
    // A pause of rebuilds must not keep chunks on one host either.
    guest.cluster.configure("mds.wd.max_offline_cs_hosts", if seed % 4 < 2 { 9 } else { 1 })?;
    (2..4).for_each(|host| guest.cluster.switch_off(host));
    guest.cluster.run_for(12 * SECOND)?;
    guest.grow()?;
    guest.cluster.switch_off(seed as usize % 2);
    (0..2 * CHUNKS).try_for_each(|index| guest.write(index))?;
    require(guest.on_one_host()? == 2 * CHUNKS, "writes have gone on without a second replica")?;
    guest.cluster.switch_on(seed as usize % 2);
    if seed % 3 == 0 {
        restart_master(&mut guest.cluster);
    }
    guest.cluster.run_for(QUIET)?;
    require(guest.on_one_host()? == 0, "chunks stay on one host of the last room")?;
    guest.expect_in_sync([2, 0])?;
    let epochs = |maps: Vec<ChunkMap>| Vec::from_iter(maps.iter().map(|map| map.epoch));
    let before = epochs(guest.maps()?);
    guest.cluster.run_for(QUIET)?;
    require(epochs(guest.maps()?) == before, "replica sets of the last room keep changing")?;
    (2..4).for_each(|host| guest.cluster.switch_on(host));
    let is_whole = |stat: &wire::mds_api::ClusterStat| {
        stat.chunks.healthy == 2 * CHUNKS as u64 && stat.chunks.overcommitted == 0
    };
    guest.cluster.until("both rooms to have all chunks", 60 * SECOND, is_whole)?;
    guest.expect_in_sync([2, 2])?;
    guest.read_all()
}
