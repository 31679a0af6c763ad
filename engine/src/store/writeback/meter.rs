//! Measures how fast the disk does the requests of checkpoints, beside whatever else it does. The size of a checkpoint,
//! its depth and the admission of small writes (throttle.rs) follow from that.

use crate::store::chunks::overlay::Backlog;
use shards::Timestamp;
use std::time::Duration;

/// How long a checkpoint should take. A shorter one spends more of its time on the index and on syncs.
pub const CHECKPOINT_TIME: Duration = Duration::from_secs(3);
/// How long another request should wait behind those of a checkpoint.
const QUEUE_NS: u64 = 40_000_000;
/// A disk counts as a hard disk until it has shown better.
const ASSUMED_NS: u64 = 5_000_000;
const ASSUMED_REQUESTS: u64 = 4;
/// From this time for a request on, reads go before write-back.
const SLOW_NS: u64 = 1_000_000;
const PROOF_REQUESTS: u64 = 32;
/// A disk that takes this long for each request is faulty, not busy.
const FAULTY_NS: u64 = 500_000_000;
/// Earlier measurements lose half their weight after so much busy time, or so many requests.
const HALF_LIFE_NS: u64 = 2_000_000_000;
const HALF_LIFE_REQUESTS: u64 = 4096;
/// A checkpoint has at most this many times the requests of recent ones. A short burst says little about the sustained
/// rate of a disk with a cache.
const GROWTH: u64 = 4;
/// This many requests need no such proof, unless the journal is small.
const FIRST_REQUESTS: u64 = 256;
const MIN_REQUESTS: u64 = 16;

pub struct Meter {
    busy_ns: u64,
    requests: u64,
    /// Their quotient.
    request_ns: u64,
    /// The last completion, or the start of the first request after a pause.
    since: Timestamp,
    /// The requests of the running checkpoint, and the fading maximum of earlier ones.
    running: u64,
    proven: u64,
}

impl Default for Meter {
    fn default() -> Meter {
        Meter {
            busy_ns: ASSUMED_NS * ASSUMED_REQUESTS,
            requests: ASSUMED_REQUESTS,
            request_ns: ASSUMED_NS,
            since: Timestamp::default(),
            running: 0,
            proven: 0,
        }
    }
}

impl Meter {
    /// The checkpoint had nothing in flight until now.
    pub fn resume(&mut self, now: Timestamp) {
        self.since = now;
    }

    pub fn request_done(&mut self, now: Timestamp) {
        // One hang must not count for long.
        self.busy_ns += now.0.saturating_sub(self.since.0).min(2 * FAULTY_NS);
        (self.since, self.requests, self.running) = (now, self.requests + 1, self.running + 1);
        self.request_ns = (self.busy_ns / self.requests).clamp(1, FAULTY_NS);
        if self.busy_ns >= 2 * HALF_LIFE_NS || self.requests >= 2 * HALF_LIFE_REQUESTS {
            (self.busy_ns, self.requests) = (self.busy_ns / 2, self.requests.div_ceil(2));
        }
    }

    pub fn checkpoint_done(&mut self) {
        self.proven = std::mem::take(&mut self.running).max(self.proven / 2);
    }

    pub fn request_time(&self) -> Duration {
        Duration::from_nanos(self.request_ns)
    }

    /// How long the write-back of all waiting blocks would take.
    pub fn time_for(&self, backlog: &Backlog) -> Duration {
        Duration::from_nanos(backlog.requests() * self.request_ns)
    }

    /// Whether [`Meter::time_for`] exceeds the limit. Each request asks this, and a `Duration` costs a division.
    #[inline]
    pub fn takes_longer(&self, backlog: &Backlog, limit: Duration) -> bool {
        backlog.requests() * self.request_ns > limit.as_nanos() as u64
    }

    pub fn is_slow(&self) -> bool {
        self.request_ns >= SLOW_NS
    }

    /// Whether the disk is as slow as a rotating one, whatever it says of itself. The few flushes that follow direct writes don't
    /// prove that.
    pub fn has_proved_slow(&self) -> bool {
        self.request_ns >= 2 * SLOW_NS && (self.requests >= PROOF_REQUESTS || self.busy_ns >= HALF_LIFE_NS)
    }

    pub fn is_faulty(&self) -> bool {
        self.request_ns == FAULTY_NS
    }

    /// How many requests a checkpoint may have in flight. Two keep a disk busy.
    pub fn depth(&self) -> u32 {
        (QUEUE_NS / self.request_ns).max(2) as u32
    }

    /// How many requests the next checkpoint may have, with a journal of so many blocks.
    pub fn budget(&self, journal_blocks: u64) -> u64 {
        #[cfg(test)]
        if let Some(budget) = FIXED_BUDGET.get() {
            return budget;
        }
        let trusted = (GROWTH * self.proven).max(FIRST_REQUESTS.min(journal_blocks / 16));
        (CHECKPOINT_TIME.as_nanos() as u64 / self.request_ns).min(trusted).max(MIN_REQUESTS)
    }
}

#[cfg(test)]
thread_local!(static FIXED_BUDGET: std::cell::Cell<Option<u64>> = const { std::cell::Cell::new(None) });

/// Gives the checkpoints of all stores on this thread this budget, so that a small backlog takes several.
#[cfg(test)]
pub fn with_budget<T>(requests: u64, run: impl FnOnce() -> T) -> T {
    FIXED_BUDGET.set(Some(requests));
    let result = run();
    FIXED_BUDGET.set(None);
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOURNAL_BLOCKS: u64 = 1 << 18;

    /// Runs a checkpoint of the whole budget, and returns that.
    fn checkpoint(meter: &mut Meter, request_us: u64) -> u64 {
        let (budget, mut now) = (meter.budget(JOURNAL_BLOCKS), meter.since.after(Duration::from_secs(60)));
        meter.resume(now);
        for _ in 0..budget {
            now = now.after(Duration::from_micros(request_us));
            meter.request_done(now);
        }
        meter.checkpoint_done();
        budget
    }

    #[test]
    fn checkpoints_grow_to_what_the_disk_does_in_their_time() {
        let mut ssd = Meter::default();
        assert_eq!([(); 4].map(|()| checkpoint(&mut ssd, 20)), [256, 1024, 4096, 16384]);
        assert!(ssd.depth() > 64 && !ssd.is_slow());
        let mut hard_disk = Meter::default();
        assert_eq!([(); 3].map(|()| checkpoint(&mut hard_disk, 10_000)).map(|n| n / 10), [25, 30, 30]);
        assert_eq!((hard_disk.depth(), hard_disk.is_slow(), hard_disk.is_faulty()), (4, true, false));
    }

    #[test]
    fn a_disk_that_hangs_is_faulty_until_it_works_again() {
        let mut meter = Meter::default();
        checkpoint(&mut meter, 60_000_000);
        assert!(meter.is_faulty());
        assert_eq!(checkpoint(&mut meter, 20), MIN_REQUESTS);
        assert!(!meter.is_faulty());
        assert!((0..12).map(|_| checkpoint(&mut meter, 20)).last() > Some(10_000));
    }
}
