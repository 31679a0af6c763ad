//! The frame [`Kind::Batch`]: small messages of the data path under one header. Each keeps its own meaning and status.
//!
//! The metadata is a row of entries, each followed by its message's metadata. The payload has theirs in the same order.
//!
//! | bytes | field, as in a [frame](crate::frame) |
//! |---|---|
//! | 0..2, 2..4, 4..6 | kind, flags, status |
//! | 6..8 | meta_len |
//! | 8..16, 16..24 | request, chunk |
//! | 24..28, 28..32, 32..36 | epoch, offset, length |
//! | 36..40 | payload_len, in whole blocks |
//! | 40..48 | trace |
//!
//! Invariant: a batch yields only messages that could have come as frames of their own, so no check can be evaded by it.

use crate::{BLOCK_BYTES, ChunkId, Epoch, Frame, FrameError, Head, Kind, Status, TraceId};
use base::batch::{self, Batch, ENTRY_HEAD_BYTES, Entry};
use base::fields::{u16_at, u32_at, u64_at};
use base::{Buf, ConnId, HEAD_BYTES, Io, RawFrame};

/// A larger message gains little from a shared header, and would delay the others.
const MAX_PAYLOAD_BYTES: usize = 16 << 10;
const MAX_META_BYTES: usize = 1 << 10;

/// The kinds that a batch may have. A table, because every request of the data path is looked up five times.
const KINDS: [Option<Kind>; Kind::Stored as usize + 1] = {
    use Kind::*;
    let (mut table, mut kinds) = ([None; _], [Write, WriteDone, Read, ReadDone, Forward, Stored].as_slice());
    while let [kind, rest @ ..] = kinds {
        (table[*kind as usize], kinds) = (Some(*kind), rest);
    }
    table
};

#[inline(always)]
fn kind_of(number: u16) -> Option<Kind> {
    *KINDS.get(usize::from(number))?
}

/// Sends a message in a batch if it suits one and the peer `takes_batches`, and else as a frame of its own.
#[inline(always)]
pub fn send(io: &mut dyn Io, conn: ConnId, frame: Frame, takes_batches: bool) {
    let Frame { head, meta, payload } = &frame;
    let suits = kind_of(head.kind as u16).is_some()
        && meta.len() <= MAX_META_BYTES
        && payload.len() <= MAX_PAYLOAD_BYTES
        && payload.len() % BLOCK_BYTES == 0;
    match takes_batches && suits {
        true => io.send_in_batch(conn, &entry(&frame)),
        false => send_alone(io, conn, frame),
    }
}

#[inline(never)]
fn send_alone(io: &mut dyn Io, conn: ConnId, frame: Frame) {
    io.send(conn, frame.into_raw());
}

#[inline(always)]
fn entry(Frame { head: h, meta, payload }: &Frame) -> Entry<'_> {
    let mut head = [0; ENTRY_HEAD_BYTES];
    head[0..2].copy_from_slice(&(h.kind as u16).to_le_bytes());
    head[2..4].copy_from_slice(&h.flags.to_le_bytes());
    head[4..6].copy_from_slice(&(h.status as u16).to_le_bytes());
    head[6..8].copy_from_slice(&(meta.len() as u16).to_le_bytes());
    head[8..16].copy_from_slice(&h.request.to_le_bytes());
    head[16..24].copy_from_slice(&h.chunk.0.to_le_bytes());
    head[24..28].copy_from_slice(&h.epoch.0.to_le_bytes());
    head[28..32].copy_from_slice(&h.offset_bytes.to_le_bytes());
    head[32..36].copy_from_slice(&h.length_bytes.to_le_bytes());
    head[36..40].copy_from_slice(&(payload.len() as u32).to_le_bytes());
    head[40..48].copy_from_slice(&h.trace.0.to_le_bytes());
    Entry { head, meta, payload, batch_head }
}

fn batch_head(meta: &[u8], payload_bytes: usize) -> [u8; HEAD_BYTES] {
    Head::new(Kind::Batch, 0).encode(meta, payload_bytes)
}

/// The messages of a received batch, which share its buffers.
pub struct Messages<'a> {
    batch: &'a Frame,
    meta_at: usize,
    payload_at: usize,
}

/// Checks all entries of a [`Kind::Batch`] first, so that nothing of a malformed one is carried out.
#[inline]
pub fn messages(batch: &Frame) -> Result<Messages<'_>, FrameError> {
    // A batch is handled in one event, and each of its messages keeps all of it alive.
    if batch.meta.len() > batch::MAX_META_BYTES || batch.payload.len() > batch::MAX_PAYLOAD_BYTES {
        return Err(FrameError::Lengths);
    }
    let (mut rest, mut payload_bytes) = (&batch.meta[..], 0);
    loop {
        let (head, behind) = rest.split_first_chunk::<ENTRY_HEAD_BYTES>().ok_or(FrameError::Lengths)?;
        kind_of(u16_at(head, 0)).ok_or(FrameError::Kind(u16_at(head, 0)))?;
        Status::from_repr(u16_at(head, 4)).ok_or(FrameError::Status(u16_at(head, 4)))?;
        rest = behind.get(usize::from(u16_at(head, 6))..).ok_or(FrameError::Lengths)?;
        payload_bytes += u32_at(head, 36) as usize;
        if payload_bytes % BLOCK_BYTES != 0 || rest.is_empty() && payload_bytes != batch.payload.len() {
            return Err(FrameError::Lengths);
        }
        if rest.is_empty() {
            return Ok(Messages { batch, meta_at: 0, payload_at: 0 });
        }
    }
}

