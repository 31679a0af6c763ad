//! Snapshots of files and directories (docs/internals/snapshots.md).

use super::ChunkMap;
use crate::{ChunkId, ClientId, FileId};
use rkyv::{Archive, Deserialize, Serialize};

/// The unlisted entry of a directory that shows its snapshots, and those of its files.
pub const SNAPSHOTS_DIRECTORY: &str = ".snapshots";
/// Snapshots of one file or directory.
pub const MAX_SNAPSHOTS: usize = 1024;

/// The random identity of a snapshot. Its copy in another cluster has the same.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Archive, Serialize, Deserialize)]
pub struct SnapshotId(pub [u8; 16]);

impl std::fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum SnapshotRequest {
    /// Makes the present contents of `source`, which is usually `file`, a snapshot of `file`. The master quiesces the
    /// writers. A repetition with the same `id` finds the snapshot. Answered by List, with the new snapshot alone.
    Create {
        file: FileId,
        source: FileId,
        name: String,
        id: SnapshotId,
        /// `None`: now.
        created_ms: Option<u64>,
    },
    /// Answered by List, in the order of creation.
    List { file: FileId },
    /// Gives `file` the contents of `to`, which is any file or directory in any snapshot. Answered by Done.
    Rollback { client: ClientId, file: FileId, to: FileId },
    /// Deletes it for good. Answered by Done.
    Delete { client: ClientId, file: FileId, id: SnapshotId },
    /// Answered by Origins.
    Origins { files: Vec<FileId> },
    /// The chunks that only the snapshot with this root has, from a file and an index in it on. Answered by Unshared.
    Unshared { root: FileId, from: (FileId, u32) },
    /// The chunks of a file from an index on, and what they stem from. Answered by Lineage.
    Lineage { file: FileId, first: u32 },
    /// The snapshots of `top` and of all that lies below it. Answered by Page.
    ListBelow { top: FileId, after: SnapshotPosition },
    /// Like `Delete`, but the trash keeps the volumes in it.
    Trash { client: ClientId, file: FileId, id: SnapshotId },
}

impl SnapshotRequest {
    /// The session in which it is carried out exactly once.
    pub fn client_mut(&mut self) -> Option<&mut ClientId> {
        match self {
            SnapshotRequest::Rollback { client, .. }
            | SnapshotRequest::Delete { client, .. }
            | SnapshotRequest::Trash { client, .. } => Some(client),
            _ => None,
        }
    }
}

#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub enum SnapshotReply {
    List(Vec<SnapshotInfo>),
    /// For each file in a snapshot, the file that it was taken of.
    Origins(Vec<Option<FileId>>),
    Unshared {
        chunks: Vec<ChunkMap>,
        next: Option<(FileId, u32)>,
    },
    /// `next` is the index with which to go on.
    Lineage {
        chunks: Vec<ChunkLineage>,
        next: Option<u32>,
    },
    Page(Box<SnapshotPage>),
}

/// A place in the list of a tree's snapshots. It stays valid after any change of the tree. The default is the beginning.
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct SnapshotPosition {
    /// As [`ListedSnapshot::path`].
    pub path: String,
    /// The snapshots of this path have been listed up to the one with this root.
    pub root: FileId,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct SnapshotPage {
    /// Depth first in the order of names, and the oldest of each path first. It may be empty although more follow.
    pub snapshots: Vec<ListedSnapshot>,
    /// The `after` of the next request; `None` at the end.
    pub next: Option<SnapshotPosition>,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct ListedSnapshot {
    /// The file or directory whose snapshot it is.
    pub owner: FileId,
    /// Of the owner, below the directory that was asked about and without a leading slash; empty for that itself.
    pub path: String,
    pub info: SnapshotInfo,
    /// The data of its files that no longer exist, as `du` counts it. `None` if it has too many files to look at.
    pub removed_bytes: Option<u64>,
}

/// A chunk of a file, and the chunks with which it may share extents. They are hints, and need not exist any more.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct ChunkLineage {
    pub index: u32,
    pub chunk: ChunkId,
    /// The nearest chunk that it was forked from, or else itself.
    pub parent: ChunkId,
    /// The chunk with which its family began, or else itself.
    pub family: ChunkId,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct SnapshotInfo {
    pub name: String,
    pub id: SnapshotId,
    pub created_ms: u64,
    /// The read-only file or directory.
    pub root: FileId,
    pub is_directory: bool,
    /// Its regular files, and the sum of their sizes.
    pub files: u64,
    pub size_bytes: u64,
    /// The period of the schedule's rule that took it; 0 if a command did.
    pub every_s: u64,
}

/// The replicated state machine calls this, so it must accept the same names in every release.
pub fn check_snapshot_name(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._:+-".contains(c);
    match (1..=128).contains(&name.len()) && name.chars().all(is_allowed) && !matches!(name, "." | "..") {
        true => Ok(()),
        false => Err(format!(
            "'{}' is not a name for a snapshot: use up to 128 letters, digits and any of ._:+-",
            host::input::excerpt(name)
        )),
    }
}
