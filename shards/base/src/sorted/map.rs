//! [`SortedMap`].
//!
//! Invariants:
//! - keys rise strictly, within a leaf and from leaf to leaf;
//! - no leaf is empty, unless it is the only one: that one keeps its memory for the next entries.

use super::iter::{IntoIter, IntoKeys, Iter, IterMut, Keys, Values, ValuesMut};
use std::borrow::Borrow;
use std::ops::{Bound, RangeBounds};

/// An insertion or removal moves up to a leaf of memory.
const LEAF_BYTES: usize = 4096;
const MIN_LEAF_ENTRIES: usize = 16;

/// An ordered map. Its methods do what those of `BTreeMap` with the same names do.
#[derive(Clone)]
pub struct SortedMap<K, V> {
    leaves: Vec<Vec<(K, V)>>,
    len: usize,
}

/// Where an entry is, or would be inserted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub leaf: usize,
    pub index: usize,
}

const START: Position = Position { leaf: 0, index: 0 };

impl<K, V> SortedMap<K, V> {
    const MAX_LEAF_ENTRIES: usize = match LEAF_BYTES.checked_div(size_of::<(K, V)>()) {
        Some(entries) if entries > MIN_LEAF_ENTRIES => entries,
        _ => MIN_LEAF_ENTRIES,
    };

    pub const fn new() -> Self {
        SortedMap { leaves: Vec::new(), len: 0 }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn clear(&mut self) {
        *self = SortedMap::new();
    }

    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter { front: [].iter(), middle: self.leaves.iter(), back: [].iter() }
    }

