//! Which of the waiting blocks a checkpoint writes: the oldest, as many as fit into its budget of disk requests. So each
//! checkpoint ends soon and trims the journal, however long the backlog is.
//!
//! Invariant: a checkpoint writes every waiting block whose record is before its cut.

use crate::store::chunks::{Chunk, Chunks};
use crate::store::{EXTENT_BLOCKS, MAX_BLOCKS, PAGE_BLOCKS};
use shards::journal::Position;

/// Costs are counted in blocks, of which a disk transfers so many in the time of a request.
const REQUEST: u64 = 128;

#[derive(Clone, Copy)]
pub struct Scope {
    /// The checkpoint trims the journal up to here. All earlier records were in memory when it began.
    pub cut: Position,
    /// It writes the extents that have a block from a record before this position.
    pub due_before: Position,
    /// It leaves records that had taken effect when it began.
    pub is_partial: bool,
}

impl Scope {
    pub const ALL_BLOCKS: Position = Position(u64::MAX);

    /// Without a `budget`, the checkpoint writes everything.
    pub fn choose(chunks: &Chunks, applied_before: Position, budget: Option<u64>) -> Scope {
        let is_tight = |budget: &u64| chunks.backlog.requests() > *budget;
        match budget.filter(is_tight).and_then(|budget| end_of_budget(chunks, budget)) {
            Some(end) => {
                let cut = end.min(applied_before);
                Scope { cut, due_before: cut, is_partial: cut < applied_before }
            }
            None => Scope { cut: applied_before, due_before: Scope::ALL_BLOCKS, is_partial: false },
        }
    }
}

/// The position behind the batch that uses the budget up, if one does.
fn end_of_budget(chunks: &Chunks, budget: u64) -> Option<Position> {
    let mut costs = Vec::new();
    chunks.dirty().for_each(|id| add_costs(&chunks[id], &mut costs));
    costs.sort_unstable();
    let mut sum = 0;
    let last = costs.into_iter().find(|(_, cost)| {
        sum += cost;
        sum > budget * REQUEST
    });
    last.map(|(position, _)| Position(position.0 + 1))
}

/// Adds the cost of each extent and each map page that has waiting blocks, with the oldest record of these.
fn add_costs(chunk: &Chunk, costs: &mut Vec<(Position, u64)>) {
    let mut previous: Option<u32> = None;
    let (mut page, mut extent) = (0, 0);
    for (number, block) in chunk.overlay.range(0..MAX_BLOCKS) {
        let begins = |unit: u32| previous.is_none_or(|previous| previous / unit != number / unit);
        if begins(PAGE_BLOCKS) {
            page = costs.len();
            let is_read = chunk.is_on_disk_only(number / PAGE_BLOCKS);
            costs.push((block.position, REQUEST * (1 + u64::from(is_read))));
        }
        if begins(EXTENT_BLOCKS) {
            extent = costs.len();
            costs.push((block.position, 0));
        }
        let continues = previous.is_some_and(|previous| previous + 1 == number)
            && (!begins(EXTENT_BLOCKS) || follows_on_disk(chunk, number / EXTENT_BLOCKS));
        costs[extent].1 += if continues { 1 } else { REQUEST };
        for at in [page, extent] {
            costs[at].0 = costs[at].0.min(block.position);
        }
        previous = Some(number);
    }
}

/// Whether the chunk's `nth` extent is known to follow the one before it in `data`. New ones are taken in order.
fn follows_on_disk(chunk: &Chunk, nth: u32) -> bool {
    !chunk.is_on_disk_only(nth * EXTENT_BLOCKS / PAGE_BLOCKS)
        && chunk.extent(nth - 1).map(|before| before + 1) == chunk.extent(nth)
}
