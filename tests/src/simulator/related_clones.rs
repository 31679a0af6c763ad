//! Scenarios with clones whose chunks share extents: changed blocks, and backfill from related clones
//! (docs/internals/clones.md). All blocks here have the same CRC, so no checksum can stand in for a proof.

use super::plan::Place::Cs;
use super::stage::{Stage, WRITE_BACK_MS};
use super::stale_copies::rot;
use super::workload::CHUNK_BYTES;
use client::changes::proves;
use client::{Call, WriteHow};
use shards::Buf;
use shards::sim::{CrashKind, FaultEffect, FaultOn, FaultRule};
use std::time::Duration;
use wire::extents::{EXTENT_BYTES, Listing};
use wire::mds_api::{LeaseMode, MdsReply, MdsRequest};
use wire::{BLOCK_BYTES, ChunkId, ClientId, FileId, ROOT};

const EXTENTS: usize = 8;

/// The first extents of a file, each named by the byte that fills its blocks.
type Contents = [u8; EXTENTS];

/// Blocks that end in their own CRC.
fn colliding(byte: u8, bytes: usize) -> Vec<u8> {
    let body = [byte; BLOCK_BYTES - 4];
    [&body[..], &wire::crc(&body).to_le_bytes()].concat().repeat(bytes / BLOCK_BYTES)
}

/// A file, and the clones that were made of it.
struct Family {
    stage: Stage,
    contents: Contents,
    clones: Vec<(FileId, Contents)>,
}

impl Family {
    fn new(seed: u64) -> Result<Family, String> {
        let mut family =
            Family { stage: Stage::with_all_chunks(seed)?, contents: [0; EXTENTS], clones: Vec::new() };
        (0..EXTENTS).try_for_each(|nth| family.write(nth, 1))?;
        Ok(family)
    }

    fn write(&mut self, nth: usize, byte: u8) -> Result<(), String> {
        let (file, offset, how) = (self.stage.file, nth as u64 * EXTENT_BYTES, WriteHow::default());
        let data = Buf::from_slice(&colliding(byte, EXTENT_BYTES as usize));
        self.contents[nth] = byte;
        self.stage.cluster.admin("write", |done| Call::Write { file, offset, data, how, done })
    }

    fn clone_file(&mut self) -> Result<FileId, String> {
        for _ in 0..50 {
            let (file, name) = (self.stage.file, format!("clone{}", self.clones.len()));
            let request = MdsRequest::Clone { client: ClientId::default(), file, parent: ROOT, name };
            if let Ok(MdsReply::Attr(attr)) = self.stage.cluster.ask(request) {
                let (file, mode) = (attr.file, LeaseMode::Read);
                self.clones.push((file, self.contents));
                return self
                    .stage
                    .cluster
                    .admin("open", |done| Call::Open { file, mode, done })
                    .map(|_| file);
            }
            self.stage.wait_ms(20)?;
        }
        Err("no clone is made".into())
    }

    fn set_replicas(&mut self, file: FileId, value: &str) -> Result<(), String> {
        let (name, value) = ("replicas".to_string(), value.to_string());
        self.stage.cluster.ask(MdsRequest::SetPolicy { file, name, value, recursive: true }).map(drop)
    }

    fn list(&mut self, file: FileId, relative: Option<ChunkId>) -> Result<Listing, String> {
        self.stage.cluster.admin("list", |done| Call::Extents { file, index: 0, relative, done })
    }

    fn all(&self) -> Vec<(FileId, Contents)> {
        self.clones.iter().copied().chain([(self.stage.file, self.contents)]).collect()
    }

