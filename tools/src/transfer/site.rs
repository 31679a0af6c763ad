//! A session with a cluster, in which files are named by their ids. A name is never resolved as a path here, so neither
//! a symbolic link nor a rename above leads anywhere else.

use super::stream::Identity;
use crate::{Context, Outcome};
use client::{ClientError, Cluster, Result};
use std::time::Duration;
use wire::mds_api::{
    DirEntry, FileAttr, FileKind, MdsReply, MdsRequest, Mirror, MirrorInfo, MirrorRequest, SnapshotId,
    SnapshotInfo, SnapshotReply, SnapshotRequest,
};
use wire::{ClientId, FeatureLevel, FileId, ROOT, Status};

/// The client puts its session in place of this.
pub const OWN: ClientId = ClientId(0);
/// Extended attributes with this prefix describe the cluster, and not the file.
const OF_CLUSTER: &str = "pstorage.";

pub struct Site {
    pub cluster: Cluster,
    pub name: String,
}

pub fn unexpected<T>(reply: impl std::fmt::Debug) -> Result<T> {
    Err(ClientError::Io { detail: format!("unexpected answer {reply:?}") })
}

pub fn if_found<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.status() == Some(Status::NotFound) => Ok(None),
        other => other.map(Some),
    }
}

/// Says what an error of the client is about.
pub fn about(path: &str) -> impl Fn(ClientError) -> String + Copy {
    move |error| format!("{}: {error}", if path.is_empty() { "." } else { path })
}

/// A path inside a cluster in its one spelling.
pub fn plain_path(path: &str) -> Outcome<String> {
    let names: Vec<&str> = path.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
    match names.contains(&"..") {
        true => Err(format!("{path}: specify the path without '..'")),
        false => Ok(format!("/{}", names.join("/"))),
    }
}

pub fn identity(snapshot: &SnapshotInfo) -> Identity {
    Identity { id: snapshot.id.0, name: snapshot.name.clone() }
}

impl Site {
    /// `pstorage stat` shows `purpose`. Requests wait for `timeout` during an outage.
    pub fn connect(context: &Context, purpose: &str, timeout: Duration) -> Outcome<Site> {
        let (name, mut link) = (context.cluster()?, context.link()?);
        link.resolve("/")?;
        if link.stamp().level < FeatureLevel::L4 {
            return Err(wire::level::needs_level(
                &format!("'{purpose}'"),
                FeatureLevel::L4,
                link.stamp().level,
            ));
        }
        let mut config = client::setup::load(&context.etc, name)?;
        (config.mount_point, config.io_timeout) = (purpose.into(), timeout);
        Ok(Site { cluster: Cluster::connect(config).map_err(|error| error.to_string())?, name: name.into() })
    }

    pub fn attr(&self, request: MdsRequest) -> Result<FileAttr> {
        match self.cluster.mds(request)? {
            MdsReply::Attr(attr) | MdsReply::Created { attr, .. } => Ok(attr),
            other => unexpected(other),
        }
    }

    /// A path that the user has typed.
    pub fn resolve(&self, path: &str) -> Result<FileAttr> {
        self.attr(MdsRequest::ResolveFrom { directory: ROOT, path: path.into() })
    }

    pub fn lookup(&self, parent: FileId, name: &str) -> Result<FileAttr> {
        self.attr(MdsRequest::Lookup { parent, name: name.into() })
    }

    /// Follows a path of a stream. A lookup in anything but a directory fails.
    pub fn walk(&self, root: FileId, path: &str) -> Result<FileId> {
        path.split_terminator('/').try_fold(root, |at, name| Ok(self.lookup(at, name)?.file))
    }

    pub fn entries(&self, directory: FileId) -> Result<Vec<DirEntry>> {
        let mut all: Vec<DirEntry> = Vec::new();
        loop {
            let after = all.last().map_or_else(String::new, |entry| entry.name.clone());
            match self.cluster.mds(MdsRequest::ReadDir { directory, after, limit: 1024 })? {
                MdsReply::Entries { entries, more: true } if !entries.is_empty() => all.extend(entries),
                MdsReply::Entries { entries, .. } => return Ok([all, entries].concat()),
                other => return unexpected(other),
            }
        }
    }

