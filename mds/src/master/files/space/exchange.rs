//! The master's side of the exchange of counts with each shard. All replicas of a chunk say that it has changed, and one
//! is asked to count it.
//!
//! Invariant: a report is answered only when its counts are in the log, because the shard then takes them for stored. The
//! answer has a reminder for each chunk with work left.

use crate::master::chunks::coding::{Coding, Notice};
use crate::master::servers::Servers;
use crate::master::servers::registry::CsRegistry;
use crate::server::Requester;
use crate::server::{Context, Waiter};
use crate::state::queries::space::count_query;
use crate::state::queries::uses_coding;
use crate::state::{Command, Internal, SpaceOp, StoredCount};
use shards::ConnId;
use shards::numbers::ByNumber;
use std::collections::{BTreeSet, VecDeque};
use wire::cs_api::{CsCommand, CsReply};
use wire::space::{ChangeOrder, ChangeReport, CountOrder, CountReport, MAX_COUNTS, MAX_REMINDERS};
use wire::{ChunkId, CsId};

/// The pause between a shard's reports grows with the number of servers, so that the master gets some hundreds a second.
const PAUSE_MS_PER_SERVER: u32 = 16;
const PAUSE_MS: std::ops::RangeInclusive<u32> = 250..=10_000;
/// Further counts that are wanted of a shard are forgotten, until their files are summed again.
const MAX_WANTED: usize = 4 * MAX_COUNTS;

/// A report that is not answered yet.
struct Pending {
    requester: Requester,
    cs: CsId,
    changed: Vec<ChunkId>,
    room: usize,
    counts: Vec<(ChunkId, StoredCount)>,
    notices: Vec<Notice>,
    keeps_reminders: bool,
}

/// A shard's report, and whether it has come as [`wire::cs_api::CsRequest::Changes`].
pub struct Report {
    pub changes: ChangeReport,
    pub keeps_reminders: bool,
}

impl From<CountReport> for Report {
    fn from(counts: CountReport) -> Report {
        Report { changes: ChangeReport { counts, ..ChangeReport::default() }, keeps_reminders: false }
    }
}

impl From<ChangeReport> for Report {
    fn from(changes: ChangeReport) -> Report {
        Report { changes, keeps_reminders: true }
    }
}

#[derive(Default)]
pub struct Exchange {
    /// Their counts go into one entry at the next tick.
    unproposed: Vec<Pending>,
    /// With the index of their entry.
    proposed: VecDeque<(u64, Pending)>,
    wanted: ByNumber<ConnId, BTreeSet<ChunkId>>,
}

/// The shard that counts a chunk: its primary, or while that is away the next replica in sync.
fn counter(chunk: ChunkId, servers: Servers<'_>) -> Option<(CsId, ConnId)> {
    let up = servers.state.chunks().in_sync(chunk).filter(|cs| servers.fitness(*cs).serves_chunk(chunk));
    up.filter_map(|cs| Some((cs, servers.registry.conn_for(cs, chunk)?))).next()
}

impl Exchange {
    pub fn on_report(
        &mut self,
        requester: Requester,
        cs: CsId,
        Report { changes, keeps_reminders }: Report,
        coding: &mut Coding,
        registry: &CsRegistry,
        cx: &mut Context<'_>,
    ) {
        let ChangeReport { counts: CountReport { counts, mut changed, room }, trimmed, reminders } = changes;
        let chunks = cx.state.chunks();
        changed.truncate(MAX_COUNTS);
        let (valid, stale): (Vec<_>, Vec<_>) = counts
            .into_iter()
            .take(MAX_COUNTS)
            .partition(|counted| chunks.in_sync(counted.query.chunk).any(|other| other == cs));
        self.want(stale.into_iter().map(|counted| counted.query.chunk), registry, cx);
        let counts = valid.into_iter().map(|counted| (counted.query.chunk, StoredCount::new(counted)));
        let mut counts: Vec<_> = counts.collect();
        let is_new = |(chunk, count): &(ChunkId, StoredCount)| chunks.count_of(*chunk) != Some(*count);
        let mut notices = Vec::new();
        if uses_coding(cx.state) {
            let trimmed = BTreeSet::from_iter(trimmed.into_iter().take(MAX_COUNTS));
            notices.extend(counts.iter().map(|counted @ &(chunk, _)| Notice::Counted {
                chunk,
                is_new: is_new(counted),
                is_trimmed: trimmed.contains(&chunk),
            }));
            notices.extend(reminders.into_iter().take(MAX_REMINDERS).map(Notice::Reminded));
        }
        counts.retain(is_new);
        let room = MAX_COUNTS.min(room as usize);
        let pending = Pending { requester, cs, changed, room, counts, notices, keeps_reminders };
        match pending.counts.is_empty() {
            true => self.answer(pending, coding, registry, cx),
            false => self.unproposed.push(pending),
        }
    }

