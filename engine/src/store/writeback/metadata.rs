//! Encodes the changed metadata pages for a checkpoint, children first, so that each parent can vouch for them.

use super::FileWrite;
use super::scope::Scope;
use crate::cache::Version;
use crate::handle::ChunkHandle;
use crate::store::chunks::Chunks;
use crate::store::pages::cache::PageId;
use crate::store::pages::checksums::{CRCS_PER_PAGE, PageCrc, Part, PartCrcs};
use crate::store::pages::deltas::format::{Entries, GROUP_BLOCKS};
use crate::store::pages::root::Root;
use crate::store::pages::{self, CheckpointId, INDEX_ENTRIES, PageKind};
use crate::store::{MAX_BLOCKS, PAGE_BLOCKS, Parts, bits, has_bit};
use shards::Buf;
use shards::sorted::SortedSet;

pub struct Encoder {
    checkpoint: CheckpointId,
    /// Small changes go to the delta log.
    logs_deltas: bool,
    pub writes: Vec<FileWrite>,
    /// The map pages in which an extent has got another place.
    pub remapped: Vec<PageId>,
    /// The changed entries of `index`. They go to the delta log, unless their pages are written anyway.
    entries: Entries,
    /// The slots of the chunks that have blocks for the next checkpoint.
    still_dirty: Vec<u32>,
}

impl Encoder {
    pub fn new(checkpoint: CheckpointId, logs_deltas: bool, dirty_chunks: usize) -> Encoder {
        Encoder {
            checkpoint,
            logs_deltas,
            writes: Vec::new(),
            remapped: Vec::new(),
            entries: Entries::with_capacity(if logs_deltas { dirty_chunks } else { 0 }),
            still_dirty: Vec::new(),
        }
    }

