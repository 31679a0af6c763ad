//! This shard's disk, as copies meet it (docs/internals/placement.md, "The share of a copy"). It says when a backfill may
//! read a piece here, and gives time slices to the copies that send their pieces here or fetch them. It also limits the bytes
//! per second of this shard's backfills.

use crate::disk_time::{Alarm, DiskTime, NEVER, Share, TICK, TIME_SLICE_TIMER};
use crate::ranges::COPY_BLOCKS;
use shards::mutant::{Mutant, on};
use shards::{Io, Timestamp};
use std::time::Duration;
use wire::time_slice::TimeSlice;
use wire::{BLOCK_BYTES, MAX_IO_BYTES};

/// Unused budget is kept for this long.
const MOST_SAVED: Duration = Duration::from_millis(100);
/// After this long without a request clients count as idle.
const CLIENTS_REST: Duration = Duration::from_millis(200);
/// For this much longer, the disk's queue stays short for their next request.
const CLIENTS_MAY_RETURN: Duration = Duration::from_secs(2);
/// No piece counts for more: a hard disk needs less, and the rest was a wait behind clients' requests or a hang.
const LONGEST_PIECE: Duration = Duration::from_millis(25);
/// A share is taken with up to so many reads at the disk, because each may wait in the clients' queue.
const READS_BY_SHARE: usize = 4;
/// The scale of [`Pace::clients_part`], and the number of ticks over which it is averaged.
const WHOLE: i32 = 10_000;
const MEAN_TICKS: i32 = 16;

/// What this shard has at its disk at one moment.
#[derive(Clone, Copy, Default)]
pub(super) struct DiskLoad {
    pub is_flash: bool,
    pub clients_wait: bool,
    /// Pieces of copies, and those of them that are read for this shard's own.
    pub pieces: usize,
    pub reads: usize,
}

impl DiskLoad {
    /// So many pieces may be at the disk. A client's request waits for all of them.
    fn depth(self, has_clients: bool) -> usize {
        match (self.is_flash, has_clients) {
            (false, true) => 1,
            (true, true) => 2,
            (false, false) => 4,
            (true, false) => 32,
        }
    }
}

#[derive(Default)]
pub(super) struct Pace {
    pub disk: DiskTime,
    /// 0: no limit.
    bytes_per_s: u64,
    /// A budget of bytes that fills with time and may be overdrawn by one piece.
    left: i64,
    filled_at: Option<Timestamp>,
    clients_here_at: Option<Timestamp>,
    /// The part of the recent ticks at which a client's request has waited at any shard.
    clients_part: i32,
    /// What this shard has last told the others of its waiting clients.
    told_waiting: Timestamp,
    /// The mean time for which a piece occupies the disk, and when the last one has ended.
    piece: Option<Duration>,
    piece_ended_at: Timestamp,
    /// When the first of the copies that were held back may go on.
    retry_at: Timestamp,
    /// One of them goes on sooner if no client's request waits any more.
    awaits_clients: bool,
    alarm: Alarm,
}

impl Pace {
    pub fn set(&mut self, bytes_per_s: u64) {
        if bytes_per_s != self.bytes_per_s {
            (self.bytes_per_s, self.left, self.filled_at) = (bytes_per_s, 0, None);
        }
    }

    /// `clients_wait`: at this shard.
    pub fn on_tick(&mut self, clients_wait: bool, now: Timestamp) {
        let time = self.filled_at.map_or(Duration::ZERO, |at| now.since(at));
        self.filled_at = Some(now);
        self.left = (self.left + self.bytes_in(time)).min(self.bytes_in(MOST_SAVED).max(1));
        self.retry_at = now;
        if let Some(at) = self.clients_here_at {
            self.disk.note_clients(at.after(CLIENTS_REST));
        }
        let sample = if clients_wait || now < self.others_wait_until() { WHOLE } else { 0 };
        self.clients_part += (sample - self.clients_part) / MEAN_TICKS;
        if clients_wait {
            self.told_waiting = now.after(TICK);
            self.disk.note_waiting(self.told_waiting);
        }
    }

    fn bytes_in(&self, time: Duration) -> i64 {
        (time.as_secs_f64() * self.bytes_per_s as f64) as i64
    }

    // ---- clients ----

    /// A client's request arrived at this shard.
    pub fn client_works_here(&mut self, now: Timestamp) {
        self.clients_here_at = Some(now);
    }

    /// At any shard of this disk.
    pub fn clients_work_here(&self, now: Timestamp) -> bool {
        self.clients_work_until().is_some_and(|until| now < until)
    }

    fn has_clients(&self, now: Timestamp) -> bool {
        self.clients_work_until().is_some_and(|until| now < until.after(CLIENTS_MAY_RETURN))
    }

    /// `None` if the disk has never had any.
    fn clients_work_until(&self) -> Option<Timestamp> {
        let at_any_shard = Some(self.disk.clients_work_until()).filter(|until| *until > Timestamp(0));
        self.clients_here_at.map(|at| at.after(CLIENTS_REST)).max(at_any_shard)
    }

