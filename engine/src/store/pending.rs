//! What may be done with a *pending* clone: one that is durable by a record of the journal, and so need not wait for a
//! checkpoint (docs/internals/clones.md, "Pending forks"). It has an overlay but no map pages, and reads its other blocks
//! from its original. The checkpoint that trims the record gives it the map pages (clone.rs).
//!
//! Invariants:
//! - the journal has the record exactly if the committed checkpoint lacks the clone;
//! - no record behind that one changes a block of the original, or an extent that the clone gets from it, except
//!   through the overlay. So a replay counts no references to extents for the clone.

use super::chunks::Chunks;
use super::chunks::overlay::Held;
use super::pages::cache::PageId;
use super::read::Want;
use super::request::{Lock, Request};
use super::space::admission::Admission;
use super::write::fits_journal;
use super::{Parts, WriteVersion, bits};
use crate::ranges::overlaps;
use shards::mutant::{Mutant, on};
use wire::{BlockCrc, ChunkId, Epoch};

/// The version for the record of a clone. `None` if the clone has to wait for a checkpoint.
pub(super) fn version_of_clone(
    parts: &Parts,
    admission: &Admission,
    from: ChunkId,
    epoch: Epoch,
) -> Option<WriteVersion> {
    let original = &parts.chunks[from];
    let info = &original.info;
    // The record has no room for a tail, and a replay takes all writes up to the watermark for complete.
    let is_committed = info.is_reconciled() && info.committed >= info.complete;
    let may_be_recorded = original.born && is_committed && admission.has_plenty(0, parts.space, parts.chunks);
    may_be_recorded.then(|| WriteVersion {
        epoch: epoch.max(info.epoch),
        sequence: info.last_sequence,
        committed: info.committed,
        lease: info.largest_lease,
        is_partial: false,
    })
}

/// The map pages of its original that a request for a pending clone must have in memory before [`holds_up`] is asked.
pub(super) fn missing_pages(chunks: &mut Chunks, request: &Request) -> Vec<PageId> {
    let (id, lock) = request.lock();
    let original = match request {
        Request::Read(.., Want::Data) | Request::Sums(..) => chunks.pending.source_of(id),
        Request::Discard(..) => chunks.pending.original_of(id),
        _ => None,
    };
    let Some(original) = original else { return Vec::new() };
    bits(chunks.held(original).missing_pages(&lock.blocks)).map(|number| (original, number)).collect()
}

/// Whether a request has to wait for the checkpoint of a pending clone.
pub(super) fn holds_up(parts: &Parts, admission: &Admission, request: &Request) -> bool {
    let (chunks, (id, lock)) = (&*parts.chunks, request.lock());
    let (is_clone, is_original) = (chunks.pending.contains(id), chunks.pending.is_original(id));
    match request {
        Request::NoOp(..) | Request::Sums(..) => false,
        // The shares are not counted yet.
        Request::List(..) | Request::Share(..) => {
            let mut related_clones = request.related_clones().into_iter().flatten();
            is_clone || is_original || related_clones.any(|related| chunks.pending.contains(related.chunk))
        }
        Request::Write(_, op) if is_clone => {
            !fits_journal(op, parts.disk)
                || !admission.has_plenty(lock.blocks.len() as u64, parts.space, chunks)
        }
        Request::Read(.., want) => chunks
            .pending
            .source_of(id)
            .is_some_and(|source| *want != Want::Data || !can_read_through(chunks, id, source, &lock)),
        // Where the original has nothing, a discard only drops what the clone has written itself.
        Request::Discard(..) if is_clone => {
            let original = chunks.pending.original_of(id).expect("the clone is pending");
            chunks[original].allocated_ranges().iter().any(|blocks| overlaps(blocks, &lock.blocks))
                && !on(Mutant::DiscardOverOriginal)
        }
        Request::Clone { .. } => is_clone,
        Request::Write(..) | Request::Discard(..) | Request::Delete(..) => is_clone || is_original,
    }
}

/// Whether the blocks can be read from the original now, and those of the clone's overlay be put on top.
fn can_read_through(chunks: &Chunks, clone: ChunkId, original: ChunkId, lock: &Lock) -> bool {
    let (mut newer, original) = (chunks[clone].overlay.range(lock.blocks.clone()), &chunks[original]);
    let is_readable = |block| ![BlockCrc::GONE, super::LOST].contains(&original.crc(block));
    !original.locks.must_wait(lock)
        && newer.all(|(block, newer)| {
            matches!(newer.held, Held::Memory(_)) && newer.crc != BlockCrc::GONE && is_readable(block)
        })
}
