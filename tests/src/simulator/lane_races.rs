//! Scenarios in which the lanes of one client could disagree with each other, or with the control node. The seed chooses
//! the lanes, the delays, and whether the file is encrypted.

use super::cluster::Cluster;
use super::mds_disks::at_rest_with;
use super::plan::Place;
use super::workload::CHUNK_BYTES;
use client::{Call, ClientCore, Done, WriteHow};
use shards::Buf;
use shards::sim::CrashKind;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;
use wire::mds_api::{AttrChange, LeaseMode, MdsRequest};
use wire::{BLOCK_BYTES, FileId, ROOT};

const BLOCK: u64 = BLOCK_BYTES as u64;
const BLOCKS: u64 = 16;

/// A client with four lanes, and a file that it has open for writing.
struct Stage {
    cluster: Cluster,
    file: FileId,
}

type Pending<T> = Receiver<client::Result<T>>;

impl Stage {
    fn new(seed: u64) -> Result<Stage, String> {
        Stage::of(seed, seed % 2 == 1)
    }

    fn of(seed: u64, is_encrypted: bool) -> Result<Stage, String> {
        let mut cluster = at_rest_with(seed)?.0;
        if is_encrypted {
            cluster.encrypt_new_files()?;
        }
        cluster.shape.lanes = Some(4);
        cluster.crash(Place::Client(0), CrashKind::Process);
        cluster.start(Place::Client(0));
        let (name, kind, target) = ("volume".into(), wire::mds_api::FileKind::File, String::new());
        let make = |done| Call::Make { parent: ROOT, name, kind, mode: 0o600, uid: 0, gid: 0, target, done };
        let file = cluster.admin("make", make)?.file;
        let mut stage = Stage { cluster, file };
        stage.call(|done| Call::Open { file, mode: LeaseMode::Write, done })?;
        Ok(stage)
    }

    fn begin<T: Send + 'static>(&mut self, call: impl FnOnce(Done<T>) -> Call) -> Pending<T> {
        let (tell, hear) = channel();
        let call = call(Box::new(move |result| _ = tell.send(result)));
        self.cluster.world.message::<ClientCore>(self.cluster.clients[0], call);
        hear
    }

    fn end<T>(&mut self, pending: Pending<T>) -> Result<T, String> {
        let until = self.cluster.world.now().after(Duration::from_secs(90));
        while self.cluster.world.now() < until {
            if let Ok(result) = pending.try_recv() {
                return result.map_err(|error| error.to_string());
            }
            self.cluster.step()?;
        }
        Err("a request hangs".into())
    }

    fn call<T: Send + 'static>(&mut self, call: impl FnOnce(Done<T>) -> Call) -> Result<T, String> {
        let pending = self.begin(call);
        self.end(pending)
    }

    fn begin_write(&mut self, offset: u64, len: u64, byte: u8) -> Pending<()> {
        let (file, data, how) = (self.file, Buf::from_slice(&vec![byte; len as usize]), WriteHow::default());
        self.begin(|done| Call::Write { file, offset, data, how, done })
    }

    fn write(&mut self, offset: u64, len: u64, byte: u8) -> Result<(), String> {
        let pending = self.begin_write(offset, len, byte);
        self.end(pending)
    }

    fn begin_resize(&mut self, size: u64) -> Pending<wire::mds_api::FileAttr> {
        let (file, change) = (self.file, AttrChange { size_bytes: Some(size), ..AttrChange::default() });
        self.begin(|done| Call::SetAttr { file, change, done })
    }

    /// Writes all blocks so often that the lanes have permits.
    fn fill(&mut self, byte: u8) -> Result<(), String> {
        (0..16).try_for_each(|_| self.write(0, BLOCKS * BLOCK, byte))
    }

    fn expect(&mut self, offset: u64, len: u64, byte: u8) -> Result<(), String> {
        let file = self.file;
        let read = self.call(|done| Call::Read { file, offset, len: len as usize, done })?;
        match read.iter().position(|found| *found != byte) {
            Some(at) => Err(format!("byte {} is {}, not {byte}", offset + at as u64, read[at])),
            None if read.len() as u64 != len => Err(format!("{} of {len} bytes at {offset}", read.len())),
            None => Ok(()),
        }
    }

    fn pause(&mut self, most_us: u64) -> Result<(), String> {
        let wait = Duration::from_micros(self.cluster.world.rng().below(most_us));
        self.cluster.run_for(wait)
    }
}

