//! What the record of a chunk works with: the shard's store, and the parts that all chunks share, lent for one event.

use super::chain::Chains;
use super::flights::SpareFlights;
use super::leases::Leases;
use super::outbox::Outbox;
use super::pace::{DiskLoad, Pace};
use super::rows::RowSet;
use super::set::ReplicaSet;
use super::slow::SlowWatch;
use super::stats::{Latencies, Stats};
use super::traces::Traces;
use super::verify::Verify;
use super::version::LossPolicy;
use super::written::Written;
use crate::handle::ChunkHandle;
use crate::store::{Store, StoreError};
use shards::mutant::{Mutant, on};
use shards::{Io, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Range;
use wire::{ChunkId, CsId, Epoch, Head, flags};

/// Who this server is, and what it does if it may have lost writes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    pub me: CsId,

    pub loss_policy: LossPolicy,
}

/// The flag for a write to a replica that lacks older data.
pub(super) fn partial_flag() -> u16 {
    if on(Mutant::IgnoreGaps) { 0 } else { flags::PARTIAL }
}

/// The primaries that must be looked at later, so that the cost of an event does not grow with the number of chunks. A
/// list may name chunks that no longer need it.
#[derive(Default)]
pub(super) struct Agenda {
    /// At each tick: they have work.
    pub busy: RowSet,
    /// At the next tick: their secondaries were not sent the new watermark.
    pub watermarks: Vec<ChunkHandle>,
    /// After each event: their activation has all its answers, and may wait for the store to fall quiet.
    pub prepared: BTreeSet<ChunkId>,
    /// After each event: their backfill waits for the pace.
    pub paced: BTreeSet<ChunkId>,
}

/// What is known of other shards.
#[derive(Default)]
pub(super) struct PeerHealth {
    pub down: BTreeSet<SocketAddr>,
    /// When each has last refused new data for lack of space.
    pub full: BTreeMap<SocketAddr, Timestamp>,
}

pub(super) struct Context<'a> {
    pub rules: Rules,
    pub store: &'a mut Store,
    pub io: &'a mut dyn Io,
    pub out: &'a mut Outbox,
    pub agenda: &'a mut Agenda,
    pub spare_flights: &'a mut SpareFlights,
    pub peers: &'a mut PeerHealth,
    pub leases: &'a Leases,
    pub verify: &'a mut Verify,
    pub written: &'a mut Written,
    pub chains: &'a mut Chains,
    pub pace: &'a mut Pace,
    pub slow: &'a mut SlowWatch,
    pub traces: &'a mut Traces,
    pub stats: &'a mut Stats,
    pub latency: &'a mut Latencies,
}

impl Context<'_> {
    /// These blocks are about to be written here at this epoch.
    pub fn note_write(&mut self, chunk: ChunkId, epoch: Epoch, blocks: &Range<u32>) {
        self.written.note(chunk, epoch, blocks);
        self.verify.overwritten(chunk, blocks);
    }

    pub fn disk_load(&self) -> DiskLoad {
        self.out.disk_load(self.store.is_flash())
    }

    /// Completes the answer to a piece of a copy, which the store was given at `began`.
    #[cold]
    pub fn tell_pace(&mut self, answer: &mut Head, began: Timestamp) {
        let now = self.io.now();
        if self.pace.clients_work_here(now) {
            answer.flags |= flags::CLIENTS_WORK;
        }
        let load = self.disk_load();
        self.pace.give_slice(began, load, now).put_into(answer);
    }

    /// See [`Verify::met_damage`].
    pub fn met_damage(
        &mut self,
        chunk: ChunkId,
        set: Option<&ReplicaSet>,
        blocks: Range<u32>,
        error: &StoreError,
    ) {
        self.verify.met_damage(self.out, self.rules, (chunk, set), blocks, error, self.store);
    }

    /// See [`Verify::report_damaged`].
    pub fn report_damaged(&mut self, chunk: ChunkId, set: Option<&ReplicaSet>, error: &StoreError) {
        self.verify.report_damaged(self.out, (chunk, set), error, self.store);
    }
}
