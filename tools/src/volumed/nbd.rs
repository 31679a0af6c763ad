//! An NBD export that holds its lease only while a client is connected. [`Guests`] remembers those for the next daemon.

use super::disk::{Frontend, Lanes, Stop, grow_held};
use super::incoming::{self, Incoming};
use super::lock;
use crate::Outcome;
use crate::commands::nbd::guests::{Guests, Refusal};
use crate::process::Process;
use client::nbd::Export;
use client::nbd::server::Stream;
use client::owner::{Generation, OwnerClaim, Verdict};
use client::{ClientError, Volume};
use nix::poll::{PollFd, PollFlags, poll};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};

/// The pause between attempts to get the lease.
const RETRY_AFTER_MS: u16 = 200;

pub(super) struct Server {
    volume: Volume,
    export: Arc<Export>,
    guests: Guests,
    incoming: Incoming,
    /// Held while the lease is taken or released, which lasts as long as an outage.
    lease: Mutex<Lease>,
    connections: Mutex<Connections>,
    connection_ended: Condvar,
}

/// The lease is held while it has users.
#[derive(Default)]
struct Lease {
    users: usize,
    generation: Option<Generation>,
    /// The only user is the target of a migration, and has not got the lease yet.
    is_awaited: bool,
}

#[derive(Default)]
struct Connections {
    open: Vec<Arc<UnixStream>>,
    is_stopping: bool,
}

#[derive(Debug, thiserror::Error)]
enum NoLease {
    /// Time may cure this.
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("{}", incoming::AWAITED)]
    Awaited,
    #[error(transparent)]
    Guest(#[from] Refusal),
}

/// Waits up to `timeout_ms` for the client to close the connection.
fn is_closed(connection: &UnixStream, timeout_ms: u16) -> bool {
    let closed = PollFlags::from_bits_retain(nix::libc::POLLRDHUP);
    poll(&mut [PollFd::new(connection.as_fd(), closed)], timeout_ms).is_ok_and(|count| count > 0)
}

impl Server {
    pub fn new(volume: Volume, path: &str, socket: &Path, lanes: Lanes, incoming: Incoming) -> Server {
        let export = Arc::new(
            Export::of(volume.clone(), path).on_lanes(lanes.count, lanes.first).for_reconnecting_clients(),
        );
        let (lease, connections, connection_ended) = Default::default();
        Server {
            volume,
            export,
            guests: Guests::load(socket),
            incoming,
            lease,
            connections,
            connection_ended,
        }
    }

    /// Adds a user of the lease: a client's process, if that is known.
    fn enter(&self, peer: Option<Process>) -> Result<(), NoLease> {
        let mut lease = lock(&self.lease);
        if lease.is_awaited {
            return Err(NoLease::Awaited);
        }
        if lease.users == 0 {
            lease.generation = self.own(peer).inspect_err(|_| self.release())?;
        }
        if let Some((peer, generation)) = peer.zip(lease.generation) {
            self.guests.admit(peer, generation).inspect_err(|_| self.release_unless_used(&lease))?;
        }
        lease.users += 1;
        Ok(())
    }

    /// Adds the first user as a standby, if it is the announced target of a migration. Returns whether it is.
    fn enter_as_target(&self, peer: Option<Process>) -> Result<bool, NoLease> {
        let mut lease = lock(&self.lease);
        let has_used_disk = peer.is_some_and(|peer| self.guests.generation_of(peer).is_some());
        if !self.incoming.is_announced() || lease.users > 0 || has_used_disk {
            return Ok(false);
        }
        self.volume.stand_by().inspect_err(|_| self.release())?;
        self.incoming.has_come();
        *lease = Lease { users: 1, generation: None, is_awaited: true };
        Ok(true)
    }

    /// Makes a migration's target an ordinary user once it has the lease. Returns its process if [`Guests`] has it then.
    fn admit_target(&self, connection: &UnixStream, peer: Option<Process>) -> Option<Process> {
        while !is_closed(connection, incoming::LOOK_EVERY_MS) {
            let Some(generation) = incoming::generation_if_owned(&self.volume) else { continue };
            let mut lease = lock(&self.lease);
            (lease.generation, lease.is_awaited) = (Some(generation), false);
            let admitted = self.guests.admit(peer?, generation);
            return admitted
                .inspect_err(|error| tracing::warn!(%error, "nbd_guests_not_stored"))
                .ok()
                .and(peer);
        }
        // A write that waits must not land after the source's. It gets no reply, as its client may reconnect and repeat it.
        connection.end();
        self.release();
        None
    }

