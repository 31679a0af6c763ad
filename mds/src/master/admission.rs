//! Decides whether a request of a client or tool goes on, waits or is refused (docs/internals/metadata-server.md).
//!
//! Invariants:
//! - the first check that stops a request decides, and no later one sees it;
//! - a check neither answers a request nor keeps it. It may start what the request waits for, such as a recall;
//! - a request that has waited passes all checks again, so each check must be safe to repeat.

use super::Master;
use super::clients::guests::GUESTS_REPORTED_AFTER;
use super::clients::volumes;
use super::cluster::events::COMPLAIN_AGAIN;
use super::cluster::{nodes, quorum, recovery, upgrade};
use super::files::{holds, keys, properties};
use super::waiting::Deadline;
use crate::server::{Context, Requester};
use crate::state::{Refusal, queries};
use shards::mutant::{Mutant, on};
use std::time::Duration;
use wire::mds_api::{
    ClientNote, FenceRequest, KeyStep, LeaseMode, MdsReply, MdsRequest, Severity, SnapshotRequest,
    VolumeRequest,
};
use wire::{ClientId, FileId, LeaseId, Status};

/// How long a request to open a file for writing waits for clients that only read it.
const MAKE_WAY: Duration = Duration::from_millis(200);
/// How long the removal of a volume waits for its writer. A mount returns a lease only after `close` has returned.
const CLOSED_WITHIN: Duration = Duration::from_secs(2);
/// A request whose work takes several ticks waits until that is done. This only limits its other waits.
pub(super) const LONG_WORK: Duration = Duration::from_secs(10);

/// `Ok` lets the request go on.
pub type Verdict = Result<(), Stop>;

pub enum Stop {
    Wait(Wait),
    Refuse(Refusal),
    /// It was carried out for this session already, with this answer.
    Repeat(ClientId, Box<MdsReply>),
}

/// What a request waits for.
pub enum Wait {
    /// The end of the snapshot or rollback of this tree.
    Barrier {
        top: FileId,
    },
    /// Other clients give this file or directory back, or a step of its truncation is applied.
    File {
        file: FileId,
        within: Duration,
    },
    /// Its first attempt is applied.
    Entry,
    /// The end of the rollback that its first attempt has begun.
    Rollback,
    /// The chunk servers find this new master.
    Servers,
    Tick,
}

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Stop {
        Stop::Refuse(refusal)
    }
}

pub(super) fn wait(reason: Wait) -> Verdict {
    Err(Stop::Wait(reason))
}

pub(super) fn refuse(status: Status, detail: impl Into<String>) -> Verdict {
    Err(Stop::Refuse(Refusal { status, detail: detail.into() }))
}

/// A rename of a volume that has a writer must not fail in the way that makes `mv` copy it.
fn check_copied_volumes(
    request: &MdsRequest,
    by_rights: &Result<(), Refusal>,
    deadline: Deadline,
    cx: &Context<'_>,
) -> Verdict {
    match queries::written_volume_copied_after(cx.state, request, by_rights) {
        Some((_, refusal)) if deadline.is_over(cx.now()) => Err(refusal.into()),
        Some((file, _)) => wait(Wait::File { file, within: CLOSED_WITHIN }),
        None => Ok(()),
    }
}

/// The state refuses the removal if the writer is still there afterwards.
fn await_closed_volumes(request: &MdsRequest, deadline: Deadline, cx: &Context<'_>) -> Verdict {
    let written =
        queries::written_volume_removed_by(cx.state, request).filter(|_| !deadline.is_over(cx.now()));
    written.map_or(Ok(()), |file| wait(Wait::File { file, within: CLOSED_WITHIN }))
}

impl Master {
    /// Also brings the request into the form that the state expects: a confined node's root becomes its directory, and a
    /// property gets its stored value.
    pub(super) fn admit(
        &mut self,
        requester: Requester,
        request: &mut MdsRequest,
        deadline: Deadline,
        cx: &mut Context<'_>,
    ) -> Verdict {
        let state = cx.state;
        let sender = cx.net.sender(requester.conn);

        // Rights precede all that looks at a file, so that no refusal tells of files outside the sender's subtree.
        upgrade::check_level(request, cx)?;
        let by_rights = sender.admit(state, request);
        if by_rights.is_ok() {
            self.check_repetition(requester.head.request, request, cx)?;
        }
        check_copied_volumes(request, &by_rights, deadline, cx)?;
        by_rights?;
        self.fence_requests.admit(requester.conn, request, state)?;

        // What the files forbid precedes all waits, so that such a request disturbs no other client.
        queries::check_frozen(state, request)?;
        queries::check_mirrors(state, request)?;
        queries::check_marks(state, request)?;
        keys::check(request, sender, state)?;

        // The request's own work begins only when no other work is in its way.
        self.check_barriers(request, cx)?;
        self.delegations.check(requester, request, deadline, &mut self.sessions, cx)?;
        await_closed_volumes(request, deadline, cx)?;
        self.measure_trees(request, cx)?;
        self.truncate_in_steps(requester, request, cx)?;

        // Preconditions need the sizes of the trees, and to know which servers are up.
        self.check_new_master(request, deadline, cx)?;
        self.check_preconditions(requester, request, cx)?;
        self.check_old_guests(request, cx)?;
        self.check_late_writes(request, cx)?;

        // Last, because a writer's queue position is granted for the next log entry.
        self.check_holders(request, deadline, cx)
    }

