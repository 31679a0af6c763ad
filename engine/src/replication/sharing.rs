//! Backfill that keeps shared extents shared (docs/internals/clones.md, "Repair"). Before the first piece, the primary
//! lists the extents that the chunk shares with related clones which the learner has too. The learner takes them from its own
//! related clones, and only the rest is copied.
//!
//! Invariants:
//! - an offer is a flight over the whole chunk, so no write comes between the listing and its effect on the learner;
//! - a replica that knows of damage neither offers, shares nor takes extents: a copy would replace the damage, and sharing spread it.

use super::backfill::EVERYTHING;
use super::context::Context;
use super::flights::{Cargo, CopyReason, Flight, Flights, Peers};
use super::outbox::{PrimaryStep, Purpose};
use super::request::head_for;
use super::set::ReplicaSet;
use super::status_of;
use crate::ranges::merged;
use crate::store::{Done, EXTENT_BLOCKS, StoreError, WriteVersion};
use shards::{Buf, ConnId};
use smallvec::smallvec;
use std::net::SocketAddr;
use std::ops::Range;
use wire::extents::{Listing, MAX_RELATED_CLONES, Version};
use wire::{ChunkId, DataMeta, Frame, Head, Kind, Sequence, Status, flags};

/// An offer that is yet to be made.
pub(super) struct Offer {
    pub to: SocketAddr,
    pub related_clones: Vec<ChunkId>,
}

impl Offer {
    /// Lists the local extents; [`send`] follows.
    pub fn start(self, cx: &mut Context, set: &ReplicaSet, flights: &mut Flights) {
        assert!(flights.is_empty(), "extents are listed while they are written");
        let sequence = flights.start(Flight {
            forward: cx.out.next_forward(),
            blocks: EVERYTHING,
            cargo: Cargo::Copy { to: smallvec![self.to], reason: CopyReason::Backfill },
            awaits_store: true,
            waiting: Peers::new(),
            failed: None,
        });
        let version = |chunk| Version { chunk, sequence: Sequence(0) };
        let related_clones = self.related_clones.into_iter().take(MAX_RELATED_CLONES).map(version).collect();
        let ticket = flights.ticket(cx.out, set.chunk, PrimaryStep::ListExtents { sequence });
        cx.store.list_extents(cx.io, ticket, set.chunk, related_clones);
    }
}

/// Sends the listing, or ends the flight if the chunk shares nothing.
pub(super) fn send(
    cx: &mut Context,
    set: &ReplicaSet,
    flights: &mut Flights,
    sequence: u64,
    listed: Result<Done, StoreError>,
) {
    let listing = match listed {
        Ok(Done::Extents(listing)) if listing.shares_any() && !cx.verify.is_damaged(set.chunk) => listing,
        _ => return drop(flights.remove(sequence)),
    };
    let flight = flights.get_mut(sequence);
    let Cargo::Copy { to, .. } = &flight.cargo else { unreachable!("an offer is a copy") };
    let head = Head { flags: flags::FILL, ..head_for(Kind::Share, flight.forward, set, &EVERYTHING) };
    let meta = DataMeta { sequence: Sequence(sequence), crcs: listing.encode(), ..DataMeta::default() };
    cx.out.send(to[0], Frame::data(head, &meta, Buf::empty()));
    (flight.awaits_store, flight.waiting) = (false, to.clone());
    flights.progressed_at = cx.io.now();
}

/// A learner has got an offer.
pub(super) fn on_offer(cx: &mut Context, conn: ConnId, head: Head, meta: &DataMeta) {
    let Ok(mut offer) = Listing::decode(&meta.crcs) else {
        return cx.out.reply(conn, &head, Kind::Stored, Status::BadRequest);
    };
    let is_sound =
        |related: &Version| !cx.verify.is_damaged(related.chunk) && !cx.verify.is_damaged(head.chunk);
    let sound =
        offer.related_clones.iter().rev().fold(0, |mask, related| mask << 1 | u8::from(is_sound(related)));
    offer.extents.iter_mut().for_each(|extent| extent.same_as &= sound);
    if !offer.shares_any() {
        return answer(cx, conn, head, Ok(Done::Extents(Box::new(offer))));
    }
    cx.note_write(head.chunk, head.epoch, &EVERYTHING);
    let version = WriteVersion {
        epoch: head.epoch,
        sequence: meta.sequence,
        is_partial: true,
        ..WriteVersion::default()
    };
    cx.store.share(cx.io, cx.out.ticket(Purpose::Share { conn, head }), head.chunk, version, offer);
}

pub(super) fn answer(cx: &mut Context, conn: ConnId, head: Head, result: Result<Done, StoreError>) {
    let meta = match result {
        Ok(Done::Extents(taken)) => DataMeta { crcs: taken.encode(), ..DataMeta::default() },
        Ok(other) => unreachable!("an offer ends with {other:?}"),
        Err(error) => return cx.out.reply(conn, &head, Kind::Stored, status_of(&error)),
    };
    cx.out.send_reply(conn, Frame::data(head.reply(Kind::Shared, Status::Ok), &meta, Buf::empty()));
}

/// The blocks that a learner has taken, according to its answer. After a malformed one, everything is copied.
pub(super) fn taken(answer: &Frame) -> Vec<Range<u32>> {
    let listing =
        DataMeta::decode(&answer.meta).and_then(|meta| Listing::decode(&meta.crcs)).unwrap_or_default();
    let taken = (0..).zip(&listing.extents).filter(|(_, extent)| extent.same_as != 0);
    merged(taken.map(|(nth, _)| nth * EXTENT_BLOCKS..(nth + 1) * EXTENT_BLOCKS).collect())
}
