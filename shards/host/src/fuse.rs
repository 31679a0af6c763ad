//! Mounts and unmounts FUSE file systems: with the system calls, and without root rights through `fusermount3`.

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::mount::{MntFlags, MsFlags, umount2};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Stdio};

const HELPER: &str = "fusermount3";

/// Mounts a file system of the type `fuse.pstorage`, whose permissions the kernel checks. Returns the descriptor from
/// which its requests are read. `words`: further options, such as `allow_other`.
pub fn mount(source: &str, dir: &Path, flags: MsFlags, words: &[&str]) -> io::Result<OwnedFd> {
    let device = File::options().read(true).write(true).open("/dev/fuse")?;
    let options = [&["default_permissions", "subtype=pstorage"], words].concat().join(",");
    let (number, uid, gid) = (device.as_raw_fd(), nix::unistd::getuid(), nix::unistd::getgid());
    let all = format!("fd={number},rootmode=40755,user_id={uid},group_id={gid},{options}");
    match nix::mount::mount(Some(source), dir, Some("fuse"), flags, Some(&*all)) {
        Ok(()) => Ok(device.into()),
        Err(Errno::EPERM) => mount_with_helper(&helper_options(source, flags, &options), dir),
        Err(error) => Err(error.into()),
    }
}

fn helper_options(source: &str, flags: MsFlags, more: &str) -> String {
    let words = [
        (MsFlags::MS_RDONLY, "ro", "rw"),
        (MsFlags::MS_NOSUID, "nosuid", "suid"),
        (MsFlags::MS_NODEV, "nodev", "dev"),
        (MsFlags::MS_NOEXEC, "noexec", ""),
        (MsFlags::MS_NOATIME, "noatime", ""),
        (MsFlags::MS_SYNCHRONOUS, "sync", ""),
        (MsFlags::MS_DIRSYNC, "dirsync", ""),
    ];
    let mut options = format!("fsname={},{more}", source.replace('\\', "\\\\").replace(',', "\\,"));
    for (flag, set, unset) in words {
        let word = if flags.contains(flag) { set } else { unset };
        if !word.is_empty() {
            options += &format!(",{word}");
        }
    }
    options
}

/// The helper mounts, and sends the descriptor through the socket that its environment names.
fn mount_with_helper(options: &str, dir: &Path) -> io::Result<OwnedFd> {
    let (ours, theirs) = UnixStream::pair()?;
    fcntl(&theirs, FcntlArg::F_SETFD(FdFlag::empty()))?;
    let ended = Command::new(HELPER)
        .args(["-o", options, "--"])
        .arg(dir)
        .env("_FUSE_COMMFD", theirs.as_raw_fd().to_string())
        .stdin(Stdio::null())
        .output()
        .map_err(|e| io::Error::other(format!("{HELPER}: {}", crate::text::cause(&e))))?;
    drop(theirs);
    let mut files = Vec::new();
    if ended.status.success() {
        crate::descriptors::receive(&ours, &mut [0], &mut files)?;
    }
    let said = String::from_utf8_lossy(&ended.stderr);
    files
        .pop()
        .map(OwnedFd::from)
        .ok_or_else(|| io::Error::other(format!("{HELPER} failed: {}", said.trim())))
}

/// Unmounts. False: the mount was busy, or this user may not unmount it, so it was only detached from `dir`.
pub fn unmount(dir: &Path) -> bool {
    if umount2(dir, MntFlags::empty()).is_ok() {
        return true;
    }
    detach(dir);
    false
}

/// Takes the mount out of the tree. It ends when its last file is closed.
pub fn detach(dir: &Path) {
    if umount2(dir, MntFlags::MNT_DETACH).is_err() {
        let _ = Command::new(HELPER).args(["-uz", "--"]).arg(dir).stdin(Stdio::null()).status();
    }
}

/// Whether the file system of this descriptor was unmounted everywhere, or aborted.
pub fn is_gone(device: BorrowedFd<'_>) -> bool {
    let mut polled = [PollFd::new(device, PollFlags::empty())];
    poll(&mut polled, PollTimeout::ZERO).is_ok()
        && polled[0].revents().is_some_and(|events| events.contains(PollFlags::POLLERR))
}

#[allow(unsafe_code)]
pub fn page_bytes() -> usize {
    // SAFETY: the call takes no pointer.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as usize }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_helper_gets_flags_as_words_and_a_source_that_is_one_option() {
        let flags = MsFlags::MS_RDONLY | MsFlags::MS_NODEV | MsFlags::MS_DIRSYNC;
        assert_eq!(
            helper_options("pstorage://c/a,b", flags, "allow_other"),
            "fsname=pstorage://c/a\\,b,allow_other,ro,suid,nodev,dirsync"
        );
    }
}
