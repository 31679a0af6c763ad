//! Mirrored directories, staging directories and holds, which are rows in the table of properties
//! (docs/internals/transfer.md).
//!
//! By a *hold*, a session that sends a snapshot keeps it from being deleted. The master decides which holds count
//! (`master/files/holds.rs`), so no entry's outcome depends on them.

use super::snapshots::changed_by;
use crate::state::State;
use crate::state::answer::{Refusal, refuse};
use crate::state::leases::Leases;
use crate::state::namespace::Namespace;
use std::time::Duration;
use wire::mds_api::{
    LeaseMode, MdsReply, MdsRequest, Mirror, MirrorConflict, MirrorInfo, MirrorRequest, MirrorRole,
    PosixChange, STAGING_CHECKPOINT, SnapshotRequest,
};
use wire::{ClientId, FileId, LeaseId, Status};

/// Its value is [`Mirror::to_text`].
pub(in crate::state) const MIRROR: &str = "mirror";
/// Its value is the number of the session, or 0 if the directory is kept.
pub(in crate::state) const STAGING: &str = "staging";
/// A property of a snapshot's root: the numbers of the sessions, with spaces between them. Some may have ended.
pub(in crate::state) const HOLDS: &str = "holds";
/// A property of a primary whose other side is a primary too. Its value is one of the next two.
pub(in crate::state) const CONFLICT: &str = "mirror-conflict";
pub(in crate::state) const OLDER: &str = "older";
pub(in crate::state) const NEWER: &str = "newer";

pub(in crate::state) fn role_in(text: &str) -> Option<MirrorRole> {
    MirrorRole::ALL.into_iter().find(|role| text.starts_with(role.name()))
}

pub(in crate::state) fn is_read_only(text: &str) -> bool {
    role_in(text) != Some(MirrorRole::Primary)
}

pub fn mirrors(state: &State) -> Vec<(FileId, Mirror)> {
    state
        .namespace()
        .properties()
        .files_with(MIRROR)
        .filter_map(|(file, text)| Some((file, Mirror::from_text(text)?)))
        .collect()
}

pub fn mirror_conflicts(state: &State) -> impl Iterator<Item = (FileId, MirrorConflict)> {
    let side = |text| if text == OLDER { MirrorConflict::Older } else { MirrorConflict::Newer };
    state.namespace().properties().files_with(CONFLICT).map(move |(directory, text)| (directory, side(text)))
}

/// The mirror of the nearest directory at or above a file that has one.
pub fn mirror_over(state: &State, file: FileId) -> Option<Mirror> {
    Mirror::from_text(state.namespace().property(file, MIRROR)?.1)
}

pub(super) fn is_staging(namespace: &Namespace, directory: FileId) -> bool {
    namespace.properties().own(directory, STAGING).is_some()
}

/// The staging directories of imports and restores that no command works on, each with the time since the last one did.
pub fn interrupted_copies(state: &State, now_ms: u64) -> impl Iterator<Item = (FileId, Duration)> {
    let namespace = state.namespace();
    namespace.properties().files_with(STAGING).filter_map(move |(directory, _)| {
        let checkpoint = namespace.entry(directory, STAGING_CHECKPOINT).ok()??;
        let changed_ms = u64::try_from(namespace.inode(checkpoint).ok()?.ctime_ns / 1_000_000).ok()?;
        let is_idle =
            namespace.leases_of_file(checkpoint).is_empty() && !state.snapshots().is_frozen(directory);
        is_idle.then(|| (directory, Duration::from_millis(now_ms.saturating_sub(changed_ms))))
    })
}

pub fn query_mirrors(state: &State, request: &MirrorRequest, now_ms: u64) -> MdsReply {
    let &MirrorRequest::List { directory: top } = request else {
        return Refusal { status: Status::BadRequest, detail: "this request is not a query".into() }.into();
    };
    let above = state.namespace().unmasked_path_of(top);
    let mut found = Vec::new();
    for (directory, mirror) in mirrors(state) {
        if state.namespace().lies_in(directory, top) {
            // Only a path that is too long to be shown whole lacks the prefix.
            let path = state.namespace().unmasked_path_of(directory);
            let path = path.strip_prefix(&above).filter(|rest| !rest.is_empty()).unwrap_or("…");
            let path = if directory == top { "" } else { path.trim_start_matches('/') }.into();
            found.push(MirrorInfo { path, lag_s: mirror.lag_s(now_ms), mirror });
        }
    }
    MdsReply::Mirrors(found)
}

