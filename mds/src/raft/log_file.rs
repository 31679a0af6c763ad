//! What a server keeps on disk: the journal with the raft log, and the snapshot files.
//!
//! Invariants:
//! - records reach the journal in the order of their numbers, even after it was full for a while;
//! - the journal is cut only when the snapshot that replaces its beginning is durable, and never behind the newest
//!   record, which holds the hard state;
//! - records after an installed snapshot are written only when its file is durable: else the log would have a gap.

use crate::raft::consensus::Persist;
use crate::raft::snapshot_store::{SNAPSHOT_OP, SnapshotStore, StoreEvent};
use shards::journal::{Journal, MAX_META_BYTES, Outcome, PayloadCheck, Position, Urgency};
use shards::{Buf, Io, OpId, Timestamp};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::time::Duration;

pub const JOURNAL: &str = "raft-journal";
/// A snapshot is due when a quarter of the journal is in use: the rest takes what arrives while it is written. In a
/// small journal it is due at this size, or at half: the whole state is not written for a few changes.
const LEAST_USED_BYTES: u64 = 128 << 20;

pub enum LogEvent {
    /// The record of this number is durable.
    Durable(u64),
    /// A snapshot file is durable; `installed` if it came from the master.
    SnapshotStored { installed: bool },
    /// A snapshot could not be stored; the log still holds everything.
    SnapshotFailed(String),
    /// Nothing can be made durable any more.
    Broken(String),
}

pub struct LogFile {
    journal: Journal,
    /// Records that wait for room in the journal.
    backlog: VecDeque<Persist>,
    /// Last entry of each record that is being written, by number.
    under_way: BTreeMap<u64, u64>,
    /// Since when there are any, and for how long there were some before.
    writing_since: Option<Timestamp>,
    wrote_for: Duration,
    /// Durable records: the position of each and its last entry (0: none).
    records: VecDeque<(Position, u64)>,
    pub snapshots: SnapshotStore,
    /// Where the log begins if there is no snapshot yet.
    base_index: u64,
}

/// A record as it was appended: small ones are in the metadata.
pub fn join(meta: Vec<u8>, payload: &Buf) -> Vec<u8> {
    if meta.is_empty() { payload.to_vec() } else { meta }
}

impl LogFile {
    /// Takes a journal that is ready, with the positions of the records it holds.
    pub fn new(
        journal: Journal,
        records: VecDeque<(Position, u64)>,
        snapshots: SnapshotStore,
        base_index: u64,
    ) -> LogFile {
        LogFile {
            journal,
            backlog: VecDeque::new(),
            under_way: BTreeMap::new(),
            writing_since: None,
            wrote_for: Duration::ZERO,
            records,
            snapshots,
            base_index,
        }
    }

    /// The last log entry that the newest durable snapshot covers.
    pub fn snapshot_index(&self) -> u64 {
        self.snapshots.newest().map_or(self.base_index, |newest| newest.meta.index)
    }

    pub fn append(&mut self, record: Persist, io: &mut dyn Io) {
        self.backlog.push_back(record);
        self.pump(io);
    }

    fn pump(&mut self, io: &mut dyn Io) {
        if self.snapshots.is_installing() {
            return;
        }
        while let Some(Persist { number, record, last_entry }) = self.backlog.front() {
            // Small records fit into the journal's metadata and need no block of their own.
            let (meta, payload) = match record.len() <= MAX_META_BYTES {
                true => (&record[..], Buf::empty()),
                false => (&[][..], Buf::from_slice(record)),
            };
            if self.journal.append(io, meta, payload, PayloadCheck::Journal, *number, Urgency::Usual).is_err()
            {
                return;
            }
            self.under_way.insert(*number, *last_entry);
            self.writing_since.get_or_insert(io.now());
            self.backlog.pop_front();
        }
    }

    /// Whether a snapshot should be taken so that the journal can be cut.
    pub fn wants_snapshot(&self) -> bool {
        let total_bytes = self.journal.total_bytes();
        let due_bytes = (total_bytes / 4).max(LEAST_USED_BYTES).min(total_bytes / 2);
        !self.backlog.is_empty() || self.journal.used_bytes() > due_bytes
    }

    /// Bytes in use, and the size.
    pub fn fill(&self) -> (u64, u64) {
        (self.journal.used_bytes(), self.journal.total_bytes())
    }

    /// How long records were being written until now.
    pub fn time_writing(&self, now: Timestamp) -> Duration {
        self.wrote_for + self.writing_since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Whether records wait for room in the journal.
    pub fn is_full(&self) -> bool {
        !self.backlog.is_empty() && !self.snapshots.is_installing()
    }

    /// Handles a completed disk operation.
    pub fn on_disk(&mut self, op: OpId, result: io::Result<Buf>, io: &mut dyn Io) -> Vec<LogEvent> {
        if op.0 >> 56 == SNAPSHOT_OP >> 56 {
            let event = self.snapshots.on_disk(op, result, io);
            return event.map(|event| self.on_snapshot(event, io)).into_iter().collect();
        }
        self.journal.on_disk(io, op, result);
        let mut events = Vec::new();
        for outcome in self.journal.outcomes() {
            match outcome {
                Outcome::Durable { token, position, .. } => {
                    let last_entry = self.under_way.remove(&token).unwrap_or(0);
                    self.records.push_back((position, last_entry));
                    events.push(LogEvent::Durable(token));
                }
                Outcome::Broken(error) => events.push(LogEvent::Broken(error.to_string())),
                Outcome::Replayed { .. } | Outcome::Ready | Outcome::Trimmed => {}
            }
        }
        self.pump(io);
        if self.under_way.is_empty() {
            self.wrote_for = self.time_writing(io.now());
            self.writing_since = None;
        }
        events
    }

    fn on_snapshot(&mut self, event: StoreEvent, io: &mut dyn Io) -> LogEvent {
        match event {
            StoreEvent::Stored { installed } => {
                self.cut(io);
                LogEvent::SnapshotStored { installed }
            }
            StoreEvent::Failed { why, installing: true } => LogEvent::Broken(why),
            StoreEvent::Failed { why, installing: false } => LogEvent::SnapshotFailed(why),
        }
    }

    /// Cuts the journal in front of the first record that the snapshot does not cover.
    pub fn cut(&mut self, io: &mut dyn Io) {
        let covered = self.snapshot_index();
        while self.records.len() > 1 && self.records[0].1 <= covered {
            self.records.pop_front();
        }
        if let Some((position, _)) = self.records.front() {
            self.journal.trim(io, *position);
        }
        self.pump(io);
    }
}
