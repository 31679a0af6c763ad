//! The disks whose former contents a file has from the trash. Salvage may show it their bases, as it may show them to their
//! snapshots (docs/internals/damage.md). Each is a row of the properties.
//!
//! In the trash such a file is a version of its disk. Once restored it is a disk of its own, perhaps of another user, so
//! only the bases from before that moment remain its own.

use super::Namespace;
use wire::{ChunkId, FileId};

/// The name of a row goes on with the disk. Its value is the first base that is foreign to the file.
const PREFIX: &str = "former-disk:";
const NO_END: u64 = u64::MAX;
/// Each cycle of a truncation and a restore adds a row. The oldest are forgotten.
const MOST_DISKS: usize = 8;

fn row(disk: FileId) -> String {
    format!("{PREFIX}{:016x}", disk.0)
}

impl Namespace {
    /// The oldest first, each with the end of its bases.
    fn former_disks(&self, file: FileId) -> Vec<(FileId, u64)> {
        let rows = self.properties.has_any(file).then(|| self.properties.of(file));
        let parse = |(name, end): (&str, &str)| {
            Some((FileId(u64::from_str_radix(name.strip_prefix(PREFIX)?, 16).ok()?), end.parse().ok()?))
        };
        rows.into_iter().flatten().filter_map(parse).collect()
    }

    fn set_former_disk(&mut self, file: FileId, disk: FileId, end: u64) {
        self.properties.set(file, &row(disk), Some(&end.to_string()));
    }

    /// The disk of which an entry of the trash, or a snapshot of one, is a version.
    pub(in crate::state) fn version_of(&self, file: FileId) -> Option<FileId> {
        self.former_disks(file).into_iter().find(|(_, end)| *end == NO_END).map(|(disk, _)| disk)
    }

    /// Whether the file was a version of the disk when the base was sealed.
    pub(in crate::state) fn was_disk_at(&self, file: FileId, disk: FileId, base: ChunkId) -> bool {
        self.former_disks(file).into_iter().any(|(former, end)| former == disk && base.0 < end)
    }

    pub(in crate::state) fn copy_former_disks(&mut self, file: FileId, copy: FileId) {
        for (disk, end) in self.former_disks(file).into_iter().rev().take(MOST_DISKS) {
            self.set_former_disk(copy, disk, end);
        }
    }

    pub(in crate::state) fn begin_version(&mut self, entry: FileId, disk: FileId) {
        self.set_former_disk(entry, disk, NO_END);
    }

    /// The entry is restored. `next_base` is the next id of a chunk or base.
    pub(in crate::state) fn end_version(&mut self, entry: FileId, next_base: ChunkId) {
        if let Some(disk) = self.version_of(entry) {
            self.set_former_disk(entry, disk, next_base.0);
        }
    }
}
