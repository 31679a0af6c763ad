//! How copies get the time of disks (docs/internals/placement.md, "The share of a copy"). A copy takes what clients leave,
//! and at least its [`Share`]. Backfills and the rebuilds of fragments follow the [`TimeSlices`] that the disks give them, and
//! `replication/pace.rs` is a disk's side of that.

use shards::mutant::{Mutant, on};
use shards::{TimerId, Timestamp};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use wire::time_slice::TimeSlice;

/// The time between a shard's ticks.
pub const TICK: Duration = Duration::from_millis(20);
/// Wakes the copies whose time slice comes before the next tick.
pub const TIME_SLICE_TIMER: TimerId = TimerId(0x04 << 56 | 1);
/// For a time slice that no passing of time brings.
pub const NEVER: Timestamp = Timestamp(u64::MAX);
/// No copy waits longer for another server's disk.
pub const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// A round trip counts for no more: a disk that hangs for a moment must not stop a repair.
const LONGEST_TRIP: Duration = Duration::from_millis(50);

/// What a copy gets at least of the disks that clients use. It is also its rank.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Share {
    pub percent: u8,
    /// So many copies go to the receiver's disk.
    pub copies: u16,
}

/// Until the master has named one.
impl Default for Share {
    fn default() -> Share {
        Share { percent: 12, copies: 1 }
    }
}

impl Share {
    pub const ALL: Share = Share { percent: 100, copies: 1 };

    pub fn yields(self) -> bool {
        self.percent < 100 && !on(Mutant::CopyIgnoresShare)
    }

    /// From the start of a piece that takes this long to the start of the next one on the same disk.
    pub fn interval(self, piece: Duration) -> Duration {
        piece * 100 / u32::from(self.percent.max(1))
    }
}

/// For a piece for which no disk has told a time slice: beside clients, the copy gets only its share.
pub fn untold_slice(clients_work: bool, round_trip: Duration) -> TimeSlice {
    let wait = if clients_work { LONGEST_PAUSE } else { Duration::ZERO };
    TimeSlice { wait, piece: round_trip.min(LONGEST_TRIP) }
}

/// When one copy may begin its pieces. Each answer brings a time slice for another piece, and a disk with time to spare gives
/// two, so that the pieces in flight come to cover the network.
#[derive(Default)]
pub struct TimeSlices {
    /// The earliest first.
    given: Vec<Timestamp>,
    /// As the last answer has told it.
    piece: Option<Duration>,
    began: Timestamp,
}

impl TimeSlices {
    /// When the next piece may begin.
    pub fn next(&self, share: Share, in_flight: usize, now: Timestamp) -> Timestamp {
        if !share.yields() {
            return now;
        }
        let interval = |piece| (share.interval(piece) * u32::from(share.copies)).min(LONGEST_PAUSE);
        let by_share = self.piece.map_or(NEVER, |piece| self.began.after(interval(piece)));
        // The first piece has no time slice, and neither has one that follows a piece without an answer.
        let given = self.given.first().copied().unwrap_or(if in_flight == 0 { now } else { NEVER });
        given.min(by_share)
    }

    pub fn begin(&mut self, now: Timestamp) {
        self.began = now;
        if !self.given.is_empty() {
            self.given.remove(0);
        }
    }

    /// `at_once`: how many pieces the copy can have in flight.
    pub fn answered(&mut self, slice: TimeSlice, at_once: usize, now: Timestamp) {
        // A disk tells no longer wait than the longest pause, so only fewer time slices can lower the rate further.
        if slice.wait >= LONGEST_PAUSE / 2 {
            self.given.clear();
        }
        self.given
            .extend(std::iter::repeat_n(now.after(slice.wait), if slice.wait.is_zero() { 2 } else { 1 }));
        self.given.sort_unstable();
        self.given.truncate(at_once);
        self.piece = Some(slice.piece);
    }
}

/// When [`TIME_SLICE_TIMER`] fires next.
#[derive(Default)]
pub struct Alarm(Timestamp);

