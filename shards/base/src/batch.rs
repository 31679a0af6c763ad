//! Collects the small messages for one connection into a *batch*: one frame whose metadata has an entry for each message,
//! and whose payload is theirs in a row. The wire crate defines the bytes, and both drivers collect with this type.

use crate::buf::{Buf, BufMut};
use crate::node::{HEAD_BYTES, RawFrame};

/// Bytes of the fixed part of an entry.
pub const ENTRY_HEAD_BYTES: usize = 48;
/// The receiver begins no request before it has the whole batch. So much takes 100 us at 10 Gb/s.
pub const MAX_PAYLOAD_BYTES: usize = 128 << 10;
pub const MAX_META_BYTES: usize = 16 << 10;

/// Makes the header of a batch from its metadata and the length of its payload.
pub type BatchHead = fn(meta: &[u8], payload_bytes: usize) -> [u8; HEAD_BYTES];

/// A message for [`crate::Io::send_in_batch`].
pub struct Entry<'a> {
    pub head: [u8; ENTRY_HEAD_BYTES],
    pub meta: &'a [u8],
    pub payload: &'a Buf,
    pub batch_head: BatchHead,
}

impl Entry<'_> {
    /// What it adds to a batch.
    #[inline]
    pub fn bytes(&self) -> usize {
        ENTRY_HEAD_BYTES + self.meta.len() + self.payload.len()
    }
}

#[derive(Default)]
pub struct Batch {
    /// `None` while the batch is empty.
    head: Option<BatchHead>,
    meta: Vec<u8>,
    /// Neighbours in memory are joined, so a batch that is passed on has the one buffer in which it came.
    payloads: Vec<Buf>,
    payload_bytes: usize,
}

impl Batch {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.head.is_none()
    }

    /// Whether it has begun, and the entry fits.
    #[inline]
    pub fn continues_with(&self, entry: &Entry) -> bool {
        !self.is_empty()
            && self.payload_bytes + entry.payload.len() <= MAX_PAYLOAD_BYTES
            && self.meta.len() + ENTRY_HEAD_BYTES + entry.meta.len() <= MAX_META_BYTES
    }

    #[inline]
    pub fn push(&mut self, entry: &Entry) {
        self.head = Some(entry.batch_head);
        self.meta.extend_from_slice(&entry.head);
        if !entry.meta.is_empty() {
            self.meta.extend_from_slice(entry.meta);
        }
        if !entry.payload.is_empty() {
            self.payload_bytes += entry.payload.len();
            if !self.payloads.last_mut().is_some_and(|last| last.try_append(entry.payload)) {
                self.payloads.push(entry.payload.clone());
            }
        }
    }

    /// Empties a batch that has begun, and gives `take` the header, the metadata and the parts of the payload.
    #[inline]
    pub fn end<T>(&mut self, take: impl FnOnce([u8; HEAD_BYTES], &[u8], std::vec::Drain<Buf>) -> T) -> T {
        let head = self.head.take().expect("the batch has begun");
        let head = head(&self.meta, std::mem::take(&mut self.payload_bytes));
        let taken = take(head, &self.meta, self.payloads.drain(..));
        self.meta.clear();
        taken
    }

    /// Like [`Batch::end`], as the receiver gets it.
    pub fn end_as_frame(&mut self) -> RawFrame {
        let mut payload = BufMut::scratch(self.payload_bytes);
        self.end(|head, meta, parts| {
            let mut rest = &mut payload[..];
            for part in parts {
                rest.split_off_mut(..part.len()).expect("the parts were counted").copy_from_slice(&part);
            }
            RawFrame { head, meta: Buf::metadata(meta), payload: payload.freeze() }
        })
    }
}
