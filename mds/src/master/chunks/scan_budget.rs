//! The one budget of the scans that go through all chunks: those of repair, of erasure coding and of the counts.
//!
//! They run at the same time after the loss of a server, so budgets of their own would add up to a long tick. The scans
//! that had work at the last tick get equal parts. A scan that begins gets what the others leave, and its part from the
//! next tick on.

use crate::state::State;
use std::cell::Cell;
use wire::ChunkId;

/// What a base adds to the weight of a chunk, in a scan that reads the base and what the files ask of it.
const WEIGHT_OF_BASE: usize = 4;

/// The first of these chunks for such a scan, until the budget is used up.
pub fn take_with_bases(
    chunks: impl Iterator<Item = ChunkId>,
    budget: &mut usize,
    state: &State,
) -> Vec<ChunkId> {
    let of_base = |chunk| state.chunks().coded().base_link(chunk).map_or(0, |_| WEIGHT_OF_BASE);
    state.chunks().spend_on(chunks, budget, of_base)
}

/// So many visits take as long as reading a chunk that is not shared.
const VISITS_PER_WEIGHT: usize = 16;

/// The servers and related clones that searches have visited. Most chunks need no search and a few need many, so no weight
/// can tell that beforehand. A loop with a budget pays for them afterwards.
#[derive(Default)]
pub struct Visits {
    all: Cell<usize>,
    paid: Cell<usize>,
}

impl Visits {
    pub fn count<I: Iterator>(&self, visited: I) -> impl Iterator<Item = I::Item> {
        visited.inspect(|_| self.all.set(self.all.get() + 1))
    }

    /// The weight of those since the last call.
    pub fn take_weight(&self) -> usize {
        (self.all.get() - self.paid.replace(self.all.get())) / VISITS_PER_WEIGHT
    }

    #[cfg(test)]
    pub fn all(&self) -> usize {
        self.all.get()
    }
}

#[derive(Default)]
pub struct ScanBudget {
    part: usize,
    left: usize,
    /// The scans that have had work in this tick.
    busy_scans: usize,
}

impl ScanBudget {
    /// `left`: in the weights of [`crate::state::Chunks::weight_of`].
    pub fn begin_tick(&mut self, left: usize) {
        *self = ScanBudget { part: left / self.busy_scans.max(1), left, busy_scans: 0 };
    }

    /// Runs a scan, which subtracts the weight of what it reads. It can always read one chunk.
    pub fn spend<T>(&mut self, scan: impl FnOnce(&mut usize) -> T) -> T {
        let granted = self.part.min(self.left).max(1);
        let mut unused = granted;
        let result = scan(&mut unused);
        self.left = self.left.saturating_sub(granted - unused);
        self.busy_scans += usize::from(unused < granted);
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scans_share_a_tick_equally_and_one_alone_has_all_of_it() {
        let (all, much) = (2500, usize::MAX);
        let mut budget = ScanBudget::default();
        let mut tick = |wanted: [usize; 3]| {
            budget.begin_tick(all);
            wanted.map(|wanted| {
                budget.spend(|left| {
                    let taken = wanted.min(*left);
                    *left -= taken;
                    taken
                })
            })
        };
        assert_eq!(tick([0, 0, much]), [0, 0, all]);
        assert_eq!(tick([much, much, much]), [all, 1, 1]);
        assert_eq!(tick([much, much, much]), [all / 3; 3]);
        assert_eq!(tick([10, 0, much]), [10, 0, all / 3]);
        assert_eq!(tick([0, 0, much]), [0, 0, all / 2]);
        assert_eq!(tick([0, 0, much]), [0, 0, all]);
    }
}
