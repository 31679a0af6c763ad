//! Disks of whole extents, with their clones and snapshots, on servers of given sizes.

use crate::simulator::Options;
use crate::simulator::cluster::Cluster;
use crate::simulator::hosts::create;
use crate::simulator::placement::write;
use crate::simulator::plan::{DiskKind, NetKind, Plan, Shape};
use crate::simulator::snapshots::{created, creation, snapshot};
use client::Call;
use std::ops::Range;
use std::time::Duration;
use wire::coding::Encoding;
use wire::extents::EXTENT_BYTES;
use wire::mds_api::{LeaseMode, MdsReply, MdsRequest, SnapshotInfo, SnapshotRequest};
use wire::property::ENCODING;
use wire::{BLOCK_BYTES, ClientId, FileId, ROOT};

/// Of a chunk. Two cells of a base fit in, so that 2+1 saves space.
pub const CHUNK_EXTENTS: usize = 16;
const EXTENT: usize = EXTENT_BYTES as usize;

/// The byte that fills each extent. `None` after a write that was refused.
type Contents = Vec<Option<u8>>;

pub fn shape(mds: usize, servers: usize) -> Shape {
    Shape {
        mds,
        cs: servers,
        racks: servers,
        shards: 1,
        clients: 0,
        disks: DiskKind::Ssd,
        net: NetKind::Fast,
        drift_ppm: 0,
        bad_disk: None,
        // It only makes the simulator count the jobs of erasure coding.
        encoding: Some(Encoding { data: 2, parity: 1 }),
        chunk_bytes: (CHUNK_EXTENTS * EXTENT) as u64,
        ..Plan::of_seed(1, Options::default().chaos).shape
    }
}

impl Cluster {
    /// Starts servers that hold so many extents, and have the margins of large disks.
    pub(super) fn set_up_sized(&mut self, extents: &[u64]) -> Result<(), String> {
        extents
            .iter()
            .enumerate()
            .for_each(|(n, extents)| self.domains.set_capacity(n, extents * EXTENT_BYTES));
        self.set_up_servers()?;
        ["mds.alloc.free_space_margin", "mds.encode.min_size"]
            .iter()
            .try_for_each(|key| self.configure(key, 0))?;
        self.configure("mds.encode.after", 2)
    }
}

/// The administrator keeps it open for writing.
pub struct Disk {
    pub file: FileId,
    contents: Contents,
    snapshots: Vec<(SnapshotInfo, Contents)>,
    /// Snapshots that it has ever had.
    taken: u64,
}

impl Disk {
    pub fn new(cluster: &mut Cluster, name: &str, chunks: usize) -> Result<Disk, String> {
        let file = cluster.admin("create", |done| create(ROOT, name.into(), false, done))?.attr.file;
        let (offset, len) = ((chunks * CHUNK_EXTENTS * EXTENT - BLOCK_BYTES) as u64, BLOCK_BYTES as u64);
        cluster.admin("grow", |done| Call::Zero { file, offset, len, keep_size: false, done })?;
        Ok(Disk { file, contents: vec![Some(0); chunks * CHUNK_EXTENTS], snapshots: Vec::new(), taken: 0 })
    }

    /// All its chunks are full.
    pub fn full(cluster: &mut Cluster, name: &str, chunks: usize) -> Result<Disk, String> {
        let mut disk = Disk::new(cluster, name, chunks)?;
        (0..chunks)
            .try_for_each(|nth| disk.write(cluster, nth * CHUNK_EXTENTS..(nth + 1) * CHUNK_EXTENTS, 1))?;
        Ok(disk)
    }

    pub fn extents(&self) -> usize {
        self.contents.len()
    }

    pub fn write(&mut self, cluster: &mut Cluster, extents: Range<usize>, byte: u8) -> Result<(), String> {
        let written = write(cluster, self.file, extents.start * EXTENT, extents.len() * EXTENT, byte);
        self.contents[extents].fill(written.is_ok().then_some(byte));
        written
    }

