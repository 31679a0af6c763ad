//! Golden samples of the messages about mirrors.

use super::golden::Sample;
use crate::mds_api::*;

pub(super) fn samples() -> Vec<Sample> {
    let lists: Vec<Vec<Sample>> = vec![
        variants!(MdsRequest: Mirror(_)),
        variants!(MdsReply: Mirrors(_)),
        variants!(MirrorRequest: List { directory }, Set { client, directory, expected, new, contents },
            Stage { client, parent, name, like, is_kept }, Discard { client, parent, name }),
        variants!(MirrorRole: Primary, Demoted, Copy),
    ];
    lists.concat()
}

pub(super) fn guard_samples() -> Vec<Sample> {
    let lists: Vec<Vec<Sample>> = vec![
        variants!(MirrorRequest: Keep { client, file, id, name, keep_s }, SetConflict { client, directory, conflict }),
        variants!(MirrorConflict: Older, Newer),
    ];
    lists.concat()
}

filled_with! {
    MirrorConflict = |_f| MirrorConflict::Newer;
    MirrorRequest = |f| MirrorRequest::List { directory: f.fill() };
    MirrorRole = |_f| MirrorRole::Copy;
}

filled_structs! {
    Mirror { role, pair, epoch, has_synced, synced_ms, max_lag_s, peer }
    MirrorInfo { path, mirror, lag_s }
}
