//! Locks on ranges of bytes (`fcntl`) among the programs of all hosts, and files that stay readable here although
//! another host removes them. The MDS records both as this session's [`Holding`] of the file (docs/internals/locks.md).
//!
//! Invariants:
//! - a lock is granted only in a session that is sure, and only if the MDS has recorded it or a delegation covers it;
//! - one request per file is in flight, and no lock of the file is granted meanwhile;
//! - what was written under an exclusive lock is durable before the MDS hears of its end;
//! - locks outlast a session only if no other host can have written to the file since. Otherwise the file is lost.

mod kept;
mod table;

use self::table::{GivenUp, Table};
use super::requests::{ASK_AGAIN, RequestId};
use crate::call::{Locked, Unlock};
use crate::error::{ClientError, Result};
use crate::takeover_log::{Kind, TakeoverLog};
use shards::Timestamp;
use shards::mutant::{Mutant, on};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use wire::mds_api::{Holding, LockKind, LockRequest, MAX_LOCKS, RangeLock};
use wire::{ClientId, ClusterId, FileId, Status};

/// A delegation is requested once a lock of the file has come and gone, or this many are held. Locks that a program takes
/// and keeps go to the MDS at once.
const DELEGATE_AT_LOCKS: usize = 16;
/// An unused delegation is given back after this time.
const IDLE: Duration = Duration::from_secs(1);
/// Pause in requesting a delegation that another host was in the way of.
const NOT_AGAIN: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct Locks {
    /// The files that have changed since the last tick, or have something due. A tick visits no other.
    watched: BTreeSet<FileId>,
    files: BTreeMap<FileId, FileLocks>,
    /// Counts the sessions that have ended: answers from an earlier one grant nothing.
    session: u32,
    last_epoch: u64,
    takeover_log: Option<Arc<TakeoverLog>>,
    pub page_writer: Option<crate::call::PageWriter>,
}

#[derive(Default)]
struct FileLocks {
    held: Table,
    wishes: Vec<Wish>,
    /// Requests that wait until the MDS knows of a change, each with the number of requests that were sent before it.
    waiting: Vec<(u64, RequestId)>,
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
    /// The takeover log's record ([`kept`]).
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
    request: RequestId,
    lock: RangeLock,
    /// The number of the request if it waits for the lock.
    waits: Option<u64>,
    since: Timestamp,
    /// Another host was in the way: the MDS is not asked again before this time.
    not_before: Timestamp,
}

/// A request in flight.
#[derive(Clone, Copy)]
pub struct Asked {
    session: u32,
    told: Told,
    /// The wish that it is for. Without one it reports what is held.
    wish: Option<RequestId>,
}

/// The next request for a file.
pub struct Report {
    pub asked: Asked,
    /// `None`: the MDS knows of nothing, and there is nothing to tell.
    pub request: Option<LockRequest>,
    /// What was written under an exclusive lock must be durable first.
    pub needs_sync: bool,
}

/// What follows from an answer of the MDS.
#[derive(Default)]
pub struct Answered {
    pub wish: Option<(RequestId, Result<Locked>)>,
    /// Those that have waited for the MDS to know.
    pub waiters: Vec<RequestId>,
    /// The locks could not be renewed.
    pub is_lost: bool,
    /// The file is to be settled again after [`ASK_AGAIN`].
    pub retries: bool,
    /// No request is sent until then: [`Locks::end_pause`] must follow.
    pub pauses: bool,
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
    fn settle(&mut self, decides: Option<LockKind>) -> Vec<(RequestId, Locked)> {
        let (mut answers, mut at) = (Vec::new(), 0);
        while at < self.wishes.len() {
            match self.decide(at, decides) {
                Some(outcome) => {
                    answers.push((self.wishes.remove(at).request, outcome));
                    at = 0; // An owner that has weakened its lock may have made way for an earlier wish.
                }
                None => at += 1,
            }
        }
        answers
    }

    fn awaits_tick(&self) -> bool {
        self.is_stale || !self.wishes.is_empty() || matches!(self.told, Told::Delegation(_))
    }

    fn is_unused(&self) -> bool {
        let has_callers = !self.wishes.is_empty() || !self.waiting.is_empty();
        self.told == Told::Nothing && self.held.is_empty() && !self.is_busy && !has_callers
    }
}

/// The key with which a file's locks are changed.
fn watch<'a>(watched: &mut BTreeSet<FileId>, file: &'a FileId) -> &'a FileId {
    watched.insert(*file);
    file
}

impl Locks {
    /// The next tick ends what is left of the file's locks.
    pub fn note_closed(&mut self, file: FileId) {
        self.watched.extend(self.files.contains_key(&file).then_some(file));
    }

