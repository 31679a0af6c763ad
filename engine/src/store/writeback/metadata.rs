//! Encodes the changed metadata pages for a checkpoint, children first, so that each parent can vouch for them.

use super::FileWrite;
use super::scope::Scope;
use crate::cache::Version;
use crate::handle::ChunkHandle;
use crate::store::chunks::Chunks;
use crate::store::pages::cache::{PageId, Stored};
use crate::store::pages::checksums::{PageCrc, PartCrcs};
use crate::store::pages::deltas::format::{Entries, GROUP_BLOCKS};
use crate::store::pages::deltas::{DeltaLog, MAX_WORDS};
use crate::store::pages::pool::pairs::Entry;
use crate::store::pages::root::Root;
use crate::store::pages::{self, CheckpointId, INDEX_ENTRIES, PageKind, WordTable, set};
use crate::store::{MAX_BLOCKS, PAGE_BLOCKS, Parts, bits, has_bit, legacy, sharing};
use shards::Buf;
use std::collections::BTreeSet;
use wire::coding::VISIBLE_BLOCK;

pub struct Encoder {
    checkpoint: CheckpointId,
    /// Small changes go to the delta log.
    logs_deltas: bool,
    /// The map pages that are written whole if they have deltas, to shorten the log.
    compacted: BTreeSet<PageId>,
    pub writes: Vec<FileWrite>,
    /// The map pages in which an extent has got another place.
    pub remapped: Vec<PageId>,
    /// The changed entries of `index`. They go to the delta log, unless their pages are written anyway.
    entries: Entries,
    /// The chunks that have blocks for the next checkpoint.
    still_dirty: Vec<ChunkHandle>,
}

impl Encoder {
    pub fn new(
        checkpoint: CheckpointId,
        logs_deltas: bool,
        compacted: BTreeSet<PageId>,
        dirty_chunks: usize,
    ) -> Encoder {
        Encoder {
            checkpoint,
            logs_deltas,
            compacted,
            writes: Vec::new(),
            remapped: Vec::new(),
            entries: Entries::with_capacity(if logs_deltas { dirty_chunks } else { 0 }),
            still_dirty: Vec::new(),
        }
    }

    /// Encodes all that is left. Returns the root that names the pages. Memory counts them as written from here on.
    pub fn finish(&mut self, parts: &mut Parts, scope: &Scope) -> Root {
        let checkpoint = self.checkpoint;
        let dirty: Vec<_> = parts.chunks.dirty().collect();
        dirty.iter().for_each(|chunk| self.encode_chunk(parts, *chunk));
        for &chunk in &self.still_dirty {
            if parts.chunks.get(chunk).is_some() {
                parts.chunks.change(chunk);
            }
        }
        let Parts { chunks, space, disk, .. } = parts;
        chunks.index.clear_dead_slots();
        chunks.deltas.log_entries(&self.entries, |page| chunks.index.pages.is_changed(page));
        for (number, place) in chunks.index.pages.take_changed(PageKind::Index, checkpoint) {
            encode_index(chunks, number, place, checkpoint, &mut self.writes);
        }

        self.save_table(&mut space.extents, &mut chunks.deltas);
        self.save_table(&mut space.shares, &mut chunks.deltas);
        self.save_table(&mut space.bases.counts, &mut chunks.deltas);
        self.save_table(&mut chunks.pool.links, &mut chunks.deltas);
        self.save_table(&mut chunks.pool.pairs, &mut chunks.deltas);
        self.save_table(&mut disk.remap, &mut chunks.deltas);
        scope.flushed.iter().for_each(|id| chunks.deltas.log_flushed(*id, scope.applied_before));
        let blocks = chunks.deltas.seal(&disk.config, checkpoint, scope.cut);
        for run in blocks.chunk_by(|_, (next, _)| next.number % GROUP_BLOCKS != 0) {
            self.writes.extend([0, 1].map(|copy| FileWrite {
                file: PageKind::Deltas.into(),
                offset: run[0].0.offset(copy),
                buffers: run.iter().map(|(_, bytes)| bytes.clone()).collect(),
            }));
        }
        Root {
            committed: checkpoint,
            begun: CheckpointId(checkpoint.0 + 1),
            index_pages: chunks.index.pages.written.len() as u32,
            units_pages: space.extents.pages.written.len() as u32,
            deltas: chunks.deltas.shape(),
            sum: chunks.index.pages.sum
                ^ space.extents.pages.sum
                ^ space.shares.pages.sum
                ^ space.bases.counts.pages.sum
                ^ chunks.pool.links.pages.sum
                ^ chunks.pool.pairs.pages.sum
                ^ disk.remap.pages.sum
                ^ chunks.deltas.sum(),
            highest_deleted: chunks.highest_deleted,
        }
    }

