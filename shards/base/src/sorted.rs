//! The standard B-trees, under the names that release 0.6 exported. State machines use ordered maps so that simulator
//! runs are reproducible. `range` panics if its start is above its end.

pub use std::collections::btree_map::{
    Entry, IntoIter, IntoKeys, Iter, IterMut, Keys, OccupiedEntry, VacantEntry, Values, ValuesMut,
};
pub use std::collections::{BTreeMap as HintedMap, BTreeMap as SortedMap, BTreeSet as SortedSet};
