//! Opening and closing files: their leases and reference counts.
//!
//! One lease per file and client, however many handles are open: a read lease while there are only readers, a write
//! lease from the first writer until the last handle is closed.
//!
//! Invariants:
//! - at most one of Open, Release and "record the size" is under way per file (`asking`, `releasing`, `recording`);
//! - after a lease was lost, all requests on the file fail until it is opened again; those of handles opened before the
//!   loss fail for good;
//! - nothing that began before a loss goes on under the next lease;
//! - a file that is only looked at ([`LeaseMode::Look`]) has no lease while another host writes to it. What is known of
//!   it, and what the kernel has read, is then valid for a second. Then the MDS is asked again, also for a lease. If it
//!   does not answer, reads soon wait for it. From feature level 4 on the MDS keeps such a file if it is removed;
//! - a lease that nobody uses any more is given back a moment later, together with others, unless the file is opened
//!   again. If it is closed again within that moment, the lease is given back at once: a program that keeps opening a
//!   file must not keep other hosts from it.

use super::{File, Pages};
use crate::call::{Handle, OpenFile};
use crate::config::{EXTEND_AFTER, TELL_FLUSHED_EVERY, TELL_TIMES_EVERY};
use crate::core::mds::unexpected;
use crate::core::{Alarm, ClientCore, Then};
use crate::error::{ClientError, Result};
use shards::{Io, Timestamp};
use std::time::Duration;
use wire::mds_api::{ChunkMap, FileAttr, FileKind, LeaseMode, MdsReply, MdsRequest, ReleasedLease};
use wire::{FileId, LeaseId, Status};

/// Pause before asking again for something another client or a recovery holds.
pub(in crate::core) const ASK_AGAIN: Duration = Duration::from_millis(50);
/// How long a lease that nobody uses may keep other hosts from the file. They ask again every [`ASK_AGAIN`].
const KEEP_UNUSED: Duration = Duration::from_millis(20);
/// How long an `open` that only looks waits for a lease: the writer may just have closed the file, or only read it now.
const LOOK_AFTER: Duration = Duration::from_millis(400);
/// While another host writes to a file, what is known of it is valid for this long.
pub(in crate::core) const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// Most closed files for which the version that the kernel has cached is remembered.
const MOST_SEEN: usize = 100_000;
/// Leases given back by one request.
const MOST_UNUSED: usize = 64;
/// How many lease timeouts it takes until the session of an absent client has certainly ended: one, two if the master
/// changes meanwhile, and one more for the election.
pub(super) const HOLDER_TIMEOUTS: u32 = 3;

impl ClientCore {
    /// The file if it is open and usable.
    pub(in crate::core) fn open_file(&mut self, file: FileId) -> Result<&mut File> {
        match self.files.get_mut(&file) {
            Some(f) if f.lost.is_some() => {
                Err(ClientError::LeaseLost { detail: f.lost.clone().unwrap_or_default() })
            }
            Some(f) => Ok(f),
            None => Err(ClientError::Closed("the file is not open")),
        }
    }

    /// The handle for a program that opens the file now.
    pub(in crate::core) fn handle_of(&self, file: FileId) -> Handle {
        Handle { file, losses: self.files.get(&file).map_or(0, |f| f.losses) }
    }

    /// Refuses a handle from before the last loss of the file, even if the file was opened again since.
    pub(in crate::core) fn check_handle(&self, handle: Handle) -> Result<()> {
        match self.files.get(&handle.file) {
            Some(f) if f.losses != handle.losses => {
                let anew = || "another program has opened it since".to_string();
                Err(ClientError::LeaseLost { detail: f.lost.clone().unwrap_or_else(anew) })
            }
            _ => Ok(()),
        }
    }

