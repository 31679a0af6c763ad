//! Asks the MDS for a file's lease until it is granted, or refused for good.
//!
//! A writer that finds the file taken keeps asking, which keeps its place in the master's queue.
//!
//! Invariants:
//! - a file has one such request exactly while its lease is being asked for;
//! - nothing that began before a loss goes on under the next lease.

use super::{ASK_AGAIN, Ended, Kind, Step, Task, done, spawn, waits_if};
use super::{flock, key, lock, loss, metadata, open, quiesce, release};
use crate::core::actions::Action;
use crate::core::context::Context;
use crate::core::file::{FileKey, Grant, Opener, SHARED_READ_LIFE, has_no_data, is_encrypted};
use crate::core::transfers;
use crate::error::ClientError;
use shards::Timestamp;
use std::time::Duration;
use strum::IntoStaticStr;
use wire::ask;
use wire::mds_api::ChunkMap;
use wire::mds_api::{FileAttr, LeaseMode, MdsRequest, ReleasedLease};
use wire::{FileId, LeaseId, Status};

/// How many lease timeouts it takes until the session of an absent client has certainly ended: one, two if the master
/// changes meanwhile, and one more for the election.
pub const HOLDER_TIMEOUTS: u32 = 3;

pub struct Acquire {
    pub file: FileId,
    mode: LeaseMode,
    /// The write lease that this one is to follow without another writer in between, or 0.
    reclaim: LeaseId,
    /// Until then a holder that is connected may give way.
    until: Timestamp,
    asked: Timestamp,
    opened: Option<Box<Opened>>,
    /// The lease and the version of the answer for which the file's key was loaded.
    keyed: Option<(LeaseId, LeaseId)>,
}

/// The answer of the MDS.
struct Opened {
    attr: FileAttr,
    grant: Grant,
    /// The write lease under which the data was last changed.
    written_by: LeaseId,
    first: Option<Box<ChunkMap>>,
}

#[derive(Clone, Copy, PartialEq, Eq, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Wait {
    Answer,
    /// The MDS is to keep a file that is opened without a lease, even if it is removed.
    Keep,
    Key,
    Retry,
    /// Another host has the file.
    Turn,
}

/// Asks for a first or a stronger lease. A holder gets `wait` to give way.
pub fn ask(cx: &mut Context, file: FileId, mode: LeaseMode, wait: Duration) {
    cx.files[file].change_lease().ask();
    begin(cx, file, mode, LeaseId(0), wait);
}

/// Stops using the lease, and asks for its successor.
pub fn renew(cx: &mut Context, file: FileId, mode: LeaseMode, wait: Duration) {
    let lease = cx.files[file].change_lease();
    let reclaim = lease.id().filter(|_| mode == LeaseMode::Write).unwrap_or(LeaseId(0));
    lease.reclaim();
    begin(cx, file, mode, reclaim, wait);
}

/// Asks for the lease of the last session again.
pub fn recover(cx: &mut Context, file: FileId) {
    let f = &mut cx.files[file];
    let old = f.lease().suspended().expect("only a suspended lease is recovered");
    f.change_lease().ask();
    if f.users.has_writers() || f.size.is_dirty() || f.changes.any_in_progress() {
        // Others may only read it, and give way late. Writes wait that long anyway.
        begin(cx, file, LeaseMode::Write, old, cx.config.io_timeout);
    } else if f.users.has_only_shared_readers() {
        // Reads wait for the answer, and a file that is open only for shared reads needs no lease.
        begin(cx, file, LeaseMode::Look, LeaseId(0), Duration::ZERO);
    } else {
        begin(cx, file, LeaseMode::Read, LeaseId(0), cx.config.busy_wait);
    }
}

fn begin(cx: &mut Context, file: FileId, mode: LeaseMode, reclaim: LeaseId, wait: Duration) {
    let now = cx.io.now();
    spawn(cx, Acquire { file, mode, reclaim, until: now.after(wait), asked: now, opened: None, keyed: None });
}

impl Kind for Acquire {
    type Wait = Wait;

