//! Gives a file new chunks, and deletes those that no file has any more.

use super::Tables;
use super::coding::put_base;
use super::forks::{begin_fork, cancel_fork, cancel_forks_of};
use super::sets::policy_changed;
use crate::state::answer::{ChunkView, Effect, Refusal, refuse};
use crate::state::chunks::{ChunkRecord, Chunks, IdleFile, RemovedChunk, Replicas};
use crate::state::cluster::Cluster;
use crate::state::command::Placement;
use crate::state::namespace::Body;
use crate::state::queries::{chunk_map, is_written, lack_domains, missing_chunks};
use std::collections::BTreeMap;
use wire::mds_api::MdsReply;
use wire::{ChunkId, ClientId, CsId, Epoch, FileId, LeaseId, Status, shard_of};

/// A new chunk skips about as many ids, and sparse ids cost memory. Never change it: it decides what a log entry does.
const MAX_COMMON_SHARDS: u16 = 240;

pub(in crate::state) fn allocate(
    tables: &mut Tables,
    client: ClientId,
    file: FileId,
    lease: LeaseId,
    (first, count): (u32, u32),
    placements: &[Placement],
    beside: &[(u32, ChunkId)],
) -> Result<Vec<ChunkView>, Refusal> {
    let missing = missing_chunks(tables.namespace, tables.leases, client, file, lease, first, count)?;
    let policy = tables.namespace.policy(file)?;
    // A server may have left the cluster since it was chosen. If too few remain, the client asks again.
    let stays = |cs: &CsId| tables.cluster.cs(*cs).is_none_or(|record| !record.dropped);
    let there = |p: &Placement| p.replicas.iter().copied().filter(stays).collect::<Vec<CsId>>();
    let suffice = |servers: &[CsId]| {
        servers.len() >= policy.minimum.into() && !lack_domains(tables.cluster, &policy, servers, &|_| true)
    };
    let is_enough = |p: &&Placement| p.replicas.iter().all(stays) || suffice(&there(p));
    let placed: BTreeMap<u32, Vec<CsId>> =
        placements.iter().filter(is_enough).map(|p| (p.index, there(p))).collect();
    if let Some(index) = missing.iter().find(|index| placed.get(index).is_none_or(|r| r.is_empty())) {
        // Or the file was truncated in between: the client asks again.
        return refuse(Status::Busy, format!("chunk {index} of file {file} vanished meanwhile"));
    }
    let beside: BTreeMap<u32, ChunkId> = beside.iter().copied().collect();
    for index in missing {
        if let Some(other) = beside.get(&index) {
            skip_to_shard_of(tables.chunks, tables.cluster, *other, &placed[&index]);
        }
        let chunk = tables.chunks.take_ids(1);
        let replicas = Replicas::in_sync(&placed[&index]);
        tables.chunks.insert(chunk, ChunkRecord { file, index, epoch: Epoch(1), replicas });
        if let Body::File { chunks: runs, .. } = &mut tables.namespace.inode_mut(file)?.body {
            runs.insert(index, chunk);
        }
    }
    begin_fork(tables, file, first);
    chunk_map(tables.namespace, tables.chunks, tables.snapshots, file, first, count)
}

/// Skips ids until the next one is in the same shard as `other` on these servers. A server is left out if too few ids
/// would suit it too, so the primary, which is first, counts most.
fn skip_to_shard_of(chunks: &mut Chunks, cluster: &Cluster, other: ChunkId, servers: &[CsId]) {
    let mut counts = servers.iter().filter_map(|cs| cluster.cs(*cs)).map(|record| record.shards.max(1));
    let of_primary = counts.next().unwrap_or(1);
    let common = counts.fold(of_primary, |known, shards| {
        let mut multiples = (known..=MAX_COMMON_SHARDS).step_by(known.into());
        multiples.find(|multiple| multiple % shards == 0).unwrap_or(known)
    });
    let mut ids = chunks.next_id().0..u64::MAX;
    let id = ids.find(|id| shard_of(ChunkId(*id), common) == shard_of(other, common));
    chunks.skip_ids_below(id.expect("each shard has ids"));
}

