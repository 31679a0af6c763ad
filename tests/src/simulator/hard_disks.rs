//! Chunk servers with hard disks and journals on SSDs, and a guest that writes faster than these disks can follow
//! (docs/internals/writeback.md). Its writes never stop, its neighbour does not wait for them, no replica is dropped, and
//! after a power failure the servers work again long before their journals are empty. Forks of other files do not
//! wait for its backlog either.

use super::cluster::{CLUSTER, Cluster};
use super::mds_disks::at_rest_with;
use super::plan::Place;
use super::workload::CHUNK_BYTES;
use client::{Call, ClientConfig, ClientCore, WriteHow};
use engine::journal_move::JournalMove;
use engine::store::Store;
use engine::{CsShard, CsShardConfig};
use shards::sim::{CrashKind, HardDisk, Rng};
use shards::{BLOCK_BYTES, Buf, Timestamp};
use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;
use wire::mds_api::MdsRequest;
use wire::{ClientId, FileId, ROOT};

const JOURNAL: &str = "ssd/journal";
const JOURNAL_BYTES: u64 = 32 << 20;
const CHUNKS: u64 = 48;
const CHUNK_BLOCKS: u64 = CHUNK_BYTES / BLOCK_BYTES as u64;
const FLOOD_DEPTH: usize = 32;
const FLOOD_FOR: Duration = Duration::from_secs(45);
const NEIGHBOUR_WRITES_EVERY: Duration = Duration::from_millis(200);

const MAX_NEIGHBOUR_WAIT: Duration = Duration::from_millis(200);
const MAX_STOP: Duration = Duration::from_secs(1);
/// The backlog is then about 25 s.
const MAX_RESTART: Duration = Duration::from_secs(12);
/// The rest of one checkpoint, and a short one.
const MAX_FORK_WAIT: Duration = Duration::from_secs(7);
/// From the failure of a disk to its exclusion.
const MAX_DETECTION: Duration = Duration::from_secs(15);

/// The block of a write, its value, when it began, and its result.
type Ended = (u64, u8, Timestamp, client::Result<()>);

struct Guest {
    file: FileId,
    /// Blocks are written at most once at a time, so that their values are known.
    busy: Vec<u64>,
    acknowledged: BTreeMap<u64, u8>,
    tell: Sender<Ended>,
    ended: Receiver<Ended>,
}

impl Guest {
    /// All chunks of its disk exist.
    fn new(cluster: &mut Cluster, name: &str) -> Result<Guest, String> {
        let (parent, name, mode, exclusive, may_wait) = (ROOT, name.into(), 0o600, true, false);
        let create = |done| Call::Create { parent, name, mode, uid: 0, gid: 0, exclusive, may_wait, done };
        let file = cluster.client_does(cluster.clients[0], "create", create)?.handle.file;
        let (tell, ended) = channel();
        let mut guest = Guest { file, busy: Vec::new(), acknowledged: BTreeMap::new(), tell, ended };
        for chunk in (1..=CHUNKS).rev() {
            guest.write_and_wait(cluster, chunk * CHUNK_BLOCKS - 1, 1)?;
        }
        Ok(guest)
    }

    fn write(&mut self, cluster: &mut Cluster, block: u64, value: u8) {
        let (tell, began) = (self.tell.clone(), cluster.world.now());
        let done = Box::new(move |result| _ = tell.send((block, value, began, result)));
        let (offset, data) = (block * BLOCK_BYTES as u64, Buf::from_slice(&[value; BLOCK_BYTES]));
        let call = Call::Write { file: self.file, offset, data, how: WriteHow::default(), done };
        cluster.world.message::<ClientCore>(cluster.clients[0], call);
        self.busy.push(block);
    }

    /// Returns how long that has taken.
    fn write_and_wait(&mut self, cluster: &mut Cluster, block: u64, value: u8) -> Result<Duration, String> {
        self.write(cluster, block, value);
        loop {
            match self.next_latency(cluster)? {
                Some(took) => return Ok(took),
                None => cluster.step()?,
            };
        }
    }

    fn write_anywhere(&mut self, cluster: &mut Cluster, rng: &mut Rng) {
        let block = rng.below(CHUNKS * CHUNK_BLOCKS);
        if !self.busy.contains(&block) {
            self.write(cluster, block, 1 + rng.below(255) as u8);
        }
    }

    /// How long a write has taken that has just ended.
    fn next_latency(&mut self, cluster: &Cluster) -> Result<Option<Duration>, String> {
        let Ok((block, value, began, result)) = self.ended.try_recv() else { return Ok(None) };
        result.map_err(|why| format!("a write fails: {why}"))?;
        self.busy.retain(|busy| *busy != block);
        self.acknowledged.insert(block, value);
        Ok(Some(cluster.world.now().since(began)))
    }

