//! When the writer of a file has lasted long enough for the primary role to follow it.
//!
//! Time is counted in reports, and a client reports only periods in which it has written. Each change of host doubles
//! the wait for the next one, so the primary role comes to rest between hosts whose time slices are shorter than [`MEMORY`].

use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::time::Duration;
use wire::ClientId;

/// The wait after a writer's first report, if the primary role has not changed hosts recently.
const FIRST_WAIT_REPORTS: u32 = 2;
/// Changes of host are forgotten when a file has had one writer, or no write, for this long.
const MEMORY: Duration = Duration::from_secs(600);

#[derive(Default)]
pub struct Writer {
    slice: Option<TimeSlice>,
    reported_at: Timestamp,
    /// Where primary roles have last been moved to.
    followed: Option<String>,
    changes_of_host: u32,
}

/// The time for which one client has held the write lease.
struct TimeSlice {
    client: ClientId,
    began: Timestamp,
    reports: u32,
}

impl Writer {
    pub fn client(&self) -> Option<ClientId> {
        self.slice.as_ref().map(|slice| slice.client)
    }

    pub fn report(&mut self, client: ClientId, now: Timestamp) {
        self.slice.take_if(|slice| slice.client != client);
        let slice = self.slice.get_or_insert(TimeSlice { client, began: now, reports: 0 });
        slice.reports = slice.reports.saturating_add(1);
        if now.since(slice.began) >= MEMORY {
            self.changes_of_host = 0;
        }
        self.reported_at = now;
    }

    /// The client no longer has the write lease.
    pub fn leave(&mut self) {
        self.slice = None;
    }

    /// Whether the primary role should follow the client, which runs on `host`.
    pub fn has_lasted(&self, host: &str) -> bool {
        let is_followed = self.followed.as_deref() == Some(host) || on(Mutant::LeadFlaps);
        let doublings = if is_followed { 0 } else { self.changes_of_host };
        let wait = FIRST_WAIT_REPORTS.saturating_mul(2u32.saturating_pow(doublings));
        self.slice.as_ref().is_some_and(|slice| slice.reports > wait)
    }

    pub fn followed_to(&mut self, host: &str) {
        if self.followed.as_deref() != Some(host) {
            self.followed = Some(host.into());
            self.changes_of_host += 1;
        }
    }

    /// Whether a later decision may depend on this record.
    pub fn matters(&self, now: Timestamp) -> bool {
        (self.slice.is_some() || self.changes_of_host > 0) && now.since(self.reported_at) < MEMORY
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::mds_api::WRITING_REPORT_PERIOD;

    /// Two hosts write in time slices of these lengths. Returns the time slices in which the primary role changes hosts.
    fn followed_slices(slices_s: &[u64]) -> Vec<usize> {
        let mut writer = Writer::default();
        let mut now = Timestamp(0);
        let mut followed = Vec::new();
        for (slice, seconds) in slices_s.iter().enumerate() {
            let host = ["a", "b"][slice % 2];
            for _ in 0..seconds / WRITING_REPORT_PERIOD.as_secs() {
                now = now.after(WRITING_REPORT_PERIOD);
                writer.report(ClientId(slice as u64 % 2), now);
                if writer.has_lasted(host) && writer.followed.as_deref() != Some(host) {
                    writer.followed_to(host);
                    followed.push(slice);
                }
            }
        }
        followed
    }

    #[test]
    fn the_lead_comes_to_rest_between_hosts_that_take_turns() {
        assert!(followed_slices(&[10; 200]).is_empty());
        assert_eq!(followed_slices(&[30; 200]), [0, 1]);
        assert_eq!(followed_slices(&[590; 200]), [0, 1, 2, 3, 4, 5]);
    }

    #[test]
    fn a_long_turn_ends_the_longer_waits() {
        assert_eq!(followed_slices(&[30, 30, 30, 700, 15]), [0, 1, 4]);
        assert_eq!(followed_slices(&[700; 20]).len(), 20);
    }
}
