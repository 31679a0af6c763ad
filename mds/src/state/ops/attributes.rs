//! Changes the size, the times, the owner and the extended attributes of a file.

use super::chunks::give_up_chunks;
use super::trash::keep_contents;
use super::{Answered, Tables};
use crate::state::answer::refuse;
use crate::state::namespace::{Body, FILL_XATTR, MARK_XATTR, Namespace, acl};
use crate::state::queries::mark_of;
use wire::mds_api::{AttrChange, FileKind, MdsReply, mode_bits};
use wire::space::MIN_COUNTED_BYTES;
use wire::{ChunkId, ClientId, FileId, Status};

const MOST_XATTR_BYTES: usize = 64 << 10;
/// Limit for all attributes of a file together, with their names.
const MOST_XATTRS_BYTES: usize = 1 << 20;

pub(in crate::state) fn set_attr(
    tables: &mut Tables,
    client: ClientId,
    file: FileId,
    change: &AttrChange,
    now: i64,
) -> Answered {
    let cuts = change.size_bytes.is_some() && tables.namespace.inode(file)?.kind() == FileKind::File;
    // A client may repeat this after its session has ended: it must not cut off what others wrote since.
    if cuts && !tables.leases.writes(tables.namespace, client, file) {
        return refuse(Status::LeaseLost, format!("file {file} is not open for writing"));
    }
    let is_kept = change.size_bytes.is_some_and(|size| keep_contents(tables, file, size, now));
    let has_posix = tables.namespace.rules().has_posix();
    // No sums would ever replace the estimate of a smaller file.
    let fill_lasts_from = if tables.namespace.rules().takes_estimates() { MIN_COUNTED_BYTES } else { 1 };
    let inode = tables.namespace.inode_mut(file)?;
    if change.size_bytes.is_some() && inode.kind() != FileKind::File {
        let status =
            if inode.kind() == FileKind::Directory { Status::IsDirectory } else { Status::InvalidArgument };
        return refuse(status, format!("file {file} has no size to set"));
    }
    // After a truncation programs see the time of the host that did it, as after a write.
    let written_ns = change.size_bytes.and(change.mtime_ns).unwrap_or(now);
    inode.changed(now.max(written_ns));
    inode.mode = change.mode.unwrap_or(inode.mode);
    if has_posix && change.mode.is_some() {
        acl::follow_mode(inode);
    }
    if has_posix && change.size_bytes.is_some_and(|size| size < fill_lasts_from) {
        inode.change_extras(|extras| extras.xattrs.remove(FILL_XATTR));
    }
    if change.drops_privileges && inode.kind() != FileKind::Directory {
        inode.drop_privileges(change.mode.is_some());
    }
    inode.uid = change.uid.unwrap_or(inode.uid);
    inode.gid = change.gid.unwrap_or(inode.gid);
    let mut dropped: Vec<ChunkId> = Vec::new();
    if let (Some(size), Body::File { size_bytes, chunks: runs }) = (change.size_bytes, &mut inode.body) {
        let first_gone = size.div_ceil(u64::from(inode.chunk_bytes)).min(u64::from(u32::MAX)) as u32;
        dropped = runs.split_off(first_gone);
        *size_bytes = size;
        inode.mtime_ns = now;
    }
    inode.mtime_ns = change.mtime_ns.unwrap_or(inode.mtime_ns);
    inode.atime_ns = change.atime_ns.unwrap_or(inode.atime_ns);
    give_up_chunks(tables, file, &dropped);
    let mut attr = tables.namespace.attr(file)?;
    if is_kept {
        attr.mode |= mode_bits::KEPT_IN_TRASH;
    }
    Ok(MdsReply::Attr(attr))
}

pub(in crate::state) fn set_xattr(
    namespace: &mut Namespace,
    file: FileId,
    name: &str,
    value: &[u8],
    create_only: bool,
    replace_only: bool,
    now: i64,
) -> Answered {
    if value.len() > MOST_XATTR_BYTES || name.len() > 255 {
        return refuse(Status::InvalidArgument, "attributes have at most 64 KiB, names 255 bytes");
    }
    let is_acl = namespace.rules().has_posix() && wire::mds_api::is_acl(name);
    let inode = namespace.inode(file)?;
    let old = inode.xattr(name);
    match (old.is_some(), create_only, replace_only) {
        (true, true, _) => return refuse(Status::Exists, name),
        (false, _, true) => return refuse(Status::NoAttribute, name),
        _ => {}
    }
    let old_bytes = old.map_or(0, |old| name.len() + old.len());
    let all_bytes = inode.xattr_bytes() - old_bytes + name.len() + value.len();
    if all_bytes > MOST_XATTRS_BYTES {
        return refuse(Status::NoSpace, "all attributes of a file together have at most 1 MiB");
    }
    namespace.update_inode(file, |inode| {
        match is_acl {
            true => acl::set(inode, name, value)?,
            false => _ = inode.change_extras(|extras| extras.xattrs.insert(name.into(), value.into())),
        }
        inode.changed(now);
        Ok(MdsReply::Done)
    })?
}

pub(in crate::state) fn remove_xattr(
    namespace: &mut Namespace,
    file: FileId,
    name: &str,
    now: i64,
) -> Answered {
    namespace.update_inode(file, |inode| {
        if inode.change_extras(|extras| extras.xattrs.remove(name)).is_none() {
            return refuse(Status::NoAttribute, name);
        }
        inode.changed(now);
        Ok(MdsReply::Done)
    })?
}

/// Adds to the mark of a file. The first former size stays.
pub(super) fn add_mark(namespace: &mut Namespace, file: FileId, doubts: u8, former_bytes: Option<u64>) {
    let (had, former) = mark_of(namespace, file);
    let size = former.or(former_bytes).into_iter().flat_map(u64::to_le_bytes);
    let value = [had | doubts].into_iter().chain(size).collect();
    // A file that is gone needs no mark.
    let _ = namespace.update_inode(file, |inode| {
        inode.change_extras(|extras| extras.xattrs.insert(MARK_XATTR.into(), value))
    });
}
