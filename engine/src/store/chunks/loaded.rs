//! The map pages of a chunk that are in memory. A request looks a page up several times for each block, so that takes no
//! search: the place of a page is the count of lower bits in a mask.
//!
//! Invariant: `pages` has one entry for each bit of `mask`, in the same order.

use crate::store::pages::MapPage;
use crate::store::{bits, has_bit};

#[derive(Default)]
pub struct LoadedPages {
    mask: u128,
    pages: Vec<MapPage>,
}

impl LoadedPages {
    pub fn is_empty(&self) -> bool {
        self.mask == 0
    }

    pub fn mask(&self) -> u128 {
        self.mask
    }

    pub fn contains(&self, number: u32) -> bool {
        has_bit(self.mask, number)
    }

    fn place(&self, number: u32) -> usize {
        (self.mask & ((1 << number) - 1)).count_ones() as usize
    }

    #[inline]
    pub fn get(&self, number: u32) -> Option<&MapPage> {
        self.contains(number).then(|| &self.pages[self.place(number)])
    }

    #[inline]
    pub fn get_mut(&mut self, number: u32) -> Option<&mut MapPage> {
        let place = self.contains(number).then(|| self.place(number))?;
        Some(&mut self.pages[place])
    }

    pub fn get_or_default(&mut self, number: u32) -> &mut MapPage {
        if !self.contains(number) {
            self.insert(number, MapPage::default());
        }
        let place = self.place(number);
        &mut self.pages[place]
    }

    /// Adds the page, or replaces it.
    pub fn insert(&mut self, number: u32, page: MapPage) {
        assert!(number < u128::BITS, "a chunk has no map page {number}");
        let place = self.place(number);
        match self.contains(number) {
            true => self.pages[place] = page,
            false => self.pages.insert(place, page),
        }
        self.mask |= 1 << number;
    }

    pub fn remove(&mut self, number: u32) {
        if self.contains(number) {
            self.pages.remove(self.place(number));
            self.mask &= !(1 << number);
        }
    }

    pub fn for_clone(&self) -> LoadedPages {
        LoadedPages { mask: self.mask, pages: self.pages.iter().map(MapPage::for_clone).collect() }
    }

    pub fn iter(&self) -> impl Iterator<Item = (u32, &MapPage)> {
        bits(self.mask).zip(&self.pages)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use shards::sim::Rng;
    use std::collections::BTreeMap;

    #[test]
    fn it_behaves_as_an_ordered_map() {
        let (mut rng, mut loaded, mut model) = (Rng::new(1), LoadedPages::default(), BTreeMap::new());
        for extent in 0..2000 {
            let number = rng.below(128) as u32;
            if rng.one_in(3) {
                loaded.remove(number);
                model.remove(&number);
            } else {
                if rng.one_in(2) {
                    loaded.insert(number, MapPage::default());
                }
                loaded.get_or_default(number).set_place(0, Some(crate::store::pages::Place::whole(extent)));
                model.insert(number, extent);
            }
            let asked = rng.below(140) as u32;
            assert_eq!(loaded.get(asked).and_then(|page| page.extent(0)), model.get(&asked).copied());
        }
        assert!(loaded.iter().map(|(number, page)| (number, page.extent(0).unwrap())).eq(model));
    }
}
