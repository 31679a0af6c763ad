//! A ring journal that writes records in group-committed batches, used by the chunk store and the raft log.
//!
//! The file (docs/formats.md, "Journal") has two superblocks, then a ring, which is filled with zeros at creation so
//! that a durable write never has to commit file system metadata. A batch is one gather write: header blocks with the
//! records' descriptors, then the payloads straight from the callers' buffers.
//!
//! Invariants:
//! - a record is reported durable only when its batch and all batches before it are on stable storage;
//! - positions grow forever, and a position modulo the ring's length is the place in the ring. Every batch names its
//!   journal, its sequence, its position and the checksum of the batch before it, so a batch of an earlier lap, of
//!   another journal or in a wrong place is never mistaken for the next one;
//! - space is only reused after a superblock on stable storage says that replay starts behind it;
//! - every superblock is written to both places, one after the other, so one lost write never brings back an older one;
//! - replay ends at the first incomplete batch. If a later batch or the superblock says that this one was durable,
//!   acknowledged data is corrupt: that is an error, never a silent end.

mod format;
mod headers;
mod replay;

use format::{BatchHeader, Descriptor, Place, RING_START, Superblock, header_bytes};
pub use format::{Checkpoint, JournalError, MAX_META_BYTES, RecordMeta};
use headers::Headers;
pub use replay::Attempt;
use replay::Replay;

use base::mutant::{Mutant, on};
use base::node::{Durability, FileHandle, Io, OpId, OpenHow};
use base::{BLOCK_BYTES, Buf, BufMut, PushInPlace};
use std::collections::VecDeque;
use std::io;

/// Top byte of this component's operation ids.
const NAMESPACE: u64 = 0x01 << 56;
const SUPERBLOCK_OP: u64 = NAMESPACE | 1 << 48;
const FILL_OP: u64 = NAMESPACE | 2 << 48;
const REPLAY_OP: u64 = NAMESPACE | 3 << 48;
const BATCH_OP: u64 = NAMESPACE | 4 << 48;

/// Maximum number of batches in flight. Meanwhile the next one collects records.
const MOST_IN_FLIGHT: usize = 2;
const MOST_BATCH_BYTES: u64 = 4 << 20;
const MOST_BATCH_RECORDS: usize = 512;
pub const SMALLEST_JOURNAL_BYTES: u64 = 1 << 20;

/// Position of a record's batch in the endless log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Hash)]
pub struct Position(pub u64);

/// How much of a journal that fills up a record may still use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Urgency {
    Usual,
    /// Goes on while the usual ones wait.
    Urgent,
    /// Nothing can be trimmed before it is written.
    Unblocks,
}

/// Who checks a record's payload at replay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PayloadCheck {
    /// The journal computes a checksum.
    Journal,
    /// The record's metadata already contains checksums, which the function given to [`Journal::open`] verifies. This
    /// saves a pass over the payload.
    Caller,
}

/// Verifies a payload against its record's metadata ([`PayloadCheck::Caller`]).
pub type Verify = fn(meta: &[u8], payload: &[u8]) -> bool;

/// The ring is full: trim records first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Full;

#[derive(Debug)]
pub enum Outcome {
    /// While opening: one record, in the order in which they were appended.
    Replayed { position: Position, meta: RecordMeta, payload: Buf, payload_at: u64 },
    /// The journal was created or replayed, and accepts records.
    Ready,
    /// The record is durable. Until it is trimmed, its payload is at `payload_at` in [`Journal::file`].
    Durable { token: u64, position: Position, payload_at: u64 },
    /// The latest start of replay and checkpoint are on stable storage.
    Trimmed,
    /// The journal has failed: the file is corrupt, or its device returned an error. Nothing after this is durable.
    Broken(JournalError),
}

/// A record that waits for its batch.
struct Record {
    descriptor_bytes: usize,
    payload: Buf,
    token: u64,
}

