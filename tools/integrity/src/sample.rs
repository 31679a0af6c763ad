//! Reads single extents of replicated chunks as their servers store them. It takes no lease, so no writer notices.

use crate::salvage::{Error, Piece, Result};
use admin::mds_link::MdsLink;
use shards::Buf;
use wire::coding::{EXTENT_BLOCKS, MAX_CODED_BLOCKS};
use wire::{BlockCrc, ChunkId, flags};

/// Blocks whose checksums are asked for at once.
const WINDOW: u32 = 4096;

/// So many of the extents that hold data, evenly spread, or all if there are fewer. A deleted chunk has none.
pub fn extents(link: &mut MdsLink, chunk: ChunkId, count: usize) -> Result<Vec<Buf>> {
    let Some(map) = link.chunk_map(chunk)? else { return Ok(Vec::new()) };
    let Some(primary) = map.grant.primary() else { return Ok(Vec::new()) };
    let mut held = Vec::new();
    for first in (0..MAX_CODED_BLOCKS).step_by(WINDOW as usize) {
        let mut request = map.checksums_request(first..first + WINDOW);
        request.head.flags &= !flags::DEEP; // The server is not to read the data.
        let answer = link.ask_shard(primary.addr, &request)?;
        let sums = wire::compare::checksums(&answer, WINDOW as usize).map_err(Error::MalformedReply)?;
        let sums = sums.unwrap_or_default();
        let extents = (first..).step_by(EXTENT_BLOCKS as usize).zip(sums.chunks(EXTENT_BLOCKS as usize));
        held.extend(
            extents.filter(|(_, sums)| sums.iter().any(|sum| *sum != BlockCrc::HOLE)).map(|(at, _)| at),
        );
    }
    let count = count.min(held.len());
    // The same place in each chunk could be the same structure of the guests' file systems.
    let shift = wire::crc(&chunk.0.to_le_bytes()) as usize;
    let mut all = Vec::new();
    for nth in 0..count {
        let first = held[(nth * held.len() / count + shift) % held.len()];
        let piece = Piece::fetch(link, primary.addr, (chunk, map.epoch), first..first + EXTENT_BLOCKS)?;
        all.extend(piece.map(|piece| piece.data().clone()));
    }
    Ok(all)
}