impl Alarm {
    /// Whether the timer must be set for this time slice. A tick or an earlier timer may come first.
    pub fn is_needed(&mut self, slice: Timestamp, now: Timestamp) -> bool {
        let is_needed = now < slice && slice < now.after(TICK) && (self.0 <= now || slice < self.0);
        if is_needed {
            self.0 = slice;
        }
        is_needed
    }
}

#[derive(Default)]
struct Times {
    clients_work_until: AtomicU64,
    clients_wait_until: AtomicU64,
    read_began: AtomicU64,
    booked_until: AtomicU64,
}

/// What the shards of a disk share. They touch it at their ticks and for each piece of a copy, never for a client's
/// request. Two of them may take one time slice at the same moment, which costs clients one more piece.
#[derive(Clone, Default)]
pub struct DiskTime(Arc<Times>);

impl DiskTime {
    pub fn note_clients(&self, until: Timestamp) {
        self.0.clients_work_until.fetch_max(until.0, Relaxed);
    }

    pub fn clients_work_until(&self) -> Timestamp {
        Timestamp(self.0.clients_work_until.load(Relaxed))
    }

    pub fn note_waiting(&self, until: Timestamp) {
        self.0.clients_wait_until.fetch_max(until.0, Relaxed);
    }

    pub fn clients_wait_until(&self) -> Timestamp {
        Timestamp(self.0.clients_wait_until.load(Relaxed))
    }

    /// When a read may begin that keeps this interval to the last one. So the copy with the largest share goes first.
    pub fn next_read(&self, interval: Duration) -> Timestamp {
        Timestamp(self.0.read_began.load(Relaxed)).after(interval)
    }

    pub fn note_read(&self, at: Timestamp) {
        self.0.read_began.fetch_max(at.0, Relaxed);
    }

    /// Books this much time behind all earlier bookings, and returns the wait until it begins.
    pub fn book(&self, time: Duration, now: Timestamp) -> Duration {
        let begins = Timestamp(self.0.booked_until.load(Relaxed)).max(now);
        self.0.booked_until.fetch_max(begins.after(time).min(now.after(LONGEST_PAUSE)).0, Relaxed);
        begins.since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp(60_000_000_000);
    const PIECE: Duration = Duration::from_millis(10);
    const SHARE: Share = Share { percent: 25, copies: 5 };

    fn after_answer(wait: Duration) -> TimeSlices {
        let mut slices = TimeSlices::default();
        assert_eq!(slices.next(SHARE, 0, NOW), NOW);
        slices.begin(NOW);
        assert_eq!(slices.next(SHARE, 1, NOW), NEVER, "nothing is known of the disk");
        slices.answered(TimeSlice { wait, piece: PIECE }, 4, NOW);
        slices
    }

    #[test]
    fn a_copy_goes_on_at_its_time_slice_and_at_the_latest_by_its_share() {
        assert_eq!(after_answer(3 * PIECE).next(SHARE, 0, NOW), NOW.after(3 * PIECE));
        assert_eq!(after_answer(LONGEST_PAUSE).next(SHARE, 0, NOW), NOW.after(20 * PIECE));
        assert_eq!(after_answer(LONGEST_PAUSE).next(Share::ALL, 3, NOW), NOW);
    }

    #[test]
    fn a_disk_with_time_to_spare_gets_more_pieces_at_once_and_a_full_one_fewer() {
        let mut slices = after_answer(Duration::ZERO);
        for in_flight in 0..2 {
            assert_eq!(slices.next(SHARE, in_flight, NOW), NOW);
            slices.begin(NOW);
        }
        assert_eq!(slices.next(SHARE, 2, NOW), NOW.after(20 * PIECE));
        (0..2).for_each(|_| slices.answered(untold_slice(true, PIECE), 4, NOW));
        assert_eq!(slices.given, [NOW.after(LONGEST_PAUSE)]);
    }

    #[test]
    fn only_the_earliest_time_slice_before_the_next_tick_needs_a_timer() {
        let mut alarm = Alarm::default();
        let needs =
            [0, 30, 10, 15, 10, 5].map(|ms| alarm.is_needed(NOW.after(Duration::from_millis(ms)), NOW));
        assert_eq!(needs, [false, false, true, false, false, true]);
    }
}
