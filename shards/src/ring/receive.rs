//! Cuts the bytes of a connection into frames.
//!
//! Bytes arrive in a staging buffer. A frame's header gives the lengths of its metadata and payload, which
//! get buffers of their own. Body bytes that have already arrived are copied from staging. A single recvmsg then
//! receives the rest directly into these buffers, and what follows into staging. If a front end will pass the payload
//! on, its rest is peeked instead, and then [spliced](crate::splice) out of the socket.

use super::net::{empty_message, part};
use crate::shared_frames::SharedFrames;
use crate::splice::Spliced;
use crate::tls::{FIRST_BYTE, Tls};
use base::BufMut;
use base::node::{BodyLength, ConnId, HEAD_BYTES, MARKER_FIRST_BYTE, RawFrame};
use io_uring::{opcode, squeue, types};
use std::os::fd::{BorrowedFd, RawFd};

/// Small enough that most of a large payload is received in place, large enough for a batch of small frames.
const STAGING_BYTES: usize = 32 << 10;
/// Staging grows to this size when small frames have filled it: 32 writes then take one receive, and one batch of the
/// journal.
const WIDE_STAGING_BYTES: usize = 160 << 10;
/// Holds the header and the checksums of a large read. After a spliced payload the next is probably spliced too, which
/// its part in staging can't be.
const NARROW_STAGING_BYTES: usize = 2 << 10;
/// Bytes to receive at once on an encrypted connection: several whole records.
const SEALED_BYTES: usize = 128 << 10;
/// IORING_RECVSEND_POLL_FIRST.
const POLL_FIRST: u16 = 1;

const NO_PART: libc::iovec = libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 };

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
    fn fill(&mut self, bytes: &[u8]) -> usize {
        let meta = bytes.len().min(self.meta.len() - self.meta_have);
        self.meta[self.meta_have..self.meta_have + meta].copy_from_slice(&bytes[..meta]);
        self.meta_have += meta;
        let payload = (bytes.len() - meta).min(self.payload.len() - self.payload_have);
        self.payload[self.payload_have..self.payload_have + payload]
            .copy_from_slice(&bytes[meta..meta + payload]);
        self.payload_have += payload;
        meta + payload
    }

    fn is_complete(&self) -> bool {
        self.meta_have == self.meta.len() && self.payload_have == self.payload.len()
    }

    /// Whether the next bytes continue those in the pipe. They are then received with `MSG_PEEK`.
    fn peeks(&self) -> bool {
        self.spliced.as_ref().is_some_and(|spliced| spliced.range().end == self.payload_have)
    }

    fn frame(self) -> RawFrame {
        let payload = self.payload.freeze();
        if let Some(spliced) = self.spliced {
            spliced.offer(&payload);
        }
        RawFrame { head: self.head, meta: self.meta.freeze(), payload }
    }
}

/// Data of an encrypted connection that was received but not decrypted: `bytes[..have]`.
struct Sealed {
    bytes: Box<[u8]>,
    have: usize,
}

/// A receive operation, and the state of the stream between two of them.
pub(super) struct ReceiveOp {
    pub conn: ConnId,
    staging: Vec<u8>,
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
    iovecs: [libc::iovec; 3],
    message: libc::msghdr,
}

impl ReceiveOp {
    pub fn new(conn: ConnId) -> Self {
        ReceiveOp {
            conn,
            staging: vec![0; STAGING_BYTES],
            width_bytes: STAGING_BYTES,
            have: 0,
            partial: None,
            sealed: None,
            fresh: true,
            polls_first: false,
            iovecs: [NO_PART; 3],
            message: empty_message(),
        }
    }

