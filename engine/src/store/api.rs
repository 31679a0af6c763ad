//! Types for the callers of the store.

use crate::cache::CacheConfig;
use crate::handle::ChunkHandle;
use shards::Buf;
use shards::journal::JournalError;
use smallvec::SmallVec;
use std::io;
use wire::{BlockCrcs, ChunkId, Epoch, LeaseId, Sequence, TailEntry};

/// Chosen by the caller, and returned with the outcome.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub struct Ticket(pub u64);

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoreConfig {
    /// Directory of the shard, relative to the node's.
    pub dir: String,
    /// Journal file: below `dir`, or an absolute path on an SSD.
    pub journal_path: String,
    pub journal_bytes: u64,
    /// Space that the shard may use, in bytes.
    pub capacity_bytes: u64,
    /// The files that hold `data`.
    pub data_segments: shards::Segments,
    /// Shards of the server. They share the file system's free space above the reserve equally.
    pub sharers: u16,
    /// Memory for unchanged map pages, in bytes. Each page describes 2 MiB of a chunk.
    pub map_cache_bytes: u64,
    /// File on the journal's SSD with a copy of the map pages. The store does without it if it is missing.
    pub map_copy_path: Option<String>,
    /// Memory for small writes that wait for write-back, in bytes. Beyond that, their data is only in the journal.
    pub overlay_bytes: u64,
    /// Whether `data` is on flash. `None` if the kernel can't know, as for a virtual disk: its measured speed then decides.
    pub is_flash: Option<bool>,
    /// Read cache on an SSD.
    pub cache: Option<CacheConfig>,
}

/// Epoch, sequence and lease of a write; stored with the chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WriteVersion {
    pub epoch: Epoch,
    pub sequence: Sequence,
    pub committed: Sequence,
    pub lease: LeaseId,
    /// The replica may lack earlier writes, so this one does not raise [`ChunkInfo::complete`].
    pub is_partial: bool,
}

/// Whole blocks, already verified against their checksums.
#[derive(Clone, Debug)]
pub struct WriteOp {
    pub chunk: ChunkHandle,
    pub version: WriteVersion,
    pub offset_bytes: u32,
    pub payload: Buf,
    pub crcs: BlockCrcs,
    /// Other replicas have this data already, so it may use reserved space.
    pub is_owed: bool,
    /// Nobody else has the chunk, so this may go on where an unreadable map page would end it: only writing repairs.
    pub is_last: bool,
}

/// Zeroes whole blocks and frees their space.
#[derive(Clone, Copy, Debug)]
pub struct DiscardOp {
    pub chunk: ChunkId,
    pub version: WriteVersion,
    pub offset_bytes: u32,
    pub length_bytes: u32,
}

/// Most chunks have at most one write above their watermark.
pub type Tail = SmallVec<[TailEntry; 1]>;

/// What the store knows of a chunk.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ChunkInfo {
    pub epoch: Epoch,
    pub last_sequence: Sequence,
    /// No write up to this one is missing, although some may be torn. See also [`ChunkInfo::version`].
    pub complete: Sequence,
    pub committed: Sequence,
    /// Stored writes above `committed`. May list too much, never too little.
    pub tail: Tail,
    pub largest_lease: LeaseId,
    /// The last large or direct write that a start found incomplete.
    pub torn: Sequence,
}

impl ChunkInfo {
    /// The sequence up to which the replica is known to have all writes.
    pub fn version(&self) -> Sequence {
        self.complete.max(self.committed)
    }

    /// Whether all writes are known to be on all replicas.
    pub fn is_reconciled(&self) -> bool {
        self.tail.is_empty() && self.committed >= self.last_sequence
    }

    /// Whether older data is in the place of a large or direct write. Either a crash has cut it off, so that it was never
    /// acknowledged, or the disk has lost it: only other replicas can tell.
    pub fn is_torn(&self) -> bool {
        self.torn > self.committed
    }
}

/// Counters of the map pages since the start.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MapStat {
    /// Pages that were not in memory, and those of them that the copy on the SSD had.
    pub misses: u64,
    pub copy_hits: u64,
    /// Memory that the pages take, and the limit.
    pub used_bytes: u64,
    pub size_bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DirectStat {
    /// Blocks of small writes that did not pass through the journal, since the start.
    pub written_blocks: u64,
    /// Extents that have a displaced block.
    pub remapped_extents: u32,
}

#[derive(Debug)]
pub enum Done {
    Stored,
    Read { data: Buf, crcs: BlockCrcs },
    Sums { crcs: BlockCrcs },
    Extents(Box<wire::extents::Listing>),
}

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("no space left on this chunk server")]
    NoSpace,
    #[error(
        "no space left on the file system of {dir}: free some space there and start again. Nothing is lost: the journal \
         holds what was acknowledged"
    )]
    DiskFull { dir: String },
    #[error(
        "{file} is missing, although this shard has stored data. Nothing was changed. Check that all its disks are \
         mounted; if the file is lost, so is this server: let the cluster copy its chunks to a new one (make-cs)"
    )]
    Missing { file: String },
    #[error("{file}: {source}")]
    Io { file: String, source: io::Error },
    #[error("chunk {chunk} block {block}: data on disk does not match its checksum")]
    Checksum { chunk: ChunkId, block: u32 },
    #[error("chunk {chunk} block {block}: lost on all replicas; writing it again repairs it")]
    Gone { chunk: ChunkId, block: u32 },
    #[error("chunk {0} is not here")]
    UnknownChunk(ChunkId),
    #[error(
        "{file} is corrupt at offset {offset}: expected {expected}, found {found}. Nothing was changed. Keep the \
         directory until the cluster has copied these chunks from other servers to a new one (make-cs)"
    )]
    Corrupt { file: String, offset: u64, expected: String, found: String },
    #[error(
        "{file} says '{found}'; this program understands '{expected}': start the pstorage-csd that wrote it"
    )]
    Format { file: String, expected: String, found: String },
    #[error("{0}")]
    Journal(#[from] JournalError),
    #[error("bad request: {0}")]
    BadRequest(String),
}

impl StoreError {
    /// Whether this copy of the chunk is damaged, so that another replica must help.
    pub fn is_damage(&self) -> bool {
        matches!(self, StoreError::Checksum { .. } | StoreError::Io { .. } | StoreError::Corrupt { .. })
    }

    /// Whether a file is missing, damaged or unreadable. If this persists, the whole server must be replaced.
    pub fn is_loss(&self) -> bool {
        match self {
            StoreError::Io { source, .. } | StoreError::Journal(JournalError::Io { source, .. }) => {
                !matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::PermissionDenied)
            }
            StoreError::Journal(why) => {
                !matches!(why, JournalError::TooSmall { .. } | JournalError::Format { .. })
            }
            StoreError::Missing { .. } | StoreError::Corrupt { .. } => true,
            _ => false,
        }
    }
}

#[derive(Debug)]
pub enum Outcome {
    /// The store is open.
    Ready,
    /// The store has failed.
    Broken(StoreError),
    /// The read cache was turned off for this reason. Everything else continues.
    CacheLost(String),
    /// The file system is full, so a checkpoint waits for space. Reported once for each checkpoint.
    DiskFull,
    /// Damage was found in a file that is otherwise only read at a start. It is being rewritten from memory.
    Repaired(String),
    /// Data of a chunk, at this block, was lost without a request that fails because of it. Comes after `Ready`.
    Damaged {
        chunk: ChunkId,
        block: u32,
    },
    Finished {
        ticket: Ticket,
        result: Result<Done, StoreError>,
    },
}
