//! Creates, renames and removes files. Errors are those of POSIX.

use super::chunks::allocate;
use super::confinement::{confine_leases, confine_leases_of};
use super::immutable::check_not_immutable;
use super::keys::inherit_key;
use super::leases::open_lease;
use super::reclaim::drop_if_unused;
use super::trash::keep_in_trash;
use super::{Answered, Tables, check_allowed};
use crate::state::answer::{Refusal, refuse, refuse_name};
use crate::state::command::{Op, Placement};
use crate::state::namespace::{Body, Inode, Namespace, Runs, acl};
use crate::state::queries::{check_not_owned, check_removable};
use wire::mds_api::{ChangedDirectory, FileKind, LeaseMode, MdsReply};
use wire::{ClientId, CsId, FileId, ROOT, Status};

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
    tables: &mut Tables,
    client: ClientId,
    new: NewFile<'_>,
    now: i64,
) -> Answered {
    let NewFile { parent, name, kind, mode, uid, gid, symlink_target, exclusive, open, first } = new;
    tables.namespace.check_new_name(name)?;
    if let Some(existing) = tables.namespace.entry(parent, name)? {
        let is_file = tables.namespace.inode(existing)?.kind() == FileKind::File && kind == FileKind::File;
        if exclusive || !is_file {
            return refuse_name(Status::Exists, name);
        }
        let lease = if open {
            Some(open_lease(tables.namespace, tables.leases, client, existing, LeaseMode::Write)?)
        } else {
            None
        };
        let attr = tables.namespace.attr(existing)?;
        return Ok(MdsReply::Created { attr, lease, first: None, directory: None });
    }
    let above = tables.namespace.inode(parent)?;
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
    if tables.namespace.rules().has_posix() {
        acl::inherit(above, &mut inode);
    }
    inherit_key(tables.namespace, tables.cluster, parent, &mut inode, now);
    let file = tables.namespace.create(inode);
    let ctime_was_ns = tables.namespace.insert_name(parent, name, file, now);
    let lease = if open && kind == FileKind::File {
        let lease = open_lease(tables.namespace, tables.leases, client, file, LeaseMode::Write)?;
        if !first.is_empty() {
            let placement = Placement { index: 0, replicas: first.to_vec() };
            // Fails if its servers have gone since they were chosen: the first write asks again.
            let _ = allocate(tables, client, file, lease, (0, 1), &[placement], &[]);
        }
        Some(lease)
    } else {
        None
    };
    let directory = Some(changed_directory(tables.namespace, parent, ctime_was_ns)?);
    Ok(MdsReply::Created { attr: tables.namespace.attr(file)?, lease, first: None, directory })
}

pub(super) fn changed_directory(
    namespace: &Namespace,
    file: FileId,
    ctime_was_ns: i64,
) -> Result<Box<ChangedDirectory>, Refusal> {
    Ok(Box::new(ChangedDirectory { attr: namespace.attr(file)?, ctime_was_ns }))
}

pub(in crate::state) fn unlink(
    tables: &mut Tables,
    parent: FileId,
    name: &str,
    directory: bool,
    now: i64,
) -> Answered {
    let file = tables.namespace.child(parent, name)?;
    check_not_immutable(tables.namespace, file)?; // For names that are removed in a delegated directory.
    let kind = tables.namespace.inode(file)?.kind();
    match (kind, directory) {
        (FileKind::Directory, false) => return refuse_name(Status::IsDirectory, name),
        (FileKind::File | FileKind::Symlink | FileKind::Special(_), true) => {
            return refuse_name(Status::NotDirectory, name);
        }
        (FileKind::Directory, true) if tables.namespace.directory(file)? > 0 => {
            return refuse_name(Status::NotEmptyDirectory, name);
        }
        _ => {}
    }
    check_removable(tables.namespace, tables.snapshots, file, name)?;
    check_not_owned(tables.namespace, tables.leases, file, name)?;
    keep_in_trash(tables.namespace, file, parent, name, now);
    let ctime_was_ns = tables.namespace.remove_name(parent, name, now);
    unlinked(tables, file, now);
    Ok(MdsReply::Removed(changed_directory(tables.namespace, parent, ctime_was_ns)?))
}

