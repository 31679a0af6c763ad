//! Copies a range to the same offset of another file by sharing chunks (docs/internals/posix.md).
//!
//! The steps: sync both files, lock all blocks of the target, let the MDS share the chunks, renew the target's lease, zero
//! what lies between the target's end and the range, and grow the target.
//!
//! Invariants:
//! - the target's tail counts as unclean from before the MDS is asked: shared chunks hold more than the range;
//! - unless the MDS has certainly changed nothing, the target's blocks stay locked until its lease and maps are given up;
//! - the size grows last, so a crash shows nothing of the source outside the range.

use super::{Ended, Kind, Step, Task, Value, done, done_as};
use super::{acquire, blocks, change, sync};
use crate::call::Handle;
use crate::core::context::Context;
use crate::core::file::{ALL_BLOCKS, File, Need};
use crate::core::transfers::back_off;
use crate::error::{ClientError, Result};
use shards::Timestamp;
use std::ops::Range;
use std::time::Duration;
use strum::IntoStaticStr;
use wire::ask;
use wire::mds_api::MAX_SHARED_CHUNKS;
use wire::mds_api::{FileAttr, LeaseMode, PosixChange};
use wire::{FileId, LeaseId, Status};

/// A smaller source is copied sooner than it is shared.
const MIN_SOURCE_BYTES: u64 = 1 << 20;
/// A range of this length ends with a chunk, unless it ends with the source: the kernel cuts long ones anywhere.
const LONG_BYTES: u64 = 1 << 30;
/// How long a writer of the source may take to pause.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A new lease takes one commit of the MDS.
const LEASE_POLL: Duration = Duration::from_millis(1);

fn not_shared() -> ClientError {
    ClientError::refused(Status::NotSupported, "this range can't be shared")
}

/// The end of the part of a range that can be shared. `None`: no part can.
fn shared_end(source: &File, target: &File, bytes: &Range<u64>) -> Option<u64> {
    let chunk_bytes = target.chunk_bytes();
    let is_alike = (source.chunk_bytes(), source.attr.replicas) == (chunk_bytes, target.attr.replicas);
    let farthest = (bytes.start / chunk_bytes + MAX_SHARED_CHUNKS).saturating_mul(chunk_bytes);
    let end = bytes.end.min(source.size.bytes()).min(farthest);
    let is_cut = end < target.size.bytes()
        || end < source.size.bytes() && end.saturating_sub(bytes.start) >= LONG_BYTES;
    let end = if is_cut { end / chunk_bytes * chunk_bytes } else { end };
    (is_alike && source.size.bytes() >= MIN_SOURCE_BYTES && end > bytes.start).then_some(end)
}

fn plan(cx: &mut Context, from: FileId, to: FileId, bytes: &Range<u64>) -> Result<u64> {
    cx.files.usable(from)?;
    // A handover has begun while the copy waited. The writes that replace it wait for the lease.
    if !cx.files.usable(to)?.handover.allows(Need::Change) {
        return Err(not_shared());
    }
    change::check(cx, to, 0)?;
    shared_end(&cx.files[from], &cx.files[to], bytes).filter(|_| from != to).ok_or_else(not_shared)
}

pub struct CopyRange {
    source: Handle,
    pub to: FileId,
    target_losses: u32,
    bytes: Range<u64>,
}

#[derive(Clone, Copy, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum CopyWait {
    SourceSync,
    TargetSync,
    Sharing,
    Size { copied: u64 },
}

impl CopyRange {
    pub fn new(source: Handle, to: FileId, bytes: Range<u64>) -> CopyRange {
        CopyRange { source, to, target_losses: 0, bytes }
    }
}

