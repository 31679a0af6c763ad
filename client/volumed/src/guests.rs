//! Tells from the processes at a socket when a disk's guest comes and ends, and passes that on to the keeper.
//!
//! A guest ends when it closes its connections, or when its process does. A connection that its server has ended proves
//! nothing, so that server or the next one awaits the guest.
//!
//! Invariants:
//! - a process is in the [`GuestFile`] before its first request;
//! - the next guest comes only when all connections of the last one have drained.

use crate::error::{Error, Result};
use crate::guest_file::GuestFile;
use crate::{lock, spawn};
use client::ClientError;
use client::owner::{Activity, KeptVolume, OwnershipState};
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::socket::{Shutdown, getsockopt, shutdown, sockopt::PeerCredentials};
use nix::unistd::Pid;
use rustix::process::{PidfdFlags, pidfd_open};
use shards::descriptors::is_closed;
use shards::process::Process;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant, SystemTime};
use wire::mds_api::ANNOUNCEMENT_LASTS;

/// How long a second process waits for the first to leave, which may be only a `qemu-img info`.
const LEAVES_WITHIN: Duration = Duration::from_secs(1);
const CHECK_EVERY: Duration = Duration::from_millis(50);
/// How often the thread that awaits a process looks whether that has reconnected.
const AWAIT_MS: u16 = 1000;

/// What a process gets while another one is the guest.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sharing {
    /// vhost-user-blk.
    Refused,
    Reads,
    /// All processes together are one guest.
    Writes,
    /// The same, and the disk is kept without any process: `pstorage nbd`.
    Permanent,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Role {
    Guest,
    Reader,
    Fenced,
}

struct Connection {
    socket: Arc<OwnedFd>,
    /// `None` for a process that this one can't see, as in another PID namespace.
    process: Option<Process>,
    role: Role,
}

#[derive(Default)]
struct Users {
    connections: Vec<Connection>,
    /// Processes of the guest that have yet to reconnect.
    awaited: Vec<Process>,
    /// Processes that still run, and have had the disk before the present guest.
    former: Vec<(Process, OwnershipState)>,
    announced_until_s: Option<u64>,
    is_stopping: bool,
}

impl Users {
    fn of_guest(&self) -> impl Iterator<Item = Option<Process>> {
        let connected = self.connections.iter().filter(|connection| connection.role == Role::Guest);
        connected.map(|connection| connection.process).chain(self.awaited.iter().copied().map(Some))
    }

    /// The connections whose requests reach the disk.
    fn served(&self) -> impl Iterator<Item = &Connection> {
        self.connections.iter().filter(|connection| connection.role != Role::Fenced)
    }

    fn former_ownership(&self, process: Option<Process>) -> Option<OwnershipState> {
        self.former.iter().find(|(former, _)| Some(*former) == process).map(|(_, ownership)| *ownership)
    }

    fn is_announced(&self) -> bool {
        self.announced_until_s.is_some_and(|until_s| unix_s() < until_s)
    }

    fn take_announcement(&mut self) -> bool {
        self.is_announced() && self.announced_until_s.take().is_some()
    }
}

/// The process at the other end of a Unix socket.
pub(crate) fn peer_process(socket: &impl AsFd) -> Option<Process> {
    Process::running(Pid::from_raw(getsockopt(socket, PeerCredentials).ok()?.pid()))
}

fn unix_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// What the file shows. The keeper's thread changes the ownership state, so this has a lock of its own.
#[derive(Default)]
struct Stored {
    /// `None` after the stop: the file may then be another server's.
    socket: Option<PathBuf>,
    others: GuestFile,
    guest: Vec<Process>,
    ownership: Option<OwnershipState>,
    saved: Option<GuestFile>,
}

impl Stored {
    fn save(&mut self) -> Result {
        let mut file = self.others.clone();
        file.processes.extend(self.guest.iter().filter_map(|process| Some((*process, self.ownership?))));
        if let Some(socket) = self.socket.as_ref().filter(|_| self.saved.as_ref() != Some(&file)) {
            file.save(socket)?;
            self.saved = Some(file);
        }
        Ok(())
    }
}

