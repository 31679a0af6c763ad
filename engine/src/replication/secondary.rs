//! This shard as a secondary of other primaries: it stores what they forward, and adopts their epochs.
//!
//! Invariants:
//! - a write of an older epoch than the known one is refused, and so is one that no Prepare of its epoch has preceded,
//!   except the first write of a new chunk;
//! - a Prepare is answered only when its epoch is durable and nothing is in flight on the chunk, so that the tail is whole.

use super::backfill::EVERYTHING;
use super::chain::{Forward, pass_on};
use super::chunk::Chunks;
use super::context::Context;
use super::outbox::Purpose;
use super::request::writes_header;
use super::undo::SPARE_RESERVE;
use super::version::SyncState;
use super::{BLOCK, sharing, status_of};
use crate::handle::ChunkHandle;
use crate::store::{DiscardOp, StoreError, WriteOp, WriteVersion};
use shards::mutant::{Mutant, on};
use shards::{Buf, ConnId, Timestamp};
use std::collections::BTreeSet;
use std::time::Duration;
use wire::data::{CommitNote, Prepared4, first_mismatch};
use wire::{ChunkId, DataMeta, Epoch, Frame, Head, Kind, LeaseId, Prepared, Sequence, Status, encode, flags};

/// A Prepare waits this long for the metadata service. A new master is found sooner.
const SET_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Follower {
    /// Prepares that wait for the metadata service to tell the set (`Chunks::must_ask`), and since when.
    awaiting_set: Vec<(Timestamp, ConnId, Frame)>,
    /// Prepares whose epoch is durable, and which wait until nothing is in flight on the chunk.
    awaiting_quiet: Vec<(ConnId, Head)>,
    /// Chunks that a primary took for new although they are not. Its writes are refused until it sends a Prepare.
    mistaken_for_new: BTreeSet<ChunkId>,
}

impl Follower {
    pub fn len(&self) -> usize {
        self.awaiting_set.len() + self.awaiting_quiet.len()
    }

    pub fn forget(&mut self, chunk: ChunkId) {
        self.mistaken_for_new.remove(&chunk);
    }

    // ---- writes ----

    pub fn on_forward(&mut self, cx: &mut Context, chunks: &mut Chunks, conn: ConnId, frame: Frame) {
        let Frame { head, meta, payload } = frame;
        let chunk = chunks.find(head.chunk, cx.store);
        cx.store.prefetch(chunk, head.offset_bytes);
        // The jobs of erasure coding write without a lease, and must not make each other yield.
        let is_of_job =
            head.epoch.may_have_base() && DataMeta::peek(&meta).is_some_and(|(lease, _)| lease.0 == 0);
        if !head.has(flags::FILL) && !is_of_job {
            cx.pace.client_works_here(cx.io.now());
        }
        let meta = match DataMeta::decode(&meta) {
            Ok(meta) => meta,
            Err(why) => {
                tracing::warn!(%why, "malformed forward");
                return cx.out.reply(conn, &head, Kind::Stored, Status::BadRequest);
            }
        };
        if let Err(status) = self.admit(cx, chunks, chunk, &head) {
            return cx.out.reply(conn, &head, Kind::Stored, status);
        }
        if head.kind == Kind::Share {
            return sharing::on_offer(cx, conn, head, &meta);
        }
        if head.kind == Kind::NoOp {
            let is_partial = head.has(flags::PARTIAL);
            let version = WriteVersion {
                epoch: head.epoch,
                sequence: meta.sequence,
                is_partial,
                ..WriteVersion::default()
            };
            let ticket = cx.out.ticket(Purpose::Forwarded { conn, head, began: cx.io.now() });
            return cx.store.write_no_op(cx.io, ticket, head.chunk, version);
        }
        if let Some(grant) = &meta.grant {
            chunks.adopt(cx, head.chunk, head.epoch, grant);
        }
        if head.has(flags::EXPECT_EMPTY) {
            comparison_begins(chunks, head.chunk);
        }
        if head.has(flags::CHAIN) && payload.is_empty() {
            cx.store.announce(head.chunk, meta.sequence);
            if let Some(whole) = cx.chains.announced(conn, head, meta, cx.io.now()) {
                store_chained(cx, chunks, whole);
            }
        } else if head.kind == Kind::Forward && first_mismatch(&payload, &meta.crcs).is_some() {
            cx.out.reply(conn, &head, Kind::Stored, Status::Checksum);
        } else {
            store(cx, chunks, chunk, Forward { conn, head, meta, payload });
        }
    }

