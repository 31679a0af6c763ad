//! The table of the kernel's requests that wait for the control node, or for a helper thread.
//!
//! A waiting request is plain data: its [`Reply`], and the [`Step`] that it has reached. A call's completion holds only
//! the tag of that row. [`resume`] hands the row and the result to the module of the step, which answers or waits again.
//!
//! Invariants:
//! - a request waits for one thing at a time, and each tag completes at most once;
//! - a completion that is dropped takes its row along, and the request gets `EIO`;
//! - no step runs while the table is locked.

use super::device::Reply;
use super::filesystem::Fs;
use super::{
    attributes, check, convert, create, directory, entries, flags, locks, lookup, open, privileges, ranges,
    xattr,
};
use crate::call::{Done, Flocked, Locked, OpenFile, PendingRequest, Stats, Walked};
use crate::error::{ClientError, Result};
use shards::Buf;
use shards::numbers::ByNumber;
use std::sync::{Mutex, MutexGuard};
use wire::FileId;
use wire::mds_api::{DirEntry, FileAttr, MdsReply, RangeLock};

/// An enum with a variant for each type, and the conversions to it.
macro_rules! one_of {
    ($(#[$doc:meta])* $name:ident { $($variant:ident($inner:ty),)+ }) => {
        $(#[$doc])*
        pub enum $name {
            $($variant($inner),)+
        }

        $(impl From<$inner> for $name {
            fn from(inner: $inner) -> $name {
                $name::$variant(inner)
            }
        })+
    };
}

macro_rules! outcomes {
    ($($variant:ident($inner:ty),)+) => {
        one_of! {
            /// What a call has returned.
            Outcome { $($variant($inner),)+ }
        }

        $(impl FromOutcome for $inner {
            fn from_outcome(outcome: Outcome) -> Option<$inner> {
                if let Outcome::$variant(inner) = outcome { Some(inner) } else { None }
            }
        })+
    };
}

one_of! {
    /// What a request waits for, with all that it needs afterwards.
    Step {
        Attributes(attributes::Step),
        Check(check::Check),
        Create(create::Step),
        Directory(directory::Step),
        Entries(entries::Step),
        Flags(flags::Step),
        Locks(locks::Step),
        Lookup(lookup::Step),
        Open(open::Step),
        Privileges(privileges::Step),
        Ranges(ranges::Step),
        Success(Success),
        Xattr(xattr::Step),
    }
}

/// The kernel is told only whether the call has succeeded.
pub struct Success;

outcomes! {
    Attr(FileAttr),
    Data(Buf),
    Done(()),
    Entries((Vec<DirEntry>, bool)),
    Files(Vec<FileId>),
    Flag(bool),
    Flocked(Flocked),
    Lock(Option<RangeLock>),
    Locked(Locked),
    Mds(MdsReply),
    Number(u64),
    Offset(Option<u64>),
    Opened(OpenFile),
    Pending(Vec<PendingRequest>),
    Stats(Box<Stats>),
    Walked(Walked),
}

impl From<Stats> for Outcome {
    fn from(stats: Stats) -> Outcome {
        Outcome::Stats(Box::new(stats))
    }
}

pub trait FromOutcome: Sized {
    fn from_outcome(outcome: Outcome) -> Option<Self>;
}

/// The end of a wait.
pub struct Completion(Result<Outcome>);

impl Completion {
    /// `T` must be what the step has waited for.
    #[track_caller]
    pub fn result<T: FromOutcome>(self) -> Result<T> {
        Ok(T::from_outcome(self.0?).expect("a step gets the result of its own call"))
    }

    /// The step has waited for the master's answer to a request `R`.
    #[track_caller]
    pub fn reply<R: wire::ask::Request>(self) -> Result<R::Reply> {
        crate::error::reply_to::<R>(self.result())
    }

    pub fn status(self) -> Result<()> {
        self.0.map(drop)
    }
}

#[derive(Default)]
pub struct PendingRequests(Mutex<Table>);

#[derive(Default)]
struct Table {
    last_tag: u64,
    rows: ByNumber<u64, (Reply, Step)>,
}

impl PendingRequests {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().expect("no panic under this lock")
    }

    fn insert(&self, reply: Reply, step: Step) -> u64 {
        let table = &mut *self.table();
        table.last_tag += 1;
        table.rows.insert(table.last_tag, (reply, step));
        table.last_tag
    }

    fn remove(&self, tag: u64) -> (Reply, Step) {
        self.table().rows.remove(&tag).expect("a tag completes once")
    }
}

/// Removes its row when it is dropped, as it is when the client stops.
struct TagGuard {
    fs: Fs,
    tag: Option<u64>,
}

impl TagGuard {
    fn complete(mut self, result: Result<Outcome>) {
        resume(&self.fs, self.tag.take().expect("only this takes the tag"), result);
    }
}

impl Drop for TagGuard {
    fn drop(&mut self) {
        drop(self.tag.map(|tag| self.fs.pending.remove(tag)));
    }
}

/// Enters a request into the table. Returns the completion for the call that it waits for.
pub fn wait<T: Into<Outcome>>(fs: &Fs, reply: Reply, step: impl Into<Step>) -> Done<T> {
    let guard = TagGuard { fs: fs.clone(), tag: Some(fs.pending.insert(reply, step.into())) };
    Box::new(move |result| guard.complete(result.map(T::into)))
}

/// Lets a request wait for work in which the kernel may need an answer of the mount, so that no lane can do it.
pub fn wait_for_thread<T: Into<Outcome>>(
    fs: &Fs,
    reply: Reply,
    step: impl Into<Step>,
    work: impl FnOnce(&Fs) -> T + Send + 'static,
) {
    let (tag, shared) = (fs.pending.insert(reply, step.into()), fs.clone());
    let started = std::thread::Builder::new().spawn(move || resume(&shared, tag, Ok(work(&shared).into())));
    if let Err(error) = started {
        resume(fs, tag, Err(ClientError::Io { detail: format!("can't start a thread: {error}") }));
    }
}

fn resume(fs: &Fs, tag: u64, result: Result<Outcome>) {
    let ((reply, step), completion) = (fs.pending.remove(tag), Completion(result));
    match step {
        Step::Attributes(step) => step.resume(fs, reply, completion),
        Step::Check(step) => step.resume(fs, reply, completion),
        Step::Create(step) => step.resume(fs, reply, completion),
        Step::Directory(step) => step.resume(fs, reply, completion),
        Step::Entries(step) => step.resume(fs, reply, completion),
        Step::Flags(step) => step.resume(fs, reply, completion),
        Step::Locks(step) => step.resume(fs, reply, completion),
        Step::Lookup(step) => step.resume(fs, reply, completion),
        Step::Open(step) => step.resume(fs, reply, completion),
        Step::Privileges(step) => step.resume(fs, reply, completion),
        Step::Ranges(step) => step.resume(fs, reply, completion),
        Step::Xattr(step) => step.resume(fs, reply, completion),
        Step::Success(Success) => reply.status(completion.status(), convert::errno),
    }
}
