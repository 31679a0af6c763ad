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

/// Defines an iterator over one half of the entries of another.
macro_rules! halves {
    ($name:ident<$($life:lifetime)?>($entries:ident).$half:tt: $item:ty) => {
        pub struct $name<$($life,)? K, V>(pub(super) $entries<$($life,)? K, V>);

        impl<$($life,)? K, V> Iterator for $name<$($life,)? K, V> {
            type Item = $item;

            fn next(&mut self) -> Option<$item> {
                Some(self.0.next()?.$half)
            }
        }
    };
}

/// Like [`halves!`], for an [`Iter`], which also runs backwards and can be cloned.
macro_rules! shared_halves {
    ($name:ident<$life:lifetime>.$half:tt: $item:ty) => {
        halves!($name<$life>(Iter).$half: $item);

        impl<$life, K, V> DoubleEndedIterator for $name<$life, K, V> {
            fn next_back(&mut self) -> Option<$item> {
                Some(self.0.next_back()?.$half)
            }
        }

        impl<K, V> Clone for $name<'_, K, V> {
            fn clone(&self) -> Self {
                $name(self.0.clone())
            }
        }
    };
}

shared_halves!(Keys<'a>.0: &'a K);
shared_halves!(Values<'a>.1: &'a V);
halves!(ValuesMut<'a>(IterMut).1: &'a mut V);
halves!(IntoKeys<>(IntoIter).0: K);
