//! Locks on whole files (flock(2)) between programs of all hosts.
//!
//! Under a write lease no other host has the file open, so locks are decided here, among the programs of this host. If
//! other hosts read the file too, the MDS is told the strongest lock of this host (`Share`). Locks of
//! ranges (fcntl) are independent of these, and of leases ([`crate::core::locks`]).
//!
//! Invariants:
//! - the MDS knows of a lock at least as strong as those held here, unless the write lease excludes other hosts anyway;
//! - a lock is given up before a stronger one is requested: two hosts that both want a stronger one never deadlock;
//! - locks end with the session, and none is granted while the session is not sure; a program that had one must open
//!   the file again, as others may have had it since.

use crate::call::Flocked;
use std::collections::BTreeMap;
use wire::mds_api::LeaseMode;

/// `Read` is a shared lock, `Write` an exclusive one.
pub type Lock = Option<LeaseMode>;

struct Wish<W> {
    owner: u64,
    lock: LeaseMode,
    /// The number of the request if it waits for the lock; `None`: it fails when the lock is taken.
    waits: Option<u64>,
    waiter: W,
}

/// The locks of one file.
pub struct Flocks<W> {
    held: BTreeMap<u64, LeaseMode>,
    wishes: Vec<Wish<W>>,
    /// Programs that gave up their locks, and are answered when other hosts can have them.
    freed: Vec<W>,
    /// The lock that the MDS knows of; `None` after an error: it is told again.
    told: Option<Lock>,
    /// The MDS is being told of a lock, has just refused one, or can't be reached.
    telling: bool,
    /// The numbers of the requests that wait for a lease before they can wait for their locks.
    unleased: Vec<u64>,
}

impl<W> Default for Flocks<W> {
    fn default() -> Self {
        let (held, wishes, freed) = (BTreeMap::new(), Vec::new(), Vec::new());
        Flocks { held, wishes, freed, told: Some(None), telling: false, unleased: Vec::new() }
    }
}

fn strength(lock: Lock) -> u8 {
    match lock {
        None => 0,
        Some(LeaseMode::Look | LeaseMode::Read) => 1,
        Some(LeaseMode::Write) => 2,
    }
}

impl<W> Flocks<W> {
    pub fn is_held(&self) -> bool {
        !self.held.is_empty()
    }

    /// The owners and their locks.
    pub fn held(&self) -> impl Iterator<Item = (u64, LeaseMode)> {
        self.held.iter().map(|(owner, lock)| (*owner, *lock))
    }

    /// A lock that the predecessor of this process has granted.
    pub fn restore(&mut self, owner: u64, lock: LeaseMode) {
        self.held.insert(owner, lock);
    }

    /// It is not known what the MDS was told last.
    pub fn doubt(&mut self) {
        self.told = None;
    }

    /// The strongest lock held here.
    pub fn all_held(&self) -> Lock {
        self.held.values().copied().max_by_key(|lock| strength(Some(*lock)))
    }

    pub fn ask(&mut self, owner: u64, lock: Lock, waits: Option<u64>, waiter: W) {
        // As on a local disk, asking for another lock gives up the present one.
        if lock.is_none() || self.held.get(&owner).copied() != lock {
            self.held.remove(&owner);
        }
        match lock {
            Some(lock) => self.wishes.push(Wish { owner, lock, waits, waiter }),
            None => self.freed.push(waiter),
        }
    }

    /// Whether another program here has a lock that excludes this one.
    fn is_excluded(&self, wish: &Wish<W>) -> bool {
        let excludes = |theirs: LeaseMode| theirs == LeaseMode::Write || wish.lock == LeaseMode::Write;
        self.held.iter().any(|(owner, theirs)| *owner != wish.owner && excludes(*theirs))
    }

    /// Grants what can be granted; returns the answers. `alone`: no other host has the file open.
    pub fn settle(&mut self, alone: bool) -> Vec<(W, Flocked)> {
        let mut answers = Vec::new();
        for wish in std::mem::take(&mut self.wishes) {
            if self.is_excluded(&wish) {
                match wish.waits {
                    Some(_) => self.wishes.push(wish),
                    None => answers.push((wish.waiter, Flocked::Busy)),
                }
            } else if alone || self.told.is_some_and(|told| strength(told) >= strength(Some(wish.lock))) {
                self.held.insert(wish.owner, wish.lock);
                answers.push((wish.waiter, Flocked::Yes));
            } else {
                self.wishes.push(wish);
            }
        }
        if alone || self.told.is_some_and(|told| strength(told) <= strength(self.all_held())) {
            answers.extend(self.freed.drain(..).map(|waiter| (waiter, Flocked::Yes)));
        }
        answers
    }

