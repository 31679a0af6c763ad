//! Requests of clients and tools. Of those that pass [`super::admission`], mutations become proposals, and the rest are
//! reads ([`super::queries`]).
//!
//! Refresh (a client could not use a chunk) is part of every fail-over: it only waits for its commit if the master has
//! noticed the failure itself, and [`SECOND_CHECK`] longer if only the client has. If a single replica would be left, it
//! can wait for the seconds in which the lost one [may yet return](may_yet_return).

use super::Master;
use super::admission::{LONG_WORK, Stop, Wait};
use super::chunks::sets::{leave_out, may_yet_return};
use super::chunks::{allocation, removal};
use super::clients::delegations;
use super::cluster::{access, license, upgrade};
use super::files::limits;
use super::waiting::{Awaits, Deadline, Parked, Request};
use crate::server::{Context, Requester, Waiter};
use crate::state::queries;
use crate::state::{Command, Internal, Op, RecoveryStep, Refusal, SetAction, SetChange};
use std::time::Duration;
use wire::auth::Authority;
use wire::mds_api::{AuditRequest, MarkRequest, MirrorRequest, SalvageRequest, SnapshotRequest};
use wire::mds_api::{FenceRequest, FileKind, KeyStep, LeaseMode, MdsReply, MdsRequest, VolumeRequest};
use wire::usage::UsageRequest;
use wire::{ChunkId, ClientId, CsId, Epoch, FeatureLevel, FileId, LeaseId, Status};

/// A client may notice the death of a CS a moment before this server does. Its complaint is checked again until then.
const SECOND_CHECK: Duration = Duration::from_millis(30);
/// Chunks in one Map, Allocate or ListChunks.
pub(super) const MAX_CHUNKS: u32 = 4096;
const SET_GROUP_ID: u32 = 0o2000;
/// Most new files in the answer to a Delegate.
const MOST_FILES: u32 = 128;

impl Master {
    pub(super) fn on_mds_request(
        &mut self,
        requester: Requester,
        mut request: MdsRequest,
        deadline: Deadline,
        cx: &mut Context<'_>,
    ) {
        // First, because the request may be invalid in the state that it has made. A rollback is answered when it has ended.
        if let Some(reply) = cx.state.leases().tool_answers().answer_to(requester.head.request)
            && cx.state.snapshots().request_of_rollback() != Some((ClientId(0), requester.head.request))
        {
            return cx.reply(requester, &reply);
        }
        match self.admit(requester, &mut request, deadline, cx) {
            Ok(()) => self.dispatch_admitted(requester, request, deadline, cx),
            Err(Stop::Refuse(Refusal { status, detail })) => cx.refuse(requester, status, detail),
            Err(Stop::Repeat(client, reply)) => self.answer_again(requester, client, *reply, cx),
            Err(Stop::Wait(wait)) => match wait {
                Wait::Barrier { top } => self.freezes.hold(top, requester, request, deadline),
                Wait::File { file, within } => {
                    self.waiting.park(requester, request, deadline, within, Awaits::File(file), cx)
                }
                Wait::Entry => self.waiting.park(requester, request, deadline, LONG_WORK, Awaits::Entry, cx),
                Wait::Rollback => self.freezes.await_rollback(requester),
                Wait::Servers => self.await_servers(requester, request, deadline, cx),
                Wait::Tick => self.await_tick(requester, request, deadline, cx),
            },
        }
    }

