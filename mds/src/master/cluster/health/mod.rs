//! What the master keeps only to judge the cluster's health. [`crate::report`] collects the facts, and the crate
//! `health` has the rules. All of it is volatile: a new master learns it from reports that are repeated.

mod loops;
mod losses;
mod master_paths;
mod paths;
mod policies;
mod setters;
mod waits;

use crate::master::servers::Servers;
use crate::server::Context;
use health::{Code, Journal};
use loops::Loops;
use master_paths::MasterPaths;
use paths::Paths;

use policies::Policies;
use shards::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;
use waits::Waits;
use wire::mds_api::{Health, HealthCondition, Severity};
use wire::{ChunkId, CsId};

/// How often the health is judged for the event log, and how much later for each chunk server, as the work grows.
const JUDGE_EVERY: Duration = Duration::from_secs(1);
const LATER_PER_SERVER: Duration = Duration::from_millis(5);
/// A shard repeats every 30 seconds that its scrub is overdue.
const SCRUB_REPORT_LASTS: Duration = Duration::from_secs(70);

#[derive(Default)]
pub struct HealthWatch {
    pub paths: Paths,
    pub master_paths: MasterPaths,
    pub waits: Waits,
    pub loops: Loops,
    pub losses: losses::Losses,
    pub policies: Policies,
    pub attributes: setters::Attributes,
    /// When a server last reported an overdue scrub, and the age of its last pass then.
    late_scrubs: BTreeMap<CsId, (Timestamp, Duration)>,
    journal: Journal,
    judge_at: Timestamp,
    /// The last sentence about the whole cluster in the event log.
    told: String,
}

impl HealthWatch {
    /// What is known of a server's earlier session says nothing of its next one.
    pub fn forget_server(&mut self, cs: CsId) {
        self.loops.forget_server(cs);
        self.late_scrubs.remove(&cs);
    }

    pub fn scrub_is_late(&mut self, cs: CsId, age: Duration, now: Timestamp) {
        self.late_scrubs.insert(cs, (now, age));
    }

    pub fn late_scrubs(&self, now: Timestamp) -> Vec<(CsId, Duration)> {
        let current = self.late_scrubs.iter().filter(|(_, (at, _))| now.since(*at) < SCRUB_REPORT_LASTS);
        current.map(|(cs, (_, age))| (*cs, *age)).collect()
    }

    /// Whether it is time to judge the health for the event log. If so, forgets what has expired.
    pub fn is_due(&mut self, servers: Servers<'_>) -> bool {
        if servers.now < self.judge_at {
            return false;
        }
        let count = servers.state.cluster().cs_list().count() as u32;
        self.judge_at = servers.now.after(JUDGE_EVERY + LATER_PER_SERVER * count);
        self.paths.expire(servers.now);
        self.waits.expire(servers.now);
        self.losses.expire(servers.now);
        self.loops.expire(servers.state, servers.now);
        true
    }

    /// Logs the conditions that were raised or cleared, and a sentence about the whole cluster if that has changed.
    pub fn log(&mut self, health: &Health, servers: Servers<'_>, cx: &mut Context<'_>) {
        let is_setup = health.conditions.iter().all(|condition| is_step_of_setup(condition, servers, cx));
        let worst = if is_setup { Severity::Info } else { Severity::Err };
        for (severity, message) in self.journal.update(health, servers.now.since(Timestamp(0))) {
            cx.log_event("MDS", severity.min(worst), message);
        }
        let tally = servers.tally();
        let counts =
            format!("{} active, {} inactive, {} offline CS", tally.active, tally.inactive, tally.offline);
        let (severity, text) = match tally.status {
            "failure" => {
                let limit = cx.state.cluster().config_number(crate::state::config::MAX_OFFLINE_CS_HOSTS);
                (
                    Severity::Err,
                    format!("The cluster failed with {counts} (mds.wd.max_offline_cs_hosts={limit})"),
                )
            }
            status if status == "degraded" || self.journal.has_raised() => {
                (Severity::Warn, format!("The cluster is degraded with {counts}"))
            }
            _ if health.conditions.is_empty() => {
                (Severity::Info, format!("The cluster is healthy with {} active CS", tally.active))
            }
            // A condition that has just appeared may be gone in a moment.
            _ => return,
        };
        if self.told != text {
            self.told.clone_from(&text);
            cx.log_event("MDS", severity.min(worst), text);
        }
    }
}

/// Whether every cluster passes through this condition while it is set up or grows. It is logged, but not as a warning.
fn is_step_of_setup(condition: &HealthCondition, servers: Servers<'_>, cx: &Context<'_>) -> bool {
    use Code::*;
    match Code::named(&condition.code) {
        // The tally leaves out the servers that were never started.
        Some(CsInactive) => servers.tally().inactive == 0,
        Some(MdsDown) => cx.state.cluster().mds_list().all(|(id, _)| cx.hears(id) || !cx.votes(id)),
        Some(PolicyUnsatisfiable | NewDataRefused | NoSpace) => cx.state.chunks().newest() == ChunkId(0),
        Some(HealthUnknown) => servers.tally().status == "healthy",
        _ => false,
    }
}

#[cfg(test)]
mod tests;
