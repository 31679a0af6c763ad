//! The key records of encrypted files and directories (docs/internals/encryption.md). A record is the extended attribute
//! [`KEY_XATTR`], so it follows the data into clones, snapshots, rollbacks and the trash.
//!
//! Invariants:
//! - a regular file that is created below a directory with a record gets one, with a salt that no other has had;
//! - no file that is plain, or has a key of another name, gets a name there, unless it has one in that tree already;
//! - outside staging directories, no request gives a file another data key;
//! - files with different data keys share no chunk.

use super::answer::{Refusal, refuse};
use super::data::Inode;
use super::{Op, State, TrashOp};
use wire::encryption::{KEY_XATTR, KeyRecord, Salt};
use wire::mds_api::{FileKind, KeyUser, KeyUsers, MAX_KEY_RECORDS, MdsReply, PosixChange};
use wire::{Feature, FileId, ROOT, Status};

/// The inodes that one page of [`State::key_users`] looks at.
const INODES_PER_PAGE: usize = 100_000;
/// Finding a path reads the directories on it.
const PATHS_PER_PAGE: usize = 8;

pub(super) fn record_of(inode: &Inode) -> Option<KeyRecord> {
    KeyRecord::decode(inode.xattr(KEY_XATTR)?)
}

pub(super) fn salt_of(inode: &Inode) -> Option<Salt> {
    record_of(inode)?.salt
}

impl State {
    /// The record of a file; for a directory the nearest one at or above it. Also whose it is.
    pub fn key_of(&self, file: FileId) -> Option<(FileId, KeyRecord)> {
        if !self.level().has(Feature::Encryption) {
            return None;
        }
        let own = |at: FileId| Some((at, record_of(self.data.inodes.get(at)?)?));
        if self.is_directory(file) { self.upwards(file).find_map(own) } else { own(file) }
    }

    /// The key of new files in a directory. A receiver gives those in its staging directory the keys of their originals.
    pub fn key_for_new_files(&self, directory: FileId) -> Option<(FileId, KeyRecord)> {
        self.key_of(directory).filter(|_| !self.is_staged(directory))
    }

    fn is_staged(&self, file: FileId) -> bool {
        self.upwards(file).any(|above| self.is_staging(above))
    }

    /// Gives the inode that is about to become `file` the key of its directory.
    pub(super) fn inherit_key(&self, directory: FileId, file: FileId, inode: &mut Inode, now: i64) {
        let key = (inode.kind() == FileKind::File).then(|| self.key_for_new_files(directory)).flatten();
        let Some((_, record)) = key else { return };
        // A recovery may use file numbers again, and gives the cluster a new identity.
        let cluster = self.stamp().id.map_or([0; 16], |id| id.0);
        let salt = [&cluster[..], &file.0.to_le_bytes(), &now.to_le_bytes()].concat().try_into().ok();
        let record = KeyRecord { salt, wrapped: None, ..record }.encode();
        inode.change_extras(|extras| extras.xattrs.insert(KEY_XATTR.into(), record));
    }

