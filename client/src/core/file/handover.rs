//! Whether the writers of a file have its lease, or stand by while another host has it (docs/internals/ownership.md).
//!
//! ```text
//!  Owned ◀──▶ Standby ◀──▶ Taken ──▶ Owned
//! ```
//! A standby becomes `Owned` directly only by the loss of the file.
//!
//! Invariants:
//! - a change begins only in `Owned`, and a write lock is granted only there and in `Taken`; neither during a move;
//! - one request at a time moves the file from one state to another.

use crate::call::Yields;
use crate::core::requests::RequestId;
use shards::Timestamp;
use std::time::Duration;
use wire::LeaseId;
use wire::mds_api::{Generation, OwnerClaim};

/// A program without locks must not have written for this long before its file is handed over.
const UNUSED_AFTER: Duration = Duration::from_millis(300);
/// A host that has not asked for this long has given up.
const ASKS_WITHIN: Duration = Duration::from_secs(1);

const REVIEW_EVERY: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum HandoverState {
    #[default]
    Owned,
    Standby(OwnerClaim),
    /// The lease is here, but an earlier owner can still take it back: the generation has not advanced.
    Taken,
}

/// What a call needs of its file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Need {
    Lease,
    Change,
}

/// Since when another host has asked for the file while nothing was written.
#[derive(Clone, Copy)]
struct Watch {
    mtime_ns: i64,
    since: Timestamp,
    asked: Timestamp,
}

#[derive(Default)]
pub struct Handover {
    state: HandoverState,
    /// `None`: as the client does by default.
    yields: Option<Yields>,
    /// The requests that wait for the move in progress.
    moving: Option<Vec<RequestId>>,
    may_be_reserved: bool,
    /// QEMU's locks tell when it has drained.
    has_qemu: bool,
    watch: Option<Watch>,
    /// The numbers of the requests that wait for the lease before they can wait for their locks.
    waiting_locks: Vec<u64>,
    /// When a standby's claim is next compared with the metadata.
    review_at: Timestamp,
    is_in_review: bool,
    /// The lease that has suspended the generation of another guest.
    suspends: Option<LeaseId>,
}

impl Handover {
    pub fn state(&self) -> HandoverState {
        self.state
    }

    pub fn claim(&self) -> Option<OwnerClaim> {
        if let HandoverState::Standby(claim) = self.state { Some(claim) } else { None }
    }

    pub fn enter(&mut self, next: HandoverState) {
        use HandoverState::*;
        let is_legal = !matches!((self.state, next), (Owned, Taken) | (Standby(_), Standby(_) | Owned));
        assert!(is_legal, "a file can't go from {:?} to {next:?}", self.state);
        (self.state, self.watch) = (next, None);
    }

    /// The file is lost. Whoever opens it next begins anew.
    pub fn lose(&mut self) {
        self.state = HandoverState::Owned;
    }

    pub fn allows(&self, need: Need) -> bool {
        let is_enough = match self.state {
            HandoverState::Owned => true,
            HandoverState::Taken => need != Need::Change,
            HandoverState::Standby(_) => false,
        };
        is_enough && !self.is_moving()
    }

    pub fn is_moving(&self) -> bool {
        self.moving.is_some()
    }

    pub fn begin_move(&mut self) {
        assert!(self.moving.replace(Vec::new()).is_none(), "a file has one move at a time");
    }

    pub fn await_move(&mut self, request: RequestId) {
        self.moving.as_mut().expect("a move is in progress").push(request);
    }

    pub fn end_move(&mut self) -> Vec<RequestId> {
        self.moving.take().expect("a move is in progress")
    }

    /// Returns what it was before.
    pub fn set_reserved(&mut self, may_be_reserved: bool) -> bool {
        std::mem::replace(&mut self.may_be_reserved, may_be_reserved)
    }

    pub fn yields(&self) -> Option<Yields> {
        self.yields
    }

    pub fn set_yields(&mut self, yields: Yields) {
        if !matches!((self.yields, yields), (Some(Yields::Never), Yields::WhenUnused | Yields::ToTarget)) {
            self.yields = Some(yields);
        }
    }

    pub fn is_review_due(&self, now: Timestamp) -> bool {
        self.claim().is_some() && !self.is_moving() && !self.is_in_review && now >= self.review_at
    }

    pub fn begin_review(&mut self) -> OwnerClaim {
        self.is_in_review = true;
        self.claim().expect("only a standby is reviewed")
    }

