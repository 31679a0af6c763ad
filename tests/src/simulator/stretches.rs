//! Scenarios of a file's chunks that stay together on flash (docs/internals/placement.md, "Stretches").

use super::Options;
use super::cluster::Cluster;
use super::placement::{create, settle, write};
use super::plan::{DiskKind, NetKind, Place, Plan};
use super::snapshots::{created, creation};
use client::{Call, ClientCore, Done, WriteHow};
use mds::MdsNode;
use shards::Buf;
use shards::sim::CrashKind;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;
use wire::mds_api::{AttrChange, LeaseMode, MdsReply, MdsRequest};
use wire::property::KEEP_TOGETHER;
use wire::{BLOCK_BYTES, CsId, FileId, ShardIndex, shard_of};

const SHARDS: u16 = 2;
const CHUNK_BYTES: u64 = 1 << 20;
/// The chunks in half a margin of a server of 2 GiB, as a power of two.
const STRETCH: u32 = 32;

/// The servers, the primary first, and the shard.
type Home = (Vec<CsId>, ShardIndex);

fn cluster_of(seed: u64, servers: usize, is_all_flash: bool) -> Result<Cluster, String> {
    let options = Options::default();
    let mut shape = Plan::of_seed(1, options.chaos).shape;
    (shape.mds, shape.cs, shape.shards, shape.bad_disk, shape.drift_ppm) = (3, servers, SHARDS, None, 0);
    (shape.disks, shape.net) = (DiskKind::Ssd, NetKind::Fast);
    let mut cluster = Cluster::new(seed, &shape, &options);
    cluster.is_all_flash = is_all_flash;
    cluster.set_up_servers()?;
    cluster.configure("mds.lease.timeout", 30_000)?;
    Ok(cluster)
}

fn thin_disk(cluster: &mut Cluster, name: &str) -> Result<FileId, String> {
    let file = create(cluster, name)?;
    let change =
        AttrChange { size_bytes: Some(4 * u64::from(STRETCH) * CHUNK_BYTES), ..AttrChange::default() };
    cluster.admin("grow", |done| Call::SetAttr { file, change, done })?;
    Ok(file)
}

