//! Which files have a chunk besides the one that its record names.
//!
//! A clone or snapshot of a large file needs a row for each chunk, which is too much work for one log entry. So its rows
//! are *deferred*: its list of chunks stands for them until later commands and ticks have entered them. Each server does
//! that at its own pace.
//!
//! The policy of a chunk is made of those of all its files, of which a template's chunk has thousands. So the files of such
//! a *widely shared* chunk are also a bitmap, whose intersections with the files of each policy say which policies occur.
//!
//! Invariants:
//! - no answer depends on whether a row is deferred;
//! - the source of a deferred row has that chunk too, so the row is found from the chunk's other files. Before a file
//!   leaves a chunk, all its rows are entered.

use super::record::ChunkRecord;
use crate::state::format::{Block, Layout, Order, ROWS, Sections, of_set};
use crate::state::namespace::Runs;
use crate::state::table::Table;
use crate::state::verify::{Report, require};
use base::cow::{CowMap, CowSet};
use roaring::RoaringTreemap;
use std::sync::Arc;
use wire::attribute::Policy;
use wire::{ChunkId, FileId};

/// A file with no more chunks gets its rows at once.
const FEW_CHUNKS: u64 = 16;
/// So many deferred files are searched one by one, as a template's chunk may have thousands of sources.
const FEW_FILES: usize = 16;

/// A chunk with so many rows is *widely shared*, until half of them are left.
const WIDELY_SHARED: usize = 64;

type Row = (ChunkId, FileId);

type Records = Table<ChunkId, ChunkRecord>;

#[derive(Clone, Default)]
pub(in crate::state) struct Sharers {
    rows: CowSet<Row>,
    /// By source and copy: the chunks that the backlog has yet to come to.
    backlog: CowMap<(FileId, FileId), Runs>,
    /// Those of them that were entered out of turn, and may have been removed since.
    entered: CowSet<Row>,
    /// How many rows are deferred.
    deferred: u64,
    /// Derived: the rows of the chunks that have many, as those of a template do.
    widely_shared: CowMap<ChunkId, Arc<RoaringTreemap>>,
    /// Derived: the files that have or had a widely shared chunk, by the policy that holds for their data.
    by_policy: Vec<(Policy, Arc<RoaringTreemap>)>,
    /// Those that [`Sharers::sort`] has yet to enter there.
    unsorted: CowSet<FileId>,
    /// Those that it has entered or dropped since the last tick.
    changed: RoaringTreemap,
}

impl Sharers {
    pub fn len(&self) -> u64 {
        self.rows.len() as u64 + self.deferred
    }

    pub fn deferred(&self) -> u64 {
        self.deferred
    }

    pub fn contains(&self, row: Row, chunks: &Records) -> bool {
        self.rows.contains(&row) || self.deferred_of(row.0, chunks).contains(&row.1)
    }

    /// All rows, the deferred ones last.
    pub fn iter(&self) -> impl Iterator<Item = Row> {
        let backlog =
            self.backlog.iter().flat_map(|((_, copy), runs)| runs.chunks().map(|chunk| (chunk, *copy)));
        self.rows.iter().copied().chain(backlog.filter(|row| !self.entered.contains(row)))
    }

    fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// In the order of their ids.
    pub fn of(&self, chunk: ChunkId, chunks: &Records) -> impl Iterator<Item = FileId> + use<'_> {
        let mut deferred = self.deferred_of(chunk, chunks);
        deferred.sort_unstable();
        let mut deferred = deferred.into_iter().peekable();
        let mut rows = self.rows_of(chunk).peekable();
        std::iter::from_fn(move || match (deferred.peek(), rows.peek()) {
            (Some(first), Some(other)) if first < other => deferred.next(),
            _ => rows.next().or_else(|| deferred.next()),
        })
    }

    pub fn has_any(&self, chunk: ChunkId, chunks: &Records) -> bool {
        self.has_rows(chunk) || !self.deferred_of(chunk, chunks).is_empty()
    }

    fn has_rows(&self, chunk: ChunkId) -> bool {
        self.rows.get_next(&(chunk, FileId(0))).is_some_and(|(of, _)| *of == chunk)
    }

    fn rows_of(&self, chunk: ChunkId) -> impl Iterator<Item = FileId> + '_ {
        // Most chunks have no rows, and a range costs several times as much as a lookup.
        let some = Some(&self.rows).filter(|_| self.has_rows(chunk));
        let from = some.into_iter().flat_map(move |rows| rows.range((chunk, FileId(0))..));
        from.take_while(move |(of, _)| *of == chunk).map(|(_, file)| *file)
    }

    fn deferred_of(&self, chunk: ChunkId, chunks: &Records) -> Vec<FileId> {
        let Some(record) = self.has_backlog().then(|| chunks.get(chunk)).flatten() else { return Vec::new() };
        // A chunk has the same index in all its files.
        let sharer = |(&(_, copy), runs): (&(FileId, FileId), &Runs)| {
            (runs.get(record.index) == Some(chunk) && !self.entered.contains(&(chunk, copy))).then_some(copy)
        };
        if self.backlog.len() <= FEW_FILES || self.widely_shared.contains_key(&chunk) {
            return self.backlog.iter().filter_map(sharer).collect();
        }
        let copies_of =
            |source| self.backlog.range((source, FileId(0))..=(source, FileId(u64::MAX))).filter_map(sharer);
        let sources = std::iter::once(record.file).chain(self.rows_of(chunk));
        let (mut found, mut next): (Vec<FileId>, usize) = (sources.flat_map(copies_of).collect(), 0);
        while let Some(&source) = found.get(next) {
            found.extend(copies_of(source));
            next += 1;
        }
        found
    }

    pub fn extend(&mut self, rows: impl IntoIterator<Item = Row>) {
        rows.into_iter().for_each(|row| self.insert(row));
    }

    fn insert(&mut self, (chunk, file): Row) {
        self.rows.insert((chunk, file));
        if let Some(wide_sharers) = self.widely_shared.get_mut(&chunk) {
            Arc::make_mut(wide_sharers).insert(file.0);
            self.note_member(file);
        } else if self.rows_of(chunk).nth(WIDELY_SHARED - 1).is_some() {
            let wide_sharers: RoaringTreemap = self.rows_of(chunk).map(|file| file.0).collect();
            wide_sharers.iter().for_each(|file| self.note_member(FileId(file)));
            self.widely_shared.insert(chunk, Arc::new(wide_sharers));
        }
    }

    fn note_member(&mut self, file: FileId) {
        if !self.unsorted.contains(&file) && self.by_policy.iter().all(|(_, files)| !files.contains(file.0)) {
            self.unsorted.insert(file);
        }
    }

    /// The policy of a file may change, or the file is gone.
    pub fn forget_policy(&mut self, file: FileId) {
        for (_, files) in self.by_policy.iter_mut().filter(|(_, files)| files.contains(file.0)) {
            Arc::make_mut(files).remove(file.0);
            self.unsorted.insert(file);
        }
    }

    /// Enters the policies that are not known. That of a file which is gone is `None`.
    pub fn sort(&mut self, policy_of: impl Fn(FileId) -> Option<Policy>) {
        if self.unsorted.is_empty() {
            return;
        }
        for file in std::mem::take(&mut self.unsorted).iter() {
            self.changed.insert(file.0);
            let Some(policy) = policy_of(*file) else { continue };
            let at = self.by_policy.iter().position(|(known, _)| *known == policy).unwrap_or_else(|| {
                self.by_policy.push((policy, Arc::default()));
                self.by_policy.len() - 1
            });
            Arc::make_mut(&mut self.by_policy[at].1).insert(file.0);
        }
        self.by_policy.retain(|(_, files)| !files.is_empty());
    }

    pub fn take_changed(&mut self) -> RoaringTreemap {
        std::mem::take(&mut self.changed)
    }

    /// The files that have or had a widely shared chunk, as of the last [`Sharers::sort`].
    pub fn members(&self) -> RoaringTreemap {
        self.by_policy.iter().fold(RoaringTreemap::new(), |all, (_, files)| all | files.as_ref())
    }

    /// With the files whose rows are deferred.
    pub fn wide_sharers_of(
        &self,
        chunk: ChunkId,
        chunks: &Records,
    ) -> Option<(&RoaringTreemap, Vec<FileId>)> {
        Some((self.widely_shared.get(&chunk)?, self.deferred_of(chunk, chunks)))
    }

    /// Some of [`Sharers::of`] in the same order, among them the first one with each policy. Those of a widely shared chunk
    /// are few.
    pub fn sample_of(&self, chunk: ChunkId, chunks: &Records) -> impl Iterator<Item = FileId> + use<'_> {
        let wide_sharers = self
            .widely_shared
            .get(&chunk)
            .filter(|wide_sharers| self.unsorted.len() < wide_sharers.len() as usize);
        let sample = wide_sharers.map(|wide_sharers| {
            let mut sample = self.deferred_of(chunk, chunks);
            sample.extend(self.unsorted.iter().filter(|file| wide_sharers.contains(file.0)));
            sample.extend(self.by_policy.iter().filter_map(|(_, files)| first_in_both(wide_sharers, files)));
            sample.sort_unstable();
            sample
        });
        let all = sample.is_none().then(|| self.of(chunk, chunks));
        sample.into_iter().flatten().chain(all.into_iter().flatten())
    }

    /// How many files [`Sharers::of`] returns.
    pub fn count_of(&self, chunk: ChunkId, chunks: &Records) -> usize {
        let rows = self
            .widely_shared
            .get(&chunk)
            .map_or_else(|| self.rows_of(chunk).count(), |wide_sharers| wide_sharers.len() as usize);
        rows + self.deferred_of(chunk, chunks).len()
    }

    pub fn verify_widely_shared(&self, policy_of: impl Fn(FileId) -> Option<Policy>, report: &mut Report) {
        for (chunk, wide_sharers) in &self.widely_shared {
            let is_sorted = |file| {
                self.unsorted.contains(&FileId(file))
                    || self.by_policy.iter().any(|(_, files)| files.contains(file))
            };
            let is_right = wide_sharers.iter().eq(self.rows_of(*chunk).map(|file| file.0))
                && wide_sharers.iter().all(is_sorted);
            require!(
                report,
                is_right,
                "the index of a chunk's many sharers follows from their rows",
                "chunk {chunk}"
            );
        }
        for (policy, files) in &self.by_policy {
            for file in files.iter().map(FileId) {
                require!(
                    report,
                    policy_of(file) == Some(*policy),
                    "a sharer is listed by its policy",
                    "file {file}"
                );
            }
        }
    }

    /// More files than this have deferred rows, which makes each look at a chunk dearer.
    pub fn is_backlog_long(&self) -> bool {
        self.backlog.len() > FEW_FILES
    }

    /// A new file has these chunks of `source`. Returns false if they are few, and left to the caller.
    pub fn defer(&mut self, source: FileId, copy: FileId, runs: &Runs) -> bool {
        if runs.len() <= FEW_CHUNKS {
            return false;
        }
        self.deferred += runs.len();
        assert!(self.backlog.insert((source, copy), runs.clone()).is_none(), "file {copy} is not new");
        true
    }

    /// It has to precede a change of the chunk's record, which names the first source.
    pub fn remove(&mut self, (chunk, file): Row, chunks: &Records) {
        for copy in self.deferred_of(chunk, chunks) {
            self.insert((chunk, copy));
            self.entered.insert((chunk, copy));
            self.deferred -= 1;
        }
        self.rows.remove(&(chunk, file));
        if let Some(wide_sharers) = self.widely_shared.get_mut(&chunk) {
            Arc::make_mut(wide_sharers).remove(file.0);
            if wide_sharers.len() < WIDELY_SHARED as u64 / 2 {
                self.widely_shared.remove(&chunk);
            }
        }
    }

    /// Takes deferred rows out, for the caller to store. `None` if there is no backlog.
    pub fn take_deferred(&mut self, most: u64) -> Option<Vec<Row>> {
        let (mut rows, mut left) = (self.has_backlog().then(Vec::new)?, most);
        while left > 0
            && let Some(&(key, _)) = self.backlog.get_min()
        {
            let runs = self.backlog.get_mut(&key).expect("it is the first");
            let last = runs.split_off(runs.start_of_last(left));
            if runs.is_empty() {
                self.backlog.remove(&key);
            }
            left -= last.len() as u64;
            let all = last.into_iter().map(|chunk| (chunk, key.1));
            rows.extend(all.filter(|row| self.entered.remove(row).is_none()));
        }
        self.deferred -= rows.len() as u64;
        Some(rows)
    }

    pub fn write(&self, layout: Layout, sections: &mut Sections) {
        let mut copy = self.clone();
        if layout == Layout::Canonical
            && let Some(deferred) = copy.take_deferred(u64::MAX)
        {
            copy.extend(deferred);
        }
        sections.add(Order::Sharers, of_set(copy.rows.clone(), Block::Sharers));
        sections.add(Order::Sharers, Box::new(move || copy.take_deferred(ROWS as u64).map(Block::Sharers)));
    }
}

/// Each set skips to the other's next file, so the work follows the smaller set at worst, and is small if they share many.
pub(in crate::state) fn first_in_both(
    wide_sharers: &RoaringTreemap,
    files: &RoaringTreemap,
) -> Option<FileId> {
    let next_from = |set: &RoaringTreemap, from: u64| {
        let mut rest = set.iter();
        rest.advance_to(from);
        rest.next()
    };
    let mut candidate = wide_sharers.min()?;
    while !files.contains(candidate) {
        candidate = next_from(wide_sharers, next_from(files, candidate)?)?;
    }
    Some(FileId(candidate))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn the_first_file_in_both_sets_is_found(sets: [Vec<(bool, bool, u8)>; 2]) {
            let file = |(is_recovered, is_late, low)| u64::from(is_recovered) << 51 | u64::from(is_late) << 16 | u64::from(low);
            let [wide_sharers, files]: [RoaringTreemap; 2] = sets.map(|set| set.into_iter().map(file).collect());
            prop_assert_eq!(first_in_both(&wide_sharers, &files), (&wide_sharers & &files).min().map(FileId));
        }
    }
}