fn warn_unless_stored(stored: Result) {
    if let Err(error) = stored {
        tracing::warn!(%error, "guests_not_stored");
    }
}

pub(crate) struct Guests {
    pub kept: Arc<KeptVolume>,
    sharing: Sharing,
    users: Mutex<Users>,
    connection_ended: Condvar,
    stored: Arc<Mutex<Stored>>,
}

/// A connection's admission. Drop it when none of its requests is in flight.
pub(crate) struct Admission<'a> {
    guests: &'a Arc<Guests>,
    socket: Arc<OwnedFd>,
    pub process: Option<Process>,
    pub role: Role,
}

impl Guests {
    /// `is_restart`: the guest of the last server at this socket was not detached, and keeps the disk.
    pub fn start(
        kept: Arc<KeptVolume>,
        socket: Option<&Path>,
        sharing: Sharing,
        is_restart: bool,
    ) -> Result<Arc<Guests>> {
        let GuestFile { announced_until_s, processes } =
            socket.map(GuestFile::load).transpose()?.unwrap_or_default();
        let ownership = processes.last().map(|(_, ownership)| *ownership).filter(|_| is_restart);
        let (awaited, former): (Vec<_>, _) =
            processes.into_iter().partition(|(_, its)| Some(*its) == ownership);
        let awaited: Vec<Process> = awaited.into_iter().map(|(process, _)| process).collect();
        let announced_until_s = announced_until_s.filter(|_| is_restart);
        let users = Users { awaited: awaited.clone(), former, announced_until_s, ..Users::default() };
        let stored =
            Arc::new(Mutex::new(Stored { socket: socket.map(Into::into), ownership, ..Stored::default() }));
        let guests = Arc::new(Guests {
            kept,
            sharing,
            users: Mutex::new(users),
            connection_ended: Condvar::new(),
            stored: stored.clone(),
        });
        warn_unless_stored(guests.store(&mut lock(&guests.users)));
        guests.kept.observe(Box::new(move |ownership| {
            let mut stored = lock(&stored);
            stored.ownership = ownership;
            warn_unless_stored(stored.save());
        }));
        if let Some(ownership) = ownership {
            guests.guest_came(ownership);
        }
        for process in awaited {
            guests.watch(process)?;
        }
        Ok(guests)
    }

    fn guest_came(&self, ownership: OwnershipState) {
        let activity = if self.sharing == Sharing::Refused { Activity::Waits } else { Activity::Unknown };
        self.kept.guest_came(ownership, activity);
    }

    /// With [`Sharing::Permanent`]: one attempt to take the disk, for the last server's processes unless they are fenced.
    pub fn take_disk(&self) -> client::Result<()> {
        if self.kept.ownership().is_some() {
            match self.kept.wait() {
                Err(ClientError::LeaseLost { .. }) => self.update(&mut lock(&self.users)),
                taken => return taken,
            }
        }
        self.guest_came(OwnershipState::New);
        self.kept.wait()
    }

    fn watch(self: &Arc<Self>, awaited: Process) -> Result {
        let guests = self.clone();
        spawn("await-guest", move || guests.await_process(awaited))
    }

