//! What front ends ask of a lane, and the messages between lanes and the control node.

use super::attempt::Report;
use super::cached_lease::CachedLease;
use super::{Identity, Lane};
use crate::call::{Done, Handle, PendingRequest, SeekFor, Stats, WriteHow};
use crate::core::RequestId;
use crate::error::{ClientError, Result};
use shards::{Buf, Timestamp};
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;
use wire::{CsId, FileId};

/// A request to a [`crate::Volume`], at any alignment. A lane serves a read or write by itself if it covers whole
/// blocks of one allocated chunk and is no longer than [`wire::MAX_IO_BYTES`].
#[derive(Debug)]
pub enum Request {
    Read {
        offset: u64,
        len: usize,
    },
    /// Durable on all in-sync replicas when it completes.
    Write {
        offset: u64,
        data: Buf,
    },
    Flush,
    /// Discard: the range reads as zeros, its whole blocks take no space, and the chunks that it empties are dropped.
    Zero {
        offset: u64,
        len: u64,
    },
    /// As [`crate::Call::Seek`].
    Seek {
        within: Range<u64>,
        what: SeekFor,
    },
}

impl Request {
    /// The bytes that it reads or changes. `None` if their end has no number.
    pub(crate) fn bytes(&self) -> Option<Range<u64>> {
        let (offset, len) = match self {
            Request::Read { offset, len } => (*offset, *len as u64),
            Request::Write { offset, data } => (*offset, data.len() as u64),
            Request::Zero { offset, len } => (*offset, *len),
            Request::Flush | Request::Seek { .. } => (0, 0),
        };
        Some(offset..offset.checked_add(len)?)
    }
}

#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    Done,
    /// Of [`Request::Read`].
    Data(Buf),
    /// Of [`Request::Seek`].
    Found(Option<u64>),
}

#[derive(Debug)]
pub struct Completion {
    /// As submitted.
    pub tag: u64,
    pub result: Result<Outcome>,
}

/// A request on an open file.
pub(crate) struct Op {
    pub handle: Handle,
    pub request: Request,
    pub how: WriteHow,
    /// A read that reaches beyond the end of the file fails, as on a disk. Otherwise it is short.
    pub is_device: bool,
    /// A [`Request::Zero`] drops no chunk.
    pub keeps_chunks: bool,
}

pub(crate) const BEYOND_END: ClientError = ClientError::Invalid("beyond the end of the volume");

/// Sends a message to a node on another thread.
pub type Post<M> = Box<dyn FnMut(M) + Send>;

/// A message about lanes to the control node ([`crate::Call::Lane`]).
pub struct LaneCall(pub(crate) ToControl);

pub(crate) enum ToControl {
    /// From the library: a lane for a new thread, which is [`ToControl::Started`] next.
    NewLane {
        done: Done<Lane>,
    },
    Started {
        post: Post<LaneMessage>,
    },
    /// From the library: a request from a thread that runs no lane.
    Perform {
        op: Op,
        done: Done<Outcome>,
    },
    /// A request that the lane has not begun. `wants_cached_lease`: it could have with a cached lease and the chunk's map.
    Forward {
        ticket: Ticket,
        op: Op,
        wants_cached_lease: bool,
    },
    /// A request whose attempt has failed. The lane keeps the claim of a write until it gets the result.
    Resume {
        ticket: Ticket,
        handle: Handle,
        offset: u64,
        began: Timestamp,
        report: Box<Report>,
    },
    /// Nobody waits for these forwarded or resumed requests ([`crate::Queue::withdraw`]).
    Withdraw {
        lane: usize,
        tickets: BTreeSet<u64>,
        min_age: Duration,
    },
    /// A lane has released a claim while the control node was waiting for one.
    Released {
        file: FileId,
    },
    /// A lane reaches this chunk server through another one, and has just failed to reach it directly.
    Unreachable {
        cs: CsId,
    },
    /// For the master.
    Overdue {
        requests: Vec<wire::progress::OverdueRequest>,
        slow: Vec<CsId>,
    },
    /// The oldest request of a lane for this file has had no answer for long.
    Waiting {
        file: FileId,
        since: Timestamp,
        reason: wire::mds_api::WaitReason,
    },
    /// What a lane has done since it last answered [`ToLane::Count`].
    Counted {
        waiter: Option<RequestId>,
        stats: Box<Stats>,
        loads: Vec<(FileId, wire::usage::FileCounts)>,
        volumes: Vec<(FileId, super::VolumeCounts)>,
    },
    /// The answer to [`ToLane::List`]: the requests that the lane serves by itself.
    Listed {
        waiter: RequestId,
        requests: Vec<PendingRequest>,
    },
}

/// Names a request that its lane has handed to the control node.
#[derive(Clone, Copy)]
pub(crate) struct Ticket {
    pub lane: usize,
    pub request: u64,
}

/// A message from the control node to a lane.
pub struct LaneMessage(pub(crate) ToLane);

pub(crate) enum ToLane {
    /// Requests that are overdue at this server need new maps.
    Outdated {
        cs: CsId,
    },
    Identity(Box<Identity>),
    /// The chunk servers in this host's room.
    Neighbours(std::sync::Arc<[CsId]>),
    CachedLease(Box<CachedLease>),
    /// `cause`: what has delayed a forwarded request, if volumes are counted.
    Done {
        request: u64,
        result: Result<Outcome>,
        cause: Option<wire::mds_api::DelayCause>,
    },
    Count {
        waiter: Option<RequestId>,
    },
    List {
        waiter: RequestId,
    },
}
