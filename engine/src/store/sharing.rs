//! Chunks that share map pages (pages/pool/). A shared page counts as one reference to each of its extents, whatever the
//! number of its sharers. So a fork changes no count, and needs no page in memory.
//!
//! Invariants:
//! - a chunk calls [`own`] before it changes a page. The counts of the page's extents are exact for it from then on;
//! - a page in memory knows whether it is shared ([`super::pages::MapPage::is_shared`]).

use super::chunks::{Chunk, Chunks};
use super::pages::cache::{PageCache, PageId};
use super::pages::{Place, map_number};
use super::space::Space;
use super::{bits, has_bit, legacy};
use crate::handle::ChunkHandle;
use shards::mutant::{Mutant, on};
use wire::ChunkId;

/// Gives a chunk its own copy of those pages in the mask that are in memory and shared.
#[inline]
pub(super) fn own(chunks: &mut Chunks, space: &mut Space, handle: ChunkHandle, pages: u128) {
    for number in bits(pages) {
        if chunks[handle].pages.get(number).is_some_and(|page| page.is_shared) {
            copy(chunks, space, handle, number);
        }
    }
}

#[cold]
fn copy(chunks: &mut Chunks, space: &mut Space, handle: ChunkHandle, number: u32) {
    let map_page = map_number(chunks[handle].slot, number);
    let (shared, _) = chunks.pool.find(map_page).expect("a shared page is pooled");
    let remaining = chunks.pool.copy(map_page);
    note_sharing(chunks, remaining);
    chunks.change(handle).0.dirty |= 1 << number;
    let (chunk, deltas, _) = chunks.with_storage(handle);
    let page = chunk.pages.get_mut(number).expect("the page is in memory");
    page.is_shared = false;
    if !on(Mutant::CopyLacksDeltas) {
        deltas.logged_words(shared.0.into()).for_each(|word| page.mark_changed(word.into()));
    }
    if !on(Mutant::CopyCountsNothing) {
        page.places().for_each(|(_, place)| space.share(place));
    }
}

/// Tells a page that is in memory whether it is shared now.
fn note_sharing(chunks: &mut Chunks, number: u64) {
    let is_shared = chunks.pool.is_shared(number);
    let (id, page) = chunks.page_at(number).expect("only pages that exist have links");
    if let Some(page) = chunks.held(id).pages.get_mut(page) {
        page.is_shared = is_shared;
    }
}

/// Makes the chunk `to` a sharer of all pages of `from`, which has no unsaved changes.
pub(super) fn share_all(chunks: &mut Chunks, cache: &mut PageCache, from: ChunkId, to: ChunkId) {
    let original = chunks[from].handle();
    let fork = chunks[to].handle();
    assert_eq!(chunks[original].dirty, 0, "chunk {from} is shared with unsaved changes");
    assert_eq!(chunks[fork].exists, 0, "clone {to} has map pages of its own");
    legacy::adopt(chunks, original, u128::MAX);
    let Chunk { exists, partial, .. } = chunks[original];
    for number in bits(exists) {
        chunks.pool.share(map_number(original.slot, number), map_number(fork.slot, number));
    }
    // The original of a single fork is a snapshot, which is rarely read. That of several is a template.
    let was_forked = std::mem::replace(&mut chunks.held(original).was_forked, true);
    let is_template = was_forked || chunks.pending.clones_of(from).any(|clone| clone != to);
    for number in bits(chunks[original].pages.mask()) {
        let chunk = chunks.held(original);
        chunk.pages.get_mut(number).expect("the mask has it").is_shared = true;
        let page = match is_template || chunk.needs_page(number) {
            true => Box::new(chunk.pages.get(number).expect("the mask has it").clone()),
            false => {
                cache.note_dropped();
                chunk.drop_page(number)
            }
        };
        chunks.held(fork).pages.insert(number, page);
        cache.list((to, number));
    }
    chunks.changes.note_chunk(to);
    // The fork inherits the master's measurement of its original.
    if chunks[original].may_be_trimmed() {
        chunks.changes.note_trimmed(to);
    }
    let (chunk, _) = chunks.change(fork);
    (chunk.exists, chunk.partial, chunk.index_dirty) = (exists, partial, true);
}

/// The number of extents that sharing saves.
#[inline]
pub(super) fn shared_extents(chunks: &Chunks, space: &Space) -> u64 {
    space.shares.total() + chunks.pool.shared_extents()
}

/// The other chunks that share a page.
pub(super) fn other_sharers(chunks: &Chunks, (id, number): PageId) -> impl Iterator<Item = ChunkId> {
    let others = chunks.pool.links.other_sharers(map_number(chunks[id].slot, number));
    others.map(|other| chunks.page_at(other).expect("only pages that exist have links").0)
}

/// Forgets where a page of a chunk is stored, and its deltas. Other sharers keep both.
pub(super) fn forget_page(chunks: &mut Chunks, handle: ChunkHandle, number: u32) {
    if has_bit(chunks[handle].in_slot, number) {
        return legacy::forget(chunks, handle, number);
    }
    let (chunk, deltas, pool) = chunks.with_storage(handle);
    let map_page = map_number(chunk.slot, number);
    let Some((pair, _)) = pool.find(map_page) else { return };
    match pool.unlink(map_page) {
        Some(remaining) => note_sharing(chunks, remaining),
        None => deltas.forget_map_page(pair.0.into()),
    }
}

/// Removes a chunk whose pages are in memory, according to a durable record. Returns it, and the places that it alone named.
pub(super) fn delete(chunks: &mut Chunks, space: &mut Space, id: ChunkId) -> Option<(Chunk, Vec<Place>)> {
    let Some(handle) = chunks.get(id).map(Chunk::handle) else {
        chunks.highest_deleted = chunks.highest_deleted.max(id);
        return None;
    };
    let mut dropped = Vec::new();
    for (_, page) in chunks[handle].pages.iter() {
        match page.is_shared {
            // A leak scan may have passed the other sharers before they had the page.
            true => page.extents().for_each(|extent| space.extents.clear(extent)),
            false => dropped.extend(page.places().map(|(_, place)| place)),
        }
    }
    bits(chunks[handle].exists).for_each(|number| forget_page(chunks, handle, number));
    Some((chunks.delete(id), dropped))
}