impl Iterator for Messages<'_> {
    type Item = Frame;

    #[inline(always)]
    fn next(&mut self) -> Option<Frame> {
        let Frame { meta, payload, .. } = self.batch;
        let entry = meta[self.meta_at..].first_chunk::<ENTRY_HEAD_BYTES>()?;
        let head = Head {
            kind: kind_of(u16_at(entry, 0)).expect("the entries were checked"),
            flags: u16_at(entry, 2),
            status: Status::from_repr(u16_at(entry, 4)).expect("the entries were checked"),
            request: u64_at(entry, 8),
            chunk: ChunkId(u64_at(entry, 16)),
            epoch: Epoch(u32_at(entry, 24)),
            offset_bytes: u32_at(entry, 28),
            length_bytes: u32_at(entry, 32),
            trace: TraceId(u64_at(entry, 40)),
        };
        self.meta_at += ENTRY_HEAD_BYTES;
        let meta = take(meta, &mut self.meta_at, u16_at(entry, 6).into());
        Some(Frame { head, meta, payload: take(payload, &mut self.payload_at, u32_at(entry, 36) as usize) })
    }
}

#[inline(always)]
fn take(from: &Buf, at: &mut usize, bytes: usize) -> Buf {
    *at += bytes;
    if bytes == 0 { Buf::empty() } else { from.slice(*at - bytes..*at) }
}

/// For tests of receivers: a batch of these messages, whether they suit one or not.
pub fn packed(messages: &[Frame]) -> RawFrame {
    let mut batch = Batch::default();
    messages.iter().for_each(|frame| batch.push(&entry(frame)));
    batch.end_as_frame()
}

/// For observers: the messages of a batch, or any other frame by itself.
pub fn unpacked(frame: Frame) -> Result<Vec<Frame>, FrameError> {
    if frame.head.kind == Kind::Batch { Ok(messages(&frame)?.collect()) } else { Ok(vec![frame]) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    fn any_message() -> impl Strategy<Value = Frame> {
        let kinds = proptest::sample::select(Vec::from_iter(KINDS.into_iter().flatten()));
        let statuses = proptest::sample::select(Vec::from_iter((0..100).filter_map(Status::from_repr)));
        let fields = any::<(u16, u64, u64, u32, u32, u32, u64)>();
        (kinds, statuses, fields, proptest::collection::vec(any::<u8>(), 0..80), 0..3usize).prop_map(
            |(
                kind,
                status,
                (flags, request, chunk, epoch, offset_bytes, length_bytes, trace),
                meta,
                blocks,
            )| {
                let (chunk, epoch, trace) = (ChunkId(chunk), Epoch(epoch), TraceId(trace));
                let head =
                    Head { kind, flags, status, request, chunk, epoch, offset_bytes, length_bytes, trace };
                Frame::new(head, &meta, Buf::from_slice(&vec![request as u8; blocks * BLOCK_BYTES]))
            },
        )
    }

    fn batch_of(sent: &[Frame]) -> Frame {
        let raw = packed(sent);
        assert_eq!(crate::framing(&raw.head).unwrap().payload_bytes, raw.payload.len());
        Frame::decode(raw).unwrap()
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_batch_yields_its_messages(sent in proptest::collection::vec(any_message(), 1..12)) {
            prop_assert_eq!(unpacked(batch_of(&sent)).unwrap(), sent);
        }

        #[test]
        fn a_changed_batch_is_refused_or_accounts_for_all_its_bytes(
            sent in proptest::collection::vec(any_message(), 1..5),
            (at, byte, cut) in any::<(prop::sample::Index, u8, bool)>(),
        ) {
            let batch = batch_of(&sent);
            let (mut meta, at) = (batch.meta.to_vec(), at.index(batch.meta.len()));
            if cut { meta.truncate(at) } else { meta[at] = byte }
            if let Ok(got) = unpacked(Frame::new(batch.head, &meta, batch.payload.clone())) {
                let again = batch_of(&got);
                prop_assert_eq!((&again.meta[..], again.payload), (&meta[..], batch.payload));
            }
        }
    }

    #[test]
    fn a_batch_has_neither_batches_nor_other_kinds_and_is_never_empty() {
        for kind in [Kind::Batch, Kind::Hello, Kind::Repair] {
            let batch = batch_of(&[Frame::bare(Head::new(Kind::Read, 1)), Frame::bare(Head::new(kind, 2))]);
            assert_eq!(unpacked(batch), Err(FrameError::Kind(kind as u16)));
        }
        assert_eq!(unpacked(Frame::bare(Head::new(Kind::Batch, 0))), Err(FrameError::Lengths));
    }

    #[test]
    fn a_batch_is_no_larger_than_a_sender_makes_it() {
        let read = Frame::bare(Head::new(Kind::Read, 1));
        let write = Frame::new(Head::new(Kind::Write, 1), &[], Buf::from_slice(&[1; BLOCK_BYTES]));
        for (message, most) in [(read, 341), (write, 32)] {
            let count = |sent| unpacked(batch_of(&vec![message.clone(); sent])).map(|got| got.len());
            assert_eq!([most, most + 1].map(count), [Ok(most), Err(FrameError::Lengths)]);
        }
    }

    #[test]
    fn a_batch_that_is_passed_on_is_one_buffer() {
        let write = |n| Frame::new(Head::new(Kind::Write, n), &[], Buf::from_slice(&[n as u8; BLOCK_BYTES]));
        let received = batch_of(&[write(1), write(2), write(3)]);
        let mut onward = Batch::default();
        messages(&received).unwrap().for_each(|frame| onward.push(&entry(&frame)));
        let parts = onward.end(|_, _, parts| Vec::from_iter(parts.map(|part| part.as_ptr_range())));
        assert_eq!(parts, [received.payload.as_ptr_range()]);
    }
}
