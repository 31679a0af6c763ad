//! A table whose entries stay in place, and are found by their ids without a search.

/// The lower bits of an id are the entry's index. The others count insertions, so a late answer finds no newer entry.
const INDEX_BITS: u32 = 24;
/// An empty table keeps the memory of this many entries.
const KEPT: usize = 256;

struct Slot<T> {
    id: u64,
    entry: Option<T>,
}

pub(super) struct Slots<T> {
    slots: Vec<Slot<T>>,
    /// The slot that was freed last is used first, because it is still in the cache.
    free: Vec<u32>,
    inserted: u64,
}

impl<T> Default for Slots<T> {
    fn default() -> Self {
        Slots { slots: Vec::new(), free: Vec::new(), inserted: 0 }
    }
}

fn index_of(id: u64) -> usize {
    (id % (1 << INDEX_BITS)) as usize
}

impl<T> Slots<T> {
    pub fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Returns the entry's id. `make` runs when the slot is known, so that the compiler can build the entry there.
    #[inline(always)]
    pub fn insert(&mut self, make: impl FnOnce() -> T) -> u64 {
        let index = self.free.pop().unwrap_or_else(|| self.grow());
        self.inserted += 1;
        let slot = &mut self.slots[index as usize];
        slot.id = self.inserted << INDEX_BITS | u64::from(index);
        assert!(slot.entry.is_none(), "a free slot is empty");
        slot.entry.get_or_insert_with(make);
        slot.id
    }

    #[cold]
    fn grow(&mut self) -> u32 {
        assert!(self.slots.len() < 1 << INDEX_BITS, "an id has no room for the index");
        self.slots.push(Slot { id: 0, entry: None });
        self.free.reserve(self.slots.len());
        self.slots.len() as u32 - 1
    }

    #[inline]
    pub fn get(&self, id: u64) -> Option<&T> {
        let slot = self.slots.get(index_of(id))?;
        if slot.id == id { slot.entry.as_ref() } else { None }
    }

    #[inline]
    pub fn get_mut(&mut self, id: u64) -> Option<&mut T> {
        let slot = self.slots.get_mut(index_of(id))?;
        if slot.id == id { slot.entry.as_mut() } else { None }
    }

    pub fn take(&mut self, id: u64) -> Option<T> {
        let entry = self.slots.get_mut(index_of(id)).filter(|slot| slot.id == id)?.entry.take()?;
        self.free.push(index_of(id) as u32);
        Some(entry)
    }

    /// Drops an entry where it is.
    #[inline(always)]
    pub fn remove(&mut self, id: u64) {
        let slot = &mut self.slots[index_of(id)];
        assert!(slot.id == id && slot.entry.is_some(), "an entry is removed once");
        slot.entry = None;
        self.free.push(index_of(id) as u32);
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        self.slots.iter().filter_map(|slot| Some((slot.id, slot.entry.as_ref()?)))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (u64, &mut T)> {
        self.slots.iter_mut().filter_map(|slot| Some((slot.id, slot.entry.as_mut()?)))
    }

    /// The ids of the selected entries, the oldest first.
    pub fn ids(&self, is_selected: impl Fn(&T) -> bool) -> Vec<u64> {
        let mut ids: Vec<u64> =
            self.iter().filter(|(_, entry)| is_selected(entry)).map(|(id, _)| id).collect();
        // The count in an id wraps around.
        ids.sort_unstable_by_key(|id| id.wrapping_sub((self.inserted + 1) << INDEX_BITS));
        ids
    }

    /// Frees what a burst has left, which every walk through the table would visit.
    pub fn shrink(&mut self) {
        if self.len() == 0 && self.slots.len() > KEPT {
            *self = Slots { inserted: self.inserted, ..Slots::default() };
        }
    }
}

/// For an id that was just inserted or found.
impl<T> std::ops::Index<u64> for Slots<T> {
    type Output = T;

    #[inline]
    fn index(&self, id: u64) -> &T {
        debug_assert!(self.get(id).is_some());
        self.slots[index_of(id)].entry.as_ref().expect("the id has an entry")
    }
}

impl<T> std::ops::IndexMut<u64> for Slots<T> {
    #[inline]
    fn index_mut(&mut self, id: u64) -> &mut T {
        debug_assert!(self.get(id).is_some());
        self.slots[index_of(id)].entry.as_mut().expect("the id has an entry")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_id_finds_nothing_in_a_slot_that_is_used_again() {
        let mut slots = Slots::default();
        let old: Vec<u64> = (0..=KEPT).map(|n| slots.insert(|| n)).collect();
        old.iter().for_each(|id| slots.remove(*id));
        slots.shrink();
        let new = slots.insert(|| 7);
        assert_eq!(index_of(new), index_of(old[0]));
        for id in [old[0], old[KEPT], 0, u64::MAX] {
            assert!(slots.get(id).is_none() && slots.get_mut(id).is_none() && slots.take(id).is_none());
        }
        assert_eq!([slots.take(new), slots.take(new)], [Some(7), None]);
        assert_eq!(slots.len(), 0);
    }

    #[test]
    fn ids_are_listed_by_age_also_when_their_count_wraps_around() {
        let mut slots = Slots { inserted: (u64::MAX >> INDEX_BITS) - 2, ..Slots::default() };
        let [first, second] = [(); 2].map(|()| slots.insert(|| ()));
        slots.remove(first);
        let third = slots.insert(|| ());
        assert!(third < second);
        assert_eq!(slots.ids(|()| true), [second, third]);
    }
}
