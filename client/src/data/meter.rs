//! The token buckets of a limited file, which all lanes and the control node share without a lock; and the counts of
//! what is done to each file.
//!
//! A bucket is one word: the time at which it is out of debt. A request may go when that time has come, whatever its
//! size, and moves it on by its cost. So a request that is larger than the burst passes too, and two threads that both
//! find the bucket ready only borrow from the future.

use shards::Timestamp;
use shards::mutant::{Mutant, on};
use shards::numbers::ByNumber;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use wire::FileId;
use wire::usage::{FileCounts, Rate, Throughput};

const NS_PER_S: u128 = 1_000_000_000;
/// What a bucket saves up at least. It makes up for timers that fire late.
const MIN_BURST_NS: u64 = 50_000_000;
/// Added to all times: a process starts at 0, and its buckets start full.
const MAX_BURST_NS: u64 = 1 << 60;

struct Bucket {
    /// 0: unlimited.
    per_s: AtomicU64,
    burst_ns: u64,
    ready_at: AtomicU64,
}

impl Bucket {
    fn new(Rate { per_s, burst }: Rate) -> Bucket {
        Bucket { per_s: per_s.into(), burst_ns: cost_ns(per_s, burst).max(MIN_BURST_NS), ready_at: 0.into() }
    }

    fn charge(&self, now: Timestamp, amount: u64) {
        let per_s = self.per_s.load(Relaxed);
        if per_s > 0 {
            let (full, cost) = (now.0 + MAX_BURST_NS - self.burst_ns, cost_ns(per_s, amount));
            let _ =
                self.ready_at.fetch_update(Relaxed, Relaxed, |at| Some(at.max(full).saturating_add(cost)));
        }
    }

    /// The debt stays the same amount, and so takes another time: a large request under a small share must not hold up a
    /// client that has got a larger one.
    fn set_rate(&self, per_s: u64, now: Timestamp) {
        let before = self.per_s.swap(per_s, Relaxed);
        let now = now.0 + MAX_BURST_NS;
        let _ = self.ready_at.fetch_update(Relaxed, Relaxed, |at| {
            let debt_ns = u128::from(at.checked_sub(now)?) * u128::from(before);
            Some(now + debt_ns.checked_div(per_s.into()).unwrap_or(0).min(MAX_BURST_NS.into()) as u64)
        });
    }
}

fn cost_ns(per_s: u64, amount: u64) -> u64 {
    let ns = (u128::from(amount) * NS_PER_S).checked_div(per_s.into()).unwrap_or(0);
    ns.min(MAX_BURST_NS.into()) as u64
}

/// One limit of operations and bytes: of a file, of its burst, or this client's share of a directory's.
pub(crate) struct Limit {
    operations: Bucket,
    bytes: Bucket,
    /// Requests wait at the control node, and lanes must not overtake them.
    has_queue: AtomicBool,
    /// Bytes for smaller requests that need not wait until a large one is paid for: as many as that had.
    credit_bytes: AtomicU64,
}

impl Limit {
    fn new(operations: Rate, bytes: Rate) -> Limit {
        Limit {
            operations: Bucket::new(operations),
            bytes: Bucket::new(bytes),
            has_queue: false.into(),
            credit_bytes: 0.into(),
        }
    }

    pub fn without_burst(Throughput { operations, bytes }: Throughput) -> Limit {
        Limit::new(Rate { per_s: operations, burst: 0 }, Rate { per_s: bytes, burst: 0 })
    }

    pub fn set_rates(&self, rates: Throughput, now: Timestamp) {
        self.operations.set_rate(rates.operations, now);
        self.bytes.set_rate(rates.bytes, now);
    }

    pub fn set_queue(&self, has_queue: bool) {
        self.has_queue.store(has_queue, Relaxed);
    }

    fn ready_at(&self) -> u64 {
        self.operations.ready_at.load(Relaxed).max(self.bytes.ready_at.load(Relaxed))
    }

    /// Charges a request that may go.
    fn charge(&self, now: Timestamp, bytes: u64) {
        self.operations.charge(now, 1);
        self.bytes.charge(now, bytes);
    }

    /// Whether a new one would allow no more than this.
    pub fn is_full(&self, now: Timestamp) -> bool {
        let is_full =
            |bucket: &Bucket| bucket.ready_at.load(Relaxed) <= now.0 + MAX_BURST_NS - bucket.burst_ns;
        is_full(&self.operations) && is_full(&self.bytes)
    }
}

/// All limits of a file.
pub(crate) struct Meter {
    own: Limit,
    /// The shares of its directories, and then the ceiling of its burst.
    others: Vec<Arc<Limit>>,
}

