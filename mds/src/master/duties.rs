//! What the master does periodically: ends silent sessions, watches chunk servers, repairs, writes the event log,
//! repeats deletions that were not confirmed.

use super::outcomes::CHUNKS_PER_COMMAND;
use crate::master::Waiter;
use crate::master::placement::{self, CsView};
use crate::master::repair::{Action, Limits, World};
use crate::report::space;
use crate::server::Server;
use crate::state::config;
use crate::state::{Command, Internal, Liveness, SetChange};
use shards::sorted::SortedMap as BTreeMap;
use shards::{ConnId, Io, Timestamp};
use std::time::Duration;
use wire::cs_api::{CsCommand, Space};
use wire::mds_api::Severity;
use wire::{ChunkId, CsId, Head, LeaseId, ShardIndex};

/// Slow work (sessions, events, pending deletions) is done this often.
const SLOW_TICK: Duration = Duration::from_millis(500);
const REPEAT_DELETES: Duration = Duration::from_secs(30);
/// How often the journal positions of chunk servers are recorded in the log; also done when one disconnects.
const NOTE_JOURNALS: Duration = Duration::from_secs(60);
/// A server that does not answer, or stays this many entries behind, for this long, is mentioned in the event log.
const LAG_ENTRIES: u64 = 1000;
const LAGS_FOR: Duration = Duration::from_secs(10);
/// The load of a server that hardly gets new chunks while others can take them.
const AVOIDED: u32 = 1 << 30;

impl Server {
    pub(crate) fn master_tick(&mut self, io: &mut dyn Io) {
        let Some(master) = self.master.as_mut().filter(|m| m.ready) else { return };
        master.registry.candidates = None;
        self.keep_silence_timeout(io);
        self.retry_parked(io);
        self.repair(io);
        self.read_reports(io);
        let now = io.now();
        self.count_on(now);
        let Some(master) = &mut self.master else { return };
        if now < master.slow_at {
            return;
        }
        master.slow_at = now.after(SLOW_TICK);
        master.reports_due.advance(self.state.newest_chunk(), now);
        let timeout = Duration::from_millis(self.state.config_number(config::LEASE_TIMEOUT_MS));
        let expired = master.sessions.take_expired(now, timeout);
        let believed_timeout = master.sessions.believed_timeout(timeout);
        let silent = master.registry.silent(now);
        if !expired.is_empty() {
            let op = Internal::ExpireClients { clients: expired.clone() };
            let refused = self.propose(&Command::internal(io.wall_ms(), op), Waiter::Nobody).is_err();
            if let Some(master) = self.master.as_mut().filter(|_| refused) {
                master.sessions.not_ended(&expired);
            }
        }
        for conn in silent {
            let events = self.net.drop_conn(conn, "no heartbeat for too long", io);
            self.on_net(events, io);
        }
        if believed_timeout < self.state.believed_timeout() {
            let timeout_ms = believed_timeout.as_millis() as u64;
            self.propose_own(Internal::BelievedTimeout { timeout_ms }, io);
        }
        self.end_revoked(believed_timeout, io);
        self.note_journals(io);
        self.tell_changes(io);
        self.tell_rested(io);
        self.tell_lagging(io);
        self.reconcile_members();
        self.repeat_deletes(io);
        self.repeat_forks(io);
        if !self.in_grace(io) {
            self.dispatch_early(io);
        }
        self.drop_drained(io);
        self.watch_license(io);
        self.note_renewals(io);
        self.note_stamped(io);
    }

    /// Tells chunk servers a changed silence timeout: they have to use the same as this server, and send heartbeats
    /// often enough for it. (Clients are told with each KeepAlive.)
    fn keep_silence_timeout(&mut self, io: &mut dyn Io) {
        let timeout_ms = self.state.config_number(config::SILENCE_TIMEOUT_MS) as u32;
        let timeout = Duration::from_millis(timeout_ms.into());
        let Some(master) = self.master.as_mut().filter(|m| m.registry.silence_timeout != timeout) else {
            return;
        };
        master.registry.silence_timeout = timeout;
        self.command_all(&CsCommand::SilenceTimeout { timeout_ms }, io);
    }

