//! What scenarios are played on: three chunk servers at rest, and a file whose chunks they all hold. Each block of the
//! file is filled with one byte, and the stage knows which.

use super::cluster::Cluster;
use super::mds_disks::at_rest_at_level;
use super::plan::Place;
use super::workload::{CHUNK_BYTES, FILE_BYTES};
use client::{Call, ClientCore, WriteHow};
use shards::Buf;
use shards::sim::{FaultEffect, FaultOn, FaultRule, HostId, VirtualDisk};
use std::ops::Range;
use std::time::Duration;
use wire::mds_api::{LeaseMode, MdsReply, MdsRequest};
use wire::{BLOCK_BYTES, FeatureLevel, FileId};

pub(super) const SERVERS: usize = 3;
/// Blocks at the start of a chunk that scenarios use.
pub(super) const BLOCKS: usize = 96;
/// Within this time a write is in its place in `data`, and a checkpoint has passed it.
pub(super) const WRITE_BACK_MS: u64 = 6000;

pub(super) struct Stage {
    pub cluster: Cluster,
    pub file: FileId,
    /// The client that writes and reads. At first it is the administrator, whom no fault hits and who has no cache.
    pub user: HostId,
    /// So many chunks are used, all alike.
    chunks: u64,
    pub expected: [u8; BLOCKS],
}

impl Stage {
    pub fn with_all_chunks(seed: u64) -> Result<Stage, String> {
        Stage::at_level(seed, FeatureLevel::NEWEST)
    }

    /// As [`Stage::with_all_chunks`], in a cluster that stays at this feature level.
    pub fn at_level(seed: u64, level: FeatureLevel) -> Result<Stage, String> {
        let cluster = at_rest_at_level(seed, level)?.0;
        let (file, user) = (cluster.workload().files[0], cluster.admin);
        Ok(Stage { cluster, file, user, chunks: FILE_BYTES / CHUNK_BYTES, expected: [0; BLOCKS] })
    }

    /// Its blocks hold ones, and are at rest.
    pub fn with_one_chunk(seed: u64) -> Result<Stage, String> {
        let mut stage = Stage { chunks: 1, ..Stage::with_all_chunks(seed)? };
        stage.write(0..BLOCKS, 1)?;
        stage.wait_ms(500)?;
        Ok(stage)
    }

    pub fn wait_ms(&mut self, ms: u64) -> Result<(), String> {
        self.cluster.run_for(Duration::from_millis(ms))
    }

    /// The servers of the first chunk, the primary first.
    pub fn replicas(&mut self) -> Result<[usize; SERVERS], String> {
        let request = MdsRequest::Map { file: self.file, first: 0, count: 1 };
        let MdsReply::Maps { chunks } = self.cluster.ask(request)? else { return Err("no map".into()) };
        let number = |replica: &wire::Replica| self.cluster.cs.iter().position(|cs| cs.id == replica.cs);
        let servers: Vec<usize> = chunks[0].grant.replicas.iter().filter_map(number).collect();
        servers.try_into().map_err(|servers| format!("the chunk is on {servers:?}"))
    }

    pub fn disk(&mut self, server: usize) -> &mut VirtualDisk {
        self.cluster.world.disk(self.cluster.cs[server].hosts[0])
    }

    /// The next operations of this kind on a file of a server take a tenth of a second.
    pub fn stall(&mut self, server: usize, on: FaultOn, file: &str, times: u32) {
        let stall = FaultEffect::Stall(Duration::from_millis(100));
        self.disk(server).fault(FaultRule::next(on, file, stall).times(times));
    }

    pub fn cut(&mut self, one: Place, others: impl IntoIterator<Item = Place>) {
        for other in others {
            self.cluster.world.cut(self.cluster.ip(one), self.cluster.ip(other));
        }
    }

    /// Cuts a place off from all others, and from the administrator.
    pub fn isolate(&mut self, place: Place) {
        self.cut(place, self.cluster.places());
        self.cluster.world.cut(self.cluster.ip(place), self.cluster.admin_ip());
    }

    /// A client becomes the user. It waits until the lease of a silent one has ended.
    pub fn open(&mut self, user: HostId, mode: LeaseMode) -> Result<(), String> {
        let file = self.file;
        self.user = user;
        for _ in 0..20 {
            if self.cluster.client_does(user, "open", |done| Call::Open { file, mode, done }).is_ok() {
                return Ok(());
            }
            self.wait_ms(200)?;
        }
        Err("the file can't be opened".into())
    }

