//! Changes of names and sizes.
//!
//! Mounts, and the drivers that work on them, change ordinary files all the time. So a session's change counts only if it
//! concerns a volume. Commands have no session, and all their changes count.

use crate::state::audit::change::{Change, Name, PURGE, Place, Proof, RENAME, file_at};
use crate::state::namespace::Body;
use crate::state::{State, TrashOp, queries};
use wire::FileId;
use wire::mds_api::{FileKind, MAX_TRASH_BATCH, MIN_VOLUME_BYTES, NameChange, is_volume, is_volume_size};

/// A session's rename of a directory counts if a volume is among so many files below it, or if there are more.
const MAX_SEARCHED_FILES: usize = 64;
/// The directory of a volume or snapshot of the CSI driver has this extended attribute.
const CSI_RECORD: &str = "user.csi.record";

/// Whether a name alone tells of a guest's disk. A qcow2 image gets its size by writes, and Proxmox VE keeps the disk of a
/// container in a directory.
pub(super) fn is_disk_name(name: &str) -> bool {
    name.ends_with(".qcow2") || name.ends_with(".subvol")
}

pub(super) struct Names<'a> {
    pub state: &'a State,
    pub is_of_session: bool,
}

impl Names<'_> {
    pub(super) fn create(&self, name: Name, kind: FileKind) -> Option<Change> {
        let counts = (!self.is_of_session || is_disk_name(name.1)) && self.file_at(name).is_none();
        let action = if kind == FileKind::Directory { "create-directory" } else { "create" };
        counts.then(|| Change::at(action, self.place(name)).proven_by(Proof::Created))
    }

    pub(super) fn delete(&self, name: Name, proof: Proof) -> Option<Change> {
        let file = self.file_at(name).filter(|file| self.counts(*file, name.1))?;
        Some(Change::deletion(file, self.place(name)).may_have_been(self.size_of(file)).proven_by(proof))
    }

    pub(super) fn rename(&self, from: Name, to: Name, is_exchange: bool) -> Vec<Change> {
        if self.file_at(from) == self.file_at(to) {
            return Vec::new();
        }
        let changes = match is_exchange {
            true => [self.move_name(from, to), self.move_name(to, from)],
            false => [self.delete(to, Proof::Reply), self.move_name(from, to)],
        };
        changes.into_iter().flatten().collect()
    }

    fn move_name(&self, from: Name, to: Name) -> Option<Change> {
        let file =
            self.file_at(from).filter(|file| self.counts(*file, from.1) || self.is_volume(*file, to.1))?;
        let is_directory = self.state.namespace().is_directory(file);
        // An import, a restore or a stream publishes its result.
        if queries::is_staged(self.state.namespace(), from.0) {
            let action = if is_directory { "create-directory" } else { "create" };
            let change =
                Change::at(action, Place::of_entry(self.state, to, Some(file))).recursive(is_directory);
            return Some(self.size_of(file).into_iter().fold(change, Change::becomes));
        }
        Some(Change::at(RENAME, self.place(from)).to(self.place(to)).recursive(is_directory))
    }

    pub(super) fn enter(&self, directory: FileId, changes: &[NameChange]) -> Vec<Change> {
        let describe = |change: &NameChange| match change {
            NameChange::Remove { name } => self.delete((directory, name), Proof::Entered(name.clone())),
            NameChange::Add(new) => {
                let size_bytes = new.lease.size_bytes.max(self.size_of(new.lease.file)).unwrap_or(0);
                (is_disk_name(&new.name) || is_volume(&new.name, size_bytes, |_| false)).then(|| {
                    let place = Place::of_entry(self.state, (directory, &new.name), Some(new.lease.file));
                    Change::at("create", place)
                        .becomes(size_bytes)
                        .proven_by(Proof::Entered(new.name.clone()))
                })
            }
        };
        changes.iter().filter_map(describe).collect()
    }

    pub(super) fn copy(&self, action: &'static str, file: FileId, to: Name) -> Option<Change> {
        self.counts(file, to.1)
            .then(|| Change::on(self.state, action, file).to(self.place(to)).proven_by(Proof::Created))
    }

    pub(super) fn resize(&self, file: FileId, new: u64) -> Option<Change> {
        let namespace = self.state.namespace();
        let old = self.size_of(file).filter(|old| *old != new)?;
        // Finding the name may take a search of the directory.
        let may_be_volume =
            old >= MIN_VOLUME_BYTES && new < old || is_volume_size(old) || is_volume_size(new);
        if !may_be_volume || !queries::is_live_file(namespace, file) {
            return None;
        }
        let name = namespace.name_of(file);
        let counts = self.is_volume(file, &name) || is_volume(&name, new, |_| false);
        counts.then(|| Change::resize(Place::of(self.state, file), old, new))
    }

    pub(super) fn trash(&self, op: &TrashOp) -> Vec<Change> {
        let trash = self.state.namespace().trash();
        let (action, files): (_, Vec<(FileId, Option<Name>)>) = match op {
            TrashOp::Restore(entries) => {
                let batch = entries.iter().take(MAX_TRASH_BATCH);
                ("restore", batch.map(|(file, to, name)| (*file, Some((*to, &**name)))).collect())
            }
            TrashOp::Purge(files) => {
                (PURGE, files.iter().take(MAX_TRASH_BATCH).map(|file| (*file, None)).collect())
            }
            TrashOp::Expire { .. } => return Vec::new(),
        };
        let files = files.into_iter().filter_map(|(file, to)| Some((file, trash.get(file)?, to)));
        let (volumes, others): (Vec<_>, Vec<_>) =
            files.partition(|(file, removed, _)| self.is_volume(*file, &removed.name));
        // The first of the other files stands for all of them.
        let more = others.len().saturating_sub(1);
        let first = others.into_iter().take(1).map(|file| (file, more));
        let files = volumes.into_iter().map(|file| (file, 0)).chain(first);
        let changes = files.map(|((file, removed, to), more)| {
            let place =
                Place::of_entry(self.state, to.unwrap_or((removed.directory, &removed.name)), Some(file));
            let place = Place { path: wire::mds_api::shown_in_trash(&place.path), ..place };
            let change = Change::at(action, place).proven_by(Proof::LeftTrash(file));
            if more > 0 { change.named(format!("and {more} more")) } else { change }
        });
        changes.collect()
    }

    fn place(&self, name: Name) -> Place {
        Place::of_name(self.state, name)
    }

    fn file_at(&self, name: Name) -> Option<FileId> {
        file_at(self.state, name)
    }

    /// `None` unless it is a regular file.
    fn size_of(&self, file: FileId) -> Option<u64> {
        let Body::File { size_bytes, .. } = self.state.namespace().get(file)?.body else { return None };
        Some(size_bytes)
    }

    fn is_volume(&self, file: FileId, name: &str) -> bool {
        let has_xattr = |xattr: &str| self.state.namespace().has_xattr(file, xattr);
        self.size_of(file).is_some_and(|size_bytes| is_volume(name, size_bytes, has_xattr))
    }

    /// Whether a change of this file's name counts.
    fn counts(&self, file: FileId, name: &str) -> bool {
        let namespace = self.state.namespace();
        let is_managed = |file, name: &str| {
            is_disk_name(name)
                || self.is_volume(file, name)
                || namespace.properties().has_any(file)
                || namespace.has_xattr(file, CSI_RECORD)
        };
        if !self.is_of_session || is_managed(file, name) {
            return true;
        }
        if !namespace.is_directory(file) {
            // A volume that was truncated no longer looks like one.
            return self.state.audit().mentions(file);
        }
        namespace.files_within(file, MAX_SEARCHED_FILES).is_none_or(|files| {
            let mut entries = files.into_iter().flat_map(|directory| namespace.entries(directory, ""));
            entries.any(|(name, file)| is_managed(file, name))
        })
    }
}
