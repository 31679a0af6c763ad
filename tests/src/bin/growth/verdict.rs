//! The verdict of `cargo xtask growth`: how the cost of an operation may grow with the cluster.

/// The larger cluster has so many times the guests.
pub const FACTOR: u64 = 10;
/// A cost fails at this share of what its rule expects.
const FAILS_AT_PERCENT: u64 = 150;

/// A core runs so many instructions in the 50 ms that a turn of the master may take, even if each needs two cycles.
pub const MAX_EVENT: u64 = 50_000_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Cost {
    pub total: u64,
    /// Of one event. Only [`Growth::Sliced`] needs it.
    pub largest: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Growth {
    Flat,
    Linear,
    /// Linear in total, and no event exceeds [`MAX_EVENT`]. A ratio would tell only that the smaller cluster fills no slice.
    Sliced,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Excess {
    NothingCounted,
    Total,
    LargestEvent,
}

impl std::fmt::Display for Excess {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Excess::NothingCounted => "nothing was counted",
            Excess::Total => "it grows too fast",
            Excess::LargestEvent => "its largest event is too long",
        })
    }
}

impl Growth {
    pub fn check(self, small: Cost, large: Cost) -> Result<(), Excess> {
        let exceeds = |count: u64, expected: u64| count * 100 >= expected * FAILS_AT_PERCENT;
        let factor = if self == Growth::Flat { 1 } else { FACTOR };
        if small.total == 0 || large.total == 0 {
            Err(Excess::NothingCounted)
        } else if exceeds(large.total, small.total * factor) {
            Err(Excess::Total)
        } else if self == Growth::Sliced && large.largest > MAX_EVENT {
            Err(Excess::LargestEvent)
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cost_fails_at_one_and_a_half_times_its_rule() {
        let small = Cost { total: 1000, largest: 100 };
        let check = |growth: Growth, total, largest| growth.check(small, Cost { total, largest });
        assert_eq!(check(Growth::Flat, 1499, 1499), Ok(()));
        assert_eq!(check(Growth::Flat, 1500, 100), Err(Excess::Total));
        assert_eq!(check(Growth::Linear, 14_999, 14_999), Ok(()));
        assert_eq!(check(Growth::Linear, 15_000, 100), Err(Excess::Total));
        assert_eq!(check(Growth::Sliced, 14_999, MAX_EVENT), Ok(()));
        assert_eq!(check(Growth::Sliced, 15_000, 100), Err(Excess::Total));
        assert_eq!(check(Growth::Sliced, 10_000, MAX_EVENT + 1), Err(Excess::LargestEvent));
    }

    #[test]
    fn a_row_that_counts_nothing_fails() {
        let some = Cost { total: 1, largest: 1 };
        assert_eq!(Growth::Flat.check(some, Cost::default()), Err(Excess::NothingCounted));
        assert_eq!(Growth::Linear.check(Cost::default(), some), Err(Excess::NothingCounted));
    }
}
