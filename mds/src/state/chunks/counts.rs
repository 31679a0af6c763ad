//! The last count of each chunk's extents, as its primary has reported it (docs/internals/space.md).

use rkyv::{Archive, Deserialize, Serialize};
use wire::ChunkId;
use wire::space::{ChunkCount, CountQuery, Counted};

/// It is stored in log entries too.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct StoredCount {
    held: u16,
    written: u16,
    released: u16,
    /// The low bits of the chunks that it was compared with, or 0.
    original: u32,
    shared: u32,
}

// There is one for most chunks.
const _: () = assert!(size_of::<StoredCount>() == 16);

fn tag(chunk: Option<ChunkId>) -> u32 {
    chunk.map_or(0, |chunk| chunk.0 as u32 | 1 << 31)
}

impl StoredCount {
    pub fn new(Counted { query, count }: Counted) -> StoredCount {
        let ChunkCount { held, written, released } = count;
        StoredCount {
            held,
            written: written.min(held),
            released,
            original: tag(query.original),
            shared: tag(query.shared),
        }
    }

    pub fn count(&self) -> ChunkCount {
        ChunkCount { held: self.held, written: self.written, released: self.released }
    }

    pub fn has_original_of(&self, query: CountQuery) -> bool {
        self.original == tag(query.original)
    }

    pub fn has_shared_of(&self, query: CountQuery) -> bool {
        self.shared == tag(query.shared)
    }

    /// The count of a fork of the chunk `original` that has this one, before the first write.
    pub(super) fn of_fork(&self, original: ChunkId) -> StoredCount {
        StoredCount { written: 0, released: 0, original: tag(Some(original)), ..*self }
    }
}
