//! Measures the trees that a request would move or restore below a quota. A large one takes several ticks, for which
//! the request waits.

use crate::state::{State, Tree, TreeSize};
use shards::Timestamp;
use std::time::Duration;

/// Files that one try of a request visits: some ms of work.
const FILES_AT_ONCE: usize = 16_384;
/// A request that waits is tried at every tick, so after this time its sender is gone.
const ABANDONED_AFTER: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct TreeSizes {
    unfinished: Vec<(Vec<TreeSize>, Timestamp)>,
    /// For the request that is being handled.
    measured: Vec<(Tree, u64)>,
}

impl TreeSizes {
    /// Begins or goes on. Returns whether all sizes are known; [`TreeSizes::bytes`] has them until the next call.
    pub fn measure(&mut self, trees: &[Tree], state: &State, now: Timestamp) -> bool {
        self.measured.clear();
        self.unfinished.retain(|(_, tried_at)| now.since(*tried_at) < ABANDONED_AFTER);
        let is_same =
            |(sizes, _): &(Vec<TreeSize>, _)| sizes.iter().map(TreeSize::tree).eq(trees.iter().copied());
        let mut sizes = match self.unfinished.iter().position(is_same) {
            Some(at) => self.unfinished.swap_remove(at).0,
            None => trees.iter().copied().map(TreeSize::new).collect(),
        };
        let mut budget = FILES_AT_ONCE;
        match sizes.iter_mut().map(|size| Some((size.tree(), size.advance(state, &mut budget)?))).collect() {
            Some(measured) => self.measured = measured,
            None => self.unfinished.push((sizes, now)),
        }
        self.measured.len() == trees.len()
    }

    /// A tree that was not measured must be small.
    pub fn bytes(&self, tree: Tree, state: &State) -> u64 {
        let (known, mut budget) = (self.measured.iter().find(|(of, _)| *of == tree), usize::MAX);
        known
            .map(|(_, bytes)| *bytes)
            .or_else(|| TreeSize::new(tree).advance(state, &mut budget))
            .unwrap_or(0)
    }
}
