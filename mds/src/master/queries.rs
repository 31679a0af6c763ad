//! Requests that change nothing. They wait until the quorum has confirmed that this server is still the master.

use super::Master;
use super::chunks::ancestors;
use super::chunks::removal;
use super::clients::leases;
use super::cluster::{access, nodes, quorum, upgrade};
use super::requests::MAX_CHUNKS;
use super::servers::registry::GRACE;
use super::waiting::{Awaits, Deadline, Read, Request};
use crate::server::{Context, Requester};
use crate::state::{ChunkView, Reply, config, queries};
use wire::coding::CodingRequest;
use wire::cs_api::{CsReply, CsRequest};
use wire::mds_api::{MdsReply, MdsRequest};
use wire::usage::UsageRequest;
use wire::{ChunkId, Status};

/// Limits of list requests, so that an answer fits into a frame.
const MAX_ENTRIES: u32 = 4096;
const MAX_EVENTS: u32 = 1000;

impl Master {
    pub(super) fn read(
        &mut self,
        requester: Requester,
        request: Request,
        deadline: Deadline,
        cx: &mut Context<'_>,
    ) {
        if let Request::Mds(MdsRequest::KeepAlive { client, generation, counts }) = &request {
            self.sessions.heard(*client, requester.conn, cx.now());
            cx.net.shows(requester.conn, *generation);
            if let Some(counts) = counts {
                self.sessions.reported(*client, counts, cx.now());
            }
        }
        self.reads.push(Read { requester, request: limited(request), deadline });
    }

    /// The quorum has confirmed this master for a batch of reads: everything up to `index` was committed before.
    pub fn confirmed(&mut self, batch: u64, index: u64) {
        self.reads.proved(batch, index);
    }

    /// Answers the reads that the quorum has confirmed.
    pub fn serve_reads(&mut self, applied: u64, cx: &mut Context<'_>) {
        if self.reads.end_unconfirmed() {
            self.dispatch_early(cx);
        }
        for mut read in self.reads.take_ready(applied) {
            // The rollback has begun while the read waited for the quorum.
            if let Request::Mds(request) = &mut read.request
                && cx.state.snapshots().being_rolled_back().is_some()
                && let Some(top) = self.freezes.barrier_against(request, cx.state)
            {
                self.freezes.hold(top, read.requester, request.clone(), read.deadline);
                continue;
            }
            match &read.request {
                Request::Mds(request) => self.serve_read(&read, request, cx),
                Request::Sets(chunks) => self.reply_sets(read.requester, chunks, cx),
                Request::Cs(CsRequest::MayGiveUp { chunk, epoch }) => {
                    let Some((cs, _)) = self.registry.shard_at(read.requester.conn) else { continue };
                    let servers = self.registry.servers(cx);
                    let verdict = queries::may_give_up(cx.state, cs, *chunk, *epoch, &|cs| {
                        servers.fitness(cs).of_data()
                    });
                    self.repair.may_give_up(*chunk, *epoch, verdict.is_ok(), cx.state);
                    ancestors::offer_as_donors(*chunk, read.requester.conn, &self.registry, cx);
                    match verdict {
                        Ok(()) => cx.reply_cs(read.requester, &CsReply::Done),
                        Err(why) => cx.refuse(read.requester, Status::Busy, why.to_string()),
                    }
                }
                &Request::Cs(CsRequest::Permits { node, rights, ref chunks }) => {
                    access::reply_permits(
                        read.requester,
                        access::Caller { node, rights },
                        chunks,
                        &self.registry,
                        cx,
                    );
                }
                Request::Cs(CsRequest::Archive(_)) => self.prove_outdated(),
                Request::Cs(_) => {}
            }
        }
    }

