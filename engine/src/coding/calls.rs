//! The requests that the coding layer has made of the local replication and of other shards, and who waits for each.
//!
//! Invariant: a waiter gets one answer for each call, and never before the call has returned.

use super::stats::CodingStats;
use crate::replication::done_kind;
use shards::numbers::ByNumber;
use shards::{Buf, ConnId, Timestamp};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;
use wire::coding::CodingReport;
use wire::cs_api::CsRequest;
use wire::{BlockCrc, BlockCrcs, ChunkId, DataMeta, Epoch, Frame, Head, Kind, LeaseId, Status, flags};

/// The connection on which this layer's requests reach the local replication.
pub const OWN: ConnId = ConnId(u64::MAX);
pub(super) const BLOCK: u32 = wire::BLOCK_BYTES as u32;
/// A peer that answers pings can still hang on its disk.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A peer that has failed or was late is asked last for this long.
const AVOID_FOR: Duration = Duration::from_secs(1);

/// What the node must do for the coding layer.
#[derive(Debug)]
pub enum Action {
    Reply(ConnId, Frame),
    ToReplication(ConnId, Frame),
    ToPeer(SocketAddr, Frame),
    ToMds(CsRequest),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Waiter {
    /// An overlay reads or changes its header.
    Header {
        chunk: ChunkId,
        epoch: Epoch,
    },
    Read {
        id: u64,
        part: usize,
        is_of_job: bool,
    },
    Table {
        chunk: ChunkId,
    },
    Gather {
        id: u64,
        fragment: usize,
    },
    Job {
        subject: ChunkId,
        number: u64,
        part: usize,
    },
}

pub(super) type Answer = Result<Frame, Status>;

/// Whole blocks. Holes and lost blocks are zeros.
#[derive(Clone)]
pub(super) struct Blocks {
    pub data: Buf,
    pub crcs: BlockCrcs,
}

impl Blocks {
    pub fn holes(count: usize) -> Blocks {
        let data = shards::BufMut::zeroed(count * BLOCK as usize).freeze();
        Blocks { data, crcs: BlockCrcs::from_elem(BlockCrc::HOLE, count) }
    }

    pub fn of_data(data: Buf) -> Blocks {
        Blocks { crcs: wire::data::block_crcs(&data).collect(), data }
    }

    /// The answer to a read of `count` blocks. The checksums are not compared with the data.
    pub fn of_answer(answer: Answer, count: usize) -> Result<Blocks, Status> {
        let frame = answer?;
        let crcs = crcs_of(&frame)?;
        let is_whole = crcs.len() == count && frame.payload.len() == count * BLOCK as usize;
        if is_whole { Ok(Blocks { data: frame.payload, crcs }) } else { Err(Status::BadRequest) }
    }

    pub fn block(&self, nth: usize) -> &[u8] {
        &self.data[bytes_of(&(nth..nth + 1))]
    }

    pub fn slice(&self, blocks: &Range<usize>) -> Blocks {
        Blocks { data: self.data.slice(bytes_of(blocks)), crcs: self.crcs[blocks.clone()].into() }
    }

    pub fn into_frame(self, head: Head, lease: LeaseId) -> Frame {
        Frame::data(head, &DataMeta { lease, crcs: self.crcs, ..DataMeta::default() }, self.data)
    }
}

pub(super) fn crcs_of(frame: &Frame) -> Result<BlockCrcs, Status> {
    wire::data::crcs_in(&frame.meta).map(Iterator::collect).map_err(|_| Status::BadRequest)
}

pub(super) fn bytes_of(blocks: &Range<usize>) -> Range<usize> {
    blocks.start * BLOCK as usize..blocks.end * BLOCK as usize
}

/// The ranges of `0..count` in which `is_in` holds.
pub(super) fn runs(count: usize, is_in: &dyn Fn(usize) -> bool) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for nth in (0..count).filter(|nth| is_in(*nth)) {
        match runs.last_mut() {
            Some(run) if run.end == nth => run.end += 1,
            _ => runs.push(nth..nth + 1),
        }
    }
    runs
}

/// The header of a request about these blocks. `NEAR` keeps a primary from carrying it into a later epoch.
pub(super) fn head_for(kind: Kind, (chunk, epoch): (ChunkId, Epoch), blocks: &Range<u32>, more: u16) -> Head {
    let (offset_bytes, length_bytes) = (blocks.start * BLOCK, (blocks.end - blocks.start) * BLOCK);
    Head { chunk, epoch, offset_bytes, length_bytes, flags: flags::NEAR | more, ..Head::new(kind, 0) }
}

