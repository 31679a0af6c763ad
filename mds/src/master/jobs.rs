//! The list of all that the master does periodically.

use super::Master;
use super::chunks::{removal, salvage};
use super::clients::volume_list;
use super::cluster::{access, leadership, nodes, quorum};
use super::files::{freezes, trash};
use super::phase::Phase;
use super::servers::{links, members};
use crate::server::Context;
use crate::state::config;
use Period::{HalfSecond, Tick};
use Work::{Slice, Whole};
use std::time::Duration;
use wire::cs_api::CsCommand;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Period {
    Tick,
    HalfSecond,
}

enum Work {
    /// The job visits only the servers, or what is in progress or has changed.
    Whole(fn(&mut Master, &mut Context<'_>)),
    /// The job gets this budget, or less while the master is overloaded, and goes on at its next turn.
    Slice(usize, fn(&mut Master, usize, &mut Context<'_>)),
}

/// Its period, the phases in which it runs, and its work.
struct Job(Period, fn(Phase) -> bool, Work);

/// In the order in which they run: first what the master knows of the servers, then the requests that wait, and then the
/// work that it begins itself.
#[rustfmt::skip]
const JOBS: &[Job] = &[
    Job(Tick, |_| true, Whole(Master::tick_search)),

    Job(Tick, Phase::serves, Whole(|m, cx| m.fencing.tick(&m.registry, cx))),
    Job(Tick, Phase::serves, Whole(|m, cx| m.expiries.settle(&m.fencing, &m.registry, cx.state, cx.now()))),
    Job(Tick, Phase::serves, Slice(64, |m, servers, cx| m.topology.tick(servers, m.registry.servers(cx)))),
    Job(Tick, Phase::knows_servers, Whole(|m, cx| m.position_keeper.tick(m.registry.servers(cx), cx))),
    Job(Tick, Phase::serves, Whole(Master::keep_silence_timeout)),
    Job(Tick, Phase::serves, Whole(|m, cx| m.targets.tick(&m.registry, cx))),
    Job(Tick, Phase::serves, Slice(128, |m, shards, cx| m.replica_writes.tick(shards, cx))),
    Job(Tick, Phase::serves, Whole(|m, cx| m.progress.tick(&mut m.registry, &m.sessions, cx))),
    Job(Tick, Phase::serves, Whole(Master::announce_exclusions)),
    Job(Tick, Phase::serves, Whole(Master::watch_links)),
    Job(Tick, Phase::serves, Whole(Master::watch_sites)),

    Job(Tick, Phase::serves, Whole(Master::retry_parked)),
    Job(Tick, Phase::serves, Whole(|m, cx| m.forks.release_late(&m.registry, cx))),
    Job(Tick, Phase::serves, Whole(|m, cx| m.advance_freezes(freezes::Occasion::Tick, cx))),

    Job(Tick, Phase::serves, Slice(4096, |m, owners, cx| m.schedules.tick(owners, cx))),
    Job(Tick, Phase::serves, Whole(Master::follow_schedules)),
    Job(Tick, Phase::serves, Whole(|m, cx| m.limits.tick(&m.sessions, cx))),
    Job(Tick, Phase::knows_files, Slice(12_000, |m, files_and_chunks, cx| m.space.sum(files_and_chunks, &m.registry, cx))),
    Job(Tick, Phase::knows_files, Slice(8192, |m, chunks, cx| m.space.review(chunks, &m.coding, &m.registry, cx))),
    Job(Tick, Phase::serves, Whole(|m, cx| m.space.store(cx))),
    Job(Tick, Phase::knows_files, Slice(256, |m, files, cx| m.usage.tick(files, &m.registry, cx))),
    Job(Tick, Phase::serves, Slice(2000, Master::evacuate)),
    Job(Tick, Phase::serves, Whole(|m, cx| m.recovery.tick(&m.registry, cx))),
    Job(Tick, Phase::serves, Whole(|m, cx| m.archive.tick(m.topology.pool(), &m.registry, cx))),
    // The scans of repair, of erasure coding and of the counts share this budget.
    Job(Tick, Phase::serves, Slice(2500, |m, weight, _| m.scan_budget.begin_tick(weight))),
    Job(Tick, Phase::may_move_data, Whole(Master::move_data)),
    Job(Tick, Phase::serves, Slice(10_000, |m, chunks, cx| m.inventory.read_reports(chunks, &m.registry, cx))),
    Job(Tick, Phase::serves, Whole(|m, cx| m.health.policies.advance(cx.state))),
    Job(Tick, Phase::serves, Whole(|m, cx| m.health.attributes.tick(cx.state, cx.wall_ms()))),
    Job(Tick, Phase::serves, Whole(Master::count_next_chunks)),

    Job(HalfSecond, Phase::serves, Whole(|m, cx| m.inventory.advance(cx.state.chunks().newest(), cx.now()))),
    Job(HalfSecond, Phase::serves, Whole(Master::end_silent_sessions)),
    Job(HalfSecond, Phase::serves, Whole(|m, cx| m.inventory.note_journals(&m.registry, cx))),
    Job(HalfSecond, Phase::serves, Whole(|m, cx| m.recovery.tell_membership(None, &m.registry, cx))),
    Job(HalfSecond, Phase::serves, Whole(Master::tell_changes)),
    Job(HalfSecond, Phase::serves, Whole(|m, cx| m.health.master_paths.probe_missing(m.registry.servers(cx), cx))),
    Job(HalfSecond, Phase::serves, Whole(Master::tell_health)),
    Job(HalfSecond, Phase::serves, Whole(|m, cx| m.quorum.tell_lagging(cx))),
    Job(HalfSecond, Phase::serves, Whole(|_, cx| quorum::reconcile_members(cx))),

    Job(HalfSecond, Phase::serves, Whole(|m, cx| m.inventory.repeat_deletes(&mut m.archive, &m.registry, cx))),
    Job(HalfSecond, Phase::serves, Whole(Master::repeat_forks)),
    Job(HalfSecond, Phase::may_change_chunks, Slice(16, |m, chunks, cx| m.lossy.tick(chunks, &m.registry, cx))),
    Job(HalfSecond, Phase::serves, Whole(|m, cx| m.volumes.tick(cx))),
    Job(HalfSecond, Phase::knows_servers, Whole(Master::dispatch_early)),

    Job(HalfSecond, Phase::serves, Whole(|_, cx| removal::drop_drained(cx))),
    Job(HalfSecond, Phase::serves, Slice(16_384, |_, deletions, cx| removal::forget_deletions(deletions, cx))),
    Job(HalfSecond, Phase::serves, Whole(|_, cx| cx.log_running_time())),
    Job(HalfSecond, Phase::may_erase, Slice(4096, |_, entries, cx| trash::expire(entries, cx))),
    Job(HalfSecond, Phase::may_move_data, Whole(|m, cx| m.early_expiry.step(m.topology.pool(), &m.repair, &m.sessions, cx))),
    Job(HalfSecond, Phase::may_erase, Whole(|m, cx| m.kept_snapshots.tick(&m.sessions, cx))),
    Job(HalfSecond, Phase::may_erase, Whole(|m, cx| m.quota_expiry.step(cx))),
    Job(HalfSecond, Phase::serves, Whole(|m, cx| volume_list::advance_scan(m, cx))),
    Job(HalfSecond, Phase::serves, Slice(256, |m, chunks, cx| salvage::reclaim(chunks, &m.registry, cx))),
    Job(HalfSecond, Phase::serves, Whole(|m, cx| m.license.watch(m.registry.servers(cx), cx))),
    Job(HalfSecond, Phase::serves, Whole(|_, cx| nodes::note_renewals(cx))),
    Job(HalfSecond, Phase::serves, Whole(|m, cx| access::note_owners(&m.registry, &m.sessions, cx))),
];

impl Master {
    pub fn tick(&mut self, cx: &mut Context<'_>) {
        self.reads.notice_pause(cx.now());
        if leadership::witness_must_yield(cx) {
            return leadership::leave_witness(cx.now().since(self.since), cx);
        }
        let began = cx.now();
        let has_half_second = began >= self.half_second_at;
        for Job(period, runs_in, work) in JOBS {
            // A job can change the phase for those behind it.
            if (*period == Tick || has_half_second) && runs_in(self.phase(cx)) {
                match work {
                    Whole(run) => run(self, cx),
                    Slice(budget, run) => run(self, cx.pace.scale(*budget), cx),
                }
            }
        }
        if has_half_second && self.phase(cx).serves() {
            self.half_second_at = began.after(Duration::from_millis(500));
        }
    }

    fn watch_links(&mut self, cx: &mut Context<'_>) {
        for (cs, change) in links::tick(&mut self.registry, cx) {
            self.announce(cs, change, cx);
        }
    }

    fn retry_parked(&mut self, cx: &mut Context<'_>) {
        let parked = self.waiting.take_parked();
        self.retry(parked, cx);
    }

    fn evacuate(&mut self, replicas: usize, cx: &mut Context<'_>) {
        let servers = self.registry.servers(cx);
        for (cs, change) in self.evacuations.tick(replicas, servers, &mut self.repair, &self.sessions, cx) {
            self.announce(cs, change, cx);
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

    fn end_silent_sessions(&mut self, cx: &mut Context<'_>) {
        let expired = self.leases.expire(&mut self.sessions, cx);
        self.targets.sessions_expire(&expired, &self.sessions, cx);
        for conn in self.registry.silent(cx.now()) {
            self.drop_shard(conn, "no heartbeat for too long", cx);
        }
    }

    fn repeat_forks(&mut self, cx: &mut Context<'_>) {
        cx.state.chunks().forks().ids().for_each(|to| self.announcements.ask_for_fork(to));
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
