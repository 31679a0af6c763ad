//! Turns a copy of the state into that of a recovered cluster (docs/internals/recovery.md).

use super::servers::raise_level;
use super::sessions::end_session;
use super::snapshots::complete_snapshot;
use crate::state::chunks::Chunks;
use crate::state::cluster::{Cluster, MdsRecord};
use crate::state::leases::Leases;
use crate::state::namespace::{Body, Namespace};
use crate::state::queries::{KNOWS_DELETIONS, knows_deletions};
use crate::state::recovery::{Recoveries, Recovery};
use crate::state::snapshots::Snapshots;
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
    /// Becomes the identity of a cluster that has none.
    pub random: [u8; 16],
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
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    leases: &mut Leases,
    snapshots: &mut Snapshots,
    cluster: &mut Cluster,
    recoveries: &mut Recoveries,
    rebirth: &Rebirth,
    committed: &Committed<'_>,
) -> MdsId {
    let Rebirth { addr, raft_addr, now_ms, copy_time_ms, .. } = *rebirth;
    let effects = &mut Vec::new();
    complete_snapshot(namespace, chunks, leases, snapshots, cluster, now_ms);
    raise_level(
        namespace,
        chunks,
        cluster,
        now_ms,
        FeatureLevel::L3,
        ClusterId::of_upgraded_cluster(rebirth.random),
        effects,
    );
    let has_archive = rebirth.knows_deletions && (recoveries.open().is_none() || knows_deletions(namespace));
    namespace.properties_mut().set(ROOT, KNOWS_DELETIONS, has_archive.then_some(""));
    let mut open = first_record(chunks, recoveries, copy_time_ms, committed);

    chunks.unconfirm_all(committed.chunks, namespace.has(wire::Feature::SpaceCounts));
    end_all_sessions(namespace, chunks, leases, snapshots, cluster, recoveries);
    leases.end_all_generations(); // The copy may not know the last owners.
    open.waiting_chunks = chunks.waiting_count();

    let elapsed_ms = recoveries.advance_generation(now_ms);
    namespace.skip_ids_below(recoveries.first_new_id());
    chunks.skip_ids_below(recoveries.first_new_id());
    leases.skip_ids_below(recoveries.first_new_id());
    let skipped = SKIPPED_NUMBERS + now_ms.saturating_sub(copy_time_ms) / 60_000;
    open.first_new_cs = cluster.skip_lost_history(elapsed_ms, skipped);
    let (me, others) = cluster.replace_quorum(rebirth.id, MdsRecord { addr, raft_addr });
    recoveries.begin(open, others.into_iter().map(|(id, record)| (id, record.raft_addr, now_ms)));
    chunks.keep_below(recoveries.first_new_chunk());
    let message = format!(
        "The metadata was recovered from a copy, and MDS#{me} at {addr} is the only metadata server: see \
         'pstorage recovery'"
    );
    cluster.log(now_ms, "MDS", Severity::Warn, message, effects);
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

fn end_all_sessions(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    leases: &mut Leases,
    snapshots: &mut Snapshots,
    cluster: &mut Cluster,
    recoveries: &mut Recoveries,
) {
    let deletes = chunks.deletions().clone();
    let clients: Vec<ClientId> = leases.session_ids().collect();
    for client in clients {
        for file in leases.leased_by(client) {
            let is_written =
                namespace.leases_of_file(file).iter().any(|lease| lease.mode == LeaseMode::Write);
            if is_written && namespace.inode(file).is_ok_and(|inode| matches!(inode.body, Body::File { .. }))
            {
                recoveries.note_change(file, change::WRITTEN);
            }
        }
        end_session(namespace, chunks, leases, snapshots, cluster, client, true, &mut Vec::new());
    }
    // A file without a name ends with its session, but it may have got one since: its chunks stay as unknown ones.
    *chunks.deletions_mut() = deletes;
}