/// A request that carries no data.
pub(super) fn without_data(head: Head) -> Frame {
    Frame::data(head, &DataMeta::default(), Buf::empty())
}

struct Call {
    waiter: Waiter,
    /// `None`: the local replication.
    to: Option<SocketAddr>,
    chunk: ChunkId,
    since: Timestamp,
}

#[derive(Default)]
pub(super) struct Calls {
    /// Of the event that is being handled.
    pub now: Timestamp,
    pub me: Option<SocketAddr>,

    pub stats: CodingStats,
    last_id: u64,
    open: ByNumber<u64, Call>,
    avoided_until: BTreeMap<SocketAddr, Timestamp>,
    actions: VecDeque<Action>,
    answers: VecDeque<(Waiter, Answer)>,
}

impl Calls {
    pub fn len(&self) -> usize {
        self.open.len()
    }

    pub fn is_drained(&self) -> bool {
        self.actions.is_empty() && self.answers.is_empty()
    }

    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub fn next_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    pub fn next_answer(&mut self) -> Option<(Waiter, Answer)> {
        self.answers.pop_front()
    }

    pub fn peers(&self) -> impl Iterator<Item = SocketAddr> {
        self.open.values().filter_map(|call| call.to)
    }

    pub fn ask_here(&mut self, waiter: Waiter, frame: Frame) {
        let frame = self.open(waiter, None, frame);
        self.actions.push_back(Action::ToReplication(OWN, frame));
    }

    pub fn ask(&mut self, waiter: Waiter, to: SocketAddr, frame: Frame) {
        match to {
            _ if Some(to) == self.me => self.ask_here(waiter, frame),
            _ if to.port() == 0 => self.answer(waiter, Err(Status::Busy)),
            _ => {
                let frame = self.open(waiter, Some(to), frame);
                self.actions.push_back(Action::ToPeer(to, frame));
            }
        }
    }

    /// Numbers a request that the caller will send.
    pub fn open(&mut self, waiter: Waiter, to: Option<SocketAddr>, mut frame: Frame) -> Frame {
        frame.head.request = self.next_id();
        self.open.insert(frame.head.request, Call { waiter, to, chunk: frame.head.chunk, since: self.now });
        frame
    }

    /// Answers a waiter from within this layer.
    pub fn answer(&mut self, waiter: Waiter, answer: Answer) {
        self.answers.push_back((waiter, answer));
    }

    /// Returns the frame if it answers no call.
    pub fn answered(&mut self, from: Option<SocketAddr>, frame: Frame) -> Option<Frame> {
        let Head { request, chunk, status, .. } = frame.head;
        if self.open.get(&request).is_none_or(|call| (call.to, call.chunk) != (from, chunk)) {
            return Some(frame);
        }
        let call = self.open.remove(&request).expect("just seen");
        self.answer(call.waiter, if status == Status::Ok { Ok(frame) } else { Err(status) });
        None
    }

    /// Lets replication answer a client's request.
    pub fn pass(&mut self, conn: ConnId, frame: Frame) {
        self.actions.push_back(Action::ToReplication(conn, frame));
    }

    pub fn reply(&mut self, conn: ConnId, frame: Frame) {
        match conn {
            OWN => _ = self.answered(None, frame),
            _ => self.actions.push_back(Action::Reply(conn, frame)),
        }
    }

    pub fn refuse(&mut self, conn: ConnId, head: &Head, status: Status) {
        self.reply(conn, Frame::bare(head.reply(done_kind(head.kind), status)));
    }

    pub fn report(&mut self, report: CodingReport) {
        self.actions.push_back(Action::ToMds(CsRequest::Coding(Box::new(report))));
    }

    pub fn avoid(&mut self, peer: SocketAddr) {
        self.avoided_until.insert(peer, self.now.after(AVOID_FOR));
    }

    pub fn is_avoided(&self, peer: SocketAddr) -> bool {
        peer.port() == 0 || self.avoided_until.contains_key(&peer)
    }

    pub fn peer_down(&mut self, peer: SocketAddr) {
        self.avoid(peer);
        self.fail(&|call| call.to == Some(peer));
    }

    /// Local calls have no timeout: a write may still take effect, and the overlay must know when it has.
    pub fn expire(&mut self) {
        let now = self.now;
        self.avoided_until.retain(|_, until| now < *until);
        self.fail(&|call| call.to.is_some() && now.since(call.since) > CALL_TIMEOUT);
    }

    fn fail(&mut self, has_failed: &dyn Fn(&Call) -> bool) {
        let failed = self.open.extract_if(|_, call| has_failed(call));
        self.answers.extend(failed.map(|(_, call)| (call.waiter, Err(Status::Busy))));
    }
}