impl Kind for CopyRange {
    type Wait = CopyWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        cx.files.check_handle(self.source)?;
        plan(cx, self.source.file, self.to, &self.bytes)?;
        self.target_losses = cx.files.handle_of(self.to).losses;
        task.call(cx, sync::Sync::new(self.source.file), CopyWait::SourceSync)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        let (from, to) = (self.source.file, self.to);
        match wait {
            CopyWait::SourceSync => {
                ended.status().and_then(|()| task.call(cx, sync::Sync::new(to), CopyWait::TargetSync))
            }
            CopyWait::TargetSync => {
                ended
                    .status()
                    .and_then(|()| cx.files.check_handle(Handle { file: to, losses: self.target_losses }))?;
                task.call(
                    cx,
                    ShareChunks { from, to, bytes: self.bytes.clone(), ..ShareChunks::default() },
                    CopyWait::Sharing,
                )
            }
            CopyWait::Sharing => sync::commit_size(cx, task, to, CopyWait::Size { copied: ended.result()? }),
            CopyWait::Size { copied } => ended.status().and_then(|()| done(copied)),
        }
    }
}

/// The steps of a copy that hold the lock on all blocks of its target.
#[derive(Default)]
pub struct ShareChunks {
    from: FileId,
    pub to: FileId,
    bytes: Range<u64>,
    locked_at: Timestamp,
    /// Of the target, before the copy.
    lease: LeaseId,
    size: u64,
    had_clean_tail: bool,
    cache_change: Option<u64>,
    /// How often it has slept in its present wait.
    pauses: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum ShareWait {
    Lock,
    Answer,
    SourceWriter,
    Lease,
    /// The gap between the target's end and the range is zeroed in the chunks at its two ends. The MDS has dropped those
    /// in between.
    GapStart,
    GapEnd,
}

impl ShareChunks {
    fn locked(&mut self, cx: &mut Context, task: &Task) -> Step<ShareWait> {
        self.bytes.end = plan(cx, self.from, self.to, &self.bytes)?;
        let f = &mut cx.files[self.to];
        // Other programs may have written since the sync, or the MDS may know another size.
        let is_in_step = !f.size.is_dirty() && !f.size.may_be_cut() && f.writeback.is_empty();
        self.lease = f.lease().id().filter(|_| is_in_step).ok_or_else(not_shared)?;
        (self.locked_at, self.size, self.had_clean_tail) =
            (cx.io.now(), f.size.bytes(), f.size.is_tail_clean());
        f.size.set_tail_clean(false);
        self.cache_change = cx.cache.change_begins(self.to, self.size.min(self.bytes.start)..u64::MAX);
        self.ask(cx, task)
    }

    fn ask(&self, cx: &mut Context, task: &Task) -> Step<ShareWait> {
        let ShareChunks { from, to, lease, size: size_bytes, bytes: Range { start: offset, end }, .. } =
            *self;
        task.ask(
            cx,
            PosixChange::ShareChunks { from, to, lease, size_bytes, offset, end }.request(),
            ShareWait::Answer,
        )
    }

    fn answered(
        &mut self,
        cx: &mut Context,
        task: &Task,
        reply: Result<Option<FileAttr>>,
    ) -> Step<ShareWait> {
        let why = match reply {
            Ok(None) => return self.zero_gap(cx, task, ShareWait::GapStart),
            Ok(Some(_)) => {
                self.renew_lease(cx);
                self.pauses = 0;
                return self.await_lease(cx, task);
            }
            Err(why) => why,
        };
        if why.status() == Some(Status::FileBusy) && cx.io.now().since(self.locked_at) < PAUSE_TIMEOUT {
            self.pauses += 1;
            return task.sleep(cx, back_off((self.pauses - 1).min(3)), ShareWait::SourceWriter);
        }
        let f = &mut cx.files[self.to];
        if why.status().is_none() || sync::is_stale(&why) {
            self.renew_lease(cx); // The MDS may have done it, in the last session.
        } else if f.lease().id() == Some(self.lease) {
            f.size.set_tail_clean(self.had_clean_tail);
        }
        Err(if why.status().is_some() { not_shared() } else { why })
    }

