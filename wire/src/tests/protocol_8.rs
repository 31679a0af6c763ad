//! Golden samples of what protocol 8 (feature level 7) adds, in the notation of `protocol_2.rs`.

use super::golden::{Sample, sample};
use crate::mds_api::*;
use crate::*;

filled_structs! {
    WaitingFile { file, waited_s, reason }
}

filled_with! {
    WaitReason = |f| WaitReason::Replicas(f.fill());
}

pub(super) fn samples() -> Vec<Sample> {
    let stamp = ClusterStamp { level: FeatureLevel::L7, id: Some(ClusterId([5; 16])) };
    let lists: Vec<Vec<Sample>> = vec![
        // One list for each enum.
        vec![sample("ClusterStamp at level 7", stamp)],
        variants!(MdsRequest: Waiting { client, files }),
        variants!(WaitReason: TooFewServers, NoSpace, Quota, Replicas(_), Metadata),
    ];
    lists.concat()
}
