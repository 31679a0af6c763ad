//! Scenarios with many servers: the clones of a template, and copysets (docs/internals/placement.md).

use super::Options;
use super::cluster::Cluster;
use super::plan::{DiskKind, NetKind, Place, Plan};
use client::{Call, WriteHow};
use mds::MdsNode;
use shards::Buf;
use shards::sim::CrashKind;
use std::collections::BTreeSet;
use std::time::Duration;
use wire::coding::{CodingReply, CodingRequest, Encoding};
use wire::mds_api::{CsInfo, LeaseMode, MdsReply, MdsRequest};
use wire::{BLOCK_BYTES, ChunkId, ClientId, CsId, FileId, ROOT};

const EXTENT: usize = wire::extents::EXTENT_BYTES as usize;
const CHUNK: usize = 1 << 20;
const EXTENTS: usize = CHUNK / EXTENT;
/// Longer than the pause between the master's scans.
const QUIET: Duration = Duration::from_secs(12);

pub(super) fn cluster_of(seed: u64, servers: usize, capacity_bytes: u64) -> Result<Cluster, String> {
    let options = Options::default();
    let mut shape = Plan::of_seed(1, options.chaos).shape;
    (shape.mds, shape.cs, shape.shards, shape.bad_disk, shape.drift_ppm) = (3, servers, 1, None, 0);
    (shape.disks, shape.net) = (DiskKind::Ssd, NetKind::Fast);
    let mut cluster = Cluster::new(seed, &shape, &options);
    cluster.shard_capacity_bytes = capacity_bytes;
    cluster.set_up_servers()?;
    cluster.configure("mds.alloc.free_space_margin", 0)?;
    Ok(cluster)
}

pub(super) fn create(cluster: &mut Cluster, name: &str) -> Result<FileId, String> {
    let (name, mode, exclusive, may_wait) = (name.to_string(), 0o644, true, false);
    let create = |done| Call::Create { parent: ROOT, name, mode, uid: 0, gid: 0, exclusive, may_wait, done };
    Ok(cluster.admin("create", create)?.attr.file)
}

impl Cluster {
    /// Clones a file into the root, once its writer has paused, and opens the clone for writing.
    pub(super) fn open_clone(&mut self, file: FileId, name: &str) -> Result<FileId, String> {
        let clone = MdsRequest::Clone { client: ClientId::default(), file, parent: ROOT, name: name.into() };
        for _ in 0..1000 {
            if let Ok(MdsReply::Attr(attr)) = self.ask(clone.clone()) {
                self.admin("open", |done| Call::Open { file: attr.file, mode: LeaseMode::Write, done })?;
                return Ok(attr.file);
            }
            self.run_for(Duration::from_millis(5))?;
        }
        Err("the writer does not pause for the clone".into())
    }
}

pub(super) fn write(
    cluster: &mut Cluster,
    file: FileId,
    offset: usize,
    len: usize,
    byte: u8,
) -> Result<(), String> {
    let (offset, data, how) = (offset as u64, Buf::from_slice(&vec![byte; len]), WriteHow::default());
    cluster.admin("write", |done| Call::Write { file, offset, data, how, done })
}

/// Waits until nothing is copied any more.
pub(super) fn settle(cluster: &mut Cluster) -> Result<(), String> {
    for _ in 0..30 {
        let before = cluster.filled().full_copies;
        cluster.run_for(QUIET)?;
        if cluster.filled().full_copies == before {
            return cluster.become_whole();
        }
    }
    Err("copies go on for ever".into())
}

/// A file of one chunk, whose extents are each named by the byte that fills them.
#[derive(Clone)]
struct Disk {
    file: FileId,
    contents: [u8; EXTENTS],
}

