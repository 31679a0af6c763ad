//! What a read of a compressed base costs, and what it returns when its group is lost.

use super::faults::punch;
use crate::processes::compressible;
use crate::simulator::cluster::Cluster;
use crate::simulator::hosts::create;
use crate::simulator::plan::{DiskKind, NetKind, Plan, Shape};
use crate::simulator::{Options, steady};
use client::{Call, WriteHow};
use shards::Buf;
use shards::sim::Rng;
use std::ops::Range;
use std::time::Duration;
use wire::coding::Encoding;
use wire::mds_api::{LeaseMode, MdsRequest};
use wire::property::COMPRESSION;
use wire::{BLOCK_BYTES, FileId, ROOT};

/// Two rows of cells, of which the second is short.
const BLOCKS: usize = 901;
const READS: u64 = 100;
const MOST_LATE: u64 = 5;

struct Image {
    file: FileId,
    data: Vec<u8>,
}

impl Image {
    fn sealed(cluster: &mut Cluster, seed: u64) -> Result<Image, String> {
        cluster.configure("cs.scrub.period", 0)?;
        cluster.set_property(ROOT, COMPRESSION, "lz4")?;
        let (name, value) = ("chunk-size".into(), "4M".into());
        cluster.ask(MdsRequest::SetPolicy { file: ROOT, name, value, recursive: false })?;
        let file = cluster.admin("create", |done| create(ROOT, "image".into(), false, done))?.attr.file;
        let image = Image { file, data: compressible(seed, BLOCKS) };
        let data = Buf::from_slice(&image.data);
        cluster.admin("write", |done| Call::Write {
            file,
            offset: 0,
            data,
            how: WriteHow::default(),
            done,
        })?;
        cluster.admin("sync", |done| Call::Sync { file, done })?;
        cluster.admin("close", |done| Call::Close { file, mode: LeaseMode::Write, done })?;
        cluster.shape.encoding = Some(Encoding { data: 2, parity: 1 });
        cluster.set_up_encoding(0)?;
        cluster.coding_comes_to_rest()?;
        cluster.run_for(Duration::from_secs(10))?; // For write-back.
        cluster.admin("open", |done| Call::Open { file, mode: LeaseMode::Read, done })?;
        Ok(image)
    }

    /// Whether the blocks are right. An error if the read fails.
    fn reads(&self, cluster: &mut Cluster, blocks: Range<usize>) -> Result<bool, String> {
        let (file, offset, len) = (self.file, blocks.start * BLOCK_BYTES, blocks.len() * BLOCK_BYTES);
        let found = cluster.admin("read", |done| Call::Read { file, offset: offset as u64, len, done })?;
        Ok(found[..] == self.data[offset..][..len])
    }

    fn verify(&self, cluster: &mut Cluster, blocks: Range<usize>) -> Result<(), String> {
        if self.reads(cluster, blocks.clone())? {
            Ok(())
        } else {
            Err(format!("blocks {blocks:?} are wrong"))
        }
    }
}

/// Of all chunk servers: the reads that came straight to a fragment, the blocks that were unpacked for others, and the reads
/// of their disks.
fn counters(cluster: &mut Cluster) -> [u64; 3] {
    let mut sums = [0; 3];
    for host in Vec::from_iter(cluster.cs.iter().flat_map(|cs| cs.hosts.clone())) {
        let stats = cluster.coding_stats(host).unwrap_or_default();
        let counts = [stats.direct_reads, stats.unpacked_blocks, cluster.world.disk(host).reads()];
        sums.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count);
    }
    sums
}

/// Each read of a block takes one round trip and one disk request. Then a data fragment and the parity lose the same blocks.
pub fn compressed_base_is_read(seed: u64) -> Result<(), String> {
    let options = Options::default();
    // Fast disks and links make few reads late.
    let shape = Shape {
        bad_disk: None,
        disks: DiskKind::Ssd,
        net: NetKind::Fast,
        ..Plan::of_seed(seed, options.chaos).shape
    };
    let cluster = &mut Cluster::new(seed, &shape, &options);
    cluster.reads_only_data = true;
    steady::open_alone(cluster)?;
    let image = Image::sealed(cluster, seed)?;
    let (base, places) = cluster.placed_bases().pop().ok_or("no base")?;
    if base.stored_extents > base.data_extents * 5 / 4 {
        return Err(format!("the base is not compressed: {base:?}"));
    }
    // These reads fetch the map of the base, open the connections, and load the map pages of the fragments.
    for first in [0, 0, 256, 512, 768] {
        image.verify(cluster, first..BLOCKS.min(first + 256))?;
        cluster.run_for(Duration::from_millis(100))?;
    }
    let before = counters(cluster);
    let mut rng = Rng::new(seed);
    for block in (0..READS).map(|_| rng.below(BLOCKS as u64) as usize) {
        image.verify(cluster, block..block + 1)?;
    }
    let after = counters(cluster);
    let [direct, unpacked, of_disks] = std::array::from_fn(|nth| after[nth] - before[nth]);
    // The primary gets a twin of each read that is late, and loads the table of the base for the first one.
    if direct != READS || unpacked > MOST_LATE || !(READS..=READS + unpacked + 4).contains(&of_disks) {
        return Err(format!(
            "of {READS} reads, {direct} went to a fragment and {unpacked} to the primary, with {of_disks} disk requests"
        ));
    }

    for nth in [0, 2] {
        let addr = places[nth].ok_or("a fragment has no server")?;
        cluster.ask_shard(addr, punch(base.fragment(nth), 0..4))??;
    }
    if image.reads(cluster, 0..1).is_ok() {
        return Err("a block was read whose group is lost".into());
    }
    image.verify(cluster, 20..BLOCKS)
}
