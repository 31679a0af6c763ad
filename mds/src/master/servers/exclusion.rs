//! Decides which chunk servers are excluded: how many, for how long, and when they return. The evidence comes from
//! primaries that complain, and from the probes of [`super::progress`]. [`super::fitness`] says what an exclusion means.
//!
//! Invariant: each decision leaves a [`Change`] for the master to announce.

use super::changes::Change;
use crate::state::{State, config};
use health::Cause;
use shards::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::CsId;

/// A server found slow again within this time after its exclusion is excluded twice as long, up to 16 times.
const AGAIN: Duration = Duration::from_secs(600);
/// At most one in this many servers is excluded; one always may be.
const SLOW_SHARE: usize = 5;
/// A probed server returns when it has been well for this part of the time for which a slow one is excluded.
const PROBATION_SHARE: u32 = 6;
/// After a primary complained about a server, that gets no repairs for this long.
const SUSPECTED_FOR: Duration = Duration::from_secs(3);

/// The last exclusion of a server.
#[derive(Clone, Copy)]
struct Period {
    until: Timestamp,
    /// How often the server was excluded in a row.
    times: u32,
    /// Whether the end was announced.
    has_ended: bool,
}

/// A fault that probes have proved. Its server is excluded until they find it well.
struct Fault {
    cause: Cause,
    since: Timestamp,
    /// The server's requests do not end at present.
    is_stalled: bool,
    /// Whether it has lasted for `mds.wd.offline_tout`.
    is_old: bool,
    /// For how long the server must be well to return.
    probation: Duration,
}

#[derive(Default)]
pub struct Exclusions {
    periods: BTreeMap<CsId, Period>,
    faults: BTreeMap<CsId, Fault>,
    suspected_at: BTreeMap<CsId, Timestamp>,
    changes: Vec<(CsId, Change)>,
}

fn slow_timeout(state: &State) -> Duration {
    Duration::from_millis(state.cluster().config_number(config::SLOW_TIMEOUT_MS))
}

impl Exclusions {
    pub(super) fn is_slow(&self, cs: CsId, now: Timestamp) -> bool {
        self.faults.contains_key(&cs) || self.periods.get(&cs).is_some_and(|period| now < period.until)
    }

    pub(super) fn stalled_for(&self, cs: CsId, now: Timestamp) -> Option<Duration> {
        self.faults.get(&cs).filter(|fault| fault.is_stalled).map(|fault| now.since(fault.since))
    }

    pub(super) fn is_suspected(&self, cs: CsId, now: Timestamp) -> bool {
        self.suspected_at.get(&cs).is_some_and(|at| now.since(*at) < SUSPECTED_FOR)
    }

    /// What probes have proved, for reports.
    pub fn cause(&self, cs: CsId) -> Option<Cause> {
        self.faults.get(&cs).map(|fault| fault.cause)
    }

    /// A primary could not reach this server. Returns whether that is new.
    pub fn suspect(&mut self, cs: CsId, now: Timestamp) -> bool {
        self.suspected_at.insert(cs, now).is_none_or(|at| now.since(at) >= SUSPECTED_FOR)
    }

    pub(super) fn registered(&mut self, cs: CsId) {
        self.suspected_at.remove(&cs);
    }

    pub(super) fn forget(&mut self, cs: CsId) {
        self.periods.remove(&cs);
        self.faults.remove(&cs);
    }

    /// A port, a controller or the SSD of the journals fails for all servers of a host, so these do not count against each
    /// other.
    fn may_exclude(&self, cs: CsId, state: &State, now: Timestamp) -> bool {
        let host_of = |cs| state.cluster().cs(cs).map(|record| record.host_id);
        let counts = |other: &&CsId| self.is_slow(**other, now) && host_of(**other) != host_of(cs);
        let others = self.periods.keys().filter(counts).count();
        self.is_slow(cs, now) || others == 0 || others < super::members(state).count() / SLOW_SHARE
    }

    /// Begins a period, and returns its length. `None` if the server is excluded already.
    fn begin(&mut self, cs: CsId, state: &State, now: Timestamp) -> Option<Duration> {
        let times = match self.periods.get(&cs) {
            _ if self.is_slow(cs, now) => return None,
            Some(last) if now.since(last.until) < AGAIN => last.times + 1,
            _ => 1,
        };
        let length = slow_timeout(state) * (1 << (times - 1).min(4));
        self.periods.insert(cs, Period { until: now.after(length), times, has_ended: false });
        Some(length)
    }

    /// A primary finds a server slow. Returns false if so many others are excluded that this one is needed.
    pub fn complained(&mut self, cs: CsId, evidence: &str, state: &State, now: Timestamp) -> bool {
        let may = self.may_exclude(cs, state, now);
        if may && let Some(length) = self.begin(cs, state, now) {
            let seconds = length.as_secs();
            let text = format!("is slow: {evidence}. Where possible, it is not used for {seconds} sec");
            self.changes.push((cs, Change::Excluded(text)));
        }
        may
    }