    /// A request that waits at another shard's tick counts as waiting until its next one, which is right on average.
    fn others_wait_until(&self) -> Timestamp {
        Some(self.disk.clients_wait_until()).filter(|until| *until != self.told_waiting).unwrap_or_default()
    }

    /// The percentage of the disk's time that clients leave.
    fn free_percent(&self) -> u32 {
        if on(Mutant::CopyTakesOnlyShare) { 0 } else { ((WHOLE - self.clients_part) * 100 / WHOLE) as u32 }
    }

    // ---- the time of pieces ----

    fn piece(&self) -> Duration {
        self.piece.unwrap_or(LONGEST_PIECE)
    }

    /// The time in which an earlier piece was still at the disk is charged to that one.
    fn piece_ended(&mut self, began: Timestamp, now: Timestamp) {
        let took = now.since(began.max(self.piece_ended_at)).min(LONGEST_PIECE);
        self.piece = Some(self.piece.map_or(took, |mean| (3 * mean + took) / 4));
        self.piece_ended_at = now;
    }

    // ---- this shard's backfills ----

    /// A hard disk spends most of a small piece on its seek. A low rate needs small pieces to be even.
    pub fn piece_blocks(&self, is_flash: bool) -> u32 {
        let is_slowed = self.bytes_per_s > 0 && self.bytes_in(MOST_SAVED) < MAX_IO_BYTES as i64;
        if is_flash || is_slowed { COPY_BLOCKS } else { (MAX_IO_BYTES / BLOCK_BYTES) as u32 }
    }

    /// Whether a backfill may read a piece. `slice`: when its receiver allows one.
    pub fn may_read(&mut self, share: Share, slice: Timestamp, load: DiskLoad, io: &mut dyn Io) -> bool {
        let now = io.now();
        let due = if slice > now { slice } else { self.next_read(share, load, now) };
        if due > now {
            self.retry_at = self.retry_at.min(due);
            if self.alarm.is_needed(due, now) {
                io.set_timer(due, TIME_SLICE_TIMER);
            }
        }
        due <= now
    }

    fn next_read(&mut self, share: Share, load: DiskLoad, now: Timestamp) -> Timestamp {
        if self.bytes_per_s > 0 && self.left <= 0 {
            return NEVER;
        }
        let has_clients = self.has_clients(now);
        let has_room = load.reads < load.depth(has_clients);
        if !share.yields() || has_room && !has_clients {
            return now;
        }
        let by_share = if load.reads < READS_BY_SHARE {
            self.disk.next_read(share.interval(self.piece()))
        } else {
            NEVER
        };
        // A client that sends each request when the last has ended leaves gaps, but no time.
        if !has_room || self.free_percent() <= share.percent.into() {
            return by_share;
        }
        self.awaits_clients |= load.clients_wait;
        if load.clients_wait { by_share } else { by_share.min(self.others_wait_until()) }
    }

    pub fn read_begins(&mut self, bytes: u64, now: Timestamp) {
        if self.bytes_per_s > 0 {
            self.left -= bytes as i64;
        }
        self.disk.note_read(now);
    }

    pub fn read_ended(&mut self, began: Timestamp, now: Timestamp) {
        self.piece_ended(began, now);
        self.retry_at = now;
    }

    /// Whether to ask again for the copies that were held back.
    pub fn take_retry(&mut self, clients_wait: impl FnOnce() -> bool, now: Timestamp) -> bool {
        let is_due = now >= self.retry_at || self.awaits_clients && !clients_wait();
        if is_due {
            self.retry_at = NEVER;
            self.awaits_clients = false;
        }
        is_due
    }

    // ---- other copies ----

