//! Turns a copy of the state into that of a recovered cluster (docs/internals/recovery.md).

use super::Tables;
use super::servers::raise_level;
use super::sessions::end_session;
use super::snapshots::complete_snapshot;
use crate::state::chunks::Chunks;
use crate::state::cluster::MdsRecord;
use crate::state::namespace::Body;
use crate::state::queries::{KNOWS_DELETIONS, knows_deletions};
use crate::state::recovery::{Recoveries, Recovery};
use std::net::SocketAddr;
use wire::mds_api::{LeaseMode, Severity};
use wire::recovery::change;
use wire::{ChunkId, ClientId, ClusterId, FeatureLevel, FileId, LeaseId, MdsId, ROOT};

/// Numbers of servers and nodes are typed by people. They skip so many, and one more for each minute that the copy is old.
const SKIPPED_NUMBERS: u64 = 1000;

/// The server that a recovery leaves as the whole quorum, and when that is.
#[derive(Clone, Copy, Debug)]
pub struct Rebirth {
    /// `None`: the server is new, and gets a new number.
    pub id: Option<MdsId>,
    pub addr: SocketAddr,
    pub raft_addr: SocketAddr,
    pub now_ms: u64,
    pub copy_time_ms: u64,
    /// An older copy is raised to this level.
    pub least_level: FeatureLevel,
    /// Becomes the identity of a copy that has none.
    pub cluster_id: ClusterId,
    /// No replica was deleted for an entry that the copy lacks: it has all of the archive.
    pub knows_deletions: bool,
}

/// What is known for certain: the state before the log entries that may not have been committed.
pub(in crate::state) struct Committed<'a> {
    pub next_file: FileId,
    pub next_lease: LeaseId,
    pub chunks: &'a Chunks,
}

/// Returns the number of the one metadata server that is left.
pub(in crate::state) fn begin_recovery(
    tables: &mut Tables,
    rebirth: &Rebirth,
    committed: &Committed<'_>,
) -> MdsId {
    let Rebirth { addr, raft_addr, now_ms, copy_time_ms, .. } = *rebirth;
    complete_snapshot(tables, now_ms);
    raise_level(
        tables.namespace,
        tables.chunks,
        tables.cluster,
        now_ms,
        rebirth.least_level,
        rebirth.cluster_id,
        tables.effects,
    );
    let has_archive =
        rebirth.knows_deletions && (tables.recoveries.open().is_none() || knows_deletions(tables.namespace));
    tables.namespace.properties_mut().set(ROOT, KNOWS_DELETIONS, has_archive.then_some(""));
    let mut open = first_record(tables.chunks, tables.recoveries, copy_time_ms, committed);

    tables.chunks.unconfirm_all(committed.chunks, tables.namespace.rules().counts_space());
    end_all_sessions(tables);
    tables.leases.end_all_generations(); // The copy may not know the last owners.
    open.waiting_chunks = tables.chunks.waiting_count();

    let elapsed_ms = tables.recoveries.advance_generation(now_ms);
    tables.namespace.skip_ids_below(tables.recoveries.first_new_id());
    tables.chunks.skip_ids_below(tables.recoveries.first_new_id());
    tables.leases.skip_ids_below(tables.recoveries.first_new_id());
    let skipped = SKIPPED_NUMBERS + now_ms.saturating_sub(copy_time_ms) / 60_000;
    open.first_new_cs = tables.cluster.skip_lost_history(elapsed_ms, skipped);
    let (me, others) = tables.cluster.replace_quorum(rebirth.id, MdsRecord { addr, raft_addr });
    tables.recoveries.begin(open, others.into_iter().map(|(id, record)| (id, record.raft_addr, now_ms)));
    tables.chunks.keep_below(tables.recoveries.first_new_chunk());
    let message = format!(
        "The metadata was recovered from a copy, and MDS#{me} at {addr} is the only metadata server: see \
         'pstorage recovery'"
    );
    tables.cluster.log(now_ms, "MDS", Severity::Warn, message, tables.effects);
    me
}

/// What the copy does not know, with what an earlier recovery that is still open did not.
fn first_record(
    chunks: &Chunks,
    recoveries: &Recoveries,
    copy_time_ms: u64,
    committed: &Committed<'_>,
) -> Recovery {
    let earlier = recoveries.open();
    let next_chunk = committed.chunks.next_id();
    // A fork that was in progress may have been completed.
    let lost_chunks = chunks.forks().ids().chain(earlier.map(|open| open.first_lost_chunk));
    // A recovery that is repeated before it has served anybody knows no more than the first.
    let repeated = earlier.filter(|open| !open.is_serving);
    Recovery {
        first_uncommitted_chunk: repeated.map_or(next_chunk, |open| open.first_uncommitted_chunk),
        copy_time_ms: earlier.map_or(copy_time_ms, |open| open.copy_time_ms),
        first_lost_file: repeated.map_or(committed.next_file, |open| open.first_lost_file),
        first_lost_chunk: lost_chunks.fold(next_chunk, ChunkId::min),
        first_lost_lease: earlier.map_or(committed.next_lease, |open| open.first_lost_lease),
        is_serving: false,
        ..earlier.cloned().unwrap_or_default()
    }
}

fn end_all_sessions(tables: &mut Tables) {
    let deletes = tables.chunks.deletions().clone();
    let clients: Vec<ClientId> = tables.leases.session_ids().collect();
    for client in clients {
        for file in tables.leases.leased_by(client) {
            let is_written =
                tables.namespace.leases_of_file(file).iter().any(|lease| lease.mode == LeaseMode::Write);
            if is_written
                && tables.namespace.inode(file).is_ok_and(|inode| matches!(inode.body, Body::File { .. }))
            {
                tables.recoveries.note_change(file, change::WRITTEN);
            }
        }
        end_session(tables, client, true);
    }
    // A file without a name ends with its session, but it may have got one since: its chunks stay as unknown ones.
    *tables.chunks.deletions_mut() = deletes;
}
