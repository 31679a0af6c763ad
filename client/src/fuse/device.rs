//! Requests of the kernel as read from `/dev/fuse`, and the answers to them (`linux/fuse.h`, protocol 7.40).
//!
//! The client's lanes read the requests themselves (docs/decisions/013-fuse-on-the-clients-thread.md).
//!
//! Invariant: each request is answered once: with EIO if nobody else answers it, for example because the client stops.
//! Only a successor answers those that are left at a handover ([`super::takeover`]).

use super::convert::Attr;
use super::filesystem::{TTL, mode_of};
use super::kernel::FopenFlags;
use super::takeover::RESENT;
use crate::error::{ClientError, Result};
use crate::takeover_log::{Kind, TakeoverLog};
use nix::errno::Errno;
use shards::numbers::ByNumber;
use smallvec::SmallVec;
use std::ffi::OsStr;
use std::io::IoSlice;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use wire::FileId;

/// Numbers of the operations.
pub mod op {
    pub const LOOKUP: u32 = 1;
    pub const FORGET: u32 = 2;
    pub const GETATTR: u32 = 3;
    pub const SETATTR: u32 = 4;
    pub const READLINK: u32 = 5;
    pub const SYMLINK: u32 = 6;
    pub const MKNOD: u32 = 8;
    pub const MKDIR: u32 = 9;
    pub const UNLINK: u32 = 10;
    pub const RMDIR: u32 = 11;
    pub const RENAME: u32 = 12;
    pub const LINK: u32 = 13;
    pub const OPEN: u32 = 14;
    pub const READ: u32 = 15;
    pub const WRITE: u32 = 16;
    pub const STATFS: u32 = 17;
    pub const RELEASE: u32 = 18;
    pub const FSYNC: u32 = 20;
    pub const SETXATTR: u32 = 21;
    pub const GETXATTR: u32 = 22;
    pub const LISTXATTR: u32 = 23;
    pub const REMOVEXATTR: u32 = 24;
    pub const FLUSH: u32 = 25;
    pub const OPENDIR: u32 = 27;
    pub const READDIR: u32 = 28;
    pub const RELEASEDIR: u32 = 29;
    pub const FSYNCDIR: u32 = 30;
    pub const GETLK: u32 = 31;
    pub const SETLK: u32 = 32;
    pub const SETLKW: u32 = 33;
    pub const ACCESS: u32 = 34;
    pub const CREATE: u32 = 35;
    pub const INTERRUPT: u32 = 36;
    pub const DESTROY: u32 = 38;
    pub const IOCTL: u32 = 39;
    pub const BATCH_FORGET: u32 = 42;
    pub const FALLOCATE: u32 = 43;
    pub const READDIRPLUS: u32 = 44;
    pub const RENAME2: u32 = 45;
    pub const LSEEK: u32 = 46;
    pub const COPY_FILE_RANGE: u32 = 47;
    pub const SYNCFS: u32 = 50;
    pub const TMPFILE: u32 = 51;
    pub const COPY_FILE_RANGE_64: u32 = 53;
}

/// How long the kernel uses an entry's name and its attributes without asking.
#[derive(Clone, Copy)]
pub struct Lifetime {
    pub name: Duration,
    pub attr: Duration,
}

impl Lifetime {
    pub const FULL: Lifetime = Lifetime { name: TTL, attr: TTL };
}

/// The header of a request: who asks for what.
#[derive(Clone, Copy)]
pub struct Head {
    pub op: u32,
    /// The kernel's number of the request.
    pub unique: u64,
    pub node: u64,
    pub uid: u32,
    pub gid: u32,
    pub pid: u32,
}

/// The body of a request, read from its beginning. `None`: it is too short.
pub struct Body<'a>(pub &'a [u8]);

impl<'a> Body<'a> {
    pub fn u32(&mut self) -> Option<u32> {
        let (number, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u32::from_ne_bytes(*number))
    }

    pub fn u64(&mut self) -> Option<u64> {
        let (number, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u64::from_ne_bytes(*number))
    }

    /// A text that ends with a zero.
    pub fn text(&mut self) -> Option<&'a OsStr> {
        let end = self.0.iter().position(|byte| *byte == 0)?;
        let (text, rest) = (&self.0[..end], &self.0[end + 1..]);
        self.0 = rest;
        Some(OsStr::from_bytes(text))
    }

    pub fn head(&mut self) -> Option<Head> {
        let _len = self.u32()?;
        let op = self.u32()?;
        let (unique, node) = (self.u64()?, self.u64()?);
        let (uid, gid, pid, _extension) = (self.u32()?, self.u32()?, self.u32()?, self.u32()?);
        Some(Head { op, unique, node, uid, gid, pid })
    }
}

