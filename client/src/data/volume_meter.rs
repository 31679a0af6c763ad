//! The counters of each volume, as a front end sees its requests: from their submission to a lane to their completion.

use super::meter::Loads;
use super::request::{Op, Request};
use super::table::Table;
use crate::call::Stats;
use ::metrics::{Figures, Histogram};
use shards::numbers::ByNumber;
use shards::{Io, Timestamp};
use std::time::Duration;
use wire::mds_api::{DelayCause, SlowRequest};
use wire::usage::FileCounts;
use wire::{FileId, Work};

/// The requests of a volume that have ended in some time. Discards count as writes without bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct VolumeCounts {
    pub requests: FileCounts,
    pub errors: u64,
    pub read_times: Histogram,
    pub write_times: Histogram,
    /// The time in which at least one request waited for the file's limits.
    pub throttled: Duration,
    pub slowest: Option<SlowRequest>,
}

impl VolumeCounts {
    pub fn add(&mut self, other: &VolumeCounts) {
        self.requests.add(&other.requests);
        self.errors += other.errors;
        self.read_times.add(&other.read_times);
        self.write_times.add(&other.write_times);
        self.throttled += other.throttled;
        self.slowest = self.slowest.into_iter().chain(other.slowest).max_by_key(|request| request.took_us);
    }

    /// Adds these counts as the totals of the volume with these labels.
    pub fn add_to_figures(&self, of: &[(&'static str, &str)], f: &mut Figures) {
        f.counter("volume_reads", "Reads of the guest", of, self.requests.reads);
        f.counter("volume_writes", "Writes and discards of the guest", of, self.requests.writes);
        f.counter("volume_read_bytes", "Bytes that the guest read", of, self.requests.read_bytes);
        f.counter("volume_written_bytes", "Bytes that the guest wrote", of, self.requests.write_bytes);
        f.counter("volume_errors", "Requests that failed", of, self.errors);
        f.times("volume_read_seconds", "Reads of the guest", of, &self.read_times);
        f.times("volume_write_seconds", "Writes and discards, until they are durable", of, &self.write_times);
        f.total_seconds(
            "volume_throttled_seconds",
            "Time in which requests waited for limits",
            of,
            self.throttled,
        );
    }

    #[inline(always)]
    fn count(&mut self, io: &dyn Io, request: Submitted, now: Timestamp, cause: DelayCause, is_ok: bool) {
        let Submitted { work, offset_bytes, length_bytes, at, .. } = request;
        let took_us = now.0.saturating_sub(at.0) / 1000;
        let bytes = if is_ok && work != Work::Discard { length_bytes } else { 0 };
        if work == Work::Read {
            self.requests.reads += 1;
            self.requests.read_bytes += bytes;
            self.read_times.took_us(took_us);
        } else {
            self.requests.writes += 1;
            self.requests.write_bytes += bytes;
            self.write_times.took_us(took_us);
        }
        self.errors += u64::from(!is_ok);
        if self.slowest.as_ref().is_none_or(|slowest| slowest.took_us < took_us) {
            let ended_ms = io.wall_ms();
            self.slowest = Some(SlowRequest { ended_ms, work, offset_bytes, length_bytes, took_us, cause });
        }
    }
}

#[derive(Clone, Copy)]
pub(super) struct Submitted {
    pub file: FileId,
    pub work: Work,
    pub offset_bytes: u64,
    pub length_bytes: u64,
    pub at: Timestamp,
}

impl Submitted {
    /// `None` for a request that is not counted.
    pub fn of(op: &Op, at: Timestamp) -> Option<Submitted> {
        let (work, offset_bytes, length_bytes) = match op.request {
            Request::Read { offset, len } => (Work::Read, offset, len as u64),
            Request::Write { offset, ref data } => (Work::Write, offset, data.len() as u64),
            Request::Zero { offset, len } => (Work::Discard, offset, len),
            Request::Flush | Request::Seek { .. } => return None,
        };
        Some(Submitted { file: op.handle.file, work, offset_bytes, length_bytes, at })
    }
}

/// Of one lane. A request is counted once, and the statistics of the client, the loads of files and the counts of volumes
/// are derived when one of them is taken. The tables keep their memory.
#[derive(Default)]
pub(super) struct VolumeMeter {
    /// Requests that the lane has begun itself, and that are not yet in the sums below.
    recent: Table<FileId, VolumeCounts>,
    stats: Stats,
    loads: Loads,
    volumes: ByNumber<FileId, VolumeCounts>,
}

impl VolumeMeter {
    /// A request that the lane has begun has ended.
    #[inline(always)]
    pub fn served(
        &mut self,
        io: &dyn Io,
        request: Submitted,
        now: Timestamp,
        cause: DelayCause,
        is_ok: bool,
    ) {
        self.recent
            .get_or_insert_with(request.file, VolumeCounts::default)
            .count(io, request, now, cause, is_ok);
    }

    /// A forwarded request has ended. The control node has it in its own statistics and loads.
    pub fn forwarded(&mut self, io: &dyn Io, request: Submitted, cause: DelayCause, is_ok: bool) {
        self.volumes.entry(request.file).or_default().count(io, request, io.now(), cause, is_ok);
    }

    pub fn flushed(&mut self) {
        self.stats.fsyncs += 1;
    }

    fn sum_up(&mut self) {
        for (file, counts) in self.recent.drain() {
            let stats = &mut self.stats;
            stats.reads += counts.requests.reads;
            stats.writes += counts.requests.writes;
            stats.read_bytes += counts.requests.read_bytes;
            stats.write_bytes += counts.requests.write_bytes;
            stats.read_times.add(&counts.read_times);
            stats.write_times.add(&counts.write_times);
            stats.longest_us = stats.longest_us.max(counts.slowest.map_or(0, |slowest| slowest.took_us));
            self.loads.add([(file, counts.requests)]);
            self.volumes.entry(file).or_default().add(&counts);
        }
    }

    pub fn take_stats(&mut self) -> Stats {
        self.sum_up();
        std::mem::take(&mut self.stats)
    }

    pub fn take_loads(&mut self) -> Vec<(FileId, FileCounts)> {
        self.sum_up();
        self.loads.take()
    }

    pub fn take_volumes(&mut self) -> Vec<(FileId, VolumeCounts)> {
        self.sum_up();
        self.volumes.drain().collect()
    }
}