    fn start(&mut self, cx: &mut Context, task: &mut Task) -> Step<Self::Wait> {
        let Acquire { file, mode, reclaim, .. } = *self;
        assert!(cx.files[file].lease().is_asking(), "the lease of file {file} is not being asked for");
        self.asked = cx.io.now();
        task.ask(cx, MdsRequest::Open { client: Default::default(), file, mode, reclaim }, Wait::Answer)
    }

    fn resume(
        &mut self,
        cx: &mut Context,
        task: &mut Task,
        wait: Self::Wait,
        ended: Ended,
    ) -> Step<Self::Wait> {
        match wait {
            Wait::Answer => match ended.reply::<ask::Open>() {
                Ok(ask::Opened { attr, lease, written_by, first }) => {
                    let got_lease = self.mode == LeaseMode::Look && lease != LeaseId(0);
                    let grant =
                        Grant { id: lease, mode: if got_lease { LeaseMode::Read } else { self.mode } };
                    self.opened(cx, task, Opened { attr, grant, written_by, first })
                }
                Err(why) => self.refused(cx, task, why),
            },
            Wait::Keep => match ended.status() {
                Err(why) if why.status() == Some(Status::NotFound) => self.give_up(cx, why),
                _ if cx.files[self.file].is_draining_after_loss() => task.sleep(cx, ASK_AGAIN, Wait::Retry),
                _ => {
                    let opened = self.opened.take().expect("it was stored before the wait");
                    self.granted(cx, *opened)
                }
            },
            // The lease may have ended meanwhile. If it has not, the MDS names the same one again.
            Wait::Key => match ended.status() {
                Ok(()) => self.start(cx, task),
                Err(why) => self.lacks_key(cx, why),
            },
            Wait::Retry => self.start(cx, task),
            Wait::Turn => self.ask_for_turn(cx, task),
        }
    }
}

impl Acquire {
    fn opened(&mut self, cx: &mut Context, task: &Task, opened: Opened) -> Step<Wait> {
        let (file, has_lease) = (self.file, opened.grant.id != LeaseId(0));
        let f = &cx.files[file];
        if f.is_draining_after_loss() || !has_lease && cx.io.now() < self.until {
            return task.sleep(cx, ASK_AGAIN, Wait::Retry);
        }
        // The MDS checks a reclaimed lease by itself.
        let is_unchanged = self.reclaim != LeaseId(0) || opened.written_by == f.coherence.version();
        let cluster = cx.session.cluster_info().id;
        let has_pinned_reader = f.users.has_readers() && f.coherence.is_pinned_in(cluster);
        if self.mode == LeaseMode::Read && has_pinned_reader && !is_unchanged && !f.lease().is_lost() {
            loss::lose(cx, file, "another host has written to it while its guest had no lease");
            return task.sleep(cx, ASK_AGAIN, Wait::Retry);
        }
        if !cx.locks.survive(file, has_lease, is_unchanged, cluster) {
            loss::lose(cx, file, "another host could write to it when its locks had ended");
            return task.sleep(cx, ASK_AGAIN, Wait::Retry);
        }
        if self.needs_key(cx, &opened, is_unchanged) {
            self.keyed = Some((opened.grant.id, opened.written_by));
            return task.call(cx, key::LoadKey::new(file), Wait::Key);
        }
        if has_lease {
            return self.granted(cx, opened);
        }
        self.opened = Some(Box::new(opened));
        waits_if(lock::keep(cx, file, task.id()), Wait::Keep)
    }

    /// Whether the file's key has to be loaded. A rollback may have given the file another one.
    fn needs_key(&self, cx: &mut Context, opened: &Opened, is_unchanged: bool) -> bool {
        let has_key = !cx.files[self.file].key().is_none();
        if !is_encrypted(&opened.attr) {
            if has_key {
                cx.files.set_key(self.file, FileKey::None);
            }
            return false;
        }
        if cx.keyring.is_none() {
            cx.files.set_key(self.file, FileKey::Ciphertext);
            return false;
        }
        let is_loaded = self.keyed.is_some_and(|(lease, version)| {
            version == opened.written_by || lease == opened.grant.id && lease != LeaseId(0)
        });
        !(is_loaded || has_key && is_unchanged)
    }

