//! The counts of chunks, their sums for files, and the usage records.

use super::Tables;
use crate::state::chunks::StoredCount;
use crate::state::namespace::{Namespace, StoredSpace};
use crate::state::queries::is_live_file;
use crate::state::snapshots::Snapshots;
use crate::state::usage::{Figures, Usages};
use rkyv::{Archive, Deserialize, Serialize};
use wire::mds_api::is_volume;
use wire::{ChunkId, FileId};

/// A log entry of the master about space. Level 9.
#[derive(Clone, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum SpaceOp {
    Counts(Vec<(ChunkId, StoredCount)>),
    /// A file without sums is too small to be counted.
    Sums(Vec<(FileId, Option<StoredSpace>)>),
    /// Gives these volumes a record in the present hour.
    Record(Vec<FileId>),
    /// Makes one part of the records of this hour.
    Close {
        hour: u32,
    },
    Expire {
        before_hour: u32,
    },
}

pub(in crate::state) fn space_op(tables: &mut Tables, now_ms: u64, op: &SpaceOp) {
    let Tables { namespace, chunks, snapshots, usages, .. } = tables;
    match op {
        SpaceOp::Counts(counts) => counts.iter().for_each(|(chunk, count)| chunks.set_count(*chunk, *count)),
        SpaceOp::Sums(sums) => {
            for &(file, space) in sums {
                namespace.set_space(file, space);
                namespace.drop_estimate_if_counted(file);
                record(namespace, snapshots, usages, now_ms, file, None);
            }
        }
        SpaceOp::Record(files) => {
            files.iter().for_each(|file| record(namespace, snapshots, usages, now_ms, *file, None))
        }
        SpaceOp::Close { hour } => usages.close(*hour),
        SpaceOp::Expire { before_hour } => usages.expire(*before_hour),
    }
}

/// Brings the record of a volume up to date. One that was deleted a moment ago still gets its last `activity`.
pub(in crate::state) fn record(
    namespace: &Namespace,
    snapshots: &Snapshots,
    usages: &mut Usages,
    now_ms: u64,
    file: FileId,
    activity: Option<Figures>,
) {
    if !is_live_file(namespace, file) {
        if let Some((figures, (path, space))) = activity.zip(usages.last_seen(file)) {
            usages.add(now_ms, file, path, figures.with_space(space));
        }
        return;
    }
    let Some(attr) = namespace.attr(file).ok().filter(|_| !snapshots.is_frozen(file)) else { return };
    let has_xattr = |name: &str| namespace.has_xattr(file, name);
    let path = namespace.unmasked_path_of(file);
    if is_volume(path.rsplit('/').next().unwrap_or_default(), attr.size_bytes, has_xattr) {
        // A chunk that is not counted yet must not be billed as full.
        let space = namespace.stored_space(file).unwrap_or_default();
        let space = [attr.size_bytes, space.used_bytes.min(attr.allocated_bytes), space.snapshots_bytes];
        usages.add(now_ms, file, path, activity.unwrap_or_default().with_space(space));
    }
}