impl Disk {
    /// The first `extents` hold data.
    fn template(cluster: &mut Cluster, extents: usize) -> Result<Disk, String> {
        let mut disk = Disk { file: create(cluster, "template")?, contents: [0; EXTENTS] };
        (0..extents).try_for_each(|nth| disk.write(cluster, nth, 1))?;
        let (file, offset) = (disk.file, CHUNK as u64 - 4096);
        cluster.admin("grow", |done| Call::Zero { file, offset, len: 4096, keep_size: false, done })?;
        cluster.admin("close", |done| Call::Close { file, mode: LeaseMode::Write, done })?;
        Ok(disk)
    }

    /// It is open for writing.
    fn clone_as(&self, cluster: &mut Cluster, number: usize) -> Result<Disk, String> {
        let name = format!("vm{number}");
        for _ in 0..50 {
            let (client, name) = (ClientId::default(), name.clone());
            if let Ok(MdsReply::Attr(attr)) =
                cluster.ask(MdsRequest::Clone { client, file: self.file, parent: ROOT, name })
            {
                cluster.admin("open", |done| Call::Open { file: attr.file, mode: LeaseMode::Write, done })?;
                return Ok(Disk { file: attr.file, ..*self });
            }
            cluster.run_for(Duration::from_millis(100))?;
        }
        Err("no clone is made".into())
    }

    fn write(&mut self, cluster: &mut Cluster, nth: usize, byte: u8) -> Result<(), String> {
        write(cluster, self.file, nth * EXTENT, EXTENT, byte)?;
        self.contents[nth] = byte;
        Ok(())
    }

    fn discard(&mut self, cluster: &mut Cluster, extents: std::ops::Range<usize>) -> Result<(), String> {
        let (file, offset, len) =
            (self.file, (extents.start * EXTENT) as u64, (extents.len() * EXTENT) as u64);
        self.contents[extents].fill(0);
        cluster.admin("discard", |done| Call::Zero { file, offset, len, keep_size: true, done })
    }

    fn chunk(&self, cluster: &mut Cluster) -> Result<ChunkId, String> {
        match cluster.ask(MdsRequest::Map { file: self.file, first: 0, count: 1 })? {
            MdsReply::Maps { chunks } if chunks.len() == 1 => Ok(chunks[0].chunk),
            other => Err(format!("map: {other:?}")),
        }
    }

    /// The first `extents`.
    fn verify(&self, cluster: &mut Cluster, extents: usize) -> Result<(), String> {
        let (file, len) = (self.file, extents * EXTENT);
        let read = cluster.admin("read", |done| Call::Read { file, offset: 0, len, done })?;
        let is_right = |(extent, byte): (&[u8], &u8)| extent.iter().all(|found| found == byte);
        if read.len() == len && read.chunks(EXTENT).zip(&self.contents).all(is_right) {
            return Ok(());
        }
        let found: Vec<u8> = read.iter().copied().step_by(EXTENT).collect();
        Err(format!("file {file} holds {found:?} in the place of {:?}", self.contents))
    }
}

/// A discard of what is a hole in the template forks nothing. One that reaches its data does, and takes effect.
pub fn clones_are_trimmed(seed: u64) -> Result<(), String> {
    let cluster = &mut cluster_of(seed, 3, 1 << 30)?;
    let mut template = Disk::template(cluster, 2)?.clone_as(cluster, 0)?;
    template.write(cluster, 10, 2)?;
    cluster.admin("close", |done| Call::Close { file: template.file, mode: LeaseMode::Write, done })?;
    let (mut clone, other) = (template.clone_as(cluster, 1)?, template.clone_as(cluster, 2)?);
    for holes in [2..10, 11..EXTENTS] {
        clone.discard(cluster, holes)?;
        if clone.chunk(cluster)? != other.chunk(cluster)? {
            return Err("a discard of holes has forked the chunk".into());
        }
    }
    clone.discard(cluster, [0..EXTENTS, 4..11, 1..3][seed as usize % 3].clone())?;
    [clone, other].iter().try_for_each(|disk| disk.verify(cluster, EXTENTS))
}

