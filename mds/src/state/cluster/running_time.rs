//! How long the cluster has run, and what its clocks showed meanwhile (`server/clocks.rs`).
//!
//! Invariants:
//! - the running time never falls;
//! - the marks ascend by their wall time;
//! - [`RunningTime::at`] may be too late, which keeps data longer, but is not too early by more than [`TOLERANCE_MS`].

use rkyv::{Archive, Deserialize, Serialize};

/// Never change these two: they decide what an entry does.
const TOLERANCE_MS: u64 = 10_000;
const MAX_MARKS: usize = 256;

/// One moment by both measures.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct Moment {
    pub running_ms: u64,
    pub wall_ms: u64,
}

impl Moment {
    /// The running time at another wall time, if both have gone at the same pace. It is negative before the first start.
    pub fn running_at(self, wall_ms: u64) -> i128 {
        i128::from(wall_ms) - self.offset_ms()
    }

    fn offset_ms(self) -> i128 {
        i128::from(self.wall_ms) - i128::from(self.running_ms)
    }
}

#[derive(Clone, Default, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct RunningTime {
    total_ms: u64,
    /// The moments at which the wall clock was found to have jumped. The first also holds for all earlier times.
    marks: Vec<Moment>,
}

impl RunningTime {
    pub fn total_ms(&self) -> u64 {
        self.total_ms
    }

    /// Whether the marks explain what the clocks show at this moment.
    pub fn explains(&self, now: Moment) -> bool {
        self.marks
            .last()
            .is_some_and(|last| last.offset_ms().abs_diff(now.offset_ms()) <= u128::from(TOLERANCE_MS))
    }

    /// The last running time at which the clocks can have shown `wall_ms`. `None` until a time is logged.
    pub fn at(&self, wall_ms: u64) -> Option<i128> {
        let next = self.marks.partition_point(|mark| mark.wall_ms <= wall_ms).max(1);
        let end_ms = self.marks.get(next).map_or(i128::MAX, |mark| mark.running_ms.into());
        Some(self.marks.get(next - 1)?.running_at(wall_ms).min(end_ms))
    }

    /// How much further than the running time the clocks have moved from running time `since_ms` until now.
    pub fn gained_ms(&self, since_ms: u64, now: Moment) -> u64 {
        let next = self.marks.partition_point(|mark| mark.running_ms <= since_ms).max(1);
        let gained_ms = self.marks.get(next - 1).map_or(0, |then| now.offset_ms() - then.offset_ms());
        gained_ms.try_into().unwrap_or(0)
    }

    pub(in crate::state) fn note(&mut self, now: Moment) {
        self.total_ms = self.total_ms.max(now.running_ms);
        let now = Moment { running_ms: self.total_ms, ..now };
        if self.explains(now) {
            return;
        }
        // A clock that was set back shows these times again.
        self.marks.retain(|mark| mark.wall_ms < now.wall_ms);
        self.marks.push(now);
        if self.marks.len() > MAX_MARKS {
            let second = self.marks.remove(1);
            let first = &mut self.marks[0];
            // Of the two, the one that makes data younger holds for both.
            first.running_ms = second.running_at(first.wall_ms).try_into().unwrap_or(0).max(first.running_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;

    #[test]
    fn no_sequence_of_jumps_makes_a_time_older_than_it_is() {
        for seed in 0..20 {
            let (mut rng, mut logged) = (shards::sim::Rng::new(seed), RunningTime::default());
            let mut now = Moment { running_ms: 0, wall_ms: 20_000 * DAY_MS };
            let mut past = Vec::new();
            for _ in 0..3 * MAX_MARKS {
                now.wall_ms += rng.below(2) * rng.below(DAY_MS);
                now.wall_ms -= u64::from(rng.below(4) == 0) * rng.below(DAY_MS / 4);
                logged.note(now);
                let ran_ms = rng.below(DAY_MS / 4);
                now = Moment { running_ms: now.running_ms + ran_ms, wall_ms: now.wall_ms + ran_ms };
                past.push(now);
            }
            assert!(logged.marks.len() <= MAX_MARKS && logged.marks.is_sorted_by_key(|mark| mark.wall_ms));
            for then in past {
                assert!(
                    logged.at(then.wall_ms).unwrap() + i128::from(TOLERANCE_MS)
                        >= i128::from(then.running_ms)
                );
            }
        }
    }

    #[test]
    fn an_outage_delays_only_what_was_there_before_it() {
        let mut logged = RunningTime::default();
        assert_eq!(logged.at(0), None);
        logged.note(Moment { running_ms: 0, wall_ms: 100 * DAY_MS });
        let back = Moment { running_ms: 2 * DAY_MS, wall_ms: 109 * DAY_MS };
        logged.note(back);
        let days = [99, 101, 105, 110].map(|day| logged.at(day * DAY_MS).unwrap() / i128::from(DAY_MS));
        assert_eq!(days, [-1, 1, 2, 3]);
        assert_eq!([DAY_MS, 2 * DAY_MS].map(|since_ms| logged.gained_ms(since_ms, back)), [7 * DAY_MS, 0]);
    }
}
