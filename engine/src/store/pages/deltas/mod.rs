//! The delta log (docs/internals/chunk-store.md, "The delta log"): a checkpoint appends small changes of map pages, of
//! the index and of the other tables to the file `deltas`, instead of writing a page for each. Those of map pages stay in
//! memory (table.rs), and are applied when the page is loaded. A map page is named by the number of its pair here.
//!
//! The log has two *generations*, each in its own half of the file. Checkpoints append to the current one, and *compact*
//! the old one: they write its pages whole, a few at a time. Then its half is free, and the current one may become old.
//!
//! Invariants:
//! - the root names the length of both generations, and its sum covers each of their blocks;
//! - a checkpoint writes only behind the end of the current generation, so it can't damage a committed block;
//! - a delta names the version of its page, so writing a page whole needs no record. Logging is always optional.

pub mod format;
mod table;

use super::{CheckpointId, MapPage, PageKind, mark};
use crate::store::StoreConfig;
use format::{Batch, BlockId, Entries, GROUP_BLOCKS, Record, Words};
use shards::journal::Position;
use shards::{BLOCK_BYTES, Buf};
use std::collections::BTreeMap;
use table::Table;
pub use table::TablePage;
use wire::ChunkId;

/// One page is compacted for so many that change.
pub const CHANGES_PER_PAGE: u32 = 16;
/// A map page with more changed words than this is written whole.
pub const MAX_WORDS: usize = 48;

/// Where the two generations are, as the root stores it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Shape {
    /// Of the current generation.
    pub half: u8,
    pub current_blocks: u32,
    pub old_blocks: u32,
}

impl Shape {
    /// The first block of each group, and the number of its blocks. The oldest comes first.
    pub fn groups(self) -> impl Iterator<Item = (BlockId, u32)> {
        [(1 - self.half, self.old_blocks), (self.half, self.current_blocks)].into_iter().flat_map(
            |(half, end)| {
                let firsts = (0..end).step_by(GROUP_BLOCKS as usize);
                firsts.map(move |number| (BlockId { half, number }, GROUP_BLOCKS.min(end - number)))
            },
        )
    }
}

/// The limits of a log follow from the memory for map pages.
#[derive(Clone, Copy)]
struct Limits {
    memory: u64,
    /// Of one generation. A start reads both copies of two.
    blocks: usize,
}

impl Limits {
    fn of(config: &StoreConfig) -> Limits {
        let memory = (config.map_cache_bytes / 8).clamp(2 << 10, 64 << 20);
        Limits { memory, blocks: (2 * memory as usize / BLOCK_BYTES).max(8) }
    }
}

#[derive(Default)]
pub struct DeltaLog {
    table: Table,
    /// For each half, the checkpoint of each of its blocks, and their contribution to the root's sum.
    blocks: [Vec<CheckpointId>; 2],
    sum: u64,
    /// The chunks whose journal records before a position are void, until the journal is trimmed that far.
    flushed: BTreeMap<ChunkId, Position>,
    /// The records of the checkpoint that is being encoded.
    batch: Batch,
    /// Changes of pages for which no page was compacted yet, and the blocks of the last checkpoint.
    credit: u32,
    last_blocks: usize,
    /// Blocks up to this checkpoint have a damaged copy, and are compacted in a hurry.
    damaged_up_to: CheckpointId,
}

impl DeltaLog {
    pub fn shape(&self) -> Shape {
        let half = self.table.half();
        Shape { half, current_blocks: self.current().len() as u32, old_blocks: self.old().len() as u32 }
    }

    pub fn sum(&self) -> u64 {
        self.sum
    }

    fn current(&self) -> &[CheckpointId] {
        &self.blocks[usize::from(self.table.half())]
    }

    fn old(&self) -> &[CheckpointId] {
        &self.blocks[usize::from(1 - self.table.half())]
    }

    /// Brings a map page up to date that was read from this number in `maps`.
    pub fn apply(&mut self, number: u64, page: &mut MapPage) {
        self.table.apply(number, page);
    }

    pub fn has_deltas(&self, number: u64) -> bool {
        self.table.contains(number)
    }