    fn save_table(&mut self, table: &mut impl WordTable, log: &mut DeltaLog) {
        let kind = table.kind();
        let changed = set::save(table, self.checkpoint, log, self.logs_deltas).into_iter();
        self.writes.extend(changed.map(|(number, place, bytes)| page_write(kind, number, place, bytes)));
    }

    /// Encodes the changed map pages of a chunk, and those to compact.
    pub fn encode_chunk(&mut self, parts: &mut Parts, handle: ChunkHandle) {
        let chunk = parts.chunks.held(handle);
        let (dirty, pinned, slot) =
            (std::mem::take(&mut chunk.dirty), std::mem::take(&mut chunk.pinned), chunk.slot);
        for number in bits(dirty | pinned & chunk.pages.mask()) {
            let is_compacted = has_bit(pinned, number)
                && self.compacted.contains(&(handle.id, number))
                && parts.chunks.deltas.has_deltas(Stored::of(parts.chunks, (handle.id, number)).pair);
            if is_compacted || dirty >> number & 1 == 1 {
                self.encode_map(parts, handle, number, self.logs_deltas && !is_compacted);
            }
        }
        let (chunk, backlog) = parts.chunks.with_backlog(handle);
        let awaited =
            chunk.overlay.numbers(0..MAX_BLOCKS).fold(0, |mask, block| mask | 1 << (block / PAGE_BLOCKS));
        chunk.set_awaited(awaited, backlog);
        if awaited == 0 {
            chunk.shrink_lists();
        }
        self.still_dirty.extend((awaited != 0).then_some(handle));
        match std::mem::take(&mut chunk.index_dirty) {
            true if self.logs_deltas && chunk.is_indexed => {
                self.entries.push(slot, &parts.chunks.entry(Some(handle)).expect("the index has it"))
            }
            true => parts.chunks.index.pages.touch(slot / INDEX_ENTRIES),
            false => {}
        }
        parts.chunks.mark_clean(slot);
    }

    fn encode_map(&mut self, parts: &mut Parts, handle: ChunkHandle, number: u32, may_log: bool) {
        let id = handle.id;
        let chunk = parts.chunks.held(handle);
        chunk.index_dirty = true;
        chunk.note_partial_extents(number);
        // A discard of coded data rewrites one block of the overlay in place.
        let is_trimmed = number == VISIBLE_BLOCK / PAGE_BLOCKS && chunk.info.epoch.may_have_base();
        if is_trimmed || chunk.pages.get(number).is_some_and(|page| page.is_remapped()) {
            chunk.is_counted = false;
            parts.chunks.changes.note_remapped(id, number);
            if is_trimmed {
                parts.chunks.changes.note_trimmed(id);
            }
        }
        let chunk = parts.chunks.held(handle);
        let page = chunk.pages.get_mut(number).expect("changed pages are in memory");
        if page.is_empty() {
            chunk.drop_page(number);
            chunk.exists &= !(1 << number);
            return sharing::forget_page(parts.chunks, handle, number);
        }
        if let Some(cache) = &mut parts.disk.cache {
            let before = Version { chunk: id, round: page.checkpoint.0 };
            page.extents().for_each(|extent| cache.page_written(extent, before, self.checkpoint.0));
        }
        self.remapped.extend(page.is_remapped().then_some((id, number)));
        if !std::mem::replace(&mut page.listed, true) {
            parts.pages.list((id, number));
        }
        legacy::adopt(parts.chunks, handle, 1 << number);
        self.save_map(parts, handle, number, may_log);
    }

