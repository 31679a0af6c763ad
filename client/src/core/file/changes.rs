//! The operations in progress on a file: who may write which blocks, and who waits.
//!
//! Invariants:
//! - two changes that touch the same block never run at the same time, in the control node or in lanes, so a
//!   read-modify-write of a part of a block can't undo another write;
//! - while the file is paused for a clone, the pause holds or awaits the lock on all blocks;
//! - each block among the [`Edges`] is claimed like a locked one, so a lane forwards a write to it.

use super::edges::{Edge, Edges};
use super::lane_delegation::{Holder, LaneDelegation};
use super::locks::{Blocks, Cancelled, RangeLocks};
use crate::core::requests::RequestId;
use crate::data::cached_lease::{Gate, SLOTS};
use shards::mutant::{Mutant, on};
use shards::{Buf, Timestamp};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The number of an operation on a file. Numbers grow with time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Op(u64);

/// The change that stands for all writes of lanes under recalled cached leases. It is older than any other.
const LANE_WRITES: Op = Op(0);
pub const ALL_BLOCKS: Blocks = 0..u64::MAX;

#[derive(Default)]
pub struct Changes {
    last_op: Op,
    /// Operations of any kind.
    active: u32,
    /// Those that change the file.
    changes: BTreeSet<Op>,
    /// Whether there has ever been one. Lanes write only after the control node has.
    has_changed: bool,
    /// Changes up to this one may be those of killed programs, which go on without them.
    orphans_until: Op,
    /// Requests that wait for all changes before their own operation.
    syncs: BTreeSet<(Op, RequestId)>,
    locks: RangeLocks<RequestId>,
    delegation: LaneDelegation,
    edges: Edges,
    pause: Option<(Op, RequestId)>,
    /// Where the last write ended: sequential writers get their next chunks ahead.
    last_write_end: u64,
    /// Where the last append in progress will end.
    append_end: u64,
}

impl Changes {
    pub fn begin(&mut self, is_change: bool) -> Op {
        self.last_op.0 += 1;
        self.active += 1;
        if is_change {
            self.changes.insert(self.last_op);
            self.has_changed = true;
        }
        self.last_op
    }

    /// Returns the syncs that have waited for nothing else.
    #[must_use]
    pub fn end(&mut self, op: Op) -> Vec<RequestId> {
        self.active = self.active.checked_sub(1).expect("an operation ends once");
        if !self.changes.remove(&op) {
            return Vec::new();
        }
        let oldest = self.changes.first();
        let mut ready = Vec::new();
        while self.syncs.first().is_some_and(|(sync, _)| oldest.is_none_or(|oldest| sync < oldest)) {
            ready.extend(self.syncs.pop_first().map(|(_, waiter)| waiter));
        }
        ready
    }

    pub fn has_changed(&self) -> bool {
        self.has_changed
    }

    pub fn last_op(&self) -> Op {
        self.last_op
    }

    pub fn is_idle(&self) -> bool {
        self.active == 0
    }

    pub fn any_in_progress(&self) -> bool {
        !self.changes.is_empty()
    }

    pub fn have_ended_up_to(&self, op: Op) -> bool {
        self.changes.first().is_none_or(|oldest| *oldest > op)
    }

    /// True: changes from before `op` are in progress, and `waiter` is returned when they have ended.
    pub fn await_earlier(&mut self, op: Op, waiter: RequestId) -> bool {
        let waits = !self.have_ended_up_to(op);
        self.syncs.extend(waits.then_some((op, waiter)));
        waits
    }

    pub fn are_awaited(&self) -> bool {
        !self.syncs.is_empty()
    }

    /// True: `op` has the blocks now. Otherwise `waiter` is returned when it has.
    pub fn lock(&mut self, op: Op, blocks: Blocks, waiter: RequestId) -> bool {
        assert!(op != LANE_WRITES && op <= self.last_op, "{op:?} has not begun");
        if !self.delegation.keep_off(Holder::Lock(op.0), &blocks) {
            self.recall_lanes();
        }
        self.locks.lock(op.0, blocks, waiter, &|blocks| self.delegation.must_wait(blocks)).is_some()
    }

    /// Ends the lock of `op`, or its wait. Returns the requests that have their blocks now.
    #[must_use]
    pub fn unlock(&mut self, op: Op) -> Vec<RequestId> {
        self.delegation.withdraw(Holder::Lock(op.0));
        self.locks.unlock(op.0, &|blocks| self.delegation.must_wait(blocks))
    }

    pub fn take_lock_waiters(&mut self) -> Vec<RequestId> {
        self.cancel_lock_waiters(|_| true).removed
    }

    pub fn cancel_lock_waiters(&mut self, is_selected: impl Fn(&RequestId) -> bool) -> Cancelled<RequestId> {
        self.locks.cancel(is_selected, &|blocks| self.delegation.must_wait(blocks))
    }

    /// Whether somebody locks all blocks up to the end, or waits for them: the file may shrink.
    pub fn may_shrink(&self) -> bool {
        self.locks.reach_end()
    }

    /// The changes in progress may be those of a killed program.
    pub fn note_orphans(&mut self) {
        self.orphans_until = self.last_op;
        self.recall_lanes();
        self.delegation.note_orphans();
    }

