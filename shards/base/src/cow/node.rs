//! The nodes of the B+ tree.
//!
//! Invariants:
//! - keys rise strictly, within a leaf and from leaf to leaf;
//! - all leaves have the same depth, and only a root that is a leaf may be empty;
//! - the key of each child but the first separates it from the children before it: no key in the child is lower.

use std::sync::Arc;

/// A node is split when it has this many entries. Tests get deep trees from few keys.
const FULL: usize = if cfg!(test) { 8 } else { 32 };

pub type Child<K, V> = (K, Arc<Node<K, V>>);

#[derive(Clone)]
pub enum Node<K, V> {
    Leaf(Vec<(K, V)>),
    Branch(Vec<Child<K, V>>),
}

/// The number of entries whose keys are not above `key`.
#[inline(never)]
pub fn count_up_to<K: Ord, T>(entries: &[(K, T)], key: &K) -> usize {
    entries.partition_point(|entry| entry.0 <= *key)
}

/// The position of the entry with `key`, or where it would be inserted.
pub fn find<K: Ord, V>(entries: &[(K, V)], key: &K) -> Result<usize, usize> {
    let end = count_up_to(entries, key);
    if end > 0 && entries[end - 1].0 == *key { Ok(end - 1) } else { Err(end) }
}

/// Returns the upper part if the entries were split.
#[inline(never)]
fn insert_at<T>(entries: &mut Vec<T>, at: usize, entry: T) -> Option<Vec<T>> {
    entries.insert(at, entry);
    if entries.len() < FULL {
        return None;
    }
    // Rising keys, such as ids, leave fuller nodes behind.
    Some(entries.split_off(if at + 1 == FULL { FULL - FULL / 4 } else { FULL / 2 }))
}

impl<K: Ord + Clone, V: Clone> Node<K, V> {
    fn len(&self) -> usize {
        match self {
            Node::Leaf(entries) => entries.len(),
            Node::Branch(children) => children.len(),
        }
    }

    /// The leaf in which `key` belongs, or the first leaf. With it, the separator of the next leaf.
    #[inline(never)]
    pub fn leaf(&self, key: Option<&K>) -> (&[(K, V)], Option<&K>) {
        let (mut node, mut separator) = (self, None);
        loop {
            match node {
                Node::Leaf(entries) => return (entries, separator),
                Node::Branch(children) => {
                    let at = if let Some(key) = key { count_up_to(&children[1..], key) } else { 0 };
                    if at + 1 < children.len() {
                        separator = Some(&children[at + 1].0);
                    }
                    node = &children[at].1;
                }
            }
        }
    }

    pub fn last_up_to(&self, key: &K) -> Option<&(K, V)> {
        match self {
            Node::Leaf(entries) => entries[..count_up_to(entries, key)].last(),
            Node::Branch(children) => {
                let mut candidates = children[..=count_up_to(&children[1..], key)].iter().rev();
                candidates.find_map(|(_, child)| child.last_up_to(key))
            }
        }
    }

    /// Copies the node if another tree has it too.
    #[inline(never)]
    fn unshare(node: &mut Arc<Self>) -> &mut Self {
        Arc::make_mut(node)
    }

    pub fn get_mut<'a>(node: &'a mut Arc<Self>, key: &K) -> Option<&'a mut V> {
        match Node::unshare(node) {
            Node::Leaf(entries) => {
                let Ok(at) = find(entries, key) else { return None };
                Some(&mut entries[at].1)
            }
            Node::Branch(children) => {
                let at = count_up_to(&children[1..], key);
                Node::get_mut(&mut children[at].1, key)
            }
        }
    }

    /// Returns the upper part if the node was split. A value that the key had goes to `replaced`.
    pub fn insert(node: &mut Arc<Self>, entry: (K, V), replaced: &mut Option<V>) -> Option<Child<K, V>> {
        let (separator, upper) = match Node::unshare(node) {
            Node::Leaf(entries) => match find(entries, &entry.0) {
                Ok(at) => {
                    *replaced = Some(std::mem::replace(&mut entries[at].1, entry.1));
                    return None;
                }
                Err(at) => {
                    let upper = insert_at(entries, at, entry)?;
                    (upper[0].0.clone(), Node::Leaf(upper))
                }
            },
            Node::Branch(children) => {
                let at = count_up_to(&children[1..], &entry.0);
                let child = Node::insert(&mut children[at].1, entry, replaced)?;
                let upper = insert_at(children, at + 1, child)?;
                (upper[0].0.clone(), Node::Branch(upper))
            }
        };
        Some((separator, Arc::new(upper)))
    }

    /// The node must have the key.
    pub fn remove(node: &mut Arc<Self>, key: &K) -> V {
        match Node::unshare(node) {
            Node::Leaf(entries) => entries.remove(find(entries, key).expect("the leaf has the key")).1,
            Node::Branch(children) => {
                let at = count_up_to(&children[1..], key);
                let value = Node::remove(&mut children[at].1, key);
                Node::shrink(children, at);
                value
            }
        }
    }

    /// Drops the child at `at` if it is empty, or merges it with a neighbour if both are small.
    fn shrink(children: &mut Vec<Child<K, V>>, at: usize) {
        let len = children[at].1.len();
        let fits = |other: usize| len + children[other].1.len() <= FULL / 2;
        let gone = match len {
            0 => at,
            _ if at > 0 && fits(at - 1) => at,
            _ if at + 1 < children.len() && fits(at + 1) => at + 1,
            _ => return,
        };
        let (separator, mut upper) = children.remove(gone);
        if len == 0 {
            return;
        }
        match (Node::unshare(&mut children[gone - 1].1), Node::unshare(&mut upper)) {
            (Node::Leaf(lower), Node::Leaf(upper)) => lower.append(upper),
            (Node::Branch(lower), Node::Branch(upper)) => {
                upper[0].0 = separator;
                lower.append(upper);
            }
            _ => unreachable!("all leaves have the same depth"),
        }
    }
}
