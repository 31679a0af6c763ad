//! Spreads the writes of a periodic checkpoint over time. Each flush of the journal also waits for what was written to its
//! disk since the last one, so a checkpoint at full speed multiplies the latency of the writes beside it.

use crate::store::PACE_TIMER;
use shards::{Io, Timestamp};
use std::time::Duration;

/// Ends early enough for the next periodic checkpoint.
const SPREAD_OVER: Duration = Duration::from_millis(1500);
/// Blocks that are submitted together. Fewer cost more CPU time, and more delay the next flush.
pub const BATCH_BLOCKS: u32 = 24;
/// Lets a small checkpoint end early.
const MAX_INTERVAL: Duration = Duration::from_millis(10);
/// Without new writes for this long, pauses serve nobody.
const IDLE_AFTER: Duration = Duration::from_millis(100);

/// The schedule of a checkpoint's batches. A disk that falls behind it gets no pauses.
pub struct Pace {
    interval: Duration,
    /// When the current batch may start.
    due: Timestamp,
    started_blocks: u32,
    /// The timer for `due` is set.
    is_paused: bool,
    /// The end of the first pause after the last new write.
    quiet_since: Option<Timestamp>,
}

impl Pace {
    pub fn new(blocks: usize, now: Timestamp) -> Pace {
        let batches = (blocks as u32).div_ceil(BATCH_BLOCKS).max(1);
        Pace {
            interval: (SPREAD_OVER / batches).min(MAX_INTERVAL),
            due: now,
            started_blocks: 0,
            is_paused: false,
            quiet_since: None,
        }
    }

    pub fn started(&mut self, blocks: usize) {
        self.started_blocks += blocks as u32;
        self.due = self.due.after(self.interval * (self.started_blocks / BATCH_BLOCKS));
        self.started_blocks %= BATCH_BLOCKS;
    }

    pub fn note_new_write(&mut self) {
        self.quiet_since = None;
    }

    /// Whether new writes have stopped. To be asked at the end of each pause.
    pub fn is_idle(&mut self, now: Timestamp) -> bool {
        now.since(*self.quiet_since.get_or_insert(now)) >= IDLE_AFTER
    }

    /// Whether the next write must wait for [`PACE_TIMER`].
    pub fn pauses(&mut self, io: &mut dyn Io) -> bool {
        if !self.is_paused && io.now() < self.due {
            self.is_paused = true;
            io.set_timer(self.due, PACE_TIMER);
        }
        self.is_paused
    }

    /// Returns whether this ends a pause. The timer may be that of an earlier checkpoint.
    pub fn on_timer(&mut self, now: Timestamp) -> bool {
        now >= self.due && std::mem::take(&mut self.is_paused)
    }
}
