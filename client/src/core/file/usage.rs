//! When the space that a thin file takes has to be measured (`st_blocks`; docs/internals/posix.md).
//!
//! Invariant: a file that is written from its beginning to its end is not measured.

use crate::core::requests::RequestId;
use shards::Timestamp;
use std::time::Duration;
use wire::mds_api::FileAttr;

/// Holes in smaller files count as data.
const MIN_BYTES: u64 = 1 << 20;
/// How often a file that stays open is measured.
const PERIOD: Duration = Duration::from_secs(300);

#[derive(Default)]
pub struct Usage {
    holes: Holes,
    /// The file's mtime when it was opened or last measured.
    measured_mtime_ns: Option<i64>,
    /// When the period of an open file ends.
    next: Option<Timestamp>,
    /// While a measurement runs: the requests that wait for its end.
    waiting: Option<Vec<RequestId>>,
    /// The last chunk came from another file, and may hold its data behind the end of this one.
    has_foreign_tail: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Holes {
    #[default]
    None,
    /// A change here may have left some.
    Possible,
    /// The MDS has shown the file with less space than its size.
    Known,
}

impl Usage {
    pub fn note_holes(&mut self, are_possible: bool) {
        if are_possible {
            self.holes = self.holes.max(Holes::Possible);
        }
    }

    /// The MDS has sent these attributes.
    pub fn note_attr(&mut self, attr: &FileAttr) {
        self.measured_mtime_ns.get_or_insert(attr.mtime_ns);
        if attr.allocated_bytes < attr.size_bytes {
            self.holes = Holes::Known;
        }
    }

    pub fn mds_knows_of_holes(&self) -> bool {
        self.holes == Holes::Known
    }

    pub fn is_outdated(&self, size: u64, mtime_ns: i64) -> bool {
        self.holes != Holes::None && self.measured_mtime_ns != Some(mtime_ns) && size >= MIN_BYTES
    }

    /// To be asked at each tick while the figure is outdated.
    pub fn has_period_ended(&mut self, now: Timestamp) -> bool {
        self.next.get_or_insert(now.after(PERIOD));
        self.next.take_if(|next| *next <= now).is_some()
    }

    /// True: a measurement runs, and `waiter` is returned at its end.
    pub fn await_measurement(&mut self, waiter: RequestId) -> bool {
        self.waiting.as_mut().map(|waiting| waiting.push(waiter)).is_some()
    }

    pub fn begin_measurement(&mut self, mtime_ns: i64) {
        assert!(self.waiting.replace(Vec::new()).is_none(), "a file has one measurement at a time");
        self.measured_mtime_ns = Some(mtime_ns);
    }

    pub fn end_measurement(&mut self) -> Vec<RequestId> {
        self.waiting.take().expect("a measurement ends once")
    }

    pub fn has_foreign_tail(&self) -> bool {
        self.has_foreign_tail
    }

    pub fn set_foreign_tail(&mut self, has_foreign_tail: bool) {
        self.has_foreign_tail = has_foreign_tail;
    }
}
