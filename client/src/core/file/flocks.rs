//! Locks on whole files (flock(2)) between programs of all hosts; sharing of files that nobody here writes to any more.
//!
//! Under a write lease no other host has the file open, so locks are decided here, among the programs of this host. If
//! other hosts read the file too, the MDS is told the strongest lock of this host ([`MdsRequest::Share`]). Locks of
//! ranges (fcntl) are independent of these, and of leases ([`crate::core::locks`]).
//!
//! Invariants:
//! - the MDS knows of a lock at least as strong as those held here, unless the write lease excludes other hosts anyway;
//! - a lock is given up before a stronger one is requested: two hosts that both want a stronger one never deadlock;
//! - locks end with the session, and none is granted while the session is not sure; a program that had one must open
//!   the file again, as others may have had it since.

use super::File;
use super::lease::ASK_AGAIN;
use super::turns::WANTED_FOR;
use crate::call::{Flocked, OpenFile};
use crate::core::{ClientCore, Then};
use crate::error::{ClientError, Result};
use shards::sorted::SortedMap;
use shards::{Io, Timestamp};
use std::time::Duration;
use wire::mds_api::{LeaseMode, MdsReply, MdsRequest};
use wire::{FileId, LeaseId, Status};

/// A file that was open for reading only for this long may be read elsewhere too, before an `open` there gives up.
const SHARE_AFTER: Duration = Duration::from_millis(300);

/// `Read` is a shared lock, `Write` an exclusive one.
type Lock = Option<LeaseMode>;

struct Wish<W> {
    owner: u64,
    lock: LeaseMode,
    /// The number of the request if it waits for the lock; `None`: it fails when the lock is taken.
    waits: Option<u64>,
    waiter: W,
}

/// The locks of one file.
pub(in crate::core) struct Flocks<W> {
    held: SortedMap<u64, LeaseMode>,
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
        let (held, wishes, freed) = (SortedMap::new(), Vec::new(), Vec::new());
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
    fn all_held(&self) -> Lock {
        self.held.values().copied().max_by_key(|lock| strength(Some(*lock)))
    }