fn used_bytes(cs: &CsInfo) -> u64 {
    cs.total_bytes - cs.free_bytes
}

/// All clones write to the same chunk, and go on while they are moved. With some seeds the master or a server crashes then.
pub fn clones_spread(seed: u64, servers: usize, clones: usize) -> Result<(), String> {
    let cluster = &mut cluster_of(seed, servers, 1 << 30)?;
    let template = Disk::template(cluster, 4)?;
    let mut disks =
        (0..clones).map(|n| template.clone_as(cluster, n)).collect::<Result<Vec<Disk>, String>>()?;
    for round in 0..3 {
        for (n, disk) in disks.iter_mut().enumerate() {
            disk.write(cluster, 4, (n + round) as u8 | 2)?;
        }
        cluster.run_for(Duration::from_millis(300))?;
        let leads =
            |n: &usize| cluster.world.node::<MdsNode>(cluster.mds[*n]).is_some_and(MdsNode::is_master);
        let victim = match seed % 3 {
            1 => (0..3).find(leads).map(Place::Mds),
            2 => cluster.fills_under_way().next().map(|(primary, _)| primary),
            _ => None,
        };
        if let Some(victim) = victim.filter(|_| round == 0) {
            cluster.crash(victim, CrashKind::Process);
            cluster.start(victim);
        }
    }
    settle(cluster)?;
    disks.iter().try_for_each(|disk| disk.verify(cluster, 5))?;
    let (maps, stat) = (cluster.maps()?, cluster.stat()?);
    let led = |cs: &CsInfo| {
        maps.iter().filter(|map| map.grant.primary().is_some_and(|p| p.cs == cs.cs)).count() as u64
    };
    let measures: [(&str, &dyn Fn(&CsInfo) -> u64); 3] =
        [("replicas", &|cs| cs.replicas), ("primaries", &led), ("bytes", &used_bytes)];
    for (what, measure) in measures {
        let all: Vec<u64> = stat.cs.iter().map(measure).collect();
        if all.iter().any(|one| one * servers as u64 > 2 * all.iter().sum::<u64>()) {
            return Err(format!("a server has more than twice the mean of {what}: {all:?}"));
        }
    }
    // Without sharing, each replica would hold five extents.
    let extents = stat.cs.iter().map(used_bytes).sum::<u64>() as f64 / (3 * clones * EXTENT) as f64;
    match extents <= 3.0 {
        true => Ok(()),
        false => Err(format!("each replica takes {extents:.1} extents, of which one is its own")),
    }
}

/// Writes a block to each disk, all at once.
fn write_to_all(cluster: &mut Cluster, disks: &[Disk], offset: usize) -> Result<(), String> {
    let (tell, hear) = std::sync::mpsc::channel();
    for &Disk { file, .. } in disks {
        let (tell, data) = (tell.clone(), Buf::from_slice(&[2; BLOCK_BYTES]));
        let done: client::Done<()> = Box::new(move |result| drop(tell.send(result)));
        let write = Call::Write { file, offset: offset as u64, data, how: WriteHow::default(), done };
        cluster.world.message::<client::ClientCore>(cluster.admin, write);
    }
    let (until, mut left) = (cluster.world.now().after(5 * QUIET), disks.len());
    while left > 0 {
        match hear.try_recv() {
            Ok(Ok(())) => left -= 1,
            Ok(Err(why)) => return Err(format!("write: {why}")),
            Err(_) if cluster.world.now() > until => return Err("a write does not end".into()),
            Err(_) => cluster.step()?,
        }
    }
    Ok(())
}

