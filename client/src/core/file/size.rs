//! When data is durable, and when the MDS knows the size.
//!
//! Invariants:
//! - under a write lease the size known here is right; the MDS learns it by Extend, SetAttr or Release;
//! - unless its caller asks for less, a change is acknowledged only when the MDS has committed the file's name and a
//!   size that includes the change.

use super::lease::ASK_AGAIN;
use super::{File, NOT_BEGUN};
use crate::core::{ClientCore, Then};
use crate::error::{ClientError, Result};
use shards::Io;
use shards::sabotage::{Sabotage, on};
use std::time::Duration;
use wire::mds_api::MdsRequest;
use wire::{FileId, Status};

/// Data of closed new files waits this long, or until there are this many files: writing them together costs the
/// servers much less work.
const WRITE_AFTER: Duration = Duration::from_millis(5);
const WRITE_AT: usize = 32;

impl ClientCore {
    /// Begins a request of a program on an open file. `change`: whether `sync` waits for it.
    pub(in crate::core) fn op_begin(&mut self, file: FileId, change: bool) -> Result<u64> {
        let id = self.next_id();
        let f = self.open_file(file)?;
        f.active += 1;
        if change {
            f.changes.insert(id);
        }
        Ok(id)
    }

    pub(in crate::core) fn op_end(&mut self, io: &mut dyn Io, file: FileId, op: u64) {
        let Some(f) = self.files.get_mut(&file) else { return };
        f.active -= 1;
        if f.changes.remove(&op) {
            let oldest = f.changes.first().copied().unwrap_or(u64::MAX);
            let (ready, waiting): (Vec<_>, Vec<_>) =
                std::mem::take(&mut f.syncs).into_iter().partition(|(after, _)| *after < oldest);
            f.syncs = waiting;
            for (_, then) in ready {
                then(self, io, Ok(()));
            }
        }
        self.maybe_release(io, file);
    }

    /// Locks `blocks` of the file for `op`, then goes on.
    pub(in crate::core) fn lock(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        op: u64,
        blocks: super::locks::Blocks,
        then: Then<()>,
    ) {
        let Some(f) = self.files.get_mut(&file) else {
            return then(self, io, Err(ClientError::Closed("the file is not open")));
        };
        if !f.lending.keep_off(op, &blocks) {
            f.recall_lanes();
        }
        if let Some(then) = f.locks.lock(op, blocks, then, &|blocks| f.lending.must_wait(blocks)) {
            then(self, io, Ok(()));
        }
    }

    pub(in crate::core) fn unlock(&mut self, io: &mut dyn Io, file: FileId, op: u64) {
        let Some(f) = self.files.get_mut(&file) else { return };
        f.lending.withdraw(op);
        for then in f.locks.unlock(op, &|blocks| f.lending.must_wait(blocks)) {
            then(self, io, Ok(()));
        }
    }

    /// A program closes a file, which others may still have open. It need not wait if the MDS does not know the file
    /// yet: other hosts see the file only when it is complete.
    pub(in crate::core) fn flush(&mut self, io: &mut dyn Io, file: FileId, then: Then<()>) {
        let now = io.now();
        // Otherwise a file that is closed again and again would never be complete.
        let may_wait =
            |f: &File| f.enters.is_some_and(|d| f.flushed.is_none() || !self.delegations.is_due(d, now));
        let may_go = |f: &File| may_wait(f) && !f.is_entering && f.write_failed.is_none() && f.lost.is_none();
        if !self.files.get(&file).is_some_and(may_go) {
            return self.sync(io, file, then);
        }
        if let Some(f) = self.files.get_mut(&file) {
            f.flushed = Some((NOT_BEGUN, f.size));
        }
        if !self.unwritten.contains(&file) {
            self.unwritten.push(file);
        }
        match self.unwritten.len() {
            1 => self.after(io, WRITE_AFTER, Box::new(|core, io| core.write_closed(io))),
            WRITE_AT.. => self.write_closed(io),
            _ => {}
        }
        then(self, io, Ok(()));
    }

    /// Writes closed new files that were held back to be written together.
    pub(in crate::core) fn write_closed(&mut self, io: &mut dyn Io) {
        for file in std::mem::take(&mut self.unwritten) {
            self.write_gathered(io, file);
            let last = self.next_id();
            if let Some((until, _)) = self.files.get_mut(&file).and_then(|f| f.flushed.as_mut()) {
                *until = last;
            }
            self.maybe_release(io, file);
        }
    }

