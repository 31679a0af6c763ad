//! What the driver stores in the cluster, below its root:
//!
//! ```text
//! volumes/ID/data      an image, or a directory
//! volumes/ID/staged-N  node N has published the directory as its only writer, and has not unstaged it
//! snapshots/ID/data    a clone of that
//! tmp/                 volumes and snapshots that are being created or deleted; they enter and leave by one rename
//! nodes/ID/            each node that has run the driver
//! locks/               keep two controllers apart
//! ```
//!
//! Records are extended attributes of the directory `ID`. The metadata servers change them atomically, and they need no
//! chunk, so a volume can be detached or deleted when the cluster is full.

use crate::messages::Parameters;
use crate::request::{self, Access};
use crate::{Outcome, at, cluster, internal, mounts, names_in, none_if_missing};
use rustix::fs::XattrFlags;
use rustix::io::Errno;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use tonic::Status;

const RECORD: &str = "user.csi.record";
/// Followed by the node's id.
const ATTACHMENT: &str = "user.csi.node.";
/// Followed by the node's id. It is a directory, so that an administrator needs no tool to remove it.
const STAGED: &str = "staged-";
const FORMATTING: &str = "user.csi.formatting";
const MAX_XATTR_BYTES: usize = 64 << 10;
const MAX_ID_BYTES: usize = 100;

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub enum Kind {
    Image,
    Directory,
}

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub enum Collection {
    Volumes,
    Snapshots,
}

impl Collection {
    fn name(self) -> &'static str {
        match self {
            Collection::Volumes => "volumes",
            Collection::Snapshots => "snapshots",
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Record {
    pub kind: Kind,
    /// An image is smaller until a node has grown it: only its writer can.
    pub capacity_bytes: i64,
    /// What the claim has asked for, before it was rounded up to blocks or to the smallest file system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requested_bytes: Option<i64>,
    /// As they were at the creation.
    pub parameters: Parameters,
    /// The name of the key that encrypts its data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    pub source: Option<(Collection, String)>,
    pub created_ms: i64,
}

impl Record {
    /// The size of the smallest claim that gets all its data. Kubernetes restores no snapshot into a smaller one.
    pub fn claim_bytes(&self) -> i64 {
        self.requested_bytes.unwrap_or_else(|| request::before_rounding(self.capacity_bytes))
    }
}

/// A node's right to use a volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Attachment {
    pub node: String,
    pub access: Access,
    /// Random: it tells this attachment from an earlier one to the same node.
    pub token: u64,
    /// The node has lost the right, but its leases may not be revoked yet.
    pub is_detaching: bool,
}

/// The id of a volume, snapshot or node: its name, or a hash of a name that is unfit for a file.
pub fn id_of(name: &str) -> String {
    if is_id(name) && !name.starts_with('_') { name.into() } else { format!("_{:x}", Sha256::digest(name)) }
}

pub fn is_id(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=MAX_ID_BYTES).contains(&text.len()) && !text.starts_with('.') && text.bytes().all(is_plain)
}

pub struct Catalog {
    root: PathBuf,
}

impl Catalog {
    pub fn new(root: &Path) -> Catalog {
        Catalog { root: root.into() }
    }

    /// Without the mount, volumes would seem deleted, and new ones would land on the node's own disk.
    pub fn check_mounted(&self) -> Outcome {
        let is_mounted = mounts::fs_type_of(&self.root).is_ok_and(|found| found == "fuse.pstorage");
        match is_mounted {
            true => Ok(()),
            false => Err(Status::failed_precondition(format!(
                "{} is not a directory on a working mount of a pstorage cluster: mount it on this node",
                self.root.display()
            ))),
        }
    }

    /// Also asks the cluster: the kernel still lists a mount that has died or whose host is fenced.
    pub fn check_working(&self) -> Outcome {
        self.available_bytes().map(drop).map_err(|status| Status::failed_precondition(status.message()))
    }

    /// The cluster's name, and the path of the root in it.
    pub fn place(&self) -> Outcome<(String, PathBuf)> {
        self.check_mounted().and_then(|()| mounts::place_in_cluster(&self.root))
    }

