//! The processes that have a block device open. A guest does not claim its disk, so only /proc shows that it uses one.

use crate::files::{is_device, names_in};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, fs};

/// Parts of the names of programs that open every disk and keep no data there. `smartctl` may wait for a disk to spin up.
const MONITORS: [&str; 3] = ["udev", "smartctl", "smartd"];
/// How long other programs that scan all disks, such as `blkid` or `pvs`, may take.
const SCAN_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Opener {
    pid: u32,
    name: String,
    can_write: bool,
}

impl fmt::Display for Opener {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "{} ({})", self.pid, self.name)
    }
}

/// A process that can write to the device, or that reads it for longer than a scan takes.
pub fn user_of(node: &Path, number: u64) -> Option<Opener> {
    // A writer is not awaited: it could leave data on a device that the caller has seen blank.
    let check = || match openers(node, number).into_iter().max_by_key(|opener| opener.can_write) {
        Some(reader) if !reader.can_write => Err(reader),
        writer => Ok(writer),
    };
    crate::wait_for(SCAN_TIMEOUT, check).unwrap_or_else(Some)
}

fn openers(node: &Path, number: u64) -> Vec<Opener> {
    // Only a name is compared first, because stat of a file on a dead mount hangs.
    let is_it = |fd: &PathBuf| {
        fs::read_link(fd).is_ok_and(|file| file.file_name() == node.file_name())
            && fd.metadata().is_ok_and(|found| is_device(&found, number))
    };
    let mut openers = Vec::new();
    for pid in names_in(Path::new("/proc")).filter_map(|pid| pid.parse::<u32>().ok()) {
        let Ok(name) = fs::read_to_string(format!("/proc/{pid}/comm")) else { continue };
        if MONITORS.iter().any(|monitor| name.contains(monitor)) {
            continue;
        }
        let dir = PathBuf::from(format!("/proc/{pid}/fd"));
        for link in names_in(&dir).map(|fd| dir.join(fd)).filter(is_it).flat_map(fs::symlink_metadata) {
            // The permissions of the link are the mode in which the device was opened.
            let can_write = link.mode() & nix::libc::S_IWUSR != 0;
            openers.push(Opener { pid, name: name.trim().into(), can_write });
        }
    }
    openers
}
