//! Restores a backup into a sparse file or a directory of this host. Its name appears only when all of it is durable.

use crate::manifest::{Entry, Node};
use crate::reader::data_cipher;
use crate::restore::{Checkpoint, Found, Losses, Restore, STAGING_PREFIX, Target, staging_name};
use crate::{Error, Result};
use client::keys::{Cipher, Keyring};
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, mknod, utimensat};
use nix::sys::time::TimeSpec;
use shards::Buf;
use shards::input::warn;
use shards::text::none_if_missing;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{
    DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, lchown, symlink,
};
use std::path::{Path, PathBuf};

const TREE: &str = "tree";
const CHECKPOINT: &str = "checkpoint";

fn failed(path: &Path) -> impl Fn(io::Error) -> Error {
    move |error| Error::Io { path: path.into(), source: error.into() }
}

fn below(root: &Path, path: &str) -> PathBuf {
    path.split_terminator('/')
        .fold(root.into(), |above, name| above.join(OsStr::from_bytes(&wire::name::to_bytes(name))))
}

fn remove(path: &Path) -> io::Result<()> {
    match none_if_missing(path.symlink_metadata())? {
        Some(found) if found.is_dir() => fs::remove_dir_all(path),
        Some(_) => fs::remove_file(path),
        None => Ok(()),
    }
}

/// `replaces`: a file may replace one that exists. Returns where the tree is: a file that has lost data replaces none.
pub fn restore(
    restore: &Restore,
    keyring: &Keyring,
    out: &Path,
    replaces: bool,
) -> Result<(PathBuf, Losses)> {
    let is_file = restore.manifest.entries[0].contents().is_some();
    let is_taken = || match out.symlink_metadata() {
        Ok(found) if !(is_file && found.is_file()) => {
            Err(Error::DestinationExists { path: out.into(), is_replaceable: false })
        }
        Ok(_) if !replaces => Err(Error::DestinationExists { path: out.into(), is_replaceable: true }),
        found => Ok(found.is_ok()),
    };
    is_taken()?;
    for (entry, _) in restore.manifest.files() {
        data_cipher(entry, keyring)
            .map_err(|why| Error::File { path: below(out, &entry.path), source: Box::new(why) })?;
    }
    let (staging, lock) = open_staging(out)?;
    let saved = staging.join(CHECKPOINT);
    let root = staging.join(TREE);
    let checkpoint = fs::read(&saved)
        .ok()
        .filter(|_| root.exists())
        .and_then(|bytes| Checkpoint::decode(&bytes, restore.manifest));
    if checkpoint.is_none() {
        remove(&saved).and_then(|()| lock.sync_all()).map_err(failed(&saved))?;
    }
    let mut tree = Tree { out, staging: &staging, keyring, open: None };
    let published = restore.run(&mut tree, checkpoint).and_then(|losses| {
        nix::unistd::syncfs(&lock).map_err(|errno| failed(out)(errno.into()))?;
        let mut name = out.as_os_str().to_owned();
        if is_taken()? && !losses.is_empty() {
            name.push(format!(".damaged-{}", shards::host::random_hex::<4>()));
        }
        fs::rename(&root, &name)
            .and_then(|()| File::open(staging.join(".."))?.sync_all())
            .map_err(failed(out))?;
        Ok((name.into(), losses))
    });
    match published {
        Err(why) if saved.exists() => {
            Err(Error::Interrupted { why: why.into(), staging: staging.display().to_string() })
        }
        ended => {
            remove(&staging).unwrap_or_else(|error| warn(&failed(&staging)(error).to_string()));
            ended
        }
    }
}

/// Removes what an interrupted restore to `out` has left.
pub fn discard(out: &Path) -> Result<()> {
    let (staging, _lock) = open_staging(out)?;
    remove(&staging).map_err(failed(&staging))
}

/// Returns its path, and its lock.
fn open_staging(out: &Path) -> Result<(PathBuf, File)> {
    let out = std::path::absolute(out).map_err(failed(out))?;
    let (above, name) = out.parent().zip(out.file_name()).ok_or(Error::NoDestination)?;
    let staging = above.join(staging_name(name.as_bytes()));
    match fs::DirBuilder::new().mode(0o700).create(&staging) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            // Whoever else can enter it could put a link in the way.
            let found = staging.symlink_metadata().map_err(failed(&staging))?;
            if !found.is_dir() || found.uid() != nix::unistd::geteuid().as_raw() || found.mode() & 0o022 != 0
            {
                return Err(Error::StagingNotPrivate { path: staging });
            }
        }
        made => made.map_err(failed(above))?,
    }
    let lock = File::open(&staging).map_err(failed(&staging))?;
    // Some file systems have no locks.
    if let Err(fs::TryLockError::WouldBlock) = lock.try_lock() {
        return Err(Error::RestoreRunning { path: out });
    }
    for other in fs::read_dir(above).into_iter().flatten().flatten() {
        if other.file_name().as_bytes().starts_with(STAGING_PREFIX.as_bytes()) && other.path() != staging {
            warn(&format!(
                "{} holds another restore, which is running or was interrupted",
                other.path().display()
            ));
        }
    }
    Ok((staging, lock))
}

