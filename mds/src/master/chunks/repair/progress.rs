//! How fast copies are made, and when the last one will be.

use super::Repair;
use crate::master::cluster::copy_rates::{Copied, Piece};
use shards::Timestamp;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use wire::CsId;
use wire::mds_api::RepairStat;

/// The rate is measured over this time, or over so many copies if these have taken longer.
const WINDOW: Duration = Duration::from_secs(30);
const MIN_COPIES: usize = 16;
/// Work that resumes sooner is the same repair.
const MAX_GAP: Duration = Duration::from_secs(1);

/// Copies of replicas and fragments since work began.
#[derive(Default)]
pub struct Progress {
    began: Timestamp,
    busy_at: Timestamp,
    is_busy: bool,
    done: u64,
    replicas: u64,
    fragments: u64,
    rebuilding_fragments: u64,
    /// When copies have ended, with their senders. A fragment has no single one.
    recent: VecDeque<(Timestamp, Option<CsId>)>,
    recent_by_sender: BTreeMap<CsId, u64>,
    /// Those that the disks' rates do not include yet.
    unmeasured: Vec<Copied>,
}

impl Progress {
    /// There are replicas to copy, or none any more.
    pub fn set_busy(&mut self, is_busy: bool, now: Timestamp) {
        let was_busy = std::mem::replace(&mut self.is_busy, is_busy || self.rebuilding_fragments > 0);
        if self.is_busy && !was_busy && now.since(self.busy_at) > MAX_GAP {
            self.began = now;
            self.done = 0;
            self.recent.clear();
            self.recent_by_sender.clear();
        }
        if self.is_busy {
            self.busy_at = now;
        }
        while self.recent.len() > MIN_COPIES
            && let Some(&(at, sender)) = self.recent.front()
            && now.since(at) > WINDOW
        {
            self.recent.pop_front();
            if let Some(count) = sender.and_then(|cs| self.recent_by_sender.get_mut(&cs)) {
                *count -= 1;
            }
        }
    }

    /// A learner has everything, or a fragment is on its new server.
    pub fn copied(&mut self, copy: Copied) {
        let sender = match copy.piece {
            Piece::Replica { from } | Piece::Changes { from } => Some(from),
            Piece::Fragment { .. } => None,
        };
        match sender {
            Some(cs) => {
                self.replicas += 1;
                *self.recent_by_sender.entry(cs).or_default() += 1;
            }
            None => self.fragments += 1,
        }
        self.done += 1;
        self.recent.push_back((copy.ended, sender));
        self.unmeasured.push(copy);
    }

    /// The time in which the recent copies were made.
    fn span(&self, now: Timestamp) -> Duration {
        let oldest = self.recent.front().map_or(Duration::ZERO, |(at, _)| now.since(*at));
        now.since(self.began).min(oldest.max(WINDOW)).max(Duration::from_secs(1))
    }

    fn per_s(&self, now: Timestamp) -> f64 {
        if self.is_busy { self.recent.len() as f64 / self.span(now).as_secs_f64() } else { 0.0 }
    }

    /// The time for the waiting and running copies, if `recent` ones were made in the span.
    fn seconds_for(&self, work: Work, recent: u64, now: Timestamp) -> f64 {
        let span = self.span(now);
        // The running copies are half done on average. Unless the span began with the work, as many were at its start.
        let half = work.running as f64 / 2.0;
        let made = recent as f64 + if now.since(self.began) <= span { half } else { 0.0 };
        (work.waiting as f64 + half) * span.as_secs_f64() / made.max(1.0)
    }

    /// `senders`: the work that nobody takes off each, which may go on when all other work has ended. A slow receiver shows
    /// in the rates of the senders that wait for it.
    fn seconds_left(&self, all: Work, senders: &BTreeMap<CsId, Work>, now: Timestamp) -> Option<u64> {
        if !self.is_busy || self.recent.is_empty() || all.waiting + all.running == 0 {
            return None;
        }
        let of_sender = |(cs, work): (&CsId, &Work)| {
            self.seconds_for(*work, self.recent_by_sender.get(cs).copied().unwrap_or(0), now)
        };
        let together = self.seconds_for(all, self.recent.len() as u64, now);
        // Senders can't be compared before each has had the time to end its first copies.
        let senders = senders.iter().filter(|_| self.done >= 2 * all.running);
        Some(senders.map(of_sender).fold(together, f64::max).ceil() as u64)
    }
}

