//! How much the master's scans may do in a tick.
//!
//! The scans have a budget in chunks, and so have the checks and the chunk reports. But these can run at once, and guests
//! may use the same core. So all budgets shrink together while ticks take long, and requests keep their share of the time.

use crate::raft::consensus::TICK;
use std::time::Duration;

const TARGET: Duration = TICK.checked_div(2).unwrap();
const FULL_PERCENT: u8 = 100;
/// Scans must end even if something else keeps the server busy.
const MIN_PERCENT: u8 = 5;

#[derive(Clone, Copy)]
pub struct Pace {
    percent: u8,
}

impl Pace {
    pub const FULL: Pace = Pace { percent: FULL_PERCENT };

    /// The pace after a tick that took this long, or was this late. It doubles at most, since the tick may have had no work.
    pub fn after(self, delay: Duration) -> Pace {
        let percent = u128::from(self.percent) * TARGET.as_micros() / delay.max(TARGET / 2).as_micros();
        Pace { percent: percent.clamp(MIN_PERCENT.into(), FULL_PERCENT.into()) as u8 }
    }

    /// The part of a full budget that may be used now.
    pub fn scale(self, budget: usize) -> usize {
        (budget * usize::from(self.percent)).div_ceil(FULL_PERCENT.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budgets_shrink_at_once_and_grow_by_doubling() {
        let mut pace = Pace::FULL;
        let budget_after = |delay_ms| {
            pace = pace.after(Duration::from_millis(delay_ms));
            pace.scale(1000)
        };
        let delays_ms = [25, 100, 25, 60_000, 0, 0, 0, 0, 0];
        assert_eq!(delays_ms.map(budget_after), [1000, 250, 250, 50, 100, 200, 400, 800, 1000]);
    }
}
