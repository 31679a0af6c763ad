//! Requests about the owner of a file. Asks the holder of a lease to hand it over, and keeps refusals out of the log,
//! since a host that waits for a file repeats its request often.

use crate::master::Master;
use crate::master::waiting::{Awaits, Deadline, Request};
use crate::server::{Context, Requester};
use crate::state::{Command, Refusal, State, queries};
use std::time::Duration;
use wire::Status;
use wire::mds_api::{ClientNote, LeaseMode, MdsRequest, OwnerAction, OwnerClaim, OwnerRequest};

/// How long a request waits for the holder. Then its sender is told to ask again.
const HAND_OVER_WITHIN: Duration = Duration::from_millis(100);

impl Master {
    pub fn on_owner_request(
        &mut self,
        requester: Requester,
        mut request: OwnerRequest,
        deadline: Deadline,
        cx: &mut Context<'_>,
    ) {
        let OwnerRequest { client, file, action } = request;
        self.sessions.heard(client, requester.conn, cx.now());
        match action {
            OwnerAction::Take(claim) => match self.admit_claim(requester, request, claim, deadline, cx) {
                Some(claim) => request.action = OwnerAction::Take(claim),
                None => return,
            },
            // Standbys repeat these three all the time.
            OwnerAction::StandBy(claim) if is_recorded(cx.state, request, claim, false) => {
                request.action = OwnerAction::Get
            }
            OwnerAction::StandByAsTarget(since)
                if is_recorded(cx.state, request, OwnerClaim::Successor(since), true) =>
            {
                request.action = OwnerAction::Get
            }
            OwnerAction::Inherit(_) => {
                if let Err(why) =
                    queries::check_inheritance(cx.state.namespace(), cx.state.leases(), client, file)
                {
                    return cx.refuse(requester, why.status, why.detail);
                }
            }
            // So that it releases its lease at once when it closes the file: its process may exit then.
            OwnerAction::Offer => self.sessions.tell(client, &ClientNote::Wanted { file }, cx),
            _ => {}
        }
        let request = MdsRequest::Owner(Box::new(request));
        match Command::from_request(requester.head.request, cx.wall_ms(), &request) {
            Some(command) => self.mutate(requester, &command, cx),
            None => self.read(requester, Request::Mds(request), deadline, cx),
        }
    }

    /// The claim to propose. `None`: the request was refused, or waits.
    fn admit_claim(
        &mut self,
        requester: Requester,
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
        let is_refused = match queries::check_claim(
            state.namespace(),
            state.leases(),
            state.recoveries(),
            client,
            file,
            claim,
        ) {
            Err(why) if why.status == Status::FileBusy => {
                self.await_holder(requester, request, why, deadline, cx);
                return None;
            }
            // The other refusals are final, so they go through the log: a master that was deposed has an old state.
            checked => checked.is_err(),
        };
        let Some(writer) = writer.filter(|_| !is_refused && !matches!(claim, OwnerClaim::Restarted(_)))
        else {
            return Some(claim);
        };
        let holder = writer.client;
        if !deadline.is_over(now) {
            if state.leases().holdings().has_lock_delegation(holder, file) {
                self.sessions.tell(holder, &ClientNote::RecallLocks { file }, cx);
            }
            let is_target = queries::standbys(state.leases(), file)
                .any(|standby| standby.client == client && standby.is_announced);
            let note =
                if is_target { ClientNote::HandOverToTarget { file } } else { ClientNote::HandOver { file } };
            self.sessions.tell(holder, &note, cx);
        }
        let status =
            if self.sessions.is_unheard(holder, now) { Status::HolderAway } else { Status::FileBusy };
        let why = Refusal { status, detail: state.leases().describe_holder(writer) };
        self.await_holder(requester, request, why, deadline, cx);
        None
    }

    /// Lets the request wait for the file's release, or refuses it if it has waited.
    fn await_holder(
        &mut self,
        requester: Requester,
        request: OwnerRequest,
        why: Refusal,
        deadline: Deadline,
        cx: &mut Context<'_>,
    ) {
        if deadline.is_over(cx.now()) {
            return cx.refuse(requester, why.status, why.detail);
        }
        let parked = MdsRequest::Owner(Box::new(request));
        self.waiting.park(requester, parked, deadline, HAND_OVER_WITHIN, Awaits::File(request.file), cx);
    }
}

/// Whether the sender stands by already as it asks to.
fn is_recorded(state: &State, request: OwnerRequest, claim: OwnerClaim, is_announced: bool) -> bool {
    let OwnerRequest { client, file, .. } = request;
    let claim = queries::judged_claim(state.leases(), client, file, claim);
    queries::standbys(state.leases(), file).any(|standby| {
        standby.client == client && standby.claim == claim && (standby.is_announced || !is_announced)
    })
}