    fn path(&self, below: &str) -> Outcome<PathBuf> {
        self.check_mounted().map(|()| self.root.join(below))
    }

    fn create_dir(&self, below: &str) -> Outcome<PathBuf> {
        let path = self.path(below)?;
        DirBuilder::new().recursive(true).mode(0o700).create(&path).map_err(at(&path))?;
        Ok(path)
    }

    pub fn available_bytes(&self) -> Outcome<i64> {
        let space = rustix::fs::statvfs(self.path("")?).map_err(at(&self.root))?;
        Ok((space.f_bavail * space.f_frsize) as i64)
    }

    /// Waits until no other controller works on `id`. Ids share 256 lock files, which are never removed.
    pub fn lock(&self, id: &str) -> Outcome<File> {
        let (file, path) = self.open_lock(id)?;
        file.lock().map(|()| file).map_err(at(&path))
    }

    /// `None` if a call of any controller may be working on `id`.
    pub fn try_lock(&self, id: &str) -> Outcome<Option<File>> {
        let (file, path) = self.open_lock(id)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(at(&path)(error)),
        }
    }

    fn open_lock(&self, id: &str) -> Outcome<(File, PathBuf)> {
        let path = self.create_dir("locks")?.join(format!("{:02x}", Sha256::digest(id)[0]));
        match File::create_new(&path) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(at(&path)(error)),
            created => drop(created),
        }
        // For reading: only one host can have a file open for writing.
        let file = File::open(&path).map_err(at(&path))?;
        Ok((file, path))
    }

    pub fn add_node(&self, name: &str) -> Outcome {
        self.create_dir(&format!("nodes/{}", id_of(name)))?;
        sync(&self.path("nodes")?)
    }

    pub fn has_node(&self, name: &str) -> Outcome<bool> {
        let path = self.path("nodes")?.join(id_of(name));
        Ok(none_if_missing(File::open(&path), &path)?.is_some())
    }

    pub fn find(&self, collection: Collection, id: &str) -> Outcome<Option<Item>> {
        if !is_id(id) {
            return Ok(None);
        }
        let Some(dir) = Directory::open(self.path(collection.name())?.join(id))? else { return Ok(None) };
        let record = match dir.get(RECORD)? {
            None if collection == Collection::Volumes => static_record(&dir.path.join("data"))?,
            record => record,
        };
        Ok(record.map(|record| Item { id: id.into(), record, dir }))
    }

    pub fn get(&self, collection: Collection, id: &str) -> Outcome<Item> {
        let missing = || Status::not_found(format!("there is no {id} among the {}", collection.name()));
        self.find(collection, id)?.ok_or_else(missing)
    }

    /// In order.
    pub fn ids(&self, collection: Collection) -> Outcome<Vec<String>> {
        names_in(&self.path(collection.name())?)
    }

    /// The items in `tmp/`. A call creates or deletes each of them, or has done so until it failed or was killed.
    pub fn unfinished(&self) -> Outcome<Vec<(Collection, String)>> {
        let parse = |name: &String| {
            let (prefix, id) = name.split_once('-').filter(|(_, id)| is_id(id))?;
            let collection =
                [Collection::Volumes, Collection::Snapshots].into_iter().find(|it| it.name() == prefix)?;
            Some((collection, id.into()))
        };
        Ok(names_in(&self.path("tmp")?)?.iter().filter_map(parse).collect())
    }

    /// Removes what an unfinished call has left of an item, and returns the place. The caller has the item's lock.
    pub fn clear_tmp(&self, collection: Collection, id: &str) -> Outcome<PathBuf> {
        let path = self.create_dir("tmp")?.join(format!("{}-{id}", collection.name()));
        let Some(dir) = Directory::open(path.clone())? else { return Ok(path) };
        // The snapshot goes first, because only the draft's record leads to it.
        if let Some(Record { kind: Kind::Directory, source: Some((collection, id)), .. }) = dir.get(RECORD)?
            && let Some(original) = self.find(collection, &id)?
        {
            cluster::delete_snapshot_for(&original, &path)?;
        }
        if fs::remove_dir_all(&path).is_err() {
            // A clone may have taken its snapshot just before this item was deleted.
            cluster::prepare_deletion(&path)?;
            none_if_missing(fs::remove_dir_all(&path), &path)?;
        }
        Ok(path)
    }

    /// Creates an item, complete or not at all. `fill` creates its data.
    pub fn create(
        &self,
        collection: Collection,
        id: &str,
        record: Record,
        fill: impl FnOnce(&Item) -> Outcome,
    ) -> Outcome<Item> {
        let (parent, path) = (self.create_dir(collection.name())?, self.clear_tmp(collection, id)?);
        let dir = fs::create_dir(&path).and_then(|()| File::open(&path)).map_err(at(&path))?;
        let draft = Item { id: id.into(), record, dir: Directory { path, dir } };
        if let Err(status) = draft.save().and_then(|()| fill(&draft)).and_then(|()| draft.sync()) {
            let _ = self.clear_tmp(collection, id); // Otherwise the next sweep does it.
            return Err(status);
        }
        // From here on the item may exist. After UNAVAILABLE the sidecars ask again, also if the claim is gone, and so
        // learn that they have something to delete.
        fs::rename(draft.path(), parent.join(id))
            .map_err(at(draft.path()))
            .and_then(|()| sync(&parent))
            .and_then(|()| self.get(collection, id))
            .map_err(|status| Status::unavailable(status.message()))
    }

    pub fn delete(&self, collection: Collection, id: &str) -> Outcome {
        if !is_id(id) {
            return Ok(());
        }
        let (path, tmp) = (self.path(collection.name())?.join(id), self.clear_tmp(collection, id)?);
        none_if_missing(fs::rename(&path, &tmp), &path)?;
        self.clear_tmp(collection, id)?;
        sync(&self.path("tmp")?)
    }
}

