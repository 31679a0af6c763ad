//! Writes in flight on a chunk, in the order of their sequences. There are few, and the oldest usually completes first.

use super::primary::ClientRequest;
use super::slow::Times;
use crate::store::WriteOp;
use shards::Timestamp;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::Range;
use wire::Status;

/// Shards that must get something, or whose answer is awaited.
pub(super) type Peers = SmallVec<[SocketAddr; 3]>;

/// A write in flight.
#[derive(Default)]
pub(super) struct Flight {
    /// Request id of its Forwards, unique among all writes of this server.
    pub forward: u64,
    pub blocks: Range<u32>,
    /// `None`: reconciliation, backfill, or a stamp.
    pub request: Option<ClientRequest>,
    /// It changes no data, and only records its sequence on all replicas.
    pub is_stamp: bool,
    /// The local store has nothing to do now: it has the write, takes no part in it, or writes last (`last`).
    pub local: bool,
    pub waiting: Peers,
    pub failed: Option<Status>,
    /// For copies: the receivers, once the local data was read.
    pub targets: Peers,
    /// For copies to a learner: the start time.
    pub fill: Option<Timestamp>,
    /// For client writes: the start time, and how long each replica took that has stored it.
    pub times: Option<(Timestamp, Times)>,
    /// For writes along a chain: the secondary that got the payload (chain.rs).
    pub chain: Option<SocketAddr>,
    /// The local write, if it must wait until all others have stored theirs because one of them may have no room.
    pub last: Option<Box<WriteOp>>,
}

impl Flight {
    pub fn has_stored(&mut self, peer: SocketAddr) {
        self.waiting.retain(|waiting| *waiting != peer);
    }
}

#[derive(Default)]
pub(super) struct Flights {
    in_order: VecDeque<(u64, Flight)>,
}

impl Flights {
    /// Sequences must increase.
    pub fn insert(&mut self, sequence: u64, flight: Flight) {
        debug_assert!(self.in_order.back().is_none_or(|(last, _)| *last < sequence));
        self.in_order.push_back((sequence, flight));
    }

    fn place(&self, sequence: u64) -> Option<usize> {
        self.in_order.iter().position(|(s, _)| *s == sequence)
    }

    /// The write that a Forward belongs to, with its sequence.
    pub fn of_forward(&mut self, forward: u64) -> Option<(u64, &mut Flight)> {
        let flight = self.in_order.iter_mut().find(|(_, flight)| flight.forward == forward);
        flight.map(|(sequence, flight)| (*sequence, flight))
    }

    pub fn get(&self, sequence: u64) -> Option<&Flight> {
        self.place(sequence).map(|at| &self.in_order[at].1)
    }

    pub fn get_mut(&mut self, sequence: u64) -> Option<&mut Flight> {
        self.place(sequence).map(|at| &mut self.in_order[at].1)
    }

    pub fn remove(&mut self, sequence: u64) -> Option<Flight> {
        let at = self.place(sequence)?;
        self.in_order.remove(at).map(|(_, flight)| flight)
    }

    pub fn oldest(&self) -> Option<u64> {
        self.in_order.front().map(|(sequence, _)| *sequence)
    }

    pub fn len(&self) -> usize {
        self.in_order.len()
    }

    pub fn is_empty(&self) -> bool {
        self.in_order.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, &Flight)> {
        self.in_order.iter().map(|(sequence, flight)| (*sequence, flight))
    }

    pub fn values(&self) -> impl Iterator<Item = &Flight> {
        self.in_order.iter().map(|(_, flight)| flight)
    }

    pub fn into_values(self) -> impl Iterator<Item = Flight> {
        self.in_order.into_iter().map(|(_, flight)| flight)
    }
}
