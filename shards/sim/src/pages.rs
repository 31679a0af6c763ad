//! A sparse table by page number. Neighbouring pages share a leaf, so that a transfer of many pages stays in the
//! processor's cache, and copies of a table share the leaves that neither has changed.

use std::ops::Range;
use std::sync::Arc;

const LEAF_PAGES: u64 = 64;

type Leaf<T> = [Option<T>; LEAF_PAGES as usize];

#[derive(Clone, Debug)]
pub(super) struct Pages<T> {
    /// In the order of their numbers.
    leaves: Vec<(u64, Arc<Leaf<T>>)>,
    len: u64,
}

impl<T> Default for Pages<T> {
    fn default() -> Self {
        Pages { leaves: Vec::new(), len: 0 }
    }
}

impl<T: Clone> Pages<T> {
    pub fn len(&self) -> u64 {
        self.len
    }

    /// The position of a page's leaf, or where it belongs.
    #[inline]
    fn find(&self, page: u64) -> Result<usize, usize> {
        let number = page / LEAF_PAGES;
        match self.leaves.get(number as usize) {
            // Most files have no large holes.
            Some((there, _)) if *there == number => Ok(number as usize),
            _ => self.leaves.binary_search_by_key(&number, |(number, _)| *number),
        }
    }

    #[inline]
    pub fn get(&self, page: u64) -> Option<&T> {
        self.leaves[self.find(page).ok()?].1[(page % LEAF_PAGES) as usize].as_ref()
    }

    pub fn insert(&mut self, page: u64, value: T) {
        let before = self.leaf_mut(page)[(page % LEAF_PAGES) as usize].replace(value);
        self.len += u64::from(before.is_none());
    }

    /// Like [`Pages::insert`] for each page, but looks for each leaf once.
    pub fn insert_all(&mut self, mut pages: Range<u64>, value_of: impl Fn(u64) -> T) {
        while !pages.is_empty() {
            let end = pages.end.min((pages.start + 1).next_multiple_of(LEAF_PAGES));
            let (leaf, mut added) = (self.leaf_mut(pages.start), 0);
            for page in pages.start..end {
                added += u64::from(leaf[(page % LEAF_PAGES) as usize].replace(value_of(page)).is_none());
            }
            self.len += added;
            pages.start = end;
        }
    }

    fn leaf_mut(&mut self, page: u64) -> &mut Leaf<T> {
        let position = self.find(page).unwrap_or_else(|position| {
            self.leaves.insert(position, (page / LEAF_PAGES, Arc::new([const { None }; _])));
            position
        });
        Arc::make_mut(&mut self.leaves[position].1)
    }

    pub fn remove(&mut self, page: u64) {
        let at = (page % LEAF_PAGES) as usize;
        let Ok(position) = self.find(page) else { return };
        let leaf = &mut self.leaves[position].1;
        if leaf[at].is_none() {
            return;
        }
        Arc::make_mut(leaf)[at] = None;
        self.len -= 1;
        if leaf.iter().all(Option::is_none) {
            self.leaves.remove(position);
        }
    }

    /// The numbers of the pages from `first` on, in order.
    pub fn numbers_from(&self, first: u64) -> impl Iterator<Item = u64> + '_ {
        let (Ok(position) | Err(position)) = self.find(first);
        self.leaves[position..].iter().flat_map(move |(number, leaf)| {
            let pages = (number * LEAF_PAGES..).zip(leaf.iter());
            pages.filter(move |(page, value)| *page >= first && value.is_some()).map(|(page, _)| page)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Rng;
    use std::collections::BTreeMap;

    #[test]
    fn it_behaves_like_a_map_and_copies_stay_as_they_were() {
        let (mut pages, mut model, mut rng) = (Pages::default(), BTreeMap::new(), Rng::new(1));
        let mut copies = Vec::new();
        for step in 0..2000 {
            let page = rng.below(5) * 50 + rng.below(4) * (1 << 40);
            if rng.one_in(100) {
                let run = page..page + rng.below(140);
                pages.insert_all(run.clone(), |page| page);
                model.extend(run.map(|page| (page, page)));
            } else if rng.one_in(2) {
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
