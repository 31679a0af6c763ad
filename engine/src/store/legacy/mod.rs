//! Map pages as releases before 0.9 have written them: *in their slots*. The pair of such a page in `maps` has its own
//! [`map_number`], `index` says which of the two places is valid, and `checksums` has its CRC (map_crcs.rs).
//!
//! They are read, but never written: a page moves to the pool before a checkpoint saves it or a fork shares it, and the
//! others follow in the background (migration.rs). One checkpoint commits the page's link together with the index page
//! that no longer names it, so a crash leaves it in exactly one of the two.

mod map_crcs;
mod migration;

use super::chunks::Chunks;
use super::pages::checksums::{CRCS_PER_PAGE, PageCrc, Part};
use super::pages::{CheckpointId, INDEX_ENTRIES, IndexEntry, PageKind, map_number};
use super::{bits, sharing};
use crate::handle::ChunkHandle;
pub(super) use map_crcs::CrcLoader;
pub(super) use migration::Migration;
use shards::Buf;

/// Whether a store of an old release lacks this file. A lost `checksums` is rebuilt, and the root reveals the loss of the
/// others.
pub(super) fn may_lack(kind: PageKind) -> bool {
    !matches!(kind, PageKind::Index | PageKind::Map | PageKind::Units | PageKind::Shares)
}

/// Moves those pages in the mask to the pool that are in their slots. They must be in memory. Each keeps its pair, its
/// block and its deltas, so `maps` needs no write and no space.
#[inline]
pub(super) fn adopt(chunks: &mut Chunks, handle: ChunkHandle, pages: u128) {
    bits(chunks[handle].in_slot & pages).for_each(|number| adopt_page(chunks, handle, number));
}

#[cold]
fn adopt_page(chunks: &mut Chunks, handle: ChunkHandle, number: u32) {
    let (chunk, _, pool) = chunks.with_storage(handle);
    let page = chunk.pages.get(number).expect("a page is loaded before it is adopted");
    let place = (chunk.places >> number & 1) as u8;
    // A page that must be written whole has forgotten its version.
    let version = (page.written.0 as u32).max(1);
    let crc = chunk.map_crcs.get(number);
    pool.adopt(map_number(chunk.slot, number), place, crc, version, page.extent_counts());
    leave_slot(chunks, handle, number);
}

/// Like [`adopt`], but the next checkpoint saves the page as a new one, in the first free pair.
fn renew(chunks: &mut Chunks, handle: ChunkHandle, number: u32) {
    sharing::forget_page(chunks, handle, number);
    let (chunk, _) = chunks.change(handle);
    chunk.rewrite_page(number);
    chunk.pages.get_mut(number).expect("a page is loaded before it is renewed").mark_all_changed();
}

/// Forgets a page that is in its slot, and its deltas.
pub(super) fn forget(chunks: &mut Chunks, handle: ChunkHandle, number: u32) {
    let pair = map_number(chunks[handle].slot, number);
    chunks.deltas.forget_map_page(pair);
    chunks.pool.release_in_slot(pair);
    leave_slot(chunks, handle, number);
}

fn leave_slot(chunks: &mut Chunks, handle: ChunkHandle, number: u32) {
    let chunk = chunks.held(handle);
    chunk.in_slot &= !(1 << number);
    if chunk.in_slot == 0 {
        (chunk.places, chunk.map_crcs) = Default::default();
    }
    let index_page = chunk.slot / INDEX_ENTRIES;
    chunks.index.pages.touch(index_page);
}

/// The pages of `checksums` for an index page with these entries, with their numbers. An index page that release 0.1
/// has left without any gets none: its map pages get their CRCs in the pool.
pub(super) fn encode_checksums(
    chunks: &Chunks,
    index_page: u64,
    entries: &[Option<IndexEntry>],
    checkpoint: CheckpointId,
) -> Vec<(u64, Buf)> {
    if chunks.index.without_checksums.contains(&index_page) {
        return Vec::new();
    }
    let crcs = entries
        .iter()
        .flatten()
        .flat_map(|entry| bits(entry.pages).map(|page| chunks[entry.chunk].map_crcs.get(page)));
    let crcs: Vec<PageCrc> = crcs.collect();
    let encode = |(part, crcs)| {
        let part = Part { index_page, part };
        (part.number(), part.encode(checkpoint, crcs))
    };
    crcs.chunks(CRCS_PER_PAGE).enumerate().map(encode).collect()
}
