//! What only a fixture at feature level 4 or higher holds. It lies beside `/data`, in directories that the manifest names:
//! a model has neither links nor names as bytes. Stored fixtures depend on the names and contents in this file.

use super::model::{assert_same_bytes, content};
use super::site::Site;
use crate::common::{read, write_synced};
use rustix::fs::{IFlags, XattrFlags};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The files with the streams of snapshot `one`, and of the changes from there to `two`.
pub const STREAMS: [&str; 2] = ["full.stream", "incremental.stream"];
/// Above the seeds of the model and of the LUN.
const SEED: u64 = 2_000_000;
const DISK_BYTES: usize = 200_000;
/// The distance between the changes of `disk`, which are in different extents.
const STEP_BYTES: usize = 64 << 10;
const ACL_NAME: &str = "system.posix_acl_access";
/// `u::rw,u:33:r,g::-,m::r,o::-`
const ACL: &[u8] = b"\x02\0\0\0\x01\0\x06\0\xff\xff\xff\xff\x02\0\x04\0\x21\0\0\0\x04\0\0\0\xff\xff\xff\xff\
    \x10\0\x04\0\xff\xff\xff\xff\x20\0\0\0\xff\xff\xff\xff";
/// The trash expires by the clock, so it gets the longest time that is allowed.
const ATTRIBUTES: &str = "trash=3650d quota=10G iops-limit=5000";

fn not_utf8(dir: &Path) -> PathBuf {
    dir.join(OsStr::from_bytes(b"caf\xe9"))
}

fn small(n: u64) -> Vec<u8> {
    content(SEED + 10 + n, 1000)
}

/// The bytes of `disk` after so many changes.
fn disk(changes: usize) -> Vec<u8> {
    let mut bytes = content(SEED, DISK_BYTES);
    for n in 0..changes {
        bytes[n * STEP_BYTES..][..4096].copy_from_slice(&content(SEED + 1 + n as u64, 4096));
    }
    bytes
}

/// Creates and fills the directory `/NAME`.
pub fn create(site: &Site, mount: &Path, name: &str) {
    let dir = mount.join(name);
    fs::create_dir(&dir).expect("created");
    write_synced(&dir.join("disk"), &disk(0));
    write_synced(&dir.join("linked"), &small(0));
    fs::hard_link(dir.join("linked"), dir.join("link")).expect("linked");
    write_synced(&not_utf8(&dir), &small(1));
    for (n, snapshot) in [" one", " two", "/disk own"].into_iter().enumerate() {
        site.admin(&format!("snapshot create /{name}{snapshot}")).ok();
        let (file, at) =
            (File::options().write(true).open(dir.join("disk")).expect("it opens"), n * STEP_BYTES);
        file.write_all_at(&disk(n + 1)[at..][..4096], at as u64).expect("written");
        file.sync_all().expect("synced");
    }
    rustix::fs::setxattr(not_utf8(&dir), ACL_NAME, ACL, XattrFlags::empty()).expect("set");
    rustix::fs::ioctl_setflags(File::open(not_utf8(&dir)).expect("it opens"), IFlags::IMMUTABLE)
        .expect("set");
    write_synced(&dir.join("removed"), &small(2));
    site.admin(&format!("set-attr /{name} {ATTRIBUTES}")).ok();
    fs::remove_file(dir.join("removed")).expect("removed");
    File::open(&dir).and_then(|dir| dir.sync_all()).expect("synced");
    verify(site, mount, name);
}

fn snapshot_command(site: &Site, line: &str) -> Command {
    site.command("pstorage", &format!("{} snapshot {line}", site.cluster_arguments()))
}

/// Writes [`STREAMS`] of `/NAME` into the site's directory.
pub fn send(site: &Site, name: &str) {
    for (stream, which) in STREAMS.into_iter().zip(["one", "two --from one"]) {
        let file = File::create(site.path(stream)).expect("created");
        let mut command = snapshot_command(site, &format!("send /{name} {which}"));
        let ended = command.stdout(file).output().expect("it runs");
        assert!(ended.status.success(), "{stream}: {ended:?}");
    }
}

/// Verifies the directory or a snapshot of it, in which `disk` has had so many changes.
fn verify_files(dir: &Path, changes: usize) {
    let listed = fs::read_dir(dir).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
    let mut found: Vec<PathBuf> = listed.map(|entry| entry.expect("an entry").path()).collect();
    found.sort();
    let paths = [not_utf8(dir), dir.join("disk"), dir.join("link"), dir.join("linked")];
    assert_eq!(found, paths);
    for (path, bytes) in paths.iter().zip([small(1), disk(changes), small(0), small(0)]) {
        assert_same_bytes(&path.to_string_lossy(), &read(path), &bytes);
    }
    let [link, linked] = ["link", "linked"].map(|name| fs::metadata(dir.join(name)).expect("it is there"));
    assert_eq!((link.ino(), link.nlink()), (linked.ino(), 2), "{}", dir.display());
}

/// Verifies `/NAME`, and changes nothing.
pub fn verify(site: &Site, mount: &Path, name: &str) {
    let dir = mount.join(name);
    verify_files(&dir.join(".snapshots/one"), 0);
    verify_files(&dir.join(".snapshots/two"), 1);
    assert_same_bytes("disk@own", &read(&dir.join(".snapshots/disk@own")), &disk(2));
    verify_files(&dir, 3);
    let mut acl = [0u8; 64];
    let len = rustix::fs::getxattr(not_utf8(&dir), ACL_NAME, &mut acl[..]).expect("an ACL");
    assert_eq!(&acl[..len], ACL);
    let flags = rustix::fs::ioctl_getflags(File::open(not_utf8(&dir)).expect("it opens")).expect("flags");
    assert_eq!(flags, IFlags::IMMUTABLE);
    let attributes = site.admin(&format!("get-attr /{name}")).ok().to_string();
    for attribute in ["quota=10G", "iops-limit=5000"] {
        assert!(attributes.lines().any(|line| line == attribute), "{attribute}: {attributes}");
    }
    let trash = site.admin(&format!("trash list /{name}")).ok().to_string();
    assert!(trash.contains(&format!("/{name}/removed")), "{trash}");
}

/// Restores the removed file of `/NAME`, after which [`verify`] fails.
pub fn restore(site: &mut Site, mount: &Path, name: &str) {
    let path = mount.join(name).join("removed");
    site.admin(&format!("trash restore /{name}/removed")).ok();
    site.wait("the mount shows the restored file", |_| path.exists());
    assert_same_bytes("the restored file", &read(&path), &small(2));
}

/// Receives [`STREAMS`] into a new directory, and verifies it.
pub fn receive(site: &mut Site, mount: &Path) {
    for stream in STREAMS {
        let file = File::open(site.path(stream)).expect("it is in the archive");
        let ended = snapshot_command(site, "receive /received").stdin(file).output().expect("it runs");
        assert!(ended.status.success(), "{stream}: {ended:?}");
    }
    let dir = mount.join("received");
    site.wait("the mount shows what was received", |_| dir.exists());
    verify_files(&dir.join(".snapshots/one"), 0);
    verify_files(&dir, 1);
}
