//! Scenarios with reads at secondaries, hedged reads and relays (docs/internals/reads.md). The administrator's client
//! counts as on the host of the first chunk server.

use super::cluster::Cluster;
use super::mds_disks::at_rest_with;
use super::plan::{BadDisk, Place};
use super::workload::CHUNK_BYTES;
use client::{Call, ClientCore, Done, WriteHow};
use engine::CsShard;
use shards::Buf;
use shards::sim::{CrashKind, Weather};
use std::net::IpAddr;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;
use wire::{BLOCK_BYTES, Epoch, FileId};

const NEAR: usize = 0;
const MS: Duration = Duration::from_millis(1);

/// A chunk of which the near server is a secondary, and whose first block holds ones.
struct Stage {
    cluster: Cluster,
    file: FileId,
    index: u32,
    primary: usize,
    /// The other secondary.
    far: usize,
}

impl Stage {
    /// Tries later seeds while the near server leads all chunks.
    fn new(seed: u64) -> Result<Stage, String> {
        let mut cluster = at_rest_with(seed)?.0;
        let file = cluster.workload().files[0];
        let maps = cluster.maps()?;
        let leader = |cs| cluster.cs.iter().position(|server| server.id == cs).filter(|n| *n != NEAR);
        let mut led_elsewhere = maps.iter().filter(|map| map.file == file);
        let Some((index, primary)) =
            led_elsewhere.find_map(|map| Some((map.index, leader(map.grant.primary()?.cs)?)))
        else {
            return Stage::new(seed + 1000);
        };
        let mut stage = Stage { cluster, file, index, primary, far: 3 - primary };
        // Random delays would have reads hedged that the scenarios expect at one server.
        let speeds = &mut stage.cluster.world.speeds;
        (speeds.net_spike, speeds.disk_spike) = (Duration::ZERO, Duration::ZERO);
        stage.write(0, 1)?;
        stage.cluster.run_for(100 * MS)?;
        // Connections to all servers are made.
        stage.expect(0, 1)?;
        stage.cluster.run_for(Duration::from_secs(1))?;
        Ok(stage)
    }

    fn offset(&self, block: u64) -> u64 {
        u64::from(self.index) * CHUNK_BYTES + block * BLOCK_BYTES as u64
    }

    fn writing(&self, block: u64, byte: u8) -> impl FnOnce(Done<()>) -> Call + use<> {
        let (file, offset, data) = (self.file, self.offset(block), Buf::from_slice(&[byte; BLOCK_BYTES]));
        move |done| Call::Write { file, offset, data, how: WriteHow::default(), done }
    }

    fn reading(&self, block: u64) -> impl FnOnce(Done<Buf>) -> Call + use<> {
        let (file, offset) = (self.file, self.offset(block));
        move |done| Call::Read { file, offset, len: BLOCK_BYTES, done }
    }

    /// Begins a call and does not wait for it.
    fn begin<T: Send + 'static>(
        &mut self,
        call: impl FnOnce(Done<T>) -> Call,
    ) -> Receiver<client::Result<T>> {
        let (tell, hear) = channel();
        let done: Done<T> = Box::new(move |result| drop(tell.send(result)));
        self.cluster.world.message::<ClientCore>(self.cluster.admin, call(done));
        hear
    }

    fn write(&mut self, block: u64, byte: u8) -> Result<(), String> {
        self.cluster.admin("write", self.writing(block, byte))
    }

    fn expect(&mut self, block: u64, byte: u8) -> Result<(), String> {
        let read = self.cluster.admin("read", self.reading(block))?;
        holds(&read, byte)
    }

    fn ip(&self, server: usize) -> IpAddr {
        self.cluster.ip(Place::Cs(server))
    }

    fn own_ip(&self) -> IpAddr {
        self.cluster.world.ip_of(self.cluster.admin)
    }

    fn reads_of(&self, server: usize) -> u64 {
        self.cluster.world.node::<CsShard>(self.cluster.cs[server].hosts[0]).map_or(0, |cs| cs.stats().reads)
    }

    fn epochs(&mut self) -> Result<Vec<Epoch>, String> {
        Ok(self.cluster.maps()?.iter().map(|map| map.epoch).collect())
    }

    /// The 99th percentile of 1,000 reads, one after the other.
    fn p99(&mut self) -> Result<Duration, String> {
        let mut times = Vec::new();
        for _ in 0..1000 {
            let began = self.cluster.world.now();
            self.expect(0, 1)?;
            times.push(self.cluster.world.now().since(began));
        }
        times.sort_unstable();
        Ok(times[989])
    }
}

fn holds(read: &[u8], byte: u8) -> Result<(), String> {
    require(read == [byte; BLOCK_BYTES], || format!("a read returned {}, not {byte}", read[0]))
}

fn require(is_so: bool, why_not: impl FnOnce() -> String) -> Result<(), String> {
    if is_so { Ok(()) } else { Err(why_not()) }
}

