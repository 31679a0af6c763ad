//! How many chunks are allocated ahead of a writer that fills the holes of a thin file in order.
//!
//! Such a chunk is a *spare* until its first write (`maps.rs`). Spares count as allocated, so they are given back as soon
//! as the writer stops (`requests/spares.rs`), and are few beside what it has written: a crash leaves them in the file.

use shards::Timestamp;
use std::ops::Range;
use std::time::Duration;

/// A run ends if it reaches no new chunk for this long. A slower writer loses little by waiting for the MDS.
pub const RUN_TIMEOUT: Duration = Duration::from_millis(500);
/// A run gets a spare for each so many chunks, up to a limit.
const RUN_PER_SPARE: u32 = 8;
const MAX_SPARES: u32 = 32;
/// A run may seem to skip so many chunks: those that one request for a waiting write has brought.
const MAX_GAP: u32 = 8;

#[derive(Default)]
pub struct Spares {
    /// The chunks that the writer has passed.
    run: Range<u32>,
    advanced_at: Timestamp,
    /// The MDS has given all that the last request for several chunks asked for. Under a quota it gives one.
    is_allowed: bool,
    pub is_asking: bool,
    pub is_timer_set: bool,
}

impl Spares {
    /// A write needs a new chunk, or takes a spare. Returns whether that continues the run.
    pub fn note_first_write(&mut self, index: u32, now: Timestamp) -> bool {
        if self.is_running(now) && self.run.contains(&index) {
            return false;
        }
        let continues =
            self.is_running(now) && index.checked_sub(self.run.end).is_some_and(|gap| gap < MAX_GAP);
        self.run = if continues { self.run.start } else { index }..index.saturating_add(1);
        self.advanced_at = now;
        self.is_allowed &= continues;
        continues
    }

    pub fn note_answer(&mut self, asked: u32, given: usize) {
        if asked > 1 || given == 0 {
            self.is_allowed = given == asked as usize;
        }
    }

    pub fn is_running(&self, now: Timestamp) -> bool {
        !self.run.is_empty() && now.since(self.advanced_at) < RUN_TIMEOUT
    }

    /// The chunks that should be ready for the writer, in a file of so many.
    pub fn window(&self, chunks: u32) -> Range<u32> {
        let count = (self.run.len() as u32 / RUN_PER_SPARE).min(MAX_SPARES);
        let count = if self.is_allowed && count > 1 { count } else { 0 };
        self.run.end..self.run.end.saturating_add(count).min(chunks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window_after(indexes: impl Iterator<Item = u32>, pause: Duration, given: usize) -> Range<u32> {
        let mut spares = Spares::default();
        for (nth, index) in (0..).zip(indexes) {
            spares.note_first_write(index, Timestamp(0).after(pause * nth));
            spares.note_answer(2, given);
        }
        spares.window(1000)
    }

    #[test]
    fn only_a_long_and_fast_run_without_a_quota_gets_spares() {
        let fast = RUN_TIMEOUT / 2;
        assert_eq!(window_after(0..16, fast, 2), 16..18);
        assert_eq!(window_after(0..500, fast, 2), 500..532);
        assert_eq!(window_after(0..990, fast, 2), 990..1000);
        assert!(window_after(0..15, fast, 2).is_empty());
        assert!(window_after(0..500, RUN_TIMEOUT, 2).is_empty());
        assert!(window_after(0..500, fast, 1).is_empty());
        assert!(window_after((0..500).map(|nth| nth * 37 % 500), fast, 2).is_empty());
    }
}