    /// Refuses a command that would break an invariant of this module.
    pub(super) fn check_keys(&self, op: &Op) -> Result<(), Refusal> {
        if !self.level().has(Feature::Encryption) {
            return Ok(());
        }
        let check_move = |from: FileId, name: &str, to: FileId| match self.entry(from, name) {
            Ok(Some(file)) if from != to => self.check_entry(file, Some(from), to),
            _ => Ok(()),
        };
        match op {
            Op::SetXattr { file, name, value, .. } if name == KEY_XATTR => {
                self.check_record(*file, Some(value))
            }
            Op::RemoveXattr { file, name } if name == KEY_XATTR => self.check_record(*file, None),
            Op::Clone { file, parent, .. } => self.check_entry(*file, None, *parent),
            Op::Rename { from_parent, from_name, to_parent, to_name, exchange, .. } => {
                check_move(*from_parent, from_name, *to_parent)?;
                if *exchange { check_move(*to_parent, to_name, *from_parent) } else { Ok(()) }
            }
            // The holder makes files without asking.
            Op::Delegate { directory, .. } if self.key_for_new_files(*directory).is_some() => {
                refuse(Status::Busy, "the directory is encrypted")
            }
            Op::Trash(op) => match &**op {
                TrashOp::Restore(entries) => entries.iter().try_for_each(|(file, directory, _)| {
                    // What is still in a removed directory is checked by itself.
                    match self.is_directory(*file) {
                        true => Ok(()),
                        false => self.check_entry(*file, self.trash_anchor(*file), *directory),
                    }
                }),
                _ => Ok(()),
            },
            Op::Posix(change) => match **change {
                PosixChange::Link { file, parent, .. } => self.check_entry(file, None, parent),
                // The client copies the bytes instead.
                PosixChange::ShareChunks { from, to, .. }
                    if self.inode(from).ok().and_then(salt_of) != self.inode(to).ok().and_then(salt_of) =>
                {
                    refuse(Status::NotSupported, "the files have different keys")
                }
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }

    fn check_record(&self, file: FileId, value: Option<&Vec<u8>>) -> Result<(), Refusal> {
        let kind = self.inode(file)?.kind();
        let fits = |record: KeyRecord| {
            kind == if record.salt.is_some() { FileKind::File } else { FileKind::Directory }
        };
        if value.is_some_and(|value| !KeyRecord::decode(value).is_some_and(fits)) {
            return refuse(Status::InvalidArgument, "this is no key record of such a file");
        }
        match kind == FileKind::Directory || self.is_staged(file) {
            true => Ok(()),
            false => refuse(
                Status::NotPermitted,
                "a file's key can't change: 'clone --key' makes a copy with another",
            ),
        }
    }

    /// Whether a file or directory may get a name in `to`. `from`: the directory in which it loses one.
    fn check_entry(&self, file: FileId, from: Option<FileId>, to: FileId) -> Result<(), Refusal> {
        let Some((top, wanted)) = self.key_for_new_files(to) else { return Ok(()) };
        let is_within =
            from.and_then(|from| self.key_for_new_files(from)).is_some_and(|(other, _)| other == top);
        let own = self.key_of(file).filter(|(owner, _)| *owner == file || !self.is_staged(file));
        let fits = match self.inode(file)?.kind() {
            FileKind::File => own.is_some_and(|(_, record)| record.name == wanted.name),
            FileKind::Directory => {
                self.directory(file)? == 0
                    || own.is_some_and(|(owner, record)| owner == file || record.name == wanted.name)
            }
            FileKind::Symlink | FileKind::Special(_) => true,
        };
        if is_within || fits { Ok(()) } else { Err(foreign_data(&wanted)) }
    }

    /// Refuses to roll an encrypted file or tree back to a snapshot that is plain.
    pub fn check_rollback_keys(&self, file: FileId, to: FileId) -> Result<(), Refusal> {
        match self.key_for_new_files(file) {
            Some((_, wanted)) if self.key_of(to).is_none() => Err(foreign_data(&wanted)),
            _ => Ok(()),
        }
    }

    pub(super) fn rewrap(&mut self, records: &[(FileId, Vec<u8>)]) -> Result<MdsReply, Refusal> {
        if records.len() > MAX_KEY_RECORDS {
            return refuse(Status::InvalidArgument, format!("at most {MAX_KEY_RECORDS} records at once"));
        }
        for (file, value) in records {
            let identity = |record: KeyRecord| (record.name, record.salt);
            if let (Ok(inode), Some(new)) = (self.inode_mut(*file), KeyRecord::decode(value))
                && record_of(inode).map(identity) == Some(identity(new))
            {
                inode.change_extras(|extras| extras.xattrs.insert(KEY_XATTR.into(), value.clone()));
            }
        }
        Ok(MdsReply::Done)
    }

    /// A page of those that the asker `sees`. Paths begin at its `root`.
    pub fn key_users(
        &self,
        (name, after, paths): (Option<&str>, FileId, u32),
        root: FileId,
        sees: impl Fn(FileId) -> bool,
    ) -> KeyUsers {
        let above = if root == ROOT { String::new() } else { self.unmasked_path_of(root) };
        let limit = if paths > 0 { PATHS_PER_PAGE.min(paths as usize) } else { MAX_KEY_RECORDS };
        let (mut users, mut last) = (Vec::new(), after);
        for (seen, (file, inode)) in self.data.inodes.range(FileId(after.0.saturating_add(1))).enumerate() {
            if seen == INODES_PER_PAGE || users.len() == limit {
                return KeyUsers { users, next: Some(last) };
            }
            last = file;
            let Some(record) = record_of(inode).filter(|record| name.is_none_or(|name| record.name == name))
            else {
                continue;
            };
            if self.inode(file).is_err() || !sees(file) {
                continue;
            }
            let path = match paths {
                0 => String::new(),
                _ if !inode.is_named(file) => format!("(removed file {file})"),
                _ if file == root => "/".into(),
                _ => self.unmasked_path_of(file).strip_prefix(&above).unwrap_or("…").into(),
            };
            let size_bytes = if record.salt.is_some() { inode.attr(file).size_bytes } else { 0 };
            let (record, is_in_snapshot) = (record.encode(), self.is_frozen(file));
            users.push(KeyUser { file, record, size_bytes, is_in_snapshot, path });
        }
        KeyUsers { users, next: None }
    }
}

fn foreign_data(wanted: &KeyRecord) -> Refusal {
    let name = &wanted.name;
    let detail = format!(
        "the destination is encrypted with the key '{name}', and the source is not: copy it, as 'clone --key {name}' does"
    );
    Refusal { status: Status::CrossDevice, detail }
}
