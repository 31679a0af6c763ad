//! Opens and closes files for programs, and for requests that need one open.
//!
//! Hosts take turns to write to a file. The one that has it is told when another waits, and holds back new writers for a
//! while, so that the last `close` comes even if its programs overlap.

use super::{Ended, Kind, RequestId, Step, Task, done, done_as, spawn, waits};
use super::{acquire, copy, discards, estimate, flock, handover, lock, release, sync, write};
use crate::call::OpenFile;
use crate::core::context::Context;
use crate::core::file::{NOT_OPEN, Opener, Pages, has_no_data, unknown_attr};
use crate::error::{ClientError, Result};
use std::time::Duration;
use strum::IntoStaticStr;
use wire::mds_api::{ChunkMap, mode_bits};
use wire::mds_api::{FileAttr, LeaseMode};
use wire::{FileId, LeaseId, Status};

/// How long a new writer is held back at most, because the programs that have the file open may be waiting for it.
const HOLD_BACK: Duration = Duration::from_secs(2);
const CHECK_EVERY: Duration = Duration::from_millis(5);
/// How long an `open` for shared reads waits for a lease: the writer may just have closed the file, or only read it now.
const SHARED_READ_AFTER: Duration = Duration::from_millis(400);

pub struct Open {
    pub file: FileId,
    mode: LeaseMode,
    /// Another host that waits for the file goes first.
    yields: bool,
    is_patient: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum OpenWait {
    OtherHost,
    Lease,
}

impl Open {
    pub fn new(file: FileId, mode: LeaseMode) -> Open {
        Open { file, mode, yields: false, is_patient: true }
    }

    /// It does not wait for its turn while another host writes to the file.
    pub fn at_once(file: FileId, mode: LeaseMode) -> Open {
        Open { is_patient: false, ..Open::new(file, mode) }
    }

    pub fn in_turn(file: FileId, yields: bool) -> Open {
        Open { yields, ..Open::new(file, LeaseMode::Write) }
    }
}

impl Kind for Open {
    type Wait = OpenWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let (file, mode, now) = (self.file, self.mode, cx.io.now());
        if self.yields {
            if now.since(task.began()) < HOLD_BACK && cx.files.is(file, |f| f.is_wanted(now)) {
                return task.sleep(cx, CHECK_EVERY, OpenWait::OtherHost);
            }
            cx.check_running()?;
        }
        let f = cx.files.get_or_insert(file, || unknown_attr(file));
        // The MDS refuses to open an immutable file for writing, but is not asked while a write lease from before lasts.
        let is_immutable = f.attr.mode & mode_bits::IMMUTABLE != 0;
        if mode == LeaseMode::Write && is_immutable && (f.changes.is_paused() || f.lease().is_write()) {
            return Err(ClientError::refused(Status::NotPermitted, "the file is immutable"));
        }
        f.users.add_opener(Opener { request: task.id(), mode, since: now, is_patient: self.is_patient });
        serve_openers(cx, file);
        waits(OpenWait::Lease)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        match wait {
            OpenWait::OtherHost => self.start(cx, task),
            OpenWait::Lease => done_as(ended),
        }
    }
}

/// Completes the opens that the lease allows, and asks for a stronger lease for the others. While the lease is being
/// changed, all wait for that.
pub fn serve_openers(cx: &mut Context, file: FileId) {
    let Some(f) = cx.files.get_mut(file).filter(|f| !f.lease().is_changing()) else { return };
    let ready = f.users.take_openers(f.covers());
    for opener in &ready {
        f.users.add(opener.mode);
        if opener.mode == LeaseMode::Write {
            f.changes.note_orphans(); // With io_uring a killed program closes it only after its writes.
        }
    }
    if !ready.is_empty() {
        let (may_have_changed, has_good_pages) =
            (f.coherence.take_may_have_changed(), f.coherence.pages() == Pages::Good);
        let (attr, is_written) = (f.current_attr(), f.users.has_writers());
        f.users.take_closers().into_iter().for_each(|closer| cx.requests.wake(closer, Ok(REOPENED)));
        let handle = cx.files.handle_of(file);
        for Opener { request, mode, .. } in ready {
            // What programs here write through mappings comes to us only when the kernel drops the pages. Until then a
            // copy would find holes in its place (SEEK_DATA).
            let keeps_pages = has_good_pages && (mode == LeaseMode::Write || !is_written);
            cx.requests
                .wake(request, Ok(OpenFile { attr: attr.clone(), handle, may_have_changed, keeps_pages }));
        }
        flock::stop_writing_soon(cx, file);
    }
    let f = &cx.files[file];
    if let Some(mode) = f.users.wanted_mode() {
        let wait = match mode {
            LeaseMode::Look if f.lease().is_shared_read() => Duration::ZERO,
            LeaseMode::Look if !f.users.openers().iter().any(|opener| opener.is_patient) => Duration::ZERO,
            LeaseMode::Look => SHARED_READ_AFTER,
            LeaseMode::Read | LeaseMode::Write => cx.config.busy_wait,
        };
        acquire::ask(cx, file, mode, wait);
    }
}

