//! Hash maps with a cheap hash, for numbers that this program assigns itself, so that nobody outside can provoke
//! collisions. The hash has no random seed, so that simulator runs are reproducible.

use foldhash::fast::FixedState;
use std::collections::HashMap;
use std::hash::BuildHasher;

pub type ByNumber<K, V> = HashMap<K, V, FixedState>;

/// The hasher of [`ByNumber`]. It folds both halves of a product, so keys that differ only in their upper bits, as
/// tagged ids do, do not collide. (They do with `rustc-hash`.)
pub type Multiply = <FixedState as BuildHasher>::Hasher;

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn numbers_in_a_row_differ_in_their_upper_and_in_their_lower_bits() {
        let hashes = |shift: u32| {
            let hasher = FixedState::default();
            (1..=128u64).map(move |n| hasher.hash_one(n << shift))
        };
        for shift in [0, 12, 40, 56] {
            let upper: BTreeSet<u64> = hashes(shift).map(|hash| hash >> 57).collect();
            let lower: BTreeSet<u64> = hashes(shift).map(|hash| hash & 127).collect();
            // Random hashes would give 81 of 128.
            assert!(upper.len() > 60 && lower.len() > 60, "{shift}: {} {}", upper.len(), lower.len());
        }
    }
}
