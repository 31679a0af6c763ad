//! The buffers of batch headers. Most of a header is zeros, so a buffer that is used again is cleared only where it was
//! written.

use super::MOST_IN_FLIGHT;
use super::format::{BATCH_HEAD_BYTES, BatchHeader, header_bytes};
use base::{Buf, BufMut};
use std::collections::VecDeque;

#[derive(Default)]
pub(super) struct Headers {
    /// The latest ones, oldest first, each with the length behind which it is zeros.
    recent: VecDeque<(Buf, usize)>,
}

impl Headers {
    /// Returns the blocks of a header, and their checksum.
    pub fn encode(&mut self, header: &BatchHeader, descriptors: &[u8]) -> (Buf, u32) {
        let bytes = header_bytes(descriptors.len());
        let mut blocks = self.reuse(bytes).unwrap_or_else(|| BufMut::zeroed(bytes));
        debug_assert!(base::is_zero(&blocks), "a header has bytes of an earlier one");
        let crc = header.encode(descriptors, &mut blocks);
        let blocks = blocks.freeze();
        self.recent.push_back((blocks.clone(), BATCH_HEAD_BYTES + descriptors.len()));
        (blocks, crc)
    }

    fn reuse(&mut self, bytes: usize) -> Option<BufMut> {
        if self.recent.len() < MOST_IN_FLIGHT {
            return None; // The oldest may still be on its way to the disk.
        }
        let (oldest, used) = self.recent.pop_front().filter(|(oldest, _)| oldest.len() == bytes)?;
        let mut blocks = oldest.try_into_mut().ok()?;
        blocks[..used].fill(0);
        Some(blocks)
    }
}