    fn serve_read(&mut self, read: &Read, request: &MdsRequest, cx: &mut Context<'_>) {
        let reply = match request {
            MdsRequest::KeepAlive { client, .. } if self.sessions.is_ending(*client) => {
                failed(Status::NotReady, format!("session {client} is being ended"))
            }
            MdsRequest::KeepAlive { client, .. } if cx.state.leases().session_exists(*client) => {
                leases::tell_unheard_timeout(*client, read.requester.conn, &mut self.sessions, cx);
                self.sessions.tell_neighbours(*client, &self.topology, cx);
                super::cluster::targets::tell_client(*client, read.requester.conn, &mut self.sessions, cx);
                MdsReply::Alive {
                    revoked: cx.state.leases().revoked_of(*client),
                    mds: cx.mds_addrs(),
                    certificate: nodes::newer_certificate(read.requester.conn, cx),
                    silence_timeout_ms: cx.state.cluster().config_number(config::SILENCE_TIMEOUT_MS) as u32,
                    taken_out: cx.state.cluster().nodes().taken_out().into_iter().collect(),
                }
            }
            MdsRequest::KeepAlive { client, .. } => {
                failed(Status::StaleHandle, format!("session {client} has ended: open a new one"))
            }
            MdsRequest::StatFs if !read.deadline.is_over(cx.now()) && self.awaits_space(cx) => {
                return self.await_reports(read.requester, request, read.deadline, cx);
            }
            MdsRequest::StatFs => MdsReply::Fs(self.registry.servers(cx).fs_stat()),
            MdsRequest::Usage(usage) => match **usage {
                UsageRequest::Spaces { ref files } => super::files::usage::spaces(read.requester, files, cx),
                UsageRequest::Records(ref query) => match self.usage.query(read.requester, query, cx.state) {
                    Some(reply) => reply,
                    None => return,
                },
                UsageRequest::Space { .. } if !read.deadline.is_over(cx.now()) && self.awaits_space(cx) => {
                    return self.await_reports(read.requester, request, read.deadline, cx);
                }
                UsageRequest::Space { file } => {
                    self.limits.space(file, self.report(cx).fs_stat_at(file), cx.state)
                }
                UsageRequest::BusiestFiles => self.limits.busiest_files(cx),
                UsageRequest::Report { .. } | UsageRequest::Account { .. } => {
                    unreachable!("a report is no query")
                }
            },
            MdsRequest::ClusterStat | MdsRequest::ListServices => {
                self.survey(true, cx);
                MdsReply::Stat(Box::new(
                    self.report(cx).cluster_stat(matches!(request, MdsRequest::ListServices)).0,
                ))
            }
            MdsRequest::Health => {
                self.survey(true, cx);
                MdsReply::Health(Box::new(
                    self.report(cx).health(cx.net.sender(read.requester.conn).is_admin()),
                ))
            }
            MdsRequest::Overview => {
                self.survey(true, cx);
                MdsReply::Overview(Box::new(
                    self.report(cx).overview(cx.net.sender(read.requester.conn).is_admin()),
                ))
            }
            MdsRequest::FileChunks { file } => {
                self.report(cx).file_chunks(*file).map_or_else(MdsReply::from, MdsReply::Chunks)
            }
            MdsRequest::Explain { target } => self
                .report(cx)
                .explain(target)
                .map_or_else(MdsReply::from, |story| MdsReply::Explained(Box::new(story))),
            MdsRequest::Versions => {
                MdsReply::Versions(Box::new(upgrade::versions(&self.registry, &self.sessions, cx)))
            }
            MdsRequest::ArchiveStat => MdsReply::ArchiveStat(Box::new(self.archive.stat(cx.state, cx.now()))),
            MdsRequest::Drives { after } => super::servers::drives::list(*after, cx.state),
            MdsRequest::Backup { id, piece } => self.recovery.backup_piece(*id, *piece, cx),
            MdsRequest::Recovery { after } => self.recovery.stat(*after, cx),
            MdsRequest::Marks(request) => super::files::marks::list(request, cx.state),
            MdsRequest::Keys(request) => {
                super::files::keys::answer(request, cx.net.sender(read.requester.conn), cx.state)
            }
            MdsRequest::Salvage(request) => {
                super::chunks::salvage::answer(request, &self.damaged, self.registry.servers(cx))
                    .unwrap_or_else(MdsReply::from)
            }
            MdsRequest::Fences(_) => MdsReply::KnownHosts(super::clients::hosts::known_hosts(cx.state)),
            MdsRequest::Audit(request) => {
                super::cluster::audit::search(request, cx.net.sender(read.requester.conn), cx.state)
            }
            MdsRequest::ListNodes => MdsReply::Nodes { nodes: nodes::list(cx) },
            MdsRequest::Rights(request) => access::list(read.requester, request, cx),
            MdsRequest::UseToken { id, proof } => access::use_token(read.requester, *id, *proof, cx),
            MdsRequest::ListVolumes { top, after, limit } => {
                super::clients::volume_list::answer(read.requester, (*top, after, *limit), self, cx)
            }
            MdsRequest::Properties(request) => super::files::properties::answer(request, cx.state),
            // A script may run `rotate-key --finish` as soon as this command has ended.
            MdsRequest::Renew
                if nodes::is_renewal_pending(read.requester.conn, cx) && !read.deadline.is_over(cx.now()) =>
            {
                nodes::note_renewals(cx);
                return self.waiting.park(
                    read.requester,
                    request.clone(),
                    read.deadline,
                    nodes::RENEWAL_WAIT,
                    Awaits::Peers,
                    cx,
                );
            }
            MdsRequest::Renew => nodes::renew(read.requester.conn, cx),
            MdsRequest::GetLicense => {
                MdsReply::License(Box::new(self.license.info(self.registry.servers(cx), cx.wall_ms())))
            }
            MdsRequest::RemovalStat { cs } => removal::stat(*cs, &self.repair, self.registry.servers(cx)),
            // A new master does not know yet which servers are up.
            MdsRequest::MayRemoveCs { .. }
                if self.registry.phase(cx).awaits_servers() && !read.deadline.is_over(cx.now()) =>
            {
                return self.await_servers(read.requester, request.clone(), read.deadline, cx);
            }
            MdsRequest::MayRemoveCs { cs, force } => {
                match self.removals.may_remove(*cs, *force, self.registry.servers(cx), cx.pace) {
                    Some(verdict) => verdict.map_or_else(MdsReply::from, |()| MdsReply::Done),
                    None => return self.await_tick(read.requester, request.clone(), read.deadline, cx),
                }
            }
            MdsRequest::MayRemoveMds { id } => {
                quorum::may_remove(*id, cx).map_or_else(MdsReply::from, |()| MdsReply::Done)
            }
            // A new master would find too few servers for an encoding.
            MdsRequest::Coding(coding)
                if !matches!(
                    **coding,
                    CodingRequest::Stat | CodingRequest::Cost | CodingRequest::AtRest { .. }
                ) && !read.deadline.is_over(cx.now())
                    && self.awaits_space(cx) =>
            {
                return self.await_reports(read.requester, request, read.deadline, cx);
            }
            MdsRequest::Coding(request) => super::chunks::coding::requests::answer(
                request,
                cx.net.sender(read.requester.conn).is_admin(),
                self,
                cx,
            )
            .unwrap_or_else(MdsReply::from),
            MdsRequest::WhatIf(_) if !read.deadline.is_over(cx.now()) && self.awaits_space(cx) => {
                return self.await_reports(read.requester, request, read.deadline, cx);
            }
            MdsRequest::WhatIf(request) => {
                crate::report::what_if::answer(request, self.registry.servers(cx), &self.copy_rates)
                    .unwrap_or_else(MdsReply::from)
            }
            MdsRequest::Mirror(request) => queries::query_mirrors(cx.state, request, cx.wall_ms()),
            MdsRequest::Snapshot(request) => self.query_snapshots(request, cx.state),
            MdsRequest::Refresh { chunk, .. } => self.map_of(*chunk, cx),
            request => match cx.state.query(request) {
                Some(Reply::Maps(views))
                    if !read.deadline.is_over(cx.now()) && self.awaits_addresses(&views, cx) =>
                {
                    return self.await_reports(read.requester, request, read.deadline, cx);
                }
                Some(reply) => reply.into_wire(&|cs, chunk| self.registry.addr_of(cs, chunk)),
                None => failed(Status::NotSupported, "this server does not know the request".into()),
            },
        };
        cx.reply(read.requester, &reply);
    }

