//! Guesses whether a block was written a short while ago, with two bytes for each block that it remembers.

use super::Home;

/// Each block has one place for its tag, where later ones replace it in time.
#[derive(Default)]
pub struct Recent {
    tags: Vec<u16>,
}

impl Recent {
    /// Notes a write, and returns whether the last one of this block is among about so many `remembered` writes.
    #[inline]
    pub fn note(&mut self, home: Home, remembered: usize) -> bool {
        if self.tags.is_empty() {
            self.tags = vec![0; remembered.max(1)];
        }
        let hash = home.0.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let hash = (hash ^ hash >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let place = ((hash >> 32) * self.tags.len() as u64) >> 32;
        let tag = (hash >> 16) as u16 | 1;
        std::mem::replace(&mut self.tags[place as usize], tag) == tag
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_is_forgotten_after_some_times_the_remembered_writes() {
        let found_after = |writes: u64| {
            let mut recent = Recent::default();
            (0..writes).for_each(|block| _ = recent.note(Home(block * 16), 10_000));
            (0..500).filter(|block| recent.note(Home(block * 16), 10_000)).count()
        };
        assert!(found_after(0) == 0 && found_after(1_000) > 420 && found_after(50_000) < 20);
    }
}
