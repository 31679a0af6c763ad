//! A table for the records of requests in progress. Unlike in a `slab::Slab`, a record is built and dropped in its place:
//! some have hundreds of bytes. The place that was freed last is used next, as it is still in the processor's cache.
//!
//! Invariant: `free` lists exactly the places that are `None`.

use std::mem::ManuallyDrop;
use std::ops::{Index, IndexMut};

pub struct Records<T> {
    places: Vec<Option<T>>,
    free: Vec<usize>,
}

impl<T> Default for Records<T> {
    fn default() -> Self {
        Records { places: Vec::new(), free: Vec::new() }
    }
}

impl<T> Records<T> {
    pub fn len(&self) -> usize {
        self.places.len() - self.free.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds the record that `make` builds for its key.
    #[inline(always)]
    pub fn insert_with(&mut self, make: impl FnOnce(usize) -> T) -> (usize, &mut T) {
        // A panic leaks what `make` owns: to drop that, the compiler would keep a copy on the stack.
        let make = ManuallyDrop::new(make);
        let key = self.free.pop().unwrap_or_else(|| self.grow());
        let place = &mut self.places[key];
        assert!(place.is_none(), "a place is given out twice");
        (key, place.get_or_insert_with(|| ManuallyDrop::into_inner(make)(key)))
    }

    #[cold]
    fn grow(&mut self) -> usize {
        self.places.push(None);
        self.places.len() - 1
    }

    pub fn get_mut(&mut self, key: usize) -> Option<&mut T> {
        self.places.get_mut(key)?.as_mut()
    }

    #[inline(always)]
    pub fn take(&mut self, key: usize) -> T {
        self.free.push(key);
        self.places[key].take().expect("a record ends once")
    }

    /// Like [`Records::take`], for a record that is no longer needed.
    #[inline]
    pub fn remove(&mut self, key: usize) {
        assert!(self.places[key].is_some(), "a record ends once");
        self.places[key] = None;
        self.free.push(key);
    }

    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.places.iter().flatten()
    }
}

impl<T> Index<usize> for Records<T> {
    type Output = T;

    #[inline]
    fn index(&self, key: usize) -> &T {
        self.places[key].as_ref().expect("a record stays until its request ends")
    }
}

impl<T> IndexMut<usize> for Records<T> {
    #[inline]
    fn index_mut(&mut self, key: usize) -> &mut T {
        self.get_mut(key).expect("a record stays until its request ends")
    }
}
