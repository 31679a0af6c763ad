//! Scenarios of the writes that a store saves: map pages that forks share (docs/internals/chunk-store.md), and blocks that
//! stay in the journal (docs/internals/writeback.md). Repair would hide a fault of either, so no server may report damage.

use super::cluster::Cluster;
use super::placement::{cluster_of, create, write};
use super::plan::Place;
use client::Call;
use engine::CsShard;
use shards::sim::{CrashKind, Rng};
use std::time::Duration;
use wire::mds_api::{LeaseMode, MdsReply, MdsRequest};
use wire::{BLOCK_BYTES, ClientId, FileId, ROOT};

const SERVERS: usize = 3;
/// Those of one chunk.
const BLOCKS: usize = 256;
const EXTENT_BLOCKS: usize = 16;
/// Longer than a server waits with its checkpoint.
const WRITE_BACK: Duration = Duration::from_millis(2500);

struct Image {
    name: String,
    file: FileId,
    /// The byte that fills each block.
    blocks: Vec<u8>,
}

struct Images {
    cluster: Cluster,
    random: Rng,
    images: Vec<Image>,
    /// Counts the images that were made, and so names them.
    made: usize,
}

impl Images {
    fn new(seed: u64) -> Result<Images, String> {
        let mut cluster = cluster_of(seed, SERVERS, 1 << 30)?;
        cluster.configure("mds.lease.timeout", 30_000)?;
        let mut images = Images { cluster, random: Rng::new(seed), images: Vec::new(), made: 0 };
        images.add_full()?;
        images.cluster.run_for(WRITE_BACK)?;
        Ok(images)
    }

    fn next_name(&mut self) -> String {
        self.made += 1;
        format!("image{}", self.made)
    }

    fn below(&mut self, limit: usize) -> usize {
        self.random.below(limit as u64) as usize
    }

    fn add_full(&mut self) -> Result<(), String> {
        let name = self.next_name();
        let file = create(&mut self.cluster, &name)?;
        self.images.push(Image { name, file, blocks: vec![0; BLOCKS] });
        self.write(self.images.len() - 1, 0, BLOCKS)
    }

    fn add_clone(&mut self, of: usize) -> Result<(), String> {
        let name = self.next_name();
        let original = &self.images[of];
        let clone = MdsRequest::Clone {
            client: ClientId::default(),
            file: original.file,
            parent: ROOT,
            name: name.clone(),
        };
        let blocks = original.blocks.clone();
        for _ in 0..1000 {
            if let Ok(MdsReply::Attr(attr)) = self.cluster.ask(clone.clone()) {
                let file = attr.file;
                self.images.push(Image { name, file, blocks });
                self.cluster.admin("open", |done| Call::Open { file, mode: LeaseMode::Write, done })?;
                return Ok(());
            }
            self.cluster.run_for(Duration::from_millis(5))?;
        }
        Err("the writer does not pause for the clone".into())
    }

    fn remove(&mut self, nth: usize) -> Result<(), String> {
        let Image { name, file, .. } = self.images.remove(nth);
        self.cluster.admin("close", |done| Call::Close { file, mode: LeaseMode::Write, done })?;
        self.cluster.admin("remove", |done| Call::Unlink { parent: ROOT, name, done })
    }

    fn write(&mut self, nth: usize, first: usize, count: usize) -> Result<(), String> {
        let byte = 1 + self.below(255) as u8;
        let image = &mut self.images[nth];
        image.blocks[first..][..count].fill(byte);
        write(&mut self.cluster, image.file, first * BLOCK_BYTES, count * BLOCK_BYTES, byte)
    }

    fn write_somewhere(&mut self, nth: usize) -> Result<(), String> {
        let first = self.below(BLOCKS);
        self.write(nth, first, 1)
    }

    fn parked_bytes(&self) -> u64 {
        let hosts = self.cluster.cs.iter().flat_map(|cs| &cs.hosts);
        let stores = hosts.filter_map(|&host| self.cluster.world.node::<CsShard>(host)?.store());
        stores.map(|store| store.parked_bytes()).sum()
    }

    /// Cuts the power of all chunk servers, and checks what they have afterwards.
    fn restart_and_verify(&mut self) -> Result<(), String> {
        (0..SERVERS).for_each(|n| _ = self.cluster.crash(Place::Cs(n), CrashKind::Power));
        (0..SERVERS).for_each(|n| self.cluster.start(Place::Cs(n)));
        for Image { name, file, blocks } in &self.images {
            let read = |done| Call::Read { file: *file, offset: 0, len: BLOCKS * BLOCK_BYTES, done };
            let read = self.cluster.admin("read", read)?;
            let differs =
                |block: &usize| read[block * BLOCK_BYTES..][..BLOCK_BYTES] != [blocks[*block]; BLOCK_BYTES];
            if let Some(block) = (0..BLOCKS).find(differs) {
                return Err(format!("block {block} of {name} is not what was written"));
            }
        }
        self.cluster.become_whole()?;
        self.cluster.replicas_are_equal()?;
        self.cluster.no_damage_of_its_own()
    }
}

/// Clones of clones are written and removed, while new images take the places of the map pages that become free.
pub fn forks_share_map_pages(seed: u64) -> Result<(), String> {
    let mut all = Images::new(seed)?;
    for round in 0..6 {
        let original = all.below(all.images.len());
        // These writes are only in the delta log when the fork comes.
        (0..3).try_for_each(|_| all.write_somewhere(original))?;
        all.cluster.run_for(WRITE_BACK)?;
        all.add_clone(original)?;
        all.write_somewhere(all.images.len() - 1)?;
        all.cluster.run_for(WRITE_BACK)?;
        if !all.random.one_in(3) {
            all.remove(original)?;
            all.cluster.run_for(2 * WRITE_BACK)?;
            all.add_full()?;
            all.cluster.run_for(WRITE_BACK)?;
        }
        if round % 2 == 1 {
            all.restart_and_verify()?;
        }
    }
    Ok(())
}

/// A few blocks are overwritten until the journal's ring has come round, while others that were parked earlier rest. Some
/// then leave the journal for a large write or a fork.
pub fn hot_blocks_are_parked(seed: u64) -> Result<(), String> {
    const HOT: usize = 2 * EXTENT_BLOCKS;
    let mut all = Images::new(seed)?;
    for (first, laps) in [(0, 3), (HOT, 20), (2 * HOT, 3)] {
        for _ in 0..laps {
            (first..first + HOT).try_for_each(|block| all.write(0, block, 1))?;
            all.cluster.run_for(WRITE_BACK / if laps > 3 { 25 } else { 1 })?;
        }
    }
    if all.parked_bytes() == 0 {
        return Err("no block is parked".into());
    }
    // The second write gets the extent that the first has freed.
    for _ in 0..2 {
        all.write(0, 2 * HOT, EXTENT_BLOCKS)?;
        all.cluster.run_for(WRITE_BACK)?;
    }
    if seed.is_multiple_of(2) {
        all.add_clone(0)?;
        all.write(0, 2 * HOT + EXTENT_BLOCKS, 1)?;
    }
    all.cluster.run_for(WRITE_BACK)?;
    all.restart_and_verify()?;
    // Idle servers send all parked blocks home.
    all.cluster.run_for(Duration::from_secs(70))?;
    if all.parked_bytes() > 0 {
        return Err("blocks stay parked on idle servers".into());
    }
    all.restart_and_verify()
}
