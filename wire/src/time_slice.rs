//! What a disk tells a copy in the answer to a piece (docs/internals/placement.md, "The share of a copy").
//!
//! An answer with [`flags::TIME_SLICE`] has it in the place of its offset:
//! | bits | field |
//! |---|---|
//! | 0..16 | the time of a piece, in microseconds |
//! | 16..32 | the wait, in units of 32 microseconds |

use crate::{Head, flags};
use std::time::Duration;

const WAIT_UNIT_US: u32 = 32;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TimeSlice {
    /// From now until the disk has time for another piece that its clients do not need.
    pub wait: Duration,
    /// How long a piece occupies the disk.
    pub piece: Duration,
}

impl TimeSlice {
    pub fn of(answer: &Head) -> Option<TimeSlice> {
        answer.has(flags::TIME_SLICE).then(|| TimeSlice {
            wait: Duration::from_micros(((answer.offset_bytes >> 16) * WAIT_UNIT_US).into()),
            piece: Duration::from_micros((answer.offset_bytes & 0xffff).into()),
        })
    }

    /// Times that do not fit are cut to the longest that do.
    pub fn put_into(self, answer: &mut Head) {
        let field =
            |time: Duration, unit_us: u32| (time.as_micros() / u128::from(unit_us)).min(0xffff) as u32;
        answer.flags |= flags::TIME_SLICE;
        answer.offset_bytes = field(self.wait, WAIT_UNIT_US) << 16 | field(self.piece, 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Kind;

    #[test]
    fn an_answer_carries_a_time_slice_up_to_the_limits_of_its_fields() {
        let mut answer = Head { offset_bytes: 4096, ..Head::new(Kind::Stored, 1) };
        assert_eq!(TimeSlice::of(&answer), None);
        let slice = TimeSlice { wait: Duration::from_secs(2), piece: Duration::from_micros(13_001) };
        slice.put_into(&mut answer);
        assert_eq!(TimeSlice::of(&answer), Some(slice));
        TimeSlice { wait: Duration::MAX, piece: Duration::MAX }.put_into(&mut answer);
        assert_eq!(answer.offset_bytes, u32::MAX);
    }
}
