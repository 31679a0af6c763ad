//! Reads a journal back, from the superblock's start of replay to the first incomplete batch.

use super::format::{BadSuperblock, BatchHeader, JournalError, Place, RING_START, Superblock};
use super::{Outcome, PayloadCheck, Position, Verify};
use base::mutant::{Mutant, on};
use base::{BLOCK_BYTES, Buf, BufMut};
use std::collections::VecDeque;
use std::io;

const WINDOW_BYTES: usize = 1 << 20;
/// How far behind the end to search for batches that prove it wrong. Batches in flight together are close by.
const SCAN_BYTES: u64 = 64 << 20;

enum Stage {
    Superblocks,
    /// Reading what should be the next batch. `lap_start`: it was looked for at the start of the ring.
    Batch {
        at: u64,
        lap_start: bool,
    },
    /// The end was found; searching behind it. `at` is a place in the ring.
    Scan {
        at: u64,
        left: u64,
    },
    Done,
}

pub(super) struct Replay {
    path: String,
    file_bytes: u64,
    verify: Verify,
    stage: Stage,
    /// Offset and length of the part that the stage needs.
    window: (u64, usize),
    rescue: Option<Rescue>,
    pub superblock: Option<Superblock>,
    /// Of the replayed batches, and of the next one. At the end, appending continues there.
    pub places: VecDeque<Place>,
    pub next: Place,
    /// Blocks of the window that can't be read.
    unreadable: Vec<u64>,
    /// The first of them where the next batch should be.
    pub unreadable_end: Option<u64>,
    /// Why the batch at the end was rejected, for the error message.
    end_found: String,
}

type Read = Option<(u64, usize)>;

/// Reads a window block by block, after the disk could not read all of it at once. Unreadable blocks become zeros, and
/// so count as damaged, but only if the disk can read something else: a disk that is absent for a while must not cause
/// any loss.
struct Rescue {
    offset: u64,
    data: BufMut,
    done: usize,
    attempt: Attempt,
    unreadable: Vec<u64>,
}

/// Attempts to read something that the disk may have lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Attempt {
    First,
    /// After an error, read another place to find out whether the disk works at all.
    Elsewhere,
    Last,
}

impl Rescue {
    fn new((offset, len): (u64, usize)) -> Rescue {
        let (data, unreadable) = (BufMut::zeroed(len), Vec::new());
        Rescue { offset, data, done: 0, attempt: Attempt::First, unreadable }
    }

    /// Takes the result of the last read. The error of the whole window counts as one of its first block.
    fn take(&mut self, read: io::Result<Buf>) -> io::Result<()> {
        self.attempt = match (self.attempt, read) {
            (Attempt::First, Err(_)) => Attempt::Elsewhere,
            (Attempt::Elsewhere, read) => read.map(|_| Attempt::Last)?,
            (_, read) => {
                match read {
                    Ok(block) => self.data[self.done..][..BLOCK_BYTES].copy_from_slice(&block),
                    Err(_) => self.unreadable.push(self.offset + self.done as u64),
                }
                self.done += BLOCK_BYTES;
                Attempt::First
            }
        };
        Ok(())
    }

    fn next(&self) -> Read {
        let at = match self.attempt {
            Attempt::Elsewhere if self.offset == 0 => RING_START,
            Attempt::Elsewhere => 0,
            _ => self.offset + self.done as u64,
        };
        (self.done < self.data.len()).then_some((at, BLOCK_BYTES))
    }
}

impl Replay {
    pub fn new(path: &str, file_bytes: u64, verify: Verify) -> Replay {
        Replay {
            path: path.into(),
            file_bytes,
            verify,
            stage: Stage::Superblocks,
            window: (0, RING_START as usize),
            rescue: None,
            superblock: None,
            places: VecDeque::new(),
            next: Place::default(),
            unreadable: Vec::new(),
            unreadable_end: None,
            end_found: String::new(),
        }
    }

    /// Takes the result of the last read. Returns the next read, or `None` when finished.
    pub fn take(&mut self, read: io::Result<Buf>, out: &mut Vec<Outcome>) -> Result<Read, JournalError> {
        let (data, unreadable) = match (self.rescue.take(), read) {
            (None, Ok(data)) => (data, Vec::new()),
            (rescue, read) => {
                let mut rescue = rescue.unwrap_or_else(|| Rescue::new(self.window));
                rescue.take(read).map_err(|source| JournalError::Io { path: self.path.clone(), source })?;
                if let Some(next) = rescue.next() {
                    self.rescue = Some(rescue);
                    return Ok(Some(next));
                }
                tracing::warn!(path = %self.path, offset = self.window.0, "journal_read_failed: read block by block");
                (rescue.data.freeze(), rescue.unreadable)
            }
        };
        self.unreadable = unreadable;
        let next = match self.stage {
            Stage::Superblocks => self.superblocks(&data),
            Stage::Batch { at, lap_start } => self.batches(at, lap_start, data, out),
            Stage::Scan { at, left } => self.scan(at, left, &data),
            Stage::Done => Ok(None),
        }?;
        self.window = next.unwrap_or_default();
        if next.is_none() {
            self.check_end()?;
        }
        Ok(next)
    }

