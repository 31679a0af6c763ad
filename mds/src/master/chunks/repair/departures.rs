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
const EXPIRED_PER_STEP: usize = 256;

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
        self.forget_oldest(self.by_age.len().saturating_sub(MAX_DEPARTURES));
    }

    pub fn has_left(&self, chunk: ChunkId, cs: CsId) -> bool {
        self.all.contains(&(chunk, cs))
    }

    pub fn expire(&mut self, now: Timestamp) {
        let expired = self.by_age.partition_point(|(at, ..)| now.since(*at) >= KEPT);
        self.forget_oldest(expired.min(EXPIRED_PER_STEP));
    }

    fn forget_oldest(&mut self, count: usize) {
        self.by_age.drain(..count).for_each(|(_, chunk, cs)| _ = self.all.remove(&(chunk, cs)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_are_forgotten_when_there_are_too_many_and_the_expired_a_few_at_a_time() {
        let (mut departures, cs) = (Departures::default(), CsId(1));
        let chunks = Vec::from_iter((0..=MAX_DEPARTURES as u64).map(ChunkId));
        departures.add(&chunks, cs, Timestamp(0));
        departures.expire(Timestamp(0).after(KEPT / 2));
        let first_kept = |departures: &Departures| chunks.iter().position(|c| departures.has_left(*c, cs));
        assert_eq!(first_kept(&departures), Some(1));
        departures.expire(Timestamp(0).after(KEPT));
        assert_eq!(first_kept(&departures), Some(1 + EXPIRED_PER_STEP));
    }
}
