//! Creates chunks directly, to measure a full server: for `perf/src/bin/store-scale.rs`, and tests.
//!
//! A planted chunk has its entry in `index` and its units in `units` as if it had been written, and is written to disk
//! by an ordinary round. Its map pages, of 4 KiB each, are only created on request.

use super::checksums::PageCrc;
use super::{PAGE_UNITS, Store};
use shards::Io;
use wire::{BLOCK_BYTES, BlockCrc, ChunkId, Epoch, Sequence};

impl Store {
    /// Adds a chunk of `map_pages` × 2 MiB. With `whole`, each map page has one unit of zeros; without it, reading the
    /// chunk is an error.
    pub fn plant(&mut self, id: ChunkId, map_pages: u32, whole: bool) {
        assert!(self.is_ready() && self.chunk(id).is_none(), "chunk {id} can't be planted");
        self.add_chunk(id);
        let mut places = Vec::with_capacity(map_pages as usize);
        for _ in 0..map_pages {
            let unit = self.units.take().expect("room for what is planted");
            self.units.refer(unit);
            places.push(unit);
        }
        let chunk = self.chunks.get_mut(&id).expect("just added");
        (chunk.born, chunk.index_dirty) = (true, true);
        (chunk.info.epoch, chunk.info.last_sequence) = (Epoch(1), Sequence(1));
        chunk.info.committed = Sequence(1);
        for (number, place) in (0..map_pages).zip(places) {
            if whole {
                let page = chunk.page(number * PAGE_UNITS);
                page.set_unit(0, Some(place));
                page.set_crc(0, BlockCrc::of(&[0; BLOCK_BYTES]));
            } else {
                chunk.exists |= 1 << number;
                chunk.map_crcs.set(number, PageCrc(1));
            }
        }
        self.dirty_chunks.insert(id);
    }

    /// Writes planted chunks to disk in a round. [`Store::is_planted`] tells when that is complete.
    pub fn write_planted(&mut self, io: &mut dyn Io) {
        self.start_apply(io);
    }

    pub fn is_planted(&self) -> bool {
        self.apply.is_none() && self.dirty_chunks.is_empty()
    }
}
