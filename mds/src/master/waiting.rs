//! Requests that wait: for the master to be ready, for chunk servers, or for other clients.

use crate::server::{Context, Requester};
use shards::{ConnId, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;
use wire::cs_api::CsRequest;
use wire::mds_api::MdsRequest;
use wire::{ChunkId, ClientId, FileId};

/// How many requests may wait for a new master to be ready; more are refused.
const MAX_EARLY: usize = 10_000;

/// A decoded request, kept until it can be answered.
#[derive(Clone)]
pub enum Request {
    Mds(MdsRequest),
    Cs(CsRequest),
    /// Answers a chunk server whose message changed no set with the current sets of these chunks.
    Sets(Vec<ChunkId>),
}

/// A read that waits for the quorum to confirm the master.
pub struct Read {
    pub requester: Requester,
    pub request: Request,
    pub deadline: Deadline,
}

/// How long a request may wait for chunk servers or other clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Deadline {
    /// It has not waited yet.
    Fresh,
    /// It has waited, and is answered at this time at the latest.
    Until(Timestamp),
}

impl Deadline {
    /// Whether it must be answered now, even if something is missing.
    pub fn is_over(self, now: Timestamp) -> bool {
        matches!(self, Deadline::Until(end) if end <= now)
    }
}

/// What a parked request waits for. Every tick retries it too.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Awaits {
    /// That a shard comes or goes, or a session ends.
    Peers,
    /// The same, or that others give back this file or directory.
    File(FileId),
    /// That the log entry of its first attempt is applied.
    Entry,
    /// Only the tick. Each try does a part of a long task, and hundreds of shards can come or go at once.
    Tick,
}

/// A request that waits for chunk servers, or until other clients have given back a file or directory.
pub struct Parked {
    pub until: Timestamp,
    pub requester: Requester,
    pub request: MdsRequest,
    pub awaits: Awaits,
}

#[derive(Default)]
pub struct Waiting {
    parked: Vec<Parked>,
    /// What waits until this master is ready. Reports of damage wait until it also knows which chunk servers are up.
    early: Vec<(Requester, Request)>,
    /// The requests in the log whose connections have ended: the index of the entry by the session and the request's number.
    unanswered: BTreeMap<(ClientId, u64), u64>,
}

impl Waiting {
    /// A request that waits again keeps its deadline.
    pub fn park(
        &mut self,
        requester: Requester,
        request: MdsRequest,
        deadline: Deadline,
        wait: Duration,
        awaits: Awaits,
        cx: &Context<'_>,
    ) {
        let until = match deadline {
            Deadline::Fresh => cx.now().after(wait),
            Deadline::Until(end) => end,
        };
        self.parked.push(Parked { until, requester, request, awaits });
    }

    pub fn parked(&self) -> &[Parked] {
        &self.parked
    }

    pub fn take_parked(&mut self) -> Vec<Parked> {
        std::mem::take(&mut self.parked)
    }

    pub fn take_parked_for_peers(&mut self) -> Vec<Parked> {
        self.parked.extract_if(.., |parked| parked.awaits != Awaits::Tick).collect()
    }

    /// Takes the requests that wait for this file or directory.
    pub fn take_parked_for(&mut self, file: FileId) -> Vec<Parked> {
        self.parked.extract_if(.., |parked| parked.awaits == Awaits::File(file)).collect()
    }

    /// These requests, with the indexes of their entries, will come again on another connection.
    pub fn expect_repetitions(&mut self, client: ClientId, requests: impl Iterator<Item = (u64, u64)>) {
        self.unanswered.extend(requests.map(|(request, index)| ((client, request), index)));
    }

    /// Whether an earlier attempt of this request is in the log, and not applied yet.
    pub fn is_in_log(&self, client: ClientId, request: u64) -> bool {
        self.unanswered.contains_key(&(client, request))
    }

    /// An entry was applied. Takes the repetitions that may have waited for it.
    pub fn take_parked_for_entry(&mut self, index: u64) -> Vec<Parked> {
        if self.unanswered.extract_if(.., |_, at| *at <= index).count() == 0 {
            return Vec::new();
        }
        self.parked.extract_if(.., |parked| parked.awaits == Awaits::Entry).collect()
    }

    pub fn takes_early(&self) -> bool {
        self.early.len() < MAX_EARLY
    }

    pub fn keep_early(&mut self, requester: Requester, request: Request) {
        self.early.push((requester, request));
    }

    pub fn take_early(&mut self) -> Vec<(Requester, Request)> {
        std::mem::take(&mut self.early)
    }

    pub fn drop_early(&mut self, conn: ConnId) {
        self.early.retain(|(requester, _)| requester.conn != conn);
    }

    /// A client that still wants an answer asks again.
    pub fn disconnected(&mut self, conn: ConnId) {
        self.parked.retain(|parked| parked.requester.conn != conn);
    }

    /// Sends all to the next master.
    pub fn redirect(self, cx: &mut Context<'_>) {
        self.parked.into_iter().for_each(|parked| cx.not_master(parked.requester));
        self.early.into_iter().for_each(|(requester, _)| cx.not_master(requester));
    }
}
