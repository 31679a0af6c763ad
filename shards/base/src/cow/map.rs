//! [`CowMap`] and its iterator.

use super::node::{Node, count_up_to, find};
use std::fmt;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;

/// An ordered map. Its methods do what those of `BTreeMap` with the same names do.
#[derive(Clone)]
pub struct CowMap<K, V> {
    /// A root that is a branch has at least two children.
    root: Option<Arc<Node<K, V>>>,
    len: usize,
}

impl<K, V> CowMap<K, V> {
    pub const fn new() -> Self {
        CowMap { root: None, len: 0 }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn clear(&mut self) {
        *self = CowMap::new();
    }

    #[cfg(test)]
    pub(super) fn root(&self) -> Option<&Arc<Node<K, V>>> {
        self.root.as_ref()
    }
}

impl<K: Ord + Clone, V: Clone> CowMap<K, V> {
    #[inline(never)]
    pub fn get(&self, key: &K) -> Option<&V> {
        let Some(root) = &self.root else { return None };
        let (entries, _) = root.leaf(Some(key));
        if let Ok(at) = find(entries, key) { Some(&entries[at].1) } else { None }
    }

    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        Node::get_mut(self.root.as_mut()?, key)
    }

    /// The value of `key`, which is `value` if the map had none.
    pub fn get_or_insert(&mut self, key: K, value: V) -> &mut V {
        if !self.contains_key(&key) {
            self.insert(key.clone(), value);
        }
        self.get_mut(&key).expect("the map has the key")
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// The entry with the highest key that is not above `key`.
    pub fn last_up_to(&self, key: &K) -> Option<(&K, &V)> {
        self.root.as_ref()?.last_up_to(key).map(|(key, value)| (key, value))
    }

    #[inline(never)]
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let root = self.root.get_or_insert_with(|| Arc::new(Node::Leaf(Vec::new())));
        let mut replaced = None;
        if let Some(upper) = Node::insert(root, (key, value), &mut replaced) {
            *root = Arc::new(Node::Branch(vec![(upper.0.clone(), root.clone()), upper]));
        }
        self.len += usize::from(replaced.is_none());
        replaced
    }

    #[inline(never)]
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let (true, Some(root)) = (self.contains_key(key), &mut self.root) else { return None };
        let value = Node::remove(root, key);
        while let Node::Branch(children) = &**root
            && let [(_, only)] = &children[..]
        {
            *root = only.clone();
        }
        self.len -= 1;
        Some(value)
    }

    pub fn pop_first(&mut self) -> Option<(K, V)> {
        let key = self.keys().next()?.clone();
        self.remove(&key).map(|value| (key, value))
    }

    pub fn iter(&self) -> Range<'_, K, V> {
        self.between(Bound::Unbounded, Bound::Unbounded)
    }

    pub fn keys(&self) -> impl Iterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl Iterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    /// A range that ends before it starts is empty.
    pub fn range(&self, range: impl RangeBounds<K>) -> Range<'_, K, V> {
        self.between(range.start_bound(), range.end_bound().cloned())
    }

    #[inline(never)]
    fn between(&self, start: Bound<&K>, end: Bound<K>) -> Range<'_, K, V> {
        let mut range = Range { map: self, entries: &[], separator: None, end };
        range.seek(start);
        range
    }
}

/// Entries in the order of their keys. It finds each leaf from the root, and so needs no stack.
#[derive(Clone)]
pub struct Range<'a, K, V> {
    map: &'a CowMap<K, V>,
    /// What is left of the range in the present leaf.
    entries: &'a [(K, V)],
    /// That of the next leaf, if the range may reach it.
    separator: Option<&'a K>,
    end: Bound<K>,
}

impl<K: Ord + Clone, V: Clone> Range<'_, K, V> {
    #[inline(never)]
    fn seek(&mut self, start: Bound<&K>) {
        let Some(root) = &self.map.root else { return };
        let (entries, separator) = root.leaf(match start {
            Bound::Included(key) | Bound::Excluded(key) => Some(key),
            Bound::Unbounded => None,
        });
        let (Ok(from) | Err(from)) = match start {
            Bound::Included(key) => find(entries, key),
            Bound::Excluded(key) => Ok(count_up_to(entries, key)),
            Bound::Unbounded => Ok(0),
        };
        let (Ok(to) | Err(to)) = match &self.end {
            Bound::Included(key) => Ok(count_up_to(entries, key)),
            Bound::Excluded(key) => find(entries, key),
            Bound::Unbounded => Ok(entries.len()),
        };
        self.entries = &entries[from.min(to)..to];
        self.separator = if to == entries.len() { separator } else { None };
    }
}

impl<'a, K: Ord + Clone, V: Clone> Iterator for Range<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let [(key, value), rest @ ..] = self.entries {
                self.entries = rest;
                return Some((key, value));
            }
            self.seek(Bound::Included(self.separator?));
        }
    }
}

impl<'a, K: Ord + Clone, V: Clone> IntoIterator for &'a CowMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Range<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<K, V> Default for CowMap<K, V> {
    fn default() -> Self {
        CowMap::new()
    }
}

impl<K: Ord + Clone, V: Clone + PartialEq> PartialEq for CowMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other)
    }
}

impl<K: Ord + Clone + fmt::Debug, V: Clone + fmt::Debug> fmt::Debug for CowMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: Ord + Clone, V: Clone> std::ops::Index<&K> for CowMap<K, V> {
    type Output = V;

    #[track_caller]
    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the map has the key")
    }
}

impl<K: Ord + Clone, V: Clone> Extend<(K, V)> for CowMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord + Clone, V: Clone> FromIterator<(K, V)> for CowMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = CowMap::new();
        map.extend(entries);
        map
    }
}
