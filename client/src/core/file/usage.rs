//! The space that a thin file takes (`st_blocks`; docs/internals/posix.md). The MDS knows which chunks exist, and only
//! chunk servers know how full they are. So the writer asks them about a sample, and tells the MDS the result.
//!
//! Invariants:
//! - a file that is written from its beginning to its end is not measured;
//! - a measurement has a bounded number of requests, ends within [`TIMEOUT`], and fails no call.

use super::File;
use crate::core::parts::{Job, MAX_FIND_BYTES};
use crate::core::{ClientCore, Then};
use crate::error::{ClientError, Result};
use shards::{BLOCK_BYTES, Buf, Io, Timestamp};
use std::ops::Range;
use std::time::Duration;
use wire::mds_api::{FULL, FileAttr, LeaseMode, MdsReply, MdsRequest, PosixChange};
use wire::{FeatureLevel, FileId};

/// Holes in smaller files count as data.
const MIN_BYTES: u64 = 1 << 20;
/// Of a larger file, so many runs of so many chunks are looked at.
const RUNS: u64 = 16;
const RUN_CHUNKS: u64 = 64;
/// Parts of chunks that are asked about, each of [`MAX_FIND_BYTES`]: 2 GiB of chunks are measured exactly.
const SAMPLES: usize = 128;
const TIMEOUT: Duration = Duration::from_secs(3);
/// How often a file that stays open is measured.
const PERIOD: Duration = Duration::from_secs(300);

#[derive(Default)]
pub(in crate::core) struct Usage {
    holes: Holes,
    /// The file's mtime when it was opened or last measured.
    measured_mtime_ns: Option<i64>,
    /// When the period of an open file ends.
    next: Option<Timestamp>,
    measurement: Option<Box<Measurement>>,
    /// The last chunk came from another file, and may hold its data behind the end of this one.
    pub has_foreign_tail: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Holes {
    #[default]
    None,
    /// A change here may have left some.
    Possible,
    /// The MDS has shown the file with less space than its size.
    Known,
}

#[derive(Default)]
struct Measurement {
    op: u64,
    unanswered: usize,
    /// The parts of existing chunks.
    windows: Vec<Range<u64>>,
    /// The ids of its transfers lie within.
    transfers: Range<u64>,
    blocks: u64,
    data_blocks: u64,
    waiting: Vec<Then<()>>,
}

impl Usage {
    pub fn note_holes(&mut self, are_possible: bool) {
        if are_possible {
            self.holes = self.holes.max(Holes::Possible);
        }
    }

    /// The MDS has sent these attributes.
    pub fn note_attr(&mut self, attr: &FileAttr) {
        self.measured_mtime_ns.get_or_insert(attr.mtime_ns);
        if attr.allocated_bytes < attr.size_bytes {
            self.holes = Holes::Known;
        }
    }
}

impl File {
    fn needs_measuring(&self) -> bool {
        self.usage.holes != Holes::None
            && self.usage.measured_mtime_ns != Some(self.mtime_ns)
            && self.size >= MIN_BYTES
            && matches!(self.lease, Some((_, LeaseMode::Write)))
    }
}

impl ClientCore {
    /// A change of the file begins at `offset` and leaves a hole before it, or is a hole itself (`u64::MAX`).
    pub(in crate::core) fn note_holes_before(&mut self, file: FileId, offset: u64) {
        if let Some(f) = self.files.get_mut(&file) {
            f.usage.note_holes(offset > f.size);
        }
    }

    /// Whether [`Self::account_space`] has something to do.
    pub(in crate::core) fn owes_account(&self, file: FileId) -> bool {
        let owes = |f: &File| f.needs_measuring() || f.usage.has_foreign_tail;
        self.level >= FeatureLevel::L4 && self.stopping.is_none() && self.files.get(&file).is_some_and(owes)
    }

    /// Makes `then` wait until all hosts see how much space the file takes, if it follows a success.
    pub(in crate::core) fn account_space(&self, file: FileId, then: Then<()>) -> Then<()> {
        if !self.owes_account(file) {
            return then;
        }
        Box::new(move |core, io, result| match result {
            Ok(()) => {
                core.trim_foreign_tail(io, file, Box::new(move |core, io, _| core.measure(io, file, then)))
            }
            Err(why) => then(core, io, Err(why)),
        })
    }

    pub(in crate::core) fn usage_tick(&mut self, io: &mut dyn Io) {
        let now = io.now();
        let mut due = Vec::new();
        for (file, f) in self.files.iter_mut().filter(|(_, f)| f.needs_measuring()) {
            if *f.usage.next.get_or_insert(now.after(PERIOD)) <= now {
                f.usage.next = None;
                due.push(*file);
            }
        }
        due.into_iter().for_each(|file| self.measure(io, file, Box::new(|_, _, _| ())));
    }

    fn measurement(&mut self, file: FileId, op: u64) -> Option<&mut Measurement> {
        self.files.get_mut(&file)?.usage.measurement.as_deref_mut().filter(|m| m.op == op)
    }

