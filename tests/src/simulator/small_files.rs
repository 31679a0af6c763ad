//! How many requests to the metadata servers a row of small files costs. A client commits a delegated directory at
//! intervals, so only a simulated clock makes that number independent of the machine.

use super::Options;
use super::cluster::Cluster;
use super::hosts::{create, mkdir};
use super::plan::{DiskKind, NetKind, Plan, Shape};
use client::{Call, ClientCore, WriteHow};
use shards::Buf;
use shards::sim::HostId;
use std::time::Duration;
use wire::FileId;
use wire::mds_api::{AttrChange, LeaseMode};

/// What a program and the kernel take for one file.
const FILE_TIME: Duration = Duration::from_micros(500);

/// A program that makes small files, with the calls that a mount sends for it.
pub struct Unpacker {
    cluster: Cluster,
    client: HostId,
    /// As with the mount's `-o writeback`.
    may_wait: bool,
    names: u64,
}

impl Unpacker {
    pub fn new(seed: u64, may_wait: bool) -> Result<Unpacker, String> {
        let options = Options::default();
        let shape = Plan::of_seed(seed, options.chaos).shape;
        let shape = Shape { bad_disk: None, disks: DiskKind::Ssd, net: NetKind::Fast, ..shape };
        let mut cluster = Cluster::new(seed, &shape, &options);
        super::steady::open_alone(&mut cluster)?;
        Ok(Unpacker { client: cluster.clients[0], cluster, may_wait, names: 0 })
    }

    /// Returns the requests that `work` has cost.
    pub fn count(&mut self, work: impl FnOnce(&mut Unpacker) -> Result<(), String>) -> Result<u64, String> {
        let before = self.requests()?;
        work(self)?;
        Ok(self.requests()? - before)
    }

    pub fn make_directory(&mut self) -> Result<FileId, String> {
        let name = self.next_name();
        mkdir(&mut self.cluster, self.client, &name)
    }

    pub fn make_files(&mut self, parent: FileId, count: u64) -> Result<(), String> {
        let Unpacker { client, may_wait, .. } = *self;
        for _ in 0..count {
            let name = self.next_name();
            let cluster = &mut self.cluster;
            let file =
                cluster.client_does(client, "create", |done| create(parent, name, may_wait, done))?.attr.file;
            let data = Buf::from_slice(&[1; 5000]);
            let how = WriteHow { may_wait, ..WriteHow::default() };
            cluster.client_does(client, "write", |done| Call::Write { file, offset: 0, data, how, done })?;
            cluster.client_does(client, "flush", |done| Call::Flush { file, done })?;
            // The kernel does not wait for a release.
            let close = Call::Close { file, mode: LeaseMode::Write, done: Box::new(drop) };
            cluster.world.message::<ClientCore>(client, close);
            cluster.run_for(FILE_TIME)?;
        }
        Ok(())
    }

    pub fn set_mode(&mut self, file: FileId) -> Result<(), String> {
        let change = AttrChange { mode: Some(0o750), ..AttrChange::default() };
        self.cluster.client_does(self.client, "chmod", |done| Call::SetAttr { file, change, done }).map(drop)
    }

    fn next_name(&mut self) -> String {
        self.names += 1;
        format!("small{}", self.names)
    }

    fn requests(&mut self) -> Result<u64, String> {
        Ok(self.cluster.client_does(self.client, "stats", |done| Call::Stats { done })?.mds_requests)
    }
}
