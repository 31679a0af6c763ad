//! What a recovered state knows of files and chunks, and `/lost+found` (docs/internals/recovery.md).

use super::leases::delegate_of;
use crate::state::State;
use crate::state::chunks::{ChunkRecord, Chunks};
use crate::state::namespace::{Body, Namespace};
use crate::state::recovery::Recoveries;
use crate::state::snapshots::Snapshots;
use wire::{ChunkId, Epoch, FileId, ROOT};

/// A property of the root while a recovery is open for which [`Rebirth::knows_deletions`] holds.
pub(in crate::state) const KNOWS_DELETIONS: &str = "recovery-knows-deletions";
const LOST_FOUND: &str = "lost+found";

/// Whether a chunk of the copy that no server holds was never written.
pub fn knows_deletions(namespace: &Namespace) -> bool {
    namespace.properties().own(wire::ROOT, KNOWS_DELETIONS).is_some()
}

/// Whether a client has the file open, or has opened it for writing since the recovery.
pub fn is_used_since_recovery(namespace: &Namespace, recoveries: &Recoveries, file: FileId) -> bool {
    !namespace.leases_of_file(file).is_empty() || !recoveries.predates(namespace.last_writer(file).0)
}

/// Whether the file has a hole at this index, or an older chunk than this one, which the state does not know.
pub fn lacks_binding(
    namespace: &Namespace,
    chunks: &Chunks,
    recoveries: &Recoveries,
    chunk: ChunkId,
    file: FileId,
    index: u32,
) -> bool {
    let (Some(open), Ok(inode)) = (recoveries.open(), namespace.inode(file)) else { return false };
    let Body::File { chunks: runs, .. } = &inode.body else { return false };
    let is_lost = chunk >= open.first_lost_chunk && recoveries.predates(chunk.0) && !chunks.contains(chunk);
    let is_newer = runs.range(index, 1).all(|(_, has)| has < chunk || !recoveries.predates(has.0));
    is_lost && is_newer && file < open.first_lost_file && index < u32::MAX
}

/// Whether an entry that was never committed has given this chunk's id to another place.
pub fn contradicts_binding(
    chunks: &Chunks,
    recoveries: &Recoveries,
    chunk: ChunkId,
    file: FileId,
    index: u32,
) -> bool {
    let is_uncommitted = recoveries.open().is_some_and(|open| chunk >= open.first_uncommitted_chunk);
    // A chunk that a binding has put in its place has epoch 0.
    let is_elsewhere = |r: &ChunkRecord| r.epoch > Epoch(0) && (r.file, r.index) != (file, index);
    is_uncommitted && chunks.is_waiting(chunk) && chunks.get(chunk).is_some_and(is_elsewhere)
}

/// `name`, `name.1`, `name.2` and so on, each with its entry in a directory.
pub(in crate::state) fn numbered(
    namespace: &Namespace,
    directory: FileId,
    name: &str,
) -> impl Iterator<Item = (String, Option<FileId>)> {
    let names = (0u64..).map(move |n| if n == 0 { name.into() } else { format!("{name}.{n}") });
    names.map(move |name: String| {
        let entry = namespace.entry(directory, &name).ok().flatten();
        (name, entry)
    })
}

/// Its name, and the directory if it exists. An entry of that name to which others than root have access is not it.
pub(in crate::state) fn lost_found(namespace: &Namespace) -> (String, Option<FileId>) {
    let is_private = |file| {
        namespace.is_directory(file) && namespace.inode(file).is_ok_and(|i| i.uid == 0 && i.mode & 0o077 == 0)
    };
    numbered(namespace, ROOT, LOST_FOUND)
        .find(|(_, entry)| entry.is_none_or(is_private))
        .expect("names do not run out")
}

/// Neither a client with a delegation nor the walk of a snapshot or rollback expects names that others add.
pub fn may_add_lost_files(namespace: &Namespace, snapshots: &Snapshots) -> bool {
    !snapshots.is_walking_tree() && delegate_of(namespace, lost_found(namespace).1.unwrap_or(ROOT)).is_none()
}

/// The chunks of the files there that were made since the last recovery.
pub fn lost_chunk_count(state: &State) -> u64 {
    let files = lost_found(state.namespace())
        .1
        .into_iter()
        .flat_map(|directory| state.namespace().entries(directory, ""));
    let new = files.filter(|(_, file)| file.0 >= state.recoveries().first_new_id());
    new.map(|(_, file)| state.namespace().chunk_count_of(file)).sum()
}
