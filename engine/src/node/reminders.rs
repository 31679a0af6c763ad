//! The chunks and fragments for which the master has work left (docs/internals/space.md, "Reminders"). The shard keeps them,
//! so that a master needs neither memory nor a scan to come back to them.

use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use wire::ChunkId;
use wire::space::{MAX_REMINDERS, Reminder};

#[derive(Default)]
pub(super) struct Reminders {
    by_chunk: BTreeMap<ChunkId, (Timestamp, Reminder)>,
    by_time: BTreeSet<(Timestamp, ChunkId)>,
}

impl Reminders {
    /// A second reminder of a chunk neither postpones the first, nor takes its check away.
    pub fn add(&mut self, mut reminder: Reminder, now: Timestamp) {
        if on(Mutant::ForgetReminders) {
            return;
        }
        let mut due_at = now.after(Duration::from_secs(reminder.after_s.into()));
        if let Some((earlier_at, earlier)) = self.by_chunk.remove(&reminder.chunk) {
            self.by_time.remove(&(earlier_at, earlier.chunk));
            due_at = due_at.min(earlier_at);
            reminder.needs_check |= earlier.needs_check;
        }
        self.by_time.insert((due_at, reminder.chunk));
        self.by_chunk.insert(reminder.chunk, (due_at, reminder));
    }

    pub fn contains(&self, chunk: ChunkId) -> bool {
        self.by_chunk.contains_key(&chunk)
    }

    pub fn has_due(&self, now: Timestamp) -> bool {
        self.by_time.first().is_some_and(|(due_at, _)| *due_at <= now)
    }

    /// As many as fit into a report, the oldest first.
    pub fn take_due(&mut self, now: Timestamp) -> Vec<Reminder> {
        let mut due = Vec::new();
        while due.len() < MAX_REMINDERS && self.has_due(now) {
            let (_, chunk) = self.by_time.pop_first().expect("one is due");
            due.push(self.by_chunk.remove(&chunk).expect("both tables have it").1);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Timestamp {
        Timestamp::default().after(Duration::from_secs(seconds))
    }

    #[test]
    fn a_later_answer_keeps_the_earlier_time_and_check() {
        let (mut reminders, chunk) = (Reminders::default(), ChunkId(1));
        reminders.add(Reminder { chunk, after_s: 5, needs_check: true }, at(0));
        reminders.add(Reminder { chunk, after_s: 60, needs_check: false }, at(1));
        assert_eq!(reminders.take_due(at(4)), []);
        assert_eq!(reminders.take_due(at(5)), [Reminder { chunk, after_s: 60, needs_check: true }]);
        assert!(!reminders.contains(chunk) && !reminders.has_due(at(100)));
    }

    #[test]
    fn a_full_report_leaves_the_rest_for_the_next() {
        let mut reminders = Reminders::default();
        for id in 0..=MAX_REMINDERS as u64 {
            reminders.add(Reminder { chunk: ChunkId(id), after_s: 1, needs_check: false }, at(0));
        }
        assert_eq!([(); 3].map(|()| reminders.take_due(at(1)).len()), [MAX_REMINDERS, 1, 0]);
    }
}
