//! A file's size and time of modification, and how much of them the MDS knows.
//!
//! ```text
//! Committed ◀──▶ Dirty
//!     ▲            ▲
//!     └▶ Committing ◀┘    (the file may grow meanwhile)
//! ```
//! Invariants:
//! - under a write lease the size known here is right; the MDS learns it by `Extend`, `SetAttr` or `Release`;
//! - at most one `Extend` or `SetAttr` tells it a size at a time;
//! - the committed size is no larger than the size, and nothing is dirty while the file is lost;
//! - the bytes behind the size are zero, or the tail counts as unclean and is cleaned before the size grows over it.

use super::growth::Growth;
use crate::config::{EXTEND_AFTER, TELL_FLUSHED_EVERY};
use crate::core::requests::RequestId;
use shards::Timestamp;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Uncommitted {
    since: Timestamp,
    /// The MDS has committed at least this size.
    committed: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum SizeState {
    #[default]
    Committed,
    Dirty(Uncommitted),
    /// A request tells the MDS a size. It may be for the time alone, or for a truncation, so nothing need be dirty.
    Committing(Option<Uncommitted>),
}

#[derive(Default)]
pub struct Size {
    bytes: u64,
    state: SizeState,
    /// Requests that wait until the MDS knows a size, each with that size.
    waiting: Vec<(u64, RequestId)>,
    growth: Growth<RequestId>,
    is_tail_clean: bool,
    /// A truncation was not answered, and may yet delete chunks.
    may_be_cut: bool,
    mtime_ns: i64,
    mtime: MtimeState,
    /// When the MDS was last told the time for its own sake.
    mtime_told_at: Timestamp,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum MtimeState {
    #[default]
    Committed,
    Dirty,
    /// Dirty, and a program has flushed the writes.
    Flushed,
}

impl Size {
    pub fn new(bytes: u64, mtime_ns: i64) -> Size {
        Size { bytes, mtime_ns, ..Size::default() }
    }

    fn enter(&mut self, next: SizeState) {
        use SizeState::*;
        let is_legal = match (self.state, next) {
            (Committing(_), Committing(_)) | (Committed | Dirty(_), Committed | Dirty(_)) => true,
            // A request alone changes nothing, until its answer is noted.
            (Committed, Committing(None)) | (Committing(None), Committed) => true,
            (Dirty(was), Committing(Some(is))) | (Committing(Some(was)), Dirty(is)) => was == is,
            _ => false,
        };
        assert!(is_legal, "a size can't go from {:?} to {next:?}", self.state);
        self.state = next;
        assert!(self.committed() <= self.bytes, "{next:?} is beyond the size of {}", self.bytes);
    }

    fn uncommitted(&self) -> Option<Uncommitted> {
        match self.state {
            SizeState::Committed => None,
            SizeState::Dirty(uncommitted) => Some(uncommitted),
            SizeState::Committing(uncommitted) => uncommitted,
        }
    }

    fn set_uncommitted(&mut self, uncommitted: Option<Uncommitted>) {
        self.enter(match self.state {
            SizeState::Committing(_) => SizeState::Committing(uncommitted),
            _ => uncommitted.map_or(SizeState::Committed, SizeState::Dirty),
        });
    }

    fn make_dirty(&mut self, now: Timestamp) {
        self.set_uncommitted(self.uncommitted().or(Some(Uncommitted { since: now, committed: self.bytes })));
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn committed(&self) -> u64 {
        self.uncommitted().map_or(self.bytes, |uncommitted| uncommitted.committed)
    }

    /// Whether the MDS has to be told the size.
    pub fn is_dirty(&self) -> bool {
        self.uncommitted().is_some()
    }

    pub fn is_committing(&self) -> bool {
        matches!(self.state, SizeState::Committing(_))
    }

    pub fn is_awaited(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Whether the size has been dirty for so long that it is committed without anybody asking.
    pub fn is_overdue(&self, now: Timestamp) -> bool {
        self.uncommitted().is_some_and(|uncommitted| now.since(uncommitted.since) >= EXTEND_AFTER)
    }

    /// A change has ended at `end`.
    pub fn written(&mut self, end: u64, now: Timestamp, wall_ns: i64) {
        self.mtime_written(wall_ns);
        if end > self.bytes {
            self.make_dirty(now);
            self.bytes = end;
        }
    }

    /// Takes over the size that the MDS has.
    pub fn learn(&mut self, bytes: u64) {
        assert!(!self.is_dirty() || bytes >= self.bytes, "an uncommitted size does not shrink");
        self.bytes = bytes;
    }

    /// The MDS has set the size and the time.
    pub fn set(&mut self, bytes: u64, mtime_ns: i64) {
        self.discard_uncommitted();
        (self.bytes, self.mtime_ns) = (bytes, mtime_ns);
    }

    /// The MDS is not to be told anything: it has been with the end of the lease, or it can't be any more.
    pub fn discard_uncommitted(&mut self) {
        self.set_uncommitted(None);
        self.mtime = MtimeState::Committed;
    }

    /// A truncation has failed, but the MDS may have done it, or may still do it.
    pub fn truncation_in_doubt(&mut self, now: Timestamp) {
        let since = self.uncommitted().map_or(now, |uncommitted| uncommitted.since);
        self.set_uncommitted(Some(Uncommitted { since, committed: 0 }));
        (self.is_tail_clean, self.may_be_cut) = (false, true);
    }

    pub fn may_be_cut(&self) -> bool {
        self.may_be_cut
    }

    /// A later change was answered, so the truncation is done or never will be.
    pub fn truncation_settled(&mut self) {
        self.may_be_cut = false;
    }

    pub fn is_tail_clean(&self) -> bool {
        self.is_tail_clean
    }

    pub fn set_tail_clean(&mut self, is_clean: bool) {
        self.is_tail_clean = is_clean;
    }

    /// Whether a change up to `end` has to clean the tail first.
    pub fn grows_over_unclean_tail(&self, end: u64) -> bool {
        end > self.bytes && !self.is_tail_clean
    }

    pub fn growth(&mut self) -> &mut Growth<RequestId> {
        &mut self.growth
    }

    pub fn begin_commit(&mut self) {
        assert!(!self.is_committing(), "one request at a time tells the MDS a size");
        self.enter(SizeState::Committing(self.uncommitted()));
    }

    pub fn end_commit(&mut self) {
        assert!(self.is_committing(), "no size is being committed");
        self.enter(self.uncommitted().map_or(SizeState::Committed, SizeState::Dirty));
    }

    pub fn wait_for(&mut self, size: u64, waiter: RequestId) {
        self.waiting.push((size, waiter));
    }

    /// The MDS has committed this size, or a larger one. Returns the requests that have waited for no more.
    pub fn note_committed(&mut self, size: u64, now: Timestamp) -> Vec<RequestId> {
        let left = self.uncommitted().filter(|_| size < self.bytes);
        self.set_uncommitted(
            left.map(|left| Uncommitted { since: now, committed: left.committed.max(size) }),
        );
        self.take_waiting_up_to(size)
    }

    pub fn take_waiting_up_to(&mut self, size: u64) -> Vec<RequestId> {
        let satisfied = self.waiting.extract_if(.., |(wanted, _)| self.bytes.min(*wanted) <= size);
        satisfied.map(|(_, waiter)| waiter).collect()
    }

    /// A commit has failed, and is not tried again soon unless somebody asks. Returns all requests that wait.
    pub fn note_failure(&mut self, now: Timestamp) -> Vec<RequestId> {
        self.set_uncommitted(self.uncommitted().map(|uncommitted| Uncommitted { since: now, ..uncommitted }));
        self.take_waiting_up_to(u64::MAX)
    }

    pub fn largest_awaited(&self) -> Option<u64> {
        self.waiting.iter().map(|(wanted, _)| *wanted).max()
    }

    pub fn mtime_ns(&self) -> i64 {
        self.mtime_ns
    }

    /// The time of the last write, if the MDS lacks it.
    pub fn dirty_mtime(&self) -> Option<i64> {
        (self.mtime != MtimeState::Committed).then_some(self.mtime_ns)
    }

    pub fn mtime_written(&mut self, mtime_ns: i64) {
        self.mtime_ns = mtime_ns;
        if self.mtime == MtimeState::Committed {
            self.mtime = MtimeState::Dirty;
        }
    }

    /// The MDS has this time, or will get it by other means. It stays until the next write.
    pub fn set_mtime(&mut self, mtime_ns: i64) {
        (self.mtime_ns, self.mtime) = (mtime_ns, MtimeState::Committed);
    }

    /// No flush waits for the time, because that of a virtual machine must not depend on the metadata servers.
    pub fn note_flush(&mut self) {
        if self.mtime == MtimeState::Dirty {
            self.mtime = MtimeState::Flushed;
        }
    }

    /// Whether the time is to be committed now, as all times are if `all_are_due`.
    pub fn take_mtime_due(&mut self, all_are_due: bool, now: Timestamp) -> bool {
        let is_due = match self.mtime {
            MtimeState::Committed => false,
            MtimeState::Dirty => all_are_due,
            MtimeState::Flushed => all_are_due || now.since(self.mtime_told_at) >= TELL_FLUSHED_EVERY,
        };
        if is_due {
            (self.mtime, self.mtime_told_at) = (MtimeState::Dirty, now);
        }
        is_due
    }

    /// Lets the next commit of the size carry the time of the last write. Returns whether a commit is needed.
    pub fn commit_mtime_with_size(&mut self, now: Timestamp) -> bool {
        if std::mem::take(&mut self.mtime) != MtimeState::Committed {
            self.make_dirty(now);
        }
        self.is_dirty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_grows_during_a_commit_stays_dirty_and_later_waiters_wait_on() {
        let (mut size, now) = (Size::new(10, 0), Timestamp(1));
        size.written(20, now, 1);
        size.wait_for(20, RequestId(1));
        size.begin_commit();
        size.written(30, now, 2);
        size.wait_for(30, RequestId(2));
        size.end_commit();
        assert_eq!(size.note_committed(20, now), [RequestId(1)]);
        assert_eq!((size.committed(), size.is_dirty(), size.largest_awaited()), (20, true, Some(30)));
        assert_eq!(size.note_committed(30, now), [RequestId(2)]);
        assert!(!size.is_dirty());
    }

    #[test]
    #[should_panic(expected = "one request at a time")]
    fn two_sizes_are_never_in_flight() {
        let mut size = Size::default();
        size.begin_commit();
        size.begin_commit();
    }
}