/// The control node completes a sector with the rest of its block, while a lane overwrites the block.
pub fn sector_meets_block(seed: u64) -> Result<(), String> {
    let mut stage = Stage::new(seed)?;
    stage.fill(1)?;
    for byte in 2..40 {
        let sector = stage.begin_write(0, 512, u8::MAX);
        stage.pause(400)?;
        stage.write(0, BLOCK, byte)?;
        stage.end(sector)?;
        stage.expect(512, BLOCK - 512, byte)?;
    }
    Ok(())
}

/// Lanes lose their permits to a truncation, and to the revocation of the lease, with writes in progress.
pub fn permits_are_recalled(seed: u64) -> Result<(), String> {
    let mut stage = Stage::new(seed)?;
    let file = stage.file;
    for byte in 1..6 {
        stage.fill(byte)?;
        let cut = stage.begin_resize(BLOCK);
        stage.pause(300)?;
        stage.write(8 * BLOCK, BLOCK, 100)?;
        stage.end(cut)?;
        // The write came first and is gone, or it came second and has extended the file.
        let size = stage.call(|done| Call::GetAttr { file, done })?.size_bytes;
        stage.write(10 * BLOCK, BLOCK, 101)?;
        stage.expect(10 * BLOCK, BLOCK, 101)?;
        stage.expect(8 * BLOCK, BLOCK, if size == BLOCK { 0 } else { 100 })?;
        match stage.call(|done| Call::GetAttr { file, done })?.size_bytes / BLOCK {
            11 => {}
            blocks => return Err(format!("the file has {blocks} blocks after a write to the eleventh")),
        }
    }
    stage.fill(7)?;
    stage.cluster.ask(MdsRequest::Revoke { file })?;
    stage.cluster.run_for(Duration::from_secs(3))?;
    for _ in 0..8 {
        if stage.write(0, BLOCK, 8).is_ok() || stage.expect(0, BLOCK, 7).is_ok() {
            return Err("a request succeeded under a revoked lease".into());
        }
    }
    Ok(())
}

/// Lanes read the chunks that a clone shares, and must read each fork from its first write on.
pub fn forks_replace_maps(seed: u64) -> Result<(), String> {
    const CHUNKS: u64 = 3;
    let mut stage = Stage::new(seed)?;
    let (file, offsets) = (stage.file, (0..CHUNKS).map(|index| index * CHUNK_BYTES));
    offsets.clone().try_for_each(|offset| stage.write(offset, BLOCK, 1))?;
    let clone = MdsRequest::Clone { client: Default::default(), file, parent: ROOT, name: "clone".into() };
    while stage.cluster.ask(clone.clone()).is_err() {
        stage.cluster.run_for(Duration::from_millis(20))?;
    }
    for written in offsets.clone() {
        stage.write(written, BLOCK, 2)?;
        for offset in offsets.clone().cycle().take(16 * CHUNKS as usize) {
            stage.expect(offset, BLOCK, if offset <= written { 2 } else { 1 })?;
        }
    }
    Ok(())
}

/// A file that sectors are appended to, with the bytes that it must hold.
struct Log {
    stage: Stage,
    bytes: Vec<u8>,
    /// Where the next append begins.
    end: u64,
}

impl Log {
    fn begin_append(&mut self, byte: u8) -> Pending<()> {
        let len = [512, 512, 700, BLOCK][self.stage.cluster.world.rng().below(4) as usize];
        let offset = if self.end > (BLOCKS - 4) * BLOCK { 0 } else { self.end };
        self.end = offset + len;
        self.begin_write(offset, len, byte)
    }

    fn begin_write(&mut self, offset: u64, len: u64, byte: u8) -> Pending<()> {
        self.bytes[offset as usize..][..len as usize].fill(byte);
        self.stage.begin_write(offset, len, byte)
    }

    /// The writer loses its lease to another host, which overwrites the file, and opens the file again.
    fn overwrite_elsewhere(&mut self, byte: u8) -> Result<(), String> {
        let (file, mode, cluster) = (self.stage.file, LeaseMode::Write, &mut self.stage.cluster);
        cluster.ask(MdsRequest::Revoke { file })?;
        cluster.run_for(Duration::from_secs(3))?;
        self.bytes.fill(byte);
        let (data, how) = (Buf::from_slice(&self.bytes), WriteHow::default());
        cluster.admin("open", |done| Call::Open { file, mode, done })?;
        cluster.admin("write", |done| Call::Write { file, offset: 0, data, how, done })?;
        cluster.admin("close", |done| Call::Close { file, mode, done })?;
        self.stage.call(|done| Call::Open { file, mode, done }).map(drop)
    }