    /// A map page is being written whole, or is gone.
    pub fn forget_map_page(&mut self, number: u64) {
        self.table.forget_map_page(number);
    }

    /// The words in which a map page differs from its version in `maps`.
    pub fn logged_words(&self, number: u64) -> impl Iterator<Item = u16> {
        self.table.words(number)
    }

    pub fn forget_table_page(&mut self, kind: PageKind, page: u32) {
        self.table.forget_table_page((kind, page));
    }

    pub fn retain_map_pages(&mut self, exists: impl Fn(u64) -> bool) {
        let gone = self.table.map_pages().into_iter().filter(|number| !exists(*number));
        gone.for_each(|number| self.table.forget_map_page(number));
    }

    /// Whether a record of the journal is void, as a checkpoint has flushed its chunk.
    pub fn is_flushed(&self, chunk: ChunkId, position: Position) -> bool {
        self.flushed.get(&chunk).is_some_and(|before| position < *before)
    }

    // ---- a checkpoint ----

    /// The pages of `maps` and of the other files that a checkpoint with this budget of requests compacts.
    pub fn due_pages(&mut self, config: &StoreConfig, budget: u64) -> (Vec<u64>, Vec<TablePage>) {
        let blocks_left = Limits::of(config).blocks.saturating_sub(self.current().len());
        let earned = (self.credit / CHANGES_PER_PAGE) as usize;
        self.credit %= CHANGES_PER_PAGE;
        let wanted = match blocks_left == 0 || self.is_damaged() {
            true => usize::MAX,
            // The old generation must be gone when the current one is full.
            false => earned.max((self.table.old_pages() * self.last_blocks).div_ceil(blocks_left)),
        };
        self.table.next_old(wanted.min(budget.div_ceil(2) as usize))
    }

    /// Whether a checkpoint may log changes.
    pub fn has_room(&self, config: &StoreConfig) -> bool {
        self.current().len() < Limits::of(config).blocks
    }

    /// Logs the changes of a map page. False if the page must be written whole.
    pub fn log_map_page(
        &mut self,
        config: &StoreConfig,
        number: u64,
        page: &MapPage,
        checkpoint: CheckpointId,
    ) -> bool {
        self.credit += 1;
        let has_memory = self.table.memory() < Limits::of(config).memory || self.table.contains(number);
        if !has_memory || page.change_count() > MAX_WORDS {
            return false;
        }
        // A record without words still gives the page a new version for the read cache: checksums can collide.
        let (version, words): (_, Words) = (page.written.0 as u32, page.changes().collect());
        let known = self.table.add_words(number, version, &words, checkpoint, self.table.half());
        if known + words.len() > MAX_WORDS {
            self.table.forget_map_page(number);
            return false;
        }
        self.batch.push(&Record::Words { page: number, version, words });
        true
    }

    /// Logs the states of chunks that the index has, except on the pages that the checkpoint writes.
    pub fn log_entries(&mut self, entries: &Entries, is_written: impl Fn(u32) -> bool) {
        for (page, records) in entries.by_page().filter(|(page, _)| !is_written(*page)) {
            self.table.add_table_page((PageKind::Index, page), self.table.half());
            records.for_each(|record| self.batch.push_encoded(record));
        }
    }

    /// Logs changed words of a page of a table.
    pub fn log_table_page(&mut self, kind: PageKind, page: u32, words: Words) {
        self.table.add_table_page((kind, page), self.table.half());
        self.batch.push(&Record::TableWords { kind, page, words });
    }

    /// The checkpoint has the effects of the chunk's records before this position.
    pub fn log_flushed(&mut self, chunk: ChunkId, before: Position) {
        self.flushed.insert(chunk, before);
    }

