//! Which gateway has the files of a target: its *owner*. All others pass initiators on to it ([`crate::peers`]), and
//! one of them takes over when it fails. docs/internals/iscsi.md says why no two act at the same time.
//!
//! Each started target has a thread with this loop ([`keep`]):
//!
//! ```text
//!  who has the files? ── an owner answers ──▶ Passing, until it is silent or gone
//!        ▲                                        │
//!        │              taken ◀── take the files ◀┘
//!        └── lost ◀──── Owner
//! ```

use crate::gateway::Gateway;
use crate::peers::{self, Followed};
use crate::record::Owner;
use crate::{Error, Result};
use std::collections::HashMap;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Pause before the next try, unless the reason is that another gateway has the files.
const TRY_AGAIN: Duration = Duration::from_secs(1);
/// How much later than we the metadata servers may notice that a gateway is gone.
const SEEN_TO_LEAVE: Duration = Duration::from_millis(500);
const CHECK_AGAIN: Duration = Duration::from_millis(30);
/// How often an owner checks that it still has the files.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How often it asks how much space the cluster has.
const ROOM_EVERY: Duration = Duration::from_secs(5);

/// The role of this gateway for a target.
#[derive(Clone, PartialEq)]
pub enum Role {
    /// No owner is known. Has the reason why we could not take the files, if we tried.
    Seeking(Option<String>),
    Owner,
    Passing(Owner),
}

/// A target that is started on this host.
pub struct Started {
    pub iqn: String,
    /// Addresses of this host.
    pub portals: Vec<SocketAddr>,
    state: Mutex<State>,
    changed: Condvar,
}

struct State {
    role: Role,
    /// The target is being stopped here.
    ending: bool,
    /// Another gateway took the files.
    lost: bool,
    /// The line to the owner, and the connections of initiators that are passed on to it.
    line: Option<TcpStream>,
    passages: HashMap<SocketAddr, [TcpStream; 2]>,
}

impl Started {
    pub fn new(iqn: &str, portals: Vec<SocketAddr>) -> Started {
        let state = State {
            role: Role::Seeking(None),
            ending: false,
            lost: false,
            line: None,
            passages: HashMap::new(),
        };
        Started { iqn: iqn.into(), portals, state: Mutex::new(state), changed: Condvar::new() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic under this lock")
    }

    pub fn role(&self) -> Role {
        self.state().role.clone()
    }

    /// Closes the connections that were passed on in the role before. Their initiators connect again.
    fn set_role(&self, role: Role) {
        let mut state = self.state();
        if state.role != role {
            state.passages.drain().for_each(|(_, ends)| close(&ends));
            state.line = None;
            state.role = role;
            self.changed.notify_all();
        }
    }

    /// From now on we pass initiators on to this owner, to which `line` leads.
    pub fn follows(&self, owner: &Owner, line: &TcpStream) {
        self.set_role(Role::Passing(owner.clone()));
        let mut state = self.state();
        state.line = line.try_clone().ok();
        if state.ending {
            close(&state.line);
        }
    }

    /// Tells the owner that the target's record was changed.
    pub(crate) fn tell_owner(&self) {
        if let Some(line) = &self.state().line {
            peers::tell(line);
        }
    }

    /// Waits until the target has an owner. Returns our role, or why there is no owner.
    pub fn settled(&self, timeout: Duration) -> Result<Role> {
        let is_open = |state: &mut State| matches!(state.role, Role::Seeking(_)) && !state.ending;
        let waited = self.changed.wait_timeout_while(self.state(), timeout, is_open);
        let (state, _) = waited.expect("no panic under this lock");
        match &state.role {
            Role::Seeking(why) => Err(Error::Refused(why.clone().unwrap_or_else(|| {
                format!(
                    "{}: the owning gateway does not respond, and its leases have not expired yet",
                    self.iqn
                )
            }))),
            role => Ok(role.clone()),
        }
    }

    /// Registers a connection that is passed on. False: `owner` is no longer the owner.
    pub fn admit(&self, owner: &Owner, peer: SocketAddr, ends: [TcpStream; 2]) -> bool {
        let mut state = self.state();
        let is_his = matches!(&state.role, Role::Passing(now) if now == owner) && !state.ending;
        if is_his {
            state.passages.insert(peer, ends);
        }
        is_his
    }

    pub fn dismiss(&self, peer: SocketAddr) {
        self.state().passages.remove(&peer);
    }

    pub fn passed_on(&self) -> usize {
        self.state().passages.len()
    }

    pub fn end(&self) {
        let mut state = self.state();
        state.ending = true;
        close(&state.line);
        self.changed.notify_all();
    }

    /// Notes that another gateway has taken the files.
    pub fn lose(&self) {
        self.state().lost = true;
        self.changed.notify_all();
    }

    pub fn is_ending(&self) -> bool {
        self.state().ending
    }

    /// Waits for `pause`. Returns whether we are to remain the owner.
    fn stays(&self, pause: Duration) -> bool {
        let goes_on = |state: &mut State| !state.ending && !state.lost;
        let waited = self.changed.wait_timeout_while(self.state(), pause, goes_on);
        let (mut state, _) = waited.expect("no panic under this lock");
        goes_on(&mut state)
    }

    fn rest(&self, pause: Duration) {
        let waited = self.changed.wait_timeout_while(self.state(), pause, |state| !state.ending);
        drop(waited.expect("no panic under this lock"));
    }
}

fn close<'a>(streams: impl IntoIterator<Item = &'a TcpStream>) {
    // An error means that it was closed already.
    streams.into_iter().for_each(|stream| drop(stream.shutdown(Shutdown::Both)));
}

