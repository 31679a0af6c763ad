//! Cuts the bytes of a connection into frames.
//!
//! Bytes arrive in a staging buffer. A frame's header gives the lengths of its metadata and payload, which
//! get buffers of their own. Body bytes that have already arrived are copied from staging. A single recvmsg then
//! receives the rest directly into these buffers, and what follows into staging. If a front end will pass the payload
//! on, its rest is peeked instead, and then [spliced](crate::splice) out of the socket.
//!
//! After a large payload the next frame is probably alike. So staging then takes only as many bytes as preceded that
//! payload, and all of the next one is received in place. Small frames widen it again.

use super::net::{LARGE_PAYLOAD_BYTES, empty_message, part};
use super::traffic::Traffic;
use super::world::Happening;
use crate::shared_frames::SharedFrames;
use crate::splice::Spliced;
use crate::tls::{FIRST_BYTE, Tls};
use base::node::{BodyLength, ConnId, Framing, HEAD_BYTES, MARKER_FIRST_BYTE, RawFrame};
use base::{BLOCK_BYTES, Buf, BufMut, PushInPlace};
use io_uring::{opcode, squeue, types};
use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};
use std::os::fd::{BorrowedFd, RawFd};

/// The width of staging on a new connection.
const FIRST_WIDTH_BYTES: usize = 2 << 10;
/// Its least width after a small payload.
const BLOCKS_WIDTH_BYTES: usize = 40 << 10;
/// With this width 32 writes take one receive, and one batch of the journal.
const MAX_WIDTH_BYTES: usize = 160 << 10;
/// The width grows by this factor when small frames have filled it.
const WIDENING: usize = 4;
/// The buffer of a new encrypted connection. It widens like staging, so a quiet connection takes little memory.
const FIRST_SEALED_BYTES: usize = 8 << 10;
/// IORING_RECVSEND_POLL_FIRST.
const POLL_FIRST: u16 = 1;

const NO_PART: libc::iovec = libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 };

/// Takes the frames of one receive.
pub(super) struct Inbox<'a> {
    pub conn: ConnId,
    pub framing: Framing,
    pub happenings: &'a mut VecDeque<Happening>,
    /// What their headers have announced.
    pub body_bytes: usize,
    pub traffic: &'a Traffic,
}

impl Inbox<'_> {
    #[inline(always)]
    fn announce(&mut self, head: &[u8; HEAD_BYTES]) -> Result<BodyLength, String> {
        let lengths = (self.framing)(head)?;
        self.body_bytes += lengths.meta_bytes + lengths.payload_bytes;
        Ok(lengths)
    }

    #[inline(always)]
    fn push(&mut self, frame: RawFrame) {
        self.happenings.push_in_place(Happening::Frame { conn: self.conn, frame });
    }

    #[inline(never)]
    fn take_shared(&mut self, shared: &mut SharedFrames, marker: &[u8; HEAD_BYTES]) -> Result<(), String> {
        shared.take(marker, self.framing, |frame| {
            self.body_bytes += frame.bytes() - HEAD_BYTES;
            self.traffic.received_copied.add(frame.payload.len());
            self.push(frame);
        })
    }
}

/// From 2,112 bytes on, the C library copies with `rep movsb`. That is no faster for data in the cache, and 20 times slower
/// at the offsets that [`Staging`] describes, which the payloads of a stream can't avoid.
#[inline(always)]
fn copy(to: &mut [u8], from: &[u8]) {
    const PIECE_BYTES: usize = 2 << 10;
    assert_eq!(to.len(), from.len());
    to.chunks_mut(PIECE_BYTES).zip(from.chunks(PIECE_BYTES)).for_each(|(to, from)| to.copy_from_slice(from));
}

#[inline(always)]
fn copy_of(bytes: &[u8], allocate: impl FnOnce(usize) -> BufMut) -> Buf {
    if bytes.is_empty() {
        return Buf::empty();
    }
    let mut buf = allocate(bytes.len());
    copy(&mut buf, bytes);
    buf.freeze()
}

/// A frame whose header has arrived.
struct Partial {
    head: [u8; HEAD_BYTES],
    meta: BufMut,
    meta_have: usize,
    payload: BufMut,
    payload_have: usize,
    spliced: Option<Spliced>,
}

impl Partial {
    fn new(head: [u8; HEAD_BYTES], lengths: BodyLength) -> Partial {
        let meta = BufMut::metadata(lengths.meta_bytes);
        let payload = BufMut::for_payload(lengths.payload_bytes);
        Partial { head, meta, meta_have: 0, payload, payload_have: 0, spliced: None }
    }

