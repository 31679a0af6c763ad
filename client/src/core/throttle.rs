//! The limits of files, as the master tells them, and the report of the busiest files (docs/internals/limits.md).
//!
//! A read waits for its turn before it begins. A change begins at once, and its *answer* waits: no queue holds data that
//! a truncation, a clone or the next program could overtake. Both wait in one queue for each file, which lanes don't
//! overtake ([`Meter`]).

use super::requests::RequestId;
use crate::data::meter::{Loads, Meter};
use crate::error::{ClientError, Result};
use shards::Timestamp;
use shards::numbers::ByNumber;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use wire::usage::{FileCounts, Limits, MAX_FILES};
use wire::{FileId, Status};

/// Files in a report, besides those with limits.
const BUSIEST_FILES: usize = 32;
/// Limits come before the answer that opens their file.
const KEEP_UNOPENED: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Throttles {
    /// Also of closed files until their buckets are full: opening a file again brings no new burst.
    files: ByNumber<FileId, Throttle>,
    loads: Loads,
    reported_at: Timestamp,
}

#[derive(Default)]
struct Throttle {
    meter: Option<Arc<Meter>>,
    max_size: Option<u64>,
    told_at: Timestamp,
    /// Each request with its bytes, and since when it waits.
    queue: VecDeque<(u64, RequestId, Timestamp)>,
    /// When the earliest timer for the queue fires.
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

    /// Takes over limits from the master. Returns whether the file's rates have changed.
    pub fn set_limits(&mut self, file: FileId, limits: Limits, now: Timestamp) -> bool {
        if limits == Limits::default() && !self.files.contains_key(&file) {
            return false;
        }
        let throttle = self.files.entry(file).or_default();
        (throttle.max_size, throttle.told_at) = (limits.max_size, now);
        let rates = Some((limits.operations, limits.bytes)).filter(|(a, b)| a.per_s > 0 || b.per_s > 0);
        let has_changed = rates != throttle.meter.as_ref().map(|meter| meter.rates());
        if has_changed {
            throttle.meter = rates.map(|(operations, bytes)| Arc::new(Meter::new(operations, bytes)));
        }
        has_changed
    }

    pub fn loads(&mut self) -> &mut Loads {
        &mut self.loads
    }

    pub fn files(&self) -> Vec<FileId> {
        let mut files: Vec<FileId> = self.files.keys().copied().collect();
        files.sort_unstable();
        files
    }

    /// Queues a request for a file that has a meter. True: it is the first, so [`Throttles::serve`] must follow.
    pub fn enqueue(&mut self, file: FileId, bytes: u64, request: RequestId, now: Timestamp) -> bool {
        let queue = &mut self.files.get_mut(&file).expect("the file has a meter").queue;
        queue.push_back((bytes, request, now));
        queue.len() == 1
    }

    /// Returns the requests whose turn has come with the beginnings of their waits, and the time for a new timer if one is needed.
    pub fn serve(
        &mut self,
        file: FileId,
        ignores_limits: bool,
        now: Timestamp,
    ) -> (Vec<(RequestId, Timestamp)>, Option<Timestamp>) {
        let Some(Throttle { meter, queue, wakes_at, .. }) = self.files.get_mut(&file) else {
            return Default::default();
        };
        let meter = meter.as_ref().filter(|_| !ignores_limits);
        let count =
            queue.iter().take_while(|(bytes, ..)| meter.is_none_or(|meter| meter.take(now, *bytes))).count();
        let served = queue.drain(..count).map(|(_, request, since)| (request, since)).collect();
        meter.inspect(|meter| meter.set_queue(!queue.is_empty()));
        let next = meter.map(|meter| meter.ready_at());
        let next = next.filter(|at| !queue.is_empty() && wakes_at.is_none_or(|set| *at < set));
        *wakes_at = next.or(*wakes_at);
        (served, next)
    }

    /// Removes the selected requests from a file's queue, and returns them.
    pub fn remove(&mut self, file: FileId, is_selected: impl Fn(&RequestId) -> bool) -> Vec<RequestId> {
        let Some(Throttle { queue, .. }) = self.files.get_mut(&file) else { return Vec::new() };
        let removed = queue.iter().map(|(_, request, _)| *request).filter(&is_selected).collect();
        queue.retain(|(_, request, _)| !is_selected(request));
        removed
    }

    pub fn timer_fired(&mut self, file: FileId, at: Timestamp) {
        if let Some(throttle) = self.files.get_mut(&file) {
            throttle.wakes_at.take_if(|set| *set == at);
        }
    }

    /// The milliseconds since the last report, and the busiest of `files` together with those that have limits.
    pub fn report(
        &mut self,
        mut files: Vec<(FileId, FileCounts)>,
        now: Timestamp,
        is_open: impl Fn(FileId) -> bool,
    ) -> (u32, Vec<(FileId, FileCounts)>) {
        self.files.retain(|file, throttle| {
            let is_spent = throttle.meter.as_ref().is_some_and(|meter| !meter.is_full(now));
            let limits = throttle.meter.is_some() || throttle.max_size.is_some();
            let may_be_used = is_open(*file) || now.since(throttle.told_at) < KEEP_UNOPENED;
            is_spent || !throttle.queue.is_empty() || limits && may_be_used
        });
        let interval_ms = now.since(std::mem::replace(&mut self.reported_at, now)).as_millis() as u32;
        files.sort_unstable_by_key(|(file, counts)| (std::cmp::Reverse(counts.weight()), *file));
        let mut seen = 0..;
        files.retain(|(file, _)| seen.next() < Some(BUSIEST_FILES) || self.files.contains_key(file));
        files.truncate(MAX_FILES);
        (interval_ms, files)
    }
}
