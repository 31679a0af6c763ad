//! Links between hosts that the master hears, but that do not reach each other (docs/internals/failures.md, "A link is
//! broken"). A primary's complaint puts a link in doubt, and that primary probes it until it works.
//!
//! Invariants:
//! - only a probe makes a link broken, and probes end that;
//! - all servers of two hosts share one link, so the work grows with the pairs of hosts that have a fault;
//! - each change that matters to repair leaves a [`Change`] for the master to announce.

use super::Servers;
use super::changes::Change;
use super::registry::CsRegistry;
use crate::server::Context;
use crate::state::State;
use health::{BadLink, LinkFault};
use shards::mutant::{Mutant, on};
use shards::{ConnId, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::cs_api::CsCommand;
use wire::progress::{PathState, Probe, ProbeReport, SLOW_FLOOR, overdue_after};
use wire::{ChunkId, CsId};

/// The connections of one probe, and the probes that must pass in a row: a bond hashes each connection to one of its cables.
const CONNECTIONS: usize = 4;
const PASSES: u32 = 3;
/// Probes at a time.
const MAX_PROBES: usize = 64;
/// In silence timeouts: the time for a probe's report.
const REPORT_WITHIN: u32 = 4;
/// `health` names a link whose probes have failed for this long.
const NAMED_AFTER: Duration = Duration::from_secs(3);

/// A host, and the server too if the other end is on the same host.
type End = ([u8; 16], Option<CsId>);
type Ends = [End; 2];

fn ends(one: CsId, other: CsId, state: &State) -> Option<Ends> {
    let host = |cs| state.cluster().cs(cs).map(|record| record.host_id);
    let hosts = [host(one)?, host(other)?];
    let server = |cs| (hosts[0] == hosts[1]).then_some(cs);
    let mut ends = [(hosts[0], server(one)), (hosts[1], server(other))];
    ends.sort_unstable();
    Some(ends)
}

/// What a probe has found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    Passed,
    Failed(LinkFault),
    Unclear,
}

impl Outcome {
    fn of(paths: &[PathState]) -> Outcome {
        let round_trip_us = |path: &PathState| match path {
            PathState::Works { round_trip_us } => Some(*round_trip_us),
            _ => None,
        };
        let working = paths.iter().filter_map(round_trip_us);
        match working.clone().min() {
            _ if paths.is_empty() || paths.contains(&PathState::Unknown) => Outcome::Unclear,
            None if paths.contains(&PathState::Unreachable) => Outcome::Failed(LinkFault::Cut),
            None => Outcome::Failed(LinkFault::LargePackets),
            Some(_) if working.count() < paths.len() => Outcome::Failed(LinkFault::SomeConnections),
            Some(round_trip_us) if u128::from(round_trip_us) >= SLOW_FLOOR.as_micros() => {
                Outcome::Failed(LinkFault::Slow { round_trip_us })
            }
            Some(_) => Outcome::Passed,
        }
    }
}

#[derive(Clone, Copy)]
struct Fault {
    kind: LinkFault,
    /// The first and the last probe that has failed.
    since: Timestamp,
    last: Timestamp,
}

fn is_slowness(kind: LinkFault) -> bool {
    matches!(kind, LinkFault::Slow { .. })
}

struct Link {
    /// The shards that own this chunk on these two servers are probed.
    from: CsId,
    to: CsId,
    chunk: ChunkId,
    fault: Option<Fault>,
    passes: u32,
    /// When the next probe begins, or the running one is given up.
    due_at: Timestamp,
    probe: Option<(ConnId, u64)>,
    outcome: Option<Outcome>,
    /// What repair was told: whether the link is broken, and if so, whether for `mds.wd.offline_tout`.
    announced: Option<bool>,
}

impl Link {
    fn broken_for(&self, now: Timestamp) -> Option<Duration> {
        self.fault.filter(|fault| !is_slowness(fault.kind)).map(|fault| now.since(fault.since))
    }

    /// Returns whether the link is still to be probed.
    fn judge(&mut self, outcome: Outcome, now: Timestamp) -> bool {
        match outcome {
            Outcome::Failed(kind) => {
                let earlier = self.fault.filter(|fault| is_slowness(fault.kind) == is_slowness(kind));
                self.fault = Some(Fault { kind, since: earlier.map_or(now, |fault| fault.since), last: now });
                self.passes = 0;
            }
            Outcome::Passed if !on(Mutant::LinkStaysBroken) => self.passes += 1,
            Outcome::Passed | Outcome::Unclear => {}
        }
        self.fault.is_some() && self.passes < PASSES
    }
}

#[derive(Default)]
pub struct Links {
    by_ends: BTreeMap<Ends, Link>,
    /// When a witness has last reached each suspect.
    reached_at: BTreeMap<CsId, Timestamp>,
}

impl Links {
    /// A primary gets no answer from a replica of this chunk, or late ones.
    pub fn suspect(&mut self, from: CsId, to: CsId, chunk: ChunkId, state: &State) {
        if let Some(ends) = ends(from, to, state).filter(|_| from != to) {
            self.by_ends.entry(ends).or_insert(Link {
                from,
                to,
                chunk,
                fault: None,
                passes: 0,
                due_at: Timestamp(0),
                probe: None,
                outcome: None,
                announced: None,
            });
        }
    }

    pub fn probed(&mut self, conn: ConnId, report: &ProbeReport) {
        if let Some(link) = self.by_ends.values_mut().find(|link| link.probe == Some((conn, report.id))) {
            link.outcome = Some(Outcome::of(&report.paths));
        }
    }

    pub(super) fn witness_has_reached(&mut self, cs: CsId, now: Timestamp) {
        self.reached_at.insert(cs, now);
    }