    /// Proposes the counts that have come. Those that the log has no room for wait for the next tick.
    pub fn store(&mut self, cx: &mut Context<'_>) {
        while !self.unproposed.is_empty() {
            let mut counts = Vec::new();
            let mut reports = 0;
            while let Some(pending) = self.unproposed.get(reports).filter(|_| counts.len() < 2 * MAX_COUNTS) {
                counts.extend(&pending.counts);
                reports += 1;
            }
            let op = Internal::Space(Box::new(SpaceOp::Counts(counts)));
            if cx.propose(&Command::internal(cx.wall_ms(), op), Waiter::Nobody).is_err() {
                return;
            }
            let index = cx.consensus.last_index();
            self.proposed.extend(self.unproposed.drain(..reports).map(|pending| (index, pending)));
        }
    }

    /// Answers the reports whose entries are applied. Returns the chunks that have new counts.
    pub fn answer_stored(
        &mut self,
        coding: &mut Coding,
        registry: &CsRegistry,
        cx: &mut Context<'_>,
    ) -> Vec<ChunkId> {
        let mut counted = Vec::new();
        while self.proposed.front().is_some_and(|(index, _)| *index <= cx.state.applied()) {
            let (_, pending) = self.proposed.pop_front().expect("it is the first");
            counted.extend(pending.counts.iter().map(|(chunk, _)| *chunk));
            self.answer(pending, coding, registry, cx);
        }
        counted
    }

    fn answer(
        &mut self,
        Pending { requester, cs, changed, room, notices, keeps_reminders, .. }: Pending,
        coding: &mut Coding,
        registry: &CsRegistry,
        cx: &mut Context<'_>,
    ) {
        let servers = registry.servers(cx);
        let reminders =
            notices.into_iter().filter_map(|notice| coding.on_notice(notice, servers, cx)).collect();
        let is_its = |chunk: &ChunkId| counter(*chunk, servers).is_some_and(|(other, _)| other == cs);
        let mut chunks: Vec<ChunkId> = changed.into_iter().filter(is_its).collect();
        let mut wanted = self.wanted.remove(&requester.conn).unwrap_or_default();
        chunks.iter().for_each(|chunk| _ = wanted.remove(chunk));
        // The shard counts the last ones first, and those are what guests have written.
        let spare = room.saturating_sub(chunks.len());
        chunks.splice(0..0, std::iter::from_fn(|| wanted.pop_first()).take(spare));
        let queries = chunks.into_iter().filter_map(|chunk| count_query(cx.state, chunk)).collect();
        let has_more = !wanted.is_empty();
        if has_more {
            self.wanted.insert(requester.conn, wanted);
        }
        let servers = registry.server_count() as u32;
        let pause_ms = (servers * PAUSE_MS_PER_SERVER).clamp(*PAUSE_MS.start(), *PAUSE_MS.end());
        let counts = CountOrder { queries, has_more, pause_ms };
        let reply = match keeps_reminders {
            true => CsReply::Changes(Box::new(ChangeOrder { counts, reminders })),
            false => CsReply::Count(Box::new(counts)),
        };
        cx.reply_cs(requester, &reply);
    }

    pub fn want(
        &mut self,
        chunks: impl IntoIterator<Item = ChunkId>,
        registry: &CsRegistry,
        cx: &mut Context<'_>,
    ) {
        let servers = registry.servers(cx);
        for chunk in chunks {
            let Some((_, conn)) = counter(chunk, servers) else { continue };
            let wanted = self.wanted.entry(conn).or_default();
            if wanted.is_empty() {
                cx.command_cs(conn, &CsCommand::ReportCounts);
            }
            if wanted.len() < MAX_WANTED {
                wanted.insert(chunk);
            }
        }
    }

    pub fn disconnected(&mut self, conn: ConnId) {
        self.wanted.remove(&conn);
    }

    pub fn redirect(self, cx: &mut Context<'_>) {
        let all = self.unproposed.into_iter().chain(self.proposed.into_iter().map(|(_, pending)| pending));
        all.for_each(|pending| cx.not_master(pending.requester));
    }
}