    /// Goes on when everything that was answered before is durable, and the size is recorded. Nobody else waits for the
    /// writes of killed programs, so this does too.
    pub(in crate::core) fn sync(&mut self, io: &mut dyn Io, file: FileId, then: Then<()>) {
        // Direct writes are answered when they are durable. During a flush the kernel begins no others, so it must not
        // wait for one that may take hours, as its chunk has too few replicas.
        let waits = self.has_written_behind(file) || self.has_orphans(file);
        // No flush waits for the time: that of a virtual machine must not depend on the metadata servers.
        if let Some(f) = self.files.get_mut(&file) {
            f.is_time_flushed |= f.mtime_unrecorded;
        }
        self.sync_changes(io, file, waits, then);
    }

    /// The same. `waits`: for all changes begun before, answered or not. The size comes last: other hosts may read the
    /// file, and must not find zeros in place of data that is still on its way.
    pub(in crate::core) fn sync_changes(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        waits: bool,
        then: Then<()>,
    ) {
        if !on(Sabotage::SyncLeavesGathered) {
            self.write_gathered(io, file);
        }
        let op = match self.op_begin(file, false) {
            Ok(op) => op,
            Err(e) => return then(self, io, Err(e)),
        };
        let f = self.files.get_mut(&file).expect("begun above");
        let size = f.size;
        let record: Then<()> = Box::new(move |core, io, _| {
            core.record_reached(
                io,
                file,
                size,
                Box::new(move |core, io, result| {
                    core.keep_file(file);
                    let failed = core.files.get(&file).and_then(|f| f.write_failed.clone());
                    then(core, io, result.and_then(|()| failed.map_or(Ok(()), Err)));
                    core.op_end(io, file, op);
                }),
            );
        });
        match f.changes.first() {
            Some(oldest) if waits && *oldest < op => f.syncs.push((op, record)),
            _ => record(self, io, Ok(())),
        }
    }

    /// Goes on when the MDS knows of everything that was written.
    pub(in crate::core) fn tell_written(&mut self, io: &mut dyn Io, file: FileId, then: Then<()>) {
        let now = io.now();
        let written = self.files.get_mut(&file).filter(|f| f.lost.is_none() && !f.releasing);
        if !written.is_some_and(|f| f.tell_mtime(now)) {
            return then(self, io, Ok(()));
        }
        // A closed file would be forgotten as soon as its name is entered.
        if let Some(told) = self.keep_open_until(io, file, then) {
            self.record_size(io, file, told);
        }
    }

    /// The data of change `id` is durable up to `end`. `then` runs when it would be found after a crash of this client;
    /// [`Self::end_growth`] must follow.
    pub(in crate::core) fn commit_end(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        id: u64,
        end: u64,
        then: Then<()>,
    ) {
        if let Some(committed) = self.keep_open_until(io, file, then) {
            self.files.get_mut(&file).expect("it is kept open").growth.wait(id, end, committed);
        }
    }

