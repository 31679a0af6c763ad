//! Latencies and disk waits of the last 20 seconds, in buckets of one second.

use shards::Timestamp;
use wire::cs_api::LatencyStat;

const BUCKETS: usize = 20;

#[derive(Clone, Copy, Default)]
struct Bucket {
    /// Second since the start of the clock.
    second: u64,
    operations: u32,
    sum_us: u64,
    max_us: u32,
}

fn second_of(at: Timestamp) -> u64 {
    at.0 / 1_000_000_000
}

/// Average and maximum.
#[derive(Default)]
pub struct Latency {
    buckets: [Bucket; BUCKETS],
}

impl Latency {
    /// Records the duration of an operation that has just ended.
    #[inline]
    pub fn took_us(&mut self, us: u64, now: Timestamp) {
        let second = second_of(now);
        let bucket = &mut self.buckets[second as usize % BUCKETS];
        if bucket.second != second {
            *bucket = Bucket { second, ..Bucket::default() };
        }
        let us = u32::try_from(us).unwrap_or(u32::MAX);
        bucket.operations = bucket.operations.saturating_add(1);
        bucket.sum_us += u64::from(us);
        bucket.max_us = bucket.max_us.max(us);
    }

    pub fn of_late(&self, now: Timestamp) -> LatencyStat {
        let (mut operations, mut sum_us, mut max_us) = (0u32, 0, 0);
        for bucket in self.buckets.iter().filter(|b| b.second + BUCKETS as u64 > second_of(now)) {
            operations = operations.saturating_add(bucket.operations);
            sum_us += bucket.sum_us;
            max_us = max_us.max(bucket.max_us);
        }
        let mean_us = sum_us.checked_div(operations.into()).unwrap_or(0) as u32;
        LatencyStat { operations, mean_us, max_us }
    }
}

/// Measures how much of the time something waits for the disk.
#[derive(Default)]
pub struct IoWait {
    /// For each of the last seconds: its number, and how many nanoseconds of it were spent waiting.
    buckets: [(u64, u64); BUCKETS],
    /// Set while something waits: the time up to which it was counted.
    counted_to: Option<Timestamp>,
}

impl IoWait {
    pub fn waits(&self) -> bool {
        self.counted_to.is_some()
    }

    /// Sets whether something waits for the disk from now on.
    #[inline]
    pub fn set(&mut self, waits: bool, now: Timestamp) {
        if waits {
            self.counted_to.get_or_insert(now);
        } else if let Some(from) = self.counted_to.take() {
            self.count(from, now);
        }
    }

    fn count(&mut self, from: Timestamp, to: Timestamp) {
        // Only the last 20 seconds are kept.
        let last = second_of(to);
        for second in second_of(from).max(last.saturating_sub(BUCKETS as u64))..=last {
            let begins = second * 1_000_000_000;
            let part = to.0.min(begins + 1_000_000_000).saturating_sub(from.0.max(begins));
            let bucket = &mut self.buckets[second as usize % BUCKETS];
            if bucket.0 != second {
                *bucket = (second, 0);
            }
            bucket.1 += part;
        }
    }

    /// Percentage of the last 20 seconds, or of the time since the start if that is shorter.
    pub fn percent(&mut self, now: Timestamp) -> u32 {
        if let Some(from) = self.counted_to {
            self.count(from, now);
            self.counted_to = Some(now);
        }
        let oldest = (second_of(now) + 1).saturating_sub(BUCKETS as u64);
        let waited: u64 = self.buckets.iter().filter(|b| b.0 >= oldest).map(|b| b.1).sum();
        let time = now.0 - oldest * 1_000_000_000;
        (100 * waited).checked_div(time).unwrap_or(0) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Timestamp {
        Timestamp(ms * 1_000_000)
    }

    #[test]
    fn what_is_older_than_20_s_does_not_count() {
        let mut latency = Latency::default();
        assert_eq!(latency.of_late(at(0)), LatencyStat::default());
        latency.took_us(9000, at(500));
        latency.took_us(1000, at(19_900));
        assert_eq!(latency.of_late(at(19_999)), LatencyStat { operations: 2, mean_us: 5000, max_us: 9000 });
        assert_eq!(latency.of_late(at(20_000)), LatencyStat { operations: 1, mean_us: 1000, max_us: 1000 });
        latency.took_us(3000, at(20_500));
        assert_eq!(latency.of_late(at(20_500)), LatencyStat { operations: 2, mean_us: 2000, max_us: 3000 });
        assert_eq!(latency.of_late(at(60_000)), LatencyStat::default());
    }

    #[test]
    fn waiting_is_a_share_of_the_time() {
        let mut waits = IoWait::default();
        assert_eq!(waits.percent(at(0)), 0);
        waits.set(true, at(0));
        waits.set(false, at(500));
        assert_eq!(waits.percent(at(1000)), 50);
        // The disk is busy for half of each second.
        for second in 1..60 {
            waits.set(true, at(second * 1000));
            waits.set(true, at(second * 1000 + 100));
            waits.set(false, at(second * 1000 + 500));
        }
        assert!((49..=51).contains(&waits.percent(at(60_000))));
        waits.set(true, at(60_000));
        assert!((99..=100).contains(&waits.percent(at(200_000))), "it still waits");
    }

    #[test]
    fn a_wait_that_goes_on_is_counted_once() {
        let (mut waits, second) = (IoWait::default(), |n: u64| Timestamp(n * 1_000_000_000));
        [1, 2].into_iter().for_each(|n| waits.set(true, second(n)));
        assert_eq!([2, 4].map(|n| waits.percent(second(n))), [50, 75]);
    }
}
