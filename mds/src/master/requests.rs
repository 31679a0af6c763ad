//! Requests of clients and tools.
//!
//! Mutations become proposals. Reads wait until the quorum has confirmed that this server is still the master. Refresh
//! (a client could not use a chunk) is part of every fail-over: it only waits for its commit if the master has noticed
//! the failure itself, and at most [`SECOND_LOOK`] longer if only the client has.

use crate::master::placement::{self, CsView};
use crate::master::registry::GRACE;
use crate::master::sets::leave_out;
use crate::master::{Parked, Patience, Read, Request, Waiter};
use crate::raft::log::MAX_COMMAND_BYTES;
use crate::server::Server;
use crate::state::{
    ChunkView, Command, Internal, Liveness, Op, Placement, Reply, SetAction, SetChange, config,
};
use shards::{Channel, ConnId, Io};
use std::time::Duration;
use wire::auth::Authority;
use wire::cs_api::{CsReply, CsRequest};
use wire::license::LicenseStatus;
use wire::mds_api::{ClientNote, FileKind, KeyStep, LeaseMode, MdsReply, MdsRequest, Severity};
use wire::{ChunkId, ClientId, CsId, Epoch, FileId, Frame, Head, LeaseId, MdsId, Status};

/// A client may notice the death of a CS a moment before this server does. Its complaint is checked again until then.
const SECOND_LOOK: Duration = Duration::from_millis(30);
/// How long a request to open a file for writing waits for clients that only read it.
const MAKE_WAY: Duration = Duration::from_millis(200);
/// Pause between entries of the event log about requests that fail: clients repeat theirs for as long as it takes.
const COMPLAIN_AGAIN: Duration = Duration::from_secs(60);
/// Limits of list requests, so that an answer fits into a frame.
const MAX_ENTRIES: u32 = 4096;
const MAX_EVENTS: u32 = 1000;
/// Chunks in one Map, Allocate or ListChunks.
const MAX_CHUNKS: u32 = 4096;
const SET_GROUP_ID: u32 = 0o2000;
/// Longest request that goes into the log; the rest of its command is small.
const MAX_REQUEST_BYTES: usize = MAX_COMMAND_BYTES / 2;

impl Server {
    pub(crate) fn on_mds_frame(&mut self, conn: ConnId, frame: Frame, io: &mut dyn Io) -> Result<(), String> {
        let request = wire::decode!(MdsRequest, &frame.meta)?;
        if matches!(request, MdsRequest::AddNode(_)) {
            return Err("only a node that has just given the password can request a certificate".into());
        }
        let is_secret =
            matches!(request, MdsRequest::SetPassword(_) | MdsRequest::ChangeKey(KeyStep::Begin(_)));
        if is_secret && io.channel(conn) == Channel::Plain {
            let detail = "passwords and keys are changed through TLS only".to_string();
            self.refuse(conn, frame.head, Status::NotEncrypted, detail, io);
            return Ok(());
        }
        if frame.meta.len() > MAX_REQUEST_BYTES {
            let detail = format!("a request of {} bytes is too long", frame.meta.len());
            self.refuse(conn, frame.head, Status::InvalidArgument, detail, io);
            return Ok(());
        }
        self.request(conn, frame.head, Request::Mds(request), io);
        Ok(())
    }

