//! Limits how fast this shard copies chunks to learners: to a number of bytes per second, and to a [`Share`] of the time
//! of this disk and of the receiver's, while clients use them.

use crate::disk_time::{DiskTime, Share};
use shards::Timestamp;
use std::time::Duration;

/// Unused budget is kept for this long.
const MOST_SAVED: Duration = Duration::from_millis(100);
/// After this long without a request clients count as idle.
const CLIENTS_REST: Duration = Duration::from_millis(200);
/// No piece counts for more, and no copy waits longer for its receiver: a disk that hangs for a moment must not stop a
/// repair.
const LONGEST_PIECE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// A shard without clients wakes only for its ticks, so it may use the turns that it has missed in this time.
const TICK: Duration = Duration::from_millis(20);
/// One slow piece raises the estimate by at most one part in so many.
const RISE_PARTS: u32 = 8;
const AT_NEXT_TICK: Timestamp = Timestamp(u64::MAX);

/// A budget of bytes that fills with time and may be overdrawn by one piece, and the pauses for clients.
#[derive(Default)]
pub struct Pace {
    pub disk: DiskTime,
    /// 0: no limit.
    bytes_per_s: u64,
    left: i64,
    filled_at: Option<Timestamp>,
    clients_here_at: Option<Timestamp>,
    clients_there_at: Option<Timestamp>,
    /// The time of the quicker recent pieces, from their start until the learner has stored them.
    piece: Duration,
    /// When the first of the copies that were held back may go on.
    retry_at: Timestamp,
}

impl Pace {
    pub fn set(&mut self, bytes_per_s: u64) {
        if bytes_per_s != self.bytes_per_s {
            (self.bytes_per_s, self.left, self.filled_at) = (bytes_per_s, 0, None);
        }
    }

    /// Called at each tick.
    pub fn refill(&mut self, now: Timestamp) {
        let time = self.filled_at.map_or(Duration::ZERO, |at| now.since(at));
        self.filled_at = Some(now);
        let bytes = |time: Duration| (time.as_secs_f64() * self.bytes_per_s as f64) as i64;
        self.left = (self.left + bytes(time)).min(bytes(MOST_SAVED).max(1));
        self.retry_at = now;
        if let Some(at) = self.clients_here_at {
            self.disk.note_clients(at.after(CLIENTS_REST));
        }
    }

    /// A client's request arrived at this shard.
    pub fn client_works_here(&mut self, now: Timestamp) {
        self.clients_here_at = Some(now);
    }

    /// A server that receives copies has active clients. This is not passed on, because two servers that copy to each
    /// other would otherwise slow each other down forever.
    pub fn client_works_there(&mut self, now: Timestamp) {
        self.clients_there_at = Some(now);
    }

    /// At any shard of this disk.
    pub fn clients_work_here(&self, now: Timestamp) -> bool {
        self.has_client_within(CLIENTS_REST, now) || now < self.disk.clients_work_until()
    }

    fn has_client_within(&self, time: Duration, now: Timestamp) -> bool {
        self.clients_here_at.is_some_and(|at| now.since(at) < time)
    }

    /// Whether to ask again for the copies that were held back.
    pub fn take_retry(&mut self, now: Timestamp) -> bool {
        let is_due = now >= self.retry_at;
        if is_due {
            self.retry_at = AT_NEXT_TICK;
        }
        is_due
    }

    /// Between the pieces of one copy, while its receiver has clients.
    fn receiver_interval(&self, share: Share) -> Duration {
        (share.interval(self.piece) * u32::from(share.copies)).min(LONGEST_PAUSE)
    }

    /// Whether a copy may start a piece. `last_turn`: what [`Pace::copied`] has returned for its last one.
    pub fn may_copy(&mut self, share: Share, last_turn: Timestamp, now: Timestamp) -> bool {
        let mut due = if self.bytes_per_s == 0 || self.left > 0 { now } else { AT_NEXT_TICK };
        if share.yields() && self.clients_work_here(now) {
            due = due.max(self.disk.next_turn(share.interval(self.piece)));
        }
        // Only the answer to a piece tells of the receiver's clients, so that must count for the whole pause.
        let interval = self.receiver_interval(share);
        if share.yields() && self.clients_there_at.is_some_and(|at| now.since(at) < CLIENTS_REST + interval) {
            due = due.max(last_turn.after(interval));
        }
        if due > now {
            self.retry_at = self.retry_at.min(due);
        }
        due <= now
    }

