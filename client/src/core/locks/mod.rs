//! Locks on ranges of bytes (`fcntl`) among the programs of all hosts, and files that stay readable here although
//! another host removes them. The MDS records both as this session's [`Holding`] of the file (docs/internals/locks.md).
//!
//! Invariants:
//! - from feature level 4 on, a lock is granted only in a session that is sure, and only if the MDS has recorded it or
//!   a delegation covers it;
//! - one request per file is in flight, and no lock of the file is granted meanwhile;
//! - what was written under an exclusive lock is durable before the MDS hears of its end;
//! - locks outlast a session only if no other host can have written to the file since. Otherwise the file is lost.

mod kept;
mod table;

use self::table::{GivenUp, Table};
use super::file::lease::ASK_AGAIN;
use super::mds::unexpected;
use super::{Alarm, ClientCore, Then, pass};
use crate::call::{LockCall, Locked, Unlock};
use crate::error::{ClientError, Result};
use crate::ledger::Kind;
use shards::sabotage::{Sabotage, on};
use shards::sorted::SortedMap;
use shards::{Io, Timestamp};
use std::time::Duration;
use wire::mds_api::{Holding, LeaseMode, LockKind, LockRequest, MAX_LOCKS, MdsReply, MdsRequest, RangeLock};
use wire::{ClientId, ClusterId, FeatureLevel, FileId, LeaseId, Status};

/// A delegation is requested once a lock of the file has come and gone, or this many are held. Locks that a program takes
/// and keeps go to the MDS at once.
const DELEGATE_AT_LOCKS: usize = 16;
/// An unused delegation is given back after this time.
const IDLE: Duration = Duration::from_secs(1);
/// Pause in requesting a delegation that another host was in the way of.
const NOT_AGAIN: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Locks {
    files: SortedMap<FileId, FileLocks>,
    /// Counts the sessions that have ended: answers from an earlier one grant nothing.
    session: u32,
}

#[derive(Default)]
struct FileLocks {
    held: Table,
    wishes: Vec<Wish>,
    /// Callers that wait until the MDS knows of a change, each with the number of requests that were sent before it.
    waiting: Vec<(u64, Then<()>)>,
    sent: u64,
    told: Told,
    /// The MDS has to be told what is held.
    is_stale: bool,
    /// A request, the sync before it or the pause after it is in progress.
    is_busy: bool,
    /// The file is open without a lease, so it needs a holding even without locks.
    is_kept: bool,
    /// An exclusive lock has ended since the file was last synced.
    owes_sync: bool,
    claim: Claim,
    /// See [`Locked::Yes`].
    epoch: u64,
    has_unlocked: bool,
    used: Timestamp,
    no_delegation_until: Timestamp,
    /// The ledger's record ([`kept`]).
    words: Vec<u64>,
}

/// What the MDS has recorded.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Told {
    #[default]
    Nothing,
    /// Or a delegation that is not used any more.
    Locks,
    Delegation(LockKind),
}

/// Whether the locks that are held here are valid on other hosts.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Claim {
    #[default]
    Valid,
    /// Their session, in the cluster with this identity, has ended. The file's next lease tells whether it has changed.
    InDoubt(Option<ClusterId>),
    /// Their session has ended while another host could write.
    Void,
    /// The file is unchanged, and the new session asks for them.
    Reclaimed,
}

struct Wish {
    id: u64,
    lock: RangeLock,
    /// The number of the request if it waits for the lock.
    waits: Option<u64>,
    since: Timestamp,
    /// Another host was in the way: the MDS is not asked again before this time.
    not_before: Timestamp,
    then: Then<Locked>,
}

/// A request in flight.
#[derive(Clone, Copy)]
struct Asked {
    session: u32,
    told: Told,
    /// The wish that it is for. Without one it reports what is held.
    wish: Option<u64>,
}

impl FileLocks {
    fn is_delegated(&self, kind: LockKind) -> bool {
        !self.is_busy && matches!(self.told, Told::Delegation(delegated) if delegated >= kind)
    }

    fn note(&mut self, given_up: GivenUp) {
        self.owes_sync |= given_up == Some(LockKind::Exclusive);
        self.has_unlocked |= given_up.is_some();
    }