    pub(crate) fn on_mds_request(
        &mut self,
        conn: ConnId,
        head: Head,
        request: MdsRequest,
        patience: Patience,
        io: &mut dyn Io,
    ) {
        if self.refuse_above_level(conn, head, &request, io)
            || self.waits_for_delegate(conn, head, &request, patience, io)
        {
            return;
        }
        match request {
            MdsRequest::Refresh { chunk, epoch, unreachable } => {
                self.refresh(conn, head, chunk, epoch, unreachable, patience, io);
            }
            MdsRequest::ReportBadReplica { .. } if self.refuse_as_old(conn, head, io) => {}
            MdsRequest::ReportBadReplica { chunk, epoch, cs } => {
                tracing::warn!(chunk = chunk.0, cs = cs.0, "bad_replica");
                let action = SetAction::Damaged { cs, force: false };
                self.change_sets(conn, head, vec![chunk], vec![SetChange { chunk, epoch, action }]);
            }
            MdsRequest::Allocate { client, file, lease, first, count } => {
                self.heard(client, conn, io);
                self.allocate(conn, head, Asked { client, file, lease, first, count }, patience, io);
            }
            MdsRequest::Create { .. } => self.create(conn, head, &request, io),
            MdsRequest::Delegate { client, directory, files } => {
                self.delegate(conn, head, (client, directory, files), io);
            }
            MdsRequest::LoadLicense { text, renew } => self.load_license(conn, head, &text, renew, io),
            MdsRequest::RemoveCs { cs, force } => self.remove_cs(conn, head, cs, force, patience, io),
            MdsRequest::CancelRemoval { cs } => self.cancel_removal(conn, head, cs, io),
            MdsRequest::TakeOut { node } if self.refuse_taking_out(conn, head, node, io) => {}
            MdsRequest::ChangeKey(KeyStep::Finish { force: false })
                if self.refuse_early_finish(conn, head, io) => {}
            MdsRequest::NewAuthority => {
                let begin = KeyStep::Begin(Box::new(Authority::new(io.nonce())));
                self.on_mds_request(conn, head, MdsRequest::ChangeKey(begin), patience, io);
            }
            MdsRequest::RemoveMds { id } if self.refuse_mds_removal(conn, head, id, io) => {}
            MdsRequest::Finalize { level } => self.finalize(conn, head, level, patience, io),
            MdsRequest::EndAway { file } => self.end_away(conn, head, file, io),
            MdsRequest::Open { client, file, mode: LeaseMode::Look, reclaim } => {
                let open = MdsRequest::Open { client, file, mode: LeaseMode::Read, reclaim };
                if self.looks_without_lease(client, file) {
                    self.heard(client, conn, io);
                    return self.read(conn, head, Request::Mds(open), patience, io);
                }
                self.on_mds_request(conn, head, open, patience, io);
            }
            MdsRequest::Open { .. } if self.waits_for_holders(conn, head, &request, patience, io) => {}
            // A client that waits for a lock repeats its request often: the refusals need not go through the log.
            MdsRequest::Share { client, file, lock, .. }
                if self.state.locked_against(client, file, lock).is_some() =>
            {
                self.heard(client, conn, io);
                self.refuse(conn, head, Status::FileBusy, "locked on another host".into(), io);
            }
            request => match Command::from_request(head.request, io.wall_ms(), &request) {
                Some(command) => self.mutate(conn, head, &command, io),
                None => self.read(conn, head, Request::Mds(request), patience, io),
            },
        }
    }

    pub(crate) fn heard(&mut self, client: ClientId, conn: ConnId, io: &mut dyn Io) {
        if let Some(master) = &mut self.master {
            master.sessions.heard(client, conn, io.now());
        }
    }

    /// Whether an open waits for clients that have the file open. If none of them answers, their sessions may end soon:
    /// the asker is told so, and can wait. Otherwise those that only look at the file are asked to make way for a
    /// writer. (If one stays, the refusal of the command names it.)
    fn waits_for_holders(
        &mut self,
        conn: ConnId,
        head: Head,
        open: &MdsRequest,
        patience: Patience,
        io: &mut dyn Io,
    ) -> bool {
        let (MdsRequest::Open { client, file, mode, .. }, Some(master)) = (open, &self.master) else {
            return false;
        };
        let holders: Vec<ClientId> = self.state.holders_against(*client, *file, *mode).collect();
        if holders.is_empty() {
            return false;
        }
        let now = io.now();
        if holders.iter().all(|holder| master.sessions.is_unheard(*holder, now)) {
            let detail =
                "the client that has the file open is unreachable; its lease expires soon".to_string();
            self.refuse(conn, head, Status::HolderAway, detail, io);
            return true;
        }
        if *mode != LeaseMode::Write || patience.is_over(now) {
            return false;
        }
        for holder in holders {
            self.tell_client(holder, &ClientNote::Wanted { file: *file }, io);
        }
        self.park(conn, head, open.clone(), patience, MAKE_WAY, Some(*file), io);
        true
    }

