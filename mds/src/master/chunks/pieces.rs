//! Goes through the replicas and fragments of some servers, a part at each try of a request.

use crate::state::{ChunkView, State};
use wire::{ChunkId, CsId};

pub enum Piece {
    Replica(ChunkView),
    Fragment(ChunkId),
}

#[derive(Clone, Copy, Default)]
pub struct PieceCursor {
    /// The position of the server that it is at, and the last replica and fragment of that one that were visited.
    server: usize,
    replica: ChunkId,
    fragment: ChunkId,
}

impl PieceCursor {
    /// Visits the next pieces. Each visit returns its work, which is taken off the budget. `None` until all are visited.
    pub fn advance(
        &mut self,
        of: &[CsId],
        mut budget: usize,
        state: &State,
        mut visit: impl FnMut(CsId, Piece) -> usize,
    ) -> Option<()> {
        let mut pay = |cs, piece| (budget > 0).then(|| budget = budget.saturating_sub(visit(cs, piece)));
        while let Some(&cs) = of.get(self.server) {
            for view in state.chunks().on_server(cs, self.replica).filter_map(|chunk| state.chunk(chunk)) {
                let chunk = view.chunk;
                pay(cs, Piece::Replica(view))?;
                self.replica = chunk;
            }
            for fragment in state.chunks().coded().fragments_behind(cs, self.fragment) {
                pay(cs, Piece::Fragment(fragment))?;
                self.fragment = fragment;
            }
            *self = PieceCursor { server: self.server + 1, ..PieceCursor::default() };
        }
        Some(())
    }
}
