//! On flash, the chunks in one *stretch* of a file prefer the same servers, primary and shard, so that a guest's requests
//! form large batches (docs/internals/placement.md, "Stretches").
//!
//! Invariants:
//! - it is only a preference among places that are equally good otherwise. No chunk is refused or moved to join a stretch;
//! - nothing is stored: the chunks themselves show where their stretch is;
//! - a search reads a bounded number of chunks, however large the file is.

mod choice;

pub use choice::{BegunStretches, Choice};

use super::placement::{Pool, TierSpace};
use crate::state::{ChunkView, State, config, queries};
use std::ops::RangeInclusive;
use wire::attribute::Policy;
use wire::property::DEFAULT_KEEP_TOGETHER_BYTES;
use wire::{ChunkId, CsId, Feature, FileId};

/// Chunks of a stretch among which a copy looks for one that has gone ahead.
const MAX_SEARCHED: usize = 1024;

pub struct Stretch {
    file: FileId,
    /// The chunk that is to be placed.
    index: u32,
    indexes: RangeInclusive<u32>,
    chunk_bytes: u64,
    tier: TierSpace,
    /// `mds.balance.margin`, if balancing could undo the stretch: it is on, and not every server holds every chunk.
    margin: Option<f64>,
    /// Only by request: any disk may become a template, and the forks of all its clones stay in the shards of its chunks.
    keeps_shard: bool,
}

impl Stretch {
    /// Of the chunk at `index`, if that is on these servers. `None` if the chunk is placed by itself.
    pub fn at(
        file: FileId,
        index: u32,
        servers: &[CsId],
        policy: &Policy,
        pool: &Pool,
        state: &State,
    ) -> Option<Stretch> {
        // Among many hard disks, the few sets on flash would attract all stretches.
        let tier = pool.flash_space(pool.servers().get(servers.first()?)?.tier)?;
        let is_flash = |cs: &CsId| pool.servers().get(cs).is_some_and(|view| view.is_flash);
        if !state.level().has(Feature::Stretches) || !servers.iter().all(is_flash) {
            return None;
        }
        let percent = state.cluster().config_number(config::BALANCE_MARGIN_PERCENT);
        let margin = (percent > 0 && tier.servers > policy.normal.into()).then_some(percent as f64 / 100.0);
        let chunk_bytes = u64::from(queries::chunk_bytes_of(state, file));
        let set_bytes = queries::stretch_bytes(state, file);
        let wanted = set_bytes.unwrap_or(DEFAULT_KEEP_TOGETHER_BYTES).checked_div(chunk_bytes)?;
        let most = margin.map_or(u64::MAX, |margin| most_bytes(tier, margin) / chunk_bytes);
        let chunks = u32::try_from(wanted.min(most)).unwrap_or(u32::MAX);
        (chunks > 1).then(|| {
            let first = index - index % chunks;
            let indexes = first..=first.saturating_add(chunks - 1);
            Stretch { file, index, indexes, chunk_bytes, tier, margin, keeps_shard: set_bytes.is_some() }
        })
    }

    fn bytes(&self) -> u64 {
        (u64::from(self.indexes.end() - self.indexes.start()) + 1) * self.chunk_bytes
    }

    fn neighbours<'a>(&self, reach: usize, state: &'a State) -> impl Iterator<Item = ChunkId> + use<'a> {
        queries::neighbours_within(state, self.file, self.index, self.indexes.clone(), reach)
    }
}

/// Half a margin of the mean server. It is a power of two, so that the bounds of stretches stay when servers come and go.
fn most_bytes(tier: TierSpace, margin: f64) -> u64 {
    let bytes = (tier.total_bytes as f64 / tier.servers as f64 * margin / 2.0) as u64;
    1 << bytes.max(1).ilog2()
}

/// The servers that lack a chunk, and hold others of its stretch together with `rest`. With repetitions. The search
/// begins at the start of the stretch, so all its chunks come to the same server.
pub fn completions<'a>(
    view: &'a ChunkView,
    rest: &'a [CsId],
    pool: &'a Pool,
    state: &'a State,
) -> impl Iterator<Item = CsId> + 'a {
    let has_rest = move |chunk: &ChunkId| rest.iter().all(|cs| state.chunks().is_on(*cs, *chunk));
    // Data that was written apart is not worth the search.
    let stretch = Stretch::at(view.file, view.index, rest, &view.policy, pool, state)
        .filter(|stretch| stretch.neighbours(2, state).any(|chunk| has_rest(&chunk)));
    let chunks = stretch.into_iter().flat_map(move |Stretch { file, indexes, .. }| {
        let from_start = queries::chunk_ids_of(state, file, *indexes.start());
        from_start.take_while(move |(index, _)| indexes.contains(index)).take(MAX_SEARCHED)
    });
    let alike = pool.visits().count(chunks).map(|(_, chunk)| chunk).filter(has_rest);
    alike
        .flat_map(move |chunk| queries::holders_of(state, chunk))
        .filter(move |cs| view.role_of(*cs).is_none())
}
