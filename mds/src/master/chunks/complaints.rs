//! What chunk servers say about replicas (unreachable, outdated, slow, damaged, backfilled), and the changes of replica
//! sets that follow from it.

use super::repair::Repair;
use super::sets::{leave_out, leave_outdated, primary_around};
use crate::master::servers::progress::ProgressWatch;
use crate::master::servers::registry::CsRegistry;
use crate::master::servers::split::{Screened, SplitWatch};
use crate::server::Context;
use crate::state::{ChunkView, SetAction, SetChange, State};
use shards::mutant::{Mutant, on};
use std::cell::LazyCell;
use wire::cs_api::{BEHIND, ChunkReport, EMPTY};
use wire::mds_api::Severity;
use wire::{CsId, Role, Status};

/// A server whose writes take so long on average counts as one whose disk hangs.
const HANGS_US: u64 = 5_000_000;

/// Why a primary suspects a replica. The wire carries a text, so the wording of some texts is part of the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reason {
    /// The replica lacks writes.
    Outdated,
    /// The replica has no space for data that the others hold.
    Full,
    /// It has answered with another status.
    Refused,
    /// Any other text: the network may be the cause.
    Path,
}

impl Reason {
    fn parse(text: &str) -> Reason {
        let mut statuses = (0..=u8::MAX).filter_map(|number| Status::from_repr(number.into()));
        match text {
            BEHIND | EMPTY => Reason::Outdated,
            _ if text == Status::NoSpace.text() => Reason::Full,
            _ if statuses.any(|status| status.text() == text) => Reason::Refused,
            _ => Reason::Path,
        }
    }
}

/// The parts of the master that a complaint changes.
pub struct Complaints<'a> {
    pub registry: &'a mut CsRegistry,
    pub repair: &'a mut Repair,
    pub progress: &'a mut ProgressWatch,
    pub split: &'a mut SplitWatch,
}

