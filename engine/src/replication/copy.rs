//! What a primary sends besides its clients' writes: copies of its data and holes, no-op writes, and watermarks.

use super::backfill::Backfill;
use super::context::{Context, partial_flag};
use super::flights::{Cargo, CopyReason, Flight, Flights, Peers};
use super::outbox::{Outbox, PrimaryStep};
use super::request::head_for;
use super::set::ReplicaSet;
use crate::ranges::merged;
use crate::store::{WriteOp, WriteVersion};
use shards::Buf;
use std::net::SocketAddr;
use std::ops::Range;
use wire::cs_api::CsRequest;
use wire::{BlockCrc, BlockCrcs, DataMeta, Frame, Kind, Sequence, flags};

/// Copies in flight at once in a chunk, for reconciliation and for learners.
pub(super) const COPIES_AT_ONCE: usize = 4;

fn flags_for(reason: CopyReason) -> u16 {
    partial_flag() | if reason == CopyReason::Reconcile { 0 } else { flags::FILL }
}

/// Reads the local data of a range; [`send`] follows.
pub(super) fn start(
    cx: &mut Context,
    set: &ReplicaSet,
    flights: &mut Flights,
    blocks: Range<u32>,
    to: Peers,
    reason: CopyReason,
) {
    let (forward, cargo) = (cx.out.next_forward(), Cargo::Copy { to, reason });
    let flight = Flight {
        forward,
        blocks: blocks.clone(),
        cargo,
        awaits_store: true,
        waiting: Peers::new(),
        failed: None,
    };
    let (sequence, give_up) = (flights.start(flight), cx.verify.may_give_up(set.chunk));
    let ticket =
        flights.ticket(cx.out, set.chunk, PrimaryStep::ReadCopy { sequence, give_up, began: cx.io.now() });
    cx.store.copy(cx.io, ticket, set.chunk, blocks, give_up);
}

/// Sends the data that [`start`] has read, with this watermark and these further flags.
pub(super) fn send(
    cx: &mut Context,
    set: &ReplicaSet,
    backfill: &Backfill,
    flight: &mut Flight,
    meta: &mut DataMeta,
    data: &Buf,
    flags: u16,
) {
    let Cargo::Copy { to, reason } = &flight.cargo else { unreachable!("only a copy reads its data") };
    let mut head = head_for(Kind::Forward, flight.forward, set, &flight.blocks);
    head.flags = flags_for(*reason) | flags;
    let watermark = meta.committed;
    for &peer in to {
        meta.committed = backfill.watermark_for(peer, watermark);
        cx.out.send(peer, Frame::data(head, meta, data.clone()));
        if let Some(kind) = backfill.kind_of(peer).filter(|_| flight.is_backfill()) {
            cx.stats.count_backfilled(kind, data.len() as u64);
        }
    }
    meta.committed = watermark;
    flight.waiting = to.clone();
}

/// Discards blocks on these peers that are holes here.
pub(super) fn send_holes(
    cx: &mut Context,
    set: &ReplicaSet,
    flights: &mut Flights,
    blocks: Range<u32>,
    to: Peers,
    reason: CopyReason,
) {
    let mut head = head_for(Kind::ForwardDiscard, cx.out.next_forward(), set, &blocks);
    head.flags = flags_for(reason);
    let (cargo, waiting) = (Cargo::Copy { to: to.clone(), reason }, to.clone());
    let flight = Flight { forward: head.request, blocks, cargo, awaits_store: false, waiting, failed: None };
    let meta = DataMeta { sequence: Sequence(flights.start(flight)), ..DataMeta::default() };
    to.into_iter().for_each(|peer| cx.out.send(peer, Frame::data(head, &meta, Buf::empty())));
    flights.progressed_at = cx.io.now();
}

/// Marks the blocks of a copy that could not be read as gone in the local replica too, and tells the administrator.
///
/// Only the last replica in sync does so, once the metadata service has agreed and block repair has asked every other
/// replica (`verify.rs`). The write has a sequence, and is reconciled and caught up like others, so all replicas agree on
/// which blocks are gone.
pub(super) fn store_as_gone(
    cx: &mut Context,
    set: &ReplicaSet,
    flights: &Flights,
    first: u32,
    meta: DataMeta,
    payload: Buf,
) {
    let ReplicaSet { chunk, epoch, .. } = *set;
    let DataMeta { sequence, committed, crcs, .. } = meta;
    for range in gone_blocks(first, &crcs) {
        let (first_block, blocks) = (range.start, range.end - range.start);
        tracing::error!(chunk = chunk.0, first_block, blocks, "blocks_gone");
        cx.note_write(chunk, epoch, &range);
        cx.out.tell_mds(CsRequest::Gone { chunk, first_block, blocks });
    }
    let version = WriteVersion { epoch, sequence, committed, is_partial: true, ..WriteVersion::default() };
    let op = WriteOp {
        chunk: set.handle,
        version,
        offset_bytes: first * super::BLOCK,
        payload,
        crcs,
        is_owed: true,
        is_last: true,
    };
    let ticket = flights.ticket(cx.out, chunk, PrimaryStep::Store { sequence: sequence.0 });
    cx.store.write(cx.io, ticket, op);
}

fn gone_blocks(first: u32, crcs: &BlockCrcs) -> Vec<Range<u32>> {
    let gone = (first..).zip(crcs).filter(|(_, crc)| **crc == BlockCrc::GONE);
    merged(gone.map(|(block, _)| block..block + 1).collect())
}

/// Has all members record the next sequence durably, so that the watermark may pass sequences that only some of them
/// were sent.
pub(super) fn start_no_op(cx: &mut Context, set: &ReplicaSet, flights: &mut Flights, backfill: &Backfill) {
    let waiting = set.peers(cx.rules.me);
    let mut head = head_for(Kind::NoOp, cx.out.next_forward(), set, &(0..0));
    let flight = Flight {
        forward: head.request,
        blocks: 0..0,
        cargo: Cargo::NoOp,
        awaits_store: true,
        waiting: waiting.clone(),
        failed: None,
    };
    let sequence = flights.start(flight);
    let meta = DataMeta { sequence: Sequence(sequence), ..DataMeta::default() };
    for peer in waiting {
        head.flags = if backfill.is_incomplete(peer) { partial_flag() } else { 0 };
        cx.out.send(peer, Frame::data(head, &meta, Buf::empty()));
    }
    flights.progressed_at = cx.io.now();
    let ticket = flights.ticket(cx.out, set.chunk, PrimaryStep::Store { sequence });
    let version = WriteVersion { epoch: set.epoch, sequence: meta.sequence, ..WriteVersion::default() };
    cx.store.write_no_op(cx.io, ticket, set.chunk, version);
}

pub(super) fn send_watermark(out: &mut Outbox, set: &ReplicaSet, committed: Sequence, to: SocketAddr) {
    let mut head = head_for(Kind::CommitNote, 0, set, &(0..0));
    head.flags = flags::ONE_WAY;
    out.send(to, Frame::data(head, &DataMeta { committed, ..DataMeta::default() }, Buf::empty()));
}
