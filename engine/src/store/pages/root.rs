//! The store's words in the journal's superblock: the root from which all other metadata is vouched for.

use super::CheckpointId;
use shards::journal::Checkpoint;
use wire::ChunkId;

#[derive(Clone, Copy, Default)]
pub struct Root {
    pub committed: CheckpointId,
    /// The last checkpoint that may have written pages.
    pub begun: CheckpointId,
    pub index_pages: u32,
    pub units_pages: u32,
    /// Exclusive or of [`super::mark`] over these pages and those of `shares`.
    pub sum: u64,
    pub highest_deleted: ChunkId,
}

impl Root {
    pub fn encode(self) -> Checkpoint {
        let pages = u64::from(self.index_pages) | u64::from(self.units_pages) << 32;
        Checkpoint([self.committed.0, self.begun.0, pages, self.sum, self.highest_deleted.0])
    }

    /// The error says what was found.
    pub fn decode(words: Checkpoint) -> Result<Root, String> {
        let [committed, begun, pages, sum, deleted] = words.0;
        if committed > begun || begun > u64::MAX / 2 {
            return Err(format!("the numbers {committed} and {begun}"));
        }
        Ok(Root {
            committed: CheckpointId(committed),
            begun: CheckpointId(begun),
            index_pages: pages as u32,
            units_pages: (pages >> 32) as u32,
            sum,
            highest_deleted: ChunkId(deleted),
        })
    }
}
