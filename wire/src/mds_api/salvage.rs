//! Replacing chunks that can't be read with what is left of them (docs/internals/damage.md, "Salvage").

use super::ReplicaPolicy;
use crate::coding::PlacedBase;
use crate::compare::Version;
use crate::{ChunkId, CsId, Epoch, FileId, LeaseId, Sequence};
use rkyv::{Archive, Deserialize, Serialize};
use std::net::SocketAddr;

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum SalvageRequest {
    /// The chunks above `after` that can't be read whole, of the files at or below `top`, their snapshots and their trash.
    /// Answered by Unreadable.
    List { top: FileId, after: ChunkId },
    /// Answered by Unreadable, which is empty if the chunk is readable or gone.
    Get { chunk: ChunkId },
    /// Answered by Done.
    Replace(Salvaged),
    /// The ancestors of a fork that have a replica up, the nearest first. Answered by Ancestors.
    Ancestors { chunk: ChunkId },
    /// The bases that the chunk and its ancestors are being rebased to. Answered by NextBases.
    NextBases { chunk: ChunkId },
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct NextBase {
    pub base: PlacedBase,
    /// As [`UnreadableChunk::is_base_own`].
    pub is_own: bool,
}

/// What takes the place of a chunk in all its files.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Salvaged {
    /// These three as in the [`UnreadableChunk`] that was copied.
    pub chunk: ChunkId,
    pub epoch: Epoch,
    pub last_writer: LeaseId,
    /// The copy has read a replica that was in sync, and so relies on nobody having written since.
    pub was_online: bool,
    /// A file without a name, whose first chunk is the copy. `None`: the files get a hole.
    pub copy: Option<FileId>,
    pub old_blocks: u32,
    pub lost_blocks: u32,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct UnreadablePage {
    pub chunks: Vec<UnreadableChunk>,
    /// The next page begins behind this chunk; `None` on the last page.
    pub next: Option<ChunkId>,
}

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct UnreadableChunk {
    pub chunk: ChunkId,
    pub epoch: Epoch,
    pub index: u32,
    pub chunk_bytes: u32,
    pub policy: ReplicaPolicy,
    /// All that have it, each with its size.
    pub files: Vec<(FileId, u64)>,
    /// The newest write lease that any of them has had.
    pub last_writer: LeaseId,
    /// The oldest write lease that is held on them. Chunk servers refuse it for a chunk that a newer one has written.
    pub oldest_lease: Option<LeaseId>,
    /// A replica that is in sync is up.
    pub is_online: bool,
    /// The replicas that are up, the best first.
    pub sources: Vec<SalvageSource>,
    /// The servers that are down and have data that is needed, each with the seconds since it was heard.
    pub down: Vec<(CsId, u64)>,
    pub base: Option<PlacedBase>,
    /// The base has no data of other disks, so it may stand in for an overlay that is lost.
    pub is_base_own: bool,
    /// Why it can't be replaced at present.
    pub obstacle: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct SalvageSource {
    pub cs: CsId,
    pub addr: SocketAddr,
    pub freshness: Freshness,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Archive, Serialize, Deserialize)]
pub enum Freshness {
    /// It has every acknowledged write.
    Current,
    /// It was in sync once.
    Stale,
    /// It may never have been complete, so its holes say nothing.
    Partial,
}

/// A chunk that another one was forked from, directly or not. It holds an older version of the other's data.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Ancestor {
    pub chunk: ChunkId,
    pub epoch: Epoch,
    /// If a file could write to it after the fork: the last write that the fork has.
    pub last_sequence: Option<Sequence>,
    /// Those that are up, and are or were in sync; the newest first.
    pub replicas: Vec<(CsId, SocketAddr)>,
}

impl Ancestor {
    /// Whether a replica that has answered with this version holds no write from after the fork, which may be another
    /// disk's. One with a torn or missing write tells no version, and so proves nothing.
    pub fn predates_fork(&self, version: Version) -> bool {
        self.last_sequence.is_none_or(|last| version != Version::default() && version.sequence() <= last)
    }
}
