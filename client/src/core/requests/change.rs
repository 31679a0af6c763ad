//! A change of a file's bytes: a write, a write-back, zeroing, or growth by a hole.
//!
//! ```text
//! Lock ──▶ (CleanTail) ──▶ Data ──▶ (EarlierGrowth) ──▶ (Size)
//! ```
//! Invariants:
//! - a change holds the locks of its blocks from before it reads an edge until its last part is durable;
//! - unless its caller asks for less, it is acknowledged only when the MDS has committed the file's name and a size that
//!   includes it.

use super::{Ended, Kind, Step, Task, done, waits};
use super::{blocks, sync, truncate, write};
use crate::core::context::Context;
use crate::core::file::{File, Pages};
use crate::core::transfers::BLOCK;
use crate::error::{ClientError, Result};
use shards::mutant::{Mutant, on};
use shards::{Buf, Timestamp};
use std::time::Duration;
use strum::IntoStaticStr;
use wire::FileId;
use wire::mds_api::LeaseMode;

/// What is durable when a change is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Durable {
    /// Its blocks.
    Data,
    /// All that is needed to read it after a crash: its blocks, the file's name and a size that includes it.
    Readable,
    /// Also the file's whole size, and the writes that were acknowledged before.
    File,
}

/// What becomes of a chunk that zeroing leaves without data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Emptied {
    Dropped,
    /// So no quota refuses a later write to it.
    Kept,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Edit {
    Write,
    /// Of acknowledged data, which the size and the statistics include already.
    WriteBack,
    Zero {
        keep_size: bool,
        chunks: Emptied,
    },
    Reserve,
}

pub struct Change {
    pub file: FileId,
    edit: Edit,
    offset: u64,
    len: u64,
    data: Buf,
    durable: Durable,
    /// Its lock includes all blocks behind the size.
    locks_tail: bool,
    /// The end of the bytes that it has locked.
    locked_to: u64,
    /// When it asked for its lock, and for how long the process had stood still by then.
    asked: (Timestamp, Duration),
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Wait {
    Lock,
    CleanTail,
    Data,
    /// Other hosts may read up to a committed size at once, so the writes below it go first.
    EarlierGrowth,
    Size,
}

/// Whether a program may change the file up to `end`.
pub fn check(cx: &mut Context, file: FileId, end: u64) -> Result<()> {
    let f = cx.files.usable(file)?;
    if f.lease().mode().is_some_and(|mode| mode != LeaseMode::Write) {
        return Err(ClientError::Closed("the file is not open for writing"));
    }
    if end > f.max_bytes() {
        return Err(ClientError::TooLarge);
    }
    cx.throttles.check_growth(file, f.size.bytes(), end)
}

impl Change {
    fn new(file: FileId, edit: Edit, offset: u64, len: u64, durable: Durable) -> Change {
        Change {
            file,
            edit,
            offset,
            len,
            data: Buf::empty(),
            durable,
            locks_tail: false,
            locked_to: 0,
            asked: Default::default(),
        }
    }

    pub fn write(file: FileId, offset: u64, data: Buf, durable: Durable) -> Change {
        let change = Change::new(file, Edit::Write, offset, data.len() as u64, durable);
        Change { data, ..change }
    }

    pub fn write_back(file: FileId, offset: u64, data: Buf) -> Change {
        Change { edit: Edit::WriteBack, ..Change::write(file, offset, data, Durable::Data) }
    }

    pub fn zero(file: FileId, offset: u64, len: u64, keep_size: bool, chunks: Emptied) -> Change {
        Change::new(
            file,
            Edit::Zero { keep_size, chunks },
            offset,
            len,
            if keep_size { Durable::Data } else { Durable::Readable },
        )
    }

    pub fn reserve(file: FileId, offset: u64, len: u64) -> Change {
        Change::new(file, Edit::Reserve, offset, len, Durable::File)
    }

    fn end_offset(&self) -> u64 {
        self.offset + self.len
    }