    /// Returns whether there was space. The check of the jobs judges a refusal.
    pub fn try_write(
        &mut self,
        cluster: &mut Cluster,
        extents: Range<usize>,
        byte: u8,
    ) -> Result<bool, String> {
        unless_full(self.write(cluster, extents, byte))
    }

    pub fn discard(&mut self, cluster: &mut Cluster, extents: Range<usize>) -> Result<(), String> {
        let (file, offset, len) =
            (self.file, (extents.start * EXTENT) as u64, (extents.len() * EXTENT) as u64);
        let discarded =
            cluster.admin("discard", |done| Call::Zero { file, offset, len, keep_size: true, done });
        self.contents[extents].fill(discarded.is_ok().then_some(0));
        discarded
    }

    pub fn set_encoding(&self, cluster: &mut Cluster, encoding: &str) -> Result<(), String> {
        cluster.set_property(self.file, ENCODING, encoding)
    }

    fn while_closed(&self, cluster: &mut Cluster, request: MdsRequest) -> Result<MdsReply, String> {
        let (file, mode) = (self.file, LeaseMode::Write);
        cluster.admin("close", |done| Call::Close { file, mode, done })?;
        // The client gives its lease back a moment later.
        let mut reply = cluster.ask(request.clone());
        for _ in 0..100 {
            if reply.is_err() {
                cluster.run_for(Duration::from_millis(20))?;
                reply = cluster.ask(request.clone());
            }
        }
        cluster.admin("open", |done| Call::Open { file, mode, done })?;
        reply
    }

    pub fn clone_as(&self, cluster: &mut Cluster, name: &str) -> Result<Disk, String> {
        let clone =
            MdsRequest::Clone { client: ClientId(0), file: self.file, parent: ROOT, name: name.into() };
        let MdsReply::Attr(attr) = self.while_closed(cluster, clone)? else { return Err("no clone".into()) };
        cluster.admin("open", |done| Call::Open { file: attr.file, mode: LeaseMode::Write, done })?;
        Ok(Disk { file: attr.file, contents: self.contents.clone(), snapshots: Vec::new(), taken: 0 })
    }

    pub fn snapshot(&mut self, cluster: &mut Cluster) -> Result<(), String> {
        self.taken += 1;
        let info = created(self.while_closed(cluster, creation(self.file, self.file.0 << 8 | self.taken))?)?;
        self.snapshots.push((info, self.contents.clone()));
        Ok(())
    }

    pub fn delete_oldest_snapshot(&mut self, cluster: &mut Cluster) -> Result<(), String> {
        if self.snapshots.is_empty() {
            return Ok(());
        }
        let id = self.snapshots.remove(0).0.id;
        cluster.ask(snapshot(SnapshotRequest::Delete { client: ClientId(0), file: self.file, id })).map(drop)
    }

    /// Reads the first block of each extent, also of the snapshots.
    pub fn verify(&self, cluster: &mut Cluster) -> Result<(), String> {
        verify(cluster, self.file, &self.contents)?;
        for (SnapshotInfo { root: file, .. }, contents) in &self.snapshots {
            let (file, mode) = (*file, LeaseMode::Read);
            cluster.admin("open", |done| Call::Open { file, mode, done })?;
            verify(cluster, file, contents)?;
            cluster.admin("close", |done| Call::Close { file, mode, done })?;
        }
        Ok(())
    }
}

pub fn unless_full(outcome: Result<(), String>) -> Result<bool, String> {
    match outcome {
        Err(why) if why.contains("space") || why.contains("Failed to allocate") => Ok(false),
        outcome => outcome.map(|()| true),
    }
}

fn verify(cluster: &mut Cluster, file: FileId, contents: &Contents) -> Result<(), String> {
    for (nth, byte) in contents.iter().enumerate().filter_map(|(nth, byte)| Some((nth, (*byte)?))) {
        let (offset, len) = ((nth * EXTENT) as u64, BLOCK_BYTES);
        let read = cluster.admin("read", |done| Call::Read { file, offset, len, done })?;
        if read[..] != [byte; BLOCK_BYTES] {
            return Err(format!("extent {nth} of file {file} reads as {:?}, not {byte}", read.first()));
        }
    }
    Ok(())
}