    /// Only the request itself selects its handler.
    fn dispatch_admitted(
        &mut self,
        requester: Requester,
        request: MdsRequest,
        deadline: Deadline,
        cx: &mut Context<'_>,
    ) {
        match request {
            MdsRequest::Refresh { chunk, epoch, unreachable } => {
                self.refresh(requester, chunk, epoch, unreachable, deadline, cx);
            }
            MdsRequest::MakeRoom { chunk, epoch } => self.on_make_room(requester, chunk, epoch, cx),
            MdsRequest::ReportBadReplica { chunk, epoch, cs } => {
                tracing::warn!(chunk = chunk.0, cs = cs.0, "bad_replica");
                let action = SetAction::Damaged { cs, force: false };
                self.sets.ask(requester, vec![chunk], vec![SetChange { chunk, epoch, action }]);
            }
            MdsRequest::Allocate { client, file, lease, first, count } => {
                self.sessions.heard(client, requester.conn, cx.now());
                self.allocate(requester, Asked { client, file, lease, first, count }, deadline, cx);
            }
            MdsRequest::Create { .. } => self.create(requester, &request, cx),
            MdsRequest::Delegate { client, directory, files } => {
                self.delegate(requester, (client, directory, files), cx);
            }
            MdsRequest::Snapshot(ref asked) => match **asked {
                SnapshotRequest::Create { .. } | SnapshotRequest::Rollback { .. } => {
                    self.freeze(requester, asked, cx)
                }
                _ => self.mutate_or_read(requester, request, deadline, cx),
            },
            MdsRequest::Mirror(ref asked) => match **asked {
                MirrorRequest::Set { contents: Some(_), .. } => self.publish(requester, asked, cx),
                _ => self.mutate_or_read(requester, request, deadline, cx),
            },
            MdsRequest::Rights(_) => {
                access::note_owners(&self.registry, &self.sessions, cx); // Before a node loses rights.
                self.mutate_or_read(requester, request, deadline, cx);
            }
            MdsRequest::LoadLicense { text, renew } => self.load_license(requester, &text, renew, cx),
            MdsRequest::RemoveCs { cs, force } => {
                if !self.removals.begin(requester, cs, force, self.registry.servers(cx), cx) {
                    self.await_tick(requester, request, deadline, cx);
                }
            }
            MdsRequest::Maintenance(ref asked) => {
                if !self.evacuations.on_request(requester, asked, self.registry.servers(cx), cx) {
                    self.await_tick(requester, request, deadline, cx);
                }
            }
            MdsRequest::Hosts(request) => self.on_host_request(requester, request, deadline, cx),
            MdsRequest::Fences(request) if *request != FenceRequest::List => {
                self.fence_requests.on_request(requester, *request, cx)
            }
            MdsRequest::SetConfig { key, value } if key == wire::mds_api::PREFERRED_SITE => {
                super::sites::set_preferred(requester, value, cx)
            }
            MdsRequest::CancelRemoval { cs } => removal::cancel(requester, cs, cx),
            MdsRequest::NewAuthority => {
                let begin = KeyStep::Begin(Box::new(Authority::new(cx.io.nonce())));
                self.on_mds_request(requester, MdsRequest::ChangeKey(begin), deadline, cx);
            }
            MdsRequest::Finalize { level } => self.finalize(requester, level, deadline, cx),
            MdsRequest::Waiting { client, files } => {
                self.health.waits.report(requester, client, files, cx);
                cx.reply(requester, &MdsReply::Done);
            }
            MdsRequest::InRoom { client, room } => {
                if room.len() <= wire::mds_api::MAX_HOST_NAME_BYTES {
                    self.sessions.set_room(client, room);
                    self.sessions.tell_neighbours(client, &self.topology, cx);
                }
                cx.reply(requester, &MdsReply::Done);
            }
            MdsRequest::Audit(audit) => match *audit {
                AuditRequest::Declare(caller) => {
                    cx.declare(requester, &caller);
                    cx.reply(requester, &MdsReply::Done);
                }
                list @ AuditRequest::List(_) => self.read(requester, Request::Mds(list.into()), deadline, cx),
            },
            MdsRequest::Writing { client, mut files } => {
                let host = cx.state.leases().host_of(client);
                let room = self.topology.room_of(self.sessions.named_room(client), host);
                let has_servers = room.is_some() || !self.topology.on_host(host).is_empty();
                if has_servers && !self.quorum.disks_are_full(cx) {
                    files.truncate(wire::mds_api::MAX_WRITING_FILES);
                    self.repair.primary_roles().report(client, room, &files, cx.state, cx.now());
                }
                cx.reply(requester, &MdsReply::Done);
            }
            MdsRequest::Overdue { client, requests, slow } => {
                self.split.watch(self.registry.servers(cx));
                for cs in self.progress.client_reports(&requests, &slow, self.registry.servers(cx)) {
                    self.sessions.tell(client, &wire::mds_api::ClientNote::Outdated { cs }, cx);
                }
                cx.reply(requester, &MdsReply::Done);
            }
            MdsRequest::Volumes(request)
                if !matches!(*request, VolumeRequest::Change { .. } | VolumeRequest::Records { .. }) =>
            {
                self.volumes.on_request(requester, *request, cx)
            }
            MdsRequest::Unreachable { client, servers } => {
                self.health.paths.client_report(client, servers, self.registry.servers(cx));
                cx.reply(requester, &MdsReply::Done);
            }
            MdsRequest::FinishRecovery => {
                if !self.recovery.finish(requester, deadline.is_over(cx.now()), cx) {
                    self.await_tick(requester, request, deadline, cx);
                }
            }
            MdsRequest::Marks(marks) => match &*marks {
                MarkRequest::Accept { files } => super::files::marks::accept(requester, files, cx),
                MarkRequest::SetSalvaged { file } => super::files::marks::set_salvaged(requester, *file, cx),
                MarkRequest::List { .. } => {
                    self.read(requester, Request::Mds(MdsRequest::Marks(marks)), deadline, cx)
                }
            },
            MdsRequest::Salvage(salvage) => match &*salvage {
                SalvageRequest::Replace(salvaged) => super::chunks::salvage::replace(
                    requester,
                    salvaged,
                    &self.damaged,
                    &self.registry,
                    &self.sessions,
                    cx,
                ),
                _ => self.read(requester, Request::Mds(MdsRequest::Salvage(salvage)), deadline, cx),
            },
            MdsRequest::BackedUp { time_ms } => {
                cx.propose_for_admin(
                    requester,
                    Internal::Recovery(Box::new(RecoveryStep::BackedUp { time_ms })),
                );
            }
            MdsRequest::Locks(request) => self.on_lock_request(requester, request, deadline, cx),
            MdsRequest::Owner(request) => self.on_owner_request(requester, *request, deadline, cx),
            MdsRequest::Usage(usage) => match *usage {
                UsageRequest::Report { client, interval_ms, files } => {
                    let is_new = cx.now().since(self.since) < super::clients::volumes::ALL_REPORTED_AFTER;
                    self.limits.reported(requester, client, interval_ms, files, is_new, cx);
                    self.limits.tell_shares(&self.sessions, cx);
                }
                UsageRequest::Account { client, files } => {
                    super::files::usage::account(requester, client, files, cx)
                }
                _ => self.read(requester, Request::Mds(MdsRequest::Usage(usage)), deadline, cx),
            },
            MdsRequest::EndAway { file } => self.end_away(requester, file, cx),
            MdsRequest::Open { client, file, mode: LeaseMode::Look, reclaim } => {
                let open = MdsRequest::Open { client, file, mode: LeaseMode::Read, reclaim };
                if self.looks_without_lease(client, file, cx) {
                    self.sessions.heard(client, requester.conn, cx.now());
                    self.limits.tell((client, requester.conn), &[file], cx);
                    return self.read(requester, Request::Mds(open), deadline, cx);
                }
                self.on_mds_request(requester, open, deadline, cx);
            }
            request => self.mutate_or_read(requester, request, deadline, cx),
        }
    }