    fn admit(
        &mut self,
        cx: &Context,
        chunks: &Chunks,
        chunk: ChunkHandle,
        head: &Head,
    ) -> Result<(), Status> {
        let known = chunks.epoch(chunk, cx.store);
        if head.epoch < known && !on(Mutant::SkipEpochCheck) {
            return Err(Status::OldEpoch);
        }
        if chunks.must_ask_to_follow(chunk, cx.rules.me, cx.store) {
            return Err(Status::UnknownChunk); // The primary sends a Prepare, which waits for the answer.
        }
        let expects_empty = head.has(flags::EXPECT_EMPTY);
        if expects_empty && (cx.store.chunk(head.chunk).is_some() || chunks.get(head.chunk).is_some()) {
            self.mistaken_for_new.insert(head.chunk);
        }
        // The primary's next writes would reuse sequences of acknowledged ones.
        if self.mistaken_for_new.contains(&head.chunk) {
            return Err(Status::NotEmpty);
        }
        let is_prepared = head.epoch <= known && known != Epoch(0);
        if expects_empty || is_prepared { Ok(()) } else { Err(Status::UnknownChunk) }
    }

    // ---- Prepare ----

    #[cold]
    pub fn on_prepare(&mut self, cx: &mut Context, chunks: &mut Chunks, conn: ConnId, frame: Frame) {
        let (head, chunk) = (frame.head, frame.head.chunk);
        let Ok(DataMeta { grant: Some(grant), .. }) = DataMeta::decode(&frame.meta) else {
            return cx.out.reply(conn, &head, Kind::Prepared, Status::BadRequest);
        };
        if head.epoch < chunks.epoch(chunk, cx.store) {
            return cx.out.reply(conn, &head, Kind::Prepared, Status::OldEpoch);
        }
        if chunks.must_ask_to_follow(chunk.into(), cx.rules.me, cx.store) {
            cx.out.ask_set(chunk);
            return self.awaiting_set.push((cx.io.now(), conn, frame));
        }
        // The primary sends announced writes again, under new request ids: a late payload of an old one would overwrite
        // newer bytes.
        cx.chains.forget(chunk);
        chunks.adopt(cx, chunk, head.epoch, &grant);
        self.mistaken_for_new.remove(&chunk);
        chunks.advance_sync_state(chunk, SyncState::Unchecked);
        comparison_begins(chunks, chunk);
        // If this server never had the chunk, it is created empty to record the epoch.
        let ticket = cx.out.ticket(Purpose::Prepare { conn, head });
        cx.store.set_epoch(cx.io, ticket, chunk, head.epoch);
    }

    pub fn epoch_recorded(&mut self, conn: ConnId, head: Head) {
        self.awaiting_quiet.push((conn, head));
    }

    /// The metadata service has told the sets of the chunks `asked` for, except those that are `gone`.
    pub fn sets_told(&mut self, cx: &mut Context, chunks: &mut Chunks, asked: &[ChunkId], gone: &[ChunkId]) {
        let told = self.awaiting_set.extract_if(.., |(_, _, frame)| asked.contains(&frame.head.chunk));
        for (_, conn, frame) in told.collect::<Vec<_>>() {
            let Head { chunk, epoch, .. } = frame.head;
            // If the set that was told is older than the primary's, this asks again; if it is newer, it refuses.
            let is_left_out = epoch == chunks.epoch(chunk, cx.store)
                && chunks.must_ask_to_follow(chunk.into(), cx.rules.me, cx.store);
            match gone.contains(&chunk) || is_left_out {
                true => cx.out.reply(conn, &frame.head, Kind::Prepared, Status::OldEpoch),
                false => self.on_prepare(cx, chunks, conn, frame),
            }
        }
    }

