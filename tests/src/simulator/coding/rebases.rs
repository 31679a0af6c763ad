//! A disk and its snapshots go to a new base.

pub mod reports;

use super::plan::STEPS;
use crate::simulator::Options;
use crate::simulator::cluster::Cluster;
use crate::simulator::hosts::create;
use crate::simulator::plan::{Place, Plan, Shape};
use crate::simulator::snapshots::{created, creation, snapshot};
use client::{Call, WriteHow};
use engine::JobStep;
use shards::Buf;
use shards::sim::{CrashKind, HardDisk};
use std::time::Duration;
use wire::coding::Encoding;
use wire::extents::EXTENT_BYTES;
use wire::mds_api::{LeaseMode, MdsReply, MdsRequest, SnapshotInfo, SnapshotRequest};
use wire::property::COMPRESSION;
use wire::{BLOCK_BYTES, ChunkId, ClientId, FileId, ROOT};

const ENCODING: Encoding = Encoding { data: 2, parity: 2 };
pub(super) const EXTENTS: usize = 16;
const WITHIN: Duration = Duration::from_secs(30);
/// So many seeds from 1 on strike at each step twice: before any chunk has left the old base, and after the first has.
pub const REBASE_SEEDS: u64 = 28;

/// The byte that fills the first block of each extent.
type Contents = [u8; EXTENTS];

pub(super) struct Disk {
    pub cluster: Cluster,
    pub file: FileId,
    contents: Contents,
    snapshots: Vec<(SnapshotInfo, Contents)>,
    clones: Vec<(FileId, Contents)>,
}

impl Disk {
    pub fn new(seed: u64) -> Result<Disk, String> {
        let shape = Shape { cs: 6, bad_disk: None, encoding: Some(ENCODING), ..Plan::of_coding(seed).shape };
        let mut cluster = Cluster::new(seed, &shape, &Options { coding: true, ..Options::default() });
        cluster.set_up_servers()?;
        cluster.configure("mds.wd.max_offline_cs_hosts", 3)?;
        let file = cluster.admin("create", |done| create(ROOT, "disk".into(), false, done))?.attr.file;
        cluster.admin("close", |done| Call::Close { file, mode: LeaseMode::Write, done })?;
        Ok(Disk { cluster, file, contents: [0; EXTENTS], snapshots: Vec::new(), clones: Vec::new() })
    }

    /// Coded, and due for a rebase once its oldest snapshot is gone. The disk has set a block back to what the old base holds,
    /// so it must copy that block before it names the new base.
    pub fn with_snapshots(seed: u64) -> Result<Disk, String> {
        let mut disk = Disk::new(seed)?;
        disk.write(0..EXTENTS, 1)?;
        disk.snapshot()?;
        disk.write(0..EXTENTS / 2 - 1, 2)?;
        disk.snapshot()?;
        disk.write([EXTENTS - 1], 3)?;
        disk.snapshot()?;
        disk.write([0], 1)?;
        if seed.is_multiple_of(3) {
            disk.cluster.set_property(ROOT, COMPRESSION, "lz4")?;
        }
        disk.cluster.set_up_encoding(0)?;
        disk.cluster.coding_comes_to_rest()?;
        Ok(disk)
    }

    fn delete_oldest_snapshot(&mut self) {
        let (oldest, _) = self.snapshots.remove(0);
        let deletion = SnapshotRequest::Delete { client: ClientId(0), file: self.file, id: oldest.id };
        self.cluster.order("the deletion of a snapshot", snapshot(deletion));
    }

    pub fn write(&mut self, extents: impl IntoIterator<Item = usize>, byte: u8) -> Result<(), String> {
        let (file, mode) = (self.file, LeaseMode::Write);
        self.cluster.admin("open", |done| Call::Open { file, mode, done })?;
        for nth in extents {
            let (offset, data) = (nth as u64 * EXTENT_BYTES, Buf::from_slice(&[byte; BLOCK_BYTES]));
            let how = WriteHow::default();
            self.cluster.admin("write", |done| Call::Write { file, offset, data, how, done })?;
            self.contents[nth] = byte;
        }
        self.cluster.admin("close", |done| Call::Close { file, mode, done })
    }

    /// The clone differs in this extent.
    pub fn clone_and_write(&mut self, extent: usize) -> Result<(), String> {
        let (file, contents) = (self.file, self.contents);
        let request =
            MdsRequest::Clone { client: ClientId(0), file, parent: ROOT, name: format!("clone{extent}") };
        let MdsReply::Attr(clone) = self.cluster.ask(request)? else {
            return Err("a clone has no attributes".into());
        };
        self.file = clone.file;
        self.write([extent], 5)?;
        self.clones.push((self.file, self.contents));
        (self.file, self.contents) = (file, contents);
        Ok(())
    }

    fn snapshot(&mut self) -> Result<(), String> {
        let info = created(self.cluster.ask(creation(self.file, self.snapshots.len() as u64 + 1))?)?;
        self.snapshots.push((info, self.contents));
        Ok(())
    }

    pub fn verify(&mut self) -> Result<(), String> {
        let snapshots = self.snapshots.iter().map(|(info, contents)| (info.root, *contents));
        for (file, contents) in snapshots.chain(self.clones.clone()).chain([(self.file, self.contents)]) {
            let mode = LeaseMode::Read;
            self.cluster.admin("open", |done| Call::Open { file, mode, done })?;
            for (nth, byte) in contents.into_iter().enumerate() {
                let offset = nth as u64 * EXTENT_BYTES;
                let read =
                    self.cluster.admin("read", |done| Call::Read { file, offset, len: BLOCK_BYTES, done })?;
                if read[..] != [byte; BLOCK_BYTES] {
                    return Err(format!(
                        "extent {nth} of file {file} reads as {:?}, not {byte}",
                        read.first()
                    ));
                }
            }
            self.cluster.admin("close", |done| Call::Close { file, mode, done })?;
        }
        Ok(())
    }