    fn mutate_or_read(
        &mut self,
        requester: Requester,
        request: MdsRequest,
        deadline: Deadline,
        cx: &mut Context<'_>,
    ) {
        match Command::from_request(requester.head.request, cx.wall_ms(), &request) {
            Some(command) => self.mutate(requester, &command, cx),
            None => self.read(requester, Request::Mds(request), deadline, cx),
        }
    }

    pub(super) fn mutate(&mut self, requester: Requester, command: &Command, cx: &mut Context<'_>) {
        let mut growth = None;
        if let Command::Client { client, op, .. } = command {
            self.sessions.heard(*client, requester.conn, cx.now());
            // What was done already has its first answer.
            if needs_room(op)
                && self.quorum.disks_are_full(cx)
                && !cx.state.leases().was_answered(*client, requester.head.request)
            {
                return self.refuse_as_full(requester, cx);
            }
            match self.limits.admit(op, cx.state) {
                Ok(admitted) => growth = admitted,
                Err(_) if cx.state.leases().was_answered(*client, requester.head.request) => {}
                Err(refusal) => return cx.refuse(requester, refusal.status, refusal.detail),
            }
        }
        let attributed = cx.net.sender(requester.conn).attribute(command);
        cx.propose_for(attributed.as_ref().unwrap_or(command), Waiter::Client(requester));
        let index = cx.consensus.last_index();
        if let Some(growth) = growth.filter(|_| cx.proposals.contains(index)) {
            self.limits.proposed(index, growth);
        }
    }

