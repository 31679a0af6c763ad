//! Snapshots of files and directories, for programs.
//!
//! A snapshot is a read-only tree of ordinary files. Every path may name one as `PATH@SNAPSHOT` or `DIR@SNAPSHOT/FILE`,
//! and [`SnapshotInfo::root`] opens or lists it by id.

use crate::cluster::Cluster;
use crate::error::{ClientError, Result};
use wire::ask;
use wire::mds_api::{ChunkMap, FileAttr, SnapshotId, SnapshotInfo};
use wire::{ClientId, FileId, Status};

/// Files in one request for their origins.
const ORIGINS_AT_ONCE: usize = 4096;

impl Cluster {
    /// Takes a snapshot of a file, or of a directory with all below it at one moment. Writers on all hosts pause briefly.
    /// If the host of one is dead, it waits until that lease has ended.
    pub fn snapshot_create(&self, path: &str, name: &str) -> Result<SnapshotInfo> {
        let file = self.resolve(path)?.file;
        let id = SnapshotId(shards::host::random_bytes());
        crate::absent_writer::retry(
            || self.create_snapshot(file, file, name, id, None),
            ClientError::status,
            |_| (),
        )
    }

    /// Makes the contents of `staged` a snapshot of `path`, with the identity that it has in another cluster. Neither
    /// changes. It may be repeated.
    pub fn snapshot_import(
        &self,
        path: &str,
        staged: &str,
        name: &str,
        id: SnapshotId,
        created_ms: u64,
    ) -> Result<SnapshotInfo> {
        self.create_snapshot(self.resolve(path)?.file, self.resolve(staged)?.file, name, id, Some(created_ms))
    }

    fn create_snapshot(
        &self,
        file: FileId,
        source: FileId,
        name: &str,
        id: SnapshotId,
        created_ms: Option<u64>,
    ) -> Result<SnapshotInfo> {
        self.mds(ask::CreateSnapshot { file, source, name: name.into(), id, created_ms })
    }

    /// In the order in which they were created in this cluster.
    pub fn snapshots(&self, path: &str) -> Result<Vec<SnapshotInfo>> {
        self.mds(ask::ListSnapshots { file: self.resolve(path)?.file })
    }

    pub fn snapshot(&self, path: &str, name: &str) -> Result<SnapshotInfo> {
        Ok(self.owner_and_snapshot(path, name)?.1)
    }

    fn owner_and_snapshot(&self, path: &str, name: &str) -> Result<(FileId, SnapshotInfo)> {
        let file = self.resolve(path)?.file;
        let found = self.mds(ask::ListSnapshots { file })?.into_iter().find(|snapshot| snapshot.name == name);
        let missing = || ClientError::refused(Status::NotFound, format!("it has no snapshot '{name}'"));
        Ok((file, found.ok_or_else(missing)?))
    }

    /// Returns a file or directory to one of its snapshots; all of them stay. Refused with [`Status::FileBusy`] while a file
    /// in it is open for writing, locked, or open with [`wire::mds_api::LeaseMode::Read`].
    pub fn snapshot_rollback(&self, path: &str, name: &str) -> Result<()> {
        let (file, snapshot) = self.owner_and_snapshot(path, name)?;
        self.mds(ask::Rollback { client: ClientId(0), file, to: snapshot.root })
    }

    /// Like a rollback, to any file or directory in any snapshot.
    pub fn restore(&self, path: &str, from: &str) -> Result<()> {
        let (file, to) = (self.resolve(path)?.file, self.resolve(from)?.file);
        self.mds(ask::Rollback { client: ClientId(0), file, to })
    }

    /// The trash keeps the volumes in it, if the cluster's level allows. Its files that are open can be read until they are closed.
    pub fn snapshot_delete(&self, path: &str, name: &str) -> Result<()> {
        let (file, snapshot) = self.owner_and_snapshot(path, name)?;
        let (client, id) = (ClientId(0), snapshot.id);
        match self.mds(ask::TrashSnapshot { client, file, id }) {
            Err(error) if error.status() == Some(Status::NotSupported) => {
                self.mds(ask::DeleteSnapshot { client, file, id })
            }
            answer => answer,
        }
    }

    /// For each file in a snapshot, the file that it was taken of; `None` for a file that is in none. Refused for a file of a
    /// snapshot that is marked as doubtful.
    pub fn snapshot_origins(&self, files: &[FileId]) -> Result<Vec<Option<FileId>>> {
        let mut all = Vec::with_capacity(files.len());
        for files in files.chunks(ORIGINS_AT_ONCE) {
            all.extend(self.mds(ask::SnapshotOrigins { files: files.to_vec() })?);
        }
        Ok(all)
    }

    /// Whether the path leads into a snapshot. False if it leads nowhere.
    pub fn is_in_snapshot(&self, path: &str) -> Result<bool> {
        match self.resolve(path).and_then(|attr| self.snapshot_origins(&[attr.file])) {
            Ok(origins) => Ok(origins.iter().any(Option::is_some)),
            // Only the files of snapshots are refused for their marks.
            Err(error) if error.status() == Some(Status::NotPermitted) => Ok(true),
            Err(error) if error.status() == Some(Status::NotFound) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The chunks that would be deleted with this snapshot. Forks of them may still share extents.
    pub(crate) fn snapshot_chunks(&self, snapshot: &SnapshotInfo) -> Result<Vec<ChunkMap>> {
        let (root, mut all) = (snapshot.root, Vec::new());
        let mut position = Some((root, 0));
        while let Some(from) = position {
            let (chunks, next) = self.mds(ask::UnsharedChunks { root, from })?;
            all.extend(chunks);
            position = next;
        }
        Ok(all)
    }

    /// The space that deleting this snapshot would free, for one replica. Chunk servers answer from their maps.
    pub fn snapshot_exclusive_bytes(&self, snapshot: &SnapshotInfo) -> Result<u64> {
        let (root, chunks) = (snapshot.root, self.snapshot_chunks(snapshot)?);
        let mut sum = self.exclusive_bytes(&chunks)?;
        // Only the master knows which chunks share a base.
        let mut position = chunks.iter().any(|map| map.epoch.may_have_base()).then_some((root, 0));
        while let Some(from) = position {
            let (bytes, next) = self.mds(ask::UnsharedBases { root, from })?;
            (sum, position) = (sum + bytes, next);
        }
        Ok(sum)
    }

    /// What a name that `parent` does not have means as `ENTRY@SNAPSHOT`.
    pub(crate) fn lookup_snapshot(&self, parent: FileId, name: &str) -> Result<FileAttr> {
        let missing = ClientError::refused(Status::NotFound, "");
        if !name.contains('@') {
            return Err(missing);
        }
        match self.mds(ask::ResolveFrom { directory: parent, path: name.into() }) {
            Err(error) if error.status() == Some(Status::NotFound) => Err(missing),
            found => found,
        }
    }
}
