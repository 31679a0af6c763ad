//! How the replicas of a chunk are compared: the requests to their shards, and how to read the answers.

use crate::mds_api::ChunkMap;
use crate::{
    BLOCK_BYTES, BlockCrc, BlockCrcs, DataMeta, Frame, Head, Kind, Sequence, Status, TraceId, flags,
};
use base::Buf;
use std::num::NonZeroU32;
use std::ops::Range;
use std::sync::LazyLock;

/// How far a replica has got, as its disk records it. All zero: it is empty.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Version {
    pub last_sequence: Sequence,
    /// The watermark: all writes up to it are on all replicas in sync.
    pub committed: Sequence,
}

impl Version {
    /// From the metadata of SumsDone or Fetched.
    pub fn told_by(meta: &DataMeta) -> Version {
        Version { last_sequence: meta.sequence, committed: meta.committed }
    }

    /// The metadata of SumsDone or Fetched.
    pub fn tell(self, crcs: BlockCrcs) -> DataMeta {
        DataMeta { sequence: self.last_sequence, committed: self.committed, crcs, ..DataMeta::default() }
    }

    /// The highest sequence that the replica knows to have. Release 0.1 has stored watermarks above the last write.
    pub fn sequence(self) -> Sequence {
        self.last_sequence.max(self.committed)
    }

    /// Whether the replica holds no write that others may lack.
    pub fn is_committed(self) -> bool {
        self.committed >= self.last_sequence
    }
}

impl ChunkMap {
    /// Reads the first block without its data. Before the primary answers, it brings all replicas to the same state
    /// where failed or interrupted writes have left them different.
    pub fn deciding_read(&self) -> Frame {
        let mut head = Head::new(Kind::Read, 1);
        (head.chunk, head.epoch, head.flags) = (self.chunk, self.epoch, flags::GRANT | flags::NO_DATA);
        head.length_bytes = BLOCK_BYTES as u32;
        Frame::data(head, &DataMeta { grant: Some(self.grant.clone()), ..DataMeta::default() }, Buf::empty())
    }

    /// Has one replica replace its damaged blocks with those of the others.
    pub fn repair_request(&self) -> Frame {
        let mut head = Head::new(Kind::Repair, 1);
        (head.chunk, head.epoch) = (self.chunk, self.epoch);
        Frame::bare(head)
    }

    /// Asks one replica for the checksums of some blocks. The replica first verifies its data against them.
    pub fn checksums_request(&self, blocks: Range<u32>) -> Frame {
        let mut head = Head::new(Kind::Sums, 1);
        (head.chunk, head.epoch, head.flags) = (self.chunk, self.epoch, flags::DEEP);
        head.offset_bytes = blocks.start * BLOCK_BYTES as u32;
        head.length_bytes = blocks.len() as u32 * BLOCK_BYTES as u32;
        Frame::bare(head)
    }

    /// Like [`ChunkMap::checksums_request`], as one of many with the same `run`. The replica may skip the shared blocks
    /// that it has found intact in this run.
    pub fn checksums_request_in(&self, run: NonZeroU32, blocks: Range<u32>) -> Frame {
        let mut request = self.checksums_request(blocks);
        request.head.trace = TraceId(run.get().into());
        request
    }
}

/// The run of a [`ChunkMap::checksums_request_in`].
pub fn run_of(request: &Head) -> Option<u32> {
    Some(request.trace.0 as u32).filter(|run| *run != 0 && request.has(flags::DEEP))
}

/// The checksum by which a block is compared: written zeros count as a hole, since both read alike.
pub fn as_read(crc: BlockCrc) -> BlockCrc {
    static ZEROS: LazyLock<BlockCrc> = LazyLock::new(|| BlockCrc::of(&[0; BLOCK_BYTES]));
    if crc == *ZEROS { BlockCrc::HOLE } else { crc }
}

/// The positions at which the replicas differ, or at which all have lost the block. The lists have the same length.
pub fn differing_or_gone(replicas: &[(crate::CsId, Vec<BlockCrc>)]) -> Vec<usize> {
    let Some(((_, first), others)) = replicas.split_first() else { return Vec::new() };
    let differs = |at: usize| others.iter().any(|(_, sums)| sums[at] != first[at]);
    (0..first.len()).filter(|at| first[*at] == BlockCrc::GONE || differs(*at)).collect()
}

/// Checksums of `blocks` blocks from the answer to [`ChunkMap::checksums_request`]; `None` if the replica's data does
/// not match its checksums.
pub fn checksums(answer: &Frame, blocks: usize) -> Result<Option<Vec<BlockCrc>>, String> {
    match answer.head.status {
        Status::Ok => Ok(Some(DataMeta::decode(&answer.meta)?.crcs.into_iter().map(as_read).collect())),
        // The chunk was placed but never written.
        Status::UnknownChunk => Ok(Some(vec![BlockCrc::HOLE; blocks])),
        Status::Checksum => Ok(None),
        other => Err(other.to_string()),
    }
}
