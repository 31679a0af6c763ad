//! How snapshots are reached by name: `PATH@SNAPSHOT` in a whole path, and the *view* `.snapshots` of a directory. Real
//! entries win over both.
//!
//! A view is not stored. Its id is that of its directory with [`VIEW`] set, and it exists while it has an entry: `SNAPSHOT`
//! for each of the directory, and `FILE@SNAPSHOT` for each of a file in it.

use crate::state::State;
use crate::state::answer::{Refusal, refuse, refuse_name};
use crate::state::namespace::Namespace;
use wire::mds_api::{ACCESS_ACL_XATTR, DirEntry, FileAttr, MdsReply, MdsRequest, SNAPSHOTS_DIRECTORY};
use wire::{FileId, Status};

/// Ids of inodes stay below 2^53, and a mount's own files begin at 2^63.
const VIEW: u64 = 1 << 62;
/// Of the snapshots of files in a view, so many are compared with their files.
const MAX_COMPARED: usize = 4096;

/// The directory of a view; any other id as it is.
pub(super) fn behind_view(file: FileId) -> FileId {
    FileId(file.0 & !VIEW)
}

fn is_view(file: FileId) -> bool {
    file.0 & VIEW != 0
}

/// The directory whose view shows the snapshots of this owner.
pub(in crate::state) fn shown_in(namespace: &Namespace, owner: FileId) -> FileId {
    match namespace.get(owner) {
        Some(inode) if !namespace.is_directory(owner) => inode.parent,
        _ => owner,
    }
}

/// Whether a directory, or a file in it, has snapshots.
pub fn has_view(state: &State, directory: FileId) -> bool {
    owners_shown_in(state, directory).next().is_some()
}

fn owners_shown_in(state: &State, directory: FileId) -> impl Iterator<Item = FileId> {
    let (namespace, snapshots) = (state.namespace(), state.snapshots());
    let is_small = namespace.is_directory(directory)
        && namespace.directory(directory).is_ok_and(|entries| (entries as usize) < snapshots.owner_count());
    let mut owners = Vec::new();
    if is_small {
        owners.extend(namespace.entries(directory, "").map(|(_, file)| file).chain([directory]));
        owners.retain(|file| !snapshots.of(*file).is_empty());
        owners.sort_unstable();
        owners.dedup();
    }
    let all = (!is_small).then(|| snapshots.owners()).into_iter().flatten();
    owners.into_iter().chain(all).filter(move |&owner| match state.namespace().is_linked(owner) {
        true => state.namespace().directories_of(owner).any(|above| above == directory),
        false => shown_in(state.namespace(), owner) == directory,
    })
}

/// Whether only the owner of a directory may enter its view, because a snapshot there may show what the present
/// permissions hide. That of a directory always may: it is too large to compare.
fn is_private(state: &State, directory: FileId) -> bool {
    let namespace = state.namespace();
    let shows_more = |file: FileId, frozen: FileId| {
        let (Some(now), Some(then)) = (namespace.get(file), namespace.get(frozen)) else { return true };
        namespace.is_directory(file)
            || (then.uid, then.gid) != (now.uid, now.gid)
            || then.mode & !now.mode & 0o055 != 0
            || then.xattr(ACCESS_ACL_XATTR) != now.xattr(ACCESS_ACL_XATTR)
    };
    owners_shown_in(state, directory)
        .flat_map(|owner| state.snapshots().of(owner).iter().map(move |taken| (owner, taken.root)))
        .enumerate()
        .any(|(nth, (owner, root))| nth == MAX_COMPARED || shows_more(owner, root))
}

/// The attributes of an inode or a view.
pub(super) fn shown_attr(state: &State, file: FileId) -> Result<FileAttr, Refusal> {
    if !is_view(file) {
        return state.attr(file);
    }
    state.namespace().directory(behind_view(file))?;
    let directory = state.attr(behind_view(file))?;
    let shared =
        if is_private(state, directory.file) { 0 } else { 0o055 | wire::mds_api::mode_bits::ACCESS_ACL };
    let mode = directory.mode & (0o500 | shared);
    // NFS clients keep a listing until these times change, and the deletion of a snapshot leaves the directory's alone.
    let entries: usize =
        owners_shown_in(state, directory.file).map(|owner| state.snapshots().of(owner).len()).sum();
    let ctime_ns = directory.ctime_ns.saturating_sub(entries as i64);
    // One link tells `find` that the number of subdirectories is not known.
    Ok(FileAttr { file, mode, size_bytes: 0, links: 1, ctime_ns, mtime_ns: ctime_ns, ..directory })
}

