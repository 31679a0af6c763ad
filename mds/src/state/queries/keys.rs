//! Which key a file or directory has, and which of them have a key (docs/internals/encryption.md).

use super::mirrors::is_staging;
use crate::state::State;
use crate::state::answer::Refusal;
use crate::state::namespace::{Inode, Namespace};
use wire::encryption::{KEY_XATTR, KeyRecord, Salt};
use wire::mds_api::{KeyUser, KeyUsers, MAX_KEY_RECORDS};
use wire::{FileId, ROOT, Status};

/// The inodes that one page of [`key_users`] looks at.
const INODES_PER_PAGE: usize = 100_000;
/// Finding a path reads the directories on it.
const PATHS_PER_PAGE: usize = 8;

pub(in crate::state) fn record_of(inode: &Inode) -> Option<KeyRecord> {
    KeyRecord::decode(inode.xattr(KEY_XATTR)?)
}

pub(in crate::state) fn salt_of(inode: &Inode) -> Option<Salt> {
    record_of(inode)?.salt
}

/// The record of a file; for a directory the nearest one at or above it. Also whose it is.
pub fn key_of(namespace: &Namespace, file: FileId) -> Option<(FileId, KeyRecord)> {
    if !namespace.rules().has_keys() {
        return None;
    }
    let own = |at: FileId| Some((at, record_of(namespace.get(at)?)?));
    if namespace.is_directory(file) { namespace.upwards(file).find_map(own) } else { own(file) }
}

/// The key of new files in a directory. A receiver gives those in its staging directory the keys of their originals.
pub(in crate::state) fn key_for_new_files(
    namespace: &Namespace,
    directory: FileId,
) -> Option<(FileId, KeyRecord)> {
    key_of(namespace, directory).filter(|_| !is_staged(namespace, directory))
}

pub(in crate::state) fn is_staged(namespace: &Namespace, file: FileId) -> bool {
    namespace.upwards(file).any(|above| is_staging(namespace, above))
}

/// Refuses to roll an encrypted file or tree back to a snapshot that is plain.
pub fn check_rollback_keys(state: &State, file: FileId, to: FileId) -> Result<(), Refusal> {
    match key_for_new_files(state.namespace(), file) {
        Some((_, wanted)) if key_of(state.namespace(), to).is_none() => Err(foreign_data(&wanted)),
        _ => Ok(()),
    }
}

/// A page of those that the requester `sees`. Paths begin at its `root`.
pub fn key_users(
    state: &State,
    (name, after, paths): (Option<&str>, FileId, u32),
    root: FileId,
    sees: impl Fn(FileId) -> bool,
) -> KeyUsers {
    let above = if root == ROOT { String::new() } else { state.namespace().unmasked_path_of(root) };
    let limit = if paths > 0 { PATHS_PER_PAGE.min(paths as usize) } else { MAX_KEY_RECORDS };
    let mut users = Vec::new();
    let mut last = after;
    for (seen, (file, inode)) in state.namespace().inodes_from(FileId(after.0.saturating_add(1))).enumerate()
    {
        if seen == INODES_PER_PAGE || users.len() == limit {
            return KeyUsers { users, next: Some(last) };
        }
        last = file;
        let Some(record) = record_of(inode).filter(|record| name.is_none_or(|name| record.name == name))
        else {
            continue;
        };
        if state.namespace().inode(file).is_err() || !sees(file) {
            continue;
        }
        let path = match paths {
            0 => String::new(),
            _ if !inode.is_named(file) => format!("(removed file {file})"),
            _ if file == root => "/".into(),
            _ => state.namespace().unmasked_path_of(file).strip_prefix(&above).unwrap_or("…").into(),
        };
        let size_bytes = if record.salt.is_some() { inode.attr(file).size_bytes } else { 0 };
        let record = record.encode();
        let is_in_snapshot = state.snapshots().is_frozen(file);
        users.push(KeyUser { file, record, size_bytes, is_in_snapshot, path });
    }
    KeyUsers { users, next: None }
}

pub(in crate::state) fn foreign_data(wanted: &KeyRecord) -> Refusal {
    let name = &wanted.name;
    let detail = format!(
        "the destination is encrypted with the key '{name}', and the source is not: copy it, as 'clone --key {name}' does"
    );
    Refusal { status: Status::CrossDevice, detail }
}