/// The structures of an answer: a sequence of numbers.
#[derive(Default)]
pub struct Row(SmallVec<[u8; 160]>);

impl Row {
    pub fn u32s<const N: usize>(&mut self, numbers: &[u32; N]) -> &mut Row {
        self.0.extend_from_slice(numbers.map(u32::to_ne_bytes).as_flattened());
        self
    }

    pub fn u64s<const N: usize>(&mut self, numbers: &[u64; N]) -> &mut Row {
        self.0.extend_from_slice(numbers.map(u64::to_ne_bytes).as_flattened());
        self
    }

    fn attr(&mut self, a: &Attr) -> &mut Row {
        let seconds = |ns: i64| ns.div_euclid(1_000_000_000) as u64;
        let rest = |ns: i64| ns.rem_euclid(1_000_000_000) as u32;
        let times = [a.atime_ns, a.mtime_ns, a.ctime_ns];
        self.u64s(&[a.inode, a.size_bytes, a.sectors])
            .u64s(&times.map(seconds))
            .u32s(&times.map(rest))
            .u32s(&[a.mode, a.links, a.uid, a.gid, a.device, a.block_bytes, 0])
    }

    pub fn entry(&mut self, a: &Attr, Lifetime { name, attr }: Lifetime) -> &mut Row {
        self.u64s(&[a.inode, 0, name.as_secs(), attr.as_secs()])
            .u32s(&[name.subsec_nanos(), attr.subsec_nanos()])
            .attr(a)
    }

    fn opened(&mut self, handle: u64, flags: FopenFlags) -> &mut Row {
        self.u64s(&[handle]).u32s(&[flags.bits(), 0])
    }
}

impl std::ops::Deref for Row {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.0
    }
}

/// One lane's end of `/dev/fuse`. A request is answered through the end that it came from.
pub struct Device {
    pub file: OwnedFd,
    takeover_log: Option<Arc<TakeoverLog>>,
    unanswered: Mutex<Unanswered>,
    /// How many of those a thread waits for, for a look without the lock.
    asked: AtomicUsize,
    /// The last pause in which the lane has stopped reading, and has answered all its own reads and writes.
    idle_in: AtomicU64,
}

/// The requests that have a [`Reply`].
#[derive(Default)]
struct Unanswered {
    by_number: ByNumber<u64, Asked>,
    /// They were left to a successor.
    is_frozen: bool,
}

enum Asked {
    /// By this thread.
    Call { pid: u32 },
    /// The same for an `open` or a lock. It can wait for other programs, and can be served twice: here are its bytes.
    Parkable { pid: u32, request: SmallVec<[u8; 88]> },
    /// Nobody waits for a release, which is answered when the data is written.
    Release { handle: Option<u64> },
}

impl Asked {
    fn pid(&self) -> Option<u32> {
        match self {
            Asked::Call { pid } | Asked::Parkable { pid, .. } => Some(*pid),
            Asked::Release { .. } => None,
        }
    }
}

impl Device {
    pub fn new(file: OwnedFd, takeover_log: Option<Arc<TakeoverLog>>) -> Device {
        Device {
            file,
            takeover_log,
            unanswered: Mutex::default(),
            asked: AtomicUsize::new(0),
            idle_in: AtomicU64::new(0),
        }
    }

