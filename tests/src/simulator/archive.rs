//! The archive of the metadata: at the end of every run it gives the master's state, and a cluster that loses all its
//! metadata servers amid other faults comes back from it.

pub mod old_copies;

use super::Options;
use super::cluster::{CLUSTER, Cluster};
use super::disasters::OUTAGE;
use super::plan::{DiskKind, Place, Plan};
use client::{Call, WriteHow};
use engine::archive::{HEADS_BYTES, file_name, newest_head};
use mds::MdsNode;
use mds::archive::{FetchConfig, Fetched, Fetcher, Keyring, Replay};
use mds::recovery::MetadataCopy;
use shards::sim::{CrashKind, FaultEffect, FaultOn, FaultRule, Rng};
use shards::{Buf, Timestamp};
use std::collections::BTreeSet;
use std::time::Duration;
use wire::archive::{GenerationHead, SLOTS};
use wire::mds_api::{LeaseMode, MdsRequest};
use wire::{BLOCK_BYTES, ROOT};

/// A disaster costs at most the changes of this time.
const MAX_LOSS: Duration = Duration::from_secs(1);
/// A holder that has failed again and again is paused for some seconds.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(90);

impl Cluster {
    /// The complete generations on the disk of a chunk server, with their files.
    fn generations(&mut self, n: usize) -> Vec<(GenerationHead, String)> {
        let disk = self.world.disk(self.cs[n].hosts[0]);
        let paths = (0..SLOTS).map(|slot| format!("shard0/{}", file_name(slot)));
        paths.filter_map(|path| Some((newest_head(&disk.peek(&path, 0, HEADS_BYTES)?)?.1, path))).collect()
    }

    fn holders(&mut self) -> Vec<usize> {
        (0..self.cs.len())
            .filter(|n| self.world.is_up(self.cs[*n].hosts[0]) && !self.generations(*n).is_empty())
            .collect()
    }

    /// Two chunk servers have exactly the state of the metadata servers.
    pub(super) fn archive_has_the_state(&mut self) -> Result<(), String> {
        let until = self.world.now().after(CATCH_UP_WITHIN);
        loop {
            let state = self.newest_state().ok_or("no metadata server runs")?.clone();
            let (mut keyring, mut copies) = (Keyring::default(), 0);
            keyring.learn(&state);
            for n in self.holders() {
                for (head, path) in self.generations(n) {
                    if Some(head.history) != state.cluster_info().id || head.last_index != state.applied() {
                        continue;
                    }
                    let bytes = self.world.disk(self.cs[n].hosts[0]).peek(
                        &path,
                        HEADS_BYTES as u64,
                        head.bytes as usize,
                    );
                    let mut replay = Replay::new(head, &keyring, None);
                    let outcome = replay.take(&bytes.unwrap_or_default()).and_then(|()| replay.check_end());
                    match (outcome, replay.into_copy(None).0) {
                        (Ok(()), Some(copy)) if copy.state.digest() == state.digest() => copies += 1,
                        (Err(_), _) if self.bad_disk() == Some(Place::Cs(n)) => {}
                        (outcome, _) => {
                            return Err(format!("the archive on cs{} has another state: {outcome:?}", n + 1));
                        }
                    }
                }
            }
            if copies >= 2 {
                return Ok(());
            }
            if self.world.now() > until {
                return Err(format!("{copies} copies of the archive have entry {}", state.applied()));
            }
            self.run_for(Duration::from_millis(300))?;
        }
    }

    /// What `restore-metadata` does at the address of the first metadata server.
    fn fetch(&mut self, base: Option<MetadataCopy>) -> Result<Fetched, String> {
        let (addr, keyring) = (self.peers[0].addr, Keyring::default());
        let config = FetchConfig { cluster: CLUSTER.into(), addr, keyring, base, before_recovery: false };
        let (host, (done, result)) = (self.world.add_host("restore", addr.ip()), std::sync::mpsc::channel());
        self.world.start(host, Fetcher::new(config, Box::new(move |fetched| drop(done.send(fetched)))));
        let until = self.world.now().after(Duration::from_secs(120));
        while self.world.is_up(host) && self.world.now() < until {
            self.world.step();
        }
        self.world.take_stops();
        result.try_recv().map_err(|_| "the archive is read for ever".into())
    }
}

