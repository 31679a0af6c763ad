//! Scrub: reads everything a shard holds once per period (also data that many clones share), so that damage
//! on the disk is found while other replicas are intact. Sans-io: [`Scrub::next`] says what to verify now,
//! [`Scrub::done`] takes the result; the node does the rest. What is only read at a start is small, and is read back
//! more often. `compare` compares each verified piece with another replica.
//!
//! Invariants:
//! - one piece is verified at a time, and none while clients wait, so that scrubbing does not add latency. A late scrub
//!   continues nevertheless, but only as fast as its period requires;
//! - a pass begins one period after the last one began, not earlier;
//! - a pass visits the chunks in the order of their ids, and continues where it was after a restart;
//! - every block is verified if it exists from the start of the pass until the pass reaches it.

mod compare;

use crate::store::Store;
pub use compare::{Comparison, Step, Verified};
use shards::Timestamp;
use std::time::Duration;
use wire::ChunkId;

/// Maximum number of blocks to verify at once: 1 MiB.
const PIECE_BLOCKS: u32 = 256;
const PIECE_BYTES: u64 = PIECE_BLOCKS as u64 * wire::BLOCK_BYTES as u64;
/// Maximum number of bytes that may be caught up after a pause. A scrub with that much credit is late.
const MOST_CREDIT_BYTES: u64 = 16 << 20;
/// Minimum rate, so that a nearly empty server is verified soon and a pass ends.
const LEAST_BYTES_PER_S: u64 = 1 << 20;
/// Shared data that is met again is not read, but its map page is, and its checksums are compared. That is charged as
/// this part of its size.
const SKIPPED_COST_DIVISOR: u64 = 16;
/// How often to read back the data that is otherwise only read at a start.
const READ_BACK_EVERY: Duration = Duration::from_secs(3600);

/// Precedes the time in the saved position.
const BEGAN: &str = " began=";

/// What to verify: a chunk and a range of its blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Piece {
    pub chunk: ChunkId,
    pub first_block: u32,
    pub blocks: u32,
}

/// What reading a piece has shown.
#[derive(Debug)]
pub enum Scrubbed {
    Intact(Verified),
    Damaged,
    Deleted,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    /// Completed passes since the shard was created.
    pub passes: u64,
    /// Bytes verified in this pass, and bytes in total.
    pub done_bytes: u64,
    pub total_bytes: u64,
    /// Damaged pieces found since the process started.
    pub damaged: u64,
}

pub struct Scrub {
    /// Time from the start of a pass to that of the next; zero turns scrubbing off. `None` until the cluster has told it.
    period: Option<Duration>,
    /// When the current or last pass began, by the wall clock; `None` if the next one is due.
    began_ms: Option<u64>,
    /// As last told to [`Scrub::pauses`].
    wall_ms: u64,
    chunk: ChunkId,
    next_block: u32,
    under_way: bool,
    /// The last verified piece, which `done_bytes` does not include yet.
    verified: Option<Piece>,
    /// [`Store::scrub_skipped_bytes`] before that piece.
    skipped_bytes: u64,
    credit_bytes: u64,
    looked_at: Timestamp,
    read_back_at: Option<Timestamp>,
    progress: Progress,
}

impl Scrub {
    /// Continues from what [`Scrub::save`] has written; anything else starts a new pass.
    pub fn new(period: Duration, saved: Option<&[u8]>) -> Scrub {
        let text = saved.and_then(|b| std::str::from_utf8(b).ok()).unwrap_or_default();
        let numbers: Vec<u64> = text.split_whitespace().map_while(|n| n.parse().ok()).collect();
        let [chunk, block, done_bytes, passes] = numbers[..].try_into().unwrap_or([0; 4]);
        Scrub {
            period: Some(period).filter(|period| !period.is_zero()),
            wall_ms: 0,
            began_ms: text.split_once(BEGAN).and_then(|(_, ms)| ms.trim().parse().ok()),
            chunk: ChunkId(chunk),
            next_block: block as u32,
            under_way: false,
            verified: None,
            skipped_bytes: 0,
            credit_bytes: 0,
            looked_at: Timestamp(0),
            read_back_at: None,
            progress: Progress { passes, done_bytes, ..Progress::default() },
        }
    }