    fn unanswered(&self) -> MutexGuard<'_, Unanswered> {
        self.unanswered.lock().expect("no panic under this lock")
    }

    pub fn asked(&self) -> usize {
        self.asked.load(Relaxed)
    }

    /// The thread that waits for the [`Reply`] to a request.
    pub fn requester(&self, unique: u64) -> Option<u32> {
        self.unanswered().by_number.get(&unique)?.pid()
    }

    /// `request`: all its bytes; they may be left out for a write.
    pub fn reply_to(self: &Arc<Self>, head: Head, request: &[u8]) -> Reply {
        let is_of_file = !super::info::is_info(head.node);
        let asked = match head.op {
            op::INTERRUPT | op::FORGET | op::BATCH_FORGET => None,
            op::RELEASE => {
                let mut body = Body(request);
                Some(Asked::Release { handle: body.head().and_then(|_| body.u64()).filter(|_| is_of_file) })
            }
            op::OPEN | op::SETLK | op::SETLKW => {
                Some(Asked::Parkable { pid: head.pid, request: request.into() })
            }
            _ => Some(Asked::Call { pid: head.pid }),
        };
        if let Some(asked) = asked {
            let is_awaited = asked.pid().is_some();
            let is_new = self.unanswered().by_number.insert(head.unique, asked).is_none();
            self.asked.fetch_add(usize::from(is_awaited && is_new), Relaxed);
        }
        Reply { device: self.clone(), unique: head.unique, head }
    }

    /// False if nobody waits for it.
    pub fn answer(&self, unique: u64, errno: i32, data: &[u8]) -> bool {
        // Held until the kernel has the answer: at a handover a request is either answered or listed.
        let mut unanswered = self.unanswered();
        if unanswered.is_frozen {
            return true;
        }
        match unanswered.by_number.remove(&unique) {
            Some(Asked::Release { handle }) => {
                handle.into_iter().for_each(|handle| self.forget_handle(handle))
            }
            Some(_) => _ = self.asked.fetch_sub(1, Relaxed),
            None => {}
        }
        self.write(unique, errno, data)
    }

    fn forget_handle(&self, handle: u64) {
        self.takeover_log.iter().for_each(|takeover_log| takeover_log.remove(Kind::Handle, handle));
    }

    pub fn note_idle(&self, pause: u64) {
        self.idle_in.store(pause, SeqCst);
    }

    /// Whether the lane reads nothing in this pause, and all requests are answered. `may_park`: or can be served twice.
    pub fn is_drained(&self, pause: u64, may_park: bool) -> bool {
        let may_stay = |asked: &Asked| may_park && matches!(asked, Asked::Parkable { .. });
        self.idle_in.load(SeqCst) == pause && self.unanswered().by_number.values().all(may_stay)
    }

    /// No answer is sent any more. Returns the requests that lack one, of a device that is drained.
    pub fn freeze(&self) -> Vec<(u64, Vec<u8>)> {
        let mut unanswered = self.unanswered();
        unanswered.is_frozen = true;
        let parked = |(unique, asked): (&u64, &Asked)| match asked {
            Asked::Parkable { request, .. } => (*unique, request.to_vec()),
            _ => unreachable!("a drained device reads no request"),
        };
        unanswered.by_number.iter().map(parked).collect()
    }

    /// The same for a request that has no [`Reply`].
    pub fn write(&self, unique: u64, errno: i32, data: &[u8]) -> bool {
        let mut head = Row::default();
        head.u32s(&[(16 + data.len()) as u32, -errno as u32]).u64s(&[unique]);
        let written = if data.len() <= head.0.capacity() - head.len() {
            head.0.extend_from_slice(data); // The kernel maps the memory of each part, which takes longer.
            nix::unistd::write(&self.file, &head)
        } else {
            nix::sys::uio::writev(&self.file, &[IoSlice::new(&head), IoSlice::new(data)])
        };
        match written {
            Ok(_) => true,
            // The program was killed, or the mount is gone.
            Err(Errno::ENOENT | Errno::ENODEV) => false,
            Err(error) => {
                tracing::error!(unique, errno, len = data.len(), %error, "fuse_answer_refused");
                false
            }
        }
    }
}

/// The answer that a request still needs.
pub struct Reply {
    device: Arc<Device>,
    /// 0 once it is answered.
    unique: u64,
    head: Head,
}

impl Reply {
    pub fn head(&self) -> Head {
        self.head
    }

    /// The file or directory that the request is about.
    pub fn node(&self) -> FileId {
        FileId(self.head.node)
    }

    /// Whether a predecessor of this process had read the request before it died.
    pub fn is_resent(&self) -> bool {
        self.unique & RESENT != 0
    }

    /// Answers with a handle of a file, which the takeover log has from now on.
    fn with_handle(mut self, file: FileId, handle: u64, data: &[u8]) -> bool {
        let unique = std::mem::take(&mut self.unique);
        if let Some(takeover_log) = &self.device.takeover_log {
            takeover_log.opened(handle, file, mode_of(handle), unique & !RESENT);
        }
        let is_taken = self.device.answer(unique, 0, data);
        if !is_taken {
            self.device.forget_handle(handle);
        }
        is_taken
    }

    /// False if nobody waits for it any more.
    pub fn data(mut self, data: &[u8]) -> bool {
        self.device.answer(std::mem::take(&mut self.unique), 0, data)
    }

    pub fn ok(self) {
        self.data(&[]);
    }

