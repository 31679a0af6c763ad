//! `flock`, and locks on ranges of bytes (`fcntl`), between the kernel and the core ([`LockCall`]).
//!
//! The kernel does not say whether an owner is a process or an open file description, nor does it unlock at `close`.
//! So each `FLUSH` ends the locks of the process that it names, and `RELEASE` those that were taken through its handle
//! and are left, which are the description's.

use super::device::{Body, Head, Reply, Row, op};
use super::filesystem::{Fs, by};
use super::kernel::INodeNo;
use super::requests::{Completion, wait, wait_for_thread};
use super::{convert, threads};
use crate::call::{Call, Flocked, LockCall, Locked, Unlock};
use crate::error::ClientError;
use shards::numbers::ByNumber;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use wire::FileId;
use wire::mds_api::{LeaseMode, LockKind, RangeLock};

/// In the flags of `fuse_lk_in`: the request is of flock(2).
const IS_FLOCK: u32 = 1;
const FLAGS_AT: usize = 40;

#[derive(Default)]
pub struct Locks {
    /// The open handles through which a lock was requested. Other files are closed without a word to the core.
    handles: Mutex<ByNumber<FileId, Vec<(u64, Writer)>>>,
    /// The kernel's caches were expired after the grant with this epoch ([`Locked::Yes`]).
    expired: AtomicU64,
}

/// Who has taken exclusive locks through a handle.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Writer {
    Nobody,
    Process(u32),
    Unknown,
}

pub enum Step {
    Test,
    Lock(RangeLock),
    Unlock,
    Flock {
        handle: u64,
        unlocks: bool,
    },
    /// The program hears of a lock only when nothing is cached from before: first in the client, then in the kernel.
    DropClientCaches(Grant),
    DropKernelCaches(Grant),
}

/// A lock that the client holds, and of which the program does not know yet.
pub enum Grant {
    Range { lock: RangeLock, epoch: u64 },
    Flock { handle: u64 },
}

pub fn is_flock(body: &Body<'_>) -> bool {
    body.0.get(FLAGS_AT..).and_then(|rest| Body(rest).u32()).is_some_and(|flags| flags & IS_FLOCK != 0)
}

/// Answers a request about a file that only this mount has.
pub fn grant_all(head: Head, reply: Reply) {
    match head.op {
        op::GETLK => reply_lock(reply, None),
        _ => reply.ok(),
    }
}

fn reply_lock(reply: Reply, lock: Option<RangeLock>) {
    let (range, kind, pid) = match lock {
        Some(RangeLock { first, last, kind: LockKind::Shared, pid, .. }) => {
            ([first, last], libc::F_RDLCK, pid)
        }
        Some(RangeLock { first, last, pid, .. }) => ([first, last], libc::F_WRLCK, pid),
        None => ([0, 0], libc::F_UNLCK, 0),
    };
    reply.data(Row::default().u64s(&range).u32s(&[kind as u32, pid]));
}

/// Programs take `ENOLCK` for "the protocol has failed".
fn errno(error: &ClientError) -> i32 {
    match convert::errno(error) {
        libc::EIO => libc::EIO,
        _ => libc::ENOLCK,
    }
}

impl Locks {
    fn handles(&self) -> MutexGuard<'_, ByNumber<FileId, Vec<(u64, Writer)>>> {
        self.handles.lock().expect("no panic under this lock")
    }

    /// The handle may have locks.
    pub fn note(&self, file: FileId, handle: u64, writer: Writer) {
        let mut handles = self.handles();
        let of_file = handles.entry(file).or_default();
        match of_file.iter_mut().find(|(other, _)| *other == handle) {
            None => of_file.push((handle, writer)),
            Some((_, known)) if *known == Writer::Nobody => *known = writer,
            Some((_, known)) if ![*known, Writer::Nobody].contains(&writer) => *known = Writer::Unknown,
            Some(_) => {}
        }
    }

    fn writers(&self, file: FileId) -> Vec<Writer> {
        let handles = self.handles();
        let writers = handles.get(&file).into_iter().flatten().map(|(_, writer)| *writer);
        writers.filter(|writer| *writer != Writer::Nobody).collect()
    }

    pub fn may_be_locked(&self, file: FileId) -> bool {
        self.handles().contains_key(&file)
    }

    /// Returns whether the handle may have had locks.
    fn forget(&self, file: FileId, handle: u64) -> bool {
        let mut handles = self.handles();
        let Some(of_file) = handles.get_mut(&file) else { return false };
        let Some(at) = of_file.iter().position(|(other, _)| *other == handle) else { return false };
        of_file.swap_remove(at);
        if of_file.is_empty() {
            handles.remove(&file);
        }
        true
    }
}

