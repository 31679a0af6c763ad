//! Writes that need not be durable yet: small consecutive ones are gathered and written as one, large ones are written
//! while the program goes on.
//!
//! A program that writes through the kernel's cache is answered as soon as its bytes are here. They are written when
//! there are many ([`MAX_GATHERED_BYTES`]), when the next write does not follow them, after [`LONGEST_WAIT`], and before
//! anything that depends on them: `fsync`, `close`, a read, a change of the size, a direct write.
//!
//! Invariants:
//! - gathered bytes, and those being written, are covered by the file's write lease; when they are written their blocks
//!   are locked ([`super::locks`]), so later changes and reads of these blocks come after them;
//! - their chunks exist: a program that finds no space for a new chunk learns it from its write;
//! - the size that programs see includes them; a file grows by gathered bytes only over a clean tail;
//! - at most [`super::table::MAX_BUFFERED_BYTES`] wait in all, and [`MAX_IN_FLIGHT`] writes to a file: beyond that, programs wait for
//!   their own writes;
//! - nothing is gathered while the file may shrink, or is cloned;
//! - once a write has failed, every `fsync` and `close` of the file fails until its last `close`, and nothing is gathered.

use crate::error::{ClientError, Result};
use shards::{Buf, BufMut, Timestamp};
use std::ops::Range;
use std::time::Duration;

/// Most bytes written as one.
const MAX_GATHERED_BYTES: usize = 1 << 20;
const LONGEST_WAIT: Duration = Duration::from_millis(500);
/// Every write is compared with all others to the file ([`super::locks`]).
const MAX_IN_FLIGHT: usize = 1024;

#[derive(Default)]
pub struct Writeback {
    gathered: Option<Gathered>,
    /// How many bytes were last gathered before they were sent.
    last_gathered: usize,
    /// Acknowledged writes in progress.
    in_flight: usize,
    /// Why an acknowledged write has failed.
    failure: Option<ClientError>,
}

impl Writeback {
    /// Whether all acknowledged bytes are durable, or have failed.
    pub fn is_empty(&self) -> bool {
        self.gathered.is_none() && self.in_flight == 0
    }

    pub fn has_in_flight(&self) -> bool {
        self.in_flight > 0
    }

    pub fn takes_more(&self) -> bool {
        self.failure.is_none() && self.in_flight < MAX_IN_FLIGHT
    }

    /// Adds bytes to those that are gathered, and returns by how many these grow. `None`: they don't belong together.
    pub fn extend(&mut self, offset: u64, data: &[u8]) -> Option<usize> {
        self.gathered.as_mut()?.add(offset, data)
    }

    pub fn begin_gathering(&mut self, start: u64, bytes: Buf, now: Timestamp) {
        assert!(self.gathered.is_none(), "gathered bytes are written before others are gathered");
        self.gathered = Some(Gathered { start, bytes, expected: self.last_gathered, since: now });
    }

    pub fn is_due(&self, now: Timestamp) -> bool {
        self.gathered.as_ref().is_some_and(|g| now.since(g.since) >= LONGEST_WAIT)
    }

    pub fn is_full(&self) -> bool {
        self.gathered.as_ref().is_some_and(|g| g.bytes.len() >= MAX_GATHERED_BYTES)
    }

    pub fn overlaps(&self, bytes: &Range<u64>) -> bool {
        self.gathered.as_ref().is_some_and(|g| g.start < bytes.end && bytes.start < g.end())
    }

    /// The gathered bytes and their offset. Unless the file is lost, [`Writeback::write_began`] must follow.
    pub fn take(&mut self) -> Option<(u64, Buf)> {
        let Gathered { start, bytes, .. } = self.gathered.take()?;
        self.last_gathered = bytes.len();
        Some((start, bytes))
    }

    pub fn write_began(&mut self) {
        self.in_flight += 1;
    }

    pub fn write_ended(&mut self, result: Result<()>) {
        self.in_flight = self.in_flight.checked_sub(1).expect("a write ends once");
        result.unwrap_or_else(|why| self.fail(why));
    }

    pub fn fail(&mut self, why: ClientError) {
        self.failure.get_or_insert(why);
    }

    pub fn failure(&self) -> Option<&ClientError> {
        self.failure.as_ref()
    }

    pub fn check(&self) -> Result<()> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// The same, for the last time.
    pub fn take_failure(&mut self) -> Result<()> {
        self.failure.take().map_or(Ok(()), Err)
    }
}

/// Consecutive bytes that have not been written yet.
struct Gathered {
    start: u64,
    bytes: Buf,
    /// How many there may be in the end: as many as the last time.
    expected: usize,
    since: Timestamp,
}

impl Gathered {
    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    /// Adds bytes that follow or lie within, and returns by how many it grows. `None` if they do neither.
    fn add(&mut self, offset: u64, data: &[u8]) -> Option<usize> {
        let (had, end) = (self.bytes.len(), offset + data.len() as u64);
        let follows = offset == self.end() && had + data.len() <= MAX_GATHERED_BYTES;
        let lies_within = self.start <= offset && end <= self.end();
        if !follows && !lies_within {
            return None;
        }
        let at = (offset - self.start) as usize;
        let len = had.max(at + data.len());
        let mut bytes = self.take_writable(len);
        bytes[at..at + data.len()].copy_from_slice(data);
        self.bytes = bytes.freeze();
        Some(len - had)
    }

    /// Takes the bytes out, in a buffer of this length: their own, unless it is too short or has other views.
    fn take_writable(&mut self, len: usize) -> BufMut {
        let old = match std::mem::take(&mut self.bytes).try_into_mut() {
            Ok(mut own) if own.capacity() >= len => {
                own.set_len(len);
                return own;
            }
            Ok(own) => own.freeze(),
            Err(shared) => shared,
        };
        let mut larger = BufMut::scratch(len.max(self.expected).next_power_of_two());
        larger.set_len(len);
        larger[..old.len()].copy_from_slice(&old);
        larger
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_that_follow_or_lie_within_are_gathered() {
        // A view of a larger buffer, like a long write.
        let whole = Buf::from_slice(&[1; 20]);
        let mut g = Gathered { start: 100, bytes: whole.slice(5..15), expected: 0, since: Timestamp(0) };
        let grown = [g.add(110, &[2; 5]), g.add(104, &[3; 2]), g.add(114, &[4])];
        assert_eq!(grown, [Some(5), Some(0), Some(0)]);
        assert_eq!(*g.bytes, [1, 1, 1, 1, 3, 3, 1, 1, 1, 1, 2, 2, 2, 2, 4]);
        assert_eq!(*whole, [1; 20], "others may still read this");
        for (offset, len) in [(116, 1), (99, 1), (114, 2), (90, 50)] {
            assert_eq!(g.add(offset, &vec![5; len]), None, "{len} at {offset}");
        }
        assert_eq!(g.add(115, &vec![6; MAX_GATHERED_BYTES]), None, "more than one write takes");
        assert_eq!(g.start..g.end(), 100..115);
    }

    #[test]
    fn a_file_that_is_written_in_a_row_needs_one_buffer_for_many_writes() {
        let mut g = Gathered {
            start: 0,
            bytes: Buf::from_slice(&[0; 10]),
            expected: MAX_GATHERED_BYTES,
            since: Timestamp(0),
        };
        let mut places = Vec::new();
        while g.add(g.end(), &[1; 10_000]).is_some() {
            places.push(g.bytes.as_ptr());
        }
        places.dedup();
        assert_eq!((places.len(), g.bytes.len()), (1, 10 + 1_040_000));
    }
}