    fn wants_delegation(&self, now: Timestamp) -> bool {
        (self.has_unlocked || self.held.0.len() >= DELEGATE_AT_LOCKS) && now >= self.no_delegation_until
    }

    fn give_back(&mut self) {
        if matches!(self.told, Told::Delegation(_)) {
            (self.told, self.is_stale) = (Told::Locks, true);
        }
    }

    /// Whether a wish may end by what this host knows. `decides`: the MDS need not be asked for locks up to this kind.
    fn decide(&mut self, at: usize, decides: Option<LockKind>) -> Option<Locked> {
        let Wish { lock, waits, .. } = self.wishes[at];
        if self.held.against(&lock).next().is_some() {
            return waits.is_none().then_some(Locked::Busy);
        }
        // It may cut one of its owner's ranges in two.
        if self.held.0.len() + 2 > MAX_LOCKS {
            return Some(Locked::TooMany);
        }
        (decides >= Some(lock.kind)).then(|| self.grant(lock))
    }

    fn grant(&mut self, lock: RangeLock) -> Locked {
        let given_up = self.held.lock(lock);
        self.note(given_up);
        Locked::Yes { epoch: self.epoch }
    }

    /// Ends the wishes that need no request.
    fn settle(&mut self, decides: Option<LockKind>) -> Vec<(Then<Locked>, Locked)> {
        let (mut answers, mut at) = (Vec::new(), 0);
        while at < self.wishes.len() {
            match self.decide(at, decides) {
                Some(outcome) => {
                    answers.push((self.wishes.remove(at).then, outcome));
                    at = 0; // An owner that has weakened its lock may have made way for an earlier wish.
                }
                None => at += 1,
            }
        }
        answers
    }

    fn is_unused(&self) -> bool {
        let has_callers = !self.wishes.is_empty() || !self.waiting.is_empty();
        self.told == Told::Nothing && self.held.is_empty() && !self.is_busy && !has_callers
    }
}

impl Locks {
    /// Whether the lock's owner would wait for an owner that waits for it, directly or by way of others on this host.
    fn would_deadlock(&self, file: FileId, lock: &RangeLock) -> bool {
        let mut awaited: Vec<u64> = Vec::new();
        let add = |awaited: &mut Vec<u64>, locks: &FileLocks, wanted: &RangeLock| {
            for held in locks.held.against(wanted) {
                if !awaited.contains(&held.owner) {
                    awaited.push(held.owner);
                }
            }
        };
        self.files.get(&file).into_iter().for_each(|locks| add(&mut awaited, locks, lock));
        let mut next = 0;
        while let Some(&owner) = awaited.get(next) {
            next += 1;
            for locks in self.files.values() {
                let theirs =
                    locks.wishes.iter().filter(|wish| wish.lock.owner == owner && wish.waits.is_some());
                theirs.for_each(|wish| add(&mut awaited, locks, &wish.lock));
            }
        }
        awaited.contains(&lock.owner)
    }
}

fn ignore() -> Then<()> {
    Box::new(|_, _, _| ())
}

fn request(request: LockRequest) -> MdsRequest {
    MdsRequest::Locks(Box::new(request))
}

impl ClientCore {
    pub(super) fn on_lock_call(&mut self, io: &mut dyn Io, call: LockCall) {
        match call {
            LockCall::Lock { file, lock, waits, done } => self.lock_range(io, file, lock, waits, pass(done)),
            LockCall::Unlock { file, which, done } => self.unlock_ranges(io, file, which, pass(done)),
            LockCall::Test { file, lock, done } => {
                let now = io.now();
                self.test_range(io, file, lock, now, pass(done));
            }
        }
    }

    /// Below feature level 4 the MDS knows no such locks, and they hold within this host.
    fn shares_locks(&self) -> bool {
        self.level >= FeatureLevel::L4
    }

    fn check_lock(&mut self, file: FileId, lock: &RangeLock) -> Result<()> {
        self.open_file(file)?;
        if lock.is_valid() { Ok(()) } else { Err(ClientError::Invalid("the range of a lock")) }
    }

