//! The rule for ownership: a guest never continues on a disk that somebody else has changed
//! (docs/internals/ownership.md).
//!
//! [`Keeper`] decides what a guest needs of its disk, and [`KeptVolume`] runs it for a front end.
//!
//! [`Acquisition`] is the sequence of requests by which a guest's server gets the disk. It does no I/O:
//! [`crate::Volume`] and the simulator carry out its actions.
//!
//! ```text
//!  Taking ──▶ Opening ──▶ Confirming ──▶ Ended
//!                              └──▶ Closing ──▶ Ended
//! ```
//!
//! Invariant: a claim is judged while the lease is held, so nobody can change the disk between the verdict and the
//! guest's first request. `Taking` only keeps a fenced guest from disturbing the owner.

mod keeper;
mod kept_volume;

pub use keeper::{Activity, Keeper, OwnershipState, Report, ResumeToken, Task};
pub use kept_volume::{GrowError, KeptVolume, Observer};

use crate::error::{Result, reply_to};
pub use wire::mds_api::{Generation, OwnerClaim};
use wire::mds_api::{MdsReply, OwnerAction, Ownership};
use wire::{Status, ask};

/// How an [`Acquisition`] has ended, unless by an error after which it can be repeated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The lease is held.
    Owned(Generation),
    /// The claim will never be valid again.
    Fenced,
}

/// What to do next. The result goes to the method that is named.
#[derive(Clone, PartialEq, Debug)]
pub enum Action {
    /// [`Acquisition::answered`].
    Ask(OwnerAction),
    /// Open the file with its lease: [`Acquisition::opened`].
    Open,
    /// [`Acquisition::closed`].
    Close,
    Finish(Result<Verdict>),
}

#[derive(Clone, PartialEq, Debug)]
enum Phase {
    Taking,
    Opening,
    Confirming,
    Closing(Result<Verdict>),
    Ended,
}

pub struct Acquisition {
    claim: Option<OwnerClaim>,
    is_read_only: bool,
    phase: Phase,
}

impl Acquisition {
    /// A guest without a `claim` starts anew, and relies on nothing that the disk has held.
    pub fn begin(claim: Option<OwnerClaim>, is_read_only: bool) -> (Acquisition, Action) {
        let (phase, action) = match claim {
            Some(claim) if !is_read_only => (Phase::Taking, Action::Ask(OwnerAction::Take(claim))),
            _ => (Phase::Opening, Action::Open),
        };
        (Acquisition { claim, is_read_only, phase }, action)
    }

    pub fn answered(&mut self, reply: Result<MdsReply>) -> Action {
        match (&self.phase, reply_to::<ask::Owner>(reply)) {
            (Phase::Taking, Ok(_)) => self.enter(Phase::Opening, Action::Open),
            (Phase::Taking, Err(why)) if why.status() == Some(Status::LeaseLost) => {
                self.finish(Ok(Verdict::Fenced))
            }
            (Phase::Taking, Err(why)) => self.finish(Err(why)),
            (Phase::Confirming, Ok(ownership)) => {
                let ownership = if self.is_read_only { as_read(ownership) } else { ownership };
                match self.claim.is_none_or(|claim| claim.is_valid(&ownership)) {
                    true => self.finish(Ok(Verdict::Owned(ownership.current))),
                    false => self.enter(Phase::Closing(Ok(Verdict::Fenced)), Action::Close),
                }
            }
            (Phase::Confirming, Err(why)) => self.enter(Phase::Closing(Err(why)), Action::Close),
            (phase, _) => panic!("an acquisition gets an answer in the phase {phase:?}"),
        }
    }

    pub fn opened(&mut self, result: Result<()>) -> Action {
        assert_eq!(self.phase, Phase::Opening);
        // A new guest's open may have found the lease of the last one still in this client, and so not reached the MDS.
        let advance = matches!(self.claim, None | Some(OwnerClaim::Successor(_)));
        let request = if self.is_read_only { OwnerAction::Get } else { OwnerAction::Confirm { advance } };
        match result {
            Ok(()) => self.enter(Phase::Confirming, Action::Ask(request)),
            Err(why) => self.finish(Err(why)),
        }
    }

    pub fn closed(&mut self) -> Action {
        match &self.phase {
            Phase::Closing(result) => self.finish(result.clone()),
            phase => panic!("an acquisition's file is closed in the phase {phase:?}"),
        }
    }

    fn finish(&mut self, result: Result<Verdict>) -> Action {
        self.enter(Phase::Ended, Action::Finish(result))
    }

    fn enter(&mut self, phase: Phase, action: Action) -> Action {
        self.phase = phase;
        action
    }
}

/// A reader's generation lasts while the file has no new writer at all. It is never 0.
pub(crate) fn as_read(ownership: Ownership) -> Ownership {
    let generation = Generation(ownership.written_by.0 + 1);
    Ownership { first: generation, current: generation, ..ownership }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClientError;
    use wire::LeaseId;

    fn at(first: u64, current: u64) -> Result<MdsReply> {
        let (first, current) = (Generation(first), Generation(current));
        Ok(MdsReply::Ownership(Ownership { first, current, written_by: LeaseId(20) }))
    }

    fn refused(status: Status) -> Result<MdsReply> {
        Err(ClientError::refused(status, ""))
    }

    fn confirming(claim: OwnerClaim, advance: bool) -> Acquisition {
        let (mut acquisition, first) = Acquisition::begin(Some(claim), false);
        assert_eq!(first, Action::Ask(OwnerAction::Take(claim)));
        assert_eq!(acquisition.answered(at(5, 5)), Action::Open);
        assert_eq!(acquisition.opened(Ok(())), Action::Ask(OwnerAction::Confirm { advance }));
        acquisition
    }

    fn owned(generation: u64) -> Action {
        Action::Finish(Ok(Verdict::Owned(Generation(generation))))
    }

    #[test]
    fn only_a_successor_advances_the_generation() {
        assert_eq!(confirming(OwnerClaim::Successor(Generation(5)), true).answered(at(5, 6)), owned(6));
        assert_eq!(confirming(OwnerClaim::Restarted(Generation(5)), false).answered(at(5, 5)), owned(5));
    }

    #[test]
    fn a_writer_between_the_reservation_and_the_lease_fences_the_guest() {
        let mut acquisition = confirming(OwnerClaim::Owner(Generation(5)), false);
        assert_eq!(acquisition.answered(at(8, 8)), Action::Close);
        assert_eq!(acquisition.closed(), Action::Finish(Ok(Verdict::Fenced)));
    }

    #[test]
    fn a_lease_that_is_being_renewed_fences_nobody() {
        let mut acquisition = confirming(OwnerClaim::Owner(Generation(5)), false);
        assert_eq!(acquisition.answered(refused(Status::LeaseLost)), Action::Close);
        assert!(matches!(acquisition.closed(), Action::Finish(Err(_))));
    }

    #[test]
    fn a_reader_is_fenced_by_any_writer() {
        for (claimed, verdict) in [(21, owned(21)), (20, Action::Close)] {
            let (mut acquisition, first) =
                Acquisition::begin(Some(OwnerClaim::Owner(Generation(claimed))), true);
            assert_eq!((first, acquisition.opened(Ok(()))), (Action::Open, Action::Ask(OwnerAction::Get)));
            assert_eq!(acquisition.answered(at(0, 0)), verdict);
        }
    }
}
