//! The plans of coding runs, and the encoding that a share of the other plans get.
//!
//! A plan stays within what the product promises: it destroys at most M servers or the blocks of M, or it has one bad
//! disk, or it removes one server. Faults that destroy nothing come on top.

use super::faults::{Strike, Trap, Victim};
use crate::simulator::bad_replicas::{self, ReplicaFault};
use crate::simulator::plan::{self, BadDisk, CHAIN_FROM_BYTES, DiskFault, DiskKind, Fault, NetKind, Place};
use crate::simulator::plan::{Plan, Shape, What};
use engine::JobStep;
use shards::sim::Rng;
use std::ops::Range;
use std::time::Duration;
use wire::BLOCK_BYTES;
use wire::coding::{EXTENT_BLOCKS, Encoding};

/// Those from which seeds draw. The encodings for few hosts have scenarios of their own.
const ENCODINGS: [Encoding; 6] = [
    Encoding { data: 2, parity: 1 },
    Encoding { data: 2, parity: 2 },
    Encoding { data: 3, parity: 2 },
    Encoding { data: 4, parity: 2 },
    Encoding { data: 8, parity: 2 },
    Encoding { data: 8, parity: 3 },
];

pub(super) const CHAOS: Duration = Duration::from_millis(3000);
/// A loss waits this long for its step. No other fault hits a chunk server before then.
const LOSS_WITHIN: Duration = Duration::from_millis(1200);
/// One in so many of the other plans has an encoding, if its servers allow that.
const CODED_PLANS: u64 = 8;

/// The steps of jobs that a fault can wait for.
#[rustfmt::skip]
pub const STEPS: &[JobStep] = &[
    ("seal", "list"), ("seal", "read"), ("seal", "write"), ("seal", "table"), ("seal", "verify"), ("seal", "end"),
    ("attach", "table"), ("attach", "sums"), ("attach", "header"), ("attach", "read"), ("attach", "gather"),
    ("attach", "write"), ("attach", "list"), ("attach", "end"),
    ("thaw", "table"), ("thaw", "sums"), ("thaw", "read"), ("thaw", "gather"), ("thaw", "write"), ("thaw", "header"),
    ("thaw", "list"), ("thaw", "end"), ("thaw", "look"), ("thaw", "compare"), ("thaw", "share"),
    ("rebase", "table"), ("rebase", "look"), ("rebase", "compare"), ("rebase", "copy"), ("rebase", "sums"),
    ("rebase", "header"), ("rebase", "read"), ("rebase", "gather"), ("rebase", "write"), ("rebase", "list"),
    ("rebase", "end"),
    ("rebuild", "sums"), ("rebuild", "table"), ("rebuild", "read"), ("rebuild", "gather"), ("rebuild", "write"),
    ("rebuild", "verify"), ("rebuild", "end"),
];

const STRIKES: [Strike; 5] =
    [Strike::Kill, Strike::PowerLoss, Strike::PowerLoss, Strike::Isolation, Strike::Pause];

/// What follows the checks of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ending {
    Nothing,
    /// M+1 fragments of each base lose their blocks.
    TooManyLost,
    /// The metadata is restored from a copy that is older than all bases.
    Recovery,
}

/// The files of a coding run, and what is done to them.
#[derive(Clone, PartialEq, Debug)]
pub struct Images {
    /// The blocks of a file that are used.
    pub areas: Vec<Range<u32>>,
    /// The administrator switches between the encoding of the shape, this one, and none.
    pub other: Encoding,
    pub is_compressed: bool,
    /// The first image is coded before the clients begin.
    pub is_sealed_first: bool,
    /// One in so many operations of a writer is a change.
    pub changes_one_in: usize,
    pub idle_s: u64,
    pub offline_ms: u64,
    /// When all metadata servers lose power, and `recover-mds --force` follows.
    pub quorum_lost_at: Option<Duration>,
    pub ending: Ending,
}

#[derive(Clone, Copy, PartialEq)]
enum Harm {
    None,
    ServersLost,
    BlocksLost,
    Removal,
    Disk(BadDisk),
}

/// Few blocks, so that a run is cheap. Spread over many extents, they make an overlay that outlasts some writes.
fn areas(rng: &mut Rng, chunk_blocks: u32) -> Vec<Range<u32>> {
    let mut between = |low: u32, high: u32| rng.between(low.into(), high.into()) as u32;
    let mut areas = match between(0, 3) {
        // Several rows of cells.
        _ if chunk_blocks > 256 => vec![0..2, 254..258, 511..514, 768..770],
        0..=1 => (0..between(5, 10)).map(|nth| nth * EXTENT_BLOCKS..nth * EXTENT_BLOCKS + 2).collect(),
        2 => vec![0..between(1, 4), 14..between(17, 24)],
        _ => Vec::from_iter(std::iter::once(0..between(2, 20))),
    };
    if between(0, 2) == 0 {
        areas.push(chunk_blocks..chunk_blocks + between(1, 6));
    }
    areas
}

