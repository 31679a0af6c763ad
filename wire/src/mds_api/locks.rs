//! Locks on ranges of bytes (`fcntl`), and files that a host keeps open without a lease (docs/internals/locks.md).

use crate::{ClientId, FileId};
use rkyv::{Archive, Deserialize, Serialize};

/// Ranges that one host may have locked in one file.
pub const MAX_LOCKS: usize = 4096;
/// The last byte of a lock that reaches to the end of the file, however long that becomes.
pub const LAST_BYTE: u64 = i64::MAX as u64;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Archive, Serialize, Deserialize)]
pub enum LockKind {
    Shared,
    Exclusive,
}

impl LockKind {
    pub fn excludes(self, other: LockKind) -> bool {
        self.max(other) == LockKind::Exclusive
    }
}

/// A lock on the bytes `first..=last`. Only its own host gives `owner`, `handle` and `pid` a meaning.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct RangeLock {
    pub first: u64,
    pub last: u64,
    pub kind: LockKind,
    /// A process, or an open file description. Locks of one owner never exclude each other.
    pub owner: u64,
    /// The `open` through which the lock was taken.
    pub handle: u64,
    pub pid: u32,
}

impl RangeLock {
    pub fn is_valid(&self) -> bool {
        self.first <= self.last && self.last <= LAST_BYTE
    }

    /// Whether two different owners can't have both.
    pub fn excludes(&self, other: &RangeLock) -> bool {
        self.first <= other.last && other.first <= self.last && self.kind.excludes(other.kind)
    }
}

/// What a host has of a file. Any holding keeps a removed file in existence.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum Holding {
    /// All locks of its programs; perhaps none.
    Locks(Vec<RangeLock>),
    /// It grants locks up to this kind by itself, until it gets [`super::ClientNote::RecallLocks`].
    Delegation(LockKind),
}

impl Holding {
    /// The strongest lock that the host has, or may have.
    pub fn strongest(&self) -> Option<LockKind> {
        match self {
            Holding::Locks(locks) => locks.iter().map(|lock| lock.kind).max(),
            Holding::Delegation(kind) => Some(*kind),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum LockRequest {
    /// Replaces what the session has of the file. Answered by Done. Refused with FileBusy if another host is in the way,
    /// and with HolderAway while a recalled delegation has not come back. Asking for a delegation recalls none.
    Set { client: ClientId, file: FileId, holding: Holding },
    /// The session has nothing of the file any more. Answered by Done.
    Drop { client: ClientId, file: FileId },
    /// Answered by Locks: with the range and kind of another host's lock that excludes this one, or empty. Refused with
    /// HolderAway as Set is.
    Test { client: ClientId, file: FileId, lock: RangeLock },
}

impl LockRequest {
    pub fn client(&mut self) -> &mut ClientId {
        let (Self::Set { client, .. } | Self::Drop { client, .. } | Self::Test { client, .. }) = self;
        client
    }
}