/// A name is gone. With the last one goes the inode, unless somebody has it open.
pub(in crate::state) fn unlinked(tables: &mut Tables, file: FileId, now: i64) {
    match tables.namespace.note_unlinked(file, now) {
        true => confine_leases_of(tables, file),
        false => drop_if_unused(tables, file),
    }
}

/// Runs the [`Op::Rename`] within another command, with the checks and the revocations that it has by itself.
pub(super) fn nested_rename(tables: &mut Tables, client: ClientId, op: &Op, now: i64) -> Answered {
    check_allowed(tables.namespace, tables.leases, client, op)?;
    let reply = rename_op(tables, op, now)?;
    confine_leases(tables, op, &reply);
    Ok(reply)
}

pub(in crate::state) fn rename_op(tables: &mut Tables, op: &Op, now: i64) -> Answered {
    let &Op::Rename { from_parent, ref from_name, to_parent, ref to_name, no_replace, exchange } = op else {
        unreachable!("{op:?} is no rename")
    };
    let from = (from_parent, from_name.as_str());
    let to = (to_parent, to_name.as_str());
    tables.namespace.check_new_name(to.1)?;
    let file = tables.namespace.child(from.0, from.1)?;
    let is_dir = tables.namespace.inode(file)?.kind() == FileKind::Directory;
    let over = tables.namespace.entry(to.0, to.1)?;
    if tables.namespace.inode(to.0)?.parent == FileId(0) && to.0 != ROOT {
        return refuse(Status::NotFound, "the target directory was removed");
    }
    if is_dir && tables.namespace.lies_in(to.0, file) {
        return refuse(Status::InvalidArgument, "a directory can't be moved into itself");
    }
    let ctime_was_ns = (tables.namespace.inode(from.0)?.ctime_ns, tables.namespace.inode(to.0)?.ctime_ns);
    if exchange && over != Some(file) {
        let other = tables.namespace.child(to.0, to.1)?;
        let other_is_dir = tables.namespace.inode(other)?.kind() == FileKind::Directory;
        if other_is_dir && tables.namespace.lies_in(from.0, other) {
            return refuse(Status::InvalidArgument, "a directory can't be moved into itself");
        }
        tables.namespace.remove_name(from.0, from.1, now);
        tables.namespace.remove_name(to.0, to.1, now);
        tables.namespace.insert_name(from.0, from.1, other, now);
        tables.namespace.insert_name(to.0, to.1, file, now);
        tables.namespace.inode_mut(other)?.changed(now);
        tables.namespace.inode_mut(file)?.changed(now);
        return renamed(tables.namespace, from.0, to.0, ctime_was_ns);
    }
    if let Some(over) = over {
        if over == file {
            return Ok(MdsReply::Done);
        }
        let over_is_dir = tables.namespace.inode(over)?.kind() == FileKind::Directory;
        match (is_dir, over_is_dir) {
            _ if no_replace => return refuse_name(Status::Exists, to.1),
            (true, false) => return refuse_name(Status::NotDirectory, to.1),
            (false, true) => return refuse_name(Status::IsDirectory, to.1),
            (true, true) if tables.namespace.directory(over)? > 0 => {
                return refuse_name(Status::NotEmptyDirectory, to.1);
            }
            _ => {}
        }
        check_removable(tables.namespace, tables.snapshots, over, to.1)?;
        check_not_owned(tables.namespace, tables.leases, over, to.1)?;
        keep_in_trash(tables.namespace, over, to.0, to.1, now);
        tables.namespace.remove_name(to.0, to.1, now);
        unlinked(tables, over, now);
    }
    tables.namespace.remove_name(from.0, from.1, now);
    tables.namespace.insert_name(to.0, to.1, file, now);
    tables.namespace.inode_mut(file)?.changed(now);
    renamed(tables.namespace, from.0, to.0, ctime_was_ns)
}

fn renamed(namespace: &Namespace, from: FileId, to: FileId, ctime_was_ns: (i64, i64)) -> Answered {
    let to = if from == to { None } else { Some(changed_directory(namespace, to, ctime_was_ns.1)?) };
    Ok(MdsReply::Renamed { from: changed_directory(namespace, from, ctime_was_ns.0)?, to })
}
