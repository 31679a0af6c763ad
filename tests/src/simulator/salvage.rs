//! Data that no file has any more is kept: after a salvage whose servers return, and after a recovery from a backup.

use super::Options;
use super::cluster::Cluster;
use super::disasters::OUTAGE;
use super::plan::{DiskKind, Place, Plan};
use super::steady::open_alone;
use super::workload::{CHUNK_BYTES, CHUNKS, FILE_BYTES};
use client::{Call, WriteHow};
use shards::Buf;
use shards::sim::CrashKind;
use std::time::Duration;
use wire::mds_api::{LeaseMode, MarkRequest, MdsReply, MdsRequest, SalvageRequest, Salvaged, doubt};
use wire::{BLOCK_BYTES, FileId, ROOT};

const BLOCK: u64 = BLOCK_BYTES as u64;
/// The master closes the session of a silent chunk server, and then waits for `mds.lease.timeout`.
const SESSIONS_END: Duration = Duration::from_secs(18);

fn cluster_with_open_file(seed: u64) -> Result<(Cluster, FileId), String> {
    let options = Options::default();
    let mut shape = Plan::of_seed(1, options.chaos).shape;
    (shape.mds, shape.cs, shape.shards, shape.files) = (3, 6, 1 + seed as u16 % 2, 1);
    (shape.disks, shape.bad_disk, shape.drift_ppm) = (DiskKind::Ssd, None, 0);
    let mut cluster = Cluster::new(seed, &shape, &options);
    open_alone(&mut cluster).map(|file| (cluster, file))
}

fn write(cluster: &mut Cluster, file: FileId, offset: u64, byte: u8) -> Result<(), String> {
    let (data, how) = (Buf::from_slice(&[byte; BLOCK_BYTES]), WriteHow::default());
    cluster.admin("write", |done| Call::Write { file, offset, data, how, done }).map(drop)
}

/// By a client that has cached nothing.
fn expect(cluster: &mut Cluster, file: FileId, offset: u64, byte: u8) -> Result<(), String> {
    let reader = cluster.clients[0];
    cluster.client_does(reader, "open", |done| Call::Open { file, mode: LeaseMode::Read, done })?;
    let read =
        cluster.client_does(reader, "read", |done| Call::Read { file, offset, len: BLOCK_BYTES, done })?;
    match read[..] == [byte; BLOCK_BYTES] {
        true => Ok(()),
        false => Err(format!("file {file} holds {:?} at {offset}, not {byte}", read.first())),
    }
}

fn close(cluster: &mut Cluster, file: FileId) -> Result<(), String> {
    cluster.admin("close", |done| Call::Close { file, mode: LeaseMode::Write, done })?;
    cluster.run_for(Duration::from_millis(300))
}

fn only_lost_file(cluster: &mut Cluster) -> Result<FileId, String> {
    let MdsReply::Attr(attr) = cluster.ask(MdsRequest::Resolve { path: "/lost+found".into() })? else {
        return Err("there is no /lost+found".into());
    };
    match cluster.ask(MdsRequest::ReadDir { directory: attr.file, after: String::new(), limit: 9 })? {
        MdsReply::Entries { entries, .. } if entries.len() == 1 => Ok(entries[0].attr.file),
        other => Err(format!("/lost+found has {other:?}")),
    }
}

fn expect_mark(cluster: &mut Cluster, file: FileId, doubts: u8) -> Result<(), String> {
    match cluster.ask(MdsRequest::Marks(Box::new(MarkRequest::List { top: ROOT, after: FileId(0) })))? {
        MdsReply::Marks(all)
            if all.iter().map(|marked| (marked.file, marked.doubts)).eq([(file, doubts)]) =>
        {
            Ok(())
        }
        other => Err(format!("the marks are {other:?}")),
    }
}

