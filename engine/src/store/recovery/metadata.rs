//! Loads `index` and the other tables as the committed checkpoint has left them, which the root's sum proves.

use super::RecoveryOp;
use super::deltas::{Logged, LoggedTables};
use crate::store::disk::Op;
use crate::store::legacy::CrcLoader;
use crate::store::pages::pool::{Pair, links};
use crate::store::pages::root::Root;
use crate::store::pages::{
    self, BODY_WORDS, Bad, INDEX_ENTRIES, IndexEntry, PAIR_BYTES, PAIRS_AT_ONCE, PageKind, Written,
};
use crate::store::{MAX_BLOCKS, Parts, StoreError, has_bit};
use std::collections::BTreeMap;
use wire::{ChunkId, TailEntry};

#[derive(Default)]
pub struct MetadataLoader {
    root: Root,
    /// Over the pages that were found, as in the root.
    sum: u64,
    /// Pages with one place that is damaged or was written by an interrupted checkpoint. The first checkpoint rewrites
    /// them, because such a place could otherwise pass for a committed version later.
    odd: Vec<(PageKind, u64)>,
    logged: LoggedTables,
}

impl MetadataLoader {
    /// Returns whether all is loaded, like [`MetadataLoader::on_read`].
    pub fn start(&mut self, parts: &mut Parts, root: Root, logged: LoggedTables) -> Result<bool, StoreError> {
        (self.root, self.sum, self.logged) = (root, parts.chunks.deltas.sum(), logged);
        parts.chunks.highest_deleted = root.highest_deleted;
        self.read_from(parts, PageKind::Index, 0)
    }

    fn read_from(&mut self, parts: &mut Parts, kind: PageKind, first: u64) -> Result<bool, StoreError> {
        let pages = match kind {
            PageKind::Index => self.root.index_pages.into(),
            PageKind::Units => self.root.units_pages.into(),
            _ => {
                let bytes = parts
                    .io
                    .file_len(parts.disk.handle(kind))
                    .map_err(|source| parts.disk.io_error(kind, source))?;
                let last_logged = self.logged.words.range((kind, 0)..=(kind, u32::MAX)).next_back();
                bytes
                    .div_ceil(PAIR_BYTES as u64)
                    .max(last_logged.map_or(0, |((_, page), _)| u64::from(*page) + 1))
            }
        };
        if first < pages {
            let (len, op) =
                (PAIRS_AT_ONCE.min(pages - first) as usize * PAIR_BYTES, RecoveryOp::Pages(kind, first));
            parts.disk.read(parts.io, kind, pages::offset(first, 0), len, Op::Recovery(op));
            return Ok(false);
        }
        match PageKind::TABLES.into_iter().skip_while(|loaded| *loaded != kind).nth(1) {
            Some(next) => self.read_from(parts, next, 0),
            None => self.finish(parts).map(|()| true),
        }
    }

    pub fn on_read(
        &mut self,
        parts: &mut Parts,
        crcs: &mut CrcLoader,
        kind: PageKind,
        first: u64,
        data: &[u8],
    ) -> Result<bool, StoreError> {
        let committed = self.root.committed;
        for (number, pair) in (first..).zip(data.chunks_exact(PAIR_BYTES)) {
            let written = match pages::find(pair, kind, number, committed) {
                Ok(written) => written,
                // Most of these pages were never written. The sum reveals if one is missing.
                Err(bad) if !matches!(kind, PageKind::Index | PageKind::Units) => {
                    self.odd.extend((bad == Bad::Damaged).then_some((kind, number)));
                    if self.logged.words.contains_key(&(kind, number as u32)) {
                        self.load_words(parts, kind, number, Written::NEVER, [0; BODY_WORDS])?;
                    }
                    continue;
                }
                Err(bad) => {
                    let expected = format!("page {number} in one of two places");
                    return Err(parts.disk.corrupt(kind, pages::offset(number, 0), expected, bad.text()));
                }
            };
            let other =
                pages::check(pages::body(pair, 1 - written.place), kind, number, ChunkId(0), committed);
            self.odd.extend((other == Err(Bad::Damaged)).then_some((kind, number)));
            self.sum ^= pages::mark(kind, number, written.checkpoint);
            let body = pages::body(pair, written.place);
            match kind {
                PageKind::Index => load_index(parts, crcs, &mut self.logged.entries, number, written, body)?,
                _ => self.load_words(parts, kind, number, written, pages::decode_words(body))?,
            }
        }
        self.read_from(parts, kind, first + PAIRS_AT_ONCE)
    }

    /// Loads a page of a table of words, with those that were logged since it was written.
    fn load_words(
        &mut self,
        parts: &mut Parts,
        kind: PageKind,
        number: u64,
        written: Written,
        mut words: [u32; BODY_WORDS],
    ) -> Result<(), StoreError> {
        let page = number as u32;
        let mut halves = [false; 2];
        for (at, logged) in self.logged.words.remove(&(kind, page)).unwrap_or_default() {
            if logged.checkpoint > written.checkpoint {
                words[usize::from(at)] = logged.value;
                halves[usize::from(logged.half)] = true;
            }
        }
        match kind {
            PageKind::Units => load_bitmap(parts, number, written, &words)?,
            PageKind::Shares => parts.space.shares.load(page, written, &words),
            PageKind::Bases => parts.space.bases.counts.load(page, written, &words),
            PageKind::Pairs => {
                parts.chunks.pool.pairs.pages.loaded(kind, page, written);
                parts.chunks.pool.pairs.load(page, &words);
            }
            PageKind::Remap => parts.disk.remap.load(page, written, &words).map_err(|found| {
                parts.disk.corrupt(kind, pages::offset(number, written.place), "a row for each extent", found)
            })?,
            PageKind::Links => load_links(parts, page, written, &words)?,
            _ => unreachable!("these have no words"),
        }
        if parts.has_page(kind, number) {
            parts.chunks.deltas.table_page_loaded((kind, page), halves);
        }
        Ok(())
    }

