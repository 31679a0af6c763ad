//! Sets a file's size, and cleans its tail.

use super::{ASK_AGAIN, Ended, Kind, Step, Task, Value, done, done_as, waits};
use super::{blocks, change, open, sync, write};
use crate::call::Handle;
use crate::core::context::Context;
use crate::core::file::{ALL_BLOCKS, Pages};
use crate::core::transfers::BLOCK;
use crate::error::Result;
use shards::Timestamp;
use std::ops::Range;
use strum::IntoStaticStr;
use wire::ask;
use wire::mds_api::{AttrChange, FileAttr, LeaseMode, MdsRequest, mode_bits};
use wire::{FileId, LeaseId};

/// Sets the size, and other attributes with it. It opens the file for this.
pub struct Truncate {
    pub file: FileId,
    change: Box<AttrChange>,
    losses: u32,
    locked_at: Timestamp,
    /// While the file is being closed.
    result: Option<Box<Result<FileAttr>>>,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Wait {
    Open,
    Lock,
    CleanTail,
    Cut,
    Close,
}

impl Truncate {
    pub fn new(file: FileId, change: Box<AttrChange>) -> Truncate {
        Truncate { file, change, losses: 0, locked_at: Timestamp(0), result: None }
    }

    fn new_size(&self) -> u64 {
        self.change.size_bytes.expect("a truncation has a size")
    }

    fn lock(&mut self, cx: &mut Context, task: &mut Task) -> Step<Wait> {
        let (file, new) = (self.file, self.new_size());
        // If the file was lost while this waited, others may have written what it would cut off.
        cx.files.check_handle(Handle { file, losses: self.losses })?;
        write::write_gathered(cx, file);
        change::check(cx, file, new)?;
        task.hold_to_change(cx, file)?;
        self.locked_at = cx.io.now();
        // From the first block, because the size may change while this waits, and truncation is rare.
        task.lock(cx, ALL_BLOCKS, Wait::Lock)
    }

    fn close(&mut self, cx: &mut Context, task: &mut Task, result: Result<FileAttr>) -> Step<Wait> {
        if task.holds_file() {
            cx.counters.change_ended(cx.io.now().since(self.locked_at));
            task.release(cx);
        }
        // The kernel has dropped no pages for this `open`, unless a program has the file open too, as with `O_TRUNC`.
        if cx.files.is(self.file, |f| f.coherence.pages() == Pages::Unknown && f.users.count() == 1) {
            cx.files.bypass_pages(self.file);
        }
        self.result = Some(Box::new(result));
        task.call(cx, open::Close::new(self.file, LeaseMode::Write), Wait::Close)
    }
}

impl Kind for Truncate {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        // For `ftruncate` and O_TRUNC the kernel leaves the time to us: that of this host, as for writes.
        self.change.mtime_ns.get_or_insert(cx.wall_ns());
        self.losses = cx.files.handle_of(self.file).losses;
        task.call(cx, open::Open::new(self.file, LeaseMode::Write), Wait::Open)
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
            Wait::Open => {
                ended.status()?;
                self.lock(cx, task).or_else(|why| self.close(cx, task, Err(why)))
            }
            Wait::Lock | Wait::CleanTail if ended.is_ok() => {
                let size = &cx.files[file].size;
                if wait == Wait::Lock && size.grows_over_unclean_tail(self.new_size()) {
                    return task.call(cx, Cut::clean_tail(file, size.bytes()), Wait::CleanTail);
                }
                tracing::debug!(%file, size = size.bytes(), new = self.new_size(), "truncate");
                task.call(cx, Cut::new(file, self.change.clone()), Wait::Cut)
            }
            Wait::Lock | Wait::CleanTail | Wait::Cut => self.close(cx, task, ended.result()),
            Wait::Close => done((*self.result.take().expect("it was stored before the wait"))?),
        }
    }
}

/// Zeroes what lies behind the new size in its chunk, and tells the MDS, which drops the chunks behind. If the file shrinks,
/// the MDS is told first: if that fails, no data is lost. The caller has locked all blocks from the smaller of both sizes on.
pub struct Cut {
    pub file: FileId,
    change: Box<AttrChange>,
    /// What is still to be zeroed.
    unclean: Range<u64>,
    attr: Option<Box<FileAttr>>,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum CutWait {
    ZeroingFirst,
    Size,
    ZeroingLast,
}

impl Cut {
    fn new(file: FileId, change: Box<AttrChange>) -> Cut {
        Cut { file, change, unclean: 0..0, attr: None }
    }

    /// Makes sure that there are only zeros behind the size, where a client that died may have written.
    pub fn clean_tail(file: FileId, size: u64) -> Cut {
        Cut::new(file, Box::new(AttrChange { size_bytes: Some(size), ..AttrChange::default() }))
    }

    fn zero(&mut self, cx: &mut Context, task: &Task, wait: CutWait) -> Step<CutWait> {
        task.call(cx, blocks::ZeroRange::new(self.file, std::mem::take(&mut self.unclean)), wait)
    }