    pub(in crate::core) fn open(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        mode: LeaseMode,
        then: Then<OpenFile>,
    ) {
        if let Err(why) = self.check_mutable(file, mode) {
            return then(self, io, Err(why));
        }
        if !self.files.contains_key(&file) {
            let unknown = FileAttr::unknown(file, FileKind::File);
            self.files.insert(file, File::new(unknown));
        }
        let f = self.files.get_mut(&file).expect("inserted above");
        f.opening.push((mode, io.now(), then));
        if !f.asking && !f.releasing {
            self.serve_opening(io, file);
        }
    }

    /// Completes the opens the lease allows; asks for a stronger lease for the others.
    pub(in crate::core) fn serve_opening(&mut self, io: &mut dyn Io, file: FileId) {
        let Some(f) = self.files.get_mut(&file) else { return };
        let (ready, waiting): (Vec<_>, Vec<_>) =
            std::mem::take(&mut f.opening).into_iter().partition(|(mode, since, _)| f.covers(*mode, *since));
        f.opening = waiting;
        let is_wanted = |mode: &LeaseMode| f.opening.iter().any(|(wanted, ..)| wanted == mode);
        let mode = [LeaseMode::Write, LeaseMode::Read].into_iter().find(is_wanted).unwrap_or(LeaseMode::Look);
        let wait = match mode {
            LeaseMode::Look if f.is_looking() => Duration::ZERO,
            LeaseMode::Look => LOOK_AFTER,
            _ => self.config.busy_wait,
        };
        let ask = !f.opening.is_empty();
        for (mode, ..) in &ready {
            f.add(*mode);
            if *mode == LeaseMode::Write {
                f.may_have_orphans(self.last_id); // With io_uring a killed program closes it only after its writes.
            }
        }
        let may_have_changed = !ready.is_empty() && std::mem::take(&mut f.may_have_changed);
        let (keeps_pages, is_written) = (f.pages == Pages::Good, f.writers > 0);
        let handle = Handle { file, losses: f.losses };
        let opened = OpenFile { attr: f.current_attr(), handle, may_have_changed, keeps_pages };
        // `close` waits until the file is unused. It is open again, perhaps for long: now a sync is enough.
        let closed = if f.is_open() { std::mem::take(&mut f.on_closed) } else { Vec::new() };
        for then in closed {
            self.sync(io, file, then);
        }
        if ask {
            let until = io.now().after(wait);
            self.ask_lease(io, file, mode, LeaseId(0), until);
        }
        if !ready.is_empty() {
            self.share_soon(io, file);
        }
        for (mode, _, then) in ready {
            // What programs here write through mappings comes to us only when the kernel drops the pages. Until then a
            // copy would find holes in its place (SEEK_DATA).
            let keeps_pages = keeps_pages && (mode == LeaseMode::Write || !is_written);
            then(self, io, Ok(OpenFile { keeps_pages, ..opened.clone() }));
        }
    }

