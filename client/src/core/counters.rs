//! What the client has done: for its statistics, and for the master's.

use crate::call::Stats;
use shards::Timestamp;
use std::time::Duration;
use wire::mds_api::ClientCounts;

/// Counts are reported no more often, because rates over a shorter time say little.
const REPORT_EVERY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Counters {
    pub stats: Stats,
    reported_at: Timestamp,
    /// The longest time that a read or write has taken since the last report.
    longest_us: u64,
}

impl Counters {
    pub fn read_ended(&mut self, bytes: u64, took: Duration) {
        self.stats.reads += 1;
        self.stats.read_bytes += bytes;
        self.stats.read_times.took(took);
        self.note_longest(took.as_micros() as u64);
    }

    pub fn write_began(&mut self, bytes: usize) {
        self.stats.writes += 1;
        self.stats.write_bytes += bytes as u64;
    }

    pub fn change_ended(&mut self, took: Duration) {
        self.stats.write_times.took(took);
        self.note_longest(took.as_micros() as u64);
    }

    pub fn add_lane(&mut self, lane: &Stats) {
        self.stats.add_lane(lane);
        self.note_longest(lane.longest_us);
    }

    fn note_longest(&mut self, us: u64) {
        self.stats.longest_us = self.stats.longest_us.max(us);
        self.longest_us = self.longest_us.max(us);
    }

    /// The counts for the master, if it is time to report them.
    pub fn report(&mut self, now: Timestamp) -> Option<Box<ClientCounts>> {
        if now.since(self.reported_at) < REPORT_EVERY {
            return None;
        }
        self.reported_at = now;
        let s = &self.stats;
        Some(Box::new(ClientCounts {
            reads: s.reads,
            writes: s.writes,
            read_bytes: s.read_bytes,
            write_bytes: s.write_bytes,
            fsyncs: s.fsyncs,
            ended: s.read_times.count() + s.write_times.count(),
            took_us: s.read_times.sum_us().saturating_add(s.write_times.sum_us()),
            longest_us: std::mem::take(&mut self.longest_us),
        }))
    }
}
