//! Golden samples of [`PosixRequest`].

use super::golden::Sample;
use crate::mds_api::*;

pub(super) fn samples() -> Vec<Sample> {
    let lists: Vec<Vec<Sample>> = vec![
        variants!(MdsRequest: Posix(_)),
        variants!(PosixChange: Link { file, parent, name }, CreateUnnamed { parent, mode, uid, gid },
            RenameWhiteout { from_parent, from_name, to_parent, to_name, no_replace, uid, gid },
            SetImmutable { file, is_immutable }, SetFill { file, lease, fill },
            ShareChunks { from, to, lease, size_bytes, offset, end }),
    ];
    lists.concat()
}

filled_with! {
    PosixChange = |f| PosixChange::Link { file: f.fill(), parent: f.fill(), name: f.fill() };
}

filled_structs! {
    PosixRequest { client, change }
}
