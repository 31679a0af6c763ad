//! Bounded polling of a front end. A program that was answered usually asks again sooner than the lane's thread could
//! sleep and wake up.

use std::time::{Duration, Instant};

/// So many polls in a row must find nothing before some are skipped.
const MAX_EMPTY: u32 = 4;

#[derive(Clone, Copy)]
pub struct Polling {
    time: Duration,
    skips: u32,
    /// Empty polls in a row, and those skipped after them.
    empty: u32,
    /// An answer was sent since the last [`Polling::expects_request`].
    has_answered: bool,
}

/// For a disk: a poll lasts about as long as a guest needs to take an interrupt and submit again.
impl Default for Polling {
    fn default() -> Polling {
        Polling::new(Duration::from_micros(50), 64)
    }
}

impl Polling {
    /// Each poll lasts up to `time`. After a few empty ones, the next `skips` are left out.
    pub fn new(time: Duration, skips: u32) -> Polling {
        Polling { time, skips, empty: 0, has_answered: false }
    }

    pub fn answered(&mut self) {
        self.has_answered = true;
    }

    /// Whether a poll is worth its time: once after each answer.
    pub fn expects_request(&mut self) -> bool {
        std::mem::take(&mut self.has_answered)
    }

    /// Returns whether `has_request` became true.
    pub fn poll(&mut self, mut has_request: impl FnMut() -> bool) -> bool {
        if self.empty >= MAX_EMPTY {
            self.empty = (self.empty + 1) % (MAX_EMPTY + self.skips);
            return false;
        }
        let began = Instant::now();
        while !has_request() {
            if began.elapsed() >= self.time {
                self.empty += 1;
                return false;
            }
            std::hint::spin_loop();
        }
        self.empty = 0;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polls_are_skipped_only_after_empty_ones_in_a_row() {
        let mut polling = Polling::new(Duration::ZERO, 2);
        let has_request = [false, false, false, true, false, false, false, false, true, true, true];
        let found = has_request.map(|has_request| polling.poll(|| has_request));
        assert_eq!(found, [false, false, false, true, false, false, false, false, false, false, true]);
    }
}
