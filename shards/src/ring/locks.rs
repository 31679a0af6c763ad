//! Keeps the writes of a killed process from landing after its successor has started (docs/internals/chunk-store.md,
//! "Starting after a kill").
//!
//! The kernel closes the registered files of all dead rings one after another, so a lock on such a file can wait for any
//! disk of the host. A lock on a descriptor that no ring knows ends with the last thread of its process, including the
//! ring's workers. Only direct writes that have reached the block layer outlast it, and [`await_writes`] waits for those.

use crate::{predecessor, service};
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statfs::{EXT4_SUPER_MAGIC, FsType, TMPFS_MAGIC, fstatfs};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;

/// How long a process that keeps running may hold a file before the lock is refused.
const UNLOCKED_WITHIN: Duration = Duration::from_secs(if cfg!(test) { 2 } else { 30 });
const XFS_SUPER_MAGIC: FsType = FsType(0x5846_5342);

/// What becomes of the direct writes of a dead process on a file system.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LateWrites {
    /// They end with the thread that makes them.
    Impossible,
    /// `fallocate` waits for them (`inode_dio_wait`).
    Awaitable,
    /// Only the end of their ring proves that they are over.
    Unknown,
}

impl LateWrites {
    pub fn of(file: &File) -> LateWrites {
        match fstatfs(file).map(|system| system.filesystem_type()) {
            Ok(TMPFS_MAGIC) => LateWrites::Impossible,
            Ok(XFS_SUPER_MAGIC) => LateWrites::Awaitable,
            Ok(EXT4_SUPER_MAGIC) if has_extents(file) => LateWrites::Awaitable,
            _ => LateWrites::Unknown,
        }
    }
}

/// False for a file of ext3, which has the same magic number as ext4 and no `fallocate`.
fn has_extents(file: &File) -> bool {
    const FS_EXTENT_FL: libc::c_int = 0x8_0000;
    let mut flags: libc::c_int = 0;
    // SAFETY: the kernel writes one int to the address.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::FS_IOC_GETFLAGS, &raw mut flags) };
    result == 0 && flags & FS_EXTENT_FL != 0
}

pub(super) fn lock(file: &File, path: &Path) -> io::Result<()> {
    if predecessor::lock_file(file, path, UNLOCKED_WITHIN)? {
        return Ok(());
    }
    Err(io::Error::new(io::ErrorKind::ResourceBusy, "another process has locked it: stop that process"))
}

/// Returns when no direct write to the file is in flight, of whichever process. The file's contents stay as they are.
pub(super) fn await_writes(file: &File, path: &Path) -> io::Result<()> {
    if LateWrites::of(file) != LateWrites::Awaitable {
        return Ok(());
    }
    let file = file.try_clone()?;
    // The call can't be interrupted, and this thread has to report the wait.
    let call = std::thread::Builder::new()
        .spawn(move || fallocate(file, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, 1))?;
    let what = format!("the disk to complete the last writes to {}", path.display());
    service::wait_for(&what, || call.is_finished().then_some(()))?;
    match call.join().expect("a system call does not panic") {
        // The file system allocates only after it has waited.
        Ok(()) | Err(Errno::ENOSPC | Errno::EDQUOT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Keeps locks until the calling thread is gone: until then the workers of its ring may begin writes.
pub(super) fn release_after_thread(locks: Vec<File>) {
    let task = format!("/proc/self/task/{}", nix::unistd::gettid());
    // If no thread can be started, the locks last as long as the process.
    let locks = std::mem::ManuallyDrop::new(locks);
    let _ = std::thread::Builder::new().spawn(move || {
        while Path::new(&task).exists() {
            std::thread::sleep(Duration::from_millis(20));
        }
        drop(std::mem::ManuallyDrop::into_inner(locks));
    });
}