    fn map_of(&self, chunk: ChunkId, cx: &Context<'_>) -> MdsReply {
        match cx.state.chunk(chunk) {
            Some(view) => {
                MdsReply::Maps { chunks: vec![view.to_map(&|cs, chunk| self.registry.addr_of(cs, chunk))] }
            }
            None => failed(Status::UnknownChunk, format!("chunk {chunk} does not exist (any more)")),
        }
    }

    /// Whether servers of these chunks may not have registered with this new master yet.
    pub(super) fn awaits_addresses(&self, views: &[ChunkView], cx: &Context<'_>) -> bool {
        self.registry.phase(cx).awaits_servers()
            && views.iter().any(|v| v.in_sync().any(|cs| self.registry.addr_for(cs, v.chunk).is_none()))
    }

    /// Parks a read until chunk servers have told their space or addresses.
    fn await_reports(
        &mut self,
        requester: Requester,
        request: &MdsRequest,
        deadline: Deadline,
        cx: &Context<'_>,
    ) {
        self.waiting.park(requester, request.clone(), deadline, GRACE, Awaits::Peers, cx);
    }

    /// Whether chunk servers may not have told this new master yet how much space they have.
    fn awaits_space(&self, cx: &Context<'_>) -> bool {
        let now = cx.now();
        self.registry.phase(cx).awaits_servers()
            && self.registry.servers(cx).views().keys().any(|cs| self.registry.away(*cs, now).is_some())
    }

