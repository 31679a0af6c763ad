//! What only a fixture at feature level 7 or higher holds: encrypted files, with a stream, a backup and an attachment of
//! them, and the archive of the metadata. Stored fixtures depend on the names and contents in this file.

use super::model::{assert_same_bytes, content};
use super::site::Site;
use crate::common::{read, write_synced};
use crate::volumed::Nbd;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

const STREAM: &str = "keyed.stream";
const REPOSITORY: &str = "repository";
pub const ATTACHMENTS: &str = "volumed/attachments.json";
/// What [`export`] leaves in the site's directory.
pub const EXPORTS: [&str; 3] = [STREAM, REPOSITORY, ATTACHMENTS];
pub const DAEMON_METRICS: &str = "127.0.0.1:9611";
/// Above the seeds of level 5.
const SEED: u64 = 4_000_000;
const DATA_BYTES: usize = 160 << 10;
/// The rest of `disk` is a hole.
const DISK_BYTES: usize = 1 << 20;
/// Where `clone` differs from `disk`.
const WRITE: usize = 72 << 10;

fn disk() -> Vec<u8> {
    [content(SEED, DATA_BYTES), vec![0; DISK_BYTES - DATA_BYTES]].concat()
}

fn clone() -> Vec<u8> {
    let mut bytes = disk();
    bytes[WRITE..][..4096].copy_from_slice(&content(SEED + 1, 4096));
    bytes
}

fn odd() -> Vec<u8> {
    content(SEED + 2, 5000)
}

/// Creates the key NAME and the directory `/NAME`. `disk` and `clone` have wrapped data keys, and `odd` a derived one.
pub fn create(site: &Site, mount: &Path, name: &str) {
    let dir = mount.join(name);
    let run = |command: &str| _ = site.admin(&command.replace('@', name)).ok();
    let write = |file: &str, bytes: &[u8], offset: usize| {
        let file = File::options().write(true).open(dir.join(file)).expect("it opens");
        file.write_all_at(bytes, offset as u64).and_then(|()| file.sync_all()).expect("written");
    };
    fs::create_dir(&dir).expect("created");
    ["key create @", "set-attr /@ encryption-key=@", "volume create /@/disk 1M"].into_iter().for_each(run);
    write("disk", &disk()[..DATA_BYTES], 0);
    run("clone /@/disk /@/clone");
    write("clone", &clone()[WRITE..][..4096], WRITE);
    run("key rotate @");
    if site.admin("key list").ok().contains("rotating") {
        run("key rotate @");
    }
    write_synced(&dir.join("odd"), &odd());
    verify(&dir);
}

pub fn verify(dir: &Path) {
    for (file, bytes) in [("disk", disk()), ("clone", clone()), ("odd", odd())] {
        let path = dir.join(file);
        assert_same_bytes(&path.to_string_lossy(), &read(&path), &bytes);
    }
}

pub fn start_daemon(site: &mut Site) {
    let line = format!(
        "{} -r {} --threads 1 --metrics {DAEMON_METRICS}",
        site.cluster_arguments(),
        site.path("volumed")
    );
    site.spawn("volumed", "pstorage-volumed", &line);
    site.wait("the disk daemon listens", |site| UnixStream::connect(site.path("volumed/control")).is_ok());
}

/// Writes [`EXPORTS`] of `/NAME`.
pub fn export(site: &mut Site, name: &str) {
    site.admin(&format!("snapshot create /{name} one")).ok();
    let mut send =
        site.command("pstorage", &format!("{} snapshot send /{name} one", site.cluster_arguments()));
    let ended = send.stdout(File::create(site.path(STREAM)).expect("created")).output().expect("it runs");
    assert!(ended.status.success(), "{ended:?}");
    site.admin(&format!("backup create /{name} --to {REPOSITORY} --key-file password")).ok();
    start_daemon(site);
    site.admin(&format!(
        "volume attach /{name}/clone --read-only --nbd {} --daemon volumed",
        site.path("clone.sock")
    ))
    .ok();
    site.stop("volumed");
}

/// Receives the stream, restores the backup and reads the attached disk.
pub fn import(site: &mut Site, mount: &Path) {
    let mut receive =
        site.command("pstorage", &format!("{} snapshot receive /keyed-received", site.cluster_arguments()));
    let ended = receive.stdin(File::open(site.path(STREAM)).expect("a stream")).output().expect("it runs");
    assert!(ended.status.success(), "{ended:?}");
    site.admin(&format!("backup verify {REPOSITORY} --key-file password")).ok();
    site.admin(&format!("backup restore {REPOSITORY} --key-file password --to /keyed-restored")).ok();
    for dir in ["keyed-received", "keyed-restored"].map(|name| mount.join(name)) {
        site.wait("the mount shows the directory", |_| dir.exists());
        verify(&dir);
    }

    start_daemon(site);
    let (socket, mut guest) = (site.path("clone.sock"), None);
    site.wait("the disk is attached again", |_| {
        guest = Nbd::connect(socket.as_ref()).ok();
        guest.is_some()
    });
    assert_same_bytes("the attached disk", &guest.expect("connected").read(0, DISK_BYTES), &clone());
    site.stop("volumed");
}

/// Replaces all metadata servers of a stopped site by one from the archive, and verifies `/NAME`.
pub fn recover(site: &mut Site, name: &str) {
    for number in 1..=3 {
        fs::remove_dir_all(site.path(&format!("mds{number}"))).expect("removed");
        site.start(&format!("cs{number}"));
    }
    let restore = format!("restore-metadata --from-chunk-servers -r {} -a 127.0.0.1:2510", site.path("mds1"));
    site.wait("the chunk servers hand out the archive", |site| site.admin(&restore).code == 0);
    site.shrink_journal("mds1");
    site.start("mds1");
    verify(&site.mount("mnt", "").join(name));
}
