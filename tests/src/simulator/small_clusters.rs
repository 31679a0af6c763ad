//! Several fragments in a failure domain (docs/internals/placement.md). Server `n` is in rack `n % racks`.

use super::Options;
use super::cluster::Cluster;
use super::placement::{create, write};
use super::plan::{DiskKind, NetKind, Place, Plan};
use client::Call;
use shards::sim::CrashKind;
use std::time::Duration;
use wire::coding::Encoding;
use wire::mds_api::{LeaseMode, MdsRequest};
use wire::property::{AUTO, ENCODING};
use wire::{BLOCK_BYTES, ChunkId, FileId, ROOT};

const CHUNKS: usize = 4;
const CHUNK_BYTES: usize = 1 << 20;
/// Each data fragment gets some of them.
const HELD_BYTES: usize = 10 * BLOCK_BYTES;
const DISKS_PER_RACK: usize = 3;
const SECOND: Duration = Duration::from_secs(1);

/// With one file, whose chunk `n` is filled with `n + 1`.
fn coded_cluster(
    seed: u64,
    racks: usize,
    per_domain: &str,
    typed: &str,
    encoding: Encoding,
) -> Result<(Cluster, FileId), String> {
    let options = Options::default();
    let mut shape = Plan::of_seed(1, options.chaos).shape;
    (shape.mds, shape.cs, shape.racks, shape.shards) = (3, racks * DISKS_PER_RACK, racks, 1);
    (shape.disks, shape.net, shape.bad_disk, shape.drift_ppm) = (DiskKind::Ssd, NetKind::Fast, None, 0);
    let mut cluster = Cluster::new(seed, &shape, &options);
    cluster.set_up_servers()?;
    for (key, value) in
        [("mds.wd.max_offline_cs_hosts", 99), ("mds.encode.min_size", 0), ("mds.encode.after", 0)]
    {
        cluster.configure(key, value)?;
    }
    for (name, value) in [("failure-domain", "rack"), ("per-domain", per_domain)] {
        cluster.ask(MdsRequest::SetPolicy {
            file: ROOT,
            name: name.into(),
            value: value.into(),
            recursive: false,
        })?;
    }
    let file = create(&mut cluster, "disk")?;
    (0..CHUNKS)
        .try_for_each(|nth| write(&mut cluster, file, nth * CHUNK_BYTES, HELD_BYTES, nth as u8 + 1))?;
    cluster.admin("close", |done| Call::Close { file, mode: LeaseMode::Write, done })?;
    cluster.set_property(ROOT, ENCODING, typed)?;
    cluster.shape.encoding = Some(encoding);
    cluster.coding_comes_to_rest()?;
    Ok((cluster, file))
}

/// The servers of each base, of which no rack has more than two.
fn bases(cluster: &Cluster) -> Result<Vec<Vec<usize>>, String> {
    let state = cluster.newest_state().ok_or("no state")?;
    let mut all = Vec::new();
    for (id, record) in state.chunks().coded().bases(ChunkId(0)) {
        let number = |cs| cluster.cs.iter().position(|server| server.id == cs);
        let holders: Vec<usize> = record.holders().into_iter().filter_map(number).collect();
        let in_rack = |rack| holders.iter().filter(|n| *n % cluster.shape.racks == rack).count();
        if Some(record.encoding()) != cluster.shape.encoding
            || (0..cluster.shape.racks).any(|rack| in_rack(rack) > 2)
        {
            return Err(format!("base {id} is of {}, on the servers {holders:?}", record.encoding()));
        }
        all.push(holders);
    }
    if all.len() == CHUNKS { Ok(all) } else { Err(format!("{} of {CHUNKS} chunks are coded", all.len())) }
}

fn read_all(cluster: &mut Cluster, file: FileId) -> Result<(), String> {
    cluster.admin("open", |done| Call::Open { file, mode: LeaseMode::Read, done })?;
    for nth in 0..CHUNKS {
        let offset = (nth * CHUNK_BYTES) as u64;
        let data = cluster.admin("read", |done| Call::Read { file, offset, len: HELD_BYTES, done })?;
        if data[..] != [nth as u8 + 1; HELD_BYTES] {
            return Err(format!("chunk {nth} has other data than was written"));
        }
    }
    cluster.admin("close", |done| Call::Close { file, mode: LeaseMode::Read, done })
}

/// Three or four racks lose a disk for good, and then a rack for a while. With three fragments of parity a further disk
/// goes with it. The data stays readable, and no rack ever gets a third fragment.
pub fn racks_hold_two_fragments(seed: u64) -> Result<(), String> {
    let (racks, per_domain, typed, data, parity) = match seed % 3 {
        0 => (3, "2", AUTO, 3, 3),
        // It allows more than the base can lose.
        1 => (3, "3", "4+2", 4, 2),
        _ => (4, "2", AUTO, 5, 3),
    };
    let (mut cluster, file) = coded_cluster(seed, racks, per_domain, typed, Encoding { data, parity })?;
    let dead = bases(&cluster)?[0][0];
    cluster.lose(dead);
    cluster.until("the rebuild", 60 * SECOND, |stat| {
        stat.cs[dead].replicas == 0 && stat.chunks.healthy == CHUNKS as u64
    })?;

    let holders = bases(&cluster)?.remove(0);
    let rack = (dead + 1) % racks;
    let mut down: Vec<usize> = (rack..racks * DISKS_PER_RACK).step_by(racks).collect();
    down.extend(holders.into_iter().find(|n| n % racks != rack).filter(|_| parity == 3));
    down.iter().for_each(|n| _ = cluster.crash(Place::Cs(*n), CrashKind::Power));
    read_all(&mut cluster, file)?;
    cluster.run_for(20 * SECOND)?;
    bases(&cluster)?;
    read_all(&mut cluster, file)?;

    down.iter().for_each(|n| cluster.start(Place::Cs(*n)));
    cluster.until("all to be healthy", 60 * SECOND, |stat| stat.chunks.healthy == CHUNKS as u64)?;
    bases(&cluster)?;
    read_all(&mut cluster, file)
}
