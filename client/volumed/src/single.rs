//! The server with one disk, for `pstorage nbd` and `pstorage vhost-user-blk`.

use crate::error::{Error, Result};
use crate::frontend::{Frontend, Stop, keep};
use crate::guest_file::name_of_port;
use crate::guests::{Guests, Sharing};
use crate::listener::Listener;
use crate::sockets::{Protocol, SocketServer};
use crate::spawn;
use client::Volume;
use client::nbd::Export;
use client::owner::OwnershipState;
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use wire::Status;

/// How much later than this host the master may notice that the last server has exited.
const SEEN_TO_EXIT: Duration = Duration::from_secs(5);

pub enum NbdSocket<'a> {
    Unix(&'a Path),
    Tcp(TcpListener),
}

pub struct SingleDisk {
    listener: Arc<Listener>,
    server: Arc<dyn Frontend>,
}

impl SingleDisk {
    /// `volume` is released: its lease is taken for each guest. `is_restored`: the administrator vouches for the first one.
    pub fn vhost_user(
        volume: Volume,
        path: &str,
        socket: &Path,
        owner: Option<u32>,
        queues: Option<u16>,
        is_restored: bool,
    ) -> Result<SingleDisk> {
        let kept = keep(volume)?;
        if is_restored {
            kept.expect_restored_guest();
        }
        let protocol = Protocol::VhostUser(vhost::Server::new(kept.clone(), queues)?);
        let guests = Guests::start(kept, Some(socket), Sharing::Refused, true)?;
        SingleDisk::start(SocketServer { guests, protocol }, Listener::bind(socket, owner), path)
    }

    /// Takes the lease of the export's `volume`, and holds it until the stop. `owner`: the user who may connect.
    pub fn nbd(
        volume: Volume,
        export: Export,
        socket: NbdSocket<'_>,
        owner: Option<u32>,
    ) -> Result<SingleDisk> {
        let path = format!("/{}", export.offer().name);
        let name = match &socket {
            NbdSocket::Unix(socket) => socket.to_path_buf(),
            NbdSocket::Tcp(listener) => name_of_port(listener.local_addr()?)?,
        };
        let guests = Guests::start(keep(volume)?, Some(&name), Sharing::Permanent, true)?;
        let listener =
            take_disk(&guests).map_err(|why| Error::from(why).about(&path)).and_then(|()| match socket {
                NbdSocket::Unix(socket) => Listener::bind(socket, owner),
                NbdSocket::Tcp(listener) => Ok(Listener::tcp(listener, owner)),
            });
        let protocol =
            Protocol::Nbd { export: Arc::new(export.for_reconnecting_clients()), allows_resize: true };
        SingleDisk::start(SocketServer { guests, protocol }, listener, &path)
    }

    fn start(server: SocketServer, listener: Result<Listener>, path: &str) -> Result<SingleDisk> {
        let file = server.guests.kept.volume().file();
        let listener = Arc::new(listener.inspect_err(|_| _ = server.stop(Stop::Exit))?);
        let server: Arc<dyn Frontend> = Arc::new(server);
        let disk = SingleDisk { listener: listener.clone(), server: server.clone() };
        let path = path.to_string();
        spawn("disk", move || listener.serve(&server, file, &path, None))?;
        Ok(disk)
    }

    /// Finishes the requests in flight, and closes the client unless its session keeps the disk for the guest's next
    /// server. The process then has to exit.
    pub fn stop(self, cluster: client::Cluster) -> client::Result<()> {
        // Before the guest is disconnected, so that it reconnects only to the next server.
        self.listener.close();
        if self.server.stop(Stop::Exit) { Ok(std::mem::forget((self, cluster))) } else { cluster.close() }
    }
}

fn take_disk(guests: &Guests) -> client::Result<()> {
    let began = Instant::now();
    loop {
        let Err(why) = guests.take_disk() else { return Ok(()) };
        // A new master has not seen the last server exit, so its lease has to expire.
        let may_end = why.status() == Some(Status::HolderAway)
            || why.status() == Some(Status::FileBusy) && began.elapsed() < SEEN_TO_EXIT;
        if !may_end || guests.kept.ownership() == Some(OwnershipState::New) {
            return Err(why);
        }
    }
}
