//! A session with a cluster, in which files are named by their ids. A name is never resolved as a path here, so neither
//! a symbolic link nor a rename above leads anywhere else.

use super::stream::Identity;
use crate::Error;
use admin::Access;
use client::{Call, ClientCore, ClientError, Cluster, Result};
use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;
use wire::encryption::{KEY_XATTR, KeyRecord};
use wire::mds_api::{
    ChunkLineage, ChunkMap, DirEntry, FileAttr, FileKind, KeyRequest, MdsReply, MdsRequest, Mirror,
    MirrorInfo, MirrorRequest, SnapshotId, SnapshotInfo, SnapshotReply, SnapshotRequest,
};
use wire::{ClientId, Feature, FeatureLevel, FileId, ROOT, Status};

/// The client puts its session in place of this.
pub const OWN: ClientId = ClientId(0);
/// Extended attributes with this prefix describe the cluster, and not the file.
const OF_CLUSTER: &str = "pstorage.";

/// The most chunks that one request for a map returns.
const CHUNKS_AT_ONCE: u32 = 4096;

pub struct Site {
    pub cluster: Cluster,
    pub name: String,
    pub moves_ciphertext: bool,
    access: Access,
    level: Cell<FeatureLevel>,
}

/// Keeps others from deleting a snapshot, until it is dropped or the process ends.
#[must_use]
pub struct Hold<'a> {
    site: &'a Site,
    /// `None` if the cluster's level has no holds.
    root: Option<FileId>,
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        if let Some(root) = self.root {
            // Nobody waits for it: the cluster may be unreachable, and the hold ends with the connection too.
            let request = MirrorRequest::Hold { client: OWN, root, is_held: false }.into();
            self.site.cluster.submit(Call::Mds { request, done: Box::new(drop) });
        }
    }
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
pub fn about(path: &str) -> impl Fn(ClientError) -> Error + Copy {
    move |error| Error::Client(error).at(path)
}

/// A path inside a cluster in its one spelling.
pub fn plain_path(path: &str) -> crate::Result<String> {
    let names: Vec<&str> = path.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
    match names.contains(&"..") {
        true => Err(Error::ParentInPath { path: path.into() }),
        false => Ok(format!("/{}", names.join("/"))),
    }
}

pub fn identity(snapshot: &SnapshotInfo) -> Identity {
    Identity { id: snapshot.id.0, name: snapshot.name.clone() }
}

impl Site {
    /// `pstorage stat` shows `purpose`. Requests wait for `timeout` during an outage.
    /// It moves the ciphertext of encrypted files.
    pub fn connect(access: &Access, purpose: &str, timeout: Duration) -> crate::Result<Site> {
        Site::connect_with(access, purpose, timeout, None)
    }

    /// With keys it moves the plaintext.
    pub fn connect_with(
        access: &Access,
        purpose: &str,
        timeout: Duration,
        keyring: Option<client::keys::Keyring>,
    ) -> crate::Result<Site> {
        let mut link = access.link()?;
        link.resolve("/")?;
        if !link.cluster_info().level.has(Feature::Transfers) {
            return Err(admin::Error::LevelTooLow {
                what: format!("'{purpose}'"),
                needed: Feature::Transfers.level(),
                level: link.cluster_info().level,
            }
            .into());
        }
        let mut config = access.client_config()?;
        (config.mount_point, config.io_timeout) = (purpose.into(), timeout);
        let moves_ciphertext = keyring.is_none();
        let prepare = |core: ClientCore| match keyring {
            Some(keyring) => core.with_keys(keyring),
            None => core.without_keys(),
        };
        let etc = access.etc.clone();
        let cluster = Cluster::connect_with(config, move |core| prepare(core).with_mds_list(&etc))?;
        cluster.declare_user();
        Ok(Site {
            cluster,
            name: access.cluster.clone(),
            moves_ciphertext,
            access: access.clone(),
            level: link.cluster_info().level.into(),
        })
    }

