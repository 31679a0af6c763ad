//! A file's lease. There is one per file and client, however many handles are open: a read lease while there are only
//! readers, and a write lease from the first writer until shortly after the last one has closed the file.
//!
//! ```text
//!  ┌──────────────── Releasing ◀──┐
//!  ▼                              │
//! None ◀──▶ Acquiring ◀────────▶ Held ◀──▶ Upgrading      any ──▶ Lost ──▶ Held
//!               ▲                 │
//!               └── Suspended ◀───┘  (the session has ended)
//! ```
//! Invariants:
//! - at most one `Open` or `Release` of the session is in flight;
//! - after a loss, all requests on the file fail until it is opened again, and those of older handles fail for good;
//! - a file that is open only for shared reads has no lease while another host writes to it. It is then held in the mode
//!   `Look`.

use crate::error::{ClientError, Result};
use wire::LeaseId;
use wire::mds_api::LeaseMode;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Grant {
    pub id: LeaseId,
    pub mode: LeaseMode,
}

impl Grant {
    pub const SHARED_READ: Grant = Grant { id: LeaseId(0), mode: LeaseMode::Look };
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
enum LeaseState {
    #[default]
    None,
    /// The first lease is being asked for, or one that follows a clone, a session or a process.
    Acquiring,
    Held(Grant),
    /// A stronger lease is being asked for. This one holds meanwhile.
    Upgrading(Grant),
    Releasing(Grant),
    /// Its session has ended, and the next one asks for it again.
    Suspended(LeaseId),
    Lost {
        why: String,
        in_flight: InFlight,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum InFlight {
    Nothing,
    Open,
    Release,
}

#[derive(Default)]
pub struct Lease {
    state: LeaseState,
    losses: u32,
}

impl Lease {
    /// As the predecessor of this process has recorded it. `Err` is the reason of its loss.
    pub fn restored(grant: std::result::Result<Option<Grant>, &str>, losses: u32) -> Lease {
        let state = match grant {
            Ok(grant) => grant.map_or(LeaseState::None, LeaseState::Held),
            Err(why) => LeaseState::Lost { why: why.into(), in_flight: InFlight::Nothing },
        };
        Lease { state, losses }
    }

    fn enter(&mut self, next: LeaseState) {
        use InFlight::{Nothing, Open};
        use LeaseState::*;
        let is_legal = match (&self.state, &next) {
            (Lost { in_flight: was, .. }, Lost { in_flight: is, .. }) => {
                (*was == Nothing) != (*is == Nothing)
            }
            (Lost { in_flight, .. }, Held(_)) => *in_flight == Open,
            (Lost { .. }, _) => false,
            (_, Lost { .. }) => true,
            (None, Acquiring | Held(_)) | (Acquiring, None | Held(_)) | (Suspended(_), Acquiring) => true,
            (Held(held), Upgrading(same) | Releasing(same)) | (Releasing(held), Held(same)) => held == same,
            (Held(held) | Releasing(held), Suspended(id)) => held.id == *id,
            (Held(_) | Upgrading(_), Held(_) | Acquiring) | (Releasing(_), None) => true,
            (Upgrading(_), Upgrading(weaker)) => *weaker == Grant::SHARED_READ,
            _ => false,
        };
        assert!(is_legal, "a lease can't go from {:?} to {next:?}", self.state);
        self.state = next;
    }

    fn enter_lost_with(&mut self, in_flight: InFlight) {
        let why = self.loss().expect("the lease is lost").to_string();
        self.enter(LeaseState::Lost { why, in_flight });
    }

    pub fn grant(&self) -> Option<Grant> {
        match self.state {
            LeaseState::Held(grant) | LeaseState::Upgrading(grant) | LeaseState::Releasing(grant) => {
                Some(grant)
            }
            _ => None,
        }
    }

    pub fn id(&self) -> Option<LeaseId> {
        self.grant().map(|grant| grant.id)
    }

    pub fn mode(&self) -> Option<LeaseMode> {
        self.grant().map(|grant| grant.mode)
    }

    pub fn is_write(&self) -> bool {
        self.mode() == Some(LeaseMode::Write)
    }

    /// Whether another host may write to the file.
    pub fn is_shared_read(&self) -> bool {
        self.mode() == Some(LeaseMode::Look)
    }

    pub fn excludes_writers(&self) -> bool {
        matches!(self.mode(), Some(LeaseMode::Read | LeaseMode::Write))
    }

    /// Whether an `Open` is in flight, or will be in the next session.
    pub fn is_asking(&self) -> bool {
        use LeaseState::*;
        matches!(self.state, Acquiring | Upgrading(_) | Suspended(_) | Lost { in_flight: InFlight::Open, .. })
    }

    pub fn is_releasing(&self) -> bool {
        matches!(self.state, LeaseState::Releasing(_) | LeaseState::Lost { in_flight: InFlight::Release, .. })
    }

    pub fn is_changing(&self) -> bool {
        self.is_asking() || self.is_releasing()
    }

    /// The lease of the session that has ended.
    pub fn suspended(&self) -> Option<LeaseId> {
        if let LeaseState::Suspended(id) = self.state { Some(id) } else { None }
    }

    pub fn loss(&self) -> Option<&str> {
        if let LeaseState::Lost { why, .. } = &self.state { Some(why) } else { None }
    }

    pub fn is_lost(&self) -> bool {
        self.loss().is_some()
    }

    pub fn check_not_lost(&self) -> Result<()> {
        self.loss().map_or(Ok(()), |why| Err(ClientError::LeaseLost { detail: why.into() }))
    }

    pub fn losses(&self) -> u32 {
        self.losses
    }

    /// An `Open` is sent.
    pub fn ask(&mut self) {
        match self.state {
            LeaseState::Held(grant) => self.enter(LeaseState::Upgrading(grant)),
            LeaseState::None | LeaseState::Suspended(_) => self.enter(LeaseState::Acquiring),
            LeaseState::Lost { .. } => self.enter_lost_with(InFlight::Open),
            _ => panic!("a lease is not asked for while it is {:?}", self.state),
        }
    }

    /// An `Open` is sent for the successor of the lease, which is not used meanwhile.
    pub fn reclaim(&mut self) {
        assert!(
            matches!(self.state, LeaseState::Held(_)),
            "a lease is not reclaimed while it is {:?}",
            self.state
        );
        self.enter(LeaseState::Acquiring);
    }

    /// The `Open` has brought a lease.
    pub fn granted(&mut self, grant: Grant) {
        assert!(self.is_asking(), "a lease is not granted while it is {:?}", self.state);
        self.enter(LeaseState::Held(grant));
    }

    /// The `Open` has brought none, and is not repeated.
    pub fn refused(&mut self) {
        match self.state {
            LeaseState::Acquiring => self.enter(LeaseState::None),
            LeaseState::Upgrading(grant) => self.enter(LeaseState::Held(grant)),
            LeaseState::Lost { in_flight: InFlight::Open, .. } => self.enter_lost_with(InFlight::Nothing),
            _ => panic!("a lease is not refused while it is {:?}", self.state),
        }
    }

    /// A write lease has come with the answer to a `Create`.
    pub fn created(&mut self, id: LeaseId) {
        assert!(!self.is_changing(), "a lease is not created while it is {:?}", self.state);
        self.enter(LeaseState::Held(Grant { id, mode: LeaseMode::Write }));
    }

    /// Goes on with less than it has.
    pub fn downgrade(&mut self, to: Grant) {
        assert!(
            self.mode().is_some_and(|mode| mode.includes(to.mode)),
            "{:?} is less than {to:?}",
            self.state
        );
        self.enter(if self.is_asking() { LeaseState::Upgrading(to) } else { LeaseState::Held(to) });
    }

    pub fn begin_release(&mut self) {
        self.enter(LeaseState::Releasing(self.grant().expect("only a lease that is held is released")));
    }

    /// Whether the `Release` of this lease is awaited. It is not if the session has ended since.
    pub fn awaits_release(&self, id: LeaseId) -> bool {
        self.is_releasing() && self.id().is_none_or(|held| held == id)
    }

    pub fn released(&mut self) {
        assert!(self.is_releasing(), "a lease is not released while it is {:?}", self.state);
        if self.is_lost() { self.enter_lost_with(InFlight::Nothing) } else { self.enter(LeaseState::None) }
    }

    /// The request that was to end the lease, if there was one, has not done so.
    pub fn cancel_release(&mut self) {
        match self.state {
            LeaseState::Releasing(grant) => self.enter(LeaseState::Held(grant)),
            LeaseState::Lost { in_flight: InFlight::Release, .. } => self.enter_lost_with(InFlight::Nothing),
            _ => {}
        }
    }

    /// The session has ended. An `Open` in flight is repeated in the next one.
    pub fn suspend(&mut self) {
        match self.state {
            LeaseState::Held(grant) | LeaseState::Releasing(grant) => {
                self.enter(LeaseState::Suspended(grant.id))
            }
            LeaseState::Upgrading(_) => self.enter(LeaseState::Acquiring),
            _ => {}
        }
    }

    pub fn lose(&mut self, why: &str) {
        let in_flight = match self.state {
            LeaseState::Acquiring | LeaseState::Upgrading(_) => InFlight::Open,
            LeaseState::Releasing(_) => InFlight::Release,
            LeaseState::None | LeaseState::Held(_) | LeaseState::Suspended(_) => InFlight::Nothing,
            LeaseState::Lost { .. } => panic!("a lease is lost once: {why}"),
        };
        self.enter(LeaseState::Lost { why: why.into(), in_flight });
        self.losses += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(id: u64) -> Lease {
        let mut lease = Lease::default();
        lease.created(LeaseId(id));
        lease
    }

    #[test]
    fn the_release_of_a_lease_is_not_taken_for_that_of_its_successor() {
        let mut lease = held(1);
        lease.begin_release();
        lease.suspend();
        assert!(!lease.awaits_release(LeaseId(1)));
        lease.ask();
        lease.granted(Grant { id: LeaseId(2), mode: LeaseMode::Write });
        lease.begin_release();
        assert_eq!([1, 2].map(|id| lease.awaits_release(LeaseId(id))), [false, true]);
    }

    #[test]
    fn a_lease_that_is_lost_between_two_sessions_can_be_asked_for_again() {
        let mut lease = held(1);
        lease.suspend();
        lease.lose("revoked");
        assert!(!lease.is_changing());
        lease.ask();
        assert!(lease.check_not_lost().is_err(), "until it is granted");
        lease.granted(Grant::SHARED_READ);
        assert_eq!((lease.check_not_lost(), lease.losses()), (Ok(()), 1));
    }

    #[test]
    #[should_panic(expected = "a lease can't go from Upgrading")]
    fn a_lease_is_not_released_while_a_stronger_one_is_asked_for() {
        let mut lease = held(1);
        lease.ask();
        lease.begin_release();
    }
}
