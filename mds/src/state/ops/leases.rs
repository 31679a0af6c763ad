//! Opens and closes files: grants, settles, releases and revokes leases.

use super::chunks::give_up_chunks;
use super::owners::{note_writer, revoke_generation, suspend_generation, suspension_ahead};
use super::reclaim::drop_if_unused;
use super::volumes::check_not_deleted;
use super::{Answered, Tables};
use crate::state::answer::{Effect, Refusal, refuse};
use crate::state::leases::Leases;
use crate::state::namespace::{Body, LeaseRecord, Namespace};
use crate::state::queries::{check_not_mirror_copy, refuse_while_suspended, standby_against, suspension};
use shards::mutant::{Mutant, on};
use wire::mds_api::{FileKind, LeaseMode, MdsReply, ReleasedLease};
use wire::{ClientId, FileId, LeaseId, Status};

pub(in crate::state) fn open_file(
    tables: &mut Tables,
    client: ClientId,
    file: FileId,
    mode: LeaseMode,
    reclaim: LeaseId,
) -> Answered {
    let Tables { namespace, leases, cluster, recoveries, effects, .. } = tables;
    check_reclaim(namespace, leases, file, reclaim)?;
    if mode == LeaseMode::Write {
        check_not_deleted(namespace, leases, client, file)?;
    }
    match namespace.inode(file)?.kind() {
        FileKind::File => {}
        FileKind::Directory => return refuse(Status::IsDirectory, format!("file {file}")),
        FileKind::Symlink => return refuse(Status::InvalidArgument, "a symbolic link can't be opened"),
        FileKind::Special(_) => {
            return refuse(Status::InvalidArgument, "only the kernel of a host opens this");
        }
    }
    let written_by = namespace.inode(file)?.last_writer;
    let former = suspension_ahead(namespace, leases, cluster, file);
    let lease = open_or_reclaim(namespace, leases, client, file, mode, reclaim != LeaseId(0))?;
    if let Some(former) = former {
        suspend_generation(leases, client, file, former, effects);
    }
    let inode = namespace.inode_mut(file)?;
    if inode.last_writer != written_by {
        inode.change_extras(|extras| extras.reclaimed = reclaim);
    }
    let written_by = recoveries.data_version(written_by);
    Ok(MdsReply::Opened { attr: namespace.attr(file)?, lease, written_by, first: None })
}

/// Grants a lease, or says who holds one that excludes it.
pub(super) fn open_lease(
    namespace: &mut Namespace,
    leases: &mut Leases,
    client: ClientId,
    file: FileId,
    mode: LeaseMode,
) -> Result<LeaseId, Refusal> {
    open_or_reclaim(namespace, leases, client, file, mode, false)
}

/// `is_reclaimed`: the client continues a write lease, and [`check_reclaim`] has allowed that.
fn open_or_reclaim(
    namespace: &mut Namespace,
    leases: &mut Leases,
    client: ClientId,
    file: FileId,
    mode: LeaseMode,
    is_reclaimed: bool,
) -> Result<LeaseId, Refusal> {
    leases.check_session(client)?;
    if mode == LeaseMode::Write {
        check_not_mirror_copy(namespace, file)?;
    }
    let held = namespace.inode(file)?.leases();
    let is_revoked = |l: &&LeaseRecord| leases.is_revoking(l.id);
    let mut conflicts = held.iter().filter(|l| l.excludes(client, mode));
    // Leases that were not revoked are named first.
    let conflict = conflicts.clone().find(|l| !is_revoked(l)).or_else(|| conflicts.next());
    if let Some(lease) = conflict.filter(is_revoked) {
        let detail = format!("its lease was revoked, and client {} has yet to stop using it", lease.client);
        return refuse(Status::HolderAway, detail);
    }
    if let Some(lease) = conflict {
        return refuse(Status::FileBusy, leases.describe_holder(lease));
    }
    if let Some(reserver) = leases.reserved_against(client, file, mode) {
        return refuse(Status::FileBusy, leases.describe_reservation(reserver));
    }
    if mode == LeaseMode::Write
        && !is_reclaimed
        && let Some(standby) = standby_against(namespace, leases, client, file)
    {
        return refuse(Status::FileBusy, leases.describe_reservation(standby));
    }
    let mine = held.iter().find(|l| l.client == client && !is_revoked(l)).copied();
    let does = |l: &LeaseRecord| l.mode == LeaseMode::Write && !l.settled || mode == LeaseMode::Read;
    if let Some(mine) = mine.filter(does) {
        return Ok(mine.id);
    }
    if mode == LeaseMode::Write {
        note_writer(leases, client, file, is_reclaimed || leases.writes(namespace, client, file));
    }
    leases.grant(namespace, client, file, mode)
}

