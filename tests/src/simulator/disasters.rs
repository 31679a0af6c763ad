//! The loss of the metadata quorum: `recover-mds` in the middle of a plan's faults, and an outdated copy of the metadata
//! under a client that keeps writing.

use super::cluster::{CLUSTER, Cluster};
use super::plan::{DiskKind, Place, Plan, What};
use super::steady::open_alone;
use super::workload::{CHUNK_BYTES, FILE_BYTES};
use super::{Options, play};
use client::{Call, WriteHow};
use mds::control::MdsControl;
use mds::recovery::{MetadataCopy, Reader, backup};
use shards::sim::{CrashKind, HostId, Rng, TestIo, VirtualDisk};
use shards::{Buf, Event, Io, Node, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::mds_api::{AttrChange, LeaseMode, MdsReply, MdsRequest};
use wire::{BLOCK_BYTES, ClientId, FileId, ROOT};

/// The administrator needs longer than a lease lasts.
pub(super) const OUTAGE: Duration = Duration::from_millis(2500);
const FINISH_EVERY: Duration = Duration::from_millis(500);
/// Longer than `mds.wd.offline_tout`: repair replaces the server's replicas.
const OFFLINE: Duration = Duration::from_secs(8);

/// What is to happen to the quorum of a run, and when.
#[derive(Clone, Copy, Default)]
pub(super) enum Disaster {
    #[default]
    None,
    Strikes(Timestamp),
    Recovery(Timestamp),
    /// `recovery --finish`, repeated until the run ends.
    Finish(Timestamp),
}

/// The plan of a seed, in whose middle all metadata servers lose power. The one with the longest log becomes the quorum,
/// so nothing may be lost, and all the usual checks hold. The others start again when the faults end.
pub fn forced_quorum(seed: u64) -> Result<(), String> {
    let options = Options::default();
    let mut plan = Plan::of_seed(seed, options.chaos);
    plan.faults.retain(|fault| !matches!(fault.what, What::AddMds | What::RemoveMds(_) | What::Foreign(_)));
    let mut cluster = Cluster::new(seed, &plan.shape, &options);
    let wait = Duration::from_millis(cluster.world.rng().between(3000, 7000));
    cluster.disaster = Disaster::Strikes(cluster.world.now().after(wait));
    play::play(&mut cluster, &plan, &options)?;
    match cluster.disaster {
        Disaster::Finish(_) => Ok(()),
        _ => Err("the run has ended before the recovery".into()),
    }
}

impl Cluster {
    pub(super) fn strike_when_due(&mut self) -> Result<(), String> {
        let now = self.world.now();
        match self.disaster {
            Disaster::Strikes(at) if at <= now && (self.workload.is_some() || self.images.is_some()) => {
                self.crash_quorum();
                self.disaster = Disaster::Recovery(now.after(OUTAGE));
            }
            Disaster::Recovery(at) if at <= now => {
                let mut copies = Vec::new();
                for n in 0..self.mds.len() {
                    copies.push((n, self.read_directory(n)?));
                }
                let (n, copy) = copies
                    .into_iter()
                    .max_by_key(|(_, copy)| (copy.term, copy.index))
                    .expect("there is a server");
                self.disaster = Disaster::Finish(now);
                self.recover(n, copy, false);
            }
            Disaster::Finish(at) if at <= now => {
                self.disaster = Disaster::Finish(now.after(FINISH_EVERY));
                if self.is_recovering() {
                    self.order("recovery --finish", MdsRequest::FinishRecovery);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn is_recovering(&self) -> bool {
        self.mds
            .iter()
            .filter_map(|host| self.world.node::<mds::MdsNode>(*host))
            .any(mds::MdsNode::is_recovering)
    }

    pub(super) fn crash_quorum(&mut self) {
        self.world.note(|_| "all metadata servers lose power".into());
        (0..self.mds.len()).for_each(|n| _ = self.crash(Place::Mds(n), CrashKind::Power));
    }

    fn control_of(&self, n: usize) -> MdsControl {
        MdsControl::first_quorum(CLUSTER, "00".repeat(16), self.peers[n].id, &self.peers[..self.shape.mds])
            .with_cluster_info(self.upgrade.cluster_info)
    }

    pub(super) fn read_directory(&mut self, n: usize) -> Result<MetadataCopy, String> {
        let mut io = TestIo::with_disk(std::mem::take(self.world.disk(self.mds[n])), 1);
        let (found, copy) = std::sync::mpsc::channel();
        let mut reader = Reader::new(self.control_of(n), Box::new(move |copy| drop(found.send(copy))));
        reader.handle(Event::Start, &mut io);
        while let Some((op, result)) = io.complete_next() {
            reader.handle(Event::Disk { op, result }, &mut io);
        }
        let stopped = format!("{:?}", io.stopped);
        *self.world.disk(self.mds[n]) = io.crash(CrashKind::Process, 1);
        copy.try_recv().map_err(|_| format!("mds{} can't be read: {stopped}", n + 1))
    }

    /// Does what `recover-mds --force` or, with `is_new`, `restore-metadata` does, and starts the server.
    pub(super) fn recover(&mut self, n: usize, copy: MetadataCopy, is_new: bool) {
        self.world.note(|_| format!("mds{} is recovered", n + 1));
        let now_ms = TestIo::new(1).wall_ms() + self.world.now().since(Timestamp(0)).as_millis() as u64;
        let recovered = copy.recover(self.control_of(n), is_new, now_ms);
        let disk = self.world.disk(self.mds[n]);
        if is_new {
            *disk = VirtualDisk::default();
        }
        let (name, bytes) = &recovered.snapshot;
        disk.remove(name);
        disk.touch(name);
        disk.poke(name, 0, bytes);
        self.peers[n].id = recovered.control.id;
        self.leaving.extend((0..self.mds.len()).filter(|other| *other != n));
        self.start(Place::Mds(n));
    }

    pub(super) fn back_up(&mut self) -> Result<MetadataCopy, String> {
        let mut pieces = Vec::new();
        loop {
            let MdsReply::BackupPiece(piece) =
                self.ask(MdsRequest::Backup { id: 1, piece: pieces.len() as u64 })?
            else {
                return Err("no piece of a backup".into());
            };
            let is_last = piece.bytes.is_empty();
            pieces.push(*piece);
            if is_last {
                return backup::decode(&backup::encode(CLUSTER, pieces)).map(|(_, copy)| copy);
            }
        }
    }
}

/// Files that the administrator's client keeps open, and the byte that fills each block that it has written.
struct Images {
    cluster: Cluster,
    files: Vec<FileId>,
    blocks: BTreeMap<(FileId, u64), u8>,
    rng: Rng,
}

impl Images {
    /// An allocated image, a clone of it, and an image without chunks.
    fn new(seed: u64) -> Result<Images, String> {
        let options = Options::default();
        let mut shape = Plan::of_seed(1, options.chaos).shape;
        (shape.mds, shape.cs, shape.shards, shape.files) = (3, 5, 1 + seed as u16 % 2, 1);
        (shape.disks, shape.bad_disk, shape.drift_ppm) = (DiskKind::Ssd, None, 0);
        let mut cluster = Cluster::new(seed, &shape, &options);
        let (first, rng) = (open_alone(&mut cluster)?, cluster.world.rng().fork());
        let mut images = Images { cluster, files: vec![first], blocks: BTreeMap::new(), rng };
        images.write(6)?;
        images.close(first)?;
        let (client, parent) = (ClientId(0), ROOT);
        let MdsReply::Attr(clone) =
            images.cluster.ask(MdsRequest::Clone { client, file: first, parent, name: "clone".into() })?
        else {
            return Err("no clone".into());
        };
        let cloned: Vec<_> = images.blocks.iter().map(|((_, at), byte)| ((clone.file, *at), *byte)).collect();
        images.blocks.extend(cloned);
        for file in [first, clone.file] {
            images.cluster.admin("open", |done| Call::Open { file, mode: LeaseMode::Write, done })?;
        }
        let (name, mode, uid, gid) = ("thin".into(), 0o644, 0, 0);
        let thin = images.cluster.admin("create", |done| Call::Create {
            parent,
            name,
            mode,
            uid,
            gid,
            exclusive: true,
            may_wait: false,
            done,
        })?;
        let (file, change) =
            (thin.attr.file, AttrChange { size_bytes: Some(FILE_BYTES), ..AttrChange::default() });
        images.cluster.admin("truncate", |done| Call::SetAttr { file, change, done })?;
        images.files.extend([clone.file, file]);
        Ok(images)
    }

    fn close(&mut self, file: FileId) -> Result<(), String> {
        self.cluster.admin("close", |done| Call::Close { file, mode: LeaseMode::Write, done })?;
        self.cluster.run_for(Duration::from_millis(300))
    }

    fn write(&mut self, count: usize) -> Result<(), String> {
        for _ in 0..count {
            let file = self.files[self.rng.below(self.files.len() as u64) as usize];
            let offset = self.rng.below(FILE_BYTES / CHUNK_BYTES) * CHUNK_BYTES
                + self.rng.below(3) * BLOCK_BYTES as u64;
            let byte =
                self.blocks.get(&(file, offset)).map_or(self.rng.between(1, 100) as u8, |byte| byte + 1);
            let (data, how) = (Buf::from_slice(&[byte; BLOCK_BYTES]), WriteHow::default());
            self.cluster.admin("write", |done| Call::Write { file, offset, data, how, done })?;
            self.blocks.insert((file, offset), byte);
        }
        Ok(())
    }

    fn verify(&mut self, client: HostId) -> Result<(), String> {
        for (&(file, offset), &byte) in &self.blocks {
            let read = self.cluster.client_does(client, "read", |done| Call::Read {
                file,
                offset,
                len: BLOCK_BYTES,
                done,
            })?;
            if read[..] != [byte; BLOCK_BYTES] {
                return Err(format!("file {file} holds {:?} at {offset}, not {byte}", read.first()));
            }
        }
        Ok(())
    }

    /// A server is down until repair has replaced it, or is removed, or misses a few writes. True if it was removed.
    fn move_chunks(&mut self, n: usize) -> Result<bool, String> {
        let kind = self.rng.below(4);
        match kind {
            0 => {
                self.cluster.remove_cs(n, false);
                self.cluster.run_for(Duration::from_secs(3))?;
            }
            _ => _ = self.cluster.crash(Place::Cs(n), CrashKind::Process),
        }
        self.write(10)?;
        self.cluster.run_for(if kind == 1 { Duration::ZERO } else { OFFLINE })?;
        self.write(10).map(|()| kind == 0)
    }
}

/// Chunks move, are allocated and are forked after the copy of the metadata was made. Then the quorum is lost, and the
/// copy takes its place: a backup, or a server that has been down since. A server with outdated replicas is back by
/// then, another one may come late, and in the end the lost majority returns.
pub fn outdated_copy(seed: u64) -> Result<(), String> {
    let mut images = Images::new(seed)?;
    images.write(3)?;
    images.cluster.run_for(Duration::from_secs(1))?;
    let backup = (seed % 3 != 0).then(|| images.cluster.back_up()).transpose()?;
    if backup.is_none() {
        images.cluster.crash(Place::Mds(0), CrashKind::Power);
    }
    let servers = images.cluster.cs.len();
    let moved = images.rng.below(servers as u64) as usize;
    let is_removed = images.move_chunks(moved)?;
    // The disaster may meet its backfill.
    images.cluster.start(Place::Cs(moved));
    images.cluster.run_for(Duration::from_millis(images.rng.below(1500)))?;
    images.cluster.crash_quorum();
    images.cluster.run_for(OUTAGE)?;

    let late = (moved + 1 + images.rng.below(servers as u64 - 1) as usize) % servers;
    let (forgets_sets, is_late) = (images.rng.one_in(2), images.rng.one_in(2));
    // With one server removed and another one missing, chunks rightly wait.
    let is_late = is_late && !is_removed;
    for n in (0..servers).filter(|n| forgets_sets || is_late && *n == late) {
        if images.cluster.crash(Place::Cs(n), CrashKind::Power) && !(is_late && n == late) {
            images.cluster.start(Place::Cs(n));
        }
    }
    let is_new = backup.is_some();
    let copy = backup.map_or_else(|| images.cluster.read_directory(0), Ok)?;
    images.cluster.recover(0, copy, is_new);
    images.cluster.run_for(Duration::from_secs(if is_late { 8 } else { 3 }))?;
    images.verify(images.cluster.admin)?;
    images.write(10)?;

    // The survivor is cut off from the lost majority, so only a chunk server can tell those two.
    let [survivor, one, other] = [0, 1, 2].map(|n| images.cluster.ip(Place::Mds(n)));
    for lost in [one, other] {
        images.cluster.world.cut(survivor, lost);
    }
    images.cluster.start(Place::Mds(1));
    images.cluster.start(Place::Mds(2));
    images.cluster.crash(Place::Mds(0), CrashKind::Process);
    images.cluster.run_for(Duration::from_secs(4))?;
    if let Some(n) = (1..3).find(|n| images.cluster.world.is_up(images.cluster.mds[*n])) {
        return Err(format!("the lost mds{} still runs", n + 1));
    }
    images.cluster.start(Place::Mds(0));
    images.cluster.start(Place::Cs(late));
    images.cluster.run_for(Duration::from_secs(3))?;
    images.write(10)?;
    images.cluster.ask(MdsRequest::FinishRecovery)?;
    images.cluster.become_whole()?;
    let reader = images.cluster.clients[0];
    for file in images.files.clone() {
        images.close(file)?;
        images.cluster.client_does(reader, "open", |done| Call::Open {
            file,
            mode: LeaseMode::Read,
            done,
        })?;
    }
    images.verify(reader)?;
    images.cluster.replicas_are_equal()
}
