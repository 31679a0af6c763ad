//! Gray failures: a replica that answers, but for a long time much later than the others.
//!
//! A primary measures how long each member of its sets, including itself, takes to make a write durable. Members are
//! compared over the same writes only, so that neither large writes nor a busy moment make one of them look slow. One
//! that was slow in [`WINDOWS`] consecutive windows is reported, and the metadata service decides. For a member that
//! does not answer, the time since the start of the write counts. A member that throttles writes to the rate of its
//! write-back is not slow: the others would do the same a moment later.

use super::chunk::Chunks;
use super::context::Context;
use super::outbox::MAX_REPORTED;
use shards::Timestamp;
use shards::mutant::{Mutant, on};
use shards::numbers::ByNumber;
use smallvec::SmallVec;
use std::time::Duration;
use wire::cs_api::{ChunkReport, CsRequest};
use wire::{CsId, Replica, Role};

/// Number of consecutive windows in which a member must be slow.
const WINDOWS: u32 = 5;
/// After so many windows in a row with too few writes, earlier ones are forgotten: a member that was left out has nearly
/// rested then. Before, it is reported again after a single slow window, by a chunk that was quiet.
const FORGET_AFTER: u32 = 25;
/// Fewest writes for a window to count. A single one that took the whole window is enough.
const FEWEST: u32 = 3;
/// A member whose mean time is shorter is never slow.
const FLOOR: Duration = wire::progress::SLOW_FLOOR;
/// A member is slow if it takes this many times the median of the others.
const FACTOR: u64 = wire::progress::SLOW_FACTOR as u64;

/// How long each member took for a write, or has been taking so far.
pub(super) type Times = SmallVec<[(CsId, Duration); 3]>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Slow {
    pub cs: CsId,
    /// Mean time of its writes, and of the other members for the same writes.
    pub takes: Duration,
    pub others: Duration,
}

#[derive(Default)]
struct Member {
    writes: u32,
    took_ns: u64,
    /// Sum of the medians of the others for the same writes.
    others_took_ns: u64,
    slow_windows: u32,
    /// Windows in a row with too few writes.
    idle_windows: u32,
    /// It has throttled writes in this window.
    has_throttled: bool,
}

pub(super) struct SlowWatch {
    window: Duration,
    ends_at: Option<Timestamp>,
    members: ByNumber<CsId, Member>,
}

impl SlowWatch {
    /// `sustained`: how long a member must be slow.
    pub fn new(sustained: Duration) -> SlowWatch {
        SlowWatch { window: sustained / WINDOWS, ends_at: None, members: ByNumber::default() }
    }

    /// Records one write of two or more members.
    pub fn took(&mut self, times: &Times) {
        // The members of a write that has ended are listed as they have answered.
        if !times.is_sorted_by_key(|(_, took)| *took) {
            let mut sorted = times.clone();
            sorted.sort_unstable_by_key(|(_, took)| *took);
            return self.took(&sorted);
        }
        let times @ [_, _, ..] = &times[..] else { return };
        let middle = (times.len() - 1) / 2;
        for (n, &(cs, took)) in times.iter().enumerate() {
            let median_of_others = times[middle + usize::from(n <= middle)].1;
            let member = self.members.entry(cs).or_default();
            let weight = if took >= self.window { FEWEST } else { 1 };
            member.writes += weight;
            member.took_ns += took.as_nanos() as u64 * u64::from(weight);
            member.others_took_ns += median_of_others.as_nanos() as u64 * u64::from(weight);
        }
    }

    pub fn note_throttling(&mut self, cs: CsId) {
        if let Some(member) = self.members.get_mut(&cs)
            && !on(Mutant::BlameThrottling)
        {
            member.has_throttled = true;
        }
    }

    /// Whether a window ends now. If so, call `took` for writes in flight, then [`SlowWatch::end_window`].
    pub fn is_due(&mut self, now: Timestamp) -> bool {
        let window = self.window;
        now >= *self.ends_at.get_or_insert_with(|| now.after(window))
    }

