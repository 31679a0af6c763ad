//! Golden samples of what protocol 10 (feature level 9) adds, in the notation of `protocol_2.rs`.

use super::golden::{Sample, sample};
use crate::*;

pub(super) fn samples() -> Vec<Sample> {
    let stamp = ClusterStamp { level: FeatureLevel::L9, id: Some(ClusterId([5; 16])) };
    let lists: Vec<Vec<Sample>> = vec![
        // One list for each enum.
        vec![sample("ClusterStamp at level 9", stamp)],
    ];
    lists.concat()
}
