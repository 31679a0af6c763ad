//! Counts of chunks by state.

use super::Report;
use super::chunk_state::{Condition, Surroundings};
use crate::master::placement;
use crate::state::ChunkView;
use shards::Timestamp;
use std::time::Duration;
use wire::ChunkId;
use wire::mds_api::ChunkCounts;

/// Up to this many chunks are counted when somebody asks: 5 ms. If there are more, this many are counted at each tick,
/// and the counts are one pass old: 40 s with 8 million.
const COUNTED_AT_ONCE: u32 = 10_000;
const COUNTING_PAUSE: Duration = Duration::from_secs(10);

/// Counts of chunks, made over many ticks.
#[derive(Default)]
pub struct Counting {
    /// Of the last complete pass.
    counts: Option<ChunkCounts>,
    /// Of this one so far, up to this chunk.
    pass: ChunkCounts,
    after: ChunkId,
    not_before: Timestamp,
}

/// The counts of some consecutive chunks.
pub struct Part {
    counts: ChunkCounts,
    /// The last chunk counted; `None` at the end of a pass.
    last: Option<ChunkId>,
}

impl Counting {
    pub fn add(&mut self, Part { counts, last }: Part, now: Timestamp) {
        self.pass.add(counts);
        self.after = last.unwrap_or_default();
        if last.is_none() {
            self.counts = Some(std::mem::take(&mut self.pass));
            self.not_before = now.after(COUNTING_PAUSE);
        }
    }
}

impl Report<'_, '_> {
    /// Calls `of` with the current state of the servers and of repair.
    pub(super) fn with_surroundings<T>(&self, of: impl FnOnce(&Surroundings<'_>) -> T) -> T {
        let servers = self.servers.views();
        of(&Surroundings {
            servers: &servers,
            tiers: placement::tiers(&servers),
            live: &|cs| self.servers.liveness(cs),
            stage: &|chunk| self.repair.stage(chunk),
            has_gone: &|chunk| self.cx.state.gone_blocks(chunk).next().is_some(),
            was_reported: &|chunk| self.inventory.was_reported(chunk),
        })
    }

    pub(super) fn chunk_counts(&self) -> ChunkCounts {
        let counts = match self.counts_by_and_by() {
            true => self.counting.counts.unwrap_or(self.counting.pass),
            false => self.count(&mut self.cx.state.all_chunks()),
        };
        ChunkCounts { deleting: self.cx.state.deleting(), ..counts }
    }

    fn counts_by_and_by(&self) -> bool {
        self.cx.state.chunk_count() > u64::from(COUNTED_AT_ONCE)
    }

    /// Whether all chunks have been counted under this master.
    pub(super) fn has_counted(&self) -> bool {
        !self.counts_by_and_by() || self.counting.counts.is_some()
    }

    /// Counts the next chunks, in a cluster with too many to count at once.
    pub fn count_next(&self) -> Option<Part> {
        let now = self.servers.now;
        // Chunks of servers that have not found a new master yet would count as offline.
        if self.servers.registry.in_grace(now) || now < self.counting.not_before || !self.counts_by_and_by() {
            return None;
        }
        let next = self.cx.state.list_chunks(self.counting.after, COUNTED_AT_ONCE);
        let last = next.last().map(|view| view.chunk).filter(|_| next.len() == COUNTED_AT_ONCE as usize);
        Some(Part { counts: self.count(&mut next.into_iter()), last })
    }

    /// Counts chunks by state.
    pub(super) fn count(&self, chunks: &mut dyn Iterator<Item = ChunkView>) -> ChunkCounts {
        let mut counts = ChunkCounts::default();
        self.with_surroundings(|around| {
            for view in chunks {
                Condition::of(&view, around).count_in(&mut counts);
            }
        });
        counts
    }
}
