//! Which lanes host the queues of a disk.
//!
//! The control node takes the first writes, forks, discards and parts of blocks of all disks, and a queue on its thread
//! would wait behind them. So a client with enough threads leaves lane 0 to the control node.

use super::{LaneHandle, MAX_LANES};
use crate::Cluster;
use crate::error::Result;

/// Up to this many threads, all of them host queues.
const MAX_SHARED: usize = 4;
/// A host has a lane for each so many cores, which otherwise belong to its guests.
const CORES_PER_LANE: usize = 16;

/// Lanes that the queues of a disk take in turn.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LaneSet {
    lowest: usize,
    count: usize,
    /// The place of the first queue's lane in the set.
    first: usize,
}

impl LaneSet {
    /// The first `count` lanes.
    pub fn all_of(count: usize) -> LaneSet {
        assert!(count > 0, "a disk needs a lane");
        LaneSet { lowest: 0, count, first: 0 }
    }

    /// For a client with many disks that runs so many threads, including that of the control node.
    pub fn of_threads(threads: usize) -> LaneSet {
        let lowest = usize::from(threads > MAX_SHARED);
        LaneSet { lowest, ..LaneSet::all_of(threads - lowest) }
    }

    /// The threads for all disks of a host with so many cores.
    pub fn threads_for(cores: usize) -> usize {
        match cores < 2 * MAX_SHARED {
            true => cores.min(MAX_SHARED),
            false => (1 + (cores / CORES_PER_LANE).max(MAX_SHARED)).min(MAX_LANES),
        }
    }

    /// Most guests use one queue at a time, so each further disk begins with the next lane.
    pub fn for_disk(self, nth: usize) -> LaneSet {
        LaneSet { first: nth % self.count, ..self }
    }

    pub fn count(&self) -> usize {
        self.count
    }

    fn number(&self, queue: usize) -> usize {
        self.lowest + (self.first + queue) % self.count
    }

    /// The lane of a queue. It is started if it is missing.
    pub fn lane(&self, cluster: &Cluster, queue: usize) -> Result<LaneHandle> {
        let number = self.number(queue);
        Ok(cluster.lanes(number + 1)?.swap_remove(number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_host_has_more_lanes_and_leaves_the_control_node_alone() {
        let disks_per_lane = |cores| {
            let threads = LaneSet::threads_for(cores);
            let mut disks = vec![0; threads];
            (0..400).for_each(|disk| disks[LaneSet::of_threads(threads).for_disk(disk).number(0)] += 1);
            disks
        };
        assert_eq!(disks_per_lane(1), [400]);
        assert_eq!(disks_per_lane(6), [100; 4]);
        assert_eq!(disks_per_lane(8), [0, 100, 100, 100, 100]);
        assert_eq!(disks_per_lane(128), [0, 50, 50, 50, 50, 50, 50, 50, 50]);
        assert_eq!(disks_per_lane(1024).len(), MAX_LANES);
        let queues = [0, 1, 2, 3, 4].map(|queue| LaneSet::of_threads(5).for_disk(2).number(queue));
        assert_eq!(queues, [3, 4, 1, 2, 3]);
    }
}
