//! Puts files into the trash, brings them back, and deletes them from there (docs/admin-guide/trash.md).

use super::confinement::confine_leases_of;
use super::immutable::check_not_immutable;
use super::reclaim::drop_if_unused;
use super::{Tables, nanoseconds};
use crate::state::answer::{Refusal, refuse};
use crate::state::namespace::{Namespace, Trashed};
use rkyv::{Archive, Deserialize, Serialize};
use wire::mds_api::{FileKind, MAX_TRASH_BATCH, MdsReply, TrashRequest};
use wire::property::TRASH;
use wire::{FileId, Status};

/// Entries of the trash that one log entry expires, and the bytes at which it ends sooner.
const EXPIRED_AT_ONCE: usize = 2048;
const EXPIRED_BYTES: u64 = 1 << 40;

#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum TrashOp {
    /// Each entry with its new directory and name.
    Restore(Vec<(FileId, FileId, String)>),
    Purge(Vec<FileId>),
    /// Deletes some of the entries that expire up to this time, the earliest first. Only old logs have it.
    Expire {
        until_ms: u64,
    },
}

impl TrashOp {
    pub(in crate::state) fn from_request(request: TrashRequest) -> Option<TrashOp> {
        match request {
            TrashRequest::Restore(entries) => {
                Some(TrashOp::Restore(entries.into_iter().map(|e| (e.file, e.directory, e.name)).collect()))
            }
            TrashRequest::Purge(files) => Some(TrashOp::Purge(files)),
            TrashRequest::Totals | TrashRequest::List { .. } => None,
        }
    }
}

/// A name is about to be removed or replaced: keeps its file if that is the last name, and the trash is on there.
pub(in crate::state) fn keep_in_trash(
    namespace: &mut Namespace,
    file: FileId,
    directory: FileId,
    name: &str,
    now_ns: i64,
) {
    let removed_ms = u64::try_from(now_ns / 1_000_000).unwrap_or(0);
    let kept_s = namespace.property_number(file, TRASH).filter(|seconds| *seconds > 0);
    let own = kept_s.map(|seconds| removed_ms.saturating_add(seconds.saturating_mul(1000)));
    let below = namespace.trash().removed_from(file).map(|record| record.expires_ms.saturating_add(1)).max();
    let Some(expires_ms) = own.max(below) else { return };
    if let Ok(attr) = namespace.attr(file)
        && (attr.links <= 1 || attr.kind == FileKind::Directory)
    {
        let name = name.to_string();
        let used_bytes = attr.allocated_bytes;
        namespace.put_in_trash(file, Trashed { directory, name, removed_ms, expires_ms, used_bytes });
    }
}

pub(in crate::state) fn trash_op(
    tables: &mut Tables,
    now_ms: u64,
    op: &TrashOp,
) -> Result<MdsReply, Refusal> {
    let too_many = || refuse(Status::InvalidArgument, format!("at most {MAX_TRASH_BATCH} entries at once"));
    match op {
        TrashOp::Restore(entries) if entries.len() > MAX_TRASH_BATCH => return too_many(),
        TrashOp::Purge(files) if files.len() > MAX_TRASH_BATCH => return too_many(),
        TrashOp::Restore(entries) => {
            let now = nanoseconds(now_ms);
            for (file, directory, name) in entries {
                restore_entry(tables, *file, *directory, name, now)?;
            }
        }
        TrashOp::Purge(files) => {
            for file in files {
                if tables.namespace.trash().removed_from(*file).next().is_none() {
                    purge(tables, *file);
                }
            }
        }
        TrashOp::Expire { until_ms } => {
            let mut count = 0;
            let mut bytes = 0u64;
            while let Some((expires_ms, file)) = tables.namespace.trash().first_to_expire()
                && expires_ms <= *until_ms
                && count < EXPIRED_AT_ONCE
                && bytes < EXPIRED_BYTES
            {
                count += 1;
                bytes = bytes.saturating_add(purge(tables, file));
            }
        }
    }
    Ok(MdsReply::Done)
}

/// Returns the bytes that the entry has used.
fn purge(tables: &mut Tables, file: FileId) -> u64 {
    let Some(record) = tables.namespace.take_from_trash(file) else { return 0 };
    drop_if_unused(tables, file);
    record.used_bytes
}

fn restore_entry(
    tables: &mut Tables,
    file: FileId,
    directory: FileId,
    name: &str,
    now: i64,
) -> Result<(), Refusal> {
    tables.namespace.check_new_name(name)?;
    check_not_immutable(tables.namespace, directory)?;
    match tables.namespace.entry(directory, name)? {
        // Commands have no session that would remember the answer to a repeated request.
        Some(there) if there == file => return Ok(()),
        Some(_) => return refuse(Status::Exists, format!("'{name}' exists by now")),
        None => tables.namespace.check_directory(directory)?,
    }
    if !tables.namespace.trash().contains(file) || tables.namespace.inode(file)?.is_named(file) {
        return refuse(Status::NotFound, format!("'{name}' is no longer in the trash"));
    }
    tables.namespace.take_from_trash(file);
    tables.namespace.insert_name(directory, name, file, now);
    tables.namespace.inode_mut(file)?.changed(now);
    // Without a name the file was within reach of all who had it open.
    confine_leases_of(tables, file);
    Ok(())
}
