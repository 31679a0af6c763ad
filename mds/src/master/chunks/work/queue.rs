//! Which chunk is repaired next: an index of the table.
//!
//! Chunks are first *looked at*, to see what they need. Those that need a copy then *wait* for a free slot of the shard
//! that leads them. So a busy source delays only the chunks that need it, and of these the most endangered goes first,
//! whenever it was queued.

use crate::master::chunks::scheduler::{Priority, Source};
use std::collections::{BTreeMap, BTreeSet};
use wire::ChunkId;

/// How urgent a repair is; smaller is more urgent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Urgency {
    /// The chunk is below its minimum, and a request waits for it.
    Awaited,
    /// Replicas are missing; this many are in sync.
    Missing { in_sync: u8 },
    /// A replica is missing, and would share a failure domain with one of several others.
    Duplicate,
    /// The copy takes the chunk into a failure domain that its minimum asks for, or off its only host.
    Exposed,
    /// Replicas share a failure domain.
    Shared,
    /// A replica is on a server that is being removed.
    Leaving,
    /// A replica is on the wrong tier.
    OtherTier,
}

impl Urgency {
    pub fn priority(self) -> Priority {
        match self {
            Urgency::Awaited => Priority::Awaited,
            Urgency::Missing { .. } | Urgency::Duplicate | Urgency::Exposed => Priority::Repair,
            Urgency::Shared | Urgency::Leaving | Urgency::OtherTier => Priority::Drain,
        }
    }
}

type Ordered = BTreeSet<(Urgency, ChunkId)>;

/// Chunks that wait for a slot of one shard.
#[derive(Default)]
struct Waiting {
    chunks: Ordered,
    /// The last one that could not go, as the server that is to get it is busy.
    passed: ChunkId,
    /// The last one that was offered to its other replicas.
    offered: ChunkId,
}

impl Waiting {
    /// The most urgent chunks first, and of these first those behind `last`.
    fn after(&self, last: ChunkId, most: usize) -> Vec<(Urgency, ChunkId)> {
        let Some((urgency, _)) = self.chunks.first() else { return Vec::new() };
        let next = (*urgency, ChunkId(last.0 + 1));
        let end = (*urgency, ChunkId(u64::MAX));
        let others = self.chunks.range(..next).chain(self.chunks.range(end..));
        self.chunks.range(next..end).chain(others).take(most).copied().collect()
    }
}

#[derive(Default)]
pub struct Queue {
    checks: Ordered,
    waiting: BTreeMap<Source, Waiting>,
    counts: BTreeMap<Urgency, usize>,
}

impl Queue {
    /// Without a source, the chunk is to be looked at.
    pub(super) fn insert(&mut self, chunk: ChunkId, (source, urgency): (Option<Source>, Urgency)) {
        *self.counts.entry(urgency).or_default() += 1;
        match source {
            None => self.checks.insert((urgency, chunk)),
            Some(source) => self.waiting.entry(source).or_default().chunks.insert((urgency, chunk)),
        };
    }

    pub(super) fn remove(&mut self, chunk: ChunkId, (source, urgency): (Option<Source>, Urgency)) {
        self.counts.entry(urgency).and_modify(|count| *count -= 1);
        let Some(source) = source else {
            self.checks.remove(&(urgency, chunk));
            return;
        };
        if let Some(waiting) = self.waiting.get_mut(&source) {
            waiting.chunks.remove(&(urgency, chunk));
            if waiting.chunks.is_empty() {
                self.waiting.remove(&source);
            }
        }
    }

    pub(super) fn first_check(&self) -> Option<ChunkId> {
        self.checks.first().map(|(_, chunk)| *chunk)
    }

    /// Shards that chunks wait for, beginning behind `last`.
    pub fn sources_after(&self, last: Option<Source>) -> Vec<Source> {
        let mut sources: Vec<Source> = self.waiting.keys().copied().collect();
        let next = sources.partition_point(|source| Some(*source) <= last);
        sources.rotate_left(next);
        sources
    }

    /// How many chunks wait for a shard.
    pub fn backlog(&self, source: Source) -> usize {
        self.waiting.get(&source).map_or(0, |waiting| waiting.chunks.len())
    }

    /// The next chunks that wait for a shard, `most` at most: the most urgent ones first. Of these, first those that come
    /// after the last one that was passed over, so that each has its turn.
    pub fn next_waiting(&self, source: Source, most: usize) -> Vec<(Urgency, ChunkId)> {
        self.waiting.get(&source).map_or_else(Vec::new, |waiting| waiting.after(waiting.passed, most))
    }

    /// The next chunks that a shard may hand to other replicas. Each call goes on where the last one has ended.
    pub fn next_offers(&mut self, source: Source, most: usize) -> Vec<(Urgency, ChunkId)> {
        let Some(waiting) = self.waiting.get_mut(&source) else { return Vec::new() };
        let offers = waiting.after(waiting.offered, most);
        waiting.offered = offers.last().map_or(waiting.offered, |(_, chunk)| *chunk);
        offers
    }

    /// A chunk can't go yet: others that are as urgent are tried before it.
    pub fn pass_over(&mut self, source: Source, chunk: ChunkId) {
        if let Some(waiting) = self.waiting.get_mut(&source) {
            waiting.passed = chunk;
        }
    }

    /// Chunks that wait for a slot.
    pub fn waiting(&self) -> usize {
        self.counts.values().sum::<usize>() - self.checks.len()
    }

    /// The backlogs of which no other shard takes a part, as they are of last replicas or of moves.
    pub fn own_backlogs(&self) -> impl Iterator<Item = (Source, usize)> {
        let offered = (Urgency::Missing { in_sync: 2 }, ChunkId(0))..(Urgency::Exposed, ChunkId(0));
        let all = self.waiting.iter().map(|(source, waiting)| (*source, &waiting.chunks));
        all.filter(move |(_, chunks)| chunks.range(offered.clone()).next().is_none())
            .map(|(source, chunks)| (source, chunks.len()))
    }

    /// Chunks that are at least as urgent.
    pub fn ahead_of(&self, urgency: Urgency) -> usize {
        self.counts.range(..=urgency).map(|(_, count)| count).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.checks.is_empty() && self.waiting.is_empty()
    }
}
