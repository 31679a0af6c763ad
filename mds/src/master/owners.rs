//! Requests about the owner of a file. Asks the holder of a lease to hand it over, and keeps refusals out of the log,
//! since a host that waits for a file repeats its request often.

use super::Master;
use super::waiting::{Deadline, Request};
use crate::server::{Asker, Context};
use crate::state::{Command, queries};
use std::time::Duration;
use wire::Status;
use wire::mds_api::{ClientNote, LeaseMode, MdsRequest, OwnerAction, OwnerClaim, OwnerRequest};

/// How long a request waits for the holder. Then its sender is told to ask again.
const HAND_OVER_WITHIN: Duration = Duration::from_millis(100);

impl Master {
    pub(super) fn on_owner_request(
        &mut self,
        asker: Asker,
        mut request: OwnerRequest,
        deadline: Deadline,
        cx: &mut Context<'_>,
    ) {
        let OwnerRequest { client, file, action } = request;
        self.sessions.heard(client, asker.conn, cx.now());
        match action {
            _ if cx.state.leases().was_answered(client, asker.head.request) => {}
            OwnerAction::Take(claim) => match self.admit_claim(asker, request, claim, deadline, cx) {
                Some(claim) => request.action = OwnerAction::Take(claim),
                None => return,
            },
            // So that it releases its lease at once when it closes the file: its process may exit then.
            OwnerAction::Offer => self.sessions.tell(client, &ClientNote::Wanted { file }, cx),
            _ => {}
        }
        let request = MdsRequest::Owner(Box::new(request));
        match Command::from_request(asker.head.request, cx.wall_ms(), &request) {
            Some(command) => self.mutate(asker, &command, cx),
            None => self.read(asker, Request::Mds(request), deadline, cx),
        }
    }

    /// The claim to propose. `None`: the request was refused, or waits.
    fn admit_claim(
        &mut self,
        asker: Asker,
        request: OwnerRequest,
        claim: OwnerClaim,
        deadline: Deadline,
        cx: &mut Context<'_>,
    ) -> Option<OwnerClaim> {
        let (OwnerRequest { client, file, .. }, state, now) = (request, cx.state, cx.now());
        // The sender may be the first to see that a predecessor has exited, but this server must see it too.
        let writer = state
            .namespace()
            .leases_of_file(file)
            .iter()
            .find(|lease| lease.excludes(client, LeaseMode::Read));
        let claim = match claim {
            OwnerClaim::Restarted(generation)
                if !writer.is_some_and(|w| self.sessions.has_left(w.client)) =>
            {
                OwnerClaim::Owner(generation)
            }
            _ => claim,
        };
        // These refusals are final, so they go through the log: a master that was deposed has an old state.
        let is_refused =
            queries::check_claim(state.namespace(), state.leases(), state.recoveries(), client, file, claim)
                .is_err();
        let Some(writer) = writer.filter(|_| !is_refused && !matches!(claim, OwnerClaim::Restarted(_)))
        else {
            return Some(claim);
        };
        let holder = writer.client;
        if deadline.is_over(now) {
            let status =
                if self.sessions.is_unheard(holder, now) { Status::HolderAway } else { Status::FileBusy };
            cx.refuse(asker, status, state.leases().describe_holder(writer));
            return None;
        }
        if state.leases().holdings().has_lock_delegation(holder, file) {
            self.sessions.tell(holder, &ClientNote::RecallLocks { file }, cx);
        }
        self.sessions.tell(holder, &ClientNote::HandOver { file }, cx);
        let request = MdsRequest::Owner(Box::new(request));
        self.waiting.park(asker, request, deadline, HAND_OVER_WITHIN, Some(file), cx);
        None
    }
}