struct Batch {
    sequence: u64,
    /// Token of each record, and the offset of its payload behind the header.
    records: Vec<(u64, u32)>,
    position: u64,
    payloads_at: u64,
    done: bool,
}

/// A superblock on its way to stable storage.
#[derive(Clone, Copy)]
struct SuperblockWrite {
    start: Place,
    checkpoint: Checkpoint,
    /// Whether the write to the other place is still to come.
    is_first_copy: bool,
}

enum Phase {
    Filling { next: u64 },
    FirstSuperblock,
    Replaying(Box<Replay>),
    Running,
    Broken,
}

pub struct Journal {
    path: String,
    file: FileHandle,
    uuid: [u8; 16],
    ring_bytes: u64,
    phase: Phase,
    /// Batches start only in [`Journal::event_ends`].
    gathers: bool,
    pending: VecDeque<Record>,
    /// Their descriptors, encoded and in order.
    pending_descriptors: Vec<u8>,
    /// The most that they can take of the ring.
    pending_bytes: u64,
    in_flight: VecDeque<Batch>,
    headers: Headers,
    /// Empty lists of earlier batches, reused to avoid allocations.
    spare_records: Vec<Vec<(u64, u32)>>,
    /// Of all batches that are not trimmed yet, and of the next one.
    places: VecDeque<Place>,
    next: Place,
    /// All batches up to this sequence are durable.
    durable: u64,
    /// The same for the superblock, without batches that were only replayed: a killed process may not have flushed them.
    flushed: u64,
    /// Start of replay: as requested, and as on stable storage.
    trim: u64,
    trim_on_disk: u64,
    superblock_generation: u64,
    superblock_in_flight: Option<SuperblockWrite>,
    /// Both superblocks as last written; empty until then.
    superblocks: [Buf; 2],
    checkpoint: Checkpoint,
    checkpoint_on_disk: Checkpoint,
    life: u32,
    unreadable_end: Option<u64>,
    outcomes: Vec<Outcome>,
}

impl Journal {
    /// Creates a journal file of `bytes` (rounded down to whole blocks) and fills it with zeros; `Ready` follows.
    pub fn create(io: &mut dyn Io, path: &str, bytes: u64) -> Result<Journal, JournalError> {
        Journal::create_after(io, path, bytes, 0, Checkpoint::default())
    }

    /// Like [`Journal::create`], but continues a journal that had `batches` batches and this checkpoint.
    pub fn create_after(
        io: &mut dyn Io,
        path: &str,
        bytes: u64,
        batches: u64,
        checkpoint: Checkpoint,
    ) -> Result<Journal, JournalError> {
        if bytes < SMALLEST_JOURNAL_BYTES {
            return Err(JournalError::TooSmall { path: path.into(), bytes });
        }
        let file = open_file(io, path, true)?;
        let mut uuid = [0; 16];
        uuid[..8].copy_from_slice(&io.random().to_le_bytes());
        uuid[8..].copy_from_slice(&io.random().to_le_bytes());
        let ring_bytes = bytes / BLOCK_BYTES as u64 * BLOCK_BYTES as u64 - RING_START;
        let mut journal = Journal::new(io, path, file, uuid, ring_bytes, Phase::Filling { next: 0 });
        journal.checkpoint = checkpoint;
        (journal.durable, journal.next.sequence) = (batches, batches + 1);
        journal.fill(io);
        Ok(journal)
    }

    /// Opens an existing journal. `Replayed` follows for each record, then `Ready`, or `Broken`.
    pub fn open(io: &mut dyn Io, path: &str, verify: Verify) -> Result<Journal, JournalError> {
        let file = open_file(io, path, false)?;
        let file_bytes =
            io.file_len(file).map_err(|source| JournalError::Io { path: path.into(), source })?;
        io.read(file, 0, RING_START as usize, OpId(REPLAY_OP));
        let replay = Box::new(Replay::new(path, file_bytes, verify));
        Ok(Journal::new(io, path, file, [0; 16], 0, Phase::Replaying(replay)))
    }