    fn check_chunk(&self, cluster: &mut Cluster, chunk: u64) -> Result<(), String> {
        let (file, offset, len) = (self.file, chunk * CHUNK_BYTES, CHUNK_BYTES as usize);
        let read =
            cluster.client_does(cluster.clients[0], "read", |done| Call::Read { file, offset, len, done })?;
        for (block, bytes) in (chunk * CHUNK_BLOCKS..).zip(read.chunks(BLOCK_BYTES)) {
            let value = self.acknowledged.get(&block).copied().unwrap_or(0);
            if bytes != [value; BLOCK_BYTES] {
                return Err(format!("block {block} of file {file} has {}, not {value}", bytes[0]));
            }
        }
        if read.len() == len { Ok(()) } else { Err(format!("chunk {chunk} of file {file} is short")) }
    }
}

/// With the sizes and times of a real server.
fn start_server(cluster: &mut Cluster, n: usize) {
    cluster.cs[n].incarnation += 1;
    let mut config = CsShardConfig { slow_after: Duration::from_secs(10), ..cluster.cs_config(n, 0) };
    config.store.journal_path = JOURNAL.into();
    (config.store.overlay_bytes, config.store.map_cache_bytes) = (8 << 20, 1 << 20);
    cluster.world.start(cluster.cs[n].hosts[0], CsShard::new(config));
}

fn hard_disk(seek_ms: u64) -> HardDisk {
    HardDisk::new(Duration::from_millis(seek_ms), 150, |path| path.starts_with("ssd/"))
}

/// With odd seeds only one server has a hard disk, so that the others wait for it.
fn cluster_with_hard_disks(seed: u64) -> Result<Cluster, String> {
    let mut cluster = at_rest_with(seed)?.0;
    for n in 0..3 {
        let host = cluster.cs[n].hosts[0];
        cluster.crash(Place::Cs(n), CrashKind::Process);
        let store = cluster.cs_config(n, 0).store;
        cluster.world.start(host, JournalMove::new(store, JOURNAL.into(), JOURNAL_BYTES));
        while cluster.world.is_up(host) {
            cluster.world.step();
        }
        cluster.world.take_stops();
        if seed.is_multiple_of(2) || seed % 3 == n as u64 {
            cluster.world.set_hard_disk(host, hard_disk(6 + seed % 5));
        }
        start_server(&mut cluster, n);
    }
    cluster.crash(Place::Client(0), CrashKind::Process);
    let mds = cluster.peers.iter().map(|peer| peer.addr).collect();
    let config = ClientConfig::new(CLUSTER, cluster.client_key(0), mds);
    cluster.world.start(cluster.clients[0], ClientCore::new(config));
    cluster.run_for(Duration::from_secs(5))?;
    Ok(cluster)
}

fn flood(
    cluster: &mut Cluster,
    flooder: &mut Guest,
    neighbour: &mut Guest,
    rng: &mut Rng,
) -> Result<(), String> {
    let began = cluster.world.now();
    let (mut last_write, mut neighbour_due) = (began, began);
    let floods = |cluster: &Cluster| cluster.world.now().since(began) < FLOOD_FOR;
    while floods(cluster) || !flooder.busy.is_empty() || !neighbour.busy.is_empty() {
        let now = cluster.world.now();
        if floods(cluster) && flooder.busy.len() < FLOOD_DEPTH {
            flooder.write_anywhere(cluster, rng);
        }
        if floods(cluster) && now >= neighbour_due {
            neighbour.write_anywhere(cluster, rng);
            neighbour_due = now.after(NEIGHBOUR_WRITES_EVERY);
        }
        cluster.step()?;
        if flooder.next_latency(cluster)?.is_some() {
            last_write = now;
        }
        if now.since(last_write) > MAX_STOP {
            return Err(format!("after {:?}, all writes stop for a second", last_write.since(began)));
        }
        if let Some(waited) = neighbour.next_latency(cluster)?.filter(|took| *took > MAX_NEIGHBOUR_WAIT) {
            return Err(format!("after {:?}, the neighbour has waited {waited:?}", now.since(began)));
        }
    }
    Ok(())
}

