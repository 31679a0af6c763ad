//! What only a fixture at feature level 5 or higher holds: a coded file and its clone, each with an overlay. Stored
//! fixtures depend on the names and contents in this file.

use super::model::{assert_same_bytes, content};
use super::site::Site;
use crate::common::{read, write_synced};
use rustix::fs::FallocateFlags;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Above the seeds of level 4.
const SEED: u64 = 3_000_000;
/// Two rows of cells, the second one short.
const BYTES: usize = (2 << 20) + 70_000;
const FILES: [&str; 2] = ["disk", "clone"];
/// Where each file is overwritten, and where the clone has a hole.
const WRITES: [usize; 2] = [8 << 10, 1 << 20];
const HOLE: std::ops::Range<usize> = 128 << 10..140 << 10;

fn bytes_of(nth: usize) -> Vec<u8> {
    let mut bytes = content(SEED, BYTES);
    bytes[WRITES[nth]..][..4096].copy_from_slice(&content(SEED + 1 + nth as u64, 4096));
    if FILES[nth] == "clone" {
        bytes[HOLE].fill(0);
    }
    bytes
}

/// Creates and fills the directory `/NAME`.
pub fn create(site: &Site, mount: &Path, name: &str) {
    let dir = mount.join(name);
    fs::create_dir(&dir).expect("created");
    write_synced(&dir.join("disk"), &content(SEED, BYTES));
    for command in ["set-attr /@ encoding=2+1", "encode /@ --wait", "clone /@/disk /@/clone"] {
        site.admin(&command.replace('@', name)).ok();
    }
    for (nth, name) in FILES.into_iter().enumerate() {
        let file = File::options().write(true).open(dir.join(name)).expect("it opens");
        file.write_all_at(&bytes_of(nth)[WRITES[nth]..][..4096], WRITES[nth] as u64).expect("written");
        if name == "clone" {
            let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            rustix::fs::fallocate(&file, punch, HOLE.start as u64, HOLE.len() as u64).expect("punched");
        }
        file.sync_all().expect("synced");
    }
    verify(site, mount, name, true);
}

/// Verifies `/NAME`, and changes nothing.
pub fn verify(site: &Site, mount: &Path, name: &str, is_coded: bool) {
    for (nth, file) in FILES.into_iter().enumerate() {
        assert_same_bytes(file, &read(&mount.join(name).join(file)), &bytes_of(nth));
        let explained = site.json(&format!("explain /{name}/{file}"));
        assert_eq!(explained["chunks"][0]["coding"]["fragments"].is_array(), is_coded, "{explained:#}");
    }
}

/// Makes replicas of the files of `/NAME`, and verifies them.
pub fn thaw(site: &Site, mount: &Path, name: &str) {
    site.admin(&format!("set-attr /{name} encoding=none")).ok();
    site.admin(&format!("encode /{name} --wait")).ok();
    verify(site, mount, name, false);
}
