//! The files whose requests have waited long. The master is told, so that `pstorage health` can name them.

use shards::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::FileId;
use wire::mds_api::{MAX_WAITING_FILES, WaitReason, WaitingFile};

const REPORT_EVERY: Duration = Duration::from_secs(1);
/// A change of master or of primary takes less, and is no fault.
const REPORT_FROM: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct WaitReport {
    /// The oldest request of each file that was noted since the last report.
    oldest: BTreeMap<FileId, (Timestamp, WaitReason)>,
    due_at: Timestamp,
    /// The last report named a file, so the master must hear when none waits any more.
    is_raised: bool,
}

impl WaitReport {
    /// A request that began at `since` has not ended. To be called for each such request at every tick.
    pub fn note(&mut self, file: FileId, since: Timestamp, reason: WaitReason, now: Timestamp) {
        if now.since(since) >= REPORT_FROM {
            let oldest = self.oldest.entry(file).or_insert((since, reason));
            *oldest = (*oldest).min((since, reason));
        }
    }

    /// The whole list, the longest wait first, if it is to be sent now.
    pub fn due(&mut self, now: Timestamp) -> Option<Vec<WaitingFile>> {
        if now < self.due_at || self.oldest.is_empty() && !self.is_raised {
            return None;
        }
        (self.due_at, self.is_raised) = (now.after(REPORT_EVERY), !self.oldest.is_empty());
        let waiting =
            |(file, (since, reason))| WaitingFile { file, waited_s: now.since(since).as_secs(), reason };
        let mut files: Vec<WaitingFile> = std::mem::take(&mut self.oldest).into_iter().map(waiting).collect();
        files.sort_by_key(|file| std::cmp::Reverse(file.waited_s));
        files.truncate(MAX_WAITING_FILES);
        Some(files)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_request_of_a_file_is_reported_while_it_waits_and_withdrawn_once() {
        let (mut report, at) = (WaitReport::default(), |tick: u64| Timestamp(tick * 100_000_000));
        let mut sent = Vec::new();
        for tick in 0..100 {
            if tick <= 40 {
                report.note(FileId(7), at(5), WaitReason::TooFewServers, at(tick));
                report.note(FileId(7), at(0), WaitReason::Quota, at(tick));
            }
            sent.extend(report.due(at(tick)));
        }
        let waited = |waited_s| vec![WaitingFile { file: FileId(7), waited_s, reason: WaitReason::Quota }];
        assert_eq!(sent, [waited(3), waited(4), Vec::new()]);
    }
}
