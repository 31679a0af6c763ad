//! A program's read, at any offset.

use super::{Ended, Kind, Step, Task, done};
use super::{attributes, cache, handover, limits, write};
use crate::call::Handle;
use crate::core::context::Context;
use crate::core::transfers::BLOCK;
use crate::error::Result;
use shards::{Buf, Timestamp};
use std::ops::Range;
use strum::IntoStaticStr;
use wire::FileId;
use wire::mds_api::{OwnerAction, OwnerClaim};

pub struct Read {
    pub file: FileId,
    offset: u64,
    len: usize,
    losses: u32,
    /// When its turn came.
    started: Timestamp,
    /// The size within which it reads.
    size: u64,
    /// What a former owner has read, until it is known that the new one had changed nothing by then.
    unconfirmed: Option<Box<Buf>>,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Wait {
    Limit,
    Attributes,
    /// Acknowledged writes of its blocks, or those of a killed program.
    EarlierWrites,
    Data,
    Generation,
}

impl Read {
    pub fn new(file: FileId, offset: u64, len: usize) -> Read {
        Read { file, offset, len, losses: 0, started: Timestamp(0), size: 0, unconfirmed: None }
    }

    /// Programs read whole buffers at the end of a file.
    fn bytes(&self) -> Range<u64> {
        self.offset..self.offset.saturating_add(self.len as u64).min(self.size).max(self.offset)
    }

    fn count(&self) -> u64 {
        self.bytes().end - self.offset
    }

    /// If the file was lost while this waited, others may have written to it.
    fn check_handle(&self, cx: &Context) -> Result<()> {
        cx.files.check_handle(Handle { file: self.file, losses: self.losses })
    }

    fn begin(&mut self, cx: &mut Context, task: &mut Task) -> Step<Wait> {
        let (file, now) = (self.file, cx.io.now());
        cx.throttles.loads().count(file, false, self.count());
        self.started = now;
        let f = cx.files.usable(file)?;
        // The guest of a standby may have arrived already, and must find all that it wrote on the other host.
        let must_be_current =
            f.handover.claim().is_some() || f.coherence.checked_at() < cx.names.invalidated_at();
        if f.is_outdated(now) || f.lease().is_shared_read() && must_be_current {
            return task.call(cx, attributes::GetAttr { file }, Wait::Attributes); // This also updates the size.
        }
        self.read_within_size(cx, task)
    }

    fn read_within_size(&mut self, cx: &mut Context, task: &mut Task) -> Step<Wait> {
        let file = self.file;
        task.hold(cx, file)?;
        let f = &cx.files[file];
        self.size = f.key().visible_bytes(f.size.bytes());
        let bytes = self.bytes();
        if bytes.is_empty() {
            return done(Buf::empty());
        }
        let is_gathered = f.writeback.overlaps(&bytes);
        if !is_gathered && !f.writeback.has_in_flight() && !f.changes.has_orphans() {
            return self.read_blocks(cx, task);
        }
        if is_gathered {
            write::write_gathered(cx, file);
        }
        task.lock(cx, bytes.start / BLOCK..bytes.end.div_ceil(BLOCK), Wait::EarlierWrites)
    }

    fn read_blocks(&self, cx: &mut Context, task: &Task) -> Step<Wait> {
        let bytes = self.bytes();
        cache::read_blocks(
            cx,
            task,
            self.file,
            bytes.start / BLOCK * BLOCK..bytes.end.next_multiple_of(BLOCK),
            Wait::Data,
        )
    }
}

impl Kind for Read {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let f = cx.files.usable(self.file)?;
        (self.losses, self.size) = (f.lease().losses(), f.size.bytes());
        if cx.throttles.meter(self.file).is_none() {
            return self.begin(cx, task);
        }
        task.hold(cx, self.file)?;
        limits::await_turn(cx, task, self.file, self.count(), Wait::Limit)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        match wait {
            Wait::Limit => {
                ended.status()?;
                task.release(cx);
                self.begin(cx, task)
            }
            Wait::Attributes => {
                if let Some(f) = cx.files.get_mut(self.file).filter(|f| f.lease().is_shared_read()) {
                    f.forget_maps(0);
                }
                ended.status().and_then(|()| self.check_handle(cx))?;
                self.read_within_size(cx, task)
            }
            Wait::EarlierWrites => {
                task.unlock(cx);
                ended.status()?;
                self.read_blocks(cx, task)
            }
            Wait::Data => {
                let (f, count) = (&cx.files[self.file], self.count());
                // Another host has appended. The kernel may know the new size already, and would fill up with zeros.
                if ended.is_ok()
                    && count < self.len as u64
                    && !f.users.has_writers()
                    && f.size.bytes() > self.size
                {
                    task.release(cx);
                    return self.read_within_size(cx, task);
                }
                cx.counters.read_ended(count, cx.io.now().since(self.started));
                let (data, from) = (ended.result::<Buf>()?, (self.offset % BLOCK) as usize);
                let data =
                    if count == data.len() as u64 { data } else { data.slice(from..from + count as usize) };
                if !matches!(cx.files[self.file].handover.claim(), Some(OwnerClaim::Owner(_))) {
                    return done(data);
                }
                self.unconfirmed = Some(Box::new(data));
                handover::ask(cx, task, self.file, OwnerAction::Get, Wait::Generation)
            }
            Wait::Generation => {
                let found = handover::ownership(ended)?;
                if cx.files[self.file].handover.claim().is_some_and(|claim| !claim.is_valid(&found)) {
                    handover::fence(cx, self.file);
                }
                self.check_handle(cx)?;
                done(*self.unconfirmed.take().expect("it was stored before the wait"))
            }
        }
    }
}
