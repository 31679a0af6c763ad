//! One frame's worth of a transfer, and what it waits for.

use super::Job;
use crate::core::traces::PartTrace;
use crate::data::attempt::Sent;
use shards::Timestamp;
use std::sync::Arc;
use wire::mds_api::{ChunkMap, DelayCause, WaitReason};
use wire::{ChunkId, CsId, Epoch, FileId, LeaseId, TraceId};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PartWait {
    Lease,
    Map,
    /// The answer to the attempt with this id.
    Attempt(u64),
    /// A timer, before the next attempt.
    Retry,
    /// Its outcome counts only in a session that is sure.
    Session,
}

pub struct Part {
    pub(super) transfer: u64,
    pub(super) file: FileId,
    pub(super) index: u32,
    pub(super) offset: u32,
    pub(super) len: u32,
    /// Position in the transfer's result.
    pub(super) at: usize,
    pub(super) job: Job,
    pub(super) wait: PartWait,
    pub(super) began: Timestamp,
    /// When it was last sent.
    pub(super) sent: Option<Timestamp>,
    tries: u32,
    pub(super) last_error: String,
    /// For the master's report of files that wait.
    pub(super) reason: WaitReason,
    /// The last refusal that it has waited through.
    pub(super) refusal: Option<WaitReason>,
    /// The first server whose attempt had to be repeated.
    failed_server: Option<CsId>,
    /// As last sent.
    pub(super) map: Option<Arc<ChunkMap>>,
    pub(super) primary: CsId,
    pub(super) lease: LeaseId,
    pub(super) busy_answers: u32,
    pub(super) bad_sums: u32,
    /// Of a discard in a shared chunk: whether the range is known to hold data, so that the chunk has to be forked.
    pub(super) needs_fork: bool,
    /// It ends with its first attempt.
    pub(super) is_optional: bool,
}

impl Part {
    /// `len` bytes from `offset` in chunk `index`, at the beginning of their transfer.
    pub(super) fn new(
        transfer: u64,
        file: FileId,
        index: u32,
        offset: u32,
        len: u32,
        job: Job,
        began: Timestamp,
    ) -> Part {
        Part {
            transfer,
            file,
            index,
            offset,
            len,
            at: 0,
            job,
            wait: PartWait::Map,
            began,
            sent: None,
            tries: 0,
            last_error: String::new(),
            reason: WaitReason::Metadata,
            refusal: None,
            failed_server: None,
            map: None,
            primary: CsId(0),
            lease: LeaseId(0),
            busy_answers: 0,
            bad_sums: 0,
            needs_fork: false,
            is_optional: false,
        }
    }

    pub(super) fn aim(&mut self, map: &Arc<ChunkMap>, lease: LeaseId) {
        if self.map.is_some() && !self.last_error.is_empty() {
            self.failed_server.get_or_insert(self.primary);
        }
        self.primary = map.grant.primary().map_or(self.primary, |primary| primary.cs);
        (self.map, self.lease, self.reason) = (Some(map.clone()), lease, WaitReason::Replicas(map.chunk));
    }

    pub(super) fn note_sent(&mut self, sent: Option<Sent>) {
        if let Some(sent) = sent {
            (self.sent, self.tries) = (Some(sent.at), self.tries + 1);
        }
    }

    pub(super) fn chunk(&self) -> ChunkId {
        self.map.as_ref().map_or(ChunkId(0), |map| map.chunk)
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.map.as_ref().map_or(Epoch(0), |map| map.epoch)
    }

    pub fn attempt(&self) -> Option<u64> {
        if let PartWait::Attempt(attempt) = self.wait { Some(attempt) } else { None }
    }

    /// Whether no chunk server is about to change anything for it: it reads, was never sent, or was refused for space.
    pub fn may_be_dropped(&self) -> bool {
        self.job.is_read()
            || self.attempt().is_none() && (self.sent.is_none() || self.reason == WaitReason::NoSpace)
    }

    pub fn began(&self) -> Timestamp {
        self.began
    }

    /// What it waits for, for an administrator.
    pub fn describe(&self) -> String {
        let why = match self.wait {
            _ if !self.last_error.is_empty() => &self.last_error,
            PartWait::Attempt(_) => &format!("chunk server {} has not answered", self.primary),
            PartWait::Lease => "the file has no lease yet",
            PartWait::Map | PartWait::Retry => "its map has not come yet",
            PartWait::Session => "the session is in doubt",
        };
        format!("data of file {} in its chunk {}: {why}", self.file, self.index)
    }

    /// What most of its time has gone to.
    pub(super) fn delay_cause(&self, now: Timestamp) -> DelayCause {
        match self.refusal {
            _ if self.sent.is_some_and(|at| now.since(at) >= at.since(self.began)) => {
                DelayCause::ChunkServer(self.primary)
            }
            Some(WaitReason::NoSpace) => DelayCause::NoSpace,
            Some(WaitReason::Quota) => DelayCause::Quota,
            Some(WaitReason::TooFewServers) => DelayCause::TooFewServers,
            _ => self.failed_server.map_or(DelayCause::Metadata, DelayCause::Retry),
        }
    }

    pub(super) fn trace(&self, trace: TraceId, now: Timestamp) -> PartTrace {
        PartTrace {
            trace,
            work: self.job.work(),
            chunk: self.chunk(),
            offset_bytes: self.offset,
            length_bytes: self.len,
            grant: self.map.as_ref().map(|map| map.grant.clone()).unwrap_or_default(),
            waited: self.sent.unwrap_or(now).since(self.began),
            answered: now.since(self.sent.unwrap_or(now)),
            tries: self.tries,
            last_error: self.last_error.clone(),
        }
    }
}
