//! Creates, renames and removes files. Errors are those of POSIX.

use super::chunks::allocate;
use super::confinement::{confine_leases, confine_leases_of};
use super::immutable::check_not_immutable;
use super::keys::inherit_key;
use super::leases::open_lease;
use super::reclaim::drop_if_unused;
use super::trash::keep_in_trash;
use super::{Answered, check_allowed};
use crate::state::answer::{Effect, Refusal, refuse, refuse_name};
use crate::state::chunks::Chunks;
use crate::state::cluster::Cluster;
use crate::state::command::{Op, Placement};
use crate::state::leases::Leases;
use crate::state::namespace::{Body, Inode, Namespace, Runs, acl};
use crate::state::queries::{check_not_owned, check_removable};
use crate::state::snapshots::Snapshots;
use wire::mds_api::{ChangedDirectory, FileKind, LeaseMode, MdsReply};
use wire::{ClientId, CsId, Feature, FileId, ROOT, Status};

/// An [`Op::Create`].
pub(in crate::state) struct NewFile<'a> {
    pub parent: FileId,
    pub name: &'a str,
    pub kind: FileKind,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub symlink_target: &'a str,
    pub exclusive: bool,
    pub open: bool,
    pub first: &'a [CsId],
}

pub(in crate::state) fn create_file(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    leases: &mut Leases,
    snapshots: &Snapshots,
    cluster: &Cluster,
    client: ClientId,
    new: NewFile<'_>,
    now: i64,
    effects: &mut Vec<Effect>,
) -> Answered {
    let NewFile { parent, name, kind, mode, uid, gid, symlink_target, exclusive, open, first } = new;
    namespace.check_new_name(name)?;
    if let Some(existing) = namespace.entry(parent, name)? {
        let is_file = namespace.inode(existing)?.kind() == FileKind::File && kind == FileKind::File;
        if exclusive || !is_file {
            return refuse_name(Status::Exists, name);
        }
        let lease = if open {
            Some(open_lease(namespace, leases, client, existing, LeaseMode::Write)?)
        } else {
            None
        };
        let attr = namespace.attr(existing)?;
        return Ok(MdsReply::Created { attr, lease, first: None, directory: None });
    }
    let above = namespace.inode(parent)?;
    let policy = above.policy;
    let chunk_bytes = above.chunk_bytes;
    if above.parent == FileId(0) && parent != ROOT {
        return refuse(Status::NotFound, "the directory was removed");
    }
    let body = match kind {
        FileKind::File => Body::File { size_bytes: 0, chunks: Runs::default() },
        FileKind::Directory => Body::Directory { entries: 0, subdirectories: 0 },
        FileKind::Symlink => Body::Symlink { target: symlink_target.into() },
        FileKind::Special(special) => Body::Special(special),
    };
    let mut inode = Inode {
        mode,
        uid,
        gid,
        atime_ns: now,
        mtime_ns: now,
        ctime_ns: now,
        ..Inode::new(body, policy, chunk_bytes, parent)
    };
    if namespace.has(Feature::Posix) {
        acl::inherit(above, &mut inode);
    }
    inherit_key(namespace, cluster, parent, &mut inode, now);
    let file = namespace.create(inode);
    let ctime_was_ns = namespace.insert_name(parent, name, file, now);
    let lease = if open && kind == FileKind::File {
        let lease = open_lease(namespace, leases, client, file, LeaseMode::Write)?;
        if !first.is_empty() {
            let placement = Placement { index: 0, replicas: first.to_vec() };
            // Fails if its servers have gone since they were chosen: the first write asks again.
            let _ = allocate(
                namespace,
                chunks,
                leases,
                snapshots,
                cluster,
                client,
                file,
                lease,
                0,
                1,
                &[placement],
                effects,
            );
        }
        Some(lease)
    } else {
        None
    };
    let directory = Some(changed_directory(namespace, parent, ctime_was_ns)?);
    Ok(MdsReply::Created { attr: namespace.attr(file)?, lease, first: None, directory })
}

pub(super) fn changed_directory(
    namespace: &Namespace,
    file: FileId,
    ctime_was_ns: i64,
) -> Result<Box<ChangedDirectory>, Refusal> {
    Ok(Box::new(ChangedDirectory { attr: namespace.attr(file)?, ctime_was_ns }))
}

pub(in crate::state) fn unlink(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    leases: &mut Leases,
    snapshots: &mut Snapshots,
    cluster: &Cluster,
    parent: FileId,
    name: &str,
    directory: bool,
    now: i64,
    effects: &mut Vec<Effect>,
) -> Answered {
    let file = namespace.child(parent, name)?;
    check_not_immutable(namespace, file)?; // For names that are removed in a delegated directory.
    let kind = namespace.inode(file)?.kind();
    match (kind, directory) {
        (FileKind::Directory, false) => return refuse_name(Status::IsDirectory, name),
        (FileKind::File | FileKind::Symlink | FileKind::Special(_), true) => {
            return refuse_name(Status::NotDirectory, name);
        }
        (FileKind::Directory, true) if namespace.directory(file)? > 0 => {
            return refuse_name(Status::NotEmptyDirectory, name);
        }
        _ => {}
    }
    check_removable(namespace, snapshots, file, name)?;
    check_not_owned(namespace, leases, file, name)?;
    keep_in_trash(namespace, file, parent, name, now);
    let ctime_was_ns = namespace.remove_name(parent, name, now);
    unlinked(namespace, chunks, leases, snapshots, cluster, file, now, effects);
    Ok(MdsReply::Removed(changed_directory(namespace, parent, ctime_was_ns)?))
}