    pub fn error(mut self, errno: i32) {
        self.device.answer(std::mem::take(&mut self.unique), errno, &[]);
    }

    pub fn fail(self, error: &ClientError) {
        self.error(super::convert::errno(error));
    }

    /// Tells only whether a call has succeeded.
    pub fn status(self, result: Result<()>, errno: fn(&ClientError) -> i32) {
        match result {
            Ok(()) => self.ok(),
            Err(error) => self.error(errno(&error)),
        }
    }

    /// For requests that get no answer.
    pub fn none(mut self) {
        self.unique = 0;
    }

    /// False: see [`Reply::data`].
    pub fn entry(self, attr: &Attr, lifetime: Lifetime) -> bool {
        self.data(Row::default().entry(attr, lifetime))
    }

    /// False: see [`Reply::data`].
    pub fn attr(self, attr: &Attr, ttl: Duration) -> bool {
        self.data(Row::default().u64s(&[ttl.as_secs()]).u32s(&[ttl.subsec_nanos(), 0]).attr(attr))
    }

    /// False if the program is gone and will not close it.
    pub fn opened(self, handle: u64, flags: FopenFlags) -> bool {
        let file = self.node();
        match self.head.op == op::OPEN && !super::info::is_info(file.0) {
            true => self.with_handle(file, handle, Row::default().opened(handle, flags)),
            false => self.data(Row::default().opened(handle, flags)),
        }
    }

    /// Like [`Reply::opened`].
    pub fn created(self, attr: &Attr, lifetime: Lifetime, handle: u64, flags: FopenFlags) -> bool {
        self.with_handle(
            FileId(attr.inode),
            handle,
            Row::default().entry(attr, lifetime).opened(handle, flags),
        )
    }

    /// A number of bytes: written, or of an extended attribute. False: see [`Reply::data`].
    pub fn size(self, bytes: u32) -> bool {
        self.data(Row::default().u32s(&[bytes, 0]))
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        if self.unique != 0 {
            self.device.answer(self.unique, libc::EIO, &[]);
        }
    }
}

pub fn is_killed(pid: u32) -> bool {
    is_ending(&std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default())
}

/// Whether a thread is being killed. For a signal that ends a process, except those that dump core, the kernel sends
/// SIGKILL to each thread. A thread without memory is only closing its files, and no signal reaches it any more.
fn is_ending(status: &str) -> bool {
    let has_memory = status.lines().any(|line| line.starts_with("VmSize:"));
    let mut pending =
        status.lines().filter_map(|line| line.strip_prefix("SigPnd:").or(line.strip_prefix("ShdPnd:")));
    let has_kill = |signals: &str| {
        u64::from_str_radix(signals.trim(), 16).is_ok_and(|signals| signals & 1 << (libc::SIGKILL - 1) != 0)
    };
    !status.is_empty() && !has_memory || pending.any(has_kill)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn structures_have_the_lengths_of_the_kernel() {
        let attr = Attr { inode: 7, mtime_ns: -1, ..Attr::default() };
        let mut entry = Row::default();
        assert_eq!(
            (entry.entry(&attr, Lifetime::FULL).len(), entry.opened(1, FopenFlags::empty()).len()),
            (128, 144)
        );
        let mut row = Row::default();
        row.attr(&attr);
        let mut read = Body(&row);
        assert_eq!((row.len(), read.u64()), (88, Some(7)));
        // A nanosecond before 1970.
        assert_eq!(
            (&row[32..40], &row[52..56]),
            (&(-1i64).to_ne_bytes()[..], &999_999_999u32.to_ne_bytes()[..])
        );
    }

    #[test]
    fn texts_end_with_a_zero_and_short_requests_with_none() {
        let mut body = Body(b"ab\0c\0\x01\0\0\0d");
        assert_eq!(
            (body.text().unwrap(), body.text().unwrap(), body.u32()),
            ("ab".as_ref(), "c".as_ref(), Some(1))
        );
        assert_eq!((body.u32(), body.text()), (None, None));
    }

    #[test]
    fn a_process_that_lives_is_not_killed() {
        assert!(!is_killed(std::process::id()) && !is_killed(0));
    }

    #[test]
    fn who_has_a_sigkill_or_no_memory_is_ending() {
        let lives = "VmSize:\t    5000 kB\nSigPnd:\t0000000000000002\nShdPnd:\t0000000000000000\n";
        assert!(!is_ending(lives));
        assert!(is_ending(&lives.replace("0002", "0100")) && is_ending(&lives.replace("VmSize", "Threads")));
    }
}
