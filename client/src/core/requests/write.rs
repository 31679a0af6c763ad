//! The writes and discards of programs, up to the [`Change`] that carries them out; and write-back.

use super::change::{self, Change, Durable, Emptied};
use super::{Ended, Kind, Step, Task, Value, done, resumes, spawn};
use super::{attributes, limits, release};
use crate::call::{Handle, WriteHow};
use crate::core::actions::Action;
use crate::core::context::Context;
use crate::error::Result;
use shards::Buf;
use strum::IntoStaticStr;
use wire::FileId;

pub struct Write {
    pub file: FileId,
    offset: u64,
    data: Buf,
    len: u64,
    how: WriteHow,
    losses: u32,
    /// The key of an append in the takeover log.
    append: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Wait {
    Privileges,
    Change,
    Limit,
}

impl Write {
    pub fn new(file: FileId, offset: u64, data: Buf, how: WriteHow) -> Write {
        Write { file, offset, len: data.len() as u64, data, how, losses: 0, append: None }
    }

    /// A write behind all earlier appends: one of a program that was killed may still be in progress.
    pub fn append(cx: &mut Context, file: FileId, believed: u64, data: Buf, how: WriteHow) -> Write {
        let end = cx.files.get(file).map_or(believed, |f| f.size.bytes().max(f.changes.append_end()));
        let (offset, key) = cx.appends.begin(file, believed, data.len() as u64, end);
        let write = Write { append: Some(key), ..Write::new(file, offset, data, how) };
        cx.files.get_mut(file).into_iter().for_each(|f| f.changes.append_began(write.end()));
        if offset != believed {
            cx.files.bypass_pages(file);
        }
        write
    }

    fn end(&self) -> u64 {
        self.offset.saturating_add(self.len)
    }

    fn store(&mut self, cx: &mut Context, task: &Task) -> Step<Wait> {
        let (file, offset, data) = (self.file, self.offset, std::mem::take(&mut self.data));
        let is_buffered = self.how.may_wait && !self.how.sync;
        if let Some(f) = cx.files.get_mut(file) {
            if !self.how.may_wait {
                f.coherence.set_pages(crate::core::file::Pages::PassedBy);
            } else if is_buffered {
                f.changes.recall_lanes(); // They would read past what is acknowledged here and not yet written.
            }
        }
        if is_buffered && may_gather(cx, file, offset, data.len()) {
            gather(cx, file, offset, data);
            return resumes(Wait::Change, Ok(()));
        }
        let durable = match self.how {
            WriteHow { sync: true, .. } => Durable::File,
            WriteHow { may_wait: true, .. } => Durable::Data,
            _ => Durable::Readable,
        };
        task.call(cx, Change::write(file, offset, data, durable), Wait::Change)
    }
}

impl Kind for Write {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        cx.throttles.loads().count(self.file, true, self.len);
        if let Some(f) = cx.files.get_mut(self.file) {
            f.estimate.note_write(self.offset..Write::end(self));
        }
        if !self.how.drops_privileges {
            return self.store(cx, task);
        }
        self.losses = cx.files.handle_of(self.file).losses;
        task.call(cx, attributes::DropPrivileges { file: self.file }, Wait::Privileges)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        let file = self.file;
        match wait {
            // If the file was lost while this waited, others may have written to it.
            Wait::Privileges => match ended
                .status()
                .and_then(|()| cx.files.check_handle(Handle { file, losses: self.losses }))
            {
                Ok(()) => self.store(cx, task),
                Err(why) => resumes(Wait::Change, Err::<(), _>(why)),
            },
            Wait::Change => {
                if self.how.may_wait && !self.how.sync {
                    cx.files.record_unsynced(file); // At least its size is not durable.
                }
                if let Some(f) = cx.files.get_mut(file).filter(|_| self.append.is_some()) {
                    f.changes.append_ended(Write::end(self));
                }
                ended.status()?;
                limits::await_turn(cx, task, file, self.len, Wait::Limit)
            }
            Wait::Limit if self.append.is_some() => done(self.offset),
            Wait::Limit => done(()),
        }
    }

    fn end(&mut self, cx: &mut Context, _: &mut Task, _: &mut Result<Value>) {
        self.append.into_iter().for_each(|key| cx.requests.soon(Action::ForgetAppend(key)));
    }
}

pub struct Discard {
    pub file: FileId,
    pub offset: u64,
    pub len: u64,
    pub keep_size: bool,
    pub chunks: Emptied,
}

impl Kind for Discard {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        cx.throttles.loads().count(self.file, true, 0);
        task.call(
            cx,
            Change::zero(self.file, self.offset, self.len, self.keep_size, self.chunks),
            Wait::Change,
        )
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        ended.status()?;
        if wait == Wait::Change { limits::await_turn(cx, task, self.file, 0, Wait::Limit) } else { done(()) }
    }
}

/// Whether a write may be answered before it is durable.
fn may_gather(cx: &mut Context, file: FileId, offset: u64, len: usize) -> bool {
    let Some(end) = offset.checked_add(len as u64).filter(|_| len > 0) else { return false };
    change::check(cx, file, end).is_ok()
        && cx.files.may_buffer(len)
        && cx.files.is(file, |f| {
            let has_chunks = [offset, end - 1].iter().all(|at| f.maps.get(f.chunk_at(*at)).is_some());
            let is_in_place = has_chunks && !f.size.grows_over_unclean_tail(end) && !f.changes.may_shrink();
            f.lease().is_write() && f.writeback.takes_more() && is_in_place
        })
}

fn gather(cx: &mut Context, file: FileId, offset: u64, data: Buf) {
    let (len, now, wall_ns) = (data.len(), cx.io.now(), cx.wall_ns());
    cx.counters.write_began(len);
    let grown = cx.files[file].writeback.extend(offset, &data).unwrap_or_else(|| {
        write_gathered(cx, file);
        cx.files[file].writeback.begin_gathering(offset, data, now);
        len
    });
    cx.files.add_buffered(grown);
    let f = &mut cx.files[file];
    f.written(offset + len as u64, now, wall_ns);
    if f.writeback.is_full() {
        write_gathered(cx, file);
    }
}

/// Writes what was gathered for a file. From now on this is a change in progress: whoever locks its blocks, or waits for
/// changes, comes after it.
pub fn write_gathered(cx: &mut Context, file: FileId) {
    if let Some((offset, data)) = cx.files.get_mut(file).and_then(|f| f.writeback.take()) {
        spawn(cx, Change::write_back(file, offset, data));
    }
}

/// Writes closed new files that were held back to be written together.
pub fn write_closed_files(cx: &mut Context) {
    for file in cx.files.take_unwritten() {
        write_gathered(cx, file);
        if let Some(f) = cx.files.get_mut(file) {
            f.name.note_flush_sent(f.changes.last_op());
        }
        release::when_unused(cx, file);
    }
}

/// Writes what has waited long enough.
pub fn tick(cx: &mut Context) {
    let now = cx.io.now();
    cx.files.active_ids(|f| f.writeback.is_due(now)).into_iter().for_each(|file| write_gathered(cx, file));
}
