//! The bytes that conversions may still write to each chunk server (`mds.encode.daily_writes`), which spares its flash.
//!
//! A server's allowance grows steadily up to a limit, and a job is charged when it has ended. The smaller the gain of a job, the
//! more of the allowance it must leave. So the best jobs go first when writes are scarce, without a queue of all chunks.

use shards::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;
use wire::CsId;

const DAY: Duration = Duration::from_secs(86_400);
/// A day's allowance can be saved up, as the scan of a large cluster finds its work in a few waves. A small server saves this much.
const MIN_SAVED_BYTES: u64 = 1 << 30;

/// What was written and is not yet paid off, at some time.
#[derive(Clone, Copy)]
struct Debt {
    bytes: u64,
    at: Timestamp,
}

#[derive(Default)]
pub(super) struct Allowances(BTreeMap<CsId, Debt>);

fn earned(daily_bytes: u64, time: Duration) -> u64 {
    (u128::from(daily_bytes) * time.as_millis() / DAY.as_millis()) as u64
}

impl Allowances {
    fn debt(&self, cs: CsId, daily_bytes: u64, now: Timestamp) -> u64 {
        let debt = self.0.get(&cs).filter(|_| daily_bytes > 0);
        debt.map_or(0, |debt| debt.bytes.saturating_sub(earned(daily_bytes, now.since(debt.at))))
    }

    /// Whether a job may begin that frees so many bytes for each hundred that it writes. `daily_bytes`: 0 for no limit.
    pub fn admits(&self, cs: CsId, daily_bytes: u64, gain_percent: u64, now: Timestamp) -> bool {
        let saved = daily_bytes.max(MIN_SAVED_BYTES);
        self.debt(cs, daily_bytes, now) < saved / 200 * (100 + gain_percent.min(100))
    }

    pub fn charge(&mut self, cs: CsId, daily_bytes: u64, bytes: u64, now: Timestamp) {
        let bytes = self.debt(cs, daily_bytes, now) + bytes;
        self.0.insert(cs, Debt { bytes, at: now });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAILY_BYTES: u64 = 800 << 30;
    const JOB_BYTES: u64 = 64 << 20;

    /// The bytes that jobs of each gain write on the second day, if each wants to begin every second.
    fn written<const N: usize>(daily_bytes: u64, gains: [u64; N]) -> [u64; N] {
        let (mut allowances, mut written) = (Allowances::default(), [0; N]);
        for second in 0..2 * DAY.as_secs() {
            let now = Timestamp(0).after(Duration::from_secs(second));
            for (gain, written) in gains.iter().zip(&mut written) {
                if allowances.admits(CsId(1), daily_bytes, *gain, now) {
                    allowances.charge(CsId(1), daily_bytes, JOB_BYTES, now);
                    *written += if second < DAY.as_secs() { 0 } else { JOB_BYTES };
                }
            }
        }
        written
    }

    #[test]
    fn jobs_write_the_daily_share_and_the_greatest_gain_gets_it() {
        let is_daily_share = |bytes: u64| bytes.abs_diff(DAILY_BYTES) <= 2 * JOB_BYTES;
        assert!(is_daily_share(written(DAILY_BYTES, [17])[0]));
        let [small, great] = written(DAILY_BYTES, [17, 100]);
        assert!(small == 0 && is_daily_share(great), "{small} and {great} bytes");
        assert_eq!(written(0, [17]), [DAY.as_secs() * JOB_BYTES]);
    }
}
