//! Histograms of durations, from which a monitoring system can compute percentiles, also across servers.

use std::time::Duration;

/// Upper bounds in microseconds: from a cached read of 50 us to a request that waited for a failed server.
const BOUNDS_US: [u64; 18] = [
    50, 100, 200, 350, 500, 750, 1_000, 1_500, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000,
    1_000_000, 5_000_000, 30_000_000,
];

/// For each power of two, its bucket. A search from there takes two steps at most.
const BUCKET_OF_POWER: [u8; 64] = {
    let mut buckets = [0; 64];
    let mut power = 0;
    while power < buckets.len() {
        buckets[power] = bucket_from(0, 1 << power) as u8;
        power += 1;
    }
    buckets
};

const fn bucket_from(mut bucket: usize, us: u64) -> usize {
    while bucket < BOUNDS_US.len() && BOUNDS_US[bucket] < us {
        bucket += 1;
    }
    bucket
}

/// Durations since the start of the process, counted in buckets.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Histogram {
    /// The last bucket counts what is above all bounds.
    counts: [u64; BOUNDS_US.len() + 1],
    sum_us: u64,
}

impl Histogram {
    pub fn took(&mut self, time: Duration) {
        self.took_us(u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
    }

    #[inline]
    pub fn took_us(&mut self, us: u64) {
        self.counts[bucket_from(BUCKET_OF_POWER[(us | 1).ilog2() as usize].into(), us)] += 1;
        self.sum_us = self.sum_us.saturating_add(us);
    }

    pub fn add(&mut self, other: &Histogram) {
        self.counts.iter_mut().zip(other.counts).for_each(|(count, more)| *count += more);
        self.sum_us = self.sum_us.saturating_add(other.sum_us);
    }

    pub fn count(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// All durations together.
    pub fn sum_us(&self) -> u64 {
        self.sum_us
    }

    pub(crate) fn sum_seconds(&self) -> f64 {
        self.sum_us as f64 / 1e6
    }

    /// The upper bound of each bucket in seconds, and its count. [`f64::MAX`] means no bound.
    pub(crate) fn buckets(&self) -> Vec<(f64, u64)> {
        let bounds = BOUNDS_US.iter().map(|us| *us as f64 / 1e6).chain([f64::MAX]);
        bounds.zip(self.counts).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_around_each_bound_and_each_power_of_two_find_their_buckets() {
        let edges = BOUNDS_US.into_iter().chain((0..64).map(|power| 1 << power));
        for us in edges.flat_map(|edge| [edge - 1, edge, edge + 1]) {
            let mut h = Histogram::default();
            h.took_us(us);
            assert_eq!(h.counts[BOUNDS_US.partition_point(|bound| *bound < us)], 1, "{us} us");
        }
    }

    #[test]
    fn times_are_counted_below_their_bounds() {
        let mut h = Histogram::default();
        for us in [0, 50, 51, 1_000, 30_000_000, 30_000_001, u64::MAX / 2] {
            h.took(Duration::from_micros(us));
        }
        let filled: Vec<(f64, u64)> = h.buckets().into_iter().filter(|(_, n)| *n > 0).collect();
        assert_eq!(filled, [(5e-5, 2), (1e-4, 1), (1e-3, 1), (30.0, 1), (f64::MAX, 2)]);
        assert_eq!(h.count(), 7);
        h.took(Duration::MAX);
        assert_eq!((h.count(), h.sum_us), (8, u64::MAX));
    }
}
