//! Lists snapshots, and says what they refuse and what refuses them.

use super::families::lineage;
use super::files::check_none_immutable;
use super::leases::{describe_lease, leases_within};
use super::requests::lookup;
use super::views::{behind_view, shown_in};
use crate::state::State;
use crate::state::answer::{ChunkView, Refusal, refuse};
use crate::state::leases::Leases;
use crate::state::namespace::{Body, LeaseRecord, Namespace};
use crate::state::snapshots::{NewSnapshot, Snapshots, Taken};
use shards::mutant::{Mutant, on};
use wire::attribute::Attribute;
use wire::mds_api::{
    FileKind, LeaseMode, MAX_SNAPSHOTS, MdsReply, MdsRequest, SnapshotId, SnapshotInfo, SnapshotReply,
    SnapshotRequest, check_snapshot_name,
};
use wire::{FileId, Status};

/// Files and chunks that one request for unshared chunks looks at.
const UNSHARED_AT_ONCE: usize = 2048;

/// The files and directories that a request may change.
pub fn changed_by(request: &mut MdsRequest) -> Vec<FileId> {
    match request {
        MdsRequest::Clone { parent, .. } => return vec![*parent],
        MdsRequest::Mirror(request) => {
            use wire::mds_api::MirrorRequest as M;
            if let M::Set { directory: file, .. } | M::Stage { parent: file, .. } = **request {
                return vec![file];
            }
        }
        MdsRequest::Snapshot(request) => {
            if let SnapshotRequest::Rollback { file, .. } | SnapshotRequest::Create { file, .. } = **request {
                return vec![file];
            }
        }
        MdsRequest::Posix(posix) => {
            if let wire::mds_api::PosixChange::ShareChunks { to, .. } = posix.change {
                return vec![to];
            }
        }
        // Neither a mark nor the wrapping of a key is part of the contents.
        MdsRequest::Marks(_) | MdsRequest::Keys(_) => return Vec::new(),
        // Nor is the record of an attachment.
        MdsRequest::Volumes(request) if matches!(**request, wire::mds_api::VolumeRequest::Change { .. }) => {
            return Vec::new();
        }
        // These only end leases.
        MdsRequest::Revoke { .. } | MdsRequest::EndAway { .. } => return Vec::new(),
        _ => {}
    }
    let base_policy = request.permission();
    base_policy.files.iter().filter(|_| base_policy.writes).map(|file| **file).collect()
}

/// Whether a [`crate::state::FrozenOp::Step`] has anything to do.
pub fn snapshots_need_step(state: &State) -> bool {
    state.snapshots().is_walking_tree()
        || state.snapshots().is_deleting()
        || state.namespace().next_to_reclaim().is_some()
}

/// Whether an attribute says only where data is stored, so that it can change in a snapshot.
pub(in crate::state) fn is_placement(attribute: Attribute) -> bool {
    !matches!(attribute, Attribute::ChunkBytes(_))
}

/// Refuses a request that would change a snapshot. Every request with a rule in [`wire::rights::rules`] is covered.
pub fn check_frozen(state: &State, request: &mut MdsRequest) -> Result<(), Refusal> {
    if !state.snapshots().has_frozen_files() {
        return Ok(());
    }
    if let MdsRequest::Release { leases, .. } = request {
        let frozen = leases.iter_mut().filter(|lease| state.snapshots().is_frozen(lease.file));
        frozen.for_each(|lease| (lease.size_bytes, lease.mtime_ns) = (None, None));
    }
    let places = |name: &str, value: &str| Attribute::parse(name, value).is_ok_and(is_placement);
    let why = match &*request {
        MdsRequest::SetPolicyBelow { name, value, .. } if places(name, value) => return Ok(()),
        MdsRequest::SetPolicy { name, value, .. } if places(name, value) => {
            "snapshots are read-only: 'set-attr -R' on the directory before the '@' also moves the data of its snapshots"
        }
        _ => "snapshots are read-only",
    };
    match changed_by(request)
        .into_iter()
        .any(|file| state.snapshots().is_frozen(file) || behind_view(file) != file)
    {
        true => refuse(Status::ReadOnly, why),
        false => Ok(()),
    }
}

/// Refuses to take the last name of a file or directory that has snapshots.
pub(in crate::state) fn check_removable(
    namespace: &Namespace,
    snapshots: &Snapshots,
    file: FileId,
    name: &str,
) -> Result<(), Refusal> {
    if snapshots.being_rolled_back().is_some_and(|rollback| rollback.file == file) {
        return snapshots.check_no_rollback();
    }
    if snapshots.of(file).is_empty() && snapshots.being_created().is_none_or(|new| new.owner != file) {
        return Ok(());
    }
    let why = format!("'{name}' has snapshots: delete them first ('pstorage snapshot list' shows them)");
    match namespace.attr(file)? {
        attr if attr.kind == FileKind::Directory => refuse(Status::NotEmptyDirectory, why),
        attr if attr.links > 1 => Ok(()),
        _ => refuse(Status::Denied, why),
    }
}