    /// Copies as much of the body as `bytes` contains, and returns how many bytes that was.
    fn fill(&mut self, bytes: &[u8], traffic: &Traffic) -> usize {
        let meta = bytes.len().min(self.meta.len() - self.meta_have);
        self.meta[self.meta_have..self.meta_have + meta].copy_from_slice(&bytes[..meta]);
        self.meta_have += meta;
        let payload = (bytes.len() - meta).min(self.payload.len() - self.payload_have);
        copy(&mut self.payload[self.payload_have..][..payload], &bytes[meta..][..payload]);
        self.payload_have += payload;
        traffic.received_copied.add(payload);
        meta + payload
    }

    fn is_complete(&self) -> bool {
        self.meta_have == self.meta.len() && self.payload_have == self.payload.len()
    }

    /// Whether the next bytes continue those in the pipe. They are then received with `MSG_PEEK`.
    fn peeks(&self) -> bool {
        self.meta_have == self.meta.len()
            && self.spliced.as_ref().is_some_and(|spliced| spliced.range().end == self.payload_have)
    }

    fn frame(self) -> RawFrame {
        let payload = self.payload.freeze();
        if let Some(spliced) = self.spliced {
            spliced.offer(&payload);
        }
        RawFrame { head: self.head, meta: self.meta.freeze(), payload }
    }
}

/// A buffer for the kernel's copies, which begins in the middle of a page. Some CPUs copy 30 times slower if the target lies
/// a few bytes further into its page than the source, and both the kernel's data and allocations begin near the start of one.
struct Staging(BufMut);

impl Staging {
    const START: usize = BLOCK_BYTES / 2;

    fn new(received: &[u8], width_bytes: usize) -> Staging {
        let mut staging = Staging(BufMut::scratch(Self::START + width_bytes));
        staging[..received.len()].copy_from_slice(received);
        staging
    }
}

impl Deref for Staging {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.0[Self::START..]
    }
}

impl DerefMut for Staging {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.0[Self::START..]
    }
}

/// Data of an encrypted connection that was received but not decrypted: `bytes[..end]`.
struct Sealed {
    bytes: Staging,
    end: usize,
}

impl Sealed {
    fn new(received: &[u8], width_bytes: usize) -> Sealed {
        Sealed { bytes: Staging::new(received, width_bytes), end: received.len() }
    }

    /// Drops the first `used` bytes, and widens the buffer if the receive has filled it.
    fn discard(&mut self, used: usize) -> Result<(), String> {
        let rest = used..self.end;
        if self.end == self.bytes.len() && self.end < MAX_WIDTH_BYTES {
            *self = Sealed::new(&self.bytes[rest], MAX_WIDTH_BYTES.min(self.end * WIDENING));
        } else {
            self.bytes.copy_within(rest, 0);
            self.end -= used;
        }
        if self.end == self.bytes.len() { Err("TLS: record too long".into()) } else { Ok(()) }
    }
}

/// A receive operation, and the state of the stream between two of them.
pub(super) struct ReceiveOp {
    pub conn: ConnId,
    staging: Staging,
    /// The next receive uses no more of `staging` than this.
    width_bytes: usize,
    /// Unparsed bytes are `staging[..have]`.
    have: usize,
    partial: Option<Partial>,
    sealed: Option<Sealed>,
    /// Nothing has been received yet.
    fresh: bool,
    /// The socket has probably too little, so the kernel should wait before it tries.
    pub polls_first: bool,
    /// The kernel reads it from here ([`Self::low_water_entry`]).
    low_water_bytes: i32,
    iovecs: [libc::iovec; 3],
    message: libc::msghdr,
}

impl ReceiveOp {
    pub fn new(conn: ConnId) -> Self {
        ReceiveOp {
            conn,
            staging: Staging::new(&[], FIRST_WIDTH_BYTES),
            width_bytes: FIRST_WIDTH_BYTES,
            have: 0,
            partial: None,
            sealed: None,
            fresh: true,
            polls_first: false,
            low_water_bytes: 1,
            iovecs: [NO_PART; 3],
            message: empty_message(),
        }
    }

