//! The mount as a front end on one lane: it reads the kernel's requests, submits reads and direct writes to the lane,
//! and hands all others to [`PstorageFs`].
//!
//! Invariant: the payload of a write begins at a block boundary, and a large one is not copied.

use super::device::{Body, Device, Head, is_killed, op};
use super::filesystem::{PstorageFs, by, write_how};
use super::lanes::Peers;
use super::takeover::{RESENT, Succession};
use super::{convert, ranges};
use crate::call::WriteHow;
use crate::data::{Completion, FrontEnd, Outcome, Polling, Queue, Request};
use nix::errno::Errno;
use shards::numbers::ByNumber;
use shards::{BLOCK_BYTES, Buf, BufMut};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};
use wire::FileId;

const HEAD_BYTES: usize = 40;
const WRITE_BYTES: usize = 40;
/// Where a request begins in the buffer, so that the payload of a write begins with the second block.
const START: usize = BLOCK_BYTES - HEAD_BYTES - WRITE_BYTES;
pub(super) const BUFFER_BYTES: usize = BLOCK_BYTES + wire::MAX_IO_BYTES;
/// A write of at least this size keeps the buffer that it came in. Smaller ones are copied into one of their own size.
const LARGE_BYTES: usize = wire::MAX_IO_BYTES / 2;
/// Requests handled in one turn: the thread has other work too.
const MAX_REQUESTS: usize = 64;
/// How long an idle lane polls for the next request after an answer.
const POLL_TIME: Duration = Duration::from_micros(30);
const SKIPPED_POLLS: u32 = 256;
/// How often interrupted programs are checked for being killed, and how many at once.
const CHECK_AFTER: Duration = Duration::from_millis(100);
const MAX_CHECKED: usize = 64;

/// A request that was submitted to the lane.
struct Submitted {
    file: FileId,
    /// The thread that waits for it; `None` once that was killed.
    requester: Option<u32>,
    len: u32,
}

pub struct Served {
    device: Arc<Device>,
    fs: Arc<PstorageFs>,
    succession: Arc<Succession>,
    /// Requests that the predecessor had read from this lane's device, and has left unanswered.
    parked: Vec<Vec<u8>>,
    /// Whether buffered writes are acknowledged before they are durable.
    writes_back: bool,
    peers: Peers,
    buffer: BufMut,
    /// By the kernel's number, which is also the tag.
    submitted: ByNumber<u64, Submitted>,
    /// The device was readable at the last turn: there may be more to read.
    was_called: bool,
    /// The last look for more than one request has found some.
    found_more: bool,
    /// Requests whose programs got a signal, and when these were last checked for being killed.
    interrupted: Vec<u64>,
    checked_at: Instant,
    /// On the control node's lane: told when the mount is gone; the receiver also notices when this is dropped.
    ended: Option<Sender<()>>,
    /// A request has come or was answered since the last poll.
    has_served: bool,
    polling: Polling,
}

impl Served {
    /// `device`: of a mount whose handshake with the kernel is done. Reading it must not block.
    pub fn new(
        device: Arc<Device>,
        fs: Arc<PstorageFs>,
        succession: Arc<Succession>,
        parked: Vec<Vec<u8>>,
        writes_back: bool,
        peers: Peers,
        ended: Option<Sender<()>>,
    ) -> Served {
        Served {
            device,
            fs,
            succession,
            parked,
            writes_back,
            peers,
            buffer: BufMut::scratch(BUFFER_BYTES),
            submitted: ByNumber::default(),
            was_called: false,
            found_more: false,
            interrupted: Vec::new(),
            checked_at: Instant::now(),
            ended,
            has_served: false,
            polling: Polling::new(POLL_TIME, SKIPPED_POLLS),
        }
    }

    /// Requests of this lane that programs wait for.
    fn unanswered(&self) -> usize {
        self.submitted.len() + self.device.asked()
    }

    /// Takes a request from the kernel, and returns its length.
    fn take(&mut self, queue: &mut Queue<'_>) -> nix::Result<usize> {
        self.peers.begin_reading();
        let read = nix::unistd::read(&self.device.file, &mut self.buffer[START..]);
        if let Ok(len) = read {
            self.has_served = true;
            if self.request(queue, len, false).is_none() {
                tracing::warn!(len, "fuse_request_not_understood");
            }
        }
        self.peers.end();
        read
    }

