//! Which pairs of `maps` are free, and which of their two blocks may be written. A start derives all of it.
//!
//! Invariant: a block is not written, and its pair is not given out, while a page names it in memory or in the committed
//! checkpoint. So a use ends only when the checkpoint that lacks it is committed.

use super::{Block, Pair};
use crate::store::sparse::Sparse;
use shards::mutant::{Mutant, on};
use std::ops::Range;

/// `maps` gets its space in steps of so many pairs, and has at least one step to spare.
const PREALLOCATED_PAIRS: u32 = 16;

#[derive(Clone, Copy, Default, PartialEq)]
struct Uses {
    /// The [`crate::store::pages::map_number`] + 1 of a page that links to the pair, or 0.
    holder: u32,
    /// For each of the two blocks, the pages whose source it is.
    blocks: [u32; 2],
}

#[derive(Default)]
pub struct Places {
    uses: Sparse<Uses>,
    /// A bit for each pair that is in use. The pairs of a slot share a word.
    taken: Vec<u128>,
    /// No earlier word of `taken` has a free pair.
    first_free: usize,
    /// Uses that end with the next checkpoint, and those that end with the running one.
    released: Vec<Block>,
    releasing: Vec<Block>,
    /// Pairs that are known to have space in the file system, and those that should have.
    allocated: Range<u32>,
    wanted: Range<u32>,
}

impl Places {
    /// Takes the first free pair.
    pub fn take(&mut self) -> Pair {
        self.first_free +=
            self.taken[self.first_free..].iter().take_while(|word| **word == u128::MAX).count();
        let bit = self.taken.get(self.first_free).map_or(0, |word| word.trailing_ones());
        let pair = Pair::new(self.first_free as u64 * u64::from(u128::BITS) + u64::from(bit));
        self.mark(pair);
        let end = (pair.0 + 1).next_multiple_of(PREALLOCATED_PAIRS) + PREALLOCATED_PAIRS;
        self.wanted = match self.wanted.is_empty() {
            true => pair.0..end,
            false => self.wanted.start.min(pair.0)..self.wanted.end.max(end),
        };
        pair
    }

    /// The pairs of a slot, in this mask of its pages, are in use.
    pub fn mark_slot(&mut self, slot: u32, pages: u128) {
        if slot as usize >= self.taken.len() {
            self.taken.resize(slot as usize + 1, 0);
        }
        self.taken[slot as usize] |= pages;
    }

    fn mark(&mut self, pair: Pair) {
        self.mark_slot(pair.0 / u128::BITS, 1 << (pair.0 % u128::BITS));
    }

    /// The first pair in use from this one on.
    pub fn next_taken(&self, from: u64) -> Option<u64> {
        let bits = u64::from(u128::BITS);
        let mut words = (from / bits..).zip(self.taken.get((from / bits) as usize..)?);
        words.find_map(|(number, word)| {
            let left = if number == from / bits { word & u128::MAX << (from % bits) } else { *word };
            (left != 0).then(|| number * bits + u64::from(left.trailing_zeros()))
        })
    }

    pub fn holder(&self, pair: Pair) -> Option<u64> {
        self.uses.get(pair.0.into()).holder.checked_sub(1).map(u64::from)
    }

    pub fn set_holder(&mut self, pair: Pair, number: u64) {
        self.mark(pair);
        let holder = u32::try_from(number + 1).expect("a shard has fewer than 33 million chunks");
        self.uses.update(pair.0.into(), |uses| uses.holder = holder);
    }

    /// No page links to the pair any more.
    pub fn give_back(&mut self, pair: Pair) {
        self.uses.update(pair.0.into(), |uses| uses.holder = 0);
        // The pair stays taken until the next checkpoint is committed.
        self.add_use(pair.block(0));
        self.release(pair.block(0));
    }

    pub fn is_used(&self, block: Block) -> bool {
        self.uses.get(block.pair().0.into()).blocks[block.place()] > 0
    }

    pub fn add_use(&mut self, block: Block) {
        self.mark(block.pair());
        self.uses.update(block.pair().0.into(), |uses| uses.blocks[block.place()] += 1);
    }

    pub fn release(&mut self, block: Block) {
        self.released.push(block);
    }

    /// The running checkpoint has encoded all pages. Returns the pairs to which it should give space.
    pub fn checkpoint_encoded(&mut self) -> Range<u32> {
        self.releasing.append(&mut self.released);
        match self.allocated.is_empty() || self.wanted.start < self.allocated.start {
            true => self.wanted.clone(),
            false => self.allocated.end..self.wanted.end,
        }
    }

    /// The pairs that [`Places::checkpoint_encoded`] has asked for have their space.
    pub fn preallocated(&mut self, pairs: Range<u32>) {
        let start =
            if self.allocated.is_empty() { pairs.start } else { self.allocated.start.min(pairs.start) };
        self.allocated = start..pairs.end;
    }

    pub fn checkpoint_committed(&mut self) {
        for block in std::mem::take(&mut self.releasing) {
            let pair = block.pair().0;
            if on(Mutant::ReuseSourcePages) && !self.is_used(block) {
                continue;
            }
            self.uses.update(pair.into(), |uses| uses.blocks[block.place()] -= 1);
            if on(Mutant::ReuseSourcePages) && self.holder(block.pair()).is_none() {
                self.uses.set(pair.into(), Uses::default());
            }
            if self.uses.get(pair.into()) == Uses::default() {
                let word = (pair / u128::BITS) as usize;
                self.taken[word] &= !(1 << (pair % u128::BITS));
                self.first_free = self.first_free.min(word);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pair_is_free_once_a_checkpoint_without_its_last_use_is_committed() {
        let mut places = Places::default();
        places.mark_slot(0, 0b101);
        let pair = places.take();
        assert_eq!((pair, places.next_taken(2), places.next_taken(3)), (Pair(1), Some(2), None));
        places.set_holder(pair, 7);
        places.add_use(pair.block(1));
        places.give_back(pair);
        places.checkpoint_encoded();
        places.release(pair.block(1));
        places.checkpoint_committed();
        assert_eq!(places.take(), Pair(3), "the committed checkpoint still has the source");
        places.checkpoint_encoded();
        places.checkpoint_committed();
        assert_eq!(places.take(), pair);
    }

    #[test]
    fn space_is_asked_for_until_it_is_there() {
        let mut places = Places::default();
        assert!(places.checkpoint_encoded().is_empty());
        places.take();
        assert_eq!([places.checkpoint_encoded(), places.checkpoint_encoded()], [0..32, 0..32]);
        places.preallocated(0..32);
        (0..15).for_each(|_| _ = places.take());
        assert!(places.checkpoint_encoded().is_empty());
        places.take();
        assert_eq!(places.checkpoint_encoded(), 32..48);
    }
}