    pub fn iter_mut(&mut self) -> IterMut<'_, K, V> {
        IterMut { front: [].iter_mut(), rest: self.leaves.iter_mut() }
    }

    pub fn keys(&self) -> Keys<'_, K, V> {
        Keys(self.iter())
    }

    pub fn values(&self) -> Values<'_, K, V> {
        Values(self.iter())
    }

    pub fn values_mut(&mut self) -> ValuesMut<'_, K, V> {
        ValuesMut(self.iter_mut())
    }

    pub fn into_keys(self) -> IntoKeys<K, V> {
        IntoKeys(self.into_iter())
    }

    pub fn into_values(self) -> impl Iterator<Item = V> {
        self.into_iter().map(|(_, value)| value)
    }

    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        let (key, value) = self.leaves.first()?.first()?;
        Some((key, value))
    }

    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        let (key, value) = self.leaves.last()?.last()?;
        Some((key, value))
    }

    pub fn first_entry(&mut self) -> Option<OccupiedEntry<'_, K, V>> {
        (!self.is_empty()).then_some(OccupiedEntry { map: self, at: START })
    }

    pub fn pop_first(&mut self) -> Option<(K, V)> {
        (!self.is_empty()).then(|| self.remove_at(START))
    }

    pub fn pop_last(&mut self) -> Option<(K, V)> {
        let end = self.end();
        Some(self.remove_at(Position { index: end.index.checked_sub(1)?, ..end }))
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        if !self.is_empty() {
            self.retain_dyn(&mut keep);
        }
    }

    /// Compiled once for each type of map, not for each closure.
    fn retain_dyn(&mut self, keep: &mut dyn FnMut(&K, &mut V) -> bool) {
        self.len = 0;
        let mut kept = 0;
        for leaf in 0..self.leaves.len() {
            self.leaves[leaf].retain_mut(|(key, value)| keep(key, value));
            self.len += self.leaves[leaf].len();
            self.leaves.swap(kept, leaf);
            if kept == 0 || !self.absorb_next(kept - 1) {
                kept += 1;
            }
        }
        self.leaves.truncate(kept);
    }

    pub(super) fn at(&self, at: Position) -> Option<&(K, V)> {
        self.leaves.get(at.leaf)?.get(at.index)
    }

    pub(super) fn value_at_mut(&mut self, at: Position) -> Option<&mut V> {
        Some(&mut self.leaves.get_mut(at.leaf)?.get_mut(at.index)?.1)
    }

    fn end(&self) -> Position {
        self.leaves.last().map_or(START, |last| Position { leaf: self.leaves.len() - 1, index: last.len() })
    }

    #[inline(never)]
    fn insert_at(&mut self, mut at: Position, entry: (K, V)) -> &mut V {
        if self.leaves.is_empty() {
            self.leaves = vec![Vec::new()];
        }
        let (entries, is_last) = (self.leaves[at.leaf].len(), at.leaf + 1 == self.leaves.len());
        if entries == Self::MAX_LEAF_ENTRIES {
            // Rising keys leave full leaves behind.
            let cut = if is_last && at.index == entries { entries } else { entries / 2 };
            let upper = self.leaves[at.leaf].split_off(cut);
            self.leaves.insert(at.leaf + 1, upper);
            if at.index >= cut {
                at = Position { leaf: at.leaf + 1, index: at.index - cut };
            }
        }
        self.len += 1;
        let leaf = &mut self.leaves[at.leaf];
        leaf.insert(at.index, entry);
        &mut leaf[at.index].1
    }

    #[inline(never)]
    fn remove_at(&mut self, at: Position) -> (K, V) {
        self.len -= 1;
        let entry = self.leaves[at.leaf].remove(at.index);
        if at.leaf + 1 < self.leaves.len() && self.absorb_next(at.leaf) {
            self.leaves.remove(at.leaf + 1);
        } else if at.leaf > 0 && self.absorb_next(at.leaf - 1) {
            self.leaves.remove(at.leaf);
        }
        entry
    }

    /// Empties the next leaf into this one, if either is empty or both are small. The caller then removes the next leaf.
    #[inline(never)]
    fn absorb_next(&mut self, leaf: usize) -> bool {
        let [lower, upper, ..] = &mut self.leaves[leaf..] else { unreachable!("the leaf has a next one") };
        if lower.is_empty() {
            std::mem::swap(lower, upper);
        } else if lower.len() + upper.len() <= Self::MAX_LEAF_ENTRIES / 2 {
            lower.append(upper);
        }
        upper.is_empty()
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    /// The position of the first entry that is not below `key`, and whether that entry has it.
    pub(super) fn find<Q: Ord + ?Sized>(&self, key: &Q) -> (Position, bool)
    where
        K: Borrow<Q>,
    {
        // Each request looks into several maps that are empty unless something has failed.
        if self.is_empty() { (START, false) } else { self.search(key) }
    }

    #[inline(never)]
    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> (Position, bool)
    where
        K: Borrow<Q>,
    {
        let others = &self.leaves[..self.leaves.len() - 1];
        let leaf = others.partition_point(|leaf| leaf[leaf.len() - 1].0.borrow() < key);
        let found = self.leaves[leaf].binary_search_by(|entry| entry.0.borrow().cmp(key));
        let (Ok(index) | Err(index)) = found;
        (Position { leaf, index }, found.is_ok())
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (at, is_there) = self.find(key);
        if is_there { Some(&self.leaves[at.leaf][at.index].1) } else { None }
    }

    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let (at, is_there) = self.find(key);
        if is_there { Some(&mut self.leaves[at.leaf][at.index].1) } else { None }
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.find(key).1
    }

    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let (at, is_there) = self.find(&key);
        if is_there {
            return Some(std::mem::replace(&mut self.leaves[at.leaf][at.index].1, value));
        }
        self.insert_at(at, (key, value));
        None
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        Some(self.remove_entry(key)?.1)
    }

    pub fn remove_entry<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let (at, is_there) = self.find(key);
        if is_there { Some(self.remove_at(at)) } else { None }
    }

    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        match self.find(&key) {
            (at, true) => Entry::Occupied(OccupiedEntry { map: self, at }),
            (at, false) => Entry::Vacant(VacantEntry { map: self, at, key }),
        }
    }

    /// A range that ends before it starts is empty.
    pub fn range(&self, range: impl RangeBounds<K>) -> Iter<'_, K, V> {
        self.between(range.start_bound(), range.end_bound())
    }

    #[inline(never)]
    fn between(&self, start: Bound<&K>, end: Bound<&K>) -> Iter<'_, K, V> {
        let behind = |key| {
            let (at, is_there) = self.find(key);
            Position { index: at.index + usize::from(is_there), ..at }
        };
        let start = match start {
            Bound::Included(key) => self.find(key).0,
            Bound::Excluded(key) => behind(key),
            Bound::Unbounded => START,
        };
        let end = match end {
            Bound::Included(key) => behind(key),
            Bound::Excluded(key) => self.find(key).0,
            Bound::Unbounded => self.end(),
        };
        let mut iter = Iter { front: [].iter(), middle: [].iter(), back: [].iter() };
        if start.leaf < end.leaf {
            iter.front = self.leaves[start.leaf][start.index..].iter();
            iter.middle = self.leaves[start.leaf + 1..end.leaf].iter();
            iter.back = self.leaves[end.leaf][..end.index].iter();
        } else if start < end {
            iter.front = self.leaves[start.leaf][start.index..end.index].iter();
        }
        iter
    }

    /// Removes and returns the entries from `key` on.
    pub fn split_off(&mut self, key: &K) -> Self {
        let (at, _) = self.find(key);
        if at == self.end() {
            return SortedMap::new();
        }
        let mut leaves = self.leaves.split_off(at.leaf);
        if at.index > 0 {
            let upper = leaves[0].split_off(at.index);
            self.leaves.push(std::mem::replace(&mut leaves[0], upper));
        }
        let len = leaves.iter().map(Vec::len).sum();
        self.len -= len;
        SortedMap { leaves, len }
    }

    #[cfg(test)]
    pub(super) fn assert_invariants(&self) {
        assert!(self.leaves.len() <= 1 || self.leaves.iter().all(|leaf| !leaf.is_empty()));
        assert!(self.leaves.iter().all(|leaf| leaf.len() <= Self::MAX_LEAF_ENTRIES));
        assert!(self.keys().is_sorted_by(|a, b| a < b));
        assert_eq!(self.iter().count(), self.len);
    }
}