struct File {
    name: String,
    synced_at: Timestamp,
    removed: Option<Timestamp>,
}

/// The administrator's client creates and removes files of one block.
struct Site {
    cluster: Cluster,
    files: Vec<File>,
    made: usize,
    rng: Rng,
}

fn contents(name: &str) -> Vec<u8> {
    name.bytes().cycle().take(BLOCK_BYTES).collect()
}

impl Site {
    fn new(seed: u64) -> Result<Site, String> {
        Site::with_servers(seed, 3, 5)
    }

    fn with_servers(seed: u64, mds: usize, servers: usize) -> Result<Site, String> {
        let options = Options::default();
        let mut shape = Plan::of_seed(1, options.chaos).shape;
        (shape.mds, shape.cs, shape.shards) = (mds, servers, 1 + seed as u16 % 2);
        (shape.disks, shape.bad_disk, shape.drift_ppm) = (DiskKind::Ssd, None, 0);
        let mut cluster = Cluster::new(seed, &shape, &options);
        cluster.set_up_servers()?;
        let rng = cluster.world.rng().fork();
        Ok(Site { cluster, files: Vec::new(), made: 0, rng })
    }

    fn create(&mut self) -> Result<(), String> {
        self.made += 1;
        let (name, parent, mode) = (format!("file{}", self.made), ROOT, 0o644);
        let (data, how) = (Buf::from_slice(&contents(&name)), WriteHow::default());
        let (uid, gid, exclusive, may_wait) = (0, 0, true, false);
        let create =
            |done| Call::Create { parent, name: name.clone(), mode, uid, gid, exclusive, may_wait, done };
        let file = self.cluster.admin("create", create)?.attr.file;
        self.cluster.admin("write", |done| Call::Write { file, offset: 0, data, how, done })?;
        self.cluster.admin("sync", |done| Call::Sync { file, done })?;
        self.files.push(File { name, synced_at: self.cluster.world.now(), removed: None });
        self.cluster.admin("close", |done| Call::Close { file, mode: LeaseMode::Write, done })
    }

    fn remove(&mut self) -> Result<(), String> {
        let Some(file) = self.files.iter_mut().find(|file| file.removed.is_none()) else { return Ok(()) };
        let name = file.name.clone();
        self.cluster.admin("remove", |done| Call::Unlink { parent: ROOT, name, done })?;
        file.removed = Some(self.cluster.world.now());
        Ok(())
    }

    fn work_for(&mut self, ms: u64) -> Result<(), String> {
        let until = self.cluster.world.now().after(Duration::from_millis(ms));
        while self.cluster.world.now() < until {
            if self.rng.one_in(3) { self.remove() } else { self.create() }?;
            self.cluster.run_for(Duration::from_millis(self.rng.between(10, 150)))?;
        }
        Ok(())
    }

    fn fault(&mut self, n: usize, effect: FaultEffect) {
        let rule = FaultRule::next(FaultOn::Write, "/archive", effect).times(u32::MAX);
        self.cluster.world.disk(self.cluster.cs[n].hosts[0]).fault(rule);
    }

    fn clear_faults(&mut self) {
        for n in 0..self.cluster.cs.len() {
            self.cluster.world.disk(self.cluster.cs[n].hosts[0]).clear_faults();
        }
    }

    fn some_holder(&mut self) -> Result<usize, String> {
        let holders = self.cluster.holders();
        holders
            .get(self.rng.below(holders.len().max(1) as u64) as usize)
            .copied()
            .ok_or("nobody holds the archive".into())
    }