    /// Without an answer of the metadata service the set must do without this replica: all its requests wait.
    pub fn on_tick(&mut self, cx: &mut Context, now: Timestamp) {
        for (_, conn, frame) in
            self.awaiting_set.extract_if(.., |(since, ..)| now.since(*since) >= SET_TIMEOUT)
        {
            cx.out.reply(conn, &frame.head, Kind::Prepared, Status::Busy);
        }
    }

    /// Answers the Prepares whose chunks have fallen quiet.
    pub fn answer_prepares(&mut self, cx: &mut Context, chunks: &Chunks) {
        let store = &*cx.store;
        for (conn, head) in self.awaiting_quiet.extract_if(.., |(_, head)| store.is_quiet(head.chunk)) {
            if chunks.epoch(head.chunk, store) != head.epoch {
                cx.out.reply(conn, &head, Kind::Prepared, Status::OldEpoch);
                continue;
            }
            let state = store.chunk(head.chunk).map_or_else(Prepared::default, |info| Prepared {
                damaged: cx.verify.is_damaged(head.chunk),
                last_sequence: info.last_sequence,
                committed: info.committed,
                tail: info.tail.to_vec(),
                torn: info.is_torn(),
            });
            let mut reply = head.reply(Kind::Prepared, Status::Ok);
            reply.flags |= head.flags & flags::HOLDINGS;
            let meta = match head.has(flags::HOLDINGS) {
                true => encode!(&Prepared4 { state, holdings: store.holdings(head.chunk) }),
                false => encode!(&state),
            };
            cx.out.send_reply(conn, Frame::new(reply, &meta, Buf::empty()));
        }
    }
}

fn comparison_begins(chunks: &mut Chunks, chunk: ChunkId) {
    if let Some(secondary) = chunks.secondary_mut(chunk) {
        secondary.vouching.comparison_begins();
    }
}

/// A message has come that only an active primary sends, so this replica has passed its comparison.
#[inline]
fn primary_is_active(chunks: &mut Chunks, chunk: ChunkHandle, epoch: Epoch, committed: Sequence) {
    if let Some(secondary) = chunks.secondary_mut(chunk).filter(|secondary| secondary.set.epoch == epoch) {
        secondary.sync_state.advance(SyncState::Current);
        secondary.vouching.watermark_came(committed);
    }
}

/// A note that is late or malformed is dropped: it has no answer, and the next write carries the watermark too.
pub(super) fn on_commit_notes(cx: &mut Context, chunks: &mut Chunks, Frame { head, meta, .. }: &Frame) {
    let mut apply = |CommitNote { chunk, epoch, committed }| {
        let chunk = chunks.find(chunk, cx.store);
        if epoch == chunks.epoch(chunk, cx.store) {
            cx.store.note_committed(chunk, committed);
            primary_is_active(chunks, chunk, epoch, committed);
        }
    };
    if head.kind == Kind::CommitNotes {
        CommitNote::decode_all(meta).into_iter().flatten().for_each(apply);
    } else if let Ok(DataMeta { committed, .. }) = DataMeta::decode(meta) {
        apply(CommitNote { chunk: head.chunk, epoch: head.epoch, committed });
    }
}

