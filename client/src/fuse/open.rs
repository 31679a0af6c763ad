//! `OPEN`, `FLUSH` and `RELEASE` of files.

use super::device::{Body, Reply};
use super::filesystem::{Fs, by, lease_mode, mode_of, new_handle, open_flags};
use super::kernel::{FopenFlags, INodeNo, Notifier};
use super::requests::{Completion, Success, wait, wait_for_thread};
use super::{locks, threads};
use crate::call::{Call, HandoverCall, LockCall, OpenFile, PendingRequest, Stats, Unlock, Yields};
use shards::Buf;
use wire::FileId;
use wire::mds_api::{LAST_BYTE, LeaseMode};

/// `FUSE_RELEASE_FLOCK_UNLOCK`.
const RELEASE_UNLOCKS: u32 = 1 << 1;

pub enum Step {
    Open {
        flags: i32,
        is_pinned: bool,
    },
    /// For the command line of a QEMU.
    Arguments {
        flags: i32,
        is_pinned: bool,
    },
    /// These two are for [`tell_end`].
    ReadLastByte {
        opened: OpenFile,
        flags: i32,
    },
    TellEnd {
        opened: OpenFile,
        flags: i32,
    },
    /// For the text of a file in `.pstorage.info`.
    Stats,
    Pending,
    /// A flush waits until the process's locks have ended on all hosts, or here while the MDS can't be reached.
    Unlock {
        handle: u64,
    },
}

/// `is_pinned`: a second walk may have pinned the file for the thread.
pub fn start(fs: &Fs, reply: Reply, flags: i32, is_pinned: bool) {
    let pid = reply.head().pid;
    // A QEMU without locks would take the disk of a guest that is merely idle.
    if fs.hands_over
        && !fs.needs_announcement
        && lease_mode(flags) == LeaseMode::Write
        && threads::is_qemu(pid)
    {
        return wait_for_thread(fs, reply, Step::Arguments { flags, is_pinned }, move |_| {
            threads::boots_guest(pid)
        });
    }
    send_open(fs, reply, flags, is_pinned, false);
}

fn send_open(fs: &Fs, reply: Reply, flags: i32, is_pinned: bool, boots_guest: bool) {
    let (file, pid) = (reply.node(), reply.head().pid);
    let done = wait(fs, reply, Step::Open { flags, is_pinned });
    // The file system in a loop device takes no lock that would tell when it is in use.
    let keeps_loops = fs.hands_over && !fs.hands_over_loops;
    let is_loop = keeps_loops && lease_mode(flags) == LeaseMode::Write && threads::sets_up_loops(pid);
    fs.send(match lease_mode(flags) {
        LeaseMode::Write if is_loop => Call::Handover(HandoverCall::OpenAlone { file, done }),
        LeaseMode::Write if fs.needs_announcement => {
            Call::Handover(HandoverCall::OpenIfAnnounced { file, yields: Yields::ToTarget, done })
        }
        LeaseMode::Write if boots_guest => {
            Call::Handover(HandoverCall::OpenIfAnnounced { file, yields: Yields::WhenUnused, done })
        }
        LeaseMode::Write if fs.hands_over => {
            Call::Handover(HandoverCall::Open { file, yields: Yields::WhenUnused, done })
        }
        LeaseMode::Write => {
            let is_nested = Box::new(move || threads::has_open(pid, file.0));
            Call::OpenInTurn { file, is_nested, done }
        }
        mode => Call::Open { file, mode, done },
    });
}

pub fn info(fs: &Fs, reply: Reply, flags: i32) {
    match flags & libc::O_ACCMODE {
        libc::O_RDONLY if reply.head().node == super::info::REQUESTS => {
            fs.send(Call::Pending { done: wait(fs, reply, Step::Pending) })
        }
        libc::O_RDONLY => fs.send(Call::Stats { done: wait(fs, reply, Step::Stats) }),
        _ => reply.error(libc::EROFS),
    }
}

impl Step {
    pub fn resume(self, fs: &Fs, reply: Reply, completion: Completion) {
        let (file, pid) = (reply.node(), reply.head().pid);
        match self {
            Step::Open { flags, is_pinned } => {
                if is_pinned {
                    fs.send(Call::Unpin { owner: pid.into() });
                }
                match completion.result() {
                    Ok(opened) => drop_outdated(fs, reply, opened, flags),
                    Err(error) if error.errno() == libc::EBUSY && threads::sets_up_loops(pid) => {
                        reply.error(libc::ETXTBSY)
                    }
                    Err(error) => fs.names.reply_error(reply, &error),
                }
            }
            Step::Arguments { flags, is_pinned } => {
                send_open(fs, reply, flags, is_pinned, completion.result().unwrap_or(false))
            }
            Step::ReadLastByte { opened, flags } => {
                let last = completion.result::<Buf>().ok().and_then(|byte| byte.first().copied());
                let (size_bytes, step) = (opened.attr.size_bytes, Step::TellEnd { opened, flags });
                wait_for_thread(fs, reply, step, move |fs| {
                    tell_end(&fs.pages.kernel, file, size_bytes, last)
                });
            }
            Step::TellEnd { opened, flags } => match completion.status() {
                Ok(()) => answer(fs, reply, &opened, flags),
                Err(error) => {
                    close(fs, file, lease_mode(flags));
                    reply.fail(&error);
                }
            },
            Step::Stats => match completion.result::<Box<Stats>>() {
                Ok(stats) => fs.info.open(reply, &stats),
                Err(error) => reply.fail(&error),
            },
            Step::Pending => match completion.result::<Vec<PendingRequest>>() {
                Ok(requests) => fs.info.open_requests(reply, &requests),
                Err(error) => reply.fail(&error),
            },
            Step::Unlock { handle } => flush_data(fs, reply, handle),
        }
    }
}