/// Removes chunks from a file. Those that no other file shares are deleted.
pub(super) fn give_up_chunks(tables: &mut Tables, file: FileId, ids: &[ChunkId]) {
    let forks = tables.chunks.forks().matching(|fork| fork.file == file && ids.contains(&fork.from));
    forks.into_iter().for_each(|to| cancel_fork(tables.chunks, tables.cluster, to, tables.effects));
    if tables.chunks.sharer_count() == 0 {
        return delete_chunks(tables.chunks, tables.cluster, ids, tables.effects);
    }
    let unshared: Vec<ChunkId> =
        ids.iter().copied().filter(|chunk| !leave_chunk(tables, file, *chunk)).collect();
    delete_chunks(tables.chunks, tables.cluster, &unshared, tables.effects);
}

/// Returns false if the file is the only one that has the chunk. If one other file remains, it may write to the
/// chunk from now on. A fork would lack that: forks are cancelled. And nobody else may read it by a map from before:
/// the epoch grows. The primary hears of that from the first writer, as most chunks are never written to again.
pub(super) fn leave_chunk(tables: &mut Tables, file: FileId, chunk: ChunkId) -> bool {
    let Tables { namespace, chunks, snapshots, cluster, effects, .. } = tables;
    if !chunks.unshare(chunk, file) {
        return false;
    }
    if let Some(last) = chunks.sole_file(chunk) {
        cancel_forks_of(chunks, cluster, chunk, effects);
        chunks.raise_epoch(chunk, Epoch(0));
        if !snapshots.is_frozen(last) {
            let idle = IdleFile { file: last, last_writer: namespace.last_writer(last) };
            chunks.note_writable(chunk, Some(idle).filter(|_| !is_written(namespace, last)));
        }
    }
    if chunks.history().is_degraded(chunk) {
        // The file that left may have been the one that needs more replicas.
        policy_changed(namespace, chunks, snapshots, chunk, effects);
    }
    true
}

/// Removes chunks from the map; every CS with a replica has to delete it.
pub(super) fn delete_chunks(
    chunks: &mut Chunks,
    cluster: &Cluster,
    ids: &[ChunkId],
    effects: &mut Vec<Effect>,
) {
    let mut by_cs: BTreeMap<CsId, Vec<ChunkId>> = BTreeMap::new();
    for chunk in ids {
        let Some(RemovedChunk { replicas, unused_bases }) = chunks.remove(*chunk) else { continue };
        for base in unused_bases.into_iter().flatten() {
            put_base(chunks, cluster, base, None, effects);
        }
        for (cs, _) in replicas.iter() {
            by_cs.entry(cs).or_default().push(*chunk);
        }
    }
    for (cs, ids) in by_cs {
        must_delete(chunks, cluster, cs, ids, effects);
    }
}

pub(super) fn must_delete(
    chunks: &mut Chunks,
    cluster: &Cluster,
    cs: CsId,
    ids: Vec<ChunkId>,
    effects: &mut Vec<Effect>,
) {
    if ids.is_empty() || !cluster.is_member(cs) {
        return;
    }
    chunks.deletions_mut().add(cs, &ids);
    effects.push(Effect::DeleteChunks { cs, chunks: ids });
}

/// The state may have moved on since the master has found that the server must not hold these.
pub(in crate::state) fn delete_strays(
    chunks: &mut Chunks,
    cluster: &Cluster,
    cs: CsId,
    ids: &[ChunkId],
    effects: &mut Vec<Effect>,
) {
    let strays = ids.iter().copied().filter(|id| chunks.is_stray(cs, *id)).collect();
    must_delete(chunks, cluster, cs, strays, effects);
}

/// Makes holes of those of the chunks that the file still has at these indexes. Its writer has never written to them.
pub(in crate::state) fn return_chunks(
    tables: &mut Tables,
    client: ClientId,
    file: FileId,
    lease: LeaseId,
    returned: &[(u32, ChunkId)],
) -> Result<MdsReply, Refusal> {
    if !tables.leases.holds(tables.namespace, client, file, lease)
        || !tables.leases.writes(tables.namespace, client, file)
    {
        return refuse(Status::LeaseLost, format!("lease {lease} of file {file}"));
    }
    if returned.len() > 1024 {
        return refuse(Status::InvalidArgument, "at most 1,024 chunks at once");
    }
    let Body::File { chunks: runs, .. } = &mut tables.namespace.inode_mut(file)?.body else {
        return refuse(Status::IsDirectory, format!("file {file} has no chunks"));
    };
    let mut dropped = Vec::new();
    for &(index, chunk) in returned {
        if runs.get(index) == Some(chunk) {
            runs.remove(index);
            dropped.push(chunk);
        }
    }
    give_up_chunks(tables, file, &dropped);
    Ok(MdsReply::Done)
}
