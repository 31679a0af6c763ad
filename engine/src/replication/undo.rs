//! Undoes writes for which a member has no space (docs/internals/failures.md, "A replica is full").
//!
//! A member in sync has every acknowledged write. So where it refuses a copy of the reconciliation, its own contents will
//! do for all replicas. They need no space anywhere: a hole becomes a discard, and old data overwrites the extent that the
//! write has taken.
//!
//! Invariants:
//! - a member is excused from a copy only for the blocks in which it has the same bytes;
//! - the local replica takes contents only from a member that has no torn write, and only for an [`Excuse`];
//! - in one activation it takes data for a block at most once, so the reconciliation ends.

use super::BLOCK;
use super::context::Context;
use super::flights::{Cargo, CopyReason, Flight, Flights, Peers};
use super::outbox::PrimaryStep;
use super::set::ReplicaSet;
use crate::ranges::{merged, overlaps};
use crate::store::{DiscardOp, EXTENT_BLOCKS, WriteOp, WriteVersion};
use shards::{Buf, Timestamp};
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;
use wire::data::first_mismatch;
use wire::{BlockCrc, BlockCrcs, DataMeta, Frame, Sequence, Status};

/// On a Forward of the reconciliation: refuse it rather than use the reserve. Release 0.9 ignores that.
pub(super) const SPARE_RESERVE: u16 = wire::flags::DEEP;

/// Between activations that fail again and again for lack of space.
const RETRY_EVERY: Duration = Duration::from_secs(1);

/// Why an activation may undo writes. Without one the newest contents win, in case a disk has lost what it had confirmed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Excuse {
    /// A client's write was refused, and every member has stayed connected since, so none has lost anything. The copies
    /// leave the reserves alone.
    WriteRefused,
    /// A member's reserve is used up, and the metadata service has answered that it stays in the set.
    MemberNeeded,
}

/// What a primary remembers of members that had no space.
#[derive(Default)]
pub(super) struct Shortage {
    /// The activation under way is one for [`Excuse::WriteRefused`].
    pub follows_refusal: bool,
    /// When an activation last failed for lack of space, and whether it did so despite [`Excuse::MemberNeeded`].
    failed: Option<(Timestamp, bool)>,
    /// The metadata service has answered a complaint about that with the same set.
    is_set_kept: bool,
    /// Blocks whose overwrite needs space on a member, although it needs none here.
    undone: Vec<Range<u32>>,
}

impl Shortage {
    pub fn activation_failed(&mut self, is_suspecting: bool, now: Timestamp) {
        self.failed = Some((now, self.excuse(is_suspecting) == Some(Excuse::MemberNeeded)));
    }

    pub fn note_kept_set(&mut self) {
        self.is_set_kept = self.failed.is_some();
    }

    pub fn has_failed_within(&self, time: Duration, now: Timestamp) -> bool {
        self.failed.is_some_and(|(at, _)| now.since(at) < time)
    }

    /// The first activation after a complaint follows at once, because it may undo the write.
    pub fn delays_activation(&self, now: Timestamp) -> bool {
        self.failed.is_some_and(|(at, was_excused)| was_excused && now.since(at) < RETRY_EVERY)
    }

    pub fn excuse(&self, is_suspecting: bool) -> Option<Excuse> {
        match self.follows_refusal {
            true => Some(Excuse::WriteRefused),
            false => (self.is_set_kept && !is_suspecting).then_some(Excuse::MemberNeeded),
        }
    }

    pub fn reconciled(&mut self, undo: &Undo) {
        let undone = merged([&self.undone[..], &undo.overwritten].concat());
        *self = Shortage { undone, ..Shortage::default() };
    }

    pub fn was_undone(&self, blocks: &Range<u32>) -> bool {
        self.undone.iter().any(|undone| overlaps(undone, blocks))
    }
}

/// The contents of a range on one replica.
struct Contents {
    blocks: Range<u32>,
    data: Buf,
    crcs: BlockCrcs,
}

impl Contents {
    fn part(&self, blocks: Range<u32>) -> Contents {
        let (start, end) =
            ((blocks.start - self.blocks.start) as usize, (blocks.end - self.blocks.start) as usize);
        let data = self.data.slice(start * BLOCK as usize..end * BLOCK as usize);
        Contents { blocks, data, crcs: self.crcs[start..end].into() }
    }

    fn block(&self, nth: usize) -> (BlockCrc, &[u8]) {
        (self.crcs[nth], &self.data[nth * BLOCK as usize..][..BLOCK as usize])
    }
}

/// How a member's block differs from the local one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Difference {
    None,
    HoleHere,
    HoleThere,
    /// Both have data. The member may share this extent of the chunk with a clone, and not the next.
    Data {
        extent: u32,
    },
    /// One of the two can't read it.
    Unknown,
}

fn difference(block: u32, own: (BlockCrc, &[u8]), theirs: (BlockCrc, &[u8])) -> Difference {
    match (own.0, theirs.0) {
        _ if own == theirs => Difference::None,
        (BlockCrc::GONE, _) | (_, BlockCrc::GONE) => Difference::Unknown,
        (BlockCrc::HOLE, _) => Difference::HoleHere,
        (_, BlockCrc::HOLE) => Difference::HoleThere,
        _ => Difference::Data { extent: block / EXTENT_BLOCKS },
    }
}

