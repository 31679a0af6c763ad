//! Goes through chunks, some at each step.

use wire::ChunkId;

/// Goes through chunks in the order of their ids. A round that is begun while another one is under way continues from
/// there, so the last chunks get their turn too, however often rounds are begun.
#[derive(Default)]
pub struct Round {
    after: ChunkId,
    left: usize,
}

impl Round {
    /// From now on each of this many chunks is due once.
    pub fn begin(&mut self, count: usize) {
        self.left = count;
    }

    pub fn is_over(&self) -> bool {
        self.left == 0
    }

    /// The next chunks, `most` at most. `behind` gives all chunks after one.
    pub fn go_on<I: Iterator<Item = ChunkId>>(
        &mut self,
        most: usize,
        behind: impl Fn(ChunkId) -> I,
    ) -> Vec<ChunkId> {
        let mut chunks = Vec::new();
        self.visit(&mut { most }, behind, |chunk| {
            chunks.push(chunk);
            1
        });
        chunks
    }

    /// Visits the next chunks until the budget is used up. Each visit returns its work.
    pub fn visit<I: Iterator<Item = ChunkId>>(
        &mut self,
        budget: &mut usize,
        behind: impl Fn(ChunkId) -> I,
        mut visit: impl FnMut(ChunkId) -> usize,
    ) {
        let mut next = behind(std::mem::take(&mut self.after)).chain(behind(ChunkId(0)));
        while *budget > 0 && self.left > 0 {
            let Some(chunk) = next.next() else { return self.left = 0 };
            (*budget, self.left, self.after) = (budget.saturating_sub(visit(chunk)), self.left - 1, chunk);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn each_chunk_has_its_turn_wherever_a_round_begins() {
        let chunks = BTreeSet::from([1, 3, 4, 7, 9].map(ChunkId));
        let behind = |after: ChunkId| chunks.range(ChunkId(after.0 + 1)..).copied();
        let mut round = Round::default();
        round.begin(5);
        assert_eq!(round.go_on(3, behind), [1, 3, 4].map(ChunkId));
        round.begin(5);
        assert_eq!(round.go_on(4, behind), [7, 9, 1, 3].map(ChunkId), "asked for anew");
        assert_eq!(round.go_on(4, behind), [4].map(ChunkId));
        assert!(round.is_over() && round.go_on(4, behind).is_empty());
    }
}
