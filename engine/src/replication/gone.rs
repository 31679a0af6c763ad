//! Blocks that are gone: damaged on the only replica in sync (docs/internals/damage.md, "Damage on the last replica").
//!
//! Invariants:
//! - only a primary that is the only replica in sync gives blocks up, when they must be copied to another replica, and
//!   after the metadata service has agreed at this epoch: no replica that still has them may come back;
//! - block repair has asked every other replica of the set for them, also the stale ones;
//! - it gives them up by an ordinary write of blocks with [`BlockCrc::GONE`]. The write has a sequence, is stored here
//!   and by the receivers of the copy, and is reconciled and caught up like others. So all replicas agree on which blocks
//!   are gone;
//! - nothing is given up for a learner that missed nothing: it keeps its own data.

use super::backfill::{BackfillKind, Fill};
use super::damage::Loss;
use super::flights::Flight;
use super::primary::Primary;
use super::{Action, Purpose, Replication};
use crate::ranges::merged;
use crate::store::{Store, StoreError, WriteOp};
use shards::{Io, Timestamp};
use wire::cs_api::CsRequest;
use wire::{BlockCrc, ChunkId, Epoch};

impl Replication {
    pub(super) fn may_give_up(&self, chunk: ChunkId) -> bool {
        self.damaged.loss(chunk) == Some(Loss::Allowed)
    }

    /// Whether this copy is damaged and no other is in sync. (If another one is in sync but can't lead now, it may be
    /// back soon.)
    pub(super) fn has_damaged_last_copy(&self, chunk: ChunkId) -> bool {
        self.damaged.is_kept(chunk)
            && self.chunks.get(&chunk).is_some_and(|known| known.grant.in_sync().count() == 1)
    }

    /// Local data for a copy can't be read.
    pub(super) fn copy_met_damage(
        &mut self,
        chunk: ChunkId,
        activation: u64,
        sequence: u64,
        error: &StoreError,
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        let flight = self.current(chunk, activation).and_then(|p| p.flights.get(sequence));
        match flight.map(|flight| flight.blocks.clone()) {
            // Repair can't help if not even the rescue of the readable blocks succeeds.
            _ if !error.is_damage() || self.may_give_up(chunk) => {
                self.report_damaged_copy(chunk, error, store)
            }
            blocks => self.met_damage(chunk, blocks.unwrap_or(0..0), error, store),
        }
        let Some(primary) = self.current(chunk, activation) else { return };
        if primary.leave_to_learner(sequence) {
            return self.pump(chunk, store, io);
        }
        (primary.copy_failed, primary.backfill_waits) = (true, false);
        // A fill is planned again once the MDS allows the loss, and must not delay writes until then. Reconciling, in
        // contrast, must be complete before any write.
        if primary.flights.get(sequence).is_some_and(|flight| flight.fill.is_some()) {
            primary.flights.remove(sequence);
        }
        self.ask_to_give_up(chunk, io.now());
        self.pump(chunk, store, io);
    }

    /// Repeats copies that failed because of damage here. If they fail again, the damage is reported again: a replica
    /// that could not lead before may be back. (For a last copy, `ask_to_give_up` asks first.)
    pub(super) fn try_copies_again(&mut self, store: &mut Store, io: &mut dyn Io) {
        let failed = self.busy_primaries().filter(|(_, _, primary)| primary.copy_failed);
        let may_try = |chunk: &ChunkId| {
            !self.repairs.contains(*chunk)
                && (!self.has_damaged_last_copy(*chunk) || self.may_give_up(*chunk))
        };
        for chunk in failed.map(|(chunk, ..)| chunk).filter(may_try).collect::<Vec<_>>() {
            self.activate(chunk, store, io);
        }
    }

    /// Asks whether blocks may be given up, if a copy needs that and no other replica can lead.
    pub(super) fn ask_to_give_up(&mut self, chunk: ChunkId, now: Timestamp) {
        let is_open = matches!(self.damaged.loss(chunk), Some(Loss::NotAsked | Loss::AskedAt(_)));
        let may_ask = is_open && self.has_damaged_last_copy(chunk);
        let Some(known) = self.chunks.get(&chunk).filter(|_| may_ask) else { return };
        if known.primary.as_ref().is_some_and(|p| p.copy_failed) {
            let epoch = known.epoch;
            self.damaged.set_loss(chunk, Loss::AskedAt(now));
            self.actions.push(Action::ToMds(CsRequest::MayGiveUp { chunk, epoch }));
        }
    }

    pub(super) fn ask_again_to_give_up(&mut self, now: Timestamp) {
        self.damaged.refused(now).into_iter().for_each(|chunk| self.ask_to_give_up(chunk, now));
    }

    /// The MDS allows the loss of unreadable blocks: repeats the failed copies without those that no replica has.
    pub fn loss_allowed(&mut self, chunk: ChunkId, epoch: Epoch, store: &mut Store, io: &mut dyn Io) {
        let asked = matches!(self.damaged.loss(chunk), Some(Loss::AskedAt(_)));
        if asked && self.chunks.get(&chunk).is_some_and(|k| k.epoch == epoch) {
            self.damaged.set_loss(chunk, Loss::LastSearch);
            if self.may_repair(chunk) {
                self.scan_for_damage(chunk);
            } else {
                self.damaged.set_loss(chunk, Loss::Allowed);
                self.activate(chunk, store, io);
            }
            self.after(store, io);
        }
    }

    /// Marks blocks that could not be read as gone in the local copy too, and tells the administrator.
    pub(super) fn store_as_gone(&mut self, activation: u64, op: WriteOp, store: &mut Store, io: &mut dyn Io) {
        let chunk = op.chunk;
        let first = op.offset_bytes / wire::BLOCK_BYTES as u32;
        let gone = (first..).zip(&op.crcs).filter(|(_, crc)| **crc == BlockCrc::GONE);
        for range in merged(gone.map(|(block, _)| block..block + 1).collect()) {
            let (first_block, blocks) = (range.start, range.end - range.start);
            tracing::error!(chunk = chunk.0, first_block, blocks, "blocks_gone");
            self.note_write(chunk, op.stamp.epoch, &range);
            self.actions.push(Action::ToMds(CsRequest::Gone { chunk, first_block, blocks }));
        }
        let sequence = op.stamp.sequence.0;
        let ticket = self.ticket(Purpose::Flight { chunk, activation, sequence });
        store.write(io, ticket, op);
    }
}

impl Primary {
    /// If a copy was for a learner that missed nothing, repeats it in smaller pieces, down to single blocks, and
    /// returns true. The learner keeps its own version of unreadable blocks, because nothing newer was acknowledged.
    fn leave_to_learner(&mut self, sequence: u64) -> bool {
        let Some(Flight { blocks, targets, fill: Some(_), .. }) = self.flights.get(sequence) else {
            return false;
        };
        let &[to] = &targets[..] else { return false };
        if self.learners.get(&to) != Some(&BackfillKind::Reinstate) {
            return false;
        }
        let (start, end) = (blocks.start, blocks.end);
        let middle = start.midpoint(end);
        if middle > start {
            self.to_backfill.extend([start..middle, middle..end].map(|blocks| Fill { blocks, to }));
        }
        self.flights.remove(sequence);
        true
    }
}
