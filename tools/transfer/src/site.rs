//! A session with a cluster, in which files are named by their ids. A name is never resolved as a path here, so neither
//! a symbolic link nor a rename above leads anywhere else.

use super::stream::Identity;
use crate::Error;
use admin::Access;
use client::{ClientCore, ClientError, Cluster, Result};
use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;
use wire::ask::{self, Request};
use wire::encryption::{KEY_XATTR, KeyRecord};
use wire::mds_api::{
    ChunkLineage, DirEntry, FileAttr, FileKind, Mirror, MirrorInfo, SnapshotId, SnapshotInfo,
};
use wire::{ClientId, FileId, ROOT, Status};

/// The client puts its session in place of this.
pub const OWN: ClientId = ClientId(0);
/// Extended attributes with this prefix describe the cluster, and not the file.
const OF_CLUSTER: &str = "pstorage.";

pub struct Site {
    pub cluster: Cluster,
    pub name: String,
    pub moves_ciphertext: bool,
    access: Access,
}

/// Keeps others from deleting a snapshot, until it is dropped or the process ends.
#[must_use]
pub struct Hold<'a> {
    site: &'a Site,
    root: FileId,
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        // Nobody waits for it: the cluster may be unreachable, and the hold ends with the connection too.
        self.site.cluster.submit_mds(ask::Hold { client: OWN, root: self.root, is_held: false }, drop);
    }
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
        // A link explains better than a client why the cluster can't be reached.
        access.link()?.resolve("/")?;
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
        Ok(Site { cluster, name: access.cluster.clone(), moves_ciphertext, access: access.clone() })
    }

    /// Asks for the cluster's identity, which each recovery of its metadata changes.
    pub fn identity(&self) -> crate::Result<String> {
        let mut link = self.access.link()?;
        link.resolve("/")?;
        Ok(link.cluster_info().id.map_or_else(String::new, |id| shards::text::hex(&id.0)))
    }

    pub fn ask<R: Request>(&self, request: R) -> Result<R::Reply> {
        self.cluster.mds(request)
    }

    /// Has many requests in flight, as the cluster may be far away. Ends at the first error that is no refusal.
    pub fn all<R: Request<Reply: Send + 'static> + 'static>(
        &self,
        requests: impl Iterator<Item = R>,
    ) -> Result<Vec<Result<R::Reply>>> {
        let mut requests = requests.fuse();
        let (mut asked, mut replies): (VecDeque<Receiver<Result<R::Reply>>>, _) =
            (VecDeque::new(), Vec::new());
        loop {
            for request in requests.by_ref().take(super::MAX_REQUESTS - asked.len()) {
                let (tell, hear) = channel();
                self.cluster.submit_mds(request, move |reply| drop(tell.send(reply)));
                asked.push_back(hear);
            }
            let Some(oldest) = asked.pop_front() else { return Ok(replies) };
            match oldest.recv().map_err(|_| ClientError::Closed("the client has stopped"))? {
                Err(error) if error.status().is_none() => return Err(error),
                reply => replies.push(reply),
            }
        }
    }

    /// The chunks of each regular file.
    pub fn chunks(&self, files: &[&FileAttr]) -> Result<Vec<Vec<ChunkLineage>>> {
        let mut all = vec![Vec::new(); files.len()];
        let mut open: Vec<(usize, u32)> =
            (0..files.len()).filter(|at| files[*at].size_bytes != 0).map(|at| (at, 0)).collect();
        while !open.is_empty() {
            let request = |&(at, first): &(usize, u32)| ask::Lineage { file: files[at].file, first };
            // The answers are long, so only a few are kept at a time.
            let batch = open.split_off(open.len().saturating_sub(super::MAX_REQUESTS));
            for (&(at, _), reply) in batch.iter().zip(self.all(batch.iter().map(request))?) {
                let (chunks, next) = reply?;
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
        match self.ask(ask::GetKeyRecord { file }) {
            Ok(value) => match KeyRecord::decode(&value) {
                Some(key) => Ok(Some(key)),
                None => {
                    Err(ClientError::Io { detail: "the metadata server sent an invalid key record".into() })
                }
            },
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
        self.ask(ask::Hold { client: OWN, root: snapshot.root, is_held: true })?;
        Ok(Hold { site: self, root: snapshot.root })
    }

    pub fn clone_file(&self, file: FileId, parent: FileId, name: &str) -> Result<FileAttr> {
        self.ask(ask::CloneFile { client: OWN, file, parent, name: name.into() })
    }

    /// Each side is a directory and a name in it. The new name must be free.
    pub fn rename(&self, from: (FileId, &str), to: (FileId, &str)) -> Result<()> {
        let rename = ask::Rename {
            client: OWN,
            from_parent: from.0,
            from_name: from.1.into(),
            to_parent: to.0,
            to_name: to.1.into(),
            no_replace: true,
            exchange: false,
        };
        self.ask(rename).map(drop)
    }

    pub fn set_xattr(&self, file: FileId, name: String, value: Vec<u8>) -> Result<()> {
        let (create_only, replace_only) = (false, false);
        self.ask(ask::SetXattr { client: OWN, file, name, value, create_only, replace_only })
    }

    /// A path that the user has typed.
    pub fn resolve(&self, path: &str) -> Result<FileAttr> {
        self.ask(ask::ResolveFrom { directory: ROOT, path: path.into() })
    }

    pub fn lookup(&self, parent: FileId, name: &str) -> Result<FileAttr> {
        self.ask(ask::Lookup { parent, name: name.into() })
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
                ask::ReadDir { directory: directories[at], after, limit: 1024 }
            }))?;
            for (at, reply) in std::mem::take(&mut open).into_iter().zip(replies) {
                let (entries, more) = reply?;
                open.extend((more && !entries.is_empty()).then_some(at));
                all[at].extend(entries);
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
        Ok(self.ask(ask::ListXattr { file })?.into_iter().filter(|name| travels(name)).collect())
    }

    /// Only its owner has access, until it gets its attributes.
    pub fn create(&self, parent: FileId, name: &str, kind: FileKind, target: &str) -> Result<FileAttr> {
        self.ask(ask::Create {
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
        .map(|created| created.attr)
    }

    /// The snapshots of each file. One that was removed has none.
    pub fn snapshots_of_all(&self, files: impl Iterator<Item = FileId>) -> Result<Vec<Vec<SnapshotInfo>>> {
        let replies = self.all(files.map(|file| ask::ListSnapshots { file }))?;
        replies.into_iter().map(|reply| Ok(if_found(reply)?.unwrap_or_default())).collect()
    }

    /// The oldest first.
    pub fn snapshots(&self, file: FileId) -> Result<Vec<SnapshotInfo>> {
        self.ask(ask::ListSnapshots { file })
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
        self.ask(ask::CreateSnapshot { file, source, name, id, created_ms })
    }

    pub fn roll_back(&self, file: FileId, to: FileId) -> Result<()> {
        self.ask(ask::Rollback { client: OWN, file, to })
    }

    pub fn delete_snapshot(&self, file: FileId, id: SnapshotId) -> Result<()> {
        if_found(self.ask(ask::DeleteSnapshot { client: OWN, file, id })).map(drop)
    }

    pub fn stage(&self, parent: FileId, name: &str, like: FileId, is_kept: bool) -> Result<FileId> {
        Ok(self.ask(ask::Stage { client: OWN, parent, name: name.into(), like, is_kept })?.file)
    }

    /// The name need not exist.
    pub fn discard(&self, parent: FileId, name: &str) -> Result<()> {
        self.ask(ask::Discard { client: OWN, parent, name: name.into() })
    }

    pub fn mirrors_within(&self, directory: FileId) -> Result<Vec<MirrorInfo>> {
        self.ask(ask::ListMirrors { directory })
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
        self.ask(ask::SetMirror { client: OWN, directory, expected, new, contents })
    }
}

/// Whether an extended attribute is copied.
pub fn travels(xattr: &str) -> bool {
    !xattr.starts_with(OF_CLUSTER) || xattr == KEY_XATTR
}
