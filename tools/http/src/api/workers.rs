//! Limits the requests that are carried out at a time, so that a busy panel can't crowd the guests out at the master.

use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

pub struct Workers {
    free: Mutex<usize>,
    freed: Condvar,
}

/// Frees its place when it is dropped.
pub struct Worker<'a>(&'a Workers);

impl Workers {
    pub fn new(count: usize) -> Workers {
        Workers { free: Mutex::new(count), freed: Condvar::new() }
    }

    pub fn enter(&self, within: Duration) -> Option<Worker<'_>> {
        let free = self.free.lock().unwrap_or_else(PoisonError::into_inner);
        let (mut free, _) = self
            .freed
            .wait_timeout_while(free, within, |free| *free == 0)
            .unwrap_or_else(PoisonError::into_inner);
        *free = free.checked_sub(1)?;
        Some(Worker(self))
    }
}

impl Drop for Worker<'_> {
    fn drop(&mut self) {
        *self.0.free.lock().unwrap_or_else(PoisonError::into_inner) += 1;
        self.0.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_is_given_once_until_it_is_freed() {
        let workers = Workers::new(1);
        let first = workers.enter(Duration::ZERO);
        assert!(first.is_some() && workers.enter(Duration::ZERO).is_none());
        drop(first);
        assert!(workers.enter(Duration::ZERO).is_some());
    }
}
