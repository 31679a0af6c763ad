//! Writes that need not be durable yet: small consecutive ones are gathered and written as one, large ones are written
//! while the program goes on.
//!
//! A program that writes through the kernel's cache is answered as soon as its bytes are here. They are written when
//! there are many ([`MOST_BYTES`]), when the next write does not follow them, after [`LONGEST_WAIT`], and before
//! anything that depends on them: `fsync`, `close`, a read, a change of the size, a direct write.
//!
//! Invariants:
//! - gathered bytes, and those being written, are covered by the file's write lease; when they are written their blocks
//!   are locked ([`super::locks`]), so later changes and reads of these blocks come after them;
//! - their chunks exist: a program that finds no space for a new chunk learns it from its write;
//! - the size that programs see includes them; a file grows by gathered bytes only over a clean tail;
//! - at most [`MOST_WAITING_BYTES`] wait in all, and [`MOST_BEHIND`] writes to a file: beyond that, programs wait for
//!   their own writes;
//! - nothing is gathered while the file may shrink, or is cloned;
//! - once a write has failed, every `fsync` and `close` of the file fails until its last `close`, and nothing is gathered.

use super::io::Durable;
use super::{File, LANE_WRITES, Pages};
use crate::core::{ClientCore, Then};
use crate::error::{ClientError, Result};
use shards::{Buf, BufMut, Io, Timestamp};
use std::ops::Range;
use std::time::Duration;
use wire::FileId;
use wire::mds_api::LeaseMode;

/// Most bytes written as one.
const MOST_BYTES: usize = 1 << 20;
const LONGEST_WAIT: Duration = Duration::from_millis(500);
const MOST_WAITING_BYTES: usize = 64 << 20;
/// Every write is compared with all others to the file ([`super::locks`]).
const MOST_BEHIND: usize = 1024;

/// Consecutive bytes that have not been written yet.
pub(in crate::core) struct Gathered {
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
        let follows = offset == self.end() && had + data.len() <= MOST_BYTES;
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

impl ClientCore {
    /// A write that a program does not need to be durable before its next `fsync` or `close`.
    pub(in crate::core) fn write_soon(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        offset: u64,
        data: Buf,
        then: Then<()>,
    ) {
        if let Some(f) = self.files.get_mut(&file) {
            f.recall_lanes(); // They would read past what is acknowledged here and not yet written.
        }
        let Some(end) = self.may_gather(file, offset, data.len()) else {
            let written: Then<()> = Box::new(move |core, io, written| {
                core.keep_unsynced(file); // Its size is not durable.
                then(core, io, written);
            });
            return self.write(io, file, offset, data, Durable::Data, written);
        };
        let added = self
            .files
            .get_mut(&file)
            .and_then(|f| f.gathered.as_mut())
            .and_then(|gathered| gathered.add(offset, &data));
        if added.is_none() {
            self.write_gathered(io, file);
        }
        self.stats.writes += 1;
        self.stats.write_bytes += data.len() as u64;
        let Some(f) = self.files.get_mut(&file) else {
            return then(self, io, Err(ClientError::Closed("the file is not open")));
        };
        f.recall_lanes(); // What ended in `write_gathered` may have brought a lane a permit.
        f.grown_to(end, io.now(), io.wall_ms());
        match added {
            Some(grown) => {
                self.waiting_bytes += grown;
                if f.gathered.as_ref().is_some_and(|g| g.bytes.len() >= MOST_BYTES) {
                    self.write_gathered(io, file);
                }
            }
            None if data.len() >= MOST_BYTES => self.write_behind(io, file, offset, data),
            None => {
                self.waiting_bytes += data.len();
                let (expected, since) = (f.last_gathered, io.now());
                f.gathered = Some(Gathered { start: offset, bytes: data, expected, since });
            }
        }
        self.keep_unsynced(file);
        then(self, io, Ok(()));
    }

    /// The end of the write if it may be answered before it is durable.
    fn may_gather(&mut self, file: FileId, offset: u64, len: usize) -> Option<u64> {
        let end = offset.checked_add(len as u64)?;
        self.check_change(file, end).ok()?;
        let f = self.files.get(&file)?;
        let is_held = f.lease.is_some_and(|(_, mode)| mode == LeaseMode::Write);
        let may = len > 0
            && is_held
            && f.write_failed.is_none()
            && f.behind < MOST_BEHIND
            && (end <= f.size || f.tail_clean)
            && [offset, end - 1].iter().all(|at| f.has_chunk((*at / f.chunk_bytes()) as u32))
            && self.waiting_bytes + len <= MOST_WAITING_BYTES
            && !f.locks.reach_end();
        may.then_some(end)
    }

