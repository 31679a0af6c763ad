//! Lets a process end without waiting for its address space to be freed (docs/internals/volumed.md, "Takeover").
//!
//! The kernel unmaps about 17 GiB of touched memory a second, and until it has finished, the process can't be waited for
//! and its files stay open. So a process with guests' memory shares its address space with a second one, the *holder*.
//! That one only waits for the end of the first, and the kernel frees the memory when the holder exits.

use nix::errno::Errno;
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use std::ffi::{c_int, c_long, c_void};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Less memory is freed within 15 ms, which is not worth a process.
const WORTH_HOLDING_BYTES: u64 = 256 << 20;
const STACK_BYTES: usize = 256 << 10;
/// The pause after somebody has killed the holder.
const START_AGAIN_AFTER: Duration = Duration::from_secs(1);
/// The successor of the process is busy while the holder exits, and goes first.
const NICENESS: c_long = 10;
/// A mapping keeps its file open, and others wait for the release of these: a ring with its sockets, and a block device.
const AWAITED_FILES: [&[u8]; 2] = [b"[io_uring]", b"/dev/ublkc"];

/// Counts memory of another process that this one has mapped. The holder is started when the sum is large enough.
pub fn note_mapping(bytes: u64) {
    static TOTAL_BYTES: AtomicU64 = AtomicU64::new(0);
    let add = |total: u64| (total < WORTH_HOLDING_BYTES).then(|| total.saturating_add(bytes));
    let before = TOTAL_BYTES.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add);
    if before.is_ok_and(|before| before.saturating_add(bytes) >= WORTH_HOLDING_BYTES) {
        let keep =
            || tracing::warn!(error = %keep_holder(), "no_holder: this process will be slow to replace");
        if let Err(error) = std::thread::Builder::new().name("holder".into()).spawn(keep) {
            tracing::warn!(%error, "no_holder: this process will be slow to replace");
        }
    }
}

/// Returns only with an error. The holder uses this thread's `errno`, so the thread has to outlive it.
fn keep_holder() -> Errno {
    // SAFETY: the call takes no pointer.
    let opened = Errno::result(unsafe { libc::syscall(libc::SYS_pidfd_open, std::process::id(), 0) });
    let process = match opened {
        // SAFETY: the kernel has just opened this descriptor, and nothing else knows it.
        Ok(number) => unsafe { OwnedFd::from_raw_fd(number as c_int) },
        Err(error) => return error,
    };
    // The holder inherits the mask, and so runs no handler of this program.
    if let Err(error) = nix::sys::signal::SigSet::all().thread_block() {
        return error;
    }
    let stack = vec![0u128; STACK_BYTES / size_of::<u128>()].leak();
    loop {
        let top = stack.as_mut_ptr_range().end.cast();
        let argument = std::ptr::without_provenance_mut(process.as_raw_fd() as usize);
        // SAFETY: the stack is aligned, is never freed, and has one holder at a time. `hold` uses only that stack and
        // system calls, so it takes no lock of this program.
        let holder = match Errno::result(unsafe { libc::clone(hold, top, libc::CLONE_VM, argument) }) {
            Ok(holder) => Pid::from_raw(holder),
            Err(error) => return error,
        };
        while waitpid(holder, Some(WaitPidFlag::__WALL)) == Err(Errno::EINTR) {}
        std::thread::sleep(START_AGAIN_AFTER);
    }
}

/// The holder. Its argument is a pidfd of the process, which becomes readable when all its threads have ended.
extern "C" fn hold(process: *mut c_void) -> c_int {
    let mut ended = libc::pollfd { fd: 0, events: libc::POLLIN, revents: 0 };
    // SAFETY: the holder has its own copy of the table of descriptors, and the pointers are valid during their calls.
    unsafe {
        libc::syscall(libc::SYS_dup3, process.addr(), 0, 0);
        if libc::syscall(libc::SYS_close_range, 1, c_int::MAX, 0) != 0 {
            return 1; // The copies would keep the sockets and locks of the process.
        }
        libc::syscall(libc::SYS_prctl, libc::PR_SET_NAME, c"pstorage-holder".as_ptr());
        while libc::syscall(libc::SYS_ppoll, &raw mut ended, 1, 0usize, 0usize, 0usize) != 1 {}
    }
    if ended.revents & libc::POLLIN != 0 {
        unmap_awaited_files();
    }
    // SAFETY: the call takes no pointer.
    unsafe { libc::syscall(libc::SYS_setpriority, libc::PRIO_PROCESS, 0, NICENESS) };
    0
}

/// Call this only in the holder, after the process has ended.
fn unmap_awaited_files() {
    // SAFETY: the path is a C string.
    let maps = unsafe { libc::syscall(libc::SYS_openat, libc::AT_FDCWD, c"/proc/self/maps".as_ptr(), 0) };
    let mut buffer = [0u8; 8192];
    let mut filled = 0;
    loop {
        let free = &mut buffer[filled..];
        // SAFETY: the kernel writes only into `free`.
        let count = unsafe { libc::syscall(libc::SYS_read, maps, free.as_mut_ptr(), free.len()) };
        if count <= 0 {
            return;
        }
        filled += count as usize;
        let whole = buffer[..filled].iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        for (start, end) in buffer[..whole].split(|byte| *byte == b'\n').filter_map(awaited_range) {
            // SAFETY: no thread that has used this mapping exists any more.
            unsafe { libc::syscall(libc::SYS_munmap, start, end - start) };
        }
        buffer.copy_within(whole..filled, 0);
        filled -= whole;
    }
}

/// The addresses in a line of /proc/PID/maps, if it maps one of the [`AWAITED_FILES`].
fn awaited_range(line: &[u8]) -> Option<(usize, usize)> {
    AWAITED_FILES.iter().find(|name| line.windows(name.len()).any(|part| part == **name))?;
    let range = std::str::from_utf8(line.split(|byte| *byte == b' ').next()?).ok()?;
    let (start, end) = range.split_once('-')?;
    Some((usize::from_str_radix(start, 16).ok()?, usize::from_str_radix(end, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rings_and_block_devices_are_unmapped_first() {
        let range = |name| awaited_range(format!("7f00-7f80 rw-s 00000000 00:0f 91   {name}").as_bytes());
        assert_eq!(range("anon_inode:[io_uring]"), Some((0x7f00, 0x7f80)));
        assert_eq!(range("/dev/ublkc12"), Some((0x7f00, 0x7f80)));
        assert_eq!(range("/memfd:memory-backend-memfd (deleted)"), None);
        assert_eq!(awaited_range(b""), None);
    }
}
