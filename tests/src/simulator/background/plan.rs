//! The plans of runs of background work: a cluster of unequal servers and chunks, and a few changes to it.

use super::disks::{CHUNK_EXTENTS, shape};
use super::scenarios::REST;
use crate::simulator::plan::{Fault, Plan, What};
use shards::sim::Rng;
use std::time::Duration;

/// Longer than the master leaves a server alone whose chunks could not move.
const LONG_REST: Duration = Duration::from_secs(70);

/// In extents. A smaller store has no reserve, in which a discard could write the header of an overlay.
const SMALLEST_SERVER: u64 = 64;

/// Disks are numbered modulo their count.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Change {
    AddServer {
        extents: u64,
    },
    Drain(usize),
    Lose(usize),
    Restart(usize),
    NewMaster,
    Encode(usize, &'static str),
    /// Discards all but the first extents of each chunk.
    Trim {
        disk: usize,
        kept: usize,
    },
    /// Writes the first extents of each chunk.
    Overwrite {
        disk: usize,
        extents: usize,
    },
    Snapshot(usize),
    /// The oldest of each disk.
    DeleteSnapshots,
    Clone(usize),
}

impl Change {
    pub fn name(&self) -> &'static str {
        match self {
            Change::AddServer { .. } => "new server",
            Change::Drain(_) => "rm-cs",
            Change::Lose(_) => "loss for good",
            Change::Restart(_) => "power loss",
            Change::NewMaster => "new master",
            Change::Encode(..) => "encoding",
            Change::Trim { .. } => "trim",
            Change::Overwrite { .. } => "overwrite",
            Change::Snapshot(_) => "snapshot",
            Change::DeleteSnapshots => "deleted snapshots",
            Change::Clone(_) => "clone",
        }
    }
}

#[derive(Debug)]
pub struct DiskShape {
    /// The extents that each chunk holds.
    pub chunks: Vec<usize>,
    pub snapshots: u64,
    pub clones: u64,
    pub encoding: &'static str,
}

/// The cluster before the changes.
#[derive(Debug)]
pub struct Start {
    /// The extents that each can hold.
    pub servers: Vec<u64>,
    pub disks: Vec<DiskShape>,
    pub max_forks: u64,
    /// How long the jobs must rest in the end.
    pub rest: Duration,
}

/// Each leaves one server to spare.
fn encoding(rng: &mut Rng, servers: usize) -> &'static str {
    const ALL: [&str; 5] = ["none", "2+1", "2+2", "3+2", "4+2"];
    ALL[rng.below(ALL.len().min(servers - 2) as u64) as usize]
}

impl Start {
    pub fn of_seed(seed: u64) -> Start {
        let rng = &mut Rng::new(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x6a6f_6273);
        let (count, is_coded) = (*rng.pick(&[4, 4, 5, 5, 6, 7]), !rng.one_in(3));
        let disk = |rng: &mut Rng| {
            let sizes: &[usize] = if rng.one_in(2) { &[CHUNK_EXTENTS] } else { &[1, 1, 2, 5, CHUNK_EXTENTS] };
            DiskShape {
                chunks: (0..rng.between(1, 4)).map(|_| *rng.pick(sizes)).collect(),
                snapshots: *rng.pick(&[0, 0, 1, 3]),
                clones: *rng.pick(&[0, 0, 0, 1, 4]),
                encoding: if is_coded { encoding(rng, count) } else { "none" },
            }
        };
        let disks: Vec<DiskShape> = (0..rng.between(4, 8)).map(|_| disk(rng)).collect();
        let extents =
            |disk: &DiskShape| disk.chunks.iter().sum::<usize>() as u64 + disk.snapshots + disk.clones;
        let replicated: u64 = 3 * disks.iter().map(extents).sum::<u64>();
        let percent_full = *rng.pick(&[20, 45, 70, 85]);
        let weights: &[u64] = if rng.one_in(3) { &[2] } else { &[2, 2, 3, 6] };
        let weights: Vec<u64> = (0..count).map(|_| *rng.pick(weights)).collect();
        let share = |weight: &u64| replicated * 100 / percent_full * weight / weights.iter().sum::<u64>();
        Start {
            servers: weights.iter().map(|weight| share(weight).max(SMALLEST_SERVER)).collect(),
            disks,
            max_forks: *rng.pick(&[2, 16]),
            rest: if rng.one_in(8) { LONG_REST } else { REST },
        }
    }
}

impl Plan {
    pub fn of_background(seed: u64) -> Plan {
        let Start { servers, .. } = Start::of_seed(seed);
        let rng = &mut Rng::new(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x6368_616e);
        // Only one server ever fails or leaves, which every encoding survives.
        let (victim, mut is_gone) = (rng.below(servers.len() as u64) as usize, false);
        let mut at = Duration::ZERO;
        let mut fault = |rng: &mut Rng| {
            let disk = rng.below(64) as usize;
            let change = match rng.below(14) {
                0..=1 if !is_gone => Change::Drain(victim),
                2 if !is_gone => Change::Lose(victim),
                3 if !is_gone => Change::Restart(victim),
                0..=4 => Change::AddServer { extents: *rng.pick(&servers) * rng.between(1, 2) },
                5 => Change::NewMaster,
                6..=8 => Change::Encode(disk, encoding(rng, servers.len())),
                9 => Change::Trim { disk, kept: *rng.pick(&[0, 1, 8]) },
                10 => Change::Overwrite { disk, extents: *rng.pick(&[2, 6, 12]) },
                11 => Change::Snapshot(disk),
                12 => Change::DeleteSnapshots,
                _ => Change::Clone(disk),
            };
            is_gone |= matches!(change, Change::Drain(_) | Change::Lose(_));
            at += Duration::from_millis(*rng.pick(&[0, 50, 1000, 4000]));
            Fault { at, lasts: Duration::ZERO, what: What::Change(change) }
        };
        let faults = (0..rng.between(1, 4)).map(|_| fault(rng)).collect();
        Plan { seed, shape: shape(if rng.one_in(8) { 3 } else { 1 }, servers.len()), faults, images: None }
    }
}
