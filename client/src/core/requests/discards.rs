//! Drops the chunks that discards have emptied, so that they count for no quota (docs/internals/client.md).
//!
//! Invariants:
//! - a chunk is dropped under the lock of all its blocks, also of those behind the end of the file;
//! - it is dropped only if a discard covers all its data, or its server has found none while that lock was held;
//! - from when the MDS is asked, neither a lane nor a part uses its map, until the MDS has named the chunk again.

use super::{Answer, maps, spares};
use super::{Ended, Kind, Step, Task, Value, done, spawn};
use crate::core::actions::Action;
use crate::core::context::Context;
use crate::core::file::{HandoverState, Need};
use crate::core::transfers::{self, BLOCK, Job, MAX_FIND_BYTES};
use crate::error::Result;
use shards::Buf;
use shards::mutant::{Mutant, on};
use std::ops::Range;
use std::time::Duration;
use strum::IntoStaticStr;
use wire::mds_api::MdsRequest;
use wire::{ChunkId, FileId, LeaseId};

/// How long a check may go on when the file is closed, and when a guest waits for its handover.
pub const BEFORE_RELEASE: Duration = Duration::from_secs(3);
pub const BEFORE_HANDOVER: Duration = Duration::from_millis(100);
/// A chunk whose server takes longer to answer stays.
const FIND_WITHIN: Duration = Duration::from_secs(2);
/// The pause before a check that could not begin is tried again.
const TRY_AGAIN: Duration = Duration::from_secs(1);

/// The lease under which chunks of the file can be dropped now. Without a master, a discard only zeroes them.
fn lease_to_drop(cx: &Context, file: FileId) -> Option<LeaseId> {
    let may = cx.session.master().is_some();
    let f = cx.files.get(file).filter(|f| may && f.name.is_entered() && !f.lease().is_changing())?;
    f.write_lease().filter(|_| f.handover.state() == HandoverState::Owned)
}

/// Drops those of a run of chunks that are not in use by a request for their maps. The caller holds the file, and has
/// locked all their blocks. Afterwards any of them may still be there: the MDS also leaves one that it has just forked.
pub struct DropChunks {
    pub file: FileId,
    indexes: Range<u32>,
    chunks: Vec<(u32, ChunkId)>,
    cache_change: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum DropWait {
    Maps,
    Answer,
}

impl DropChunks {
    pub fn new(file: FileId, indexes: Range<u32>) -> DropChunks {
        DropChunks { file, indexes, chunks: Vec::new(), cache_change: None }
    }

    fn ask(&mut self, cx: &mut Context, task: &Task) -> Step<DropWait> {
        let file = self.file;
        let Some(lease) = lease_to_drop(cx, file) else { return done(()) };
        let f = &mut cx.files[file];
        self.chunks = f.maps.take_chunks(self.indexes.clone());
        if self.chunks.is_empty() {
            return done(());
        }
        // To replace the maps is not enough: a lane looks for replaced maps before it claims its blocks, and at the gate
        // after that. A chunk server accepts a write to a dropped chunk until it has deleted it.
        f.changes.forget_contents();
        self.cache_change = cx.cache.change_begins(file, f.bytes_of(&self.indexes));
        let chunks = self.chunks.clone();
        let request = MdsRequest::ReturnChunks { client: Default::default(), file, lease, chunks };
        task.ask(cx, request, DropWait::Answer)
    }

    fn answered(&self, cx: &mut Context, result: Result<()>) -> Step<DropWait> {
        let file = self.file;
        cx.cache.change_ended(file, self.cache_change, result.is_ok());
        if result.is_err() {
            cx.files.bypass_pages(file);
        }
        let f = &mut cx.files[file];
        // A late answer from before the file was last opened may have filled a slot, and a lane may have its map.
        if self.chunks.iter().any(|(index, _)| f.maps.get(*index).is_some()) {
            f.changes.recall_lanes();
        }
        spares::returned(cx, file, &self.chunks, result.is_ok());
        // After a refusal, as for a lease that was renewed meanwhile, the caller can still zero the chunks.
        done(result.or_else(|why| if why.status().is_some() { Ok(()) } else { Err(why) })?)
    }
}

impl Kind for DropChunks {
    type Wait = DropWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let Range { start, end } = self.indexes;
        if start >= end || lease_to_drop(cx, self.file).is_none() {
            return done(());
        }
        task.call(cx, maps::KnowMaps::new(self.file, start..=end - 1), DropWait::Maps)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        match wait {
            DropWait::Maps => ended.status().and_then(|()| self.ask(cx, task)),
            DropWait::Answer => self.answered(cx, ended.status()),
        }
    }
}

/// A discard has zeroed blocks in these chunks.
pub fn note(cx: &mut Context, file: FileId, indexes: Range<u32>) {
    let f = &mut cx.files[file];
    indexes.filter(|index| !f.maps.is_hole(*index)).for_each(|index| f.discards.note(index, cx.io.now()));
    set_timer(cx, file, Duration::ZERO);
}

fn set_timer(cx: &mut Context, file: FileId, at_least: Duration) {
    let discards = &mut cx.files[file].discards;
    if let Some(due) = discards.due_at()
        && !std::mem::replace(&mut discards.is_timer_set, true)
    {
        cx.after(due.since(cx.io.now()).max(at_least), Action::CheckDiscards(file));
    }
}