    fn new(
        io: &mut dyn Io,
        path: &str,
        file: FileHandle,
        uuid: [u8; 16],
        ring_bytes: u64,
        phase: Phase,
    ) -> Journal {
        Journal {
            path: path.into(),
            file,
            uuid,
            ring_bytes,
            phase,
            gathers: false,
            pending: VecDeque::new(),
            pending_bytes: 0,
            in_flight: VecDeque::new(),
            headers: Headers::default(),
            spare_records: Vec::new(),
            pending_descriptors: Vec::new(),
            places: VecDeque::new(),
            next: Place { sequence: 1, ..Place::default() },
            durable: 0,
            flushed: 0,
            trim: 0,
            trim_on_disk: 0,
            superblock_generation: 0,
            superblock_in_flight: None,
            superblocks: Default::default(),
            checkpoint: Checkpoint::default(),
            checkpoint_on_disk: Checkpoint::default(),
            life: io.random() as u32,
            unreadable_end: None,
            outcomes: Vec::new(),
        }
    }

    pub fn is_ready(&self) -> bool {
        matches!(self.phase, Phase::Running)
    }

    /// Where in the file replay has ended at an unreadable block. The last durable records may have been there.
    pub fn unreadable_end(&self) -> Option<u64> {
        self.unreadable_end
    }

    /// The file, from which the payloads of durable records can be read until they are trimmed.
    pub fn file(&self) -> FileHandle {
        self.file
    }

    /// Bytes that can't be reused yet, including records that wait to be written.
    pub fn used_bytes(&self) -> u64 {
        self.next.position - self.trim_on_disk + self.pending_bytes
    }

    pub fn total_bytes(&self) -> u64 {
        self.ring_bytes
    }

    /// Whether everything appended is durable.
    pub fn is_quiet(&self) -> bool {
        self.pending.is_empty() && self.in_flight.is_empty()
    }

    /// The position behind all records, which [`Journal::trim`] takes to forget all of them.
    pub fn end(&self) -> Position {
        Position(self.next.position)
    }

    /// Appends a record with `meta` (at most [`MAX_META_BYTES`]) and a payload that starts at a block boundary.
    /// `Durable` with `token` follows. Refused if too little of the ring would remain for records of this `urgency`.
    pub fn append(
        &mut self,
        io: &mut dyn Io,
        meta: &[u8],
        payload: Buf,
        check: PayloadCheck,
        token: u64,
        urgency: Urgency,
    ) -> Result<(), Full> {
        assert!(meta.len() <= MAX_META_BYTES, "journal metadata of {} bytes", meta.len());
        // Upper bound: one header block for each record.
        let bytes = (payload.len().next_multiple_of(BLOCK_BYTES) + BLOCK_BYTES) as u64;
        let reserve = match urgency {
            Urgency::Usual => self.ring_bytes / 8,
            Urgency::Urgent => self.ring_bytes / 32,
            Urgency::Unblocks => self.ring_bytes / 128,
        };
        // A batch never wraps, so up to one maximum batch may be wasted at the end of the ring.
        let most_skipped = MOST_BATCH_BYTES.min(self.ring_bytes / 8).max(bytes);
        if self.used_bytes() + bytes + most_skipped + reserve > self.ring_bytes {
            return Err(Full);
        }
        self.pending_bytes += bytes;
        let descriptor_at = self.pending_descriptors.len();
        let payload_crc = if check == PayloadCheck::Journal { base::crc(&payload) } else { 0 };
        Descriptor::encode(meta, payload.len() as u32, payload_crc, check, &mut self.pending_descriptors);
        let descriptor_bytes = self.pending_descriptors.len() - descriptor_at;
        self.pending.push_in_place(Record { descriptor_bytes, payload: whole_blocks(payload), token });
        self.pump(io);
        Ok(())
    }

