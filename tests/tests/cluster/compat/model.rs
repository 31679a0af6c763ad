//! What a directory tree must hold. Each change is made both on a mount and here. Fixtures store a model as JSON, so its
//! fields and [`content`] never change their meaning.

use crate::common::read;
use rustix::fs::{FallocateFlags, XattrFlags};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

/// Bytes that differ with the seed and in every block of 4 KiB, and still compress well: a block repeats 61 bytes.
pub fn content(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(len + 4096);
    for block in 0..len.div_ceil(4096) as u64 {
        let mut state = (seed << 32 | block).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        let period: [u8; 61] = std::array::from_fn(|_| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 56) as u8
        });
        bytes.extend_from_slice(&period.repeat(68)[..4096]);
    }
    bytes.truncate(len);
    bytes
}

#[derive(Clone, Serialize, Deserialize)]
enum Change {
    Write { offset: usize, len: usize, seed: u64 },
    Punch { offset: usize, len: usize },
    Truncate { size: usize },
}

#[derive(Clone, Serialize, Deserialize)]
enum Kind {
    File(Vec<Change>),
    Directory,
    Symlink(String),
    Fifo,
}

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Attributes {
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub mtime_ns: u64,
}

#[derive(Clone, Serialize, Deserialize)]
struct Entry {
    kind: Kind,
    attributes: Option<Attributes>,
    xattrs: BTreeMap<String, Vec<u8>>,
}

#[derive(Default, Serialize, Deserialize)]
pub struct Model {
    /// The top of the tree, on a mount.
    #[serde(skip)]
    pub root: PathBuf,
    entries: BTreeMap<String, Entry>,
    last_seed: u64,
}

impl Model {
    fn add(&mut self, name: &str, kind: Kind) -> &mut Entry {
        self.entries.entry(name.into()).or_insert(Entry { kind, attributes: None, xattrs: BTreeMap::new() })
    }

    fn entry(&mut self, name: &str) -> &mut Entry {
        self.entries.get_mut(name).expect("it was created")
    }

    fn note(&mut self, name: &str, change: Change) {
        let Kind::File(changes) = &mut self.add(name, Kind::File(Vec::new())).kind else {
            panic!("{name} is no file")
        };
        changes.push(change);
    }

    /// Opens a file for writing, and creates it if it does not exist.
    pub fn open(&self, name: &str) -> File {
        let file = File::options().write(true).create(true).truncate(false).open(self.root.join(name));
        file.unwrap_or_else(|e| panic!("{name}: {e}"))
    }

    /// Writes new bytes, and syncs them. Returns them.
    pub fn write(&mut self, name: &str, offset: usize, len: usize) -> Vec<u8> {
        self.last_seed += 1;
        let (file, bytes) = (self.open(name), content(self.last_seed, len));
        file.write_all_at(&bytes, offset as u64).and_then(|()| file.sync_all()).expect("written");
        self.note(name, Change::Write { offset, len, seed: self.last_seed });
        bytes
    }

    pub fn punch(&mut self, name: &str, offset: usize, len: usize) {
        let how = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        rustix::fs::fallocate(self.open(name), how, offset as u64, len as u64).expect("punched");
        self.note(name, Change::Punch { offset, len });
    }

    pub fn truncate(&mut self, name: &str, size: usize) {
        let file = self.open(name);
        file.set_len(size as u64).and_then(|()| file.sync_all()).expect("truncated");
        self.note(name, Change::Truncate { size });
    }

    pub fn mkdir(&mut self, name: &str) {
        fs::create_dir(self.root.join(name)).expect("created");
        self.add(name, Kind::Directory);
    }

    pub fn symlink(&mut self, name: &str, target: &str) {
        std::os::unix::fs::symlink(target, self.root.join(name)).expect("created");
        self.add(name, Kind::Symlink(target.into()));
    }

    pub fn mkfifo(&mut self, name: &str) {
        nix::unistd::mkfifo(&self.root.join(name), nix::sys::stat::Mode::S_IRWXU).expect("created");
        self.add(name, Kind::Fifo);
    }

    /// Notes that `pstorage clone` has cloned a file without extended attributes.
    pub fn cloned(&mut self, from: &str, to: &str) {
        let kind = self.entry(from).kind.clone();
        self.add(to, kind);
    }

    /// Renames what is not a directory.
    pub fn rename(&mut self, from: &str, to: &str) {
        fs::rename(self.root.join(from), self.root.join(to)).expect("renamed");
        let entry = self.entries.remove(from).expect("it was created");
        self.entries.insert(to.into(), entry);
    }

