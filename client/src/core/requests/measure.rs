//! Measures the space that a thin file takes (`st_blocks`; docs/internals/posix.md). The MDS knows which chunks exist, and
//! only chunk servers know how full they are. So the writer asks them about a sample, and tells the MDS the result.
//!
//! Invariant: a measurement has a bounded number of requests, ends within [`TIMEOUT`], and fails no call.

use super::{Ended, Kind, Step, Task, Value, done, spawn, waits};
use super::{attributes, copy, maps, metadata, sync};
use crate::core::actions::Action;
use crate::core::context::Context;
use crate::core::transfers::{self, BLOCK, Job, MAX_FIND_BYTES};
use crate::error::Result;
use shards::Buf;
use std::ops::Range;
use std::time::Duration;
use strum::IntoStaticStr;
use wire::mds_api::FULL;
use wire::mds_api::{MdsRequest, PosixChange};
use wire::{FeatureLevel, FileId};

/// Of a large file, so many runs of so many chunks are looked at.
const RUNS: u64 = 16;
const RUN_CHUNKS: u64 = 64;
/// Parts of chunks that are asked about, each of [`MAX_FIND_BYTES`]: 2 GiB of chunks are measured exactly.
const SAMPLES: usize = 128;
const TIMEOUT: Duration = Duration::from_secs(3);

/// Whether [`Account`] has something to do.
pub fn is_owed(cx: &Context, file: FileId) -> bool {
    let may = cx.session.level() >= FeatureLevel::L4 && !cx.is_stopping;
    may && cx.files.is(file, |f| f.needs_measuring() || f.usage.has_foreign_tail())
}

/// Ends when all hosts see how much space the file takes.
pub struct Account {
    pub file: FileId,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum AccountWait {
    Trimming,
    Measurement,
}

impl Kind for Account {
    type Wait = AccountWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        task.call(cx, copy::TrimTail { file: self.file }, AccountWait::Trimming)
    }

    fn resume(&mut self, cx: &mut Context, task: &mut Task, wait: Self::Wait, _: Ended) -> Step<Self::Wait> {
        match wait {
            AccountWait::Trimming => task.call(cx, Measure::new(self.file), AccountWait::Measurement),
            AccountWait::Measurement => done(()),
        }
    }
}

/// Any error ends it, and so does its timer.
#[derive(Default)]
pub struct Measure {
    pub file: FileId,
    size: u64,
    unanswered: usize,
    /// The parts of existing chunks.
    windows: Vec<Range<u64>>,
    blocks: u64,
    data_blocks: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Wait {
    OtherMeasurement,
    Sync,
    Maps,
    Samples,
    Answer,
}

impl Measure {
    fn new(file: FileId) -> Measure {
        Measure { file, ..Measure::default() }
    }

    fn list_chunks(&mut self, cx: &mut Context, task: &Task) -> Step<Wait> {
        let (file, f) = (self.file, &cx.files[self.file]);
        self.size = f.size.bytes();
        let chunks = self.size.div_ceil(f.chunk_bytes());
        let (runs, count) = if chunks <= RUNS * RUN_CHUNKS { (1, chunks) } else { (RUNS, RUN_CHUNKS) };
        self.unanswered = runs as usize;
        for run in 0..runs {
            let (first, count) = ((run * chunks / runs) as u32, count as u32);
            task.call_beside(cx, metadata::Metadata::new(MdsRequest::Map { file, first, count }));
        }
        waits(Wait::Maps)
    }

    fn sample(&mut self, cx: &mut Context, task: &Task) -> Step<Wait> {
        let (windows, samples) = (self.windows.len(), self.windows.len().min(SAMPLES));
        self.unanswered = samples;
        for n in 0..samples {
            // Anywhere in its stretch, because file systems in images have their data at regular distances.
            let stretch = n * windows / samples..(n + 1) * windows / samples;
            let window = self.windows[stretch.start + cx.io.random() as usize % stretch.len()].clone();
            transfers::start(cx, task.id(), self.file, window, Job::Find);
        }
        if samples == 0 { done(()) } else { waits(Wait::Samples) }
    }

    fn tell(&self, cx: &mut Context, task: &Task) -> Step<Wait> {
        let (file, f, fill) =
            (self.file, &cx.files[self.file], (self.data_blocks * u64::from(FULL) / self.blocks) as u32);
        let Some(lease) = f.lease().id().filter(|_| fill < FULL || f.usage.mds_knows_of_holes()) else {
            return done(());
        };
        task.call(
            cx,
            attributes::AttrCall::new(PosixChange::SetFill { file, lease, fill }.request()),
            Wait::Answer,
        )
    }
}

impl Kind for Measure {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let file = self.file;
        if cx.files.usable(file)?.usage.await_measurement(task.id()) {
            return waits(Wait::OtherMeasurement);
        }
        if !is_owed(cx, file) || !cx.files[file].needs_measuring() {
            return done(());
        }
        task.hold(cx, file)?;
        let f = &mut cx.files[file];
        f.usage.begin_measurement(f.size.mtime_ns());
        cx.after(TIMEOUT, Action::Expire(task.id()));
        task.call(cx, sync::Sync::new(file), Wait::Sync)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        match wait {
            Wait::OtherMeasurement => return self.start(cx, task),
            Wait::Sync => return ended.status().and_then(|()| self.list_chunks(cx, task)),
            Wait::Answer => return done(()),
            Wait::Maps => {
                let chunk_bytes = cx.files[self.file].chunk_bytes();
                for start in maps::maps_in(ended)?.iter().map(|map| u64::from(map.index) * chunk_bytes) {
                    let end = self.size.next_multiple_of(BLOCK).min(start + chunk_bytes);
                    let starts = (start..end).step_by(MAX_FIND_BYTES as usize);
                    self.windows.extend(starts.map(|from| from..end.min(from + MAX_FIND_BYTES)));
                }
            }
            Wait::Samples => {
                let found: Buf = ended.result()?;
                self.blocks += found.len() as u64;
                self.data_blocks += found.iter().filter(|has_data| **has_data != 0).count() as u64;
            }
        }
        self.unanswered -= 1;
        match (self.unanswered, wait) {
            (0, Wait::Maps) => self.sample(cx, task),
            (0, _) => self.tell(cx, task),
            _ => waits(wait),
        }
    }

    fn end(&mut self, cx: &mut Context, task: &mut Task, _: &mut Result<Value>) {
        if task.holds_file() {
            transfers::cancel(cx, task.id());
            cx.requests.wake_all(cx.files[self.file].usage.end_measurement(), Ok(()));
        }
    }
}

pub fn tick(cx: &mut Context) {
    let now = cx.io.now();
    let outdated = cx.files.iter_mut().filter(|(_, f)| f.needs_measuring());
    let due: Vec<FileId> =
        outdated.filter_map(|(file, f)| f.usage.has_period_ended(now).then_some(file)).collect();
    due.into_iter().for_each(|file| spawn(cx, Measure::new(file)));
}
