//! Goes through the chunks that a change of the metadata may have made due for a conversion, which no chunk server can notice:
//! those of files with other attributes or in another directory, and coded ones whose related clones were deleted. The
//! exchange then hands the due ones to their shards.
//!
//! A new master can't know how far the last one has come, so it reviews all files. It passes over most chunks at a glance.

use crate::state::queries::{self, BasePolicies, BasePolicy};
use crate::state::{ALL_INDEXES, Changes, NameWalk, State, Wish};
use shards::mutant::{Mutant, on};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use wire::{ChunkId, FileId, ROOT};

/// The scan finds what does not fit.
const MAX_QUEUED: usize = 1 << 18;
/// A file, or a chunk that has to be judged, takes as long as so many chunks that are passed over.
const WEIGHT: usize = 16;

/// The names below a directory from a path on, and the files that were found there and are not finished.
struct Tree {
    after: Option<String>,
    files: Vec<(FileId, u32)>,
}

#[derive(Default)]
pub struct Review {
    has_begun: bool,
    chunks: VecDeque<ChunkId>,
    /// By their tops. They take turns, so that a change of the root does not hold up that of one disk.
    trees: BTreeMap<FileId, Tree>,
    last_top: FileId,
}

fn with_snapshots(file: FileId, state: &State) -> impl Iterator<Item = (FileId, u32)> {
    [file].into_iter().chain(state.snapshots().frozen_of(file)).map(|file| (file, 0))
}

/// False if the chunk is as this file wants it, and a rebase can't begin with it or frees nothing.
fn may_be_due(chunk: ChunkId, wanted: &BasePolicy, state: &State) -> bool {
    let coded = state.chunks().coded();
    let Some(link) = coded.base_link(chunk) else { return matches!(wanted.wish, Wish::Coded(_)) };
    let Some(record) = coded.base(link.base) else { return false };
    let is_wanted = [Wish::Unset, Wish::Coded(record.encoding())].contains(&wanted.wish)
        && record.parity >= wanted.min_parity;
    let is_changed = |blocks| link.usage.extents > 0 || link.usage.base_blocks < blocks;
    let of_original = || coded.base_link(state.chunks().ancestry().original_of(chunk)?);
    !is_wanted
        || record.sealed.as_ref().is_some_and(|sealed| is_changed(sealed.data_blocks))
            && of_original().is_none_or(|original| original.base != link.base)
}

impl Review {
    pub fn note(&mut self, changes: &Changes, state: &State) {
        changes.base_policies.iter().for_each(|top| self.add_tree(*top, state));
        let coded = state.chunks().coded();
        if coded.has_links() {
            let places = changes.space.iter().filter(|(_, index)| *index != ALL_INDEXES);
            let chunks = places.filter_map(|&(file, index)| queries::chunk_ids_of(state, file, index).next());
            let chunks = chunks.map(|(_, chunk)| chunk).filter(|chunk| coded.base_link(*chunk).is_some());
            let room = MAX_QUEUED - self.chunks.len();
            self.chunks.extend(chunks.take(room));
        }
    }

    /// A tree that is being reviewed begins again.
    fn add_tree(&mut self, top: FileId, state: &State) {
        if queries::uses_coding(state) && self.trees.len() < MAX_QUEUED && !on(Mutant::EncodingWaitsForScan) {
            let after = state.namespace().is_directory(top).then(String::new);
            let files = if after.is_some() { Vec::new() } else { with_snapshots(top, state).collect() };
            self.trees.insert(top, Tree { after, files });
        }
    }

    /// The next chunks that may be due. The budget is in chunks that are passed over.
    pub fn next(&mut self, mut budget: usize, state: &State) -> Vec<ChunkId> {
        if !std::mem::replace(&mut self.has_begun, true) {
            self.add_tree(ROOT, state);
        }
        let mut next =
            Vec::from_iter(self.chunks.drain(..self.chunks.len().min(budget.div_ceil(2 * WEIGHT))));
        budget = budget.saturating_sub(WEIGHT * next.len());
        while budget > 0 {
            let later = self.trees.range((Excluded(self.last_top), Unbounded));
            let Some(top) = later.chain(&self.trees).next().map(|(top, _)| *top) else { break };
            self.last_top = top;
            let tree = self.trees.get_mut(&top).expect("it was just found");
            while budget > 0 && tree.advance(top, state, &mut budget, &mut next) {}
            if tree.after.is_none() && tree.files.is_empty() {
                self.trees.remove(&top);
            }
        }
        next
    }
}

impl Tree {
    /// Reads some chunks of one file, or finds the next file. Returns false at the end.
    fn advance(&mut self, top: FileId, state: &State, budget: &mut usize, chunks: &mut Vec<ChunkId>) -> bool {
        *budget = budget.saturating_sub(WEIGHT);
        if let Some((file, first)) = self.files.pop() {
            let wanted = std::cell::LazyCell::new(|| BasePolicies::new(state).of_file(file));
            for (index, chunk) in queries::chunk_ids_of(state, file, first) {
                let is_candidate = may_be_due(chunk, &wanted, state);
                chunks.extend(is_candidate.then_some(chunk));
                *budget = budget.saturating_sub(if is_candidate { WEIGHT } else { 1 });
                if *budget == 0 {
                    self.files.extend(index.checked_add(1).map(|next| (file, next)));
                    break;
                }
            }
            return true;
        }
        let Some(after) = self.after.take().filter(|_| state.namespace().is_directory(top)) else {
            return false;
        };
        let mut walk = NameWalk::new(state, top, &after);
        let Some(file) = walk.next() else { return false };
        self.after = Some(walk.path());
        self.files.extend(with_snapshots(file, state));
        true
    }
}