    /// Returns the root that names the pages. Memory counts them as written from here on. The map pages in `compacted`
    /// are written whole if they have deltas.
    pub fn encode(&mut self, parts: &mut Parts, scope: &Scope, compacted: &SortedSet<PageId>) -> Root {
        let checkpoint = self.checkpoint;
        let dirty: Vec<_> = parts.chunks.dirty().collect();
        dirty.iter().for_each(|chunk| self.encode_chunk(parts, *chunk, compacted));
        self.still_dirty.iter().for_each(|slot| parts.chunks.mark_dirty(*slot));
        let Parts { chunks, space, disk, .. } = parts;
        chunks.index.clear_dead_slots();
        chunks.deltas.log_entries(&self.entries, |page| chunks.index.pages.is_changed(page));
        for (number, place) in chunks.index.pages.take_changed(PageKind::Index, checkpoint) {
            encode_index(chunks, number, place, checkpoint, &mut self.writes);
        }
        for (number, place, bytes) in space.extents.changed_pages(checkpoint) {
            self.writes.push(page_write(PageKind::Units, number, place, bytes));
        }
        for (kind, counts) in
            [(PageKind::Shares, &mut space.shares), (PageKind::Bases, &mut space.bases.counts)]
        {
            let changed = counts.changed_pages(checkpoint).into_iter();
            self.writes.extend(changed.map(|(number, place, bytes)| page_write(kind, number, place, bytes)));
        }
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
                ^ chunks.deltas.sum(),
            highest_deleted: chunks.highest_deleted,
        }
    }

    /// Encodes the changed map pages of a chunk, and those to compact. The chunk must not change again before
    /// [`Encoder::encode`], which does this for all that are left.
    pub fn encode_chunk(&mut self, parts: &mut Parts, handle: ChunkHandle, compacted: &SortedSet<PageId>) {
        let chunk = parts.chunks.held(handle);
        let (dirty, pinned, slot) =
            (std::mem::take(&mut chunk.dirty), std::mem::take(&mut chunk.pinned), chunk.slot);
        for number in bits(dirty | pinned & chunk.pages.mask()) {
            let is_compacted = has_bit(pinned, number)
                && compacted.contains(&(handle.id, number))
                && parts.chunks.deltas.has_deltas(pages::map_number(slot, number));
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
        self.still_dirty.extend((awaited != 0).then_some(slot));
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
        let (chunk, deltas) = parts.chunks.with_deltas(handle);
        let (in_file, index_page) = (pages::map_number(chunk.slot, number), chunk.slot / INDEX_ENTRIES);
        chunk.index_dirty = true;
        chunk.note_partial_extents(number);
        let page = chunk.pages.get_mut(number).expect("changed pages are in memory");
        if page.is_empty() {
            chunk.drop_page(number);
            chunk.exists &= !(1 << number);
            deltas.forget_map_page(in_file);
            return parts.chunks.index.pages.touch(index_page);
        }
        if let Some(cache) = &mut parts.disk.cache {
            let before = Version { chunk: id, round: page.checkpoint.0 };
            page.extents().for_each(|extent| cache.page_written(extent, before, self.checkpoint.0));
        }
        self.remapped.extend(page.is_remapped().then_some((id, number)));
        let is_first = page.written == CheckpointId(0);
        let is_logged =
            may_log && !is_first && deltas.log_map_page(&parts.disk.config, in_file, page, self.checkpoint);
        page.saved_by(self.checkpoint);
        if is_logged {
            return;
        }
        deltas.forget_map_page(in_file);
        page.written = self.checkpoint;
        chunk.places ^= 1 << number;
        let bytes = page.encode(id, in_file, self.checkpoint);
        chunk.map_crcs.set(number, PageCrc::of(&bytes));
        let mut write = page_write(PageKind::Map, in_file, (chunk.places >> number & 1) as u8, bytes.clone());
        if is_first && !page.is_of_clone {
            // Both places: an overwrite must find space for its map page when the file system is full. A write to a
            // shared extent is refused long before that.
            write.offset = pages::offset(in_file, 0);
            write.buffers.push(bytes);
        }
        // The new pages of a chunk are neighbours, and each request that fills a hole takes the file's lock.
        let apart = match self.writes.last_mut() {
            Some(last) => last.join(write),
            None => Some(write),
        };
        self.writes.extend(apart);
        if !std::mem::replace(&mut page.listed, true) {
            parts.pages.list((id, number));
        }
        parts.chunks.index.pages.touch(index_page);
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
    chunks.deltas.forget_index_page(number as u32);
    let map_crcs = entries.iter().flatten().flat_map(|entry| {
        let crcs = &chunks[entry.chunk].map_crcs;
        bits(entry.pages).map(|page| crcs.get(page))
    });
    let mut map_crcs: Vec<_> = map_crcs.collect();
    let is_first = chunks.index.unmigrated.contains(&number);
    // A part with an unknown CRC could not be rebuilt from the map pages.
    if is_first && (map_crcs.contains(&PageCrc::UNKNOWN) || !chunks.index.try_migrate(number)) {
        map_crcs.clear();
    }
    let mut part_crcs = PartCrcs::new();
    for (part, crcs) in map_crcs.chunks(CRCS_PER_PAGE).enumerate() {
        let part = Part { index_page: number, part };
        let bytes = part.encode(checkpoint, crcs);
        part_crcs.push(PageCrc::of(&bytes));
        let mut write = page_write(PageKind::Checksums, part.number(), place, bytes.clone());
        if is_first {
            // Both places, while the file system has space. The committed index page uses neither.
            write.offset = pages::offset(part.number(), 0);
            write.buffers.push(bytes);
        }
        writes.push(write);
    }
    chunks.index.checksum_pages.resize(chunks.index.pages.written.len(), 0);
    chunks.index.checksum_pages[number as usize] = part_crcs.len() as u8;
    let bytes = pages::encode_index(number, checkpoint, &entries, &part_crcs);
    writes.push(page_write(PageKind::Index, number, place, bytes));
}