/// Refuses a client that wants to resume writing after its session has ended if others have written since: the
/// writes it repeats would overwrite theirs.
fn check_reclaim(
    namespace: &Namespace,
    leases: &Leases,
    file: FileId,
    lease: LeaseId,
) -> Result<(), Refusal> {
    let inode = namespace.inode(file)?;
    let last = inode.last_writer;
    let was_himself = inode.extras.as_ref().is_some_and(|extras| extras.reclaimed == lease);
    if lease != LeaseId(0) && last > lease && !was_himself && !on(Mutant::ReclaimAnyway) {
        if suspension(namespace, leases, file)
            .is_some_and(|former| [former.version, former.reclaimed].contains(&lease))
        {
            return refuse_while_suspended();
        }
        return refuse(Status::LeaseLost, format!("file {file} was opened for writing (lease {last}) since"));
    }
    Ok(())
}

pub(in crate::state) fn extend_file(
    namespace: &mut Namespace,
    leases: &Leases,
    client: ClientId,
    file: FileId,
    lease: LeaseId,
    size_bytes: u64,
    mtime_ns: i64,
) -> Answered {
    leases.check_holds(namespace, client, file, lease)?;
    note_written(namespace, file, size_bytes, Some(mtime_ns))?;
    Ok(MdsReply::Done)
}

/// The writer of a file reports its size and when it was written.
pub(in crate::state) fn note_written(
    namespace: &mut Namespace,
    file: FileId,
    size: u64,
    mtime_ns: Option<i64>,
) -> Result<(), Refusal> {
    let inode = namespace.inode_mut(file)?;
    // Programs have seen this ctime since they wrote: it must not change again. An mtime that is known already may
    // have been set by a program, which changed the ctime then.
    if let Some(mtime_ns) = mtime_ns.filter(|mtime_ns| *mtime_ns != inode.mtime_ns) {
        (inode.mtime_ns, inode.ctime_ns) = (mtime_ns, inode.ctime_ns.max(mtime_ns));
    }
    inode.drop_privileges(true);
    if let Body::File { size_bytes, .. } = &mut inode.body {
        *size_bytes = (*size_bytes).max(size);
    }
    Ok(())
}

/// The holder of a write lease has stopped writing, so that a clone can be made.
pub(in crate::state) fn settle(
    namespace: &mut Namespace,
    leases: &mut Leases,
    client: ClientId,
    settled: &ReleasedLease,
) -> Result<MdsReply, Refusal> {
    let ReleasedLease { file, lease, size_bytes, mtime_ns } = *settled;
    leases.check_holds(namespace, client, file, lease)?;
    if size_bytes.is_some() || mtime_ns.is_some() {
        note_written(namespace, file, size_bytes.unwrap_or(0), mtime_ns)?;
    }
    leases.set_settled(namespace, file, lease)?;
    Ok(MdsReply::Done)
}