    pub fn is_any_broken(&self) -> bool {
        self.by_ends.values().any(|link| link.announced.is_some())
    }

    /// The links to name in `health`.
    pub fn lasting(&self) -> impl Iterator<Item = BadLink> {
        self.by_ends.values().filter_map(|link| {
            let fault = link.fault.filter(|fault| fault.last.since(fault.since) >= NAMED_AFTER)?;
            Some(BadLink { from: link.from, to: link.to, fault: fault.kind })
        })
    }
}

impl<'a> Servers<'a> {
    fn link(self, one: CsId, other: CsId) -> Option<&'a Link> {
        let links = &self.registry.links.by_ends;
        if links.is_empty() { None } else { links.get(&ends(one, other, self.state)?) }
    }

    /// For how long probes have found the link between two servers broken.
    pub fn unreachable_for(self, one: CsId, other: CsId) -> Option<Duration> {
        self.link(one, other)?.broken_for(self.now)
    }

    /// Whether no probe has found their link broken.
    pub fn reaches(self, one: CsId, other: CsId) -> bool {
        self.unreachable_for(one, other).is_none()
    }

    /// Whether their link is broken or slow, so that what one measures of the other says nothing of a disk.
    pub fn has_bad_link(self, one: CsId, other: CsId) -> bool {
        self.link(one, other).is_some_and(|link| link.fault.is_some())
    }

    /// Whether the link is broken, and the primary's own port is not the cause, as a third server has just reached it.
    pub fn is_only_link_broken(self, primary: CsId, other: CsId) -> bool {
        let is_recent = |at: &Timestamp| self.now.since(*at) < self.registry.silence_timeout * 2;
        !self.reaches(primary, other)
            && self.registry.links.reached_at.get(&primary).is_some_and(is_recent)
            && !on(Mutant::WaitBehindLink)
    }
}

/// Judges the probes that have ended, and begins those that are due. Returns what is to be announced.
pub fn tick(registry: &mut CsRegistry, cx: &mut Context<'_>) -> Vec<(CsId, Change)> {
    let mut links = std::mem::take(&mut registry.links.by_ends);
    let mut changed = Vec::new();
    links.retain(|[end, _], link| {
        let servers = registry.servers(cx);
        let stays = review(link, servers);
        let state = link.broken_for(servers.now).filter(|_| stays).map(|time| time >= servers.offline_after);
        changed.extend((std::mem::replace(&mut link.announced, state) != state).then_some(*end));
        stays
    });
    begin_probes(&mut links, registry, cx);
    registry.links.by_ends = links;
    if changed.is_empty() {
        return Vec::new();
    }
    // Each chunk that the link has held up has a replica at both of its ends, so the servers of one end will do.
    let at_an_end = super::members(cx.state)
        .filter(|(_, record)| changed.binary_search_by_key(&record.host_id, |(host, _)| *host).is_ok());
    at_an_end.map(|(cs, _)| (cs, Change::Link)).collect()
}

/// Returns whether the link is still to be probed. A server that is away or stalled is unreachable for all.
fn review(link: &mut Link, servers: Servers<'_>) -> bool {
    let both = [link.from, link.to].map(|cs| servers.fitness(cs));
    if !both.iter().all(|fitness| fitness.serves()) {
        return false;
    }
    if link.probe.is_none() || link.outcome.is_none() && servers.now < link.due_at {
        return true;
    }
    let outcome = link.outcome.take().filter(|_| both.iter().all(|fitness| fitness.answers_master()));
    link.probe = None;
    link.due_at = servers.now.after(overdue_after(servers.registry.silence_timeout));
    link.judge(outcome.unwrap_or(Outcome::Unclear), servers.now)
}

fn begin_probes(links: &mut BTreeMap<Ends, Link>, registry: &CsRegistry, cx: &mut Context<'_>) {
    let now = cx.now();
    let running = links.values().filter(|link| link.probe.is_some()).count();
    let mut due =
        Vec::from_iter(links.values_mut().filter(|link| link.probe.is_none() && now >= link.due_at));
    due.sort_by_key(|link| link.due_at);
    for link in due.into_iter().take(MAX_PROBES - running) {
        if let Some((conn, target)) =
            registry.conn_for(link.from, link.chunk).zip(registry.addr_for(link.to, link.chunk))
        {
            let probe = Probe { id: cx.io.random(), targets: vec![target; CONNECTIONS], writes: false };
            link.probe = Some((conn, probe.id));
            link.due_at = now.after(registry.silence_timeout * REPORT_WITHIN);
            cx.command_cs(conn, &CsCommand::Probe(Box::new(probe)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use PathState::{Unknown, Unreachable};

    #[test]
    fn a_probe_passes_only_if_all_its_connections_work() {
        let fast = PathState::Works { round_trip_us: 10_000 };
        let slow = PathState::Works { round_trip_us: 90_000 };
        let loses = PathState::Loses { passed_bytes: 1400, lost_bytes: 1600 };
        for (paths, outcome) in [
            ([fast, slow], Outcome::Passed),
            ([slow, slow], Outcome::Failed(LinkFault::Slow { round_trip_us: 90_000 })),
            ([fast, Unreachable], Outcome::Failed(LinkFault::SomeConnections)),
            ([Unreachable, Unreachable], Outcome::Failed(LinkFault::Cut)),
            ([loses, loses], Outcome::Failed(LinkFault::LargePackets)),
            ([Unreachable, Unknown], Outcome::Unclear),
        ] {
            assert_eq!(Outcome::of(&paths), outcome, "{paths:?}");
        }
    }
}