    /// Whether a client that only looks at a file gets no lease: another one writes to it or waits to do so, and repeated
    /// reads must not starve the writer; or the log has no room for leases.
    fn looks_without_lease(&self, client: ClientId, file: FileId) -> bool {
        // A client that already has a lease gets it again: the first answer may have been lost.
        let has_lease = self.state.leases_of_file(file).iter().any(|lease| lease.client == client);
        let is_meant = |parked: &Parked| matches!(parked.request, MdsRequest::Open { file: of, mode: LeaseMode::Write, .. } if of == file);
        let is_awaited = || self.master.as_ref().is_some_and(|master| master.parked.iter().any(is_meant));
        let is_written = || self.state.holders_against(client, file, LeaseMode::Read).next().is_some();
        !has_lease && (is_written() || is_awaited() || self.disks_are_full())
    }

    /// Ends the sessions of clients that have a file open and have disconnected, without waiting for their timeout.
    fn end_away(&mut self, conn: ConnId, head: Head, file: FileId, io: &mut dyn Io) {
        let clients: Vec<ClientId> = self.state.leases_of_file(file).iter().map(|l| l.client).collect();
        let Some(master) = &self.master else { return };
        if let Some(client) = clients.iter().find(|client| !master.sessions.has_left(**client)) {
            let detail = format!("client {client} has the file open, and may still be running");
            return self.refuse(conn, head, Status::FileBusy, detail, io);
        }
        let command = Command::internal(io.wall_ms(), Internal::ExpireClients { clients });
        self.mutate(conn, head, &command, io);
    }

    pub(crate) fn mutate(&mut self, conn: ConnId, head: Head, command: &Command, io: &mut dyn Io) {
        if let Command::Client { client, op, .. } = command {
            self.heard(*client, conn, io);
            // What was done already has its first answer.
            if needs_room(op) && self.disks_are_full() && !self.state.was_answered(*client, head.request) {
                return self.refuse_as_full(conn, head, io);
            }
        }
        if let Err(waiter) = self.propose(command, Waiter::Client { conn, head }) {
            self.refuse_waiter(waiter, io);
        }
    }

    pub(crate) fn read(
        &mut self,
        conn: ConnId,
        head: Head,
        request: Request,
        patience: Patience,
        io: &mut dyn Io,
    ) {
        if let Request::Mds(MdsRequest::KeepAlive { client, generation, counts }) = &request {
            self.heard(*client, conn, io);
            self.net.shows(conn, *generation);
            if let (Some(counts), Some(master)) = (counts, &mut self.master) {
                master.sessions.reported(*client, counts, io.now());
            }
        }
        if let Some(master) = &mut self.master {
            master.reads.push(Read { conn, head, request: limited(request), patience });
        }
    }

    /// Answers the reads that the quorum has confirmed.
    pub(crate) fn serve_reads(&mut self, io: &mut dyn Io) {
        let Some(master) = &mut self.master else { return };
        for read in master.reads.take_ready(self.applied) {
            match &read.request {
                Request::Mds(request) => self.serve_read(&read, request, io),
                Request::Sets(chunks) => self.reply_sets(read.conn, read.head, chunks, io),
                Request::Cs(CsRequest::MayGiveUp { chunk, epoch }) => {
                    let asker = self.master.as_ref().and_then(|m| m.registry.shard_at(read.conn));
                    let Some((cs, _)) = asker else { continue };
                    let now = io.now();
                    let verdict = self.state.may_give_up(cs, *chunk, *epoch, &|cs| self.liveness(cs, now));
                    if let Some(master) = &mut self.master {
                        master.repair.may_give_up(*chunk, *epoch, verdict.is_ok());
                    }
                    match verdict {
                        Ok(()) => self.reply_cs(read.conn, read.head, &CsReply::Done, io),
                        Err(detail) => self.refuse(read.conn, read.head, Status::Busy, detail, io),
                    }
                }
                Request::Cs(_) => {}
            }
        }
    }

