//! The file from which libvirt restores a guest. No argument of the hook names it, but libvirt has it open, or has
//! passed it to its child `libvirt_iohelper`: with `--bypass-cache`, and always from libvirt 12.1 on.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

const MAGIC: &[u8] = b"LibvirtQemudSave";
/// The domain's XML follows a short header, and has the UUID in its third line.
const HEAD_BYTES: u64 = 4096;
/// The hook's script, libvirt, and perhaps a wrapper between them.
const MAX_ANCESTORS: usize = 3;

fn parent_of(process: &str) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    status.lines().find_map(|line| Some(line.strip_prefix("PPid:")?.trim().into()))
}

fn entries_of(dir: String) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The open files of a process, and the standard input of each of its children.
fn descriptors_of(process: String) -> impl Iterator<Item = PathBuf> {
    let inputs_of_children = |thread: PathBuf| {
        let children = fs::read_to_string(thread.join("children")).unwrap_or_default();
        children.split_whitespace().map(|child| format!("/proc/{child}/fd/0").into()).collect::<Vec<_>>()
    };
    entries_of(format!("/proc/{process}/fd"))
        .chain(entries_of(format!("/proc/{process}/task")).flat_map(inputs_of_children))
}

fn written_if_image(descriptor: &Path, uuid: &str) -> Option<SystemTime> {
    let found = fs::metadata(descriptor).ok().filter(|found| found.is_file() && found.len() >= HEAD_BYTES)?;
    let mut head = Vec::new();
    File::open(descriptor).ok()?.take(HEAD_BYTES).read_to_end(&mut head).ok()?;
    let is_its =
        head.starts_with(MAGIC) && String::from_utf8_lossy(&head).contains(&format!("<uuid>{uuid}</uuid>"));
    found.modified().ok().filter(|_| is_its)
}

/// When the image of this domain was written. `None`: it is not found, as on an NFS share that root may not read.
pub fn written_at(uuid: &str) -> Option<SystemTime> {
    let ancestors = std::iter::successors(parent_of("self"), |process| parent_of(process));
    let ancestors = ancestors.take_while(|process| process != "1").take(MAX_ANCESTORS);
    ancestors.flat_map(descriptors_of).find_map(|descriptor| written_if_image(&descriptor, uuid))
}
