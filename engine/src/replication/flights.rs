//! The writes of one activation: their sequences, those in flight, and the watermark. Few are in flight, and the oldest
//! usually completes first.
//!
//! Invariants:
//! - each sequence is assigned once, and flights are kept in that order;
//! - the watermark only rises, and passes neither a flight nor `recorded_by_all`.

use super::outbox::{Outbox, PrimaryStep, Purpose};
use super::request::ClientRequest;
use super::sharing::Taking;
use super::slow::Times;
use crate::handle::ChunkHandle;
use crate::ranges::overlaps;
use crate::store::{Ticket, WriteOp};
use shards::Timestamp;
use smallvec::SmallVec;
use std::net::SocketAddr;
use std::ops::Range;
use wire::{Sequence, Status};

/// Shards that must get something, or whose answer is awaited.
pub(super) type Peers = SmallVec<[SocketAddr; 3]>;

/// A write in flight.
pub(super) struct Flight {
    /// Request id of its Forwards.
    pub forward: u64,
    pub blocks: Range<u32>,
    pub cargo: Cargo,
    /// An operation of the local store is in progress for it.
    pub awaits_store: bool,
    /// The peers that were sent it and have not stored it.
    pub waiting: Peers,
    pub failed: Option<Status>,
}

#[allow(clippy::large_enum_variant)] // A client's write must not allocate.
pub(super) enum Cargo {
    Client(ClientWrite),
    /// The primary's data, or its holes, for these peers.
    Copy {
        to: Peers,
        reason: CopyReason,
    },
    /// Extents of a related clone, for all replicas.
    Share(Box<Taking>),
    /// It changes no data, and only records its sequence on all replicas.
    NoOp,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CopyReason {
    Reconcile,
    Backfill,
}

pub(super) struct ClientWrite {
    pub request: ClientRequest,
    /// The start time, and how long each replica took that has stored it.
    pub times: Option<(Timestamp, Times)>,
    /// For writes along a chain: the secondary that got the payload (chain.rs).
    pub chain: Option<SocketAddr>,
    /// The local write, if it must wait until all others have stored theirs because one of them may have no space.
    pub deferred: Option<Box<WriteOp>>,
}

impl Flight {
    pub fn has_stored(&mut self, peer: SocketAddr) {
        while let Some(at) = self.waiting.iter().position(|waiting| *waiting == peer) {
            self.waiting.swap_remove(at);
        }
    }

    pub fn client(&self) -> Option<&ClientWrite> {
        if let Cargo::Client(write) = &self.cargo { Some(write) } else { None }
    }

    pub fn is_backfill(&self) -> bool {
        matches!(self.cargo, Cargo::Copy { reason: CopyReason::Backfill, .. })
    }
}

/// The memory of flights that have ended, shared by all chunks: a client's write allocates none, and finds it in the
/// processor's cache.
#[derive(Default)]
#[allow(clippy::vec_box)] // The boxes are what is reused.
pub(super) struct SpareFlights(Vec<Box<Flight>>);

impl SpareFlights {
    const MAX: usize = 1024;

    #[inline(always)]
    pub fn fill(&mut self, flight: Flight) -> Box<Flight> {
        let Some(mut spare) = self.0.pop() else { return Box::new(flight) };
        *spare = flight;
        spare
    }

    #[inline]
    pub fn keep(&mut self, mut ended: Box<Flight>) {
        ended.cargo = Cargo::NoOp; // Drops the payload.
        if self.0.len() < SpareFlights::MAX {
            self.0.push(ended);
        }
    }
}

pub(super) struct Flights {
    /// Tells the events of this activation from those of earlier ones.
    pub activation: u64,
    in_order: SmallVec<[(u64, Box<Flight>); 2]>,
    last_sequence: u64,
    committed: u64,
    /// The highest sequence that every replica in sync has recorded (`version.rs`).
    recorded_by_all: u64,
    /// When the activation began or, if that was later, last sent something other than a client's write.
    pub progressed_at: Timestamp,
}

impl Flights {
    pub fn new(activation: u64, now: Timestamp) -> Flights {
        let in_order = SmallVec::new();
        Flights {
            activation,
            in_order,
            last_sequence: 0,
            committed: 0,
            recorded_by_all: 0,
            progressed_at: now,
        }
    }