    pub(in crate::core) fn ask_lease(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        mode: LeaseMode,
        reclaim: LeaseId,
        until: Timestamp,
    ) {
        let Some(f) = self.files.get_mut(&file) else { return };
        f.asking = true;
        let asked = io.now();
        let client = self.mds.client().unwrap_or_default();
        let request = MdsRequest::Open { client, file, mode, reclaim };
        let again: Alarm = Box::new(move |core, io| core.ask_lease(io, file, mode, reclaim, until));
        self.mds_call(
            io,
            request,
            Box::new(move |core, io, reply| {
                match reply.inspect_err(|e| core.note_refusal(file, e, io.now())) {
                    Ok(MdsReply::Opened { .. }) if core.files.get(&file).is_some_and(File::is_ending) => {
                        core.after(io, ASK_AGAIN, again);
                    }
                    Ok(MdsReply::Opened { lease: LeaseId(0), .. }) if io.now() < until => {
                        core.after(io, ASK_AGAIN, again);
                    }
                    Ok(MdsReply::Opened { attr, lease, written_by, first }) => {
                        if !core.locks_survive(file, lease, written_by, reclaim != LeaseId(0)) {
                            core.file_lost(
                                io,
                                file,
                                "another host could write to it when its locks had ended",
                            );
                            return core.after(io, ASK_AGAIN, again);
                        }
                        let got_lease = mode == LeaseMode::Look && lease != LeaseId(0);
                        let mode = if got_lease { LeaseMode::Read } else { mode };
                        let granted: Then<()> = Box::new(move |core, io, kept| match kept {
                            Err(why) if why.status() == Some(Status::NotFound) => {
                                core.lease_refused(io, file, mode, why);
                            }
                            _ if core.files.get(&file).is_some_and(File::is_ending) => {
                                core.after(io, ASK_AGAIN, again);
                            }
                            _ => {
                                if let Some(f) = core.files.get_mut(&file) {
                                    f.looked = asked;
                                }
                                core.lease_granted(io, file, mode, (lease, first), attr, written_by);
                            }
                        });
                        match lease {
                            LeaseId(0) => core.keep(io, file, granted),
                            _ => granted(core, io, Ok(())),
                        }
                    }
                    Err(e)
                        if (mode, reclaim) == (LeaseMode::Write, LeaseId(0))
                            && matches!(e.status(), Some(Status::FileBusy | Status::HolderAway)) =>
                    {
                        core.wait_for_turn(io, file, e);
                    }
                    // Another host has just begun to write.
                    Err(e) if mode == LeaseMode::Look && e.status() == Some(Status::FileBusy) => {
                        core.after(io, ASK_AGAIN, again);
                    }
                    Err(e) if core.may_come_free(file, &e, io.now(), until) => {
                        core.after(io, ASK_AGAIN, again)
                    }
                    Err(e) => core.lease_refused(io, file, mode, e),
                    Ok(other) => core.lease_refused(io, file, mode, unexpected(&other)),
                }
            }),
        );
    }

    fn note_refusal(&mut self, file: FileId, why: &ClientError, now: Timestamp) {
        if let Some(f) = self.files.get_mut(&file).filter(|_| why.status() == Some(Status::HolderAway)) {
            f.holder_down_at = now;
        }
    }

    /// Whether to ask again for a lease that was refused: until `until` if its holder is connected, otherwise until the
    /// holder's session has certainly ended.
    fn may_come_free(&self, file: FileId, refusal: &ClientError, now: Timestamp, until: Timestamp) -> bool {
        let Some(f) = self.files.get(&file) else { return false };
        match refusal.status() {
            Some(Status::FileBusy) => now < until.max(f.holder_down_at.after(self.config.busy_wait)),
            Some(Status::HolderAway) => now < until.after(HOLDER_TIMEOUTS * self.mds.lease_timeout()),
            _ => false,
        }
    }

