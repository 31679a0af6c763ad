//! The backups that the master is sending. Each is read from a copy of the state, one piece for each request, so the
//! cluster goes on meanwhile and a slow reader costs only memory.

use crate::raft::snapshot::{FileWriter, SnapshotMeta};
use crate::state::State;
use shards::{Buf, Timestamp};
use std::time::Duration;
use wire::recovery::BackupPiece;

/// A block of a snapshot can be longer than a frame.
const PIECE_BYTES: usize = 512 << 10;
/// The copy of the state holds on to all that has changed since.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_BACKUPS: usize = 4;

#[derive(Default)]
pub struct Backups {
    sending: Vec<Backup>,
}

struct Backup {
    id: u64,
    writer: FileWriter,
    unsent: Buf,
    /// The last piece and its number: a request is repeated if its answer is lost.
    sent: (u64, BackupPiece),
    asked_at: Timestamp,
}

impl Backups {
    /// Begins a backup of the state, whose last log entry has this index and term. A repetition changes nothing.
    pub fn begin(&mut self, id: u64, state: &State, (index, term): (u64, u64), time_ms: u64, now: Timestamp) {
        if self.sending.iter().any(|backup| backup.id == id) {
            return;
        }
        if self.sending.len() == MAX_BACKUPS {
            self.sending.remove(0);
        }
        let level = state.level();
        let writer = FileWriter::new(
            &SnapshotMeta { index, term, level, ..SnapshotMeta::default() },
            state.snapshot(),
        );
        let sent = (0, BackupPiece { bytes: Vec::new(), index, term, level, time_ms });
        let mut backup = Backup { id, writer, unsent: Buf::empty(), sent, asked_at: now };
        backup.read_piece();
        self.sending.push(backup);
    }

    /// `None` if this master has no such backup, or the piece is neither the last one nor the next.
    pub fn piece(&mut self, id: u64, number: u64, now: Timestamp) -> Option<BackupPiece> {
        let backup = self.sending.iter_mut().find(|backup| backup.id == id)?;
        if number == backup.sent.0 + 1 {
            backup.sent.0 = number;
            backup.read_piece();
        }
        backup.asked_at = now;
        (number == backup.sent.0).then(|| backup.sent.1.clone())
    }

    pub fn forget_idle(&mut self, now: Timestamp) {
        self.sending.retain(|backup| now.since(backup.asked_at) < IDLE_TIMEOUT);
    }
}

impl Backup {
    fn read_piece(&mut self) {
        if self.unsent.is_empty() {
            self.unsent = self.writer.next().unwrap_or_else(Buf::empty);
        }
        let length = self.unsent.len().min(PIECE_BYTES);
        self.sent.1.bytes = self.unsent[..length].to_vec();
        self.unsent = self.unsent.slice(length..self.unsent.len());
    }
}
