//! What time it is, for decisions that delete data.
//!
//! Every server reports its wall clock, and this one follows each against its own monotonic clock. A clock that was set
//! then tells two times: the new one, and the one that it would show without the step. The clocks of all hosts give a
//! span. Data goes only when the earliest time of the span says so, and its retention begins at the latest.
//!
//! All clocks can be wrong together, or be wrong at a start, when no step shows. So a retention must also have passed in
//! *running time*: the time of the monotonic clocks, which the master logs together with each jump of the wall clocks
//! ([`RunningTime`]). Every server counts on from the last entry, so a change of master loses none of it.
//!
//! Invariants:
//! - between any entry and now, no more running time is counted than has really passed;
//! - the earliest time is not after this server's clock, nor after those of half of the hosts;
//! - a step counts only after [`STEP_BELIEVED_AFTER`], or once hosts whose clocks were not set confirm it.

use crate::state::{Moment, RunningTime};
use health::ClockOwner;
use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;
use wire::identity::CLOCK_EVERY;

/// Clocks that differ by less agree. A report may be [`CLOCK_EVERY`] old if this process stood still.
pub const MAX_SKEW_MS: i64 = 2 * CLOCK_EVERY.as_millis() as i64;
/// Long enough for an administrator to notice a bad time server.
const STEP_BELIEVED_AFTER: Duration = Duration::from_secs(24 * 3600);
/// A clock that is not reported for this long no longer counts.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(30);
/// The most running time that is lost when all metadata servers stop.
const LOG_EVERY_MS: u64 = 300_000;
/// A shorter jump is taken for a restart.
const REPORTED_JUMP_MS: u64 = 3_600_000;
const UPDATE_EVERY: Duration = Duration::from_secs(1);

/// A wall clock, by how far it is ahead of this server's monotonic clock.
#[derive(Clone, Copy, Debug)]
struct Clock {
    offset_ms: i64,
    /// The offset without the step that is in doubt, and when that was seen.
    step: Option<(i64, Timestamp)>,
    first_read: Timestamp,
    last_read: Timestamp,
}

/// The earliest and the latest offset that may be right.
type Span = (i64, i64);

fn monotonic_ms(now: Timestamp) -> i64 {
    (now.0 / 1_000_000) as i64
}

fn offset_of(wall_ms: u64, now: Timestamp) -> i64 {
    wall_ms.min(i64::MAX as u64 / 2) as i64 - monotonic_ms(now)
}

fn agree(a_ms: i64, b_ms: i64) -> bool {
    (a_ms - b_ms).abs() <= MAX_SKEW_MS
}

impl Clock {
    fn new(wall_ms: u64, now: Timestamp) -> Clock {
        Clock { offset_ms: offset_of(wall_ms, now), step: None, first_read: now, last_read: now }
    }

    fn read(self, wall_ms: u64, now: Timestamp) -> Clock {
        let offset_ms = offset_of(wall_ms, now);
        let step = match agree(offset_ms, self.offset_ms) {
            true => self.step,
            false => Some((self.step.map_or(self.offset_ms, |(without_ms, _)| without_ms), now)),
        };
        let is_unconfirmed = |&(without_ms, seen): &(i64, Timestamp)| {
            !agree(offset_ms, without_ms) && now.since(seen) < STEP_BELIEVED_AFTER
        };
        Clock { offset_ms, step: step.filter(is_unconfirmed), last_read: now, ..self }
    }

    fn span(&self) -> Span {
        let without_ms = self.step.map_or(self.offset_ms, |(without_ms, _)| without_ms);
        (self.offset_ms.min(without_ms), self.offset_ms.max(without_ms))
    }
}

pub struct Clocks {
    own: Clock,
    host: IpAddr,
    others: BTreeMap<ClockOwner, (IpAddr, Clock)>,
    /// What at least half of the hosts have reached, and have not passed. `None` without another host.
    of_hosts: Option<Span>,
    update_at: Timestamp,
    /// The running time in the state, and when this server first saw it there.
    logged: (u64, Timestamp),
}

