//! The files whose contents are in doubt, and what their marks refuse (docs/internals/recovery.md, "Marks").

use super::files::path_below;
use crate::state::State;
use crate::state::answer::{Refusal, refuse};
use crate::state::namespace::{MARK_XATTR, Namespace};
use wire::mds_api::{
    MARKS_PER_PAGE, MarkedFile, MdsRequest, MirrorRequest, MirrorRole, PosixChange, SnapshotRequest, doubt,
};
use wire::{FileId, Status};

pub(in crate::state) fn mark_of(namespace: &Namespace, file: FileId) -> (u8, Option<u64>) {
    let value = namespace.get(file).and_then(|inode| inode.xattr(MARK_XATTR));
    let Some((doubts, rest)) = value.and_then(|value| value.split_first()) else { return (0, None) };
    (*doubts, rest.first_chunk().copied().map(u64::from_le_bytes))
}

fn doubts_of(state: &State, file: FileId) -> u8 {
    mark_of(state.namespace(), file).0
}

/// Those that have a name. An entry of the trash keeps its mark for the time when it is restored.
pub fn marked_files(state: &State) -> impl Iterator<Item = FileId> {
    state.namespace().marks().after(FileId(0)).filter(|file| state.namespace().named_policy(*file).is_some())
}

pub fn list_marks(state: &State, top: FileId, after: FileId) -> Result<Vec<MarkedFile>, Refusal> {
    state.namespace().inode(top)?;
    let above = format!("{}/", state.namespace().unmasked_path_of(top).trim_end_matches('/'));
    let behind = state.namespace().marks().after(after);
    let describe = |file| {
        let (doubts, former_bytes) = mark_of(state.namespace(), file);
        let path = state.namespace().unmasked_path_of(file);
        // Without the prefix it is too long to be shown whole, or a hard link whose path the requester may not learn.
        let path = if file == top { "" } else { path.strip_prefix(&above).unwrap_or("…") }.into();
        let is_in_snapshot = state.snapshots().is_frozen(file) && !state.snapshots().is_frozen(top);
        MarkedFile { file, path, is_in_snapshot, doubts, former_bytes }
    };
    Ok(behind
        .filter(|file| state.namespace().lies_in(*file, top))
        .take(MARKS_PER_PAGE)
        .map(describe)
        .collect())
}

/// Refuses a request that would spread doubtful contents, or that would set or remove a mark by its attribute.
pub fn check_marks(state: &State, request: &MdsRequest) -> Result<(), Refusal> {
    match request {
        MdsRequest::SetXattr { name, .. } | MdsRequest::RemoveXattr { name, .. } if name == MARK_XATTR => {
            refuse(Status::InvalidArgument, "only the cluster sets a mark, and 'pstorage accept' removes it")
        }
        MdsRequest::Clone { file, .. } => check_source(state, *file, "a clone"),
        MdsRequest::Posix(request) => match request.change {
            // The client copies the bytes instead, as any program may.
            PosixChange::ShareChunks { from, .. } if state.namespace().marks().contains(from) => {
                refuse(Status::NotSupported, "the source is marked as doubtful")
            }
            _ => Ok(()),
        },
        MdsRequest::Snapshot(request) => match &**request {
            SnapshotRequest::Rollback { to, .. } => check_source(state, *to, "a rollback"),
            // The senders of all releases ask this of every file of a snapshot and of its base, before they read any.
            SnapshotRequest::Origins { files } => {
                let marked = files.iter().find(|file| {
                    state.namespace().marks().contains(**file) && state.snapshots().is_frozen(**file)
                });
                let Some(&file) = marked else { return Ok(()) };
                let root = state.snapshots().root_of(state.namespace(), file).unwrap_or(file);
                refuse_source(state, file, root, "a stream or mirror")
            }
            _ => Ok(()),
        },
        MdsRequest::Mirror(request) => match &**request {
            MirrorRequest::Set { contents: Some(to), .. } => check_source(state, *to, "a mirror"),
            MirrorRequest::Set { directory, expected: Some(old), new: Some(new), .. }
                if old.role != MirrorRole::Primary && new.role == MirrorRole::Primary =>
            {
                check_source(state, *directory, "a promotion")
            }
            _ => Ok(()),
        },
        _ => Ok(()),
    }
}

fn check_source(state: &State, top: FileId, what: &str) -> Result<(), Refusal> {
    if state.recovery().is_some_and(|open| !open.is_serving) {
        return refuse(
            Status::NotReady,
            "the recovery has not judged the files yet: see 'pstorage recovery'",
        );
    }
    let is_part = |file: &FileId| {
        state.snapshots().is_frozen(*file) == state.snapshots().is_frozen(top)
            && state.namespace().lies_in(*file, top)
    };
    let marked = match state.namespace().is_directory(top) {
        true => state.namespace().marks().after(FileId(0)).find(is_part),
        false => state.namespace().marks().contains(top).then_some(top),
    };
    marked.map_or(Ok(()), |file| refuse_source(state, file, top, what))
}

/// Names the file by its path below `top`: a node that is confined to a subtree must not learn the rest.
fn refuse_source(state: &State, file: FileId, top: FileId, what: &str) -> Result<(), Refusal> {
    let root = state.snapshots().root_of(state.namespace(), file);
    let snapshot = root.and_then(|root| state.namespace().label_of_root(root));
    let (name, other_way) = match (snapshot, file == top) {
        (Some(label), true) => (format!("the snapshot {label}"), ", or delete the snapshot"),
        (Some(label), false) => (
            format!("{} in the snapshot {label}", path_below(state.namespace(), file, top)),
            ", or delete the snapshot",
        ),
        (None, _) => (path_below(state.namespace(), file, top), ""),
    };
    let why = format!(
        "{name} is marked as doubtful ({}), and can't be the source of {what}: see 'pstorage marks', check its \
             contents, and run 'pstorage accept' on it{other_way}",
        doubt::words(doubts_of(state, file)).join(", ")
    );
    refuse(Status::NotPermitted, why)
}