/// A volume that an administrator has made has only its data.
fn static_record(data: &Path) -> Outcome<Option<Record>> {
    let found = none_if_missing(fs::symlink_metadata(data), data)?;
    Ok(found.filter(|found| found.is_dir() || found.is_file()).map(|found| Record {
        kind: if found.is_dir() { Kind::Directory } else { Kind::Image },
        capacity_bytes: if found.is_dir() { 0 } else { found.len() as i64 },
        requested_bytes: None,
        parameters: Parameters::new(),
        key: None,
        source: None,
        created_ms: 0,
    }))
}

/// The mount commits names in new directories a moment later, unless it is asked to.
fn sync(dir: &Path) -> Outcome {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(at(dir))
}

/// A volume or a snapshot.
pub struct Item {
    pub id: String,
    pub record: Record,
    dir: Directory,
}

impl Item {
    pub fn path(&self) -> &Path {
        &self.dir.path
    }

    pub fn data(&self) -> PathBuf {
        self.path().join("data")
    }

    /// An administrator has made it, so the driver does not know its key.
    pub fn is_static(&self) -> bool {
        self.record.created_ms == 0
    }

    pub fn sync(&self) -> Outcome {
        sync(self.path())
    }

    pub fn save(&self) -> Outcome {
        self.dir.set(RECORD, &self.record)
    }

    pub fn attachment(&self, node: &str) -> Outcome<Option<Attachment>> {
        self.dir.get(&attachment_name(node))
    }

    pub fn attachments(&self) -> Outcome<Vec<Attachment>> {
        let mut names = vec![0; MAX_XATTR_BYTES];
        let length = rustix::fs::flistxattr(&self.dir.dir, &mut names[..]).map_err(at(self.path()))?;
        let names = String::from_utf8_lossy(&names[..length]);
        let of_nodes = names.split('\0').filter(|name| name.starts_with(ATTACHMENT));
        of_nodes.filter_map(|name| self.dir.get(name).transpose()).collect()
    }

    pub fn save_attachment(&self, attachment: &Attachment) -> Outcome {
        self.dir.set(&attachment_name(&attachment.node), attachment)
    }

    pub fn remove_attachment(&self, node: &str) -> Outcome {
        self.dir.remove(&attachment_name(node))
    }

