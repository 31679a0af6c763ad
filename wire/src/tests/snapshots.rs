//! Golden samples of the messages about snapshots (protocol 5).

use super::golden::Sample;
use crate::mds_api::*;

pub(super) fn samples() -> Vec<Sample> {
    let lists: Vec<Vec<Sample>> = vec![
        variants!(MdsRequest: Snapshot(_)),
        variants!(MdsReply: Snapshot(_)),
        variants!(ClientNote: LookAgain { file }),
        variants!(SnapshotRequest: Create { file, source, name, id, created_ms }, List { file },
            Rollback { client, file, to }, Delete { client, file, id }, Origins { files }, Unshared { root, from }),
        variants!(SnapshotReply: List(_), Origins(_), Unshared { chunks, next }),
    ];
    lists.concat()
}

filled_with! {
    SnapshotRequest = |f| SnapshotRequest::List { file: f.fill() };
    SnapshotReply = |f| SnapshotReply::List(f.fill());
}

filled_structs! {
    SnapshotId(_)
    SnapshotInfo { name, id, created_ms, root, is_directory, files, size_bytes, every_s }
}
