//! What this client has done with each volume and has not yet told the master, for the usage records
//! (docs/internals/usage-records.md). The master knows which files are volumes; this only leaves out the small ones.
//!
//! Invariant: a count leaves here once, in a request that the session carries out at most once.

use shards::Timestamp;
use shards::numbers::ByNumber;
use std::time::Duration;
use wire::FileId;
use wire::mds_api::{DelayCause, SlowRequest};
use wire::usage::FileCounts;
use wire::usage::records::{Activity, STALL_US};

/// An empty qcow2 file is larger.
const MIN_BYTES: u64 = 128 << 10;
const SEND_EVERY: Duration = Duration::from_secs(30);
/// The counts of lanes come this late at most.
const LANES_REPORT_WITHIN: Duration = Duration::from_secs(3);

pub fn is_stall(waited: Duration) -> bool {
    waited >= Duration::from_micros(STALL_US)
}

#[derive(Default)]
struct Account {
    unsent: Activity,
    /// Unix time until which its stalls are counted.
    stalled_until_ms: u64,
    /// The master knows its path, which it needs if the file is deleted before the next counts come.
    was_sent: bool,
    closed_at: Option<Timestamp>,
}

#[derive(Default)]
pub struct Accounts {
    files: ByNumber<FileId, Account>,
    /// Files whose counts do not wait for the others: new and closed ones.
    urgent: Vec<FileId>,
    sent_at: Timestamp,
}

impl Accounts {
    /// `size_bytes`: 0 if the file is not open any more.
    pub fn add(&mut self, file: FileId, size_bytes: u64, counts: &FileCounts) {
        if size_bytes >= MIN_BYTES || self.files.contains_key(&file) {
            let account = self.files.entry(file).or_default();
            account.unsent.requests.add(counts);
            self.urgent.extend((!account.was_sent || account.closed_at.is_some()).then_some(file));
        }
    }

    /// The slowest request of a file that has ended in the last second. Stalls that overlap count once.
    pub fn add_slowest(&mut self, file: FileId, request: &SlowRequest) {
        self.add_stall(file, Duration::from_micros(request.took_us), request.cause, request.ended_ms);
    }

    /// A request has waited this long by `now_ms`. It counts before it ends, as its host may crash or be reset first.
    pub fn add_stall(&mut self, file: FileId, waited: Duration, cause: DelayCause, now_ms: u64) {
        if let Some(account) = self.files.get_mut(&file).filter(|_| is_stall(waited)) {
            let began_ms = now_ms.saturating_sub(waited.as_millis() as u64).max(account.stalled_until_ms);
            account.unsent.add_stall(cause, now_ms.saturating_sub(began_ms));
            account.stalled_until_ms = account.stalled_until_ms.max(now_ms);
        }
    }

    pub fn closed(&mut self, file: FileId, size_bytes: u64, now: Timestamp) {
        if size_bytes >= MIN_BYTES || self.files.contains_key(&file) {
            self.files.entry(file).or_default().closed_at = Some(now);
            self.urgent.push(file);
        }
    }

    pub fn take_due(&mut self, now: Timestamp, takes_all: bool) -> Vec<(FileId, Activity)> {
        let is_period_over = takes_all || now.since(self.sent_at) >= SEND_EVERY;
        let mut due = std::mem::take(&mut self.urgent);
        if is_period_over {
            self.sent_at = now;
            self.files.retain(|_, account| {
                let may_get_more =
                    account.closed_at.take().is_some_and(|at| now.since(at) < LANES_REPORT_WITHIN);
                account.closed_at = may_get_more.then_some(now);
                may_get_more || account.unsent != Activity::default()
            });
            due.extend(self.files.keys());
        }
        due.sort_unstable();
        let take = |file| {
            let account =
                self.files.get_mut(&file).filter(|account| account.unsent != Activity::default())?;
            account.was_sent = true;
            Some((file, std::mem::take(&mut account.unsent)))
        };
        due.into_iter().filter_map(take).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use wire::Work;

    #[test]
    fn each_count_is_sent_once_and_overlapping_stalls_count_once() {
        let (file, at) = (FileId(7), |s: u64| Timestamp(s * 1_000_000_000));
        let write = FileCounts { writes: 1, ..FileCounts::default() };
        let mut accounts = Accounts::default();
        let writes = |due: Vec<(FileId, Activity)>| due.iter().map(|(_, a)| a.requests.writes).sum::<u64>();
        accounts.add(FileId(8), 4096, &write);
        accounts.add(file, 1 << 30, &write);
        assert_eq!(writes(accounts.take_due(at(1), false)), 1, "the first count goes at once");
        accounts.add(file, 1 << 30, &write);
        for (ended_ms, took_us) in [(5000, 999_999), (9000, 3_000_000), (10_000, 2_000_000)] {
            let (work, cause) = (Work::Write, DelayCause::Quota);
            accounts.add_slowest(
                file,
                &SlowRequest { ended_ms, work, offset_bytes: 0, length_bytes: 0, took_us, cause },
            );
        }
        assert_eq!(accounts.take_due(at(2), false), []);
        accounts.closed(file, 1 << 30, at(3));
        let due = accounts.take_due(at(3), false);
        assert_eq!((due[0].1.stalled_ms, writes(due)), ([0, 0, 0, 0, 0, 4000, 0, 0], 1));
        accounts.add(file, 0, &write);
        assert_eq!([4, 40].map(|s| writes(accounts.take_due(at(s), false))), [1, 0], "a lane reports late");
        assert!(accounts.files.is_empty());
    }
}
