//! Blocks that were missing on all replicas when they were to be copied. They may have been written since.

use crate::state::format::{Block, Order, ROWS, Sections, of_map};
use base::cow::CowMap;
use wire::ChunkId;
use wire::cs_api::MAX_LOST_RANGES;

#[derive(Clone, Default)]
pub struct Losses {
    /// By chunk and first block: the number of blocks.
    gone: CowMap<(ChunkId, u32), u32>,
}

impl Losses {
    /// Ranges of blocks that were missing on all replicas when they were to be copied: first block and number.
    pub fn of(&self, chunk: ChunkId) -> impl Iterator<Item = (u32, u32)> + '_ {
        let from = self.gone.range((chunk, 0)..);
        from.take_while(move |((of, _), _)| *of == chunk).map(|((_, first), count)| (*first, *count))
    }

    /// The first chunk from this one on that has lost blocks.
    pub fn lossy_chunk_from(&self, first: ChunkId) -> Option<ChunkId> {
        self.gone.get_next(&(first, 0)).map(|((chunk, _), _)| *chunk)
    }

    /// Records blocks that no replica holds any more. Returns whether they were unknown.
    pub(in crate::state) fn add(&mut self, chunk: ChunkId, first_block: u32, blocks: u32) -> bool {
        let before = self.of(chunk).take_while(|(first, _)| *first <= first_block).last();
        let known = before
            .is_some_and(|(first, count)| first.saturating_add(count) >= first_block.saturating_add(blocks));
        if !known && self.of(chunk).count() < MAX_LOST_RANGES {
            let here = (chunk, first_block);
            let longest = self.gone.get(&here).map_or(blocks, |count| blocks.max(*count));
            self.gone.insert(here, longest);
        }
        !known
    }

    pub(in crate::state) fn replace(&mut self, chunk: ChunkId, lost: &[(u32, u32)]) {
        for (first, _) in self.of(chunk).collect::<Vec<_>>() {
            self.gone.remove(&(chunk, first));
        }
        self.gone.extend(lost.iter().map(|&(first, blocks)| ((chunk, first), blocks)));
    }

    pub(super) fn chunks(&self) -> impl Iterator<Item = ChunkId> {
        self.gone.keys().map(|(chunk, _)| *chunk)
    }

    pub(super) fn load(&mut self, rows: Vec<(ChunkId, u32, u32)>) {
        self.gone.extend(rows.into_iter().map(|(chunk, first, blocks)| ((chunk, first), blocks)));
    }

    pub(super) fn write(&self, sections: &mut Sections) {
        sections.add(
            Order::Gone,
            of_map(self.gone.clone(), ROWS, |(chunk, first), blocks| (*chunk, *first, *blocks), Block::Gone),
        );
    }
}
