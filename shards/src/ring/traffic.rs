//! Counts the bytes that loops send and receive, by whether they were copied. docs/admin-guide/metrics.md explains the
//! metrics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};

/// Only one loop writes it, so it needs no locked instruction.
#[derive(Default, Debug)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    #[inline]
    pub fn add(&self, count: usize) {
        self.0.store(self.get() + count as u64, Relaxed);
    }

    #[inline]
    pub fn get(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

/// The counters of one loop, in a cache line of their own.
#[derive(Default, Debug)]
#[repr(align(64))]
pub(super) struct Traffic {
    pub sent_zero_copy: Counter,
    pub sent_copied: Counter,
    pub received_in_place: Counter,
    pub received_copied: Counter,
    /// Sends with large payloads that were copied, by the reason.
    pub kernel_copied: Counter,
    pub refused: Counter,
    pub over_limit: Counter,
}

fn of_all_loops() -> MutexGuard<'static, Vec<Arc<Traffic>>> {
    static ALL: Mutex<Vec<Arc<Traffic>>> = Mutex::new(Vec::new());
    ALL.lock().expect("no panic under this lock")
}

impl Traffic {
    /// Continues the counters of a loop that has ended, if there is one. So the sums never fall, and the list stays short.
    pub fn for_new_loop() -> Arc<Traffic> {
        let mut all = of_all_loops();
        let unused = all.iter_mut().position(|traffic| Arc::get_mut(traffic).is_some());
        let index = unused.unwrap_or_else(|| {
            all.push(Arc::default());
            all.len() - 1
        });
        all[index].clone()
    }
}

/// Passes the network counters of this process to `counter`, each with its name, help text and labels.
pub fn report_traffic(mut counter: impl FnMut(&'static str, &'static str, &[(&'static str, &str)], u64)) {
    let all = of_all_loops().clone();
    let mut report = |(name, help, label), value, of: fn(&Traffic) -> &Counter| {
        counter(name, help, &[(label, value)], all.iter().map(|traffic| of(traffic).get()).sum());
    };
    let sent = ("net_sent_bytes", "Bytes of frames sent", "how");
    report(sent, "zero_copy", |traffic| &traffic.sent_zero_copy);
    report(sent, "copied", |traffic| &traffic.sent_copied);
    let received = ("net_received_payload_bytes", "Bytes of payloads received", "how");
    report(received, "in_place", |traffic| &traffic.received_in_place);
    report(received, "copied", |traffic| &traffic.received_copied);
    let fallbacks = ("net_zero_copy_fallbacks", "Sends that were meant to be zero-copy and were not", "why");
    report(fallbacks, "kernel_copied", |traffic| &traffic.kernel_copied);
    report(fallbacks, "refused", |traffic| &traffic.refused);
    report(fallbacks, "over_limit", |traffic| &traffic.over_limit);
}
