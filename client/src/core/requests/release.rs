//! Gives leases back.
//!
//! A lease that nobody uses any more lingers for a moment, and is then given back together with others, unless the file is
//! opened again. If it is closed again within that moment, the lease is given back at once: a program that keeps opening a
//! file must not keep other hosts from it.

use super::{Answer, delegate, discards, metadata, open, spares};
use super::{Ended, Kind, Step, Task, done, spawn};
use crate::core::actions::Action;
use crate::core::context::Context;
use crate::core::file::NOT_OPEN;
use crate::core::transfers;
use crate::error::Result;
use shards::mutant::{Mutant, on};
use std::time::Duration;
use wire::mds_api::{MdsRequest, OwnerAction, ReleasedLease};
use wire::{FileId, LeaseId};

/// How long a lease that nobody uses may keep other hosts from the file. They ask again every [`super::ASK_AGAIN`].
const LINGER: Duration = Duration::from_millis(20);
/// Leases given back by one request.
const MAX_LINGERING: usize = 64;

/// To be called when something has ended that may have been the file's last use. The check comes after the requests that
/// are ready, which may use the file next.
pub fn when_unused(cx: &mut Context, file: FileId) {
    if cx.files.is(file, |f| f.is_unused()) {
        cx.requests.soon(Action::ReleaseIfUnused(file));
    }
}

pub fn if_unused(cx: &mut Context, file: FileId) {
    if cx.files.is(file, |f| f.is_unused())
        && (spares::give_back(cx, file) || discards::finish(cx, file, discards::BEFORE_RELEASE))
    {
        return;
    }
    let is_lingering = cx.files.lingering().contains(&file);
    let Some(f) = cx.files.get_mut(file).filter(|f| f.is_unused()) else { return };
    if !f.lease().excludes_writers() {
        let result = f.lease().check_not_lost().and(f.writeback.take_failure());
        return forget(cx, file, result);
    }
    if let Some(directory) = f.name.pending_in() {
        let (closers, result) = (f.users.take_closers(), f.writeback.check());
        open::answer_closers(cx, closers, result);
        return delegate::enter_if_due(cx, directory);
    }
    // Closing a file waits until its size is committed.
    if f.size.is_dirty() || is_lingering || f.is_wanted(cx.io.now()) || cx.is_stopping {
        return release(cx, vec![file]);
    }
    let (closers, result) = (f.users.take_closers(), f.writeback.take_failure());
    open::answer_closers(cx, closers, result);
    cx.files.add_lingering(file);
    match cx.files.lingering().len() {
        1 => cx.after(LINGER, Action::ReleaseLingering),
        MAX_LINGERING.. => lingering(cx),
        _ => {}
    }
}

/// Gives back the leases that linger.
pub fn lingering(cx: &mut Context) {
    let files = cx.files.take_lingering();
    release(cx, files);
}

fn release(cx: &mut Context, files: Vec<FileId>) {
    let mut leases = Vec::with_capacity(files.len());
    let mut unchanged = Vec::new();
    for file in files {
        let Some(f) = cx.files.get_mut(file).filter(|f| f.is_unused()) else { continue };
        let Some(lease) = f.lease().id() else { continue };
        f.change_lease().begin_release();
        leases.push(f.handed_in(lease));
        if f.handover.suspends(lease) && (!f.changes.has_changed() || on(Mutant::WriterDeniesChange)) {
            unchanged.push((file, lease));
        }
        cx.cache.closed(file);
    }
    if !leases.is_empty() {
        spawn(cx, Release { leases, unchanged, is_sent: false });
    }
}

pub struct Release {
    leases: Vec<ReleasedLease>,
    /// Those that have suspended another guest's generation, which the MDS is first told to resume.
    unchanged: Vec<(FileId, LeaseId)>,
    is_sent: bool,
}

impl Kind for Release {
    type Wait = Answer;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        if let Some((file, lease)) = self.unchanged.pop() {
            return task.ask(cx, OwnerAction::Unchanged(lease).request(file), Answer);
        }
        self.is_sent = true;
        task.ask(cx, MdsRequest::Release { client: Default::default(), leases: self.leases.clone() }, Answer)
    }

    fn resume(&mut self, cx: &mut Context, task: &mut Task, _: Self::Wait, ended: Ended) -> Step<Self::Wait> {
        if !self.is_sent {
            return self.start(cx, task);
        }
        let result = ended.status();
        self.leases.iter().for_each(|lease| released(cx, lease.file, lease.lease, result.clone()));
        done(())
    }
}

/// The MDS has answered the request that ends a file's lease. If the session has changed since, the lease of the new one
/// is released by itself.
pub fn released(cx: &mut Context, file: FileId, lease: LeaseId, result: Result<()>) {
    if !cx.files.is(file, |f| f.lease().awaits_release(lease)) {
        return;
    }
    cx.files.remember(file);
    let f = &mut cx.files[file];
    if let Err(error) = &result {
        tracing::warn!(%file, %error, size = f.size.bytes(), "release_failed");
    }
    f.change_lease().released();
    f.size.discard_uncommitted();
    let result = result.and_then(|()| f.writeback.take_failure());
    if f.is_unused() {
        return forget(cx, file, result);
    }
    let closers = f.users.take_closers();
    open::answer_closers(cx, closers, result);
    open::serve_openers(cx, file);
}

/// The client has no more to do with a file.
fn forget(cx: &mut Context, file: FileId, closed: Result<()>) {
    let mut f = cx.files.remove(file);
    cx.locks.note_closed(file);
    cx.volumes.accounts.closed(file, f.size.bytes(), cx.io.now());
    open::answer_closers(cx, f.users.take_closers(), closed);
    // These hold no file: fills of the read cache, reads ahead, and locks of killed programs.
    transfers::run_all(cx, f.maps.take_all_waiting());
    cx.requests.wake_all(f.flocks.take_waiters(), Err(NOT_OPEN));
}

/// Gives back leases that no open file has.
pub fn give_back(cx: &mut Context, leases: Vec<ReleasedLease>) {
    if !leases.is_empty() {
        spawn(cx, metadata::Metadata::new(MdsRequest::Release { client: Default::default(), leases }));
    }
}
