//! The limits of files, as the master tells them, and the report of the busiest files (docs/internals/limits.md).
//!
//! A read waits for its turn before it begins. A change begins at once, and its *answer* waits: no queue holds data that
//! a truncation, a clone or the next program could overtake. Both wait in one queue for each file, which lanes don't
//! overtake ([`Meter`]). The files below a directory with limits take turns, so a deep queue does not hold up a short one.

use super::requests::RequestId;
use crate::data::meter::{Limit, Loads, Meter};
use crate::error::{ClientError, Result};
use shards::Timestamp;
use shards::numbers::ByNumber;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use wire::usage::{AllLimits, FileCounts, MAX_FILES, Rate, Throughput};
use wire::{FileId, Status};

/// Files in a report, besides those with limits.
const BUSIEST_FILES: usize = 32;
/// The limits of so few files are reviewed every second.
const FEW_FILES: usize = 32;
/// Limits come before the answer that opens their file.
const KEEP_UNOPENED: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Throttles {
    /// Also of closed files until their buckets are full: opening a file again brings no new burst.
    files: ByNumber<FileId, Throttle>,
    /// By directory.
    shares: ByNumber<FileId, Arc<Limit>>,
    /// By [`Throttle::group`].
    round_robins: ByNumber<FileId, RoundRobin>,
    /// How many files were left when the unused ones were last dropped.
    kept: usize,
    loads: Loads,
    reported_at: Timestamp,
}

#[derive(Default)]
struct Throttle {
    meter: Option<Arc<Meter>>,
    /// What the meter was made for: the file's rates, the ceiling, and its directories.
    terms: ([Rate; 2], Throughput, Vec<FileId>),
    max_size: Option<u64>,
    told_at: Timestamp,
    /// Each request with its bytes, and since when it waits.
    queue: VecDeque<(u64, RequestId, Timestamp)>,
}

impl Throttle {
    /// With whom the file takes turns: its outermost directory with limits, or else nobody.
    fn group(&self, file: FileId) -> FileId {
        self.terms.2.first().copied().unwrap_or(file)
    }
}

#[derive(Default)]
struct RoundRobin {
    /// The files of a group that have requests waiting, the next first.
    files: VecDeque<FileId>,
    /// When the earliest timer for them fires.
    wakes_at: Option<Timestamp>,
}

