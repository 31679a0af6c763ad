//! Backfill that keeps shared extents shared (docs/internals/clones.md, "Repair"). Before the first piece, the primary
//! lists the extents that the chunk shares with related clones which the learner has too. The learner takes them from its own
//! related clones, and only the rest is copied.
//!
//! A thaw makes all replicas take extents in the same way ([`Taking`]).
//!
//! Invariants:
//! - an offer is a flight over the whole chunk, so no write comes between the listing and its effect on the learner;
//! - a replica that knows of damage neither offers, shares nor takes extents: a copy would replace the damage, and sharing spread it.

use super::backfill::EVERYTHING;
use super::context::Context;
use super::copy::{self, COPIES_AT_ONCE};
use super::flights::{Cargo, CopyReason, Flight, Flights, Peers};
use super::outbox::{PrimaryStep, Purpose};
use super::repair::PIECE_BLOCKS;
use super::request::{Body, ClientRequest, head_for};
use super::set::ReplicaSet;
use super::status_of;
use crate::ranges::{merged, pieces, split_held};
use crate::store::{Done, EXTENT_BLOCKS, StoreError, WriteVersion};
use shards::mutant::{Mutant, on};
use shards::{Buf, ConnId};
use smallvec::smallvec;
use std::net::SocketAddr;
use std::ops::Range;
use wire::extents::{Listing, MAX_RELATED_CLONES, Version};
use wire::{ChunkId, DataMeta, Epoch, Frame, Head, Kind, Sequence, Status, flags};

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
    if let Ok(Done::Extents(listing)) = &listed {
        let (chunk, sources) = (set.chunk.0, &listing.related_clones);
        tracing::debug!(chunk, ?sources, extents = count_marked(listing), "offering extents");
    }
    let listing = match listed {
        Ok(Done::Extents(listing)) if listing.shares_any() && !cx.verify.is_damaged(set.chunk) => listing,
        _ => return drop(flights.remove(sequence)),
    };
    let flight = flights.get_mut(sequence);
    let Cargo::Copy { to, .. } = &flight.cargo else { unreachable!("an offer is a copy") };
    let to = to.clone();
    send_to(cx, set, flights, sequence, &listing, to);
}

fn count_marked(listing: &Listing) -> usize {
    listing.extents.iter().filter(|extent| extent.same_as != 0).count()
}

fn frame_of(set: &ReplicaSet, sequence: u64, forward: u64, offer: &Listing) -> Frame {
    let head = Head { flags: flags::FILL, ..head_for(Kind::Share, forward, set, &EVERYTHING) };
    let meta = DataMeta { sequence: Sequence(sequence), crcs: offer.encode(), ..DataMeta::default() };
    Frame::data(head, &meta, Buf::empty())
}

fn send_to(
    cx: &mut Context,
    set: &ReplicaSet,
    flights: &mut Flights,
    sequence: u64,
    offer: &Listing,
    to: Peers,
) {
    let flight = flights.get_mut(sequence);
    to.iter().for_each(|peer| cx.out.send(*peer, frame_of(set, sequence, flight.forward, offer)));
    (flight.awaits_store, flight.waiting) = (false, to);
    flights.progressed_at = cx.io.now();
}

/// A thaw's offer at the primary. The local store takes what it can, the secondaries are offered just that, and each gets a copy
/// of what it could not take. Taken extents are in the tail, and the flight holds the watermark back until all replicas have
/// them, so an activation in between makes the replicas equal again.
pub(super) struct Taking {
    pub request: ClientRequest,
    /// What the local store has taken, and the blocks with data there.
    offer: Listing,
    taken: Vec<Range<u32>>,
    /// The secondaries that were offered it a second time.
    asked_again: Peers,
    /// Those that a secondary has not, and whose copy has not begun.
    missing: Vec<(SocketAddr, Range<u32>)>,
}

impl Taking {
    /// [`Taking::offer`] follows.
    pub fn start(cx: &mut Context, set: &ReplicaSet, flights: &mut Flights, request: ClientRequest) {
        assert!(
            flights.values().all(|flight| flight.blocks.is_empty()),
            "extents are taken while they are written"
        );
        let Body::Share(offer) = &request.body else { unreachable!("only a thaw offers extents") };
        let offer = Listing::clone(offer);
        let mut involved = offer.related_clones.iter().map(|related| related.chunk).chain([set.chunk]);
        if involved.any(|chunk| cx.verify.is_damaged(chunk)) {
            return request.answer(cx.out, Status::Damaged);
        }
        marked(&offer).iter().for_each(|blocks| cx.note_write(set.chunk, set.epoch, blocks));
        let sequence = flights.start(Flight {
            forward: cx.out.next_forward(),
            blocks: EVERYTHING,
            cargo: Cargo::Share(Box::new(Taking {
                request,
                offer: Listing::default(),
                taken: Vec::new(),
                asked_again: Peers::new(),
                missing: Vec::new(),
            })),
            awaits_store: true,
            waiting: Peers::new(),
            failed: None,
        });
        let version = partial_version(set.epoch, Sequence(sequence));
        let ticket = flights.ticket(cx.out, set.chunk, PrimaryStep::TakeExtents { sequence });
        cx.store.share(cx.io, ticket, set.chunk, version, offer);
    }

