//! A nearly full cluster: who gets the last free space (docs/admin-guide/free-space.md).

use super::Options;
use super::cluster::Cluster;
use super::placement::{create, write};
use super::plan::{DiskKind, NetKind, Place, Plan};
use client::Call;
use mds::MdsNode;
use shards::sim::CrashKind;
use std::time::Duration;
use wire::mds_api::{LeaseMode, MdsReply, MdsRequest, TrashRequest};
use wire::property::TRASH;
use wire::{ClientId, FileId, ROOT};

const CHUNK: usize = 1 << 20;
/// Of each chunk. A server holds 64 such replicas.
pub(super) const WRITTEN: usize = 128 << 10;
const RACKS: usize = 3;
/// Longer than it takes a server to go offline, and the master to scan all chunks.
pub(super) const QUIET: Duration = Duration::from_secs(20);

/// Server `n` is in rack `n % RACKS`.
fn cluster_of(seed: u64, servers: usize) -> Result<Cluster, String> {
    prepared_cluster(seed, servers, |_| {})
}

/// `prepare` runs before any server does.
pub(super) fn prepared_cluster(
    seed: u64,
    servers: usize,
    prepare: impl FnOnce(&mut Cluster),
) -> Result<Cluster, String> {
    let options = Options::default();
    let mut shape = Plan::of_seed(1, options.chaos).shape;
    shape.mds = 3;
    shape.cs = servers;
    shape.racks = RACKS;
    shape.shards = 1;
    shape.bad_disk = None;
    shape.drift_ppm = 0;
    shape.disks = DiskKind::Ssd;
    shape.net = NetKind::Fast;
    let mut cluster = Cluster::new(seed, &shape, &options);
    cluster.shard_capacity_bytes = 65 * WRITTEN as u64;
    prepare(&mut cluster);
    cluster.set_up_servers()?;
    cluster.configure("mds.alloc.free_space_margin", 0)?;
    Ok(cluster)
}

pub(super) fn require(holds: bool, otherwise: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise.into()) }
}

pub(super) struct Image {
    pub file: FileId,
    chunks: usize,
}

impl Image {
    pub fn new(cluster: &mut Cluster, name: &str, chunks: usize) -> Result<Image, String> {
        let mut image = Image { file: create(cluster, name)?, chunks: 0 };
        image.grow(cluster, chunks)?;
        Ok(image)
    }

    /// Every other chunk stays a hole, so that the client allocates none ahead.
    pub fn grow(&mut self, cluster: &mut Cluster, chunks: usize) -> Result<(), String> {
        for _ in 0..chunks {
            write(cluster, self.file, 2 * self.chunks * CHUNK, WRITTEN, self.chunks as u8 + 1)
                .map_err(|why| format!("chunk {} of file {}: {why}", self.chunks, self.file))?;
            self.chunks += 1;
            cluster.run_for(Duration::from_millis(250))?;
        }
        Ok(())
    }

    pub fn verify(&self, cluster: &mut Cluster) -> Result<(), String> {
        (0..self.chunks).try_for_each(|nth| {
            let offset = (2 * nth * CHUNK) as u64;
            let read =
                cluster.admin("read", |done| Call::Read { file: self.file, offset, len: WRITTEN, done })?;
            require(read[..] == vec![nth as u8 + 1; WRITTEN], "a chunk has other data than was written")
        })
    }

    fn remove(self, cluster: &mut Cluster, name: &str) -> Result<(), String> {
        cluster.admin("close", |done| Call::Close { file: self.file, mode: LeaseMode::Write, done })?;
        let client = ClientId::default();
        cluster
            .ask(MdsRequest::Unlink { client, parent: ROOT, name: name.into(), directory: false })
            .map(drop)
    }
}

pub(super) fn restart_master(cluster: &mut Cluster) {
    let leads = |n: &usize| cluster.world.node::<MdsNode>(cluster.mds[*n]).is_some_and(MdsNode::is_master);
    if let Some(master) = (0..3).find(leads).map(Place::Mds) {
        cluster.crash(master, CrashKind::Process);
        cluster.start(master);
    }
}

