//! Which backups of a series expire.
//!
//! Invariant: no single clock expires a backup, even if the cluster, the host and the store all have their time from it.

use crate::catalog::Summary;

/// An interval between two backups that is longer than a day, and than so many usual ones, counts as at most a day or one
/// usual one. It may be a pause, but a clock that has jumped looks the same.
const MAX_INTERVALS: u64 = 4;
const DAY_S: u64 = 86_400;

/// A backup stays if either rule keeps it, or there is no rule. They apply to each series by itself.
#[derive(Clone, Default)]
pub struct Retention {
    pub keep_last: Option<usize>,
    /// Counted back from the newest backup.
    pub keep_within_s: Option<u64>,
    /// Backups that go whatever the rules say.
    pub names: Vec<String>,
    /// How long a pin lasts after the last sign of its run.
    pub grace_s: u64,
    /// Packs that are set aside go too, if no backup needs them.
    pub deletes_damaged: bool,
    /// The backups that a user was asked about. No other one goes, even if it has expired since.
    pub confirmed: Option<Vec<String>>,
}

impl Retention {
    /// How many of the oldest backups no rule keeps.
    pub(crate) fn expired(&self, series: &[&Summary]) -> usize {
        let by_count = self.keep_last.map(|count| series.len().saturating_sub(count));
        let by_age = self.keep_within_s.map(|within_s| {
            let ages = [0, 1, 2].map(|clock| {
                ages_s(&series.iter().map(|backup| backup.times_s[clock]).collect::<Vec<_>>(), within_s)
            });
            // What comes before an old backup is old too, whatever its own dates are.
            (0..series.len())
                .rfind(|nth| ages.iter().all(|ages| ages[*nth] > within_s))
                .map_or(0, |nth| nth + 1)
        });
        by_count.into_iter().chain(by_age).min().unwrap_or(0)
    }

    /// Whether the count and the cluster's clock alone would expire this backup.
    pub(crate) fn looks_expired(&self, series: &[&Summary], nth: usize) -> bool {
        let age_s = series[series.len() - 1].times_s[0].saturating_sub(series[nth].times_s[0]);
        self.keep_within_s.is_some_and(|within_s| age_s > within_s)
            && series.len() - nth > self.keep_last.unwrap_or(0)
    }
}

/// How much older than the last backup each one is, by one clock.
fn ages_s(times_s: &[u64], within_s: u64) -> Vec<u64> {
    let intervals: Vec<u64> = times_s.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).collect();
    let mut sorted = intervals.clone();
    sorted.sort_unstable();
    // A single interval says nothing about what is usual.
    let usual_s = if sorted.len() < 2 { 0 } else { sorted[(sorted.len() - 1) / 2] };
    let longest_s = usual_s.saturating_mul(MAX_INTERVALS).max(DAY_S);
    let mut ages = vec![0; times_s.len()];
    let mut sum_s = 0u64;
    for (nth, interval_s) in intervals.into_iter().enumerate().rev() {
        sum_s = sum_s.saturating_add(if interval_s > longest_s {
            usual_s.max(DAY_S.min(within_s / 2))
        } else {
            interval_s
        });
        ages[nth] = sum_s.min(times_s[times_s.len() - 1].saturating_sub(times_s[nth]));
    }
    ages
}