pub fn guest_floods_hard_disks(seed: u64) -> Result<(), String> {
    let cluster = &mut cluster_with_hard_disks(seed)?;
    let (mut flooder, mut neighbour) = (Guest::new(cluster, "flooder")?, Guest::new(cluster, "neighbour")?);
    cluster.run_for(Duration::from_secs(10))?;
    flood(cluster, &mut flooder, &mut neighbour, &mut Rng::new(seed))?;
    let health = cluster.health()?;
    if let Some(blame) =
        health.conditions.iter().find(|c| c.code == "CS_SLOW" || c.code.starts_with("CHUNKS_"))
    {
        return Err(format!("back-pressure counts as a fault: {blame:?}"));
    }

    let failed_at = cluster.world.now();
    (0..3).for_each(|n| _ = cluster.crash(Place::Cs(n), CrashKind::Power));
    (0..3).for_each(|n| start_server(cluster, n));
    neighbour.write_and_wait(cluster, 0, 2)?;
    let is_ready = |cluster: &Cluster, n: usize| {
        cluster
            .world
            .node::<CsShard>(cluster.cs[n].hosts[0])
            .and_then(CsShard::store)
            .is_some_and(Store::is_ready)
    };
    while cluster.world.now().since(failed_at) <= MAX_RESTART && !(0..3).all(|n| is_ready(cluster, n)) {
        cluster.step()?;
    }
    if cluster.world.now().since(failed_at) > MAX_RESTART {
        return Err(format!("a server is down for more than {MAX_RESTART:?} after a power failure"));
    }
    (0..CHUNKS).try_for_each(|chunk| {
        flooder.check_chunk(cluster, chunk).and_then(|()| neighbour.check_chunk(cluster, chunk))
    })
}

/// A disk that throttles writes already becomes 15 to 40 times slower. It is excluded, unless all disks do the same.
pub fn flooded_disk_fails(seed: u64) -> Result<(), String> {
    let cluster = &mut cluster_with_hard_disks(seed)?;
    cluster.configure("mds.wd.slow_tout", 60_000)?;
    cluster.configure("mds.wd.offline_tout", 300_000)?;
    let mut flooder = Guest::new(cluster, "flooder")?;
    let mut neighbour = Guest::new(cluster, "neighbour")?;
    let rng = &mut Rng::new(seed);
    flood(cluster, &mut flooder, &mut neighbour, rng)?;
    let all_fail = seed.is_multiple_of(4);
    for n in (0..3).filter(|n| all_fail || seed % 3 == *n as u64) {
        cluster.world.set_hard_disk(cluster.cs[n].hosts[0], hard_disk(150 + seed % 3 * 50));
    }
    let failed_at = cluster.world.now();
    while cluster.world.now().since(failed_at) < MAX_DETECTION {
        if flooder.busy.len() < FLOOD_DEPTH {
            flooder.write_anywhere(cluster, rng);
        }
        cluster.step()?;
        flooder.next_latency(cluster)?;
    }
    let health = cluster.health()?;
    match health.conditions.iter().find(|condition| condition.code == "CS_SLOW") {
        Some(blame) if all_fail => Err(format!("one of three equal disks is blamed: {blame:?}")),
        None if !all_fail => Err(format!("a failing disk holds up the guest for {MAX_DETECTION:?}")),
        _ => Ok(()),
    }
}

/// Each clone forks a chunk whose previous fork may still be pending.
pub fn clones_beside_a_flood(seed: u64) -> Result<(), String> {
    let cluster = &mut cluster_with_hard_disks(seed)?;
    let (mut flooder, mut neighbour) = (Guest::new(cluster, "flooder")?, Guest::new(cluster, "neighbour")?);
    (0..16).try_for_each(|block| neighbour.write_and_wait(cluster, block, 1).map(drop))?;
    flood(cluster, &mut flooder, &mut neighbour, &mut Rng::new(seed))?;
    for day in 0..3 {
        let (client, file, began) = (ClientId::default(), neighbour.file, cluster.world.now());
        // It is refused until the writer has paused.
        while let Err(why) =
            cluster.ask(MdsRequest::Clone { client, file, parent: ROOT, name: format!("day{day}") })
        {
            if cluster.world.now().since(began) > MAX_FORK_WAIT {
                return Err(why);
            }
            cluster.run_for(Duration::from_millis(20))?;
        }
        neighbour.write_and_wait(cluster, day, 2)?;
        if cluster.world.now().since(began) > MAX_FORK_WAIT {
            return Err(format!("a clone and a write take {:?}", cluster.world.now().since(began)));
        }
    }
    // The second write to a partial extent, once all is written back.
    cluster.run_for(Duration::from_secs(40))?;
    neighbour.write_and_wait(cluster, 7, 3)?;
    cluster.run_for(Duration::from_secs(5))?;
    neighbour.check_chunk(cluster, 0)
}