    /// Whether the lock's owner would wait for an owner that waits for it, directly or by way of others on this host.
    pub fn would_deadlock(&self, file: FileId, lock: &RangeLock) -> bool {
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

    pub fn add_wish(
        &mut self,
        file: FileId,
        request: RequestId,
        lock: RangeLock,
        waits: Option<u64>,
        now: Timestamp,
    ) {
        let locks = self.files.entry(*watch(&mut self.watched, &file)).or_default();
        locks.used = now;
        locks.wishes.push(Wish { request, lock, waits, since: now, not_before: now });
    }

    /// Ends locks. Returns the requests of killed programs, and whether `waiter` waits until other hosts can have the
    /// ranges.
    pub fn unlock(
        &mut self,
        file: FileId,
        which: Unlock,
        waiter: Option<RequestId>,
    ) -> (Vec<RequestId>, bool) {
        let Some(locks) = self.files.get_mut(watch(&mut self.watched, &file)) else {
            return (Vec::new(), false);
        };
        // The kernel keeps a file open while a call waits, so the program of such a wish was killed.
        let is_dead = |wish: &mut Wish| which == Unlock::All || which == Unlock::Handle(wish.lock.handle);
        let dead = locks.wishes.extract_if(.., is_dead).map(|wish| wish.request).collect();
        let given_up = locks.held.unlock(which);
        locks.note(given_up);
        if locks.held.is_empty() {
            locks.claim = Claim::Valid;
        }
        let must_tell = given_up.is_some() && !locks.is_delegated(LockKind::Shared);
        if must_tell {
            locks.is_stale = true;
            locks.waiting.extend(waiter.map(|waiter| (locks.sent, waiter)));
        }
        (dead, must_tell)
    }

    /// A lock of this host that excludes `lock`.
    pub fn against(&self, file: FileId, lock: &RangeLock) -> Option<RangeLock> {
        self.files.get(&file)?.held.against(lock).next().copied()
    }

    /// The write lock of a QEMU here, unless this handle has one too.
    pub fn of_other_qemu(&self, file: FileId, handle: Option<u64>) -> Option<RangeLock> {
        let mut of_qemus = self.files.get(&file)?.held.0.iter().filter(|lock| lock.is_qemus_write_lock());
        let has_own = of_qemus.clone().any(|lock| Some(lock.handle) == handle);
        of_qemus.next().copied().filter(|_| !has_own)
    }

    /// Whether a program here has a write lock in the file, or is getting one.
    pub fn has_write_lock(&self, file: FileId) -> bool {
        self.files.get(&file).is_some_and(|locks| {
            locks
                .held
                .0
                .iter()
                .chain(locks.wishes.iter().map(|wish| &wish.lock))
                .any(RangeLock::is_write_lock)
        })
    }

    pub fn is_delegated(&self, file: FileId, kind: LockKind) -> bool {
        self.files.get(&file).is_some_and(|locks| locks.is_delegated(kind))
    }

    /// The file is to stay in existence while it is open here. True: `waiter` is returned when the MDS knows that.
    pub fn keep(&mut self, file: FileId, waiter: RequestId) -> bool {
        let locks = self.files.entry(*watch(&mut self.watched, &file)).or_default();
        let was_kept = std::mem::replace(&mut locks.is_kept, true);
        let is_known = locks.told != Told::Nothing
            && (was_kept && !locks.is_stale && locks.waiting.is_empty() || !locks.is_busy);
        if !is_known {
            locks.is_stale = true;
            locks.waiting.push((locks.sent, waiter));
        }
        !is_known
    }

    /// Ends the wishes that need no request.
    pub fn settle(&mut self, file: FileId, is_sure: bool) -> Vec<(RequestId, Locked)> {
        let Some(locks) = self.files.get_mut(watch(&mut self.watched, &file)) else { return Vec::new() };
        let is_valid = !locks.is_busy && (is_sure || on(Mutant::TrustOldLockDelegations));
        let answers = locks.settle(if let (Told::Delegation(kind), true) = (locks.told, is_valid) {
            Some(kind)
        } else {
            None
        });
        kept::update(self.takeover_log.as_deref(), file, locks);
        answers
    }

    /// Tells the MDS what is held if it does not know; otherwise asks for the first wish that only other hosts can refuse.
    /// [`Locks::answered`] must follow.
    pub fn next_report(&mut self, file: FileId, has_write_lease: bool, now: Timestamp) -> Option<Report> {
        let may_report =
            |locks: &&mut FileLocks| !locks.is_busy && matches!(locks.claim, Claim::Valid | Claim::Reclaimed);
        let locks = self.files.get_mut(watch(&mut self.watched, &file)).filter(may_report)?;
        let may_ask =
            |wish: &&Wish| wish.not_before <= now && locks.held.against(&wish.lock).next().is_none();
        let wish = locks.wishes.iter().find(may_ask).filter(|_| !locks.is_stale).map(|w| (w.request, w.lock));
        if wish.is_none() && !locks.is_stale {
            return None;
        }
        let mut wanted = locks.held.clone();
        let weakens = wish.and_then(|(_, lock)| wanted.lock(lock)) == Some(LockKind::Exclusive);
        let needs_sync = std::mem::take(&mut locks.owes_sync) || weakens;
        let holding = Holding::Locks(wanted.0);
        let client = ClientId(0);
        let (told, request) = match holding.strongest() {
            Some(kind) if wish.is_some() && locks.wants_delegation(now) => {
                let kind = if has_write_lease { LockKind::Exclusive } else { kind };
                (
                    Told::Delegation(kind),
                    Some(LockRequest::Set { client, file, holding: Holding::Delegation(kind) }),
                )
            }
            None if !locks.is_kept => {
                (Told::Nothing, (locks.told != Told::Nothing).then_some(LockRequest::Drop { client, file }))
            }
            _ => (Told::Locks, Some(LockRequest::Set { client, file, holding })),
        };
        (locks.is_busy, locks.is_stale, locks.sent) = (true, false, locks.sent + 1);
        let asked = Asked { session: self.session, told, wish: wish.map(|(request, _)| request) };
        Some(Report { asked, request, needs_sync })
    }

    /// A wish that does not wait for its lock waits for a holder that is down until `timeout` has passed.
    pub fn answered(
        &mut self,
        file: FileId,
        asked: Asked,
        result: &Result<()>,
        is_sure: bool,
        (now, timeout): (Timestamp, Duration),
    ) -> Answered {
        let locks = self
            .files
            .get_mut(watch(&mut self.watched, &file))
            .filter(|locks| locks.is_busy)
            .expect("a report is in flight");
        locks.is_busy = false;
        let mut answered = Answered::default();
        if asked.session != self.session {
            // The request may have been carried out in the new session.
            (locks.told, locks.is_stale) = (Told::Locks, true);
            return answered;
        }
        let at = locks.wishes.iter().position(|wish| Some(wish.request) == asked.wish);
        let status = result.as_ref().err().and_then(ClientError::status);
        match (result, at) {
            (Ok(()), _) => {
                self.last_epoch += 1;
                (locks.told, locks.epoch) = (asked.told, self.last_epoch);
                if locks.claim == Claim::Reclaimed {
                    locks.claim = Claim::Valid;
                }
                match at.filter(|_| is_sure) {
                    Some(at) => {
                        let Wish { lock, request, .. } = locks.wishes.remove(at);
                        locks.used = now;
                        locks.held.lock(lock);
                        answered.wish = Some((request, Ok(Locked::Yes { epoch: locks.epoch })));
                    }
                    // The MDS has recorded a lock that nobody has got.
                    None if asked.wish.is_some() => (locks.is_stale, answered.pauses) = (true, !is_sure),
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
                    Some(Status::HolderAway) if now.since(since) < timeout => None,
                    Some(Status::FileBusy) => Some(Ok(Locked::Busy)),
                    _ => Some(Err(why.clone())),
                };
                locks.wishes[at].not_before = now.after(ASK_AGAIN);
                answered.wish = outcome.map(|outcome| (locks.wishes.remove(at).request, outcome));
            }
            (Err(_), None) if asked.wish.is_some() => {}
            // Nothing can keep the MDS from forgetting a file, except that it has forgotten the session.
            (Err(_), None) if asked.told == Told::Nothing => locks.told = Told::Nothing,
            (Err(_), None) => {
                let is_taken = status == Some(Status::FileBusy) && locks.claim == Claim::Reclaimed;
                answered.is_lost = !locks.held.is_empty() && (is_taken || status == Some(Status::NotFound));
                (locks.is_kept, locks.is_stale, answered.pauses) =
                    (locks.is_kept && !locks.held.is_empty(), true, true);
            }
        }
        if locks.is_stale {
            locks.give_back();
        }
        kept::update(self.takeover_log.as_deref(), file, locks);
        // A request that asks for more and is refused has reported nothing.
        let (sent, has_reported) = (locks.sent, result.is_ok() || asked.wish.is_none());
        let ended = locks.waiting.extract_if(.., |(before, _)| has_reported && *before < sent);
        answered.waiters = ended.map(|(_, waiter)| waiter).collect();
        answered.retries =
            answered.pauses || result.is_err() && locks.wishes.iter().any(|wish| wish.not_before > now);
        locks.is_busy = answered.pauses;
        answered
    }

    pub fn end_pause(&mut self, file: FileId) {
        self.files.get_mut(watch(&mut self.watched, &file)).expect("a file stays while it is busy").is_busy =
            false;
    }

    /// Another host asks about the file's locks.
    pub fn recall(&mut self, file: FileId, now: Timestamp) {
        if let Some(locks) = self.files.get_mut(watch(&mut self.watched, &file)) {
            locks.no_delegation_until = now.after(NOT_AGAIN);
            locks.give_back();
        }
    }

    pub fn interrupt(&mut self, waits: u64) -> Option<RequestId> {
        self.watched.extend(self.files.keys());
        self.files.values_mut().find_map(|locks| {
            let at = locks.wishes.iter().position(|wish| wish.waits == Some(waits))?;
            Some(locks.wishes.remove(at).request)
        })
    }

    /// All requests that wait, for a lock or for the MDS.
    pub fn take_waiters(&mut self, file: FileId) -> Vec<RequestId> {
        let Some(locks) = self.files.get_mut(watch(&mut self.watched, &file)) else { return Vec::new() };
        let wishes = locks.wishes.drain(..).map(|wish| wish.request);
        wishes.chain(locks.waiting.drain(..).map(|(_, waiter)| waiter)).collect()
    }

    pub fn session_lost(
        &mut self,
        cluster: Option<ClusterId>,
        was_writable_elsewhere: impl Fn(FileId) -> bool,
    ) {
        self.session += 1;
        self.watched.extend(self.files.keys());
        for (file, locks) in self.files.iter_mut() {
            let was_told = std::mem::take(&mut locks.told) != Told::Nothing;
            locks.is_stale = true;
            if (was_told || locks.claim == Claim::Reclaimed) && !locks.held.is_empty() {
                locks.claim = match locks.claim {
                    _ if was_writable_elsewhere(*file) => Claim::Void,
                    Claim::Valid | Claim::Reclaimed => Claim::InDoubt(cluster),
                    doubted => doubted,
                };
                kept::update(self.takeover_log.as_deref(), *file, locks);
            }
        }
    }

    /// The MDS has answered an `Open`. Returns whether the file's locks, if they are of an earlier session, go on.
    pub fn survive(
        &mut self,
        file: FileId,
        has_lease: bool,
        is_unchanged: bool,
        cluster: Option<ClusterId>,
    ) -> bool {
        let Some(locks) = self.files.get_mut(watch(&mut self.watched, &file)) else { return true };
        let survive = match locks.claim {
            Claim::Valid | Claim::Reclaimed => return true,
            Claim::Void => false,
            // A recovery of the metadata changes the version of every file.
            Claim::InDoubt(then) => has_lease && (is_unchanged || then != cluster),
        } || on(Mutant::ReclaimLocksAnyway);
        locks.claim = if survive { Claim::Reclaimed } else { Claim::Void };
        survive
    }

    /// Gives back what is not used any more. Returns the files of which the MDS has something to hear.
    pub fn tick(&mut self, now: Timestamp, is_open: impl Fn(FileId) -> bool) -> Vec<FileId> {
        let mut due = Vec::new();
        self.watched.retain(|file| {
            let Some(locks) = self.files.get_mut(file) else { return false };
            let is_open = is_open(*file);
            if !is_open && (std::mem::take(&mut locks.is_kept) || !locks.held.is_empty()) {
                (locks.held, locks.claim) = (Table::default(), Claim::Valid);
                locks.is_stale = true;
                locks.give_back();
            }
            if now.since(locks.used) >= IDLE && !locks.is_busy {
                locks.give_back();
            }
            if !locks.is_busy && (locks.is_stale || !locks.wishes.is_empty()) {
                due.push(*file);
            }
            if is_open || !locks.is_unused() {
                return !is_open || locks.awaits_tick();
            }
            self.takeover_log.iter().for_each(|takeover_log| takeover_log.remove(Kind::RangeLocks, file.0));
            self.files.remove(file);
            false
        });
        due
    }

    /// `is_successor`: the locks that the takeover log shows are held.
    pub fn keep_in(&mut self, takeover_log: Arc<TakeoverLog>, is_successor: bool) {
        if is_successor {
            self.files = kept::restore(&takeover_log);
            self.watched.extend(self.files.keys());
        }
        self.takeover_log = Some(takeover_log);
    }
}
