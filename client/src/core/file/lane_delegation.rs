//! The control node's side of a file's cached leases ([`crate::data::cached_lease`]): whether lanes may use the file by
//! themselves.
//!
//! Invariants:
//! - while the gate is open, every range that is locked or waited for in [`RangeLocks`], and every block among the
//!   [`Edges`], is claimed in the control node's row, if lanes may write;
//! - the gate is not opened again before the writes under the last version have ended.

use super::edges::Edges;
use super::locks::{Blocks, RangeLocks};
use crate::data::cached_lease::{Claim, Claims, Gate, SLOTS, Writer};
use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A file is delegated from this many forwarded requests on: a cached lease for a file that is read once is wasted.
const DELEGATE_AT_FORWARDS: u8 = 2;

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Phase {
    #[default]
    Closed,
    Open,
    /// The gate is closed, and writes of lanes are in progress. `has_orphans`: some may be those of killed programs.
    Draining {
        has_orphans: bool,
    },
}

/// What a claim of the control node stands for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Holder {
    /// The lock of the operation with this id.
    Lock(u64),
    /// The kept block with this number.
    Edge(u64),
}

#[derive(Default)]
pub struct LaneDelegation {
    phase: Phase,
    forwards: u8,
    gate: Option<Arc<Gate>>,
    version: u64,
    /// Once a lane has wanted to write.
    claims: Option<Arc<Claims>>,
    /// The control node's claims.
    held: Vec<(Holder, Claim)>,
    /// Chunks for which a shard may still get a write that was reported as failed, with the time of the failure. Only
    /// the control node's connections are ordered behind that write, so lanes don't get these maps.
    doubtful: BTreeMap<u32, Timestamp>,
}

impl LaneDelegation {
    pub fn is_open(&self) -> bool {
        self.phase == Phase::Open
    }

    pub fn is_draining(&self) -> bool {
        matches!(self.phase, Phase::Draining { .. })
    }

    pub fn has_orphans(&self) -> bool {
        self.phase == Phase::Draining { has_orphans: true }
    }

    pub fn claims(&self) -> Option<&Arc<Claims>> {
        self.claims.as_ref()
    }

    /// Counts a forwarded request. True: a cached lease is worth its cost.
    pub fn is_worthwhile(&mut self) -> bool {
        self.forwards = self.forwards.saturating_add(1);
        self.forwards >= DELEGATE_AT_FORWARDS
    }

    /// Opens the gate, unless it is open, and returns it with its version. `None`: not now.
    pub fn open<W>(
        &mut self,
        to_write: bool,
        locks: &RangeLocks<W>,
        edges: &Edges,
    ) -> Option<(Arc<Gate>, u64)> {
        if to_write && self.claims.is_none() {
            self.close(); // No lane writes, so nothing drains.
            self.claims = Some(Arc::default());
        }
        let gate = self.gate.get_or_insert_default().clone();
        if self.phase == Phase::Closed {
            if self.claims.is_some() && locks.count() > SLOTS || locks.reach_end() {
                return None;
            }
            let locked = locks.taken().map(|(op, blocks)| (Holder::Lock(op), blocks.clone()));
            let kept = edges.blocks().map(|block| (Holder::Edge(block), block..block + 1));
            if self.claims.is_some()
                && !locked.chain(kept).all(|(holder, blocks)| self.claim(holder, &blocks))
            {
                self.withdraw_all();
                return None;
            }
            self.version += 1;
            self.phase = Phase::Open;
            gate.open(self.version);
        }
        self.is_open().then_some((gate, self.version))
    }

    /// Recalls all cached leases. True: writes of lanes are in progress, and [`LaneDelegation::has_drained`] tells their end.
    pub fn close(&mut self) -> bool {
        let Some(gate) = self.gate.as_ref().filter(|_| self.is_open()) else { return false };
        gate.close();
        self.withdraw_all();
        let drains = self.must_wait(&(0..u64::MAX));
        self.phase = if drains { Phase::Draining { has_orphans: false } } else { Phase::Closed };
        drains
    }

    /// Ends the use of a chunk's map by lanes. Their writes under it go on, and are refused if its epoch has ended.
    pub fn recall_map(&self, index: u32) {
        if let Some(gate) = self.gate.as_ref().filter(|_| self.is_open()) {
            gate.replaced.note(index);
        }
    }

    pub fn note_orphans(&mut self) {
        if let Phase::Draining { has_orphans } = &mut self.phase {
            *has_orphans = true;
        }
    }

    /// True once, when the last write under a recalled cached lease has ended.
    pub fn has_drained(&mut self) -> bool {
        let has_drained = self.is_draining() && !self.must_wait(&(0..u64::MAX));
        if has_drained {
            self.phase = Phase::Closed;
        }
        has_drained
    }

    /// Keeps lanes from beginning writes to these blocks. False: only closing the gate can.
    pub fn keep_off(&mut self, holder: Holder, blocks: &Blocks) -> bool {
        !self.is_open() || self.claim(holder, blocks)
    }

    fn claim(&mut self, holder: Holder, blocks: &Blocks) -> bool {
        // The file may shrink, or is cloned: reads of lanes must end too.
        if blocks.end == u64::MAX {
            return false;
        }
        let Some(claims) = &self.claims else { return true };
        if on(Mutant::EdgeIsNotClaimed) && matches!(holder, Holder::Edge(_)) {
            return true;
        }
        claims.publish(Writer::CONTROL, blocks).map(|claim| self.held.push((holder, claim))).is_some()
    }

    pub fn withdraw(&mut self, holder: Holder) {
        if let (Some(claims), Some(at)) =
            (&self.claims, self.held.iter().position(|(held, _)| *held == holder))
        {
            claims.withdraw(self.held.swap_remove(at).1);
        }
    }

    fn withdraw_all(&mut self) {
        if let Some(claims) = &self.claims {
            self.held.drain(..).for_each(|(_, claim)| claims.withdraw(claim));
        }
    }

    /// Whether a lane writes to some of these blocks. If so, a lane will send `Released`.
    pub fn must_wait(&self, blocks: &Blocks) -> bool {
        self.claims.as_ref().is_some_and(|claims| claims.control_must_wait(blocks))
    }

    pub fn doubt(&mut self, index: u32, now: Timestamp) {
        self.doubtful.insert(index, now);
    }

    /// The control node has written to the chunk, with a frame that was sent at this time.
    pub fn written(&mut self, index: u32, sent: Timestamp) {
        if self.doubtful.get(&index).is_some_and(|failed| *failed < sent) {
            self.doubtful.remove(&index);
        }
    }

    pub fn is_doubtful(&self, index: u32) -> bool {
        self.doubtful.contains_key(&index)
    }
}

impl Drop for LaneDelegation {
    fn drop(&mut self) {
        if let Some(gate) = &self.gate {
            gate.close();
        }
    }
}
