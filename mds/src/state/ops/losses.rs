//! Records the blocks that no replica holds any more (docs/internals/damage.md).

use super::Tables;
use crate::state::answer::Effect;
use crate::state::chunks::Chunks;
use crate::state::cluster::Cluster;
use crate::state::namespace::Namespace;
use crate::state::queries::chunk_view;
use crate::state::snapshots::Snapshots;
use wire::cs_api::MAX_LOST_RANGES;
use wire::mds_api::Severity;
use wire::{ChunkId, CsId, Epoch};

pub(in crate::state) fn lose_blocks(
    tables: &mut Tables,
    now: u64,
    cs: CsId,
    chunk: ChunkId,
    first_block: u32,
    blocks: u32,
) {
    if tables.chunks.contains(chunk) && tables.chunks.losses_mut().add(chunk, first_block, blocks) {
        let message =
            gone_text(tables.namespace, tables.chunks, tables.snapshots, cs, chunk, first_block, blocks);
        tables.cluster.log(now, "CS", Severity::Err, message, tables.effects);
    }
}

/// Replaces the record of a chunk's lost blocks, if the chunk is still at this epoch.
pub(in crate::state) fn replace_lost(
    chunks: &mut Chunks,
    cluster: &mut Cluster,
    now: u64,
    chunk: ChunkId,
    epoch: Epoch,
    lost: &[(u32, u32)],
    effects: &mut Vec<Effect>,
) {
    if chunks.get(chunk).is_none_or(|record| record.epoch != epoch) {
        return;
    }
    if lost.is_empty() && chunks.losses().of(chunk).next().is_some() {
        cluster.log(
            now,
            "CS",
            Severity::Info,
            format!("The lost blocks of chunk {chunk} were all written again"),
            effects,
        );
    }
    chunks.losses_mut().replace(chunk, &lost[..lost.len().min(MAX_LOST_RANGES)]);
}

fn gone_text(
    namespace: &Namespace,
    chunks: &Chunks,
    snapshots: &Snapshots,
    cs: CsId,
    chunk: ChunkId,
    first_block: u32,
    blocks: u32,
) -> String {
    let view = chunk_view(namespace, chunks, snapshots, chunk);
    let place = view.and_then(|v| Some((namespace.attr(v.file).ok()?, v)));
    let where_in_file = place.map_or_else(String::new, |(attr, view)| {
        let block_bytes = wire::BLOCK_BYTES as u64;
        let start =
            u64::from(view.index) * u64::from(attr.chunk_bytes) + u64::from(first_block) * block_bytes;
        let end = start + u64::from(blocks) * block_bytes;
        let sharers = match chunks.file_count(chunk) {
            0..=1 => String::new(),
            files => format!("; 'pstorage explain {chunk}' names all {files} files that share them"),
        };
        format!(" ({}, bytes {start} to {end}{sharers})", namespace.path_of(view.file))
    });
    format!(
        "{blocks} blocks of chunk {chunk} from {first_block} on{where_in_file} are gone: they are damaged on CS#{cs}, \
             and no other replica is in sync. Reading them fails until they are written anew; restore them from a backup"
    )
}
