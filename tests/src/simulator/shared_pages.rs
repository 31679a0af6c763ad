//! A scenario of map pages that forks share (docs/internals/chunk-store.md, "The pool of map pages"). Repair would hide a
//! fault there, so no server may report damage.

use super::cluster::Cluster;
use super::placement::{cluster_of, create, write};
use super::plan::Place;
use client::Call;
use shards::sim::{CrashKind, Rng};
use std::time::Duration;
use wire::mds_api::LeaseMode;
use wire::{BLOCK_BYTES, FileId, ROOT};

const SERVERS: usize = 3;
/// Those of one chunk.
const BLOCKS: usize = 256;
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
        let file = self.cluster.open_clone(self.images[of].file, &name)?;
        self.images.push(Image { name, file, blocks: self.images[of].blocks.clone() });
        Ok(())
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
