//! Which files a recovery marks, and why. Pure functions of the state and of what the chunk servers have told;
//! docs/internals/recovery.md has the reasoning.

use crate::state::{ChunkView, Finding, State, queries};
use std::collections::{BTreeMap, BTreeSet};
use wire::mds_api::doubt;
use wire::{BLOCK_BYTES, ChunkId, FileId};

/// A file whose size is no multiple of this is no disk image, and is taken to end with its last byte that is not zero.
const SECTOR_BYTES: u64 = 512;

pub(super) fn finding(file: FileId, doubts: u8) -> Finding {
    Finding { file, doubts, size_bytes: 0 }
}

fn chunk_at(file: FileId, index: u32, state: &State) -> Option<ChunkId> {
    state.map(file, index, 1).ok()?.pop().map(|view| view.chunk)
}

/// Of these files, which get new chunks at these indexes, those for which it matters whether they were rolled back
/// first: one of their snapshots has another chunk at some other index.
pub(super) fn may_be_rolled_back(bound: &BTreeMap<FileId, BTreeSet<u32>>, state: &State) -> BTreeSet<FileId> {
    let mut found = BTreeSet::new();
    for (copy, file) in state.snapshots().frozen_files() {
        if let Some(indexes) = bound.get(&file).filter(|_| !found.contains(&file))
            && queries::differing_indexes(state, file, copy).any(|index| !indexes.contains(&index))
        {
            found.insert(file);
        }
    }
    found
}

/// A server holds an earlier chunk of this file that no file has. So there were snapshots or clones that the copy does not
/// know, and a rollback may have been among them.
pub(super) fn of_unknown_history(file: FileId, state: &State) -> Option<Finding> {
    (state.namespace().chunk_count_of(file) > 1 && !state.snapshots().is_frozen(file))
        .then(|| finding(file, doubt::MIXED))
}

/// No server holds the chunk.
pub(super) fn of_gone(view: &ChunkView, state: &State) -> Vec<Finding> {
    let reaches_it = |file: &FileId| {
        state
            .attr(*file)
            .is_ok_and(|attr| attr.size_bytes > u64::from(view.index) * u64::from(attr.chunk_bytes))
    };
    state
        .chunks()
        .files_of(view.chunk)
        .into_iter()
        .filter(reaches_it)
        .map(|file| finding(file, doubt::HOLLOW))
        .collect()
}

/// The chunk was written, so by then only one file had it, and no snapshot.
pub(super) fn of_written(view: &ChunkView, state: &State) -> Vec<Finding> {
    let (frozen, live): (Vec<FileId>, Vec<FileId>) =
        state.chunks().files_of(view.chunk).into_iter().partition(|file| state.snapshots().is_frozen(*file));
    let overwritten = frozen.iter().chain(live.iter().filter(|_| live.len() > 1));
    let origins = frozen.iter().filter_map(|file| state.snapshots().origin_of(*file));
    // It has got the chunk back by a rollback, unless a clone has written it.
    let rolled_back =
        origins.filter(|file| live.is_empty() && chunk_at(*file, view.index, state) != Some(view.chunk));
    let overwritten = overwritten.map(|file| finding(*file, doubt::OVERWRITTEN));
    overwritten.chain(rolled_back.map(|file| finding(file, doubt::MIXED))).collect()
}

/// The only file that can have written the chunk, if the chunk reaches beyond its size.
pub(super) fn may_have_grown(view: &ChunkView, state: &State) -> Option<FileId> {
    let live: Vec<FileId> = state
        .chunks()
        .files_of(view.chunk)
        .into_iter()
        .filter(|file| !state.snapshots().is_frozen(*file))
        .collect();
    let [file] = live[..] else { return None };
    let attr = state.attr(file).ok()?;
    (attr.size_bytes < (u64::from(view.index) + 1) * u64::from(attr.chunk_bytes)).then_some(file)
}

pub(super) fn of_growth(file: FileId, index: u32, end_bytes: u32, state: &State) -> Option<Finding> {
    let attr = state.attr(file).ok()?;
    let in_chunk = end_bytes.min(attr.chunk_bytes);
    let end = u64::from(index) * u64::from(attr.chunk_bytes) + u64::from(in_chunk);
    let is_image = attr.size_bytes.is_multiple_of(SECTOR_BYTES);
    let size_bytes = if is_image { end.next_multiple_of(BLOCK_BYTES as u64) } else { end };
    (in_chunk > 0 && end > attr.size_bytes).then_some(Finding { file, doubts: doubt::GROWN, size_bytes })
}

/// Chunks without a file show that files are missing, and nothing shows where. A mirror must not delete its copies of them.
pub(super) fn of_missing_files(state: &State) -> Vec<Finding> {
    let sent = queries::mirrors(state)
        .into_iter()
        .filter(|(_, mirror)| mirror.role != wire::mds_api::MirrorRole::Copy);
    sent.map(|(directory, _)| finding(directory, doubt::INCOMPLETE)).collect()
}
