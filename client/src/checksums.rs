//! The checksums of a file's blocks, which chunk servers tell from their maps.

use crate::call::Call;
use crate::cluster::File;
use crate::error::{ClientError, Result};
use std::ops::Range;
use wire::compare::as_read;
use wire::{BLOCK_BYTES, BlockCrc, MAX_IO_BYTES};

const BLOCK: u64 = BLOCK_BYTES as u64;
/// The most blocks of one call of [`File::checksums`].
pub(crate) const MAX_CHECKSUM_BLOCKS: u64 = 1 << 16;

impl File {
    /// The checksums of these blocks of 4 KiB, as far as the file reaches. Equal contents have equal checksums, however
    /// they are stored: zeros count as [`BlockCrc::HOLE`], and a lost block is [`BlockCrc::GONE`].
    ///
    /// Only erasure-coded blocks, and a last block that is not whole, are read.
    pub fn checksums(&self, blocks: Range<u64>) -> Result<Vec<BlockCrc>> {
        self.fsync()?;
        let size = self.attr()?.size_bytes;
        let (first, end) = (blocks.start, blocks.end.min(size.div_ceil(BLOCK)));
        if end.saturating_sub(first) > MAX_CHECKSUM_BLOCKS {
            return Err(ClientError::Invalid("too many checksums at once"));
        } else if first >= end {
            return Ok(Vec::new());
        }
        let handle = self.handle();
        let bytes = first * BLOCK..end * BLOCK;
        let told =
            self.cluster.call(|done| handle.asks(Call::Checksums { file: handle.file, bytes, done }))?;
        let mut crcs: Vec<BlockCrc> =
            told.as_chunks().0.iter().map(|word| BlockCrc(u32::from_le_bytes(*word))).collect();
        // A chunk may hold anything behind the size of its file.
        if let Some(last) = crcs.last_mut().filter(|last| end * BLOCK > size && **last != BlockCrc::GONE) {
            *last = BlockCrc::OF_BASE;
        }
        let mut at = first * BLOCK;
        for run in crcs.chunk_by_mut(|a, b| a == b).flat_map(|run| run.chunks_mut(MAX_IO_BYTES / BLOCK_BYTES))
        {
            if run[0] == BlockCrc::OF_BASE {
                let mut data = self.read_at(at, run.len() * BLOCK_BYTES)?.to_vec();
                data.resize(run.len() * BLOCK_BYTES, 0);
                run.iter_mut().zip(wire::data::block_crcs(&data)).for_each(|(crc, read)| *crc = read);
            }
            at += run.len() as u64 * BLOCK;
        }
        Ok(crcs.into_iter().map(as_read).collect())
    }
}
