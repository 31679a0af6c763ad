//! The longest recent iteration of each event loop of this process, for its metrics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

/// A loop ends a period after this time. The longest iteration is that of the present period and the one before.
pub const PERIOD: Duration = Duration::from_secs(60);

static LOOPS: Mutex<Vec<Weak<LongestIteration>>> = Mutex::new(Vec::new());

/// Only its loop writes it.
pub struct LongestIteration {
    name: String,
    periods_ns: [AtomicU64; 2],
}

impl LongestIteration {
    pub fn register(name: &str) -> Arc<LongestIteration> {
        let iteration = Arc::new(LongestIteration { name: name.into(), periods_ns: Default::default() });
        let mut loops = LOOPS.lock().unwrap_or_else(PoisonError::into_inner);
        loops.retain(|other| other.strong_count() > 0);
        loops.push(Arc::downgrade(&iteration));
        iteration
    }

    /// The longest iteration of the present period has taken so long.
    pub fn set(&self, ns: u64) {
        self.periods_ns[0].store(ns, Relaxed);
    }

    pub fn end_period(&self) {
        self.periods_ns[1].store(self.periods_ns[0].swap(0, Relaxed), Relaxed);
    }
}

/// By the names of the loops, each name once.
pub fn longest() -> std::collections::BTreeMap<String, Duration> {
    let mut all = std::collections::BTreeMap::<String, Duration>::new();
    for iteration in LOOPS.lock().unwrap_or_else(PoisonError::into_inner).iter().filter_map(Weak::upgrade) {
        let longest = all.entry(iteration.name.clone()).or_default();
        *longest = iteration
            .periods_ns
            .iter()
            .map(|ns| Duration::from_nanos(ns.load(Relaxed)))
            .fold(*longest, Ord::max);
    }
    all
}
