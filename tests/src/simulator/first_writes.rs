//! Scenarios of first writes: to chunks that a clone shares, whose forks share log entries, and to the holes of a thin
//! disk, for which the client keeps spare chunks (docs/internals/new-chunks.md).

use super::cluster::Cluster;
use super::placement::{cluster_of, create};
use super::plan::Place;
use client::{Call, ClientCore, Done, WriteHow};
use mds::MdsNode;
use shards::Buf;
use shards::sim::CrashKind;
use std::ops::Range;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;
use wire::mds_api::{AttrChange, LeaseMode, MdsReply, MdsRequest};
use wire::{BLOCK_BYTES, ClientId, FileId, ROOT};

const CHUNKS: usize = 128;
const CHUNK_BYTES: u64 = 1 << 20;
/// So many chunks in a row give a writer several spares.
const RUN: usize = 96;

struct Disk {
    cluster: Cluster,
    file: FileId,
    /// The byte that fills the first block of each chunk.
    contents: [u8; CHUNKS],
    writes: Vec<Receiver<client::Result<()>>>,
}

impl Disk {
    /// A thin disk whose first chunks have just been written, one after the other.
    fn new(seed: u64, written: usize) -> Result<Disk, String> {
        let mut cluster = cluster_of(seed, 3, 1 << 30)?;
        cluster.configure("mds.lease.timeout", 30_000)?;
        let file = create(&mut cluster, "disk")?;
        let change = AttrChange { size_bytes: Some(CHUNKS as u64 * CHUNK_BYTES), ..AttrChange::default() };
        cluster.admin("grow", |done| Call::SetAttr { file, change, done })?;
        let mut disk = Disk { cluster, file, contents: [0; CHUNKS], writes: Vec::new() };
        (0..written).try_for_each(|index| disk.write(index..index + 1))?;
        Ok(disk)
    }

    fn begin_writes(&mut self, indexes: Range<usize>) {
        for index in indexes {
            self.contents[index] += 1;
            let (tell, hear) = channel();
            let done: Done<()> = Box::new(move |result| drop(tell.send(result)));
            let data = Buf::from_slice(&[self.contents[index]; BLOCK_BYTES]);
            let offset = index as u64 * CHUNK_BYTES;
            let write = Call::Write { file: self.file, offset, data, how: WriteHow::default(), done };
            self.cluster.world.message::<ClientCore>(self.cluster.admin, write);
            self.writes.push(hear);
        }
    }

    fn end_writes(&mut self) -> Result<(), String> {
        let until = self.cluster.world.now().after(Duration::from_secs(60));
        while let Some(write) = self.writes.last() {
            match write.try_recv() {
                Ok(Ok(())) => drop(self.writes.pop()),
                Ok(Err(why)) => return Err(format!("write: {why}")),
                Err(_) if self.cluster.world.now() > until => return Err("a write does not end".into()),
                Err(_) => self.cluster.step()?,
            }
        }
        Ok(())
    }

    fn write(&mut self, indexes: Range<usize>) -> Result<(), String> {
        self.begin_writes(indexes);
        self.end_writes()
    }

    fn make_clone(&mut self) -> Result<FileId, String> {
        let clone = MdsRequest::Clone {
            client: ClientId::default(),
            file: self.file,
            parent: ROOT,
            name: "clone".into(),
        };
        for _ in 0..1000 {
            match self.cluster.ask(clone.clone()) {
                Ok(MdsReply::Attr(attr)) => return Ok(attr.file),
                _ => self.cluster.run_for(Duration::from_millis(5))?,
            }
        }
        Err("the writer does not pause for the clone".into())
    }

    fn chunks_of(&mut self, file: FileId) -> Result<usize, String> {
        match self.cluster.ask(MdsRequest::Map { file, first: 0, count: CHUNKS as u32 })? {
            MdsReply::Maps { chunks } => Ok(chunks.len()),
            other => Err(format!("map: {other:?}")),
        }
    }

    /// With the index of the last entry that it has applied.
    fn master(&self) -> Result<(Place, u64), String> {
        let of_master = |(n, host): (usize, &_)| {
            let node = self.cluster.world.node::<MdsNode>(*host).filter(|node| node.is_master())?;
            Some((Place::Mds(n), node.state()?.applied()))
        };
        self.cluster.mds.iter().enumerate().find_map(of_master).ok_or_else(|| "there is no master".into())
    }

    fn close(&mut self) -> Result<(), String> {
        let file = self.file;
        self.cluster.admin("close", |done| Call::Close { file, mode: LeaseMode::Write, done })
    }

