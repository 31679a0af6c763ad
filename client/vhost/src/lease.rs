//! Holds the file's lease exactly while the frontend has a queue started. During a live migration the servers of both
//! hosts run: the source's queues stop before the target's start, and the lease follows them.
//!
//! Taking a lease can last as long as a dead holder's timeout. A thread of its own does that, because QEMU stands still
//! while it waits for a reply.

use crate::blk::{Disk, SECTOR_BYTES};
use client::{ClientError, Request, Volume};
use nix::sys::eventfd::{EfdFlags, EventFd};
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

/// The pause between attempts to take a lease that was refused.
const RETRY_AFTER: Duration = Duration::from_millis(200);

pub struct Lease {
    pub volume: Volume,
    pub disk: Arc<Disk>,
    /// Readable after the lease was taken or the size has changed.
    pub news: EventFd,
    state: Mutex<State>,
    changed: Condvar,
    /// Held during each call that takes or releases the lease.
    in_call: Mutex<()>,
}

#[derive(Default)]
struct State {
    is_wanted: bool,
    is_held: bool,
    is_closed: bool,
    /// Another host may have written since, so this frontend's guest must not write from its cache again.
    was_lost: bool,
    failed_attempts: u64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no panic under this lock")
}

impl Lease {
    pub fn start(volume: Volume, disk: Arc<Disk>) -> io::Result<Arc<Lease>> {
        let news = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
        let (state, changed, in_call) = Default::default();
        let lease = Arc::new(Lease { volume, disk, news, state, changed, in_call });
        let keeper = lease.clone();
        std::thread::Builder::new().name("vhost-lease".into()).spawn(move || keeper.keep())?;
        Ok(lease)
    }

    /// Asks for the lease, without waiting. Returns whether it is held.
    pub fn request(&self) -> bool {
        let mut state = lock(&self.state);
        state.is_wanted = true;
        self.changed.notify_all();
        state.is_held
    }

    /// After [`Self::request`], waits for the end of one attempt. Returns whether the lease is held.
    pub fn wait(&self) -> bool {
        let state = lock(&self.state);
        let failed = state.failed_attempts;
        self.wait_while(state, |state| !state.is_held && !state.is_closed && state.failed_attempts == failed)
            .is_held
    }

    /// Returns when another host can have the lease. No request may be in flight.
    pub fn release(&self) {
        let mut state = lock(&self.state);
        state.is_wanted = false;
        if std::mem::take(&mut state.is_held) {
            drop(state);
            let _in_call = lock(&self.in_call);
            self.release_volume();
        }
    }

    /// A new frontend may have the lease, even if the last one has lost it.
    pub fn frontend_came(&self) {
        lock(&self.state).was_lost = false;
    }

    /// Ends the thread.
    pub fn close(&self) {
        lock(&self.state).is_closed = true;
        self.changed.notify_all();
    }

    /// Learns the size that another host may have set while the lease was not held.
    pub fn refresh_size(&self) {
        if let Ok(_in_call) = self.in_call.try_lock()
            && !lock(&self.state).is_held
            && self.volume.refresh_size().is_ok()
        {
            self.announce();
        }
    }

    pub fn resize(&self, bytes: u64) -> Result<(), String> {
        if self.disk.read_only {
            return Err("the disk is served read-only".into());
        }
        if bytes % SECTOR_BYTES != 0 {
            return Err(format!("{bytes} is not a multiple of {SECTOR_BYTES} bytes"));
        }
        let _in_call = lock(&self.in_call);
        let borrows = !lock(&self.state).is_held;
        if borrows {
            self.volume.acquire().map_err(|error| error.to_string())?;
        }
        let resized = match self.volume.size() {
            size if bytes < size => {
                Err(format!("the disk has {size} bytes, and can only grow while it is served"))
            }
            _ => self.volume.resize(bytes).map_err(|error| error.to_string()),
        };
        self.announce();
        if borrows {
            self.release_volume();
        }
        resized
    }

    fn wait_while<'a>(
        &self,
        state: MutexGuard<'a, State>,
        waits: impl FnMut(&mut State) -> bool,
    ) -> MutexGuard<'a, State> {
        self.changed.wait_while(state, waits).expect("no panic under this lock")
    }

    fn keep(&self) {
        let mut last_refusal = None;
        while !self.wait_while(lock(&self.state), |s| !s.is_closed && (s.is_held || !s.is_wanted)).is_closed {
            match self.attempt() {
                Ok(()) => last_refusal = None,
                Err(error) => {
                    if last_refusal.as_ref() != Some(&error) {
                        tracing::warn!(%error, "vhost_waits_for_lease: the guest's requests wait meanwhile");
                    }
                    last_refusal = Some(error);
                    lock(&self.state).failed_attempts += 1;
                    self.changed.notify_all();
                    std::thread::sleep(RETRY_AFTER);
                }
            }
        }
    }

    fn attempt(&self) -> client::Result<()> {
        let _in_call = lock(&self.in_call);
        if lock(&self.state).was_lost {
            return Err(ClientError::Closed("the lease was lost while the guest ran: restart QEMU"));
        }
        self.volume.acquire()?;
        let mut state = lock(&self.state);
        if !state.is_wanted {
            drop(state);
            return Ok(self.release_volume());
        }
        self.announce();
        state.is_held = true;
        self.changed.notify_all();
        Ok(())
    }

    fn announce(&self) {
        self.disk.size_bytes.store(self.volume.size(), Ordering::Release);
        let _ = self.news.write(1); // This fails only if the counter is full, and so readable.
    }

    fn release_volume(&self) {
        // Closing a file succeeds without a lease, and a flush does not.
        if matches!(self.volume.call(Request::Flush), Err(ClientError::LeaseLost { .. })) {
            lock(&self.state).was_lost = true;
        }
        if let Err(error) = self.volume.release() {
            tracing::warn!(%error, "vhost_release_failed");
        }
    }
}
