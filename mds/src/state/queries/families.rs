//! The related clones of a chunk, and the servers that hold them (docs/internals/clones.md, "Repair").

use crate::state::answer::Refusal;
use crate::state::chunks::ChunkRecord;
use crate::state::namespace::Body;
use crate::state::{ChunkView, State};
use wire::mds_api::{ChunkLineage, SnapshotReply};
use wire::{ChunkId, CsId, FileId, Role, shard_of};

/// Related clones that are looked at on each side of a chunk.
const REACH: usize = 128;
/// Chunks in one answer about a file's lineage.
const LINEAGE_AT_ONCE: usize = 1024;
/// Related clones on each side that a backfill takes extents from.
const EXTENT_SOURCES: usize = 3;
/// Related clones on each side for which a moved replica stays, even if they have another extent source.
pub const NEIGHBOURS: usize = 2;
/// Extent sources on each side that repair looks at when a copy ends. Its scan finds any others.
const KEPT_EXTENT_SOURCES: usize = 8;

pub(super) fn lineage(state: &State, file: FileId, first: u32) -> Result<SnapshotReply, Refusal> {
    let Body::File { chunks, .. } = &state.namespace().inode(file)?.body else {
        return Ok(SnapshotReply::Lineage { chunks: Vec::new(), next: None });
    };
    let describe = |(index, chunk): (u32, ChunkId)| {
        // Between a fork and its original there are only younger chunks.
        let [before, _] = state.chunks().families().related_clones(chunk);
        let older = before.take(REACH).find(|c| *c < chunk);
        ChunkLineage {
            index,
            chunk,
            parent: older.unwrap_or(chunk),
            family: state.chunks().families().of(chunk).unwrap_or(chunk),
        }
    };
    let mut rest = chunks.range(first, u32::MAX - first);
    let chunks = rest.by_ref().take(LINEAGE_AT_ONCE).map(describe).collect();
    Ok(SnapshotReply::Lineage { chunks, next: rest.next().map(|(index, _)| index) })
}

/// Whether all related clones of a chunk are known.
pub fn knows_related_clones(state: &State, chunk: ChunkId) -> bool {
    chunk >= state.chunks().families().listed_from()
}

/// The servers that hold near related clones of a chunk in the shard that the chunk would be in, those of the nearest
/// first. With repetitions. Only related clones that the primary has too can share their extents.
pub fn homes_of_related_clones(state: &State, chunk: ChunkId, primary: CsId) -> impl Iterator<Item = CsId> {
    let [mut before, mut after] = state.chunks().families().related_clones(chunk);
    let pairs = (0..REACH).map(move |_| [before.next(), after.next()]).take_while(|pair| *pair != [None; 2]);
    pairs
        .flatten()
        .flatten()
        .filter(move |related_clone| state.chunks().is_on(primary, *related_clone))
        .flat_map(move |related_clone| {
            let replicas =
                state.chunks().get(related_clone).into_iter().flat_map(|record| record.replicas.iter());
            replicas.map(|(cs, _)| cs).filter(move |cs| is_same_shard(state, *cs, chunk, related_clone))
        })
}

fn is_same_shard(state: &State, cs: CsId, one: ChunkId, other: ChunkId) -> bool {
    state
        .cluster()
        .cs(cs)
        .is_some_and(|record| shard_of(one, record.shards) == shard_of(other, record.shards))
}

/// The nearest related clones that both servers hold in the shard of the chunk, and the first of the family.
pub fn extent_sources(state: &State, chunk: ChunkId, primary: CsId, learner: CsId) -> Vec<ChunkId> {
    let is_on_both = |related_clone: &ChunkId| {
        let holds = |record: &ChunkRecord, wanted: CsId| {
            // A stale replica may lack nothing, which its watermark shows.
            record.replicas.iter().any(|(cs, role)| cs == wanted && role != Role::Learner)
                && is_same_shard(state, wanted, chunk, *related_clone)
        };
        state
            .chunks()
            .get(*related_clone)
            .is_some_and(|record| holds(record, primary) && holds(record, learner))
    };
    let sides = state.chunks().families().related_clones(chunk).into_iter();
    let mut extent_sources: Vec<ChunkId> =
        sides.flat_map(|side| side.take(REACH).filter(is_on_both).take(EXTENT_SOURCES)).collect();
    let first = state
        .chunks()
        .families()
        .of(chunk)
        .filter(|first| *first != chunk && !extent_sources.contains(first));
    extent_sources.extend(first.filter(is_on_both));
    extent_sources
}

/// The related clones led by `cs` whose copies may take extents from this chunk. Beyond its neighbours, the search ends when
/// each server of the chunk has a nearer extent source. `moves_on`: the chunk gets further servers, which are not known yet.
pub fn extent_sharers(state: &State, view: &ChunkView, cs: CsId, moves_on: bool) -> Vec<ChunkId> {
    let chunks = state.chunks();
    let mut extent_sharers = Vec::new();
    for side in chunks.families().related_clones(view.chunk) {
        let mut without_extent_source: Vec<CsId> = view.in_sync().collect();
        for (distance, related_clone) in side.take(REACH).enumerate() {
            if distance >= NEIGHBOURS && without_extent_source.is_empty() && !moves_on {
                break;
            }
            if chunks.is_on(cs, related_clone) {
                without_extent_source.retain(|server| !chunks.is_on(*server, related_clone));
                let first = chunks.get(related_clone).and_then(|record| record.replicas.iter().next());
                extent_sharers.extend((first == Some((cs, Role::InSync))).then_some(related_clone));
            }
        }
    }
    extent_sharers
}

/// The nearest related clones that may have stayed on an old server to share extents with this chunk.
pub fn kept_extent_sources(state: &State, chunk: ChunkId) -> impl Iterator<Item = ChunkId> + '_ {
    // Each related clone's own policy would cost a walk over its files.
    let normal = state.chunk(chunk).map_or(0, |view| usize::from(view.policy.normal));
    let has_surplus = move |related_clone: &ChunkId| {
        state.chunks().get(*related_clone).is_some_and(|record| record.replicas.iter().count() > normal)
    };
    let sides = state.chunks().families().related_clones(chunk).into_iter();
    sides.flat_map(move |side| side.take(REACH).filter(has_surplus).take(KEPT_EXTENT_SOURCES))
}
