//! Which live file each frozen inode stands for: its original, or the *successor* that a rollback has put in its place.

use super::Snapshots;
use crate::state::verify::{Report, require};
use base::cow::{CowMap, CowSet};
use std::collections::BTreeSet;
use wire::FileId;

#[derive(Clone, Default)]
pub(super) struct Successors {
    /// By frozen inode. Like an original, a successor may have been deleted.
    rows: CowMap<FileId, FileId>,
    /// Derived: each original and each successor, with its frozen inodes.
    index: CowSet<(FileId, FileId)>,
}

impl Successors {
    pub fn of(&self, frozen: FileId) -> Option<FileId> {
        self.rows.get(&frozen).copied()
    }

    pub fn frozen_of(&self, file: FileId) -> impl Iterator<Item = FileId> {
        self.index.range((file, FileId(0))..=(file, FileId(u64::MAX))).map(|(_, frozen)| *frozen)
    }

    pub fn note_frozen(&mut self, frozen: FileId, origin: FileId) {
        self.index.insert((origin, frozen));
    }

    /// The successor must not be the original: the two would share a row of the index.
    pub fn set(&mut self, frozen: FileId, successor: Option<FileId>) {
        if let Some(former) = self.rows.remove(&frozen) {
            self.index.remove(&(former, frozen));
        }
        if let Some(successor) = successor {
            self.rows.insert(frozen, successor);
            self.index.insert((successor, frozen));
        }
    }

    pub fn forget(&mut self, frozen: FileId, origin: FileId) {
        self.set(frozen, None);
        self.index.remove(&(origin, frozen));
    }

    pub fn into_rows(self) -> CowMap<FileId, FileId> {
        self.rows
    }

    pub fn verify(&self, snapshots: &Snapshots, report: &mut Report) {
        let rows = || self.rows.iter().map(|(frozen, successor)| (*frozen, *successor));
        for (frozen, successor) in rows() {
            let is_right = snapshots.origin_of(frozen).is_some_and(|origin| origin != successor)
                && !snapshots.is_frozen(successor);
            require!(report, is_right, "a successor is a live file in place of an original", "file {frozen}");
        }
        let due: BTreeSet<_> =
            snapshots.frozen_files().chain(rows()).map(|(frozen, file)| (file, frozen)).collect();
        report.compare(
            "the index of frozen inodes follows from originals and successors",
            self.index.iter().copied(),
            due,
        );
    }
}