/// A name is gone. With the last one goes the inode, unless somebody has it open.
pub(in crate::state) fn unlinked(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    leases: &mut Leases,
    snapshots: &mut Snapshots,
    cluster: &Cluster,
    file: FileId,
    now: i64,
    effects: &mut Vec<Effect>,
) {
    match namespace.note_unlinked(file, now) {
        true => confine_leases_of(namespace, chunks, leases, snapshots, cluster, file, effects),
        false => drop_if_unused(namespace, chunks, leases, snapshots, cluster, file, effects),
    }
}

/// Runs the [`Op::Rename`] within another command, with the checks and the revocations that it has by itself.
pub(super) fn nested_rename(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    leases: &mut Leases,
    snapshots: &mut Snapshots,
    cluster: &Cluster,
    client: ClientId,
    op: &Op,
    now: i64,
    effects: &mut Vec<Effect>,
) -> Answered {
    check_allowed(namespace, leases, client, op)?;
    let reply = rename_op(namespace, chunks, leases, snapshots, cluster, op, now, effects)?;
    confine_leases(namespace, chunks, leases, snapshots, cluster, op, &reply, effects);
    Ok(reply)
}

pub(in crate::state) fn rename_op(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    leases: &mut Leases,
    snapshots: &mut Snapshots,
    cluster: &Cluster,
    op: &Op,
    now: i64,
    effects: &mut Vec<Effect>,
) -> Answered {
    let &Op::Rename { from_parent, ref from_name, to_parent, ref to_name, no_replace, exchange } = op else {
        unreachable!("{op:?} is no rename")
    };
    let from = (from_parent, from_name.as_str());
    let to = (to_parent, to_name.as_str());
    namespace.check_new_name(to.1)?;
    let file = namespace.child(from.0, from.1)?;
    let is_dir = namespace.inode(file)?.kind() == FileKind::Directory;
    let over = namespace.entry(to.0, to.1)?;
    if namespace.inode(to.0)?.parent == FileId(0) && to.0 != ROOT {
        return refuse(Status::NotFound, "the target directory was removed");
    }
    if is_dir && namespace.lies_in(to.0, file) {
        return refuse(Status::InvalidArgument, "a directory can't be moved into itself");
    }
    let ctime_was_ns = (namespace.inode(from.0)?.ctime_ns, namespace.inode(to.0)?.ctime_ns);
    if exchange && over != Some(file) {
        let other = namespace.child(to.0, to.1)?;
        let other_is_dir = namespace.inode(other)?.kind() == FileKind::Directory;
        if other_is_dir && namespace.lies_in(from.0, other) {
            return refuse(Status::InvalidArgument, "a directory can't be moved into itself");
        }
        namespace.remove_name(from.0, from.1, now);
        namespace.remove_name(to.0, to.1, now);
        namespace.insert_name(from.0, from.1, other, now);
        namespace.insert_name(to.0, to.1, file, now);
        namespace.inode_mut(other)?.changed(now);
        namespace.inode_mut(file)?.changed(now);
        return renamed(namespace, from.0, to.0, ctime_was_ns);
    }
    if let Some(over) = over {
        if over == file {
            return Ok(MdsReply::Done);
        }
        let over_is_dir = namespace.inode(over)?.kind() == FileKind::Directory;
        match (is_dir, over_is_dir) {
            _ if no_replace => return refuse_name(Status::Exists, to.1),
            (true, false) => return refuse_name(Status::NotDirectory, to.1),
            (false, true) => return refuse_name(Status::IsDirectory, to.1),
            (true, true) if namespace.directory(over)? > 0 => {
                return refuse_name(Status::NotEmptyDirectory, to.1);
            }
            _ => {}
        }
        check_removable(namespace, snapshots, over, to.1)?;
        check_not_owned(namespace, leases, over, to.1)?;
        keep_in_trash(namespace, over, to.0, to.1, now);
        namespace.remove_name(to.0, to.1, now);
        unlinked(namespace, chunks, leases, snapshots, cluster, over, now, effects);
    }
    namespace.remove_name(from.0, from.1, now);
    namespace.insert_name(to.0, to.1, file, now);
    namespace.inode_mut(file)?.changed(now);
    renamed(namespace, from.0, to.0, ctime_was_ns)
}

fn renamed(namespace: &Namespace, from: FileId, to: FileId, ctime_was_ns: (i64, i64)) -> Answered {
    let to = if from == to { None } else { Some(changed_directory(namespace, to, ctime_was_ns.1)?) };
    Ok(MdsReply::Renamed { from: changed_directory(namespace, from, ctime_was_ns.0)?, to })
}
