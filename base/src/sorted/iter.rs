//! Iterators over the leaves of a [`super::SortedMap`]. They avoid `Flatten`, whose code is several times as large.

use std::slice;

/// Entries in the order of their keys.
pub struct Iter<'a, K, V> {
    pub(super) front: slice::Iter<'a, (K, V)>,
    pub(super) middle: slice::Iter<'a, Vec<(K, V)>>,
    pub(super) back: slice::Iter<'a, (K, V)>,
}

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Iter { front: self.front.clone(), middle: self.middle.clone(), back: self.back.clone() }
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.front.len() == 0 {
            self.front = match self.middle.next() {
                Some(leaf) => leaf.iter(),
                None => std::mem::take(&mut self.back),
            };
        }
        let (key, value) = self.front.next()?;
        Some((key, value))
    }
}

impl<K, V> DoubleEndedIterator for Iter<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.back.len() == 0 {
            self.back = match self.middle.next_back() {
                Some(leaf) => leaf.iter(),
                None => std::mem::take(&mut self.front),
            };
        }
        let (key, value) = self.back.next_back()?;
        Some((key, value))
    }
}

pub struct IterMut<'a, K, V> {
    pub(super) front: slice::IterMut<'a, (K, V)>,
    pub(super) rest: slice::IterMut<'a, Vec<(K, V)>>,
}

impl<'a, K, V> Iterator for IterMut<'a, K, V> {
    type Item = (&'a K, &'a mut V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.front.len() == 0 {
            self.front = self.rest.next()?.iter_mut();
        }
        let (key, value) = self.front.next()?;
        Some((key, value))
    }
}

pub struct IntoIter<K, V> {
    pub(super) front: std::vec::IntoIter<(K, V)>,
    pub(super) rest: std::vec::IntoIter<Vec<(K, V)>>,
}

impl<K, V> Iterator for IntoIter<K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        if self.front.len() == 0 {
            self.front = self.rest.next()?.into_iter();
        }
        self.front.next()
    }
}