pub fn timer_fired(cx: &mut Context, file: FileId) {
    let may_drop = lease_to_drop(cx, file).is_some();
    let Some(f) = cx.files.get_mut(file) else { return };
    f.discards.is_timer_set = false;
    if f.discards.due_at().is_none_or(|due| cx.io.now() < due) {
        set_timer(cx, file, Duration::ZERO);
    } else if f.lease().is_lost() || f.lease().grant().is_some() && !f.lease().is_write() {
        f.discards.forget(0..u32::MAX);
    } else if !may_drop || !f.handover.allows(Need::Change) {
        set_timer(cx, file, TRY_AGAIN);
    } else if f.discards.begin_check() {
        spawn(cx, CheckChunks { file, index: 0 });
    }
}

/// The write lease is about to be given up: checks at once what is left, for at most this long. Returns whether a check is
/// in progress, which holds the file and keeps it from being quiet.
pub fn finish(cx: &mut Context, file: FileId, within: Duration) -> bool {
    let is_due = cx.files.is(file, |f| f.discards.due_at().is_some()) && lease_to_drop(cx, file).is_some();
    let Some(f) = cx.files.get_mut(file) else { return false };
    let is_new = is_due && f.discards.begin_check();
    f.discards.end_check_by(cx.io.now().after(within));
    if is_new {
        spawn(cx, CheckChunks { file, index: 0 });
    }
    cx.files[file].discards.is_checking()
}

/// Checks the chunks that discards have touched, one at a time. Most hold data, so it first looks without a lock.
pub struct CheckChunks {
    pub file: FileId,
    index: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum CheckWait {
    Search,
    Drop,
}

impl CheckChunks {
    fn check_next(&mut self, cx: &mut Context, task: &Task) -> Step<CheckWait> {
        let Some(index) = cx.files.usable(self.file)?.discards.advance(cx.io.now()) else { return done(()) };
        self.index = index;
        let find = FindData::new(cx, self.file, index);
        task.call(cx, find, CheckWait::Search)
    }
}

impl Kind for CheckChunks {
    type Wait = CheckWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        task.hold(cx, self.file)?;
        self.check_next(cx, task)
    }

    /// A chunk stays after a failure, until the next discard in it.
    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        let CheckChunks { file, index } = *self;
        if wait == CheckWait::Search && ended.result::<bool>().is_ok_and(|has_data| !has_data) {
            return task.call(cx, DropIfEmpty { file, index }, CheckWait::Drop);
        }
        self.check_next(cx, task)
    }

    fn end(&mut self, cx: &mut Context, _: &mut Task, _: &mut Result<Value>) {
        cx.files[self.file].discards.end_check();
    }
}

pub struct DropIfEmpty {
    pub file: FileId,
    index: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum EmptyWait {
    Lock,
    Search,
    Drop,
}

impl Kind for DropIfEmpty {
    type Wait = EmptyWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let DropIfEmpty { file, index } = *self;
        // A change makes a suspended lease come back as one for writing.
        if !cx.files.is(file, |f| f.lease().is_write() || f.users.has_writers()) {
            return done(());
        }
        task.hold_to_change(cx, file)?;
        let bytes = cx.files[file].bytes_of(&(index..index + 1));
        task.lock(cx, bytes.start / BLOCK..bytes.end / BLOCK, EmptyWait::Lock)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        let DropIfEmpty { file, index } = *self;
        let f = &cx.files[file];
        // A failed write may still arrive, and a buffered one was acknowledged because its chunk was there.
        let awaits_data = f.changes.delegation().is_doubtful(index)
            || f.writeback.overlaps(&f.bytes_of(&(index..index + 1)));
        if wait == EmptyWait::Drop || awaits_data || !f.discards.is_wanted(index) {
            return done(());
        }
        if wait == EmptyWait::Lock {
            ended.status()?;
            let find = FindData::new(cx, file, index);
            return task.call(cx, find, EmptyWait::Search);
        }
        match ended.result::<bool>()? {
            true => done(()),
            false => task.call(cx, DropChunks::new(file, index..index + 1), EmptyWait::Drop),
        }
    }
}

/// Whether any block of a chunk is no hole. Those of a coded base and lost ones are none. `bytes` shrinks to what is left.
pub struct FindData {
    pub file: FileId,
    bytes: Range<u64>,
}

impl FindData {
    fn new(cx: &Context, file: FileId, index: u32) -> FindData {
        FindData { file, bytes: cx.files[file].bytes_of(&(index..index + 1)) }
    }

    fn ask(&mut self, cx: &mut Context, task: &Task) -> Step<Answer> {
        let from = self.bytes.start;
        self.bytes.start = self.bytes.end.min(from + MAX_FIND_BYTES);
        task.transfer(cx, self.file, from..self.bytes.start, Job::Find, Answer)
    }
}

impl Kind for FindData {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        cx.after(FIND_WITHIN, Action::Expire(task.id()));
        self.ask(cx, task)
    }

    fn resume(&mut self, cx: &mut Context, task: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        let has_data = !shards::is_zero(&ended.result::<Buf>()?) && !on(Mutant::DropChunkWithData);
        if has_data || self.bytes.is_empty() { done(has_data) } else { self.ask(cx, task) }
    }

    fn end(&mut self, cx: &mut Context, task: &mut Task, result: &mut Result<Value>) {
        if result.is_err() {
            transfers::cancel(cx, task.id());
        }
    }
}