    /// Ends revoked leases that no client believes in any more: a client unaware of the revocation has had no answer to
    /// a KeepAlive since, and trusts its session less long than this (its `session_is_sure`).
    fn end_revoked(&mut self, timeout: Duration, io: &mut dyn Io) {
        let now = io.now();
        let Some(master) = &mut self.master else { return };
        let mut since = std::mem::take(&mut master.revoking_since);
        master.revoking_since =
            self.state.revoking().map(|lease| (lease, since.remove(&lease).unwrap_or(now))).collect();
        let over = master.revoking_since.iter().filter(|(_, since)| now.since(**since) > timeout);
        let leases: Vec<LeaseId> = over.map(|(lease, _)| *lease).collect();
        if !leases.is_empty() {
            self.propose_own(Internal::EndRevoked { leases }, io);
        }
    }

    /// Records the journal positions of chunk servers, so that a later master recognises an old copy of one.
    fn note_journals(&mut self, io: &mut dyn Io) {
        let now = io.now();
        let Some(master) = self.master.as_mut().filter(|m| now >= m.journals_at) else { return };
        master.journals_at = now.after(NOTE_JOURNALS);
        let changed = |(cs, shard, batches): &(CsId, ShardIndex, u64)| {
            self.state.journal_batches(*cs, *shard) != *batches
        };
        let journals: Vec<_> = master.registry.journals().filter(changed).collect();
        if !journals.is_empty() {
            self.propose_own(Internal::JournalsAt { journals }, io);
        }
    }

    pub(crate) fn offline_after(&self) -> Duration {
        Duration::from_millis(self.state.config_number(config::OFFLINE_TIMEOUT_MS))
    }

    pub(crate) fn liveness(&self, cs: CsId, now: Timestamp) -> Liveness {
        match &self.master {
            Some(master) => master.registry.liveness(cs, now, self.offline_after()),
            None => Liveness::Inactive,
        }
    }

    /// Whether this state is known to be an old copy. If so, no chunks are allocated, moved or deleted.
    pub(crate) fn is_old_copy(&self) -> bool {
        self.master.as_ref().is_some_and(|m| !m.ahead.is_empty())
    }

    /// Chunk servers that may take new replicas.
    pub(crate) fn candidates(&self, now: Timestamp) -> Vec<CsView> {
        let may_take_more = |v: &CsView| self.may_take_more(v, now);
        let mut candidates: Vec<CsView> = self.cs_views().into_values().filter(may_take_more).collect();
        // Without those that crash again and again there could be too few for new data.
        candidates.iter_mut().filter(|v| !self.is_steady(v.cs)).for_each(|v| v.load = AVOIDED);
        candidates
    }

    fn is_steady(&self, cs: CsId) -> bool {
        self.master.as_ref().is_none_or(|m| m.registry.is_steady(cs, self.offline_after()))
    }

    fn may_take_more(&self, v: &CsView, now: Timestamp) -> bool {
        let is_slow = self.master.as_ref().is_some_and(|m| m.registry.is_slow(v.cs, now));
        let is_well = !v.leaving && !is_slow && self.liveness(v.cs, now) == Liveness::Active;
        is_well && !self.is_old_copy() && v.room_bytes() > 0
    }

    /// All chunk servers that have ever registered and were not dropped.
    pub(crate) fn cs_views(&self) -> BTreeMap<CsId, CsView> {
        let Some(master) = &self.master else { return BTreeMap::new() };
        let margin_percent = self.state.config_number(config::FILL_MARGIN_PERCENT);
        let margin_bytes = self.state.config_number(config::FREE_SPACE_MARGIN_MB) << 20;
        let there = self.state.cs_list().filter(|(_, record)| !record.dropped && record.shards > 0);
        there
            .map(|(cs, record)| {
                let mut view = master.registry.view(cs, record);
                // The fixed margin is meant for large disks: it must not make a small server useless.
                view.margin_bytes =
                    margin_bytes.min(view.total_bytes / 4).max(view.total_bytes / 100 * margin_percent);
                (cs, view)
            })
            .collect()
    }

