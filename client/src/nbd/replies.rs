//! The replies that wait for a client's socket. A read's data is sent from the buffer in which it arrived, or from the
//! kernel's pages of it ([`shards::splice`]).

use nix::sys::socket::{MsgFlags, sendmsg};
use shards::Buf;
use shards::splice::{self, Spliced};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::io::IoSlice;
use std::os::fd::{AsRawFd, BorrowedFd};

const MAX_REPLIES_PER_SEND: usize = 32;

struct Reply {
    head: SmallVec<[u8; 32]>,
    data: Buf,
    /// A part of `data` that is not sent yet.
    spliced: Option<Spliced>,
    cost_bytes: usize,
}

#[derive(Default)]
pub struct Replies {
    queue: VecDeque<Reply>,
    /// How much of the first reply was sent.
    sent_bytes: usize,
}

impl Replies {
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub fn push(&mut self, head: SmallVec<[u8; 32]>, data: Buf, cost_bytes: usize) {
        self.queue.push_back(Reply { head, spliced: splice::claim(&data), data, cost_bytes });
    }

    /// Makes one system call on a socket with `O_NONBLOCK`. [`Self::pop_sent`] must follow until it returns `None`.
    pub fn send(&mut self, socket: BorrowedFd<'_>) -> nix::Result<()> {
        if let Some(first) = self.queue.front_mut()
            && let Some(spliced) = &mut first.spliced
            && self.sent_bytes == first.head.len() + spliced.range().start
        {
            match spliced.send(socket) {
                Ok(count @ 1..) => self.sent_bytes += count,
                Err(full @ nix::Error::EAGAIN) => return Err(full),
                // The buffer has the same bytes, and its send tells whether the socket is broken.
                _ => first.spliced = None,
            }
            if let Some(sent) = first.spliced.take_if(|spliced| spliced.range().is_empty()) {
                sent.recycle();
            }
        } else {
            self.sent_bytes += self.send_buffers(socket)?;
        }
        Ok(())
    }

    /// Sends what precedes the first byte in a pipe.
    fn send_buffers(&self, socket: BorrowedFd<'_>) -> nix::Result<usize> {
        let mut parts = SmallVec::<[IoSlice<'_>; 2 * MAX_REPLIES_PER_SEND]>::new();
        for Reply { head, data, spliced, .. } in self.queue.iter().take(MAX_REPLIES_PER_SEND) {
            let end = spliced.as_ref().map_or(data.len(), |spliced| spliced.range().start);
            parts.extend([IoSlice::new(head), IoSlice::new(&data[..end])]);
            if spliced.is_some() {
                break;
            }
        }
        let mut parts = &mut parts[..];
        IoSlice::advance_slices(&mut parts, self.sent_bytes);
        sendmsg::<()>(socket.as_raw_fd(), parts, &[], MsgFlags::MSG_NOSIGNAL, None)
    }

    /// Removes the first reply if all of it was sent, and returns its cost.
    pub fn pop_sent(&mut self) -> Option<usize> {
        let first = self.queue.front()?;
        self.sent_bytes = self.sent_bytes.checked_sub(first.head.len() + first.data.len())?;
        self.queue.pop_front().map(|reply| reply.cost_bytes)
    }

    /// Drops all replies, and returns their cost.
    pub fn clear(&mut self) -> usize {
        self.sent_bytes = 0;
        self.queue.drain(..).map(|reply| reply.cost_bytes).sum()
    }
}