    fn save_map(&mut self, parts: &mut Parts, handle: ChunkHandle, number: u32, may_log: bool) {
        let (chunk, deltas, pool) = parts.chunks.with_storage(handle);
        let map_page = pages::map_number(chunk.slot, number);
        let page = chunk.pages.get_mut(number).expect("changed pages are in memory");
        let found = pool.find(map_page);
        let is_damaged = found.is_some() && page.written == CheckpointId(0);
        let (pair, stored) = found.unwrap_or_else(|| (pool.create(map_page), Entry::default()));
        let version = if stored.version == 0 { self.checkpoint.0 as u32 } else { stored.version };
        let extents = page.extent_counts();
        page.written = CheckpointId(version.into());
        let is_filled = page.change_count() > MAX_WORDS;
        let is_logged = may_log
            && !is_damaged
            && deltas.log_map_page(&parts.disk.config, pair.0.into(), page, self.checkpoint);
        page.saved_by(self.checkpoint);
        if is_logged {
            if (version, extents) != (stored.version, stored.extents) {
                pool.pairs.set(pair, Entry { version, extents, ..stored });
            }
            return;
        }
        deltas.forget_map_page(pair.0.into());
        let target = pool.target(map_page, self.checkpoint);
        let in_file = target.block.pair().0.into();
        page.written = self.checkpoint;
        let bytes = page.encode(handle.id, in_file, self.checkpoint);
        pool.written(target.block, PageCrc::of(&bytes), self.checkpoint, extents);
        // Beside the data of a filled page, a second block costs little, and joins the requests of all neighbours. Without
        // the log the file system is nearly full, and the pair may not be preallocated.
        let takes_pair = target.has_whole_pair && (is_filled || !self.logs_deltas);
        self.write_map(parts, in_file, target.block.place() as u8, bytes, takes_pair);
    }

    /// Writes a map page to this place of a pair, or to both if it `takes_pair`.
    fn write_map(&mut self, parts: &mut Parts, pair: u64, place: u8, bytes: Buf, takes_pair: bool) {
        let mut write = page_write(PageKind::Map, pair, place, bytes.clone());
        parts.chunks.pool.note_write(write.offset, &bytes);
        if takes_pair {
            write.offset = pages::offset(pair, 0);
            write.buffers.push(bytes);
        }
        // New pages are neighbours, and each request that fills a hole takes the file's lock.
        let apart = match self.writes.last_mut() {
            Some(last) => last.join(write),
            None => Some(write),
        };
        self.writes.extend(apart);
    }
}

fn page_write(kind: PageKind, number: u64, place: u8, bytes: Buf) -> FileWrite {
    FileWrite { file: kind.into(), offset: pages::offset(number, place), buffers: vec![bytes] }
}

/// Encodes an index page, after its pages of `checksums`.
fn encode_index(
    chunks: &mut Chunks,
    number: u64,
    place: u8,
    checkpoint: CheckpointId,
    writes: &mut Vec<FileWrite>,
) {
    let entries: Vec<_> = chunks.index.owners(number).iter().map(|owner| chunks.entry(*owner)).collect();
    entries.iter().flatten().for_each(|entry| chunks.held(entry.chunk).is_indexed = true);
    chunks.deltas.forget_table_page(PageKind::Index, number as u32);
    let mut part_crcs = PartCrcs::new();
    for (part, bytes) in legacy::encode_checksums(chunks, number, &entries, checkpoint) {
        part_crcs.push(PageCrc::of(&bytes));
        writes.push(page_write(PageKind::Checksums, part, place, bytes));
    }
    chunks.index.checksum_pages.resize(chunks.index.pages.written.len(), 0);
    chunks.index.checksum_pages[number as usize] = part_crcs.len() as u8;
    let bytes = pages::encode_index(number, checkpoint, &entries, &part_crcs);
    writes.push(page_write(PageKind::Index, number, place, bytes));
}
