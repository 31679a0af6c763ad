//! Which raised and cleared conditions go into the event log. A condition that comes and goes is logged once.

use crate::Code;
use std::time::Duration;
use wire::mds_api::{Health, HealthSeverity, Severity};

/// A condition is logged once it has lasted this long.
const RAISE_AFTER: Duration = Duration::from_secs(2);
/// It is logged as cleared once it has been absent this long.
const CLEAR_AFTER: Duration = Duration::from_secs(3);
/// If it is raised again within this time, it has to stay away four times as long, and at most this long.
const FLAPS_WITHIN: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, PartialEq, Debug)]
enum Stage {
    /// Present, and not logged yet.
    Pending,
    Raised,
    /// Absent, and not logged as cleared yet.
    Fading,
    Cleared,
}

struct Entry {
    code: String,
    stage: Stage,
    since: Duration,
    cleared_at: Option<Duration>,
    clear_after: Duration,
}

#[derive(Default)]
pub struct Journal {
    entries: Vec<Entry>,
}

impl Journal {
    /// The events to log. `now` is the time on a monotonic clock.
    pub fn update(&mut self, health: &Health, now: Duration) -> Vec<(Severity, String)> {
        for condition in health.conditions.iter().filter(|c| c.code != Code::HealthUnknown.name()) {
            if self.entries.iter().all(|entry| entry.code != condition.code) {
                let (code, stage) = (condition.code.clone(), Stage::Cleared);
                self.entries.push(Entry {
                    code,
                    stage,
                    since: now,
                    cleared_at: None,
                    clear_after: CLEAR_AFTER,
                });
            }
        }
        let mut events = Vec::new();
        for entry in &mut self.entries {
            let lasted = now.saturating_sub(entry.since);
            let next = match (entry.stage, health.conditions.iter().find(|c| c.code == entry.code)) {
                (Stage::Cleared, Some(_)) => Stage::Pending,
                (Stage::Pending, None) => Stage::Cleared,
                (Stage::Pending, Some(condition)) if lasted >= RAISE_AFTER => {
                    let flaps = entry.cleared_at.is_some_and(|at| now.saturating_sub(at) < FLAPS_WITHIN);
                    entry.clear_after =
                        if flaps { (4 * entry.clear_after).min(FLAPS_WITHIN) } else { CLEAR_AFTER };
                    let severity = match condition.severity {
                        HealthSeverity::Warning => Severity::Warn,
                        HealthSeverity::Error => Severity::Err,
                    };
                    events
                        .push((severity, format!("Health check {} raised: {}", entry.code, condition.cause)));
                    Stage::Raised
                }
                (Stage::Raised, None) => Stage::Fading,
                (Stage::Fading, Some(_)) => Stage::Raised,
                (Stage::Fading, None) if lasted >= entry.clear_after => {
                    entry.cleared_at = Some(now);
                    events.push((Severity::Info, format!("Health check {} cleared", entry.code)));
                    Stage::Cleared
                }
                _ => continue,
            };
            (entry.stage, entry.since) = (next, now);
        }
        events
    }

    /// Whether the log shows a condition as raised.
    pub fn has_raised(&self) -> bool {
        self.entries.iter().any(|entry| matches!(entry.stage, Stage::Raised | Stage::Fading))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The events, with their seconds, if a condition is present in the given seconds of an hour.
    fn logged(code: Code, is_present: fn(u64) -> bool) -> Vec<(u64, String)> {
        let (mut journal, mut all) = (Journal::default(), Vec::new());
        for second in 0..3600 {
            let conditions = Vec::from_iter(is_present(second).then(|| code.raised("why".into())));
            let events =
                journal.update(&Health { status: String::new(), conditions }, Duration::from_secs(second));
            all.extend(events.into_iter().map(|(_, message)| (second, message)));
            assert_eq!(journal.has_raised(), all.len() % 2 == 1);
        }
        all
    }

    #[test]
    fn every_condition_that_lasts_is_logged_as_raised_and_as_cleared() {
        for code in Code::ALL.iter().filter(|code| **code != Code::HealthUnknown) {
            let [raised, cleared] =
                ["raised: why", "cleared"].map(|what| format!("Health check {} {what}", code.name()));
            assert_eq!(logged(*code, |s| (10..20).contains(&s)), [(12, raised), (23, cleared)]);
        }
    }

    #[test]
    fn a_condition_that_flaps_does_not_flood_the_log() {
        assert_eq!(logged(Code::MdsDown, |s| s % 10 == 0), []);
        assert_eq!(logged(Code::MdsDown, |s| s % 5 != 0).len(), 1);
        let slow = logged(Code::MdsDown, |s| s < 3000 && s % 60 < 30);
        assert_eq!(slow.len(), 6, "{slow:#?}");
        assert_eq!(slow[5], (2970 + 48, "Health check MDS_DOWN cleared".into()));
    }
}