    /// Wraps `then`, so that the file keeps its lease until that has run, even if it is closed. If the file is not
    /// open, `then` gets the error at once.
    pub(super) fn keep_open_until<T: 'static>(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        then: Then<T>,
    ) -> Option<Then<T>> {
        match self.op_begin(file, false) {
            Ok(op) => Some(Box::new(move |core, io, result| {
                then(core, io, result);
                core.op_end(io, file, op);
            })),
            Err(e) => {
                then(self, io, Err(e));
                None
            }
        }
    }

    /// Change `id` has ended: commits the sizes that no earlier write holds back any more.
    pub(in crate::core) fn end_growth(&mut self, io: &mut dyn Io, file: FileId, id: u64) {
        let Some(f) = self.files.get_mut(&file) else { return };
        for (end, then) in f.growth.end(id) {
            if self.has_written_behind(file) {
                self.sync(io, file, then);
            } else if self.open_file(file).is_ok_and(|f| f.is_committed_to(end)) {
                then(self, io, Ok(()));
            } else {
                self.record_reached(io, file, end, then);
            }
        }
    }

    /// Makes the MDS know the current size, once all data within it is durable.
    pub(in crate::core) fn record_size(&mut self, io: &mut dyn Io, file: FileId, then: Then<()>) {
        if self.has_written_behind(file) {
            return self.sync(io, file, then);
        }
        let size = self.files.get(&file).map_or(0, |f| f.size);
        self.record_reached(io, file, size, then);
    }

    /// Makes the MDS know that the file has reached this size.
    pub(in crate::core) fn record_reached(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        size: u64,
        then: Then<()>,
    ) {
        let f = match self.open_file(file) {
            Ok(f) => f,
            Err(e) => return then(self, io, Err(e)),
        };
        if let Some(directory) = f.enters {
            let again: Then<()> = Box::new(move |core, io, entered| match entered {
                Ok(()) => core.record_reached(io, file, size, then),
                Err(e) => then(core, io, Err(e)),
            });
            return self.when_entered(io, directory, again);
        }
        if !f.unrecorded() {
            return then(self, io, Ok(()));
        }
        f.after_record.push((size, then));
        self.start_record(io, file, size);
    }

    pub(in crate::core) fn start_record(&mut self, io: &mut dyn Io, file: FileId, size: u64) {
        let Some(f) = self.files.get_mut(&file) else { return };
        if f.recording {
            return;
        }
        let Some((lease, _)) = f.lease.filter(|_| f.lost.is_none()) else {
            if f.lost.is_some() {
                let detail = f.lost.clone().unwrap_or_default();
                return self.recorded(io, file, 0, Err(ClientError::LeaseLost { detail }));
            }
            // The session is being renewed.
            return self.after(io, ASK_AGAIN, Box::new(move |core, io| core.start_record(io, file, size)));
        };
        f.recording = true;
        // The file may have been truncated since.
        let (size_bytes, mtime_ns) = (size.min(f.size), f.mtime_ns);
        let client = self.mds.client().unwrap_or_default();
        let request = MdsRequest::Extend { client, file, lease, size_bytes, mtime_ns };
        self.mds_call(
            io,
            request,
            Box::new(move |core, io, reply| {
                let Some(f) = core.files.get_mut(&file) else { return };
                f.recording = false;
                if reply.is_ok() && f.mtime_ns == mtime_ns {
                    f.attr.ctime_ns = f.current_attr().ctime_ns; // As at the MDS.
                    (f.mtime_unrecorded, f.is_time_flushed) = (false, false);
                }
                let stale = reply
                    .as_ref()
                    .is_err_and(|e| matches!(e.status(), Some(Status::LeaseLost | Status::StaleHandle)));
                if stale && f.lost.is_none() && f.lease.is_none_or(|(now, _)| now != lease) {
                    return core.start_record(io, file, size); // Under the lease of the new session.
                }
                if stale && f.lost.is_none() {
                    core.file_lost(io, file, "the metadata server no longer knows it");
                }
                core.recorded(io, file, size_bytes, reply.map(|_| ()));
            }),
        );
    }

    pub(in crate::core) fn recorded(&mut self, io: &mut dyn Io, file: FileId, size: u64, result: Result<()>) {
        let Some(f) = self.files.get_mut(&file) else { return };
        if result.is_ok() {
            f.size_committed(size);
        }
        self.end_recording(io, file, size, result);
    }

    /// Lets those go on who wait for no more than this size, or all after a failure.
    fn end_recording(&mut self, io: &mut dyn Io, file: FileId, size: u64, result: Result<()>) {
        let Some(f) = self.files.get_mut(&file) else { return };
        let reached = f.size;
        if let Some(since) = &mut f.unrecorded_since {
            *since = io.now();
        }
        let (done, waiting): (Vec<_>, Vec<_>) = std::mem::take(&mut f.after_record)
            .into_iter()
            .partition(|(wanted, _)| result.is_err() || reached.min(*wanted) <= size);
        f.after_record = waiting;
        let next = f.after_record.iter().map(|(wanted, _)| *wanted).max();
        for (_, then) in done {
            then(self, io, result.clone());
        }
        if let Some(next) = next {
            self.start_record(io, file, next);
        }
        self.maybe_release(io, file);
    }

    /// Keeps all others from telling the MDS a size until [`Self::end_size_change`].
    pub(in crate::core) fn begin_size_change(&mut self, io: &mut dyn Io, file: FileId, then: Then<()>) {
        let Some(f) = self.files.get_mut(&file) else {
            return then(self, io, Err(ClientError::Closed("the file is not open")));
        };
        if f.recording {
            let again: Then<()> = Box::new(move |core, io, _| core.begin_size_change(io, file, then));
            f.after_record.push((0, again));
        } else {
            f.recording = true;
            then(self, io, Ok(()));
        }
    }

    pub(in crate::core) fn end_size_change(&mut self, io: &mut dyn Io, file: FileId) {
        let Some(f) = self.files.get_mut(&file) else { return };
        f.recording = false;
        let size = if f.unrecorded() { 0 } else { f.size };
        self.end_recording(io, file, size, Ok(()));
    }
}
