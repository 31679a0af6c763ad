//! Waits until data is durable, and tells the MDS sizes and times.
//!
//! Invariant: a size comes after its data. Other hosts may read the file, and must not find zeros in place of data that is
//! still on its way.

use super::{ASK_AGAIN, Ended, Kind, Step, Task, done, done_as, resumes, spawn, waits, waits_if};
use super::{Answer, copy, delegate, estimate, loss, release, write};
use crate::core::actions::Action;
use crate::core::context::Context;
use crate::error::{ClientError, Result};
use shards::mutant::{Mutant, on};
use std::time::Duration;
use strum::IntoStaticStr;
use wire::mds_api::MdsRequest;
use wire::{FileId, LeaseId, Status};

/// Data of closed new files waits this long, or until there are this many files: writing them together costs the servers
/// much less work.
const WRITE_AFTER: Duration = Duration::from_millis(5);
const WRITE_AT: usize = 32;

/// Whether the MDS does not know the lease or the session of a request.
pub fn is_stale(why: &ClientError) -> bool {
    matches!(why.status(), Some(Status::LeaseLost | Status::StaleHandle))
}

/// Ends when everything that was answered before is durable, and the size is committed. Nobody else waits for the writes of
/// killed programs, so this does too.
pub struct Sync {
    pub file: FileId,
    cause: Cause,
    size: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Program,
    /// The size has been dirty for long, or the time is due. This waits for all earlier changes, answered or not.
    Tick {
        tells_mtime: bool,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum SyncWait {
    Changes,
    Size,
}

impl Sync {
    pub fn new(file: FileId) -> Sync {
        Sync { file, cause: Cause::Program, size: 0 }
    }
}

impl Kind for Sync {
    type Wait = SyncWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let file = self.file;
        let f = cx.files.usable(file)?;
        // Direct writes are answered when they are durable. During a flush the kernel begins no others, so it must not
        // wait for one that may take hours, as its chunk has too few replicas.
        let awaits_changes =
            self.cause != Cause::Program || !f.writeback.is_empty() || f.changes.has_orphans();
        if self.cause == Cause::Program {
            f.size.note_flush();
        }
        if !on(Mutant::SyncLeavesGathered) {
            write::write_gathered(cx, file);
        }
        let op = task.hold(cx, file)?;
        let f = &mut cx.files[file];
        self.size = f.size.bytes();
        waits_if(awaits_changes && f.changes.await_earlier(op, task.id()), SyncWait::Changes)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        let file = self.file;
        if wait == SyncWait::Changes {
            return task.call(cx, Commit { file, size: self.size }, SyncWait::Size);
        }
        cx.files.update_record(file);
        if self.cause == (Cause::Tick { tells_mtime: true }) && cx.files[file].size.dirty_mtime().is_some() {
            spawn(cx, Extend::new(file, 0)); // No `fsync` waits for this.
        }
        done(ended.status().and_then(|()| cx.files[file].writeback.check())?)
    }
}

/// `syncfs`: syncs the files and directories that had acknowledged changes outstanding at its start, and reports the first
/// failure. Later changes do not prolong it.
#[derive(Default)]
pub struct SyncAll {
    files: Vec<FileId>,
    directories: Vec<FileId>,
    failure: Option<ClientError>,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum SyncAllWait {
    Directory,
    File,
}

impl SyncAll {
    fn sync_next(&mut self, cx: &mut Context, task: &Task) -> Step<SyncAllWait> {
        if let Some(directory) = self.directories.pop() {
            return task.call(cx, delegate::SyncNames { directory }, SyncAllWait::Directory);
        }
        // A file is released only when its data is durable.
        match std::iter::from_fn(|| self.files.pop())
            .find(|file| cx.files.is(*file, |f| !f.lease().is_releasing()))
        {
            Some(file) => task.call(cx, Sync::new(file), SyncAllWait::File),
            None => self.failure.take().map_or_else(|| done(()), Err),
        }
    }
}

impl Kind for SyncAll {
    type Wait = SyncAllWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        self.directories = cx.delegations.unsynced_directories();
        self.files =
            cx.files.ids(|f| !f.writeback.is_empty() || f.size.is_dirty() || f.writeback.failure().is_some());
        // All data is sent at once, although the files are awaited one after the other.
        for &file in &self.files {
            if cx.files.usable(file).is_ok() {
                write::write_gathered(cx, file);
            }
        }
        self.sync_next(cx, task)
    }