    fn lock(&mut self, cx: &mut Context, task: &mut Task) -> Step<Wait> {
        let (file, end) = (self.file, self.end_offset());
        if let Err(why) = check(cx, file, end).and_then(|()| task.hold_to_change(cx, file)) {
            return self.finish(cx, task, Err(why));
        }
        let f = &cx.files[file];
        (self.locks_tail, self.asked) =
            (f.size.grows_over_unclean_tail(end), (cx.io.now(), cx.timers.standstill()));
        // The last chunk can be dropped only while no write makes the file grow in it.
        let drops_last =
            matches!(self.edit, Edit::Zero { chunks: Emptied::Dropped, .. }) && end >= f.size.bytes();
        self.locked_to = if drops_last { end.next_multiple_of(f.chunk_bytes()) } else { end };
        let blocks = match self.locks_tail {
            false => self.offset / BLOCK..self.locked_to.div_ceil(BLOCK),
            // The MDS is then told the size: acknowledged writes that have made the file larger must end before.
            true if f.writeback.has_in_flight() && f.size.is_dirty() => 0..u64::MAX,
            true => self.offset.min(f.size.bytes()) / BLOCK..u64::MAX,
        };
        task.lock(cx, blocks, Wait::Lock)
    }

    fn locked(&mut self, cx: &mut Context, task: &mut Task) -> Step<Wait> {
        let (f, waited) = (&cx.files[self.file], cx.timers.running_time(self.asked.0, self.asked.1));
        if let Err(lost) = f.lease().check_not_lost() {
            return self.finish(cx, task, Err(lost));
        }
        // Whoever has waited for less gets the whole time to try, so all end within two timeouts. What was acknowledged
        // already is tried in any case, until some of it is lost.
        if waited >= cx.config.io_timeout && (!f.writeback.has_in_flight() || f.writeback.failure().is_some())
        {
            let detail = format!("earlier changes of the same blocks took {} s", waited.as_secs());
            return self.finish(cx, task, Err(ClientError::Io { detail }));
        }
        if !f.size.grows_over_unclean_tail(self.end_offset()) {
            return self.apply(cx, task);
        }
        if self.locks_tail {
            let cut = truncate::Cut::clean_tail(self.file, f.size.bytes());
            return task.call(cx, cut, Wait::CleanTail);
        }
        // The file shrank or was opened anew while this waited, so not enough is locked.
        task.release(cx);
        self.lock(cx, task)
    }

    fn apply(&mut self, cx: &mut Context, task: &mut Task) -> Step<Wait> {
        let (file, offset) = (self.file, self.offset);
        match self.edit {
            Edit::Write | Edit::WriteBack => {
                blocks::write(cx, task, file, offset, std::mem::take(&mut self.data), Wait::Data)
            }
            Edit::Zero { chunks, .. } => {
                let zero = self.zero_range(&mut cx.files[file], chunks);
                task.call(cx, zero, Wait::Data)
            }
            Edit::Reserve => self.finish(cx, task, Ok(())),
        }
    }

    fn zero_range(&self, f: &mut File, chunks: Emptied) -> blocks::ZeroRange {
        // Behind the end of the file everything is zero already, and the last block may be freed completely.
        let reaches_end = self.end_offset() >= f.size.bytes();
        let to = if reaches_end { f.size.bytes().next_multiple_of(BLOCK) } else { self.end_offset() };
        let bytes = self.offset.min(to)..to;
        if chunks == Emptied::Kept {
            f.discards.forget(f.chunk_at(bytes.start)..f.chunk_at(to.next_multiple_of(f.chunk_bytes())));
            return blocks::ZeroRange::new(self.file, bytes);
        }
        let first = f.chunk_at(self.offset.next_multiple_of(f.chunk_bytes()));
        let end = f.chunk_at(if reaches_end { self.locked_to } else { to });
        blocks::ZeroRange::discard(self.file, bytes, first..end)
    }

    /// The data is durable, or the change has failed.
    fn finish(&mut self, cx: &mut Context, task: &mut Task, result: Result<()>) -> Step<Wait> {
        self.note(cx, &result);
        if task.holds_file() {
            cx.counters.change_ended(cx.io.now().since(self.asked.0));
            task.release(cx);
        }
        self.await_size(cx, task, result)
    }

    /// Waits for the size that the change needs, and lets those go on that it has held back.
    fn await_size(&self, cx: &mut Context, task: &mut Task, result: Result<()>) -> Step<Wait> {
        let step = result.and_then(|()| self.commit(cx, task));
        if let Some(f) = cx.files.get_mut(self.file) {
            cx.requests
                .wake_all(f.size.growth().end(task.id().0).into_iter().map(|(_, waiter)| waiter), Ok(()));
        }
        step
    }