/// All servers of a chunk are down while its file is open. It becomes a hole, is written again, and they return.
pub fn servers_return_after_a_salvage(seed: u64) -> Result<(), String> {
    let (mut cluster, file) = cluster_with_open_file(seed)?;
    write(&mut cluster, file, 0, 1)?;
    write(&mut cluster, file, BLOCK, 2)?;
    let map = cluster.maps()?.into_iter().find(|map| (map.file, map.index) == (file, 0)).ok_or("no chunk")?;
    let places: Vec<Place> = cluster.places();
    let is_holder = |place: &Place| map.grant.replicas.iter().any(|r| r.addr.ip() == cluster.ip(*place));
    let holders: Vec<Place> =
        places.into_iter().filter(|place| matches!(place, Place::Cs(_))).filter(is_holder).collect();
    holders.iter().for_each(|place| _ = cluster.crash(*place, CrashKind::Power));
    cluster.run_for(SESSIONS_END)?;

    let MdsReply::Unreadable(page) =
        cluster.ask(MdsRequest::Salvage(Box::new(SalvageRequest::Get { chunk: map.chunk })))?
    else {
        return Err("no answer about the chunk".into());
    };
    let lost = page.chunks.first().ok_or("the chunk is said to be readable")?;
    let (chunk, epoch, last_writer) = (lost.chunk, lost.epoch, lost.last_writer);
    let hole =
        Salvaged { chunk, epoch, last_writer, was_online: false, copy: None, old_blocks: 0, lost_blocks: 2 };
    cluster.ask(MdsRequest::Salvage(Box::new(SalvageRequest::Replace(hole))))?;
    if seed % 3 == 0 {
        cluster.crash_quorum();
        (0..cluster.mds.len()).for_each(|n| cluster.start(Place::Mds(n)));
    }
    holders.iter().for_each(|place| cluster.start(*place));
    cluster.run_for(Duration::from_millis(seed % 4 * 400))?;
    write(&mut cluster, file, 0, 3)?;
    cluster.run_for(Duration::from_secs(3))?;
    cluster.become_whole()?;
    close(&mut cluster, file)?;
    let kept = only_lost_file(&mut cluster)?;
    for (file, offset, byte) in [(file, 0, 3), (file, BLOCK, 0), (kept, 0, 1), (kept, BLOCK, 2)] {
        expect(&mut cluster, file, offset, byte)?;
    }
    expect_mark(&mut cluster, file, doubt::SALVAGED)?;
    cluster.replicas_are_equal()
}

/// After a backup one file grows and another is created. The recovered master is killed at some point of its survey.
pub fn backup_lacks_newer_data(seed: u64) -> Result<(), String> {
    let (mut cluster, file) = cluster_with_open_file(seed)?;
    // A recovery can't tell a chunk that was never written from one that was deleted. Backwards, none is allocated ahead.
    for offset in (0..=CHUNKS).rev().map(|index| index * CHUNK_BYTES) {
        write(&mut cluster, file, offset, 1)?;
    }
    cluster.run_for(Duration::from_secs(1))?;
    let backup = cluster.back_up()?;
    let end = FILE_BYTES + [1, 9, 300][seed as usize % 3] * BLOCK;
    write(&mut cluster, file, end, 2)?;
    let (parent, name, mode, uid, gid) = (ROOT, "new".into(), 0o644, 0, 0);
    let create = |done| Call::Create { parent, name, mode, uid, gid, exclusive: true, may_wait: false, done };
    let new = cluster.admin("create", create)?.attr.file;
    write(&mut cluster, new, BLOCK, 3)?;
    [file, new].into_iter().try_for_each(|file| close(&mut cluster, file))?;
    cluster.crash_quorum();
    cluster.run_for(OUTAGE)?;

    cluster.recover(0, backup, true);
    cluster.run_for(Duration::from_millis(seed % 12 * 100))?;
    cluster.crash(Place::Mds(0), CrashKind::Process);
    cluster.start(Place::Mds(0));
    cluster.run_for(Duration::from_secs(4))?;
    cluster.ask(MdsRequest::FinishRecovery)?;
    cluster.run_for(Duration::from_secs(3))?;
    let kept = only_lost_file(&mut cluster)?;
    for (file, offset, byte) in [(file, FILE_BYTES, 1), (file, end, 2), (kept, BLOCK, 3)] {
        expect(&mut cluster, file, offset, byte)?;
    }
    expect_mark(&mut cluster, file, doubt::GROWN)
}