    fn resume(&mut self, cx: &mut Context, task: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        self.failure = self.failure.take().or(ended.status().err());
        self.sync_next(cx, task)
    }
}

/// A program closes a file, which others may still have open. It need not wait if the MDS does not know the file yet: other
/// hosts see the file only when it is complete.
pub struct Flush {
    pub file: FileId,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum FlushWait {
    Sync,
    Trimming,
    Estimate,
}

impl Kind for Flush {
    type Wait = FlushWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let (file, now) = (self.file, cx.io.now());
        let is_thin = estimate::is_due(cx, file);
        let f = cx.files.usable(file)?;
        // Otherwise a file that is closed again and again would never be complete.
        let directory = f.name.pending_in().and_then(|directory| cx.delegations.get(directory));
        let is_overdue = f.name.was_flushed() && directory.is_some_and(|held| held.is_overdue(now));
        if !f.name.is_local() || is_overdue || is_thin || f.writeback.failure().is_some() {
            return task.call(cx, Sync::new(file), FlushWait::Sync);
        }
        f.name.note_flush(f.size.bytes());
        cx.files.add_unwritten(file);
        match cx.files.unwritten().len() {
            1 => cx.after(WRITE_AFTER, Action::WriteClosedFiles),
            WRITE_AT.. => write::write_closed_files(cx),
            _ => {}
        }
        resumes(FlushWait::Sync, Ok(()))
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        let file = self.file;
        // The later steps fail no call: a tail is cleaned before the file grows, and chunks are counted anyway.
        if wait == FlushWait::Sync {
            ended.status()?;
            if copy::owes_trimming(cx, file) {
                return task.call(cx, copy::TrimTail { file }, FlushWait::Trimming);
            }
        }
        if wait != FlushWait::Estimate && estimate::is_due(cx, file) {
            return task.call(cx, estimate::TellEstimate { file }, FlushWait::Estimate);
        }
        done(())
    }
}

/// Ends when the MDS knows of everything that was written, including its time.
pub struct TellWritten {
    pub file: FileId,
}

impl Kind for TellWritten {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        if !cx.files.usable(self.file).is_ok_and(|f| f.size.commit_mtime_with_size(cx.io.now())) {
            return done(());
        }
        task.hold(cx, self.file)?; // A closed file would be forgotten as soon as its name is entered.
        commit_size(cx, task, self.file, Answer)
    }

    fn resume(&mut self, _: &mut Context, _: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        done_as(ended)
    }
}

/// Waits until the MDS knows the current size, once all data within it is durable.
pub fn commit_size<W>(cx: &mut Context, task: &Task, file: FileId, wait: W) -> Step<W> {
    match cx.files.is(file, |f| !f.writeback.is_empty()) {
        true => task.call(cx, Sync::new(file), wait),
        false => task.call(cx, Commit { file, size: cx.files.size_of(file) }, wait),
    }
}

/// Ends when the MDS knows that the file has reached this size.
pub struct Commit {
    pub file: FileId,
    pub size: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum CommitWait {
    Name,
    Extend,
}

impl Kind for Commit {
    type Wait = CommitWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let f = cx.files.usable(self.file)?;
        if let Some(directory) = f.name.pending_in() {
            return waits_if(delegate::await_entered(cx, directory, task.id()), CommitWait::Name);
        }
        if !f.size.is_dirty() {
            return done(());
        }
        f.size.wait_for(self.size, task.id());
        spawn(cx, Extend::new(self.file, self.size));
        waits(CommitWait::Extend)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        ended.status()?;
        if wait == CommitWait::Name { self.start(cx, task) } else { done(()) }
    }
}

