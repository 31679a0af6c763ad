//! Waits for what an earlier process of a server has left: its locks, and its last disk operations
//! (docs/internals/chunk-store.md, "Starting after a kill"). Such a wait has no time limit.

use crate::service;
use nix::fcntl::Flock;
use std::fs::{File, Metadata, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// `PF_EXITING | PF_SIGNALED` in the flags of a task.
const ENDING_FLAGS: u64 = 0x404;
const SIGKILL_BIT: u64 = 1 << (libc::SIGKILL - 1);

/// The process that holds the lock on `file`. `locks` is the contents of /proc/locks.
pub fn holder(locks: &str, file: &Metadata) -> Option<u32> {
    let major = nix::sys::stat::major(file.dev());
    let minor = nix::sys::stat::minor(file.dev());
    let name = format!("{major:02x}:{minor:02x}:{}", file.ino());
    // 1: FLOCK  ADVISORY  WRITE 17258 fe:00:6399696 0 EOF
    locks.lines().find_map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let held = words.get(1) == Some(&"FLOCK") && words.get(5) == Some(&name.as_str());
        held.then(|| words[4].parse().ok())?
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Holder {
    Running,
    /// It was killed or exits, and a thread of it still waits in the kernel.
    Ending,
}

/// `None` if no process that is visible here holds the lock.
fn holder_of(file: &File) -> Option<Holder> {
    let pid = holder(&std::fs::read_to_string("/proc/locks").ok()?, &file.metadata().ok()?)?;
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // Fields have the numbers of proc_pid_stat(5). The second is the name, which may contain anything.
    let field = |number: usize| stat.rsplit_once(") ")?.1.split(' ').nth(number - 3)?.parse::<u64>().ok();
    let is_ending = field(9)? & ENDING_FLAGS != 0 || field(31)? & SIGKILL_BIT != 0;
    Some(if is_ending { Holder::Ending } else { Holder::Running })
}

/// Locks the directory of a server, before any thread starts. `None` if another server keeps running there.
pub fn lock_directory(dir: &Path) -> io::Result<Option<Flock<File>>> {
    let file = host::machine::open_lock(dir)?;
    let within = host::machine::LOCK_WITHIN;
    // This lock ends with its process, so a holder that is not visible runs in another container.
    let may_stay = |holder| holder != Some(Holder::Ending);
    let is_locked = service::ending_on_signals(|| lock(&file, &dir.join("lock"), within, may_stay))?;
    Ok(if is_locked { host::machine::lock_within(file, Duration::ZERO) } else { None })
}

/// Locks a file that the ring of a dead process may still hold. False if a running process keeps it for `within`.
pub(crate) fn lock_file(file: &File, path: &Path, within: Duration) -> io::Result<bool> {
    lock(file, path, within, |holder| holder == Some(Holder::Running))
}

fn lock(
    file: &File,
    path: &Path,
    within: Duration,
    may_stay: fn(Option<Holder>) -> bool,
) -> io::Result<bool> {
    let mut deadline = Instant::now() + within;
    let what = format!("an earlier process and its disk operations to end: it holds {}", path.display());
    service::wait_for(&what, || match file.try_lock() {
        Ok(()) => Some(Ok(true)),
        Err(TryLockError::Error(error)) => Some(Err(error)),
        Err(TryLockError::WouldBlock) if may_stay(holder_of(file)) => {
            (Instant::now() >= deadline).then_some(Ok(false))
        }
        Err(TryLockError::WouldBlock) => {
            deadline = Instant::now() + within;
            None
        }
    })?
}