    /// Gives back the lease that the MDS has granted, and fails all who wait for the file or have it open.
    fn lacks_key(&self, cx: &mut Context, why: ClientError) -> Step<Wait> {
        let (file, (lease, _)) = (self.file, self.keyed.expect("it was stored before the wait"));
        tracing::warn!(%file, %why, "no_key");
        if lease != LeaseId(0) {
            let leases = vec![ReleasedLease::unchanged(file, lease)];
            spawn(cx, metadata::Metadata::new(MdsRequest::Release { client: Default::default(), leases }));
        }
        let failed = cx.files[file].users.take_openers(|_| true);
        cx.requests.wake_all(failed.iter().map(|opener| opener.request), Err(why.clone()));
        if cx.files[file].lease().grant().is_some() {
            cx.files[file].change_lease().refused();
            loss::lose(cx, file, &why.to_string());
            release::when_unused(cx, file);
            return Err(why);
        }
        self.give_up(cx, why)
    }

    fn granted(&self, cx: &mut Context, Opened { attr, grant, written_by, first }: Opened) -> Step<Wait> {
        let file = self.file;
        let version = if grant.mode == LeaseMode::Write { grant.id } else { written_by };
        match grant.mode {
            LeaseMode::Look => cx.cache.closed(file),
            _ => cx.cache.granted(file, written_by, version, grant.id),
        }
        let lease = cx.files[file].lease();
        let (was_shared_read, was_lost, follows_gap) =
            (lease.is_shared_read(), lease.is_lost(), !lease.excludes_writers());
        let seen = follows_gap.then(|| cx.files.take_seen(file, written_by)).flatten();
        let f = &mut cx.files[file];
        if follows_gap {
            f.coherence.lease_began(seen.is_some(), !f.users.is_open() || was_lost || was_shared_read);
            f.size.set_tail_clean(
                has_no_data(&attr) || seen.is_some_and(|seen| seen.clean_from == Some(attr.size_bytes)),
            );
        }
        f.coherence.set_version(version);
        f.coherence.move_pin(cx.session.cluster_info().id);
        f.coherence.set_checked_at(self.asked);
        if f.changes.is_paused() {
            f.forks.plan();
        }
        // Others may have written to the file meanwhile, or cloned it.
        if follows_gap || f.lease().id() != Some(grant.id) {
            f.forget_maps(0);
        }
        f.maps.learn_first(first);
        f.take_grant(grant, attr);
        f.flocks.note_told(None); // Under this lease the MDS knows of no `flock`.
        let parts = f.maps.take_awaiting_lease();
        cx.files.update_record(file);
        transfers::run_all(cx, parts);
        if was_shared_read {
            cx.files.invalidate_pages(file);
        }
        quiesce::end_pause(cx, file);
        cx.requests.soon(Action::ForkAhead(file));
        open::serve_openers(cx, file);
        flock::settle(cx, file);
        lock::settle(cx, file);
        release::when_unused(cx, file);
        done(())
    }

    fn refused(&self, cx: &mut Context, task: &Task, why: ClientError) -> Step<Wait> {
        let (users, now) = (&mut cx.files[self.file].users, cx.io.now());
        let expiry = HOLDER_TIMEOUTS * cx.session.lease_timeout();
        // From when the holder has had time to give way, and how long its session may last beyond that.
        let (connected_since, expiry) = match why.status() {
            Some(Status::FileBusy) => (users.holder_down_at(), Duration::ZERO),
            Some(Status::HolderAway) => {
                users.note_holder_down(now);
                (Timestamp(0), expiry)
            }
            _ => return self.give_up(cx, why),
        };
        if (self.mode, self.reclaim) == (LeaseMode::Write, LeaseId(0)) {
            let timeout = cx.policy.open_wait + expiry;
            let writes = |opener: &Opener| opener.mode == LeaseMode::Write;
            let is_late = |opener: &Opener| {
                let waited = now.since(opener.since.max(connected_since));
                waited >= timeout || !opener.is_patient && why.status() == Some(Status::FileBusy)
            };
            if users.openers().iter().filter(|opener| writes(opener)).all(is_late) {
                return self.give_up(cx, why);
            }
            for late in users.take_openers(|opener| writes(opener) && is_late(opener)) {
                tracing::warn!(file = %self.file, %why, "file_busy");
                cx.requests.wake::<()>(late.request, Err(why.clone()));
            }
            return task.sleep(cx, ASK_AGAIN, Wait::Turn);
        }
        // Another guest may keep the file for good without changing it. Neither a close nor a takeover waits for that.
        let f = &cx.files[self.file];
        let is_awaited = f.users.is_open() || f.size.is_dirty() || !f.changes.is_idle();
        let holds_up = self.reclaim != LeaseId(0) && (!is_awaited || f.record.is_inherited());
        let may_come_free = match why.status() {
            Some(Status::FileBusy) if holds_up => now.since(task.began()) < cx.config.busy_wait,
            // With `Look`, another host has just begun to write.
            Some(Status::FileBusy) => {
                self.mode == LeaseMode::Look
                    || now < self.until.max(connected_since.after(cx.config.busy_wait))
            }
            _ => now < self.until.after(expiry),
        };
        if may_come_free { task.sleep(cx, ASK_AGAIN, Wait::Retry) } else { self.give_up(cx, why) }
    }