    /// A checkpoint may hold some effects of the records behind it, such as their sequences, and lack their data.
    fn check_end(&self) -> Result<(), JournalError> {
        let durable = self.superblock.as_ref().map_or(0, |s| s.durable);
        if durable < self.next.sequence || on(Mutant::TrustJournalEnd) {
            return Ok(());
        }
        let place = RING_START + self.next.position % self.ring_bytes();
        let expected = format!("batch {} (the superblock says it was durable)", self.next.sequence);
        Err(self.corrupt(place, expected, self.end_found.clone()))
    }

    fn ring_bytes(&self) -> u64 {
        self.superblock.as_ref().map_or(0, |s| s.ring_bytes)
    }

    fn corrupt(&self, offset: u64, expected: impl Into<String>, found: impl Into<String>) -> JournalError {
        JournalError::Corrupt {
            path: self.path.clone(),
            offset,
            expected: expected.into(),
            found: found.into(),
        }
    }

    fn superblocks(&mut self, data: &Buf) -> Result<Read, JournalError> {
        let copies = [Superblock::decode(&data[..BLOCK_BYTES]), Superblock::decode(&data[BLOCK_BYTES..])];
        // One superblock of another version is enough: that version may have written batches that this one can't read.
        for copy in &copies {
            if let Err(BadSuperblock::Format(found)) = copy {
                return Err(JournalError::Format { path: self.path.clone(), found: *found });
            }
        }
        let newest = copies.iter().flatten().max_by_key(|s| s.generation);
        let Some(newest) = newest.cloned() else {
            let found: Vec<&str> = copies
                .iter()
                .filter_map(|c| match c {
                    Err(BadSuperblock::Damaged(what)) => Some(what.as_str()),
                    _ => None,
                })
                .collect();
            return Err(self.corrupt(0, "a journal superblock in one of two places", found.join("; ")));
        };
        // The missing part would read as zeros, which look like the end of the log.
        if self.file_bytes.saturating_sub(RING_START) < newest.ring_bytes {
            let expected = format!("a file of {} bytes", newest.ring_bytes.saturating_add(RING_START));
            return Err(self.corrupt(self.file_bytes, expected, "its end"));
        }
        let Place { position, sequence, .. } = newest.start;
        let is_sane = position % BLOCK_BYTES as u64 == 0
            && sequence > 0
            && position.max(sequence).max(newest.generation) < u64::MAX / 2;
        if !is_sane {
            return Err(self.corrupt(0, "the start of replay", format!("batch {sequence} at {position}")));
        }
        self.next = newest.start;
        self.superblock = Some(newest);
        Ok(self.look_at(self.next.position, false))
    }

    /// Reads a window from a position.
    fn look_at(&mut self, position: u64, lap_start: bool) -> Read {
        let ring = self.ring_bytes();
        let at = position % ring;
        self.stage = Stage::Batch { at: position, lap_start };
        Some((RING_START + at, WINDOW_BYTES.min((ring - at) as usize)))
    }

    fn batches(
        &mut self,
        start: u64,
        lap_start: bool,
        data: Buf,
        out: &mut Vec<Outcome>,
    ) -> Result<Read, JournalError> {
        let mut used = 0usize;
        loop {
            let rest = data.len() - used;
            let at = start + used as u64;
            if rest == 0 {
                return Ok(self.look_at(at, lap_start && used == 0));
            }
            let peeked = BatchHeader::peek(&data[used..used + BLOCK_BYTES], &self.uuid(), self.ring_bytes());
            let expected = peeked.filter(|p| p.sequence == self.next.sequence && p.position == at);
            let Some(found) = expected else {
                return Ok(self.no_batch(
                    at,
                    BLOCK_BYTES,
                    lap_start && used == 0,
                    "no batch header with the next sequence",
                ));
            };
            let header_bytes = found.header_blocks * BLOCK_BYTES;
            let bytes = header_bytes + found.payload_bytes as usize;
            if bytes as u64 > self.ring_bytes() - at % self.ring_bytes() {
                return Ok(self.no_batch(at, BLOCK_BYTES, lap_start, "a batch that would wrap"));
            }
            if bytes > rest {
                // Read again from here, enough for the whole batch.
                self.stage = Stage::Batch { at, lap_start };
                let len = bytes.max(WINDOW_BYTES).min((self.ring_bytes() - at % self.ring_bytes()) as usize);
                return Ok(Some((RING_START + at % self.ring_bytes(), len)));
            }
            match self.batch(at, &data.slice(used..used + bytes), header_bytes, out) {
                Ok(()) => used += bytes,
                Err(why) => return Ok(self.no_batch(at, bytes, lap_start && used == 0, &why)),
            }
        }
    }