    fn on_make_room(&mut self, requester: Requester, chunk: ChunkId, epoch: Epoch, cx: &mut Context<'_>) {
        // With another set the write may succeed.
        let view = cx.state.chunk(chunk).filter(|view| view.epoch == epoch);
        if view.is_none_or(|view| self.make_room(&view, cx)) {
            cx.reply(requester, &MdsReply::Done);
        } else {
            cx.refuse(requester, Status::NoSpace, "no other chunk server can take the chunk".into());
        }
    }

    /// Whether a client that only looks at a file gets no lease: another one writes to it or waits to do so, and repeated
    /// reads must not starve the writer; or the log has no room for leases.
    fn looks_without_lease(&self, client: ClientId, file: FileId, cx: &Context<'_>) -> bool {
        // A client that already has a lease gets it again: the first answer may have been lost.
        let has_lease = cx.state.namespace().leases_of_file(file).iter().any(|lease| lease.client == client);
        let is_meant = |parked: &Parked| matches!(parked.request, MdsRequest::Open { file: of, mode: LeaseMode::Write, .. } if of == file);
        let is_awaited = || self.waiting.parked().iter().any(is_meant);
        let is_written = || {
            cx.state
                .leases()
                .holders_against(cx.state.namespace(), client, file, LeaseMode::Read)
                .next()
                .is_some()
        };
        !has_lease && (is_written() || is_awaited() || self.quorum.disks_are_full(cx))
    }

    /// Ends the sessions of clients that have a file open and have disconnected, without waiting for their timeout.
    fn end_away(&mut self, requester: Requester, file: FileId, cx: &mut Context<'_>) {
        let clients: Vec<ClientId> =
            cx.state.namespace().leases_of_file(file).iter().map(|l| l.client).collect();
        if let Some(client) = clients.iter().find(|client| !self.sessions.has_left(**client)) {
            let detail = format!("client {client} has the file open, and may still be running");
            return cx.refuse(requester, Status::FileBusy, detail);
        }
        let command = Command::internal(cx.wall_ms(), Internal::ExpireClients { clients });
        self.mutate(requester, &command, cx);
    }

    fn load_license(&mut self, requester: Requester, text: &str, renew: bool, cx: &mut Context<'_>) {
        match license::verify(text, cx) {
            Ok(license) => {
                let op = Op::LoadLicense { license: Box::new(license), renew };
                let (client, request) = (ClientId(0), requester.head.request);
                let command = Command::Client { client, request, time_ms: cx.wall_ms(), op };
                self.mutate(requester, &command, cx);
            }
            Err(detail) => cx.refuse(requester, Status::InvalidArgument, detail),
        }
    }

    fn finalize(
        &mut self,
        requester: Requester,
        level: FeatureLevel,
        deadline: Deadline,
        cx: &mut Context<'_>,
    ) {
        if level <= cx.state.level() {
            return cx.reply(requester, &MdsReply::Done);
        }
        match upgrade::versions(&self.registry, &self.sessions, cx).obstacles(level) {
            Some(_) if self.registry.phase(cx).awaits_servers() && !deadline.is_over(cx.now()) => {
                self.await_servers(requester, MdsRequest::Finalize { level }, deadline, cx);
            }
            Some(why) => cx.refuse(requester, Status::NotSupported, why),
            None => upgrade::raise_level(requester, level, cx),
        }
    }

    /// Lets a request wait until all chunk servers have had time to find this new master: an earlier answer would be wrong.
    pub(super) fn await_servers(
        &mut self,
        requester: Requester,
        request: MdsRequest,
        deadline: Deadline,
        cx: &Context<'_>,
    ) {
        self.waiting.park(requester, request, deadline, self.registry.grace, Awaits::Peers, cx);
    }

    /// A request has done a part of its work, and goes on at the next tick.
    pub(super) fn await_tick(
        &mut self,
        requester: Requester,
        request: MdsRequest,
        deadline: Deadline,
        cx: &Context<'_>,
    ) {
        self.waiting.park(requester, request, deadline, LONG_WORK, Awaits::Tick, cx);
    }

    /// Retries requests that wait, after a shard came or went or a session ended.
    pub(super) fn retry_for_peers(&mut self, cx: &mut Context<'_>) {
        let parked = self.waiting.take_parked_for_peers();
        self.retry(parked, cx);
    }

    pub(super) fn retry(&mut self, parked: Vec<Parked>, cx: &mut Context<'_>) {
        for Parked { until, requester, request, .. } in parked {
            self.on_mds_request(requester, request, Deadline::Until(until), cx);
        }
    }

