//! Reads at secondaries (docs/internals/reads.md, which says why they are linearizable).
//!
//! A client marks its requests with [`flags::NEAR`]. The primary's answers to them carry its watermark, and with that
//! watermark the client may read from a secondary of the same epoch.
//!
//! Invariants:
//! - a primary tells a watermark only while no write of another lease is unfinished;
//! - a marked request is never carried out at another epoch than its own;
//! - a secondary answers only after the primary has compared its version, in this process and at this epoch;
//! - a secondary returns no block of a write above the watermarks that it and the client know.

use super::primary::{BLOCK, ClientRequest, Primary};
use super::{Action, Purpose, Replication, done_kind};
use crate::ranges::overlaps;
use crate::store::{Done, MOST_CHUNK_BYTES, Store, StoreError};
use shards::sabotage::{Sabotage, on};
use shards::{Buf, ConnId, Io};
use wire::{ChunkId, DataMeta, Frame, Head, Kind, LeaseId, Sequence, Status, TailEntry, flags};

/// Whether a secondary may answer reads. Kept in memory only, and for one epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Vouching {
    /// The disk may be an old copy.
    #[default]
    Unchecked,
    /// The primary has sent a Prepare, or the first write of a new chunk, and may yet find this replica outdated.
    Comparing,
    /// The primary has sent a watermark since, so it is active, and acknowledges no write without this replica.
    Vouched,
}

impl Primary {
    /// The watermark for a client's reads at secondaries, or 0. A write of an earlier holder of the file that is still
    /// in progress may not have reached them: a block would change after the new holder has read it.
    pub(super) fn watermark_for_reads(&self, head: &Head, lease: LeaseId) -> Sequence {
        let is_safe = head.has(flags::NEAR)
            && self.is_active()
            && !self.unproven
            && self.writing_leases().all(|writer| writer == lease);
        Sequence(if is_safe { self.committed } else { 0 })
    }
}

impl Replication {
    /// The primary begins to compare this secondary with the other replicas.
    pub(super) fn comparison_begins(&mut self, chunk: ChunkId) {
        if let Some(known) = self.chunks.get_mut(&chunk) {
            known.vouching = Vouching::Comparing;
        }
    }

    /// A watermark has come in a message that only an active primary sends.
    pub(super) fn watermark_came(&mut self, head: &Head, watermark: Sequence) {
        if let Some(known) = self.chunks.get_mut(&head.chunk)
            && (known.epoch, known.vouching) == (head.epoch, Vouching::Comparing)
            && watermark > Sequence(0)
        {
            known.vouching = Vouching::Vouched;
        }
    }

    /// Refuses the marked requests among those that a new epoch would take over. Their client would not learn of the
    /// epoch, and would go on reading from a secondary that has left the set.
    pub(super) fn refuse_marked(&mut self, mut carried: Vec<ClientRequest>) -> Vec<ClientRequest> {
        let is_marked = |request: &mut ClientRequest| {
            request.origin().1.has(flags::NEAR) && !on(Sabotage::AckAcrossEpochs)
        };
        for request in carried.extract_if(.., is_marked) {
            let (conn, head) = request.origin();
            self.reply(conn, &head, done_kind(head.kind), Status::OldEpoch);
        }
        carried
    }

    /// Answers a client's write or discard.
    pub(super) fn acknowledge(&mut self, conn: ConnId, head: &Head, status: Status, watermark: Sequence) {
        if status != Status::Ok || watermark == Sequence(0) {
            return self.reply(conn, head, done_kind(head.kind), status);
        }
        let meta = DataMeta { committed: watermark, ..DataMeta::default() };
        let reply = head.reply(done_kind(head.kind), status);
        self.actions.push(Action::Reply(conn, Frame::data(reply, &meta, Buf::empty())));
    }

    /// A client's request for a chunk that is led elsewhere. `watermark`: as the primary has told the client.
    pub(super) fn on_client_at_secondary(
        &mut self,
        conn: ConnId,
        head: Head,
        watermark: Sequence,
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        let is_valid = head.kind == Kind::Read
            && head.flags & (flags::NEAR | flags::NO_DATA) == flags::NEAR
            && watermark > Sequence(0)
            && head.length_bytes > 0
            && (head.offset_bytes | head.length_bytes).is_multiple_of(BLOCK)
            && u64::from(head.offset_bytes) + u64::from(head.length_bytes) <= MOST_CHUNK_BYTES;
        if !is_valid || !self.may_answer(&head, watermark, store) {
            return self.reply(conn, &head, done_kind(head.kind), Status::NotPrimary);
        }
        let ticket = self.ticket(Purpose::SecondaryRead { conn, head, watermark, began: io.now() });
        store.read(io, ticket, head.chunk, head.offset_bytes, head.length_bytes);
    }

    /// The store runs a read after the overlapping writes that came before it, and those enter the tail only when they
    /// end. So the conditions are checked again.
    pub(super) fn secondary_read_done(
        &mut self,
        conn: ConnId,
        head: Head,
        watermark: Sequence,
        result: Result<Done, StoreError>,
        store: &Store,
    ) {
        match result.is_ok() && !self.may_answer(&head, watermark, store) {
            true => self.reply(conn, &head, Kind::ReadDone, Status::NotPrimary),
            false => self.read_done(conn, head, Sequence(0), result, store),
        }
    }

    fn may_answer(&self, head: &Head, watermark: Sequence, store: &Store) -> bool {
        let (Some(known), Some(stored)) = (self.chunks.get(&head.chunk), store.chunk(head.chunk)) else {
            return false;
        };
        let is_current = known.vouching == Vouching::Vouched && stored.last_sequence >= watermark;
        let blocks = head.offset_bytes / BLOCK..(head.offset_bytes + head.length_bytes) / BLOCK;
        let is_uncommitted = |write: &TailEntry| {
            write.sequence > watermark.max(stored.committed)
                && overlaps(&blocks, &(write.first_block..write.first_block + write.block_count))
        };
        known.epoch == head.epoch
            && known.grant.in_sync().any(|replica| replica.cs == self.me)
            && (is_current || on(Sabotage::TrustAnySecondary))
            && !stored.is_torn()
            && !self.damaged.contains(head.chunk)
            && (!stored.tail.iter().any(is_uncommitted) || on(Sabotage::DirtySecondaryReads))
    }
}
