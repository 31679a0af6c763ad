//! The chunks of a file whose maps the control node has replaced. Lanes drop those maps, and keep their cached leases.
//!
//! After a snapshot, each first write to a chunk replaces a map. A recall for each would send nearly all requests of the
//! disk through the control node.
//!
//! Invariants:
//! - the control node is the only writer, and notes a chunk before it uses the new map;
//! - a lane that has missed more entries than are kept takes all maps for replaced.

use shards::mutant::{Mutant, on};
use std::sync::OnceLock;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU32, AtomicU64};

/// A lane looks at each request and at each tick.
const KEPT: usize = 256;

#[derive(Default)]
pub(crate) struct Replaced {
    count: AtomicU64,
    /// The indexes of the last chunks, in a circle. Allocated with the first one.
    indexes: OnceLock<Box<[AtomicU32; KEPT]>>,
}

impl Replaced {
    pub fn note(&self, index: u32) {
        if on(Mutant::LaneKeepsReplacedMap) {
            return;
        }
        let indexes = self.indexes.get_or_init(|| Box::new([const { AtomicU32::new(0) }; KEPT]));
        let count = self.count();
        indexes[count as usize % KEPT].store(index, SeqCst);
        self.count.store(count + 1, SeqCst);
    }

    #[inline(always)]
    pub fn count(&self) -> u64 {
        self.count.load(SeqCst)
    }

    /// Visits the chunks that were noted since the count was `seen`, and returns the count up to which it has done so.
    /// `None`: some are no longer known.
    pub fn visit_since(&self, seen: u64, mut visit: impl FnMut(u32)) -> Option<u64> {
        let count = self.count();
        if let Some(indexes) = self.indexes.get() {
            (seen..count).take(KEPT).for_each(|at| visit(indexes[at as usize % KEPT].load(SeqCst)));
        }
        // The control node may be overwriting the oldest entry, or have done so meanwhile.
        (self.count() - seen < KEPT as u64).then_some(count)
    }

    /// Whether the chunk's map may have been replaced since the count was `seen`.
    #[inline(always)]
    pub fn includes(&self, index: u32, seen: u64) -> bool {
        self.count() != seen && self.search(index, seen)
    }

    #[cold]
    fn search(&self, index: u32, seen: u64) -> bool {
        let mut is_found = false;
        self.visit_since(seen, |replaced| is_found |= replaced == index).is_none() || is_found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_counts_as_replaced_if_it_was_noted_or_too_many_others_were() {
        let replaced = Replaced::default();
        assert_eq!(replaced.visit_since(0, |index| panic!("{index} was not noted")), Some(0));
        (0..1000).for_each(|index| replaced.note(index));
        let oldest = 1001 - KEPT as u64;
        assert_eq!([997, 998, 999].map(|index| replaced.includes(index, 998)), [false, true, true]);
        assert_eq!([oldest, oldest - 1].map(|seen| replaced.includes(5000, seen)), [false, true]);
    }
}