impl Clocks {
    pub fn new(host: IpAddr, wall_ms: u64, now: Timestamp) -> Clocks {
        let own = Clock::new(wall_ms, now);
        Clocks { own, host, others: BTreeMap::new(), of_hosts: None, update_at: now, logged: (0, now) }
    }

    /// A server on `host` has reported its clock.
    pub fn heard(&mut self, owner: ClockOwner, host: IpAddr, wall_ms: u64, now: Timestamp) {
        let known = self.others.get(&owner).map(|(_, clock)| clock.read(wall_ms, now));
        self.others.insert(owner, (host, known.unwrap_or(Clock::new(wall_ms, now))));
    }

    pub fn tick(&mut self, wall_ms: u64, now: Timestamp) {
        self.own = self.own.read(wall_ms, now);
        if now < self.update_at {
            return;
        }
        self.update_at = now.after(UPDATE_EVERY);
        self.others.retain(|_, (_, clock)| now.since(clock.last_read) < FORGOTTEN_AFTER);
        if self.is_step_confirmed() {
            self.own.step = None;
        }
        // The servers of a host read one clock, and have one vote.
        let mut hosts = BTreeMap::from([(self.host, self.own.span())]);
        for (host, clock) in self.others.values() {
            let (earliest, latest) = clock.span();
            let span = hosts.entry(*host).or_insert((earliest, latest));
            *span = (span.0.min(earliest), span.1.max(latest));
        }
        let (mut earliest, mut latest): (Vec<i64>, Vec<i64>) = hosts.into_values().unzip();
        let count = earliest.len();
        self.of_hosts = (count > 1).then(|| {
            (*earliest.select_nth_unstable((count - 1) / 2).1, *latest.select_nth_unstable(count / 2).1)
        });
    }

    /// Whether this server's clock was set to the time that most clocks of other hosts have had all along.
    fn is_step_confirmed(&self) -> bool {
        let Some((_, seen)) = self.own.step else { return false };
        let others = || self.others.values().filter(|(host, _)| *host != self.host).map(|(_, clock)| clock);
        let confirms = |clock: &&Clock| {
            clock.first_read < seen && clock.step.is_none() && agree(clock.offset_ms, self.own.offset_ms)
        };
        others().filter(confirms).count() * 2 > others().count()
    }

    /// The earliest and the latest time that it may be, while this server's clock shows `wall_ms`.
    pub fn span_ms(&self, wall_ms: u64, now: Timestamp) -> (u64, u64) {
        if on(Mutant::TrustOneClock) {
            return (wall_ms, wall_ms);
        }
        // The clock may have been set since the last tick.
        let own = self.own.read(wall_ms, now).span();
        let hosts = self.of_hosts.unwrap_or(own);
        let time_ms = |offset_ms: i64| (offset_ms + monotonic_ms(now)).max(0) as u64;
        (time_ms(own.0.min(hosts.0)), time_ms(own.1.max(hosts.1)))
    }

    pub fn follow(&mut self, logged: &RunningTime, now: Timestamp) {
        if self.logged.0 != logged.total_ms() {
            self.logged = (logged.total_ms(), now);
        }
    }

    fn moment(&self, logged: &RunningTime, wall_ms: u64, now: Timestamp) -> Moment {
        let (total_ms, seen) = self.logged;
        let since_ms = if total_ms == logged.total_ms() { now.since(seen).as_millis() as u64 } else { 0 };
        Moment { running_ms: logged.total_ms() + since_ms, wall_ms: self.span_ms(wall_ms, now).1 }
    }

    /// The present moment, if it is time to log it.
    pub fn due_for_log(&self, logged: &RunningTime, wall_ms: u64, now: Timestamp) -> Option<Moment> {
        let moment = self.moment(logged, wall_ms, now);
        (!logged.explains(moment) || moment.running_ms >= logged.total_ms() + LOG_EVERY_MS).then_some(moment)
    }

