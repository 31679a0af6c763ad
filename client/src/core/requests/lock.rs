//! Locks on ranges of bytes ([`crate::core::locks`] decides), and the requests that tell the MDS of them.

use super::{ASK_AGAIN, Ended, Kind, RequestId, Step, Task, done, done_as, resumes, spawn, waits, waits_if};
use super::{loss, sync};
use crate::call::{self, Locked};
use crate::core::actions::Action;
use crate::core::context::Context;
use crate::core::locks::{Asked, Report};
use crate::core::namespace::Scope;
use crate::error::{ClientError, Result};
use shards::mutant::{Mutant, on};
use strum::IntoStaticStr;
use wire::ask;
use wire::mds_api::MdsRequest;
use wire::mds_api::{Holding, LockRequest, RangeLock};
use wire::{FileId, Status};

fn check(cx: &mut Context, file: FileId, lock: &RangeLock) -> Result<()> {
    cx.files.usable(file)?;
    if lock.is_valid() { Ok(()) } else { Err(ClientError::Invalid("the range of a lock")) }
}

pub struct Lock {
    pub file: FileId,
    pub lock: RangeLock,
    /// The number of the request if it waits for the lock.
    pub waits: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Wait {
    Lock,
    Pages,
    Sync,
    Answer,
    /// The holder of a lock is down, and its session has not ended yet.
    Holder,
}

impl Kind for Lock {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let Lock { file, lock, waits: number } = *self;
        check(cx, file, &lock)?;
        if number.is_some() && cx.locks.would_deadlock(file, &lock) {
            return done(Locked::Deadlock);
        }
        cx.locks.add_wish(file, task.id(), lock, number, cx.io.now());
        settle(cx, file);
        waits(Wait::Lock)
    }

    fn resume(&mut self, _: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        done_as(ended)
    }
}

/// Ends when other hosts can have the ranges.
pub struct Unlock {
    pub file: FileId,
    pub which: call::Unlock,
}

impl Kind for Unlock {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        waits_if(unlock(cx, self.file, self.which, Some(task.id())), Wait::Answer)
    }

    fn resume(&mut self, _: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        done_as(ended)
    }
}

fn unlock(cx: &mut Context, file: FileId, which: call::Unlock, waiter: Option<RequestId>) -> bool {
    let (dead, waits) = cx.locks.unlock(file, which, waiter);
    settle(cx, file);
    dead.into_iter().for_each(|request| cx.requests.wake(request, Ok(Locked::Interrupted)));
    waits
}

/// No program has the file open any more, or it is lost.
pub fn unlock_all(cx: &mut Context, file: FileId) {
    unlock(cx, file, call::Unlock::All, None);
}

pub fn interrupt(cx: &mut Context, waits: u64) {
    if let Some(request) = cx.locks.interrupt(waits) {
        cx.requests.wake(request, Ok(Locked::Interrupted));
    }
}

/// Finds a lock that excludes this one.
pub struct TestLock {
    pub file: FileId,
    pub lock: RangeLock,
}

impl Kind for TestLock {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let TestLock { file, lock } = *self;
        check(cx, file, &lock)?;
        let here = cx.locks.against(file, &lock);
        if here.is_some() || cx.locks.is_delegated(file, lock.kind) && cx.is_sure() {
            return done(here);
        }
        task.ask(
            cx,
            MdsRequest::Locks(Box::new(LockRequest::Test { client: Default::default(), file, lock })),
            Wait::Answer,
        )
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        if wait == Wait::Holder {
            return self.start(cx, task);
        }
        match ended.reply::<ask::TestLock>() {
            Ok(found) => done(match found.first() {
                Some((_, Holding::Locks(theirs))) => theirs.first().copied(),
                _ => None,
            }),
            Err(why)
                if why.status() == Some(Status::HolderAway)
                    && cx.io.now().since(task.began()) < cx.config.io_timeout =>
            {
                task.sleep(cx, ASK_AGAIN, Wait::Holder)
            }
            Err(why) => Err(why),
        }
    }
}

/// Makes the file stay in existence while it is open here, with or without a lease. True: `waiter` is woken when that is
/// so, or with `NotFound` if the file is gone already.
pub fn keep(cx: &mut Context, file: FileId, waiter: RequestId) -> bool {
    let waits = !on(Mutant::DropFilesOfReaders) && cx.locks.keep(file, waiter);
    if waits {
        settle(cx, file);
    }
    waits
}

/// Ends the wishes that can end, and sends the file's next request.
pub fn settle(cx: &mut Context, file: FileId) {
    let answers = cx.locks.settle(file, cx.session.is_sure(cx.io.now()));
    answers.into_iter().for_each(|(request, outcome)| cx.requests.wake(request, Ok(outcome)));
    let has_write_lease = cx.files.is(file, |f| f.lease().is_write());
    if let Some(Report { asked, request, needs_sync }) =
        cx.locks.next_report(file, has_write_lease, cx.io.now())
    {
        spawn(cx, ReportLocks { file, asked, request: request.map(Box::new), needs_sync });
    }
}

pub fn pages_written(cx: &mut Context, request: u64) {
    cx.requests.wake(RequestId(request), Ok(()));
}

pub struct ReportLocks {
    pub file: FileId,
    asked: Asked,
    request: Option<Box<LockRequest>>,
    needs_sync: bool,
}

impl Kind for ReportLocks {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        // A file that is being given back has nothing left to write, and its size is ahead in the log.
        if self.request.is_some() && self.needs_sync && !on(Mutant::UnlockBeforeSync) {
            if cx.locks.page_writer.as_ref().is_some_and(|write| write(self.file, task.id().0)) {
                return waits(Wait::Pages);
            }
            return resumes(Wait::Pages, Ok(()));
        }
        resumes(Wait::Sync, Ok(()))
    }

    /// A write that has failed is reported by `fsync` and `close`, not here.
    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        if wait == Wait::Pages {
            return task.call(cx, sync::Sync::new(self.file), Wait::Sync);
        }
        if let Some(request) = self.request.take() {
            return task.ask(cx, MdsRequest::Locks(request), Wait::Answer);
        }
        let (file, now, result) = (self.file, cx.io.now(), ended.status());
        let answered = cx.locks.answered(
            file,
            self.asked,
            &result,
            cx.session.is_sure(now),
            (now, cx.config.io_timeout),
        );
        if answered.retries {
            cx.after(ASK_AGAIN, Action::SettleLocks { file, ends_pause: answered.pauses });
        }
        if answered.is_lost {
            loss::lose_and_return(cx, file, "its locks could not be renewed");
        }
        if let Some((request, outcome)) = answered.wish {
            if matches!(outcome, Ok(Locked::Yes { .. })) {
                cx.names.invalidate(Scope::All(now));
            }
            cx.requests.wake(request, outcome);
        }
        cx.requests.wake_all(answered.waiters, result);
        // After those who were woken, so that they see the locks as the answer has left them.
        done(cx.requests.soon(Action::SettleLocks { file, ends_pause: false }))
    }
}

/// Gives back what is not used any more, and tells the MDS what it has missed.
pub fn tick(cx: &mut Context) {
    let due = cx.locks.tick(cx.io.now(), |file| cx.files.get(file).is_some());
    due.into_iter().for_each(|file| settle(cx, file));
}
