//! The replicas and fragments that chunk servers still have to delete.

use crate::state::format::{Block, Order, Sections, of_set};
use base::cow::CowSet;
use wire::{ChunkId, CsId};

#[derive(Clone, Default)]
pub struct Deletions {
    pending_deletes: CowSet<(CsId, ChunkId)>,
}

impl Deletions {
    /// Chunks that the CS still has to delete. Sent a moment after it has registered, and repeated periodically.
    pub fn on_server(&self, cs: CsId) -> impl Iterator<Item = ChunkId> {
        let from = self.pending_deletes.range((cs, ChunkId(0))..);
        from.take_while(move |(on, _)| *on == cs).map(|(_, chunk)| *chunk)
    }

    pub fn contains(&self, cs: CsId, chunk: ChunkId) -> bool {
        self.pending_deletes.contains(&(cs, chunk))
    }

    /// Replicas that servers still have to delete.
    pub fn count(&self) -> u64 {
        self.pending_deletes.len() as u64
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (CsId, ChunkId)> {
        self.pending_deletes.iter().copied()
    }

    pub(in crate::state) fn add(&mut self, cs: CsId, ids: &[ChunkId]) {
        self.pending_deletes.extend(ids.iter().map(|id| (cs, *id)));
    }

    pub(super) fn remove(&mut self, cs: CsId, ids: &[ChunkId]) {
        for id in ids {
            self.pending_deletes.remove(&(cs, *id));
        }
    }

    pub(super) fn retain(&mut self, stays: impl Fn(ChunkId) -> bool) {
        self.pending_deletes = self.iter().filter(|(_, id)| stays(*id)).collect();
    }

    pub(super) fn write(&self, sections: &mut Sections) {
        sections.add(Order::PendingDeletes, of_set(self.pending_deletes.clone(), Block::PendingDeletes));
    }
}
