//! Order between changes of one file: a change locks the blocks it touches until it has ended.
//!
//! Invariants: no two holders overlap; a waiter is granted before any later one that overlaps it, so nobody
//! starves; nobody is granted blocks that a lane is writing to. Reads take no lock: the primary orders them against writes.
//!
//! A lock waits only for the *latest* earlier lock of each of its blocks, which in turn waits for those before it. So
//! locking and unlocking take amortised logarithmic time, however many wait.

use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::ops::Range;

/// Blocks of a file.
pub type Blocks = Range<u64>;

/// Whether a lane writes to some of these blocks.
pub type InLanes<'a> = &'a dyn Fn(&Blocks) -> bool;

struct Lock<W> {
    blocks: Blocks,
    /// Its place in the order of arrival.
    number: u64,
    /// `None` once it is held.
    waiter: Option<W>,
    /// How often it is among the `followers` of other locks.
    blockers: usize,
    followers: SmallVec<[u64; 2]>,
    /// The keys that it has had in [`RangeLocks::latest`].
    starts: SmallVec<[u64; 2]>,
}

pub struct RangeLocks<W> {
    /// A holder that has met no other lock. It is in no map, so that a small file allocates nothing.
    sole: Option<(u64, Blocks)>,
    locks: BTreeMap<u64, Lock<W>>,
    /// Disjoint ranges by their starts, each with its end and the id of its latest lock.
    latest: BTreeMap<u64, (u64, u64)>,
    /// Waiters that only writes of lanes hold up.
    behind_lanes: Vec<u64>,
    arrivals: u64,
}

pub struct Cancelled<W> {
    pub removed: Vec<W>,
    /// They have waited only for the removed ones, and hold their blocks now.
    pub granted: Vec<W>,
}

impl<W> Default for RangeLocks<W> {
    fn default() -> Self {
        RangeLocks {
            sole: None,
            locks: BTreeMap::new(),
            latest: BTreeMap::new(),
            behind_lanes: Vec::new(),
            arrivals: 0,
        }
    }
}

impl<W> RangeLocks<W> {
    /// Blocks that are locked or waited for.
    pub fn taken(&self) -> impl Iterator<Item = (u64, &Blocks)> {
        let sole = self.sole.iter().map(|(id, blocks)| (*id, blocks));
        sole.chain(self.locks.iter().map(|(id, lock)| (*id, &lock.blocks)))
    }

    /// Whether some of these blocks have a holder.
    pub fn is_held(&self, blocks: &Blocks) -> bool {
        let holders = self.locks.values().filter(|lock| lock.waiter.is_none()).map(|lock| &lock.blocks);
        let mut held = self.sole.iter().map(|(_, held)| held).chain(holders);
        held.any(|held| held.start < blocks.end && blocks.start < held.end)
    }

    /// Of holders and waiters.
    pub fn count(&self) -> usize {
        self.locks.len() + usize::from(self.sole.is_some())
    }

    /// Returns `waiter` if `blocks` are locked for `id` from now on; otherwise keeps it until `unlock`.
    pub fn lock(&mut self, id: u64, blocks: Blocks, waiter: W, in_lanes: InLanes<'_>) -> Option<W> {
        if self.count() == 0 && !in_lanes(&blocks) {
            self.sole = Some((id, blocks));
            return Some(waiter);
        }
        if let Some((holder, held)) = self.sole.take() {
            self.append(holder, held, None);
        }
        self.append(id, blocks, Some(waiter));
        self.grant(id, in_lanes)
    }

    /// Adds a lock as the latest of its blocks.
    fn append(&mut self, id: u64, blocks: Blocks, waiter: Option<W>) {
        let mut blockers = 0;
        let mut starts = SmallVec::new();
        if !blocks.is_empty() {
            while let Some((&start, &(end, earlier_id))) = self.latest.range(..blocks.end).next_back()
                && end > blocks.start
            {
                let earlier = self.locks.get_mut(&earlier_id).expect("a range goes with its lock");
                earlier.followers.push(id);
                blockers += 1;
                if end > blocks.end {
                    self.latest.insert(blocks.end, (end, earlier_id));
                    earlier.starts.push(blocks.end);
                }
                if start < blocks.start {
                    self.latest.insert(start, (blocks.start, earlier_id));
                } else {
                    self.latest.remove(&start);
                }
            }
            self.latest.insert(blocks.start, (blocks.end, id));
            starts.push(blocks.start);
        }
        assert!(waiter.is_some() || blockers == 0, "holder {id} overlaps an earlier lock");
        self.arrivals += 1;
        let lock =
            Lock { blocks, number: self.arrivals, waiter, blockers, followers: SmallVec::new(), starts };
        assert!(self.locks.insert(id, lock).is_none(), "{id} has one lock at a time");
    }

    /// Returns the waiter of `id` if nothing holds it up.
    fn grant(&mut self, id: u64, in_lanes: InLanes<'_>) -> Option<W> {
        let lock = self.locks.get_mut(&id).filter(|lock| lock.blockers == 0 && lock.waiter.is_some())?;
        if in_lanes(&lock.blocks) {
            self.behind_lanes.push(id);
            return None;
        }
        lock.waiter.take()
    }

