//! Puts a copy, or a hole, in the place of a chunk that can't be read (docs/internals/damage.md, "Salvage").
//!
//! The copy has another id, so no replica of the old chunk is ever compared with it. The old chunk is *abandoned* while
//! servers that have its newest data are down: it goes to `/lost+found` if one of them returns.
//!
//! Invariant: an abandoned chunk is in no file, and no replica of it is deleted for being unknown.

use super::Tables;
use super::attributes::add_mark;
use super::chunks::delete_chunks;
use super::forks::cancel_forks_of;
use super::lost_found::add_lost_file;
use crate::state::answer::{ChunkView, Effect, Refusal, refuse};
use crate::state::chunks::{AbandonedChunk, ChunkRecord, Chunks, LostFile, Replicas};
use crate::state::namespace::Namespace;
use crate::state::queries::{chunk_map, chunk_policy, chunk_view, is_written, may_add_lost_files};
use crate::state::snapshots::Snapshots;
use rkyv::{Archive, Deserialize, Serialize};
use shards::plural;
use wire::mds_api::{ClientNote, Severity, doubt};
use wire::{ChunkId, CsId, Epoch, FileId, LeaseId, Status};

/// A log entry.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum SalvageOp {
    Replace(Replacement),
    /// Abandoned chunks, each with a server that has returned with it. `None`: all its servers were removed.
    Reclaim(Vec<(ChunkId, Option<CsId>)>),
}

/// As [`wire::mds_api::Salvaged`].
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Replacement {
    pub chunk: ChunkId,
    pub epoch: Epoch,
    /// If the chunk can still be written: the newest write lease that its files may have had.
    pub last_writer: Option<LeaseId>,
    pub copy: Option<FileId>,
    pub old_blocks: u32,
    pub lost_blocks: u32,
    /// The servers that are down, and keep their replicas.
    pub keepers: Vec<CsId>,
}

pub(in crate::state) fn salvage_op(tables: &mut Tables, now: u64, op: &SalvageOp) -> Result<(), Refusal> {
    match op {
        SalvageOp::Replace(replacement) => replace_chunk(tables, now, replacement)?,
        SalvageOp::Reclaim(ids) => {
            ids.iter().for_each(|(chunk, cs)| reclaim_abandoned(tables, now, *chunk, *cs))
        }
    }
    Ok(())
}

/// Returns the chunk that takes the place.
fn check_replacement(
    namespace: &Namespace,
    chunks: &Chunks,
    snapshots: &Snapshots,
    replacement: &Replacement,
) -> Result<Option<ChunkId>, Refusal> {
    let &Replacement { chunk, epoch, last_writer, copy, .. } = replacement;
    let is_used_since = |file: &FileId| {
        last_writer.is_some_and(|last| namespace.last_writer(*file) > last || is_written(namespace, *file))
    };
    if chunks.get(chunk).is_none_or(|record| record.epoch != epoch)
        || chunks.files_of(chunk).iter().any(is_used_since)
    {
        return refuse(Status::Busy, "it has changed meanwhile: repeat the command");
    }
    let Some(file) = copy else { return Ok(None) };
    match &chunk_map(namespace, chunks, snapshots, file, 0, 1)?[..] {
        [new] if namespace.named_policy(file).is_none() && !new.is_shared && new.chunk != chunk => {
            Ok(Some(new.chunk))
        }
        _ => refuse(Status::InvalidArgument, "the copy must be the first chunk of a file without a name"),
    }
}

fn replace_chunk(tables: &mut Tables, now: u64, replacement: &Replacement) -> Result<(), Refusal> {
    let Tables { namespace, chunks, leases, snapshots, cluster, effects, .. } = tables;
    let new = check_replacement(namespace, chunks, snapshots, replacement)?;
    let &Replacement { chunk, copy, old_blocks, lost_blocks, ref keepers, .. } = replacement;
    let old = chunk_view(namespace, chunks, snapshots, chunk).expect("it was checked");
    let files = chunks.files_of(chunk);
    let kept = as_lost_file(namespace, chunks, &old);
    cancel_forks_of(chunks, cluster, chunk, effects);
    if let Some(file) = copy {
        put_chunk(namespace, file, 0, None);
    }
    let version = leases.take_id();
    for &file in &files {
        put_chunk(namespace, file, old.index, new);
        if old_blocks > 0 || lost_blocks > 0 {
            add_mark(namespace, file, doubt::SALVAGED, None);
        }
        // Clients must not go on with the old chunk, or with what they have cached of it.
        for lease in namespace.leases_of_file(file) {
            let notes = old.replicas.iter().map(|(cs, _)| ClientNote::Evacuated { cs: *cs });
            effects.extend(notes.map(|note| Effect::TellClient { client: lease.client, note }));
        }
        if let Some(inode) = namespace.get_mut(file).filter(|inode| inode.leases().is_empty()) {
            inode.last_writer = version;
        }
    }
    if let Some(new) = new {
        share_with_all(namespace, chunks, snapshots, new, &files, old.index, effects);
    }
    let mut deletions = Vec::new();
    delete_chunks(chunks, cluster, &[chunk], &mut deletions);
    keepers.iter().for_each(|cs| chunks.end_deletions(*cs, &[chunk]));
    let is_of_keeper = |effect: &Effect| match effect {
        Effect::DeleteChunks { cs, chunks: ids } => keepers.contains(cs) && ids[..] == [chunk],
        _ => false,
    };
    deletions.retain(|effect| !is_of_keeper(effect));
    effects.extend(deletions);
    // The epoch of a waiting chunk is not known. Its replicas stay until the recovery ends, and that finds them.
    if !keepers.is_empty() && old.primary().is_some() {
        let abandoned =
            AbandonedChunk { epoch: Epoch(old.epoch.0 + 1), servers: keepers.clone(), file: kept.clone() };
        chunks.abandon(chunk, abandoned);
    }
    let start = u64::from(old.index) * u64::from(kept.chunk_bytes);
    let message = format!(
        "Chunk {chunk} of {} (bytes {start} to {}, in {}) was salvaged: {} may be old, and {lost_blocks} became zeros",
        namespace.path_of(old.file),
        start + kept.size_bytes,
        plural(files.len(), "file"),
        plural(old_blocks, "block")
    );
    cluster.log(now, "MDS", Severity::Warn, message, effects);
    Ok(())
}

