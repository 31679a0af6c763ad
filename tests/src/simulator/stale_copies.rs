//! Scenarios in which an outdated copy of a block could replace or hide the current one. Each needs two or three events in
//! a narrow window, which random plans rarely hit. The seed chooses the delays, and the server that is hit.

use super::cluster::Cluster;
use super::mds_disks::at_rest_with;
use super::plan::{BadDisk, Place};
use super::workload::{CHUNK_BYTES, FILE_BYTES};
use client::{Call, WriteHow};
use shards::Buf;
use shards::sim::{CrashKind, FaultEffect, FaultOn, FaultRule};
use std::ops::Range;
use std::time::Duration;
use wire::{BLOCK_BYTES, FileId};

const SERVERS: usize = 3;
/// Within this time a write is in its place in `data`, and a checkpoint has passed it.
const WRITE_BACK: Duration = Duration::from_secs(6);

/// Three chunk servers, of which one is untrusted, and a file whose chunks they all hold.
struct Stage {
    cluster: Cluster,
    file: FileId,
    bad: usize,
    /// The byte that fills each block. All chunks are written alike.
    expected: Vec<u8>,
}

impl Stage {
    fn new(seed: u64) -> Result<Stage, String> {
        let (mut cluster, bad) = (at_rest_with(seed)?.0, seed as usize % SERVERS);
        cluster.shape.bad_disk = Some((bad, BadDisk::Untrusted));
        let file = cluster.workload().files[0];
        Ok(Stage { cluster, file, bad, expected: vec![0; 32] })
    }

    fn write(&mut self, blocks: Range<usize>, byte: u8) -> Result<(), String> {
        for chunk in (0..FILE_BYTES).step_by(CHUNK_BYTES as usize) {
            let (file, offset) = (self.file, chunk + (blocks.start * BLOCK_BYTES) as u64);
            let (data, how) = (Buf::from_slice(&vec![byte; blocks.len() * BLOCK_BYTES]), WriteHow::default());
            self.cluster.admin("write", |done| Call::Write { file, offset, data, how, done })?;
        }
        self.expected[blocks].fill(byte);
        Ok(())
    }

    fn verify(&mut self) -> Result<(), String> {
        for offset in (0..FILE_BYTES).step_by(CHUNK_BYTES as usize) {
            let (file, len) = (self.file, self.expected.len() * BLOCK_BYTES);
            let read = self.cluster.admin("read", |done| Call::Read { file, offset, len, done })?;
            for (n, &byte) in self.expected.iter().enumerate() {
                if read[n * BLOCK_BYTES..][..BLOCK_BYTES] != [byte; BLOCK_BYTES] {
                    let found = read[n * BLOCK_BYTES];
                    return Err(format!("block {n} of the chunk at {offset} holds {found}, not {byte}"));
                }
            }
        }
        Ok(())
    }

    /// Reads are right at once, and when all is repaired. Then the replicas are equal.
    fn finish(mut self) -> Result<(), String> {
        self.verify()?;
        self.cluster.run_for(Duration::from_secs(2))?;
        self.cluster.become_whole()?;
        self.cluster.repair_damage()?;
        self.verify()?;
        self.cluster.replicas_are_equal()
    }

    /// Damages every block of data on a server.
    fn rot(&mut self, server: usize) {
        let disk = self.cluster.world.disk(self.cluster.cs[server].hosts[0]);
        for page in disk.pages_of("shard0/data") {
            disk.flip_bit("shard0/data", page * BLOCK_BYTES as u64, 3);
        }
    }

    /// Has a server repair all of its chunks, as `check --repair` does.
    fn start_repair(&mut self, server: usize) -> Result<(), String> {
        let cs = self.cluster.cs[server].id;
        for map in self.cluster.maps()? {
            for replica in map.grant.replicas.iter().filter(|replica| replica.cs == cs) {
                self.cluster.ask_shard(replica.addr, map.repair_request())??;
            }
        }
        Ok(())
    }

    /// Runs `work`, and then kills these servers at once. They start again, the untrusted one with the file or the
    /// directory that it had before.
    fn forget(
        &mut self,
        file: Option<&str>,
        killed: Range<usize>,
        work: impl FnOnce(&mut Stage) -> Result<(), String>,
    ) -> Result<(), String> {
        let old = self.cluster.snapshot_bad_disk();
        work(self)?;
        killed.clone().for_each(|n| _ = self.cluster.crash(Place::Cs(n), CrashKind::Process));
        self.cluster.roll_back(old, file);
        killed.for_each(|n| self.cluster.start(Place::Cs(n)));
        // A server that is still away when a client comes is dropped from the replica set.
        self.cluster.run_for(Duration::from_secs(2))
    }
}

/// One server is an old copy that nobody has noticed yet, and another one repairs its blocks. Only the third has them.
pub fn repair_meets_old_donor(seed: u64) -> Result<(), String> {
    let mut stage = Stage::new(seed)?;
    stage.write(0..4, 1)?;
    stage.cluster.run_for(WRITE_BACK)?;
    stage.forget(None, stage.bad..stage.bad + 1, |stage| {
        stage.write(0..4, 2)?;
        stage.cluster.run_for(WRITE_BACK)
    })?;
    let damaged = (stage.bad + 1 + seed as usize / SERVERS % 2) % SERVERS;
    stage.rot(damaged);
    stage.start_repair(damaged)?;
    stage.cluster.run_for(Duration::from_secs(1))?;
    stage.finish()
}

/// A client overwrites damaged blocks while their old contents are on the way from a donor.
pub fn repair_meets_writes(seed: u64) -> Result<(), String> {
    let mut stage = Stage::new(seed)?;
    stage.write(0..16, 1)?;
    stage.cluster.run_for(WRITE_BACK)?;
    stage.rot(stage.bad);
    for donor in (0..SERVERS).filter(|n| *n != stage.bad) {
        let slow = FaultRule::next(FaultOn::Read, "/data", FaultEffect::Stall(Duration::from_millis(100)));
        stage.cluster.world.disk(stage.cluster.cs[donor].hosts[0]).fault(slow.times(3));
    }
    stage.start_repair(stage.bad)?;
    (0..8).try_for_each(|block| stage.write(block..block + 1, 2))?;
    stage.cluster.run_for(Duration::from_secs(1))?;
    stage.finish()
}

/// All chunk servers are killed just after a write, which no watermark covers yet, and one of them forgets that write.
pub fn last_write_is_forgotten(seed: u64) -> Result<(), String> {
    let mut stage = Stage::new(seed)?;
    stage.write(0..1, 1)?;
    stage.cluster.run_for(WRITE_BACK)?;
    stage.forget(None, 0..SERVERS, |stage| stage.write(0..1, 2))?;
    stage.finish()
}

/// A server's map pages are those from before some holes were written, and no other page has changed with them.
pub fn map_pages_are_old(seed: u64) -> Result<(), String> {
    let mut stage = Stage::new(seed)?;
    stage.write(0..1, 1)?;
    stage.cluster.run_for(WRITE_BACK)?;
    stage.forget(Some("maps"), stage.bad..stage.bad + 1, |stage| {
        stage.write(1..32, 2)?;
        stage.cluster.run_for(WRITE_BACK)
    })?;
    stage.finish()
}
