//! The map pages of a chunk that are in memory, by their numbers.
//!
//! Invariant: `mask` has a bit for each page in `pages`.

use crate::store::has_bit;
use crate::store::pages::MapPage;

#[derive(Default)]
pub struct LoadedPages {
    mask: u128,
    pages: Box<[Option<Box<MapPage>>]>,
}

/// The list grows by a cache line at a time.
const GROWTH: usize = 8;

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

    #[inline]
    pub fn get(&self, number: u32) -> Option<&MapPage> {
        self.pages.get(number as usize)?.as_deref()
    }

    #[inline]
    pub fn get_mut(&mut self, number: u32) -> Option<&mut MapPage> {
        self.pages.get_mut(number as usize)?.as_deref_mut()
    }

    pub fn get_or_default(&mut self, number: u32) -> &mut MapPage {
        if !self.contains(number) {
            self.insert(number, Box::default());
        }
        self.get_mut(number).expect("it has its bit")
    }

    /// Adds the page, or replaces it.
    pub fn insert(&mut self, number: u32, page: Box<MapPage>) {
        assert!(number < u128::BITS, "a chunk has no map page {number}");
        if self.pages.len() <= number as usize {
            let mut longer = std::mem::take(&mut self.pages).into_vec();
            longer.resize_with((number as usize + 1).next_multiple_of(GROWTH), || None);
            self.pages = longer.into();
        }
        self.pages[number as usize] = Some(page);
        self.mask |= 1 << number;
    }

    pub fn remove(&mut self, number: u32) -> Option<Box<MapPage>> {
        let page = self.pages.get_mut(number as usize)?.take()?;
        self.mask &= !(1 << number);
        Some(page)
    }

    pub fn iter(&self) -> impl Iterator<Item = (u32, &MapPage)> {
        (0..).zip(&self.pages).filter_map(|(number, page)| Some((number, page.as_deref()?)))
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
                    loaded.insert(number, Box::default());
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
