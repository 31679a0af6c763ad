//! A client's request at the primary: its checks, and the answers to it.

use super::backfill::EVERYTHING;
use super::context::Context;
use super::outbox::Outbox;
use super::set::ReplicaSet;
use super::{BLOCK, status_of};
use crate::store::{Done, MAX_CHUNK_BYTES, StoreError};
use shards::mutant::{Mutant, on};
use shards::{Buf, ConnId, Timestamp};
use std::ops::Range;
use wire::data::{collect_crcs, first_mismatch};
use wire::extents::{Listing, Version};
use wire::{BlockCrc, BlockCrcs, DataMeta, Frame, Head, Kind, LeaseId, Sequence, Status, flags};

/// The connection and lease of the jobs of erasure coding. They change nothing that clients read, so no lease fences them.
const OF_JOBS: (ConnId, LeaseId) = (crate::coding::OWN, LeaseId(0));

pub(super) fn is_of_job(conn: ConnId, meta: &[u8]) -> bool {
    conn == OF_JOBS.0 && DataMeta::peek(meta).is_some_and(|(lease, _)| lease == OF_JOBS.1)
}

/// Whether a write is to the header of an overlay. It may use reserved space, so that a discard works on a full disk.
pub(super) fn writes_header(write: &Head) -> bool {
    write.epoch.may_have_base()
        && write.offset_bytes / BLOCK >= wire::coding::HEADER_BLOCK
        && !write.has(flags::FILL)
}

/// A client's request that waits or is in progress.
pub(super) struct ClientRequest {
    pub conn: ConnId,
    pub head: Head,
    pub blocks: Range<u32>,
    pub lease: LeaseId,
    pub body: Body,
    pub since: Timestamp,
}

pub(super) enum Body {
    Read,
    /// The extents of the chunk, compared with those of these related clones.
    List(Vec<Version>),
    Discard,
    /// A thaw's offer of a related clone's extents.
    Share(Box<Listing>),
    Write {
        payload: Buf,
        crcs: BlockCrcs,
    },
}

impl ClientRequest {
    /// Checks a request. `largest_lease`: of all writes that the chunk has been sent.
    #[inline]
    pub fn admit(
        cx: &Context,
        conn: ConnId,
        head: Head,
        meta: DataMeta,
        payload: Buf,
        largest_lease: LeaseId,
    ) -> Result<ClientRequest, Status> {
        let (now, writes) = (cx.io.now(), head.kind != Kind::Read);
        if writes && cx.leases.are_outdated(now) {
            return Err(Status::Busy);
        }
        let length = if head.kind == Kind::Write { payload.len() as u32 } else { head.length_bytes };
        let mut blocks = whole_blocks(head.offset_bytes, length).ok_or(Status::BadRequest)?;
        let is_over = || meta.lease < largest_lease || cx.leases.is_revoked(meta.lease);
        if writes && is_over() && (conn, meta.lease) != OF_JOBS && !on(Mutant::IgnoreRevocation) {
            return Err(Status::LeaseLost);
        }
        let body = match head.kind {
            Kind::Read if head.has(flags::EXTENTS) => {
                blocks = EVERYTHING;
                Body::List(Listing::decode(&meta.crcs).map_err(|_| Status::BadRequest)?.related_clones)
            }
            Kind::Read => Body::Read,
            Kind::Discard => Body::Discard,
            Kind::Share => {
                blocks = EVERYTHING;
                Body::Share(Box::new(Listing::decode(&meta.crcs).map_err(|_| Status::BadRequest)?))
            }
            _ if meta.crcs.contains(&BlockCrc::GONE) => return Err(Status::BadRequest),
            _ if first_mismatch(&payload, &meta.crcs).is_some() => return Err(Status::Checksum),
            _ => Body::Write { payload, crcs: meta.crcs },
        };
        Ok(ClientRequest { conn, head, blocks, lease: meta.lease, body, since: now })
    }

    pub fn writes(&self) -> bool {
        !matches!(self.body, Body::Read | Body::List(_))
    }

    pub fn answer(&self, out: &mut Outbox, status: Status) {
        out.reply(self.conn, &self.head, done_kind(self.head.kind), status);
    }