    fn verify(&mut self, file: FileId, contents: [u8; CHUNKS]) -> Result<(), String> {
        self.cluster.admin("open", |done| Call::Open { file, mode: LeaseMode::Read, done })?;
        for (index, byte) in (0..).zip(contents) {
            let offset = index * CHUNK_BYTES;
            let read =
                self.cluster.admin("read", |done| Call::Read { file, offset, len: BLOCK_BYTES, done })?;
            if read[..] != [byte; BLOCK_BYTES] {
                return Err(format!(
                    "chunk {index} of file {file} holds {:?} in the place of {byte}",
                    read.first()
                ));
            }
        }
        Ok(())
    }

    fn finish(mut self) -> Result<(), String> {
        self.close()?;
        self.cluster.run_for(Duration::from_secs(1))?;
        self.cluster.become_whole()?;
        self.verify(self.file, self.contents)?;
        self.cluster.replicas_are_equal()?;
        self.cluster.same_state_everywhere()
    }
}

/// Forks at the same time take fewer log entries than they are.
pub fn forks_share_entries(seed: u64) -> Result<(), String> {
    let mut disk = Disk::new(seed, RUN)?;
    let original = disk.contents;
    let clone = disk.make_clone()?;
    let (_, before) = disk.master()?;
    disk.write(0..RUN)?;
    let entries = disk.master()?.1 - before;
    if entries > RUN as u64 / 2 {
        return Err(format!("{RUN} forks have taken {entries} log entries"));
    }
    disk.verify(clone, original)?;
    disk.finish()
}

/// A discard of shared data follows a fork before any checkpoint.
pub fn discard_follows_fork(seed: u64) -> Result<(), String> {
    let mut disk = Disk::new(seed, 1)?;
    disk.cluster.run_for(Duration::from_secs(5))?;
    let original = disk.contents;
    let clone = disk.make_clone()?;
    disk.write(0..1)?;
    let file = disk.file;
    disk.cluster.admin("discard", |done| Call::Zero {
        file,
        offset: 0,
        len: 64 << 10,
        keep_size: true,
        done,
    })?;
    disk.contents[0] = 0;
    disk.verify(clone, original)?;
    disk.finish()
}

/// The master or a chunk server loses its power amid forks and new chunks.
pub fn forks_amid_faults(seed: u64) -> Result<(), String> {
    let mut disk = Disk::new(seed, RUN / 2)?;
    let original = disk.contents;
    let clone = disk.make_clone()?;
    let victim = [disk.master()?.0, Place::Cs(0)][seed as usize % 2];
    disk.begin_writes(0..RUN);
    for _ in 0..disk.cluster.world.rng().below(600) {
        disk.cluster.step()?;
    }
    disk.cluster.crash(victim, CrashKind::Power);
    disk.end_writes()?;
    disk.cluster.start(victim);
    disk.verify(clone, original)?;
    disk.finish()
}

/// No spare stays when the writer rests or closes the file, and none gets into a clone.
pub fn spares_are_returned(seed: u64) -> Result<(), String> {
    let mut disk = Disk::new(seed, RUN)?;
    let mut file = disk.file;
    if disk.chunks_of(file)? <= RUN {
        return Err("the writer has no spares".into());
    }
    match seed % 3 {
        0 => disk.cluster.run_for(Duration::from_millis(1200))?,
        1 => file = disk.make_clone()?,
        _ => {
            disk.close()?;
            disk.cluster.admin("open", |done| Call::Open { file, mode: LeaseMode::Write, done })?;
        }
    }
    match disk.chunks_of(file)? {
        RUN => disk.finish(),
        chunks => Err(format!("{RUN} chunks were written, and the file has {chunks}")),
    }
}

/// A spare is written while no metadata server answers. The writer then rests, and goes on while its request to take the
/// other spares back waits, also across a change of master.
pub fn write_meets_returned_spare(seed: u64) -> Result<(), String> {
    let mut disk = Disk::new(seed, RUN)?;
    disk.cluster.run_for(Duration::from_millis(50))?;
    let (master, _) = disk.master()?;
    let began = disk.cluster.world.now();
    let pause = Duration::from_millis(1500);
    (0..3).for_each(|n| disk.cluster.pause(Place::Mds(n), pause));
    disk.write(RUN..RUN + 1)?;
    if disk.cluster.world.now().since(began) >= pause {
        return Err("a first write has waited for the metadata servers".into());
    }
    disk.cluster.run_for(Duration::from_millis(1200))?;
    disk.begin_writes(RUN + 1..RUN + 4);
    if seed.is_multiple_of(2) {
        disk.cluster.crash(master, CrashKind::Power);
    }
    disk.end_writes()?;
    disk.cluster.start(master);
    disk.finish()
}
