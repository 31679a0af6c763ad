//! Facts about this machine and process, and helpers for programs.

pub use crate::input::addresses;
pub use crate::io_path::{join_io_path, max_file_bytes};
use nix::fcntl::{Flock, FlockArg};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use std::fs::{File, OpenOptions};
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub fn kernel_version() -> String {
    std::fs::read_to_string("/proc/sys/kernel/osrelease")
        .map_or_else(|_| "unknown".into(), |v| v.trim().to_string())
}

/// Makes the program exit silently when nobody reads its output any more (`| head`), as is usual.
pub fn end_with_readers() {
    let others = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if panic
            .payload_as_str()
            .is_some_and(|why| why.starts_with("failed printing to stdout") && why.contains("Broken pipe"))
        {
            std::process::exit(128 + nix::libc::SIGPIPE);
        }
        others(panic);
    }));
}

/// Total and available bytes of the file system that contains a directory.
pub fn space(dir: &Path) -> io::Result<(u64, u64)> {
    let stat = nix::sys::statvfs::statvfs(dir)?;
    let unit = stat.fragment_size() as u64;
    Ok((stat.blocks() as u64 * unit, stat.blocks_available() as u64 * unit))
}

/// A mounted file system, or a part of one.
#[derive(Debug)]
pub struct Mount {
    pub source: String,
    /// The number of its device, as `MAJOR:MINOR`.
    pub device: String,
    /// Its type, such as `ext4`.
    pub kind: String,
    /// The mount point.
    pub dir: PathBuf,
    /// The directory of the file system that is seen there: `/` except for bind mounts.
    pub root: PathBuf,
}

/// The mount that an absolute path without links is on. Asks only the kernel: the file system may not answer.
pub fn mount_of(path: &Path) -> Option<Mount> {
    // The name of any other mount may be in another encoding.
    mount_in(&String::from_utf8_lossy(&std::fs::read("/proc/self/mountinfo").ok()?), path)
}

/// All mounts, in the order in which they were made.
pub fn mounts() -> Vec<Mount> {
    mounts_in(&String::from_utf8_lossy(&std::fs::read("/proc/self/mountinfo").unwrap_or_default()))
}

fn mounts_in(list: &str) -> Vec<Mount> {
    // 36 35 98:0 / /srv rw,noatime shared:1 - ext4 /dev/sda1 rw,barrier=1
    let mount = |line: &str| {
        let (place, system) = line.split_once(" - ")?;
        // Blanks and backslashes are octal numbers there.
        let plain = |word: &str| {
            word.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\")
        };
        let (mut place, mut system) = (place.split(' ').skip(2).map(plain), system.split(' ').map(plain));
        let (device, root, dir) = (place.next()?, place.next()?.into(), place.next()?.into());
        Some(Mount { kind: system.next()?, source: system.next()?, device, dir, root })
    };
    list.split('\n').filter_map(mount).collect()
}

fn mount_in(list: &str, path: &Path) -> Option<Mount> {
    let above = mounts_in(list).into_iter().filter(|mount| path.starts_with(&mount.dir));
    // Of several at the same place, the last one covers the others.
    above.max_by_key(|mount| mount.dir.as_os_str().len())
}

pub fn host_name() -> String {
    nix::unistd::gethostname().ok().and_then(|n| n.into_string().ok()).unwrap_or_else(|| "localhost".into())
}

/// The user who has logged in and started a process, also if that has become root since. `process`: its id, or `self`.
pub fn login_uid(process: impl std::fmt::Display) -> Option<u32> {
    let text = std::fs::read_to_string(format!("/proc/{process}/loginuid")).ok()?;
    text.trim().parse().ok().filter(|uid| *uid != u32::MAX)
}

/// The user of this process. For root it is the one who has run `sudo` or has logged in, if there is one.
pub fn user_name() -> String {
    let own = nix::unistd::getuid();
    if let Some(name) = std::env::var("SUDO_USER").ok().filter(|name| own.is_root() && !name.is_empty()) {
        return name;
    }
    let uid = own.is_root().then(|| login_uid("self")).flatten().map_or(own, Into::into);
    nix::unistd::User::from_uid(uid).ok().flatten().map_or_else(|| format!("uid {uid}"), |user| user.name)
}

/// Removes a socket that nobody listens on any more, so that its path can be bound. Other files stay.
pub fn remove_stale_socket(path: &Path) -> Result<(), String> {
    let is_socket = std::fs::symlink_metadata(path).is_ok_and(|m| m.file_type().is_socket());
    if !is_socket {
        return Ok(());
    }
    if UnixStream::connect(path).is_ok() {
        return Err(format!("{}: another process already listens there", path.display()));
    }
    std::fs::remove_file(path).map_err(crate::text::at(path))
}

