//! The relatives of a chunk, and the servers that hold them (docs/internals/clones.md, "Repair").

use crate::state::answer::Refusal;
use crate::state::chunks::ChunkRecord;
use crate::state::namespace::Body;
use crate::state::{ChunkView, State};
use wire::mds_api::{ChunkLineage, SnapshotReply};
use wire::{ChunkId, CsId, FileId, Role, shard_of};

/// Relatives that are looked at on each side of a chunk.
const REACH: usize = 128;
/// Chunks in one answer about a file's lineage.
const LINEAGE_AT_ONCE: usize = 1024;
/// Relatives on each side that a backfill takes extents from.
const LENDERS: usize = 3;
/// Relatives on each side for which a moved replica stays, even if they have another lender.
pub const NEIGHBOURS: usize = 2;
/// Lenders on each side that repair looks at when a copy ends. Its scan finds any others.
const KEPT_LENDERS: usize = 8;

pub(super) fn lineage(state: &State, file: FileId, first: u32) -> Result<SnapshotReply, Refusal> {
    let Body::File { chunks, .. } = &state.namespace().inode(file)?.body else {
        return Ok(SnapshotReply::Lineage { chunks: Vec::new(), next: None });
    };
    let describe = |(index, chunk): (u32, ChunkId)| {
        // Between a fork and its original there are only younger chunks.
        let [before, _] = state.chunks().families().relatives(chunk);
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

/// Whether all relatives of a chunk are known.
pub fn knows_relatives(state: &State, chunk: ChunkId) -> bool {
    chunk >= state.chunks().families().listed_from()
}

/// The servers that hold near relatives of a chunk in the shard that the chunk would be in, those of the nearest
/// first. With repetitions. Only relatives that the primary has too can lend their extents.
pub fn homes_of_relatives(state: &State, chunk: ChunkId, primary: CsId) -> impl Iterator<Item = CsId> {
    let [mut before, mut after] = state.chunks().families().relatives(chunk);
    let pairs = (0..REACH).map(move |_| [before.next(), after.next()]).take_while(|pair| *pair != [None; 2]);
    pairs.flatten().flatten().filter(move |relative| state.chunks().is_on(primary, *relative)).flat_map(
        move |relative| {
            let replicas = state.chunks().get(relative).into_iter().flat_map(|record| record.replicas.iter());
            replicas.map(|(cs, _)| cs).filter(move |cs| is_same_shard(state, *cs, chunk, relative))
        },
    )
}

fn is_same_shard(state: &State, cs: CsId, one: ChunkId, other: ChunkId) -> bool {
    state
        .cluster()
        .cs(cs)
        .is_some_and(|record| shard_of(one, record.shards) == shard_of(other, record.shards))
}

/// The nearest relatives that both servers hold in the shard of the chunk, and the first of the family.
pub fn lenders(state: &State, chunk: ChunkId, primary: CsId, learner: CsId) -> Vec<ChunkId> {
    let is_on_both = |relative: &ChunkId| {
        let holds = |record: &ChunkRecord, wanted: CsId| {
            // A stale replica may lack nothing, which its watermark shows.
            record.replicas.iter().any(|(cs, role)| cs == wanted && role != Role::Learner)
                && is_same_shard(state, wanted, chunk, *relative)
        };
        state.chunks().get(*relative).is_some_and(|record| holds(record, primary) && holds(record, learner))
    };
    let sides = state.chunks().families().relatives(chunk).into_iter();
    let mut lenders: Vec<ChunkId> =
        sides.flat_map(|side| side.take(REACH).filter(is_on_both).take(LENDERS)).collect();
    let first =
        state.chunks().families().of(chunk).filter(|first| *first != chunk && !lenders.contains(first));
    lenders.extend(first.filter(is_on_both));
    lenders
}

/// The relatives led by `cs` whose copies may take extents from this chunk. Beyond its neighbours, the search ends when
/// each server of the chunk has a nearer lender. `moves_on`: the chunk gets further servers, which are not known yet.
pub fn borrowers(state: &State, view: &ChunkView, cs: CsId, moves_on: bool) -> Vec<ChunkId> {
    let chunks = state.chunks();
    let mut borrowers = Vec::new();
    for side in chunks.families().relatives(view.chunk) {
        let mut without_lender: Vec<CsId> = view.in_sync().collect();
        for (distance, relative) in side.take(REACH).enumerate() {
            if distance >= NEIGHBOURS && without_lender.is_empty() && !moves_on {
                break;
            }
            if chunks.is_on(cs, relative) {
                without_lender.retain(|server| !chunks.is_on(*server, relative));
                let first = chunks.get(relative).and_then(|record| record.replicas.iter().next());
                borrowers.extend((first == Some((cs, Role::InSync))).then_some(relative));
            }
        }
    }
    borrowers
}

/// The nearest relatives that may have stayed on an old server to lend extents to this chunk.
pub fn kept_lenders(state: &State, chunk: ChunkId) -> impl Iterator<Item = ChunkId> + '_ {
    // Each relative's own policy would cost a walk over its files.
    let normal = state.chunk(chunk).map_or(0, |view| usize::from(view.policy.normal));
    let has_surplus = move |relative: &ChunkId| {
        state.chunks().get(*relative).is_some_and(|record| record.replicas.iter().count() > normal)
    };
    let sides = state.chunks().families().relatives(chunk).into_iter();
    sides.flat_map(move |side| side.take(REACH).filter(has_surplus).take(KEPT_LENDERS))
}
