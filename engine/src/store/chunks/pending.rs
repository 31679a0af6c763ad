//! The table of pending clones: those that the journal has, and no committed checkpoint (clone.rs).
//!
//! Invariant: the original of a pending clone exists, and is not pending itself. Its map pages stay in memory once they
//! are loaded, and those in its slot are.

use shards::journal::Position;
use std::collections::{BTreeMap, BTreeSet};
use wire::ChunkId;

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
    clones: BTreeMap<ChunkId, (ChunkId, Stage)>,
    /// Each original with each of its clones.
    by_original: BTreeSet<(ChunkId, ChunkId)>,
}

impl PendingClones {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.clones.is_empty()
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
            .map(|(_, clone)| *clone)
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

    pub fn add(&mut self, original: ChunkId, id: ChunkId) {
        assert!(!self.contains(original) && !self.contains(id), "chunk {original} or {id} is pending");
        self.clones.insert(id, (original, Stage::Recording));
        self.by_original.insert((original, id));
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
        assert!(self.by_original.remove(&(original, id)), "both tables have each clone");
    }

    fn advance(&mut self, id: ChunkId, next: Stage) -> ChunkId {
        let (original, stage) = self.clones.get_mut(&id).expect("only a checkpoint removes a pending clone");
        *stage = next;
        *original
    }
}