    fn uuid(&self) -> [u8; 16] {
        self.superblock.as_ref().map_or([0; 16], |s| s.uuid)
    }

    /// Checks one batch and emits its records.
    fn batch(
        &mut self,
        at: u64,
        data: &Buf,
        header_bytes: usize,
        out: &mut Vec<Outcome>,
    ) -> Result<(), String> {
        let (header, descriptors, crc) = BatchHeader::decode(&data[..header_bytes])?;
        if header.previous_crc != self.next.previous_crc {
            return Err(format!(
                "it follows a batch with checksum {:08x}, but the previous one has {:08x}",
                header.previous_crc, self.next.previous_crc
            ));
        }
        let mut records = Vec::with_capacity(descriptors.len());
        let mut offset = header_bytes;
        for (number, d) in descriptors.into_iter().enumerate() {
            let payload = data.slice(offset..offset + d.payload_bytes as usize);
            let good = match d.check {
                PayloadCheck::Journal => base::crc(&payload) == d.payload_crc,
                PayloadCheck::Caller => (self.verify)(&d.meta, &payload),
            };
            if !good && !on(Mutant::ReplayTornRecords) {
                return Err(format!("payload of record {number} does not match its checksum"));
            }
            let payload_at = RING_START + at % self.ring_bytes() + offset as u64;
            offset += payload.len().next_multiple_of(BLOCK_BYTES);
            records.push(Outcome::Replayed { position: Position(at), meta: d.meta, payload, payload_at });
        }
        out.append(&mut records);
        self.places.push_back(Place { position: at, ..self.next });
        self.next.position = at + data.len() as u64;
        self.next.sequence += 1;
        self.next.previous_crc = crc;
        self.unreadable_end = None;
        Ok(())
    }

    /// There is no valid batch in the `bytes` at `at`: the next one is at the start of the ring, or the log ends here.
    fn no_batch(&mut self, at: u64, bytes: usize, was_lap_start: bool, why: &str) -> Read {
        let ring = self.ring_bytes();
        let place = RING_START + at % ring;
        let is_here = |block: &u64| (place..place + bytes as u64).contains(block);
        self.unreadable_end = self.unreadable_end.or(self.unreadable.iter().copied().find(is_here));
        if !was_lap_start && at % ring != 0 {
            self.end_found = why.to_string();
            return self.look_at(at + ring - at % ring, true);
        }
        if !was_lap_start {
            self.end_found = why.to_string();
        }
        self.stage = Stage::Scan { at: self.next.position % ring, left: ring.min(SCAN_BYTES) };
        self.next_scan()
    }

    fn next_scan(&mut self) -> Read {
        let ring = self.ring_bytes();
        let Stage::Scan { at, left } = &mut self.stage else { return None };
        if *left == 0 {
            self.stage = Stage::Done;
            return None;
        }
        if *at >= ring {
            *at = 0;
        }
        Some((RING_START + *at, WINDOW_BYTES.min((ring - *at) as usize).min(*left as usize)))
    }

    /// A later batch which says that the missing one was durable proves corruption.
    fn scan(&mut self, at: u64, left: u64, data: &Buf) -> Result<Read, JournalError> {
        for (number, block) in data.chunks_exact(BLOCK_BYTES).enumerate() {
            let Some(start) = BatchHeader::peek(block, &self.uuid(), self.ring_bytes()) else { continue };
            let here = number * BLOCK_BYTES;
            let Some(header) = data.get(here..here + start.header_blocks * BLOCK_BYTES) else { continue };
            let Ok((header, ..)) = BatchHeader::decode(header) else { continue };
            if header.sequence > self.next.sequence && header.durable >= self.next.sequence {
                let place = RING_START + self.next.position % self.ring_bytes();
                let expected =
                    format!("batch {} (batch {} says it was durable)", self.next.sequence, header.sequence);
                return Err(self.corrupt(place, expected, self.end_found.clone()));
            }
        }
        self.stage = Stage::Scan { at: at + data.len() as u64, left: left - data.len() as u64 };
        Ok(self.next_scan())
    }
}
