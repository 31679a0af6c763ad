//! The trash: former volumes, and all that was removed below a directory with the property [`crate::property::TRASH`].

use super::FileKind;
use crate::FileId;
use rkyv::{Archive, Deserialize, Serialize};

/// Entries in one Restore or Purge.
pub const MAX_TRASH_BATCH: usize = 1000;
/// Begins the path of an entry whose directory is neither in the cluster nor in the trash.
pub const LOST_DIRECTORY: &str = "/?";
/// Stands between the names of a volume and of its deleted snapshot in the path of an entry. No file has such a path, and it
/// lies below that of the volume.
pub const SNAPSHOT_SEPARATOR: &str = "//";

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum TrashRequest {
    /// Answered by Trash, with the totals and no entries.
    Totals,
    /// Entries above `after` that were removed within `root`, and lie on `path` or below it. Paths begin at `root`, and
    /// have no `/` at their ends, so that its own is empty. Answered by Trash, without totals.
    List { root: FileId, path: String, after: FileId },
    /// Gives entries names, in order, and stops at the first that can't have its name. Answered by Done.
    Restore(Vec<Restored>),
    /// Deletes entries for good, in order. A directory stays while the trash has entries that were removed from it.
    /// Answered by Done.
    Purge(Vec<FileId>),
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Restored {
    pub file: FileId,
    pub directory: FileId,
    pub name: String,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct TrashPage {
    pub entries: Vec<TrashEntry>,
    /// The `after` of the next page, unless this is the last.
    pub next: Option<FileId>,
    pub totals: TrashTotals,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize, serde::Serialize)]
pub struct TrashTotals {
    /// With directories.
    pub files: u64,
    /// Without replicas, as `du` has counted them.
    pub used_bytes: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct TrashEntry {
    pub file: FileId,
    /// The directory that it was removed from, which may be in the trash too.
    pub directory: FileId,
    /// The present path of that directory, and its own last name.
    pub path: String,
    pub kind: FileKind,
    pub size_bytes: u64,
    pub used_bytes: u64,
    pub removed_ms: u64,
    pub expires_ms: u64,
}

impl TrashEntry {
    /// If it is a volume from a deleted snapshot: the volume's path, and the snapshot's name.
    pub fn snapshot(&self) -> Option<(&str, &str)> {
        self.path.rsplit_once(SNAPSHOT_SEPARATOR)
    }
}

/// The path or name of an entry as users write it.
pub fn shown_in_trash(path: &str) -> String {
    path.replace(SNAPSHOT_SEPARATOR, "@")
}

/// Whether `path` is `top` or lies below it.
pub fn lies_below(path: &str, top: &str) -> bool {
    path.strip_prefix(top).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