impl Meter {
    pub fn new(operations: Rate, bytes: Rate, others: Vec<Arc<Limit>>) -> Meter {
        Meter { own: Limit::new(operations, bytes), others }
    }

    fn limits(&self) -> impl Iterator<Item = &Limit> {
        std::iter::once(&self.own).chain(self.others.iter().map(|limit| &**limit))
    }

    /// When the next request may go.
    pub fn ready_at(&self) -> Timestamp {
        Timestamp(self.limits().map(Limit::ready_at).fold(0, u64::max).saturating_sub(MAX_BURST_NS))
    }

    /// Whether a new meter would allow no more than this one.
    pub fn is_full(&self, now: Timestamp) -> bool {
        self.own.is_full(now)
    }

    /// Charges one request if it may go now.
    pub fn take(&self, now: Timestamp, bytes: u64) -> bool {
        let may = self.ready_at() <= now;
        for limit in self.limits().filter(|_| may) {
            limit.charge(now, bytes);
            if limit.credit_bytes.load(Relaxed) < bytes {
                limit.credit_bytes.store(bytes, Relaxed);
            }
        }
        may
    }

    /// Charges a small request that waits only for the bytes of large ones under these shares. Otherwise a disk with small
    /// requests would get one for each large request of its neighbour. The large ones pay by waiting longer.
    pub fn take_on_credit(&self, now: Timestamp, bytes: u64, shares: usize) -> bool {
        let is_due = |bucket: &Bucket| bucket.ready_at.load(Relaxed) <= now.0 + MAX_BURST_NS;
        let has_credit = |limit: &Limit| limit.credit_bytes.load(Relaxed) >= 2 * bytes;
        let may = self.limits().enumerate().all(|(nth, limit)| {
            is_due(&limit.operations)
                && (is_due(&limit.bytes) || (1..=shares).contains(&nth) && has_credit(limit))
        });
        for limit in self.limits().filter(|_| may) {
            limit.credit_bytes.fetch_sub(if is_due(&limit.bytes) { 0 } else { bytes }, Relaxed);
            limit.charge(now, bytes);
        }
        may
    }

    /// The same for a request that has just come.
    pub fn take_if_first(&self, now: Timestamp, bytes: u64) -> bool {
        on(Mutant::LaneIgnoresLimits)
            || self.limits().all(|limit| !limit.has_queue.load(Relaxed)) && self.take(now, bytes)
    }

    pub fn set_queue(&self, has_queue: bool) {
        self.own.set_queue(has_queue);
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
            self.of(file).add(&more);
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
        let meter =
            Meter::new(Rate { per_s: 100, burst: 500 }, Rate { per_s: 1 << 20, burst: 8 << 20 }, Vec::new());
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

    #[test]
    fn small_requests_get_their_part_of_a_share_beside_large_ones() {
        let share = Arc::new(Limit::without_burst(Throughput { operations: 0, bytes: 4 << 20 }));
        let meters = [(); 2].map(|()| Meter::new(Rate::default(), Rate::default(), vec![share.clone()]));
        let mut moved = [0; 2];
        for now in (0..100_000).map(|step| Timestamp(step * 100_000)) {
            for (nth, bytes) in [1 << 20, 4096].into_iter().enumerate() {
                let goes = meters[nth].take(now, bytes) || meters[nth].take_on_credit(now, bytes, 1);
                moved[nth] += if goes { bytes } else { 0 };
            }
        }
        assert!(moved.iter().all(|bytes| (18 << 20..=22 << 20).contains(bytes)), "{moved:?} in ten seconds");
    }

    #[test]
    fn a_ceiling_spreads_a_burst_and_a_larger_share_shortens_a_debt() {
        let at = |ms: u64| Timestamp(ms * 1_000_000);
        let ceiling = Arc::new(Limit::without_burst(Throughput { operations: 200, bytes: 0 }));
        let meter = Meter::new(Rate { per_s: 100, burst: 500 }, Rate::default(), vec![ceiling]);
        let passes = |s: u64| (1000 * s..1000 * (s + 1)).filter(|ms| meter.take(at(*ms), 0)).count();
        assert_eq!([0, 1, 2, 3, 4, 5, 6].map(|s| passes(s) / 20), [10, 10, 10, 10, 9, 5, 5]);

        let share = Arc::new(Limit::without_burst(Throughput { operations: 0, bytes: 1000 }));
        let meter = Meter::new(Rate::default(), Rate::default(), vec![share.clone()]);
        assert!(meter.take(at(0), 100_050) && meter.ready_at() == at(100_000));
        share.set_rates(Throughput { operations: 0, bytes: 100_000 }, at(0));
        assert_eq!(meter.ready_at(), at(1000));
    }
}
