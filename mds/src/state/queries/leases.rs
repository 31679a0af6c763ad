//! Who has files open, locked or reserved, and what that refuses.

use super::exports::is_live_file;
use super::files::{is_within, path_below};
use super::owners::{check_generation, first_standby, judged_claim};
use super::snapshots::is_live_within;
use super::volumes::is_declared;
use crate::state::State;
use crate::state::answer::{Refusal, refuse};
use crate::state::leases::{Leases, Obstacle};
use crate::state::namespace::{LeaseRecord, Namespace};
use crate::state::recovery::Recoveries;
use crate::state::snapshots::Snapshots;
use shards::mutant::{Mutant, on};
use wire::mds_api::{
    FileKind, Holding, LeaseMode, LockKind, LockRequest, MAX_LOCKS, MdsReply, OwnerClaim, Ownership,
    QEMU_WRITE_LOCK_BYTE, RangeLock,
};
use wire::{ClientId, FileId, LeaseId, Status};

/// Whether a client has the file open for writing.
pub fn is_written(namespace: &Namespace, file: FileId) -> bool {
    namespace.inode(file).is_ok_and(|inode| inode.leases().iter().any(|lease| lease.mode == LeaseMode::Write))
}

/// The client that holds a directory, and its lease.
pub fn delegate_of(namespace: &Namespace, directory: FileId) -> Option<(ClientId, LeaseId)> {
    let inode = namespace.get(directory)?;
    let lease = inode.leases().first().filter(|_| inode.kind() == FileKind::Directory)?;
    Some((lease.client, lease.id))
}

/// The delegated directories that are one of these directories, or lie below one.
pub fn delegated_within(state: &State, directories: &[FileId]) -> Vec<FileId> {
    let near = directories.iter().flat_map(|top| leased_near(state.namespace(), state.leases(), *top));
    let mut near: Vec<(ClientId, FileId)> = near.collect();
    near.retain(|(_, file)| {
        delegate_of(state.namespace(), *file).is_some() && is_within(state, *file, directories)
    });
    near.sort_unstable();
    near.dedup();
    near.into_iter().map(|(_, file)| file).collect()
}

/// The holders and files of all leases that may lie at or below `top`, in that order. It goes through the tree or through
/// the leases, whichever are fewer.
fn leased_near(namespace: &Namespace, leases: &Leases, top: FileId) -> Vec<(ClientId, FileId)> {
    let Some(files) = namespace.files_within(top, leases.leased_count()) else {
        return leases.leased().collect();
    };
    let holders = |file| namespace.leases_of_file(file).iter().map(move |lease| (lease.client, file));
    let mut near: Vec<(ClientId, FileId)> = files.into_iter().flat_map(holders).collect();
    near.sort_unstable();
    near.dedup();
    near
}

/// The files at or below `top` on which each client has a lease.
pub fn leased_below(state: &State, top: FileId) -> Vec<(ClientId, Vec<FileId>)> {
    let namespace = state.namespace();
    let mut near = leased_near(namespace, state.leases(), top);
    near.retain(|(_, file)| namespace.lies_in(*file, top));
    let of_client =
        |leased: &[(ClientId, FileId)]| (leased[0].0, leased.iter().map(|(_, file)| *file).collect());
    near.chunk_by(|a, b| a.0 == b.0).map(of_client).collect()
}

/// The regular files on which a session has a lease.
pub fn open_files(state: &State, client: ClientId) -> impl Iterator<Item = FileId> {
    state.leases().leased_by(client).filter(|file| is_live_file(state.namespace(), *file))
}

/// The leases on `top` and on what lies below it, delegations included.
pub fn leases_within(
    namespace: &Namespace,
    leases: &Leases,
    snapshots: &Snapshots,
    top: FileId,
) -> Vec<(FileId, LeaseRecord)> {
    if !namespace.is_directory(top) {
        return namespace.leases_of_file(top).iter().map(|lease| (top, *lease)).collect();
    }
    let mut found = Vec::new();
    let near = leased_near(namespace, leases, top).into_iter();
    for (client, file) in near.filter(|(_, file)| is_live_within(namespace, snapshots, *file, top)) {
        let own = namespace.leases_of_file(file).iter().filter(|lease| lease.client == client);
        found.extend(own.map(|lease| (file, *lease)));
    }
    found
}

/// Names the file by its path below `top`: a node that is confined to a subtree must not learn the rest.
pub(in crate::state) fn describe_lease(
    namespace: &Namespace,
    leases: &Leases,
    file: FileId,
    lease: &LeaseRecord,
    top: FileId,
) -> String {
    let how = if lease.mode == LeaseMode::Write { "writing" } else { "reading" };
    let host = leases.host_of(lease.client).unwrap_or("a host");
    format!("{} is open for {how} on {host} (client {})", path_below(namespace, file, top), lease.client)
}

/// A file at or below `top` in which a host has locked a range, as qemu does in a backing file.
pub fn locked_within(
    namespace: &Namespace,
    leases: &Leases,
    snapshots: &Snapshots,
    top: FileId,
) -> Option<(FileId, ClientId)> {
    let scopes: Vec<Option<FileId>> = match namespace.files_within(top, leases.leased_count()) {
        Some(files) => files.into_iter().map(Some).collect(),
        None => vec![None],
    };
    let held = scopes.into_iter().flat_map(|only| leases.holdings().iter(only));
    let locked = held.filter(|(_, holder)| holder.holding.strongest().is_some());
    locked
        .map(|(file, holder)| (file, holder.client))
        .find(|(file, _)| is_live_within(namespace, snapshots, *file, top))
}