    /// For how long the cluster has surely run since its clocks showed `since_ms`.
    pub fn run_since_ms(&self, since_ms: u64, logged: &RunningTime, wall_ms: u64, now: Timestamp) -> u64 {
        if on(Mutant::TrustOneClock) || on(Mutant::RunningTimeIsIgnored) {
            return u64::MAX;
        }
        let moment = self.moment(logged, wall_ms, now);
        // Until a time is logged, only that since this server's start counts.
        let then_ms = logged.at(since_ms).unwrap_or_else(|| moment.running_at(since_ms).max(0));
        (i128::from(moment.running_ms) - then_ms).try_into().unwrap_or(0)
    }

    /// Whether a server that has been the master for this long has heard the clock of another host, or has none to wait for.
    pub fn is_compared(&self, master_for: Duration) -> bool {
        self.of_hosts.is_some() || master_for >= CLOCK_EVERY + 2 * UPDATE_EVERY
    }

    /// The servers whose clocks disagree with most others, and how many milliseconds they are ahead.
    pub fn skewed(&self, me: ClockOwner) -> Vec<(ClockOwner, i64)> {
        let others = self.others.iter().map(|(owner, (_, clock))| (*owner, clock.offset_ms));
        let mut clocks: Vec<_> = others.chain([(me, self.own.offset_ms)]).collect();
        let mut offsets: Vec<i64> = clocks.iter().map(|(_, offset_ms)| *offset_ms).collect();
        offsets.sort_unstable();
        // Of two in the middle, the one nearer to what this server's clock showed without a step.
        let steady_ms = self.own.step.map_or(self.own.offset_ms, |(without_ms, _)| without_ms);
        let middle = [offsets[(offsets.len() - 1) / 2], offsets[offsets.len() / 2]];
        let median_ms = middle[usize::from((middle[1] - steady_ms).abs() < (middle[0] - steady_ms).abs())];
        clocks.retain(|(_, offset_ms)| !agree(*offset_ms, median_ms));
        clocks.into_iter().map(|(owner, offset_ms)| (owner, offset_ms - median_ms)).collect()
    }