    fn own(&self, peer: Option<Process>) -> Result<Option<Generation>, NoLease> {
        let known = peer.and_then(|peer| Some((peer.pid, self.guests.generation_of(peer)?)));
        // A new client must not fence those of the last daemon that have yet to reconnect.
        let mut claimed = known.map(|(_, generation)| generation).or_else(|| self.guests.newest_generation());
        loop {
            match (self.volume.own(claimed.take().map(OwnerClaim::Restarted))?, known) {
                (Verdict::Owned(generation), _) => return Ok(generation),
                (Verdict::Fenced, Some((pid, _))) => return Err(Refusal::Fenced(pid).into()),
                (Verdict::Fenced, None) => {}
            }
        }
    }

    fn leave(&self, peer: Option<Process>) {
        let mut lease = lock(&self.lease);
        (lease.users, lease.is_awaited) = (lease.users - 1, false);
        // The client of a server that stops has not left, and will be back.
        if !lock(&self.connections).is_stopping {
            peer.filter(|_| lease.generation.is_some())
                .into_iter()
                .for_each(|peer| self.guests.dismiss(peer));
            self.release_unless_used(&lease);
        }
    }

    fn release_unless_used(&self, lease: &Lease) {
        if lease.users == 0 {
            self.release();
        }
    }

    fn release(&self) {
        if let Err(error) = self.volume.release() {
            tracing::warn!(%error, "nbd_release_failed");
        }
    }

    /// Serves a client, or returns at once with the reason why it can't have the disk.
    fn serve_as_user(&self, connection: &UnixStream, peer: Option<Process>) -> Result<Outcome, NoLease> {
        let serve = || connection.try_clone().and_then(|stream| client::nbd::serve(&self.export, stream));
        let (served, admitted) = match self.enter_as_target(peer)? {
            true => std::thread::scope(|threads| {
                let admitting = threads.spawn(|| self.admit_target(connection, peer));
                let served = serve();
                connection.end();
                (served, admitting.join().expect("a panic ends the process"))
            }),
            false => self.enter(peer).map(|()| (serve(), peer))?,
        };
        self.leave(admitted);
        Ok(served.map_err(|why| why.to_string()))
    }

    /// The client gets no greeting until it can have the disk.
    fn serve_with_lease(&self, connection: &UnixStream) -> Outcome {
        let (peer, mut refusal) = (Guests::peer(connection), None);
        while !is_closed(connection, if refusal.is_some() { RETRY_AFTER_MS } else { 0 }) {
            match self.serve_as_user(connection, peer) {
                Ok(served) => return served,
                Err(NoLease::Guest(why @ Refusal::Fenced(_))) => {
                    tracing::error!(path = self.export.offer().name, %why, "nbd_guest_fenced");
                    let served = connection
                        .try_clone()
                        .and_then(|stream| client::nbd::serve_fenced(&self.export, stream));
                    return served.map_err(|why| why.to_string());
                }
                Err(NoLease::Guest(why)) => return Err(why.to_string()),
                Err(why @ (NoLease::Client(_) | NoLease::Awaited)) => {
                    let error = why.to_string();
                    if refusal.as_ref() != Some(&error) {
                        tracing::warn!(path = self.export.offer().name, %error, "nbd_waits_for_lease");
                    }
                    refusal = Some(error);
                }
            }
        }
        Ok(())
    }
}

impl Frontend for Server {
    fn serve(&self, connection: UnixStream) -> Outcome {
        let (connection, mut connections) = (Arc::new(connection), lock(&self.connections));
        if connections.is_stopping {
            return Ok(());
        }
        connections.open.push(connection.clone());
        drop(connections);
        let served = self.serve_with_lease(&connection);
        lock(&self.connections).open.retain(|other| !Arc::ptr_eq(other, &connection));
        self.connection_ended.notify_all();
        served
    }

    fn has_guest(&self) -> bool {
        lock(&self.connections).open.iter().any(|connection| !is_closed(connection, 0))
    }

    fn grow(&self, size_bytes: u64) -> Outcome {
        self.enter(None).map_err(|why| why.to_string())?;
        let grown = grow_held(&self.volume, size_bytes);
        self.leave(None);
        grown
    }

    fn stop(&self, why: Stop) -> bool {
        let mut connections = lock(&self.connections);
        connections.is_stopping = true;
        connections.open.iter().for_each(|connection| connection.stop_reading());
        drop(self.connection_ended.wait_while(connections, |connections| !connections.open.is_empty()));
        let has_guest = lock(&self.lease).generation.is_some_and(|generation| self.guests.has(generation));
        let stays = why == Stop::Exit && has_guest && self.volume.is_held();
        let is_kept = stays && (self.volume.is_read_only() || self.volume.offer().is_ok());
        if !is_kept {
            self.release();
        }
        is_kept
    }
}
