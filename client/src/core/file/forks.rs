//! Which shared chunks of a file are forked ahead of its writer.
//!
//! After a writer has paused for a clone, its first write to each chunk would wait for a fork. So the chunks that it has
//! written since its previous pause are forked in the background. So is the rest of a group of chunks in which several
//! writes have waited. The others stay shared: a fork costs map pages, and makes the chunk differ from that of the
//! snapshot.
//!
//! The writes that the pause has held up go first. Their forks would otherwise share log entries and checkpoints with
//! those that nobody waits for.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use wire::Epoch;

/// Forks at once. Those of one shard share a checkpoint.
const MAX_RUNNING: u8 = 16;
/// Chunks are grouped by their indexes. After this many misses in a group, the writer will probably reach the rest.
const GROUP_CHUNKS: u32 = 16;
const GROUP_MISSES: usize = 3;

#[derive(Default)]
pub struct ForkAhead {
    /// Chunks that the control node has written since the last pause, by their indexes.
    written: BTreeSet<u32>,
    /// Chunks that were chosen at the last pause, so that a write to them is no miss.
    expected: BTreeSet<u32>,
    /// Other chunks that were written since, and that may have been shared.
    missed: BTreeSet<u32>,
    /// Chunks whose fork has not begun.
    waiting: BTreeSet<u32>,
    running: u8,
    /// No write has been done since the last pause, and some may still wait for their forks.
    is_resuming: bool,
}

/// The forks that a write of the control node sets off.
pub struct AfterWrite {
    /// The forks have yielded to this write.
    pub has_resumed: bool,
    pub group: Option<RangeInclusive<u32>>,
}

impl ForkAhead {
    pub fn note_written(&mut self, index: u32, epoch: Epoch) -> AfterWrite {
        let is_miss = self.written.insert(index) && !self.expected.contains(&index);
        // A fork has a higher epoch than its original, so a file that only grows asks for no maps.
        let group = (is_miss && epoch > Epoch(1)).then(|| self.note_miss(index)).flatten();
        AfterWrite { has_resumed: std::mem::take(&mut self.is_resuming), group }
    }

    /// Returns the chunk's group if it is to be forked now.
    fn note_miss(&mut self, index: u32) -> Option<RangeInclusive<u32>> {
        self.missed.insert(index);
        let first = index - index % GROUP_CHUNKS;
        let group = first..=(first + (GROUP_CHUNKS - 1)).min(u32::MAX - 1);
        (self.missed.range(group.clone()).count() == GROUP_MISSES).then_some(group)
    }

    /// A pause ends. `by_lanes` are the chunks that lanes have written since the last one.
    pub fn plan(&mut self, by_lanes: impl IntoIterator<Item = u32>) {
        self.is_resuming = true;
        self.waiting.extend(std::mem::take(&mut self.written).into_iter().chain(by_lanes));
        (self.expected, self.missed) = (self.waiting.clone(), BTreeSet::new());
    }

    pub fn add(&mut self, indexes: impl IntoIterator<Item = u32>) {
        self.waiting.extend(indexes);
    }

    pub fn cancel(&mut self) {
        self.waiting.clear();
    }

    /// Whether the writes that the pause has held up still go first.
    pub fn yields(&mut self, writes_wait: impl FnOnce() -> bool) -> bool {
        self.is_resuming = self.is_resuming && writes_wait();
        self.is_resuming
    }

    /// The next chunk to fork, unless enough forks are running.
    pub fn next(&mut self) -> Option<u32> {
        (self.running < MAX_RUNNING).then(|| self.waiting.pop_first())?
    }

    pub fn fork_began(&mut self) {
        self.running += 1;
    }

    pub fn fork_ended(&mut self) {
        self.running = self.running.checked_sub(1).expect("a fork ends once");
    }
}