/// Tells the MDS a size, unless one is in flight.
pub struct Extend {
    pub file: FileId,
    size: u64,
    /// As sent.
    lease: LeaseId,
    mtime_ns: i64,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum ExtendWait {
    Lease,
    Answer,
}

impl Extend {
    fn new(file: FileId, size: u64) -> Extend {
        Extend { file, size, lease: LeaseId(0), mtime_ns: 0 }
    }
}

impl Kind for Extend {
    type Wait = ExtendWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let file = self.file;
        let f = match cx.files.usable(file) {
            Ok(f) if f.size.is_committing() => return done(()),
            Ok(f) => f,
            Err(why) => return done(committed(cx, file, 0, Err(why))),
        };
        // Without a lease the session is being renewed.
        let Some(lease) = f.lease().id() else { return task.sleep(cx, ASK_AGAIN, ExtendWait::Lease) };
        f.size.begin_commit();
        // The file may have been truncated since.
        (self.size, self.lease, self.mtime_ns) = (self.size.min(f.size.bytes()), lease, f.size.mtime_ns());
        let Extend { size: size_bytes, mtime_ns, .. } = *self;
        task.ask(
            cx,
            MdsRequest::Extend { client: Default::default(), file, lease, size_bytes, mtime_ns },
            ExtendWait::Answer,
        )
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        let file = self.file;
        if wait == ExtendWait::Lease {
            return if cx.files.is(file, |f| f.size.is_awaited()) { self.start(cx, task) } else { done(()) };
        }
        let (f, result) = (&mut cx.files[file], ended.status());
        f.size.end_commit();
        match &result {
            Ok(()) if f.size.mtime_ns() == self.mtime_ns => {
                f.attr.ctime_ns = f.current_attr().ctime_ns; // As at the MDS.
                f.size.set_mtime(self.mtime_ns);
            }
            Err(why) if is_stale(why) && !f.lease().is_lost() => {
                if f.lease().id() != Some(self.lease) {
                    return self.start(cx, task); // Under the lease of the new session.
                }
                loss::lose(cx, file, "the metadata server no longer knows it");
            }
            _ => {}
        }
        done(committed(cx, file, self.size, result))
    }
}

/// The MDS has answered a request with this size. Lets those go on who wait for no more, or all after a failure.
pub fn committed(cx: &mut Context, file: FileId, size: u64, result: Result<()>) {
    let Some(f) = cx.files.get_mut(file) else { return };
    let now = cx.io.now();
    let waiters = if result.is_ok() { f.size.note_committed(size, now) } else { f.size.note_failure(now) };
    cx.requests.wake_all(waiters, result);
    commit_awaited(cx, file);
    release::when_unused(cx, file);
}

/// Commits the largest size that somebody waits for.
pub fn commit_awaited(cx: &mut Context, file: FileId) {
    if let Some(size) = cx.files[file].size.largest_awaited() {
        spawn(cx, Extend::new(file, size));
    }
}

/// Commits the sizes and times that have been dirty for long.
pub fn tick(cx: &mut Context) {
    let now = cx.io.now();
    let all_are_due = cx.files.are_all_mtimes_due(now);
    let mut due = Vec::new();
    for file in cx.files.active_ids(|f| f.size.is_dirty() || f.size.dirty_mtime().is_some()) {
        let f = &mut cx.files[file];
        let is_busy = f.size.is_committing() || f.lease().is_releasing() || f.changes.are_awaited();
        if !is_busy && f.name.is_entered() && f.lease().excludes_writers() {
            let tells_mtime = f.size.take_mtime_due(all_are_due, now);
            due.extend(
                (tells_mtime || f.size.is_overdue(now)).then_some((file, Cause::Tick { tells_mtime })),
            );
        }
    }
    due.into_iter().for_each(|(file, cause)| spawn(cx, Sync { file, cause, size: 0 }));
}
