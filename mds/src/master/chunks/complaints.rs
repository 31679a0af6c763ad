//! What chunk servers say about replicas (unreachable, outdated, slow, damaged, backfilled), and the changes of replica
//! sets that follow from it.

use super::repair::Repair;
use super::sets::{leave_out, leave_outdated};
use crate::master::servers::progress::ProgressWatch;
use crate::master::servers::registry::{CsRegistry, SlowVerdict};
use crate::server::Context;
use crate::state::{ChunkView, SetAction, SetChange, State, config};
use shards::sabotage::{Sabotage, on};
use std::cell::LazyCell;
use std::time::Duration;
use wire::cs_api::{BEHIND, ChunkReport, EMPTY};
use wire::mds_api::Severity;
use wire::{CsId, Role};

/// The parts of the master that a complaint changes.
pub struct Complaints<'a> {
    pub registry: &'a mut CsRegistry,
    pub repair: &'a mut Repair,
    pub progress: &'a mut ProgressWatch,
}

impl Complaints<'_> {
    /// A primary can't reach some of its replicas, or should not lead itself.
    pub fn suspect(
        &mut self,
        primary: CsId,
        chunks: &[ChunkReport],
        suspects: &[CsId],
        reason: &str,
        cx: &mut Context<'_>,
    ) -> Vec<SetChange> {
        tracing::warn!(by = primary.0, ?suspects, chunks = chunks.len(), reason, "replicas_suspected");
        if let (&[outdated], BEHIND | EMPTY) = (suspects, reason) {
            return self.drop_outdated(primary, outdated, chunks, reason, cx);
        }
        if suspects == [primary] {
            let change = |r: &ChunkReport| {
                let action = SetAction::Yield { cs: primary };
                SetChange { chunk: r.chunk, epoch: r.epoch, action }
            };
            return chunks.iter().map(change).collect();
        }
        let now = cx.now();
        // Computed only if a needed suspect is gone: primaries repeat their complaints several times a second.
        let candidates = LazyCell::new(|| self.registry.servers(cx).candidates());
        let mut changes = Vec::new();
        for report in chunks {
            let Some(view) = cx.state.chunk(report.chunk) else { continue };
            let cs: Vec<CsId> =
                suspects.iter().copied().filter(|cs| *cs != primary && view.role_of(*cs).is_some()).collect();
            // Only the current primary may change the set; others are answered with the current one.
            if view.epoch == report.epoch && view.primary() == Some(primary) {
                changes.extend(leave_out(&view, cs, self.registry, || &candidates, now));
            }
        }
        drop(candidates);
        // A suspect that must stay is reported again and again: marked each time, it would never get repairs again.
        if !changes.is_empty() {
            for cs in suspects {
                let is_learner = |report: &&ChunkReport| {
                    let view = cx.state.chunk(report.chunk);
                    view.is_some_and(|view| view.role_of(*cs) == Some(Role::Learner))
                };
                // Counted once for all chunks that fail together.
                if !self.registry.is_suspected(*cs, now)
                    && let Some(report) = chunks.iter().find(is_learner)
                    && !self.registry.is_gone(*cs, report.chunk, now)
                {
                    self.repair.could_not_fill(primary, *cs, now);
                }
            }
            suspects.iter().for_each(|cs| self.registry.suspect(*cs, now));
        }
        changes
    }

    /// The changes that have outdated replicas backfilled whole, as the primary of their chunks has found them.
    fn drop_outdated(
        &mut self,
        primary: CsId,
        outdated: CsId,
        chunks: &[ChunkReport],
        reason: &str,
        cx: &mut Context<'_>,
    ) -> Vec<SetChange> {
        let change = |report: &ChunkReport| {
            leave_outdated(&cx.state.chunk(report.chunk)?, report.epoch, primary, outdated)
        };
        let changes: Vec<SetChange> = chunks.iter().filter_map(change).collect();
        if let Some(first) = changes.first().filter(|_| !self.registry.is_old_copy()) {
            let more =
                if changes.len() > 1 { format!(" and {} more", changes.len() - 1) } else { String::new() };
            let message = format!(
                "CS#{outdated} has an outdated replica of chunk {}{more}: {reason}. It is backfilled from the others",
                first.chunk
            );
            cx.log_event("MDS", Severity::Warn, message);
        }
        changes
    }

    /// A primary finds a replica, or itself, much slower than the others. Sets that can spare it drop it for a while.
    pub fn slow(
        &mut self,
        primary: CsId,
        chunks: &[ChunkReport],
        slow: CsId,
        hangs: bool,
        text: &str,
        cx: &mut Context<'_>,
    ) -> Vec<SetChange> {
        let now = cx.now();
        let is_there = |cs, chunk| self.registry.is_there(cs, chunk, now);
        let change = |report: &ChunkReport| {
            let view = cx.state.chunk(report.chunk)?;
            let left = view.in_sync().filter(|cs| *cs != slow && is_there(*cs, report.chunk)).count();
            let spared = left >= usize::from(view.policy.minimum.max(1)) && view.role_of(slow).is_some();
            let told = view.epoch == report.epoch && view.primary() == Some(primary);
            let action = SetAction::Drop { cs: vec![slow], force: false };
            (spared && told).then_some(SetChange { chunk: report.chunk, epoch: report.epoch, action })
        };
        let mut changes: Vec<SetChange> = chunks.iter().filter_map(change).collect();
        let period = Duration::from_millis(cx.state.cluster().config_number(config::SLOW_TIMEOUT_MS));
        if !changes.is_empty() {
            match self.registry.found_slow(slow, period, now) {
                SlowVerdict::AlreadyExcluded => {}
                // It is dropped nevertheless, as all requests would wait for it.
                SlowVerdict::Needed if hangs => self.registry.suspect(slow, cx.now()),
                SlowVerdict::Needed => changes.clear(),
                SlowVerdict::Excluded(period) => {
                    // Its other chunks would be slow too.
                    self.repair.look_at_server(slow, cx.state);
                    self.progress.announce(slow, now);
                    let message = format!(
                        "CS#{slow} is slow: {text} (measured by CS#{primary}). Where possible, it is not used for {} sec",
                        period.as_secs()
                    );
                    cx.log_event("MDS", Severity::Warn, message);
                }
            }
        }
        changes
    }

    /// A chunk server has found its own copy of these chunks damaged.
    pub fn damaged(
        &self,
        cs: CsId,
        chunks: &[ChunkReport],
        reason: &str,
        cx: &Context<'_>,
    ) -> Vec<SetChange> {
        tracing::warn!(cs = cs.0, chunks = chunks.len(), reason, "replicas_damaged");
        let now = cx.now();
        let is_there = |cs, chunk| self.registry.is_there(cs, chunk, now);
        // A stale copy is damaged whatever the epoch; any other may have been filled since the report.
        let change = |report: &ChunkReport| {
            let view = cx.state.chunk(report.chunk)?;
            // If no other in-sync replica is up, a copy with a damaged block is better than none.
            let spared = view.in_sync().any(|other| other != cs && is_there(other, report.chunk));
            let concerned = match view.role_of(cs) {
                Some(Role::Stale) => true,
                Some(Role::InSync) => view.epoch == report.epoch && spared,
                _ => view.epoch == report.epoch,
            };
            let change = SetChange {
                chunk: report.chunk,
                epoch: view.epoch,
                action: SetAction::Damaged { cs, force: true },
            };
            (concerned && view.role_of(cs).is_some()).then_some(change)
        };
        chunks.iter().filter_map(change).collect()
    }
}

/// A primary has backfilled a learner.
pub fn joined(primary: CsId, report: ChunkReport, learner: CsId, state: &State) -> Option<SetChange> {
    let ChunkReport { chunk, epoch } = report;
    let is_of_now = |v: &ChunkView| v.epoch == epoch && v.primary() == Some(primary);
    let view = state.chunk(chunk).filter(|v| is_of_now(v) || on(Sabotage::StaleSetChanges));
    view.map(|_| SetChange { chunk, epoch, action: SetAction::Joined { cs: learner } })
}
