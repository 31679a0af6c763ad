//! What the master has written to the event log, so that it does not repeat itself.

use crate::master::chunks::repair::Repair;
use crate::report::space::{self, Filling};
use crate::server::Context;
use shards::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::cs_api::Space;
use wire::mds_api::Severity;

/// Pause between entries of the event log about requests that fail: clients repeat theirs for as long as it takes.
pub const COMPLAIN_AGAIN: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct Events {
    /// When entries that would come again and again were last written, by what they are about.
    logged: BTreeMap<&'static str, Timestamp>,

    filling: Filling,
    /// Whether the last entry about replication says that it started.
    replicating: bool,
}

impl Events {
    /// Whether the event log gets another entry about this now.
    pub fn may_log(&mut self, what: &'static str, pause: Duration, now: Timestamp) -> bool {
        let may = self.logged.get(what).is_none_or(|at| now.since(*at) >= pause);
        if may {
            self.logged.insert(what, now);
        }
        may
    }

    /// Writes each further ten percent of space in use to the event log.
    pub fn tell_filling(&mut self, space: Space, cx: &mut Context<'_>) {
        let Space { total_bytes, free_bytes, .. } = space;
        let percent = (total_bytes.saturating_sub(free_bytes) * 100).checked_div(total_bytes).unwrap_or(0);
        if let Some(step) = self.filling.step(percent) {
            let severity = if step >= space::FULL_PERCENT { Severity::Warn } else { Severity::Info };
            cx.log_event("MDS", severity, format!("The cluster is filled up to {step}%"));
        }
    }

    /// Writes the start and the end of a repair to the event log.
    pub fn tell_replication(&mut self, repair: &Repair, cx: &mut Context<'_>) {
        let queued = repair.repairing();
        let began = repair.is_mending() && !self.replicating;
        let ended = self.replicating && queued == 0 && repair.has_settled();
        self.replicating = (self.replicating || began) && !ended;
        if began {
            cx.log_event("MDS", Severity::Info, format!("Replication started, {queued} chunks are queued"));
        } else if ended {
            let (severity, message) = match repair.work.unplaceable().len() as usize {
                0 => (Severity::Info, "Replication completed".into()),
                left => {
                    let left = shards::plural(left, "chunk");
                    (
                        Severity::Warn,
                        format!("Replication has stopped: no server can take a replica of {left}"),
                    )
                }
            };
            cx.log_event("MDS", severity, message);
        }
    }
}