struct Tree<'a> {
    out: &'a Path,
    staging: &'a Path,
    keyring: &'a Keyring,
    open: Option<OpenFile>,
}

struct OpenFile {
    file: File,
    size: u64,
    cipher: Option<Cipher>,
    /// For messages.
    shown: PathBuf,
}

impl Tree<'_> {
    fn at<T>(&self, entry: &Entry, act: impl FnOnce(&Path) -> io::Result<T>) -> Result<T> {
        act(&below(&self.staging.join(TREE), &entry.path)).map_err(failed(&below(self.out, &entry.path)))
    }
}

impl Target for Tree<'_> {
    fn can_clone(&self) -> bool {
        false
    }

    fn find(&self, entry: &Entry) -> Result<Option<Found>> {
        let found = self.at(entry, |path| none_if_missing(path.symlink_metadata()))?;
        Ok(found.map(|found| Found {
            size: found.len(),
            mtime_ns: found.mtime().saturating_mul(1_000_000_000).saturating_add(found.mtime_nsec()),
        }))
    }

    fn make(&mut self, entry: &Entry, _: Option<&Entry>) -> Result<()> {
        self.at(entry, |path| remove(path).and_then(|()| make(&self.staging.join(TREE), path, &entry.node)))?;
        self.reopen(entry)
    }

    fn reopen(&mut self, entry: &Entry) -> Result<()> {
        if let Some(contents) = entry.contents() {
            let file = self.at(entry, |path| File::options().write(true).open(path))?;
            let cipher = data_cipher(entry, self.keyring)?;
            self.open =
                Some(OpenFile { file, size: contents.size, cipher, shown: below(self.out, &entry.path) });
        }
        Ok(())
    }

    fn write(&mut self, at: u64, data: Buf) -> Result<()> {
        let OpenFile { file, size, cipher, shown } = self.open.as_ref().expect("data follows its file");
        let written = match cipher {
            Some(cipher) => {
                file.write_all_at(&cipher.decrypt(at, &data)[..data.len().min((size - at) as usize)], at)
            }
            None => file.write_all_at(&data, at),
        };
        written.map_err(failed(shown))
    }

    fn zero(&mut self, _: std::ops::Range<u64>) -> Result<()> {
        unreachable!("only a clone begins with data")
    }

    fn set_attributes(&mut self, entry: &Entry) -> Result<()> {
        self.at(entry, |path| set_attributes(path, entry))
    }

    fn save(&mut self, checkpoint: &[u8]) -> Result<()> {
        let save = || {
            nix::unistd::syncfs(File::open(self.staging)?)?;
            shards::ring::replace_secret(&self.staging.join(CHECKPOINT), checkpoint)
        };
        save().map_err(failed(self.out))
    }
}

fn make(root: &Path, path: &Path, node: &Node) -> io::Result<()> {
    let special = |kind, device: u32| Ok(mknod(path, kind, Mode::S_IRUSR, device.into())?);
    match node {
        Node::File(contents) => {
            File::options().write(true).create_new(true).mode(0o600).open(path)?.set_len(contents.size)
        }
        Node::Directory => fs::DirBuilder::new().mode(0o700).create(path),
        Node::Symlink(target) => symlink(OsStr::from_bytes(&wire::name::to_bytes(target)), path),
        Node::Link(to) => fs::hard_link(below(root, to), path),
        Node::Fifo => special(SFlag::S_IFIFO, 0),
        Node::Socket => special(SFlag::S_IFSOCK, 0),
        Node::CharacterDevice(device) => special(SFlag::S_IFCHR, *device),
        Node::BlockDevice(device) => special(SFlag::S_IFBLK, *device),
    }
}

/// Like `cp -a`, it leaves out the owner and the extended attributes where this user or file system can't have them.
fn set_attributes(path: &Path, entry: &Entry) -> io::Result<()> {
    let has_owner = lchown(path, Some(entry.uid), Some(entry.gid)).is_ok();
    for xattr in entry.xattrs.iter().filter(|xattr| xattr.0 != wire::encryption::KEY_XATTR) {
        let _ = rustix::fs::lsetxattr(path, &xattr.0, &xattr.1, rustix::fs::XattrFlags::empty());
    }
    if !matches!(entry.node, Node::Symlink(_)) {
        fs::set_permissions(
            path,
            PermissionsExt::from_mode(if has_owner { entry.mode } else { entry.mode & 0o1777 }),
        )?;
    }
    let time = |ns: i64| TimeSpec::new(ns.div_euclid(1_000_000_000), ns.rem_euclid(1_000_000_000));
    Ok(utimensat(
        AT_FDCWD,
        path,
        &time(entry.atime_ns),
        &time(entry.mtime_ns),
        UtimensatFlags::NoFollowSymlink,
    )?)
}
