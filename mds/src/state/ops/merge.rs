//! The walk of a rollback over a live tree and a frozen one. A [`Merge`] is its position.
//!
//! Invariant: the order of the walk never changes. It decides the ids of new inodes, and so what a log entry does.

use super::Tables;
use super::files::unlinked;
use super::rollback::{create_like, restore_chunks, restore_inode};
use super::saved_attributes::{check_keeps_restraints, restore_attributes, restores_attributes};
use super::tenants::restrain_copy;
use super::trash::{keep_contents, keep_in_trash};
use crate::state::answer::{Refusal, refuse};
use crate::state::leases::Leases;
use crate::state::namespace::Namespace;
use crate::state::queries::{is_live_within, path_below, placement_attributes, salt_of};
use crate::state::snapshots::{Merge, MergePhase, Pair, Removal, RemovalStep, Snapshots};
use wire::mds_api::FileKind;
use wire::{FileId, Status};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Progress {
    Unfinished,
    Done,
}

pub(super) fn advance_merge(
    tables: &mut Tables,
    merge: &mut Merge,
    mut budget: usize,
) -> Result<Progress, Refusal> {
    while budget > 0 {
        let work = match merge.phase() {
            MergePhase::Pairing => pair_next(tables.namespace, tables.leases, tables.snapshots, merge)?,
            MergePhase::Removing => remove_next(tables, merge),
            MergePhase::Adding => {
                if let Some(work) = add_next(tables, merge) {
                    budget = budget.saturating_sub(work);
                    continue;
                }
                if restore_chunks(tables, merge.pair(), budget) {
                    break;
                }
                let work = restore_pair(tables, merge);
                let Some(next) = merge.pop() else { return Ok(Progress::Done) };
                let is_directory = tables.namespace.is_directory(next.1);
                match is_directory {
                    true => merge.enter(MergePhase::Removing, next),
                    false => begin_adding(tables, merge, next),
                }
                work
            }
        };
        budget = budget.saturating_sub(work);
    }
    Ok(Progress::Unfinished)
}

fn pair_next(
    namespace: &Namespace,
    leases: &mut Leases,
    snapshots: &Snapshots,
    merge: &mut Merge,
) -> Result<usize, Refusal> {
    let (live, frozen) = merge.pair();
    if let Some((name, child)) = merge.next_entry(live, namespace) {
        if let Ok(Some(like)) = namespace.entry(frozen, &name)
            && may_keep(namespace, snapshots, merge, (child, like))
        {
            merge.note_kept((child, like));
            if namespace.is_directory(child) {
                merge.push((child, like));
            }
        }
    } else if let Some(next) = merge.pop() {
        merge.enter(MergePhase::Pairing, next);
    } else {
        check_keeps_snapshots(namespace, snapshots, merge)?;
        check_keeps_restraints(namespace, snapshots, merge)?;
        // As after a writer: caches are dropped, and one that was cut off can't continue.
        merge.end_pairing(leases.take_id());
    }
    Ok(1)
}

fn may_keep(namespace: &Namespace, snapshots: &Snapshots, merge: &Merge, (child, like): Pair) -> bool {
    let (Ok(ours), Ok(theirs)) = (namespace.inode(child), namespace.inode(like)) else { return false };
    // Kernels cache the target of a symbolic link for as long as its inode lives.
    let is_other_link = ours.kind() == FileKind::Symlink && ours.body != theirs.body;
    // Its other names may lie outside the tree, and must not get the contents of another file.
    // No file of a mirror's copy is an original, and each round would put those with several names into the trash.
    let is_within_copy = || {
        merge.rollback().mirror.is_some()
            && namespace.rules().keeps_links_of_copies()
            && namespace.directories_of(child).all(|above| namespace.lies_in(above, merge.rollback().file))
    };
    let is_other_file =
        namespace.is_linked(child) && snapshots.origin_of(like) != Some(child) && !is_within_copy();
    let is_paired = merge.kept_as(child).is_some() || merge.restored_as(like).is_some();
    // Programs that have it open would decrypt the new contents with the old key.
    let has_same_key = salt_of(ours) == salt_of(theirs);
    ours.kind() == theirs.kind() && has_same_key && !is_other_link && !is_other_file && !is_paired
}

