//! How much of a shard's time its jobs get. While clients are active, here or at a server that a job uses, jobs do one
//! piece at a time, with pauses so long that fewer than one request in a hundred meets a piece. The rebuild of a
//! lost fragment follows the [`TimeSlices`] of its disks instead, as that of a replica does, and so does an overdue rebase.

use crate::disk_time::{Alarm, NEVER, Share, TimeSlices, untold_slice};
use shards::Timestamp;
use std::time::Duration;
use wire::time_slice::TimeSlice;

/// While clients are active, a piece is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 24;
/// A disk that hangs for a moment must not stop the jobs.
const MAX_PAUSE: Duration = Duration::from_millis(400);
/// After this long without a request, clients count as idle. It outlasts a pause, in which nothing is heard of peers.
const CLIENTS_REST: Duration = Duration::from_millis(500);

/// The pace of one job.
#[derive(Default)]
pub(super) struct JobPace {
    /// `None`: nothing presses, so it only trickles beside clients.
    pub share: Option<Share>,
    pub slices: TimeSlices,
    /// The latest time slice that a disk has told during this piece.
    slice: Option<Timestamp>,
    /// What this piece has cost the local disk, and the slowest of its sources.
    cost_here: Duration,
    cost_there: Duration,
}

impl JobPace {
    pub fn new(share: Option<Share>) -> JobPace {
        JobPace { share, ..JobPace::default() }
    }

    pub fn told_here(&mut self, slice: TimeSlice, now: Timestamp) {
        self.slice = self.slice.max(Some(now.after(slice.wait)));
        self.cost_here += slice.piece;
    }

    pub fn told_there(&mut self, slice: TimeSlice, now: Timestamp) {
        self.slice = self.slice.max(Some(now.after(slice.wait)));
        self.cost_there = self.cost_there.max(slice.piece);
    }

    /// The time slice that suits all disks of the piece.
    fn take_told(&mut self, now: Timestamp) -> Option<TimeSlice> {
        let piece = std::mem::take(&mut self.cost_here).max(std::mem::take(&mut self.cost_there));
        self.slice.take().map(|slice| TimeSlice { wait: slice.since(now), piece })
    }
}

#[derive(Default)]
pub(super) struct Pace {
    /// 0: no limit.
    pub bytes_per_s: u64,
    clients_work_until: Timestamp,
    paused_until: Timestamp,
    /// When the rate allows the next piece.
    within_rate_at: Timestamp,
    alarm: Alarm,
    /// The node must set the timer for this time.
    pub timer: Option<Timestamp>,
}

impl Pace {
    pub fn clients_work(&mut self, now: Timestamp) {
        self.clients_work_until = now.after(CLIENTS_REST);
    }

    /// `is_alone`: no other piece is in progress.
    pub fn may_begin(&mut self, job: &JobPace, is_alone: bool, now: Timestamp) -> bool {
        let slice = match job.share {
            Some(share) => job.slices.next(share, 0, now),
            None if now >= self.clients_work_until || is_alone && now >= self.paused_until => now,
            None => NEVER,
        };
        if self.alarm.is_needed(slice, now) {
            self.timer = Some(slice);
        }
        now >= self.within_rate_at.max(slice)
    }

    pub fn piece_ended(&mut self, job: &mut JobPace, began: Timestamp, bytes: u64, now: Timestamp) {
        let piece = now.since(began);
        let slice = job.take_told(now).unwrap_or_else(|| untold_slice(now < self.clients_work_until, piece));
        job.slices.answered(slice, 1, now);
        self.paused_until = now.after((piece * PAUSE_FACTOR).min(MAX_PAUSE));
        if let Some(ns) = (bytes * 1_000_000_000).checked_div(self.bytes_per_s) {
            self.within_rate_at = self.within_rate_at.max(began).after(Duration::from_nanos(ns));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEGAN: Timestamp = Timestamp(60_000_000_000);
    const MS: Duration = Duration::from_millis(1);

    /// The milliseconds for which a job rests beside clients, after a piece of 10 ms whose source tells this wait.
    fn rest_ms(share: Option<Share>, wait: Option<Duration>) -> Option<u32> {
        let mut pace = Pace::default();
        let mut job = JobPace::new(share);
        let ended = BEGAN.after(10 * MS);
        pace.clients_work(BEGAN);
        job.slices.begin(BEGAN);
        if let Some(wait) = wait {
            job.told_there(TimeSlice { wait, piece: 4 * MS }, ended);
            (0..2).for_each(|_| job.told_here(TimeSlice { wait: Duration::ZERO, piece: 3 * MS }, ended));
        }
        pace.piece_ended(&mut job, BEGAN, 0, ended);
        (0..1000).find(|ms| pace.may_begin(&job, true, ended.after(MS * *ms)))
    }

    #[test]
    fn a_rebuild_takes_its_time_slices_or_its_share_and_a_conversion_trickles() {
        let share = Some(Share { percent: 25, copies: 1 });
        assert_eq!(rest_ms(share, Some(2 * MS)), Some(2));
        assert_eq!(rest_ms(share, Some(900 * MS)), Some(14), "four times the 6 ms of the local disk");
        assert_eq!(rest_ms(share, None), Some(30), "four times the round trip");
        assert_eq!(rest_ms(None, Some(Duration::ZERO)), Some(240));
    }
}
