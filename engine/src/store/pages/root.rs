//! The store's words in the journal's superblock: the root from which all other metadata is vouched for.

use super::CheckpointId;
use super::deltas::Shape;
use shards::journal::Checkpoint;
use wire::ChunkId;

/// The words of the two checkpoint numbers have the shape of the delta log above these bits.
const ID_BITS: u32 = 40;

#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Root {
    pub committed: CheckpointId,
    /// The last checkpoint that may have written pages.
    pub begun: CheckpointId,
    pub index_pages: u32,
    pub units_pages: u32,
    pub deltas: Shape,
    /// Exclusive or of [`super::mark`] over these pages and blocks, and the pages of `shares` and `bases`.
    pub sum: u64,
    pub highest_deleted: ChunkId,
}

impl Root {
    pub fn encode(self) -> Checkpoint {
        let Shape { half, current_blocks, old_blocks } = self.deltas;
        assert!(
            self.begun.0 >> ID_BITS == 0 && (current_blocks | old_blocks) >> 23 == 0,
            "{self:?} does not fit"
        );
        let committed = self.committed.0 | u64::from(old_blocks) << ID_BITS;
        let begun = self.begun.0 | u64::from(current_blocks) << ID_BITS | u64::from(half) << 63;
        let pages = u64::from(self.index_pages) | u64::from(self.units_pages) << 32;
        Checkpoint([committed, begun, pages, self.sum, self.highest_deleted.0])
    }

    /// The error says what was found.
    pub fn decode(words: Checkpoint) -> Result<Root, String> {
        let [first, second, pages, sum, deleted] = words.0;
        let [committed, begun] = [first, second].map(|word| word % (1 << ID_BITS));
        let [old_blocks, current_blocks] = [first, second << 1 >> 1].map(|word| (word >> ID_BITS) as u32);
        if committed > begun || begun >> (ID_BITS - 1) != 0 || (current_blocks | old_blocks) >> 22 != 0 {
            return Err(format!("the numbers {first} and {second}"));
        }
        Ok(Root {
            committed: CheckpointId(committed),
            begun: CheckpointId(begun),
            index_pages: pages as u32,
            units_pages: (pages >> 32) as u32,
            deltas: Shape { half: (second >> 63) as u8, current_blocks, old_blocks },
            sum,
            highest_deleted: ChunkId(deleted),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_root_round_trips_and_is_pinned() {
        let root = Root::decode(Checkpoint([7, 8, 2 << 32 | 1, 5, 6])).unwrap();
        assert_eq!((root.committed.0, root.begun.0, root.deltas), (7, 8, Shape::default()));
        let logging = Root { deltas: Shape { half: 1, current_blocks: 3, old_blocks: 4 }, ..root };
        assert_eq!(logging.encode().0, [0x0400_0000_0007, 0x8000_0300_0000_0008, 2 << 32 | 1, 5, 6]);
        assert_eq!(Root::decode(logging.encode()), Ok(logging));
        assert!(Root::decode(Checkpoint([u64::MAX, u64::MAX, 0, 0, 0])).is_err());
    }
}