    pub fn close(&mut self, mode: LeaseMode) -> Result<(), String> {
        let file = self.file;
        self.cluster.client_does(self.user, "close", |done| Call::Close { file, mode, done })
    }

    /// The first client takes the file over from the administrator.
    pub fn hand_to_client(&mut self, mode: LeaseMode) -> Result<(), String> {
        self.close(LeaseMode::Write)?;
        self.open(self.cluster.clients[0], mode)
    }

    pub fn write(&mut self, blocks: Range<usize>, byte: u8) -> Result<(), String> {
        self.write_as(blocks, byte, WriteHow::default())
    }

    pub fn write_as(&mut self, blocks: Range<usize>, byte: u8, how: WriteHow) -> Result<(), String> {
        for chunk in 0..self.chunks {
            let (file, offset) = (self.file, chunk * CHUNK_BYTES + (blocks.start * BLOCK_BYTES) as u64);
            let data = Buf::from_slice(&vec![byte; blocks.len() * BLOCK_BYTES]);
            self.cluster.client_does(self.user, "write", |done| Call::Write {
                file,
                offset,
                data,
                how,
                done,
            })?;
        }
        self.expected[blocks].fill(byte);
        Ok(())
    }

    /// Begins a write to the first chunk, and lets it get as far as it can in a moment.
    pub fn begin_write(&mut self, blocks: Range<usize>, byte: u8) -> Result<(), String> {
        let (file, offset, how) = (self.file, (blocks.start * BLOCK_BYTES) as u64, WriteHow::default());
        let data = Buf::from_slice(&vec![byte; blocks.len() * BLOCK_BYTES]);
        let call = Call::Write { file, offset, data, how, done: Box::new(drop) };
        self.cluster.world.message::<ClientCore>(self.user, call);
        self.wait_ms(50)
    }

    /// What a client reads in the first block within half a second, if it gets data by then.
    pub fn try_read(&mut self, client: HostId) -> Option<u8> {
        let (file, len) = (self.file, BLOCK_BYTES);
        let answer = self.cluster.wait_for("read", Duration::from_millis(500), |world, done| {
            world.message::<ClientCore>(client, Call::Read { file, offset: 0, len, done });
        });
        answer.ok()?.ok().map(|data| data[0])
    }

    /// A write of `byte` to the first block was never answered. The next read decides whether it has happened.
    pub fn decide(&mut self, byte: u8) -> Result<(), String> {
        let (file, len) = (self.file, BLOCK_BYTES);
        let read =
            self.cluster.client_does(self.user, "read", |done| Call::Read { file, offset: 0, len, done })?;
        if read[0] == byte {
            self.expected[0] = byte;
        }
        self.verify()
    }

    pub fn verify(&mut self) -> Result<(), String> {
        for chunk in 0..self.chunks {
            let (file, offset, len) = (self.file, chunk * CHUNK_BYTES, BLOCKS * BLOCK_BYTES);
            let read =
                self.cluster.client_does(self.user, "read", |done| Call::Read { file, offset, len, done })?;
            for (n, &byte) in self.expected.iter().enumerate() {
                if read[n * BLOCK_BYTES..][..BLOCK_BYTES] != [byte; BLOCK_BYTES] {
                    let found = read[n * BLOCK_BYTES];
                    return Err(format!(
                        "block {n} of chunk {chunk} begins with {found}, and is not all {byte}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Heals the network and starts all servers. Then reads are right, the replicas are equal, and no good disk was blamed.
    pub fn finish(mut self) -> Result<(), String> {
        self.cluster.world.heal_all();
        (0..SERVERS).for_each(|n| self.cluster.start(Place::Cs(n)));
        self.verify()?;
        // What waited in a cut link arrives within two seconds.
        self.wait_ms(2500)?;
        self.cluster.replace_lost()?;
        self.cluster.become_whole()?;
        if self.cluster.shape.bad_disk.is_some() {
            self.cluster.repair_damage()?;
        }
        self.verify()?;
        self.cluster.replicas_are_equal()?;
        self.cluster.no_damage_of_its_own()?;
        self.cluster.nobody_is_outdated_in_vain()
    }
}