    fn note(&self, cx: &mut Context, result: &Result<()>) {
        let (file, end, now, wall_ns) = (self.file, self.end_offset(), cx.io.now(), cx.wall_ns());
        let Some(f) = cx.files.get_mut(file) else { return };
        if result.is_ok() && matches!(self.edit, Edit::Write | Edit::WriteBack) {
            f.changes.write_ended_at(end);
        }
        match (self.edit, result) {
            (Edit::WriteBack, _) => {
                if let Err(error) = result {
                    tracing::error!(%file, offset = self.offset, len = self.len, %error, "write_failed");
                    f.coherence.set_pages(Pages::PassedBy);
                }
                f.writeback.write_ended(result.clone());
                cx.files.remove_buffered(self.len as usize);
            }
            // The next lease would commit the size, whatever other hosts have done meanwhile.
            _ if f.lease().is_lost() => {}
            (Edit::Zero { keep_size: true, .. }, Ok(())) => f.size.mtime_written(wall_ns),
            (_, Ok(())) => f.written(end, now, wall_ns),
            // Some of the data may have been written behind the end.
            (Edit::Write, Err(_)) if end > f.size.bytes() => f.size.set_tail_clean(false),
            (_, Err(_)) => {}
        }
    }

    fn commit(&self, cx: &mut Context, task: &mut Task) -> Step<Wait> {
        let (file, end) = (self.file, self.end_offset());
        match self.durable {
            Durable::Data => done(()),
            Durable::File => sync::commit_size(cx, task, file, Wait::Size),
            // A file that was lost has forgotten whether its size is committed.
            Durable::Readable if on(Mutant::AckBeforeSize) || cx.files.usable(file)?.is_committed_to(end) => {
                done(())
            }
            Durable::Readable => {
                task.hold(cx, file)?;
                cx.files[file].size.growth().wait(task.id().0, end, task.id());
                waits(Wait::EarlierGrowth)
            }
        }
    }
}

impl Kind for Change {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let file = self.file;
        let too_large =
            if self.edit == Edit::Write { ClientError::TooLarge } else { ClientError::Invalid("range") };
        let end = self.offset.checked_add(self.len).ok_or(too_large)?;
        match self.edit {
            Edit::WriteBack => cx.files[file].writeback.write_began(),
            Edit::Write if self.len == 0 => return done(()),
            Edit::Write => {
                write::write_gathered(cx, file);
                cx.counters.write_began(self.len as usize);
                // The whole last block of a ciphertext leaves the size as it is.
                let last =
                    cx.files.get(file).map(|f| (f.size.bytes(), f.key().visible_bytes(f.size.bytes())));
                let end = last
                    .filter(|(size, visible)| self.offset < *size && end == *visible)
                    .map_or(end, |(size, _)| size);
                self.len = end - self.offset;
                if let Some(f) = cx.files.get_mut(file).filter(|f| !f.is_committed_to(end)) {
                    f.size.growth().begin(task.id().0, self.offset);
                }
            }
            Edit::Zero { keep_size, .. } => {
                write::write_gathered(cx, file);
                let f = cx.files.usable(file)?;
                self.len = if keep_size { end.min(f.size.bytes()) } else { end }.saturating_sub(self.offset);
                if self.len == 0 {
                    return done(());
                }
            }
            Edit::Reserve => {
                write::write_gathered(cx, file);
                let size = cx.files.usable(file)?.size.bytes();
                if end == 0 {
                    return done(());
                }
                if end <= size {
                    // The size may have been reached by writes that are not durable yet. No bytes change.
                    self.durable = Durable::Readable;
                    return self.await_size(cx, task, Ok(()));
                }
                (self.offset, self.len) = (size, end - size);
            }
        }
        self.lock(cx, task)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        let file = self.file;
        match (wait, ended.status()) {
            (Wait::Size, result) => done(result?),
            (Wait::EarlierGrowth, _) => {
                let f = cx.files.usable(file)?;
                if !f.writeback.is_empty() {
                    task.call(cx, sync::Sync::new(file), Wait::Size)
                } else if f.is_committed_to(self.end_offset()) {
                    done(())
                } else {
                    task.call(cx, sync::Commit { file, size: self.end_offset() }, Wait::Size)
                }
            }
            (Wait::Lock, Ok(())) => self.locked(cx, task),
            (Wait::CleanTail, Ok(())) => self.apply(cx, task),
            (_, result) => self.finish(cx, task, result),
        }
    }
}
