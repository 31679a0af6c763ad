//! Which files have a chunk besides the one that its record names.
//!
//! A clone or snapshot of a large file needs a row for each chunk, which is too much work for one log entry. So its rows
//! are *deferred*: its list of chunks stands for them until later commands and ticks have entered them. Each server does
//! that at its own pace.
//!
//! Invariants:
//! - no answer depends on whether a row is deferred;
//! - the source of a deferred row has that chunk too, so the row is found from the chunk's other files. Before a file
//!   leaves a chunk, all its rows are entered.

use super::record::ChunkRecord;
use crate::state::format::{Block, Layout, Order, ROWS, Sections, of_set};
use crate::state::namespace::Runs;
use crate::state::table::Table;
use base::cow::{CowMap, CowSet};
use wire::{ChunkId, FileId};

/// A file with no more chunks gets its rows at once.
const FEW_CHUNKS: u64 = 16;
/// So many deferred files are searched one by one, as a template's chunk may have thousands of sources.
const FEW_FILES: usize = 16;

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
        let (mut sorted, mut rows) = (self.deferred_of(chunk, chunks), self.rows_of(chunk));
        if !sorted.is_empty() {
            sorted.extend(rows.by_ref());
            sorted.sort_unstable();
        }
        sorted.into_iter().chain(rows)
    }

    pub fn has_any(&self, chunk: ChunkId, chunks: &Records) -> bool {
        self.rows_of(chunk).next().is_some() || !self.deferred_of(chunk, chunks).is_empty()
    }

    fn rows_of(&self, chunk: ChunkId) -> impl Iterator<Item = FileId> + '_ {
        // Called whenever a chunk is looked at, and most clusters have no clones.
        let some = Some(&self.rows).filter(|rows| !rows.is_empty());
        let from = some.into_iter().flat_map(move |rows| rows.range((chunk, FileId(0))..));
        from.take_while(move |(of, _)| *of == chunk).map(|(_, file)| *file)
    }

    fn deferred_of(&self, chunk: ChunkId, chunks: &Records) -> Vec<FileId> {
        let Some(record) = self.has_backlog().then(|| chunks.get(chunk)).flatten() else { return Vec::new() };
        // A chunk has the same index in all its files.
        let sharer = |(&(_, copy), runs): (&(FileId, FileId), &Runs)| {
            (runs.get(record.index) == Some(chunk) && !self.entered.contains(&(chunk, copy))).then_some(copy)
        };
        if self.backlog.len() <= FEW_FILES {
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
        self.rows.extend(rows);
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
            self.rows.insert((chunk, copy));
            self.entered.insert((chunk, copy));
            self.deferred -= 1;
        }
        self.rows.remove(&(chunk, file));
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
