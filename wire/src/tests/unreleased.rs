//! Golden samples of what no release has yet, in the notation of `protocol_2.rs`.

use super::golden::Sample;

pub(super) fn samples() -> Vec<Sample> {
    let mut all = Vec::new();
    all.extend(super::mirrors::guard_samples());
    all
}
