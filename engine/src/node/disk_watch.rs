//! Whether a shard's disk makes progress. It samples counters at each tick, so requests pay nothing for it.
//!
//! It times completions and not requests: a deep queue or back-pressure makes requests wait on a disk that is well.

use crate::store::DiskSample;
use shards::mutant::{Mutant, on};
use std::time::Duration;
use wire::progress::{DiskState, SLOW_FLOOR, overdue_after};

/// A disk hangs if reads, large writes or the journal get no completion for so many silence timeouts.
const HANGS_AFTER: u32 = 2;
/// A wait counts this many times less if write-back may explain it, or if it is that of a single operation.
const DISCOUNT: u32 = 5;
/// Number of consecutive windows with work in which a disk must be slow. The master's probes take the rest of the time.
const WINDOWS: u32 = 3;
const WINDOWS_IN_SLOW_AFTER: u32 = 5;
/// Fewer completions in a window that is nearly idle may be the end of a slow operation.
const MIN_COMPLETIONS: u64 = 4;
/// A durable write may take this many times as long as a read, and counts once more for each so many bytes.
const WRITE_FACTOR: u32 = 4;
const WRITE_BYTES: u64 = 1 << 20;
/// After so many windows without work, earlier ones are forgotten.
const FORGET_AFTER: u32 = 10;
/// What a rotating disk may take for a large read. The shards of a server take turns on it.
const MAX_SERVICE_TIME: Duration = Duration::from_millis(25);

#[derive(Default)]
pub(super) struct DiskWatch {
    window: Duration,
    slow_from: Duration,
    last: DiskSample,
    /// For how long each has waited without a completion.
    journal_wait: Duration,
    data_wait: Duration,
    oldest_wait: Duration,
    /// How much of this window has passed, how much of that with reads or only writes, and the completions before it.
    elapsed: Duration,
    reading: Duration,
    writing: Duration,
    completed_before: u64,
    service_time: Duration,
    slow_windows: SlowWindows,
    /// How long the disk has worked in the slow windows: a few late reads of an idle disk prove nothing.
    slow_for: Duration,
    idle_windows: u32,
    writeback: WritebackWatch,
}

/// The number of slow windows since the last fast one.
#[derive(Default)]
struct SlowWindows(u32);

impl SlowWindows {
    /// Returns whether the window was fast. One near the limit is not, because write-back completes quickly into a slow
    /// disk's cache.
    fn count(&mut self, service_time: Duration, limit: Duration) -> bool {
        let is_fast = service_time < limit / 2;
        self.0 = if is_fast { 0 } else { self.0 + u32::from(service_time >= limit) };
        is_fast
    }

    fn are_enough(&self) -> bool {
        self.0 >= WINDOWS
    }
}

/// Tells a failing disk from a busy one under back-pressure. Both hold up writes, but a busy one completes many operations.
/// The journal's batches do not count, because the journal may be on another device.
#[derive(Default)]
struct WritebackWatch {
    /// How much of this window has passed with operations in flight, and how many have completed in it.
    busy: Duration,
    completed: u64,
    service_time: Duration,
    slow_windows: SlowWindows,
    /// Whether the store has throttled writes since the last fast window. Otherwise no guest waits.
    has_throttled: bool,
}

impl WritebackWatch {
    fn sample(&mut self, sample: &DiskSample, last: &DiskSample, tick: Duration) {
        if sample.oldest.is_some() {
            self.busy += tick;
        }
        self.completed += sample.completed - last.completed;
        self.has_throttled |= sample.is_throttling;
    }

    fn end_window(&mut self, window: Duration, limit: Duration) {
        let busy = std::mem::take(&mut self.busy);
        let completed = std::mem::take(&mut self.completed);
        if busy < window / 2 {
            *self = WritebackWatch::default();
        } else if completed > 0 {
            self.service_time = busy.div_f64(completed as f64);
            let was_fast = self.slow_windows.count(self.service_time, limit);
            self.has_throttled &= !was_fast;
        }
    }

    fn is_slow(&self) -> bool {
        self.slow_windows.are_enough() && self.has_throttled && !on(Mutant::ExcuseFailingDisk)
    }
}

impl DiskWatch {
    pub fn new(slow_after: Duration, shards: u16) -> DiskWatch {
        let slow_from = SLOW_FLOOR.max(MAX_SERVICE_TIME * u32::from(shards));
        DiskWatch { window: slow_after / WINDOWS_IN_SLOW_AFTER, slow_from, ..DiskWatch::default() }
    }

    /// `tick`: the time since the last sample, without any pause of this process.
    pub fn sample(&mut self, sample: DiskSample, tick: Duration) {
        let last = std::mem::replace(&mut self.last, sample);
        self.writeback.sample(&sample, &last, tick);
        let weighted = if sample.is_throttling { tick / DISCOUNT } else { tick };
        let count = |wait: &mut Duration, goes_on: bool, by| {
            *wait = if goes_on { *wait + by } else { Duration::ZERO }
        };
        count(&mut self.journal_wait, sample.journal_waits && sample.batches == last.batches, weighted);
        let data_waits = sample.reads_wait || sample.writes_wait;
        count(&mut self.data_wait, data_waits && sample.completed == last.completed, weighted);
        count(
            &mut self.oldest_wait,
            sample.oldest.is_some() && sample.oldest == last.oldest,
            tick / DISCOUNT,
        );
        if sample.is_throttling {
            self.slow_windows = SlowWindows(0);
        } else if sample.reads_wait {
            self.reading += tick;
        } else if sample.journal_waits {
            self.writing += tick;
        }
        self.elapsed += tick;
        if self.elapsed >= self.window {
            self.end_window();
        }
    }

