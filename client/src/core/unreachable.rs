//! Chunk servers that this client reaches only through others. The master is told, for its health report.

use shards::Timestamp;
use std::time::Duration;
use wire::CsId;

/// The master forgets a report after three times this.
const REPORT_EVERY: Duration = Duration::from_secs(5);
/// A lane names a server again within this time, unless the path works again: it is more than a pause between its tries,
/// and the longest silence timeout.
const HEALED_AFTER: Duration = Duration::from_secs(7);

#[derive(Default)]
pub(super) struct Unreachable {
    /// With the time at which a lane has last named each.
    servers: Vec<(CsId, Timestamp)>,
    /// `None` while the master has nothing to learn or to forget.
    report_at: Option<Timestamp>,
}

impl Unreachable {
    pub fn note(&mut self, cs: CsId, now: Timestamp) {
        match self.servers.iter_mut().find(|(known, _)| *known == cs) {
            Some((_, at)) => *at = now,
            None => {
                tracing::warn!(%cs, "cs_reached_only_through_another");
                self.servers.push((cs, now));
                self.report_at = Some(now);
            }
        }
    }

    /// The whole list, if it is to be sent now.
    pub fn due(&mut self, now: Timestamp) -> Option<Vec<CsId>> {
        let before = self.servers.len();
        self.servers.retain(|(_, at)| now.since(*at) < HEALED_AFTER);
        if self.servers.len() == before && self.report_at.is_none_or(|at| now < at) {
            return None;
        }
        self.report_at = (!self.servers.is_empty()).then(|| now.after(REPORT_EVERY));
        Some(self.servers.iter().map(|(cs, _)| *cs).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_reported_at_once_then_regularly_and_once_when_it_has_healed() {
        let (mut paths, at) = (Unreachable::default(), |s: u64| Timestamp(s * 1_000_000_000));
        let mut reports = Vec::new();
        for s in 0..30 {
            if (1..=4).contains(&s) {
                paths.note(CsId(2), at(s));
            }
            reports.extend(paths.due(at(s)).map(|servers| (s, servers.len())));
        }
        assert_eq!(reports, [(1, 1), (6, 1), (11, 0)]);
    }
}