    fn lease_granted(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        mode: LeaseMode,
        (lease, first): (LeaseId, Option<Box<ChunkMap>>),
        attr: FileAttr,
        written_by: LeaseId,
    ) {
        let version = if mode == LeaseMode::Write { lease } else { written_by };
        if mode == LeaseMode::Look {
            self.cache_closed(file);
        } else if self.files.contains_key(&file) {
            self.cache_granted(file, written_by, version, lease);
        }
        let Some(f) = self.files.get_mut(&file) else {
            // Closed while a new session asked for its lease.
            let client = self.mds.client().unwrap_or_default();
            let leases = vec![ReleasedLease::unchanged(file, lease)];
            return self.mds_call(io, MdsRequest::Release { client, leases }, Box::new(|_, _, _| ()));
        };
        (f.asking, f.wanted_until) = (false, Timestamp(0));
        let has_looked = f.is_looking();
        let fresh = f.lease.is_none() || f.lost.is_some() || has_looked;
        if fresh {
            let seen = self.seen.remove(&file).filter(|(version, _)| *version == written_by);
            let is_unchanged = seen.is_some();
            // `allocated_bytes` of an empty file leaves out what a client wrote that died before it reported the size.
            f.tail_clean = attr.allocated_bytes == 0 && attr.size_bytes > 0
                || seen.is_some_and(|(_, clean_from)| clean_from == Some(attr.size_bytes));
            f.edge = None;
            f.may_have_changed = (!f.is_open() || f.lost.is_some() || has_looked) && !is_unchanged;
            // A new lease after a clone does not correct pages that differ from the file.
            if f.pages != Pages::PassedBy {
                f.pages = if is_unchanged { Pages::Good } else { Pages::Unknown };
            }
        }
        f.version = version;
        if f.is_settling() {
            f.plan_forks();
        }
        // Others may have written to the file meanwhile, or cloned it.
        if fresh || f.lease.is_some_and(|(held, _)| held != lease) {
            f.forget_maps(0);
        }
        f.learn_first(first);
        if f.lost.take().is_some() {
            f.write_failed = None; // Handles from before the loss fail anyway, so the old write error is not needed.
        }
        f.set_lease(None); // So that `refresh_attr` takes the size of the MDS, unless ours is unrecorded.
        f.mtime_unrecorded &= mode == LeaseMode::Write; // Another host may have written since.
        let theirs = attr.size_bytes;
        f.refresh_attr(attr);
        f.size = f.size.max(theirs);
        f.set_lease(Some((lease, mode)));
        let waiting = std::mem::take(&mut f.waiting_lease);
        self.keep_file(file);
        for part in waiting {
            self.part_run(io, part);
        }
        if has_looked && let Some(notify) = &mut self.on_lease_lost {
            notify(file);
        }
        self.end_settling(io, file);
        self.fork_ahead(io, file);
        self.serve_opening(io, file);
        self.flocks_forgotten(io, file);
        self.settle_locks(io, file);
        self.maybe_release(io, file);
    }

    pub(super) fn lease_refused(&mut self, io: &mut dyn Io, file: FileId, mode: LeaseMode, why: ClientError) {
        let Some(f) = self.files.get_mut(&file) else { return };
        f.asking = false;
        // Programs get only EBUSY, without the name of the host that has the file.
        if matches!(why.status(), Some(Status::FileBusy | Status::HolderAway)) {
            tracing::warn!(%file, %why, "file_busy");
        }
        // An `open` for reading may still succeed when writing was refused.
        let (failed, other): (Vec<_>, Vec<_>) =
            std::mem::take(&mut f.opening).into_iter().partition(|(wanted, ..)| wanted.includes(mode));
        f.opening = other;
        let needed = f.is_open() || f.active > 0 || f.unrecorded();
        // Other hosts can remove a file that is only looked at here.
        let is_gone = f.is_looking() && why.status() == Some(Status::NotFound);
        if (f.lease.is_none() || is_gone) && needed && f.lost.is_none() {
            self.file_lost(io, file, &why.to_string());
        }
        for (.., then) in failed {
            then(self, io, Err(why.clone()));
        }
        self.serve_opening(io, file);
        self.maybe_release(io, file);
    }

    /// `create` has opened a file, with its write lease: a new file or an existing one.
    pub(in crate::core) fn created_open(
        &mut self,
        io: &mut dyn Io,
        attr: FileAttr,
        lease: LeaseId,
        first: Option<Box<ChunkMap>>,
        is_new: bool,
    ) -> OpenFile {
        let file = attr.file;
        // The last writer is not known, so nothing cached of an older file is used.
        self.cache_granted(file, LeaseId(u64::MAX), lease, lease);
        let f = self.files.entry(file).or_insert_with(|| File::new(attr.clone()));
        if f.lease.is_none() {
            // As in `lease_granted`.
            f.tail_clean = attr.allocated_bytes == 0 && (is_new || attr.size_bytes > 0);
            f.edge = None;
        }
        if f.lease.is_none_or(|(held, _)| held != lease) {
            f.forget_maps(0);
        }
        f.refresh_attr(attr);
        f.learn_first(first);
        f.set_lease(Some((lease, LeaseMode::Write)));
        f.add(LeaseMode::Write);
        f.version = lease;
        f.pages = if is_new { Pages::Good } else { Pages::Unknown };
        let handle = Handle { file, losses: f.losses };
        let opened =
            OpenFile { attr: f.current_attr(), handle, may_have_changed: false, keeps_pages: is_new };
        if !f.asking && !f.releasing {
            self.serve_opening(io, file);
        }
        self.keep_file(file);
        opened
    }

