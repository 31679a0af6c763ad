//! The space that chunks and files take, as chunk servers count it (docs/internals/space.md).

use crate::ChunkId;
use rkyv::{Archive, Deserialize, Serialize};

/// The most counts, changed chunks or queries in one message.
pub const MAX_COUNTS: usize = 1024;

/// A chunk to count, and the chunks to compare it with.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct CountQuery {
    pub chunk: ChunkId,
    /// The nearest chunk that it was forked from.
    pub original: Option<ChunkId>,
    /// The nearest of these ancestors that another disk has too, such as a template. It may be `original`.
    pub shared: Option<ChunkId>,
}

/// In extents of [`crate::extents::EXTENT_BYTES`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct ChunkCount {
    /// Those that hold data.
    pub held: u16,
    /// Those of them that the original does not have.
    pub written: u16,
    /// Those of the original that neither the chunk nor the shared ancestor has.
    pub released: u16,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Counted {
    pub query: CountQuery,
    pub count: ChunkCount,
}

/// What a shard tells the master. Answered by a [`CountOrder`] once the counts are in the log.
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct CountReport {
    pub counts: Vec<Counted>,
    /// Chunks whose counts may be outdated.
    pub changed: Vec<ChunkId>,
    /// The most queries that the shard takes. Those for `changed` fit.
    pub room: u32,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct CountOrder {
    pub queries: Vec<CountQuery>,
    /// The master has further queries.
    pub has_more: bool,
    /// The next report waits so long.
    pub pause_ms: u32,
}

/// The space of a file, or of several, counting one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct FileSpace {
    /// The data in the file.
    pub used_bytes: u64,
    /// The part of that which it has written since it was cloned, or since its last snapshot. It shares the rest.
    pub own_bytes: u64,
    /// What its snapshots keep, and neither the file nor its template has.
    pub snapshots_bytes: u64,
}

impl FileSpace {
    pub fn shared_bytes(&self) -> u64 {
        self.used_bytes.saturating_sub(self.own_bytes)
    }

    pub fn add(&mut self, other: FileSpace) {
        self.used_bytes = self.used_bytes.saturating_add(other.used_bytes);
        self.own_bytes = self.own_bytes.saturating_add(other.own_bytes);
        self.snapshots_bytes = self.snapshots_bytes.saturating_add(other.snapshots_bytes);
    }
}
