//! The frames of one send, from the time that they are queued until the kernel is done with them.
//!
//! Headers and short metadata are copied side by side, because each part of a message costs the kernel more than such a
//! copy. Blocks of data stay where they are.

use super::net::{LARGE_PAYLOAD_BYTES, empty_message, part};
use super::zero_copy::Loan;
use crate::shared_frames::SharedFrames;
use crate::tls::{RECORD_BYTES, Tls};
use base::batch::{Batch, Entry};
use base::{Buf, ConnId, HEAD_BYTES, RawFrame};
use io_uring::{opcode, squeue, types};
use std::os::fd::RawFd;

/// Metadata and payloads up to this size are copied. The checksums of 1 MiB fit, and a block does not.
const INLINE_PART_BYTES: usize = 2 << 10;
/// A send takes no further frame once it has so many copied bytes, or so many buffers.
const FULL_INLINE_BYTES: usize = 120 << 10;
const FULL_BUFFERS: usize = 127;
/// A send up to this size gains nothing from shared memory.
const UNSHARED_BYTES: usize = 4 << 10;
/// Completed sends to keep for reuse.
const MAX_SPARES: usize = 64;

/// A stream of bytes: `inline`, with each buffer inserted at its position.
#[derive(Default)]
struct Stream {
    inline: Vec<u8>,
    buffers: Vec<(usize, Buf)>,
}

impl Stream {
    #[inline(always)]
    fn push(&mut self, buf: Buf) {
        if buf.len() > INLINE_PART_BYTES {
            self.buffers.push((self.inline.len(), buf));
        } else if !buf.is_empty() {
            self.inline.extend_from_slice(&buf);
        }
    }

    /// Visits the parts in their order. None is empty.
    #[inline]
    fn for_each_part(&self, mut visit: impl FnMut(&[u8])) {
        let mut from = 0;
        for (at, buf) in &self.buffers {
            if from < *at {
                visit(&self.inline[from..*at]);
            }
            visit(buf);
            from = *at;
        }
        if from < self.inline.len() {
            visit(&self.inline[from..]);
        }
    }

    fn clear(&mut self) {
        self.inline.clear();
        self.buffers.clear();
    }
}

pub(super) struct SendOp {
    pub conn: ConnId,
    stream: Stream,
    /// Follows `stream` once it has ended. Its bytes count already.
    batch: Batch,
    /// Sent instead of `stream`: encrypted frames, and any handshake data before them. Old bytes may follow.
    sealed: Option<Vec<u8>>,
    /// The size of the frames as they were queued, and of the large payloads among them.
    pub frame_bytes: usize,
    large_bytes: usize,
    /// Bytes that the socket has still to take. 0 also when the send has failed.
    pub left_bytes: usize,
    sent_bytes: usize,
    pub loan: Option<Loan>,
    iovecs: Vec<libc::iovec>,
    message: libc::msghdr,
}

impl SendOp {
    #[cold]
    fn new() -> Box<SendOp> {
        Box::new(SendOp {
            conn: ConnId(0),
            stream: Stream::default(),
            batch: Batch::default(),
            sealed: None,
            frame_bytes: 0,
            large_bytes: 0,
            left_bytes: 0,
            sent_bytes: 0,
            loan: None,
            iovecs: Vec::new(),
            message: empty_message(),
        })
    }

    #[inline]
    pub fn has_room(&self, bytes: usize, max_bytes: usize) -> bool {
        self.frame_bytes + bytes <= max_bytes
            && self.stream.inline.len() < FULL_INLINE_BYTES
            && self.stream.buffers.len() < FULL_BUFFERS
    }

    #[inline(always)]
    pub fn push(&mut self, frame: RawFrame) {
        self.end_batch();
        self.frame_bytes += frame.bytes();
        self.left_bytes = self.frame_bytes;
        if frame.payload.len() >= LARGE_PAYLOAD_BYTES {
            self.large_bytes += frame.payload.len();
        }
        self.stream.inline.extend_from_slice(&frame.head);
        self.stream.push(frame.meta);
        self.stream.push(frame.payload);
    }

    /// Returns the bytes that the send has gained.
    #[inline(always)]
    pub fn push_entry(&mut self, entry: &Entry) -> usize {
        let mut bytes = entry.bytes();
        if !self.batch.continues_with(entry) {
            self.end_batch();
            bytes += HEAD_BYTES;
        }
        self.batch.push(entry);
        self.frame_bytes += bytes;
        self.left_bytes = self.frame_bytes;
        bytes
    }