    fn lock_range(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        lock: RangeLock,
        waits: Option<u64>,
        then: Then<Locked>,
    ) {
        if let Err(why) = self.check_lock(file, &lock) {
            return then(self, io, Err(why));
        }
        if waits.is_some() && self.locks.would_deadlock(file, &lock) {
            return then(self, io, Ok(Locked::Deadlock));
        }
        let (id, now) = (self.next_id(), io.now());
        let locks = self.locks.files.entry(file).or_default();
        locks.used = now;
        locks.wishes.push(Wish { id, lock, waits, since: now, not_before: now, then });
        self.settle_locks(io, file);
    }

    /// `then` runs when other hosts can have the ranges.
    pub(super) fn unlock_ranges(&mut self, io: &mut dyn Io, file: FileId, which: Unlock, then: Then<()>) {
        let Some(locks) = self.locks.files.get_mut(&file) else { return then(self, io, Ok(())) };
        // The kernel keeps a file open while a call waits, so the program of such a wish was killed.
        let is_dead = |wish: &mut Wish| which == Unlock::All || which == Unlock::Handle(wish.lock.handle);
        let dead: Vec<Wish> = locks.wishes.extract_if(.., is_dead).collect();
        let given_up = locks.held.unlock(which);
        locks.note(given_up);
        if locks.held.is_empty() {
            locks.claim = Claim::Valid;
        }
        let at_once = match given_up.is_none() || locks.is_delegated(LockKind::Shared) {
            true => Some(then),
            false => {
                locks.is_stale = true;
                locks.waiting.push((locks.sent, then));
                None
            }
        };
        self.settle_locks(io, file);
        dead.into_iter().for_each(|wish| (wish.then)(self, io, Ok(Locked::Interrupted)));
        at_once.into_iter().for_each(|then| then(self, io, Ok(())));
    }

    /// No program has the file open any more.
    pub(super) fn locks_closed(&mut self, io: &mut dyn Io, file: FileId) {
        if self.locks.files.contains_key(&file) {
            self.unlock_ranges(io, file, Unlock::All, ignore());
        }
    }

    fn test_range(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        lock: RangeLock,
        since: Timestamp,
        then: Then<Option<RangeLock>>,
    ) {
        if let Err(why) = self.check_lock(file, &lock) {
            return then(self, io, Err(why));
        }
        let locks = self.locks.files.get(&file);
        let here = locks.and_then(|locks| locks.held.against(&lock).next().copied());
        let is_delegated =
            locks.is_some_and(|locks| locks.is_delegated(lock.kind)) && self.mds.session_is_sure(io.now());
        if here.is_some() || is_delegated || !self.shares_locks() {
            return then(self, io, Ok(here));
        }
        let answered: Then<MdsReply> = Box::new(move |core, io, reply| match reply {
            Ok(MdsReply::Locks(found)) => match found.first() {
                Some((_, Holding::Locks(theirs))) => then(core, io, Ok(theirs.first().copied())),
                _ => then(core, io, Ok(None)),
            },
            Ok(other) => then(core, io, Err(unexpected(&other))),
            Err(why)
                if why.status() == Some(Status::HolderAway)
                    && io.now().since(since) < core.config.io_timeout =>
            {
                core.after(
                    io,
                    ASK_AGAIN,
                    Box::new(move |core, io| core.test_range(io, file, lock, since, then)),
                );
            }
            Err(why) => then(core, io, Err(why)),
        });
        self.mds_call(io, request(LockRequest::Test { client: ClientId(0), file, lock }), answered);
    }

    /// Runs `then` when the file stays in existence while it is open here, with or without a lease. Fails with NotFound
    /// if it is gone already.
    pub(super) fn keep(&mut self, io: &mut dyn Io, file: FileId, then: Then<()>) {
        if !self.shares_locks() || on(Sabotage::DropFilesOfReaders) {
            return then(self, io, Ok(()));
        }
        let locks = self.locks.files.entry(file).or_default();
        let was_kept = std::mem::replace(&mut locks.is_kept, true);
        if locks.told != Told::Nothing
            && (was_kept && !locks.is_stale && locks.waiting.is_empty() || !locks.is_busy)
        {
            return then(self, io, Ok(()));
        }
        locks.is_stale = true;
        locks.waiting.push((locks.sent, then));
        self.settle_locks(io, file);
    }