pub enum Entry<'a, K, V> {
    Occupied(OccupiedEntry<'a, K, V>),
    Vacant(VacantEntry<'a, K, V>),
}

pub struct OccupiedEntry<'a, K, V> {
    map: &'a mut SortedMap<K, V>,
    at: Position,
}

pub struct VacantEntry<'a, K, V> {
    map: &'a mut SortedMap<K, V>,
    at: Position,
    key: K,
}

impl<'a, K, V> Entry<'a, K, V> {
    pub fn or_insert_with(self, value: impl FnOnce() -> V) -> &'a mut V {
        match self {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(value()),
        }
    }

    pub fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with(|| value)
    }

    pub fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }

    pub fn and_modify(mut self, change: impl FnOnce(&mut V)) -> Self {
        if let Entry::Occupied(entry) = &mut self {
            change(entry.get_mut());
        }
        self
    }
}

impl<'a, K, V> OccupiedEntry<'a, K, V> {
    pub fn key(&self) -> &K {
        &self.map.leaves[self.at.leaf][self.at.index].0
    }

    pub fn get(&self) -> &V {
        &self.map.leaves[self.at.leaf][self.at.index].1
    }

    pub fn get_mut(&mut self) -> &mut V {
        &mut self.map.leaves[self.at.leaf][self.at.index].1
    }

    pub fn into_mut(self) -> &'a mut V {
        &mut self.map.leaves[self.at.leaf][self.at.index].1
    }

    pub fn remove(self) -> V {
        self.remove_entry().1
    }

    pub fn remove_entry(self) -> (K, V) {
        self.map.remove_at(self.at)
    }
}

impl<'a, K, V> VacantEntry<'a, K, V> {
    pub fn insert(self, value: V) -> &'a mut V {
        self.map.insert_at(self.at, (self.key, value))
    }
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        SortedMap::new()
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for SortedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other)
    }
}

impl<K: Eq, V: Eq> Eq for SortedMap<K, V> {}

impl<K: std::fmt::Debug, V: std::fmt::Debug> std::fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: Ord + Borrow<Q>, Q: Ord + ?Sized, V> std::ops::Index<&Q> for SortedMap<K, V> {
    type Output = V;

    #[track_caller]
    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the map has the key")
    }
}

impl<K: Ord, V> Extend<(K, V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SortedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = SortedMap::new();
        map.extend(entries);
        map
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for SortedMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        entries.into_iter().collect()
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = IntoIter<K, V>;

    fn into_iter(self) -> IntoIter<K, V> {
        IntoIter { front: Vec::new().into_iter(), rest: self.leaves.into_iter() }
    }
}

impl<'a, K, V> IntoIterator for &'a SortedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Iter<'a, K, V> {
        self.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut SortedMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = IterMut<'a, K, V>;

    fn into_iter(self) -> IterMut<'a, K, V> {
        self.iter_mut()
    }
}
