//! Order between changes of one file: a change locks the blocks it touches until it has ended.
//!
//! Invariants: no two holders overlap; a waiter is granted before any later one that overlaps it, so nobody
//! starves; nobody is granted blocks that a lane is writing to. Reads take no lock: the primary orders them against writes.

use std::collections::VecDeque;
use std::ops::Range;

/// Blocks of a file.
pub type Blocks = Range<u64>;

/// Whether a lane writes to some of these blocks.
pub type InLanes<'a> = &'a dyn Fn(&Blocks) -> bool;

pub struct RangeLocks<W> {
    held: Vec<(u64, Blocks)>,
    waiting: VecDeque<(u64, Blocks, W)>,
}

impl<W> Default for RangeLocks<W> {
    fn default() -> Self {
        RangeLocks { held: Vec::new(), waiting: VecDeque::new() }
    }
}

fn overlap(a: &Blocks, b: &Blocks) -> bool {
    a.start < b.end && b.start < a.end
}

impl<W> RangeLocks<W> {
    /// Blocks that are locked or waited for.
    pub fn taken(&self) -> impl Iterator<Item = (u64, &Blocks)> {
        self.held.iter().map(|(id, b)| (*id, b)).chain(self.waiting.iter().map(|(id, b, _)| (*id, b)))
    }

    /// Returns `waiter` if `blocks` are locked for `id` from now on; otherwise keeps it until `unlock`.
    pub fn lock(&mut self, id: u64, blocks: Blocks, waiter: W, in_lanes: InLanes<'_>) -> Option<W> {
        if self.taken().any(|(_, b)| overlap(b, &blocks)) || in_lanes(&blocks) {
            self.waiting.push_back((id, blocks, waiter));
            return None;
        }
        self.held.push((id, blocks));
        Some(waiter)
    }

    /// Whether `id` still waits for its blocks.
    pub fn waits(&self, id: u64) -> bool {
        self.waiting.iter().any(|(w, ..)| *w == id)
    }

    /// Unlocks the blocks of `id`, or ends its wait; returns the waiters whose blocks are locked from now on, in order.
    pub fn unlock(&mut self, id: u64, in_lanes: InLanes<'_>) -> Vec<W> {
        if let Some(at) = self.held.iter().position(|(h, _)| *h == id) {
            self.held.swap_remove(at);
        } else {
            self.waiting.retain(|(w, ..)| *w != id);
        }
        let waiting = std::mem::take(&mut self.waiting);
        waiting
            .into_iter()
            .filter_map(|(id, blocks, waiter)| self.lock(id, blocks, waiter, in_lanes))
            .collect()
    }

    /// Removes all waiters.
    pub fn take_waiting(&mut self) -> Vec<W> {
        std::mem::take(&mut self.waiting).into_iter().map(|(.., waiter)| waiter).collect()
    }

    /// Whether somebody locks all blocks up to the end, or waits for them: the file may shrink.
    pub fn reach_end(&self) -> bool {
        self.taken().any(|(_, b)| b.end == u64::MAX)
    }

    #[cfg(test)]
    fn is_idle(&self) -> bool {
        self.held.is_empty() && self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_changes_take_turns_in_order() {
        let mut locks = RangeLocks::default();
        assert_eq!(locks.lock(1, 0..4, 'a', &|_| false), Some('a'));
        assert_eq!(locks.lock(2, 4..8, 'b', &|_| false), Some('b'));
        assert_eq!(locks.lock(3, 3..5, 'c', &|_| false), None);
        assert_eq!(locks.lock(4, 4..5, 'd', &|_| false), None, "waits behind c though only b holds it");
        assert_eq!(locks.lock(5, 9..10, 'e', &|_| false), Some('e'));
        assert!(locks.unlock(1, &|_| false).is_empty());
        assert_eq!(locks.unlock(2, &|_| false), vec!['c']);
        assert_eq!(locks.unlock(3, &|_| false), vec!['d']);
        assert!(
            locks.unlock(4, &|_| false).is_empty()
                && locks.unlock(5, &|_| false).is_empty()
                && locks.is_idle()
        );
    }
}
