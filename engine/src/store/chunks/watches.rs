//! What is written to the extent sources of an offer until the checkpoint that takes their extents. So a source that is
//! written all the time still shares the extents that those writes leave alone.
//!
//! Only a map page in memory shows what is shared, and a request locks only its own chunk. So the cache keeps the pages of
//! watched chunks, and of those whose pages a listing or an offer is still loading.

use super::Chunk;
use crate::store::EXTENT_BLOCKS;
use shards::journal::Position;
use std::ops::Range;
use wire::{ChunkId, Sequence};

const EXTENTS: u32 = wire::extents::MAX_EXTENTS as u32;

/// One extent source of one offer.
pub struct Watch {
    /// The chunk that has got the offer.
    taker: ChunkId,
    source: ChunkId,
    /// Of the source, when the offer came.
    pub committed: Sequence,
    pub written_before: Position,
    /// A bit for each extent that was in the tail then, or was written since.
    written: Vec<u64>,
}

impl Watch {
    fn note(&mut self, blocks: &Range<u32>) {
        let extents = blocks.start / EXTENT_BLOCKS..blocks.end.div_ceil(EXTENT_BLOCKS);
        (extents.start..extents.end.min(EXTENTS))
            .for_each(|nth| self.written[nth as usize / 64] |= 1 << (nth % 64));
    }

    /// Whether an extent is still as it was at [`Watch::committed`].
    pub fn is_untouched(&self, nth: u32) -> bool {
        self.written.get(nth as usize / 64).is_some_and(|word| word >> (nth % 64) & 1 == 0)
    }

    pub fn begin(taker: ChunkId, source: &Chunk) -> Option<Watch> {
        let mut watch = Watch {
            taker,
            source: source.id,
            committed: source.info.committed,
            written_before: source.written_before,
            written: vec![0; EXTENTS.div_ceil(64) as usize],
        };
        source.info.tail.iter().for_each(|write| watch.note(&write.blocks()));
        (source.born && !source.info.is_torn()).then_some(watch)
    }
}

#[derive(Default)]
pub struct Watches {
    all: Vec<Watch>,
    /// Suspended requests, with each of their related clones.
    loading: Vec<(u64, ChunkId)>,
}

impl Watches {
    pub fn add(&mut self, watches: Vec<Watch>) {
        self.all.extend(watches);
    }

    /// These blocks of a chunk change, or it is deleted.
    #[inline]
    pub fn note(&mut self, chunk: ChunkId, blocks: &Range<u32>) {
        if !self.all.is_empty() {
            self.note_in_all(chunk, blocks);
        }
    }

    #[cold]
    fn note_in_all(&mut self, chunk: ChunkId, blocks: &Range<u32>) {
        self.all.iter_mut().filter(|watch| watch.source == chunk).for_each(|watch| watch.note(blocks));
    }

    pub fn begin_loading(&mut self, request: u64, related_clones: impl Iterator<Item = ChunkId>) {
        self.loading.extend(related_clones.map(|chunk| (request, chunk)));
    }

    pub fn end_loading(&mut self, request: u64) {
        self.loading.retain(|(other, _)| *other != request);
    }

    pub fn needs_pages_of(&self, chunk: ChunkId) -> bool {
        self.all.iter().any(|watch| watch.source == chunk)
            || self.loading.iter().any(|(_, other)| *other == chunk)
    }

    pub fn get(&self, taker: ChunkId, source: ChunkId) -> Option<&Watch> {
        self.all.iter().find(|watch| (watch.taker, watch.source) == (taker, source))
    }

    pub fn end(&mut self, taker: ChunkId) {
        self.all.retain(|watch| watch.taker != taker);
    }
}
