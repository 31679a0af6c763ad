//! Ordered collections with the interface of `BTreeMap` and `BTreeSet`, as sorted vectors of sorted vectors.
//!
//! The nodes need ordered maps of many types, so that the simulator is reproducible. Each type is compiled anew, and these
//! have a fraction of a B-tree's code. A map that stays within one leaf also never allocates again
//! (docs/decisions/016-sorted-vectors.md).

mod hinted;
mod iter;
mod map;
mod set;
#[cfg(test)]
pub(crate) mod tests;

pub use hinted::HintedMap;
pub use iter::{IntoIter, IntoKeys, Iter, IterMut, Keys, Values, ValuesMut};
pub use map::{Entry, OccupiedEntry, SortedMap, VacantEntry};
pub use set::SortedSet;
