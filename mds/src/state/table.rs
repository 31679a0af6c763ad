//! Values by ids that are given in order. A copy of the whole table costs next to nothing: copies share all pages, and
//! a page is copied when one of the tables changes it.
//!
//! Cost: 1.5 bytes per id besides the value while most ids of a page are used; per copy, a counter for 16,384 ids.

use std::marker::PhantomData;
use std::sync::Arc;

/// Ids of a page: one bit each in `present`.
const PAGE_IDS: u64 = 64;
/// Pages of a shelf. More of them make the first change after a copy slower; fewer, the copy.
const SHELF_PAGES: usize = 256;
const SHELF_IDS: u64 = PAGE_IDS * SHELF_PAGES as u64;

/// A number that is given in order and never reused.
pub trait Id: Copy {
    fn number(self) -> u64;
    fn of(number: u64) -> Self;
}

impl Id for wire::ChunkId {
    fn number(self) -> u64 {
        self.0
    }
    fn of(number: u64) -> Self {
        wire::ChunkId(number)
    }
}

impl Id for wire::FileId {
    fn number(self) -> u64 {
        self.0
    }
    fn of(number: u64) -> Self {
        wire::FileId(number)
    }
}

#[derive(Clone)]
pub struct Table<K, V> {
    /// With their numbers, in order. A recovery of the metadata skips far more numbers than there is memory.
    shelves: Vec<(usize, Option<Arc<Shelf<V>>>)>,
    /// How many of them [`Table::forget_before`] has freed.
    forgotten: usize,
    len: u64,
    /// The ids that may have changed, if somebody wants to know.
    touched: Option<Vec<u64>>,
    key: PhantomData<K>,
}

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Table { shelves: Vec::new(), forgotten: 0, len: 0, touched: None, key: PhantomData }
    }
}

impl<K: Id, V: Clone> Table<K, V> {
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Whether to note the ids that are inserted, removed or lent for a change, for [`Table::take_touched`].
    pub fn note_touches(&mut self, notes: bool) {
        self.touched = notes.then(|| self.touched.take().unwrap_or_default());
    }

    pub fn take_touched(&mut self) -> impl Iterator<Item = K> {
        self.touched.iter_mut().flat_map(|touched| touched.drain(..)).map(K::of)
    }

    /// Notes an id although its value stays.
    pub fn touch(&mut self, id: K) {
        if let Some(touched) = &mut self.touched {
            touched.push(id.number());
        }
    }

    /// The index of a shelf, or where it would be inserted.
    fn find(&self, shelf: usize) -> Result<usize, usize> {
        match self.shelves.get(shelf) {
            Some((number, _)) if *number == shelf => Ok(shelf),
            _ => self.shelves.binary_search_by_key(&shelf, |(number, _)| *number),
        }
    }

    pub fn get(&self, id: K) -> Option<&V> {
        let (shelf, page, bit) = place(id.number());
        let page = self.shelves[self.find(shelf).ok()?].1.as_ref()?.pages[page].as_ref()?;
        page.at(bit).ok().map(|at| &page.values[at])
    }

    pub fn contains(&self, id: K) -> bool {
        self.get(id).is_some()
    }

    pub fn get_mut(&mut self, id: K) -> Option<&mut V> {
        // Nothing is copied for an id that is not there.
        self.get(id)?;
        self.touch(id);
        let (shelf, page, bit) = place(id.number());
        let shelf = self.find(shelf).ok()?;
        let shelf = Arc::make_mut(self.shelves[shelf].1.as_mut()?);
        let page = Arc::make_mut(shelf.pages[page].as_mut()?);
        page.at(bit).ok().map(|at| &mut page.values[at])
    }

