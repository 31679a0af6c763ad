//! What every kind of request has in common, and the ways in which it can wait.

use super::table::Waiter;
use super::value::{Ended, Payload, Value};
use super::{Request, RequestId, metadata};
use crate::core::actions::Action;
use crate::core::context::Context;
use crate::core::file::{Blocks, Op};
use crate::core::transfers::{self, Job};
use crate::error::Result;
use shards::Timestamp;
use std::ops::Range;
use std::time::Duration;
use wire::FileId;
use wire::mds_api::MdsRequest;

/// A kind of request: a state machine whose states are the things that it waits for. An error from a step ends it.
pub trait Kind {
    /// Its names appear in the list of pending requests.
    type Wait: Copy + Into<&'static str>;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait>;

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait>;

    /// Runs once, however the request has ended, while it still holds its file.
    fn end(&mut self, _: &mut Context, _: &mut Task, _: &mut Result<Value>) {}
}

pub enum Next<W> {
    /// Somebody has the request's id, and will wake it.
    Wait(W),
    /// The wait has ended at once.
    Resume(W, Ended),
    Done(Value),
}

pub type Step<W> = Result<Next<W>>;

pub fn done<W>(value: impl Payload) -> Step<W> {
    Ok(Next::Done(value.into_value()))
}

/// The request ends as its last wait has.
pub fn done_as<W>(ended: Ended) -> Step<W> {
    ended.into_inner().map(Next::Done)
}

pub fn waits<W>(wait: W) -> Step<W> {
    Ok(Next::Wait(wait))
}

pub fn waits_if<W>(must_wait: bool, wait: W) -> Step<W> {
    if must_wait { waits(wait) } else { resumes(wait, Ok(())) }
}

pub fn resumes<W>(wait: W, result: Result<impl Payload>) -> Step<W> {
    Ok(Next::Resume(wait, Ended::with(result)))
}

pub struct Task {
    id: RequestId,
    began: Timestamp,
    hold: Option<Hold>,
}

/// Keeps a file in the table, with its lease, even if it is closed. Nothing else is granted the file after a loss.
struct Hold {
    file: FileId,
    op: Op,
    has_lock: bool,
}

impl Task {
    pub fn new(id: RequestId, began: Timestamp) -> Task {
        Task { id, began, hold: None }
    }

    pub fn id(&self) -> RequestId {
        self.id
    }

    pub fn began(&self) -> Timestamp {
        self.began
    }

    /// Holds a usable file until [`Task::release`], or the end of the request.
    pub fn hold(&mut self, cx: &mut Context, file: FileId) -> Result<Op> {
        self.begin(cx, file, false)
    }

    /// The same for a change, which `sync` waits for.
    pub fn hold_to_change(&mut self, cx: &mut Context, file: FileId) -> Result<Op> {
        self.begin(cx, file, true)
    }

    fn begin(&mut self, cx: &mut Context, file: FileId, is_change: bool) -> Result<Op> {
        assert!(self.hold.is_none(), "request {:?} holds a file already", self.id);
        let op = cx.files.usable(file)?.changes.begin(is_change);
        self.hold = Some(Hold { file, op, has_lock: false });
        Ok(op)
    }

    pub fn holds_file(&self) -> bool {
        self.hold.is_some()
    }

    /// Locks blocks of the file that is held. The wait fails if the file is lost.
    pub fn lock<W>(&mut self, cx: &mut Context, blocks: Blocks, wait: W) -> Step<W> {
        let hold = self.hold.as_mut().filter(|hold| !hold.has_lock).expect("a request has at most one lock");
        hold.has_lock = true;
        waits_if(!cx.files[hold.file].changes.lock(hold.op, blocks, self.id), wait)
    }

    pub fn unlock(&mut self, cx: &mut Context) {
        if let Some(hold) = self.hold.as_mut().filter(|hold| hold.has_lock) {
            hold.has_lock = false;
            cx.requests.wake_all(cx.files[hold.file].changes.unlock(hold.op), Ok(()));
        }
    }

    /// Gives up the lock and the file. The file stays at least until this request and its parents wait again.
    pub fn release(&mut self, cx: &mut Context) {
        self.unlock(cx);
        if let Some(Hold { file, op, .. }) = self.hold.take() {
            cx.requests.wake_all(cx.files[file].changes.end(op), Ok(()));
            super::release::when_unused(cx, file);
        }
    }

    /// Runs another request as a step of this one.
    pub fn call<W>(&self, cx: &mut Context, child: impl Into<Request>, wait: W) -> Step<W> {
        match super::begin(cx, child.into(), Waiter::Parent(self.id)) {
            Some((_, ended)) => Ok(Next::Resume(wait, ended)),
            None => waits(wait),
        }
    }

    /// Begins one of several steps that run at once. Each wakes this request when it ends.
    pub fn call_beside(&self, cx: &mut Context, child: impl Into<Request>) {
        super::start(cx, child, Waiter::Parent(self.id));
    }

    /// Waits for the [`wire::mds_api::MdsReply`] to a request, which may come from what is known here.
    pub fn ask<W>(&self, cx: &mut Context, request: MdsRequest, wait: W) -> Step<W> {
        self.call(cx, metadata::Metadata::new(request), wait)
    }

    /// Waits until whole blocks have been moved.
    pub fn transfer<W>(
        &self,
        cx: &mut Context,
        file: FileId,
        bytes: Range<u64>,
        job: Job,
        wait: W,
    ) -> Step<W> {
        transfers::start(cx, self.id, file, bytes, job);
        waits(wait)
    }

    pub fn sleep<W>(&self, cx: &mut Context, time: Duration, wait: W) -> Step<W> {
        cx.after(time, Action::Resume(self.id));
        waits(wait)
    }
}

/// The one wait of a request that only hands over to another one, to the MDS, or to chunk servers.
#[derive(Clone, Copy)]
pub struct Answer;

impl From<Answer> for &'static str {
    fn from(_: Answer) -> &'static str {
        "answer"
    }
}
