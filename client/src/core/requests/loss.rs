//! What happens to files when a lease is lost, the session ends, or no metadata server answers.

use super::{ASK_AGAIN, Ended, Kind, Step, Task, done, spawn};
use super::{acquire, delegate, lock, open, quiesce, release};
use crate::core::context::Context;
use crate::core::transfers;
use crate::error::ClientError;
use strum::IntoStaticStr;
use wire::mds_api::ReleasedLease;
use wire::{FileId, LeaseId};

/// All requests on the file fail from now on, and caches are told.
pub fn lose(cx: &mut Context, file: FileId, why: &str) {
    let Some(f) = cx.files.get_mut(file).filter(|f| !f.lease().is_lost()) else { return };
    tracing::warn!(%file, why, unrecorded = f.size.is_dirty(), "lease_lost");
    f.change_lease().lose(why);
    f.handover.lose();
    f.follow_owner_state();
    f.size.discard_uncommitted();
    let mut waiters = f.changes.take_lock_waiters();
    waiters.extend(std::mem::take(&mut f.flocks).take_waiters());
    // A size that is in flight may still be committed.
    if !f.size.is_committing() {
        waiters.extend(f.size.note_failure(cx.io.now()));
    }
    waiters.extend(cx.locks.take_waiters(file));
    cx.requests.wake_all(waiters, f.lease().check_not_lost());
    let parts = f.maps.take_all_waiting();
    if let Some((_, bytes)) = f.writeback.take() {
        tracing::error!(%file, bytes = bytes.len(), "writes_lost_with_lease");
        cx.files.remove_buffered(bytes.len());
    }
    cx.files.update_record(file);
    transfers::run_all(cx, parts);
    cx.cache.lost(file);
    cx.files.invalidate_pages(file);
    quiesce::end_pause(cx, file);
    lock::unlock_all(cx, file);
    release::when_unused(cx, file);
}

/// The same for a lease that the MDS still counts as held.
pub fn lose_and_return(cx: &mut Context, file: FileId, why: &str) {
    let lease = cx.files.get(file).and_then(|f| f.lease().id()).filter(|lease| *lease != LeaseId(0));
    lose(cx, file, why);
    if let Some(lease) = lease {
        spawn(cx, ReturnRevoked { file, lease });
    }
}

pub fn revoked(cx: &mut Context, leases: &[LeaseId]) {
    // Each renewal of the session comes here.
    if leases.is_empty() {
        return;
    }
    for file in cx.files.ids(|f| f.lease().id().is_some_and(|lease| leases.contains(&lease))) {
        lose_and_return(cx, file, "it was revoked");
    }
}

/// Tells the MDS when nothing is in progress under a lost lease any more, so that others may have the file. Without this
/// the MDS waits until this client can't take the lease for valid any more.
pub struct ReturnRevoked {
    pub file: FileId,
    lease: LeaseId,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Wait {
    WritesInFlight,
}

impl Kind for ReturnRevoked {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let ReturnRevoked { file, lease } = *self;
        if cx.files.is(file, |f| f.changes.delegation().is_draining()) || cx.transfers.any_under(file, lease)
        {
            return task.sleep(cx, ASK_AGAIN, Wait::WritesInFlight);
        }
        if cx.session.client().is_some() {
            release::give_back(cx, vec![ReleasedLease::unchanged(file, lease)]);
        }
        done(())
    }

    fn resume(&mut self, cx: &mut Context, task: &mut Task, _: Self::Wait, _: Ended) -> Step<Self::Wait> {
        self.start(cx, task)
    }
}

pub fn session_lost(cx: &mut Context) {
    cx.locks
        .session_lost(cx.session.cluster_info().id, |file| cx.files.is(file, |f| f.lease().is_shared_read()));
    cx.files.iter_mut().for_each(|(_, f)| f.change_lease().suspend());
}

/// Asks for the leases of all open files again. If others could write to a file meanwhile, unfinished writes of this
/// client must not be repeated: the file is lost.
pub fn session_renewed(cx: &mut Context) {
    delegate::session_lost(cx);
    for file in cx.files.ids(|f| f.lease().grant().is_none() && f.flocks.is_held()) {
        lose(cx, file, "its locks ended with the session");
        open::serve_openers(cx, file);
    }
    for file in cx.files.ids(|f| f.lease().suspended().is_some()) {
        cx.files.invalidate_pages(file); // Somebody may have written meanwhile.
        acquire::recover(cx, file);
    }
}

/// All open files are lost, whether or not another host takes them.
pub fn host_fenced(cx: &mut Context) {
    delegate::session_lost(cx);
    for file in cx.files.ids(|_| true) {
        lose(cx, file, wire::Status::HostFenced.text());
        if cx.files.get(file).is_some() {
            open::serve_openers(cx, file);
        }
    }
    // Also the parts that wait for a chunk server, which this host may not reach.
    transfers::fail_all(cx, &ClientError::refused(wire::Status::HostFenced, ""));
}

/// No metadata server has answered for too long: fails those who wait until the MDS knows of a file, or of changes in a
/// directory. The MDS is still told as soon as it answers.
pub fn stalled(cx: &mut Context, file: FileId, why: &ClientError) {
    let mut waiters = cx.delegations.get_mut(file).map_or_else(Vec::new, |held| held.take_waiting());
    if let Some(f) = cx.files.get_mut(file) {
        waiters.extend(f.users.take_closers());
        waiters.extend(f.size.take_waiting_up_to(u64::MAX));
        waiters.extend(f.users.take_openers(|_| true).iter().map(|opener| opener.request));
        waiters.extend(f.flocks.take_waiters());
    }
    waiters.extend(cx.locks.take_waiters(file));
    cx.requests.wake_all(waiters, Err(why.clone()));
    if cx.files.is(file, |f| f.lease().grant().is_none()) {
        quiesce::end_pause(cx, file); // Its changes now wait for the lease, and no longer than other requests.
    }
    release::when_unused(cx, file);
}