/// A file at or below `top` that is reserved, or for which a guest stands by.
pub(in crate::state) fn reserved_within(
    namespace: &Namespace,
    leases: &Leases,
    snapshots: &Snapshots,
    top: FileId,
) -> Option<(FileId, ClientId)> {
    let keeper = |file| Some((file, leases.reserved_by(file).or_else(|| first_standby(leases, file))?));
    let near = namespace.files_within(top, leases.leased_count());
    let all = near.is_none().then(|| leases.files_with_generations());
    near.into_iter()
        .flatten()
        .chain(all.into_iter().flatten())
        .filter_map(keeper)
        .find(|(file, _)| is_live_within(namespace, snapshots, *file, top))
}

pub(in crate::state) fn ownership(
    namespace: &Namespace,
    leases: &Leases,
    recoveries: &Recoveries,
    file: FileId,
) -> Result<Ownership, Refusal> {
    let inode = namespace.inode(file)?;
    if inode.kind() != FileKind::File {
        return refuse(Status::InvalidArgument, format!("{file} is not a file"));
    }
    let (first, current) = leases.generations_of(file).map(|r| (r.first, r.current)).unwrap_or_default();
    Ok(Ownership { first, current, written_by: recoveries.data_version(inode.last_writer) })
}

/// Refuses a claim for which it is of no use to ask the holder of the lease.
pub fn check_claim(
    namespace: &Namespace,
    leases: &Leases,
    recoveries: &Recoveries,
    client: ClientId,
    file: FileId,
    claim: OwnerClaim,
) -> Result<(), Refusal> {
    ownership(namespace, leases, recoveries, file)?;
    check_generation(namespace, leases, file, judged_claim(leases, client, file, claim))?;
    match leases.holdings().write_locked_by(client, file).filter(|_| !on(Mutant::TakeFromPausedGuest)) {
        Some(holder) => {
            let host = leases.host_of(holder).unwrap_or("a client");
            refuse(Status::Busy, format!("locked for writing on {host} (client {holder})"))
        }
        None => Ok(()),
    }
}

fn refusal_for(leases: &Leases, obstacle: &Obstacle) -> Refusal {
    let (status, holder) = match obstacle {
        Obstacle::Lock(holder, _) => (Status::FileBusy, *holder),
        Obstacle::Delegations(holders) => (Status::HolderAway, holders[0]),
    };
    let host = leases.host_of(holder).unwrap_or("a client");
    Refusal { status, detail: format!("locked on {host} (client {holder})") }
}

/// Refuses a holding that the session can't have.
pub fn may_hold(
    namespace: &Namespace,
    leases: &Leases,
    client: ClientId,
    file: FileId,
    holding: &Holding,
) -> Result<(), Refusal> {
    if namespace.inode(file)?.kind() != FileKind::File {
        return refuse(Status::InvalidArgument, format!("{file} is not a file"));
    }
    match holding {
        Holding::Locks(locks) if locks.len() > MAX_LOCKS || !locks.iter().all(RangeLock::is_valid) => {
            refuse(Status::InvalidArgument, format!("at most {MAX_LOCKS} valid ranges can be locked"))
        }
        Holding::Locks(locks) => leases
            .holdings()
            .obstacle(client, file, locks)
            .map_or(Ok(()), |obstacle| Err(refusal_for(leases, &obstacle))),
        Holding::Delegation(kind) => {
            let excludes = |theirs: LockKind| theirs.excludes(*kind);
            let mut others = leases.holdings().holders(file).iter().filter(|holder| holder.client != client);
            match others.any(|holder| holder.holding.strongest().is_some_and(excludes)) {
                true => refuse(Status::FileBusy, "another host has locks in the file"),
                false => Ok(()),
            }
        }
    }
}

/// The lock that QEMU would hold on a mount, if another session serves the volume for writing without one. It keeps `qemu-img`
/// from making a torn copy. A mount's own programs say by their locks what they do.
fn lock_of_front_end(state: &State, client: ClientId, file: FileId) -> Option<RangeLock> {
    let (namespace, leases) = (state.namespace(), state.leases());
    let is_front_end =
        |writer: ClientId| leases.program_of(writer).is_some_and(|name| !name.starts_with('/'));
    let mut holders = namespace.leases_of_file(file).iter().map(|lease| lease.client);
    let is_served = is_declared(namespace, file)
        && holders
            .any(|other| other != client && leases.writes(namespace, other, file) && is_front_end(other));
    let (first, last) = (QEMU_WRITE_LOCK_BYTE, QEMU_WRITE_LOCK_BYTE);
    is_served.then_some(RangeLock { first, last, kind: LockKind::Shared, owner: 0, handle: 0, pid: 0 })
}

/// Answers the requests that change nothing.
pub(super) fn lock_query(state: &State, request: &LockRequest) -> Result<MdsReply, Refusal> {
    match *request {
        LockRequest::Test { client, file, lock } => {
            match state.leases().holdings().obstacle(client, file, &[lock]) {
                None => {
                    let served = lock_of_front_end(state, client, file).filter(|theirs| {
                        lock.excludes(theirs) && (lock.first, lock.last) == (theirs.first, theirs.last)
                    });
                    Ok(MdsReply::Locks(Vec::from_iter(
                        served.map(|theirs| (file, Holding::Locks(vec![theirs]))),
                    )))
                }
                Some(Obstacle::Lock(_, theirs)) => {
                    let theirs = RangeLock { owner: 0, handle: 0, pid: 0, ..theirs };
                    Ok(MdsReply::Locks(vec![(file, Holding::Locks(vec![theirs]))]))
                }
                Some(delegations) => Err(refusal_for(state.leases(), &delegations)),
            }
        }
        LockRequest::Set { .. } | LockRequest::Drop { .. } => refuse(Status::BadRequest, "not a query"),
    }
}