    /// A client takes a change that later ones overtake for not carried out, and lets them displace its answer. So a
    /// repetition of one that was carried out must not wait for anything else.
    fn check_repetition(&self, number: u64, request: &mut MdsRequest, cx: &Context<'_>) -> Verdict {
        let Some(client) = request.permission().session.filter(|client| *client != ClientId(0)) else {
            return Ok(());
        };
        if on(Mutant::RepetitionsWait) || on(Mutant::RepeatsAreRecorded) {
            return Ok(());
        }
        if cx.state.snapshots().request_of_rollback() == Some((client, number)) {
            return wait(Wait::Rollback);
        }
        match cx.state.leases().answer_to(client, number) {
            Some(reply) => Err(Stop::Repeat(client, Box::new(reply))),
            None if self.waiting.is_in_log(client, number) => wait(Wait::Entry),
            None => Ok(()),
        }
    }

    fn check_barriers(&self, request: &mut MdsRequest, cx: &Context<'_>) -> Verdict {
        self.freezes.barrier_against(request, cx.state).map_or(Ok(()), |top| wait(Wait::Barrier { top }))
    }

    /// A quota needs the size of a tree that enters it.
    fn measure_trees(&mut self, request: &MdsRequest, cx: &Context<'_>) -> Verdict {
        if self.limits.measure(request, cx.state, cx.now()) { Ok(()) } else { wait(Wait::Tick) }
    }

    fn truncate_in_steps(
        &mut self,
        requester: Requester,
        request: &MdsRequest,
        cx: &mut Context<'_>,
    ) -> Verdict {
        // A truncation that will be refused must not begin.
        if !matches!(request, MdsRequest::SetAttr { .. }) || self.quorum.disks_are_full(cx) {
            return Ok(());
        }
        let unfinished = self.truncations.advance(requester, request, cx);
        unfinished.map_or(Ok(()), |file| wait(Wait::File { file, within: LONG_WORK }))
    }

    /// A new master does not know yet which chunk servers are up, and who serves which volume.
    fn check_new_master(&self, request: &MdsRequest, deadline: Deadline, cx: &Context<'_>) -> Verdict {
        let now = cx.now();
        let needs_servers = match request {
            MdsRequest::RemoveCs { .. } | MdsRequest::Maintenance(_) | MdsRequest::Salvage(_) => true,
            MdsRequest::Properties(request) => properties::sets_encoding(request),
            _ => false,
        };
        if needs_servers && self.registry.phase(cx).awaits_servers() && !deadline.is_over(now) {
            return wait(Wait::Servers);
        }
        if let MdsRequest::Volumes(request) = request
            && matches!(**request, VolumeRequest::Grow { .. })
            && now.since(self.since) < volumes::ALL_REPORTED_AFTER
        {
            return wait(Wait::Tick);
        }
        Ok(())
    }

    /// A host that is still silent when it could have reported is unfenced: it may have been rebooted.
    fn check_old_guests(&self, request: &MdsRequest, cx: &Context<'_>) -> Verdict {
        let MdsRequest::Fences(request) = request else { return Ok(()) };
        let FenceRequest::UnfenceUnlessGuests { host, .. } = &**request else { return Ok(()) };
        let Some(fence) = cx.state.leases().fences().of(host) else { return Ok(()) };
        self.volumes.guests.check_none_lost(host)?;
        let fenced_for = Duration::from_millis(cx.wall_ms().abs_diff(fence.since_ms));
        let is_early = fenced_for.min(cx.now().since(self.since)) < GUESTS_REPORTED_AFTER;
        if is_early { wait(Wait::Tick) } else { Ok(()) }
    }

    /// A file whose writer's session has expired is opened or cloned only when that writer can't change it any more. A writer
    /// that resumes its own lease repeats its unanswered writes, so it need not wait.
    fn check_late_writes(&mut self, request: &MdsRequest, cx: &Context<'_>) -> Verdict {
        let file = match request {
            MdsRequest::Open { mode: LeaseMode::Look, .. } => return Ok(()), // It may return as one to read.
            MdsRequest::Open { file, reclaim: LeaseId(0), .. } | MdsRequest::Clone { file, .. } => *file,
            MdsRequest::Create { parent, name, open: true, exclusive: false, .. } => {
                let Ok(existing) = cx.state.lookup(*parent, name) else { return Ok(()) };
                existing.file
            }
            _ => return Ok(()),
        };
        let namespace = cx.state.namespace();
        let lease = namespace.last_writer(file);
        if self.expiries.is_pending(lease) {
            self.expiries.settle(&self.fencing, &self.registry, cx.state, cx.now());
        }
        // The end of its session would be ahead of this request in the log.
        let expires = namespace
            .leases_of_file(file)
            .iter()
            .any(|held| held.id == lease && self.sessions.is_ending(held.client));
        if expires || self.expiries.is_pending(lease) {
            wait(Wait::File { file, within: MAKE_WAY })
        } else {
            Ok(())
        }
    }

