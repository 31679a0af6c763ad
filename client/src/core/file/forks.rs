//! Which shared chunks of a file are forked ahead of its writer.
//!
//! After a writer has paused for a clone, its first write to each chunk would wait for a fork. Two kinds of chunks are
//! therefore forked in the background: *hot* ones, which were written in both of the last two intervals between pauses,
//! and those in front of a writer that goes from one chunk to the next. The others stay shared: a fork in vain delays
//! the forks that writes wait for, and makes the chunk differ from that of the snapshot.
//!
//! The writes that the pause has held up go first. Their forks would otherwise share log entries and checkpoints with
//! those that nobody waits for.
//!
//! Invariant: the control node makes the first write to each chunk that a pause has left shared. It forks the chunk for
//! that write, or has forked it ahead and delegates it for reading only.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use wire::Epoch;

/// Forks at once. Those of one shard share a checkpoint.
const MAX_RUNNING: u8 = 16;
/// One chunk is forked ahead for each so many that were written in a row, up to a limit. So a writer that stops has
/// needed four of five forks.
const RUN_PER_FORK: usize = 4;
const MAX_AHEAD_OF_RUN: usize = 8;

/// All sets hold the indexes of chunks.
#[derive(Default)]
pub struct ForkAhead {
    /// Chunks that the control node has written since the last pause.
    written: BTreeSet<u32>,
    /// Chunks that the control node wrote in the interval before that pause.
    written_before: BTreeSet<u32>,
    /// Chunks that are in both sets.
    hot: BTreeSet<u32>,
    /// Chunks that were chosen for a fork since the last pause, and have not been written yet.
    expected: BTreeSet<u32>,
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
    /// The chunks that a sequential writer reaches next.
    pub ahead: Option<RangeInclusive<u32>>,
}

impl ForkAhead {
    pub fn note_written(&mut self, index: u32, epoch: Epoch) -> AfterWrite {
        let is_first = self.written.insert(index);
        if is_first {
            self.expected.remove(&index);
            self.hot.extend(self.written_before.get(&index));
        }
        // A fork has a higher epoch than its original, so a file that only grows asks for no maps.
        let ahead = (is_first && epoch > Epoch(1)).then(|| self.ahead_of_run(index)).flatten();
        AfterWrite { has_resumed: std::mem::take(&mut self.is_resuming), ahead }
    }

    /// The chunks to fork behind the run of written chunks that ends with `last`.
    fn ahead_of_run(&self, last: u32) -> Option<RangeInclusive<u32>> {
        let backwards = self.written.range(..=last).rev().zip((0..=last).rev());
        let run = backwards.take_while(|(written, index)| *written == index);
        let count = run.take(RUN_PER_FORK * MAX_AHEAD_OF_RUN).count() / RUN_PER_FORK;
        let ahead = last.checked_add(1)?..=last.saturating_add(count as u32).min(u32::MAX - 1);
        (!ahead.is_empty()).then_some(ahead)
    }

    /// Whether the control node has to see the next write to the chunk, to learn that its fork was needed.
    pub fn expects_write(&self, index: u32) -> bool {
        self.expected.contains(&index)
    }

    /// A pause ends, and a new interval begins.
    pub fn plan(&mut self) {
        self.is_resuming = true;
        self.written_before = std::mem::take(&mut self.written);
        self.waiting.append(&mut self.hot);
        self.expected = self.waiting.clone();
    }

    pub fn add(&mut self, indexes: impl IntoIterator<Item = u32>) {
        for index in indexes {
            if !self.written.contains(&index) && self.expected.insert(index) {
                self.waiting.insert(index);
            }
        }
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

#[cfg(test)]
mod tests {
    use super::*;
    use shards::sim::Rng;

    /// What a writer's last interval has cost.
    #[derive(PartialEq, Eq, Debug)]
    struct Cost {
        needed: usize,
        forks: usize,
        /// Writes that have waited for their forks.
        waits: usize,
    }

    /// Plays intervals on a disk whose chunks are all shared after each pause, and whose forks take no time.
    fn cost_of(intervals: &[Vec<u32>]) -> Cost {
        let mut plan = ForkAhead::default();
        let play = |writes: &Vec<u32>| {
            let mut forked = BTreeSet::new();
            let mut waits = 0;
            plan.plan();
            for &index in writes {
                forked.extend(std::iter::from_fn(|| plan.next()));
                waits += usize::from(forked.insert(index));
                let ahead = plan.note_written(index, Epoch(2)).ahead;
                plan.add(ahead.into_iter().flatten());
            }
            forked.extend(std::iter::from_fn(|| plan.next()));
            Cost { needed: BTreeSet::from_iter(writes).len(), forks: forked.len(), waits }
        };
        intervals.iter().map(play).last().expect("there is an interval")
    }

    fn uniform(rng: &mut Rng, chunks: u64, writes: u64) -> Vec<u32> {
        (0..writes).map(|_| rng.below(chunks) as u32).collect()
    }

    #[test]
    fn a_uniform_writer_gets_at_most_13_forks_for_10_that_it_needs() {
        const CHUNKS: u64 = 16_384;
        let mut rng = Rng::new(1);
        for writes_per_100_chunks in [1, 10, 20, 40, 70, 100, 150, 300] {
            let writes = CHUNKS * writes_per_100_chunks / 100;
            let cost = cost_of(&[(); 3].map(|()| uniform(&mut rng, CHUNKS, writes)));
            assert!(cost.forks * 10 <= cost.needed * 13, "{writes} writes: {cost:?}");
        }
    }

    #[test]
    fn hot_chunks_are_forked_ahead_from_the_second_pause_on_until_they_rest() {
        let hot = || vec![3, 100, 70_000];
        assert_eq!(cost_of(&[hot(), hot()]), Cost { needed: 3, forks: 3, waits: 3 });
        assert_eq!(cost_of(&[hot(), hot(), hot(), hot()]), Cost { needed: 3, forks: 3, waits: 0 });
        assert_eq!(cost_of(&[hot(), hot(), vec![3], vec![3]]), Cost { needed: 1, forks: 1, waits: 0 });
    }

    #[test]
    fn a_sequential_writer_waits_for_its_first_four_forks_only() {
        for chunks in 4..100 {
            let cost = cost_of(&[(500..500 + chunks).collect()]);
            assert!(cost.waits == 4 && cost.forks * 4 <= cost.needed * 5, "{cost:?}");
        }
        let two_streams = (0..40).flat_map(|n| [n, 1000 + n]).collect();
        assert_eq!(cost_of(&[two_streams]).waits, 8);
        assert_eq!(cost_of(&[(u32::MAX - 6..u32::MAX).collect()]).forks, 6, "no chunk follows the last one");
    }
}
