//! [`CowSet`].

use super::CowMap;
use std::fmt;
use std::ops::RangeBounds;

/// An ordered set. Its methods do what those of `BTreeSet` with the same names do.
#[derive(Clone)]
pub struct CowSet<K>(CowMap<K, ()>);

impl<K: Ord + Clone> CowSet<K> {
    pub const fn new() -> Self {
        CowSet(CowMap::new())
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, key: &K) -> bool {
        self.0.contains_key(key)
    }

    pub fn first(&self) -> Option<&K> {
        self.iter().next()
    }

    /// The highest key that is not above `key`.
    pub fn last_up_to(&self, key: &K) -> Option<&K> {
        self.0.last_up_to(key).map(|(key, ())| key)
    }

    pub fn insert(&mut self, key: K) -> bool {
        self.0.insert(key, ()).is_none()
    }

    pub fn remove(&mut self, key: &K) -> bool {
        self.0.remove(key).is_some()
    }

    pub fn iter(&self) -> impl Iterator<Item = &K> + Clone {
        self.0.keys()
    }

    pub fn range(&self, range: impl RangeBounds<K>) -> impl Iterator<Item = &K> {
        self.0.range(range).map(|(key, ())| key)
    }
}

impl<K> Default for CowSet<K> {
    fn default() -> Self {
        CowSet(CowMap::new())
    }
}

impl<K: Ord + Clone> PartialEq for CowSet<K> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<K: Ord + Clone + fmt::Debug> fmt::Debug for CowSet<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

impl<K: Ord + Clone> Extend<K> for CowSet<K> {
    fn extend<I: IntoIterator<Item = K>>(&mut self, keys: I) {
        for key in keys {
            self.insert(key);
        }
    }
}

impl<K: Ord + Clone> FromIterator<K> for CowSet<K> {
    fn from_iter<I: IntoIterator<Item = K>>(keys: I) -> Self {
        let mut set = CowSet::new();
        set.extend(keys);
        set
    }
}
