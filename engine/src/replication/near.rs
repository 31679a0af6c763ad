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

use super::chunk::{Chunk, Secondary};
use super::context::Context;
use super::outbox::{Outbox, Purpose};
use super::request::{ClientRequest, answer_read, done_kind, whole_blocks};
use crate::ranges::overlaps;
use crate::store::{Done, StoreError};
use shards::ConnId;
use shards::mutant::{Mutant, on};
use wire::{BlockCrc, Head, Kind, Sequence, Status, TailEntry, flags};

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

impl Vouching {
    pub fn comparison_begins(&mut self) {
        *self = Vouching::Comparing;
    }

    /// A watermark has come in a message that only an active primary sends.
    pub fn watermark_came(&mut self, watermark: Sequence) {
        if *self == Vouching::Comparing && watermark > Sequence(0) {
            *self = Vouching::Vouched;
        }
    }
}

/// Refuses the marked requests among those that a new epoch would take over. Their client would not learn of the epoch,
/// and would go on reading from a secondary that has left the set.
pub(super) fn refuse_marked(mut carried: Vec<ClientRequest>, out: &mut Outbox) -> Vec<ClientRequest> {
    let is_marked =
        |request: &mut ClientRequest| request.head.has(flags::NEAR) && !on(Mutant::AckAcrossEpochs);
    carried.extract_if(.., is_marked).for_each(|request| request.answer(out, Status::OldEpoch));
    carried
}

/// A client's request for a chunk that is led elsewhere. `watermark`: as the primary has told the client.
pub(super) fn on_client(
    cx: &mut Context,
    secondary: &Secondary,
    conn: ConnId,
    head: Head,
    watermark: Sequence,
) {
    let is_marked_read =
        head.kind == Kind::Read && head.flags & (flags::NEAR | flags::NO_DATA) == flags::NEAR;
    if !is_marked_read || watermark == Sequence(0) || !may_answer(cx, secondary, &head, watermark) {
        return cx.out.reply(conn, &head, done_kind(head.kind), Status::NotPrimary);
    }
    let chunk = secondary.set.handle;
    let ticket = cx.out.ticket(Purpose::SecondaryRead { chunk, conn, head, watermark, began: cx.io.now() });
    cx.store.read(cx.io, ticket, chunk, head.offset_bytes, head.length_bytes);
}

/// The store runs a read after the overlapping writes that came before it, and those enter the tail only when they end.
/// So the conditions are checked again.
pub(super) fn read_done(
    cx: &mut Context,
    record: Option<&Chunk>,
    conn: ConnId,
    head: Head,
    watermark: Sequence,
    result: Result<Done, StoreError>,
) {
    let is_current =
        matches!(record, Some(Chunk::Secondary(secondary)) if may_answer(cx, secondary, &head, watermark));
    // Only the primary knows whether a hole stands for a block of a base.
    let may_hide_base = head.epoch.may_have_base()
        && matches!(&result, Ok(Done::Read { crcs, .. }) if crcs.contains(&BlockCrc::HOLE))
        && !on(Mutant::SecondaryReturnsHoles);
    match result.is_ok() && !is_current || may_hide_base {
        true => cx.out.reply(conn, &head, Kind::ReadDone, Status::NotPrimary),
        false => answer_read(cx, record.map(Chunk::set), conn, head, Sequence(0), result),
    }
}

fn may_answer(cx: &Context, secondary: &Secondary, head: &Head, watermark: Sequence) -> bool {
    let asked = cx.store.chunk(secondary.set.handle).zip(whole_blocks(head.offset_bytes, head.length_bytes));
    asked.is_some_and(|(stored, blocks)| {
        let is_current = secondary.vouching == Vouching::Vouched && stored.last_sequence >= watermark;
        let is_uncommitted = |write: &TailEntry| {
            write.sequence > watermark.max(stored.committed) && overlaps(&blocks, &write.blocks())
        };
        secondary.set.epoch == head.epoch
            && secondary.set.has_in_sync(cx.rules.me)
            && (is_current || on(Mutant::TrustAnySecondary))
            && !stored.is_torn()
            && !cx.verify.is_damaged(head.chunk)
            && (!stored.tail.iter().any(is_uncommitted) || on(Mutant::DirtySecondaryReads))
    })
}