fn snapshot_named(state: &State, owner: FileId, name: &str) -> Option<FileAttr> {
    state.attr(state.snapshots().of(owner).iter().find(|taken| taken.name == name)?.root).ok()
}

/// What `ENTRY@SNAPSHOT` means in a directory. `@SNAPSHOT` is one of the directory itself.
pub(super) fn at_snapshot(state: &State, directory: FileId, name: &str) -> Option<FileAttr> {
    let owner = match name.rsplit_once('@')?.0 {
        "" | "." => directory,
        entry => state.namespace().entry(directory, entry).ok()??,
    };
    snapshot_named(state, owner, name.rsplit_once('@')?.1)
}

/// A lookup that leads into a view, or out of one. `None` for all others.
pub(super) fn lookup_by_view(state: &State, parent: FileId, name: &str) -> Option<Result<FileAttr, Refusal>> {
    let view_of = |directory: FileId| Some(shown_attr(state, FileId(directory.0 | VIEW)));
    if is_view(parent) {
        let directory = behind_view(parent);
        let found = match name.rsplit_once('@') {
            _ if name == ".." => return Some(state.attr(directory)),
            None => snapshot_named(state, directory, name),
            Some(_) => {
                at_snapshot(state, directory, name).filter(|attr| !state.namespace().is_directory(attr.file))
            }
        };
        return Some(found.map_or_else(|| refuse_name(Status::NotFound, name), Ok));
    }
    match name {
        SNAPSHOTS_DIRECTORY
            if state.namespace().entry(parent, name) == Ok(None) && has_view(state, parent) =>
        {
            view_of(parent)
        }
        ".." if state.snapshots().is_frozen(parent) => {
            let owner = state.namespace().get(parent)?.parent;
            state.namespace().label_of_root(parent).and_then(|_| view_of(shown_in(state.namespace(), owner)))
        }
        _ => None,
    }
}

/// Answers the other requests about a view, and refuses to list a snapshot that is partly deleted.
pub(super) fn query_view(state: &State, request: &MdsRequest) -> Option<Result<MdsReply, Refusal>> {
    Some(match request {
        MdsRequest::GetAttr { file } if is_view(*file) => shown_attr(state, *file).map(MdsReply::Attr),
        MdsRequest::GetXattr { file, name } if is_view(*file) => {
            // Whoever may read a directory may read its view, unless that is private.
            let directory = behind_view(*file);
            let directory = state.namespace().get(directory).filter(|_| !is_private(state, directory));
            match directory.and_then(|d| d.xattr(name)).filter(|_| name == ACCESS_ACL_XATTR) {
                Some(acl) => Ok(MdsReply::Xattr { value: acl.clone() }),
                None => refuse(Status::NoAttribute, name.clone()),
            }
        }
        MdsRequest::ListXattr { file } if is_view(*file) => Ok(MdsReply::XattrNames { names: Vec::new() }),
        MdsRequest::ReadDir { directory, after, limit } if is_view(*directory) => {
            read_view(state, behind_view(*directory), after, *limit)
        }
        MdsRequest::ReadDir { directory, .. }
            if state.snapshots().is_deleting()
                && state.snapshots().is_frozen(*directory)
                && state.snapshots().around(state.namespace(), *directory).is_none() =>
        {
            refuse(Status::NotFound, "the snapshot was deleted")
        }
        _ => return None,
    })
}

fn read_view(state: &State, directory: FileId, after: &str, limit: u32) -> Result<MdsReply, Refusal> {
    state.namespace().directory(directory)?;
    let own = state.snapshots().of(directory).iter().map(|taken| (taken.name.clone(), taken.root));
    let mut all: Vec<(String, FileId)> = own.collect();
    for (name, file) in state.namespace().entries(directory, "") {
        let of_file = state.snapshots().of(file).iter().filter(|_| !state.namespace().is_directory(file));
        all.extend(of_file.map(|taken| (format!("{name}@{}", taken.name), taken.root)));
    }
    all.retain(|(name, _)| name.as_str() > after && name.len() <= 255);
    all.sort_unstable();
    let limit = limit.max(1) as usize;
    let more = all.len() > limit;
    let mut entries = Vec::new();
    for (name, root) in all.into_iter().take(limit) {
        entries.push(DirEntry { name, attr: state.attr(root)? });
    }
    Ok(MdsReply::Entries { entries, more })
}