    pub fn end_review(&mut self, now: Timestamp) {
        self.is_in_review = false;
        self.review_at = now.after(REVIEW_EVERY);
    }

    pub fn note_suspension(&mut self, lease: LeaseId) {
        self.suspends = Some(lease);
    }

    pub fn suspends(&self, lease: LeaseId) -> bool {
        self.suspends == Some(lease)
    }

    pub fn note_qemu(&mut self) {
        self.has_qemu = true;
    }

    pub fn has_qemu(&self) -> bool {
        self.has_qemu
    }

    /// The last writer has closed the file. The lease may stay, so the next one here still has to advance the generation.
    pub fn writers_left(&mut self) {
        (self.yields, self.has_qemu) = (None, false);
        if self.claim().is_some() {
            self.enter(HandoverState::Taken);
        }
    }

    /// Another host asks for the file, which was last written at `mtime_ns`. Returns whether it has been unused for long
    /// enough; `None` if that host has only just begun to ask.
    pub fn is_unused(&mut self, mtime_ns: i64, now: Timestamp) -> Option<bool> {
        let watch = self.watch.filter(|watch| now.since(watch.asked) < ASKS_WITHIN);
        let since = watch.filter(|watch| watch.mtime_ns == mtime_ns).map_or(now, |watch| watch.since);
        self.watch = Some(Watch { mtime_ns, since, asked: now });
        watch.map(|_| now.since(since) >= UNUSED_AFTER)
    }

    pub fn add_waiting_lock(&mut self, number: u64) {
        self.waiting_locks.push(number);
    }

    pub fn has_waiting_lock(&self, number: u64) -> bool {
        self.waiting_locks.contains(&number)
    }

    pub fn remove_waiting_lock(&mut self, number: u64) {
        self.waiting_locks.retain(|other| *other != number);
    }

    /// For the takeover log. All are 0 for a file that has nothing to do with a handover.
    pub fn words(&self) -> [u64; 3] {
        let [state, generation] = match self.state {
            HandoverState::Owned => [0, 0],
            HandoverState::Standby(OwnerClaim::Successor(generation)) => [1, generation.0],
            HandoverState::Standby(OwnerClaim::Owner(generation) | OwnerClaim::Restarted(generation)) => {
                [2, generation.0]
            }
            HandoverState::Taken => [3, 0],
        };
        let yields = match self.yields {
            None | Some(Yields::WhenUnused) => 0,
            Some(Yields::Never) => 1,
            Some(Yields::AtOnce) => 2,
            Some(Yields::ToTarget) => 3,
        };
        [state, generation, yields]
    }

    pub fn from_words([state, generation, yields]: [u64; 3]) -> Handover {
        let state = match state {
            0 => HandoverState::Owned,
            1 => HandoverState::Standby(OwnerClaim::Successor(Generation(generation))),
            2 => HandoverState::Standby(OwnerClaim::Owner(Generation(generation))),
            _ => HandoverState::Taken,
        };
        let yields = match yields {
            0 => None,
            2 => Some(Yields::AtOnce),
            3 => Some(Yields::ToTarget),
            _ => Some(Yields::Never),
        };
        Handover { state, yields, may_be_reserved: state != HandoverState::Owned, ..Handover::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_unused_once_nothing_was_written_while_the_other_host_kept_asking() {
        let mut handover = Handover::default();
        let mut asks =
            |mtime_ns, ms| handover.is_unused(mtime_ns, Timestamp(0).after(Duration::from_millis(ms)));
        assert_eq!(
            [asks(1, 0), asks(1, 200), asks(2, 400), asks(2, 600)],
            [None, Some(false), Some(false), Some(false)]
        );
        assert_eq!([asks(2, 700), asks(2, 5000)], [Some(true), None]);
    }

    #[test]
    fn a_writer_after_a_standby_still_advances_the_generation() {
        let mut handover = Handover::from_words([2, 7, 1]);
        assert_eq!((handover.claim(), handover.words()), (Some(OwnerClaim::Owner(Generation(7))), [2, 7, 1]));
        handover.set_yields(Yields::WhenUnused);
        assert_eq!(handover.yields(), Some(Yields::Never));
        handover.writers_left();
        assert_eq!(
            (handover.allows(Need::Lease), handover.allows(Need::Change), handover.words()),
            (true, false, [3, 0, 0])
        );
    }
}