    fn serve_read(&mut self, read: &Read, request: &MdsRequest, io: &mut dyn Io) {
        let reply = match request {
            MdsRequest::KeepAlive { client, .. }
                if self.master.as_ref().is_some_and(|m| m.sessions.is_ending(*client)) =>
            {
                failed(Status::NotReady, format!("session {client} is being ended"))
            }
            MdsRequest::KeepAlive { client, .. } if self.state.session_exists(*client) => {
                self.tell_unheard_timeout(*client, read.conn, io);
                MdsReply::Alive {
                    revoked: self.state.revoked_of(*client),
                    mds: self.mds_addrs(),
                    certificate: self.newer_certificate(read.conn),
                    silence_timeout_ms: self.state.config_number(config::SILENCE_TIMEOUT_MS) as u32,
                    taken_out: self.state.taken_out().into_iter().collect(),
                }
            }
            MdsRequest::KeepAlive { client, .. } => {
                failed(Status::StaleHandle, format!("session {client} has ended: open a new one"))
            }
            MdsRequest::StatFs if !read.patience.is_over(io.now()) && self.awaits_space(io) => {
                return self.park(read.conn, read.head, request.clone(), read.patience, GRACE, None, io);
            }
            MdsRequest::StatFs => MdsReply::Fs(self.fs_stat(io.now())),
            MdsRequest::ClusterStat => MdsReply::Stat(Box::new(self.cluster_stat(false, io.now()))),
            MdsRequest::ListServices => MdsReply::Stat(Box::new(self.cluster_stat(true, io.now()))),
            MdsRequest::FileChunks { file } => {
                self.file_chunks(*file, io.now()).map_or_else(MdsReply::from, MdsReply::Chunks)
            }
            MdsRequest::Explain { target } => self
                .explain(target, io.now())
                .map_or_else(MdsReply::from, |story| MdsReply::Explained(Box::new(story))),
            MdsRequest::Versions => MdsReply::Versions(Box::new(self.versions())),
            MdsRequest::ListNodes => self.list_nodes(),
            MdsRequest::Renew => self.renew(read.conn),
            MdsRequest::GetLicense => self.get_license(io),
            MdsRequest::RemovalStat { cs } => self.removal_stat(*cs),
            // As in `remove_cs`: a new master does not know yet which servers are up.
            MdsRequest::MayRemoveCs { .. } if self.in_grace(io) && !read.patience.is_over(io.now()) => {
                return self.await_servers(read.conn, read.head, request.clone(), read.patience, io);
            }
            MdsRequest::MayRemoveCs { cs, force } => {
                self.may_remove_cs(*cs, *force, io.now()).map_or_else(MdsReply::from, |()| MdsReply::Done)
            }
            MdsRequest::MayRemoveMds { id } => match self.why_not_remove(*id) {
                None => MdsReply::Done,
                Some(why) => failed(Status::InvalidArgument, why),
            },
            MdsRequest::Refresh { chunk, .. } => self.map_of(*chunk),
            request => match self.state.query(request) {
                Some(Reply::Maps(views))
                    if !read.patience.is_over(io.now()) && self.awaits_addresses(&views, io) =>
                {
                    return self.park(read.conn, read.head, request.clone(), read.patience, GRACE, None, io);
                }
                Some(reply) => {
                    let Some(master) = &self.master else { return };
                    reply.into_wire(&|cs, chunk| master.addr_of(cs, chunk))
                }
                None => failed(Status::NotSupported, "this server does not know the request".into()),
            },
        };
        self.reply(read.conn, read.head, &reply, io);
    }

    /// A KeepAlive's answer lets the client trust its session for another timeout: it must know the current one.
    fn tell_unheard_timeout(&mut self, client: ClientId, conn: ConnId, io: &mut dyn Io) {
        let timeout_ms = self.state.config_number(config::LEASE_TIMEOUT_MS) as u32;
        let timeout = Duration::from_millis(timeout_ms.into());
        if self.master.as_mut().is_some_and(|m| m.sessions.must_hear_timeout(client, conn, timeout)) {
            self.tell_client(client, &ClientNote::LeaseTimeout { timeout_ms }, io);
        }
    }

    fn map_of(&self, chunk: ChunkId) -> MdsReply {
        match (self.state.chunk(chunk), &self.master) {
            (Some(view), Some(master)) => {
                MdsReply::Maps { chunks: vec![view.to_map(&|cs, chunk| master.addr_of(cs, chunk))] }
            }
            _ => failed(Status::UnknownChunk, format!("chunk {chunk} does not exist (any more)")),
        }
    }

    pub(crate) fn in_grace(&self, io: &mut dyn Io) -> bool {
        self.master.as_ref().is_some_and(|m| m.registry.in_grace(io.now()))
    }

    /// Whether servers of these chunks may not have registered with this new master yet.
    fn awaits_addresses(&self, views: &[ChunkView], io: &mut dyn Io) -> bool {
        let Some(master) = self.master.as_ref().filter(|m| m.registry.in_grace(io.now())) else {
            return false;
        };
        views.iter().any(|v| v.in_sync().any(|cs| master.registry.addr_for(cs, v.chunk).is_none()))
    }