    pub fn entry(&mut self, fd: RawFd) -> squeue::Entry {
        let staging = match &self.sealed {
            Some(sealed) => part(&sealed.bytes[sealed.have..]),
            None => part(&self.staging[self.have..self.width_bytes.min(self.staging.len())]),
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
        self.message.msg_iovlen = (parts + 1) as _;
        opcode::RecvMsg::new(types::Fd(fd), &mut self.message).ioprio(flags).build()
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

    /// Handles `count` received bytes, and passes complete frames to `emit`.
    pub fn take(
        &mut self,
        mut count: usize,
        mut shared: Option<&mut SharedFrames>,
        mut framing: impl FnMut(&[u8; HEAD_BYTES]) -> Result<BodyLength, String>,
        mut emit: impl FnMut(RawFrame),
    ) -> Result<(), String> {
        if let Some(p) = &mut self.partial {
            let to_meta = count.min(p.meta.len() - p.meta_have);
            p.meta_have += to_meta;
            count -= to_meta;
            let to_payload = count.min(p.payload.len() - p.payload_have);
            p.payload_have += to_payload;
            count -= to_payload;
        }
        self.have += count;
        let (mut at, mut had_marker) = (0, false);
        loop {
            if let Some(p) = &mut self.partial {
                if !p.is_complete() {
                    break;
                }
                emit(self.partial.take().expect("looked at above").frame());
            }
            let rest = &self.staging[at..self.have];
            let Some(head) = rest.first_chunk::<HEAD_BYTES>() else { break };
            if let Some(shared) = shared.as_mut().filter(|_| head[0] == MARKER_FIRST_BYTE) {
                shared.take(head, &mut framing, &mut emit)?;
                (at, had_marker) = (at + HEAD_BYTES, true);
                continue;
            }
            let mut partial = Partial::new(*head, framing(head)?);
            at += HEAD_BYTES + partial.fill(&rest[HEAD_BYTES..]);
            if !partial.is_complete() && partial.meta_have == partial.meta.len() {
                partial.spliced = Spliced::begin(partial.payload.len(), partial.payload_have);
            }
            self.width_bytes = match partial.spliced {
                Some(_) => NARROW_STAGING_BYTES,
                None if partial.payload.len() < STAGING_BYTES => WIDE_STAGING_BYTES,
                None => STAGING_BYTES,
            };
            self.partial = Some(partial);
        }
        shared.filter(|_| had_marker).into_iter().for_each(SharedFrames::release);
        if self.have == self.staging.len() && self.have < self.width_bytes {
            self.staging.resize(self.width_bytes, 0);
        }
        self.staging.copy_within(at..self.have, 0);
        self.have -= at;
        Ok(())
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
        let mut bytes = vec![0; SEALED_BYTES].into_boxed_slice();
        bytes[..received].copy_from_slice(&self.staging[..received]);
        self.sealed = Some(Sealed { bytes, have: 0 });
    }

    /// Like `take`, for data that `tls` decrypts. Its answers are added to `outgoing`.
    pub fn take_sealed(
        &mut self,
        count: usize,
        tls: &mut Tls,
        outgoing: &mut Vec<u8>,
        mut framing: impl FnMut(&[u8; HEAD_BYTES]) -> Result<BodyLength, String>,
        mut emit: impl FnMut(RawFrame),
    ) -> Result<(), String> {
        let ReceiveOp { staging, have, partial, sealed, .. } = self;
        let sealed = sealed.as_mut().expect("a receive of an encrypted connection");
        sealed.have += count;
        let used = tls.receive(&mut sealed.bytes[..sealed.have], outgoing, |mut plain| {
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
                        partial.insert(Partial::new(*head, framing(head)?))
                    }
                };
                plain = &plain[p.fill(plain)..];
                if let Some(whole) = partial.take_if(|p| p.is_complete()) {
                    emit(whole.frame());
                }
            }
            Ok(())
        })?;
        sealed.bytes.copy_within(used..sealed.have, 0);
        sealed.have -= used;
        if sealed.have == sealed.bytes.len() {
            return Err("TLS: record too long".into());
        }
        Ok(())
    }
}