/// Whether a file or directory that is in no snapshot is `top`, or lies below it.
pub fn is_live_within(namespace: &Namespace, snapshots: &Snapshots, file: FileId, top: FileId) -> bool {
    namespace.lies_in(file, top) && !snapshots.is_frozen(file)
}

/// Whether a request names a file at or below `top`, by its id or in a path.
pub fn reaches_into(state: &State, request: &mut MdsRequest, top: FileId) -> bool {
    let (from, path) = match &*request {
        MdsRequest::Resolve { path } => (wire::ROOT, path.as_str()),
        MdsRequest::ResolveFrom { directory, path } => (*directory, path.as_str()),
        _ => {
            return request
                .permission()
                .files
                .iter()
                .any(|file| is_live_within(state.namespace(), state.snapshots(), **file, top));
        }
    };
    let mut names = path.split('/').filter(|name| !name.is_empty() && *name != ".");
    let mut passed =
        std::iter::successors(Some(from), |at| Some(lookup(state, *at, names.next()?).ok()?.file));
    passed.any(|at| is_live_within(state.namespace(), state.snapshots(), at, top))
}

/// The leases that keep a snapshot from being taken now: of writers that have not settled, and delegations.
pub fn against_snapshot(
    namespace: &Namespace,
    leases: &Leases,
    snapshots: &Snapshots,
    new: &NewSnapshot,
) -> Vec<(FileId, LeaseRecord)> {
    let mut held = leases_within(namespace, leases, snapshots, new.source);
    // Its holder would acknowledge the removal of the owner, and deny that `.snapshots` exists.
    let shown_in = shown_in(namespace, new.owner);
    if shown_in != new.source {
        held.extend(namespace.leases_of_file(shown_in).iter().map(|lease| (shown_in, *lease)));
    }
    held.retain(|(_, lease)| lease.mode == LeaseMode::Write);
    if on(Mutant::SnapshotAwaitsOneWriter) {
        held.truncate(1);
    }
    held.retain(|(_, lease)| !lease.settled);
    held
}

/// Refuses a snapshot for which it is of no use to wait.
pub fn check_new_snapshot(
    namespace: &Namespace,
    snapshots: &Snapshots,
    new: &NewSnapshot,
) -> Result<(), Refusal> {
    check_snapshot_name(&new.name).or_else(|why| refuse(Status::InvalidArgument, why))?;
    if snapshots.is_frozen(new.source) {
        return refuse(Status::InvalidArgument, "there are no snapshots of snapshots");
    }
    check_alike(namespace, snapshots, new.owner, new.source)?;
    let all = snapshots.of(new.owner);
    if let Some(same) = all.iter().find(|taken| taken.name == new.name || taken.id == new.id) {
        return refuse(Status::Exists, format!("it already has a snapshot '{}'", same.name));
    }
    if all.len() >= MAX_SNAPSHOTS {
        return refuse(Status::NoSpace, format!("it has {MAX_SNAPSHOTS} snapshots: delete some"));
    }
    Ok(())
}

/// Refuses unless `live` can have snapshots, and both are regular files or both directories.
fn check_alike(
    namespace: &Namespace,
    snapshots: &Snapshots,
    live: FileId,
    other: FileId,
) -> Result<(), Refusal> {
    let inode = namespace.inode(live)?;
    let other_inode = namespace.inode(other)?;
    // A file gets its former contents back by way of a snapshot of their entry in the trash.
    let is_entry = namespace.rules().protects_volumes()
        && other_inode.kind() == FileKind::File
        && namespace.trash().contains(other);
    match (inode.kind(), other_inode.kind()) {
        _ if snapshots.is_frozen(live) => refuse(Status::ReadOnly, "snapshots are read-only"),
        _ if !inode.is_named(live) || !(other_inode.is_named(other) || is_entry) => {
            refuse(Status::NotFound, "it was removed")
        }
        (FileKind::File, FileKind::File) | (FileKind::Directory, FileKind::Directory) => Ok(()),
        (FileKind::Directory, _) => refuse(Status::IsDirectory, "only one of the two is a directory"),
        (_, FileKind::Directory) => refuse(Status::NotDirectory, "only one of the two is a directory"),
        _ => refuse(Status::InvalidArgument, "only regular files and directories have snapshots"),
    }
}

