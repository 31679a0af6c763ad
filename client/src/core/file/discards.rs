//! The chunks that discards have touched and not dropped, and when it is checked whether they are empty
//! (`requests/discards.rs`). They are only hints: a chunk is dropped for what its server says.

use shards::Timestamp;
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

/// A check begins when the file has had no discard for this long, because the next one is often in the same chunk.
const QUIET: Duration = Duration::from_secs(1);
/// Discards that never pause put it off by no more than this.
const LONGEST_DELAY: Duration = Duration::from_secs(5);

/// Both sets hold the indexes of chunks.
#[derive(Default)]
pub struct Discards {
    noted: BTreeSet<u32>,
    first_at: Timestamp,
    last_at: Timestamp,
    /// What the check in progress has not reached.
    checking: Option<BTreeSet<u32>>,
    /// The chunk that it is at, unless that is to stay.
    current: Option<u32>,
    /// The lease is to be given up, so the check ends at this time.
    deadline: Option<Timestamp>,
    pub is_timer_set: bool,
}

impl Discards {
    pub fn note(&mut self, index: u32, now: Timestamp) {
        if self.noted.is_empty() {
            self.first_at = now;
        }
        self.last_at = now;
        self.noted.insert(index);
    }

    /// These chunks are to stay, even if they are empty.
    pub fn forget(&mut self, indexes: Range<u32>) {
        self.current.take_if(|current| indexes.contains(current));
        for set in std::iter::once(&mut self.noted).chain(&mut self.checking) {
            set.extract_if(indexes.clone(), |_| true).for_each(drop);
        }
    }

    /// `None`: no chunk waits for a check.
    pub fn due_at(&self) -> Option<Timestamp> {
        (!self.noted.is_empty()).then(|| self.last_at.after(QUIET).min(self.first_at.after(LONGEST_DELAY)))
    }

    pub fn is_checking(&self) -> bool {
        self.checking.is_some()
    }

    /// Hands the noted chunks to the check. True: none is in progress, so the caller has to run it.
    pub fn begin_check(&mut self) -> bool {
        let is_new = !self.is_checking();
        self.checking.get_or_insert_default().append(&mut self.noted);
        is_new
    }

    pub fn end_check_by(&mut self, deadline: Timestamp) {
        if self.is_checking() {
            self.deadline = Some(self.deadline.map_or(deadline, |earlier| earlier.min(deadline)));
        }
    }

    /// The next chunk to check. No check follows one with a deadline, so that takes the noted chunks too.
    pub fn advance(&mut self, now: Timestamp) -> Option<u32> {
        let checking = self.checking.as_mut()?;
        if self.deadline.is_some() {
            checking.extend(std::mem::take(&mut self.noted));
        }
        self.current = checking.pop_first().filter(|_| self.deadline.is_none_or(|end| now < end));
        self.current
    }

    pub fn is_wanted(&self, index: u32) -> bool {
        self.current == Some(index)
    }

    pub fn end_check(&mut self) {
        self.checking = None;
        self.current = None;
        self.deadline = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_waits_for_a_pause_of_the_discards_but_not_for_long() {
        let mut discards = Discards::default();
        let at = |ms| Timestamp(0).after(Duration::from_millis(ms));
        assert_eq!(discards.due_at(), None);
        discards.note(1, at(0));
        discards.note(1, at(600));
        assert_eq!(discards.due_at(), Some(at(1600)));
        discards.note(2, at(4900));
        assert_eq!(discards.due_at(), Some(at(5000)));
    }
}