    /// A revocation ends only open descriptors, and a pod can open a directory's files again. So the node says when it has
    /// no such pod any more.
    pub fn mark_staged(&self, node: &str) -> Outcome {
        let mark = self.path().join(staged_name(node));
        match fs::create_dir(&mark) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(at(&mark)(error)),
            _ => self.sync(),
        }
    }

    pub fn unmark_staged(&self, node: &str) -> Outcome {
        let mark = self.path().join(staged_name(node));
        none_if_missing(fs::remove_dir(&mark), &mark)?;
        self.sync()
    }

    /// Fails while the pods of another node may still write to a directory that they were to have alone.
    pub fn check_unstaged_elsewhere(&self, node: &str) -> Outcome {
        let names = names_in(self.path())?;
        let Some(mark) = names.iter().find(|name| name.starts_with(STAGED) && **name != staged_name(node))
        else {
            return Ok(());
        };
        Err(Status::failed_precondition(format!(
            "pods on node {} may still write to {}: wait for that node, or else power it off or fence it \
             ('pstorage host fence'), and then run 'rmdir {}' on any node",
            &mark[STAGED.len()..],
            self.id,
            self.path().join(mark).display()
        )))
    }

    /// Whether the image holds nothing but the work of a mkfs that may not have finished.
    pub fn is_formatting(&self) -> Outcome<bool> {
        Ok(self.dir.get(FORMATTING)?.unwrap_or(false))
    }

    /// Once false, it stays false. No lease guards an attribute, so the mark of a node that has lost the volume can arrive
    /// when the next node has filled it.
    pub fn set_formatting(&self, is_formatting: bool) -> Outcome {
        if !is_formatting {
            return self.dir.set(FORMATTING, &false);
        }
        match rustix::fs::fsetxattr(&self.dir.dir, FORMATTING, b"true", XattrFlags::CREATE) {
            Ok(()) | Err(Errno::EXIST) => Ok(()),
            Err(error) => Err(at(self.path())(error)),
        }
    }
}

fn staged_name(node: &str) -> String {
    format!("{STAGED}{}", id_of(node))
}

fn attachment_name(node: &str) -> String {
    format!("{ATTACHMENT}{}", id_of(node))
}

/// An open directory, with JSON in its extended attributes.
struct Directory {
    path: PathBuf,
    dir: File,
}

impl Directory {
    /// Unlike stat, open never answers from a cache.
    fn open(path: PathBuf) -> Outcome<Option<Directory>> {
        Ok(none_if_missing(File::open(&path), &path)?.map(|dir| Directory { path, dir }))
    }

    fn get<T: DeserializeOwned>(&self, name: &str) -> Outcome<Option<T>> {
        let mut value = vec![0; MAX_XATTR_BYTES];
        match rustix::fs::fgetxattr(&self.dir, name, &mut value[..]) {
            Ok(length) => serde_json::from_slice(&value[..length])
                .map(Some)
                .map_err(|why| internal(format!("{}: the attribute {name}: {why}", self.path.display()))),
            Err(Errno::NODATA) => Ok(None),
            Err(error) => Err(at(&self.path)(error)),
        }
    }

    fn set(&self, name: &str, value: &impl Serialize) -> Outcome {
        let value = serde_json::to_vec(value).map_err(internal)?;
        rustix::fs::fsetxattr(&self.dir, name, &value, XattrFlags::empty()).map_err(at(&self.path))
    }

    fn remove(&self, name: &str) -> Outcome {
        match rustix::fs::fremovexattr(&self.dir, name) {
            Ok(()) | Err(Errno::NODATA) => Ok(()),
            Err(error) => Err(at(&self.path)(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_has_an_id_of_its_own_that_is_one_file_name() {
        assert_eq!(id_of("pvc-1"), "pvc-1");
        let hashed = id_of("a/b");
        let names = ["a/b", "..", ".snapshots", "a@b", "größe", "", &"x".repeat(128), &hashed];
        let ids: std::collections::BTreeSet<_> = names.iter().map(|name| id_of(name)).collect();
        assert_eq!(ids.len(), names.len());
        assert!(ids.iter().all(|id| is_id(id) && id.starts_with('_')), "{ids:?}");
    }
}
