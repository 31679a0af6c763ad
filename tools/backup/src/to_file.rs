//! Restores a backup into a sparse file or a directory of this host. Its name appears only when all of it is durable.

use crate::manifest::{Entry, Manifest, Node};
use crate::reader::{Reader, data_cipher};
use crate::repository::Repository;
use crate::{Error, Result};
use client::keys::Keyring;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, mknod, utimensat};
use nix::sys::time::TimeSpec;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

fn failed(path: &Path) -> impl Fn(io::Error) -> Error {
    move |error| Error::Other(shards::text::at(path)(error))
}

fn below(root: &Path, path: &str) -> PathBuf {
    path.split_terminator('/')
        .fold(root.into(), |above, name| above.join(OsStr::from_bytes(&wire::name::to_bytes(name))))
}

/// `replaces`: a file may replace one that exists. `progress` gets the bytes of each extent.
pub fn restore(
    repository: &Repository,
    manifest: &Manifest,
    keyring: &Keyring,
    (out, replaces): (&Path, bool),
    progress: &dyn Fn(u64),
) -> Result<()> {
    let is_file = manifest.entries[0].contents().is_some();
    let check_free = || match out.symlink_metadata() {
        Ok(found) if !(is_file && found.is_file()) => {
            Err(Error::Other(format!("{} exists: choose a new name", out.display())))
        }
        Ok(_) if !replaces => {
            Err(Error::Other(format!("{} exists: add --force to replace it", out.display())))
        }
        _ => Ok(()),
    };
    check_free()?;
    let out = std::path::absolute(out).map_err(failed(out))?;
    let above = out.parent().ok_or_else(|| Error::Other("name the file or directory to create".into()))?;
    // Removed with all in it after an error. Nobody else can enter it and put a link in the way.
    let aside = tempfile::Builder::new()
        .prefix(".restore-")
        .permissions(PermissionsExt::from_mode(0o700))
        .tempdir_in(above);
    let aside = aside.map_err(failed(above))?;
    let (root, reader) = (aside.path().join("tree"), Reader::new(repository));
    for entry in &manifest.entries {
        let (path, shown) = (below(&root, &entry.path), below(&out, &entry.path));
        let Node::File(contents) = &entry.node else {
            make(&root, &path, &entry.node).map_err(failed(&shown))?;
            continue;
        };
        let cipher =
            data_cipher(entry, keyring).map_err(|why| Error::Other(format!("{}: {why}", shown.display())))?;
        let file =
            File::options().write(true).create_new(true).mode(0o600).open(&path).map_err(failed(&shown))?;
        file.set_len(contents.size).map_err(failed(&shown))?;
        reader.read_ahead(contents)?;
        reader.plain_extents((entry, contents), cipher.as_ref(), 0..u64::MAX, &mut |at, data| {
            progress(data.len() as u64);
            file.write_all_at(data, at).map_err(failed(&shown))
        })?;
    }
    // A directory's times change with its entries, and its mode may close it.
    for entry in manifest.entries.iter().rev().filter(|entry| !matches!(entry.node, Node::Link(_))) {
        set_attributes(&below(&root, &entry.path), entry).map_err(failed(&below(&out, &entry.path)))?;
    }
    let sync = || Ok(nix::unistd::syncfs(File::open(above)?)?);
    sync().map_err(failed(&out))?;
    check_free()?;
    fs::rename(&root, &out).and_then(|()| File::open(above)?.sync_all()).map_err(failed(&out))
}

fn make(root: &Path, path: &Path, node: &Node) -> io::Result<()> {
    let special = |kind, device: u32| Ok(mknod(path, kind, Mode::S_IRUSR, device.into())?);
    match node {
        Node::File(_) => unreachable!("a file is made with its data"),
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
