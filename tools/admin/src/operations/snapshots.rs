//! Snapshots of files and directories. Errors do not name the path, which the caller adds.

use super::Metadata;
use crate::{Error, Result};
use std::collections::HashSet;
use wire::ask;
use wire::mds_api::{ListedSnapshot, SnapshotId, SnapshotInfo, SnapshotPosition};
use wire::{ClientId, FileId, Status};

/// A snapshot, as `--json` and the HTTP API show it.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, schemars::JsonSchema)]
pub struct Snapshot {
    pub path: String,
    pub name: String,
    pub id: String,
    /// Seconds since 1970.
    pub created: u64,
    pub created_ms: u64,
    #[schemars(extend("enum" = ["file", "directory"]))]
    pub kind: &'static str,
    pub files: u64,
    /// The sum of the files' sizes, in bytes.
    pub size: u64,
    /// The period in seconds of the schedule that has taken it.
    pub schedule: Option<u64>,
}

impl Snapshot {
    pub fn new(path: &str, info: &SnapshotInfo) -> Snapshot {
        Snapshot {
            path: path.into(),
            name: info.name.clone(),
            id: info.id.to_string(),
            created: info.created_ms / 1000,
            created_ms: info.created_ms,
            kind: if info.is_directory { "directory" } else { "file" },
            files: info.files,
            size: info.size_bytes,
            schedule: (info.every_s != 0).then_some(info.every_s),
        }
    }
}

/// The oldest first.
pub fn list(mds: &mut impl Metadata, file: FileId) -> Result<Vec<SnapshotInfo>> {
    mds.ask(ask::ListSnapshots { file })
}

/// The wanted ones of `top` and of all below it, in the order of their paths. A file with several names counts once.
pub fn list_below(
    mds: &mut impl Metadata,
    top: FileId,
    is_wanted: impl Fn(&SnapshotInfo) -> bool,
) -> Result<Vec<ListedSnapshot>> {
    let mut all = Vec::new();
    let mut roots = HashSet::new();
    let mut next = Some(SnapshotPosition::default());
    while let Some(after) = next {
        let page = mds.ask(ask::ListSnapshotsBelow { top, after })?;
        next = page.next;
        let wanted = page.snapshots.into_iter().filter(|listed| is_wanted(&listed.info));
        all.extend(wanted.filter(|listed| roots.insert(listed.info.root)));
    }
    Ok(all)
}

pub fn find(mds: &mut impl Metadata, file: FileId, name: &str) -> Result<SnapshotInfo> {
    let found = list(mds, file)?.into_iter().find(|snapshot| snapshot.name == name);
    found.ok_or_else(|| Error::NoSnapshot { name: name.into() })
}

/// Refused if the name exists.
pub fn create(mds: &mut impl Metadata, file: FileId, name: &str) -> Result<SnapshotInfo> {
    let id = SnapshotId(shards::host::random_bytes());
    mds.ask(ask::CreateSnapshot { file, source: file, name: name.into(), id, created_ms: None })
}

pub fn rollback(mds: &mut impl Metadata, file: FileId, name: &str) -> Result<SnapshotInfo> {
    let snapshot = find(mds, file, name)?;
    mds.ask(ask::Rollback { client: ClientId(0), file, to: snapshot.root }).map(|()| snapshot)
}

/// Unless `erase`, the trash keeps the volumes in the snapshot.
fn delete_by_id(mds: &mut impl Metadata, file: FileId, id: SnapshotId, erase: bool) -> Result<()> {
    let client = ClientId(0);
    if !erase {
        match mds.ask(ask::TrashSnapshot { client, file, id }) {
            // The cluster's level is too low.
            Err(error) if error.status() == Some(Status::NotSupported) => {}
            answer => return answer,
        }
    }
    mds.ask(ask::DeleteSnapshot { client, file, id })
}

pub fn delete(mds: &mut impl Metadata, file: FileId, name: &str, erase: bool) -> Result<SnapshotInfo> {
    let snapshot = find(mds, file, name)?;
    delete_by_id(mds, file, snapshot.id, erase).map(|()| snapshot)
}

/// Deletes one that was listed before. False if it has gone since, as the oldest of a schedule does.
pub fn delete_listed(
    mds: &mut impl Metadata,
    file: FileId,
    snapshot: &SnapshotInfo,
    erase: bool,
) -> Result<bool> {
    match delete_by_id(mds, file, snapshot.id, erase) {
        Err(error) if error.status() == Some(Status::NotFound) => Ok(false),
        answer => answer.map(|()| true),
    }
}

/// For a file in a snapshot, the one that it was taken of.
pub fn origin(mds: &mut impl Metadata, file: FileId) -> Result<Option<FileId>> {
    Ok(mds.ask(ask::SnapshotOrigins { files: vec![file] })?.into_iter().next().flatten())
}