    /// How far the clocks have jumped forward within the last day of running time.
    pub fn jump_ms(&self, logged: &RunningTime, wall_ms: u64, now: Timestamp) -> Option<u64> {
        let step_ms =
            self.own.step.and_then(|(without_ms, _)| (self.own.offset_ms - without_ms).try_into().ok());
        let moment = self.moment(logged, wall_ms, now);
        let since_ms = moment.running_ms.saturating_sub(STEP_BELIEVED_AFTER.as_millis() as u64);
        step_ms
            .or(Some(logged.gained_ms(since_ms, moment)).filter(|gained_ms| *gained_ms >= REPORTED_JUMP_MS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::{CsId, MdsId};

    const DAY_S: i64 = 24 * 3600;
    const ME: ClockOwner = ClockOwner::Mds(MdsId(1));

    /// Chunk server `n` is on host `n / 10`, and this server on host 0.
    struct Rig {
        clocks: Clocks,
        seconds: i64,
    }

    impl Rig {
        fn new(own_error_s: i64) -> Rig {
            let clocks = Clocks::new(IpAddr::from([10, 0, 0, 0]), wall_ms(0, own_error_s), Timestamp(0));
            Rig { clocks, seconds: 0 }
        }

        fn now(&self) -> Timestamp {
            Timestamp(self.seconds as u64 * 1_000_000_000)
        }

        /// Lets time pass, and returns the errors of the span's ends in seconds.
        fn after(&mut self, seconds: i64, own_error_s: i64, others: &[(u8, i64)]) -> (i64, i64) {
            self.seconds += seconds;
            for &(n, error_s) in others {
                let (owner, host) = (ClockOwner::Cs(CsId(n.into())), IpAddr::from([10, 0, 0, n / 10]));
                self.clocks.heard(owner, host, wall_ms(self.seconds, error_s), self.now());
            }
            self.clocks.tick(wall_ms(self.seconds, own_error_s), self.now());
            self.errors(own_error_s)
        }

        fn errors(&self, own_error_s: i64) -> (i64, i64) {
            let (earliest, latest) = self.clocks.span_ms(wall_ms(self.seconds, own_error_s), self.now());
            let error_s = |time_ms: u64| (time_ms as i64 - wall_ms(self.seconds, 0) as i64) / 1000;
            (error_s(earliest), error_s(latest))
        }
    }

    fn wall_ms(seconds: i64, error_s: i64) -> u64 {
        (1_800_000_000 + seconds + error_s) as u64 * 1000
    }

    #[test]
    fn a_step_is_in_doubt_at_once_and_for_a_day() {
        for step_s in [30 * DAY_S, -30 * DAY_S, 11] {
            let (mut rig, doubt) = (Rig::new(0), (step_s.min(0), step_s.max(0)));
            assert_eq!(rig.errors(step_s), doubt, "before the next tick");
            assert_eq!(rig.after(1, step_s, &[]), doubt);
            let jump_ms = rig.clocks.jump_ms(&RunningTime::default(), wall_ms(1, step_s), rig.now());
            assert_eq!(jump_ms, u64::try_from(step_s * 1000).ok());
            assert_eq!(rig.after(1, 0, &[]), (0, 0));
            assert_eq!(rig.after(1, step_s, &[]), doubt);
            assert_eq!(rig.after(DAY_S - 1, step_s, &[]), doubt);
            assert_eq!(rig.after(1, step_s, &[]), (step_s, step_s));
        }
    }

    #[test]
    fn hosts_that_follow_one_bad_time_server_do_not_confirm_each_other() {
        let mut rig = Rig::new(0);
        rig.after(1, 0, &[(10, 0), (20, 0)]);
        assert_eq!(rig.after(1, DAY_S, &[(10, DAY_S), (20, DAY_S)]), (0, DAY_S));
        let newcomers = [(30, DAY_S), (40, DAY_S), (50, DAY_S)];
        assert_eq!(rig.after(1, DAY_S, &newcomers), (0, DAY_S));
    }

    #[test]
    fn a_correction_counts_once_other_hosts_confirm_it() {
        let mut rig = Rig::new(-DAY_S);
        assert_eq!(rig.after(1, -DAY_S, &[(10, 0), (20, 0)]), (-DAY_S, 0));
        assert_eq!(rig.clocks.skewed(ME), [(ME, -DAY_S * 1000)]);
        assert_eq!(rig.after(1, 0, &[(10, 0), (20, 0)]), (0, 0));
        assert!(rig.clocks.skewed(ME).is_empty());
    }

    #[test]
    fn the_servers_of_one_host_have_one_vote() {
        let mut rig = Rig::new(DAY_S);
        assert_eq!(rig.after(1, DAY_S, &[(1, DAY_S), (2, DAY_S), (3, DAY_S), (10, 0)]), (0, DAY_S));
    }

    #[test]
    fn a_minority_is_named_and_holds_nothing_up() {
        let mut rig = Rig::new(0);
        assert_eq!(rig.after(1, 0, &[(10, -DAY_S), (20, 0)]), (0, 0));
        assert_eq!(rig.clocks.skewed(ME), [(ClockOwner::Cs(CsId(10)), -DAY_S * 1000)]);
        rig.after(FORGOTTEN_AFTER.as_secs() as i64, 0, &[(20, 0)]);
        assert!(rig.clocks.skewed(ME).is_empty());
    }

    #[test]
    fn a_new_master_waits_for_one_round_of_reports() {
        let mut rig = Rig::new(DAY_S);
        rig.after(1, DAY_S, &[(1, DAY_S)]);
        assert!(!rig.clocks.is_compared(CLOCK_EVERY) && rig.clocks.is_compared(2 * CLOCK_EVERY));
        rig.after(1, DAY_S, &[(10, 0)]);
        assert!(rig.clocks.is_compared(Duration::ZERO));
    }

    #[test]
    fn without_a_logged_time_only_that_since_the_start_counts() {
        let mut rig = Rig::new(30 * DAY_S);
        rig.after(60, 30 * DAY_S, &[(10, 30 * DAY_S)]);
        let (nothing, now_ms) = (RunningTime::default(), wall_ms(60, 30 * DAY_S));
        let run_ms = |since_ms| rig.clocks.run_since_ms(since_ms, &nothing, now_ms, rig.now());
        assert_eq!([wall_ms(0, 0), now_ms - 5000, now_ms + 5000].map(run_ms), [60_000, 5000, 0]);
    }
}