fn as_lost_file(namespace: &Namespace, chunks: &Chunks, view: &ChunkView) -> LostFile {
    let chunk_bytes = namespace.get(view.file).expect("a chunk keeps its file").chunk_bytes;
    let start = u64::from(view.index) * u64::from(chunk_bytes);
    let sizes = chunks
        .files_of(view.chunk)
        .into_iter()
        .filter_map(|file| Some(namespace.attr(file).ok()?.size_bytes));
    LostFile {
        name: format!("file-{}.offset-{start}", view.file),
        size_bytes: sizes.max().unwrap_or(0).saturating_sub(start).min(chunk_bytes.into()),
        chunk_bytes,
        replicas: view.policy.normal,
        tier: view.policy.tier,
        chunks: vec![(0, view.chunk)],
    }
}

fn put_chunk(namespace: &mut Namespace, file: FileId, index: u32, chunk: Option<ChunkId>) {
    if let Some(chunks) = namespace.runs_mut(file) {
        match chunk {
            Some(chunk) => chunks.replace(index, chunk),
            None => chunks.remove(index),
        }
    }
}

fn share_with_all(
    namespace: &Namespace,
    chunks: &mut Chunks,
    snapshots: &Snapshots,
    chunk: ChunkId,
    files: &[FileId],
    index: u32,
    effects: &mut Vec<Effect>,
) {
    chunks.rebind(chunk, files, index);
    require_minimum(namespace, chunks, snapshots, chunk);
    effects.push(Effect::ChunkBound { chunk });
    effects.extend(chunk_view(namespace, chunks, snapshots, chunk).map(|view| Effect::SetChanged { view }));
}

/// A chunk has come with fewer replicas than its files ask for: that is no minimum that was raised, so writes wait.
fn require_minimum(namespace: &Namespace, chunks: &mut Chunks, snapshots: &Snapshots, chunk: ChunkId) {
    let view = chunk_view(namespace, chunks, snapshots, chunk).expect("it has just come");
    let minimum = chunk_policy(namespace, chunks, snapshots, chunk, view.file).minimum;
    if view.in_sync().count() < usize::from(minimum) {
        chunks.history_mut().set_had_in_sync(chunk, Some(minimum));
    }
}

fn reclaim_abandoned(tables: &mut Tables, now: u64, chunk: ChunkId, first: Option<CsId>) {
    let Tables { namespace, chunks, snapshots, cluster, effects, .. } = tables;
    let Some(AbandonedChunk { epoch, mut servers, file }) = chunks.abandoned_chunk(chunk).cloned() else {
        return;
    };
    servers.retain(|cs| cluster.is_member(*cs));
    if servers.is_empty() {
        chunks.forget_abandoned(chunk);
    }
    let Some(first) =
        first.filter(|first| servers.contains(first) && may_add_lost_files(namespace, snapshots))
    else {
        return;
    };
    chunks.forget_abandoned(chunk);
    servers.sort_by_key(|cs| *cs != first);
    let replicas = Replicas::in_sync(&servers);
    let file = add_lost_file(namespace, snapshots, &file, now);
    chunks.insert(chunk, ChunkRecord { file, index: 0, epoch: Epoch(epoch.0 + 1), replicas });
    chunks.note_writable(chunk, None);
    effects.extend(chunk_view(namespace, chunks, snapshots, chunk).map(|view| Effect::SetChanged { view }));
    let message = format!(
        "CS#{first} has returned with the data that chunk {chunk} had before it was salvaged: it is in {}",
        namespace.path_of(file)
    );
    cluster.log(now, "MDS", Severity::Warn, message, effects);
}