    /// Probes have proved a fault. Returns false if the server is needed. A disk that completes nothing never is.
    pub(super) fn proved(&mut self, cs: CsId, cause: Cause, state: &State, now: Timestamp) -> bool {
        if cause != Cause::DiskHangs && !self.may_exclude(cs, state, now) {
            return false;
        }
        let length = self.begin(cs, state, now).unwrap_or_else(|| slow_timeout(state));
        // A slow disk looks well as soon as nobody reads from it.
        let probation =
            if matches!(cause, Cause::SlowDisk { .. }) { length } else { length / PROBATION_SHARE };
        let is_stalled = !cause.is_slowness() && cause != Cause::PortFlaps;
        self.faults.insert(cs, Fault { cause, since: now, is_stalled, is_old: false, probation });
        let words = if cause.is_slowness() { "is slow" } else { "makes no progress" };
        let text = format!("{words}: {cause}. Where possible, it is not used until it is well");
        self.changes.extend([(cs, Change::Excluded(text)), (cs, Change::Probed)]);
        true
    }

    /// A further round has probed a server with a proved fault. Returns whether the server stays excluded.
    pub(super) fn review(
        &mut self,
        cs: CsId,
        review: Review,
        offline_after: Duration,
        now: Timestamp,
    ) -> bool {
        let fault = self.faults.get_mut(&cs).expect("it has a proved fault");
        let is_old = now.since(fault.since) >= offline_after;
        // A server that is dead by now, or slow for good, must not keep its chunks from their replicas.
        let returns = review.is_dead
            || !fault.is_stalled && is_old
            || review.well_for.is_some_and(|time| time >= fault.probation);
        let is_stalled =
            review.well_for.is_none() && review.proved.map_or(fault.is_stalled, |cause| !cause.is_slowness());
        if returns || (is_stalled, is_old) != (fault.is_stalled, fault.is_old) {
            self.changes.push((cs, Change::Probed));
        }
        *fault = Fault { cause: review.proved.unwrap_or(fault.cause), is_stalled, is_old, ..*fault };
        if returns {
            self.faults.remove(&cs);
            self.periods.get_mut(&cs).expect("a fault begins a period").until = now;
        }
        !returns
    }

    /// The decisions since the last call, and what has run out. Each is returned once.
    pub(super) fn take_changes(&mut self, now: Timestamp) -> Vec<(CsId, Change)> {
        for (cs, period) in self.periods.iter_mut().filter(|(cs, _)| !self.faults.contains_key(cs)) {
            if period.until <= now && !std::mem::replace(&mut period.has_ended, true) {
                self.changes.push((*cs, Change::Readmitted));
            }
        }
        self.suspected_at.retain(|cs, at| {
            let lasts = now.since(*at) < SUSPECTED_FOR;
            self.changes.extend((!lasts).then_some((*cs, Change::Unsuspected)));
            lasts
        });
        std::mem::take(&mut self.changes)
    }
}

/// What the latest rounds say of a server with a proved fault.
#[derive(Default)]
pub(super) struct Review {
    pub well_for: Option<Duration>,
    pub proved: Option<Cause>,
    /// For long, neither the probes nor the master have heard of it.
    pub is_dead: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::master::chunks::repair::tests::Bench;

    fn at(seconds: u64) -> Timestamp {
        Timestamp(seconds * 1_000_000_000)
    }

    #[test]
    fn a_relapse_doubles_the_exclusion() {
        let mut b = Bench::new();
        let cs = b.server(1, "");
        let mut e = Exclusions::default();
        for (from, until) in [(0, 60), (70, 190), (790, 850)] {
            assert!(e.complained(cs, "", &b.state, at(from)) && e.complained(cs, "", &b.state, at(from + 1)));
            assert!(matches!(e.take_changes(at(until - 1))[..], [(_, Change::Excluded(_))]));
            assert!(e.is_slow(cs, at(until - 1)) && !e.is_slow(cs, at(until)));
            assert!(matches!(e.take_changes(at(until))[..], [(_, Change::Readmitted)]));
        }
    }

    #[test]
    fn complaints_and_probes_have_one_limit() {
        let mut b = Bench::new();
        let [first, neighbour, other] = [1, 1, 2].map(|host| b.server(host, ""));
        let mut e = Exclusions::default();
        assert!(e.proved(first, Cause::Unreachable, &b.state, at(0)));
        assert!(e.complained(neighbour, "", &b.state, at(0)), "it is on the same host");
        assert!(
            !e.complained(other, "", &b.state, at(0))
                && !e.proved(other, Cause::Unreachable, &b.state, at(0))
        );
        assert!(e.proved(other, Cause::DiskHangs, &b.state, at(0)));
    }

    #[test]
    fn a_stalled_server_returns_after_its_probation() {
        let mut b = Bench::new();
        let cs = b.server(1, "");
        let mut e = Exclusions::default();
        e.proved(cs, Cause::DiskHangs, &b.state, at(0));
        let well = |seconds| Review { well_for: Some(Duration::from_secs(seconds)), ..Review::default() };
        assert!(e.review(cs, well(9), Duration::MAX, at(99)));
        assert!(e.is_slow(cs, at(99)) && e.stalled_for(cs, at(99)).is_none());
        assert!(!e.review(cs, well(10), Duration::MAX, at(100)) && !e.is_slow(cs, at(100)));
    }
}
