//! Golden samples of the messages about locks on ranges of bytes.

use super::golden::Sample;
use crate::mds_api::*;

pub(super) fn samples() -> Vec<Sample> {
    let lists: Vec<Vec<Sample>> = vec![
        variants!(MdsRequest: Locks(_)),
        variants!(MdsReply: Locks(_)),
        variants!(ClientNote: RecallLocks { file }),
        variants!(LockRequest: Set { client, file, holding }, Drop { client, file }, Test { client, file, lock }),
        variants!(Holding: Locks(_), Delegation(_)),
        variants!(LockKind: Shared, Exclusive),
    ];
    lists.concat()
}

filled_with! {
    LockRequest = |f| LockRequest::Drop { client: f.fill(), file: f.fill() };
    Holding = |f| Holding::Locks(f.fill());
    LockKind = |_| LockKind::Exclusive;
}

filled_structs! {
    RangeLock { first, last, kind, owner, handle, pid }
}
