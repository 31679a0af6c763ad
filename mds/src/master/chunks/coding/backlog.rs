//! What happens when rebases fall behind, as they do on busy hard disks: the greatest gain of a shard goes first, and an
//! overdue rebase gets a share of the disks' time. Overlays therefore grow only until that share is enough.

use shards::ConnId;
use shards::mutant::{Mutant, on};
use std::collections::BTreeMap;
use wire::ChunkId;

/// From twice the least gain on, a rebase is overdue. With 4+2 a sixth of the chunk is then in its overlay.
const OVERDUE_GAIN_PERCENT: u64 = 33;
/// What conversions get without a share.
const TRICKLE_PERCENT: u64 = 4;

#[derive(Default)]
pub(super) struct Backlog {
    /// For each shard, the rebase with the greatest gain that has found no free slot.
    greatest: BTreeMap<ConnId, (ChunkId, u64)>,
    /// By the new base: the rebases that do not trickle, and the percent of time that they ask for.
    shares: BTreeMap<ChunkId, u64>,
}

impl Backlog {
    /// Whether a rebase must leave the shard to a much better one. `waits` tells whether a chunk still wants its turn.
    pub fn is_outranked(&self, shard: ConnId, gain_percent: u64, waits: impl Fn(ChunkId) -> bool) -> bool {
        self.greatest.get(&shard).is_some_and(|&(chunk, gain)| 4 * gain > 5 * gain_percent && waits(chunk))
    }

    pub fn note_waiting(
        &mut self,
        shard: ConnId,
        chunk: ChunkId,
        gain_percent: u64,
        waits: impl Fn(ChunkId) -> bool,
    ) {
        let is_greater =
            |&(other, gain): &(ChunkId, u64)| other != chunk && gain > gain_percent && waits(other);
        if !self.greatest.get(&shard).is_some_and(is_greater) {
            self.greatest.insert(shard, (chunk, gain_percent));
        }
    }

    pub fn end_wait(&mut self, shard: ConnId, chunk: ChunkId) {
        if self.greatest.get(&shard).is_some_and(|(waiting, _)| *waiting == chunk) {
            self.greatest.remove(&shard);
        }
    }

    /// The seal of a rebase begins.
    pub fn note_gain(&mut self, base: ChunkId, gain_percent: u64) {
        if gain_percent >= OVERDUE_GAIN_PERCENT {
            self.shares.insert(base, gain_percent / 2);
        }
    }

    /// A comparison of snapshots waits for the chunks that go to this base.
    pub fn note_awaited(&mut self, base: ChunkId) {
        self.shares.insert(base, 100);
    }

    /// Of the jobs that make this base or take chunks there. `None` if they trickle.
    pub fn share_percent(&self, base: ChunkId, most_percent: u64) -> Option<u8> {
        let percent = (*self.shares.get(&base)?).min(most_percent).min(100);
        (percent > TRICKLE_PERCENT && !on(Mutant::RebasesOnlyTrickle)).then_some(percent as u8)
    }

    pub fn end_rebase(&mut self, base: ChunkId) {
        self.shares.remove(&base);
    }

    /// Forgets what has ended in another way.
    pub fn retain(&mut self, waits: impl Fn(ChunkId) -> bool, is_under_way: impl Fn(ChunkId) -> bool) {
        self.greatest.retain(|_, (chunk, _)| waits(*chunk));
        self.shares.retain(|base, _| is_under_way(*base));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_much_greater_gain_holds_the_others_of_its_shard_back_while_it_waits() {
        let mut backlog = Backlog::default();
        let shard = ConnId(1);
        for (chunk, gain) in [(1, 20), (2, 50), (3, 45)] {
            backlog.note_waiting(shard, ChunkId(chunk), gain, |_| true);
        }
        assert_eq!([20, 39, 45].map(|gain| backlog.is_outranked(shard, gain, |_| true)), [true, true, false]);
        assert!(!backlog.is_outranked(ConnId(2), 20, |_| true));
        assert!(!backlog.is_outranked(shard, 20, |chunk| chunk != ChunkId(2)));
        backlog.end_wait(shard, ChunkId(3));
        assert!(backlog.is_outranked(shard, 20, |_| true));
        backlog.end_wait(shard, ChunkId(2));
        assert!(!backlog.is_outranked(shard, 20, |_| true));
    }

    #[test]
    fn the_share_grows_with_the_gain_up_to_that_of_a_rebuild() {
        let share = |gain_percent| {
            let mut backlog = Backlog::default();
            backlog.note_gain(ChunkId(1), gain_percent);
            backlog.share_percent(ChunkId(1), 25)
        };
        assert_eq!([16, 32, 33, 40, 200].map(share), [None, None, Some(16), Some(20), Some(25)]);
    }
}
