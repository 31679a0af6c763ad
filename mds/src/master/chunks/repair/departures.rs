//! The servers that balancing has taken chunks from. It brings none back there soon.
//!
//! Each move lowers the imbalance by the counts and the reports. But a count can be out of date, and a report can include
//! what a conversion takes for a moment. So this memory ends moves that only seem to pay.

use shards::Timestamp;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;
use wire::{ChunkId, CsId};

const KEPT: Duration = Duration::from_secs(3600);
/// About 4 MB.
const MAX_DEPARTURES: usize = 1 << 16;

#[derive(Default)]
pub struct Departures {
    all: BTreeSet<(ChunkId, CsId)>,
    /// The oldest first.
    by_age: VecDeque<(Timestamp, ChunkId, CsId)>,
}

impl Departures {
    pub fn add(&mut self, chunks: &[ChunkId], from: CsId, now: Timestamp) {
        let new = chunks.iter().filter(|chunk| self.all.insert((**chunk, from)));
        self.by_age.extend(new.map(|chunk| (now, *chunk, from)));
    }

    pub fn has_left(&self, chunk: ChunkId, cs: CsId) -> bool {
        self.all.contains(&(chunk, cs))
    }

    pub fn expire(&mut self, now: Timestamp) {
        while let Some(&(at, chunk, cs)) = self.by_age.front()
            && (now.since(at) >= KEPT || self.by_age.len() > MAX_DEPARTURES)
        {
            self.by_age.pop_front();
            self.all.remove(&(chunk, cs));
        }
    }
}
