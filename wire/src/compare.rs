//! How the replicas of a chunk are compared: the requests to their shards, and how to read the answers.

use crate::mds_api::ChunkMap;
use crate::{BLOCK_BYTES, BlockCrc, DataMeta, Frame, Head, Kind, Status, flags};
use base::Buf;
use std::ops::Range;

impl ChunkMap {
    /// Reads the first block without its data. Before the primary answers, it brings all replicas to the same state
    /// where failed or interrupted writes have left them different.
    pub fn deciding_read(&self) -> Frame {
        let mut head = Head::new(Kind::Read, 1);
        (head.chunk, head.epoch, head.flags) = (self.chunk, self.epoch, flags::GRANT | flags::NO_DATA);
        head.length_bytes = BLOCK_BYTES as u32;
        Frame::data(head, &DataMeta { grant: Some(self.grant.clone()), ..DataMeta::default() }, Buf::empty())
    }

    /// Asks one replica for the checksums of some blocks. The replica first verifies its data against them.
    pub fn checksums_request(&self, blocks: Range<u32>) -> Frame {
        let mut head = Head::new(Kind::Sums, 1);
        (head.chunk, head.epoch, head.flags) = (self.chunk, self.epoch, flags::DEEP);
        head.offset_bytes = blocks.start * BLOCK_BYTES as u32;
        head.length_bytes = blocks.len() as u32 * BLOCK_BYTES as u32;
        Frame::bare(head)
    }
}

/// Checksums of `blocks` blocks from the answer to [`ChunkMap::checksums_request`]; `None` if the replica's data does
/// not match its checksums. Written zeros count as holes, since both read alike.
pub fn checksums(answer: &Frame, blocks: usize) -> Result<Option<Vec<BlockCrc>>, String> {
    let zeros = BlockCrc::of(&[0; BLOCK_BYTES]);
    let zero_is_hole = |crc| if crc == zeros { BlockCrc::HOLE } else { crc };
    match answer.head.status {
        Status::Ok => Ok(Some(DataMeta::decode(&answer.meta)?.crcs.into_iter().map(zero_is_hole).collect())),
        // The chunk was placed but never written.
        Status::UnknownChunk => Ok(Some(vec![BlockCrc::HOLE; blocks])),
        Status::Checksum => Ok(None),
        other => Err(other.to_string()),
    }
}
