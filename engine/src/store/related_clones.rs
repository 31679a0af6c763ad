//! What related chunks have in common: lists the extents that they share, and lets a chunk take extents of its related clones
//! (docs/internals/clones.md).
//!
//! Equal checksums never count as equal contents. Two extents are the same if both map pages name one place, with the
//! same holes and no small write waiting. An extent of a related clone is that of its watermark if its tail does not touch it.
//!
//! Extents are taken in a checkpoint, without a record, as a clone is created (clone.rs). Only the chunk that takes them
//! is locked, so each extent of a related clone is checked at that moment. A map page that is not in memory shares nothing.
//! A related clone may be written meanwhile: a [`Watch`] tells which extents are still as they were when the offer came.

use super::chunks::{Chunk, Chunks, Watch, blocks_of};
use super::pages::Place;
use super::pages::cache::PageId;
use super::writeback::Scope;
use super::{
    EXTENT_BLOCKS, EXTENT_BYTES, LOST, MAX_PAGES, PAGE_BLOCKS, PAGE_EXTENTS, Parts, StoreError, WriteVersion,
    bits, sharing,
};
use crate::ranges::{merged, overlaps};
use shards::mutant::{Mutant, on};
use wire::extents::{Extent, Listing, MAX_EXTENTS, Version};
use wire::{BlockCrc, ChunkId, Sequence};

const _: () = assert!(wire::extents::EXTENT_BYTES == EXTENT_BYTES);
const _: () = assert!(MAX_EXTENTS == (MAX_PAGES * PAGE_EXTENTS) as usize);

type Crcs = [BlockCrc; EXTENT_BLOCKS as usize];

/// The map pages of a chunk and its related clones that must be read.
pub(super) fn missing_pages(chunks: &mut Chunks, chunk: ChunkId, related_clones: &[Version]) -> Vec<PageId> {
    let mut missing = Vec::new();
    for id in related_clones.iter().map(|related| related.chunk).chain([chunk]) {
        let pages = chunks.get_mut(id).map_or(0, |chunk| chunk.missing_pages(&(0..super::MAX_BLOCKS)));
        missing.extend(bits(pages).map(|number| (id, number)));
    }
    missing
}

/// `None` if the map page is not in memory.
fn crcs_of(chunk: &Chunk, nth: u32) -> Option<Crcs> {
    let first = nth * EXTENT_BLOCKS;
    // One search of each table for the whole extent: a listing of an image asks for millions of blocks.
    let mut crcs = match chunk.pages.get(nth / PAGE_EXTENTS) {
        Some(page) => std::array::from_fn(|n| page.crc(first % PAGE_BLOCKS + n as u32)),
        None if chunk.is_on_disk_only(nth / PAGE_EXTENTS) => return None,
        None => [BlockCrc::HOLE; EXTENT_BLOCKS as usize],
    };
    for (block, newer) in chunk.overlay.range(blocks_of(nth)) {
        crcs[(block - first) as usize] = newer.crc;
    }
    Some(crcs)
}

/// The place and checksums of an extent whose contents are all in that place, and none of them known to be lost.
fn at_rest(chunk: &Chunk, nth: u32) -> Option<(Place, Crcs)> {
    let crcs = crcs_of(chunk, nth)?;
    Some((place_at_rest(chunk, nth, &crcs)?, crcs))
}

fn place_at_rest(chunk: &Chunk, nth: u32, crcs: &Crcs) -> Option<Place> {
    let is_whole = crcs.iter().all(|crc| *crc != LOST && *crc != BlockCrc::GONE);
    chunk.place(nth).filter(|_| is_whole && !chunk.overlay.has_any(blocks_of(nth)))
}

/// Like [`at_rest`], if these are the contents as of the chunk's watermark.
fn committed(chunk: &Chunk, nth: u32) -> Option<(Place, Crcs)> {
    let is_in_tail = || chunk.info.tail.iter().any(|write| overlaps(&write.blocks(), &blocks_of(nth)));
    at_rest(chunk, nth).filter(|_| !chunk.info.is_torn() && !is_in_tail())
}

/// Lists the extents of a chunk, and marks those that it shares with the related clones.
pub(super) fn list(parts: &Parts, id: ChunkId, mut related_clones: Vec<Version>) -> Listing {
    let chunk = &parts.chunks[id];
    let others: Vec<Option<&Chunk>> =
        related_clones.iter().map(|related| parts.chunks.get(related.chunk)).collect();
    let describe = |nth: u32| {
        let Some(crcs) = crcs_of(chunk, nth) else { return Extent { blocks: u16::MAX, ..Extent::default() } };
        let extent = Extent::of(&crcs);
        let Some(place) = place_at_rest(chunk, nth, &crcs) else {
            return Extent { digest: 0, ..extent };
        };
        let is_same = |other: &Option<&Chunk>| {
            other.and_then(|other| committed(other, nth)).is_some_and(|(theirs, their_crcs)| {
                their_crcs == crcs && (theirs.extent == place.extent || on(Mutant::TrustEqualChecksums))
            })
        };
        let same_as = others.iter().rev().fold(0, |mask, other| mask << 1 | u8::from(is_same(other)));
        let is_shared = chunk.shares_page_of(nth) || parts.space.owners(place.extent) > 1;
        Extent { same_as, is_shared, ..extent }
    };
    let mut extents = Vec::new();
    for number in bits(chunk.exists | chunk.awaited) {
        extents.resize((number * PAGE_EXTENTS) as usize, Extent::default());
        extents.extend((number * PAGE_EXTENTS..(number + 1) * PAGE_EXTENTS).map(describe));
    }
    // A client learns nothing of a chunk that is no related clone.
    let shared_with = extents.iter().fold(0, |mask, extent| mask | extent.same_as);
    for (n, (related, other)) in related_clones.iter_mut().zip(others).enumerate() {
        related.sequence =
            other.filter(|_| shared_with >> n & 1 == 1).map_or(Sequence(0), |o| o.info.committed);
    }
    Listing { version: Version { chunk: id, sequence: chunk.info.last_sequence }, related_clones, extents }
}