/// Has the kernel write what programs have stored through mappings, before their exclusive lock leaves the host. The kernel
/// can only drop all pages of the file with that, so it is asked only if such a program has a mapping to store through.
pub fn write_mapped_pages(fs: &Fs) {
    let weak = Arc::downgrade(fs);
    fs.send(Call::Locks(LockCall::WritePagesBy(Box::new(move |file, request| {
        let Some(fs) = weak.upgrade() else { return false };
        let writers = fs.locks.writers(file);
        if writers.is_empty() {
            return false;
        }
        let write = move || {
            let may_store = |writer: &Writer| match writer {
                Writer::Process(pid) => threads::may_store_into(*pid, file.0),
                Writer::Nobody | Writer::Unknown => true,
            };
            if writers.iter().any(may_store) {
                // An error says that the kernel does not have the node any more.
                let _ = fs.pages.kernel.inval_inode(INodeNo(file.0), 0, 0);
            }
            fs.send(Call::Locks(LockCall::PagesWritten(request)));
        };
        let started = std::thread::Builder::new().spawn(write);
        started.inspect_err(|error| tracing::warn!(%file, %error, "mapped_pages_not_written")).is_ok()
    }))));
}

/// `GETLK`, `SETLK` or `SETLKW`. `None`: the request is too short.
pub fn fcntl(fs: &Fs, reply: Reply, mut body: Body<'_>) -> Option<()> {
    let (handle, owner, first, last) = (body.u64()?, body.u64()?, body.u64()?, body.u64()?);
    let (head, file, kind, pid) = (reply.head(), reply.node(), body.u32()? as i32, body.u32()?);
    let kind = match kind {
        libc::F_RDLCK => LockKind::Shared,
        libc::F_WRLCK => LockKind::Exclusive,
        _ if head.op == op::GETLK => {
            reply.error(libc::EINVAL);
            return Some(());
        }
        _ => {
            let which = Unlock::Range { owner, first, last };
            fs.send(Call::Locks(LockCall::Unlock { file, which, done: wait(fs, reply, Step::Unlock) }));
            return Some(());
        }
    };
    let lock = RangeLock { first, last, kind, owner, handle, pid };
    let call = if head.op == op::GETLK {
        LockCall::Test { file, lock, done: wait(fs, reply, Step::Test) }
    } else {
        let writer = match kind {
            LockKind::Shared => Writer::Nobody,
            // The process is in another namespace.
            _ if pid == 0 => Writer::Unknown,
            _ => Writer::Process(pid),
        };
        fs.locks.note(file, handle, writer);
        let waits = (head.op == op::SETLKW).then_some(head.unique);
        LockCall::Lock { file, lock, waits, done: wait(fs, reply, Step::Lock(lock)) }
    };
    fs.send(by(file, handle).asks(Call::Locks(call)));
    Some(())
}

/// The handle is the owner: the kernel may reuse its own number of an owner for the next `open` before we hear of the
/// release.
pub fn flock(fs: &Fs, reply: Reply, mut body: Body<'_>) -> Option<()> {
    let (head, file) = (reply.head(), reply.node());
    let (handle, _owner, _start, _end, kind) =
        (body.u64()?, body.u64()?, body.u64()?, body.u64()?, body.u32()?);
    let lock = match kind as i32 {
        libc::F_RDLCK => Some(LeaseMode::Read),
        libc::F_WRLCK => Some(LeaseMode::Write),
        _ => None,
    };
    let waits = (head.op == op::SETLKW).then_some(head.unique);
    let done = wait(fs, reply, Step::Flock { handle, unlocks: lock.is_none() });
    fs.send(by(file, handle).asks(Call::Flock { file, owner: handle, lock, waits, done }));
    Some(())
}

