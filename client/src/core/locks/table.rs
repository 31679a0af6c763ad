//! The ranges that the programs of this host have locked in one file, by the rules of `fcntl`.
//!
//! Invariant: the ranges of one owner don't overlap; those of one kind and handle don't touch either.

use crate::call::Unlock;
use wire::mds_api::{LockKind, RangeLock};

#[derive(Clone, Default, PartialEq, Debug)]
pub(super) struct Table(pub Vec<RangeLock>);

/// What a change has taken from an owner: the strongest of the locks that were removed or weakened.
pub(super) type GivenUp = Option<LockKind>;

impl Table {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The locks of other owners that exclude this one.
    pub fn against<'a>(&'a self, wanted: &'a RangeLock) -> impl Iterator<Item = &'a RangeLock> {
        self.0.iter().filter(|held| held.owner != wanted.owner && held.excludes(wanted))
    }

    /// Replaces what the lock's owner has in its range.
    pub fn lock(&mut self, mut new: RangeLock) -> GivenUp {
        let replaced = self.unlock(Unlock::Range { owner: new.owner, first: new.first, last: new.last });
        self.0.retain(|held| {
            let is_alike = (held.owner, held.handle, held.kind) == (new.owner, new.handle, new.kind);
            let joins = is_alike && (held.last + 1 == new.first || new.last + 1 == held.first);
            if joins {
                (new.first, new.last) = (new.first.min(held.first), new.last.max(held.last));
            }
            !joins
        });
        self.0.insert(self.0.partition_point(|held| held.first <= new.first), new);
        replaced.filter(|kind| *kind > new.kind)
    }

    pub fn unlock(&mut self, which: Unlock) -> GivenUp {
        let (mut given_up, mut behind) = (None, None);
        self.0.retain_mut(|held| {
            let (first, last) = match which {
                Unlock::Range { owner, first, last } if owner == held.owner => (first, last),
                Unlock::Handle(handle) if handle == held.handle => (held.first, held.last),
                Unlock::All => (held.first, held.last),
                _ => return true,
            };
            if last < held.first || held.last < first {
                return true;
            }
            given_up = given_up.max(Some(held.kind));
            if last < held.last {
                behind = Some(RangeLock { first: last + 1, ..*held });
            }
            held.last = first.saturating_sub(1);
            held.first < first
        });
        if let Some(behind) = behind {
            self.0.insert(self.0.partition_point(|held| held.first <= behind.first), behind);
        }
        given_up
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use LockKind::{Exclusive, Shared};
    use shards::sim::Rng;

    const BYTES: usize = 12;

    #[test]
    fn ranges_split_and_join_as_single_bytes_would() {
        for seed in 0..50 {
            let (mut rng, mut table) = (Rng::new(seed), Table::default());
            let mut model = [[None::<LockKind>; BYTES]; 2];
            for _ in 0..100 {
                let (owner, first) = (rng.below(2), rng.below(BYTES as u64));
                let last = first + rng.below(BYTES as u64 - first);
                let kind = *rng.pick(&[None, Some(Shared), Some(Exclusive)]);
                let bytes = &mut model[owner as usize][first as usize..=last as usize];
                let expected = bytes.iter().copied().max().flatten().filter(|had| Some(*had) > kind);
                bytes.fill(kind);
                let given_up = match kind {
                    Some(kind) => table.lock(RangeLock { first, last, kind, owner, handle: owner, pid: 0 }),
                    None => table.unlock(Unlock::Range { owner, first, last }),
                };
                assert_eq!(given_up, expected, "seed {seed}");
                let mut found = [[None; BYTES]; 2];
                for held in &table.0 {
                    for byte in &mut found[held.owner as usize][held.first as usize..=held.last as usize] {
                        assert_eq!(byte.replace(held.kind), None, "seed {seed}: {table:?}");
                    }
                }
                assert_eq!(found, model, "seed {seed}");
                let runs = model.iter().flat_map(|bytes| bytes.chunk_by(|a, b| a == b));
                assert_eq!(table.0.len(), runs.filter(|run| run[0].is_some()).count(), "seed {seed}");
                assert!(table.0.is_sorted_by_key(|held| held.first));
            }
            table.unlock(Unlock::Handle(0));
            assert!(table.0.iter().all(|held| held.owner == 1));
        }
    }
}