    /// The checks that only one kind of request has.
    fn check_preconditions(
        &mut self,
        requester: Requester,
        request: &mut MdsRequest,
        cx: &mut Context<'_>,
    ) -> Result<(), Refusal> {
        match request {
            MdsRequest::Properties(request) => properties::check(request, self.registry.servers(cx)),
            MdsRequest::ReportBadReplica { .. } => self.check_not_old(cx),
            MdsRequest::Snapshot(request) => self.check_snapshot(request, cx),
            MdsRequest::TakeOut { node } => nodes::may_take_out(requester.conn, *node, cx),
            MdsRequest::ChangeKey(KeyStep::Finish { force: false }) => nodes::may_finish_key_change(cx),
            MdsRequest::RemoveMds { id } => quorum::may_remove(*id, cx),
            MdsRequest::OpenSession { .. } => recovery::may_serve(cx),
            // A client that waits for a lock repeats its request often: the refusals need not go through the log.
            MdsRequest::Share { client, file, lock, .. }
                if cx
                    .state
                    .leases()
                    .locked_against(cx.state.namespace(), *client, *file, *lock)
                    .is_some() =>
            {
                self.sessions.heard(*client, requester.conn, cx.now());
                Err(Refusal { status: Status::FileBusy, detail: "locked on another host".into() })
            }
            _ => Ok(()),
        }
    }

    fn check_snapshot(&mut self, request: &SnapshotRequest, cx: &mut Context<'_>) -> Result<(), Refusal> {
        self.limits.admit_rollback(request, cx.state)?;
        holds::check(request, &self.sessions, cx.state)?;
        if matches!(request, SnapshotRequest::Create { .. }) && self.quorum.disks_are_full(cx) {
            return Err(self.complain_of_full_disks(cx));
        }
        Ok(())
    }

    /// Refuses what would change chunks if this state is an old copy.
    pub(super) fn check_not_old(&self, cx: &Context<'_>) -> Result<(), Refusal> {
        if !self.phase(cx).may_change_chunks() {
            let detail = "the metadata is older than the data: see get-event".to_string();
            return Err(Refusal { status: Status::TooFewServers, detail });
        }
        Ok(())
    }

    /// Tells the event log now and then, and returns the refusal.
    pub(super) fn complain_of_full_disks(&mut self, cx: &mut Context<'_>) -> Refusal {
        let detail = "The disks of the metadata servers are full: free some space there".to_string();
        if self.events.may_log("full disks", COMPLAIN_AGAIN, cx.now()) {
            cx.log_event("MDS", Severity::Err, detail.clone());
        }
        Refusal { status: Status::NoSpace, detail }
    }

    /// An open waits for clients that have the file open. If none of them answers, their sessions may end soon: the requester
    /// is told so, and can wait. Otherwise those that only look at the file are asked to make way for a writer, and
    /// writers take turns. (If a holder stays, the refusal of the command names it.)
    fn check_holders(&mut self, request: &MdsRequest, deadline: Deadline, cx: &mut Context<'_>) -> Verdict {
        let &MdsRequest::Open { client, file, mode, reclaim } = request else { return Ok(()) };
        // A client that only looks does without a lease, or its request returns as one to read.
        if mode == LeaseMode::Look {
            return Ok(());
        }
        let namespace = cx.state.namespace();
        let leases = cx.state.leases();
        let queues = mode == LeaseMode::Write && reclaim == LeaseId(0);
        let mut holders: Vec<ClientId> = leases.holders_against(namespace, client, file, mode).collect();
        if queues && holders.is_empty() {
            holders.extend(queries::standby_against(namespace, leases, client, file));
        }
        let now = cx.now();
        let is_next =
            !queues || self.writer_queue.ask(client, file, holders.is_empty(), cx.state.applied(), now);
        if holders.is_empty() {
            // Those ahead of a client that has a lease or a reservation, or stands by, are waiting for that client.
            let has_lease = namespace.leases_of_file(file).iter().any(|lease| lease.client == client);
            let keeper = leases.reserved_by(file).or_else(|| queries::first_standby(leases, file));
            if is_next || has_lease || keeper == Some(client) {
                if queues {
                    self.writer_queue.granted(client, file, cx.next_index());
                }
                return Ok(());
            }
            if deadline.is_over(now) {
                return refuse(Status::FileBusy, "another host is next to write to it");
            }
            return wait(Wait::File { file, within: MAKE_WAY });
        }
        if holders.iter().all(|holder| self.sessions.is_unheard(*holder, now)) {
            let detail = "the client that has the file open is unreachable; its lease expires soon";
            return refuse(Status::HolderAway, detail);
        }
        if mode != LeaseMode::Write || deadline.is_over(now) {
            return Ok(());
        }
        for holder in holders {
            self.sessions.tell(holder, &ClientNote::Wanted { file }, cx);
        }
        wait(Wait::File { file, within: MAKE_WAY })
    }
}