    /// Forgets the target's chunks, and asks for a new lease as after a clone.
    fn renew_lease(&self, cx: &mut Context) {
        cx.files.bypass_pages(self.to);
        let f = &mut cx.files[self.to];
        f.forget_maps(0);
        f.size.set_tail_clean(false);
        // Otherwise the session was renewed, and the lease with it.
        if f.lease().id() == Some(self.lease) && !f.lease().is_asking() {
            acquire::renew(cx, self.to, LeaseMode::Write, cx.config.busy_wait);
        }
    }

    fn await_lease(&mut self, cx: &mut Context, task: &Task) -> Step<ShareWait> {
        if cx.files.usable(self.to)?.lease().grant().is_some() {
            return self.zero_gap(cx, task, ShareWait::GapStart);
        }
        if cx.io.now().since(self.locked_at) >= cx.config.io_timeout {
            return Err(cx.session.unreachable());
        }
        self.pauses += 1;
        task.sleep(cx, LEASE_POLL * self.pauses.div_ceil(4).min(50), ShareWait::Lease)
    }

    fn zero_gap(&self, cx: &mut Context, task: &Task, wait: ShareWait) -> Step<ShareWait> {
        let (chunk_bytes, offset) = (cx.files[self.to].chunk_bytes(), self.bytes.start);
        let behind_end = self.size..self.size.next_multiple_of(chunk_bytes).min(offset);
        let before_range = (offset / chunk_bytes * chunk_bytes).max(behind_end.end)..offset;
        let bytes = if wait == ShareWait::GapStart { behind_end } else { before_range };
        task.call(cx, blocks::EnsureZero { file: self.to, bytes }, wait)
    }
}

impl Kind for ShareChunks {
    type Wait = ShareWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        task.hold_to_change(cx, self.to)?;
        task.lock(cx, ALL_BLOCKS, ShareWait::Lock)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        if wait == ShareWait::Answer {
            return self.answered(cx, task, ended.reply::<ask::ShareChunks>());
        }
        ended.status()?;
        match wait {
            ShareWait::Lock => self.locked(cx, task),
            ShareWait::Answer | ShareWait::SourceWriter => self.ask(cx, task),
            ShareWait::Lease => self.await_lease(cx, task),
            ShareWait::GapStart => self.zero_gap(cx, task, ShareWait::GapEnd),
            ShareWait::GapEnd => {
                let (Range { start, end }, now, wall_ns) = (self.bytes.clone(), cx.io.now(), cx.wall_ns());
                let f = cx.files.usable(self.to)?;
                f.estimate.note_write(start..end);
                f.written(end, now, wall_ns);
                f.has_foreign_tail |= end >= self.size;
                done(end - start)
            }
        }
    }

    fn end(&mut self, cx: &mut Context, _: &mut Task, result: &mut Result<Value>) {
        cx.cache.change_ended(self.to, self.cache_change, result.is_ok());
    }
}

/// Whether [`TrimTail`] has something to do.
pub fn owes_trimming(cx: &Context, file: FileId) -> bool {
    !cx.is_stopping && cx.files.is(file, |f| f.has_foreign_tail)
}

/// Frees what the last shared chunk holds behind the end of the file: a copy of a header must not keep 64 MiB of its source
/// alive.
pub struct TrimTail {
    pub file: FileId,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum TrimWait {
    Lock,
    Zeroing,
}

impl Kind for TrimTail {
    type Wait = TrimWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let f = cx.files.usable(self.file)?;
        let is_due = std::mem::take(&mut f.has_foreign_tail) && !f.size.is_tail_clean();
        // The file may have been handed over since the copy, or lost and opened again by a reader.
        if !is_due || !f.handover.allows(Need::Change) || change::check(cx, self.file, 0).is_err() {
            return done(());
        }
        task.hold_to_change(cx, self.file)?;
        task.lock(cx, ALL_BLOCKS, TrimWait::Lock)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        if wait == TrimWait::Zeroing {
            return done_as(ended);
        }
        let f = ended.status().and_then(|()| cx.files.usable(self.file))?;
        let bytes = f.size.bytes()..f.size.bytes().next_multiple_of(f.chunk_bytes());
        task.call(cx, blocks::EnsureZero { file: self.file, bytes }, TrimWait::Zeroing)
    }
}