    fn measure(&mut self, io: &mut dyn Io, file: FileId, then: Then<()>) {
        if let Some(running) = self.files.get_mut(&file).and_then(|f| f.usage.measurement.as_mut()) {
            return running.waiting.push(Box::new(move |core, io, _| core.measure(io, file, then)));
        }
        let is_due = self.owes_account(file) && self.files[&file].needs_measuring();
        let Some(Ok(op)) = is_due.then(|| self.op_begin(file, false)) else { return then(self, io, Ok(())) };
        let f = self.files.get_mut(&file).expect("begun above");
        f.usage.measured_mtime_ns = Some(f.mtime_ns);
        f.usage.measurement =
            Some(Box::new(Measurement { op, waiting: vec![then], ..Measurement::default() }));
        self.after(io, TIMEOUT, Box::new(move |core, io| core.end_measurement(io, file, op)));
        self.sync(io, file, Box::new(move |core, io, _| core.list_chunks(io, file, op)));
    }

    fn list_chunks(&mut self, io: &mut dyn Io, file: FileId, op: u64) {
        let Some((size, chunk_bytes)) = self.files.get(&file).map(|f| (f.size, f.chunk_bytes())) else {
            return;
        };
        let Some(measurement) = self.measurement(file, op) else { return };
        let chunks = size.div_ceil(chunk_bytes);
        let (runs, count) = if chunks <= RUNS * RUN_CHUNKS { (1, chunks) } else { (RUNS, RUN_CHUNKS) };
        measurement.unanswered = runs as usize;
        for run in 0..runs {
            let listed: Then<MdsReply> = Box::new(move |core, io, reply| {
                let Ok(MdsReply::Maps { chunks }) = reply else { return core.end_measurement(io, file, op) };
                let Some(measurement) = core.measurement(file, op) else { return };
                for start in chunks.iter().map(|map| u64::from(map.index) * chunk_bytes) {
                    let end = size.next_multiple_of(BLOCK_BYTES as u64).min(start + chunk_bytes);
                    let starts = (start..end).step_by(MAX_FIND_BYTES as usize);
                    measurement.windows.extend(starts.map(|from| from..end.min(from + MAX_FIND_BYTES)));
                }
                measurement.unanswered -= 1;
                if measurement.unanswered == 0 {
                    core.sample(io, file, op);
                }
            });
            let (first, count) = ((run * chunks / runs) as u32, count as u32);
            self.mds_call(io, MdsRequest::Map { file, first, count }, listed);
        }
    }

    fn sample(&mut self, io: &mut dyn Io, file: FileId, op: u64) {
        let first_transfer = self.next_id();
        let Some(measurement) = self.measurement(file, op) else { return };
        let windows = std::mem::take(&mut measurement.windows);
        let samples = windows.len().min(SAMPLES);
        if samples == 0 {
            return self.end_measurement(io, file, op);
        }
        measurement.unanswered = samples;
        for n in 0..samples {
            // Anywhere in its stretch: file systems in images have their data at regular distances.
            let stretch = n * windows.len() / samples..(n + 1) * windows.len() / samples;
            let window = &windows[stretch.start + io.random() as usize % stretch.len()];
            let found: Then<Buf> = Box::new(move |core, io, found| core.sampled(io, file, op, found));
            self.transfer(io, file, window.start, window.end - window.start, Job::Find, found);
        }
        let transfers = first_transfer..self.next_id();
        self.measurement(file, op).into_iter().for_each(|running| running.transfers = transfers.clone());
    }

    fn sampled(&mut self, io: &mut dyn Io, file: FileId, op: u64, found: Result<Buf>) {
        let Ok(found) = found else { return self.end_measurement(io, file, op) };
        let Some(measurement) = self.measurement(file, op) else { return };
        measurement.blocks += found.len() as u64;
        measurement.data_blocks += found.iter().filter(|has_data| **has_data != 0).count() as u64;
        measurement.unanswered -= 1;
        if measurement.unanswered > 0 {
            return;
        }
        let fill = (measurement.data_blocks * u64::from(FULL) / measurement.blocks) as u32;
        let f = &self.files[&file];
        let Some((lease, _)) = f.lease.filter(|_| fill < FULL || f.usage.holes == Holes::Known) else {
            return self.end_measurement(io, file, op);
        };
        let told: Then<FileAttr> = Box::new(move |core, io, _| core.end_measurement(io, file, op));
        self.attr_call(io, PosixChange::SetFill { file, lease, fill }.request(), told);
    }

    fn end_measurement(&mut self, io: &mut dyn Io, file: FileId, op: u64) {
        let ended = self.files.get_mut(&file).and_then(|f| f.usage.measurement.take_if(|m| m.op == op));
        let Some(Measurement { transfers, waiting, .. }) = ended.map(|measurement| *measurement) else {
            return;
        };
        let is_sample = |part: &crate::core::Part| {
            part.file == file && matches!(part.job, Job::Find) && transfers.contains(&part.transfer)
        };
        let mut left: Vec<u64> =
            self.parts.iter().filter(|(_, part)| is_sample(part)).map(|(id, _)| *id).collect();
        left.sort_unstable();
        for part in left {
            self.part_end(io, part, Err(ClientError::Closed("the measurement has ended")));
        }
        self.op_end(io, file, op);
        for then in waiting {
            then(self, io, Ok(()));
        }
    }
}
