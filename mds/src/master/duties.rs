//! What the master does periodically: ends silent sessions, watches chunk servers, repairs, writes the event log,
//! repeats what was not confirmed.

use super::Master;
use super::chunks::placement::Claim;
use super::chunks::removal;
use super::chunks::repair::{Action, World};
use super::chunks::scheduler::{Limits, Scheduler};
use super::cluster::{access, nodes, quorum, upgrade};
use crate::server::Context;
use crate::state::{ChunkView, CsRecord, Liveness, SetAction, config};
use std::time::Duration;
use wire::CsId;
use wire::cs_api::CsCommand;
use wire::mds_api::Severity;

/// Slow work (sessions, events, pending deletions) is done this often.
const SLOW_TICK: Duration = Duration::from_millis(500);

impl Master {
    pub fn tick(&mut self, cx: &mut Context<'_>) {
        self.reads.notice_pause(cx.now());
        if !self.ready {
            return;
        }
        self.fencing.tick(&self.registry, cx);
        self.topology.tick(self.registry.servers(cx));
        self.keep_silence_timeout(cx);
        self.progress.tick(&mut self.registry, &mut self.repair, &self.sessions, cx);
        let parked = self.waiting.take_parked();
        self.retry(parked, cx);
        self.forks.release_late(&self.registry, cx);
        self.advance_freezes(super::files::freezes::Occasion::Tick, cx);
        self.schedules.tick(cx);
        self.follow_schedules(cx);
        self.limits.tick(&self.sessions, cx);
        self.space.tick(&self.registry, cx);
        self.usage.tick(cx);
        self.evacuations.tick(self.registry.servers(cx), &mut self.repair, &self.sessions, cx);
        self.recovery.tick(&self.registry, cx);
        self.archive.tick(self.topology.pool(), &self.registry, cx);
        self.move_data(cx);
        self.inventory.read_reports(&self.registry, cx);
        self.health.policies.advance(cx.state);
        if let Some(part) = self.report(cx).count_next() {
            self.counting.add(part, cx.now());
        }
        if cx.now() >= self.slow_at {
            self.slow_at = cx.now().after(SLOW_TICK);
            self.slow_tick(cx);
        }
    }

    fn slow_tick(&mut self, cx: &mut Context<'_>) {
        let now = cx.now();
        self.inventory.advance(cx.state.chunks().newest(), now);
        self.leases.expire(&mut self.sessions, cx);
        for conn in self.registry.silent(now) {
            self.drop_shard(conn, "no heartbeat for too long", cx);
        }
        self.inventory.note_journals(&self.registry, cx);
        self.recovery.tell_roster(None, &self.registry, cx);
        self.tell_changes(cx);
        self.tell_health(cx);
        self.tell_readmitted(cx);
        self.quorum.tell_lagging(cx);
        quorum::reconcile_members(cx);
        self.inventory.repeat_deletes(&mut self.archive, &self.registry, cx);
        cx.state.chunks().forks().ids().for_each(|to| self.announcements.ask_for_fork(to));
        self.lossy.tick(&self.registry, cx);
        self.volumes.tick(cx);
        if !self.registry.in_grace(cx.now()) {
            self.dispatch_early(cx);
        }
        removal::drop_drained(cx);
        removal::forget_deletions(cx);
        super::files::trash::expire(cx);
        if !self.registry.is_old_copy() && !self.registry.in_grace(now) {
            self.early_expiry.step(self.topology.pool(), &self.repair, cx);
        }
        super::clients::volume_list::advance_census(self, cx);
        super::chunks::salvage::reclaim(&self.registry, cx);
        self.license.watch(self.registry.servers(cx), cx);
        nodes::note_renewals(cx);
        access::note_owners(&self.registry, &self.sessions, cx);
        upgrade::note_stamped(&self.registry, cx);
    }

    /// Tells chunk servers a changed silence timeout: they have to use the same as this server, and send heartbeats
    /// often enough for it. (Clients are told with each KeepAlive.)
    fn keep_silence_timeout(&mut self, cx: &mut Context<'_>) {
        let timeout_ms = cx.state.cluster().config_number(config::SILENCE_TIMEOUT_MS) as u32;
        let timeout = Duration::from_millis(timeout_ms.into());
        if self.registry.silence_timeout == timeout {
            return;
        }
        self.registry.silence_timeout = timeout;
        cx.command_all(&mut self.registry.conns(), &CsCommand::SilenceTimeout { timeout_ms });
    }

    /// Repairs, drains, rebalances and codes, as far as the scheduler has slots.
    fn move_data(&mut self, cx: &mut Context<'_>) {
        if self.registry.is_old_copy() || self.registry.in_grace(cx.now()) {
            return;
        }
        self.topology.catch_up(self.registry.servers(cx));
        let mut scheduler = Scheduler::new(Limits::of(cx.state));
        self.coding.occupy(&mut scheduler, &self.registry, cx);
        self.repair(&mut scheduler, cx);
        let (pool, may_place) = (self.topology.pool(), self.topology.may_place(self.registry.servers(cx)));
        let is_calm = self.repair.mending() == 0;
        self.coding.tick((pool, may_place), &mut scheduler, &self.registry, is_calm, cx);
    }

