//! Runs a [`PosixChange`] (docs/internals/posix.md).

use super::Tables;
use super::confinement::confine_leases_of;
use super::files::{changed_directory, nested_rename};
use super::immutable::set_immutable;
use super::keys::inherit_key;
use super::leases::open_lease;
use super::ranges::share_chunks;
use crate::state::answer::{Refusal, refuse, refuse_name};
use crate::state::cluster::Cluster;
use crate::state::command::Op;
use crate::state::leases::Leases;
use crate::state::namespace::{Body, FILL_XATTR, Inode, Namespace, Runs, acl};
use wire::mds_api::{FULL, FileKind, LeaseMode, MdsReply, PosixChange, Special};
use wire::{BLOCK_BYTES, ClientId, FileId, LeaseId, Status};

const SET_GROUP_ID: u32 = 0o2000;
/// As in ext4.
const MAX_LINKS: u32 = 65_000;

pub(in crate::state) fn posix_op(
    tables: &mut Tables,
    client: ClientId,
    now: i64,
    change: &PosixChange,
) -> Result<MdsReply, Refusal> {
    match *change {
        PosixChange::Link { file, parent, ref name } => link(tables, client, file, (parent, name), now),
        PosixChange::CreateUnnamed { parent, mode, uid, gid } => create_unnamed(
            tables.namespace,
            tables.leases,
            tables.cluster,
            client,
            parent,
            (mode, uid, gid),
            now,
        ),
        PosixChange::RenameWhiteout { from_parent, ref from_name, uid, gid, .. } => {
            let rename = change.as_rename(client).as_ref().and_then(Op::from_request);
            let (_, rename) = rename.expect("a whiteout comes with a rename");
            let mut reply = nested_rename(tables, client, &rename, now)?;
            if let MdsReply::Renamed { from, .. } = &mut reply {
                let body = Body::Special(Special::CharacterDevice { device: 0 });
                let whiteout =
                    new_inode(tables.namespace, tables.cluster, from_parent, body, (0, uid, gid), now)?;
                tables.namespace.link_into(whiteout, from_parent, from_name, now);
                from.attr = tables.namespace.attr(from_parent)?;
            }
            Ok(reply)
        }
        PosixChange::SetImmutable { file, is_immutable } => {
            set_immutable(tables.namespace, tables.leases, client, file, is_immutable, now)
        }
        PosixChange::SetFill { file, lease, fill } => {
            set_fill(tables.namespace, tables.leases, client, file, lease, fill)
        }
        PosixChange::ShareChunks { from, to, lease, size_bytes, offset, end } => {
            share_chunks(tables, client, from, (to, lease, size_bytes), offset..end)
        }
    }
}

fn link(
    tables: &mut Tables,
    client: ClientId,
    file: FileId,
    (parent, name): (FileId, &str),
    now: i64,
) -> Result<MdsReply, Refusal> {
    tables.namespace.check_new_name(name)?;
    tables.namespace.check_directory(parent)?;
    if tables.namespace.entry(parent, name)?.is_some() {
        return refuse_name(Status::Exists, name);
    }
    if tables.namespace.inode(file)?.kind() == FileKind::Directory {
        return refuse(Status::NotPermitted, "a directory can't have a second name");
    }
    match tables.namespace.link_count(file) {
        0 if !tables.leases.writes(tables.namespace, client, file)
            || tables.namespace.trash().contains(file) =>
        {
            return refuse(Status::NotFound, "the file was removed");
        }
        MAX_LINKS.. => {
            return refuse(Status::TooManyLinks, format!("a file has at most {MAX_LINKS} names"));
        }
        _ => {}
    }
    let ctime_was_ns = tables.namespace.link_into(file, parent, name, now);
    tables.namespace.inode_mut(file)?.changed(now);
    // An unnamed file was within reach of all who had it open.
    confine_leases_of(tables, file);
    let directory = Some(changed_directory(tables.namespace, parent, ctime_was_ns)?);
    Ok(MdsReply::Created { attr: tables.namespace.attr(file)?, lease: None, first: None, directory })
}

/// Makes a file without a name, with what it inherits from a directory.
fn new_inode(
    namespace: &mut Namespace,
    cluster: &Cluster,
    directory: FileId,
    body: Body,
    (mode, uid, gid): (u32, u32, u32),
    now: i64,
) -> Result<FileId, Refusal> {
    let above = namespace.inode(directory)?;
    let gid = if above.mode & SET_GROUP_ID == 0 { gid } else { above.gid };
    let bare = Inode::new(body, above.policy, above.chunk_bytes, FileId(0));
    let mut inode = Inode { mode, uid, gid, atime_ns: now, mtime_ns: now, ctime_ns: now, ..bare };
    acl::inherit(above, &mut inode);
    inherit_key(namespace, cluster, directory, &mut inode, now);
    Ok(namespace.create(inode))
}

fn create_unnamed(
    namespace: &mut Namespace,
    leases: &mut Leases,
    cluster: &Cluster,
    client: ClientId,
    parent: FileId,
    owner: (u32, u32, u32),
    now: i64,
) -> Result<MdsReply, Refusal> {
    namespace.check_directory(parent)?;
    // Only the end of its lease deletes the file.
    leases.check_session(client)?;
    let file = new_inode(
        namespace,
        cluster,
        parent,
        Body::File { size_bytes: 0, chunks: Runs::default() },
        owner,
        now,
    )?;
    let lease = Some(open_lease(namespace, leases, client, file, LeaseMode::Write)?);
    Ok(MdsReply::Created { attr: namespace.attr(file)?, lease, first: None, directory: None })
}

/// The ctime stays: backup programs would take the file for changed.
fn set_fill(
    namespace: &mut Namespace,
    leases: &Leases,
    client: ClientId,
    file: FileId,
    lease: LeaseId,
    fill: u32,
) -> Result<MdsReply, Refusal> {
    if !leases.holds(namespace, client, file, lease) || namespace.inode(file)?.kind() != FileKind::File {
        return refuse(Status::LeaseLost, format!("lease {lease} of file {file}"));
    }
    if namespace.rules().takes_estimates() {
        let size_bytes = namespace.attr(file)?.size_bytes;
        if size_bytes >= wire::space::MIN_COUNTED_BYTES {
            let data_bytes = (u128::from(size_bytes) * u128::from(fill.min(FULL)) / u128::from(FULL)) as u64;
            namespace.set_estimate(file, data_bytes - data_bytes % BLOCK_BYTES as u64);
        }
    } else {
        namespace.inode_mut(file)?.change_extras(|extras| match fill {
            FULL.. => extras.xattrs.remove(FILL_XATTR),
            _ => extras.xattrs.insert(FILL_XATTR.into(), fill.to_le_bytes().into()),
        });
    }
    namespace.attr(file).map(MdsReply::Attr)
}
