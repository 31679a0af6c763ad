//! A set of rows of the table of chunks. Adding and removing take constant time, and listing takes time only for the
//! members, however many there once were.
//!
//! Invariant: `positions[row]` is the place of each member in `members`. For other rows it is arbitrary.

#[derive(Default)]
pub(super) struct RowSet {
    members: Vec<u32>,
    positions: Vec<u32>,
}

impl RowSet {
    /// In no particular order.
    pub fn members(&self) -> &[u32] {
        &self.members
    }

    #[inline]
    pub fn contains(&self, row: u32) -> bool {
        self.positions.get(row as usize).is_some_and(|at| self.members.get(*at as usize) == Some(&row))
    }

    #[inline]
    pub fn insert(&mut self, row: u32) {
        if self.contains(row) {
            return;
        }
        if self.positions.len() <= row as usize {
            self.positions.resize(row as usize + 1, 0);
        }
        self.positions[row as usize] = self.members.len() as u32;
        self.members.push(row);
    }

    #[inline]
    pub fn remove(&mut self, row: u32) {
        if !self.contains(row) {
            return;
        }
        let at = self.positions[row as usize];
        self.members.swap_remove(at as usize);
        if let Some(moved) = self.members.get(at as usize) {
            self.positions[*moved as usize] = at;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn it_behaves_as_a_set() {
        let mut rng = shards::sim::Rng::new(1);
        let mut rows = RowSet::default();
        let mut model = BTreeSet::new();
        for _ in 0..5000 {
            let row = rng.below(40) as u32;
            assert_eq!(rows.contains(row), model.contains(&row));
            if rng.one_in(2) {
                rows.insert(row);
                model.insert(row);
            } else {
                rows.remove(row);
                model.remove(&row);
            }
            assert!(
                rows.members().len() == model.len() && rows.members().iter().all(|row| model.contains(row))
            );
        }
    }
}