/// The thread of a started target. Returns whether the target was stopped properly.
pub fn keep(gateway: &Arc<Gateway>, started: &Arc<Started>) -> Result {
    while !started.is_ending() {
        match go_round(gateway, started) {
            Ok(()) => {}
            // Files that we could not get leave nothing to stop.
            Err(error) if started.is_ending() && !error.is_busy() => return Err(error),
            Err(error) => {
                let is_busy = error.is_busy();
                if !is_busy {
                    tracing::warn!(iqn = started.iqn, %error, "iscsi_target_not_served");
                }
                // The owner was only silent for a moment, and still has the files: keep the connections to it.
                if !(is_busy && matches!(started.role(), Role::Passing(_))) {
                    started.set_role(Role::Seeking(Some(error.to_string())));
                }
                started.rest(if is_busy { CHECK_AGAIN } else { TRY_AGAIN });
            }
        }
    }
    Ok(())
}

fn go_round(gateway: &Arc<Gateway>, started: &Arc<Started>) -> Result {
    if !gateway.is_registered(&started.iqn)? {
        tracing::error!(iqn = started.iqn, "iscsi_target_taken_away: another host was registered with -f");
        gateway.forget(started);
        return Ok(());
    }
    if let Some(owner) = gateway.store().owner(&started.iqn)?
        && owner.token != gateway.identity().token
    {
        let followed = peers::follow(gateway, started, &owner);
        tracing::info!(iqn = started.iqn, owner = owner.host, ?followed, "iscsi_owner_left");
        match followed {
            // The owner may be back, or there may be another one.
            Followed::Broken => return Ok(()),
            Followed::Gone => {
                started.set_role(Role::Seeking(None));
                end_away(gateway, started)?;
            }
            Followed::Silent => {}
        }
        if started.is_ending() {
            return Ok(());
        }
    }
    let running = gateway.take(started)?;
    started.state().lost = false;
    started.set_role(Role::Owner);
    running.ask_for_room(gateway.store().cluster());
    let mut asked_at = Instant::now();
    while started.stays(CHECK_EVERY) {
        if asked_at.elapsed() >= ROOM_EVERY {
            running.ask_for_room(gateway.store().cluster());
            // Nobody tells us of changed accounts, or of changes made on hosts that don't serve the target.
            if let Err(error) = gateway.refresh(&started.iqn) {
                tracing::debug!(iqn = started.iqn, %error, "iscsi_target_not_read");
            }
            asked_at = Instant::now();
        }
        let asked = started.clone();
        running.ask_whether_lost(move || asked.lose());
    }
    drop(running);
    started.set_role(Role::Seeking(None));
    let is_lost = started.state().lost;
    gateway.give_up(&started.iqn, is_lost)
}

/// Frees the leases of an owner that is gone, once the metadata servers have noticed that. Otherwise they time out.
fn end_away(gateway: &Gateway, started: &Started) -> Result {
    let target = gateway.store().target(&started.iqn)?;
    let began = Instant::now();
    while let Err(error) = gateway.store().end_away(&target) {
        if began.elapsed() > SEEN_TO_LEAVE || !error.is_busy() {
            break;
        }
        started.rest(CHECK_AGAIN);
    }
    Ok(())
}