    /// A piece that was asked of this disk has ended. The time slices of all copies follow one another, so their pieces come
    /// one by one, at the rate that fills the time which clients leave.
    pub fn give_slice(&mut self, began: Timestamp, load: DiskLoad, now: Timestamp) -> TimeSlice {
        self.piece_ended(began, now);
        let piece = self.piece();
        let has_clients = self.has_clients(now);
        let depth = load.depth(has_clients);
        let time = match has_clients {
            true => piece * 100 / (self.free_percent().max(1) * depth as u32),
            false if load.pieces < depth => return TimeSlice { wait: Duration::ZERO, piece },
            false => piece,
        };
        // A growing queue shows that pieces take longer than they are counted. Two may merely wait for one flush.
        let crowding = 1 + load.pieces / (depth + 2);
        TimeSlice { wait: self.disk.book(time * crowding as u32, now), piece }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Timestamp = Timestamp(60_000_000_000);
    const PIECE: Duration = Duration::from_millis(1);
    const PIECE_BYTES: u64 = 256 << 10;
    const QUARTER: Share = Share { percent: 25, copies: 1 };

    /// The pieces that the shards of a hard disk read in a second, on average. Clients use the first shard, and
    /// `clients_wait` says in which milliseconds they wait there.
    fn reads(shards: usize, share: Share, bytes_per_s: u64, clients_wait: fn(u32) -> bool) -> u64 {
        let disk = DiskTime::default();
        let mut paces: Vec<Pace> =
            (0..shards).map(|_| Pace { disk: disk.clone(), ..Pace::default() }).collect();
        paces[shards - 1].set(bytes_per_s);
        let mut begun = 0;
        for ms in 0..12_000 {
            let now = START.after(PIECE * ms);
            paces[0].client_works_here(now);
            if ms % 20 == 0 {
                (0..shards).for_each(|nth| paces[nth].on_tick(nth == 0 && clients_wait(ms), now));
            }
            let load = DiskLoad { clients_wait: shards == 1 && clients_wait(ms), ..DiskLoad::default() };
            let copier = &mut paces[shards - 1];
            if copier.next_read(share, load, now) <= now {
                copier.read_begins(PIECE_BYTES, now);
                copier.read_ended(now, now.after(PIECE));
                begun += u64::from(ms >= 2000);
            }
        }
        begun / 10
    }

    #[track_caller]
    fn assert_near(found: u64, wanted: u64) {
        assert!(found.abs_diff(wanted) <= wanted / 20, "{found} in the place of {wanted}");
    }

    /// A disk whose clients have long waited at one tick in `period`, and that tick's time.
    fn beside_clients(period: u32) -> (Pace, Timestamp) {
        let mut pace = Pace::default();
        (0..200).for_each(|tick| pace.on_tick(tick % period == 0, START.after(TICK * tick)));
        let now = START.after(TICK * 200);
        pace.client_works_here(now);
        (pace, now)
    }

    #[test]
    fn the_rate_is_kept_and_a_low_one_has_small_pieces() {
        for mb in [1, 10, 100] {
            assert_near(reads(1, Share::ALL, mb << 20, |_| true) * PIECE_BYTES, mb << 20);
        }
        let mut pace = Pace::default();
        assert_eq!([true, false].map(|is_flash| pace.piece_blocks(is_flash)), [64, 256]);
        pace.set(1 << 20);
        assert_eq!(pace.piece_blocks(false), 64);
    }

    #[test]
    fn a_backfill_reads_in_the_time_that_the_clients_of_any_shard_leave() {
        for shards in [1, 2] {
            assert_near(reads(shards, QUARTER, 0, |_| false), 1000);
            // Four fifths, and its share of the rest.
            assert_near(reads(shards, QUARTER, 0, |ms| ms % 100 < 20), 850);
        }
    }

    #[test]
    fn clients_that_never_rest_leave_the_share_and_no_more() {
        for shards in [1, 2] {
            for percent in [10, 25, 50] {
                assert_near(
                    reads(shards, Share { percent, copies: 1 }, 0, |_| true),
                    10 * u64::from(percent),
                );
            }
            assert_near(reads(shards, QUARTER, 0, |ms| ms % 2 == 0), 250);
            assert_near(reads(shards, Share::ALL, 0, |_| true), 1000);
        }
    }

    #[test]
    fn a_client_of_a_hard_disk_finds_one_piece_before_it() {
        let (mut pace, now) = beside_clients(10);
        let with = |reads, clients_wait| DiskLoad { reads, pieces: reads, clients_wait, is_flash: false };
        pace.read_begins(1, now);
        assert!(pace.next_read(QUARTER, with(1, false), now) > now);
        assert!(pace.next_read(QUARTER, with(0, false), now) <= now);
        assert!(pace.take_retry(|| true, now));
        assert!(pace.next_read(QUARTER, with(0, true), now) > now);
        assert!(!pace.take_retry(|| true, now) && pace.take_retry(|| false, now));
        let later = now.after(CLIENTS_REST + CLIENTS_MAY_RETURN);
        pace.read_begins(1, later);
        assert_eq!([3, 4].map(|reads| pace.next_read(QUARTER, with(reads, false), later)), [later, NEVER]);
    }

    #[test]
    fn time_slices_follow_one_another_and_leave_clients_their_time() {
        let waits_ms = |mut pace: Pace, now: Timestamp, pieces| {
            let load = DiskLoad { pieces, ..DiskLoad::default() };
            let slice = |nth| {
                let began = now.after(10 * PIECE * nth);
                pace.give_slice(began, load, began.after(10 * PIECE)).wait.as_millis()
            };
            [0, 1, 2].map(slice)
        };
        assert_eq!(waits_ms(Pace::default(), START, 3), [0, 0, 0], "nobody is disturbed");
        assert_eq!(waits_ms(Pace::default(), START, 6), [0, 10, 20], "its queue is long");
        let (pace, now) = beside_clients(2);
        let [_, second, third] = waits_ms(pace, now, 0);
        assert!((8..=11).contains(&second) && (17..=22).contains(&third), "{second} and {third} ms");
        let (pace, now) = beside_clients(1);
        assert_eq!(waits_ms(pace, now, 0), [0, 990, 1980]);
    }

    #[test]
    fn a_disk_is_charged_neither_for_its_queue_nor_for_a_hang() {
        let mut pace = Pace::default();
        (1..=8).for_each(|nth| pace.piece_ended(START, START.after(PIECE * nth)));
        assert_eq!(pace.piece(), PIECE);
        pace.piece_ended(START, START.after(Duration::from_secs(60)));
        assert_eq!(pace.piece(), 7 * PIECE);
    }
}
