//! Plans in which replicas go wrong in ways that only other replicas can tell, and their faults.
//!
//! The rule that they check: while every block has one good current copy, nothing is lost; and with any one server
//! arbitrarily stale or damaged, no read is wrong. That server may exit with a reason, and is replaced then.

use super::bad_mds;
use super::cluster::Cluster;
use super::mds_disks::at_rest;
use super::plan::{self, BadDisk, CHAIN_FROM_BYTES, DiskFault, Fault, Place, Plan, Shape, What};
use client::{Call, WriteHow};
use shards::sim::{CrashKind, FaultEffect, FaultOn, FaultRule, HostId, Rng, VirtualDisk};
use shards::{Buf, OpenHow};
use std::time::Duration;
use wire::mds_api::MdsRequest;
use wire::{BLOCK_BYTES, BlockCrc};

/// The files of a shard that faults choose from.
const FILES: [&str; 12] = [
    "data",
    "maps",
    "index",
    "units",
    "shares",
    "journal",
    "checksums",
    "deltas",
    "bases",
    "links",
    "pairs",
    "remap",
];

/// What happens to the disk of the untrusted server, or to all.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplicaFault {
    /// When the fault ends, the server is killed and starts on what its disk held when the fault began: all of it, or one
    /// file. `blackout`: every other process is killed with it, so that nobody sees it go.
    RollBack { file: Option<&'static str>, blackout: bool },
    /// The next writes or syncs of a file go wrong without an error, and the server crashes when the fault ends:
    /// alone, or with every other process.
    Lies { file: &'static str, on: FaultOn, effect: FaultEffect, crash: CrashKind, blackout: bool },
    /// The server is killed, and bits of a file turn.
    Rot(&'static str),
    /// The server is killed, and a file holds only zeros.
    Zeroed(&'static str),
    /// The server is killed, and a file loses its end.
    Truncated(&'static str),
    /// Bits turn on every server, but no block is damaged on two of them.
    RotEverywhere,
}

impl ReplicaFault {
    pub fn name(self) -> &'static str {
        match self {
            ReplicaFault::RollBack { file: None, .. } => "directory put back",
            ReplicaFault::RollBack { .. } => "file put back",
            ReplicaFault::Lies { .. } => "lying disk and a crash",
            ReplicaFault::Rot("journal" | "raft-journal") => "damaged journal",
            ReplicaFault::Rot(_) => "damaged file",
            ReplicaFault::Zeroed(_) | ReplicaFault::Truncated(_) => "zeroed or truncated file",
            ReplicaFault::RotEverywhere => "bit rot on all servers",
        }
    }
}

impl Plan {
    /// The plan of a seed with bad replicas. Its other faults hit one chunk server at most, and not the untrusted one.
    pub fn with_bad_replicas(seed: u64, chaos: Duration, harsh: bool) -> Plan {
        let mut rng = Rng::new(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x7265_706c);
        let mut shape = Shape {
            cs: rng.between(4, 5) as usize,
            bad_disk: None,
            chain_from_bytes: CHAIN_FROM_BYTES[seed as usize % 3],
            gives_up_early: seed % 4 == 0,
            lanes: (seed % 11 < 3).then_some(3),
            ..plan::shape(&mut rng, harsh)
        };
        let mut faults = plan::faults(seed, &mut rng, &shape, chaos);
        let (bad, count) = (rng.below(2) as usize, rng.between(2, 5));
        let mut added: Vec<What> = match seed % 5 {
            1 => {
                shape.bad_mds = Some(bad);
                faults.retain_mut(|fault| fault.what.spare_other_mds(bad));
                (0..count).map(|_| What::Replica(bad_mds::fault(&mut rng))).collect()
            }
            3 => {
                shape.bad_disk = Some((bad, BadDisk::RotsLikeAll));
                (0..count).map(|_| What::Replica(ReplicaFault::RotEverywhere)).collect()
            }
            _ => {
                shape.bad_disk = Some((bad, BadDisk::Untrusted));
                (0..count).map(|_| untrusted(&mut rng, bad)).collect()
            }
        };
        faults.retain(|fault| !matches!(fault.what, What::RemoveCs { .. }));
        if shape.bad_disk.is_some() {
            faults.iter_mut().for_each(|fault| fault.what.spare_all_but(bad + 1));
        }
        if rng.one_in(3) {
            added.push(What::Foreign(rng.below(shape.cs as u64) as usize));
        }
        for what in added {
            // From a few writes to seconds.
            let lasts = Duration::from_millis(rng.between(1, 14).pow(3));
            let at = Duration::from_millis(rng.below((chaos - lasts.min(chaos / 2)).as_millis() as u64));
            faults.push(Fault { at, lasts, what });
        }
        faults.sort_by_key(|fault| fault.at);
        Plan { seed, shape, faults, images: None }
    }
}

fn untrusted(rng: &mut Rng, server: usize) -> What {
    let (blackout, any) = (rng.one_in(2), *rng.pick(&FILES));
    What::Replica(match rng.below(16) {
        0..=5 => ReplicaFault::RollBack { file: None, blackout },
        6..=7 => ReplicaFault::RollBack { file: Some(any), blackout },
        8..=11 => lie(["data", "journal", any, any][rng.below(4) as usize], blackout, rng),
        12 => ReplicaFault::Rot("journal"),
        13 => *rng.pick(&[ReplicaFault::Rot(any), ReplicaFault::Zeroed(any), ReplicaFault::Truncated(any)]),
        14 => return What::PowerLoss(Place::Cs(server)),
        _ => return What::Disk(*rng.pick(&[DiskFault::Rot(100), DiskFault::Misdirected, DiskFault::MapRot])),
    })
}

pub(super) fn lie(file: &'static str, blackout: bool, rng: &mut Rng) -> ReplicaFault {
    let (on, effect) = match rng.below(6) {
        0 => (FaultOn::Sync, FaultEffect::Lost),
        1 => (FaultOn::Write, FaultEffect::Misdirected(rng.between(1, 16) * BLOCK_BYTES as u64)),
        2 => (FaultOn::Write, FaultEffect::WriteFlip),
        _ => (FaultOn::Write, FaultEffect::Lost),
    };
    ReplicaFault::Lies {
        file,
        on,
        effect,
        blackout,
        crash: *rng.pick(&[CrashKind::Process, CrashKind::Power]),
    }
}

/// What the disks of a server's shards would hold after a loss of power.
#[derive(Clone)]
pub struct Snapshot(Vec<VirtualDisk>);

impl Cluster {
    /// The hosts of the server with the bad disk, and the path of this file on each.
    fn bad_files(&self, file: &str) -> Vec<(HostId, String)> {
        let path =
            |shard| if self.shape.bad_mds.is_some() { file.into() } else { format!("shard{shard}/{file}") };
        self.bad_hosts().into_iter().enumerate().map(|(shard, host)| (host, path(shard))).collect()
    }

    pub fn snapshot_bad_disk(&mut self) -> Snapshot {
        let mut rng = self.world.rng().fork();
        let hosts = self.bad_hosts();
        let of_host = |host| {
            let mut disk = self.world.disk(host).clone();
            disk.crash(CrashKind::Power, &mut rng);
            disk.clear_faults();
            disk
        };
        Snapshot(hosts.into_iter().map(of_host).collect())
    }

    /// Its server must be down.
    pub fn roll_back(&mut self, Snapshot(old): Snapshot, file: Option<&str>) {
        for ((host, path), old) in self.bad_files(file.unwrap_or_default()).into_iter().zip(old) {
            let disk = self.world.disk(host);
            if file.is_none() {
                *disk = old;
                continue;
            }
            for page in disk.pages_of(&path).into_iter().chain(old.pages_of(&path)) {
                let offset = page * BLOCK_BYTES as u64;
                disk.poke(
                    &path,
                    offset,
                    &old.peek(&path, offset, BLOCK_BYTES).unwrap_or(vec![0; BLOCK_BYTES]),
                );
            }
        }
    }

    /// The next operations of this kind on a file of the bad disk go wrong.
    pub fn lie(&mut self, file: &str, on: FaultOn, effect: FaultEffect) {
        for (host, path) in self.bad_files(file) {
            self.world.disk(host).fault(FaultRule::next(on, &path, effect).times(3));
        }
    }

    /// Cuts a file of the bad disk off at a random page, or makes zeros of all of it.
    pub fn wipe_file(&mut self, file: &str, keeps_length: bool) {
        let mut rng = self.world.rng().fork();
        for (host, path) in self.bad_files(file) {
            let disk = self.world.disk(host);
            let Ok(file) = disk.open(&path, OpenHow::default()) else { continue };
            let len = disk.file_len(file);
            let cut_at = rng.below(len / BLOCK_BYTES as u64) * BLOCK_BYTES as u64;
            disk.set_len(file, if keeps_length { 0 } else { cut_at });
            if keeps_length {
                disk.set_len(file, len);
            }
        }
    }

    /// Damages one page of a file on the bad disk, and about one in fifty of the others. Most pages have a header, and
    /// are not full.
    pub fn rot_file(&mut self, file: &str) {
        let mut rng = self.world.rng().fork();
        for (host, path) in self.bad_files(file) {
            let disk = self.world.disk(host);
            let pages = disk.pages_of(&path);
            let certain = rng.below(pages.len() as u64) as usize;
            for (n, page) in pages.into_iter().enumerate() {
                if n == certain || rng.one_in(50) {
                    let within = *rng.pick(&[64, BLOCK_BYTES as u64]);
                    disk.flip_bit(&path, page * BLOCK_BYTES as u64 + rng.below(within), 3);
                }
            }
        }
    }

    /// The contents of a block determine the only server on which it is damaged.
    pub fn rot_everywhere(&mut self) {
        let (mut rng, servers) = (self.world.rng().fork(), self.cs.len());
        for n in 0..servers {
            for (shard, host) in self.cs[n].hosts.clone().into_iter().enumerate() {
                let (path, disk) = (format!("shard{shard}/data"), self.world.disk(host));
                for offset in disk.pages_of(&path).into_iter().map(|page| page * BLOCK_BYTES as u64) {
                    let is_its_own = |block: Vec<u8>| BlockCrc::of(&block).0 as usize % servers == n;
                    if rng.one_in(4) && disk.peek(&path, offset, BLOCK_BYTES).is_some_and(is_its_own) {
                        disk.flip_bit(&path, offset + rng.below(BLOCK_BYTES as u64), 3);
                    }
                }
            }
        }
    }

    /// The chunk server whose disk may do anything.
    pub fn untrusted(&self) -> Option<Place> {
        self.shape.bad_disk.filter(|(_, kind)| *kind == BadDisk::Untrusted).map(|(n, _)| Place::Cs(n))
    }
}

/// A server returns as an old copy while no client uses its chunks. The scrub must find that, and have it backfilled.
pub fn scrub_meets_old_copy(server: usize) -> Result<(), String> {
    let (mut cluster, _) = at_rest()?;
    cluster.shape.bad_disk = Some((server, BadDisk::Untrusted));
    let file = cluster.workload().files[0];
    let write = |cluster: &mut Cluster, value: u8| {
        let (data, how) = (Buf::from_slice(&[value; BLOCK_BYTES]), WriteHow::default());
        cluster.admin("write", |done| Call::Write { file, offset: 0, data, how, done })?;
        cluster.admin("sync", |done| Call::Sync { file, done })?;
        cluster.run_for(Duration::from_secs(3))
    };
    write(&mut cluster, 1)?;
    let old = cluster.snapshot_bad_disk();
    write(&mut cluster, 2)?;
    cluster.crash(Place::Cs(server), CrashKind::Process);
    cluster.roll_back(old, None);
    cluster.start(Place::Cs(server));
    cluster.ask(MdsRequest::SetConfig { key: "cs.scrub.period".into(), value: "1".into() })?;
    cluster.run_for(Duration::from_secs(10))?;
    let found = format!("CS#{} has an outdated replica", cluster.cs[server].id);
    let events = cluster.events()?;
    if !events.iter().any(|message| message.starts_with(&found)) {
        return Err(format!("it was not found: {events:?}"));
    }
    cluster.become_whole()?;
    cluster.replicas_are_equal()
}
