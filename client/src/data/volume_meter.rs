//! The counters of each volume, as a front end sees its requests: from their submission to a lane to their completion.

use super::request::{Op, Request};
use ::metrics::Histogram;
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
        self.requests.reads += other.requests.reads;
        self.requests.writes += other.requests.writes;
        self.requests.read_bytes += other.requests.read_bytes;
        self.requests.write_bytes += other.requests.write_bytes;
        self.errors += other.errors;
        self.read_times.add(&other.read_times);
        self.write_times.add(&other.write_times);
        self.throttled += other.throttled;
        self.slowest = self.slowest.into_iter().chain(other.slowest).max_by_key(|request| request.took_us);
    }
}

struct Submitted {
    file: FileId,
    work: Work,
    offset_bytes: u64,
    length_bytes: u64,
    at: Timestamp,
    cause: DelayCause,
}

/// Of one lane. Its tables keep their memory.
#[derive(Default)]
pub(crate) struct VolumeMeter {
    /// By the lane's ids.
    submitted: ByNumber<u64, Submitted>,
    counts: ByNumber<FileId, VolumeCounts>,
}

impl VolumeMeter {
    pub fn submitted(&mut self, id: u64, op: &Op, at: Timestamp) {
        let (work, offset_bytes, length_bytes) = match op.request {
            Request::Read { offset, len } => (Work::Read, offset, len as u64),
            Request::Write { offset, ref data } => (Work::Write, offset, data.len() as u64),
            Request::Zero { offset, len } => (Work::Discard, offset, len),
            Request::Flush | Request::Seek { .. } => return,
        };
        let (file, cause) = (op.handle.file, DelayCause::OtherRequests);
        self.submitted.insert(id, Submitted { file, work, offset_bytes, length_bytes, at, cause });
    }

    pub fn delayed(&mut self, id: u64, cause: DelayCause) {
        if let Some(request) = self.submitted.get_mut(&id) {
            request.cause = cause;
        }
    }

    /// Without a `cause`, that of [`VolumeMeter::delayed`] holds.
    pub fn ended(&mut self, io: &dyn Io, id: u64, cause: Option<DelayCause>, is_ok: bool) {
        let Some(request) = self.submitted.remove(&id) else { return };
        let Submitted { work, offset_bytes, length_bytes, .. } = request;
        let (counts, took) = (self.counts.entry(request.file).or_default(), io.now().since(request.at));
        let bytes = if is_ok && work != Work::Discard { length_bytes } else { 0 };
        if work == Work::Read {
            counts.requests.reads += 1;
            counts.requests.read_bytes += bytes;
            counts.read_times.took(took);
        } else {
            counts.requests.writes += 1;
            counts.requests.write_bytes += bytes;
            counts.write_times.took(took);
        }
        counts.errors += u64::from(!is_ok);
        let (took_us, cause) = (took.as_micros() as u64, cause.unwrap_or(request.cause));
        if counts.slowest.is_none_or(|slowest| slowest.took_us < took_us) {
            let ended_ms = io.wall_ms();
            counts.slowest = Some(SlowRequest { ended_ms, work, offset_bytes, length_bytes, took_us, cause });
        }
    }

    pub fn take(&mut self) -> Vec<(FileId, VolumeCounts)> {
        self.counts.drain().collect()
    }
}