/// Whether a fault could hit a chunk server before the loss of others.
fn hits_chunk_servers(what: &What) -> bool {
    let is_cs = |place: &Place| matches!(place, Place::Cs(_));
    match what {
        What::Kill(p) | What::PowerLoss(p) | What::Isolation(p) | What::Pause(p) => is_cs(p),
        What::Cut(a, b) | What::OneWay(a, b) | What::Resets(a, b) => is_cs(a) || is_cs(b),
        // Only a loss leads to these steps.
        What::AtStep(Trap { step: ("rebuild", step), .. }) => ["sums", "end"].contains(step),
        _ => true,
    }
}

fn trap(rng: &mut Rng, shape: &Shape, jobs: &[&str], strike: Strike, within: Duration) -> Trap {
    let steps: Vec<JobStep> = STEPS.iter().copied().filter(|(job, _)| jobs.contains(job)).collect();
    let other = rng.below(shape.cs as u64) as usize;
    let victims = [Victim::Worker, Victim::Worker, Victim::Server(other), Victim::Master, Victim::Servers];
    // From before its requests have left until after they are durable.
    let delay = Duration::from_micros(rng.below(12).pow(3));
    Trap { step: *rng.pick(&steps), delay, within, victim: *rng.pick(&victims), strike }
}

fn disk_fault(rng: &mut Rng, bad: BadDisk) -> What {
    let blackout = rng.one_in(3);
    match (bad, rng.below(6)) {
        (BadDisk::Untrusted, 0) => What::Replica(bad_replicas::lie("journal", blackout, rng)),
        (BadDisk::Untrusted, 1) => What::Replica(bad_replicas::lie("data", blackout, rng)),
        (BadDisk::Untrusted, 2) => What::Disk(DiskFault::MapRot),
        (BadDisk::Untrusted, _) => What::Replica(ReplicaFault::RollBack { file: None, blackout }),
        (BadDisk::Lies, 0..=1) => What::Disk(DiskFault::Rot(100)),
        _ => What::Disk(plan::disk_fault(rng, bad)),
    }
}

