//! Whether the bases of a chunk are to be compressed.

use super::inherited::Inherited;
use crate::state::State;
use wire::coding::Compression;
use wire::property::COMPRESSION;
use wire::{ChunkId, FileId};

/// The compression of a chunk's next base. A file that shares the chunk and has `compression=none` prevents it, and one
/// without a value leaves the choice to the others.
pub fn compression_of_chunk(state: &State, chunk: ChunkId) -> Option<Compression> {
    let namespace = state.namespace();
    namespace.properties().files_from(COMPRESSION, FileId(0)).next()?;
    let values = Inherited::of(namespace, COMPRESSION);
    let value =
        |file| values.nearest(namespace.counted_upwards(state.snapshots().placed_like(namespace, file)));
    state
        .chunks()
        .each_file_of(chunk)
        .filter_map(value)
        .try_fold(None, |_, value| value.parse().ok().map(Some))?
}
