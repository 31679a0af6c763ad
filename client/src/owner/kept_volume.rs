//! Runs a [`Keeper`] for a [`Volume`] on a thread of its own: a task can last as long as an outage, and a front end must
//! go on answering its guest.

use super::{Activity, Keeper, OwnerClaim, OwnershipState, Report, ResumeToken, Task, Verdict};
use crate::call::Yields;
use crate::error::{ClientError, Result};
use crate::volume::Volume;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;
use wire::Status;

/// The pause after a task that has failed.
const RETRY_AFTER: Duration = Duration::from_millis(200);
/// An owner gets a new generation after a recovery of the metadata.
const CHECK_OWNER_EVERY: Duration = Duration::from_secs(5);
const CHECK_STANDBY_EVERY: Duration = Duration::from_millis(500);
/// A server that stops does not wait for the end of an outage.
const STOP_WITHIN: Duration = Duration::from_secs(10);

/// Hears of each change before a request runs under it. It must not call the [`KeptVolume`].
pub type Observer = Box<dyn FnMut(Option<OwnershipState>) + Send>;

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GrowError {
    #[error("the disk is served read-only")]
    ReadOnly,
    #[error("the guest is migrating: ask the server on its new host")]
    Leaving,
    #[error("a guest is migrating to this host: repeat the command when it has arrived")]
    Arriving,
    #[error("the disk has {0} bytes, and can only grow while it is served")]
    Shrinks(u64),
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// A volume that is kept for one guest at a time. Dropping it ends its thread, and releases nothing.
pub struct KeptVolume {
    shared: Arc<Shared>,
}

struct Shared {
    volume: Volume,
    yields: Yields,
    state: Mutex<State>,
    changed: Condvar,
    /// Held from the begin of a task to its end, and during a resize.
    in_call: Mutex<()>,
}

#[derive(Default)]
struct State {
    keeper: Keeper,
    observers: Vec<Observer>,
    /// Why the last task has failed that did, and how many did.
    failure: Option<ClientError>,
    failures: u64,
    is_dropped: bool,
}

impl State {
    fn tell_observers(&mut self) {
        let ownership = self.keeper.ownership();
        self.observers.iter_mut().for_each(|observer| observer(ownership));
    }
}

const NO_PANIC: &str = "no panic under this lock";

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect(NO_PANIC)
}

fn is_loss(error: &ClientError) -> bool {
    matches!(error, ClientError::LeaseLost { .. }) || error.status() == Some(Status::HostFenced)
}

impl KeptVolume {
    /// `volume` is released. `yields`: to whom an owner gives way.
    pub fn start(volume: Volume, yields: Yields) -> Result<KeptVolume> {
        volume.declare();
        let state = Mutex::new(State { keeper: Keeper::new(volume.is_read_only()), ..State::default() });
        let shared =
            Arc::new(Shared { volume, yields, state, changed: Condvar::new(), in_call: Mutex::new(()) });
        let running = shared.clone();
        let started = std::thread::Builder::new().name("keeper".into()).spawn(move || running.run());
        started.map_err(|error| ClientError::Io { detail: format!("starting a thread: {error}") })?;
        Ok(KeptVolume { shared })
    }

    pub fn volume(&self) -> &Volume {
        &self.shared.volume
    }

    pub fn observe(&self, observer: Observer) {
        lock(&self.shared.state).observers.push(observer);
    }

    pub fn ownership(&self) -> Option<OwnershipState> {
        lock(&self.shared.state).keeper.ownership()
    }

    /// See [`Keeper::is_waiting`].
    pub fn is_waiting(&self) -> bool {
        lock(&self.shared.state).keeper.is_waiting()
    }

    /// See [`Keeper::is_arriving`].
    pub fn is_arriving(&self) -> bool {
        lock(&self.shared.state).keeper.is_arriving()
    }

    /// See [`Keeper::resume_token`].
    pub fn resume_token(&self) -> Option<ResumeToken> {
        lock(&self.shared.state).keeper.resume_token()
    }

    /// See [`Keeper::expect_restored_guest`].
    pub fn expect_restored_guest(&self) {
        self.shared.change(Keeper::expect_restored_guest);
    }

    /// See [`Keeper::guest_came`]. None of the methods that tell of the guest waits.
    pub fn guest_came(&self, ownership: OwnershipState, activity: Activity) {
        self.shared.change(|keeper| keeper.guest_came(ownership, activity));
    }

    pub fn guest_remembers(&self, ownership: OwnershipState) {
        self.shared.change(|keeper| keeper.guest_remembers(ownership));
    }

    pub fn guest_arrives(&self, token: Option<ResumeToken>) {
        self.shared.change(|keeper| keeper.guest_arrives(token));
    }

    pub fn guest_resumes(&self) {
        self.shared.change(Keeper::guest_resumes);
    }

