//! Who owns a disk: writer generations, and the handover of a write lease (docs/internals/ownership.md).

use super::{LockKind, RangeLock};
use crate::{ClientId, FileId, LeaseId};
use rkyv::{Archive, Deserialize, Serialize};

/// QEMU holds a shared lock on this byte of an image for as long as its guest may write, also while it is paused.
pub const QEMU_WRITE_LOCK_BYTE: u64 = 101;

/// Names the time in which one owner has a file. No number is used twice in a cluster, and 0 names none.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Archive, Serialize, Deserialize)]
pub struct Generation(pub u64);

/// The writer generations of a file. Both are 0 if it has none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Archive, Serialize, Deserialize)]
pub struct Ownership {
    /// Since this generation, the file has changed hands only by handover.
    pub first: Generation,
    pub current: Generation,
    /// As `written_by` in [`super::MdsReply::Opened`]: it changes whenever the contents may have.
    pub written_by: LeaseId,
}

/// Why a client may continue on a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum OwnerClaim {
    /// It is the target of a migration that began in this generation.
    Successor(Generation),
    /// It has owned the file in this generation.
    Owner(Generation),
    /// Its process replaces one that owned the file in this generation and has exited. If that one's lease is still
    /// there, it ends at once.
    Restarted(Generation),
}

impl OwnerClaim {
    /// If not, the claimant is fenced, for good.
    pub fn is_valid(self, ownership: &Ownership) -> bool {
        let (oldest, claimed) = match self {
            OwnerClaim::Successor(generation) => (ownership.first, generation),
            OwnerClaim::Owner(generation) | OwnerClaim::Restarted(generation) => {
                (ownership.current, generation)
            }
        };
        claimed != Generation(0) && (oldest..=ownership.current).contains(&claimed)
    }
}

/// Each is answered by [`super::MdsReply::Ownership`], with the state after it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub enum OwnerAction {
    /// Changes nothing.
    Get,
    /// Gives the file a generation unless it has one, so that the sender can claim it later as a successor.
    Join,
    /// Reserves the file for the sender, whose next `Open` for writing keeps the generation. Refused with LeaseLost if
    /// the claim is not valid, and with Busy while another host has a [write lock](RangeLock::is_write_lock). While
    /// another host has the write lease, it is refused with FileBusy or HolderAway, and that host gets
    /// [`super::ClientNote::HandOver`].
    Take(OwnerClaim),
    /// From the holder of the write lease: gives the file a generation unless it has one, and ends the reservation.
    /// `advance` begins the next generation, which fences earlier owners.
    Confirm { advance: bool },
    /// From the holder of the write lease, before it releases that: reserves the file for its session, so that others
    /// get it only by `Take`, and nobody rolls it back.
    Offer,
    /// Ends the sender's reservation, and its standing by.
    Withdraw,

    /// The sender stands by with a guest that has no lease. Until it confirms or withdraws, others get the write lease only
    /// by `Take`, and nobody rolls the file back. Refused with LeaseLost if the claim is not valid.
    StandBy(OwnerClaim),
    /// The same for the announced target of a migration that began in this generation.
    StandByAsTarget(Generation),
    /// `Join` and `StandByAsTarget`, which use up the announcement for the sender's host. Refused with FileBusy without one.
    Arrive,
    /// `Take` for a successor that stands by, but refused with FileBusy unless the source's guest has ended.
    Inherit(Generation),
    /// Releases this lease, under which nothing was changed. The generation that it has suspended is valid again.
    Unchanged(LeaseId),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct OwnerRequest {
    pub client: ClientId,
    pub file: FileId,
    pub action: OwnerAction,
}

impl OwnerAction {
    /// The request for a file. The client fills in its session.
    pub fn request(self, file: FileId) -> super::MdsRequest {
        super::MdsRequest::Owner(Box::new(OwnerRequest { client: ClientId(0), file, action: self }))
    }
}

impl RangeLock {
    /// Whether its program says by this lock that it writes to the file.
    pub fn is_write_lock(&self) -> bool {
        self.kind == LockKind::Exclusive || self.is_in_qemus_table()
    }

    /// Whether QEMU says by this lock that it may write to the image.
    pub fn is_qemus_write_lock(&self) -> bool {
        self.kind == LockKind::Shared && self.is_in_qemus_table()
    }

    /// QEMU's locks on neighbouring bytes merge, but a reader's lock on a whole file is none of them.
    fn is_in_qemus_table(&self) -> bool {
        const FIRST_BYTE: u64 = 100;
        const LAST_BYTE: u64 = 199;
        (FIRST_BYTE..=QEMU_WRITE_LOCK_BYTE).contains(&self.first)
            && (QEMU_WRITE_LOCK_BYTE..=LAST_BYTE).contains(&self.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_owner_needs_the_current_generation_and_a_successor_any_since_the_first() {
        let ownership = Ownership { first: Generation(5), current: Generation(7), written_by: LeaseId(9) };
        let valid = |claim: fn(Generation) -> OwnerClaim, of: &Ownership| -> Vec<u64> {
            (0..10).filter(|number| claim(Generation(*number)).is_valid(of)).collect()
        };
        assert_eq!(valid(OwnerClaim::Successor, &ownership), [5, 6, 7]);
        assert_eq!(valid(OwnerClaim::Owner, &ownership), [7]);
        assert_eq!(valid(OwnerClaim::Restarted, &ownership), [7]);
        assert_eq!(valid(OwnerClaim::Successor, &Ownership::default()), [0; 0]);
    }

    #[test]
    fn exclusive_locks_and_qemus_lock_on_byte_101_are_write_locks() {
        let is =
            |first, last, kind| RangeLock { first, last, kind, owner: 0, handle: 0, pid: 0 }.is_write_lock();
        assert!(
            is(0, 0, LockKind::Exclusive) && is(101, 101, LockKind::Shared) && is(100, 103, LockKind::Shared)
        );
        for (first, last) in [(100, 100), (102, 103), (201, 201), (0, super::super::LAST_BYTE)] {
            assert!(!is(first, last, LockKind::Shared), "{first}..={last}");
        }
    }
}