/// All clones write without a pause for as long as they are moved. Each batch of them brings one copy of the template's data.
pub fn written_clones_keep_sharing(seed: u64) -> Result<(), String> {
    const COMMON: usize = 12;
    let (servers, clones) = (9, 36);
    let cluster = &mut cluster_of(seed, servers, 1 << 30)?;
    let template = Disk::template(cluster, COMMON)?;
    let mut disks =
        (0..clones).map(|n| template.clone_as(cluster, n)).collect::<Result<Vec<Disk>, String>>()?;
    let (mut copies, mut copied_at) = (0, cluster.world.now());
    while copies == 0 || cluster.world.now().since(copied_at) < Duration::from_millis(500) {
        write_to_all(cluster, &disks, COMMON * EXTENT)?;
        if cluster.world.now().since(copied_at) > QUIET {
            return Err("the clones are not spread".into());
        }
        if cluster.filled().full_copies > copies {
            (copies, copied_at) = (cluster.filled().full_copies, cluster.world.now());
        }
    }
    disks.iter_mut().try_for_each(|disk| disk.write(cluster, COMMON, 3))?;
    settle(cluster)?;
    disks.iter().try_for_each(|disk| disk.verify(cluster, EXTENTS))?;
    let extents = cluster.stat()?.cs.iter().map(used_bytes).sum::<u64>() as usize / EXTENT;
    let templates = extents.saturating_sub(3 * clones) as f64 / COMMON as f64;
    println!("{templates:.1} copies of the template after {} moves", cluster.filled().full_copies);
    match templates <= 2.0 * servers as f64 {
        true => Ok(()),
        false => Err(format!("{servers} servers hold the template's data {templates:.1} times")),
    }
}

/// The clones write as fast as they can, until the first is told that there is no space.
pub fn clones_fill_the_cluster(seed: u64, servers: usize, clones: usize) -> Result<(), String> {
    // They could write a quarter more than fits.
    let cluster = &mut cluster_of(seed, servers, (3 * clones * CHUNK / servers * 4 / 5) as u64)?;
    let template = Disk::template(cluster, 1)?;
    let mut disks =
        (0..clones).map(|n| template.clone_as(cluster, n)).collect::<Result<Vec<Disk>, String>>()?;
    let mut turns = (0..EXTENTS).flat_map(|nth| (0..clones).map(move |n| (n, nth)));
    let refused = turns.find_map(|(n, nth)| Some((n, disks[n].write(cluster, nth, n as u8 | 2).err()?)));
    let (failed, why) = refused.ok_or("more was written than fits")?;
    cluster.run_for(Duration::from_secs(1))?;
    let stat = cluster.stat()?;
    let percent = 100 - 100 * stat.fs.free_bytes / stat.fs.total_bytes;
    if percent < 85 || !why.contains("space") {
        let levels: Vec<u64> = stat.cs.iter().map(|cs| 100 * used_bytes(cs) / cs.total_bytes).collect();
        return Err(format!("at {percent} %, with the servers at {levels:?}: {why}"));
    }
    disks.remove(failed);
    disks.iter().try_for_each(|disk| disk.verify(cluster, EXTENTS))
}

/// Two drains are asked for at once, and the cluster can spare only one server.
pub fn two_drains_begin_at_once(seed: u64) -> Result<(), String> {
    let cluster = &mut cluster_of(seed, 4, 1 << 30)?;
    // Each server holds some chunk.
    for n in 0..16 {
        let file = create(cluster, &format!("disk{n}"))?;
        write(cluster, file, 0, EXTENT, 1)?;
    }
    [2, 3].into_iter().for_each(|n| cluster.remove_cs(n, false));
    cluster.run_for(QUIET)?;
    let state = cluster.newest_state().ok_or("no state")?;
    match state.cluster().cs_list().filter(|(_, record)| !record.draining && !record.dropped).count() {
        3 => Ok(()),
        staying => Err(format!("{staying} servers are to hold three replicas")),
    }
}