    /// Starts a batch with the records of all events that the driver handles together. An owner that calls this must do
    /// so after every event. For others, a batch starts with the first record.
    #[inline]
    pub fn event_ends(&mut self, io: &mut dyn Io) {
        self.gathers = true;
        if !self.pending.is_empty() && !io.more_follows() {
            self.start_batches(io);
        }
    }

    /// Forgets all batches before `position`, which is that of a record still needed, or [`Journal::end`].
    pub fn trim(&mut self, io: &mut dyn Io, position: Position) {
        self.trim_with(io, position, self.checkpoint);
    }

    /// Like [`Journal::trim`], and stores `checkpoint` in the same atomic write. `Trimmed` follows.
    pub fn trim_with(&mut self, io: &mut dyn Io, position: Position, checkpoint: Checkpoint) {
        assert!(position.0 <= self.next.position, "trim beyond the end of the journal");
        self.trim = self.trim.max(position.0);
        self.checkpoint = checkpoint;
        self.write_superblock(io);
    }

    /// Number of batches on stable storage, including those of the journals that this one has replaced. It only grows,
    /// also across restarts; only an old copy of the file has fewer.
    pub fn durable_batches(&self) -> u64 {
        self.durable
    }

    /// The checkpoint on stable storage.
    pub fn durable_checkpoint(&self) -> Checkpoint {
        self.checkpoint_on_disk
    }

    /// Handles a completion; false if it does not belong to the journal.
    pub fn on_disk(&mut self, io: &mut dyn Io, op: OpId, result: io::Result<Buf>) -> bool {
        if op.0 >> 56 != NAMESPACE >> 56 {
            return false;
        }
        if matches!(self.phase, Phase::Broken) {
            return true;
        }
        match (op.0 & (0xff << 48) | NAMESPACE, result) {
            (REPLAY_OP, read) => self.replay(io, read),
            (_, Err(source)) => self.break_down(JournalError::Io { path: self.path.clone(), source }),
            (SUPERBLOCK_OP, _) => self.superblock_done(io),
            (FILL_OP, _) => self.filled(io),
            _ => self.batch_done(io, op.0 & 0xffff_ffff_ffff),
        }
        true
    }

    pub fn has_outcomes(&self) -> bool {
        !self.outcomes.is_empty()
    }