    /// As of the last [`Site::identity`].
    pub fn level(&self) -> FeatureLevel {
        self.level.get()
    }

    /// Asks for the cluster's identity, which each recovery of its metadata changes.
    pub fn identity(&self) -> crate::Result<String> {
        let mut link = self.access.link()?;
        link.resolve("/")?;
        self.level.set(link.cluster_info().level);
        Ok(link.cluster_info().id.map_or_else(String::new, |id| shards::text::hex(&id.0)))
    }

    /// Has many requests in flight, as the cluster may be far away. Ends at the first error that is no refusal.
    pub fn all(&self, requests: impl Iterator<Item = MdsRequest>) -> Result<Vec<Result<MdsReply>>> {
        let mut requests = requests.fuse();
        let (mut asked, mut replies): (VecDeque<Receiver<Result<MdsReply>>>, _) =
            (VecDeque::new(), Vec::new());
        loop {
            for request in requests.by_ref().take(super::MAX_REQUESTS - asked.len()) {
                let (tell, hear) = channel();
                self.cluster
                    .submit(Call::Mds { request, done: Box::new(move |reply| drop(tell.send(reply))) });
                asked.push_back(hear);
            }
            let Some(oldest) = asked.pop_front() else { return Ok(replies) };
            match oldest.recv().map_err(|_| ClientError::Closed("the client has stopped"))? {
                Err(error) if error.status().is_none() => return Err(error),
                reply => replies.push(reply),
            }
        }
    }

    /// The chunks of each regular file. Below feature level 7 none is known to stem from another.
    pub fn chunks(&self, files: &[&FileAttr]) -> Result<Vec<Vec<ChunkLineage>>> {
        let mut all = vec![Vec::new(); files.len()];
        let mut open: Vec<(usize, u32)> =
            (0..files.len()).filter(|at| files[*at].size_bytes != 0).map(|at| (at, 0)).collect();
        while !open.is_empty() {
            let request =
                |&(at, first): &(usize, u32)| match (files[at].file, self.level().has(Feature::Lineage)) {
                    (file, true) => MdsRequest::Snapshot(Box::new(SnapshotRequest::Lineage { file, first })),
                    (file, false) => MdsRequest::Map { file, first, count: CHUNKS_AT_ONCE },
                };
            // Maps are long, so only a few are kept at a time.
            let batch = open.split_off(open.len().saturating_sub(super::MAX_REQUESTS));
            for (&(at, first), reply) in batch.iter().zip(self.all(batch.iter().map(request))?) {
                let (chunks, next) = match reply? {
                    MdsReply::Maps { chunks } => {
                        let alone = |&ChunkMap { index, chunk, .. }| ChunkLineage {
                            index,
                            chunk,
                            parent: chunk,
                            family: chunk,
                        };
                        (chunks.iter().map(alone).collect(), first.checked_add(CHUNKS_AT_ONCE))
                    }
                    MdsReply::Snapshot(reply) => match *reply {
                        SnapshotReply::Lineage { chunks, next } => (chunks, next),
                        other => return unexpected(other),
                    },
                    other => return unexpected(other),
                };
                let is_within =
                    |index: u32| u64::from(index) * u64::from(files[at].chunk_bytes) < files[at].size_bytes;
                all[at].extend(chunks.into_iter().filter(|chunk| is_within(chunk.index)));
                open.extend(next.filter(|next| is_within(*next)).map(|next| (at, next)));
            }
        }
        Ok(all)
    }