    /// Whether chunk servers may not have told this new master yet how much space they have.
    fn awaits_space(&self, io: &mut dyn Io) -> bool {
        let now = io.now();
        let Some(master) = self.master.as_ref().filter(|m| m.registry.in_grace(now)) else { return false };
        self.cs_views().keys().any(|cs| master.registry.away(*cs, now).is_some())
    }
}

// Requests that wait for chunk servers or for other clients.
impl Server {
    /// A request that waits again keeps its deadline. `awaits`: the file or directory that others have to give back.
    pub(crate) fn park(
        &mut self,
        conn: ConnId,
        head: Head,
        request: MdsRequest,
        patience: Patience,
        wait: Duration,
        awaits: Option<FileId>,
        io: &mut dyn Io,
    ) {
        let until = match patience {
            Patience::Fresh => io.now().after(wait),
            Patience::Until(end) => end,
        };
        if let Some(master) = &mut self.master {
            master.parked.push(Parked { until, conn, head, request, awaits });
        }
    }

    /// Lets a request wait until all chunk servers have had time to find this new master: an earlier answer would be wrong.
    pub(crate) fn await_servers(
        &mut self,
        conn: ConnId,
        head: Head,
        request: MdsRequest,
        patience: Patience,
        io: &mut dyn Io,
    ) {
        let Some(grace) = self.master.as_ref().map(|m| m.registry.grace) else { return };
        self.park(conn, head, request, patience, grace, None, io);
    }

    /// Retries requests that wait: after a chunk server came or went, and periodically.
    pub(crate) fn retry_parked(&mut self, io: &mut dyn Io) {
        let Some(master) = &mut self.master else { return };
        let parked = std::mem::take(&mut master.parked);
        self.retry(parked, io);
    }

    /// Retries requests that wait for this file or directory.
    pub(crate) fn retry_parked_for(&mut self, file: FileId, io: &mut dyn Io) {
        let Some(master) = &mut self.master else { return };
        let parked = master.parked.extract_if(.., |parked| parked.awaits == Some(file)).collect();
        self.retry(parked, io);
    }

    fn retry(&mut self, parked: Vec<Parked>, io: &mut dyn Io) {
        for Parked { until, conn, head, request, .. } in parked {
            self.on_mds_request(conn, head, request, Patience::Until(until), io);
        }
    }

    /// The client could not use the chunk.
    fn refresh(
        &mut self,
        conn: ConnId,
        head: Head,
        chunk: ChunkId,
        epoch: Epoch,
        unreachable: Vec<CsId>,
        patience: Patience,
        io: &mut dyn Io,
    ) {
        let (Some(master), now) = (&self.master, io.now()) else { return };
        let view = self.state.chunk(chunk).filter(|v| v.epoch == epoch);
        let Some(view) = view else {
            let request = Request::Mds(MdsRequest::Refresh { chunk, epoch, unreachable });
            return self.read(conn, head, request, patience, io);
        };
        // A complaint counts only if this server can't reach the CS either. A dead primary is dropped without one.
        let primary = view.primary();
        let gone = |cs: &CsId| master.registry.is_gone(*cs, chunk, now);
        let suspects = |cs: &CsId| unreachable.contains(cs) || Some(*cs) == primary;
        let failed: Vec<CsId> = view.in_sync().filter(suspects).filter(gone).collect();
        // If all are gone, nothing is dropped: the first to return becomes primary, whichever it is.
        let change = leave_out(&view, failed, &master.registry, || &[], now);
        if let Some(change) = change.filter(|_| !self.is_old_copy()) {
            return self.change_sets(conn, head, vec![chunk], vec![change]);
        }
        let complains = view.in_sync().any(|cs| unreachable.contains(&cs));
        let request = MdsRequest::Refresh { chunk, epoch, unreachable };
        if complains && !patience.is_over(now) {
            return self.park(conn, head, request, patience, SECOND_LOOK, None, io);
        }
        self.read(conn, head, Request::Mds(request), patience, io);
    }

    /// Refuses what would change chunks if this state is an old copy.
    fn refuse_as_old(&mut self, conn: ConnId, head: Head, io: &mut dyn Io) -> bool {
        let is_old = self.is_old_copy();
        if is_old {
            let detail = "the metadata is older than the data: see get-event".to_string();
            self.refuse(conn, head, Status::TooFewServers, detail, io);
        }
        is_old
    }

