//! The file from which libvirt restores a guest. No argument of the hook names it, but libvirt has it open.

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;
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

fn written_if_image(descriptor: &Path, uuid: &str) -> Option<SystemTime> {
    let found = fs::metadata(descriptor).ok().filter(|found| found.is_file() && found.len() >= HEAD_BYTES)?;
    let mut head = Vec::new();
    File::open(descriptor).ok()?.take(HEAD_BYTES).read_to_end(&mut head).ok()?;
    let is_its =
        head.starts_with(MAGIC) && String::from_utf8_lossy(&head).contains(&format!("<uuid>{uuid}</uuid>"));
    found.modified().ok().filter(|_| is_its)
}

/// When the image of this domain was written. `None`: it is not found, as with `--bypass-cache`.
pub fn written_at(uuid: &str) -> Option<SystemTime> {
    let ancestors = std::iter::successors(parent_of("self"), |process| parent_of(process));
    let ancestors = ancestors.take_while(|process| process != "1").take(MAX_ANCESTORS);
    let mut descriptors =
        ancestors.filter_map(|process| fs::read_dir(format!("/proc/{process}/fd")).ok()).flatten();
    descriptors.find_map(|descriptor| written_if_image(&descriptor.ok()?.path(), uuid))
}
