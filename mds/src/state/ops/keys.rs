//! The key records of encrypted files and directories (docs/internals/encryption.md). A record is the extended attribute
//! [`KEY_XATTR`], so it follows the data into clones, snapshots, rollbacks and the trash.
//!
//! Invariants:
//! - a regular file that is created below a directory with a record gets one, with a salt that no other has had;
//! - no file that is plain, or has a key of another name, gets a name there, unless it has one in that tree already;
//! - outside staging directories, no request gives a file another data key;
//! - files with different data keys share no chunk.

use super::trash::TrashOp;
use crate::state::answer::{Refusal, refuse};
use crate::state::cluster::Cluster;
use crate::state::command::Op;
use crate::state::namespace::{Inode, Namespace};
use crate::state::queries::{foreign_data, is_staged, key_for_new_files, key_of, record_of, salt_of};
use wire::encryption::{KEY_XATTR, KeyRecord};
use wire::mds_api::{FileKind, MAX_KEY_RECORDS, MdsReply, PosixChange};
use wire::{FileId, Status};

/// Gives the inode that is created next the key of its directory.
pub(super) fn inherit_key(
    namespace: &Namespace,
    cluster: &Cluster,
    directory: FileId,
    inode: &mut Inode,
    now: i64,
) {
    let key = (inode.kind() == FileKind::File).then(|| key_for_new_files(namespace, directory)).flatten();
    let Some((_, record)) = key else { return };
    // A recovery may use file numbers again, and gives the cluster a new identity.
    let cluster = cluster.cluster_info().id.map_or([0; 16], |id| id.0);
    let salt =
        [&cluster[..], &namespace.next_id().0.to_le_bytes(), &now.to_le_bytes()].concat().try_into().ok();
    let record = KeyRecord { salt, wrapped: None, ..record }.encode();
    inode.change_extras(|extras| extras.xattrs.insert(KEY_XATTR.into(), record));
}

/// Refuses a command that would break an invariant of this module.
pub(super) fn check_keys(namespace: &Namespace, op: &Op) -> Result<(), Refusal> {
    if !namespace.rules().has_keys() {
        return Ok(());
    }
    let check_move = |from: FileId, name: &str, to: FileId| match namespace.entry(from, name) {
        Ok(Some(file)) if from != to => check_entry(namespace, file, Some(from), to),
        _ => Ok(()),
    };
    match op {
        Op::SetXattr { file, name, value, .. } if name == KEY_XATTR => {
            check_record(namespace, *file, Some(value))
        }
        Op::RemoveXattr { file, name } if name == KEY_XATTR => check_record(namespace, *file, None),
        Op::Clone { file, parent, .. } => check_entry(namespace, *file, None, *parent),
        Op::Rename { from_parent, from_name, to_parent, to_name, exchange, .. } => {
            check_move(*from_parent, from_name, *to_parent)?;
            if *exchange { check_move(*to_parent, to_name, *from_parent) } else { Ok(()) }
        }
        // The holder makes files without asking.
        Op::Delegate { directory, .. } if key_for_new_files(namespace, *directory).is_some() => {
            refuse(Status::Busy, "the directory is encrypted")
        }
        Op::Trash(op) => match &**op {
            TrashOp::Restore(entries) => entries.iter().try_for_each(|(file, directory, _)| {
                // What is still in a removed directory is checked by itself.
                match namespace.is_directory(*file) {
                    true => Ok(()),
                    false => check_entry(namespace, *file, namespace.trash().anchor_of(*file), *directory),
                }
            }),
            _ => Ok(()),
        },
        Op::Posix(change) => match **change {
            PosixChange::Link { file, parent, .. } => check_entry(namespace, file, None, parent),
            // The client copies the bytes instead.
            PosixChange::ShareChunks { from, to, .. }
                if namespace.inode(from).ok().and_then(salt_of)
                    != namespace.inode(to).ok().and_then(salt_of) =>
            {
                refuse(Status::NotSupported, "the files have different keys")
            }
            _ => Ok(()),
        },
        _ => Ok(()),
    }
}

fn check_record(namespace: &Namespace, file: FileId, value: Option<&Vec<u8>>) -> Result<(), Refusal> {
    let kind = namespace.inode(file)?.kind();
    let fits =
        |record: KeyRecord| kind == if record.salt.is_some() { FileKind::File } else { FileKind::Directory };
    if value.is_some_and(|value| !KeyRecord::decode(value).is_some_and(fits)) {
        return refuse(Status::InvalidArgument, "this is no key record of such a file");
    }
    match kind == FileKind::Directory || is_staged(namespace, file) {
        true => Ok(()),
        false => {
            refuse(Status::NotPermitted, "a file's key can't change: 'clone --key' makes a copy with another")
        }
    }
}

/// Whether a file or directory may get a name in `to`. `from`: the directory in which it loses one.
fn check_entry(namespace: &Namespace, file: FileId, from: Option<FileId>, to: FileId) -> Result<(), Refusal> {
    let Some((top, wanted)) = key_for_new_files(namespace, to) else { return Ok(()) };
    let is_within =
        from.and_then(|from| key_for_new_files(namespace, from)).is_some_and(|(other, _)| other == top);
    let own = key_of(namespace, file).filter(|(owner, _)| *owner == file || !is_staged(namespace, file));
    let fits = match namespace.inode(file)?.kind() {
        FileKind::File => own.is_some_and(|(_, record)| record.name == wanted.name),
        FileKind::Directory => {
            namespace.directory(file)? == 0
                || own.is_some_and(|(owner, record)| owner == file || record.name == wanted.name)
        }
        FileKind::Symlink | FileKind::Special(_) => true,
    };
    if is_within || fits { Ok(()) } else { Err(foreign_data(&wanted)) }
}

pub(in crate::state) fn rewrap(
    namespace: &mut Namespace,
    records: &[(FileId, Vec<u8>)],
) -> Result<MdsReply, Refusal> {
    if records.len() > MAX_KEY_RECORDS {
        return refuse(Status::InvalidArgument, format!("at most {MAX_KEY_RECORDS} records at once"));
    }
    for (file, value) in records {
        let identity = |record: KeyRecord| (record.name, record.salt);
        if let (Ok(inode), Some(new)) = (namespace.inode_mut(*file), KeyRecord::decode(value))
            && record_of(inode).map(identity) == Some(identity(new))
        {
            inode.change_extras(|extras| extras.xattrs.insert(KEY_XATTR.into(), value.clone()));
        }
    }
    Ok(MdsReply::Done)
}
