//! [`HintedMap`].

use super::map::{Position, SortedMap};
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// A [`SortedMap`] that looks first where it has found the previous key. It serves tables in which several layers look
/// up the key of one request. The key there is always compared, so changes of the map can ignore the hint.
pub struct HintedMap<K, V> {
    map: SortedMap<K, V>,
    /// A [`Position`]. Atomics cost no more than a `Cell`, and keep the map `Sync`.
    leaf: AtomicUsize,
    index: AtomicUsize,
}

impl<K: Ord, V> HintedMap<K, V> {
    #[inline]
    fn position(&self, key: &K) -> Option<Position> {
        let hint = Position { leaf: self.leaf.load(Relaxed), index: self.index.load(Relaxed) };
        if self.map.at(hint).is_some_and(|(there, _)| there == key) { Some(hint) } else { self.search(key) }
    }

    #[inline(never)]
    fn search(&self, key: &K) -> Option<Position> {
        let (at, is_there) = self.map.find(key);
        self.leaf.store(at.leaf, Relaxed);
        self.index.store(at.index, Relaxed);
        is_there.then_some(at)
    }

    pub fn get(&self, key: &K) -> Option<&V> {
        Some(&self.map.at(self.position(key)?)?.1)
    }

    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.map.value_at_mut(self.position(key)?)
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.position(key).is_some()
    }
}

impl<K, V> Default for HintedMap<K, V> {
    fn default() -> Self {
        HintedMap { map: SortedMap::new(), leaf: AtomicUsize::new(0), index: AtomicUsize::new(0) }
    }
}

impl<K, V> Deref for HintedMap<K, V> {
    type Target = SortedMap<K, V>;

    fn deref(&self) -> &SortedMap<K, V> {
        &self.map
    }
}

impl<K, V> DerefMut for HintedMap<K, V> {
    fn deref_mut(&mut self) -> &mut SortedMap<K, V> {
        &mut self.map
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn a_hint_that_a_change_has_outdated_finds_no_other_entry() {
        let (mut map, mut model) = (HintedMap::default(), BTreeMap::new());
        // Each key is inserted and later removed, so leaves are split and merged.
        let keys = || (0..4 * 1009u64).map(|n| n * 37 % 1009);
        for (key, previous) in keys().skip(1).zip(keys()) {
            match map.contains_key(&key) {
                true => assert_eq!(map.remove(&key), model.remove(&key)),
                false => assert_eq!(map.insert(key, !key), model.insert(key, !key)),
            }
            for key in [key, key + 1, previous] {
                assert_eq!(map.get(&key), model.get(&key));
                assert_eq!(map.get_mut(&key), model.get_mut(&key));
            }
        }
    }
}