    pub(in crate::core) fn close(&mut self, io: &mut dyn Io, file: FileId, mode: LeaseMode, then: Then<()>) {
        if !self.unwritten.contains(&file) {
            self.write_gathered(io, file);
        }
        let Some(f) = self.files.get_mut(&file) else {
            return then(self, io, Err(ClientError::Closed("the file is not open")));
        };
        let count = match mode {
            LeaseMode::Look => &mut f.lookers,
            LeaseMode::Read => &mut f.readers,
            LeaseMode::Write => &mut f.writers,
        };
        if *count == 0 {
            return then(self, io, Err(ClientError::Closed("the file is not open in this mode")));
        }
        *count -= 1;
        if mode == LeaseMode::Write {
            f.may_have_orphans(self.last_id);
        }
        // The kernel dropped its old pages when this program opened the file.
        if f.pages == Pages::Unknown && f.lost.is_none() && !f.is_looking() {
            f.pages = Pages::Good;
        }
        if f.is_open() {
            if f.is_wanted(io.now()) {
                self.stop_leasing(io, file);
            }
            self.share_soon(io, file);
            return then(self, io, Ok(()));
        }
        f.recall_lanes();
        f.on_closed.push(then);
        self.locks_closed(io, file);
        self.maybe_release(io, file);
    }

    /// Closes a file opened by the core, not by a program: the kernel dropped no pages for it, unless a program has the
    /// file open too, for example with `O_TRUNC`.
    pub(in crate::core) fn close_unseen(&mut self, io: &mut dyn Io, file: FileId, then: Then<()>) {
        let is_unseen = |f: &&mut File| f.pages == Pages::Unknown && f.lookers + f.readers + f.writers == 1;
        if let Some(f) = self.files.get_mut(&file).filter(is_unseen) {
            f.pages = Pages::PassedBy;
        }
        self.close(io, file, LeaseMode::Write, then);
    }

    /// The client stops: programs that still have the file open lose it.
    pub(in crate::core) fn close_all(&mut self, io: &mut dyn Io, file: FileId) {
        self.write_gathered(io, file);
        if let Some(f) = self.files.get_mut(&file) {
            (f.lookers, f.readers, f.writers) = (0, 0, 0);
            f.recall_lanes();
            self.maybe_release(io, file);
        }
    }

    /// Gives the lease back once nobody needs it.
    pub(in crate::core) fn maybe_release(&mut self, io: &mut dyn Io, file: FileId) {
        let Some(f) = self.files.get_mut(&file) else { return };
        if !f.is_unused() {
            return;
        }
        if f.lease.is_none() || f.is_looking() || f.lost.is_some() {
            let on_closed = std::mem::take(&mut f.on_closed);
            let lost = f.lost.take().map(|detail| ClientError::LeaseLost { detail });
            let failed = lost.or(f.write_failed.take());
            self.forget_file(file);
            for then in on_closed {
                then(self, io, failed.clone().map_or(Ok(()), Err));
            }
            return;
        }
        if let Some(directory) = f.enters {
            let on_closed = std::mem::take(&mut f.on_closed);
            let result = f.write_failed.clone().map_or(Ok(()), Err);
            for then in on_closed {
                then(self, io, result.clone());
            }
            return self.enter_if_due(io, directory);
        }
        // Closing a file waits until its size is recorded.
        if f.unrecorded() || f.kept_unused || f.is_wanted(io.now()) || self.stopping.is_some() {
            return self.release(io, &[file]);
        }
        f.kept_unused = true;
        let on_closed = std::mem::take(&mut f.on_closed);
        let result = f.write_failed.take().map_or(Ok(()), Err);
        self.unused.push(file);
        match self.unused.len() {
            1 => self.after(io, KEEP_UNUSED, Box::new(|core, io| core.release_unused(io))),
            MOST_UNUSED.. => self.release_unused(io),
            _ => {}
        }
        for then in on_closed {
            then(self, io, result.clone());
        }
    }