/// The part of one reconciliation that deals with refused copies.
#[derive(Default)]
pub(super) struct Undo {
    excuse: Option<Excuse>,
    /// The members that have every acknowledged write, and no torn one.
    donors: Peers,
    /// The copies in flight, by their sequences.
    sent: Vec<(u64, Contents)>,
    /// A member's contents for the local replica. The last are next.
    to_take: Vec<Contents>,
    /// Where a member's data has replaced the local data.
    overwritten: Vec<Range<u32>>,
}

impl Undo {
    pub fn new(excuse: Option<Excuse>, donors: Peers) -> Undo {
        Undo { excuse, donors, ..Undo::default() }
    }

    /// Keeps a copy for as long as a member may refuse it. Returns the flags to send it with.
    pub fn copy_is_sent(
        &mut self,
        flights: &mut Flights,
        sequence: u64,
        data: &Buf,
        crcs: &BlockCrcs,
    ) -> u16 {
        self.sent.retain(|(sequence, _)| flights.contains(*sequence));
        let blocks = flights.get_mut(sequence).blocks.clone();
        self.sent.push((sequence, Contents { blocks, data: data.clone(), crcs: crcs.clone() }));
        if self.excuse == Some(Excuse::WriteRefused) { SPARE_RESERVE } else { 0 }
    }

    /// Compares the copy `sequence` with the fetched contents of the member that has refused it. Returns the ranges to
    /// copy again, or why the member's replica can't be made equal.
    pub fn compare(
        &mut self,
        sequence: u64,
        from: SocketAddr,
        answer: Frame,
    ) -> Result<Vec<Range<u32>>, Status> {
        let (_, own) = self.sent.iter().find(|(of, _)| *of == sequence).ok_or(Status::BadRequest)?;
        if answer.head.status != Status::Ok {
            return Err(answer.head.status);
        }
        let crcs = DataMeta::decode(&answer.meta).map_err(|_| Status::BadRequest)?.crcs;
        if crcs.len() != own.crcs.len() || first_mismatch(&answer.payload, &crcs).is_some() {
            return Err(Status::Checksum);
        }
        let theirs = Contents { blocks: own.blocks.clone(), data: answer.payload, crcs };
        let compared = |(nth, block)| difference(block, own.block(nth), theirs.block(nth));
        let differences: Vec<Difference> = own.blocks.clone().enumerate().map(compared).collect();
        let may_take = self.excuse.is_some() && self.donors.contains(&from);
        let (mut again, mut end) = (Vec::new(), own.blocks.start);
        for run in differences.chunk_by(|a, b| a == b) {
            let blocks = end..end + run.len() as u32;
            end = blocks.end;
            match run[0] {
                Difference::None => {}
                Difference::HoleHere => again.push(blocks),
                // The member may have space for this part alone.
                Difference::Data { .. } if blocks != own.blocks => again.push(blocks),
                // Another member has refused the same copy, and may have the same contents.
                Difference::Data { .. }
                    if self.to_take.iter().any(|next| overlaps(&next.blocks, &blocks)) =>
                {
                    again.push(blocks)
                }
                Difference::HoleThere if may_take => self.to_take.push(theirs.part(blocks)),
                Difference::Data { .. }
                    if may_take && !self.overwritten.iter().any(|o| overlaps(o, &blocks)) =>
                {
                    self.overwritten.push(blocks.clone());
                    self.to_take.push(theirs.part(blocks));
                }
                Difference::HoleThere | Difference::Data { .. } | Difference::Unknown => {
                    return Err(Status::NoSpace);
                }
            }
        }
        Ok(again)
    }

    /// Starts to store the next contents of a member locally. Returns their blocks, which the others must get afterwards.
    pub fn take_next(
        &mut self,
        cx: &mut Context,
        set: &ReplicaSet,
        flights: &mut Flights,
    ) -> Option<Range<u32>> {
        let Contents { blocks, data, crcs } = self.to_take.pop_if(|next| !flights.overlap(&next.blocks))?;
        let ReplicaSet { chunk, epoch, .. } = *set;
        let sequence = flights.start(Flight {
            forward: cx.out.next_forward(),
            blocks: blocks.clone(),
            cargo: Cargo::Copy { to: Peers::new(), reason: CopyReason::Reconcile },
            awaits_store: true,
            waiting: Peers::new(),
            failed: None,
        });
        cx.note_write(chunk, epoch, &blocks);
        let ticket = flights.ticket(cx.out, chunk, PrimaryStep::Store { sequence });
        let version =
            WriteVersion { epoch, sequence: Sequence(sequence), is_partial: true, ..WriteVersion::default() };
        let (offset_bytes, length_bytes) = (blocks.start * BLOCK, blocks.len() as u32 * BLOCK);
        if crcs[0] == BlockCrc::HOLE {
            cx.store.discard(cx.io, ticket, DiscardOp { chunk, version, offset_bytes, length_bytes });
        } else {
            let (chunk, payload) = (set.handle, data);
            let op = WriteOp { chunk, version, offset_bytes, payload, crcs, is_owed: true, is_last: false };
            cx.store.write(cx.io, ticket, op);
        }
        Some(blocks)
    }
}
