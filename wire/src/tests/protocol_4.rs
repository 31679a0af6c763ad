//! Golden samples of what protocol 4 adds, in the notation of `protocol_2.rs`.

use super::golden::Sample;

pub(super) fn samples() -> Vec<Sample> {
    let lists: Vec<Vec<Sample>> = vec![];
    lists.concat()
}