    pub fn insert(&mut self, id: K, value: V) -> Option<V> {
        self.touch(id);
        let (shelf, page, bit) = place(id.number());
        let shelf = self.find(shelf).unwrap_or_else(|at| {
            self.shelves.insert(at, (shelf, None));
            at
        });
        let shelf = Arc::make_mut(self.shelves[shelf].1.get_or_insert_with(|| Arc::new(Shelf::empty())));
        let page = &mut shelf.pages[page];
        shelf.used_pages += usize::from(page.is_none());
        let page = page.get_or_insert_with(|| Arc::new(Page { present: 0, values: Vec::new() }));
        let page = Arc::make_mut(page);
        match page.at(bit) {
            Ok(at) => Some(std::mem::replace(&mut page.values[at], value)),
            Err(at) => {
                page.values.insert(at, value);
                page.present |= 1 << bit;
                self.len += 1;
                None
            }
        }
    }

    pub fn remove(&mut self, id: K) -> Option<V> {
        self.get(id)?;
        self.touch(id);
        let (shelf, page_at, bit) = place(id.number());
        let shelf_at = self.find(shelf).ok()?;
        let shelf = Arc::make_mut(self.shelves[shelf_at].1.as_mut()?);
        let page = Arc::make_mut(shelf.pages[page_at].as_mut()?);
        let value = page.values.remove(page.at(bit).ok()?);
        page.present &= !(1 << bit);
        self.len -= 1;
        if page.values.is_empty() {
            shelf.pages[page_at] = None;
            shelf.used_pages -= 1;
        } else if page.values.len() * 2 < page.values.capacity() {
            page.values.shrink_to_fit();
        }
        if shelf.used_pages == 0 {
            self.shelves[shelf_at].1 = None;
        }
        Some(value)
    }

    /// Frees the shelves that lie completely before `id`, as the table is not used there any more. Freeing all at once
    /// takes a tenth of a second for 100 million ids, if another copy has changed everywhere.
    pub fn forget_before(&mut self, id: K) {
        let (Ok(shelf) | Err(shelf)) = self.find(place(id.number()).0);
        self.shelves.iter_mut().take(shelf).skip(self.forgotten).for_each(|(_, shelf)| *shelf = None);
        self.forgotten = self.forgotten.max(shelf);
    }

    /// Ids from `from` on with their values, in order.
    pub fn range(&self, from: K) -> impl Iterator<Item = (K, &V)> + '_ {
        let from = from.number();
        let (first_shelf, first_page, _) = place(from);
        let (Ok(first) | Err(first)) = self.find(first_shelf);
        let shelves = self.shelves[first..].iter();
        let pages =
            shelves.filter_map(|(at, shelf)| Some((*at, shelf.as_ref()?))).flat_map(move |(at, shelf)| {
                let skipped = if at == first_shelf { first_page } else { 0 };
                let pages = shelf.pages.iter().enumerate().skip(skipped);
                pages.filter_map(move |(page, held)| {
                    Some((at as u64 * SHELF_IDS + page as u64 * PAGE_IDS, held.as_ref()?))
                })
            });
        pages.flat_map(move |(start, page)| {
            let before = from.saturating_sub(start).min(PAGE_IDS);
            let kept = if before == PAGE_IDS { 0 } else { page.present & (u64::MAX << before) };
            let skipped = (page.present.count_ones() - kept.count_ones()) as usize;
            Bits(kept).map(move |bit| K::of(start + bit)).zip(&page.values[skipped..])
        })
    }

    pub fn iter(&self) -> impl Iterator<Item = (K, &V)> + '_ {
        self.range(K::of(0))
    }
}

#[derive(Clone)]
struct Shelf<V> {
    /// Always [`SHELF_PAGES`].
    pages: Vec<Option<Arc<Page<V>>>>,
    used_pages: usize,
}

impl<V> Shelf<V> {
    fn empty() -> Shelf<V> {
        Shelf { pages: (0..SHELF_PAGES).map(|_| None).collect(), used_pages: 0 }
    }
}

#[derive(Clone)]
struct Page<V> {
    present: u64,
    /// The values of the ids present, in order.
    values: Vec<V>,
}