    fn verify(&mut self) -> Result<(), String> {
        let (file, len) = (self.stage.file, self.bytes.len());
        let read = self.stage.call(|done| Call::Read { file, offset: 0, len, done })?;
        match (0..len).find(|at| read.get(*at) != Some(&self.bytes[*at])) {
            Some(at) => Err(format!("byte {at} is {:?}, not {}", read.get(at), self.bytes[at])),
            None => Ok(()),
        }
    }
}

/// The blocks that the control node keeps for appends, or reads ahead of them, are changed in every other way.
pub fn appends_meet_other_changes(seed: u64) -> Result<(), String> {
    let mut log = Log { stage: Stage::new(seed)?, bytes: vec![1; (BLOCKS * BLOCK) as usize], end: 0 };
    let file = log.stage.file;
    log.stage.fill(1)?;
    for byte in 2..120 {
        let append = log.begin_append(byte);
        log.stage.pause(400)?;
        let beside = (byte % 3 == 0).then(|| log.begin_write(log.end.next_multiple_of(BLOCK), BLOCK, !byte));
        [append].into_iter().chain(beside).try_for_each(|write| log.stage.end(write))?;
        let offset = log.end / BLOCK * BLOCK;
        match byte % 40 {
            5 | 15 | 25 => {
                let write = log.begin_write(offset, BLOCK, !byte);
                log.stage.end(write)?;
            }
            10 | 20 => {
                log.bytes[offset as usize..][..2 * BLOCK as usize].fill(0);
                log.stage.call(|done| Call::Zero { file, offset, len: 2 * BLOCK, keep_size: true, done })?;
            }
            30 | 33 => {
                let size = if byte % 2 == 0 { 0 } else { log.end / 2 };
                log.bytes[size as usize..].fill(0);
                for size in [size, BLOCKS * BLOCK] {
                    let resize = log.stage.begin_resize(size);
                    log.stage.end(resize)?;
                }
            }
            37 => log.overwrite_elsewhere(!byte)?,
            _ => {}
        }
        log.verify()?;
    }
    Ok(())
}

/// An encrypted file is written and discarded at any offset while its chunk servers crash, so that the control node repeats
/// what lanes have begun.
pub fn encrypted_writes_are_repeated(seed: u64) -> Result<(), String> {
    let mut stage = Stage::of(seed, true)?;
    let file = stage.file;
    for (round, byte) in (1..7).enumerate() {
        stage.fill(byte)?;
        let server = Place::Cs(round % stage.cluster.cs.len());
        let write = stage.begin_write(BLOCK, 2 * BLOCK, 100);
        stage.pause(100)?;
        stage.cluster.crash(server, CrashKind::Process);
        stage.cluster.start(server);
        stage.end(write)?;
        let (offset, len) = (4 * BLOCK + stage.cluster.world.rng().below(BLOCK), 3 * BLOCK);
        stage.call(|done| Call::Zero { file, offset, len, keep_size: true, done })?;
        stage.expect(BLOCK, 2 * BLOCK, 100)?;
        stage.expect(3 * BLOCK, offset - 3 * BLOCK, byte)?;
        stage.expect(offset, len, 0)?;
        stage.expect(5 * BLOCK, BLOCK, 0)?;
        stage.expect(offset + len, BLOCK, byte)?;
        stage.cluster.run_for(Duration::from_secs(2))?;
    }
    Ok(())
}

/// A lane gives a connection up, in which a write is stuck. The write is repeated, and overwritten; then the first copy
/// arrives.
pub fn write_arrives_late(seed: u64) -> Result<(), String> {
    let mut stage = Stage::new(seed)?;
    for round in 0..6 {
        stage.fill(1)?;
        let client = stage.cluster.ip(Place::Client(0));
        for server in 0..stage.cluster.cs.len() {
            let server = stage.cluster.ip(Place::Cs(server));
            stage.cluster.world.cut_one_way(client, server);
        }
        let stuck = stage.begin_write(0, BLOCK, 2);
        stage.cluster.run_for(Duration::from_millis(1700 + 100 * round))?;
        stage.cluster.world.heal_all();
        stage.end(stuck)?;
        stage.write(0, BLOCK, 3)?;
        stage.cluster.run_for(Duration::from_millis(2500))?;
        stage.expect(0, BLOCK, 3)?;
    }
    Ok(())
}