    /// Whether writes of killed programs may be in progress. Whoever recovers the file must not find the old bytes first,
    /// and the new ones later. That is so within the file only: what makes it longer is seen when it is written, and
    /// `sync` waits for that. `stat` does not, as a write may hang for hours.
    pub fn has_orphans(&self) -> bool {
        let oldest = self.changes.iter().find(|op| **op != LANE_WRITES);
        self.delegation.has_orphans() || oldest.is_some_and(|oldest| *oldest <= self.orphans_until)
    }

    /// True: `request` has all blocks now. Otherwise it is returned when it has, or when the pause ends.
    pub fn begin_pause(&mut self, request: RequestId) -> bool {
        assert!(self.pause.is_none(), "a file has one pause at a time");
        let op = self.begin(false);
        self.pause = Some((op, request));
        self.lock(op, ALL_BLOCKS, request)
    }

    pub fn paused_by(&self) -> Option<RequestId> {
        self.pause.map(|(_, request)| request)
    }

    pub fn is_paused(&self) -> bool {
        self.pause.is_some()
    }

    pub fn pause_awaits_lock(&self) -> bool {
        self.pause.is_some_and(|(op, _)| self.locks.waits(op.0))
    }

    /// Returns the requests that go on.
    #[must_use]
    pub fn end_pause(&mut self) -> Vec<RequestId> {
        let Some((op, request)) = self.pause.take() else { return Vec::new() };
        let own = self.locks.waits(op.0).then_some(request);
        own.into_iter().chain(self.unlock(op)).chain(self.end(op)).collect()
    }

    pub fn delegation(&self) -> &LaneDelegation {
        &self.delegation
    }

    /// Lets lanes use the file, if they ask for it often. Returns the gate and its version.
    pub fn delegate(&mut self, to_write: bool) -> Option<(Arc<Gate>, u64)> {
        if !self.delegation.is_worthwhile() {
            return None;
        }
        if self.locks.count() + self.edges.count() > SLOTS {
            self.forget_edges(&ALL_BLOCKS); // Their claims must not keep the gate closed.
        }
        self.delegation.open(to_write, &self.locks, &self.edges)
    }

    /// Ends all cached leases of lanes. Their writes in progress count as one change from now on, so that whatever waits for
    /// changes waits for them too.
    pub fn recall_lanes(&mut self) {
        if self.delegation.close() {
            self.active += 1;
            assert!(self.changes.insert(LANE_WRITES), "lanes get no cached lease while they drain");
        }
    }

    /// A lane has released a claim. Returns the requests that go on.
    #[must_use]
    pub fn lane_released(&mut self) -> Vec<RequestId> {
        let mut woken = if self.delegation.has_drained() { self.end(LANE_WRITES) } else { Vec::new() };
        woken.extend(self.locks.lane_released(&|blocks| self.delegation.must_wait(blocks)));
        woken
    }

    /// A write to this chunk is reported as failed, and a shard may still get it.
    pub fn write_in_doubt(&mut self, index: u32, now: Timestamp) {
        self.delegation.doubt(index, now);
        self.forget_contents();
    }

    /// The file's blocks may change without a write of this client: ends all cached leases, and keeps no block.
    pub fn forget_contents(&mut self) {
        self.recall_lanes();
        if !on(Mutant::EdgeOutlastsLease) {
            self.forget_edges(&ALL_BLOCKS);
        }
    }

    pub fn edges(&self) -> &Edges {
        &self.edges
    }

    /// Keeps a block that the holder of its lock has just written.
    pub fn keep_edge(&mut self, block: u64, data: Buf) {
        self.add_edge(block, Edge::Known(data));
    }

    /// True: nobody is changing these blocks, and they are kept when `reader` has read them, unless that changes.
    pub fn await_edges(&mut self, blocks: Blocks, reader: RequestId) -> bool {
        if self.locks.is_held(&blocks) {
            return false;
        }
        blocks.clone().for_each(|block| self.add_edge(block, Edge::Awaited(reader)));
        // After the claims, so that a lane either sees those or is seen here.
        let is_contested = self.delegation.must_wait(&blocks);
        if is_contested {
            self.forget_edges(&blocks);
        }
        !is_contested
    }

    pub fn fill_edge(&mut self, block: u64, reader: RequestId, data: &[u8]) {
        self.edges.fill(block, reader, data);
    }

    fn add_edge(&mut self, block: u64, edge: Edge) {
        let blocks = block..block + 1;
        self.forget_edges(&blocks);
        if self.delegation.keep_off(Holder::Edge(block), &blocks)
            && let Some(oldest) = self.edges.insert(block, edge)
        {
            self.delegation.withdraw(Holder::Edge(oldest));
        }
    }

    pub fn forget_edges(&mut self, blocks: &Blocks) {
        self.edges.remove(blocks).for_each(|block| self.delegation.withdraw(Holder::Edge(block)));
    }

    /// The control node has written to the chunk, with a frame that was sent at this time.
    pub fn chunk_written(&mut self, index: u32, sent: Timestamp) {
        self.delegation.written(index, sent);
    }

    pub fn last_write_end(&self) -> u64 {
        self.last_write_end
    }

    pub fn write_ended_at(&mut self, end: u64) {
        self.last_write_end = end;
    }

    pub fn append_end(&self) -> u64 {
        self.append_end
    }

    pub fn append_began(&mut self, end: u64) {
        self.append_end = self.append_end.max(end);
    }

    pub fn append_ended(&mut self, end: u64) {
        if self.append_end == end {
            self.append_end = 0;
        }
    }
}
