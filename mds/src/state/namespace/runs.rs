//! The chunks of a file, stored as runs: a file that grows gets chunks with consecutive ids.

use crate::state::format::stored::{As, Stored};
use rkyv::{Archive, Deserialize, Serialize};
use std::sync::Arc;
use wire::ChunkId;

/// Chunks `chunk`, `chunk` + 1, … at `first`, `first` + 1, … of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Run {
    first: u32,
    count: u32,
    chunk: ChunkId,
}

impl Run {
    fn end(&self) -> u64 {
        u64::from(self.first) + u64::from(self.count)
    }

    fn chunk_at(&self, index: u32) -> ChunkId {
        ChunkId(self.chunk.0 + u64::from(index - self.first))
    }

    fn iter(self, from: u64, to: u64) -> impl DoubleEndedIterator<Item = (u32, ChunkId)> {
        let from = from.max(u64::from(self.first));
        (from..to.min(self.end())).map(move |index| (index as u32, self.chunk_at(index as u32)))
    }
}

/// The chunks of a file by their place in it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub enum Runs {
    #[default]
    None,
    One(Run),
    /// A clone or snapshot shares the list until one of them changes.
    Many(#[rkyv(with = As<StoredRuns>)] Arc<RunList>),
}

impl Runs {
    fn all(&self) -> &[Run] {
        match self {
            Runs::None => &[],
            Runs::One(run) => std::slice::from_ref(run),
            Runs::Many(list) => &list.runs,
        }
    }

    /// Changes the list in place. Afterwards it has this many chunks.
    fn edit(&mut self, chunks: u64, change: impl FnOnce(&mut Vec<Run>)) {
        let mut runs = match std::mem::take(self) {
            Runs::Many(list) => Arc::unwrap_or_clone(list).runs,
            few => few.all().to_vec(),
        };
        change(&mut runs);
        if runs.len() < runs.capacity() / 2 {
            runs.shrink_to_fit();
        }
        *self = match runs[..] {
            [] => Runs::None,
            [run] => Runs::One(run),
            _ => Runs::Many(Arc::new(RunList { runs, chunks })),
        };
    }

    /// The first run that ends behind `index`.
    fn at(&self, index: u32) -> usize {
        self.all().partition_point(|run| run.end() <= u64::from(index))
    }

    pub fn len(&self) -> u64 {
        match self {
            Runs::None => 0,
            Runs::One(run) => run.count.into(),
            Runs::Many(list) => list.chunks,
        }
    }

    /// The place of the first of the last `count` chunks.
    pub fn start_of_last(&self, mut count: u64) -> u32 {
        for run in self.all().iter().rev() {
            match count.checked_sub(run.count.into()).filter(|rest| *rest > 0) {
                Some(rest) => count = rest,
                None => return (run.end() - count) as u32,
            }
        }
        0
    }

    /// Whether the runs are in order and apart, and as many chunks as counted.
    pub fn is_well_formed(&self) -> bool {
        let runs = self.all();
        runs.is_sorted_by(|run, next| run.end() <= u64::from(next.first))
            && runs.iter().all(|run| run.count > 0)
            && runs.iter().map(|run| u64::from(run.count)).sum::<u64>() == self.len()
    }

    pub fn is_empty(&self) -> bool {
        self.all().is_empty()
    }

    pub fn long_bytes(&self) -> usize {
        size_of_val(self.all())
    }

    pub fn contains(&self, index: u32) -> bool {
        self.get(index).is_some()
    }

    pub fn get(&self, index: u32) -> Option<ChunkId> {
        self.all().get(self.at(index)).filter(|run| run.first <= index).map(|run| run.chunk_at(index))
    }