    /// Whether too few metadata servers have room: the rest of the journals is for deletions.
    pub(crate) fn disks_are_full(&self) -> bool {
        let Some(master) = &self.master else { return false };
        if !master.stuck.values().any(|is_stuck| *is_stuck) {
            return false;
        }
        // If one is away for long, the others need the one with the full disk.
        let is_away = |id: MdsId| matches!(master.lagging.get(&id), Some(None));
        let has_room = |id: MdsId| !is_away(id) && master.stuck.get(&id) != Some(&true);
        let voters = self.consensus.conf().voters;
        2 * voters.iter().filter(|id| has_room(MdsId(**id))).count() <= voters.len()
    }

    fn refuse_as_full(&mut self, conn: ConnId, head: Head, io: &mut dyn Io) {
        let detail = "The disks of the metadata servers are full: free some space there".to_string();
        if self.master.as_mut().is_some_and(|m| m.may_log("full disks", COMPLAIN_AGAIN, io.now())) {
            self.log_event("MDS", Severity::Err, detail.clone(), io);
        }
        self.refuse(conn, head, Status::NoSpace, detail, io);
    }

    fn allocate(&mut self, conn: ConnId, head: Head, asked: Asked, patience: Patience, io: &mut dyn Io) {
        let Asked { client, file, lease, first, count } = asked;
        let count = count.min(MAX_CHUNKS);
        let missing = match self.state.missing_chunks(client, file, lease, first, count) {
            Ok(missing) => missing,
            Err(refusal) => return self.refuse(conn, head, refusal.status, refusal.detail, io),
        };
        // If the first one exists, it is the one to be written to. That must not fail for want of room for those behind.
        let (count, missing) = match self.state.chunk_to_fork(file, first) {
            _ if missing.first() == Some(&first) => (count, missing),
            Some(_) => (1, Vec::new()),
            None => {
                let request = Request::Mds(MdsRequest::Map { file, first, count });
                return self.read(conn, head, request, patience, io);
            }
        };
        // A new chunk would get the id of one that exists already.
        if self.refuse_as_old(conn, head, io) {
            return;
        }
        let license = self.master.as_ref().map_or(LicenseStatus::Free, |m| m.license);
        // Chunks that a clone needs for itself are not new data: an expired licence does not forbid them.
        if !missing.is_empty() && !license.lets_grow() {
            let detail = format!("the license is {}", license.explained());
            return self.refuse(conn, head, Status::NoSpace, detail, io);
        }
        match self.place(file, &missing, io) {
            Some(placements) => {
                let op = Op::Allocate { file, lease, first, count, placements };
                let command = Command::Client { client, request: head.request, time_ms: io.wall_ms(), op };
                self.mutate(conn, head, &command, io);
            }
            None if !patience.is_over(io.now()) && self.in_grace(io) => {
                let request = MdsRequest::Allocate { client, file, lease, first, count };
                self.await_servers(conn, head, request, patience, io);
            }
            None => self.allocation_failed(conn, head, file, io),
        }
    }

    /// A directory with the set-group-ID bit passes its group on to new entries, and the bit to directories. A client
    /// that creates and opens a file will write to it: its first chunk is allocated at once if possible.
    fn create(&mut self, conn: ConnId, head: Head, request: &MdsRequest, io: &mut dyn Io) {
        let Some(mut command) = Command::from_request(head.request, io.wall_ms(), request) else { return };
        if let Command::Client { op: Op::Create { parent, kind, mode, gid, open, first, .. }, .. } =
            &mut command
        {
            if let Ok(above) = self.state.attr(*parent)
                && above.mode & SET_GROUP_ID != 0
            {
                *gid = above.gid;
                *mode |= if *kind == FileKind::Directory { SET_GROUP_ID } else { 0 };
            }
            if *open
                && *kind == FileKind::File
                && self.master.as_ref().is_some_and(|m| m.license.lets_grow())
                && let Some(placements) = self.place(*parent, &[0], io)
            {
                *first = placements.into_iter().next().map_or_else(Vec::new, |p| p.replicas);
            }
        }
        self.mutate(conn, head, &command, io);
    }