    #[cold]
    fn serve_parked(&mut self, queue: &mut Queue<'_>) {
        for request in std::mem::take(&mut self.parked) {
            self.buffer[START..][..request.len()].copy_from_slice(&request);
            self.request(queue, request.len(), true);
            self.peers.end();
        }
        // Another lane may have read their interrupts already, when the control node did not know these requests.
        for unique in self.peers.take_interrupts() {
            self.fs.interrupt(unique);
            self.interrupted.push(unique);
        }
    }

    fn request(&mut self, queue: &mut Queue<'_>, len: usize, was_parked: bool) -> Option<()> {
        let request = &self.buffer[START..START + len];
        let mut body = Body(request);
        let head = body.head()?;
        self.peers.has_read(head.unique);
        if self.succession.follows_resends(head) {
            self.peers.wait_for_turn(head.unique);
            self.succession.end_resends();
        }
        let is_taken = match head.op {
            op::WRITE => self.write(queue, head, len),
            op::READ if !self.fs.is_info(head.node) => self.read(queue, head, len),
            op::INTERRUPT => {
                let unique = body.u64()?;
                self.peers.wait_for_turn(head.unique);
                self.peers.interrupt(unique); // First, so that `serve_parked` misses none.
                self.fs.interrupt(unique);
                return Some(());
            }
            _ => {
                self.peers.wait_for_turn(head.unique);
                let (reply, is_repeated) =
                    (self.device.reply_to(head, request), was_parked || head.unique & RESENT != 0);
                if is_repeated
                    && !self.fs.is_info(head.node)
                    && self.succession.is_released(head, Body(body.0))
                {
                    reply.ok();
                    return Some(());
                }
                let served = self.fs.serve(body, reply);
                if is_repeated {
                    self.succession.close_unanswered(head);
                }
                return served;
            }
        };
        if is_taken.is_none() {
            self.device.write(head.unique, libc::EIO, &[]);
        }
        is_taken
    }

    fn read(&mut self, queue: &mut Queue<'_>, head: Head, len: usize) -> Option<()> {
        let mut body = Body(&self.buffer[START + HEAD_BYTES..START + len]);
        let (handle, offset, len) = (body.u64()?, body.u64()?, body.u32()?);
        let file = FileId(head.node);
        self.submitted.insert(head.unique, Submitted { file, requester: Some(head.pid), len });
        let request = Request::Read { offset, len: len as usize };
        queue.submit_to_file(by(file, handle), head.unique, request, WriteHow::default());
        Some(())
    }

    fn write(&mut self, queue: &mut Queue<'_>, head: Head, len: usize) -> Option<()> {
        let mut body = Body(&self.buffer[START + HEAD_BYTES..START + len]);
        let (handle, offset, len, write_flags) = (body.u64()?, body.u64()?, body.u32()?, body.u32()?);
        let (_owner, flags) = (body.u64()?, body.u32()? as i32);
        let (file, data) = (FileId(head.node), self.payload(len as usize)?);
        let (mut how, appends) = (write_how(write_flags, flags), flags & libc::O_APPEND != 0);
        // Most kernels tell the mount nothing of `sync` and `syncfs`, so they can rely only on what is durable already.
        how.sync |= how.may_wait && !self.writes_back;
        if how.may_wait || appends {
            self.peers.wait_for_turn(head.unique);
            let reply = self.device.reply_to(head, &[]);
            ranges::write(&self.fs, reply, by(file, handle), offset, data, how, appends);
        } else {
            // The kernel sends a large write in parts, and the size must not pass one that the control node has not seen.
            if !queue.is_known_to_reach(by(file, handle), offset.saturating_add(u64::from(len))) {
                self.peers.wait_for_turn(head.unique);
            }
            self.submitted.insert(head.unique, Submitted { file, requester: Some(head.pid), len });
            queue.submit_to_file(by(file, handle), head.unique, Request::Write { offset, data }, how);
        }
        Some(())
    }

    /// The payload of a write.
    fn payload(&mut self, len: usize) -> Option<Buf> {
        let end = BLOCK_BYTES.checked_add(len).filter(|end| *end <= BUFFER_BYTES)?;
        if len < LARGE_BYTES {
            return Some(Buf::from_slice(&self.buffer[BLOCK_BYTES..end]));
        }
        let full = std::mem::replace(&mut self.buffer, BufMut::scratch(BUFFER_BYTES));
        Some(full.freeze().slice(BLOCK_BYTES..end))
    }

