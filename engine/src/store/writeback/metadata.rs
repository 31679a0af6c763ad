//! Encodes the changed metadata pages for a checkpoint, children first, so that each parent can vouch for them.

use super::FileWrite;
use crate::cache::Version;
use crate::store::chunks::Chunks;
use crate::store::pages::checksums::{CRCS_PER_PAGE, PageCrc, Part, PartCrcs};
use crate::store::pages::root::Root;
use crate::store::pages::{self, CheckpointId, INDEX_ENTRIES, PageKind};
use crate::store::{MAX_BLOCKS, PAGE_BLOCKS, Parts, bits};
use shards::Buf;
use smallvec::smallvec;
use wire::ChunkId;

/// Returns the writes, and the root that names their pages. Memory counts these pages as written from here on.
pub fn encode(parts: &mut Parts, checkpoint: CheckpointId) -> (Vec<FileWrite>, Root) {
    let mut writes = Vec::new();
    for id in parts.chunks.take_dirty() {
        encode_maps(parts, id, checkpoint, &mut writes);
    }
    let Parts { chunks, space, .. } = parts;
    chunks.index.clear_dead_slots();
    for (number, place) in chunks.index.pages.take_changed(PageKind::Index, checkpoint) {
        encode_index(chunks, number, place, checkpoint, &mut writes);
    }
    for (number, place, bytes) in space.extents.changed_pages(checkpoint) {
        writes.push(page_write(PageKind::Units, number, place, bytes));
    }
    for (number, place, bytes) in space.shares.changed_pages(checkpoint) {
        writes.push(page_write(PageKind::Shares, number, place, bytes));
    }
    let root = Root {
        committed: checkpoint,
        begun: CheckpointId(checkpoint.0 + 1),
        index_pages: chunks.index.pages.written.len() as u32,
        units_pages: space.extents.pages.written.len() as u32,
        sum: chunks.index.pages.sum ^ space.extents.pages.sum ^ space.shares.pages.sum,
        highest_deleted: chunks.highest_deleted,
    };
    (writes, root)
}

fn page_write(kind: PageKind, number: u64, place: u8, bytes: Buf) -> FileWrite {
    FileWrite { file: kind.into(), offset: pages::offset(number, place), buffers: smallvec![bytes] }
}

/// Encodes the changed map pages of a chunk, and marks its index page if that changes.
fn encode_maps(parts: &mut Parts, id: ChunkId, checkpoint: CheckpointId, writes: &mut Vec<FileWrite>) {
    let (chunk, backlog) = parts.chunks.with_backlog(id);
    for number in bits(std::mem::take(&mut chunk.dirty)) {
        chunk.index_dirty = true;
        let page = chunk.pages.get_mut(number).expect("changed pages are in memory");
        if page.is_empty() {
            chunk.drop_page(number);
            chunk.exists &= !(1 << number);
            continue;
        }
        if let Some(cache) = &mut parts.disk.cache {
            let before = Version { chunk: id, round: page.checkpoint.0 };
            page.extents().for_each(|extent| cache.page_written(extent, before, checkpoint.0));
        }
        let is_first = std::mem::replace(&mut page.checkpoint, checkpoint) == CheckpointId(0);
        chunk.places ^= 1 << number;
        let in_file = pages::map_number(chunk.slot, number);
        let bytes = page.encode(id, in_file, checkpoint);
        chunk.map_crcs.set(number, PageCrc::of(&bytes));
        let mut write = page_write(PageKind::Map, in_file, (chunk.places >> number & 1) as u8, bytes.clone());
        if is_first && !page.is_of_clone {
            // Both places: an overwrite must find space for its map page when the file system is full. A write to a
            // shared extent is refused long before that.
            write.offset = pages::offset(in_file, 0);
            write.buffers.push(bytes);
        }
        writes.push(write);
        if !std::mem::replace(&mut page.listed, true) {
            parts.pages.list((id, number));
        }
    }
    let awaited =
        chunk.overlay.numbers(0..MAX_BLOCKS).fold(0, |mask, block| mask | 1 << (block / PAGE_BLOCKS));
    chunk.set_awaited(awaited, backlog);
    if std::mem::take(&mut chunk.index_dirty) {
        let page = chunk.slot / INDEX_ENTRIES;
        parts.chunks.index.pages.touch(page);
    }
    if awaited != 0 {
        parts.chunks.change(id);
    }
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
