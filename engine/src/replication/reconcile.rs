//! The second phase of an activation (docs/internals/replication.md): the primary sends its contents of all tails again,
//! and clears what learners must not hold. Client requests wait meanwhile.
//!
//! Invariant: no copy of this phase carries a watermark. It would end the tail of a replica whose disk has lost what it
//! had confirmed, before that replica has all pieces.

use super::backfill::Backfill;
use super::context::Context;
use super::copy::{self, COPIES_AT_ONCE};
use super::flights::{CopyReason, Flights, Peers};
use super::set::ReplicaSet;
use super::undo::Undo;
use crate::ranges::{COPY_BLOCKS, pieces, split_held};
use shards::mutant::{Mutant, on};
use std::ops::Range;

/// What is left to send. The last range of a list is next.
#[derive(Default)]
pub(super) struct Reconciliation {
    /// For all members.
    to_copy: Vec<Range<u32>>,
    /// Holes here, where these peers may hold data.
    to_clear: Vec<(Range<u32>, Peers)>,
    pub undo: Undo,
}

impl Reconciliation {
    /// `allocated`: what the local replica holds.
    pub fn new(
        peers: &Peers,
        backfill: &Backfill,
        tails: &[Range<u32>],
        allocated: &[Range<u32>],
        undo: Undo,
    ) -> Reconciliation {
        // The backfill sends the tails to a learner.
        if peers.iter().all(|peer| backfill.has_learner(*peer)) || on(Mutant::ForgetReconciliation) {
            return Reconciliation::default();
        }
        let (held, holes) = split_held(tails, allocated);
        let to_clear = holes.into_iter().map(|blocks| (blocks, peers.clone())).collect();
        Reconciliation { to_copy: pieces(held, COPY_BLOCKS), to_clear, undo }
    }

    pub fn copy(&mut self, blocks: Range<u32>) {
        self.to_copy.push(blocks);
    }

    pub fn clear(&mut self, blocks: Range<u32>, on: Peers) {
        self.to_clear.push((blocks, on));
    }

    /// Starts what can start. Returns whether every member has stored everything.
    pub fn advance(&mut self, cx: &mut Context, set: &ReplicaSet, flights: &mut Flights) -> bool {
        while flights.len() < COPIES_AT_ONCE {
            if let Some(blocks) = self.undo.take_next(cx, set, flights) {
                self.copy(blocks);
            } else if let Some((blocks, peers)) = self.to_clear.pop_if(|(blocks, _)| !flights.overlap(blocks))
            {
                copy::send_holes(cx, set, flights, blocks, peers, CopyReason::Reconcile);
            } else if self.to_clear.is_empty()
                && let Some(blocks) = self.to_copy.pop_if(|blocks| !flights.overlap(blocks))
            {
                copy::start(cx, set, flights, blocks, set.peers(cx.rules.me), CopyReason::Reconcile);
            } else {
                break;
            }
        }
        // A range that is left waits for a flight.
        flights.is_empty()
    }
}