    /// Returns whether requests may run.
    pub fn guest_acts(&self, activity: Activity) -> bool {
        self.shared.change(|keeper| {
            keeper.guest_acts(activity);
            keeper.may_run()
        })
    }

    pub fn guest_ended(&self) {
        self.shared.change(Keeper::guest_ended);
    }

    /// Waits until the guest's requests may run, or for the end of one attempt. A fenced guest gets
    /// [`ClientError::LeaseLost`].
    pub fn wait(&self) -> Result<()> {
        self.wait_for(Duration::MAX).expect("the wait has no limit")
    }

    /// The same with a limit. `None`: that has passed.
    pub fn wait_for(&self, timeout: Duration) -> Option<Result<()>> {
        let state = lock(&self.shared.state);
        let failures = state.failures;
        let outcome = |state: &State| match state.keeper.ownership() {
            None => Some(Err(ClientError::Closed("the guest has ended"))),
            Some(OwnershipState::Fenced) => Some(Err(ClientError::LeaseLost {
                detail: "the disk had another writer, a rollback or a revocation".into(),
            })),
            Some(_) if state.keeper.is_stopping() => Some(Err(ClientError::Closed("the server stops"))),
            Some(_) if state.keeper.may_run() => Some(Ok(())),
            Some(_) => state.failure.clone().filter(|_| state.failures != failures).map(Err),
        };
        let waited = self.shared.changed.wait_timeout_while(state, timeout, |state| outcome(state).is_none());
        outcome(&waited.expect(NO_PANIC).0)
    }

    /// Waits until the keeper has done what it can for a guest that does not run yet, or for the `timeout`.
    pub fn wait_until_idle(&self, timeout: Duration) {
        let is_busy = |state: &mut State| !state.keeper.is_idle() && state.failure.is_none();
        drop(self.shared.changed.wait_timeout_while(lock(&self.shared.state), timeout, is_busy));
    }

    /// Fences the guest if the client has lost the file. It does not wait for the cluster.
    pub fn check_lease(&self) {
        let volume = self.volume();
        let handle = volume.handle();
        if volume.is_owner().is_err_and(|error| is_loss(&error)) {
            self.shared.change(|keeper| {
                if volume.handle() == handle {
                    keeper.lease_lost();
                }
            });
        }
    }

    /// Ends the work, when no request is in flight. Returns whether the disk is kept for the guest's next server. That
    /// lasts until the client's session expires, so the client must not be closed then.
    pub fn stop(&self) -> bool {
        self.check_lease();
        self.shared.change(Keeper::server_stops);
        let state = lock(&self.shared.state);
        let waited =
            self.shared.changed.wait_timeout_while(state, STOP_WITHIN, |state| !state.keeper.is_settled());
        waited.expect(NO_PANIC).0.keeper.holds_disk()
    }

    /// Learns the size that another host may have set while the lease was not held.
    pub fn refresh_size(&self) {
        if !lock(&self.shared.state).keeper.is_taking()
            && !self.volume().is_held()
            && self.volume().refresh_size().is_ok()
        {
            lock(&self.shared.state).tell_observers();
        }
    }

    /// Grows the disk, with or without a guest.
    pub fn grow(&self, size_bytes: u64) -> std::result::Result<(), GrowError> {
        let volume = self.volume();
        if volume.is_read_only() {
            return Err(GrowError::ReadOnly);
        }
        let _in_call = lock(&self.shared.in_call);
        let resize = || match volume.size() {
            size if size_bytes < size => Err(GrowError::Shrinks(size)),
            _ => Ok(volume.resize(size_bytes)?),
        };
        let grown = match (self.ownership(), volume.is_owner()) {
            (_, Ok(true)) => resize(),
            (Some(OwnershipState::Incoming | OwnershipState::Target(_)), _) => Err(GrowError::Arriving),
            (Some(OwnershipState::Offered(_)), _) | (_, Ok(false)) => Err(GrowError::Leaving),
            // The requests of a fenced guest must never find the volume with a lease again.
            (_, Err(why)) if is_loss(&why) => Err(why.into()),
            (Some(OwnershipState::Fenced), Err(why)) => Err(why.into()),
            (ownership, Err(_)) => {
                let grown = self
                    .shared
                    .own_briefly(ownership.is_some())
                    .map_err(GrowError::from)
                    .and_then(|()| resize());
                grown.and(volume.release().map_err(GrowError::from))
            }
        };
        lock(&self.shared.state).tell_observers();
        grown
    }
}

impl Drop for KeptVolume {
    fn drop(&mut self) {
        lock(&self.shared.state).is_dropped = true;
        self.shared.changed.notify_all();
    }
}

impl Shared {
    fn change<T>(&self, change: impl FnOnce(&mut Keeper) -> T) -> T {
        let mut state = lock(&self.state);
        let shown = |keeper: &Keeper| (keeper.ownership(), keeper.may_run());
        let before = shown(&state.keeper);
        let result = change(&mut state.keeper);
        if shown(&state.keeper) != before {
            state.failure = None;
            state.tell_observers();
        }
        self.changed.notify_all();
        result
    }

