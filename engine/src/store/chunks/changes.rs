//! Which chunks have changed since the master has got their counts, and what the count scan (count_scan.rs) need not read again.

use shards::mutant::{Mutant, on};
use shards::numbers::ByNumber;
use smallvec::SmallVec;
use std::collections::BTreeSet;
use wire::ChunkId;
use wire::space::CountQuery;

/// Comparisons are remembered for so many chunks: more than the guests on a shard write to.
const MAX_COMPARED: usize = 1 << 15;

/// The results for those map pages of a chunk that had to be compared with the pages of its ancestors.
#[derive(Default)]
pub struct Compared {
    query: CountQuery,
    /// By page number: its written and its released extents.
    pages: SmallVec<[Option<(u8, u8)>; 4]>,
}

impl Compared {
    pub fn get(&self, number: u32) -> Option<(u8, u8)> {
        *self.pages.get(number as usize)?
    }

    pub fn set(&mut self, number: u32, result: Option<(u8, u8)>) {
        if self.pages.len() <= number as usize {
            self.pages.resize(number as usize + 1, None);
        }
        self.pages[number as usize] = result;
    }
}

#[derive(Default)]
pub struct Changes {
    /// The master is yet to hear that these have changed. The flags in the index say what has changed before the start.
    unreported: BTreeSet<ChunkId>,
    /// The last chunk that was reported, so that those with high ids get their turn.
    reported: ChunkId,
    /// Chunks that have not changed since their count began.
    unchanged: BTreeSet<ChunkId>,
    /// Overlays whose header may have changed since their last count was reported.
    trimmed: BTreeSet<ChunkId>,
    compared: ByNumber<ChunkId, Compared>,
}

impl Changes {
    pub fn note_chunk(&mut self, id: ChunkId) {
        self.unreported.insert(id);
        self.unchanged.remove(&id);
    }

    /// A checkpoint has saved a map page in which an extent has got a place, or lost it.
    #[inline(never)]
    pub fn note_remapped(&mut self, id: ChunkId, number: u32) {
        self.note_chunk(id);
        self.compared.get_mut(&id).into_iter().for_each(|compared| compared.set(number, None));
    }

    pub fn note_trimmed(&mut self, id: ChunkId) {
        if !on(Mutant::TrimsGoUnreported) {
            self.trimmed.insert(id);
        }
    }

    pub fn take_trimmed(&mut self, id: ChunkId) -> bool {
        self.trimmed.remove(&id)
    }

    pub fn has_unreported(&self) -> bool {
        !self.unreported.is_empty()
    }

    pub fn take_unreported(&mut self, most: usize) -> Vec<ChunkId> {
        let in_turn = self.unreported.range(self.reported..).chain(self.unreported.range(..self.reported));
        let taken: Vec<ChunkId> = in_turn.copied().take(most).collect();
        taken.iter().for_each(|id| _ = self.unreported.remove(id));
        self.reported = taken.last().copied().unwrap_or(self.reported);
        taken
    }

    pub fn begin_count(&mut self, query: CountQuery) {
        self.unchanged.insert(query.chunk);
        if self.compared.get(&query.chunk).is_some_and(|compared| compared.query != query) {
            self.compared.remove(&query.chunk);
        }
    }

    /// Whether the chunk is as it was when its count began.
    pub fn is_unchanged(&self, id: ChunkId) -> bool {
        self.unchanged.contains(&id)
    }

    /// Returns [`Changes::is_unchanged`].
    pub fn end_count(&mut self, id: ChunkId) -> bool {
        self.unchanged.remove(&id)
    }

    pub fn compared(&self, id: ChunkId) -> Option<&Compared> {
        self.compared.get(&id)
    }

    pub fn remember(&mut self, query: CountQuery, number: u32, result: (u8, u8)) {
        if self.compared.len() >= MAX_COMPARED && !self.compared.contains_key(&query.chunk) {
            self.compared.clear();
        }
        let new = || Compared { query, ..Compared::default() };
        self.compared.entry(query.chunk).or_insert_with(new).set(number, Some(result));
    }

    pub fn forget(&mut self, id: ChunkId) {
        self.unreported.remove(&id);
        self.unchanged.remove(&id);
        self.trimmed.remove(&id);
        self.compared.remove(&id);
    }
}
