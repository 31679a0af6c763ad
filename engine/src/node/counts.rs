//! The exchange in which a shard tells the master which chunks have changed, and the counts of their extents
//! (docs/internals/space.md). One report is under way at a time, and the master says how soon the next may follow.

use super::CsShard;
use super::reminders::Reminders;
use shards::{Io, Timestamp};
use std::time::Duration;

use wire::ChunkId;
use wire::cs_api::CsRequest;
use wire::level::Feature;
use wire::space::{ChangeOrder, Reminder};

/// The master has usually verified a suspect fragment by then.
const VERIFIED_WITHIN_S: u32 = 10;

#[derive(Default)]
pub(super) struct CountReports {
    due_at: Timestamp,
    /// When a report goes out although its counts are not complete.
    late_at: Timestamp,
    /// The master has queries for this shard.
    is_wanted: bool,
    /// A report that the master has refused.
    to_repeat: Option<CsRequest>,
    reminders: Reminders,
}

impl CountReports {
    pub fn note_wanted(&mut self) {
        self.is_wanted = true;
    }

    pub fn refused(&mut self, report: CsRequest, now: Timestamp) {
        self.to_repeat = Some(report);
        self.due_at = now.after(Duration::from_secs(1));
    }
}

impl CsShard {
    pub(super) fn report_counts(&mut self, io: &mut dyn Io) {
        let is_on = self.session.is_registered() && self.early.is_none();
        let Some(store) = self.store.as_mut().filter(|_| is_on) else { return };
        let (has_pending_changes, is_complete) = store.count_extents(io);
        let (reports, now) = (&mut self.count_reports, io.now());
        let is_due = now >= if is_complete { reports.due_at } else { reports.late_at.max(reports.due_at) };
        let has_news = has_pending_changes || reports.is_wanted || reports.reminders.has_due(now);
        if !is_due || !(has_news || reports.to_repeat.is_some()) {
            return;
        }
        let level = self.rules.cluster_info.level;
        let request = reports.to_repeat.take().or_else(|| {
            let report = store.take_count_report(|| reports.reminders.take_due(now))?;
            Some(match level.has(Feature::Reminders) {
                true => CsRequest::Changes(Box::new(report)),
                false => CsRequest::Counts(Box::new(report.counts)),
            })
        });
        if let Some(request) = request {
            reports.is_wanted = false;
            self.session.ask(io, request);
        }
    }

    /// Only the master that has answered knows of the damage, until it has had the fragment verified.
    pub(super) fn suspicion_heard(&mut self, fragment: ChunkId, now: Timestamp) {
        let reminder = Reminder { chunk: fragment, after_s: VERIFIED_WITHIN_S, needs_check: true };
        self.count_reports.reminders.add(reminder, now);
    }

    pub(super) fn counts_stored(&mut self, order: ChangeOrder, now: Timestamp) {
        let ChangeOrder { counts: order, reminders } = order;
        reminders.into_iter().for_each(|reminder| self.count_reports.reminders.add(reminder, now));
        let pause = Duration::from_millis(order.pause_ms.into());
        self.count_reports.due_at = now.after(pause);
        self.count_reports.late_at = now.after(pause.max(Duration::from_secs(2)));
        self.count_reports.is_wanted |= order.has_more;
        if let Some(store) = &mut self.store {
            store.counts_stored(order.queries, |chunk| self.count_reports.reminders.contains(chunk));
        }
    }
}
