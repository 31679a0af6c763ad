//! A sparse table by page number. Neighbouring pages share a leaf, so that a transfer of many pages stays in the
//! processor's cache, and copies of a table share the leaves that neither has changed.

use std::collections::BTreeMap;
use std::sync::Arc;

const LEAF_PAGES: u64 = 64;

type Leaf<T> = [Option<T>; LEAF_PAGES as usize];

#[derive(Clone, Debug)]
pub(super) struct Pages<T> {
    leaves: BTreeMap<u64, Arc<Leaf<T>>>,
    len: u64,
}

impl<T> Default for Pages<T> {
    fn default() -> Self {
        Pages { leaves: BTreeMap::new(), len: 0 }
    }
}

impl<T: Clone> Pages<T> {
    pub fn len(&self) -> u64 {
        self.len
    }

    pub fn get(&self, page: u64) -> Option<&T> {
        self.leaves.get(&(page / LEAF_PAGES))?[(page % LEAF_PAGES) as usize].as_ref()
    }

    pub fn insert(&mut self, page: u64, value: T) {
        let leaf = self.leaves.entry(page / LEAF_PAGES).or_insert_with(|| Arc::new([const { None }; _]));
        let before = Arc::make_mut(leaf)[(page % LEAF_PAGES) as usize].replace(value);
        self.len += u64::from(before.is_none());
    }

    pub fn remove(&mut self, page: u64) {
        let at = (page % LEAF_PAGES) as usize;
        let Some(leaf) = self.leaves.get_mut(&(page / LEAF_PAGES)).filter(|leaf| leaf[at].is_some()) else {
            return;
        };
        Arc::make_mut(leaf)[at] = None;
        self.len -= 1;
        if leaf.iter().all(Option::is_none) {
            self.leaves.remove(&(page / LEAF_PAGES));
        }
    }

    /// The numbers of the pages from `first` on, in order.
    pub fn numbers_from(&self, first: u64) -> impl Iterator<Item = u64> + '_ {
        self.leaves.range(first / LEAF_PAGES..).flat_map(move |(number, leaf)| {
            let pages = (number * LEAF_PAGES..).zip(leaf.iter());
            pages.filter(move |(page, value)| *page >= first && value.is_some()).map(|(page, _)| page)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Rng;

    #[test]
    fn it_behaves_like_a_map_and_copies_stay_as_they_were() {
        let (mut pages, mut model, mut rng) = (Pages::default(), BTreeMap::new(), Rng::new(1));
        let mut copies = Vec::new();
        for step in 0..2000 {
            let page = rng.below(5) * 50 + rng.below(4) * (1 << 40);
            if rng.one_in(2) {
                pages.insert(page, step);
                model.insert(page, step);
            } else {
                pages.remove(page);
                model.remove(&page);
            }
            copies.push((pages.clone(), model.clone(), page));
        }
        for (pages, model, from) in copies {
            assert_eq!(pages.len(), model.len() as u64);
            assert!(model.iter().all(|(page, value)| pages.get(*page) == Some(value)));
            assert!(pages.numbers_from(from).eq(model.range(from..).map(|(page, _)| *page)));
        }
    }
}