    /// Ends the wishes that can end, and sends the file's next request.
    pub(super) fn settle_locks(&mut self, io: &mut dyn Io, file: FileId) {
        let (shares, is_sure) = (self.shares_locks(), self.mds.session_is_sure(io.now()));
        let Some(locks) = self.locks.files.get_mut(&file) else { return };
        let decides = match locks.told {
            _ if !shares => Some(LockKind::Exclusive),
            Told::Delegation(kind)
                if !locks.is_busy && (is_sure || on(Sabotage::TrustOldLockDelegations)) =>
            {
                Some(kind)
            }
            _ => None,
        };
        let answers = locks.settle(decides);
        locks.keep_in(self.adoption.ledger(), file);
        let mut ended = Vec::new();
        if !shares {
            locks.is_stale = true; // For the time when the level rises.
            ended = std::mem::take(&mut locks.waiting);
        } else if !locks.is_busy && matches!(locks.claim, Claim::Valid | Claim::Reclaimed) {
            self.ask_for_locks(io, file);
        }
        answers.into_iter().for_each(|(then, outcome)| then(self, io, Ok(outcome)));
        ended.into_iter().for_each(|(_, then)| then(self, io, Ok(())));
    }

    /// Tells the MDS what is held if it does not know; otherwise asks for the first wish that only other hosts can refuse.
    fn ask_for_locks(&mut self, io: &mut dyn Io, file: FileId) {
        let now = io.now();
        let locks = self.locks.files.get_mut(&file).expect("it is being settled");
        let may_ask =
            |wish: &&Wish| wish.not_before <= now && locks.held.against(&wish.lock).next().is_none();
        let wish = locks.wishes.iter().find(may_ask).filter(|_| !locks.is_stale).map(|w| (w.id, w.lock));
        if wish.is_none() && !locks.is_stale {
            return;
        }
        let mut wanted = locks.held.clone();
        let weakens = wish.and_then(|(_, lock)| wanted.lock(lock)) == Some(LockKind::Exclusive);
        let owes_sync = std::mem::take(&mut locks.owes_sync);
        locks.is_busy = true;
        let f = self.files.get(&file);
        let writes = f.is_some_and(|f| matches!(f.lease, Some((_, LeaseMode::Write))));
        let holding = Holding::Locks(wanted.0);
        let holding = match holding.strongest() {
            Some(kind) if wish.is_some() && locks.wants_delegation(now) => {
                Some(Holding::Delegation(if writes { LockKind::Exclusive } else { kind }))
            }
            None if !locks.is_kept => None,
            _ => Some(holding),
        };
        let told = match holding {
            None => Told::Nothing,
            Some(Holding::Locks(_)) => Told::Locks,
            Some(Holding::Delegation(kind)) => Told::Delegation(kind),
        };
        (locks.is_stale, locks.sent) = (false, locks.sent + 1);
        let asked = Asked { session: self.locks.session, told, wish: wish.map(|(id, _)| id) };
        if told == Told::Nothing && locks.told == Told::Nothing {
            return self.locks_answered(io, file, asked, Ok(()));
        }
        // A file that is being given back has nothing left to write, and its size is ahead in the log.
        let syncs = (owes_sync || weakens) && f.is_some_and(|f| !f.releasing && f.lost.is_none());
        let client = ClientId(0);
        let asks = request(match holding {
            Some(holding) => LockRequest::Set { client, file, holding },
            None => LockRequest::Drop { client, file },
        });
        let answered: Then<MdsReply> =
            Box::new(move |core, io, reply| core.locks_answered(io, file, asked, reply.map(drop)));
        match syncs && !on(Sabotage::UnlockBeforeSync) {
            // A write that has failed is reported by `fsync` and `close`.
            true => self.sync(io, file, Box::new(move |core, io, _| core.mds_call(io, asks, answered))),
            false => self.mds_call(io, asks, answered),
        }
    }