/// Answers an `open` once the kernel has dropped what other hosts have made outdated.
fn drop_outdated(fs: &Fs, reply: Reply, opened: OpenFile, flags: i32) {
    let (handle, file) = (opened.handle, opened.handle.file);
    if opened.may_have_changed && flags & libc::O_APPEND != 0 {
        let offset = opened.attr.size_bytes.saturating_sub(1);
        let done = wait(fs, reply, Step::ReadLastByte { opened, flags });
        return fs.send(handle.asks(Call::Read { file, offset, len: 1, done }));
    }
    if opened.may_have_changed {
        // Drops the attributes: the kernel then asks for the size before it relies on it.
        let _ = fs.pages.kernel.inval_inode(INodeNo(file.0), -1, 0);
    }
    answer(fs, reply, &opened, flags);
}

/// The kernel appends where it believes the file to end, without asking, and only data stored in its cache convinces it
/// of a later end. So the `last` byte is stored there, with its real value, since others may read it. Until then
/// [`Call::Append`] finds the end.
fn tell_end(kernel: &Notifier, file: FileId, size_bytes: u64, last: Option<u8>) {
    if let (Some(at), Some(last)) = (size_bytes.checked_sub(1), last) {
        let _ = kernel.store(INodeNo(file.0), at, &[last]);
    }
    let _ = kernel.inval_inode(INodeNo(file.0), 0, 0);
}

fn answer(fs: &Fs, reply: Reply, opened: &OpenFile, flags: i32) {
    let kept = if opened.keeps_pages { FopenFlags::FOPEN_KEEP_CACHE } else { FopenFlags::empty() };
    if !reply.opened(new_handle(lease_mode(flags), opened.handle), open_flags(flags) | kept) {
        withdraw(fs, opened.handle.file, lease_mode(flags));
    }
}

/// A program was killed before it got the answer to `open`: it won't close the file, and no pages were dropped.
fn withdraw(fs: &Fs, file: FileId, mode: LeaseMode) {
    let shared = fs.clone();
    let forgetting = std::thread::Builder::new().spawn(move || {
        let _ = shared.pages.kernel.inval_inode(INodeNo(file.0), 0, 0);
        close(&shared, file, mode);
    });
    if forgetting.is_err() {
        close(fs, file, mode);
    }
}

/// Closes a file that no program will close.
pub fn close(fs: &Fs, file: FileId, mode: LeaseMode) {
    fs.send(Call::Close { file, mode, done: Box::new(drop) });
}

/// A process closes a descriptor of the file.
pub fn flush(fs: &Fs, reply: Reply, mut body: Body<'_>) -> Option<()> {
    let (file, handle, _, owner) = (reply.node(), body.u64()?, body.u64()?, body.u64()?);
    if fs.locks.may_be_locked(file) {
        let which = Unlock::Range { owner, first: 0, last: LAST_BYTE };
        fs.send(Call::Locks(LockCall::Unlock {
            file,
            which,
            done: wait(fs, reply, Step::Unlock { handle }),
        }));
    } else {
        flush_data(fs, reply, handle);
    }
    Some(())
}

/// The size too, before `close` returns: the kernel of another host believes what it sees for a second, so it must not
/// see an incomplete file.
fn flush_data(fs: &Fs, reply: Reply, handle: u64) {
    let file = reply.node();
    match mode_of(handle) {
        LeaseMode::Write => {
            fs.send(by(file, handle).asks(Call::Flush { file, done: wait(fs, reply, Success) }))
        }
        _ => reply.ok(),
    }
}

pub fn release(fs: &Fs, reply: Reply, mut body: Body<'_>) -> Option<()> {
    let (file, handle, _flags, release_flags) = (reply.node(), body.u64()?, body.u32()?, body.u32()?);
    locks::release(fs, file, handle, release_flags & RELEASE_UNLOCKS != 0);
    fs.send(Call::Close { file, mode: mode_of(handle), done: wait(fs, reply, Success) });
    Some(())
}
