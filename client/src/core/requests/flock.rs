//! Locks on whole files (`file/flocks.rs` decides), and leases that are weakened for other hosts.

use super::discards;
use super::{ASK_AGAIN, Ended, Kind, Step, Task, done, spawn, waits, waits_if};
use super::{Answer, lock, metadata, open, release, sync, walk};
use crate::call::Flocked;
use crate::core::actions::Action;
use crate::core::context::Context;
use crate::core::file::{Grant, Lock};
use std::time::Duration;
use strum::IntoStaticStr;
use wire::mds_api::{LeaseMode, MdsRequest};
use wire::{FileId, LeaseId, Status};

/// A file that was open for reading only for this long may be read elsewhere too, before an `open` there gives up.
const SHARE_AFTER: Duration = Duration::from_millis(300);

pub struct Flock {
    pub file: FileId,
    pub owner: u64,
    pub lock: Lock,
    /// The number of the request if it waits for the lock.
    pub waits: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Wait {
    /// Locks need a lease, which a file that is open only for shared reads may not have.
    Lease,
    Lock,
}

impl Flock {
    fn enqueue(&self, cx: &mut Context, task: &Task) -> Step<Wait> {
        cx.files.usable(self.file)?.flocks.ask(self.owner, self.lock, self.waits, task.id());
        settle(cx, self.file);
        waits(Wait::Lock)
    }

    fn open(&self, cx: &mut Context, task: &Task) -> Step<Wait> {
        if let Some((f, waits)) = cx.files.get_mut(self.file).zip(self.waits) {
            f.flocks.await_lease(waits);
        }
        task.call(cx, open::Open::new(self.file, LeaseMode::Read), Wait::Lease)
    }
}

impl Kind for Flock {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        match self.lock.is_some() && cx.files.is(self.file, |f| f.lease().is_shared_read()) {
            true => self.open(cx, task),
            false => self.enqueue(cx, task),
        }
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        if wait == Wait::Lock {
            let outcome: Flocked = ended.result()?;
            if self.lock.is_some() && outcome == Flocked::Yes {
                walk::drop_caches(cx);
            }
            return done(outcome);
        }
        let (file, opened) = (self.file, ended.status());
        let goes_on = |waits| cx.files.get_mut(file).is_some_and(|f| f.flocks.end_wait_for_lease(waits));
        let step = match (self.waits.map(goes_on), &opened) {
            (Some(false), _) => done(Flocked::Interrupted),
            (_, Ok(())) => self.enqueue(cx, task),
            // A request that waits for its lock also waits for another host to stop writing.
            (Some(true), Err(why))
                if why.status() == Some(Status::FileBusy)
                    && cx.io.now().since(task.began()) < cx.policy.open_wait =>
            {
                self.open(cx, task)
            }
            (_, Err(why)) => Err(why.clone()),
        };
        if opened.is_ok() {
            spawn(cx, open::Close::new(file, LeaseMode::Read));
        }
        step
    }
}

/// Grants the locks that can be granted, and tells the MDS what it has to know.
pub fn settle(cx: &mut Context, file: FileId) {
    let is_sure = cx.is_sure();
    let Some((mode, f)) = cx.files.get_mut(file).and_then(|f| Some((f.lease().mode()?, f))) else { return };
    let untold = |f: &crate::core::file::File| f.flocks.untold().filter(|_| mode == LeaseMode::Read);
    if !is_sure {
        if (untold(f).is_some() || f.flocks.has_waiters()) && !f.flocks.set_telling(true) {
            spawn(cx, ConfirmSession { file });
        }
        return;
    }
    // The lease has ended with its session, and another host may write to the file for long.
    if mode == LeaseMode::Look {
        for request in f.flocks.refused(Some(LeaseMode::Read)) {
            cx.requests.wake(request, Ok(Flocked::Busy));
        }
    }
    for (request, outcome) in f.flocks.settle(mode == LeaseMode::Write) {
        cx.requests.wake(request, Ok(outcome));
    }
    match untold(f) {
        Some(lock) => share(cx, file, lock),
        None => cx.files.update_record(file),
    }
}

pub fn end_telling(cx: &mut Context, file: FileId) {
    if let Some(f) = cx.files.get_mut(file) {
        f.flocks.set_telling(false);
        settle(cx, file);
    }
}

pub fn interrupt(cx: &mut Context, waits: u64) {
    if let Some(request) = cx.files.iter_mut().find_map(|(_, f)| f.flocks.interrupt(waits)) {
        cx.requests.wake(request, Ok(Flocked::Interrupted));
    }
}

/// While the session is not sure, others may have the file and have locked it. Any answer comes in a session that is sure.
pub struct ConfirmSession {
    pub file: FileId,
}