    /// A fault of the master or of a holder, from which the archive must have recovered two seconds later.
    fn upset(&mut self, kind: u64) -> Result<(), String> {
        let (holder, cluster) = (self.some_holder()?, &mut self.cluster);
        let leads =
            |n: &usize| cluster.world.node::<MdsNode>(cluster.mds[*n]).is_some_and(MdsNode::is_master);
        let master = (0..3).find(leads).ok_or("there is no master")?;
        match kind {
            0 => _ = cluster.crash(Place::Mds(master), CrashKind::Process),
            // It is deposed, and still reaches the holders.
            1 => (0..3).filter(|n| *n != master).for_each(|other| {
                let (one, other) = (cluster.ip(Place::Mds(master)), cluster.ip(Place::Mds(other)));
                cluster.world.cut(one, other);
            }),
            // It returns with a stale archive when the metadata is lost.
            2 => _ = cluster.crash(Place::Cs(holder), CrashKind::Power),
            3 => cluster.remove_cs(holder, false),
            4 => self.fault(holder, FaultEffect::NoSpace),
            _ => self.fault(holder, FaultEffect::Stall(Duration::from_secs(30))),
        }
        self.work_for(6000)
    }

    /// Destroys the metadata servers, and restores the metadata. Files that were changed before `safe_until` must be
    /// right. No file that comes back may have lost its data.
    fn lose_quorum(&mut self, base: Option<MetadataCopy>, safe_until: Timestamp) -> Result<(), String> {
        self.cluster.crash_quorum();
        self.cluster.world.heal_all();
        // Half of the chunk servers lose power too, and a lost holder returns with its stale archive.
        for n in 0..self.cluster.cs.len() {
            let was_up = self.rng.one_in(2) && self.cluster.crash(Place::Cs(n), CrashKind::Power);
            self.cluster.world.disk(self.cluster.cs[n].hosts[0]).clear_faults();
            if was_up || !self.cluster.is_leaving(n) {
                self.cluster.start(Place::Cs(n));
            }
        }
        let damaged = self.some_holder()?;
        for (head, path) in self.cluster.generations(damaged) {
            let at =
                HEADS_BYTES as u64 + self.rng.below(head.bytes / BLOCK_BYTES as u64) * BLOCK_BYTES as u64;
            self.cluster.world.disk(self.cluster.cs[damaged].hosts[0]).flip_bit(&path, at + 20, 1);
        }
        self.restore(base, safe_until)
    }

    fn restore(&mut self, base: Option<MetadataCopy>, safe_until: Timestamp) -> Result<(), String> {
        self.cluster.run_for(OUTAGE)?;
        let fetched = self.cluster.fetch(base)?;
        let copy = fetched.copy.ok_or_else(|| format!("no archive: {:?}", fetched.unusable))?;
        let restored = copy.state.clone();
        self.cluster.recover(0, copy, true);
        self.cluster.run_for(Duration::from_secs(6))?;
        let mut back = BTreeSet::new();
        for File { name, synced_at, removed } in &self.files {
            let found = restored.lookup(ROOT, name).ok();
            match (found, removed) {
                (None, None) if *synced_at <= safe_until => return Err(format!("{name} is lost")),
                (Some(_), Some(at)) if *at <= safe_until => return Err(format!("{name} is back")),
                (Some(attr), _) if attr.size_bytes == 0 && *synced_at > safe_until => {}
                (Some(attr), _) => {
                    let (file, mode, len) = (attr.file, LeaseMode::Read, BLOCK_BYTES);
                    self.cluster.admin("open", |done| Call::Open { file, mode, done })?;
                    if self.cluster.admin("read", |done| Call::Read { file, offset: 0, len, done })?[..]
                        != contents(name)
                    {
                        return Err(format!("{name} is back without its data"));
                    }
                    self.cluster.admin("close", |done| Call::Close { file, mode, done })?;
                    back.insert(name.clone());
                }
                (None, _) => {}
            }
        }
        self.files.retain(|file| back.contains(&file.name));
        self.files.iter_mut().for_each(|file| file.removed = None);
        Ok(())
    }

    fn last_second(&self) -> Timestamp {
        Timestamp(self.cluster.world.now().0 - MAX_LOSS.as_nanos() as u64)
    }