    pub fn outcomes(&mut self) -> std::vec::Drain<'_, Outcome> {
        self.outcomes.drain(..)
    }

    /// Like [`Journal::outcomes`] without moving them: the caller gives an empty list in exchange.
    pub fn swap_outcomes(&mut self, empty: &mut Vec<Outcome>) {
        assert!(empty.is_empty());
        std::mem::swap(&mut self.outcomes, empty);
    }

    /// What holds between any two events of a running journal. It takes constant time.
    fn assert_invariants(&self) {
        assert!(self.trim_on_disk <= self.trim, "the disk has trimmed more than was asked");
        assert!(self.trim <= self.next.position, "replay starts behind the end");
        assert!(self.next.position - self.trim_on_disk <= self.ring_bytes, "the ring holds more than a lap");
        assert!(self.next.position % BLOCK_BYTES as u64 == 0, "a batch begins within a block");
        assert!(self.flushed <= self.durable, "the superblock would vouch for a batch that is not durable");
        assert!(self.in_flight.len() <= MOST_IN_FLIGHT, "too many batches are in flight");
        assert!(
            self.durable + self.in_flight.len() as u64 + 1 == self.next.sequence,
            "a batch is neither durable nor in flight"
        );
        assert!(
            self.pending.is_empty() == (self.pending_bytes == 0),
            "waiting records and their bytes disagree"
        );
        assert!(self.pending.is_empty() == self.pending_descriptors.is_empty(), "a descriptor has no record");
    }

    fn break_down(&mut self, error: JournalError) {
        self.phase = Phase::Broken;
        self.pending.clear();
        self.pending_descriptors.clear();
        self.in_flight.clear();
        self.outcomes.push(Outcome::Broken(error));
    }

    fn fill(&mut self, io: &mut dyn Io) {
        let Phase::Filling { next } = &mut self.phase else { return };
        let total = RING_START + self.ring_bytes;
        if *next == total {
            *next += 1; // The last step is a sync.
            return io.sync(self.file, OpId(FILL_OP));
        }
        let len = (total - *next).min(1 << 20);
        let (offset, zeros) = (*next, BufMut::zeroed(len as usize).freeze());
        *next += len;
        io.write(self.file, offset, vec![zeros], Durability::Buffered, OpId(FILL_OP));
    }

    fn filled(&mut self, io: &mut dyn Io) {
        match self.phase {
            Phase::Filling { next } if next <= RING_START + self.ring_bytes => self.fill(io),
            _ => {
                self.phase = Phase::FirstSuperblock;
                self.trim = 0;
                self.start_superblock(io);
            }
        }
    }

    /// Writes a superblock if the start of replay or the checkpoint has changed and none is being written.
    fn write_superblock(&mut self, io: &mut dyn Io) {
        let moved = self.trim > self.trim_on_disk || self.checkpoint != self.checkpoint_on_disk;
        if self.superblock_in_flight.is_none() && moved {
            self.start_superblock(io);
        }
    }

    fn start_superblock(&mut self, io: &mut dyn Io) {
        while self.places.front().is_some_and(|p| p.position < self.trim) {
            self.places.pop_front();
        }
        let start = self.places.front().copied().unwrap_or(self.next);
        self.write_copy(io, SuperblockWrite { start, checkpoint: self.checkpoint, is_first_copy: true });
    }

    fn write_copy(&mut self, io: &mut dyn Io, write: SuperblockWrite) {
        assert!(self.superblock_in_flight.is_none(), "both superblocks are written at once");
        self.superblock_generation += 1;
        let block = Superblock {
            uuid: self.uuid,
            generation: self.superblock_generation,
            ring_bytes: self.ring_bytes,
            start: write.start,
            checkpoint: write.checkpoint,
            durable: self.flushed,
        };
        self.superblock_in_flight = Some(write);
        let place = (self.superblock_generation % 2) as usize;
        self.superblocks[place] = block.encode();
        let parts = vec![self.superblocks[place].clone()];
        io.write(self.file, (place * BLOCK_BYTES) as u64, parts, Durability::Durable, OpId(SUPERBLOCK_OP));
    }

    /// Compares both superblocks, read while none was being written, with what was written, and writes damaged ones
    /// again. A crash during that does no further harm. Returns whether any was damaged.
    pub fn repair_superblocks(&mut self, io: &mut dyn Io, read: &[u8]) -> bool {
        let known = self.superblock_in_flight.is_none() && self.superblocks.iter().all(|b| !b.is_empty());
        let differs = |at: usize| self.superblocks[at][..] != read[at * BLOCK_BYTES..][..BLOCK_BYTES];
        let damaged = usize::from(!differs(0))..1 + usize::from(differs(1));
        if !known || damaged.is_empty() {
            return false;
        }
        let (offset, parts) = ((damaged.start * BLOCK_BYTES) as u64, self.superblocks[damaged].to_vec());
        let start = Place { position: self.trim_on_disk, ..Place::default() };
        self.superblock_in_flight =
            Some(SuperblockWrite { start, checkpoint: self.checkpoint_on_disk, is_first_copy: false });
        io.write(self.file, offset, parts, Durability::Durable, OpId(SUPERBLOCK_OP));
        true
    }

    fn superblock_done(&mut self, io: &mut dyn Io) {
        let write = self.superblock_in_flight.take().expect("a superblock was being written");
        if write.is_first_copy {
            return self.write_copy(io, SuperblockWrite { is_first_copy: false, ..write });
        }
        assert!(write.start.position >= self.trim_on_disk, "the start of replay moves back");
        self.trim_on_disk = write.start.position;
        self.trim = self.trim.max(write.start.position);
        self.checkpoint_on_disk = write.checkpoint;
        if matches!(self.phase, Phase::FirstSuperblock) {
            self.phase = Phase::Running;
            return self.outcomes.push(Outcome::Ready);
        }
        self.assert_invariants();
        let first_needed = self.places.iter().map(|p| p.position).find(|&p| p >= self.trim);
        let behind = first_needed.unwrap_or(self.next.position) > self.trim_on_disk;
        if behind || self.checkpoint != self.checkpoint_on_disk {
            self.write_superblock(io);
        }
        if self.superblock_in_flight.is_none() {
            self.outcomes.push(Outcome::Trimmed);
        }
    }

    fn pump(&mut self, io: &mut dyn Io) {
        if !self.gathers {
            self.start_batches(io);
        }
    }

    fn start_batches(&mut self, io: &mut dyn Io) {
        while self.is_ready() && self.in_flight.len() < MOST_IN_FLIGHT && self.has_batch() {
            self.start_batch(io);
        }
    }

    /// Each batch costs a header and a flush. So one that starts beside another has at least as many records.
    fn has_batch(&self) -> bool {
        self.pending.len() >= self.in_flight.back().map_or(1, |batch| batch.records.len())
    }

    fn start_batch(&mut self, io: &mut dyn Io) {
        let mut batch = Batch {
            sequence: self.next.sequence,
            records: self.spare_records.pop().unwrap_or_default(),
            position: 0,
            payloads_at: 0,
            done: false,
        };
        let mut descriptor_bytes = 0;
        let mut parts = io.parts();
        parts.push(Buf::empty()); // Placeholder for the header.
        let mut payload_bytes = 0u64;
        while let Some(next) = self.pending.front() {
            let more = next.payload.len() as u64;
            if !batch.records.is_empty()
                && (payload_bytes + more > MOST_BATCH_BYTES.min(self.ring_bytes / 8)
                    || batch.records.len() == MOST_BATCH_RECORDS)
            {
                break;
            }
            let payload_at = payload_bytes as u32;
            payload_bytes += more;
            self.pending_bytes -= more + BLOCK_BYTES as u64;
            let record = self.pending.pop_front().expect("looked at above");
            batch.records.push((record.token, payload_at));
            descriptor_bytes += record.descriptor_bytes;
            if more > 0 && !parts.last_mut().is_some_and(|last| last.try_append(&record.payload)) {
                parts.push(record.payload);
            }
        }
        assert!(!batch.records.is_empty(), "a batch has no record");
        let header_bytes = header_bytes(descriptor_bytes) as u64;
        let bytes = header_bytes + payload_bytes;
        let in_ring = self.next.position % self.ring_bytes;
        if in_ring + bytes > self.ring_bytes {
            self.next.position += self.ring_bytes - in_ring;
        }
        assert!(
            self.next.position + bytes - self.trim_on_disk <= self.ring_bytes,
            "journal overwrites itself"
        );
        let header = BatchHeader {
            uuid: self.uuid,
            sequence: self.next.sequence,
            position: self.next.position,
            previous_crc: self.next.previous_crc,
            durable: self.durable,
            payload_bytes,
            life: self.life,
            records: batch.records.len() as u32,
        };
        let (encoded, crc) = self.headers.encode(&header, &self.pending_descriptors[..descriptor_bytes]);
        self.pending_descriptors.drain(..descriptor_bytes);
        parts[0] = encoded;
        assert!(
            self.places.back().is_none_or(|last| last.position < self.next.position),
            "positions do not grow"
        );
        self.places.push_back(self.next);
        let offset = RING_START + self.next.position % self.ring_bytes;
        batch.position = self.next.position;
        batch.payloads_at = offset + header_bytes;
        self.in_flight.push_back(batch);
        io.write(
            self.file,
            offset,
            parts,
            if on(Mutant::AckBeforeDurable) { Durability::Buffered } else { Durability::Durable },
            OpId(BATCH_OP | self.next.sequence & 0xffff_ffff_ffff),
        );
        self.next.position += bytes;
        self.next.sequence += 1;
        self.next.previous_crc = crc;
        self.assert_invariants();
    }

    fn batch_done(&mut self, io: &mut dyn Io, sequence: u64) {
        let batch = self.in_flight.iter_mut().find(|b| b.sequence & 0xffff_ffff_ffff == sequence);
        let batch = batch.expect("a batch that completes is in flight");
        assert!(!std::mem::replace(&mut batch.done, true), "batch {sequence} completes twice");
        while self.in_flight.front().is_some_and(|b| b.done) {
            let mut batch = self.in_flight.pop_front().expect("looked at above");
            assert!(batch.sequence == self.durable + 1, "a batch is reported before an earlier one");
            (self.durable, self.flushed) = (batch.sequence, batch.sequence);
            let position = Position(batch.position);
            let durable = |(token, at)| {
                let payload_at = batch.payloads_at + u64::from(at);
                Outcome::Durable { token, position, payload_at }
            };
            self.outcomes.extend(batch.records.drain(..).map(durable));
            self.spare_records.push(batch.records);
        }
        self.pump(io);
    }

    fn replay(&mut self, io: &mut dyn Io, read: io::Result<Buf>) {
        let Phase::Replaying(replay) = &mut self.phase else { return };
        match replay.take(read, &mut self.outcomes) {
            Ok(Some((offset, len))) => io.read(self.file, offset, len, OpId(REPLAY_OP)),
            Ok(None) => {
                let superblock = replay.superblock.take().expect("replayed");
                self.uuid = superblock.uuid;
                self.ring_bytes = superblock.ring_bytes;
                self.superblock_generation = superblock.generation;
                self.trim = superblock.start.position;
                self.trim_on_disk = superblock.start.position;
                self.checkpoint = superblock.checkpoint;
                self.checkpoint_on_disk = superblock.checkpoint;
                self.next = replay.next;
                (self.durable, self.flushed) = (self.next.sequence - 1, superblock.durable);
                self.places = std::mem::take(&mut replay.places);
                self.unreadable_end = replay.unreadable_end;
                self.phase = Phase::Running;
                if let Some(offset) = self.unreadable_end {
                    tracing::warn!(path = %self.path, offset, "journal_end_unreadable: its last records may be lost");
                }
                self.outcomes.push(Outcome::Ready);
            }
            Err(error) => self.break_down(error),
        }
    }
}

fn open_file(io: &mut dyn Io, path: &str, create: bool) -> Result<FileHandle, JournalError> {
    let opened = io.open(path, OpenHow { create, direct: true, read_only: false });
    // The last writes of a killed server end after the lock on its directory. They must not overwrite newer ones.
    let locked = opened.and_then(|file| io.lock(file).map(|()| file));
    locked.map_err(|source| match source.kind() {
        io::ErrorKind::NotFound if !create => JournalError::Missing { path: path.into() },
        _ => JournalError::Io { path: path.into(), source },
    })
}

/// Pads a payload to whole blocks. Chunk data already has whole blocks and is not copied.
fn whole_blocks(payload: Buf) -> Buf {
    if payload.len().is_multiple_of(BLOCK_BYTES) && payload.is_aligned() {
        return payload;
    }
    let mut padded = BufMut::zeroed(payload.len().next_multiple_of(BLOCK_BYTES));
    padded[..payload.len()].copy_from_slice(&payload);
    padded.freeze()
}

#[cfg(test)]
mod tests;
