//! The master's jobs: their check, and short runs that give them work ([`super::Options::background`]).
//!
//! | file | subject |
//! |---|---|
//! | `check` | the jobs come to rest, at a bounded cost. Every run and every scenario ends with it |
//! | `needs` | the cost that a run needs |
//! | `disks` | disks with clones and snapshots, on servers of given sizes |
//! | `plan` | what a seed means |
//! | `scenarios` | clusters in which the jobs are tempted to loop, to fill the servers, or not to start |

mod check;
mod disks;
mod needs;
mod plan;
pub(super) mod scenarios;

pub(super) use check::{JobCheck, with_job_check};
pub use plan::Change;

use super::cluster::Cluster;
use super::plan::{Place, Plan, What};
use super::{Options, Report};
use disks::{CHUNK_EXTENTS, Disk, unless_full};
use plan::Start;
use scenarios::REST;
use shards::Timestamp;
use shards::sim::{CrashKind, Rng};
use std::time::Duration;
use wire::extents::EXTENT_BYTES;
use wire::mds_api::MdsRequest;

const GUEST_PAUSE: Duration = Duration::from_millis(25);
/// While no job runs, the guest writes after one of so many pauses.
const IDLE_PAUSES: u64 = 80;
/// The guest goes on for so long after the last change, and twice as long until a lost server is declared offline.
const AFTERMATH: Duration = Duration::from_secs(4);

struct Run<'a> {
    cluster: &'a mut Cluster,
    disks: Vec<Disk>,
    rng: Rng,
    report: Report,
}

impl Run<'_> {
    fn write(&mut self, disk: usize, first: usize, extents: usize) -> Result<(), String> {
        let byte = self.rng.between(1, 255) as u8;
        match self.disks[disk].try_write(self.cluster, first..first + extents, byte)? {
            true => self.report.done_ops += 1,
            false => self.report.failed_ops += 1,
        }
        Ok(())
    }

    fn write_anywhere(&mut self, disk: usize) -> Result<(), String> {
        let first = self.rng.below(self.disks[disk].extents() as u64) as usize;
        self.write(disk, first, 1)
    }

    fn create_disks(&mut self, start: &Start) -> Result<(), String> {
        for (n, shape) in start.disks.iter().enumerate() {
            let disk = self.disks.len();
            self.disks.push(Disk::new(self.cluster, &format!("disk{n}"), shape.chunks.len())?);
            for (nth, extents) in shape.chunks.iter().enumerate() {
                self.write(disk, nth * CHUNK_EXTENTS, *extents)?;
            }
            for _ in 0..shape.snapshots {
                self.disks[disk].snapshot(self.cluster)?;
                self.write_anywhere(disk)?;
            }
            (0..shape.clones).try_for_each(|_| self.clone_disk(disk))?;
            self.disks[disk].set_encoding(self.cluster, shape.encoding)?;
        }
        Ok(())
    }

    fn clone_disk(&mut self, disk: usize) -> Result<(), String> {
        let clone = self.disks[disk].clone_as(self.cluster, &format!("clone{}", self.disks.len()))?;
        self.disks.push(clone);
        self.write_anywhere(self.disks.len() - 1)
    }

    /// The guest writes little, so that the changes decide what is needed, and mostly while a job runs.
    fn work_until(&mut self, until: Timestamp) -> Result<(), String> {
        while self.cluster.world.now() < until {
            self.cluster.run_for(GUEST_PAUSE)?;
            if self.rng.one_in(if self.cluster.jobs.is_busy() { 4 } else { IDLE_PAUSES }) {
                let disk = self.rng.below(self.disks.len() as u64) as usize;
                self.write_anywhere(disk)?;
            }
        }
        Ok(())
    }

    fn change(&mut self, change: Change) -> Result<(), String> {
        let cluster = &mut *self.cluster;
        cluster.world.note(|_| format!("{change:?}"));
        let count = self.disks.len();
        match change {
            Change::AddServer { extents } => cluster.add_cs(extents * EXTENT_BYTES)?,
            Change::Drain(n) => cluster.remove_cs(n, false),
            Change::Lose(n) => cluster.lose(n),
            Change::Restart(n) => {
                cluster.crash(Place::Cs(n), CrashKind::Power);
                cluster.start(Place::Cs(n));
            }
            Change::NewMaster => cluster.restart_master()?,
            Change::Encode(disk, encoding) => self.disks[disk % count].set_encoding(cluster, encoding)?,
            Change::Trim { disk, kept } => {
                let disk = &mut self.disks[disk % count];
                for first in (0..disk.extents()).step_by(CHUNK_EXTENTS) {
                    unless_full(disk.discard(cluster, first + kept..first + CHUNK_EXTENTS))?;
                }
            }
            Change::Overwrite { disk, extents } => {
                for first in (0..self.disks[disk % count].extents()).step_by(CHUNK_EXTENTS) {
                    self.write(disk % count, first, extents)?;
                }
            }
            Change::Snapshot(disk) => self.disks[disk % count].snapshot(cluster)?,
            Change::DeleteSnapshots => {
                self.disks.iter_mut().try_for_each(|disk| disk.delete_oldest_snapshot(cluster))?;
            }
            Change::Clone(disk) => self.clone_disk(disk % count)?,
        }
        Ok(())
    }

    /// A drain that the master has accepted must end, unless guests or a loss have taken its space.
    fn drains_have_ended(&mut self) -> Result<(), String> {
        let stat = self.cluster.stat()?;
        let has_room = |cs: &wire::mds_api::CsInfo| cs.free_bytes > cs.total_bytes / 5;
        match stat.cs.iter().find(|cs| cs.draining) {
            Some(cs) if stat.cs.iter().all(has_room) && self.cluster.lost.is_empty() => {
                let removal = self.cluster.ask(MdsRequest::RemoveCs { cs: cs.cs, force: false });
                removal.map_or(Ok(()), |_| Err(format!("CS#{} is still being removed, at rest", cs.cs)))
            }
            _ => Ok(()),
        }
    }
}

