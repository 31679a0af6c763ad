//! The pages of a file whose contents are all in memory: where each page is, and what the next checkpoint saves of it.
//!
//! A page is saved whole, or as its changed words in the delta log (deltas/). The counts of a large disk's extents
//! fill thousands of pages, and scattered writes change a word or two of each.

use super::deltas::DeltaLog;
use super::deltas::format::Words;
use super::{BODY_WORDS, CheckpointId, PageKind, Written, mark};
use crate::store::bits;
use shards::Buf;
use std::collections::{BTreeMap, BTreeSet};

/// A page with more changed words than this is written whole.
const MAX_LOGGED_WORDS: u32 = u8::MAX as u32;

/// A bit for each word of a page's body.
type WordMask = [u64; BODY_WORDS.div_ceil(64)];

#[derive(Default)]
pub struct PageSet {
    /// The current place of each page.
    pub written: Vec<Written>,
    /// The pages that the next checkpoint writes whole.
    changed: BTreeSet<u32>,
    /// The pages whose changes it may log.
    changed_words: BTreeMap<u32, Box<WordMask>>,
    /// The contribution of all pages to the checkpoint's sum.
    pub sum: u64,
}

impl PageSet {
    /// Makes the next checkpoint write a page. It may be a new one.
    pub fn touch(&mut self, page: u32) {
        self.grow_to(page);
        self.changed.insert(page);
    }

    /// Makes the next checkpoint save a word of a page's body. The page may be a new one.
    pub fn touch_word(&mut self, page: u32, word: usize) {
        self.grow_to(page);
        self.changed_words.entry(page).or_default()[word / 64] |= 1 << (word % 64);
    }

    fn grow_to(&mut self, page: u32) {
        if page as usize >= self.written.len() {
            self.written.resize(page as usize + 1, Written::NEVER);
        }
    }

    /// Whether the next checkpoint writes a page whole.
    pub fn is_changed(&self, page: u32) -> bool {
        self.changed.contains(&page)
    }

    /// A page was read from disk.
    pub fn loaded(&mut self, kind: PageKind, page: u32, written: Written) {
        self.grow_to(page);
        self.changed.remove(&page);
        self.written[page as usize] = written;
        self.sum ^= mark(kind, page.into(), written.checkpoint);
    }

    /// Logs the pages that have few changes. `word` gives the value of a word of a page.
    pub fn log_changes(&mut self, kind: PageKind, log: &mut DeltaLog, word: impl Fn(u32, usize) -> u32) {
        for (page, mask) in std::mem::take(&mut self.changed_words) {
            let count: u32 = mask.iter().map(|part| part.count_ones()).sum();
            if count > MAX_LOGGED_WORDS || self.changed.contains(&page) {
                self.changed.insert(page);
                continue;
            }
            let changed =
                (0..).zip(*mask).flat_map(|(n, part)| bits(part.into()).map(move |bit| n * 64 + bit));
            let words: Words = changed.map(|at| (at as u16, word(page, at as usize))).collect();
            log.log_table_page(kind, page, words);
        }
    }

    /// The pages that this checkpoint writes, with the place for each: all that have changes which were not logged.
    pub fn take_changed(&mut self, kind: PageKind, checkpoint: CheckpointId) -> Vec<(u64, u8)> {
        self.changed.extend(std::mem::take(&mut self.changed_words).into_keys());
        let next = |page: u32| {
            let (number, written) = (u64::from(page), &mut self.written[page as usize]);
            self.sum ^= mark(kind, number, written.checkpoint) ^ mark(kind, number, checkpoint);
            *written = written.next(checkpoint);
            (number, written.place)
        };
        std::mem::take(&mut self.changed).into_iter().map(next).collect()
    }
}

/// The contents of a file that consists of words: `units`, `shares`, `bases`, `links`, `pairs` or `remap`.
pub trait WordTable {
    fn kind(&self) -> PageKind;

    fn pages(&mut self) -> &mut PageSet;

    /// A word of a page's body.
    fn word(&self, page: u32, at: usize) -> u32;
}

/// Saves the changes of a table in a checkpoint. Returns the pages to write: number, place, contents.
pub fn save(
    table: &mut impl WordTable,
    checkpoint: CheckpointId,
    log: &mut DeltaLog,
    may_log: bool,
) -> Vec<(u64, u8, Buf)> {
    let kind = table.kind();
    let mut pages = std::mem::take(table.pages());
    if may_log {
        pages.log_changes(kind, log, |page, at| table.word(page, at));
    }
    let encode = |(number, place): (u64, u8)| {
        log.forget_table_page(kind, number as u32);
        let words = (0..BODY_WORDS).map(|at| table.word(number as u32, at));
        (number, place, super::encode_words(kind, number, checkpoint, words))
    };
    let written = pages.take_changed(kind, checkpoint).into_iter().map(encode).collect();
    *table.pages() = pages;
    written
}

/// Like [`save`], without a log.
#[cfg(test)]
pub fn save_whole(table: &mut impl WordTable, checkpoint: CheckpointId) -> Vec<(u64, u8, Buf)> {
    save(table, checkpoint, &mut DeltaLog::default(), false)
}