    /// Whether `id` still waits for its blocks.
    pub fn waits(&self, id: u64) -> bool {
        self.locks.get(&id).is_some_and(|lock| lock.waiter.is_some())
    }

    /// Unlocks the blocks of `id`, or ends its wait; returns the waiters whose blocks are locked from now on, in order.
    pub fn unlock(&mut self, id: u64, in_lanes: InLanes<'_>) -> Vec<W> {
        self.sole.take_if(|(holder, _)| *holder == id);
        let Some(lock) = self.locks.remove(&id) else { return Vec::new() };
        if lock.waiter.is_some() {
            return self.cancel(|_| false, in_lanes).granted;
        }
        for start in lock.starts {
            if self.latest.get(&start).is_some_and(|(_, latest)| *latest == id) {
                self.latest.remove(&start);
            }
        }
        let unblock = |follower| {
            self.locks.get_mut(&follower).expect("a follower waits").blockers -= 1;
            self.grant(follower, in_lanes)
        };
        lock.followers.into_iter().filter_map(unblock).collect()
    }

    /// A write of a lane has ended. Returns the waiters whose blocks are locked from now on.
    pub fn lane_released(&mut self, in_lanes: InLanes<'_>) -> Vec<W> {
        std::mem::take(&mut self.behind_lanes).into_iter().filter_map(|id| self.grant(id, in_lanes)).collect()
    }

    /// Removes the selected waiters. It links all other locks anew, so remove many in one call.
    pub fn cancel(&mut self, is_selected: impl Fn(&W) -> bool, in_lanes: InLanes<'_>) -> Cancelled<W> {
        let mut locks: Vec<_> = std::mem::take(&mut self.locks).into_iter().collect();
        locks.sort_unstable_by_key(|(_, lock)| lock.number);
        self.latest.clear();
        self.behind_lanes.clear();
        let mut cancelled = Cancelled { removed: Vec::new(), granted: Vec::new() };
        for (id, Lock { blocks, waiter, .. }) in locks {
            if waiter.as_ref().is_some_and(&is_selected) {
                cancelled.removed.extend(waiter);
            } else {
                self.append(id, blocks, waiter);
                cancelled.granted.extend(self.grant(id, in_lanes));
            }
        }
        cancelled
    }

    /// Whether somebody locks all blocks up to the end, or waits for them: the file may shrink.
    pub fn reach_end(&self) -> bool {
        self.sole.as_ref().is_some_and(|(_, blocks)| blocks.end == u64::MAX)
            || self.latest.last_key_value().is_some_and(|(_, (end, _))| *end == u64::MAX)
    }

    #[cfg(test)]
    fn is_idle(&self) -> bool {
        self.count() == 0 && self.latest.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    fn overlap(a: &Blocks, b: &Blocks) -> bool {
        a.start < b.end && b.start < a.end
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_lock_is_granted_as_soon_as_no_earlier_one_and_no_lane_overlaps_it(
            steps in proptest::collection::vec((0..10, 0..16u64, 1..9u64), 0..120)
        ) {
            let mut locks = RangeLocks::default();
            let mut model: Vec<(u64, Blocks, bool)> = Vec::new();
            let mut lane = 0..0;
            for (id, (kind, start, len)) in (0..1000u64).rev().zip(steps) {
                let blocks = start..if len == 8 { u64::MAX } else { start + len };
                if kind == 0 {
                    lane = start..start + 1;
                }
                let in_lanes = |blocks: &Blocks| overlap(blocks, &lane);
                let mut granted = match kind {
                    0 => locks.lane_released(&in_lanes),
                    1 => {
                        model.retain(|(id, _, is_held)| *is_held || id % len != 0);
                        locks.cancel(|id| id % len == 0, &in_lanes).granted
                    }
                    2..6 if !model.is_empty() => locks.unlock(model.remove(start as usize % model.len()).0, &in_lanes),
                    _ => {
                        model.push((id, blocks.clone(), false));
                        Vec::from_iter(locks.lock(id, blocks, id, &in_lanes))
                    }
                };
                let mut expected = Vec::new();
                for at in (0..model.len()).rev() {
                    let (id, blocks, is_held) = model[at].clone();
                    if !is_held && !in_lanes(&blocks) && !model[..at].iter().any(|other| overlap(&other.1, &blocks)) {
                        model[at].2 = true;
                        expected.push(id);
                    }
                }
                granted.sort_unstable();
                prop_assert_eq!(granted, expected);
                prop_assert_eq!(locks.reach_end(), model.iter().any(|lock| lock.1.end == u64::MAX));
                prop_assert_eq!(locks.is_idle(), model.is_empty());
            }
        }
    }

    #[test]
    fn links_between_waiters_grow_only_with_their_number() {
        let shapes: [fn(u64) -> Blocks; 4] = [
            |_| 0..1,
            |n| n / 8..n / 8 + 1,
            |n| n..9000 - n,
            |n| if n % 64 == 0 { 0..9000 } else { 2 * n..2 * n + 1 },
        ];
        for shape in shapes {
            let mut locks = RangeLocks::default();
            for id in 0..4096 {
                locks.lock(id, shape(id), (), &|_| false);
            }
            assert!(locks.locks.values().map(|lock| lock.followers.len()).sum::<usize>() <= 3 * 4096);
        }
    }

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
