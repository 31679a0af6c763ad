//! Whose claims on a file count, and what they keep others from (docs/internals/ownership.md).

use super::volumes::check_not_written;
use crate::state::answer::{Refusal, refuse};
use crate::state::leases::{Leases, Standby, Suspension};
use crate::state::namespace::Namespace;
use shards::mutant::{Mutant, on};
use wire::mds_api::{LeaseMode, OwnerClaim, Ownership};
use wire::{ClientId, FileId, Status};

fn is_current(leases: &Leases, file: FileId, claim: OwnerClaim) -> bool {
    leases.generations_of(file).is_some_and(|record| {
        claim.is_valid(&Ownership { first: record.first, current: record.current, ..Ownership::default() })
    })
}

/// The claim by which a session is judged: a successor may have been overtaken by a later one.
pub fn judged_claim(leases: &Leases, client: ClientId, file: FileId, claim: OwnerClaim) -> OwnerClaim {
    let recorded = leases
        .claimants()
        .migration(file)
        .and_then(|migration| migration.standbys.iter().find(|standby| standby.client == client));
    match (claim, recorded.map(|standby| standby.claim)) {
        (OwnerClaim::Successor(since), Some(OwnerClaim::Owner(left))) if since <= left => {
            OwnerClaim::Owner(left)
        }
        _ => claim,
    }
}

/// The standbys that count, in order of arrival.
pub fn standbys(leases: &Leases, file: FileId) -> impl Iterator<Item = Standby> {
    let all = leases.claimants().migration(file).into_iter().flat_map(|migration| &migration.standbys);
    all.copied().filter(move |standby| {
        leases.session_exists(standby.client) && is_current(leases, file, standby.claim)
    })
}

/// The session whose guest has the file while nobody has its lease: a former owner that can still resume, else the first
/// announced target, else the first that came.
pub fn first_standby(leases: &Leases, file: FileId) -> Option<ClientId> {
    let rank = |standby: &Standby| (matches!(standby.claim, OwnerClaim::Successor(_)), !standby.is_announced);
    let first = standbys(leases, file).min_by_key(rank).filter(|_| !on(Mutant::StandbyIsUnprotected));
    first.map(|standby| standby.client)
}

/// The standby that keeps this session from a write lease which continues no earlier one.
pub fn standby_against(
    namespace: &Namespace,
    leases: &Leases,
    client: ClientId,
    file: FileId,
) -> Option<ClientId> {
    first_standby(leases, file).filter(|first| {
        *first != client
            && leases.reserved_by(file) != Some(client)
            && !leases.writes(namespace, client, file)
    })
}

/// The session that has the write lease or the reservation.
pub(in crate::state) fn holder_of(namespace: &Namespace, leases: &Leases, file: FileId) -> Option<ClientId> {
    let writer = namespace.leases_of_file(file).iter().find(|lease| lease.mode == LeaseMode::Write);
    writer.map(|lease| lease.client).or(leases.reserved_by(file))
}

/// Refuses to take the last name of a disk that a daemon keeps for a guest, or of any volume with a writer. The guest would go
/// on writing to a file that ends with its lease.
pub(in crate::state) fn check_not_owned(
    namespace: &Namespace,
    leases: &Leases,
    file: FileId,
    name: &str,
) -> Result<(), Refusal> {
    let keeper = holder_of(namespace, leases, file).or_else(|| first_standby(leases, file));
    match keeper.filter(|client| leases.has_attached(*client, file)).and_then(|client| leases.host_of(client))
    {
        Some(host) if namespace.attr(file)?.links == 1 => refuse(
            Status::FileBusy,
            format!("'{name}' has a guest on {host}: stop it, or run 'volume detach --force' there"),
        ),
        _ => check_not_written(namespace, leases, file, name),
    }
}

/// Refuses unless the source's guest has ended, and this session is next.
pub fn check_inheritance(
    namespace: &Namespace,
    leases: &Leases,
    client: ClientId,
    file: FileId,
) -> Result<(), Refusal> {
    let source = leases.claimants().migration(file).and_then(|migration| migration.source);
    let has_ended = source.is_some_and(|source| leases.session_exists(source))
        && holder_of(namespace, leases, file).is_none_or(|holder| holder == client);
    match has_ended && first_standby(leases, file) == Some(client) {
        true => Ok(()),
        false => refuse(Status::FileBusy, "the guest that has the file is not known to have ended"),
    }
}

/// The file's suspension, unless it is known that the file has changed since.
pub(in crate::state) fn suspension(
    namespace: &Namespace,
    leases: &Leases,
    file: FileId,
) -> Option<Suspension> {
    let suspension = leases.claimants().suspension(file)?;
    let inode = namespace.get(file)?;
    let is_unchanged = inode.last_writer == suspension.lease && inode.mtime_ns == suspension.mtime_ns;
    (is_unchanged && !leases.is_revoking(suspension.lease)).then_some(suspension)
}

pub(in crate::state) fn refuse_while_suspended<T>() -> Result<T, Refusal> {
    refuse(Status::FileBusy, "another program has the file open for writing, and has not changed it yet")
}

/// Refuses with LeaseLost if the claim will never be valid again, and with FileBusy while that is not known.
pub fn check_generation(
    namespace: &Namespace,
    leases: &Leases,
    file: FileId,
    claim: OwnerClaim,
) -> Result<(), Refusal> {
    let was_valid = |Suspension { first, current, .. }| {
        claim.is_valid(&Ownership { first, current, ..Ownership::default() })
    };
    if is_current(leases, file, claim) {
        Ok(())
    } else if suspension(namespace, leases, file).is_some_and(was_valid) {
        refuse_while_suspended()
    } else {
        refuse(Status::LeaseLost, "another writer, a rollback or a revocation has come in between")
    }
}
