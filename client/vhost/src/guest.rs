//! Tells the disk's keeper ([`client::owner`]) what the guest of the connected frontend does.
//!
//! vhost-user has no message for a migration, so that is read from how the queues stop and start. The guest's standing is
//! stored in the frontend's inflight region before its queues run, where the next server finds it.

use crate::blk::Disk;
use crate::inflight::GuestRecord;
use client::owner::{Activity, KeptVolume, Standing};
use nix::sys::eventfd::{EfdFlags, EventFd};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A disk, whatever frontend it has.
pub struct Served {
    pub kept: Arc<KeptVolume>,
    pub disk: Arc<Disk>,
    /// Readable after the guest's standing or the size has changed.
    pub news: Arc<EventFd>,
}

impl Served {
    pub fn new(kept: Arc<KeptVolume>, disk: Arc<Disk>) -> io::Result<Served> {
        let news = Arc::new(EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?);
        let volume = kept.volume().clone();
        let served = Served { kept, disk: disk.clone(), news: news.clone() };
        served.kept.observe(Box::new(move |_| {
            disk.size_bytes.store(volume.size(), Ordering::Release);
            let _ = news.write(1); // This fails only if the counter is full, and so readable.
        }));
        Ok(served)
    }
}

pub struct Guest<'a> {
    kept: &'a KeptVolume,
    record: Option<GuestRecord>,
    has_started: bool,
    is_fenced: bool,
}

impl Guest<'_> {
    pub fn new(kept: &KeptVolume) -> Guest<'_> {
        Guest { kept, record: None, has_started: false, is_fenced: false }
    }

    /// The frontend has sent its inflight region: an old one after a restart of the server, a new one after a reboot.
    pub fn keep_in(&mut self, record: Option<GuestRecord>) {
        if let Some(standing) = record.as_ref().and_then(GuestRecord::load).filter(|_| !self.has_started) {
            self.kept.guest_remembers(standing);
        }
        self.record = record;
        self.store();
    }

    /// Until the guest has started a queue, the standing may be that of another device of its process.
    pub fn store(&mut self) {
        let Some(standing) = self.kept.standing().filter(|_| self.has_started) else { return };
        if let Some(record) = &self.record {
            record.store(standing);
        }
        if standing == Standing::Fenced && !std::mem::replace(&mut self.is_fenced, true) {
            tracing::error!(
                "vhost_guest_fenced: the lease was lost to another writer, a rollback or a revocation: restart QEMU"
            );
        }
    }

    /// Asks for the lease, without waiting. Returns whether queues may run. `has_run`: one of them does not begin at 0.
    pub fn runs(&mut self, has_run: bool) -> bool {
        let may_run = self.kept.guest_acts(Activity::Runs { has_run });
        self.has_started = true;
        self.store();
        may_run
    }

    /// The same for a guest with requests in flight. It waits for the end of one attempt.
    pub fn must_run(&mut self) -> bool {
        self.runs(true) || self.kept.wait().is_ok() && self.runs(true)
    }

    /// All queues have stopped, and the guest stays.
    pub fn paused(&mut self) {
        self.kept.check_lease();
        self.store();
    }

    /// All queues have stopped for a migration.
    pub fn migrates(&mut self, has_run: bool) {
        self.paused();
        self.kept.guest_acts(Activity::Migrates { has_run });
    }
}