impl<V> Page<V> {
    /// The index of a bit's value, or where it would be inserted.
    fn at(&self, bit: u32) -> Result<usize, usize> {
        let before = (self.present & ((1 << bit) - 1)).count_ones() as usize;
        if self.present & (1 << bit) != 0 { Ok(before) } else { Err(before) }
    }
}

/// The position of an id: shelf, page on it, bit of the page.
fn place(number: u64) -> (usize, usize, u32) {
    let shelf = (number / SHELF_IDS) as usize;
    (shelf, (number % SHELF_IDS / PAGE_IDS) as usize, (number % PAGE_IDS) as u32)
}

/// The numbers of the bits that are set.
struct Bits(u64);

impl Iterator for Bits {
    type Item = u64;

    fn next(&mut self) -> Option<u64> {
        let bit = self.0.trailing_zeros();
        (self.0 != 0).then(|| {
            self.0 &= self.0 - 1;
            u64::from(bit)
        })
    }
}

/// Removes the entry with the smallest key.
pub(in crate::state) fn pop_first<K: Ord + Copy, V: Clone>(map: &mut base::cow::CowMap<K, V>) {
    if let Some(first) = map.get_min().map(|(key, _)| *key) {
        map.remove(&first);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;
    use wire::ChunkId;

    #[derive(Clone, Debug)]
    enum Step {
        Insert(u64, u32),
        Remove(u64),
        Change(u64, u32),
        Copy,
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        // Near the borders of pages and shelves, and far away.
        let id = prop_oneof![
            0..200u64,
            SHELF_IDS - 70..SHELF_IDS + 70,
            Just(5 * SHELF_IDS + 3),
            1 << 51..(1u64 << 51) + 3
        ];
        let step = prop_oneof![
            4 => (id.clone(), any::<u32>()).prop_map(|(id, value)| Step::Insert(id, value)),
            2 => id.clone().prop_map(Step::Remove),
            2 => (id, any::<u32>()).prop_map(|(id, value)| Step::Change(id, value)),
            1 => Just(Step::Copy),
        ];
        proptest::collection::vec(step, 1..300)
    }

    fn same(table: &Table<ChunkId, u32>, model: &BTreeMap<u64, u32>) {
        assert_eq!(table.len(), model.len() as u64);
        assert!(
            table.iter().map(|(id, value)| (id.0, *value)).eq(model.iter().map(|(id, value)| (*id, *value)))
        );
        for from in [0, 1, 63, 64, 100, SHELF_IDS - 1, SHELF_IDS, SHELF_IDS + 65, 6 * SHELF_IDS, u64::MAX] {
            let found = table.range(ChunkId(from)).map(|(id, value)| (id.0, *value));
            assert!(found.eq(model.range(from..).map(|(id, value)| (*id, *value))), "from {from}");
        }
    }

    proptest! {
        #[test]
        fn a_table_is_a_map_and_its_copies_stay_as_they_were(steps in steps()) {
            let (mut table, mut model) = (Table::default(), BTreeMap::new());
            let mut copies = Vec::new();
            for step in steps {
                match step {
                    Step::Insert(id, value) => {
                        prop_assert_eq!(table.insert(ChunkId(id), value), model.insert(id, value));
                    }
                    Step::Remove(id) => prop_assert_eq!(table.remove(ChunkId(id)), model.remove(&id)),
                    Step::Change(id, value) => {
                        let (found, known) = (table.get_mut(ChunkId(id)), model.get_mut(&id));
                        prop_assert_eq!(&found, &known);
                        if let (Some(found), Some(known)) = (found, known) {
                            (*found, *known) = (value, value);
                        }
                    }
                    Step::Copy => copies.push((table.clone(), model.clone())),
                }
            }
            same(&table, &model);
            copies.iter().for_each(|(table, model)| same(table, model));
        }
    }
}