/// Stores a write whose announcement and payload have both come.
pub(super) fn store_chained(cx: &mut Context, chunks: &mut Chunks, write: Forward) {
    let Forward { conn, head, .. } = write;
    if head.epoch != chunks.epoch(head.chunk, cx.store) && !on(Mutant::TakeLatePasses) {
        cx.out.reply(conn, &head, Kind::Stored, Status::OldEpoch);
    } else if first_mismatch(&write.payload, &write.meta.crcs).is_some() {
        // The primary has it undamaged, and will send it again.
        tracing::warn!(chunk = head.chunk.0, "payload damaged on its way along a chain");
    } else {
        store(cx, chunks, head.chunk.into(), write);
    }
}

/// Stores a write from the primary, and passes it on if it came along a chain.
#[inline]
fn store(cx: &mut Context, chunks: &mut Chunks, handle: ChunkHandle, write: Forward) {
    if write.head.has(flags::CHAIN) {
        pass_on(cx.out, cx.rules.me, &write);
    }
    let Forward { conn, head, meta, payload } = write;
    let Head { chunk, epoch, offset_bytes, .. } = head;
    let DataMeta { sequence, committed, lease, .. } = meta;
    let version = WriteVersion { epoch, sequence, committed, lease, is_partial: head.has(flags::PARTIAL) };
    let length_bytes = if head.kind == Kind::Forward { payload.len() as u32 } else { head.length_bytes };
    let blocks = offset_bytes / BLOCK..offset_bytes.saturating_add(length_bytes).div_ceil(BLOCK);
    cx.note_write(chunk, epoch, &blocks);
    let (is_of_client, is_backfill) = (lease != LeaseId::default(), head.has(flags::FILL));
    if is_of_client {
        primary_is_active(chunks, handle, epoch, committed);
    }
    let ticket = cx.out.ticket(Purpose::Forwarded { conn, head, began: cx.io.now() });
    if head.kind == Kind::Forward {
        if is_of_client {
            cx.stats.replica_write_bytes += u64::from(length_bytes);
        }
        // A backfill must replace an unreadable map page, or it would never end.
        let is_thaw = head.epoch.may_have_base() && !head.has(flags::PARTIAL);
        let is_copy = !is_of_client && !is_backfill && !is_thaw;
        let (is_owed, is_last) = (is_copy && !head.has(SPARE_RESERVE) || writes_header(&head), is_backfill);
        let op = WriteOp { chunk: handle, version, offset_bytes, payload, crcs: meta.crcs, is_owed, is_last };
        return cx.store.write(cx.io, ticket, op);
    }
    let is_valid = !blocks.is_empty() && blocks.end <= EVERYTHING.end;
    if is_backfill && is_valid && cx.verify.is_damaged(chunk) && cx.store.chunk(chunk).is_some() {
        // The discard of a part of an unreadable map page fails. A rescuing read replaces such a page first.
        let rescue = cx.out.ticket(Purpose::Preliminary);
        cx.store.copy(cx.io, rescue, chunk, blocks.start..blocks.start + 1, true);
    }
    cx.store.discard(cx.io, ticket, DiscardOp { chunk, version, offset_bytes, length_bytes });
}

/// The store has finished a write from the primary.
pub(super) fn stored(
    cx: &mut Context,
    chunks: &Chunks,
    conn: ConnId,
    head: Head,
    began: Timestamp,
    error: Option<StoreError>,
) {
    let now = cx.io.now();
    cx.latency.io_took(began, now);
    if let Some(error) = error.as_ref().filter(|error| error.is_damage()) {
        cx.report_damaged(head.chunk, chunks.set(head.chunk), error);
    }
    let status = error.as_ref().map_or(Status::Ok, status_of);
    cx.traces.note(&head, status, began, Some((began, &[(cx.rules.me, now.since(began))])), cx.io);
    let mut reply = head.reply(Kind::Stored, status);
    if head.has(flags::FILL) {
        cx.tell_pace(&mut reply, began);
    }
    if cx.store.is_throttling(now) {
        reply.flags |= flags::THROTTLES;
    }
    cx.out.send_reply(conn, Frame::bare(reply));
}