    pub(in crate::core) fn release_unused(&mut self, io: &mut dyn Io) {
        let mut unused = std::mem::take(&mut self.unused);
        unused.retain(|file| {
            self.files.get_mut(file).is_some_and(|f| {
                f.kept_unused = false;
                f.is_unused()
            })
        });
        self.release(io, &unused);
    }

    /// Gives the leases of unused files back.
    fn release(&mut self, io: &mut dyn Io, files: &[FileId]) {
        let mut leases = Vec::with_capacity(files.len());
        for &file in files {
            let Some(f) = self.files.get_mut(&file) else { continue };
            let Some((lease, _)) = f.lease.filter(|_| !f.releasing) else { continue };
            f.releasing = true;
            leases.push(f.handed_in(file, lease));
            self.cache_closed(file);
        }
        if leases.is_empty() {
            return;
        }
        let client = self.mds.client().unwrap_or_default();
        let given_back: Vec<_> = leases.iter().map(|l| (l.file, l.lease)).collect();
        self.mds_call(
            io,
            MdsRequest::Release { client, leases },
            Box::new(move |core, io, reply| {
                let result = reply.map(|_| ());
                for (file, lease) in given_back {
                    core.released(io, file, lease, result.clone());
                }
            }),
        );
    }

    pub(in crate::core) fn released(
        &mut self,
        io: &mut dyn Io,
        file: FileId,
        lease: LeaseId,
        result: Result<()>,
    ) {
        let Some(f) = self.files.get_mut(&file) else { return };
        f.releasing = false;
        if f.lease.is_none_or(|(now, _)| now != lease) && f.lost.is_none() {
            // The session changed meanwhile; the lease of the new one is released as well.
            if !f.asking {
                self.serve_opening(io, file);
            }
            return self.maybe_release(io, file);
        }
        if let Err(error) = &result {
            tracing::warn!(%file, %error, size = f.size, "release_failed");
        }
        f.set_lease(None);
        f.unrecorded_since = None;
        f.mtime_unrecorded = false;
        if f.pages == Pages::Good && f.lost.is_none() {
            if self.seen.len() >= MOST_SEEN {
                self.seen.clear();
            }
            self.seen.insert(file, (f.version, f.tail_clean.then_some(f.size)));
        }
        let on_closed = std::mem::take(&mut f.on_closed);
        let result = result.and_then(|()| f.write_failed.take().map_or(Ok(()), Err));
        if f.opening.is_empty() {
            self.forget_file(file);
        } else {
            self.serve_opening(io, file);
        }
        for then in on_closed {
            then(self, io, result.clone());
        }
    }

    /// No metadata server has answered for too long: fails those who wait until the MDS knows of a file, or of changes
    /// in a directory. The MDS is still told as soon as it answers.
    pub(in crate::core) fn waited_in_vain(&mut self, io: &mut dyn Io, file: FileId, why: &ClientError) {
        let (mut waiting, mut opening) = (self.delegations.take_waiting(file), Vec::new());
        if let Some(f) = self.files.get_mut(&file) {
            opening.append(&mut f.opening);
            waiting.append(&mut f.on_closed);
            waiting.extend(f.after_record.drain(..).map(|(_, then)| then));
        }
        for then in waiting {
            then(self, io, Err(why.clone()));
        }
        for (.., then) in opening {
            then(self, io, Err(why.clone()));
        }
        self.flocks_in_vain(io, file, why);
        self.locks_in_vain(io, file, why);
        if self.files.get(&file).is_some_and(|f| f.lease.is_none()) {
            self.end_settling(io, file); // Its changes now wait for the lease, and no longer than other requests.
        }
    }