    /// Returns the members that have been slow for long enough.
    pub fn end_window(&mut self, now: Timestamp) -> Vec<Slow> {
        self.ends_at = Some(now.after(self.window));
        let mut slow = Vec::new();
        for (&cs, member) in &mut self.members {
            let enough = member.writes >= FEWEST;
            let writes = member.writes.max(1);
            let takes = Duration::from_nanos(member.took_ns) / writes;
            let others = Duration::from_nanos(member.others_took_ns) / writes;
            member.idle_windows = if enough { 0 } else { member.idle_windows + 1 };
            // A window with too few writes proves nothing, so keep the count.
            if std::mem::take(&mut member.has_throttled) {
                member.slow_windows = 0;
            } else if enough
                && (takes >= FLOOR || on(Mutant::DistanceIsSlow))
                && takes.as_micros() as u64 >= FACTOR * others.as_micros() as u64
            {
                member.slow_windows += 1;
            } else if enough || member.idle_windows >= FORGET_AFTER {
                member.slow_windows = 0;
            }
            if enough && member.slow_windows >= WINDOWS {
                slow.push(Slow { cs, takes, others });
            }
            (member.writes, member.took_ns, member.others_took_ns) = (0, 0, 0);
        }
        slow
    }
}

/// At the end of each window, reports replicas that have been slow for long.
pub(super) fn review(cx: &mut Context, chunks: &mut Chunks, now: Timestamp) {
    if !cx.slow.is_due(now) {
        return;
    }
    // Writes in flight that some replicas have stored and others have not. Those of a chunk that has lost a member wait
    // for a new set, and say nothing of anybody's speed.
    for primary in chunks.busy(cx.agenda).filter(|primary| primary.is_active() || on(Mutant::TrustOwnOutage))
    {
        for flight in primary.flights().values() {
            if let Some((began, times)) = flight.client().and_then(|write| write.times.as_ref())
                && !times.is_empty()
                && now.since(*began) >= FLOOR
            {
                let waiting = primary.set.grant.replicas.iter().filter(|r| flight.waiting.contains(&r.addr));
                let late = waiting.map(|r| r.cs).chain(flight.awaits_store.then_some(cx.rules.me));
                cx.slow.took(&times.iter().copied().chain(late.map(|cs| (cs, now.since(*began)))).collect());
            }
        }
    }
    let mut slow = cx.slow.end_window(now);
    give_up_hanging(cx, chunks, now, &mut slow);
    for Slow { cs, takes, others } in slow {
        let just_written = cx.agenda.watermarks.iter().filter(|chunk| !cx.agenda.busy.contains(chunk.row));
        let in_use = chunks.busy(cx.agenda).chain(just_written.filter_map(|chunk| chunks.primary(*chunk)));
        // Chunks that would fall below their minimum are left out, because the MDS would refuse the change.
        let spared = in_use.filter(|primary| primary.set.can_spare(cs));
        let chunks: Vec<ChunkReport> =
            spared.map(|primary| primary.set.report()).take(MAX_REPORTED).collect();
        if !chunks.is_empty() {
            let (takes_us, others_us) = (takes.as_micros() as u64, others.as_micros() as u64);
            cx.out.tell_mds(CsRequest::Slow { chunks, cs, takes_us, others_us });
        }
    }
}