/// Writes a block to each of the chunks, all at once.
fn write_at_once(
    cluster: &mut Cluster,
    file: FileId,
    indexes: impl Iterator<Item = u32>,
) -> Result<(), String> {
    let (tell, hear) = std::sync::mpsc::channel();
    let mut left = 0;
    for index in indexes {
        let (tell, data) = (tell.clone(), Buf::from_slice(&[1; BLOCK_BYTES]));
        let done: Done<()> = Box::new(move |result| drop(tell.send(result)));
        let (offset, how) = (u64::from(index) * CHUNK_BYTES, WriteHow::default());
        cluster.world.message::<ClientCore>(cluster.admin, Call::Write { file, offset, data, how, done });
        left += 1;
    }
    let until = cluster.world.now().after(Duration::from_secs(60));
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

fn homes(cluster: &mut Cluster, file: FileId, indexes: Range<u32>) -> Result<BTreeSet<Home>, String> {
    let request = MdsRequest::Map { file, first: indexes.start, count: indexes.len() as u32 };
    let MdsReply::Maps { chunks } = cluster.ask(request)? else { return Err("no map".into()) };
    let servers = |grant: &wire::Grant| grant.in_sync().map(|replica| replica.cs).collect();
    Ok(chunks.iter().map(|map| (servers(&map.grant), shard_of(map.chunk, SHARDS))).collect())
}

fn only_home(cluster: &mut Cluster, file: FileId, indexes: Range<u32>) -> Result<Home, String> {
    let mut homes = homes(cluster, file, indexes.clone())?;
    match homes.len() {
        1 => Ok(homes.pop_first().expect("there is one")),
        _ => Err(format!("the chunks {indexes:?} of file {file} are on {homes:?}")),
    }
}

fn check_spread(cluster: &mut Cluster, file: FileId) -> Result<(), String> {
    write_at_once(cluster, file, 0..STRETCH)?;
    let homes = homes(cluster, file, 0..STRETCH)?;
    let primaries: BTreeSet<_> = homes.iter().map(|(servers, shard)| (servers[0], *shard)).collect();
    if primaries.len() > 3 { Ok(()) } else { Err(format!("all chunks are led by {primaries:?}")) }
}

/// First writes at once, in order, and under a new master. Of three seeds one has few servers on flash, and one has
/// only as many servers as replicas.
pub fn stretches_stay_together(seed: u64) -> Result<(), String> {
    let (servers, is_all_flash) = [(6, false), (6, true), (3, true)][seed as usize % 3];
    let cluster = &mut cluster_of(seed, servers, is_all_flash)?;
    let file = thin_disk(cluster, "disk")?;
    if !is_all_flash {
        return check_spread(cluster, file);
    }
    // It may become a template, whose clones would all write to its shards.
    let usual = thin_disk(cluster, "usual")?;
    write_at_once(cluster, usual, 0..STRETCH)?;
    match &Vec::from_iter(homes(cluster, usual, 0..STRETCH)?)[..] {
        [(one, _), (other, _)] if one == other => {}
        homes => return Err(format!("without keep-together, a stretch is on {homes:?}")),
    }
    cluster.set_property(wire::ROOT, KEEP_TOGETHER, "64G")?;
    write_at_once(cluster, file, (0..3 * STRETCH).step_by(5))?;
    let leads = |n: &usize| cluster.world.node::<MdsNode>(cluster.mds[*n]).is_some_and(MdsNode::is_master);
    let master = Place::Mds((0..3).find(leads).ok_or("there is no master")?);
    cluster.crash(master, CrashKind::Process);
    cluster.start(master);
    cluster.run_for(Duration::from_secs(5))?;
    write_at_once(cluster, file, (2..3 * STRETCH).step_by(5))?;
    // The client allocates most of these ahead.
    for index in 3 * STRETCH..4 * STRETCH {
        write(cluster, file, (u64::from(index) * CHUNK_BYTES) as usize, BLOCK_BYTES, 1)?;
    }
    let stretches = (0..4).map(|nth| only_home(cluster, file, nth * STRETCH..(nth + 1) * STRETCH));
    let homes = stretches.collect::<Result<BTreeSet<Home>, String>>()?;
    // The size of the servers bounds a stretch only if they can differ in what they hold.
    if (homes.len() == 1) != (servers == 3) {
        return Err(format!("on {servers} servers the disk is on {homes:?}"));
    }
    cluster.set_property(wire::ROOT, KEEP_TOGETHER, "off")?;
    let spread = thin_disk(cluster, "spread")?;
    check_spread(cluster, spread)
}

/// What clones write beside the chunks of their template is together for each, and apart from the others.
pub fn clones_begin_their_own_stretches(seed: u64) -> Result<(), String> {
    const CLONES: usize = 6;
    const COMMON: u32 = 4;
    // Behind the chunks that the template's writer has allocated ahead.
    const OWN: Range<u32> = STRETCH / 2..STRETCH;
    let cluster = &mut cluster_of(seed, 6, true)?;
    cluster.set_property(wire::ROOT, KEEP_TOGETHER, "64G")?;
    let template = thin_disk(cluster, "template")?;
    write_at_once(cluster, template, 0..COMMON)?;
    cluster.admin("close", |done| Call::Close { file: template, mode: LeaseMode::Write, done })?;
    let mut homes = BTreeSet::new();
    for n in 0..CLONES {
        let clone = cluster.open_clone(template, &format!("vm{n}"))?;
        write_at_once(cluster, clone, COMMON - 1..COMMON)?;
        write_at_once(cluster, clone, OWN.step_by(5))?;
        homes.insert(only_home(cluster, clone, OWN)?);
    }
    if homes.len() > CLONES / 2 { Ok(()) } else { Err(format!("{CLONES} clones write to {homes:?}")) }
}

/// The chunks that many clones only read are spread, and those of a disk with as many snapshots stay together.
pub fn template_leaves_its_stretch(seed: u64) -> Result<(), String> {
    const SERVERS: usize = 12;
    const MAX_FORKS: usize = 4;
    let cluster = &mut cluster_of(seed, SERVERS, true)?;
    cluster.configure("mds.alloc.max_forks", MAX_FORKS as u64)?;
    let (template, disk) = (thin_disk(cluster, "template")?, thin_disk(cluster, "disk")?);
    write_at_once(cluster, template, 0..STRETCH)?;
    write_at_once(cluster, disk, 0..STRETCH)?;
    cluster.admin("close", |done| Call::Close { file: template, mode: LeaseMode::Write, done })?;
    for n in 0..MAX_FORKS + 2 {
        let clone = cluster.open_clone(template, &format!("vm{n}"))?;
        write_at_once(cluster, clone, 0..1)?;
        let (file, mode) = (disk, LeaseMode::Write);
        cluster.admin("close", |done| Call::Close { file, mode, done })?;
        cluster.run_for(Duration::from_millis(200))?;
        created(cluster.ask(creation(disk, n as u64 + 1))?)?;
        cluster.admin("open", |done| Call::Open { file, mode, done })?;
        write_at_once(cluster, disk, 0..1)?;
    }
    settle(cluster)?;
    let mut fullest = |file| -> Result<usize, String> {
        let mut counts = BTreeMap::<CsId, usize>::new();
        for index in 0..STRETCH {
            let (servers, _) = only_home(cluster, file, index..index + 1)?;
            servers.into_iter().for_each(|cs| *counts.entry(cs).or_default() += 1);
        }
        Ok(counts.into_values().max().unwrap_or(0))
    };
    let (of_template, of_disk, mean) = (fullest(template)?, fullest(disk)?, 3 * STRETCH as usize / SERVERS);
    match of_template <= 2 * mean && of_disk == STRETCH as usize {
        true => Ok(()),
        false => {
            Err(format!("a server has {of_template} of the template's chunks, and {of_disk} of the disk's"))
        }
    }
}
