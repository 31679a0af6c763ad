//! The future of a world: a binary heap by time. Unlike the standard one, it can search the entries that are due soon
//! without looking at the others.

use base::Timestamp;

/// When an entry is due, and a unique number that orders the entries of one time.
pub(super) type Key = (Timestamp, u64);

pub(super) struct Queue<T> {
    /// The entry at `n` comes before those at `2n + 1` and `2n + 2`. It has a key as one number, and a slot of `values`.
    heap: Vec<(u128, usize)>,
    values: Vec<Option<T>>,
    free_slots: Vec<usize>,
}

fn pack((at, number): Key) -> u128 {
    u128::from(at.0) << 64 | u128::from(number)
}

fn unpack(key: u128) -> Key {
    (Timestamp((key >> 64) as u64), key as u64)
}

impl<T> Queue<T> {
    pub fn new() -> Self {
        Queue { heap: Vec::new(), values: Vec::new(), free_slots: Vec::new() }
    }

    pub fn len(&self) -> usize {
        self.heap.len()
    }

    #[inline]
    pub fn next_at(&self) -> Option<Timestamp> {
        self.heap.first().map(|(key, _)| unpack(*key).0)
    }

    pub fn push(&mut self, key: Key, value: T) {
        let slot = self.free_slots.pop().unwrap_or_else(|| {
            self.values.push(None);
            self.values.len() - 1
        });
        self.values[slot] = Some(value);
        self.heap.push((pack(key), slot));
        self.rise(self.heap.len() - 1, (pack(key), slot));
    }

    pub fn pop(&mut self) -> Option<(Key, T)> {
        let last = self.heap.pop()?;
        let (key, slot) = self.heap.first().copied().unwrap_or(last);
        if !self.heap.is_empty() {
            // The last entry mostly belongs near the bottom, so the gap sinks all the way first.
            let (heap, mut gap) = (&mut self.heap[..], 0);
            while 2 * gap + 1 < heap.len() {
                let (left, right) = (2 * gap + 1, (2 * gap + 2).min(heap.len() - 1));
                let child = left + usize::from(heap[right].0 < heap[left].0);
                heap[gap] = heap[child];
                gap = child;
            }
            self.rise(gap, last);
        }
        self.free_slots.push(slot);
        Some((unpack(key), self.values[slot].take().expect("a slot in use")))
    }

    /// Puts an entry into the gap, or above it.
    #[inline]
    fn rise(&mut self, mut gap: usize, entry: (u128, usize)) {
        let heap = &mut self.heap[..];
        while gap > 0 && entry.0 < heap[(gap - 1) / 2].0 {
            heap[gap] = heap[(gap - 1) / 2];
            gap = (gap - 1) / 2;
        }
        heap[gap] = entry;
    }

    /// Whether an entry that is due before `end` matches.
    pub fn any_before(&self, end: Timestamp, matches: impl Fn(&T) -> bool) -> bool {
        self.any_below(0, pack((end, 0)), &matches)
    }

    fn any_below(&self, top: usize, end: u128, matches: &impl Fn(&T) -> bool) -> bool {
        let Some(&(_, slot)) = self.heap.get(top).filter(|(key, _)| *key < end) else { return false };
        self.values[slot].as_ref().is_some_and(matches)
            || self.any_below(2 * top + 1, end, matches)
            || self.any_below(2 * top + 2, end, matches)
    }

    /// The matching entries that are due at `from` become due at `to`, and keep their numbers.
    pub fn reschedule(&mut self, from: Timestamp, to: Timestamp, matches: impl Fn(&T) -> bool) {
        for n in 0..self.heap.len() {
            let (mut key, slot) = self.heap[n];
            let (at, number) = unpack(key);
            if at == from && self.values[slot].as_ref().is_some_and(&matches) {
                key = pack((to, number));
            }
            self.rise(n, (key, slot));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Rng;
    use std::collections::BTreeMap;

    #[test]
    fn it_behaves_like_a_sorted_map() {
        let (mut queue, mut model, mut rng) = (Queue::new(), BTreeMap::new(), Rng::new(1));
        for number in 0..5000 {
            let (at, value) = (Timestamp(rng.below(40)), rng.below(5));
            // The queue grows and runs empty in turns.
            if rng.one_in(3) == (number / 300 % 2 == 0) {
                assert_eq!(queue.pop(), model.pop_first());
            } else {
                queue.push((at, number), value);
                model.insert((at, number), value);
            }
            if rng.one_in(10) {
                let to = Timestamp(rng.below(40));
                queue.reschedule(at, to, |v| *v == value);
                let moved = |((t, n), v)| ((if (t, v) == (at, value) { to } else { t }, n), v);
                model = model.into_iter().map(moved).collect();
            }
            assert_eq!((queue.len(), queue.next_at()), (model.len(), model.keys().next().map(|key| key.0)));
            let expected = model.range(..(at, 0)).any(|(_, v)| *v == value);
            assert_eq!(queue.any_before(at, |v| *v == value), expected);
        }
    }
}