impl Kind for ConfirmSession {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        metadata::send(cx, task, MdsRequest::GetAttr { file: self.file }, Answer)
    }

    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        if let (Err(why), Some(f)) = (ended.status(), cx.files.get_mut(self.file)) {
            cx.requests.wake_all(f.flocks.take_waiters(), Err(why));
        }
        done(end_telling(cx, self.file))
    }
}

/// Tells the MDS that others may read the file too, and which lock this host has on it.
fn share(cx: &mut Context, file: FileId, lock: Lock) {
    let f = &mut cx.files[file];
    f.flocks.set_telling(true);
    let lease = f.lease().id().expect("only a lease is shared");
    cx.files.update_record(file);
    spawn(cx, ShareLease { file, lease, lock });
}

pub struct ShareLease {
    pub file: FileId,
    lease: LeaseId,
    lock: Lock,
}

impl Kind for ShareLease {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let ShareLease { file, lease, lock } = *self;
        task.ask(cx, MdsRequest::Share { client: Default::default(), file, lease, lock }, Answer)
    }

    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        let ShareLease { file, lease, lock } = *self;
        // Under another lease the MDS was told nothing yet.
        let Some(f) = cx.files.get_mut(file).filter(|f| f.lease().id() == Some(lease)) else {
            return done(end_telling(cx, file));
        };
        match ended.status() {
            Ok(()) => {
                f.flocks.note_told(lock);
                return done(end_telling(cx, file));
            }
            Err(why) if why.status() == Some(Status::FileBusy) => {
                f.flocks
                    .refused(lock)
                    .into_iter()
                    .for_each(|request| cx.requests.wake(request, Ok(Flocked::Busy)));
            }
            Err(why) => {
                f.flocks.doubt();
                cx.requests.wake_all(f.flocks.take_waiters(), Err(why));
            }
        }
        done(cx.after(ASK_AGAIN, Action::SettleFlocks(file)))
    }
}

/// Soon lets other hosts read a file that was written here, and is only open for reading now.
pub fn stop_writing_soon(cx: &mut Context, file: FileId) {
    if cx
        .files
        .get_mut(file)
        .is_some_and(|f| f.unused_write_lease().is_some() && !f.users.set_downgrading(true))
    {
        spawn(cx, StopWriting { file });
    }
}

pub struct StopWriting {
    pub file: FileId,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum StopWait {
    Quiet,
    Size,
}

impl Kind for StopWriting {
    type Wait = StopWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        task.sleep(cx, SHARE_AFTER, StopWait::Quiet)
    }

    fn resume(&mut self, cx: &mut Context, task: &mut Task, wait: Self::Wait, _: Ended) -> Step<Self::Wait> {
        let file = self.file;
        let Some(f) = cx.files.get_mut(file) else { return done(()) };
        let Some(id) = f.unused_write_lease() else {
            f.users.set_downgrading(false);
            return done(());
        };
        discards::finish(cx, file, discards::BEFORE_RELEASE);
        let f = &mut cx.files[file];
        if wait == StopWait::Size || !f.is_quiet() || f.flocks.is_telling() {
            return self.start(cx, task);
        }
        if f.maps.spare_count() > 0 {
            super::spares::give_back(cx, file);
            return self.start(cx, task);
        }
        if f.size.commit_mtime_with_size(cx.io.now()) {
            return sync::commit_size(cx, task, file, StopWait::Size);
        }
        // From here on an `open` for writing asks the MDS.
        f.change_lease().downgrade(Grant { id, mode: LeaseMode::Read });
        f.users.set_downgrading(false);
        let lock = f.flocks.all_held();
        done(share(cx, file, lock))
    }
}

/// Another host waits to write to a file.
pub fn make_way(cx: &mut Context, file: FileId) {
    let Some(f) = cx.files.get_mut(file) else { return };
    f.users.note_wanted_elsewhere(cx.io.now());
    if cx.files.lingering().contains(&file) {
        release::lingering(cx);
    }
    spawn(cx, StopLeasing { file });
}

/// Gives up the lease if the file is open only for shared reads here, and has no `flock`.
pub struct StopLeasing {
    pub file: FileId,
}

impl Kind for StopLeasing {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        if !cx.files.is(self.file, |f| f.could_do_without_lease()) {
            return done(());
        }
        waits_if(lock::keep(cx, self.file, task.id()), Answer)
    }

    /// If the MDS can't keep the file, the writer still goes first.
    fn resume(&mut self, cx: &mut Context, _: &mut Task, _: Self::Wait, _: Ended) -> Step<Self::Wait> {
        let file = self.file;
        if let Some(lease) = cx.files.get_mut(file).and_then(|f| f.stop_leasing(cx.io.now())) {
            cx.files.update_record(file);
            cx.cache.closed(file);
            release::give_back(cx, vec![lease]);
        }
        done(())
    }
}
