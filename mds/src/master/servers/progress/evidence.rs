//! What rounds of probes prove about a suspect. Decisions only: `round.rs` asks the witnesses.
//!
//! Invariants:
//! - the network is blamed only by two witnesses that reach each other at the same time;
//! - a disk is blamed only by its own server, after the disks of the witnesses have completed a write;
//! - no single round decides.

use health::Cause;
use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::mem::discriminant;
use std::time::Duration;
use wire::progress::{PathState, ProbeReport, SLOW_FACTOR, SLOW_FLOOR, overdue_after};

/// Rounds in a row that must find the same.
const ROUNDS: u32 = 3;
/// Fewer will do for lost packets: chance hardly stops two witnesses at the same size.
const ROUNDS_OF_LOSS: u32 = 2;
/// In silence timeouts: for how long a port must be slow, and within which time a second outage means that it flaps.
const SLOW_PORT_FOR: u32 = 4;
const FLAPS_WITHIN: u32 = 40;

/// The answers of one round.
#[derive(Default)]
pub(super) struct Answers {
    pub began: Timestamp,
    /// The first path of each leads to the suspect, and the second to the other witness.
    pub witnesses: Vec<ProbeReport>,
    /// It was asked after they had answered.
    pub suspect: Option<ProbeReport>,
    /// The first witness whose pings have all reached the suspect.
    pub reached_by: Option<wire::CsId>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Finding {
    Well,
    Fault(Cause),
    /// Nobody reaches it, or it was paused. That is left to the heartbeats.
    Silent,
    Unclear,
}

fn round_trip_us(report: &ProbeReport, path: usize) -> Option<u32> {
    if let PathState::Works { round_trip_us } = report.paths.get(path)? { Some(*round_trip_us) } else { None }
}

fn is_much_slower(us: u32, others_us: u32) -> bool {
    u128::from(us) >= SLOW_FLOOR.as_micros() && us / SLOW_FACTOR >= others_us
}

impl Answers {
    fn suspect_has_run_since(&self, since: Timestamp, now: Timestamp) -> bool {
        self.suspect.as_ref().is_some_and(|own| Duration::from_millis(own.running_ms) >= now.since(since))
    }

    fn network(&self, now: Timestamp) -> Finding {
        let control = |report| round_trip_us(report, 1);
        let reaches = |report| {
            round_trip_us(report, 0)
                .is_some_and(|us| control(report).is_none_or(|other| !is_much_slower(us, other)))
        };
        if self.witnesses.is_empty() || self.witnesses.iter().any(reaches) {
            return Finding::Well;
        }
        let [one, other] = &self.witnesses[..] else { return Finding::Unclear };
        if control(one).and(control(other)).is_none() {
            return Finding::Unclear;
        }
        match (one.paths[0], other.paths[0]) {
            (PathState::Loses { passed_bytes, lost_bytes }, same) if same == one.paths[0] => {
                Finding::Fault(Cause::LosesPackets { passed_bytes, lost_bytes })
            }
            (PathState::Works { round_trip_us }, PathState::Works { .. }) => {
                Finding::Fault(Cause::SlowPort { round_trip_us })
            }
            (PathState::Unreachable, PathState::Unreachable)
                if self.suspect_has_run_since(self.began, now) =>
            {
                Finding::Fault(Cause::Unreachable)
            }
            (PathState::Unreachable, PathState::Unreachable) => Finding::Silent,
            _ => Finding::Unclear,
        }
    }

    fn disk(&self, silence: Duration) -> Finding {
        let Some(ProbeReport { disk, .. }) = self.suspect else { return Finding::Unclear };
        if !disk.stalls && !disk.is_slow {
            return Finding::Well;
        }
        let time_us = |report: &ProbeReport| {
            let is_prompt =
                |us: &u32| u128::from(*us) <= overdue_after(silence).as_micros() && !report.disk.stalls;
            let write_us = report.write_us.filter(is_prompt).or(on(Mutant::BlameCommonStall).then_some(0))?;
            Some(write_us.max(report.disk.service_us))
        };
        let times: Option<Vec<u32>> = self.witnesses.iter().map(time_us).collect();
        match times.into_iter().flatten().max() {
            Some(others_us) if disk.is_slow && !disk.hangs && is_much_slower(disk.service_us, others_us) => {
                Finding::Fault(Cause::SlowDisk { service_us: disk.service_us })
            }
            Some(_) if disk.stalls => Finding::Fault(Cause::DiskHangs),
            _ => Finding::Unclear,
        }
    }
}

#[derive(Default)]
pub(super) struct Evidence {
    last: Option<Finding>,
    /// How many rounds in a row have found its like, and when the first of them ended.
    rounds: u32,
    since: Timestamp,
    /// When the outage that goes on was found, and when the last one ended.
    outage_began: Option<Timestamp>,
    outage_ended: Option<Timestamp>,
    /// When a round has last found its network well.
    reached_at: Option<Timestamp>,
}

impl Evidence {
    /// Adds a round. Returns what it has found, and the fault that is proved by now.
    pub fn add(&mut self, answers: &Answers, silence: Duration, now: Timestamp) -> (Finding, Option<Cause>) {
        let finding = match answers.network(now) {
            Finding::Well => {
                self.reached_at = Some(now);
                answers.disk(silence)
            }
            other => other,
        };
        let is_alike = match (self.last.replace(finding), finding) {
            (Some(Finding::Fault(old)), Finding::Fault(new)) => discriminant(&old) == discriminant(&new),
            (old, new) => old == Some(new),
        };
        if !is_alike {
            self.rounds = 0;
            self.since = now;
        }
        self.rounds += 1;
        if matches!(finding, Finding::Silent | Finding::Fault(Cause::Unreachable)) {
            self.outage_began.get_or_insert(answers.began);
        }
        let proved = match finding {
            Finding::Fault(cause) => self.proves(cause, answers, silence, now).then_some(cause),
            Finding::Well => self.ends_second_outage(answers, silence, now).then_some(Cause::PortFlaps),
            Finding::Silent | Finding::Unclear => None,
        };
        (finding, proved)
    }