/// Brings the cluster of a seed to rest, makes the changes that the options choose, and checks what follows.
pub(super) fn play(cluster: &mut Cluster, plan: &Plan, options: &Options) -> Result<Report, String> {
    let start = Start::of_seed(plan.seed);
    cluster.world.note(|_| format!("{start:?}"));
    cluster.set_up_sized(&start.servers)?;
    cluster.configure("mds.alloc.max_forks", start.max_forks)?;
    let rng = cluster.world.rng().fork();
    let mut run = Run { cluster, disks: Vec::new(), rng, report: Report::default() };
    run.create_disks(&start)?;
    run.cluster.jobs_end_and_rest(REST / 2)?;

    let began = run.cluster.world.now();
    for (_, fault) in plan.chosen(options) {
        let What::Change(change) = fault.what else { unreachable!("{fault} is no change") };
        run.work_until(began.after(fault.at))?;
        *run.report.faults.entry(change.name()).or_default() += 1;
        run.change(change)?;
    }
    let aftermath = if run.cluster.lost.is_empty() { AFTERMATH } else { 2 * AFTERMATH };
    run.work_until(run.cluster.world.now().after(aftermath))?;
    run.cluster.jobs_end_and_rest(start.rest)?;
    run.drains_have_ended()?;

    let Run { cluster, disks, mut report, .. } = run;
    disks.iter().try_for_each(|disk| disk.verify(cluster))?;
    cluster.report_coding(&mut report);
    (report.trace, report.events) = (cluster.world.trace(), cluster.world.events());
    report.filled = cluster.filled();
    report.virtual_ms = cluster.world.now().since(Timestamp(0)).as_millis() as u64;
    Ok(report)
}