    /// Continues from what the replicas have.
    pub fn resume(&mut self, last: Sequence, committed: Sequence, recorded_by_all: Sequence) {
        assert_eq!(self.last_sequence, 0, "a sequence was assigned before the replicas were compared");
        (self.last_sequence, self.committed, self.recorded_by_all) = (last.0, committed.0, recorded_by_all.0);
    }

    pub fn ticket(&self, out: &mut Outbox, chunk: impl Into<ChunkHandle>, step: PrimaryStep) -> Ticket {
        out.ticket(Purpose::OfPrimary { chunk: chunk.into(), activation: self.activation, step })
    }

    pub fn last_sequence(&self) -> u64 {
        self.last_sequence
    }

    /// Adds a flight, and returns its sequence: the next one.
    pub fn start(&mut self, flight: impl Into<Box<Flight>>) -> u64 {
        self.last_sequence += 1;
        self.in_order.push((self.last_sequence, flight.into()));
        self.last_sequence
    }

    pub fn committed(&self) -> Sequence {
        Sequence(self.committed)
    }

    /// Every replica in sync has stored this write or no-op write.
    pub fn note_recorded(&mut self, sequence: u64) {
        assert!(sequence <= self.last_sequence, "sequence {sequence} was not assigned");
        self.recorded_by_all = self.recorded_by_all.max(sequence);
    }

    /// Whether some sequences are not recorded on every replica in sync.
    pub fn needs_no_op(&self) -> bool {
        self.recorded_by_all < self.last_sequence
    }

    /// Raises the watermark as far as all replicas in sync have all writes, and returns it.
    pub fn raise_watermark(&mut self) -> Sequence {
        let finished = self.in_order.first().map_or(self.last_sequence, |(oldest, _)| oldest - 1);
        self.committed = self.committed.max(self.recorded_by_all.min(finished));
        self.committed()
    }

    fn position(&self, sequence: u64) -> Option<usize> {
        self.in_order.iter().position(|(of, _)| *of == sequence)
    }

    pub fn contains(&self, sequence: u64) -> bool {
        self.position(sequence).is_some()
    }

    /// The write that a Forward belongs to, with its sequence. `None`: the Forward is of an earlier activation.
    pub fn of_forward(&mut self, forward: u64) -> Option<(u64, &mut Flight)> {
        let flight = self.in_order.iter_mut().find(|(_, flight)| flight.forward == forward);
        flight.map(|(sequence, flight)| (*sequence, &mut **flight))
    }

    pub fn get_mut(&mut self, sequence: u64) -> &mut Flight {
        let at = self.position(sequence).expect("a flight stays until the store has done its part");
        &mut self.in_order[at].1
    }

    pub fn remove(&mut self, sequence: u64) -> Box<Flight> {
        self.in_order.remove(self.position(sequence).expect("a flight ends once")).1
    }

    pub fn overlap(&self, blocks: &Range<u32>) -> bool {
        self.values().any(|flight| overlaps(&flight.blocks, blocks))
    }

    pub fn len(&self) -> usize {
        self.in_order.len()
    }

    pub fn is_empty(&self) -> bool {
        self.in_order.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, &Flight)> {
        self.in_order.iter().map(|(sequence, flight)| (*sequence, &**flight))
    }

    pub fn values(&self) -> impl Iterator<Item = &Flight> {
        self.in_order.iter().map(|(_, flight)| &**flight)
    }

    /// The clients' requests in flight, in order.
    pub fn into_requests(self) -> impl Iterator<Item = ClientRequest> {
        self.in_order.into_iter().filter_map(|(_, flight)| match flight.cargo {
            Cargo::Client(write) => Some(write.request),
            Cargo::Share(taking) => Some(taking.request),
            Cargo::Copy { .. } | Cargo::NoOp => None,
        })
    }

    pub fn shrink_to_fit(&mut self) {
        self.in_order.shrink_to_fit();
    }
}
