//! Order between concurrent writes that extend a file. Such a write is acknowledged when the MDS knows a size that
//! includes it, and other hosts may read up to that size at once: so the size waits for the writes below it
//! that are in flight. That includes later ones: the parts of a large write may overtake each other between lanes.
//!
//! Invariants:
//! - a waiter is held back only by extending writes that began before its data was durable and start below its end,
//!   so it can't starve;
//! - overwrites within the committed size never appear here.

use std::cmp::Reverse;
use std::collections::BTreeMap;

pub struct Growth<W> {
    /// Extending writes in flight: their offsets, by ids that grow with time.
    in_flight: BTreeMap<u64, u64>,
    /// Writes whose data is durable: the first id that does not hold them back, end and waiter.
    stored: Vec<(u64, u64, W)>,
}

impl<W> Default for Growth<W> {
    fn default() -> Self {
        Growth { in_flight: BTreeMap::new(), stored: Vec::new() }
    }
}

impl<W> Growth<W> {
    pub fn begin(&mut self, id: u64, offset: u64) {
        let before = self.in_flight.insert(id, offset);
        assert!(before.is_none(), "ids of writes are unique");
    }

    /// The data of write `id` is durable up to `end`; [`Growth::end`] says when its size may be committed.
    pub fn wait(&mut self, id: u64, end: u64, waiter: W) {
        let bound = self.in_flight.last_key_value().map_or(id, |(last, _)| last + 1);
        self.stored.push((bound, end, waiter));
    }

    /// Write `id` has ended, with or without success. Returns the waiters whose ends may be committed, the largest
    /// first: one request to the MDS then serves them all.
    pub fn end(&mut self, id: u64) -> Vec<(u64, W)> {
        self.in_flight.remove(&id);
        let in_flight = &self.in_flight;
        let is_free = |bound: u64, end: u64| in_flight.range(..bound).all(|(_, offset)| *offset >= end);
        let free = self.stored.extract_if(.., |(bound, end, _)| is_free(*bound, *end));
        let mut free: Vec<(u64, W)> = free.map(|(_, end, waiter)| (end, waiter)).collect();
        free.sort_by_key(|(end, _)| Reverse(*end));
        free
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_waits_for_a_lower_part_that_was_overtaken() {
        let mut growth = Growth::default();
        growth.begin(1, 10);
        growth.begin(2, 0);
        growth.wait(1, 20, 1);
        assert_eq!(growth.end(1), [], "bytes 0..10 are not durable");
        growth.begin(3, 0);
        growth.wait(2, 10, 2);
        assert_eq!(growth.end(2), [(20, 1)], "3 began after 1 was durable, but before 2 was");
        assert_eq!(growth.end(3), [(10, 2)]);
    }

    #[test]
    fn a_size_waits_for_earlier_writes_below_it_and_for_no_others() {
        let mut growth = Growth::default();
        for (id, offset) in [(1, 900), (2, 0), (3, 10), (4, 20)] {
            growth.begin(id, offset);
        }
        let stored = |growth: &mut Growth<u64>, id, end| {
            growth.wait(id, end, id);
            growth.end(id)
        };
        assert_eq!(stored(&mut growth, 3, 20), []);
        assert_eq!(stored(&mut growth, 4, 30), []);
        growth.begin(5, 5);
        assert_eq!(
            stored(&mut growth, 2, 5),
            [(30, 4), (20, 3), (5, 2)],
            "1 lies above them, and 5 began later"
        );
    }
}
