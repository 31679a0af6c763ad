//! Golden samples of the messages about properties, which protocol 5 adds.

use super::golden::Sample;
use crate::mds_api::*;
use crate::property::*;

pub(super) fn samples() -> Vec<Sample> {
    let lists: Vec<Vec<Sample>> = vec![
        variants!(MdsRequest: Properties(_)),
        variants!(MdsReply: Properties(_)),
        variants!(PropertyRequest: Get { file }, Set { file, name, value, recursive }),
    ];
    lists.concat()
}

filled_with! {
    PropertyRequest = |f| PropertyRequest::Get { file: f.fill() };
}

filled_structs! {
    Property { name, value, inherited }
}
