//! The chunks around a place in a file, for placement that keeps them together (docs/internals/placement.md, "Stretches").

use crate::state::State;
use shards::mutant::{Mutant, on};
use std::ops::RangeInclusive;
use wire::property::KEEP_TOGETHER;
use wire::{ChunkId, CsId, FileId, Role};

/// Related clones on each side of a chunk, and files that share it, among which another disk is looked for.
const REACH: usize = 16;

/// The `keep-together` that holds for a file, or for the new files of a directory. `None` if nobody has set one.
pub fn stretch_bytes(state: &State, file: FileId) -> Option<u64> {
    state.namespace().inherited(file, KEEP_TOGETHER).and_then(|bytes| bytes.parse().ok())
}

/// Up to `reach` chunks of a file on each side of `index`, from both sides in turn, the nearest first.
pub fn neighbours_within(
    state: &State,
    file: FileId,
    index: u32,
    within: RangeInclusive<u32>,
    reach: usize,
) -> impl Iterator<Item = ChunkId> {
    let sides = state.namespace().runs_of(file).map(|runs| {
        let mut before = runs.before(index);
        let mut after = runs.range(index, u32::MAX).filter(move |(at, _)| *at != index);
        (0..reach).flat_map(move |_| [before.next(), after.next()]).flatten()
    });
    sides.into_iter().flatten().filter(move |(at, _)| within.contains(at)).map(|(_, chunk)| chunk)
}

/// The servers that have a chunk in sync or are getting it, the primary first.
pub fn holders_of(state: &State, chunk: ChunkId) -> impl Iterator<Item = CsId> {
    let replicas = state.chunks().get(chunk).into_iter().flat_map(|record| record.replicas.iter());
    replicas.filter(|(_, role)| *role != Role::Stale).map(|(cs, _)| cs)
}

/// Whether a file's chunk has nothing in common with another disk, as far as a bounded search shows. Snapshots don't count.
pub fn is_own_chunk(state: &State, file: FileId, chunk: ChunkId) -> bool {
    let families = state.chunks().families();
    let related_clones = families.related_clones(chunk).into_iter().flat_map(|side| side.take(REACH));
    let all = [chunk].into_iter().chain(families.of(chunk)).chain(related_clones);
    let mut files = all.flat_map(|member| state.chunks().each_file_of(member).take(REACH));
    files.all(|other| other == file || state.snapshots().is_frozen(other)) || on(Mutant::ClonesFollowTemplate)
}