    /// Checks that the newest committed version of every page was found, and not an older one.
    fn finish(&mut self, parts: &mut Parts) -> Result<(), StoreError> {
        if self.sum != self.root.sum {
            let (kind, number) = self.odd.first().copied().unwrap_or((PageKind::Index, 0));
            let expected = format!("all pages as checkpoint {} left them", self.root.committed.0);
            let found = "an older version of a page, in one of the files index, units, shares, bases, links, pairs, remap and deltas";
            return Err(parts.disk.corrupt(kind, pages::offset(number, 0), expected, found));
        }
        parts.space.find_free_blocks(&mut parts.disk.remap).map_err(|block| {
            let expected =
                "blocks with one user, within the capacity of this chunk server (was it made smaller?)";
            parts.disk.corrupt(PageKind::Remap, 0, expected, format!("block {block}"))
        })?;
        parts.chunks.index.find_free_slots();
        parts.chunks.all_loaded();
        let mut deltas = std::mem::take(&mut parts.chunks.deltas);
        deltas.retain_map_pages(|pair| parts.chunks.holder_of(pair).is_some());
        parts.chunks.deltas = deltas;
        self.odd.drain(..).for_each(|(kind, number)| parts.rewrite(kind, number));
        Ok(())
    }
}

fn load_index(
    parts: &mut Parts,
    crcs: &mut CrcLoader,
    logged: &mut BTreeMap<u32, Logged<IndexEntry>>,
    number: u64,
    written: Written,
    body: &[u8],
) -> Result<(), StoreError> {
    let part_crcs = pages::parts_of_index(body);
    parts.chunks.index.load_page(number as u32, written, part_crcs.len());
    let has_parts = !part_crcs.is_empty();
    crcs.expect(number, written, part_crcs);
    let corrupt =
        |expected, found| parts.disk.corrupt(PageKind::Index, pages::offset(number, 0), expected, found);
    let mut halves = [false; 2];
    for (at, mut entry) in pages::decode_index(body) {
        let (id, slot) = (entry.chunk, number as u32 * INDEX_ENTRIES + at);
        if let Some(newer) = logged.remove(&slot).filter(|logged| logged.checkpoint > written.checkpoint) {
            (entry.info, entry.has_partial_extents) = (newer.value.info, newer.value.has_partial_extents);
            entry.is_counted = newer.value.is_counted;
            halves[usize::from(newer.half)] = true;
        }
        let is_beyond =
            |t: &&TailEntry| u64::from(t.first_block) + u64::from(t.block_count) > MAX_BLOCKS.into();
        if let Some(TailEntry { first_block, block_count, .. }) = entry.info.tail.iter().find(is_beyond) {
            return Err(corrupt(
                format!("writes within chunk {id}"),
                format!("{block_count} blocks at {first_block}"),
            ));
        }
        if !has_parts && entry.pages != 0 {
            parts.chunks.index.without_checksums.insert(number);
        }
        if let Err(other) = parts.chunks.load(slot, entry) {
            return Err(corrupt(
                format!("chunk {id} in one slot"),
                format!("it in slots {other} and {slot}"),
            ));
        }
    }
    parts.chunks.deltas.table_page_loaded((PageKind::Index, number as u32), halves);
    Ok(())
}

fn load_links(parts: &mut Parts, page: u32, written: Written, words: &[u32]) -> Result<(), StoreError> {
    parts.chunks.pool.links.pages.loaded(PageKind::Links, page, written);
    for (at, word) in words.iter().enumerate() {
        let Some((number, pair)) = links::number_at(page, at).zip(word.checked_sub(1)) else { continue };
        let (slot, map_page) = pages::slot_and_page(number);
        let is_in_slot = parts.chunks.page_in_slot(pair.into()).is_some();
        let loaded = match parts.chunks.at_slot(slot).filter(|chunk| !has_bit(chunk.exists, map_page)) {
            Some(chunk) if !is_in_slot => {
                chunk.exists |= 1 << map_page;
                parts.chunks.pool.load_link(slot, map_page, Pair(pair))
            }
            _ => Err(format!("pair {pair}, which the index contradicts")),
        };
        loaded.map_err(|found| {
            let expected = format!("the place of map page {map_page} of slot {slot}");
            parts.disk.corrupt(PageKind::Links, pages::offset(page.into(), written.place), expected, found)
        })?;
    }
    Ok(())
}

fn load_bitmap(parts: &mut Parts, number: u64, written: Written, words: &[u32]) -> Result<(), StoreError> {
    let extents = &mut parts.space.extents;
    let loaded = if number < extents.pages.written.len() as u64 {
        extents.load(number as u32, written, words)
    } else if words.iter().all(|word| *word == 0) {
        Ok(())
    } else {
        Err(format!("extents beyond the {} of the capacity", extents.total()))
    };
    let expected = "only extents within the capacity of this chunk server (was it made smaller?)";
    loaded.map_err(|found| {
        parts.disk.corrupt(PageKind::Units, pages::offset(number, written.place), expected, found)
    })
}