    fn proves(&self, cause: Cause, answers: &Answers, silence: Duration, now: Timestamp) -> bool {
        match cause {
            Cause::LosesPackets { .. } => self.rounds >= ROUNDS_OF_LOSS && !on(Mutant::TrustSmallPings),
            Cause::DiskHangs => {
                self.rounds >= ROUNDS && answers.suspect.as_ref().is_some_and(|own| own.disk.hangs)
            }
            Cause::SlowPort { .. } => self.rounds >= ROUNDS && self.lasts(now) >= silence * SLOW_PORT_FOR,
            _ => self.rounds >= ROUNDS,
        }
    }

    /// A server that was paused or restarted has had no outage of its port.
    fn ends_second_outage(&mut self, answers: &Answers, silence: Duration, now: Timestamp) -> bool {
        self.outage_began.take().is_some_and(|began| answers.suspect_has_run_since(began, now))
            && self.outage_ended.replace(now).is_some_and(|ended| now.since(ended) < silence * FLAPS_WITHIN)
    }

    /// For how long all rounds have found the same.
    pub fn lasts(&self, now: Timestamp) -> Duration {
        now.since(self.since)
    }

    pub fn was_reached_within(&self, time: Duration, now: Timestamp) -> bool {
        self.reached_at.is_some_and(|at| now.since(at) < time)
    }

    pub fn blames_network(&self) -> bool {
        matches!(self.last, Some(Finding::Fault(cause)) if !cause.is_of_disk())
    }

    /// The next round does not continue the last one.
    pub fn interrupt(&mut self) {
        self.last = None;
        self.outage_began = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use PathState::{Unknown, Unreachable};
    use wire::progress::DiskState;

    const FAST: PathState = PathState::Works { round_trip_us: 100 };
    const SLOW: PathState = PathState::Works { round_trip_us: 90_000 };
    const LOSES: PathState = PathState::Loses { passed_bytes: 1400, lost_bytes: 1600 };

    /// The first verdict in twenty rounds, which `change` makes of those in which all is well.
    fn verdict(change: impl Fn(u64, &mut [ProbeReport; 2], &mut ProbeReport)) -> Option<Cause> {
        let mut evidence = Evidence::default();
        (0..20).find_map(|round| {
            let mut own = ProbeReport {
                paths: vec![FAST; 2],
                write_us: Some(900),
                running_ms: 99_000,
                ..Default::default()
            };
            let mut witnesses = [own.clone(), own.clone()];
            change(round, &mut witnesses, &mut own);
            let began = Timestamp(round * 1_000_000_000);
            let answers =
                Answers { began, witnesses: witnesses.into(), suspect: Some(own), reached_by: None };
            evidence.add(&answers, wire::SILENCE_TIMEOUT, began.after(Duration::from_millis(500))).1
        })
    }

    #[test]
    fn the_network_is_blamed_only_by_two_witnesses_that_reach_each_other() {
        let of = |one: &[PathState], other: &[PathState]| {
            verdict(|_, witnesses, _| {
                witnesses[0].paths = one.into();
                witnesses[1].paths = other.into();
            })
        };
        for bad in [SLOW, LOSES, Unreachable] {
            assert!(of(&[bad, FAST], &[bad, FAST]).is_some(), "{bad:?}");
            assert_eq!(of(&[bad, FAST], &[FAST, FAST]), None, "one link");
            assert_eq!(of(&[bad, bad], &[bad, bad]), None, "all alike");
            assert_eq!(of(&[bad, FAST], &[Unknown, Unknown]), None, "a paused witness");
            assert_eq!(of(&[bad, FAST], &[]), None, "a malformed report");
        }
    }

    #[test]
    fn a_disk_is_blamed_only_while_the_others_keep_writing() {
        let with_writes_in = |rounds: std::ops::Range<u64>| {
            verdict(|round, witnesses, own| {
                own.disk = DiskState { stalls: true, hangs: true, ..DiskState::default() };
                witnesses[1].write_us = rounds.contains(&round).then_some(900);
            })
        };
        assert_eq!([0..0, 5..7, 5..8].map(with_writes_in), [None, None, Some(Cause::DiskHangs)]);
    }

    #[test]
    fn two_outages_are_a_flapping_port_unless_the_server_was_paused() {
        let of = |outages: &[u64], running_ms| {
            verdict(|round, witnesses, own| {
                own.running_ms = running_ms;
                witnesses
                    .iter_mut()
                    .filter(|_| outages.contains(&round))
                    .for_each(|w| w.paths[0] = Unreachable);
            })
        };
        assert_eq!(
            [of(&[3], 99_000), of(&[3, 9], 100), of(&[3, 9], 99_000)],
            [None, None, Some(Cause::PortFlaps)]
        );
    }
}
