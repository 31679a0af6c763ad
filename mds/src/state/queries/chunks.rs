//! Chunks with the policies of their files.

use super::files::chunk_ids_of;
use super::redundancy::chunk_policy;
use crate::state::State;
use crate::state::answer::{ChunkView, Refusal, refuse};
use crate::state::chunks::{ChunkRecord, Chunks};
use crate::state::leases::Leases;
use crate::state::namespace::{Body, Namespace};
use crate::state::snapshots::Snapshots;
use wire::{ChunkId, ClientId, CsId, FileId, LeaseId, Role, Status};

fn view_of(
    namespace: &Namespace,
    chunks: &Chunks,
    snapshots: &Snapshots,
    chunk: ChunkId,
    record: &ChunkRecord,
) -> ChunkView {
    let replicas: Vec<(CsId, Role)> = record.replicas.iter().collect();
    let in_sync = replicas.iter().filter(|r| r.1 == Role::InSync).count() as u8;
    let mut policy = chunk_policy(namespace, chunks, snapshots, chunk, record.file);
    // A minimum that was raised holds once there are as many, or have been. Writes would wait for the copies of all
    // chunks otherwise.
    if in_sync < policy.minimum {
        policy.minimum = policy.minimum.min(in_sync.max(chunks.history().had_in_sync(chunk)));
    }
    ChunkView {
        chunk,
        file: record.file,
        index: record.index,
        epoch: record.epoch,
        replicas,
        in_sync_until: chunks.history().in_sync_until(chunk),
        policy,
        is_shared: chunks.is_shared(chunk),
        lacks_domains: chunks.history().lacks_domains(chunk),
    }
}

pub fn chunk_view(
    namespace: &Namespace,
    chunks: &Chunks,
    snapshots: &Snapshots,
    chunk: ChunkId,
) -> Option<ChunkView> {
    chunks.get(chunk).map(|record| view_of(namespace, chunks, snapshots, chunk, record))
}

pub fn chunk_map(
    namespace: &Namespace,
    chunks: &Chunks,
    snapshots: &Snapshots,
    file: FileId,
    first: u32,
    count: u32,
) -> Result<Vec<ChunkView>, Refusal> {
    let Body::File { chunks: runs, .. } = &namespace.inode(file)?.body else {
        return refuse(Status::IsDirectory, format!("file {file} has no chunks"));
    };
    Ok(runs
        .range(first, count)
        .filter_map(|(_, chunk)| chunk_view(namespace, chunks, snapshots, chunk))
        .collect())
}

/// Chunks of a file from number `first` on, in its order.
pub fn chunks_of(state: &State, file: FileId, first: u32) -> impl Iterator<Item = ChunkView> {
    chunk_ids_of(state, file, first).filter_map(|(_, chunk)| state.chunk(chunk))
}

pub fn list_chunks(state: &State, after: ChunkId, limit: u32) -> Vec<ChunkView> {
    let behind = state.chunks().records_after(after);
    behind
        .take(limit as usize)
        .map(|(chunk, record)| view_of(state.namespace(), state.chunks(), state.snapshots(), chunk, record))
        .collect()
}

pub fn all_chunks(state: &State) -> impl Iterator<Item = ChunkView> {
    state
        .chunks()
        .records_after(ChunkId(0))
        .map(|(chunk, record)| view_of(state.namespace(), state.chunks(), state.snapshots(), chunk, record))
}

pub fn missing_chunks(
    namespace: &Namespace,
    leases: &Leases,
    client: ClientId,
    file: FileId,
    lease: LeaseId,
    first: u32,
    count: u32,
) -> Result<Vec<u32>, Refusal> {
    let Body::File { chunks, .. } = &namespace.inode(file)?.body else {
        return refuse(Status::IsDirectory, format!("file {file} has no chunks"));
    };
    // Then it may get its lease back.
    leases.check_session(client)?;
    leases.check_holds(namespace, client, file, lease)?;
    if count > 1024 {
        return refuse(Status::InvalidArgument, "at most 1,024 chunks at once");
    }
    Ok((first..first.saturating_add(count)).filter(|index| !chunks.contains(*index)).collect())
}

/// The chunk that has to be forked before the file can be written there, unless its fork has begun.
pub fn chunk_to_fork(
    namespace: &Namespace,
    chunks: &Chunks,
    snapshots: &Snapshots,
    file: FileId,
    index: u32,
) -> Option<ChunkId> {
    let Body::File { chunks: runs, .. } = &namespace.get(file)?.body else { return None };
    let (_, chunk) = runs.range(index, 1).next()?;
    let has_begun = || chunks.forks().iter().any(|(_, fork)| fork.file == file && fork.index == index);
    (chunks.is_shared(chunk)
        && !has_begun()
        && !awaits_whole_replica(namespace, chunks, snapshots, file, chunk)
        && !chunks.is_waiting(chunk))
    .then_some(chunk)
}

/// Whether the file's writes have to wait for more replicas, and one that has missed nothing is not back yet. A fork
/// would not know of that one, and give up blocks that only it can read.
pub(in crate::state) fn awaits_whole_replica(
    namespace: &Namespace,
    chunks: &Chunks,
    snapshots: &Snapshots,
    file: FileId,
    chunk: ChunkId,
) -> bool {
    let (Some(view), Ok(policy)) = (chunk_view(namespace, chunks, snapshots, chunk), namespace.policy(file))
    else {
        return false;
    };
    let is_whole =
        |(cs, role): &(CsId, Role)| *role != Role::InSync && chunks.history().missed_nothing(chunk, *cs);
    (view.in_sync().count() < usize::from(policy.minimum) || view.lacks_domains)
        && view.replicas.iter().any(is_whole)
}

/// Whether a file that is no snapshot has the chunk, and so may write to it or fork it.
pub fn is_writable(state: &State, chunk: ChunkId) -> bool {
    let own = state.chunks().get(chunk).map(|record| record.file);
    own.into_iter().chain(state.chunks().sharers(chunk)).any(|file| !state.snapshots().is_frozen(file))
}

/// Whether one of a chunk's files is at or below `top`, in a snapshot there, or was removed from there.
pub fn is_used_below(state: &State, chunk: ChunkId, top: FileId) -> bool {
    let is_below = |file: FileId| {
        state.namespace().lies_in(state.namespace().trash().anchor_of(file).unwrap_or(file), top)
    };
    top == wire::ROOT || state.chunks().each_file_of(chunk).any(is_below)
}

/// Whether every block of a base may be shown to all files of a chunk, also the blocks that its overlay has hidden.
///
/// The other users of the base prove nothing: the disk that wrote it may be deleted.
pub fn is_base_own(state: &State, chunk: ChunkId, base: ChunkId) -> bool {
    let coded = state.chunks().coded();
    let sealed = coded.base(base).and_then(|record| record.sealed.as_ref());
    let hides_nothing = (coded.base_link(chunk).zip(sealed))
        .is_some_and(|(link, sealed)| link.base == base && link.usage.base_blocks == sealed.data_blocks);
    let Some(disk) = coded.disk_of(base) else { return hides_nothing };
    let is_of_disk = |file: FileId| {
        state.snapshots().origin_of(file).unwrap_or(file) == disk
            || state.namespace().was_disk_at(file, disk, base)
    };
    let files = || state.chunks().each_file_of(chunk);
    files().all(is_of_disk) || hides_nothing && files().any(is_of_disk)
}