    /// Must precede all that reads the stream.
    #[inline]
    pub fn end_batch(&mut self) {
        if !self.batch.is_empty() {
            let Stream { inline, buffers } = &mut self.stream;
            self.batch.end(|head, meta, payloads| {
                inline.extend_from_slice(&head);
                inline.extend_from_slice(meta);
                buffers.extend(payloads.map(|payload| (inline.len(), payload)));
            });
        }
    }

    /// Whether most bytes are in large payloads, and all memory is our own. That of a program or its guest, which never
    /// counts as aligned, could change before a retransmission reads it.
    #[inline]
    pub fn suits_zero_copy(&self) -> bool {
        self.large_bytes * 2 > self.frame_bytes && self.stream.buffers.iter().all(|(_, buf)| buf.is_aligned())
    }

    /// Moves the frames into shared memory if it has space, and leaves a marker in their place.
    pub fn share(&mut self, shared: &mut SharedFrames) {
        if self.frame_bytes > UNSHARED_BYTES
            && let Some(mut batch) = shared.reserve(self.frame_bytes)
        {
            self.stream.for_each_part(|bytes| batch.write(bytes));
            self.stream.clear();
            self.stream.inline.extend_from_slice(&batch.marker());
            self.left_bytes = self.stream.inline.len();
        }
    }

    /// Encrypts the frames behind the handshake data, and drops them.
    #[inline(never)]
    pub fn seal(
        &mut self,
        tls: &mut Tls,
        handshake: &mut Vec<u8>,
        spares: &mut Spares,
    ) -> Result<(), String> {
        let sealed = self.sealed.insert(spares.sealed.pop().unwrap_or_default());
        if sealed.len() < handshake.len() {
            sealed.resize(handshake.len(), 0);
        }
        sealed[..handshake.len()].copy_from_slice(handshake);
        let mut end = Ok(handshake.len());
        handshake.clear();
        let mut seal = |plain: &[u8]| {
            if let Ok(at) = end {
                end = tls.seal_at(plain, sealed, at);
            }
        };
        // rustls takes one slice at a time, and begins a record for each. So only the ends of parts are collected, and
        // every record but the last is full.
        let record = &mut spares.record;
        self.stream.for_each_part(|mut part| {
            if !record.is_empty() {
                let front;
                (front, part) = part.split_at(part.len().min(RECORD_BYTES - record.len()));
                record.extend_from_slice(front);
                if record.len() < RECORD_BYTES {
                    return;
                }
                seal(record);
                record.clear();
            }
            let (whole_records, rest) = part.split_at(part.len() - part.len() % RECORD_BYTES);
            seal(whole_records);
            record.extend_from_slice(rest);
        });
        seal(record);
        record.clear();
        self.stream.clear();
        self.left_bytes = end?;
        Ok(())
    }

    /// The socket has taken so many more bytes.
    pub fn advance(&mut self, bytes: usize) {
        self.sent_bytes += bytes;
        self.left_bytes -= bytes;
    }

    /// The entry for what is left. A loan covers only the first submission.
    #[inline]
    pub fn entry(&mut self, fd: RawFd) -> squeue::Entry {
        let fd = types::Fd(fd);
        let flags = libc::MSG_NOSIGNAL | libc::MSG_WAITALL;
        if self.stream.buffers.is_empty() {
            let rest =
                &self.sealed.as_ref().unwrap_or(&self.stream.inline)[self.sent_bytes..][..self.left_bytes];
            return opcode::Send::new(fd, rest.as_ptr(), rest.len() as u32).flags(flags).build();
        }
        self.iovecs.clear();
        self.stream.for_each_part(|bytes| self.iovecs.push(part(bytes)));
        let rest = skip(&mut self.iovecs, self.sent_bytes);
        self.message.msg_iov = rest.as_mut_ptr();
        self.message.msg_iovlen = rest.len() as _;
        if let Some(loan) = self.loan.as_ref().filter(|loan| loan.awaits_result()) {
            // MSG_EOR keeps the next send out of this one's last packet. The kernel notifies sends that share packets all
            // together, and so never while a connection stays busy.
            let flags = flags | libc::MSG_EOR;
            return opcode::SendMsgZc::new(fd, &self.message).ioprio(loan.flags).flags(flags as u32).build();
        }
        opcode::SendMsg::new(fd, &self.message).flags(flags as u32).build()
    }
}

