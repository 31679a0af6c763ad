//! Notices that small writes have stopped, so that parked blocks can go home while they delay nobody. Writes are counted by
//! [`crate::store::chunks::overlay::Backlog::generation`].

use crate::store::IDLE_TIMER;
use shards::Io;
use std::time::Duration;

/// Longer than the pauses between the commits of a guest's file system.
pub const IDLE_AFTER: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct Idle {
    /// The count of writes when the timer was set.
    watched: Option<u64>,
    /// The count that has stood for [`IDLE_AFTER`].
    idle_at: Option<u64>,
}

impl Idle {
    pub fn watch(&mut self, io: &mut dyn Io, writes: u64) {
        if self.watched.is_none() {
            self.watched = Some(writes);
            io.set_timer(io.now().after(IDLE_AFTER), IDLE_TIMER);
        }
    }

    pub fn on_timer(&mut self, writes: u64) {
        self.idle_at = self.watched.take().filter(|watched| *watched == writes);
    }

    /// Whether the store has been idle for long, and still is.
    pub fn lasts(&self, writes: u64) -> bool {
        self.idle_at == Some(writes)
    }
}