fn check_keeps_snapshots(namespace: &Namespace, snapshots: &Snapshots, merge: &Merge) -> Result<(), Refusal> {
    let top = merge.rollback().file;
    let is_lost =
        |owner: &FileId| merge.kept_as(*owner).is_none() && is_live_within(namespace, snapshots, *owner, top);
    let Some(owner) = snapshots.owners_near(namespace, top).into_iter().find(is_lost) else { return Ok(()) };
    let why = format!(
        "the rollback would remove {}, which has snapshots of its own: delete these, or move it away",
        path_below(namespace, owner, top)
    );
    refuse(Status::Denied, why)
}

fn remove_next(tables: &mut Tables, merge: &mut Merge) -> usize {
    let now = merge.now();
    if let Some(work) = step_removal(tables, merge.removal_mut(), now) {
        return work;
    }
    let (live, frozen) = merge.pair();
    match merge.next_entry(live, tables.namespace) {
        Some((name, child)) => {
            if merge.kept_as(child).is_none_or(|like| tables.namespace.entry(frozen, &name) != Ok(Some(like)))
            {
                *merge.removal_mut() = Removal::of(live, name, child);
            }
        }
        None => begin_adding(tables, merge, (live, frozen)),
    }
    1
}

/// A file's chunks are restored from here on, perhaps in several steps. So this is the moment to keep what they replace.
fn begin_adding(tables: &mut Tables, merge: &mut Merge, (live, frozen): Pair) {
    let body = |file| tables.namespace.get(file).map(|inode| &inode.body);
    if tables.namespace.chunk_count_of(live) > 0 && body(live) != body(frozen) {
        keep_contents(tables, live, 0, merge.now());
    }
    merge.enter(MergePhase::Adding, (live, frozen));
}

/// Descends or removes a name. Returns the work done, or `None` if the tree is gone.
pub(super) fn step_removal(tables: &mut Tables, removal: &mut Removal, now: i64) -> Option<usize> {
    let RemovalStep::Leaf(directory, name, file) = removal.step(tables.namespace)? else { return Some(1) };
    let work = 1 + tables.namespace.chunk_count_of(file) as usize;
    if tables.namespace.entry(directory, &name) == Ok(Some(file)) {
        keep_in_trash(tables.namespace, file, directory, &name, now);
        tables.namespace.remove_name(directory, &name, now);
        unlinked(tables, file, now);
    }
    Some(work)
}

/// Returns the work done, or `None` if the frozen inode has no further entry.
fn add_next(tables: &mut Tables, merge: &mut Merge) -> Option<usize> {
    let Tables { namespace, chunks, leases, snapshots, effects, .. } = tables;
    let (live, frozen) = merge.pair();
    let now = merge.now();
    let entry = namespace.is_directory(live).then(|| merge.next_entry(frozen, namespace));
    let (name, child) = entry.flatten()?;
    let has_attributes = restores_attributes(namespace, snapshots, merge.rollback());
    // A kept inode can lose its last name meanwhile, if that is a hard link outside the tree.
    let known = merge.restored_as(child).filter(|file| namespace.inode(*file).is_ok());
    let file = known.unwrap_or_else(|| create_like(namespace, child, now));
    if namespace.entry(live, &name) == Ok(None) {
        namespace.link_into(file, live, &name, now);
    }
    if known.is_none() {
        merge.note_restored((file, child));
        if merge.rollback().is_by_tenant {
            restrain_copy(namespace, chunks, snapshots, file, child, effects);
        } else if has_attributes {
            let policy = placement_attributes(namespace, snapshots, child);
            namespace.get_mut(file).expect("it was just created").policy = policy;
            chunks.forget_policies([file]);
        }
    }
    merge.push((file, child));
    if !has_attributes {
        return Some(1);
    }
    Some(1 + restore_attributes(namespace, leases, snapshots, merge, (file, child), &name, known.is_none()))
}

fn restore_pair(tables: &mut Tables, merge: &Merge) -> usize {
    let (live, frozen) = merge.pair();
    let count = tables.namespace.chunk_count_of(live).max(tables.namespace.chunk_count_of(frozen));
    // A step must not panic, whatever has got past the master: every server would, at each start.
    if tables.namespace.inode(live).is_ok() && tables.namespace.inode(frozen).is_ok() {
        restore_inode(tables, live, frozen, merge.version(), merge.now());
    }
    1 + count as usize
}
