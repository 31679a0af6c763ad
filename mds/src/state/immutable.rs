//! Immutable files and directories (`chattr +i`). The flag is in a table of its own, so clones don't inherit it.
//!
//! Invariants:
//! - no command changes an immutable file's data, attributes or names, or the names in an immutable directory. The
//!   cluster's own attributes, such as replicas, can change;
//! - only the client that has set the flag can still hold a write lease from before, and it opens the file no more.

use super::answer::{Refusal, refuse};
use super::{Op, State};
use wire::mds_api::{FileKind, LeaseMode, MdsReply, PosixChange};
use wire::{ClientId, FileId, Status};

/// In `Data::flags`.
const IMMUTABLE: u8 = 1;

impl State {
    pub fn is_immutable(&self, file: FileId) -> bool {
        self.data.flags.get(&file).is_some_and(|flags| flags & IMMUTABLE != 0)
    }

    pub(super) fn set_immutable(
        &mut self,
        client: ClientId,
        file: FileId,
        is_immutable: bool,
        now: i64,
    ) -> Result<MdsReply, Refusal> {
        if !matches!(self.inode(file)?.kind(), FileKind::File | FileKind::Directory) {
            return refuse(Status::NotSupported, "only files and directories can be immutable");
        }
        if self.is_immutable(file) == is_immutable {
            return self.attr(file).map(MdsReply::Attr);
        }
        if !is_immutable {
            self.data.flags.remove(&file);
        } else if let Some(writer) = self.holders_against(client, file, LeaseMode::Read).next() {
            let host = self.host_of(writer).unwrap_or("a client");
            return refuse(Status::FileBusy, format!("open for writing on {host} (client {writer})"));
        } else {
            self.data.flags.insert(file, IMMUTABLE);
            // A client removes names without asking in a delegated directory, and takes none whose ctime is news to it.
            for directory in self.directories_of(file).collect::<Vec<_>>() {
                self.inode_mut(directory)?.changed(i64::MIN);
            }
        }
        self.inode_mut(file)?.changed(now);
        self.attr(file).map(MdsReply::Attr)
    }

    /// Refuses a command that would change something immutable.
    pub(super) fn check_mutable(&self, client: ClientId, op: &Op) -> Result<(), Refusal> {
        if self.data.flags.is_empty() {
            return Ok(());
        }
        let named = |parent: &FileId, name: &str| self.entry(*parent, name).ok().flatten();
        let changed: &[Option<FileId>] = match op {
            // The holder renews its lease after a clone.
            Op::Open { file, mode: LeaseMode::Write, .. } if !self.writes(client, *file) => &[Some(*file)],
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
            Op::Rename { from_parent, from_name, to_parent, to_name, .. } => &[
                Some(*from_parent),
                Some(*to_parent),
                named(from_parent, from_name),
                named(to_parent, to_name),
            ],
            Op::Posix(change) => match &**change {
                PosixChange::Link { file, parent, .. } => &[Some(*file), Some(*parent)],
                PosixChange::CreateUnnamed { parent: file, .. }
                | PosixChange::ShareChunks { to: file, .. } => &[Some(*file)],
                // A whiteout is checked as the rename that it runs.
                PosixChange::RenameWhiteout { .. }
                | PosixChange::SetImmutable { .. }
                | PosixChange::SetFill { .. } => &[],
            },
            _ => &[],
        };
        changed.iter().flatten().try_for_each(|file| self.check_not_immutable(*file))
    }

    /// Refuses to change a whole tree that has something immutable.
    pub(super) fn check_none_immutable(&self, top: FileId) -> Result<(), Refusal> {
        match self.data.flags.keys().find(|file| self.lies_in(**file, top)) {
            Some(file) => {
                let why = format!("{} is immutable: see chattr -i", self.path_below(*file, top));
                refuse(Status::NotPermitted, why)
            }
            None => Ok(()),
        }
    }

    pub(super) fn check_not_immutable(&self, file: FileId) -> Result<(), Refusal> {
        match self.is_immutable(file) {
            true => refuse(Status::NotPermitted, "the file or its directory is immutable: see chattr -i"),
            false => Ok(()),
        }
    }
}