    pub fn only_base(&self) -> Result<ChunkId, String> {
        let state = self.cluster.newest_state().ok_or("no state")?;
        match state.chunks().coded().bases(ChunkId(0)).map(|(base, _)| base).collect::<Vec<_>>()[..] {
            [base] => Ok(base),
            _ => Err(format!("the chunks do not share one base{}", self.cluster.explain_coding())),
        }
    }

    /// Returns the server whose job has begun the step.
    pub fn await_step(&mut self, wanted: JobStep) -> Result<usize, String> {
        let until = self.cluster.world.now().after(WITHIN);
        while self.cluster.world.now() < until {
            self.cluster.step()?;
            if let Some((worker, _)) = self.cluster.coded.step.filter(|(_, step)| *step == wanted) {
                return Ok(worker);
            }
        }
        Err(format!("no job takes the step {wanted:?}{}", self.cluster.explain_coding()))
    }
}

/// How long the rebase takes on hard disks, from its first write, beside a guest that keeps writing.
fn rebase_time(seed: u64, share_percent: u64) -> Result<Duration, String> {
    let mut disk = Disk::with_snapshots(seed)?;
    disk.cluster.configure("mds.repl.share", share_percent)?;
    for host in disk.cluster.cs.iter().flat_map(|cs| &cs.hosts) {
        let is_on_ssd = |path: &str| path.starts_with("ssd/") || path.ends_with("journal");
        disk.cluster.world.set_hard_disk(*host, HardDisk::new(Duration::from_millis(8), 150, is_on_ssd));
    }
    let old_base = disk.only_base()?;
    disk.delete_oldest_snapshot();
    disk.await_step(("seal", "write"))?;
    let began = disk.cluster.world.now();
    while !disk.only_base().is_ok_and(|base| base != old_base) {
        if disk.cluster.world.now().since(began) > WITHIN {
            return Err(format!("the rebase does not end{}", disk.cluster.explain_coding()));
        }
        disk.write([EXTENTS - 1], 4)?;
        disk.cluster.run_for(Duration::from_millis(50))?;
    }
    let time = disk.cluster.world.now().since(began);
    disk.verify().map(|()| time)
}

/// With the least share, a rebase trickles like any conversion.
pub fn overdue_rebase_gets_a_share(seed: u64) -> Result<(), String> {
    let trickling = rebase_time(seed, 1)?;
    let with_share = rebase_time(seed, 50)?;
    if 4 * with_share > 3 * trickling {
        return Err(format!(
            "an overdue rebase takes {with_share:?} with a share, and {trickling:?} without"
        ));
    }
    Ok(())
}

/// A base loses M+1 servers before the replicas have given up a block. The chunk must not go on counting as unreadable.
pub fn lost_base_is_left(seed: u64) -> Result<(), String> {
    let mut disk = Disk::new(seed)?;
    disk.write(0..EXTENTS, 1)?;
    disk.cluster.set_up_encoding(0)?;
    let worker = disk.await_step(("seal", "end"))?;
    let (base, cluster) = (disk.only_base()?, &mut disk.cluster);
    let holders = |cluster: &Cluster| Some(cluster.newest_state()?.chunks().coded().base(base)?.holders());
    let servers = holders(cluster).ok_or("no base")?;
    let others = (0..cluster.cs.len()).filter(|n| *n != worker && servers.contains(&cluster.cs[*n].id));
    for n in Vec::from_iter(others.take(usize::from(ENCODING.parity) + 1)) {
        cluster.crash(Place::Cs(n), CrashKind::Power);
    }
    cluster.run_for(WITHIN)?;
    if holders(cluster).is_some() {
        return Err(format!("the chunk keeps a base that is lost{}", cluster.explain_coding()));
    }
    disk.verify()
}

/// M servers are lost at one step of the rebase. The seed chooses the step.
pub fn snapshots_are_rebased(seed: u64) -> Result<(), String> {
    let mut disk = Disk::with_snapshots(seed)?;
    let old_base = disk.only_base()?;
    disk.delete_oldest_snapshot();
    // A shard answers a listing or a request for checksums within the same event.
    let can_be_hit =
        |(job, step): &JobStep| ["seal", "rebase"].contains(job) && !["list", "sums"].contains(step);
    let steps: Vec<JobStep> = STEPS.iter().copied().filter(can_be_hit).collect();
    assert_eq!(2 * steps.len() as u64, REBASE_SEEDS);
    let (step, round) = (steps[seed as usize % steps.len()], seed as usize / steps.len());
    if round % 2 == 1 && step.0 == "rebase" && step.1 != "copy" {
        disk.await_step(("rebase", "end"))?;
    }
    let worker = disk.await_step(step)?;
    let cluster = &mut disk.cluster;
    let delay = Duration::from_micros(cluster.world.rng().below(12).pow(3));
    cluster.run_for(delay)?;
    cluster.lose_servers(worker, ENCODING.parity.into());
    if cluster.world.rng().one_in(2) {
        for place in cluster.places().into_iter().filter(|place| !matches!(place, Place::Client(_))) {
            cluster.crash(place, CrashKind::Power);
        }
        cluster.end_faults();
    }

    disk.verify()?;
    disk.cluster.make_whole()?;
    disk.verify()?;
    if disk.only_base()? == old_base {
        return Err(format!("the chunks keep their base{}", disk.cluster.explain_coding()));
    }
    disk.cluster.fragments_are_whole()?;
    disk.cluster.no_orphans()?;
    disk.cluster.nothing_left_over()
}
