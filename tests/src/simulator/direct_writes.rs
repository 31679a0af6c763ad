//! A scenario of direct writes (docs/internals/direct-writes.md). Repair would hide a fault there, so no server may report
//! damage.

use super::cluster::Cluster;
use super::placement::{cluster_of, create, write};
use super::plan::Place;
use client::{Call, ClientCore, WriteHow};
use engine::CsShard;
use shards::Buf;
use shards::sim::{CrashKind, Rng};
use std::collections::BTreeSet;
use std::sync::mpsc;
use std::time::Duration;
use wire::{BLOCK_BYTES, FileId};

const SERVERS: usize = 3;
const BLOCKS: usize = 512;
const DEPTH: usize = 24;

type Answers = mpsc::Receiver<Result<(), client::ClientError>>;

struct Guest {
    cluster: Cluster,
    random: Rng,
    file: FileId,
    /// The byte that fills each block.
    blocks: Vec<u8>,
}

impl Guest {
    fn start_batch(&mut self) -> Answers {
        let (sender, answers) = mpsc::channel();
        let blocks: BTreeSet<usize> = (0..DEPTH).map(|_| self.random.below(BLOCKS as u64) as usize).collect();
        for block in blocks {
            self.blocks[block] = 1 + self.random.below(255) as u8;
            let (data, sender) = (Buf::from_slice(&[self.blocks[block]; BLOCK_BYTES]), sender.clone());
            let done = Box::new(move |answer| _ = sender.send(answer));
            let (file, offset, how) = (self.file, (block * BLOCK_BYTES) as u64, WriteHow::default());
            self.cluster
                .world
                .message::<ClientCore>(self.cluster.admin, Call::Write { file, offset, data, how, done });
        }
        answers
    }

    fn finish_batch(&mut self, answers: Answers) -> Result<(), String> {
        let until = self.cluster.world.now().after(Duration::from_secs(90));
        while self.cluster.world.now() < until {
            match answers.try_recv() {
                Ok(answer) => answer.map_err(|error| format!("write: {error}"))?,
                Err(mpsc::TryRecvError::Empty) => self.cluster.step()?,
                Err(mpsc::TryRecvError::Disconnected) => return Ok(()),
            }
        }
        Err("a write gets no answer".into())
    }

    fn direct_blocks(&self) -> u64 {
        let hosts = (0..SERVERS).flat_map(|n| self.cluster.hosts(Place::Cs(n)));
        let stores = hosts.filter_map(|host| self.cluster.world.node::<CsShard>(host)?.store());
        stores.map(|store| store.direct_stat().written_blocks).sum()
    }

    fn verify(&mut self) -> Result<(), String> {
        let read = |done| Call::Read { file: self.file, offset: 0, len: BLOCKS * BLOCK_BYTES, done };
        let read = self.cluster.admin("read", read)?;
        let differs = |(bytes, byte): (&[u8], &u8)| bytes != [*byte; BLOCK_BYTES];
        if let Some(block) = read.chunks(BLOCK_BYTES).zip(&self.blocks).position(differs) {
            return Err(format!("block {block} is not what was written"));
        }
        self.cluster.become_whole()?;
        self.cluster.replicas_are_equal()?;
        self.cluster.no_damage_of_its_own()
    }
}

/// A guest overwrites its disk at a high depth, and all servers lose their power in the middle of a batch.
pub fn power_fails_in_a_batch(seed: u64) -> Result<(), String> {
    let mut cluster = cluster_of(seed, SERVERS, 256 << 20)?;
    cluster.configure("mds.lease.timeout", 30_000)?;
    let file = create(&mut cluster, "disk")?;
    write(&mut cluster, file, 0, BLOCKS * BLOCK_BYTES, 1)?;
    let mut guest = Guest { cluster, random: Rng::new(seed), file, blocks: vec![1; BLOCKS] };
    for _ in 0..4 {
        guest.cluster.run_for(Duration::from_secs(3))?;
        for _ in 0..30 {
            let answers = guest.start_batch();
            guest.finish_batch(answers)?;
        }
        let (before, answers) = (guest.direct_blocks(), guest.start_batch());
        for _ in 0..10_000 {
            if guest.direct_blocks() < before + 4 {
                guest.cluster.step()?;
            }
        }
        if guest.direct_blocks() == before {
            return Err("no server writes directly".into());
        }
        guest.cluster.run_for(Duration::from_micros(guest.random.below(100)))?;
        (0..SERVERS).for_each(|n| _ = guest.cluster.crash(Place::Cs(n), CrashKind::Power));
        (0..SERVERS).for_each(|n| guest.cluster.start(Place::Cs(n)));
        guest.finish_batch(answers)?;
        guest.verify()?;
    }
    Ok(())
}
