//! The socket of a disk. It has one frontend at a time, and takes requests to resize at any time.

use crate::blk::{Disk, SERIAL_BYTES};
use crate::drain::Drain;
use crate::lease::Lease;
use crate::message::{self, Message, REPLY, RESIZE};
use crate::session::{Lanes, Session};
use client::Volume;
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use shards::descriptors::{is_closed, is_gone};
use std::io;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

/// The protocol names a queue in eight bits.
pub const MAX_QUEUES: u16 = 256;
/// The most lanes of a server that was not given a number of queues.
const DEFAULT_LANES: usize = 4;

pub struct Server {
    lanes: Lanes,
    lease: Arc<Lease>,
    frontend: Mutex<Frontend>,
    frontend_left: Condvar,
}

#[derive(Default)]
struct Frontend {
    socket: Option<Arc<UnixStream>>,
    is_shut_down: bool,
    /// The disk is kept for the guest's next server.
    is_kept: bool,
}

impl Server {
    /// `volume` is in standby. Without a number of `queues`, the frontend may use as many as it likes.
    pub fn new(volume: Volume, queues: Option<u16>) -> io::Result<Server> {
        let cores = || std::thread::available_parallelism().map_or(1, usize::from);
        let count =
            queues.map_or_else(|| cores().min(DEFAULT_LANES), usize::from).clamp(1, client::MAX_LANES);
        // The number of the file is the same on every host, and a clone has another.
        let mut serial = format!("pcs-{:x}", volume.file().0).into_bytes();
        serial.resize(SERIAL_BYTES, 0);
        let disk = Disk {
            size_bytes: volume.size().into(),
            read_only: volume.is_read_only(),
            serial: serial.try_into().expect("it has this length"),
            queues: queues.unwrap_or(MAX_QUEUES).clamp(1, MAX_QUEUES),
        };
        let lease = Lease::start(volume, Arc::new(disk))?;
        Ok(Server {
            lanes: Lanes { count, first: 0 },
            lease,
            frontend: Mutex::default(),
            frontend_left: Condvar::new(),
        })
    }

    /// For a client with many disks: the queues take turns among `count` lanes, beginning with the `first`.
    pub fn on_lanes(mut self, count: usize, first: usize) -> Server {
        self.lanes = Lanes { count, first };
        self
    }

    pub fn has_frontend(&self) -> bool {
        self.frontend().socket.as_deref().is_some_and(|socket| !is_closed(socket))
    }

    /// Grows the disk, and tells the guest.
    pub fn grow(&self, bytes: u64) -> Result<(), String> {
        self.lease.resize(bytes)
    }

    /// Serves one connection until it ends. An error concerns only this connection.
    pub fn serve(&self, socket: UnixStream) -> Result<(), String> {
        let Some(first) = Message::receive(&socket).map_err(|error| error.to_string())? else {
            return Ok(());
        };
        if first.request == RESIZE {
            let refusal = self.resize(&socket, &first).err().unwrap_or_default();
            return message::send(&socket, RESIZE, REPLY, refusal.as_bytes(), &[]).map_err(|e| e.to_string());
        }
        let socket = Arc::new(socket);
        let drain = Drain::new(&socket).map_err(|error| error.to_string())?;
        // A frontend that was killed and started again waits for the requests of its former self.
        let mut frontend = self.wait_while(|frontend| frontend.socket.as_deref().is_some_and(is_closed));
        if frontend.is_shut_down {
            return Ok(());
        }
        if frontend.socket.is_some() {
            return Err("another frontend is connected".into());
        }
        frontend.socket = Some(socket.clone());
        drop(frontend);
        self.lease.frontend_came();
        let served = Session::new(self.lanes, &self.lease, &socket, drain).run(first);
        let guest_stays = self.frontend().is_shut_down && !is_gone(&socket);
        let is_kept = guest_stays && self.lease.server_ends();
        self.lease.frontend_left();
        let mut frontend = self.frontend();
        (frontend.socket, frontend.is_kept) = (None, is_kept);
        self.frontend_left.notify_all();
        served
    }

    /// Completes the requests in flight and disconnects the frontend. The guest's later requests wait in its queues for the
    /// next server. Returns whether the disk is kept for that one. Then exit without closing or dropping the client: the
    /// disk is free when its session has expired.
    pub fn shut_down(&self) -> bool {
        let mut frontend = self.frontend();
        frontend.is_shut_down = true;
        if let Some(socket) = &frontend.socket {
            let _ = socket.shutdown(Shutdown::Read); // The frontend may be gone already.
        }
        drop(frontend);
        self.wait_while(|frontend| frontend.socket.is_some()).is_kept
    }

    fn frontend(&self) -> MutexGuard<'_, Frontend> {
        self.frontend.lock().expect("no panic under this lock")
    }

    fn wait_while(&self, waits: fn(&mut Frontend) -> bool) -> MutexGuard<'_, Frontend> {
        self.frontend_left.wait_while(self.frontend(), waits).expect("no panic under this lock")
    }

    fn resize(&self, socket: &UnixStream, message: &Message) -> Result<(), String> {
        // The socket is usually given to QEMU's user, who must not be able to grow its own disk.
        let uid = getsockopt(socket, PeerCredentials).map_err(|error| error.to_string())?.uid();
        if uid != 0 && uid != nix::unistd::geteuid().as_raw() {
            return Err("only root and the server's user may resize the disk".into());
        }
        if message.u64(8)? != self.lease.volume.file().0 {
            return Err("that server has another file".into());
        }
        self.grow(message.u64(0)?)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.lease.close();
    }
}

/// Asks the server at `socket` to grow its disk, which must be `file`, to `bytes`, and to tell the guest.
pub fn resize(socket: &Path, file: wire::FileId, bytes: u64) -> io::Result<()> {
    let socket = UnixStream::connect(socket)?;
    message::send(&socket, RESIZE, 0, [bytes, file.0].map(u64::to_ne_bytes).as_flattened(), &[])?;
    match Message::receive(&socket)? {
        Some(reply) if reply.payload.is_empty() => Ok(()),
        Some(reply) => Err(io::Error::other(String::from_utf8_lossy(&reply.payload))),
        None => Err(io::Error::other("the server has closed the connection")),
    }
}