/// Gives up members that answer pings, but no Prepare and no copy, as if their disks hang: requests of the chunk wait for
/// them. One in sync is reported as slow, so that it also rests, unless too many others do.
fn give_up_hanging(cx: &mut Context, chunks: &mut Chunks, now: Timestamp, slow: &mut Vec<Slow>) {
    let timeout = cx.slow.window * WINDOWS;
    chunks.for_each_busy(cx, &mut |primary, cx| {
        let late = primary.late_peers(timeout, now);
        let is_spared =
            |r: &Replica| late.contains(&r.addr) && (r.role == Role::Learner || primary.set.can_spare(r.cs));
        let hanging = primary.set.secondaries(cx.rules.me).copied().find(is_spared);
        match hanging {
            Some(Replica { role: Role::Learner, addr, .. }) => {
                primary.lost_member(cx, addr, "no answer for too long")
            }
            Some(Replica { cs, .. }) if slow.iter().all(|listed| listed.cs != cs) => {
                slow.push(Slow { cs, takes: timeout, others: Duration::ZERO })
            }
            _ => {}
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUSTAINED: Duration = Duration::from_secs(10);

    /// The number of windows (at most 20) until a member is reported, with `writes` of the given times in each.
    fn named_after(writes: usize, ms: impl Fn(u64) -> [u64; 3]) -> Option<(u64, Slow)> {
        let mut watch = SlowWatch::new(SUSTAINED);
        let mut now = Timestamp(1);
        watch.is_due(now);
        for window in 1..=20 {
            for _ in 0..writes {
                let times = (1..).map(CsId).zip(ms(window).map(Duration::from_millis));
                watch.took(&times.collect());
            }
            now = now.after(SUSTAINED / WINDOWS);
            assert!(watch.is_due(now));
            let slow = watch.end_window(now);
            assert!(slow.len() <= 1);
            if let Some(slow) = slow.first() {
                return Some((window, *slow));
            }
        }
        None
    }

    #[test]
    fn one_that_is_slow_for_long_is_named() {
        let (window, slow) = named_after(10, |_| [2, 3, 400]).unwrap();
        assert_eq!((window, slow.cs, slow.takes), (5, CsId(3), Duration::from_millis(400)));
        assert_eq!(named_after(3, |_| [500, 2, 3]).unwrap().1.cs, CsId(1), "also the primary itself");
        assert_eq!(named_after(1, |_| [2, 3, 2500]).unwrap().1.cs, CsId(3), "one that hangs");
    }

    #[test]
    fn nobody_is_named_for_a_moment_or_when_all_are_slow() {
        assert_eq!(named_after(10, |_| [2, 3, 40]), None, "below the floor");
        assert_eq!(named_after(10, |_| [300, 400, 900]), None, "a busy cluster");
        assert_eq!(named_after(10, |_| [2, 400, 400]), None, "two of three: the network of the primary");
        assert_eq!(
            named_after(10, |window| [2, 3, if window % 5 == 0 { 4 } else { 900 }]),
            None,
            "now and then"
        );
        assert_eq!(named_after(2, |_| [2, 3, 400]), None, "too few writes to say");
    }

    #[test]
    fn one_that_throttles_now_and_then_is_not_named() {
        let mut watch = SlowWatch::new(SUSTAINED);
        let times: Times = [(CsId(1), Duration::ZERO), (CsId(2), SUSTAINED)][..].into();
        for window in 1..=25 {
            watch.took(&times);
            if window <= 20 && window % 5 == 0 {
                watch.note_throttling(CsId(2));
            }
            assert_eq!(watch.end_window(Timestamp(window)).len(), usize::from(window == 25));
        }
    }

    #[test]
    fn windows_without_writes_neither_count_nor_clear() {
        let mut watch = SlowWatch::new(SUSTAINED);
        let times: Times =
            [(CsId(1), Duration::from_millis(1)), (CsId(2), Duration::from_secs(1))][..].into();
        for window in 0..10 {
            let written = window % 2 == 0;
            for _ in 0..3 * usize::from(written) {
                watch.took(&times);
            }
            let named = !watch.end_window(Timestamp(window)).is_empty();
            assert_eq!(named, window == 8);
        }
        let mut is_named_after = |idle: u32| {
            (0..idle).for_each(|_| assert!(watch.end_window(Timestamp(11)).is_empty()));
            (0..3).for_each(|_| watch.took(&times));
            !watch.end_window(Timestamp(11)).is_empty()
        };
        assert!(is_named_after(FORGET_AFTER - 2), "at once, in a chunk that was quiet");
        assert!(!is_named_after(FORGET_AFTER), "taken out and back: it begins anew");
    }
}
