//! The forks that chunk servers are making, by their future ids (docs/internals/clones.md, "Forks").

use crate::state::format::{Block, Order, ROWS, Sections, of_map};
use base::cow::CowMap;
use rkyv::{Archive, Deserialize, Serialize};
use wire::{ChunkId, CsId, FileId, Sequence};

/// A chunk that is being made for one file from a chunk that it shares.
#[derive(Clone, PartialEq, Debug, Archive, Serialize, Deserialize)]
pub(in crate::state) struct Fork {
    pub file: FileId,
    pub index: u32,
    pub from: ChunkId,
    /// Servers asked to make their parts, and those that have: with everything up to this sequence.
    pub asked: Vec<CsId>,
    pub done: Vec<(CsId, Sequence)>,
}

#[derive(Clone, Default)]
pub struct Forks {
    forks: CowMap<ChunkId, Fork>,
}

impl Forks {
    pub(in crate::state) fn get(&self, to: ChunkId) -> Option<&Fork> {
        self.forks.get(&to)
    }

    pub(in crate::state) fn iter(&self) -> impl Iterator<Item = (ChunkId, &Fork)> {
        self.forks.iter().map(|(to, fork)| (*to, fork))
    }

    /// Forks that are not complete yet.
    pub fn ids(&self) -> impl Iterator<Item = ChunkId> + '_ {
        self.forks.keys().copied()
    }

    /// The original of a fork, and the servers that have not made it yet.
    pub fn progress(&self, to: ChunkId) -> Option<(ChunkId, Vec<CsId>)> {
        let fork = self.forks.get(&to)?;
        let is_missing = |cs: &&CsId| fork.done.iter().all(|(known, _)| known != *cs);
        Some((fork.from, fork.asked.iter().filter(is_missing).copied().collect()))
    }

    pub(super) fn is_asked_of(&self, cs: CsId, chunk: ChunkId) -> bool {
        self.forks.get(&chunk).is_some_and(|fork| fork.asked.contains(&cs))
    }

    pub(in crate::state) fn matching(&self, is_meant: impl Fn(&Fork) -> bool) -> Vec<ChunkId> {
        self.forks.iter().filter(|(_, fork)| is_meant(fork)).map(|(to, _)| *to).collect()
    }

    pub(in crate::state) fn insert(&mut self, to: ChunkId, fork: Fork) {
        self.forks.insert(to, fork);
    }

    /// A server has made its part, with everything up to this sequence.
    pub(in crate::state) fn note_made(&mut self, to: ChunkId, cs: CsId, sequence: Sequence) {
        if let Some(fork) = self.forks.get_mut(&to) {
            fork.done.retain(|(known, _)| *known != cs);
            fork.done.push((cs, sequence));
        }
    }

    pub(in crate::state) fn remove(&mut self, to: ChunkId) -> Option<Fork> {
        self.forks.remove(&to)
    }

    pub(super) fn write(&self, sections: &mut Sections) {
        sections.add(
            Order::Forks,
            of_map(self.forks.clone(), ROWS, |to, fork| (*to, fork.clone()), Block::Forks),
        );
    }
}