    /// Ends the records of a checkpoint that trims the journal up to `cut`, after all its pages were encoded. Returns
    /// the blocks to write.
    pub fn seal(
        &mut self,
        config: &StoreConfig,
        checkpoint: CheckpointId,
        cut: Position,
    ) -> Vec<(BlockId, Buf)> {
        // Each checkpoint repeats them, because the positions of a journal that was moved begin again.
        self.flushed.retain(|_, before| *before > cut);
        for (&chunk, &before) in &self.flushed {
            self.batch.push(&Record::Flushed { chunk, before });
        }
        let first = BlockId { half: self.table.half(), number: self.current().len() as u32 };
        let blocks = std::mem::take(&mut self.batch).seal(first, checkpoint);
        blocks.iter().for_each(|(id, _)| self.add_block(*id, checkpoint));
        self.last_blocks = blocks.len();
        if self.table.old_pages() == 0 {
            self.drop_old_generation(Limits::of(config));
        }
        blocks
    }

    fn add_block(&mut self, id: BlockId, checkpoint: CheckpointId) {
        let blocks = &mut self.blocks[usize::from(id.half)];
        assert_eq!(blocks.len(), id.number as usize, "a generation has a gap");
        blocks.push(checkpoint);
        self.sum ^= mark(PageKind::Deltas, id.in_header(), checkpoint);
    }

    /// Frees its half for the next checkpoint, which begins a new generation there if the current one is large enough.
    fn drop_old_generation(&mut self, limits: Limits) {
        let half = 1 - self.table.half();
        for (number, checkpoint) in (0..).zip(std::mem::take(&mut self.blocks[usize::from(half)])) {
            self.sum ^= mark(PageKind::Deltas, BlockId { half, number }.in_header(), checkpoint);
        }
        let is_large =
            self.current().len() >= limits.blocks / 4 || self.table.memory() >= limits.memory / 4 * 3;
        if is_large || self.is_damaged() {
            self.table.rotate();
        }
    }

    // ---- damage ----

    /// Whether further checkpoints must follow, until no block with a damaged copy is needed any more.
    pub fn is_damaged(&self) -> bool {
        self.old().first().or(self.current().first()).is_some_and(|oldest| *oldest <= self.damaged_up_to)
    }

    /// Verifies both copies of the blocks in the group that begins with `first`. Returns whether all are intact.
    pub fn verify(&mut self, first: BlockId, group: &[u8]) -> bool {
        let blocks = self.blocks[usize::from(first.half)].iter().skip(first.number as usize);
        let is_damaged = |(number, checkpoint): &(u32, &CheckpointId)| {
            let copies = BlockId { number: *number, ..first }.copies(group, **checkpoint);
            copies.iter().any(|(found, _)| *found != Some(**checkpoint))
        };
        let newest = (first.number..).zip(blocks.take(GROUP_BLOCKS as usize)).filter(is_damaged).last();
        self.damaged_up_to = newest.map_or(self.damaged_up_to, |(_, bad)| self.damaged_up_to.max(*bad));
        newest.is_none()
    }

    // ---- recovery ----

    /// An empty log, into which the blocks of this shape are loaded, the oldest first.
    pub fn for_loading(shape: Shape) -> DeltaLog {
        DeltaLog { table: Table::new(shape.half), ..DeltaLog::default() }
    }

    /// Adds a block and its records. Returns those among them that are for the pages of other files than `maps`.
    pub fn load(
        &mut self,
        id: BlockId,
        checkpoint: CheckpointId,
        is_last_checkpoint: bool,
        records: Vec<Record>,
    ) -> Vec<Record> {
        self.add_block(id, checkpoint);
        let mut others = Vec::new();
        for record in records {
            match record {
                Record::Words { page, version, words } => {
                    self.table.add_words(page, version, &words, checkpoint, id.half);
                }
                Record::Flushed { chunk, before } if is_last_checkpoint => self.log_flushed(chunk, before),
                Record::Flushed { .. } => {}
                Record::Entry { .. } | Record::TableWords { .. } => others.push(record),
            }
        }
        others
    }

    /// Changes of this page come from these halves of the log.
    pub fn table_page_loaded(&mut self, page: TablePage, halves: [bool; 2]) {
        let current = self.table.half();
        let oldest = [1 - current, current].into_iter().find(|half| halves[usize::from(*half)]);
        oldest.into_iter().for_each(|half| self.table.add_table_page(page, half));
    }
}