    /// Writes what was gathered for a file. From now on this is a change in progress: whoever locks its blocks, or
    /// waits for changes, comes after it.
    pub(in crate::core) fn write_gathered(&mut self, io: &mut dyn Io, file: FileId) {
        let Some(f) = self.files.get_mut(&file) else { return };
        let Some(gathered) = f.gathered.take() else { return };
        f.last_gathered = gathered.bytes.len();
        self.waiting_bytes -= gathered.bytes.len();
        self.write_behind(io, file, gathered.start, gathered.bytes);
    }

    fn write_behind(&mut self, io: &mut dyn Io, file: FileId, offset: u64, data: Buf) {
        let len = data.len();
        self.waiting_bytes += len;
        if let Some(f) = self.files.get_mut(&file) {
            f.behind += 1;
        }
        let done: Then<()> = Box::new(move |core, _, result| {
            core.waiting_bytes -= len;
            let Some(f) = core.files.get_mut(&file) else { return };
            f.behind -= 1;
            if let Err(error) = result {
                tracing::error!(%file, offset, len, %error, "write_failed");
                f.write_failed.get_or_insert(error);
                f.pages = Pages::PassedBy;
            }
        });
        self.write_noted(io, file, offset, data, done);
    }

    /// Runs `then` as soon as a read of `range` sees everything that was written before.
    pub(in crate::core) fn behind_writes(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        op: u64,
        range: Range<u64>,
        then: Then<()>,
    ) {
        let overlaps = |g: &Gathered| g.start < range.end && range.start < g.end();
        if self.files.get(&file).and_then(|f| f.gathered.as_ref()).is_some_and(overlaps) {
            self.write_gathered(io, file);
        }
        if self.files.get(&file).is_none_or(|f| f.behind == 0) && !self.has_orphans(file) {
            return then(self, io, Ok(()));
        }
        let blocks = range.start / shards::BLOCK_BYTES as u64..range.end.div_ceil(shards::BLOCK_BYTES as u64);
        let unlock: Then<()> = Box::new(move |core, io, locked: Result<()>| {
            core.unlock(io, file, op);
            then(core, io, locked);
        });
        self.lock(io, file, op, blocks, unlock);
    }

    /// Whether acknowledged bytes of the file are not durable yet.
    pub(in crate::core) fn has_written_behind(&self, file: FileId) -> bool {
        self.files.get(&file).is_some_and(|f| f.gathered.is_some() || f.behind > 0)
    }

    /// Whether writes of killed programs may be under way. Who recovers the file must not find the old bytes first, and
    /// the new ones later. That is so within the file only: what makes it longer is seen when it is written, and `sync`
    /// waits for that. `stat` does not, as a write may hang for hours.
    pub(in crate::core) fn has_orphans(&self, file: FileId) -> bool {
        let oldest = |f: &File| f.changes.range(LANE_WRITES + 1..).next().copied();
        let may_be =
            |f: &File| f.lending.has_orphans() || oldest(f).is_some_and(|oldest| oldest <= f.orphans_until);
        self.files.get(&file).is_some_and(may_be)
    }

    /// Writes what has waited long enough.
    pub(in crate::core) fn gather_tick(&mut self, io: &mut dyn Io) {
        let now = io.now();
        let is_due = |g: &Gathered| now.since(g.since) >= LONGEST_WAIT;
        let due: Vec<FileId> = self
            .files
            .iter()
            .filter(|(_, f)| f.gathered.as_ref().is_some_and(is_due))
            .map(|(file, _)| *file)
            .collect();
        for file in due {
            self.write_gathered(io, file);
        }
    }

    /// The lease is lost: what was gathered can't be written any more.
    pub(in crate::core) fn drop_gathered(&mut self, file: FileId) {
        if let Some(gathered) = self.files.get_mut(&file).and_then(|f| f.gathered.take()) {
            self.waiting_bytes -= gathered.bytes.len();
            tracing::error!(%file, bytes = gathered.bytes.len(), "writes_lost_with_lease");
        }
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
        assert_eq!(g.add(115, &vec![6; MOST_BYTES]), None, "more than one write takes");
        assert_eq!(g.start..g.end(), 100..115);
    }

    #[test]
    fn a_file_that_is_written_in_a_row_needs_one_buffer_for_many_writes() {
        let mut g = Gathered {
            start: 0,
            bytes: Buf::from_slice(&[0; 10]),
            expected: MOST_BYTES,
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
