//! The table of pending clones: those that the journal has, and no committed checkpoint (clone.rs).
//!
//! Invariant: the original of a pending clone exists, and is not pending itself. Its map pages stay in memory once they
//! are loaded, and those in its slot are.

use shards::journal::Position;
use shards::sorted::SortedMap;
use wire::ChunkId;

/// Without the pool, the checkpoint of a pending clone copies and writes the map pages of its original. So it weighs their
/// number, within bounds that allow 256 clones of full chunks and 4,096 of nearly empty ones.
const MIN_WEIGHT: u32 = 2;
const MAX_WEIGHT: u32 = 32;
const MAX_TOTAL_WEIGHT: u32 = 8192;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Stage {
    /// Its record is not durable yet.
    Recording,
    Recorded(Position),
    /// The running checkpoint has given it the map pages of its original.
    Mapped,
}

#[derive(Default)]
pub struct PendingClones {
    /// With their originals.
    clones: SortedMap<ChunkId, (ChunkId, Stage)>,
    /// The weight of each, by its original and itself.
    by_original: SortedMap<(ChunkId, ChunkId), u32>,
    weight: u32,
}

impl PendingClones {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.clones.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.weight >= MAX_TOTAL_WEIGHT
    }

    pub fn is_half_full(&self) -> bool {
        self.weight >= MAX_TOTAL_WEIGHT / 2
    }

    #[inline]
    pub fn contains(&self, id: ChunkId) -> bool {
        !self.is_empty() && self.clones.contains_key(&id)
    }

    pub fn is_original(&self, id: ChunkId) -> bool {
        self.clones_of(id).next().is_some()
    }

    pub fn clones_of(&self, original: ChunkId) -> impl Iterator<Item = ChunkId> {
        self.by_original
            .range((original, ChunkId(0))..=(original, ChunkId(u64::MAX)))
            .map(|((_, clone), _)| *clone)
    }

    pub fn original_of(&self, id: ChunkId) -> Option<ChunkId> {
        self.clones.get(&id).map(|(original, _)| *original)
    }

    /// The original of a clone that has no map pages yet. It holds all blocks that are not in the clone's overlay.
    #[inline]
    pub fn source_of(&self, id: ChunkId) -> Option<ChunkId> {
        self.clones.get(&id).filter(|(_, stage)| *stage != Stage::Mapped).map(|(original, _)| *original)
    }

    /// The clones whose records are before the position that `cut` gives for each.
    pub fn before(&self, cut: impl Fn(ChunkId) -> Position) -> Vec<ChunkId> {
        let is_trimmed = |id: ChunkId, stage: Stage| matches!(stage, Stage::Recorded(at) if at < cut(id));
        self.clones.iter().filter(|(id, (_, stage))| is_trimmed(**id, *stage)).map(|(id, _)| *id).collect()
    }

    /// `copied_pages` is `None` if the clone will share the pages. Such clones have no limit.
    pub fn add(&mut self, original: ChunkId, id: ChunkId, copied_pages: Option<u32>) {
        assert!(!self.contains(original) && !self.contains(id), "chunk {original} or {id} is pending");
        self.clones.insert(id, (original, Stage::Recording));
        let weight = copied_pages.map_or(0, |pages| pages.clamp(MIN_WEIGHT, MAX_WEIGHT));
        self.by_original.insert((original, id), weight);
        self.weight += weight;
    }

    pub fn recorded(&mut self, id: ChunkId, at: Position) {
        self.advance(id, Stage::Recorded(at));
    }

    /// Returns the original.
    pub fn mapped(&mut self, id: ChunkId) -> ChunkId {
        self.advance(id, Stage::Mapped)
    }

    pub fn committed(&mut self, id: ChunkId) {
        let (original, stage) = self.clones.remove(&id).expect("only a checkpoint removes a pending clone");
        assert_eq!(stage, Stage::Mapped, "the record of clone {id} was trimmed");
        self.weight -= self.by_original.remove(&(original, id)).expect("both tables have each clone");
    }

    fn advance(&mut self, id: ChunkId, next: Stage) -> ChunkId {
        let (original, stage) = self.clones.get_mut(&id).expect("only a checkpoint removes a pending clone");
        *stage = next;
        *original
    }
}