    /// The recovery ends, and the archive of the earlier history and all unknown chunks are deleted.
    fn finish(mut self) -> Result<(), String> {
        self.cluster.ask(MdsRequest::FinishRecovery)?;
        self.cluster.archive_has_the_state()?;
        // A holder whose disk has stalled is cleared when that ends.
        let until = self.cluster.world.now().after(CATCH_UP_WITHIN);
        loop {
            let holders = self.cluster.holders();
            let generations: usize = holders.iter().map(|n| self.cluster.generations(*n).len()).sum();
            if (generations, holders.len()) == (3, 3) {
                break;
            }
            if self.cluster.world.now() > until {
                return Err(format!("{generations} generations are stored, on the servers {holders:?}"));
            }
            self.cluster.run_for(Duration::from_secs(1))?;
        }
        self.cluster.no_orphans()
    }
}

/// All metadata servers are destroyed under load, after a fault of the master or a holder, and one archive is damaged. In
/// half of the runs that happens again, with a backup from before the first recovery.
pub fn quorum_is_destroyed(seed: u64) -> Result<(), String> {
    let mut site = Site::new(seed)?;
    site.work_for(1500)?;
    let backup = site.cluster.back_up()?;
    site.upset(seed % 6)?;
    let (first, second) = match seed / 6 % 4 {
        0 => (None, None),
        1 => (None, Some(backup)),
        _ => (Some(backup), None),
    };
    site.lose_quorum(first, site.last_second())?;
    site.work_for(2000)?;
    if second.is_some() || seed % 2 == 0 {
        site.lose_quorum(second, site.last_second())?;
    }
    site.finish()
}

/// The only metadata server is destroyed in the moment after an answer, which costs no answered change. Before that it has
/// restarted, or the disk of one holder has begun to hang, or those of all have hung for a while without stopping the clients.
pub fn only_mds_is_destroyed(seed: u64) -> Result<(), String> {
    let mut site = Site::with_servers(seed, 1, 4)?;
    site.work_for(1000)?;
    match seed / 2 % 4 {
        0 => {}
        1 => {
            site.cluster.crash_quorum();
            site.cluster.start(Place::Mds(0));
        }
        2 => {
            let holder = site.some_holder()?;
            site.fault(holder, FaultEffect::Stall(Duration::from_secs(5)));
        }
        _ => {
            let (stall, began) = (Duration::from_secs(8), site.cluster.world.now());
            site.cluster.holders().into_iter().for_each(|n| site.fault(n, FaultEffect::Stall(stall)));
            (0..5).try_for_each(|_| site.create())?;
            if site.cluster.world.now().since(began) > stall / 2 {
                return Err("clients wait for an archive that hangs".into());
            }
            site.clear_faults();
            site.cluster.run_for(stall)?;
        }
    }
    if seed % 2 == 0 { site.create() } else { site.remove() }?;
    let safe_until = site.cluster.world.now();
    site.cluster.crash_quorum();
    site.clear_faults();
    site.restore(None, safe_until)?;
    site.finish()
}

/// Files are removed while no holder's disk answers, and then the metadata servers are destroyed.
pub fn deletions_wait_for_the_archive(seed: u64) -> Result<(), String> {
    let mut site = Site::new(seed)?;
    site.work_for(3000)?;
    let safe_until = site.last_second();
    for holder in site.cluster.holders() {
        site.fault(holder, FaultEffect::Stall(Duration::from_secs(600)));
    }
    (0..5).try_for_each(|_| site.remove())?;
    if seed % 2 == 0 {
        // The next master repeats the deletions.
        let master =
            site.cluster.stat()?.mds.iter().position(|mds| mds.master).ok_or("there is no master")?;
        site.cluster.crash(Place::Mds(master), CrashKind::Process);
        (0..site.cluster.cs.len()).for_each(|n| site.fault(n, FaultEffect::Stall(Duration::from_secs(600))));
    }
    site.cluster.run_for(Duration::from_secs(5))?;
    for n in 0..site.cluster.cs.len() {
        site.cluster.crash(Place::Cs(n), CrashKind::Power);
    }
    site.lose_quorum(None, safe_until)?;
    site.finish()
}