/// Opens a file with the write lease that has come with its creation. `is_new`: it did not exist before.
pub fn created(
    cx: &mut Context,
    attr: FileAttr,
    lease: LeaseId,
    first: Option<Box<ChunkMap>>,
    is_new: bool,
) -> OpenFile {
    let file = attr.file;
    // The last writer is not known, so nothing cached of an older file is used.
    cx.cache.granted(file, LeaseId(u64::MAX), lease, lease);
    let f = cx.files.get_or_insert(file, || attr.clone());
    if f.lease().grant().is_none() {
        f.size.set_tail_clean(has_no_data(&attr) || is_new && attr.allocated_bytes == 0);
    }
    if f.lease().id() != Some(lease) {
        f.forget_maps(0);
    }
    f.refresh_attr(attr);
    f.maps.learn_first(first);
    f.change_lease().created(lease);
    f.users.add(LeaseMode::Write);
    f.coherence.set_version(lease);
    f.coherence.set_pages(if is_new { Pages::Good } else { Pages::Unknown });
    f.users.take_closers().into_iter().for_each(|closer| cx.requests.wake(closer, Ok(REOPENED)));
    let attr = f.current_attr();
    cx.files.update_record(file);
    OpenFile { attr, handle: cx.files.handle_of(file), may_have_changed: false, keeps_pages: is_new }
}

/// What a last `close` is woken with if the file is open again, perhaps for long. A sync is then enough.
const REOPENED: bool = true;

/// Answers those that have waited for the file to be unused.
pub fn answer_closers(cx: &mut Context, closers: Vec<RequestId>, result: Result<()>) {
    closers.into_iter().for_each(|closer| cx.requests.wake(closer, result.clone().map(|()| !REOPENED)));
}

pub struct Close {
    pub file: FileId,
    mode: LeaseMode,
    is_by_program: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum CloseWait {
    Trimming,
    Estimate,
    Release,
    Sync,
}

impl Close {
    pub fn by_program(file: FileId, mode: LeaseMode) -> Close {
        Close { file, mode, is_by_program: true }
    }

    pub fn new(file: FileId, mode: LeaseMode) -> Close {
        Close { file, mode, is_by_program: false }
    }

    fn tell_estimate(&self, cx: &mut Context, task: &Task) -> Step<CloseWait> {
        let is_last = cx.files.is(self.file, |f| f.users.count() == 1);
        if self.mode == LeaseMode::Write && is_last && estimate::is_due(cx, self.file) {
            return task.call(cx, estimate::TellEstimate { file: self.file }, CloseWait::Estimate);
        }
        self.close(cx, task)
    }

    fn close(&self, cx: &mut Context, task: &Task) -> Step<CloseWait> {
        let file = self.file;
        if !cx.files.unwritten().contains(&file) {
            write::write_gathered(cx, file);
        }
        let f = cx.files.get_mut(file).ok_or(NOT_OPEN)?;
        f.users.remove(self.mode)?;
        if self.mode == LeaseMode::Write {
            f.changes.note_orphans();
            handover::closed(cx, file);
        }
        let f = &mut cx.files[file];
        // The kernel dropped its old pages when this program opened the file.
        if f.coherence.pages() == Pages::Unknown && !f.lease().is_lost() && !f.lease().is_shared_read() {
            f.coherence.set_pages(Pages::Good);
        }
        if f.users.is_open() {
            if f.is_wanted(cx.io.now()) {
                spawn(cx, flock::StopLeasing { file });
            }
            flock::stop_writing_soon(cx, file);
            return done(());
        }
        f.changes.recall_lanes();
        f.users.add_closer(task.id());
        f.discards.end_check_by(cx.io.now().after(discards::BEFORE_RELEASE));
        lock::unlock_all(cx, file);
        release::when_unused(cx, file);
        waits(CloseWait::Release)
    }
}

impl Kind for Close {
    type Wait = CloseWait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        if self.is_by_program && self.mode == LeaseMode::Write && copy::owes_trimming(cx, self.file) {
            return task.call(cx, copy::TrimTail { file: self.file }, CloseWait::Trimming);
        }
        self.tell_estimate(cx, task)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        match wait {
            CloseWait::Trimming => self.tell_estimate(cx, task),
            CloseWait::Estimate => self.close(cx, task),
            CloseWait::Release => match ended.result::<bool>()? {
                REOPENED => task.call(cx, sync::Sync::new(self.file), CloseWait::Sync),
                _ => done(()),
            },
            CloseWait::Sync => done_as(ended),
        }
    }
}

/// The client stops, and programs that still have the file open lose it.
pub fn close_for_all(cx: &mut Context, file: FileId) {
    write::write_gathered(cx, file);
    let f = &mut cx.files[file];
    f.users.remove_all();
    f.discards.end_check_by(cx.io.now().after(discards::BEFORE_RELEASE));
    f.changes.recall_lanes();
    release::when_unused(cx, file);
}
