//! The metrics of the files on a mount that are in steady use, as the disks of guests are. Only lanes count by file, and they
//! get reads and direct writes.
//!
//! Each such file makes 48 series in Prometheus, so files that are used once get none, and their number is bounded.

use crate::VolumeCounts;
use metrics::Figures;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::FileId;

/// A file is busy once it has had requests in so many seconds, with no pause of [`LONGEST_PAUSE`] between them.
const BUSY_AFTER_SECONDS: u8 = 5;
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// A busy file is forgotten after so long without a request.
const FORGET_AFTER: Duration = Duration::from_secs(3600);
/// A large host has 400 guests.
const MOST_BUSY: usize = 1024;
/// With more files that may become busy, only those of the last second are kept.
const MOST_CANDIDATES: usize = 4096;

#[derive(Default)]
pub(super) struct BusyFiles {
    /// The sum of all intervals.
    now: Duration,
    /// The seconds in which each had requests, and the last of them.
    candidates: BTreeMap<FileId, (u8, Duration)>,
    /// The totals since each became busy, and its last request.
    busy: BTreeMap<FileId, (Box<VolumeCounts>, Duration)>,
}

impl BusyFiles {
    /// Takes the counts of about a second.
    pub fn add(&mut self, interval: Duration, counts: &[(FileId, VolumeCounts)]) {
        self.now += interval;
        let now = self.now;
        self.busy.retain(|_, (_, last)| now - *last < FORGET_AFTER);
        self.candidates.retain(|_, (_, last)| now - *last < LONGEST_PAUSE);
        // Once no file gives way, none will in this second.
        let mut has_room = true;
        for (file, counts) in counts {
            if let Some((total, last)) = self.busy.get_mut(file) {
                total.add(counts);
                *last = now;
                continue;
            }
            let seconds = self.candidates.remove(file).map_or(0, |(seconds, _)| seconds) + 1;
            if seconds < BUSY_AFTER_SECONDS {
                self.candidates.insert(*file, (seconds, now));
                continue;
            }
            has_room = has_room && self.make_room();
            if has_room {
                self.busy.insert(*file, (Box::new(*counts), now));
            }
        }
        if self.candidates.len() > MOST_CANDIDATES {
            self.candidates.retain(|_, (_, last)| *last == now);
        }
    }

    /// Only a file that has paused gives way, so that the series do not change with each scrape.
    fn make_room(&mut self) -> bool {
        if self.busy.len() < MOST_BUSY {
            return true;
        }
        let paused = self.busy.iter().filter(|(_, (_, last))| self.now - *last >= LONGEST_PAUSE);
        let longest = paused.min_by_key(|(_, (_, last))| *last).map(|(file, _)| *file);
        longest.and_then(|file| self.busy.remove(&file)).is_some()
    }

    /// A copy, so that the client's thread does not wait while the figures are written.
    pub fn totals(&self) -> Vec<(FileId, VolumeCounts)> {
        self.busy.iter().map(|(file, (total, _))| (*file, **total)).collect()
    }
}

pub(super) fn add_to_figures(totals: &[(FileId, VolumeCounts)], figures: &mut Figures) {
    for (file, total) in totals {
        total.add_to_figures(&[("file", &file.0.to_string())], figures);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn used(files: impl IntoIterator<Item = u64>) -> Vec<(FileId, VolumeCounts)> {
        files
            .into_iter()
            .map(|file| (FileId(file), VolumeCounts { errors: 1, ..Default::default() }))
            .collect()
    }

    fn shown(files: &BusyFiles) -> Vec<(u64, u64)> {
        files.totals().iter().map(|(file, total)| (file.0, total.errors)).collect()
    }

    #[test]
    fn a_disk_is_found_among_a_flood_of_small_files_and_forgotten_when_idle() {
        let mut files = BusyFiles::default();
        for second in 1..=7 {
            files.add(SECOND, &used((second * 5000..(second + 1) * 5000).chain([1])));
            assert!(files.candidates.len() <= 5001);
        }
        assert_eq!(shown(&files), [(1, 3)]);
        files.add(FORGET_AFTER, &[]);
        assert!(shown(&files).is_empty() && files.candidates.is_empty());
    }

    #[test]
    fn only_a_file_that_has_paused_makes_room() {
        let mut files = BusyFiles::default();
        let most = MOST_BUSY as u64;
        (0..10).for_each(|_| files.add(SECOND, &used(0..=most)));
        assert!(shown(&files).iter().map(|(file, _)| *file).eq(0..most));
        (0..10).for_each(|_| files.add(LONGEST_PAUSE / 2, &used(1..=most)));
        assert!(shown(&files).iter().map(|(file, _)| *file).eq(1..=most));
    }
}