/// Opens the file `lock` of a directory, creating it if needed. Only its owner can open, and so lock, it.
pub fn open_lock(dir: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(dir.join("lock"))
}

/// Locks a file exclusively; `None` if another process holds the lock for longer than `wait`. A killed process may hold
/// its locks a moment longer than it is visible.
pub fn lock_within(mut file: File, wait: Duration) -> Option<Flock<File>> {
    let began = std::time::Instant::now();
    loop {
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(locked) => return Some(locked),
            Err((back, _)) if began.elapsed() < wait => file = back,
            Err(_) => return None,
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// How long a server waits for the lock on its directory: the one before it may still be ending.
pub const LOCK_WITHIN: Duration = Duration::from_secs(10);

/// Random bytes from the kernel, suitable for keys and nonces.
#[allow(unsafe_code)]
pub fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0u8; N];
    let mut have = 0;
    while have < N {
        // SAFETY: the pointer and length describe the rest of a live array.
        let got = unsafe { libc::getrandom(bytes[have..].as_mut_ptr().cast(), N - have, 0) };
        assert!(
            got > 0 || std::io::Error::last_os_error().raw_os_error() == Some(libc::EINTR),
            "getrandom failed"
        );
        have += got.max(0) as usize;
    }
    bytes
}

/// `N` random bytes as hexadecimal digits.
pub fn random_hex<const N: usize>() -> String {
    crate::text::hex(&random_bytes::<N>())
}

/// A free port on loopback whose next port is free too. The ports are not reserved, so another process may take them
/// first; but chunk servers (from 23000) and the kernel's outgoing connections (from 32768) do not use this range.
/// `None`: 200 random ports were tried without success.
pub fn free_ports() -> Option<u16> {
    let free = |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    let drawn = || 10_000 + u16::from_le_bytes(random_bytes()) % 9_999;
    std::iter::repeat_with(drawn).take(200).find(|&port| free(port) && free(port + 1))
}

pub(crate) const DIRECT_IO_PROBE: &str = ".direct-io-probe";

/// Whether files below `dir` can be opened for direct I/O (O_DIRECT). Removes its test file.
pub fn supports_direct_io(dir: &Path) -> io::Result<bool> {
    let probe = dir.join(DIRECT_IO_PROBE);
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).custom_flags(libc::O_DIRECT);
    let opened = options.open(&probe);
    let _ = std::fs::remove_file(&probe);
    match opened {
        Ok(_) => Ok(true),
        Err(e) if e.raw_os_error() == Some(libc::EINVAL) => Ok(false),
        Err(e) => Err(e),
    }
}

/// User and system CPU time of this process.
pub fn cpu_time() -> Duration {
    let Ok(usage) = nix::sys::resource::getrusage(nix::sys::resource::UsageWho::RUSAGE_SELF) else {
        return Duration::ZERO;
    };
    let us = |t: nix::sys::time::TimeVal| Duration::new(t.tv_sec() as u64, t.tv_usec() as u32 * 1000);
    us(usage.user_time()) + us(usage.system_time())
}

/// Lets this process have more files open than the usual 1,024, as each connection is one: as many as the system
/// allows, but no more than the servers' units do. (Some programs that it starts look at every possible descriptor.)
pub fn allow_open_files() {
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, soft.max(hard.min(1 << 20)), hard);
    }
}

/// The value of GLIBC_TUNABLES for servers and mounts that this process starts. glibc registers an rseq area for each
/// thread, which the kernel updates after every sleep, and nothing uses it here. What the user has set prevails.
pub fn tunables_without_rseq() -> String {
    let own = "glibc.pthread.rseq=0";
    std::env::var("GLIBC_TUNABLES").map_or_else(|_| own.into(), |set| format!("{own}:{set}"))
}

/// This machine's clock, in milliseconds since 1970.
pub fn unix_ms() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |d| d.as_millis() as u64)
}

/// Resident memory of this process in bytes; 0 without /proc.
pub fn resident_bytes() -> u64 {
    bytes_in("/proc/self/status", "VmRSS:")
}

/// This machine's memory in bytes; 0 without /proc.
pub fn memory_bytes() -> u64 {
    bytes_in("/proc/meminfo", "MemTotal:")
}

/// These files count in KiB, whatever the size of a page.
fn bytes_in(file: &str, name: &str) -> u64 {
    let text = String::from_utf8_lossy(&std::fs::read(file).unwrap_or_default()).into_owned();
    let kib = text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok());
    kib.unwrap_or(0u64) << 10
}

/// Blocks SIGTERM and SIGINT in this thread and in those it starts later. Call this first in `main`.
pub fn block_termination_signals() {
    let _ = termination_signals().thread_block();
}

