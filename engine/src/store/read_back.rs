//! Reads back what is otherwise only read at a start: the pages of `index`, `units` and `shares`, and the journal's
//! superblocks. A start refuses if any is damaged, but while the server runs, memory has all of this data.
//!
//! The next round (apply.rs) writes a damaged page to its other place, and the one after it to the damaged place,
//! because a start reads both at once and fails if either is unreadable. A crash before the first of these rounds is
//! valid changes nothing. Superblocks are rewritten in place with the same contents.
//!
//! The rest of the journal needs no check: a round trims its records within seconds, and a start can do without
//! unreadable blocks behind them.

use super::checksums::{MAX_PARTS, Part};
use super::page::{self, PAIR_BYTES, PageKind, PageSet, Round, Written};
use super::replay::PAIRS_AT_ONCE;
use super::{Outcome, Store, Waiting};
use shards::{Buf, BufMut, FileHandle, Io};
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use wire::ChunkId;

#[derive(Clone, Copy)]
enum Target {
    /// They have two places like a page.
    Superblocks,
    Pages(PageKind),
    /// This part of each of the index pages.
    Checksums(usize),
}

#[derive(Default)]
pub(super) struct ReadBack {
    /// Ranges of pages still to be read.
    parts: VecDeque<(Target, Range<u64>)>,
    /// Set while the first range is being read: the last round at that time.
    since: Option<Round>,
    /// Damaged pages that the next round writes. The round after it must write them once more.
    again: Vec<(PageKind, u64)>,
}

impl Store {
    /// Starts to read everything back. Each [`Store::read_back`] reads a part.
    pub fn start_reading_back(&mut self) {
        if !self.reading_back.parts.is_empty() {
            return;
        }
        self.reading_back.parts.push_back((Target::Superblocks, 0..1));
        for kind in [PageKind::Index, PageKind::Units, PageKind::Shares] {
            let pages = self.pages(kind).written.len() as u64;
            let firsts = (0..pages).step_by(PAIRS_AT_ONCE as usize);
            let parts = firsts.map(|first| (Target::Pages(kind), first..pages.min(first + PAIRS_AT_ONCE)));
            self.reading_back.parts.extend(parts);
        }
        for (first, counts) in
            (0..).step_by(PAIRS_AT_ONCE as usize).zip(self.index.parts.chunks(PAIRS_AT_ONCE as usize))
        {
            let used = (0..MAX_PARTS).filter(|part| counts.iter().any(|count| usize::from(*count) > *part));
            let parts = used.map(|part| (Target::Checksums(part), first..first + counts.len() as u64));
            self.reading_back.parts.extend(parts);
        }
    }

    /// Reads the next part, unless a round is changing the files. Returns whether a read is in flight.
    pub fn read_back(&mut self, io: &mut dyn Io) -> bool {
        if self.apply.is_none()
            && self.reading_back.since.is_none()
            && let Some((kind, pages)) = self.reading_back.parts.front().cloned()
        {
            let (file, first) = match kind {
                Target::Superblocks => (self.journal.file(), 0),
                Target::Pages(kind) => (self.page_file(kind), pages.start),
                Target::Checksums(part) => {
                    (self.checksums_file, Part { index_page: pages.start, part }.number())
                }
            };
            self.reading_back.since = Some(self.last_round);
            let wait = self.expect(Waiting::ReadBack);
            io.read(file, page::offset(first, 0), bytes_of(&pages), wait);
        }
        self.reading_back.since.is_some()
    }

    pub(super) fn was_read_back(&mut self, io: &mut dyn Io, result: io::Result<Buf>) {
        let since = self.reading_back.since.take();
        if self.apply.is_some() || since != Some(self.last_round) {
            return; // A round has changed the files meanwhile, so read this part again.
        }
        let Some((kind, pages)) = self.reading_back.parts.pop_front() else { return };
        // Unreadable data counts as damaged.
        let read = result.unwrap_or_else(|_| BufMut::zeroed(bytes_of(&pages)).freeze());
        let damaged_file = match kind {
            Target::Superblocks => {
                self.journal.mend_superblocks(io, &read).then(|| self.config.journal_path.clone())
            }
            Target::Checksums(part) => {
                let is_damaged = |(index_page, pair): &(u64, &[u8])| {
                    let Written { place, round } = self.index.pages.written[*index_page as usize];
                    usize::from(self.index.parts[*index_page as usize]) > part
                        && !Part { index_page: *index_page, part }.is_in(page::body(pair, place), round)
                };
                let damaged: Vec<_> = pages.zip(read.chunks_exact(PAIR_BYTES)).filter(is_damaged).collect();
                for &(number, _) in &damaged {
                    self.write_anew(PageKind::Index, number);
                    self.reading_back.again.push((PageKind::Index, number));
                    self.mark_dirty(io);
                }
                (!damaged.is_empty()).then(|| format!("{}/{}", self.config.dir, PageKind::Checksums.file()))
            }
            Target::Pages(kind) => {
                let damaged = self.damaged_pages(kind, pages, &read);
                for &number in &damaged {
                    self.write_anew(kind, number);
                    self.reading_back.again.push((kind, number));
                    self.mark_dirty(io);
                }
                (!damaged.is_empty()).then(|| format!("{}/{}", self.config.dir, kind.file()))
            }
        };
        self.outcomes.extend(damaged_file.map(Outcome::Mended));
    }

    /// Pages that differ from what the last round wrote.
    fn damaged_pages(&mut self, kind: PageKind, pages: Range<u64>, read: &[u8]) -> Vec<u64> {
        let written = &self.pages(kind).written;
        let is_as_written = |number: u64, pair: &[u8]| {
            let Written { place, round } = written[number as usize];
            let found = page::check(page::body(pair, place), kind, number, ChunkId(0), round);
            round == Round(0) || found == Ok(round)
        };
        let read = pages.zip(read.chunks_exact(PAIR_BYTES));
        read.filter(|(number, pair)| !is_as_written(*number, pair)).map(|(number, _)| number).collect()
    }

    /// After a round has become valid: makes the next one write the repaired pages to their other places.
    pub(super) fn write_mended_again(&mut self) {
        for (kind, number) in std::mem::take(&mut self.reading_back.again) {
            self.write_anew(kind, number);
            self.dirty = true;
        }
    }

    /// Makes the next round write this page, even if it has not changed.
    pub(super) fn write_anew(&mut self, kind: PageKind, number: u64) {
        // Some pages of `units` are behind the capacity if that was reduced.
        if kind != PageKind::Units || number < self.units.pages.written.len() as u64 {
            self.pages(kind).touch(number as u32);
        }
    }

    fn pages(&mut self, kind: PageKind) -> &mut PageSet {
        match kind {
            PageKind::Index => &mut self.index.pages,
            PageKind::Units => &mut self.units.pages,
            PageKind::Shares => &mut self.shares.pages,
            PageKind::Map | PageKind::Checksums => unreachable!("the index has their places"),
        }
    }

    pub(super) fn page_file(&self, kind: PageKind) -> FileHandle {
        match kind {
            PageKind::Index => self.index_file,
            PageKind::Map => self.maps,
            PageKind::Units => self.units_file,
            PageKind::Shares => self.shares_file,
            PageKind::Checksums => self.checksums_file,
        }
    }
}

fn bytes_of(pages: &Range<u64>) -> usize {
    (pages.end - pages.start) as usize * PAIR_BYTES
}
