//! Deletes snapshots and staging directories in steps.

use super::Tables;
use super::files::unlinked;
use super::reclaim::drop_if_unused;
use super::snapshots::STEP;
use crate::state::answer::{Refusal, refuse};
use wire::{FileId, Status};

/// The files of a snapshot that are open stay until they are closed, like all removed files.
pub(super) fn delete_snapshot(
    tables: &mut Tables,
    owner: FileId,
    id: [u8; 16],
    now: i64,
) -> Result<(), Refusal> {
    let Some(at) = tables.snapshots.of(owner).iter().position(|taken| taken.id == id) else {
        return refuse(Status::NotFound, "it has no such snapshot");
    };
    let source = tables
        .snapshots
        .being_rolled_back()
        .and_then(|rollback| tables.snapshots.root_of(tables.namespace, rollback.to));
    if source == Some(tables.snapshots.of(owner)[at].root) {
        return tables.snapshots.check_no_rollback();
    }
    tables.snapshots.unlist(tables.namespace, owner, |taken| taken.id == id);
    sweep(tables, now);
    Ok(())
}

/// Removes a name, and deletes its tree in steps: with the snapshots in it, and without the trash.
pub(super) fn delete_tree(tables: &mut Tables, parent: FileId, name: &str, top: FileId, now: i64) {
    let is_directory = tables.namespace.is_directory(top);
    if is_directory {
        tables.snapshots.doom(top);
    } else if !tables.namespace.is_linked(top) {
        tables.snapshots.unlist(tables.namespace, top, |_| true);
    }
    tables.namespace.remove_name(parent, name, now);
    if !is_directory {
        unlinked(tables, top, now);
    }
    sweep(tables, now);
}

pub(super) fn sweep(tables: &mut Tables, now: i64) {
    let mut budget = STEP;
    while budget > 0
        && let Some(file) = tables.snapshots.next_doomed()
    {
        // The walk may have yet to come to this tree, or read a snapshot of it.
        let is_read = tables.snapshots.being_rolled_back().is_some_and(|rollback| rollback.to == file);
        if is_read || !tables.snapshots.is_frozen(file) && tables.snapshots.is_walking_tree() {
            return;
        }
        budget -= 1;
        if tables.snapshots.unlist(tables.namespace, file, |_| true) {
            continue;
        }
        let first = tables.namespace.entries(file, "").next().map(|(name, child)| (name.clone(), child));
        if let Some((name, child)) = first {
            if !tables.namespace.is_linked(child)
                && tables.snapshots.unlist(tables.namespace, child, |_| true)
            {
                continue;
            }
            let is_directory = tables.namespace.is_directory(child);
            tables.namespace.remove_name(file, &name, now);
            if is_directory {
                tables.snapshots.doom(child);
            } else {
                budget = budget.saturating_sub(tables.namespace.chunk_count_of(child) as usize);
                unlinked(tables, child, now);
            }
            continue;
        }
        tables.snapshots.pop_doomed();
        budget = budget.saturating_sub(tables.namespace.chunk_count_of(file) as usize);
        tables.namespace.detach(file);
        drop_if_unused(tables, file);
    }
}