    fn answer_completed(&mut self, queue: &mut Queue<'_>) {
        while let Some(Completion { tag, result }) = queue.brief_completion() {
            let Submitted { file, len, .. } = self.submitted.remove(&tag).expect("a request completes once");
            self.has_served = true;
            match result {
                Ok(Outcome::Data(data)) => _ = self.device.write(tag, 0, &data),
                Ok(_) => {
                    // Written, but the program was killed.
                    if !self.device.write(tag, 0, [len, 0].map(u32::to_ne_bytes).as_flattened()) {
                        self.fs.pages.forget(file);
                    }
                }
                Err(error) => _ = self.device.write(tag, convert::errno(&error), &[]),
            }
        }
    }

    /// The thread that waits for a request of this lane.
    fn requester(&self, unique: u64) -> Option<u32> {
        self.submitted
            .get(&unique)
            .map_or_else(|| self.device.requester(unique), |submitted| submitted.requester)
    }

    /// Answers a program that is being killed, so that it does not have to wait; the request goes on without it. False
    /// if nobody waits for the answer any more.
    fn keeps_waiting(&mut self, unique: u64) -> bool {
        let Some(requester) = self.requester(unique) else { return false };
        if !is_killed(requester) {
            return true;
        }
        if let Some(submitted) = self.submitted.get_mut(&unique) {
            submitted.requester = None;
        }
        self.device.answer(unique, libc::EINTR, &[]);
        false
    }

    /// Checks interrupted programs at once, and then again in turns: the kernel only reports the first signal.
    fn release_killed(&mut self) {
        let mut due = self.peers.take_interrupts();
        if !self.interrupted.is_empty() && self.checked_at.elapsed() >= CHECK_AFTER {
            self.checked_at = Instant::now();
            let mut interrupted = std::mem::take(&mut self.interrupted);
            interrupted.retain(|unique| self.requester(*unique).is_some());
            due.extend(interrupted.drain(..interrupted.len().min(MAX_CHECKED)));
            self.interrupted = interrupted;
        }
        for unique in due {
            if self.keeps_waiting(unique) {
                self.interrupted.push(unique);
            }
        }
    }
}

impl FrontEnd for Served {
    fn descriptor(&self) -> RawFd {
        self.device.file.as_raw_fd()
    }

    /// A request wakes the control node's lane and one other, so it waits for neither of the two while that is busy.
    fn takes_turns(&self) -> bool {
        self.ended.is_none()
    }

    fn turn(&mut self, queue: &mut Queue<'_>, is_called: bool) -> bool {
        self.answer_completed(queue);
        if !self.parked.is_empty() {
            self.serve_parked(queue);
        }
        if let pause @ 1.. = self.succession.pause() {
            if self.submitted.is_empty() {
                self.device.note_idle(pause);
            }
            (self.was_called, self.found_more) = (true, true); // Requests wait when the pause ends.
            return true;
        }
        // The first request is handled before others are looked for. If there are probably none, the next poll has to
        // tell.
        let looks = std::mem::replace(&mut self.was_called, is_called)
            && (std::mem::take(&mut self.found_more) || self.unanswered() > 1);
        let most = if looks { MAX_REQUESTS } else { usize::from(is_called) };
        for _ in 0..most {
            match self.take(queue) {
                // The servers can work on a large write while the next one is copied.
                Ok(LARGE_BYTES..) => break,
                Ok(_) => self.found_more |= looks,
                Err(Errno::EAGAIN) => break,
                // The request was withdrawn meanwhile.
                Err(Errno::EINTR | Errno::ENOENT) => {}
                Err(error) => {
                    if error != Errno::ENODEV {
                        tracing::error!(%error, "fuse_failed");
                    }
                    if let Some(ended) = &self.ended {
                        let _ = ended.send(()); // Unmounted.
                    }
                    return false;
                }
            }
        }
        self.answer_completed(queue);
        self.release_killed();
        true
    }

    fn linger(&mut self, queue: &mut Queue<'_>, is_idle: bool) -> bool {
        // Only when all requests are answered: a program that waits for a server does not ask again,
        // and the answer of the server should find a free core. A program that waits for a lock (SETLKW) turns this off.
        let has_served = std::mem::take(&mut self.has_served);
        if !is_idle
            || !has_served
            || self.succession.pause() != 0
            || self.unanswered() > 0
            || self.ended.is_none()
        {
            return false;
        }
        let mut polling = self.polling;
        let has_request = polling.poll(|| self.take(queue).is_ok());
        self.polling = polling;
        self.found_more |= has_request;
        has_request
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        for unique in self.submitted.keys() {
            self.device.write(*unique, libc::EIO, &[]);
        }
    }
}