    #[inline]
    pub fn entry(&mut self, fd: RawFd) -> squeue::Entry {
        let staging = match &self.sealed {
            Some(sealed) => part(&sealed.bytes[sealed.end..]),
            None => part(&self.staging[self.have..self.width_bytes]),
        };
        let flags = if self.polls_first { POLL_FIRST } else { 0 };
        let Some(p) = self.partial.as_ref().filter(|_| self.sealed.is_none()) else {
            // For a single buffer, the common case, the kernel need not copy a message header and its iovecs.
            return opcode::Recv::new(types::Fd(fd), staging.iov_base.cast(), staging.iov_len as u32)
                .ioprio(flags)
                .build();
        };
        if p.peeks() {
            let rest = part(&p.payload[p.payload_have..]);
            let peek = opcode::Recv::new(types::Fd(fd), rest.iov_base.cast(), rest.iov_len as u32);
            return peek.flags(libc::MSG_PEEK).ioprio(flags).build();
        }
        let mut parts = 0;
        for (buf, have) in [(&p.meta, p.meta_have), (&p.payload, p.payload_have)] {
            if have < buf.len() {
                self.iovecs[parts] = part(&buf[have..]);
                parts += 1;
            }
        }
        self.iovecs[parts] = staging;
        self.message.msg_iov = self.iovecs.as_mut_ptr();
        // A payload that will be spliced stays in the socket while its metadata is received.
        let is_only_meta = p.spliced.is_some() && p.meta_have < p.meta.len();
        self.message.msg_iovlen = if is_only_meta { 1 } else { parts + 1 } as _;
        opcode::RecvMsg::new(types::Fd(fd), &mut self.message).ioprio(flags).build()
    }

    /// Sets `SO_RCVLOWAT` without a system call of its own. It must precede [`Self::entry`], whose operation keeps its
    /// memory, because it has a completion only if it fails.
    pub fn low_water_entry(&mut self, fd: RawFd, bytes: usize) -> squeue::Entry {
        self.low_water_bytes = bytes as i32;
        let value = (&raw const self.low_water_bytes).cast();
        let len = size_of_val(&self.low_water_bytes) as u32;
        opcode::SetSockOpt::new(types::Fd(fd), libc::SOL_SOCKET as u32, libc::SO_RCVLOWAT as u32, value, len)
            .build()
            .flags(squeue::Flags::SKIP_SUCCESS)
    }

    /// Removes `count` received bytes from the socket if they were only peeked. Returns how many have left it.
    pub fn consume(&mut self, fd: RawFd, count: usize) -> usize {
        match self.partial.as_mut().filter(|p| p.peeks()) {
            Some(Partial { spliced: Some(spliced), payload, payload_have, .. }) => {
                // SAFETY: the descriptor of a connection stays open until the connection is dead.
                let socket = unsafe { BorrowedFd::borrow_raw(fd) };
                spliced.consume(socket, &mut payload[*payload_have..][..count])
            }
            _ => count,
        }
    }

    /// Handles `count` received bytes.
    pub fn take(
        &mut self,
        count: usize,
        mut shared: Option<&mut SharedFrames>,
        inbox: &mut Inbox,
    ) -> Result<(), String> {
        self.have += if self.partial.is_some() { self.continue_frame(count, inbox) } else { count };
        if self.have == self.width_bytes {
            self.width_bytes = MAX_WIDTH_BYTES.min(self.width_bytes * WIDENING);
        }
        let mut rest = &self.staging[..self.have];
        let mut had_marker = false;
        while let Some((head, body)) = rest.split_first_chunk::<HEAD_BYTES>() {
            if head[0] == MARKER_FIRST_BYTE
                && let Some(shared) = &mut shared
            {
                inbox.take_shared(shared, head)?;
                had_marker = true;
                rest = body;
                continue;
            }
            let lengths = inbox.announce(head)?;
            match lengths.payload_bytes {
                0 => {}
                1..LARGE_PAYLOAD_BYTES => self.width_bytes = self.width_bytes.max(BLOCKS_WIDTH_BYTES),
                _ => self.width_bytes = MAX_WIDTH_BYTES.min(HEAD_BYTES + lengths.meta_bytes),
            }
            let Some((body, behind)) = body.split_at_checked(lengths.meta_bytes + lengths.payload_bytes)
            else {
                let partial = self.partial.insert(Partial::new(*head, lengths));
                partial.fill(body, inbox.traffic);
                partial.spliced = Spliced::begin(lengths.payload_bytes, partial.payload_have);
                rest = &[];
                break;
            };
            let (meta, payload) = body.split_at(lengths.meta_bytes);
            inbox.traffic.received_copied.add(payload.len());
            let meta = copy_of(meta, BufMut::metadata);
            let payload = copy_of(payload, BufMut::for_payload);
            inbox.push(RawFrame { head: *head, meta, payload });
            rest = behind;
        }
        if had_marker && let Some(shared) = shared {
            shared.release();
        }
        let unparsed = self.have - rest.len()..self.have;
        self.have = unparsed.len();
        if !unparsed.is_empty() {
            self.staging.copy_within(unparsed, 0);
        }
        if self.staging.len() < self.width_bytes {
            self.staging = Staging::new(&self.staging[..self.have], self.width_bytes);
        }
        Ok(())
    }