    pub(in crate::core) fn leases_tick(&mut self, io: &mut dyn Io) {
        let now = io.now();
        let tells_times = now.since(self.told_times) >= TELL_TIMES_EVERY;
        if tells_times {
            self.told_times = now;
        }
        let has_grown = |f: &File| {
            f.syncs.is_empty() && f.unrecorded_since.is_some_and(|since| now.since(since) >= EXTEND_AFTER)
        };
        let has_new_time = |f: &File| {
            let is_flushed = f.is_time_flushed && now.since(f.told_time) >= TELL_FLUSHED_EVERY;
            f.mtime_unrecorded && f.syncs.is_empty() && (tells_times || is_flushed)
        };
        let due = |f: &File| {
            !f.recording
                && !f.releasing
                && f.enters.is_none()
                && f.lease.is_some()
                && f.lost.is_none()
                && (has_grown(f) || has_new_time(f))
        };
        let is_old = |f: &File| {
            let may_ask = !f.asking && now.since(f.looked) >= LOOK_AGAIN;
            let is_unanswered = f.asking && f.looked > Timestamp(0) && f.is_outdated(now);
            f.is_looking() && !f.releasing && (may_ask || is_unanswered)
        };
        let files = self.files.iter().filter(|(_, f)| due(f) || is_old(f));
        let files: Vec<(FileId, bool)> = files.map(|(id, f)| (*id, f.is_looking())).collect();
        for (file, is_looking) in files {
            match is_looking {
                true => self.look_again(io, file, now),
                false => {
                    let timed = self.files.get_mut(&file).filter(|f| has_new_time(f));
                    let tells_time = timed.map(|f| (f.is_time_flushed, f.told_time) = (false, now)).is_some();
                    let synced: Then<()> = Box::new(move |core, io, _| {
                        if tells_time && core.files.get(&file).is_some_and(|f| f.mtime_unrecorded) {
                            core.start_record(io, file, 0); // Not by `sync`: no `fsync` waits for this.
                        }
                    });
                    self.sync_changes(io, file, true, synced);
                }
            }
        }
        let is_sure = self.mds.session_is_sure(now);
        if std::mem::replace(&mut self.was_sure, is_sure)
            && !is_sure
            && let Some(notify) = &mut self.on_lease_lost
        {
            // Others may write from now on. Without the kernel's pages reads come here and wait for a sure session.
            self.files.keys().for_each(|file| notify(*file));
        }
    }

    /// What is known of a file that is only looked at is too old.
    pub(super) fn look_again(&mut self, io: &mut dyn Io, file: FileId, now: Timestamp) {
        let Some(f) = self.files.get_mut(&file) else { return };
        if !f.asking {
            return self.ask_lease(io, file, LeaseMode::Look, LeaseId(0), now);
        }
        // There was no answer. Reads wait for one now, so the kernel must not answer them from its pages.
        f.looked = Timestamp(0);
        if let Some(notify) = &mut self.on_lease_lost {
            notify(file);
        }
    }

    pub(in crate::core) fn leases_revoked(&mut self, io: &mut dyn Io, leases: &[LeaseId]) {
        let hit: Vec<FileId> = self
            .files
            .iter()
            .filter(|(_, f)| f.lease.is_some_and(|(id, _)| leases.contains(&id)))
            .map(|(id, _)| *id)
            .collect();
        for file in hit {
            let lease = self.files.get(&file).and_then(|f| f.lease).map(|(lease, _)| lease);
            self.file_lost(io, file, "it was revoked");
            if let Some(lease) = lease {
                self.tell_stopped(io, file, lease);
            }
        }
    }

    /// Tells the MDS when nothing is in progress under a revoked lease any more: then others may have the file. Without
    /// this the MDS waits until this client can't take the lease for valid any more.
    pub(in crate::core) fn tell_stopped(&mut self, io: &mut dyn Io, file: FileId, lease: LeaseId) {
        let lanes_write = self.files.get(&file).is_some_and(|f| f.lending.is_draining());
        if lanes_write || self.parts.values().any(|p| p.file == file && p.lease == lease) {
            return self.after(io, ASK_AGAIN, Box::new(move |core, io| core.tell_stopped(io, file, lease)));
        }
        let Some(client) = self.mds.client() else { return };
        let leases = vec![ReleasedLease::unchanged(file, lease)];
        self.mds_call(io, MdsRequest::Release { client, leases }, Box::new(|_, _, _| ()));
    }