    fn locks_answered(&mut self, io: &mut dyn Io, file: FileId, asked: Asked, result: Result<()>) {
        let (now, epoch, io_timeout) = (io.now(), self.next_id(), self.config.io_timeout);
        let (is_current, is_sure) = (asked.session == self.locks.session, self.mds.session_is_sure(now));
        let locks = self.locks.files.get_mut(&file).expect("it is busy");
        locks.is_busy = false;
        if !is_current {
            // The request may have been carried out in the new session.
            (locks.told, locks.is_stale) = (Told::Locks, true);
            return self.settle_locks(io, file);
        }
        let at = locks.wishes.iter().position(|wish| Some(wish.id) == asked.wish);
        let status = result.as_ref().err().and_then(ClientError::status);
        let (mut answer, mut pauses, mut is_lost) = (None, false, false);
        match (&result, at) {
            (Ok(()), _) => {
                (locks.told, locks.epoch) = (asked.told, epoch);
                if locks.claim == Claim::Reclaimed {
                    locks.claim = Claim::Valid;
                }
                match at.filter(|_| is_sure) {
                    Some(at) => {
                        let Wish { lock, then, .. } = locks.wishes.remove(at);
                        locks.used = now;
                        locks.held.lock(lock);
                        answer = Some((then, Ok(Locked::Yes { epoch })));
                    }
                    // The MDS has recorded a lock that nobody has got.
                    None if asked.wish.is_some() => (locks.is_stale, pauses) = (true, !is_sure),
                    None => {}
                }
            }
            (Err(_), _) if status == Some(Status::FileBusy) && matches!(asked.told, Told::Delegation(_)) => {
                locks.no_delegation_until = now.after(NOT_AGAIN);
            }
            (Err(why), Some(at)) => {
                let Wish { waits, since, .. } = locks.wishes[at];
                let outcome = match status {
                    Some(Status::FileBusy | Status::HolderAway) if waits.is_some() => None,
                    Some(Status::HolderAway) if now.since(since) < io_timeout => None,
                    Some(Status::FileBusy) => Some(Ok(Locked::Busy)),
                    _ => Some(Err(why.clone())),
                };
                locks.wishes[at].not_before = now.after(ASK_AGAIN);
                answer = outcome.map(|outcome| (locks.wishes.remove(at).then, outcome));
            }
            (Err(_), None) if asked.wish.is_some() => {}
            // Nothing can keep the MDS from forgetting a file, except that it has forgotten the session.
            (Err(_), None) if asked.told == Told::Nothing => locks.told = Told::Nothing,
            (Err(_), None) => {
                let is_taken = status == Some(Status::FileBusy) && locks.claim == Claim::Reclaimed;
                is_lost = !locks.held.is_empty() && (is_taken || status == Some(Status::NotFound));
                (locks.is_kept, locks.is_stale, pauses) =
                    (locks.is_kept && !locks.held.is_empty(), true, true);
            }
        }
        if locks.is_stale {
            locks.give_back();
        }
        locks.keep_in(self.adoption.ledger(), file);
        // A request that asks for more and is refused has reported nothing.
        let (sent, has_reported) = (locks.sent, result.is_ok() || asked.wish.is_none());
        let ended: Vec<_> =
            locks.waiting.extract_if(.., |(before, _)| has_reported && *before < sent).collect();
        let is_awaited = locks.wishes.iter().any(|wish| wish.not_before > now);
        locks.is_busy = pauses;
        if pauses || is_awaited && result.is_err() {
            let again: Alarm = Box::new(move |core, io| {
                if let Some(locks) = core.locks.files.get_mut(&file).filter(|_| pauses) {
                    locks.is_busy = false;
                }
                core.settle_locks(io, file);
            });
            self.after(io, ASK_AGAIN, again);
        }
        if is_lost {
            self.lose_locked_file(io, file, "its locks could not be renewed");
        }
        if let Some((then, outcome)) = answer {
            if matches!(outcome, Ok(Locked::Yes { .. })) {
                self.drop_caches(io);
            }
            then(self, io, outcome);
        }
        ended.into_iter().for_each(|(_, then)| then(self, io, result.clone()));
        self.settle_locks(io, file);
    }

    fn lose_locked_file(&mut self, io: &mut dyn Io, file: FileId, why: &str) {
        let lease = self.files.get(&file).and_then(|f| f.lease).filter(|(lease, _)| *lease != LeaseId(0));
        self.file_lost(io, file, why);
        if let Some((lease, _)) = lease {
            self.tell_stopped(io, file, lease);
        }
    }

    /// Another host asks about the file's locks.
    pub(super) fn locks_recalled(&mut self, io: &mut dyn Io, file: FileId) {
        let Some(locks) = self.locks.files.get_mut(&file) else { return };
        locks.no_delegation_until = io.now().after(NOT_AGAIN);
        locks.give_back();
        self.settle_locks(io, file);
    }

