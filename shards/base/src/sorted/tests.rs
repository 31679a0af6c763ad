//! Seeded runs of random operations, compared with the standard library's collections.

use super::*;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// So large that a leaf has only 16 entries.
type Value = [u64; 32];

/// Numbers below the argument (SplitMix64).
pub fn numbers(mut state: u64) -> impl FnMut(u64) -> u64 {
    move |limit| {
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (state ^ state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        ((mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb) >> 31) % limit
    }
}

pub fn bound(kind: u64, key: u64) -> Bound<u64> {
    [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded][kind as usize]
}

#[test]
fn a_map_does_what_a_btree_does() {
    for seed in 0..40 {
        let mut below = numbers(seed);
        let keys = [4, 40, 400][seed as usize % 3];
        let (mut map, mut model) = (SortedMap::<u64, Value>::new(), BTreeMap::<u64, Value>::new());
        for step in 0..1500 {
            let (key, value) = (below(keys), [step; 32]);
            // The map grows and shrinks in turns, so that leaves are both split and merged.
            match if step / 250 % 2 == 0 { below(8) } else { 4 + below(9) } {
                0..=2 => assert_eq!(map.insert(key, value), model.insert(key, value)),
                3 => {
                    let next = model.last_key_value().map_or(0, |(last, _)| last + 1);
                    assert_eq!(map.entry(next).or_insert(value), model.entry(next).or_insert(value));
                }
                4 => assert_eq!(
                    map.entry(key).and_modify(|value| value[0] += 1).or_default(),
                    model.entry(key).and_modify(|value| value[0] += 1).or_default()
                ),
                5 => assert_eq!(
                    (map.get(&key), map.contains_key(&key)),
                    (model.get(&key), model.contains_key(&key))
                ),
                6 => {
                    let range = (bound(below(3), key), bound(below(3), key + 1 + below(keys)));
                    let (mut ours, mut theirs) = (map.range(range), model.range(range));
                    for _ in 0..=model.len() {
                        match below(2) {
                            0 => assert_eq!(ours.next(), theirs.next()),
                            _ => assert_eq!(ours.next_back(), theirs.next_back()),
                        }
                    }
                    assert_eq!(map.range(key + 1..key).count(), 0);
                }
                7..=9 => assert_eq!(map.remove(&key), model.remove(&key)),
                10 => assert_eq!(map.pop_first(), model.pop_first()),
                11 => assert_eq!(map.pop_last(), model.pop_last()),
                _ if below(8) > 0 => {
                    map.values_mut().chain(model.values_mut()).for_each(|value| value[1] += 1);
                }
                _ if below(2) == 0 => {
                    let (dropped, every) = (key..below(keys), 1 + below(4));
                    map.retain(|key, _| !dropped.contains(key) && key % every == 0);
                    model.retain(|key, _| !dropped.contains(key) && key % every == 0);
                }
                _ => {
                    let upper = map.split_off(&key);
                    upper.assert_invariants();
                    assert!(upper.into_iter().eq(model.split_off(&key)));
                }
            }
            map.assert_invariants();
            assert!(map.len() == model.len() && map.iter().eq(&model), "seed {seed}, step {step}");
            assert_eq!(map.first_key_value(), model.first_key_value());
            assert_eq!(map.last_key_value(), model.last_key_value());
        }
    }
}

#[test]
fn a_set_does_what_a_btree_does() {
    let mut below = numbers(1);
    let [ours, others]: [Vec<u64>; 2] = [(); 2].map(|()| (0..3000).map(|_| below(4000)).collect());
    let [set, other] = [&ours, &others].map(|members| SortedSet::from_iter(members.iter().copied()));
    let [model, other_model] = [&ours, &others].map(|members| BTreeSet::from_iter(members.iter().copied()));
    assert!(set.iter().rev().eq(model.iter().rev()) && set.range(700..=3100).eq(model.range(700..=3100)));
    assert!(set.difference(&other).eq(model.difference(&other_model)));
    assert_eq!(format!("{set:?}"), format!("{model:?}"));
    // The same members in other leaves.
    let rising: SortedSet<u64> = model.into_iter().collect();
    assert!(rising == set && set != other && rising.is_subset(&set) && !set.is_subset(&other));
}
