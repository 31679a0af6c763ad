//! The token buckets of a limited file, which all lanes and the control node share without a lock; and the counts of
//! what is done to each file.
//!
//! A bucket is one word: the time at which it is out of debt. A request may go when that time has come, whatever its
//! size, and moves it on by its cost. So a request that is larger than the burst passes too, and two threads that both
//! find the bucket ready only borrow from the future.

use shards::Timestamp;
use shards::numbers::ByNumber;
use shards::sabotage::{Sabotage, on};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use wire::FileId;
use wire::usage::{FileCounts, Rate};

const NS_PER_S: u128 = 1_000_000_000;
/// What a bucket saves up at least. It makes up for timers that fire late.
const MIN_BURST_NS: u64 = 50_000_000;
/// Added to all times: a process starts at 0, and its buckets start full.
const MAX_BURST_NS: u64 = 1 << 60;

struct Bucket {
    rate: Rate,
    burst_ns: u64,
    ready_at: AtomicU64,
}

impl Bucket {
    fn new(rate: Rate) -> Bucket {
        Bucket { rate, burst_ns: cost_ns(rate, rate.burst).max(MIN_BURST_NS), ready_at: AtomicU64::new(0) }
    }

    fn charge(&self, now: Timestamp, amount: u64) {
        if self.rate.per_s > 0 {
            let (full, cost) = (now.0 + MAX_BURST_NS - self.burst_ns, cost_ns(self.rate, amount));
            let _ =
                self.ready_at.fetch_update(Relaxed, Relaxed, |at| Some(at.max(full).saturating_add(cost)));
        }
    }
}

fn cost_ns(rate: Rate, amount: u64) -> u64 {
    let ns = (u128::from(amount) * NS_PER_S).checked_div(rate.per_s.into()).unwrap_or(0);
    ns.min(MAX_BURST_NS.into()) as u64
}

pub(crate) struct Meter {
    operations: Bucket,
    bytes: Bucket,
    /// Requests wait at the control node, and lanes must not overtake them.
    has_queue: AtomicBool,
}

impl Meter {
    pub fn new(operations: Rate, bytes: Rate) -> Meter {
        Meter {
            operations: Bucket::new(operations),
            bytes: Bucket::new(bytes),
            has_queue: AtomicBool::new(false),
        }
    }

    pub fn rates(&self) -> (Rate, Rate) {
        (self.operations.rate, self.bytes.rate)
    }

    /// When the next request may go.
    pub fn ready_at(&self) -> Timestamp {
        let at = self.operations.ready_at.load(Relaxed).max(self.bytes.ready_at.load(Relaxed));
        Timestamp(at.saturating_sub(MAX_BURST_NS))
    }

    /// Whether a new meter would allow no more than this one.
    pub fn is_full(&self, now: Timestamp) -> bool {
        let is_full =
            |bucket: &Bucket| bucket.ready_at.load(Relaxed) <= now.0 + MAX_BURST_NS - bucket.burst_ns;
        is_full(&self.operations) && is_full(&self.bytes)
    }

    /// Charges one request if it may go now.
    pub fn take(&self, now: Timestamp, bytes: u64) -> bool {
        let may = self.ready_at() <= now;
        if may {
            self.operations.charge(now, 1);
            self.bytes.charge(now, bytes);
        }
        may
    }

    /// The same for a request that has just come.
    pub fn take_if_first(&self, now: Timestamp, bytes: u64) -> bool {
        on(Sabotage::LaneIgnoresLimits) || !self.has_queue.load(Relaxed) && self.take(now, bytes)
    }

    pub fn set_queue(&self, has_queue: bool) {
        self.has_queue.store(has_queue, Relaxed);
    }
}

/// What one thread has done to each file since it was last asked. It keeps its memory.
#[derive(Default)]
pub(crate) struct Loads(ByNumber<FileId, FileCounts>);

impl Loads {
    pub fn of(&mut self, file: FileId) -> &mut FileCounts {
        self.0.entry(file).or_default()
    }

    pub fn count(&mut self, file: FileId, is_write: bool, bytes: u64) {
        let FileCounts { reads, writes, read_bytes, write_bytes } = self.of(file);
        let (requests, all_bytes) = if is_write { (writes, write_bytes) } else { (reads, read_bytes) };
        *requests += 1;
        *all_bytes += bytes;
    }

    pub fn add(&mut self, others: impl IntoIterator<Item = (FileId, FileCounts)>) {
        for (file, more) in others {
            let counts = self.of(file);
            counts.reads += more.reads;
            counts.writes += more.writes;
            counts.read_bytes += more.read_bytes;
            counts.write_bytes += more.write_bytes;
        }
    }

    pub fn take(&mut self) -> Vec<(FileId, FileCounts)> {
        self.0.drain().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_file_saves_up_its_burst_and_no_more() {
        let meter = Meter::new(Rate { per_s: 100, burst: 500 }, Rate { per_s: 1 << 20, burst: 8 << 20 });
        let passes =
            |s: u64, bytes| (0..).take_while(|_| meter.take(Timestamp(s * 1_000_000_000), bytes)).count();
        assert_eq!([passes(0, 0), passes(0, 0), passes(1, 0), passes(100, 0)], [501, 0, 100, 501]);
        assert!(!meter.is_full(Timestamp(104_000_000_000)) && meter.is_full(Timestamp(106_000_000_000)));
        assert_eq!([passes(200, 1 << 20), passes(203, 1 << 20)], [9, 3]);
        assert_eq!(
            [passes(300, 64 << 20), passes(355, 1), passes(357, 1 << 20)],
            [1, 0, 2],
            "debts are paid"
        );
    }
}
