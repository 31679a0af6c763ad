//! The bytes of a generation: records, each a length (u32), so many bytes, and zeros up to the end of a block.
//!
//! The first record is rkyv of an [`Envelope`]. Each other one is a random nonce and the encrypted rkyv of a [`Segment`],
//! whose tag also covers the cluster's identity and the record's offset.

use super::keys::{Envelope, Key, NONCE_BYTES};
use rkyv::{Archive, Deserialize, Serialize};
use shards::BLOCK_BYTES;
use wire::{ClusterId, decode, encode};

/// A segment has at most one log entry beyond its usual size, and an entry fits into a frame.
const MAX_RECORD_BYTES: usize = 16 << 20;

/// The log begins at once, so that a long snapshot does not keep entries in the master's memory.
#[derive(Clone, PartialEq, Debug, Default, Archive, Serialize, Deserialize)]
pub(super) struct Segment {
    /// The next bytes of a snapshot file ([`crate::raft::snapshot`]).
    pub snapshot: Vec<u8>,
    pub ends_snapshot: bool,
    /// Commands, of which raft's own are empty.
    pub entries: Vec<Vec<u8>>,
    /// The last entry of the generation so far.
    pub last_index: u64,
    pub last_term: u64,
    /// By the master's clock.
    pub time_ms: u64,
}

fn record(parts: &[&[u8]]) -> Vec<u8> {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    assert!(length <= MAX_RECORD_BYTES, "a record of {length} bytes");
    let mut bytes = (length as u32).to_le_bytes().to_vec();
    parts.iter().for_each(|part| bytes.extend_from_slice(part));
    bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES), 0);
    bytes
}

fn context(history: ClusterId, offset: u64) -> Vec<u8> {
    [&history.0[..], &offset.to_le_bytes()].concat()
}

impl Envelope {
    pub fn to_record(&self) -> Vec<u8> {
        record(&[&encode!(self)])
    }

    pub fn from_record(body: &[u8]) -> Option<Envelope> {
        decode!(Envelope, body).ok()
    }
}

impl Segment {
    /// The nonce must be random: after a change of masters, two may have sealed a record for the same offset.
    pub fn to_record(&self, key: &Key, history: ClusterId, offset: u64, nonce: [u8; NONCE_BYTES]) -> Vec<u8> {
        let mut sealed = encode!(self).into_vec();
        key.seal(nonce, &context(history, offset), &mut sealed);
        record(&[&nonce, &sealed])
    }

    pub fn from_record(body: &mut [u8], key: &Key, history: ClusterId, offset: u64) -> Option<Segment> {
        let (nonce, sealed) = body.split_first_chunk_mut()?;
        decode!(Segment, key.open(*nonce, &context(history, offset), sealed)?).ok()
    }
}

/// Splits bytes that arrive in pieces of any size into records.
#[derive(Default)]
pub(super) struct Records {
    pending: Vec<u8>,
    /// How much of `pending` was returned, and the offset of the rest.
    taken: usize,
    offset: u64,
}

/// The length of the record at this offset is impossible.
pub(super) struct BadLength(pub u64);

impl Records {
    pub fn push(&mut self, bytes: &[u8]) {
        self.pending.drain(..std::mem::take(&mut self.taken));
        self.pending.extend_from_slice(bytes);
    }

    /// The end of the last record that was returned.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// The next record that is complete, with its offset.
    pub fn next(&mut self) -> Result<Option<(u64, &mut [u8])>, BadLength> {
        let (rest, offset) = (&mut self.pending[self.taken..], self.offset);
        let Some(length) = rest.first_chunk().map(|field| u32::from_le_bytes(*field) as usize) else {
            return Ok(None);
        };
        if length > MAX_RECORD_BYTES {
            return Err(BadLength(offset));
        }
        let padded = (size_of::<u32>() + length).next_multiple_of(BLOCK_BYTES);
        if rest.len() < padded {
            return Ok(None);
        }
        self.taken += padded;
        self.offset += padded as u64;
        Ok(Some((offset, &mut rest[size_of::<u32>()..][..length])))
    }
}
