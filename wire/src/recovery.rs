//! Messages for the recovery of metadata from a disaster (docs/internals/recovery.md).

use crate::{ChunkId, CsId, Epoch, FileId, LeaseId, Role, Sequence};
use rkyv::{Archive, Deserialize, Serialize};

/// The chunk servers of a cluster. Every shard records it, so that a recovered master knows whom to wait for.
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct CsMembership {
    /// Those that have registered and were not removed.
    pub servers: Vec<CsId>,
    pub removed: Vec<CsId>,
}

/// A chunk that has become part of a file: it was allocated, or it is a fork.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Binding {
    pub chunk: ChunkId,
    pub file: FileId,
    pub index: u32,
}

/// What a shard records for a recovery.
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct ShardRecords {
    pub membership: CsMembership,
    /// The newest ones, oldest first.
    pub bindings: Vec<Binding>,
}

/// What a shard knows of one of its replicas.
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct HeldReplica {
    pub chunk: ChunkId,
    /// The highest that the shard knows.
    pub epoch: Epoch,
    /// The replica set of that epoch. Empty if the shard has not seen it since its start.
    pub set: Vec<(CsId, Role)>,
    pub last_sequence: Sequence,
    /// A backfill does not raise it until it ends.
    pub version: Sequence,
    /// All replicas that were in sync had the writes up to this one.
    pub watermark: Sequence,
    pub largest_lease: LeaseId,
    /// A backfill has emptied it, and is not known to have ended.
    pub is_emptied: bool,
}

/// A part of the list of a shard's replicas.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct InventoryPage {
    pub replicas: Vec<HeldReplica>,
    /// Only the last page has it.
    pub records: Option<ShardRecords>,
    /// The shard has never held a chunk above this id that it does not list.
    pub highest_deleted: ChunkId,
}

/// A part of a backup of the metadata.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct BackupPiece {
    /// Of the body of a snapshot file; empty at its end.
    pub bytes: Vec<u8>,
    /// The last log entry that the backup covers.
    pub index: u64,
    pub term: u64,
    pub level: crate::FeatureLevel,
    /// When the backup began, by the master's clock.
    pub time_ms: u64,
}

/// Why a file may differ from what it was when the metadata was lost: bits, stored by the metadata servers.
pub mod change {
    /// It was open for writing when the metadata was copied, or was written since.
    pub const WRITTEN: u8 = 1;
    /// Chunks that it got since were put back into it.
    pub const REBOUND: u8 = 2;
    /// No server holds one of its chunks, which reads as zeros.
    pub const CHUNK_GONE: u8 = 4;
    /// A chunk that it shared with a clone was written since.
    pub const SHARED: u8 = 8;
    /// The replica in use may not be the newest.
    pub const UNCERTAIN: u8 = 16;
    /// One of its chunks waits for a chunk server. Never stored.
    pub const WAITING: u8 = 32;
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct ChangedFile {
    pub file: FileId,
    pub path: String,
    /// Bits of [`change`].
    pub changes: u8,
}

/// The state of a recovery that the administrator has not finished yet.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct RecoveryStat {
    /// The time of the metadata that the cluster was recovered from.
    pub copy_time_ms: u64,
    /// Clients get sessions.
    pub is_serving: bool,
    /// Chunk servers that have not listed their replicas.
    pub missing: Vec<CsId>,
    /// Chunks whose current replicas are not known yet.
    pub waiting_chunks: u64,
    /// Chunks that servers hold and no file had: they are in `/lost+found`, or will be.
    pub unknown_chunks: u64,
    /// A page of the files that may have changed.
    pub files: Vec<ChangedFile>,
    /// The next page begins behind this file; `None` on the last page.
    pub next: Option<FileId>,
}
