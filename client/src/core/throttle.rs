//! The limits of files, as the master tells them, and the report of the busiest files (docs/internals/limits.md).
//!
//! A read waits for its turn before it begins. A change begins at once, and its *answer* waits: no queue holds data that
//! a truncation, a clone or the next program could overtake. Both wait in one queue for each file, which lanes don't
//! overtake ([`Meter`]).

use super::{Alarm, ClientCore, Then};
use crate::data::meter::{Loads, Meter};
use crate::error::{ClientError, Result};
use shards::numbers::ByNumber;
use shards::{Buf, Io, Timestamp};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use wire::mds_api::MdsRequest;
use wire::usage::{FileCounts, Limits, MAX_FILES, UsageRequest};
use wire::{FeatureLevel, FileId, Status};

/// Files in a report, besides those with limits.
const BUSIEST_FILES: usize = 32;
/// Limits come before the answer that opens their file.
const KEEP_UNOPENED: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Throttles {
    /// Also of closed files until their buckets are full: opening a file again brings no new burst.
    files: ByNumber<FileId, Throttle>,
    pub loads: Loads,
    reported_at: Timestamp,
}

#[derive(Default)]
struct Throttle {
    meter: Option<Arc<Meter>>,
    max_size: Option<u64>,
    told_at: Timestamp,
    /// The bytes of each request, and how it goes on.
    queue: VecDeque<(u64, Alarm)>,
    /// When the earliest alarm for the queue rings.
    wakes_at: Option<Timestamp>,
}

impl Throttles {
    pub fn meter(&self, file: FileId) -> Option<&Arc<Meter>> {
        self.files.get(&file)?.meter.as_ref()
    }

    /// Refuses to grow a file beyond what its quota leaves.
    pub fn check_growth(&self, file: FileId, size: u64, to: u64) -> Result<()> {
        match to > size && self.files.get(&file).and_then(|t| t.max_size).is_some_and(|max| to > max) {
            true => Err(ClientError::refused(Status::QuotaExceeded, "")),
            false => Ok(()),
        }
    }
}

impl ClientCore {
    pub(super) fn limits_told(&mut self, io: &mut dyn Io, told: Vec<(FileId, Limits)>) {
        for (file, limits) in told {
            if limits == Limits::default() && !self.throttles.files.contains_key(&file) {
                continue;
            }
            let throttle = self.throttles.files.entry(file).or_default();
            (throttle.max_size, throttle.told_at) = (limits.max_size, io.now());
            let rates = Some((limits.operations, limits.bytes)).filter(|(a, b)| a.per_s > 0 || b.per_s > 0);
            if rates != throttle.meter.as_ref().map(|meter| meter.rates()) {
                throttle.meter = rates.map(|(operations, bytes)| Arc::new(Meter::new(operations, bytes)));
                if let Some(f) = self.files.get_mut(&file) {
                    f.recall_lanes();
                }
                self.serve_throttled(io, file);
            }
        }
    }

    /// A program's read.
    pub(super) fn read_in_turn(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        offset: u64,
        len: usize,
        then: Then<Buf>,
    ) {
        // Programs read whole buffers at the end of a file.
        let bytes = self.files.get(&file).map_or(0, |f| f.size.saturating_sub(offset)).min(len as u64);
        if self.throttles.meter(file).is_none() {
            self.throttles.loads.count(file, false, bytes);
            return self.read(io, file, offset, len, then);
        }
        // Counted as in progress, so that the file keeps its lease if it is closed meanwhile.
        let (asked, op) = match self.op_begin(file, false) {
            Ok(op) => (self.handle_of(file), op),
            Err(why) => return then(self, io, Err(why)),
        };
        let read: Alarm = Box::new(move |core, io| {
            core.throttles.loads.count(file, false, bytes);
            match core.check_handle(asked) {
                Ok(()) => core.read(io, file, offset, len, then),
                Err(why) => then(core, io, Err(why)),
            }
            core.op_end(io, file, op);
        });
        self.enqueue(io, file, bytes, read);
    }

