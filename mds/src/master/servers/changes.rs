//! Tells the master's other parts that the fitness of a chunk server has changed: repair, coding, the pool, the counts of
//! chunks, the health and the event log. The parts that notice a change only name it.

use crate::master::Master;
use crate::server::Context;
use crate::state::Liveness::{self, Active, Inactive};
use wire::CsId;
use wire::mds_api::Severity;

#[derive(PartialEq, Eq, Debug)]
pub enum Change {
    /// A session of one of the server's shards began or ended.
    Session,
    Dropped,
    /// What `stat` shows, and for how many seconds not all shards have been registered.
    Shown(Liveness, u64),
    /// With the words for the event log.
    Excluded(String),
    /// Probes have proved a fault, found that it has changed or lasted for long, or cleared the server.
    Probed,
    /// A link of its host has broken, has been broken for long, or works again.
    Link,
    Readmitted,
    Unsuspected,
    MaintenanceBegan,
    MaintenanceEnded,
}

impl Master {
    pub fn announce(&mut self, cs: CsId, change: Change, cx: &mut Context<'_>) {
        use Change::*;
        let now = cx.now();
        // In the grace time all servers register: the scan after it is enough.
        let is_back =
            change == Session && self.phase(cx).knows_servers() && self.registry.away(cs, now).is_none();
        // The pool notices sessions and maintenance by itself.
        if matches!(change, Shown(..) | Excluded(_) | Readmitted) {
            self.topology.invalidate();
        }
        if matches!(change, Session | Dropped | Probed) {
            self.counting.upheaval();
            self.coding.servers_changed();
        }
        // The backfills that have failed are explained, or their cause may be repaired.
        if is_back || matches!(change, Dropped | Probed | Link) {
            self.repair.forget_server(cs);
        }
        // The chunks of a server that is shown as active were queued when it registered.
        if is_back || !matches!(change, Session | Dropped | Unsuspected | Shown(Active, _)) {
            self.repair.look_at_server(cs, cx.state);
        }
        // Chunks without a good place may have one there.
        if matches!(change, Shown(Active, _) | MaintenanceEnded) {
            self.repair.scan_anew(cx.state);
        }
        let (severity, text) = match change {
            Session | Dropped => return self.health.forget_server(cs),
            Unsuspected => return self.repair.suspicion_ended(cs, cx.state),
            Link => return self.health.loops.forget_server(cs),
            Probed | MaintenanceBegan | MaintenanceEnded => return,
            // That the servers have found a new master is no change.
            Shown(Active, _) if now.since(self.since) < self.registry.grace => return,
            Shown(Active, _) => (Severity::Info, "is active".into()),
            Shown(shown, seconds) => (Severity::Warn, silent_text(shown, seconds)),
            Excluded(text) => {
                self.progress.tell_clients_soon(cs, now);
                (Severity::Warn, text)
            }
            Readmitted => (Severity::Info, "is no longer excluded, and is tried again".into()),
        };
        cx.log_event("MDS", severity, format!("CS#{cs} {text}"));
    }

    pub fn announce_exclusions(&mut self, cx: &mut Context<'_>) {
        for (cs, change) in self.registry.exclusions.take_changes(cx.now()) {
            self.announce(cs, change, cx);
        }
    }
}

/// A closed connection is noticed at once, without any period of silence.
fn silent_text(shown: Liveness, seconds: u64) -> String {
    let state = if shown == Inactive { "inactive" } else { "offline" };
    match seconds {
        0 => format!("has disconnected and is marked as {state}"),
        _ => format!("has not registered during the last {seconds} sec and is marked as {state}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_connection_is_not_reported_as_zero_seconds_of_silence() {
        assert_eq!(silent_text(Inactive, 0), "has disconnected and is marked as inactive");
        let original = "has not registered during the last 300 sec and is marked as offline";
        assert_eq!(silent_text(Liveness::Offline, 300), original);
    }
}