/// The parts without their first `bytes`, which must not be all.
fn skip(mut parts: &mut [libc::iovec], mut bytes: usize) -> &mut [libc::iovec] {
    while bytes >= parts[0].iov_len {
        bytes -= parts[0].iov_len;
        parts = &mut parts[1..];
    }
    parts[0].iov_base = parts[0].iov_base.wrapping_byte_add(bytes);
    parts[0].iov_len -= bytes;
    parts
}

/// The memory of completed sends.
#[derive(Default)]
pub(super) struct Spares {
    #[allow(clippy::vec_box)] // The boxes themselves are reused.
    sends: Vec<Box<SendOp>>,
    /// Apart from the sends, because only those in flight need one.
    sealed: Vec<Vec<u8>>,
    /// Collects the parts that share a TLS record. Empty between sends.
    record: Vec<u8>,
}

impl Spares {
    /// An empty send.
    #[inline]
    pub fn take(&mut self, conn: ConnId) -> Box<SendOp> {
        let mut send = self.sends.pop().unwrap_or_else(SendOp::new);
        send.conn = conn;
        send
    }

    #[inline]
    pub fn keep(&mut self, mut send: Box<SendOp>) {
        assert!(send.left_bytes == 0 && send.loan.is_none(), "the kernel still reads the memory of a send");
        if let Some(sealed) = send.sealed.take()
            && self.sealed.len() < MAX_SPARES
        {
            self.sealed.push(sealed);
        }
        if self.sends.len() < MAX_SPARES {
            send.stream.clear();
            send.frame_bytes = 0;
            send.large_bytes = 0;
            send.sent_bytes = 0;
            self.sends.push(send);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::count::{CountingAllocator, allocations, count_this_thread};
    use crate::ring::tests::frame;
    use crate::tls::tests::established;

    #[global_allocator]
    static ALLOCATOR: CountingAllocator = CountingAllocator;

    #[test]
    fn records_are_full_and_only_rustls_allocates() {
        count_this_thread();
        let [mut caller, mut listener] = established();
        let mut spares = Spares::default();
        let blocks: Vec<_> = (0..32).map(|tag| frame(tag, 36, 4096)).collect();
        let mixed = vec![frame(1, 3000, 40_000), frame(2, 0, 0), frame(3, 0, RECORD_BYTES), frame(4, 5, 7)];
        let large = vec![frame(5, 1056, 1 << 20)];
        // The first send gives the buffers their size.
        for (number, frames) in [&large, &blocks, &mixed, &large].into_iter().enumerate() {
            let plain: Vec<u8> = frames.iter().flat_map(|frame| frame.parts().concat()).collect();
            let records = plain.len().div_ceil(RECORD_BYTES);
            let mut send = spares.take(ConnId(1));
            frames.iter().for_each(|frame| send.push(frame.clone()));
            let (mut heard, mut sizes) = (Vec::with_capacity(plain.len()), Vec::with_capacity(records));

            let before = allocations();
            send.seal(&mut caller, &mut Vec::new(), &mut spares).unwrap();
            let sealed = &mut send.sealed.as_mut().unwrap()[..send.left_bytes];
            let used = listener.receive(sealed, &mut Vec::new(), |record| {
                heard.extend_from_slice(record);
                sizes.push(record.len());
                Ok(())
            });
            let allocated = (allocations() - before) as usize;

            assert_eq!(used, Ok(send.left_bytes));
            assert!(heard == plain, "send {number}");
            assert_eq!(sizes.len(), records, "{sizes:?}");
            assert!(number == 0 || allocated <= 2 * records, "{allocated} allocations for {records} records");
            send.advance(send.left_bytes);
            spares.keep(send);
            assert!(spares.sealed[0].len() > 1 << 20, "the next large send would fill the buffer again");
        }
    }

    #[test]
    fn a_send_continues_behind_any_byte() {
        let frames = [frame(1, 36, 4096), frame(2, 0, 0), frame(3, 3000, 2049), frame(4, 5, 7)];
        let bytes: Vec<u8> = frames.iter().flat_map(|frame| frame.parts().concat()).collect();
        let mut send = SendOp::new();
        frames.into_iter().for_each(|frame| send.push(frame));
        for sent in 0..bytes.len() {
            let _ = send.entry(-1);
            let parts = send.iovecs[send.iovecs.len() - send.message.msg_iovlen..].iter();
            // SAFETY: the parts point into the send, which does not change meanwhile.
            let parts =
                parts.map(|p| unsafe { std::slice::from_raw_parts(p.iov_base as *const u8, p.iov_len) });
            assert!(Vec::from_iter(parts).concat() == bytes[sent..], "behind {sent} bytes");
            send.advance(1);
        }
        assert_eq!(send.left_bytes, 0);
    }
}
