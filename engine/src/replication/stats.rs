//! What replication counts and times for the shard's metrics.

use super::backfill::BackfillKind;
use crate::latency::Latency;
use ::metrics::Histogram;
use shards::Timestamp;

/// See `wire::cs_api::Load`.
#[derive(Default)]
pub struct Latencies {
    pub io: Latency,
    pub requests: Latency,
    /// Since the start of the process: times as in `io`, and those of `requests` by kind.
    pub io_times: Histogram,
    pub read_times: Histogram,
    pub write_times: Histogram,
}

fn micros(since: Timestamp, now: Timestamp) -> u64 {
    now.0.saturating_sub(since.0) / 1000
}

impl Latencies {
    /// Records the time of a read or write of the store.
    #[inline]
    pub(super) fn io_took(&mut self, since: Timestamp, now: Timestamp) {
        self.io.took_us(micros(since, now), now);
        self.io_times.took_us(micros(since, now));
    }

    pub(super) fn read_took(&mut self, since: Timestamp, now: Timestamp) {
        self.requests.took_us(micros(since, now), now);
        self.read_times.took_us(micros(since, now));
    }

    pub(super) fn write_took(&mut self, since: Timestamp, now: Timestamp) {
        self.requests.took_us(micros(since, now), now);
        self.write_times.took_us(micros(since, now));
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    pub reads: u64,
    pub writes: u64,
    pub read_bytes: u64,
    pub write_bytes: u64,
    /// What clients have written here through the primaries on other servers.
    pub replica_write_bytes: u64,
    /// As primary: learners that were sent only what they lacked, those that were copied whole, and the bytes of each.
    pub catch_ups: u64,
    pub catch_up_bytes: u64,
    pub full_copies: u64,
    pub full_copy_bytes: u64,
}

impl Stats {
    pub(super) fn count_backfilled(&mut self, kind: BackfillKind, bytes: u64) {
        match kind {
            BackfillKind::CatchUp | BackfillKind::Reinstate => self.catch_up_bytes += bytes,
            BackfillKind::Overwrite | BackfillKind::Full => self.full_copy_bytes += bytes,
        }
    }
}