/// The near secondary answers all reads, also right after a write. When it is slowed by 50 ms, the others do, and when it
/// has recovered it does again.
pub fn reads_go_to_the_nearest_replica(seed: u64) -> Result<(), String> {
    let mut stage = Stage::new(seed)?;
    let all_are_near = |stage: &mut Stage| {
        let before = stage.reads_of(NEAR);
        (2..22).try_for_each(|byte| stage.write(1, byte).and_then(|()| stage.expect(1, byte)))?;
        let near = stage.reads_of(NEAR) - before;
        require(near == 20, || format!("the near server has answered {near} of 20 reads"))
    };
    all_are_near(&mut stage)?;
    let usual = stage.p99()?;
    stage.cluster.world.set_weather(stage.ip(NEAR), Weather { delay: 25 * MS, ..Weather::default() });
    let slowed = stage.p99()?;
    require(slowed <= usual * 3 / 2, || {
        format!("the 99th percentile has risen from {usual:?} to {slowed:?}")
    })?;
    stage.cluster.world.set_weather(stage.ip(NEAR), Weather::default());
    stage.cluster.run_for(Duration::from_secs(4))?;
    all_are_near(&mut stage)
}

/// A client that is cut from the primary writes and reads, no replica set changes, and a write that was stuck in the cut
/// does not arrive after later ones.
pub fn a_client_is_cut_from_the_primary(seed: u64) -> Result<(), String> {
    let mut stage = Stage::new(seed)?;
    let epochs = stage.epochs()?;
    stage.cluster.world.cut(stage.own_ip(), stage.ip(stage.primary));
    let began = stage.cluster.world.now();
    (2..6).try_for_each(|byte| stage.write(0, byte).and_then(|()| stage.expect(0, byte)))?;
    let took = stage.cluster.world.now().since(began);
    require(took < Duration::from_secs(3), || format!("the writes took {took:?}"))?;
    stage.cluster.world.heal_all();
    stage.cluster.run_for(Duration::from_secs(10))?;
    stage.expect(0, 5)?;
    // The direct path is in use again.
    [NEAR, stage.far].into_iter().for_each(|relay| stage.cluster.world.cut(stage.own_ip(), stage.ip(relay)));
    let began = stage.cluster.world.now();
    stage.write(0, 6)?;
    require(stage.cluster.world.now().since(began) < 500 * MS, || "the relay is still in use".into())?;
    require(stage.epochs()? == epochs, || "a replica set has changed".into())
}

/// The near secondary returns as an old copy, and the primary can't have it dropped.
pub fn a_secondary_is_an_old_copy(seed: u64) -> Result<(), String> {
    let mut stage = Stage::new(seed)?;
    stage.cluster.shape.bad_disk = Some((NEAR, BadDisk::Untrusted));
    let old = stage.cluster.snapshot_bad_disk();
    stage.write(0, 2)?;
    stage.cluster.run_for(100 * MS)?;
    let epochs = stage.epochs()?;
    (0..3)
        .for_each(|mds| stage.cluster.world.cut(stage.ip(stage.primary), stage.cluster.ip(Place::Mds(mds))));
    stage.cluster.crash(Place::Cs(NEAR), CrashKind::Process);
    stage.cluster.roll_back(old, None);
    stage.cluster.start(Place::Cs(NEAR));
    stage.cluster.run_for(Duration::from_secs(1))?;
    let mut reads = Vec::new();
    for _ in 0..6 {
        reads.push(stage.begin(stage.reading(0)));
        stage.cluster.run_for(100 * MS)?;
    }
    let index = stage.index as usize;
    require(stage.epochs()?[index] == epochs[index], || {
        "the old copy was dropped before it could be read".into()
    })?;
    stage.cluster.world.heal_all();
    stage.expect(0, 2)?;
    stage.cluster.run_for(Duration::from_secs(3))?;
    reads.iter().try_for_each(|read| match read.try_recv() {
        Ok(Ok(data)) => holds(&data, 2),
        _ => Err("a read has failed or not ended".into()),
    })
}

/// A write reaches the near secondary and not the far one. Once a read has returned it, no later read may return the
/// older block.
pub fn a_write_reaches_one_secondary(seed: u64) -> Result<(), String> {
    let mut stage = Stage::new(seed)?;
    stage.cluster.world.cut(stage.ip(stage.primary), stage.ip(stage.far));
    let _write = stage.begin(stage.writing(0, 2));
    stage.cluster.run_for(30 * MS)?;
    let first = stage.begin(stage.reading(0));
    stage.cluster.run_for(100 * MS)?;
    let has_seen = first.try_recv().is_ok_and(|read| read.is_ok_and(|data| data[0] == 2));
    // Reads of another block make the client avoid these two servers.
    for server in [NEAR, stage.primary] {
        stage.cluster.world.cut(stage.own_ip(), stage.ip(server));
        (0..2).try_for_each(|_| stage.expect(1, 0))?;
    }
    let later = stage.cluster.admin("read", stage.reading(0))?;
    require(!has_seen || later[0] == 2, || format!("a read returned 2, and a later one {}", later[0]))
}

/// The near secondary is cut from the primary, and dropped while a write waits for it. The client still reaches it.
pub fn a_secondary_is_dropped_during_a_write(seed: u64) -> Result<(), String> {
    let mut stage = Stage::new(seed)?;
    stage.cluster.world.cut(stage.ip(stage.primary), stage.ip(NEAR));
    stage.write(0, 2)?;
    stage.expect(0, 2)
}