    fn set_size(&self, cx: &mut Context, task: &Task) -> Step<CutWait> {
        let (file, change) = (self.file, self.change.clone());
        task.call(
            cx,
            SetSize { file, change, lease: None, is_committing: false, cache_change: None },
            CutWait::Size,
        )
    }
}

impl Kind for Cut {
    type Wait = CutWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let f = &cx.files[self.file];
        let (old, new) = (f.size.bytes(), self.change.size_bytes.expect("a cut has a size"));
        let chunk_end = new.next_multiple_of(f.chunk_bytes());
        self.unclean = f.key().visible_bytes(new)..if f.size.is_tail_clean() {
            old.next_multiple_of(BLOCK).min(chunk_end)
        } else {
            chunk_end
        };
        if new < old { self.set_size(cx, task) } else { self.zero(cx, task, CutWait::ZeroingFirst) }
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        match wait {
            CutWait::ZeroingFirst => ended.status().and_then(|()| self.set_size(cx, task)),
            CutWait::Size if self.unclean.is_empty() => done_as(ended),
            CutWait::Size => {
                self.attr = Some(Box::new(ended.result()?));
                self.zero(cx, task, CutWait::ZeroingLast)
            }
            CutWait::ZeroingLast => {
                // After a failure it is done before the file grows.
                cx.files[self.file].size.set_tail_clean(ended.is_ok());
                done(*self.attr.take().expect("it was stored before the wait"))
            }
        }
    }
}

/// Tells the MDS the size, while no other request tells it one.
pub struct SetSize {
    pub file: FileId,
    change: Box<AttrChange>,
    /// The lease when the request was made.
    lease: Option<LeaseId>,
    is_committing: bool,
    cache_change: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum SizeWait {
    OtherCommit,
    Answer,
    Lease,
}

impl SetSize {
    fn size(&self) -> u64 {
        self.change.size_bytes.expect("it has a size")
    }

    fn ask(&mut self, cx: &mut Context, task: &Task) -> Step<SizeWait> {
        // The file may have been lost while this waited. The request names no lease, and would pass under the next one.
        self.lease = cx.files.usable(self.file)?.lease().id();
        let change = AttrChange::clone(&self.change);
        task.ask(
            cx,
            MdsRequest::SetAttr { client: Default::default(), file: self.file, change },
            SizeWait::Answer,
        )
    }

    fn answered(&self, cx: &mut Context, task: &Task, reply: Result<FileAttr>) -> Step<SizeWait> {
        let f = &mut cx.files[self.file];
        let why = match reply {
            Ok(mut attr) => {
                // A write to a chunk that the trash shares has to fork it first.
                let is_shared = attr.mode & mode_bits::KEPT_IN_TRASH != 0;
                attr.mode &= !mode_bits::KEPT_IN_TRASH;
                f.forget_maps_behind(if is_shared { 0 } else { self.size() });
                f.size.set(self.size(), attr.mtime_ns);
                f.size.set_tail_clean(true);
                f.estimate.cut_to(self.size());
                f.refresh_attr(attr);
                return done(f.current_attr());
            }
            Err(why) if !sync::is_stale(&why) => why,
            Err(why) => match f.lease().check_not_lost() {
                Err(lost) => lost,
                Ok(()) if f.lease().id().is_some() && f.lease().id() == self.lease => why,
                // The session was renewed meanwhile, or is being renewed.
                Ok(()) => return task.sleep(cx, ASK_AGAIN, SizeWait::Lease),
            },
        };
        f.size.truncation_in_doubt(cx.io.now());
        if f.lease().is_lost() {
            f.size.discard_uncommitted(); // The next lease would bring the old size back.
        }
        f.forget_maps(0); // The MDS may have done it, and then the trash may share the chunks.
        Err(why)
    }
}

impl Kind for SetSize {
    type Wait = SizeWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let f = &mut cx.files[self.file];
        if f.size.is_committing() {
            f.size.wait_for(0, task.id());
            return waits(SizeWait::OtherCommit);
        }
        f.size.begin_commit();
        if self.size() > f.size.bytes() {
            f.estimate.note_growth(cx.io.now());
        }
        (self.is_committing, self.cache_change) =
            (true, cx.cache.change_begins(self.file, self.size()..u64::MAX));
        self.ask(cx, task)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        match wait {
            SizeWait::OtherCommit => self.start(cx, task),
            SizeWait::Answer => self.answered(cx, task, ended.reply::<ask::SetAttr>()),
            SizeWait::Lease => self.ask(cx, task),
        }
    }

    fn end(&mut self, cx: &mut Context, _: &mut Task, result: &mut Result<Value>) {
        assert!(self.is_committing, "it ends only after its turn has come");
        cx.cache.change_ended(self.file, self.cache_change, result.is_ok());
        let f = &mut cx.files[self.file];
        f.size.end_commit();
        // A file that was lost has forgotten whether its size is committed.
        let known = if f.size.is_dirty() || f.lease().is_lost() { 0 } else { f.size.bytes() };
        cx.requests.wake_all(f.size.take_waiting_up_to(known), f.lease().check_not_lost());
        sync::commit_awaited(cx, self.file);
    }
}
