//! Back-pressure: while write-back is behind, small writes are admitted at about its rate, and files share that rate
//! equally (docs/internals/writeback.md). So the journal does not fill up, and a file that writes less than its share
//! does not wait for the backlog of others. A write lease stands for its file.
//!
//! The *clock* runs ahead of the time by the cost of each admitted write, multiplied by the [`Pressure`]. Writes are
//! admitted in the order of start-time fair queueing, whenever the time has caught up with the clock.
//!
//! Invariants:
//! - a write that is held keeps its lock, so overlapping requests stay in order;
//! - while a write is held, the timer is set.

use super::chunks::Chunk;
use super::chunks::overlay::{BLOCKS_PER_REQUEST, Backlog, max_awaited_pages, max_waiting_blocks};
use super::disk::Disk;
use super::write::{pieces, whole_extents};
use super::writeback::{CHECKPOINT_TIME, Meter};
use super::{PAGE_BLOCKS, THROTTLE_TIMER, has_bit};
use shards::mutant::{Mutant, on};
use shards::{Io, Timestamp};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use wire::{BLOCK_BYTES, LeaseId};

/// A backlog of so many seconds slows writes down; in the middle of the range they go at the rate of write-back. It is
/// short because a shutdown waits for all of it, and so do forks on a nearly full disk.
const BACKLOG_SECONDS: Range<f64> = 10.0..40.0;
/// The same for the used part of the journal, or of the memory for waiting blocks.
const FILL: Range<f64> = 0.4..0.7;
/// Writes go at least at this fraction of the rate of write-back.
const MAX_FACTOR: f64 = 4.0;
/// A file may be ahead of its share by so much time of the disk.
const BURST: Duration = Duration::from_millis(150);
/// Time that a late timer has lost is made up for, up to this much.
const SLACK: Duration = Duration::from_millis(5);
/// The store counts as throttling for this long after it has held a write.
const THROTTLING_FOR: Duration = Duration::from_secs(1);

/// How far write-back is behind.
#[derive(Clone, Copy)]
pub(super) struct Pressure {
    /// At 1, writes are admitted at the rate of write-back; at 2, at half of it.
    factor: f64,
    request_time: Duration,
    /// If the journal is filling up: the time in which write-back frees a block of it.
    block_time: Duration,
    is_disk_faulty: bool,
    logs_deltas: bool,
}

impl Pressure {
    /// `None` if writes need not wait.
    #[inline]
    pub fn of(disk: &Disk, backlog: &Backlog, meter: &Meter) -> Option<Pressure> {
        // One checkpoint would end such a backlog, also if the journal became full.
        if !meter.takes_longer(backlog, CHECKPOINT_TIME) || on(Mutant::NeverThrottle) {
            return None;
        }
        Pressure::with_backlog(disk, backlog, meter)
    }

    fn with_backlog(disk: &Disk, backlog: &Backlog, meter: &Meter) -> Option<Pressure> {
        let behind = meter.time_for(backlog);
        let Disk { journal, config, .. } = disk;
        let of_journal = within(FILL, journal.used_bytes() as f64 / journal.total_bytes() as f64);
        let level = within(BACKLOG_SECONDS, behind.as_secs_f64())
            .max(of_journal)
            .max(within(FILL, backlog.blocks as f64 / max_waiting_blocks(config) as f64))
            .max(within(FILL, f64::from(backlog.map_pages) / f64::from(max_awaited_pages(config))));
        let journal_blocks = (journal.used_bytes() / BLOCK_BYTES as u64).max(1) as u32;
        (level > 0.0).then(|| Pressure {
            factor: (level / (1.0 - level)).min(MAX_FACTOR),
            request_time: meter.request_time(),
            block_time: if of_journal > 0.0 { behind / journal_blocks } else { Duration::ZERO },
            is_disk_faulty: meter.is_faulty(),
            logs_deltas: backlog.logs_deltas,
        })
    }

