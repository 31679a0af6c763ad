//! Finds where the data of a local replica ends, for a recovered master that doubts the size of its file. It reads
//! backwards, one piece at a time, and changes nothing.

use super::BLOCK;
use super::context::Context;
use super::outbox::Purpose;
use crate::store::{Done, StoreError};
use std::ops::Range;
use wire::coding::{BlockSet, HEADER_BLOCK, VISIBLE_BLOCK};
use wire::cs_api::CsRequest;
use wire::{BlockCrc, ChunkId};

const PIECE_BLOCKS: u32 = 64;

/// A read in progress.
pub(super) enum Search {
    /// Of the blocks that an overlay shows of its base.
    Visible,
    /// `at_least`: the end of the base's data.
    Data { blocks: Range<u32>, at_least: u32 },
}

pub(super) fn begin(cx: &mut Context, chunk: ChunkId) {
    match cx.store.chunk(chunk).is_some_and(|info| info.epoch.may_have_base()) {
        true => read(cx, chunk, VISIBLE_BLOCK..VISIBLE_BLOCK + 1, Search::Visible),
        false => search_below(cx, chunk, u32::MAX, 0),
    }
}

fn read(cx: &mut Context, chunk: ChunkId, blocks: Range<u32>, search: Search) {
    let ticket = cx.out.ticket(Purpose::DataEnd { chunk, search });
    cx.store.copy(cx.io, ticket, chunk, blocks, true);
}

fn search_below(cx: &mut Context, chunk: ChunkId, below: u32, at_least: u32) {
    match cx.store.allocated_ranges(chunk).into_iter().rfind(|held| held.start < below) {
        Some(held) => {
            let end = held.end.min(below);
            let blocks = held.start.max(end.saturating_sub(PIECE_BLOCKS))..end;
            read(cx, chunk, blocks.clone(), Search::Data { blocks, at_least });
        }
        None => cx.out.tell_mds(CsRequest::DataEnd { chunk, end_bytes: at_least }),
    }
}

pub(super) fn read_done(cx: &mut Context, chunk: ChunkId, search: Search, result: Result<Done, StoreError>) {
    let end_bytes = match (search, result) {
        (Search::Visible, Ok(Done::Read { data, .. })) => {
            let visible = BlockSet::from_block(&data);
            let last = (0..8 * visible.0.len() as u32).rfind(|block| visible.contains(*block));
            return search_below(cx, chunk, HEADER_BLOCK, last.map_or(0, |last| last * BLOCK + 1));
        }
        (Search::Visible, _) => return search_below(cx, chunk, HEADER_BLOCK, 0),
        (Search::Data { blocks, at_least }, Ok(Done::Read { data, crcs })) => match end_of(&data, &crcs) {
            Some(end) => at_least.max(blocks.start * BLOCK + end),
            None => return search_below(cx, chunk, blocks.start, at_least),
        },
        (Search::Data { .. }, Err(StoreError::UnknownChunk(_))) => 0,
        // What can't be read may be data.
        (Search::Data { blocks, at_least }, _) => at_least.max(blocks.end * BLOCK),
    };
    cx.out.tell_mds(CsRequest::DataEnd { chunk, end_bytes });
}

/// Behind the last byte that is not zero, in the last block that was written. A block of zeros counts by its first byte.
fn end_of(data: &[u8], crcs: &[BlockCrc]) -> Option<u32> {
    let last = crcs.iter().rposition(|crc| *crc != BlockCrc::HOLE)?;
    let block = &data[last * BLOCK as usize..][..BLOCK as usize];
    Some(last as u32 * BLOCK + block.iter().rposition(|byte| *byte != 0).unwrap_or(0) as u32 + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_ends_in_the_last_block_that_was_written() {
        let (mut data, written) = (vec![0; 3 * BLOCK as usize], BlockCrc(7));
        data[99] = 1;
        assert_eq!(end_of(&data, &[written, BlockCrc::HOLE, BlockCrc::HOLE]), Some(100));
        assert_eq!(end_of(&data, &[written, written, BlockCrc::HOLE]), Some(BLOCK + 1));
        assert_eq!(end_of(&data, &[BlockCrc::HOLE; 3]), None);
    }
}
