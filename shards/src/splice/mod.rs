//! Passes a large payload from the socket that brought it to another socket without copying it again
//! (docs/decisions/022-splice-for-nbd.md).
//!
//! A front end calls [`expect`] for a payload that it will pass on unchanged. The thread's loop then receives the next
//! large payload with `MSG_PEEK`, and moves the kernel's pages of it into a pipe. The node gets its frame as always, and
//! verifies it. In the same iteration, the front end [`claim`]s the pipe with the verified buffer.
//!
//! Invariants:
//! - a pipe holds exactly the bytes of [`Spliced::range`] of its payload, and is reused only when it is empty;
//! - a payload stays referenced until its pipe is claimed or dropped, so no other data can have its address;
//! - the buffer is always complete: whatever is not in a pipe is sent from there.

use base::{Buf, Timestamp};
use nix::fcntl::{FcntlArg, OFlag, SpliceFFlags, fcntl, splice};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::socket::{MsgFlags, recv};
use std::cell::RefCell;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

/// Smaller payloads are copied, so that several share a system call.
pub const MIN_PAYLOAD_BYTES: usize = 128 << 10;
/// What `fs.pipe-max-size` allows by default. Such a pipe holds 256 fragments of any size.
const PIPE_BYTES: i32 = 1 << 20;
/// Limits the descriptors of a thread, and the kernel's memory that a client can hold by not reading.
const MAX_PIPES: usize = 8;
/// Some expected payloads never come, such as those of holes, and must not add up.
const MAX_EXPECTED: usize = 64;
/// Unused pipes are closed after this time, because they count for `fs.pipe-user-pages-soft`.
const SPARE_TIMEOUT: Duration = Duration::from_secs(1);

struct Pipe {
    reader: OwnedFd,
    writer: OwnedFd,
    _counted: Arc<()>,
}

#[derive(Default)]
struct Pipes {
    /// Payloads that front ends expect.
    expected: usize,
    unclaimed: Vec<(Buf, Spliced)>,
    spare: Vec<Pipe>,
    /// Has a further reference for each open pipe.
    count: Arc<()>,
    /// The end of the last iteration that took a pipe; `None` during such an iteration.
    used_at: Option<Timestamp>,
}

thread_local! {
    static PIPES: RefCell<Pipes> = RefCell::default();
}

impl Pipes {
    fn take(&mut self) -> Option<Pipe> {
        self.expected = self.expected.checked_sub(1)?;
        self.used_at = None;
        self.spare.pop().or_else(|| self.open())
    }

    #[cold]
    fn open(&self) -> Option<Pipe> {
        if Arc::strong_count(&self.count) > MAX_PIPES {
            return None;
        }
        // `splice` has no MSG_NOSIGNAL, and the program may not ignore the signal.
        SigSet::from(Signal::SIGPIPE).thread_block().ok()?;
        let (reader, writer) = nix::unistd::pipe2(OFlag::O_CLOEXEC).ok()?;
        fcntl(&writer, FcntlArg::F_SETPIPE_SZ(PIPE_BYTES)).ok()?;
        Some(Pipe { reader, writer, _counted: self.count.clone() })
    }
}

/// Asks this thread's loop to keep the pages of one more large payload.
pub fn expect() {
    PIPES.with_borrow_mut(|pipes| pipes.expected = (pipes.expected + 1).min(MAX_EXPECTED));
}

/// The pages of `data`, if it is a whole payload that has arrived for this iteration.
#[inline]
pub fn claim(data: &Buf) -> Option<Spliced> {
    if data.len() < MIN_PAYLOAD_BYTES {
        return None;
    }
    PIPES.with_borrow_mut(|pipes| {
        let is_same = |(payload, _): &(Buf, _)| payload.as_ptr_range() == data.as_ptr_range();
        let index = pipes.unclaimed.iter().position(is_same)?;
        Some(pipes.unclaimed.swap_remove(index).1)
    })
}

/// Drops the pages that no front end has claimed.
pub(crate) fn end_iteration(now: Timestamp) {
    PIPES.with_borrow_mut(|pipes| {
        pipes.unclaimed.clear();
        if now > pipes.used_at.get_or_insert(now).after(SPARE_TIMEOUT) {
            pipes.spare.clear();
        }
    });
}

/// A part of a payload in a pipe.
pub struct Spliced {
    pipe: Pipe,
    range: Range<usize>,
}

impl Spliced {
    /// An empty pipe for the rest of a payload, if a front end expects it.
    pub(crate) fn begin(payload_bytes: usize, received_bytes: usize) -> Option<Spliced> {
        if payload_bytes < MIN_PAYLOAD_BYTES {
            return None;
        }
        Some(Spliced { pipe: PIPES.with_borrow_mut(Pipes::take)?, range: received_bytes..received_bytes })
    }

    /// The bytes of the payload that the pipe holds.
    pub fn range(&self) -> Range<usize> {
        self.range.clone()
    }

    /// Removes from the socket what `MSG_PEEK` has copied to `peeked`, which follows [`Self::range`]. The pipe gets as much
    /// as it holds. Returns how many bytes were removed; the next receive gets the others again, or the socket's error.
    pub(crate) fn consume(&mut self, socket: BorrowedFd<'_>, peeked: &mut [u8]) -> usize {
        let flags = SpliceFFlags::SPLICE_F_NONBLOCK;
        let moved = splice(socket, None, &self.pipe.writer, None, peeked.len(), flags).unwrap_or(0);
        self.range.end += moved;
        if moved == peeked.len() {
            return moved;
        }
        // With MSG_TRUNC, TCP drops the bytes. A Unix socket copies them again.
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_TRUNC;
        moved + recv(socket.as_raw_fd(), &mut peeked[moved..], flags).unwrap_or(0)
    }

    /// Lets front ends [`claim`] the pipe with its complete payload.
    pub(crate) fn offer(self, payload: &Buf) {
        assert!(self.range.end <= payload.len(), "a pipe holds only its payload");
        if !self.range.is_empty() {
            PIPES.with_borrow_mut(|pipes| pipes.unclaimed.push((payload.clone(), self)));
        }
    }

    /// Sends the beginning of [`Self::range`] to a socket with `O_NONBLOCK`, and returns how many bytes that was.
    pub fn send(&mut self, socket: BorrowedFd<'_>) -> nix::Result<usize> {
        let flags = SpliceFFlags::SPLICE_F_NONBLOCK;
        let count = splice(&self.pipe.reader, None, socket, None, self.range.len(), flags)?;
        self.range.start += count;
        Ok(count)
    }

    /// Keeps the pipe for another payload, after all was sent.
    pub fn recycle(self) {
        assert!(self.range.is_empty(), "old bytes would be sent for the next payload");
        PIPES.with_borrow_mut(|pipes| pipes.spare.push(self.pipe));
    }
}

#[cfg(test)]
mod tests;
