//! The exchange in which a shard tells the master which chunks have changed, and the counts of their extents
//! (docs/internals/space.md). One report is under way at a time, and the master says how soon the next may follow.

use super::CsShard;
use shards::{Io, Timestamp};
use std::time::Duration;

use wire::cs_api::CsRequest;
use wire::space::{CountOrder, CountReport};

#[derive(Default)]
pub(super) struct CountReports {
    due_at: Timestamp,
    /// When a report goes out although its counts are not complete.
    late_at: Timestamp,
    /// The master has queries for this shard.
    is_wanted: bool,
    /// A report that the master has refused.
    to_repeat: Option<Box<CountReport>>,
}

impl CountReports {
    pub fn note_wanted(&mut self) {
        self.is_wanted = true;
    }

    pub fn refused(&mut self, report: Box<CountReport>, now: Timestamp) {
        self.to_repeat = Some(report);
        self.due_at = now.after(Duration::from_secs(1));
    }
}

impl CsShard {
    pub(super) fn report_counts(&mut self, io: &mut dyn Io) {
        let is_on = self.session.is_registered() && self.early.is_none();
        let Some(store) = self.store.as_mut().filter(|_| is_on) else { return };
        let (has_pending_changes, is_complete) = store.count_extents(io);
        let reports = &mut self.count_reports;
        let is_due =
            io.now() >= if is_complete { reports.due_at } else { reports.late_at.max(reports.due_at) };
        if !is_due || !(has_pending_changes || reports.is_wanted || reports.to_repeat.is_some()) {
            return;
        }
        if let Some(report) = reports.to_repeat.take().or_else(|| store.take_count_report().map(Box::new)) {
            reports.is_wanted = false;
            self.session.ask(io, CsRequest::Counts(report));
        }
    }

    pub(super) fn counts_stored(&mut self, order: CountOrder, now: Timestamp) {
        let pause = Duration::from_millis(order.pause_ms.into());
        self.count_reports.due_at = now.after(pause);
        self.count_reports.late_at = now.after(pause.max(Duration::from_secs(2)));
        self.count_reports.is_wanted |= order.has_more;
        if let Some(store) = &mut self.store {
            store.counts_stored(order.queries);
        }
    }
}
