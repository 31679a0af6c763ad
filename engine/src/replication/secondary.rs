//! A chunk server as secondary: stores what the primary forwards, and adopts epochs.

use super::backfill::EVERYTHING;
use super::primary::BLOCK;
use super::version::Standing;
use super::{Action, Known, Purpose, Replication};
use crate::store::{DiscardOp, Stamp, Store, WriteOp};
use shards::sabotage::{Sabotage, on};
use shards::{Buf, ConnId, Io, Timestamp};
use std::time::Duration;
use wire::cs_api::CsRequest;
use wire::data::{Prepared4, first_mismatch};
use wire::{ChunkId, DataMeta, Epoch, Frame, Head, Kind, LeaseId, Prepared, Status, encode, flags};

/// A Prepare waits this long for the metadata service. A new master is found sooner.
const UNSURE_FOR: Duration = Duration::from_secs(5);

impl Replication {
    pub(super) fn on_forward(&mut self, conn: ConnId, frame: Frame, store: &mut Store, io: &mut dyn Io) {
        let head = frame.head;
        if !head.has(flags::FILL) {
            self.pace.client_works_here(io.now());
        }
        let meta = match DataMeta::decode(&frame.meta) {
            Ok(meta) => meta,
            Err(why) => {
                tracing::warn!(%why, "malformed forward");
                return self.reply(conn, &head, Kind::Stored, Status::BadRequest);
            }
        };
        if let Err(status) = self.accepts_forward(&head, store) {
            if status == Status::NotEmpty {
                self.mistaken_for_new.insert(head.chunk);
            }
            return self.reply(conn, &head, Kind::Stored, status);
        }
        if head.kind == Kind::Stamp {
            let stamp = Stamp {
                epoch: head.epoch,
                sequence: meta.sequence,
                is_partial: head.has(flags::PARTIAL),
                ..Stamp::default()
            };
            let ticket = self.ticket(Purpose::Forwarded { conn, head, began: io.now() });
            return store.stamp(io, ticket, head.chunk, stamp);
        }
        if let Some(grant) = &meta.grant {
            self.adopt(head.chunk, head.epoch, grant, store, io);
        }
        if head.has(flags::EXPECT_EMPTY) {
            self.comparison_begins(head.chunk);
        }
        if head.has(flags::CHAIN) && frame.payload.is_empty() {
            return self.on_announced(conn, head, meta, store, io);
        }
        if head.kind == Kind::Forward && first_mismatch(&frame.payload, &meta.crcs).is_some() {
            return self.reply(conn, &head, Kind::Stored, Status::Checksum);
        }
        self.store_forward(conn, head, meta, frame.payload, store, io);
    }

    /// Stores a write from the primary, and passes it on if it came along a chain.
    pub(super) fn store_forward(
        &mut self,
        conn: ConnId,
        head: Head,
        meta: DataMeta,
        payload: Buf,
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        if head.has(flags::CHAIN) {
            self.pass_on(&head, &meta, &payload);
        }
        let stamp = Stamp {
            epoch: head.epoch,
            sequence: meta.sequence,
            committed: meta.committed,
            lease: meta.lease,
            is_partial: head.has(flags::PARTIAL),
        };
        let length = if head.kind == Kind::Forward { payload.len() as u32 } else { head.length_bytes };
        let blocks = head.offset_bytes / BLOCK..head.offset_bytes.saturating_add(length).div_ceil(BLOCK);
        self.note_write(head.chunk, head.epoch, &blocks);
        let is_of_client = meta.lease != LeaseId::default();
        if is_of_client {
            self.advance_standing(head.chunk, Standing::Current);
            self.watermark_came(&head, meta.committed);
        }
        let ticket = self.ticket(Purpose::Forwarded { conn, head, began: io.now() });
        if head.kind == Kind::ForwardDiscard {
            let is_valid = !blocks.is_empty() && blocks.end <= EVERYTHING.end;
            if head.has(flags::FILL)
                && is_valid
                && self.damaged.contains(head.chunk)
                && store.chunk(head.chunk).is_some()
            {
                // The discard of a part of an unreadable map page fails. A rescuing read replaces such a page first.
                let rescue = self.ticket(Purpose::DropUnreadablePage);
                store.copy(io, rescue, head.chunk, blocks.start..blocks.start + 1, true);
            }
            let op = DiscardOp {
                chunk: head.chunk,
                stamp,
                offset_bytes: head.offset_bytes,
                length_bytes: head.length_bytes,
            };
            return store.discard(io, ticket, op);
        }
        let op = WriteOp {
            chunk: head.chunk,
            stamp,
            offset_bytes: head.offset_bytes,
            payload,
            crcs: meta.crcs,
            is_owed: !is_of_client && !head.has(flags::FILL),
            // A backfill must replace an unreadable map page, or it would never end.
            is_last: head.has(flags::FILL),
        };
        store.write(io, ticket, op);
    }

    /// Like [`Self::must_ask`]. A set without this server does not count: another Delete may follow it. The answer to
    /// the next question comes after that.
    fn must_ask_to_follow(&self, chunk: ChunkId, store: &Store) -> bool {
        let is_named = |k: &Known| k.told && k.grant.replicas.iter().any(|r| r.cs == self.me);
        store.may_have_been_deleted(chunk) && !self.chunks.get(&chunk).is_some_and(is_named)
    }