    /// Adds where the first chunk lies to the answer for a client that opened a file.
    pub(crate) fn add_first_chunk(&self, reply: &mut MdsReply, io: &mut dyn Io) {
        let (MdsReply::Created { attr, lease: Some(_), first, .. } | MdsReply::Opened { attr, first, .. }) =
            reply
        else {
            return;
        };
        let views = self.state.map(attr.file, 0, 1).unwrap_or_default();
        if let Some(master) = &self.master
            && let [view] = &views[..]
            && !self.awaits_addresses(&views, io)
        {
            *first = Some(Box::new(view.to_map(&|cs, chunk| master.addr_of(cs, chunk))));
        }
    }

    /// Chooses servers for each of the chunks. `None` if too few are available.
    pub(crate) fn place(&mut self, file: FileId, missing: &[u32], io: &mut dyn Io) -> Option<Vec<Placement>> {
        let policy = self.state.policy(file).unwrap_or_else(|_| self.state.root_policy());
        let (count, least) = (usize::from(policy.normal), usize::from(policy.minimum));
        let kept = self.master.as_mut().and_then(|m| m.registry.candidates.take());
        let mut candidates = kept.unwrap_or_else(|| self.candidates(io.now()));
        let place_one = |&index: &u32| {
            let views: Vec<&CsView> = candidates.iter().collect();
            let chosen = placement::choose(&views, &policy, count, least, &[], &mut || io.random())?;
            for view in candidates.iter_mut().filter(|view| chosen.contains(&view.cs)) {
                view.load += 1;
            }
            if let Some(master) = &mut self.master {
                chosen.iter().for_each(|cs| master.registry.given(*cs));
            }
            Some(Placement { index, replicas: chosen })
        };
        let placements = missing.iter().map(place_one).collect();
        // Also after a failure: in a full cluster all allocations fail.
        if let Some(master) = &mut self.master {
            master.registry.candidates = Some(candidates);
        }
        placements
    }

    fn allocation_failed(&mut self, conn: ConnId, head: Head, file: FileId, io: &mut dyn Io) {
        let now = io.now();
        let policy = self.state.policy(file).unwrap_or_else(|_| self.state.root_policy());
        let registered = || self.state.cs_list().filter(|(_, r)| !r.dropped && r.shards > 0);
        let active = registered().filter(|(cs, _)| self.liveness(*cs, now) == Liveness::Active).count();
        let registered = registered().count();
        // `place` keeps those it has chosen among.
        let candidates = self.master.as_ref().and_then(|m| m.registry.candidates.as_ref());
        let (wanted, available) = (policy.normal, candidates.map_or(0, Vec::len));
        let from = self.net.addr_of(conn).map_or_else(|| "?".into(), |a| a.ip().to_string());
        let may_complain =
            self.master.as_mut().is_some_and(|m| m.may_log("allocations", COMPLAIN_AGAIN, now));
        // Finding the path takes long in large directories.
        let path = if may_complain { self.state.path_of(file) } else { format!("file {file}") };
        let message = format!(
            "Failed to allocate {wanted} replicas for {path} by request from {from}: {available} out of {registered} \
             chunk servers are available"
        );
        // The administrator has to know whether servers are full or missing.
        let status =
            if active >= usize::from(policy.minimum) { Status::NoSpace } else { Status::TooFewServers };
        if may_complain {
            self.log_event("MDS", Severity::Warn, message.clone(), io);
        }
        self.refuse(conn, head, status, message, io);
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
            | Op::SetXattr { .. }
            | Op::Allocate { .. }
            | Op::SetAttr { .. }
            | Op::Rename { .. }
            | Op::Extend { .. }
            | Op::Open { reclaim: LeaseId(0), .. }
            | Op::Share { lock: Some(_), .. }
    )
}

/// The request with its limits lowered to what fits into an answer.
fn limited(request: Request) -> Request {
    let Request::Mds(mut request) = request else { return request };
    match &mut request {
        MdsRequest::ReadDir { limit, .. } => *limit = (*limit).min(MAX_ENTRIES),
        MdsRequest::Events { limit, .. } => *limit = (*limit).min(MAX_EVENTS),
        MdsRequest::Map { count, .. } => *count = (*count).min(MAX_CHUNKS),
        MdsRequest::ListChunks { limit, .. } => *limit = (*limit).min(MAX_CHUNKS),
        _ => {}
    }
    Request::Mds(request)
}

fn failed(status: Status, detail: String) -> MdsReply {
    MdsReply::Failed { status, detail, master: None }
}