/// Watches the related clones of an offer to the chunk `id`, until [`take`].
pub(super) fn watch(chunks: &mut Chunks, id: ChunkId, offer: &Listing) {
    let sources = offer.related_clones.iter().filter_map(|related| chunks.get(related.chunk));
    let watches = sources.filter(|_| chunks[id].born).filter_map(|source| Watch::begin(id, source)).collect();
    chunks.watches.add(watches);
}

/// Whether an extent that the offer marks for `related` had the offered contents at the watermark `committed` too. What a
/// younger chunk shares with the chunk `id`, it has had since it was forked, unless a thaw has joined the two later. An
/// older one may have got it just before.
fn is_offered_at(
    parts: &Parts,
    committed: Sequence,
    related: Version,
    id: ChunkId,
    offered: &Extent,
) -> bool {
    let was_never_coded =
        |id| parts.chunks.get(id).is_some_and(|chunk: &Chunk| !chunk.info.epoch.may_have_base());
    let is_from_fork =
        || related.chunk > id && offered.is_shared && [id, related.chunk].into_iter().all(was_never_coded);
    committed == related.sequence
        || committed < related.sequence && is_from_fork()
        || on(Mutant::ShareFromAnyVersion)
}

/// An extent of a related clone that has provably the contents which the offer to the chunk `id` means, and that may be shared
/// in a checkpoint of this scope: no record that a replay would apply touches it.
fn shareable(
    parts: &Parts,
    (id, related): (ChunkId, Version),
    nth: u32,
    offered: &Extent,
    scope: &Scope,
) -> Option<(Place, Crcs)> {
    let source = parts.chunks.get(related.chunk)?;
    let is_proven = |committed, written_before| {
        is_offered_at(parts, committed, related, id, offered) && written_before <= scope.cut_of(related.chunk)
    };
    let watch = parts.chunks.watches.get(id, related.chunk).filter(|watch| watch.is_untouched(nth));
    let is_same = is_proven(source.info.committed, source.written_before)
        || watch.is_some_and(|watch| is_proven(watch.committed, watch.written_before));
    // A write in progress was admitted as one that needs no new extent.
    let is_written = source.locks.has_write(&blocks_of(nth));
    let (place, crcs) = committed(source, nth).filter(|_| is_same && !is_written)?;
    if on(Mutant::ShareOnlyFromIdleSource)
        && (source.info.committed != related.sequence
            || source.written_before > scope.cut_of(related.chunk)
            || source.locks.has_no_op && nth == 0)
    {
        return None;
    }
    let can_share = place.extents().all(|extent| parts.space.shares.can_add(extent));
    let Extent { blocks, digest, .. } = Extent::of(&crcs);
    ((blocks, digest) == (offered.blocks, offered.digest) && can_share).then_some((place, crcs))
}

/// Makes the chunk `id` name the offered extents of its related clones. Leaves only those marked in the offer that it took.
pub(super) fn take(
    parts: &mut Parts,
    id: ChunkId,
    version: &WriteVersion,
    offer: &mut Listing,
    scope: &Scope,
) -> Result<(), StoreError> {
    let mut taken = Vec::new();
    for (nth, offered) in (0..).zip(&mut offer.extents) {
        let (marked, number) = (std::mem::take(&mut offered.same_as), nth / PAGE_EXTENTS);
        let share_from = |n: u32| {
            Some((n, shareable(parts, (id, *offer.related_clones.get(n as usize)?), nth, offered, scope)?))
        };
        let found =
            bits(marked.into()).find_map(share_from).filter(|_| !parts.chunks[id].is_on_disk_only(number));
        let Some((n, (place, crcs))) = found else { continue };
        offered.same_as = 1 << n;
        taken.push(blocks_of(nth));
        sharing::own(parts.chunks, parts.space, id.into(), 1 << number);
        let (chunk, backlog) = parts.chunks.change(id);

        let before = chunk.replace_extent(nth, place, &crcs, backlog);
        if before != Some(place) {
            parts.space.share(place);
            // A leak scan may have passed this chunk, and never see the related clone's page.
            place.extents().for_each(|extent| parts.space.extents.clear(extent));
            before.map(|place| parts.space.vacate_place(parts.disk, place)).transpose()?;
        }
    }
    parts.chunks.watches.end(id);
    for blocks in merged(taken) {
        parts.chunks.watches.note(id, &blocks);
        let (chunk, _) = parts.chunks.change(id);
        chunk.note_version(version, Sequence(0));
        chunk.add_to_tail(version.sequence, &blocks);
    }
    Ok(())
}
