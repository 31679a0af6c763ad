//! How much of a shard's time its jobs get. While clients are active, here or at a server that a job uses, jobs do one
//! piece at a time, with pauses so long that fewer than one request in a hundred meets a piece. The rebuild of a
//! lost fragment gets a [`Share`] of the disk instead, as that of a replica does.

use crate::disk_time::{DiskTime, Share};
use shards::Timestamp;
use std::time::Duration;

/// While clients are active, a piece is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 24;
/// A disk that hangs for a moment must not stop the jobs.
const MAX_PAUSE: Duration = Duration::from_millis(400);
/// After this long without a request, clients count as idle. It outlasts a pause, in which nothing is heard of peers.
const CLIENTS_REST: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Pace {
    /// 0: no limit.
    pub bytes_per_s: u64,
    clients_work_until: Timestamp,
    paused_until: Timestamp,
    pub disk: DiskTime,
    /// How long the last piece has taken.
    piece: Duration,
    /// When the rate allows the next piece.
    within_rate_at: Timestamp,
}

impl Pace {
    pub fn clients_work(&mut self, now: Timestamp) {
        self.clients_work_until = now.after(CLIENTS_REST);
    }

    /// `is_alone`: no other piece is in progress.
    pub fn may_begin(&self, share: Option<Share>, is_alone: bool, now: Timestamp) -> bool {
        let has_turn = match share {
            Some(share) if !share.yields() => true,
            Some(share) => is_alone && now >= self.disk.next_turn(share.interval(self.piece).min(MAX_PAUSE)),
            None => is_alone && now >= self.paused_until,
        };
        now >= self.within_rate_at && (has_turn || now >= self.clients_work_until)
    }

    pub fn piece_ended(&mut self, began: Timestamp, bytes: u64, now: Timestamp) {
        self.piece = now.since(began);
        self.paused_until = now.after((self.piece * PAUSE_FACTOR).min(MAX_PAUSE));
        if let Some(ns) = (bytes * 1_000_000_000).checked_div(self.bytes_per_s) {
            self.within_rate_at = self.within_rate_at.max(began).after(Duration::from_nanos(ns));
        }
    }
}
