//! Requests about locks on ranges of bytes: recalls the delegations that are in their way, and keeps refusals out of
//! the log, since a host that waits for a lock repeats its request often.

use crate::master::Master;
use crate::master::waiting::{Awaits, Deadline, Request};
use crate::server::{Context, Requester};
use crate::state::{Command, Obstacle, queries};
use std::time::Duration;
use wire::mds_api::{ClientNote, Holding, LockRequest, MdsRequest};

/// How long a request waits for recalled delegations. Then its sender is told to ask again.
const RECALL_WITHIN: Duration = Duration::from_millis(200);

impl Master {
    pub fn on_lock_request(
        &mut self,
        requester: Requester,
        mut request: Box<LockRequest>,
        deadline: Deadline,
        cx: &mut Context<'_>,
    ) {
        let client = *request.client();
        self.sessions.heard(client, requester.conn, cx.now());
        let wanted = match &*request {
            LockRequest::Set { file, holding: Holding::Locks(locks), .. } => Some((*file, &locks[..])),
            LockRequest::Test { file, lock, .. } => Some((*file, std::slice::from_ref(lock))),
            _ => None,
        };
        if let Some((file, wanted)) = wanted.filter(|_| !deadline.is_over(cx.now()))
            && let Some(Obstacle::Delegations(holders)) =
                cx.state.leases().holdings().obstacle(client, file, wanted)
        {
            for holder in holders {
                self.sessions.tell(holder, &ClientNote::RecallLocks { file }, cx);
            }
            let request = MdsRequest::Locks(request);
            return self.waiting.park(requester, request, deadline, RECALL_WITHIN, Awaits::File(file), cx);
        }
        if let LockRequest::Set { file, holding, .. } = &*request {
            if cx.refuses(
                requester,
                queries::may_hold(cx.state.namespace(), cx.state.leases(), client, *file, holding),
            ) {
                return;
            }
            // A host that has locks already must be able to give them up.
            if self.quorum.disks_are_full(cx) && !cx.state.leases().holdings().has_holding(client, *file) {
                return self.refuse_as_full(requester, cx);
            }
        }
        let request = MdsRequest::Locks(request);
        match Command::from_request(requester.head.request, cx.wall_ms(), &request) {
            Some(command) => self.mutate(requester, &command, cx),
            None => self.read(requester, Request::Mds(request), deadline, cx),
        }
    }
}
