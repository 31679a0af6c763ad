//! Fragments of coded chunks in the local store ([`wire::coding`]). A fragment never changes, so its requests go straight
//! to the store: it has no replica set, no sequences and no lease.
//!
//! Invariants:
//! - no request for a fragment touches a replica, and the reverse;
//! - damage in a fragment is reported to the master, which has it rebuilt in place. It is never taken for an unknown
//!   replica, which would be deleted with its good blocks.

use super::context::Context;
use super::outbox::{Outbox, Purpose};
use super::repair::PIECE_BLOCKS;
use super::request::{done_kind, whole_blocks};
use super::{status_of, time_read};
use crate::store::{DiscardOp, Done, Store, StoreError, WriteOp, WriteVersion};
use shards::{Buf, ConnId, Timestamp};
use wire::coding::CodingReport;
use wire::cs_api::CsRequest;
use wire::data::first_mismatch;
use wire::{BlockCrc, ChunkId, DataMeta, Epoch, Frame, Head, Kind, Status, flags};

pub(crate) fn is_fragment(chunk: ChunkId, store: &Store) -> bool {
    store.chunk(chunk).is_some_and(|info| info.epoch == Epoch::OF_FRAGMENTS)
}

pub(super) fn report_damage(out: &mut Outbox, fragment: ChunkId) {
    out.tell_mds(CsRequest::Coding(Box::new(CodingReport::Suspect { fragment })));
}

fn answer_kind(kind: Kind) -> Kind {
    match kind {
        Kind::Fetch => Kind::Fetched,
        Kind::PutFragment => Kind::Stored,
        of_client => done_kind(of_client),
    }
}

pub(super) fn is_of_client(request: &Head) -> bool {
    request.kind != Kind::PutFragment && !request.has(flags::FILL)
}

/// A request with the epoch of fragments.
pub(super) fn on_request(cx: &mut Context, conn: ConnId, frame: Frame) {
    let head = frame.head;
    if is_of_client(&head) {
        cx.pace.client_works_here(cx.io.now());
    }
    if let Err(status) = start(cx, conn, frame) {
        cx.out.reply(conn, &head, answer_kind(head.kind), status);
    }
}

fn start(cx: &mut Context, conn: ConnId, Frame { head, meta, payload }: Frame) -> Result<(), Status> {
    let Head { chunk, offset_bytes, length_bytes, .. } = head;
    let blocks =
        whole_blocks(offset_bytes, length_bytes).filter(|blocks| blocks.len() <= PIECE_BLOCKS as usize);
    let blocks = blocks.filter(|_| head.epoch == Epoch::OF_FRAGMENTS).ok_or(Status::BadRequest)?;
    // A chunk has no epoch until its first write is durable.
    let is_new =
        head.kind == Kind::PutFragment && cx.store.chunk(chunk).is_none_or(|info| info.epoch == Epoch(0));
    if !is_new && !is_fragment(chunk, cx.store) {
        return Err(Status::UnknownChunk);
    }
    let (version, began) =
        (WriteVersion { epoch: Epoch::OF_FRAGMENTS, ..WriteVersion::default() }, cx.io.now());
    let mut ticket = || cx.out.ticket(Purpose::Fragment { conn, head, began });
    match head.kind {
        Kind::Read => cx.store.read(cx.io, ticket(), chunk, offset_bytes, length_bytes),
        Kind::Fetch => cx.store.copy(cx.io, ticket(), chunk, blocks, true),
        Kind::PutFragment if payload.is_empty() => {
            cx.store.discard(cx.io, ticket(), DiscardOp { chunk, version, offset_bytes, length_bytes })
        }
        Kind::PutFragment => {
            let crcs = DataMeta::decode(&meta).map_err(|_| Status::BadRequest)?.crcs;
            if crcs.contains(&BlockCrc::GONE) || first_mismatch(&payload, &crcs).is_some() {
                return Err(Status::Checksum);
            }
            let is_owed = head.has(flags::FILL);
            cx.store.write(
                cx.io,
                ticket(),
                WriteOp { chunk: chunk.into(), version, offset_bytes, payload, crcs, is_owed, is_last: true },
            )
        }
        _ => return Err(Status::BadRequest),
    }
    Ok(())
}

pub(super) fn done(
    cx: &mut Context,
    conn: ConnId,
    head: Head,
    began: Timestamp,
    result: Result<Done, StoreError>,
) {
    let mut reply =
        head.reply(answer_kind(head.kind), result.as_ref().map_or_else(status_of, |_| Status::Ok));
    if head.has(flags::FILL) {
        cx.tell_pace(&mut reply, began);
    } else if cx.pace.clients_work_here(cx.io.now()) {
        reply.flags |= flags::CLIENTS_WORK;
    }
    if head.kind == Kind::Read {
        time_read(cx, &head, &result, began, began);
    }
    let (crcs, data) = match result {
        Ok(Done::Read { data, crcs }) => (crcs, data),
        _ => (Default::default(), Buf::empty()),
    };
    if !data.is_empty() && !head.has(flags::FILL) {
        cx.stats.reads += 1;
        cx.stats.read_bytes += data.len() as u64;
    }
    reply.length_bytes = data.len() as u32;
    cx.out.send_reply(conn, Frame::data(reply, &DataMeta { crcs, ..DataMeta::default() }, data));
}