    fn await_process(&self, process: Process) {
        // Without a pidfd, as under some seccomp filters, the end is noticed a little later.
        let pidfd = rustix::process::Pid::from_raw(process.pid.as_raw())
            .and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        let mut exit: Vec<_> =
            pidfd.iter().map(|pidfd| PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)).collect();
        loop {
            let mut users = lock(&self.users);
            self.update(&mut users);
            if users.is_stopping || !users.awaited.contains(&process) {
                return;
            }
            drop(users);
            let _ = poll(&mut exit, AWAIT_MS); // An interruption only makes the next look earlier.
        }
    }

    /// Notices processes that have ended or were fenced, and ends a guest of which nothing is left.
    fn update(&self, users: &mut Users) {
        if users.is_stopping {
            return;
        }
        users.awaited.retain(|process| process.is_running());
        // A guest of vhost-user-blk has its own record of this.
        if self.kept.ownership() == Some(OwnershipState::Fenced) && self.sharing != Sharing::Refused {
            let fenced: Vec<_> = users.of_guest().flatten().collect();
            users.former.retain(|(process, _)| !fenced.contains(process));
            users.former.extend(fenced.into_iter().map(|process| (process, OwnershipState::Fenced)));
            users.awaited.clear();
        }
        warn_unless_stored(self.store(users));
        if users.awaited.is_empty() && users.served().next().is_none() && self.sharing != Sharing::Permanent {
            self.kept.guest_ended();
        }
    }

    fn store(&self, users: &mut Users) -> Result {
        users.former.retain(|(process, _)| process.is_running());
        let mut stored = lock(&self.stored);
        stored.others =
            GuestFile { announced_until_s: users.announced_until_s, processes: users.former.clone() };
        stored.guest = users.of_guest().flatten().collect();
        stored.guest.sort_by_key(|process| process.pid);
        stored.guest.dedup();
        stored.save()
    }

    /// The next guest comes by a migration.
    pub fn announce(&self) -> Result {
        let mut users = lock(&self.users);
        users.announced_until_s = Some(unix_s() + ANNOUNCEMENT_LASTS.as_secs());
        self.store(&mut users)
    }

    pub fn is_announced(&self) -> bool {
        lock(&self.users).is_announced()
    }

    pub fn has_guest(&self) -> bool {
        let users = lock(&self.users);
        users.served().any(|connection| !is_closed(&connection.socket))
            || users.awaited.iter().any(|process| process.is_running())
                && self.kept.ownership() != Some(OwnershipState::Fenced)
    }

    pub fn has_fenced_client(&self) -> bool {
        let users = lock(&self.users);
        users
            .connections
            .iter()
            .any(|connection| connection.role == Role::Fenced && !is_closed(&connection.socket))
    }

    /// `process`: the one at the other end of the socket, if it is known.
    pub fn admit(self: &Arc<Self>, socket: &impl AsFd, process: Option<Process>) -> Result<Admission<'_>> {
        let socket = Arc::new(socket.as_fd().try_clone_to_owned()?);
        let began = Instant::now();
        loop {
            self.kept.check_lease();
            let mut users = lock(&self.users);
            self.update(&mut users);
            let Some(role) = self.role_of(&mut users, process, began.elapsed() >= LEAVES_WITHIN)? else {
                drop(self.connection_ended.wait_timeout(users, CHECK_EVERY));
                continue;
            };
            users.connections.push(Connection { socket: socket.clone(), process, role });
            let stored = self.store(&mut users);
            drop(users);
            let admission = Admission { guests: self, socket, process, role };
            return stored.map(|()| admission);
        }
    }

    /// Makes the process the next guest if there is none. `None`: it has to wait.
    fn role_of(&self, users: &mut Users, process: Option<Process>, has_waited: bool) -> Result<Option<Role>> {
        if users.is_stopping {
            return Err(Error::Stopping);
        }
        let ownership = self.kept.ownership();
        let is_guest = users.of_guest().any(|of_guest| of_guest == process);
        let former = users.former_ownership(process).filter(|_| self.sharing != Sharing::Refused);
        let is_superseded = former.is_some() && ownership.is_some() && former != ownership && !is_guest;
        let role = match (self.sharing, ownership) {
            _ if former == Some(OwnershipState::Fenced) || is_superseded => Role::Fenced,
            (Sharing::Permanent, _) => Role::Guest,
            (_, None) | (Sharing::Refused, Some(OwnershipState::Fenced)) if !is_guest => {
                users.awaited.clear();
                self.store(users)?;
                self.guest_came(match former {
                    Some(former) => former,
                    None if users.take_announcement() => OwnershipState::Incoming,
                    None => OwnershipState::New,
                });
                Role::Guest
            }
            (Sharing::Refused, _) => match users.awaited.first().filter(|_| !is_guest) {
                Some(awaited) => return Err(Error::KeptFor(*awaited)),
                None => Role::Guest,
            },
            // A machine that was killed and started again waits for its former self.
            _ if users.awaited.is_empty()
                && users.served().all(|connection| is_closed(&connection.socket)) =>
            {
                return Ok(None);
            }
            // Only readers are left, for which the lease has stayed.
            (_, Some(OwnershipState::Owner(_))) if users.of_guest().next().is_none() => Role::Guest,
            // The next guest's lease must not serve these connections. Their clients reconnect.
            _ if ownership == Some(OwnershipState::Fenced) || users.of_guest().next().is_none() => {
                users
                    .served()
                    .for_each(|connection| _ = shutdown(connection.socket.as_raw_fd(), Shutdown::Both));
                return Ok(None);
            }
            _ if is_guest || self.sharing == Sharing::Writes => Role::Guest,
            _ if !has_waited
                || users.served().any(|other| other.role == Role::Guest && is_closed(&other.socket)) =>
            {
                return Ok(None);
            }
            // A migration within this host.
            _ if users.take_announcement() => Role::Guest,
            _ => Role::Reader,
        };
        Ok(Some(role))
    }

    /// Ends all connections but not their guest, and waits for the requests in flight. Returns whether the session keeps the
    /// disk for the guest's next server.
    pub fn stop(&self, may_keep: bool) -> bool {
        let mut users = lock(&self.users);
        // These have left by themselves, and only drain.
        for closed in users.connections.iter_mut().filter(|connection| is_closed(&connection.socket)) {
            closed.role = Role::Reader;
        }
        self.update(&mut users);
        users.is_stopping = true;
        // An NBD client whose process is not known could not claim the disk from the next server.
        let guest_stays =
            users.of_guest().any(|process| process.is_some() || self.sharing == Sharing::Refused);
        // Requests that have arrived are still answered. The client may be gone already.
        users
            .connections
            .iter()
            .for_each(|connection| _ = shutdown(connection.socket.as_raw_fd(), Shutdown::Read));
        drop(self.connection_ended.wait_while(users, |users| !users.connections.is_empty()));
        self.kept.check_lease();
        let socket = lock(&self.stored).socket.take();
        // Only an NBD client needs the file if its disk is attached again: a vhost-user guest has its own record.
        if let Some(socket) = socket.filter(|_| !may_keep && self.sharing == Sharing::Refused) {
            warn_unless_stored(GuestFile::default().save(&socket));
        }
        if !(may_keep && guest_stays) {
            self.kept.guest_ended();
        }
        self.kept.stop()
    }
}

