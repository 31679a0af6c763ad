//! What chunk servers hold: their reports of chunks, the positions of their journals, and the replicas to delete.

use super::ancestors;
use crate::master::cluster::archive::Archiving;
use crate::master::servers::registry::CsRegistry;
use crate::report::chunk_state::ReportsDue;
use crate::server::{Context, Requester};
use crate::state::Internal;
use roaring::RoaringTreemap;
use shards::{ConnId, Timestamp};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use wire::cs_api::{ChunkReport, CsCommand, CsReply};
use wire::mds_api::Severity;
use wire::{ChunkId, CsId, ShardIndex};

/// Within this time a registered shard has begun to report its chunks, the newest first.
const REPORTS_WITHIN: Duration = Duration::from_secs(1);
const REPEAT_DELETES: Duration = Duration::from_secs(30);
/// How often the journal positions of chunk servers are recorded in the log; also done when one disconnects.
const NOTE_JOURNALS: Duration = Duration::from_secs(5);
/// Most chunks in one command to a CS.
const CHUNKS_PER_COMMAND: usize = 4096;

#[derive(Default)]
pub struct Inventory {
    /// Chunks of which a server has reported data.
    reported: RoaringTreemap,
    reports_due: ReportsDue,
    /// Reports that have not been processed yet.
    reports: VecDeque<(Requester, Vec<ChunkReport>)>,
    /// When to record the journal positions of chunk servers next.
    journals_at: Timestamp,
    deletes_at: Timestamp,
}

impl Inventory {
    /// Whether a server has reported data of the chunk, or the report is not due yet.
    pub fn was_reported(&self, chunk: ChunkId) -> bool {
        self.reported.contains(chunk.0) || !self.reports_due.includes(chunk)
    }

    pub fn advance(&mut self, newest: ChunkId, now: Timestamp) {
        self.reports_due.advance(newest, now);
    }

    /// A shard has registered. Deletions wait a moment: what it reports may show that this state is an old copy.
    pub fn expect_reports(&mut self, now: Timestamp) {
        self.deletes_at = now.after(REPORTS_WITHIN);
    }

    /// Queues the report of a shard of `cs`.
    pub fn on_report(
        &mut self,
        requester: Requester,
        cs: CsId,
        chunks: Vec<ChunkReport>,
        registry: &mut CsRegistry,
        cx: &mut Context<'_>,
    ) {
        look_for_newer(cs, &chunks, registry, cx);
        self.reports.push_back((requester, chunks));
    }

    /// Processes some waiting reports: a new master gets those of all shards at once. An answered shard sends more.
    pub fn read_reports(&mut self, budget: usize, registry: &CsRegistry, cx: &mut Context<'_>) {
        let mut chunks_read = 0;
        while chunks_read < budget
            && let Some((requester, chunks)) = self.reports.pop_front()
        {
            chunks_read += chunks.len();
            if let Some((cs, _)) = registry.shard_at(requester.conn) {
                self.report(requester, cs, &chunks, registry, cx);
            }
        }
    }

    /// The chunks that a shard holds. Those it should not hold are deleted.
    fn report(
        &mut self,
        requester: Requester,
        cs: CsId,
        chunks: &[ChunkReport],
        registry: &CsRegistry,
        cx: &mut Context<'_>,
    ) {
        let known = |r: &&ChunkReport| cx.state.chunks().contains(r.chunk);
        self.reported.extend(chunks.iter().filter(known).map(|r| r.chunk.0));
        let strays = cx.state.chunks().strays(cs, chunks);
        if strays.is_empty() || !registry.phase(cx).may_change_chunks() {
            return cx.reply_cs(requester, &CsReply::Done);
        }
        tracing::info!(cs = cs.0, chunks = strays.len(), "cs_has_strays");
        cx.propose_for_cs(requester, Internal::DeleteStrays { cs, chunks: strays });
    }

    pub fn note_journals_soon(&mut self, now: Timestamp) {
        self.journals_at = now;
    }

    /// Records the journal positions of chunk servers, so that a later master recognises an old copy of one.
    pub fn note_journals(&mut self, registry: &CsRegistry, cx: &mut Context<'_>) {
        let now = cx.now();
        if now < self.journals_at {
            return;
        }
        self.journals_at = now.after(NOTE_JOURNALS);
        let changed = |(cs, shard, batches): &(CsId, ShardIndex, u64)| {
            cx.state.cluster().journal_batches(*cs, *shard) != *batches
        };
        let journals: Vec<_> = registry.journals().filter(changed).collect();
        if !journals.is_empty() {
            cx.propose_own(Internal::JournalsAt { journals });
        }
    }

    /// Repeats deletions that were not confirmed.
    pub fn repeat_deletes(&mut self, archive: &mut Archiving, registry: &CsRegistry, cx: &mut Context<'_>) {
        let now = cx.now();
        if now < self.deletes_at || archive.holds_repetition() {
            return;
        }
        self.deletes_at = now.after(REPEAT_DELETES);
        let servers: Vec<CsId> = cx.state.cluster().cs_list().map(|(cs, _)| cs).collect();
        for cs in servers {
            let pending = cx.state.chunks().deletions().on_server(cs);
            let due = pending.filter(|chunk| !ancestors::is_needed(cs, *chunk, registry, cx.state));
            let chunks: Vec<ChunkId> = due.take(CHUNKS_PER_COMMAND).collect();
            archive.repeat_deletion(cs, chunks, registry, cx);
        }
    }
}

/// Chunks newer than this state show that it is an old copy, e.g. from a backup. Checked as soon as a report arrives,
/// because until then their ids could be given to new chunks.
fn look_for_newer(cs: CsId, chunks: &[ChunkReport], registry: &mut CsRegistry, cx: &mut Context<'_>) {
    if let Some(newer) = chunks.iter().find(|r| cx.state.chunks().is_behind(r))
        && registry.found_ahead(cs)
    {
        let message = format!(
            "CS#{cs} has chunk {} at epoch {}, which is newer than the master's record: the metadata is older \
                 than the data. The cluster deletes nothing and allocates no chunks. Stop the metadata servers, \
                 and start \
                 those with the newest state",
            newer.chunk, newer.epoch
        );
        cx.log_event("MDS", Severity::Err, message);
    }
}

/// Sends deletions to the shards that own the chunks. Shards that are not connected get them when they are back
/// (`repeat_deletes`).
pub fn delete_chunks(cs: CsId, chunks: Vec<ChunkId>, registry: &CsRegistry, cx: &mut Context<'_>) {
    if !registry.phase(cx).may_change_chunks() {
        return;
    }
    let mut by_conn: BTreeMap<ConnId, Vec<ChunkId>> = BTreeMap::new();
    for chunk in chunks {
        if let Some(conn) = registry.conn_for(cs, chunk)
            && !ancestors::is_needed(cs, chunk, registry, cx.state)
        {
            by_conn.entry(conn).or_default().push(chunk);
        }
    }
    for (conn, chunks) in by_conn {
        for part in chunks.chunks(CHUNKS_PER_COMMAND) {
            cx.command_cs(conn, &CsCommand::Delete { chunks: part.to_vec() });
        }
    }
}
