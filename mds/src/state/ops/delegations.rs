//! Directories delegated to one client (docs/decisions/011-delegated-directories.md).
//!
//! A client that makes many files in a directory may acknowledge them to its programs before they are entered here. It
//! holds a lease on the directory, as on a file that it writes to, and the master lets no other client look into the
//! directory until it is given back (`master/clients/delegations.rs`). With the lease the client gets files without names, each
//! with a lease and a first chunk. If the client vanishes, they are deleted with its session, like files that were
//! removed while they were open.

use super::Tables;
use super::chunks::allocate;
use super::files::{changed_directory, unlink};
use super::leases::{drop_unwritten, open_lease, release};
use crate::state::answer::{Effect, Refusal, refuse, refuse_name};
use crate::state::command::Placement;
use crate::state::namespace::{Body, Inode, Runs};
use crate::state::queries::delegate_of;
use wire::mds_api::{Delegated, FileKind, LeaseMode, MdsReply, NameChange, NewName, RefusedName};
use wire::{ClientId, CsId, FileId, Status};

pub(in crate::state) fn delegate(
    tables: &mut Tables,
    client: ClientId,
    directory: FileId,
    replicas: &[Vec<CsId>],
) -> Result<MdsReply, Refusal> {
    tables.namespace.check_directory(directory)?;
    let lease = open_lease(tables.namespace, tables.leases, client, directory, LeaseMode::Write)?;
    let above = tables.namespace.inode(directory)?;
    let policy = above.policy;
    let chunk_bytes = above.chunk_bytes;
    let first_file = tables.namespace.next_id();
    let first_lease = tables.leases.next_id();
    for replicas in replicas {
        let body = Body::File { size_bytes: 0, chunks: Runs::default() };
        let file = tables.namespace.create(Inode::new(body, policy, chunk_bytes, FileId(0)));
        let lease = open_lease(tables.namespace, tables.leases, client, file, LeaseMode::Write)?;
        if !replicas.is_empty() {
            let placement = Placement { index: 0, replicas: replicas.clone() };
            // Fails if its servers have gone since they were chosen: the client gives such a file back.
            let _ = allocate(tables, client, file, lease, (0, 1), &[placement], &[]);
        }
    }
    let directory = tables.namespace.attr(directory)?;
    let files = replicas.len() as u32;
    let delegated = Delegated { directory, lease, first_file, first_lease, files, chunks: Vec::new() };
    Ok(MdsReply::Delegated(Box::new(delegated)))
}

/// Enters what a client has done in a directory. Changes that fail are returned by name; all others are made.
pub(in crate::state) fn enter_changes(
    tables: &mut Tables,
    client: ClientId,
    directory: FileId,
    changes: &[NameChange],
    times_ns: Option<(i64, i64)>,
    now: i64,
) -> Result<MdsReply, Refusal> {
    tables.namespace.check_directory(directory)?;
    // A client that repeats this after its session has ended does not hold the directory any more.
    if delegate_of(tables.namespace, directory).is_none_or(|(holder, _)| holder != client) {
        return refuse(Status::LeaseLost, "the directory is not delegated to the client");
    }
    let &Inode { mtime_ns: mtime_was_ns, ctime_ns: ctime_was_ns, .. } = tables.namespace.inode(directory)?;
    let mut refused = Vec::new();
    for change in changes {
        let (name, result) = match change {
            NameChange::Add(new) => (&new.name, add_name(tables, client, directory, new, now)),
            NameChange::Remove { name } => (name, unlink(tables, directory, name, false, now).map(drop)),
        };
        if let Err(refusal) = result
            && !(matches!(change, NameChange::Remove { .. }) && refusal.status == Status::NotFound)
        {
            refused.push(RefusedName { name: name.clone(), status: refusal.status });
        }
    }
    // Other times would look as if somebody had changed the directory since.
    if let Some((mtime_ns, ctime_ns)) = times_ns {
        let inode = tables.namespace.inode_mut(directory)?;
        // The client may have made a directory here meanwhile.
        inode.mtime_ns = if ctime_ns > ctime_was_ns { mtime_ns } else { mtime_was_ns };
        inode.ctime_ns = ctime_ns.max(ctime_was_ns.saturating_add(1));
    }
    let directory = changed_directory(tables.namespace, directory, ctime_was_ns)?;
    Ok(MdsReply::Entered { directory, refused })
}

fn add_name(
    tables: &mut Tables,
    client: ClientId,
    directory: FileId,
    new: &NewName,
    now: i64,
) -> Result<(), Refusal> {
    tables.namespace.check_new_name(&new.name)?;
    let file = new.lease.file;
    let lease = new.lease.lease;
    if !tables.leases.holds(tables.namespace, client, file, lease)
        || tables.namespace.inode(file)?.parent != FileId(0)
    {
        return refuse(Status::LeaseLost, format!("lease {lease} of file {file}"));
    }
    if tables.namespace.inode(file)?.kind() != FileKind::File {
        return refuse(Status::InvalidArgument, format!("{file} is not a file"));
    }
    if tables.namespace.entry(directory, &new.name)?.is_some() {
        return refuse_name(Status::Exists, &new.name);
    }
    let policy = tables.namespace.inode(directory)?.policy;
    let inode = tables.namespace.inode_mut(file)?;
    (inode.mode, inode.uid, inode.gid) = (new.mode, new.uid, new.gid);
    inode.atime_ns = new.atime_ns;
    inode.mtime_ns = new.lease.mtime_ns.unwrap_or(new.ctime_ns);
    inode.ctime_ns = new.ctime_ns;
    if let (Body::File { size_bytes, .. }, Some(size)) = (&mut inode.body, new.lease.size_bytes) {
        *size_bytes = (*size_bytes).max(size);
    }
    // An attribute that was set since the file was made applies to it as to all new files.
    if std::mem::replace(&mut inode.policy, policy) != policy {
        tables.chunks.forget_policies([file]);
        tables.effects.push(Effect::PolicyChanged);
    }
    tables.namespace.insert_name(directory, &new.name, file, now);
    if new.closed {
        release(tables, client, file, lease);
        drop_unwritten(tables, file);
    }
    Ok(())
}
