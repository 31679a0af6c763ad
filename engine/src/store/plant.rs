//! Creates chunks directly, to measure a full server: for `store-scale` in `perf/`.
//!
//! A planted chunk has its entry in `index` and its extents in `units` as if it had been written, and is written to
//! disk by an ordinary checkpoint. Its map pages, of 4 KiB each, are only created on request.

use super::PAGE_EXTENTS;
use super::chunks::Chunks;

use super::pages::pool::pairs::Entry;
use super::pages::{ExtentCounts, Place, map_number};
use super::space::Extents;
use wire::{BLOCK_BYTES, BlockCrc, ChunkId, Epoch, Sequence};

pub(super) fn plant(chunks: &mut Chunks, extents: &mut Extents, id: ChunkId, map_pages: u32, whole: bool) {
    chunks.create(id);
    let (chunk, _) = chunks.change(id);
    (chunk.born, chunk.index_dirty) = (true, true);
    (chunk.info.epoch, chunk.info.last_sequence, chunk.info.committed) = (Epoch(1), Sequence(1), Sequence(1));
    for number in 0..map_pages {
        let extent = extents.take().expect("free space for what is planted");
        extents.refer(extent);
        if whole {
            let page = chunk.page(number * PAGE_EXTENTS);
            page.set_place(0, Some(Place::whole(extent)));
            page.set_crc(0, BlockCrc::of(&[0; BLOCK_BYTES]));
        } else {
            chunk.exists |= 1 << number;
        }
    }
    let slot = chunk.slot;
    for number in (0..map_pages).filter(|_| !whole) {
        let pair = chunks.pool.create(map_number(slot, number));
        let extents = ExtentCounts { references: 1, placed: 1 };
        chunks.pool.pairs.set(pair, Entry { version: 1, extents, ..Entry::default() });
    }
}
