//! Deletes the files that nothing keeps any more.
//!
//! The chunks of a large file go in steps, after the file itself is gone for all who ask. A truncation goes in steps of the
//! same size ([`crate::master`]).
//!
//! Invariant: such an inode has no name and no lease, and stays only because its chunks name it.

use super::Tables;
use super::chunks::give_up_chunks;
use super::saved_attributes::save_at_deletion;
use crate::state::queries::start_of_step;
use wire::{ChunkId, FileId};

pub(super) fn drop_if_unused(tables: &mut Tables, file: FileId) {
    let is_unused =
        tables.namespace.get(file).is_some_and(|inode| !inode.is_named(file) && inode.leases().is_empty());
    if !is_unused
        || !tables.leases.holdings().holders(file).is_empty()
        || tables.namespace.trash().contains(file)
    {
        return;
    }
    tables.leases.forget_file(file);
    if tables.cluster.rules().deletes_in_steps()
        && start_of_step(tables.namespace, tables.chunks, file).is_some()
    {
        return tables.namespace.set_reclaiming(file, true);
    }
    save_at_deletion(tables.namespace, tables.snapshots, file);
    tables.chunks.forget_policies(tables.snapshots.frozen_of(file).chain([file]));
    tables.chunks.note_disk_changed(tables.snapshots.counterpart_of(file));
    tables.snapshots.forget_inode(file);
    if let Some(runs) = tables.namespace.remove(file) {
        let all: Vec<ChunkId> = runs.chunks().collect();
        give_up_chunks(tables, file, &all);
    }
}

pub(super) fn reclaim_step(tables: &mut Tables) {
    let Some(file) = tables.namespace.next_to_reclaim() else { return };
    let first = start_of_step(tables.namespace, tables.chunks, file).unwrap_or(0);
    if let Some(runs) = tables.namespace.runs_mut(file) {
        let last = runs.split_off(first);
        give_up_chunks(tables, file, &last);
    }
    tables.namespace.set_reclaiming(file, false);
    drop_if_unused(tables, file);
}