    /// A server has no space for a chunk. Returns whether to wait, because moves will change that.
    pub(super) fn make_room(&mut self, view: &ChunkView, cx: &mut Context<'_>) -> bool {
        let servers = self.registry.servers(cx);
        if self.registry.is_old_copy() || self.registry.in_grace(servers.now) {
            return !self.registry.is_old_copy();
        }
        self.topology.catch_up(servers);
        let world = World::new(servers, self.topology.pool(), self.topology.may_place(servers), cx.pace);
        self.repair.make_room(view, &world, &mut || cx.io.random()) || self.frees_space(view.in_sync(), cx)
    }

    /// Whether duplicates or the trash are giving way on one of these servers, so that a writer should wait.
    pub(super) fn frees_space(&self, servers: impl Iterator<Item = CsId>, cx: &Context<'_>) -> bool {
        let pool = self.topology.pool();
        let trash_yields = self.early_expiry.may_free(cx.state);
        let mut full =
            servers.filter_map(|cs| pool.servers().get(&cs)).filter(|view| view.is_full_for(Claim::Repair));
        full.any(|view| pool.is_well(view) && (trash_yields || self.repair.frees(view.cs)))
    }

    fn repair(&mut self, scheduler: &mut Scheduler, cx: &mut Context<'_>) {
        let servers = self.registry.servers(cx);
        let world = World::new(servers, self.topology.pool(), self.topology.may_place(servers), cx.pace);
        for action in self.repair.step(&world, scheduler, &mut || cx.io.random()) {
            match action {
                Action::Propose(change) => {
                    if let SetAction::AddLearner { cs } = change.action {
                        self.health.loops.copy_proposed(change.chunk, cs);
                    }
                    self.sets.push(change);
                }
                Action::Fill { conn, view } => {
                    super::chunks::forks::send_repair(&view, &self.registry, &self.repair, conn, cx);
                }
            }
        }
        self.events.tell_replication(&self.repair, cx);
    }

    /// Writes changes of chunk servers to the event log.
    fn tell_changes(&mut self, cx: &mut Context<'_>) {
        let (now, offline_after) = (cx.now(), self.registry.servers(cx).offline_after());
        let is_expected = |(cs, r): &(CsId, &CsRecord)| {
            !r.dropped && r.shards > 0 && !cx.state.cluster().in_maintenance(*cs)
        };
        let known: Vec<CsId> = cx.state.cluster().cs_list().filter(is_expected).map(|(cs, _)| cs).collect();
        let changes = self.registry.take_changes(known.into_iter(), now, offline_after);
        let is_new = now.since(self.since) < self.registry.grace;
        for change in changes {
            let cs = change.cs;
            self.topology.invalidate();
            let (severity, message) = match change.now {
                Liveness::Active => (Severity::Info, format!("CS#{cs} is active")),
                Liveness::Inactive => (Severity::Warn, silent_text(cs, change.silent_s, "inactive")),
                Liveness::Offline => (Severity::Warn, silent_text(cs, change.silent_s, "offline")),
            };
            // That the servers have found a new master is no news.
            if change.now != Liveness::Active || !is_new {
                cx.log_event("MDS", severity, message);
            }
            match change.now {
                // Chunks without a good place may have one there. Its own chunks were queued when it registered.
                Liveness::Active => self.repair.scan_anew(cx.state),
                _ => self.repair.look_at_server(cs, cx.state),
            }
        }
    }

    fn tell_health(&mut self, cx: &mut Context<'_>) {
        let servers = self.registry.servers(cx);
        if servers.tally().status == "unknown" {
            return;
        }
        self.events.tell_filling(servers.physical_space(), cx);
        if self.health.is_due(servers) {
            self.survey(false, cx);
            let health = self.report(cx).health(true);
            self.health.log(&health, self.registry.servers(cx), cx);
        }
    }

    /// Servers that were excluded because they were slow, or not reached by a primary, are used again.
    fn tell_readmitted(&mut self, cx: &mut Context<'_>) {
        let readmitted = self.registry.take_readmitted(cx.now());
        for cs in &readmitted {
            self.health.paths.forget_server(*cs);
            self.topology.invalidate();
            self.repair.look_at_server(*cs, cx.state);
        }
        for cs in self.registry.take_unsuspected(cx.now()) {
            self.repair.suspicion_ended(cs, cx.state);
        }
        for cs in readmitted {
            cx.log_event("MDS", Severity::Info, format!("CS#{cs} is no longer excluded, and is tried again"));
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