    /// Answers a write or discard that has ended on all replicas. `watermark`: for reads at secondaries, or 0.
    pub fn acknowledge(&self, out: &mut Outbox, status: Status, sequence: Sequence, watermark: Sequence) {
        if status != Status::Ok || !self.head.has(flags::NEAR) {
            return self.answer(out, status);
        }
        let meta = DataMeta { sequence, committed: watermark, ..DataMeta::default() };
        out.send_reply(
            self.conn,
            Frame::data(self.head.reply(done_kind(self.head.kind), status), &meta, Buf::empty()),
        );
    }

    /// The part of a forwarded write that is the same for all secondaries. The caller adds the watermark and the grant.
    #[inline]
    pub fn forward(&self, forward: u64, set: &ReplicaSet, sequence: Sequence) -> (Head, DataMeta, Buf) {
        let (kind, payload, crcs) = match &self.body {
            Body::Write { payload, crcs } => {
                (Kind::Forward, payload.clone(), collect_crcs(crcs.iter().copied()))
            }
            Body::Discard => (Kind::ForwardDiscard, Buf::empty(), BlockCrcs::new()),
            Body::Read | Body::List(_) | Body::Share(_) => unreachable!("only writes are forwarded"),
        };
        let mut head = head_for(kind, forward, set, &self.blocks);
        (head.trace, head.flags) = (self.head.trace, self.head.flags & flags::TRACE);
        (head, DataMeta { lease: self.lease, sequence, crcs, ..DataMeta::default() }, payload)
    }
}

/// Answers a client's read with what the store has returned.
pub(super) fn answer_read(
    cx: &mut Context,
    set: Option<&ReplicaSet>,
    conn: ConnId,
    head: Head,
    watermark: Sequence,
    result: Result<Done, StoreError>,
) {
    let mut reply = head.reply(Kind::ReadDone, Status::Ok);
    let (meta, data) = match result {
        Ok(Done::Read { data, crcs }) => {
            cx.stats.reads += 1;
            cx.stats.read_bytes += data.len() as u64;
            reply.length_bytes = data.len() as u32;
            (DataMeta { crcs, committed: watermark, ..DataMeta::default() }, data)
        }
        Ok(Done::Sums { crcs }) => (DataMeta { crcs, ..DataMeta::default() }, Buf::empty()),
        Ok(Done::Extents(listing)) => {
            (DataMeta { crcs: listing.encode(), ..DataMeta::default() }, Buf::empty())
        }
        Ok(Done::Stored) => unreachable!("a read has stored something"),
        Err(error) if error.is_damage() => {
            let is_helpless = set.is_some_and(|set| cx.verify.is_last_and_damaged(set));
            let first = head.offset_bytes / BLOCK;
            cx.met_damage(head.chunk, set, first..first + head.length_bytes / BLOCK, &error);
            let status = if is_helpless { Status::Damaged } else { Status::Busy };
            return cx.out.reply(conn, &head, Kind::ReadDone, status);
        }
        Err(error) => return cx.out.reply(conn, &head, Kind::ReadDone, status_of(&error)),
    };
    cx.out.send_reply(conn, Frame::data(reply, &meta, data));
}

/// The blocks of a range of bytes, if it consists of one or more whole blocks of a chunk.
pub(super) fn whole_blocks(offset_bytes: u32, length_bytes: u32) -> Option<Range<u32>> {
    let is_valid = length_bytes > 0
        && (offset_bytes | length_bytes).is_multiple_of(BLOCK)
        && u64::from(offset_bytes) + u64::from(length_bytes) <= MAX_CHUNK_BYTES;
    is_valid.then(|| offset_bytes / BLOCK..(offset_bytes + length_bytes) / BLOCK)
}

/// The header of a primary's message about these blocks.
pub(super) fn head_for(kind: Kind, request: u64, set: &ReplicaSet, blocks: &Range<u32>) -> Head {
    let (offset_bytes, length_bytes) = (blocks.start * BLOCK, (blocks.end - blocks.start) * BLOCK);
    Head { chunk: set.chunk, epoch: set.epoch, offset_bytes, length_bytes, ..Head::new(kind, request) }
}

/// The kind of the reply to a client's request.
pub fn done_kind(kind: Kind) -> Kind {
    match kind {
        Kind::Write => Kind::WriteDone,
        Kind::Read => Kind::ReadDone,
        _ => Kind::DiscardDone,
    }
}