/// Ends the locks of a handle that is closed.
pub fn release(fs: &Fs, file: FileId, handle: u64, has_flock: bool) {
    if fs.locks.forget(file, handle) {
        fs.send(Call::Locks(LockCall::Unlock { file, which: Unlock::Handle(handle), done: Box::new(drop) }));
    }
    if has_flock {
        Grant::Flock { handle }.end(fs, file);
    }
}

impl Step {
    pub fn resume(self, fs: &Fs, reply: Reply, completion: Completion) {
        match self {
            Step::Test => match completion.result() {
                Ok(found) => reply_lock(reply, found),
                Err(error) => reply.error(errno(&error)),
            },
            Step::Lock(lock) => match completion.result() {
                Ok(Locked::Yes { epoch }) if epoch <= fs.locks.expired.load(Ordering::SeqCst) => {
                    Grant::Range { lock, epoch }.answer(fs, reply);
                }
                Ok(Locked::Yes { epoch }) => Grant::Range { lock, epoch }.drop_caches(fs, reply),
                Ok(Locked::Busy) => reply.error(libc::EAGAIN),
                Ok(Locked::Interrupted) => reply.error(libc::EINTR),
                Ok(Locked::Deadlock) => reply.error(libc::EDEADLK),
                Ok(Locked::TooMany) => reply.error(libc::ENOLCK),
                Err(error) => reply.error(errno(&error)),
            },
            Step::Unlock => reply.status(completion.status(), errno),
            Step::Flock { handle, unlocks } => match completion.result() {
                Ok(Flocked::Yes) if unlocks => reply.ok(),
                Ok(Flocked::Yes) => Grant::Flock { handle }.drop_caches(fs, reply),
                Ok(Flocked::Busy) => reply.error(libc::EAGAIN),
                Ok(Flocked::Interrupted) => reply.error(libc::EINTR),
                Err(error) => reply.fail(&error),
            },
            Step::DropClientCaches(grant) => {
                match completion.result().map(|files| fs.names.begin_cache_drop(files)) {
                    Ok(Some(cached)) => wait_for_thread(fs, reply, Step::DropKernelCaches(grant), |fs| {
                        fs.names.drop_caches(cached)
                    }),
                    Ok(None) => grant.answer(fs, reply),
                    Err(error) => grant.fail(fs, reply, &error),
                }
            }
            Step::DropKernelCaches(grant) => match completion.status() {
                Ok(()) => grant.answer(fs, reply),
                Err(error) => grant.fail(fs, reply, &error),
            },
        }
    }
}

impl Grant {
    fn drop_caches(self, fs: &Fs, reply: Reply) {
        fs.send(Call::DropCaches { done: wait(fs, reply, Step::DropClientCaches(self)) });
    }

    fn answer(self, fs: &Fs, reply: Reply) {
        if let Grant::Range { epoch, .. } = self {
            fs.locks.expired.fetch_max(epoch, Ordering::SeqCst);
        }
        let file = reply.node();
        if !reply.data(&[]) {
            self.end(fs, file);
        }
    }

    fn fail(self, fs: &Fs, reply: Reply, error: &ClientError) {
        tracing::warn!(%error, "cache_drop_failed");
        self.end(fs, reply.node());
        reply.error(libc::EIO);
    }

    fn end(self, fs: &Fs, file: FileId) {
        fs.send(match self {
            Grant::Range { lock: RangeLock { owner, first, last, .. }, .. } => {
                let which = Unlock::Range { owner, first, last };
                Call::Locks(LockCall::Unlock { file, which, done: Box::new(drop) })
            }
            Grant::Flock { handle } => {
                Call::Flock { file, owner: handle, lock: None, waits: None, done: Box::new(drop) }
            }
        });
    }
}