/// Three racks are 65 % full, and one is off. Guests can fill the other two as if nothing had been rebuilt there.
pub fn rack_of_a_full_cluster_is_lost(seed: u64) -> Result<(), String> {
    let cluster = &mut cluster_of(seed, 2 * RACKS)?;
    cluster.set_failure_domain("rack");
    cluster.run_for(Duration::from_secs(1))?;
    let mut image = Image::new(cluster, "image", 60)?;
    require(!cluster.has_condition("NO_ROOM_FOR_REBUILD")?, "health warns although a rack would fit")?;
    image.grow(cluster, 24)?;
    require(cluster.has_condition("NO_ROOM_FOR_REBUILD")?, "health does not warn that no rack would fit")?;

    let rack = [0, RACKS].map(|first| Place::Cs(first + seed as usize % RACKS));
    rack.iter().for_each(|server| _ = cluster.crash(*server, CrashKind::Power));
    cluster.run_for(QUIET)?;
    let doubled = cluster.maps()?.iter().filter(|map| map.grant.in_sync().count() == 3).count();
    require(doubled >= 30, "the rebuild leaves space unused")?;
    if seed % 2 == 0 {
        restart_master(cluster);
        cluster.run_for(QUIET)?;
    }
    image.grow(cluster, 28)?;
    cluster.run_for(QUIET)?;
    let copies = cluster.filled().full_copies;
    cluster.run_for(QUIET)?;
    require(cluster.filled().full_copies == copies, "duplicates are made and dropped in turn")?;
    for map in cluster.maps()? {
        let racks: Vec<usize> = map.grant.in_sync().map(|replica| replica.cs.0 as usize % RACKS).collect();
        require(racks.iter().any(|rack| *rack != racks[0]), "a chunk is left in one rack")?;
    }
    rack.iter().for_each(|server| cluster.start(*server));
    cluster.become_whole()?;
    image.verify(cluster)
}

pub(super) fn files_in_trash(cluster: &mut Cluster) -> Result<u64, String> {
    match cluster.ask(MdsRequest::Trash(Box::new(TrashRequest::Totals)))? {
        MdsReply::Trash(page) => Ok(page.totals.files),
        other => Err(format!("trash: {other:?}")),
    }
}

/// A mirror's kept snapshots give up as much as new data needs, and no more.
pub fn kept_snapshots_yield_to_new_data(seed: u64) -> Result<(), String> {
    let cluster = &mut cluster_of(seed, 3)?;
    let admin = cluster.admin;
    let directory = super::hosts::mkdir(cluster, admin, "copy")?;
    cluster.set_property(ROOT, TRASH, "0")?;
    for (number, (name, chunks)) in (0..).zip([("empty", 0), ("older", 24), ("newer", 10)]) {
        let image = Image::new(cluster, name, chunks)?;
        cluster.admin("close", |done| Call::Close { file: image.file, mode: LeaseMode::Write, done })?;
        cluster.ask(MdsRequest::Rename {
            client: ClientId(0),
            from_parent: ROOT,
            from_name: name.into(),
            to_parent: directory,
            to_name: name.into(),
            no_replace: true,
            exchange: false,
        })?;
        cluster.keep_snapshot(directory, number)?;
        let (client, name) = (ClientId(0), name.into());
        cluster.ask(MdsRequest::Unlink { client, parent: directory, name, directory: false })?;
    }
    let kept = |cluster: &mut Cluster| {
        ["kept-0", "kept-1", "kept-2"]
            .map(|name| cluster.ask(MdsRequest::Resolve { path: format!("/copy@{name}") }).is_ok())
    };
    let mut image = Image::new(cluster, "image", 20)?;
    cluster.run_for(QUIET)?;
    require(kept(cluster) == [true; 3], "kept snapshots are deleted although there is room")?;
    image.grow(cluster, 20)?;
    cluster.run_for(QUIET)?;
    require(kept(cluster) == [true, false, true], "not just the oldest snapshot with data has given way")?;
    image.verify(cluster)
}

/// The trash gives up as much as new data needs and no more, or nothing if the administrator says so.
pub fn trash_yields_to_new_data(seed: u64) -> Result<(), String> {
    let cluster = &mut cluster_of(seed, 3)?;
    let yields = seed % 3 != 0;
    cluster.configure("mds.trash.expire_when_full", yields.into())?;
    cluster.set_property(ROOT, TRASH, "604800")?;
    for (name, chunks) in [("empty", 0), ("older", 24), ("newer", 10)] {
        Image::new(cluster, name, chunks)?.remove(cluster, name)?;
    }
    let mut image = Image::new(cluster, "image", 20)?;
    cluster.run_for(QUIET)?;
    require(files_in_trash(cluster)? == 3, "the trash is emptied although there is room")?;
    let grown = image.grow(cluster, 20);
    cluster.run_for(QUIET)?;
    match (yields, grown, files_in_trash(cluster)?) {
        (true, Ok(()), 2) => image.verify(cluster),
        (false, Err(why), 3) if why.contains("space") || why.contains("out of 3") => image.verify(cluster),
        (_, grown, files) => Err(format!("the trash has {files} files, and the writer got {grown:?}")),
    }
}