    fn accepts_forward(&self, head: &Head, store: &Store) -> Result<(), Status> {
        let known = self.epoch_of(head.chunk, store);
        if head.epoch < known && !on(Sabotage::SkipEpochCheck) {
            return Err(Status::OldEpoch);
        }
        if self.must_ask_to_follow(head.chunk, store) {
            return Err(Status::UnknownChunk); // The primary sends a Prepare, which waits for the answer.
        }
        let held = store.chunk(head.chunk).is_some() || self.chunks.contains_key(&head.chunk);
        match (held, head.has(flags::EXPECT_EMPTY)) {
            (true, true) => Err(Status::NotEmpty),
            // The primary's next writes would reuse sequences of acknowledged ones.
            _ if self.mistaken_for_new.contains(&head.chunk) => Err(Status::NotEmpty),
            (false, true) => Ok(()),
            // Any other write must be preceded by a Prepare of its epoch.
            _ if head.epoch > known || known == Epoch(0) => Err(Status::UnknownChunk),
            _ => Ok(()),
        }
    }

    pub(super) fn on_prepare(&mut self, conn: ConnId, frame: Frame, store: &mut Store, io: &mut dyn Io) {
        let head = frame.head;
        let known = self.epoch_of(head.chunk, store);
        let meta = DataMeta::decode(&frame.meta);
        let Ok(DataMeta { grant: Some(grant), .. }) = meta else {
            return self.reply(conn, &head, Kind::Prepared, Status::BadRequest);
        };
        if head.epoch < known {
            return self.reply(conn, &head, Kind::Prepared, Status::OldEpoch);
        }
        if self.must_ask_to_follow(head.chunk, store) {
            self.actions.push(Action::ToMds(CsRequest::AskSet { chunk: head.chunk }));
            return self.unsure.push((io.now(), conn, frame));
        }
        // The primary sends announced writes again, under new request ids: a late payload of an old one would overwrite
        // newer bytes.
        self.chains.forget(head.chunk);
        // If this server never had the chunk, it is created empty to record the epoch.
        self.adopt(head.chunk, head.epoch, &grant, store, io);
        self.mistaken_for_new.remove(&head.chunk);
        self.advance_standing(head.chunk, Standing::Unchecked);
        self.comparison_begins(head.chunk);
        let ticket = self.ticket(Purpose::Prepare { conn, head });
        store.set_epoch(io, ticket, head.chunk, head.epoch);
    }

    /// The metadata service has told the sets of the chunks `asked` for, except those that are `gone`.
    pub(super) fn go_on_preparing(
        &mut self,
        asked: &[ChunkId],
        gone: &[ChunkId],
        store: &mut Store,
        io: &mut dyn Io,
    ) {
        let told = self.unsure.extract_if(.., |(_, _, frame)| asked.contains(&frame.head.chunk));
        for (_, conn, frame) in told.collect::<Vec<_>>() {
            let Head { chunk, epoch, .. } = frame.head;
            // If the set that was told is older than the primary's, this asks again; if it is newer, it refuses.
            let is_left_out = epoch == self.epoch_of(chunk, store) && self.must_ask_to_follow(chunk, store);
            match gone.contains(&chunk) || is_left_out {
                true => self.reply(conn, &frame.head, Kind::Prepared, Status::OldEpoch),
                false => self.on_prepare(conn, frame, store, io),
            }
        }
    }

    /// Without an answer of the metadata service the set must do without us: all its requests wait.
    pub(super) fn refuse_unsure(&mut self, now: Timestamp) {
        let late = self.unsure.extract_if(.., |(since, ..)| now.since(*since) >= UNSURE_FOR);
        for (_, conn, frame) in late.collect::<Vec<_>>() {
            self.reply(conn, &frame.head, Kind::Prepared, Status::Busy);
        }
    }

    /// Answers Prepares whose chunks have fallen quiet: only then is the tail complete.
    pub(super) fn answer_prepares(&mut self, store: &Store) {
        let waiting = std::mem::take(&mut self.prepared);
        for (conn, head) in waiting {
            if !store.is_quiet(head.chunk) {
                self.prepared.push((conn, head));
            } else if self.epoch_of(head.chunk, store) != head.epoch {
                self.reply(conn, &head, Kind::Prepared, Status::OldEpoch);
            } else {
                let state = store.chunk(head.chunk).map_or_else(Prepared::default, |info| Prepared {
                    damaged: self.damaged.contains(head.chunk),
                    last_sequence: info.last_sequence,
                    committed: info.committed,
                    tail: info.tail.clone(),
                    torn: info.is_torn(),
                });
                let mut reply = head.reply(Kind::Prepared, Status::Ok);
                reply.flags |= head.flags & flags::HOLDINGS;
                let meta = match head.has(flags::HOLDINGS) {
                    true => encode!(&Prepared4 { state, holdings: store.holdings(head.chunk) }),
                    false => encode!(&state),
                };
                self.actions.push(Action::Reply(conn, Frame::new(reply, &meta, Buf::empty())));
            }
        }
    }
}