    /// The local store has answered. If it has failed, it has taken nothing, and the thaw's copy meets the same error.
    pub fn offer(
        cx: &mut Context,
        set: &ReplicaSet,
        flights: &mut Flights,
        sequence: u64,
        taken: Result<Done, StoreError>,
    ) {
        let flight = flights.get_mut(sequence);
        let (Cargo::Share(taking), Ok(Done::Extents(taken))) = (&mut flight.cargo, taken) else {
            flight.awaits_store = false;
            return;
        };
        let extents = (0..)
            .step_by(EXTENT_BLOCKS as usize)
            .zip(&taken.extents)
            .filter(|(_, extent)| extent.same_as != 0);
        let blocks = extents.flat_map(|(first, extent)| {
            (0..EXTENT_BLOCKS)
                .filter(|nth| extent.blocks >> nth & 1 == 1)
                .map(move |nth| first + nth..first + nth + 1)
        });
        (taking.taken, taking.offer) = (merged(blocks.collect()), Listing::clone(&taken));
        let to = if taking.taken.is_empty() { Peers::new() } else { set.peers(cx.rules.me) };
        send_to(cx, set, flights, sequence, &taken, to);
    }

    /// A secondary has answered the offer of this flight. If it lacks some, it is asked once more before it gets a copy: the
    /// source's watermark may be on its way there, and the first checkpoint may have left some of the source in the journal.
    pub fn answered(
        cx: &mut Context,
        set: &ReplicaSet,
        sequence: u64,
        flight: &mut Flight,
        from: SocketAddr,
        answer: &Frame,
    ) {
        let Cargo::Share(taking) = &mut flight.cargo else { unreachable!("the caller has looked") };
        let (_, lacking) = split_held(&taking.taken, &taken(answer));
        if !lacking.is_empty() && !taking.asked_again.contains(&from) {
            taking.asked_again.push(from);
            return cx.out.send(from, frame_of(set, sequence, flight.forward, &taking.offer));
        }
        if !on(Mutant::ThawTrustsAllReplicas) {
            taking.missing.extend(pieces(lacking, PIECE_BLOCKS).into_iter().map(|blocks| (from, blocks)));
        }
        flight.has_stored(from);
    }

    /// Starts the next copies. Returns the request, and ends its flight, once nothing is left to do.
    pub fn advance(cx: &mut Context, set: &ReplicaSet, flights: &mut Flights) -> Option<ClientRequest> {
        let (sequence, _) = flights.iter().find(|(_, flight)| matches!(flight.cargo, Cargo::Share(_)))?;
        let copies = flights.values().filter(|flight| matches!(flight.cargo, Cargo::Copy { .. })).count();
        let Flight { cargo: Cargo::Share(taking), awaits_store, waiting, .. } = flights.get_mut(sequence)
        else {
            unreachable!("just seen")
        };
        if !*awaits_store && waiting.is_empty() && taking.missing.is_empty() && copies == 0 {
            let Cargo::Share(taking) = flights.remove(sequence).cargo else { unreachable!("just seen") };
            return Some(taking.request);
        }
        let count = taking.missing.len().min(COPIES_AT_ONCE.saturating_sub(copies));
        for (peer, blocks) in taking.missing.drain(..count).collect::<Vec<_>>() {
            copy::start(cx, set, flights, blocks, smallvec![peer], CopyReason::Reconcile);
        }
        None
    }
}

fn partial_version(epoch: Epoch, sequence: Sequence) -> WriteVersion {
    WriteVersion { epoch, sequence, is_partial: true, ..WriteVersion::default() }
}

/// A learner or secondary has got an offer.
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
    let version = partial_version(head.epoch, meta.sequence);
    cx.store.share(cx.io, cx.out.ticket(Purpose::Share { conn, head }), head.chunk, version, offer);
}

pub(super) fn answer(cx: &mut Context, conn: ConnId, head: Head, result: Result<Done, StoreError>) {
    let meta = match result {
        Ok(Done::Extents(taken)) => {
            tracing::debug!(chunk = head.chunk.0, extents = count_marked(&taken), "took extents");
            DataMeta { crcs: taken.encode(), ..DataMeta::default() }
        }
        Ok(other) => unreachable!("an offer ends with {other:?}"),
        Err(error) => return cx.out.reply(conn, &head, Kind::Stored, status_of(&error)),
    };
    cx.out.send_reply(conn, Frame::data(head.reply(Kind::Shared, Status::Ok), &meta, Buf::empty()));
}

/// The blocks that a peer has taken, according to its answer. After a malformed one, everything is copied.
pub(super) fn taken(answer: &Frame) -> Vec<Range<u32>> {
    let listing =
        DataMeta::decode(&answer.meta).and_then(|meta| Listing::decode(&meta.crcs)).unwrap_or_default();
    marked(&listing)
}

fn marked(listing: &Listing) -> Vec<Range<u32>> {
    let taken = (0..).zip(&listing.extents).filter(|(_, extent)| extent.same_as != 0);
    merged(taken.map(|(nth, _)| nth * EXTENT_BLOCKS..(nth + 1) * EXTENT_BLOCKS).collect())
}
