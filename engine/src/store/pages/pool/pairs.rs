//! The file `pairs`: for each pair of `maps` that a chunk links to, where the contents of its page are.

use super::{Block, Pair};
use crate::store::pages::checksums::PageCrc;
use crate::store::pages::{BODY_WORDS, ExtentCounts, PageKind, PageSet, WordTable};
use crate::store::sparse::Sparse;

const ENTRY_WORDS: usize = 4;
const PER_PAGE: u32 = (BODY_WORDS / ENTRY_WORDS) as u32;

/// A pooled map page is its source with its deltas on top.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub struct Entry {
    /// In the page's own pair, or in that of the page from which it was copied. `None`: an empty page.
    pub source: Option<Block>,
    pub crc: PageCrc,
    /// The low bits of the checkpoint that has first saved the page, or has last written it whole. Its deltas name that.
    /// 0: no checkpoint has saved it.
    pub version: u32,
    /// A fork counts what it shares, and the count scan what a chunk holds, without reading the page.
    pub extents: ExtentCounts,
}

impl Entry {
    fn words(self) -> [u32; ENTRY_WORDS] {
        let extents = u32::from(self.extents.placed) << 16 | u32::from(self.extents.references);
        [self.source.map_or(0, |block| block.0 + 1), self.crc.0, self.version, extents]
    }
}

#[derive(Default)]
pub struct Pairs {
    /// As the file has them, which takes less memory.
    entries: Sparse<[u32; ENTRY_WORDS]>,
    pub pages: PageSet,
}

impl Pairs {
    #[inline]
    pub fn get(&self, pair: Pair) -> Entry {
        let [source, crc, version, extents] = self.entries.get(pair.0.into());
        let extents = ExtentCounts { references: extents as u16, placed: (extents >> 16) as u16 };
        Entry { source: source.checked_sub(1).map(Block), crc: PageCrc(crc), version, extents }
    }

    pub fn set(&mut self, pair: Pair, entry: Entry) {
        let first = (pair.0 % PER_PAGE) as usize * ENTRY_WORDS;
        for (word, (old, new)) in (first..).zip(self.get(pair).words().into_iter().zip(entry.words())) {
            if old != new {
                self.pages.touch_word(pair.0 / PER_PAGE, word);
            }
        }
        self.entries.set(pair.0.into(), entry.words());
    }

    /// Loads the words of a page from disk.
    pub fn load(&mut self, page: u32, words: &[u32]) {
        let first = u64::from(page) * u64::from(PER_PAGE);
        for (pair, &entry @ [_, _, version, _]) in (first..).zip(words.as_chunks::<ENTRY_WORDS>().0) {
            if version != 0 {
                self.entries.set(pair, entry);
            }
        }
    }
}

impl WordTable for Pairs {
    fn kind(&self) -> PageKind {
        PageKind::Pairs
    }

    fn pages(&mut self) -> &mut PageSet {
        &mut self.pages
    }

    fn word(&self, page: u32, at: usize) -> u32 {
        let pair = u64::from(page) * u64::from(PER_PAGE) + (at / ENTRY_WORDS) as u64;
        self.entries.get(pair)[at % ENTRY_WORDS]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::pages::{self, CheckpointId, set};

    #[test]
    fn entries_round_trip_and_are_pinned() {
        let extents = ExtentCounts { references: 33, placed: 30 };
        let entry = Entry { source: Some(Block(6)), crc: PageCrc(0xdead_beef), version: 9, extents };
        let mut pairs = Pairs::default();
        pairs.set(Pair(253), entry);
        let saved = set::save_whole(&mut pairs, CheckpointId(9));
        let [(1, _, bytes)] = &saved[..] else { panic!("the second page has the entry") };
        assert_eq!(&bytes[..8], b"PSPAIRS1");
        assert_eq!(bytes[80..96], [7, 0, 0, 0, 0xef, 0xbe, 0xad, 0xde, 9, 0, 0, 0, 33, 0, 30, 0]);
        let mut back = Pairs::default();
        back.load(1, &pages::decode_words(bytes));
        assert_eq!([252, 253].map(|pair| back.get(Pair(pair))), [Entry::default(), entry]);
    }
}
