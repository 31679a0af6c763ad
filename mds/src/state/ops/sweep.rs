//! Deletes snapshots and staging directories in steps.

use super::files::unlinked;
use super::reclaim::drop_if_unused;
use super::snapshots::STEP;
use crate::state::answer::{Effect, Refusal, refuse};
use crate::state::chunks::Chunks;
use crate::state::cluster::Cluster;
use crate::state::leases::Leases;
use crate::state::namespace::Namespace;
use crate::state::snapshots::Snapshots;
use wire::{FileId, Status};

/// The files of a snapshot that are open stay until they are closed, like all removed files.
pub(super) fn delete_snapshot(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    leases: &mut Leases,
    snapshots: &mut Snapshots,
    cluster: &Cluster,
    owner: FileId,
    id: [u8; 16],
    now: i64,
    effects: &mut Vec<Effect>,
) -> Result<(), Refusal> {
    let Some(at) = snapshots.of(owner).iter().position(|taken| taken.id == id) else {
        return refuse(Status::NotFound, "it has no such snapshot");
    };
    let source = snapshots.being_rolled_back().and_then(|rollback| snapshots.root_of(namespace, rollback.to));
    if source == Some(snapshots.of(owner)[at].root) {
        return snapshots.check_no_rollback();
    }
    snapshots.unlist(namespace, owner, |taken| taken.id == id);
    sweep(namespace, chunks, leases, snapshots, cluster, now, effects);
    Ok(())
}

/// Removes a name, and deletes its tree in steps: with the snapshots in it, and without the trash.
pub(super) fn delete_tree(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    leases: &mut Leases,
    snapshots: &mut Snapshots,
    cluster: &Cluster,
    parent: FileId,
    name: &str,
    top: FileId,
    now: i64,
    effects: &mut Vec<Effect>,
) {
    let is_directory = namespace.is_directory(top);
    if is_directory {
        snapshots.doom(top);
    } else if !namespace.is_linked(top) {
        snapshots.unlist(namespace, top, |_| true);
    }
    namespace.remove_name(parent, name, now);
    if !is_directory {
        unlinked(namespace, chunks, leases, snapshots, cluster, top, now, effects);
    }
    sweep(namespace, chunks, leases, snapshots, cluster, now, effects);
}

pub(super) fn sweep(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    leases: &mut Leases,
    snapshots: &mut Snapshots,
    cluster: &Cluster,
    now: i64,
    effects: &mut Vec<Effect>,
) {
    let mut budget = STEP;
    while budget > 0
        && let Some(file) = snapshots.next_doomed()
    {
        // The walk may have yet to come to this tree, or read a snapshot of it.
        let is_read = snapshots.being_rolled_back().is_some_and(|rollback| rollback.to == file);
        if is_read || !snapshots.is_frozen(file) && snapshots.is_walking_tree() {
            return;
        }
        budget -= 1;
        if snapshots.unlist(namespace, file, |_| true) {
            continue;
        }
        let first = namespace.entries(file, "").next().map(|(name, child)| (name.clone(), child));
        if let Some((name, child)) = first {
            if !namespace.is_linked(child) && snapshots.unlist(namespace, child, |_| true) {
                continue;
            }
            let is_directory = namespace.is_directory(child);
            namespace.remove_name(file, &name, now);
            if is_directory {
                snapshots.doom(child);
            } else {
                budget = budget.saturating_sub(namespace.chunk_count_of(child) as usize);
                unlinked(namespace, chunks, leases, snapshots, cluster, child, now, effects);
            }
            continue;
        }
        snapshots.pop_doomed();
        budget = budget.saturating_sub(namespace.chunk_count_of(file) as usize);
        namespace.detach(file);
        drop_if_unused(namespace, chunks, leases, snapshots, cluster, file, effects);
    }
}