/// Copies that are left.
#[derive(Clone, Copy, Default)]
struct Work {
    waiting: u64,
    running: u64,
}

impl Repair {
    /// Counts the fragments that were rebuilt, and those that are being rebuilt.
    pub fn note_fragments(&mut self, rebuilt: Vec<Copied>, running: usize) {
        rebuilt.into_iter().for_each(|copy| self.progress.copied(copy));
        self.progress.rebuilding_fragments = running as u64;
    }

    /// The copies that have ended since the last call.
    pub fn take_copies(&mut self) -> Vec<Copied> {
        std::mem::take(&mut self.progress.unmeasured)
    }

    /// Replicas and fragments that were copied under this master.
    pub fn copies_made(&self) -> u64 {
        self.progress.replicas + self.progress.fragments
    }

    /// Of what is queued.
    pub fn stat(&self, now: Timestamp) -> RepairStat {
        self.stat_with(0, now)
    }

    /// `due`: the replicas and fragments that are yet to be made, whether they are queued or not.
    pub fn stat_with(&self, due: u64, now: Timestamp) -> RepairStat {
        let progress = &self.progress;
        let running = self.work.fills().count() as u64 + progress.rebuilding_fragments;
        // While nothing is copied, what is due may have no place, or the rebuild may be paused.
        let due = if progress.per_s(now) > 0.0 { due } else { 0 };
        let all =
            Work { waiting: due.saturating_sub(running).max(self.work.queue().waiting() as u64), running };
        let mut senders = BTreeMap::<CsId, Work>::new();
        for ((cs, _), count) in self.work.queue().own_backlogs() {
            senders.entry(cs).or_default().waiting += count as u64;
        }
        for (_, fill) in self.work.fills() {
            senders.entry(fill.source.0).or_default().running += 1;
        }
        // Chunks also wait for a sender that has no copy running, for a related clone or a receiver: it has no rate to go by.
        senders.retain(|_, work| work.running > 0);
        RepairStat {
            waiting: all.waiting,
            copying: all.running,
            without_place: self.work.unplaceable().len(),
            done: progress.done,
            copies_total: progress.replicas,
            chunks_per_s: progress.per_s(now),
            seconds_left: progress.seconds_left(all, &senders, now),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Timestamp {
        Timestamp(seconds * 1_000_000_000)
    }

    fn waiting(waiting: u64) -> Work {
        Work { waiting, running: 0 }
    }

    /// From second 100 to `end`, each sender ends a copy every so many seconds.
    fn after(periods: &[u64], end: u64) -> Progress {
        let mut progress = Progress::default();
        progress.set_busy(true, at(100));
        for second in 101..=end {
            for (cs, _) in (1..).zip(periods).filter(|(_, period)| (second - 100) % **period == 0) {
                let piece = Piece::Replica { from: CsId(cs) };
                progress.copied(Copied { piece, to: CsId(9), began: at(second - 1), ended: at(second) });
            }
            progress.set_busy(true, at(second));
        }
        progress
    }

    #[test]
    fn the_rate_is_that_of_the_present_repair() {
        let mut progress = after(&[1], 120);
        let left = |progress: &Progress, now| progress.seconds_left(waiting(30), &BTreeMap::new(), at(now));
        assert_eq!((progress.done, progress.per_s(at(120)), left(&progress, 120)), (20, 1.0, Some(30)));
        assert!(left(&progress, 1000) > Some(1000), "nothing goes on");
        progress.set_busy(false, at(1000));
        assert_eq!(left(&progress, 1000), None);
        progress.set_busy(true, at(1001));
        assert_eq!((progress.done, progress.per_s(at(1002)), left(&progress, 1002)), (0, 0.0, None));
    }

    #[test]
    fn the_slowest_sender_decides() {
        let senders = BTreeMap::from([1, 2, 3].map(|cs| (CsId(cs), waiting(100))));
        let left = after(&[1, 1, 5], 302).seconds_left(waiting(300), &senders, at(302));
        assert_eq!(left, Some(500));
    }

    #[test]
    fn copies_that_take_longer_than_the_window_have_a_rate_too() {
        let left = after(&[60], 6159).seconds_left(waiting(100), &BTreeMap::new(), at(6159));
        assert!(left.is_some_and(|seconds| seconds.abs_diff(6000) < 100), "{left:?}");
    }
}
