//! Deletes snapshots and staging directories in steps.

use super::Tables;
use super::files::unlinked;
use super::reclaim::drop_if_unused;
use super::snapshots::STEP;
use super::trash::keep_frozen_volume;
use crate::state::answer::{Refusal, refuse};
use crate::state::namespace::Namespace;
use wire::{FileId, Status};

/// A row of the properties, on each directory of a deleted snapshot whose volumes go to the trash.
const KEPT_IN: &str = "volumes-kept-in";

/// What becomes of the volumes in a deleted snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Volumes {
    Erased,
    Kept,
}

/// Where the trash keeps the volumes of one frozen directory.
struct KeptIn {
    directory: FileId,
    snapshot: String,
}

impl KeptIn {
    fn of(namespace: &Namespace, frozen: FileId) -> Option<KeptIn> {
        KeptIn::parse(namespace.properties().own(frozen, KEPT_IN)?)
    }

    fn parse(row: &str) -> Option<KeptIn> {
        let (directory, snapshot) = row.split_once(' ')?;
        Some(KeptIn { directory: FileId(directory.parse().ok()?), snapshot: snapshot.into() })
    }

    fn store(&self, namespace: &mut Namespace, frozen: FileId) {
        let value = format!("{} {}", self.directory.0, self.snapshot);
        namespace.properties_mut().set(frozen, KEPT_IN, Some(&value));
    }

    /// For a subdirectory: the one that it is a copy of, unless that has left the tree, which others may have rights to.
    fn below(self, tables: &Tables, frozen: FileId) -> KeptIn {
        let is_within =
            |live: &FileId| tables.namespace.counted_upwards(*live).any(|at| at == self.directory);
        let directory = tables.snapshots.counterpart_of(frozen).filter(is_within).unwrap_or(self.directory);
        KeptIn { directory, ..self }
    }
}

/// Whether a later step may put volumes into the trash of this directory, which has to exist until then.
pub(super) fn awaits_volumes(namespace: &Namespace, directory: FileId) -> bool {
    let is_there = |(_, row)| KeptIn::parse(row).is_some_and(|kept| kept.directory == directory);
    namespace.is_directory(directory) && namespace.properties().files_with(KEPT_IN).any(is_there)
}

/// The files of a snapshot that are open stay until they are closed, like all removed files.
pub(super) fn delete_snapshot(
    tables: &mut Tables,
    owner: FileId,
    id: [u8; 16],
    volumes: Volumes,
    now: i64,
) -> Result<(), Refusal> {
    let Some(at) = tables.snapshots.of(owner).iter().position(|taken| taken.id == id) else {
        return refuse(Status::NotFound, "it has no such snapshot");
    };
    let source = tables
        .snapshots
        .being_rolled_back()
        .and_then(|rollback| tables.snapshots.root_of(tables.namespace, rollback.to));
    let taken = &tables.snapshots.of(owner)[at];
    let (root, snapshot) = (taken.root, taken.name.clone());
    if source == Some(root) {
        return tables.snapshots.check_no_rollback();
    }
    match volumes {
        Volumes::Erased => {}
        Volumes::Kept if tables.namespace.is_directory(root) => {
            KeptIn { directory: owner, snapshot }.store(tables.namespace, root)
        }
        Volumes::Kept => {
            let (directory, name) = (tables.namespace.inode(owner)?.parent, tables.namespace.name_of(owner));
            keep_frozen_volume(tables, root, owner, (directory, &name), &snapshot, now);
        }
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
            match KeptIn::of(tables.namespace, file) {
                Some(kept) if is_directory => kept.below(tables, child).store(tables.namespace, child),
                // A file with several names is kept under its last.
                Some(KeptIn { directory, snapshot }) if !tables.namespace.is_linked(child) => {
                    let live = tables.snapshots.counterpart_of(child).unwrap_or(directory);
                    keep_frozen_volume(tables, child, live, (directory, &name), &snapshot, now);
                }
                _ => {}
            }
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