    /// All requests on the file fail from now on; caches are notified.
    pub(in crate::core) fn file_lost(&mut self, io: &mut dyn Io, file: FileId, why: &str) {
        let Some(f) = self.files.get_mut(&file) else { return };
        if f.lost.is_some() {
            return;
        }
        tracing::warn!(%file, why, unrecorded = f.unrecorded(), "lease_lost");
        self.drop_gathered(file);
        let Some(f) = self.files.get_mut(&file) else { return };
        f.lost = Some(why.to_string());
        f.losses += 1;
        f.set_lease(None);
        f.unrecorded_since = None;
        f.mtime_unrecorded = false;
        self.keep_file(file);
        let Some(f) = self.files.get_mut(&file) else { return };
        let mut waiting = std::mem::take(&mut f.waiting_lease);
        waiting.extend(f.slots.values_mut().flat_map(|s| std::mem::take(&mut s.waiting)));
        let lost = ClientError::LeaseLost { detail: why.to_string() };
        // Here and not by `unlock`: if each woke the next one, many would overflow the stack.
        for then in f.locks.take_waiting() {
            then(self, io, Err(lost.clone()));
        }
        for part in waiting {
            self.part_run(io, part);
        }
        self.cache_lost(file);
        if let Some(notify) = &mut self.on_lease_lost {
            notify(file);
        }
        self.end_settling(io, file);
        self.flocks_lost(io, file, &lost);
        self.locks_lost(io, file, &lost);
        self.maybe_release(io, file);
    }

    pub(in crate::core) fn leases_lost_with_session(&mut self) {
        self.locks_lost_with_session();
        for f in self.files.values_mut() {
            if let Some((lease, _)) = f.set_lease(None)
                && !f.asking
            {
                (f.asking, f.recover) = (true, Some(lease));
            }
        }
    }

    /// A new session: asks for the leases of all open files again. If others could write to a file meanwhile,
    /// unfinished writes of this client must not be repeated: the file is lost.
    pub(in crate::core) fn leases_recover(&mut self, io: &mut dyn Io) {
        self.delegations_lost(io);
        let locked = self.files.iter_mut().filter(|(_, f)| f.lease.is_none() && f.flocks.is_held());
        let locked: Vec<FileId> = locked
            .map(|(id, f)| {
                if f.recover.take().is_some() {
                    f.asking = false;
                }
                *id
            })
            .collect();
        for file in locked {
            self.file_lost(io, file, "its locks ended with the session");
            self.serve_opening(io, file);
        }
        let files: Vec<(FileId, LeaseMode, LeaseId)> = self
            .files
            .iter_mut()
            .filter_map(|(id, f)| {
                let write = f.writers > 0 || f.unrecorded() || !f.changes.is_empty();
                let mode = match write {
                    true => LeaseMode::Write,
                    false if f.lookers > 0 && f.readers == 0 => LeaseMode::Look,
                    false => LeaseMode::Read,
                };
                let old = f.recover.take().filter(|_| f.lost.is_none())?;
                Some((*id, mode, if write { old } else { LeaseId(0) }))
            })
            .collect();
        let now = io.now();
        for (file, mode, reclaim) in files {
            if let Some(notify) = &mut self.on_lease_lost {
                notify(file); // Somebody may have written meanwhile.
            }
            let wait = match mode {
                // Reads wait for the answer, and a file that is only looked at needs no lease.
                LeaseMode::Look => Duration::ZERO,
                LeaseMode::Read => self.config.busy_wait,
                // Others may only read it, and give way late. Writes wait that long anyway.
                LeaseMode::Write => self.config.io_timeout,
            };
            self.ask_lease(io, file, mode, reclaim, now.after(wait));
        }
    }
}