    pub fn is_empty(&self, attr: &FileAttr) -> Result<bool> {
        match attr.kind {
            FileKind::Directory => self.entries(attr.file).map(|all| all.is_empty()),
            _ => Ok(attr.size_bytes == 0),
        }
    }

    pub fn xattr_names(&self, file: FileId) -> Result<Vec<String>> {
        match self.cluster.mds(MdsRequest::ListXattr { file })? {
            MdsReply::XattrNames { names } => Ok(names.into_iter().filter(|name| travels(name)).collect()),
            other => unexpected(other),
        }
    }

    /// Only its owner has access, until it gets its attributes.
    pub fn create(&self, parent: FileId, name: &str, kind: FileKind, target: &str) -> Result<FileAttr> {
        self.attr(MdsRequest::Create {
            client: OWN,
            parent,
            name: name.into(),
            kind,
            mode: if kind == FileKind::Directory { 0o700 } else { 0o600 },
            uid: 0,
            gid: 0,
            symlink_target: target.into(),
            exclusive: true,
            open: false,
        })
    }

    fn snapshot_list(&self, request: SnapshotRequest) -> Result<Vec<SnapshotInfo>> {
        match self.cluster.mds(MdsRequest::Snapshot(Box::new(request)))? {
            MdsReply::Snapshot(reply) => match *reply {
                SnapshotReply::List(all) => Ok(all),
                other => unexpected(other),
            },
            other => unexpected(other),
        }
    }

    /// The oldest first.
    pub fn snapshots(&self, file: FileId) -> Result<Vec<SnapshotInfo>> {
        self.snapshot_list(SnapshotRequest::List { file })
    }

    /// Makes the contents of `source` a snapshot of `file`.
    pub fn freeze(
        &self,
        file: FileId,
        source: FileId,
        like: &Identity,
        created_ms: Option<u64>,
    ) -> Result<SnapshotInfo> {
        let (name, id) = (like.name.clone(), SnapshotId(like.id));
        let mut made = self.snapshot_list(SnapshotRequest::Create { file, source, name, id, created_ms })?;
        made.pop().map_or_else(|| unexpected("no snapshot"), Ok)
    }

    pub fn roll_back(&self, file: FileId, to: FileId) -> Result<()> {
        self.cluster
            .mds(MdsRequest::Snapshot(Box::new(SnapshotRequest::Rollback { client: OWN, file, to })))
            .map(drop)
    }

    pub fn delete_snapshot(&self, file: FileId, id: SnapshotId) -> Result<()> {
        let delete = MdsRequest::Snapshot(Box::new(SnapshotRequest::Delete { client: OWN, file, id }));
        if_found(self.cluster.mds(delete)).map(drop)
    }

    pub fn stage(&self, parent: FileId, name: &str, like: FileId, is_kept: bool) -> Result<FileId> {
        let stage = MirrorRequest::Stage { client: OWN, parent, name: name.into(), like, is_kept };
        Ok(self.attr(stage.into())?.file)
    }

    /// The name need not exist.
    pub fn discard(&self, parent: FileId, name: &str) -> Result<()> {
        self.cluster.mds(MirrorRequest::Discard { client: OWN, parent, name: name.into() }.into()).map(drop)
    }

    pub fn mirrors_within(&self, directory: FileId) -> Result<Vec<MirrorInfo>> {
        match self.cluster.mds(MirrorRequest::List { directory }.into())? {
            MdsReply::Mirrors(all) => Ok(all),
            other => unexpected(other),
        }
    }

    pub fn mirror(&self, directory: FileId) -> Result<Option<Mirror>> {
        Ok(self
            .mirrors_within(directory)?
            .into_iter()
            .find(|info| info.path.is_empty())
            .map(|info| info.mirror))
    }

    pub fn set_mirror(
        &self,
        directory: FileId,
        expected: Option<&Mirror>,
        new: Option<&Mirror>,
        contents: Option<FileId>,
    ) -> Result<()> {
        let (expected, new) = (expected.cloned(), new.cloned());
        self.cluster
            .mds(MirrorRequest::Set { client: OWN, directory, expected, new, contents }.into())
            .map(drop)
    }
}

/// Whether an extended attribute is copied.
pub fn travels(xattr: &str) -> bool {
    !xattr.starts_with(OF_CLUSTER)
}
