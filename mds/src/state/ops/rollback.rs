//! Gives a file or a tree the contents of a frozen one: what refuses that, and what it does to each inode.
//! [`super::merge`] walks the two trees.
//!
//! Whatever has the same name and kind in both keeps its inode, and with that its own snapshots, its placement and the
//! nodes that are confined to it. What does not differ keeps its ctime.
//!
//! Invariants:
//! - one rollback is in progress at most, and no snapshot is being created meanwhile;
//! - a rollback that has changed anything is completed, by whichever master;
//! - until then its snapshot and the top of its tree stay, and the master lets no request into the tree.

use super::Tables;
use super::chunks::give_up_chunks;
use super::merge::{Progress, advance_merge};
use super::mirrors::{check_mirror_change, set_mirror};
use crate::state::answer::{Effect, Refusal, refuse};
use crate::state::chunks::Chunks;
use crate::state::leases::Leases;
use crate::state::namespace::{Body, Inode, Namespace, Runs};
use crate::state::queries::{
    check_rollback, describe_lease, leases_within, locked_within, path_below, reserved_within,
};
use crate::state::snapshots::{Job, Merge, NewRollback, Snapshots};
use shards::mutant::{Mutant, on};
use wire::encryption::KEY_XATTR;
use wire::mds_api::{FileKind, LeaseMode};
use wire::{ChunkId, FileId, LeaseId, Status};

/// Names and chunks that one entry of a rollback visits: a few ms of work. Never change it: it decides what an entry does.
pub(super) const ROLLBACK_STEP: usize = 4096;

fn check_rollback_now(
    namespace: &Namespace,
    leases: &Leases,
    snapshots: &Snapshots,
    &NewRollback { file: top, to, ref mirror, .. }: &NewRollback,
) -> Result<(), Refusal> {
    if let Some((expected, new)) = mirror {
        check_mirror_change(namespace, leases, snapshots, top, expected.as_deref(), new.as_deref())?;
    }
    check_rollback(namespace, snapshots, top, to)?;
    if snapshots.being_created().is_some() {
        return refuse(Status::FileBusy, "a snapshot is being created: try again");
    }
    snapshots.check_no_rollback()?;
    let held = leases_within(namespace, leases, snapshots, top);
    let writer = held.iter().find(|(_, lease)| lease.mode == LeaseMode::Write);
    if let Some((file, client)) =
        locked_within(namespace, leases, snapshots, top).filter(|_| writer.is_none())
    {
        let path = path_below(namespace, file, top);
        let host = leases.host_of(client).unwrap_or("a host");
        let why = format!("{path} is locked on {host} (client {client}): stop the program that uses it");
        return refuse(Status::FileBusy, why);
    }
    if let Some((file, lease)) = writer.or(held.first()) {
        let why = format!(
            "{}: stop the program that uses it",
            describe_lease(namespace, leases, *file, lease, top)
        );
        return refuse(Status::FileBusy, why);
    }
    if let Some((file, client)) = reserved_within(namespace, leases, snapshots, top) {
        let why = format!("{} is {}", path_below(namespace, file, top), leases.describe_reservation(client));
        return refuse(Status::FileBusy, why);
    }
    Ok(())
}

/// Does as much as the budget allows, and leaves the rest to [`step_rollback`].
pub(in crate::state) fn begin_rollback(
    tables: &mut Tables,
    new: &NewRollback,
    budget: usize,
    now: i64,
) -> Result<(), Refusal> {
    check_rollback_now(tables.namespace, tables.leases, tables.snapshots, new)?;
    if advance_rollback(tables, Merge::new(new.clone(), now), budget)? == Progress::Unfinished {
        tables.effects.push(Effect::RollbackBegun);
    }
    Ok(())
}

/// A refusal is that of the whole rollback, which has changed nothing then.
pub(in crate::state) fn step_rollback(tables: &mut Tables, budget: usize) {
    let Some(merge) = tables.snapshots.take_rollback() else { return };
    let (client, request) = merge.request();
    let refusal = match advance_rollback(tables, merge, budget) {
        Ok(Progress::Unfinished) => return,
        Ok(Progress::Done) => None,
        Err(refusal) => Some(refusal),
    };
    if let Some(refusal) = &refusal {
        tables.leases.revise_answer(client, request, refusal);
    }
    tables.effects.push(Effect::RollbackEnded { refusal });
}