    /// A piece was started. Returns the time of its turn.
    pub fn copied(&mut self, bytes: u64, share: Share, last_turn: Timestamp, now: Timestamp) -> Timestamp {
        if self.bytes_per_s > 0 {
            self.left -= bytes as i64;
        }
        let missed = if self.has_client_within(TICK, now) { Duration::ZERO } else { TICK };
        let earliest = Timestamp(now.0.saturating_sub(missed.as_nanos() as u64));
        self.disk.take_turn(self.disk.next_turn(share.interval(self.piece)).clamp(earliest, now));
        last_turn.after(self.receiver_interval(share)).clamp(earliest, now)
    }

    /// A piece was stored after this time. Waiting behind other requests is no use of a disk, so the estimate follows
    /// quick pieces at once, and slow ones only if they go on.
    pub fn took(&mut self, piece: Duration) {
        let piece = piece.min(LONGEST_PIECE);
        self.piece = match piece.checked_sub(self.piece) {
            Some(excess) if !self.piece.is_zero() => self.piece + excess.min(self.piece) / RISE_PARTS,
            _ => (self.piece + piece) / 2,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE_BYTES: u64 = 256 << 10;
    const UNPACED: u64 = 50 * 200;

    /// The pieces of 1 ms that the shards of a disk begin in a second, on average. They wake only for their ticks.
    fn pieces(shards: usize, share: Share, at_tick: impl Fn(&mut Pace, Timestamp)) -> u64 {
        let disk = DiskTime::default();
        let new = |_| {
            (Pace { disk: disk.clone(), piece: Duration::from_millis(1), ..Pace::default() }, Timestamp(0))
        };
        let mut shards: Vec<(Pace, Timestamp)> = (0..shards).map(new).collect();
        let mut begun = 0;
        for now in (1..=500).map(|tick| Timestamp(0).after(TICK * tick)) {
            at_tick(&mut shards[0].0, now);
            for (pace, last_turn) in shards.iter_mut().rev() {
                pace.refill(now);
                for _ in 0..200 {
                    if pace.may_copy(share, *last_turn, now) {
                        *last_turn = pace.copied(PIECE_BYTES, share, *last_turn, now);
                        begun += 1;
                    }
                }
            }
        }
        begun / 10
    }

    #[track_caller]
    fn assert_near(found: u64, wanted: u64) {
        assert!(found.abs_diff(wanted) <= wanted / 20, "{found} in the place of {wanted}");
    }

    #[test]
    fn the_rate_is_kept_whatever_the_size_of_pieces() {
        for mb in [1, 10, 100] {
            assert_near(pieces(1, Share::ALL, |pace, _| pace.set(mb << 20)) * PIECE_BYTES, mb << 20);
        }
    }

    #[test]
    fn all_shards_of_a_disk_divide_one_share_while_any_has_clients() {
        let with_clients = |pace: &mut Pace, now| {
            pace.client_works_here(now);
            pace.refill(now);
        };
        for shards in [2, 8] {
            for percent in [10, 25, 50] {
                assert_near(
                    pieces(shards, Share { percent, copies: 1 }, with_clients),
                    10 * u64::from(percent),
                );
            }
        }
        assert_eq!(pieces(1, Share::default(), |_, _| {}), UNPACED, "nobody is disturbed");
        assert_eq!(pieces(1, Share::ALL, with_clients), UNPACED, "clients wait for it");
    }

    #[test]
    fn the_copies_to_a_disk_divide_its_share_and_its_clients_are_not_told_further() {
        let at_tick = |pace: &mut Pace, now| {
            pace.client_works_there(now);
            assert!(!pace.clients_work_here(now));
        };
        assert_near(pieces(1, Share { percent: 50, copies: 5 }, at_tick), 100);
    }

    #[test]
    fn pieces_that_wait_in_a_queue_cost_little_but_a_slow_disk_counts_in_full() {
        let mut pace = Pace::default();
        let mut estimate_ms = |pieces_ms: &[u64]| {
            pieces_ms.iter().cycle().take(80).for_each(|ms| pace.took(Duration::from_millis(*ms)));
            pace.piece.as_millis()
        };
        assert_eq!(estimate_ms(&[1, 20]), 1);
        assert_eq!(estimate_ms(&[20]), 19);
    }

    #[test]
    fn a_disk_that_has_hung_delays_the_next_piece_only_a_little() {
        let mut pace = Pace::default();
        let share = Share { percent: 25, copies: 1 };
        let now = Timestamp(1);
        pace.took(Duration::from_secs(60));
        pace.client_works_here(now);
        let turn = pace.copied(1, share, Timestamp(0), now);
        assert!(pace.take_retry(now) && !pace.may_copy(share, turn, now) && !pace.take_retry(now));
        let later = now.after(2 * LONGEST_PIECE);
        assert!(pace.take_retry(later) && pace.may_copy(share, turn, later));
    }
}