    /// The time of the disk that a write adds to the backlog. Whole extents add none.
    pub fn cost(&self, chunk: &Chunk, is_all_small: bool, blocks: &Range<u32>) -> Duration {
        let whole = if is_all_small { blocks.start..blocks.start } else { whole_extents(blocks) };
        let of_piece = |piece: Range<u32>| {
            let is_apart = !chunk.overlay.has_any(piece.start.saturating_sub(1)..piece.end + 1);
            let is_free = if self.logs_deltas { chunk.awaited | chunk.pages.mask() } else { chunk.awaited };
            let needs_page = !has_bit(is_free, piece.start / PAGE_BLOCKS);
            let count = piece.len() as u32;
            let on_disk = self.request_time * (u32::from(is_apart) + u32::from(needs_page))
                + self.request_time * count / BLOCKS_PER_REQUEST;
            // With the header of its batch.
            on_disk.max(self.block_time * (count + 1))
        };
        pieces(blocks, &whole).map(of_piece).sum()
    }
}

/// Where a value is in a range, from 0 to 1.
fn within(range: Range<f64>, value: f64) -> f64 {
    ((value - range.start) / (range.end - range.start)).clamp(0.0, 1.0)
}

/// The place of a write in the queue.
pub(super) struct QueuePosition {
    start: Duration,
    cost: Duration,
}

#[derive(Default)]
pub(super) struct Throttle {
    clock: Timestamp,
    /// The virtual time: how much of the disk's time a file has got that was always waiting.
    share: Duration,
    /// The virtual time at which each file's next write starts.
    charged: BTreeMap<LeaseId, Duration>,
    /// The costs of the held writes, by their start and their id among the suspended requests.
    held: BTreeMap<(Duration, u64), Duration>,
    is_timer_set: bool,
    throttles_until: Timestamp,
}

impl Throttle {
    /// Charges a write to its file. If it gets a queue position, it must wait, and [`Throttle::hold`] follows.
    pub fn charge(
        &mut self,
        now: Timestamp,
        by: Pressure,
        lease: LeaseId,
        cost: Duration,
    ) -> Option<QueuePosition> {
        if cost.is_zero() {
            return None;
        }
        let lease = if on(Mutant::ThrottleAllAlike) { LeaseId(0) } else { lease };
        let charged = self.charged.entry(lease).or_default();
        let start = self.share.max(*charged);
        *charged = start + cost;
        if start > self.share + BURST && (self.clock > now || !self.held.is_empty()) {
            self.note_throttling(now, by);
            return Some(QueuePosition { start, cost });
        }
        self.admit(now, by, QueuePosition { start, cost });
        None
    }

    pub fn hold(&mut self, io: &mut dyn Io, position: QueuePosition, id: u64) {
        self.held.insert((position.start, id), position.cost);
        self.set_timer(io);
    }

    pub fn on_timer(&mut self) {
        self.is_timer_set = false;
    }

    /// The next held write that may start now.
    pub fn release(&mut self, io: &mut dyn Io, pressure: Option<Pressure>) -> Option<u64> {
        let (&(start, id), &cost) = self.held.iter().next()?;
        let now = io.now();
        match pressure {
            Some(_) if self.clock > now => {
                self.set_timer(io);
                return None;
            }
            Some(by) => {
                self.admit(now, by, QueuePosition { start, cost });
                self.note_throttling(now, by);
            }
            None => {}
        }
        self.held.remove(&(start, id));
        Some(id)
    }

    /// Forgets the files that are not ahead of their share, or all once write-back has caught up.
    pub fn prune(&mut self, pressure: Option<Pressure>) {
        let share = self.share;
        self.charged.retain(|_, charged| pressure.is_some() && *charged > share);
        if pressure.is_none() {
            self.clock = Timestamp::default();
        }
    }

    /// Whether writes are slow because the disk is busy with write-back, which is no fault of the server.
    #[inline]
    pub fn is_throttling(&self, now: Timestamp) -> bool {
        now < self.throttles_until
    }

    fn admit(&mut self, now: Timestamp, by: Pressure, position: QueuePosition) {
        self.share = self.share.max(position.start.saturating_sub(BURST));
        let earliest = Timestamp(now.0.saturating_sub(SLACK.as_nanos() as u64));
        self.clock = self.clock.max(earliest).after(position.cost.mul_f64(by.factor));
    }

    fn note_throttling(&mut self, now: Timestamp, by: Pressure) {
        if !by.is_disk_faulty {
            self.throttles_until = now.after(THROTTLING_FOR);
        }
    }

    fn set_timer(&mut self, io: &mut dyn Io) {
        if !std::mem::replace(&mut self.is_timer_set, true) {
            io.set_timer(self.clock, THROTTLE_TIMER);
        }
    }
}