    /// The position of the pass: "chunk block bytes passes began=ms".
    pub fn save(&self) -> Vec<u8> {
        let p = &self.progress;
        let began = self.began_ms.map(|ms| format!("{BEGAN}{ms}")).unwrap_or_default();
        format!("{} {} {} {}{began}\n", self.chunk.0, self.next_block, p.done_bytes, p.passes).into_bytes()
    }

    /// A change of the period ends the pause between two passes.
    pub fn set_period(&mut self, period: Duration) {
        if self.period.replace(period).is_some_and(|old| old != period) && self.is_between_passes() {
            self.began_ms = None;
        }
    }

    fn period(&self) -> Duration {
        self.period.unwrap_or_default()
    }

    pub fn is_between_passes(&self) -> bool {
        self.chunk == ChunkId(0)
    }

    /// Whether the last pass has ended before its period, so that the scrub must wait. That goes by the wall clock, to
    /// survive a restart; a clock that is set back ends the pause.
    pub fn pauses(&mut self, wall_ms: u64) -> bool {
        self.wall_ms = wall_ms;
        let since_ms = self.began_ms.and_then(|began| wall_ms.checked_sub(began));
        let pauses =
            self.is_between_passes() && since_ms.is_some_and(|ms| Duration::from_millis(ms) < self.period());
        if pauses {
            self.credit_bytes = 0; // The next pass does not begin late.
        }
        pauses
    }

    pub fn progress(&self) -> Progress {
        self.progress
    }

    /// How long ago the last pass began, if that is more than two periods.
    pub fn overdue(&self) -> Option<Duration> {
        let age = Duration::from_millis(self.wall_ms.saturating_sub(self.began_ms?));
        (!self.period().is_zero() && age > 2 * self.period()).then_some(age)
    }

    /// Whether it is time for [`Store::start_reading_back`].
    pub fn is_read_back_due(&mut self, now: Timestamp) -> bool {
        // The start has just read this data.
        let is_on = !self.period().is_zero();
        let at = self.read_back_at.get_or_insert(now.after(READ_BACK_EVERY));
        let is_due = is_on && now >= *at;
        if is_due {
            *at = now.after(READ_BACK_EVERY);
        }
        is_due
    }

    /// Counts damage that is in no piece: in a file that is otherwise only read at a start, or between replicas.
    pub fn count_damage(&mut self) {
        self.progress.damaged += 1;
    }

    /// Whether the scrub must wait for clients.
    pub fn gives_way(&self, clients_wait: bool) -> bool {
        clients_wait && self.credit_bytes < MOST_CREDIT_BYTES
    }

    /// The next piece to verify, if one is due and the shard is not busy.
    pub fn next(&mut self, now: Timestamp, store: &Store, busy: bool) -> Option<Piece> {
        let waited = now.since(std::mem::replace(&mut self.looked_at, now));
        self.progress.total_bytes = store.used_bytes();
        let total = store.used_bytes() + store.shared_bytes() / SKIPPED_COST_DIVISOR;
        if self.period().is_zero() {
            return None;
        }
        let needed = (total / self.period().as_secs().max(1)).max(1);
        let rate = needed.max(LEAST_BYTES_PER_S);
        let earned = u128::from(rate) * waited.min(Duration::from_secs(60)).as_millis() / 1000;
        self.credit_bytes = (self.credit_bytes + earned as u64).min(MOST_CREDIT_BYTES);
        if let Some(piece) = self.verified.take() {
            // The number of blocks is in the map page, which verifying the piece has loaded.
            let held = held_bytes(store, piece);
            let skipped = (store.scrub_skipped_bytes() - self.skipped_bytes).min(held);
            self.progress.done_bytes += held - skipped;
            let bytes = held - skipped + skipped / SKIPPED_COST_DIVISOR;
            // Each piece also costs a seek. A server with little data is in no hurry, so it counts a piece as more, up
            // to a full one, as far as the pass still ends in its period.
            let charged = (bytes * rate / needed).min(PIECE_BYTES);
            self.credit_bytes = self.credit_bytes.saturating_sub(charged);
        }
        if self.under_way || busy || self.credit_bytes < PIECE_BYTES {
            return None;
        }
        let begins = self.is_between_passes();
        let piece = self.find(store)?;
        if begins {
            self.began_ms = Some(self.wall_ms);
        }
        self.under_way = true;
        self.skipped_bytes = store.scrub_skipped_bytes();
        Some(piece)
    }

