//! Runs requests ahead of their consumer, and gives the results in order. A thread costs far less than a request.

use std::collections::VecDeque;
use std::thread::JoinHandle;

pub const MAX_REQUESTS: usize = 32;
/// No further job starts while those that run, or wait for the consumer, hold this much.
const MAX_BYTES: u64 = 192 << 20;

/// Each job comes with the bytes that it will hold. If the iterator is dropped, the running jobs end by themselves.
pub fn in_order<T: Send + 'static>(
    jobs: impl Iterator<Item = (u64, impl FnOnce() -> T + Send + 'static)>,
) -> impl Iterator<Item = T> {
    let mut jobs = jobs.fuse();
    let mut running: VecDeque<(u64, JoinHandle<T>)> = VecDeque::new();
    std::iter::from_fn(move || {
        while running.len() < MAX_REQUESTS
            && running.iter().map(|(bytes, _)| bytes).sum::<u64>() < MAX_BYTES
            && let Some((bytes, job)) = jobs.next()
        {
            running.push_back((bytes.min(MAX_BYTES), std::thread::spawn(job)));
        }
        running.pop_front().map(|(_, job)| job.join().expect("a request does not panic"))
    })
}
