//! Deletes the files that nothing keeps any more.
//!
//! The chunks of a large file go in steps, after the file itself is gone for all who ask. A truncation goes in steps of the
//! same size ([`crate::master`]).
//!
//! Invariant: such an inode has no name and no lease, and stays only because its chunks name it.

use super::chunks::give_up_chunks;
use super::saved_attributes::save_at_deletion;
use crate::state::answer::Effect;
use crate::state::chunks::Chunks;
use crate::state::cluster::Cluster;
use crate::state::leases::Leases;
use crate::state::namespace::Namespace;
use crate::state::queries::start_of_step;
use crate::state::snapshots::Snapshots;
use wire::{ChunkId, Feature, FileId};

pub(super) fn drop_if_unused(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    leases: &mut Leases,
    snapshots: &mut Snapshots,
    cluster: &Cluster,
    file: FileId,
    effects: &mut Vec<Effect>,
) {
    let is_unused =
        namespace.get(file).is_some_and(|inode| !inode.is_named(file) && inode.leases().is_empty());
    if !is_unused || !leases.holdings().holders(file).is_empty() || namespace.trash().contains(file) {
        return;
    }
    leases.forget_file(file);
    if cluster.level().has(Feature::SteppedDeletions) && start_of_step(namespace, chunks, file).is_some() {
        return namespace.set_reclaiming(file, true);
    }
    save_at_deletion(namespace, snapshots, file);
    chunks.forget_policies(snapshots.frozen_of(file).chain([file]));
    chunks.note_disk_changed(snapshots.counterpart_of(file));
    snapshots.forget_inode(file);
    if let Some(runs) = namespace.remove(file) {
        let all: Vec<ChunkId> = runs.chunks().collect();
        give_up_chunks(namespace, chunks, snapshots, cluster, file, &all, effects);
    }
}

pub(super) fn reclaim_step(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    leases: &mut Leases,
    snapshots: &mut Snapshots,
    cluster: &Cluster,
    effects: &mut Vec<Effect>,
) {
    let Some(file) = namespace.next_to_reclaim() else { return };
    let first = start_of_step(namespace, chunks, file).unwrap_or(0);
    if let Some(runs) = namespace.runs_mut(file) {
        let last = runs.split_off(first);
        give_up_chunks(namespace, chunks, snapshots, cluster, file, &last, effects);
    }
    namespace.set_reclaiming(file, false);
    drop_if_unused(namespace, chunks, leases, snapshots, cluster, file, effects);
}