/// Waits for SIGTERM or SIGINT, which must be blocked.
pub fn wait_for_termination() {
    while termination_signals().wait().is_err() {}
}

fn termination_signals() -> nix::sys::signal::SigSet {
    let mut set = nix::sys::signal::SigSet::empty();
    set.add(nix::sys::signal::Signal::SIGTERM);
    set.add(nix::sys::signal::Signal::SIGINT);
    set
}

/// Another descriptor for the requests of a FUSE mount, with its own table of those in progress.
#[allow(unsafe_code)]
pub fn clone_fuse(mount: std::os::fd::BorrowedFd<'_>) -> std::io::Result<std::os::fd::OwnedFd> {
    use std::os::fd::AsRawFd;
    const FUSE_DEV_IOC_CLONE: u32 = 0x8004_e500;
    let clone = std::fs::File::options().read(true).write(true).open("/dev/fuse")?;
    let original = mount.as_raw_fd() as u32;
    // SAFETY: the kernel reads one u32 through the pointer, which is valid during the call.
    match unsafe { libc::ioctl(clone.as_raw_fd(), FUSE_DEV_IOC_CLONE as _, &raw const original) } {
        0 => Ok(clone.into()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

/// Why [`create_public_dir`] has failed.
#[derive(Debug)]
pub enum DirError {
    Create(std::path::PathBuf, io::Error),
    SetMode(std::path::PathBuf, io::Error),
}

impl std::fmt::Display for DirError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (DirError::Create(dir, error) | DirError::SetMode(dir, error)) = self;
        write!(f, "{}: {}", dir.display(), crate::text::cause(error))
    }
}

impl std::error::Error for DirError {}

impl From<DirError> for String {
    fn from(error: DirError) -> String {
        error.to_string()
    }
}

/// Like `mkdir -p`. Guests and servers run as other users and must pass through, whatever the umask is.
pub fn create_public_dir(dir: &std::path::Path) -> Result<(), DirError> {
    use std::os::unix::fs::PermissionsExt;
    let missing: Vec<_> = dir.ancestors().take_while(|above| !above.exists()).collect();
    std::fs::create_dir_all(dir).map_err(|error| DirError::Create(dir.into(), error))?;
    missing.into_iter().filter(|made| made.exists()).try_for_each(|made| {
        std::fs::set_permissions(made, PermissionsExt::from_mode(0o755))
            .map_err(|error| DirError::SetMode(made.into(), error))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixListener;

    #[test]
    fn memory_is_counted_in_bytes() {
        let touched = std::hint::black_box(vec![1u8; 32 << 20]);
        assert!((touched.len() as u64..memory_bytes()).contains(&resident_bytes()), "{}", resident_bytes());
    }

    #[test]
    fn only_a_socket_that_nobody_uses_is_removed() {
        let path = std::env::temp_dir().join(format!("pstorage-socket-{}", std::process::id()));
        File::create(&path).unwrap();
        remove_stale_socket(&path).unwrap();
        std::fs::remove_file(&path).expect("other files stay");
        let listener = UnixListener::bind(&path).unwrap();
        assert!(remove_stale_socket(&path).unwrap_err().contains("already listens"));
        drop(listener);
        remove_stale_socket(&path).unwrap();
        assert!(!path.exists());
    }

    #[test]
    fn a_path_is_on_the_innermost_mount_above_it() {
        let list = "21 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n\
                    30 21 0:40 / /mnt/pcs1 rw - autofs systemd-1 rw\n\
                    31 30 0:41 / /mnt/pcs1 rw,nosuid shared:7 - fuse.pstorage pstorage://pcs1 rw\n\
                    33 21 0:41 / /a\\011b\\012c rw - fuse.pstorage pstorage://pcs1 rw\n\
                    32 21 0:41 /vm /srv/my\\040disks rw - fuse.pstorage pstorage://pcs1 rw";
        for (path, source, dir, root) in [
            ("/mnt/pcs1", "pstorage://pcs1", "/mnt/pcs1", "/"),
            ("/mnt/pcs1/vm/a", "pstorage://pcs1", "/mnt/pcs1", "/"),
            ("/a\tb\nc/d", "pstorage://pcs1", "/a\tb\nc", "/"),
            ("/mnt/pcs10", "/dev/sda1", "/", "/"),
            ("/srv/my disks/a", "pstorage://pcs1", "/srv/my disks", "/vm"),
        ] {
            let mount = mount_in(list, Path::new(path)).expect("there is one");
            assert_eq!((&*mount.source, mount.dir, mount.root), (source, dir.into(), root.into()), "{path}");
        }
    }
}