fn advance_rollback(tables: &mut Tables, mut merge: Merge, budget: usize) -> Result<Progress, Refusal> {
    let progress = advance_merge(tables, &mut merge, budget)?;
    match (progress, merge.rollback()) {
        (Progress::Unfinished, _) => tables.snapshots.put_job(Job::RollingBack(merge)),
        (Progress::Done, NewRollback { file, mirror: Some((expected, new)), .. }) => set_mirror(
            tables.namespace,
            tables.cluster,
            *file,
            expected.as_deref(),
            new.as_deref(),
            merge.time_ms(),
            tables.effects,
        ),
        (Progress::Done, _) => {}
    }
    Ok(progress)
}

/// Creates an empty inode of the kind of a frozen one, without a name.
pub(in crate::state) fn create_like(namespace: &mut Namespace, frozen: FileId, now: i64) -> FileId {
    let like = namespace.get(frozen).expect("it has a name");
    let body = match &like.body {
        Body::File { .. } => Body::File { size_bytes: 0, chunks: Runs::default() },
        Body::Directory { .. } => Body::Directory { entries: 0, subdirectories: 0 },
        other => other.clone(),
    };
    let inode = Inode { ctime_ns: now, ..Inode::new(body, like.policy, like.chunk_bytes, FileId(0)) };
    namespace.create(inode)
}

/// Restores so many chunks of a file if more differ, and returns whether it did. [`restore_inode`] does the rest.
pub(super) fn restore_chunks(tables: &mut Tables, (live, frozen): (FileId, FileId), most: usize) -> bool {
    let (Some(old), Some(new)) = (tables.namespace.runs_of(live), tables.namespace.runs_of(frozen)) else {
        return false;
    };
    let mut first = Vec::new();
    let mut work = 0;
    let end = old.differences(new).find_map(|(index, both)| {
        if work >= most {
            return Some(index);
        }
        work += both[0].map_or(1, |chunk| tables.chunks.coded().deletion_weight(chunk));
        first.push((index, both));
        None
    });
    let Some(end) = end else { return false };
    let new = new.clone();
    if let Some(runs) = tables.namespace.runs_mut(live) {
        runs.take_before(end, &new);
    }
    let left = share_gained(tables.chunks, live, first.into_iter());
    give_up_chunks(tables, live, &left);
    true
}

/// Shares the second chunk of each difference with the file. Returns the first ones.
fn share_gained(
    chunks: &mut Chunks,
    file: FileId,
    differences: impl Iterator<Item = (u32, [Option<ChunkId>; 2])>,
) -> Vec<ChunkId> {
    let mut left = Vec::new();
    for (_, [old, new]) in differences {
        chunks.share_with(file, new);
        left.extend(old);
    }
    left
}

/// Gives one inode the data and the attributes of a frozen one.
pub(in crate::state) fn restore_inode(
    tables: &mut Tables,
    live: FileId,
    frozen: FileId,
    version: LeaseId,
    now: i64,
) {
    let like = tables.namespace.get(frozen).expect("it has a name").clone();
    let before = tables.namespace.get(live).expect("it has a name").clone();
    let mut inode = Inode {
        mode: like.mode,
        uid: like.uid,
        gid: like.gid,
        atime_ns: like.atime_ns,
        mtime_ns: like.mtime_ns,
        ..before.clone()
    };
    inode.change_extras(|extras| extras.xattrs = like.extras.map(|like| like.xattrs).unwrap_or_default());
    // A directory stays encrypted, also if its snapshot is older than that.
    if let Some(key) = before.xattr(KEY_XATTR).filter(|_| inode.kind() == FileKind::Directory) {
        inode
            .change_extras(|extras| _ = extras.xattrs.entry(KEY_XATTR.into()).or_insert_with(|| key.clone()));
    }
    let mut left = Vec::new();
    if let (Body::File { chunks: old, .. }, Body::File { chunks: new, .. }) = (&before.body, &like.body)
        && (before.body != like.body || before.chunk_bytes != like.chunk_bytes)
    {
        left = share_gained(tables.chunks, live, old.differences(new));
        (inode.body, inode.chunk_bytes) = (like.body.clone(), like.chunk_bytes);
    }
    if inode != before {
        inode.changed(now);
    }
    // Also if nothing differs: a writer that was cut off must not repeat writes that have not arrived yet.
    if inode.kind() == FileKind::File && !on(Mutant::RollbackKeepsVersion) {
        inode.set_version(version);
    }
    if !on(Mutant::RollbackKeepsGeneration) {
        tables.leases.end_generation(live);
    }
    tables.namespace.update_inode(live, |old| *old = inode).expect("it has a name");
    give_up_chunks(tables, live, &left);
}