impl Complaints<'_> {
    /// A primary can't reach some of its replicas, or should not lead itself.
    pub fn suspect(
        &mut self,
        primary: CsId,
        chunks: &[ChunkReport],
        suspects: &[CsId],
        text: &str,
        cx: &mut Context<'_>,
    ) -> Vec<SetChange> {
        let reason = Reason::parse(text);
        if reason == Reason::Path {
            self.suspect_links(primary, suspects, chunks, cx);
        }
        let servers = self.registry.servers(cx);
        let now = servers.now;
        if reason == Reason::Path && self.progress.distrusts(primary, suspects, servers) {
            return Vec::new();
        }
        tracing::warn!(by = primary.0, ?suspects, chunks = chunks.len(), reason = text, "replicas_suspected");
        if let (&[outdated], Reason::Outdated) = (suspects, reason) {
            return self.drop_outdated(primary, outdated, chunks, text, cx);
        }
        if suspects == [primary] {
            let action = || SetAction::Yield { cs: primary };
            let change = |r: &ChunkReport| SetChange { chunk: r.chunk, epoch: r.epoch, action: action() };
            return chunks.iter().map(change).collect();
        }
        // Computed only if a needed suspect is gone: primaries repeat their complaints several times a second.
        let candidates = LazyCell::new(|| servers.candidates());
        let mut changes = Vec::new();
        for report in chunks {
            let Some(view) = cx.state.chunk(report.chunk) else { continue };
            let cs: Vec<CsId> =
                suspects.iter().copied().filter(|cs| *cs != primary && view.role_of(*cs).is_some()).collect();
            // Only the current primary may change the set; others are answered with the current one.
            if view.epoch == report.epoch && view.primary() == Some(primary) {
                let screened = match reason {
                    Reason::Path => self.split.screen(&view, &cs, servers),
                    Reason::Full if servers.hold_needed_domain(&view, &cs) => Screened::Waits,
                    _ => Screened::Counts,
                };
                changes.extend(match screened {
                    Screened::Counts => primary_around(&view, &cs, servers)
                        .or_else(|| leave_out(&view, cs, servers, || &candidates)),
                    Screened::Waits => None,
                    Screened::PrimaryYields => Some(SetChange {
                        chunk: view.chunk,
                        epoch: view.epoch,
                        action: SetAction::Yield { cs: primary },
                    }),
                });
            }
        }
        drop(candidates);
        if let Some(report) = chunks.first().filter(|_| changes.is_empty() && reason == Reason::Path) {
            self.progress.unreached(report.chunk, suspects, servers);
            // The primary may go on below the minimum only if its own port is well.
            if suspects.iter().any(|cs| !servers.reaches(primary, *cs)) {
                self.progress.unreached(report.chunk, &[primary], servers);
            }
        }
        if changes.is_empty() && reason == Reason::Full {
            chunks.iter().for_each(|report| self.repair.member_lacks_space(report.chunk, report.epoch, now));
        }
        // A suspect that must stay is reported again and again: marked each time, it would never get repairs again.
        for &cs in suspects.iter().filter(|_| !changes.is_empty()) {
            let is_learner = |report: &&ChunkReport| {
                cx.state.chunk(report.chunk).is_some_and(|view| view.role_of(cs) == Some(Role::Learner))
            };
            let refused = chunks.iter().filter(|report| reason == Reason::Full && is_learner(report));
            for view in refused.filter_map(|report| cx.state.chunk(report.chunk)) {
                self.repair.lacks_space(&view, cs, now);
            }
            // Counted once for all chunks that fail together.
            if self.registry.exclusions.suspect(cs, now)
                && let Some(report) = chunks.iter().find(is_learner)
                && !self.registry.servers(cx).fitness(cs).fails_chunk(report.chunk)
            {
                self.repair.could_not_fill(primary, cs, now);
            }
        }
        changes
    }

    /// Has the primary probe its links to those of the suspects that the master hears.
    fn suspect_links(&mut self, primary: CsId, suspects: &[CsId], chunks: &[ChunkReport], cx: &Context<'_>) {
        let Some(report) = chunks.first() else { return };
        for &cs in suspects {
            if self.registry.servers(cx).fitness(cs).answers_master() {
                self.registry.links.suspect(primary, cs, report.chunk, cx.state);
            }
        }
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
        if let Some(first) = changes.first().filter(|_| self.registry.phase(cx).may_change_chunks()) {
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

    /// A primary finds a replica, or itself, much slower than the others. Sets that can spare it drop it for a while,
    /// if that server's own figures agree. Otherwise it is only a suspect, and probes decide.
    pub fn slow(
        &mut self,
        primary: CsId,
        chunks: &[ChunkReport],
        slow: CsId,
        takes_us: u64,
        others_us: u64,
        cx: &mut Context<'_>,
    ) -> Vec<SetChange> {
        let text = format!(
            "its writes took {takes_us} us, those of others {others_us} us (measured by CS#{primary})"
        );
        let hangs = others_us == 0 || takes_us >= HANGS_US;
        self.suspect_links(primary, &[slow], chunks, cx);
        let servers = self.registry.servers(cx);
        let is_confirmed = slow == primary
            || servers.fitness(slow).is_excluded()
            || servers.fitness(slow).admits_taking(takes_us) && !servers.has_bad_link(primary, slow)
            || on(Mutant::TrustOwnOutage);
        if let Some(report) = chunks.first().filter(|_| !is_confirmed) {
            self.progress.unreached(report.chunk, &[slow], servers);
        }
        let change = |report: &ChunkReport| {
            let view = cx.state.chunk(report.chunk)?;
            let left: Vec<CsId> = view
                .in_sync()
                .filter(|cs| *cs != slow && servers.fitness(*cs).serves_chunk(report.chunk))
                .collect();
            let spared = servers.keep_minimum(&view, &left) && view.role_of(slow).is_some();
            let told = view.epoch == report.epoch && view.primary() == Some(primary);
            let action = SetAction::Drop { cs: vec![slow], force: false };
            (spared && told).then_some(SetChange { chunk: report.chunk, epoch: report.epoch, action })
        };
        let changes: Vec<SetChange> = chunks.iter().filter_map(change).collect();
        let exclusions = &mut self.registry.exclusions;
        if !(changes.is_empty() || is_confirmed && exclusions.complained(slow, &text, cx.state, cx.now())) {
            if !hangs {
                return Vec::new();
            }
            // It is dropped nevertheless, as all requests would wait for it.
            self.registry.exclusions.suspect(slow, cx.now());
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
        let servers = self.registry.servers(cx);
        // A stale copy is damaged whatever the epoch; any other may have been filled since the report.
        let change = |report: &ChunkReport| {
            let view = cx.state.chunk(report.chunk)?;
            // If no other in-sync replica is up, a copy with a damaged block is better than none.
            let spared =
                view.in_sync().any(|other| other != cs && servers.fitness(other).serves_chunk(report.chunk));
            let concerned = match view.role_of(cs) {
                Some(Role::Stale) => true,
                Some(Role::InSync) => view.epoch == report.epoch && spared,
                _ => view.epoch == report.epoch,
            };
            let action = SetAction::Damaged { cs, force: true };
            let change = SetChange { chunk: report.chunk, epoch: view.epoch, action };
            (concerned && view.role_of(cs).is_some()).then_some(change)
        };
        chunks.iter().filter_map(change).collect()
    }
}

/// A primary has backfilled a learner.
pub fn joined(primary: CsId, report: ChunkReport, learner: CsId, state: &State) -> Option<SetChange> {
    let ChunkReport { chunk, epoch } = report;
    let is_of_now = |v: &ChunkView| v.epoch == epoch && v.primary() == Some(primary);
    let view = state.chunk(chunk).filter(|v| is_of_now(v) || on(Mutant::StaleSetChanges));
    view.map(|_| SetChange { chunk, epoch, action: SetAction::Joined { cs: learner } })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Chunk servers of the last release send these texts. With another wording, their complaints would blame the network.
    #[test]
    fn the_texts_of_complaints_keep_their_meaning() {
        let outdated =
            ["its version is behind that of another replica", "it was empty, and another replica was not"];
        let refused = [
            "the chunk's replica set has changed",
            "this chunk server is not the primary of the chunk",
            "the chunk is not ready",
            "the file's lease was lost to another client or revoked",
            "stored data does not match its checksum",
            "malformed request",
            "input/output error on the server's disk",
            "no such chunk here",
            "the replica already holds the chunk",
            "the server is shutting down",
            "the data is damaged, and no other replica of it is left",
        ];
        assert_eq!(outdated.map(Reason::parse), [Reason::Outdated; 2]);
        assert_eq!(refused.map(Reason::parse), [Reason::Refused; 11]);
        assert_eq!(Reason::parse("no space left"), Reason::Full);
        assert_eq!(["connecting: timed out", "connection reset", ""].map(Reason::parse), [Reason::Path; 3]);
    }
}
