//! Keeps the disk for the guest of the connected frontend, by the rule of [`client::owner`].
//!
//! The lease is taken when the guest first starts a queue, and stays while the guest pauses or reboots. When the queues
//! stop for a live migration, the disk is offered to the target's server. The guest's generation is stored in the
//! frontend's inflight region, where the next server finds it.
//!
//! The session sets a [`Goal`], and a thread of its own works towards it: that can last as long as an outage, and QEMU
//! stands still while it waits for a reply.
//!
//! Invariants:
//! - queues run only in [`Phase::Held`], and the generation is stored before they do;
//! - a guest that is fenced never reaches that phase again, under this server or the next.

use crate::blk::{Disk, SECTOR_BYTES};
use crate::inflight::{GuestRecord, Stored};
use client::owner::{Generation, OwnerClaim, Verdict};
use client::{ClientError, Request, Volume};
use nix::sys::eventfd::{EfdFlags, EventFd};
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;

/// The pause between attempts that have failed.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// How often a holder checks its lease and its generation. It gets a new generation after `upgrade --finalize`, and after
/// a recovery of the metadata.
const CHECK_EVERY: Duration = Duration::from_secs(5);

pub struct Lease {
    pub volume: Volume,
    pub disk: Arc<Disk>,
    /// Readable after the lease was taken or the size has changed.
    pub news: EventFd,
    state: Mutex<State>,
    changed: Condvar,
    /// Held during each call that takes, offers or releases the lease.
    in_call: Mutex<()>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Goal {
    #[default]
    Release,
    Hold,
    Offer,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Phase {
    #[default]
    Released,
    Held,
    /// The disk is reserved for this guest, until a successor takes it.
    Offered,
}

#[derive(Default)]
struct State {
    goal: Goal,
    phase: Phase,
    guest: Guest,
    /// Counts the frontends that have come or gone: a result for an earlier one is void.
    turn: u64,
    is_closed: bool,
    failed_attempts: u64,
}

/// What is known of the guest of the connected frontend.
#[derive(Default)]
struct Guest {
    is_connected: bool,
    /// With the generation in which it has owned the disk.
    claim: Option<OwnerClaim>,
    is_fenced: bool,
    /// The disk's generation when the frontend connected, once that is known. A migration begins later.
    found: Option<Option<Generation>>,
    /// Its queues have been in use. Unless it has a claim, that was on another host, or without generations.
    has_run: bool,
    record: Option<GuestRecord>,
}

impl Guest {
    fn generation(&self) -> Option<Generation> {
        self.claim.map(|(OwnerClaim::Successor(at) | OwnerClaim::Owner(at) | OwnerClaim::Restarted(at))| at)
    }

    fn store(&self) {
        let stored = if self.is_fenced { Some(Stored::Fenced) } else { self.generation().map(Stored::Owner) };
        if let Some((record, stored)) = self.record.as_ref().zip(stored) {
            record.store(stored);
        }
    }

    fn owns(&mut self, generation: Option<Generation>) {
        self.claim = generation.map(OwnerClaim::Owner);
        self.store();
    }

    fn fence(&mut self) {
        if !std::mem::replace(&mut self.is_fenced, true) {
            tracing::error!(
                "vhost_guest_fenced: the lease was lost to another writer, a rollback or a revocation: restart QEMU"
            );
        }
        self.store();
    }
}

/// The next call of the thread.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Task {
    Observe,
    Own(Option<OwnerClaim>),
    Offer,
    Release,
}

impl State {
    fn task(&self) -> Option<Task> {
        let Guest { is_connected, claim, is_fenced, found, has_run, .. } = self.guest;
        match (if is_fenced { Goal::Release } else { self.goal }, self.phase) {
            (Goal::Release, Phase::Held | Phase::Offered) => Some(Task::Release),
            (Goal::Offer, Phase::Held) => Some(Task::Offer),
            _ if is_connected && !is_fenced && claim.is_none() && found.is_none() => Some(Task::Observe),
            (Goal::Hold, Phase::Released | Phase::Offered) => {
                let successor = found.flatten().filter(|_| has_run).map(OwnerClaim::Successor);
                Some(Task::Own(claim.or(successor)))
            }
            _ => None,
        }
    }