impl Admission<'_> {
    /// Waits until the disk can be served, or the process turns out to be fenced. False: the connection was closed.
    pub fn await_disk(&mut self) -> bool {
        // A permanent server never takes the disk again, so after its loss the requests fail by themselves.
        while self.role != Role::Fenced && self.guests.sharing != Sharing::Permanent {
            match self.guests.kept.wait_for(CHECK_EVERY) {
                _ if is_closed(&self.socket) => return false,
                Some(Ok(())) => break,
                Some(Err(ClientError::LeaseLost { .. })) => self.fence(),
                Some(Err(_)) | None => {}
            }
        }
        self.served();
        true
    }

    fn fence(&mut self) {
        let mut users = lock(&self.guests.users);
        self.guests.update(&mut users);
        self.role = Role::Fenced;
        if let Some(own) =
            users.connections.iter_mut().find(|connection| Arc::ptr_eq(&connection.socket, &self.socket))
        {
            own.role = Role::Fenced;
        }
        self.guests.update(&mut users);
    }

    /// The process is back, and from now on ends by closing its connections.
    pub fn served(&self) {
        let mut users = lock(&self.guests.users);
        if self.role == Role::Guest {
            users.awaited.retain(|awaited| Some(*awaited) != self.process);
            users.former.retain(|(former, _)| Some(*former) != self.process);
        }
    }
}

impl Drop for Admission<'_> {
    fn drop(&mut self) {
        let mut users = lock(&self.guests.users);
        users.connections.retain(|connection| !Arc::ptr_eq(&connection.socket, &self.socket));
        // This server ends the connection, as after a fault in the guest's memory. The guest has not left.
        let stays = self.role == Role::Guest
            && !is_closed(&self.socket)
            && matches!(self.guests.kept.ownership(), Some(OwnershipState::Owner(_)));
        if let Some(process) = self.process.filter(|_| stays)
            && self.guests.watch(process).is_ok()
        {
            users.awaited.push(process);
        }
        self.guests.update(&mut users);
        self.guests.connection_ended.notify_all();
    }
}
