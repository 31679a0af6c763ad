//! The trash (docs/admin-guide/trash.md). An entry is an inode without a name, like a file that was removed while open,
//! which a record here keeps in existence. The record names the directory that it was removed from, so its path follows
//! renames, and the rights of that directory cover it.
//!
//! Invariants:
//! - each record has its inode;
//! - a removed directory stays longer than all that was removed from it, whatever its own property says;
//! - `by_expiry`, `by_directory` and `used_bytes` follow from `records`.

use crate::state::format::{Block, Order, ROWS, Sections, of_map};
use crate::state::verify::Report;
use base::cow::{CowMap, CowSet};
use rkyv::{Archive, Deserialize, Serialize};
use wire::FileId;
use wire::mds_api::TrashTotals;

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) struct Trashed {
    pub directory: FileId,
    pub name: String,
    pub removed_ms: u64,
    pub expires_ms: u64,
    pub used_bytes: u64,
}

/// The terms of an entry that uses up no quota.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::state) struct OutsideQuota {
    /// The property `trash` has given it its time.
    pub has_set_time: bool,
    /// It is a volume from a deleted snapshot.
    pub is_of_snapshot: bool,
}

impl OutsideQuota {
    pub(super) fn row(self) -> &'static str {
        match (self.has_set_time, self.is_of_snapshot) {
            (false, false) => "",
            (true, false) => "timed",
            (false, true) => "snapshot",
            (true, true) => "timed snapshot",
        }
    }

    pub(super) fn from_row(row: &str) -> OutsideQuota {
        OutsideQuota { has_set_time: row.starts_with("timed"), is_of_snapshot: row.ends_with("snapshot") }
    }
}

#[derive(Clone, Default)]
pub struct Trash {
    records: CowMap<FileId, Trashed>,
    by_expiry: CowSet<(u64, FileId)>,
    by_directory: CowSet<(FileId, FileId)>,
    used_bytes: u64,
}

impl Trash {
    pub(in crate::state) fn get(&self, file: FileId) -> Option<&Trashed> {
        self.records.get(&file)
    }

    pub fn contains(&self, file: FileId) -> bool {
        self.records.contains_key(&file)
    }

    /// For an entry of the trash: the nearest directory above it that is not.
    pub(in crate::state) fn anchor_of(&self, file: FileId) -> Option<FileId> {
        let above = |at: &FileId| self.records.get(at).map(|record| record.directory);
        std::iter::successors(above(&file), above).last()
    }

    /// The entries that expire up to this time, the earliest first, with the times of their removal and expiry.
    pub fn due_at(&self, now_ms: u64) -> impl Iterator<Item = (FileId, u64, u64)> {
        let due = self.by_expiry.range(..=(now_ms, FileId(u64::MAX)));
        due.map(|&(expires_ms, file)| (file, self.records[&file].removed_ms, expires_ms))
    }

    #[cfg(test)]
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.by_expiry.get_min().is_some_and(|(expires_ms, _)| *expires_ms <= now_ms)
    }

    /// The entry that expires first, behind the time at which it does.
    pub(in crate::state) fn first_to_expire(&self) -> Option<(u64, FileId)> {
        self.by_expiry.get_min().copied()
    }

    /// The entries from this one on, in the order in which they expire.
    pub fn expiring_from(&self, first: (u64, FileId)) -> impl Iterator<Item = (u64, FileId)> {
        self.by_expiry.range(first..).copied()
    }

    pub fn used_bytes_of(&self, file: FileId) -> u64 {
        self.get(file).map_or(0, |record| record.used_bytes)
    }

    pub(in crate::state) fn after(&self, file: FileId) -> impl Iterator<Item = (&FileId, &Trashed)> {
        self.records.range(FileId(file.0.saturating_add(1))..)
    }

    /// Those with ids above `after`, in order.
    pub(in crate::state) fn files_removed_from(
        &self,
        directory: FileId,
        after: FileId,
    ) -> impl Iterator<Item = FileId> {
        let rows = self.by_directory.range((directory, FileId(after.0 + 1))..=(directory, FileId(u64::MAX)));
        rows.map(|(_, file)| *file)
    }

    pub(in crate::state) fn removed_from(&self, directory: FileId) -> impl Iterator<Item = &Trashed> {
        self.files_removed_from(directory, FileId(0)).map(|file| &self.records[&file])
    }

    pub fn has_entries_from(&self, directory: FileId) -> bool {
        self.removed_from(directory).next().is_some()
    }

    pub fn totals(&self) -> TrashTotals {
        TrashTotals { files: self.records.len() as u64, used_bytes: self.used_bytes }
    }

    pub(in crate::state) fn insert(&mut self, file: FileId, record: Trashed) {
        self.remove(file);
        self.by_expiry.insert((record.expires_ms, file));
        self.by_directory.insert((record.directory, file));
        self.used_bytes = self.used_bytes.wrapping_add(record.used_bytes);
        self.records.insert(file, record);
    }

    pub(in crate::state) fn remove(&mut self, file: FileId) -> Option<Trashed> {
        let record = self.records.remove(&file)?;
        self.by_expiry.remove(&(record.expires_ms, file));
        self.by_directory.remove(&(record.directory, file));
        self.used_bytes = self.used_bytes.wrapping_sub(record.used_bytes);
        Some(record)
    }

    pub(super) fn write(self, sections: &mut Sections) {
        sections.add(
            Order::Trash,
            of_map(self.records, ROWS, |file, record| (*file, record.clone()), Block::Trash),
        );
    }

    pub(super) fn verify(&self, report: &mut Report) {
        let mut rebuilt = Trash::default();
        self.records.iter().for_each(|(file, record)| rebuilt.insert(*file, record.clone()));
        let rule = "the indexes and the size of the trash follow from its entries";
        report.compare(rule, &self.by_expiry, &rebuilt.by_expiry);
        report.compare(rule, &self.by_directory, &rebuilt.by_directory);
        report.compare(rule, [self.used_bytes], [rebuilt.used_bytes]);
    }
}