    fn repair(&mut self, io: &mut dyn Io) {
        let now = io.now();
        if self.is_old_copy() || self.master.as_ref().is_some_and(|m| m.registry.in_grace(now)) {
            return;
        }
        let servers = self.cs_views();
        let may_take_more = |v: &&CsView| self.may_take_more(v, now) && self.is_steady(v.cs);
        let candidates: Vec<CsView> = servers.values().filter(may_take_more).cloned().collect();
        let offline_after = self.offline_after();
        let limits = Limits {
            from_shard: self.state.config_number(config::COPIES_FROM_SHARD) as usize,
            to_server: self.state.config_number(config::COPIES_TO_SERVER) as usize,
            moves: self.state.config_number(config::MOVES) as usize,
        };
        let may_place = self.cluster_health(now).0 != "failure";
        let Some(master) = &mut self.master else { return };
        let world = World {
            state: &self.state,
            registry: &master.registry,
            servers: &servers,
            tiers: placement::tiers(&servers),
            candidates: &candidates,
            now,
            offline_after,
            limits,
            balance_margin: self.state.config_number(config::BALANCE_MARGIN_PERCENT) as f64 / 100.0,
            may_place,
        };
        let actions = master.repair.step(&world, &mut || io.random());
        let queued = master.repair.mending();
        let began = master.repair.is_mending() && !master.replicating;
        let ended = master.replicating && queued == 0 && master.repair.has_settled();
        master.replicating = (master.replicating || began) && !ended;
        for action in actions {
            self.carry_out_repair(action, io);
        }
        if began {
            let message = format!("Replication started, {queued} chunks are queued");
            self.log_event("MDS", Severity::Info, message, io);
        } else if ended {
            self.log_event("MDS", Severity::Info, "Replication completed".into(), io);
        }
    }

    fn carry_out_repair(&mut self, action: Action, io: &mut dyn Io) {
        let Some(master) = &mut self.master else { return };
        match action {
            Action::Propose(change) => master.sets.push(change),
            Action::Fill { conn, view } => {
                let command = CsCommand::Repair { set: master.chunk_set(&view, &self.state) };
                self.command_cs(conn, &command, io);
            }
        }
    }

    /// Writes changes of chunk servers, and of the cluster's health, to the event log.
    fn tell_changes(&mut self, io: &mut dyn Io) {
        let (now, offline_after) = (io.now(), self.offline_after());
        let known: Vec<CsId> =
            self.state.cs_list().filter(|(_, r)| !r.dropped && r.shards > 0).map(|(cs, _)| cs).collect();
        let Some(master) = &mut self.master else { return };
        let changes = master.registry.take_changes(known.into_iter(), now, offline_after);
        let is_new = now.since(master.since) < master.registry.grace;
        for change in changes {
            let cs = change.cs;
            let (severity, message) = match change.now {
                Liveness::Active => (Severity::Info, format!("CS#{cs} is active")),
                Liveness::Inactive => (Severity::Warn, silent_text(cs, change.silent_s, "inactive")),
                Liveness::Offline => (Severity::Warn, silent_text(cs, change.silent_s, "offline")),
            };
            // That the servers have found a new master is no news.
            if change.now != Liveness::Active || !is_new {
                self.log_event("MDS", severity, message, io);
            }
            if let Some(master) = &mut self.master {
                match change.now {
                    // Chunks without a good place may have one there. Its own chunks were queued when it registered.
                    Liveness::Active => master.repair.scan_anew(&self.state),
                    _ => master.repair.look_at_server(cs, &self.state),
                }
            }
        }
        let (status, text) = self.cluster_health(now);
        if status != "unknown" {
            self.tell_filling(io);
        }
        let Some(master) = &mut self.master else { return };
        if status != "unknown" && master.told_health.as_ref() != Some(&text) {
            master.told_health = Some(text.clone());
            let severity = match status {
                "healthy" => Severity::Info,
                "degraded" => Severity::Warn,
                _ => Severity::Err,
            };
            self.log_event("MDS", severity, text, io);
        }
    }