    /// What ends a program's write of so many bytes, or a discard.
    pub(super) fn answer_in_turn<T: Send + 'static>(
        &mut self,
        file: FileId,
        bytes: usize,
        then: Then<T>,
    ) -> Then<T> {
        let bytes = bytes as u64;
        self.throttles.loads.count(file, true, bytes);
        if self.throttles.meter(file).is_none() {
            return then;
        }
        Box::new(move |core, io, result| match result {
            Ok(_) => core.enqueue(io, file, bytes, Box::new(move |core, io| then(core, io, result))),
            Err(_) => then(core, io, result),
        })
    }

    fn enqueue(&mut self, io: &mut dyn Io, file: FileId, bytes: u64, go_on: Alarm) {
        let Some(throttle) = self.throttles.files.get_mut(&file) else { return go_on(self, io) };
        throttle.queue.push_back((bytes, go_on));
        if throttle.queue.len() == 1 {
            self.serve_throttled(io, file);
        }
    }

    /// Lets the requests go on whose turn has come, and sets an alarm for the next.
    fn serve_throttled(&mut self, io: &mut dyn Io, file: FileId) {
        let now = io.now();
        while let Some(throttle) = self.throttles.files.get_mut(&file) {
            let meter = throttle.meter.as_ref().filter(|_| self.stopping.is_none());
            let may_go = |(bytes, _): &(u64, Alarm)| meter.is_none_or(|meter| meter.take(now, *bytes));
            if throttle.queue.front().is_some_and(may_go) {
                let (_, go_on) = throttle.queue.pop_front().expect("just looked at");
                go_on(self, io);
                continue;
            }
            let Some(meter) = meter else { return };
            meter.set_queue(!throttle.queue.is_empty());
            let at = meter.ready_at();
            if !throttle.queue.is_empty() && throttle.wakes_at.is_none_or(|set| at < set) {
                throttle.wakes_at = Some(at);
                let wake: Alarm = Box::new(move |core, io| {
                    if let Some(throttle) = core.throttles.files.get_mut(&file) {
                        throttle.wakes_at.take_if(|set| *set == at);
                    }
                    core.serve_throttled(io, file);
                });
                self.after(io, at.since(now), wake);
            }
            return;
        }
    }

    /// The client stops: nothing waits any more.
    pub(super) fn end_throttles(&mut self, io: &mut dyn Io) {
        let mut files: Vec<FileId> = self.throttles.files.keys().copied().collect();
        files.sort_unstable();
        files.into_iter().for_each(|file| self.serve_throttled(io, file));
    }

    /// Called every second. The master answers with the limits of the files, in case a note was lost or a file has moved.
    pub(super) fn report_loads(&mut self, io: &mut dyn Io) {
        let (now, open) = (io.now(), &self.files);
        let Throttles { files: throttles, loads, reported_at } = &mut self.throttles;
        throttles.retain(|file, throttle| {
            let is_spent = throttle.meter.as_ref().is_some_and(|meter| !meter.is_full(now));
            let limits = throttle.meter.is_some() || throttle.max_size.is_some();
            let may_be_used = open.contains_key(file) || now.since(throttle.told_at) < KEEP_UNOPENED;
            is_spent || !throttle.queue.is_empty() || limits && may_be_used
        });
        let interval_ms = now.since(std::mem::replace(reported_at, now)).as_millis() as u32;
        loads.add(self.lanes.own.loads.take());
        let mut files = loads.take();
        let Some(client) = self.mds.client().filter(|_| self.level >= FeatureLevel::L4 && !files.is_empty())
        else {
            return;
        };
        let rank = |(file, counts): &(FileId, FileCounts)| (std::cmp::Reverse(counts.weight()), *file);
        files.sort_unstable_by_key(rank);
        let mut seen = 0..;
        files.retain(|(file, _)| seen.next() < Some(BUSIEST_FILES) || throttles.contains_key(file));
        files.truncate(MAX_FILES);
        self.mds_tell(io, &MdsRequest::Usage(Box::new(UsageRequest::Report { client, interval_ms, files })));
    }
}
