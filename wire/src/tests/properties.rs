//! Golden samples of the messages about properties, limits and quotas, which protocol 5 adds.

use super::golden::Sample;
use crate::mds_api::*;
use crate::property::*;
use crate::usage::*;

pub(super) fn samples() -> Vec<Sample> {
    let lists: Vec<Vec<Sample>> = vec![
        variants!(MdsRequest: Properties(_)),
        variants!(MdsReply: Properties(_)),
        variants!(PropertyRequest: Get { file }, Set { file, name, value, recursive }),
        variants!(MdsRequest: Usage(_)),
        variants!(MdsReply: Usage(_)),
        variants!(ClientNote: Limits(_)),
        variants!(UsageRequest: Report { client, interval_ms, files }, BusiestFiles, Space { file }),
        variants!(UsageReply: BusiestFiles(_), Quota { quota_bytes, used_bytes, available_bytes }),
    ];
    lists.concat()
}

filled_with! {
    UsageRequest = |f| UsageRequest::Space { file: f.fill() };
    UsageReply = |f| UsageReply::BusiestFiles(f.fill());
    PropertyRequest = |f| PropertyRequest::Get { file: f.fill() };
}

filled_structs! {
    Limits { operations, bytes, max_size }
    Rate { per_s, burst }
    FileCounts { reads, writes, read_bytes, write_bytes }
    BusyFile { file, path, client, host, per_s, limits }
    Property { name, value, inherited }
}