/// A request whose turn has come, its file, and the beginning of its wait.
pub type Served = (RequestId, FileId, Timestamp);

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

    /// The group of a file or directory, by which it is served.
    pub fn group(&self, file: FileId) -> FileId {
        self.files.get(&file).map_or(file, |throttle| throttle.group(file))
    }

    /// Takes over limits from the master. Returns whether the file has another meter now.
    pub fn set_limits(&mut self, file: FileId, limits: AllLimits, now: Timestamp) -> bool {
        if limits == AllLimits::default() && !self.files.contains_key(&file) {
            return false;
        }
        let AllLimits { own, ceiling, shares } = limits;
        for &(directory, rates) in &shares {
            let share = self.shares.entry(directory).or_insert_with(|| Arc::new(Limit::without_burst(rates)));
            share.set_rates(rates, now);
        }
        let throttle = self.files.entry(file).or_default();
        (throttle.max_size, throttle.told_at) = (own.max_size, now);
        let terms =
            ([own.operations, own.bytes], ceiling, shares.iter().map(|(directory, _)| *directory).collect());
        if terms == throttle.terms {
            return false;
        }
        if let Some(round_robin) = self.round_robins.get_mut(&throttle.group(file)) {
            round_robin.files.retain(|other| *other != file);
        }
        throttle.terms = terms;
        let ceiling = (ceiling != Throughput::default()).then(|| Arc::new(Limit::without_burst(ceiling)));
        let others = shares.iter().map(|(directory, _)| self.shares[directory].clone()).chain(ceiling);
        let is_limited = own.operations.per_s > 0 || own.bytes.per_s > 0 || !shares.is_empty();
        throttle.meter =
            is_limited.then(|| Arc::new(Meter::new(own.operations, own.bytes, others.collect())));
        if !throttle.queue.is_empty() {
            self.round_robins.entry(throttle.group(file)).or_default().files.push_back(file);
        }
        true
    }

    pub fn set_share(&mut self, directory: FileId, rates: Throughput, now: Timestamp) {
        self.shares.get(&directory).into_iter().for_each(|share| share.set_rates(rates, now));
    }

    pub fn loads(&mut self) -> &mut Loads {
        &mut self.loads
    }

    /// The groups in which requests wait.
    pub fn groups(&self) -> Vec<FileId> {
        let mut groups: Vec<FileId> = self.round_robins.keys().copied().collect();
        groups.sort_unstable();
        groups
    }

    /// Queues a request for a file that has a meter. True: it is the first, so [`Throttles::serve`] must follow.
    pub fn enqueue(&mut self, file: FileId, bytes: u64, request: RequestId, now: Timestamp) -> bool {
        let throttle = self.files.get_mut(&file).expect("the file has a meter");
        throttle.queue.push_back((bytes, request, now));
        let round_robin = self.round_robins.entry(throttle.group(file)).or_default();
        let is_first = throttle.queue.len() == 1;
        if is_first && !round_robin.files.contains(&file) {
            round_robin.files.push_back(file);
        }
        is_first
    }

    /// Returns the requests of a group whose turn has come, and the time for a new timer if one is needed.
    pub fn serve(
        &mut self,
        group: FileId,
        ignores_limits: bool,
        now: Timestamp,
    ) -> (Vec<Served>, Option<Timestamp>) {
        let Some(round_robin) = self.round_robins.get_mut(&group) else { return Default::default() };
        let mut served = Vec::new();
        let mut next = None;
        // The files before this one have to wait, and keep their places.
        let mut at = 0;
        while let Some(&file) = round_robin.files.get(at) {
            let Throttle { meter, queue, terms, .. } =
                self.files.get_mut(&file).expect("a file with a turn is kept");
            let meter = meter.as_ref().filter(|_| !ignores_limits);
            let goes = |meter: &Meter, bytes| {
                meter.take(now, bytes) || meter.take_on_credit(now, bytes, terms.2.len())
            };
            let waits = |meter: &&Arc<Meter>| queue.front().is_some_and(|(bytes, ..)| !goes(meter, *bytes));
            if let Some(meter) = meter.filter(waits) {
                next = next.into_iter().chain([meter.ready_at()]).min();
                at += 1;
            } else {
                served.extend(queue.pop_front().map(|(_, request, since)| (request, file, since)));
                round_robin.files.remove(at);
                round_robin.files.extend((!queue.is_empty()).then_some(file));
            }
            meter.inspect(|meter| meter.set_queue(!queue.is_empty()));
        }
        self.shares.get(&group).inspect(|share| share.set_queue(!round_robin.files.is_empty()));
        let next = next.filter(|at| round_robin.wakes_at.is_none_or(|set| *at < set));
        round_robin.wakes_at = next.or(round_robin.wakes_at);
        if round_robin.files.is_empty() {
            self.round_robins.remove(&group);
        }
        (served, next)
    }

    /// Removes the selected requests from a file's queue, and returns them.
    pub fn remove(&mut self, file: FileId, is_selected: impl Fn(&RequestId) -> bool) -> Vec<RequestId> {
        let Some(Throttle { queue, .. }) = self.files.get_mut(&file) else { return Vec::new() };
        let removed = queue.iter().map(|(_, request, _)| *request).filter(&is_selected).collect();
        queue.retain(|(_, request, _)| !is_selected(request));
        removed
    }

    pub fn timer_fired(&mut self, group: FileId, at: Timestamp) {
        if let Some(round_robin) = self.round_robins.get_mut(&group) {
            round_robin.wakes_at.take_if(|set| *set == at);
        }
    }

    /// Forgets the limits of closed files. It visits all files, and so waits until their number has doubled.
    fn drop_unused(&mut self, now: Timestamp, is_open: impl Fn(FileId) -> bool) {
        if self.kept > FEW_FILES && self.files.len() < 2 * self.kept {
            return;
        }
        self.files.retain(|file, throttle| {
            let is_spent = throttle.meter.as_ref().is_some_and(|meter| !meter.is_full(now));
            let limits = throttle.meter.is_some() || throttle.max_size.is_some();
            let may_be_used = is_open(*file) || now.since(throttle.told_at) < KEEP_UNOPENED;
            let is_queued = self
                .round_robins
                .get(&throttle.group(*file))
                .is_some_and(|round_robin| round_robin.files.contains(file));
            is_spent || is_queued || limits && may_be_used
        });
        self.shares.retain(|_, share| Arc::strong_count(share) > 1 || !share.is_full(now));
        self.kept = self.files.len();
    }

    /// The milliseconds since the last report, and the busiest of `files` together with those that have limits.
    pub fn report(
        &mut self,
        mut files: Vec<(FileId, FileCounts)>,
        now: Timestamp,
        is_open: impl Fn(FileId) -> bool,
    ) -> (u32, Vec<(FileId, FileCounts)>) {
        self.drop_unused(now, is_open);
        let interval_ms = now.since(std::mem::replace(&mut self.reported_at, now)).as_millis() as u32;
        files.sort_unstable_by_key(|(file, counts)| (std::cmp::Reverse(counts.weight()), *file));
        let mut seen = 0..;
        files.retain(|(file, _)| seen.next() < Some(BUSIEST_FILES) || self.files.contains_key(file));
        files.truncate(MAX_FILES);
        (interval_ms, files)
    }
}
