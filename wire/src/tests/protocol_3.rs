//! Golden samples of what protocol 3 adds, in the notation of `protocol_2.rs`.

use super::golden::Sample;
use crate::hello::{About, Challenge3, Proof3};
use crate::mds_api::*;
use crate::*;

pub(super) fn samples() -> Vec<Sample> {
    let lists: Vec<Vec<Sample>> = vec![
        wholes!(Challenge3, Proof3, ClusterInfo),
        variants!(MdsRequest: Versions, Finalize { level }),
        variants!(MdsReply: Versions(_)),
        variants!(ProgramRole: Mds, Cs, Client),
    ];
    lists.concat()
}

filled_with! {
    FeatureLevel = |f| FeatureLevel(f.fill());
    ClusterId = |f| ClusterId(f.fill());
    ProgramRole = |_| ProgramRole::Client;
}

filled_structs! {
    Challenge3 { challenge, about }
    Proof3 { proof, about }
    About { release, cluster_info }
    ClusterInfo { level, id }
    Release { version, protocol, level }
    Versions { cluster_info, programs }
    Program { role, id, place, release }
}
