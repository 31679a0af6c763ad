//! Golden samples of the messages about mirrors.

use super::golden::{Sample, sample};
use crate::mds_api::*;
use crate::{ClientId, FileId};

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
    let (client, file) = (ClientId(1), FileId(2));
    let whole = |name: &str, request: MirrorRequest| {
        sample(format!("MdsRequest::Mirror {name}"), MdsRequest::from(request))
    };
    let conflict = |side| MirrorRequest::SetConflict { client, directory: file, conflict: Some(side) };
    let messages = vec![
        whole(
            "Keep",
            MirrorRequest::Keep { client, file, id: SnapshotId([3; 16]), name: "n".into(), keep_s: 4 },
        ),
        whole("SetConflict Older", conflict(MirrorConflict::Older)),
        whole("SetConflict Newer", conflict(MirrorConflict::Newer)),
    ];
    [lists.concat(), messages].concat()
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
