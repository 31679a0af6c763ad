//! What a daemon needs from the kernel when writes of other programs wait for it.

use nix::libc;
use nix::sys::resource::{Resource, getrlimit};
use std::io::{self, Seek, SeekFrom};
use std::path::Path;

const PR_SET_IO_FLUSHER: libc::c_int = 57;
const CAP_SYS_RESOURCE: u32 = 24;
const CAPABILITY_VERSION_3: u32 = 0x2008_0522;

/// Call this before any thread starts, so that all inherit it.
///
/// Under memory pressure the kernel writes dirty pages back, and those of a mount, an NBD device or a LUN on this host
/// wait for this process. As an I/O flusher it does not wait for them in turn. Without `CAP_SYS_RESOURCE` it runs as usual.
pub fn join_io_path() {
    // SAFETY: neither call takes a pointer. Without SIGXFSZ, a write beyond `ulimit -f` fails with EFBIG.
    unsafe {
        libc::signal(libc::SIGXFSZ, libc::SIG_IGN);
        libc::prctl(
            PR_SET_IO_FLUSHER,
            1 as libc::c_ulong,
            0 as libc::c_ulong,
            0 as libc::c_ulong,
            0 as libc::c_ulong,
        );
    }
    // The servers' units grant the capability for this call alone. It would also override disk quotas.
    if !nix::unistd::geteuid().is_root() {
        drop_capability(CAP_SYS_RESOURCE);
    }
}

fn drop_capability(number: u32) {
    // The header is the version and a process (0: this one). The sets are effective, permitted and inheritable, for the
    // first 32 capabilities and then for the rest.
    let (mut header, mut sets) = ([CAPABILITY_VERSION_3, 0], [[0u32; 3]; 2]);
    // SAFETY: both arrays have the layout and size that version 3 of the calls reads and writes.
    unsafe {
        if libc::syscall(libc::SYS_capget, header.as_mut_ptr(), sets.as_mut_ptr()) == 0 {
            sets[0] = sets[0].map(|set| set & !(1 << number));
            libc::syscall(libc::SYS_capset, header.as_mut_ptr(), sets.as_ptr());
        }
    }
}

/// The size of the largest file that this process can write next to the existing `file`.
pub fn max_file_bytes(file: &Path) -> io::Result<u64> {
    let mut file = std::fs::File::open(file)?;
    // A file system refuses to seek beyond its limit.
    let (mut possible, mut refused) = (0, 1 << 63);
    while refused - possible > 1 {
        let middle = possible + (refused - possible) / 2;
        match file.seek(SeekFrom::Start(middle)) {
            Ok(_) => possible = middle,
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => refused = middle,
            Err(error) => return Err(error),
        }
    }
    Ok(possible.min(getrlimit(Resource::RLIMIT_FSIZE)?.0))
}
