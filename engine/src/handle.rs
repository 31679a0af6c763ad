//! A chunk's id together with its places in the shard's tables, so that a request searches for its chunk once.

use wire::ChunkId;

/// The places are hints. A table compares the id that it finds there, and searches by id if that differs. So a handle
/// may outlive its chunk, and work that is rare passes a plain [`ChunkId`].
#[derive(Clone, Copy, Debug)]
pub struct ChunkHandle {
    pub id: ChunkId,
    /// In the store's table, which is also its slot in the file `index`.
    pub(crate) slot: u32,
    /// In the table of replication.
    pub(crate) row: u32,
}

impl From<ChunkId> for ChunkHandle {
    #[inline]
    fn from(id: ChunkId) -> ChunkHandle {
        ChunkHandle { id, slot: u32::MAX, row: u32::MAX }
    }
}
