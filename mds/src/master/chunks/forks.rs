//! Forks: chunk servers copy a chunk that clones share before one of the clones writes to it.
//!
//! A writer waits for each fork. So the master answers its Allocate when the fork is complete, and proposes the reports
//! of all servers together, which takes one flush of the log. Both only delay messages, for a bounded time.

use super::repair::Repair;
use super::sets::leave_out;
use crate::master::servers::registry::CsRegistry;
use crate::server::{Context, Requester};
use crate::state::{ChunkView, Internal, Reply, queries};
use shards::{ConnId, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::cs_api::{ChunkSet, CsCommand};
use wire::{ChunkId, CsId, Role, Sequence};

/// After this time the writer gets the map of the shared chunk, and asks again. The reports that have come are proposed:
/// the state must show who is late.
const HOLD: Duration = Duration::from_millis(100);

/// The forks that have just begun, by their future ids.
#[derive(Default)]
pub struct Forks(BTreeMap<ChunkId, Begun>);

struct Begun {
    writer: Requester,
    /// The answer to the writer's Allocate, as of the beginning.
    shared: ChunkView,
    reports: Vec<Report>,
    /// The reports that decide the fork were proposed.
    is_reported: bool,
    until: Timestamp,
}

pub struct Report {
    pub requester: Requester,
    pub wants_answer: bool,
    pub cs: CsId,
    pub sequence: Option<Sequence>,
}

impl Report {
    fn propose(self, to: ChunkId, cx: &mut Context<'_>) {
        let op = Internal::Forked { cs: self.cs, to, sequence: self.sequence };
        match self.wants_answer {
            true => cx.propose_for_cs(self.requester, op),
            false => cx.propose_own(op),
        }
    }
}

impl Forks {
    /// The Allocate of `writer` has begun a fork of this chunk.
    pub fn hold_answer(&mut self, to: ChunkId, writer: Requester, shared: ChunkView, now: Timestamp) {
        self.0.insert(
            to,
            Begun { writer, shared, reports: Vec::new(), is_reported: false, until: now.after(HOLD) },
        );
    }

    /// A chunk server has made its part of a fork, or can't.
    pub fn reported(&mut self, to: ChunkId, report: Report, cx: &mut Context<'_>) {
        let (Some(begun), Some((_, missing))) = (self.0.get_mut(&to), cx.state.chunks().forks().progress(to))
        else {
            return report.propose(to, cx);
        };
        let has_failed = report.sequence.is_none();
        begun.reports.push(report);
        if has_failed || missing.iter().all(|cs| begun.reports.iter().any(|report| report.cs == *cs)) {
            begun.is_reported = true;
            begun.reports.drain(..).for_each(|report| report.propose(to, cx));
        }
    }

    /// Whether chunk servers are about to report a fork.
    pub fn awaits_reports(&self) -> bool {
        self.0.values().any(|begun| !begun.is_reported)
    }

    /// Releases what is held for a fork that is complete or late, or that a server has to delete. Other chunks are
    /// ignored.
    pub fn release(&mut self, to: ChunkId, registry: &CsRegistry, cx: &mut Context<'_>) {
        let Some(Begun { writer, shared, reports, .. }) = self.0.remove(&to) else { return };
        reports.into_iter().for_each(|report| report.propose(to, cx));
        let view = cx.state.chunk(to).unwrap_or(shared);
        cx.reply(writer, &Reply::Maps(vec![view]).into_wire(&|cs, chunk| registry.addr_of(cs, chunk)));
    }

    pub fn release_late(&mut self, registry: &CsRegistry, cx: &mut Context<'_>) {
        let late = self.0.iter().filter(|(_, begun)| begun.until <= cx.now()).map(|(to, _)| *to);
        late.collect::<Vec<_>>().into_iter().for_each(|to| self.release(to, registry, cx));
    }

    /// A chunk server reports again when it is back, if it still has the fork.
    pub fn disconnected(&mut self, conn: ConnId) {
        self.0.values_mut().for_each(|begun| begun.reports.retain(|report| report.requester.conn != conn));
    }

    /// Sends all to the next master.
    pub fn redirect(self, cx: &mut Context<'_>) {
        for begun in self.0.values() {
            cx.not_master(begun.writer);
            begun
                .reports
                .iter()
                .filter(|report| report.wants_answer)
                .for_each(|report| cx.not_master(report.requester));
        }
    }
}

/// Goes on with an unfinished fork. Returns the set of its original, and whom to ask: the servers that have not made it
/// yet, and the primary of the original, which they wait for.
pub fn pursue(to: ChunkId, registry: &CsRegistry, cx: &mut Context<'_>) -> Option<(ChunkSet, Vec<ConnId>)> {
    let (from, missing) =
        cx.state.chunks().forks().progress(to).filter(|_| registry.phase(cx).may_change_chunks())?;
    let view = cx.state.chunk(from)?;
    let asked = missing.iter().copied().chain(view.primary().filter(|cs| !missing.contains(cs)));
    let conns = asked.filter_map(|cs| registry.conn_for(cs, from)).collect();
    leave_out_who_is_gone(&view, &missing, registry, cx);
    Some((registry.chunk_set(&view, cx.state), conns))
}

/// Sends a primary its set, the chunks from which its learner may take extents, and the copy's share of the disk.
pub fn send_repair(
    view: &ChunkView,
    registry: &CsRegistry,
    repair: &Repair,
    conn: ConnId,
    cx: &mut Context<'_>,
) {
    let set = CsCommand::Repair { set: registry.chunk_set(view, cx.state) };
    let pair = view.primary().zip(view.with_role(Role::Learner).next());
    let extent_sources =
        pair.map(|(primary, learner)| queries::extent_sources(cx.state, view.chunk, primary, learner));
    let related_clones =
        extent_sources.filter(|extent_sources| !extent_sources.is_empty()).map(|related_clones| {
            CsCommand::RelatedClones { chunk: view.chunk, epoch: view.epoch, related_clones }
        });
    // The related clones go first, because the copy may begin at once.
    for command in related_clones.iter().chain([&set]) {
        cx.command_cs(conn, command);
    }
    super::risk::tell_primary(view, repair, conn, cx);
}

/// Neither a fork nor a write waits for a server that is gone: the server is dropped from the set of the original
/// if the set can spare it. In the grace time it may be on its way back, also if this master has closed its session.
fn leave_out_who_is_gone(view: &ChunkView, awaited: &[CsId], registry: &CsRegistry, cx: &mut Context<'_>) {
    let servers = registry.servers(cx);
    if servers.phase().awaits_servers() {
        return;
    }
    let is_dead = |cs: &CsId| servers.fitness(*cs).fails_chunk(view.chunk);
    // One that was found slow may hang, if others have made the fork. (Repair relieves slow primaries.)
    let is_late = view.in_sync().any(|cs| !awaited.contains(&cs)) && !view.in_sync().any(|cs| is_dead(&cs));
    let hangs = |cs: &CsId| is_late && view.primary() != Some(*cs) && servers.fitness(*cs).is_excluded();
    let is_gone = |cs: &CsId| is_dead(cs) || hangs(cs);
    // Others also wait for the watermark of the primary, even if that has made the fork.
    let is_awaited = |cs: &CsId| awaited.contains(cs) || view.primary() == Some(*cs);
    let cs: Vec<CsId> = view.in_sync().filter(|cs| is_awaited(cs) && is_gone(cs)).collect();
    if cs.is_empty() {
        return;
    }
    let candidates = servers.candidates();
    let Some(change) = leave_out(view, cs, servers, || &candidates) else { return };
    cx.propose_own(Internal::ChangeSets { changes: vec![change] });
}
