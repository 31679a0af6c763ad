//! Tells the disk's keeper ([`client::owner`]) what the guest of the connected frontend does.
//!
//! vhost-user has no message for a migration, so that is read from how the queues stop and start. The guest's ownership
//! state is stored in the frontend's inflight region before its queues run, where the next server finds it. That region
//! stays behind when the guest migrates or is saved, so a queue that stops gets a [`ResumeToken`] in the guest's own
//! memory.

use crate::blk::Disk;
use crate::inflight::GuestRecord;
use crate::virtqueue::Virtqueue;
use client::owner::{Activity, KeptVolume, OwnershipState, ResumeToken};
use nix::sys::eventfd::{EfdFlags, EventFd};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A disk, whatever frontend it has.
pub struct Served {
    pub kept: Arc<KeptVolume>,
    pub disk: Arc<Disk>,
    /// Readable after the guest's ownership state or the size has changed.
    pub pending_changes: Arc<EventFd>,
    /// See [`crate::Server::lacks_memory`].
    pub lacks_memory: AtomicBool,
}

impl Served {
    pub fn new(kept: Arc<KeptVolume>, disk: Arc<Disk>) -> io::Result<Served> {
        let pending_changes = Arc::new(EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?);
        let volume = kept.volume().clone();
        let served = Served {
            kept,
            disk: disk.clone(),
            pending_changes: pending_changes.clone(),
            lacks_memory: AtomicBool::new(false),
        };
        served.kept.observe(Box::new(move |_| {
            disk.size_bytes.store(volume.size(), Ordering::Release);
            let _ = pending_changes.write(1); // This fails only if the counter is full, and so readable.
        }));
        Ok(served)
    }
}

pub struct Guest<'a> {
    kept: &'a KeptVolume,
    record: Option<GuestRecord>,
    has_started: bool,
    /// An earlier server has left an ownership state in the inflight region.
    remembers: bool,
    /// The queues have stopped since they last started, so a copy of the guest's memory may exist.
    has_stopped: bool,
    /// It has come with a resume token, and has not run here yet.
    is_arriving: bool,
    is_fenced: bool,
}

impl Guest<'_> {
    pub fn new(kept: &KeptVolume) -> Guest<'_> {
        Guest {
            kept,
            record: None,
            has_started: false,
            remembers: false,
            has_stopped: false,
            is_arriving: false,
            is_fenced: false,
        }
    }

    /// The frontend has sent its inflight region: an old one after a restart of the server, a new one after a reboot.
    pub fn keep_in(&mut self, record: Option<GuestRecord>) {
        if let Some(ownership) = record.as_ref().and_then(GuestRecord::load).filter(|_| !self.has_started) {
            self.kept.guest_remembers(ownership);
            self.remembers = true;
        }
        self.record = record;
        self.store();
    }

    /// Until the guest has started a queue, the ownership state may be that of another device of its process.
    pub fn store(&mut self) {
        let Some(ownership) = self.kept.ownership().filter(|_| self.has_started) else { return };
        if let Some(record) = self.record.as_ref().filter(|_| !self.kept.is_arriving()) {
            record.store(ownership);
        }
        if ownership == OwnershipState::Fenced && !std::mem::replace(&mut self.is_fenced, true) {
            let or_restore = self
                .is_arriving
                .then_some("if its saved state matches the disk, restore it after '--restored'");
            tracing::error!(
                or_restore,
                "vhost_guest_fenced: the lease was lost to another writer, a rollback or a revocation: start the guest anew"
            );
        }
    }

    /// Whether [`Guest::starts`] was called since the queues last stopped.
    pub fn is_running(&self) -> bool {
        self.has_started && !self.has_stopped
    }

    /// The first queue starts, with this resume token. [`Guest::runs`] must follow.
    pub fn starts(&mut self, token: Option<ResumeToken>) {
        if !self.has_started && !self.remembers {
            self.kept.guest_arrives(token);
            self.is_arriving = token.is_some();
        } else if self.has_stopped || token.is_some() {
            self.kept.guest_resumes();
        }
        self.has_stopped = false;
    }

    /// Leaves a resume token in a queue that has stopped, unless the resume token with which the guest came has yet to be
    /// judged.
    pub fn leave_resume_token(&self, ring: &Virtqueue) {
        self.kept.check_lease();
        if (self.has_started || self.remembers) && !self.kept.is_arriving() {
            ring.set_resume_token(self.kept.resume_token());
        }
    }

    /// Asks for the lease, without waiting. Returns whether queues may run. `has_run`: one of them does not begin at 0.
    pub fn runs(&mut self, has_run: bool) -> bool {
        let may_run = self.kept.guest_acts(Activity::Runs { has_run });
        self.has_started = true;
        self.is_arriving &= !may_run;
        self.store();
        may_run
    }

    /// The same for a guest with requests in flight. It waits for the end of one attempt.
    pub fn must_run(&mut self) -> bool {
        self.runs(true) || self.kept.wait().is_ok() && self.runs(true)
    }

    /// Notices and stores the loss of the disk.
    pub fn check(&mut self) {
        self.kept.check_lease();
        self.store();
    }

    /// All queues were stopped when the last server ended.
    pub fn was_stopped(&mut self) {
        self.has_stopped = true;
    }

    /// All queues have stopped, and the guest stays.
    pub fn paused(&mut self) {
        self.check();
        self.has_stopped = true;
        if self.has_started {
            self.kept.guest_acts(Activity::Waits);
        }
    }

    /// All queues have stopped for a migration.
    pub fn migrates(&mut self, has_run: bool) {
        self.check();
        self.has_stopped = true;
        self.kept.guest_acts(Activity::Migrates { has_run });
    }
}
