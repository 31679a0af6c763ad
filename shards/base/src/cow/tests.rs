//! Seeded runs of random operations, compared with the standard library's collections.

use super::node::Node;
use super::*;
use crate::sorted::tests::{bound, numbers};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;
use std::sync::Arc;

type Tree = Arc<Node<u64, u64>>;

/// Asserts the invariants of a node whose keys must be in `keys`. Returns its height.
fn checked_height(node: &Tree, keys: std::ops::Range<u64>) -> usize {
    match &**node {
        Node::Leaf(entries) => {
            assert!(!entries.is_empty() && entries.iter().all(|(key, _)| keys.contains(key)));
            1
        }
        Node::Branch(children) => {
            let separators = || children[1..].iter().map(|(key, _)| *key);
            let ranges = [keys.start].into_iter().chain(separators()).zip(separators().chain([keys.end]));
            let height = |((_, child), (from, to)): (&(u64, Tree), _)| checked_height(child, from..to);
            let heights: BTreeSet<usize> = children.iter().zip(ranges).map(height).collect();
            assert_eq!(heights.len(), 1);
            heights.first().unwrap() + 1
        }
    }
}

/// The number of nodes that no other tree has.
fn own_nodes(node: &Tree) -> usize {
    match &**node {
        _ if Arc::strong_count(node) > 1 => 0,
        Node::Leaf(_) => 1,
        Node::Branch(children) => 1 + children.iter().map(|(_, child)| own_nodes(child)).sum::<usize>(),
    }
}

#[test]
fn a_map_does_what_a_btree_does_and_its_copies_never_change() {
    let mut highest = 0;
    for seed in 0..18 {
        let mut below = numbers(seed);
        let keys = [6, 150, 800][seed as usize % 3];
        let (mut map, mut model, mut copies) = (CowMap::new(), BTreeMap::new(), Vec::new());
        for step in 0..5000 {
            let key = below(keys);
            // The map grows and shrinks in turns, so that nodes are both split and merged.
            match if step / 1000 % 2 == 0 { below(6) } else { 3 + below(5) } {
                0 | 1 => assert_eq!(map.insert(key, step), model.insert(key, step)),
                2 | 3 => assert_eq!(map.get_or_insert(key, step), model.entry(key).or_insert(step)),
                4 => assert_eq!(map.get_mut(&key).map(|v| *v += 1), model.get_mut(&key).map(|v| *v += 1)),
                5 => assert_eq!(map.remove(&key), model.remove(&key)),
                6 if seed % 2 == 0 => assert_eq!(map.pop_first(), model.pop_first()),
                _ => {
                    // Runs of keys, so that some nodes empty beside full ones.
                    let next = model.range(key / 100 * 100..).next().map_or(key, |(next, _)| *next);
                    assert_eq!(map.remove(&next), model.remove(&next));
                }
            }
            let key = below(keys);
            assert_eq!((map.len(), map.get(&key)), (model.len(), model.get(&key)), "seed {seed}");
            assert_eq!(map.last_up_to(&key), model.range(..=key).next_back(), "seed {seed}");
            if step % 25 == 0 {
                let range = (bound(below(3), key), bound(below(3), below(keys)));
                assert!(
                    map.range(range).eq(model.iter().filter(|(key, _)| range.contains(key))),
                    "{range:?}"
                );
                let root = map.root().filter(|_| !map.is_empty());
                highest = highest.max(root.map_or(0, |root| checked_height(root, 0..keys)));
                copies.push((map.clone(), model.clone()));
            }
        }
        assert!(copies.iter().all(|(copy, model)| copy.iter().eq(model)), "seed {seed}");
    }
    assert!(highest >= 4, "branches of branches were not tested");
}

#[test]
fn a_change_copies_one_path_and_removals_free_nodes() {
    let mut map: CowMap<u64, u64> = (0..6000).map(|key| (key, key)).collect();
    let copy = map.clone();
    assert_eq!((map.remove(&6000), own_nodes(map.root().unwrap())), (None, 0));
    map.insert(3000, 0);
    assert_eq!(own_nodes(map.root().unwrap()), checked_height(map.root().unwrap(), 0..6000));
    assert_ne!(map, copy);
    drop(copy);
    (0..6000).filter(|key| key % 6 != 0).for_each(|key| _ = map.remove(&key));
    assert!(own_nodes(map.root().unwrap()) < map.len() * 2 / 3);
}

#[test]
fn a_set_does_what_a_btree_does() {
    let (mut below, mut set, mut model) = (numbers(1), CowSet::new(), BTreeSet::new());
    for _ in 0..1000 {
        let [added, removed, key] = [(); 3].map(|()| below(100));
        assert_eq!((set.insert(added), set.remove(&removed)), (model.insert(added), model.remove(&removed)));
        assert_eq!((set.contains(&key), set.first()), (model.contains(&key), model.first()));
        assert!(set.range(key..).eq(model.range(key..)));
    }
    assert_eq!(set, model.into_iter().collect());
}
