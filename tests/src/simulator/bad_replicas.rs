//! Plans in which replicas go wrong in ways that only other replicas can tell (`--bad-replicas`), and their faults.
//!
//! The rule that they check: while every block has one good current copy, nothing is lost; and with any one server
//! arbitrarily stale or damaged, no read is wrong. That server may exit with a reason, and is replaced then.

use super::cluster::Cluster;
use super::mds_disks::at_rest;
use super::plan::{BadDisk, DiskFault, Fault, Place, Plan, What};
use client::{Call, WriteHow};
use shards::Buf;
use shards::sim::{CrashKind, FaultEffect, FaultOn, FaultRule, Rng, VirtualDisk};
use std::time::Duration;
use wire::mds_api::MdsRequest;
use wire::{BLOCK_BYTES, BlockCrc};

/// The files of a shard that faults choose from.
const FILES: [&str; 6] = ["data", "maps", "index", "units", "journal", "checksums"];

/// What happens to the disk of the untrusted server, or to all.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplicaFault {
    /// When the fault ends, the server is killed and starts on what its disk held when the fault began: all of it, or one
    /// file. `blackout`: every other process is killed with it, so that nobody sees it go.
    RollBack { file: Option<&'static str>, blackout: bool },
    /// The next writes to a file are lost, and the server is killed when the fault ends.
    LostWrites(&'static str),
    /// The server is killed, and bits of its journal turn.
    JournalRot,
    /// Bits turn on every server, but no block is damaged on two of them.
    RotEverywhere,
}

impl ReplicaFault {
    pub fn name(self) -> &'static str {
        match self {
            ReplicaFault::RollBack { file: None, .. } => "directory put back",
            ReplicaFault::RollBack { .. } => "file put back",
            ReplicaFault::LostWrites(_) => "lost writes and a crash",
            ReplicaFault::JournalRot => "damaged journal",
            ReplicaFault::RotEverywhere => "bit rot on all servers",
        }
    }
}

impl Plan {
    /// The plan of a seed with bad replicas. Its other faults hit one chunk server at most, and not the untrusted one.
    pub fn with_bad_replicas(seed: u64, chaos: Duration) -> Plan {
        let mut plan = Plan::of_seed(seed, chaos);
        let mut rng = Rng::new(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x7265_706c);
        let bad = rng.below(2) as usize;
        let kind = if seed % 3 == 0 { BadDisk::RotsLikeAll } else { BadDisk::Untrusted };
        (plan.shape.cs, plan.shape.bad_disk) = (rng.between(4, 5) as usize, Some((bad, kind)));
        let is_kept = |fault: &Fault| {
            !matches!(fault.what, What::Disk(_) | What::LossForGood(_) | What::RemoveCs { .. })
        };
        plan.faults.retain(is_kept);
        plan.faults.iter_mut().for_each(|fault| fault.what.spare_all_but(bad + 1));
        for _ in 0..rng.between(2, 5) {
            let what = match kind {
                BadDisk::RotsLikeAll => What::Replica(ReplicaFault::RotEverywhere),
                _ => untrusted(&mut rng),
            };
            // From a few writes to seconds.
            let lasts = Duration::from_millis(rng.between(1, 14).pow(3));
            let at = Duration::from_millis(rng.below((chaos - lasts.min(chaos / 2)).as_millis() as u64));
            plan.faults.push(Fault { at, lasts, what });
        }
        plan.faults.sort_by_key(|fault| fault.at);
        plan
    }
}

fn untrusted(rng: &mut Rng) -> What {
    let blackout = rng.one_in(2);
    What::Replica(match rng.below(10) {
        0..=4 => ReplicaFault::RollBack { file: None, blackout },
        5 => ReplicaFault::RollBack { file: Some(FILES[rng.below(FILES.len() as u64) as usize]), blackout },
        6 => ReplicaFault::LostWrites("data"),
        7 => ReplicaFault::LostWrites(FILES[rng.below(FILES.len() as u64) as usize]),
        8 => ReplicaFault::JournalRot,
        _ => return What::Disk(*rng.pick(&[DiskFault::Rot(100), DiskFault::Misdirected, DiskFault::MapRot])),
    })
}

/// What the disks of a server's shards would hold after a loss of power.
#[derive(Clone)]
pub struct Snapshot(Vec<VirtualDisk>);

impl Cluster {
    pub fn snapshot_bad_disk(&mut self) -> Snapshot {
        let mut rng = self.world.rng().fork();
        let of_host = |host| {
            let mut disk = self.world.disk(host).clone();
            disk.crash(CrashKind::Power, &mut rng);
            disk.clear_faults();
            disk
        };
        let hosts = self.shape.bad_disk.map_or_else(Vec::new, |(n, _)| self.cs[n].hosts.clone());
        Snapshot(hosts.into_iter().map(of_host).collect())
    }

    /// Its server must be down.
    pub fn roll_back(&mut self, Snapshot(old): Snapshot, file: Option<&str>) {
        for (shard, (host, old)) in self.bad_hosts().into_iter().zip(old).enumerate() {
            let disk = self.world.disk(host);
            let Some(path) = file.map(|file| format!("shard{shard}/{file}")) else {
                *disk = old;
                continue;
            };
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

    pub fn lose_writes(&mut self, file: &str) {
        for host in self.bad_hosts() {
            self.world
                .disk(host)
                .fault(FaultRule::next(FaultOn::Write, &format!("/{file}"), FaultEffect::Lost).times(3));
        }
    }

    /// Damages about one in fifty pages of the journals on the bad disk.
    pub fn rot_journal(&mut self) {
        let mut rng = self.world.rng().fork();
        for (shard, host) in self.bad_hosts().into_iter().enumerate() {
            let (path, disk) = (format!("shard{shard}/journal"), self.world.disk(host));
            for page in disk.pages_of(&path) {
                if rng.one_in(50) {
                    disk.flip_bit(&path, page * BLOCK_BYTES as u64 + rng.below(64), 3);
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

    /// The server whose disk may do anything.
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