    fn ask(&mut self, owner: u64, lock: Lock, waits: Option<u64>, waiter: W) {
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
    fn settle(&mut self, alone: bool) -> Vec<(W, Flocked)> {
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
    fn untold(&self) -> Option<Lock> {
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
    fn refused(&mut self, lock: Lock) -> Vec<W> {
        let goes_on = |wish: &Wish<W>| wish.waits.is_some() || strength(Some(wish.lock)) < strength(lock);
        let (waiting, others): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.wishes).into_iter().partition(goes_on);
        self.wishes = waiting;
        others.into_iter().map(|wish| wish.waiter).collect()
    }

    fn has_waiters(&self) -> bool {
        !(self.wishes.is_empty() && self.freed.is_empty())
    }

    fn waiters(&mut self) -> Vec<W> {
        let wishes = std::mem::take(&mut self.wishes).into_iter().map(|wish| wish.waiter);
        wishes.chain(std::mem::take(&mut self.freed)).collect()
    }

    fn interrupt(&mut self, waits: u64) -> Option<W> {
        self.unleased.retain(|other| *other != waits);
        let at = self.wishes.iter().position(|wish| wish.waits == Some(waits))?;
        Some(self.wishes.remove(at).waiter)
    }
}

impl ClientCore {
    pub(in crate::core) fn flock(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        owner: u64,
        lock: Lock,
        waits: Option<u64>,
        then: Then<Flocked>,
    ) {
        // Locks need a lease, which a file that is only looked at may not have.
        if lock.is_some() && self.files.get(&file).is_some_and(File::is_looking) {
            let until = io.now().after(self.open_wait);
            return self.flock_with_lease(io, file, (owner, lock, waits), until, then);
        }
        match self.open_file(file) {
            Ok(f) => f.flocks.ask(owner, lock, waits, then),
            Err(error) => return then(self, io, Err(error)),
        }
        self.flocks_settle(io, file);
    }

    /// A request that waits for its lock also waits until `until` for another host to stop writing.
    fn flock_with_lease(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        (owner, lock, waits): (u64, Lock, Option<u64>),
        until: Timestamp,
        then: Then<Flocked>,
    ) {
        if let Some(f) = self.files.get_mut(&file) {
            f.flocks.unleased.extend(waits);
        }
        let leased: Then<OpenFile> = Box::new(move |core, io, opened| {
            let unleased = core.files.get_mut(&file).map(|f| &mut f.flocks.unleased);
            let goes_on = unleased.is_some_and(|all| all.extract_if(.., |w| Some(*w) == waits).count() > 0);
            match &opened {
                _ if waits.is_some() && !goes_on => then(core, io, Ok(Flocked::Interrupted)),
                Ok(_) => core.flock(io, file, owner, lock, waits, then),
                Err(why) if goes_on && why.status() == Some(Status::FileBusy) && io.now() < until => {
                    core.flock_with_lease(io, file, (owner, lock, waits), until, then);
                }
                Err(why) => then(core, io, Err(why.clone())),
            }
            if opened.is_ok() {
                core.close(io, file, LeaseMode::Read, Box::new(|_, _, _| ()));
            }
        });
        self.open(io, file, LeaseMode::Read, leased);
    }

    pub(in crate::core) fn flocks_settle(&mut self, io: &mut dyn Io, file: FileId) {
        let Some(f) = self.files.get_mut(&file) else { return };
        let Some((_, mode)) = f.lease else { return };
        if !self.mds.session_is_sure(io.now()) {
            // Others may have the file by now, and have locked it. An answer comes only in a session that is sure.
            let is_owing = mode == LeaseMode::Read && f.flocks.untold().is_some();
            if (is_owing || f.flocks.has_waiters()) && !std::mem::replace(&mut f.flocks.telling, true) {
                let answered: Then<MdsReply> = Box::new(move |core, io, reply| {
                    if let Err(why) = reply {
                        core.flocks_in_vain(io, file, &why);
                    }
                    core.flocks_go_on(io, file);
                });
                self.mds_ask(io, MdsRequest::GetAttr { file }, answered);
            }
            return;
        }
        let alone = mode == LeaseMode::Write;
        let answers = f.flocks.settle(alone);
        if mode == LeaseMode::Read
            && let Some(lock) = f.flocks.untold()
        {
            self.share(io, file, lock);
        }
        self.keep_file(file);
        for (then, outcome) in answers {
            then(self, io, Ok(outcome));
        }
    }

    /// Tells the MDS that others may read the file too, and which lock this host has on it.
    fn share(&mut self, io: &mut dyn Io, file: FileId, lock: Lock) {
        let Some(f) = self.files.get_mut(&file) else { return };
        let Some((lease, _)) = f.lease else { return };
        f.flocks.telling = true;
        self.keep_file(file);
        let client = self.mds.client().unwrap_or_default();
        let request = MdsRequest::Share { client, file, lease, lock };
        self.mds_call(
            io,
            request,
            Box::new(move |core, io, reply| core.shared(io, file, lease, lock, reply)),
        );
    }

    fn shared(&mut self, io: &mut dyn Io, file: FileId, lease: LeaseId, lock: Lock, reply: Result<MdsReply>) {
        let Some(f) = self.files.get_mut(&file) else { return };
        let is_current = f.lease.is_some_and(|(now, _)| now == lease);
        let error = match reply {
            Err(error) if is_current => error,
            _ => {
                // Under another lease the MDS was told nothing yet.
                if is_current {
                    f.flocks.told = Some(lock);
                }
                return self.flocks_go_on(io, file);
            }
        };
        let (ended, outcome) = match error.status() {
            Some(Status::FileBusy) => (f.flocks.refused(lock), Ok(Flocked::Busy)),
            _ => {
                f.flocks.told = None;
                (f.flocks.waiters(), Err(error))
            }
        };
        self.after(io, ASK_AGAIN, Box::new(move |core, io| core.flocks_go_on(io, file)));
        ended.into_iter().for_each(|then| then(self, io, outcome.clone()));
    }

    fn flocks_go_on(&mut self, io: &mut dyn Io, file: FileId) {
        if let Some(f) = self.files.get_mut(&file) {
            f.flocks.telling = false;
        }
        self.flocks_settle(io, file);
    }

    /// The file has another lease, under which the MDS knows of no locks.
    pub(in crate::core) fn flocks_forgotten(&mut self, io: &mut dyn Io, file: FileId) {
        if let Some(f) = self.files.get_mut(&file) {
            f.flocks.told = Some(None);
        }
        self.flocks_settle(io, file);
    }

    /// No metadata server has answered for too long.
    pub(in crate::core) fn flocks_in_vain(&mut self, io: &mut dyn Io, file: FileId, why: &ClientError) {
        let waiters = self.files.get_mut(&file).map_or_else(Vec::new, |f| f.flocks.waiters());
        waiters.into_iter().for_each(|then| then(self, io, Err(why.clone())));
    }

    pub(in crate::core) fn flocks_lost(&mut self, io: &mut dyn Io, file: FileId, why: &ClientError) {
        let Some(f) = self.files.get_mut(&file) else { return };
        let waiters = std::mem::take(&mut f.flocks).waiters();
        waiters.into_iter().for_each(|then| then(self, io, Err(why.clone())));
    }

    pub(in crate::core) fn interrupt(&mut self, io: &mut dyn Io, waits: u64) {
        if let Some(then) = self.files.values_mut().find_map(|f| f.flocks.interrupt(waits)) {
            then(self, io, Ok(Flocked::Interrupted));
        }
        self.interrupt_lock(io, waits);
    }

    /// Soon lets other hosts read a file that was written here, and is only open for reading now.
    pub(in crate::core) fn share_soon(&mut self, io: &mut dyn Io, file: FileId) {
        let unwritten = self.files.get_mut(&file).filter(|f| f.unwritten_lease().is_some());
        if unwritten.is_some_and(|f| !std::mem::replace(&mut f.shares_soon, true)) {
            self.after(io, SHARE_AFTER, Box::new(move |core, io| core.share_unwritten(io, file)));
        }
    }

    fn share_unwritten(&mut self, io: &mut dyn Io, file: FileId) {
        let Some(f) = self.files.get_mut(&file) else { return };
        f.shares_soon = false;
        let Some(lease) = f.unwritten_lease() else { return };
        if !f.is_quiet() || f.flocks.telling {
            return self.share_soon(io, file);
        }
        if f.tell_mtime(io.now()) {
            let told: Then<()> = Box::new(move |core, io, _| core.share_soon(io, file));
            return self.record_size(io, file, told);
        }
        // From here on an `open` for writing asks the MDS.
        f.set_lease(Some((lease, LeaseMode::Read)));
        let lock = f.flocks.all_held();
        self.share(io, file, lock);
    }

    /// Another host waits to write to a file.
    pub(in crate::core) fn make_way(&mut self, io: &mut dyn Io, file: FileId) {
        let Some(f) = self.files.get_mut(&file) else { return };
        f.wanted_until = io.now().after(WANTED_FOR);
        if f.kept_unused {
            self.release_unused(io);
        }
        self.stop_leasing(io, file);
    }

    /// Gives up the lease if the file is only looked at here, and has no `flock`.
    pub(super) fn stop_leasing(&mut self, io: &mut dyn Io, file: FileId) {
        let may = |f: &File| {
            let only_looks =
                f.lookers > 0 && f.readers + f.writers == 0 && f.lease.is_some() && !f.is_looking();
            only_looks && !f.flocks.is_held() && !f.flocks.has_waiters()
        };
        if !self.files.get(&file).is_some_and(may) {
            return;
        }
        // If the file can't be kept, the writer still goes first.
        let kept: Then<()> = Box::new(move |core, io, _| {
            let unlocked = core.files.get_mut(&file).filter(|f| may(f));
            let Some(lease) = unlocked.and_then(|f| f.let_go(file, io.now())) else { return };
            core.keep_file(file);
            core.cache_closed(file);
            core.end_leases(io, vec![lease]);
        });
        self.keep(io, file, kept);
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
