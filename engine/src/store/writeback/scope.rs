//! Which of the waiting blocks a checkpoint writes: the oldest, as many as fit into its budget of disk requests. So each
//! checkpoint ends soon and trims the journal, however long the backlog is.
//!
//! A fork must not wait for the backlog of other chunks. So a checkpoint can also *flush* single chunks: it writes all
//! their blocks, and notes in the delta log that their records are void, although the journal still has them.
//!
//! Invariant: a checkpoint writes every waiting block whose record is before the cut of its chunk.

use crate::store::chunks::{Chunk, Chunks};
use crate::store::pages::deltas::CHANGES_PER_PAGE;
use crate::store::{EXTENT_BLOCKS, MAX_BLOCKS, PAGE_BLOCKS, has_bit};
use shards::journal::Position;
use std::collections::BTreeSet;
use wire::ChunkId;

/// Costs are counted in blocks, of which a disk transfers so many in the time of a request.
const REQUEST: u64 = 128;
/// A checkpoint that flushes chunks takes only this part of its budget from the others, as requests wait for it.
const SHARE_BESIDE_FLUSH: u64 = 8;

pub struct Scope {
    /// The checkpoint trims the journal up to here. All earlier records were in memory when it began.
    pub cut: Position,
    /// It writes the extents that have a block from a record before this position.
    due_before: Position,
    /// The records before this position had taken effect when it began.
    pub applied_before: Position,
    /// The chunks that it flushes up to there.
    pub flushed: BTreeSet<ChunkId>,
}

/// The chunks that a checkpoint is asked to flush.
#[derive(Default)]
pub struct Flushes {
    /// Whatever they cost.
    pub needed: Vec<ChunkId>,
    /// The cheapest groups, as far as the budget goes. Each is of use only as a whole.
    pub wanted: Vec<Vec<ChunkId>>,
    /// More will probably be wanted soon, so the checkpoint is short even if it flushes nothing.
    pub are_expected: bool,
}

impl Scope {
    const ALL_BLOCKS: Position = Position(u64::MAX);

    /// Writes all waiting blocks.
    pub fn all(applied_before: Position) -> Scope {
        Scope { cut: applied_before, due_before: Scope::ALL_BLOCKS, applied_before, flushed: BTreeSet::new() }
    }

    pub fn bounded(chunks: &Chunks, applied_before: Position, budget: u64, flushes: Flushes) -> Scope {
        let is_tight = chunks.backlog.requests() > budget;
        let Some(mut end) = is_tight.then(|| end_of_budget(chunks, budget)).flatten() else {
            return Scope::all(applied_before);
        };
        let (are_expected, flushed) = (flushes.are_expected, flushes.choose(chunks, budget));
        if are_expected || !flushed.is_empty() {
            end = end_of_budget(chunks, budget / SHARE_BESIDE_FLUSH).expect("a smaller budget ends too");
        }
        let cut = end.min(applied_before);
        Scope { cut, due_before: cut, applied_before, flushed }
    }

    /// Whether it leaves records that had taken effect when it began.
    pub fn is_partial(&self) -> bool {
        self.cut < self.applied_before
    }

    /// No replay applies the records of a chunk before this position once the checkpoint is committed.
    pub fn cut_of(&self, id: ChunkId) -> Position {
        if self.flushed.contains(&id) { self.applied_before } else { self.cut }
    }

    /// For [`crate::store::chunks::overlay::Overlay::due`].
    pub fn due_before(&self, id: ChunkId) -> Position {
        if self.flushed.contains(&id) { Scope::ALL_BLOCKS } else { self.due_before }
    }
}

impl Flushes {
    fn choose(self, chunks: &Chunks, budget: u64) -> BTreeSet<ChunkId> {
        let cost_of = |group: &[ChunkId]| {
            let mut costs = Vec::new();
            group
                .iter()
                .filter_map(|id| chunks.get(*id))
                .for_each(|chunk| add_costs(chunk, chunks, &mut costs));
            costs.into_iter().map(|(_, cost)| cost).sum::<u64>()
        };
        let mut groups: Vec<_> = self.wanted.into_iter().map(|group| (cost_of(&group), group)).collect();
        groups.sort_unstable();
        let mut sum = 0;
        let affordable = groups.into_iter().take_while(|(cost, _)| {
            sum += cost;
            sum <= budget * REQUEST
        });
        let chosen = affordable.flat_map(|(_, group)| group).chain(self.needed);
        // A pending clone gets the blocks of its original.
        chosen.flat_map(|id| chunks.pending.source_of(id).into_iter().chain([id])).collect()
    }
}

/// The position behind the batch that uses the budget up, if one does.
fn end_of_budget(chunks: &Chunks, budget: u64) -> Option<Position> {
    let mut costs = Vec::new();
    chunks.dirty().for_each(|chunk| add_costs(&chunks[chunk], chunks, &mut costs));
    costs.sort_unstable();
    let mut sum = 0;
    let last = costs.into_iter().find(|(_, cost)| {
        sum += cost;
        sum > budget * REQUEST
    });
    last.map(|(position, _)| Position(position.0 + 1))
}

/// Adds the cost of each extent and each map page that has waiting blocks, with the oldest record of these.
fn add_costs(chunk: &Chunk, chunks: &Chunks, costs: &mut Vec<(Position, u64)>) {
    let mut previous: Option<u32> = None;
    let (mut page, mut extent) = (0, 0);
    for (number, block) in chunk.overlay.range(0..MAX_BLOCKS) {
        let begins = |unit: u32| previous.is_none_or(|previous| previous / unit != number / unit);
        if begins(PAGE_BLOCKS) {
            page = costs.len();
            let is_read = chunk.is_on_disk_only(number / PAGE_BLOCKS);
            let is_logged = chunks.backlog.logs_deltas && has_bit(chunk.exists, number / PAGE_BLOCKS);
            let write = if is_logged { REQUEST / u64::from(CHANGES_PER_PAGE) } else { REQUEST };
            costs.push((block.position, write + REQUEST * u64::from(is_read)));
        }
        if begins(EXTENT_BLOCKS) {
            extent = costs.len();
            costs.push((block.position, 0));
        }
        let continues = previous.is_some_and(|previous| previous + 1 == number)
            && (!begins(EXTENT_BLOCKS) || follows_on_disk(chunk, number / EXTENT_BLOCKS));
        costs[extent].1 += if continues || block.held.is_direct() { 1 } else { REQUEST };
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