    /// The current sets. The server deletes chunks that are missing in the answer, and makes empty copies of those that
    /// it lacks. So the request is refused if this state is an old copy: the chunks may have moved since.
    pub(super) fn reply_sets(&mut self, requester: Requester, chunks: &[ChunkId], cx: &mut Context<'_>) {
        let newest = cx.state.chunks().newest();
        if !self.registry.phase(cx).may_change_chunks() || chunks.iter().any(|chunk| *chunk > newest) {
            let why = "the metadata is older than the data".to_string();
            return cx.refuse(requester, Status::NotFound, why);
        }
        let is_unresolved = |chunk: &&ChunkId| {
            cx.state.chunks().is_waiting(**chunk)
                || cx.state.chunks().is_kept(**chunk) && !cx.state.chunks().contains(**chunk)
        };
        if let Some(chunk) = chunks.iter().find(is_unresolved) {
            return cx.refuse(
                requester,
                Status::NotFound,
                format!("the recovery knows no replica set of chunk {chunk}"),
            );
        }
        if let Some(fork) = chunks.iter().find(|chunk| cx.state.chunks().forks().progress(**chunk).is_some())
        {
            // It has no set yet, but this server will be in it.
            return cx.refuse(requester, Status::NotFound, format!("fork {fork} is not complete"));
        }
        let views = chunks.iter().filter_map(|chunk| cx.state.chunk(*chunk));
        let sets = views.map(|view| self.registry.chunk_set(&view, cx.state)).collect();
        let asking = self.registry.shard_at(requester.conn);
        let is_withheld = |chunk: &ChunkId| {
            asking.is_some_and(|(cs, _)| {
                self.archive.withholds(cs, *chunk, cx.state)
                    || ancestors::is_needed(cs, *chunk, &self.registry, cx.state)
            })
        };
        let withheld: Vec<ChunkId> = chunks.iter().copied().filter(is_withheld).collect();
        let reply = if withheld.is_empty() {
            CsReply::Sets { sets }
        } else {
            CsReply::PartialSets { sets, withheld }
        };
        cx.reply_cs(requester, &reply);
    }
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