    /// What the MDS is to be told next, if anything.
    pub fn untold(&self) -> Option<Lock> {
        let held = self.all_held();
        if self.telling {
            return None;
        }
        if self.told.is_none_or(|told| strength(told) > strength(held)) {
            return Some(held);
        }
        // The weakest first: the lock of another host may allow it.
        let wishes = self.wishes.iter().filter(|wish| !self.is_excluded(wish));
        wishes.map(|wish| Some(wish.lock)).min_by_key(|lock| strength(*lock))
    }

    /// Another host has a lock that excludes this one: removes those who want it, or a stronger one, without waiting.
    pub fn refused(&mut self, lock: Lock) -> Vec<W> {
        let goes_on = |wish: &Wish<W>| wish.waits.is_some() || strength(Some(wish.lock)) < strength(lock);
        let (waiting, others): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.wishes).into_iter().partition(goes_on);
        self.wishes = waiting;
        others.into_iter().map(|wish| wish.waiter).collect()
    }

    pub fn has_waiters(&self) -> bool {
        !(self.wishes.is_empty() && self.freed.is_empty())
    }

    pub fn take_waiters(&mut self) -> Vec<W> {
        let wishes = std::mem::take(&mut self.wishes).into_iter().map(|wish| wish.waiter);
        wishes.chain(std::mem::take(&mut self.freed)).collect()
    }

    pub fn interrupt(&mut self, waits: u64) -> Option<W> {
        self.unleased.retain(|other| *other != waits);
        let at = self.wishes.iter().position(|wish| wish.waits == Some(waits))?;
        Some(self.wishes.remove(at).waiter)
    }

    /// The MDS has recorded this lock.
    pub fn note_told(&mut self, lock: Lock) {
        self.told = Some(lock);
    }

    pub fn is_telling(&self) -> bool {
        self.telling
    }

    /// Returns what it was.
    pub fn set_telling(&mut self, is_telling: bool) -> bool {
        std::mem::replace(&mut self.telling, is_telling)
    }

    pub fn await_lease(&mut self, waits: u64) {
        self.unleased.push(waits);
    }

    /// False: the wait was interrupted.
    pub fn end_wait_for_lease(&mut self, waits: u64) -> bool {
        self.unleased.extract_if(.., |other| *other == waits).count() > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Flocked::{Busy, Yes};
    use LeaseMode::{Read, Write};

    #[test]
    fn programs_of_one_host_exclude_each_other() {
        let mut locks = Flocks::default();
        locks.ask(1, Some(Read), None, "shared");
        locks.ask(2, Some(Read), None, "shared too");
        locks.ask(3, Some(Write), None, "alone");
        locks.ask(4, Some(Write), Some(7), "waits");
        assert_eq!(locks.settle(true), [("shared", Yes), ("shared too", Yes), ("alone", Busy)]);
        locks.ask(1, None, None, "gone");
        locks.ask(2, Some(Write), Some(8), "more");
        assert_eq!(locks.settle(true), [("waits", Yes), ("gone", Yes)]);
        assert_eq!((locks.interrupt(9), locks.interrupt(8)), (None, Some("more")));
    }

    #[test]
    fn the_mds_hears_of_the_strongest_lock_and_of_less_before_more() {
        let mut locks = Flocks::default();
        locks.ask(1, Some(Read), None, "shared");
        assert_eq!((locks.settle(false), locks.untold()), (vec![], Some(Some(Read))));
        locks.told = Some(Some(Read));
        assert_eq!((locks.settle(false), locks.untold()), (vec![("shared", Yes)], None));
        // Another host may want the same.
        locks.ask(1, Some(Write), Some(1), "more");
        assert_eq!((locks.settle(false), locks.untold()), (vec![], Some(None)));
        locks.told = Some(None);
        assert_eq!(locks.untold(), Some(Some(Write)));
        locks.ask(2, Some(Read), None, "now or never");
        assert_eq!(locks.untold(), Some(Some(Read)), "the weakest first");
        assert!(locks.refused(Some(Write)).is_empty());
        assert_eq!((locks.refused(Some(Read)), locks.wishes.len()), (vec!["now or never"], 1));
        locks.told = None;
        assert_eq!((locks.settle(false), locks.untold()), (vec![], Some(None)), "told again after an error");
    }
}