/// Whether any name of a file lies at or below such a directory.
fn lies_below(namespace: &Namespace, file: FileId, is_meant: impl Fn(FileId) -> bool) -> bool {
    let is_below = |at: FileId| namespace.upwards(at).any(&is_meant);
    is_below(file) || namespace.is_linked(file) && namespace.directories_of(file).any(is_below)
}

pub(in crate::state) fn check_not_mirror_copy(namespace: &Namespace, file: FileId) -> Result<(), Refusal> {
    let is_copy = |at: FileId| namespace.properties().own(at, MIRROR).is_some_and(is_read_only);
    match !namespace.properties().is_empty() && lies_below(namespace, file, is_copy) {
        true => {
            refuse(Status::ReadOnly, "this side of a mirror is read-only until 'pstorage mirror promote'")
        }
        false => Ok(()),
    }
}

/// The older of two primaries lets its guests run on, but no further one start.
fn check_not_superseded(state: &State, request: &MdsRequest) -> Result<(), Refusal> {
    let namespace = state.namespace();
    let file = match *request {
        MdsRequest::Open { client, file, mode: LeaseMode::Write, reclaim: LeaseId(0) } => {
            let mut leases = namespace.leases_of_file(file).iter();
            // A reservation is that of a guest that migrates, or whose server has restarted.
            if leases.any(|lease| lease.client == client && lease.mode == LeaseMode::Write)
                || state.leases().reserved_by(file) == Some(client)
            {
                return Ok(());
            }
            file
        }
        MdsRequest::Create { parent: directory, .. } | MdsRequest::Delegate { directory, .. } => directory,
        _ => return Ok(()),
    };
    match lies_below(namespace, file, |at| namespace.properties().own(at, CONFLICT) == Some(OLDER)) {
        true => refuse(Status::ReadOnly, "the other side of this mirror was promoted: see 'pstorage health'"),
        false => Ok(()),
    }
}

/// Refuses a request that would change the contents of a mirror's read-only side.
pub fn check_mirrors(state: &State, request: &mut MdsRequest) -> Result<(), Refusal> {
    if mirror_conflicts(state).next().is_some() {
        check_not_superseded(state, request)?;
    }
    let keeps_contents = match &*request {
        MdsRequest::SetPolicy { .. } | MdsRequest::SetPolicyBelow { .. } | MdsRequest::Properties(_) => true,
        MdsRequest::Coding(_) => true,
        MdsRequest::Snapshot(request) => !matches!(**request, SnapshotRequest::Rollback { .. }),
        MdsRequest::Mirror(request) => matches!(
            **request,
            MirrorRequest::Set { .. } | MirrorRequest::Keep { .. } | MirrorRequest::SetConflict { .. }
        ),
        // The flag is not mirrored, and keeps a demoted side from being replaced.
        MdsRequest::Posix(request) => {
            matches!(request.change, PosixChange::SetImmutable { is_immutable: false, .. })
        }
        _ => false,
    };
    if keeps_contents || state.namespace().properties().is_empty() {
        return Ok(());
    }
    changed_by(request).into_iter().try_for_each(|file| check_not_mirror_copy(state.namespace(), file))
}

/// The sessions that hold the snapshot with this root.
pub fn holders_of_snapshot(
    namespace: &Namespace,
    leases: &Leases,
    root: FileId,
) -> impl Iterator<Item = ClientId> {
    let numbers = namespace.properties().own(root, HOLDS).unwrap_or_default().split(' ');
    numbers.filter_map(|n| n.parse().ok().map(ClientId)).filter(|client| leases.session_exists(*client))
}