    /// The client could not use the chunk.
    fn refresh(
        &mut self,
        requester: Requester,
        chunk: ChunkId,
        epoch: Epoch,
        unreachable: Vec<CsId>,
        deadline: Deadline,
        cx: &mut Context<'_>,
    ) {
        let now = cx.now();
        let view = cx.state.chunk(chunk).filter(|v| v.epoch == epoch);
        let Some(view) = view else {
            let request = Request::Mds(MdsRequest::Refresh { chunk, epoch, unreachable });
            return self.read(requester, request, deadline, cx);
        };
        // A complaint counts only if this server can't reach the CS either. A dead primary is dropped without one.
        let servers = self.registry.servers(cx);
        let suspects = |cs: CsId| {
            unreachable.contains(&cs) || Some(cs) == view.primary() || servers.fitness(cs).must_leave_sets()
        };
        let failed = view.in_sync().filter(|cs| suspects(*cs) && servers.fitness(*cs).fails_chunk(chunk));
        let failed: Vec<CsId> = failed.collect();
        // If all are gone, nothing is dropped: the first to return becomes primary, whichever it is.
        let change = leave_out(&view, failed.clone(), servers, || &[]);
        if let Some(change) = change.filter(|_| self.phase(cx).may_change_chunks()) {
            return self.sets.ask(requester, vec![chunk], vec![change]);
        }
        let complains = view.in_sync().any(|cs| unreachable.contains(&cs));
        if complains && deadline.is_over(now) {
            self.split.watch(servers);
            self.progress.unreached(chunk, &unreachable, servers);
        }
        let request = MdsRequest::Refresh { chunk, epoch, unreachable };
        if complains && !deadline.is_over(now) {
            return self.waiting.park(requester, request, deadline, SECOND_CHECK, Awaits::Peers, cx);
        }
        // This wait ends within seconds. With the old map, the client would learn of that only after its next pause.
        if may_yet_return(&view, &failed, servers) {
            return self.waiting.park(requester, request, Deadline::Fresh, SECOND_CHECK, Awaits::Peers, cx);
        }
        self.read(requester, Request::Mds(request), deadline, cx);
    }

    pub(super) fn refuse_as_full(&mut self, requester: Requester, cx: &mut Context<'_>) {
        let Refusal { status, detail } = self.complain_of_full_disks(cx);
        cx.refuse(requester, status, detail);
    }

    fn allocate(&mut self, requester: Requester, asked: Asked, deadline: Deadline, cx: &mut Context<'_>) {
        let Asked { client, file, lease, first, count } = asked;
        // Chunks allocated ahead would count towards a quota.
        let count = count.min(if limits::has_quota(cx.state, file) { 1 } else { MAX_CHUNKS });
        let missing = match queries::missing_chunks(
            cx.state.namespace(),
            cx.state.leases(),
            client,
            file,
            lease,
            first,
            count,
        ) {
            Ok(missing) => missing,
            Err(refusal) => return cx.refuse(requester, refusal.status, refusal.detail),
        };
        // If the first one exists, it is the one to be written to. That must not fail for want of room for those behind.
        let (count, missing) = match queries::chunk_to_fork(
            cx.state.namespace(),
            cx.state.chunks(),
            cx.state.snapshots(),
            file,
            first,
        ) {
            _ if missing.first() == Some(&first) => (count, missing),
            Some(_) => (1, Vec::new()),
            None => {
                // The fork of a chunk below its minimum may have to wait for a replica.
                if let Some(view) = cx.state.chunks_of(file, first).next().filter(|view| view.index == first)
                {
                    self.repair.request_waits(&view, cx.now());
                }
                let request = Request::Mds(MdsRequest::Map { file, first, count });
                return self.read(requester, request, deadline, cx);
            }
        };
        // A new chunk would get the id of one that exists already.
        if cx.refuses(requester, self.check_not_old(cx)) {
            return;
        }
        let license = self.license.status();
        // Chunks that a clone needs for itself are not new data: an expired licence does not forbid them.
        if !missing.is_empty() && !license.lets_grow() {
            let detail = format!("the license is {}", license.explained());
            return cx.refuse(requester, Status::NoSpace, detail);
        }
        match self.place(client, file, &missing, cx) {
            Some(places) => {
                let op = places.into_op(file, lease, first, count);
                let command =
                    Command::Client { client, request: requester.head.request, time_ms: cx.wall_ms(), op };
                self.mutate(requester, &command, cx);
            }
            None if !deadline.is_over(cx.now()) && self.registry.phase(cx).awaits_servers() => {
                let request = MdsRequest::Allocate { client, file, lease, first, count };
                self.await_servers(requester, request, deadline, cx);
            }
            None if self.frees_space(self.topology.pool().servers().keys().copied(), cx) => {
                // A client waits after this status, and fails the write after `NoSpace`.
                cx.refuse(
                    requester,
                    Status::TooFewServers,
                    "the chunk servers are full, and are freeing space".into(),
                )
            }
            None => allocation::refuse(&self.topology, &self.registry, &mut self.events, requester, file, cx),
        }
    }

