//! The time of a chunk server's disk, of which the copies of all its shards get one share while clients use any of them.
//! Shards touch it at their ticks and for each piece of a copy, never for a client's request.

use shards::Timestamp;
use shards::sabotage::{Sabotage, on};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// What a copy may take of the disks that clients use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Share {
    pub percent: u8,
    /// So many copies go to the receiver's disk.
    pub copies: u16,
}

/// For a master below feature level 8, which names none.
impl Default for Share {
    fn default() -> Share {
        Share { percent: 12, copies: 1 }
    }
}

impl Share {
    pub const ALL: Share = Share { percent: 100, copies: 1 };

    pub fn yields(self) -> bool {
        self.percent < 100 && !on(Sabotage::CopyIgnoresShare)
    }

    /// From the start of a piece that takes this long to the start of the next one on the same disk.
    pub fn interval(self, piece: Duration) -> Duration {
        piece * 100 / u32::from(self.percent.max(1))
    }
}

#[derive(Default)]
struct Times {
    clients_work_until: AtomicU64,
    piece_began: AtomicU64,
}

#[derive(Clone, Default)]
pub struct DiskTime(Arc<Times>);

impl DiskTime {
    pub fn note_clients(&self, until: Timestamp) {
        self.0.clients_work_until.fetch_max(until.0, Relaxed);
    }

    pub fn clients_work_until(&self) -> Timestamp {
        Timestamp(self.0.clients_work_until.load(Relaxed))
    }

    /// When a piece may begin that keeps this interval to the last one. So the copy with the largest share goes first.
    pub fn next_turn(&self, interval: Duration) -> Timestamp {
        Timestamp(self.0.piece_began.load(Relaxed)).after(interval)
    }

    /// Two shards may take one turn at the same moment, which costs clients one more piece.
    pub fn take_turn(&self, at: Timestamp) {
        self.0.piece_began.fetch_max(at.0, Relaxed);
    }
}