    pub fn remove(&mut self, name: &str) {
        let path = self.root.join(name);
        fs::remove_file(&path).expect("removed");
        File::open(path.parent().expect("a directory")).and_then(|dir| dir.sync_all()).expect("synced");
        self.entries.remove(name);
    }

    pub fn set_xattr(&mut self, name: &str, key: &str, value: &[u8]) {
        rustix::fs::setxattr(self.root.join(name), key, value, XattrFlags::empty()).expect("set");
        self.entry(name).xattrs.insert(key.into(), value.into());
    }

    /// For a file that is not written any more.
    pub fn set_attributes(&mut self, name: &str, attributes: Attributes) {
        let path = self.root.join(name);
        std::os::unix::fs::chown(&path, Some(attributes.uid), Some(attributes.gid)).expect("set");
        fs::set_permissions(&path, fs::Permissions::from_mode(attributes.mode)).expect("set");
        let mtime = UNIX_EPOCH + Duration::from_nanos(attributes.mtime_ns);
        File::open(&path).and_then(|file| file.set_modified(mtime)).expect("set");
        self.entry(name).attributes = Some(attributes);
    }

    /// Fails unless the tree holds exactly what the model does, to the last byte.
    pub fn verify(&self) {
        let mut found = BTreeSet::new();
        self.list(&self.root, &mut found);
        assert_eq!(found, self.entries.keys().cloned().collect());
        self.entries.keys().for_each(|name| self.verify_entry(name));
    }

    fn list(&self, dir: &Path, names: &mut BTreeSet<String>) {
        for entry in fs::read_dir(dir).expect("it can be listed").map(|entry| entry.expect("an entry")) {
            names.insert(entry.path().strip_prefix(&self.root).expect("below").to_string_lossy().into());
            if entry.file_type().expect("a type").is_dir() {
                self.list(&entry.path(), names);
            }
        }
    }

    pub fn verify_entry(&self, name: &str) {
        let (entry, path) = (&self.entries[name], self.root.join(name));
        let meta = fs::symlink_metadata(&path).unwrap_or_else(|e| panic!("{name}: {e}"));
        match &entry.kind {
            Kind::File(changes) => assert_same_bytes(name, &read(&path), &replay(changes)),
            Kind::Directory => assert!(meta.is_dir(), "{name}"),
            Kind::Symlink(target) => assert_eq!(fs::read_link(&path).expect("a link"), Path::new(target)),
            Kind::Fifo => assert!(meta.file_type().is_fifo(), "{name}"),
        }
        if let Some(attributes) = entry.attributes {
            let mtime_ns = (meta.mtime() * 1_000_000_000 + meta.mtime_nsec()) as u64;
            let found = Attributes { mode: meta.mode() & 0o7777, uid: meta.uid(), gid: meta.gid(), mtime_ns };
            assert_eq!(found, attributes, "{name}");
        }
        assert_eq!(user_xattrs(&path), entry.xattrs, "{name}");
    }
}

fn replay(changes: &[Change]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for change in changes {
        match *change {
            Change::Write { offset, len, seed } => {
                grow(&mut bytes, offset + len);
                bytes[offset..offset + len].copy_from_slice(&content(seed, len));
            }
            Change::Punch { offset, len } => bytes[offset..offset + len].fill(0),
            Change::Truncate { size } => {
                grow(&mut bytes, size);
                bytes.truncate(size);
            }
        }
    }
    bytes
}

/// `Vec::resize`, which is slow in a build without optimisation.
fn grow(bytes: &mut Vec<u8>, size: usize) {
    bytes.extend_from_slice(&vec![0; size.saturating_sub(bytes.len())]);
}

pub fn assert_same_bytes(name: &str, found: &[u8], expected: &[u8]) {
    if found != expected {
        let at = found.iter().zip(expected).position(|(a, b)| a != b);
        panic!("{name}: {} bytes, {} expected; the first wrong byte: {at:?}", found.len(), expected.len());
    }
}

fn user_xattrs(path: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut buffer = vec![0; 64 << 10];
    let len = rustix::fs::llistxattr(path, &mut buffer[..]).expect("they can be listed");
    let names = String::from_utf8_lossy(&buffer[..len]).into_owned();
    let with_value = |name: &str| {
        let len = rustix::fs::lgetxattr(path, name, &mut buffer[..]).expect("it can be read");
        (name.to_string(), buffer[..len].to_vec())
    };
    names.split('\0').filter(|name| name.starts_with("user.")).map(with_value).collect()
}