impl Plan {
    pub fn of_coding(seed: u64) -> Plan {
        let rng = &mut Rng::new(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x636f_6465);
        let encoding = ENCODINGS[*rng.pick(&[0, 0, 0, 1, 1, 1, 2, 2, 3])];
        let fits = |other: &Encoding| other.fragments() <= encoding.fragments();
        let other = *rng.pick(&Vec::from_iter(ENCODINGS.into_iter().filter(fits)));
        let harm = match rng.below(16) {
            0..=1 => Harm::None,
            2..=6 => Harm::ServersLost,
            7..=9 => Harm::BlocksLost,
            10..=11 => Harm::Removal,
            12 => Harm::Disk(BadDisk::Refuses),
            13 => Harm::Disk(BadDisk::Lies),
            _ => Harm::Disk(BadDisk::Untrusted),
        };
        let other =
            if harm == Harm::ServersLost && other.parity < encoding.parity { encoding } else { other };
        let shape = Shape {
            mds: if rng.one_in(4) { 3 } else { 1 },
            cs: encoding.fragments() + 1,
            shards: if rng.one_in(10) { 2 } else { 1 },
            clients: 2,
            lanes: (!rng.one_in(6)).then(|| rng.between(1, 3) as usize),
            files: 1,
            disks: if rng.one_in(6) { DiskKind::Hard } else { DiskKind::Ssd },
            net: if rng.one_in(6) { NetKind::Slow } else { NetKind::Fast },
            bad_disk: if let Harm::Disk(bad) = harm { Some((0, bad)) } else { None },
            chain_from_bytes: *rng.pick(&CHAIN_FROM_BYTES),
            encoding: Some(encoding),
            chunk_bytes: if rng.one_in(40) { 4 << 20 } else { 1 << 20 },
            ..plan::shape(rng, false)
        };
        let mut images = Images {
            areas: areas(rng, (shape.chunk_bytes / BLOCK_BYTES as u64) as u32),
            other,
            is_compressed: seed.is_multiple_of(3),
            is_sealed_first: !rng.one_in(3),
            changes_one_in: *rng.pick(&[2, 2, 4, 10]),
            idle_s: u64::from(rng.one_in(4)),
            offline_ms: *rng.pick(&[1000, 1000, 3000]),
            quorum_lost_at: None,
            ending: match rng.below(16) {
                0 => Ending::TooManyLost,
                1 => Ending::Recovery,
                _ => Ending::Nothing,
            },
        };

        let mut faults = Vec::new();
        let timed = |rng: &mut Rng, before_ms: u64, what: What| {
            let (at, lasts) = (rng.below(before_ms), rng.between(1, 40).pow(2));
            Fault { at: Duration::from_millis(at), lasts: Duration::from_millis(lasts), what }
        };
        let chaos_ms = CHAOS.as_millis() as u64;
        for _ in 0..rng.below(4) {
            let what = plan::passing_fault(rng, &shape);
            faults.push(timed(rng, chaos_ms, what));
        }
        let rebuilds = matches!(harm, Harm::ServersLost | Harm::BlocksLost | Harm::Removal);
        let jobs = &["seal", "attach", "thaw", "rebase", "rebuild"][..4 + usize::from(rebuilds)];
        for _ in 0..rng.between(1, 3) {
            let strike = *rng.pick(&STRIKES);
            let (what, before_ms) =
                (What::AtStep(trap(rng, &shape, jobs, strike, CHAOS)), *rng.pick(&[1, 1000]));
            faults.push(timed(rng, before_ms, what));
        }
        if rebuilds {
            let strike = *rng.pick(&STRIKES);
            let what = What::AtStep(trap(rng, &shape, &["rebuild"], strike, CHAOS));
            faults.push(timed(rng, 1, what));
        }
        match harm {
            Harm::None => {}
            Harm::ServersLost => {
                let strike = Strike::Loss(encoding.parity.into());
                let what = What::AtStep(trap(rng, &shape, &jobs[..4], strike, LOSS_WITHIN));
                let loss = timed(rng, 500, what);
                for fault in faults.iter_mut().filter(|fault| hits_chunk_servers(&fault.what)) {
                    fault.at = loss.at + LOSS_WITHIN + Duration::from_millis(10) + fault.at / 3;
                }
                faults.push(loss);
            }
            Harm::BlocksLost => {
                for _ in 0..rng.between(2, 5) {
                    let server = rng.below(encoding.parity.min(other.parity).into()) as usize;
                    let what = match rng.one_in(3) {
                        true => What::FragmentsLoseBlocks(server),
                        false => What::AtStep(trap(rng, &shape, &jobs[1..], Strike::Holes(server), CHAOS)),
                    };
                    faults.push(timed(rng, chaos_ms / 2, what));
                }
            }
            Harm::Removal => {
                let what = match (rng.below(shape.cs as u64) as usize, rng.below(5)) {
                    (cs, 0) => What::KeepCs(cs),
                    (cs, n) => What::RemoveCs { cs, force: n == 1 },
                };
                faults.push(timed(rng, chaos_ms * 2 / 3, what));
            }
            Harm::Disk(bad) => {
                if bad.is_silent() {
                    faults.iter_mut().for_each(|fault| fault.what.spare_all_but(1));
                }
                for _ in 0..rng.between(1, 3) {
                    let what = disk_fault(rng, bad);
                    faults.push(timed(rng, chaos_ms * 2 / 3, what));
                }
            }
        }
        if matches!(harm, Harm::None | Harm::BlocksLost) && images.ending == Ending::Nothing && rng.one_in(4)
        {
            images.quorum_lost_at = Some(Duration::from_millis(rng.below(chaos_ms / 2)));
        }
        faults.sort_by_key(|fault| fault.at);
        Plan { seed, shape, faults, images: Some(images) }
    }

    /// Gives some plans an encoding that survives their faults, and changes nothing else.
    pub(in crate::simulator) fn choose_encoding(&mut self, is_certain: bool) {
        let mut rng = Rng::new(self.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x656e_636f);
        // A removal may be complete before it is cancelled.
        let removes =
            |fault: &Fault, n| matches!(fault.what, What::RemoveCs { cs, .. } | What::KeepCs(cs) if cs == n);
        let is_removed = |n: &usize| self.faults.iter().any(|fault| removes(fault, *n));
        let removed = (0..self.shape.cs).filter(is_removed).count();
        let fits = |encoding: &Encoding| {
            encoding.fragments() <= self.shape.cs - removed
                && (encoding.parity == 2
                    || encoding.parity == 1 && (removed == 0 || self.shape.bad_disk.is_none()))
        };
        let fitting = Vec::from_iter(ENCODINGS.into_iter().filter(fits));
        // Rot on all servers spares a replica of each block, but not K fragments of each row.
        let rots = matches!(self.shape.bad_disk, Some((_, BadDisk::RotsLikeAll)));
        if (rng.one_in(CODED_PLANS) || is_certain) && !rots && !fitting.is_empty() {
            self.shape.encoding = Some(*rng.pick(&fitting));
        }
    }
}
