//! Requests about the [`crate::encryption::KeyRecord`]s of files and directories.

use super::MdsRequest;
use crate::FileId;
use rkyv::{Archive, Deserialize, Serialize};

/// The most records in one request or answer.
pub const MAX_KEY_RECORDS: usize = 256;

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum KeyRequest {
    /// The record of a file, or the one that holds for new files in a directory. Answered by Xattr, or refused with
    /// NoAttribute.
    Get { file: FileId },
    /// The next files and directories with a record of their own, also those in snapshots and in the trash. Only so many
    /// of them get a path. Answered by KeyUsers.
    Users { name: Option<String>, after: FileId, paths: u32 },
    /// Replaces records by others of the same key name and data key, also in read-only files. A record that no longer
    /// fits is left out. Answered by Done.
    Rewrap(Vec<(FileId, Vec<u8>)>),
}

impl From<KeyRequest> for MdsRequest {
    fn from(request: KeyRequest) -> MdsRequest {
        MdsRequest::Keys(Box::new(request))
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct KeyUsers {
    pub users: Vec<KeyUser>,
    /// Where the next page begins. A page before the last may be empty.
    pub next: Option<FileId>,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct KeyUser {
    pub file: FileId,
    pub record: Vec<u8>,
    pub size_bytes: u64,
    pub is_in_snapshot: bool,
    /// As the requester sees it; empty if it was not asked for.
    pub path: String,
}