    /// The places at which two files differ, in order, each with the chunk of both.
    pub fn differences<'a>(&'a self, other: &'a Runs) -> impl Iterator<Item = (u32, [Option<ChunkId>; 2])> {
        let same = self.all().iter().zip(other.all()).take_while(|(ours, theirs)| ours == theirs).count();
        let (mut rest, mut index) = ([&self.all()[same..], &other.all()[same..]], 0);
        std::iter::from_fn(move || {
            while let Ok(at) = u32::try_from(index) {
                // The chunk there, and where its run or hole ends.
                let [(ours, our_end), (theirs, their_end)] = rest.each_mut().map(|runs| {
                    *runs = &runs[usize::from(runs.first().is_some_and(|run| run.end() <= index))..];
                    match runs.first() {
                        Some(run) if run.first <= at => (Some(run.chunk_at(at)), run.end()),
                        next => (None, next.map_or(u64::MAX, |run| run.first.into())),
                    }
                });
                if ours != theirs {
                    index += 1;
                    return Some((at, [ours, theirs]));
                }
                index = our_end.min(their_end);
            }
            None
        })
    }

    /// Takes the chunks of another file at the places before `end`.
    pub fn take_before(&mut self, end: u32, other: &Runs) {
        let count = |runs: &[Run]| runs.iter().map(|run| u64::from(run.count)).sum::<u64>();
        let (ours, theirs) = (self.at(end), other.at(end));
        let straddling = |runs: &Runs, at: usize| runs.all().get(at).copied().filter(|run| run.first < end);
        let head = straddling(other, theirs).map(|run| Run { count: end - run.first, ..run });
        let tail = straddling(self, ours).map(|run| Run {
            first: end,
            count: (run.end() - u64::from(end)) as u32,
            chunk: run.chunk_at(end),
        });
        let replaced = ours + usize::from(tail.is_some());
        let new = [&other.all()[..theirs], head.as_slice(), tail.as_slice()];
        let chunks = self.len() - count(&self.all()[..replaced]) + new.map(count).iter().sum::<u64>();
        self.edit(chunks, |runs| {
            runs.splice(..replaced, new[0].iter().copied().chain(head).chain(tail));
        });
    }

    /// Chunks at `first` to `first + count - 1`.
    pub fn range(&self, first: u32, count: u32) -> impl Iterator<Item = (u32, ChunkId)> + '_ {
        let (from, to) = (u64::from(first), u64::from(first) + u64::from(count));
        let runs = self.all()[self.at(first)..].iter();
        runs.take_while(move |run| u64::from(run.first) < to).flat_map(move |run| run.iter(from, to))
    }

    /// The chunks before `index`, the nearest first.
    pub fn before(&self, index: u32) -> impl Iterator<Item = (u32, ChunkId)> + '_ {
        let runs = &self.all()[..self.all().partition_point(|run| run.first < index)];
        runs.iter().rev().flat_map(move |run| run.iter(0, index.into()).rev())
    }

    pub fn chunks(&self) -> impl Iterator<Item = ChunkId> + '_ {
        self.all().iter().flat_map(|run| run.iter(0, u64::MAX)).map(|(_, chunk)| chunk)
    }

    /// Inserts a chunk where there is none.
    pub fn insert(&mut self, index: u32, chunk: ChunkId) {
        assert!(!self.contains(index), "a chunk replaces the one at {index}");
        let at = self.at(index);
        let new = Run { first: index, count: 1, chunk };
        let follows =
            |run: &Run| run.end() == u64::from(index) && run.chunk.0 + u64::from(run.count) == chunk.0;
        match self {
            Runs::None => *self = Runs::One(new),
            Runs::One(run) if at == 1 && follows(run) => run.count += 1,
            _ => self.edit(self.len() + 1, |runs| match at.checked_sub(1).map(|before| &mut runs[before]) {
                Some(before) if follows(before) => before.count += 1,
                _ => {
                    reserve(runs, 1);
                    runs.insert(at, new);
                }
            }),
        }
    }

    /// Replaces the chunk at `index`.
    pub fn replace(&mut self, index: u32, chunk: ChunkId) {
        let at = self.at(index);
        let Some(old) = self.all().get(at).copied().filter(|run| run.first <= index) else {
            return self.insert(index, chunk);
        };
        let before = Run { count: index - old.first, ..old };
        let behind = Run {
            first: index + 1,
            count: (old.end() - u64::from(index) - 1) as u32,
            chunk: ChunkId(old.chunk_at(index).0 + 1),
        };
        let parts = [before, Run { first: index, count: 1, chunk }, behind];
        self.edit(self.len(), |runs| {
            reserve(runs, 2);
            runs.splice(at..=at, parts.into_iter().filter(|run| run.count > 0));
            runs.dedup_by(|next, run| {
                let follows =
                    run.end() == u64::from(next.first) && run.chunk.0 + u64::from(run.count) == next.chunk.0;
                if follows {
                    run.count += next.count;
                }
                follows
            });
        });
    }

    /// Makes a hole at `index`.
    pub fn remove(&mut self, index: u32) {
        let at = self.at(index);
        let Some(old) = self.all().get(at).copied().filter(|run| run.first <= index) else { return };
        let behind = (old.end() - u64::from(index) - 1) as u32;
        let parts = [
            Run { count: index - old.first, ..old },
            Run { first: index.wrapping_add(1), count: behind, chunk: ChunkId(old.chunk_at(index).0 + 1) },
        ];
        self.edit(self.len() - 1, |runs| {
            runs.splice(at..=at, parts.into_iter().filter(|run| run.count > 0));
        });
    }

    /// Removes the chunks from `index` on.
    pub fn split_off(&mut self, index: u32) -> Vec<ChunkId> {
        let at = self.at(index);
        let gone = self.all()[at..].iter().flat_map(|run| run.iter(u64::from(index), u64::MAX));
        let gone: Vec<ChunkId> = gone.map(|(_, chunk)| chunk).collect();
        if gone.is_empty() {
            return gone;
        }
        let cut = self.all()[at];
        self.edit(self.len() - gone.len() as u64, |runs| {
            runs.truncate(at);
            runs.extend((cut.first < index).then(|| Run { count: index - cut.first, ..cut }));
        });
        gone
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RunList {
    /// In order; runs that could be one are merged.
    runs: Vec<Run>,
    chunks: u64,
}

#[derive(Archive, Serialize, Deserialize)]
pub struct StoredRuns(Vec<Run>);

impl Stored for StoredRuns {
    type Live = Arc<RunList>;
    fn store(list: &Arc<RunList>) -> StoredRuns {
        StoredRuns(list.runs.clone())
    }
    fn load(self) -> Arc<RunList> {
        Arc::new(RunList { chunks: self.0.iter().map(|run| u64::from(run.count)).sum(), runs: self.0 })
    }
}

/// Doubling the capacity would leave a quarter of the memory for runs unused.
fn reserve(runs: &mut Vec<Run>, more: usize) {
    if runs.len() + more > runs.capacity() {
        runs.reserve_exact((runs.len() / 4).max(more));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn runs_are_a_map(
            steps in proptest::collection::vec((0..60u32, 0..5u8, 1..20u32), 1..80),
        ) {
            let (mut runs, mut model, mut next) = (Runs::default(), BTreeMap::new(), 1);
            for (index, kind, count) in steps {
                let (mut old, old_model) = (runs.clone(), model.clone());
                if kind == 0 {
                    let gone: Vec<ChunkId> = model.split_off(&index).into_values().collect();
                    prop_assert_eq!(runs.split_off(index), gone);
                }
                for index in (index..index + count).filter(|_| kind > 0) {
                    if kind == 4 {
                        runs.replace(index, ChunkId(next));
                        model.insert(index, ChunkId(next));
                        next += 1;
                    }
                    if runs.contains(index) {
                        continue;
                    }
                    runs.insert(index, ChunkId(next));
                    model.insert(index, ChunkId(next));
                    next += 1;
                }
                prop_assert_eq!(runs.len(), model.len() as u64);
                prop_assert_eq!(runs.is_empty(), model.is_empty());
                prop_assert!(runs.chunks().eq(model.values().copied()));
                let both = (0..100).map(|at| (at, [&old_model, &model].map(|model| model.get(&at).copied())));
                prop_assert!(old.differences(&runs).eq(both.filter(|(_, [old, new])| old != new)));
                let end = index + count / 2;
                old.take_before(end, &runs);
                let mixed = model.range(..end).chain(old_model.range(end..)).map(|(at, chunk)| (*at, *chunk));
                prop_assert_eq!(old.len(), mixed.clone().count() as u64);
                prop_assert!(old.range(0, 100).eq(mixed));
                for first in [0, index, index + 1, 70] {
                    let held: Vec<_> = model.range(first..first + count).map(|(i, c)| (*i, *c)).collect();
                    prop_assert_eq!(runs.range(first, count).collect::<Vec<_>>(), held);
                    prop_assert!(runs.before(first).eq(model.range(..first).rev().map(|(i, c)| (*i, *c))));
                    prop_assert_eq!(runs.contains(first), model.contains_key(&first));
                }
            }
        }
    }

    #[test]
    fn what_grows_in_order_is_one_run() {
        let mut runs = Runs::default();
        (0..1000).for_each(|index| runs.insert(index, ChunkId(7 + u64::from(index))));
        assert_eq!(runs, Runs::One(Run { first: 0, count: 1000, chunk: ChunkId(7) }));
        runs.insert(u32::MAX, ChunkId(2000));
        assert_eq!(runs.range(999, u32::MAX).count(), 2);
    }
}
