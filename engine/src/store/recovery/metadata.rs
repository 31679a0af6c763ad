//! Loads `index`, `units`, `shares` and `bases` as the committed checkpoint has left them, which the root's sum proves.

use super::RecoveryOp;
use super::deltas::LoggedEntry;
use super::map_crcs::CrcLoader;
use crate::store::disk::Op;
use crate::store::pages::root::Root;
use crate::store::pages::{self, Bad, INDEX_ENTRIES, PAIR_BYTES, PAIRS_AT_ONCE, PageKind, Written};
use crate::store::{MAX_BLOCKS, Parts, StoreError};
use shards::sorted::SortedMap;
use wire::{ChunkId, TailEntry};

#[derive(Default)]
pub struct MetadataLoader {
    root: Root,
    /// Over the pages that were found, as in the root.
    sum: u64,
    /// Pages with one place that is damaged or was written by an interrupted checkpoint. The first checkpoint rewrites
    /// them, because such a place could otherwise pass for a committed version later.
    odd: Vec<(PageKind, u64)>,
    /// By slot: what the delta log has.
    logged: SortedMap<u32, LoggedEntry>,
}

impl MetadataLoader {
    /// Returns whether all is loaded, like [`MetadataLoader::on_read`].
    pub fn start(
        &mut self,
        parts: &mut Parts,
        root: Root,
        logged: SortedMap<u32, LoggedEntry>,
    ) -> Result<bool, StoreError> {
        (self.root, self.sum, self.logged) = (root, parts.chunks.deltas.sum(), logged);
        parts.chunks.highest_deleted = root.highest_deleted;
        self.read_from(parts, PageKind::Index, 0)
    }

    fn read_from(&mut self, parts: &mut Parts, kind: PageKind, first: u64) -> Result<bool, StoreError> {
        let (pages, next) = match kind {
            PageKind::Index => (self.root.index_pages.into(), Some(PageKind::Units)),
            PageKind::Units => (self.root.units_pages.into(), Some(PageKind::Shares)),
            _ => {
                let bytes = parts
                    .io
                    .file_len(parts.disk.handle(kind))
                    .map_err(|source| parts.disk.io_error(kind, source))?;
                (bytes.div_ceil(PAIR_BYTES as u64), (kind == PageKind::Shares).then_some(PageKind::Bases))
            }
        };
        if first < pages {
            let (len, op) =
                (PAIRS_AT_ONCE.min(pages - first) as usize * PAIR_BYTES, RecoveryOp::Pages(kind, first));
            parts.disk.read(parts.io, kind, pages::offset(first, 0), len, Op::Recovery(op));
            return Ok(false);
        }
        match next {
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
                Err(bad) if matches!(kind, PageKind::Shares | PageKind::Bases) => {
                    self.odd.extend((bad == Bad::Damaged).then_some((kind, number)));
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
                PageKind::Index => load_index(parts, crcs, &mut self.logged, number, written, body)?,
                PageKind::Units => load_bitmap(parts, number, written, body)?,
                PageKind::Shares => parts.space.shares.load(number as u32, written, body),
                _ => parts.space.bases.counts.load(number as u32, written, body),
            }
        }
        self.read_from(parts, kind, first + PAIRS_AT_ONCE)
    }

    /// Checks that the newest committed version of every page was found, and not an older one.
    fn finish(&mut self, parts: &mut Parts) -> Result<(), StoreError> {
        if self.sum != self.root.sum {
            let (kind, number) = self.odd.first().copied().unwrap_or((PageKind::Index, 0));
            let expected = format!("all pages as checkpoint {} left them", self.root.committed.0);
            let found =
                "an older version of a page, in one of the files index, units, shares, bases and deltas";
            return Err(parts.disk.corrupt(kind, pages::offset(number, 0), expected, found));
        }
        parts.chunks.index.find_free_slots();
        let mut deltas = std::mem::take(&mut parts.chunks.deltas);
        deltas.retain_map_pages(0..u64::MAX, |number| parts.chunks.page_at(number).is_some());
        parts.chunks.deltas = deltas;
        self.odd.drain(..).for_each(|(kind, number)| parts.rewrite(kind, number));
        Ok(())
    }
}

fn load_index(
    parts: &mut Parts,
    crcs: &mut CrcLoader,
    logged: &mut SortedMap<u32, LoggedEntry>,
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
            (entry.info, entry.has_partial_extents) = (newer.entry.info, newer.entry.has_partial_extents);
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
            parts.chunks.index.unmigrated.insert(number);
        }
        if let Err(other) = parts.chunks.load(slot, entry) {
            return Err(corrupt(
                format!("chunk {id} in one slot"),
                format!("it in slots {other} and {slot}"),
            ));
        }
    }
    parts.chunks.deltas.entries_loaded(number as u32, halves);
    Ok(())
}

fn load_bitmap(parts: &mut Parts, number: u64, written: Written, body: &[u8]) -> Result<(), StoreError> {
    let (extents, mut words) = (&mut parts.space.extents, pages::decode_extents(body));
    let loaded = if number < extents.pages.written.len() as u64 {
        extents.load(number as u32, written, words)
    } else if words.all(|word| word == 0) {
        Ok(())
    } else {
        Err(format!("extents beyond the {} of the capacity", extents.total()))
    };
    let expected = "only extents within the capacity of this chunk server (was it made smaller?)";
    loaded.map_err(|found| {
        parts.disk.corrupt(PageKind::Units, pages::offset(number, written.place), expected, found)
    })
}