    /// Asks for the write lease again. Programs that only read are served first: they don't wait for a writer's turn.
    fn ask_for_turn(&mut self, cx: &mut Context, task: &mut Task) -> Step<Wait> {
        let (f, now) = (&mut cx.files[self.file], cx.io.now());
        let (openers, covers) = (f.users.openers(), f.covers());
        let must_check_again = f.lease().is_shared_read()
            && f.users.is_open()
            && now.since(f.coherence.checked_at()) >= SHARED_READ_LIFE;
        if must_check_again || openers.iter().any(|opener| opener.mode == LeaseMode::Look && !covers(opener))
        {
            self.mode = LeaseMode::Look;
        } else if openers.iter().any(covers) {
            f.change_lease().refused();
            open::serve_openers(cx, self.file);
            return done(());
        }
        self.until = now;
        self.start(cx, task)
    }

    fn give_up(&self, cx: &mut Context, why: ClientError) -> Step<Wait> {
        let file = self.file;
        // Programs get only EBUSY, without the name of the host that has the file.
        let will_stand_by = cx.files[file].users.openers().iter().any(|opener| !opener.is_patient);
        if why.status() == Some(Status::HolderAway)
            || why.status() == Some(Status::FileBusy) && !will_stand_by
        {
            tracing::warn!(%file, %why, "file_busy");
        }
        let f = &mut cx.files[file];
        f.change_lease().refused();
        // An `open` for reading may still succeed when writing was refused.
        let failed = f.users.take_openers(|opener| opener.mode.includes(self.mode));
        let is_needed = f.users.is_open() || !f.changes.is_idle() || f.size.is_dirty();
        // Other hosts can remove a file that is open only for shared reads here.
        let is_gone = f.lease().is_shared_read() && why.status() == Some(Status::NotFound);
        if is_needed && (f.lease().grant().is_none() || is_gone) {
            loss::lose(cx, file, &why.to_string());
        }
        cx.requests.wake_all(failed.iter().map(|opener| opener.request), Err(why.clone()));
        open::serve_openers(cx, file);
        release::when_unused(cx, file);
        Err(why)
    }
}

pub fn tick(cx: &mut Context) {
    let now = cx.io.now();
    let is_old = |f: &crate::core::file::File| match f.lease().is_asking() {
        true => f.coherence.checked_at() > Timestamp(0) && f.is_outdated(now),
        false => now.since(f.coherence.checked_at()) >= SHARED_READ_LIFE,
    };
    for file in cx.files.active_ids(|f| f.lease().is_shared_read() && !f.lease().is_releasing() && is_old(f))
    {
        check_again(cx, file);
    }
    if cx.session.has_become_unsure(now) {
        // Others may write from now on. Without the kernel's pages, reads come here and wait for a sure session.
        cx.files.ids(|_| true).into_iter().for_each(|file| cx.files.invalidate_pages(file));
    }
}

/// What is known of a file that is open only for shared reads is too old.
pub fn check_again(cx: &mut Context, file: FileId) {
    let f = &mut cx.files[file];
    if !f.lease().is_asking() {
        return ask(cx, file, LeaseMode::Look, Duration::ZERO);
    }
    // There was no answer. Reads wait for one now, so the kernel must not answer them from its pages.
    f.coherence.set_checked_at(Timestamp(0));
    cx.files.invalidate_pages(file);
}