    /// Accounts for the bytes that went into the partial frame. Returns how many of `count` went into staging.
    #[inline(never)]
    fn continue_frame(&mut self, count: usize, inbox: &mut Inbox) -> usize {
        let p = self.partial.as_mut().expect("a frame has begun");
        let to_meta = count.min(p.meta.len() - p.meta_have);
        p.meta_have += to_meta;
        let to_payload = (count - to_meta).min(p.payload.len() - p.payload_have);
        p.payload_have += to_payload;
        inbox.traffic.received_in_place.add(to_payload);
        if let Some(whole) = self.partial.take_if(|p| p.is_complete()) {
            inbox.push(whole.frame());
        }
        count - to_meta - to_payload
    }

    /// How much of a payload has still to arrive.
    pub fn missing_bytes(&self) -> usize {
        self.partial.as_ref().map_or(0, |p| p.payload.len() - p.payload_have)
    }

    /// Whether the bytes that have just arrived are the first of the connection, and begin a TLS handshake.
    pub fn begins_tls(&mut self) -> bool {
        std::mem::take(&mut self.fresh) && self.staging[0] == FIRST_BYTE
    }

    /// From now on all received data is TLS, including what has just arrived in staging.
    pub fn expect_sealed(&mut self, received: usize) {
        // `take_sealed` has yet to count these bytes.
        self.sealed = Some(Sealed { end: 0, ..Sealed::new(&self.staging[..received], FIRST_SEALED_BYTES) });
    }

    /// Like `take`, for data that `tls` decrypts. Its answers are added to `outgoing`.
    #[inline(never)]
    pub fn take_sealed(
        &mut self,
        count: usize,
        tls: &mut Tls,
        outgoing: &mut Vec<u8>,
        inbox: &mut Inbox,
    ) -> Result<(), String> {
        let ReceiveOp { staging, have, partial, sealed, .. } = self;
        let sealed = sealed.as_mut().expect("a receive of an encrypted connection");
        sealed.end += count;
        let used = tls.receive(&mut sealed.bytes[..sealed.end], outgoing, |mut plain| {
            while !plain.is_empty() {
                let p = match partial {
                    Some(p) => p,
                    None => {
                        let of_head = plain.len().min(HEAD_BYTES - *have);
                        staging[*have..*have + of_head].copy_from_slice(&plain[..of_head]);
                        *have += of_head;
                        plain = &plain[of_head..];
                        if *have < HEAD_BYTES {
                            return Ok(());
                        }
                        *have = 0;
                        let head = staging.first_chunk::<HEAD_BYTES>().expect("staging holds a header");
                        partial.insert(Partial::new(*head, inbox.announce(head)?))
                    }
                };
                plain = &plain[p.fill(plain, inbox.traffic)..];
                if let Some(whole) = partial.take_if(|p| p.is_complete()) {
                    inbox.push(whole.frame());
                }
            }
            Ok(())
        })?;
        sealed.discard(used)
    }
}

#[cfg(test)]
mod sealed_tests {
    use super::*;

    #[test]
    fn the_buffer_widens_only_when_full_until_a_batch_of_writes_fits() {
        let mut sealed = Sealed::new(&[1, 2, 3], FIRST_SEALED_BYTES);
        sealed.discard(1).unwrap();
        assert_eq!(sealed.bytes[..sealed.end], [2, 3]);
        assert_eq!(sealed.bytes.len(), FIRST_SEALED_BYTES);
        for last in 10..20 {
            sealed.end = sealed.bytes.len();
            sealed.bytes[sealed.end - 1] = last;
            sealed.discard(sealed.end - 1).unwrap();
            assert_eq!(sealed.bytes[..sealed.end], [last]);
        }
        let room = sealed.bytes.len() - sealed.end;
        assert!((32 * (BLOCK_BYTES + 256)..=MAX_WIDTH_BYTES).contains(&room), "{room}");
        sealed.end = sealed.bytes.len();
        assert!(sealed.discard(0).is_err(), "a receive without room would look like the end of the stream");
    }
}
