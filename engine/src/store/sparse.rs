//! An array with large gaps, which takes memory only around its entries.

/// Entries that are allocated together: the map pages of a chunk of the default size.
pub const GROUP: usize = 32;

/// An entry that was never set has the default value.
#[derive(Default)]
pub struct Sparse<T> {
    groups: Vec<Option<Box<[T; GROUP]>>>,
    allocated: usize,
}

impl<T: Copy + Default + PartialEq> Sparse<T> {
    #[inline]
    pub fn get(&self, at: u64) -> T {
        let group = self.groups.get(at as usize / GROUP).and_then(Option::as_ref);
        group.map_or_else(T::default, |group| group[at as usize % GROUP])
    }

    pub fn set(&mut self, at: u64, value: T) {
        let number = at as usize / GROUP;
        if number >= self.groups.len() {
            self.groups.resize_with(number + 1, || None);
        }
        let group = &mut self.groups[number];
        self.allocated += usize::from(group.is_none());
        group.get_or_insert_default()[at as usize % GROUP] = value;
        if value == T::default() {
            let gone = group.take_if(|group| group.iter().all(|entry| *entry == value));
            self.allocated -= usize::from(gone.is_some());
        }
    }

    /// That of the entries.
    pub fn memory_bytes(&self) -> u64 {
        (self.allocated * size_of::<[T; GROUP]>()) as u64
    }

    pub fn update(&mut self, at: u64, change: impl FnOnce(&mut T)) {
        let mut value = self.get(at);
        change(&mut value);
        self.set(at, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_goes_with_its_last_entry() {
        let mut sparse = Sparse::<u32>::default();
        sparse.set(1000, 7);
        sparse.update(1001, |value| *value += 1);
        assert_eq!([999, 1000, 1001, 1 << 40].map(|at| sparse.get(at)), [0, 7, 1, 0]);
        sparse.set(1000, 0);
        assert_eq!(sparse.groups.iter().flatten().count(), 1);
        sparse.set(1001, 0);
        assert_eq!(sparse.groups.iter().flatten().count(), 0);
    }
}
