//! A pod's `fsGroup`. The kubelet would visit every file of a volume at each start of a pod.

use crate::{Outcome, at};
use rustix::fs::{AtFlags, Dir, FileType, Gid, Mode, OFlags};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use tonic::Status;

const SET_GROUP_ID: u32 = 0o2000;

/// `None` for a pod without one.
pub fn parse_group(text: &str) -> Outcome<Option<Gid>> {
    match text.parse::<u32>() {
        _ if text.is_empty() => Ok(None),
        Ok(group) if group != u32::MAX => Ok(Some(Gid::from_raw(group))),
        _ => Err(Status::invalid_argument(format!("volume_mount_group must be a number, not '{text}'"))),
    }
}

/// Lets the group write in `top`, and has new files inherit it. Nothing is visited if `top` is right already, so it is
/// changed last.
pub fn give_to(group: Gid, top: &Path, with_contents: bool) -> Outcome {
    let give = || {
        let file = rustix::fs::open(top, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
        let found = rustix::fs::fstat(&file)?;
        let wanted = SET_GROUP_ID | 0o070;
        let is_right = found.st_gid == group.as_raw() && found.st_mode & wanted == wanted;
        if is_right { Ok(()) } else { change(file, group, with_contents) }
    };
    give().map_err(at(top))
}

/// Only by descriptors: a running pod can replace any name with a link to a file of the node.
fn change(top: OwnedFd, group: Gid, with_contents: bool) -> rustix::io::Result<()> {
    let list = |file: &OwnedFd| {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Dir::new(rustix::fs::openat(file, c".", flags, Mode::empty())?)
    };
    let mut open = if with_contents { vec![list(&top)?] } else { Vec::new() };
    while let Some(dir) = open.last_mut() {
        let Some(entry) = dir.next().transpose()? else {
            open.pop();
            continue;
        };
        if [c".", c".."].contains(&entry.file_name()) {
            continue;
        }
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = match rustix::fs::openat(dir.fd()?, entry.file_name(), flags, Mode::empty()) {
            Err(rustix::io::Errno::NOENT) => continue,
            opened => opened?,
        };
        if change_one(&file, group)? == FileType::Directory {
            open.push(list(&file)?);
        }
    }
    change_one(&top, group).map(drop)
}

fn change_one(file: &OwnedFd, group: Gid) -> rustix::io::Result<FileType> {
    let mode = rustix::fs::fstat(file)?.st_mode;
    let kind = FileType::from_raw_mode(mode);
    rustix::fs::chownat(file, c"", None, Some(group), AtFlags::EMPTY_PATH)?;
    let added = match kind {
        FileType::Symlink => return Ok(kind),
        FileType::Directory => SET_GROUP_ID | 0o770,
        _ => 0o660,
    };
    rustix::fs::chmod(format!("/proc/self/fd/{}", file.as_raw_fd()), Mode::from_raw_mode(mode | added))?;
    Ok(kind)
}