    fn place(
        &mut self,
        writer: ClientId,
        file: FileId,
        missing: &[u32],
        cx: &mut Context<'_>,
    ) -> Option<allocation::Places> {
        let Master { topology, registry, stretches, sessions, .. } = self;
        allocation::place(topology, registry, stretches, sessions, (writer, file), missing, cx)
    }

    /// A directory with the set-group-ID bit passes its group on to new entries, and the bit to directories. A client
    /// that creates and opens a file will write to it: its first chunk is allocated at once if possible.
    fn create(&mut self, requester: Requester, request: &MdsRequest, cx: &mut Context<'_>) {
        let Some(mut command) = Command::from_request(requester.head.request, cx.wall_ms(), request) else {
            return;
        };
        if let Command::Client {
            client, op: Op::Create { parent, kind, mode, gid, open, first, .. }, ..
        } = &mut command
        {
            if let Ok(above) = cx.state.attr(*parent)
                && above.mode & SET_GROUP_ID != 0
            {
                *gid = above.gid;
                *mode |= if *kind == FileKind::Directory { SET_GROUP_ID } else { 0 };
            }
            if *open
                && *kind == FileKind::File
                && self.license.lets_grow()
                && !limits::has_quota(cx.state, *parent)
                && let Some(places) = self.place(*client, *parent, &[0], cx)
            {
                *first = places.placements.into_iter().next().map_or_else(Vec::new, |p| p.replicas);
            }
        }
        self.mutate(requester, &command, cx);
    }

    /// Delegates a directory to a client, with places for the first chunks of the files that it will make.
    fn delegate(
        &mut self,
        requester: Requester,
        (client, directory, files): (ClientId, FileId, u32),
        cx: &mut Context<'_>,
    ) {
        self.sessions.heard(client, requester.conn, cx.now());
        if delegations::is_about_to_move(directory, &self.waiting, cx.state)
            || self.freezes.forbids_delegation(directory, cx.state)
        {
            return cx.refuse(
                requester,
                Status::Busy,
                "another client is moving it, or it has snapshots".into(),
            );
        }
        let files = files.min(MOST_FILES);
        // A file has no limits until it has a name.
        let may_grow = self.license.lets_grow()
            && !self.quorum.disks_are_full(cx)
            && !limits::restrains(cx.state, directory);
        // Without places no files are made, and the client gets only the directory, in which it can remove many files with
        // one request. That is proposed all the same: a repeated request must find its first answer.
        let places = may_grow.then(|| self.place(client, directory, &vec![0; files as usize], cx)).flatten();
        let replicas = places.unwrap_or_default().placements.into_iter().map(|p| p.replicas).collect();
        let op = Op::Delegate { directory, replicas };
        let command = Command::Client { client, request: requester.head.request, time_ms: cx.wall_ms(), op };
        self.mutate(requester, &command, cx);
        let index = cx.consensus.last_index();
        if cx.proposals.contains(index) {
            self.delegations.proposed(index, directory, client);
        }
    }
}

struct Asked {
    client: ClientId,
    file: FileId,
    lease: LeaseId,
    first: u32,
    count: u32,
}

/// Whether an operation is refused while the disks of the metadata servers are full. Those with which clients delete
/// something, or end or go on with what they have begun, are always taken, and an administrator's.
fn needs_room(op: &Op) -> bool {
    matches!(
        op,
        Op::Create { .. }
            | Op::Clone { .. }
            | Op::Posix(_)
            | Op::SetXattr { .. }
            | Op::Allocate { .. }
            | Op::AllocateBeside { .. }
            | Op::SetAttr { .. }
            | Op::Rename { .. }
            | Op::Extend { .. }
            | Op::Open { reclaim: LeaseId(0), .. }
            | Op::Share { lock: Some(_), .. }
    )
}