/// Fails unless at most a twentieth of all triples of servers are part of one of the sets.
fn check_triples(sets: impl Iterator<Item = Vec<CsId>>, servers: usize) -> Result<(), String> {
    let mut fatal = BTreeSet::new();
    for set in sets {
        for &a in &set {
            for &b in set.iter().filter(|b| a < **b) {
                fatal.extend(set.iter().filter(|c| b < **c).map(|c| (a, b, *c)));
            }
        }
    }
    let all = servers * (servers - 1) * (servers - 2) / 6;
    println!("{} of {all} triples are fatal", fatal.len());
    if 20 * fatal.len() <= all { Ok(()) } else { Err(format!("{} of {all} triples are fatal", fatal.len())) }
}

fn file_of_chunks(cluster: &mut Cluster, name: &str, chunks: usize) -> Result<FileId, String> {
    let file = create(cluster, name)?;
    (0..chunks).try_for_each(|index| write(cluster, file, index * CHUNK, BLOCK_BYTES, 1))?;
    cluster.admin("close", |done| Call::Close { file, mode: LeaseMode::Write, done })?;
    Ok(file)
}

pub fn replicas_keep_to_copysets(seed: u64) -> Result<(), String> {
    let cluster = &mut cluster_of(seed, 40, 1 << 30)?;
    let check = |cluster: &mut Cluster| {
        let maps = cluster.maps()?;
        check_triples(maps.iter().map(|map| map.grant.in_sync().map(|r| r.cs).collect()), 40)
    };
    cluster.configure("mds.alloc.max_partners", 0)?;
    file_of_chunks(cluster, "old", 600)?;
    check(cluster).err().ok_or("few triples are fatal even without copysets")?;
    cluster.configure("mds.alloc.max_partners", 12)?;
    settle(cluster)?;
    file_of_chunks(cluster, "new", 900)?;
    check(cluster)?;
    // So that only the rebuild copies.
    cluster.configure("mds.balance.margin", 0)?;
    let copies = |cluster: &Cluster| {
        Vec::from_iter(cluster.cs.iter().map(|cs| cluster.filled_by(cs.hosts[0]).full_copies))
    };
    let (before, lost) = (copies(cluster), seed as usize % 40);
    cluster.lose(lost);
    cluster.until("the rebuild", 5 * QUIET, |stat| stat.cs[lost].replicas == 0)?;
    let sources = copies(cluster).into_iter().zip(before).filter(|(now, before)| now > before).count();
    println!("rebuilt from {sources} servers");
    if sources < 8 {
        return Err(format!("the rebuild has read from {sources} servers"));
    }
    check(cluster)
}

pub fn fragments_keep_to_copysets(seed: u64) -> Result<(), String> {
    let cluster = &mut cluster_of(seed, 40, 1 << 30)?;
    cluster.shape.encoding = Some(Encoding::parse("4+2")?);
    cluster.set_up_encoding(1)?;
    cluster.shape.encoding = None;
    let check = |cluster: &mut Cluster| {
        let chunks: Vec<ChunkId> = cluster.maps()?.iter().map(|map| map.chunk).collect();
        let MdsReply::Coding(reply) =
            cluster.ask(MdsRequest::Coding(CodingRequest::Chunks(chunks.clone()).into()))?
        else {
            return Err("no list of fragments".to_string());
        };
        let CodingReply::Chunks(coded) = *reply else { return Err(format!("fragments: {reply:?}")) };
        assert!(coded.len() >= chunks.len() * 3 / 4, "{} of {} chunks are coded", coded.len(), chunks.len());
        check_triples(coded.iter().map(|chunk| chunk.fragments.iter().filter_map(|f| f.cs).collect()), 40)
    };
    cluster.configure("mds.alloc.max_partners", 0)?;
    file_of_chunks(cluster, "old", 50)?;
    cluster.run_for(QUIET)?;
    check(cluster).err().ok_or("few triples are fatal even without copysets")?;
    cluster.configure("mds.alloc.max_partners", 12)?;
    cluster.run_for(2 * QUIET)?;
    check(cluster)?;
    cluster.configure("mds.balance.margin", 0)?;
    file_of_chunks(cluster, "new", 100)?;
    cluster.run_for(QUIET)?;
    check(cluster)
}