    /// Writes each further ten percent of space in use to the event log.
    fn tell_filling(&mut self, io: &mut dyn Io) {
        let Space { total_bytes, free_bytes, .. } = self.physical_space(io.now());
        let percent = (total_bytes.saturating_sub(free_bytes) * 100).checked_div(total_bytes).unwrap_or(0);
        let Some(master) = &mut self.master else { return };
        if let Some(step) = master.filling.step(percent) {
            let severity = if step >= space::FULL_PERCENT { Severity::Warn } else { Severity::Info };
            self.log_event("MDS", severity, format!("The cluster is filled up to {step}%"), io);
        }
    }

    /// Servers that rested because they were slow, or not reached by a primary, are used again.
    fn tell_rested(&mut self, io: &mut dyn Io) {
        let Some(master) = &mut self.master else { return };
        let rested = master.registry.take_rested(io.now());
        for cs in &rested {
            master.repair.look_at_server(*cs, &self.state);
        }
        for cs in master.registry.take_unsuspected(io.now()) {
            master.repair.has_rested(cs, &self.state);
        }
        for cs in rested {
            self.log_event("MDS", Severity::Info, format!("CS#{cs} was slow and is tried again"), io);
        }
    }

    fn tell_lagging(&mut self, io: &mut dyn Io) {
        let (commit, now) = (self.consensus.commit(), io.now());
        let mut members = self.consensus.members();
        members.retain(|(id, _)| *id != self.me);
        for (id, progress) in members {
            let silent = !self.hears(id);
            // One that was just added has nothing yet.
            let behind = progress.voter && (silent || progress.matched + LAG_ENTRIES < commit);
            let Some(master) = &mut self.master else { return };
            if !behind {
                master.lagging.remove(&id);
                continue;
            }
            // A new master does not know yet what the others have.
            let since = master.lagging.entry(id).or_insert(Some(now));
            if since.take_if(|since| now.since(*since) >= LAGS_FOR).is_some() {
                let addr = self.client_addr_of(id).map_or_else(String::new, |a| format!(" ({a})"));
                let what = match silent {
                    true => "does not answer".to_string(),
                    false => format!("lags behind by more than {LAG_ENTRIES} log entries"),
                };
                self.log_event("JRN", Severity::Err, format!("MDS#{id}{addr} {what}"), io);
            }
        }
    }

    fn repeat_deletes(&mut self, io: &mut dyn Io) {
        let now = io.now();
        let Some(master) = self.master.as_mut().filter(|m| m.deletes_at <= now) else { return };
        master.deletes_at = now.after(REPEAT_DELETES);
        let servers: Vec<CsId> = self.state.cs_list().map(|(cs, _)| cs).collect();
        for cs in servers {
            let chunks: Vec<ChunkId> = self.state.pending_deletes(cs).take(CHUNKS_PER_COMMAND).collect();
            self.delete_chunks(cs, chunks, io);
        }
    }

    /// Repeats requests for unfinished forks: servers may have been away, or connected to another master.
    fn repeat_forks(&mut self, io: &mut dyn Io) {
        let forks: Vec<ChunkId> = self.state.forks().collect();
        forks.into_iter().for_each(|to| self.ask_for_fork(to, io));
    }

    /// Queues changes of sets; the asker is answered when they are applied.
    pub(crate) fn change_sets(
        &mut self,
        conn: ConnId,
        head: Head,
        chunks: Vec<ChunkId>,
        changes: Vec<SetChange>,
    ) {
        if let Some(master) = &mut self.master {
            master.sets.ask(conn, head, chunks, changes);
        }
    }
}

/// The event for a chunk server that is down. A closed connection is noticed at once, without any period of silence.
fn silent_text(cs: CsId, seconds: u64, state: &str) -> String {
    match seconds {
        0 => format!("CS#{cs} has disconnected and is marked as {state}"),
        _ => format!("CS#{cs} has not registered during the last {seconds} sec and is marked as {state}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_connection_is_not_reported_as_zero_seconds_of_silence() {
        assert_eq!(silent_text(CsId(3), 0, "inactive"), "CS#3 has disconnected and is marked as inactive");
        let original = "CS#3 has not registered during the last 300 sec and is marked as offline";
        assert_eq!(silent_text(CsId(3), 300, "offline"), original);
    }
}