/// Why a snapshot can't be taken at this moment, if anything is in its way.
pub fn check_snapshot_now(
    namespace: &Namespace,
    leases: &Leases,
    snapshots: &Snapshots,
    new: &NewSnapshot,
) -> Result<(), Refusal> {
    check_new_snapshot(namespace, snapshots, new)?;
    if snapshots.being_created().is_some() {
        return refuse(Status::FileBusy, "another snapshot is being created: try again");
    }
    snapshots.check_no_rollback()?;
    let Some((file, lease)) = against_snapshot(namespace, leases, snapshots, new).into_iter().next() else {
        return Ok(());
    };
    let why = format!(
        "{}, which did not pause for the snapshot: check that host, or stop the program that uses the file there",
        describe_lease(namespace, leases, file, &lease, new.source)
    );
    refuse(Status::FileBusy, why)
}

/// Refuses a rollback for which it is of no use to wait.
pub fn check_rollback(
    namespace: &Namespace,
    snapshots: &Snapshots,
    file: FileId,
    to: FileId,
) -> Result<(), Refusal> {
    namespace.inode(to)?;
    if !snapshots.is_frozen(to) || snapshots.around(namespace, to).is_none() {
        return refuse(Status::InvalidArgument, "the source is not in a snapshot");
    }
    check_none_immutable(namespace, file)?;
    check_alike(namespace, snapshots, file, to)
}

pub(super) fn describe_snapshot(state: &State, taken: &Taken) -> SnapshotInfo {
    let &Taken { ref name, id, created_ms, every_s, root, files, size_bytes, .. } = taken;
    let name = name.clone();
    let id = SnapshotId(id);
    let is_directory = state.namespace().is_directory(root);
    SnapshotInfo { name, id, created_ms, root, is_directory, files, size_bytes, every_s }
}

/// Answers what only reads. A Create comes here when the master has finished with it, in success or not.
pub fn query_snapshots(state: &State, request: &SnapshotRequest) -> Result<MdsReply, Refusal> {
    let reply = match request {
        SnapshotRequest::List { file } => {
            state.namespace().inode(*file)?;
            SnapshotReply::List(
                state.snapshots().of(*file).iter().map(|t| describe_snapshot(state, t)).collect(),
            )
        }
        &SnapshotRequest::Lineage { file, first } => lineage(state, file, first)?,
        SnapshotRequest::ListBelow { top, after } => {
            SnapshotReply::Page(Box::new(super::snapshot_list::page(state, *top, after)?))
        }
        SnapshotRequest::Origins { files } => {
            SnapshotReply::Origins(files.iter().map(|file| state.snapshots().origin_of(*file)).collect())
        }
        _ => {
            let Some(new) = NewSnapshot::of_request(request) else {
                return refuse(Status::BadRequest, "this request is not a query");
            };
            let is_it = |taken: &&Taken| taken.id == new.id && taken.name == new.name;
            let Some(taken) = state.snapshots().of(new.owner).iter().find(is_it) else {
                check_snapshot_now(state.namespace(), state.leases(), state.snapshots(), &new)?;
                return refuse(Status::FileBusy, "its writers did not all pause at one time: try again");
            };
            SnapshotReply::List(vec![describe_snapshot(state, taken)])
        }
    };
    Ok(MdsReply::Snapshot(Box::new(reply)))
}

/// Some of the chunks that only this snapshot has, and where to go on.
#[allow(clippy::type_complexity)]
pub fn unshared_chunks(
    state: &State,
    root: FileId,
    from: (FileId, u32),
) -> Result<(Vec<ChunkView>, Option<(FileId, u32)>), Refusal> {
    let Some(taken) = state.snapshots().around(state.namespace(), root).filter(|taken| taken.root == root)
    else {
        return refuse(Status::NotFound, "the snapshot was deleted");
    };
    let is_inside = |file: &FileId| (root..=taken.last).contains(file) && state.snapshots().is_frozen(*file);
    let mut found = Vec::new();
    let mut budget = UNSHARED_AT_ONCE;
    let files = state.snapshots().frozen_from(from.0.max(root));
    for file in files.take_while(|file| *file <= taken.last) {
        if budget == 0 {
            return Ok((found, Some((file, 0))));
        }
        budget -= 1;
        let Body::File { chunks, .. } = &state.namespace().inode(file)?.body else { continue };
        for (index, chunk) in chunks.range(if file == from.0 { from.1 } else { 0 }, u32::MAX) {
            if budget == 0 {
                return Ok((found, Some((file, index))));
            }
            budget -= 1;
            // Clones within the snapshot share a chunk that counts once, for its first file.
            let is_first = state.chunks().get(chunk).is_some_and(|record| record.file == file);
            if is_first && state.chunks().each_file_of(chunk).all(|file| is_inside(&file)) {
                found.extend(state.chunk(chunk));
            }
        }
    }
    Ok((found, None))
}
