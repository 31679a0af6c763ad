//! Snapshots of files and directories. Errors do not name the path, which the caller adds.

use super::{Metadata, Result, refuse, unexpected};
use wire::mds_api::{MdsReply, MdsRequest, SnapshotId, SnapshotInfo, SnapshotReply, SnapshotRequest};
use wire::{ClientId, FileId, Status};

fn request(mds: &mut impl Metadata, request: SnapshotRequest) -> Result<MdsReply> {
    mds.request(MdsRequest::Snapshot(Box::new(request)))
}

fn query(mds: &mut impl Metadata, query: SnapshotRequest) -> Result<SnapshotReply> {
    match request(mds, query)? {
        MdsReply::Snapshot(reply) => Ok(*reply),
        _ => unexpected(),
    }
}

/// The oldest first.
pub fn list(mds: &mut impl Metadata, file: FileId) -> Result<Vec<SnapshotInfo>> {
    match query(mds, SnapshotRequest::List { file })? {
        SnapshotReply::List(all) => Ok(all),
        _ => unexpected(),
    }
}

pub fn find(mds: &mut impl Metadata, file: FileId, name: &str) -> Result<SnapshotInfo> {
    let found = list(mds, file)?.into_iter().find(|snapshot| snapshot.name == name);
    found.map_or_else(|| refuse(Status::NotFound, format!("it has no snapshot '{name}'")), Ok)
}

/// Refused if the name exists.
pub fn create(mds: &mut impl Metadata, file: FileId, name: &str) -> Result<SnapshotInfo> {
    let id = SnapshotId(shards::host::random_bytes());
    match query(mds, SnapshotRequest::Create { file, source: file, name: name.into(), id, created_ms: None })?
    {
        SnapshotReply::List(mut one) if one.len() == 1 => Ok(one.remove(0)),
        _ => unexpected(),
    }
}

pub fn rollback(mds: &mut impl Metadata, file: FileId, name: &str) -> Result<SnapshotInfo> {
    let snapshot = find(mds, file, name)?;
    request(mds, SnapshotRequest::Rollback { client: ClientId(0), file, to: snapshot.root }).map(|_| snapshot)
}

pub fn delete(mds: &mut impl Metadata, file: FileId, name: &str) -> Result<SnapshotInfo> {
    let snapshot = find(mds, file, name)?;
    request(mds, SnapshotRequest::Delete { client: ClientId(0), file, id: snapshot.id }).map(|_| snapshot)
}

/// For a file in a snapshot, the one that it was taken of.
pub fn origin(mds: &mut impl Metadata, file: FileId) -> Result<Option<FileId>> {
    match query(mds, SnapshotRequest::Origins { files: vec![file] })? {
        SnapshotReply::Origins(origins) => Ok(origins.into_iter().next().flatten()),
        _ => unexpected(),
    }
}
