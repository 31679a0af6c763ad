//! Creates snapshots in steps, so that neither a writer nor the master stands still for a large tree.
//!
//! The first entry is the snapshot's moment. It copies the files that are open for writing, and their writers resume.
//! Later entries walk the tree and copy the rest, which the master keeps from changing meanwhile.

use super::reclaim::{drop_if_unused, reclaim_step};
use super::rollback::{ROLLBACK_STEP, begin_rollback, step_rollback};
use super::saved_attributes::save_at_snapshot;
use super::sweep::{Volumes, delete_snapshot, sweep};
use super::{Tables, nanoseconds};
use crate::state::answer::{Effect, Refusal};
use crate::state::chunks::Chunks;
use crate::state::namespace::{Body, Inode, Namespace};
use crate::state::queries::{check_snapshot_now, leases_within, shown_in};
use crate::state::snapshots::{Copying, Job, NewRollback, NewSnapshot, Snapshots, Taken};
use rkyv::{Archive, Deserialize, Serialize};
use shards::mutant::{Mutant, on};
use wire::FileId;
use wire::mds_api::{ClientNote, LeaseMode, MdsReply};

/// Files and chunks that one entry copies or deletes: a few ms of work. Never change it: it decides what an entry does.
pub(super) const STEP: usize = 2048;
/// The most that [`crate::state::FrozenOp::Begin`] copies besides the files that are open for writing. Never change it either.
const SHORT_STEP: usize = 128;

/// A log entry about snapshots.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum FrozenOp {
    /// Refused unless all writers have settled. Until the snapshot is whole, the master lets no other file of the source
    /// change.
    Create(NewSnapshot),
    /// Goes on with the rollback or the snapshot that is in progress, or else with the trees and files that are being deleted.
    Step,
    /// In one entry, however large the tree is.
    Rollback {
        file: FileId,
        to: FileId,
    },
    Delete {
        file: FileId,
        id: [u8; 16],
    },
    /// Like `Create`, but leaves all except a small tree to the steps. Level 5.
    Begin(NewSnapshot),

    // Level 7.
    /// Like `Begin`, for a snapshot that counts towards the quotas over its owner.
    BeginForTenant(Box<NewSnapshot>),
    /// Like `Rollback`, but leaves all except a small tree to the steps.
    BeginRollback(Box<NewRollback>),

    // Level 10.
    /// Like `Delete`, but the trash keeps the volumes in it.
    Trash {
        file: FileId,
        id: [u8; 16],
    },
}

/// How far an entry walks the tree.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Stride {
    /// Until [`STEP`] is used up. The last file may exceed it by any number of chunks.
    Full,
    /// Within [`SHORT_STEP`], because writers wait for the entry.
    Short,
}

pub(in crate::state) fn frozen_op(
    tables: &mut Tables,
    now_ms: u64,
    op: &FrozenOp,
) -> Result<MdsReply, Refusal> {
    let now = nanoseconds(now_ms);
    match op {
        FrozenOp::Create(new) => begin_snapshot(tables, new, Stride::Full, false, now_ms)?,
        FrozenOp::Begin(new) => begin_snapshot(tables, new, Stride::Short, false, now_ms)?,
        FrozenOp::BeginForTenant(new) => begin_snapshot(tables, new, Stride::Short, true, now_ms)?,
        FrozenOp::Step if tables.snapshots.being_rolled_back().is_some() => {
            step_rollback(tables, ROLLBACK_STEP)
        }
        FrozenOp::Step if !tables.snapshots.is_walking_tree() && !tables.snapshots.is_deleting() => {
            reclaim_step(tables)
        }
        FrozenOp::Step => step_snapshots(tables, Stride::Full, now),
        FrozenOp::Rollback { file, to } => {
            begin_rollback(tables, &NewRollback::plain(*file, *to), usize::MAX, now)?
        }
        FrozenOp::BeginRollback(new) => begin_rollback(tables, new, ROLLBACK_STEP, now)?,
        FrozenOp::Delete { file, id } => delete_snapshot(tables, *file, *id, Volumes::Erased, now)?,
        FrozenOp::Trash { file, id } => delete_snapshot(tables, *file, *id, Volumes::Kept, now)?,
    }
    Ok(MdsReply::Done)
}

fn begin_snapshot(
    tables: &mut Tables,
    new: &NewSnapshot,
    stride: Stride,
    is_by_tenant: bool,
    now_ms: u64,
) -> Result<(), Refusal> {
    check_snapshot_now(tables.namespace, tables.leases, tables.snapshots, new)?;
    let now = nanoseconds(now_ms);
    let mut writers = leases_within(tables.namespace, tables.leases, tables.snapshots, new.source);
    writers.retain(|(_, lease)| lease.mode == LeaseMode::Write);
    let mut taken = Taken {
        name: new.name.clone(),
        id: new.id,
        created_ms: new.created_ms.unwrap_or(now_ms),
        every_s: new.every_s,
        root: FileId(0),
        last: FileId(0),
        files: 0,
        size_bytes: 0,
    };
    taken.root = freeze(tables.namespace, tables.chunks, tables.snapshots, new.source, new.owner, &mut taken);
    if is_by_tenant {
        tables.snapshots.note_frozen(taken.root, new.source, true);
    }
    for (file, lease) in writers {
        if file != new.source {
            let copy = freeze(tables.namespace, tables.chunks, tables.snapshots, file, FileId(0), &mut taken);
            tables.snapshots.note_copy(file, copy);
        }
        tables.effects.push(Effect::TellClient { client: lease.client, note: ClientNote::GoOn { file } });
    }
    let directories = vec![(new.source, taken.root)];
    tables.snapshots.put_job(Job::Creating(Copying {
        new: new.clone(),
        taken,
        directories,
        after: String::new(),
    }));
    step_snapshots(tables, stride, now);
    Ok(())
}

