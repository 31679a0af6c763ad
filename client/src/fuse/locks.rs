//! Locks on ranges of bytes (`fcntl`), between the kernel and the core ([`LockCall`]).
//!
//! The kernel does not say whether an owner is a process or an open file description, nor does it unlock at `close`.
//! So each `FLUSH` ends the locks of the process that it names, and `RELEASE` those that were taken through its handle
//! and are left, which are the description's.

use super::convert;
use super::device::{Body, Head, Reply, Row, op};
use super::filesystem::by;
use super::names::Names;
use crate::call::{Call, Done, LockCall, Locked, Unlock};
use crate::error::{ClientError, Result};
use shards::numbers::ByNumber;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use wire::FileId;
use wire::mds_api::{LAST_BYTE, LockKind, RangeLock};

/// In the flags of `fuse_lk_in`: the request is of flock(2).
const IS_FLOCK: u32 = 1;
const FLAGS_AT: usize = 40;

#[derive(Clone)]
pub struct Locks(Arc<Shared>);

struct Shared {
    names: Names,
    /// The open handles through which a lock was requested. Other files are closed without a word to the core.
    handles: Mutex<ByNumber<FileId, Vec<u64>>>,
    /// The kernel's caches were expired after the grant with this epoch ([`Locked::Yes`]).
    expired: AtomicU64,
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
    pub fn new(names: Names) -> Locks {
        Locks(Arc::new(Shared { names, handles: Mutex::default(), expired: AtomicU64::new(0) }))
    }

    fn handles(&self) -> MutexGuard<'_, ByNumber<FileId, Vec<u64>>> {
        self.0.handles.lock().expect("no panic under this lock")
    }

    /// The handle may have locks.
    pub fn note(&self, file: FileId, handle: u64) {
        let mut handles = self.handles();
        let of_file = handles.entry(file).or_default();
        if !of_file.contains(&handle) {
            of_file.push(handle);
        }
    }

    fn unlock(&self, file: FileId, which: Unlock, done: Done<()>) {
        self.0.names.send(Call::Locks(LockCall::Unlock { file, which, done }));
    }

    /// `GETLK`, `SETLK` or `SETLKW`. `None`: the request is too short.
    pub fn serve(&self, head: Head, mut body: Body<'_>, reply: Reply) -> Option<()> {
        let (handle, owner, first, last) = (body.u64()?, body.u64()?, body.u64()?, body.u64()?);
        let (file, kind, pid) = (FileId(head.node), body.u32()? as i32, body.u32()?);
        let kind = match kind {
            libc::F_RDLCK => LockKind::Shared,
            libc::F_WRLCK => LockKind::Exclusive,
            _ if head.op == op::GETLK => {
                reply.error(libc::EINVAL);
                return Some(());
            }
            _ => {
                let done = Box::new(move |unlocked: Result<()>| match unlocked {
                    Ok(()) => reply.ok(),
                    Err(error) => reply.error(errno(&error)),
                });
                self.unlock(file, Unlock::Range { owner, first, last }, done);
                return Some(());
            }
        };
        let lock = RangeLock { first, last, kind, owner, handle, pid };
        let call = if head.op == op::GETLK {
            let done = Box::new(move |found: Result<Option<RangeLock>>| match found {
                Ok(found) => reply_lock(reply, found),
                Err(error) => reply.error(errno(&error)),
            });
            LockCall::Test { file, lock, done }
        } else {
            self.note(file, handle);
            let (this, waits) = (self.clone(), (head.op == op::SETLKW).then_some(head.unique));
            let done = Box::new(move |locked: Result<Locked>| match locked {
                Ok(Locked::Yes { epoch }) => this.granted(file, lock, epoch, reply),
                Ok(Locked::Busy) => reply.error(libc::EAGAIN),
                Ok(Locked::Interrupted) => reply.error(libc::EINTR),
                Ok(Locked::Deadlock) => reply.error(libc::EDEADLK),
                Ok(Locked::TooMany) => reply.error(libc::ENOLCK),
                Err(error) => reply.error(errno(&error)),
            });
            LockCall::Lock { file, lock, waits, done }
        };
        self.0.names.send(by(file, handle).asks(Call::Locks(call)));
        Some(())
    }

    /// Answers once the kernel has nothing cached from before another host's lock.
    fn granted(&self, file: FileId, lock: RangeLock, epoch: u64, reply: Reply) {
        let this = self.clone();
        let answer = move |reply: Option<Reply>| {
            if reply.is_some() {
                this.0.expired.fetch_max(epoch, Ordering::SeqCst);
            }
            if !reply.is_some_and(|reply| reply.data(&[])) {
                let RangeLock { owner, first, last, .. } = lock;
                this.unlock(file, Unlock::Range { owner, first, last }, Box::new(drop));
            }
        };
        match epoch <= self.0.expired.load(Ordering::SeqCst) {
            true => answer(Some(reply)),
            false => self.0.names.expire_all(reply, answer),
        }
    }

    /// Whether [`Locks::flush`] has anything to do.
    pub fn may_be_locked(&self, file: FileId) -> bool {
        self.handles().contains_key(&file)
    }

    /// A process closes a descriptor of the file. `then` runs when its locks have ended on all hosts, or have ended here
    /// while the MDS can't be reached.
    pub fn flush(&self, file: FileId, owner: u64, then: impl FnOnce() + Send + 'static) {
        self.unlock(file, Unlock::Range { owner, first: 0, last: LAST_BYTE }, Box::new(move |_| then()));
    }

    pub fn release(&self, file: FileId, handle: u64) {
        let mut handles = self.handles();
        let Some(of_file) = handles.get_mut(&file).filter(|of_file| of_file.contains(&handle)) else {
            return;
        };
        of_file.retain(|other| *other != handle);
        if of_file.is_empty() {
            handles.remove(&file);
        }
        drop(handles);
        self.unlock(file, Unlock::Handle(handle), Box::new(drop));
    }
}