    fn end_window(&mut self) {
        self.elapsed = Duration::ZERO;
        self.writeback.end_window(self.window, self.slow_from);
        let total = self.last.completed + self.last.batches + self.last.journal_bytes / WRITE_BYTES;
        let completed = total - std::mem::replace(&mut self.completed_before, total);
        let limit = if self.writing > self.reading { self.slow_from * WRITE_FACTOR } else { self.slow_from };
        let busy = std::mem::take(&mut self.reading) + std::mem::take(&mut self.writing);
        // Clients avoid a slow replica, and try it only every few seconds.
        if busy < limit && completed < MIN_COMPLETIONS {
            self.idle_windows += 1;
            if self.idle_windows >= FORGET_AFTER {
                self.service_time = Duration::ZERO;
                self.slow_windows = SlowWindows(0);
            }
        } else if completed > 0 {
            self.idle_windows = 0;
            self.service_time = busy.div_f64(completed as f64);
            self.slow_for = if self.slow_windows.0 == 0 { busy } else { self.slow_for + busy };
            self.slow_windows.count(self.service_time, limit);
        }
    }

    pub fn state(&self, silence_timeout: Duration) -> DiskState {
        let wait = self.journal_wait.max(self.data_wait).max(self.oldest_wait);
        let requests_are_slow =
            self.slow_windows.are_enough() && self.slow_for >= self.window && self.idle_windows == 0;
        DiskState {
            stalls: wait >= overdue_after(silence_timeout),
            hangs: wait >= silence_timeout * HANGS_AFTER,
            service_us: self.service_time.max(self.writeback.service_time).as_micros() as u32,
            is_slow: requests_are_slow || self.writeback.is_slow(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After so many seconds of the samples that `at` gives for each tick of 20 ms.
    fn state_after(seconds: u64, at: impl Fn(u64) -> DiskSample) -> DiskState {
        let mut watch = DiskWatch::new(Duration::from_secs(10), 1);
        (0..=seconds * 50).for_each(|tick| watch.sample(at(tick), Duration::from_millis(20)));
        watch.state(wire::SILENCE_TIMEOUT)
    }

    #[test]
    fn each_device_hangs_by_itself_and_later_under_back_pressure() {
        let idle = DiskSample::default();
        let journal = |completed| DiskSample { journal_waits: true, completed, ..idle };
        let data = |batches| DiskSample { reads_wait: true, batches, ..idle };
        let large_writes = |batches| DiskSample { writes_wait: true, batches, ..idle };
        let throttled = |tick| DiskSample { is_throttling: true, ..journal(tick) };
        let one =
            |completed| DiskSample { reads_wait: true, oldest: Some(shards::OpId(1)), completed, ..idle };
        assert_eq!(state_after(60, |_| idle), DiskState::default());
        assert_eq!([2, 3].map(|seconds| state_after(seconds, journal).hangs), [false, true]);
        assert_eq!([2, 3].map(|seconds| state_after(seconds, data).hangs), [false, true]);
        assert_eq!([2, 3].map(|seconds| state_after(seconds, large_writes).hangs), [false, true]);
        assert_eq!([14, 15].map(|seconds| state_after(seconds, throttled).hangs), [false, true]);
        assert_eq!([14, 15].map(|seconds| state_after(seconds, one).hangs), [false, true]);
    }

    #[test]
    fn back_pressure_excuses_only_a_disk_that_completes_enough() {
        let is_slow = |seconds, ticks_apart: u64, throttles_from| {
            let at = |tick: u64| DiskSample {
                oldest: Some(shards::OpId(tick / ticks_apart)),
                completed: tick / ticks_apart,
                batches: tick,
                is_throttling: tick >= throttles_from,
                ..DiskSample::default()
            };
            state_after(seconds, at).is_slow
        };
        assert!(!is_slow(60, 1, 0), "a hard disk");
        assert_eq!([5, 6].map(|seconds| is_slow(seconds, 5, 0)), [false, true]);
        assert_eq!(
            [19, 20].map(|seconds| is_slow(seconds, 5, 1000)),
            [false, true],
            "as soon as guests wait"
        );
    }

    #[test]
    fn a_disk_that_is_always_busy_is_slow_only_if_little_completes() {
        let reads = |completed| DiskSample { reads_wait: true, completed, ..DiskSample::default() };
        assert!(!state_after(60, reads).is_slow);
        let writes = |tick: u64, bytes| DiskSample {
            journal_waits: true,
            batches: tick / 15,
            journal_bytes: tick / 15 * bytes,
            ..DiskSample::default()
        };
        assert_eq!(
            [4096, 8 << 20].map(|bytes| state_after(60, |tick| writes(tick, bytes)).is_slow),
            [true, false]
        );
        assert_eq!(
            [5, 6].map(|seconds| state_after(seconds, |tick| reads(tick / 10)).is_slow),
            [false, true]
        );
    }
}
