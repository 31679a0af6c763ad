//! What the operations of a run have cost: CPU time, and requests to disks.

use crate::cpu::{MachineTime, Meter, Watched, role};
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Disks that never rest are awaited for this many times the rest that would end the wait.
const MAX_RESTS: u32 = 24;
const BLOCK_DEVICES: &str = "/sys/class/block";
const SECTOR_BYTES: u64 = 512;

#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Costs {
    /// By role; `host` is all that this machine did, with the guests and the kernel.
    pub cpu_us_per_op: BTreeMap<String, f64>,
    /// Only with `--disks`. The kernel counts flushes as writes.
    pub disk_reads_per_op: Option<f64>,
    pub disk_writes_per_op: Option<f64>,
    pub disk_written_bytes_per_op: Option<f64>,
    pub strangers_percent: f64,
    /// The percent of the run for which a block device outside `--disks` was flushing. That stops the loop devices on it.
    pub other_flushes_percent: f64,
}

/// A block device of this host.
pub struct Disk(PathBuf);

impl Disk {
    pub fn named(text: &str) -> Result<Disk, String> {
        let real = Path::new(text).canonicalize().unwrap_or(text.into());
        let disk = Disk(Path::new(BLOCK_DEVICES).join(real.file_name().unwrap_or_default()).join("stat"));
        disk.requests()
            .map(|_| disk)
            .ok_or_else(|| format!("--disks: this host has no block device '{text}'"))
    }

    /// Reads, writes, and bytes written.
    fn requests(&self) -> Option<[u64; 3]> {
        let text = std::fs::read_to_string(&self.0).ok()?;
        let field = |at| text.split_whitespace().nth(at)?.parse::<u64>().ok();
        Some([field(0)?, field(4)?, field(6)? * SECTOR_BYTES])
    }
}

fn requests(disks: &[Disk]) -> [u64; 3] {
    disks.iter().filter_map(Disk::requests).fold([0; 3], |sum, of| std::array::from_fn(|at| sum[at] + of[at]))
}

/// The time that each block device of this host, except these, has spent on flushes.
fn flush_times(except: &[Disk]) -> BTreeMap<PathBuf, Duration> {
    let all = std::fs::read_dir(BLOCK_DEVICES).into_iter().flatten().flatten();
    let others =
        all.map(|entry| entry.path().join("stat")).filter(|path| except.iter().all(|disk| disk.0 != *path));
    let with_time = |path: PathBuf| {
        let millis = std::fs::read_to_string(&path).ok()?.split_whitespace().nth(16)?.parse().ok()?;
        Some((path, Duration::from_millis(millis)))
    };
    others.filter_map(with_time).collect()
}

pub struct Counter<'a> {
    meter: Meter,
    machine: Option<MachineTime>,
    disks: &'a [Disk],
    requests: [u64; 3],
    began: Instant,
    flush_times: BTreeMap<PathBuf, Duration>,
}

impl<'a> Counter<'a> {
    pub fn start(watched: &[Watched], disks: &'a [Disk]) -> Counter<'a> {
        Counter {
            meter: Meter::start(watched),
            machine: MachineTime::now(),
            disks,
            requests: requests(disks),
            began: Instant::now(),
            flush_times: flush_times(disks),
        }
    }

    /// It waits until the disks have written nothing for the time `rest`.
    pub fn stop(self, operations: u64, rest: Duration) -> Costs {
        let (used, per_op) = (self.meter.stop(), |amount: f64| amount / operations.max(1) as f64);
        let host = self
            .machine
            .zip(MachineTime::now())
            .map(|(before, after)| ("host".into(), after.busy - before.busy));
        let mut cpu_us_per_op = BTreeMap::new();
        for (name, time) in used.watched.into_iter().chain(host) {
            *cpu_us_per_op.entry(role(&name).to_string()).or_default() += per_op(time.as_secs_f64() * 1e6);
        }
        let since_start = |(path, time): (PathBuf, Duration)| time.checked_sub(*self.flush_times.get(&path)?);
        let flushing = flush_times(self.disks).into_iter().filter_map(since_start).max().unwrap_or_default();
        let other_flushes_percent = 100.0 * flushing.div_duration_f64(self.began.elapsed());
        let (began, mut last) = (Instant::now(), (Instant::now(), requests(self.disks)));
        while !self.disks.is_empty() && last.0.elapsed() < rest && began.elapsed() < rest * MAX_RESTS {
            std::thread::sleep(rest / 10);
            // A few requests are those of an idle server or file system.
            if requests(self.disks)[1] > last.1[1] + 16 * self.disks.len() as u64 {
                last = (Instant::now(), requests(self.disks));
            }
        }
        let [disk_reads_per_op, disk_writes_per_op, disk_written_bytes_per_op] = [0, 1, 2].map(|kind| {
            (!self.disks.is_empty())
                .then(|| per_op(requests(self.disks)[kind].saturating_sub(self.requests[kind]) as f64))
        });
        Costs {
            cpu_us_per_op,
            disk_reads_per_op,
            disk_writes_per_op,
            disk_written_bytes_per_op,
            strangers_percent: used.strangers_percent,
            other_flushes_percent,
        }
    }
}
