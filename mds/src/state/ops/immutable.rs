//! Immutable files and directories (`chattr +i`).
//!
//! Invariants:
//! - no command changes an immutable file's data, attributes or names, or the names in an immutable directory. The
//!   cluster's own attributes, such as replicas, can change;
//! - only the client that has set the flag can still hold a write lease from before, and it opens the file no more.

use crate::state::answer::{Refusal, refuse};
use crate::state::command::Op;
use crate::state::leases::Leases;
use crate::state::namespace::Namespace;
use wire::mds_api::{FileKind, LeaseMode, MdsReply, PosixChange};
use wire::{ClientId, FileId, Status};

pub(super) fn set_immutable(
    namespace: &mut Namespace,
    leases: &Leases,
    client: ClientId,
    file: FileId,
    is_immutable: bool,
    now: i64,
) -> Result<MdsReply, Refusal> {
    if !matches!(namespace.inode(file)?.kind(), FileKind::File | FileKind::Directory) {
        return refuse(Status::NotSupported, "only files and directories can be immutable");
    }
    if namespace.is_immutable(file) == is_immutable {
        return namespace.attr(file).map(MdsReply::Attr);
    }
    if !is_immutable {
        namespace.set_immutable_flag(file, false);
    } else if let Some(writer) = leases.holders_against(namespace, client, file, LeaseMode::Read).next() {
        let host = leases.host_of(writer).unwrap_or("a client");
        return refuse(Status::FileBusy, format!("open for writing on {host} (client {writer})"));
    } else {
        namespace.set_immutable_flag(file, true);
        // A client removes names without asking in a delegated directory, and takes none whose ctime is new to it.
        for directory in namespace.directories_of(file).collect::<Vec<_>>() {
            namespace.inode_mut(directory)?.changed(i64::MIN);
        }
    }
    namespace.inode_mut(file)?.changed(now);
    namespace.attr(file).map(MdsReply::Attr)
}

/// Refuses a command that would change something immutable.
pub(super) fn check_mutable(
    namespace: &Namespace,
    leases: &Leases,
    client: ClientId,
    op: &Op,
) -> Result<(), Refusal> {
    if namespace.immutable_files().next().is_none() {
        return Ok(());
    }
    let named = |parent: &FileId, name: &str| namespace.entry(*parent, name).ok().flatten();
    let changed: &[Option<FileId>] = match op {
        // The holder renews its lease after a clone.
        Op::Open { file, mode: LeaseMode::Write, .. } if !leases.writes(namespace, client, *file) => {
            &[Some(*file)]
        }
        Op::SetAttr { file, .. }
        | Op::SetXattr { file, .. }
        | Op::RemoveXattr { file, .. }
        | Op::Clone { parent: file, .. }
        | Op::Delegate { directory: file, .. } => &[Some(*file)],
        Op::Create { parent, name, exclusive, open, .. } => match named(parent, name) {
            None => &[Some(*parent)],
            existing => &[existing.filter(|_| *open && !*exclusive)],
        },
        Op::Unlink { parent, name, .. } => &[Some(*parent), named(parent, name)],
        Op::Rename { from_parent, from_name, to_parent, to_name, .. } => {
            &[Some(*from_parent), Some(*to_parent), named(from_parent, from_name), named(to_parent, to_name)]
        }
        Op::Posix(change) => match &**change {
            PosixChange::Link { file, parent, .. } => &[Some(*file), Some(*parent)],
            PosixChange::CreateUnnamed { parent: file, .. } | PosixChange::ShareChunks { to: file, .. } => {
                &[Some(*file)]
            }
            // A whiteout is checked as the rename that it runs.
            PosixChange::RenameWhiteout { .. }
            | PosixChange::SetImmutable { .. }
            | PosixChange::SetFill { .. } => &[],
        },
        _ => &[],
    };
    changed.iter().flatten().try_for_each(|file| check_not_immutable(namespace, *file))
}

pub(super) fn check_not_immutable(namespace: &Namespace, file: FileId) -> Result<(), Refusal> {
    match namespace.is_immutable(file) {
        true => refuse(Status::NotPermitted, "the file or its directory is immutable: see chattr -i"),
        false => Ok(()),
    }
}