/// Makes a frozen copy of one inode, without a name. That of a directory is empty.
fn freeze(
    namespace: &mut Namespace,
    chunks: &mut Chunks,
    snapshots: &mut Snapshots,
    file: FileId,
    parent: FileId,
    taken: &mut Taken,
) -> FileId {
    let mut inode = namespace.get(file).expect("it has a name or a lease").copy_in(parent);
    match &mut inode.body {
        Body::File { size_bytes, chunks: runs } => {
            // What a writer has allocated ahead stays its own.
            if let Ok(unused) = u32::try_from(size_bytes.div_ceil(u64::from(inode.chunk_bytes))) {
                runs.split_off(unused);
            }
            taken.files += 1;
            taken.size_bytes = taken.size_bytes.saturating_add(*size_bytes);
        }
        Body::Directory { entries, subdirectories } => (*entries, *subdirectories) = (0, 0),
        Body::Symlink { .. } | Body::Special(_) => {}
    }
    let copy = namespace.create(inode);
    if let Some(runs) = namespace.runs_of(copy).filter(|_| !on(Mutant::SnapshotSharesNothing)) {
        chunks.share_with_copy(file, copy, runs);
    }
    namespace.copy_space(file, copy);
    namespace.copy_former_disks(file, copy);
    snapshots.note_frozen(copy, file, snapshots.is_tenants_snapshot(taken.root));
    // Only the root has a parent yet. Its owner can't be removed, so no rollback brings that back.
    if parent == FileId(0) {
        save_at_snapshot(namespace, file, copy);
    }
    taken.last = copy;
    copy
}

/// Gives a frozen inode a name in a frozen directory, whose times stay.
fn name_frozen(namespace: &mut Namespace, directory: FileId, name: &str, copy: FileId) {
    let &Inode { mtime_ns, ctime_ns, .. } = namespace.get(directory).expect("it was copied");
    namespace.link_into(copy, directory, name, 0);
    let inode = namespace.get_mut(directory).expect("it was copied");
    (inode.mtime_ns, inode.ctime_ns) = (mtime_ns, ctime_ns);
}

pub(super) fn step_snapshots(tables: &mut Tables, stride: Stride, now: i64) {
    let Some(mut copying) = tables.snapshots.take_creation() else {
        return sweep(tables, now);
    };
    let mut budget = if stride == Stride::Short { SHORT_STEP } else { STEP };
    while let Some((directory, copy)) = copying.directories.last().copied() {
        if budget == 0 {
            return tables.snapshots.put_job(Job::Creating(copying));
        }
        budget -= 1;
        let next = tables
            .namespace
            .entries(directory, &copying.after)
            .next()
            .map(|(name, file)| (name.clone(), file));
        let Some((name, file)) = next else {
            copying.directories.pop();
            copying.after.clear();
            continue;
        };
        let copied = tables.snapshots.copy_of(file);
        if stride == Stride::Short
            && copied.is_none()
            && tables.namespace.chunk_count_of(file) > budget as u64
        {
            budget = 0;
            continue;
        }
        copying.after = name.to_string();
        let child = match copied {
            Some(child) => child,
            None => {
                budget = budget.saturating_sub(tables.namespace.chunk_count_of(file) as usize);
                let child = freeze(
                    tables.namespace,
                    tables.chunks,
                    tables.snapshots,
                    file,
                    FileId(0),
                    &mut copying.taken,
                );
                if tables.namespace.is_linked(file) {
                    tables.snapshots.note_copy(file, child);
                }
                child
            }
        };
        name_frozen(tables.namespace, copy, &name, child);
        if tables.namespace.is_directory(child) {
            copying.directories.insert(copying.directories.len() - 1, (file, child));
        }
    }
    for copy in tables.snapshots.take_copies() {
        drop_if_unused(tables, copy);
    }
    // A client that knows all names of the directory learns from its ctime that there is one more.
    if let Ok(directory) = tables.namespace.inode_mut(shown_in(tables.namespace, copying.new.owner)) {
        directory.changed(now);
    }
    tables.snapshots.publish(tables.namespace, copying);
}

/// Completes the snapshot or rollback in progress, before a recovery changes the files that it has yet to visit.
pub(super) fn complete_snapshot(tables: &mut Tables, now_ms: u64) {
    step_rollback(tables, usize::MAX);
    while tables.snapshots.being_created().is_some() {
        step_snapshots(tables, Stride::Full, nanoseconds(now_ms));
    }
    tables.chunks.enter_sharers(u64::MAX);
}
