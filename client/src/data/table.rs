//! A hash table for the few files, servers and connections that a lane uses at a time. It remembers where it has last
//! found a key with the same low byte, so most lookups are one comparison.

use shards::ConnId;
use shards::numbers::ByNumber;
use std::hash::Hash;
use std::net::SocketAddr;
use wire::{CsId, FileId};

pub(super) trait Key: Copy + Eq + Hash {
    fn low_byte(&self) -> u8;
}

impl Key for FileId {
    fn low_byte(&self) -> u8 {
        self.0 as u8
    }
}

impl Key for CsId {
    fn low_byte(&self) -> u8 {
        self.0 as u8
    }
}

impl Key for ConnId {
    fn low_byte(&self) -> u8 {
        self.0 as u8
    }
}

impl Key for SocketAddr {
    /// Hosts differ in the last byte of their addresses, and the shards of one host in their ports.
    fn low_byte(&self) -> u8 {
        let host = match self {
            SocketAddr::V4(addr) => addr.ip().octets()[3],
            SocketAddr::V6(addr) => addr.ip().octets()[15],
        };
        host.rotate_left(4) ^ self.port() as u8
    }
}

pub(super) struct Table<K, V> {
    entries: Vec<(K, V)>,
    indices: ByNumber<K, usize>,
    /// Any of them may be wrong.
    hints: [u16; 256],
}

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Table { entries: Vec::new(), indices: ByNumber::default(), hints: [0; 256] }
    }
}

impl<K: Key, V> Table<K, V> {
    #[inline(always)]
    fn hinted(&self, key: &K) -> Option<usize> {
        let hint = usize::from(self.hints[usize::from(key.low_byte())]);
        (hint < self.entries.len() && self.entries[hint].0 == *key).then_some(hint)
    }

    pub fn get(&self, key: &K) -> Option<&V> {
        let index = self.hinted(key).or_else(|| self.indices.get(key).copied())?;
        Some(&self.entries[index].1)
    }

    #[inline(always)]
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        if let Some(index) = self.hinted(key) { Some(&mut self.entries[index].1) } else { self.search(*key) }
    }

    #[cold]
    fn search(&mut self, key: K) -> Option<&mut V> {
        let index = *self.indices.get(&key)?;
        self.hints[usize::from(key.low_byte())] = index as u16;
        Some(&mut self.entries[index].1)
    }

    #[inline(always)]
    pub fn get_or_insert_with(&mut self, key: K, make: impl FnOnce() -> V) -> &mut V {
        if let Some(index) = self.hinted(&key) {
            &mut self.entries[index].1
        } else {
            self.search_or_add(key, make)
        }
    }

    #[cold]
    #[inline(never)]
    fn search_or_add(&mut self, key: K, make: impl FnOnce() -> V) -> &mut V {
        let index = *self.indices.entry(key).or_insert(self.entries.len());
        if index == self.entries.len() {
            self.entries.push((key, make()));
        }
        self.hints[usize::from(key.low_byte())] = index as u16;
        &mut self.entries[index].1
    }

    pub fn count(&self) -> usize {
        self.entries.len()
    }

    /// The entry at a place below [`Table::count`].
    pub fn at_mut(&mut self, place: usize) -> (K, &mut V) {
        let (key, value) = &mut self.entries[place];
        (*key, value)
    }

    pub fn insert(&mut self, key: K, value: V) {
        self.remove(&key);
        self.search_or_add(key, || value);
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        let index = self.indices.remove(key)?;
        let (_, value) = self.entries.swap_remove(index);
        if let Some((moved, _)) = self.entries.get(index) {
            self.indices.insert(*moved, index);
        }
        Some(value)
    }

    pub fn drain(&mut self) -> impl Iterator<Item = (K, V)> {
        self.indices.clear();
        self.entries.drain(..)
    }

    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.entries.iter().map(|(_, value)| value)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (K, &mut V)> {
        self.entries.iter_mut().map(|(key, value)| (*key, value))
    }
}

impl<K: Key, V> std::ops::Index<&K> for Table<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the key has an entry")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn it_agrees_with_a_plain_map_when_keys_share_their_hints() {
        let mut table = Table::default();
        let mut model = BTreeMap::new();
        for step in 0..10_000u32 {
            let random = wire::crc(&step.wrapping_mul(0x9e37_79b9).to_le_bytes());
            let key = CsId(random & 0x303);
            match random >> 28 {
                0 => assert_eq!(table.drain().collect::<BTreeMap<_, _>>(), std::mem::take(&mut model)),
                1 => {
                    assert_eq!(table.count(), model.len());
                    for place in 0..table.count() {
                        let (key, value) = table.at_mut(place);
                        assert_eq!(model[&key], *value);
                    }
                }
                2..5 => assert_eq!(table.remove(&key), model.remove(&key)),
                5..8 => assert_eq!(table.get_or_insert_with(key, || step), model.entry(key).or_insert(step)),
                8..12 => assert_eq!(table.get_mut(&key), model.get_mut(&key)),
                _ => {
                    table.insert(key, step);
                    model.insert(key, step);
                }
            }
            assert!(model.iter().all(|(key, value)| table[key] == *value));
        }
    }
}