    pub(super) fn interrupt_lock(&mut self, io: &mut dyn Io, waits: u64) {
        let interrupted = self.locks.files.values_mut().find_map(|locks| {
            let at = locks.wishes.iter().position(|wish| wish.waits == Some(waits))?;
            Some(locks.wishes.remove(at))
        });
        if let Some(wish) = interrupted {
            (wish.then)(self, io, Ok(Locked::Interrupted));
        }
    }

    /// Fails all who wait: no metadata server has answered for too long, or the file is lost.
    pub(super) fn locks_in_vain(&mut self, io: &mut dyn Io, file: FileId, why: &ClientError) {
        let Some(locks) = self.locks.files.get_mut(&file) else { return };
        let (wishes, waiting) = (std::mem::take(&mut locks.wishes), std::mem::take(&mut locks.waiting));
        wishes.into_iter().for_each(|wish| (wish.then)(self, io, Err(why.clone())));
        waiting.into_iter().for_each(|(_, then)| then(self, io, Err(why.clone())));
    }

    pub(super) fn locks_lost(&mut self, io: &mut dyn Io, file: FileId, why: &ClientError) {
        self.locks_in_vain(io, file, why);
        self.locks_closed(io, file);
    }

    /// Call this while the files still have the leases of the session that has ended.
    pub(super) fn locks_lost_with_session(&mut self) {
        self.locks.session += 1;
        let cluster = self.stamp().id;
        for (file, locks) in self.locks.files.iter_mut() {
            let was_told = std::mem::take(&mut locks.told) != Told::Nothing;
            locks.is_stale = true;
            if (was_told || locks.claim == Claim::Reclaimed) && !locks.held.is_empty() {
                let could_change = self.files.get(file).is_some_and(|f| f.is_looking());
                locks.claim = match locks.claim {
                    _ if could_change => Claim::Void,
                    Claim::Valid | Claim::Reclaimed => Claim::InDoubt(cluster),
                    doubted => doubted,
                };
                locks.keep_in(self.adoption.ledger(), *file);
            }
        }
    }

    /// The MDS has answered an `Open`. Returns whether the file's locks, if they are of an earlier session, go on.
    /// `is_reclaimed`: the answer is the write lease that was held before, which the MDS checks by itself.
    pub(super) fn locks_survive(
        &mut self,
        file: FileId,
        lease: LeaseId,
        written_by: LeaseId,
        is_reclaimed: bool,
    ) -> bool {
        let cluster = self.stamp().id;
        let (Some(locks), Some(f)) = (self.locks.files.get_mut(&file), self.files.get(&file)) else {
            return true;
        };
        let survive = match locks.claim {
            Claim::Valid | Claim::Reclaimed => return true,
            Claim::Void => false,
            // A recovery of the metadata changes the version of every file.
            Claim::InDoubt(then) => {
                lease != LeaseId(0) && (is_reclaimed || written_by == f.version || then != cluster)
            }
        } || on(Sabotage::ReclaimLocksAnyway);
        locks.claim = if survive { Claim::Reclaimed } else { Claim::Void };
        survive
    }

    /// Gives back what is not used any more, and tells the MDS what it has missed.
    pub(super) fn locks_tick(&mut self, io: &mut dyn Io) {
        let (now, shares, open) = (io.now(), self.shares_locks(), &self.files);
        let (mut due, ledger) = (Vec::new(), self.adoption.ledger());
        self.locks.files.retain(|file, locks| {
            let is_open = open.contains_key(file);
            if !is_open && (std::mem::take(&mut locks.is_kept) || !locks.held.is_empty()) {
                (locks.held, locks.claim) = (Table::default(), Claim::Valid);
                locks.is_stale = true;
                locks.give_back();
            }
            if now.since(locks.used) >= IDLE && !locks.is_busy {
                locks.give_back();
            }
            if shares && !locks.is_busy && (locks.is_stale || !locks.wishes.is_empty()) {
                due.push(*file);
            }
            let stays = is_open || !locks.is_unused();
            if let Some(ledger) = ledger.filter(|_| !stays) {
                ledger.remove(Kind::RangeLocks, file.0);
            }
            stays
        });
        due.into_iter().for_each(|file| self.settle_locks(io, file));
    }
}