    /// Every file reads as it should, and between any two no change is missed. If `is_exact`, nothing else is reported.
    fn verify(&mut self, is_exact: bool) -> Result<(), String> {
        let all = self.all();
        for (n, &(file, contents)) in all.iter().enumerate() {
            let len = EXTENTS * EXTENT_BYTES as usize;
            let read = self.stage.cluster.admin("read", |done| Call::Read { file, offset: 0, len, done })?;
            if read[..] != contents.map(|byte| colliding(byte, EXTENT_BYTES as usize)).concat() {
                let found: Vec<u8> = read.iter().copied().step_by(EXTENT_BYTES as usize).collect();
                return Err(format!("file {file} holds {found:?} in the place of {contents:?}"));
            }
            for &(older, before) in &all[..n] {
                let old = self.list(older, None)?;
                self.stage.wait_ms(50)?;
                let new = self.list(file, Some(old.version.chunk))?;
                for nth in 0..EXTENTS {
                    let is_same = proves(&new, &old) && new.extents[nth].same_as != 0;
                    if is_same != (contents[nth] == before[nth]) && (is_same || is_exact) {
                        return Err(format!(
                            "extent {nth} of {contents:?} and {before:?} counts as the same: {is_same}"
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    /// Verifies the replicas of the third server too: checksums can't tell them from others.
    fn verify_on(&mut self, server: usize, is_exact: bool) -> Result<(), String> {
        self.set_replicas(ROOT, "3:1")?;
        for other in (0..3).filter(|other| *other != server) {
            self.stage.cluster.crash(Cs(other), CrashKind::Process);
            self.verify(is_exact)?;
        }
        Ok(())
    }

    fn await_backfill(&mut self) -> Result<(), String> {
        for _ in 0..30_000 {
            if self.stage.cluster.fills_under_way().next().is_some() {
                return Ok(());
            }
            self.stage.wait_ms(1)?;
        }
        Err("no backfill begins".into())
    }
}

/// A server is lost, and a new one gets a file with its clones. With some seeds that one loses power meanwhile.
pub fn clones_are_repaired(seed: u64) -> Result<(), String> {
    let mut family = Family::new(seed)?;
    for nth in 0..3 {
        family.clone_file()?;
        family.write(nth, 2)?;
    }
    family.verify(true)?;
    let (lost, is_disturbed) = (seed as usize % 3, seed.is_multiple_of(2));
    family.stage.cluster.lose(lost);
    family.stage.cluster.replace_lost()?;
    if is_disturbed {
        family.await_backfill()?;
        let wait_ms = family.stage.cluster.world.rng().between(0, 100);
        family.stage.wait_ms(wait_ms)?;
        family.stage.cluster.crash(Cs(lost), CrashKind::Power);
        family.stage.cluster.start(Cs(lost));
        // Until it is back: a replica that has joined stays in sync while nobody misses it.
        family.stage.wait_ms(3000)?;
    }
    family.stage.cluster.become_whole()?;
    family.verify_on(lost, !is_disturbed)
}

/// A learner is offered extents of a file that is written before the learner can take them.
pub fn extent_source_is_written(seed: u64) -> Result<(), String> {
    let mut family = Family::new(seed)?;
    let clone = family.clone_file()?;
    family.write(0, 2)?;
    family.set_replicas(clone, "2:1")?;
    family.stage.wait_ms(WRITE_BACK_MS)?;
    let maps = family.stage.cluster.maps()?;
    let map = maps.iter().find(|map| (map.file, map.index) == (clone, 0)).ok_or("the clone has no chunk")?;
    let is_member = |n: &usize| map.grant.replicas.iter().any(|r| r.cs == family.stage.cluster.cs[*n].id);
    let learner = (0..3).find(|n| !is_member(n)).ok_or("the clone has kept its replicas")?;
    // The checkpoint of this write holds up that of the offer.
    let stall = FaultEffect::Stall(Duration::from_millis(900));
    family.stage.disk(learner).fault(FaultRule::next(FaultOn::Write, "/deltas", stall));
    family.write(1, 2)?;
    family.stage.wait_ms(2050)?;
    family.set_replicas(clone, "3:2")?;
    family.await_backfill()?;
    family.stage.wait_ms(100)?;
    family.write(2, 2)?;
    family.stage.cluster.become_whole()?;
    family.verify_on(learner, false)
}

/// A file is cloned and written while a server is down. Both replicas of its fork are then damaged where it has not written.
/// Returns the clone, and the server that is down.
fn damage_fork(family: &mut Family, seed: u64) -> Result<(FileId, usize), String> {
    let absent = seed as usize % 3;
    family.stage.wait_ms(WRITE_BACK_MS)?;
    family.stage.cluster.crash(Cs(absent), CrashKind::Process);
    let clone = family.clone_file()?;
    family.write(0, 2)?;
    family.stage.wait_ms(WRITE_BACK_MS)?;
    (0..3).filter(|server| *server != absent).for_each(|server| rot(&mut family.stage, server, 1));
    // With a third replica, the fork would get its extents from the original by a backfill.
    family.set_replicas(family.stage.file, "2:1")?;
    Ok((clone, absent))
}

/// The server that was down has the damaged blocks, but only in the fork's original.
pub fn fork_is_repaired_from_its_original(seed: u64) -> Result<(), String> {
    let mut family = Family::new(seed)?;
    let (_, absent) = damage_fork(&mut family, seed)?;
    family.stage.cluster.start(Cs(absent));
    let file = family.stage.file;
    match read_damaged(&mut family, file)? {
        Some(1) => Ok(()),
        other => Err(format!("a block that the original has intact reads as {other:?}")),
    }
}

/// The first byte of the second extent, if a repair makes it readable within some seconds.
fn read_damaged(family: &mut Family, file: FileId) -> Result<Option<u8>, String> {
    family.stage.wait_ms(WRITE_BACK_MS)?;
    for _ in 0..8 {
        let read = |done| Call::Read { file, offset: EXTENT_BYTES, len: BLOCK_BYTES, done };
        if let Ok(data) = family.stage.cluster.admin("read", read) {
            return Ok(Some(data[0]));
        }
        family.stage.wait_ms(1000)?;
    }
    Ok(None)
}

/// The same, but the clone has overwritten the original since: the file may lose its blocks, and never gets the clone's.
pub fn original_is_rewritten(seed: u64) -> Result<(), String> {
    let mut family = Family::new(seed)?;
    let (clone, absent) = damage_fork(&mut family, seed)?;
    let file = std::mem::replace(&mut family.stage.file, clone);
    family.stage.open(family.stage.user, LeaseMode::Write)?;
    (0..EXTENTS).try_for_each(|nth| family.write(nth, 9))?;
    family.stage.cluster.start(Cs(absent));
    match read_damaged(&mut family, file)? {
        None | Some(1) => Ok(()),
        Some(_) => Err("a file reads what its clone has written".into()),
    }
}

/// The chunks that a writer has used in two intervals in a row are forked after a clone before it writes again, and no
/// others.
pub fn chunks_are_forked_ahead(seed: u64) -> Result<(), String> {
    let mut family = Family::new(seed)?;
    let intervals = [(true, 0), (true, 1), (true, 1), (false, 0), (true, 0), (true, 1)];
    for ((is_written, expected), byte) in intervals.into_iter().zip(3..) {
        if is_written {
            family.write(1, byte)?;
        }
        let before = family.stage.cluster.maps()?.len();
        family.clone_file()?;
        family.stage.wait_ms(1000)?;
        let forks = family.stage.cluster.maps()?.len() - before;
        if forks != expected {
            return Err(format!("{forks} chunks were forked ahead in the place of {expected}"));
        }
    }
    family.write(0, 2)?;
    family.verify(true)
}

/// The shared chunks in front of a sequential writer are forked, and none for scattered writes.
pub fn runs_are_forked_ahead(seed: u64) -> Result<(), String> {
    const HOLE: u64 = 9;
    let mut family = Family::new(seed)?;
    let (file, chunks) = (family.stage.file, (1..20).filter(|index| *index != HOLE));
    let write = |family: &mut Family, index: u64, byte: u8| {
        let (offset, how) = (index * CHUNK_BYTES, WriteHow::default());
        let data = Buf::from_slice(&colliding(byte, BLOCK_BYTES));
        family.stage.cluster.admin("write", |done| Call::Write { file, offset, data, how, done })
    };
    chunks.clone().try_for_each(|index| write(&mut family, index, 1))?;
    // No chunk is written from the first clone to the second, so none is hot.
    family.clone_file()?;
    family.stage.wait_ms(2000)?;
    let clone = family.clone_file()?;
    let writes = {
        let scattered = [(14, 1), (14, 0), (17, 1), (19, 1), (16, 1)];
        // From the fourth chunk of a run on the next one is forked, and from the eighth on two. A hole needs no fork.
        let run = [(1, 1), (2, 1), (3, 1), (4, 2), (5, 1), (6, 1), (7, 1), (8, 1), (10, 0)];
        [&scattered[..], &run].concat()
    };
    for &(index, expected) in &writes {
        let before = family.stage.cluster.maps()?.len();
        write(&mut family, index, 2)?;
        family.stage.wait_ms(1000)?;
        let forks = family.stage.cluster.maps()?.len() - before;
        if forks != expected {
            return Err(format!("a write to chunk {index} made {forks} forks in the place of {expected}"));
        }
    }
    for index in chunks {
        let is_written = writes.iter().any(|(written, _)| *written == index);
        for (file, byte) in [(clone, 1), (file, 1 + u8::from(is_written))] {
            let (offset, len) = (index * CHUNK_BYTES, BLOCK_BYTES);
            let read = family.stage.cluster.admin("read", |done| Call::Read { file, offset, len, done })?;
            if read[..] != colliding(byte, len) {
                return Err(format!("chunk {index} of file {file} holds {} in the place of {byte}", read[0]));
            }
        }
    }
    family.verify(true)
}

/// A secondary takes long for a fork. The master holds its answer to the writer meanwhile, which must delay no read.
pub fn fork_is_late(seed: u64) -> Result<(), String> {
    let mut family = Family::new(seed)?;
    family.stage.wait_ms(WRITE_BACK_MS)?;
    let (file, late) = (family.stage.file, family.stage.replicas()?[1]);
    let stall = FaultEffect::Stall(Duration::from_millis(400));
    family.stage.disk(late).fault(FaultRule::next(FaultOn::Write, "/journal", stall));
    let before = family.stage.cluster.maps()?.len();
    family.clone_file()?;
    for _ in 0..10 {
        family.stage.wait_ms(5)?;
        let began = family.stage.cluster.world.now();
        family.stage.cluster.admin("read", |done| Call::Read { file, offset: 0, len: BLOCK_BYTES, done })?;
        let took = family.stage.cluster.world.now().since(began);
        if took > Duration::from_millis(50) {
            return Err(format!("a read has waited {took:?} for a fork"));
        }
    }
    if family.stage.cluster.maps()?.len() != before {
        return Err("the fork has not waited for the secondary".into());
    }
    family.write(0, 2)?;
    family.verify_on(late, false)
}

/// The checkpoints of all servers hang. A write after a clone does not wait for them, and survives a loss of power.
pub fn fork_passes_checkpoint(seed: u64) -> Result<(), String> {
    let mut family = Family::new(seed)?;
    let stall = FaultEffect::Stall(Duration::from_millis(2000));
    for (server, file) in (0..3).flat_map(|server| [(server, "/index"), (server, "/deltas")]) {
        family.stage.disk(server).fault(FaultRule::next(FaultOn::Write, file, stall));
    }
    family.clone_file()?;
    let (file, began) = (family.stage.file, family.stage.cluster.world.now());
    family.write(0, 2)?;
    let (offset, len) = (EXTENT_BYTES - BLOCK_BYTES as u64, 2 * BLOCK_BYTES);
    let read = family.stage.cluster.admin("read", |done| Call::Read { file, offset, len, done })?;
    if read[..] != [2, 1].map(|byte| colliding(byte, BLOCK_BYTES)).concat() {
        return Err(format!("the fork holds {} and {} in the place of 2 and 1", read[0], read[BLOCK_BYTES]));
    }
    let took = family.stage.cluster.world.now().since(began);
    if took > Duration::from_millis(500) {
        return Err(format!("a write and a read have waited {took:?} for a fork"));
    }
    for server in 0..3 {
        family.stage.cluster.crash(Cs(server), CrashKind::Power);
        family.stage.cluster.start(Cs(server));
    }
    family.stage.wait_ms(5000)?;
    family.stage.cluster.become_whole()?;
    family.verify_on(seed as usize % 3, true)
}
