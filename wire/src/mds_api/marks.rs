//! Marks on files whose contents are in doubt after a recovery or a salvage (docs/internals/recovery.md, "Marks").

use crate::FileId;
use rkyv::{Archive, Deserialize, Serialize};

/// Files in one request or answer: finding a path takes time in proportion to the size of its directory.
pub const MARKS_PER_PAGE: usize = 200;

/// Why a file is marked: bits, stored by the metadata servers.
pub mod doubt {
    pub const HOLLOW: u8 = 1;
    pub const OVERWRITTEN: u8 = 2;
    pub const MIXED: u8 = 4;
    pub const GROWN: u8 = 8;
    pub const UNCERTAIN: u8 = 16;
    pub const INCOMPLETE: u8 = 32;
    pub const SALVAGED: u8 = 64;

    /// Each bit, its word, and what that means.
    pub const ALL: [(u8, &str, &str); 7] = [
        (
            HOLLOW,
            "hollow",
            "a part reads as zeros: it was deleted, truncated or rolled back later, or never written",
        ),
        (
            OVERWRITTEN,
            "overwritten",
            "another file has written to a chunk that it shared: it may hold that file's data",
        ),
        (MIXED, "mixed", "if it was rolled back later, it has data from both before and after the rollback"),
        (
            GROWN,
            "grown",
            "it had data behind its size, and now ends with that data: its true size may differ",
        ),
        (UNCERTAIN, "uncertain", "a chunk server that was removed or came late may have had newer data"),
        (
            INCOMPLETE,
            "incomplete",
            "files that were created later may be missing here, and exist in its mirror",
        ),
        (
            SALVAGED,
            "salvaged",
            "'salvage' or 'backup restore' has put old data or zeros in the place of lost data",
        ),
    ];

    pub fn words(doubts: u8) -> Vec<&'static str> {
        ALL.iter().filter(|(bit, ..)| doubts & bit != 0).map(|(_, word, _)| *word).collect()
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum MarkRequest {
    /// The marked files at or below `top` and in their snapshots, with ids above `after`. Answered by Marks, with fewer
    /// than [`MARKS_PER_PAGE`] on the last page.
    List { top: FileId, after: FileId },
    /// Removes the marks of at most [`MARKS_PER_PAGE`] files. Answered by Done.
    Accept { files: Vec<FileId> },
    /// Marks a file that was restored from a damaged backup. Answered by Done.
    SetSalvaged { file: FileId },
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct MarkedFile {
    pub file: FileId,
    /// From the request's `top` on; empty for that itself.
    pub path: String,
    /// It is in a snapshot, and `top` is not.
    pub is_in_snapshot: bool,
    /// Bits of [`doubt`].
    pub doubts: u8,
    /// Of a file that has grown: its size in the recovered metadata.
    pub former_bytes: Option<u64>,
}