    /// The key record of a file, or the one that holds for new files in a directory.
    pub fn key_of(&self, file: FileId) -> Result<Option<KeyRecord>> {
        if !self.level().has(Feature::Encryption) {
            return Ok(None);
        }
        match self.cluster.mds(KeyRequest::Get { file }.into()) {
            Ok(MdsReply::Xattr { value }) => {
                KeyRecord::decode(&value).map_or_else(|| unexpected(value), |key| Ok(Some(key)))
            }
            Ok(other) => unexpected(other),
            Err(error) if error.status() == Some(Status::NoAttribute) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Refuses to fill `place` with a tree or file whose root is plain, if that place is encrypted.
    pub fn check_takes(&self, place: FileId, is_source_encrypted: bool) -> crate::Result<()> {
        match self.key_of(place)? {
            Some(KeyRecord { name, .. }) if !is_source_encrypted => {
                Err(Error::PlainIntoEncrypted { key: name })
            }
            _ => Ok(()),
        }
    }

    pub fn hold(&self, snapshot: &SnapshotInfo) -> Result<Hold<'_>> {
        let root = self.level().has(Feature::SnapshotHolds).then_some(snapshot.root);
        if let Some(root) = root {
            self.cluster.mds(MirrorRequest::Hold { client: OWN, root, is_held: true }.into())?;
        }
        Ok(Hold { site: self, root })
    }

    pub fn clone_file(&self, file: FileId, parent: FileId, name: &str) -> Result<FileAttr> {
        self.attr(MdsRequest::Clone { client: OWN, file, parent, name: name.into() })
    }

    /// Each side is a directory and a name in it. The new name must be free.
    pub fn rename(&self, from: (FileId, &str), to: (FileId, &str)) -> Result<()> {
        let rename = MdsRequest::Rename {
            client: OWN,
            from_parent: from.0,
            from_name: from.1.into(),
            to_parent: to.0,
            to_name: to.1.into(),
            no_replace: true,
            exchange: false,
        };
        self.cluster.mds(rename).map(drop)
    }

    pub fn set_xattr(&self, file: FileId, name: String, value: Vec<u8>) -> Result<()> {
        let (create_only, replace_only) = (false, false);
        self.cluster
            .mds(MdsRequest::SetXattr { client: OWN, file, name, value, create_only, replace_only })
            .map(drop)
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
        Ok(self.entries_of_all(&[directory])?.remove(0))
    }

    pub fn entries_of_all(&self, directories: &[FileId]) -> Result<Vec<Vec<DirEntry>>> {
        let mut all: Vec<Vec<DirEntry>> = vec![Vec::new(); directories.len()];
        let mut open: Vec<usize> = (0..directories.len()).collect();
        while !open.is_empty() {
            let replies = self.all(open.iter().map(|&at| {
                let after = all[at].last().map_or_else(String::new, |entry| entry.name.clone());
                MdsRequest::ReadDir { directory: directories[at], after, limit: 1024 }
            }))?;
            for (at, reply) in std::mem::take(&mut open).into_iter().zip(replies) {
                match reply? {
                    MdsReply::Entries { entries, more } => {
                        open.extend((more && !entries.is_empty()).then_some(at));
                        all[at].extend(entries);
                    }
                    other => return unexpected(other),
                }
            }
        }
        Ok(all)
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
        listed(self.cluster.mds(MdsRequest::Snapshot(Box::new(request)))?)
    }

    /// The snapshots of each file. One that was removed has none.
    pub fn snapshots_of_all(&self, files: impl Iterator<Item = FileId>) -> Result<Vec<Vec<SnapshotInfo>>> {
        let replies =
            self.all(files.map(|file| MdsRequest::Snapshot(Box::new(SnapshotRequest::List { file }))))?;
        replies.into_iter().map(|reply| if_found(reply)?.map_or(Ok(Vec::new()), listed)).collect()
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

fn listed(reply: MdsReply) -> Result<Vec<SnapshotInfo>> {
    match reply {
        MdsReply::Snapshot(reply) => match *reply {
            SnapshotReply::List(all) => Ok(all),
            other => unexpected(other),
        },
        other => unexpected(other),
    }
}

/// Whether an extended attribute is copied.
pub fn travels(xattr: &str) -> bool {
    !xattr.starts_with(OF_CLUSTER) || xattr == KEY_XATTR
}
