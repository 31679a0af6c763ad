//! Ordered collections with the interface of `BTreeMap` and `BTreeSet`, as sorted vectors of sorted vectors.
//!
//! The nodes need ordered maps of about 150 types, so that the simulator is reproducible. Each type of `BTreeMap` costs the
//! optimiser half a second, and these cost a tenth of that. A map that stays within one leaf also never allocates again
//! (docs/decisions/015-sorted-vectors.md).

mod iter;
mod map;
mod set;
#[cfg(test)]
mod tests;

pub use iter::Iter;
pub use map::{Entry, OccupiedEntry, SortedMap, VacantEntry};
pub use set::SortedSet;
