//! What the master does periodically: ends silent sessions, watches chunk servers, repairs, writes the event log,
//! repeats what was not confirmed.

use super::Master;
use super::chunks::placement::Claim;
use super::chunks::removal;
use super::chunks::repair::{Action, World};
use super::chunks::scheduler::{Limits, Scheduler};
use super::cluster::{access, nodes, quorum};
use super::servers::members;
use crate::server::Context;
use crate::state::{ChunkView, SetAction, config};
use std::time::Duration;
use wire::CsId;
use wire::cs_api::CsCommand;

/// Slow work (sessions, events, pending deletions) is done this often.
const SLOW_TICK: Duration = Duration::from_millis(500);

impl Master {
    pub fn tick(&mut self, cx: &mut Context<'_>) {
        self.reads.notice_pause(cx.now());
        if super::cluster::leadership::witness_must_yield(cx) {
            return super::cluster::leadership::leave_witness(cx.now().since(self.since), cx);
        }
        self.tick_search(cx);
        if !self.ready || self.log_check.holds() {
            return;
        }
        self.fencing.tick(&self.registry, cx);
        self.expiries.settle(&self.fencing, &self.registry, cx.state, cx.now());
        self.topology.tick(self.registry.servers(cx));
        self.position_keeper.tick(self.registry.servers(cx), cx);
        self.keep_silence_timeout(cx);
        self.targets.tick(&self.registry, cx);
        self.replica_writes.tick(cx);
        self.progress.tick(&mut self.registry, &self.sessions, cx);
        self.announce_exclusions(cx);
        for (cs, change) in super::servers::links::tick(&mut self.registry, cx) {
            self.announce(cs, change, cx);
        }
        self.watch_sites(cx);
        let parked = self.waiting.take_parked();
        self.retry(parked, cx);
        self.forks.release_late(&self.registry, cx);
        self.advance_freezes(super::files::freezes::Occasion::Tick, cx);
        self.schedules.tick(cx);
        self.follow_schedules(cx);
        self.limits.tick(&self.sessions, cx);
        self.space.tick(&self.coding, &self.registry, cx);
        self.usage.tick(&self.registry, cx);
        for (cs, change) in
            self.evacuations.tick(self.registry.servers(cx), &mut self.repair, &self.sessions, cx)
        {
            self.announce(cs, change, cx);
        }
        self.recovery.tick(&self.registry, cx);
        self.archive.tick(self.topology.pool(), &self.registry, cx);
        self.scan_budget.begin_tick(cx.pace);
        self.move_data(cx);
        self.inventory.read_reports(&self.registry, cx);
        self.health.policies.advance(cx.state);
        self.health.attributes.tick(cx.state, cx.wall_ms());
        self.count_next_chunks(cx);
        if cx.now() >= self.slow_at {
            self.slow_at = cx.now().after(SLOW_TICK);
            self.slow_tick(cx);
        }
    }

    fn count_next_chunks(&mut self, cx: &mut Context<'_>) {
        let mut budget = std::mem::take(&mut self.scan_budget);
        let part = budget.spend(|weight| self.report(cx).count_next(weight));
        self.scan_budget = budget;
        if let Some(part) = part {
            self.counting.add(part, cx.now());
        }
    }

    fn slow_tick(&mut self, cx: &mut Context<'_>) {
        let now = cx.now();
        self.inventory.advance(cx.state.chunks().newest(), now);
        let expired = self.leases.expire(&mut self.sessions, cx);
        self.targets.sessions_expire(&expired, &self.sessions, cx);
        for conn in self.registry.silent(now) {
            self.drop_shard(conn, "no heartbeat for too long", cx);
        }
        self.inventory.note_journals(&self.registry, cx);
        self.recovery.tell_membership(None, &self.registry, cx);
        self.tell_changes(cx);
        self.health.master_paths.probe_missing(self.registry.servers(cx), cx);
        self.tell_health(cx);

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
        cx.log_running_time();
        super::files::trash::expire(cx);
        if !self.registry.is_old_copy() && !self.registry.in_grace(now) {
            self.early_expiry.step(self.topology.pool(), &self.repair, &self.sessions, cx);
            self.kept_snapshots.tick(&self.sessions, cx);
            self.quota_expiry.step(cx);
        }
        super::clients::volume_list::advance_scan(self, cx);
        super::chunks::salvage::reclaim(&self.registry, cx);
        self.license.watch(self.registry.servers(cx), cx);
        nodes::note_renewals(cx);
        access::note_owners(&self.registry, &self.sessions, cx);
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
        let is_calm = self.repair.repairing() == 0;
        self.coding.tick(
            (pool, may_place),
            &mut scheduler,
            &mut self.scan_budget,
            &self.registry,
            is_calm,
            cx,
        );
        let (rebuilt, running) = self.coding.take_rebuilt();
        self.repair.note_fragments(rebuilt, running);
        self.copy_rates.measure(self.repair.take_copies(), self.registry.servers(cx));
    }

    /// A server has no space for a chunk. Returns whether to wait, because moves will change that.
    pub(super) fn make_room(&mut self, view: &ChunkView, cx: &mut Context<'_>) -> bool {
        let servers = self.registry.servers(cx);
        if self.registry.is_old_copy() || self.registry.in_grace(servers.now) {
            return !self.registry.is_old_copy();
        }
        self.topology.catch_up(servers);
        let world = World::new(servers, self.topology.pool(), self.topology.may_place(servers));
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
        let world = World::new(servers, self.topology.pool(), self.topology.may_place(servers));
        for action in self.repair.step(&world, scheduler, &mut self.scan_budget, &mut || cx.io.random()) {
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

    /// Announces the chunk servers that `stat` shows in another state.
    fn tell_changes(&mut self, cx: &mut Context<'_>) {
        let offline_after = self.registry.servers(cx).offline_after;
        let known = members(cx.state).map(|(cs, _)| cs).filter(|cs| !cx.state.cluster().in_maintenance(*cs));
        for (cs, change) in self.registry.take_changes(known, cx.now(), offline_after) {
            self.announce(cs, change, cx);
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
}