    fn may_run(&self) -> bool {
        self.phase == Phase::Held && !self.guest.is_fenced
    }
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

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut lock(&self.state));
        self.changed.notify_all();
        result
    }

    // What the session tells.

    pub fn frontend_came(&self) {
        self.change(|state| (state.guest.is_connected, state.turn) = (true, state.turn + 1));
    }

    /// The frontend has sent its inflight region: an old one after a restart of the server, a new one after a reboot.
    pub fn keep_in(&self, record: Option<GuestRecord>) {
        self.change(|State { guest, .. }| {
            if guest.claim.is_none() && !guest.is_fenced {
                match record.as_ref().and_then(GuestRecord::load) {
                    Some(Stored::Owner(generation)) => guest.claim = Some(OwnerClaim::Restarted(generation)),
                    Some(Stored::Fenced) => guest.fence(),
                    None => {}
                }
            }
            guest.record = record;
            guest.store();
        });
    }

    /// Asks for the lease, without waiting. Returns whether queues may run. `has_run`: one of them does not begin at 0.
    pub fn request(&self, has_run: bool) -> bool {
        self.change(|state| {
            (state.goal, state.guest.has_run) = (Goal::Hold, has_run);
            state.may_run()
        })
    }

    /// After [`Self::request`], waits for the end of one attempt. Returns whether queues may run.
    pub fn wait(&self) -> bool {
        let state = lock(&self.state);
        let failed = state.failed_attempts;
        let waits = |state: &mut State| {
            !state.may_run() && !state.guest.is_fenced && !state.is_closed && state.failed_attempts == failed
        };
        self.changed.wait_while(state, waits).expect("no panic under this lock").may_run()
    }

    /// All queues have stopped, and the guest stays.
    pub fn paused(&self) {
        self.check_lease();
    }

    /// All queues have stopped for a migration. The target can't tell a guest whose queues are at 0 from a new one, and
    /// asks for a free lease then.
    pub fn migrates(&self, has_run: bool) {
        self.check_lease();
        let goal = if has_run { Goal::Offer } else { Goal::Release };
        // Readers don't exclude each other.
        self.change(|state| state.goal = if self.disk.read_only { state.goal } else { goal });
    }

    /// The connection has ended, and no request is in flight. Returns when another host can have the disk.
    pub fn frontend_left(&self) {
        if self.forget_guest() != Phase::Released {
            let _in_call = lock(&self.in_call);
            self.release_volume();
        }
    }

    /// The server ends, and its guest stays. Returns whether the disk is kept for the next server. That lasts until the
    /// client's session expires, so it must not be closed then.
    pub fn server_ends(&self) -> bool {
        self.check_lease();
        let has_generation = self.change(|state| state.guest.claim.is_some() && !state.guest.is_fenced);
        let phase = self.forget_guest();
        if phase == Phase::Released {
            return false;
        }
        let _in_call = lock(&self.in_call);
        let needs_offer = self.volume.is_held() && !self.disk.read_only;
        let is_kept = has_generation && (!needs_offer || self.volume.offer().is_ok());
        if !is_kept {
            self.release_volume();
        }
        is_kept
    }

    /// Returns the phase that the caller has to end.
    fn forget_guest(&self) -> Phase {
        self.check_lease();
        self.change(|state| {
            (state.guest, state.goal, state.turn) = (Guest::default(), Goal::Release, state.turn + 1);
            std::mem::take(&mut state.phase)
        })
    }

    /// Ends the thread.
    pub fn close(&self) {
        self.change(|state| state.is_closed = true);
    }

    // The size.

    /// Learns the size that another host may have set while the lease was not held.
    pub fn refresh_size(&self) {
        if let Ok(_in_call) = self.in_call.try_lock()
            && lock(&self.state).phase != Phase::Held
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
        let (phase, has_guest) = self.change(|state| (state.phase, state.guest.is_connected));
        match phase {
            Phase::Held => {}
            Phase::Offered => return Err("the guest is migrating: ask the server on its new host".into()),
            Phase::Released => self.borrow(has_guest).map_err(|error| error.to_string())?,
        }
        let resized = match self.volume.size() {
            size if bytes < size => {
                Err(format!("the disk has {size} bytes, and can only grow while it is served"))
            }
            _ => self.volume.resize(bytes).map_err(|error| error.to_string()),
        };
        self.announce();
        if phase == Phase::Released {
            self.release_volume();
        }
        resized
    }

    /// Takes the lease to grow the disk. That must not fence a connected guest which has yet to start its queues.
    fn borrow(&self, has_guest: bool) -> client::Result<()> {
        let current = if has_guest { self.volume.generation()? } else { None };
        let owned = self.volume.own(current.map(OwnerClaim::Owner)).and_then(|verdict| match verdict {
            Verdict::Owned(_) => Ok(()),
            Verdict::Fenced => Err(ClientError::Closed("another host has just opened the disk for writing")),
        });
        owned.inspect_err(|_| self.release_volume())
    }

    fn announce(&self) {
        self.disk.size_bytes.store(self.volume.size(), Ordering::Release);
        let _ = self.news.write(1); // This fails only if the counter is full, and so readable.
    }

    // The thread.

    fn keep(&self) {
        let mut last_refusal = None;
        loop {
            let is_idle = |state: &mut State| !state.is_closed && state.task().is_none();
            let waited = self.changed.wait_timeout_while(lock(&self.state), CHECK_EVERY, is_idle);
            let (state, _) = waited.expect("no panic under this lock");
            let (is_closed, task, turn) = (state.is_closed, state.task(), state.turn);
            drop(state);
            let done = match task {
                _ if is_closed => return,
                None => Ok(self.check_generation()),
                Some(Task::Observe) => self.volume.generation().map(|found| {
                    self.for_guest(turn, |state| state.guest.found = Some(found));
                }),
                Some(_) => self.move_lease(),
            };
            match done {
                Ok(()) => last_refusal = None,
                Err(error) => {
                    if last_refusal.as_ref() != Some(&error) {
                        tracing::warn!(%error, "vhost_waits_for_lease: the guest's requests wait meanwhile");
                    }
                    last_refusal = Some(error);
                    self.change(|state| state.failed_attempts += 1);
                    std::thread::sleep(RETRY_AFTER);
                }
            }
        }
    }

    /// Applies a result unless the frontend has gone since. Returns whether it did.
    fn for_guest(&self, turn: u64, change: impl FnOnce(&mut State)) -> bool {
        self.change(|state| (state.turn == turn).then(|| change(state)).is_some())
    }

    fn move_lease(&self) -> client::Result<()> {
        let _in_call = lock(&self.in_call);
        // The phase changes before the lease goes, so that no queue starts meanwhile.
        let (task, turn) = self.change(|state| {
            let task = state.task();
            match task {
                Some(Task::Offer) => state.phase = Phase::Offered,
                Some(Task::Release) => state.phase = Phase::Released,
                _ => {}
            }
            (task, state.turn)
        });
        match task {
            Some(Task::Own(claim)) => self.own(claim, turn),
            Some(Task::Offer) => self.volume.offer().inspect_err(|_| {
                self.for_guest(turn, |state| state.phase = Phase::Held);
                self.check_lease();
                self.announce();
            }),
            Some(Task::Release) => Ok(self.release_volume()),
            Some(Task::Observe) | None => Ok(()),
        }
    }

    fn own(&self, claim: Option<OwnerClaim>, turn: u64) -> client::Result<()> {
        let verdict = self.volume.own(claim);
        let is_current = self.for_guest(turn, |state| match verdict {
            Ok(Verdict::Owned(generation)) => {
                state.guest.owns(generation);
                state.phase = Phase::Held;
                self.announce();
            }
            Ok(Verdict::Fenced) => state.guest.fence(),
            // The cluster may have been finalized since, and the source's server have offered the disk.
            Err(_) => state.guest.found = state.guest.found.filter(Option::is_some),
        });
        // An attempt that has failed may have reserved the disk.
        if !is_current || verdict == Ok(Verdict::Fenced) || lock(&self.state).phase == Phase::Released {
            self.release_volume();
        }
        verdict.map(drop)
    }

    /// Fences the guest if its lease was lost. It does not wait for the cluster.
    fn check_lease(&self) {
        let turn = self.change(|state| state.may_run().then_some(state.turn));
        // Unlike a flush, this does not make the client report the time of the last write.
        let probe = if self.disk.read_only { Request::Flush } else { Request::Zero { offset: 0, len: 0 } };
        if let Some(turn) = turn
            && matches!(self.volume.call(probe), Err(ClientError::LeaseLost { .. }))
        {
            self.for_guest(turn, |state| state.guest.fence());
        }
    }

    fn check_generation(&self) {
        self.check_lease();
        let held = self.change(|state| state.may_run().then(|| (state.turn, state.guest.generation())));
        // A reader keeps the generation that it has begun with.
        if let Some((turn, known)) = held.filter(|(_, known)| !self.disk.read_only || known.is_none())
            && let Ok(Some(generation)) = self.volume.renew_generation(known)
        {
            self.for_guest(turn, |state| state.guest.owns(Some(generation)));
        }
    }

    fn release_volume(&self) {
        if let Err(error) = self.volume.release() {
            tracing::warn!(%error, "vhost_release_failed");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connected(goal: Goal, phase: Phase, guest: Guest) -> Option<Task> {
        State { goal, phase, guest: Guest { is_connected: true, ..guest }, ..State::default() }.task()
    }

    #[test]
    fn only_a_guest_that_has_run_elsewhere_is_a_successor() {
        let (at, starts) = (Generation(7), |guest| connected(Goal::Hold, Phase::Released, guest));
        let found = || Guest { found: Some(Some(at)), ..Guest::default() };
        assert_eq!(starts(Guest::default()), Some(Task::Observe));
        assert_eq!(starts(found()), Some(Task::Own(None)));
        assert_eq!(
            starts(Guest { has_run: true, ..found() }),
            Some(Task::Own(Some(OwnerClaim::Successor(at))))
        );
        let claim = Some(OwnerClaim::Restarted(Generation(3)));
        assert_eq!(starts(Guest { has_run: true, claim, ..found() }), Some(Task::Own(claim)));
    }

    #[test]
    fn a_fenced_guest_asks_for_nothing() {
        let fenced = || Guest { is_fenced: true, ..Guest::default() };
        assert_eq!(connected(Goal::Hold, Phase::Held, fenced()), Some(Task::Release));
        assert_eq!(connected(Goal::Hold, Phase::Released, fenced()), None);
    }
}
