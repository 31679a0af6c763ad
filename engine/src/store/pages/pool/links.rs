//! The file `links`: the pair of `maps` that each pooled map page of a chunk has. A page is named by its
//! [`map_number`] here.
//!
//! Invariant: the chunks that link to the same pair form one ring. Only the pairs are stored; a start builds the rings.

use super::Pair;
use crate::store::MAX_PAGES;
use crate::store::pages::{
    BODY_WORDS, PAIRS_AT_ONCE, PageKind, PageSet, WordTable, map_number, slot_and_page,
};
use crate::store::sparse::{GROUP, Sparse};

/// A page of the file has the same 32 map pages of so many slots.
const SLOTS_PER_PAGE: u32 = (BODY_WORDS / GROUP) as u32;
const ROWS_PER_SLOT: u32 = MAX_PAGES / GROUP as u32;
/// So many pages for the same map pages are neighbours in the file, so that chunks of the default size leave few holes.
const RUN_PAGES: u32 = PAIRS_AT_ONCE as u32;

/// The slots of a page's neighbours in its ring. A fork has its pages at the same numbers as its original. Both are XORed with
/// the page's own slot, so that a page that is alone has the default value, and takes no memory.
#[derive(Clone, Copy, Default, PartialEq)]
struct Neighbours {
    next: u32,
    previous: u32,
}

#[derive(Default)]
pub struct Links {
    /// The pair + 1, or 0.
    words: Sparse<u32>,
    rings: Sparse<Neighbours>,
    pub pages: PageSet,
}

impl Links {
    #[inline]
    pub fn pair_of(&self, number: u64) -> Option<Pair> {
        self.words.get(number).checked_sub(1).map(Pair)
    }

    /// The next page in the ring, unless the page is alone there.
    #[inline]
    pub fn next_sharer(&self, number: u64) -> Option<u64> {
        Some(self.next(number)).filter(|next| *next != number)
    }

    #[inline]
    fn next(&self, number: u64) -> u64 {
        let (slot, page) = slot_and_page(number);
        map_number(slot ^ self.rings.get(number).next, page)
    }

    fn previous(&self, number: u64) -> u64 {
        let (slot, page) = slot_and_page(number);
        map_number(slot ^ self.rings.get(number).previous, page)
    }

    /// Makes two pages neighbours in their ring.
    fn join(&mut self, previous: u64, next: u64) {
        let both = slot_and_page(previous).0 ^ slot_and_page(next).0;
        self.rings.update(previous, |neighbours| neighbours.next = both);
        self.rings.update(next, |neighbours| neighbours.previous = both);
    }

    /// The other pages in the ring.
    pub fn other_sharers(&self, number: u64) -> impl Iterator<Item = u64> {
        std::iter::successors(self.next_sharer(number), |sharer| self.next_sharer(*sharer))
            .take_while(move |sharer| *sharer != number)
    }

    /// Links a page to a pair, alone or in the ring of `sharer`.
    pub fn add(&mut self, number: u64, pair: Pair, sharer: Option<u64>) {
        self.load(number, pair, sharer);
        self.touch(number);
    }

    /// Like [`Links::add`], for a link that the file has.
    pub fn load(&mut self, number: u64, pair: Pair, sharer: Option<u64>) {
        assert!(self.pair_of(number).is_none(), "map page {number} has two pairs");
        if let Some(sharer) = sharer {
            assert_eq!(
                (self.pair_of(sharer), slot_and_page(sharer).1),
                (Some(pair), slot_and_page(number).1)
            );
            self.join(number, self.next(sharer));
            self.join(sharer, number);
        }
        self.words.set(number, pair.0 + 1);
    }

    /// Returns a page that remains in the ring.
    pub fn remove(&mut self, number: u64) -> Option<u64> {
        let remaining = self.next_sharer(number);
        if let Some(remaining) = remaining {
            self.join(self.previous(number), remaining);
            self.rings.set(number, Neighbours::default());
        }
        self.words.set(number, 0);
        self.touch(number);
        remaining
    }

    /// Links the whole ring of a page to another pair. Returns the number of its pages.
    pub fn move_ring(&mut self, number: u64, pair: Pair) -> usize {
        let ring: Vec<u64> = self.other_sharers(number).chain([number]).collect();
        for &sharer in &ring {
            self.words.set(sharer, pair.0 + 1);
            self.touch(sharer);
        }
        ring.len()
    }

    fn touch(&mut self, number: u64) {
        let (slot, page) = slot_and_page(number);
        let slots = slot / SLOTS_PER_PAGE;
        let run = slots / RUN_PAGES * ROWS_PER_SLOT + page / GROUP as u32;
        let word = (slot % SLOTS_PER_PAGE) as usize * GROUP + page as usize % GROUP;
        self.pages.touch_word(run * RUN_PAGES + slots % RUN_PAGES, word);
    }
}

/// The map page that a word of the file is for. The last words of each page are unused.
pub fn number_at(page: u32, word: usize) -> Option<u64> {
    let run = page / RUN_PAGES;
    let slots = u64::from(run / ROWS_PER_SLOT * RUN_PAGES + page % RUN_PAGES);
    let slot = u32::try_from(slots * u64::from(SLOTS_PER_PAGE) + (word / GROUP) as u64).ok()?;
    let number = map_number(slot, run % ROWS_PER_SLOT * GROUP as u32 + (word % GROUP) as u32);
    (word / GROUP < SLOTS_PER_PAGE as usize).then_some(number)
}

impl WordTable for Links {
    fn kind(&self) -> PageKind {
        PageKind::Links
    }

    fn pages(&mut self) -> &mut PageSet {
        &mut self.pages
    }

    fn word(&self, page: u32, at: usize) -> u32 {
        number_at(page, at).map_or(0, |number| self.words.get(number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::pages::{CheckpointId, set};

    #[test]
    fn links_are_pinned_and_each_is_found_where_it_was_written() {
        let mut links = Links::default();
        let numbers = [map_number(0, 1), map_number(32, 33), map_number(31 * 128 + 30, 127)];
        (0..).zip(numbers).for_each(|(pair, number)| links.add(number, Pair(pair), None));
        let pages = set::save_whole(&mut links, CheckpointId(1));
        let expected = [(0, 1), (129, 33), (896, 991)];
        for (((number, _, bytes), (page, word)), pair) in pages.iter().zip(expected).zip(0..) {
            assert_eq!((&bytes[..8], *number), (&b"PSLINKS1"[..], page));
            assert_eq!(bytes[64 + 4 * word..][..4], [pair + 1, 0, 0, 0]);
            assert_eq!(number_at(page as u32, word), Some(numbers[usize::from(pair)]));
        }
        assert_eq!((pages.len(), number_at(0, 992)), (3, None));
    }

    #[test]
    fn a_ring_lists_exactly_the_pages_that_have_joined_and_not_left() {
        let mut random = shards::sim::Rng::new(1);
        let mut links = Links::default();
        let mut members = vec![map_number(0, 5)];
        links.add(members[0], Pair(9), None);
        for slot in 1..400 {
            if members.len() > 1 && random.one_in(2) {
                let gone = members.swap_remove(random.below(members.len() as u64) as usize);
                assert!(links.remove(gone).is_some_and(|remaining| members.contains(&remaining)));
            } else {
                links.add(map_number(slot, 5), Pair(9), Some(*random.pick(&members)));
                members.push(map_number(slot, 5));
            }
            let mut listed: Vec<_> = links.other_sharers(members[0]).chain([members[0]]).collect();
            listed.sort_unstable();
            members.sort_unstable();
            assert_eq!(listed, members);
        }
    }
}
