//! Goes through the chunks that a log entry may have made due for a conversion, which no chunk server can notice: those of
//! files with a new encoding, and coded ones whose original was deleted. The exchange then hands the due ones to their shards.

use crate::state::{ALL_INDEXES, Changes, NameWalk, State, queries};
use shards::mutant::{Mutant, on};
use std::collections::VecDeque;
use wire::{ChunkId, FileId};

/// The scan finds what does not fit.
const MAX_QUEUED: usize = 1 << 18;

/// The names below a directory from a path on, and the files that were found there and are not finished.
struct Tree {
    top: FileId,
    after: Option<String>,
    files: Vec<(FileId, u32)>,
}

#[derive(Default)]
pub struct Review {
    chunks: VecDeque<ChunkId>,
    /// They take turns, so that a change of the root does not hold up that of one disk.
    trees: VecDeque<Tree>,
}

fn with_snapshots(file: FileId, state: &State) -> impl Iterator<Item = (FileId, u32)> {
    [file].into_iter().chain(state.snapshots().frozen_of(file)).map(|file| (file, 0))
}

impl Review {
    pub fn note(&mut self, changes: &Changes, state: &State) {
        let room = if on(Mutant::EncodingWaitsForScan) { 0 } else { MAX_QUEUED - self.trees.len() };
        for &top in changes.encodings.iter().take(room) {
            let after = state.namespace().is_directory(top).then(String::new);
            let files = if after.is_some() { Vec::new() } else { with_snapshots(top, state).collect() };
            self.trees.push_back(Tree { top, after, files });
        }
        let coded = state.chunks().coded();
        if coded.has_links() {
            let places = changes.space.iter().filter(|(_, index)| *index != ALL_INDEXES);
            let chunks = places.filter_map(|&(file, index)| queries::chunk_ids_of(state, file, index).next());
            let chunks = chunks.map(|(_, chunk)| chunk).filter(|chunk| coded.base_link(*chunk).is_some());
            let room = MAX_QUEUED - self.chunks.len();
            self.chunks.extend(chunks.take(room));
        }
    }

    /// The next chunks. Each of them, and each file, takes one of the budget.
    pub fn next(&mut self, mut budget: usize, state: &State) -> Vec<ChunkId> {
        let mut next = Vec::from_iter(self.chunks.drain(..self.chunks.len().min(budget.div_ceil(2))));
        budget -= next.len();
        while budget > 0
            && let Some(mut tree) = self.trees.pop_front()
        {
            while budget > 0 && tree.advance(state, &mut budget, &mut next) {}
            if budget == 0 {
                self.trees.push_back(tree);
            }
        }
        next
    }
}

impl Tree {
    /// Reads some chunks of one file, or finds the next file. Returns false at the end.
    fn advance(&mut self, state: &State, budget: &mut usize, chunks: &mut Vec<ChunkId>) -> bool {
        *budget -= 1;
        if let Some((file, first)) = self.files.pop() {
            let mut rest = queries::chunk_ids_of(state, file, first);
            let before = chunks.len();
            chunks.extend(rest.by_ref().take(*budget).map(|(_, chunk)| chunk));
            *budget -= chunks.len() - before;
            self.files.extend(rest.next().map(|(index, _)| (file, index)));
            return true;
        }
        let Some(after) = self.after.take().filter(|_| state.namespace().is_directory(self.top)) else {
            return false;
        };
        let mut walk = NameWalk::new(state, self.top, &after);
        let Some(file) = walk.next() else { return false };
        self.after = Some(walk.path());
        self.files.extend(with_snapshots(file, state));
        true
    }
}
