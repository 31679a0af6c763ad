//! A running hash of the log. It tells apart two logs with the same terms and indexes.
//!
//! An *era* is a stretch of the log without one of raft's own entries, so each election begins a new one. The upper half of
//! the hash is that of the era's first entry. A server that starts from an old copy needs an election, so its eras show that
//! its log has branched off even when the entries are compacted.

use rkyv::{Archive, Deserialize, Serialize};

const MAX_ERAS: usize = 128;

#[derive(Clone, Default, Archive, Serialize, Deserialize)]
pub struct LogHash {
    last_index: u64,
    running: u32,
    /// The first index of each of the last eras, and `running` behind that entry.
    eras: Vec<(u64, u32)>,
}

impl LogHash {
    /// Adds an entry with commands.
    pub(super) fn add(&mut self, index: u64, entry: &[u8]) {
        // Each step is a permutation, so a difference stays.
        self.running =
            (self.running.rotate_left(13) ^ wire::crc(entry)).wrapping_mul(0x9e37_79b1) ^ index as u32;
        if self.is_empty() || index != self.last_index + 1 {
            self.eras.drain(..self.eras.len().saturating_sub(MAX_ERAS - 1));
            self.eras.push((index, self.running));
        }
        self.last_index = index;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.eras.is_empty()
    }

    pub fn value(&self) -> u64 {
        self.eras.last().map_or(0, |(_, era)| u64::from(*era) << 32 | u64::from(self.running))
    }

    /// Whether a log that had this hash at `index` was in the same era there. `None` if that era is forgotten.
    pub fn shares_era(&self, index: u64, hash: u64) -> Option<bool> {
        let (_, era) = self.eras.iter().rfind(|(first, _)| *first <= index)?;
        Some(u64::from(*era) == hash >> 32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_eras_are_kept() {
        let mut hash = LogHash::default();
        let mut add = |index| {
            hash.add(index, b"entry");
            hash.value()
        };
        let values: Vec<u64> =
            (0..=MAX_ERAS as u64).flat_map(|era| [3 * era + 1, 3 * era + 2]).map(&mut add).collect();
        assert_eq!(hash.shares_era(2, values[1]), None);
        // Entry 6 is raft's own, and has the hash of the one before.
        let shared = [4, 5, 6, 7].map(|index| hash.shares_era(index, values[3]));
        assert_eq!(shared, [true, true, true, false].map(Some));
    }
}