    /// Returns whether the reason is a new one.
    fn note_failure(&self, error: ClientError) -> bool {
        let mut state = lock(&self.state);
        state.failures += 1;
        self.changed.notify_all();
        state.failure.replace(error.clone()) != Some(error)
    }

    fn run(&self) {
        while self.await_task() {
            let in_call = lock(&self.in_call);
            let Some(task) = self.change(Keeper::begin_task) else { continue };
            let result = self.perform(task);
            self.change(|keeper| keeper.end_task(*result.as_ref().unwrap_or(&Report::Failed)));
            drop(in_call);
            if let Err(error) = result {
                if self.note_failure(error.clone()) {
                    tracing::warn!(file = %self.volume.file(), %error, "guest_waits_for_lease");
                }
                std::thread::sleep(RETRY_AFTER);
            }
        }
    }

    /// False: the thread ends.
    fn await_task(&self) -> bool {
        let mut state = lock(&self.state);
        while !state.is_dropped && !state.keeper.has_task() {
            let stands_by =
                matches!(state.keeper.ownership(), Some(OwnershipState::New | OwnershipState::Target(_)));
            let pause = if stands_by { CHECK_STANDBY_EVERY } else { CHECK_OWNER_EVERY };
            let is_idle = |state: &mut State| !state.is_dropped && !state.keeper.has_task();
            let (woken, waited) = self.changed.wait_timeout_while(state, pause, is_idle).expect(NO_PANIC);
            state = woken;
            if waited.timed_out() {
                state.keeper.tick();
            }
        }
        !state.is_dropped || state.keeper.ownership().is_none() && state.keeper.has_task()
    }

    fn perform(&self, task: Task) -> Result<Report> {
        let volume = &self.volume;
        let report = match task {
            Task::Resume => match volume.resume_inherited() {
                true => volume.set_yields(self.yields).map(|()| Report::Opened),
                false => Ok(Report::Done),
            },
            // A guest that has nothing to lose yet waits for the end of its host's fence.
            Task::Observe => return volume.generation().map(Report::Found),
            Task::Register { since, is_announced } => match volume.register_standby(since, is_announced)? {
                // The generation stays, because the guest's resume token is not known until it runs.
                true => volume.generation().and_then(|current| self.own(Some(OwnerClaim::Owner(current)))),
                false => Ok(Report::Done),
            },
            Task::StandBy(since) => match volume.stand_by_as_target(since) {
                Err(why) if why.status() == Some(Status::LeaseLost) => Ok(Report::Fenced),
                opened => opened.map(|()| Report::Opened),
            },
            Task::Own(claim) => return self.own(claim),
            // A reader keeps the generation that it has begun with. A renewal that fails is tried at the next check.
            Task::Check(known) => volume.is_owner().map(|is_owner| {
                match is_owner && !(volume.is_read_only() && known.is_some()) {
                    true => volume.renew_generation(known).map_or(Report::Done, Report::Owned),
                    false => Report::Done,
                }
            }),
            Task::Advance(generation) => match volume.is_owner() {
                Err(why) if is_loss(&why) => Ok(Report::Fenced),
                // The lease may have gone to a target while the guest was stopped.
                Ok(false) | Err(_) if self.own(Some(OwnerClaim::Owner(generation)))? == Report::Fenced => {
                    Ok(Report::Fenced)
                }
                _ => volume.advance_generation().map(Report::Owned),
            },
            Task::Offer => volume.offer().map(|()| Report::Done),
            Task::Release => {
                if let Some(error) = volume.release().err().filter(|error| !is_loss(error)) {
                    tracing::warn!(file = %volume.file(), %error, "release_failed");
                }
                Ok(Report::Done)
            }
        };
        report.or_else(|error| if is_loss(&error) { Ok(Report::Fenced) } else { Err(error) })
    }

    fn own(&self, claim: Option<OwnerClaim>) -> Result<Report> {
        match self.volume.own(claim)? {
            Verdict::Fenced => Ok(Report::Fenced),
            Verdict::Owned(generation) => {
                let _ = self.volume.set_yields(self.yields); // It fails if the file was lost, which the next check finds.
                Ok(Report::Owned(generation))
            }
        }
    }

    /// Takes the lease for a moment. That must not fence a guest which has yet to start its queues.
    fn own_briefly(&self, has_guest: bool) -> Result<()> {
        let current = has_guest.then(|| self.volume.generation()).transpose()?;
        match self.volume.own(current.map(OwnerClaim::Owner))? {
            Verdict::Owned(_) => Ok(()),
            Verdict::Fenced => Err(ClientError::Closed("another host has just opened the disk for writing")),
        }
    }
}
