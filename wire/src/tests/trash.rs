//! Golden samples of the messages about the trash.

use super::golden::Sample;
use crate::mds_api::*;

pub(super) fn samples() -> Vec<Sample> {
    let lists: Vec<Vec<Sample>> = vec![
        variants!(MdsRequest: Trash(_)),
        variants!(MdsReply: Trash(_)),
        variants!(TrashRequest: Totals, List { root, path, after }, Restore(_), Purge(_)),
    ];
    lists.concat()
}

filled_with! {
    TrashRequest = |f| TrashRequest::List { root: f.fill(), path: f.fill(), after: f.fill() };
}

filled_structs! {
    Restored { file, directory, name }
    TrashPage { entries, next, totals }
    TrashTotals { files, used_bytes }
    TrashEntry { file, directory, path, kind, size_bytes, used_bytes, removed_ms, expires_ms }
}