pub(in crate::state) fn release_leases(
    tables: &mut Tables,
    client: ClientId,
    held: &[ReleasedLease],
) -> Answered {
    for ReleasedLease { file, lease, size_bytes, mtime_ns } in held {
        let changed = size_bytes.is_some() || mtime_ns.is_some();
        let is_valid = tables.leases.holds(tables.namespace, client, *file, *lease);
        if changed && is_valid {
            note_written(tables.namespace, *file, size_bytes.unwrap_or(0), *mtime_ns)?;
        }
        let is_his = |held: &LeaseRecord| (held.id, held.client) == (*lease, client);
        let was_writer = tables
            .namespace
            .inode(*file)
            .is_ok_and(|i| i.last_writer == *lease && i.leases().iter().any(is_his));
        release(tables, client, *file, *lease);
        // Not when a reader closes the file, or the lease has ended before: a writer that was cut off may come back,
        // and may have written more than it has reported.
        if was_writer && let Some(inode) = tables.namespace.get_mut(*file) {
            inode.change_extras(|extras| extras.reclaimed = LeaseId(0));
            // A recovered file may have data behind the size that its copy knew.
            if tables.recoveries.changes_of(*file) != 0 {
                continue;
            }
            drop_unwritten(tables, *file);
            // The size that comes with a revoked lease is ignored. A server of 0.1 would keep the chunks.
            if is_valid && tables.cluster.rules().drops_chunks_ahead() {
                drop_allocated_ahead(tables, *file);
            }
        }
    }
    Ok(MdsReply::Done)
}

pub(super) fn release(tables: &mut Tables, client: ClientId, file: FileId, lease: LeaseId) {
    if tables.namespace.leases_of_file(file).iter().any(|held| (held.id, held.client) == (lease, client)) {
        tables.leases.end_lease(tables.namespace, client, file);
        if tables.namespace.leases_of_file(file).is_empty() {
            tables.effects.push(Effect::GivenBack { file });
        }
    }
    drop_if_unused(tables, file);
}

/// Deletes the chunk that a file was created with if the file is empty and nobody has it open.
pub(super) fn drop_unwritten(tables: &mut Tables, file: FileId) {
    let Some(inode) = tables.namespace.get_mut(file).filter(|i| i.leases().is_empty()) else { return };
    if let Body::File { size_bytes: 0, chunks: runs } = &mut inode.body
        && !runs.is_empty()
    {
        let unwritten = runs.split_off(0);
        give_up_chunks(tables, file, &unwritten);
    }
}

/// Deletes the chunks beyond the end of a closed file, which a sequential writer allocated ahead and never reached.
fn drop_allocated_ahead(tables: &mut Tables, file: FileId) {
    let Some(inode) = tables.namespace.get_mut(file).filter(|i| i.leases().is_empty()) else { return };
    if let Body::File { size_bytes, chunks: runs } = &mut inode.body
        && let Ok(first_unused) = u32::try_from(size_bytes.div_ceil(u64::from(inode.chunk_bytes)))
    {
        let unused = runs.split_off(first_unused);
        if !unused.is_empty() {
            give_up_chunks(tables, file, &unused);
        }
    }
}

/// Revokes all leases of a file. Others still can't open it until the holders have released them or lost their
/// sessions, or until [`crate::state::Internal::EndRevoked`]: no holder can take its lease for valid then.
pub(in crate::state) fn revoke(
    namespace: &mut Namespace,
    leases: &mut Leases,
    file: FileId,
    effects: &mut Vec<Effect>,
) -> Result<MdsReply, Refusal> {
    let all = namespace.inode(file)?.leases().to_vec();
    leases.begin_revoking(all.iter().map(|lease| (file, *lease)), effects);
    revoke_generation(namespace, leases, file);
    let held: Vec<LeaseId> = all.into_iter().map(|lease| lease.id).collect();
    Ok(leases.revoke_stat(file, &held))
}

pub(in crate::state) fn end_revoked(tables: &mut Tables, held: &[LeaseId]) {
    for lease in held {
        let Some(file) = tables.leases.file_of_revoked(*lease) else { continue };
        let holder = tables.namespace.leases_of_file(file).iter().find(|l| l.id == *lease).map(|l| l.client);
        if let Some(holder) = holder {
            release(tables, holder, file, *lease);
        }
    }
}