    /// The next allocated blocks from the current position; ends the pass if there are none.
    fn find(&mut self, store: &Store) -> Option<Piece> {
        let mut next = store.chunk_from(self.chunk);
        while let Some(chunk) = next {
            if chunk != self.chunk {
                (self.chunk, self.next_block) = (chunk, 0);
            }
            if let Some(blocks) = store.allocated_from(chunk, self.next_block) {
                let end = blocks.end.min(blocks.start + PIECE_BLOCKS);
                self.next_block = end;
                return Some(Piece { chunk, first_block: blocks.start, blocks: end - blocks.start });
            }
            next = store.chunk_from(ChunkId(chunk.0 + 1));
        }
        if self.progress.done_bytes > 0 {
            self.progress.passes += 1;
        } else {
            self.began_ms = None; // There was nothing to verify.
        }
        (self.chunk, self.next_block, self.progress.done_bytes) = (ChunkId(0), 0, 0);
        None
    }

    pub fn done(&mut self, piece: Piece, damaged: bool) {
        self.under_way = false;
        self.verified = Some(piece);
        if damaged {
            self.progress.damaged += 1;
            // Repair verifies or replaces the whole chunk, so skip the rest.
            self.next_block = u32::MAX;
        }
    }
}

/// Number of allocated bytes in a piece.
fn held_bytes(store: &Store, piece: Piece) -> u64 {
    let end = piece.first_block + piece.blocks;
    let (mut from, mut blocks) = (piece.first_block, 0);
    while let Some(held) = store.allocated_from(piece.chunk, from).filter(|held| held.start < end) {
        blocks += held.end.min(end) - held.start;
        from = held.end;
    }
    u64::from(blocks) * wire::BLOCK_BYTES as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_that_began_more_than_two_periods_ago_is_overdue() {
        let overdue = |period_s, saved: &str, wall_ms| {
            let mut scrub = Scrub::new(Duration::from_secs(period_s), Some(saved.as_bytes()));
            scrub.pauses(wall_ms);
            scrub.overdue().map(|age| age.as_secs())
        };
        let begun = "3 256 4096 0 began=5000";
        assert_eq!([4000, 25_000, 26_000].map(|wall_ms| overdue(10, begun, wall_ms)), [None, None, Some(21)]);
        assert_eq!(overdue(0, begun, 26_000), None, "the scrub is off");
        assert_eq!(overdue(10, "0 0 0 0", 26_000), None, "there was nothing to verify");
    }

    #[test]
    fn a_pass_goes_on_where_it_was_saved() {
        let mut scrub = Scrub::new(Duration::ZERO, None);
        (scrub.chunk, scrub.next_block, scrub.progress.done_bytes) = (ChunkId(3), 256, 1 << 20);
        let again = Scrub::new(Duration::ZERO, Some(&scrub.save()));
        assert_eq!((again.chunk, again.next_block, again.progress.done_bytes), (ChunkId(3), 256, 1 << 20));
        for torn in [&b"3 25"[..], b"", b"x y z 1", &[0xff, 0xfe]] {
            assert_eq!(Scrub::new(Duration::ZERO, Some(torn)).chunk, ChunkId(0));
        }
    }
}
