//! Frames to clients and tools that wait until the log entries before them are stored on another host
//! (docs/internals/archive.md#one-metadata-server).
//!
//! Invariant: frames leave in their order, so a note never overtakes the answer that it refers to.

use shards::{ConnId, Io, RawFrame, Timestamp};
use std::collections::VecDeque;
use std::ops::Range;

struct Waiting {
    /// The entry that was applied last when the frame was made.
    index: u64,
    since: Timestamp,
    conn: ConnId,
    frame: RawFrame,
}

#[derive(Default)]
pub(super) struct Withheld {
    /// The entry that new frames wait for. `None` only if none waits.
    awaited: Option<u64>,
    frames: VecDeque<Waiting>,
}

impl Withheld {
    pub fn send(&mut self, conn: ConnId, frame: RawFrame, io: &mut dyn Io) {
        match self.awaited {
            Some(index) => self.frames.push_back(Waiting { index, since: io.now(), conn, frame }),
            None => io.send(conn, frame),
        }
    }

    /// `unstored`: those that are applied, and not stored elsewhere. Sends the frames from before them.
    pub fn set(&mut self, unstored: Option<Range<u64>>, io: &mut dyn Io) {
        self.awaited = unstored.clone().and_then(Iterator::last);
        let waits = |frame: &Waiting| unstored.as_ref().is_some_and(|entries| entries.contains(&frame.index));
        while self.frames.front().is_some_and(|first| !waits(first)) {
            let Waiting { conn, frame, .. } = self.frames.pop_front().expect("it has a front");
            io.send(conn, frame);
        }
    }

    /// Since when the oldest frame waits.
    pub fn since(&self) -> Option<Timestamp> {
        self.frames.front().map(|first| first.since)
    }
}
